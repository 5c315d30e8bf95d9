"""Servers and nodes restart with other addresses, on hosts with names and a name server."""

import asyncio
import re
import signal
import time
from typing import Any

import pytest
from pymysql import Connection

from lab import Flavor
from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, CLUSTER, Environment, Layout, OptionFile, Server, World, install_world
from lab.sites.application import LOCAL_PROXY
from lab.sites.network import address
from lab.sites.server import SQL_ERRORS, connect

pytestmark = pytest.mark.timeout(600)


def pair(flavor: Flavor, *node_sites: str) -> Layout:
    # Not the default: on MariaDB, these servers have no TLS and were opened by SQL, so they would not be healthy.
    return Layout(
        "world",
        "p@dc1 -> r1@dc2",
        flavor,
        option_file=OptionFile.ALL_READ_ONLY,
        node_sites=node_sites,
        fleet_policy=ASYNCHRONOUS if flavor is Flavor.MARIADB else "",
    )


async def await_writes_on(world: World, server: Server) -> None:
    start_time = time.time()

    def has_written() -> bool:
        return any(write.routed and world.server(write.server) is server for write in world.ledger.since(start_time))

    await eventually(has_written, within=60, message=lambda: f"{world.ledger.errors[-3:]} {world.copy_logs('world')}")


async def await_status(world: World, text: str, *, is_shown: bool = True) -> None:
    async def has_text() -> bool:
        status = await world.command("status")
        assert (text in " ".join(status.out.split())) is is_shown, status.out + status.err
        return True

    await eventually(has_text, within=60)


@pytest.mark.mysql
async def test_sessions_leave_a_replica_that_has_the_former_address_of_the_primary() -> None:
    async with install_world(pair(Flavor.MYSQL, "dc1"), applications=False) as world:
        primary, replica = world.servers
        await world.start_applications(["dc1"])
        await world.require(f"pause {CLUSTER} --reason restart")
        for server in world.servers:
            await server.kill()
            world.renumber(server.host)
        await replica.start()

        with await session_through_haproxy(world) as session:  # A pool keeps its sessions after error 1290.
            await primary.start()
            await world.require(f"resume {CLUSTER}")
            await await_writes_on(world, primary)
            await eventually(lambda: is_closed(session), within=30)


async def session_through_haproxy(world: World) -> Connection[Any]:
    def attempt() -> Connection[Any]:
        return connect(world.proxies[0].host, LOCAL_PROXY, world.credentials.app, 5)

    return await eventually(lambda: asyncio.to_thread(attempt), within=60, retry_on=SQL_ERRORS)


async def are_stored(world: World) -> bool:
    routers, agents = await world.nodes[0].api.known_routers_and_agents()
    return (routers, agents) == (len(world.proxies), len(world.servers))


def is_closed(session: Connection[Any]) -> bool:
    try:
        session.query("DO 0")
    except SQL_ERRORS:
        return True
    return False


@pytest.mark.mariadb
async def test_haproxy_and_agents_find_nodes_at_new_addresses_and_a_lost_router_is_remembered() -> None:
    layout, environment = pair(Flavor.MARIADB, "dc1", "dc2"), Environment(named_nodes=True)
    async with install_world(layout, environment, applications=False) as world:
        primary, replica = world.servers
        await world.start_applications(["dc1", "dc2"])
        await world.run_agents(world.servers)
        await await_status(world, "healthy: ")
        await eventually(lambda: are_stored(world), within=30)
        lost = world.proxies[1]

        for number, node in enumerate(world.nodes):
            node.signal(signal.SIGKILL)
            world.network.renumber(node.host, address("dc7", number + 1))
        lost.kill()
        primary.agent.kill()
        for node in world.nodes:
            node.start()
        await world.run_agents([replica])
        await await_status(world, f"{primary} does not respond")
        await world.require(f"agent forget {primary}")
        await await_status(world, f"{primary} does not respond", is_shown=False)
        await await_status(world, f"@{lost.host.address} no longer fetches routing updates")

        await primary.kill()
        await await_writes_on(world, replica)
        await await_status(world, "it routed to the former primary")

        status = " ".join((await world.command("status")).out.split())
        assert "writes work" not in status
        name = re.findall(r"[\w.-]+@[\d.]*\d", status)[0]
        await world.require(f"router forget {name}")
        await await_status(world, f"writes work on {replica.host.name}")
