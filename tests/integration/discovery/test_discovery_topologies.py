import asyncio
from datetime import timedelta
from typing import Any

import grpc
import pytest
from primacy.discovery.v1 import discovery_pb2 as pb

from lab import Lab
from lab.eventually import eventually
from services.shared.mysql.extra_transactions import lost_own
from services.shared.topology.convert import instance_from_proto, key_from_proto
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.snapshot import TopologySnapshot
from tests.integration.discovery.conftest import StartDiscovery
from tests.integration.discovery.discovery_world import (
    NOT_SERVING,
    SERVING,
    Watch,
    health_is,
    refused,
    tree_known,
)
from tests.support.lab_servers import FLAVORS


def endpoint(text: str) -> str:
    key = InstanceKey.parse(text)
    return str(key)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_whole_tree_is_found_from_a_leaf(lab: Lab, start_discovery: StartDiscovery, flavor: Flavor) -> None:
    fleet = await lab.deploy("p@east -> r1@west r2{delay=30}(r3)", flavor=flavor)
    await fleet["p"].execute("INSERT INTO app.writes (id) VALUES (1)")
    discovery = await start_discovery(
        fleet, seeds=[fleet["r3"].endpoint], LABELS_QUERY="SELECT data_center FROM lab.placement;"
    )
    classified = {fleet["p"].endpoint: "east", fleet["r1"].endpoint: "west"}

    async def all_classified() -> TopologySnapshot:
        known = await discovery.topology()
        places = {str(key): one.data_center for key, one in known.instances.items()}
        assert places.items() >= classified.items()
        assert [one.reading.last_check_valid for one in known.instances.values()] == [True] * 4
        return known

    topology = await eventually(all_classified, within=10)
    found = {name: topology.instances[InstanceKey.parse(fleet[name].endpoint)] for name in ("p", "r1", "r2", "r3")}
    assert {name: one.depth for name, one in found.items()} == {"p": 0, "r1": 1, "r2": 1, "r3": 2}
    assert all(one.flavor is flavor and one.version and one.server_uuid for one in found.values())
    assert all(one.steady for one in found.values())
    assert (found["p"].read_only, found["r1"].read_only) == (False, True)
    assert found["p"].executed_gtid_set
    assert all(found[name].replicating and found[name].channels[0].gtid_positioning for name in ("r1", "r2", "r3"))
    assert found["r2"].channels[0].sql_delay == timedelta(seconds=30)
    assert set(found["p"].reported_replicas) == {found["r1"].key, found["r2"].key}
    (cluster,) = topology.clusters.values()
    assert (cluster.primary, cluster.alias, cluster.instance_count) == (found["p"].key, str(found["p"].key), 4)
    if flavor is Flavor.MYSQL:
        assert found["p"].server_uuid == fleet["p"].server_uuid
        assert found["r1"].channels[0].source_uuid == fleet["p"].server_uuid
        assert found["r1"].channels[0].heartbeat_period is not None
        if not fleet["r1"].version.startswith("5.7"):  # It does not show which transaction a channel receives.
            assert found["r1"].channels[0].between_transactions, "nothing is arriving"
    await eventually(lambda: health_is(discovery, SERVING), within=5)


@pytest.mark.mysql
async def test_replica_that_reports_no_host_is_found_by_its_dump_thread(
    lab: Lab, start_discovery: StartDiscovery
) -> None:
    fleet = await lab.deploy("p -> r1", options=["--report-host="])
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint])
    await tree_known(discovery, fleet)


