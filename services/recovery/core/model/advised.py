"""Builds the API requests that advice recommends, each with the command line that sends it. Pure.

Each function is named after its command, and only returns a `Request`; nothing is sent. `Request.that` adds the effect
and the cost where these are always the same. A test runs each command, and compares what it sends with the request.
"""

import enum
import json
from collections.abc import Sequence
from copy import replace
from datetime import timedelta
from typing import Final

from services.shared.advice.advice import Cost, Request
from services.shared.registry.items import Scope
from services.shared.registry.policy import option_name, policy_json, value_text
from services.shared.topology.key import InstanceKey

_RECOVERY: Final = "primacy.recovery.v1.RecoveryService/"
_TOPOLOGY: Final = "primacy.recovery.v1.TopologyService/"
_CLUSTER: Final = "primacy.recovery.v1.ClusterService/"
_REGISTRY: Final = "primacy.consensus.v1.RegistryService/"
_REASON_OPTION: Final = ("--reason", "WHY")

# Recoveries.


def recover(server: InstanceKey) -> Request:
    return Request.of(_RECOVERY + "StartRecovery", {"instance": server}, "failover", server, "--if-failed")


def failover(primary: InstanceKey, standby: str = "") -> Request:
    fields, target = {"cluster": primary, "standby": standby}, ("--to", standby) if standby else ()
    return Request.of(_RECOVERY + "StartFailover", fields, "failover", primary, *target)


def accepting_loss(request: Request) -> Request:
    """Return a request that may lose writes this once, whatever the policy allows."""
    body = json.dumps(json.loads(request.body) | {"accept_loss": True})
    return replace(request, body=body, command=f"{request.command} --accept-loss")


def failover_to(primary: InstanceKey, successor: InstanceKey) -> Request:
    fields = {"cluster": primary, "successor": successor}
    return Request.of(_RECOVERY + "StartFailover", fields, "failover", primary, "--to", successor)


def switchover(primary: InstanceKey) -> Request:
    fields = {"cluster": primary, "choose_successor": True, "start_replication": True}
    return Request.of(_RECOVERY + "StartSwitchover", fields, "switchover", primary, "--choose")


def switchover_to(primary: InstanceKey, successor: InstanceKey) -> Request:
    fields = {"cluster": primary, "successor": successor, "start_replication": True}
    return Request.of(_RECOVERY + "StartSwitchover", fields, "switchover", primary, "--to", successor)


def cancel(recovery_id: str) -> Request:
    return Request.of(_RECOVERY + "CancelRecovery", {"recovery_id": recovery_id}, "cancel", recovery_id)


def rejoin(server: InstanceKey) -> Request:
    return Request.of(_RECOVERY + "StartRejoin", {"instance": server}, "server", "rejoin", server)


def rebuild(server: InstanceKey, *, from_primary: bool = False) -> Request:
    fields = {"instance": server, "primary_donor": from_primary}
    donor = ("--from-primary",) if from_primary else ()
    return Request.of(_RECOVERY + "StartRebuild", fields, "server", "rebuild", server, *donor).that(cost=Cost.TIME)


def acknowledge(target: str | InstanceKey) -> Request:
    """Return the request for one recovery, given its ID, or for all recoveries of a server."""
    fields = {"instance" if isinstance(target, InstanceKey) else "recovery_id": target}
    return Request.of(_RECOVERY + "Acknowledge", fields, "acknowledge", target, *_REASON_OPTION)


def acknowledge_all() -> Request:
    return Request.of(_RECOVERY + "Acknowledge", {"all": True}, "acknowledge", "--all", *_REASON_OPTION)


def confirm_data(server: InstanceKey) -> Request:
    return Request.of(
        _CLUSTER + "ConfirmData", {"instance": server}, "acknowledge", "--same-data", server, *_REASON_OPTION
    )


def verify(replica: InstanceKey, tables: Sequence[str] = ()) -> Request:
    fields, option = ({"tables": list(tables)}, ("--tables", ",".join(tables))) if tables else ({}, ())
    method = "primacy.recovery.v1.PlannedWorkService/Verify"
    return Request.of(method, {"cluster": replica, **fields}, "verify", replica, *option)


def acknowledge_setback(server: InstanceKey) -> Request:
    method = "primacy.discovery.v1.DiscoveryService/AcknowledgeSetback"
    return Request.of(method, {"instance": server}, "acknowledge", "--setback", server, *_REASON_OPTION)


