"""How old the data of a replica is, also while its primary is down. A part of its readiness. Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import find_missing
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import NO_RESPONSE

DEFAULT_MAX_LAG: Final = timedelta(seconds=10)


@dataclass(frozen=True, slots=True)
class DownPrimary:
    """A primary that does not respond, and that no replica is connected to. It is no fallback for reads.

    It commits nothing, so the data of its replicas does not age.

    Attributes:
        last_contact_time: When a probe or a replica last reached it.
    """

    key: InstanceKey
    last_contact_time: datetime


def down_primary(primary: Instance, members: Iterable[Instance]) -> DownPrimary | None:
    """Return the primary of these members if it is down. One that returns an error to the probes is not."""
    if not primary.reading.has_failed or primary.reading.failure_kind not in (None, *NO_RESPONSE):
        return None
    responding = (member for member in members if not member.reading.has_failed)
    channels = [channel for member in responding for channel in member.channels if channel.source == primary.key]
    if any(channel.is_receiving for channel in channels):
        return None
    contacts = (primary.reading.last_seen_time, *(channel.last_heartbeat_time for channel in channels))
    return DownPrimary(primary.key, max(filter(None, contacts), default=datetime.min.replace(tzinfo=UTC)))


def list_intermediates(
    replica: Instance, members: Mapping[InstanceKey, Instance], primary: InstanceKey | None
) -> list[Instance]:
    """Return the responding members through which a replica follows the primary, nearest first."""
    chain, seen = [replica], {replica.key, primary}
    for server in chain:
        for key in server.sources:
            if key not in seen and (source := members.get(key)) is not None and source.responds:
                seen.add(key)
                chain.append(source)
    return chain[1:]


def age_by(channel: ReplicationChannel, replica: Instance, down: DownPrimary | None) -> timedelta | None:
    """Return how old the data from a channel may be; None = not known.

    Without a connection to the source, servers report no lag. The data is then as old as the last heartbeat, but it
    has aged only until the primary went down.
    """
    if not channel.is_applying:
        return None
    is_connecting = channel.is_connecting
    has_lost_source = is_connecting or channel.io_errno != 0  # The IO thread stops after its last attempt.
    if down is not None and channel.source == down.key and has_lost_source and _has_applied_all(replica, channel):
        if channel.last_heartbeat_time is None:
            return None
        missed_time = channel.last_heartbeat_time + (channel.heartbeat_period or timedelta())
        return max(down.last_contact_time - missed_time, timedelta())
    if channel.reported_lag is not None:
        return channel.known_lag
    return channel.heartbeat_age if is_connecting else None


def _has_applied_all(replica: Instance, channel: ReplicationChannel) -> bool:
    """Return whether the relay log is applied. Positions differ for good if its last transaction is incomplete."""
    if channel.read_position is not None and channel.read_position == channel.executed_position:
        return True
    if not (channel.gtid_positioning and channel.received_gtid_set):
        return False
    return not find_missing(replica.flavor, channel.received_gtid_set, replica.executed_gtid_set)
