"""Which hooks each kind of recovery calls, and which are left."""

from datetime import timedelta

import pytest

from services.recovery.core.model.hooks import (
    MAX_TIMEOUT,
    Hook,
    HookPoint,
    Hooks,
    OnFailure,
    list_due_hooks,
    list_hooks_after,
    list_hooks_before,
    list_parallel_hooks,
)
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from tests.support.recovery.side_effect_handlers import hook

EVERY = Hooks(tuple(hook(point, "x") for point in HookPoint))
PROMOTED = ("post_primary_failover", "post_failover")
MOVED = ("post_intermediate_failover", "post_failover")

KINDS = [
    (RecoveryKind.DEAD_PRIMARY, ("pre_failover",), PROMOTED),
    (RecoveryKind.DEAD_CO_PRIMARY, ("pre_failover",), PROMOTED),
    (RecoveryKind.FORCED_FAILOVER, ("pre_failover",), PROMOTED),
    (RecoveryKind.FORCED_TAKEOVER, ("pre_failover",), PROMOTED),
    (RecoveryKind.SWITCHOVER, ("pre_graceful_takeover", "pre_failover"), (*PROMOTED, "post_graceful_takeover")),
    (RecoveryKind.DEAD_INTERMEDIATE, ("pre_failover",), MOVED),
    (RecoveryKind.DEAD_GROUP_MEMBER, ("pre_failover",), MOVED),
    (RecoveryKind.READ_ONLY_PRIMARY, ("pre_failover",), ("post_failover",)),
]


def points(hooks: tuple[Hook, ...]) -> tuple[str, ...]:
    return tuple(each.point.value for each in hooks)


@pytest.mark.parametrize(("kind", "before", "after"), KINDS, ids=[kind.value for kind, *_ in KINDS])
def test_each_kind_has_its_points(kind: RecoveryKind, before: tuple[str, ...], after: tuple[str, ...]) -> None:
    assert points(list_hooks_before(EVERY, kind)) == before
    assert points(list_parallel_hooks(EVERY, kind)) == ("post_take_primary",)
    assert points(list_hooks_after(EVERY, kind, succeeded=True)) == after
    assert points(list_hooks_after(EVERY, kind, succeeded=False)) == ("post_unsuccessful_failover",)


@pytest.mark.parametrize("kind", [each for each in RecoveryKind if each not in {kind for kind, *_ in KINDS}])
def test_what_happens_to_former_primaries_calls_nobody(kind: RecoveryKind) -> None:
    after = [list_hooks_after(EVERY, kind, succeeded=succeeded) for succeeded in (True, False)]

    assert (list_hooks_before(EVERY, kind), list_parallel_hooks(EVERY, kind), *after) == ((), (), (), ())


FIRST = hook(HookPoint.POST_FAILOVER, "first")
SECOND = hook(HookPoint.POST_FAILOVER, "second")
STATES = [
    pytest.param((), ["first 1", "second 1"], id="nothing was called"),
    pytest.param((StepState.DONE,), ["second 1"], id="it ended well"),
    pytest.param((StepState.FAILED,), ["second 1"], id="it failed"),
    pytest.param((StepState.RUNNING,), ["second 1"], id="it runs"),
    pytest.param((StepState.UNKNOWN,), ["first 1", "second 1"], id="its end is not known"),
    pytest.param((StepState.SKIPPED,), ["first 1", "second 1"], id="leadership was handed over"),
    pytest.param((StepState.UNKNOWN, StepState.DONE), ["second 1"], id="the next leader has called it"),
]


@pytest.mark.parametrize(("states", "left"), STATES)
def test_hook_has_its_turn_until_its_outcome_is_known(states: tuple[StepState, ...], left: list[str]) -> None:
    steps = [Step(n, StepKind.HOOK, subject=FIRST.subject, state=state) for n, state in enumerate(states, start=1)]

    assert [f"{each.hook.name} {each.attempt}" for each in list_due_hooks((FIRST, SECOND), steps)] == left


def test_hold_of_a_long_hook_stays_within_the_limit_of_consensus() -> None:
    longest = hook(HookPoint.PRE_FAILOVER, "x", OnFailure.RETRY, timeout=MAX_TIMEOUT)

    assert max(longest.hold(attempt) for attempt in range(1, 11)) <= timedelta(seconds=30)
