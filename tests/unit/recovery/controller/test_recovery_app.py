"""What a node does by itself, and what it responds, with everything around it faked."""

from copy import replace
from typing import Any, Final

import pytest

from lab.eventually import eventually
from services.recovery.core.model.errors import NoActionableFinding, NoPromotionCandidate, ObserveOnly, RecoveryOpen
from services.recovery.core.model.finding import BlockerKind, ConsensusLeader
from services.recovery.core.model.plan import CandidateVerdict
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.recovery.core.rules.decision.attempts import RecoveryFilter
from services.shared.advice.advice import by_hand
from services.shared.registry.policy import Mode, Policy
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import ClusterUnknown, InstanceUnknown, NoLeader, NotLeader, RecoveryUnknown
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import PromotionRule
from services.shared.topology.key import InstanceKey
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import FINDING, Node, dead_primary, quiet, running
from tests.support.recovery.topologies import CLUSTER, READ, P, key, primary, record_of, replica

REQUEST: Final = "0b8e4d3a-0000-4000-8000-0000000000aa"


async def test_leader_recovers_a_dead_primary_by_itself() -> None:
    async with running(Node(dead_primary())) as node:
        node.find()
        closed = await node.closed()
        assert closed.state is RecoveryState.SUCCEEDED
        assert (closed.started_by, closed.node, closed.orchestrator_code) == ("automatic", "node1", "DeadMaster")
        assert node.consensus.primaries[CLUSTER].endpoint == key("a")
        node.echo()
        node.probe()
        await quiet(node)
        assert len(node.consensus.records) == 1, "the same finding is not acted upon twice"
        assert "a:3306 is the primary" in node.app.blocked("")[0].reason


NOBODY_ACTS: list[Any] = [
    pytest.param({"leadership": ConsensusLeader("node2", "n2:14053")}, BlockerKind.NOT_LEADER, id="follower"),
    pytest.param({"leadership": ConsensusLeader()}, BlockerKind.NO_QUORUM, id="no quorum"),
]


@pytest.mark.parametrize(("facts", "blocker"), NOBODY_ACTS)
async def test_node_that_does_not_lead_does_nothing_and_says_why(facts: dict[str, Any], blocker: BlockerKind) -> None:
    async with running(Node(dead_primary())) as node:
        node.node_state.leadership = facts["leadership"]
        node.find()
        await quiet(node)
        assert node.executor.commands == []
        assert [each.blocker for each in node.app.blocked(CLUSTER)] == [blocker]


async def test_observing_node_changes_nothing_whoever_asks() -> None:
    fleet = FakeFleet(primary(reading=READ), replica("a", read_only=False, channels=()))
    async with running(Node(fleet, Mode.OBSERVE)) as node:
        a = fleet.servers[key("a")]
        node.publish(record_of(a, deposed=primary()))
        node.find()
        await quiet(node)
        with pytest.raises(ObserveOnly):
            await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "me")
        assert node.executor.commands == []
        assert [each.blocker for each in node.app.blocked("")] == [BlockerKind.POLICY]


async def test_nothing_is_done_before_all_streams_were_heard() -> None:
    node = Node(dead_primary())
    node.node_state.synced.discard("records")
    async with running(node):
        node.find()
        await quiet(node)
        assert node.executor.commands == []


async def test_finding_without_a_candidate_is_blocked_and_not_registered() -> None:
    fleet = FakeFleet(primary(), replica("a", promotion_rule=PromotionRule.MUST_NOT))
    async with running(Node(fleet)) as node:
        node.find()
        await quiet(node)
        blocked = node.app.blocked("")
        assert [each.blocker for each in blocked] == [BlockerKind.NO_PROMOTION_CANDIDATE]
        assert "its promotion rule is must-not" in blocked[0].reason
        assert node.consensus.records == {}


async def test_error_in_a_plan_blocks_that_recovery_and_ends_nothing_else() -> None:
    unfit = replica("a")
    unfit = replace(unfit, channels=(replace(unfit.channels[0], name=b"a"),))  # type: ignore[arg-type]  # A defect.
    fleet = FakeFleet(primary(), unfit, replica("b"))
    async with running(Node(fleet)) as node:
        node.find()
        await quiet(node)
        blocked = node.app.blocked("")
        assert [each.blocker for each in blocked] == [BlockerKind.NO_PROMOTION_CANDIDATE]
        assert "an internal error prevents a plan: TypeError" in blocked[0].reason


async def test_error_in_a_survey_ends_no_recovery(caplog: pytest.LogCaptureFixture) -> None:
    node = Node(dead_primary())
    servers = node.fleet.snapshot()
    defective: dict[Any, Any] = {7: replace(servers.clusters[CLUSTER], cluster_id="")}  # A survey cannot sort this ID.
    node.node_state.replace_topology(replace(servers, clusters={**servers.clusters, **defective}))
    async with running(node):
        await eventually(lambda: "recovery.survey_failed" in caplog.messages, within=5)
        node.find()
        assert (await node.closed()).state is RecoveryState.SUCCEEDED


