"""The routine work of a DBA prevents no failover, and primacy does not disturb that work without need."""

import pytest

from lab.sites import SemiSync
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.faults.plan import Action
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.promises import kill_as_announced
from tests.simulation.script_steps import inject, takes_writes, wait
from tests.simulation.script_steps import run as command
from tests.simulation.scripts import STRICT, THREE, run

PAIR = "p@dc1 -> r1@dc2"


async def begin(fleet: Fleet, action: Action, server: Server, wait_s: float = 0.0) -> None:
    """Begin an action that outlasts the test."""
    fleet.world.spawn(inject(fleet, action, server, 600))
    await wait(fleet, wait_s)


@pytest.mark.parametrize(("fault", "flavor"), [(Action.FREEZE_DISK, Flavor.MYSQL), (Action.FILL_DISK, Flavor.MARIADB)])
def test_stalled_primary_is_replaced_during_a_backup_of_its_only_replica(fault: Action, flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        await begin(fleet, Action.DUMP, r1, 6)
        await begin(fleet, fault, p)
        assert await takes_writes(fleet, r1)

    run(script, PAIR, "--durability semi-sync --stall-timeout 4s", flavor, node_count=1)


def test_roll_restarts_no_server_during_a_backup() -> None:
    async def restart(server: InstanceKey) -> None:
        raise AssertionError(f"{server} is restarted")

    async def script(fleet: Fleet) -> None:
        await begin(fleet, Action.DUMP, fleet.clusters[0].members[2], 0.1)
        assert "as for a backup" in await fleet.workstation.roll(fleet.clusters[0].cluster_id, restart)

    run(script, THREE, STRICT, node_count=1)


def test_backup_replica_in_downtime_supplies_the_last_writes() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        await command(fleet, f"server rule set {r2.key} must-not")
        await command(fleet, f"server downtime begin {r2.key}")
        await begin(fleet, Action.DUMP, r2, 6)
        await kill_as_announced(fleet, p, ahead=r2)
        assert fleet.clusters[0].published is r1

    run(script, THREE, STRICT, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_backup_outlasts_a_switchover_and_prevents_no_later_failover(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        await begin(fleet, Action.DUMP, r2, 6)
        await command(fleet, f"switchover {p.key} --to {r1.key}")
        await wait(fleet, 6)
        assert r2.channel.is_dumped
        await kill_as_announced(fleet, r1, ahead=r2)

    run(script, THREE, STRICT, flavor, node_count=1)


def test_primary_is_drained_while_a_replica_in_a_backup_acknowledges() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        await begin(fleet, Action.DUMP, r2, 0.1)
        await command(fleet, f"drain {p.key}")
        await begin(fleet, Action.SHUT_DOWN, p, 1)
        assert await takes_writes(fleet, r1)
        assert r2.channel.is_dumped

    run(script, THREE, STRICT, node_count=1)


def test_commands_count_the_acknowledgements_of_a_replica_in_a_backup() -> None:
    async def script(fleet: Fleet) -> None:
        _, r1, r2 = fleet.clusters[0].members
        await begin(fleet, Action.DUMP, r2, 0.1)
        await command(fleet, f"server semi-sync {r1.key} --replica off --plan")
        await begin(fleet, Action.DUMP, r1, 0.1)
        await command(fleet, f"policy set {fleet.clusters[0].cluster_id} {STRICT} --degrade-after 5s")

    run(script, THREE, semi_sync=SemiSync.NO_TIMEOUT, node_count=1)


def test_failover_waits_for_an_unreachable_replica_that_was_receiving_during_its_backup() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        await begin(fleet, Action.DUMP, r2, 6)
        with fleet.world.cut((fleet.nodes[0].host, r2.host)):
            await begin(fleet, Action.STALL_LINK, r1, 2.5)
            await begin(fleet, Action.KILL, p, 12)
            assert fleet.clusters[0].published is p

    run(script, THREE, node_count=1)


def test_backup_is_no_order_after_the_receiver_has_given_up() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        await begin(fleet, Action.DUMP, r1, 6)
        await command(fleet, f"server downtime begin {p.key}")
        await begin(fleet, Action.KILL, p, 1)
        await r1.channel.use_up_attempts()
        await wait(fleet, 6)
        await command(fleet, f"server downtime end {p.key}")
        assert await takes_writes(fleet, r1)

    run(script, PAIR, node_count=1)


def test_drain_does_not_follow_a_replica_into_the_primary_role() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        await command(fleet, f"drain {r1.key}")
        await inject(fleet, Action.KILL, p, 3)
        assert await fleet.world.until(lambda: p.channel.replicates, 20)
        await wait(fleet, 3)
        await begin(fleet, Action.KILL, r1)
        assert await takes_writes(fleet, p)

    run(script, PAIR, flaps=True, node_count=1)
