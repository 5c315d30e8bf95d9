"""A mistake of ours in the middle of a recovery: it ends in a written state, and keeps no later one back."""

from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from tests.support.recovery.failovers import recovery
from tests.support.recovery.node import Node, dead_primary, running
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook, side_effect_handlers
from tests.support.recovery.topologies import CLUSTER, NOW, P

RECOVERY_ID = "0b8e4d3a-0000-4000-8000-00000000000a"


@pytest.mark.parametrize(
    ("kind", "state", "writable"),
    [
        (StepKind.FREEZE, RecoveryState.FAILED, []),
        (StepKind.PROMOTE, RecoveryState.FAILED, []),
        (StepKind.REPOINT, RecoveryState.SUCCEEDED_WITH_LOSSES, ["a"]),
        (StepKind.VERIFY, RecoveryState.SUCCEEDED_WITH_LOSSES, ["a"]),
    ],
)
async def test_step_that_breaks_has_an_unknown_outcome_and_the_recovery_ends(
    kind: StepKind, state: RecoveryState, writable: list[str]
) -> None:
    async with running(Node(dead_primary())) as node:
        node.executor.broken.add(kind)
        node.find()
        finished = await node.closed()
    assert finished.state is state, finished
    broken = finished.last_step(kind)
    assert broken is not None
    assert broken.state is StepState.UNKNOWN
    assert "an internal error ended it" in broken.error
    assert node.fleet.writable() == writable


async def test_hook_and_store_that_break_are_called_once() -> None:
    companion = FakeCompanion()
    companion.broken |= {"post_failover/page", "etcd://e:1"}
    around = side_effect_handlers(companion, hook(HookPoint.POST_FAILOVER, "page"), stores=("etcd://e:1",))
    async with running(Node(dead_primary(), side_effect_handlers=around)) as node:
        node.find()
        finished = await node.closed()
    assert finished.state is RecoveryState.SUCCEEDED
    assert sorted(companion.subjects) == ["etcd://e:1", "post_failover/page"]
    broken = [step.state for step in finished.steps if step.kind in (StepKind.HOOK, StepKind.STORE)]
    assert broken == [StepState.FAILED, StepState.FAILED]


async def test_recovery_that_breaks_again_and_again_is_closed_and_says_so() -> None:
    node = Node(dead_primary())
    # It says that somebody was chosen, and not who.
    chosen = Step(1, StepKind.CHOOSE, state=StepState.DONE, start_time=NOW)
    running_step = Step(2, StepKind.APPLY, P, state=StepState.RUNNING, start_time=NOW)
    await node.consensus.register(replace(recovery(), recovery_id=RECOVERY_ID), (chosen, running_step), timedelta())
    record = node.consensus.records[RECOVERY_ID]
    for _ in range(2):
        with pytest.RaisesGroup(AssertionError):
            await node.app._recoveries.resume(record)
        assert node.consensus.records[RECOVERY_ID].open
    await node.app._recoveries.resume(record)
    ended = node.consensus.records[RECOVERY_ID]
    assert not ended.open
    assert ended.recovery.state is RecoveryState.FAILED
    assert "closed, because an internal error ended it 3 times" in ended.recovery.error
    assert all(step.state.ended for step in ended.recovery.steps)
    assert node.node_state.journal.open_record(CLUSTER) is None
