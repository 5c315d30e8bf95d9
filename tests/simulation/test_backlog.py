"""A failover relaxes the flushing of a candidate with a backlog, and no fault leaves a server relaxed."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from copy import replace

import pytest

from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.drift import Cause
from services.shared.topology.server import Flavor
from tests.faults.plan import Action
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario
from tests.simulation.script_steps import drift, inject, recoveries, recovery_node, restart_nodes, run, wait
from tests.simulation.scripts import SEMI_SYNC


async def no_fault(fleet: Fleet, candidate: Server) -> None:
    await wait(fleet, 8)
    assert (fleet.clusters[0].published, drift(fleet)) == (candidate, {})


async def leader_dies(fleet: Fleet, candidate: Server) -> None:
    await restart_nodes(fleet)
    await no_fault(fleet, candidate)


async def operator_cancels(fleet: Fleet, candidate: Server) -> None:
    (failover,) = recoveries(fleet, RecoveryKind.DEAD_PRIMARY)
    await run(fleet, f"cancel {failover.recovery_id} --reason test")
    await wait(fleet, 2)
    assert candidate.variables.read_only


async def candidate_is_cut_off(fleet: Fleet, candidate: Server) -> None:
    with fleet.world.cut(candidate.host):
        await wait(fleet, 35)
    assert candidate.variables.is_relaxed
    await wait(fleet, 15)
    assert drift(fleet) == {}


async def candidate_restarts(fleet: Fleet, candidate: Server) -> None:
    await inject(fleet, Action.KILL, candidate, 0.1)
    await wait(fleet, 30)
    assert drift(fleet) == {candidate.host.partition(".")[0]: [Cause.UNFLUSHED_BACKLOG]}
    assert fleet.clusters[0].published not in (candidate, fleet.clusters[0].members[0])


@pytest.mark.parametrize("flavor", Flavor, ids=lambda flavor: flavor.value)
@pytest.mark.parametrize("fault", [no_fault, leader_dies, operator_cancels, candidate_is_cut_off, candidate_restarts])
def test_no_server_stays_relaxed(fault: Callable[[Fleet, Server], Awaitable[None]], flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        await run(fleet, "policy set fleet --no-verify-drift --reason test")
        primary, *replicas = fleet.clusters[0].members

        def relaxed() -> list[Server]:
            return [replica for replica in replicas if replica.variables.is_relaxed]

        def is_unsafe() -> bool:
            return len(relaxed()) > 1 or any(server.replicas or not server.variables.read_only for server in relaxed())

        for replica in replicas:
            replica.flush_s = 0.08
        await asyncio.sleep(3)
        for _ in range(120):
            fleet.write_once(primary)
        await asyncio.sleep(1)
        unsafe = fleet.world.spawn(fleet.world.until(is_unsafe))
        primary.kill()
        await wait(fleet, 0)
        assert await fleet.world.until(relaxed, 5)

        await fault(fleet, *relaxed())

        record = recovery_node(fleet).state.primaries[fleet.clusters[0].cluster_id]
        assert not unsafe.done()
        assert not relaxed()
        assert not any(member.saved_flushing for member in record.members)

    outcome = play(Scenario(1, replace(SEMI_SYNC, flavor=flavor), node_count=1), script=script)
    assert not outcome.violations, outcome.report()


def test_status_says_how_long_a_failover_would_wait_for_slow_replicas() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, (node,) = fleet.clusters[0], fleet.nodes
        primary, *replicas = cluster.members
        assert node.recovery is not None
        for replica in replicas:
            replica.flush_s = 0.25
        for _ in range(200):
            fleet.write_once(primary)
            await asyncio.sleep(0.1)
        story = " ".join(node.recovery.health.clusters[cluster.cluster_id].story.why)
        stated = re.search(r"A failover would take about (\d+) s", story)
        assert stated, story
        backlog_s = min(len(primary.data.rows - replica.data.rows) for replica in replicas) * 0.25
        assert backlog_s / 2 < int(stated[1]) < backlog_s * 1.2, story
        for replica in replicas:
            replica.flush_s = 0
        await asyncio.sleep(15)
        assert "relay log" not in " ".join(node.recovery.health.clusters[cluster.cluster_id].story.why)

    outcome = play(Scenario(1, SEMI_SYNC, node_count=1), script=script)
    assert not outcome.violations, outcome.report()
