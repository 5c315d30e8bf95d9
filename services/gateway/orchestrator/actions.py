"""Requests that change something. Each is one call of the services, which check the role and record the caller."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from datetime import timedelta
from functools import partial
from typing import Any, Final

from connectrpc.errors import ConnectError
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.orchestrator import values
from services.gateway.orchestrator.client import (
    DISCOVERY,
    GROUP,
    RECOVERY,
    REGISTRY,
    TOPOLOGY,
    BadRequest,
    endpoint,
    hint_of,
    refusal_of,
)
from services.gateway.orchestrator.reads import Asked, Envelope, Handler, group, recoveries, recovery_id_of, tagged
from services.shared.runtime.values import parse_duration

_REASON: Final = "orchestrator API"
_END_WITHIN_S: Final = 120.0
_LOOK_S: Final = 0.1
_SECOND_CALL_S: Final = 10.0
"""The second call of `recover` follows the first response at once; nodes may have different clocks."""
_SUCCESS: Final = frozenset({recovery_pb2.TopologyChange.STATE_SUCCEEDED, recovery_pb2.TopologyChange.STATE_PARTLY})
_DEFAULT_DOWNTIME: Final = "10m"


async def _change(asked: Asked, method: str, instance: str, **fields: Any) -> recovery_pb2.TopologyChange:
    """Make a change of the topology. It also succeeds if nothing has to be changed.

    Raises:
        BadRequest: It failed.
        ConnectError: It was refused.
    """
    named = {"instance": instance, "owner": asked.user, "reason": _REASON, **fields}
    try:
        change: recovery_pb2.TopologyChange = (await asked.client.call(TOPOLOGY, method, **named)).change
    except ConnectError as error:
        if refusal_of(error).endswith("NOTHING_TO_DO"):
            return recovery_pb2.TopologyChange()
        raise
    if change.steps and change.state not in _SUCCESS:
        raise BadRequest(change.error or "the change failed; `primacy recoveries` shows its steps")
    return change


async def _refreshed(asked: Asked, instance: str, message: str) -> Envelope:
    """Read an instance again and return it: discovery may not have read it since the change."""
    read = (await asked.client.call(DISCOVERY, "Refresh", instance=instance)).instance
    return Envelope((await asked.client.fleet(instance)).instance(read), message)


async def _single(asked: Asked, method: str, **fields: Any) -> Any:
    instance = asked.instance()
    await _change(asked, method, instance, **fields)
    return await _refreshed(asked, instance, f"{method}: {instance}")


def _simple(method: str, **fields: Any) -> Handler:
    return partial(_single, method=method, **fields)


def _below(method: str) -> Handler:
    """Return a handler for a change that names a second instance."""

    async def handler(asked: Asked) -> Any:
        return await _single(asked, method, source=asked.instance(2))

    return handler


async def _moved(asked: Asked, below: str) -> Any:
    change = await _change(
        asked, "RelocateReplicas", asked.instance(), source=below, pattern=asked.query.get("pattern", "")
    )
    names = {step.instance for step in change.steps} - {below}
    fleet = await asked.client.fleet(below)
    return Envelope(values.listed((fleet.instances[name] for name in sorted(names) if name in fleet.instances), fleet))


async def _relocate_replicas(asked: Asked) -> Any:
    return await _moved(asked, asked.instance(2))


async def _move_up_replicas(asked: Asked) -> Any:
    instance, _ = await asked.client.instance(asked.instance())
    if not instance.channels:
        raise BadRequest(f"{instance.endpoint} has no source")
    return await _moved(asked, instance.channels[0].source)


async def _repoint_replicas(asked: Asked) -> Any:
    instance, fleet = await asked.client.instance(asked.instance())
    replicas = fleet.replicas_of(instance)
    for replica in replicas:
        await _change(asked, "Repoint", replica.endpoint)
    return Envelope(values.listed(replicas, fleet))


async def _delay(asked: Asked) -> Any:
    if not asked.at(2).isdecimal():
        raise BadRequest("specify a number of seconds")
    return await _single(asked, "ChangeDelay", delay=timedelta(seconds=int(asked.at(2))))


async def _purge(asked: Asked) -> Any:
    return await _single(asked, "PurgeBinaryLogs", oldest_log=asked.at(2))


async def _kill(asked: Asked) -> Any:
    if not asked.at(2).isdecimal():
        raise BadRequest("name a session")
    return await _single(asked, "KillQuery", connection_id=int(asked.at(2)))


async def _discover(asked: Asked) -> Any:
    instance = (await asked.client.call(DISCOVERY, "Discover", instance=asked.instance())).instance
    fleet = await asked.client.fleet(instance.endpoint)
    return Envelope(fleet.instance(instance), f"Instance discovered: {instance.endpoint}")


async def _refresh(asked: Asked) -> Any:
    return await _refreshed(asked, asked.instance(), "Instance refreshed")


async def _forget(asked: Asked) -> Any:
    await asked.client.call(DISCOVERY, "Forget", instance=asked.instance())
    return Envelope(message="Instance forgotten")


async def _forget_cluster(asked: Asked) -> Any:
    await asked.client.call(DISCOVERY, "ForgetCluster", cluster=asked.hint)
    return Envelope(message=f"Cluster forgotten: {asked.hint}")


async def _begin_downtime(asked: Asked) -> Any:
    text = asked.at(4) or _DEFAULT_DOWNTIME
    try:
        duration = parse_duration(f"{text}s" if text.isdecimal() else text)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    instance = asked.instance()
    await asked.client.call(
        REGISTRY, "BeginDowntime", instance=instance, owner=asked.at(2), reason=asked.at(3), duration=duration
    )
    return Envelope(values.key(instance), f"Instance downtimed: {instance}")


async def _begin_maintenance(asked: Asked) -> Any:
    instance = asked.instance()
    await asked.client.call(REGISTRY, "BeginMaintenance", instance=instance, owner=asked.at(2), reason=asked.at(3))
    return Envelope(values.key(instance), f"Maintenance begun: {instance}")


def _end(method: str) -> Handler:
    async def handler(asked: Asked) -> Any:
        instance = asked.instance()
        await asked.client.call(REGISTRY, method, instance=instance, owner=asked.user)
        return Envelope(values.key(instance), f"{method}: {instance}")

    return handler


async def _register_candidate(asked: Asked) -> Any:
    instance, name = asked.instance(), f"PROMOTION_RULE_{asked.at(2).upper()}"
    try:
        rule = pb.PromotionRule.Value(name)
    except ValueError:
        raise BadRequest(f"{asked.at(2)} is none of must, prefer, neutral, prefer_not, must_not") from None
    await asked.client.call(REGISTRY, "SetPromotionRule", instance=instance, rule=rule, owner=asked.user)
    return Envelope(values.key(instance), f"Registered candidate: {instance}")


async def _tag(asked: Asked) -> Any:
    name, _, value = (asked.query.get("tag") or "=".join(asked.path[2:4])).partition("=")
    instance = asked.instance()
    await asked.client.call(REGISTRY, "SetTag", instance=instance, name=name, value=value, owner=asked.user)
    return Envelope(values.key(instance), f"{instance} tagged with {name}")


async def _untag(asked: Asked) -> Any:
    name = (asked.query.get("tag") or asked.at(2)).partition("=")[0]
    instance = asked.instance()
    await asked.client.call(REGISTRY, "DeleteTag", instance=instance, name=name, owner=asked.user)
    return Envelope([values.key(instance)], f"{name} removed")


async def _untag_all(asked: Asked) -> Any:
    text = asked.query.get("tag") or "=".join(filter(None, asked.path[:2]))
    endpoints = await tagged(asked.client, text)
    for target in endpoints:
        await asked.client.call(REGISTRY, "DeleteTag", instance=target, name=text.partition("=")[0], owner=asked.user)
    return Envelope([values.key(target) for target in endpoints], f"{text} removed from {len(endpoints)} instances")


async def _submit_pool(asked: Asked) -> Any:
    pairs = [name.strip().rpartition(":") for name in asked.query.get("instances", "").split(",") if name.strip()]
    members = [endpoint(host, port) for host, _, port in pairs]
    if members:
        await asked.client.call(REGISTRY, "SetPool", name=asked.at(0), instances=members, owner=asked.user)
    else:
        await asked.client.call(REGISTRY, "DeletePool", name=asked.at(0), owner=asked.user)
    return Envelope(asked.at(0), f"Applied {asked.at(0)} pool instances")


async def _set_alias(asked: Asked) -> Any:
    fleet = await asked.client.fleet(asked.hint)
    if not fleet.clusters:
        raise BadRequest(f"{asked.hint} is not known")
    alias = asked.query.get("alias", "")
    await asked.client.call(
        REGISTRY, "SetClusterName", cluster_id=next(iter(fleet.clusters)), alias=alias, owner=asked.user
    )
    return Envelope(alias, f"Cluster {asked.hint} now has alias {alias}")


async def _ended(asked: Asked, started: recovery_pb2.Recovery) -> Envelope:
    """Wait for the end of a recovery.

    Raises:
        BadRequest: It failed, or did not end in time.
    """
    deadline, recovery = time.monotonic() + _END_WITHIN_S, started
    while recovery.state == recovery_pb2.Recovery.STATE_RUNNING or not recovery.state:
        if time.monotonic() > deadline:
            raise BadRequest(
                f"the recovery {started.recovery_id} still runs: `primacy recoveries {started.recovery_id}`"
            )
        await asyncio.sleep(_LOOK_S)
        recovery = (await asked.client.call(RECOVERY, "GetRecovery", recovery_id=started.recovery_id)).recovery
    content = values.recovery(recovery)
    if not content["IsSuccessful"]:
        raise BadRequest(recovery.error or "the recovery failed")
    return Envelope(content, f"Recovery {recovery.recovery_id} succeeded")


def _answers_again(recovery: recovery_pb2.Recovery) -> bool:
    """Return whether a recovery runs, or has just succeeded. An older one says nothing about the present failure."""
    if recovery.state == recovery_pb2.Recovery.STATE_FAILED:
        return False
    return not recovery.HasField("end_time") or time.time() - recovery.end_time.ToSeconds() < _SECOND_CALL_S


async def _recover(asked: Asked) -> Any:
    """Start the recovery for a finding. `orchestrator-client` calls this twice, and gets the same recovery."""
    failed = asked.instance()
    by_finding = (recovery for recovery in await recoveries(asked, instance=failed) if recovery.orchestrator_code)
    newest = next((recovery for recovery in by_finding if recovery.instance == failed), None)
    if newest is not None and _answers_again(newest):
        started = newest
    else:
        started = (await asked.client.call(RECOVERY, "StartRecovery", instance=failed, owner=asked.user)).recovery
    ended = await _ended(asked, started)
    return Envelope(ended.details["SuccessorKey"], ended.message)


def _cluster_and_target(path: list[str]) -> tuple[str, str | None]:
    """Return the cluster, named by a hint or by host and port, and the designated instance after it, if any."""
    size = 1 if len(path) % 2 else 2
    return hint_of(path[:size]), endpoint(path[size], path[size + 1]) if len(path) > size + 1 else None


def _takeover(method: str, **fields: Any) -> Handler:
    """Return a handler for a planned or forced change of the primary."""

    async def handler(asked: Asked) -> Any:
        cluster, target = _cluster_and_target([part for part in asked.path if part])
        started = await asked.client.call(
            RECOVERY, method, cluster=cluster, target=target, owner=asked.user, reason=_REASON, **fields
        )
        return await _ended(asked, started.recovery)

    return handler


async def _acknowledge(asked: Asked) -> Any:
    parts, comment = [part for part in asked.path if part], asked.query.get("comment", "")
    match parts:
        case ["cluster", "alias", cluster] | ["cluster", cluster]:
            which: Mapping[str, Any] = {"cluster": cluster}
        case ["cluster", host, port]:
            which = {"cluster": hint_of((host, port))}
        case ["instance", host, port]:
            which = {"instance": endpoint(host, port)}
        case ["uid", recovery_id] | [recovery_id]:
            which = {"recovery_id": await recovery_id_of(asked, recovery_id)}
        case _:
            which = {"all": True}
    if not comment:
        raise BadRequest("an acknowledgement needs a comment")
    response = await asked.client.call(RECOVERY, "Acknowledge", owner=asked.user, comment=comment, **which)
    return Envelope(response.count, f"Acknowledged {response.count} recoveries")


def _switch(value: str, word: str) -> Handler:
    """Return a handler that switches all automatic recoveries on or off."""

    async def handler(asked: Asked) -> Any:
        await asked.client.call(
            REGISTRY, "SetSetting", name="recoveries", value=value, owner=asked.user, reason=_REASON
        )
        return Envelope(word, f"Global recoveries {word}")

    return handler


async def _yield(asked: Asked) -> Any:
    """Make a member the leader, given its host or name."""
    for member in (await group(asked)).members:
        hosts = {member.raft_endpoint, member.api_endpoint}
        if asked.at(0) in {member.name, *hosts, *(host.rpartition(":")[0] for host in hosts)}:
            await asked.client.call(GROUP, "TransferLeadership", member_id=member.member_id)
            return Envelope(member.name, f"{member.name} becomes the leader")
    raise BadRequest(f"no member has the name or host {asked.at(0)}")


async def _reelect(asked: Asked) -> Any:
    await asked.client.call(GROUP, "TransferLeadership", hold=timedelta(seconds=10))
    return Envelope(message="Another member becomes the leader")


async def _clear_names(asked: Asked) -> Any:
    await asked.client.call(DISCOVERY, "ClearNames")
    return Envelope(message="Host name cache cleared")


ACTIONS: Final[Mapping[str, Handler]] = {
    "relocate": _below("Relocate"),
    "relocate-below": _below("Relocate"),
    "move-gtid": _below("Relocate"),
    "move-below-gtid": _below("Relocate"),
    "move-below": _below("MoveBelow"),
    "move-up": _simple("MoveUp"),
    "repoint": _below("Repoint"),
    "make-co-master": _simple("MakeCoPrimary"),
    "take-siblings": _simple("TakeSiblings"),
    "relocate-replicas": _relocate_replicas,
    "move-replicas-gtid": _relocate_replicas,
    "move-up-replicas": _move_up_replicas,
    "repoint-replicas": _repoint_replicas,
    "start-replica": _simple("StartReplication"),
    "stop-replica": _simple("StopReplication"),
    "stop-replica-nice": _simple("StopReplication", nicely=True),
    "restart-replica": _simple("RestartReplication"),
    "reset-replica": _simple("ResetReplica"),
    "detach-replica": _simple("Detach"),
    "detach-replica-master-host": _simple("Detach"),
    "reattach-replica": _simple("Reattach"),
    "reattach-replica-master-host": _simple("Reattach"),
    "skip-query": _simple("SkipTransaction"),
    "enable-gtid": _simple("EnableGtid"),
    "disable-gtid": _simple("DisableGtid"),
    "gtid-errant-inject-empty": _simple("InjectEmpty"),
    "enable-semi-sync-master": _simple("SetSemiSync", source_side=True),
    "disable-semi-sync-master": _simple("SetSemiSync", source_side=False),
    "enable-semi-sync-replica": _simple("SetSemiSync", replica_side=True),
    "disable-semi-sync-replica": _simple("SetSemiSync", replica_side=False),
    "set-read-only": _simple("SetReadOnly", read_only=True),
    "set-writeable": _simple("SetReadOnly", read_only=False),
    "delay-replication": _delay,
    "purge-binary-logs": _purge,
    "kill-query": _kill,
    "discover": _discover,
    "async-discover": _discover,
    "refresh": _refresh,
    "forget": _forget,
    "forget-cluster": _forget_cluster,
    "begin-downtime": _begin_downtime,
    "end-downtime": _end("EndDowntime"),
    "begin-maintenance": _begin_maintenance,
    "end-maintenance": _end("EndMaintenance"),
    "register-candidate": _register_candidate,
    "tag": _tag,
    "untag": _untag,
    "untag-all": _untag_all,
    "submit-pool-instances": _submit_pool,
    "set-cluster-alias": _set_alias,
    "recover": _recover,
    "recover-lite": _recover,
    "graceful-master-takeover": _takeover("StartSwitchover", start_replication=False),
    "graceful-master-takeover-auto": _takeover("StartSwitchover", start_replication=True, choose_target=True),
    "force-master-failover": _takeover("StartFailover"),
    "force-master-takeover": _takeover("StartFailover"),
    "ack-recovery": _acknowledge,
    "ack-all-recoveries": _acknowledge,
    "disable-global-recoveries": _switch("off", "disabled"),
    "enable-global-recoveries": _switch("on", "enabled"),
    "raft-yield": _yield,
    "raft-yield-hint": _yield,
    "reelect": _reelect,
    "grab-election": _reelect,
    "reset-hostname-resolve-cache": _clear_names,
}
"""By the name of the route, in which `replica` stands for `slave`."""
