"""The binary logs of a server: where they end, and what they show.

A read-only primary still writes to its binary log, for example when it is rotated or flushed. Replicas that stop before
and after such events have the same data.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.procedures.changes.context import ServerDetails
from services.recovery.execute.mysql.connection import SqlSession
from services.shared.mysql.binlog import listed_earlier_gtids
from services.shared.mysql.dialect import literal
from services.shared.mysql.errors import InvalidResponse, MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.mysql.own_writes import is_harmless
from services.shared.mysql.results import Row
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance

_MAX_EVENTS: Final = 1000
"""More events than this mean that the server was writable, or would take too long to check."""
_ENDS: Final = ("Rotate", "Stop")
"""The last event of a closed log."""
_BEGIN: Final = 4
"""Offset of the first event."""
_BINLOG_CACHES: Final = "SHOW GLOBAL STATUS LIKE 'Binlog%cache_use'"
_CACHE_COUNTERS: Final = ("binlog_cache_use", "binlog_stmt_cache_use")
_GTIDS: Final = (
    "SELECT @@GLOBAL.gtid_mode AS mode, @@server_uuid AS uuid, @@GLOBAL.gtid_owned AS owned,"
    " @@GLOBAL.gtid_executed AS executed"
)
"""A GTID is first owned and then executed, so this order misses none."""
_MAX_FILES: Final = 10
"""Each start and each rotation adds a file, and each file takes up to three round trips."""
_STOP_EVENT_BYTES: Final = (23, 19)
"""With a checksum, and without one."""
_ENCRYPTION_HEADER_BYTES: Final = 512
"""They count in the size of a file, but not in its positions."""
_NO_EVENT_THERE: Final = 1220
_MAX_LOG_HEADS: Final = 2000
_HEADS_AT_ONCE: Final = 50
_LOG_SCAN: Final = timedelta(minutes=2)
"""The server reads the file from its start, which may be a gigabyte."""


def end_of_log(session: SqlSession) -> BinlogPosition | None:
    rows = session.query(session.dialect.show_binary_log_status)[0]
    return BinlogPosition(str(rows[0]["File"]), int(rows[0]["Position"])) if rows else None


def changes_data(session: SqlSession, since: BinlogPosition, until: BinlogPosition) -> bool:
    """Return whether a server may have changed data between two positions; unreadable events count as changes."""
    if since == until:
        return False
    if not until.follows(since):
        return True  # The log was reset.
    try:
        files = [str(row["Log_name"]) for row in session.query("SHOW BINARY LOGS")[0]]
        if since.file not in files or until.file not in files:
            return True
        *closed, last = files[files.index(since.file) : files.index(until.file) + 1]
        if any(shows_change(_events(session, file, since)) for file in closed):
            return True
        return shows_change(_events(session, last, since), until.position)
    except MysqlError:
        return True


def _events(session: SqlSession, file: str, since: BinlogPosition) -> Sequence[Row]:
    begin = f" FROM {since.position:d}" if file == since.file else ""
    return session.query(f"SHOW BINLOG EVENTS IN {literal(file)}{begin} LIMIT {_MAX_EVENTS}")[0]


def shows_change(events: Sequence[Row], upto: int | None = None) -> bool:
    """Return whether events of one log may have changed data; missing events count as changes.

    Args:
        events: Rows of `SHOW BINLOG EVENTS`.
        upto: Offset at which the check ends; None: the end of a closed log.
    """
    affected = [row for row in events if upto is None or int(row["Pos"]) < upto]
    if len(affected) >= _MAX_EVENTS or not all(is_harmless(row) for row in affected):
        return True
    if upto is None:
        return not affected or affected[-1]["Event_type"] not in _ENDS
    return (int(affected[-1]["End_log_pos"]) if affected else _BEGIN) < upto


def wrote_since_start(session: SqlSession) -> bool | None:
    """Return whether the server has written transactions of its own since its start; None = not reported.

    Every transaction of a client uses one of two caches before it is written, and both are counted.
    """
    counted = session.query(_BINLOG_CACHES)[0]
    counts = [int(row["Value"]) for row in counted if row["Variable_name"].lower() in _CACHE_COUNTERS]
    return any(counts) if len(counts) == len(_CACHE_COUNTERS) else None


def was_shut_down(session: SqlSession, server: Instance) -> bool | None:
    """Return whether a server was shut down normally after its last own transaction; None = not known.

    A normal shutdown ends the binary log with a `Stop` event, and a crash does not.
    """
    try:
        files = session.query("SHOW BINARY LOGS")[0] if _has_own_beyond(server, "") else ()
        for file in reversed(files[-_MAX_FILES:]):
            if file is not files[-1] and _ends_with_stop(session, file):
                return True
            head = session.query(f"SHOW BINLOG EVENTS IN {literal(str(file['Log_name']))} LIMIT 3")[0]
            if (earlier := listed_earlier_gtids(head)) is not None and _has_own_beyond(server, earlier):
                return False
    except InvalidResponse:
        raise
    except PrivilegeMissing, StatementFailed:
        pass
    return None


def _has_own_beyond(server: Instance, earlier: str) -> bool:
    """Return whether a server has written a transaction after the GTID state at the head of a binary log."""
    if server.mariadb_gtid_state is None:
        own = MysqlGtidSet.parse(server.executed_gtid_set).only_uuids([server.server_uuid])
        return bool(own - MysqlGtidSet.parse(earlier))
    logged, before = newest_by_server(server.mariadb_gtid_state.binlog_state), newest_by_server(earlier)
    return any(origin[1] == server.server_id and number != before.get(origin) for origin, number in logged.items())


def _ends_with_stop(session: SqlSession, file: Row) -> bool:
    """Read only where that event would begin: a scan of a whole file takes longer than a fence may."""
    end = int(file["File_size"]) - (_ENCRYPTION_HEADER_BYTES if file.get("Encrypted") == "Yes" else 0)
    for size in _STOP_EVENT_BYTES:
        try:
            events = session.query(f"SHOW BINLOG EVENTS IN {literal(str(file['Log_name']))} FROM {end - size:d}")[0]
        except StatementFailed as error:
            if error.number != _NO_EVENT_THERE:
                raise
        else:
            if any(event["Event_type"] == "Stop" for event in events):
                return True
    return False


def list_binary_logs(session: SqlSession, *, with_gtids: bool) -> ServerDetails:
    """Return the binary logs. Only the oldest `_MAX_LOG_HEADS` get their GTIDs, so a purge ends there."""
    rows, (base,) = session.query("SHOW BINARY LOGS", "SELECT @@log_bin_basename AS name")
    names = [str(row["Log_name"]) for row in rows[: _MAX_LOG_HEADS if with_gtids else 0]]
    earlier: dict[str, str | None] = {}
    with suppress(PrivilegeMissing, StatementFailed):  # A file may have just expired.
        for start in range(0, len(names), _HEADS_AT_ONCE):
            batch = names[start : start + _HEADS_AT_ONCE]
            heads = session.query(*(f"SHOW BINLOG EVENTS IN {literal(name)} LIMIT 3" for name in batch))
            earlier.update(zip(batch, map(listed_earlier_gtids, heads), strict=True))
    logs = (LogFile(str(row["Log_name"]), int(row["File_size"]), earlier.get(str(row["Log_name"]))) for row in rows)
    return ServerDetails(binary_logs=tuple(logs), log_directory=str(base["name"] or "").rpartition("/")[0])


def next_gtid(session: SqlSession) -> str | None:
    (row,) = session.query(_GTIDS)[0]
    if row["mode"] != "ON":
        return None
    owned = re.sub(r"#\d+", "", str(row["owned"]))  # Without the IDs of the owning threads.
    return MysqlGtidSet.parse(f"{owned},{row['executed']}").next_gtid(str(row["uuid"]))


def gtid_position_at(session: SqlSession, place: BinlogPosition) -> str | None:
    select = f"SELECT BINLOG_GTID_POS({literal(place.file)}, {place.position:d}) AS position"
    position = session.query(select, within=_LOG_SCAN)[0][0]["position"]
    return None if position is None else str(position)
