"""What the appliers of a replica do."""

import re
from datetime import timedelta
from typing import Final

from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.session import (
    Applier,
)
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.mysql.replication_status import (
    rescue_channel_from_rows,
)
from services.shared.topology.channel import AFTER_OTHER_WORKER, ReplicationChannel

_MYSQL_APPLIERS: Final = (
    "SELECT PROCESSLIST_ID AS id, PROCESSLIST_STATE AS state FROM performance_schema.threads"
    " WHERE NAME REGEXP '^thread/sql/(replica|slave)_(sql|worker)$'"
)
_MARIADB_APPLIERS: Final = (
    "SELECT ID AS id, STATE AS state FROM information_schema.processlist WHERE COMMAND IN ('Slave_SQL', 'Slave_worker')"
)
_SYSTEM_THREADS: Final = (
    "SELECT ID AS id, STATE AS state FROM information_schema.processlist"
    " WHERE USER = 'system user' AND STATE NOT REGEXP 'source|master'"
)
"""MySQL without the Performance Schema: only its states, which name the source, tell an IO thread from an applier."""
_ROW_LOCK_WAITS: Final = (
    "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
)
_NOT_EXECUTING: Final = re.compile(r"waiting|relay log", re.IGNORECASE)
"""Thread states of an applier that waits for a lock, for disk space or for events. That of a row lock is not shown."""
_CHANGED_ROWS: Final = "SELECT trx_mysql_thread_id AS id, trx_rows_modified AS count FROM information_schema.innodb_trx"
_IDLE: Final = (
    "SELECT 1 FROM performance_schema.replication_applier_status_by_coordinator c"
    " WHERE c.SERVICE_STATE = 'ON' AND c.PROCESSING_TRANSACTION = '' AND c.CHANNEL_NAME = {channel}"
    " AND NOT EXISTS (SELECT 1 FROM performance_schema.replication_applier_status_by_worker w"
    " WHERE w.CHANNEL_NAME = c.CHANNEL_NAME AND w.APPLYING_TRANSACTION <> '')"
)
_WAITING_APPLIERS: Final = (
    "SELECT c.CHANNEL_NAME AS channel, t.PROCESSLIST_ID AS id, a.LAST_PROCESSED_TRANSACTION = '' AS alone,"
    " EXISTS (SELECT 1 FROM performance_schema.replication_applier_status_by_worker w"
    " WHERE w.CHANNEL_NAME = c.CHANNEL_NAME AND w.APPLYING_TRANSACTION <> ''"
    " AND w.APPLYING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP <> c.QUEUEING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP)"
    " AS busy"
    " FROM performance_schema.replication_connection_status c"
    " JOIN performance_schema.replication_applier_status_by_coordinator a USING (CHANNEL_NAME)"
    " JOIN {threads}"
    " WHERE c.SERVICE_STATE <> 'ON' AND c.QUEUEING_TRANSACTION <> ''"
    " AND a.PROCESSING_TRANSACTION = c.QUEUEING_TRANSACTION"
    " AND a.PROCESSING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP = c.QUEUEING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP"
    " AND c.LAST_QUEUED_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP <> c.QUEUEING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP"
)
"""MySQL: coordinators of appliers that wait for the rest of a transaction.

Without GTID all transactions have the name `ANONYMOUS`, and are distinguished by their commit time on the source. Two
consecutive ones may have the same microsecond; these are not taken for a half transaction. `alone`: the applier has
found nothing else since its start. `busy`: a worker is still applying an earlier transaction.

"""
_COORDINATORS: Final = (
    "SELECT a.CHANNEL_NAME AS channel, t.PROCESSLIST_ID AS id"
    " FROM performance_schema.replication_applier_status_by_coordinator a"
    " JOIN {threads}"
    " JOIN performance_schema.replication_connection_status c USING (CHANNEL_NAME) WHERE c.SERVICE_STATE <> 'ON'"
)
"""MySQL 5.7 does not show what an applier waits for. Only parallel appliers block a stop, and have a coordinator."""
_COORDINATOR_THREADS: Final = "performance_schema.threads t ON t.THREAD_ID = a.THREAD_ID"
_ONLY_COORDINATOR: Final = (
    "(SELECT ID AS PROCESSLIST_ID FROM information_schema.processlist"
    " WHERE USER = 'system user' AND STATE LIKE '%has read all relay log%') t ON a.SERVICE_STATE = 'ON'"
    " AND (SELECT COUNT(*) FROM performance_schema.replication_applier_status WHERE SERVICE_STATE = 'ON') = 1"
)
"""Without the Performance Schema, the thread of a channel is known only if no other channel has an applier."""
HALF_TRANSACTIONS: Final = (
    "SELECT 1 FROM performance_schema.replication_connection_status WHERE QUEUEING_TRANSACTION <> ''"
)
_HAS_WORKERS: Final = "SELECT 1 FROM DUAL WHERE @@GLOBAL.slave_parallel_threads > 0"
_BUSY_WORKERS: Final = (
    "SELECT 1 FROM information_schema.processlist"
    " WHERE COMMAND = 'Slave_worker' AND NOT STATE <=> 'Waiting for work from SQL thread'"
)
_HAS_READ_ALL: Final = "has read all relay log"
"""No server has a state number for this. An applier without workers has then applied everything it read."""
_AWAITS_WORKERS: Final = (
    "SELECT 1 FROM performance_schema.replication_applier_status_by_coordinator c WHERE c.CHANNEL_NAME = {channel}"
    " AND (c.PROCESSING_TRANSACTION <> '' OR c.LAST_PROCESSED_TRANSACTION <> '' AND NOT EXISTS ("
    "SELECT 1 FROM performance_schema.replication_applier_status_by_worker w WHERE w.CHANNEL_NAME = c.CHANNEL_NAME AND"
    " w.LAST_APPLIED_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP = c.LAST_PROCESSED_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP))"
)
"""MySQL: no worker has applied the last transaction of the coordinator. Once one has, a stop completes all others."""
_IS_PARALLEL: Final = (
    "SELECT 1 FROM DUAL WHERE @@GLOBAL.slave_parallel_workers > 0"
    " OR EXISTS (SELECT 1 FROM performance_schema.replication_applier_status_by_coordinator)"
)
"""MySQL 5.7 does not show whether workers have finished. A change of the variable takes effect at the next start."""
_FAILED: Final = (
    "SELECT {column} AS gtid FROM performance_schema.replication_applier_status_by_worker"  # noqa: S608
    f" WHERE LAST_ERROR_NUMBER NOT IN {(0, *sorted(AFTER_OTHER_WORKER))} AND CHANNEL_NAME = {{channel}}"
    " ORDER BY WORKER_ID"
)
"""The transactions that have stopped an applier, without those that only waited for their turn to commit."""


