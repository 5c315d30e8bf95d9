"""primacy on hosts with names and a name server, installed by its documented commands."""

import asyncio
import contextlib
import json
import re
import signal
import socket
import time
from copy import replace
from functools import partial

import pytest
from primacy.recovery.v1.health_pb2 import Story

from lab import Flavor
from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, CLUSTER, Environment, Layout, Naming, OptionFile, install_world
from lab.sites.node import NodeUnavailable
from lab.sites.server import PORT
from tests.support.suite.installed import await_health, await_writes_on

pytestmark = pytest.mark.timeout(600)

MYSQL = pytest.mark.mysql
MARIADB = pytest.mark.mariadb


def pair(flavor: Flavor) -> Layout:
    # Not the default: on MariaDB, these servers have no TLS and were opened by SQL, so they would not be healthy.
    return Layout(
        "world",
        "p@dc1 -> r1@dc2",
        flavor,
        option_file=OptionFile.ALL_READ_ONLY,
        node_sites=("dc1", "dc2"),
        fleet_policy=ASYNCHRONOUS if flavor is Flavor.MARIADB else "",
    )


@MYSQL
@pytest.mark.parametrize(
    "environment",
    [
        pytest.param(Environment(Naming.ADDRESS, Naming.ADDRESS, ipv6=True), id="IPv6 addresses"),
        pytest.param(
            Environment(named_nodes=True, ipv6=True, shared_hosts=True), id="named nodes on IPv6 database hosts"
        ),
    ],
)
async def test_installation_is_healthy_and_survives_a_switchover_and_a_failover(environment: Environment) -> None:
    async with install_world(pair(Flavor.MYSQL), environment, applications=False) as world:
        first, second = world.servers
        await world.start_applications(["dc1"])
        await world.run_agents(world.servers)
        await await_health(world)

        await first.sql("FLUSH BINARY LOGS")
        await world.require(f"server purge-logs {first}")  # The replica connects under another name than its seed.
        await world.require(f"switchover {CLUSTER} --to {second}")
        await await_writes_on(world, second)
        await await_health(world)

        await second.kill()
        await await_writes_on(world, first)


@pytest.mark.parametrize(
    "flavor", [pytest.param(Flavor.MYSQL, marks=MYSQL), pytest.param(Flavor.MARIADB, marks=MARIADB)]
)
async def test_replication_account_for_the_replicas_alone_is_reported_with_its_grant(flavor: Flavor) -> None:
    async with install_world(replace(pair(flavor), node_sites=("dc1",)), applications=False) as world:
        primary, replica = world.servers
        account = world.credentials.replication
        await primary.sql(f"RENAME USER {account.user} TO {account.user}@'{replica.host.address}'")

        async def printed_statements() -> list[str]:
            report = json.loads((await world.command(f"preflight {CLUSTER} --output json")).out)
            remedies = (entry["remedy"] for entry in report["advice"] if entry["check"] == "rejoin-login-refused")
            return [statement for remedy in remedies for statement in re.findall("`(.+?)`", remedy)]

        statements = await eventually(printed_statements, within=90)
        assert "could not rejoin" in " ".join((await world.command("status")).out.split())

        await primary.sql(*(statement.replace("'PASSWORD'", f"'{account.password}'") for statement in statements))
        assert f"'{account.password}'" not in str(await primary.sql("SHOW BINLOG EVENTS"))
        await await_health(world)
        await world.require(f"switchover {CLUSTER} --to {replica}")
        await await_health(world)


@MARIADB
async def test_new_alias_works_in_the_next_command() -> None:
    async with install_world(replace(pair(Flavor.MARIADB), node_sites=("dc1",)), applications=False) as world:
        for number, command in enumerate(("preflight", "status", "topology", "switchover --plan") * 2):
            await world.require(f"cluster name set {world.servers[0]} name{number}")
            assert "unknown cluster" not in (await world.command(f"{command} name{number}")).err


