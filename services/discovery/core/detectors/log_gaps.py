"""Detects a transaction that a MariaDB replica has skipped just before a restart. No I/O, no clock.

The restart erases the usual trace of a skip (`Instance.skip_trace`). But a replica does not log a skipped transaction,
so its binary log has a gap in the sequence numbers. Example:

1. A probe finds the replica at 0-1-100.
2. The applier stops at 0-1-103, a script skips that transaction, and mysqld crashes before the next probe.
3. After the restart, the binary log has 101, 102 and 104.

The log is listed in pieces, if necessary by several probes. Transactions that cannot be listed count as a gap too.

If this node has restarted as well, the search begins at its stored reading. That reading may be days old, and files
are purged in such a time. So only a gap among the listed transactions counts then.

Without any earlier reading, as for a replica at a new address, the search begins with the file before the present one,
or with an earlier file if that one is short: each start in a crash loop and each `FLUSH LOGS` begins a new file.

If the search leaves transactions out, or the replica does not log them, the restart is *unchecked*. That is no evidence
of a skip, so it causes no drift. Recovery compares the rows of such a replica instead.
"""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final, NamedTuple

from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.binlog import MAGIC, MARIADB_GTID, listed_earlier_gtids, listed_gtids
from services.shared.mysql.dialect import literal
from services.shared.topology.channel import BinlogPosition, ReplicationFilters
from services.shared.topology.instance import GAP_IN_LOG, SEARCHING_LOG, UNCHECKED_RESTART, Instance
from services.shared.topology.process import has_restarted, has_run_for
from services.shared.topology.value import altered

_MAX_EVENTS: Final = 2_000
"""The size of a piece. A row event has about 8 KB at most, so the server reads up to 16 MB."""
_MIN_EVENTS: Final = 2
"""A piece begins with the last event of the piece before it, because `End_log_pos` can be 0 since MariaDB 11.4."""
MAX_PIECES: Final = 1_500
"""About 600,000 small transactions. A replica that has logged more since its last probe counts as having a gap."""
_RECENT_START: Final = timedelta(hours=1)
"""An unknown replica with a longer uptime is not searched. Otherwise a new node would list up to 1 GB on each one."""
MIN_SEARCHED_BYTES: Final = 1 << 20
"""The search of an unknown replica covers at least this much of the log before the present file: about 3,000 small
transactions. A search of all files would report each repaired skip again whenever the replica gets a new address."""

_GAP: Final = f"/{GAP_IN_LOG}"
_STORED_RESULTS: Final = {_GAP: _GAP, UNCHECKED_RESTART: UNCHECKED_RESTART, SEARCHING_LOG: UNCHECKED_RESTART}
"""The result that each stored trace stands for. A node that restarts cannot continue its search."""

_Numbers = dict[tuple[int, int], int]
"""The highest sequence number for each GTID domain and server ID."""


class Piece(NamedTuple):
    """A part of a binary log file."""

    start: BinlogPosition
    event_count: int

    @property
    def statement(self) -> str:
        file, offset = literal(self.start.file), self.start.position
        return f"SHOW BINLOG EVENTS IN {file} FROM {offset:d} LIMIT {self.event_count:d}"


