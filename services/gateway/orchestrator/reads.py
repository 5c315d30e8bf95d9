"""Requests that read."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from connectrpc.errors import ConnectError
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2
from primacy.recovery.v1 import change_pb2, health_pb2, recovery_pb2
from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.orchestrator import values
from services.gateway.orchestrator.client import (
    ANALYSIS,
    AUDIT,
    DISCOVERY,
    GROUP,
    HEALTH,
    RECOVERY,
    REGISTRY,
    TOPOLOGY,
    BadRequest,
    ServiceClient,
    endpoint,
    hint_of,
)
from services.shared.topology.convert import key_from_proto

_MOST_OSC: Final = 4
_RECENT: Final = 200
_PAGE: Final = 20
_HEALTH_S: Final = 3.0
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Envelope:
    """An answer in orchestrator's envelope; other values are sent as they are."""

    details: Any = None
    message: str = ""
    ok: bool = True


@dataclass(frozen=True, slots=True)
class Asked:
    """A request.

    Attributes:
        path: The parts of the path after the name of the route.
    """

    client: ServiceClient
    path: Sequence[str]
    query: Mapping[str, str]
    user: str

    def at(self, index: int) -> str:
        """Return a part of the path; empty if it has fewer."""
        return self.path[index] if index < len(self.path) else ""

    def instance(self, index: int = 0) -> str:
        return endpoint(self.at(index), self.at(index + 1))

    @property
    def hint(self) -> str:
        """The cluster that the path names: an alias, an id, `host:port`, or `host/port`."""
        parts = [part for part in self.path if part]
        if parts and parts[0] in {"alias", "instance"}:
            parts = parts[1:]
        return hint_of(parts[:2])


Handler = Callable[[Asked], Awaitable[Any]]


async def _instance(asked: Asked) -> Any:
    instance, fleet = await asked.client.instance(asked.instance())
    return fleet.instance(instance)


async def _replicas(asked: Asked) -> Any:
    instance, fleet = await asked.client.instance(asked.instance())
    return values.listed(fleet.replicas_of(instance), fleet)


async def _cluster(asked: Asked) -> Any:
    fleet = await _one(asked)
    return values.listed(fleet.instances.values(), fleet)


async def _one(asked: Asked) -> values.Inventory:
    if not asked.hint:
        raise BadRequest("name a cluster")
    fleet = await asked.client.fleet(asked.hint)
    if not fleet.clusters:
        raise BadRequest(f"{asked.hint} is not known")
    return fleet


async def _cluster_info(asked: Asked) -> Any:
    fleet = await _one(asked)
    return fleet.cluster(next(iter(fleet.clusters)))


async def _primary(asked: Asked) -> Any:
    fleet = await _one(asked)
    primaries = fleet.primaries()
    if not primaries:
        raise BadRequest(f"{asked.hint} has no primary")
    return fleet.instance(primaries[0])


async def _primaries(asked: Asked) -> Any:
    fleet = await asked.client.fleet()
    return values.listed(fleet.primaries(), fleet)


async def _clusters(asked: Asked) -> Any:
    fleet = await asked.client.fleet()
    return [fleet.cluster_name(cluster) for cluster in fleet.clusters]


async def _clusters_info(asked: Asked) -> Any:
    fleet = await asked.client.fleet()
    return [fleet.cluster(cluster) for cluster in fleet.clusters]


def _selected(chosen: Callable[[pb.Instance, Asked], bool]) -> Handler:
    """Return a handler for the instances of a cluster, or of all, that meet a condition."""

    async def handler(asked: Asked) -> Any:
        fleet = await asked.client.fleet(asked.hint)
        return values.listed((instance for instance in fleet.instances.values() if chosen(instance, asked)), fleet)

    return handler


async def _search(asked: Asked) -> Any:
    text = (asked.query.get("s") or asked.at(0)).lower()
    fleet = await asked.client.fleet()
    instances = [
        instance
        for instance in fleet.instances.values()
        if text in f"{instance.endpoint} {instance.alias} {instance.version} {instance.hostname}".lower()
        or text in fleet.clusters.get(instance.cluster_id, pb.Cluster()).alias.lower()
    ]
    return values.listed(instances, fleet)


async def _osc(asked: Asked) -> Any:
    """Return the replicas whose lag represents the cluster, those with replicas first."""
    fleet = await _one(asked)
    replicas = [
        instance for instance in fleet.instances.values() if instance.channels and not instance.HasField("downtime")
    ]
    replicas.sort(key=lambda replica: len(fleet.replicas_of(replica)), reverse=True)
    return values.listed(replicas[:_MOST_OSC], fleet)


