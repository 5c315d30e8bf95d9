"""Creates the store of a member in an empty database; reads an existing one, and checks it for damage (S7).

Damage leads to quarantine, not to a crash: everything that can be read is still returned, so that the member can start
and report its state. The result is always consistent: a log without gaps after its mark, and a state machine position
within it.
"""

import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import sqlalchemy as sa

from services.consensus.core.raft.model import (
    MILLISECOND,
    NO_MEMBERS,
    START,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogMark,
    decode_configuration,
)
from services.consensus.core.state.machine import Mark
from services.consensus.core.state.rows import Row
from services.consensus.ports import StoreAuditEntry, StoreBroken, StoreError, StoreRefused
from services.consensus.store import migrations, tables
from services.consensus.store.database import Database
from services.consensus.store.statements import (
    Statements,
    StoredMember,
    StorePosition,
    checksum_of_entry,
    checksum_of_row,
    entry_checksum,
    last_row,
    member_checksum,
    vote_row,
)

_MEMBER: Final = "SELECT group_id, member_id, incarnation, group_name, quarantine, crc32c FROM raft_member"
_VOTE: Final = "SELECT current_term, voted_for, promise_max_ms, crc32c FROM raft_vote"
_MARK: Final = (
    "SELECT applied_index, applied_term, machine_time_ms, state_digest, log_index, log_term, configuration_index, "
    "configuration, crc32c FROM raft_mark"
)
_LOG: Final = (
    "SELECT log_index, term, kind, stamp_ms, crc32c, data FROM raft_log WHERE log_index > {mark} ORDER BY log_index"
)
_AUDIT: Final = "SELECT time_ms, action, detail FROM raft_audit ORDER BY number"
_KINDS: Final = {kind.value: kind for kind in EntryKind}
_DIGEST_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class LoadedStore:
    """Content of a store.

    Attributes:
        problems: Detected damage; empty = none.
        position: Positions of log and state.
        entries: The log after the mark, up to the first damaged entry.
        tables: Rows of the state tables.
        audit: Administrative changes of the store, oldest first.
    """

    problems: tuple[str, ...]
    position: StorePosition
    entries: tuple[Entry, ...]
    tables: Mapping[str, Sequence[Row]]
    audit: tuple[StoreAuditEntry, ...]


def read_store(cursor: Any, statements: Statements, translate: Callable[[Exception], StoreError]) -> LoadedStore:
    """Read everything in the caller's transaction; raise `StoreBroken` if not even the owner can be read."""
    return _Reader(cursor, statements, translate).read()


def read_position(cursor: Any) -> StorePosition:
    """Return the position of a store without reading the whole log; raise `StoreBroken` if a row is damaged."""
    problems: list[str] = []
    member, hard_state = _member(cursor, problems), _vote(cursor, problems)
    log_mark, mark = _mark(cursor, problems)
    if problems:
        raise StoreBroken("; ".join(problems))
    last_index, last_checksum = last_row(cursor)
    if last_index <= log_mark.index:
        last_index, last_checksum = log_mark.index, 0
    return StorePosition(member, hard_state, log_mark, mark, last_index, last_checksum)


def oldest_row(cursor: Any) -> int:
    """Return the index of the first log row, even if it is waiting to be deleted; 0 = none."""
    cursor.execute("SELECT min(log_index) FROM raft_log")
    return int(cursor.fetchone()[0] or 0)


