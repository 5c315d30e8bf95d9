"""A requested topology change: the planner of each kind, and the procedure that runs a plan lane by lane. Pure.

A lane continues while its steps succeed. If a step fails, the lane's steps are undone in reverse order. A step that was
refused before any change needs no undo. A step with an unknown result is repeated once, if that is harmless. So every
lane ends completed, undone, or with a list of remaining statements. The exception is a stop that the server completes
later: a start must not be queued behind it, because it could run after a failover has stopped the replica. The record
gets the stop cause `STOPPING` instead.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import replace
from typing import Final

from services.recovery.core.model.change import ChangeKind, ChangePlan, Refused
from services.recovery.core.model.operations import ChangeSource
from services.recovery.core.model.step import STOP_PENDING, RecoveryState, Step, StepKind, StepState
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
from services.recovery.core.procedures.durability.acknowledgers import describe_lost_acknowledgers
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.shared.topology.key import InstanceKey

_MAX_ATTEMPTS: Final = 2
_MAX_PARALLEL_LANES: Final = 5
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
    ChangeKind.SET_PASSWORD: replication.plan_set_password,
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
    """Return the plan for a request. A forbidden change gives a refused plan, not an exception."""
    try:
        plan = _PLANNERS[context.request.kind](context)
    except Refused as refused:
        return context.refuse(refused.refusal, refused.reason)
    request = context.request
    ends_wait = request.kind is ChangeKind.SET_SEMI_SYNC and request.source_side is False
    if ends_wait and request.instance == context.primary and context.instance.semi_sync.source_enabled:
        return replace(plan, lost_protection="Commits wait for no replica, so a failover may lose acknowledged writes")
    return replace(plan, lost_protection=describe_lost_acknowledgers(context.cluster, _find_leaving(context, plan)))


def _find_leaving(context: ChangeContext, plan: ChangePlan) -> set[InstanceKey]:
    """Return the servers that do not receive from the primary after a change."""
    if plan.kind in (ChangeKind.STOP_REPLICATION, ChangeKind.DETACH, ChangeKind.RESET_REPLICA):
        return {plan.instance}
    if plan.kind is ChangeKind.SET_SEMI_SYNC:
        return {plan.instance} if context.request.replica_side is False else set()
    moves = (step for step in plan.steps if step.source and step.get_operations(ChangeSource))
    return {step.instance for step in moves if step.instance and step.source != context.primary}


def change_topology(run: Run) -> Procedure[None]:
    """Run every lane to its end. Roll back a lane that fails, and after a cancellation every unfinished lane."""
    assert run.recovery.change is not None
    lanes = run.recovery.change.lanes
    while True:
        recorded_steps, cancelled_by = run.recovery.steps, run.recovery.cancelled_by
        due_steps = [
            step for lane in lanes if (step := _find_next_step(lane, recorded_steps, is_cancelled=bool(cancelled_by)))
        ]
        if not due_steps:
            break
        # A cancellation raises `Abort` here. The next pass sees `cancelled_by`, and undoes the lanes.
        with suppress(Abort):
            yield Together(due_steps[:_MAX_PARALLEL_LANES])

    lane_successes = [_has_succeeded(lane, recorded_steps) for lane in lanes]
    partial_state = RecoveryState.SUCCEEDED_WITH_LOSSES if any(lane_successes) else RecoveryState.FAILED
    error = ". ".join(
        (
            *([f"cancelled by {cancelled_by}"] if cancelled_by else []),
            *_describe_failed_lanes(run.recovery.change, recorded_steps),
        )
    )
    run.end(RecoveryState.SUCCEEDED if all(lane_successes) else partial_state, error)


def _list_attempts(recorded_steps: Sequence[Step], planned_step: Step, *kinds: StepKind) -> list[Step]:
    """Return the attempts at a planned step. An attempt that a leadership transfer prevented does not count."""
    matching_steps = (step for step in recorded_steps if step.planned == planned_step.number and step.kind in kinds)
    return [step for step in matching_steps if step.state is not StepState.SKIPPED]


def find_last_attempt(recorded_steps: Sequence[Step], planned_step: Step) -> Step | None:
    """Return the last attempt at a planned step or at its undo, or None if the step was not started."""
    return next(reversed(_list_attempts(recorded_steps, planned_step, StepKind.CHANGE, StepKind.UNDO)), None)


def _find_next_step(lane: Sequence[Step], recorded_steps: Sequence[Step], *, is_cancelled: bool = False) -> Step | None:
    """Return the next step of a lane, without a number, or None if the lane has ended.

    Args:
        is_cancelled: Start no further change, and undo the lane unless it has succeeded.
    """
    if _has_succeeded(lane, recorded_steps):
        return None
    return (None if is_cancelled else _find_next_change(lane, recorded_steps)) or _find_next_undo(lane, recorded_steps)


def _find_next_change(lane: Sequence[Step], recorded_steps: Sequence[Step]) -> Step | None:
    """Return the first step of a lane that is not done, or None if all are done or that step may not be repeated."""
    for planned_step in lane:
        attempts = _list_attempts(recorded_steps, planned_step, StepKind.CHANGE)
        if not attempts or (_needs_attempt(attempts) and planned_step.repeatable):
            return replace(planned_step, number=0, planned=planned_step.number)
        if attempts[-1].state is not StepState.DONE:
            break
    return None


def _find_next_undo(lane: Sequence[Step], recorded_steps: Sequence[Step]) -> Step | None:
    """Return the undo of the last step that may have had an effect and still needs its undo, or None."""
    for planned_step in reversed(lane):
        attempts = _list_attempts(recorded_steps, planned_step, StepKind.CHANGE)
        has_effect = bool(attempts) and not _has_completed_nothing(attempts[-1])
        if (
            has_effect
            and planned_step.undo
            and _needs_attempt(_list_attempts(recorded_steps, planned_step, StepKind.UNDO))
        ):
            return replace(
                planned_step,
                number=0,
                kind=StepKind.UNDO,
                operations=planned_step.undo,
                undo=(),
                source=None,
                planned=planned_step.number,
            )
    return None


def _needs_attempt(attempts: Sequence[Step]) -> bool:
    return not attempts or (attempts[-1].state is StepState.UNKNOWN and len(attempts) < _MAX_ATTEMPTS)


def _has_completed_nothing(step: Step) -> bool:
    """Return whether a step has failed at its first statement, so that all its statements remain."""
    return step.state is StepState.FAILED and step.remaining_statements == step.statements


def has_left_only_a_stop(recorded_steps: Sequence[Step], server: InstanceKey) -> bool:
    """Return whether a change has done nothing to a server except for a stop that the server completes later."""
    sent_steps = [step for step in recorded_steps if step.instance == server and step.statements]
    return [(step.outcome, _has_completed_nothing(step)) for step in sent_steps] == [(STOP_PENDING, True)]


def _has_succeeded(lane: Sequence[Step], recorded_steps: Sequence[Step]) -> bool:
    last_attempts = (find_last_attempt(recorded_steps, planned_step) for planned_step in lane)
    return all(
        attempt is not None and (attempt.kind, attempt.state) == (StepKind.CHANGE, StepState.DONE)
        for attempt in last_attempts
    )


def has_no_effect(planned_steps: Sequence[Step], recorded_steps: Sequence[Step]) -> bool:
    """Return whether these planned steps have certainly left every server unchanged."""
    return all(
        attempt is None or _has_left_no_change(attempt)
        for attempt in (find_last_attempt(recorded_steps, step) for step in planned_steps)
    )


def _has_left_no_change(attempt: Step) -> bool:
    if attempt.kind is StepKind.UNDO:
        return attempt.state is StepState.DONE
    if attempt.outcome == STOP_PENDING:
        return False
    return _has_completed_nothing(attempt) or (attempt.state is StepState.DONE and not attempt.statements)


def _describe_failed_lanes(plan: ChangePlan, recorded_steps: Sequence[Step]) -> Iterator[str]:
    """Yield the error of each failed lane, in one sentence."""
    for lane in plan.lanes:
        failures = [
            step
            for planned_step in lane
            for step in _list_attempts(recorded_steps, planned_step, StepKind.CHANGE)
            if step.error
        ]
        if failures and not _has_succeeded(lane, recorded_steps):
            yield (
                f"{failures[-1].instance}: {failures[-1].error};"
                f" {_describe_lane_state(plan.kind, lane, recorded_steps)}"
            )


def _describe_lane_state(kind: ChangeKind, lane: Sequence[Step], recorded_steps: Sequence[Step]) -> str:
    if has_no_effect(lane, recorded_steps):
        return "nothing was changed"
    if kind is ChangeKind.ENABLE_CLUSTER_GTID:
        return "the completed steps stay, and a repeated request continues"
    attempts = [attempt for step in lane if (attempt := find_last_attempt(recorded_steps, step))]
    if any(attempt.outcome == STOP_PENDING for attempt in attempts):
        return "the server still completes the stop, after its current transaction or lock wait"
    if any(attempt.remaining_statements for attempt in attempts):
        return "its steps list the statements that remain"
    return "the statements that were sent stay in effect"
