"""A key-value store in memory, with the rules of the real ones; and a resolver that knows what it is told."""

import asyncio
from collections.abc import Mapping

from services.recovery.integrations.publish.key_value_entries import TOKEN, StoredEntries, Write
from services.recovery.integrations.publish.ports import StoreUnavailable
from services.shared.topology.key import InstanceKey


class FakeStore:
    """Values by key and name.

    Attributes:
        values: What it says.
        down: It answers nobody.
        hanging: It answers nobody, and does not say so.
        writes: How many were carried out.
        reads: How many were asked for.
    """

    name = "memory://"

    def __init__(self) -> None:
        self.values: dict[str, dict[str, str]] = {}
        self._versions: dict[str, int] = {}
        self.down = False
        self.hanging = False
        self.writes = 0
        self.reads = 0

    async def read(self, key: str) -> StoredEntries:
        """Return what stands at a key."""
        self.reads += 1
        await self._reach()
        values = self.values.get(key, {})
        return StoredEntries(dict(values), self._versions[key] if TOKEN in values else 0)

    async def write(self, key: str, write: Write) -> bool:
        """Write all of it, or nothing."""
        await self._reach()
        values = self.values.setdefault(key, {})
        if write.version != (self._versions[key] if TOKEN in values else 0):
            return False
        values.update(write.put)
        self._versions[key] = self._versions.get(key, 0) + 1
        self.writes += 1
        return True

    async def close(self) -> None:
        """Do nothing."""

    async def _reach(self) -> None:
        if self.hanging:
            await asyncio.Event().wait()
        if self.down:
            raise StoreUnavailable(f"{self.name}: it is down")


class FakeResolver:
    """Knows the hosts it is told."""

    def __init__(self, known: Mapping[str, frozenset[str]] | None = None) -> None:
        self.known = dict(known or {})

    async def addresses(self, server: InstanceKey) -> frozenset[str] | None:
        """Return the addresses of a host."""
        return self.known.get(server.host)
