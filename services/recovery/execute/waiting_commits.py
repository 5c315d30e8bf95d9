"""Ends commits that wait for a semi-sync replica, without a client seeing one succeed. Runs in a thread.

primacy's kills disconnect a client, and leave its commit waiting (see `Kill`). Such commits hold up `read_only`, and
only an interruption of semi-sync ends them. That reports success to every client that is still connected, so:

1. The global read lock is requested on another session. Every new write queues behind the request, also that of a
   privileged client which reconnects.
2. The sessions of applications are killed. No client is then left with a write in progress.
3. Only then is the wait interrupted. It is never left off, so the proof by semi-sync holds wherever this is cut short.

`XA COMMIT` passes the request, and a full server has no session for it. So on MariaDB, the interruption itself kills
the sessions that have connected since step 2.
"""

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import InterruptWait, Operation, RefuseAllWrites, SetReadLock
from services.recovery.execute.session import LOCK_WAIT_TIMEOUT
from services.recovery.execute.waiting import polls
from services.shared.mysql.errors import MysqlError, ServerTimeout, StatementFailed
from services.shared.topology.channel import TOO_MANY_CONNECTIONS
lazy from services.recovery.execute.work import AnyWork

MAX_PENDING: Final = timedelta(seconds=2.5)
"""How long `read_only` may wait for the statements of killed sessions; a fence has 5 s in all."""
_LOCK_TIMEOUT: Final = timedelta(seconds=10)
"""Much longer: the lock request must not expire while commits are acknowledged without replicas."""


class _LoginTimeout(ServerTimeout):
    """A second login has had no answer, while the first session of the fence is still open."""


def refuse_all_writes(work: AnyWork, refusal: RefuseAllWrites, bound: timedelta) -> None:
    """Send `RefuseAllWrites` to a MariaDB server, and end the commits that it finds waiting.

    Raises:
        StatementFailed: The server still lacks `read_only`, or commits still wait.
        LeaseLost, MysqlError: See `Session.send`.
    """
    for _ in polls(MAX_PENDING):
        if _try_refusal(work, refusal, bound):
            return
        try:
            _refuse_behind_read_lock(work, refusal, bound)
        except MysqlError as error:
            # Clients that a full server refuses try again at once, and fill its listen queue. If the fence ended for
            # that, a privileged client would take its connection for good.
            if error.number not in TOO_MANY_CONNECTIONS and not isinstance(error, _LoginTimeout):
                raise
        else:
            return
        # Waiting commits fill the server, so the interruption alone must keep new clients out.
        if _try_refusal(work, refusal, bound):
            return
        interrupt_wait(work)
    raise StatementFailed(str(work.session.key), 0, "it has no free connection, and its commits still wait")


def _try_refusal(work: AnyWork, refusal: RefuseAllWrites, bound: timedelta) -> bool:
    """Return whether a refusal is complete. If commits hold it up, it has still disconnected the clients."""
    try:
        work.session.send(refusal, work.guard, bound)
    except StatementFailed as error:
        if error.number != LOCK_WAIT_TIMEOUT:
            raise
        return False
    return True


def _refuse_behind_read_lock(work: AnyWork, refusal: RefuseAllWrites, bound: timedelta) -> None:
    with writes_queued(work) as are_queued:
        _, survivors = disconnect_clients(work)
        for _ in polls(MAX_PENDING):
            if _try_refusal(work, refusal, bound):
                return
            if are_queued and not survivors:
                interrupt_wait(work)
    raise StatementFailed(str(work.session.key), 0, describe_pending(work, survivors))


def interrupt_wait(work: AnyWork) -> None:
    """End the commits that wait, if any do. Their clients must be disconnected, and new writes must queue."""
    if work.session.has_waiting_commits() and work.session.read_semi_sync(work.instance).semi_sync.source_enabled:
        work.send(InterruptWait())


def disconnect_clients(work: AnyWork) -> tuple[int, list[int]]:
    """Kill the sessions of applications; return the number of kills, and the survivors that may be writing."""
    clients = {client.id for client in work.clients() if client.is_application}
    killed = {client for client in sorted(clients) if work.session.kill(client, work.guard)}
    return len(killed), _writers_among(work, clients - killed)


def _writers_among(work: AnyWork, connection_ids: set[int]) -> list[int]:
    """Return those sessions that may be committing, or could commit although new writes queue."""
    if not connection_ids:
        return []
    active = {client.id for client in work.clients() if not client.is_idle and not client.is_queued}
    return sorted(connection_ids & (active | work.session.uncommitted()))


def describe_pending(work: AnyWork, survivors: list[int]) -> str:
    """Return why a server has not become read-only, from the result of `disconnect_clients`."""
    if not survivors:
        return "the statements of killed sessions have not ended yet"
    privilege = "CONNECTION ADMIN" if work.session.dialect.mariadb else "SYSTEM_USER"
    return f"session {survivors[0]} may be writing: primacy's account needs {privilege} to end it"


@contextmanager
def writes_queued(work: AnyWork) -> Iterator[bool]:
    """Request the global read lock for the length of a block; yield whether new writes are known to queue."""
    with ExitStack() as stack:
        try:
            barrier = stack.enter_context(work.companion())
        except ServerTimeout as error:
            raise _LoginTimeout(error.endpoint, error.number, error.problem) from error
        request = stack.enter_context(send_pending(replace(work, session=barrier), SetReadLock(True)))

        def is_in_place() -> bool:
            if request.done():
                return request.exception() is None
            return awaits_lock(work, barrier.connection_id)

        yield any(is_in_place() for _ in polls(work.limits.fence_statement))
        work.session.kill(barrier.connection_id, work.guard)


def awaits_lock(work: AnyWork, connection_id: int) -> bool:
    """Return whether a session's request for the global read lock has arrived, and waits."""
    return any(client.id == connection_id and client.awaits_lock for client in work.clients())


def send_pending(
    work: AnyWork, operation: Operation, grace: timedelta = timedelta()
) -> AbstractContextManager[Future[None]]:
    """Send an operation that waits for a lock, for the length of a block."""
    timeout = grace + _LOCK_TIMEOUT
    work.limit_lock_waits(timeout)
    return work.pending(operation, grace + work.limits.fence_statement, timeout)
