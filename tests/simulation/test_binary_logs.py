"""The policy purges binary logs from small disks during faults, and strands no member that it has not given up."""

import asyncio
from copy import replace

import pytest

from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.server import Flavor
from tests.faults.plan import Agents
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.rounds import play
from tests.simulation.scenario import Day, draw
from tests.simulation.script_steps import leader, recoveries, takes_writes, wait
from tests.simulation.scripts import STRICT, THREE, run

POLICY = "--purge-logs-older-than 1s"
DISK_BYTES = 150_000


async def pass_time(fleet: Fleet, length_s: int, *servers: Server) -> None:
    """Let time pass in which the disks of some servers must not fill."""
    for _ in range(length_s):
        await wait(fleet, 1)
        assert all(fleet.agents[server].free_percent for server in servers)


@pytest.mark.parametrize("flavor", Flavor)
def test_replica_keeps_the_logs_that_its_sibling_needs_after_a_failover(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        assert await fleet.world.until(lambda: bool(r1.data.purged), 600)
        assert await fleet.world.until(lambda: fleet.agents[r1].free_percent < 27, 600)
        r2.kill()
        count = len(r1.data.purged)
        await pass_time(fleet, 5)
        assert await fleet.workstation.run(f"server purge-logs {r1.key}"), fleet.workstation.refusal
        assert len(r1.data.purged) > count
        p.kill()
        r2.start()
        await wait(fleet, 10)
        assert await takes_writes(fleet, r1)
        assert not fleet.checker.purges.given_up

    run(script, THREE, f"{STRICT} {POLICY}", flavor, node_count=1, agents=Agents.ALL, log_disk_bytes=DISK_BYTES)


@pytest.mark.parametrize("flavor", Flavor)
def test_absent_replica_is_given_up_before_the_disks_are_full_and_then_rebuilt(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        r2.kill()
        async with asyncio.timeout(600):
            while not p.data.purged or len(p.data.purged) <= len(r2.data.history):
                await pass_time(fleet, 1, p, r1)
        await pass_time(fleet, 30, p, r1)
        assert fleet.checker.purges.given_up == {r2}
        written = set(p.data.rows)
        r2.start()
        await wait(fleet, 1)
        assert await fleet.world.until(lambda: r2.channel.replicates and written <= r2.data.rows, 120)

    run(script, THREE, f"{STRICT} {POLICY}", flavor, node_count=1, agents=Agents.ALL, log_disk_bytes=DISK_BYTES)


@pytest.mark.parametrize("flavor", Flavor)
def test_new_leader_purges_up_to_the_last_reading_of_an_absent_member(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        assert await fleet.world.until(lambda: fleet.agents[p].free_percent < 35, 600)
        r2.kill()
        await wait(fleet, 2)
        former = leader(fleet)
        former.kill()
        assert not p.data.purged
        assert await fleet.world.until(lambda: bool(p.data.purged and r1.data.purged), 120)
        assert leader(fleet) is not former
        assert not fleet.checker.purges.given_up
        written = set(p.data.rows)
        r2.start()
        assert await fleet.world.until(lambda: r2.channel.replicates and written <= r2.data.rows, 60)
        assert not r2.copies

    run(script, THREE, f"{STRICT} {POLICY}", flavor, agents=Agents.ALL, log_disk_bytes=DISK_BYTES)


@pytest.mark.parametrize("flavor", Flavor)
def test_no_disk_fills_during_a_long_copy(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        assert await fleet.world.until(lambda: fleet.agents[p].free_percent < 50, 600)
        assert await fleet.workstation.run(f"server rebuild {r2.key} --no-wait"), fleet.workstation.refusal
        async with asyncio.timeout(600):
            while not r2.copies:
                await pass_time(fleet, 1, p, r1)
        assert len(p.data.purged) > len(p.data.history) / 2
        written = set(p.data.rows)
        assert await fleet.world.until(lambda: r2.channel.replicates and written <= r2.data.rows, 60)
        assert r2.copies == [True]

    policy = f"{STRICT} {POLICY}"
    run(script, THREE, policy, flavor, node_count=1, agents=Agents.ALL, log_disk_bytes=DISK_BYTES, copy_s=150)


@pytest.mark.parametrize("lost", ["leader", "primary"])
def test_replica_is_not_left_stopped_between_two_batches(lost: str) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        r2.kill()
        assert await fleet.world.until(lambda: fleet.agents[p].free_percent < 50, 600)
        r2.start(skips_replica_start=True)
        assert await fleet.world.until(lambda: r2.channel.replicates, 15)
        assert await fleet.world.until(lambda: not r2.channel.replicates, 15)
        (leader(fleet) if lost == "leader" else p).kill()
        await wait(fleet, 1)
        assert await fleet.world.until(lambda: r2.channel.replicates, 30)
        await wait(fleet, 10)
        assert r2.channel.replicates
        assert await takes_writes(fleet, p if lost == "leader" else r1)

    node_count = 3 if lost == "leader" else 1
    run(script, THREE, f"{STRICT} {POLICY}", node_count=node_count, agents=Agents.ALL, log_disk_bytes=DISK_BYTES // 3)


@pytest.mark.parametrize("seed", range(6))
def test_no_purge_strands_a_member_in_an_ordinary_month(seed: int) -> None:
    month = draw(seed, day=Day.ORDINARY)
    layout = replace(month.layout, fleet_policy=f"{month.layout.fleet_policy} {POLICY}".strip())
    outcome = play(replace(month, layout=layout, agents=Agents.ALL, log_disk_bytes=DISK_BYTES))
    assert not outcome.violations, outcome.report()


def test_request_that_changes_roles_waits_for_a_purge() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members

        def is_purging_far_away() -> bool:
            changes = recoveries(fleet, RecoveryKind.TOPOLOGY_CHANGE)
            return any(change.failed == r1.key and change.end_time is None for change in changes)

        assert await fleet.workstation.run(f"cluster name set {p.key} shop")
        async with asyncio.timeout(600):
            while not is_purging_far_away():  # noqa: ASYNC110  Simulated time.
                await asyncio.sleep(0.01)
        assert await fleet.workstation.run(f"cluster standby set {r2.key} --of shop --name dr"), (
            fleet.workstation.refusal
        )

    run(script, THREE, POLICY, node_count=1, agents=Agents.ALL, log_disk_bytes=DISK_BYTES, wan_delay_s=0.05)
