"""Reads and changes single servers of the lab."""

import asyncio
import contextlib
import copy
import struct
import uuid
from collections.abc import Iterator

import pytest
from pymysql.constants import COMMAND

from lab import Flavor, LabInstance
from lab.eventually import eventually
from tests.support.recovery.lab_world import rows

FLAVORS = [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor]


async def has_rows(server: LabInstance, *numbers: int) -> bool:
    return sorted(await rows(server)) == list(numbers)


async def follow_too(replica: LabInstance, source: LabInstance) -> None:
    """Let a replica read from a further source."""
    account = source.credentials.replication
    mysql = replica.flavor is Flavor.MYSQL
    word = "SOURCE" if mysql else "MASTER"
    options = {
        "HOST": f"'{source.host}'",
        "PORT": source.port,
        "USER": f"'{account.user}'",
        "PASSWORD": f"'{account.password}'",
        "HEARTBEAT_PERIOD": 1,
        "CONNECT_RETRY": 1,
    }
    told_options = ", ".join(f"{word}_{name} = {value}" for name, value in options.items())
    if mysql:
        more = "SOURCE_AUTO_POSITION = 1, SOURCE_SSL = 0, GET_SOURCE_PUBLIC_KEY = 1"
        await replica.execute(
            f"CHANGE REPLICATION SOURCE TO {told_options}, {more} FOR CHANNEL 'other'",
            "START REPLICA FOR CHANNEL 'other'",
        )
    else:
        await replica.execute(
            f"CHANGE MASTER 'other' TO {told_options}, MASTER_USE_GTID = slave_pos", "START SLAVE 'other'"
        )


async def has(instance: LabInstance, *numbers: int) -> bool:
    return await rows(instance) == sorted(numbers)


async def set_heartbeat(replica: LabInstance, seconds: int) -> None:
    change = "MASTER TO MASTER" if replica.flavor is Flavor.MARIADB else "REPLICATION SOURCE TO SOURCE"
    await replica.execute("STOP REPLICA", f"CHANGE {change}_HEARTBEAT_PERIOD = {seconds}", "START REPLICA")


@contextlib.contextmanager
def reading_log(
    source: LabInstance, host: str, server_id: int, *, checksum: str = "'NONE'", sends_uuid: bool = False
) -> Iterator[None]:
    """Read the binary log. By default, do so as gh-ost 1.1.6 does, which registers its host with the source's port."""
    with source.connect() as connection, connection.cursor() as cursor:
        cursor.execute("SHOW BINARY LOGS")
        file = str(list(cursor.fetchall())[-1]["Log_name"])
        cursor.execute(f"SET @master_binlog_checksum = {checksum}")
        if sends_uuid:
            cursor.execute("SET @slave_uuid = %(own)s, @replica_uuid = %(own)s", {"own": str(uuid.uuid4())})
        for command, body in (
            (
                COMMAND.COM_REGISTER_SLAVE,
                struct.pack(f"<I{len(host) + 1}p2xH8x", server_id, host.encode(), source.port),
            ),
            (COMMAND.COM_BINLOG_DUMP, struct.pack("<IHI", 4, 0, server_id) + file.encode()),
        ):
            connection._execute_command(command, body)  # type: ignore[attr-defined]
            connection._read_packet()  # type: ignore[no-untyped-call]
        yield


async def threads_of(replica: LabInstance) -> tuple[str, str, str]:
    """Return the source of a replica, and whether its IO thread and its applier run."""
    (status,) = await replica.query("SHOW REPLICA STATUS")
    row = {name.replace("Slave", "Replica").replace("Master", "Source"): value for name, value in status.items()}
    return f"{row['Source_Host']}:{row['Source_Port']}", row["Replica_IO_Running"], row["Replica_SQL_Running"]


async def waiting_commit(primary: LabInstance, number: int, timeout_s: float = 300) -> asyncio.Task[object]:
    """Return the insert of a row, once it waits for a replica."""
    commit = asyncio.create_task(primary.execute(f"INSERT INTO app.writes (id) VALUES ({number})", timeout_s=timeout_s))
    waiting = "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'"
    await eventually(lambda: primary.query(waiting), within=30)
    return commit


async def waits_for_replica(primary: LabInstance) -> bool:
    side = "master" if primary.flavor is Flavor.MARIADB else "source"
    return await primary.status(f"Rpl_semi_sync_{side}_status") == "ON"


def without_proxy(server: LabInstance) -> LabInstance:
    """Return a server as the clients on its own host reach it. A `Crowd` would block the proxy's event loop."""
    near = copy.copy(server)
    near.port = server.listen_port
    return near
