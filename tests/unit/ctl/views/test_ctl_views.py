"""What answers look like: golden text, made of messages."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.advice.v1 import advice_pb2
from primacy.analysis.v1 import analysis_pb2
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2, primary_pb2, registry_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2, policy_pb2, recovery_pb2

from services.ctl.text import Line, plain
from services.ctl.views.cluster_list import primaries_lines
from services.ctl.views.findings import (
    blockers_lines,
    change_line,
    conclusion_lines,
    explain_lines,
    findings_lines,
    is_alarm,
)
from services.ctl.views.history import history_lines
from services.ctl.views.plan import loss_line, plan_lines, preflight_lines, would_break
from services.ctl.views.recoveries import recoveries_lines, recovery_lines, summary_lines
from services.ctl.views.registry import standing_lines, why_held_back
from services.ctl.views.status import NodeStatus, health_lines, nodes_lines
from services.shared.advice.advice import by_hand
from services.shared.advice.convert import advice_to_proto
from services.shared.narration.plans import describe_plan

NOW = datetime(2026, 1, 31, 12, 0, 0, tzinfo=UTC)


def manual(text: str) -> advice_pb2.Advice:
    return advice_to_proto(by_hand(text))


def text(lines: Sequence[Line]) -> str:
    """Return lines as a golden text has them."""
    return "\n" + "\n".join(plain(content) for content in lines)


def at(host: str) -> str:
    """Return `<host>:3306`."""
    return f"{host}:3306"


def ago(seconds: float) -> Timestamp:
    """Return an instant before `NOW`."""
    stamp = Timestamp()
    stamp.FromDatetime(NOW - timedelta(seconds=seconds))
    return stamp


def milliseconds(number: int) -> Duration:
    """Return a span of time."""
    span = Duration()
    span.FromMilliseconds(number)
    return span


DEAD = analysis_pb2.Finding(
    cluster_id="id",
    cluster_alias="orders",
    instance=at("p"),
    kind=analysis_pb2.FINDING_KIND_DEAD_PRIMARY,
    orchestrator_code="DeadMaster",
    severity=analysis_pb2.SEVERITY_CRITICAL,
    actionable=True,
    description="The primary does not respond and no replica hears from it.",
    counts=analysis_pb2.ReplicaCounts(replicas=3, valid=3, failing_to_connect=3, lagging=1),
    detect_time=ago(2),
)
CANDIDATES = [
    recovery_pb2.PromotionCandidate(
        instance=at("r1"), verdict=recovery_pb2.CANDIDATE_VERDICT_CHOSEN, rank=1, reason="received most"
    ),
    recovery_pb2.PromotionCandidate(
        instance=at("r2"),
        verdict=recovery_pb2.CANDIDATE_VERDICT_ELIGIBLE,
        rank=2,
        reason="received less",
        missing_gtid_set="u:7-9",
    ),
    recovery_pb2.PromotionCandidate(
        instance=at("r3"),
        verdict=recovery_pb2.CANDIDATE_VERDICT_REFUSED,
        refusal=recovery_pb2.REFUSAL_REASON_NO_BINLOG,
        reason="its binary log is off",
    ),
]
PLAN = recovery_pb2.Plan(
    instance=at("p"),
    successor=at("r1"),
    candidates=CANDIDATES,
    steps=[
        recovery_pb2.Step(number=1, kind=recovery_pb2.STEP_KIND_CHOOSE),
        recovery_pb2.Step(
            number=2,
            kind=recovery_pb2.STEP_KIND_PROMOTE,
            instance=at("r1"),
            statements=["STOP REPLICA", "SET GLOBAL super_read_only = OFF"],
        ),
    ],
    loss=recovery_pb2.Loss(state=recovery_pb2.Loss.STATE_BOUNDED, gtid_set="u:10", proof="seen on p"),
    lost_replicas=[at("r3")],
)
RECOVERY = recovery_pb2.Recovery(
    recovery_id="7d0c",
    kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
    cluster_alias="orders",
    instance=at("p"),
    orchestrator_code="DeadMaster",
    started_by="automatic",
    state=recovery_pb2.Recovery.STATE_SUCCEEDED_WITH_LOSSES,
    successor=at("r1"),
    description="The primary does not respond.",
    detect_time=ago(1.1),
    policy=["mode act: the default"],
    gates=[
        recovery_pb2.PassedGate(name="lease", description="node1 leads", open=True),
        recovery_pb2.PassedGate(name="switch", description="passed by on request: off", open=False),
    ],
    acknowledgement=policy_pb2.Acknowledgement(owner="ada", reason="seen", acknowledge_time=ago(0)),
    steps=[
        recovery_pb2.Step(
            number=3,
            kind=recovery_pb2.STEP_KIND_FENCE,
            instance=at("p"),
            state=recovery_pb2.Step.STATE_FAILED,
            error="not reached",
        ),
        recovery_pb2.Step(
            number=1,
            kind=recovery_pb2.STEP_KIND_PROMOTE,
            instance=at("r1"),
            state=recovery_pb2.Step.STATE_DONE,
            start_time=ago(0.9),
            elapsed=milliseconds(9),
            outcome="takes writes",
        ),
        recovery_pb2.Step(
            number=2,
            kind=recovery_pb2.STEP_KIND_REPOINT,
            instance=at("r3"),
            state=recovery_pb2.Step.STATE_FAILED,
            elapsed=milliseconds(40),
            error="does not respond",
            remaining_statements=["START REPLICA"],
        ),
    ],
    loss=recovery_pb2.Loss(state=recovery_pb2.Loss.STATE_PROVEN_NONE, proof="r1 has all"),
    lost_replicas=[at("r3")],
    start_time=ago(1),
    end_time=ago(0.5),
    epoch=2,
    node="node1",
    fencing_token=41,
    phases=[recovery_pb2.PhaseTiming(phase="confirm", elapsed=milliseconds(40))],
)


def test_finding_says_what_where_since_when_and_why() -> None:
    assert (
        text(findings_lines([DEAD], timedelta(seconds=1), NOW))
        == """
