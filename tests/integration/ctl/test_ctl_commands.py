"""The command line as a process against real gRPC servers: answers, exit codes, errors."""

import asyncio
import json
import re
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from primacy.analysis.v1 import analysis_pb2
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import audit_pb2, consensus_pb2, primary_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import cluster_pb2, health_pb2, incident_pb2, policy_pb2, recovery_pb2
from primacy.topology.v1 import topology_pb2

from lab.eventually import eventually
from lab.nodes.command_line import Done, primacy
from lab.nodes.suite import free_base_port
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.errors import ClusterUnknown, InstanceUnknown, InvalidField, NoLeader, NotLeader
from tests.integration.ctl.ctl_world import SILENCE, FakeNode, running
from tests.support.incidents import INCIDENT_ID, offline_mode, respond_with

P = "p:3306"
R = "r:3306"
NO_PROBLEM = analysis_pb2.Finding(kind=analysis_pb2.FINDING_KIND_NO_PROBLEM)
OLD = analysis_pb2.ListFindingsResponse(staleness=Duration(seconds=60))
RECOVERY_ID = "5e7c9a52-7c5e-4a53-8a0e-111111111111"


def member(node: NodeAddress, number: int) -> consensus_pb2.Member:
    """Return a member as the group describes it."""
    return consensus_pb2.Member(
        member_id=number,
        name=f"node{number}",
        api_endpoint=node.endpoint(Service.CONSENSUS),
        recovery_endpoint=node.endpoint(Service.RECOVERY),
    )


def group(me: NodeAddress, *nodes: NodeAddress) -> consensus_pb2.GetStatusResponse:
    """Return the status of a member of a healthy group led by its first node."""
    members = [member(node, number) for number, node in enumerate(nodes, start=1)]
    return consensus_pb2.GetStatusResponse(
        member=members[nodes.index(me)],
        role=consensus_pb2.ROLE_LEADER if me == nodes[0] else consensus_pb2.ROLE_FOLLOWER,
        term=1,
        applied_index=1,
        leader=members[0],
        peers=[consensus_pb2.PeerStatus(member=peer) for peer in members],
        quorum_have=2,
        quorum_need=2,
    )


def health(verdict: health_pb2.Verdict.ValueType, **fields: Any) -> health_pb2.GetHealthResponse:
    quorum = analysis_pb2.Condition(type=Condition.TYPE_QUORUM, status=Condition.STATUS_TRUE)
    return health_pb2.GetHealthResponse(fleet=health_pb2.FleetHealth(verdict=verdict, conditions=[quorum]), **fields)


@asynccontextmanager
async def one_node(**answers: Any) -> AsyncIterator[FakeNode]:
    """Run a node that leads its own group."""
    node = NodeAddress("127.0.0.1", free_base_port(2))
    defaults = {
        "GetStatus": group(node, node),
        "ListBlockers": recovery_pb2.ListBlockersResponse(),
        "ListFindings": analysis_pb2.ListFindingsResponse(staleness=Duration()),
        "ListAuditRecords": audit_pb2.ListAuditRecordsResponse(),
        "ListIncidents": incident_pb2.ListIncidentsResponse(),
        "ListClusters": discovery_pb2.ListClustersResponse(),
        "GetPolicy": policy_pb2.GetPolicyResponse(recoveries_on=True),
        "GetHealth": health(health_pb2.VERDICT_HEALTHY),
    }
    async with running(FakeNode(node, {**defaults, **answers})) as fake:
        yield fake


async def ask(fake: FakeNode, *arguments: str) -> Done:
    """Run a command against one node."""
    return await primacy(*arguments, "--nodes", str(fake.node))


def recovery(state: recovery_pb2.Recovery.State.ValueType) -> recovery_pb2.Recovery:
    """Return a recovery in a state."""
    return recovery_pb2.Recovery(recovery_id=RECOVERY_ID, instance=P, successor=R, state=state)


async def test_topology_draws_the_tree_speaks_json_and_configures_haproxy() -> None:
    snapshot = topology_pb2.TopologySnapshot(
        clusters=[topology_pb2.Cluster(cluster_id="id", alias="orders", primary=P, epoch=2)],
        instances=[
            topology_pb2.Instance(endpoint=P, cluster_id="id"),
            topology_pb2.Instance(endpoint=R, cluster_id="id", channels=[topology_pb2.ReplicationChannel(source=P)]),
        ],
    )
    async with one_node(GetTopology=discovery_pb2.GetTopologyResponse(snapshot=snapshot)) as node:
        text = await ask(node, "topology", "orders")
        value = await ask(node, "topology", "--output", "json")
        haproxy = await ask(node, "router", "haproxy", "orders")

    assert "server p:3306 p:3306\n    server r:3306 r:3306\n" in haproxy.out
    assert f"server node1 {node.node.endpoint(Service.GATEWAY)}\n" in haproxy.out
    assert text.code == 0
    assert text.out.startswith("cluster orders: primary p:3306, epoch 2")
    assert "└─ r:3306 - unchecked ? ? - ?" in " ".join(text.out.split())
    assert "\x1b" not in text.out
    assert node.asked[0][1].cluster == "orders"
    assert json.loads(value.out)["instances"][0]["endpoint"] == "p:3306"
    assert len(value.out.splitlines()) == 1


