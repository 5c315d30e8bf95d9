"""Finds out from a server's binary log whether it has taken writes between two starts that no probe has seen. Blocks.

Each start begins a new file, but so does a rotation. Example:

1. db1 is last probed in binlog.7. It rotates, logs a waiting commit in binlog.8, and crashes.
2. It returns in binlog.9. By the numbers, binlog.8 could be from a second start, in which db1 was writable.
3. The format description of binlog.8 shows that a rotation has begun it, so db1 has started only once.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from services.recovery.export.errors import ExportFailed, Incomplete, as_export_failure
from services.recovery.export.events import Event, parse
from services.recovery.export.transactions import connected
from services.shared.mysql.binlog import Kind
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.key import InstanceKey

_MAX_FILES: Final = 5
"""Each takes a connection, within the time of a fence."""
_CREATED: Final = slice(52, 56)
"""The field of a format description that only the first file of a process sets. No SQL statement shows it."""


class LogHead(NamedTuple):
    """The beginning of a binary log file."""

    begins_process: bool
    has_transactions: bool


def begins_process(description: Event) -> bool:
    """Return whether the format description of a file shows that a start of the server has begun it."""
    return any(description.body[_CREATED])


def read_log_head(server: InstanceKey, file: str, connection: ConnectionSettings) -> LogHead:
    """Return the beginning of a file, or raise `ExportFailed`."""
    with as_export_failure(server), connected(server, connection) as session:
        events = parse(session.binary_log(file))
        description = next(events, None)
        if description is None or description.kind != Kind.FORMAT_DESCRIPTION:
            raise Incomplete(f"{file} has no format description")
        following = next(events, description)  # The next file begins with another description.
        return LogHead(begins_process(description), following.kind != Kind.FORMAT_DESCRIPTION)


def has_written_between(
    probed: BinlogPosition, present: BinlogPosition, read_head: Callable[[str], LogHead]
) -> bool | None:
    """Return whether a process after the one at `probed` has logged a transaction before the `present` file.

    Return None if that is not known.
    """
    distance = present.files_after(probed)
    if distance is None or not 0 < distance <= _MAX_FILES + 1:
        return None
    has_restarted = False
    for number in range(probed.file_number + 1, present.file_number):
        try:
            head = read_head(f"{probed.base_name}.{number:06d}")
        except ExportFailed:
            return None
        has_restarted = has_restarted or head.begins_process
        if has_restarted and head.has_transactions:
            return True
    return False
