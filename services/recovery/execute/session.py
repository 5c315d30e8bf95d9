"""One session per instance, which all changes use, to fence older executors on the server itself.

The session has its fencing token in its program name (`primacy:<token>`) and holds the named lock `primacy`. Before its
first change it kills the sessions of older executors. So an executor that was paused finds its connection closed,
reconnects, and detects that its lease is lost. Only sessions of the same account count: any client may set such a
program name or take the lock. A hostile server can still show a newer token, so a lease that is extended after that
remains valid. All of this runs in a thread; nothing blocks between the check of the lease and the
statement.

Idle sessions stay open at primaries, for the moment when a hung one continues. Such a server accepts new connections in
their order of arrival, after all waiting clients. On a busy server this takes a tenth of a second, in which connected
applications can write. An existing session is answered at once.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from typing import Final, Self, TypeVar

from services.recovery.core.engine.lease import LeaseGuard, nanoseconds
from services.recovery.core.model.errors import LeaseLost
from services.recovery.execute.waiting import NoAnswer, RetryPolicy, is_transient
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect, Statement
from services.shared.mysql.errors import ConnectionLost, InvalidResponse, MysqlError, ServerTimeout, StatementFailed
from services.shared.mysql.read_only import read_only_of
from services.shared.mysql.results import Row
from services.shared.runtime.exclusive_resource import ExclusiveResource
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

log = logging.getLogger(__name__)

T = TypeVar("T")

LOCK: Final = "primacy"
"""Name of the lock that every executor holds on a server while it changes it."""

_PREFIX: Final = "primacy:"
_TAKE: Final = "SELECT GET_LOCK('primacy', 0) AS got, IS_USED_LOCK('primacy') AS holder, CONNECTION_ID() AS mine"
_GIVE_BACK: Final = "DO RELEASE_LOCK('primacy')"
_LOCK_AND_READ_ONLY: Final = f"{_TAKE}, @@GLOBAL.read_only AS read_only"
_HOLDER: Final = "SELECT IS_USED_LOCK('primacy') AS holder"
_TAKE_WAITING: Final = "SELECT GET_LOCK('primacy', 1) AS got"
_OTHERS: Final = (
    "SELECT PROCESSLIST_ID AS id, ATTR_VALUE AS program FROM performance_schema.session_connect_attrs"
    " WHERE ATTR_NAME = 'program_name' AND ATTR_VALUE LIKE 'primacy:%' AND PROCESSLIST_ID <> CONNECTION_ID()"
)
_ME: Final = "SELECT SUBSTRING_INDEX(USER(), '@', 1) AS me"
_KILL_BOUND: Final = timedelta(seconds=1)
_KILL_EFFECT: Final = timedelta(milliseconds=100)
"""A kill waits for no lock, so the lease alone covers it: a long wait for an applier outlasts the hold of its step."""
_LOCK_TIMEOUT: Final = timedelta(seconds=6)
_NO_SUCH_SESSION: Final = 1094
_MAY_NOT_KILL: Final = 1095
"""MySQL: only an account with `SYSTEM_USER` can kill the sessions of one that has it, such as root."""


def program_name(token: int) -> str:
    """Return the program name of a session; one without a token (0) only reads, and is not killed."""
    return f"{_PREFIX}{token}" if token else "primacy-recovery"


def token_of(program: str) -> int | None:
    """Return the token in a program name, or None if it is not that of an executor."""
    digits = program.removeprefix(_PREFIX)
    return int(digits) if program.startswith(_PREFIX) and digits.isdigit() else None


def _hidden(statement: str | Statement, problem: str) -> str:
    """Return a server's error text without the statement's secret: syntax errors quote the statement."""
    return statement.hidden(problem) if isinstance(statement, Statement) else problem


class FencedSession:
    """A session under one fencing token. It is used by one thread at a time; `abort` is thread-safe."""

    def __init__(
        self,
        key: InstanceKey,
        settings: ConnectionSettings,
        token: int,
        servers: Callable[[], TopologySnapshot] = TopologySnapshot,
        retry: RetryPolicy | None = None,
    ) -> None:
        self.key = key
        self.token = token
        self.servers = servers
        """Returns the known servers, used to identify the sources of a replica."""
        self.retry = retry
        """Applies to connections and readings, never to a change; None: each gets one attempt."""
        self.has_state = False
        """The work relies on a lock or a variable of this connection, so a reading must not replace it unnoticed."""
        self._settings = replace(settings, program_name=program_name(token))
        self._connection = MysqlConnection(key, self._settings)
        self._aborted = False
        self._taken = False
        self.holds_lock = False
        """`await_answer` has taken the lock."""
        self.changed = False
        """A statement that changes the server was sent."""
        self.unpromoted = False
        """A promotion has read the server as read-only, and has not sent the operation that enables writes."""
        self.privileged_clients: set[str] = set()
        """MariaDB: those that were connected before this session locked them out."""
        self.progress = ""
        """What a long wait has observed last, in one sentence."""
        self.running = ""
        """The changing statement without an answer yet; empty if there is none."""
        self._dialect: Dialect | None = None
        self.connection_id = 0
        """The connection ID of this session; 0 until it is open."""

    def open(self) -> None:
        """Connect.

        Raises:
            MysqlError: The server does not respond, or refuses the account.
        """
        self._with_retry(self._connect, lambda: not self._aborted)

    def _with_retry(self, attempt: Callable[[timedelta], T], may_repeat: Callable[[], bool]) -> T:
        return attempt(timedelta()) if self.retry is None else self.retry.run(attempt, may_repeat)

    def _connect(self, within: timedelta) -> None:
        own = self._settings
        connect, read = max(own.connect_timeout, within), max(own.read_timeout, within)
        self._connection = MysqlConnection(self.key, replace(own, connect_timeout=connect, read_timeout=read))
        self._taken = self._taken and not self.connection_id  # The lock ends with its connection.
        if self._aborted:  # Aborted before this connection existed.
            raise ServerTimeout(str(self.key), 0, "no answer in time")
        self._connection.open()
        self.connection_id = self._connection.connection_id
        version = self._connection.server_version
        try:
            self._dialect = Dialect.of_session(version)
        except ValueError:
            self._connection.close()
            raise InvalidResponse(str(self.key), 0, f"unexpected server version {version!r}") from None

    def __enter__(self) -> Self:
        """Connect for the length of a block; see `open`."""
        try:
            self.open()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_open(self) -> bool:
        return self._connection.is_open

    @property
    def has_ended(self) -> bool:
        """Whether the server has closed the session while it was idle."""
        return self._connection.has_ended()

    @property
    def channels_may_request_keys(self) -> bool:
        """Whether a replica may request the public key of a new source, to encrypt its password."""
        return self._settings.channels_may_request_keys

    @property
    def dialect(self) -> Dialect:
        """The server's SQL dialect, by the version in its handshake; known only after the session was opened."""
        assert self._dialect is not None
        return self._dialect

    def query(self, *statements: str, within: timedelta = timedelta(seconds=1)) -> list[Sequence[Row]]:
        """Run reading statements in one round trip; return the rows of each. Needs no lease.

        Args:
            within: Time for the answer; `retry` may allow more, and further attempts on a new connection.

        Raises:
            MysqlError: The server refused, or did not respond in time.
        """
        is_repeated = False

        def attempt(allowed: timedelta) -> list[Sequence[Row]]:
            nonlocal is_repeated
            if is_repeated:
                self._reconnect(allowed)
            is_repeated = True
            self._connection.set_read_timeout(max(within, allowed))
            return self._connection.query_each(*statements)

        return self._with_retry(attempt, lambda: not self._aborted and not self.has_state)

    def _reconnect(self, within: timedelta) -> None:
        try:
            self._connect(within)
        except MysqlError as error:
            if is_transient(error):
                raise
            raise NoAnswer.after(error) from None  # A refused login must not look like a refused statement.

    def change(
        self,
        statement: str | Statement,
        guard: LeaseGuard,
        bound: timedelta,
        progress_deadline: timedelta | None = None,
    ) -> None:
        """Send a statement that changes the server, if the lease allows it.

        Args:
            statement: The exact statement; a secret in it is never logged or reported.
            progress_deadline: Longest wait for the answer, if it may take longer than the bound.

        Raises:
            LeaseLost: Not allowed; nothing was sent.
            MysqlError: Refused, or no answer within the bound or `progress_deadline`.
        """
        self.take(guard)
        self._send(statement, guard, bound, progress_deadline)

    def change_or_leave(
        self, statement: str | Statement, guard: LeaseGuard, bound: timedelta, within: timedelta
    ) -> bool:
        """Send a statement that the server completes even if the caller stops waiting.

        After that the session uses a new connection, which takes the lock, so the lock is released before the
        statement.

        Args:
            statement: The exact statement; a secret in it is never logged or reported.
            within: Longest wait for its end.

        Returns:
            Whether it has ended.

        Raises:
            LeaseLost, MysqlError: As `change`, or the server does not respond on a new connection.
        """
        self.take(guard)
        sql = statement if isinstance(statement, str) else statement.sql()
        self._connection.set_read_timeout(within)
        guard.check(nanoseconds(bound))
        self.changed, self._taken = True, False
        self.running = str(statement)
        try:
            answers = self._connection.query_each(_GIVE_BACK, sql, _TAKE)
        except ServerTimeout:
            self.running = ""
            self.open()
            return False
        except MysqlError as error:
            error.problem = _hidden(statement, error.problem)
            raise
        self.running, self._taken = "", answers[-1][0]["got"] == 1
        return True

    def leave(self, statement: str, guard: LeaseGuard, bound: timedelta) -> None:
        """Send a statement that does not end, without waiting; the session can only be closed afterwards.

        Raises:
            LeaseLost, MysqlError: As `change`.
        """
        self.take(guard)
        guard.check(nanoseconds(bound))
        if not self._connection.ask(statement):
            raise ConnectionLost(str(self.key), 0, "the statement could not be sent")

    def take(self, guard: LeaseGuard) -> None:
        """Become the only executor on this server: kill the sessions of older ones and take the lock, once.

        Raises:
            LeaseLost: A newer executor uses this server, or the lease does not allow the kill of an older one.
            MysqlError: Refused, no answer in time, or an older session does not end.
        """
        if self._taken:
            return
        had_state, self.has_state = self.has_state, True
        try:
            self._take(guard)
        finally:
            self.has_state = had_state

    def companion(self, settings: ConnectionSettings) -> FencedSession:
        """Return a second session, not open, that acts under the lock of this one while this one waits."""
        companion = FencedSession(self.key, settings, self.token, self.servers)
        companion._taken = True
        return companion

    def take_if_free(self) -> None:
        """Take the lock in advance, unless another executor has a session here: then `take` does it under the lease.

        Raises:
            MysqlError: Refused, or no answer in time.
        """
        state, others = self._try_lock()
        self._taken = state["got"] == 1 and not others
        if state["got"] == 1 and others:
            self.query(_GIVE_BACK)

    def await_answer(self, within: timedelta) -> bool:
        """Wait until a hung server responds; return whether it is writable.

        The same query takes the lock, so that `change_at_once` needs no other query before.
        """
        state = self.query(_LOCK_AND_READ_ONLY, within=within)[0][0]
        self.holds_lock = state["got"] == 1
        return read_only_of(state)[0] is False

    def change_at_once(self, statement: str, guard: LeaseGuard, bound: timedelta) -> None:
        """Send a statement after `await_answer`, without the slow search for sessions of older executors.

        None of them holds the lock; a newer executor would have killed this session, by its token.
        """
        assert self.holds_lock, "`await_answer` has not taken the lock"
        self._send(statement, guard, bound)

    def _send(
        self,
        statement: str | Statement,
        guard: LeaseGuard,
        bound: timedelta,
        progress_deadline: timedelta | None = None,
    ) -> None:
        sql = statement if isinstance(statement, str) else statement.sql()
        self._connection.set_read_timeout(progress_deadline or bound)
        guard.check(nanoseconds(bound))
        self.changed = True
        self.running = str(statement)
        try:
            self._connection.query(sql)
        except MysqlError as error:
            error.problem = _hidden(statement, error.problem)
            raise
        self.running = ""

    def _take(self, guard: LeaseGuard) -> None:
        """Take the lock; first kill the sessions of older executors, if there are any."""
        state, named = self._try_lock()
        holder = None if state["got"] == 1 else state["holder"]
        own = self._own_sessions() if named or holder is not None else frozenset()
        others = [(connection_id, token) for connection_id, token in named if connection_id in own]
        for connection_id, token in others:
            if token is not None and token > self.token and not guard.is_confirmed():
                raise LeaseLost(f"a recovery with the newer fencing token {token} is running on {self.key}")
            self._kill(connection_id, guard)
        if holder is not None and int(holder) not in {connection_id for connection_id, _ in others}:
            # An executor without a visible token (MariaDB), or an application. The next check fails if it is newer.
            self._kill(int(holder), guard)
        if state["got"] != 1 and (holder is None or int(holder) in own or not self._foreign_holder()):
            self._await_lock(guard)
        self._taken = True

    def _own_sessions(self) -> frozenset[int]:
        """Return the connection IDs of this account's sessions. Any client may show a token and take the lock."""
        account, sessions = self.query(_ME, "SHOW PROCESSLIST")  # Its table would hang on a frozen disk.
        names = {row["me"] for row in account}
        return frozenset(int(row["Id"]) for row in sessions if row["User"] in names)

    def _foreign_holder(self) -> bool:
        """Try the lock again; return whether an application took it again: then it does not block executors."""
        state = self.query(_TAKE)[0][0]
        foreign = state["got"] != 1 and state["holder"] is not None and int(state["holder"]) not in self._own_sessions()
        if foreign:
            log.warning("recovery.lock_held_by_application", extra={"instance": str(self.key), "lock": LOCK})
        return foreign

    def _await_lock(self, guard: LeaseGuard) -> None:
        """Wait until a killed session has ended: the server releases its lock only then.

        A statement that waits for a replication thread to stop is not interrupted by a kill; it may be one that an
        earlier step did not wait for.
        """
        patience_ns = nanoseconds(_LOCK_TIMEOUT)
        # This much of the hold is left for the statement that needs the lock.
        latest_ns = min(guard.now_ns(), (guard.hold_until_ns or 0) - 2 * patience_ns) + patience_ns
        until_ns = max(guard.older_until_ns or 0, latest_ns)
        while self.query(_TAKE_WAITING, within=timedelta(seconds=2))[0][0]["got"] != 1:
            guard.check(0)
            if guard.now_ns() >= until_ns:
                raise StatementFailed(str(self.key), 0, f"the lock {LOCK!r} is held by another session")

    def _try_lock(self) -> tuple[Row, list[tuple[int, int | None]]]:
        """Try the lock; return the result, and the sessions of other executors with their tokens."""
        if self.dialect.mariadb:
            return self.query(_TAKE)[0][0], []
        try:
            taken, others = self.query(_TAKE, _OTHERS)
        except StatementFailed as error:  # Without performance_schema, only the holder of the lock is visible.
            if not error.completed:
                raise
            return error.completed[0][0], []
        return taken[0], [(int(row["id"]), token_of(str(row["program"]))) for row in others]

    def _kill(self, connection_id: int, guard: LeaseGuard) -> None:
        try:
            self._send(f"KILL {connection_id:d}", guard, _KILL_BOUND)
        except StatementFailed as error:
            if error.number != _NO_SUCH_SESSION:
                raise

    def kill(self, connection_id: int, guard: LeaseGuard) -> bool:
        """Kill a session; return False if it had ended, or if this account may not kill it."""
        try:
            self.change(f"KILL {connection_id:d}", guard, _KILL_EFFECT, _KILL_BOUND)
        except StatementFailed as error:
            if error.number not in (_NO_SUCH_SESSION, _MAY_NOT_KILL):
                raise
            return False
        return True

    def abort(self) -> None:
        """Abort the running statement; thread-safe."""
        self._aborted = True
        self._connection.abort()

    def close(self) -> None:
        self._connection.close()


