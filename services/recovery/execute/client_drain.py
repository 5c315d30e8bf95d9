"""Ends the sessions of applications between their transactions, before a switchover blocks writes. Runs in a thread.

Routers hold new connections back meanwhile, but cannot move a session. A pool that validates its connections replaces
a closed one without an error, unless it is closed between the validation and the first statement. So a session is
closed only after it has been quiet for a while. That time shrinks, because a busy session would otherwise stay open.
"""

from __future__ import annotations

from datetime import timedelta
from itertools import chain, repeat
from typing import Final

from services.recovery.core.operations import KillIdle
from services.recovery.execute.session import NO_SUCH_SESSION
from services.recovery.execute.steps import AnyWork, describe
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.runtime.clock import monotonic_s, sleep

_QUIET_S: Final = (0.02, 0.01, 0.01, 0.005, 0.005, 0.002)
"""The time of each round; the last is repeated. The first also lets the announcement reach the routers."""
_ADMITTING_ROUNDS: Final = 4
"""Later sessions are not waited for: their clients connect directly, and would return after each kill."""
_MOST_KILLS: Final = 200
_KILLS_BOUND: Final = timedelta(seconds=1)


def drain_clients(work: AnyWork, timeout: timedelta) -> str:
    """Return, as part of an outcome, how the sessions have ended; those that outlast the timeout are left open.

    Raises:
        GivenUp, LeaseLost: The wait was interrupted.
        MysqlError: The server did not respond.
    """
    began_s, awaited = monotonic_s(), set[int]()
    try:
        for number, quiet_s in enumerate(chain(_QUIET_S, repeat(_QUIET_S[-1]))):
            work.guard.wait_on()
            sessions = work.session.application_activity()
            if number < _ADMITTING_ROUNDS:
                awaited.update(session.id for session in sessions)
            remaining = [session for session in sessions if session.id in awaited]
            # A dump or a report is unlikely to end in time, and all other clients would wait for it.
            is_over = number > 0 and all(session.is_busy and session.age > timeout for session in remaining)
            if is_over or monotonic_s() - began_s >= timeout.total_seconds():
                break
            sleep(quiet_s)
            idle = [session for session in remaining if not (session.is_busy or session.closes_itself)]
            if idle:
                _kill(work, KillIdle(tuple((session.id, session.activity) for session in idle[:_MOST_KILLS])))
    except (PrivilegeMissing, StatementFailed) as error:
        return f"clients were not drained: {describe(error)}"
    elapsed_ms = (monotonic_s() - began_s) * 1000
    return f"drained {len(awaited) - len(remaining)} of {len(awaited)} sessions in {elapsed_ms:.0f} ms"


def _kill(work: AnyWork, kill: KillIdle) -> None:
    try:
        work.send(kill, _KILLS_BOUND)
    except StatementFailed as error:
        if error.number != NO_SUCH_SESSION:  # The next round closes the sessions after that one.
            raise
