"""Drains, rolls, new and retired servers, and drills."""

import asyncio
from functools import partial

import pytest
from primacy.recovery.v1 import planned_work_pb2

from lab.topology import InstanceSpec
from services.shared.runtime.clock import until_tick_s
from services.shared.topology.instance import PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.promises import health_of
from tests.simulation.script_steps import recovery_node, upgrade, watch_alarms
from tests.simulation.scripts import STRICT, THREE, run

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("flavor", "policy", "topology"),
    [(Flavor.MYSQL, STRICT, THREE), (Flavor.MARIADB, "", "p@dc1 -> r1@dc2(r2@dc3)")],
    ids=["strict", "chain"],
)
def test_roll_upgrades_with_one_switchover_and_no_alarm(flavor: Flavor, policy: str, topology: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, alarms, serviced = fleet.clusters[0], watch_alarms(fleet), list[str]()
        assert not await fleet.workstation.roll(cluster.cluster_id, partial(upgrade, fleet, serviced))
        await asyncio.sleep(8)
        assert serviced == (["r1.dc2", "r2.dc3", "p.dc1"] if topology == THREE else ["r2.dc3", "r1.dc2", "p.dc1"])
        assert (cluster.epoch, list(cluster.defects()), alarms) == (2, [], [])
        assert health_of(fleet).last_promotion.HasField("outage")

    run(script, topology, policy, flavor, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
@pytest.mark.parametrize("victim", [0, 2], ids=["primary", "replica"])
def test_roll_stops_after_a_crash_that_analysis_has_not_reported_yet(flavor: Flavor, victim: int) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, serviced = fleet.clusters[0], list[str]()

        async def crash(key: InstanceKey) -> None:
            serviced.append(key.host)
            if len(serviced) == 1:
                await asyncio.sleep(3 + until_tick_s(1) + 0.05)  # Just after a review of the conditions.
                cluster.members[victim].kill()
                fleet.checker.on_fault()
                await asyncio.sleep(0.3)

        problem = await fleet.workstation.roll(cluster.cluster_id, crash)
        assert serviced == ["r1.dc2"]
        assert "no further server is drained" in problem

    run(script, THREE, flavor=flavor, node_count=1)


def test_only_one_of_two_simultaneous_drains_gets_the_last_acknowledging_replica() -> None:
    async def script(fleet: Fleet) -> None:
        _, *replicas = fleet.clusters[0].members
        results = await asyncio.gather(*(fleet.workstation.run(f"drain {replica.key}") for replica in replicas))
        assert sorted(results) == [False, True]
        assert [replica.variables.replica_enabled for replica in replicas] == [not drained for drained in results]

    run(script, THREE, STRICT)


def test_a_blank_server_replaces_the_primary_without_an_alarm() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, alarms, blank = fleet.clusters[0], watch_alarms(fleet), fleet.add_server(InstanceSpec("n", "dc1"))
        old = cluster.members[0]
        cluster.members.append(blank)
        assert await fleet.workstation.run(f"add {blank.key} --cluster {cluster.cluster_id}")
        assert await fleet.workstation.run(f"retire {old.key}")
        old.kill()
        fleet.checker.on_fault()
        cluster.members.remove(old)
        fleet.world.servers.remove(old)
        await asyncio.sleep(20)
        assert (list(cluster.defects()), alarms, len(health_of(fleet).members)) == ([], [], 3)

    run(script, THREE, STRICT, node_count=1)


@pytest.mark.parametrize("is_healthy", [True, False])
def test_a_drill_runs_only_in_a_healthy_cluster(is_healthy: bool) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        request = planned_work_pb2.SetDrillRequest(cluster=cluster.cluster_id, weekly=True)
        request.begin_time.FromDatetime(fleet.world.time_of(fleet.world.now_s + 3))
        await fleet.workstation.until_idle(request)
        if not is_healthy:
            cluster.members[2].kill()
            fleet.checker.on_fault()
        await asyncio.sleep(12)
        drill = health_of(fleet).planned_work.drill
        assert (cluster.epoch, "not healthy" in drill.problem) == (1 + is_healthy, not is_healthy)
        assert drill.next_time.seconds - drill.last_time.seconds == 7 * 86_400

    run(script, THREE, node_count=1)


def test_mariadb_replica_keeps_its_promotion_rule_when_its_former_address_is_forgotten() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, new = fleet.clusters[0], fleet.add_server(InstanceSpec("n", "dc3"))
        old = cluster.members[2]
        assert await fleet.workstation.run(f"server rule set {old.key} must-not")
        old.kill()
        new.kill()
        new.server_id, new.data = old.server_id, old.data
        cluster.members[2] = new
        fleet.world.servers.remove(old)
        new.start()
        fleet.checker.on_fault()
        await asyncio.sleep(5)
        assert await fleet.workstation.run(f"discover {new.key}")
        assert await fleet.workstation.run(f"server forget {old.key}")
        await asyncio.sleep(5)
        snapshot = recovery_node(fleet).state.snapshot
        assert (snapshot.at(old.key), snapshot.instances[new.key].promotion_rule) == (None, PromotionRule.MUST_NOT)

    run(script, THREE, STRICT, Flavor.MARIADB, node_count=1)
