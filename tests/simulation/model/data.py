"""The data directory of a server: its rows, its binary log, and the configuration of its channel.

GTIDs are implemented here a second time on purpose: a mistake in the product's arithmetic must not be in its judge too.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from copy import replace
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from services.shared.topology.channel import BinlogPosition
from services.shared.topology.key import InstanceKey

_HEAD_BYTES: Final = 200
_TRANSACTION_BYTES: Final = 300
_REPORTS: Final = 4


class Transaction(NamedTuple):
    """One transaction. Its GTID is `server_uuid:number` on MySQL, and `domain-server_id-number` on MariaDB.

    Attributes:
        row: The row that it inserts; None = it changes no data.
        commit_s: When its first server logged it.
        transfer_s: How long a replica takes to receive it; a connection that ends meanwhile leaves half of it.
    """

    server_uuid: str
    server_id: int
    number: int
    row: int | None
    commit_s: float
    transfer_s: float = 0.0
    domain: int = 0

    @property
    def mysql_gtid(self) -> str:
        return f"{self.server_uuid}:{self.number}"

    @property
    def mariadb_gtid(self) -> str:
        return f"{self.domain}-{self.server_id}-{self.number}"


Position = Mapping[int, Transaction]
"""A GTID position of MariaDB: one transaction for each domain. It is replaced, never changed."""


def position_after(transactions: Iterable[Transaction]) -> Position:
    return {transaction.domain: transaction for transaction in transactions}


def numbers_in(position: str) -> dict[int, int]:
    """Return the sequence number of each domain in the text of a position."""
    gtids = (gtid.split("-") for gtid in position.split(",") if gtid)
    return {int(gtid[0]): int(gtid[-1]) for gtid in gtids}


def is_report(row: int | None) -> bool:
    """Return whether a row is in the schema `reports`, which the filter of a replica excludes."""
    return row is not None and row % _REPORTS == 0


class Gtids:
    """A set of MySQL GTIDs."""

    def __init__(self, transactions: Iterable[Transaction] = ()) -> None:
        self._numbers: dict[str, set[int]] = {}
        self._text: str | None = None
        for transaction in transactions:
            self.add(transaction)

    def add(self, transaction: Transaction) -> None:
        self._numbers.setdefault(transaction.server_uuid, set()).add(transaction.number)
        self._text = None

    def numbers_of(self, server_uuid: str) -> set[int]:
        return self._numbers.get(server_uuid, set())

    def __contains__(self, transaction: Transaction) -> bool:
        return transaction.number in self._numbers.get(transaction.server_uuid, ())

    def __str__(self) -> str:
        if self._text is None:
            self._text = ",".join(f"{uuid}:{_intervals(numbers)}" for uuid, numbers in sorted(self._numbers.items()))
        return self._text


def _intervals(numbers: set[int]) -> str:
    firsts = sorted(number for number in numbers if number - 1 not in numbers)
    lasts = sorted(number for number in numbers if number + 1 not in numbers)
    return ":".join(
        f"{first}-{last}" if first < last else str(first) for first, last in zip(firsts, lasts, strict=True)
    )


def newest_by_writer(transactions: Iterable[Transaction]) -> dict[int, Transaction]:
    """Return MariaDB's `gtid_binlog_state` by server ID, in the order in which they were logged.

    Each server writes in one domain.
    """
    newest: dict[int, Transaction] = {}
    for transaction in transactions:
        newest.pop(transaction.server_id, None)
        newest[transaction.server_id] = transaction
    return newest


@dataclass(frozen=True, slots=True)
class ChannelInfo:
    """The stored configuration of the only channel; `using_gtid` is MariaDB's."""

    source: InstanceKey
    heartbeat_s: float
    retry_count: int
    retry_s: float = 60
    delay_s: float = 0
    using_gtid: str = "slave_pos"
    name: str = ""


class LogFile(NamedTuple):
    """A binary log file; `start` is the index of its first transaction in the history."""

    number: int
    start: int
    ends_with_stop: bool = False
    begins_process: bool = True

    @property
    def name(self) -> str:
        return f"binlog.{self.number:06d}"


class Relayed(NamedTuple):
    """A transaction in a relay log, with the position after it in the binary log of the source."""

    transaction: Transaction
    end: BinlogPosition


