"""Planned work on real servers: a roll with a command that fails once, and a blank server that replaces a member."""

import asyncio
import re
import signal
from contextlib import ExitStack, closing
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1.recovery_pb2 import RECOVERY_KIND_SWITCHOVER, STEP_KIND_CATCH_UP

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, named_shop, suite_of
from lab.nodes.outcome import assert_conditions
from lab.replication import has_received_all, hold_rows, is_replicating
from lab.supervised import supervised
from lab.writer import Writer
from services.shared.mysql.privileges import Task
from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor
from tests.support.suite.roll_command import command_for

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]


async def test_roll_continues_after_a_failed_command_and_a_member_is_retired(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, semi_sync=True)
    first, second = sorted(fleet.replicas, key=lambda replica: replica.port)
    # Not the default: this is about semi-sync that an operator has set up.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        assert f"the command for {first.endpoint} ended" in await operator.run("roll shop -- false", code=1)
        assert "would acknowledge" in await operator.run(f"drain {second.endpoint}", code=1)
        assert f"{first.endpoint} is drained" in await operator.run("status shop", code=None)
        await first.restart()
        assert "--resume" in await operator.run("roll shop -- true", code=1)

        output = await operator.run(f"roll shop --resume -- mkdir {tmp_path}/{{{{port}}}}")
        assert f"{second.endpoint} has not restarted" in output
        assert all((tmp_path / str(server.port)).is_dir() for server in fleet)
        assert "a switchover; no writes for" in await operator.run("status shop --full", code=None)
        assert [primary.epoch for primary in (await suite.node(1).primaries()).values()] == [2]

        await operator.run("retire {p}")
        assert not await fleet["p"].query("SHOW REPLICA STATUS")
        assert fleet["p"].endpoint not in await suite.node(1).instances()


async def test_blank_server_is_added_with_the_login_of_its_administrator(lab: Lab, tmp_path: Path) -> None:
    fleet, (blank,) = await lab.deploy("p -> a"), await lab.deploy("blank")
    accounts, password_file = fleet.credentials, tmp_path / "admin"
    password_file.write_text("secret-of-boss")
    await blank.execute("CREATE USER boss IDENTIFIED BY 'secret-of-boss'", "GRANT ALL ON *.* TO boss WITH GRANT OPTION")
    await blank.execute(f"DROP USER {accounts.reader.user}", f"DROP USER {accounts.management.user}")
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("server site set {p} dc1")
        add = f"add {blank.endpoint} --cluster shop"
        assert "--admin-user" in await operator.run(add, code=1)
        add += f" --admin-user boss --admin-password-file {password_file}"
        assert "is not blank" in await operator.run(add, code=1)

        await blank.execute("DROP DATABASE app", "DROP DATABASE lab")
        await fleet["p"].execute("CREATE TABLE shop.old (id INT) ENGINE=MyISAM", "INSERT shop.old VALUES (1), (2), (3)")
        await fleet.caught_up()
        assert "shop.old" in await operator.run(add, code=1)

        await fleet["p"].execute("ALTER TABLE shop.old ENGINE=InnoDB")
        await fleet.caught_up()
        assert "with --site; the cluster has dc1" in " ".join((await operator.run(add, code=1)).split())
        assert not await blank.query(f"SELECT 1 FROM mysql.user WHERE user = '{accounts.management.user}'")

        async with supervised(blank):
            with Writer([fleet["p"]], pause_s=0.01):
                assert "is in service" in await operator.run(f"{add} --site dc2", within_s=120)
        assert len(await blank.query("SELECT id FROM shop.old")) == 3
        assert (await suite.node(1).instances())[blank.endpoint].data_center == "dc2"
        assert "secret-of-boss" not in f"{await suite.node(1).audit_records()}{suite.logs()}"


