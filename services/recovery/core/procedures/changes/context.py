"""The input of a planner of changes: the request, and new readings of the servers that it affects. Pure.

Planners and their helpers raise `Refused` if the change is impossible or forbidden.
"""

from collections.abc import Iterable, Mapping
from copy import replace
from dataclasses import dataclass, field
from typing import Final

from services.recovery.core.model.binary_logs import LogFile, RunningCopy
from services.recovery.core.model.change import (
    ChangeKind,
    ChangePlan,
    ChangeRefusal,
    ChangeRequest,
    LeftOut,
    Refused,
)
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import describe_unreachable, list_sources_above
from services.recovery.core.model.step import Step, number_steps
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

_THREAD_CHANGES: Final = (ChangeKind.START_REPLICATION, ChangeKind.STOP_REPLICATION, ChangeKind.RESTART_REPLICATION)
"""The changes that also apply to an upstream."""


@dataclass(frozen=True, slots=True)
class QuerySession:
    """A client session on a server.

    Attributes:
        ours: The session belongs to primacy's account.
    """

    connection_id: int
    user: str
    command: str
    ours: bool = False


@dataclass(frozen=True, slots=True)
class GtidReadiness:
    """The facts that decide whether a MySQL server can change to `gtid_mode = ON`.

    Attributes:
        consistency: `enforce_gtid_consistency`: `OFF`, `WARN` or `ON`.
        violations: One text for each kind of statement that the server has counted as unsafe with GTIDs since its
            start, with the count and the last time. None if the server does not count them.
        anonymous_count: Number of open transactions without a GTID.
        persists: The server keeps the values of `SET PERSIST` after a restart.
    """

    consistency: str
    violations: tuple[str, ...] | None = ()
    anonymous_count: int = 0
    persists: bool = True

    @property
    def why_unsafe(self) -> str:
        """Why the workload is not known to be safe with GTIDs, with the remedy. Empty if it is safe."""
        if self.consistency == "ON":
            return ""
        if self.consistency != "WARN" and not self.violations:
            return "enforce_gtid_consistency was switched off again, so it has not counted unsafe statements"
        if self.violations is None:
            return (
                "it does not count unsafe statements: if its error log shows no `Statement violates GTID consistency`"
                " under your whole workload, repeat with --observe 0s"
            )
        if not self.violations:
            return ""
        return (
            f"applications have sent statements that would fail with GTIDs: {', '.join(self.violations)}. Change them,"
            " then reset the count there with `TRUNCATE performance_schema.events_errors_summary_global_by_error`"
        )


@dataclass(frozen=True, slots=True)
class ServerDetails:
    """Data that only some planners need from a server.

    Attributes:
        binary_logs: The server's binary logs, oldest first.
        log_directory: The directory of the binary logs, or "" if unknown.
        replication_user: The replication account for a server without a channel, or "" if none is known.
        has_other_password: The server is known to refuse the configured password of `replication_user`.
        failed_transaction: The GTID at which the channel's applier stopped, or "" if it is not reported.
        changes_data: Whether the transactions to inject change data, or None if unknown.
    """

    binary_logs: tuple[LogFile, ...] = ()
    log_directory: str = ""
    session: QuerySession | None = None
    failed_transaction: str = ""
    replication_user: str = ""
    has_other_password: bool = False
    changes_data: bool | None = None
    gtid_readiness: GtidReadiness | None = None


