"""Derives the problems of an instance and the summary of a cluster, and selects instances by filters. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime

from services.discovery.core.freshness import is_recent
from services.discovery.core.grey_failures import grey_problems
from services.discovery.core.model import Limits
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance, Problem
from services.shared.topology.server import Flavor, GroupMemberState


@dataclass(frozen=True, slots=True)
class IdentityProblems:
    """Facts about an instance that depend on other instances.

    Attributes:
        seen_elsewhere: Another responding server has the same server UUID.
        moved: It responds only at an additional endpoint.
        in_ring: It is part of a replication ring with at least two other instances.
        leads_elsewhere: Its name no longer resolves to the address of its connection.
    """

    seen_elsewhere: bool = False
    moved: bool = False
    in_ring: bool = False
    leads_elsewhere: bool = False


def problems_of(
    instance: Instance, now: datetime, limits: Limits, identity_problems: IdentityProblems
) -> tuple[Problem, ...]:
    """Return the problems of an instance, in the order of `Problem`.

    Args:
        instance: The instance, with all other derived values.
        limits: The limits that readings are compared with.
        identity_problems: Facts that depend on other instances.
    """
    return tuple(_problems(instance, now, limits, identity_problems))


def _problems(
    instance: Instance, now: datetime, limits: Limits, identity_problems: IdentityProblems
) -> Iterator[Problem]:
    valid = instance.reading.last_check_valid
    if not valid:
        yield Problem.LAST_CHECK_INVALID
    if not instance.reading.outdated and not is_recent(instance.reading, now, limits):
        yield Problem.NOT_RECENTLY_CHECKED
    if instance.channels_in_use and not instance.replicating:
        yield Problem.NOT_REPLICATING
    if _lags(instance, limits):
        yield Problem.REPLICATION_LAG
    if instance.errant_gtid_set:
        yield Problem.ERRANT_GTID
    if valid and identity_problems.seen_elsewhere:
        yield Problem.SEEN_TWICE
    if identity_problems.in_ring:
        yield Problem.REPLICATION_RING
    if instance.group is not None and instance.group.state is not GroupMemberState.ONLINE:
        yield Problem.GROUP_MEMBER_NOT_ONLINE
    if instance.errant_gtid_unknown_reason:
        yield Problem.ERRANT_GTID_UNKNOWN
    if identity_problems.leads_elsewhere:
        yield Problem.NAME_RESOLVES_ELSEWHERE
    if identity_problems.moved:
        yield Problem.MOVED
    yield from grey_problems(instance.grey)
    if instance.reading.gaps:
        yield Problem.READING_INCOMPLETE
    if instance.maintenance is not None:
        yield Problem.IN_MAINTENANCE
    if instance.reading.slow:
        yield Problem.SLOW


def _lags(instance: Instance, limits: Limits) -> bool:
    return any(_channel_lags(channel, limits) for channel in instance.channels_in_use)


def _channel_lags(channel: ReplicationChannel, limits: Limits) -> bool:
    """Return whether a channel lags; the lag query of the operator takes precedence: a server may hide its lag."""
    lag = channel.lag if channel.query_lag is None else channel.query_lag
    return channel.replicating if lag is None else lag > limits.lag + channel.sql_delay


class InstanceRole(enum.Enum):
    """The role of an instance in its topology."""

    PRIMARY = "primary"
    INTERMEDIATE = "intermediate"
    REPLICA = "replica"
    GROUP_MEMBER = "group_member"


@dataclass(frozen=True, slots=True)
class InstanceFilter:
    """Selects the instances that match all given conditions.

    Attributes:
        tag: Instances with this tag: `name`, or `name=value`.
    """

    roles: tuple[InstanceRole, ...] = ()
    problems: tuple[Problem, ...] = ()
    tag: str = ""
    version_prefix: str = ""
    data_center: str = ""
    region: str = ""
    environment: str = ""
    pool: str = ""
    flavor: Flavor | None = None
    only_unreachable: bool = False

    def fits(self, instance: Instance, *, has_replicas: bool) -> bool:
        """Return whether an instance matches all conditions of the filter."""
        return all(
            (
                not self.roles or role_of(instance, has_replicas=has_replicas) in self.roles,
                not self.problems or not set(self.problems).isdisjoint(instance.problems),
                not self.tag or self._has_tag(instance),
                instance.version.startswith(self.version_prefix),
                self.data_center in ("", instance.data_center),
                self.region in ("", instance.region),
                self.environment in ("", instance.environment),
                not self.pool or self.pool in instance.pools,
                self.flavor in (None, instance.flavor),
                not self.only_unreachable or instance.reading.has_failed,
            )
        )

    def _has_tag(self, instance: Instance) -> bool:
        name, equals, value = self.tag.partition("=")
        return any(tag.name == name and (not equals or tag.value == value) for tag in instance.tags)


def role_of(instance: Instance, *, has_replicas: bool) -> InstanceRole:
    """Return the role of an instance in its topology; `has_replicas`: whether it has replicas."""
    if instance.group is not None:
        return InstanceRole.GROUP_MEMBER
    if not instance.sources or instance.co_primary:
        return InstanceRole.PRIMARY
    return InstanceRole.INTERMEDIATE if has_replicas else InstanceRole.REPLICA


def problem_text(instance: Instance, problem: Problem, now: datetime) -> str:
    """Return a description of a problem of an instance, with its details."""
    reading, grey = instance.reading, instance.grey
    match problem:
        case Problem.LAST_CHECK_INVALID if reading.outdated and reading.last_seen_time is not None:
            return f"it was last read {now - reading.last_seen_time} ago: this node is late with its probes"
        case Problem.LAST_CHECK_INVALID:
            number = f" ({reading.error_number})" if reading.error_number else ""
            return f"its last probe failed: {reading.error or 'it hangs'}{number}"
        case Problem.NOT_RECENTLY_CHECKED:
            checked = reading.last_checked_time
            return "it was never probed" if checked is None else f"it was last probed {now - checked} ago"
        case Problem.NOT_REPLICATING:
            return "; ".join(stopped_text(channel) for channel in instance.channels if not channel.replicating)
        case Problem.REPLICATION_LAG:
            return "; ".join(_lag(channel) for channel in instance.channels)
        case Problem.ERRANT_GTID:
            return f"its sources never had {instance.errant_gtid_set}"
        case Problem.ERRANT_GTID_UNKNOWN:
            return f"it is unknown whether it has errant transactions: {instance.errant_gtid_unknown_reason}"
        case Problem.SEEN_TWICE:
            return f"another server has the same server UUID: {instance.server_uuid}"
        case Problem.NAME_RESOLVES_ELSEWHERE:
            return f"its name now resolves to {', '.join(instance.addresses)}, but its connection uses another address"
        case Problem.MOVED:
            return f"its server responds at {', '.join(map(str, instance.other_endpoints))} now, and no longer here"
        case Problem.REPLICATION_RING:
            return "it is part of a replication ring: break the ring by hand, there is no automatic recovery"
        case Problem.GROUP_MEMBER_NOT_ONLINE:
            return (
                f"its state in the replication group is {instance.group.state.value if instance.group else 'unknown'}"
            )
        case Problem.READING_INCOMPLETE:
            return "; ".join(f"{gap.what}: {gap.problem}" + _by(gap.remedy) for gap in reading.gaps)
        case Problem.IN_MAINTENANCE:
            work = instance.maintenance
            return f"{work.owner} works on it: {work.reason}" if work is not None else "it is in maintenance"
        case Problem.SLOW:
            return f"its last probe took {reading.latency}"
        case Problem.CONNECTIONS_EXHAUSTED:
            most = instance.settings.max_connections if instance.settings is not None else None
            return f"{instance.connection_count} connections of {most} are open"
        case Problem.LATENCY_RISING if grey is not None:
            return f"probes take {grey.recent_latency}, usually {grey.baseline_latency}"
        case Problem.WRITE_BLOCKED | Problem.DISK_FULL if grey is not None:
            return f"the last write probe returned {grey.write_state.value} ({grey.error_number})"
        case _:
            return str(problem.value).replace("_", " ")


def _by(remedy: str) -> str:
    return f" (solved by: {remedy})" if remedy else ""


def stopped_text(channel: ReplicationChannel) -> str:
    """Return a description of the thread states of a channel, with their errors."""
    name = f"channel {channel.name!r} from {channel.source}" if channel.name else f"from {channel.source}"
    states = f"receiver {channel.io_state.value}, applier {channel.sql_state.value}"
    errors = [
        f"{text} ({number})"
        for number, text in ((channel.io_errno, channel.io_error), (channel.sql_errno, channel.sql_error))
        if number
    ]
    return "; ".join((f"{name}: {states}", *errors))


def _lag(channel: ReplicationChannel) -> str:
    lag = channel.lag if channel.query_lag is None else channel.query_lag
    return f"behind {channel.source} by {'an unknown time' if lag is None else lag}"
