"""What changes and policies give up, and when a plan is within the one that was confirmed."""

from datetime import timedelta

import pytest
from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1 import change_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.shared.group_version import GroupVersion
from services.shared.narration.impact import DATA, PROTECTION, give_up, require_confirmed
from services.shared.narration.plans import describe_acknowledgement, describe_change
from services.shared.narration.policies import describe_policy_change
from services.shared.registry.items import FLEET, Registry
from services.shared.registry.policy import Durability, LossRule, Mode, stored_policy
from services.shared.runtime.errors import PlanChanged

UUID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"


def losing(count: int | None) -> Impact:
    impact = Impact()
    give_up(impact, DATA, "loss", f"Loses {count}", count)
    return impact


def promoting(successor: str, instance: str = "p") -> Impact:
    return Impact(primary_changes=[{"instance": instance, "successor": successor}])


@pytest.mark.parametrize(
    ("smaller", "larger"),
    [
        (Impact(), losing(1)),
        (losing(32), losing(44)),
        (losing(44), losing(None)),
        (Impact(), promoting("a")),
        (promoting("a"), promoting("")),
        (Impact(), Impact(value_changes=[{"name": "mode", "before": "act", "after": "advise"}])),
    ],
)
def test_confirmation_covers_a_smaller_plan_but_no_larger_one(smaller: Impact, larger: Impact) -> None:
    require_confirmed(smaller, larger)
    require_confirmed(larger, larger)
    require_confirmed(larger, None)
    with pytest.raises(PlanChanged):
        require_confirmed(larger, smaller)


@pytest.mark.parametrize("other", [promoting("b"), promoting("a", instance="q")])
def test_confirmation_covers_no_other_promotion(other: Impact) -> None:
    with pytest.raises(PlanChanged, match="would replace"):
        require_confirmed(other, promoting("a"))


@pytest.mark.parametrize(
    ("kind", "source", "words"),
    [
        (change_pb2.CHANGE_KIND_PURGE_BINARY_LOGS, "", "point-in-time recovery"),
        (change_pb2.CHANGE_KIND_INJECT_EMPTY, "a:3306", "stay on a:3306 alone"),
        (change_pb2.CHANGE_KIND_INJECT_EMPTY, "", ""),
    ],
)
def test_change_states_the_data_that_it_gives_up(kind, source: str, words: str) -> None:
    change = pb.TopologyChange(kind=kind, instance="a:3306", steps=[{"purpose": "do it", "source": source}])
    stated = [(given.kind, words in given.text) for given in describe_change(change).gives_up]
    assert stated == ([(DATA, True)] if words else [])


@pytest.mark.parametrize(("harmless", "counts"), [("", [10]), (f"{UUID}:9-10", [8]), (f"{UUID}:1-10", [])])
def test_acknowledgement_gives_up_only_what_clients_may_have_seen(harmless: str, counts: list[int]) -> None:
    loss = pb.Loss(state=pb.Loss.STATE_BOUNDED, gtid_set=f"{UUID}:1-10")
    fence = pb.Recovery(kind=pb.RECOVERY_KIND_FENCE, instance="p", loss=loss, extra={"never_acknowledged": harmless})
    assert [given.transaction_count for given in describe_acknowledgement(1, [fence]).gives_up] == counts


STRICT, ASYNC = {"durability": Durability.STRICT}, {"durability": Durability.ASYNC}


@pytest.mark.parametrize(
    ("before", "after", "lost"),
    [
        pytest.param({}, STRICT, [], id="strict without the default's delay"),
        pytest.param(STRICT, {"block_period": timedelta(minutes=5)}, ["degrade_after"], id="back to the default"),
        pytest.param({}, ASYNC, ["durability"], id="the default is declined"),
        pytest.param({}, {"loss_rule": LossRule.AVAILABILITY_FIRST}, ["durability"], id="by a loss rule"),
        pytest.param(ASYNC | {"loss_rule": LossRule.LOSSLESS}, ASYNC, ["loss_rule"], id="a larger loss"),
        pytest.param(ASYNC | {"fence_required": True}, ASYNC, ["fence_required"], id="no fence"),
        pytest.param({}, {"mode": Mode.ADVISE}, ["mode"], id="no failover"),
        pytest.param(ASYNC, STRICT, [], id="more protection"),
    ],
)
def test_policy_states_the_protection_that_it_gives_up(before, after, lost: list[str]) -> None:
    old, new = (
        Registry(policies={FLEET: stored_policy(**values)} if values else {}, group_version=GroupVersion.V0_4)
        for values in (before, after)
    )
    impact = describe_policy_change(old, new, FLEET, "fleet")
    assert [(given.kind, given.key) for given in impact.gives_up] == [(PROTECTION, f"{name} fleet") for name in lost]
    assert impact.value_changes
    assert all(value.before != value.after for value in impact.value_changes)
