"""The client libraries, with real nodes and servers."""

import asyncio
from datetime import timedelta
from functools import partial

import grpc
import pytest
from primacy.client import PrimaryFollower, Tls
from primacy.consensus.v1.access_pb2 import SetBearerTokenRequest
from primacy.consensus.v1.access_pb2_grpc import AccessServiceStub
from primacy.recovery.v1.health_pb2 import GetHealthRequest
from primacy.recovery.v1.health_pb2_grpc import HealthServiceStub
from primacy.recovery.v1.replica_pb2 import GetReplicasRequest
from primacy.recovery.v1.replica_pb2_grpc import ReplicaServiceStub

from lab import Flavor
from lab.eventually import eventually
from lab.nodes.certificates import Authority
from lab.nodes.outcome import assert_failed_over, ended_recovery, is_strict_in_force
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.security.trust import token_digest

pytestmark = pytest.mark.timeout(600)
NAMED = {"PRIMACY_DISCOVERY_LABELS_QUERY": "SELECT 'shop' AS cluster_alias"}
REFUSING_S = 4


def ports_of(suite):
    return [node.node.endpoint(Service.RECOVERY) for node in suite.nodes]


async def rows_of(server):
    return {row["id"] for row in await server.query("SELECT id FROM app.writes")}


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", Flavor)
async def test_failover_and_a_start_without_nodes_that_has_missed_it(lab, libraries, tmp_path, flavor):
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    old = fleet.primary
    async with Suite(fleet, tmp_path / "suite", nodes=1, asynchronous=True, settings=NAMED) as suite:
        await suite.settled(fleet)
        await suite.caught_up()
        nodes = ports_of(suite)
        await libraries.remember(fleet, nodes, old)
        missed = {file: file.read_bytes() for file in libraries.cache_files()}

        async with libraries.started(fleet, nodes) as applications:
            await asyncio.gather(*(applications.reach(old) for _ in range(4)))  # These connections stay in the pools.
            await fleet.caught_up()
            await suite.caught_up()
            old.kill()
            await old.shutdown()
            replies = await asyncio.gather(*(applications.call("write") for _ in range(8)))
            await ended_recovery(suite, old)
            new = await assert_failed_over(suite, fleet, old)
            assert {reply.get("port") for both in replies for reply in both.values()} == {new.port}, replies
            assert {reply["epoch"] for reply in (await applications.call("primary")).values()} == {2}

            suite.node(1).kill()
            await applications.lose_nodes()
            await asyncio.gather(*(applications.reach(new) for _ in range(8)))

    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(new)

    for file, content in missed.items():  # There is no fallback list: the cached answer names the servers.
        file.write_bytes(content)
    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(new)

    await old.start("--read-only=OFF")
    before = await rows_of(old)
    async with libraries.started(fleet, nodes, wait_s=REFUSING_S) as applications:
        await applications.fail("several servers are writable")
    await old.execute("SET GLOBAL read_only = ON")
    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(new)

    await old.restart()
    await new.shutdown()
    async with libraries.started(fleet, nodes, wait_s=REFUSING_S) as applications:
        await applications.fail("another server may have been promoted")
    assert await rows_of(old) == before

    # How a person decides, although the value stays the same.
    await next(server for server in fleet if server not in (old, new)).execute("STOP REPLICA")
    await old.execute("SET GLOBAL read_only = OFF")
    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(old)


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", Flavor)
async def test_replaced_primary_acknowledges_no_write_while_its_successor_is_silent(lab, libraries, tmp_path, flavor):
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    old = fleet.primary

    async def counts(name, number):
        rows = await old.query("SHOW GLOBAL STATUS LIKE %s", (f"Rpl_semi_sync_%_{name}",))
        return [int(row["Value"]) for row in rows] == [number]

    async with Suite(fleet, tmp_path / "suite", nodes=1, settings=NAMED) as suite:
        await suite.settled(fleet)
        await eventually(partial(is_strict_in_force, suite.node(1)), within=90, message=suite.logs)
        await suite.caught_up()
        nodes = ports_of(suite)
        await libraries.remember(fleet, nodes, old)
        missed = {file: file.read_bytes() for file in libraries.cache_files()}
        old.stop()
        await ended_recovery(suite, old, within=90)
        new = await assert_failed_over(suite, fleet, old)
        async with libraries.started(fleet, nodes) as applications:
            await applications.reach(new)

    (third,) = (server for server in fleet if server not in (old, new))
    await eventually(partial(rows_of, third), within=60)
    await new.shutdown()
    old.resume()
    await eventually(partial(counts, "clients", 0), within=60)
    for file, content in missed.items():
        file.write_bytes(content)
    for cluster in ("shop", "uncached"):
        async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S, cluster=cluster) as applications:
            await applications.fail(f"{third.endpoint} follows another primary", "select")

    await third.shutdown()  # Now it looks like a primary whose replicas have died, and only semi-sync protects.
    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(old, "select")
        writes = asyncio.create_task(applications.call("write"))
        await eventually(partial(counts, "wait_sessions", 1), within=60)
        old.kill()
        assert all("error" in reply for reply in (await writes).values())


