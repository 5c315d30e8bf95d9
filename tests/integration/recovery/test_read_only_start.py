"""How MySQL 5.7 has started, as far as its statement digests show that."""

import asyncio
from contextlib import closing
from datetime import timedelta

import pytest

from services.recovery.execute.mysql.adapter import MysqlSession
from services.recovery.execute.mysql.read_only_start import read_start_options
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.key import InstanceKey

pytestmark = pytest.mark.mysql
_DIGESTS = "performance_schema.events_statements_summary_by_digest"
_EVENTS = "performance_schema.events_statements_summary_global_by_event_name"


async def options_of(server):
    account = server.credentials.management
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=20))

    def read():
        with closing(MysqlSession(InstanceKey(server.host, server.port), settings)) as session, session:
            return read_start_options(session)

    return await asyncio.to_thread(read)


async def test_value_counts_only_while_no_statement_can_have_set_it(lab):
    server = (await lab.deploy("p", version="5.7")).primary

    async def restart(*options):
        await server.shutdown()
        await server.start(*options)

    await restart("--read-only=ON", "--init-connect=SET NAMES utf8")
    await server.execute("SET SESSION tx_read_only = 1", "SET TRANSACTION READ ONLY")
    await server.execute("DO 1", account=server.credentials.app)
    assert await options_of(server) == ("read_only=ON",)

    for change in ("SET GLOBAL read_only = ON", "set @@global.super_read_only=1", "SET GLOBAL `READ_ONLY` = 1"):
        await restart("--read-only=OFF")
        assert await options_of(server) == ("read_only=OFF",)
        await server.execute(change)
        assert await options_of(server) == ()
    for table in (_DIGESTS, _EVENTS):
        await server.execute(f"TRUNCATE {table}")
        assert await options_of(server) == (), table
