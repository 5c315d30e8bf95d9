"""A rolling upgrade from the code of the previous release, under writes, with its agent and its HAProxy files."""

import json
import re
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

import grpc
import pytest
from primacy.recovery.v1 import recovery_pb2

from benchmarks.checkouts import checkout_of
from lab import Flavor, Fleet, Lab, LabInstance
from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.haproxy import HaProxy, RoutedWriter
from lab.nodes.agent import agent_of, reports
from lab.nodes.command_line import primacy
from lab.nodes.consensus_group import STEADY
from lab.nodes.forked import REPOSITORY
from lab.nodes.outcome import protect
from lab.nodes.suite import Suite, SuiteNode
from lab.ports import ports_in_a_row
from lab.replication import execute_unlogged
from lab.writer import Writer
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.runtime.config.nodes import Service
from tests.support.release_stores import STORES
from tests.support.suite.releases import _WITHIN_S, await_agreement, run

_RELEASES: Final = re.findall(r"^## ((\d+\.\d+)\.\d+)", (REPOSITORY / "CHANGELOG.md").read_text(), re.MULTILINE)
"""Each version with its minor version, newest first."""
_PREVIOUS: Final = STORES / next(version for version, minor in _RELEASES if minor != _RELEASES[0][1])
"""The last release of the previous minor version. A patch release has no new group version to test."""


@pytest.fixture
def previous() -> Path:
    try:
        return checkout_of((_PREVIOUS / "commit").read_text().strip())
    except SystemExit as missing:
        raise MissingPrerequisite(f"{missing}: run `git fetch --unshallow`") from None


@asynccontextmanager
async def routed_writer(node: SuiteNode, fleet: Fleet, checkout: Path) -> AsyncIterator[RoutedWriter]:
    """Run an application behind an HAProxy whose files the command line of a checkout has generated."""
    port = ports_in_a_row(3)
    options = f"--listen 127.0.0.1:{port} --relay-port {port + 2} --state-file routes --user="
    configuration = await run(node, f"router haproxy shop {options}", checkout)
    script = await primacy("router", "haproxy-script", within_s=_WITHIN_S, checkout=checkout)
    assert script.code == 0, script
    with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory:  # `tmp_path` is too long for a socket.
        async with HaProxy(configuration, Path(directory), lua=script.out) as proxy:
            with RoutedWriter(f"127.0.0.1:{port}", fleet.credentials.app, fleet.primary.tls, pause_s=0.5) as writer:
                await eventually(writer.servers, within=_WITHIN_S, message=lambda: proxy.log)
                yield writer


async def await_route(routed: RoutedWriter, primary: LabInstance) -> None:
    await eventually(lambda: routed.servers()[-1] == primary.port, within=_WITHIN_S, message=routed.servers)


async def await_agent(suite: Suite, server: LabInstance, *, silent: bool = False) -> None:
    async def is_reported() -> bool:
        return all(known[server.endpoint].silent is silent for known in await reports(suite))

    await eventually(is_reported, within=_WITHIN_S, retry_on=(KeyError, grpc.aio.AioRpcError), message=suite.logs)


async def install(suite: Suite, node: SuiteNode, checkout: Path) -> None:
    node.kill()
    for process in node.processes.values():
        process.checkout = checkout
    node.start()
    await suite.caught_up(within=_WITHIN_S)


