"""A rejoin whose leader dies around each of its steps, one after the other, on real servers; consensus is a fake."""

import itertools
import uuid
from copy import replace

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import is_replicating
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows, snapshot_of

ATTACHING = (StepKind.FENCE, StepKind.VERIFY, StepKind.ATTACH)


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
@pytest.mark.timeout(300)
async def test_next_leader_finishes_a_rejoin_from_before_and_after_every_step(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=flavor)
        node_state, (former, present) = await LabWorld.of(fleet), fleet
        numbers = itertools.count(1)
        try:
            await part(present, flavor)
            for boundary, after in itertools.product(ATTACHING, (False, True)):
                await part(former, flavor)
                await finishes(node_state, former, present, boundary, after=after, number=next(numbers))
        finally:
            node_state.executor.stop()


async def part(instance: LabInstance, flavor: Flavor) -> None:
    """Make a replica a server that takes writes and follows nobody; a primary stays one."""
    word = "REPLICA" if flavor is Flavor.MYSQL else "SLAVE"
    await instance.execute(f"STOP {word}", f"RESET {word} ALL", "SET GLOBAL read_only = OFF")


async def finishes(
    node_state: LabWorld, former: LabInstance, present: LabInstance, boundary: StepKind, *, after: bool, number: int
) -> None:
    await insert(present, number)
    finished = await rejoined_by_two(node_state, former, present, boundary, after=after, token=2 * number)
    where = boundary, after, finished
    assert finished.state is RecoveryState.SUCCEEDED, where
    assert not await is_writable(former), where
    assert await is_writable(present), where
    assert await is_replicating(former), where
    await insert(present, 100 + number)
    await eventually(lambda: has(former, number, 100 + number), within=20)


async def has(instance: LabInstance, *numbers: int) -> bool:
    return set(numbers) <= set(await rows(instance))


async def rejoined_by_two(
    node_state: LabWorld, former: LabInstance, present: LabInstance, boundary: StepKind, *, after: bool, token: int
) -> Recovery:
    """Let one leader begin, which loses its lease around a step, and the next one go on."""
    node_state.snapshot = await snapshot_of(node_state.executor, tuple(node_state.fleet))
    recovery = replace(
        new_recovery(key_of(former), token, RecoveryKind.REJOIN),
        recovery_id=str(uuid.uuid4()),
        started_by="ada",
        successor=key_of(present),
    )
    return await node_state.execute_by_two(recovery, boundary, after=after)
