"""Derives the history of each server, with events such as a restart or a new source, from topology changes. Pure."""

import enum
from collections.abc import Iterable, Iterator
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.model import Delta
from services.shared.runtime.errors import DomainError
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import has_restarted
from services.shared.topology.reading import Reading
from services.shared.topology.snapshot import Cluster, TopologySnapshot

_MAX_TEXT_LENGTH: Final = 1024
_RATE_LIMIT_PERIOD: Final = timedelta(minutes=10)
_MAX_EVENTS_PER_PERIOD: Final = 100
"""The limit on history events of one server, so that a flapping or hostile server cannot fill the history."""


class HistoryKind(enum.Enum):
    """The kinds of events in the history of an instance."""

    APPEARED = "appeared"
    FORGOTTEN = "forgotten"
    BECAME_PRIMARY = "became_primary"
    BECAME_REPLICA = "became_replica"
    REPOINTED = "repointed"
    READ_ONLY_CHANGED = "read_only_changed"
    VERSION_CHANGED = "version_changed"
    RESTARTED = "restarted"
    IDENTITY_REPLACED = "identity_replaced"
    UNREACHABLE = "unreachable"
    REACHABLE = "reachable"
    CLUSTER_CHANGED = "cluster_changed"
    MOVED = "moved"


@dataclass(frozen=True, slots=True)
class HistoryEvent:
    """One event in the history of an instance.

    Attributes:
        event_time: When discovery detected the event.
        cluster_id: The cluster after the event, or before it for `FORGOTTEN`. It is "" if the cluster is unknown.
        from_source: The previous source, if the event is a change of source and the server had a source.
        to_source: The new source, if the event is a change of source and the server has a source now.
        state: The server's `extract_stable_fields` after the event, or None if the server was removed.
    """

    key: InstanceKey
    kind: HistoryKind
    event_time: datetime
    cluster_id: str
    text: str
    from_source: InstanceKey | None = None
    to_source: InstanceKey | None = None
    state: Instance | None = None


@dataclass(frozen=True, slots=True)
class HistoryQuery:
    """A filter for the history of servers, with events such as restarts; an event must match all given conditions.

    Attributes:
        cluster_id: Events of instances that were in this cluster at that time, or "" for all clusters.
        begin_time: Events at or after this time.
        end_time: Events before this time.
        before_number: Events with a lower sequence number than this.
    """

    key: InstanceKey | None = None
    cluster_id: str = ""
    begin_time: datetime | None = None
    end_time: datetime | None = None
    before_number: int | None = None
    limit: int = 100


@dataclass
class HistoryExpired(DomainError):
    """The requested time is older than the retained history of the topology."""

    oldest_time: datetime

    def __str__(self) -> str:
        return f"the history starts at {self.oldest_time.isoformat()}; ask for a later time"


class HistoryTracker:
    """Turns changes of the topology into history events, such as "restarted" or "became a replica"."""

    def __init__(self, stored_instances: Iterable[Instance]) -> None:
        self._last_states = {instance.key: instance for instance in stored_instances}
        self._event_counts: dict[InstanceKey, tuple[datetime, int]] = {}  # The start of the period, and the count.

    def derive_events(self, delta: Delta, now: datetime) -> list[HistoryEvent]:
        """Return the history events, such as a restart or a new source, that a change of the topology implies."""
        events: list[HistoryEvent] = []
        for key in sorted(delta.removed):
            old = self._last_states.pop(key, None)
            self._event_counts.pop(key, None)
            if old is not None:
                moved_server = next(
                    (instance for instance in delta.changed.values() if key in instance.other_endpoints), None
                )
                kind = HistoryKind.FORGOTTEN if moved_server is None else HistoryKind.MOVED
                text = "it was forgotten" if moved_server is None else f"its server is now listed as {moved_server.key}"
                events.append(HistoryEvent(key, kind, now, old.cluster_id, text))
        for key in sorted(delta.changed):
            new = delta.changed[key]
            new_events = list(_build_events(self._last_states.get(key), new, now))
            if new_events and self._admit_events(key, len(new_events), now):
                events += new_events
            self._last_states[key] = new
        return events

    def _admit_events(self, key: InstanceKey, new_count: int, now: datetime) -> bool:
        """Count the new events of a server, and return whether its rate limit had not been reached before them."""
        period_start, earlier_count = self._event_counts.get(key, (now, 0))
        if now - period_start >= _RATE_LIMIT_PERIOD:
            period_start, earlier_count = now, 0
        self._event_counts[key] = period_start, earlier_count + new_count
        return earlier_count < _MAX_EVENTS_PER_PERIOD


def _build_events(old: Instance | None, new: Instance, now: datetime) -> Iterator[HistoryEvent]:
    for kind, text in _describe_changes(old, new):
        old_sources, new_sources = (old.sources if old is not None else ()), new.sources
        is_source_change = kind in (HistoryKind.REPOINTED, HistoryKind.BECAME_PRIMARY, HistoryKind.BECAME_REPLICA)
        yield HistoryEvent(
            new.key,
            kind,
            now,
            new.cluster_id,
            text[:_MAX_TEXT_LENGTH],
            from_source=old_sources[0] if is_source_change and old_sources else None,
            to_source=new_sources[0] if is_source_change and new_sources else None,
            state=extract_stable_fields(new),
        )