@MARIADB
async def test_third_node_that_reaches_no_server_is_healthy_and_completes_the_quorum() -> None:
    layout = replace(pair(Flavor.MARIADB), node_sites=("dc1", "dc2", "dc3"))
    async with install_world(layout, Environment(witness=True), applications=False) as world:
        first, second = world.servers
        await world.start_applications(["dc2"])
        await await_health(world)

        world.nodes[0].signal(signal.SIGKILL)
        await first.kill()
        await await_writes_on(world, second)


@MYSQL
async def test_third_node_that_reaches_no_server_stops_no_writes_and_reports_no_outage_when_left_alone() -> None:
    layout = replace(pair(Flavor.MYSQL), node_sites=("dc1", "dc2", "dc3"))
    async with install_world(layout, applications=False) as world:
        *others, witness = world.nodes
        await world.require("node update dc3 --preference 0")
        await world.start_applications(["dc1"])
        await await_health(world)
        false_alarms, errors = set[str](), world.ledger.errors
        errors.clear()  # The application has started before HAProxy.

        async def has_written_after(end_time: float) -> bool:
            with contextlib.suppress(NodeUnavailable):
                story = (await witness.api.cluster_health()).story
                if story.writes == Story.WRITES_FAIL:
                    false_alarms.add(story.now)
            return bool(errors) or world.ledger.writes[-1].send_time > end_time

        async def assert_writes_for(duration_s: float) -> None:
            await eventually(partial(has_written_after, time.time() + duration_s), within=90)
            assert (errors, false_alarms) == ([], set())

        with world.network.blocked(witness.address, PORT):  # Only now, so that it knows the topology.
            await assert_writes_for(8)  # Servers that go silent together with the leader look like a partition.
            for node in others:
                node.signal(signal.SIGKILL)
            await assert_writes_for(12)

            witness.signal(signal.SIGKILL)
            witness.start()
            await assert_writes_for(12)

            for node in others:
                node.start()
            await assert_writes_for(12)
            await await_health(world)


@MARIADB
async def test_slow_election_after_the_loss_of_a_replicas_host_stops_no_writes_but_a_partition_does() -> None:
    """Timers that have backed off delay an election by up to 10 s. Here, neither of the other nodes may lead."""
    # Not the default: a strict primary keeps its route for 30 s in a partition too.
    layout = replace(pair(Flavor.MARIADB), node_sites=("dc1", "dc2", "dc3"), fleet_policy=ASYNCHRONOUS)
    async with install_world(layout, Environment(shared_hosts=True), applications=False) as world:
        await world.require("node transfer dc2")
        for name in ("dc1", "dc3"):
            await world.require(f"node update {name} --preference 0")
        await world.start_applications(["dc1"])
        await await_health(world)
        writes, errors = world.ledger.writes, world.ledger.errors
        errors.clear()  # The application has started before HAProxy.

        with world.silenced(world.nodes[1].host):
            end_time = time.time() + 10
            await eventually(lambda: errors or writes[-1].send_time > end_time, within=90)
            assert errors == []

            with world.silenced(world.nodes[2].host):
                await eventually(lambda: errors, within=12, message="the withdrawal, well before that after 30 s")


@MYSQL
async def test_strict_primary_that_dies_just_after_its_replica_has_reconnected_is_replaced() -> None:
    """This also follows the first switchover of a cluster, after which primacy shortens `replica_net_timeout`."""
    async with install_world(replace(pair(Flavor.MYSQL), node_sites=("dc1",)), applications=False) as world:
        primary, replica = world.servers
        await await_health(world)
        await world.start_applications(["dc1"])

        async def is_counted_twice() -> bool:
            (status,) = await primary.sql("SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_source_clients'")
            return bool(status["Value"] == "2")

        async def probe_after_reconnect() -> int | None:
            await replica.sql("STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD")
            await eventually(is_counted_twice, within=2)
            probed = await world.nodes[0].api.refresh(primary.endpoint)
            return probed.semi_sync.clients if await is_counted_twice() else None

        client_count = await eventually(probe_after_reconnect, within=120)
        await primary.kill()
        assert client_count == 1
        await await_writes_on(world, replica)


