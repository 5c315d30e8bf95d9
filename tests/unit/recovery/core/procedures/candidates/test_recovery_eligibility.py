"""What cancels a promotion, and what a policy may not say."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.plan import CandidateVerdict, Loss, LossState, PlanRefusal, Refusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.safety.loss_rule import check_loss
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.topologies import ACKER, READ, SEEN, SEMI_SYNC, entry, key, planned, primary, replica

MINUTE = timedelta(minutes=1)
REFUSALS = [
    pytest.param({"data_center": "west"}, {"prevent_cross_data_center": True}, Refusal.OTHER_DATA_CENTER, id="centre"),
    pytest.param({"data_center": ""}, {"prevent_cross_data_center": True}, Refusal.OTHER_DATA_CENTER, id="unknown"),
    pytest.param({"data_center": "east"}, {"prevent_cross_data_center": True}, None, id="same centre"),
    pytest.param({"region": "us"}, {"prevent_cross_region": True}, Refusal.OTHER_REGION, id="region"),
    pytest.param({"region": ""}, {"prevent_cross_region": True}, Refusal.OTHER_REGION, id="region of neither known"),
    pytest.param({"lag": MINUTE}, {"fail_promotion_on_lag": MINUTE}, Refusal.LAGGING, id="the limit itself"),
    pytest.param({"lag": MINUTE}, {"fail_promotion_on_lag": 2 * MINUTE}, None, id="lag below the limit"),
    pytest.param({"executed": 9}, {"fail_promotion_on_lag": MINUTE}, Refusal.LAGGING, id="unknown lag, and a backlog"),
    pytest.param({}, {"fail_promotion_on_lag": MINUTE}, None, id="unknown lag, nothing to apply"),
    pytest.param(
        {"lag": timedelta(), "query_lag": MINUTE}, {"fail_promotion_on_lag": MINUTE}, Refusal.LAGGING, id="query lag"
    ),
    pytest.param(
        {"executed": 99}, {"fail_promotion_if_applier_behind": True}, Refusal.APPLIER_BEHIND, id="applier behind"
    ),
    pytest.param({}, {"fail_promotion_if_applier_behind": True}, None, id="applier up to date"),
    pytest.param({}, {"loss_rule": LossRule.LOSSLESS}, Refusal.LOSS, id="lossless, and asynchronous"),
    pytest.param({}, {"loss_rule": LossRule.BOUNDED}, Refusal.LOSS, id="bounded, and asynchronous"),
]


@pytest.mark.parametrize(("facts", "policy", "refusal"), REFUSALS)
def test_what_cancels_a_promotion(facts: dict[str, Any], policy: dict[str, Any], refusal: Refusal | None) -> None:
    made = planned(primary(), replica("a", **facts), policy=Policy(**policy))
    if refusal is None:
        assert (made.successor, made.refusal) == (key("a"), None)
        return
    assert (made.successor, made.refusal, made.steps) == (None, PlanRefusal.VETO, ())
    weighed = entry(made, "a")
    assert (weighed.verdict, weighed.refusal, weighed.rank) == (CandidateVerdict.REFUSED, refusal, 0)
    assert next(iter(policy)).split("_")[0] in made.refusal_reason, "names the setting"


HOUR = timedelta(hours=1)
LATER = replace(READ, last_seen_time=SEEN + HOUR)
LAGS = [
    pytest.param({"query_lag": HOUR}, True, id="all of it since the primary failed"),
    pytest.param({"query_lag": HOUR + MINUTE}, False, id="a minute of it before"),
    pytest.param({"lag": HOUR + MINUTE, "executed": 90}, False, id="by the server's word"),
    pytest.param({"query_lag": HOUR + MINUTE, "heartbeat_age": HOUR / 2}, False, id="the replica heard it later"),
]


@pytest.mark.parametrize(("facts", "promoted"), LAGS)
def test_time_since_the_primary_failed_is_no_lag(facts: dict[str, Any], promoted: bool) -> None:
    late, policy = replica("a", reading=LATER, **facts), Policy(fail_promotion_on_lag=MINUTE)
    assert (planned(primary(), late, policy=policy).successor is not None) is promoted
    forced = planned(primary(), late, policy=policy, kind=RecoveryKind.FORCED_FAILOVER)
    assert forced.successor == key("a"), "a failover that a person forces waits for the replica"


def test_proven_loss_of_nothing_satisfies_every_durability() -> None:
    servers = (primary(semi_sync=SEMI_SYNC), replica("a", 110, semi_sync=ACKER), replica("b", 100, semi_sync=ACKER))
    for durability in LossRule:
        made = planned(*servers, policy=Policy(loss_rule=durability))
        assert (made.successor, made.loss.state) == (key("a"), LossState.PROVEN_NONE)


def test_hosts_are_ignored_by_address_or_by_pattern() -> None:
    policy = Policy(promotion_ignore_hosts=("10.0.0.1", "backup"))
    assert policy.ignores(replica("10.0.0.1").key) == "10.0.0.1"
    assert policy.ignores(replica("10.0.0.11").key) == "", "an address is no pattern"
    assert policy.ignores(replica("db-backup-7").key) == "backup"
    assert policy.ignores(replica("db-7").key) == ""


def test_higher_version_may_feed_when_policy_allows_it() -> None:
    older = replica("b", 90, version="8.0.40", promotion_rule=PromotionRule.MUST_NOT)
    servers = (primary(), replica("a", 100, version="8.4.3"), older)
    assert planned(*servers).lost_replicas == (key("b"),)
    assert planned(*servers, policy=Policy(lower_replica_version_allowed=True)).lost_replicas == ()


@pytest.mark.parametrize(
    ("loss", "refused"),
    [
        pytest.param(Loss(LossState.PROVEN_NONE), False, id="nothing"),
        pytest.param(Loss(LossState.BOUNDED, "u:1-5", transaction_count=5), False, id="as many as allowed"),
        pytest.param(Loss(LossState.BOUNDED, "u:1-6", transaction_count=6), True, id="more"),
        pytest.param(Loss(LossState.BOUNDED, "u:1-6"), True, id="nobody counted them"),
        pytest.param(Loss(LossState.UNKNOWN), True, id="unknown"),
    ],
)
def test_bound_of_a_loss_is_a_number_of_transactions(loss: Loss, refused: bool) -> None:
    forbidden = check_loss(loss, Policy(loss_rule=LossRule.BOUNDED, max_lost_transactions=5))
    assert (forbidden is not None) is refused
