"""Finds the session at the head of a queue of writes that wait for a lock, for an operator to kill."""

import re
from collections.abc import Sequence
from typing import Final

from services.shared.mysql.commit_waits import TABLE_FLUSH, TABLE_LOCKS, active, format_ids, list_slow, list_waiting
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.results import Row
from services.shared.topology.server import WaitCause

_HOLDER: Final = (
    "SELECT PROCESSLIST_ID AS id, PROCESSLIST_USER AS user, PROCESSLIST_TIME AS age_s"
    " FROM performance_schema.metadata_locks JOIN performance_schema.threads ON THREAD_ID = OWNER_THREAD_ID"
    " WHERE LOCK_STATUS = 'GRANTED' AND PROCESSLIST_USER IS NOT NULL"
    " AND IFNULL(PROCESSLIST_STATE, '') NOT REGEXP '^Waiting for (table|global|commit)'"
    " AND {holds} ORDER BY {first} DESC, age_s DESC LIMIT 1"
)
_HAS_OPEN_TABLE: Final = (
    "OBJECT_TYPE = 'TABLE' AND OBJECT_SCHEMA <> 'performance_schema'"
    " AND (PROCESSLIST_COMMAND <> 'Sleep' OR LOCK_TYPE IN ('SHARED_READ_ONLY', 'SHARED_NO_READ_WRITE'))"
)
"""An idle transaction keeps its metadata locks, but only `LOCK TABLES` keeps a table open."""
_IS_FLUSHED_TABLE: Final = (
    "(OBJECT_SCHEMA, OBJECT_NAME) IN (SELECT OBJECT_SCHEMA, OBJECT_NAME FROM performance_schema.metadata_locks"  # noqa: S608
    " JOIN performance_schema.threads ON THREAD_ID = OWNER_THREAD_ID"
    f" WHERE PROCESSLIST_STATE = {literal(TABLE_FLUSH)})"
)
_IS_REQUESTED_TABLE: Final = (
    "OBJECT_TYPE = 'TABLE' AND (OBJECT_SCHEMA, OBJECT_NAME) IN"
    " (SELECT OBJECT_SCHEMA, OBJECT_NAME FROM performance_schema.metadata_locks WHERE LOCK_STATUS = 'PENDING')"
)
_EXCLUDES_WRITES: Final = "LOCK_TYPE IN ('SHARED_READ_ONLY', 'SHARED_NO_WRITE', 'SHARED_NO_READ_WRITE', 'EXCLUSIVE')"
_GLOBAL_REQUEST: Final = re.compile(r"\s*(FLUSH|BACKUP|SET GLOBAL read_only)\b", re.IGNORECASE)
_TABLE_REQUEST: Final = re.compile(
    r"\s*(?>/\*.*?\*/\s*)*(ALTER|CREATE|DROP|RENAME|TRUNCATE|OPTIMIZE|LOCK)\b", re.IGNORECASE | re.DOTALL
)


def select_blocker(dialect: Dialect, sessions: Sequence[Row]) -> str:
    """Return the statement for the blocking session: at most one row of `id`, `user` and `age_s`.

    It is empty if the server cannot show that session: without the Performance Schema, no metadata locks are listed.
    """
    queue = list_waiting(list_slow(sessions), WaitCause.LOCK)
    if not queue:  # No state shows a wait for a row lock.
        changes = list_waiting(list_slow(sessions), WaitCause.UNKNOWN)
        return _select_only_transaction(dialect, changes, "trx_rows_locked > 0") if changes else ""
    if all(session["State"] in TABLE_LOCKS for session in queue):
        return _select_table_blocker(dialect, sessions, queue)
    return _select_global_blocker(dialect, sessions)


def _select_global_blocker(dialect: Dialect, sessions: Sequence[Row]) -> str:
    """While a flush waits for a long statement, that statement is the blocker.

    On MySQL, writes to its tables keep waiting even after the flush was killed.
    """
    if dialect.lists_threads:
        if any(session["State"] == TABLE_FLUSH for session in sessions):
            return _HOLDER.format(holds=_HAS_OPEN_TABLE, first=_IS_FLUSHED_TABLE)
        return _HOLDER.format(holds="OBJECT_TYPE = 'GLOBAL'", first="LOCK_TYPE = 'SHARED'")
    if not any(_GLOBAL_REQUEST.match(str(session["Info"])) for session in list_waiting(sessions, WaitCause.LOCK)):
        return ""
    ids = format_ids(list_waiting(list_slow(sessions), WaitCause.UNKNOWN))
    return _select_oldest(dialect, f"ID IN ({ids})") if ids else ""


def _select_table_blocker(dialect: Dialect, sessions: Sequence[Row], queue: Sequence[Row]) -> str:
    """Example: a forgotten transaction has read a table, `ALTER TABLE` waits for it, and writes wait behind that.

    The transaction is the blocker. If the server lists no locks and several transactions are open, the blocker is the
    `ALTER TABLE`, because its end also releases the writes.
    """
    if dialect.lists_threads:
        return _HOLDER.format(holds=_IS_REQUESTED_TABLE, first=_EXCLUDES_WRITES)
    requests = [session for session in active(sessions) if _TABLE_REQUEST.match(str(session["Info"]))]
    pending = [session for session in requests if session["State"] in TABLE_LOCKS]
    if not pending:  # One that copies its table, or `LOCK TABLES`, which leaves no trace in the list.
        return _select_oldest(dialect, f"ID = {format_ids(requests)}") if len(requests) == 1 else ""
    request = max(pending, key=lambda session: int(session["Time"]))
    waiting = format_ids([session for session in sessions if session["State"] in TABLE_LOCKS])
    return _select_only_transaction(dialect, queue, f"trx_mysql_thread_id NOT IN ({waiting})", int(request["Id"]))


def _select_only_transaction(dialect: Dialect, queue: Sequence[Row], condition: str, otherwise: int = 0) -> str:
    """Select the session of the only transaction that is older than a queue, and waits for no row lock itself."""
    wait_s = max(int(session["Time"]) for session in queue)
    # InnoDB states the start in the system's time zone. Both times are in whole seconds.
    latest_start = f"CONVERT_TZ(NOW(), @@time_zone, 'SYSTEM') - INTERVAL {wait_s - 1} SECOND"
    only = (
        f"SELECT IF(COUNT(*) = 1, MIN(trx_mysql_thread_id), {otherwise}) FROM information_schema.innodb_trx"  # noqa: S608
        f" WHERE trx_state <> 'LOCK WAIT' AND trx_started <= {latest_start} AND {condition}"
    )
    return _select_oldest(dialect, f"ID = ({only})")


def _select_oldest(dialect: Dialect, condition: str) -> str:
    columns = "ID AS id, USER AS user, TIME AS age_s"
    return f"SELECT {columns} FROM {dialect.processlist} WHERE {condition} ORDER BY TIME DESC LIMIT 1"  # noqa: S608
