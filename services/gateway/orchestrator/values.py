"""Topologies, findings and recoveries as JSON values with orchestrator's names; pure."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, timedelta
from hashlib import sha256
from typing import Any, Final

from google.protobuf.timestamp_pb2 import Timestamp
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2 as pb

from services.shared.narration.recoveries import SUCCEEDED
from services.shared.runtime.clock import wall_now
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.convert import instance_from_proto, key_from_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import DETACHED
from services.shared.topology.server import GroupMemberState

type Values = dict[str, Any]

NO_PROBLEM: Final = "NoProblem"
_NO_TIME: Final = "0000-00-00 00:00:00"
_NO_THREAD: Final = -1
_THREADS: Final = {"off": 0, "on": 1, "connecting": 2}
"""States of a replication thread as orchestrator numbers them."""


def host_port(host: str, port: str) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def key(endpoint: str) -> Values:
    """Return host and port; they are empty and 0 for an empty endpoint."""
    host, port = key_from_proto(endpoint)
    return {"Hostname": host, "Port": port}


def time_text(timestamp: Timestamp) -> str:
    return timestamp.ToDatetime().strftime("%Y-%m-%d %H:%M:%S") if timestamp.ByteSize() else _NO_TIME


def _nullable(number: int | None) -> Values:
    """Return a number that may be NULL, as Go's database library writes it."""
    return {"Int64": number or 0, "Valid": number is not None}


def _position(position: pb.BinlogPosition) -> Values:
    return {"LogFile": position.file, "LogPos": position.position, "Type": 0}


def channels_in_use(instance: pb.Instance) -> Sequence[pb.ReplicationChannel]:
    return () if instance.channels_left_over else instance.channels


def responds(instance: pb.Instance) -> bool:
    return instance_from_proto(instance).responds


def is_detached(instance: pb.Instance) -> bool:
    return any(key(channel.source)["Hostname"].startswith(DETACHED) for channel in instance.channels)


def _seconds(span: timedelta | None) -> int | None:
    return None if span is None else int(span.total_seconds())


def lag_s(server: Instance) -> int | None:
    """Return the lag of the first channel, by the operator's query if there is one; None = unknown, or no channel."""
    return _seconds(server.channels_in_use[0].known_lag) if server.channels_in_use else None


