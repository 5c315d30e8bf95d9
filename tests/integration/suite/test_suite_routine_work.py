"""Routine work on a cluster prevents no failover."""

import asyncio
import contextlib
import struct
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb
from pymysql.constants import COMMAND

from lab import Flavor, Lab, LabInstance
from lab.dump import client_program
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from tests.support.lab_servers import FLAVORS, has_rows, threads_of
from tests.support.recovery.lab_world import insert
from tests.support.suite.managed import is_healthy, managed, newest, protected, run, status_has

pytestmark = pytest.mark.timeout(300)


@contextlib.asynccontextmanager
async def dumping(replica: LabInstance, primary: LabInstance) -> AsyncIterator[None]:
    """Run a dump that stops the SQL thread. It lasts for the whole block, because its output is not read."""
    await primary.execute("CREATE TABLE app.large (id INT PRIMARY KEY, data LONGBLOB)")
    await primary.execute("INSERT INTO app.large VALUES (1, REPEAT('x', 2000000))")
    await eventually(lambda: replica.query("SHOW TABLES FROM app LIKE 'large'"), within=30)
    await eventually(lambda: replica.query("SELECT id FROM app.large"), within=30)
    program = await asyncio.to_thread(client_program, replica, "mysqldump")
    option = "--dump-replica" if replica.flavor is Flavor.MYSQL else "--dump-slave"
    dump = await asyncio.create_subprocess_exec(
        *program, "--single-transaction", option, "app", stdout=asyncio.subprocess.PIPE
    )
    assert dump.stdout is not None
    try:
        await dump.stdout.readuntil(b"INSERT INTO")
        yield
    finally:
        dump.kill()
        await dump.communicate()


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_pair_fails_over_during_a_dump(lab: Lab, flavor: Flavor, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        await named_shop(suite, fleet)
        async with dumping(r, p):
            await p.execute("ALTER TABLE app.large ADD note INT")  # The dump holds a lock on this table.
            await insert(p, 1)
            await eventually(lambda: status_has(suite, "primacy assumes a backup"), within=30)
            await eventually(lambda: is_healthy(suite), within=30)
            p.kill()
            failover = await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
        assert "starts its SQL thread" in failover.candidates[0].reason
        assert await has_rows(r, 1)


@pytest.mark.mariadb
async def test_replica_with_a_dump_hands_over_the_last_write(tmp_path: Path) -> None:
    async with protected("p -> a dumped", Flavor.MARIADB, tmp_path) as (suite, (p, a, dumped)), dumping(dumped, p):
        await run(suite, "setting set recoveries off --reason test")
        await a.execute("STOP REPLICA IO_THREAD")
        await insert(p, 2)
        p.kill()
        await a.execute("START REPLICA IO_THREAD")
        await suite.caught_up()
        await run(suite, "setting set recoveries on --reason test")
        failover = await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
        assert (failover.successor, failover.loss.state) == (a.endpoint, pb.Loss.STATE_PROVEN_NONE)
        assert await has_rows(a, 1, 2)
        assert await threads_of(dumped) == (a.endpoint, "Yes", "Yes")


@pytest.mark.mysql
async def test_replica_with_a_physical_backup_stays_stopped_and_acknowledges(tmp_path: Path) -> None:
    async with protected("p -> copied b", Flavor.MYSQL, tmp_path) as (suite, (p, copied, b)):
        with copied.connect() as backup:  # The statements of `xtrabackup --safe-slave-backup`.
            backup.query("STOP REPLICA SQL_THREAD")
            backup.query("LOCK INSTANCE FOR BACKUP")
            await insert(p, 2)
            await eventually(lambda: has_rows(b, 1, 2), within=30)
            p.kill()
            assert (await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)).successor == b.endpoint
            await insert(b, 3)
            assert await threads_of(copied) == (b.endpoint, "Yes", "No")
            backup.query("UNLOCK INSTANCE")
            backup.query("START REPLICA SQL_THREAD")
        await eventually(lambda: has_rows(copied, 1, 2, 3), within=30)


@pytest.mark.mariadb
async def test_switchover_reads_a_corrected_replica_again(lab: Lab, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    await r.execute("SET GLOBAL time_zone = '+05:00'")
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await eventually(lambda: status_has(suite, "No replica is ready"), within=90)
        await r.execute(f"SET GLOBAL time_zone = '{await p.variable('time_zone')}'")
        await operator.run("switchover shop --to {r}")


@contextlib.contextmanager
def reading_log(source: LabInstance, file: str) -> Iterator[None]:
    """Register as a replica and request the binary log, as a client for change data capture does."""
    server_id, host = 4711, b"cdc.invalid"
    with source.connect() as connection, connection.cursor() as cursor:
        cursor.execute("SET @source_binlog_checksum = @@binlog_checksum, @master_binlog_checksum = @@binlog_checksum")
        for command, body in (
            (COMMAND.COM_REGISTER_SLAVE, struct.pack(f"<I{len(host) + 1}p2xH8x", server_id, host, 0)),
            (COMMAND.COM_BINLOG_DUMP, struct.pack("<IHI", 4, 0, server_id) + file.encode()),
        ):
            connection._execute_command(command, body)  # type: ignore[attr-defined]
            connection._read_packet()  # type: ignore[no-untyped-call]
        yield


@pytest.mark.mysql
async def test_reader_of_the_binary_log_is_not_taken_for_a_new_acknowledger(lab: Lab, tmp_path: Path) -> None:
    p, *_ = fleet = await lab.deploy("p -> a b")
    async with managed(fleet, tmp_path) as suite:
        with reading_log(p, str((await p.query("SHOW BINARY LOGS"))[-1]["Log_name"])):
            await suite.caught_up()
            servers = await suite.node(1).instances()
            assert all(servers[replica.endpoint].semi_sync.replica_enabled for replica in fleet.replicas)
            p.kill()
        assert (await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)).loss.state == pb.Loss.STATE_PROVEN_NONE
