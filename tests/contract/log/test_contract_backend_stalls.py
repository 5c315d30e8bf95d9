"""A shared backend that does not finish statements gets one session from each node, and is used again afterwards."""

import asyncio
import contextlib

import pytest

from lab import Flavor
from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.nodes.backend_group import BackendSchema
from lab.small_disk import fill, small_disk
from services.consensus.backend_url import BackendUrl
from services.consensus.core.backend_rows import Exchange, LeaseRow, chain_entries
from services.consensus.core.raft.model import Entry, EntryKind
from services.consensus.ports import StoreError
from services.consensus.shared_backend.tables import BackendTables

FIRST, LARGE = chain_entries(b"", [Entry(1, 1, EntryKind.NOOP, 0, b""), Entry(2, 1, EntryKind.COMMAND, 0, bytes(9000))])
WRITE = Exchange(0, 1, 1, 0, LeaseRow("group", 2, 1, 1, 0), 0, (LARGE,))


@contextlib.asynccontextmanager
async def founded(server):
    """Yield the tables of one node, and a function that counts its sessions."""
    schema = await BackendSchema.create(server)

    async def count_sessions():
        return sum(row["User"] == schema.name for row in await server.query("SHOW PROCESSLIST"))

    with contextlib.closing(BackendTables(BackendUrl.parse(schema.url(server.endpoint)), 0.5)) as tables:
        tables.run_in_bulk(lambda bulk: bulk.found(LeaseRow("group", 1, 0, 0, 0), FIRST, b"state"))
        yield tables, schema, count_sessions


async def assert_one_session_remains(tables, count_sessions):
    for _ in range(5):
        with pytest.raises(StoreError) as raised:
            await asyncio.to_thread(tables.exchange, WRITE)

    async def has_one_session():
        return await count_sessions() == 1

    await eventually(has_one_session, within=5)
    assert "has not finished an earlier statement" in str(raised.value)


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_full_disk(lab, tmp_path, flavor):
    with small_disk(tmp_path / "logs", 16) as logs:
        if logs is None:
            raise MissingPrerequisite("a small disk needs the right to mount")
        server = (await lab.deploy("a", flavor=flavor, options=[f"--log-bin={logs}/binlog"])).primary
        async with founded(server) as (tables, _, count_sessions):
            fill(logs / "ballast")
            await assert_one_session_remains(tables, count_sessions)
        server.kill()


@pytest.mark.mysql
async def test_backend_is_used_again_when_the_statement_has_ended(lab):
    server = (await lab.deploy("a")).primary
    async with founded(server) as (tables, schema, count_sessions):
        with server.connect() as holder:
            holder.begin()
            holder.query(f"SELECT * FROM {schema.name}.primacy_lease FOR UPDATE")
            await assert_one_session_remains(tables, count_sessions)
        reply = await eventually(lambda: asyncio.to_thread(tables.exchange, WRITE), within=20, retry_on=StoreError)
        assert reply.lease.term == 2
