"""Views of the items of the registry, and of the effective policy."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from google.protobuf.timestamp_pb2 import Timestamp
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import policy_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.text import (
    Cell,
    Line,
    bad,
    columns,
    dim,
    duration_text,
    endpoint_text,
    enum_word,
    good,
    line,
    plain,
    strong,
    time_text,
    warn,
)
lazy from services.shared.registry.policy import FIELDS, field_text, option_name, values_of

Cells = tuple[Cell, ...]

DEFAULT_DURABILITY_LINES: Final = (
    line("By default, each commit will wait for a replica, so that a failover loses no write. The price:"),
    line("  - a round trip for each commit, and a flush to disk;"),
    line("  - a pause of under 1 s when the last replica ends, and about 3 s if it is silent;"),
    line("  - on MariaDB, a write on a replica stops its replication (gtid_strict_mode);"),
    line("  - a restarted server stays read-only until a node opens it."),
    line("To accept lost writes instead: primacy policy set fleet --durability async --reason WHY"),
)
"""What `init` and `discover` state before primacy takes a cluster on."""


SCOPED_KINDS: Final = ("Downtime", "Policy")


def item_lines(kind: str, items: Sequence[Any], cluster_names: Mapping[str, str] = frozendict()) -> list[Line]:
    """Return one line per item; `kind` is the name of its message, such as `Downtime`. Names are by UUID."""
    cells, nothing = _KINDS[kind]
    rows = [(*cells(item), item.written.owner, dim(item.written.reason or "-")) for item in items]
    if kind in SCOPED_KINDS:
        scopes = (strong(scope_text(item, cluster_names.get(item.cluster_id, ""))) for item in items)
        rows = [(scope, *row) for scope, row in zip(scopes, rows, strict=True)]
    return columns(rows) or [line(nothing)]


def written_line(item: Any, named: str = "", *, removed: bool = False) -> Line:
    """Return the sentence that confirms that an item was stored, or removed; `named` is as for `scope_text`."""
    stored, absent = _sentences(item, named)
    return line(f"{absent if removed else stored}.")


def planned_policy_line(policy: registry_pb2.Policy, named: str) -> Line:
    """Return the sentence about a policy that was only validated."""
    scope = "the fleet" if policy.fleet else scope_text(policy, named)
    return line(f"The policy of {scope} would set {_policy_fields(policy)}{_until(policy)}. Nothing was changed.")


def _sentences(item: Any, named: str) -> tuple[str, str]:
    """Return the sentences for an item that was stored, and for one that was removed."""
    match item:
        case registry_pb2.Downtime():
            subject = f"The downtime of {scope_text(item, named)}"
            return f"{subject} lasts until {time_text(item.end_time)}", f"{subject} has ended"
        case registry_pb2.InstancePromotionRule():
            subject = f"The promotion rule of {endpoint_text(item.instance)}"
            rule = enum_word(topology_pb2.PromotionRule, item.rule)
            return f"{subject} is now {rule}{_until(item)}", f"{subject} was deleted"
        case registry_pb2.InstanceSite():
            subject = f"The site of {endpoint_text(item.instance)}"
            return f"{subject} is now {item.site}", f"{subject} is no longer set"
        case registry_pb2.Tag():
            server, tag = endpoint_text(item.instance), f"{item.name}={item.value}" if item.value else item.name
            return f"{server} now has the tag {tag}", f"{server} no longer has the tag {tag}"
        case registry_pb2.ServerKey():
            subject = f"The public key of {endpoint_text(item.instance)}"
            return f"{subject} is pinned", (
                f"{subject} is no longer pinned; the next login saves the server's current key"
            )
        case registry_pb2.KnownAgent():
            subject = f"The agent of {endpoint_text(item.instance)}"
            return f"{subject} is known", f"{subject} is forgotten"
        case registry_pb2.Pool():
            members = ", ".join(map(endpoint_text, item.instances)) or "no instance"
            return f"The pool {item.name} now contains {members}{_until(item)}", f"The pool {item.name} was deleted"
        case registry_pb2.ClusterName():
            subject, domain = f"Cluster {item.cluster_id}", f", with the domain {item.domain}" if item.domain else ""
            return f"{subject} is now named {item.alias}{domain}", f"{subject} is no longer named {item.alias}"
        case registry_pb2.Setting():
            subject = f"The setting {item.name}"
            return f"{subject} is now {item.value}", f"{subject} has its default again"
        case _:
            subject = f"The policy of {'the fleet' if item.fleet else scope_text(item, named)}"
            return f"{subject} now sets {_policy_fields(item)}{_until(item)}", f"{subject} was deleted"


def _until(item: registry_pb2.InstancePromotionRule | registry_pb2.Pool | registry_pb2.Policy) -> str:
    return f", until {time_text(item.expire_time)}{_afterwards(item)}" if item.HasField("expire_time") else ""


def _afterwards(item: registry_pb2.InstancePromotionRule | registry_pb2.Pool | registry_pb2.Policy) -> str:
    if not item.HasField("permanent"):
        return ""
    match item.permanent:
        case registry_pb2.InstancePromotionRule(rule=rule):
            return f"; then {enum_word(topology_pb2.PromotionRule, rule)}"
        case registry_pb2.Pool(instances=instances):
            return f"; then {', '.join(map(endpoint_text, instances)) or 'empty'}"
        case policy:
            return f"; then {_policy_fields(policy)}"


def _downtime(item: registry_pb2.Downtime) -> Cells:
    return f"from {time_text(item.begin_time)}", f"until {time_text(item.end_time)}"


def _rule(item: registry_pb2.InstancePromotionRule) -> Cells:
    word = enum_word(topology_pb2.PromotionRule, item.rule)
    return strong(endpoint_text(item.instance)), word, _expiry(item)


def _site(item: registry_pb2.InstanceSite) -> Cells:
    return strong(endpoint_text(item.instance)), item.site


def _tag(item: registry_pb2.Tag) -> Cells:
    return strong(endpoint_text(item.instance)), f"{item.name}={item.value}" if item.value else item.name


def _server_key(item: registry_pb2.ServerKey) -> Cells:
    return strong(endpoint_text(item.instance)), item.fingerprint


def _pool(item: registry_pb2.Pool) -> Cells:
    return strong(item.name), ", ".join(map(endpoint_text, item.instances)) or "empty", _expiry(item)


def _cluster_name(item: registry_pb2.ClusterName) -> Cells:
    return strong(item.alias), item.cluster_id, item.domain or "-"


def _setting(item: registry_pb2.Setting) -> Cells:
    """Return name and value; the global switch is highlighted while it is off."""
    return strong(item.name), bad(item.value) if (item.name, item.value) == ("recoveries", "off") else item.value


def _policy(item: registry_pb2.Policy) -> Cells:
    return _policy_fields(item), _expiry(item)


def _policy_fields(item: registry_pb2.Policy) -> str:
    values = values_of(item).items()
    return ", ".join(f"{option_name(name)} {field_text(name, value)}" for name, value in values if value is not None)


_KINDS: Final[Mapping[str, tuple[Callable[[Any], Cells], str]]] = {
    "Downtime": (_downtime, "there are no downtimes"),
    "InstancePromotionRule": (_rule, "there are no promotion rules: all instances are neutral"),
    "InstanceSite": (_site, "no sites are set"),
    "Tag": (_tag, "there are no tags"),
    "ServerKey": (_server_key, "no server public keys are pinned"),
    "Pool": (_pool, "there are no pools"),
    "ClusterName": (_cluster_name, "no cluster has a name"),
    "Setting": (_setting, "there are no settings: the defaults apply"),
    "Policy": (_policy, "there are no policies: the defaults apply"),
}
"""The view of each kind of item, and what is said if there are none."""


def scope_text(item: registry_pb2.Policy | registry_pb2.Downtime | policy_pb2.PolicySource, named: str = "") -> str:
    """Return the server or cluster that an item is about, else `fleet`; `named` is the user's word for the cluster."""
    if item.instance:
        return endpoint_text(item.instance)
    return f"cluster {named or item.cluster_id}" if item.cluster_id else "fleet"


