"""The analysis process, as its callers meet it: over gRPC, with a discovery service that comes and goes."""

import asyncio
from collections.abc import AsyncIterator
from copy import replace
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_health.v1 import health_pb2
from grpc_status import rpc_status
from primacy.analysis.v1 import analysis_pb2 as pb

from lab.eventually import eventually
from services.shared.runtime.clock import utc_now
from services.shared.runtime.rpc.status import parse_error
from services.shared.topology.convert import key_from_proto
from services.shared.topology.instance import Downtime
from services.shared.topology.key import InstanceKey
from tests.integration.analysis.conftest import Analysis, FakeDiscovery
from tests.unit.analysis.builders import State, a_primary, a_replica, a_topology

SERVICE = "primacy.analysis.v1.AnalysisService"


async def is_serving(analysis: Analysis, service: str = SERVICE) -> bool:
    """Return what health says."""
    check = analysis.channel.unary_unary(
        "/grpc.health.v1.Health/Check",
        request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
        response_deserializer=health_pb2.HealthCheckResponse.FromString,
    )
    answer = await check(health_pb2.HealthCheckRequest(service=service))
    return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)


async def until_listed(analysis: Analysis, *codes: str) -> None:
    """Wait until exactly these findings are listed."""

    async def says_so() -> bool:
        return await listed(analysis) == list(codes)

    await eventually(says_so, within=15, message=f"listed {codes}", retry_on=grpc.aio.AioRpcError)


async def until_serving(analysis: Analysis, *, serving: bool = True) -> None:
    """Wait until health says so."""

    async def says_so() -> bool:
        return await is_serving(analysis) is serving and await is_serving(analysis, "") is serving

    await eventually(says_so, within=15, message=f"serving={serving}")


async def listed(analysis: Analysis) -> list[str]:
    """Return the names of the findings, without the notices that a review of their cluster adds within a second."""
    response = await analysis.stub.ListFindings(pb.ListFindingsRequest(view=pb.FINDING_VIEW_FULL))
    return [finding.orchestrator_code for finding in response.findings if finding.orchestrator_code]


async def test_a_delta_becomes_a_finding_for_watchers(analysis: Analysis, discovery: FakeDiscovery) -> None:
    discovery.snapshot = a_topology(a_primary(), a_replica(1), a_replica(2))
    await eventually(lambda: discovery.streams > 0, within=15)
    discovery.change(a_primary(), a_replica(1), a_replica(2))
    watch = analysis.stub.WatchFindings(pb.WatchFindingsRequest(view=pb.FINDING_VIEW_FULL))
    changes = aiter(watch)
    async with asyncio.timeout(15):
        first = await anext(changes)
    assert (len(first.changed), first.progress) == (0, False)

    discovery.change(a_primary(answers=False), a_replica(1, State.FAILING), a_replica(2, State.FAILING))
    async with asyncio.timeout(15):
        found = [message async for message in _until_change(changes)]
    assert [(finding.kind, finding.actionable) for finding in found[-1].changed] == [
        (pb.FINDING_KIND_DEAD_PRIMARY, True)
    ]
    assert found[-1].revision == first.revision + len(found)
    watch.cancel()


async def _until_change(
    changes: AsyncIterator[pb.WatchFindingsResponse],
) -> AsyncIterator[pb.WatchFindingsResponse]:
    """Yield the messages that are not progress, up to the first with a finding: others have conditions of clusters."""
    async for message in changes:
        if not message.progress:
            yield message
        if message.changed:
            return


async def test_a_lost_discovery_makes_nobody_dead(analysis: Analysis, discovery: FakeDiscovery) -> None:
    discovery.snapshot = a_topology(a_primary(), a_replica(1))
    await until_serving(analysis)
    discovery.change(a_primary(), a_replica(1, State.STOPPED))
    await until_listed(analysis, "MasterSingleReplicaNotReplicating")

    await discovery.stop()
    await until_serving(analysis, serving=False)
    assert await listed(analysis) == ["MasterSingleReplicaNotReplicating"]

    discovery.snapshot = a_topology(a_primary(), a_replica(1))
    await discovery.start()
    await until_serving(analysis)
    assert await listed(analysis) == []


async def test_a_silent_discovery_is_a_lost_one(discovery: FakeDiscovery, tmp_path: Path) -> None:
    analysis = await Analysis.start(tmp_path, discovery.endpoint, DISCOVERY_SILENCE="1s")
    try:
        await until_serving(analysis)
        discovery.silent = True
        await until_serving(analysis, serving=False)
        assert discovery.streams >= 1
    finally:
        await analysis.stop()


