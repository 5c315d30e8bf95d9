"""The two threads of a replica: the receiver (IO thread) and the applier (SQL thread)."""

import asyncio
from collections.abc import Callable, Mapping
from copy import replace
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from services.shared.mysql.errors import MysqlError, StatementFailed
from services.shared.topology.channel import BinlogPosition, ThreadState
from tests.simulation.model.data import ChannelInfo, Position, Relayed, Transaction, is_report
from tests.simulation.model.session import Account, Session, connect

if TYPE_CHECKING:
    from tests.simulation.model.server import Server

_CANNOT_CONNECT, APPLIER_KILLED, _OUT_OF_ORDER = 2003, 1756, 1950
DUPLICATE_KEY, LOCK_WAIT_TIMEOUT = 1062, 1205
_STOP_IN_TRANSACTION_S: Final = 60.0
_STOP_CONNECTING_S: Final = 2.0
"""How long a receiver takes to stop while it connects to a silent host."""


@dataclass(eq=False, slots=True)
class Dump:
    """The connection of a replica, as its source knows it.

    Attributes:
        sent: An index in the history of the source.
        firsts: MariaDB: the index before which the transactions of a domain are skipped.
    """

    session: Session
    host: str
    server_id: int
    server_uuid: str
    acknowledges: bool
    sent: int
    firsts: Mapping[int, int]


