"""Clusters that were once called healthy, and then had no working failover."""

import asyncio
from typing import Any

import pytest
from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1 import health_pb2, recovery_pb2

from lab.sites import SemiSync
from services.ctl.client import RECOVERY
from services.shared.advice.convert import advice_from_proto
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.promises import condition_of, health_of, is_promising, kill_as_announced
from tests.simulation.scripts import STRICT, THREE, run
from tests.support.advice import changes_of

pytestmark = pytest.mark.quick

DELAYED = "p@dc1 -> r1@dc2 r2@dc3{delay=3600}"


@pytest.mark.parametrize("flavor", Flavor)
def test_only_the_upgraded_replica_has_the_last_writes(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        assert is_promising(fleet)
        await kill_as_announced(fleet, p, ahead=r1)
        assert fleet.clusters[0].published is r2

    run(script, THREE, STRICT, flavor, upgraded=("r1",))


@pytest.mark.parametrize("topology", [DELAYED, "p@dc1 -> r1@dc2"])
def test_commits_that_would_wait_after_a_failover_are_announced(topology: str) -> None:
    async def script(fleet: Fleet) -> None:
        ready = condition_of(fleet, Condition.TYPE_FAILOVER_READY)
        assert (ready.reason, "a failover to r1.dc2:3306" in ready.evidence) == ("commits-would-wait", True)

    run(script, topology, STRICT, node_count=1)


def test_indirect_replica_is_moved_if_it_could_acknowledge() -> None:
    async def script(fleet: Fleet) -> None:
        (move,) = changes_of(advice_from_proto(condition_of(fleet, Condition.TYPE_FAILOVER_READY).advice).options[0])
        assert move.command == "server relocate r2.dc3:3306 --below p.dc1:3306"
        assert await fleet.workstation.send(move)
        assert await fleet.world.until(lambda: is_promising(fleet), 15)

    run(script, "p@dc1 -> r1@dc2(r2@dc3)", STRICT, node_count=1)


@pytest.mark.parametrize("features", [{}, {"filtered": ("r3",)}], ids=["delayed", "filtered"])
@pytest.mark.parametrize("flavor", Flavor)
def test_replica_that_cannot_hand_over_its_last_write_delays_no_failover(
    flavor: Flavor, features: dict[str, Any]
) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2, r3 = fleet.clusters[0].members
        assert is_promising(fleet)
        await kill_as_announced(fleet, p, ahead=r3)
        assert fleet.clusters[0].published in (r1, r2)

    run(script, f"{THREE} r3@dc3{'' if features else '{delay=3600}'}", STRICT, flavor, **features, node_count=1)


def test_write_that_only_a_delayed_replica_acknowledges_is_not_promised() -> None:
    async def script(fleet: Fleet) -> None:
        p, _, r2 = fleet.clusters[0].members
        await kill_as_announced(fleet, p, ahead=r2)

    run(script, DELAYED, semi_sync=SemiSync.DEFAULT_TIMEOUT, node_count=1)


def test_replica_applies_its_relay_log_before_it_follows_a_fresh_clone() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        p, r1, r2, r3 = cluster.members
        r2.channel.busy_until_s = fleet.world.now_s + 10
        await asyncio.sleep(6)
        r1.data.purge()
        r3.data.purge()
        await asyncio.sleep(1)
        p.kill()
        fleet.checker.on_fault()
        await asyncio.sleep(10)
        assert cluster.published is r1
        assert (r2.channel.replicates, r2.channel.info.source) == (True, r1.key)

    run(script, f"{THREE} r3@dc3", node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_strict_pair_without_its_replica_is_never_writable(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        fleet.clusters[0].members[1].kill()
        fleet.checker.on_fault()
        await asyncio.sleep(2)
        for second in range(25):
            writable = condition_of(fleet, Condition.TYPE_WRITABLE)
            assert (writable.status, writable.severity) == (Condition.STATUS_FALSE, SEVERITY_CRITICAL), second
            assert second < 5 or health_of(fleet).verdict == health_pb2.VERDICT_CRITICAL
            await asyncio.sleep(1)

    run(script, "p@dc1 -> r1@dc2", STRICT, flavor, node_count=1)


@pytest.mark.parametrize("wake_up_s", [0.2, 5])
def test_lower_durability_releases_a_commit_whose_thread_runs_late(wake_up_s: float) -> None:
    async def script(fleet: Fleet) -> None:
        primary, replica = fleet.clusters[0].members
        replica.kill()
        fleet.checker.on_fault()
        await asyncio.sleep(5)
        assert primary.waiting_commits

        primary.wake_up_s = wake_up_s
        first = min(primary.waiting_commits)
        assert await fleet.workstation.run("policy set fleet --durability semi-sync")

        assert await fleet.world.until(lambda: first not in primary.waiting_commits, 8)
        primary.wake_up_s = 0

    run(script, "p@dc1 -> r1@dc2", STRICT, node_count=1)


@pytest.mark.parametrize(
    ("labels_query", "successor"),
    [("SELECT site AS data_center; SELECT missing AS region", "r2.dc1"), ("SELECT missing AS data_center", "p.dc1")],
    ids=["another label fails", "the site is unknown"],
)
def test_failed_label_query_allows_no_promotion_in_another_site(labels_query: str, successor: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        ready = condition_of(fleet, Condition.TYPE_FAILOVER_READY)
        assert ready.reason == ("failover-refused" if successor == "p.dc1" else "")
        cluster.members[0].kill()
        fleet.checker.on_fault()
        await asyncio.sleep(8)
        assert str(cluster.published) == successor

    run(script, "p@dc1 -> r1@dc2 r2@dc1", "--prevent-cross-data-center", labels_query=labels_query, node_count=1)


def test_strict_durability_is_not_refused_while_its_reconciliation_reconnects_the_replica() -> None:
    async def script(fleet: Fleet) -> None:
        primary = fleet.clusters[0].members[0]
        request = recovery_pb2.PlanRequest(instance=str(primary.key), kind=recovery_pb2.RECOVERY_KIND_RECONCILE)
        assert await fleet.workstation.run(f"policy set fleet {STRICT}")

        calls = []
        while not primary.variables.source_enabled:
            calls.append(fleet.world.spawn(fleet.workstation.read(RECOVERY, request)))
            await asyncio.sleep(0.01)

        assert {response.plan.refusal_reason for response in await asyncio.gather(*calls)} == {""}

    run(script, "p@dc1 -> r1@dc2", wan_delay_s=0.01, node_count=1)
