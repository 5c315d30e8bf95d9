"""The policy as the planners receive it. Pure."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.shared.registry.policy import Policy
from services.shared.topology.channel import Upstream
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class PlanningPolicy(Policy):
    """The effective policy of a cluster, with the exceptions for its instances.

    Attributes:
        hands_off: Instances that must not be changed, and so are never promoted, with the reason.
        remembered: What the registry has of the cluster; empty = nothing.
        acknowledgers: The servers that may acknowledge: those of `remembered`, and those enabled by later recoveries.
        reassigned: The servers that those recoveries have promoted or attached.
        waits_in_doubt: When a fence of those recoveries may have ended the wait of a server for acknowledgements.
        upstreams, partner: What operators have declared in the record of the cluster.
        drained: The servers that are out of service.
    """

    hands_off: Mapping[InstanceKey, str] = field(default_factory=dict)
    remembered: DurabilityState = field(default_factory=DurabilityState)
    acknowledgers: frozenset[InstanceKey] = frozenset()
    reassigned: frozenset[InstanceKey] = frozenset()
    waits_in_doubt: Mapping[InstanceKey, datetime] = field(default_factory=dict)
    upstreams: tuple[Upstream, ...] = ()
    partner: str = ""
    drained: frozenset[InstanceKey] = frozenset()

    def ignores(self, key: InstanceKey) -> str:
        """Return the item of `promotion_ignore_hosts` that matches an instance; empty if none does."""
        return next((item for item in self.promotion_ignore_hosts if _matches(item, key)), "")

    def banned(self, instance: Instance) -> str:
        """Return why an instance is never promoted; empty if it may be."""
        if instance.key in self.hands_off:
            return self.hands_off[instance.key]
        if instance.promotion_rule is PromotionRule.MUST_NOT:
            return "its promotion rule is must-not"
        item = self.ignores(instance.key)
        return f"promotion_ignore_hosts excludes it by {item!r}" if item else ""


DEFAULT_POLICY = PlanningPolicy()


def _matches(item: str, key: InstanceKey) -> bool:
    try:
        ipaddress.ip_address(item)
    except ValueError:
        return re.search(item, str(key)) is not None
    return item == key.host
