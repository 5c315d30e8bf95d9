"""Ends the sessions of applications before a switchover blocks writes, and on a drained replica. Runs in a thread.

Routers hold new connections back meanwhile, but cannot move a session. A pool that validates its connections replaces
a closed one without an error, unless it is closed between the validation and the first statement. So a session is
closed only after it has been quiet for a while. That time shrinks, because a busy session would otherwise stay open.

A young session probably belongs to one request, as in Django or PHP. Its client would not replace it, but closes it
soon, so it is left alone for most of the drain. Connection IDs only grow, so one ID separates young sessions from old.

What remains at the deadline is closed before the server becomes read-only: its transaction then fails once. Left open,
a pooled session would pass each validation, and fail each write.

A killed write is rolled back, and the server cannot become read-only before that has ended. So a switchover leaves a
long write alone: it waits for it while the server is writable, or gives up.
"""

from collections.abc import Iterable
from datetime import timedelta
from itertools import chain, repeat
from typing import Final

from services.recovery.core.model.operations import Kill, KillIdle, WaitForLongWrites
from services.recovery.execute.session import MAY_NOT_KILL, NO_SUCH_SESSION, ApplicationSession, OpenWrite
from services.recovery.execute.work import AnyWork, describe
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.runtime.clock import monotonic_s, sleep

_QUIET_S: Final = (0.02, 0.01, 0.01, 0.005, 0.005, 0.002)
"""The time of each round; the last is repeated. The first also lets the announcement reach the clients."""
_QUIET_AFTER_PING_S: Final = 0.3
"""A pool pings at a checkout, and a statement follows as soon as its thread runs; it also pings idle connections."""
_HURRY_S: Final = 2.0
"""After this time, what remains is a long transaction, for which frequent rounds would only load the server."""
_ADMITTING_ROUNDS: Final = 4
"""Later sessions are not waited for: their clients connect directly, and would return after each kill."""
_YOUNG_SHARE: Final = 0.9
"""The part of a drain in which young sessions may end by themselves. The rest closes those that belong to a pool."""
_LIFETIME_POLL_S: Final = 0.05
_MAX_KILLS: Final = 200
_KILLS_BOUND: Final = timedelta(seconds=1)
_MAX_ROWS_TO_UNDO: Final = 10_000
"""InnoDB rolls back about 100,000 rows a second, and a tenth of that on a busy host."""


def find_last_old_session(work: AnyWork, lifetime: timedelta) -> int | None:
    """Return a connection ID up to which all sessions are older than `lifetime`; None if they cannot be read.

    Servers show only a lower bound of that age. So this waits until the present sessions have ended or are known to be
    old, for `lifetime` at most, while all writes go on.

    Raises:
        GivenUp, LeaseLost: The wait was interrupted.
        MysqlError: The server did not respond.
    """
    deadline_s = monotonic_s() + lifetime.total_seconds()
    try:
        sessions = work.session.application_activity()
        last_id = max((session.id for session in sessions), default=0)
        while monotonic_s() < deadline_s:
            old_id = max((session.id for session in sessions if session.min_lifetime >= lifetime), default=0)
            if all(session.closes_itself for session in sessions if old_id < session.id <= last_id):
                break
            sleep(_LIFETIME_POLL_S)
            work.guard.check_wait()
            sessions = work.session.application_activity()
    except PrivilegeMissing, StatementFailed:
        return None  # The drain reports this.
    return last_id


