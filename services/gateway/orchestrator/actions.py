"""Requests that change something. Each is one call of the services, which check the role and record the caller."""

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

from connectrpc.errors import ConnectError
from primacy.consensus.v1 import consensus_pb2, registry_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.orchestrator import values
from services.gateway.orchestrator.client import (
    CLUSTERS,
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
from services.gateway.orchestrator.reads import (
    Asked,
    Envelope,
    Handler,
    TagTerm,
    group,
    one_cluster,
    recoveries,
    recovery_id_of,
)
from services.shared.runtime.clock import monotonic_s, wall_now
from services.shared.topology.convert import instance_from_proto
from services.shared.topology.key import InstanceKey

_REASON: Final = "orchestrator API"
_END_WITHIN_S: Final = 120.0
_LOOK_S: Final = 0.1
_SECOND_CALL_S: Final = 10.0
"""The second call of `recover` follows the first response at once; nodes may have different clocks."""
_SUCCESS: Final = frozenset({recovery_pb2.TopologyChange.STATE_SUCCEEDED, recovery_pb2.TopologyChange.STATE_PARTLY})
_DURATION: Final = re.compile("([0-9]{1,9})([smhdw]?)")
_UNITS_S: Final = {"": 1, "s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_LIFETIME: Final = timedelta(hours=1)
"""Of promotion rules and pools: orchestrator's default. Its users renew them periodically, and never delete them."""
_REGEX_SYNTAX: Final = frozenset("^$*+?|()[]{}\\")


async def _change(
    asked: Asked, method: str, instance: str, *, may_lack_replicas: bool = False, **fields: Any
) -> recovery_pb2.TopologyChange:
    """Make a change of the topology, and let discovery read its servers, so that the next request shows the result.

    It also succeeds if nothing has to be changed.

    Args:
        may_lack_replicas: It is no error if there are no replicas to move.

    Raises:
        BadRequest: It failed.
        ConnectError: It was refused.
    """
    named = {"instance": instance, "owner": asked.user, "reason": _REASON, **fields}
    try:
        change: recovery_pb2.TopologyChange = (await asked.client.call(TOPOLOGY, method, **named)).change
    except ConnectError as error:
        if may_lack_replicas and refusal_of(error).endswith("NO_REPLICAS"):
            return recovery_pb2.TopologyChange()
        raise
    if change.steps and change.state not in _SUCCESS:
        raise BadRequest(change.error or "the change failed; `primacy history` shows its steps")
    for name in sorted({step.instance for step in change.steps if step.instance} - {instance}):
        with suppress(ConnectError):  # The change has succeeded, whatever happens to discovery.
            await asked.client.call(DISCOVERY, "Refresh", instance=name)
    return change


def _summary(method: str, instance: str, change: recovery_pb2.TopologyChange) -> str:
    """Return the message of a change, with the reason for each server that it has not changed."""
    errors = [f"{left.instance}: {left.reason}" for left in change.left_out] + ([change.error] if change.error else [])
    return f"{method}: {instance}" + (f"; {len(errors)} errors: {'; '.join(errors)}" if errors else "")


async def _refreshed(asked: Asked, name: str) -> values.Values:
    """Read an instance again and return it."""
    instance = (await asked.client.call(DISCOVERY, "Refresh", instance=name)).instance
    return (await asked.client.fleet(name)).instance(instance)


async def _single(asked: Asked, method: str, **fields: Any) -> Envelope:
    instance = asked.instance()
    change = await _change(asked, method, instance, **fields)
    return Envelope(await _refreshed(asked, instance), _summary(method, instance, change))


def _simple(method: str, **fields: Any) -> Handler:
    return partial(_single, method=method, **fields)


def _below(method: str) -> Handler:
    """Return a handler for a change that names a second instance."""

    async def handler(asked: Asked) -> Any:
        return await _single(asked, method, source=asked.instance(2))

    return handler


async def _move_below(asked: Asked) -> Any:
    replica, _ = await asked.client.instance(asked.instance())
    sibling, _ = await asked.client.instance(asked.instance(2))
    if not {channel.source for channel in replica.channels} & {channel.source for channel in sibling.channels}:
        raise BadRequest(f"{sibling.endpoint} is not a sibling of {replica.endpoint}; use relocate")
    return await _single(asked, "Relocate", source=sibling.endpoint)


def _pattern(asked: Asked) -> str:
    """Return the text that selects replicas. A regular expression would select none, so it is refused."""
    pattern = asked.query.get("pattern", "")
    if _REGEX_SYNTAX & set(pattern):
        raise BadRequest("regular expressions are not supported in `pattern`; give a part of the replicas' host:port")
    return pattern


async def _moved(asked: Asked, below: str) -> Any:
    """Move the replicas of the instance in the path, and return those that were moved."""
    source = asked.instance()
    change = await _change(
        asked, "RelocateReplicas", source, may_lack_replicas=True, source=below, pattern=_pattern(asked)
    )
    fleet = await asked.client.fleet(below)
    moved = {
        step.instance
        for step in change.steps
        if step.source and step.state == recovery_pb2.Step.STATE_DONE and step.instance in fleet.instances
    }
    replicas = values.listed((fleet.instances[name] for name in sorted(moved)), fleet)
    return Envelope(replicas, _summary("RelocateReplicas", source, change))


async def _regroup(asked: Asked) -> Any:
    """Move the replicas of a server below one of them, and return the key of that one."""
    change = await _change(asked, "RegroupReplicas", asked.instance())
    chosen = change.source
    if not chosen:  # There is only one.
        source, fleet = await asked.client.instance(asked.instance())
        chosen = next((replica.endpoint for replica in fleet.replicas_of(source)), "")
    return Envelope(values.key(chosen), _summary("RegroupReplicas", asked.instance(), change))


async def _relocate_replicas(asked: Asked) -> Any:
    return await _moved(asked, asked.instance(2))


async def _move_up_replicas(asked: Asked) -> Any:
    instance, _ = await asked.client.instance(asked.instance())
    if not instance.channels:
        raise BadRequest(f"{instance.endpoint} has no source")
    return await _moved(asked, instance.channels[0].source)


async def _repoint_replicas(asked: Asked) -> Any:
    if asked.at(2):
        raise BadRequest("`repoint-replicas` keeps the source; use `relocate-replicas` for another one")
    instance, fleet = await asked.client.instance(asked.instance())
    pattern = _pattern(asked)
    replicas = [replica for replica in fleet.replicas_of(instance) if pattern in replica.endpoint]
    for replica in replicas:
        await _change(asked, "Repoint", replica.endpoint)
    return Envelope(values.listed(replicas, fleet), f"Repointed {len(replicas)} replicas of {instance.endpoint}")


async def _delay(asked: Asked) -> Any:
    if not asked.at(2).isdecimal():
        raise BadRequest("specify a number of seconds")
    seconds = int(asked.at(2))
    return Envelope(seconds, (await _single(asked, "ChangeDelay", delay=timedelta(seconds=seconds))).message)


async def _purge(asked: Asked) -> Any:
    oldest = asked.at(2)
    if oldest == "latest":
        oldest = (await _refreshed(asked, asked.instance()))["SelfBinlogCoordinates"]["LogFile"]
    if not oldest:
        raise BadRequest("name the oldest binary log to keep")
    return await _single(asked, "PurgeBinaryLogs", oldest_log=oldest)


async def _kill(asked: Asked) -> Any:
    if not asked.at(2).isdecimal():
        raise BadRequest("name a session")
    return await _single(asked, "KillQuery", connection_id=int(asked.at(2)))


async def _probed(asked: Asked, method: str) -> pb.Instance:
    """Let discovery probe the instance in the path, and return it; raise `BadRequest` if it does not respond."""
    instance: pb.Instance = (await asked.client.call(DISCOVERY, method, instance=asked.instance())).instance
    if instance_from_proto(instance).reading.has_failed:
        raise BadRequest(f"{instance.endpoint} could not be read: {instance.reading.error or 'it does not respond'}")
    return instance


async def _discover(asked: Asked) -> Any:
    instance = await _probed(asked, "Discover")
    fleet = await asked.client.fleet(instance.endpoint)
    return Envelope(fleet.instance(instance), f"Instance discovered: {instance.endpoint}")


async def _discover_later(asked: Asked) -> Any:
    instance = asked.instance()
    refused = (await asked.client.call(DISCOVERY, "DiscoverMany", instances=[instance])).refused
    if refused:
        raise BadRequest(f"{instance} is not probed: {refused[0].reason}")
    return Envelope({"Key": values.key(instance)}, f"Asynchronous discovery initiated for {instance}")


async def _refresh(asked: Asked) -> Any:
    instance = await _probed(asked, "Refresh")
    return Envelope(values.key(instance.endpoint), f"Instance refreshed: {instance.endpoint}")


async def _forget(asked: Asked) -> Any:
    await asked.client.call(CLUSTERS, "ForgetMembers", instance=asked.instance())
    return Envelope(message="Instance forgotten")


async def _forget_cluster(asked: Asked) -> Any:
    await asked.client.call(CLUSTERS, "ForgetMembers", cluster=await asked.client.cluster(asked.hint))
    return Envelope(message=f"Cluster forgotten: {asked.hint}")


async def _begin_downtime(asked: Asked) -> Any:
    match = _DURATION.fullmatch(asked.at(4) or "0")
    if match is None:
        raise BadRequest(f"{asked.at(4)} is not a duration such as 59s, 59m, 23h, 6d or 4w")
    duration = timedelta(seconds=int(match[1]) * _UNITS_S[match[2]]) or None  # Zero means the default.
    instance = asked.instance()
    await asked.client.call(
        REGISTRY, "BeginDowntime", instance=instance, owner=asked.at(2), reason=asked.at(3), duration=duration
    )
    return Envelope(values.key(instance), f"Instance downtimed: {instance}")


async def _begin_maintenance(asked: Asked) -> Any:
    instance = asked.instance()
    await asked.client.call(REGISTRY, "BeginDowntime", instance=instance, owner=asked.at(2), reason=asked.at(3))
    return Envelope(values.key(instance), f"Maintenance begun: {instance}")


async def _end_downtime(asked: Asked) -> Any:
    instance = asked.instance()
    await asked.client.call_unless_gone(REGISTRY, "EndDowntime", instance=instance, owner=asked.user)
    return Envelope(values.key(instance), f"Downtime ended: {instance}")


async def _end_maintenance(asked: Asked) -> Any:
    """End a downtime, given its instance, or the id that the route `maintenance` has listed."""
    end = partial(asked.client.call_unless_gone, REGISTRY, "EndDowntime", owner=asked.user)
    if len(asked.path) == 1 and asked.at(0).isdecimal():
        number = int(asked.at(0))
        for downtime in await asked.client.listed(REGISTRY, "ListDowntimes", "downtimes"):
            if downtime.written.log_index == number and downtime.instance:
                await end(instance=downtime.instance)
        return Envelope(number, f"Maintenance ended: {number}")
    await end(instance=asked.instance())
    return Envelope(values.key(asked.instance()), f"Maintenance ended: {asked.instance()}")


async def _register_candidate(asked: Asked) -> Any:
    instance, name = asked.instance(), f"PROMOTION_RULE_{asked.at(2).upper()}"
    try:
        rule = pb.PromotionRule.Value(name)
    except ValueError:
        raise BadRequest(f"{asked.at(2)} is none of must, prefer, neutral, prefer_not, must_not") from None
    await asked.client.call(
        REGISTRY, "SetPromotionRule", instance=instance, rule=rule, expire_after=_LIFETIME, owner=asked.user
    )
    return Envelope(values.key(instance), f"Registered candidate: {instance}")


def _tag_of(asked: Asked, index: int) -> TagTerm:
    """Return the tag in the query, or in the path from an index on."""
    tag = TagTerm.parse(asked.query.get("tag") or "=".join(asked.path[index : index + 2]))
    if tag.negated:
        raise BadRequest("only `tagged` accepts a negated tag")
    return tag


async def _tag(asked: Asked) -> Any:
    instance, tag = asked.instance(), _tag_of(asked, 2)
    mask = {"paths": ["value"]}  # Also an empty value replaces the old one.
    await asked.client.call(
        REGISTRY, "SetTag", instance=instance, name=tag.name, value=tag.value, update_mask=mask, owner=asked.user
    )
    return Envelope(values.key(instance), f"{instance} tagged with {tag.name}")


async def _untagged(asked: Asked, tag: TagTerm, instance: str | None) -> Envelope:
    """Remove a tag from an instance, or from all (None), if it has the given value; return those that had it."""
    newest = registry_pb2.READ_CONSISTENCY_LINEARIZABLE
    tags = await asked.client.listed(
        REGISTRY, "ListTags", "tags", instance=instance, name=tag.name, value=tag.value, consistency=newest
    )
    for stored in tags:
        await asked.client.call_unless_gone(
            REGISTRY, "DeleteTag", instance=stored.instance, name=tag.name, owner=asked.user
        )
    return Envelope([values.key(stored.instance) for stored in tags], f"{tag.name} removed from {len(tags)} instances")


async def _untag(asked: Asked) -> Any:
    return await _untagged(asked, _tag_of(asked, 2), asked.instance())


async def _untag_all(asked: Asked) -> Any:
    tag = _tag_of(asked, 0)
    if tag.value is None:
        raise BadRequest(f"`untag-all` needs a value: {tag.name}=VALUE, or {tag.name}= for the empty one")
    return await _untagged(asked, tag, None)


async def _submit_pool(asked: Asked) -> Any:
    pool, names = asked.at(0), asked.query.get("instances", "").split(",")
    members = [str(InstanceKey.parse(name)) for name in names if name.strip()]
    if members:
        await asked.client.call(
            REGISTRY, "SetPool", name=pool, instances=members, expire_after=_LIFETIME, owner=asked.user
        )
    else:
        await asked.client.call_unless_gone(REGISTRY, "DeletePool", name=pool, owner=asked.user)
    return Envelope(pool, f"Applied {pool} pool instances")


async def _set_alias(asked: Asked) -> Any:
    cluster_id, alias = next(iter((await one_cluster(asked)).clusters)), asked.query.get("alias", "")
    await asked.client.call(REGISTRY, "SetClusterName", cluster=cluster_id, alias=alias, owner=asked.user)
    return Envelope(alias, f"Cluster {asked.hint} now has alias {alias}")


async def _ended(asked: Asked, started: recovery_pb2.Recovery) -> Envelope:
    """Wait for the end of a recovery.

    Raises:
        BadRequest: It failed, or did not end in time.
    """
    deadline, recovery = monotonic_s() + _END_WITHIN_S, started
    while recovery.state == recovery_pb2.Recovery.STATE_RUNNING or not recovery.state:
        if monotonic_s() > deadline:
            raise BadRequest(f"the recovery {started.recovery_id} still runs: `primacy history {started.recovery_id}`")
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
    return not recovery.HasField("end_time") or wall_now().timestamp() - recovery.end_time.ToSeconds() < _SECOND_CALL_S


async def _recover(asked: Asked, *, skip_hooks: bool = False) -> Any:
    """Start the recovery for a finding. `orchestrator-client` calls this twice, and gets the same recovery."""
    if asked.at(2):
        raise BadRequest("`recover` chooses the successor itself; use `force-master-takeover` to name one")
    failed, skip_hooks = asked.instance(), skip_hooks or asked.query.get("skipProcesses") == "true"
    by_finding = (recovery for recovery in await recoveries(asked, instance=failed) if recovery.orchestrator_code)
    newest = next((recovery for recovery in by_finding if recovery.instance == failed), None)
    if newest is not None and _answers_again(newest):
        started = newest
    else:
        fields = {"instance": failed, "skip_hooks": skip_hooks, "owner": asked.user}
        started = (await asked.client.call(RECOVERY, "StartRecovery", **fields)).recovery
    ended = await _ended(asked, started)
    return Envelope(ended.details["SuccessorKey"] or values.key(failed), ended.message)


def _cluster_and_successor(path: Sequence[str]) -> tuple[str, str | None]:
    """Return the cluster, named by a hint or by host and port, and the designated instance after it, if any."""
    size = 1 if len(path) % 2 else 2
    return hint_of(path[:size]), endpoint(path[size], path[size + 1]) if len(path) > size + 1 else None


def _takeover(method: str, *, needs_successor: bool = False, **fields: Any) -> Handler:
    """Return a handler for a planned or forced change of the primary."""

    async def handler(asked: Asked) -> Any:
        hint, successor = _cluster_and_successor(asked.path)
        if needs_successor and successor is None:
            raise BadRequest("name the new primary, or use `force-master-failover`")
        cluster = await asked.client.cluster(hint)
        started = await asked.client.call(
            RECOVERY, method, cluster=cluster, successor=successor, owner=asked.user, reason=_REASON, **fields
        )
        if not started.HasField("recovery"):  # Clients of this API expect the record of a promotion.
            raise BadRequest(started.plan.impact.headline)
        return await _ended(asked, started.recovery)

    return handler


async def _acknowledged(asked: Asked, details: Any, **which: Any) -> Envelope:
    comment = asked.query.get("comment", "")
    if not comment:
        raise BadRequest("an acknowledgement needs a comment")
    response = await asked.client.call(RECOVERY, "Acknowledge", owner=asked.user, reason=comment, **which)
    return Envelope(details, f"Acknowledged {response.count} recoveries")


async def _acknowledge(asked: Asked) -> Any:
    match asked.path:
        case ["cluster", _, *_]:
            fleet = await one_cluster(replace(asked, path=asked.path[1:]))
            cluster_id = next(iter(fleet.clusters))
            return await _acknowledged(asked, fleet.cluster_name(cluster_id), cluster=cluster_id)
        case ["instance", _, _]:
            return await _acknowledged(asked, values.key(asked.instance(1)), instance=asked.instance(1))
        case ["uid", name] | [name]:
            return await _acknowledged(asked, name, recovery_id=await recovery_id_of(asked, name))
    raise BadRequest("name a cluster, an instance or a recovery, or use `ack-all-recoveries`")


async def _acknowledge_all(asked: Asked) -> Any:
    return await _acknowledged(asked, asked.query.get("comment"), all=True)


def _switch(value: str, word: str) -> Handler:
    """Return a handler that switches all automatic recoveries on or off."""

    async def handler(asked: Asked) -> Any:
        await asked.client.call(
            REGISTRY, "SetSetting", name="recoveries", value=value, owner=asked.user, reason=_REASON
        )
        return Envelope(word, f"Global recoveries {word}")

    return handler


async def _lead(asked: Asked, status: consensus_pb2.GetStatusResponse, members: Sequence[consensus_pb2.Member]) -> str:
    """Make the first of some members the leader, unless one of them is; return a sentence about it."""
    if any(member.member_id == status.leader.member_id for member in members):
        return f"{status.leader.name} is the leader"
    await asked.client.call(GROUP, "TransferLeadership", member_id=members[0].member_id)
    return f"{members[0].name} becomes the leader"


async def _yield(asked: Asked, *, by_hint: bool = False) -> Any:
    """Make a member the leader, given its name, host or endpoint; `by_hint`: a part of one will do if none is equal."""
    status, text = await group(asked), asked.at(0)
    equal, similar = [], []
    for member in status.members:
        endpoints = (member.raft_endpoint, member.api_endpoint)
        names = (member.name, *endpoints, *(name.rpartition(":")[0] for name in endpoints))
        if text in names:
            equal.append(member)
        elif by_hint and any(text in name for name in names):
            similar.append(member)
    if not text or not (equal or similar):
        raise BadRequest(f"no member has the name or host {text}; `primacy node status` lists them")
    return Envelope(text, await _lead(asked, status, equal or similar))


async def _grab_election(asked: Asked) -> Any:
    status = await group(asked)
    return Envelope(message=await _lead(asked, status, [status.member]))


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
    "move-below": _move_below,
    "move-up": _simple("MoveUp"),
    "repoint": _below("Repoint"),
    "make-co-master": _simple("MakeCoPrimary"),
    "take-siblings": _simple("TakeSiblings", may_lack_replicas=True),
    "take-master": _simple("TakeSource"),
    "regroup-replicas": _regroup,
    "regroup-replicas-gtid": _regroup,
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
    "enable-gtid": _simple("SetGtidPositioning", enabled=True),
    "disable-gtid": _simple("SetGtidPositioning", enabled=False),
    "gtid-errant-inject-empty": _simple("InjectEmpty"),
    "enable-semi-sync-master": _simple("SetSemiSync", source_side=True),
    "disable-semi-sync-master": _simple("SetSemiSync", source_side=False),
    "enable-semi-sync-replica": _simple("SetSemiSync", replica_side=True),
    "disable-semi-sync-replica": _simple("SetSemiSync", replica_side=False),
    "set-read-only": _simple("SetReadOnly", read_only=True, keep_open=True),  # Scripts expect a writable successor.
    "set-writeable": _simple("SetReadOnly", read_only=False),
    "delay-replication": _delay,
    "purge-binary-logs": _purge,
    "kill-query": _kill,
    "discover": _discover,
    "async-discover": _discover_later,
    "refresh": _refresh,
    "forget": _forget,
    "forget-cluster": _forget_cluster,
    "begin-downtime": _begin_downtime,
    "end-downtime": _end_downtime,
    "begin-maintenance": _begin_maintenance,
    "end-maintenance": _end_maintenance,
    "register-candidate": _register_candidate,
    "tag": _tag,
    "untag": _untag,
    "untag-all": _untag_all,
    "submit-pool-instances": _submit_pool,
    "set-cluster-alias": _set_alias,
    "recover": _recover,
    "recover-lite": partial(_recover, skip_hooks=True),
    "graceful-master-takeover": _takeover("StartSwitchover", start_replication=False),
    "graceful-master-takeover-auto": _takeover("StartSwitchover", start_replication=True, choose_successor=True),
    "force-master-failover": _takeover("StartFailover"),
    "force-master-takeover": _takeover("StartFailover", needs_successor=True),
    "ack-recovery": _acknowledge,
    "ack-all-recoveries": _acknowledge_all,
    "disable-global-recoveries": _switch("off", "disabled"),
    "enable-global-recoveries": _switch("on", "enabled"),
    "raft-yield": _yield,
    "raft-yield-hint": partial(_yield, by_hint=True),
    "reelect": _reelect,
    "grab-election": _grab_election,
    "reset-hostname-resolve-cache": _clear_names,
}
"""By the name of the route, in which `replica` stands for `slave`."""