@pytest.mark.parametrize(
    "flavor", [pytest.param(Flavor.MYSQL, marks=MYSQL), pytest.param(Flavor.MARIADB, marks=MARIADB)]
)
async def test_node_that_restarts_while_dns_hangs_uses_stored_addresses_that_it_verifies(flavor: Flavor) -> None:
    layout = replace(pair(flavor), node_sites=("dc1",), options=("--skip-name-resolve",))
    async with install_world(layout, applications=False) as world:
        (node,), (first, second) = world.nodes, world.servers
        await world.start_applications(["dc1"])
        await await_health(world)

        async def stop_node() -> None:
            node.signal(signal.SIGTERM, ["discovery"])  # It writes its store every few seconds, and at its end.
            await eventually(lambda: "discovery" not in node.pids, within=90)
            node.signal(signal.SIGKILL)

        async def finds_another_server() -> bool:
            instances = {instance.endpoint: instance for instance in await node.api.instances()}
            assert not instances[first.endpoint].reading.last_check_valid
            return "another server responds" in instances[first.endpoint].reading.error

        with world.name_server.hanging():
            for _ in range(2):  # The second start needs what a process without DNS has stored.
                await stop_node()
                node.start()
                await eventually(world.is_monitored, within=90, retry_on=NodeUnavailable)
            await await_health(world)

            await first.kill()
            await await_writes_on(world, second)

            await stop_node()
            world.renumber(first.host)
            world.renumber(second.host)  # It gets the address that the node has stored for the first one.
            node.start()
            await eventually(finds_another_server, within=90, retry_on=NodeUnavailable)


@pytest.mark.parametrize(
    "flavor", [pytest.param(Flavor.MYSQL, marks=MYSQL), pytest.param(Flavor.MARIADB, marks=MARIADB)]
)
async def test_strict_cluster_that_follows_the_preflight_needs_no_dns_for_a_failover(flavor: Flavor) -> None:
    layout = Layout("world", flavor=flavor, option_file=OptionFile.ALL_READ_ONLY, node_sites=("dc1",))
    async with install_world(layout, applications=False) as world:
        primary, preferred, _ = world.servers
        await world.require(f"policy set {CLUSTER} --durability strict --reason test")
        await world.require(f"server rule set {preferred} prefer")
        await world.start_applications(["dc1"])
        report = json.loads((await world.command(f"preflight {CLUSTER} --output json")).out)
        assert {"source-by-name", "reverse-lookups"} <= {entry["check"] for entry in report["advice"]}

        hosts = (*(server.host for server in world.servers), world.proxies[0].host)
        for server in world.servers:
            assert server.host.etc is not None
            with (server.host.etc / "hosts").open("a") as file:
                file.writelines(f"{host.address} {host.name}\n" for host in hosts if host is not server.host)
            with (server.host.etc / "resolv.conf").open("a") as file:
                file.write("options timeout:30 attempts:5\n")  # A lookup outlasts the wait below.
        with world.name_server.hanging():
            await primary.kill()
            await await_writes_on(world, preferred)


