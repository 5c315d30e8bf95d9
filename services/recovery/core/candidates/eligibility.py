"""What rules a replica out as the new primary: its own state, or policy. Pure.

Nothing here compares replicas. Whatever only makes one promotion worse than another is part of its outcome.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.situation import describe_unreachable
from services.recovery.core.model.plan import Loss, LossState, Refusal
from services.recovery.core.servers.positions import applied_all, channel_from, lag_at_failure
from services.shared.registry.policy import LossRule, Policy
from services.shared.replication.readiness import (
    FailedCheck,
    applier_failure,
    readiness_of,
    why_without_gtids,
    why_without_log,
)
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack

RefusedCandidate = tuple[Refusal, str]
"""The code of a refusal, and its reason as a sentence."""

_BROKEN: Final[Mapping[FailedCheck | Lack, Refusal]] = {
    FailedCheck.NO_GTID: Refusal.NO_GTID,
    FailedCheck.APPLIER_FAILED: Refusal.APPLIER_FAILED,
    FailedCheck.MULTI_SOURCE: Refusal.MULTI_SOURCE,
}


def why_applier_failed(replica: Instance, source: InstanceKey) -> str:
    return applier_failure(filter(None, [channel_from(replica, source)]))


def why_no_gtid(replica: Instance, source: InstanceKey, flavor: Flavor) -> str:
    """Return why a replica cannot change its source by GTID; empty if it can."""
    return why_without_gtids(replica, filter(None, [channel_from(replica, source)]), flavor)


def why_broken(replica: Instance, source: InstanceKey, flavor: Flavor | None) -> RefusedCandidate | None:
    """Return why the state of a replica prevents its promotion; None if it does not.

    Args:
        flavor: GTID flavor of the failed primary; None: replicas do not use GTID auto-positioning.
    """
    if silent := describe_unreachable(replica):
        return Refusal.UNREACHABLE, f"it {silent}"
    channel = channel_from(replica, source)
    reasons = readiness_of(replica, by_gtid=flavor is not None, flavor=flavor, channel=channel).reasons
    return next(((_BROKEN[reason.kind], reason.text) for reason in reasons if reason.kind in _BROKEN), None)


def why_banned(replica: Instance, cluster: Cluster) -> RefusedCandidate | None:
    """Return why a replica is never promoted; None if it may be."""
    reason = cluster.why_banned(replica)
    if not reason:
        return None
    if cluster.standby_of(replica.key):
        return Refusal.STANDBY, reason
    by_rule = replica.promotion_rule is PromotionRule.MUST_NOT
    return Refusal.MUST_NOT if by_rule else Refusal.IGNORED_HOST, reason


def why_no_source(replica: Instance) -> RefusedCandidate | None:
    """Return why the binary log of a replica lacks the transactions that it has applied; None if it has them."""
    if not (reason := why_without_log(replica)):
        return None
    return Refusal.NO_LOG_REPLICA_UPDATES if replica.log_bin else Refusal.NO_BINLOG, reason


def policy_refusal(replica: Instance, failed: Instance, source: InstanceKey, policy: Policy) -> RefusedCandidate | None:
    """Return the setting that forbids a promotion because of location, lag or backlog; None if there is none."""
    return (
        location_refusal(replica, failed, policy)
        or _lag_refusal(replica, failed, source, policy)
        or _applier_refusal(replica, source, policy)
    )


def location_refusal(replica: Instance, failed: Instance, policy: Policy) -> RefusedCandidate | None:
    """Return the refusal for a replica that is not known to be where policy requires: two unknown sites may differ."""
    if policy.prevent_cross_data_center and not is_same_site(replica.data_center, failed.data_center):
        where = f"it is in data centre {replica.data_center or '(unknown)'}"
        reason = f"{where}, {failed.key} in {failed.data_center or '(unknown)'}, and prevent_cross_data_center is set"
        return Refusal.OTHER_DATA_CENTER, reason
    if policy.prevent_cross_region and not is_same_site(replica.region, failed.region):
        where = f"it is in region {replica.region or '(unknown)'}"
        reason = f"{where}, {failed.key} in {failed.region or '(unknown)'}, and prevent_cross_region is set"
        return Refusal.OTHER_REGION, reason
    return None


def is_same_site(one: str, other: str) -> bool:
    return bool(one) and one == other


def _lag_refusal(replica: Instance, failed: Instance, source: InstanceKey, policy: Policy) -> RefusedCandidate | None:
    """Return the refusal for a lag at or above the limit; an unknown lag is accepted only without unapplied changes."""
    limit = policy.fail_promotion_on_lag
    if limit is None:
        return None
    lag = lag_at_failure(replica, failed, source)
    limit_text = f"fail_promotion_on_lag is {limit.total_seconds():g} s"
    if lag is not None and lag >= limit:
        return Refusal.LAGGING, f"it lagged {lag.total_seconds():g} s when the primary was last seen, and {limit_text}"
    if lag is None and not applied_all(replica, source):
        return Refusal.LAGGING, f"its lag is unknown and it has not applied its relay log, and {limit_text}"
    return None


def _applier_refusal(replica: Instance, source: InstanceKey, policy: Policy) -> RefusedCandidate | None:
    if not policy.fail_promotion_if_applier_behind or applied_all(replica, source):
        return None
    reason = "it has not applied its relay log, and fail_promotion_if_applier_behind is set"
    return Refusal.APPLIER_BEHIND, reason


def loss_refusal(loss: Loss, policy: Policy) -> RefusedCandidate | None:
    """Return the refusal for a loss that is larger, or less certain, than the durability setting allows."""
    lost, limit = loss.transaction_count, policy.max_lost_transactions
    match policy.loss_rule:
        case LossRule.LOSSLESS if loss.state is not LossState.PROVEN_NONE:
            rule = "strict durability" if policy.is_strict else "loss_rule = lossless"
            return Refusal.LOSS, f"{rule} forbids a possible data loss ({loss.proof})"
        case LossRule.BOUNDED if loss.state is LossState.UNKNOWN:
            return Refusal.LOSS, f"loss_rule = bounded forbids a data loss of unknown size ({loss.proof})"
        case LossRule.BOUNDED if (
            loss.state is LossState.BOUNDED and limit is not None and (lost is None or lost > limit)
        ):
            many = "an unknown number of" if lost is None else lost
            return Refusal.LOSS, f"{many} transactions would be lost, and loss_rule = bounded allows at most {limit}"
        case _:
            return None
