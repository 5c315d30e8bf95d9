"""How long a failover takes on the virtual clock, which does not depend on the load of the machine."""

import asyncio
from collections import Counter
from copy import replace
from typing import Final

import pytest

from lab.sites import SemiSync
from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.rules.decision.decision import Row
from services.shared.topology.server import Flavor
from tests.faults.plan import Agents
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account
from tests.simulation.model.world import Link
from tests.simulation.round_trips import layout_of, outage_s, round_trips
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario
from tests.simulation.scripts import STRICT, THREE, run

pytestmark = pytest.mark.quick

ALL: Final = tuple(Link)


@pytest.mark.parametrize(
    ("flavor", "durability", "links", "budget"),
    [
        (Flavor.MYSQL, "semi-sync", ALL, 10),
        (Flavor.MYSQL, "strict", ALL, 15),
        (Flavor.MYSQL, "strict", [Link.SERVERS], 9),
        (Flavor.MYSQL, "strict", [Link.NODES], 1),
        (Flavor.MYSQL, "strict", [Link.RAFT], 3),
        (Flavor.MARIADB, "strict", ALL, 18),  # One is the probe that shows a replica receiving until the end.
    ],
)
def test_round_trips_stay_within_their_budget(flavor: Flavor, durability: str, links: list[Link], budget: int) -> None:
    assert round_trips(flavor, durability, links) <= budget


def test_work_until_the_promotion_stays_within_its_budget() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        primary, *replicas = cluster.members
        leader, *followers = sorted(
            (node.recovery.app for node in fleet.nodes if node.recovery), key=lambda app: not app.node.may_act
        )

        def work_of(app: RecoveryApp) -> Counter[str]:
            state = app.node.state
            return Counter(
                rows=app.decisions.row_counts.total(),
                findings=state.judgements,
                conversions=sum(state.version_of(cluster.cluster_id)),  # Of readings and of records.
                log_entries=max(
                    member.loop.machine.mark.applied_index for member in fleet.installation.members.values()
                ),
            )

        fleet.world.added_delays_s = dict.fromkeys(Link, 0.002)
        await asyncio.sleep(4)
        before = {app: work_of(app) for app in (leader, *followers)}
        primary.kill()
        outage = asyncio.create_task(outage_s(fleet))
        assert await fleet.world.until(lambda: any(replica.admits(Account.APPLICATION) for replica in replicas), 1)
        work = {app: work_of(app) - earlier for app, earlier in before.items()}
        await outage
        assert work[leader] <= Counter(rows=20, findings=4, conversions=6, log_entries=3)
        assert all(work[app] <= Counter(rows=2, findings=1, conversions=3, log_entries=3) for app in followers)

    run(script, THREE, STRICT)


async def _kill_primary_and_await_successor(fleet: Fleet) -> Server:
    primary, *replicas = fleet.clusters[0].members
    primary.kill()
    fleet.checker.on_fault()
    assert await fleet.world.until(lambda: any(replica.admits(Account.APPLICATION) for replica in replicas), 2)
    return next(replica for replica in replicas if replica.admits(Account.APPLICATION))


