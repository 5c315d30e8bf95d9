"""The database of one member: identity, vote, log, positions and state tables, one transaction per batch.

A small file next to it records what the member has acknowledged. A store that is damaged, or that lacks something
according to that file, is left unchanged: the member must not acknowledge anything new, and an operator may need what
is left of the log.
"""

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa

from services.consensus.core.raft.model import NO_MEMBERS, START, Configuration
from services.consensus.ports import Store, StoreBroken, StoredState, StoreRefused
from services.consensus.store.acknowledged_file import AcknowledgedFile, AcknowledgedPosition
from services.consensus.store.backend_sqlite import SqliteBackend
from services.consensus.store.database import Backend, Database
from services.consensus.store.loading import (
    LoadedStore,
    StoreIdentity,
    oldest_row,
    prepare_schema,
    read_position,
    read_store,
)
from services.consensus.store.statements import Statements, StorePosition
from services.consensus.store_health import StoreStatistics
from services.consensus.store_writes import StoreWrite
lazy from services.consensus.store.backend_mysql import MySqlBackend

FORGET_ROWS: Final = 1_000
"""Number of log rows that one transaction deletes in a compaction."""
_SIZE_S: Final = 10.0
"""Interval at which the size of a busy database is read."""


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """Options of a store.

    Attributes:
        bootstrap: First configuration of an empty store; `NO_MEMBERS` = the member joins a group.
        allow_volatile: Accept a file system that is not durable.
        acknowledged_file: Path of the file that records acknowledgements; None = next to the database.
        timeout_s: Longest wait for a database server, seconds. The default suits tools; a member needs a shorter one.
        ballast: Bytes to keep in reserve for a full disk; 0 = none.
        room: Free bytes that are needed to continue after the disk was full.
        statistics: Receives the measurements of the store; None = not needed.
    """

    bootstrap: Configuration = NO_MEMBERS
    allow_volatile: bool = False
    acknowledged_file: Path | None = None
    timeout_s: float = 30.0
    ballast: int = 0
    room: int = 0
    statistics: StoreStatistics | None = None


def open_store(url: str, identity: StoreIdentity, options: StoreOptions = StoreOptions()) -> SqlStore:
    """Open the store of a member; create or upgrade it if necessary.

    Args:
        url: `sqlite:///file` or `mysql://user:password@host:port/schema`.

    Raises:
        StoreRefused: The store must not be used.
        StoreError: The store cannot be used.
    """
    backend = make_backend(url, identity.member_id, options)
    acknowledged = options.acknowledged_file or backend.acknowledged_path
    if not acknowledged.parent.is_dir():
        raise StoreRefused(f"acknowledged_file: there is no directory {acknowledged.parent}")
    database = Database(backend)
    try:
        statements = Statements(database.dialect)
        with backend.migrating(database.raw):
            prepare_schema(database, statements, identity, options.bootstrap)
    except BaseException:
        database.close()
        raise
    return SqlStore(database, statements, AcknowledgedFile(acknowledged), options.statistics or StoreStatistics())


def make_backend(url: str, member_id: int, options: StoreOptions) -> Backend:
    """Return the backend for a URL without connecting, or raise `StoreRefused`."""
    parsed = sa.make_url(url)
    if parsed.get_backend_name() == "sqlite":
        return SqliteBackend(parsed, allow_volatile=options.allow_volatile, ballast=options.ballast, room=options.room)
    if parsed.get_backend_name() in ("mysql", "mariadb"):
        return MySqlBackend(parsed, member_id, options.timeout_s)
    raise StoreRefused(f"store_url: {parsed.get_backend_name()} is not supported, use sqlite or mysql")


