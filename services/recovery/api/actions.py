"""Lists the requests that fit a cluster, a server or a recovery, and that the caller may make.

The list follows from the last readings, and contacts no server. The plan of a request has the last word.
"""

from collections.abc import Iterator
from dataclasses import asdict
from fnmatch import fnmatchcase
from typing import Final

from primacy.advice.v1 import advice_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model import advised
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.procedures.engine.machine import may_cancel
from services.shared.advice.advice import Request
from services.shared.registry.items import Scope
from services.shared.registry.policy import Mode
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import InstanceUnknown
from services.shared.runtime.rpc.authorization import is_limited_to_clusters
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.security.roles import REQUIRED, Role, is_public
from services.shared.topology.instance import Instance
from services.shared.topology.key import DETACHED, InstanceKey
from services.shared.topology.role import Role as MemberRole

_CHANGING: Final = {method: role for method, role in REQUIRED.items() if role > Role.VIEWER and is_public(method)}


def list_actions(
    node: RecoveryNode, cluster: str, instance: InstanceKey | None, recovery: Recovery | None
) -> pb.ListActionsResponse:
    """Return the actions for the one subject that is given; raise `ClusterUnknown` or `InstanceUnknown`."""
    if recovery is not None:
        cluster_id, actions = recovery.cluster_id, list(_list_for_recovery(recovery))
    elif instance is not None:
        if (server := node.policies.topology().at(instance)) is None:
            raise InstanceUnknown(str(instance))
        cluster_id, actions = server.cluster_id, list(_list_for_server(node, node.cluster(server.cluster_id), server))
    else:
        cluster_id = node.state.cluster_of(cluster)
        actions = list(_list_for_cluster(node, node.cluster(cluster_id))) if cluster_id else []
    discovered = node.state.snapshot.clusters.get(cluster_id)
    allowed = _list_allowed_methods(discovered.alias if discovered else "")
    return pb.ListActionsResponse(
        actions=[action for action in actions if action.request.method in allowed], allowed_methods=allowed
    )


def _list_allowed_methods(alias: str) -> list[str]:
    caller = current_caller()
    is_own_cluster = bool(alias) and any(fnmatchcase(alias, pattern) for pattern in caller.clusters)
    return [
        method.removeprefix("/")
        for method, role in _CHANGING.items()
        if caller.role.includes(role) or (is_own_cluster and role is Role.OPERATOR and is_limited_to_clusters(method))
    ]


def _action(label: str, request: Request, chosen_field: str = "") -> pb.Action:
    return pb.Action(label=label, request=advice_pb2.Request(**asdict(request)), input=chosen_field)


def _list_for_recovery(recovery: Recovery) -> Iterator[pb.Action]:
    if may_cancel(recovery) and not recovery.cancelled_by:
        yield _action("Cancel", advised.cancel(recovery.recovery_id))
    if recovery.end_time is not None and recovery.acknowledgement is None:
        yield _action("Acknowledge", advised.acknowledge(recovery.recovery_id))


def _list_for_cluster(node: RecoveryNode, cluster: Cluster) -> Iterator[pb.Action]:
    primary = cluster.primary
    if primary is not None and cluster.others:
        if cluster.policy.mode is Mode.ACT:
            if not primary.is_absent:
                yield _action("Switchover", advised.switchover(primary.key))
            yield _action("Failover", advised.failover(primary.key))
        yield _action("Verify", advised.verify(primary.key))
    if cluster.is_paused(utc_now()):
        yield _action("Resume", advised.resume(cluster.cluster_id))
    yield _choose_downtime_action(node, Scope(cluster.cluster_id), cluster.cluster_id)


def _list_for_server(node: RecoveryNode, cluster: Cluster, server: Instance) -> Iterator[pb.Action]:
    key, primary = server.key, cluster.primary
    is_primary, may_change = primary is not None and primary.key == key, cluster.policy_of(key).mode is Mode.ACT
    if server.responds and may_change:
        if primary is not None and not is_primary:
            yield from _list_role_actions(cluster, server, primary.key)
        if len(server.channels) == 1:
            yield from _list_channel_actions(cluster, server)
        if not server.read_only:
            yield _action("Make read-only", advised.read_only(key, on=True))
        elif is_primary or (primary is None and not server.channels):
            yield _action("Make writable", advised.read_only(key, on=False))
    if key in cluster.drained:
        drains = () if cluster.record is None else cluster.record.planned_work.drained
        if any(drain.endpoint == key and not (drain.clients_left or drain.joining) for drain in drains):
            yield _action("Drain", advised.drain(key))
        yield _action("Undrain", advised.undrain(key))
    else:
        if primary is not None and server.group is None and (may_change or not is_primary):
            yield _action("Drain", advised.drain(key))
        yield _choose_downtime_action(node, Scope(instance=key), str(key))
    if not is_primary and not (server.responds and server.may_receive):
        yield _action("Forget", advised.forget(key))


def _list_role_actions(cluster: Cluster, server: Instance, primary: InstanceKey) -> Iterator[pb.Action]:
    role = cluster.role_of(server.key)
    if primary in server.sources and not cluster.why_banned(server) and server.key not in cluster.drained:
        if cluster.primary is not None and cluster.primary.is_absent:
            yield _action("Make it the primary", advised.failover_to(primary, server.key))
        elif server.replicating:
            yield _action("Make it the primary", advised.switchover_to(primary, server.key))
    if role not in (MemberRole.DIVERGED, MemberRole.COPYING) and (role is not MemberRole.REPLICA or not server.sources):
        yield _action("Rejoin", advised.rejoin(server.key))
    if server.group is None:
        yield _action("Rebuild", advised.rebuild(server.key))


def _list_channel_actions(cluster: Cluster, server: Instance) -> Iterator[pb.Action]:
    key, (channel,) = server.key, server.channels
    if channel.source.host.startswith(DETACHED):
        yield _action("Reattach", advised.reattach(key))
        return
    if sources := [other.key for other in cluster.servers if other.responds and other.key not in (key, channel.source)]:
        move = _action("Move", advised.relocate(key, sources[0]), "source")
        move.choices.extend(map(str, sources))
        yield move
    if channel.has_stopped_thread:
        yield _action("Start replication", advised.start_replication(key))
    if not channel.is_stopped:
        yield _action("Stop replication", advised.stop_replication(key))
    yield _action("Detach", advised.detach(key))


def _choose_downtime_action(node: RecoveryNode, scope: Scope, name: str) -> pb.Action:
    if scope in node.state.registry.downtimes:
        return _action("End downtime", advised.end_downtime(scope, name))
    return _action("Downtime", advised.begin_downtime(scope, name), "duration")
