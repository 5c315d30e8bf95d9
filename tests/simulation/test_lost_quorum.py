"""`primacy cluster force-writes`: a primary writes without a quorum, whether its operator is right or wrong."""

import asyncio
import re
from contextlib import ExitStack
from functools import partial

import pytest
from primacy.recovery.v1 import health_pb2

from services.recovery.core.model.step import RecoveryKind
from services.shared.runtime.clock import utc_now
from services.shared.topology.server import Flavor
from tests.faults.plan import Action, Agents
from tests.simulation.fleet import Fleet
from tests.simulation.node import Node
from tests.simulation.promises import health_of, is_promising
from tests.simulation.screens import status
from tests.simulation.script_steps import inject, recoveries, remove_channel, roles, set_read_only, wait, writes_resume
from tests.simulation.scripts import DEGRADING, PAIR, run


def story_on(node: Node) -> health_pb2.Story:
    (health,) = node.recovery.health.clusters.values()
    return health.story


async def lose_quorum_and_replica(fleet: Fleet) -> Node:
    survivor, *others = fleet.nodes
    for process in (*others, fleet.clusters[0].members[1]):
        process.kill()
    await wait(fleet, 40)
    return survivor


async def force(fleet: Fleet) -> bool:
    return await fleet.workstation.run(f"cluster force-writes {fleet.clusters[0].cluster_id} --reason test")


@pytest.mark.parametrize("flavor", Flavor)
def test_writes_continue_until_the_hosts_return_and_all_heals(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        primary, replica = cluster.members
        assert not await force(fleet)
        assert "have a leader" in fleet.workstation.refusal

        survivor = await lose_quorum_and_replica(fleet)
        assert story_on(survivor).writes == health_pb2.Story.WRITES_FAIL
        assert story_on(survivor).action.startswith(
            "if the hosts of the other nodes are off: `primacy cluster force-writes"
        )
        assert await force(fleet), fleet.workstation.refusal
        assert "cut off" in fleet.workstation.output
        assert await writes_resume(fleet, 3)

        primary.kill()
        primary.start()
        assert await writes_resume(fleet, 10)
        await asyncio.sleep(40)
        assert await writes_resume(fleet, 1)
        assert "has forced writes" in story_on(survivor).why[0]

        for node in fleet.nodes[1:]:
            node.start()
        assert await fleet.world.until(lambda: cluster.is_degraded, 10)
        replica.start()
        assert await fleet.world.until(partial(is_promising, fleet), 60), health_of(fleet).story
        assert [recovery.options.reason for recovery in recoveries(fleet, RecoveryKind.DEGRADE)] == ["test"]
        assert not recoveries(fleet, RecoveryKind.FENCE)

    run(script, PAIR, DEGRADING, flavor)


def test_withdrawn_route_counts_as_stopped_writes() -> None:
    async def script(fleet: Fleet) -> None:
        survivor = await lose_quorum_and_replica(fleet)
        assert story_on(survivor).now.startswith("writes FAIL")
        assert "has withdrawn the route" in story_on(survivor).why[0]
        assert await force(fleet), fleet.workstation.refusal
        assert await writes_resume(fleet, 3)

    run(script, PAIR, "--durability async")


def test_primary_is_not_forced_against_the_evidence() -> None:
    async def script(fleet: Fleet) -> None:
        primary, replica = fleet.clusters[0].members
        survivor, *others = fleet.nodes
        for node in others:
            node.kill()
        await inject(fleet, Action.SET_READ_ONLY, primary)
        await wait(fleet, 15)
        assert "force-writes" not in story_on(survivor).action
        assert not await force(fleet)
        assert "was made read-only while it ran" in fleet.workstation.refusal

        primary.kill()
        await remove_channel(replica)
        set_read_only(replica, "OFF")
        primary.start()
        await wait(fleet, 10)
        assert not await force(fleet)
        assert f"{replica.key} is writable" in fleet.workstation.refusal

    run(script, PAIR, DEGRADING)


def test_primary_that_dies_with_forced_writes_is_not_replaced() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        primary, replica = cluster.members
        await lose_quorum_and_replica(fleet)
        assert await force(fleet)
        assert await writes_resume(fleet, 3)
        primary.kill()
        replica.start()
        for node in fleet.nodes[1:]:
            node.start()
        await wait(fleet, 30)
        assert (cluster.is_degraded, cluster.published) == (True, primary)

    run(script, PAIR, DEGRADING)


@pytest.mark.parametrize("is_forced", [True, False])
def test_failover_waits_for_the_only_node_that_may_have_forced_writes(is_forced: bool) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, (survivor, *others) = fleet.clusters[0], fleet.nodes
        primary, replica = cluster.members
        for node in others:
            node.kill()
        await replica.channel.stop(receiver=True, applier=False)  # A restart of the replica would void the proof.
        await wait(fleet, 10)
        if is_forced:
            assert await force(fleet), fleet.workstation.refusal
            assert await writes_resume(fleet, 3)
        with fleet.world.cut(survivor.host):  # A simulated node would not keep its orders in a restart.
            primary.kill()
            for node in others:
                node.start()
            await wait(fleet, 20)
            assert cluster.published is primary
            assert "may have forced writes" in " ".join(story_on(others[0]).why)
        await wait(fleet, 15)
        assert cluster.published is (primary if is_forced else replica)

    run(script, PAIR, DEGRADING)


def test_failover_needs_no_report_if_one_node_has_kept_running() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, (lost, _, rebooted) = fleet.clusters[0], fleet.nodes
        primary, replica = cluster.members
        failure_time = utc_now()
        for process in (lost, rebooted, primary):
            process.kill()
        await wait(fleet, 10)
        rebooted.start()
        assert await writes_resume(fleet, 15)
        assert cluster.published is replica
        unwatched_until = rebooted.recovery.app.node.leaderless.unwatched_until  # The other node may be the leader.
        assert unwatched_until is not None
        assert unwatched_until < failure_time

    run(script, PAIR, DEGRADING)


@pytest.mark.parametrize(("flavor", "crashes"), [(Flavor.MYSQL, False), (Flavor.MARIADB, True)])
def test_wrong_operator_gets_a_split_brain_with_both_histories(flavor: Flavor, crashes: bool) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, world = fleet.clusters[0], fleet.world
        old, new = cluster.members
        with ExitStack() as cuts:
            cuts.enter_context(world.cut("dc1"))
            await wait(fleet, 15)
            assert cluster.published is new
            assert await fleet.workstation.run_in("dc1", f"cluster force-writes {cluster.cluster_id} --reason test")
            fleet.write_once(old)
            await wait(fleet, 3)
            own_rows = cluster.own_rows(old)
            assert own_rows & cluster.writes.keys()
            if crashes:
                old.kill()
        if crashes:
            await wait(fleet, 1)
            old.start()
        await wait(fleet, 40)
        assert roles(fleet) == {"p": "rival", "r1": "primary"}
        assert re.match(r"CRITICAL: .* Split brain: \S+ forced writes on p", status(fleet)), status(fleet)
        assert "nothing lost" not in health_of(fleet).story.earlier
        assert old.variables.read_only
        assert own_rows <= old.data.rows

    run(script, PAIR, f"{DEGRADING} --rebuild-automatically", flavor, agents=Agents.ALL if crashes else Agents.NONE)