async def test_preflight_tells_by_its_code_whether_a_failover_would_break() -> None:
    def answer(severity: analysis_pb2.AdviceSeverity.ValueType) -> analysis_pb2.PreflightResponse:
        advice = analysis_pb2.PreflightAdvice(severity=severity, instance=P, check="log_bin", problem="log_bin = OFF")
        return analysis_pb2.PreflightResponse(advice=[advice], read=[P, R], check_count=40)

    async with one_node(Preflight=answer(analysis_pb2.ADVICE_SEVERITY_CRITICAL)) as node:
        node.answers["GetHealth"] = health_pb2.GetHealthResponse()
        broken = await ask(node, "preflight", "orders")
        node.answers["Preflight"] = answer(analysis_pb2.ADVICE_SEVERITY_WARNING)
        slow = await ask(node, "preflight", "orders", "--output", "json")

    assert (broken.code, slow.code) == (5, 0)
    assert broken.out.startswith("breaks p:3306  log_bin: log_bin = OFF")
    assert json.loads(slow.out)["advice"][0]["check"] == "log_bin"
    assert node.asked[0][1].cluster == "orders"


async def test_preflight_of_a_fleet_shows_its_progress_between_pages() -> None:
    pages = {"": {"read": [P, R], "next_page_token": "more"}, "more": {"read": ["x:3306"]}}
    async with one_node(
        Preflight=lambda request: analysis_pb2.PreflightResponse(**pages[request.page_token]),
        GetHealth=health_pb2.GetHealthResponse(),
    ) as node:
        done = await ask(node, "preflight", "--output", "json")

    assert json.loads(done.out)["read"] == [P, R, "x:3306"]
    assert done.err == "primacy: 2 servers are checked; reading further clusters\n"


async def test_hosts_are_listed_asked_for_and_cleared() -> None:
    refused = discovery_pb2.HostName(host="db1", addresses=["10.0.0.1"], canonical_name="db1", refused="parking")
    async with one_node(
        ListNames=discovery_pb2.ListNamesResponse(names=[refused]),
        ClearNames=discovery_pb2.ClearNamesResponse(cleared_count=2),
        Resolve=discovery_pb2.ResolveResponse(endpoint=P, addresses=["10.0.0.1"], connected=False, error="refused"),
    ) as node:
        listed = await ask(node, "node", "dns", "list")
        resolved = await ask(node, "node", "dns", "resolve", "p")
        cleared = await ask(node, "node", "dns", "clear", "db1", "--output", "json")
    assert (listed.code, resolved.code, cleared.code) == (0, 5, 0)
    assert listed.out.startswith("db1  10.0.0.1  -  until ")
    assert "refused: parking" in listed.out
    assert resolved.out == "p:3306  10.0.0.1  does not accept connections: refused\n"
    assert list(json.loads(cleared.out)["nodes"].values()) == ["2"]


async def test_topology_of_one_cluster_has_its_roles_and_reads_only_its_record() -> None:
    topology, records = discovery_pb2.GetTopologyResponse(), health_pb2.GetHealthResponse()
    topology.snapshot.clusters.add(cluster_id="id", alias="orders", primary=P)
    topology.snapshot.instances.add(endpoint=P, cluster_id="id", role=topology_pb2.ROLE_PRIMARY)
    topology.snapshot.instances.add(endpoint="old:3306", cluster_id="id", role=topology_pb2.ROLE_FENCED)
    record = records.clusters.add(cluster_id="id", pause={"owner": "ann", "reason": "upgrade"})
    fenced = record.members.add(endpoint="old:3306", server_uuid="a", role=topology_pb2.ROLE_FENCED)
    fenced.drift.add(cause=topology_pb2.Drift.CAUSE_REUSED_GTIDS)
    record.members.add(endpoint="gone:3306", server_uuid="b", role=topology_pb2.ROLE_DEPOSED)
    record.standbys.add(name="dr", primary=R, members=[R])
    async with one_node(GetTopology=topology, GetHealth=records) as node:
        done = await ask(node, "topology", "orders")

    assert [line.strip() for line in done.out.splitlines()[4:]] == [
        "role: fenced",
        "paused by ann: upgrade",
        "old:3306 has data drift (its rows may differ from those of other servers),",
        "because a server has lost transactions, and may have given their GTIDs to new",
        "ones",
        "gone:3306 has the role deposed, but is not monitored",
        "standby dr: its primary is r:3306, its lag is not known",
        "members: r:3306",
    ]
    assert node.asked[-1][1].cluster == "id"


