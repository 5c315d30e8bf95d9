"""Policies: what contradicts itself is refused when it is set, with what holds together with it in view."""

from typing import Any

import pytest

from services.consensus.core.errors import Contradiction
from services.consensus.core.state.commands import EndDue, PutItem
from services.consensus.core.state.registry import Item
from tests.support.machine_script import Script, origin
from tests.support.registry_commands import delete_policy, set_policy

FLEET, SHOP, DB1 = "fleet", "cluster:c1", "instance:db1:3306"


@pytest.fixture
def script() -> Script:
    """A blank machine."""
    return Script()


def policy(scope: str, **said: Any) -> PutItem:
    """Return a command with its own request id."""
    request_id = f"{scope}{sorted(said.items())}"
    return set_policy(origin(request_id), scope, **said)


@pytest.mark.parametrize(
    ("command", "field"),
    [
        pytest.param(policy(SHOP, loss="bounded"), "max_lost_transactions", id="bounded-without-a-bound"),
        pytest.param(
            policy(SHOP, loss="lossless", max_lost_transactions=1), "max_lost_transactions", id="lossless-with-a-bound"
        ),
        pytest.param(policy(SHOP, max_lost_transactions=1), "max_lost_transactions", id="bound-without-a-rule"),
        pytest.param(policy(SHOP, loss="lossless", fence_required=0), "fence_required", id="lossless-unfenced"),
        pytest.param(
            policy(SHOP, loss="availability_first", fence_required=1), "fence_required", id="availability-but-fenced"
        ),
        pytest.param(policy(SHOP, min_observers=2), "without_observers", id="observers-without-a-consequence"),
        pytest.param(policy(SHOP, without_observers="act"), "without_observers", id="consequence-without-observers"),
        pytest.param(policy(DB1, mode="act", fence_required=1), "scope", id="instance-decides-for-its-cluster"),
    ],
)
def test_policy_that_contradicts_itself_is_refused(script: Script, command: PutItem, field: str) -> None:
    refusal = script.apply(command)
    assert isinstance(refusal, Contradiction)
    assert refusal.field == field
    assert script.machine.registry.policy_revision == 0


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(policy(SHOP, mode="observe"), id="mode-alone"),
        pytest.param(policy(SHOP, loss="bounded", max_lost_transactions=0), id="bound-of-nothing"),
        pytest.param(policy(SHOP, loss="lossless", fence_required=1), id="lossless-fenced"),
        pytest.param(policy(SHOP, loss="availability_first", fence_required=0), id="availability-unfenced"),
        pytest.param(policy(SHOP, min_observers=2, without_observers="wait"), id="observers"),
        pytest.param(policy(DB1, mode="advise"), id="mode-of-an-instance"),
    ],
)
def test_policy_that_holds_together_is_kept(script: Script, command: PutItem) -> None:
    kept = script.apply(command)
    assert isinstance(kept, Item)
    assert script.machine.registry.get("policy", command.key) == kept
    assert script.machine.registry.policy_revision == script.index


def test_cluster_policy_that_contradicts_the_fleets_is_refused(script: Script) -> None:
    script.apply(policy(FLEET, fence_required=1))
    refusal = script.apply(policy(SHOP, loss="availability_first"))
    assert refusal == Contradiction(
        "fence_required",
        f"a primary that cannot be fenced would block the failover that `availability_first` asks for ({SHOP})",
    )


def test_fleet_policy_that_contradicts_a_clusters_is_refused(script: Script) -> None:
    script.apply(policy(SHOP, loss="lossless"))
    refusal = script.apply(policy(FLEET, fence_required=0))
    assert isinstance(refusal, Contradiction)
    assert SHOP in refusal.problem


def test_fleet_policy_does_not_make_an_instance_policy_contradictory(script: Script) -> None:
    script.apply(policy(DB1, mode="observe"))
    assert isinstance(script.apply(policy(FLEET, loss="lossless", fence_required=1)), Item)


def test_bound_comes_with_the_loss_rule_it_belongs_to(script: Script) -> None:
    script.apply(policy(FLEET, loss="bounded", max_lost_transactions=5))
    assert isinstance(script.apply(policy(SHOP, mode="act")), Item)
    assert isinstance(script.apply(policy("cluster:c2", loss="lossless")), Item)


def test_end_of_a_policy_changes_the_revision_and_survives_a_restart(script: Script) -> None:
    script.apply(policy(FLEET, mode="act", duration_ms=500), stamp_ms=1_000)
    script.apply(EndDue(), stamp_ms=1_500)
    assert script.machine.registry.items() == {}
    assert script.machine.registry.policy_revision == script.index
    assert script.restarted().machine.registry.policy_revision == script.index


def test_deletion_of_a_policy_changes_the_revision(script: Script) -> None:
    script.apply(policy(FLEET, mode="act"))
    script.apply(delete_policy(origin("gone"), FLEET))
    assert script.machine.registry.policy_revision == script.index
