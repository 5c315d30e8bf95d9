"""Servers with the options of their distribution, under the default policy: made safe, and given back as they were."""

import asyncio
import contextlib
import re
from functools import partial

import grpc
import pymysql
import pytest

from lab import Crowd, Flavor
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, named_shop, suite_of
from lab.nodes.outcome import await_protection
from lab.nodes.suite import Suite
from lab.replication import is_replicating
from services.shared.group_version import GroupVersion

pytestmark = pytest.mark.timeout(300)
both_flavors = pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
soon = partial(eventually, within=45, retry_on=(pymysql.MySQLError, grpc.aio.AioRpcError))
STOCK = {
    Flavor.MARIADB: ("--sync-binlog=0", "--binlog-format=MIXED"),
    # The stock values are safe, so these are those of a server that was tuned for speed.
    Flavor.MYSQL: ("--sync-binlog=0", "--innodb-flush-log-at-trx-commit=2", "--binlog-error-action=IGNORE_ERROR"),
}
SAFE = {"sync_binlog": "1", "innodb_flush_log_at_trx_commit": "1"}
SAFE_IN = {Flavor.MARIADB: {"gtid_strict_mode": "ON"}, Flavor.MYSQL: {"binlog_error_action": "ABORT_SERVER"}}


async def deploy(lab, flavor, **details):
    return await lab.deploy("p -> r", flavor=flavor, options=STOCK[flavor], **details)


async def status_with(operator, text):
    async def status():
        output = " ".join((await operator.run("status shop --full", code=None)).split())
        assert text in output, output
        return output

    return await soon(status)


async def variables_of(server):
    rows = await server.query("SHOW GLOBAL VARIABLES")
    positions = ("gtid_executed", "gtid_binlog_pos", "gtid_binlog_state", "gtid_current_pos", "gtid_slave_pos")
    return {row["Variable_name"]: row["Value"] for row in rows if row["Variable_name"] not in positions}


async def configuration_of(server):
    """Return all variables, plugins, accounts and channel options of a server, as one dictionary."""
    queries = {
        "plugin": "SELECT PLUGIN_NAME AS name, PLUGIN_STATUS FROM information_schema.PLUGINS",
        "account": "SELECT CONCAT(User, '@', Host) AS name, account.* FROM mysql.user account",
    }
    if server.flavor is Flavor.MYSQL:
        queries |= {
            "persisted": "SELECT VARIABLE_NAME AS name, VARIABLE_VALUE FROM performance_schema.persisted_variables",
            "channel": "SELECT 1 AS name, own.* FROM performance_schema.replication_connection_configuration own",
        }
    found = await variables_of(server)
    for kind, query in queries.items():
        found |= {f"{kind} {row['name']}": row for row in await server.query(query)}
    for row in await server.query("SHOW ALL SLAVES STATUS") if server.flavor is Flavor.MARIADB else ():
        options = ("Master_Host", "Master_Port", "Master_User", "Master_SSL_Allowed", "Using_Gtid", "SQL_Delay")
        found["channel"] = [row[name] for name in (*options, "Connect_Retry", "Slave_heartbeat_period")]
    return found


async def changes_of(server, before):
    after = await configuration_of(server)
    return {name: (before.get(name), after.get(name)) for name in before | after if before.get(name) != after.get(name)}


@both_flavors
async def test_primary_that_may_start_writable_is_replaced_only_after_the_remedy(lab, tmp_path, flavor):
    if flavor is Flavor.MARIADB:
        p, r = fleet = await deploy(lab, flavor)
    else:
        plugins = [f"--plugin-load-add=semisync_{side}.so" for side in ("master", "slave")]
        p, r = fleet = await lab.deploy("p -> r", version="5.7", options=plugins)
        await r.restart()  # The lab has set `super_read_only` there, which hides how it has started.
    async with suite_of(fleet, tmp_path, records_starts=False) as suite:
        operator = await named_shop(suite, fleet, is_protected=False)
        if flavor is Flavor.MYSQL:  # The lab's 5.7.20 is too old for the default.
            await operator.run("policy set shop --durability strict --degrade-after 60s --reason test")
        await await_protection(suite)

        async def is_failover_decided():
            status = " ".join((await operator.run("status shop --full", code=None)).split())
            return not await is_read_only(r) or "Automatic recovery is blocked" in status

        async def commits(crowd):
            count = crowd.count
            await soon(lambda: crowd.count > count + 100)

        with Crowd([p], writers=20, tick_s=0.02) as crowd:  # An application that knows only this server.
            await commits(crowd)
            p.kill()
            await soon(is_failover_decided)
            await p.start()
            assert await is_read_only(r)
            await commits(crowd)
        await await_protection(suite)
        await soon(lambda: has_all(crowd, r))
        status = await status_with(operator, "may start writable")
        assert "primacy preflight" in status
        assert "primacy roll shop" in status
        assert f"systemctl restart {flavor.value}`" in status

        if flavor is Flavor.MYSQL:  # The shutdown of 5.7.20 can hang while a replica acknowledges.
            return
        await p.shutdown()
        await p.start("--read-only=ON")
        await status_with(operator, "and lose nothing")
        with Crowd([p, r], writers=20, first_id=1_000_000) as crowd:
            await commits(crowd)
            p.kill()
            await soon(lambda: crowd.acknowledged[-1].endpoint == r.endpoint)
        assert await has_all(crowd, r)