CRITICAL dead-primary p:3306 for 2.00 s  cluster orders  can be recovered
  The primary does not respond and no replica hears from it.
  3 replicas, 3 responding, 0 replicating, 3 cannot connect to the source, 1
    lagging"""
    )


@pytest.mark.parametrize(
    ("staleness", "words"),
    [
        pytest.param(timedelta(seconds=1), "no problems found", id="fresh"),
        pytest.param(timedelta(minutes=5), "the newest probe result is 5m00s old", id="old"),
        pytest.param(None, "the age of the probe results is unknown", id="unknown"),
    ],
)
def test_no_findings_on_old_evidence_prove_little(staleness: timedelta | None, words: str) -> None:
    *_, last = findings_lines([], staleness, NOW)

    assert plain(last).startswith(words)


@pytest.mark.parametrize(
    ("standing", "words"),
    [
        pytest.param(policy_pb2.GetPolicyResponse(recoveries_on=True), "", id="acts"),
        pytest.param(policy_pb2.GetPolicyResponse(), "automatic recoveries are disabled", id="off-switch"),
        pytest.param(
            policy_pb2.GetPolicyResponse(
                recoveries_on=True, effective=registry_pb2.Policy(mode=registry_pb2.Policy.MODE_OBSERVE)
            ),
            "the mode of the policy is observe",
            id="observe",
        ),
    ],
)
def test_a_plan_says_when_nothing_of_it_would_happen(standing: policy_pb2.GetPolicyResponse, words: str) -> None:
    shown = text(plan_lines(PLAN, why_held_back(standing)))
    assert ("this would not happen automatically" in shown) is bool(words)
    assert words in shown


def test_plan_shows_candidates_statements_and_loss() -> None:
    plan = recovery_pb2.Plan()
    plan.CopyFrom(PLAN)
    plan.kind = recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY
    plan.impact.CopyFrom(describe_plan(plan, is_cancellable=False, loses_only_unacknowledged=False))
    assert (
        text(plan_lines(plan, full=True))
        == """
Fail over from p:3306 to r1:3306  (nothing was changed)
candidates
  1  r1:3306  chosen    received most
  2  r2:3306  eligible  received less  lacks u:7-9
  -  r3:3306  refused   NO_BINLOG: its binary log is off
steps
   1 choose
   2 promote   r1:3306
       STOP REPLICA;
       SET GLOBAL super_read_only = OFF;
data: Loses some transactions (u:10) of p:3306.
protection: r3:3306 is left behind, and does not replicate.
writes: Applications cannot write until r1:3306 is promoted.
It cannot be cancelled.
loss bounded u:10: seen on p"""
    )


def test_loss_that_was_not_stated_is_not_none() -> None:
    assert plain(loss_line(recovery_pb2.Loss())) == "loss not stated"


def test_recovery_shows_what_came_of_each_step_and_what_remains() -> None:
    assert (
        text(recovery_lines(RECOVERY))
        == """
recovery 7d0c partly-succeeded (1 replica left behind): failover p:3306 -> r1:3306
  dead-primary, cluster orders, started automatically, on node1
  fencing token 41, epoch 2, started 2026-01-31 11:59:59.000Z, took 500 ms
