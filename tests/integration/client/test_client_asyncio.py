"""Connections of an event loop: a wait for the primary leaves the loop free, and can be cancelled."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import aiomysql
import pytest
from primacy.client import Connector
from primacy.client.asyncio import connect, follow

from lab import Flavor
from lab.eventually import eventually
from tests.integration.client.scripted_primary import ScriptedPrimaryService


@pytest.mark.mariadb
async def test_waiting_callers_need_no_executor_and_a_cancelled_one_leaves_no_session(lab):
    fleet = await lab.deploy("p", flavor=Flavor.MARIADB)
    server, account, logins = fleet.primary, fleet.credentials.app, []
    await server.execute("SET GLOBAL read_only = ON")

    async def log_in(host, port):
        logins.append(connection := await aiomysql.connect(host, account.user, account.password, port=port))
        return connection

    with ScriptedPrimaryService(repeats=True) as node:
        node.publish(server.endpoint, epoch=1, revision=1)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
        async with follow("shop", [node.endpoint]) as follower:
            connector = Connector(follower, wait_s=120)
            cancelled, *others = (asyncio.create_task(connect(connector, log_in)) for _ in range(5))
            await eventually(lambda: len(logins) > 10, within=30)
            cancelled.cancel()
            await server.execute("SET GLOBAL read_only = OFF")  # It needs the loop, and a thread of the executor.
            connections = await asyncio.gather(*others)
            await eventually(lambda: {login for login in logins if not login.closed} == set(connections), within=30)
            for connection in connections:
                async with connection.cursor() as cursor:
                    assert await cursor.execute("SELECT 1") == 1
                await connection.ensure_closed()