async def test_topology_of_a_file_is_drawn_as_a_picture(tmp_path: Path) -> None:
    file = tmp_path / "topology.json"
    file.write_text('{"instances": [{"endpoint": "p"}], "policy": {"prevent_cross_region": true}}')
    done = await primacy("topology", "--snapshot", str(file), "--output", "mermaid")
    file.write_text('{"instances": [{"endpoint": ""}]}')
    refused = await primacy("topology", "--snapshot", str(file))

    assert done.code == 0
    assert 'i0["p:3306<br/>' in done.out
    assert (refused.code, refused.out) == (2, "")
    assert "instances[0].endpoint: '' is not host:port" in refused.err


async def test_watched_topology_is_shown_at_each_change_and_not_when_nothing_changes() -> None:
    quiet = discovery_pb2.WatchTopologyResponse(progress=discovery_pb2.Progress())
    first = discovery_pb2.WatchTopologyResponse(snapshot=topology_pb2.TopologySnapshot())
    answer = discovery_pb2.GetTopologyResponse()
    async with one_node(GetTopology=answer, WatchTopology=[first, quiet, quiet]) as node:
        done = await ask(node, "topology", "--watch")

    assert done.code == 0
    assert done.out.count("there are no instances yet") == 1
    assert "\x1b" not in done.out


@pytest.mark.parametrize(
    ("error", "code", "words"),
    [
        pytest.param(ClusterUnknown("x"), 3, "unknown cluster x", id="not found"),
        pytest.param(InvalidField("cluster", "is too long"), 2, "cluster: is too long", id="invalid argument"),
        pytest.param(NotLeader("node2", ""), 1, "is not the leader", id="refused"),
        pytest.param(NoLeader(), 4, "has no leader", id="unavailable"),
    ],
)
async def test_refusal_is_one_line_and_an_exit_code(error: Exception, code: int, words: str) -> None:
    async with one_node(GetTopology=error) as node:
        done = await ask(node, "topology", "x")

    assert done.code == code
    assert done.out == ""
    assert words in done.err
    assert len(done.err.splitlines()) == 1


async def test_error_inside_a_service_is_told_without_a_traceback() -> None:
    async with one_node() as node:
        done = await ask(node, "topology")  # No answer is set: the servicer raises KeyError.

    assert done.code == 70
    assert done.err.endswith("see the log of that service\n")
    assert "Traceback" not in done.err


async def test_nobody_there_exits_with_4_and_says_what_to_do() -> None:
    done = await primacy("topology", "--nodes", f"127.0.0.1:{free_base_port(2)}")

    assert done.code == 4
    assert "primacy up" in done.err
    assert len(done.err.splitlines()) == 1


async def test_silent_first_node_is_passed_over() -> None:
    async with one_node(ListPrimaries=primary_pb2.ListPrimariesResponse()) as node:
        done = await primacy("cluster", "primaries", "--nodes", f"127.0.0.1:{free_base_port(2)},{node.node}")

    assert done.code == 0
    assert "has not announced a primary" in done.out


async def test_full_status_has_the_findings_of_all_pages() -> None:
    first = analysis_pb2.ListFindingsResponse(
        findings=[analysis_pb2.Finding(instance=P)], next_page_token="2", staleness=Duration()
    )
    second = analysis_pb2.ListFindingsResponse(findings=[analysis_pb2.Finding(instance=R)], staleness=Duration())
    async with one_node(ListFindings=first, ListFindings2=second) as node:
        done = await ask(node, "status", "--full", "-o", "json")

    assert [finding["instance"] for finding in json.loads(done.out)["findings"]] == [P, R]


@pytest.mark.parametrize(("chosen", "code"), [(R, 0), (None, 1)])
async def test_plan_without_a_successor_exits_with_1(chosen: str, code: int) -> None:
    plan = recovery_pb2.Plan(instance=P, successor=chosen)
    published = primary_pb2.GetPrimaryResponse(primary=primary_pb2.Primary(endpoint=P))
    async with one_node(Plan=recovery_pb2.PlanResponse(plan=plan), GetPrimary=published) as node:
        done = await ask(node, "failover", "shop", "--if-failed", "--plan")

    assert done.code == code
    assert node.asked[-1][1].instance == P


async def test_failover_of_a_failed_server_follows_not_leader_to_the_leader() -> None:
    started = recovery_pb2.StartRecoveryResponse(recovery=recovery(recovery_pb2.Recovery.STATE_RUNNING))
    async with one_node(StartRecovery=started) as leader:
        refusal = NotLeader("node1", leader.node.endpoint(Service.RECOVERY))
        async with one_node(StartRecovery=refusal) as follower:
            done = await ask(follower, "failover", "p:3306", "--if-failed", "--request-id", RECOVERY_ID, "--no-wait")

    assert done.code == 0
    assert RECOVERY_ID in done.out
    ((_, request),) = [call for call in leader.asked if call[0] == "StartRecovery"]
    assert request.request_id == RECOVERY_ID
    assert "@" in request.owner


async def test_failover_of_a_failed_server_waits_for_an_election_only_until_its_deadline() -> None:
    async with one_node(StartRecovery=NoLeader()) as node:
        done = await ask(node, "failover", "p:3306", "--if-failed", "--timeout", "600ms")

    assert done.code == 4
    request_ids = [request.request_id for name, request in node.asked if name == "StartRecovery"]
    assert (len(request_ids) > 1, len(set(request_ids))) == (True, 1)
    assert done.err.count("at the moment; trying again") == 1


