"""Whether a primary acknowledges writes that are not in its binary log. Pure.

Such a write has no GTID and waits for no replica. So semi-sync, a fence and a comparison of GTIDs all miss it.

If MariaDB cannot open the next file of its log, as on a disk without inodes, it closes the log until its restart, and
keeps committing. So does MySQL with `binlog_error_action = IGNORE_ERROR`. `log_bin` stays ON, and replicas stay
connected without an error.
"""

from collections.abc import Iterable
from typing import Final

from services.shared.topology.instance import Instance

_MAGIC_BYTES: Final = 4
"""A file of a binary log has its first event at this offset."""


def why_log_is_off(primary: Instance) -> str:
    """Return why none of the present writes of a primary reach its replicas; empty if its binary log is on."""
    if primary.has_closed_log:
        return f"{primary.key} has closed its binary log after an error, so no replica has its writes since then"
    # The members of a Galera cluster replicate without it.
    if primary.lacks_binary_log and primary.read_only is False and primary.group is None:
        return f"{primary.key} runs without a binary log, so no replica has its writes"
    return ""


def why_unlogged(primary: Instance) -> str:
    """Return why a primary may have writes that reach no replica, although it acknowledges them; else empty."""
    if reason := why_log_is_off(primary):
        return reason
    if primary.log_filters:
        return f"{primary.key} keeps changes out of its binary log ({primary.log_filters}), so no replica has them"
    if primary.has_unread_log:
        return f"primacy may not read the status of the binary log of {primary.key}, so it may be closed or filtered"
    return ""


def why_log_may_be_off(primary: Instance, replicas: Iterable[Instance]) -> str:
    """Return why a failed primary may have closed its log after its last probe; empty if nothing suggests that.

    Example:
    1. The last probe reads db1 in binlog.000003.
    2. db1 announces binlog.000004 to its replicas, fails to create that file, and commits without a log.
    3. db1 dies before the next probe. Its replicas wait at the start of binlog.000004, without its first event.
    """
    probed = primary.binlog_position
    if primary.responds or probed is None:
        return ""
    received = probed
    for replica in replicas:
        channel = replica.channel_from(primary.key)
        position = channel.read_position if channel is not None else None
        if position is not None and position.base_name == probed.base_name and position.follows(received):
            received = position
    if received == probed or received.position > _MAGIC_BYTES:
        return ""
    return f"{primary.key} has announced {received.file} and never begun it, so it may have committed without a log"
