"""Findings and events as messages."""

import errno
from copy import replace
from datetime import timedelta

import pytest
from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.analysis.v1 import verdict_pb2
from primacy.discovery.v1 import discovery_pb2

from services.analysis import convert
from services.analysis.core.analyst import Analyst
from services.analysis.core.description import advice_for, describe
from services.analysis.core.kinds import NOTICES, RULE_KINDS, Emergency, Notice, RecoveryClass, Severity, consequence_of
from services.analysis.core.model import (
    AnalysisLimits,
    FindingChanges,
    PeerMessage,
    PeerVote,
    TopologyDelta,
    TopologyProgress,
    VoteChanges,
    kind_to_proto,
)
from services.analysis.core.replica import InstanceType
from services.shared.advice.advice import NO_ADVICE, StartServer, by_hand
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.mapping import time_to_proto
from services.shared.runtime.errors import InvalidField
from services.shared.topology.convert import cluster_to_proto, instance_to_proto, key_from_proto, snapshot_to_proto
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Downtime
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, Reading
from services.shared.topology.server import SemiSync
from tests.unit.analysis.builders import (
    CLUSTER,
    PRIMARY,
    START,
    State,
    a_primary,
    a_replica,
    a_topology,
    at,
    failed_reading,
    good_reading,
    instance_facts,
)

# The names of orchestrator's analyses.
ALIASES = {
    pb.FINDING_KIND_NO_PROBLEM: "NoProblem",
    pb.FINDING_KIND_DEAD_PRIMARY_WITHOUT_REPLICAS: "DeadMasterWithoutReplicas",
    pb.FINDING_KIND_DEAD_PRIMARY: "DeadMaster",
    pb.FINDING_KIND_DEAD_PRIMARY_AND_REPLICAS: "DeadMasterAndReplicas",
    pb.FINDING_KIND_DEAD_PRIMARY_AND_SOME_REPLICAS: "DeadMasterAndSomeReplicas",
    pb.FINDING_KIND_UNREACHABLE_PRIMARY_WITH_LAGGING_REPLICAS: "UnreachableMasterWithLaggingReplicas",
    pb.FINDING_KIND_UNREACHABLE_PRIMARY: "UnreachableMaster",
    pb.FINDING_KIND_LOCKED_SEMI_SYNC_PRIMARY: "LockedSemiSyncMaster",
    pb.FINDING_KIND_LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS: "LockedSemiSyncMasterHypothesis",
    pb.FINDING_KIND_PRIMARY_WITH_TOO_MANY_SEMI_SYNC_REPLICAS: "MasterWithTooManySemiSyncReplicas",
    pb.FINDING_KIND_READ_ONLY_PRIMARY: "NoWriteableMasterStructureWarning",
    pb.FINDING_KIND_PRIMARY_SINGLE_REPLICA_NOT_REPLICATING: "MasterSingleReplicaNotReplicating",
    pb.FINDING_KIND_PRIMARY_SINGLE_REPLICA_DEAD: "MasterSingleReplicaDead",
    pb.FINDING_KIND_ALL_PRIMARY_REPLICAS_NOT_REPLICATING: "AllMasterReplicasNotReplicating",
    pb.FINDING_KIND_ALL_PRIMARY_REPLICAS_NOT_REPLICATING_OR_DEAD: "AllMasterReplicasNotReplicatingOrDead",
    pb.FINDING_KIND_DEAD_CO_PRIMARY: "DeadCoMaster",
    pb.FINDING_KIND_DEAD_CO_PRIMARY_AND_SOME_REPLICAS: "DeadCoMasterAndSomeReplicas",
    pb.FINDING_KIND_UNREACHABLE_CO_PRIMARY: "UnreachableCoMaster",
    pb.FINDING_KIND_ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING: "AllCoMasterReplicasNotReplicating",
    pb.FINDING_KIND_DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA_FAILING_TO_CONNECT: (
        "DeadIntermediateMasterWithSingleReplicaFailingToConnect"
    ),
    pb.FINDING_KIND_DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA: "DeadIntermediateMasterWithSingleReplica",
    pb.FINDING_KIND_DEAD_INTERMEDIATE: "DeadIntermediateMaster",
    pb.FINDING_KIND_DEAD_INTERMEDIATE_AND_SOME_REPLICAS: "DeadIntermediateMasterAndSomeReplicas",
    pb.FINDING_KIND_DEAD_INTERMEDIATE_AND_REPLICAS: "DeadIntermediateMasterAndReplicas",
    pb.FINDING_KIND_UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS: "UnreachableIntermediateMasterWithLaggingReplicas",
    pb.FINDING_KIND_UNREACHABLE_INTERMEDIATE: "UnreachableIntermediateMaster",
    pb.FINDING_KIND_ALL_INTERMEDIATE_REPLICAS_FAILING_TO_CONNECT_OR_DEAD: (
        "AllIntermediateMasterReplicasFailingToConnectOrDead"
    ),
    pb.FINDING_KIND_ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING: "AllIntermediateMasterReplicasNotReplicating",
    pb.FINDING_KIND_BINLOG_SERVER_FAILING_TO_CONNECT_TO_PRIMARY: "BinlogServerFailingToConnectToMaster",
    pb.FINDING_KIND_FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY: "FirstTierReplicaFailingToConnectToMaster",
    pb.FINDING_KIND_DEAD_GROUP_MEMBER_WITH_REPLICAS: "DeadReplicationGroupMemberWithReplicas",
    pb.FINDING_KIND_PRIMARY_WITHOUT_REPLICAS: "MasterWithoutReplicas",
    pb.FINDING_KIND_PRIMARY_CANNOT_COMMIT: "MasterCannotCommit",
    pb.FINDING_KIND_STALLED_PRIMARY: "StalledMaster",
}


