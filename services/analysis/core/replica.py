"""Evaluates how direct replicas replicate from their source, each and in total, based on their last readings."""

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

import msgspec

from services.analysis.core.memory import Memory
from services.shared.topology.channel import (
    ACCOUNT_ERRORS,
    NETWORK_ERRORS,
    TOO_MANY_CONNECTIONS,
    ReplicationChannel,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

# Errors of a login that only a running server can cause.
_REJECTIONS: Final = ACCOUNT_ERRORS | TOO_MANY_CONNECTIONS
CONNECTION_ERRORS: Final = _REJECTIONS | NETWORK_ERRORS

# Tolerance for a late heartbeat: scheduling delays of the replica, and the time between two probes.
HEARTBEAT_MARGIN: Final = timedelta(milliseconds=500)


def fails_to_connect(channel: ReplicationChannel) -> bool:
    """Return whether the server reports a running SQL thread and an IO thread that cannot connect to its source."""
    if not channel.is_applying or channel.is_receiving:
        return False
    # A source can end a login with any error. A thread that keeps trying has the one of its last attempt.
    is_retrying = channel.is_connecting and channel.io_errno != 0
    return is_retrying or channel.io_errno in CONNECTION_ERRORS


def is_rejected(channel: ReplicationChannel) -> bool:
    """Return whether the source has rejected the latest login of an IO thread that keeps trying.

    Each attempt replaces the error, so this ends after the source does. A stopped thread keeps its last error forever.
    """
    return channel.is_connecting and channel.io_errno in _REJECTIONS


def allowed_silence(channel: ReplicationChannel) -> timedelta | None:
    """Return how long a healthy channel may receive nothing; None if it has no heartbeats, or none was seen yet."""
    period = channel.heartbeat_period
    if not period or channel.last_heartbeat_time is None:
        return None
    return max(period + HEARTBEAT_MARGIN, 2 * period)


class GtidKind(enum.Enum):
    """The kind of auto-positioning of a replica, if it does not use a file and an offset."""

    ORACLE = "auto-position"
    MARIADB = "MariaDB GTID"
    BINLOG_SERVER = "binlog server"


_BY_FILE: Final[frozenset[GtidKind]] = frozenset()
_ORACLE: Final = frozenset({GtidKind.ORACLE})
_MARIADB: Final = frozenset({GtidKind.MARIADB})
_BINLOG_SERVER: Final = frozenset({GtidKind.BINLOG_SERVER})
_NO_GTID: Final = ("", "No")
_LAST_EVENTS: Final = timedelta(milliseconds=300)
"""Longer than a retransmission of TCP."""
_NO_DELAY: Final = timedelta()


class ReplicaView(msgspec.Struct, frozen=True, gc=False):
    """The state of one direct replica that rules count. A cheap struct: each evaluation creates one for every replica.

    Attributes:
        valid: Its last probe succeeded.
        claims_to_replicate: Valid, and it reports that both threads run; if the source does not respond, that it is
            connected to it.
        silent: It reports a connection but no longer receives anything.
        rejected: It cannot connect because the source itself rejects it, so the source is alive.
        unanswered: It cannot connect, and its last error did not come from the source.
        lagging: Known to lag more than the limit; an unknown lag is not lagging.
        logging: Known to write replicated transactions to its binary log.
        binlog_format: In upper case; empty = unknown.
        major_version: First two parts of the version (`8.4`); empty = unknown.
        semi_sync: The replica side of semi-synchronous replication is known to be switched on.
        gtid_kinds: Its kinds of auto-positioning; empty = it uses a file and an offset.
        errant: Transactions that its source never had.
        co_primary: It is one of two primaries that replicate from each other.
    """

    key: InstanceKey
    valid: bool
    claims_to_replicate: bool
    silent: bool
    failing_to_connect: bool
    rejected: bool
    unanswered: bool
    lagging: bool
    delayed: bool
    downtimed: bool
    logging: bool
    binlog_format: str
    major_version: str
    semi_sync: bool
    gtid_mode: str
    gtid_kinds: frozenset[GtidKind]
    errant: str
    co_primary: bool


def in_downtime(instance: Instance, now: datetime) -> bool:
    return instance.downtime is not None and instance.downtime.end_time > now


def is_binlog_server(instance: Instance) -> bool:
    """Return whether the instance is a MaxScale binlog server; only its version shows this."""
    return "maxscale" in f"{instance.version} {instance.version_comment}".lower()


def view_replica(
    replica: Instance,
    source: frozenset[InstanceKey],
    memory: Memory | None,
    lag_limit: timedelta,
    now: datetime,
    *,
    stalled: bool = False,
) -> ReplicaView:
    """Return the state of a replica, based only on its channels to this source.

    If the source does not respond, only the IO thread matters: it is a witness that the source is alive, even while the
    SQL thread has stopped for a backup or with an error.

    Args:
        source: All endpoints of its source.
        memory: Facts from earlier probes, if the source does not respond; None = it responds.
        lag_limit: A replica with a higher lag counts as lagging.
        now: Determines whether its downtime has ended.
        stalled: The source responds, but cannot commit. A stopped SQL thread must not prevent its failover either.
    """
    channels = [channel for channel in replica.channels if channel.source in source]
    valid = replica.reading.succeeded
    replicating = [
        channel
        for channel in channels
        if valid and (channel.replicating if memory is None and not stalled else channel.is_receiving)
    ]
    failing = valid and not replicating and any(map(fails_to_connect, channels))
    lags = [channel.known_lag for channel in channels]
    return ReplicaView(
        key=replica.key,
        valid=valid,
        claims_to_replicate=bool(replicating),
        silent=bool(replicating)
        and memory is not None
        and all(_is_silent(replica, channel, memory) for channel in replicating),
        failing_to_connect=failing,
        unanswered=failing and all(channel.io_errno in NETWORK_ERRORS for channel in channels if channel.io_errno),
        rejected=valid and any(map(is_rejected, channels)),
        lagging=any(lag > lag_limit for lag in lags if lag is not None),
        delayed=any(channel.sql_delay > _NO_DELAY for channel in channels),
        downtimed=in_downtime(replica, now),
        logging=replica.logs_what_it_replicates,
        binlog_format=replica.binlog_format.upper(),
        major_version=".".join(replica.version.split(".")[:2]),
        semi_sync=replica.semi_sync.replica_enabled is True,
        gtid_mode=replica.gtid_mode,
        gtid_kinds=_gtid_kinds(replica, channels),
        errant=replica.errant_gtid_set,
        co_primary=replica.co_primary,
    )


def _gtid_kinds(replica: Instance, channels: Sequence[ReplicationChannel]) -> frozenset[GtidKind]:
    kinds = _BY_FILE
    if all(channel.gtid_positioning or channel.using_gtid not in _NO_GTID for channel in channels):
        mariadb = replica.traits.has_gtid_positions or any(channel.using_gtid for channel in channels)
        kinds = _MARIADB if mariadb else _ORACLE
    return kinds | _BINLOG_SERVER if is_binlog_server(replica) else kinds


def served_to_end(source: Instance, replicas: Sequence[Instance], memory: Memory) -> frozenset[InstanceKey]:
    """Return the replicas that receive nothing more from a source that is shutting down.

    MySQL refuses all statements at once, but keeps its replicas connected for up to 8 s while any client is idle. A
    replica that still receives events stays a witness: a failover would lose what it has not received yet.
    """
    missed_time, names = source.reading.first_missed_time, (source.key, *source.other_endpoints)
    return frozenset(
        replica.key
        for replica in replicas
        for channel in replica.channels
        if channel.source in names and missed_time and (replica.reading.last_seen_time or missed_time) > missed_time
        if memory.unchanged_for(replica, channel) >= _LAST_EVENTS
    )


def _is_silent(replica: Instance, channel: ReplicationChannel, memory: Memory) -> bool:
    allowed = allowed_silence(channel)
    silence = memory.silence(replica, channel)
    return allowed is not None and silence is not None and silence > allowed


@dataclass(frozen=True, slots=True)
class ReplicaCounts:
    """The direct replicas of an instance, counted by state; fields as in `analysis.proto`.

    `replicating + failing_to_connect <= valid <= replicas`, and no count exceeds `replicas`. An unknown value is
    not counted.
    """

    replicas: int = 0
    valid: int = 0
    replicating: int = 0
    failing_to_connect: int = 0
    lagging: int = 0
    delayed: int = 0
    downtimed: int = 0
    logging: int = 0
    statement_based: int = 0
    mixed_based: int = 0
    row_based: int = 0
    major_versions: int = 0
    semi_sync: int = 0


@dataclass(frozen=True, slots=True)
class ReplicaGtids:
    """How the direct replicas use GTIDs.

    Attributes:
        smallest_mode: Smallest GTID mode as text; empty without replicas.
        largest_mode: Largest GTID mode as text; empty without replicas.
        kinds: The kinds of auto-positioning that all valid replicas share; empty if there are none.
        errant: Largest errant GTID set of the replicas that are not in downtime, as text; empty if there is none.
    """

    smallest_mode: str = ""
    largest_mode: str = ""
    kinds: frozenset[GtidKind] = frozenset()
    errant: str = ""
    errant_at: InstanceKey | None = None


def count(views: Sequence[ReplicaView], silent: Sequence[InstanceKey]) -> ReplicaCounts:
    """Count replicas by state.

    Args:
        silent: Those that report running threads but do not count as replicating.
    """
    if not views:
        return ReplicaCounts()
    logging = [view for view in views if view.logging]
    formats = [view.binlog_format for view in logging]
    return ReplicaCounts(
        replicas=len(views),
        valid=_number(views, lambda view: view.valid),
        replicating=_number(views, lambda view: view.claims_to_replicate) - len(silent),
        failing_to_connect=_number(views, lambda view: view.failing_to_connect),
        lagging=_number(views, lambda view: view.lagging),
        delayed=_number(views, lambda view: view.delayed),
        downtimed=_number(views, lambda view: view.downtimed),
        logging=len(logging),
        statement_based=formats.count("STATEMENT"),
        mixed_based=formats.count("MIXED"),
        row_based=formats.count("ROW"),
        major_versions=len({view.major_version for view in logging} - {""}),
        semi_sync=_number(views, lambda view: view.semi_sync),
    )


def _number(views: Sequence[ReplicaView], holds: Callable[[ReplicaView], bool]) -> int:
    return sum(map(holds, views))


def gtids_of(views: Sequence[ReplicaView]) -> ReplicaGtids:
    if not views:
        return ReplicaGtids()
    kinds = [view.gtid_kinds for view in views if view.valid]
    errant = max((view for view in views if not view.downtimed), key=lambda view: view.errant, default=None)
    return ReplicaGtids(
        smallest_mode=min(view.gtid_mode for view in views),
        largest_mode=max(view.gtid_mode for view in views),
        kinds=frozenset.intersection(*kinds) if kinds else frozenset(),
        errant=errant.errant if errant is not None else "",
        errant_at=errant.key if errant is not None and errant.errant else None,
    )


class InstanceType(enum.Enum):
    """The type of an instance in findings; the value is its name in orchestrator."""

    CO_PRIMARY = "co-master"
    GROUP_MEMBER = "group-member"
    PRIMARY = "master"
    INTERMEDIATE = "intermediate-master"
    """Includes replicas without replicas of their own."""


def is_primary(instance: Instance) -> bool:
    """Return whether the instance has no source and, in a replication group, is a primary of the group."""
    return not instance.sources and (not instance.is_group_member or instance.is_group_primary)


def cannot_reach_source(instance: Instance) -> bool:
    """Return whether, according to its last report of any age, the IO thread of a channel fails to connect."""
    return any(fails_to_connect(channel) for channel in instance.channels)