def _topology(describe: Callable[[pb.Instance], str], separator: str = " ") -> Handler:
    async def handler(asked: Asked) -> Any:
        return Envelope(values.tree(await _one(asked), describe, separator), "Topology for cluster " + asked.hint)

    return handler


async def _analysis(asked: Asked) -> Any:
    findings = await asked.client.listed(
        ANALYSIS, "ListFindings", "findings", cluster=asked.hint, min_severity="SEVERITY_INFO"
    )
    fleet = await asked.client.fleet(asked.hint)
    return Envelope([values.analysis(finding, fleet) for finding in findings if finding.orchestrator_code], "Analysis")


async def _can_replicate(asked: Asked) -> Any:
    """Plan the move without making it."""
    below = asked.instance(2)
    planned = await asked.client.call(
        TOPOLOGY, "Relocate", instance=asked.instance(), source=below, validate_only=True, owner=asked.user
    )
    already = planned.change.refusal == change_pb2.CHANGE_REFUSAL_NOTHING_TO_DO
    refusal = "" if already else planned.change.refusal_reason
    return Envelope(values.key(below), f"false: {refusal}" if refusal else "true")


async def _errant(asked: Asked) -> Any:
    instance, _ = await asked.client.instance(asked.instance())
    if not instance.errant_gtid_set:
        raise BadRequest(f"{instance.endpoint} has no errant transactions")
    raise BadRequest(
        f"binary logs are not searched; errant transactions are {instance.errant_gtid_set}: mysqlbinlog --include-gtids"
    )


async def _restart_statements(asked: Asked) -> Any:
    instance, _ = await asked.client.instance(asked.instance())
    query = asked.query.get("q", "")
    runs = any(pb.THREAD_STATE_ON in (channel.io_state, channel.sql_state) for channel in instance.channels)
    word = "SLAVE" if instance.flavor == pb.FLAVOR_MARIADB or instance.version.startswith("5.") else "REPLICA"
    return Envelope([f"STOP {word}", query, f"START {word}"] if runs else [query])


async def _tags(asked: Asked) -> Any:
    tags = await asked.client.listed(REGISTRY, "ListTags", "tags", instance=asked.instance())
    return [values.tag_text(tag) for tag in tags]


async def _tag_value(asked: Asked) -> Any:
    name = asked.query.get("tag") or asked.at(2)
    tags = await asked.client.listed(REGISTRY, "ListTags", "tags", instance=asked.instance(), name=name)
    if not tags:
        raise BadRequest(f"no tag {name} on {asked.at(0)}:{asked.at(1)}")
    return tags[0].value


async def tagged(client: ServiceClient, text: str) -> list[str]:
    """Return the instances that have all tags of a list such as `role=backup,old`; `~old` = that do not have it.

    Raises:
        BadRequest: It names no tag that an instance must have.
    """
    chosen: set[str] | None = None
    excluded: set[str] = set()
    for part in filter(None, (term.strip() for term in text.split(","))):
        name, equals, value = part.lstrip("~").partition("=")
        wanted = {"value": value} if equals else {}
        tags = await client.listed(REGISTRY, "ListTags", "tags", name=name, **wanted)
        having = {tag.instance for tag in tags}
        if part.startswith("~"):
            excluded |= having
        else:
            chosen = having if chosen is None else chosen & having
    if chosen is None:
        raise BadRequest("name a tag")
    return sorted(chosen - excluded, key=key_from_proto)


async def _tagged(asked: Asked) -> Any:
    return [values.key(endpoint) for endpoint in await tagged(asked.client, asked.query.get("tag", ""))]


async def _pool_instances(asked: Asked) -> Any:
    """Return the instances of a cluster that are in a pool, or in any."""
    parts = [part for part in asked.path if part]
    is_pair = len(parts) > 1 and parts[1].isdecimal()
    hint, pool = (hint_of(parts[:2]), parts[2:]) if is_pair else (parts[0] if parts else "", parts[1:])
    fleet = await asked.client.fleet(hint)
    instances = [
        instance for instance in fleet.instances.values() if (pool[0] in instance.pools if pool else instance.pools)
    ]
    return Envelope(values.listed(instances, fleet), "Cluster pool instances")


async def _maintenances(asked: Asked) -> Any:
    maintenances = await asked.client.listed(REGISTRY, "ListMaintenances", "maintenances")
    return [
        {
            "MaintenanceId": maintenance.maintenance_id,
            "Key": values.key(maintenance.instance),
            "Owner": maintenance.written.owner,
            "Reason": maintenance.written.reason,
            "IsActive": True,
        }
        for maintenance in maintenances
    ]


