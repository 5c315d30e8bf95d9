"""The SQL that finds sessions between two transactions, and ends them without interrupting a statement. Pure.

`information_schema.innodb_trx` is of no use for this: its cache is renewed only after 100 ms without a reader.
"""

import math
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from services.shared.mysql.dialect import Dialect, literal

CLIENT_LOCK: Final = "primacy.client."
"""primacy's clients take a lock with this name and their connection ID. They close their connections themselves."""
INNODB_STATUS: Final = "SHOW ENGINE INNODB STATUS"
MYSQL_BUSY: Final = (
    "SELECT PROCESSLIST_ID AS id FROM performance_schema.threads WHERE PROCESSLIST_ID IS NOT NULL AND THREAD_ID IN ("
    "SELECT THREAD_ID FROM performance_schema.events_transactions_current WHERE STATE = 'ACTIVE' UNION"
    " SELECT OWNER_THREAD_ID FROM performance_schema.metadata_locks WHERE OBJECT_TYPE <> 'USER LEVEL LOCK')"
)
"""What InnoDB does not show: a transaction that has not used a table yet, and `LOCK TABLES`."""

_OF_LAST_COMMAND: Final = (
    "(SELECT COALESCE(MAX({}), 0) FROM performance_schema.events_statements_current AS statements"
    " WHERE statements.THREAD_ID = threads.THREAD_ID)"
)
_MYSQL_ACTIVITY: Final = _OF_LAST_COMMAND.format("EVENT_ID")
_MYSQL_HAS_PINGED: Final = _OF_LAST_COMMAND.format("EVENT_NAME = 'statement/com/Ping'")
_MYSQL_IDLE_MS: Final = (
    "(SELECT SUM_TIMER_WAIT DIV 1000000000"
    " FROM performance_schema.events_waits_summary_by_thread_by_event_name AS waits"
    " WHERE waits.THREAD_ID = threads.THREAD_ID AND EVENT_NAME = 'idle')"
)
"""The sum of a session's completed waits for a command. Neither flavor reports when a session has connected."""
_TRANSACTION: Final = re.compile(
    r"^---TRANSACTION [^\n]*ACTIVE[^\n]*\n(?:[^-][^\n]*\n){0,4}?(?:MySQL|MariaDB) thread id (\d+)", re.MULTILINE
)
_OPEN: Final = re.compile(r"^---TRANSACTION (\d+), ACTIVE( \(PREPARED\))?[^\n]*\n((?:[^-][^\n]*\n){0,5})", re.MULTILINE)
_TRUNCATED: Final = "... truncated..."
_MAX_SCANS: Final = 32
"""On a busy host, a session can begin a transaction while others are killed, so each is checked right before its own
kill. MariaDB scans all sessions for a check, so a large pool is checked in groups."""


class OpenTransaction(NamedTuple):
    """An InnoDB transaction with changes. An ordinary commit is prepared too, for a moment, and has a session."""

    id: int
    is_prepared: bool
    has_session: bool


def select_sessions(dialect: Dialect) -> str:
    """Return the query for all sessions. `activity` changes with each command that one receives, also with a ping.

    MySQL without the Performance Schema counts no commands, so the activity of its sessions is always 0.
    """
    if not dialect.lists_threads:
        prefix, table = "", "information_schema.processlist"
        activity, has_pinged, idle_ms = "QUERY_ID" if dialect.mariadb else "0", "0", "0"
    else:
        prefix, table = "PROCESSLIST_", "performance_schema.threads AS threads"
        activity, has_pinged, idle_ms = _MYSQL_ACTIVITY, _MYSQL_HAS_PINGED, _MYSQL_IDLE_MS
    return (
        f"SELECT {prefix}ID AS id, {prefix}USER AS user, {prefix}COMMAND AS command, {prefix}STATE AS state,"  # noqa: S608
        f" {prefix}TIME AS age_s, {activity} AS activity, {has_pinged} AS has_pinged, {idle_ms} AS idle_ms,"
        f" IS_USED_LOCK(CONCAT({literal(CLIENT_LOCK)}, {prefix}ID)) AS holder,"
        f" SUBSTRING_INDEX(CURRENT_USER(), '@', 1) AS me FROM {table}"
        # A thread that a statement has started, such as the receiver of acknowledgements, has a user but no ID.
        f" WHERE {prefix}USER IS NOT NULL AND {prefix}ID IS NOT NULL"
        # MySQL lists the threads of replication with the account that started them.
        + (" AND NAME NOT REGEXP '^thread/sql/(replica|slave)_'" if dialect.lists_threads else "")
    )


def in_transaction(innodb_status: str) -> set[int] | None:
    """Return the sessions with an open transaction; None if the server has shortened the list."""
    return None if _TRUNCATED in innodb_status else set(map(int, _TRANSACTION.findall(innodb_status)))


def parse_open_transactions(innodb_status: str) -> list[OpenTransaction] | None:
    """Return the transactions that have changed rows or are prepared; None if the list is not complete."""
    if _TRUNCATED in innodb_status or "END OF INNODB MONITOR OUTPUT" not in innodb_status:
        return None
    return [
        OpenTransaction(int(number), bool(prepared), has_session=" thread id " in details)
        for number, prepared, details in _OPEN.findall(innodb_status)
        if prepared or "undo log entries" in details
    ]


def kill_idle(dialect: Dialect, sessions: Sequence[tuple[int, int]]) -> tuple[str, ...]:
    """Return statements that kill sessions, given as ID and activity, unless their activity has changed.

    On MySQL, each session that is spared gives error 1094. Neither flavor can check and kill atomically, so a
    transaction that begins between the two fails.
    """
    if dialect.mariadb:
        size = math.ceil(len(sessions) / _MAX_SCANS) or 1
        return tuple(_kill_idle_on_mariadb(sessions[first : first + size]) for first in range(0, len(sessions), size))
    return tuple(
        statement
        for connection_id, activity in sessions
        for statement in (
            f"SET @kill = IF(EXISTS ({_select_if_idle(dialect, connection_id, activity)}), {connection_id:d}, 0)",
            "KILL @kill",
        )
    )


def _select_if_idle(dialect: Dialect, connection_id: int, activity: int) -> str:
    if dialect.hides_threads:
        return f"SELECT 1 FROM {dialect.processlist} WHERE ID = {connection_id:d} AND COMMAND = 'Sleep'"  # noqa: S608
    return (
        "SELECT 1 FROM performance_schema.threads AS threads"  # noqa: S608
        f" WHERE PROCESSLIST_ID = {connection_id:d} AND PROCESSLIST_COMMAND = 'Sleep'"
        " AND NOT EXISTS (SELECT 1 FROM performance_schema.events_transactions_current AS transactions"
        " WHERE transactions.THREAD_ID = threads.THREAD_ID AND transactions.STATE = 'ACTIVE')"
        f" AND {_MYSQL_ACTIVITY} = {activity:d}"
    )


def _kill_idle_on_mariadb(sessions: Sequence[tuple[int, int]]) -> str:
    pairs = ", ".join(f"({connection_id:d}, {activity:d})" for connection_id, activity in sessions)
    idle = f"SELECT id FROM information_schema.processlist WHERE command = 'Sleep' AND (id, query_id) IN ({pairs})"  # noqa: S608
    return (
        "BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR 1094 BEGIN END;"
        f" FOR found IN ({idle}) DO KILL SOFT found.id; END FOR; END"
    )