async def test_a_primary_only_we_cannot_reach_is_explained(analysis: Analysis, discovery: FakeDiscovery) -> None:
    discovery.snapshot = a_topology(a_primary(answers=False), a_replica(1), a_replica(2))
    await until_serving(analysis)
    await until_listed(analysis, "UnreachableMaster")
    response = await analysis.stub.Explain(pb.ExplainRequest(instance="db0:3306"))
    (explanation,) = response.explanations
    dead = next(rule for rule in explanation.rules if rule.kind == pb.FINDING_KIND_DEAD_PRIMARY)
    assert [condition.seen for condition in dead.conditions if not condition.holds] == [
        "2 of 2 direct replicas replicate"
    ]
    assert [rule.kind for rule in explanation.rules if rule.decides] == [pb.FINDING_KIND_UNREACHABLE_PRIMARY]


async def test_a_structure_warning_is_listed_without_a_finding(analysis: Analysis, discovery: FakeDiscovery) -> None:
    discovery.snapshot = a_topology(a_primary(), a_replica(1), replace(a_replica(2), version="8.0.40"))
    await until_serving(analysis)

    async def informational() -> list[pb.Finding]:
        request = pb.ListFindingsRequest(min_severity=pb.SEVERITY_INFO, view=pb.FINDING_VIEW_FULL)
        response = await analysis.stub.ListFindings(request)
        return list(response.findings)

    (finding,) = await eventually(informational, within=10)
    assert list(finding.orchestrator_warnings) == ["MultipleMajorVersionsLoggingReplicasStructureWarning"]
    (basic,) = (await analysis.stub.ListFindings(pb.ListFindingsRequest(min_severity=pb.SEVERITY_INFO))).findings
    assert basic.description == finding.description
    assert not basic.orchestrator_warnings
    for view, expected in ((pb.FINDING_VIEW_UNSPECIFIED, basic), (pb.FINDING_VIEW_FULL, finding)):
        watch = analysis.stub.WatchFindings(pb.WatchFindingsRequest(view=view))
        (watched,) = (await anext(aiter(watch))).changed
        watch.cancel()
        assert watched.orchestrator_warnings == expected.orchestrator_warnings
    assert not finding.actionable


async def test_what_was_found_before_is_listed(analysis: Analysis, discovery: FakeDiscovery) -> None:
    discovery.snapshot = a_topology(a_primary(), a_replica(1))
    await until_serving(analysis)
    discovery.change(a_primary(), a_replica(1, State.STOPPED))
    await until_listed(analysis, "MasterSingleReplicaNotReplicating")
    response = await analysis.stub.ListChanges(pb.ListChangesRequest(cluster="orders"))
    assert [(each.orchestrator_before, each.orchestrator_after) for each in response.changes] == [
        ("NoProblem", "MasterSingleReplicaNotReplicating")
    ]


async def test_what_was_found_before_outlives_the_process(discovery: FakeDiscovery, tmp_path: Path) -> None:
    discovery.snapshot = a_topology(a_primary(), a_replica(1))

    async def life(wanted: list[str]) -> None:
        analysis = await Analysis.start(tmp_path, discovery.endpoint)
        await until_listed(analysis)
        discovery.change(a_primary(answers=False))
        await until_listed(analysis, "UnreachableMaster")
        discovery.change(a_primary())
        await until_listed(analysis)
        changes = (await analysis.stub.ListChanges(pb.ListChangesRequest())).changes
        assert [change.orchestrator_after for change in changes] == wanted
        assert [change.number for change in changes] == list(range(len(wanted), 0, -1))
        assert await analysis.stop() == 0

    await life(["NoProblem", "UnreachableMaster"])
    await life(["NoProblem", "UnreachableMaster"] * 2)


async def test_what_is_weak_is_listed(analysis: Analysis, discovery: FakeDiscovery) -> None:
    discovery.snapshot = a_topology(a_primary(), a_replica(1), replace(a_replica(2), read_only=False, log_bin=False))
    await until_serving(analysis)

    async def are_listed() -> bool:
        request = pb.ListFindingsRequest(cluster="orders", page_size=1, min_severity=pb.SEVERITY_INFO)
        first = await analysis.stub.ListFindings(request)
        request.page_token = first.next_page_token
        rest = await analysis.stub.ListFindings(request)
        assert [(each.kind, key_from_proto(each.instance).host) for each in (*first.findings, *rest.findings)] == [
            (pb.FINDING_KIND_SEVERAL_WRITABLE, "db2"),
            (pb.FINDING_KIND_REPLICA_UNFIT, "db2"),
        ]
        return True

    await eventually(are_listed, within=10)


async def test_an_explanation_names_what_keeps_a_finding_from_recovery(
    analysis: Analysis, discovery: FakeDiscovery
) -> None:
    hidden = replace(a_primary(answers=False), downtime=Downtime("ops", "a new disk", utc_now() + timedelta(hours=1)))
    discovery.snapshot = a_topology(hidden, a_replica(1, State.FAILING))
    await until_serving(analysis)
    await until_listed(analysis, "DeadMaster")
    response = await analysis.stub.Explain(pb.ExplainRequest(instance="db0:3306"))
    (explanation,) = response.explanations
    assert [rule.kind for rule in explanation.rules if rule.decides] == [pb.FINDING_KIND_DEAD_PRIMARY]
    (suppression,) = explanation.suppressions
    assert (suppression.name, suppression.advice.text) == (
        "downtime",
        "wait until the downtime ends; or start a recovery by hand",
    )