@pytest.mark.mariadb
async def test_reads_go_to_replicas_within_the_lag_and_otherwise_to_the_primary(lab, libraries, tmp_path):
    fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    primary, first, second = fleet
    settings = {**NAMED, "PRIMACY_DISCOVERY_POLL": "1s"}
    async with Suite(fleet, tmp_path / "suite", nodes=1, asynchronous=True, settings=settings) as suite:
        await suite.settled(fleet)
        replicas = ReplicaServiceStub(suite.node(1).channel(Service.RECOVERY))

        async def list_fit(**request):
            route = (await replicas.GetReplicas(GetReplicasRequest(cluster="shop", **request), timeout=30)).route
            return {replica.port for replica in route.replicas}

        async with libraries.started(fleet, ports_of(suite), max_lag_s=2, wait_s=10) as applications:
            await applications.read_only_from(first, second)

            await first.execute("STOP SLAVE", "CHANGE MASTER TO MASTER_DELAY = 3600", "START SLAVE")
            await applications.reach(primary)
            await applications.read_only_from(second)
            assert await list_fit(max_lag=timedelta(hours=2)) == {first.port, second.port}

            second.kill()
            await second.shutdown()
            await applications.reach(primary, "read")  # Before any node can have reported it.
            await suite.set_policy(read_from_primary=False)
            await eventually(partial(applications.fail, "does not let reads go to the primary", "read"), within=90)

            await suite.set_policy()
            await first.execute("STOP SLAVE", "CHANGE MASTER TO MASTER_DELAY = 0", "START SLAVE")
            await applications.read_only_from(first)

            for request, code in ((("shpo", 1), "NOT_FOUND"), (("shop", -1), "INVALID_ARGUMENT")):
                with pytest.raises(grpc.aio.AioRpcError, match=code):
                    await replicas.GetReplicas(GetReplicasRequest(cluster=request[0], max_lag={"seconds": request[1]}))

            suite.node(1).kill()
            await applications.read_only_from(primary)


@pytest.mark.mariadb
async def test_token_suffices_and_a_certificate_in_use_warns_before_it_expires(lab, libraries, tmp_path, caplog):
    fleet, authority = await lab.deploy("p -> r1", flavor=Flavor.MARIADB), Authority(tmp_path / "certificates")
    own = authority.issue("node1", valid_for=timedelta(days=365))
    files = {"tls_cert_file": own.cert, "tls_key_file": own.key, "tls_ca_file": own.ca}
    settings = {**NAMED, **{f"PRIMACY_ALL_{name.upper()}": str(file) for name, file in files.items()}}
    async with (
        Suite(fleet, tmp_path / "suite", nodes=1, settings=settings) as suite,
        open_channel(ports_of(suite)[0], ServiceSettings(**files)) as channel,
    ):
        soon = partial(eventually, within=90, retry_on=grpc.aio.AioRpcError, message=suite.logs)
        token = SetBearerTokenRequest(holder="shop", role="viewer", digest=token_digest("s3cret"))
        await soon(lambda: AccessServiceStub(channel).SetBearerToken(token, timeout=30))
        tls = {"ca_file": str(own.ca), "max_lag_s": 10}
        async with libraries.started(fleet, ports_of(suite), token="s3cret\n", **tls) as applications:
            await applications.reach(fleet.primary)
            await applications.read_only_from(fleet["r1"])
        async with libraries.started(fleet, ports_of(suite), token="wrong", **tls) as applications:
            await applications.log("the bearer token is not known")

        async def find_warning():
            health = await HealthServiceStub(channel).GetHealth(GetHealthRequest(), timeout=30)
            return [cause.evidence for cause in health.fleet.conditions if cause.reason == "client-credential-expires"]

        assert await find_warning() == []
        old = authority.issue("shop", valid_for=timedelta(minutes=10))
        with PrimaryFollower("shop", ports_of(suite), tls=Tls(old.ca, old.cert, old.key), cache=False):
            (evidence,) = await soon(find_warning)
        assert evidence.startswith("a client at 127.0.0.1 uses cert:shop, which expires at ")
        assert "the credential cert:shop expires" in caplog.text