finding at 2026-01-31 11:59:58.900Z: The primary does not respond.
policy
  mode act: the default
gates
  + lease: node1 leads
  ! switch: passed by on request: off
steps
            3 fence    failed          p:3306   not reached
  +100 ms   1 promote  done      9 ms  r1:3306  takes writes
            2 repoint  failed   40 ms  r3:3306  does not respond
       remains: START REPLICA;
The old primary was not fenced: not reached
loss none, proven: r1 has all
replicas left behind r3:3306
time confirm 40 ms
trace 7d0c
acknowledged by ada at 2026-01-31 12:00:00.000Z: seen"""
    )


def test_summary_of_a_recovery_begins_with_its_result_and_keeps_what_remains() -> None:
    assert (
        text(summary_lines(RECOVERY))
        == """
failover p:3306 -> r1:3306: partly-succeeded (1 replica left behind)
  cluster orders, 2026-01-31 11:59:59Z, started automatically, took 500 ms
The old primary was not fenced: not reached
No data loss: r1:3306 has every acknowledged transaction.
replicas left behind r3:3306
finding The primary does not respond.
done
  r1:3306: promote
not done
  fence p:3306 failed: not reached
  repoint r3:3306 failed: does not respond
       remains: START REPLICA;
acknowledged by ada at 2026-01-31 12:00:00.000Z: seen
--full shows the policy, each safety check and each step"""
    )


def test_recoveries_are_one_line_each() -> None:
    running = recovery_pb2.Recovery(
        recovery_id="8e1d",
        instance=at("p"),
        state=recovery_pb2.Recovery.STATE_RUNNING,
        start_time=ago(0),
        cluster_id="id",
    )

    assert (
        text(recoveries_lines([running, RECOVERY]))
        == """
2026-01-31 12:00:00Z  p:3306 -> ?
  running  ...  id  8e1d
2026-01-31 11:59:59Z  failover p:3306 -> r1:3306
  partly-succeeded (1 replica left behind)  500 ms  loss none, proven  orders
    7d0c"""
    )


@pytest.mark.parametrize(
    ("kind", "description"),
    [
        (recovery_pb2.RECOVERY_KIND_SWITCHOVER, "switchover p:3306 -> r:3306"),
        (recovery_pb2.RECOVERY_KIND_REJOIN, "rejoin p:3306 below r:3306"),
        (recovery_pb2.RECOVERY_KIND_FENCE, "fence p:3306 (make it read-only)"),
        (recovery_pb2.RECOVERY_KIND_DEAD_INTERMEDIATE, "move the replicas of p:3306 below r:3306"),
    ],
)
def test_kinds_of_recoveries_do_not_look_alike(kind: recovery_pb2.RecoveryKind.ValueType, description: str) -> None:
    recovery = recovery_pb2.Recovery(kind=kind, instance=at("p"), successor=at("r"), cluster_alias="gone:3306")
    shown = text(recoveries_lines([recovery]))
    assert description in shown
    assert "gone" not in shown, "a cluster that nobody has named is not called by a server that may be dead"


def test_primaries_show_epoch_and_origin() -> None:
    primaries = [
        primary_pb2.Primary(alias="a", endpoint=at("p"), epoch=1, publish_time=ago(0)),
        primary_pb2.Primary(
            cluster_id="id",
            endpoint=at("r1"),
            epoch=2,
            recovery_id="7d0c",
            former=[primary_pb2.FormerPrimary(endpoint=at("p"))],
        ),
    ]

    assert (
        text(primaries_lines(primaries))
        == """
a   p:3306   epoch 1  2026-01-31 12:00:00.000Z  discovered
id  r1:3306  epoch 2  -                         recovery 7d0c, formerly p:3306"""
    )


SERVING = dict.fromkeys(("discovery", "analysis", "recovery", "consensus"), "serving")
LEADER = consensus_pb2.Member(member_id=1, name="node1")


def group(number: int, role: consensus_pb2.Role.ValueType, **fields: object) -> consensus_pb2.GetStatusResponse:
    """Return the status of a healthy member."""
    status = consensus_pb2.GetStatusResponse(
        member=consensus_pb2.Member(member_id=number, name=f"node{number}"),
        role=role,
        term=4,
        leader=LEADER,
        commit_index=90,
        applied_index=90,
        members=[consensus_pb2.Member(kind=consensus_pb2.MEMBER_KIND_VOTER)] * 3,
        quorum_have=2,
        quorum_need=2,
        state_digest="aa",
    )
    status.MergeFrom(consensus_pb2.GetStatusResponse(**fields))  # type: ignore[arg-type]
    return status


def test_status_is_a_line_a_node_then_what_is_wrong() -> None:
    nodes = [
        NodeStatus("h:1", group(1, consensus_pb2.ROLE_LEADER, leader_lease_valid_for=milliseconds(900)), "", SERVING),
        NodeStatus("h:2", group(2, consensus_pb2.ROLE_FOLLOWER), "", {**SERVING, "analysis": "not serving"}),
        NodeStatus("h:3", None, "consensus at h:3: does not respond", {"discovery": "unreachable"}),
    ]
    blocked = [
        recovery_pb2.BlockedFinding(
            instance=at("p"),
            orchestrator_code="DeadMaster",
            blocker=recovery_pb2.BLOCKER_POLICY,
            reason="policy is observe; set it to act",
            since_time=ago(60),
        )
    ]

    assert (
        text([*nodes_lines(nodes), *blockers_lines(blocked, NOW)])
        == """