async def test_blocker_keeps_the_time_since_when_it_stands() -> None:
    async with running(Node(dead_primary())) as node:
        node.node_state.leadership = ConsensusLeader()
        node.find()
        first = node.app.blocked("")[0].since_time
        await quiet(node)
        assert node.app.blocked("")[0].since_time == first
        assert node.app.blocked("shop") == node.app.blocked("")
        with pytest.raises(ClusterUnknown):
            node.app.blocked("another cluster")


async def test_failed_recovery_is_not_repeated_by_itself_but_on_request() -> None:
    fleet = dead_primary()
    fleet.stuck = {key("a"), key("b")}
    async with running(Node(fleet)) as node:
        node.find(replace(FINDING, detect_time=utc_now()))
        assert (await node.closed()).state is RecoveryState.FAILED
        node.echo()
        await quiet(node)
        assert len(node.consensus.records) == 1
        assert [each.blocker for each in node.app.blocked("")] == [BlockerKind.LAST_ATTEMPT_FAILED]
        fleet.stuck.clear()
        started = await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "me")
        assert started.started_by == "me"
        await eventually(lambda: not node.consensus.records[REQUEST].open, within=5)
        assert node.consensus.records[REQUEST].recovery.state is RecoveryState.SUCCEEDED


async def test_lost_lease_stops_everything_and_leaves_the_record_open_for_the_next_holder() -> None:
    async with running(Node(dead_primary())) as node:
        node.executor.hold_before = StepKind.PROMOTE
        node.find()
        await eventually(lambda: StepKind.APPLY in node.executor.commands, within=5)
        node.lease.lose()
        node.executor.go_on.set()
        await quiet(node)
        assert StepKind.PROMOTE not in node.executor.commands
        assert [each.open for each in node.consensus.records.values()] == [True]

    successor = Node(node.fleet, consensus=node.consensus, token=9)
    async with running(successor):
        successor.find()
        successor.echo()
        closed = await successor.closed()
        assert closed.state is RecoveryState.SUCCEEDED
        assert closed.fencing_token == 9
        assert node.fleet.writable() == ["a"]


async def test_write_that_was_not_answered_is_repeated() -> None:
    async with running(Node(dead_primary())) as node:
        node.consensus.fail_next = 3
        node.find()
        assert (await node.closed()).state is RecoveryState.SUCCEEDED


async def test_former_primary_is_fenced_once() -> None:
    fleet = FakeFleet(primary(reading=READ), replica("a", read_only=False, channels=()))
    a = fleet.servers[key("a")]
    async with running(Node(fleet)) as node:
        node.publish(record_of(a, deposed=primary()))
        closed = await node.closed()
        assert closed.kind is RecoveryKind.FENCE
        assert fleet.writable() == ["a"]
        await quiet(node)
        assert len(node.consensus.records) == 1, "what discovery has not read yet is not acted upon again"


async def test_second_former_primary_is_fenced_while_the_recovery_of_the_first_still_runs() -> None:
    follows_a = replica("q", source=key("a"), io_state=ThreadState.ON, read_only=False)
    fleet = FakeFleet(primary(reading=READ), follows_a, replica("a", read_only=False, channels=()))
    a, q = fleet.servers[key("a")], fleet.servers[key("q")]
    async with running(Node(fleet, planning=Policy(rejoin_automatically=False))) as node:
        node.executor.hold_before = StepKind.VERIFY
        node.publish(record_of(a, deposed=(primary(), q)))
        await eventually(lambda: fleet.writable() == ["a"], within=5)
        assert len(node.consensus.records) == 1, "only one recovery of a cluster can be open"
        node.node_state.replace_topology(fleet.snapshot())
        node.executor.hold_before = None
        node.executor.go_on.set()
        node.echo()

        def recorded() -> set[InstanceKey]:
            node.echo()
            node.probe()
            return {each.recovery.failed for each in node.consensus.records.values() if each.recovery.extra is not None}

        await eventually(lambda: recorded() == {P, q.key}, within=5)
        await quiet(node)
        assert len(node.consensus.records) == 2, "what each has alone is recorded once"


async def test_primary_of_a_healthy_cluster_is_published_as_found() -> None:
    fleet = FakeFleet(primary(reading=READ), replica("a", io_state=ThreadState.ON))
    async with running(Node(fleet)) as node:
        node.app.consider()
        await eventually(lambda: CLUSTER in node.consensus.primaries, within=5)
        entry = node.consensus.primaries[CLUSTER]
        assert (entry.endpoint, entry.epoch) == (P, 1)
        assert node.consensus.records == {}


