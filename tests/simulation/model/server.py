"""One server: its process, its variables, its locks, and its commits with semi-synchronous replication."""

import asyncio
import enum
import itertools
import uuid
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextvars import copy_context
from copy import replace
from dataclasses import dataclass, field
from typing import Any, Final

from services.shared.mysql.errors import (
    StatementFailed,
)
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import WaitCause
from tests.simulation.model.channel import Channel, Dump
from tests.simulation.model.data import Data, Transaction
from tests.simulation.model.differences import Release
from tests.simulation.model.loop import OWNER
from tests.simulation.model.rescue import Rescue
from tests.simulation.model.session import Account, Lock, Session
from tests.simulation.model.world import World

PORT: Final = 3306
_DUPLICATE_KEY, _LOCK_WAIT_TIMEOUT, _READ_ONLY, _INTERRUPTED = 1062, 1205, 1290, 1317
_DIRTY_S: Final = 30.0
"""How long Linux keeps a written page in memory."""
_LAST_DUMPS_S: Final = 8.0
"""How long a shutdown of MySQL waits for idle clients, before it disconnects its replicas."""
_UNFLUSHED_S: Final = 1.0
"""InnoDB flushes its log once a second."""


@dataclass(slots=True)
class Variables:
    """The global variables that can change at run time, or their values in an option file.

    Attributes:
        applier_admits: MariaDB's `init_slave` switches `tx_read_only` off when the applier starts; see `lock_out`.
        is_relaxed: `RelaxFlushing` is in effect.
    """

    read_only: bool = False
    super_read_only: bool = False
    tx_read_only: bool = False
    applier_admits: bool = False
    offline_mode: bool = False
    source_enabled: bool = False
    replica_enabled: bool = False
    wait_count: int = 1
    timeout_s: float = 10
    wait_point: str = ""
    waits_without_replicas: bool = True
    net_timeout_s: float = 60
    is_relaxed: bool = False

    def assign(self, name: str, value: str) -> None:
        """Set a variable by its name on any server."""
        is_on = value in ("ON", "1")
        match name.removeprefix("rpl_semi_sync_").replace("master", "source").replace("slave", "replica"):
            case "read_only":
                self.read_only, self.super_read_only = is_on, self.super_read_only and is_on
            case "super_read_only":
                self.read_only, self.super_read_only = self.read_only or is_on, is_on
            case "source_enabled":
                self.source_enabled = is_on
            case "replica_enabled":
                self.replica_enabled = is_on
            case "source_wait_for_replica_count":
                self.wait_count = int(value)
            case "source_timeout":
                self.timeout_s = int(value) / 1000
            case "source_wait_point":
                self.wait_point = value
            case "source_wait_no_replica":
                self.waits_without_replicas = is_on
            case "replica_net_timeout":
                self.net_timeout_s = float(value)
            case _:
                raise NotImplementedError(f"the model has no variable {name}")


class Origin(enum.Enum):
    """What has last set `read_only`. A server reports only whether it was a statement."""

    START = enum.auto()
    PRIMACY = enum.auto()
    PERSON = enum.auto()


