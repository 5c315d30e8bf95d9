"""Makes a primary read-only without acknowledging a commit that its replicas may lack. Runs in a thread.

On MySQL, `super_read_only` waits for commits that wait for a semi-synchronous acknowledgement, and those continue to
wait even if their sessions are killed. Only switching semi-synchronous replication off ends them, which reports success
to every client that is still connected. `offline_mode` does not keep privileged clients from reconnecting. So:

1. `super_read_only = ON` is sent. The rest happens on other sessions, and only if it stays pending.
2. The global read lock is requested. Every new write queues behind the request. The pending statement would not do
   for that: it releases its own lock between setting `read_only` and `super_read_only`, and privileged writes pass.
3. The sessions of applications are killed. No client is then left with a write in progress.
4. Only then is the wait switched off. The commits end, the pending statement completes, and the queued writes fail.

On MariaDB a killed session stops waiting, and one statement does everything: see `RefuseAllWrites`. Privileged sessions
can override it, so the global read lock is kept as well. A server without that lock is judged by its own position.

Nothing ends a commit that waits for the disk, so such a server cannot be made read-only. Its clients are disconnected
and locked out instead, and a later fence does the rest.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core import sequences
from services.recovery.core.commands import FenceResult, StepResult
from services.recovery.core.model.step import StepState
from services.recovery.core.operations import (
    AllowWriteTransactions,
    Kill,
    KillSessions,
    Operation,
    SetOfflineMode,
    SetReadLock,
    SetReadOnly,
    SetSemiSync,
)
from services.recovery.execute.queries import how_read_only, lock_keeper, read_semi_sync, unbound_accounts
from services.recovery.execute.steps import (
    AnyWork,
    StepFailed,
    application_sessions,
    describe,
    end_application_sessions,
    keep_read_lock,
    sessions,
)
from services.recovery.execute.waiting import polls
from services.shared.mysql.commit_waits import BACKUP_LOCK, select_sessions, wait_cause
from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout, StatementFailed
from services.shared.mysql.own_writes import own_position
from services.shared.runtime.clock import utc_now
from services.shared.topology.server import Flavor, WaitCause

WATCH: Final = timedelta(milliseconds=500)
"""Enough for clients that reconnect immediately or after a short pause; applications use the new primary by then."""
_GRACE: Final = timedelta(milliseconds=100)
"""How long a fence lets running statements end by themselves."""
_LONGEST_PENDING: Final = timedelta(seconds=2.5)
"""How long `super_read_only` may stay pending after that; a fence has 5 s in all."""
_LOCK_TIMEOUT: Final = timedelta(seconds=10)
"""Much longer: the lock request must not expire while commits are acknowledged without replicas."""
_QUEUED: Final = "Waiting for global read lock"
_LOCKING: Final = (_QUEUED, "Waiting for table flush", "Waiting for commit lock")
_UNCOMMITTED: Final = "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_rows_modified > 0"
_LOCKED: Final = "SHOW GLOBAL VARIABLES LIKE 'offline_mode'"
_BINLOG_CACHES: Final = "SHOW GLOBAL STATUS LIKE 'Binlog%cache_use'"
_CACHE_COUNTERS: Final = ("binlog_cache_use", "binlog_stmt_cache_use")


def fence(work: AnyWork) -> StepResult:
    """Make a former primary read-only, kill application sessions, and read the server."""
    if work.instance.stalled and _is_still_stalled(work):
        return _lock_out(work)
    # Not the operations of the step: a server may never have been read, or have restarted with other settings.
    current = work.instance if work.session.dialect.mariadb else read_semi_sync(work.session, work.instance)
    operations, killed = sequences.make_read_only(current), 0
    if _is_locked(work):
        operations = tuple(dict.fromkeys((*operations, AllowWriteTransactions(), SetOfflineMode(False))))
    try:
        for index, operation in enumerate(operations):
            with work.attempt(*operations[index:]):
                killed += _send(work, operation)
    except StepFailed as failed:
        remaining = work.sql(*failed.remaining)
        return FenceResult(work.number, StepState.FAILED, error=failed.error, remaining=remaining, refused=True)
    state, wrote = work.read(), _wrote_since_start(work)
    outcome, writers = f"read-only; application sessions closed: {killed}", None
    if state.flavor is Flavor.MARIADB:  # One statement killed them, and does not return their number.
        writers = unbound_accounts(work.session)
        outcome = f"{how_read_only(writers)}; application sessions were closed"
    return FenceResult(work.number, StepState.DONE, outcome, reading=state, wrote=wrote, still_written=bool(writers))


def judged(work: AnyWork, fenced: FenceResult) -> FenceResult:
    """Return the result of a fence of MariaDB; it has failed if the server's own position cannot be stopped."""
    assert fenced.reading is not None
    if fenced.reading.super_read_only or lock_keeper(work.session) is not None:
        return fenced
    position = own_position(fenced.reading)
    if all(own_position(work.read()) == position for _ in polls(WATCH)):
        return fenced
    if keep_read_lock(work):
        return replace(fenced, reading=work.read())
    error = f"clients still write there; it is {fenced.outcome}"
    reading = replace(work.read(), read_only_write_time=utc_now())
    return FenceResult(work.number, StepState.FAILED, error=error, reading=reading, still_written=True, refused=True)