@contextlib.asynccontextmanager
async def writing_by_itself(server):
    """Let a procedure commit a row every few milliseconds. The server ends with the block."""
    loop = "LOOP SET @id = @id + 1; INSERT INTO app.writes (id) VALUES (@id); DO SLEEP(0.004); END LOOP"
    await server.execute(f"CREATE PROCEDURE app.keep_writing() {loop}")
    writing = asyncio.create_task(server.execute("SET @id = 0", "CALL app.keep_writing()", timeout_s=300))
    try:
        await soon(lambda: server.query("SELECT 1 FROM app.writes WHERE id = 10"))
        yield
        assert not writing.done()
    finally:
        server.kill()
        await asyncio.gather(writing, return_exceptions=True)


async def has_all(crowd, server):
    return not await crowd.lost_ids(server)


@both_flavors
async def test_servers_are_made_safe_and_given_back_as_they_were(lab, tmp_path, flavor):
    p, r = fleet = await deploy(lab, flavor)
    if flavor is Flavor.MYSQL:
        await p.execute("SET PERSIST replica_net_timeout = 45")
    before = [await configuration_of(server) for server in fleet]
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await await_protection(suite)
        for server in fleet:
            assert (await variables_of(server)).items() >= (SAFE | SAFE_IN[flavor]).items()
        await status_with(operator, "and lose nothing")
        output = " ".join((await operator.run("cluster forget shop --undo-settings", within_s=90)).split())

    assert await is_replicating(r)
    for server, earlier in zip(fleet, before, strict=True):
        changes = await changes_of(server, earlier)
        if flavor is Flavor.MYSQL:  # The plugins bring their own variables.
            plugins = [name.removeprefix("plugin ") for name in changes if name.startswith("plugin ")]
            assert f"{server.endpoint} keeps the plugins {' and '.join(sorted(plugins))}" in output
            assert changes["rpl_semi_sync_source_enabled"] == changes["rpl_semi_sync_replica_enabled"] == (None, "OFF")
            changes = {name: change for name, change in changes.items() if not name.startswith(("plugin ", "rpl_semi"))}
            if server is r:
                assert f"{r.endpoint} still starts read-only" in output
                del changes["persisted super_read_only"]
        assert not changes


@both_flavors
async def test_failed_trial_leaves_the_semi_sync_of_an_operator_as_it_was(lab, tmp_path, flavor):
    p, r = fleet = await deploy(lab, flavor, semi_sync=True, behind_proxies=True)
    side = "master" if flavor is Flavor.MARIADB else "source"
    p.network.spare(lambda _: False)
    await p.network.delay(0.025)
    await p.execute(f"SET GLOBAL rpl_semi_sync_{side}_timeout = 1")
    before = [await configuration_of(server) for server in fleet]

    async def is_unchanged():
        assert not await changes_of(p, before[0]) | await changes_of(r, before[1])
        return True

    # The replica is always behind, so semi-sync stays fallen back. A client could pause for long enough to end that.
    async with writing_by_itself(p), suite_of(fleet, tmp_path) as suite:
        await suite.settled(fleet, within=30)
        await Operator(suite, fleet).run("cluster name set {p} shop")
        await status_with(Operator(suite, fleet), "more than 5 ms")
        await soon(is_unchanged, within=15)


@pytest.mark.mariadb
async def test_clusters_that_an_upgrade_changes_are_listed_before_it_is_finished(lab, tmp_path):
    p, _ = fleet = await deploy(lab, Flavor.MARIADB)
    settings = {"PRIMACY_CONSENSUS_MAX_GROUP_VERSION": str(GroupVersion.V0_4.value)}
    async with Suite(fleet, tmp_path, nodes=1, settings=settings, records_starts=False) as suite:
        operator = await named_shop(suite, fleet, is_protected=False)

        async def lists_both_changes():
            output = await operator.run("node raise-version --plan")
            assert re.search(rf"shop: .* {p.endpoint} starts writable.* no longer failed .* To do: ", output), output
            assert re.search(r"shop: .* does not flush each commit.* slows commits", output), output
            return True

        await soon(lists_both_changes)
        assert await p.variable("sync_binlog") == "0"
