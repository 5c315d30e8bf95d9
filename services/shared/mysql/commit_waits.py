"""Reads what the writing sessions of a server wait for, with statements that need neither its disk nor its binary log.

`information_schema.processlist` is copied into a temporary table on disk, so it hangs on a frozen one.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from services.shared.mysql.dialect import Dialect
from services.shared.mysql.results import Row
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.server import Flavor, WaitCause

BACKUP_LOCK: Final = "Waiting for backup lock"
"""MariaDB's state under a global read lock. On MySQL only DDL has it."""

MIN_WAIT_S: Final = 2
_STATES: Final = {  # Commits queue behind one that waits for a replica or for space, so the first match is the cause.
    WaitCause.SEMI_SYNC: ("Waiting for semi-sync",),
    WaitCause.DISK_FULL: ("Waiting for disk space", "Waiting for someone to free space"),
    WaitCause.STORAGE: ("waiting for handler commit", "Commit", "Writing to binlog", "query end"),
    WaitCause.LOCK: ("Waiting for global read lock", "Waiting for commit lock", BACKUP_LOCK),
    WaitCause.UNKNOWN: ("update", "updating", "Update", "Updating"),
}
TABLE_FLUSH: Final = "Waiting for table flush"
"""A `FLUSH TABLES` waits for a long query. Readers and the flush itself have this state too, and do not count."""
_CHANGE_OF_ROWS: Final = re.compile(
    r"\s*(?>/\*.*?\*/\s*)*(INSERT|UPDATE|DELETE|REPLACE|LOAD)\b", re.IGNORECASE | re.DOTALL
)
"""The group is atomic: otherwise each comment of a client's statement doubles the time of a failing match."""
TABLE_LOCKS: Final = ("Waiting for table metadata lock", "Waiting for table level lock")
_READ_OF_ROWS: Final = re.compile(r"\s*(?>/\*.*?\*/\s*)*(SELECT|WITH)\b", re.IGNORECASE | re.DOTALL)
"""Most transactions begin with a read, and a table lock that stops reads also stops writes."""
_IDLE_COMMANDS: Final = ("Sleep", "Daemon")
"""Such threads can keep the state of their last statement."""
_SELECT_THREADS: Final = (
    "SELECT PROCESSLIST_ID AS Id, PROCESSLIST_USER AS User, PROCESSLIST_COMMAND AS Command, PROCESSLIST_TIME AS Time,"
    " PROCESSLIST_STATE AS State, CONVERT(LEFT(PROCESSLIST_INFO, 100) USING ascii) AS Info"
    " FROM performance_schema.threads WHERE PROCESSLIST_ID <> CONNECTION_ID()"
    " AND PROCESSLIST_COMMAND IN ('Query', 'Prepare', 'Execute', 'Killed')"
    " AND NOT PROCESSLIST_STATE <=> 'Waiting for backup lock'"
)


def committed_position(status: Mapping[str, str]) -> BinlogPosition | None:
    """Return the end of the last commit that has passed MariaDB's semi-sync wait; None if the server reports none.

    For example, the binary log ends at offset 994, and three commits wait: the result is 379, where the first one
    begins. `status` has the status variables by lower-case name, read outside a transaction.
    """
    file, offset = status.get("binlog_snapshot_file", ""), status.get("binlog_snapshot_position", "")
    return BinlogPosition(file, int(offset)) if file and offset.isdecimal() and len(offset) < 20 else None


def select_sessions(dialect: Dialect) -> str:
    """Return a statement that lists at least the sessions that execute a statement."""
    return _SELECT_THREADS if dialect.lists_threads else "SHOW PROCESSLIST"


def active(sessions: Sequence[Row]) -> list[Row]:
    return [session for session in sessions if session["Command"] not in _IDLE_COMMANDS]


def waits_for_replica(session: Row) -> bool:
    return _cause_of(session) is WaitCause.SEMI_SYNC