node1  h:1          leads          term 4  lease 900 ms  2 of 3 voters  log 90/90  all serving
node2  h:2          follows node1  term 4  -             has quorum     log 90/90  analysis not serving
h:3    unreachable  consensus at h:3: does not respond  discovery unreachable
dead-primary p:3306 blocked for 1m00s: POLICY
  policy is observe; set it to act"""
    )


def test_group_without_a_leader_is_not_healthy() -> None:
    status = group(2, consensus_pb2.ROLE_FOLLOWER, blockers=[consensus_pb2.BLOCKER_NO_QUORUM], quorum_have=0)
    status.ClearField("leader")
    node = NodeStatus("h:2", status, "", SERVING)

    shown = text(nodes_lines([node]))

    assert not node.is_ready
    assert "no leader" in shown
    assert "NO_QUORUM on h:2: only a minority of the voting nodes is in contact" in shown


def test_unknown_blockers_are_said_to_be_unknown() -> None:
    assert "unknown" in text(blockers_lines(None, NOW))


def test_explanation_is_a_tree_of_rules_and_conditions() -> None:
    explanation = analysis_pb2.Explanation(
        instance=at("p"),
        finding=DEAD,
        rules=[
            analysis_pb2.RuleTrace(
                number=1,
                kind=analysis_pb2.FINDING_KIND_DEAD_PRIMARY_WITHOUT_REPLICAS,
                conditions=[
                    analysis_pb2.ConditionTrace(text="it does not respond", seen="cut", holds=True),
                    analysis_pb2.ConditionTrace(text="it has no replicas", seen="3 replicas"),
                ],
            ),
            analysis_pb2.RuleTrace(
                number=2,
                kind=analysis_pb2.FINDING_KIND_DEAD_PRIMARY,
                conditions=[analysis_pb2.ConditionTrace(text="no replica replicates", seen="0 of 3", holds=True)],
                holds=True,
                decides=True,
            ),
        ],
    )

    assert (
        text(explain_lines([explanation], [], NOW))
        == """
p:3306: dead-primary
├─ The primary does not respond and no replica hears from it.
├─ 3 replicas, 3 responding, 0 replicating, 3 cannot connect to the source, 1 lagging
├─ rules: dead-primary: decided by rule 2
│  ├─ 1 dead-primary-without-replicas: does not apply
│  │  └─ - it has no replicas: 3 replicas
│  └─ 2 dead-primary: decides
│     └─ + no replica replicates: 0 of 3
└─ blockers: none"""
    )


def test_explanation_of_a_healthy_instance_has_no_alarm() -> None:
    healthy = analysis_pb2.Explanation(
        instance=at("p"), finding=analysis_pb2.Finding(kind=analysis_pb2.FINDING_KIND_NO_PROBLEM)
    )

    assert text(explain_lines([healthy], [], NOW)).splitlines()[1] == "p:3306: no problem"


def test_a_finding_beyond_the_decision_table_has_a_severity_a_cause_and_what_fixes_it() -> None:
    finding = analysis_pb2.Finding(
        kind=analysis_pb2.FINDING_KIND_REPLICA_BROKEN,
        cluster_alias="orders",
        instance=at("p"),
        severity=analysis_pb2.SEVERITY_WARNING,
        description="error 1062",
        advice=manual("skip it"),
        detect_time=ago(60),
    )
    shown = """