@pytest.mark.parametrize(
    ("state", "code"),
    [
        pytest.param(recovery_pb2.Recovery.STATE_SUCCEEDED, 0, id="succeeded"),
        pytest.param(recovery_pb2.Recovery.STATE_SUCCEEDED_WITH_LOSSES, 5, id="with losses"),
        pytest.param(recovery_pb2.Recovery.STATE_FAILED, 1, id="failed"),
    ],
)
async def test_failover_of_a_failed_server_waits_for_the_end_and_tells_it(
    state: recovery_pb2.Recovery.State.ValueType, code: int
) -> None:
    running_ = recovery(recovery_pb2.Recovery.STATE_RUNNING)
    messages = [
        recovery_pb2.WatchRecoveryResponse(revision=1, recovery=running_),
        recovery_pb2.WatchRecoveryResponse(revision=1),
        recovery_pb2.WatchRecoveryResponse(revision=2, recovery=recovery(state)),
    ]
    async with one_node(
        StartRecovery=recovery_pb2.StartRecoveryResponse(recovery=running_), WatchRecovery=messages
    ) as node:
        done = await ask(node, "failover", "p:3306", "--if-failed", "--output", "json")

    assert done.code == code
    assert json.loads(done.out)["recovery"]["state"] == recovery_pb2.Recovery.State.Name(state)


async def test_recovery_shows_each_step_once_and_ends_with_a_sentence() -> None:
    step, messages = recovery_pb2.Step, []
    fence = step(number=1, kind=recovery_pb2.STEP_KIND_FENCE, instance=P, state=step.STATE_DONE, outcome="it is down")
    applying = step(number=2, kind=recovery_pb2.STEP_KIND_APPLY, instance=R, state=step.STATE_RUNNING, outcome="7 left")
    applied = step(number=2, kind=applying.kind, instance=R, state=step.STATE_DONE, outcome="applied")
    state = recovery_pb2.Recovery.STATE_RUNNING
    for steps in ([fence], [fence, applying], [fence, applying], [fence, applied]):
        state = recovery_pb2.Recovery.STATE_SUCCEEDED if applied in steps else state
        record = recovery_pb2.Recovery(
            recovery_id=RECOVERY_ID,
            kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
            state=state,
            instance=P,
            successor=R,
            steps=steps,
        )
        messages.append(recovery_pb2.WatchRecoveryResponse(recovery=record))
    started = recovery_pb2.StartRecoveryResponse(recovery=messages[0].recovery)
    async with one_node(StartRecovery=started, WatchRecovery=messages) as node:
        done = await ask(node, "failover", "p:3306", "--if-failed")

    assert done.out.splitlines()[1:5] == [
        "  fence     done    p:3306  it is down",
        "  apply     running r:3306  7 left",
        "  apply     done    r:3306  applied",
        "The failover succeeded: r:3306 is now the primary, in place of p:3306.",
    ]


@pytest.mark.parametrize(
    ("command", "method"),
    [("failover --if-failed", "StartRecovery"), ("server rejoin", "StartRejoin"), ("server rebuild", "StartRebuild")],
)
async def test_recovery_is_requested_for_the_epoch_at_the_start_or_the_given_one(command: str, method: str) -> None:
    started = getattr(recovery_pb2, f"{method}Response")(recovery=recovery(recovery_pb2.Recovery.STATE_RUNNING))
    async with one_node(**{method: started}) as node:
        await ask(node, *command.split(), "p:3306", "--no-wait")
        await ask(node, *command.split(), "p:3306", "--no-wait", "--expect-epoch", "2")

    assert [request.expected_epoch for _, request in node.asked] == [3, 2]


async def test_switchover_and_failover_ask_for_what_was_said_and_tell_the_plan() -> None:
    plan = recovery_pb2.Plan(instance=P, successor=R, impact={"headline": "Replace p with r"})
    switchover = recovery_pb2.StartSwitchoverResponse(plan=plan)
    refused = recovery_pb2.Plan(instance=P, refusal=recovery_pb2.PLAN_REFUSAL_NO_REPLICAS)
    async with one_node(
        StartSwitchover=switchover, StartFailover=recovery_pb2.StartFailoverResponse(plan=refused)
    ) as node:
        shown = await ask(node, "switchover", "shop", "--to", "r:3306", "--no-start", "--reason", "kernel", "--plan")
        other = await ask(node, "failover", "shop", "--catch-up", "3s", "--plan")

    assert (shown.code, other.code) == (0, 1)
    assert "Replace p with r" in shown.out
    (first, second) = [request for name, request in node.asked if name.startswith("Start")]
    assert (first.cluster, first.successor, first.reason) == ("shop", R, "kernel")
    assert first.validate_only
    assert first.HasField("start_replication")
    assert not first.start_replication
    assert second.catch_up_timeout.seconds == 3
    assert not second.successor


