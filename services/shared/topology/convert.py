"""Converts the topology between values and proto messages. Pure.

The fields have the same names, except where a function says otherwise.
"""

from typing import Final

from primacy.discovery.v1 import discovery_pb2
from primacy.topology.v1 import topology_pb2 as pb

from services.shared.mapping import enum_mapping, mapping, time_from_proto, time_to_proto
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, Upstream
from services.shared.topology.drift import Drift
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey, key_of
from services.shared.topology.reading_update import ReadingUpdate
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor, SemiSync
from services.shared.topology.shortfall import SchemaComparison
from services.shared.topology.snapshot import Cluster, TopologySnapshot


def key_to_proto(key: InstanceKey | None) -> str:
    """Return `host:port`; None becomes an empty field."""
    return "" if key is None else str(key)


key_from_proto: Final = key_of

flavor_to_proto, flavor_from_proto = enum_mapping(Flavor, pb.Flavor.DESCRIPTOR)
rule_to_proto, rule_from_proto = enum_mapping(PromotionRule, pb.PromotionRule.DESCRIPTOR, PromotionRule.NEUTRAL)
drift_from_proto = mapping(Drift, pb.Drift)[1]
schema_to_proto = mapping(SchemaComparison, pb.SchemaComparison)[0]
role_to_proto, role_from_proto = enum_mapping(Role, pb.Role.DESCRIPTOR)
position_to_proto, position_from_proto = mapping(BinlogPosition, pb.BinlogPosition)
channel_to_proto, channel_from_proto = mapping(ReplicationChannel, pb.ReplicationChannel, without=["known_lag"])
semi_sync_to_proto, semi_sync_from_proto = mapping(SemiSync, pb.SemiSync)
upstream_to_proto, upstream_from_proto = mapping(Upstream, pb.Upstream)
instance_to_proto, instance_from_proto = mapping(Instance, pb.Instance)
reading_update_to_proto, reading_update_from_proto = mapping(ReadingUpdate, discovery_pb2.ReadingUpdate)
cluster_to_proto, cluster_from_proto = mapping(Cluster, pb.Cluster, without=("verdict", "problem"))


def snapshot_to_proto(snapshot: TopologySnapshot) -> pb.TopologySnapshot:
    """Convert a snapshot, with clusters sorted by id and instances by endpoint."""
    return pb.TopologySnapshot(
        revision=snapshot.revision,
        snapshot_time=time_to_proto(snapshot.snapshot_time),
        clusters=[cluster_to_proto(snapshot.clusters[cluster_id]) for cluster_id in sorted(snapshot.clusters)],
        instances=[instance_to_proto(snapshot.instances[key]) for key in sorted(snapshot.instances)],
    )


def snapshot_from_proto(message: pb.TopologySnapshot) -> TopologySnapshot:
    clusters = [cluster_from_proto(cluster) for cluster in message.clusters]
    instances = [instance_from_proto(instance) for instance in message.instances]
    return TopologySnapshot(
        revision=message.revision,
        snapshot_time=time_from_proto(message.snapshot_time) if message.HasField("snapshot_time") else None,
        clusters={cluster.cluster_id: cluster for cluster in clusters},
        instances={instance.key: instance for instance in instances},
    )