@pytest.mark.mariadb
async def test_planned_commands_work_under_load(lab: Lab, tmp_path: Path) -> None:
    """A delayed replica always has transactions in its relay log that an older reading of its source lacks."""
    fleet = await lab.deploy("p -> a(c) b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        with Writer(tuple(fleet), pause_s=0.01) as writer:
            for line in (
                "server replication delay {c} 2s",
                "drain {a}",
                "undrain {a}",
                "server relocate {c} --below {b}",
                "server replication restart {c}",
                "server relocate {c} --up",
                "switchover shop --to {a}",
                "roll shop --to {b} -- true",
                "retire {c}",
            ):
                await operator.run(line, within_s=120)
        assert not await writer.lost_ids(fleet["b"])


@pytest.mark.mariadb
async def test_undrain_succeeds_if_replication_is_started_just_before_it(lab: Lab, tmp_path: Path) -> None:
    """A roll undrains each server. The pause and the slow replica only fix the order of the two starts."""
    _, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("drain {a}")
        await operator.run("pause shop --reason test")
        await a.shutdown()
        await a.start("--read-only", "--skip-slave-start")
        await suite.caught_up()

        b.stop()
        undrain = asyncio.create_task(operator.run("undrain {a}", within_s=90))
        await asyncio.sleep(1)  # For how long `b` delays the readings, in which `a` is still stopped.
        await a.execute("START REPLICA")
        b.resume()

        await undrain


@pytest.mark.mariadb
async def test_switchover_waits_for_an_applier_that_a_failover_would_refuse(lab: Lab, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        await suite.set_policy(fail_promotion_if_applier_behind=True)
        operator = await named_shop(suite, fleet)
        release = await hold_rows(a)
        await p.execute("INSERT INTO app.writes (id) VALUES (1)")
        await eventually(lambda: has_received_all(a, p), within=10)
        switchover = asyncio.create_task(operator.run("switchover shop --to {a}", within_s=90))

        async def waits() -> bool:
            steps = (step for recovery in await suite.node(1).recoveries() for step in recovery.steps)
            return switchover.done() or any(step.kind == STEP_KIND_CATCH_UP for step in steps)

        await eventually(waits, within=30, message=suite.logs)
        await asyncio.to_thread(release)

        await switchover
        assert await a.query("SELECT id FROM app.writes")


async def test_primary_is_replaced_while_an_idle_client_delays_its_shutdown(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b")
    async with suite_of(fleet, tmp_path) as suite:
        await named_shop(suite, fleet)
        _, idle_client = await asyncio.open_connection("127.0.0.1", fleet["p"].port)
        stopping = asyncio.create_task(fleet["p"].shutdown())

        async def is_replaced() -> bool:
            return fleet["p"].endpoint not in await suite.node(1).primaries()

        await eventually(is_replaced, within=30, message=suite.logs)
        assert (await suite.node(1).instances())[fleet["p"].endpoint].reading.shutting_down
        idle_client.close()
        fleet["p"].kill()
        await stopping


async def test_commands_outlast_a_late_lease_and_a_slow_answer(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        for line, service in (
            ("drain {b}", Service.CONSENSUS),
            ("switchover shop --to {a}", Service.RECOVERY),
        ):
            process = suite.node(1).processes[service]
            process.signal(signal.SIGSTOP)
            resumption = asyncio.get_running_loop().call_later(9, process.signal, signal.SIGCONT)
            try:
                await operator.run(f"{line} --timeout 5s", within_s=90)
            finally:
                resumption.cancel()
        assert [primary.epoch for primary in (await suite.node(1).primaries()).values()] == [2]


async def test_switchover_command_outlasts_a_restart_of_the_only_node(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        with fleet["a"].connect() as backup:  # The target cannot catch up, so the switchover is still running.
            backup.query("LOCK TABLES app.writes READ")
            await fleet["p"].execute("INSERT INTO app.writes (id) VALUES (1)")
            command = asyncio.create_task(operator.run("switchover shop --to {a}", within_s=90))

            async def has_started() -> bool:
                return any(recovery.kind == RECOVERY_KIND_SWITCHOVER for recovery in await node.recoveries())

            await eventually(has_started, within=20, message=suite.logs)
            node.kill()
        node.start()
        await command
        assert [recovery.kind for recovery in await node.recoveries()].count(RECOVERY_KIND_SWITCHOVER) == 1
        assert not await is_read_only(fleet["a"])


async def test_limits_that_servers_show_are_named(lab: Lab, tmp_path: Path) -> None:
    options = {"p": ["--binlog-ignore-db=private", "--binlog-row-image=MINIMAL"]}
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, options_for=options)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet, is_protected=False)
        report = await operator.run("preflight shop", code=None)
        assert "binlog_ignore_db = private" in report
        assert "binlog_row_image = MINIMAL" in report

        await fleet["b"].execute("INSERT INTO app.writes (id) VALUES (1)")

        async def is_errant() -> bool:
            """That needs a reading of the primary after one of the replica, and `caught_up` reads both at once."""
            return bool((await suite.node(1).instances())[fleet["b"].endpoint].errant_gtid_set)

        await eventually(is_errant, within=30, message=suite.logs)
        await suite.caught_up()
        assert "transactions that the primary lacks" in await operator.run("retire {b} --plan")


async def test_writes_on_an_old_mariadb_primary_correct_the_story_of_its_switchover(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("switchover shop")

        async def story_has(words: str) -> bool:
            return words in " ".join((await operator.run("status shop", code=None)).split())

        await eventually(lambda: story_has("nothing lost"), within=30)
        await fleet["p"].execute("SET SESSION tx_read_only = OFF", "INSERT INTO app.writes (id) VALUES (1)")
        await eventually(lambda: story_has("data is at risk"), within=30)
        assert not await story_has("nothing lost")


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_drain_of_a_replica_returns_when_its_pooled_readers_have_left(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    fleet = await lab.deploy("p -> a b", flavor=flavor)
    replica, account = fleet["a"], fleet.credentials.app

    async def sessions() -> int:
        return len(await replica.query(f"SELECT id FROM information_schema.processlist WHERE user = '{account.user}'"))

    async def has_only_the_report() -> bool:
        return await sessions() == 1

    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        with ExitStack() as stack:
            report, *pool = (stack.enter_context(closing(replica.connect(account=account))) for _ in range(5))
            report.begin()
            report.query("SELECT * FROM app.writes")
            drain = asyncio.create_task(operator.run("drain {a}", within_s=90))
            await eventually(has_only_the_report, within=40, retry_on=pymysql.MySQLError, message=suite.logs)
            assert not drain.done()
            report.query("SELECT * FROM app.writes")
            report.commit()
            assert re.search(r"drained (\d+) of \1 sessions", await drain)
            assert (await sessions(), await is_replicating(replica)) == (0, True)
            with pytest.raises(pymysql.OperationalError):
                pool[0].ping(reconnect=False)

        with replica.connect(account=account) as maintenance:
            await operator.run("drain {a}")
            maintenance.ping(reconnect=False)


async def test_transaction_that_outlasts_the_drain_of_a_replica_is_closed(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        with closing(fleet["a"].connect(account=fleet.credentials.app)) as forgotten:
            forgotten.begin()
            forgotten.query("SELECT * FROM app.writes")
            assert "by force" in await operator.run("drain {a}", within_s=90)
            with pytest.raises(pymysql.OperationalError):
                forgotten.commit()


@pytest.mark.parametrize("flavor", Flavor)
async def test_roll_warns_of_a_memory_table_and_completes(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> a", flavor=flavor)
    await fleet["p"].execute("CREATE TABLE app.cache (id INT PRIMARY KEY) ENGINE=MEMORY", "INSERT app.cache VALUES (1)")
    await fleet.permit(Task.OPEN_MEMORY_TABLES)

    async def restart(server: LabInstance) -> None:
        await server.shutdown()
        await server.start("--read-only=ON")
        if flavor is Flavor.MYSQL:  # There, the table may even be used before the server is back in service.
            await server.query("SELECT id FROM app.cache")

    async with suite_of(fleet, tmp_path) as suite, command_for(fleet, tmp_path, restart) as command:
        operator = await named_shop(suite, fleet)
        assert "empties the MEMORY tables app.cache" in await operator.run("roll shop --plan")
        output = await operator.run(f"roll shop -- {command}", within_s=200)
        assert output.index("app.cache") < output.index("is being drained")
        for server in fleet:
            assert not await server.query("SELECT id FROM app.cache")
        await suite.caught_up()
        await assert_conditions(suite.node(1), set())
