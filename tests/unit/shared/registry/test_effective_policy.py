"""The policy that holds, part by part, with where each part comes from."""

from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest
from primacy.consensus.v1 import registry_pb2

from lab.nodes.registry_items import policy_item, written
from services.shared.registry.items import FLEET, Registry, Scope
from services.shared.registry.policy import (
    FIELDS,
    Durability,
    LossRule,
    Mode,
    Policy,
    effective_policy,
    invalid_fields,
    policy_to_proto,
    stored_policy,
    values_of,
)
from services.shared.topology.key import InstanceKey

DB1: Final = InstanceKey("db1", 3306)
C1: Final = Scope("c1")
ADA: Final = written("ada", "careful")
WHOLE: Final = policy_item(
    FLEET, Mode.ADVISE, LossRule.BOUNDED, 5, fence_required=True, block_period=timedelta(minutes=1)
)


def policies(*stored: registry_pb2.Policy) -> dict[Scope, registry_pb2.Policy]:
    return {Scope.of(item): item for item in stored}


def test_default_is_to_act_without_a_loss() -> None:
    policy = effective_policy(Registry(), "c1", DB1)
    assert (policy.mode, policy.loss_rule) == (Mode.ACT, LossRule.LOSSLESS)
    assert (policy.fence_required, policy.block_period) == (False, timedelta(hours=1))
    assert policy.scope_of("mode") is None
    assert policy.source_of("mode") == "the default"


def test_narrower_policy_says_what_differs_and_the_wider_one_holds_where_it_is_silent() -> None:
    policy = effective_policy(Registry(policies=policies(WHOLE, policy_item(C1, Mode.ACT, by=ADA))), "c1")
    assert (policy.mode, policy.scope_of("mode")) == (Mode.ACT, C1)
    assert policy.source_of("mode") == "the policy of cluster c1, set by ada (careful)"
    assert (policy.loss_rule, policy.max_lost_transactions, policy.scope_of("loss_rule")) == (
        LossRule.BOUNDED,
        5,
        FLEET,
    )
    assert policy.fence_required is True


def test_loss_rule_of_a_cluster_leaves_no_bound_of_the_fleet() -> None:
    policy = effective_policy(Registry(policies=policies(WHOLE, policy_item(C1, loss_rule=LossRule.LOSSLESS))), "c1")
    assert (policy.loss_rule, policy.max_lost_transactions) == (LossRule.LOSSLESS, None)


def test_mode_of_an_instance_is_its_own() -> None:
    stored = policies(WHOLE, policy_item(C1, Mode.ACT), policy_item(Scope(instance=DB1), Mode.OBSERVE))
    assert effective_policy(Registry(policies=stored), "c1", DB1).mode is Mode.OBSERVE
    assert effective_policy(Registry(policies=stored), "c1").mode is Mode.ACT


@pytest.mark.parametrize(
    ("limit", "mode", "holds"),
    [
        pytest.param(Mode.OBSERVE, Mode.ACT, Mode.OBSERVE, id="a node told to observe observes"),
        pytest.param(Mode.ACT, Mode.OBSERVE, Mode.OBSERVE, id="a policy may say less"),
        pytest.param(Mode.OBSERVE, None, Mode.OBSERVE, id="nobody says anything"),
        pytest.param(Mode.ADVISE, Mode.OBSERVE, Mode.OBSERVE, id="the less of the two"),
    ],
)
def test_no_policy_goes_beyond_what_the_node_was_started_with(limit: Mode, mode: Any, holds: Mode) -> None:
    stored = policies(policy_item(FLEET, mode))
    assert effective_policy(Registry(policies=stored), "c1", DB1, defaults=Policy(mode=limit)).mode is holds


def test_bound_goes_with_the_loss_rule_of_whoever_says_it() -> None:
    started = Policy(loss_rule=LossRule.BOUNDED, max_lost_transactions=9)
    assert effective_policy(Registry(), "c1", defaults=started).max_lost_transactions == 9
    lossless = policies(policy_item(FLEET, loss_rule=LossRule.LOSSLESS))
    assert effective_policy(Registry(policies=lossless), "c1", defaults=started).max_lost_transactions is None


def test_false_and_zero_override_a_wider_scope() -> None:
    stored = policies(
        policy_item(FLEET, prevent_cross_region=True, promotion_ignore_hosts=("^backup",)),
        policy_item(C1, prevent_cross_region=False, replica_wait=timedelta()),
    )
    default = effective_policy(Registry(), "c1")
    expected = replace(default, promotion_ignore_hosts=("^backup",), replica_wait=timedelta())
    assert effective_policy(Registry(policies=stored), "c1") == expected


def test_every_field_can_be_set_to_its_default() -> None:
    with_default = {name for name, field in FIELDS.items() if field.default not in (None, ())}
    assert values_of(policy_to_proto(Policy())).keys() >= with_default


def test_mode_of_a_later_version_is_inherited() -> None:
    later = registry_pb2.Policy(cluster_id="c1", mode=registry_pb2.Policy.Mode.ValueType(99))
    assert effective_policy(Registry(policies=policies(WHOLE, later)), "c1").mode is Mode.ADVISE


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("promotion_ignore_hosts", ("[",)),
        ("promotion_ignore_hosts", ("",)),
        ("fail_promotion_on_lag", timedelta()),
        ("failure_timeout", timedelta(milliseconds=900)),
        ("stall_timeout", timedelta(seconds=1)),
        ("replica_wait", timedelta(seconds=-1)),
        ("min_observers", 0),
    ],
)
def test_invalid_value_is_named(name: str, value: object) -> None:
    assert [field for field, _ in invalid_fields(stored_policy(**{name: value}))] == [name]


def test_repair_of_intermediates_ends_at_a_narrower_mode_and_at_the_mode_of_the_node() -> None:
    stored = policies(policy_item(FLEET, Mode.ADVISE, repair_intermediates=True), policy_item(C1, Mode.ADVISE))
    assert effective_policy(Registry(policies=stored), "c2").repair_intermediates
    assert not effective_policy(Registry(policies=stored), "c1").repair_intermediates
    assert not effective_policy(Registry(policies=stored), "c2", defaults=Policy(mode=Mode.ADVISE)).repair_intermediates


@pytest.mark.parametrize(("durability", "seconds"), [(Durability.STRICT, 1), (Durability.SEMI_SYNC, 2)])
def test_timeout_of_one_second_ends_with_the_strict_durability(durability: Durability, seconds: int) -> None:
    stored = stored_policy(durability=durability, failure_timeout=timedelta(seconds=1))
    stored.cluster_id = "c1"
    policy = effective_policy(Registry(policies=policies(stored)), "c1")
    assert (policy.failure_timeout.seconds, policy.longest_failure_timeout.seconds) == (seconds, 2)