async def _in_maintenance(asked: Asked) -> Any:
    instance, _ = await asked.client.instance(asked.instance())
    return Envelope(instance.HasField("maintenance"), str(instance.HasField("maintenance")).lower())


async def _resolve(asked: Asked) -> Any:
    response = await asked.client.call(DISCOVERY, "Resolve", instance=asked.instance(), connect=True)
    if not response.connected:
        raise BadRequest(response.error or "it does not accept connections")
    return Envelope(response.endpoint, "Instance resolved")


async def recoveries(asked: Asked, **fields: Any) -> list[recovery_pb2.Recovery]:
    """Return recoveries, newest first; changes of a topology are not among them."""
    response = await asked.client.call(RECOVERY, "ListRecoveries", page_size=_RECENT, **fields)
    return [recovery for recovery in response.recoveries if recovery.kind != recovery_pb2.RECOVERY_KIND_TOPOLOGY_CHANGE]


async def recovery_id_of(asked: Asked, text: str) -> str:
    """Return the id of a recovery, given the id or its number."""
    numbered = await recoveries(asked) if text.isdecimal() else []
    return next(
        (recovery.recovery_id for recovery in numbered if str(values.recovery_number(recovery.recovery_id)) == text),
        text,
    )


async def _audit_recovery(asked: Asked) -> Any:
    match [part for part in asked.path if part]:
        case ["uid" | "id", name]:
            recovery_id = await recovery_id_of(asked, name)
            return [
                values.recovery((await asked.client.call(RECOVERY, "GetRecovery", recovery_id=recovery_id)).recovery)
            ]
        case ["cluster" | "alias", name, *page]:
            records = await recoveries(asked, cluster=name)
        case page:
            records = await recoveries(asked)
    return [values.recovery(recovery) for recovery in _paged(records, page)]


def _paged(items: list[T], page: Sequence[str]) -> list[T]:
    """Return one page, so that a client that reads pages until one is empty comes to an end; all without a number."""
    if not page or not page[0].isdecimal():
        return items
    start = int(page[0]) * _PAGE
    return items[start : start + _PAGE]


async def _recovery_steps(asked: Asked) -> Any:
    response = await asked.client.call(RECOVERY, "GetRecovery", recovery_id=asked.at(0))
    return values.steps(response.recovery)


async def _active_recovery(asked: Asked) -> Any:
    states = [recovery_pb2.Recovery.STATE_RUNNING]
    return [values.recovery(recovery) for recovery in await recoveries(asked, cluster=asked.hint, states=states)]


async def _recent_recovery(asked: Asked) -> Any:
    return [values.recovery(recovery) for recovery in await recoveries(asked, cluster=asked.hint, unacknowledged=True)]


async def _blocked(asked: Asked) -> Any:
    response = await asked.client.call(RECOVERY, "ListBlockers")
    fleet = await asked.client.fleet()
    return [
        {
            "FailedInstanceKey": values.key(entry.instance),
            "ClusterName": fleet.cluster_name(entry.cluster_id),
            "Analysis": entry.orchestrator_code,
            "Reason": entry.reason,
        }
        for entry in response.blocked
    ]


async def _audit(asked: Asked) -> Any:
    response = await asked.client.call(AUDIT, "ListAuditRecords", page_size=_RECENT)
    return [
        {
            "AuditId": record.audit_id,
            "AuditTimestamp": record.start_time.ToDatetime().strftime("%Y-%m-%d %H:%M:%S"),
            "AuditType": record.method.rpartition("/")[2],
            "AuditInstanceKey": {"Hostname": "", "Port": 0},
            "Message": f"{record.caller}: {record.arguments} {record.problem}".strip(),
        }
        for record in _paged(list(response.records), asked.path)
    ]


async def _global_recoveries(asked: Asked) -> Any:
    on = (await asked.client.call(RECOVERY, "GetPolicy")).recoveries_on
    return Envelope("enabled" if on else "disabled", f"Global recoveries {'enabled' if on else 'disabled'}")


async def group(asked: Asked) -> consensus_pb2.GetStatusResponse:
    response: consensus_pb2.GetStatusResponse = await asked.client.call(GROUP, "GetStatus")
    return response


async def _raft_state(asked: Asked) -> Any:
    role = consensus_pb2.Role.Name((await group(asked)).role).removeprefix("ROLE_")
    return role.replace("_", "-").title()


