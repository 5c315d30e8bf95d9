"""The accounts of `primacy init` without `--account-host`, on hosts with addresses of their own."""

import asyncio

import pymysql
import pytest

from lab import Account, Flavor
from lab.accounts import statements_of
from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, CLUSTER, Environment, Layout, OptionFile, install_world
from lab.sites.server import connect
from lab.topology import InstanceSpec
from tests.support.suite.installed import await_health, await_writes_on

pytestmark = pytest.mark.timeout(600)


async def hosts_of(server, user):
    return {row["Host"] for row in await server.sql(f"SELECT Host FROM mysql.user WHERE User = '{user}'")}


@pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
async def test_accounts_admit_only_nodes_and_servers_and_follow_new_and_removed_ones(flavor):
    # The lab opens its primary by SQL. Without an agent, a strict MariaDB cluster warns that it may start writable.
    policy = ASYNCHRONOUS if flavor is Flavor.MARIADB else ""
    layout = Layout(
        "world",
        "p@dc1 -> r1@dc2",
        flavor,
        option_file=OptionFile.ALL_READ_ONLY,
        fleet_policy=policy,
        node_sites=("dc1", "dc2"),
    )
    async with install_world(layout, Environment(default_accounts=True), applications=False) as world:
        first, second = world.servers
        nodes = {node.host.address for node in world.nodes}
        assert await hosts_of(second, "primacy") == await hosts_of(second, "primacy_reader") == nodes
        password = (world.directory / "dc1/etc/password").read_text().strip()
        # MySQL answers for an unknown account with a random plugin, and 1524 if that is not loaded.
        with pytest.raises(pymysql.OperationalError, match=r"1045|1524"):
            await asyncio.to_thread(connect, second.host, first.host.address, Account("primacy", password), 5)
        await world.start_applications(["dc1"])
        await await_health(world)
        report = (await world.command(f"preflight {CLUSTER} --output json")).out
        assert not [text for text in ("recovery-grants", "does not apply to primacy") if text in report], report

        await world.require("node transfer dc2")  # Its accounts are those that the first leader has created.
        added, root = await world.add_server(InstanceSpec("r2", "dc3")), world.credentials.root
        unlock = "SET GLOBAL read_only = OFF", "SET SESSION sql_log_bin = 0"
        await added.sql(*unlock, "DROP DATABASE app", "DROP DATABASE IF EXISTS lab")
        await added.set_read_only()
        login = f"--admin-user {root.user} --admin-password-file {root.password_file(world.directory)}"
        await world.require(f"add {added} --cluster {CLUSTER} --site dc3 {login}")
        servers = {server.host.address for server in world.servers}
        assert await hosts_of(added, "primacy_replication") == await hosts_of(added, "primacy_clone") == servers
        assert await hosts_of(added, "primacy") == nodes

        await await_health(world)
        await world.require(f"switchover {CLUSTER} --to {added}")
        await await_writes_on(world, added)
        await await_health(world)
        await world.require(f"switchover {CLUSTER} --to {second}")
        await await_health(world)
        (channel,) = await added.sql("SHOW REPLICA STATUS")
        assert "primacy_replication" in channel.values()

        script = (await world.command_on(world.nodes[1], "access accounts create")).out
        assert [address for address in nodes if f"''primacy''@''{address}''" not in script] == []

        await second.sql(*(f"GRANT CREATE USER ON *.* TO primacy@'{address}'" for address in nodes))  # As in 0.4.0.

        async def advises_the_script():
            return "access accounts create" in " ".join((await world.command(f"status {CLUSTER}")).out.split())

        await eventually(advises_the_script, within=90)
        await second.sql(*statements_of(script))
        await await_health(world)

        await second.sql("CREATE USER primacy@'10.9.9.9'")  # An operator's own address stays.
        await world.require("node transfer dc1")
        await world.require(f"retire {added}")
        await world.require("node remove dc2 --force")

        async def has_dropped_them():
            assert await hosts_of(second, "primacy") == {world.nodes[0].host.address, "10.9.9.9"}
            assert await hosts_of(second, "primacy_reader") == {world.nodes[0].host.address}
            assert await hosts_of(second, "primacy_clone") == servers - {added.host.address}
            return True

        await eventually(has_dropped_them, within=30)
