"""The planning policy, which affects the choice of a new primary, except for settings of single instances. Pure.

Defaults are those of orchestrator, whose names `docs/migrating-from-orchestrator.md` lists.
"""

from __future__ import annotations

import enum
import ipaddress
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import timedelta

from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey


class RejoinExtra(enum.Enum):
    """What to do with errant transactions of a former primary that were never acknowledged; see `recovery.proto`."""

    QUARANTINE = "quarantine"
    INJECT_EMPTY = "inject_empty"
    CLONE = "clone"


@dataclass(frozen=True, slots=True)
class PlanningPolicy:
    """The planning policy of a cluster; the settings are explained in `PlanningPolicy` of `recovery.proto`.

    Attributes:
        hands_off: Instances that must not be changed, and so are never promoted, with the reason.
        lost_downtime: Length of their downtime; it ends as soon as they replicate again
            [MasterFailoverLostInstancesDowntimeMinutes].
    """

    prevent_cross_data_center: bool = False
    prevent_cross_region: bool = False
    fail_promotion_on_lag: timedelta | None = None
    fail_promotion_if_applier_behind: bool = False
    delay_promotion_if_applier_behind: bool = False
    promotion_ignore_hosts: tuple[str, ...] = ()
    lower_replica_version_allowed: bool = False
    verify_replication_filters: bool = False
    co_primary_must_promote_other: bool = True
    enforce_exact_semi_sync_replicas: bool = False
    recover_locked_semi_sync: bool = False
    recover_read_only_primary: bool = False
    reasonable_maintenance_lag: timedelta = timedelta(seconds=20)
    loss_rule: LossRule = LossRule.AVAILABILITY_FIRST
    max_lost_transactions: int | None = None
    replica_wait: timedelta = timedelta(seconds=60)
    fence_required: bool = False
    hands_off: Mapping[InstanceKey, str] = field(default_factory=dict)
    rejoin_automatically: bool = False
    rejoin_extra: RejoinExtra = RejoinExtra.QUARANTINE
    detach_lost_replicas: bool = True
    lost_downtime: timedelta = timedelta(days=365)
    move_events: bool = True
    reopen_restarted_primary: bool = True

    def ignores(self, key: InstanceKey) -> str:
        """Return the item of `promotion_ignore_hosts` that matches an instance; empty if none does."""
        return next((item for item in self.promotion_ignore_hosts if _matches(item, key)), "")

    def banned(self, instance: Instance) -> str:
        """Return why an instance is never promoted; empty if it may be."""
        if instance.key in self.hands_off:
            return self.hands_off[instance.key]
        if instance.promotion_rule is PromotionRule.MUST_NOT:
            return "its promotion rule is MUST_NOT"
        item = self.ignores(instance.key)
        return f"promotion_ignore_hosts excludes it by {item!r}" if item else ""


DEFAULT_POLICY = PlanningPolicy()


def _matches(item: str, key: InstanceKey) -> bool:
    try:
        ipaddress.ip_address(item)
    except ValueError:
        return re.search(item, str(key)) is not None
    return item == key.host


def contradictions(policy: PlanningPolicy) -> Iterator[tuple[str, str]]:
    """Yield each invalid or contradictory field of a policy, with the error; such a policy must be refused.

    This includes invalid patterns and times that are not above zero.
    """
    if policy.fail_promotion_if_applier_behind and policy.delay_promotion_if_applier_behind:
        yield (
            "delay_promotion_if_applier_behind",
            "contradicts fail_promotion_if_applier_behind: a promotion either waits for the applier or fails",
        )
    for item in policy.promotion_ignore_hosts:
        try:
            re.compile(item)
        except re.error as error:
            yield "promotion_ignore_hosts", f"{item!r} is neither an address nor a regular expression: {error}"
        if not item:
            yield "promotion_ignore_hosts", "an empty pattern excludes every host"
    if policy.max_lost_transactions is not None and policy.loss_rule is not LossRule.BOUNDED:
        yield "max_lost_transactions", "is allowed with durability DURABILITY_BOUNDED only"
    if policy.fail_promotion_on_lag is not None and policy.fail_promotion_on_lag <= timedelta():
        yield "fail_promotion_on_lag", "must be longer than 0; omit it for no limit"
    if not timedelta() < policy.lost_downtime <= timedelta(days=366):
        yield "lost_downtime", "must be longer than 0, and at most 366 days"
    if policy.reasonable_maintenance_lag <= timedelta():
        yield "reasonable_maintenance_lag", "must be longer than 0"
