"""Servers return to their cluster by a rejoin or a rebuild: a real node, the clone plugin and `mariadb-backup`."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import socket
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator
from lab.nodes.outcome import await_proof, await_protection, is_strict_in_force, protect
from lab.nodes.suite import Suite
from lab.replication import executed_gtids, has_received_all, is_replicating
from lab.supervised import supervised
from services.shared.mysql.privileges import Task
from services.shared.registry.policy import Durability
from services.shared.topology.convert import key_from_proto
from services.shared.topology.gtid import difference
from tests.support.lab_servers import FLAVORS, has_rows
from tests.support.recovery.lab_world import insert, is_writable
from tests.support.suite.managed import crash_with_waiting_commit, is_healthy, managed, newest, run, start

pytestmark = pytest.mark.timeout(400)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_cluster_heals_itself_after_two_failovers(flavor: Flavor, tmp_path: Path) -> None:
    source = "source" if flavor is Flavor.MYSQL else "master"
    options = (f"--rpl-semi-sync-{source}-timeout=86400000", f"--rpl-semi-sync-{source}-wait-point=AFTER_SYNC")
    acknowledges = f"--rpl-semi-sync-{'replica' if flavor is Flavor.MYSQL else 'slave'}-enabled=ON"
    async with Lab() as lab:
        fleet = await lab.deploy(
            "p -> r1 r2", flavor=flavor, semi_sync=True, options=(*options, acknowledges, "--read-only=ON")
        )
        await fleet.primary.execute("SET GLOBAL read_only = OFF")
        p, by_port = fleet.primary, {server.port: server for server in fleet}
        async with managed(fleet, tmp_path) as suite:
            await suite.set_policy(durability=Durability.STRICT, block_period=timedelta(seconds=1))
            assert "never rebuilt" in (await run(suite, f"server rebuild {p.endpoint}")).err

            await eventually(lambda: is_strict_in_force(suite.node(1)), within=30)
            await eventually(lambda: is_healthy(suite), within=60)
            await crash_with_waiting_commit(suite, fleet)
            second = by_port[key_from_proto((await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)).successor).port]
            await insert(second, 2)
            await p.start("--read-only")
            async with supervised(p):
                rebuild = await newest(suite, pb.RECOVERY_KIND_REBUILD)
            assert rebuild.extra.never_acknowledged, rebuild.extra
            assert not difference(flavor, rebuild.extra.never_acknowledged, await executed_gtids(second)), rebuild
            assert {
                key_from_proto(step.source).port for step in rebuild.steps if step.kind == pb.STEP_KIND_COPY
            } == by_port.keys() - {
                p.port,
                second.port,
            }
            assert any("4711" in file.read_text() for file in (tmp_path / "suite").rglob("*.sql"))
            assert not await is_writable(p)
            await insert(second, 3)
            await eventually(lambda: has_rows(p, 1, 2, 3), within=10)
            await eventually(lambda: is_healthy(suite), within=40)

            second.kill()

            async def is_replaced() -> bool:
                return second.endpoint not in await suite.node(1).primaries()

            await eventually(is_replaced, within=60)
            if flavor is Flavor.MARIADB:  # As after a power cut: CHANGE MASTER then fails with error 1201.
                (second.data / "master.info").write_bytes(bytes(100))
                (second.data / "relay-log.info").write_bytes(bytes(100))
            await second.start()
            await insert(by_port[key_from_proto((await newest(suite, pb.RECOVERY_KIND_REJOIN)).successor).port], 4)
            await eventually(lambda: has_rows(second, 1, 2, 3, 4), within=10)
            await eventually(lambda: is_healthy(suite), within=40)


@contextlib.asynccontextmanager
async def delayed_replica(flavor: Flavor, directory: Path, delay: str) -> AsyncIterator[tuple[Suite, Fleet]]:
    """Run a node with a primary and a delayed replica, which both have row 1."""
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", flavor=flavor)
        p, r = fleet
        await insert(p, 1)
        await fleet.caught_up()
        async with Suite(fleet, directory, nodes=1) as suite:
            await protect(suite, fleet)
            assert (result := await run(suite, f"server replication delay {r.endpoint} {delay}")).code == 0, result.err
            yield suite, fleet


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_start_replaces_a_relay_log_that_a_power_cut_has_damaged(flavor: Flavor, tmp_path: Path) -> None:
    async with delayed_replica(flavor, tmp_path, "1s") as (suite, (p, r)):
        assert (result := await run(suite, f"server replication stop {r.endpoint}")).code == 0, result.err
        await r.shutdown()
        for relay_log in r.data.glob("*relay*.0*"):
            relay_log.unlink()
        await r.start("--read-only", "--relay-log-recovery=OFF", "--skip-slave-start")
        await insert(p, 2)

        result = await run(suite, f"server replication start {r.endpoint}")

        assert result.code == 0, result.err
        await eventually(lambda: has_rows(r, 1, 2), within=30, message=suite.logs)
        (channel,) = await r.query("SHOW REPLICA STATUS")
        assert channel["SQL_Delay"] == 1


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_advice_repairs_a_relay_log_with_a_corrupt_event(flavor: Flavor, tmp_path: Path) -> None:
    async with delayed_replica(flavor, tmp_path, "1s") as (suite, (p, r)):
        await r.execute("STOP REPLICA SQL_THREAD")
        await insert(p, 2)
        await eventually(partial(has_received_all, r, p), within=30)
        relay_log = max(r.data.glob("*relay*.0*"))
        with relay_log.open("r+b") as file:
            file.seek(-100, os.SEEK_END)
            file.write(b"\xff" * 100)
        await r.execute("START REPLICA SQL_THREAD")

        async def find_advice() -> re.Match[str] | None:
            return re.search(r"primacy (server replication repoint [\w.:]+)", (await run(suite, "status")).out)

        advice = await eventually(find_advice, within=30, message=suite.logs)
        assert advice
        assert (result := await run(suite, advice[1])).code == 0, result.err
        await eventually(lambda: has_rows(r, 1, 2), within=30, message=suite.logs)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_refusal_has_the_statements_that_apply_a_delayed_relay_log(flavor: Flavor, tmp_path: Path) -> None:
    async with delayed_replica(flavor, tmp_path, "1h") as (suite, (p, r)):
        assert (result := await run(suite, f"pause {p.endpoint} --reason test")).code == 0, result.err
        await insert(p, 2)
        await eventually(partial(has_received_all, r, p), within=30)
        p.kill()

        refusal = await run(suite, f"server replication reset {r.endpoint}")

        advice = re.search(r"first: (STOP .*? SQL_THREAD)", " ".join((refusal.out + refusal.err).split()))
        assert advice, refusal
        for statement in advice[1].split("; "):
            (channel,) = await r.query("SHOW REPLICA STATUS")
            await r.execute(re.sub(r"<(\w+)>", r"{\1}", statement).format_map(channel))
        await eventually(lambda: has_rows(r, 1, 2), within=30)


async def add_errant_row(server: LabInstance) -> None:
    """Give a dead MySQL primary a transaction that no replica has, while primacy cannot connect to it."""
    port = server.listen_port
    with socket.create_server((server.host, 0)) as unused:
        server.listen_port = unused.getsockname()[1]
    await server.start("--loose-rpl-semi-sync-source-enabled=OFF")
    await insert(server, 4711)
    await server.shutdown()
    server.listen_port = port


@pytest.mark.mysql
async def test_blank_server_is_cloned_from_the_primary_unless_its_commits_wait(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", semi_sync=True, options=("--rpl-semi-sync-source-timeout=86400000",))
        (p, r), (blank,) = fleet, await lab.deploy("blank")
        # Not the default: this is about semi-sync that an operator has set up.
        async with managed(fleet, tmp_path, blank, asynchronous=True) as suite:
            await suite.discover(blank)
            rebuild = f"server rebuild {blank.endpoint} --cluster {p.endpoint}"
            await start(suite, rebuild)
            assert "nor blank" in (await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)).error
            assert await is_writable(blank)

            await blank.execute("DROP DATABASE app", "DROP DATABASE lab")
            await r.shutdown()

            async def is_refused() -> bool:
                return "lower the durability" in " ".join((await run(suite, f"{rebuild} --plan")).out.split())

            await eventually(is_refused, within=20)
            await suite.set_policy(durability=Durability.ASYNC)
            await p.execute("INSERT INTO app.writes (id) VALUES (2)", timeout_s=40)
            async with supervised(blank):
                await start(suite, rebuild)
                await newest(suite, pb.RECOVERY_KIND_REBUILD)
            await eventually(lambda: has_rows(blank, 1, 2), within=10)

            async def is_member() -> bool:
                servers = await suite.node(1).instances()
                return servers[blank.endpoint].cluster_id == servers[p.endpoint].cluster_id

            await eventually(is_member, within=20)


@pytest.mark.mysql
async def test_slow_copy_yields_to_a_failover_and_can_be_repeated(tmp_path: Path) -> None:
    async with Lab() as lab:
        p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", options=("--plugin-load-add=mysql_clone.so",))
        # MySQL throttles a clone only after it has run for a while, so a small one can finish at full speed.
        await p.execute("CREATE TABLE app.ballast (id INT PRIMARY KEY, data LONGBLOB)")
        for number in range(4):
            await p.execute(f"INSERT INTO app.ballast VALUES ({number}, REPEAT(RANDOM_BYTES(1024), 8192))")
        await fleet.caught_up()
        async with managed(fleet, tmp_path) as suite:
            await r2.execute("SET GLOBAL clone_enable_compression = ON")
            await r2.execute("SET GLOBAL clone_max_concurrency = 1, GLOBAL clone_max_data_bandwidth = 1")
            await start(suite, f"server rebuild {r2.endpoint}")

            async def shows_progress() -> bool:
                return any("copied" in recovery.steps[-1].outcome for recovery in await suite.node(1).recoveries())

            await eventually(shows_progress, within=40, message=suite.logs)
            await await_proof(suite)  # The server that is erased may have acknowledged the last commits.
            p.kill()
            assert key_from_proto((await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)).successor).port == r1.port
            await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_CANCELLED)
            assert "was not completed" in (await run(suite, f"server rejoin {r2.endpoint}")).err

            await r2.execute("SET GLOBAL clone_max_data_bandwidth = 0, GLOBAL clone_enable_compression = OFF")
            async with supervised(r2):
                await start(suite, f"server rebuild {r2.endpoint}")
                await newest(suite, pb.RECOVERY_KIND_REBUILD)
            await insert(r1, 2)
            await eventually(lambda: has_rows(r2, 1, 2), within=10)


async def unlogged(server: LabInstance, statement: str) -> None:
    read_only = await server.variable("super_read_only")
    await server.execute(
        "SET GLOBAL super_read_only = OFF",
        "SET sql_log_bin = 0",
        statement,
        f"SET GLOBAL super_read_only = {read_only}",
    )


@pytest.mark.mysql
async def test_replica_that_is_broken_at_first_sight_is_rebuilt(tmp_path: Path) -> None:
    async with Lab() as lab:
        p, r = fleet = await lab.deploy("p -> r")
        conflict = "INSERT INTO app.writes (id) VALUES (2)"
        await unlogged(r, conflict)
        async with managed(fleet, tmp_path, first=[conflict], is_broken=True) as suite, supervised(r):

            async def is_published() -> bool:
                return p.endpoint in await suite.node(1).primaries()

            await eventually(is_published, within=30, message=suite.logs)
            assert not await is_replicating(r)
            await start(suite, f"server rebuild {r.endpoint}")
            await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_SUCCEEDED)
            await insert(p, 3)
            await eventually(lambda: has_rows(r, 1, 2, 3), within=60, message=suite.logs)


@pytest.mark.mysql
async def test_withheld_privileges_are_reported_before_anything_is_changed(tmp_path: Path) -> None:
    async with Lab() as lab:
        p, r = fleet = await lab.deploy("p -> r")
        # Not the default: it would install plugins.
        async with managed(
            fleet, tmp_path, withheld="REVOKE CLONE_ADMIN, BACKUP_ADMIN ON *.* FROM primacy", asynchronous=True
        ) as suite:

            async def is_announced() -> bool:
                return "a rebuild would fail" in (await run(suite, "status")).out

            async def error_of_rebuild() -> str:
                await start(suite, f"server rebuild {r.endpoint}")
                error = (await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)).error
                assert "may be gone" not in error
                return error

            async def assert_refused(problem: str) -> None:
                assert problem in await error_of_rebuild()
                assert await is_replicating(r)
                assert not [server for server in fleet if await server.query("SELECT name FROM mysql.plugin")]

            await eventually(is_announced, within=30)
            await assert_refused(f"lacks CLONE_ADMIN, BACKUP_ADMIN on {r.endpoint}")
            await unlogged(r, "GRANT CLONE_ADMIN, BACKUP_ADMIN ON *.* TO primacy")
            await assert_refused(f"lacks BACKUP_ADMIN on {p.endpoint}")
            await unlogged(p, "GRANT BACKUP_ADMIN ON *.* TO primacy")
            await unlogged(p, "REVOKE INSERT ON mysql.plugin FROM primacy")
            await assert_refused(f"lacks INSERT on mysql.plugin on {p.endpoint}")
            await unlogged(p, "GRANT INSERT ON mysql.plugin TO primacy")

            # No check sees everything that a donor may refuse. The clone then ends before it deletes anything.
            await p.execute("SET GLOBAL max_allowed_packet = 1048576")
            assert "its data is unchanged" in await error_of_rebuild()
            await insert(p, 2)
            await eventually(lambda: has_rows(r, 1, 2), within=60, message=suite.logs)


@contextlib.asynccontextmanager
async def changing_tables(primary: LabInstance) -> AsyncIterator[None]:
    """Keep creating, filling, emptying and dropping tables, and appending to `app.ledger`."""

    async def change() -> None:
        for number in itertools.count(10):
            await primary.execute(
                f"CREATE TABLE app.`day {number}` (id INT PRIMARY KEY)",
                f"DROP TABLE IF EXISTS app.`day {number - 3}`",
                f"INSERT INTO app.ledger VALUES ({number})",
                f"INSERT INTO app.queue{number % 2} VALUES ({number})",
                f"DELETE FROM app.queue{1 - number % 2}",
                "DO SLEEP(0.3)",
            )

    await primary.execute(*(f"CREATE TABLE app.{name} (id INT PRIMARY KEY)" for name in ("ledger", "queue0", "queue1")))
    await primary.execute("INSERT INTO app.ledger VALUES (1)")
    changing = asyncio.create_task(change())
    try:
        yield
        assert not changing.done(), changing.exception()
    finally:
        changing.cancel()


@pytest.mark.mysql
async def test_clone_is_refused_for_tables_that_it_would_leave_empty(tmp_path: Path) -> None:
    engines = ("MyISAM", "CSV", "ARCHIVE")
    async with Lab() as lab:
        (p, r) = fleet = await lab.deploy("p -> r")
        for engine in (*engines, "BLACKHOLE", "MEMORY"):
            table = f"app.in_{engine.lower()}"
            await p.execute(f"CREATE TABLE {table} (id INT NOT NULL) ENGINE={engine}", f"INSERT {table} VALUES (7)")
        async with managed(fleet, tmp_path) as suite:
            operator = Operator(suite, fleet)
            for command in ("server rebuild {r}", "server rebuild {r} --plan"):
                refusal = " ".join((await operator.run(command, code=1)).split())
                assert all(f"app.in_{engine.lower()} ({engine})" in refusal for engine in engines), refusal
                assert "--rebuild-by-hook" in refusal
                assert "blackhole" not in refusal
                assert "in_memory" not in refusal

            async def is_announced() -> bool:
                return "app.in_myisam" in await operator.run("status", code=None)

            await eventually(is_announced, within=30)
            await suite.set_policy(rebuild_automatically=True)
            p.kill()
            await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
            await add_errant_row(p)
            await p.start("--read-only")
            automatic = await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)
            assert "app.in_myisam" in automatic.error
            assert await p.query("SELECT id FROM app.in_myisam") == [{"id": 7}]

            async with supervised(p), changing_tables(r):
                await r.execute(*(f"ALTER TABLE app.in_{engine.lower()} ENGINE=InnoDB" for engine in engines))
                await operator.await_roles("{r}", {"r": "primary", "p": "replica"})
            assert await p.query("SELECT id FROM app.in_myisam") == [{"id": 7}]

            plan = " ".join((await operator.run("server rebuild {p} --plan")).split())
            assert "empties the MEMORY tables app.in_memory" in plan
            await r.execute("INSERT app.in_memory VALUES (8)")
            assert await eventually(lambda: p.query("SELECT id FROM app.in_memory"), within=30) == [{"id": 8}]


@pytest.mark.mariadb
async def test_copy_that_differs_from_its_donor_does_not_become_a_replica(tmp_path: Path) -> None:
    damage = ["TRUNCATE app.ledger", "DROP TABLE app.`o'dd\\``%`", "ALTER TABLE app.old ENGINE=Aria"]
    async with Lab() as lab:
        (p, r) = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
        await p.execute(
            "CREATE TABLE app.`o'dd\\``%` (id INT)",
            "CREATE TABLE app.old ENGINE=MyISAM SELECT 1 AS id",
            "CREATE TABLE app.cache ENGINE=MEMORY SELECT 1 AS id",
        )
        async with managed(fleet, tmp_path, damage=damage) as suite, changing_tables(p):
            operator = Operator(suite, fleet)
            await operator.run("server rebuild {r}", code=1)
            error = (await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)).error
            faults = "app.ledger is empty, app.o'dd\\`% is missing, app.old has the engine Aria instead of MyISAM"
            assert f"stays detached: {faults};" in error
            await operator.await_roles("{p}", {"p": "primary", "r": "copying"})
            assert not await r.query("SHOW ALL SLAVES STATUS")
            for command in ("server rejoin {r}", "switchover {p} --to {r}", "adopt {r} --accept-loss"):
                await operator.run(command, code=1)
            assert (await suite.node(1).health()).clusters[0].verdict != health_pb2.VERDICT_HEALTHY

            # The hook starts replication, and fails afterwards.
            account = fleet.credentials.replication
            login = f"MASTER_USER='{account.user}', MASTER_PASSWORD='{account.password}', MASTER_SSL=0"
            change = f"CHANGE MASTER TO MASTER_HOST='{p.host}', MASTER_PORT={p.port}, {login}"
            damage[:] = [change, "START SLAVE", "SELECT unknown_column"]
            await operator.run("server rebuild {r}", code=1)
            assert not await r.query("SHOW ALL SLAVES STATUS")
            await operator.await_roles("{p}", {"p": "primary", "r": "copying"})

            damage.clear()
            await start(suite, f"server rebuild {r.endpoint}")
            steps = (await newest(suite, pb.RECOVERY_KIND_REBUILD)).steps
            assert any(step.kind == pb.STEP_KIND_COMPARE and "app.cache" in step.outcome for step in steps)
            await operator.await_roles("{p}", {"p": "primary", "r": "replica"})


@pytest.mark.mariadb
async def test_copy_of_an_interrupted_rebuild_is_not_attached_but_repeated(tmp_path: Path) -> None:
    async with Lab() as lab:
        (_, r) = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
        account = f"ALTER USER {fleet.credentials.management.user} ACCOUNT"
        damage = [f"{account} LOCK", "TRUNCATE app.writes"]
        async with managed(fleet, tmp_path, damage=damage) as suite:
            operator = Operator(suite, fleet)
            await operator.run("server rebuild {r}", code=1)
            failed = await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)
            assert "a further rebuild copies it again" in failed.error
            await r.execute("SET SESSION TRANSACTION READ WRITE", "SET sql_log_bin = 0", f"{account} UNLOCK")

            async def is_refused() -> bool:
                return "was not completed" in (await run(suite, f"server rejoin {r.endpoint}")).err

            await eventually(is_refused, within=60, message=suite.logs)
            assert not await r.query("SHOW ALL SLAVES STATUS")

            damage.clear()
            await operator.run("server rebuild {r}")
            await operator.await_roles("{p}", {"p": "primary", "r": "replica"})
            steps = (await newest(suite, pb.RECOVERY_KIND_REBUILD)).steps
            assert any(step.kind == pb.STEP_KIND_COMPARE for step in steps)
            assert await has_rows(r, 1)


async def _are_published(suite: Suite, count: int) -> bool:
    return len(await suite.node(1).primaries()) == count


@pytest.mark.core
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_standby_that_has_taken_writes_becomes_a_standby_again(flavor: Flavor, tmp_path: Path) -> None:
    async with Lab() as lab:
        p, x, y = fleet = await lab.deploy("p -> x(y)", flavor=flavor)
        async with managed(fleet, tmp_path) as suite, supervised(x), supervised(y):
            operator = Operator(suite, fleet)
            await operator.run("cluster name set {p} shop")
            await operator.await_roles("shop", {"p": "primary", "x": "replica", "y": "replica"})
            await operator.run("cluster standby set {x} --of shop --name dr")
            await operator.run("cluster standby unset dr")
            await eventually(partial(_are_published, suite, 2), within=20)
            await operator.run("server read-only {x} off")
            await insert(x, 4711)
            await insert(p, 2)
            await eventually(lambda: has_rows(y, 1, 4711), within=10)

            assert "--rebuild" in await operator.run("cluster standby set dr --of shop", code=1)
            assert "--rebuild" in await operator.run("server rebuild {x} --cluster shop", code=1)
            command = "cluster standby set dr --of shop --rebuild"
            if flavor is Flavor.MARIADB:
                assert "--force" in await operator.run(command, code=1)
                command += " --force"
            plan = " ".join((await operator.run(f"{command} --plan")).split())
            assert f"all data of {y.endpoint} is replaced" in plan
            assert "exported and discarded" in plan
            assert await is_writable(x)

            await operator.run(command, within_s=120)

            await operator.await_roles("shop", {"p": "primary", "x": "replica", "y": "replica"})
            await insert(p, 3)
            for server in (x, y):
                await eventually(partial(has_rows, server, 1, 2, 3), within=20)
            assert any("4711" in file.read_text() for file in (tmp_path / "suite").rglob("*.sql"))
            assert "already a standby" in await operator.run("cluster standby set dr --of shop --rebuild")

            async def has_one_channel_from_shop() -> bool:
                return len(await p.query("SHOW REPLICAS" if flavor is Flavor.MYSQL else "SHOW SLAVE HOSTS")) == 1

            await eventually(has_one_channel_from_shop, within=30)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_single_server_gets_its_first_replica(flavor: Flavor, tmp_path: Path) -> None:
    """Each refusal on the way names its remedy. The data is older than the binary log."""
    async with Lab() as lab:
        fleet, (blank,) = await lab.deploy("p", flavor=flavor), await lab.deploy("blank", flavor=flavor)
        p, repl = fleet.primary, fleet.credentials.replication
        await blank.execute("DROP DATABASE app", "DROP DATABASE lab")
        reset = "RESET BINARY LOGS AND GTIDS" if flavor is Flavor.MYSQL else "RESET MASTER"
        async with managed(fleet, tmp_path, blank, first=[f"DROP USER {repl.user}", reset]) as suite, supervised(blank):
            operator, add = Operator(suite, fleet), f"add {blank.endpoint} --cluster {p.endpoint}"
            without_gtids = ("--gtid-mode=OFF",) if flavor is Flavor.MYSQL else ()
            await p.shutdown()
            await p.start("--skip-log-bin", *without_gtids)

            async def is_refused(*remedies: str) -> bool:
                output = " ".join((await operator.run(add, code=1)).split())
                return all(remedy in output for remedy in remedies)

            await eventually(partial(is_refused, "and a restart: [mysqld]", "log_bin = binlog"), within=20)
            await p.shutdown()
            await p.start(*without_gtids)
            if flavor is Flavor.MYSQL:
                await eventually(partial(is_refused, f"`primacy cluster enable-gtid {p.endpoint}`"), within=20)
                await operator.run("cluster enable-gtid {p} --observe 1s")
            await eventually(partial(is_refused, "grant it REPLICATION SLAVE"), within=20)
            await p.execute(
                "SET sql_log_bin = 0",
                f"CREATE USER {repl.user} IDENTIFIED BY '{repl.password}'",
                f"GRANT REPLICATION SLAVE ON *.* TO {repl.user}",
            )

            assert "is in service" in await operator.run(add)

            await insert(p, 2)
            await eventually(lambda: has_rows(blank, 1, 2), within=10)
            await await_protection(suite)
            await eventually(lambda: is_healthy(suite), within=40)


@pytest.mark.mariadb
async def test_copy_of_a_mariadb_primary_does_not_run_its_scheduled_events(lab: Lab, tmp_path: Path) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB, options=("--event-scheduler=ON",))
    await fleet.permit(Task.MOVE_EVENTS)
    await p.execute("CREATE TABLE app.ticks (id SERIAL, server BIGINT)")
    await p.execute("CREATE EVENT app.tick ON SCHEDULE EVERY 1 SECOND DO INSERT app.ticks SET server = @@server_id")
    async with managed(fleet, tmp_path) as suite:
        assert "does not apply to the event app.tick of root@%" in (await run(suite, f"preflight {p.endpoint}")).out
        rebuilt = await run(suite, f"server rebuild {r1.endpoint}")
        assert rebuilt.code == 0, rebuilt
        assert [row["Status"] for row in await r1.query("SHOW EVENTS FROM app")] == ["SLAVESIDE_DISABLED"]
        await eventually(lambda: is_healthy(suite), within=60)
        assert not await r1.query("SELECT id FROM app.ticks WHERE server = @@server_id")


@pytest.mark.mariadb
async def test_mariadb_replica_whose_applier_waits_for_semi_sync_is_rebuilt(lab: Lab, tmp_path: Path) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    waiting = "SELECT ID FROM information_schema.processlist WHERE STATE = 'Waiting for semi-sync ACK from slave'"
    await r1.execute("SET GLOBAL rpl_semi_sync_master_timeout = 60000, GLOBAL rpl_semi_sync_slave_enabled = ON")
    # Not the default: this is about semi-sync that an operator has set up.
    async with managed(fleet, tmp_path, asynchronous=True) as suite:

        async def is_read() -> bool:
            servers = (await suite.node(1).instances()).values()
            return any(server.semi_sync.source_enabled for server in servers)

        await r1.execute("SET GLOBAL rpl_semi_sync_master_enabled = ON")
        await eventually(is_read, within=30)
        await insert(p, 2)
        await eventually(lambda: r1.query(waiting), within=10)
        rebuilt = await run(suite, f"server rebuild {r1.endpoint}")
        assert rebuilt.code == 0, rebuilt
        await insert(p, 3)
        await eventually(lambda: has_rows(r1, 1, 2, 3), within=10)


@pytest.mark.mariadb
async def test_example_hook_refuses_a_redo_log_elsewhere_and_copies_every_domain(lab: Lab, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    await r.shutdown()
    (r.data / "ib_logfile0").rename(r.directory / "ib_logfile0")
    await r.start(f"--innodb-log-group-home-dir={r.directory}")
    await p.execute("SET server_id = 7, gtid_domain_id = 3", "CREATE DATABASE imported")
    async with managed(fleet, tmp_path) as suite:
        await start(suite, f"server rebuild {r.endpoint}")
        failed = await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)
        assert re.search(r"innodb_log_group_home_dir.*its data is unchanged", failed.error)
        await newest(suite, pb.RECOVERY_KIND_REJOIN)

        await r.shutdown()
        (r.directory / "ib_logfile0").rename(r.data / "ib_logfile0")
        await r.start()
        await suite.caught_up()
        await start(suite, f"server rebuild {r.endpoint}")
        await newest(suite, pb.RECOVERY_KIND_REBUILD)
        await insert(p, 2)
        await eventually(lambda: has_rows(r, 1, 2), within=30)


@pytest.mark.mariadb
async def test_failed_check_changes_nothing_and_failed_hook_that_wrote_needs_a_rebuild(
    lab: Lab, tmp_path: Path
) -> None:
    _, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    account = fleet.credentials.replication
    script = f"cd {tmp_path}; touch begun; until [ -e ended ]; do sleep 0.1; done; exit 1"
    hook = {"name": "dump", "exec": {"argv": ["/bin/sh", "-c", script]}, "check": ["/bin/ls", f"{tmp_path}/ssh-key"]}
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(tmp_path)),
        "PRIMACY_RECOVERY_HOOKS": json.dumps({"rebuild": [hook]}),
    }
    async with Suite(fleet, tmp_path / "suite", nodes=1, settings=settings) as suite:
        await protect(suite, fleet)

        async def is_reported() -> bool:
            return "ssh-key" in (await suite.node(1).health()).clusters[0].rebuild_obstacle

        await eventually(is_reported, within=90)
        await start(suite, f"server rebuild {r.endpoint}")
        refused = await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)
        assert refused.steps[-1].kind == pb.STEP_KIND_PREPARE

        (tmp_path / "ssh-key").touch()
        await start(suite, f"server rebuild {r.endpoint}")
        await eventually((tmp_path / "begun").exists, within=60)
        await r.execute("SET GLOBAL tx_read_only = OFF")
        await r.execute("SET sql_log_bin = 0", "TRUNCATE app.writes", timeout_s=30)
        (tmp_path / "ended").touch()
        failed = await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)
        assert "its data may be gone" in failed.error
