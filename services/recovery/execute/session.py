"""The port through which steps read and change a server: typed readings, and operations under the lease.

All changes of a server use one session, which fences older executors on the server itself. It shows its fencing token
and holds the named lock `primacy`. Before its first change it kills the sessions of older executors. So an executor
that was paused finds its connection closed, reconnects, and detects that its lease is lost. Only sessions of the same
account count: any client may show a token or take the lock. A hostile server can still show a newer token, so a lease
that is extended after that remains valid. All of this runs in a thread; nothing blocks between the check of the lease
and the statement.

Between distant sites, round trips are most of an outage. So readings can be sent in advance, together with each other
or behind a change: see `Ahead`. A change is never sent before the answer to an earlier one that it depends on.

`mysql/` implements the abstract methods with SQL, and the simulator on its model of a server. Each raises `MysqlError`
if the server refuses, or does not respond in time.
"""

import enum
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence, Set
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, NamedTuple, Self

from services.recovery.core.model.change import ChangeRequest
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.operations import Kill, Operation
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.software import Software
from services.recovery.core.procedures.changes.context import GtidReadiness, ServerDetails
from services.recovery.core.procedures.engine.lease import LeaseGuard, to_nanoseconds
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.waiting import NoAnswer, RetryPolicy, is_transient
from services.shared.group.record import SavedFlushing
from services.shared.mysql.application_sessions import OpenTransaction
from services.shared.mysql.auth_plugins import AuthPlugin
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import InvalidResponse, MysqlError, ServerTimeout, StatementFailed
from services.shared.mysql.foreign_writes import with_foreign_writes
from services.shared.mysql.privileges import Task
from services.shared.replication.upstreams import with_upstreams
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import WaitCause
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.sources import with_sources
from services.shared.topology.value import altered

log = logging.getLogger(__name__)


LOCK: Final = "primacy"
"""Name of the lock that every executor holds on a server while it changes it."""

LOCK_WAIT_TIMEOUT: Final = 1205
CLONE_PLUGIN: Final = frozenset({"clone"})
READ_TIMEOUT: Final = timedelta(seconds=1)
_KILL_BOUND: Final = timedelta(seconds=1)
_KILL_EFFECT: Final = timedelta(milliseconds=100)
"""A kill waits for no lock, so the lease alone covers it: a long wait for an applier outlasts the hold of its step."""
_LOCK_TIMEOUT: Final = timedelta(seconds=6)
NO_SUCH_SESSION: Final = 1094
MAY_NOT_KILL: Final = 1095
"""MySQL: only an account with `SYSTEM_USER` can kill the sessions of one that has it, such as root."""


class Ahead(enum.Enum):
    """A reading that can be sent in advance; the value names the method that then needs no round trip.

    The answer, also a refusal, serves one call. The next round trip discards it, so it is never older than a change.
    """

    SERVER = "read_server"
    END_OF_LOG = "end_of_log"
    SETTINGS = "read_settings"
    SEMI_SYNC = "read_semi_sync"
    REFUSING_VARIABLES = "refusing_variables"
    WAITING_APPLIERS = "waiting_appliers"
    HALF_TRANSACTION = "has_half_transaction"
    LOCK_OUT = "is_known_to_admit"
    ROW_LOCKERS = "row_lockers"
    READ_LOCK = "is_locked, lock_holders"
    TABLE_LOCKS = "is_locked, lock_holders with tables"
    STORED_ACCOUNT = "stored_account of the default channel"
    START_ACCOUNT = "send of StartReplica"


@dataclass(frozen=True, slots=True)
class Client:
    """Another session of a server.

    Attributes:
        is_application: It belongs neither to primacy, nor to replication, nor to the server itself.
        is_own: It uses the same account as the session that reads it.
        is_queued: It waits for the global read lock, before it has begun to write.
        awaits_lock: It waits to get the global read lock, or because another session has it.
        is_receiver: It is an IO thread of MariaDB.
    """

    id: int
    user: str
    is_application: bool
    is_own: bool
    is_idle: bool
    is_queued: bool
    awaits_lock: bool
    is_receiver: bool = False


