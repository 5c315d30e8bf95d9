"""The policy as the planners receive it. Pure."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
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
        inherited: See `PublishedPrimary.inherited`.
        drained: The servers that are out of service.
        copying: The servers whose copy was not completed, or differs from its donor.
        subclusters: The subcluster of each member; empty: the cluster has no standby.
        active_subcluster: The only one of which members may be promoted.
    """

    hands_off: Mapping[InstanceKey, str] = field(default_factory=dict)
    remembered: DurabilityState = field(default_factory=DurabilityState)
    acknowledgers: frozenset[InstanceKey] = frozenset()
    reassigned: frozenset[InstanceKey] = frozenset()
    waits_in_doubt: Mapping[InstanceKey, datetime] = field(default_factory=dict)
    upstreams: tuple[Upstream, ...] = ()
    partner: str = ""
    inherited: Mapping[InstanceKey, str] = field(default_factory=dict)
    drained: frozenset[InstanceKey] = frozenset()
    copying: frozenset[InstanceKey] = frozenset()
    subclusters: Mapping[InstanceKey, str] = field(default_factory=dict)
    active_subcluster: str = ""

    def standby_of(self, key: InstanceKey | None) -> str:
        """Return the standby that a server belongs to; empty = none."""
        name = "" if key is None else self.subclusters.get(key, "")
        return "" if name == self.active_subcluster else name

    def within_subcluster_of(self, key: InstanceKey) -> PlanningPolicy:
        """Return the policy for a choice among the members of the subcluster of a server."""
        return replace(self, active_subcluster=standby) if (standby := self.standby_of(key)) else self

    def for_successor(self, successor: InstanceKey | None, *, automatic: bool) -> PlanningPolicy:
        """Return the policy for the promotion of a server that an operator has named, or has promoted by hand.

        Only this lifts the ban on a standby, and with it the limits on the site. An automatic recovery merely adopts
        the server, so it may promote no other member of the standby instead.
        """
        if successor is None or not self.standby_of(successor):
            return self
        anywhere = replace(self, prevent_cross_data_center=False, prevent_cross_region=False)
        if automatic:
            return replace(anywhere, subclusters={**self.subclusters, successor: self.active_subcluster})
        return anywhere.within_subcluster_of(successor)

    def ignores(self, key: InstanceKey) -> str:
        """Return the item of `promotion_ignore_hosts` that matches an instance; empty if none does."""
        return next((item for item in self.promotion_ignore_hosts if _matches(item, key)), "")

    def banned(self, instance: Instance) -> str:
        """Return why an instance is never promoted; empty if it may be."""
        if instance.key in self.hands_off:
            return self.hands_off[instance.key]
        if instance.key in self.copying:
            return "a copy to it was not completed"
        if standby := self.standby_of(instance.key):
            return f"it belongs to {standby}, not to {self.active_subcluster}"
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
