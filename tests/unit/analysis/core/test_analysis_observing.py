"""What the other nodes see stands beside a finding, and never enters it."""

from datetime import timedelta

import pytest

from services.analysis.core.analyst import Analyst
from services.analysis.core.evidence import PeerVotes
from services.analysis.core.model import (
    AnalysisLimits,
    Finding,
    FindingChanges,
    PeerMessage,
    PeerVote,
    TopologyDelta,
    VoteChanges,
)
from services.shared.registry.observers import ObserverStanding
from services.shared.topology.findings import FindingKind
from services.shared.topology.reading import STALE_AFTER
from tests.unit.analysis.builders import PRIMARY, State, a_primary, a_replica, a_topology, at

K = FindingKind
S = ObserverStanding
N2, N3 = "10.0.0.2:14052", "10.0.0.3:14052"
HEALTHY = (a_primary(), a_replica(1), a_replica(2))
DIES = TopologyDelta(
    changed_instances=(a_primary(answers=False), a_replica(1, State.FAILING), a_replica(2, State.FAILING))
)


def word(kind: FindingKind | None, held: float = 0, staleness: timedelta | None = timedelta()) -> PeerMessage:
    """Return what node2 says of the primary; None: it is not analysed there."""
    changes = VoteChanges(ended=(PRIMARY,))
    if kind is not None:
        changes = VoteChanges((PeerVote(PRIMARY, kind, timedelta(seconds=held)),))
    return PeerMessage("node2", changes, staleness)


@pytest.fixture
def analyst() -> Analyst:
    analyst = Analyst(AnalysisLimits(), PeerVotes("node1", [N2, N3]))
    analyst.take(a_topology(*HEALTHY), at(1))
    return analyst


def finding(changes: FindingChanges | None) -> Finding:
    """Return the only finding that changed."""
    assert changes is not None
    (only,) = changes.changed
    assert isinstance(only, Finding)
    return only


def standings(found: Finding) -> dict[str, ObserverStanding]:
    """Return how each node stands."""
    return {each.node: each.standing for each in found.observation.observers}


def test_a_finding_tells_what_each_node_makes_of_it(analyst: Analyst) -> None:
    analyst.take_peer_message(N2, word(K.NO_PROBLEM), at(1.5), first=True)
    found = finding(analyst.take(DIES, at(2)))
    assert found.actionable
    assert standings(found) == {"node1": S.AGREES, "node2": S.DIFFERS, N3: S.SILENT}
    assert found.observation.waiting
    found = finding(
        analyst.take_peer_message(N2, word(K.DEAD_PRIMARY_AND_SOME_REPLICAS, held=0.05), at(2.1), first=False)
    )
    assert standings(found) == {"node1": S.AGREES, "node2": S.AGREES, N3: S.SILENT}
    assert found.observation.observers[1].since == at(2.05)
    assert found.detect_time == at(2)


@pytest.mark.parametrize(
    ("kind", "standing"),
    [
        (K.DEAD_PRIMARY, S.AGREES),
        (K.DEAD_PRIMARY_AND_SOME_REPLICAS, S.AGREES),
        (K.UNREACHABLE_PRIMARY, S.DIFFERS),
        (K.NO_PROBLEM, S.DIFFERS),
        (K.DEAD_INTERMEDIATE, S.DIFFERS),
        (K.DEAD_PRIMARY_AND_REPLICAS, S.BLIND),
        (None, S.SILENT),
    ],
)
def test_a_node_agrees_when_the_same_recovery_is_meant(
    analyst: Analyst, kind: FindingKind | None, standing: ObserverStanding
) -> None:
    analyst.take_peer_message(N2, word(kind), at(1.5), first=True)
    assert standings(finding(analyst.take(DIES, at(2))))["node2"] is standing


@pytest.mark.parametrize("staleness", [None, STALE_AFTER + timedelta(seconds=1)])
def test_a_node_without_fresh_evidence_says_nothing(analyst: Analyst, staleness: timedelta | None) -> None:
    analyst.take_peer_message(N2, word(K.NO_PROBLEM, staleness=staleness), at(1.5), first=True)
    assert standings(finding(analyst.take(DIES, at(2))))["node2"] is S.SILENT