class ApplicationSession(NamedTuple):
    """What a session of an application is doing.

    Attributes:
        activity: Changes with each command that it receives.
        is_busy: It runs a statement, or may have an open transaction.
        age: Time in its present state, in whole seconds.
        closes_itself: It belongs to one of primacy's clients, which close their connections during a drain.
        has_pinged: Its last command was a ping, with which pools validate a connection. MariaDB does not show this.
        min_lifetime: It has been connected for at least this long.
    """

    id: int
    activity: int
    is_busy: bool
    age: timedelta = timedelta()
    closes_itself: bool = False
    has_pinged: bool = False
    min_lifetime: timedelta = timedelta()


class OpenWrite(NamedTuple):
    """The changes that a session has not committed.

    Attributes:
        age: Since the first of them, in whole seconds.
        row_count: Rows that a rollback would restore.
        is_transactional: False: a statement that changes a definition, or a table without transactions.
    """

    id: int
    age: timedelta
    row_count: int = 0
    is_transactional: bool = True

    def __str__(self) -> str:
        how = f"without a commit (rows: {self.row_count})" if self.is_transactional else "in one statement"
        return f"session {self.id} has been changing data for {self.age.total_seconds():.0f} s {how}"


class Applier(NamedTuple):
    """MySQL: the coordinator of a parallel applier that waits for the rest of a transaction.

    Attributes:
        is_alone: It has found nothing else since its start.
        is_busy: A worker still applies an earlier transaction.
    """

    id: int
    channel: str
    is_alone: bool = False
    is_busy: bool = False


class LockAttempt(NamedTuple):
    """The result of an attempt to take the lock of executors.

    Attributes:
        holder: The connection ID of the session that has it; None: there is none.
        executors: The connection IDs of other sessions that show a fencing token, with that token.
    """

    is_taken: bool
    holder: int | None
    executors: Sequence[tuple[int, int | None]] = ()


class CloneHistory(NamedTuple):
    """When the clones that a MySQL server remembers began.

    Attributes:
        dropped: Those that have begun to delete its data; None: it does not record this.
    """

    completed: Set[object]
    dropped: Set[object] | None


class CommitWaits(NamedTuple):
    """How many commits of a server were acknowledged by a replica or not, and how often and how long they waited."""

    acknowledged_count: int
    unacknowledged_count: int
    wait_count: int
    wait_time: timedelta

    def average_since(self, earlier: CommitWaits) -> timedelta | None:
        """Return the mean wait since an earlier reading; None unless there were commits, and all were acknowledged."""
        if self.acknowledged_count <= earlier.acknowledged_count:
            return None
        if self.unacknowledged_count != earlier.unacknowledged_count:
            return None
        return (self.wait_time - earlier.wait_time) / max(1, self.wait_count - earlier.wait_count)