@pytest.mark.parametrize(
    "flavor", [pytest.param(Flavor.MYSQL, marks=MYSQL), pytest.param(Flavor.MARIADB, marks=MARIADB)]
)
async def test_strict_writes_resume_while_dns_hangs_for_stock_servers(flavor: Flavor) -> None:
    """The replica looks up its dead source, and the new primary then looks up the replica."""
    layout = Layout("world", flavor=flavor, option_file=OptionFile.ALL_READ_ONLY, node_sites=("dc1",))
    async with install_world(layout, applications=False) as world:
        primary, preferred, sibling = world.servers
        await world.require(f"policy set {CLUSTER} --durability strict --reason test")
        await world.require(f"server rule set {preferred} prefer")
        await world.start_applications(["dc1"])

        async def is_protected() -> bool:
            await world.nodes[0].api.require_health()
            word = "master" if primary.mariadb else "source"
            return await primary.variable(f"rpl_semi_sync_{word}_enabled") == "1"

        await eventually(is_protected, within=90)
        etc, variable = world.nodes[0].host.etc, "slave_net_timeout" if sibling.mariadb else "replica_net_timeout"
        net_timeout = await sibling.variable(variable)
        assert etc is not None
        with (etc / "hosts").open("a") as file:  # The node does not notice the outage in its own lookups.
            file.writelines(f"{server.host.address} {server.host.name}\n" for server in world.servers)

        async def is_reported() -> bool:
            status = " ".join((await world.command("status")).out.split())
            assert "writes FAIL" in status, status
            assert "re-point db-r2, because a DNS lookup seems to hang" in status, status
            return True

        async def has_succeeded() -> bool:
            history = " ".join((await world.command("history")).out.split())
            assert f"failover {primary} -> {preferred} succeeded" in history, history
            return True

        with world.name_server.hanging():
            await primary.kill()
            await eventually(is_reported, within=60)
            await await_writes_on(world, preferred)
            await eventually(has_succeeded, within=60)
        (channel,) = await sibling.sql("SHOW REPLICA STATUS")
        assert preferred.host.address in channel.values()
        assert await sibling.variable(variable) == net_timeout


@pytest.mark.parametrize(
    "flavor", [pytest.param(Flavor.MYSQL, marks=MYSQL), pytest.param(Flavor.MARIADB, marks=MARIADB)]
)
async def test_primary_that_has_blocked_the_host_of_haproxy_is_reported_with_a_remedy(flavor: Flavor) -> None:
    async with install_world(replace(pair(flavor), node_sites=("dc1",)), applications=False) as world:
        primary = world.servers[0]
        await world.start_applications(["dc1"])
        await await_health(world)

        def check_port() -> bytes:
            with world.proxies[0].host.entered(), socket.create_connection((primary.host.address, 3306)) as check:
                return check.recv(200)

        async def is_blocked() -> bool:
            return b"is blocked" in await asyncio.to_thread(check_port)

        async def find_remedies() -> list[str]:
            status = " ".join((await world.command("status")).out.split())
            assert status.startswith("CRITICAL"), status
            return re.findall(r"`((?:TRUNCATE|FLUSH) .*?)`", status)

        await primary.sql("SET GLOBAL max_connect_errors = 5")
        await eventually(is_blocked, within=30)
        await primary.sql(
            *(f"KILL {row['Id']}" for row in await primary.sql("SHOW PROCESSLIST") if row["User"] == "app")
        )

        for_mysql, for_mariadb = await eventually(find_remedies, within=90)
        await primary.sql(for_mariadb if primary.mariadb else for_mysql)
        await await_health(world)


@MARIADB
async def test_reset_master_on_the_primary_is_reported_as_its_loss() -> None:
    async with install_world(replace(pair(Flavor.MARIADB), node_sites=("dc1",)), applications=False) as world:
        await world.start_applications(["dc1"])
        await await_health(world)
        primary = world.servers[1]
        await world.require(f"switchover {CLUSTER} --to {primary}")
        written_count = len(world.ledger.writes)
        await eventually(lambda: len(world.ledger.writes) > written_count + 100, within=60)

        await primary.sql("RESET MASTER")

        async def read_alarm() -> str:
            status = " ".join((await world.command(f"status {CLUSTER}")).out.split())
            return status if status.startswith("CRITICAL") and "position went backwards" in status else ""

        assert "server rebuild" not in await eventually(read_alarm, within=60)