class Channel:
    """The state of a server's channel in one process; its configuration and its relay log are in the data.

    Attributes:
        acknowledges: The setting with which the receiver was started.
        received: MariaDB's `Gtid_IO_Pos`.
        has_half: The relay log ends in an incomplete transaction.
        lacks_space: The receiver waits for space for its relay log, and reports no problem.
        is_new: It has not connected since its source was set.
        contact_s: When the last transaction or heartbeat arrived; None = none has.
        idle_s: When the last heartbeat arrived.
        busy_until_s: The applier executes one long statement until then.
        stopped_by_hand_s: When a person has stopped its applier in this process; None: it has been started since.
        is_dumped: A backup has stopped its applier, which has not been started since.
        failure_count: The attempts to connect that have failed in a row.
    """

    def __init__(self, server: Server) -> None:
        self._server = server
        self._world = server.world
        self._receiver: asyncio.Task[None] | None = None
        self._applier: asyncio.Task[None] | None = None
        self._is_dialling = self._is_committing = False
        self.io_state = self.sql_state = ThreadState.OFF
        self.io_errno = self.sql_errno = self.heartbeat_count = self.source_server_id = self.failure_count = 0
        self.source_uuid = ""
        self.acknowledges = self.has_half = self.is_new = self.lacks_space = False
        self.received: Position = {}
        self.read_position: BinlogPosition | None = None
        self.executed_position: BinlogPosition | None = None
        self.contact_s: float | None = None
        self.idle_s = 0.0
        self.busy_until_s = 0.0
        self.stopped_by_hand_s: float | None = None
        self.is_dumped = False

    @property
    def info(self) -> ChannelInfo:
        assert self._server.data.channel is not None
        return self._server.data.channel

    @property
    def is_stopped(self) -> bool:
        return self.io_state is self.sql_state is ThreadState.OFF

    @property
    def is_stopping(self) -> bool:
        """Whether the receiver was told to stop, and is still shown as running."""
        return self._receiver is None and self.io_state is not ThreadState.OFF

    @property
    def replicates(self) -> bool:
        return self.io_state is self.sql_state is ThreadState.ON

    def receives_from(self, source: Server) -> bool:
        return self._server.running and self.io_state is ThreadState.ON and self.info.source == source.key

    @property
    def is_stuck(self) -> bool:
        """Whether a delay, an error, a lock or the disk keeps the applier from its work."""
        server, info = self._server, self._server.data.channel
        return info is not None and bool(info.delay_s or self.sql_errno or server.holders() or server.stalled)

    @property
    def is_held_up(self) -> bool:
        """Whether the applier is stuck, or has a long statement."""
        return self.is_stuck or (self._server.data.channel is not None and self.busy_until_s > self._world.now_s)

    def configure(self, info: ChannelInfo | None) -> None:
        """Store another configuration, or remove the channel."""
        self._server.data.channel_history.append((self._world.now_s, info))

    def discard_relay_log(self) -> None:
        self._server.data.discard_relay_log()
        self.has_half, self.read_position = False, self.executed_position

    def forget_source(self) -> None:
        """Clear all that the channel knows of its source."""
        self.forget_position()
        self.received, self.io_errno, self.source_uuid = {}, 0, ""

    def forget_position(self) -> None:
        """Clear what a change of the source clears; the last error of the receiver and `received` stay."""
        self.read_position = self.executed_position = self.contact_s = None
        self.heartbeat_count, self.is_new = 0, True
        if self.sql_state is ThreadState.OFF:
            self.sql_errno = 0
            self.discard_relay_log()

    def start(self, *, receiver: bool, applier: bool, at_relay_position: bool = False) -> None:
        """Start threads. `at_relay_position`: the channel was changed to name that position, which keeps its log."""
        server = self._server
        server.must_stay_stopped = False
        self.stopped_by_hand_s = None if applier else self.stopped_by_hand_s
        self.is_dumped &= not applier
        if self.is_stopped and not (server.release.keeps_relay_log or at_relay_position):
            self.discard_relay_log()
            is_current = self.info.using_gtid == "current_pos"
            self.received = server.data.current_position(server.server_id) if is_current else server.data.replicated
        if receiver and self.io_state is ThreadState.OFF:
            self.io_state, self.io_errno = ThreadState.CONNECTING, 0
            self.acknowledges = server.variables.replica_enabled
            self._receiver = server.spawn(self._receive())
        if applier and self.sql_state is ThreadState.OFF:
            self.sql_state, self.sql_errno = ThreadState.ON, 0
            server.variables.tx_read_only &= not server.variables.applier_admits
            if server.lock_keeper is not None:
                server.lock_keeper.kill()
            self._applier = server.spawn(self._apply())

    async def stop(self, *, receiver: bool, applier: bool) -> None:
        """Stop threads. The applier first completes a transaction that it has begun, whatever that waits for."""
        if applier and self.waits_for_rest and not self._server.release.mariadb:
            await self._world.until(lambda: not self.waits_for_rest, _STOP_IN_TRANSACTION_S)
        if receiver and self._receiver is not None:
            is_dialling, thread, self._receiver = self._is_dialling, self._receiver, None
            thread.cancel()
            await asyncio.sleep(_STOP_CONNECTING_S if is_dialling else 0)
            self.io_state, self.acknowledges = ThreadState.OFF, False
            self._world.changed()
        if receiver:
            await self._world.until(lambda: self.io_state is ThreadState.OFF or self._receiver is not None)
        while applier and self._is_committing:
            await self._world.until(lambda: not self._is_committing)
        if applier and self._applier is not None:
            self._applier.cancel()
            self.sql_state = ThreadState.OFF

    @property
    def is_executing(self) -> bool:
        return self.busy_until_s > self._world.now_s and bool(self._server.data.relay_log)

    @property
    def waits_for_rest(self) -> bool:
        """Whether the applier waits for the rest of a transaction that is no longer being received."""
        is_waiting = self.has_half and self.io_state is not ThreadState.ON and not self._server.data.relay_log
        return is_waiting and self.sql_state is ThreadState.ON

    def kill_waiting_applier(self) -> None:
        """Kill MySQL's parallel applier if it waits for the rest of a transaction; that leaves an error."""
        if self.waits_for_rest and self._applier is not None:
            self._applier.cancel()
            self.sql_state, self.sql_errno = ThreadState.OFF, APPLIER_KILLED

    async def use_up_attempts(self) -> None:
        """End the receiver as after an outage of the network that has outlasted a low number of attempts."""
        self.configure(replace(self.info, retry_count=2))
        await self.stop(receiver=True, applier=False)
        self.io_errno, self.failure_count = _CANNOT_CONNECT, 2

    async def fail_applier(self, error: int) -> None:
        await self.stop(receiver=False, applier=True)
        self.sql_errno = error

    def skip_transaction(self) -> None:
        """Count the transaction at which the applier has stopped as executed, without its row."""
        data, self._server.skip_s = self._server.data, self._world.now_s
        transaction, self.executed_position = data.relay_log.popleft()
        data.note_replicated(transaction)
        if not self._server.release.mariadb:
            data.append(transaction._replace(row=None), self._world.now_s)
            data.executed.add(transaction)

    @property
    def failed_transaction(self) -> Transaction | None:
        relay_log = self._server.data.relay_log
        return relay_log[0].transaction if self.sql_errno and relay_log else None

    # The receiver.

    async def _receive(self) -> None:
        self.failure_count = 0
        while self.failure_count <= self.info.retry_count:
            session = await self._connect()
            if session is None:
                self.failure_count += 1
                await asyncio.sleep(self.info.retry_s)
                continue
            self.source_uuid, self.source_server_id = session.server.data.server_uuid, session.server.server_id
            try:
                firsts = self._firsts_to_send(session.server)
                if firsts is None:
                    self.io_errno = self._server.release.fatal_error
                    break
                self.failure_count = 0
                await self._stream(session, firsts)
            finally:
                session.close()
                session.server.check_replica_count()
            self.io_state = ThreadState.CONNECTING
        self.io_state, self.acknowledges, self._receiver = ThreadState.OFF, False, None
        self._world.changed()

    async def _connect(self) -> Session | None:
        server = self._server
        await self._world.until(lambda: server.runs)
        source = self._world.server_at(self.info.source)
        self._is_dialling = source is None or source.hung or not self._world.is_open(server.host, source.host)
        try:
            return await connect(
                self._world, server.host, self.info.source, Account.REPLICATION, server.variables.net_timeout_s
            )
        except MysqlError as error:
            self.io_errno = error.number if isinstance(error, StatementFailed) else _CANNOT_CONNECT
            return None
        finally:
            self._is_dialling = False

    def _firsts_to_send(self, source: Server) -> dict[int, int] | None:
        """Return the index at which a source starts to send each domain; None = it cannot serve this replica."""
        data, log, first_kept = self._server.data, source.data, source.data.files[0].start
        if not source.release.mariadb:
            claimed = data.executed.numbers_of(log.server_uuid) | data.retrieved.numbers_of(log.server_uuid)
            logged = {transaction.number for transaction in log.history if transaction.server_uuid == log.server_uuid}
            return {source.domain: first_kept} if claimed <= logged and all(map(self._has, log.purged)) else None
        firsts = {}
        for domain in sorted({source.domain, *log.logged_position}):  # Another source may serve any other domain.
            first = self._first_of_domain(source, domain)
            if first is None or any(skipped.domain == domain for skipped in log.history[first:first_kept]):
                return None
            firsts[domain] = max(first, first_kept)
        return firsts

    def _first_of_domain(self, source: Server, domain: int) -> int | None:
        log, received = source.data, self.received.get(domain)
        if received is None or _lacks_domain(source, domain):
            return 0
        for index, transaction in enumerate(log.history):
            # Without `gtid_strict_mode`, a number that the writer has skipped stands for its next one.
            if transaction.server_id == received.server_id and transaction.number >= received.number:
                return index + (transaction.number == received.number)
        if domain not in log.replicated or log.replicated[domain].mariadb_gtid != received.mariadb_gtid:
            return None
        # The source has applied that transaction without logging it, so it starts with the first one of its own.
        own = (
            index
            for index, transaction in enumerate(log.history)
            if transaction.domain == domain and transaction.number > received.number
            if transaction.server_id == source.server_id or domain != source.domain
        )
        return max(log.files[0].start, next(own, len(log.history)))

    def _has(self, transaction: Transaction) -> bool:
        return transaction in self._server.data.executed or transaction in self._server.data.retrieved

    async def _stream(self, session: Session, firsts: Mapping[int, int]) -> None:
        """Receive until the source closes the connection, or is silent for the net timeout."""
        server, source, world = self._server, session.server, self._world
        first = min(firsts.values())
        dump = Dump(session, server.host, server.server_id, server.data.server_uuid, self.acknowledges, first, firsts)
        source.dumps = [*(other for other in source.dumps if other.server_id != server.server_id), dump]
        self.io_state, self.io_errno, self.has_half = ThreadState.ON, 0, False
        self.is_new, heard_s = False, world.now_s
        unchecked_domains = [
            domain for domain in self.received if source.release.mariadb and _lacks_domain(source, domain)
        ]

        def is_reading() -> bool:
            return server.runs and not (server.stalled or self.lacks_space)

        def is_linked() -> bool:
            return is_reading() and world.is_open(server.host, source.host)

        def is_flowing() -> bool:
            return is_linked() and not source.hung and session.is_open

        def has_news() -> bool:
            return (not session.is_open or (dump.sent < len(source.data.history) and not source.hung)) and is_linked()

        while session.is_open or not is_linked():
            if dump.sent == len(source.data.history) and is_flowing():
                self._reach_end_of(source)
            timeout_s = heard_s + server.variables.net_timeout_s - world.now_s
            if timeout_s <= 0 and is_reading():
                return
            if not await world.until(has_news, min(self.info.heartbeat_s, timeout_s) if timeout_s > 0 else 1):
                if is_flowing():
                    self.heartbeat_count += 1
                    heard_s = self.contact_s = self.idle_s = world.now_s
                continue
            if not all(_lacks_domain(source, domain) for domain in unchecked_domains):
                return  # The first transaction of a domain makes the source check the position, as a connection does.
            count = len(source.data.history)
            await asyncio.sleep(world.delay_s(source.host, server.host))
            while dump.sent < count and is_flowing():
                await self._transfer(dump, is_flowing)
                heard_s = world.now_s

    async def _transfer(self, dump: Dump, is_flowing: Callable[[], bool]) -> None:
        """Receive one transaction, unless the flow ends within it, and acknowledge it."""
        server, source, world = self._server, dump.session.server, self._world
        transaction = source.data.history[dump.sent]
        is_skipped = dump.sent < dump.firsts.get(transaction.domain, 0)
        if is_skipped or (not server.release.mariadb and self._has(transaction)):
            dump.sent += 1
            return
        self.contact_s = world.now_s
        if transaction.transfer_s:
            self.has_half = True
            if await world.until(lambda: not is_flowing(), transaction.transfer_s):
                return
        end = source.data.position_after(max(dump.sent, source.data.files[0].start))
        dump.sent += 1
        self.has_half, self.read_position, self.contact_s = False, end, world.now_s
        self.received = {**self.received, transaction.domain: transaction}
        if transaction.server_id != server.server_id:
            server.data.relay_log.append(Relayed(transaction, end))
            server.data.retrieved.add(transaction)
        if dump.acknowledges:
            asyncio.get_running_loop().call_later(
                world.delay_s(server.host, source.host), _acknowledge, dump, dump.sent
            )
        world.changed()

    def _reach_end_of(self, source: Server) -> None:
        self.read_position = position = source.data.end
        if self.sql_state is ThreadState.ON and not self._server.data.relay_log and not self._is_committing:
            self.executed_position = position
            for received in self.received.values():
                # MariaDB skips its own transactions, but counts them.
                if received.server_id == self._server.server_id and not _lacks_domain(source, received.domain):
                    self._server.data.note_replicated(received)

    # The applier.

    async def _apply(self) -> None:
        server, world = self._server, self._world
        while not self.sql_errno:
            await world.until(lambda: server.data.relay_log and server.runs)
            if not server.data.relay_log:
                continue
            transaction, end = server.data.relay_log[0]
            if (early_s := transaction.commit_s + self.info.delay_s - world.now_s) > 0:
                await asyncio.sleep(early_s)
                continue
            self._is_committing = True
            if self.busy_until_s > world.now_s:
                await asyncio.sleep(self.busy_until_s - world.now_s)
            if server.flush_s:
                await asyncio.sleep(server.flush_s if server.flushes_now else server.flush_s / 3)
            self.sql_errno = await self.execute(transaction)
            if not self.sql_errno and server.data.relay_log:
                server.data.relay_log.popleft()
                self.executed_position = end if server.data.relay_log else self.read_position
            self._is_committing = False
            world.changed()
            await asyncio.sleep(0)  # A pending stop takes effect between two transactions.
        self.sql_state = ThreadState.OFF

    async def execute(self, transaction: Transaction) -> int:
        """Apply a replicated transaction; return the number of an error, or 0."""
        server, data = self._server, self._server.data
        while server.holders():
            await self._world.until(lambda: not server.holders())
        if not server.release.mariadb and transaction in data.executed:
            return 0
        if server.has_strict_gtids and server.release.mariadb:
            last = data.logged_position.get(transaction.domain)
            if last is not None and transaction.number <= last.number:
                return _OUT_OF_ORDER
        is_filtered = server.has_filter and is_report(transaction.row)
        if transaction.row in data.rows and not is_filtered:
            return DUPLICATE_KEY

        def logged() -> Transaction:
            data.applying = transaction
            return transaction._replace(row=None) if is_filtered else transaction

        if not is_filtered or server.release.logs_filtered:
            await server.commit(logged)
        data.note_replicated(transaction)
        data.applying = None
        return 0


def _lacks_domain(source: Server, domain: int) -> bool:
    """Return whether a MariaDB source has nothing of a domain. It accepts any position: another source may serve it."""
    return domain not in source.data.logged_position and domain not in source.data.replicated


def _acknowledge(dump: Dump, count: int) -> None:
    source = dump.session.server
    if dump in source.dumps and source.world.is_open(dump.host, source.host):
        source.take_acknowledgement(dump.server_id, count)
