"""Decides from the readings of discovery whether a primary is still followed. Pure.

See `docs/reference/routing.md#routing-without-a-leader`.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from services.gateway.directory import PublishedPrimary, plain
from services.shared.registry.durability import never_falls_back, why_not_in_force
from services.shared.registry.policy import Policy
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.role import REPLACED
from services.shared.topology.server import WaitCause
from services.shared.topology.snapshot import TopologySnapshot

_NEVER: Final = datetime.min.replace(tzinfo=UTC)


def _find_possible_successors(primary: PublishedPrimary, members: Iterable[Instance]) -> list[Instance]:
    """Return the members that nodes in another site could promote, or have promoted."""
    return [
        member
        for member in members
        if primary.endpoint not in _names(member) and member.group is None and _can_succeed(member)
    ]


def list_members_to_probe(primary: PublishedPrimary, members: Collection[Instance]) -> list[Instance]:
    """Return the members to probe: the possible successors, and the members through which they replicate.

    For example, in db1 -> db2 -> db3, where db2 must not be promoted, only db2 shows that db1 is still followed.
    """
    probed = _find_possible_successors(primary, members)
    for replica in probed:  # The list grows by the sources of its members.
        sources = {plain(str(channel.source)) for channel in replica.channels}
        for member in members:
            if sources & _names(member) and primary.endpoint not in _names(member) and member not in probed:
                probed.append(member)
    return probed


def _can_succeed(member: Instance) -> bool:
    if _is_promoted(member):
        return True
    awaits_rejoin = member.role in REPLACED and not member.channels_in_use
    return not (awaits_rejoin or member.lacks_binary_log or member.promotion_rule is PromotionRule.MUST_NOT)


@dataclass(frozen=True, slots=True)
class Evidence:
    """What readings show about a primary. If neither field is set, they show nothing, as on a node that is late.

    Attributes:
        doubt: Why the primary may have been replaced.
        followed_time: Until when the primary is known not to have been replaced.
    """

    doubt: str = ""
    followed_time: datetime | None = None


def evidence_about(
    primary: PublishedPrimary,
    snapshot: TopologySnapshot,
    *,
    max_age: timedelta,
    grace: timedelta,
    lost_before: datetime | None,
) -> Evidence:
    """Return what the readings of its cluster show about a primary.

    Args:
        max_age: Older readings prove nothing, either way.
        grace: How long a possible successor may miss its probes before that is a reason for doubt.
        lost_before: A server that has not responded since before this time failed independently of the quorum. It is
            ignored, provided that another replica still receives from the primary; otherwise its grace begins then.
            None = this node has had no leader since its start.
    """
    members, now = snapshot.instances.values(), snapshot.snapshot_time or _NEVER
    # A node in a third site may never reach a server. That is no sign of a partition, so it counts like a stopped node.
    if all(_was_lost(member, lost_before) for member in members):
        return Evidence()
    lost_before = lost_before or _NEVER
    successors = _find_possible_successors(primary, members)
    if not successors:
        return Evidence(followed_time=now)
    fresh = [
        member for member in members if member.reading.first_missed_time is None and now - _seen_time(member) <= max_age
    ]
    watched = [member for member in successors if not _was_lost(member, lost_before)]
    for member in watched:
        if member in fresh and _is_promoted(member):
            return Evidence(f"{plain(str(member.key))} accepts writes and has no source")
        if (missed_time := member.reading.first_missed_time) is not None and now - missed_time >= grace:
            return Evidence(f"{plain(str(member.key))} does not respond and may have been promoted")
    if any(member not in fresh for member in watched):
        return Evidence()
    names = next((_names(member) for member in members if primary.endpoint in _names(member)), {primary.endpoint})
    connected_times = [
        _seen_time(member)
        for member in fresh
        for channel in member.channels
        if channel.is_receiving and plain(str(channel.source)) in names
    ]
    if not connected_times:
        if any(
            member not in fresh and member.reading.first_missed_time is None
            for member in list_members_to_probe(primary, members)
        ):
            return Evidence()  # The probe of a member between the primary and a successor is late.
        # Replicas that were stopped or lost before the quorum would not be connected to a working primary either.
        is_explained = all(map(_is_stopped, watched)) and (len(watched) == len(successors) or now - lost_before < grace)
        return Evidence() if is_explained else Evidence("no reachable replica is connected to it")
    return Evidence(followed_time=min([max(connected_times), *map(_seen_time, watched)]))


def has_other_writer(primary: PublishedPrimary, members: Iterable[Instance]) -> bool:
    """Return whether a member that responds has evidently been promoted."""
    return any(map(_is_promoted, _find_possible_successors(primary, members)))


def is_safe_to_keep(primary: Instance, members: Collection[Instance], policy: Policy) -> bool:
    """Return whether the route of a primary is useful, and loses no write to an automatic failover beyond a partition.

    A primary that waits for acknowledgements cannot commit once it is replaced, and a degraded one is not replaced
    without a fence. Blocked commits are worth their connections only if the next leader may release them.
    """
    if policy.durability is None or not policy.is_strict:
        return False
    semi_sync, wait = primary.semi_sync, primary.commit_wait
    if semi_sync.source_enabled is False:
        return policy.may_degrade
    if semi_sync.lacks_replicas or (wait is not None and wait.cause is WaitCause.SEMI_SYNC):
        return policy.may_degrade and never_falls_back(semi_sync)
    return not why_not_in_force(policy.durability, primary, members)


def _seen_time(member: Instance) -> datetime:
    return member.reading.last_seen_time or _NEVER


def _was_lost(member: Instance, before: datetime | None) -> bool:
    """Return whether a member has missed every probe since before a time; with None, since any time."""
    missed_time = member.reading.first_missed_time
    return missed_time is not None and (before is None or missed_time < before)


def _names(member: Instance) -> set[str]:
    return {plain(str(key)) for key in (member.key, *member.other_endpoints)}


def _is_promoted(member: Instance) -> bool:
    return member.responds and not member.read_only and not member.channels_in_use


def _is_stopped(member: Instance) -> bool:
    """Return whether a read-only replica runs neither thread. A failover stops only the IO thread of its candidate."""
    return bool(member.read_only and member.channels) and all(channel.is_stopped for channel in member.channels)
