"""Log commands of the registry, as the API makes them of valid requests."""

from collections.abc import Collection
from typing import Any

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.topology.v1 import topology_pb2

from services.consensus.core.state.commands import Origin, PutItem, RemoveItem


def put(origin: Origin, kind: str, key: str, item: Message, **times: int | None) -> PutItem:
    """Return the command that writes an item."""
    return PutItem(origin, kind, key, item.SerializeToString(deterministic=True), **times)  # type: ignore[arg-type]


def begin_downtime(
    origin: Origin, scope: str, begin_ms: int | None = None, end_ms: int | None = None, duration_ms: int | None = None
) -> PutItem:
    """Return the command for a downtime of `instance:HOST:PORT` or `cluster:ID`."""
    item = pb.Downtime(**_subject(scope))
    return put(origin, "downtime", scope, item, begin_ms=begin_ms, end_ms=end_ms, duration_ms=duration_ms)


def end_downtime(origin: Origin, scope: str) -> RemoveItem:
    """Return the command that ends a downtime."""
    return RemoveItem(origin, "downtime", scope)


def set_promotion_rule(origin: Origin, instance: str, rule: str, duration_ms: int | None = None) -> PutItem:
    """Return the command for the promotion rule of an instance."""
    number = topology_pb2.PromotionRule.Value(f"PROMOTION_RULE_{rule.upper()}")
    item = pb.InstancePromotionRule(instance=endpoint(instance), rule=number)
    return put(origin, "promotion_rule", instance, item, duration_ms=duration_ms)


def delete_promotion_rule(origin: Origin, instance: str) -> RemoveItem:
    """Return the command that deletes the promotion rule of an instance."""
    return RemoveItem(origin, "promotion_rule", instance)


def set_tag(origin: Origin, instance: str, name: str, value: str = "") -> PutItem:
    """Return the command for a tag of an instance."""
    return put(origin, "tag", f"{instance} {name}", pb.Tag(instance=endpoint(instance), name=name, value=value))


def delete_tag(origin: Origin, instance: str, name: str) -> RemoveItem:
    """Return the command that deletes a tag of an instance."""
    return RemoveItem(origin, "tag", f"{instance} {name}")


def set_pool(origin: Origin, name: str, instances: Collection[str] = (), duration_ms: int | None = None) -> PutItem:
    """Return the command for a pool."""
    item = pb.Pool(name=name, instances=map(endpoint, instances))
    return put(origin, "pool", name, item, duration_ms=duration_ms)


def delete_pool(origin: Origin, name: str) -> RemoveItem:
    """Return the command that deletes a pool."""
    return RemoveItem(origin, "pool", name)


def set_cluster_name(origin: Origin, cluster_id: str, alias: str, domain: str = "") -> PutItem:
    """Return the command that names a cluster."""
    item = pb.ClusterName(cluster_id=cluster_id, alias=alias, domain=domain)
    return put(origin, "cluster_name", cluster_id, item)


def delete_cluster_name(origin: Origin, cluster_id: str) -> RemoveItem:
    """Return the command that deletes the name of a cluster."""
    return RemoveItem(origin, "cluster_name", cluster_id)


def set_policy(
    origin: Origin,
    scope: str,
    mode: str = "",
    loss: str = "",
    max_lost_transactions: int | None = None,
    fence_required: int | None = None,
    min_observers: int | None = None,
    without_observers: str = "",
    block_period_ms: int | None = None,
    duration_ms: int | None = None,
) -> PutItem:
    """Return the command for the policy of `fleet`, `cluster:ID` or `instance:HOST:PORT`."""
    item = pb.Policy(
        mode=pb.Policy.Mode.Value(f"MODE_{mode.upper() or 'UNSPECIFIED'}"),
        loss_rule=pb.Policy.LossRule.Value(f"LOSS_RULE_{loss.upper() or 'UNSPECIFIED'}"),
        max_lost_transactions=max_lost_transactions,
        fence_required=None if fence_required is None else bool(fence_required),
        min_observers=min_observers,
        without_observers=pb.Policy.WithoutObservers.Value(
            f"WITHOUT_OBSERVERS_{without_observers.upper() or 'UNSPECIFIED'}"
        ),
        block_period=None if block_period_ms is None else Duration(nanos=block_period_ms * 1_000_000),
        **_subject(scope),
    )
    return put(origin, "policy", scope, item, duration_ms=duration_ms)


def delete_policy(origin: Origin, scope: str) -> RemoveItem:
    """Return the command that deletes the policy of a scope."""
    return RemoveItem(origin, "policy", scope)


def set_setting(origin: Origin, name: str, value: str) -> PutItem:
    """Return the command for a setting."""
    return put(origin, "setting", name, pb.Setting(name=name, value=value))


def delete_setting(origin: Origin, name: str) -> RemoveItem:
    """Return the command that deletes a setting."""
    return RemoveItem(origin, "setting", name)


def endpoint(instance: str) -> str:
    """Return the endpoint `host:port`."""
    host, _, port = instance.rpartition(":")
    return f"{host}:{int(port)}"


def _subject(scope: str) -> dict[str, Any]:
    kind, _, name = scope.partition(":")
    match kind:
        case "instance":
            return {"instance": endpoint(name)}
        case "cluster":
            return {"cluster_id": name}
        case _:
            return {"fleet": True}