def end_statement(key: InstanceKey, settings: ConnectionSettings, connection_id: int) -> None:
    """Kill a statement of this executor that a server may still execute although the connection is closed.

    Only a session that holds the lock is killed: after a restart of the server, or after another executor became
    active, the connection ID may belong to another client.
    """
    side = MysqlConnection(key, settings)
    try:
        side.open()
        holder = side.query(_HOLDER)[0]["holder"]
        if holder is not None and int(holder) == connection_id:
            side.query(f"KILL QUERY {connection_id:d}")
    finally:
        side.close()


_OPENING_THREADS: Final = 2
"""Number of threads that open them; no step waits for them."""


class SessionSlot(ExclusiveResource):
    """The session of one instance; released when its recovery is over."""

    def __init__(self) -> None:
        super().__init__()
        self.session: FencedSession | None = None
        self.in_overflow = False
        """Whether its primary has so many replicas that they have their own threads."""
        self.silence: ServerTimeout | None = None
        """Result of the attempt to open it in advance if the server hangs: the fence need not wait for that again."""

    def get(self, token: int, make: Callable[[], FencedSession]) -> FencedSession:
        """Return an open session under a token, if necessary a new one; the caller must hold the lock."""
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

    def __init__(self, make: Callable[[InstanceKey, int], FencedSession]) -> None:
        self._make = make
        self._pool = ThreadPoolExecutor(_OPENING_THREADS, thread_name_prefix="idle")
        self._sessions: dict[InstanceKey, FencedSession] = {}
        self._opening: set[InstanceKey] = set()
        self._stopped = False

    def keep(self, instances: Sequence[Instance], token: int) -> None:
        """Keep a session at each of these servers, if they respond, and close all others."""
        wanted = {server.key for server in instances}
        for key, session in list(self._sessions.items()):  # The threads add others at the same time.
            if key not in wanted or not _is_good(session, token):
                self._sessions.pop(key).close()
        for server in instances:
            if server.reading.last_check_valid and server.key not in self._sessions and server.key not in self._opening:
                self._opening.add(server.key)
                self._pool.submit(self._open, server.key, token)

    def take(self, key: InstanceKey, token: int) -> FencedSession | None:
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

    def _open(self, key: InstanceKey, token: int) -> None:
        session = self._make(key, token)
        try:
            session.open()
        except MysqlError:
            pass  # It is retried; discovery reports the error.
        else:
            self._sessions[key] = session
            if self._stopped and self._sessions.pop(key, None) is not None:
                session.close()
        finally:
            self._opening.discard(key)


def _is_good(session: FencedSession, token: int) -> bool:
    return session.token == token and not session.has_ended
