"""Derives the history of each server, with events such as a restart or a new source, from topology changes. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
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

_MAX_TEXT: Final = 1024
_PERIOD: Final = timedelta(minutes=10)
_MAX_IN_PERIOD: Final = 100
"""The limit on history events of one server per `_PERIOD`, so that a flapping server cannot fill the history."""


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
        event_time: When discovery detected it.
        cluster_id: The cluster after the event, or before it for `FORGOTTEN`; empty = unknown.
        from_source: The previous source; None = no source, or not relevant.
        to_source: The new source; None = no source, or not relevant.
        state: The instance after the event, without values that change continuously; None = it was removed.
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
        cluster_id: Events of instances that were in this cluster at that time; empty = all clusters.
        begin_time: Events at or after this time.
        end_time: Events before this time.
        before_number: Events before the one with this number.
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


class Chronicle:
    """Turns changes of the topology into history events, such as "restarted" or "became a replica"."""

    def __init__(self, remembered: Iterable[Instance]) -> None:
        self._known = {instance.key: instance for instance in remembered}
        self._counted: dict[InstanceKey, tuple[datetime, int]] = {}  # Events of an instance, and since when.

    def note(self, delta: Delta, now: datetime) -> list[HistoryEvent]:
        """Return the history events, such as a restart or a new source, that a change of the topology implies."""
        events: list[HistoryEvent] = []
        for key in sorted(delta.removed):
            old = self._known.pop(key, None)
            self._counted.pop(key, None)
            if old is not None:
                known = next((instance for instance in delta.changed.values() if key in instance.other_endpoints), None)
                kind = HistoryKind.FORGOTTEN if known is None else HistoryKind.MOVED
                text = "it was forgotten" if known is None else f"its server is now listed as {known.key}"
                events.append(HistoryEvent(key, kind, now, old.cluster_id, text))
        for key in sorted(delta.changed):
            new = delta.changed[key]
            happened = list(_events(self._known.get(key), new, now))
            if happened and self._has_room(key, len(happened), now):
                events += happened
            self._known[key] = new
        return events

    def _has_room(self, key: InstanceKey, count: int, now: datetime) -> bool:
        """Count new events of an instance, and return whether they are within its rate limit.

        A hostile server could otherwise fill the history by changing its state in each probe.
        """
        since, before = self._counted.get(key, (now, 0))
        if now - since >= _PERIOD:
            since, before = now, 0
        self._counted[key] = since, before + count
        return before < _MAX_IN_PERIOD


def _events(old: Instance | None, new: Instance, now: datetime) -> Iterator[HistoryEvent]:
    for kind, text in _events_between(old, new):
        before, after = (old.sources if old is not None else ()), new.sources
        moved = kind in (HistoryKind.REPOINTED, HistoryKind.BECAME_PRIMARY, HistoryKind.BECAME_REPLICA)
        yield HistoryEvent(
            new.key,
            kind,
            now,
            new.cluster_id,
            text[:_MAX_TEXT],
            from_source=before[0] if moved and before else None,
            to_source=after[0] if moved and after else None,
            state=stable_part(new),
        )


def _events_between(old: Instance | None, new: Instance) -> Iterator[tuple[HistoryKind, str]]:
    if old is None:
        yield HistoryKind.APPEARED, f"seen for the first time, version {new.version or 'unknown'}"
        return
    if old.server_uuid and new.server_uuid != old.server_uuid:
        yield HistoryKind.IDENTITY_REPLACED, f"server {new.server_uuid} responds instead of {old.server_uuid}"
    elif has_restarted(old, new):
        yield HistoryKind.RESTARTED, f"it restarted, after {old.uptime} of uptime"
    if old.server_uuid and old.sources != new.sources:
        yield _changed_sources(old, new)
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


def _changed_sources(old: Instance, new: Instance) -> tuple[HistoryKind, str]:
    before, after = (", ".join(map(str, one.sources)) for one in (old, new))
    if not new.sources:
        return HistoryKind.BECAME_PRIMARY, f"it no longer has a source; it replicated from {before}"
    if not old.sources:
        return HistoryKind.BECAME_REPLICA, f"it reads from {after}"
    return HistoryKind.REPOINTED, f"it replicates from {after}; it replicated from {before}"


def stable_part(instance: Instance) -> Instance:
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


def past_topology(instances: Iterable[Instance], time: datetime, clusters: dict[str, Cluster]) -> TopologySnapshot:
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
    then = {name: _past_cluster(name, group, clusters.get(name)) for name, group in sorted(members.items())}
    return TopologySnapshot(snapshot_time=time, clusters=then, instances=by_key)


def _past_cluster(cluster_id: str, members: list[Instance], now: Cluster | None) -> Cluster:
    tops = [instance.key for instance in members if not instance.sources and instance.server_uuid]
    primary = tops[0] if len(tops) == 1 else None
    label = now.alias if now is not None else str(primary or min(instance.key for instance in members))
    return Cluster(cluster_id, label, primary=primary, instance_count=len(members))


def of_cluster(snapshot: TopologySnapshot, cluster_id: str) -> TopologySnapshot:
    """Return the part of a snapshot that belongs to one cluster; empty if the cluster did not exist."""
    return replace(
        snapshot,
        clusters={name: one for name, one in snapshot.clusters.items() if name == cluster_id},
        instances={key: one for key, one in snapshot.instances.items() if one.cluster_id == cluster_id},
    )
