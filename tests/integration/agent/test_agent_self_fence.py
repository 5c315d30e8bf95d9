"""A primary that is cut off together with its clients holds back its replies, and a healthy one never does."""

import asyncio
import contextlib
import signal
import time
from copy import replace

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.sites import SQL_ERRORS, Layout, OptionFile, deploy
from lab.sites.network import VIRTUAL_IPS
from lab.sites.node import Api, NodeUnavailable
from lab.sites.programs import program, run
from lab.sites.world import Environment, install_world
from tests.support.site_clients import SiteClients

pytestmark = pytest.mark.timeout(400)
PAIR = Layout("self-fence", "p@dc1 -> r1@dc2", Flavor.MARIADB, option_file=OptionFile.ALL_READ_ONLY)
MARIADB = pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb, id="mariadb")
MYSQL = pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql, id="mysql")


async def await_report(sites, server, **expected):
    async def is_reported():
        report = (await sites.call(Api.agents))[server.endpoint]
        return all(getattr(report, name) == value for name, value in expected.items())

    await eventually(is_reported, within=60, retry_on=(NodeUnavailable, KeyError), message=lambda: server.agent.log)


async def await_protection(sites):
    await sites.run_agents(sites.servers)
    primary = await sites.primary()
    await await_report(sites, primary, self_fence_armed=True)
    return primary


async def await_progress(clients):
    count, since = len(clients.acknowledged), time.time()
    await eventually(lambda: len(clients.acknowledged) > count + 16 and clients.read_time > since, within=40)


async def await_successor(sites, old):
    """Return the promoted replica, and a time at which it had committed."""
    (new,) = (server for server in sites.servers if server is not old)
    insert = f"REPLACE INTO app.writes (id) VALUES ({next(sites.ledger.row_ids)})"

    async def commits():
        async with new.session(insert, account=sites.credentials.app):
            return time.time()

    return new, await eventually(commits, within=40, retry_on=SQL_ERRORS)


def count_holds(server):
    return server.agent.log.count('"hold": "keep"')


@pytest.mark.parametrize("flavor", [MARIADB, MYSQL])
@pytest.mark.parametrize("event", ["query timeout", "shutdown", "shutdown without the agent"])
async def test_cut_off_primary_acknowledges_and_serves_nothing(flavor, event):
    async with deploy(replace(PAIR, flavor=flavor, node_sites=("dc3",)), applications=False) as sites:
        old = await await_protection(sites)
        with SiteClients(sites, old.host, old.host.address) as clients:
            await await_progress(clients)
            if event == "shutdown without the agent":
                old.agent.kill()
            with sites.network.cut_off(old.host.address):
                new, commit_time = await await_successor(sites, old)
                if event == "query timeout":
                    await clients.cancel()
                else:
                    await old.agent.before_stop(old.pid)
                    old.signal(signal.SIGTERM)
                    await eventually(lambda: not old.running, within=60)
            await eventually(lambda: clients.have_ended, within=60, message=lambda: old.agent.log)

            assert not clients.acknowledged - await new.rows()
            assert clients.read_time < commit_time or not old.agent.running
        if event == "query timeout":
            await await_report(sites, old, holds_replies=False)


@pytest.mark.mariadb
async def test_waiting_commits_that_are_cancelled_stay_unacknowledged_on_a_host_with_a_node_and_ipv6():
    async with install_world(PAIR, Environment(shared_hosts=True, ipv6=True), applications=False) as world:
        old = await await_protection(world)
        with SiteClients(world, old.host, old.host.address) as clients:
            await await_progress(clients)
            with world.network.cut_off(old.host.address):
                await eventually(lambda: count_holds(old) and clients.have_waited(0.5), within=20)
                await clients.cancel()

                # The hold outlasts a crash of the agent, and a reload of the host's firewall.
                old.agent.kill()
                old.agent.start()
                await eventually(lambda: old.agent.log.count("agent.process_found") == 2, within=20)
                new, commit_time = await await_successor(world, old)
            await eventually(lambda: clients.have_ended, within=60, message=lambda: old.agent.log)

            assert not clients.acknowledged - await new.rows()
            assert clients.read_time < commit_time


@pytest.mark.mariadb
async def test_clients_are_disconnected_before_a_fence_by_sql():
    async with deploy(replace(PAIR, node_sites=("dc3",)), applications=False) as sites:
        old = await await_protection(sites)
        with SiteClients(sites, old.host, old.host.address) as clients:
            await await_progress(clients)
            await sites.require(f"failover {old} --yes")
            new, commit_time = await await_successor(sites, old)
            await eventually(lambda: clients.have_ended, within=60)

            assert '"action": "disconnect_clients"' in old.agent.log
            assert not clients.acknowledged - await new.rows()
            assert clients.read_time < commit_time
        await eventually(lambda: old.sql("SELECT 1"), within=60, retry_on=SQL_ERRORS)


