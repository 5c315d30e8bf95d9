"""A group of real consensus processes on a shared backend, each with its own stretch of network to one server."""

import contextlib
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import pymysql

from lab.eventually import eventually
from lab.instance import LabInstance
from lab.nodes.consensus_group import Group, MemberProcess, consensus_group
from lab.proxy import TcpProxy

SETTING: Final = "PRIMACY_CONSENSUS_SHARED_BACKEND"
PASSWORD: Final = "backend-Secret-7"
_TABLES: Final = ("primacy_lease", "primacy_log", "primacy_snapshot")


class BackendSchema:
    """A schema, and an account of the same name with the documented privileges."""

    def __init__(self, name: str) -> None:
        self.name = name

    @classmethod
    async def create(cls, server: LabInstance) -> BackendSchema:
        name = f"backend{uuid.uuid4().hex[:12]}"
        await server.execute(
            f"CREATE DATABASE {name}",
            f"CREATE USER {name} IDENTIFIED BY '{PASSWORD}'",
            f"GRANT CREATE, SELECT, INSERT, UPDATE, DELETE ON {name}.* TO {name}",
            timeout_s=30,
        )
        return cls(name)

    def url(self, *endpoints: str) -> str:
        return f"mysql://{self.name}:{PASSWORD}@{','.join(endpoints)}/{self.name}"

    async def copy(self, server: LabInstance) -> BackendSchema:
        """Return a backup in a new schema, as of one moment while no compaction runs."""
        backup = await BackendSchema.create(server)
        creations = (f"CREATE TABLE {backup.name}.{table} LIKE {self.name}.{table}" for table in _TABLES)
        await server.execute(*creations, timeout_s=30)
        await backup.restore(server, self)
        return backup

    async def restore(self, server: LabInstance, backup: BackendSchema) -> None:
        """Replace all rows in one transaction, without closing a connection."""
        statements = [f"DELETE FROM {self.name}.{table}" for table in _TABLES]
        statements += [f"INSERT INTO {self.name}.{table} SELECT * FROM {backup.name}.{table}" for table in _TABLES]

        async def commit() -> bool:
            await server.execute("BEGIN", *statements, "COMMIT", timeout_s=30)
            return True

        # Galera aborts the transaction if a member writes at another server meanwhile.
        await eventually(commit, within=60, retry_on=pymysql.OperationalError)


class BackendGroup(Group):
    """Member n reaches the server `servers[n]` over `uplinks[n]`."""

    def __init__(
        self, group: Group, schema: BackendSchema, servers: Mapping[int, LabInstance], uplinks: Mapping[int, TcpProxy]
    ) -> None:
        super().__init__(group.members, group.links)
        self.schema = schema
        self.servers = servers
        self.uplinks = uplinks

    async def isolate(self, member: MemberProcess) -> None:
        await super().isolate(member)
        await self.uplinks[member.member_id].hang()

    async def heal(self) -> None:
        await super().heal()
        for uplink in self.uplinks.values():
            await uplink.heal()

    async def joiner(self, stack: contextlib.AsyncExitStack, member_id: int) -> MemberProcess:
        member = await super().joiner(stack, member_id)
        member.environment[SETTING] = self.schema.url(self.servers[1].endpoint)
        return member


@contextlib.asynccontextmanager
async def backend_group(
    directory: Path,
    servers: Sequence[LabInstance],
    size: int = 3,
    *,
    linked: bool = False,
    extra: Mapping[str, str] | None = None,
) -> AsyncIterator[BackendGroup]:
    """Make a group on a new schema, as `consensus_group` does; the members use the servers in turn."""
    schema = await BackendSchema.create(servers[0])
    async with contextlib.AsyncExitStack() as stack:
        server_of = {number + 1: servers[number % len(servers)] for number in range(size)}
        uplinks = {
            member_id: await stack.enter_async_context(TcpProxy(server.host, server.port))
            for member_id, server in server_of.items()
        }
        group = await stack.enter_async_context(consensus_group(directory, size, linked=linked, extra=extra))
        for member in group.members:
            member.environment[SETTING] = schema.url(uplinks[member.member_id].endpoint)
        yield BackendGroup(group, schema, server_of, uplinks)