class _Reader:
    def __init__(self, cursor: Any, statements: Statements, translate: Callable[[Exception], StoreError]) -> None:
        self._cursor = cursor
        self._select = statements.select
        self._translate = translate
        self._problems: list[str] = []

    def read(self) -> LoadedStore:
        cursor, problems = self._cursor, self._problems
        try:
            member = _member(cursor, problems)
        except Exception as error:
            raise self._translate(error) from error
        hard_state = self._part(lambda: _vote(cursor, problems), HardState())
        log_mark, mark = self._part(lambda: _mark(cursor, problems), (START, Mark()))
        entries: list[Entry] = []
        self._part(lambda: entries.extend(self._log(log_mark)), None)
        rows: dict[str, Sequence[Row]] = {
            name: self._part(partial(_rows, cursor, select), ()) for name, select in self._select.items()
        }
        nothing: Sequence[StoreAuditEntry] = ()
        audit = self._part(partial(_audit, cursor), nothing)
        misfit = _mismatch(log_mark, mark, entries)
        if misfit:
            problems.append(misfit)
            # Entries before the state's position are gone, so the state rows are the only record of them.
            log_mark, entries = LogMark(mark.applied_index, mark.applied_term), []
        last_term = entries[-1].term if entries else log_mark.term
        if last_term > hard_state.current_term:
            problems.append(
                f"the log has an entry of term {last_term}, above the current term {hard_state.current_term}"
            )
            hard_state = replace(hard_state, current_term=last_term)
        last_index = entries[-1].index if entries else log_mark.index
        last_checksum = entry_checksum(entries[-1]) if entries else 0
        position = StorePosition(member, hard_state, log_mark, mark, last_index, last_checksum)
        if member.quarantine:
            problems.insert(0, member.quarantine)
        return LoadedStore(tuple(problems), position, tuple(entries), rows, tuple(audit))

    def _part[T](self, read: Callable[[], T], otherwise: T) -> T:
        """Return a part of the store; record the problem and return `otherwise` if it cannot be read."""
        try:
            return read()
        except Exception as error:
            meaning = error if isinstance(error, StoreError) else self._translate(error)
            if not isinstance(meaning, StoreBroken):
                raise meaning from error
            self._problems.append(str(meaning))
            return otherwise

    def _log(self, log_mark: LogMark) -> Iterable[Entry]:
        self._cursor.execute(_LOG.format(mark=log_mark.index))
        expected, least_term = log_mark.index + 1, log_mark.term
        for log_index, term, kind, stamp_ms, checksum, data in self._cursor:
            if log_index != expected:
                raise StoreBroken(f"the log has a gap: entry {expected} is missing")
            try:
                sound = checksum_of_entry(log_index, term, kind, stamp_ms, data) == checksum
            except TypeError, ValueError:  # Damage may even have changed the types.
                sound = False
            if not sound:
                raise StoreBroken(f"log entry {log_index} is damaged: wrong checksum")
            if term < least_term:
                raise StoreBroken(
                    f"log entry {log_index} has term {term}, lower than term {least_term} of an earlier entry"
                )
            yield Entry(log_index, term, _KINDS[kind], stamp_ms, data)
            expected, least_term = expected + 1, term


def _mismatch(log_mark: LogMark, mark: Mark, entries: Sequence[Entry]) -> str:
    """Return why state rows and log do not belong together; empty = they match."""
    last_index = entries[-1].index if entries else log_mark.index
    if mark.applied_index > last_index:
        return f"applied_index {mark.applied_index} is above the last log index {last_index}"
    if mark.applied_index < log_mark.index:
        return f"applied_index {mark.applied_index} is below the start of the log, {log_mark.index}"
    place = mark.applied_index - log_mark.index
    term = entries[place - 1].term if place else log_mark.term
    if term != mark.applied_term:
        return f"the entry at applied_index {mark.applied_index} has term {term}, not {mark.applied_term}"
    return ""


def _one(cursor: Any, statement: str, table: str) -> Row:
    cursor.execute(statement)
    rows = cursor.fetchall()
    if len(rows) != 1:
        raise StoreBroken(f"{table} has {len(rows)} rows instead of one")
    row: Row = tuple(rows[0])
    return row


def _member(cursor: Any, problems: list[str]) -> StoredMember:
    *row, checksum = _one(cursor, _MEMBER, "raft_member")
    member = StoredMember(*row)  # type: ignore[arg-type]  # The types are those of the table.
    if member_checksum(member) != checksum:
        problems.append("raft_member is damaged: wrong checksum")
    return member


def _vote(cursor: Any, problems: list[str]) -> HardState:
    *row, checksum = _one(cursor, _VOTE, "raft_vote")
    if checksum_of_row(row) != checksum:
        problems.append("raft_vote is damaged: wrong checksum")
    current_term, voted_for, promise_max_ms = (_number(value, "raft_vote") for value in row)
    return HardState(current_term, voted_for, promise_max_ms * MILLISECOND)


def _mark(cursor: Any, problems: list[str]) -> tuple[LogMark, Mark]:
    *row, checksum = _one(cursor, _MARK, "raft_mark")
    if checksum_of_row(row) != checksum:
        problems.append("raft_mark is damaged: wrong checksum")
    applied_index, applied_term, time_ms, digest, log_index, log_term, configuration_index, configuration = row
    try:
        members = NO_MEMBERS if configuration is None else decode_configuration(str(configuration).encode("utf-8"))
    except ValueError as error:
        problems.append(f"raft_mark is damaged: {error}")
        members = NO_MEMBERS
    if not isinstance(digest, bytes) or len(digest) != _DIGEST_BYTES:
        raise StoreBroken("raft_mark is damaged: the digest is missing")
    numbers = [_number(value, "raft_mark") for value in (applied_index, applied_term, time_ms, configuration_index)]
    mark = Mark(numbers[0], numbers[1], numbers[2], digest, members, numbers[3])
    return LogMark(_number(log_index, "raft_mark"), _number(log_term, "raft_mark")), mark