def _is_still_stalled(work: AnyWork) -> bool:
    known = work.instance.commit_wait
    if work.session.dialect.mariadb and known is not None and known.cause is WaitCause.DISK_FULL:
        return True  # A kill ends the wait for space, but the ordinary fence would still fail.
    cause = wait_cause(work.session.query(select_sessions(work.session.dialect))[0], log_locked=True)
    return cause is not None and (cause.is_failure or cause is WaitCause.UNKNOWN)


def _lock_out(work: AnyWork) -> FenceResult:
    """Disconnect the clients of a server that cannot commit, and keep new ones from writing."""
    session, bound = work.session, work.limits.fence_statement
    try:
        for operation in sequences.lock_out_stalled(work.instance):
            if not isinstance(operation, SetReadOnly):
                work.send(operation, bound)
            elif not pending_fences(work):  # MariaDB completes it later; new writes queue behind it.
                session.change_or_leave(work.sql(operation)[0], work.guard, bound, _GRACE)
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
    clients = {int(row["id"]) for row in application_sessions(work)}
    survivors = _writers_among(work, {client for client in clients if not work.session.kill(client, work.guard)})
    return f"session {survivors[0]} may be writing, and primacy's account may not end it" if survivors else ""


def pending_fences(work: AnyWork) -> list[int]:
    """Return the sessions in which the fence of a stalled MariaDB server still waits to set `read_only`."""
    own = (row for row in sessions(work) if row["user"] == row["me"])
    return [int(row["id"]) for row in own if row["state"] == BACKUP_LOCK]


def _send(work: AnyWork, operation: Operation) -> int:
    """Send an operation of a fence; return the number of sessions that were killed for it."""
    if isinstance(operation, KillSessions):
        return end_application_sessions(work)
    if isinstance(operation, SetReadOnly) and not work.session.dialect.mariadb:
        return force_read_only(work, _GRACE)
    work.send(operation, work.limits.semi_sync if isinstance(operation, SetSemiSync) else work.limits.fence_statement)
    return 0


def force_read_only(work: AnyWork, grace: timedelta) -> int:
    """Make a MySQL server read-only; return how many sessions were killed because it still waited after `grace`.

    Raises:
        StatementFailed: It is still writable, and its commits wait for replicas as before.
        LeaseLost, MysqlError: See `FencedSession.change`.
    """
    work.session.take(work.guard)
    with _pending(work, SetReadOnly(True), grace) as pending:
        if _ends(pending, grace.total_seconds()):
            pending.result()
            return 0
        with work.session.companion(work.settings.connection) as companion:
            return _end_writes(replace(work, session=companion), pending, work.session.connection_id)