@pytest.mark.parametrize(
    ("method", "request_", "code", "reason"),
    [
        pytest.param(
            "ListFindings",
            pb.ListFindingsRequest(page_token="?"),
            grpc.StatusCode.INVALID_ARGUMENT,
            "INVALID_FIELD",
            id="bad-token",
        ),
        pytest.param(
            "ListFindings",
            pb.ListFindingsRequest(cluster="nope"),
            grpc.StatusCode.NOT_FOUND,
            "CLUSTER_UNKNOWN",
            id="unknown-cluster",
        ),
        pytest.param(
            "Explain",
            pb.ExplainRequest(instance="nope"),
            grpc.StatusCode.NOT_FOUND,
            "INSTANCE_UNKNOWN",
            id="unknown-instance",
        ),
        pytest.param(
            "Explain", pb.ExplainRequest(), grpc.StatusCode.INVALID_ARGUMENT, "INVALID_FIELD", id="no-subject"
        ),
    ],
)
async def test_refusals_name_their_reason(
    analysis: Analysis, method: str, request_: object, code: grpc.StatusCode, reason: str
) -> None:
    await until_serving(analysis)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await getattr(analysis.stub, method)(request_)
    error = parse_error(refused.value)
    assert (error.code, error.reason) == (code, reason)
    status = rpc_status.from_call(refused.value)  # type: ignore[arg-type]
    details = [detail.TypeName() for detail in status.details]
    assert details.count(error_details_pb2.ErrorInfo.DESCRIPTOR.full_name) == 1


async def test_pages_of_findings(analysis: Analysis, discovery: FakeDiscovery) -> None:
    dead = [replace(a_primary(answers=False), key=InstanceKey(f"db{number}", 3306)) for number in range(5)]
    discovery.snapshot = a_topology(*dead)
    await until_serving(analysis)
    await until_listed(analysis, *["DeadMasterWithoutReplicas"] * 5)
    hosts: list[str] = []
    token = ""
    while True:
        response = await analysis.stub.ListFindings(pb.ListFindingsRequest(page_size=2, page_token=token))
        assert len(response.findings) <= 2
        found = (each for each in response.findings if each.kind == pb.FINDING_KIND_DEAD_PRIMARY_WITHOUT_REPLICAS)
        hosts += [key_from_proto(finding.instance).host for finding in found]
        token = response.next_page_token
        if not token:
            break
    assert hosts == [f"db{number}" for number in range(5)]


async def test_stops_cleanly_with_a_watcher_connected(analysis: Analysis, discovery: FakeDiscovery) -> None:
    await until_serving(analysis)
    watch = analysis.stub.WatchFindings(pb.WatchFindingsRequest(view=pb.FINDING_VIEW_FULL))
    await anext(aiter(watch))
    analysis.terminate()
    async with asyncio.timeout(15):
        async for _ in watch:  # Ends by itself; after the grace of a graceful stop it would be cut off with an error.
            pass
    assert await analysis.ended() == 0


async def test_answers_unavailable_while_discovery_was_never_there(tmp_path: Path, unused_tcp_port: int) -> None:
    analysis = await Analysis.start(tmp_path, f"127.0.0.1:{unused_tcp_port}")
    assert not await is_serving(analysis)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await analysis.stub.ListFindings(pb.ListFindingsRequest())
    assert parse_error(refused.value).reason == "DEPENDENCY_UNAVAILABLE"
    assert await analysis.stop() == 0


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        pytest.param({"ADDRESS": "no where"}, "PRIMACY_ANALYSIS_ADDRESS", id="malformed"),
        pytest.param({"LISTNE": "127.0.0.1:0"}, "PRIMACY_ANALYSIS_LISTNE", id="misspelt"),
        pytest.param({"LISTEN": "0.0.0.0:0"}, "allow_plaintext", id="unsafe"),
        pytest.param({"LOG_LEVEL": "LOUD"}, "PRIMACY_ANALYSIS_LOG_LEVEL", id="level"),
    ],
)
async def test_wrong_settings_end_with_one_clear_line(tmp_path: Path, settings: dict[str, str], words: str) -> None:
    analysis = Analysis("analysis", tmp_path, **settings)
    assert await analysis.ended() == 78
    (line,) = analysis.output.splitlines()
    assert words in line


async def test_a_taken_port_ends_with_one_clear_line(tmp_path: Path, discovery: FakeDiscovery) -> None:
    analysis = Analysis("analysis", tmp_path, LISTEN=discovery.endpoint)
    assert await analysis.ended() == 78
    assert "cannot listen on" in analysis.errors[-1]
    assert "Traceback" not in analysis.output