WARNING replica-broken p:3306 for 1m00s  cluster orders
  error 1062
  To do: skip it"""
    assert text(findings_lines([finding], timedelta(), NOW)) == shown
    finding.pending = True
    assert "may be temporary" in text(findings_lines([finding], timedelta(), NOW))


@pytest.mark.parametrize(
    ("fields", "alarm"),
    [
        pytest.param({}, True, id="earlier-version"),
        pytest.param({"severity": analysis_pb2.SEVERITY_WARNING}, True, id="warning"),
        pytest.param({"severity": analysis_pb2.SEVERITY_INFO}, False, id="information"),
        pytest.param({"severity": analysis_pb2.SEVERITY_CRITICAL, "pending": True}, False, id="may-pass"),
        pytest.param({"severity": analysis_pb2.SEVERITY_WARNING, "skippable": True}, False, id="in-downtime"),
        pytest.param({"severity": analysis_pb2.SEVERITY_CRITICAL, "skippable": True}, True, id="an-outage-in-downtime"),
    ],
)
def test_what_a_monitor_alarms_for(fields: dict[str, Any], alarm: bool) -> None:
    assert is_alarm(analysis_pb2.Finding(**fields)) is alarm


def broken_cluster(name: str) -> health_pb2.ClusterHealth:
    cluster = health_pb2.ClusterHealth(
        name=name, primary=at("p"), verdict=health_pb2.VERDICT_WARNING, cause=Condition.TYPE_REPLICATING
    )
    add = partial(cluster.conditions.add, status=Condition.STATUS_FALSE, transition_time=ago(60))
    add(type=Condition.TYPE_WRITABLE, status=Condition.STATUS_TRUE, evidence="p commits")
    add(type=Condition.TYPE_REPLICATING, reason="replica-broken", evidence="r has stopped", advice=manual("start it"))
    add(type=Condition.TYPE_FAILOVER_READY, reason="policy", evidence="it only advises", accepted="by ada")
    cluster.story.MergeFrom(
        health_pb2.Story(
            now="writes work.",
            why=["r has stopped.", "s is down."],
            action="start it",
            advice=advice_to_proto(by_hand("start it", "wait")),
            earlier="failed over 2 min ago.",
        )
    )
    return cluster


def test_status_of_a_cluster_has_its_own_verdict_and_with_full_every_condition() -> None:
    fleet = health_pb2.FleetHealth(verdict=health_pb2.VERDICT_CRITICAL, summary="another cluster")
    response = health_pb2.GetHealthResponse(fleet=fleet, clusters=[broken_cluster("shop")])
    assert (
        text(health_lines(response, NOW, of_cluster=True, full=True))
        == """
