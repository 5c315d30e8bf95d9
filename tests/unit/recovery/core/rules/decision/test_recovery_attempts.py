"""What came to nothing is kept, and lists of recoveries have what they were asked for."""

from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest
from google.protobuf import timestamp_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.recovery.api.recovery_server import RecoveryServicer
from services.recovery.core.model.errors import NoActionableFinding
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, ConsensusLeader
from services.recovery.core.model.recovery import Acknowledgement, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.rules.decision.attempts import MAX_ATTEMPTS, Attempt, Attempts, RecoveryFilter
from services.recovery.messages.convert_requests import wanted_from_proto
from services.shared.registry.policy import Mode
from services.shared.runtime.errors import InvalidField
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, dead_primary, quiet, running
from tests.support.recovery.topologies import CLUSTER, NOW, P, key, primary, replica

BLOCKED: Final = BlockedFinding(CLUSTER, P, "DeadMaster", BlockerKind.DOWNTIME, "in downtime", since_time=NOW)
SECOND: Final = timedelta(seconds=1)


def test_finding_that_is_held_back_is_one_attempt_from_its_begin_to_its_end() -> None:
    attempts = Attempts()
    attempts.note_blocked([BLOCKED], NOW)
    attempts.note_blocked([replace(BLOCKED, reason="still in downtime")], NOW + SECOND)
    (going_on,) = attempts.all()
    assert (going_on.begin_time, going_on.end_time, going_on.by) == (NOW, None, "automatic")
    assert (going_on.what, going_on.refusal, going_on.reason) == ("dead-primary", "DOWNTIME", "still in downtime")
    attempts.note_blocked([], NOW + 2 * SECOND)
    attempts.note_blocked([], NOW + 3 * SECOND)
    assert [each.end_time for each in attempts.all()] == [NOW + 2 * SECOND]


def test_another_blocker_of_the_same_finding_is_another_attempt() -> None:
    attempts = Attempts()
    attempts.note_blocked([BLOCKED], NOW)
    attempts.note_blocked([replace(BLOCKED, blocker=BlockerKind.BRAKE, since_time=NOW + SECOND)], NOW + SECOND)
    assert [each.refusal for each in attempts.all()] == ["BRAKE", "DOWNTIME"], "newest first"


def test_finding_that_another_node_acts_on_is_no_attempt() -> None:
    attempts = Attempts()
    attempts.note_blocked([replace(BLOCKED, blocker=BlockerKind.NOT_LEADER)], NOW)
    assert attempts.all() == []


def test_oldest_attempts_are_forgotten() -> None:
    attempts = Attempts()
    for number in range(MAX_ATTEMPTS + 5):
        attempts.note_refused(Attempt("", None, "StartFailover", "ada", "POLICY", "", NOW + number * SECOND))
    assert len(attempts.all()) == MAX_ATTEMPTS
    assert attempts.all()[-1].begin_time == NOW + 5 * SECOND


async def test_new_leader_knows_what_was_held_back_before() -> None:
    async with running(Node(dead_primary(), Mode.OBSERVE)) as node:
        node.node_state.leadership = ConsensusLeader("node2", "n2:14053")
        node.find()
        await quiet(node)
        assert [each.blocker for each in node.app.known_blocked] == [BlockerKind.NOT_LEADER]
        (before,) = node.app.attempts.all()
        assert (before.refusal, before.end_time) == ("POLICY", None)
        node.node_state.leadership = ConsensusLeader("node1", "n1:14053", local=True)
        await quiet(node)
        assert [each.begin_time for each in node.app.attempts.all()] == [before.begin_time]


async def test_refused_request_and_finding_without_candidate_are_listed() -> None:
    fleet = FakeFleet(primary(), replica("a", promotion_rule=PromotionRule.MUST_NOT))
    async with running(Node(fleet)) as node:
        servicer = RecoveryServicer(node.app)
        endpoint = str(P)
        with pytest.raises(NoActionableFinding):
            await servicer.StartRecovery(pb.StartRecoveryRequest(instance=endpoint, owner="ada"), None)
        node.find()
        await quiet(node)
        listed = (await servicer.ListAttempts(pb.ListAttemptsRequest(cluster="shop"), None)).attempts
        told = {(each.what, each.by, each.refusal, each.cluster) for each in listed}
        assert told == {
            ("StartRecovery", "ada", "NO_ACTIONABLE_FINDING", CLUSTER),
            ("dead-primary", "automatic", "NO_PROMOTION_CANDIDATE", CLUSTER),
        }
        first = await servicer.ListAttempts(pb.ListAttemptsRequest(page_size=1), None)
        rest = await servicer.ListAttempts(pb.ListAttemptsRequest(page_token=first.next_page_token), None)
        assert [*first.attempts, *rest.attempts] == list(listed)


DONE: Final = Recovery(
    "r1",
    RecoveryKind.DEAD_PRIMARY,
    CLUSTER,
    P,
    state=RecoveryState.SUCCEEDED,
    successor=key("a"),
    start_time=NOW,
    acknowledgement=Acknowledgement("ada", "seen", NOW),
)
WANTED = [
    pytest.param({}, True, id="anything"),
    pytest.param({"instance": P}, True, id="failed there"),
    pytest.param({"instance": key("a")}, True, id="took over there"),
    pytest.param({"instance": key("b")}, False, id="another instance"),
    pytest.param({"states": frozenset({RecoveryState.FAILED})}, False, id="another state"),
    pytest.param({"kinds": frozenset({RecoveryKind.DEAD_PRIMARY})}, True, id="its kind"),
    pytest.param({"kinds": frozenset({RecoveryKind.SWITCHOVER})}, False, id="another kind"),
    pytest.param({"since": NOW}, True, id="since then"),
    pytest.param({"since": NOW + SECOND}, False, id="later"),
    pytest.param({"until": NOW}, False, id="before then"),
    pytest.param({"automatic": True}, True, id="automatic"),
    pytest.param({"automatic": False}, False, id="asked for"),
    pytest.param({"unacknowledged": True}, False, id="not taken note of"),
]


@pytest.mark.parametrize(("said", "has"), WANTED)
def test_list_has_what_it_was_asked_for(said: dict[str, Any], has: bool) -> None:
    assert RecoveryFilter(**said).matches(DONE) is has


def test_request_of_a_list_is_understood_or_names_its_field() -> None:
    request = pb.ListRecoveriesRequest(
        cluster="shop",
        states=[pb.Recovery.STATE_FAILED],
        kinds=[pb.RECOVERY_KIND_SWITCHOVER],
        since_time=timestamp_pb2.Timestamp(seconds=int(NOW.timestamp())),
        automatic=False,
        unacknowledged=True,
    )
    assert wanted_from_proto(request) == RecoveryFilter(
        "shop",
        states=frozenset({RecoveryState.FAILED}),
        kinds=frozenset({RecoveryKind.SWITCHOVER}),
        since=NOW,
        automatic=False,
        unacknowledged=True,
    )
    for wrong in (pb.ListRecoveriesRequest(kinds=[0]), pb.ListRecoveriesRequest(states=[0])):  # type: ignore[list-item]
        with pytest.raises(InvalidField):
            wanted_from_proto(wrong)
