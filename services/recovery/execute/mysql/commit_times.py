"""Reads the commit times in a binary log backwards.

A server sends its log only forwards, and only from the start of an event. So the server first lists the start of every
20,000th event of a file, and these segments are then read one by one, the last one first.
"""

from collections.abc import Callable, Generator
from typing import Final

from services.recovery.core.model.servers.commit_times import Commit, NoMatch
from services.recovery.export.transactions import connected
from services.shared.mysql.binlog import HEADER, MAGIC, Kind, commit_times
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.dialect import literal
from services.shared.mysql.errors import MysqlError
from services.shared.topology.channel import BINLOG_UNAVAILABLE, BinlogPosition
from services.shared.topology.key import InstanceKey

_SEGMENT_EVENTS: Final = 20_000


def commits_backwards(
    server: InstanceKey, connection: ConnectionSettings, go_on: Callable[[], None]
) -> Generator[Commit]:
    """Implement `Adapter.commits_backwards`."""
    following: BinlogPosition | None = None
    for start, end in _segments_backwards(server, connection, go_on):
        try:
            commits, reached = _read_segment(server, connection, start, end)
        except MysqlError as error:
            if error.number in BINLOG_UNAVAILABLE:  # It was purged meanwhile, or is from a time with GTIDs.
                return
            raise
        following = following or BinlogPosition(start.file, reached)
        for offset, server_id, (time_us, logged_us) in reversed(commits):
            yield Commit(time_us, server_id, logged_us, following)
            following = BinlogPosition(start.file, offset)
        go_on()


def _segments_backwards(
    server: InstanceKey, connection: ConnectionSettings, go_on: Callable[[], None]
) -> Generator[tuple[BinlogPosition, int | None]]:
    """Yield the start of each segment, and the offset of its end; None = the end of its file."""
    with connected(server, connection) as session:
        for file in reversed([str(row["Log_name"]) for row in session.query("SHOW BINARY LOGS")]):
            starts, show = [len(MAGIC)], f"SHOW BINLOG EVENTS IN {literal(file)}"
            while rows := session.query(f"{show} FROM {starts[-1]:d} LIMIT {_SEGMENT_EVENTS}, 1"):
                go_on()
                starts.append(int(rows[0]["End_log_pos"]))
            for start, end in reversed(list(zip(starts, [*starts[1:], None], strict=True))):
                yield BinlogPosition(file, start), end


def _read_segment(
    server: InstanceKey, connection: ConnectionSettings, start: BinlogPosition, end: int | None
) -> tuple[list[tuple[int, int, tuple[int, int]]], int]:
    """Return the offset, the server ID and the times of each transaction in a segment, and where the reading ended."""
    commits, offset = [], start.position
    with connected(server, connection) as session:
        events = session.binary_log(start.file, offset)
        next(events, None)  # The server first names the file.
        for event in events:
            _, kind, server_id, size, after, _ = HEADER.unpack_from(event)
            if kind == Kind.ROTATE or offset == end:
                break
            if not after:  # The description of the format, which the server repeats.
                continue
            if after != offset + size:  # Offsets have 32 bits, and a huge transaction can exceed them.
                raise NoMatch(f"the offsets in {start.file} of {server} are not continuous")
            if kind == Kind.ANONYMOUS_GTID:
                commits.append((offset, server_id, commit_times(event)))
            offset = after
    if end not in (None, offset):
        raise NoMatch(f"{start.file} of {server} could not be read completely")
    return commits, offset