def test_every_kind_has_its_message_value_and_the_name_users_know() -> None:
    assert {kind_to_proto(kind): kind.orchestrator_code for kind in RULE_KINDS} == ALIASES
    notices = {kind_to_proto(kind) for kind in NOTICES}
    assert set(pb.FindingKind.values()) == {0, *ALIASES, *notices}
    assert {int(severity) for severity in pb.Severity.values()} == {0, *Severity}


@pytest.mark.parametrize("kind", [kind for kind in RULE_KINDS if kind is not FindingKind.PRIMARY_WITHOUT_REPLICAS])
def test_out_of_every_finding_leads_a_recovery_or_something_that_is_told(kind: FindingKind) -> None:
    assert bool(advice_for(kind, instance_facts(a_primary(), []))) != consequence_of(kind).actionable


TIMED_OUT = replace(failed_reading(), failure_kind=FailureKind.TIMEOUT)
CLOSED_PORT = replace(failed_reading(), failure_kind=FailureKind.UNREACHABLE, error_number=errno.ECONNREFUSED)


@pytest.mark.parametrize(
    ("reading", "may_run"),
    [
        pytest.param(CLOSED_PORT, False, id="refused"),
        pytest.param(replace(CLOSED_PORT, error_number=errno.EHOSTUNREACH), True, id="no route"),
        pytest.param(TIMED_OUT, True, id="timed out"),
        pytest.param(
            replace(good_reading(), last_attempted_check_time=at(9), last_check_valid=False), True, id="hangs"
        ),
    ],
)
def test_start_of_mysqld_is_advised_only_if_it_has_ended(reading: Reading, may_run: bool) -> None:
    kind, servers = FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS, [replace(a_primary(), reading=reading)]
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(*servers), at(60))

    (finding,) = (finding for finding in analyst.findings() if finding.kind is kind)

    advice = advice_from_proto(convert.reported_to_proto(finding, at(60)).advice)
    assert advice.options[-1].steps == (StartServer(finding.instance, may_run=may_run),)


@pytest.mark.parametrize("kind", RULE_KINDS)
def test_every_kind_is_described_with_the_instance(kind: FindingKind) -> None:
    text = describe(kind, (), instance_facts(a_primary(answers=False), [a_replica(1)]))
    assert "db0:3306" in text
    assert "{" not in text