@pytest.mark.mysql
async def test_lists_are_paged_and_requests_checked(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1; q")
    discovery = await start_discovery(fleet)
    stub = discovery.stub
    response = await stub.Discover(pb.DiscoverRequest(instance=endpoint(fleet["r1"].endpoint)))
    assert instance_from_proto(response.instance).key == InstanceKey.parse(fleet["r1"].endpoint)
    assert {str(key_from_proto(found)) for found in response.found} == {fleet["p"].endpoint, fleet["r1"].endpoint}
    await stub.Discover(pb.DiscoverRequest(instance=endpoint(fleet["q"].endpoint)))

    first = await stub.ListInstances(pb.ListInstancesRequest(page_size=2))
    second = await stub.ListInstances(pb.ListInstancesRequest(page_size=2, page_token=first.next_page_token))
    assert (len(first.instances), len(second.instances), second.next_page_token) == (2, 1, "")
    clusters = (await stub.ListClusters(pb.ListClustersRequest())).clusters
    assert {cluster.alias for cluster in clusters} == {fleet["p"].endpoint, fleet["q"].endpoint}
    of_q = await stub.GetTopology(pb.GetTopologyRequest(cluster=fleet["q"].endpoint))
    assert len(of_q.snapshot.instances) == len(of_q.snapshot.clusters) == 1
    got = await stub.GetInstance(pb.GetInstanceRequest(instance=endpoint(fleet["q"].endpoint)))
    assert got.instance.depth == 0

    nobody = "127.0.0.1:1"
    malformed = (grpc.StatusCode.INVALID_ARGUMENT, "INVALID_FIELD")
    unknown = (grpc.StatusCode.NOT_FOUND, "INSTANCE_UNKNOWN")
    no_cluster = (grpc.StatusCode.NOT_FOUND, "CLUSTER_UNKNOWN")
    unreachable = (grpc.StatusCode.UNAVAILABLE, "INSTANCE_UNREACHABLE")
    calls: list[tuple[Any, Any, tuple[grpc.StatusCode, str]]] = [
        (stub.GetInstance, pb.GetInstanceRequest(instance=nobody), unknown),
        (stub.Refresh, pb.RefreshRequest(instance=nobody), unknown),
        (stub.Forget, pb.ForgetRequest(instance=nobody), unknown),
        (stub.Discover, pb.DiscoverRequest(instance=nobody), unreachable),
        (stub.Discover, pb.DiscoverRequest(), malformed),
        (stub.ListInstances, pb.ListInstancesRequest(page_size=1001), malformed),
        (stub.ListInstances, pb.ListInstancesRequest(page_token="x"), malformed),
        (stub.ListInstances, pb.ListInstancesRequest(cluster="no"), no_cluster),
        (stub.GetTopology, pb.GetTopologyRequest(cluster="no"), no_cluster),
    ]
    for method, request, (code, reason) in calls:
        error = await refused(method(request))
        assert (error.code, error.reason) == (code, reason), error
    assert len((await discovery.topology()).instances) == 3


@pytest.mark.mysql
async def test_wrong_password_is_said_and_never_shown(lab: Lab, start_discovery: StartDiscovery, tmp_path: Any) -> None:
    fleet = await lab.deploy("p")
    (tmp_path / "wrong").write_text("hunter2-wrong\n", encoding="utf-8")
    discovery = await start_discovery(
        fleet, seeds=[fleet["p"].endpoint], MYSQL_PASSWORD_FILE=str(tmp_path / "wrong")
    )  # fmt: skip
    error = await refused(discovery.stub.Discover(pb.DiscoverRequest(instance=endpoint(fleet["p"].endpoint))))
    assert (error.code, error.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "ACCESS_DENIED")
    assert error.metadata["error_number"] == "1045"
    (seed,) = (await discovery.topology()).instances.values()
    assert (seed.reading.last_seen_time, seed.reading.error_number) == (None, 1045)
    assert await health_is(discovery, NOT_SERVING)
    assert "hunter2" not in f"{error}{discovery.output}"


@pytest.mark.mysql
async def test_account_with_few_rights_reads_what_it_may(
    lab: Lab, start_discovery: StartDiscovery, tmp_path: Any
) -> None:
    fleet = await lab.deploy("p -> r1")
    await fleet["p"].execute(
        "CREATE USER viewer@'127.0.0.1' IDENTIFIED BY 'view'", "GRANT REPLICATION CLIENT ON *.* TO viewer@'127.0.0.1'"
    )
    await fleet.caught_up()
    (tmp_path / "view").write_text("view", encoding="utf-8")
    discovery = await start_discovery(
        fleet, seeds=[fleet["r1"].endpoint], MYSQL_READER_USER="viewer", MYSQL_PASSWORD_FILE=str(tmp_path / "view")
    )
    instances = await tree_known(discovery, fleet)
    replica = instances[InstanceKey.parse(fleet["r1"].endpoint)]
    assert replica.replicating
    assert replica.reading.last_check_valid
    assert replica.channels[0].heartbeat_period is None
    assert discovery.logged("discovery.statement_rejected")


@pytest.mark.mysql
async def test_each_server_is_read_over_one_kept_connection(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], POLL="100ms", PROBE_TIMEOUT="30s")
    await tree_known(discovery, fleet)
    sessions = "SELECT ID FROM performance_schema.processlist WHERE USER = 'primacy_reader'"

    async def only_sessions() -> list[Any]:
        # For a moment, the accounts and settings are read over a second connection.
        by_server = [await fleet[name].query(sessions) for name in ("p", "r1")]
        return by_server if all(len(rows) == 1 for rows in by_server) else []

    before = await eventually(only_sessions, within=10)
    seen = (await discovery.instance(fleet["p"].endpoint)).reading.last_seen_time

    async def polled() -> bool:
        last = (await discovery.instance(fleet["p"].endpoint)).reading.last_seen_time
        return last is not None and seen is not None and last - seen > timedelta(milliseconds=500)

    await eventually(polled, within=10)
    assert await eventually(only_sessions, within=10) == before


