"""Standby clusters: their shape, a change of region, and the loss of one."""

import asyncio
import re
from collections.abc import Mapping

import pytest
from primacy.consensus.v1 import primary_pb2
from primacy.recovery.v1 import cluster_pb2

from lab.sites import SemiSync
from services.ctl.client import CLUSTERS, PRIMARIES
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.promises import health_of
from tests.simulation.screens import status
from tests.simulation.scripts import STRICT, run

REGIONS = "p@dc1 -> r1@dc2 s1@dc3(s2@dc3)"
IN_DR = {"p": "s1", "r1": "p", "s2": "s1"}


async def _has_sources(fleet: Fleet, expected: Mapping[str, str]) -> bool:
    """Wait until exactly these servers replicate, each from the named source, and no recovery is open."""

    def sources() -> dict[str, str]:
        replicas = (server for server in fleet.clusters[0].members if server.runs and server.channel.replicates)
        return {server.host.split(".")[0]: server.channel.info.source.host.split(".")[0] for server in replicas}

    return await fleet.world.until(lambda: sources() == expected and not fleet.checker.open_recoveries, 60)


@pytest.mark.quick
def test_a_standby_follows_a_failover_and_replaces_its_own_primary() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, s1, *_ = fleet.clusters[0].members
        s1.kill()
        fleet.checker.on_fault()
        assert await _has_sources(fleet, {"r1": "p", "s2": "p", "s3": "s2"})
        p.kill()
        fleet.checker.on_fault()
        assert await _has_sources(fleet, {"s2": "r1", "s3": "s2"})
        p.start()
        s1.start()
        fleet.checker.on_fault()
        assert await _has_sources(fleet, {"p": "r1", "s1": "s2", "s2": "r1", "s3": "s2"})
        assert fleet.clusters[0].published is r1

    run(script, "p@dc1 -> r1@dc2 s1@dc3(s2@dc3 s3@dc3)", flavor=Flavor.MARIADB, standby_site="dc3", node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_a_standby_follows_a_failover_that_its_own_primary_has_missed(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, _, s1, *_ = fleet.clusters[0].members
        with fleet.world.cut(p.host), fleet.world.cut(s1.host):
            p.kill()
            s1.kill()
            fleet.checker.on_fault()
            assert await _has_sources(fleet, {"s2": "r1", "s3": "s2"})
        p.start()
        s1.start()
        fleet.checker.on_fault()

    run(script, "p@dc1 -> r1@dc2 s1@dc3(s2@dc3 s3@dc3)", flavor=flavor, standby_site="dc3")


@pytest.mark.parametrize("flavor", Flavor)
def test_no_replica_is_moved_below_a_member_with_errant_transactions(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, _, s1, s2 = fleet.clusters[0].members
        s1.kill()
        fleet.checker.on_fault()
        assert await _has_sources(fleet, {"r1": "p", "s2": "p"})
        s1.start()
        s1.variables.assign("read_only", "OFF")
        await fleet.application_in("dc3").write(s1.key)
        s1.variables.assign("read_only", "ON")
        fleet.checker.on_fault()
        await asyncio.sleep(10)
        assert s1.data.rows - p.data.rows
        assert s2.data.rows <= p.data.rows
        await fleet.workstation.insist(f"server rebuild {s1.key}")

    run(script, REGIONS, flavor=flavor, standby_site="dc3")


# The last callbacks of a killed process still run in the simulator, and can no longer start their tasks.
@pytest.mark.parametrize("step_count", [0, 3, 4, 6, 7, 8, 9, 10])
def test_a_change_of_region_survives_the_loss_of_the_leader(step_count: int) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, world = fleet.clusters[0], fleet.world
        leader = next(node for node in fleet.nodes if node.leads)

        def has_ended_steps() -> bool:
            assert leader.recovery is not None
            records = leader.recovery.app.node.state.journal.records.values()
            own = [record.recovery for record in records if record.recovery.options is not None]
            return bool(own) and sum(step.state.ended for step in own[0].steps) >= step_count

        world.spawn(fleet.workstation.run("switchover shop --to dr"))
        async with asyncio.timeout(10):
            while not has_ended_steps():  # noqa: ASYNC110  The clock is virtual.
                await asyncio.sleep(0.001)
        leader.kill()
        fleet.checker.on_fault()
        assert await _has_sources(fleet, IN_DR)
        assert cluster.published is not None
        assert set(cluster.writes) <= cluster.published.data.rows
        leader.start()

    run(script, REGIONS, STRICT, list(Flavor)[step_count % 2], standby_site="dc3")


@pytest.mark.quick
def test_a_lost_region_waits_for_an_operator_and_returns_as_a_standby() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, world, primacy = fleet.clusters[0], fleet.world, fleet.workstation
        p, r1, s1, _ = cluster.members
        with world.cut((p.host, s1.host)):
            fleet.checker.on_fault()
            await asyncio.sleep(4)
            (standby,) = (await primacy.call(CLUSTERS, cluster_pb2.GetStandbysRequest(cluster="dr"))).standbys
            assert standby.missing_transactions == pytest.approx(len(p.data.rows - s1.data.rows), abs=1)
            assert standby.missing_transactions > 5
            p.kill()
            r1.kill()
        fleet.checker.on_fault()
        await asyncio.sleep(20)
        assert cluster.published is p
        story = health_of(fleet).story
        assert f"`primacy failover {p.key} --to dr`" in story.action

        assert not await primacy.run("failover shop")
        assert await primacy.run("failover shop --to dr")
        assert await _has_sources(fleet, {"s2": "s1"})
        p.start()
        r1.start()
        fleet.checker.on_fault()
        await asyncio.sleep(10)
        for server in (p, r1):
            await primacy.insist(f"server rebuild {server.key}")
            await asyncio.sleep(10)
        assert await _has_sources(fleet, IN_DR)

    run(script, REGIONS, standby_site="dc3", node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_one_command_accepts_the_loss_of_a_region_and_leaves_the_policy_strict(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, world, primacy = fleet.clusters[0], fleet.world, fleet.workstation
        p, r1, r2, s1, s2 = cluster.members
        with world.cut((p.host, s1.host)):
            fleet.checker.on_fault()
            await asyncio.sleep(4)
            for server in (p, r1, r2):
                server.kill()
        fleet.checker.on_fault()
        lost = cluster.writes.keys() - s1.data.rows
        assert lost
        await asyncio.sleep(20)
        command = f"failover {p.key} --to dr --accept-loss"
        shown = status(fleet)
        assert re.search(rf"To do, if .*: start mysqld at {p.key} .* Or: 1\. primacy {command} This promotes", shown), (
            shown
        )
        assert "policy set" not in health_of(fleet).story.advice.text

        assert not await primacy.run("failover shop --to dr")
        assert "--accept-loss accepts this one loss" in primacy.refusal
        assert await primacy.run(command), primacy.refusal
        await asyncio.sleep(15)
        assert cluster.published is s1
        assert (cluster.routed[-1].server, s1.variables.source_enabled, s2.channel.acknowledges) == (s1, True, True)
        assert not health_of(fleet).story.nothing_lost

        # Clients have seen the lost writes committed, so no server that has them is rebuilt automatically.
        for server in (p, r1, r2):
            server.start()
        fleet.checker.on_fault()
        await asyncio.sleep(30)
        assert lost <= p.data.rows
        assert lost <= r1.data.rows | r2.data.rows

    run(script, "p@dc1 -> r1@dc2 r2@dc1 s1@dc3(s2@dc3)", STRICT, flavor, standby_site="dc3", node_count=1)


def test_a_standby_of_one_server_needs_a_lower_durability_to_take_writes() -> None:
    async def script(fleet: Fleet) -> None:
        *region, _ = fleet.clusters[0].members
        for server in region:
            server.kill()
        fleet.checker.on_fault()
        await asyncio.sleep(15)
        action = health_of(fleet).story.action
        assert re.search(r"start mysqld .*; or `primacy policy set shop --durability async.*--to dr`", action), action

    run(script, "p@dc1 -> r1@dc2 r2@dc1 s1@dc3", STRICT, standby_site="dc3", node_count=1)


@pytest.mark.quick
def test_a_standby_leaves_and_joins_again_with_its_name() -> None:
    async def script(fleet: Fleet) -> None:
        p, _, s1, _ = fleet.clusters[0].members
        primacy = fleet.workstation

        async def primary_of_dr() -> str:
            return str((await primacy.call(PRIMARIES, primary_pb2.GetPrimaryRequest(cluster="dr"))).primary.endpoint)

        for _ in range(2):
            assert await primary_of_dr() == str(p.key)
            assert await primacy.run("cluster standby unset dr")
            await asyncio.sleep(2)
            assert await primary_of_dr() == str(s1.key)
            assert [member.subcluster for member in health_of(fleet).members] == ["", ""]
            assert await primacy.run("cluster standby set dr --of shop")
            assert await _has_sources(fleet, {"r1": "p", "s1": "p", "s2": "s1"})
            assert len((await primacy.call(PRIMARIES, primary_pb2.ListPrimariesRequest())).primaries) == 1

    run(script, REGIONS, standby_site="dc3", node_count=1)


def test_the_plan_for_an_existing_standby_names_the_servers_that_are_replaced() -> None:
    async def script(fleet: Fleet) -> None:
        _, _, s1, s2 = fleet.clusters[0].members
        primacy = fleet.workstation
        assert await primacy.run("cluster standby unset dr")
        await asyncio.sleep(2)
        s1.variables.assign("read_only", "OFF")
        await fleet.application_in("dc3").write(s1.key)
        s1.variables.assign("read_only", "ON")
        await asyncio.sleep(2)

        for is_plan in (False, True):
            request = cluster_pb2.SetStandbyRequest(cluster="shop", standby="dr", rebuild=True, validate_only=is_plan)
            effects = " ".join((await primacy.call(CLUSTERS, request)).declaration.effects)
            assert ("already a standby" in effects) == is_plan
            assert all(f"all data of {server.key} is replaced" in effects for server in (s1, s2))
        for server in (s2, s1):
            await primacy.insist(f"server rebuild {server.key}")

    run(script, REGIONS, standby_site="dc3", node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
@pytest.mark.parametrize(
    ("standby", "durability", "sources"),
    [
        pytest.param("s1@dc3(s2@dc3)", "--durability semi-sync", {"s1": "p", "s2": "s1"}, id="managed"),
        pytest.param("s1@dc3(s2@dc3)", "", {"s1": "p", "s2": "s1"}, id="it gets its replica back"),
        pytest.param("s1@dc3(s2@dc3(s3@dc3))", "", {"s1": "s2", "s2": "p", "s3": "s2"}, id="it is moved itself"),
    ],
)
def test_primary_of_a_standby_catches_up_after_a_restart_with_semi_sync_in_its_option_file(
    standby: str, durability: str, sources: Mapping[str, str], flavor: Flavor
) -> None:
    async def script(fleet: Fleet) -> None:
        primary, *replicas = fleet.clusters[0].members
        replicas[0].kill()
        fleet.checker.on_fault()
        await asyncio.sleep(2)
        replicas[0].start()
        assert await _has_sources(fleet, sources)
        count = len(primary.data.history)
        assert await fleet.world.until(lambda: all(len(replica.data.history) >= count for replica in replicas), 5)

    topology, policy = f"p@dc1 -> {standby}", f"--mode act {durability}"
    run(script, topology, policy, flavor, SemiSync.NO_TIMEOUT, standby_site="dc3", node_count=1, wan_delay_s=0.02)
