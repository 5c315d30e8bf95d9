"""Verifications through changes of the leader and the primary, and by policy."""

import asyncio

import pytest
from primacy.consensus.v1.cluster_pb2 import Verification

from services.shared.topology.drift import Cause
from tests.simulation.fleet import Fleet
from tests.simulation.promises import health_of
from tests.simulation.script_steps import drift
from tests.simulation.scripts import THREE, run

pytestmark = pytest.mark.quick

EQUAL, DIFFERENT, INCOMPLETE = Verification.STATE_EQUAL, Verification.STATE_DIFFERENT, Verification.STATE_INCOMPLETE


def states(fleet: Fleet) -> dict[str, int]:
    verifications = health_of(fleet).planned_work.verifications
    return {verification.replica.partition(".")[0]: verification.state for verification in verifications}


def test_verification_outlasts_a_switchover_and_the_leader() -> None:
    async def script(fleet: Fleet) -> None:
        _, r1, _ = fleet.clusters[0].members
        command = fleet.world.spawn(fleet.workstation.run("verify"))
        await asyncio.sleep(0.6)
        assert await fleet.workstation.run(f"switchover {r1.key} --to {r1.key}")
        assert not command.done()
        next(node for node in fleet.nodes if node.leads).kill()
        fleet.checker.on_fault()
        await asyncio.sleep(20)
        assert (command.result(), states(fleet)) == (True, {"p": EQUAL, "r2": EQUAL})

    run(script, THREE)


def test_cancelled_verification_is_not_equal() -> None:
    async def script(fleet: Fleet) -> None:
        fleet.world.spawn(fleet.workstation.run("verify"))
        await asyncio.sleep(0.3)
        assert not await fleet.workstation.run("verify --tables writes")
        assert await fleet.workstation.run(f"verify {fleet.clusters[0].members[1].key} --cancel")
        await asyncio.sleep(8)
        assert states(fleet) == {"r1": INCOMPLETE, "r2": EQUAL}

    run(script, THREE, node_count=1)


def test_schedule_finds_an_unlogged_write_and_a_rebuild_ends_its_result() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        _, r1, _ = cluster.members
        await asyncio.sleep(8)
        assert states(fleet) == {"r1": EQUAL, "r2": EQUAL}
        r1.data.rows.add(row := next(fleet.rows))
        cluster.edited.add(row)
        fleet.world.loop.skip(86_400)
        await asyncio.sleep(10)
        assert (states(fleet), drift(fleet)) == ({"r1": DIFFERENT, "r2": EQUAL}, {"r1": [Cause.DIFFERENT_ROWS]})
        assert await fleet.workstation.run(f"server rebuild {r1.key}")
        await asyncio.sleep(15)
        assert (states(fleet), drift(fleet)) == ({"r1": EQUAL, "r2": EQUAL}, {})

    run(script, THREE, "--verify-interval 1d", node_count=1)
