"""The policy that holds, part by part, with where each part comes from."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

import pytest
from primacy.consensus.v1 import registry_pb2

from services.shared.registry.items import FLEET, Scope
from services.shared.registry.policy import Defaults, LossRule, Mode, effective_policy
from services.shared.topology.key import InstanceKey
from tests.support.registry_items import policy_item, written

DB1: Final = InstanceKey("db1", 3306)
C1: Final = Scope("c1")
ADA: Final = written("ada", "careful")
WHOLE: Final = policy_item(FLEET, Mode.ADVISE, LossRule.BOUNDED, 5, True, block_period=timedelta(minutes=1))


def policies(*found: registry_pb2.Policy) -> dict[Scope, registry_pb2.Policy]:
    return {Scope.of(each): each for each in found}


def test_default_is_to_act_with_availability_first_and_an_hour_between_promotions() -> None:
    held = effective_policy({}, Defaults(), "c1", DB1)
    assert (held.mode.value, held.loss_rule.value) == (Mode.ACT, LossRule.AVAILABILITY_FIRST)
    assert (held.fence_required.value, held.block_period.value) == (False, timedelta(hours=1))
    assert held.mode.scope is None
    assert held.mode.source == "the default"


def test_narrower_policy_says_what_differs_and_the_wider_one_holds_where_it_is_silent() -> None:
    held = effective_policy(policies(WHOLE, policy_item(C1, Mode.ACT, by=ADA)), Defaults(), "c1")
    assert (held.mode.value, held.mode.scope) == (Mode.ACT, C1)
    assert held.mode.source == "the policy of cluster c1, set by ada (careful)"
    assert (held.loss_rule.value, held.max_lost_transactions.value, held.loss_rule.scope) == (
        LossRule.BOUNDED,
        5,
        FLEET,
    )
    assert held.fence_required.value is True


def test_loss_rule_of_a_cluster_leaves_no_bound_of_the_fleet() -> None:
    held = effective_policy(policies(WHOLE, policy_item(C1, loss_rule=LossRule.LOSSLESS)), Defaults(), "c1")
    assert (held.loss_rule.value, held.max_lost_transactions.value) == (LossRule.LOSSLESS, None)


def test_mode_of_an_instance_is_its_own() -> None:
    found = policies(WHOLE, policy_item(C1, Mode.ACT), policy_item(Scope(instance=DB1), Mode.OBSERVE))
    assert effective_policy(found, Defaults(), "c1", DB1).mode.value is Mode.OBSERVE
    assert effective_policy(found, Defaults(), "c1").mode.value is Mode.ACT


@pytest.mark.parametrize(
    ("limit", "said", "holds"),
    [
        pytest.param(Mode.OBSERVE, Mode.ACT, Mode.OBSERVE, id="a node told to observe observes"),
        pytest.param(Mode.ACT, Mode.OBSERVE, Mode.OBSERVE, id="a policy may say less"),
        pytest.param(Mode.OBSERVE, None, Mode.OBSERVE, id="nobody says anything"),
        pytest.param(Mode.ADVISE, Mode.OBSERVE, Mode.OBSERVE, id="the less of the two"),
    ],
)
def test_no_policy_goes_beyond_what_the_node_was_started_with(limit: Mode, said: Any, holds: Mode) -> None:
    found = policies(policy_item(FLEET, said))
    assert effective_policy(found, Defaults(limit=limit), "c1", DB1).mode.value is holds


def test_bound_goes_with_the_loss_rule_of_whoever_says_it() -> None:
    started = Defaults(loss_rule=LossRule.BOUNDED, max_lost_transactions=9)
    assert effective_policy({}, started, "c1").max_lost_transactions.value == 9
    lossless = policies(policy_item(FLEET, loss_rule=LossRule.LOSSLESS))
    assert effective_policy(lossless, started, "c1").max_lost_transactions.value is None