@dataclass(eq=False, repr=False)
class Server:
    """A host with one server, which does not run until it is started.

    Attributes:
        option_file: The variables at a start.
        flushes: `sync_binlog` and `innodb_flush_log_at_trx_commit` are 1 in its option file.
        flush_s: How long its applier needs for a commit with flushes; it needs a third of that without.
        has_filter: Its option file has `replicate_ignore_db = reports`.
        has_remote_administrator: Applications on other hosts have an account that `read_only` does not bind.
        has_strict_gtids: MariaDB's `gtid_strict_mode`, as far as it stops the applier at a number that is out of order.
        domain: MariaDB's `gtid_domain_id`.
        has_account: It has the account of the applications.
        has_valid_certificate: Applications verify it; channels do not.
        has_ended_alone: No semi-sync replica was connected when its last process ended.
        has_lost_data: A fault has taken transactions from it.
        is_gone: A fault that never ends has hit it, and nothing starts it again.
        must_stay_stopped: A person or an error about data has stopped its replication, which has not started since.
        is_locked: A rewind has locked its data directory, and starts it afterwards.
        skip_s: When its applier last skipped a transaction; None = it shows no trace of that.
        stopped_process_id: The last process whose end its agent has confirmed in a fence.
        shutdown_s: When it was shut down as a MySQL primary; None: it was not, or has started since.
        stalled: Why its disk completes no write; None = it does.
        is_behind_forwarder: Its address accepts connections while it is down, and then ends them.
        wake_up_s: Time until the thread of a released commit runs. If its wait applies again by then, it continues to
            wait, until its first deadline.
        blocked_until_s: Until then its agent refuses all new connections except those of primacy.
        lock_keeper: The session of `KeepReadLock`.
        refused_s: When that session last killed a writer.
        copies: For each copy that has replaced its data, whether it was complete.
        is_clone_killed: `KILL QUERY` has reached it since its last clone began.
        offer: The transactions that its agent serves for a rescue.
        process_id: Counts its starts.
        boot_id: Counts the starts of its host.
        has_written: This process has logged a transaction of a client.
        semi_sync_on: Commits wait for replicas; False after a timeout, until a replica has caught up.
        commit_count: Commits that have begun and not ended; `read_only` waits for them.
        blocker_count: Pending statements behind which new writes queue.
        shows_super_read_only: A statement that sets it is pending. It shows as ON meanwhile, and `read_only` as OFF.
        waiting_commits: The positions in the history of the commits that wait for an acknowledgement.
        acknowledged: How many transactions of the history each replica has acknowledged, by its server ID.
    """

    world: World
    host: str
    server_id: int
    release: Release
    option_file: Variables
    flushes: bool = True
    flush_s: float = 0
    has_filter: bool = False
    has_remote_administrator: bool = False
    domain: int = 0
    has_strict_gtids: bool = False
    has_account: bool = True
    has_valid_certificate: bool = True
    running: bool = False
    hung: bool = False
    is_behind_forwarder: bool = False
    is_shutting_down: bool = False
    has_ended_alone: bool = False
    has_lost_data: bool = False
    is_clone_killed: bool = False
    is_gone: bool = False
    must_stay_stopped: bool = False
    is_locked: bool = False
    is_released_by_sql: bool = False
    skip_s: float | None = None
    stopped_process_id: int = 0
    shutdown_s: float | None = None
    wake_up_s: float = 0.0
    stalled: WaitCause | None = None
    blocked_until_s: float = 0.0
    offer: Sequence[Transaction] = ()
    process_id: int = 0
    boot_id: int = 0
    start_s: float = 0.0
    origin: Origin = Origin.START
    has_written: bool = False
    semi_sync_on: bool = False
    acknowledged_count: int = 0
    unacknowledged_count: int = 0
    waited_s: float = 0.0
    commit_count: int = 0
    blocker_count: int = 0
    shows_super_read_only: bool = False
    variables: Variables = field(default_factory=Variables)
    rescue: Rescue | None = None
    lock_keeper: Session | None = None
    refused_s: float = 0.0
    copies: list[bool] = field(default_factory=list)
    connection_ids: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    sessions: list[Session] = field(default_factory=list)
    dumps: list[Dump] = field(default_factory=list)
    waiting_commits: set[int] = field(default_factory=set)
    acknowledged: dict[int, int] = field(default_factory=dict)
    _tasks: dict[asyncio.Task[Any], None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.key = InstanceKey(self.host, PORT)
        self.data = self.blank_data()
        self.channel = Channel(self)
        self.world.servers.append(self)

    def __repr__(self) -> str:
        return self.host

    def blank_data(self) -> Data:
        return Data(str(uuid.UUID(int=self.world.stream(f"data of {self.host}").getrandbits(128), version=4)))

    @property
    def runs(self) -> bool:
        return self.running and not self.hung

    # The process.

    def start(self, *, skips_replica_start: bool = False) -> None:
        """Start a process, which by default starts the threads of a stored channel; no effect if one is running."""
        if self.running or self.is_gone or self.is_locked:
            return
        self.variables = replace(self.option_file, wait_point=self.option_file.wait_point or self.release.wait_point)
        for name, value in self.data.persisted.items():
            self.variables.assign(name, value)
        self.variables.super_read_only &= self.release.binds_administrators
        self.running, self.process_id, self.start_s = True, self.process_id + 1, self.world.now_s
        self.skip_s = None if self.release.mariadb else self.skip_s  # MySQL reads its error log again.
        self.origin, self.has_written, self.semi_sync_on = Origin.START, False, self.variables.source_enabled
        self.commit_count = self.blocker_count = self.acknowledged_count = self.unacknowledged_count = 0
        self.acknowledged, self.channel, self.shutdown_s = {}, Channel(self), None
        self.check_replica_count()
        self.data.recover()
        if self.data.channel is not None and not skips_replica_start:
            self.channel.start(receiver=True, applier=True)
        self.world.changed()

    def kill(self) -> None:
        """End the process at once."""
        if self.running:
            served = (dump for dump in self.dumps if dump.acknowledges and dump.session.is_open)
            self.has_ended_alone = not any(self.world.is_open(self.host, dump.host) for dump in served)
        self.running = self.hung = self.is_shutting_down = False
        for task in self._tasks:
            task.cancel()
        for session in list(self.sessions):
            session.kill()
        self.sessions, self.dumps, self.lock_keeper = [], [], None
        self.rescue = self.rescue and Rescue(self, self.rescue.host)
        self.world.changed()

    async def shut_down(self) -> None:
        """End the process normally. A MySQL primary refuses all statements, but serves its replicas a little longer."""
        self.is_shutting_down = True
        if self.release.shutdown_acknowledges:
            self.variables.source_enabled = False
            self.world.changed()
        elif waiting := [session for session in self.sessions if session.waits_for_replica]:
            # The worst case: they are one commit group, and the session that waits for it is killed first.
            waiting[0].kill()
            self.waiting_commits.clear()
            self.world.changed()
        await asyncio.sleep(0.01)
        if self.running and self.is_shutting_down:
            self.data.log_stop()
        is_serving = self.runs and self.release.shutdown_acknowledges and not self.variables.read_only
        last_sessions = [dump.session for dump in self.dumps if is_serving and dump.session.is_open]
        for session in self.sessions if is_serving else ():
            session.has_seen_shutdown = self.world.is_open(self.host, session.client)
        self.sessions = [session for session in self.sessions if session not in last_sessions]
        self.kill()
        if is_serving:
            self.sessions, self.shutdown_s = list(last_sessions), self.world.now_s
            await self.world.until(lambda: self.running, _LAST_DUMPS_S)
            for session in last_sessions:
                session.kill()

    def lose_power(self) -> None:
        """End the process, and lose what it has not synced. Cut the host off first: it resets no connection."""
        self.kill()
        self.boot_id, self.blocked_until_s = self.boot_id + 1, 0.0
        self.data.discard_relay_log()
        if not self.flushes_now and self.data.files:
            self.has_lost_data = True
            self.data.lose_transactions(self.world.now_s - _UNFLUSHED_S, self.server_id)
        if not self.release.syncs_channel:
            synced_s = self.data.logged_s[-1] if self.flushes and self.data.logged_s else 0.0
            self.data.lose_channel_changes(self.world.now_s - _DIRTY_S, synced_s)

    @property
    def flushes_now(self) -> bool:
        return self.flushes and not self.variables.is_relaxed

    def move_to(self, host: str) -> None:
        """Give a stopped server another address, in the same site; the old one no longer responds."""
        self.world.sites[host] = self.world.sites.pop(self.host)
        self.host, self.key = host, InstanceKey(host, PORT)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a thread of the process. It is not paused with the client whose statement has started it."""
        context = copy_context()
        context.run(OWNER.set, self)
        task = self.world.spawn(work, context)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    # Sessions and locks.

    def kill_applications(self) -> int:
        """Kill the sessions of applications, and return how many of them still had a client."""
        sessions = [session for session in self.sessions if session.is_application]
        open_count = sum(session.is_open for session in sessions)
        for session in sessions:
            session.kill()
        return open_count

    def kill_applications_hard(self) -> None:
        """Kill them with a plain `KILL`, as people and proxies do."""
        self.kill_applications()
        if self.release.kill_ends_wait:
            for session in self.sessions:
                session.has_left_wait |= session.is_application
            self.world.changed()

    def holders(self, lock: Lock | None = None) -> list[Session]:
        """Return the sessions that hold a lock, or any lock."""
        return [session for session in self.sessions if session.lock is not None and lock in (None, session.lock)]

    async def take_read_lock(self, session: Session) -> None:
        """Take the global read lock; new writes queue while it waits for running commits."""
        session.lock = Lock.GLOBAL_READ
        try:
            await self._await_commits(session)
        except StatementFailed:
            session.lock = None
            self.world.changed()
            raise

    async def _await_commits(self, session: Session) -> None:
        session.awaits_commits = True
        try:
            await self.world.until(lambda: not self.commit_count or not session.is_open, session.lock_timeout_s)
        finally:
            session.awaits_commits = False
        if self.commit_count and session.is_open:
            raise StatementFailed(str(self.key), _LOCK_WAIT_TIMEOUT, "Lock wait timeout exceeded")
        if self.commit_count:
            raise StatementFailed(str(self.key), _INTERRUPTED, "Query execution was interrupted")

    async def keep_read_lock(self, keeper: Session) -> None:
        """Hold the global read lock while `read_only` and `tx_read_only` are on, and kill the writes that wait."""

        def is_fenced() -> bool:
            return keeper.is_open and self.variables.read_only and self.variables.tx_read_only

        def writers() -> list[Session]:
            return [session for session in self.sessions if session.is_open and session.waiting is not None]

        await self.take_read_lock(keeper)
        if self.lock_keeper is None:
            self.lock_keeper, self.refused_s = keeper, 0.0
            while is_fenced():
                await self.world.until(lambda: not is_fenced() or (self.runs and writers()))
                for writer in writers() if is_fenced() else ():
                    self.refused_s = self.world.now_s
                    writer.kill()
            self.lock_keeper = None
        keeper.close()

    def admits(self, account: Account) -> bool:
        """Return whether the variables let a new session of an account write."""
        variables = self.variables
        if account is Account.APPLICATION:
            return not (variables.read_only or variables.tx_read_only or variables.offline_mode)
        return not (variables.super_read_only or variables.tx_read_only)

    @property
    def is_fenced(self) -> bool:
        """Whether its last process was made read-only, or its agent has stopped that process or blocks its port."""
        is_stopped = self.stopped_process_id == self.process_id or self.blocked_until_s > self.world.now_s
        return is_stopped or not self.admits(Account.APPLICATION)

    async def set_read_only(self, session: Session, *, read_only: bool, administrators: bool = True) -> None:
        """Change `read_only`. Switching it on waits for running commits, or raises `StatementFailed` if killed."""
        origin = Origin.PRIMACY if session.account is Account.PRIMACY else Origin.PERSON
        if self.release.failed_set_counts and self.origin is Origin.START:
            self.origin = Origin.PRIMACY
        if read_only and not self.variables.read_only and self.commit_count:
            self.blocker_count += 1
            self.shows_super_read_only = administrators and self.release.binds_administrators
            try:
                await self._await_commits(session)
            finally:
                self.blocker_count -= 1
                self.shows_super_read_only = False
        self.variables.read_only, self.origin = read_only, origin
        self.variables.super_read_only = read_only and administrators and self.release.binds_administrators

    # Commits.

    async def write(
        self, session: Session, row: int | None, transfer_s: float = 0.0, given: Transaction | None = None
    ) -> Transaction:
        """Insert a row, or log a statement that changes nothing; raise `MysqlError` unless the client sees success."""
        world = self.world
        try:
            self._require_writable(session, row)
            while session.is_open and (self.blocker_count or self._is_locked_for(session)):
                is_shown = self.blocker_count or self.holders(Lock.GLOBAL_READ)
                session.waiting = WaitCause.LOCK if is_shown else WaitCause.UNKNOWN, world.now_s
                world.changed()
                await world.until(
                    lambda: not session.is_open or not (self.blocker_count or self._is_locked_for(session))
                )
            self._require_writable(session, row)
            if row in self.data.rows:
                raise StatementFailed(str(self.key), _DUPLICATE_KEY, "Duplicate entry")
            if session.is_open:
                transaction = await self.commit(lambda: given or self._own_transaction(row, transfer_s), session)
            if not session.is_open:
                raise session.lost()
            return transaction
        finally:
            if session.waiting is not None and not session.is_open and session in self.sessions:
                self.sessions.remove(session)
            session.waiting = None

    def _require_writable(self, session: Session, row: int | None) -> None:
        variables = self.variables
        is_bound = variables.super_read_only or (variables.read_only and session.account is Account.APPLICATION)
        if row is not None and (is_bound or session.read_only):
            raise StatementFailed(str(self.key), _READ_ONLY, "The server is running with --read-only")

    def _is_locked_for(self, session: Session) -> bool:
        return any(holder is not session for holder in self.holders())

    def _own_transaction(self, row: int | None, transfer_s: float) -> Transaction:
        self.has_written |= row is not None
        number, now_s = self.next_number, self.world.now_s
        return Transaction(self.data.server_uuid, self.server_id, number, row, now_s, transfer_s, self.domain)

    @property
    def next_number(self) -> int:
        """The number in the GTID of its next own transaction."""
        data = self.data
        if self.release.mariadb:
            newest = (*data.binlog_state.values(), *data.replicated.values())
            known = tuple(earlier for earlier in newest if earlier.domain == self.domain)
        else:
            known = tuple(earlier for earlier in data.history if earlier.server_uuid == data.server_uuid)
        return 1 + max((earlier.number for earlier in known), default=0)

    async def commit(self, next_transaction: Callable[[], Transaction], session: Session | None = None) -> Transaction:
        """Log a transaction of a client or of the applier, and wait for replicas if the settings require it."""
        world = self.world
        self.commit_count += 1
        try:
            while self.stalled or self.hung:
                if session is not None and self.stalled:
                    session.waiting = self.stalled, world.now_s
                await world.until(lambda: not (self.stalled or self.hung))
            transaction = next_transaction()
            self.data.append(transaction, world.now_s)
            if self.release.shows_waiting_commits or self.variables.wait_point == "AFTER_COMMIT":
                self.data.executed.add(transaction)
            world.changed()
            if self.variables.source_enabled:
                self.data.prepared |= {transaction} if self.variables.wait_point == "AFTER_SYNC" else set()
                await self._await_replicas(len(self.data.history), session)
            if session is not None and session.engine_commit_s:
                await asyncio.sleep(session.engine_commit_s)
            self.data.prepared.discard(transaction)
            self.data.executed.add(transaction)
            return transaction
        finally:
            self.commit_count -= 1
            world.changed()

    def interrupt_wait(self) -> None:
        """Switch the wait off and on again. Threads that are slow to wake up miss that."""
        self.variables.source_enabled = self.semi_sync_on = True
        if not self.wake_up_s:
            self.waiting_commits.clear()
        self.check_replica_count()

    async def _await_replicas(self, count: int, session: Session | None) -> None:
        variables, world = self.variables, self.world
        self.check_replica_count()
        if self._skips_wait:
            self.unacknowledged_count += 1
            return
        if session is not None:
            session.waiting = WaitCause.SEMI_SYNC, world.now_s
            if session not in self.sessions:  # Its client left while the server hung. The thread can still be killed.
                self.sessions.append(session)

        def has_ended() -> bool:
            is_killed = session is not None and session.has_left_wait
            is_released = count not in self.waiting_commits or not (variables.source_enabled and self.semi_sync_on)
            return self._is_acknowledged(count) or is_released or is_killed

        start_s, deadline_s = world.now_s, world.now_s + variables.timeout_s
        self.waiting_commits.add(count)
        try:
            while not has_ended():
                if not await world.until(has_ended, deadline_s - world.now_s):
                    self.semi_sync_on = False
                elif self.wake_up_s:
                    await asyncio.sleep(self.wake_up_s)
        finally:
            self.waiting_commits.discard(count)
        self.waited_s += (world.now_s - start_s) * self._is_acknowledged(count)
        self.acknowledged_count += self._is_acknowledged(count)
        self.unacknowledged_count += not self._is_acknowledged(count)
        await world.until(lambda: self.runs)

    @property
    def committed_position(self) -> BinlogPosition:
        """The end of the last commit that no longer waits for a replica."""
        return self.data.position_before(min(self.waiting_commits) - 1) if self.waiting_commits else self.data.end

    @property
    def _skips_wait(self) -> bool:
        return not self.variables.waits_without_replicas and self.client_count < self.variables.wait_count

    def check_replica_count(self) -> None:
        """Fall back if too few replicas are connected, and it is not to wait without them."""
        if self.release.falls_back_at_once and self.semi_sync_on and self._skips_wait:
            self.semi_sync_on = False
            self.world.changed()

    def _is_acknowledged(self, count: int) -> bool:
        return sum(received >= count for received in self.acknowledged.values()) >= self.variables.wait_count

    def take_acknowledgement(self, server_id: int, count: int) -> None:
        """Record that a replica has received the history up to a length."""
        self.acknowledged[server_id] = count
        if self.variables.source_enabled and self._is_acknowledged(len(self.data.history)):
            self.semi_sync_on = True
        self.world.changed()

    @property
    def replicas(self) -> list[Dump]:
        """The replicas that it lists: it cannot notice the end of one that is cut off."""
        return [dump for dump in self.dumps if dump.session.is_open or not self.world.is_open(self.host, dump.host)]

    @property
    def client_count(self) -> int:
        return sum(dump.acknowledges for dump in self.replicas)
