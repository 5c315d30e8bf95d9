"""Checks whether a replica's own state, or the policy, forbids its promotion. Pure.

These checks never compare replicas. Anything that only makes one promotion worse than another belongs in `outcome.py`.
"""

from collections.abc import Mapping
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import describe_unreachable
from services.recovery.core.model.plan import Refusal, RefusedCandidate
from services.recovery.core.model.servers.positions import estimate_lag_at_failure, has_applied_relay_log
from services.shared.registry.policy import Policy
from services.shared.replication.readiness import (
    FailedCheck,
    applier_failure,
    readiness_of,
    why_without_log,
)
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack

_BROKEN: Final[Mapping[FailedCheck | Lack, Refusal]] = {
    FailedCheck.NO_GTID: Refusal.NO_GTID,
    FailedCheck.APPLIER_FAILED: Refusal.APPLIER_FAILED,
    FailedCheck.MULTI_SOURCE: Refusal.MULTI_SOURCE,
}


def why_applier_failed(replica: Instance, source: InstanceKey) -> str:
    return applier_failure(filter(None, [replica.channel_from(source)]))


def why_broken(replica: Instance, source: InstanceKey, flavor: Flavor | None) -> RefusedCandidate | None:
    """Return why the state of a replica prevents its promotion; None if it does not.

    Args:
        flavor: GTID flavor of the failed primary; None: replicas do not use GTID auto-positioning.
    """
    if unreachable := describe_unreachable(replica):
        return Refusal.UNREACHABLE, f"it {unreachable}"
    channel = replica.channel_from(source)
    reasons = readiness_of(replica, by_gtid=flavor is not None, flavor=flavor, channel=channel).reasons
    return next(((_BROKEN[reason.kind], reason.text) for reason in reasons if reason.kind in _BROKEN), None)


def why_banned(replica: Instance, cluster: Cluster) -> RefusedCandidate | None:
    """Return why a replica is never promoted; None if it may be.

    The code is `IGNORED_HOST` for every ban that has no code of its own, such as data drift or an unfinished copy.
    """
    reason = cluster.why_banned(replica)
    if not reason:
        return None
    if cluster.standby_of(replica.key):
        return Refusal.STANDBY, reason
    by_rule = replica.promotion_rule is PromotionRule.MUST_NOT
    return Refusal.MUST_NOT if by_rule else Refusal.IGNORED_HOST, reason


def why_no_source(replica: Instance) -> RefusedCandidate | None:
    """Return a refusal if a replica does not write replicated transactions to its binary log; otherwise None."""
    if not (reason := why_without_log(replica)):
        return None
    return Refusal.NO_LOG_REPLICA_UPDATES if replica.has_binary_log else Refusal.NO_BINLOG, reason


def check_policy(replica: Instance, failed: Instance, source: InstanceKey, policy: Policy) -> RefusedCandidate | None:
    """Return a refusal if the policy forbids the promotion because of location, lag or backlog; otherwise None."""
    return (
        check_location(replica, failed, policy)
        or _check_lag(replica, failed, source, policy)
        or _check_applier(replica, source, policy)
    )


def check_location(replica: Instance, failed: Instance, policy: Policy) -> RefusedCandidate | None:
    """Return a refusal unless the replica is known to be where the policy requires. Two unknown sites may differ."""
    if policy.prevent_cross_data_center and not is_same_site(replica.data_center, failed.data_center):
        where = f"it is in data centre {replica.data_center or '(unknown)'}"
        reason = f"{where}, {failed.key} in {failed.data_center or '(unknown)'}, and prevent_cross_data_center is set"
        return Refusal.OTHER_DATA_CENTER, reason
    if policy.prevent_cross_region and not is_same_site(replica.region, failed.region):
        where = f"it is in region {replica.region or '(unknown)'}"
        reason = f"{where}, {failed.key} in {failed.region or '(unknown)'}, and prevent_cross_region is set"
        return Refusal.OTHER_REGION, reason
    return None


def is_same_site(site: str, other_site: str) -> bool:
    return bool(site) and site.casefold() == other_site.casefold()


def _check_lag(replica: Instance, failed: Instance, source: InstanceKey, policy: Policy) -> RefusedCandidate | None:
    """Return a refusal if the lag has reached the limit, or if it is unknown and the relay log is not applied."""
    limit = policy.fail_promotion_on_lag
    if limit is None:
        return None
    lag = estimate_lag_at_failure(replica, failed, source)
    limit_text = f"fail_promotion_on_lag is {limit.total_seconds():g} s"
    if lag is not None and lag >= limit:
        return Refusal.LAGGING, f"it lagged {lag.total_seconds():g} s when the primary was last seen, and {limit_text}"
    if lag is None and not has_applied_relay_log(replica, source):
        return Refusal.LAGGING, f"its lag is unknown and it has not applied its relay log, and {limit_text}"
    return None


def _check_applier(replica: Instance, source: InstanceKey, policy: Policy) -> RefusedCandidate | None:
    if not policy.fail_promotion_if_applier_behind or has_applied_relay_log(replica, source):
        return None
    reason = "it has not applied its relay log, and fail_promotion_if_applier_behind is set"
    return Refusal.APPLIER_BEHIND, reason
