"""The reserve session: the session that each node keeps open on a strict primary, in order to end its semi-sync wait.

Waiting commits keep their connections. Within seconds they take all, also the one that the server reserves for
administrators if the application has that privilege. No login succeeds until the wait has ended. So a reserve session
is opened in advance, is not closed for a late answer, and sends no statement that could queue behind a commit.

It is opened before its node leads, so it shows no fencing token. Like any session on MariaDB, it is fenced by the lock
of executors, which it holds during a change: a newer executor kills the holder.

In a thread pool, waiting commits also take the threads that serve open sessions. There the leader uses the server's
administrative port (`extra_port`), whose sessions have threads of their own. That port admits very few, so the other
nodes stay at the usual one.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.commit_stalls import WaitSample
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.execute.mysql.adapter import MysqlExecutor, MysqlSession
from services.recovery.execute.settings import ExecutorSettings
from services.recovery.execute.slots import SessionSlot
from services.recovery.execute.waiting import TimeLimit
from services.recovery.execute.work import Work
from services.shared.mysql.commit_waits import select_sessions, waits_for_replica
from services.shared.mysql.connect import Answer
from services.shared.mysql.errors import InvalidResponse, MysqlError
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered

_PATIENCE: Final = timedelta(minutes=5)
"""The longest wait for an answer. TCP keepalive still ends the session within seconds if the host has vanished."""
_LOAN_WAIT_S: Final = 1.0
_ADMIN_RETRY_S: Final = 60.0
_NEARLY_FULL: Final = 0.9
_ADMIN_IDLE_LIMIT: Final = "SET SESSION wait_timeout = 60"
"""The session of a leader that has lost power must not occupy the administrative port for long."""
_SELECT_IDENTITY: Final = "SELECT @@server_id AS id, @@hostname AS host, @@port AS port"
_SELECT_POOL: Final = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('thread_handling', 'extra_port')"
_SELECT_LIMIT: Final = "SELECT @@max_connections AS max_connections"
_SELECT_COUNTERS: Final = (
    "SHOW GLOBAL STATUS WHERE Variable_name IN ('Threads_connected',"
    " 'Rpl_semi_sync_source_status', 'Rpl_semi_sync_source_yes_tx', 'Rpl_semi_sync_source_wait_sessions',"
    " 'Rpl_semi_sync_master_status', 'Rpl_semi_sync_master_yes_tx', 'Rpl_semi_sync_master_wait_sessions')"
)


class _PatientSession(MysqlSession):
    def _round_trip(self, statements: Sequence[str], timeout: timedelta, ahead: Sequence[str] = ()) -> list[Answer]:
        return super()._round_trip(statements, max(timeout, _PATIENCE), ahead)

    def end_loan(self) -> None:
        """Give up the lock of executors and the token, and stay connected."""
        self.token, self.changed, self._taken = 0, False, False
        self.discard_answers()
        if self.is_open:
            self._release_lock()


class ReserveSession:
    """The reserve session on one server. Its methods block, except `is_open`, `needs_login`, `revoke` and `close`."""

    def __init__(self, key: InstanceKey, settings: ExecutorSettings) -> None:
        self._key = key
        self._settings = settings
        self._lock = threading.Lock()
        self._session: _PatientSession | None = None
        self._borrower: SessionSlot | None = None
        self._is_closed = False
        self._identity: object = None
        self._admin_port = 0
        self._is_at_admin_port = False
        self._admin_retry_s = 0.0
        self._acknowledged_count: int | None = None

    @property
    def is_open(self) -> bool:
        return self._session is not None and self._session.is_open

    def needs_login(self, *, leads: bool) -> bool:
        """Return whether `open` has work to do; never blocks."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            if self._session is None or self._session.has_ended:
                return True
            return self._wants_admin_port(leads=leads) != self._is_at_admin_port
        finally:
            self._lock.release()

    def _wants_admin_port(self, *, leads: bool) -> bool:
        return leads and bool(self._admin_port) and monotonic_s() >= self._admin_retry_s

    def open(self, *, leads: bool) -> None:
        """Log in at the port that suits this node's role, or raise `MysqlError`. An open session stays until then."""
        is_admin = self._wants_admin_port(leads=leads)
        session = self._log_in_as_admin() if is_admin else self._log_in()
        with self._lock:
            if self._session is not None:
                self._session.close()
            self._session, self._is_at_admin_port = session, is_admin
        if self._is_closed:
            self.close()

    def _new_session(self, port: int = 0) -> _PatientSession:
        settings = self._settings
        connection = replace(settings.connection, admin_port=port)
        return _PatientSession(self._key, connection, servers=settings.servers, store_ids=settings.store_ids)

    def _log_in(self) -> _PatientSession:
        session = self._new_session()
        with _closed_on_error(session):
            session.open()
            identity, variables = session.query(_SELECT_IDENTITY, _SELECT_POOL)
            pool = {str(row["Variable_name"]): str(row["Value"]) for row in variables}
            has_pool = pool.get("thread_handling") == "pool-of-threads"
            self._identity, self._admin_port = dict(identity[0]), int(pool.get("extra_port", 0)) if has_pool else 0
        return session

    def _log_in_as_admin(self) -> _PatientSession:
        session = self._new_session(self._admin_port)
        self._admin_retry_s = monotonic_s() + _ADMIN_RETRY_S
        with _closed_on_error(session):
            session.open()
            identity, _ = session.query(_SELECT_IDENTITY, _ADMIN_IDLE_LIMIT)
            if dict(identity[0]) != self._identity:  # A host that maps the ports of containers may have several.
                raise InvalidResponse(str(self._key), 0, f"another server responds at port {self._admin_port}")
        self._admin_retry_s = 0.0
        return session

    @contextmanager
    def _reading(self) -> Iterator[_PatientSession]:
        with self._lock:
            assert self._session is not None
            try:
                yield self._session
            except (LookupError, TypeError, ValueError) as error:
                raise InvalidResponse(str(self._key), 0, f"unexpected response: {error!r}") from None
            finally:
                if self._is_closed:
                    self._session.close()

    def read_sample(self) -> WaitSample:
        """Read the semi-sync counters, or raise `MysqlError`."""
        with self._reading() as session:
            rows, (limit,) = session.query(_SELECT_COUNTERS, _SELECT_LIMIT)
            counters = {str(row["Variable_name"]).replace("_master_", "_source_"): row["Value"] for row in rows}
            is_enabled = counters.get("Rpl_semi_sync_source_status") == "ON"
            acknowledged_count = int(counters.get("Rpl_semi_sync_source_yes_tx", 0))
            is_waiting = is_enabled and int(counters["Rpl_semi_sync_source_wait_sessions"]) > 0
            # The count of waiting sessions can stay too high for ever, so the list of sessions must confirm a stall.
            if is_waiting and acknowledged_count == self._acknowledged_count:
                is_waiting = any(map(waits_for_replica, session.query(select_sessions(session.dialect))[0]))
            self._acknowledged_count = acknowledged_count
            is_nearly_full = int(counters["Threads_connected"]) >= _NEARLY_FULL * int(limit["max_connections"])
        return WaitSample(utc_now(), acknowledged_count, is_enabled, is_waiting, is_nearly_full)

    def read_server(self, known: Instance) -> Instance:
        """Read the server and its semi-sync state, or raise `MysqlError`."""
        start_time = utc_now()
        with self._reading() as session:
            server = session.read_semi_sync(session.read_server(known))
        # It is dated like a probe, by its end. Otherwise each failed probe during a slow answer would supersede it.
        now = utc_now()
        times = {"last_attempted_check_time": now, "last_checked_time": now, "last_seen_time": now}
        return altered(server, reading=altered(server.reading, latency=now - start_time, **times))

    @contextmanager
    def lend(self, token: int, borrower: SessionSlot) -> Iterator[MysqlSession | None]:
        """Yield the session for a step under a fencing token; None if it is closed, or the server hangs.

        Args:
            borrower: The slot of the step's recovery. Whoever releases it must then call `revoke`.
        """
        if not self._lock.acquire(timeout=_LOAN_WAIT_S):
            yield None
            return
        try:
            session, self._borrower = self._session, borrower
            if session is None or session.has_ended or borrower.released:
                yield None
                return
            session.token, session.was_idle = token, True
            try:
                yield session
            finally:
                with suppress(MysqlError):
                    session.end_loan()
        finally:
            self._borrower = None
            self._lock.release()

    def revoke(self) -> None:
        """Abort the step that has the session if its recovery has ended. Otherwise it could change the server later."""
        borrower, session = self._borrower, self._session
        if borrower is not None and borrower.released and session is not None:
            session.abort()

    def close(self) -> None:
        self._is_closed = True
        if self._session is not None:
            self._session.abort()
        if self._lock.acquire(blocking=False):  # Otherwise the aborted statement closes it.
            if self._session is not None:
                self._session.close()
            self._lock.release()


