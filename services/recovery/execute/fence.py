"""Makes a primary read-only without acknowledging a commit that its replicas may lack. Runs in a thread.

`read_only` waits for commits that wait for a semi-synchronous acknowledgement, and those continue to wait although
their sessions are killed. `waiting_commits.py` ends them.

On MySQL, `super_read_only = ON` is sent first. The rest happens on other sessions, and only if it stays pending.
Neither `offline_mode` nor that statement keeps privileged clients out meanwhile: it releases its own lock between
setting `read_only` and `super_read_only`.

On MariaDB, one statement does everything unless commits wait: see `RefuseAllWrites`. Privileged sessions can override
it, so the global read lock is kept as well. A server without that lock is judged by its own position.

Nothing ends a commit that waits for the disk, so such a server cannot be made read-only. Its clients are disconnected
and locked out instead, and a later fence does the rest.
"""

from concurrent.futures import Future
from contextlib import nullcontext
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Final

from services.recovery.core.model.operations import (
    AllowWriteTransactions,
    InterruptWait,
    Kill,
    KillSessions,
    Operation,
    Operations,
    RefuseWriteTransactions,
    SetOfflineMode,
    SetReadOnly,
    SetSemiSync,
)
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.fence import FenceCommand, FenceResult, fence_operations
from services.recovery.execute.privileged_clients import (
    WATCH,
    StillWritten,
    how_read_only,
    note_privileged_clients,
    release_as_replica,
)
from services.recovery.execute.session import Ahead, Session
from services.recovery.execute.waiting import polls
from services.recovery.execute.waiting_commits import (
    MAX_PENDING,
    describe_pending,
    disconnect_clients,
    send_pending,
    writes_queued,
)
from services.recovery.execute.work import (
    AnyWork,
    StepFailed,
    Work,
    describe,
    end_application_sessions,
    keep_read_lock,
)
from services.recovery.export.log_starts import has_written_between
from services.shared.mysql.errors import ConnectionLost, MysqlError, StatementFailed
from services.shared.mysql.own_writes import own_position
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.server import WaitCause

_GRACE: Final = timedelta(milliseconds=100)
"""How long a fence lets running statements end by themselves."""
_RELEASE_EVERY_S: Final = 0.05


def fence(work: Work[FenceCommand]) -> StepResult:
    """Make a former primary read-only; if it already replicates, it stays an ordinary replica."""
    if not work.command.urgent and not work.instance.stalled:
        note_privileged_clients(work)
    result = _make_read_only(work)
    if not isinstance(result, FenceResult) or result.reading is None:
        return result
    if any(isinstance(sent, SetSemiSync) for sent in result.operations or work.command.step.operations):
        result = replace(result, was_waiting=True)
    if not work.command.urgent:
        result = _with_history(work, result)
    if not work.session.dialect.mariadb:
        return result
    assert result.reading is not None
    if work.command.urgent or not result.reading.replicating or work.instance.overrides_fence:
        return _judged(work, result)
    try:
        return replace(result, outcome=f"{result.outcome}{release_as_replica(work)}")
    except StillWritten as written:
        return _judged(work, replace(result, outcome=f"{result.outcome}; {written.error}", reading=work.read()))


def _with_history(work: AnyWork, fenced: FenceResult) -> FenceResult:
    """Return a fence with the facts that show whether clients may have seen the last commits of its server."""
    session, server = work.session, fenced.reading
    assert server is not None
    is_waiting = session.dialect.mariadb and session.read_semi_sync(server).semi_sync.source_enabled
    fenced = replace(fenced, was_waiting=bool(fenced.was_waiting or is_waiting))
    if fenced.wrote is not False:
        return fenced
    return replace(
        fenced, was_shut_down=session.was_shut_down(server), wrote_between_starts=_has_written_between_starts(work)
    )


def _has_written_between_starts(work: AnyWork) -> bool | None:
    loss = work.command.recovery.loss
    probed = None if loss is None else loss.acknowledged.log_position
    present = work.session.end_of_log()
    if probed is None or present is None:
        return None
    return has_written_between(probed, present, partial(work.adapter.read_log_head, work.instance.key))


def _make_read_only(work: AnyWork) -> StepResult:
    """Make a former primary read-only, kill application sessions, and read the server."""
    if is_still_stalled(work.session, work.instance):
        return _lock_out(work)
    operations, killed = _operations(work), 0
    amended = None if set(operations) <= set(work.command.step.operations) else operations
    try:
        for index, operation in enumerate(operations):
            with work.attempt(*operations[index:]):
                killed += _send(work, operation)
    except StepFailed as failed:
        remaining = work.sql(*failed.remaining)
        return FenceResult(
            work.number, StepState.FAILED, error=failed.error, remaining=remaining, operations=amended, refused=True
        )
    state, wrote = work.read(), work.session.wrote_since_start()
    outcome, writers = f"read-only; application sessions closed: {killed}", None
    if state.traits.lacks_super_read_only:  # One statement killed them, and does not return their number.
        writers = work.session.unbound_accounts()
        outcome = f"{how_read_only(writers)}; application sessions were closed"
    return FenceResult(
        work.number,
        StepState.DONE,
        outcome,
        reading=state,
        operations=amended,
        wrote=wrote,
        still_written=bool(writers),
    )


