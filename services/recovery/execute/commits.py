"""Checks that applications can commit on a primary, and removes what prevents it. Runs in a thread.

`read_only = OFF` is not enough. A server may reject all applications (`offline_mode`), allow no writing transactions
(`transaction_read_only`), or use data files that are read-only (`innodb_read_only`). A backup may hold the global read
lock: then every commit waits, and so does the applier. A dump may lock tables, and a report rows. No check writes to
the binary log, because it would then wait for semi-synchronous replicas that are not re-pointed yet.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.recovery.core.operations import AllowWriteTransactions, KillSessions, Operations, SetOfflineMode
from services.recovery.execute.queries import lock_keeper, read_semi_sync
from services.recovery.execute.session import FencedSession
from services.recovery.execute.steps import (
    LOCK_WAIT_TIMEOUT,
    AnyWork,
    StepFailed,
    application_sessions,
    end_application_sessions,
)
from services.recovery.execute.waiting import polls
from services.shared.mysql.dialect import identifier
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.topology.instance import Instance

_LOCK_HOLDERS: Final = (
    "SELECT DISTINCT threads.PROCESSLIST_ID AS id FROM performance_schema.metadata_locks AS locks"
    " JOIN performance_schema.threads AS threads ON threads.THREAD_ID = locks.OWNER_THREAD_ID"
    " WHERE locks.OBJECT_TYPE IN ('GLOBAL', 'COMMIT') AND locks.LOCK_TYPE = 'SHARED'"
    " AND threads.PROCESSLIST_ID <> CONNECTION_ID()"
)
_TABLE_LOCKERS: Final = (
    "SELECT DISTINCT threads.PROCESSLIST_ID AS id FROM performance_schema.table_handles AS handles"
    " JOIN performance_schema.threads AS threads ON threads.THREAD_ID = handles.OWNER_THREAD_ID"
    " LEFT JOIN performance_schema.events_statements_current AS statements"
    " ON statements.THREAD_ID = threads.THREAD_ID AND statements.NESTING_EVENT_LEVEL = 0"
    " WHERE handles.EXTERNAL_LOCK IS NOT NULL AND threads.NAME NOT REGEXP '^thread/sql/(replica|slave)_'"
    " AND (threads.PROCESSLIST_COMMAND = 'Sleep' OR statements.EVENT_ID > handles.OWNER_EVENT_ID)"
)
"""Sessions with a table that an earlier statement has locked. The metadata lock of mysqldump's `LOCK TABLES … READ
LOCAL` is that of any query."""
_ROW_LOCKERS: Final = "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_rows_locked > 0"
_MAY_LOCK: Final = (
    "SELECT DISTINCT GRANTEE AS account FROM information_schema.user_privileges"
    " WHERE PRIVILEGE_TYPE IN ('RELOAD', 'SUPER')"
)
"""Both `FLUSH TABLES WITH READ LOCK` and `BACKUP STAGE` need RELOAD: backup accounts have it, applications do not."""
_LOCK_PROBE: Final = "SET STATEMENT lock_wait_timeout = 0 FOR SELECT 1 FROM {table} LIMIT 0 FOR UPDATE"
"""MariaDB does not show which session holds a lock. This fails under `FLUSH TABLES WITH READ LOCK`, under a lock on
the table and, if the table is not transactional, under `BACKUP STAGE BLOCK_COMMIT`."""
_NOT_TRANSACTIONAL: Final = "mysql.help_topic"
_MOST_TABLES: Final = 100
"""A dump locks all tables of a database, so a part of those in use shows it."""


def why_no_commits(session: FencedSession, within: timedelta) -> str:
    """Wait until applications can commit on a primary; return why they cannot, or nothing."""
    problem = ""
    for _ in polls(within):
        if not (problem := _obstacle(session)):
            break
    return problem


def _obstacle(session: FencedSession) -> str:
    if variables := _refusing_variables(session):
        return f"{variables[0]} is on"
    if _is_locked(session):
        return "a session holds the global read lock"
    semi_sync = read_semi_sync(session, Instance(session.key)).semi_sync
    if semi_sync.lacks_replicas and semi_sync.source_status is not False:
        return f"acknowledging replicas: {semi_sync.clients}; commits wait for {semi_sync.wait_for_replica_count or 1}"
    return ""


def admit_writes(work: AnyWork, then: Operations = ()) -> None:
    """Remove what keeps applications from committing, or raise `StepFailed`; `then`: what the caller sends next."""
    variables = _refusing_variables(work.session)
    for name in ("read_only", "innodb_read_only"):
        if name in variables:
            raise StepFailed(f"it is still read-only: {name} is on", then)
    if work.session.dialect.transaction_read_only_variable in variables:
        work.send_all((AllowWriteTransactions(), KillSessions()), then)  # Existing sessions keep the old value.
    if "offline_mode" in variables:
        work.send_all((SetOfflineMode(False),), then)
    if problem := release_read_lock(work):
        raise StepFailed(problem, then)


def _refusing_variables(session: FencedSession) -> list[str]:
    """Return the variables that are on and refuse the writes of applications."""
    names = ["read_only", session.dialect.transaction_read_only_variable, "innodb_read_only"]
    names += [] if session.dialect.mariadb else ["offline_mode"]
    row = session.query(f"SELECT {', '.join(f'@@GLOBAL.{name} AS {name}' for name in names)}")[0][0]
    return [name for name in names if str(row[name]) not in ("0", "OFF")]


def release_locks(work: AnyWork) -> str:
    """Kill the sessions of a read-only server whose locks would make writes wait; return why one still does, if any.

    On a writable server, locks on tables and rows may be those of the application itself.
    """
    if lockers := {int(row["id"]) for row in work.session.query(_ROW_LOCKERS)[0]}:
        for row in application_sessions(work):
            if row["id"] in lockers:
                work.session.kill(int(row["id"]), work.guard)
    return release_read_lock(work, tables=True)


def release_read_lock(work: AnyWork, *, tables: bool = False) -> str:
    """Kill the sessions that block all commits: a backup can be repeated. Return why one still does, if any.

    Args:
        tables: Also those that have locked tables.
    """
    held = "holds the global read lock" + (" or locks tables" if tables else "") + ", and no transaction can commit"
    if work.session.dialect.mariadb:
        return "" if _release_on_mariadb(work, tables) else f"a session {held}"
    holders: list[int] = []
    for _ in polls(work.limits.freeze):
        if not (holders := _lock_holders(work.session, tables)):
            return ""
        for holder in holders:
            work.session.kill(holder, work.guard)
    return f"session {holders[0]} {held}: primacy's account needs SYSTEM_USER to end it"


def _release_on_mariadb(work: AnyWork, tables: bool) -> bool:
    """Kill the sessions that may hold a lock, backup accounts first; return whether there is none any more.

    They get a moment before: `mariadb-backup` blocks commits only briefly, and `mariadb-dump` releases the lock when
    its transaction has begun.
    """
    if not _is_locked(work.session, tables):
        return True
    if (keeper := lock_keeper(work.session)) is not None:
        work.session.kill(keeper, work.guard)
    if _await_unlocked(work, tables):
        return True
    accounts = {str(row["account"]).split("'")[1] for row in work.session.query(_MAY_LOCK)[0]}
    for row in application_sessions(work):
        if row["user"] in accounts:
            work.session.kill(int(row["id"]), work.guard)
    if not _await_unlocked(work, tables):
        end_application_sessions(work)
    return _await_unlocked(work, tables)


def _await_unlocked(work: AnyWork, tables: bool) -> bool:
    return any(not _is_locked(work.session, tables) for _ in polls(work.limits.freeze))


def _is_locked(session: FencedSession, tables: bool = False) -> bool:
    if not session.dialect.mariadb:
        return bool(_lock_holders(session, tables))
    probed = [_NOT_TRANSACTIONAL]
    for row in session.query("SHOW OPEN TABLES WHERE In_use > 0")[0] if tables else ():
        with suppress(ValueError):
            probed.append(f"{identifier(str(row['Database']))}.{identifier(str(row['Table']))}")
    try:
        session.query(*(_LOCK_PROBE.format(table=table) for table in probed[:_MOST_TABLES]))
    except (PrivilegeMissing, StatementFailed) as error:
        return error.number == LOCK_WAIT_TIMEOUT
    return False


def _lock_holders(session: FencedSession, tables: bool) -> list[int]:
    """Return the sessions of a MySQL server that hold a lock or wait for it, which blocks writes too."""
    try:
        results = session.query(_LOCK_HOLDERS, *([_TABLE_LOCKERS] if tables else []))
        return [int(row["id"]) for rows in results for row in rows]
    except (PrivilegeMissing, StatementFailed):  # MySQL 5.7 may not have this table.
        return []
