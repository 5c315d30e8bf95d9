"""The sessions that an executor keeps: one per server of a recovery, and idle ones at primaries and their replicas.

A login takes about six round trips, so a failover uses the idle sessions at the replicas.

Those at primaries stay open for the moment when a hung primary continues. Such a server accepts new connections in
their order of arrival, after all waiting clients. On a busy server this takes a tenth of a second, in which connected
applications can write. An existing session is answered at once.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final

from services.recovery.core.model.errors import GivenUp, LeaseLost
from services.recovery.execute.adapter import Threads
from services.recovery.execute.session import Ahead, Session
from services.shared.mysql.errors import AccessDenied, MysqlError, ServerTimeout
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.exclusive_resource import ExclusiveResource, Lock
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_REFUSAL_PAUSE_S: Final = 15.0
"""Refused logins count towards a lock of the account, and slow later ones down. A recovery does not wait for this."""


class SessionSlot(ExclusiveResource):
    """The session of one instance; released when its recovery is over."""

    def __init__(self, lock: Lock) -> None:
        super().__init__(lock)
        self.session: Session | None = None
        self.in_overflow = False
        """Whether its primary has so many replicas that they have their own threads."""
        self.silence: ServerTimeout | None = None
        """Result of the attempt to open it in advance if the server hangs: the fence need not wait for that again."""
        self.is_opening_ahead = False
        """Whether a thread was told to open it in advance, and no step has come first."""
        self.is_interrupted = False
        """Whether it was released for a fence: its step fails, and the recovery continues."""

    def get(self, token: int, make: Callable[[], Session]) -> Session:
        """Return an open session under a token, if necessary a new one; the caller must hold the lock."""
        if self.is_interrupted:
            raise GivenUp("the server takes writes, and is fenced")
        if self.released:
            raise LeaseLost("the recovery was stopped")
        session = self.session
        if session is None or session.token != token or not session.is_open:
            self.drop()
            session = make()
            self.session = session  # Set before it is open, so that a hanging connection attempt can be aborted.
            session.open()
        return session

    def abort(self, *, unless_changed: bool) -> None:
        """End the wait for the server, if there is one; thread-safe.

        Args:
            unless_changed: Do nothing if a changing statement was sent: the step must find out whether that took
                effect.
        """
        session = self.session
        if session is not None and not (unless_changed and session.changed):
            session.abort()

    def drop(self) -> None:
        """Close the session, if there is one; the caller must hold the lock."""
        if self.session is not None:
            self.session.close()
            self.session = None


class IdleSessions:
    """Idle sessions by server. `keep` and `take` must be called in the event loop's thread."""

    def __init__(self, make: Callable[[InstanceKey, int], Session], pool: Threads) -> None:
        self._make = make
        self._pool = pool
        self._sessions: dict[InstanceKey, Session] = {}
        self._opening: set[InstanceKey] = set()
        self._retry_s: dict[InstanceKey, float] = {}
        self._stopped = False

    def keep(self, instances: Sequence[Instance], token: int, in_use: Collection[InstanceKey] = ()) -> None:
        """Keep a session at each of these servers, if they respond, and close all others.

        Args:
            in_use: Servers at which none is opened now: a recovery would take it for that of another executor.
        """
        wanted = {server.key for server in instances}
        for key, session in list(self._sessions.items()):  # The threads add others at the same time.
            if key not in wanted or not _is_good(session, token):
                self._sessions.pop(key).close()
        for server in instances:
            has_session = server.key in self._sessions or server.key in self._opening or server.key in in_use
            is_due = self._retry_s.get(server.key, 0.0) <= monotonic_s()
            if server.responds and not has_session and is_due:
                self._opening.add(server.key)
                self._pool.submit(self._open, server.key, token, bool(server.read_only))

    def take(self, key: InstanceKey, token: int) -> Session | None:
        """Return the session on a server, which then belongs to the caller; None = there is none."""
        session = self._sessions.pop(key, None)
        if session is None or _is_good(session, token):
            return session
        session.close()
        return None

    def stop(self) -> None:
        """Close all sessions; one that is being opened is closed as soon as it is open."""
        self._stopped = True
        self._pool.shutdown(wait=False, cancel_futures=True)
        self.keep((), 0)

    def _open(self, key: InstanceKey, token: int, is_replica: bool) -> None:
        session = self._make(key, token)
        try:
            session.open()
            if is_replica:  # The first query of each system table is slow: 13 to 30 ms of a promotion in all.
                session.read_ahead(*Ahead)
                session.discard_answers()
        except MysqlError as error:
            session.close()  # It is retried; discovery or the login check reports the error.
            if isinstance(error, AccessDenied):
                self._retry_s[key] = monotonic_s() + _REFUSAL_PAUSE_S
        else:
            session.was_idle = True
            self._sessions[key] = session
            if self._stopped and self._sessions.pop(key, None) is not None:
                session.close()
        finally:
            self._opening.discard(key)


def _is_good(session: Session, token: int) -> bool:
    return session.token == token and not session.has_ended