def _operations(work: AnyWork) -> Operations:
    """Return the operations of a fence: those of the step, unless the server is not as they assume.

    It may never have been read, have restarted with other settings, or have a disk that works again. Another plan would
    need another journal entry, while applications write.
    """
    planned, assumed, actual = work.command.step.operations, work.command.instance, work.instance
    assert assumed is not None
    is_offline = False
    if not work.session.dialect.mariadb:
        work.session.read_ahead(Ahead.SEMI_SYNC, Ahead.REFUSING_VARIABLES)
        actual, is_offline = work.session.read_semi_sync(actual), "offline_mode" in work.session.refusing_variables()
    elif actual.is_partly_fenced:  # An earlier fence may have waited behind an applier.
        actual = work.session.read_semi_sync(actual)
    waits_as_planned = bool(actual.semi_sync.source_enabled) is bool(assumed.semi_sync.source_enabled)
    if assumed.stalled or not assumed.has_flavor_of(actual) or not waits_as_planned:
        planned = fence_operations(actual)
    if is_offline:  # An earlier fence was started but not completed.
        return tuple(dict.fromkeys((*planned, AllowWriteTransactions(), SetOfflineMode(False))))
    return planned


def _judged(work: AnyWork, fenced: FenceResult) -> FenceResult:
    """Return the result of a fence of MariaDB; it has failed if the server's own position cannot be stopped."""
    assert fenced.reading is not None
    if fenced.reading.super_read_only or work.session.lock_keeper() is not None:
        return fenced
    position = own_position(fenced.reading)
    if all(own_position(work.read()) == position for _ in polls(WATCH)):
        return fenced
    if keep_read_lock(work):
        return replace(fenced, reading=work.read())
    error = f"clients still write there; it is {fenced.outcome}"
    reading = replace(work.read(), read_only_write_time=utc_now())
    return FenceResult(work.number, StepState.FAILED, error=error, reading=reading, still_written=True, refused=True)


def is_still_stalled(session: Session, instance: Instance) -> bool:
    """Return whether a server that was last seen with commits that wait for its disk still has them."""
    if not instance.stalled:
        return False
    known = instance.commit_wait
    if session.dialect.mariadb and known is not None and known.cause is WaitCause.DISK_FULL:
        return True  # A kill ends the wait for space, but the ordinary fence would still fail.
    cause = session.wait_cause()
    return cause is not None and (cause.is_failure or cause is WaitCause.UNKNOWN)


def _lock_out(work: AnyWork) -> FenceResult:
    """Disconnect the clients of a server that cannot commit, and keep new ones from writing."""
    session, bound = work.session, work.limits.fence_statement
    try:
        for operation in work.command.step.operations:
            if operation in (SetOfflineMode(True), RefuseWriteTransactions(), KillSessions()):
                work.send(operation, bound)
            elif session.dialect.mariadb and type(operation) is SetReadOnly and not pending_fences(work):
                # MariaDB completes it later; new writes queue behind it.
                session.send_or_leave(operation, work.guard, bound, _GRACE)
        problem = _why_not_locked_out(work)
    except ConnectionLost:
        raise  # MySQL aborts when a commit is killed that waits for space in the binary log.
    except MysqlError as error:
        problem = describe(error)
    if problem:
        return FenceResult(work.number, StepState.FAILED, error=problem, refused=True)
    outcome = "read_only waits for its disk; clients were disconnected and locked out"
    return FenceResult(work.number, StepState.FAILED, error=outcome, locked_out=True)


def _why_not_locked_out(work: AnyWork) -> str:
    _, survivors = disconnect_clients(work)
    return f"session {survivors[0]} may be writing, and primacy's account may not end it" if survivors else ""


def pending_fences(work: AnyWork) -> list[int]:
    """Return the sessions in which the fence of a stalled MariaDB server still waits to set `read_only`."""
    clients = work.clients() if work.session.dialect.mariadb else ()
    return [client.id for client in clients if client.is_own and client.awaits_lock]


def _send(work: AnyWork, operation: Operation) -> int:
    """Send an operation of a fence; return the number of sessions that were killed for it."""
    if isinstance(operation, KillSessions):
        return end_application_sessions(work)
    if isinstance(operation, SetReadOnly) and not work.session.dialect.mariadb:
        return force_read_only(work, _GRACE)
    work.send(operation, work.limits.semi_sync if isinstance(operation, SetSemiSync) else work.limits.fence_statement)
    return 0


def force_read_only(work: AnyWork, grace: timedelta) -> int:
    """Make a server read-only; return how many sessions were killed because it still waited after `grace`.

    Raises:
        StatementFailed: It is still writable, and its commits wait for replicas as before.
        LeaseLost, MysqlError: See `Session.send`.
    """
    work.session.take(work.guard)
    with send_pending(work, SetReadOnly(True), grace) as pending:
        if work.adapter.wait(pending, grace.total_seconds()):
            pending.result()
            return 0
        with work.companion() as companion:
            return _end_writes(replace(work, session=companion), pending, work.session.connection_id)


def _end_writes(work: AnyWork, pending: Future[None], pending_id: int) -> int:
    """End the writes that a pending `super_read_only` waits for, or else cancel it; return the number of kills."""
    deadline_s = monotonic_s() + MAX_PENDING.total_seconds()
    waits = work.session.read_semi_sync(work.instance).semi_sync.source_enabled
    with writes_queued(work) if waits else nullcontext(False) as queued:
        killed, survivors = disconnect_clients(work)
        if queued and not survivors:
            _release_commits(work, pending, deadline_s)
        if work.adapter.wait(pending, max(deadline_s - monotonic_s(), 0)) and pending.exception() is None:
            return killed
    if pending.done():
        pending.result()
    work.send(Kill((pending_id,), whole_session=False), work.limits.fence_statement)
    raise StatementFailed(str(work.session.key), 0, describe_pending(work, survivors))


def _release_commits(work: AnyWork, pending: Future[None], deadline_s: float) -> None:
    """End the waiting commits, and those that have queued behind them, until `super_read_only` is set."""
    while not pending.done() and monotonic_s() < deadline_s:
        work.send(InterruptWait())
        work.adapter.wait(pending, _RELEASE_EVERY_S)