def _describe_changes(old: Instance | None, new: Instance) -> Iterator[tuple[HistoryKind, str]]:
    if old is None:
        yield HistoryKind.APPEARED, f"seen for the first time, version {new.version or 'unknown'}"
        return
    if old.server_uuid and new.server_uuid != old.server_uuid:
        yield HistoryKind.IDENTITY_REPLACED, f"server {new.server_uuid} responds instead of {old.server_uuid}"
    elif has_restarted(old, new):
        yield HistoryKind.RESTARTED, f"it restarted, after {old.uptime} of uptime"
    if old.server_uuid and old.sources != new.sources:
        yield _describe_source_change(old, new)
    switches = [(old.read_only, old.super_read_only), (new.read_only, new.super_read_only)]
    if old.read_only is not None and switches[0] != switches[1]:
        yield HistoryKind.READ_ONLY_CHANGED, f"read_only is {new.read_only}, super_read_only {new.super_read_only}"
    if old.version and old.version != new.version:
        yield HistoryKind.VERSION_CHANGED, f"version {old.version} became {new.version}"
    if old.cluster_id and old.cluster_id != new.cluster_id:
        yield HistoryKind.CLUSTER_CHANGED, f"it was in cluster {old.cluster_id}"
    if new.moved and not old.moved:
        yield HistoryKind.MOVED, f"its server responds at {', '.join(map(str, new.other_endpoints))}"
    if new.reading.has_failed and not old.reading.has_failed:
        yield HistoryKind.UNREACHABLE, f"it stopped responding: {new.reading.error or 'its probe hangs'}"
    elif old.reading.has_failed and not new.reading.has_failed:
        yield HistoryKind.REACHABLE, "it responds again" if old.server_uuid else "it responds"


def _describe_source_change(old: Instance, new: Instance) -> tuple[HistoryKind, str]:
    old_sources, new_sources = (", ".join(map(str, instance.sources)) for instance in (old, new))
    if not new.sources:
        return HistoryKind.BECAME_PRIMARY, f"it no longer has a source; it replicated from {old_sources}"
    if not old.sources:
        return HistoryKind.BECAME_REPLICA, f"it reads from {new_sources}"
    return HistoryKind.REPOINTED, f"it replicates from {new_sources}; it replicated from {old_sources}"


def extract_stable_fields(instance: Instance) -> Instance:
    """Return a server's state for the history: identity, `read_only`, location and sources, but no positions or lag."""
    return Instance(
        instance.key,
        server_uuid=instance.server_uuid,
        server_id=instance.server_id,
        flavor=instance.flavor,
        version=instance.version,
        version_comment=instance.version_comment,
        hostname=instance.hostname,
        cluster_id=instance.cluster_id,
        read_only=instance.read_only,
        super_read_only=instance.super_read_only,
        log_bin=instance.log_bin,
        log_replica_updates=instance.log_replica_updates,
        channels=tuple(
            ReplicationChannel(channel.source, name=channel.name, source_uuid=channel.source_uuid)
            for channel in instance.channels
        ),
        data_center=instance.data_center,
        region=instance.region,
        environment=instance.environment,
        alias=instance.alias,
        promotion_rule=instance.promotion_rule,
        depth=instance.depth,
        co_primary=instance.co_primary,
        first_seen_time=instance.first_seen_time,
        group=instance.group,
        reading=Reading(last_check_valid=not instance.reading.has_failed, error=instance.reading.error),
    )


def build_past_topology(
    instances: Iterable[Instance], time: datetime, clusters: dict[str, Cluster]
) -> TopologySnapshot:
    """Return the topology at a past time, built from the stored states of instances.

    Args:
        instances: The last state of each instance before that time.
        clusters: The current clusters, for their aliases.
    """
    by_key = {instance.key: instance for instance in instances}
    members: dict[str, list[Instance]] = {}
    for instance in by_key.values():
        if instance.cluster_id:
            members.setdefault(instance.cluster_id, []).append(instance)
    past_clusters = {
        cluster_id: _build_past_cluster(cluster_id, cluster_members, clusters.get(cluster_id))
        for cluster_id, cluster_members in sorted(members.items())
    }
    return TopologySnapshot(snapshot_time=time, clusters=past_clusters, instances=by_key)


def _build_past_cluster(cluster_id: str, members: list[Instance], current_cluster: Cluster | None) -> Cluster:
    tops = [instance.key for instance in members if not instance.sources and instance.server_uuid]
    primary = tops[0] if len(tops) == 1 else None
    alias = (
        current_cluster.alias
        if current_cluster is not None
        else str(primary or min(instance.key for instance in members))
    )
    return Cluster(cluster_id, alias, primary=primary, instance_count=len(members))


def filter_snapshot(snapshot: TopologySnapshot, cluster_id: str) -> TopologySnapshot:
    """Return the part of a snapshot that belongs to one cluster; empty if the cluster did not exist."""
    return replace(
        snapshot,
        clusters={other_id: cluster for other_id, cluster in snapshot.clusters.items() if other_id == cluster_id},
        instances={key: instance for key, instance in snapshot.instances.items() if instance.cluster_id == cluster_id},
    )