@pytest.mark.parametrize(
    ("state", "code"), [(recovery_pb2.Recovery.STATE_CANCELLED, 0), (recovery_pb2.Recovery.STATE_FAILED, 5)]
)
async def test_cancel_waits_for_everything_to_be_put_back(
    state: recovery_pb2.Recovery.State.ValueType, code: int
) -> None:
    running_ = recovery(recovery_pb2.Recovery.STATE_RUNNING)
    messages = [recovery_pb2.WatchRecoveryResponse(revision=2, recovery=recovery(state))]
    answer = recovery_pb2.CancelRecoveryResponse(recovery=running_)
    async with one_node(CancelRecovery=answer, WatchRecovery=messages) as node:
        done = await ask(node, "cancel", RECOVERY_ID, "--reason", "not now")

    assert done.code == code
    assert node.asked[0][1].reason == "not now"


async def test_watching_a_recovery_prints_one_object_a_line() -> None:
    messages = [
        recovery_pb2.WatchRecoveryResponse(recovery=recovery(recovery_pb2.Recovery.STATE_RUNNING)),
        recovery_pb2.WatchRecoveryResponse(recovery=recovery(recovery_pb2.Recovery.STATE_SUCCEEDED)),
    ]
    async with one_node(WatchRecovery=messages) as node:
        done = await ask(node, "history", RECOVERY_ID, "--watch", "-o", "json")

    assert done.code == 0
    assert [json.loads(line)["recoveries"][0]["state"] for line in done.out.splitlines()] == [
        "STATE_RUNNING",
        "STATE_SUCCEEDED",
    ]


async def test_stream_that_ends_before_the_recovery_is_not_success() -> None:
    messages = [recovery_pb2.WatchRecoveryResponse(recovery=recovery(recovery_pb2.Recovery.STATE_RUNNING))]
    async with one_node(WatchRecovery=messages) as node:
        done = await ask(node, "history", RECOVERY_ID, "--watch")

    assert done.code != 0


async def test_history_of_a_cluster_has_its_recoveries_and_calls_on_one_timeline() -> None:
    failover, calls = recovery(recovery_pb2.Recovery.STATE_SUCCEEDED), audit_pb2.ListAuditRecordsResponse()
    failover.start_time.seconds = 2
    for seconds, method, arguments in (
        (5, "OtherCluster", {"cluster": "orders2"}),
        (4, "DryRun", {"cluster": "orders", "validate_only": True}),
        (3, "ByMember", {"instance": P}),
        (1, "ByName", {"cluster": "orders"}),
    ):
        calls.records.add(start_time={"seconds": seconds}, method=method, arguments=json.dumps(arguments))
    async with one_node(
        ListRecoveries=recovery_pb2.ListRecoveriesResponse(recoveries=[failover]),
        ListAuditRecords=calls,
        GetHealth=health(health_pb2.VERDICT_HEALTHY, clusters=[{"name": "orders", "members": [{"endpoint": P}]}]),
    ) as node:
        done = await ask(node, "history", "orders")
        everything = await ask(node, "history", "--cluster", "orders", "--all", "-o", "json")
        node.answers["ListAuditRecords"] = NoLeader()
        partial = await ask(node, "history", "-o", "json")

    assert done.code == 0
    assert re.findall(r"[A-Z][a-z]+[A-Z]\w+|p:3306 -> r:3306", done.out) == ["ByMember", "p:3306 -> r:3306", "ByName"]
    assert [call["method"] for call in json.loads(everything.out)["calls"]] == ["DryRun", "ByMember", "ByName"]
    usual, complete, _ = (request for name, request in node.asked if name == "ListRecoveries")
    assert (usual.cluster, complete.cluster, list(complete.kinds)) == ("orders", "orders", [])
    assert (usual.view, complete.view) == (recovery_pb2.RECOVERY_VIEW_BASIC, recovery_pb2.RECOVERY_VIEW_FULL)
    assert recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY in usual.kinds
    assert recovery_pb2.RECOVERY_KIND_RECONCILE not in usual.kinds
    assert (partial.code, list(json.loads(partial.out))) == (4, ["incidents", "recoveries"])
    assert "the list is not complete" in partial.err


async def test_history_lists_incidents_first_and_prints_one_as_markdown() -> None:
    incident, failover = offline_mode(), recovery(recovery_pb2.Recovery.STATE_SUCCEEDED)
    failover.start_time.seconds = incident.end_time.seconds + 60
    async with one_node(
        ListIncidents=incident_pb2.ListIncidentsResponse(incidents=[incident] * 4),
        GetIncident=respond_with(incident),
        ListRecoveries=recovery_pb2.ListRecoveriesResponse(recoveries=[failover]),
    ) as node:
        listed = await ask(node, "history")
        only = await ask(node, "history", "inc-billing", "--incidents", "--since", "2027-01-01", "-o", "json")
        printed = await ask(node, "history", INCIDENT_ID)
        as_json = await ask(node, "history", INCIDENT_ID, "-o", "json")

    assert listed.out.splitlines()[:3] == [
        "Incidents",
        "2027-01-10 23:59:30Z  shop: no writes for 36 s",
        f"  db1 has offline_mode on.  {INCIDENT_ID}",
    ]
    assert listed.out.count(INCIDENT_ID) == 3
    assert "p:3306 -> r:3306" in listed.out.partition("--limit shows older ones")[2]
    assert {kind: len(entries) for kind, entries in json.loads(only.out).items()} == {"incidents": 4}
    request = [request for name, request in node.asked if name == "ListIncidents"][-1]
    assert (request.cluster, request.HasField("since_time")) == ("inc-billing", True)
    assert printed.out == respond_with(incident).post_mortem.markdown
    assert json.loads(as_json.out)["incidents"][0]["entries"][1]["actor"] == "ann"


