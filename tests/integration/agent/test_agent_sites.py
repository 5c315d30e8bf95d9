"""Agents on hosts of their own, with TLS: the virtual IP, the firewall, and a frozen disk."""

import asyncio
import signal
import time

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, CLUSTER, SQL_ERRORS, Layout, OptionFile, Server, Sites, deploy
from lab.sites.network import VIRTUAL_IPS
from lab.sites.node import Api, NodeUnavailable
from lab.sites.server import connect

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(400)]
LAYOUT = Layout(
    "agents", flavor=Flavor.MARIADB, option_file=OptionFile.ALL_WRITABLE, virtual_ips=True, fleet_policy=ASYNCHRONOUS
)


async def reaches(sites: Sites, address: str, server: Server) -> bool:
    def host() -> str:
        with connect(sites.direct.host, address, sites.credentials.app, 2) as session, session.cursor() as cursor:
            cursor.execute("SELECT @@report_host AS host")
            return str(cursor.fetchall()[0]["host"])

    return await asyncio.to_thread(host) == server.host.address


async def successor_of(sites: Sites, old: Server) -> Server:
    async def other() -> list[Server]:
        return [primary] if (primary := await sites.primary()) is not old else []

    return (await eventually(other, within=60))[0]


async def test_a_virtual_ip_follows_the_directory_and_a_blocked_port_holds_a_restarted_primary() -> None:
    async def all_reach(server: Server) -> None:
        for address in VIRTUAL_IPS:
            await eventually(lambda: reaches(sites, address, server), within=10, retry_on=SQL_ERRORS)  # noqa: B023

    async with deploy(LAYOUT) as sites:
        await sites.require(f"policy set {CLUSTER} --block-period 1s --stall-timeout 2s --fence --reason test")
        await sites.run_agents(sites.servers)
        first = await sites.primary()
        await all_reach(first)

        async def is_shown() -> bool:  # The agent reports each second.
            return f"has {VIRTUAL_IPS[0]}" in (await sites.command("status --full")).out

        await eventually(is_shown, within=20)

        # It stays without nodes, and through a restart of the agent.
        for node in sites.nodes:
            node.signal(signal.SIGSTOP)
        first.agent.kill()
        await all_reach(first)
        first.agent.start()
        await eventually(lambda: first.agent.log.count("agent.process_found") == 2, within=10)
        await all_reach(first)
        for node in sites.nodes:
            node.signal(signal.SIGCONT)
        await eventually(lambda: sites.call(Api.agents), within=30, retry_on=NodeUnavailable)
        await eventually(lambda: first.agent.log.count("agent.connected") >= 6, within=30)

        # A frozen disk: the agent kills the server.
        with first.disk.frozen():
            second = await successor_of(sites, first)
            await all_reach(second)
        assert "was killed" in first.agent.log
        assert not {write.row for write in sites.ledger.writes} - await second.rows()

        # It restarts writable while an application keeps connecting to it.
        start_time = time.time()
        await first.kill()
        await first.start()
        await eventually(lambda: first.sql("SELECT 1 FROM DUAL WHERE @@read_only"), within=30, retry_on=SQL_ERRORS)
        assert [write for write in sites.ledger.since(start_time) if write.server == first.endpoint] == []

        # Without an agent on its host, a candidate cannot get the address.
        for server in sites.servers:
            if server is not second:
                server.agent.kill()

        async def is_reported() -> bool:
            return "would not move" in (await sites.command("status --output json")).out

        await eventually(is_reported, within=40)


async def test_a_switchover_is_refused_until_the_virtual_ip_can_move_and_ends_when_it_has() -> None:
    async with deploy(LAYOUT) as sites:
        first = await sites.primary()
        target = next(server for server in sites.servers if server is not first)
        await sites.run_agents([server for server in sites.servers if server is not target])
        switchover = f"switchover {CLUSTER} --to {target.endpoint}"

        async def is_refused() -> bool:
            done = await sites.command(f"{switchover} --plan")
            return done.code == 1 and "would not move" in " ".join(done.out.split())

        await eventually(is_refused, within=40)
        await sites.run_agents(sites.servers)
        await sites.require(f"{switchover} --plan")
        done = await sites.command(switchover)
        assert (done.code, "all known routers have" in done.out + done.err) == (0, True), done
        assert await reaches(sites, VIRTUAL_IPS[0], target)


async def test_a_blocked_port_holds_privileged_clients_until_a_read_only_former_primary_is_fenced() -> None:
    layout = Layout(
        "privileged",
        flavor=Flavor.MARIADB,
        option_file=OptionFile.ALL_READ_ONLY,
        privileged_clients=True,
        fleet_policy=ASYNCHRONOUS,
    )
    async with deploy(layout) as sites:
        await sites.run_agents(sites.servers)
        first = await sites.primary()
        await sites.require("status")
        await first.kill()
        await successor_of(sites, first)
        await sites.require(f"policy set {CLUSTER} --no-rejoin-automatically --reason test")
        start_time = time.time()
        start = asyncio.create_task(first.start())  # Its own check must pass the firewall too.
        await sites.require(f"discover {first}")
        await start

        async def is_fenced() -> bool:
            return "role: fenced" in (await sites.command(f"topology {CLUSTER}")).out

        await eventually(is_fenced, within=20)
        assert [write for write in sites.ledger.since(start_time) if write.server == first.endpoint] == []


async def test_a_firewall_before_the_rescue_port_is_reported_in_advance() -> None:
    async with deploy(Layout("firewall", "p@dc1 -> r1@dc2", Flavor.MARIADB, fleet_policy=ASYNCHRONOUS)) as sites:
        primary = await sites.primary()

        async def status_has(text: str) -> bool:
            return text in " ".join((await sites.command("status --full")).out.split())

        with sites.network.blocked(primary.host.address, 13306):
            await sites.run_agents(sites.servers)
            await eventually(lambda: status_has(f"cannot reach port 13306 of {primary.host.address}"), within=20)
        await eventually(lambda: status_has("if its host is up, and fetch its binary log"), within=45)
