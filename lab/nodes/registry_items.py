"""Items of the registry as `WatchRegistry` sends them, made of values."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from google.protobuf.message import Message
from primacy.consensus.v1 import registry_pb2 as pb

from services.shared.mapping import time_to_proto
from services.shared.registry.items import Registry, Scope
from services.shared.registry.policy import (
    LossRule,
    Mode,
    stored_policy,
)
from services.shared.topology.convert import key_to_proto, rule_to_proto
from services.shared.topology.instance import PromotionRule
from services.shared.topology.key import InstanceKey

_KINDS: dict[Any, str] = {field.message_type: field.name for field in pb.RegistryItem.DESCRIPTOR.fields}
_NOBODY = pb.Written()


def registry_of(*items: Message) -> Registry:
    """Return what a node knows that has received these items."""
    return registry_after(Registry(), *items)


def registry_after(before: Registry, *items: Message, removed: Iterable[Message] = (), revision: int = 0) -> Registry:
    """Return what a node knows after a message with items that changed or were deleted."""
    changed, gone = map(_item, items), map(_item, removed)
    return before.after(pb.WatchRegistryResponse(changed=changed, removed=gone, policy_revision=revision))


def written(owner: str = "", reason: str = "", log_index: int = 0, time: datetime | None = None) -> pb.Written:
    """Return who wrote an item."""
    return pb.Written(owner=owner, reason=reason, log_index=log_index, write_time=time_to_proto(time))


def downtime_item(scope: Scope, begin: datetime, end: datetime, by: pb.Written = _NOBODY) -> pb.Downtime:
    """Return a downtime."""
    return pb.Downtime(**_subject(scope), begin_time=time_to_proto(begin), end_time=time_to_proto(end), written=by)


def rule_item(instance: InstanceKey, rule: PromotionRule, by: pb.Written = _NOBODY) -> pb.InstancePromotionRule:
    """Return a promotion rule."""
    return pb.InstancePromotionRule(instance=key_to_proto(instance), rule=rule_to_proto(rule), written=by)


def site_item(instance: InstanceKey, site: str) -> pb.InstanceSite:
    """Return the site of an instance."""
    return pb.InstanceSite(instance=key_to_proto(instance), site=site)


def tag_item(instance: InstanceKey, name: str, value: str = "") -> pb.Tag:
    """Return a tag."""
    return pb.Tag(instance=key_to_proto(instance), name=name, value=value)


def pool_item(name: str, instances: Iterable[InstanceKey]) -> pb.Pool:
    """Return a pool."""
    return pb.Pool(name=name, instances=[str(key) for key in instances])


def setting_item(name: str, value: str, by: pb.Written = _NOBODY) -> pb.Setting:
    """Return a setting."""
    return pb.Setting(name=name, value=value, written=by)


def policy_item(
    scope: Scope,
    mode: Mode | None = None,
    loss_rule: LossRule | None = None,
    max_lost_transactions: int | None = None,
    *,
    expire_time: datetime | None = None,
    by: pb.Written = _NOBODY,
    **values: Any,
) -> pb.Policy:
    """Return a policy that sets the given fields."""
    policy = stored_policy(mode=mode, loss_rule=loss_rule, max_lost_transactions=max_lost_transactions, **values)
    policy.MergeFrom(
        pb.Policy(expire_time=time_to_proto(expire_time), written=by, **(_subject(scope) or {"fleet": True}))
    )
    return policy


def _subject(scope: Scope) -> dict[str, Any]:
    if scope.instance is not None:
        return {"instance": key_to_proto(scope.instance)}
    return {"cluster_id": scope.cluster_id} if scope.cluster_id else {}


def _item(message: Message) -> pb.RegistryItem:
    return pb.RegistryItem(**{_KINDS[message.DESCRIPTOR]: message})  # type: ignore[arg-type]  # It is one of its fields.