class SqlStore(Store):
    """A store on one connection."""

    def __init__(
        self, database: Database, statements: Statements, acknowledged: AcknowledgedFile, statistics: StoreStatistics
    ) -> None:
        self._statistics = statistics
        self._sized_at = 0.0
        self._database = database
        self._statements = statements
        self._acknowledged = acknowledged
        self._position: StorePosition | None = None
        self._intended: StorePosition | None = None
        self._compact_to = START
        self._forgotten_to = 0
        self._quarantined = False

    def load(self) -> StoredState:
        backend = self._database.backend
        damage = self._damage()
        reading = self._database.transaction(lambda cursor: read_store(cursor, self._statements, backend.translate))
        position = reading.position
        present = acknowledged_position(position)
        forgotten = self._database.act(lambda _: self._acknowledged.forgotten(present))
        problems = [problem for problem in (damage, *reading.problems, forgotten) if problem]
        self._position, self._quarantined = position, bool(problems)
        if not problems:
            oldest = self._database.transaction(oldest_row)
            self._forgotten_to = min(oldest - 1, position.log_mark.index) if oldest else position.log_mark.index
            self._database.act(lambda _: self._acknowledged.begin(present))
            self._database.act(lambda _: backend.begin_service())
        server_uuid = self._database.act(backend.server_uuid)
        self._measure()
        return _stored_state(reading, "; ".join(problems), server_uuid)

    def write(self, write: StoreWrite, *, again: bool = False) -> None:
        if self._quarantined:
            return
        if not again:
            self._intended = None
        if write.compact_to is not None and write.compact_to.index > self._compact_to.index:
            self._compact_to = write.compact_to
        after = self._database.transaction(lambda cursor: self._write(cursor, write, again=again))
        self._position = after
        if write.install is not None:
            self._forgotten_to = after.log_mark.index
        self._database.act(lambda _: self._acknowledged.advance(after.hard_state.current_term, after.last_index))

    def probe(self) -> None:
        if not self._quarantined:
            self._database.transaction(lambda cursor: cursor.execute(self._statements.probe))

    def reconnect(self) -> None:
        self._database.reconnect()

    def maintain(self, *, idle: bool) -> bool:
        if self._quarantined:
            return False
        more = self._forget()
        took_s = self._database.act(lambda raw: self._database.backend.maintain(raw, idle=idle and not more))
        if took_s is not None:
            self._statistics.checkpointed(took_s)
        if idle or time.monotonic() - self._sized_at > _SIZE_S:
            self._measure()
        return more

    def free_space(self) -> None:
        self._database.act(self._database.backend.free_space)
        while self._forget():
            pass
        self._database.act(self._database.backend.free_space)

    def has_room(self) -> bool:
        return self._database.backend.has_room()

    def close(self) -> None:
        self._acknowledged.close()
        self._database.close()

    def _measure(self) -> None:
        self._sized_at = time.monotonic()
        self._statistics.size_bytes = self._database.act(self._database.backend.size)

    def _damage(self) -> str:
        try:
            return self._database.act(self._database.backend.check)
        except StoreBroken as error:
            return str(error)

    def _write(self, cursor: Any, write: StoreWrite, *, again: bool) -> StorePosition:
        before = self._loaded_position()
        if again:
            stored = read_position(cursor)
            if stored == self._intended:
                return stored
            if stored != before:
                raise StoreBroken(
                    f"the store matches neither the state before the lost commit nor the state after it: {stored}"
                )
        after = self._statements.write(cursor, write, before, self._compact_to)
        # Lowered before the commit, so that the file never claims more than the database has, even after a power
        # failure.
        self._acknowledged.lower_index(after.last_index)
        self._intended = after
        return after

    def _forget(self) -> bool:
        """Delete some of the obsolete log rows; return whether there are more."""
        end = self._loaded_position().log_mark.index
        if self._forgotten_to >= end:
            return False
        up_to = min(end, self._forgotten_to + FORGET_ROWS)
        self._database.transaction(lambda cursor: self._statements.forget(cursor, up_to))
        self._forgotten_to = up_to
        return up_to < end

    def _loaded_position(self) -> StorePosition:
        assert self._position is not None, "call load first"
        return self._position


def acknowledged_position(position: StorePosition) -> AcknowledgedPosition:
    """Return what the member may have acknowledged according to its database."""
    member = position.member
    return AcknowledgedPosition(
        member.member_id, member.incarnation, position.hard_state.current_term, position.last_index
    )


def _stored_state(reading: LoadedStore, quarantine: str, server_uuid: str) -> StoredState:
    position = reading.position
    return StoredState(
        position.member.incarnation,
        position.hard_state,
        reading.entries,
        position.mark,
        reading.tables,
        position.log_mark,
        quarantine,
        position.member.group_id,
        server_uuid,
        reading.audit,
    )