async def test_first_characters_of_an_id_are_enough() -> None:
    found = recovery(recovery_pb2.Recovery.STATE_SUCCEEDED)
    listed = recovery_pb2.ListRecoveriesResponse(recoveries=[found])
    async with one_node(ListRecoveries=listed, GetRecovery=recovery_pb2.GetRecoveryResponse(recovery=found)) as node:
        shown = await ask(node, "history", RECOVERY_ID[:6])
        unknown = await ask(node, "history", "ffff")
        full = await ask(node, "history", RECOVERY_ID, "--full")

    assert ["fencing token" in done.out for done in (shown, full)] == [False, True]
    assert (shown.code, unknown.code) == (0, 3)
    assert node.asked[1][1].recovery_id == RECOVERY_ID


async def test_watch_of_primaries_passes_over_an_older_epoch() -> None:
    def entry(host: str, epoch: int) -> primary_pb2.WatchPrimariesResponse:
        endpoint = f"{host}:3306"
        return primary_pb2.WatchPrimariesResponse(
            changed=[primary_pb2.Primary(cluster_id="id", endpoint=endpoint, epoch=epoch)]
        )

    async with one_node(WatchPrimaries=[entry("a", 2), entry("stale", 1), entry("b", 3)]) as node:
        done = await ask(node, "cluster", "primaries", "--watch", "-o", "json")

    assert [json.loads(line)["primaries"][0]["endpoint"] for line in done.out.splitlines()] == ["a:3306", "b:3306"]


@pytest.mark.parametrize(
    ("answer", "word", "code"),
    [
        (health(health_pb2.VERDICT_HEALTHY), "healthy", 0),
        (health(health_pb2.VERDICT_PENDING), "PENDING", 5),
        (health(health_pb2.VERDICT_UNKNOWN), "UNKNOWN", 5),
        (health(health_pb2.VERDICT_CRITICAL), "CRITICAL", 5),
        (NoLeader(), "UNKNOWN", 4),
    ],
)
async def test_status_exits_with_0_only_for_a_healthy_verdict(answer: Any, word: str, code: int) -> None:
    async with one_node(GetHealth=answer) as node:
        done = await ask(node, "status")
    assert (done.out.partition(":")[0], done.code) == (word, code)


async def test_status_waits_through_each_obstacle_until_the_verdict_is_healthy() -> None:
    async with one_node(GetHealth=NoLeader()) as node:
        waiting = asyncio.create_task(ask(node, "status", "shop", "--wait", "-o", "json"))
        for answer in (ClusterUnknown("shop"), health(health_pb2.VERDICT_WARNING), health(health_pb2.VERDICT_HEALTHY)):
            await eventually(lambda: node.asked, within=20)
            assert not waiting.done()
            node.answers["GetHealth"] = answer
            node.asked.clear()
        done = await waiting
    assert (json.loads(done.out)["verdict"], done.code) == ("VERDICT_HEALTHY", 0)


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (health_pb2.GetHealthResponse(fleet={"verdict": health_pb2.VERDICT_WARNING, "summary": "db2 is down"}), 5),
        (NoLeader(), 4),
        (ClusterUnknown("shop"), 3),
    ],
)
async def test_status_that_waits_in_vain_has_the_exit_code_of_its_last_result(answer: Any, code: int) -> None:
    async with one_node(GetHealth=answer) as node:
        done = await ask(node, "status", "shop", "--wait", "--wait-timeout=2s")
    assert (done.out.count("waiting: "), done.code) == (1, code)


async def test_status_has_the_clusters_of_all_pages_and_the_group_once() -> None:
    first = health(health_pb2.VERDICT_WARNING, clusters=[{"name": "a"}], next_page_token="2")
    async with one_node(GetHealth=first, GetHealth2=health(first.fleet.verdict, clusters=[{"name": "b"}])) as node:
        value = json.loads((await ask(node, "status", "-o", "json")).out)
    assert (value["verdict"], len(value["clusters"]), len(value["fleet"]["conditions"])) == ("VERDICT_WARNING", 2, 1)


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        pytest.param(analysis_pb2.ListFindingsResponse(staleness=Duration()), "no problems found\nnodes", id="none"),
        pytest.param(analysis_pb2.ListFindingsResponse(), "the age of the probe results is unknown", id="no-evidence"),
        pytest.param(OLD, "the newest probe result is 1m00s old", id="old-evidence"),
        pytest.param(NoLeader(), "findings are unknown", id="analysis-does-not-answer"),
    ],
)
async def test_full_status_tells_whether_findings_have_recent_evidence(answer: Any, words: str) -> None:
    async with one_node(ListFindings=answer) as node:
        assert words in (await ask(node, "status", "--full")).out