async def _raft_leader(asked: Asked) -> Any:
    return (await group(asked)).leader.raft_endpoint


async def _raft_peers(asked: Asked) -> Any:
    return [member.raft_endpoint for member in (await group(asked)).members]


async def _health(asked: Asked) -> tuple[health_pb2.FleetHealth, consensus_pb2.GetStatusResponse]:
    """Return the verdict of this node and the status of its member; the verdict is unknown if there is no response."""
    fleet, status = health_pb2.FleetHealth(verdict=health_pb2.VERDICT_UNKNOWN), consensus_pb2.GetStatusResponse()
    try:
        async with asyncio.timeout(_HEALTH_S):
            fleet = (await asked.client.call(HEALTH, "GetHealth", page_size=1)).fleet
            status = await group(asked)
    except (ConnectError, TimeoutError) as error:
        fleet.summary = fleet.summary or f"the recovery service returns no verdict: {str(error) or 'timeout'}"
    return fleet, status


def _has_quorum(fleet: health_pb2.FleetHealth, status: consensus_pb2.GetStatusResponse) -> bool:
    proven = {condition.type for condition in fleet.conditions if condition.status == Condition.STATUS_TRUE}
    return Condition.TYPE_QUORUM in proven and status.HasField("leader")


async def _raft_health(asked: Asked) -> Any:
    if not _has_quorum(*await _health(asked)):
        raise BadRequest("this node has no quorum, or its services do not respond; see /api/status")
    return "healthy"


async def _status(asked: Asked) -> Any:
    """Return the verdict, as an error only if this node cannot be used.

    Load balancers choose nodes by the HTTP status. A failed cluster must not take all of them out of service.
    """
    fleet, status = await _health(asked)
    leads = status.role == consensus_pb2.ROLE_LEADER
    verdict = health_pb2.Verdict.Name(fleet.verdict).removeprefix("VERDICT_").lower()
    details = {
        "Verdict": verdict,
        "Summary": fleet.summary,
        "Healthy": fleet.verdict == health_pb2.VERDICT_HEALTHY,
        "Hostname": status.member.name,
        "IsActiveNode": leads,
        "ActiveNode": {"Hostname": status.leader.name},
        "AvailableNodes": [{"Hostname": member.name} for member in status.members],
        "RaftLeader": status.leader.raft_endpoint,
        "IsRaftLeader": leads,
        "RaftLeaderURI": status.leader.api_endpoint,
    }
    return Envelope(details, f"{verdict}: {fleet.summary}", ok=_has_quorum(fleet, status))


READS: Final[Mapping[str, Handler]] = {
    "instance": _instance,
    "instance-replicas": _replicas,
    "cluster": _cluster,
    "cluster-info": _cluster_info,
    "master": _primary,
    "masters": _primaries,
    "clusters": _clusters,
    "clusters-info": _clusters_info,
    "all-instances": _selected(lambda _instance, _asked: True),
    "bulk-instances": _selected(lambda _instance, _asked: True),
    "downtimed": _selected(lambda instance, _: instance.HasField("downtime")),
    "problems": _selected(lambda instance, _: bool(values.problems(instance))),
    "search": _search,
    "cluster-osc-replicas": _osc,
    "topology": _topology(values.in_brackets),
    "topology-tabulated": _topology(values.tabulated, "|"),
    "topology-tags": _topology(values.tags),
    "replication-analysis": _analysis,
    "can-replicate-from": _can_replicate,
    "can-replicate-from-gtid": _can_replicate,
    "locate-gtid-errant": _errant,
    "restart-replica-statements": _restart_statements,
    "tags": _tags,
    "tag-value": _tag_value,
    "tagged": _tagged,
    "heuristic-cluster-pool-instances": _pool_instances,
    "cluster-pool-instances": _pool_instances,
    "maintenance": _maintenances,
    "in-maintenance": _in_maintenance,
    "resolve": _resolve,
    "audit-recovery": _audit_recovery,
    "audit-failure-detection": _audit_recovery,
    "audit-recovery-steps": _recovery_steps,
    "active-cluster-recovery": _active_recovery,
    "recently-active-cluster-recovery": _recent_recovery,
    "blocked-recoveries": _blocked,
    "audit": _audit,
    "check-global-recoveries": _global_recoveries,
    "raft-state": _raft_state,
    "raft-leader": _raft_leader,
    "raft-peers": _raft_peers,
    "raft-health": _raft_health,
    "raft-status": _status,
    "status": _status,
    "health": _status,
}
"""By the name of the route, in which `replica` stands for `slave`."""