class Session(ABC):
    """A session under one fencing token. It is used by one thread at a time; `abort` is thread-safe."""

    def __init__(
        self, key: InstanceKey, token: int, servers: Callable[[], TopologySnapshot], retry: RetryPolicy | None
    ) -> None:
        self.key = key
        self.token = token
        self.servers = servers
        """Returns the known servers, used to identify the sources of a replica."""
        self.retry = retry
        """Applies to connections and readings, never to a change; None: each gets one attempt."""
        self.has_state = False
        """The work relies on a lock or a variable of this connection, so a reading must not replace it unnoticed."""
        self._aborted = False
        self._taken = False
        self.holds_lock = False
        """`await_answer` has taken the lock."""
        self.changed = False
        """A statement that changes the server was sent."""
        self.unpromoted = False
        """A promotion has read the server as read-only, and has not sent the operation that enables writes."""
        self.earlier_clients: set[str] = set()
        """MariaDB: those that were connected before this session locked them out."""
        self.earlier_xa_prepares: int | None = None
        """The result of `count_xa_prepares` at the preflight of a switchover."""
        self.keeps_clients_out = False
        """MariaDB: the server was last read as a replica on which `tx_read_only` also binds privileged accounts."""
        self.progress = ""
        """What a long wait has observed last, in one sentence."""
        self.running = ""
        """The changing statement without an answer yet; empty if there is none."""
        self.was_idle = False
        """It was opened long before its recovery. A session does not get global privileges that are granted later."""
        self._dialect: Dialect | None = None
        self.connection_id = 0
        """The connection ID of this session; 0 until it is open."""

    def open(self) -> None:
        """Connect.

        Raises:
            MysqlError: The server does not respond, or refuses the account.
        """
        self._with_retry(self._connect, lambda: not self._aborted)

    def _with_retry[T](self, attempt: Callable[[timedelta], T], may_repeat: Callable[[], bool]) -> T:
        return attempt(timedelta()) if self.retry is None else self.retry.run(attempt, may_repeat)

    def _connect(self, within: timedelta) -> None:
        self._taken = self._taken and not self.connection_id  # The lock ends with its connection.
        self.was_idle = False
        self.discard_answers()
        self.connection_id, self._dialect = self._open(within)

    def _require_not_aborted(self) -> None:
        if self._aborted:
            raise ServerTimeout(str(self.key), 0, "no answer in time")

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
    def dialect(self) -> Dialect:
        """The server's SQL dialect, by the version in its handshake; known only after the session was opened."""
        assert self._dialect is not None
        return self._dialect

    def _reading[T](self, read: Callable[[timedelta], T], within: timedelta = READ_TIMEOUT) -> T:
        """Return the result of a round trip that changes nothing, and needs no lease.

        Args:
            read: Gets the time for the answer.
            within: That time; `retry` may allow more, and further attempts on a new connection.
        """
        is_repeated = False

        def attempt(allowed: timedelta) -> T:
            nonlocal is_repeated
            if is_repeated:
                self._reconnect(allowed)
            is_repeated = True
            return read(max(within, allowed))

        return self._with_retry(attempt, lambda: not self._aborted and not self.has_state)

    def _reconnect(self, within: timedelta) -> None:
        try:
            self._connect(within)
        except MysqlError as error:
            if is_transient(error):
                raise
            raise NoAnswer.after(error) from None  # A refused login must not look like a refused statement.

    # Changes.

    def normalized(self, reading: Instance) -> Instance:
        """Return a reading with the main endpoints of its sources, separate upstreams, and its whole GTID position."""
        servers = self.servers()
        reading = with_upstreams(with_sources(altered(reading, upstreams=()), servers), servers)
        return with_foreign_writes(reading, (servers.at(reading.key) or reading).role)

    def send(
        self,
        operation: Operation,
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta | None = None,
        password: str | None = None,
        then_read: Sequence[Ahead] = (),
    ) -> None:
        """Send an operation, if the lease allows it.

        Args:
            bound: Longest time for each of its statements.
            within: Longest wait for the answer, if it may take longer than the bound.
            password: Replaces the mask in its statements; it is never logged or reported.
            then_read: Readings that follow it in the same round trip.

        Raises:
            LeaseLost: Not allowed; nothing was sent.
            MysqlError: Refused, or no answer in time.
        """
        self.take(guard)
        self._send(operation, guard, bound, within or bound, password, then_read)

    def send_or_leave(
        self,
        operation: Operation,
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta,
        then_read: Sequence[Ahead] = (),
    ) -> bool:
        """Send an operation that the server completes even if the caller stops waiting; return whether it has ended.

        If it has not, the session uses a new connection, which takes the lock. So the lock is released meanwhile.

        Raises:
            LeaseLost, MysqlError: As `send`, or the server does not respond on a new connection.
        """
        self.take(guard)
        if self._send_unlocked(operation, guard, bound, within, then_read):
            return True
        self.running = ""
        self.open()
        return False

    def leave(self, operation: Operation, guard: LeaseGuard, bound: timedelta) -> None:
        """Send an operation that does not end, without waiting; the session can only be closed afterwards."""
        self.take(guard)
        guard.check(to_nanoseconds(bound))
        self._leave(operation)

    def await_answer(self, within: timedelta, server_id: int) -> bool:
        """Wait until a hung server responds; return whether it is writable.

        The same query takes the lock, so that `send_at_once` needs no other query before.

        Args:
            server_id: That of the expected server; 0 = not known.

        Raises:
            InvalidResponse: Another server has responded. The alias of a former primary may lead to the new one.
        """
        self.holds_lock, is_writable, responding_id = self._try_lock_and_read(within)
        if server_id not in (0, responding_id):
            raise InvalidResponse(str(self.key), 0, f"another server responds, with the server ID {responding_id}")
        return is_writable

    def send_at_once(self, operation: Operation, guard: LeaseGuard, bound: timedelta) -> None:
        """Send an operation after `await_answer`, without the slow search for sessions of older executors.

        None of them holds the lock; a newer executor would have killed this session, by its token.
        """
        assert self.holds_lock, "`await_answer` has not taken the lock"
        self._send(operation, guard, bound, bound)

    def kill(self, connection_id: int, guard: LeaseGuard) -> bool:
        """Kill a session; return False if it had ended, or if this account may not kill it."""
        try:
            self.send(Kill((connection_id,)), guard, _KILL_EFFECT, _KILL_BOUND)
        except StatementFailed as error:
            if error.number not in (NO_SUCH_SESSION, MAY_NOT_KILL):
                raise
            return False
        return True

    def _begin(self, statement: str, guard: LeaseGuard, bound: timedelta) -> None:
        """Check the lease for a statement that changes the server; it must be sent right afterwards."""
        guard.check(to_nanoseconds(bound))
        self.changed, self.running = True, statement

    # The lock of executors.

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

    def act_for(self, holder: Session) -> Self:
        """Return this session, not open, as one that acts under the lock of another one while that one waits."""
        assert holder.token == self.token
        self._taken = True
        return self

    def take_if_free(self) -> None:
        """Take the lock in advance, unless another executor has a session here: then `take` does it under the lease."""
        attempt = self._try_lock(with_executors=True)
        self._taken = attempt.is_taken and not attempt.executors
        if attempt.is_taken and attempt.executors:
            self._release_lock()

    def _take(self, guard: LeaseGuard) -> None:
        is_taken, holder, executors = self._try_lock(with_executors=True)
        holder = None if is_taken else holder
        own = self._own_sessions() if executors or holder is not None else frozenset()
        others = {connection_id: token for connection_id, token in executors if connection_id in own}
        for connection_id, token in others.items():
            if token is not None and token > self.token and not guard.is_confirmed():
                raise LeaseLost(f"a recovery with the newer fencing token {token} is running on {self.key}")
            self._kill(connection_id, guard)
        if holder is not None and holder not in others:
            # An executor without a visible token (MariaDB), or an application. The next check fails if it is newer.
            self._kill(holder, guard)
        if not is_taken and (holder is None or holder in own or not self._foreign_holder()):
            self._await_lock(guard)
        self._taken = True

    def _foreign_holder(self) -> bool:
        """Try the lock again; return whether an application took it again: then it does not block executors."""
        is_taken, holder, _ = self._try_lock()
        foreign = not is_taken and holder is not None and holder not in self._own_sessions()
        if foreign:
            log.warning("recovery.lock_held_by_application", extra={"instance": str(self.key), "lock": LOCK})
        return foreign

    def _await_lock(self, guard: LeaseGuard) -> None:
        """Wait until a killed session has ended: the server releases its lock only then.

        A statement that waits for a replication thread to stop is not interrupted by a kill; it may be one that an
        earlier step did not wait for.
        """
        lock_timeout_ns = to_nanoseconds(_LOCK_TIMEOUT)
        # This much of the hold is left for the statement that needs the lock.
        latest_ns = min(guard.now_ns(), (guard.hold_until_ns or 0) - 2 * lock_timeout_ns) + lock_timeout_ns
        until_ns = max(guard.older_until_ns or 0, latest_ns)
        while not self._wait_for_lock():
            guard.check(0)
            if guard.now_ns() >= until_ns:
                raise StatementFailed(str(self.key), 0, f"the lock {LOCK!r} is held by another session")

    def _kill(self, connection_id: int, guard: LeaseGuard) -> None:
        try:
            self._send(Kill((connection_id,)), guard, _KILL_BOUND, _KILL_BOUND)
        except StatementFailed as error:
            if error.number != NO_SUCH_SESSION:
                raise

    def abort(self) -> None:
        """Abort the running statement; thread-safe."""
        self._aborted = True
        self._abort()

    # The connection.

    @abstractmethod
    def _open(self, within: timedelta) -> tuple[int, Dialect]:
        """Connect again, allowing at least this time; return the connection ID and the dialect."""

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """Whether it is connected, as far as the client knows."""

    @property
    @abstractmethod
    def has_ended(self) -> bool:
        """Whether the server has closed the session while it was idle."""

    @abstractmethod
    def _abort(self) -> None:
        """End the wait of another thread for the server."""

    @abstractmethod
    def close(self) -> None:
        """Disconnect, which releases all locks."""

    @abstractmethod
    def _send(
        self,
        operation: Operation,
        guard: LeaseGuard,
        bound: timedelta,
        within: timedelta,
        password: str | None = None,
        then_read: Sequence[Ahead] = (),
    ) -> None:
        """Send the statements of an operation, each round trip right after `_begin`."""

    @abstractmethod
    def _send_unlocked(
        self, operation: Operation, guard: LeaseGuard, bound: timedelta, within: timedelta, then_read: Sequence[Ahead]
    ) -> bool:
        """Release the lock, send an operation, and try the lock again; return False if it has not ended in time."""

    @abstractmethod
    def _leave(self, operation: Operation) -> None:
        """Send an operation without reading the answer."""

    @abstractmethod
    def _try_lock(self, *, with_executors: bool = False) -> LockAttempt:
        """Try the lock without waiting. MariaDB does not show the tokens of other executors."""

    @abstractmethod
    def _try_lock_and_read(self, within: timedelta) -> tuple[bool, bool, int]:
        """Return whether the lock was taken, whether the server is writable, and its server ID."""

    @abstractmethod
    def _wait_for_lock(self) -> bool:
        """Wait up to a second for the lock; return whether it was taken."""

    @abstractmethod
    def _release_lock(self) -> None:
        """Release the lock."""

    @abstractmethod
    def _own_sessions(self) -> frozenset[int]:
        """Return the connection IDs of this account's sessions."""

    @abstractmethod
    def limit_lock_waits(self, timeout: timedelta) -> None:
        """Set how long the statements of this session wait for a lock, in whole seconds."""

    # Readings in advance.

    @abstractmethod
    def read_ahead(self, *readings: Ahead) -> None:
        """Send readings in one round trip."""

    @abstractmethod
    def discard_answers(self) -> None:
        """Discard the answers to readings in advance that were not used."""

    # The state of the server.

    @abstractmethod
    def read_server(self, known: Instance) -> Instance:
        """Read variables, position and channels; other values stay as known."""

    @abstractmethod
    def read_settings(self, instance: Instance) -> Instance:
        """Read the channel settings of an instance that was just read."""

    @abstractmethod
    def read_semi_sync(self, instance: Instance) -> Instance:
        """Read the semi-synchronous settings and status."""

    @abstractmethod
    def read_configuration(self, instance: Instance) -> Instance:
        """Read both of these, and the startup options."""

    @abstractmethod
    def read_flushing(self, instance: Instance) -> SavedFlushing:
        """Return how a server that was just read flushes its logs."""

    @abstractmethod
    def read_log_settings(self, instance: Instance) -> Instance:
        """MySQL: read whether it logs replicated transactions, keeps their order, and flushes each commit."""

    @abstractmethod
    def auth_plugins(self) -> tuple[AuthPlugin, ...]:
        """Return the plugins that its unlocked accounts use."""

    @abstractmethod
    def read_software(self) -> Software:
        """Return its plugins and options."""

    @abstractmethod
    def read_details(self, request: ChangeRequest, instance: Instance) -> ServerDetails:
        """Read what only the planner of this kind of change needs."""

    @abstractmethod
    def refusing_variables(self) -> list[str]:
        """Return the variables that are on and refuse the writes of applications."""

    @abstractmethod
    def is_known_to_admit(self) -> bool:
        """MariaDB: return whether a reading in advance shows that `AdmitWrites` would change nothing; sends nothing."""

    @abstractmethod
    def wrote_since_start(self) -> bool | None:
        """Return whether this process has logged transactions of its own; None = not reported."""

    @abstractmethod
    def was_shut_down(self, server: Instance) -> bool | None:
        """Return whether it was shut down normally after its last own transaction; None = not known."""

    @abstractmethod
    def end_of_log(self) -> BinlogPosition | None:
        """Return the end of its binary log; None: it has none."""

    @abstractmethod
    def changes_data(self, since: BinlogPosition, until: BinlogPosition) -> bool:
        """Return whether it may have changed data between two positions of its binary log."""

    @abstractmethod
    def next_gtid(self) -> str | None:
        """MySQL: return the GTID that it would assign next; None: it assigns none."""

    @abstractmethod
    def gtid_readiness(self) -> GtidReadiness:
        """MySQL: return what stands between it and `gtid_mode = ON`."""

    @abstractmethod
    def disabled_events(self) -> set[tuple[str, str, str]]:
        """Return database, name and definer of each scheduled event that is not enabled."""

    # Replication.

    @abstractmethod
    def rescue_channel(self) -> ReplicationChannel | None:
        """Return the temporary channel of a rescue."""

    @abstractmethod
    def wait_for_gtids(self, gtid_set: str, within: timedelta) -> bool:
        """Return whether it has applied a set in time. MariaDB counts only replicated transactions."""

    @abstractmethod
    def applier_activity(self) -> str:
        """Return the state of an applier thread that executes, such as `altering table`; empty if none is known to."""

    @abstractmethod
    def uncommitted_applier_rows(self) -> int:
        """Return how many rows the appliers have changed in their open transactions; 0 if that cannot be read."""

    @abstractmethod
    def is_applier_idle(self, channel: str) -> bool:
        """Return whether an applier runs and has nothing to do; on MySQL, only a parallel one."""

    @abstractmethod
    def waiting_appliers(self) -> list[Applier]:
        """MySQL: return the appliers that wait for the rest of a transaction; on 5.7, all that could."""

    @abstractmethod
    def has_threads(self, connection_ids: Collection[int]) -> bool:
        """MySQL: return whether any of these threads still exists."""

    @abstractmethod
    def has_half_transaction(self) -> bool:
        """MySQL: return whether a relay log ends within a transaction."""

    @abstractmethod
    def has_read_all(self, channel: str) -> bool:
        """Return whether an applier has applied all complete transactions of its relay log; False if unknown."""

    # Clients and their locks.

    @abstractmethod
    def clients(self, *, stalled: bool = False) -> list[Client]:
        """Return all other sessions; `stalled`: without using the disk."""

    @abstractmethod
    def application_activity(self) -> list[ApplicationSession]:
        """Return the sessions of applications, without probes; none on MySQL without a performance schema."""

    @abstractmethod
    def count_commit_waits(self) -> CommitWaits:
        """Return the server's totals of the waits for semi-sync acknowledgements."""

    @abstractmethod
    def has_waiting_commits(self) -> bool:
        """Return whether a thread is in the wait for an acknowledgement, also if it was released and has not run."""

    @abstractmethod
    def waiting_statements(self) -> set[int]:
        """MariaDB: return the query IDs of the statements that wait for an acknowledgement."""

    @abstractmethod
    def wait_cause(self) -> WaitCause | None:
        """Return what its writes have been waiting for; None: they do not."""

    @abstractmethod
    def uncommitted(self) -> set[int]:
        """Return the sessions that have changed rows and not committed."""

    @abstractmethod
    def open_transactions(self) -> list[OpenTransaction]:
        """Return the transactions with changes, also the prepared XA transactions that belong to no session."""

    @abstractmethod
    def count_xa_prepares(self) -> int:
        """Return how many XA transactions have been prepared since the start of the server."""

    @abstractmethod
    def open_writes(self) -> list[OpenWrite]:
        """Return those transactions, and the writes outside any that have been running for a second."""

    @abstractmethod
    def row_lockers(self) -> set[int]:
        """Return the sessions that have locked rows."""

    @abstractmethod
    def lock_holders(self, *, tables: bool = False) -> list[int]:
        """MySQL: return the sessions that hold or await the global read lock, or also hold locks on tables."""

    @abstractmethod
    def backup_lock_holders(self) -> set[int]:
        """MySQL: return the sessions that hold `LOCK INSTANCE FOR BACKUP`, if the Performance Schema shows them."""

    @abstractmethod
    def is_locked(self, *, tables: bool = False) -> bool:
        """Return whether another session holds the global read lock, or also a lock on a table."""

    @abstractmethod
    def lock_keeper(self) -> int | None:
        """MariaDB: return the session of `KeepReadLock`."""

    @abstractmethod
    def has_refused_writes(self) -> bool:
        """MariaDB: return whether that session has killed a writer a short while ago."""

    @abstractmethod
    def waiting_writers(self) -> tuple[str, ...]:
        """Return the clients whose writes wait for the global read lock, as `user@host`."""

    # Accounts.

    @abstractmethod
    def missing_privileges(self) -> tuple[str, ...]:
        """Return the privileges for a promotion that this account lacks."""

    @abstractmethod
    def missing_grants(self, tasks: Sequence[Task]) -> tuple[str, ...]:
        """Return the statements that grant what this account lacks for some tasks."""

    @abstractmethod
    def unbound_accounts(self) -> str | None:
        """MariaDB: return which accounts can write despite `read_only`, as text; None: `tx_read_only` binds all."""

    @abstractmethod
    def privileged_clients(self) -> set[str]:
        """MariaDB: return the connected clients that `read_only` does not bind, except root and primacy."""

    @abstractmethod
    def privileged_accounts(self) -> set[str]:
        """MariaDB: return the accounts of other hosts and of running events that `read_only` may not bind."""

    @abstractmethod
    def backup_users(self) -> set[str]:
        """Return the users that may take the global read lock."""

    @abstractmethod
    def replication_account(self, channel: str) -> ReplicationAccount | None:
        """Return the account for a copy of a channel: by the configured query, the settings, or the channel itself."""

    @abstractmethod
    def stored_account(self, channel: str) -> ReplicationAccount | None:
        """Return the account of a channel, if primacy's account can read it."""

    @abstractmethod
    def may_replicate(self, user: str) -> bool:
        """Return whether an account with this name is usable by replicas; True if the accounts cannot be read."""

    # Clones.

    @abstractmethod
    def active_plugins(self) -> set[str]:
        """Return the names of the loaded plugins."""

    @abstractmethod
    def why_cannot_receive(self, plugins: Set[str] = CLONE_PLUGIN) -> str:
        """Return the privileges that are missing to make it a clone, with the remedy; empty if none are."""

    @abstractmethod
    def why_cannot_donate(self) -> str:
        """Return the privileges that are missing to clone from it, with the remedy; empty if none are."""

    @abstractmethod
    def any_table(self, within: timedelta) -> str:
        """Return the name of a table of applications; empty if it has none."""

    @abstractmethod
    def referenced_tables(self, table: Table) -> list[Table]:
        """Return the tables that the foreign keys of a table refer to."""

    @abstractmethod
    def table_engines(self, *, with_innodb: bool = True) -> dict[Table, str]:
        """Return the engine of each table of applications."""

    @abstractmethod
    def have_rows(self, tables: Sequence[Table]) -> dict[Table, bool]:
        """Return whether some tables have rows, in one round trip; those that cannot be read are left out."""

    @abstractmethod
    def change_count(self) -> int:
        """Return the number of statements since its start that may have changed rows, tables or accounts."""

    @abstractmethod
    def gtid_position_at(self, place: BinlogPosition) -> str | None:
        """MariaDB: return the GTID position at a place in its binary log; None: it has no such place."""

    @abstractmethod
    def clone_history(self) -> CloneHistory:
        """Return what it remembers of clones into itself."""

    @abstractmethod
    def clone_progress(self) -> tuple[int, int]:
        """Return the copied and the expected bytes of a running clone."""
