"""Fakes of the ports of analysis."""

import asyncio
from collections.abc import AsyncGenerator

from primacy.discovery.v1 import discovery_pb2

from services.analysis.core.analyst import TopologyEvent
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.topology.key import InstanceKey


class FakeSource:
    """A `TopologySource` the test speaks through."""

    def __init__(self) -> None:
        self.streams = 0
        self.is_partial = False
        self.read_keys: list[InstanceKey] = []
        self._events: asyncio.Queue[TopologyEvent | None] = asyncio.Queue()

    def say(self, event: TopologyEvent) -> None:
        """Send an event down the stream."""
        self._events.put_nowait(event)

    def break_off(self) -> None:
        """Break the stream."""
        self._events.put_nowait(None)

    async def read(self, key: InstanceKey) -> None:
        """Remember what is to be read; the one of two fails."""
        self.read_keys.append(key)
        if len(self.read_keys) % 2:
            raise DependencyUnavailable("discovery", "cut by the test")

    async def inspect(self, cluster_id: str, *, variables_only: bool) -> discovery_pb2.InspectResponse:
        raise DependencyUnavailable("discovery", "it has no servers")

    async def watch(self) -> AsyncGenerator[TopologyEvent]:
        """Yield what the test says."""
        self.streams += 1
        while (event := await self._events.get()) is not None:
            yield event
        raise DependencyUnavailable("discovery", "cut by the test")


class FakeHealth:
    """A `Health` that remembers what it was told last."""

    def __init__(self) -> None:
        self.serving: bool | None = None

    async def set_all_serving(self, *, serving: bool) -> None:
        """Remember."""
        self.serving = serving