@dataclass(slots=True)
class _Search:
    """A pass through the binary log.

    Attributes:
        probed: The end of the log at the last probe before the restart.
        logged: The last transactions in the log at that probe.
        known: The same, with the replica position at that probe.
        reached: Up to these transactions, there is no new gap.
        end: The end of the log at the first probe after the restart.
        ignores_unlisted: Transactions that cannot be listed are no gap, because there is no recent probe to begin at.
        applied: The replica position after the restart, without the servers that already have a transaction in the
            file of `end`. A later skip has left the usual trace.
        has_shared_domain: There are more channels than domains, so a domain may have several sequences of numbers.
        writers: Only transactions with these server IDs are checked; None = all.
        has_seen_file_start: No transaction after `known` can precede the listed ones.
        unknown_replica_id: The server ID of a replica without an earlier reading, otherwise None.
        needs_log_sizes: `piece` may still move to an earlier file.
        is_partial: Some transactions were not listed, so a search without a gap does not rule out a skip.
    """

    piece: Piece
    probed: BinlogPosition
    logged: _Numbers
    known: _Numbers
    reached: _Numbers
    end: BinlogPosition
    ignores_unlisted: bool
    applied: _Numbers = field(default_factory=dict)
    has_shared_domain: bool = False
    writers: frozenset[int] | None = None
    piece_count: int = 0
    has_seen_file_start: bool = False
    unknown_replica_id: int | None = None
    needs_log_sizes: bool = False
    is_partial: bool = False

    @property
    def is_complete(self) -> bool:
        return not self._is_ahead(self.applied, self.reached)

    def record_piece(self, events: Rows | None) -> bool | None:
        """Follow the transactions of the current piece. Return whether the log has a gap, or None to continue."""
        start = self.piece.start
        if (earlier_gtids := listed_earlier_gtids(events or ())) is not None:
            earlier, self.has_seen_file_start = _highest_numbers(earlier_gtids), True
            if self._is_ahead(self.logged, earlier) and start.files_after(self.probed):
                self.is_partial = True  # A restore or a power cut has removed the evidence.
                return False
            if self._is_ahead(earlier, self.reached) and self._record_unlisted():
                return True  # An earlier file is purged or unreadable.
            self.reached |= {key: max(number, self.reached.get(key, 0)) for key, number in earlier.items()}
        for gtid in listed_gtids(events or ()):
            domain, writer = map(int, gtid.origin.split("-")[:2])
            if self._follows_gap(domain, writer, gtid.number):
                return self._confirm_gap(domain, writer)
            self.reached[domain, writer] = max(self.reached.get((domain, writer), 0), gtid.number)
            if start.file == self.end.file:
                self.applied.pop((domain, writer), None)
        if self.is_complete:
            return False
        if not self._advance(events):
            expected = {key: number for key, number in self.applied.items() if not self._may_jump(*key)}
            return (events is not None or self._record_unlisted()) and self._is_ahead(expected, self.reached)
        return None if self.piece_count < MAX_PIECES else self._record_unlisted()

    def _record_unlisted(self) -> bool:
        """Note that some transactions were not listed, and return whether that counts as a gap."""
        self.is_partial = True
        return not self.ignores_unlisted

    def _advance(self, events: Rows | None) -> bool:
        """Move to the next piece, and return whether there is one.

        A listing fails as a whole if it is too long, or if it reaches an event that a crash has cut off. So it is
        repeated with fewer events, until only the unreadable rest of the file is left.
        """
        start, count = self.piece
        if not (self.ignores_unlisted and self.probed.follows(start)):  # A file of 1 GB may exceed `MAX_PIECES`.
            self.piece_count += 1
        if events is None and count > _MIN_EVENTS:
            self.piece = Piece(start, max(count // 8, _MIN_EVENTS))
        elif events is not None and len(events) == count:
            self.piece = Piece(BinlogPosition(start.file, int(events[-1]["Pos"])), min(2 * count, _MAX_EVENTS))
        elif self.end.files_after(start):
            self.piece = Piece(_start_of_file(start, files_later=1), _MAX_EVENTS)
        else:
            return False
        return True

    def _follows_gap(self, domain: int, writer: int, number: int) -> bool:
        """Return whether a transaction is new, but does not continue the last transaction of any server in its domain.

        After a switchover, the new primary continues the numbers of the old one. The first transaction of a new domain
        may have any number.
        """
        last_numbers = [last for (other, _), last in self.reached.items() if other == domain]
        is_new = bool(last_numbers) and self._is_ahead({(domain, writer): number}, self.reached)
        return is_new and number - 1 not in last_numbers and not self._may_jump(domain, writer)

    def _may_jump(self, domain: int, writer: int) -> bool:
        """Return whether the next number of a server may come from the provisioning of an unknown replica.

        For example, replica 2 has logged its accounts as 0-2-1 to 0-2-5, and loads a dump with the position 0-1-900.
        Its log continues with 0-1-901, or with 0-2-901 if it writes first.
        """
        is_first = (domain, writer) not in self.reached
        return self.unknown_replica_id is not None and (is_first or writer == self.unknown_replica_id)

    def _confirm_gap(self, domain: int, writer: int) -> bool | None:
        """Return True, or list the file again from its start if the missing transactions may precede `probed`.

        A probe reads the position after the GTIDs, and a busy replica logs transactions between these two statements.
        """
        is_first = self._get_last(self.reached, domain, writer) == self._get_last(self.known, domain, writer)
        if self.has_seen_file_start or not (self.ignores_unlisted and is_first):
            return True
        self.piece, self.reached = Piece(_start_of_file(self.probed), _MAX_EVENTS), dict(self.known)
        self.has_seen_file_start = True
        return None

    def _is_ahead(self, numbers: _Numbers, reached: _Numbers) -> bool:
        """Return whether any checked sequence has a higher number in `numbers` than in `reached`."""
        return any(
            number > self._get_last(reached, domain, writer)
            for (domain, writer), number in numbers.items()
            if self.writers is None or writer in self.writers
        )

    def _get_last(self, numbers: _Numbers, domain: int, writer: int) -> int:
        """Return the last number in the sequence of a server: usually, that is the highest number of the domain."""
        if self.has_shared_domain and (domain, writer) in numbers:
            return numbers[domain, writer]
        return max((number for (other, _), number in numbers.items() if other == domain), default=0)


class LogGaps:
    """Finds gaps in the part of a binary log that a MariaDB replica has written between a probe and a restart."""

    def __init__(self, stored: Instance | None = None) -> None:
        """Create a detector; `stored` is the last reading from before this node started."""
        self._stored = stored
        self._position: BinlogPosition | None = None
        self._start: BinlogPosition | None = None
        """The position of the probe before the last one. A probe reads the position after the GTIDs, so transactions
        between these two statements would look like a gap."""
        self._search: _Search | None = None
        self._process = 0
        self._result = ""
        """The end of the skip trace of `_process`, once the search is over; empty = it has no trace."""

    @property
    def is_searching(self) -> bool:
        return self._search is not None

    def begin_after_restart(self, old: Instance, new: Instance) -> None:
        """Begin a search if a replica has restarted between two readings. An unfinished search is extended.

        At the first probe, the stored reading takes the place of `old`. It is matched by the server ID, because its
        UUID may be derived from another endpoint. Without it, a replica is searched if it has started recently.
        """
        stored, self._stored = self._stored, None
        if stored is not None and stored.server_id == new.server_id:
            old, self._process = stored, stored.process
            self._result = _STORED_RESULTS.get(stored.skip_trace.removeprefix(str(stored.process)), "")
        if old.mariadb_gtid_state is None:  # Also if another server has got the address: the session resets `old`.
            self._search, self._position, self._process = _begin_at_previous_file(new), None, new.process
            self._result = UNCHECKED_RESTART if _is_recently_started_replica(new) and not _logs_updates(new) else ""
            return
        if not has_restarted(old, new):
            return
        search, self._search, self._process = self._search, None, new.process
        self._result = UNCHECKED_RESTART if old is stored and old.skip_trace.endswith(SEARCHING_LOG) else ""
        before, probed, end = old.mariadb_gtid_state, old.binlog_position, new.binlog_position
        self._position = end and _start_of_file(end)  # For a further restart after only one probe.
        if new.mariadb_gtid_state is None or not (_is_replica(old) and _is_replica(new)):
            return
        # Each start begins a new file. Otherwise the log was reset, or replaced together with the data.
        if not (probed and end and _logs_updates(old) and _logs_updates(new) and _has_rotated(probed, end)):
            if search is not None or new.mariadb_gtid_state.replica_position != before.replica_position:
                self._result = UNCHECKED_RESTART
            return
        start = probed if old is stored else self._start or _start_of_file(probed)
        if search is None and _has_rotated(start, end):
            logged = _highest_numbers(before.binlog_state)
            known = _highest_numbers(f"{before.binlog_state},{before.replica_position}")
            search = _Search(Piece(start, _MAX_EVENTS), probed, logged, known, dict(known), end, old is stored)
        self._search = None if search is None else _extend(search, old, new)

    @property
    def needs_log_sizes(self) -> bool:
        """Whether the search of an unknown replica has not chosen its first file yet."""
        return self._search is not None and self._search.needs_log_sizes

    def record_log_sizes(self, log_rows: Rows) -> None:
        """Choose the first file from the rows of `SHOW BINARY LOGS`, oldest first. Without rows, it is the previous."""
        assert self._search is not None
        search, byte_count = self._search, 0
        search.needs_log_sizes = False
        for row in reversed(log_rows):
            start = BinlogPosition(str(row["Log_name"]), len(MAGIC))
            if byte_count < MIN_SEARCHED_BYTES and _has_rotated(start, search.probed):
                search.piece = Piece(start, _MAX_EVENTS)
                byte_count += int(row["File_size"])

    def choose_piece(self, reading: Instance) -> Piece | None:
        """Return the piece to list next, or None if there is no search. A reset of the binary log ends the search."""
        if self._search is not None and reading.binlog_position and self._search.end.follows(reading.binlog_position):
            self._search, self._result = None, UNCHECKED_RESTART
        return None if self._search is None else self._search.piece

    def record_piece(self, events: Rows | None) -> None:
        """Continue the search with the rows for the chosen piece, or with None if the listing has failed."""
        assert self._search is not None
        if (has_gap := self._search.record_piece(events)) is None:
            return
        if has_gap or self._search.is_partial:
            self._result = _GAP if has_gap else UNCHECKED_RESTART
        self._search = None

    def with_skip_trace(self, instance: Instance) -> Instance:
        """Return a reading whose trace has the result of the search, unless it has a trace from its own process."""
        self._start, self._position = self._position, instance.binlog_position
        # A routine probe keeps the trace of the previous reading, also if the search has ended since.
        if instance.process != self._process or (
            instance.skip_trace and not instance.skip_trace.endswith(SEARCHING_LOG)
        ):
            return instance
        ending = SEARCHING_LOG if self.is_searching else self._result
        trace = ending and f"{instance.process}{ending}"
        return instance if trace == instance.skip_trace else altered(instance, skip_trace=trace)


def _begin_at_previous_file(replica: Instance) -> _Search | None:
    """Return the search for a replica without an earlier reading, or None if it needs none."""
    end = replica.binlog_position
    if end is None or end.file_number <= 1 or not (_is_recently_started_replica(replica) and _logs_updates(replica)):
        return None
    piece = Piece(_start_of_file(end, files_later=-1), _MAX_EVENTS)
    search = _Search(piece, _start_of_file(end), {}, {}, {}, end, ignores_unlisted=True)
    search.unknown_replica_id, search.needs_log_sizes = replica.server_id, True
    return _extend(search, replica, replica)


def _extend(search: _Search, old: Instance, new: Instance) -> _Search | None:
    """Let a search end at the reading `new`. Return it, or None if nothing is left to list."""
    assert new.binlog_position is not None
    assert new.mariadb_gtid_state is not None
    search.end, search.applied = new.binlog_position, _highest_numbers(new.mariadb_gtid_state.replica_position)
    search.has_shared_domain = len(old.channels) > len({domain for domain, _ in search.applied})
    search.writers = _find_unfiltered_writers(old, new)
    return None if search.is_complete else search


def _is_replica(server: Instance) -> bool:
    """Return whether a server is a MariaDB replica. A writer in a Galera cluster has other rules."""
    is_mariadb = server.mariadb_gtid_state is not None
    return bool(is_mariadb and server.channels and (server.read_only or server.group is None))


def _is_recently_started_replica(server: Instance) -> bool:
    return _is_replica(server) and not has_run_for(server, _RECENT_START)


def _logs_updates(replica: Instance) -> bool:
    return bool(replica.log_replica_updates and replica.binlog_position)


def _find_unfiltered_writers(old: Instance, new: Instance) -> frozenset[int] | None:
    """Return the server IDs of the sources of the channels without a filter, or None if no channel has a filter.

    A filter leaves gaps too, and the log does not show the channel of a transaction. But the source's own transactions
    are known to arrive on its channel.
    """
    channels = (*old.channels, *new.channels)
    filtered_names = {
        channel.name
        for channel in channels
        if channel.settings is not None and channel.settings.filters not in (None, ReplicationFilters())
    }
    writers = frozenset(channel.source_server_id for channel in channels if channel.name not in filtered_names)
    return writers if filtered_names else None


def _has_rotated(earlier: BinlogPosition, later: BinlogPosition) -> bool:
    return (later.files_after(earlier) or 0) > 0


def _start_of_file(position: BinlogPosition, files_later: int = 0) -> BinlogPosition:
    return BinlogPosition(f"{position.base_name}.{position.file_number + files_later:06d}", len(MAGIC))


def _highest_numbers(gtids: str) -> _Numbers:
    """Return the highest sequence numbers in a list of GTIDs. After sorting, the last entry of a key wins."""
    entries = (((int(domain), int(writer)), int(number)) for domain, writer, number in MARIADB_GTID.findall(gtids))
    return dict(sorted(entries))
