"""A fleet at a glance, on real servers and nodes: lists, completion, preflight, status, history and the report."""

import json
import os
import signal
from datetime import UTC, datetime

import grpc
import pytest
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.operator import Operator
from lab.nodes.suite import Suite

pytestmark = [pytest.mark.timeout(300), pytest.mark.mariadb]


def rows(output):
    return [line.split() for line in output.splitlines()[1:]]


def seconds(duration):
    return float(duration.removesuffix("s"))


async def has_writes(node, expected):
    return {cluster.name: cluster.story.writes for cluster in (await node.health()).clusters} == expected


async def test_fleet_is_listed_checked_and_completed(lab: Lab, tmp_path):
    fleet = await lab.deploy("p -> a; q -> b; r", flavor=Flavor.MARIADB)
    p, a, q, b, r = (fleet[name].endpoint for name in "paqbr")
    async with Suite(fleet, tmp_path, nodes=1, seeds=fleet.endpoints, policy="observe") as suite:
        run, node = Operator(suite, fleet).run, suite.node(1)

        async def are_known():
            return (len((await node.health()).clusters), len(await node.instances())) == (3, 5)

        await eventually(are_known, within=40, retry_on=(grpc.aio.AioRpcError,), message=suite.logs)
        for command in ("cluster name set {p} shop", "cluster name set {q} crm", "cluster name set {r} wiki"):
            await run(command)
        for command in ("server site set {a} East", "server site set {q} East", "server tag set {b} backup"):
            await run(command)
        await run("cluster downtime begin wiki --reason test")
        await run("policy set crm --mode advise --reason test")
        await suite.caught_up()

        assert [row[:3] for row in rows(await run("server list"))] == [
            [q, "crm", "primary"],
            [b, "crm", "replica"],
            [p, "shop", "primary"],
            [a, "shop", "replica"],
            [r, "wiki", "primary"],
        ]
        version = (await node.instances())[p].version.split("-")[0]
        for options, expected in {
            "cluster list": ["crm", "shop", "wiki"],
            "cluster list --site east --role primary": ["crm"],
            "server list --site west,east": [q, a],
            "server list --tag backup": [b],
            f"server list shop --version {version.rpartition('.')[0]}": [p, a],
            f"server list --version {version[:1]}": [],
        }.items():
            assert [row[0] for row in rows(await run(options))] == expected, options
        assert "is not a role" in await run("server list --role master", code=2)
        assert (await run("cluster downtime list")).startswith("cluster wiki ")
        assert (await run("policy list")).startswith("cluster crm ")

        for words, expected in {"status ": "crm shop wiki", "policy show s": "shop", f"drain {a[:-1]}": a}.items():
            line = {"COMP_WORDS": f"primacy {words}", "COMP_CWORD": str(words.count(" ") + 1)}
            shell = {"_PRIMACY_COMPLETE": "complete_bash", "PRIMACY_NODES": str(node.node), **line}
            assert set(expected.split()) <= set((await primacy(environment=os.environ | shell)).out.split()), words

        checked = await run("preflight", code=None, within_s=90)
        assert "checks on 5 servers" in checked
        assert "in crm, shop, wiki" in checked
        assert "needs a CLUSTER" in await run("preflight --apply", code=2)

        for name in "pqr":
            fleet[name].kill()
        failing = dict.fromkeys(("crm", "shop", "wiki"), health_pb2.Story.WRITES_FAIL)
        await eventually(lambda: has_writes(node, failing), within=30, message=suite.logs)
        status = await run("status", code=5)
        assert {line.split()[1] for line in status.splitlines()[:2]} == {"crm", "shop"}, status
        assert [row[0] for row in rows(await run("server list --role primary"))] == [q, p, r]
        for cluster in json.loads(await run("cluster report -o json"))["clusters"]:
            assert (cluster["failover_count"], seconds(cluster["without_writes"]) > 0) == (0, True), cluster
            assert cluster["name"] != "wiki" or cluster["one_copy"] == cluster["unprotected"] != "0s"


async def test_report_outlasts_the_leader_and_a_restart_of_all_nodes(lab: Lab, tmp_path):
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    # Not the default: the report must count a failover that may have lost writes.
    async with Suite(fleet, tmp_path, seeds=fleet.endpoints, asynchronous=True) as suite:
        since = datetime.now(UTC)  # An outage begins at the last sign of life, which precedes the kill.
        await suite.settled(fleet)
        run = Operator(suite, fleet).run
        await run("cluster name set {p} shop")

        async def all_see_writes():
            return all([await has_writes(node, {"shop": health_pb2.Story.WRITES_WORK}) for node in suite.running])

        async def report(*options):
            nodes = ",".join(str(node.node) for node in suite.running)
            done = await primacy("cluster", "report", "shop", *map(str, options), "-o", "json", "--nodes", nodes)
            assert done.code == 0, done
            return json.loads(done.out)

        async def failover():
            ended = (recovery for recovery in await suite.node(1).recoveries() if recovery.HasField("outage"))
            return next((recovery for recovery in ended if recovery.kind == pb.RECOVERY_KIND_DEAD_PRIMARY), None)

        await eventually(all_see_writes, within=60)
        fleet["p"].kill()
        outage = (await eventually(failover, within=60)).outage
        await eventually(all_see_writes, within=60)
        assert "s without writes (took " in await run(f"history --recoveries --since {since.date()}T00:00Z")
        assert "nothing is recorded" in await run("history --until 2020-01-01")

        leader = await suite.leader()
        await suite.caught_up()
        until = datetime.now(UTC)
        (before,) = (await report("--since", since, "--until", until))["clusters"]
        assert (before["failover_count"], len(before["lossy_recovery_ids"])) == (1, 1)
        assert seconds(before["without_writes"]) == pytest.approx(outage.ToMilliseconds() / 1000, abs=0.002)

        leader.kill()
        await suite.leader()
        await eventually(all_see_writes, within=60, retry_on=(grpc.aio.AioRpcError,))
        without_leader = await report("--since", since, "--until", until)
        assert without_leader["silent_nodes"] == [leader.name]
        assert seconds(without_leader["clusters"][0]["unobserved"]) < (until - since).total_seconds()

        for node in suite.running:
            node.signal(signal.SIGTERM)
        await eventually(
            lambda: not any(process.running for node in suite.nodes for process in node.processes.values()), within=60
        )
        stop_time = datetime.now(UTC)
        for node in suite.nodes:
            node.start()
        await eventually(all_see_writes, within=60, retry_on=(grpc.aio.AioRpcError,))
        restarted = await report("--since", since)
        gaps = [[datetime.fromisoformat(gap[end]) for end in ("begin_time", "end_time")] for gap in restarted["gaps"]]
        assert any(until < begin < stop_time < end for begin, end in gaps), restarted