@dataclass(frozen=True, slots=True)
class ChangeContext:
    """The input of a plan.

    Attributes:
        cluster: The cluster of the requested instance, with new readings of the relevant servers.
        gtid_readiness: The readiness of each MySQL member, if the change needs it and it could be read.
        copy: The rebuild that is running in the cluster; None = there is none.
    """

    cluster: Cluster
    request: ChangeRequest
    details: ServerDetails = field(default_factory=ServerDetails)
    gtid_readiness: Mapping[InstanceKey, GtidReadiness | None] = field(default_factory=dict)
    copy: RunningCopy | None = None

    @property
    def snapshot(self) -> TopologySnapshot:
        return self.cluster.snapshot

    @property
    def policy(self) -> Policy:
        return self.cluster.policy

    @property
    def primary(self) -> InstanceKey | None:
        """The endpoint under which discovery lists the recorded primary, or None if the cluster is not published."""
        if (primary := self.cluster.primary) is not None and primary.instance is not None:
            return primary.key
        return None if self.cluster.record is None else self.cluster.record.endpoint

    @property
    def instance(self) -> Instance:
        """The instance to change, which must respond."""
        return self.get_responding(self.request.instance)

    def get_responding(self, key: InstanceKey) -> Instance:
        """Return the instance at an endpoint, or raise `Refused` if it is unknown or does not respond."""
        instance = self.snapshot.instances.get(key)
        if instance is None:
            raise Refused(ChangeRefusal.UNREACHABLE, f"{key} is not known; discover it first")
        if silence_reason := describe_unreachable(instance):
            raise Refused(ChangeRefusal.UNREACHABLE, f"{key} {silence_reason}")
        return instance

    def get_channel(self, instance: Instance) -> ReplicationChannel:
        """Return the channel that the request names, or the instance's only channel.

        A start, a stop or a restart may also mean an upstream: by its name, or if it is the server's only channel.
        """
        upstreams = instance.upstreams if self.request.kind in _THREAD_CHANGES else ()
        only_upstream_name = upstreams[0].name if len(upstreams) == 1 and not instance.channels else None
        upstream_name = only_upstream_name if self.request.channel is None else self.request.channel
        if (upstream := next((channel for channel in upstreams if channel.name == upstream_name), None)) is not None:
            return upstream
        if not instance.channels:
            remedy = "" if instance.key == self.primary else "; a rejoin creates one"
            raise Refused(ChangeRefusal.NOT_A_REPLICA, f"{instance.key} is not a replica: it has no channel{remedy}")
        name = self.request.channel
        if name is None and len(instance.channels) == 1:
            return instance.channels[0]
        channel = next((channel for channel in instance.channels if channel.name == name), None)
        if channel is None:
            names = ", ".join(repr(channel.name) for channel in instance.channels)
            raise Refused(ChangeRefusal.CHANNEL_NOT_NAMED, f"{instance.key} has the channels {names}: name one of them")
        return channel

    def list_replicas(self, key: InstanceKey) -> tuple[Instance, ...]:
        """Return the direct replicas of an instance that match the request's pattern, by endpoint."""
        return tuple(
            replica for replica in self.snapshot.direct_replicas(key) if self.request.pattern in str(replica.key)
        )

    def list_sources_above(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        return list_sources_above(self.snapshot, key)

    def plan(self, steps: Iterable[Step], left_out: Iterable[LeftOut] = (), notes: Iterable[str] = ()) -> ChangePlan:
        instance = self.snapshot.instances.get(self.request.instance)
        return ChangePlan(
            kind=self.request.kind,
            cluster_id="" if instance is None else instance.cluster_id,
            instance=self.request.instance,
            target=self.request.target,
            steps=number_steps(steps),
            left_out=tuple(left_out),
            notes=tuple(notes),
            owner=self.request.owner,
            reason=self.request.reason,
        )

    def refuse(self, refusal: ChangeRefusal, reason: str, left_out: Iterable[LeftOut] = ()) -> ChangePlan:
        return replace(self.plan((), left_out), refusal=refusal, refusal_reason=reason)


def group_servers_to_read(context: ChangeContext) -> tuple[tuple[Instance, ...], ...]:
    """Return the servers to read for a change, in groups that must be read one after the other.

    Sources are read last, from the bottom up. If a source were read first, its replicas could receive newer
    transactions meanwhile, and these would seem errant.
    """
    request, snapshot = context.request, context.snapshot
    named_servers = [snapshot.instances[key] for key in (request.instance, request.target) if key is not None]
    source_keys = {source for server in named_servers for source in context.list_sources_above(server.key)}
    if context.primary is not None and context.primary != request.instance:
        source_keys.add(context.primary)
    if request.kind in (ChangeKind.RELOCATE_REPLICAS, ChangeKind.REGROUP_REPLICAS, ChangeKind.ENABLE_CLUSTER_GTID):
        source_keys.add(request.instance)
    first_group = {
        server.key: server
        for named_server in named_servers
        for server in (
            named_server,
            *snapshot.members(named_server.cluster_id),
            *snapshot.direct_replicas(named_server.key),
        )
        if server.key not in source_keys
    }
    depths = {key: len(context.list_sources_above(key)) for key in sorted(source_keys) if key in snapshot.instances}
    levels = (
        tuple(snapshot.instances[key] for key in depths if depths[key] == depth)
        for depth in sorted(set(depths.values()), reverse=True)
    )
    return tuple(first_group.values()), *levels