def _select_appliers(dialect: Dialect) -> str:
    if dialect.mariadb:
        return _MARIADB_APPLIERS
    return _MYSQL_APPLIERS if dialect.lists_threads else _SYSTEM_THREADS


def applier_activity(session: SqlSession) -> str:
    """Return the state of an applier thread that executes, such as `altering table`; empty if none is known to."""
    try:
        appliers, waits = session.query(_select_appliers(session.dialect), _ROW_LOCK_WAITS)
    except PrivilegeMissing, StatementFailed:
        return ""
    blocked = {row["id"] for row in waits}
    states = (str(row["state"]) for row in appliers if row["state"] and row["id"] not in blocked)
    return next((state for state in states if not _NOT_EXECUTING.search(state)), "")


def uncommitted_applier_rows(session: SqlSession) -> int:
    """Return how many rows the appliers have changed in their open transactions.

    Global counters would not do: on MySQL 5.7, the temporary tables of primacy's own queries raise them.
    """
    try:
        appliers, transactions = session.query(_select_appliers(session.dialect), _CHANGED_ROWS)
    except PrivilegeMissing, StatementFailed:
        return 0
    ids = {row["id"] for row in appliers}
    return sum(int(row["count"]) for row in transactions if row["id"] in ids)


def has_read_all(session: SqlSession, channel: str) -> bool:
    if session.dialect.names_transactions:
        return _has_read_all(session, channel, _AWAITS_WORKERS.format(channel=literal(channel)))
    return _has_read_all(session, channel, _HAS_WORKERS if session.dialect.mariadb else _IS_PARALLEL)


def _has_read_all(session: SqlSession, channel: str, select_busy_workers: str) -> bool:
    channels, may_apply = session.query(session.dialect.show_replication_status, select_busy_workers)
    (status,) = (row for row in channels if row.get("Channel_Name", row.get("Connection_name")) == channel)
    state = status.get("Replica_SQL_Running_State", status.get("Slave_SQL_Running_State"))
    return _HAS_READ_ALL in str(state) and not may_apply


def failed_transaction(session: SqlSession, channel: str) -> str:
    dialect = session.dialect
    if dialect.mariadb:  # Its table has no such column.
        return ""
    column = "APPLYING_TRANSACTION" if dialect.names_transactions else "LAST_SEEN_TRANSACTION"
    try:
        rows = session.query(_FAILED.format(column=column, channel=literal(channel)))[0]
    except PrivilegeMissing, StatementFailed:
        return ""
    return str(rows[0]["gtid"]) if rows else ""


def rescue_channel(session: SqlSession) -> ReplicationChannel | None:
    return rescue_channel_from_rows(session.query(session.dialect.show_replication_status)[0])


def wait_for_gtids(session: SqlSession, gtid_set: str, within: timedelta) -> bool:
    wait = session.dialect.wait_for_gtids(gtid_set, within)
    return any(row.get("done") == 0 for row in session.query(wait.sql(), within=timedelta(seconds=3))[0])


def is_applier_idle(session: SqlSession, channel: str) -> bool:
    if session.dialect.mariadb:
        return _has_read_all(session, channel, _BUSY_WORKERS)
    return bool(session.query(_IDLE.format(channel=literal(channel)))[0])


def waiting_appliers(session: SqlSession) -> list[Applier]:
    rows = session.query(select_waiting_appliers(session.dialect))[0]
    return [Applier(int(row["id"]), str(row["channel"]), bool(row.get("alone")), bool(row.get("busy"))) for row in rows]


def select_waiting_appliers(dialect: Dialect) -> str:
    select = _WAITING_APPLIERS if dialect.names_transactions else _COORDINATORS
    return select.format(threads=_COORDINATOR_THREADS if dialect.lists_threads else _ONLY_COORDINATOR)


def has_half_transaction(session: SqlSession) -> bool:
    return bool(session.query(HALF_TRANSACTIONS)[0])