class Inventory:
    """A snapshot, in the order in which orchestrator lists servers."""

    def __init__(self, snapshot: pb.TopologySnapshot) -> None:
        self.clusters: Mapping[str, pb.Cluster] = {cluster.cluster_id: cluster for cluster in snapshot.clusters}
        self.instances: Mapping[str, pb.Instance] = {
            instance.endpoint: instance
            for instance in sorted(snapshot.instances, key=lambda instance: key_from_proto(instance.endpoint))
        }
        self._replicas: dict[str, list[pb.Instance]] = {}
        for instance in self.instances.values():
            for channel in channels_in_use(instance):
                self._replicas.setdefault(channel.source, []).append(instance)

    def replicas_of(self, instance: pb.Instance) -> Sequence[pb.Instance]:
        return self._replicas.get(instance.endpoint, ())

    def primaries(self) -> list[pb.Instance]:
        names = [cluster.primary for cluster in self.clusters.values() if cluster.primary]
        return [self.instances[name] for name in names if name in self.instances]

    def cluster_name(self, cluster_id: str) -> str:
        """Return the name that orchestrator would give to a cluster: the endpoint of its primary."""
        cluster = self.clusters.get(cluster_id, pb.Cluster())
        return cluster.primary if cluster.primary else cluster_id

    def cluster(self, cluster_id: str, *, automated: bool) -> Values:
        """Return a cluster; `automated`: its policy permits automatic recoveries."""
        cluster = self.clusters.get(cluster_id, pb.Cluster())
        return {
            "ClusterName": self.cluster_name(cluster_id),
            "ClusterAlias": cluster.alias,
            "ClusterDomain": cluster.domain,
            "CountInstances": cluster.instance_count,
            "HeuristicLag": 0,
            "HasAutomatedMasterRecovery": automated,
            "HasAutomatedIntermediateMasterRecovery": automated,
        }

    def instance(self, instance: pb.Instance) -> Values:
        """Return an instance with all names that orchestrator's users rely on."""
        cluster = self.clusters.get(instance.cluster_id, pb.Cluster())
        replicas = [key(replica.endpoint) for replica in self.replicas_of(instance)]
        server = instance_from_proto(instance)
        logs_updates = server.logs_what_it_replicates or (
            server.lacks_binary_log and not server.omits_replicated_from_log
        )
        return {
            "Key": key(instance.endpoint),
            "InstanceAlias": instance.alias,
            "ServerID": instance.server_id,
            "ServerUUID": instance.server_uuid,
            "Uptime": instance.uptime.seconds,
            "Version": instance.version,
            "VersionComment": instance.version_comment,
            "FlavorName": "Percona" if "Percona" in server.version_comment else server.traits.name,
            "ReadOnly": instance.read_only,
            "Binlog_format": instance.binlog_format,
            "LogBinEnabled": server.has_binary_log,
            "LogSlaveUpdatesEnabled": logs_updates,
            "LogReplicationUpdatesEnabled": logs_updates,
            "SelfBinlogCoordinates": _position(instance.binlog_position),
            **_replication(instance, server),
            **_gtid(server),
            "SlaveHosts": replicas,
            "Replicas": replicas,
            "ClusterName": self.cluster_name(instance.cluster_id),
            "SuggestedClusterAlias": cluster.alias,
            "DataCenter": instance.data_center,
            "Region": instance.region,
            "PhysicalEnvironment": instance.environment,
            "ReplicationDepth": instance.depth,
            "IsCoMaster": instance.co_primary,
            **_semi_sync(instance.semi_sync),
            **_group(instance.group),
            **_reading(instance, server),
            **_decisions(instance),
        }


def _replication(instance: pb.Instance, server: Instance) -> Values:
    """Return the facts of the first channel: orchestrator knows no others."""
    channel = instance.channels[0] if instance.channels else pb.ReplicationChannel()
    first = server.channels[0] if server.channels else ReplicationChannel(server.key)
    io, sql = (_THREADS.get(word, _NO_THREAD) for word in first.thread_words)
    lag = _nullable(lag_s(server))
    return {
        "MasterKey": key(channel.source),
        "MasterUUID": channel.source_uuid,
        "IsDetachedMaster": is_detached(instance),
        "IsDetached": is_detached(instance),
        "AllowTLS": channel.tls,
        "HasReplicationCredentials": bool(channel.settings.user),
        "Slave_SQL_Running": first.is_applying,
        "Slave_IO_Running": first.is_receiving,
        "ReplicationSQLThreadRuning": first.is_applying,
        "ReplicationIOThreadRuning": first.is_receiving,
        "ReplicationSQLThreadState": sql,
        "ReplicationIOThreadState": io,
        "LastSQLError": channel.sql_error,
        "LastIOError": channel.io_error,
        "SecondsBehindMaster": _nullable(_seconds(first.reported_lag)),
        "SlaveLagSeconds": lag,
        "ReplicationLagSeconds": lag,
        "SQLDelay": channel.sql_delay.seconds,
        "ReadBinlogCoordinates": _position(channel.read_position),
        "ExecBinlogCoordinates": _position(channel.executed_position),
        "HasReplicationFilters": channel.settings.HasField("filters") and bool(channel.settings.filters.ByteSize()),
    }


