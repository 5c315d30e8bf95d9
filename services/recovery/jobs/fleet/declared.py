"""What is declared about the fleet now, in the terms of the fleet file."""

import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from primacy.consensus.v1 import registry_pb2 as pb

from services.shared.registry.fleet_file import WeeklyTime, write_fleet_file
from services.shared.registry.items import FLEET, Registry, Scope, permanent_of
from services.shared.registry.labels import parse_labels
from services.shared.registry.policy import values_of
from services.shared.runtime.clock import to_wall
from services.shared.topology.convert import rule_from_proto
from services.shared.topology.key import InstanceKey, is_endpoint
from services.shared.topology.snapshot import TopologySnapshot
lazy from services.recovery.core.model.servers.record import ClusterRecord


def values_in(item: Any) -> dict[str, Any]:
    """Return the values of an item of the registry by their keys in the file; None has none."""
    match item:
        case pb.Policy():
            return {name: value for name, value in values_of(item).items() if value is not None}
        case pb.ClusterName():
            return {"name": item.alias} | ({"domain": item.domain} if item.domain else {})
        case pb.ClusterLabels():
            return dict(parse_labels(item.labels))
        case pb.InstanceSite():
            return {"site": item.site}
        case pb.InstancePromotionRule():
            return {"rule": rule_from_proto(item.rule)}
        case pb.Setting():
            return {item.name: item.value}
    return {}


def permanent_values(item: Any) -> dict[str, Any]:
    return values_in(permanent_of(item))


def temporary_values(item: Any) -> dict[str, Any]:
    """Return the values of an item that end at its expiry; None for a permanent value that is cleared until then."""
    present, permanent = values_in(item), permanent_values(item)
    return {name: present.get(name) for name in present | permanent if present.get(name) != permanent.get(name)}


def drill_of(record: ClusterRecord | None) -> WeeklyTime | None:
    """Return when a cluster has its weekly drill. A single drill is temporary, so the file does not have it."""
    drill = record and record.planned_work.drill
    return WeeklyTime.of(to_wall(drill.next_time)) if drill and drill.weekly and drill.next_time else None


def digest(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=6).hexdigest()


type _Records = Mapping[str, ClusterRecord]
"""A dataclass evaluates its annotations, and with them a lazy import; it does not evaluate an alias."""


@dataclass(frozen=True)
class DeclaredFleet:
    """The state of one moment. Nothing in it changes, so a thread can read it."""

    registry: Registry
    snapshot: TopologySnapshot
    records: _Records

    @cached_property
    def names(self) -> dict[str, str]:
        """The name of each cluster by ID, also if a label gives it; empty = none. Forgotten clusters are left out."""
        aliases = {key: record.alias for key, record in self.records.items()}
        aliases |= {key: cluster.alias for key, cluster in self.snapshot.clusters.items()}
        aliases |= {key: name.alias for key, name in self.registry.names.items() if key in aliases}
        return {key: "" if is_endpoint(alias) else alias for key, alias in aliases.items()}

    @cached_property
    def keys(self) -> dict[str, str]:
        """The key of each cluster in the file, by ID: its name if that identifies it, or else its first server."""
        counts = Counter(self.names.values())
        return {
            key: name
            if name and (counts[name] == 1 or key in self.registry.names)
            else str(min(self.servers_of(key), default=key))
            for key, name in self.names.items()
        }

    @cached_property
    def servers(self) -> list[InstanceKey]:
        """The servers about which anything is declared."""
        scopes = (scope.instance for scope in self.registry.policies if scope.instance is not None)
        return sorted({*self.registry.sites, *self.registry.rules, *scopes})

    @cached_property
    def etag(self) -> str:
        """Changes with every declaration, but not with a failover or a new server."""
        clusters = ((key, drill_of(record), record.subclusters) for key, record in sorted(self.records.items()))
        return digest((self.registry.declared_version, [cluster for cluster in clusters if any(cluster[1:])]))

    @cached_property
    def _recorded(self) -> dict[InstanceKey, str]:
        return {member.endpoint: key for key, record in self.records.items() for member in record.members}

    def cluster_at(self, endpoint: InstanceKey) -> str:
        """Return the ID of the cluster of a server; empty = the server is unknown."""
        server = self.snapshot.at(endpoint)
        return self._recorded.get(endpoint, "") if server is None else server.cluster_id

    def servers_of(self, cluster_id: str) -> tuple[InstanceKey, ...]:
        monitored = [server.key for server in self.snapshot.members(cluster_id)]
        recorded = self.records[cluster_id].members if cluster_id in self.records else ()
        return tuple(sorted(monitored or {member.endpoint for member in recorded}))

    def standbys_of(self, cluster_id: str) -> dict[str, tuple[InstanceKey, ...]]:
        """Return the servers of each part of a cluster but the one with its name, so a switchover changes nothing."""
        if (record := self.records.get(cluster_id)) is None or not record.subclusters:
            return {}
        own = name if (name := self.names[cluster_id]) in record.subclusters else record.active_subcluster
        return {
            name: tuple(sorted({member.endpoint for member in record.members if member.subcluster == name}))
            for name in record.subclusters
            if name != own
        }

    def export(self) -> str:
        """Return the fleet file."""
        registry = self.registry
        servers = {str(key): self._server_table(key) for key in self.servers}
        return write_fleet_file(
            {
                "settings": {name: setting.value for name, setting in registry.settings.items()},
                "policy": permanent_values(registry.policies.get(FLEET)),
                "clusters": {key: self._cluster_table(cluster_id) for cluster_id, key in self.keys.items()},
                "servers": {key: table for key, table in servers.items() if table},
            }
        )

    def _cluster_table(self, cluster_id: str) -> dict[str, Any]:
        return {
            "seeds": self.servers_of(cluster_id),
            "domain": values_in(self.registry.names.get(cluster_id)).get("domain"),
            "labels": self.registry.labels_of(cluster_id),
            "drill": drill_of(self.records.get(cluster_id)),
            "standbys": self.standbys_of(cluster_id),
            "policy": permanent_values(self.registry.policies.get(Scope(cluster_id))),
        }

    def _server_table(self, key: InstanceKey) -> dict[str, Any]:
        registry = self.registry
        items = (registry.sites.get(key), registry.rules.get(key), registry.policies.get(Scope(instance=key)))
        table = {name: value for item in items for name, value in permanent_values(item).items()}
        return table | {"force": True} if table and key not in self.snapshot.instances else table