WARNING: shop: writes work. r has stopped.
  s is down.
  To do: start it
  Or: wait
  Earlier: failed over 2 min ago.
  Writable       true   1m00s  p commits
  Replicating    false  1m00s  replica-broken: r has stopped
                               fix: start it
  FailoverReady  false  1m00s  policy: it only advises
                               accepted: by ada"""
    )


def test_status_lists_only_the_agents_with_a_problem_unless_it_is_full() -> None:
    response = health_pb2.GetHealthResponse(clusters=[broken_cluster("shop")])
    cluster, plain_count = response.clusters[0], len(health_lines(response, NOW))
    cluster.agents_summary = "can fence the primary in a failover, if its host is up, and fetch its binary log"
    for host in ("db1", "db2", "db3"):
        cluster.agents[at(host)].CopyFrom(health_pb2.AgentReport(process="7", running=True, free_percent={"/": 50}))
    assert len(health_lines(response, NOW)) == plain_count, "the summary would distract from the alarm"
    assert text(health_lines(response, NOW, full=True)).count("50 % of its disk free") == 3

    cluster.agents[at("db2")].silent = True
    cluster.agents[at("db3")].problems.append("cannot close the port")
    assert [host in text(health_lines(response, NOW)) for host in ("db1", "db2", "db3")] == [False, True, True]


@pytest.mark.parametrize(
    ("hosts", "short"),
    [(("db1.fra.example.net", "db2.bra.example.net"), "db1.fra"), (("10.1.0.7", "10.2.0.7"), "10.1.0.7")],
)
def test_status_omits_the_common_domain_except_in_commands(hosts: tuple[str, str], short: str) -> None:
    story = health_pb2.Story(now=f"writes work on {hosts[0]}.", why=["Closed.", f"`primacy drain {hosts[0]}:3306`"])
    cluster = health_pb2.ClusterHealth(name="shop", verdict=health_pb2.VERDICT_HEALTHY, story=story)
    for host in hosts:
        cluster.members.add(endpoint=f"{host}:3306")
    shown = text(health_lines(health_pb2.GetHealthResponse(clusters=[cluster]), NOW)).splitlines()
    assert shown[-2:] == [f"shop: writes work on {short}. Closed.", f"  `primacy drain {hosts[0]}:3306`"]


def test_status_of_a_thousand_clusters_names_each_troubled_one_with_the_worst_first() -> None:
    response = health_pb2.GetHealthResponse(clusters=[broken_cluster(f"c{number}") for number in range(1000)])
    response.clusters[700].verdict = health_pb2.VERDICT_CRITICAL
    response.clusters[5].verdict = health_pb2.VERDICT_HEALTHY
    lines = [plain(line) for line in health_lines(response, NOW)]
    assert lines[0] == "CRITICAL  c700  writes work. r has stopped."
    assert {line.split()[1] for line in lines[:999]} == {f"c{number}" for number in range(1000)} - {"c5"}
    assert len(lines[999:]) < 25
    assert lines[1001].startswith("CRITICAL: c700: ")
    assert lines[-1].startswith("1000 clusters: 1 critical, 998 warning, 1 healthy")


@pytest.mark.parametrize(("poll_ms", "is_behind"), [(5500, False), (12_000, True)])
def test_a_node_that_is_behind_with_its_probes_is_named(poll_ms: int, is_behind: bool) -> None:
    probes = discovery_pb2.GetDiscoveryStatusResponse(poll=milliseconds(poll_ms), poll_setting=milliseconds(5000))
    assert ("h:1 is behind" in text(nodes_lines([NodeStatus("h:1", None, "", SERVING, probes)]))) is is_behind


def test_ignored_endpoints_are_counted_and_listed() -> None:
    refused = [discovery_pb2.RefusedEndpoint(endpoint=at(f"h{number}"), reason="why") for number in range(52)]
    probes = discovery_pb2.GetDiscoveryStatusResponse(refused=refused)
    shown = text(nodes_lines([NodeStatus("h:1", None, "", SERVING, probes)])).splitlines()
    assert shown[2].split() == ["ignored", "h0:3306", "why"]
    assert (len(shown), shown[-1]) == (53, "and 2 more: --output json has them all")


def test_changes_are_told_with_how_long_the_finding_before_held() -> None:
    change = analysis_pb2.FindingChange(
        instance=at("p"),
        before=analysis_pb2.FINDING_KIND_NO_PROBLEM,
        after=analysis_pb2.FINDING_KIND_DEAD_PRIMARY,
        change_time=ago(0),
        lasted=milliseconds(4200),
    )
    assert text([change_line(change)]).endswith("  p:3306  no-problem -> dead-primary  after 4.20 s")
    assert text(history_lines({"finding_changes": []}, 10, 3, {})) == "\nnothing is recorded that matches"


def test_a_finding_has_its_code_and_its_marks() -> None:
    finding = analysis_pb2.Finding(
        instance=at("p"),
        kind=analysis_pb2.FINDING_KIND_DEAD_PRIMARY,
        replicas_downtimed=True,
        severity=analysis_pb2.SEVERITY_CRITICAL,
    )
    head, marks = text(findings_lines([finding], timedelta(seconds=1), NOW)).splitlines()[1:3]
    assert head.startswith("CRITICAL dead-primary p:3306")
    assert "all replicas in downtime" in marks


def test_an_explanation_shows_what_was_seen_by_whom_every_gate_and_what_lifts_a_blocker() -> None:
    explanation = analysis_pb2.Explanation(
        instance=at("p"),
        finding=analysis_pb2.Finding(
            kind=analysis_pb2.FINDING_KIND_DEAD_PRIMARY,
            observers=[
                analysis_pb2.ObserverVerdict(node="node1", standing=analysis_pb2.ObserverVerdict.STANDING_AGREES),
                analysis_pb2.ObserverVerdict(
                    node="node2",
                    standing=analysis_pb2.ObserverVerdict.STANDING_DIFFERS,
                    orchestrator_code="UnreachableMaster",
                ),
            ],
        ),
        witnesses=[
            analysis_pb2.Witness(instance=at("p"), valid=True, age=milliseconds(20), seen="it responds"),
            analysis_pb2.Witness(instance=at("r"), seen="lag not known (limit 10 s)"),
        ],
        suppressions=[analysis_pb2.Suppression(name="downtime", reason="it is in downtime", advice=manual("its end"))],
    )
    blocked = recovery_pb2.BlockedFinding(
        instance=at("p"),
        blocker=recovery_pb2.BLOCKER_DOWNTIME,
        reason="it is in downtime",
        advice=manual("its end"),
        since_time=ago(2),
        until_time=ago(-60),
        by="ada",
        gates=[
            recovery_pb2.GateState(name="lease", description="node1 leads", open=True),
            recovery_pb2.GateState(name="downtime", description="it is in downtime", advice=manual("its end")),
        ],
    )
    elsewhere = recovery_pb2.BlockedFinding(instance=at("r"), blocker=recovery_pb2.BLOCKER_POLICY)
    assert (
        text(explain_lines([explanation], [elsewhere, blocked], NOW))
        == """