def test_every_enum_has_a_message_value_for_each_member_and_no_other() -> None:
    for kind, message, prefix in (
        (InstanceType, pb.InstanceType, "INSTANCE_TYPE"),
        (Emergency, pb.Emergency, "EMERGENCY"),
        (RecoveryClass, pb.RecoveryClass, "RECOVERY_CLASS"),
    ):
        members: list[str] = [member.name for member in kind]
        assert set(message.keys()) == {f"{prefix}_{name}" for name in ("UNSPECIFIED", *members)}


def test_a_finding_goes_out_whole() -> None:
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(a_primary(answers=False), a_replica(1, State.FAILING), a_replica(2, State.DEAD)), at(2))
    message = convert.reported_to_proto(analyst.findings()[0], at(3))
    assert message == pb.Finding(
        cluster_id="c1",
        cluster_alias="orders",
        instance="db0:3306",
        kind=pb.FINDING_KIND_DEAD_PRIMARY_AND_SOME_REPLICAS,
        orchestrator_code="DeadMasterAndSomeReplicas",
        actionable=True,
        description="db0:3306 does not respond, 1 of 2 replicas respond and none of them replicates",
        counts=pb.ReplicaCounts(replicas=2, valid=1, failing_to_connect=1, logging=2, row_based=2, major_versions=1),
        detect_time=time_to_proto(at(2)),
        server_uuid="uuid-0",
        replicas=[f"db{number}:3306" for number in (1, 2)],
        evidence_time=time_to_proto(at(1)),
        instance_type=pb.INSTANCE_TYPE_PRIMARY,
        recovery=pb.RECOVERY_CLASS_DEAD_PRIMARY,
        registered=True,
        observers=[
            pb.ObserverVerdict(
                standing=pb.ObserverVerdict.STANDING_AGREES,
                kind=pb.FINDING_KIND_DEAD_PRIMARY_AND_SOME_REPLICAS,
                orchestrator_code="DeadMasterAndSomeReplicas",
                since_time=time_to_proto(at(2)),
            )
        ],
        advice=advice_to_proto(NO_ADVICE),
        severity=pb.SEVERITY_CRITICAL,
        pending=True,
    )


def test_a_notice_goes_out_whole_and_is_an_alarm_once_a_restart_would_be_over() -> None:
    notice = Notice(FindingKind.SERVER_DOWN, "c1", PRIMARY, "why", by_hand("do this"), "a:1", "", "orders", True, at(2))
    wanted = pb.Finding(
        cluster_id="c1",
        cluster_alias="orders",
        instance="db0:3306",
        kind=pb.FINDING_KIND_SERVER_DOWN,
        description="why",
        advice=advice_to_proto(by_hand("do this")),
        gtid_set="a:1",
        downtimed=True,
        skippable=True,
        detect_time=time_to_proto(at(2)),
        severity=pb.SEVERITY_WARNING,
    )
    assert convert.reported_to_proto(notice, at(17)) == wanted
    assert convert.reported_to_proto(notice, at(16)).pending


def test_verdicts_come_as_they_went() -> None:
    told = VoteChanges((PeerVote(PRIMARY, FindingKind.DEAD_PRIMARY, timedelta(seconds=3)),), (InstanceKey("db9", 1),))
    message = convert.votes_to_proto("node2", told, timedelta(seconds=1))
    assert convert.peer_message_from_proto(message) == PeerMessage("node2", told, timedelta(seconds=1))
    assert convert.peer_message_from_proto(convert.votes_to_proto("node2", None, None)) == PeerMessage(
        "node2", VoteChanges(), None
    )


def test_a_verdict_of_a_later_version_is_as_if_nothing_was_said() -> None:
    message = verdict_pb2.WatchVerdictsResponse(
        changed=[pb.Verdict(instance="db0:3306", kind=999)]  # type: ignore[arg-type]
    )
    assert convert.peer_message_from_proto(message).changes == VoteChanges(ended=(PRIMARY,))