@pytest.mark.mysql
async def test_forgotten_instance_stays_away_and_comes_back_when_asked_for(
    lab: Lab, start_discovery: StartDiscovery
) -> None:
    fleet = await lab.deploy("p -> r1")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], POLL="300ms")
    await tree_known(discovery, fleet)
    async with Watch(discovery) as watch:
        replica = fleet["r1"].endpoint
        before = asyncio.get_running_loop().time()
        await discovery.stub.Forget(pb.ForgetRequest(instance=replica))
        await eventually(lambda: watch.removed == [replica], within=10)
        await eventually(lambda: InstanceKey.parse(replica) in watch.instances, within=10)
        assert asyncio.get_running_loop().time() - before > 0.9
        await discovery.stub.Forget(pb.ForgetRequest(instance=replica))
        await eventually(lambda: watch.removed == [replica] * 2, within=10)
        await discovery.stub.Discover(pb.DiscoverRequest(instance=replica))
        assert InstanceKey.parse(replica) in (await discovery.topology()).instances
        await eventually(lambda: InstanceKey.parse(replica) in watch.instances, within=10)


@pytest.mark.mysql
async def test_watch_goes_on_where_it_was_left(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], POLL="200ms")
    await tree_known(discovery, fleet)
    async with Watch(discovery) as first:
        await eventually(lambda: first.kinds.count("delta") > 3, within=10)
    assert first.kinds[0] == "snapshot"
    assert first.revisions == sorted(first.revisions)
    async with Watch(discovery, after_revision=first.revisions[1]) as second:
        assert second.kinds[0] == "delta"
        assert second.revisions[0] >= first.revisions[-1]
        assert second.instances.keys() == first.instances.keys()  # All were read again since, and come at once.
    for revision in (1, first.revisions[-1] + 10_000_000):
        async with Watch(discovery, after_revision=revision) as lost:
            await eventually(lambda: lost.error, within=5)
        assert lost.error is not None
        assert (lost.error.code, lost.error.reason) == (grpc.StatusCode.OUT_OF_RANGE, "REVISION_COMPACTED")


