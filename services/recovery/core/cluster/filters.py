"""Which members have replicated through filters. Pure.

No reading shows that afterwards: a server counts a transaction as executed although a filter has excluded its rows, and
so do the servers below it. The record therefore keeps the fact when a member is moved, or its filters are removed.
"""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.record import LONGEST_POSITION, MemberRecord
from services.recovery.core.servers.positions import executed, received
from services.recovery.core.servers.replicate_from import has_filters
from services.shared.topology.role import Role


def with_filter_mark(member: Member, cluster: Cluster) -> MemberRecord:
    """Return the record of a responding member with whether it is filtered, and up to which transactions."""
    record, reading = member.record, member.reading
    assert reading is not None
    sources = (
        source for source in map(cluster.member_at, reading.sources) if source and source.role is not Role.PRIMARY
    )
    if _applies_filters(member, cluster) or any(
        source.record.filtered or _applies_filters(source, cluster) for source in sources
    ):
        return replace(record, filtered=True, filtered_until="")
    if not record.filtered or record.filtered_until or has_filters(reading) is None:
        return record
    has = received(reading, reading.sources[0]) if reading.sources else executed(reading)
    until = str(has or "")
    return replace(record, filtered_until=until) if len(until) <= LONGEST_POSITION else record


def _applies_filters(member: Member, cluster: Cluster) -> bool:
    """Return whether a member has filters on a channel from its cluster. Those of an import exclude nothing of it."""
    server = member.instance
    if server is None or not has_filters(server):
        return False
    channels = tuple(channel for channel in server.channels if cluster.record_at(channel.source) is not None)
    return bool(has_filters(replace(server, channels=channels)))
