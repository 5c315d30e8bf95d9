"""A failover whose leader dies around each of its steps, one after the other, on real servers; consensus is a fake."""

import itertools
import uuid
from copy import replace
from typing import Final

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from services.recovery.core.model.step import RecoveryState, StepKind
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows

BOUNDARIES: Final = (
    StepKind.FENCE,
    StepKind.FREEZE,
    StepKind.APPLY,
    StepKind.PROMOTE,
    StepKind.REPOINT,
    StepKind.VERIFY,
)


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_next_leader_finishes_a_failover_from_before_and_after_every_step() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        node_state, (p, r1, r2) = await LabWorld.of(fleet), fleet
        try:
            for number, (boundary, after) in enumerate(itertools.product(BOUNDARIES, (False, True)), start=1):
                await node_state.as_deployed()
                await insert(p, number)
                await eventually(lambda upto=number: has(r1, upto), within=10)  # type: ignore[misc]
                node_state.know(r1, promotion_rule=PromotionRule.PREFER)
                await p.execute("SET GLOBAL super_read_only = ON")  # Writable, it would not be replaced.
                recovery = replace(new_recovery(node_state.fail(), 2 * number), recovery_id=str(uuid.uuid4()))
                finished = await node_state.execute_by_two(recovery, boundary, after=after)
                where = boundary, after, finished
                assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), where
                assert [await is_writable(each) for each in (p, r1, r2)] == [False, True, False], where
                await eventually(lambda upto=number: has(r2, upto), within=10)  # type: ignore[misc]
        finally:
            node_state.executor.stop()


async def has(instance: LabInstance, upto: int) -> bool:
    return await rows(instance) == list(range(1, upto + 1))
