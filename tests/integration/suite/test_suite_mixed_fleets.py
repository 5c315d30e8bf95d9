"""Failovers in topologies that orchestrator's users bring: mixed formats, several sites, rings, and intermediates."""

import uuid
from functools import partial
from pathlib import Path

import grpc
import pytest
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import ended_of_kind, protect, source_of, writable
from lab.nodes.suite import Suite
from lab.replication import fail_receiver, is_replicating, replicate
from services.shared.registry.policy import Mode
from tests.support.recovery.lab_world import insert, rows

pytestmark = pytest.mark.timeout(300)

LABELS = {"PRIMACY_DISCOVERY_LABELS_QUERY": "SELECT data_center, 'shop' AS cluster_alias FROM lab.placement"}


async def assert_rows(expected: list[int], *servers: LabInstance) -> None:
    async def have_them() -> bool:
        actual = {server.name: await rows(server) for server in servers}
        assert actual == dict.fromkeys(actual, expected)
        return True

    await eventually(have_them, within=30)


async def assert_named(suite: Suite, alias: str) -> None:
    async def is_named() -> bool:
        response = await suite.node(1).discovery.ListClusters(discovery_pb2.ListClustersRequest(), timeout=5)
        assert [cluster.alias for cluster in response.clusters] == [alias]
        return True

    await eventually(is_named, within=30)


async def close_ring(fleet: Fleet, last: LabInstance) -> None:
    await replicate(fleet.primary, last)
    await eventually(partial(is_replicating, fleet.primary), within=20)


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", Flavor)
async def test_local_statement_replica_fetches_from_a_remote_row_replica(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    statement = ["--binlog-format=STATEMENT"]
    fleet = await lab.deploy(
        "p@east -> far@west near@east row@west",
        flavor=flavor,
        options_for={"p": statement, "far": statement, "near": statement},
    )
    p, far, near, row = fleet
    async with Suite(fleet, tmp_path, nodes=1, settings=LABELS) as suite:
        await protect(suite, fleet)
        await fail_receiver(near, p)
        await insert(p, 1)
        await assert_rows([1], far)
        await fail_receiver(far, p)
        await insert(p, 2)
        await assert_rows([1, 2], row)
        await suite.caught_up()
        p.kill()

        failover = await ended_of_kind(suite, pb.RECOVERY_KIND_DEAD_PRIMARY, p)
        assert (failover.state, failover.successor) == (pb.Recovery.STATE_SUCCEEDED, near.endpoint), failover
        assert await near.query("SELECT @@global.binlog_format AS format") == [{"format": "STATEMENT"}]
        await insert(near, 3)
        await assert_rows([1, 2, 3], far, near, row)


@pytest.mark.mariadb
async def test_dead_passive_co_primary_is_no_failover_and_blocks_none(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("a -> b(r)", flavor=Flavor.MARIADB)
    a, b, r = fleet
    await close_ring(fleet, b)
    async with Suite(fleet, tmp_path, nodes=1, settings=LABELS) as suite:
        await protect(suite, fleet)
        await assert_named(suite, "shop")
        b.kill()

        repair = await ended_of_kind(suite, pb.RECOVERY_KIND_DEAD_INTERMEDIATE, b)
        assert (repair.state, repair.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_PROVEN_NONE), repair
        assert await source_of(r) == a.endpoint
        assert not any(one.kind == pb.RECOVERY_KIND_DEAD_CO_PRIMARY for one in await suite.node(1).recoveries())

        await b.start("--read-only")
        await insert(a, 1)
        await assert_rows([1], b, r)
        await a.execute("STOP REPLICA", "START REPLICA")
        await suite.settled(fleet)
        await suite.caught_up()
        a.kill()
        failover = await ended_of_kind(suite, pb.RECOVERY_KIND_DEAD_CO_PRIMARY, a)
        assert failover.successor == b.endpoint, failover
        await insert(b, 2)
        await assert_rows([1, 2], r)


@pytest.mark.mariadb
async def test_ring_has_its_alias_and_its_writer_is_replaced(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("a -> b(c)", flavor=Flavor.MARIADB)
    a, b, c = fleet
    await close_ring(fleet, c)
    # Not the default: it protects no ring.
    async with Suite(fleet, tmp_path, nodes=1, settings=LABELS, asynchronous=True) as suite:
        await suite.settled(fleet)
        await assert_named(suite, "shop")
        await insert(a, 1)
        await assert_rows([1], b, c)
        request = pb.StartSwitchoverRequest(request_id=str(uuid.uuid4()), cluster="shop", successor=b.endpoint)
        with pytest.raises(grpc.aio.AioRpcError, match="is in a ring"):
            await suite.node(1).recovery.StartSwitchover(request, timeout=30)
        a.kill()

        failover = await ended_of_kind(suite, pb.RECOVERY_KIND_DEAD_CO_PRIMARY, a)
        assert (failover.state, failover.successor) == (pb.Recovery.STATE_SUCCEEDED, b.endpoint), failover
        await insert(b, 2)
        await a.start("--read-only")
        await assert_rows([1, 2], a, c)
        assert await writable([a, b, c]) == [b]
        await assert_named(suite, "shop")


@pytest.mark.mariadb
async def test_intermediate_is_repaired_below_a_primary_that_is_only_watched(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> i(r)", flavor=Flavor.MARIADB)
    p, i, r = fleet
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet)
        await suite.await_group_version()
        await suite.set_policy(mode=Mode.ADVISE, repair_intermediates=True)
        await suite.caught_up()
        i.kill()
        repair = await ended_of_kind(suite, pb.RECOVERY_KIND_DEAD_INTERMEDIATE, i)
        assert repair.state == pb.Recovery.STATE_SUCCEEDED, repair
        await insert(p, 1)
        await assert_rows([1], r)

        await suite.caught_up()
        p.kill()

        async def is_held_by_the_mode() -> bool:
            blocked = (await suite.node(1).recovery.ListBlockers(pb.ListBlockersRequest(), timeout=5)).blocked
            return any((one.instance, one.blocker) == (p.endpoint, pb.BLOCKER_POLICY) for one in blocked)

        await eventually(is_held_by_the_mode, within=30, message=suite.logs)
        assert not await writable([r])
