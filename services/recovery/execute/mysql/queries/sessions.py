"""The sessions on a server, and their transactions."""

import re
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Final

from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.session import (
    ApplicationSession,
    Client,
    OpenWrite,
)
from services.shared.mysql import application_sessions, commit_waits
from services.shared.mysql.errors import StatementFailed
from services.shared.mysql.results import Row

_KEPT_USERS: Final = ("system user", "event_scheduler", "mysql.session", "mysql.infoschema", "mysql.sys")
_SESSIONS: Final = (
    "SELECT ID AS id, USER AS user, COMMAND AS command, STATE AS state,"
    " SUBSTRING_INDEX(CURRENT_USER(), '@', 1) AS me, CONNECTION_ID() AS mine FROM "
)
_QUEUED: Final = "Waiting for global read lock"
_LOCKING: Final = (_QUEUED, "Waiting for table flush", "Waiting for commit lock")
_UNCOMMITTED: Final = "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_rows_modified > 0"
_WRITING: Final = (
    "SELECT trx_mysql_thread_id AS id, trx_rows_modified AS row_count, COALESCE(TIMESTAMPDIFF(SECOND,"
    " CONVERT_TZ(trx_started, 'SYSTEM', @@SESSION.time_zone), NOW()), 0) AS age_s"
    " FROM information_schema.innodb_trx WHERE trx_mysql_thread_id > 0"
)
_CHANGING: Final = (
    "SELECT trx_id AS id, trx_mysql_thread_id AS session FROM information_schema.innodb_trx"
    " WHERE trx_rows_modified > 0 AND trx_state = 'RUNNING'"
)
_XA_PREPARES: Final = "SHOW GLOBAL STATUS LIKE 'Com_xa_prepare'"
_RUNNING: Final = (
    "SELECT ID AS id, TIME AS age_s, HEX(LEFT(INFO, 500)) AS beginning FROM {processlist}"
    " WHERE COMMAND IN ('Query', 'Execute') AND TIME >= 1 AND COALESCE(STATE, '') NOT LIKE 'Waiting%'"
)
"""A statement may contain bytes of any character set."""
_WRITE: Final = re.compile(
    rb"(?:\s|/\*.*?\*/)*+(?:(?P<definition>ALTER|CREATE|DROP|OPTIMIZE|REPAIR|TRUNCATE)|DELETE|INSERT|LOAD|REPLACE|UPDATE)\b",
    re.IGNORECASE | re.DOTALL,
)


def clients(session: SqlSession, *, stalled: bool = False) -> list[Client]:
    if stalled:  # The table may need a temporary file.
        own = {"me": session.user, "mine": session.connection_id}
        rows: Sequence[Row] = [
            {name.lower(): value for name, value in row.items()} | own for row in session.query("SHOW PROCESSLIST")[0]
        ]
    else:
        rows = session.query(f"{_SESSIONS}{session.dialect.processlist}")[0]
    _require_own_session(session, rows)
    return [_client(row) for row in rows if row["id"] != row["mine"]]


def _require_own_session(session: SqlSession, rows: Sequence[Row]) -> None:
    """Raise `StatementFailed` for a process list that lacks the session which has read it: it may lack any other."""
    if not any(row["id"] == session.connection_id for row in rows):
        problem = "its process list is incomplete: check the variables that begin with performance_schema"
        raise StatementFailed(str(session.key), 0, problem)


def _client(row: Row) -> Client:
    is_kept = row["user"] in (*_KEPT_USERS, row["me"]) or str(row["command"]).startswith(("Binlog Dump", "Daemon"))
    return Client(
        int(row["id"]),
        str(row["user"]),
        is_application=not is_kept,
        is_own=row["user"] == row["me"],
        is_idle=row["command"] == "Sleep",
        is_queued=row["state"] == _QUEUED,
        awaits_lock=row["state"] in (*_LOCKING, commit_waits.BACKUP_LOCK),
        is_receiver=row["command"] == "Slave_IO",
    )


def application_activity(session: SqlSession) -> list[ApplicationSession]:
    # Transactions are read last, so they are current for each session whose activity is still the same later.
    rows, (status,), *others = session.query(
        application_sessions.select_sessions(session.dialect),
        application_sessions.INNODB_STATUS,
        *([application_sessions.MYSQL_BUSY] if session.dialect.lists_threads else []),
    )
    _require_own_session(session, rows)
    transactions = application_sessions.in_transaction(str(status["Status"]))
    busy = {int(row["id"]) for result in others for row in result} | (transactions or set())
    return [
        ApplicationSession(
            client.id,
            int(row["activity"] or 0),
            is_busy=not client.is_idle or transactions is None or client.id in busy,
            age=timedelta(seconds=int(row["age_s"] or 0)),
            closes_itself=row["holder"] is not None,
            has_pinged=bool(row["has_pinged"]),
            # MySQL counts the seconds that have begun, so 1 may be a millisecond.
            min_lifetime=timedelta(seconds=max(int(row["age_s"] or 0) - 1, 0), milliseconds=int(row["idle_ms"] or 0)),
        )
        for row in rows
        if (client := _client(row)).is_application and client.user != session.credentials.reader_user
    ]


def uncommitted(session: SqlSession) -> set[int]:
    return {int(row["id"]) for row in session.query(_UNCOMMITTED)[0]}


def open_transactions(session: SqlSession) -> list[application_sessions.OpenTransaction]:
    # `XA RECOVER` would need a further privilege.
    ((status,),) = session.query(application_sessions.INNODB_STATUS)
    if (transactions := application_sessions.parse_open_transactions(str(status["Status"]))) is not None:
        return transactions
    # This table does not show the state, so any transaction may be prepared.
    return [
        application_sessions.OpenTransaction(int(row["id"]), is_prepared=True, has_session=bool(int(row["session"])))
        for row in session.query(_CHANGING)[0]
    ]


def count_xa_prepares(session: SqlSession) -> int:
    return sum(int(row["Value"]) for row in session.query(_XA_PREPARES)[0])


def open_writes(session: SqlSession) -> list[OpenWrite]:
    transactions, statements = session.query(_WRITING, _RUNNING.format(processlist=session.dialect.processlist))
    writes = {
        int(row["id"]): OpenWrite(int(row["id"]), timedelta(seconds=int(row["age_s"])), int(row["row_count"]))
        for row in transactions
    }
    for row in statements:
        write, number = _WRITE.match(bytes.fromhex(str(row["beginning"] or ""))), int(row["id"])
        if write and (write["definition"] or number not in writes):
            writes[number] = OpenWrite(number, timedelta(seconds=int(row["age_s"])), is_transactional=False)
    return [write for write in writes.values() if write.row_count or not write.is_transactional]


def has_threads(session: SqlSession, connection_ids: Collection[int]) -> bool:
    dialect, ids = session.dialect, ", ".join(map(str, connection_ids))
    table, column = dialect.processlist, "ID"
    if dialect.lists_threads:
        table, column = "performance_schema.threads", "PROCESSLIST_ID"
    return bool(session.query(f"SELECT 1 FROM {table} WHERE {column} IN ({ids})")[0])  # noqa: S608
