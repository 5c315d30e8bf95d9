"""The input of a planner of changes: the request, and new readings of the servers that it affects. Pure.

Planners, and what they ask for, raise `Refused` if the change is impossible or forbidden.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.situation import silence, sources_above
from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.change import (
    ChangeKind,
    ChangePlan,
    ChangeRefusal,
    ChangeRequest,
    LeftOut,
    Refused,
)
from services.recovery.core.model.step import Step, numbered
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

_OF_THREADS: Final = (ChangeKind.START_REPLICATION, ChangeKind.STOP_REPLICATION, ChangeKind.RESTART_REPLICATION)
"""The changes that also apply to an upstream."""


@dataclass(frozen=True, slots=True)
class QuerySession:
    """A client session on a server.

    Attributes:
        ours: It belongs to primacy's account.
    """

    connection_id: int
    user: str
    command: str
    ours: bool = False


@dataclass(frozen=True, slots=True)
class GtidReadiness:
    """What stands between a MySQL server and `gtid_mode = ON`.

    Attributes:
        consistency: `enforce_gtid_consistency`: `OFF`, `WARN` or `ON`.
        violations: The kinds of statements that it has counted as unsafe with GTIDs since its start, each with its
            number and last time, as text; None: it does not count them.
        anonymous_count: Number of open transactions without a GTID.
        persists: It keeps the values of `SET PERSIST` in a restart.
    """

    consistency: str
    violations: tuple[str, ...] | None = ()
    anonymous_count: int = 0
    persists: bool = True

    @property
    def why_unsafe(self) -> str:
        """Why its workload is not known to be safe with GTIDs, with the remedy; empty if it is."""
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
        binary_logs: Its binary logs, oldest first.
        log_directory: Where it keeps them; empty = not known.
        replication_user: Replication account for a server without a channel; empty = none is known.
        failed_transaction: GTID at which the applier of the channel stopped; empty = not reported.
        changes_data: Whether the transactions to inject change data; None = not known.
    """

    binary_logs: tuple[LogFile, ...] = ()
    log_directory: str = ""
    session: QuerySession | None = None
    failed_transaction: str = ""
    replication_user: str = ""
    changes_data: bool | None = None
    gtid_readiness: GtidReadiness | None = None


@dataclass(frozen=True, slots=True)
class ChangeContext:
    """The input of a plan.

    Attributes:
        cluster: That of the instance, with new readings of the relevant servers.
        gtid_readiness: That of each MySQL member, if the change needs it and it could be read.
    """

    cluster: Cluster
    request: ChangeRequest
    details: ServerDetails = field(default_factory=ServerDetails)
    gtid_readiness: Mapping[InstanceKey, GtidReadiness | None] = field(default_factory=dict)

    @property
    def snapshot(self) -> TopologySnapshot:
        return self.cluster.snapshot

    @property
    def policy(self) -> Policy:
        return self.cluster.policy

    @property
    def primary(self) -> InstanceKey | None:
        """The endpoint of the primary in the record; None: the cluster is not published."""
        return None if self.cluster.record is None else self.cluster.record.endpoint

    @property
    def instance(self) -> Instance:
        """The instance to change, which must respond."""
        return self.answering(self.request.instance)

    def answering(self, key: InstanceKey) -> Instance:
        """Return an instance that responds."""
        instance = self.snapshot.instances.get(key)
        if instance is None:
            raise Refused(ChangeRefusal.UNREACHABLE, f"{key} is not known; discover it first")
        if silent := silence(instance):
            raise Refused(ChangeRefusal.UNREACHABLE, f"{key} {silent}")
        return instance

    def channel_of(self, instance: Instance) -> ReplicationChannel:
        """Return the named channel, or the only one."""
        upstreams = instance.upstreams if self.request.kind in _OF_THREADS else ()
        only = upstreams[0].name if len(upstreams) == 1 and not instance.channels else None
        wanted = only if self.request.channel is None else self.request.channel
        if (upstream := next((channel for channel in upstreams if channel.name == wanted), None)) is not None:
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

    def replicas_of(self, key: InstanceKey) -> tuple[Instance, ...]:
        """Return the direct replicas of an instance that match the request's pattern, by endpoint."""
        return tuple(
            replica for replica in self.snapshot.direct_replicas(key) if self.request.pattern in str(replica.key)
        )

    def above(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        return sources_above(self.snapshot, key)

    def plan(self, steps: Iterable[Step], left_out: Iterable[LeftOut] = (), notes: Iterable[str] = ()) -> ChangePlan:
        known = self.snapshot.instances.get(self.request.instance)
        return ChangePlan(
            kind=self.request.kind,
            cluster_id="" if known is None else known.cluster_id,
            instance=self.request.instance,
            target=self.request.target,
            steps=numbered(steps),
            left_out=tuple(left_out),
            notes=tuple(notes),
            owner=self.request.owner,
            reason=self.request.reason,
        )

    def refused(self, refusal: ChangeRefusal, reason: str, left_out: Iterable[LeftOut] = ()) -> ChangePlan:
        return replace(self.plan((), left_out), refusal=refusal, refusal_reason=reason)


def affected(context: ChangeContext) -> tuple[tuple[Instance, ...], ...]:
    """Return the clusters of the named servers, in groups that are read one after the other.

    Their sources are read last, from the bottom up: replicas may lack what a source executes meanwhile; in the other
    order, replicas would seem to have errant transactions.
    """
    request, snapshot = context.request, context.snapshot
    named = [snapshot.instances[key] for key in (request.instance, request.target) if key is not None]
    above = {source for server in named for source in context.above(server.key)}
    if context.primary is not None and context.primary != request.instance:
        above.add(context.primary)
    if request.kind in (ChangeKind.RELOCATE_REPLICAS, ChangeKind.REGROUP_REPLICAS, ChangeKind.ENABLE_CLUSTER_GTID):
        above.add(request.instance)
    first = {
        server.key: server
        for one in named
        for server in (one, *snapshot.members(one.cluster_id), *snapshot.direct_replicas(one.key))
        if server.key not in above
    }
    depths = {key: len(context.above(key)) for key in sorted(above) if key in snapshot.instances}
    levels = (
        tuple(snapshot.instances[key] for key in depths if depths[key] == depth)
        for depth in sorted(set(depths.values()), reverse=True)
    )
    return tuple(first.values()), *levels
