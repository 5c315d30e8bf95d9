"""The locks that keep a server from writing, and who holds them or waits for them."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.mysql.queries.sessions import clients
from services.recovery.execute.session import (
    LOCK_WAIT_TIMEOUT,
    READ_TIMEOUT,
)
from services.shared.mysql.dialect import Dialect, identifier
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.mysql.read_only import (
    HAS_REFUSED_WRITES,
    LOCK_KEEPER,
)

_SHARED_LOCK_HOLDERS: Final = (
    "SELECT DISTINCT threads.PROCESSLIST_ID AS id FROM performance_schema.metadata_locks AS locks"
    " JOIN performance_schema.threads AS threads ON threads.THREAD_ID = locks.OWNER_THREAD_ID"
    " WHERE locks.OBJECT_TYPE IN ({objects}) AND locks.LOCK_TYPE = 'SHARED'"
    " AND threads.PROCESSLIST_ID <> CONNECTION_ID()"
)
_LOCK_HOLDERS: Final = _SHARED_LOCK_HOLDERS.format(objects="'GLOBAL', 'COMMIT'")
_BACKUP_LOCK_HOLDERS: Final = _SHARED_LOCK_HOLDERS.format(objects="'BACKUP LOCK'")
_TABLE_LOCKERS: Final = (
    "SELECT DISTINCT threads.PROCESSLIST_ID AS id FROM performance_schema.table_handles AS handles"
    " JOIN performance_schema.threads AS threads ON threads.THREAD_ID = handles.OWNER_THREAD_ID"
    " LEFT JOIN performance_schema.events_statements_current AS statements"
    " ON statements.THREAD_ID = threads.THREAD_ID AND statements.NESTING_EVENT_LEVEL = 0"
    " WHERE handles.EXTERNAL_LOCK IS NOT NULL AND threads.NAME NOT REGEXP '^thread/sql/(replica|slave)_'"
    " AND (threads.PROCESSLIST_COMMAND = 'Sleep' OR statements.EVENT_ID >= handles.OWNER_EVENT_ID)"
)
"""Sessions with a table that an earlier statement has locked. The metadata lock of mysqldump's `LOCK TABLES … READ
LOCAL` is that of any query. A handle has the ID of the session's next event, which on MySQL 5.7 is the next statement.
"""
SELECT_ROW_LOCKERS: Final = (
    "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_rows_locked > 0"
)
_LOCK_PROBE: Final = "SET STATEMENT lock_wait_timeout = 0 FOR SELECT 1 FROM {table} LIMIT 0 FOR UPDATE"
"""MariaDB does not show which session holds a lock. This fails under `FLUSH TABLES WITH READ LOCK`, under a lock on
the table and, if the table is not transactional, under `BACKUP STAGE BLOCK_COMMIT`."""
_NOT_TRANSACTIONAL: Final = "mysql.help_topic"
_SHORTEN_LOCK_WAIT: Final = "SET @lock_wait_timeout = @@SESSION.lock_wait_timeout, SESSION lock_wait_timeout = 1"
_RESTORE_LOCK_WAIT: Final = "SET SESSION lock_wait_timeout = @lock_wait_timeout"
_WAITING_LOCK_PROBE: Final = "SELECT 1 FROM mysql.help_topic LIMIT 0 FOR UPDATE"
"""The probe for MySQL 5.7, whose minimum timeout is 1 s. It waits for the lock before `super_read_only` refuses it."""
_EVENT_LOCK_PROBE: Final = "ALTER EVENT mysql.no_such_event_of_primacy DISABLE"
"""The probe for later versions, on which `FOR UPDATE` needs a privilege to write. It always fails, so it is never
logged. `super_read_only` refuses it at once, so on a replica only a waiting applier shows the lock."""
_TABLES_IN_USE: Final = "SHOW OPEN TABLES WHERE In_use > 0"
_MAX_TABLES: Final = 100
"""A dump locks all tables of a database, so a part of those in use shows it."""
_WAITING: Final = (
    "SELECT DISTINCT CONCAT(user, '@', SUBSTRING_INDEX(host, ':', 1)) AS client FROM information_schema.processlist"
    " WHERE state IN ('Waiting for backup lock', 'Waiting for global read lock')"
    " AND command NOT IN ('Killed', 'Daemon') AND user NOT IN ('system user', SUBSTRING_INDEX(USER(), '@', 1))"
    " ORDER BY client"
)
"""The event scheduler is a daemon. It waits only to store the time of a run, which is not logged."""


def lock_keeper(session: SqlSession) -> int | None:
    """Return the connection ID of the session of `KeepReadLock`; None: there is none."""
    keeper = session.query(f"SELECT {LOCK_KEEPER} AS id")[0][0]["id"]
    return None if keeper is None else int(keeper)


def has_refused_writes(session: SqlSession) -> bool:
    return bool(session.query(f"SELECT {HAS_REFUSED_WRITES} AS refused")[0][0]["refused"])


def is_locked(session: SqlSession, *, tables: bool = False) -> bool:
    if not session.dialect.mariadb:
        if lock_holders(session, tables=tables):
            return True
        return session.dialect.may_hide_metadata_locks and _has_hidden_lock(session)
    probed = [_NOT_TRANSACTIONAL]
    for row in session.query(_TABLES_IN_USE)[0] if tables else ():
        with suppress(ValueError):
            probed.append(f"{identifier(str(row['Database']))}.{identifier(str(row['Table']))}")
    return _is_lock_wait_timeout(session, [_LOCK_PROBE.format(table=table) for table in probed[:_MAX_TABLES]])


def select_locks(dialect: Dialect, *, tables: bool) -> tuple[str, ...]:
    """Return the first statements of `is_locked`."""
    read_lock = _LOCK_PROBE.format(table=_NOT_TRANSACTIONAL) if dialect.mariadb else _LOCK_HOLDERS
    table_locks = _TABLES_IN_USE if dialect.mariadb else _TABLE_LOCKERS
    return (read_lock, table_locks) if tables else (read_lock,)


def _has_hidden_lock(session: SqlSession) -> bool:
    """Return whether a session holds the global read lock on a MySQL server that does not list its locks."""
    is_recent = session.dialect.divides_super
    if is_recent and any(client.awaits_lock for client in clients(session)):
        return True
    probe = _EVENT_LOCK_PROBE if is_recent else _WAITING_LOCK_PROBE
    is_blocked = _is_lock_wait_timeout(session, (_SHORTEN_LOCK_WAIT, probe), 3 * READ_TIMEOUT)
    session.query(_RESTORE_LOCK_WAIT)  # An error ends the statements of a round trip.
    return is_blocked


def _is_lock_wait_timeout(session: SqlSession, probes: Sequence[str], within: timedelta = READ_TIMEOUT) -> bool:
    try:
        session.query(*probes, within=within)
    except (PrivilegeMissing, StatementFailed) as error:
        return error.number == LOCK_WAIT_TIMEOUT
    return False


def lock_holders(session: SqlSession, *, tables: bool = False) -> list[int]:
    """Return the sessions of a MySQL server that hold a lock or wait for it, which blocks writes too."""
    try:
        results = session.query(_LOCK_HOLDERS, *([_TABLE_LOCKERS] if tables else []))
        return [int(row["id"]) for rows in results for row in rows]
    except PrivilegeMissing, StatementFailed:  # MySQL 5.7 may not have this table.
        return []


def backup_lock_holders(session: SqlSession) -> set[int]:
    try:
        (rows,) = session.query(_BACKUP_LOCK_HOLDERS)
    except PrivilegeMissing, StatementFailed:
        return set()
    return {int(row["id"]) for row in rows}


def row_lockers(session: SqlSession) -> set[int]:
    return {int(row["id"]) for row in session.query(SELECT_ROW_LOCKERS)[0]}


def waiting_writers(session: SqlSession) -> tuple[str, ...]:
    return tuple(str(row["client"]) for row in session.query(_WAITING)[0])
