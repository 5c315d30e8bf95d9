"""Finds where a replica without GTIDs continues in the binary log of another server. Experimental. Pure.

Since MySQL 8.0, each transaction carries the microsecond of its first commit, and the ID of that server, through all
binary logs. So the last transactions in the replica's own log can be found in the log of its new source:

    replica  ... t5 t6 t7
    source   ... t5 t6 t7 t8 t9      the replica continues at t8

A wrong position would skip or repeat changes without an error, so any doubt causes a refusal. A matched replica is
marked as having data drift until its rows have been compared. See `docs/reference/without-gtids.md`.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from services.recovery.core.model.operations import dialect_of
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance

ANCHOR_LENGTH: Final = 8
"""The length of the *anchor*: the replica's last transactions, which the source must have logged consecutively."""
_CLOCK_SKEW_US: Final = 60_000_000
"""How far a search without a match continues past the anchor's oldest commit time, because clocks differ."""


class Commit(NamedTuple):
    """A transaction in a binary log. Times are microseconds since 1970.

    Attributes:
        time_us: The time of the original commit on the server `server_id`, or 0 if unknown, as with MySQL 5.7.
        logged_us: The time of the commit on the server that wrote this log.
        end: The position of the next transaction, or the end of the log.
    """

    time_us: int
    server_id: int
    logged_us: int
    end: BinlogPosition


class NoMatch(Exception):
    """The position of a replica is in doubt; the text says why."""


class SourceBehind(NoMatch):
    """All transactions of the source are older than the replica's last transaction."""


def why_cannot_match(replica: Instance, source: Instance) -> str:
    """Return why the settings of two servers rule out a match by commit times, or "" if the logs may be searched."""
    return why_log_unusable(replica) or why_log_unusable(source)


def why_log_unusable(server: Instance) -> str:
    """Return why a server's binary log may not have all the primary's transactions in order, or "" if it has them."""
    settings = server.settings
    if not dialect_of(server).logs_commit_times:
        return f"{server.key} is not MySQL 8.0 or later"
    if server.gtid_mode.upper() != "OFF":
        return f"gtid_mode of {server.key} is not OFF"
    if not server.logs_what_it_replicates:
        return f"{server.key} does not log replicated changes"
    if settings is None or not (settings.preserve_commit_order or settings.parallel_workers in (0, 1)):
        return f"the applier of {server.key} is not known to preserve the commit order"
    if len(server.channels) + len(server.upstreams) > 1 or server.group is not None:
        return f"{server.key} has several sources"
    return f"{server.key} has replication filters" if server.has_filters else ""


def find_continuation(anchor: Sequence[Commit], source_log: Iterable[Commit], replica_server_id: int) -> BinlogPosition:
    """Return the position in a source's binary log that follows the last transaction of a replica.

    The search continues after a match, back to the anchor's oldest commit time, because a replay with `mysqlbinlog`
    logs transactions again with their old times.

    Args:
        anchor: The last transactions of the replica, newest first.
        source_log: The transactions of the source, newest first.
        replica_server_id: The server ID of the replica.

    Raises:
        NoMatch: There is not exactly one such position, or the replica would skip a later transaction.
    """
    if not anchor or not all(commit.time_us for commit in anchor):
        raise NoMatch("its binary log does not end with transactions that have commit times")
    anchor_ids = [(commit.time_us, commit.server_id) for commit in anchor]
    oldest_us, newest_us = min(commit.time_us for commit in anchor), 0
    window, positions, has_later_own_commit = deque[Commit](), list[BinlogPosition](), False
    # Slide a window of the anchor's length backwards through the log; `window[0]` is its newest transaction.
    for commit in source_log:
        newest_us = max(newest_us, commit.time_us)
        window.append(commit)
        if len(window) == len(anchor_ids):
            newest_in_window = window[0]
            if (
                newest_in_window.time_us == anchor[0].time_us
                and [(logged.time_us, logged.server_id) for logged in window] == anchor_ids
            ):
                positions.append(newest_in_window.end)
            # Until the first match, each transaction that leaves the window is one that the replica would fetch. Its
            # applier skips transactions with its own server ID.
            has_later_own_commit |= window.popleft().server_id == replica_server_id and not positions
        if max(commit.time_us, commit.logged_us) < oldest_us - (0 if positions else _CLOCK_SKEW_US):
            break
    if not positions and newest_us < anchor[0].time_us:
        raise SourceBehind("it has newer transactions than the source")
    if not positions:
        raise NoMatch("the source lacks its last transactions, or has purged them")
    if len(positions) > 1:
        raise NoMatch(f"the source has logged its last transactions {len(positions)} times")
    if has_later_own_commit:
        raise NoMatch("it has lost transactions of its own, which its applier would skip")
    return positions[0]