def export_errant(server: InstanceKey) -> Request:
    method = "primacy.recovery.v1.ExportService/ExportErrant"
    return Request.of(method, {"instance": server}, "server", "errant", "export", server)


# Changes of one server. An empty `channel` means the server's only channel.


def read_only(server: InstanceKey, *, on: bool) -> Request:
    fields = {"instance": server, "read_only": on}
    return Request.of(_TOPOLOGY + "SetReadOnly", fields, "server", "read-only", server, value_text(on))


def inject_errant(server: InstanceKey) -> Request:
    return Request.of(_TOPOLOGY + "InjectEmpty", {"instance": server}, "server", "errant", "inject", server)


def purge_logs(server: InstanceKey) -> Request:
    return Request.of(_TOPOLOGY + "PurgeBinaryLogs", {"instance": server}, "server", "purge-logs", server)


def start_replication(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("StartReplication", "start", server, channel)


def stop_replication(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("StopReplication", "stop", server, channel)


def restart_replication(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("RestartReplication", "restart", server, channel)


def set_password(member: InstanceKey) -> Request:
    fields = {"instance": member, "set_password": True}
    request = Request.of(_TOPOLOGY + "RestartReplication", fields, "server", "replication", "set-password", member)
    return request.that("gives that password to every replica")


def repoint(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("Repoint", "repoint", server, channel).that(
        "deletes its relay log, and fetches those transactions again"
    )


def reset_replication(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("ResetReplica", "reset", server, channel)


def relocate(replica: InstanceKey, source: InstanceKey) -> Request:
    fields = {"instance": replica, "source": source}
    return Request.of(_TOPOLOGY + "Relocate", fields, "server", "relocate", replica, "--below", source)


def detach(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("Detach", "detach", server, channel)


def reattach(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("Reattach", "reattach", server, channel).that("restores its former source")


def skip_transaction(server: InstanceKey, channel: str = "") -> Request:
    return _build_channel_request("SkipTransaction", "skip", server, channel).that(
        gives_up="that transaction on this replica"
    )


def _build_channel_request(method: str, verb: str, server: InstanceKey, channel: str) -> Request:
    fields = {"instance": server, "channel": channel}
    return Request.of(
        _TOPOLOGY + method, fields, "server", "replication", verb, server, *_format_channel_option(channel)
    )


def _format_channel_option(channel: str) -> tuple[str, ...]:
    return ("--channel", channel) if channel else ()


def stop_waiting_for_replicas(server: InstanceKey) -> Request:
    fields = {"instance": server, "source_side": False}
    return Request.of(_TOPOLOGY + "SetSemiSync", fields, "server", "semi-sync", server, "--source", "off")


def enable_gtid(cluster: str) -> Request:
    return Request.of(_TOPOLOGY + "EnableClusterGtid", {"cluster": cluster}, "cluster", "enable-gtid", cluster)


# The record.


def adopt(server: InstanceKey) -> Request:
    fields = {"instance": server, "accept_loss": True}
    request = Request.of(_CLUSTER + "AdoptPrimary", fields, "adopt", server, "--accept-loss")
    return request.that("makes that server the primary", gives_up="the writes that only other servers have")


def split(server: InstanceKey) -> Request:
    fields = {"instance": server, "alias": "NEW"}
    request = Request.of(_CLUSTER + "SplitCluster", fields, "cluster", "split", server, "--name", "NEW")
    return request.that("keeps it as a cluster of its own", cost=Cost.DATA)  # The server's writes leave this cluster.


def set_partner(server: InstanceKey) -> Request:
    fields = {"cluster": server, "instance": server}
    return Request.of(_CLUSTER + "SetPartner", fields, "cluster", "partner", "set", server)


def forget(server: InstanceKey, *, accept_loss: bool = False) -> Request:
    request = Request.of(_CLUSTER + "ForgetMembers", {"instance": server}, "server", "forget", server)
    if accept_loss:
        request = accepting_loss(request)
    return request.that(cost=Cost.DATA)  # The server may have the only copy of a transaction.


def resume(cluster: str) -> Request:
    return Request.of(_CLUSTER + "ResumeCluster", {"cluster": cluster}, "resume", cluster).that("ends the pause")


def resume_with_loss(cluster: str, successor: InstanceKey) -> Request:
    fields = {"cluster": cluster, "accept_loss": True}
    request = Request.of(_CLUSTER + "ResumeCluster", fields, "resume", cluster, "--accept-loss")
    return request.that(f"ends the pause with {successor} as the primary", gives_up="the writes that it lacks")


def force_writes(cluster: str) -> Request:
    request = Request.of(
        _CLUSTER + "ForceWrites", {"cluster": cluster}, "cluster", "force-writes", cluster, *_REASON_OPTION
    )
    risk = "the second copy of each write; if those nodes are only cut off, it causes a split brain"
    return request.that("lets the primary commit, and keeps its route", gives_up=risk, cost=Cost.PROTECTION)


def accept_upstream(cluster: str, channel: str) -> Request:
    fields = {"cluster": cluster, "channel": channel}
    return Request.of(
        _CLUSTER + "AcceptUpstream", fields, "cluster", "upstream", "accept", cluster, *_format_channel_option(channel)
    )


def remove_upstream(cluster: str, channel: str) -> Request:
    fields, option = {"cluster": cluster, "channel": channel}, _format_channel_option(channel)
    request = Request.of(_CLUSTER + "RemoveUpstream", fields, "cluster", "upstream", "remove", cluster, *option)
    return request.that(gives_up="the import")


def drain(server: InstanceKey) -> Request:
    return Request.of("primacy.recovery.v1.PlannedWorkService/Drain", {"instance": server}, "drain", server)


def undrain(server: InstanceKey) -> Request:
    return Request.of("primacy.recovery.v1.PlannedWorkService/Undrain", {"instance": server}, "undrain", server)


def forget_router(name: str) -> Request:
    return Request.of("primacy.recovery.v1.HealthService/ForgetRouter", {"name": name}, "router", "forget", name)


# The registry. `name` is how the command line names a scope: see `scope_argument`.


def set_policy(scope: Scope, name: str, **values: object) -> Request:
    """Return the request that sets fields of a policy, and removes the policy's expiry time."""
    target = {"instance": scope.instance} if scope.instance else {"cluster_id": scope.cluster_id}
    policy = {**(target if scope.instance or scope.cluster_id else {"fleet": True}), **policy_json(**values)}
    fields = {"policy": policy, "update_mask": ",".join(map(_to_camel_case, (*values, "expire_after")))}
    options = (word for field, value in values.items() for word in _format_policy_option(field, value))
    return Request.of(_REGISTRY + "SetPolicy", fields, "policy", "set", name, *options, *_REASON_OPTION)


def _format_policy_option(field: str, value: object) -> tuple[str, ...]:
    if isinstance(value, bool):
        return (f"--{'' if value else 'no-'}{option_name(field)}",)
    if isinstance(value, timedelta):
        return f"--{option_name(field)}", f"{value.total_seconds():g}s"
    assert isinstance(value, enum.Enum | int)
    return f"--{option_name(field)}", value_text(value)


def _to_camel_case(field: str) -> str:
    first_word, *other_words = field.split("_")
    return first_word + "".join(map(str.title, other_words))


def _name_subject(scope: Scope) -> tuple[str, dict[str, object]]:
    return ("server", {"instance": scope.instance}) if scope.instance else ("cluster", {"cluster": scope.cluster_id})


def begin_downtime(scope: Scope, name: str) -> Request:
    noun, fields = _name_subject(scope)
    words = (noun, "downtime", "begin", name, "--for", "2h", *_REASON_OPTION)
    return Request.of(_REGISTRY + "BeginDowntime", fields | {"duration": "7200s"}, *words)


def end_downtime(scope: Scope, name: str) -> Request:
    noun, fields = _name_subject(scope)
    return Request.of(_REGISTRY + "EndDowntime", fields, noun, "downtime", "end", name).that("ends the downtime")


def enable_recoveries() -> Request:
    fields = {"name": "recoveries", "value": "on", "update_mask": "name,value"}
    request = Request.of(_REGISTRY + "SetSetting", fields, "setting", "set", "recoveries", "on", *_REASON_OPTION)
    return request.that("enables automatic recoveries again")


def delete_server_key(server: InstanceKey) -> Request:
    return Request.of(_REGISTRY + "DeleteServerKey", {"instance": server}, "server", "key", "delete", server)