def _number(value: object, table: str) -> int:
    if not isinstance(value, int):
        raise StoreBroken(f"{table} is damaged: {value!r} is not a number")
    return value


def _rows(cursor: Any, select: str) -> Sequence[Row]:
    cursor.execute(select)
    return [tuple(row) for row in cursor.fetchall()]


def _audit(cursor: Any) -> Sequence[StoreAuditEntry]:
    cursor.execute(_AUDIT)
    return tuple(StoreAuditEntry(*row) for row in cursor.fetchall())


BOOTSTRAP: Final = LogMark(1, 1)
"""Position at which the store of a member of a new group starts, as if a snapshot had been installed there."""


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """Owner of a store.

    Attributes:
        group_id: Identity of a new group; an existing store keeps its own. Empty = the member joins a group.
        member_id: Id in the settings.
        group_name: Name in the settings; a store with another name belongs to another group. Empty = any.
    """

    group_id: str
    member_id: int
    group_name: str = ""


def prepare_schema(
    database: Database, statements: Statements, identity: StoreIdentity, bootstrap: Configuration
) -> None:
    """Upgrade the schema, and verify that the store belongs to this member.

    Args:
        database: The database, which may be empty.
        bootstrap: First configuration of an empty store; `NO_MEMBERS` = the member joins a group.

    Raises:
        StoreRefused: The store belongs to another member or has a newer schema.
        StoreBroken: The row that names the owner is missing.
        StoreError: The database failed.
    """
    with database.core_transaction() as connection:
        migrations.upgrade(connection)
        _recognise(connection, statements, identity, bootstrap)


def _recognise(
    connection: sa.Connection, statements: Statements, identity: StoreIdentity, bootstrap: Configuration
) -> None:
    row = connection.execute(sa.select(tables.raft_member)).one_or_none()
    if row is None:
        member = StoredMember(identity.group_id, identity.member_id, str(uuid.uuid4()), identity.group_name)
        begin_store(connection, statements, member, bootstrap)
        return
    if identity.member_id != row.member_id or (identity.group_name and row.group_name not in ("", identity.group_name)):
        raise StoreRefused(
            f"the store belongs to member {row.member_id} of group {row.group_name or row.group_id}, not to "
            f"member {identity.member_id} of group {identity.group_name or identity.group_id}: is store_url that of "
            "another member?"
        )
    if identity.group_id and not row.group_id:
        raise StoreRefused("the store was created to join a group: set `member_id`, or use a new store")


def begin_store(
    connection: sa.Connection, statements: Statements, member: StoredMember, bootstrap: Configuration
) -> None:
    """Write the first rows of an empty store, or raise `StoreBroken`; `NO_MEMBERS` = the member joins a group."""
    for table in (tables.raft_vote, tables.raft_mark, tables.raft_log):
        if connection.scalar(sa.select(sa.func.count()).select_from(table)):
            raise StoreBroken("raft_member is empty but other tables are not: the owner of the store is unknown")
    connection.execute(
        tables.raft_member.insert().values(
            id=1,
            group_id=member.group_id,
            member_id=member.member_id,
            incarnation=member.incarnation,
            create_ms=time.time_ns() // MILLISECOND,
            probe_count=0,
            group_name=member.group_name,
            quarantine="",
            crc32c=member_checksum(member),
        )
    )
    joins = bootstrap == NO_MEMBERS
    log_mark = START if joins else BOOTSTRAP
    mark = Mark() if joins else Mark(BOOTSTRAP.index, BOOTSTRAP.term, configuration=bootstrap, configuration_index=1)
    insert_row(connection, tables.raft_vote, (1, *vote_row(HardState(log_mark.term))))
    insert_row(connection, tables.raft_mark, (1, *statements.mark_row(mark, log_mark)))


def insert_row(connection: sa.Connection, table: sa.Table, row: tuple[object, ...]) -> None:
    """Insert a complete row."""
    names = (column.name for column in table.columns)
    connection.execute(table.insert().values(dict(zip(names, row, strict=True))))
