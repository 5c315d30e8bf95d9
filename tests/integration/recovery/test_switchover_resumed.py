"""A switchover whose leader dies around each of its steps, one after another, on real servers; consensus is a fake."""

import itertools
import uuid
from copy import replace
from typing import Final

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.replication import switch_gtid_off
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows, snapshot_of

BOUNDARIES: Final = (
    StepKind.PREFLIGHT,
    StepKind.DEMOTE,
    StepKind.LOG_IN,
    StepKind.BLOCK,
    StepKind.PROMOTE,
    StepKind.REPOINT,
    StepKind.SEMI_SYNC,
    StepKind.VERIFY,
)


@pytest.mark.mysql
@pytest.mark.timeout(300)
@pytest.mark.parametrize("by_gtid", [True, False], ids=["by GTID", "without GTID"])
async def test_next_leader_finishes_a_switchover_from_every_step(by_gtid: bool) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
        if not by_gtid:
            await switch_gtid_off(*fleet)
        node_state = await LabWorld.of(fleet)
        primary, target = fleet["p"], fleet["r1"]
        try:
            around = itertools.product(BOUNDARIES, (False, True))
            for number, (boundary, after) in enumerate(around, start=1):
                finished = await hand_over_twice(node_state, primary, target, boundary, after=after, token=2 * number)
                assert finished.state is RecoveryState.SUCCEEDED, (boundary, after, finished)
                await insert(target, number)
                for each in fleet:
                    await eventually(lambda each=each, upto=number: has(each, upto), within=20)  # type: ignore[misc]
                    assert await is_writable(each) is (each is target), (boundary, each)
                primary, target = target, primary
        finally:
            node_state.executor.stop()


async def hand_over_twice(
    node_state: LabWorld, primary: LabInstance, target: LabInstance, boundary: StepKind, *, after: bool, token: int
) -> Recovery:
    """Let one leader begin, which loses its lease before a step, or before it can write how that ended."""
    node_state.snapshot = await snapshot_of(node_state.executor, tuple(node_state.fleet))
    recovery = replace(
        new_recovery(key_of(primary), token, RecoveryKind.SWITCHOVER),
        recovery_id=str(uuid.uuid4()),
        options=RecoveryOptions(key_of(target)),
    )
    return await node_state.execute_by_two(recovery, boundary, after=after)


async def has(instance: LabInstance, upto: int) -> bool:
    return await rows(instance) == list(range(1, upto + 1))
