"""`primacy apply` and `primacy export` with real nodes and servers."""

import asyncio
import json
import re
import socket
import tomllib
from contextlib import closing

import pytest
from primacy.recovery.v1 import fleet_pb2, fleet_pb2_grpc

from benchmarks.fleet import ScriptedProcess
from benchmarks.wire_fleet import PORT, layout
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.operator import Operator, is_read_only, named_shop, suite_of
from lab.nodes.suite import Suite
from lab.ports import ports_in_a_row
from services.shared.registry.fleet_file import write_fleet_file
from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(330)]


async def _waits_for_replicas(fleet) -> bool:
    rows = await fleet["p"].query("SHOW GLOBAL VARIABLES WHERE Variable_name RLIKE 'sync_(source|master)_enabled'")
    return any(row["Value"] == "ON" for row in rows)


async def _applied_calls(suite):
    records = await suite.node(1).audit_records()
    return [record for record in records if record.status == "OK" and '"validate_only": true' not in record.arguments]


async def test_one_apply_takes_an_empty_group_to_twenty_declared_clusters(lab, tmp_path) -> None:
    shop = await lab.deploy("p -> r2 x(y)")
    mail, watched = [await lab.deploy("p -> a", flavor=Flavor.MARIADB) for _ in range(2)]
    logs = await lab.deploy("p -> a", flavor=Flavor.MARIADB)
    scripted = {f"shard-{number:02}": addresses for number, addresses in enumerate(layout(48, 3))}
    clusters = {
        name: {"seeds": [f"{address}:{PORT}" for address in sorted(addresses)], "policy": {"mode": "advise"}}
        for name, addresses in scripted.items()
    }
    clusters |= {
        "shop": {
            "seeds": sorted(shop.endpoints),
            "drill": "Sunday 03:00 UTC",
            "standbys": {"dr": sorted((shop["x"].endpoint, shop["y"].endpoint))},
            "policy": {"durability": "semi-sync"},
        },
        'mail "Zürich" v2.1': {"seeds": sorted(mail.endpoints), "domain": "mail.example"},
        "watched": {"seeds": sorted(watched.endpoints), "policy": {"mode": "observe"}},
        "logs": {"seeds": sorted(logs.endpoints), "policy": {"durability": "async", "max_log_size": "50.0 GiB"}},
    }
    servers = {shop["r2"].endpoint: {"site": "east", "rule": "prefer"}, logs["a"].endpoint: {"mode": "observe"}}
    tables = {"settings": {"audit.keep": "30d"}, "policy": {"block_period": "2 h"}, "clusters": clusters}
    file = tmp_path / "fleet.toml"
    file.write_text(write_fleet_file(tables | {"servers": servers}), encoding="utf-8")

    with closing(ScriptedProcess.start(48, shop, 3)):
        async with Suite(shop, tmp_path / "suite", seeds=()) as suite:
            operator = Operator(suite, shop)
            await suite.await_group_version()
            plan = await operator.run(f"apply {file} --plan", code=5, within_s=90)
            assert "discover 20 clusters" in plan
            assert not await suite.node(1).instances()

            etag = re.search(r"--etag (\S+)", plan)[1]
            await operator.run(f"apply {file} --etag {etag} --reason PR-412", within_s=200)
            exported = await operator.run("export")
            assert tomllib.loads(exported) == tomllib.loads(file.read_text(encoding="utf-8"))
            assert "as the file declares" in await operator.run(f"apply {file} --plan --prune")

            await eventually(lambda: _waits_for_replicas(shop), within=90)
            await eventually(lambda: _waits_for_replicas(mail), within=90)  # The default.
            assert not await _waits_for_replicas(watched)
            assert not await _waits_for_replicas(logs)
            changed = {recovery.instance for recovery in await suite.node(1).recoveries()}
            assert changed.isdisjoint(watched.endpoints)

            async def all_nodes_know_all() -> bool:  # The call waits only for the discovery of the leader.
                return all([len(await node.instances()) == 58 for node in suite.nodes])

            await eventually(all_nodes_know_all, within=60)

            async def standby_follows() -> bool:  # Enabling semi-sync restarts its receiver.
                (standby,) = json.loads(await operator.run("cluster standby show dr --output json"))["standbys"]
                return (standby["primary"], standby.get("problem", "")) == (shop["x"].endpoint, "")

            await eventually(standby_follows, within=60)

            calls = await eventually(lambda: _applied_calls(suite), within=30)
            (call,) = [call for call in calls if "Fleet" in call.method or "Discover" in call.method]
            assert "PR-412" in call.arguments
            assert "clusters.logs.policy durability: not set -> async" in call.changes


