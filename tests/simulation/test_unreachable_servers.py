"""Nodes that reach their peers, but not the servers."""

import asyncio
from collections.abc import Iterable
from contextlib import ExitStack

from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.node import Node
from tests.simulation.script_steps import leader
from tests.simulation.scripts import THREE, run


def cut_off(fleet: Fleet, node: Node, servers: Iterable[Server]) -> ExitStack:
    cuts = ExitStack()
    for server in servers:
        cuts.enter_context(fleet.world.cut((node.host, server.host)))
    fleet.checker.on_fault()
    return cuts


def name_of(node: Node) -> str:
    assert node.recovery is not None
    return node.recovery.app.node.name


async def assert_failover(fleet: Fleet) -> None:
    cluster = fleet.clusters[0]
    primary = cluster.members[0]
    primary.kill()
    fleet.checker.on_fault()
    assert await fleet.world.until(lambda: cluster.published is not primary, 15)


def test_leader_that_cannot_read_the_servers_hands_over() -> None:
    async def script(fleet: Fleet) -> None:
        blind = leader(fleet)
        with cut_off(fleet, blind, fleet.clusters[0].members):
            await asyncio.sleep(30)
            assert leader(fleet) is not blind
            await fleet.workstation.run("status")
            assert f"{name_of(blind)} cannot be leader: it cannot probe any server" in fleet.workstation.output
            assert f"node update {name_of(blind)} --preference 0" in fleet.workstation.output
            assert "recovery service is not working" not in fleet.workstation.output

            await fleet.workstation.run(f"node transfer {name_of(blind)}")  # As if it had won an election.
            await assert_failover(fleet)

    run(script, THREE)


def test_voter_that_never_leads_need_not_reach_a_server() -> None:
    async def script(fleet: Fleet) -> None:
        voter = fleet.nodes[0]  # The command line names it first.
        assert await fleet.workstation.run(f"node update {name_of(voter)} --preference 0")
        with cut_off(fleet, voter, fleet.clusters[0].members):
            await asyncio.sleep(90)
            await fleet.workstation.run("status")
            assert fleet.workstation.exit_code == 0, fleet.workstation.output

            await fleet.workstation.run(f"node transfer {name_of(voter)}")
            await assert_failover(fleet)

    run(script, THREE)


def test_leader_stays_if_all_servers_fail_and_return() -> None:
    async def script(fleet: Fleet) -> None:
        first = leader(fleet)
        with ExitStack() as cuts:
            for node in fleet.nodes:
                cuts.enter_context(cut_off(fleet, node, fleet.clusters[0].members))
            await asyncio.sleep(100)  # Probes back off, so the nodes notice the return at different times.
        await asyncio.sleep(30)
        assert leader(fleet) is first

    run(script, THREE)