@pytest.mark.mariadb
async def test_two_primaries_on_one_host_are_fenced_independently():
    async with deploy(replace(PAIR, node_sites=("dc3",)), applications=False) as sites:
        old = await sites.primary()
        (replica,) = (server for server in sites.servers if server is not old)
        neighbor, its_replica = await asyncio.gather(sites.add_neighbor(old), sites.add_neighbor(replica))
        await its_replica.replicate_from(neighbor, sites.credentials.replication)
        await sites.require(f"discover {neighbor}")
        await sites.require(f"server read-only {neighbor} off --reason installation")
        await sites.run_agents(sites.servers)
        for primary in (old, neighbor):
            await await_report(sites, primary, self_fence_armed=True)

        host = old.host
        with (
            SiteClients(sites, host, host.address) as clients,
            SiteClients(sites, host, host.address, port=neighbor.port) as others,
        ):
            await await_progress(clients)
            with sites.network.blocked(host.address, old.port):
                new, commit_time = await await_successor(sites, old)
                await clients.cancel()
                await await_progress(others)
                assert f"sport {neighbor.port}" not in list_rules(old)

                # The neighbor's own hold begins and ends, without an error. The port of the killed server stays closed.
                with stopped_nodes(sites), sites.network.blocked(host.address, neighbor.port):
                    await eventually(lambda: f"sport {neighbor.port}" in list_rules(old), within=20)
                await await_progress(others)
                assert f"dport {old.port}" in list_rules(old), old.agent.log
            await eventually(lambda: clients.have_ended, within=60, message=lambda: old.agent.log)
            await await_progress(others)

            assert not others.errors
            assert not clients.acknowledged - await new.rows()
            assert clients.read_time < commit_time


def list_rules(server):
    nft = program("nft")
    with server.host.entered():
        return run(*nft, "list", "ruleset")


@contextlib.contextmanager
def stopped_nodes(sites):
    for node in sites.nodes:
        node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for node in sites.nodes:
            node.signal(signal.SIGCONT)


@pytest.mark.mariadb
async def test_primary_that_can_commit_is_not_held():
    async def count_heartbeats():
        return int((await replica.sql("SHOW GLOBAL STATUS LIKE 'Slave_received_heartbeats'"))[0]["Value"])

    async def await_heartbeats(count):
        goal = await count_heartbeats() + count

        async def have_arrived():
            return await count_heartbeats() >= goal

        await eventually(have_arrived, within=30)

    async with deploy(replace(PAIR, node_sites=("dc3",), virtual_ips=True), applications=False) as sites:
        primary = await await_protection(sites)
        (replica,) = (server for server in sites.servers if server is not primary)
        await await_report(sites, primary, virtual_ips=dict.fromkeys(VIRTUAL_IPS, True))
        with (
            SiteClients(sites, replica.host, primary.host.address, 1),
            SiteClients(sites, primary.host, VIRTUAL_IPS[0]) as clients,
        ):
            with stopped_nodes(sites):
                await await_progress(clients)
                large = "REPEAT('x', 1000000) AS text FROM app.seq_1_to_40"
                await primary.sql(f"CREATE TABLE app.large ENGINE = InnoDB SELECT {large}")
                await await_progress(clients)
                assert not count_holds(primary)

                # A short partition costs a pause, and no error.
                with sites.network.cut_off(primary.host.address):
                    await eventually(lambda: count_holds(primary) and clients.have_waited(1.5), within=20)
                    nft = program("nft")
                    with primary.host.entered():
                        run(*nft, "flush", "ruleset")
                    await eventually(lambda: "sport 3306" in list_rules(primary), within=10)
                await await_progress(clients)
                assert not clients.errors

            await await_report(sites, primary, self_fence_armed=True, holds_replies=False, silent=False)
        holds = count_holds(primary)
        with stopped_nodes(sites):
            await await_heartbeats(4)
            assert count_holds(primary) == holds

        # A degraded primary commits alone.
        await replica.kill()
        await await_report(sites, primary, self_fence_armed=False, silent=False)
        with SiteClients(sites, primary.host, primary.host.address) as clients:
            await await_progress(clients)
            holds = count_holds(primary)
            with stopped_nodes(sites):
                await eventually(
                    lambda: "agent.disconnected" in primary.agent.log.rpartition("agent.connected")[2], within=20
                )
                await await_progress(clients)
            assert (count_holds(primary), clients.errors) == (holds, [])


@pytest.mark.mariadb
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP], ids=lambda number: number.name)
async def test_hold_of_an_agent_that_is_gone_expires(number):
    async with deploy(replace(PAIR, node_sites=("dc3",)), applications=False) as sites:
        primary = await await_protection(sites)
        with SiteClients(sites, primary.host, primary.host.address) as clients, stopped_nodes(sites):
            await await_progress(clients)
            with sites.network.cut_off(primary.host.address):
                await eventually(lambda: "sport 3306" in list_rules(primary), within=20)
                primary.agent.signal(number)
            await eventually(lambda: primary.sql("SELECT 1"), within=40, retry_on=SQL_ERRORS)
            if number == signal.SIGTERM:  # It cannot know whether the replies are safe when its rule expires.
                await eventually(lambda: len(clients.errors) == 9, within=20)
            else:
                await await_progress(clients)
                assert not clients.errors
