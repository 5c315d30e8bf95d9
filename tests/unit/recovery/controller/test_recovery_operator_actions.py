"""What people decide reaches the group, and what holds is told with who says so."""

from typing import Any, Final

import pytest
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import policy_pb2 as pb

from lab.nodes.registry_items import policy_item, setting_item, written
from services.recovery.api.recovery_server import RecoveryServicer
from services.recovery.core.model.recovery import RecoverySelection
from services.shared.registry.items import FLEET, Scope
from services.shared.registry.policy import LossRule, Mode, policy_to_proto
from services.shared.runtime.errors import InvalidField
from tests.support.recovery.node import Node, dead_primary
from tests.support.recovery.topologies import CLUSTER, P

ADA: Final = written("ada", "careful", 9)
P_ENDPOINT: Final = str(P)
RECOVERY_ID: Final = "0b6f6c1e-52a4-4c0b-9d53-7f1f4a9f1c11"

WHICH = [
    pytest.param({"all": True}, RecoverySelection(), id="all"),
    pytest.param({"recovery_id": RECOVERY_ID}, RecoverySelection(recovery_id=RECOVERY_ID), id="one"),
    pytest.param({"cluster": "shop"}, RecoverySelection(cluster_id=CLUSTER), id="a cluster by its alias"),
    pytest.param({"instance": P_ENDPOINT}, RecoverySelection(failed=P), id="an instance"),
]


@pytest.mark.parametrize(("which", "meant"), WHICH)
async def test_acknowledgement_reaches_the_group(which: dict[str, Any], meant: RecoverySelection) -> None:
    node = Node(dead_primary())
    request = pb.AcknowledgeRequest(owner="ada", reason=" seen ", **which)
    answer = await RecoveryServicer(node.app).Acknowledge(request, None)
    assert answer.count == 1
    assert node.consensus.acknowledged == [("ada", "seen", meant)]


@pytest.mark.parametrize(
    ("request_", "field"),
    [
        pytest.param(pb.AcknowledgeRequest(owner="ada", reason=" ", all=True), "reason", id="no reason"),
        pytest.param(pb.AcknowledgeRequest(owner="ada", reason="seen"), "which", id="nothing"),
        pytest.param(pb.AcknowledgeRequest(owner="ada", reason="x" * 1001, all=True), "reason", id="too long"),
    ],
)
async def test_acknowledgement_says_who_what_and_of_what(request_: pb.AcknowledgeRequest, field: str) -> None:
    with pytest.raises(InvalidField) as refused:
        await RecoveryServicer(Node(dead_primary()).app).Acknowledge(request_, None)
    assert refused.value.field == field


async def test_standing_of_an_instance_names_each_source_and_the_fleets_switches() -> None:
    node = Node(dead_primary())
    node.apply_registry(
        policy_item(FLEET, Mode.OBSERVE, LossRule.BOUNDED, 3, by=ADA),
        policy_item(Scope(instance=P), Mode.ACT, by=ADA),
        setting_item("recoveries", "off", ADA),
    )
    told = await RecoveryServicer(node.app).GetPolicy(pb.GetPolicyRequest(instance=P_ENDPOINT), None)
    assert told.sources["mode"].instance == P_ENDPOINT
    assert (told.effective.max_lost_transactions, told.sources["loss_rule"].fleet) == (3, True)
    assert told.sources["loss_rule"].written.owner == "ada"
    assert (told.recoveries_on, told.recoveries_off_by.reason) == (False, "careful")
    assert (told.brake.count, told.brake.HasField("paused_until_time")) == (10, False)
    assert policy_to_proto(node.app.node.policies.policy()).mode == registry_pb2.Policy.MODE_OBSERVE
