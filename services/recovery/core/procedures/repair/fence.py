"""Fences a server that must not take writes, and records its errant transactions. Pure."""

from copy import replace

from services.recovery.core.model.cluster.situation import as_unreachable
from services.recovery.core.model.operations import SetReadOnly
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, make_step
from services.recovery.core.model.steps.fence import FenceResult, fence_step, is_held_up_by_own_commits
from services.recovery.core.model.steps.verify import verify_step
from services.recovery.core.procedures.repair.rewind import check_rewound_rows, kill_for_rewind
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.actual_loss import measure_actual_loss
from services.shared.topology.role import Role


def fence_former_primary(run: Run) -> Procedure[None]:
    """Make a server read-only. If there is a primary to compare it with, also record its errant transactions."""
    if not (yield from kill_for_rewind(run)) and not (yield from _try_read_only_alone(run)):
        yield from fence_subject(run) if run.recovery.successor is None else fence_and_compare(run)
    run.end(RecoveryState.SUCCEEDED)


def _try_read_only_alone(run: Run) -> Procedure[bool]:
    """Set only `read_only` on a writable server that stays in service. Return whether that was enough.

    That is a closed primary, a MariaDB replica, or a replica that was writable when it was found. A full fence would
    do harm: it ends the sessions of readers, on MariaDB it refuses even their temporary tables, and on MySQL it
    disables semi-sync.
    """
    server = run.subject
    is_primary = run.cluster.role_of(server.key) is Role.PRIMARY  # A power cut may have restored its channel.
    is_replica = bool(server.sources) and not is_primary and server.key not in run.situation().cluster.replaced
    is_closed_primary = run.cluster.is_closed and is_primary
    record = run.cluster.record_at(server.key)
    has_always_been_writable = record is not None and record.role is Role.REPLICA and not record.was_seen_read_only
    keeps_sessions = is_replica and (server.traits.lacks_super_read_only or has_always_been_writable)
    if not (server.writable and (is_closed_primary or keeps_sessions)):
        return False
    return (yield from execute(make_step(server, StepKind.MAKE_READ_ONLY, [SetReadOnly(True)]))).done


def fence_subject(run: Run) -> Procedure[FenceResult]:
    """Fence the server that the recovery is about, or raise `Abort`."""
    server = run.subject
    has_tried = run.recovery.last_step(StepKind.MAKE_READ_ONLY) is not None
    would_hang = has_tried and is_held_up_by_own_commits(server)
    # Nothing repeats a requested rebuild. Its server may be read-only already, but the read lock waits for commits too.
    would_hang |= run.recovery.kind is RecoveryKind.REBUILD and server.may_have_waiting_commits
    fence_result = yield from execute(fence_step(server, commits_wait=would_hang))
    if not isinstance(fence_result, FenceResult) or not fence_result.done:
        raise Abort(f"it was not made read-only: {fence_result.error or fence_result.outcome}")
    return fence_result


def fence_and_compare(run: Run) -> Procedure[None]:
    """Fence the recovery's server, compare it with the primary, and record its errant transactions."""
    fence_result = yield from fence_subject(run)
    verify_result = yield from execute(verify_step(run.recovery.successor))
    # Discard the primary's older reading. It would count as a comparison, which is never repeated.
    if verify_result.reading is None:
        run.observe(as_unreachable(run.successor, verify_result.error))
    situation = run.situation()
    fence_result = replace(fence_result, reading=fence_result.reading and situation.as_writer(fence_result.reading))
    primary = verify_result.reading and situation.with_waiting_commits(verify_result.reading, run.subject)
    loss, extra = measure_actual_loss(run.recovery, fence_result, primary, run.cluster)
    run.update(loss=loss, extra=extra)
    yield from check_rewound_rows(run)
