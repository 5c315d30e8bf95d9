"""The drain of the only replica, if an operator has set up semi-sync and the cluster has no durability policy."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from lab.sites import Layout, OptionFile, SemiSync
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario
from tests.simulation.screens import status
from tests.simulation.script_steps import fail, recoveries, restart_nodes, run, wait

pytestmark = pytest.mark.parametrize("flavor", Flavor)


def play_on_pair(
    script: Callable[[Fleet], Awaitable[None]],
    flavor: Flavor,
    semi_sync: SemiSync = SemiSync.DEFAULT_TIMEOUT,
    co_primary: str = "",
) -> None:
    async def settled(fleet: Fleet) -> None:
        await wait(fleet, 10)
        await script(fleet)

    layout = Layout("pair", "p@dc1 -> r1@dc2", flavor, semi_sync, OptionFile.ALL_READ_ONLY, co_primary=co_primary)
    outcome = play(Scenario(1, layout, node_count=1), script=settled)
    assert not outcome.violations, outcome.report()


@pytest.mark.parametrize("co_primary", ["", "r1"], ids=["pair", "co-primaries"])
@pytest.mark.parametrize("drained_index", [0, 1], ids=["primary", "replica"])
def test_commits_do_not_wait_until_the_undrain(flavor: Flavor, co_primary: str, drained_index: int) -> None:
    async def script(fleet: Fleet) -> None:
        members = fleet.clusters[0].members
        drained, staying = members[drained_index], members[1 - drained_index]
        await run(fleet, f"drain {drained.key}")
        assert f"switches semi-sync off on {staying.key}" in fleet.workstation.output
        assert not staying.variables.source_enabled
        await fail(fleet, drained, 15)
        await restart_nodes(fleet)
        drained.start()
        await wait(fleet, 15)
        assert not staying.variables.source_enabled
        assert "its only replica is drained" in status(fleet)
        await run(fleet, f"undrain {drained.key}")
        assert (staying.variables.source_enabled, staying.variables.timeout_s) == (True, 10)

    play_on_pair(script, flavor, co_primary=co_primary)


@pytest.mark.parametrize("is_forced", [False, True])
def test_wait_returns_although_no_server_has_restarted(flavor: Flavor, is_forced: bool) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        await run(fleet, f"drain {r1.key}")
        await restart_nodes(fleet)
        await run(fleet, f"undrain {r1.key}{' --force' * is_forced}")
        assert await fleet.world.until(lambda: p.variables.source_enabled, 10 if is_forced else 0)

        await wait(fleet, 5)
        p.variables.source_enabled = False  # From now on, that is the operator's choice again.
        await wait(fleet, 60)
        assert not p.variables.source_enabled
        p.variables.source_enabled = True

    play_on_pair(script, flavor)


@pytest.mark.parametrize("co_primary", ["", "r1"], ids=["pair", "co-primaries"])
def test_roll_stops_no_server_that_commits_wait_for(flavor: Flavor, co_primary: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]

        async def restart(key: InstanceKey) -> None:
            assert not cluster.rightful.variables.source_enabled
            server = next(member for member in cluster.members if member.key == key)
            await fail(fleet, server, 5)
            server.start()

        assert await fleet.workstation.roll(cluster.cluster_id, restart) == ""
        assert cluster.rightful.variables.source_enabled

    play_on_pair(script, flavor, co_primary=co_primary)


@pytest.mark.parametrize("is_wait_off", [False, True])
def test_wait_returns_after_the_loss_of_the_leader_in_the_drain(flavor: Flavor, is_wait_off: bool) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        earlier_count = len(recoveries(fleet, RecoveryKind.RECONCILE))

        def is_due() -> bool:
            has_begun = len(recoveries(fleet, RecoveryKind.RECONCILE)) > earlier_count
            return not p.variables.source_enabled if is_wait_off else has_begun

        drain = asyncio.create_task(fleet.workstation.run(f"drain {r1.key}"))
        async with asyncio.timeout(30):
            while not is_due():  # noqa: ASYNC110  Simulated time.
                await asyncio.sleep(0.0005)
        await restart_nodes(fleet)
        await drain
        assert not p.variables.source_enabled
        await run(fleet, f"undrain {r1.key}")
        assert p.variables.source_enabled

    play_on_pair(script, flavor)


def test_wait_that_the_operator_has_ended_stays_off(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        p.variables.source_enabled = False
        await wait(fleet, 5)
        await run(fleet, f"drain {r1.key}")
        await run(fleet, f"undrain {r1.key} --force")
        await wait(fleet, 30)
        assert not p.variables.source_enabled
        p.variables.source_enabled = True

    play_on_pair(script, flavor)


def test_wait_without_a_timeout_is_never_suspended(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        assert not await fleet.workstation.run(f"drain {r1.key}")
        await fail(fleet, r1, 15)
        await run(fleet, f"drain {r1.key}")
        await wait(fleet, 15)
        assert p.variables.source_enabled
        r1.start()
        await run(fleet, f"undrain {r1.key}")

    play_on_pair(script, flavor, SemiSync.NO_TIMEOUT)


def test_paused_cluster_keeps_its_wait(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1 = fleet.clusters[0].members
        await run(fleet, f"pause {p.key} --for 1h --reason test")
        await run(fleet, f"drain {r1.key}")
        assert "commits wait once for the semi-sync timeout" in fleet.workstation.output
        assert p.variables.source_enabled
        await run(fleet, f"undrain {r1.key}")
        await run(fleet, f"resume {p.key}")

    play_on_pair(script, flavor)