p:3306: dead-primary
├─ 0 replicas, 0 responding, 0 replicating, 0 cannot connect to the source
├─ seen
│  ├─ p:3306: valid, read 20 ms ago; it responds
│  └─ r:3306: not valid, never read; lag not known (limit 10 s)
├─ nodes
│  ├─ node1: agrees
│  └─ node2: differs, its finding is unreachable-primary
├─ rules: not evaluated, because the instance has no known replicas
├─ suppressed
│  └─ downtime: it is in downtime
│     └─ to unblock: its end
└─ blockers: DOWNTIME
   └─ DOWNTIME for 2.00 s
      ├─ it is in downtime
      ├─ until 2026-01-31 12:01:00.000Z, by ada
      ├─ To do: its end
      └─ safety checks (gates): closed: downtime
         ├─ lease: open, node1 leads
         └─ downtime: closed, it is in downtime
            └─ to open it: its end"""
    )
    assert (
        text(conclusion_lines([explanation], [elsewhere, blocked], NOW))
        == """
p:3306: dead-primary
  Blocked for 2.00 s (DOWNTIME): it is in downtime
  To do: its end
  Last reading: it responds
--full shows each probe result, detection rule and safety check"""
    )
    assert text(explain_lines([explanation], None, NOW)).endswith(
        "\n└─ blockers: not known, because no recovery service responds"
    )


def test_a_finding_without_a_recovery_says_what_leads_out_of_it() -> None:
    alone = analysis_pb2.Finding(
        instance=at("p"), kind=analysis_pb2.FINDING_KIND_PRIMARY_SINGLE_REPLICA_DEAD, advice=manual("a person")
    )
    assert text(findings_lines([alone], timedelta(seconds=1), NOW)).endswith("\n  To do: a person")
    blocked = recovery_pb2.BlockedFinding(instance=at("p"), advice=manual("its end"))
    shown = text(findings_lines([alone], timedelta(seconds=1), NOW, [blocked]))
    assert "its end" in shown, "recovery knows more about it"
    assert "a person" not in shown


def test_a_finding_without_a_recovery_names_what_keeps_it_from_one() -> None:
    explanation = analysis_pb2.Explanation(
        instance=at("p"),
        finding=analysis_pb2.Finding(kind=analysis_pb2.FINDING_KIND_PRIMARY_SINGLE_REPLICA_DEAD),
        suppressions=[
            analysis_pb2.Suppression(
                name="recovery", reason="primacy does not repair this by itself", advice=manual("a person")
            )
        ],
    )
    assert text(explain_lines([explanation], [], NOW)).endswith(
        """
└─ suppressed
   └─ recovery: primacy does not repair this by itself
      └─ to unblock: a person"""
    )


def test_blocker_says_since_when_until_when_by_whom_and_what_lifts_it() -> None:
    entry = recovery_pb2.BlockedFinding(
        instance=at("p"),
        orchestrator_code="DeadMaster",
        blocker=recovery_pb2.BLOCKER_DOWNTIME,
        reason="p:3306 is in downtime",
        advice=manual("`primacy server downtime end p:3306`"),
        since_time=ago(2),
        until_time=ago(-60),
        by="ada",
    )
    told = """
dead-primary p:3306 blocked for 2.00 s: DOWNTIME
  p:3306 is in downtime
  until 2026-01-31 12:01:00.000Z, by ada
  To do: `primacy server downtime end p:3306`"""
    assert text(blockers_lines([entry], NOW)) == told
    assert text(findings_lines([DEAD], timedelta(0), NOW, [entry])).endswith(
        "\n  Blocked for 2.00 s (DOWNTIME): p:3306 is in downtime\n  To do: `primacy server downtime end p:3306`"
    )
    assert "unknown" in text(findings_lines([DEAD], timedelta(0), NOW, None))


def test_standing_says_what_holds_and_who_says_so() -> None:
    written = registry_pb2.Written(owner="ada", reason="careful")
    standing = policy_pb2.GetPolicyResponse(
        effective=registry_pb2.Policy(
            mode=registry_pb2.Policy.MODE_ADVISE,
            loss_rule=registry_pb2.Policy.LOSS_RULE_BOUNDED,
            max_lost_transactions=5,
            block_period=milliseconds(3_600_000),
        ),
        sources={
            "mode": policy_pb2.PolicySource(fleet=True, written=written),
            "loss_rule": policy_pb2.PolicySource(cluster_id="c1", written=written),
        },
        recoveries_off_by=written,
        brake=policy_pb2.FleetBrake(count=10, period=milliseconds(600_000), paused_until_time=ago(-60)),
    )
    lines = [" ".join(row.split()) for row in text(standing_lines(standing)).strip().splitlines()]
    assert lines[:4] == [
        "mode advise policy of the fleet, by ada: careful",
        "durability not set default",
        "degrade-after not set default",
        "loss bounded policy of cluster c1, by ada: careful",
    ]
    assert {"observers not set default", "block-period 1 h default"} <= set(lines)
    assert lines[-2:] == [
        "automatic recoveries are off in the fleet, by ada: careful",
        "circuit breaker: after 10 automatic promotions within 10m00s, further ones pause;"
        " paused until 2026-01-31 12:01:00.000Z",
    ]


def test_preflight_names_what_fixes_and_what_is_not_known() -> None:
    found = analysis_pb2.PreflightResponse(
        advice=[
            analysis_pb2.PreflightAdvice(
                severity=analysis_pb2.ADVICE_SEVERITY_WARNING,
                instance=at("p"),
                check="sync_binlog",
                problem="sync_binlog = 0",
                reason="its binary log may lack transactions",
                statements=["SET GLOBAL sync_binlog = 1"],
                remedy="also in the option file",
            )
        ],
        undecided=[
            analysis_pb2.UndecidedCheck(
                severity=analysis_pb2.ADVICE_SEVERITY_CRITICAL, instance=at("r"), check="log_bin", reason="not read"
            )
        ],
        unread=[at("q")],
        read=[at("p"), at("r")],
        check_count=42,
    )
    assert (
        text(preflight_lines(found))
        == """
