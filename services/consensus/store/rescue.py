"""Copies, describes and recovers the store of a member.

After a majority of a group was lost for good, a store can become the only member of a new group. Its content, changed
as `core/state/restore.py` describes, is the state of the new group; everything else is lost. Members of the old group
cannot reconnect by accident: the new group has another id, this member has another incarnation, and the term is far
above all former ones. A backup is quarantined, so that it can only be used in this way.
"""

import contextlib
import glob
import json
import os
import sqlite3
import time
import uuid
from collections.abc import Iterator
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa

from services.consensus.core.backend_rows import SHARED_GROUP_PREFIX
from services.consensus.core.raft.model import (
    DEFAULT_PREFERENCE,
    MILLISECOND,
    NO_MEMBER,
    NO_MEMBERS,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogMark,
    MemberKind,
    RaftMember,
    configuration_of,
    decode_configuration,
    encode_configuration,
)
from services.consensus.core.state.commands import UnknownCommand, decode_entry
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.restore import restored
from services.consensus.ports import StoreBroken, StoreError, StoreRefused
from services.consensus.store import migrations, tables
from services.consensus.store.acknowledged_file import AcknowledgedFile, AcknowledgedPosition
from services.consensus.store.database import Backend, Database
from services.consensus.store.loading import (
    LoadedStore,
    StoreIdentity,
    insert_row,
    prepare_schema,
    read_position,
    read_store,
)
from services.consensus.store.statements import Statements, StoredMember, entry_row, member_checksum, vote_row
from services.consensus.store.store import StoreOptions, acknowledged_position, make_backend
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.runtime.private_files import sync_path

_PAGES: int = 1_000
"""Number of pages copied at a time; the member can write in between."""
_BACKUP: Final = "this store is a backup: stop the node and run `primacy node force-new-group`"


def copy_store(url: str, target: Path) -> None:
    """Copy a SQLite store to a new file, durably or not at all; raise `StoreRefused` or `StoreBroken`."""
    parsed = sa.make_url(url)
    if parsed.get_backend_name() != "sqlite":
        raise StoreRefused(
            "this store is on a database server: copy its schema with `mysqldump --single-transaction SCHEMA` "
            "(MariaDB: `mariadb-dump`)"
        )
    source = Path(parsed.database or "").absolute()
    if not source.is_file():
        raise StoreRefused(f"there is no store {source}")
    try:
        target.touch(mode=0o600, exist_ok=False)
    except OSError as error:
        raise StoreRefused(f"cannot create {target}: {error.strerror}") from error
    try:
        _copy(source, target)
    except (sqlite3.Error, OSError, StoreBroken) as error:
        target.unlink(missing_ok=True)
        raise StoreBroken(f"cannot copy {source}: {error}") from error


def _copy(source: Path, target: Path) -> None:
    with (
        contextlib.closing(sqlite3.connect(f"file:{source}?mode=ro", uri=True)) as original,
        contextlib.closing(sqlite3.connect(target)) as copy,
    ):
        original.backup(copy, pages=_PAGES, sleep=0.001)
        member = replace(read_position(copy.cursor()).member, quarantine=_BACKUP)
        with copy:
            copy.execute("UPDATE raft_member SET quarantine = ?, crc32c = ?", (_BACKUP, member_checksum(member)))
        copy.execute("PRAGMA journal_mode=DELETE")  # Makes the copy a single file, without a write-ahead log.
    sync_path(target)
    sync_path(target.absolute().parent)


def read_only(url: str, acknowledged: Path | None = None) -> tuple[LoadedStore, tuple[str, ...]]:
    """Read a store without a lock; also return problems that were found outside the database.

    Args:
        url: As in `store_url`.
        acknowledged: File that records acknowledgements; None = at the default path.

    Raises:
        StoreRefused: There is no store of this version.
        StoreError: The store cannot be read.
    """
    backend = make_backend(url, 0, StoreOptions(allow_volatile=True))
    with _connect(backend) as connection:
        raw: Any = connection.connection.driver_connection
        _check_revision(connection)
        try:
            damage = backend.check(raw)
            reading = read_store(raw.cursor(), Statements(connection.dialect), backend.translate)
        except StoreError:
            raise
        except Exception as error:
            raise backend.translate(error) from error
        member = reading.position.member
        path = acknowledged or make_backend(url, member.member_id, StoreOptions(allow_volatile=True)).acknowledged_path
    present = acknowledged_position(reading.position)
    return reading, tuple(text for text in (damage, AcknowledgedFile(path).forgotten(present)) if text)