@contextmanager
def _closed_on_error(session: MysqlSession) -> Iterator[None]:
    try:
        yield
    except BaseException:
        session.close()
        raise


type ReserveSessions = dict[InstanceKey, ReserveSession]


class ReserveExecutor(MysqlExecutor):
    """The executor of a node: it runs degradations in the reserve sessions, which `CommitWatch` keeps."""

    def __init__(self, settings: ExecutorSettings, reserves: ReserveSessions) -> None:
        super().__init__(settings)
        self._reserves = reserves

    def _execute(self, command: Command, guard: LeaseGuard, limit: TimeLimit) -> StepResult:
        assert command.instance is not None
        key = command.instance.key
        reserve = self._reserves.get(key) if command.recovery.kind is RecoveryKind.DEGRADE else None
        if reserve is None:
            return super()._execute(command, guard, limit)
        slot = self._slot(key)
        with suppress(MysqlError), reserve.lend(guard.token, slot) as session:
            if session is not None:
                return self._run_counted(Work(command, session, guard, self._settings, self._adapter))
        if slot.released:
            raise LeaseLost("the recovery was stopped")
        return super()._execute(command, guard, limit)

    def _close(self, key: InstanceKey, slot: SessionSlot) -> None:
        super()._close(key, slot)
        if (reserve := self._reserves.get(key)) is not None:
            reserve.revoke()