def _end_writes(work: AnyWork, pending: Future[None], pending_id: int) -> int:
    """End the writes that a pending `super_read_only` waits for, or else cancel it; return the number of kills."""
    deadline_s = time.monotonic() + _LONGEST_PENDING.total_seconds()
    waits = read_semi_sync(work.session, work.instance).semi_sync.source_enabled
    with _writes_queued(work) if waits else nullcontext(False) as queued:
        clients = {int(row["id"]) for row in application_sessions(work)}
        killed = {client for client in clients if work.session.kill(client, work.guard)}
        survivors = _writers_among(work, clients - killed)
        releases = queued and not survivors and not pending.done() and time.monotonic() < deadline_s

        def is_read_only() -> bool:
            return _ends(pending, deadline_s - time.monotonic()) and pending.exception() is None

        if release_commits(work, is_read_only) if releases else is_read_only():
            return len(killed)
    if pending.done():
        pending.result()
    work.send(Kill(pending_id, whole_session=False), work.limits.fence_statement)
    problem = "the statements of killed sessions have not ended yet"
    if survivors:
        problem = f"session {survivors[0]} may be writing: primacy's account needs SYSTEM_USER to end it"
    raise StatementFailed(str(work.session.key), 0, problem)


def release_commits(work: AnyWork, is_read_only: Callable[[], bool]) -> bool:
    """Switch the wait for replicas off, and on again unless the server becomes read-only; return whether it does."""
    restore, bound = SetSemiSync(source=True), work.limits.fence_statement
    try:
        work.send(SetSemiSync(source=False))
        if is_read_only():
            return True
        work.send(restore, bound)
    except (ServerTimeout, ConnectionLost):  # The statement may have taken effect, and its session is closed.
        with suppress(MysqlError), work.session.companion(work.settings.connection) as session:
            replace(work, session=session).send(restore, bound)
        raise
    return False


def _ends(pending: Future[None], timeout_s: float) -> bool:
    return bool(wait([pending], max(timeout_s, 0)).done)


@contextmanager
def _writes_queued(work: AnyWork) -> Iterator[bool]:
    """Request the global read lock for the length of a block; yield whether new writes are known to queue."""
    with (
        work.session.companion(work.settings.connection) as barrier,
        _pending(replace(work, session=barrier), SetReadLock(True)) as request,
    ):

        def is_in_place() -> bool:
            if request.done():
                return request.exception() is None
            return any(row["id"] == barrier.connection_id and row["state"] in _LOCKING for row in sessions(work))

        yield any(is_in_place() for _ in polls(work.limits.fence_statement))
        work.session.kill(barrier.connection_id, work.guard)


@contextmanager
def _pending(work: AnyWork, operation: Operation, grace: timedelta = timedelta()) -> Iterator[Future[None]]:
    """Send a statement that waits for a lock from another thread; abort its session if it outlasts the block."""
    (statement,), timeout = work.sql(operation), grace + _LOCK_TIMEOUT
    work.limit_lock_waits(timeout)
    with ThreadPoolExecutor(1, thread_name_prefix="pending") as pool:
        pending = pool.submit(work.session.change, statement, work.guard, grace + work.limits.fence_statement, timeout)
        try:
            yield pending
        finally:
            if not pending.done():
                work.session.abort()


def _writers_among(work: AnyWork, connection_ids: set[int]) -> list[int]:
    """Return those sessions that may be committing, or could commit although new writes queue."""
    if not connection_ids:
        return []
    active = [row for row in sessions(work) if row["command"] != "Sleep" and row["state"] != _QUEUED]
    return sorted(connection_ids & {int(row["id"]) for row in (*active, *work.session.query(_UNCOMMITTED)[0])})


def _is_locked(work: AnyWork) -> bool:
    """Return whether applications are locked out because a fence was started but not completed."""
    return any(row["Value"] == "ON" for row in work.session.query(_LOCKED)[0])


def _wrote_since_start(work: AnyWork) -> bool | None:
    """Return whether the server has written transactions of its own since its start; None = not reported.

    Every transaction of a client uses one of two caches before it is written, and both are counted.
    """
    counted = work.session.query(_BINLOG_CACHES)[0]
    counts = [int(row["Value"]) for row in counted if row["Variable_name"].lower() in _CACHE_COUNTERS]
    return any(counts) if len(counts) == len(_CACHE_COUNTERS) else None