def _expiry(item: registry_pb2.InstancePromotionRule | registry_pb2.Pool | registry_pb2.Policy) -> Cell:
    stamp: Timestamp = item.expire_time
    return warn(f"until {time_text(stamp)}{_afterwards(item)}") if item.HasField("expire_time") else "until deleted"


SWITCH_ON: Final = "primacy setting set recoveries on --reason WHY"
LET_ACT: Final = "primacy policy set SCOPE --mode act --reason WHY"


def standing_lines(standing: policy_pb2.GetPolicyResponse, named: str = "") -> list[Line]:
    """Return each part of the policy, then the global switch and the circuit breaker on automatic recoveries."""
    values = values_of(standing.effective)
    rows = [
        (strong(option_name(name)), field_text(name, values.get(name)), _source(standing, name, named))
        for name in FIELDS
    ]
    return [*columns(rows), _switch(standing), _circuit_breaker(standing.brake)]


def _source(standing: policy_pb2.GetPolicyResponse, name: str, named: str = "") -> Line:
    source = standing.sources.get(name)
    if source is None:
        return line(dim("default, or setting of the node" if name == "mode" else "default"))
    scope = "the fleet" if source.fleet else scope_text(source, named)
    return line(dim(f"policy of {scope}, by {source.written.owner}: {source.written.reason or '-'}"))


def _switch(standing: policy_pb2.GetPolicyResponse) -> Line:
    if standing.recoveries_on:
        return line("automatic recoveries are ", good("on"), " in the fleet")
    by = standing.recoveries_off_by
    return line("automatic recoveries are ", bad("off"), f" in the fleet, by {by.owner}: {by.reason or '-'}")


def _circuit_breaker(breaker: policy_pb2.FleetBrake) -> Line:
    if not breaker.count:
        return line("no circuit breaker: automatic promotions are not limited")
    period = duration_text(breaker.period)
    text = f"circuit breaker: after {breaker.count} automatic promotions within {period}, further ones pause"
    if not breaker.HasField("paused_until_time"):
        return line(text)
    return line(text, "; ", warn(f"paused until {time_text(breaker.paused_until_time)}"))


def why_held_back(standing: policy_pb2.GetPolicyResponse) -> str:
    """Return why a dead primary would not be replaced automatically, and how to change that; empty = it would be."""
    if not standing.recoveries_on:
        by = standing.recoveries_off_by
        return f"automatic recoveries are disabled for the whole fleet, by {by.owner}: {by.reason or '-'}; {SWITCH_ON}"
    mode = standing.effective.mode
    if mode in (registry_pb2.Policy.MODE_ACT, registry_pb2.Policy.MODE_UNSPECIFIED):
        return ""
    word = enum_word(registry_pb2.Policy.Mode, mode)
    return f"the mode of the policy is {word} ({plain(_source(standing, 'mode'))}); {LET_ACT}"
