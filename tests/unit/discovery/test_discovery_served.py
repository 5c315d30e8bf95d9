"""Every call of the contract over gRPC, on a scripted fleet."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from copy import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import timestamp_pb2
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc
from primacy.topology.v1 import topology_pb2

from lab.eventually import eventually
from lab.nodes.registry_items import pool_item, registry_of, tag_item
from services.analysis.convert import inspection_from_proto
from services.analysis.core.checks.preflight import report
from services.analysis.core.view import ClusterContext
from services.discovery.app import DiscoveryApp, HistoryQueries
from services.discovery.assemble import filters
from services.discovery.core.clusters.classification import Classifiers, split_label_queries
from services.discovery.core.model import QueryResults, StoredTopology
from services.discovery.inspection import Inspector
from services.discovery.resolver import SystemResolver
from services.discovery.server import DOMAIN, ERRORS, SERVICE, DiscoveryServicer
from services.discovery.settings import DiscoverySettings
from services.discovery.store import SqlStore, StoreWriter
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import InstanceUnknown
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import RemoteError, parse_error
from services.shared.runtime.security.callers import Caller, set_caller
from services.shared.runtime.security.roles import Role
from services.shared.runtime.system import RealSystem
from services.shared.topology.convert import key_from_proto
from services.shared.topology.instance import ReportedReplica
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import ReadingGap
from tests.unit.discovery.fleets import REFUSED, instance, key
from tests.unit.discovery.watched_fleet import NoStore, ScriptedProber, ScriptedRunner, settings_for

NO_TIME = timestamp_pb2.Timestamp(seconds=-(10**14))
P, R1, R2 = instance("p"), instance("r1", "p"), replace(instance("r2", "p"), version="8.0.36", read_only=False)


class Served:
    """A service of a scripted fleet.

    Attributes:
        stub: A client of it.
        app: Its use cases.
        prober: Where a test scripts what servers respond.
    """

    def __init__(self, directory: Path) -> None:
        self.store = SqlStore.open(f"sqlite:///{directory / 'discovery.db'}")
        self.writer = StoreWriter(self.store, timedelta(milliseconds=20))
        ignored = filters(
            DiscoverySettings.model_validate({"node": "n1", "allow_instances": ["*"], "ignore_instances": ["^tool"]}),
            None,
        )
        clock = RealSystem()
        settings = settings_for(P)
        self.app = DiscoveryApp(settings, clock, self.writer, StoredTopology(), filters=ignored)
        self.prober = ScriptedProber(replace(P, reported_replicas=(R1.key, R2.key)), R1, R2)
        self.prober.clock = clock
        self.queries = ScriptedRunner()
        self.stub: discovery_pb2_grpc.DiscoveryServiceAsyncStub

    async def happened(self, **query: Any) -> list[str]:
        """What the history says, newest first."""
        response = await self.stub.ListHistory(pb.ListHistoryRequest(**query), timeout=10)
        return [
            f"{key_from_proto(each.instance).host} {pb.HistoryKind.Name(each.kind)[13:]}" for each in response.events
        ]


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    served = Served(tmp_path)
    served.writer.start()
    server = GrpcServer(ServiceSettings(), DOMAIN, ERRORS, [SERVICE])
    resolver = SystemResolver(timedelta(seconds=5))
    servicer = DiscoveryServicer(
        served.app, HistoryQueries(served.store), resolver, Inspector(served.app, served.queries)
    )
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(servicer, server.grpc)
    port = server.listen("127.0.0.1:0")
    await server.start()
    running = asyncio.create_task(served.app.run(served.prober))
    async with open_channel(f"127.0.0.1:{port}") as channel:
        served.stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
        await served.stub.GetTopology(pb.GetTopologyRequest(), timeout=30, wait_for_ready=True)
        yield served
    running.cancel()
    await asyncio.wait((running,))
    await server.grpc.stop(0)
    served.writer.close()
    served.store.close()


def endpoint(name: str) -> str:
    return f"{name}:3306"


async def test_discovery_by_another_name_finds_the_same_servers(served: Served) -> None:
    alias = endpoint("alias")
    served.prober.answers[key("alias")] = replace(P, key=key("alias"))
    found = await served.stub.Discover(pb.DiscoverRequest(instance=alias), timeout=10)
    assert key_from_proto(found.instance.endpoint).host == "p"
    assert [key_from_proto(each).host for each in found.found] == ["p", "r1", "r2"]


async def next_of(stream: Any) -> pb.WatchTopologyResponse:
    message = await asyncio.wait_for(stream.read(), 10)
    assert isinstance(message, pb.WatchTopologyResponse)
    return message


async def refusal(call: Any) -> RemoteError:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await call
    return parse_error(refused.value)


async def test_preflight_of_servers_that_tell_nothing_finds_nothing_fine(served: Served) -> None:
    served.queries.gaps = (ReadingGap("variables", 1227, "denied", ""),)
    served.prober.answers[R2.key] = REFUSED
    for each in (P, R1):
        served.prober.answers[each.key] = replace(each, version="8.4.0")
    inspection = await served.stub.Inspect(pb.InspectRequest(cluster="p:3306"), timeout=10)
    found = report(*inspection_from_proto(inspection, ClusterContext(utc_now())))
    assert [key_from_proto(each).host for each in found.read] == ["p", "r1"]
    assert [key_from_proto(each).host for each in found.unread] == ["r2"]
    assert {(key_from_proto(each.instance).host, each.check) for each in found.undecided} >= {
        ("p", "sync-binlog"),
        ("r1", "recovery-grants"),
    }
    assert {each.reason for each in found.undecided if each.check == "sync-binlog"} == {
        "variables could not be read: denied (1227)"
    }
    assert set(served.queries.asked) == {P.key, R1.key}


@pytest.mark.parametrize(
    ("hosts", "said"),
    [
        pytest.param(["10.%"], "fixer@10.% lacks RELOAD", id="one entry"),
        pytest.param(["10.%", "db1"], "the account fixer of recoveries has 2 entries, not one", id="which of two"),
        pytest.param(["10.2.0.1", "10.1.0.1"], "fixer@10.1.0.1 lacks RELOAD", id="one for each node"),
        pytest.param([], "the account fixer of recoveries has 0 entries, not one", id="none"),
    ],
)
async def test_preflight_looks_at_the_account_of_recoveries(served: Served, hosts: list[str], said: str) -> None:
    may = (
        "SELECT, PROCESS, EVENT, REPLICATION CLIENT, REPLICATION SLAVE, SUPER, SYSTEM_USER, PERSIST_RO_VARIABLES_ADMIN"
    )
    rows = {
        "SELECT CURRENT_USER() AS account": [{"account": "primacy@10.1.0.1"}],
        "SHOW GRANTS": [{"g": "GRANT ALL PRIVILEGES ON *.* TO `primacy`@`10.1.0.1`"}],
        "SHOW GRANTS FOR 'fixer'@'10.1.0.1'": [{"g": f"GRANT {may} ON *.* TO `fixer`@`10.1.0.1`"}],
        "SELECT Host AS host FROM mysql.user WHERE User = 'fixer'": [{"host": host} for host in hosts],
        "SHOW GRANTS FOR 'fixer'@'10.%'": [{"g": f"GRANT {may} ON *.* TO `fixer`@`10.%`"}],
    }
    served.queries.rows = rows
    served.prober.answers[P.key] = replace(P, version="8.4.0")
    inspection = await Inspector(served.app, served.queries, "fixer").inspect("p:3306")
    found = report(*inspection_from_proto(inspection, ClusterContext(utc_now())))
    told = {each.check: each.problem for each in found.advice} | {each.check: each.reason for each in found.undecided}
    assert told["recovery-grants"] == said
    assert "probe-grants" not in told


async def test_preflights_that_wait_share_one_reading_of_the_servers(served: Served) -> None:
    for each in (P, R1, R2):
        served.prober.answers[each.key] = replace(each, version="8.4.0")
    request = pb.InspectRequest(cluster="p:3306")
    await asyncio.gather(*(served.stub.Inspect(request, timeout=10) for _ in range(20)))
    assert served.queries.asked.count(P.key) < 20


async def test_preflight_of_an_unknown_cluster_is_refused(served: Served) -> None:
    error = await refusal(served.stub.Inspect(pb.InspectRequest(cluster="x"), timeout=10))
    assert (error.code, error.reason) == (grpc.StatusCode.NOT_FOUND, "CLUSTER_UNKNOWN")


@pytest.mark.parametrize(
    ("call", "field"),
    [
        pytest.param(lambda s: s.GetTopology(pb.GetTopologyRequest(at_time=NO_TIME)), "at_time", id="topology"),
        pytest.param(lambda s: s.ListHistory(pb.ListHistoryRequest(end_time=NO_TIME)), "end_time", id="history"),
        pytest.param(lambda s: s.GetCluster(pb.GetClusterRequest()), "cluster", id="cluster"),
        pytest.param(lambda s: s.Inspect(pb.InspectRequest()), "cluster", id="preflight"),
    ],
)
async def test_malformed_field_is_named(served: Served, call: Callable[[Any], Any], field: str) -> None:
    error = await refusal(call(served.stub))
    assert (error.reason, error.metadata.get("field")) == ("INVALID_FIELD", field)


FILTERS = {
    "nothing_set": (pb.InstanceFilter(), ["p", "r1", "r2"]),
    "role": (pb.InstanceFilter(roles=[pb.INSTANCE_ROLE_REPLICA]), ["r1", "r2"]),
    "primary": (pb.InstanceFilter(roles=[pb.INSTANCE_ROLE_PRIMARY]), ["p"]),
    "version": (pb.InstanceFilter(version_prefix="8.0."), ["r2"]),
    "data_center": (pb.InstanceFilter(data_center="east"), []),
    "tag": (pb.InstanceFilter(tag="size=big"), ["r1"]),
    "tag_of_any_value": (pb.InstanceFilter(tag="size"), ["r1"]),
    "tag_of_another_value": (pb.InstanceFilter(tag="size=small"), []),
    "pool": (pb.InstanceFilter(pool="readers"), ["r1", "r2"]),
    "unreachable": (pb.InstanceFilter(only_unreachable=True), []),
    "flavor": (pb.InstanceFilter(flavor=topology_pb2.FLAVOR_MARIADB), []),
    "all_must_hold": (pb.InstanceFilter(flavor=topology_pb2.FLAVOR_MYSQL, version_prefix="8.0."), ["r2"]),
}


async def test_instances_are_filtered(served: Served) -> None:
    tag, pool = tag_item(R1.key, "size", "big"), pool_item("readers", (R1.key, R2.key))
    served.app.apply_registry(registry_of(tag, pool))
    for name, (wanted, found) in FILTERS.items():
        response = await served.stub.ListInstances(pb.ListInstancesRequest(filter=wanted), timeout=10)
        assert [key_from_proto(one.endpoint).host for one in response.instances] == found, name


async def test_instances_are_listed_briefly_unless_the_full_view_is_requested(served: Served) -> None:
    *_, basic = (await served.stub.ListInstances(pb.ListInstancesRequest())).instances
    *_, full = (await served.stub.ListInstances(pb.ListInstancesRequest(view=pb.INSTANCE_VIEW_FULL))).instances
    assert (basic.endpoint, basic.channels[0].source) == (full.endpoint, full.channels[0].source)
    assert basic.reading.last_check_valid
    assert full.HasField("first_seen_time")
    assert not basic.HasField("first_seen_time")


async def test_clusters_are_found_by_id_and_alias(served: Served) -> None:
    cluster = (await served.stub.GetCluster(pb.GetClusterRequest(cluster="p:3306"), timeout=10)).cluster
    assert (await served.stub.GetCluster(pb.GetClusterRequest(cluster=cluster.cluster_id))).cluster == cluster
    error = await refusal(served.stub.GetCluster(pb.GetClusterRequest(cluster="q")))
    assert error.reason == "CLUSTER_UNKNOWN"
    members = await served.stub.ListInstances(pb.ListInstancesRequest(cluster="p:3306"))
    assert [key_from_proto(member.endpoint).host for member in members.instances] == ["p", "r1", "r2"]


async def test_many_servers_are_taken_at_once_and_filters_obeyed(served: Served) -> None:
    served.prober.answers[key("q")] = instance("q")
    asked = pb.DiscoverManyRequest(instances=[endpoint("q"), endpoint("p"), endpoint("tool1"), endpoint("nobody")])
    response = await served.stub.DiscoverMany(asked, timeout=10)
    assert response.accepted_count == 3
    assert [(key_from_proto(one.endpoint).host, one.reason) for one in response.refused] == [
        ("tool1", "ignored by ignore_instances: '^tool' matches tool1:3306")
    ]
    await eventually(lambda: served.app.instance(key("q")), within=5, retry_on=Exception)
    status = await served.stub.GetDiscoveryStatus(pb.GetDiscoveryStatusRequest(), timeout=10)
    assert (status.ready, status.instance_count) == (True, 4)
    assert [key_from_proto(one).host for one in status.trying] == ["nobody"]
    error = await refusal(served.stub.Discover(pb.DiscoverRequest(instance=endpoint("tool1")), timeout=10))
    assert error.reason == "ENDPOINT_IGNORED"


async def test_history_tells_what_happened_and_how_it_was(served: Served) -> None:
    before = timestamp_pb2.Timestamp()

    async def all_written() -> bool:
        return sorted(await served.happened()) == ["p APPEARED", "r1 APPEARED", "r2 APPEARED"]

    await eventually(all_written, within=5)
    before.GetCurrentTime()
    served.prober.answers[P.key] = REFUSED
    served.prober.answers[R1.key] = instance("r1")
    served.prober.answers[R2.key] = instance("r2", "r1")
    for name in ("p", "r1", "r2"):
        await served.stub.Refresh(pb.RefreshRequest(instance=endpoint(name)), timeout=10)

    async def told() -> bool:
        return "r2 REPOINTED" in await served.happened()

    await eventually(told, within=5)
    assert {"p UNREACHABLE", "r1 BECAME_PRIMARY", "r1 READ_ONLY_CHANGED"} <= set(await served.happened())
    assert (await served.happened(instance=endpoint("r2")))[0].startswith("r2 ")
    assert "p APPEARED" not in await served.happened(begin_time=before)
    first = await served.stub.ListHistory(pb.ListHistoryRequest(page_size=2), timeout=10)
    second = await served.stub.ListHistory(pb.ListHistoryRequest(page_size=100, page_token=first.next_page_token))
    assert [*first.events, *second.events] == (await served.stub.ListHistory(pb.ListHistoryRequest())).events
    past = await served.stub.GetTopology(pb.GetTopologyRequest(at_time=before), timeout=10)
    assert past.reconstructed
    then = {
        key_from_proto(one.endpoint).host: [key_from_proto(each.source).host for each in one.channels]
        for one in past.snapshot.instances
    }
    assert then == {"p": [], "r1": ["p"], "r2": ["p"]}
    (cluster,) = past.snapshot.clusters
    assert key_from_proto(cluster.primary).host == "p"
    for expired in (
        served.stub.GetTopology(pb.GetTopologyRequest(at_time=timestamp_pb2.Timestamp(seconds=9))),
        served.stub.ListHistory(pb.ListHistoryRequest(begin_time=timestamp_pb2.Timestamp(seconds=9))),
    ):
        assert (await refusal(expired)).reason == "HISTORY_EXPIRED"


async def test_names_are_resolved_and_ports_tried(served: Served) -> None:
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as listener:
        port = listener.sockets[0].getsockname()[1]
        asked = f"localhost:{port}"
        found = await served.stub.Resolve(pb.ResolveRequest(instance=asked, connect=True), timeout=10)
    assert "127.0.0.1" in found.addresses
    assert found.connected
    assert found.HasField("connect_latency")
    closed = await served.stub.Resolve(pb.ResolveRequest(instance=asked, connect=True), timeout=10)
    assert (closed.connected, closed.error_number) == (False, 111)
    nowhere = pb.ResolveRequest(instance=endpoint("no-such-host.invalid"))
    assert (await refusal(served.stub.Resolve(nowhere, timeout=20))).reason == "NAME_NOT_RESOLVED"


async def test_viewer_cannot_try_the_ports_of_other_hosts(served: Served) -> None:
    resolver = SystemResolver(timedelta(seconds=5))
    servicer = DiscoveryServicer(
        served.app, HistoryQueries(served.store), resolver, Inspector(served.app, served.queries)
    )
    set_caller(Caller("cert:eve", "", Role.VIEWER))
    port = "127.0.0.1:22"
    with pytest.raises(InstanceUnknown):
        await servicer.Resolve(pb.ResolveRequest(instance=port, connect=True), None)  # type: ignore[arg-type]


async def test_stream_of_one_cluster_has_its_changes_only(served: Served) -> None:
    expected = ReportedReplica(R1.key, R1.server_uuid)
    served.prober.answers[key("q")] = replace(instance("q"), replica_reports=(expected,))
    await served.stub.Discover(pb.DiscoverRequest(instance=endpoint("q")), timeout=10)
    stream = served.stub.WatchTopology(pb.WatchTopologyRequest(cluster="p:3306", snapshot_parts=True))
    first = (await next_of(stream)).snapshot_part
    assert first.last
    assert [key_from_proto(one.endpoint).host for one in first.part.instances] == ["p", "r1", "r2"]
    served.prober.answers[key("q")] = REFUSED
    await served.stub.Refresh(pb.RefreshRequest(instance=endpoint("q")), timeout=10)
    served.prober.answers[R1.key] = instance("r1", "q")
    await served.stub.Refresh(pb.RefreshRequest(instance=endpoint("r1")), timeout=10)
    removed: list[str] = []
    while not removed:
        message = await next_of(stream)
        assert "q" not in [key_from_proto(one.endpoint).host for one in message.delta.changed_instances]
        removed = [key_from_proto(one).host for one in message.delta.removed_instances]
    assert removed == ["r1"]
    stream.cancel()


async def test_discovered_server_has_its_labels() -> None:
    class SlowRunner(ScriptedRunner):
        async def ask(self, key: InstanceKey, queries: Mapping[str, str]) -> QueryResults:
            await asyncio.sleep(0.05)  # The duration of the query.
            return QueryResults({name: [{"data_center": "dc2"}] for name in queries})

    clock, prober = RealSystem(), ScriptedProber(P)
    prober.clock = clock
    app = DiscoveryApp(
        settings_for(), clock, NoStore(), StoredTopology(), Classifiers(split_label_queries("SELECT site"))
    )
    running = asyncio.create_task(app.run(prober, SlowRunner()))
    try:
        server, _ = await app.discover(P.key)
    finally:
        running.cancel()
        await asyncio.wait((running,))
    assert server.data_center == "dc2"