risk   p:3306  sync_binlog: sync_binlog = 0
       its binary log may lack transactions
       SET GLOBAL sync_binlog = 1;
       to do: also in the option file
?      r:3306  log_bin: could not be checked (worst case: breaks): not read
unread q:3306  no data
42 checks on 2 servers: 0 would break a failover, 1 could lose data or delay it, 0 notes, 1 not checked; \
servers not read: 1"""
    )


def test_preflight_shows_each_finding_and_each_fix_once() -> None:
    report = analysis_pb2.PreflightResponse(read=[at("p"), at("a"), at("b")], check_count=42)
    risk, note = analysis_pb2.ADVICE_SEVERITY_WARNING, analysis_pb2.ADVICE_SEVERITY_NOTE
    for severity, hosts, check, problem, statement in (
        (risk, "pab", "sync-binlog", "0", "SET sync_binlog = 1"),
        (risk, "ab", "heartbeat", "30 s", "CHANGE timers"),
        (risk, "a", "retry", "60 s", "CHANGE timers"),
        (risk, "b", "retry", "90 s", "CHANGE timers"),
        (note, "ab", "workers", "0", "SET workers = 4"),
    ):
        finding = {"severity": severity, "check": check, "problem": problem, "reason": f"effect of {check}"}
        for host in hosts:
            report.advice.add(**finding, instance=at(host), statements=[statement])
    report.advice.sort(key=lambda advice: (-advice.severity, advice.instance))

    assert (
        text(preflight_lines(report))
        == """
risk   all 3 servers  sync-binlog: 0
       effect of sync-binlog
       SET sync_binlog = 1;
risk   a:3306, b:3306  heartbeat: 30 s
       effect of heartbeat
risk   a:3306  retry: 60 s
risk   b:3306  retry: 90 s
       effect of retry
       CHANGE timers;
note   a:3306, b:3306  workers: 0
42 checks on 3 servers: 0 would break a failover, 3 could lose data or delay it, 1 note, 0 not checked
--full explains the notes"""
    )
    assert "effect of workers\n       SET workers = 4;" in text(preflight_lines(report, full=True))


@pytest.mark.parametrize(
    ("found", "breaks"),
    [
        pytest.param(analysis_pb2.PreflightResponse(read=[at("p")]), False, id="nothing wrong"),
        pytest.param(analysis_pb2.PreflightResponse(), True, id="nothing read"),
        pytest.param(analysis_pb2.PreflightResponse(read=[at("p")], unread=[at("r")]), True, id="one not read"),
        pytest.param(
            analysis_pb2.PreflightResponse(
                read=[at("p")],
                undecided=[analysis_pb2.UndecidedCheck(severity=analysis_pb2.ADVICE_SEVERITY_CRITICAL)],
            ),
            True,
            id="what may break it is not known",
        ),
        pytest.param(
            analysis_pb2.PreflightResponse(
                read=[at("p")], advice=[analysis_pb2.PreflightAdvice(severity=analysis_pb2.ADVICE_SEVERITY_WARNING)]
            ),
            False,
            id="slow",
        ),
    ],
)
def test_preflight_would_break(found: analysis_pb2.PreflightResponse, *, breaks: bool) -> None:
    assert would_break(found) is breaks
