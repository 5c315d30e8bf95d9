"""The binary logs of real servers tell a rotation from a start."""

import asyncio
from functools import partial

import pytest

from lab import Flavor
from services.recovery.export.log_starts import has_written_between, read_log_head
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.channel import BinlogPosition
from tests.support.recovery.lab_world import insert, key_of


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_only_a_transaction_after_a_further_start_counts(lab, flavor):
    server = (await lab.deploy("p", flavor=flavor)).primary
    root = server.credentials.root
    read_head = partial(read_log_head, key_of(server), connection=ConnectionSettings(root.user, root.password))

    async def read_end():
        return BinlogPosition((await server.query("SHOW BINARY LOGS"))[-1]["Log_name"], 4)

    async def crash_and_check():
        server.kill()
        await server.start()
        return await asyncio.to_thread(has_written_between, probed, await read_end(), read_head)

    probed = await read_end()
    await server.execute("FLUSH BINARY LOGS")
    await insert(server, 1)
    assert await crash_and_check() is False
    assert await crash_and_check() is False
    await server.execute("SET GLOBAL read_only = OFF", "FLUSH BINARY LOGS")
    await insert(server, 2)
    assert await crash_and_check() is True

    await server.execute(f"PURGE BINARY LOGS TO '{(await read_end()).file}'")
    assert await crash_and_check() is not False
