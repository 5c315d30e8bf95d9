"""A requested topology change: the planner of each kind, and the procedure that runs a plan lane by lane. Pure.

A lane continues while its steps succeed. If one fails, the completed steps of the lane are undone in reverse order, if
there is something to undo; a step that was refused before any change counts as not started. A step without an answer is
repeated once if this is harmless. So every lane ends completed, undone, or with a list of remaining statements.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from services.recovery.core.model.change import ChangeKind, ChangePlan, Refused
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.procedures.changes import (
    configure,
    enable_gtid,
    new_source,
    purge,
    release,
    replication,
    server_changes,
)
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together

_TRIES: Final = 2
_LANES_AT_ONCE: Final = 5
"""Maximum number of servers changed in parallel: a bulk move must not look like an outage."""
_PLANNERS: Final[Mapping[ChangeKind, Callable[[ChangeContext], ChangePlan]]] = {
    ChangeKind.RELOCATE: new_source.plan_relocate,
    ChangeKind.RELOCATE_REPLICAS: new_source.plan_relocate_replicas,
    ChangeKind.REPOINT: new_source.plan_repoint,
    ChangeKind.MOVE_UP: new_source.plan_move_up,
    ChangeKind.MAKE_CO_PRIMARY: new_source.plan_co_primary,
    ChangeKind.TAKE_SIBLINGS: new_source.plan_take_siblings,
    ChangeKind.TAKE_SOURCE: new_source.plan_take_source,
    ChangeKind.REGROUP_REPLICAS: new_source.plan_regroup,
    ChangeKind.DETACH: new_source.plan_detach,
    ChangeKind.REATTACH: new_source.plan_reattach,
    ChangeKind.START_REPLICATION: replication.plan_start,
    ChangeKind.STOP_REPLICATION: replication.plan_stop,
    ChangeKind.RESTART_REPLICATION: replication.plan_restart,
    ChangeKind.RESET_REPLICA: replication.plan_reset,
    ChangeKind.SKIP_TRANSACTION: replication.plan_skip,
    ChangeKind.CHANGE_DELAY: replication.plan_delay,
    ChangeKind.SET_READ_ONLY: server_changes.plan_read_only,
    ChangeKind.ENABLE_GTID: replication.plan_enable_gtid,
    ChangeKind.DISABLE_GTID: replication.plan_disable_gtid,
    ChangeKind.ENABLE_CLUSTER_GTID: enable_gtid.plan_enable_cluster_gtid,
    ChangeKind.INJECT_EMPTY: server_changes.plan_inject,
    ChangeKind.SET_SEMI_SYNC: replication.plan_semi_sync_switch,
    ChangeKind.PURGE_BINARY_LOGS: purge.plan_purge,
    ChangeKind.KILL_QUERY: server_changes.plan_kill,
    ChangeKind.DRAIN_CLIENTS: server_changes.plan_drain_clients,
    ChangeKind.CONFIGURE_SERVERS: configure.plan_configure,
    ChangeKind.RELEASE_SERVER: release.plan_release,
}


def plan_change(context: ChangeContext) -> ChangePlan:
    """Return the plan for a request; a forbidden change is returned as a refused plan."""
    try:
        return _PLANNERS[context.request.kind](context)
    except Refused as refused:
        return context.refused(refused.refusal, refused.reason)


def change_topology(run: Run) -> Procedure[None]:
    """Run every lane to its end. A lane that fails is rolled back; after a cancellation, every unfinished one is."""
    assert run.recovery.change is not None
    lanes = run.recovery.change.lanes
    while True:
        steps, cancelled_by = run.recovery.steps, run.recovery.cancelled_by
        due = [step for lane in lanes if (step := _next_step(lane, steps, back=bool(cancelled_by)))]
        if not due:
            break
        with suppress(Abort):
            yield Together(due[:_LANES_AT_ONCE])

    succeeded = [_has_succeeded(lane, steps) for lane in lanes]
    partly = RecoveryState.SUCCEEDED_WITH_LOSSES if any(succeeded) else RecoveryState.FAILED
    error = ". ".join(
        (*([f"cancelled by {cancelled_by}"] if cancelled_by else []), *_problems(run.recovery.change, steps))
    )
    run.end(RecoveryState.SUCCEEDED if all(succeeded) else partly, error)


def _attempts(steps: Sequence[Step], planned: Step, *kinds: StepKind) -> list[Step]:
    """Return the attempts at a planned step; one that a leadership transfer prevented does not count."""
    own = (step for step in steps if step.planned == planned.number and step.kind in kinds)
    return [step for step in own if step.state is not StepState.SKIPPED]


def last_attempt(steps: Sequence[Step], planned: Step) -> Step | None:
    """Return the last attempt at a planned step, or at its rollback; None = it was not started."""
    return next(reversed(_attempts(steps, planned, StepKind.CHANGE, StepKind.UNDO)), None)


def _next_step(lane: Sequence[Step], steps: Sequence[Step], *, back: bool = False) -> Step | None:
    """Return the next step of a lane, without a number; None if the lane has ended.

    Args:
        back: Start no further step: undo the lane unless it has succeeded.
    """
    if _has_succeeded(lane, steps):
        return None
    return (None if back else _next_change(lane, steps)) or _next_undo(lane, steps)


def _next_change(lane: Sequence[Step], steps: Sequence[Step]) -> Step | None:
    for planned in lane:
        tried = _attempts(steps, planned, StepKind.CHANGE)
        if not tried or (_is_due(tried) and planned.repeatable):
            return replace(planned, number=0, planned=planned.number)
        if tried[-1].state is not StepState.DONE:
            break
    return None


def _next_undo(lane: Sequence[Step], steps: Sequence[Step]) -> Step | None:
    for planned in reversed(lane):
        tried = _attempts(steps, planned, StepKind.CHANGE)
        has_effect = bool(tried) and not _changed_nothing(tried[-1])
        if has_effect and planned.undo and _is_due(_attempts(steps, planned, StepKind.UNDO)):
            return replace(
                planned,
                number=0,
                kind=StepKind.UNDO,
                operations=planned.undo,
                undo=(),
                source=None,
                planned=planned.number,
            )
    return None


def _is_due(tried: Sequence[Step]) -> bool:
    return not tried or (tried[-1].state is StepState.UNKNOWN and len(tried) < _TRIES)


def _changed_nothing(step: Step) -> bool:
    """Return whether a failed step certainly changed nothing: all its statements remain."""
    return step.state is StepState.FAILED and step.remaining_statements == step.statements


def _has_succeeded(lane: Sequence[Step], steps: Sequence[Step]) -> bool:
    ends = (last_attempt(steps, planned) for planned in lane)
    return all(end is not None and (end.kind, end.state) == (StepKind.CHANGE, StepState.DONE) for end in ends)


def has_no_effect(planned: Sequence[Step], steps: Sequence[Step]) -> bool:
    """Return whether certainly no server is different than before these planned steps."""
    return all(end is None or _left_nothing(end) for end in (last_attempt(steps, step) for step in planned))


def _left_nothing(end: Step) -> bool:
    if end.kind is StepKind.UNDO:
        return end.state is StepState.DONE
    return _changed_nothing(end) or (end.state is StepState.DONE and not end.statements)


def _problems(plan: ChangePlan, steps: Sequence[Step]) -> Iterator[str]:
    """Yield the error of each failed lane, in one sentence."""
    for lane in plan.lanes:
        wrong = [step for planned in lane for step in _attempts(steps, planned, StepKind.CHANGE) if step.error]
        if wrong and not _has_succeeded(lane, steps):
            yield f"{wrong[-1].instance}: {wrong[-1].error}; {_state_after_failure(plan.kind, lane, steps)}"


def _state_after_failure(kind: ChangeKind, lane: Sequence[Step], steps: Sequence[Step]) -> str:
    if has_no_effect(lane, steps):
        return "nothing was changed"
    if kind is ChangeKind.ENABLE_CLUSTER_GTID:
        return "the completed steps stay, and a repeated request continues"
    if any(end and end.remaining_statements for end in (last_attempt(steps, planned) for planned in lane)):
        return "its steps list the statements that remain"
    return "the statements that were sent stay in effect"
