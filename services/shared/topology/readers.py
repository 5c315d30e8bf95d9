"""Which replicas applications may read from, for every kind of router. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.topology.v1 import topology_pb2

from services.shared.mysql.gtid import GtidFormatError, difference
from services.shared.runtime.mapping import enum_mapping
from services.shared.topology.convert import flavor_from_proto, shortfall_from_proto
from services.shared.topology.readiness import Harm, reasons_of
from services.shared.topology.reading import NO_RESPONSE, FailureKind

DEFAULT_MAX_LAG: Final = timedelta(seconds=10)
_failure_from_proto = enum_mapping(FailureKind, topology_pb2.FailureKind.DESCRIPTOR)[1]


@dataclass(frozen=True, slots=True)
class DownPrimary:
    """A primary that does not respond, and that no replica is connected to. It is no fallback for reads.

    It commits nothing, so the data of its replicas does not age.

    Attributes:
        last_contact_time: When a probe or a replica last reached it.
    """

    endpoint: str
    last_contact_time: datetime


def down_primary(primary: topology_pb2.Instance, members: Iterable[topology_pb2.Instance]) -> DownPrimary | None:
    """Return the primary of these members if it is down. One that returns an error to the probes is not."""
    if _responds(primary) or _failure_from_proto(primary.reading.failure_kind) not in (None, *NO_RESPONSE):
        return None
    channels = [
        channel
        for member in filter(_responds, members)
        for channel in member.channels
        if channel.source == primary.endpoint
    ]
    if any(channel.io_state == topology_pb2.THREAD_STATE_ON for channel in channels):
        return None
    contacts = (primary.reading.last_seen_time, *(channel.last_heartbeat_time for channel in channels))
    return DownPrimary(primary.endpoint, max(contact.ToDatetime(UTC) for contact in contacts))


def is_replica(member: topology_pb2.Instance) -> bool:
    """Return whether a server has channels that are not left over from its time as a replica."""
    return bool(member.channels) and not member.channels_left_over


def problem_of(replica: topology_pb2.Instance, max_lag: timedelta, down: DownPrimary | None = None) -> str:
    """Return why applications should not read from a replica; empty = they may. A lag that is not known is too high."""
    if not is_replica(replica):
        return "is not a replica"
    if not _responds(replica):
        return "does not respond"
    if replica.HasField("downtime"):
        return "is in downtime"
    if _stands_still(replica):
        return "has stopped applying transactions"
    for channel in replica.channels:
        lag = _lag(replica, channel, down)
        if channel.sql_state != topology_pb2.THREAD_STATE_ON or lag is None:
            return "does not replicate"
        if lag > max_lag:
            return f"lags by {lag.total_seconds():.0f} s"
    return ""


def lag_of(replica: topology_pb2.Instance, down: DownPrimary | None = None) -> timedelta | None:
    """Return how old the data of a replica was when it was read, also in downtime; None = not known."""
    if not is_replica(replica) or not _responds(replica):
        return None
    lags = [
        _lag(replica, channel, down)
        for channel in replica.channels
        if channel.sql_state == topology_pb2.THREAD_STATE_ON
    ]
    known = [lag for lag in lags if lag is not None]
    return max(known) if len(known) == len(replica.channels) and not _stands_still(replica) else None


def _stands_still(replica: topology_pb2.Instance) -> bool:
    """Return whether its verdict says that its data is older than the lag that it reports."""
    reasons = reasons_of(map(shortfall_from_proto, replica.shortfalls))
    return any(reason.effect.harm is Harm.OLD_DATA for reason in reasons)


def _responds(member: topology_pb2.Instance) -> bool:
    return member.reading.last_check_valid or member.reading.outdated


def _lag(
    replica: topology_pb2.Instance, channel: topology_pb2.ReplicationChannel, down: DownPrimary | None
) -> timedelta | None:
    """Return how old the data may be; None = not known.

    Without a connection to the source, servers report no lag. The data is then as old as the last heartbeat, but it
    has aged only until the primary went down.
    """
    is_connecting = channel.io_state == topology_pb2.THREAD_STATE_CONNECTING
    has_lost_source = is_connecting or channel.io_errno != 0  # The IO thread stops after its last attempt.
    if down is not None and channel.source == down.endpoint and has_lost_source and _has_applied_all(replica, channel):
        if not channel.HasField("last_heartbeat_time"):
            return None
        missed_time = channel.last_heartbeat_time.ToDatetime(UTC) + channel.heartbeat_period.ToTimedelta()
        return max(down.last_contact_time - missed_time, timedelta())
    if channel.HasField("lag"):
        return channel.lag.ToTimedelta()
    if is_connecting and channel.HasField("heartbeat_age"):
        return channel.heartbeat_age.ToTimedelta()
    return None


def _has_applied_all(replica: topology_pb2.Instance, channel: topology_pb2.ReplicationChannel) -> bool:
    """Return whether the relay log is applied. Positions differ for good if its last transaction is incomplete."""
    if channel.HasField("read_position") and channel.read_position == channel.executed_position:
        return True
    if not (channel.gtid_positioning and channel.received_gtid_set):
        return False
    try:
        return not difference(flavor_from_proto(replica.flavor), channel.received_gtid_set, replica.executed_gtid_set)
    except GtidFormatError:
        return False
