"""Decides from the readings of discovery whether a primary is still followed. Pure.

See `docs/concepts/limits.md#routing-without-a-leader`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime

from primacy.topology.v1 import topology_pb2

from services.gateway.directory import PublishedPrimary, plain
from services.shared.topology.convert import role_from_proto
from services.shared.topology.role import REPLACED


def possible_successors(
    primary: PublishedPrimary, members: Iterable[topology_pb2.Instance]
) -> list[topology_pb2.Instance]:
    """Return the members that nodes in another site could promote, or have promoted."""
    return [
        member
        for member in members
        if primary.endpoint not in _names(member) and not member.HasField("group") and _can_succeed(member)
    ]


def _can_succeed(member: topology_pb2.Instance) -> bool:
    if _is_promoted(member):
        return True
    awaits_rejoin = role_from_proto(member.role) in REPLACED and not _is_replica(member)
    lacks_binary_log = member.HasField("log_bin") and not member.log_bin
    return not (awaits_rejoin or lacks_binary_log or member.promotion_rule == topology_pb2.PROMOTION_RULE_MUST_NOT)


def doubt_about(
    primary: PublishedPrimary, members: Sequence[topology_pb2.Instance], read_since: datetime, lost_before: datetime
) -> str:
    """Return why a primary may have been replaced; empty = the readings show that it was not.

    Args:
        read_since: Older readings prove nothing.
        lost_before: A server that has not responded since before this time failed independently of the quorum. It is
            ignored, provided that another replica still receives from the primary.
    """
    successors = possible_successors(primary, members)
    fresh = [member for member in members if member.reading.last_seen_time.ToDatetime(read_since.tzinfo) >= read_since]
    for member in successors:
        if _is_promoted(member):
            return f"{plain(member.endpoint)} accepts writes and has no source"
        missed = member.reading.first_missed_time.ToDatetime(lost_before.tzinfo)
        if member not in fresh and not (member.reading.HasField("first_missed_time") and missed < lost_before):
            return f"{plain(member.endpoint)} does not respond and may have been promoted"
    names = next((_names(member) for member in members if primary.endpoint in _names(member)), {primary.endpoint})
    is_followed = any(
        channel.io_state == topology_pb2.THREAD_STATE_ON and plain(channel.source) in names
        for member in fresh
        for channel in member.channels
    )
    return "" if is_followed or not successors else "no reachable replica is connected to it"


def _names(member: topology_pb2.Instance) -> set[str]:
    return {plain(endpoint) for endpoint in (member.endpoint, *member.other_endpoints)}


def _is_promoted(member: topology_pb2.Instance) -> bool:
    return member.reading.last_check_valid and not member.read_only and not _is_replica(member)


def _is_replica(member: topology_pb2.Instance) -> bool:
    return bool(member.channels) and not member.channels_left_over
