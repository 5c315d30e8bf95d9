"""A strict pair with `--degrade-after`: the length of its pauses, changes of its policy, and the loss of the leader."""

import asyncio
from functools import partial

import pytest
from primacy.recovery.v1 import health_pb2

from lab.sites import SemiSync
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.promises import health_of, is_promising
from tests.simulation.script_steps import next_write_s, upgrade, watch_alarms
from tests.simulation.scripts import DEGRADING, PAIR, STRICT, THREE, run


@pytest.mark.quick
@pytest.mark.parametrize("flavor", Flavor)
def test_commits_pause_for_the_time_of_the_policy(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        primary, replica = fleet.clusters[0].members
        assert is_promising(fleet)
        with fleet.world.cut((primary.host, replica.host)):
            assert 5 <= await next_write_s(fleet) <= 7
            assert await fleet.world.until(lambda: health_of(fleet).verdict == health_pb2.VERDICT_WARNING, 7)
        assert await fleet.world.until(partial(is_promising, fleet), 20)

        replica.kill()
        assert 5 <= await next_write_s(fleet) <= 7

    run(script, PAIR, DEGRADING, flavor, node_count=1)


@pytest.mark.parametrize(
    ("policy", "semi_sync", "max_pause_s"),
    [(DEGRADING, SemiSync.OFF, 1.5), ("--durability semi-sync", SemiSync.OFF, 1.5), ("", SemiSync.DEFAULT_TIMEOUT, 11)],
    ids=["degrading", "semi-sync", "by hand"],
)
def test_pair_is_rolled(policy: str, semi_sync: SemiSync, max_pause_s: float) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, alarms = fleet.clusters[0], watch_alarms(fleet)
        assert not await fleet.workstation.roll(cluster.cluster_id, partial(upgrade, fleet, []))
        assert (cluster.epoch, cluster.is_degraded, cluster.rightful.variables.source_enabled) == (2, False, True)
        assert fleet.checker.liveness.longest_outage_s < max_pause_s
        assert not (policy and alarms), alarms

    run(script, PAIR, policy, semi_sync=semi_sync, node_count=1)


def test_option_needs_a_strict_durability_and_can_be_withdrawn() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, primacy, until = fleet.clusters[0], fleet.workstation, fleet.world.until
        (primary, replica), set_policy = cluster.members, f"policy set {cluster.cluster_id}"
        assert not await primacy.run(f"{set_policy} --durability semi-sync --degrade-after 5s")
        assert "needs a strict durability" in primacy.refusal
        assert not await primacy.run(f"drain {replica.key}")
        assert "--degrade-after 5s" in primacy.refusal

        replica.kill()
        fleet.checker.on_fault()
        assert await until(lambda: "--degrade-after 5s" in health_of(fleet).story.advice.text, 30)
        assert await primacy.run(f"{set_policy} {DEGRADING}")
        assert await next_write_s(fleet) < 5

        assert await primacy.run(f"{set_policy} --degrade-after 0s")
        assert await until(lambda: primary.variables.source_enabled, 5)
        assert cluster.is_degraded
        assert await primacy.run(f"{set_policy} --durability async")
        assert await until(lambda: not cluster.is_degraded, 5)

    run(script, PAIR, STRICT, node_count=1)


def test_three_servers_degrade_only_without_both_replicas() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        primary, first, second = cluster.members
        first.kill()
        assert not await fleet.world.until(lambda: cluster.is_degraded, 10)
        second.kill()
        assert await next_write_s(fleet) <= 7
        first.start()
        assert await fleet.world.until(lambda: not cluster.is_degraded, 20)
        await asyncio.sleep(8)
        primary.kill()
        assert await next_write_s(fleet) < 2

    run(script, THREE, DEGRADING, node_count=1)


def test_next_leader_finishes_after_a_crash_at_each_entry_of_the_journal() -> None:
    async def script(fleet: Fleet) -> None:
        world, cluster, (node,) = fleet.world, fleet.clusters[0], fleet.nodes

        async def crash_at(entry: int) -> None:
            count = fleet.checker.record_count + entry
            assert await world.until(lambda: fleet.checker.record_count >= count, 30)
            node.kill()
            await asyncio.sleep(0.1)
            node.start()

        for entry in (1, 2, 3):  # The registration, the intent, and the result.
            cluster.members[1].kill()
            await crash_at(entry)
            await next_write_s(fleet)
            assert await world.until(lambda: not fleet.checker.open_recoveries, 30)
            cluster.members[1].start()
            await crash_at(entry)
            assert await world.until(lambda: not (cluster.is_degraded or fleet.checker.open_recoveries), 30)

    run(script, PAIR, DEGRADING, node_count=1)