def drain_clients(work: AnyWork, timeout: timedelta, last_old_id: int | None = None) -> str:
    """Close sessions between their transactions until a deadline; return how many, as part of an outcome.

    Args:
        last_old_id: The result of `find_last_old_session`; None: no session is young.

    Raises:
        GivenUp, LeaseLost: The wait was interrupted.
        MysqlError: The server did not respond.
    """
    began_s, awaited, young = monotonic_s(), set[int](), set[int]()
    first_seen_s: dict[tuple[int, int], float] = {}

    def may_close(session: ApplicationSession) -> bool:
        quiet_s = monotonic_s() - first_seen_s.setdefault((session.id, session.activity), monotonic_s())
        is_checked_out = session.has_pinged and session.age.total_seconds() <= 1 and quiet_s < _QUIET_AFTER_PING_S
        is_spared = session.id in young and monotonic_s() - began_s < _YOUNG_SHARE * timeout.total_seconds()
        return not (session.is_busy or session.closes_itself or is_checked_out or is_spared)

    try:
        for number, quiet_s in enumerate(chain(_QUIET_S, repeat(_QUIET_S[-1]))):
            work.guard.check_wait()
            sessions = work.session.application_activity()
            if number < _ADMITTING_ROUNDS:
                awaited.update(session.id for session in sessions)
            if number == 0 and last_old_id is not None:  # Later ones may only replace those that were closed.
                young.update(session.id for session in sessions if session.id > last_old_id)
            remaining = [session for session in sessions if session.id in awaited]
            # A dump or a report is unlikely to end in time, and all other clients would wait for it.
            is_over = number > 0 and all(session.is_busy and session.age > timeout for session in remaining)
            if is_over or monotonic_s() - began_s >= timeout.total_seconds():
                break
            sleep(quiet_s if monotonic_s() - began_s < _HURRY_S else _QUIET_S[0])
            if idle := list(filter(may_close, remaining)):
                _kill(work, KillIdle(tuple((session.id, session.activity) for session in idle[:_MAX_KILLS])))
    except (PrivilegeMissing, StatementFailed) as error:
        return f"clients were not drained: {describe(error)}"
    elapsed_ms = (monotonic_s() - began_s) * 1000
    return f"drained {len(awaited) - len(remaining)} of {len(awaited)} sessions in {elapsed_ms:.0f} ms"


def drain_readers(work: AnyWork, timeout: timedelta) -> str:
    """Close all sessions of applications on a replica, and those that outlast the timeout by force; return how."""
    work.session.take(work.guard)
    work.session.progress = f"its sessions have {timeout.total_seconds():.0f} s to end their transactions"
    outcome, closed = drain_clients(work, timeout), close_sessions(work)
    return f"{outcome}, and closed {closed} more by force" if closed else outcome


def close_sessions(work: AnyWork) -> int:
    """Kill all sessions of applications, whatever they do; return their number. Discovery keeps its own."""
    reader = work.credentials.reader_user
    sessions = [client.id for client in work.clients() if client.is_application and client.user != reader]
    for first in range(0, len(sessions), _MAX_KILLS):
        _kill(work, Kill(tuple(sessions[first : first + _MAX_KILLS])))
    return len(sessions)


def _kill(work: AnyWork, kill: KillIdle | Kill) -> None:
    try:
        work.send(kill, _KILLS_BOUND)
    except StatementFailed as error:
        if error.number not in (NO_SUCH_SESSION, MAY_NOT_KILL):
            raise


def await_long_writes(work: AnyWork, wait: WaitForLongWrites) -> OpenWrite | None:
    """Wait for a moment without a long write, while all writes go on; return the one that remains.

    Raises:
        GivenUp, LeaseLost: The wait was interrupted.
        MysqlError: The server did not respond.
    """
    refusal = None
    for _ in work.polls(wait.timeout):
        writes = work.session.open_writes()
        old = (write for write in writes if write.age >= work.limits.long_transaction)
        if (refusal := costly_write(writes) or next(old, None)) is None:
            break
        work.session.progress = f"waiting, while other writes go on: {refusal}"
        if wait.kills:
            _kill(work, Kill((refusal.id,)))
    return refusal


def costly_write(writes: Iterable[OpenWrite]) -> OpenWrite | None:
    """Return a write that cannot be undone, or the largest if all of them cannot be undone at once."""
    by_size = sorted(writes, key=lambda write: (write.is_transactional, -write.row_count))
    is_costly = sum(write.row_count for write in by_size) > _MAX_ROWS_TO_UNDO
    return by_size[0] if by_size and (is_costly or not by_size[0].is_transactional) else None