def test_the_wait_ends_by_itself_and_at_once_when_all_agree(analyst: Analyst) -> None:
    assert finding(analyst.take(DIES, at(2))).observation.waiting
    assert analyst.next_tick() == at(2.3)
    assert analyst.tick(at(2.29)) is None
    assert analyst.differences(at(2.29)) == ()
    assert not finding(analyst.tick(at(2.3))).observation.waiting
    assert analyst.next_tick() is None

    agreeing = Analyst(AnalysisLimits(), PeerVotes("node1", [N2]))
    agreeing.take(a_topology(*HEALTHY), at(1))
    agreeing.take_peer_message(N2, word(K.DEAD_PRIMARY), at(1.5), first=True)
    assert not finding(agreeing.take(DIES, at(2))).observation.waiting
    assert agreeing.next_tick() is None


def test_a_node_that_is_lost_falls_silent_and_what_it_said_before_does_not_count_again(analyst: Analyst) -> None:
    analyst.take_peer_message(N2, word(K.DEAD_PRIMARY), at(1.5), first=True)
    analyst.take(DIES, at(2))
    assert standings(finding(analyst.lose_peer(N2, at(2.1))))["node2"] is S.SILENT
    back = analyst.take_peer_message(N2, PeerMessage("node2", VoteChanges(), timedelta()), at(2.2), first=True)
    assert back is None


def test_what_nobody_acts_upon_has_no_observers_and_other_nodes_change_no_code(analyst: Analyst) -> None:
    analyst.take_peer_message(N2, word(K.DEAD_PRIMARY), at(1.5), first=True)
    assert analyst.findings() == ()
    unreachable = TopologyDelta(changed_instances=(a_primary(answers=False),))
    found = finding(analyst.take(unreachable, at(2)))
    assert (found.kind, found.observation.observers) == (K.UNREACHABLE_PRIMARY, ())


def test_a_lonely_node_is_its_only_observer_and_waits_for_nobody() -> None:
    analyst = Analyst(AnalysisLimits(), PeerVotes("node1"))
    analyst.take(a_topology(*HEALTHY), at(1))
    found = finding(analyst.take(DIES, at(2)))
    assert standings(found) == {"node1": S.AGREES}
    assert not found.observation.waiting


def test_what_is_told_to_other_nodes_is_the_bare_verdict(analyst: Analyst) -> None:
    (told,) = analyst.votes.everything(at(3)).changed
    assert (told.instance, told.kind, told.held) == (PRIMARY, K.NO_PROBLEM, timedelta(seconds=2))
    analyst.votes.take_changes(at(3))
    assert analyst.votes.take_changes(at(3)) is None
    analyst.take(DIES, at(4))
    changes = analyst.votes.take_changes(at(4))
    assert changes is not None
    assert changes.changed[0] == PeerVote(PRIMARY, K.DEAD_PRIMARY)
    analyst.take(TopologyDelta(removed_instances=(PRIMARY,)), at(5))
    assert analyst.votes.take_changes(at(5)) == VoteChanges(ended=(PRIMARY,))


def disagreements(analyst: Analyst, seconds: float) -> list[str]:
    """Return what is advised because nodes disagree."""
    told = analyst.notices(at(seconds))
    return [each.seen for each in told if each.kind is FindingKind.OBSERVERS_DISAGREE]


def test_disagreement_that_lasts_is_a_finding_of_its_own_in_both_directions(analyst: Analyst) -> None:
    analyst.take_peer_message(N2, word(K.DEAD_PRIMARY), at(2), first=True)
    assert disagreements(analyst, 3.9) == []
    assert disagreements(analyst, 4) == ["node1 finds no-problem; node2 finds dead-primary"]
    analyst.take(DIES, at(5))
    assert disagreements(analyst, 9) == []
    analyst.take_peer_message(N2, word(K.UNREACHABLE_PRIMARY), at(9), first=False)
    assert disagreements(analyst, 20) == ["node1 finds dead-primary; node2 finds unreachable-primary"]


def test_explain_shows_the_view_of_each_node(analyst: Analyst) -> None:
    analyst.take_peer_message(N2, word(K.NO_PROBLEM), at(1.5), first=True)
    analyst.take(DIES, at(2))
    explanation = analyst.explain(PRIMARY, at(2.1))
    assert explanation is not None
    reason = explanation.finding.observation.reason_to_wait(None, None)
    assert "1 of 3 nodes see the failure, 2 are required" in reason
    assert "node2 differs (NoProblem)" in reason
    analyst.take_peer_message(N2, word(K.DEAD_PRIMARY), at(2.2), first=False)
    explanation = analyst.explain(PRIMARY, at(2.2))
    assert explanation is not None
    assert not explanation.finding.observation.reason_to_wait(None, None)