async def test_full_status_lists_each_member_once_by_the_name_that_the_group_uses() -> None:
    gone = NodeAddress("127.0.0.1", free_base_port(2))
    async with one_node() as node:
        node.answers["GetStatus"] = group(node.node, node.node, gone)
        done = await primacy("status", "--full", "-o", "json", "--nodes", f"localhost:{node.node.base_port}")

    nodes = json.loads(done.out)["nodes"]
    assert [(entry["node"], "group" in entry) for entry in nodes] == [(str(node.node), True), (str(gone), False)]


@pytest.mark.parametrize("name", ["Failover", "Switchover"])
async def test_promotion_is_requested_for_the_epoch_and_the_target_that_were_shown(name: str) -> None:
    failed = recovery(recovery_pb2.Recovery.STATE_FAILED)
    answer = getattr(recovery_pb2, f"Start{name}Response")(
        plan={"instance": P, "successor": R, "impact": {"headline": "Replace p with r"}}, recovery=failed
    )
    ending = [recovery_pb2.WatchRecoveryResponse(recovery=failed)]
    async with one_node(**{f"Start{name}": answer}, WatchRecovery=ending) as node:
        done = await ask(node, name.lower(), "shop")

    dry_run, request = (request for method, request in node.asked if method == f"Start{name}")
    assert (done.code, done.out.splitlines()[0]) == (1, "Replace p with r")
    assert (dry_run.validate_only, request.validate_only) == (True, False)
    assert (request.expected_epoch, request.expected_successor) == (3, R)


async def test_failed_rejoin_exits_with_1() -> None:
    started = recovery_pb2.StartRejoinResponse(recovery=recovery(recovery_pb2.Recovery.STATE_RUNNING))
    ending = [recovery_pb2.WatchRecoveryResponse(recovery=recovery(recovery_pb2.Recovery.STATE_FAILED))]
    async with one_node(StartRejoin=started, WatchRecovery=ending) as node:
        assert (await ask(node, "server", "rejoin", "p:3306")).code == 1


async def test_discover_shows_the_same_result_once() -> None:
    async with one_node(Discover=discovery_pb2.DiscoverResponse(found=[P, R])) as node:
        done = await ask(node, "discover", P, R)

    assert (done.code, done.out.count("2 instances are now monitored")) == (0, 1)
    assert done.err.count("a round trip for each commit") == 1


async def test_discover_tells_every_member_and_exits_with_5_when_one_did_not_hear() -> None:
    gone = NodeAddress("127.0.0.1", free_base_port(2))
    found = discovery_pb2.DiscoverResponse(found=[P, R], instance=topology_pb2.Instance(endpoint=P))
    async with one_node(Discover=found) as node:
        node.answers["GetStatus"] = group(node.node, node.node, gone)
        done = await ask(node, "discover", "alias:3306")

    assert done.code == 5
    assert "alias:3306 is known as p:3306" in done.out
    assert f"2 instances are now monitored by {node.node}" in done.out
    assert f"{gone}: discovery at {gone}: does not respond" in done.out


async def test_forget_shows_its_effect_and_is_refused_for_an_unknown_server() -> None:
    forgotten = cluster_pb2.Declaration(effects=["p:3306 is no longer monitored"])
    async with one_node(ForgetMembers=cluster_pb2.ForgetMembersResponse(declaration=forgotten)) as node:
        done = await ask(node, "server", "forget", "p:3306")
        node.answers["ForgetMembers"] = InstanceUnknown("p:3306")
        refused = await ask(node, "server", "forget", "p:3306")

    assert (done.code, done.out) == (0, "p:3306 is no longer monitored\n")
    assert (refused.code, refused.out) == (3, "")
    assert "unknown instance p:3306" in refused.err


async def test_explain_takes_host_and_port_for_an_instance_first_then_for_a_cluster() -> None:
    explained = analysis_pb2.ExplainResponse(explanations=[analysis_pb2.Explanation(instance=P, finding=NO_PROBLEM)])
    async with one_node(**{"Explain instance": InstanceUnknown("p:3306"), "Explain cluster": explained}) as node:
        done = await ask(node, "explain", "p:3306")

    assert done.code == 0
    assert "p:3306: no problem" in done.out
    assert [name for name, _ in node.asked if name.startswith("Explain")] == ["Explain instance", "Explain cluster"]


async def test_explain_of_the_unknown_exits_with_3() -> None:
    unknown = {"Explain instance": InstanceUnknown("p:3306"), "Explain cluster": ClusterUnknown("p:3306")}
    async with one_node(**unknown) as node:
        done = await ask(node, "explain", "p:3306")

    assert done.code == 3
    assert "unknown instance p:3306" in done.err