def test_events_come_in_as_values() -> None:
    snapshot = a_topology(a_primary(), a_replica(1))
    response = discovery_pb2.WatchTopologyResponse
    assert convert.event_from_proto(response(snapshot=snapshot_to_proto(snapshot))) == snapshot
    delta = discovery_pb2.TopologyDelta(
        changed_instances=[instance_to_proto(a_primary())],
        removed_instances=["db9:1"],
        changed_clusters=[cluster_to_proto(CLUSTER)],
        removed_cluster_ids=["c9"],
    )
    assert convert.event_from_proto(response(delta=delta)) == TopologyDelta(
        (a_primary(),), (InstanceKey("db9", 1),), (CLUSTER,), ("c9",)
    )
    progress = discovery_pb2.Progress()
    assert convert.event_from_proto(response(progress=progress)) == TopologyProgress(None)
    progress.staleness.FromSeconds(3)
    assert convert.event_from_proto(response(progress=progress)) == TopologyProgress(timedelta(seconds=3))


def test_an_event_of_a_later_version_is_passed_over() -> None:
    assert convert.event_from_proto(discovery_pb2.WatchTopologyResponse(revision=7)) is None


def test_changes_and_progress_differ() -> None:
    changes = convert.changes_to_proto(FindingChanges(7, ended=(PRIMARY,)), 8, None, START)
    assert (changes.revision, changes.progress, key_from_proto(changes.ended[0]).host) == (7, False, "db0")
    assert not changes.HasField("staleness")
    progress = convert.changes_to_proto(None, 8, timedelta(seconds=2), START)
    assert (progress.revision, progress.progress, progress.staleness.seconds) == (8, True, 2)


def test_a_subject_is_an_instance_a_cluster_or_missing() -> None:
    endpoint = "db0"
    assert convert.subject_from_proto(pb.ExplainRequest(instance=endpoint)) == PRIMARY
    assert convert.subject_from_proto(pb.ExplainRequest(cluster="orders")) == "orders"
    assert convert.subject_from_proto(pb.ExplainRequest(cluster="")) is None
    assert convert.subject_from_proto(pb.ExplainRequest()) is None
    with pytest.raises(InvalidField) as refusal:
        convert.subject_from_proto(pb.ExplainRequest(instance=":1"))
    assert refusal.value.field == "instance"


def test_an_explanation_carries_the_instance_as_judged_and_what_the_rules_saw_beside_it() -> None:
    waiting = SemiSync(source_enabled=True, source_status=True, wait_for_replica_count=1, clients=0)
    subject = replace(
        a_primary(semi_sync=waiting), data_center="dc1", downtime=Downtime("ops", "a new disk", at(3600)), depth=0
    )
    errant = replace(a_replica(1), errant_gtid_set="uuid-1:1-5", gtid_mode="OFF")
    analyst = Analyst(AnalysisLimits(locked_semi_sync=timedelta(seconds=1)))
    cluster = replace(CLUSTER, domain="orders.example")
    analyst.take(replace(a_topology(subject, errant, a_replica(2)), clusters={CLUSTER.cluster_id: cluster}), at(0))
    analyst.take(TopologyDelta(changed_instances=(replace(subject, reading=good_reading(3)),)), at(3))
    explanation = analyst.explain(PRIMARY, at(3))
    assert explanation is not None
    message = convert.explanation_to_proto(explanation, at(3))
    assert (message.subject.data_center, message.subject.downtime.owner) == ("dc1", "ops")
    assert message.subject.semi_sync.clients == 0
    assert message.cluster_domain == "orders.example"
    facts = message.facts
    assert (facts.primary, facts.co_primary, facts.group_member, facts.binlog_server) == (True, False, False, False)
    assert (facts.smallest_replica_gtid_mode, facts.largest_replica_gtid_mode) == ("OFF", "ON")
    assert (list(facts.gtid_kinds), facts.errant_gtid_set) == (["auto-position"], "uuid-1:1-5")
    assert key_from_proto(facts.errant_at) == errant.key
    assert (facts.standstill.ToTimedelta(), facts.stale_position) == (timedelta(seconds=3), True)
    assert facts.downtime_remaining.ToTimedelta() == timedelta(seconds=3597), "positive while it lasts"


def test_an_instance_that_is_not_analysed_has_no_facts() -> None:
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(a_primary(), a_replica(1)), at(0))
    explanation = analyst.explain(a_replica(1).key, at(0))
    assert explanation is not None
    assert not convert.explanation_to_proto(explanation, at(3)).HasField("facts")