def newest_configuration(reading: LoadedStore) -> tuple[Configuration, int]:
    """Return the newest configuration in a store and its log index, committed or not (M1)."""
    for entry in reversed(reading.entries):
        if entry.kind is EntryKind.CONFIG:
            return decode_configuration(entry.data), entry.index
    return reading.position.mark.configuration, reading.position.mark.configuration_index


def describe(reading: LoadedStore, beside: tuple[str, ...]) -> dict[str, Any]:
    """Return a summary for operators, as a JSON object."""
    position = reading.position
    configuration, configuration_index = newest_configuration(reading)
    last_term = reading.entries[-1].term if reading.entries else position.log_mark.term
    return {
        "member_id": position.member.member_id,
        "group_id": position.member.group_id,
        "group_name": position.member.group_name,
        "incarnation": position.member.incarnation,
        "current_term": position.hard_state.current_term,
        "voted_for": position.hard_state.voted_for,
        "last_index": position.last_index,
        "last_term": last_term,
        "applied_index": position.mark.applied_index,
        "applied_term": position.mark.applied_term,
        "mark_index": position.log_mark.index,
        "mark_term": position.log_mark.term,
        "state_digest": position.mark.digest.hex(),
        "configuration_index": configuration_index,
        "members": [
            {
                "member_id": member.member_id,
                "name": member.name,
                "kind": member.kind.value,
                "raft_endpoint": member.raft_endpoint,
            }
            for member in configuration.members
        ],
        "rows": {name: len(rows) for name, rows in reading.tables.items() if rows},
        "quarantine": "; ".join((*beside, *reading.problems)),
        "audit": [
            {"time_ms": record.time_ms, "action": record.action, "detail": record.detail} for record in reading.audit
        ],
    }


@contextlib.contextmanager
def _connect(backend: Backend) -> Iterator[sa.Connection]:
    url = backend.url
    if url.get_backend_name() == "sqlite":
        path = Path(str(url.database))
        if not path.exists():
            raise StoreRefused(f"there is no store {path}")
        url = url.set(database=f"file:{path}", query={"mode": "ro", "uri": "true"})
    engine = sa.create_engine(url, poolclass=sa.NullPool, **backend.engine_options)
    try:
        with engine.connect() as connection:
            yield connection
    except sa.exc.DBAPIError as error:
        raise backend.translate(error.orig if isinstance(error.orig, Exception) else error) from error
    finally:
        engine.dispose()


def _check_revision(connection: sa.Connection) -> None:
    revision = migrations.revision_of(connection)
    if revision != migrations.NEWEST:
        raise StoreRefused(
            f"the schema has revision {revision or 'none'}, this version needs {migrations.NEWEST}: "
            "check that this is the store of a member, and start the member once with this version"
        )


TERMS: Final = 1_000
"""Difference between the first term of the new group and the last known one."""


@dataclass(frozen=True, slots=True)
class NewGroup:
    """Result of a recovery: the row of the only member, the state, and the only entry: the new configuration."""

    member: StoredMember
    state: Machine
    entry: Entry


def only_member(reading: LoadedStore) -> RaftMember:
    """Return the owner of the store as the only voter of a new group; raise `StoreRefused` if it was no member."""
    configuration, _ = newest_configuration(reading)
    member = configuration.find(reading.position.member.member_id)
    if member is None:
        why = "is not in a group yet" if configuration == NO_MEMBERS else "was removed from its group"
        raise StoreRefused(f"member {reading.position.member.member_id} {why}: recover from the store of another one")
    # A group whose only member never leads would never have a leader.
    return replace(member, kind=MemberKind.VOTER, preference=member.preference or DEFAULT_PREFERENCE)


def recover(url: str, member_id: int, acknowledged: Path | None) -> NewGroup:
    """Rewrite a store for a group with one member, in a single transaction.

    Args:
        url: As in `store_url`; no process may use the store.
        member_id: Owner of the store, as in the settings.
        acknowledged: File that records acknowledgements; None = at the default path.

    Raises:
        StoreRefused: The store is in use, too damaged, or does not belong to a member of a group.
        StoreError: The store cannot be used; nothing was written.
    """
    backend = make_backend(url, member_id, StoreOptions(allow_volatile=True))
    database = Database(backend)
    try:
        damage = database.act(backend.check)
        if damage:
            raise StoreRefused(f"{damage}: copy what can be read (`sqlite3 FILE .recover`) and recover from the copy")
        statements = Statements(database.dialect)
        prepare_schema(database, statements, StoreIdentity("", member_id), NO_MEMBERS)
        reading = database.transaction(lambda cursor: read_store(cursor, statements, backend.translate))
        group = _new_group(reading)
        with database.core_transaction() as connection:
            _rewrite(connection, statements, reading, group)
        file = AcknowledgedFile(acknowledged or backend.acknowledged_path)
        present = AcknowledgedPosition(
            group.member.member_id, group.member.incarnation, group.entry.term, group.entry.index
        )
        file.forgotten(present)  # Positions the file after its newest record, so that the next record follows it.
        file.begin(present)
        file.close()
        return group
    finally:
        database.close()


