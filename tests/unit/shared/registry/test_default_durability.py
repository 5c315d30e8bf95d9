"""What no policy means, and which policies decline that."""

from datetime import timedelta

import pytest
from primacy.consensus.v1 import registry_pb2 as pb

from lab.nodes.registry_items import policy_item
from services.consensus.core.errors import Contradiction
from services.consensus.core.state.commands import RaiseGroupVersion
from services.consensus.core.state.registry import Item
from services.shared.group_version import GroupVersion
from services.shared.registry.items import FLEET, Registry, Scope
from services.shared.registry.policy import Durability, LossRule, effective_policy, stored_policy
from tests.support.machine_script import Script, origin
from tests.support.registry_commands import put, set_policy

PROTECTED = pb.DurabilityState(cluster_id="c1", strict=True, replaced_durability=pb.Policy.DURABILITY_SEMI_SYNC)
SECOND = timedelta(seconds=1)


def policy_of(state=None, **values):
    registry = Registry(
        policies={FLEET: policy_item(FLEET, **values)} if values else {},
        durability={"c1": state} if state else {},
        group_version=GroupVersion.V0_4,
    )
    return effective_policy(registry, "c1")


def test_no_policy_means_strict_with_a_degradation_after_the_failure_timeout():
    policy = policy_of(PROTECTED)
    assert (policy.durability, policy.loss_rule) == (Durability.STRICT, LossRule.LOSSLESS)
    assert (policy.degrade_after, policy.failure_timeout) == (2.5 * SECOND, 2.5 * SECOND)
    assert policy.rebuild_unacknowledged


def test_cluster_that_is_not_protected_yet_loses_nothing_and_enforces_nothing():
    policy = policy_of()
    assert (policy.durability, policy.loss_rule, policy.failure_timeout) == (None, LossRule.LOSSLESS, 6 * SECOND)
    assert not policy.may_degrade
    assert policy.as_intended() == policy_of(PROTECTED)


def test_other_fields_keep_the_default():
    policy = policy_of(degrade_after=timedelta(), failure_timeout=SECOND, rebuild_unacknowledged=False)
    assert policy.failure_timeout == 2 * SECOND
    intended = policy.as_intended()
    assert (intended.is_strict, intended.may_degrade, intended.failure_timeout) == (True, False, SECOND)
    assert not intended.rebuild_unacknowledged


def test_explicit_strict_does_not_inherit_the_delay():
    assert not policy_of(PROTECTED, durability=Durability.STRICT).may_degrade
    assert not policy_of(PROTECTED).with_durability(Durability.STRICT).may_degrade


@pytest.mark.parametrize(
    "values",
    [{"durability": durability} for durability in Durability]
    + [{"loss_rule": LossRule.LOSSLESS}, {"loss_rule": LossRule.AVAILABILITY_FIRST}],
)
def test_stored_durability_or_loss_rule_means_what_it_meant(values):
    before = effective_policy(Registry(policies={Scope(): policy_item(FLEET, **values)}), "c1")
    assert policy_of(**values) == before


def test_loss_rule_brings_back_the_durability_that_the_default_has_replaced():
    assert policy_of(PROTECTED, loss_rule=LossRule.AVAILABILITY_FIRST).durability is Durability.SEMI_SYNC


def test_entries_of_the_log_keep_their_outcome_until_the_group_version_is_raised():
    delay = stored_policy(degrade_after=10 * SECOND)
    delay.fleet = True

    def outcomes(script):
        commands = (
            put(origin(f"delay-{script.index}"), "policy", "fleet", delay),
            set_policy(origin(f"fence-{script.index}"), "fleet", loss="availability_first", fence_required=1),
        )
        return [type(script.apply(command)) for command in commands]

    script = Script()
    script.apply(RaiseGroupVersion(GroupVersion.V0_3))
    assert outcomes(script) == [Contradiction, Contradiction]
    script.apply(RaiseGroupVersion(GroupVersion.V0_4))
    assert outcomes(script) == [Item, Item]