async def test_request_is_refused_by_a_node_that_does_not_lead() -> None:
    node = Node(dead_primary())
    node.node_state.leadership = ConsensusLeader("node2", "n2:14053")
    with pytest.raises(NotLeader) as refusal:
        await node.app.requests.findings.start(P, "", RecoveryOptions(), "me")
    assert refusal.value.endpoint == "n2:14053"
    node.node_state.leadership = ConsensusLeader()
    with pytest.raises(NoLeader):
        await node.app.requests.findings.start(P, "", RecoveryOptions(), "me")


async def test_request_that_finds_nothing_to_act_upon_says_why() -> None:
    node = Node(dead_primary())
    with pytest.raises(NoActionableFinding, match="no failure is confirmed"):
        await node.app.requests.findings.start(P, "", RecoveryOptions(), "me")
    unreachable = replace(FINDING, actionable=False, advice=by_hand("a replica that responds"))
    node.node_state.change_findings((unreachable,), (), first=False)
    with pytest.raises(NoActionableFinding, match="to resolve it: a replica that responds"):
        await node.app.requests.findings.start(P, "", RecoveryOptions(), "me")


async def test_request_needs_an_actionable_finding_and_a_candidate() -> None:
    node = Node(FakeFleet(primary(), replica("a", promotion_rule=PromotionRule.MUST_NOT)))
    with pytest.raises(NoActionableFinding):
        await node.app.requests.findings.start(P, "", RecoveryOptions(), "me")
    node.node_state.change_findings((FINDING,), (), first=False)
    with pytest.raises(NoPromotionCandidate) as refusal:
        await node.app.requests.findings.start(P, "", RecoveryOptions(), "me")
    assert refusal.value.refusals == {"a:3306": "its promotion rule is must-not"}


async def test_repeated_request_returns_the_recovery_it_started_first() -> None:
    async with running(Node(dead_primary())) as node:
        node.node_state.change_findings((replace(FINDING, downtimed=True),), (), first=False)
        node.executor.hold_before = StepKind.PROMOTE
        first = await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "me")
        with pytest.raises(RecoveryOpen):
            await node.app.requests.findings.start(P, "", RecoveryOptions(), "somebody else")
        node.echo()
        again = await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "me")
        assert again.recovery_id == first.recovery_id == REQUEST
        node.executor.go_on.set()
        await node.closed()


async def test_plan_reads_anew_and_changes_nothing_on_any_node() -> None:
    node = Node(FakeFleet(primary(reading=READ), replica("a", 110), replica("b", 90)))
    node.node_state.leadership = ConsensusLeader()
    node.fleet.servers[key("b")] = replica("b", 120)
    plan = await node.app.requests.findings.plan(P)
    assert plan.successor == key("b")
    assert [each.verdict for each in plan.candidates] == [CandidateVerdict.CHOSEN, CandidateVerdict.ELIGIBLE]
    assert node.executor.commands == []
    with pytest.raises(InstanceUnknown):
        await node.app.requests.findings.plan(key("nobody"))


async def test_recoveries_are_found_by_cluster_and_watched_until_they_end() -> None:
    async with running(Node(dead_primary())) as node:
        node.find()
        closed = await node.closed()
        node.echo()
        assert [each.recovery_id for each in node.app.archive.recoveries(RecoveryFilter("shop"))] == [
            closed.recovery_id
        ]
        assert node.app.archive.recovery(closed.recovery_id).state is RecoveryState.SUCCEEDED
        seen = [each async for each in node.app.archive.watch(closed.recovery_id)]
        assert [recovery.state for _, recovery in seen if recovery is not None] == [RecoveryState.SUCCEEDED]
        with pytest.raises(ClusterUnknown):
            node.app.archive.recoveries(RecoveryFilter("nobody's"))
        with pytest.raises(RecoveryUnknown):
            node.app.archive.recovery(REQUEST)


async def test_lost_replica_of_a_former_primary_never_becomes_a_second_primary() -> None:
    a = replica("a", read_only=False, channels=())
    fleet = FakeFleet(primary(), a, replica("b"))
    fleet.dead.add(P)
    async with running(Node(fleet, planning=Policy(rejoin_automatically=False))) as node:
        node.publish(record_of(a, deposed=primary()))
        node.find()
        await quiet(node)
        assert node.executor.commands == []
        assert [each.blocker for each in node.app.blocked("")] == [BlockerKind.NOT_ACTIONABLE]
        with pytest.raises(NoActionableFinding, match="former primary"):
            await node.app.requests.findings.start(P, "", RecoveryOptions(), "me")


async def test_observing_node_still_tells_who_the_primary_is() -> None:
    fleet = FakeFleet(primary(reading=READ), replica("a", io_state=ThreadState.ON))
    async with running(Node(fleet, Mode.OBSERVE)) as node:
        node.app.consider()
        await eventually(lambda: CLUSTER in node.consensus.primaries, within=5)
        assert node.executor.commands == []
