"""Advice on real servers: what `primacy status` prints can be run, and ends the problem."""

import asyncio
import re
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

import pytest
from primacy.recovery.v1.recovery_pb2 import Loss

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.nodes.outcome import assert_conditions, ended_recovery
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.waits import commands, status_with

pytestmark = pytest.mark.timeout(300)


@pytest.mark.mysql
async def test_errant_transactions_are_injected_only_if_they_change_no_data(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", semi_sync=True)
    p, a, b = fleet

    async def primary_has(gtid_set: str) -> bool:
        return bool((await p.query(f"SELECT GTID_SUBSET('{gtid_set}', @@gtid_executed) AS has"))[0]["has"])

    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("policy set shop --mode observe --reason test")
        for server in fleet:
            await server.execute("FLUSH PRIVILEGES")
        await status_with(operator, "healthy: shop", "change no data")
        assert not await primary_has(f"{a.server_uuid}:1")

        await operator.run("policy set shop --mode act --reason test")
        await eventually(partial(primary_has, f"{a.server_uuid}:1,{b.server_uuid}:1"), within=30)
        await assert_conditions(suite.node(1), set())

        unlock, lock = "SET GLOBAL super_read_only = OFF", "SET GLOBAL super_read_only = ON"
        await b.execute(unlock, "INSERT INTO app.writes (id) VALUES (5)", lock, "FLUSH PRIVILEGES")
        await a.execute(unlock, "ANALYZE TABLE app.writes", "OPTIMIZE TABLE app.writes", lock)
        await eventually(partial(primary_has, f"{a.server_uuid}:1-3"), within=30)
        status = await status_with(operator, "data is at risk", "server rebuild")
        assert commands(status) == [f"server errant export {b.endpoint}", f"server rebuild {b.endpoint}"]
        assert not await primary_has(f"{b.server_uuid}:2")


@pytest.mark.mysql
async def test_status_names_no_refused_command_after_the_last_writes_are_gone(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", semi_sync=True)
    p, a, b = fleet
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("policy set shop --durability strict --reason test")
        await b.execute("STOP REPLICA IO_THREAD")
        await insert(p, 1)
        await suite.caught_up()
        a.kill()
        p.kill()
        await b.execute("START REPLICA IO_THREAD")

        status = await status_with(operator, "writes FAIL", "--durability async", options="--full")
        await operator.run("failover {p} --if-failed", code=1)
        assert "primacy failover" not in status
        await operator.run(commands(status)[0])
        await operator.run("failover {p} --if-failed", code=None)  # Or it would start after `replica_wait`.
        await operator.await_roles("shop", {"p": "deposed", "a": "left", "b": "primary"})
        assert "--durability strict" in commands(status)[1]


@pytest.mark.mysql
async def test_dump_that_reached_no_replica_is_reported_with_a_rebuild_from_the_primary(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> a b", semi_sync=True)
    p, a, b = fleet
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("policy set shop --durability strict --reason test", within_s=90)  # It never degrades.
        await insert(p, 1)
        await p.execute(
            "SET sql_log_bin = 0",
            "SET GLOBAL gtid_purged = '+aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa:1-3'",
            "INSERT INTO app.writes (id) VALUES (77)",
            "SET sql_log_bin = 1",
        )
        await operator.run("discover {p}")  # Only a full probe reads gtid_purged.
        status = await status_with(operator, "WARNING", "are not in the binary logs of", "server rebuild")
        assert commands(status)[0] in (f"server rebuild {a.endpoint}", f"server rebuild {b.endpoint}")
        assert "A failover now would promote" not in " ".join(status.split())
        plan = await operator.run("server rebuild {a} --plan")
        assert str(b.endpoint) not in plan

        for replica in (a, b):
            await replica.execute("STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD")
        await status_with(operator, "writes FAIL", "server rebuild")


@pytest.mark.mariadb
async def test_advised_start_of_a_failed_applier_ends_the_outage(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB, semi_sync=True)
    p, a = fleet
    trust = "SET GLOBAL log_bin_trust_function_creators = ON"
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await p.execute(trust, "CREATE FUNCTION app.gross(net INT) RETURNS INT RETURN net * 1.2")
        await insert(p, 1)
        await status_with(operator, "error 1418")
        p.kill()

        status = await status_with(operator, "writes FAIL", "set log_bin_trust_function_creators = ON")
        await a.execute(trust)
        await operator.run(commands(status)[0])
        await operator.await_roles("shop", {"p": "deposed", "a": "primary"})
        assert await a.query("SELECT app.gross(id) FROM app.writes WHERE id = 1")


_REPORT = "SELECT SLEEP(200) FROM app.writes WHERE id = 1"
_BATCH = "UPDATE app.writes SET id = id + SLEEP(200) WHERE id = 1"
_READ_LOCK = "FLUSH TABLES WITH READ LOCK"
_QUEUES = {
    Flavor.MYSQL: [(_REPORT, "FLUSH LOCAL TABLES"), (_REPORT, _READ_LOCK), (_BATCH, _READ_LOCK), (_READ_LOCK, "DO 0")],
    Flavor.MARIADB: [(_BATCH, _READ_LOCK)],  # Its flush waits for no reader.
}
"""The statement of a blocking session, and that of a backup which follows it."""


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", Flavor)
async def test_status_names_the_session_at_the_head_of_the_queue(lab: Lab, flavor: Flavor, tmp_path: Path) -> None:
    p, _ = fleet = await lab.deploy("p -> a", flavor=flavor)

    async def begin(statement: str, work: Awaitable[object]) -> asyncio.Future[object]:
        async def has_begun() -> bool:
            return task.done() or any(row["Info"] == statement for row in await p.query("SHOW PROCESSLIST"))

        task = asyncio.ensure_future(work)
        await eventually(has_begun, within=30)
        return task

    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await insert(p, 1)
        bystander = await begin("DO SLEEP(250)", p.execute("DO SLEEP(250)", timeout_s=250))
        for row_id, (statement, flush) in enumerate(_QUEUES[flavor], 2):
            with p.connect(timeout_s=200) as blocker:
                blocking = await begin(statement, asyncio.to_thread(blocker.query, statement))
                backup = await begin(flush, p.execute(flush, timeout_s=200))
                write = f"INSERT INTO app.writes (id) VALUES ({row_id})"
                writing = await begin(write, p.execute(write, timeout_s=200))

                session_id = blocker.thread_id()  # type: ignore[no-untyped-call]
                kill = f"KILL {session_id}"
                await status_with(operator, "writes FAIL", f"session {session_id} of root, age", kill)
                await p.execute(kill)
                await asyncio.gather(blocking, backup, return_exceptions=True)
                await writing
    p.kill()
    await asyncio.gather(bystander, return_exceptions=True)


@pytest.mark.mariadb
async def test_start_of_the_old_primary_precedes_work_on_the_last_replica(lab: Lab, tmp_path: Path) -> None:
    p, _, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("policy set shop --durability strict --reason test", within_s=90)  # It never degrades.
        await operator.run("pause shop --reason test")
        p.kill()
        assert "last resort" not in await status_with(operator, "writes FAIL", options="--full")
        await operator.run("failover shop --to {a}", code=None)
        await operator.run("resume shop")

        await b.execute("INSERT INTO app.writes (id) VALUES (5)")
        status = await status_with(operator, "data is at risk", f"start mysqld at {p.endpoint}")
        assert status.index(f"start mysqld at {p.endpoint}") < f"{status} server rebuild".index("server rebuild")
        assert "--durability" not in status
        b.kill()
        await status_with(operator, "writes FAIL", "To do: start mysqld at")


@pytest.mark.mariadb
@pytest.mark.parametrize(("was_primary", "strict_mode"), [(True, "ON"), (False, "OFF")])
async def test_advice_after_flush_privileges_on_mariadb_restores_the_failover(
    lab: Lab, tmp_path: Path, was_primary: bool, strict_mode: str
) -> None:
    primary, replica = fleet = await lab.deploy(
        "p -> a", flavor=Flavor.MARIADB, options=[f"--gtid-strict-mode={strict_mode}"]
    )
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        if was_primary:
            await operator.run("switchover shop --to {a}")
            primary, replica = replica, primary
        await insert(primary, 1)
        await eventually(lambda: rows(replica), within=30)
        await replica.execute("FLUSH PRIVILEGES")
        await insert(primary, 2)  # In strict mode, it stays in the relay log.

        status = await status_with(operator, "RESET MASTER")
        assert await rows(replica) == [1] or strict_mode == "OFF"
        export, verify, *_ = commands(status)
        await operator.run(f"{export} --directory {tmp_path}")
        await replica.execute(*re.findall(r"^ +([A-Z].*);$", status, re.MULTILINE))
        await insert(primary, 3)
        await suite.caught_up()
        await operator.run(verify, within_s=60)

        async def is_repaired() -> bool:
            return not re.search("ERRANT|DRIFT|BROKEN", await operator.reported("findings"))

        await eventually(is_repaired, within=30, message=suite.logs)
        primary.kill()
        failover = await ended_recovery(suite, primary)
        assert (failover.successor, failover.loss.state) == (replica.endpoint, Loss.STATE_PROVEN_NONE), failover
        assert await rows(replica) == [1, 2, 3]
        await primary.start("--read-only")
        await operator.await_roles("shop", {primary.name: "replica", replica.name: "primary"})
