"""When the requests of operators take effect."""

import asyncio
from copy import replace
from functools import partial

import pytest

from services.recovery.controller.recoveries import HOUSEKEEPING_S
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.errors import RecoveryOpen
from services.recovery.core.model.step import RecoveryKind
from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.script_steps import leader, recoveries, recovery_node, remove_channel, set_read_only, wait
from tests.simulation.scripts import STRICT, THREE, run


async def _begin_adoption(fleet: Fleet, server: Server) -> asyncio.Task[bool]:
    """Promote a server and run `adopt`; return when that is registered, and has not changed the server yet."""
    await remove_channel(server)
    set_read_only(server, "OFF")
    await wait(fleet, 2)
    command = asyncio.create_task(fleet.workstation.run(f"adopt {server.key} --accept-loss --reason by-hand"))
    while not recoveries(fleet, RecoveryKind.FORCED_TAKEOVER):  # noqa: ASYNC110  Simulated time.
        await asyncio.sleep(0.0005)
    assert not server.variables.source_enabled
    return command


async def _waits_when_published(fleet: Fleet, server: Server) -> bool:
    assert await fleet.world.until(lambda: fleet.clusters[0].published is server, 30)
    return server.variables.source_enabled


@pytest.mark.parametrize("flavor", Flavor)
def test_adopted_primary_waits_for_a_replica_when_it_is_published(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        r1 = fleet.clusters[0].members[1]
        command = await _begin_adoption(fleet, r1)
        assert await _waits_when_published(fleet, r1)
        assert await command, fleet.workstation.refusal
        assert recoveries(fleet, RecoveryKind.FORCED_TAKEOVER)[0].options.reason == "by-hand"

    run(script, THREE, STRICT, flavor, node_count=1)


def test_next_leader_enables_the_wait_before_it_publishes_an_adopted_primary() -> None:
    async def script(fleet: Fleet) -> None:
        r1, (node,) = fleet.clusters[0].members[1], fleet.nodes
        command = await _begin_adoption(fleet, r1)
        node.kill()
        node.start()
        assert await _waits_when_published(fleet, r1)
        await command

    run(script, THREE, STRICT, node_count=1)


def test_adoption_is_refused_if_the_wait_cannot_be_enabled() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, _ = fleet.clusters[0].members
        command = await _begin_adoption(fleet, r1)
        r1.kill()
        assert not await command
        assert "was not published" in " ".join(fleet.workstation.refusal.split())
        assert fleet.clusters[0].published is p
        r1.start()

    run(script, THREE, STRICT, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_switchover_by_sql_is_published_only_with_the_wait(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        set_read_only(p, "ON")
        await wait(fleet, 0.5)
        info = replace(r1.channel.info, source=r1.key)
        for server in (r1, r2):
            await remove_channel(server)
        for server in (p, r2):
            server.channel.configure(info)
            server.channel.start(receiver=True, applier=True)
        await wait(fleet, 2)
        set_read_only(r1, "OFF")
        assert await _waits_when_published(fleet, r1)

    run(script, THREE, STRICT, flavor, node_count=1)


@pytest.mark.parametrize("kind", ["change", "rebuild"])
def test_request_waits_for_housekeeping_only_once(kind: str) -> None:
    waits_s: list[float] = []

    async def request(fleet: Fleet) -> None:
        cluster, service, start_s = fleet.clusters[0], leader(fleet).recovery, fleet.world.now_s
        assert service is not None
        requests, server = service.app.requests, cluster.members[2].key
        assert service.app._recoveries.start(cluster.cluster_id, partial(asyncio.sleep, 3 * HOUSEKEEPING_S))
        change = ChangeRequest(ChangeKind.STOP_REPLICATION, server, owner="ann")
        with pytest.raises(RecoveryOpen):
            await (
                requests.changes.change(change)
                if kind == "change"
                else requests.attachments.start_rebuild(server, "", "", "ann")
            )
        waits_s.append(fleet.world.now_s - start_s)

    async def script(fleet: Fleet) -> None:
        await leader(fleet).processes[Service.RECOVERY].spawn(request(fleet))

    run(script, THREE, node_count=1)

    assert waits_s[0] <= HOUSEKEEPING_S + 1


@pytest.mark.parametrize(
    "command",
    ["switchover {p} --to {r1}", "failover {p}", "server relocate {r2} --below {r1}", "drain {p}", "retire {r2}"],
)
@pytest.mark.parametrize(("of_fleet", "of_cluster"), [("advise", "act"), ("act", "advise")])
def test_command_follows_the_mode_of_its_cluster(command: str, of_fleet: str, of_cluster: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster, workstation = fleet.clusters[0], fleet.workstation
        p, r1, r2 = cluster.members
        assert await workstation.run(f"policy set fleet --mode {of_fleet}")
        assert await workstation.run(f"policy set {cluster.cluster_id} --mode {of_cluster}")
        await wait(fleet, 2)
        has_worked = await workstation.run(command.format(p=p.key, r1=r1.key, r2=r2.key))
        assert has_worked is (of_cluster == "act"), workstation.refusal
        if not has_worked:
            assert "`advise`" in workstation.refusal
            state = recovery_node(fleet).state
            assert not state.primaries[cluster.cluster_id].planned_work.drained
            assert not state.journal.records

    run(script, THREE, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_switchover_is_not_refused_for_an_io_thread_that_a_reconciliation_restarts(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, _, leaf = fleet.clusters[0].members
        earlier_count = len(recoveries(fleet, RecoveryKind.RECONCILE))
        assert await fleet.workstation.run(f"server relocate {leaf.key} --up"), fleet.workstation.refusal
        async with asyncio.timeout(30):
            while len(recoveries(fleet, RecoveryKind.RECONCILE)) == earlier_count:  # noqa: ASYNC110  Simulated time.
                await asyncio.sleep(0.001)
        assert await fleet.workstation.run(f"switchover {p.key} --to {leaf.key}"), fleet.workstation.refusal

    run(script, "p@dc1 -> m@dc2(l@dc2)", STRICT, flavor, node_count=1, wan_delay_s=0.02)
