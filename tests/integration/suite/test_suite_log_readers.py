"""A tool that registers as a replica in order to read the binary log is not reported as an unmonitored server."""

from __future__ import annotations

import contextlib
import struct
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from pymysql.constants import COMMAND

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import suite_of
from tests.integration.suite.test_suite_rebuild import FLAVORS, run

pytestmark = pytest.mark.timeout(300)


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


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_gh_ost_on_another_host_is_no_unmonitored_server(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    p, _ = fleet = await lab.deploy("p -> r", flavor=flavor)
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:

        async def is_only_the_server_reported() -> bool:
            status = " ".join((await run(suite, "status --full")).out.split())
            assert f"a failover would leave behind: server.invalid:{p.port}" in status
            assert "gh-ost" not in status.replace(str(tmp_path), "")
            return True

        with contextlib.ExitStack() as clients:
            clients.enter_context(reading_log(p, "gh-ost1.invalid", 99999))
            if flavor is Flavor.MYSQL:  # Concurrent migrations have other server IDs, and newer versions send a UUID.
                clients.enter_context(reading_log(p, "gh-ost2.invalid", 7002))
                clients.enter_context(reading_log(p, "gh-ost3.invalid", 7003, sends_uuid=True))
            clients.enter_context(reading_log(p, "server.invalid", 7004, checksum="@@binlog_checksum", sends_uuid=True))
            await eventually(is_only_the_server_reported, within=30)