@pytest.mark.parametrize("flavor", Flavor)
def test_first_strict_commit_waits_for_no_journal_entry_after_the_promotion(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        fleet.world.added_delays_s = {Link.RAFT: 0.1}
        successor = await _kill_primary_and_await_successor(fleet)
        await fleet.application_in("dc2").write(successor.key)
        assert any(write.server is successor for write in cluster.writes.values())
        assert cluster.published is not successor
        assert await fleet.world.until(lambda: cluster.published is successor, 1)

    run(script, THREE, STRICT, flavor)


@pytest.mark.parametrize(
    ("flavor", "then"), [(Flavor.MYSQL, "stays"), (Flavor.MARIADB, "restarts"), (Flavor.MYSQL, "dies")]
)
def test_commit_on_a_successor_survives_a_leader_that_has_not_recorded_the_promotion(flavor: Flavor, then: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, world, primary = fleet.clusters[0], fleet.world, fleet.clusters[0].published
        first, second, leader = sorted(fleet.nodes, key=lambda node: node.leads)
        world.added_delays_s = {Link.SERVERS: 0.002}
        successor = await _kill_primary_and_await_successor(fleet)
        with world.cut((leader.host, first.host)), world.cut((leader.host, second.host)):
            await fleet.application_in("dc2").write(successor.key)
            assert any(write.server is successor for write in cluster.writes.values())
            leader.kill()
        if then != "stays":
            successor.kill()
        if then == "restarts":
            successor.start()
        await world.until(lambda: cluster.published is not primary, 8)
        assert cluster.published is successor

    run(script, "p@dc1 -> r1@dc2 r2@dc3 r3@dc3", STRICT, flavor)


@pytest.mark.parametrize("flavor", Flavor)
def test_primary_behind_a_forwarder_is_replaced_without_the_failure_timeout(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        primary = fleet.clusters[0].members[0]
        primary.is_behind_forwarder = True
        primary.kill()
        assert await outage_s(fleet) < 0.5

    run(script, THREE, flavor=flavor)


def test_failover_is_not_decided_again_while_it_is_registered() -> None:
    async def script(fleet: Fleet) -> None:
        (app,) = (node.recovery.app for node in fleet.nodes if node.recovery and node.recovery.app.node.may_act)
        fleet.world.added_delays_s = {Link.RAFT: 0.1}
        fleet.clusters[0].members[0].kill()
        outage = asyncio.create_task(outage_s(fleet))
        await asyncio.sleep(0.05)
        count = app.decisions.row_counts[Row.DEAD_PRIMARY]
        app.consider()
        await asyncio.sleep(0.1)
        assert app.decisions.row_counts[Row.DEAD_PRIMARY] == count > 0
        await outage

    run(script, THREE)


def test_leader_that_cannot_register_a_failover_reports_the_blocker() -> None:
    async def script(fleet: Fleet) -> None:
        (leader,) = (node for node in fleet.nodes if node.recovery and node.recovery.app.node.may_act)
        assert leader.recovery is not None
        fleet.world.added_delays_s = {Link.RAFT: 0.1}
        fleet.clusters[0].members[0].kill()
        fleet.checker.on_fault()
        await asyncio.sleep(0.05)
        first, second, _ = (node.host for node in sorted(fleet.nodes, key=lambda node: node is leader))
        with fleet.world.cut(first), fleet.world.cut(second):
            await asyncio.sleep(10)
            assert leader.recovery.app.blocked("")

    run(script, THREE)


async def _kill_primary_and_hang_replica(fleet: Fleet) -> asyncio.Task[float]:
    """Let a replica hang after it was read and before it is frozen; return the task that measures the outage."""
    primary, _, replica = fleet.clusters[0].members
    fleet.world.added_delays_s = {Link.RAFT: 0.02}
    primary.kill()
    outage = asyncio.create_task(outage_s(fleet))
    await asyncio.sleep(0.03)
    replica.hung = True
    return outage


def test_replica_that_hangs_as_the_primary_dies_is_waited_for_until_its_probe_fails() -> None:
    async def script(fleet: Fleet) -> None:
        assert await (await _kill_primary_and_hang_replica(fleet)) < 3

    run(script, THREE, semi_sync=SemiSync.DEFAULT_TIMEOUT)


def test_replica_that_hangs_is_waited_for_if_the_failover_needs_it() -> None:
    async def script(fleet: Fleet) -> None:
        outage = await _kill_primary_and_hang_replica(fleet)
        await asyncio.sleep(4)
        fleet.clusters[0].members[2].hung = False
        fleet.world.changed()
        assert await outage < 4.5

    run(script, THREE, STRICT)


@pytest.mark.parametrize(("flavor", "after_s"), [(Flavor.MYSQL, 1.0), (Flavor.MYSQL, 1.5), (Flavor.MARIADB, 1.25)])
def test_vanished_strict_primary_is_replaced_soon_after_a_short_failure_timeout(flavor: Flavor, after_s: float) -> None:
    async def script(fleet: Fleet) -> None:
        members = fleet.clusters[0].members
        for member in members:
            member.variables.net_timeout_s = 9  # What a reconciliation sets on a stock server.
        await asyncio.sleep(after_s)
        with fleet.world.cut(members[0].host):
            assert await outage_s(fleet) < 2.6  # The timeout, one interval of the probes, and the fence.

    run(script, THREE, f"{STRICT} --failure-timeout 2s", flavor)


@pytest.mark.parametrize(("flavor", "after_s"), [(Flavor.MYSQL, 3.0), (Flavor.MARIADB, 3.1)])
def test_failure_timeout_of_one_second_replaces_a_vanished_primary_within_two(flavor: Flavor, after_s: float) -> None:
    async def script(fleet: Fleet) -> None:
        await asyncio.sleep(after_s)
        with fleet.world.cut(fleet.clusters[0].members[0].host):
            assert await outage_s(fleet) < 1.6

    run(script, THREE, f"{STRICT} --failure-timeout 1s", flavor)


@pytest.mark.parametrize("flavor", Flavor)
def test_default_outlasts_network_outages_of_one_and_a_half_seconds_and_replaces_a_lost_host_in_three(flavor):
    async def script(fleet):
        primary = fleet.clusters[0].members[0]
        await asyncio.sleep(10)
        for tenths in range(5):  # Each begins at another point between two probes.
            with fleet.world.cut(primary.host):
                await asyncio.sleep(1.5)
            await asyncio.sleep(3 + tenths / 10)
        assert fleet.clusters[0].endpoint == primary.key
        with fleet.world.cut(primary.host):
            assert 2.2 < await outage_s(fleet) < 3

    layout = replace(layout_of(flavor, "strict"), fleet_policy="", stock_channels=True)
    outcome = play(Scenario(1, layout, has_default_durability=True, node_count=1), script=script)
    assert not outcome.violations, outcome.report()


def test_failure_timeout_of_one_second_needs_a_strict_durability() -> None:
    async def script(fleet: Fleet) -> None:
        command = "policy set fleet --failure-timeout 1s --reason test"
        assert not await fleet.workstation.run(command)
        assert await fleet.workstation.run(f"policy set fleet {STRICT} --reason test")
        assert await fleet.workstation.run(command)

    run(script, THREE, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_reconciled_replicas_are_not_yet_reconnecting_when_a_vanished_primary_is_replaced(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        await asyncio.sleep(4)
        with fleet.world.cut(fleet.clusters[0].members[0].host):
            assert await outage_s(fleet) < 3.2  # The failure timeout of a strict cluster, and the failover.

    outcome = play(Scenario(1, replace(layout_of(flavor, "strict"), stock_channels=True)), script=script)
    assert not outcome.violations, outcome.report()


@pytest.mark.parametrize(("policy", "is_complete"), [("--loss lossless", True), ("", False)])
def test_rescue_outlasts_its_timeout_only_if_the_failover_depends_on_it(policy: str, *, is_complete: bool) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, application = fleet.clusters[0], fleet.application_in("dc1")
        primary, replica = cluster.members
        with fleet.world.cut((primary.host, replica.host)):
            for _ in range(6):
                await application.write(primary.key, transfer_s=25)
            primary.kill()
        await outage_s(fleet)
        assert (primary.data.rows <= replica.data.rows) is is_complete

    run(script, "p@dc1 -> r1@dc2", policy, agents=Agents.ALL, node_count=1)