async def test_a_refused_file_changes_nothing(lab, tmp_path) -> None:
    fleet, other = [await lab.deploy("p -> a", flavor=Flavor.MARIADB) for _ in range(2)]
    file = tmp_path / "fleet.toml"
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await suite.await_group_version()
        before = await operator.run("export")
        valid = (
            '[settings]\naudit.keep = "30d"\n'
            f'[clusters.store]\nseeds = "{fleet["a"].endpoint}"\ndrill = "mon 4:00 utc"\n'
            f'[clusters.other]\nseeds = ["{", ".join(other.endpoints)}"]\npolicy.mode = "observe"\n'
        )

        async def assert_refused(document: str, options: str = "", code: int = 2) -> str:
            file.write_text(document, encoding="utf-8")
            output = await operator.run(f"apply {file} --reason test {options}", code=code, within_s=90)
            assert await operator.run("export") == before
            assert set(await suite.node(1).instances()) == set(fleet.endpoints)
            return output

        output = await assert_refused(valid + 'policy.failure_timeout = "1ms"\n[settings.brake]\nperiod = "soon"\n')
        assert "line 9: clusters.other.policy.failure_timeout: is not between" in output
        assert 'line 11: settings."brake.period": is invalid' in output
        # These two are found only after `other` was discovered.
        output = await assert_refused(valid + f'[clusters.gone]\nseeds = ["127.0.0.1:{ports_in_a_row(1)}"]\n')
        assert "line 10: clusters.gone.seeds: none can be read" in output
        output = await assert_refused(valid + '[servers."db9:3306"]\nrule = "must-not"\n')
        assert 'line 9: servers."db9:3306": is not monitored' in output
        assert not await _waits_for_replicas(other)
        assert not await is_read_only(other["p"])

        file.write_text(valid, encoding="utf-8")
        etag = json.loads(await operator.run(f"apply {file} --plan --output json", code=5))["etag"]
        assert "has changed since the plan" in await assert_refused(valid.replace("30d", "1d"), f"--etag {etag}", 1)
        await operator.run("server rule set {a} must-not")
        before = await operator.run("export")
        assert "has changed since the plan" in await assert_refused(valid, f"--etag {etag}", 1)

        file.write_bytes(valid.replace("\n", "\r\n").encode("utf-8-sig"))
        await operator.run(f"apply {file} --reason test", within_s=90)
        exported = tomllib.loads(await operator.run("export"))
        assert exported["clusters"]["store"]["drill"] == "Monday 04:00 UTC"
        assert exported["clusters"]["other"] == {"seeds": sorted(other.endpoints), "policy": {"mode": "observe"}}
        assert exported["servers"] == {fleet["a"].endpoint: {"rule": "must-not"}}
        await operator.run(f"apply {file} --plan")
        await operator.run(f"apply {file} --prune --reason test")
        assert "servers" not in tomllib.loads(await operator.run("export"))


async def test_a_leader_dies_between_the_discovery_and_the_commit(lab, tmp_path) -> None:
    fleet, file = await lab.deploy("p -> a", flavor=Flavor.MARIADB), tmp_path / "fleet.toml"
    # The leader waits for the greeting of the second seed, so it has not committed when it dies.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        seeds = [fleet["p"].endpoint, f"127.0.0.1:{silent.getsockname()[1]}"]
        table = {"seeds": seeds, "drill": "Monday 04:00 UTC", "policy": {"durability": "async"}}
        file.write_text(write_fleet_file({"clusters": {"shop": table}}), encoding="utf-8")
        async with Suite(fleet, tmp_path / "suite", seeds=()) as suite:
            await suite.await_group_version()
            leader = await suite.leader()

            def run(node, *words):
                return primacy(*words, "--nodes", str(node.node), within_s=120)

            etag = json.loads((await run(leader, "apply", str(file), "--plan", "--output", "json")).out)["etag"]
            request = fleet_pb2.ApplyFleetRequest(document=file.read_text(encoding="utf-8"), reason="test", etag=etag)
            call = fleet_pb2_grpc.FleetServiceStub(leader.channel(Service.RECOVERY)).ApplyFleet(request)
            with (await asyncio.get_running_loop().sock_accept(silent))[0]:
                leader.kill()
            call.cancel()
            silent.close()

            successor = await suite.leader(among=suite.running)

            async def is_observed() -> bool:
                return "observe" in (await run(successor, "status", fleet["p"].endpoint)).out

            await eventually(is_observed, within=60)
            assert not await successor.recoveries()
            done = await run(successor, "apply", str(file), "--etag", etag, "--reason", "test")
            assert done.code == 0, (done, suite.logs())
            exported = tomllib.loads((await run(successor, "export")).out)
            assert exported["clusters"] == {"shop": table | {"seeds": sorted(fleet.endpoints)}}
            assert not await _waits_for_replicas(fleet)
            assert not await is_observed()
