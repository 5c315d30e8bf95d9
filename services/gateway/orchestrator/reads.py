"""Requests that read."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from connectrpc.errors import ConnectError
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2, registry_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2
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
from services.gateway.orchestrator.tree import table, tree
from services.shared.mysql.dialect import Dialect
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.convert import instance_from_proto, key_from_proto

_OSC_PER_LEVEL: Final = 2
_RECENT: Final = 200
_PAGE: Final = 20
_HEALTH_S: Final = 3.0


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
        path: The parts of the path after the name of the route, without empty ones at the end.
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
        parts = self.path
        if len(parts) > 1 and parts[0] in {"alias", "instance", "cluster"}:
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
    fleet = await one_cluster(asked)
    return values.listed(fleet.instances.values(), fleet)


async def one_cluster(asked: Asked) -> values.Inventory:
    if not asked.hint:
        raise BadRequest("name a cluster")
    fleet = await asked.client.fleet(asked.hint)
    if not fleet.clusters:
        raise BadRequest(f"{asked.hint} is not known")
    return fleet


async def _automated(client: ServiceClient) -> Callable[[str], bool]:
    """Return a test whether the policy of a cluster id permits automatic recoveries; unknown counts as no."""
    acts: dict[str, bool] = {}
    with suppress(ConnectError, TimeoutError):
        async with asyncio.timeout(_HEALTH_S):
            policies = await client.listed(REGISTRY, "ListPolicies", "policies")
            # The fleet is last, so that its mode is not reported for a cluster whose own is unknown.
            for cluster_id in (*(policy.cluster_id for policy in policies if policy.cluster_id and policy.mode), ""):
                with suppress(ConnectError):
                    acts[cluster_id] = False
                    policy = (await client.call(RECOVERY, "GetPolicy", cluster=cluster_id)).effective
                    acts[cluster_id] = policy.mode == registry_pb2.Policy.MODE_ACT
    return lambda cluster_id: acts.get(cluster_id, acts.get("", False))


async def _cluster_info(asked: Asked) -> Any:
    fleet, automated = await one_cluster(asked), await _automated(asked.client)
    cluster_id = next(iter(fleet.clusters))
    return fleet.cluster(cluster_id, automated=automated(cluster_id))


async def _primary(asked: Asked) -> Any:
    fleet = await one_cluster(asked)
    primaries = fleet.primaries()
    if not primaries:
        raise BadRequest(f"{asked.hint} has no primary")
    return fleet.instance(primaries[0])


async def _writable_primaries(asked: Asked) -> Any:
    fleet = await asked.client.fleet()
    writable = (primary for primary in fleet.primaries() if primary.HasField("read_only") and not primary.read_only)
    return values.listed(writable, fleet)


async def _instance_keys(asked: Asked) -> Any:
    return [values.key(name) for name in (await asked.client.fleet()).instances]


async def _promotion_rules(asked: Asked) -> Any:
    return [
        {
            **values.key(rule.instance),
            "PromotionRule": values.rule_name(rule.rule),
            "LastSuggestedString": values.time_text(rule.written.write_time),
            "PromotionRuleExpiry": values.time_text(rule.expire_time) if rule.HasField("expire_time") else "",
        }
        for rule in await asked.client.listed(REGISTRY, "ListPromotionRules", "promotion_rules")
    ]


async def _clusters(asked: Asked) -> Any:
    fleet = await asked.client.fleet()
    return [fleet.cluster_name(cluster) for cluster in fleet.clusters]


async def _clusters_info(asked: Asked) -> Any:
    fleet, automated = await asked.client.fleet(), await _automated(asked.client)
    return [fleet.cluster(cluster_id, automated=automated(cluster_id)) for cluster_id in fleet.clusters]


def _selected(chosen: Callable[[pb.Instance], bool]) -> Handler:
    """Return a handler for the instances of a cluster, or of all, that meet a condition."""

    async def handler(asked: Asked) -> Any:
        fleet = await asked.client.fleet(asked.hint)
        return values.listed((instance for instance in fleet.instances.values() if chosen(instance)), fleet)

    return handler


async def _search(asked: Asked) -> Any:
    text = (asked.query.get("s") or asked.at(0)).lower()
    fleet = await asked.client.fleet()

    def matches(instance: pb.Instance) -> bool:
        cluster = fleet.clusters.get(instance.cluster_id, pb.Cluster())
        names = (instance.endpoint, instance.alias, instance.hostname, cluster.alias, cluster.primary)
        texts = (*names, instance.version, instance.version_comment)
        return text == str(instance.server_id) or any(text in searched.lower() for searched in texts)

    return values.listed(filter(matches, fleet.instances.values()), fleet)


async def _osc(asked: Asked) -> Any:
    """Return responding replicas whose lag represents the cluster, for online schema changes.

    These are the two intermediate primaries with the most replicas, and the two replicas that lag most below each of
    them, on the first level of each data centre, and on the third level.
    """
    fleet = await one_cluster(asked)
    replicas = [
        instance
        for instance in fleet.instances.values()
        if values.channels_in_use(instance) and values.responds(instance) and not instance.HasField("downtime")
    ]
    replicas.sort(key=lambda replica: -(values.lag_s(instance_from_proto(replica)) or 0))
    first, third = ([replica for replica in replicas if replica.depth == depth] for depth in (1, 3))
    intermediates = sorted(filter(fleet.replicas_of, first), key=lambda replica: -len(fleet.replicas_of(replica)))
    below = (
        [replica for replica in replicas if replica.channels[0].source == intermediate.endpoint]
        for intermediate in intermediates[:_OSC_PER_LEVEL]
    )
    centers = dict.fromkeys(replica.data_center for replica in first)
    by_center = ([replica for replica in first if replica.data_center == center] for center in centers)
    levels = (intermediates, *below, *by_center, third)
    chosen = {replica.endpoint: replica for level in levels for replica in level[:_OSC_PER_LEVEL]}
    return values.listed(chosen.values(), fleet)


def _topology(render: Callable[[values.Inventory], str]) -> Handler:
    async def handler(asked: Asked) -> Any:
        return Envelope(render(await one_cluster(asked)), f"Topology for cluster {asked.hint}")

    return handler


async def _analysis(asked: Asked) -> Any:
    """Return failures and structure warnings: all, or those of a cluster or an instance."""
    fleet, automated = await asked.client.fleet(asked.hint), await _automated(asked.client)
    cluster = next(iter(fleet.clusters), asked.hint) if asked.hint else ""
    findings = await asked.client.listed(
        ANALYSIS, "ListFindings", "findings", cluster=cluster, min_severity="SEVERITY_INFO", view="FINDING_VIEW_FULL"
    )
    entries = [
        values.analysis(finding, fleet, automated=automated(finding.cluster_id))
        for finding in findings
        if finding.orchestrator_code not in {"", values.NO_PROBLEM} or finding.orchestrator_warnings
        if asked.at(0) != "instance" or finding.instance == asked.instance(1)
    ]
    return Envelope(entries, "Analysis")


async def _can_replicate(asked: Asked) -> Any:
    """Plan the move without making it. As in orchestrator, a negative answer is an error."""
    below = asked.instance(2)
    planned = await asked.client.call(
        TOPOLOGY, "Relocate", instance=asked.instance(), source=below, validate_only=True, owner=asked.user
    )
    if planned.change.refusal:
        raise BadRequest(planned.change.refusal_reason)
    return Envelope(values.key(below), "true")


async def _restart_statements(asked: Asked) -> Any:
    """Return a statement between those that stop the running replication threads and start them again."""
    instance, _ = await asked.client.instance(asked.instance())
    server = instance_from_proto(instance)
    channel = next(iter(server.channels), ReplicationChannel(server.key))
    running = {"IO_THREAD": channel.is_receiving or channel.is_connecting, "SQL_THREAD": channel.is_applying}
    threads = [name for name, runs in running.items() if runs]
    word = Dialect.for_server(server.flavor, server.version).replica_word if server.flavor else "REPLICA"
    statements = (
        *(f"STOP {word} {thread}" for thread in threads),
        asked.query.get("q", "").rstrip(";"),
        *(f"START {word} {thread}" for thread in reversed(threads)),
    )
    return Envelope([f"{statement};" for statement in statements if statement], f"statements for {instance.endpoint}")


async def _tags(asked: Asked) -> Any:
    tags = await asked.client.listed(REGISTRY, "ListTags", "tags", instance=asked.instance())
    return [f"{tag.name}={tag.value}" for tag in tags]


async def _tag_value(asked: Asked) -> Any:
    name = asked.query.get("tag") or asked.at(2)
    tags = await asked.client.listed(REGISTRY, "ListTags", "tags", instance=asked.instance(), name=name)
    if not tags:
        raise BadRequest(f"no tag {name} on {asked.at(0)}:{asked.at(1)}")
    return tags[0].value


@dataclass(frozen=True, slots=True)
class TagTerm:
    """`name`, or `name=value`; negated by `~` or `!` before it."""

    name: str
    value: str | None
    negated: bool

    @classmethod
    def parse(cls, text: str) -> TagTerm:
        """Parse a term, or raise `BadRequest` if it has no name."""
        name, equals, value = text.strip().partition("=")
        negated = name.startswith(("~", "!"))
        name = (name[1:] if negated else name).strip()
        if not name:
            raise BadRequest("name a tag, as `name` or `name=value`")
        return cls(name, value if equals else None, negated)


async def _matching(client: ServiceClient, term: TagTerm) -> set[str]:
    """Return the instances that match a term. `~name=value` needs the tag with another value, `~name` its absence."""
    tags = await client.listed(REGISTRY, "ListTags", "tags", name=term.name)
    if term.value is not None:
        return {tag.instance for tag in tags if (tag.value == term.value) != term.negated}
    having = {tag.instance for tag in tags}
    return (await client.fleet()).instances.keys() - having if term.negated else having


async def _tagged(asked: Asked) -> Any:
    """Return the instances that match all terms of a list such as `role=backup,~old`."""
    matches = [await _matching(asked.client, TagTerm.parse(text)) for text in asked.query.get("tag", "").split(",")]
    return [values.key(name) for name in sorted(set.intersection(*matches), key=key_from_proto)]


async def _pools(asked: Asked) -> tuple[dict[str, list[pb.Instance]], values.Inventory]:
    """Return the instances of the cluster in the path by pool: of the pool in the path, or of all."""
    fleet = await asked.client.fleet(asked.at(0))
    pools: dict[str, list[pb.Instance]] = {}
    for instance in fleet.instances.values():
        for pool in instance.pools:
            if asked.at(1) in {"", pool}:
                pools.setdefault(pool, []).append(instance)
    return pools, fleet


def _responding(pools: Mapping[str, Sequence[pb.Instance]]) -> list[pb.Instance]:
    members = {instance.endpoint: instance for instances in pools.values() for instance in instances}
    return [instance for instance in members.values() if values.responds(instance)]


async def _pool_keys(asked: Asked) -> Any:
    pools, _ = await _pools(asked)
    keys = {pool: [values.key(instance.endpoint) for instance in instances] for pool, instances in pools.items()}
    return Envelope(keys, "Pool instances")


async def _pool_instances(asked: Asked) -> Any:
    pools, fleet = await _pools(asked)
    return Envelope(values.listed(_responding(pools), fleet), "Heuristic pool instances")


async def _pool_lag(asked: Asked) -> Any:
    """Return the highest lag in a pool, in seconds."""
    members = _responding((await _pools(asked))[0])
    if not members:
        raise BadRequest(f"no responding instance of {asked.at(0)} is in the pool {asked.at(1)}".rstrip())
    servers = map(instance_from_proto, members)
    lags = {str(server.key): values.lag_s(server) if server.channels_in_use else 0 for server in servers}
    if unknown := [name for name, lag in lags.items() if lag is None]:
        raise BadRequest(f"the lag of {', '.join(unknown)} is unknown; `primacy status --full` shows why")
    return Envelope(max(lag or 0 for lag in lags.values()), "Heuristic pool lag")


async def _maintenances(asked: Asked) -> Any:
    downtimes = await asked.client.listed(REGISTRY, "ListDowntimes", "downtimes")
    return [
        {
            "MaintenanceId": downtime.written.log_index,
            "Key": values.key(downtime.instance),
            "BeginTimestamp": values.time_text(downtime.begin_time),
            "Owner": downtime.written.owner,
            "Reason": downtime.written.reason,
            "IsActive": True,
        }
        for downtime in downtimes
        if downtime.instance
    ]


async def _in_maintenance(asked: Asked) -> Any:
    instance, _ = await asked.client.instance(asked.instance())
    return Envelope(instance.endpoint, "true") if instance.HasField("downtime") else Envelope("", "false")


async def _resolve(asked: Asked) -> Any:
    response = await asked.client.call(DISCOVERY, "Resolve", instance=asked.instance(), connect=True)
    if not response.connected:
        raise BadRequest(response.error or "it does not accept connections")
    return Envelope(values.key(response.endpoint), "Instance resolved")


async def recoveries(asked: Asked, **fields: Any) -> list[recovery_pb2.Recovery]:
    """Return recoveries, newest first; changes of a topology are not among them."""
    response = await asked.client.call(
        RECOVERY, "ListRecoveries", page_size=_RECENT, view="RECOVERY_VIEW_FULL", **fields
    )
    return [recovery for recovery in response.recoveries if recovery.kind != recovery_pb2.RECOVERY_KIND_TOPOLOGY_CHANGE]


async def recovery_id_of(asked: Asked, text: str) -> str:
    """Return the id of a recovery, given the id or its number."""
    numbered = await recoveries(asked) if text.isdecimal() else []
    return next(
        (recovery.recovery_id for recovery in numbered if str(values.recovery_number(recovery.recovery_id)) == text),
        text,
    )


async def _audit_recovery(asked: Asked) -> Any:
    unacknowledged = asked.query.get("unacknowledged") == "true"
    match asked.path:
        case ["uid" | "id", name]:
            recovery_id = await recovery_id_of(asked, name)
            return [
                values.recovery((await asked.client.call(RECOVERY, "GetRecovery", recovery_id=recovery_id)).recovery)
            ]
        case ["cluster" | "alias", name, *page]:
            records = await recoveries(asked, cluster=name, unacknowledged=unacknowledged)
        case page:
            records = await recoveries(asked, unacknowledged=unacknowledged)
    return [values.recovery(recovery) for recovery in _paged(records, page)]


def _paged[T](items: list[T], page: Sequence[str]) -> list[T]:
    """Return the page whose number is the rest of a path; the first one, 0, without a number."""
    start = int(page[0]) * _PAGE if page and page[0].isdecimal() else 0
    return items[start : start + _PAGE]


async def _recovery_steps(asked: Asked) -> Any:
    response = await asked.client.call(RECOVERY, "GetRecovery", recovery_id=asked.at(0))
    return values.steps(response.recovery)


async def _active_recovery(asked: Asked) -> Any:
    states = [recovery_pb2.Recovery.STATE_RUNNING]
    return [values.recovery(recovery) for recovery in await recoveries(asked, cluster=asked.hint, states=states)]


async def _recent_recovery(asked: Asked) -> Any:
    return [values.recovery(recovery) for recovery in await recoveries(asked, cluster=asked.hint, unacknowledged=True)]


async def _recent_instance_recovery(asked: Asked) -> Any:
    records = await recoveries(asked, instance=asked.instance(), unacknowledged=True)
    return [values.recovery(recovery) for recovery in records]


async def _blocked(asked: Asked) -> Any:
    response = await asked.client.call(RECOVERY, "ListBlockers")
    fleet = await asked.client.fleet(asked.hint)
    return [
        {
            "FailedInstanceKey": values.key(entry.instance),
            "ClusterName": fleet.cluster_name(entry.cluster_id),
            "Analysis": entry.orchestrator_code,
            "Reason": entry.reason,
        }
        for entry in response.blocked
        if not asked.hint or entry.cluster_id in fleet.clusters
    ]


async def _audit(asked: Asked) -> Any:
    text, page = (f'"{asked.instance(1)}"', asked.path[3:]) if asked.at(0) == "instance" else ("", asked.path)
    response = await asked.client.call(AUDIT, "ListAuditRecords", page_size=_RECENT, text=text)
    return [
        {
            "AuditId": record.audit_id,
            "AuditTimestamp": values.time_text(record.start_time),
            "AuditType": record.method.rpartition("/")[2],
            "AuditInstanceKey": _audited_instance(record.arguments),
            "Message": f"{record.caller}: {record.arguments} {record.problem}".strip(),
        }
        for record in _paged(list(response.records), page)
    ]


def _audited_instance(arguments: str) -> values.Values:
    """Return the instance of a recorded request. The record may be cut off, and the request may have been invalid."""
    try:
        return values.key(json.loads(arguments)["instance"])
    except ValueError, KeyError, TypeError:
        return values.key("")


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
    "masters": _writable_primaries,
    "clusters": _clusters,
    "clusters-info": _clusters_info,
    "all-instances": _selected(lambda _: True),
    "bulk-instances": _instance_keys,
    "bulk-promotion-rules": _promotion_rules,
    "downtimed": _selected(lambda instance: instance.HasField("downtime")),
    "problems": _selected(
        lambda instance: bool(values.problems(instance_from_proto(instance))) and not instance.HasField("downtime")
    ),
    "search": _search,
    "cluster-osc-replicas": _osc,
    "topology": _topology(tree),
    "topology-tabulated": _topology(table),
    "topology-tags": _topology(partial(tree, with_tags=True)),
    "replication-analysis": _analysis,
    "can-replicate-from": _can_replicate,
    "can-replicate-from-gtid": _can_replicate,
    "restart-replica-statements": _restart_statements,
    "tags": _tags,
    "tag-value": _tag_value,
    "tagged": _tagged,
    "heuristic-cluster-pool-instances": _pool_instances,
    "heuristic-cluster-pool-lag": _pool_lag,
    "cluster-pool-instances": _pool_keys,
    "maintenance": _maintenances,
    "in-maintenance": _in_maintenance,
    "resolve": _resolve,
    "audit-recovery": _audit_recovery,
    "audit-failure-detection": _audit_recovery,
    "audit-recovery-steps": _recovery_steps,
    "active-cluster-recovery": _active_recovery,
    "recently-active-cluster-recovery": _recent_recovery,
    "recently-active-instance-recovery": _recent_instance_recovery,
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