def _gtid(instance: Instance) -> Values:
    is_mariadb = instance.traits.has_gtid_positions
    positioned = any(channel.gtid_positioning for channel in instance.channels)
    return {
        "GTIDMode": instance.gtid_mode,
        "SupportsOracleGTID": instance.gtid_mode == "ON",
        "UsingOracleGTID": positioned and not is_mariadb,
        "UsingMariaDBGTID": positioned and is_mariadb,
        "UsingPseudoGTID": False,
        "ExecutedGtidSet": instance.executed_gtid_set,
        "GtidPurged": instance.purged_gtid_set,
        "GtidErrant": instance.errant_gtid_set,
    }


def _semi_sync(state: pb.SemiSync) -> Values:
    return {
        "SemiSyncAvailable": state.HasField("source_enabled") and state.HasField("replica_enabled"),
        "SemiSyncPriority": state.priority,
        "SemiSyncMasterEnabled": state.source_enabled,
        "SemiSyncReplicaEnabled": state.replica_enabled,
        "SemiSyncMasterTimeout": state.timeout.ToMilliseconds(),
        "SemiSyncMasterWaitForReplicaCount": state.wait_for_replica_count,
        "SemiSyncMasterStatus": state.source_status,
        "SemiSyncMasterClients": state.clients,
        "SemiSyncReplicaStatus": state.replica_status,
    }


def group_primary(group: pb.GroupState) -> str:
    """Return the endpoint of the primary of a replication group; empty if there is none."""
    return next((member.endpoint for member in group.members if member.role == pb.GROUP_MEMBER_ROLE_PRIMARY), "")


def _group(group: pb.GroupState) -> Values:
    primary = group_primary(group)
    return {
        "ReplicationGroupName": group.name,
        "ReplicationGroupIsSinglePrimary": group.single_primary,
        "ReplicationGroupMemberState": pb.GroupMemberState.Name(group.state).rpartition("_")[2] if group.state else "",
        "ReplicationGroupMemberRole": pb.GroupMemberRole.Name(group.role).rpartition("_")[2] if group.role else "",
        "ReplicationGroupMembers": [key(member.endpoint) for member in group.members],
        "ReplicationGroupPrimaryInstanceKey": key(primary),
    }


def _reading(instance: pb.Instance, server: Instance) -> Values:
    reading, seen = instance.reading, instance.reading.HasField("last_seen_time")
    age_s = int((wall_now() - reading.last_seen_time.ToDatetime(UTC)).total_seconds()) if seen else 0
    return {
        "LastSeenTimestamp": time_text(reading.last_seen_time),
        "IsLastCheckValid": server.responds,
        "IsUpToDate": not reading.outdated,
        "IsRecentlyChecked": not reading.outdated,
        "SecondsSinceLastSeen": _nullable(max(age_s, 0) if seen else None),
        "LastDiscoveryLatency": reading.latency.ToNanoseconds(),
        "Problems": problems(server),
    }


def problems(server: Instance) -> list[str]:
    """Return the problems that orchestrator lists for an instance: at most one about its state, then the others."""
    states = {
        "not_recently_checked": server.reading.outdated,
        "last_check_invalid": not server.responds,
        "not_replicating": server.has_broken_replication,
        "replication_lag": server.lags,
    }
    others = {
        "errant_gtid": server.errant_gtid_set,
        "group_replication_member_not_online": server.group and server.group.state is not GroupMemberState.ONLINE,
    }
    return [name for name, holds in states.items() if holds][:1] + [name for name, holds in others.items() if holds]


def rule_name(rule: pb.PromotionRule.ValueType) -> str:
    """Return a promotion rule as orchestrator writes it: `prefer_not`."""
    name = pb.PromotionRule.Name(rule).removeprefix("PROMOTION_RULE_").lower()
    return "neutral" if name == "unspecified" else name


def _decisions(instance: pb.Instance) -> Values:
    rule = rule_name(instance.promotion_rule)
    return {
        "IsCandidate": rule in {"must", "prefer"},
        "PromotionRule": rule,
        "IsDowntimed": instance.HasField("downtime"),
        "DowntimeReason": instance.downtime.reason,
        "DowntimeOwner": instance.downtime.owner,
        "DowntimeEndTimestamp": time_text(instance.downtime.end_time) if instance.HasField("downtime") else "",
    }