@pytest.mark.mysql
async def test_what_has_not_changed_is_not_sent_whole_again(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], POLL="100ms", PRIMARY_POLL="100ms")
    await tree_known(discovery, fleet)
    async with Watch(discovery, separate_readings=True) as watch:
        await eventually(lambda: watch.renewals > 20, within=20)
        assert watch.kinds.count("delta") < 5
        now = (await discovery.topology()).instances

        def has_caught_up() -> bool:
            for key, instance in watch.instances.items():
                seen, newest = instance.reading.last_seen_time, now[key].reading.last_seen_time
                assert seen is not None
                assert newest is not None
                assert seen >= newest
            return True

        await eventually(has_caught_up, within=10)


@pytest.mark.mysql
async def test_quiet_stream_says_that_it_lives(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint], POLL="60s", PRIMARY_POLL="60s")
    async with Watch(discovery) as watch:
        await eventually(lambda: watch.kinds[-2:] == ["progress", "progress"], within=10)


@pytest.mark.mysql
async def test_errant_transaction_is_found(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> r1")
    discovery = await start_discovery(fleet, seeds=[fleet["p"].endpoint])
    await tree_known(discovery, fleet)
    async with Watch(discovery) as watch:
        await fleet["r1"].execute("SET GLOBAL super_read_only = OFF", "INSERT INTO app.writes (id) VALUES (1)")
        errant = f"{fleet['r1'].server_uuid}:1"

        def found() -> bool:
            replica = watch[fleet["r1"].endpoint]
            return replica.errant_gtid_set == errant

        await eventually(found, within=10)


@pytest.mark.mariadb
async def test_mariadb_made_from_a_backup_shows_what_its_log_lacks(lab: Lab, start_discovery: StartDiscovery) -> None:
    fleet = await lab.deploy("p -> older newer", flavor=Flavor.MARIADB)
    expected = {fleet["p"].endpoint: ""}
    for number, copy in enumerate((fleet["older"], fleet["newer"])):
        await fleet["p"].execute(f"INSERT INTO app.writes (id) VALUES ({number})")
        await fleet.caught_up()
        await copy.execute("STOP SLAVE", "RESET MASTER", "START SLAVE")
        expected[copy.endpoint] = await copy.variable("gtid_slave_pos")
    await fleet["older"].execute("INSERT INTO app.writes (id) VALUES (9)")

    instances = await tree_known(await start_discovery(fleet, seeds=[fleet["p"].endpoint]), fleet)

    assert {str(key): instance.purged_gtid_set for key, instance in instances.items()} == expected
    assert not any(instance.has_complete_log for instance in instances.values() if instance.purged_gtid_set)
    states = {str(key): server.state_before_writes for key, server in instances.items() if server.state_before_writes}
    assert states == {fleet["older"].endpoint: expected[fleet["newer"].endpoint]}


@pytest.mark.mariadb
async def test_mariadb_log_shows_skipped_own_transactions(lab: Lab, start_discovery: StartDiscovery) -> None:
    """A former primary that returns from an older snapshot receives its own writes, and discards them."""
    fleet = await lab.deploy("p -> restored", flavor=Flavor.MARIADB)
    p, restored = fleet
    own_id = await restored.variable("server_id")
    await restored.execute("STOP SLAVE", "RESET MASTER", "SET GLOBAL gtid_slave_pos = ''")
    await p.execute("RESET MASTER", "INSERT INTO app.writes (id) VALUES (1)")
    await p.execute(f"SET STATEMENT server_id = {own_id} FOR INSERT INTO app.writes (id) VALUES (2)")
    await p.execute("INSERT INTO app.writes (id) VALUES (3)")
    await restored.execute("START SLAVE")
    await fleet.caught_up()

    instances = await tree_known(await start_discovery(fleet, seeds=[p.endpoint]), fleet)

    by_endpoint = {str(key): instance for key, instance in instances.items()}
    assert lost_own(by_endpoint[restored.endpoint], by_endpoint[p.endpoint]) == f"0-{own_id}-1-2"
