"""What heals without an operator: the hold beside an unacknowledged surplus, its rebuild, rewinds, stopped replicas."""

import asyncio
import re
from contextlib import ExitStack

import pytest

from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.server import Flavor
from tests.faults.plan import Action, Agents, Fault
from tests.simulation.fleet import Fleet
from tests.simulation.nemesis import Nemesis
from tests.simulation.operators import is_whole
from tests.simulation.promises import health_of, is_promising
from tests.simulation.rewind import STEPS
from tests.simulation.scenario import Event
from tests.simulation.screens import status
from tests.simulation.script_steps import fail, inject, recoveries, restart_nodes, roles, wait
from tests.simulation.scripts import STRICT, THREE, run


async def return_with_surplus(fleet: Fleet) -> None:
    """Kill the primary while a commit waits for replicas, and start it again."""
    primary = fleet.clusters[0].members[0]
    fleet.write_directly(primary)
    await inject(fleet, Action.KILL_AHEAD, primary, 3)
    await wait(fleet, 10)


@pytest.mark.parametrize("flavor", Flavor)
def test_unacknowledged_surplus_is_no_risk_and_does_not_prevent_the_next_failover(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        await return_with_surplus(fleet)
        assert roles(fleet)["p"] == "diverged"
        assert "but protection is reduced. p.dc1:3306 needs a rebuild: it has" in status(fleet)
        assert health_of(fleet).story.action.startswith("`primacy server rebuild p.dc1:3306`")
        await asyncio.sleep(60)
        assert not re.search("on hold|cooldown", status(fleet))
        second = fleet.clusters[0].rightful
        await fail(fleet, second, 5)
        assert fleet.clusters[0].published is not second

    run(script, "p@dc1 -> r1@dc2 r2@dc3 r3@dc3", f"{STRICT} --no-rebuild-unacknowledged", flavor=flavor, node_count=1)


@pytest.mark.parametrize(("policy", "role"), [(STRICT, "replica"), ("--rebuild-unacknowledged", "diverged")])
def test_policy_rebuilds_only_what_no_client_saw_committed(policy: str, role: str) -> None:
    async def script(fleet: Fleet) -> None:
        await return_with_surplus(fleet)
        assert roles(fleet)["p"] == role

    run(script, THREE, policy, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
@pytest.mark.parametrize(("silence_s", "role"), [(0, "replica"), (15, "diverged")])
def test_late_failover_proves_unacknowledged_commits_only_after_a_prompt_refusal(
    silence_s: float, role: str, flavor: Flavor
) -> None:
    async def script(fleet: Fleet) -> None:
        primary, *replicas = fleet.clusters[0].members
        assert await fleet.workstation.run("setting set recoveries off --reason test")
        with ExitStack() as cuts:
            for replica in replicas:
                cuts.enter_context(fleet.world.cut((primary.host, replica.host)))
            fleet.write_once(primary)
            await wait(fleet, 0.1)
            with fleet.world.cut(primary.host):
                await wait(fleet, silence_s)
                primary.kill()
        await wait(fleet, 15)
        assert await fleet.workstation.run("setting set recoveries on --reason test")
        await wait(fleet, 10)
        (failover,) = recoveries(fleet, RecoveryKind.DEAD_PRIMARY)
        assert failover.loss.provisional is bool(silence_s)
        primary.start()
        await wait(fleet, 30)
        assert roles(fleet)["p"] == role

    run(script, THREE, STRICT, flavor, node_count=1)


def test_kill_for_a_rewind_keeps_its_proof_if_no_rewind_follows() -> None:
    async def script(fleet: Fleet) -> None:
        primary = fleet.clusters[0].rightful
        fleet.write_once(primary, transfer_s=1.5)  # It reaches no replica before the cut.
        await wait(fleet, 0.1)
        with fleet.world.cut(primary.host):
            await wait(fleet, 15)
        assert await fleet.world.until(lambda: not primary.running, 20)
        assert await fleet.workstation.run("policy set fleet --no-rewind --reason test")
        await wait(fleet, 40)
        assert roles(fleet)["p"] == "replica"
        assert recoveries(fleet, RecoveryKind.REBUILD)

    run(script, THREE, STRICT, Flavor.MARIADB, agents=Agents.ALL, has_drop_in=True, node_count=1)


def test_replica_that_may_have_the_only_copy_is_forgotten_only_with_consent() -> None:
    async def script(fleet: Fleet) -> None:
        primary, replica = fleet.clusters[0].members
        replica.kill()
        primary.kill()
        primary.flushes = False
        await wait(fleet, 2)
        primary.start()
        await wait(fleet, 15)
        assert not await fleet.workstation.run(f"server forget {replica.key}")
        assert "only copy" in str(fleet.workstation.refusal)
        assert primary.variables.read_only
        replica.is_gone = True
        assert await fleet.workstation.run(f"server forget {replica.key} --accept-loss")
        assert await fleet.world.until(lambda: not primary.variables.read_only, 30)

    run(script, "p@dc1 -> r1@dc2", f"{STRICT} --degrade-after 5s", node_count=1)


@pytest.mark.parametrize(("end", "flavor"), [("replica", Flavor.MYSQL), ("leader", Flavor.MARIADB)])
def test_primary_that_is_suspended_for_a_copy_takes_writes_again(end: str, flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, fleet.world.copy_s = fleet.clusters[0], 20
        await return_with_surplus(fleet)
        donor = next(member for member in cluster.members if member.channel.replicates)
        donor.kill()
        await wait(fleet, 12)
        assert cluster.rightful.variables.read_only
        assert health_of(fleet).story.action.startswith("start mysqld"), status(fleet)
        if end == "replica":
            donor.start()
        else:
            await restart_nodes(fleet)
        since_s = fleet.world.now_s
        assert await fleet.world.until(lambda: cluster.routed_s > since_s, 8 if end == "replica" else 90)

    run(script, THREE, f"{STRICT} --recover-read-only-primary", flavor, node_count=1)


@pytest.mark.parametrize(
    ("victim", "flavor"), [("drop-in", Flavor.MARIADB), ("host", Flavor.MYSQL), ("leader", Flavor.MARIADB)]
)
def test_crash_in_a_rewind_needs_an_operator_only_if_an_ordered_cut_is_left_out(victim: str, flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        for step in STEPS:
            primary = fleet.clusters[0].rightful
            agent = fleet.agents[primary]
            agent.kill()  # Otherwise the failover rescues the tail.
            with ExitStack() as cuts:
                for member in fleet.clusters[0].members:
                    cuts.enter_context(fleet.world.cut((primary.host, member.host)))
                fleet.write_once(primary)
                await wait(fleet, 0.1)
                primary.kill()
            await wait(fleet, 1.5)
            agent.start()
            nemesis = Nemesis(fleet, Event(Fault(Action.KILL), 0, None, 1), {})
            assert await nemesis.start_with_crash(agent, fleet.nodes[0] if victim == "leader" else victim, step)
            await wait(fleet, 1)
            if victim == "drop-in" and step in ("save", "saved"):
                # The cut was ordered, so GTIDs that are still there look like commits that have completed.
                await wait(fleet, 5)
                assert "clients may have seen committed" in " ".join(status(fleet).split()), step
                assert await fleet.workstation.run(f"server rebuild {primary.key} --yes")
            assert await fleet.world.until(lambda: is_whole(fleet) and is_promising(fleet), 40), step

    run(script, THREE, STRICT, flavor, agents=Agents.ALL, has_drop_in=True, flaps=True, node_count=1)


def test_replica_that_keeps_stopping_is_started_each_time() -> None:
    async def script(fleet: Fleet) -> None:
        replica = fleet.clusters[0].members[1]
        fleet.clusters[0].touched.add(replica)  # The checker owes no start during the back-off.
        for _ in range(7):
            await inject(fleet, Action.APPLIER_TIMEOUT, replica)
            await wait(fleet, 0.1)
            assert await fleet.world.until(lambda: replica.channel.replicates, 25)
        assert len(recoveries(fleet, RecoveryKind.STOPPED_REPLICA)) == 7

    run(script, "p@dc1 -> r1@dc2", node_count=1)


def test_stop_by_command_holds_after_a_restart_without_replication() -> None:
    async def script(fleet: Fleet) -> None:
        stopped = fleet.clusters[0].members[1]
        assert await fleet.workstation.run("policy set fleet --no-start-stopped-replication --reason test")
        stopped.kill()
        stopped.start(skips_replica_start=True)
        await wait(fleet, 6)
        assert await fleet.workstation.run(f"server replication stop {stopped.key}")
        assert await fleet.workstation.run("policy set fleet --start-stopped-replication --reason test")
        await wait(fleet, 6)
        assert stopped.channel.is_stopped

    run(script, THREE, node_count=1)


def test_stop_by_command_outlasts_an_immediate_restart() -> None:
    async def script(fleet: Fleet) -> None:
        _, stopped, other = fleet.clusters[0].members
        assert await fleet.workstation.run(f"server replication stop {stopped.key}")
        for replica in (stopped, other):
            replica.kill()
            replica.start(skips_replica_start=True)
        await wait(fleet, 12)
        assert (stopped.channel.is_stopped, other.channel.replicates) == (True, True)

    run(script, THREE, node_count=1)


def test_cooldown_blocks_only_a_failover_that_may_lose_writes() -> None:
    async def script(fleet: Fleet) -> None:
        for _ in range(2):
            await fail(fleet, fleet.clusters[0].rightful, 20)
        assert len(recoveries(fleet, RecoveryKind.DEAD_PRIMARY)) == 1
        assert re.search(r"blocks an automatic failover that may lose writes for \d+ more minutes", status(fleet))

    run(script, "p@dc1 -> r1@dc2 r2@dc3 r3@dc3", node_count=1)


def test_rebuild_waits_for_the_call_of_its_hook_that_a_failover_has_left_running() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, fleet.world.copy_s = fleet.clusters[0], 15
        former = cluster.rightful
        await return_with_surplus(fleet)
        assert roles(fleet)["p"] == "copying"
        cluster.rightful.kill()
        fleet.checker.on_fault()
        assert await fleet.world.until(lambda: roles(fleet)["p"] == "replica", 600)
        assert [rebuild.state.value for rebuild in recoveries(fleet, RecoveryKind.REBUILD)] == [
            "cancelled",
            "succeeded",
        ]
        assert former.copies == [True, True]

    run(script, "p@dc1 -> r1@dc2 r2@dc3 r3@dc3", STRICT, Flavor.MARIADB, node_count=1)