@dataclass(eq=False)
class Data:
    """What survives the end of a process.

    Attributes:
        history: Every transaction that was logged, in order; those before the first file are purged.
        executed: MySQL's `gtid_executed`.
        binlog_state: See `newest_by_writer`.
        replicated: MariaDB's `gtid_slave_pos`.
        prepared: Logged transactions that the engine has not committed yet.
        applying: The transaction that the applier has logged, and not yet committed.
        retrieved: MySQL's `Retrieved_Gtid_Set`.
        persisted: Variables that MySQL sets at its start, over the option file.
        logged_s: When each transaction of the history was logged here.
        channel_history: Each configuration of the channel, with the time from which it applied.
    """

    server_uuid: str
    history: list[Transaction] = field(default_factory=list)
    logged_s: list[float] = field(default_factory=list)
    files: list[LogFile] = field(default_factory=list)
    rows: set[int] = field(default_factory=set)
    executed: Gtids = field(default_factory=Gtids)
    binlog_state: dict[int, Transaction] = field(default_factory=dict)
    replicated: Position = field(default_factory=dict)
    prepared: set[Transaction] = field(default_factory=set)
    applying: Transaction | None = None
    relay_log: deque[Relayed] = field(default_factory=deque)
    retrieved: Gtids = field(default_factory=Gtids)
    persisted: dict[str, str] = field(default_factory=dict)
    channel_history: list[tuple[float, ChannelInfo | None]] = field(default_factory=lambda: [(0.0, None)])

    @property
    def channel(self) -> ChannelInfo | None:
        return self.channel_history[-1][1]

    @property
    def purged(self) -> list[Transaction]:
        return self.history[: self.files[0].start]

    @property
    def end(self) -> BinlogPosition:
        return self._position(self.files[-1], len(self.history))

    def position_after(self, index: int) -> BinlogPosition:
        """Return the position after a transaction of the history that is not purged."""
        return self._position(next(file for file in reversed(self.files) if file.start <= index), index + 1)

    def position_before(self, index: int) -> BinlogPosition:
        """Return the position before a transaction of the history, but at least the head of the current file."""
        return self._position(self.files[-1], max(index, self.files[-1].start))

    def sizes(self) -> list[BinlogPosition]:
        """Return the end of each file."""
        ends = [*(file.start for file in self.files[1:]), len(self.history)]
        return [self._position(file, end) for file, end in zip(self.files, ends, strict=True)]

    def since(self, position: BinlogPosition) -> list[Transaction]:
        """Return the transactions after a position; those of the current file if it is in another one."""
        file = self.files[-1]
        skipped = (position.position - _HEAD_BYTES) // _TRANSACTION_BYTES if position.file == file.name else 0
        return self.history[file.start + skipped :]

    def listed(self, file_name: str) -> list[tuple[int, Transaction]]:
        """Return the transactions of a file, each with its offset."""
        ends = [*(file.start for file in self.files[1:]), len(self.history)]
        file, end = next(pair for pair in zip(self.files, ends, strict=True) if pair[0].name == file_name)
        return [(self._position(file, index).position, self.history[index]) for index in range(file.start, end)]

    def _position(self, file: LogFile, count: int) -> BinlogPosition:
        return BinlogPosition(file.name, _HEAD_BYTES + _TRANSACTION_BYTES * (count - file.start))

    def current_position(self, server_id: int) -> Position:
        """Return MariaDB's `gtid_current_pos`: the newest logged transaction of a domain if it is its own and newer."""
        own = (last for last in self.logged_position.values() if last.server_id == server_id)
        applied = {domain: last.number for domain, last in self.replicated.items()}
        return {**self.replicated, **position_after(last for last in own if last.number > applied.get(last.domain, 0))}

    @property
    def logged_position(self) -> Position:
        """MariaDB's `gtid_binlog_pos`."""
        return position_after(self.binlog_state.values())

    def has_received(self, transaction: Transaction) -> bool:
        return transaction.row in self.rows or transaction in self.retrieved

    def note_replicated(self, transaction: Transaction) -> None:
        self.replicated = {**self.replicated, transaction.domain: transaction}

    def append(self, transaction: Transaction, now_s: float) -> None:
        """Log a transaction. Crash recovery commits whatever is logged, so its row counts from now on."""
        self.history.append(transaction)
        self.logged_s.append(now_s)
        self.binlog_state.pop(transaction.server_id, None)
        self.binlog_state[transaction.server_id] = transaction
        if transaction.row is not None:
            self.rows.add(transaction.row)

    def rotate(self, *, begins_process: bool = False) -> None:
        number = self.files[-1].number + 1 if self.files else 1
        self.files.append(LogFile(number, len(self.history), begins_process=begins_process))

    def log_stop(self) -> None:
        self.files[-1] = self.files[-1]._replace(ends_with_stop=True)

    def has_stop_after_own(self) -> bool | None:
        """Return whether a normal shutdown follows its last own transaction; None: no file has that transaction."""
        for file in reversed(self.files):
            if file.ends_with_stop:
                return True
            if any(transaction.server_uuid == self.server_uuid for transaction in self.history[file.start :]):
                return False
        return None

    def purge(self) -> None:
        """Start a new file, and delete all others."""
        self.rotate()
        del self.files[:-1]

    def reset_log(self, discarded: Collection[Transaction]) -> None:
        """Run MariaDB's `RESET MASTER`, and set `gtid_binlog_state` to what it was without some transactions."""
        kept = [index for index, transaction in enumerate(self.history) if transaction not in discarded]
        self.history[:], self.logged_s[:] = [self.history[i] for i in kept], [self.logged_s[i] for i in kept]
        self.files, self.binlog_state = [LogFile(1, len(kept))], newest_by_writer(self.history)

    def discard_relay_log(self) -> None:
        self.relay_log.clear()
        self.retrieved = Gtids()

    def recover(self) -> None:
        """Do what a server does at its start."""
        self.executed = Gtids(self.history)
        if self.applying is not None and self.applying in self.executed:
            self.note_replicated(self.applying)
        self.applying, self.prepared = None, set()
        self.binlog_state = newest_by_writer(self.history)
        self.rotate(begins_process=True)

    def beyond(self, gtid_set: str, *, mariadb: bool) -> list[Transaction]:
        """Return the transactions in the binary log that a GTID set or a position lacks."""
        logged = self.history[self.files[0].start :]
        if mariadb:
            reached = numbers_in(gtid_set)
            return [transaction for transaction in logged if transaction.number > reached.get(transaction.domain, 0)]
        members = (member.strip().split(":") for member in gtid_set.split(",") if member)
        spans = [(uuid, span.split("-")) for uuid, *texts in members for span in texts]
        return [
            transaction
            for transaction in logged
            if not any(
                uuid == transaction.server_uuid and int(span[0]) <= transaction.number <= int(span[-1])
                for uuid, span in spans
            )
        ]

    def cut(self, count: int, *, keeps_gtids: bool) -> None:
        """Cut the last transactions from the log. Committed ones keep their rows, and on MySQL their GTIDs."""
        tail = self.history[-count:]
        self.rows -= {transaction.row for transaction in tail if transaction in self.prepared}
        self.history[-count:] = [
            transaction for transaction in tail if keeps_gtids and transaction not in self.prepared
        ]
        del self.logged_s[len(self.history) :]
        self.executed, self.binlog_state = Gtids(self.history), newest_by_writer(self.history)

    def lose_transactions(self, since_s: float, server_id: int) -> None:
        """Lose the transactions that were logged after a moment; older files were synced when they were closed."""
        kept = max(self.files[-1].start, sum(logged_s <= since_s for logged_s in self.logged_s))
        lost = self.history[kept:]
        del self.history[kept:], self.logged_s[kept:]
        self.rows -= {transaction.row for transaction in lost}
        self.binlog_state = newest_by_writer(self.history)
        set_back = {transaction.domain for transaction in lost if transaction.server_id != server_id}
        foreign = (entry for entry in self.history if entry.server_id != server_id and entry.domain in set_back)
        unchanged = (last for domain, last in self.replicated.items() if domain not in set_back)
        self.replicated = position_after((*unchanged, *foreign))

    def lose_channel_changes(self, since_s: float, synced_s: float) -> None:
        """Lose the changes after a moment, except a removal before the last sync of the binary log.

        That sync commits the journal of the file system, which has the deletion of `master.info`, but not its content.
        """
        removals = (time_s for time_s, info in self.channel_history if info is None and time_s < synced_s)
        kept_s = max([since_s, *removals])
        self.channel_history[1:] = [change for change in self.channel_history[1:] if change[0] <= kept_s]

    def snapshot(self) -> Data:
        """Return an independent copy with the same identity, as a snapshot of the volume has."""
        return replace(
            self,
            history=list(self.history),
            logged_s=list(self.logged_s),
            files=list(self.files),
            rows=set(self.rows),
            prepared=set(self.prepared),
            relay_log=deque(),
            retrieved=Gtids(),
            persisted=dict(self.persisted),
            channel_history=list(self.channel_history),
        )

    def clone(self, server_uuid: str) -> Data:
        """Return a physical copy for another server: all rows and GTIDs, but no binary log."""
        copy = replace(self.snapshot(), server_uuid=server_uuid, files=[], persisted={})
        copy.replicated = position_after(self.history)
        return copy
