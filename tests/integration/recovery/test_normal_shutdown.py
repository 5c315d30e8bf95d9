"""The binary log of a real MySQL server tells a normal shutdown from a crash."""

import asyncio

import pytest

from lab import Lab
from services.recovery.execute.mysql.adapter import MysqlSession
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@pytest.mark.mysql
async def test_shutdown_after_the_last_own_transaction_is_told_from_a_crash(lab: Lab) -> None:
    fleet = await lab.deploy("p")
    server, account = fleet.primary, fleet.credentials.management
    key = InstanceKey(server.host, server.port)

    def was_shut_down() -> bool | None:
        with MysqlSession(key, ConnectionSettings(account.user, account.password)) as session:
            return session.was_shut_down(session.read_server(Instance(key)))

    await server.execute("INSERT INTO app.writes (id) VALUES (1)")
    await server.restart()
    await server.execute("FLUSH BINARY LOGS")
    assert await asyncio.to_thread(was_shut_down) is True

    await server.execute("INSERT INTO app.writes (id) VALUES (2)")
    server.kill()
    await server.restart()
    assert await asyncio.to_thread(was_shut_down) is False

    await server.execute("SET GLOBAL binlog_checksum = NONE", "INSERT INTO app.writes (id) VALUES (3)")
    await server.restart()
    assert await asyncio.to_thread(was_shut_down) is True

    newest = (await server.query("SHOW BINARY LOGS"))[-1]["Log_name"]
    await server.execute(f"PURGE BINARY LOGS TO '{newest}'")
    assert await asyncio.to_thread(was_shut_down) is None