async def test_explain_shows_only_blockers_of_what_it_explains() -> None:
    explained = analysis_pb2.ExplainResponse(explanations=[analysis_pb2.Explanation(instance=P)])
    blocked = recovery_pb2.ListBlockersResponse(
        blocked=[
            recovery_pb2.BlockedFinding(instance=P, blocker=recovery_pb2.BLOCKER_POLICY),
            recovery_pb2.BlockedFinding(instance=R, blocker=recovery_pb2.BLOCKER_DOWNTIME),
        ]
    )
    async with one_node(**{"Explain cluster": explained, "ListBlockers": blocked}) as node:
        done = await ask(node, "explain", "orders")

    assert "POLICY" in done.out
    assert "DOWNTIME" not in done.out


@pytest.mark.parametrize(
    ("service", "options", "code", "words"),
    [
        pytest.param(Service.ANALYSIS, (), 0, "serving", id="serving"),
        pytest.param(Service.GATEWAY, (), 0, "serving", id="gateway"),
        pytest.param(Service.DISCOVERY, (), 4, "unreachable", id="not there"),
        pytest.param(Service.ANALYSIS, ("--name", "primacy.leader"), 3, "does not know this name", id="unknown name"),
        pytest.param(Service.ANALYSIS, ("--output", "json"), 0, '"serving": true', id="json"),
    ],
)
async def test_health_is_an_exit_code(service: Service, options: tuple[str, ...], code: int, words: str) -> None:
    fake = FakeNode(NodeAddress("127.0.0.1", free_base_port(2)), down=frozenset({Service.DISCOVERY}))
    async with running(fake) as node:
        done = await primacy("node", "health", node.node.endpoint(service), *options)

    assert done.code == code
    assert words in done.out
    assert done.err == ""


async def test_blockers_come_from_the_leader_although_members_have_addresses_of_their_own() -> None:
    blocked = recovery_pb2.BlockedFinding(instance=P, orchestrator_code="DeadMaster", reason="policy is observe")
    async with (
        one_node(ListBlockers=recovery_pb2.ListBlockersResponse(blocked=[blocked])) as leader,
        one_node() as follower,
    ):
        elsewhere = NodeAddress("member-1.invalid", 14051)
        for node, role in ((leader, consensus_pb2.ROLE_LEADER), (follower, consensus_pb2.ROLE_FOLLOWER)):
            status = consensus_pb2.GetStatusResponse(role=role, leader=member(elsewhere, 1), applied_index=1)
            status.leader.recovery_endpoint = "other.invalid:1"
            node.answers["GetStatus"] = status
        done = await primacy("status", "--full", "--nodes", f"{follower.node},{leader.node}")

    assert "dead-primary p:3306 blocked" in done.out


async def interrupted(fake: FakeNode, *arguments: str, when: Callable[[], bool]) -> Done:
    """Run a command against one node, and press Ctrl-C at a certain moment."""
    process = await asyncio.create_subprocess_exec(
        # A test run in the background of a shell ignores SIGINT, and its children would too.
        *("env", "--default-signal=INT", sys.executable, "-m", "services.ctl", *arguments, "--nodes", str(fake.node)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    await eventually(when, within=20)
    process.send_signal(signal.SIGINT)
    out, err = await asyncio.wait_for(process.communicate(), 20)
    assert process.returncode is not None
    return Done(process.returncode, out.decode(), err.decode())


async def test_interrupt_ends_a_watch_with_130_and_without_noise() -> None:
    entry = primary_pb2.WatchPrimariesResponse(changed=[primary_pb2.Primary(cluster_id="id", epoch=1)])
    async with one_node(WatchPrimaries=[entry, SILENCE]) as node:
        done = await interrupted(node, "cluster", "primaries", "--watch", when=lambda: bool(node.asked))

    assert (done.code, done.err) == (130, "")


async def test_interrupted_wait_says_that_the_recovery_goes_on() -> None:
    begun = recovery_pb2.StartRecoveryResponse(recovery=recovery(recovery_pb2.Recovery.STATE_RUNNING))
    async with one_node(StartRecovery=begun, WatchRecovery=[SILENCE]) as node:
        done = await interrupted(node, "failover", "p:3306", "--if-failed", when=lambda: len(node.asked) == 2)

    assert done.code == 130
    assert f"recovery {RECOVERY_ID} is still running" in done.err


async def test_reader_that_goes_away_is_no_error() -> None:
    many = [
        primary_pb2.WatchPrimariesResponse(changed=[primary_pb2.Primary(cluster_id="id", epoch=number)])
        for number in range(1, 3000)
    ]
    async with one_node(WatchPrimaries=many) as node:
        process = await asyncio.create_subprocess_shell(
            f"{sys.executable} -m services.ctl cluster primaries --watch --nodes {node.node} | head -1",
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        out, err = await asyncio.wait_for(process.communicate(), 20)

    assert len(out.splitlines()) == 1
    assert err == b""