def give_to_directory_owner(url: str, member_id: int, acknowledged: Path | None) -> None:
    """Give the files of a store to the owner of their directory, so that its member can use what root has written."""
    if os.geteuid() != 0:
        return
    backend = make_backend(url, member_id, StoreOptions(allow_volatile=True))
    paths = [acknowledged or backend.acknowledged_path]
    if backend.url.get_backend_name() == "sqlite":
        paths.append(Path(str(backend.url.database)))
    for path in paths:
        owner = path.parent.stat()
        for file in path.parent.glob(f"{glob.escape(path.name)}*"):
            os.lchown(file, owner.st_uid, owner.st_gid)


def _new_group(reading: LoadedStore) -> NewGroup:
    position = reading.position
    _, configuration_index = newest_configuration(reading)
    incarnation = str(uuid.uuid4())
    prefix = SHARED_GROUP_PREFIX if position.member.group_id.startswith(SHARED_GROUP_PREFIX) else ""
    member = replace(position.member, group_id=f"{prefix}{uuid.uuid4()}", incarnation=incarnation, quarantine="")
    configuration = configuration_of([replace(only_member(reading), incarnation=incarnation)], configuration_index)
    term, now_ms = position.hard_state.current_term + TERMS, time.time_ns() // MILLISECOND
    state = restored(_after_whole_log(reading), term, now_ms)
    entry = Entry(state.mark.applied_index + 1, term, EntryKind.CONFIG, now_ms, encode_configuration(configuration))
    return NewGroup(member, state, entry)


def _after_whole_log(reading: LoadedStore) -> Machine:
    """Return the state after the last entry: the lost members may have committed it."""
    machine = Machine(reading.position.mark, reading.tables)
    for entry in reading.entries:
        if entry.index > machine.mark.applied_index:
            try:
                command = decode_entry(entry)
            except UnknownCommand:  # It stops every member (A3), so a restore is the only way past it.
                command = None
            machine.apply(entry.index, entry.term, entry.stamp_ms, command)
    if machine.group.version > MAX_GROUP_VERSION:
        raise StoreRefused(f"the store has group version {machine.group.version}: use the release that wrote it")
    return machine


def _rewrite(connection: sa.Connection, statements: Statements, reading: LoadedStore, group: NewGroup) -> None:
    mark, vote = group.state.mark, HardState(group.entry.term, NO_MEMBER, reading.position.hard_state.promise_max_ns)
    content = {tables.STATE_TABLES[name]: rows for name, rows in group.state.tables().items()}
    content[tables.raft_log] = [entry_row(group.entry)]
    content[tables.raft_vote] = [(1, *vote_row(vote))]
    content[tables.raft_mark] = [(1, *statements.mark_row(mark, LogMark(mark.applied_index, mark.applied_term)))]
    for table, rows in content.items():
        connection.execute(table.delete())
        for row in rows:
            insert_row(connection, table, row)
    member = group.member
    connection.execute(
        tables.raft_member.update().values(
            group_id=member.group_id,
            incarnation=member.incarnation,
            quarantine=member.quarantine,
            crc32c=member_checksum(member),
        )
    )
    number = 1 + (connection.scalar(sa.select(sa.func.max(tables.raft_audit.c.number))) or 0)
    detail = json.dumps(_facts(reading, group), sort_keys=True)
    insert_row(connection, tables.raft_audit, (number, group.entry.stamp_ms, "recover", detail))


def _facts(reading: LoadedStore, group: NewGroup) -> dict[str, Any]:
    position = reading.position
    return {
        "group_id": group.member.group_id,
        "incarnation": group.member.incarnation,
        "term": group.entry.term,
        "former_group_id": position.member.group_id,
        "former_incarnation": position.member.incarnation,
        "former_term": position.hard_state.current_term,
        "former_members": list(newest_configuration(reading)[0].ids),
        "last_index": position.last_index,
        "applied_index": position.mark.applied_index,
        "problems": list(reading.problems),
    }