def analysis(finding: analysis_pb2.Finding, fleet: Inventory, *, automated: bool) -> Values:
    counts, replicas = finding.counts, [key(replica) for replica in finding.replicas]
    instance = fleet.instances.get(finding.instance, pb.Instance())
    return {
        "AnalyzedInstanceKey": key(finding.instance),
        "AnalyzedInstanceMasterKey": key(next(iter(finding.sources), "")),
        "ClusterDetails": fleet.cluster(finding.cluster_id, automated=automated),
        "AnalyzedInstanceDataCenter": instance.data_center,
        "AnalyzedInstanceRegion": instance.region,
        "AnalyzedInstancePhysicalEnvironment": instance.environment,
        "IsMaster": finding.instance_type == analysis_pb2.INSTANCE_TYPE_PRIMARY,
        "IsCoMaster": finding.instance_type == analysis_pb2.INSTANCE_TYPE_CO_PRIMARY,
        "LastCheckValid": responds(instance),
        "CountReplicas": counts.replicas,
        "CountValidReplicas": counts.valid,
        "CountValidReplicatingReplicas": counts.replicating,
        "CountReplicasFailingToConnectToMaster": counts.failing_to_connect,
        "CountDowntimedReplicas": counts.downtimed,
        "CountLaggingReplicas": counts.lagging,
        "CountDelayedReplicas": counts.delayed,
        "Replicas": replicas,
        "SlaveHosts": replicas,
        "Analysis": finding.orchestrator_code or NO_PROBLEM,
        "Description": finding.description,
        "StructureAnalysis": list(finding.orchestrator_warnings),
        "IsDowntimed": finding.downtimed,
        "IsReplicasDowntimed": finding.replicas_downtimed,
        "IsActionableRecovery": finding.actionable,
        "IsReadOnly": instance.read_only,
    }


def recovery_number(recovery_id: str) -> int:
    """Return the number by which orchestrator's clients know a recovery; 48 bits, so that JavaScript can read it."""
    return int.from_bytes(sha256(recovery_id.encode()).digest()[:6])


def recovery(record: recovery_pb2.Recovery) -> Values:
    is_known = record.HasField("acknowledgement")
    return {
        "Id": recovery_number(record.recovery_id),
        "UID": record.recovery_id,
        "AnalysisEntry": {
            "AnalyzedInstanceKey": key(record.instance),
            "ClusterDetails": {"ClusterName": record.instance, "ClusterAlias": record.cluster_alias},
            "Analysis": record.orchestrator_code,
            "Description": record.description,
        },
        "SuccessorKey": key(record.successor) if record.successor else None,
        "IsActive": record.state == recovery_pb2.Recovery.STATE_RUNNING,
        "IsSuccessful": record.state in SUCCEEDED,
        "LostReplicas": [key(replica) for replica in record.lost_replicas],
        "AllErrors": [record.error] if record.error else [],
        "RecoveryStartTimestamp": time_text(record.start_time),
        "RecoveryEndTimestamp": time_text(record.end_time) if record.HasField("end_time") else "",
        "ProcessingNodeHostname": record.node,
        "Acknowledged": is_known,
        "AcknowledgedBy": record.acknowledgement.owner if is_known else "",
        "AcknowledgedComment": record.acknowledgement.reason if is_known else "",
    }


def steps(record: recovery_pb2.Recovery) -> list[Values]:
    return [
        {
            "RecoveryUID": record.recovery_id,
            "AuditAt": time_text(step.start_time),
            "Message": f"{step.instance}: {step.outcome or step.error or '; '.join(step.statements)}",
        }
        for step in record.steps
    ]


def listed(instances: Iterable[pb.Instance], fleet: Inventory) -> list[Values]:
    return [fleet.instance(instance) for instance in instances]
