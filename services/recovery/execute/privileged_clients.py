"""Keeps privileged clients from writing to a MariaDB server that stops being the primary. Runs in a thread.

On MariaDB, `read_only` does not apply to administrators. `tx_read_only` does, but a session can disable it, and the end
of a prepared XA transaction ignores it. A global read lock blocks all of them. This session holds it from the block
until the old primary replicates, so its position cannot change. If the session is lost, `tx_read_only` is still on.

On an ordinary replica, administrators can write, and a client that uses the old address would lose its changes. So if
such an account may log in from other hosts, has a scheduled event, was connected, or has a write that waits for the
lock, `tx_read_only` is set again after the applier has started, which keeps its initial value. If writes wait for the
lock despite `tx_read_only`, their client overrides it. Then the lock is kept: the server receives and acknowledges, but
its applier is started only by a rejoin after that client has left.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import (
    Operations,
    RefuseAllWrites,
    SetReadLock,
    SetReplicaPosition,
    StartReplica,
    Threads,
)
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.fence import UNNAMED_CLIENT
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, StepFailed, keep_read_lock
from services.shared.mysql.errors import MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.foreign_writes import foreign_writes
from services.shared.topology.instance import Instance
from services.shared.topology.value import altered

WATCH: Final = timedelta(milliseconds=500)
"""Enough for clients that reconnect immediately or after a short pause; applications use the new primary by then."""


class StillWritten(StepFailed):
    """A client writes to a server despite `tx_read_only`, so the server cannot be an ordinary replica."""


class NotLocked(StillWritten):
    """The global read lock could not be confirmed either, so the server may acknowledge the writes of that client."""


def note_privileged_clients(work: AnyWork) -> None:
    if work.session.dialect.mariadb:
        with suppress(StatementFailed):  # The query may need a temporary file, and must not prevent a fence.
            work.session.earlier_clients |= work.session.privileged_clients()


def _known_privileged_clients(work: AnyWork) -> list[str]:
    """Return the clients or accounts that `read_only` does not bind, and that may use a server at any time."""
    clients, successor = work.session.earlier_clients, work.command.recovery.successor
    if not clients and work.command.was_primary:
        try:
            clients = work.session.privileged_accounts()
        except PrivilegeMissing, StatementFailed:
            return [UNNAMED_CLIENT]
    if not clients and successor is not None:
        with suppress(MysqlError), work.reader(successor) as session:
            clients = session.privileged_clients()
    return sorted(clients) or ([UNNAMED_CLIENT] if work.instance.read_only_write_time is not None else [])


def release_as_replica(work: AnyWork, start: Operations = ()) -> str:
    """Release the lock on a server that becomes a replica, and keep out clients that still write to it.

    Return an addition to the outcome, or raise `StillWritten`.
    """
    known = _known_privileged_clients(work)
    work.send(SetReadLock(True), work.limits.block_wait)
    clients: Sequence[str] = known or ([UNNAMED_CLIENT] if work.session.has_refused_writes() else [])
    if not clients:
        work.admit(work.limits.block_wait)
        clients = _still_writing(work)
    if clients:
        _require_bound(work, start)
        work.admit(work.limits.block_wait)
    refused = None
    try:
        work.send_all(start)
    except StepFailed as failed:
        refused = failed
    if clients or refused:
        _lock_out(work)
    work.send(SetReadLock(False), work.limits.fence_statement)  # A fence has at most 5 s for all of this.
    if refused:
        raise refused
    if not clients:
        return ""
    evidence = f"{clients[0]} could write here" if known else f"{', '.join(clients)} still writes here"
    return f"; {evidence}, and the server is {how_read_only(work.session.unbound_accounts())}"


def resume_after_foreign_writes(work: AnyWork, before: Instance) -> None:
    """Keep the stopped channel of a former primary from applying its foreign writes again, or raise `StillWritten`.

    The position is stored in a table, so the global read lock is released for that one statement.

    Args:
        before: The server at the start of this step, with its upstreams.
    """
    if not foreign_writes(before) or not foreign_writes(server := work.read()) or server.has_running_applier:
        return
    bound = work.limits.block_wait
    work.send(SetReadLock(True), bound)
    _require_bound(work, ())
    work.admit(bound)  # It lets this session write, and ends the one that keeps the lock of a fence.
    _lock_out(work)
    work.send(SetReadLock(False), bound)
    try:
        work.send(SetReplicaPosition(server.executed_gtid_set), bound)
    finally:
        work.send(SetReadLock(True), bound)
    if work.read().binlog_gtid_position != server.binlog_gtid_position:
        keep_read_lock(work)
        raise NotLocked(
            f"{UNNAMED_CLIENT} has just written here: point that client at the primary, then rebuild the server"
        )


def _require_bound(work: AnyWork, start: Operations) -> None:
    """Raise `StillWritten`, and leave the lock to its keeper, if a client writes despite `tx_read_only`.

    The IO thread is started in any case: the commits of the primary may wait for it.
    """
    _lock_out(work)
    with suppress(StepFailed):  # The start of both threads reports the error.
        work.send_all([altered(both, threads=Threads.IO) for both in start if isinstance(both, StartReplica)])
    if overriding := _still_writing(work):
        # An applier cannot be stopped under this session's lock.
        is_kept = not work.read().has_running_applier and keep_read_lock(work)
        work.send(SetReadLock(False), work.limits.fence_statement)
        is_kept = is_kept or keep_read_lock(work)
        effect = "stays locked and applies nothing" if is_kept else "could not be locked"
        raise (StillWritten if is_kept else NotLocked)(
            f"{', '.join(overriding)} overrides tx_read_only, and the server {effect}:"
            f" point that client at the primary, then rejoin the server"
        )


def lock_out_on_failure(work: AnyWork, follow: Callable[[], StepResult]) -> StepResult:
    """Keep every account from writing to a server whose replication does not start."""
    try:
        result = follow()
    except StepFailed:
        _lock_out(work)
        raise
    if result.state is not StepState.DONE:
        _lock_out(work)
    return result


def _lock_out(work: AnyWork) -> None:
    work.send(
        RefuseAllWrites(administrators=work.instance.super_read_only, replicates=True), work.limits.fence_statement
    )


def _still_writing(work: AnyWork) -> tuple[str, ...]:
    """Return the clients whose writes wait for the lock. The keeper of the lock kills them, so they come and go."""
    for _ in polls(WATCH):
        if waiting := work.session.waiting_writers():
            return waiting
    return (UNNAMED_CLIENT,) if work.session.has_refused_writes() else ()


def how_read_only(unbound: str | None) -> str:
    """Return a text about how far a MariaDB server is read-only, from the result of `unbound_accounts`."""
    if unbound is None:
        return "read-only for every account"
    return f"read-only, but {unbound}" if unbound else "read-only"