def _cause_of(session: Row) -> WaitCause | None:
    """Return the cause that the state of a session stands for; `UNKNOWN` for a change of rows in any other state."""
    state, statement = str(session["State"]), str(session.get("Info"))
    for cause, states in _STATES.items():
        if state.startswith(states):
            return cause
    if _CHANGE_OF_ROWS.match(statement):
        return WaitCause.LOCK if state in (TABLE_FLUSH, *TABLE_LOCKS) else WaitCause.UNKNOWN
    return WaitCause.LOCK if state in TABLE_LOCKS and _READ_OF_ROWS.match(statement) else None


def list_waiting(sessions: Sequence[Row], cause: WaitCause) -> list[Row]:
    return [session for session in sessions if _cause_of(session) is cause]


def format_ids(sessions: Sequence[Row]) -> str:
    return ", ".join(str(int(session["Id"])) for session in sessions)


def list_slow(sessions: Sequence[Row]) -> list[Row]:
    return [session for session in active(sessions) if int(session["Time"] or 0) >= MIN_WAIT_S]


def wait_cause(flavor: Flavor | None, sessions: Sequence[Row], *, log_locked: bool) -> WaitCause | None:
    """Return what writes wait for; `STORAGE` stands for any long commit, `UNKNOWN` for a long change of rows.

    Args:
        log_locked: The binary log is locked. Without this or a waiting commit, a lack of space may concern only the
            temporary file of a query.
    """
    slow = [session for session in list_slow(sessions) if flavor is Flavor.MARIADB or session["State"] != BACKUP_LOCK]
    if not slow:
        return None
    causes = [cause for cause in _STATES if list_waiting(slow, cause)]
    blocks_commits = log_locked or WaitCause.STORAGE in causes
    return next((cause for cause in causes if cause is not WaitCause.DISK_FULL or blocks_commits), None)


def select_disk_activity(dialect: Dialect, sessions: Sequence[Row]) -> str:
    """Return the statement for one row about the disk.

    Its columns:

    - `written`: a counter of writes.
    - `row_count`: the size of the largest waiting transaction.
    - `pending`: whether InnoDB is in a write of its redo log or of a row. Neither a scan nor a wait for a lock is
      pending. MariaDB does not report writes of the redo log, and on a frozen disk it may hang as it opens the table.
    - `row_locked`: whether every long change of rows waits for a row lock.
    - `change_count`: the number of long changes of rows.
    """
    schema = "information_schema" if dialect.mariadb else "performance_schema"
    status = f"SELECT SUM(VARIABLE_VALUE) FROM {schema}.global_status WHERE VARIABLE_NAME IN"  # noqa: S608
    written = f"({status} ('Innodb_data_written', 'Innodb_data_fsyncs', 'Binlog_bytes_written'))"
    if dialect.lists_threads:
        written += (
            " + (SELECT SUM_NUMBER_OF_BYTES_WRITE FROM performance_schema.file_summary_by_event_name"
            " WHERE EVENT_NAME = 'wait/io/file/sql/binlog')"
        )
    changing = list_waiting(list_slow(sessions), WaitCause.UNKNOWN)
    in_row = "trx_state = 'RUNNING' AND trx_operation_state IN ('inserting', 'updating or deleting')"
    pending = f"({status} ('Innodb_os_log_pending_writes', 'Innodb_os_log_pending_fsyncs')) > 0"
    pending += f" OR {_of_transactions(f'MAX({in_row})', changing)}"
    if dialect.mariadb and any(session["State"] == "Opening tables" for session in changing):
        pending = "1"
    row_locked = _of_transactions(f"SUM(trx_state = 'LOCK WAIT') = {len(changing)}", changing)
    row_count = _of_transactions("MAX(trx_rows_modified)", [*list_waiting(sessions, WaitCause.STORAGE), *changing])
    counts = f"{row_count} AS row_count, {len(changing)} AS change_count"
    return f"SELECT {written} AS written, {pending} AS pending, {row_locked} AS row_locked, {counts}"


def _of_transactions(aggregate: str, sessions: Sequence[Row]) -> str:
    ids = format_ids(sessions)
    select = f"SELECT {aggregate} FROM information_schema.innodb_trx WHERE trx_mysql_thread_id IN ({ids})"  # noqa: S608
    return f"({select})" if ids else "0"