async def fail_over(suite: Suite, fleet: Fleet, writer: Writer, leader: SuiteNode) -> LabInstance:
    """Kill the primary while a node leads, assert that its agent has fenced it, and return the new primary."""

    async def leads() -> bool:
        await primacy("node", "transfer", leader.name, "--nodes", str(leader.node), within_s=_WITHIN_S)
        return await suite.leader() is leader

    async def ended() -> list[recovery_pb2.Recovery]:
        recoveries = await leader.recoveries()
        return recoveries if all(recovery.HasField("end_time") for recovery in recoveries) else []

    await eventually(leads, within=_WITHIN_S, message=suite.logs)
    servers = {server.endpoint: server for server in fleet}
    (failed,) = await leader.primaries()
    await eventually(lambda: writer.endpoint == failed, within=_WITHIN_S)
    await run(leader, "acknowledge --all --reason test")
    await await_agent(suite, servers[failed])
    servers[failed].kill()
    await eventually(lambda: writer.endpoint != failed, within=_WITHIN_S, message=suite.logs)
    recoveries = await eventually(ended, within=_WITHIN_S, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    assert await suite.leader() is leader
    steps = (step for recovery in recoveries for step in recovery.steps if step.instance == failed)
    fences = [step for step in steps if step.kind == recovery_pb2.STEP_KIND_FENCE]
    assert any("fenced by its agent" in fence.outcome for fence in fences), fences
    return servers[str(writer.endpoint)]


async def skip_transaction(node: SuiteNode, primary: LabInstance, replica: LabInstance) -> None:
    async def has_recorded_conflict() -> bool:
        status = await primacy("status", "shop", "--output", "json", "--nodes", str(node.node), within_s=_WITHIN_S)
        return '"conflict"' in status.out

    await execute_unlogged(replica, "INSERT INTO app.writes (id) VALUES (1)")
    await primary.execute("INSERT INTO app.writes (id) VALUES (1), (2)")
    await eventually(has_recorded_conflict, within=_WITHIN_S)
    if replica.flavor is Flavor.MARIADB:
        await replica.execute("STOP REPLICA", "SET GLOBAL sql_slave_skip_counter = 1", "START REPLICA")
    else:
        await run(node, f"server replication skip {replica.endpoint}")


@pytest.mark.mysql
@pytest.mark.timeout(900)
@pytest.mark.parametrize("flavor", Flavor, ids=lambda flavor: flavor.value)
async def test_nodes_are_upgraded_one_by_one(lab: Lab, tmp_path: Path, previous: Path, flavor: Flavor) -> None:
    old_version = json.loads((_PREVIOUS / "schema.json").read_bytes())["group"]["version"]
    fleet = await lab.deploy("p -> a b c drifted", flavor=flavor, semi_sync=True)
    drifted, account = fleet["drifted"], fleet.credentials.replication
    settings = {
        **{f"PRIMACY_CONSENSUS_{name.upper()}": value for name, value in STEADY.items()},
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(tmp_path)),
    }
    async with Suite(fleet, tmp_path / "suite", seeds=fleet.endpoints, settings=settings, checkout=previous) as suite:
        first, second, third = suite.nodes
        await protect(suite, fleet, within=_WITHIN_S)
        await run(first, f"cluster name set {fleet.primary.endpoint} shop")
        await run(first, f"switchover shop --to {fleet['a'].endpoint}")
        await skip_transaction(first, fleet["a"], drifted)
        await run(first, "policy set shop --durability strict --failure-timeout 17s --reason test")
        await run(first, f"server downtime begin {fleet['c'].endpoint} --for 1h --reason test")
        past = {recovery.recovery_id for recovery in await first.recoveries()}

        async with AsyncExitStack() as stack:
            agent = await stack.enter_async_context(agent_of(suite, tmp_path / "agent", *fleet, checkout=previous))
            routed = await stack.enter_async_context(routed_writer(first, fleet, previous))
            writer = stack.enter_context(Writer(tuple(fleet), first_id=10, pause_s=0.1, answer_timeout_s=5))

            await install(suite, first, REPOSITORY)
            await run(first, f"server downtime end {fleet['c'].endpoint}")
            await await_route(routed, await fail_over(suite, fleet, writer, leader=third))
            await await_agreement(suite, old_version)

            await install(suite, second, REPOSITORY)
            primary = await fail_over(suite, fleet, writer, leader=second)
            await await_route(routed, primary)
            await await_agreement(suite, old_version)

            await install(suite, second, previous)  # This also waits until it has read every recovery.
            await await_agreement(suite, old_version)

            await install(suite, second, REPOSITORY)
            await install(suite, third, REPOSITORY)
            await await_agreement(suite, old_version)
            home = "policy set shop --home dc1 --plan --reason test"  # The previous release would ignore this field.
            assert (await primacy(*home.split(), "--nodes", str(first.node), within_s=_WITHIN_S)).code
            await run(first, "node raise-version")
            await await_agreement(suite, MAX_GROUP_VERSION)
            await run(first, home)

            # Agents and routers are upgraded last, so they must also work with the new group version.
            (primary,) = (server for server in fleet if server.running and server not in (primary, drifted))
            await run(first, f"switchover shop --to {primary.endpoint}")
            await await_route(routed, primary)

            agent.kill()
            await await_agent(suite, primary, silent=True)
            agent.checkout = REPOSITORY
            agent.start()
            await await_agent(suite, primary)

        assert await writer.lost_ids(primary) == ()
        assert "17s" in await run(third, "policy list --output json")
        for node in suite.nodes:
            assert past < {recovery.recovery_id for recovery in await node.recoveries()}
            assert (await node.instances())[drifted.endpoint].drift
            assert "consensus.entry_unreadable" not in node.processes[Service.CONSENSUS].log
