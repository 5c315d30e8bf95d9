"""Follows the registry of the consensus service over gRPC."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

import grpc
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1 import registry_pb2_grpc

from services.shared.registry.items import Registry
from services.shared.runtime.rpc.grpc_client import follow
from services.shared.runtime.rpc.progress import QUIET, QUIET_SILENCE


class RegistryClient:
    """Watches the registry of one consensus member."""

    def __init__(self, channel: grpc.aio.Channel, endpoint: str) -> None:
        """Create a client on a channel, which the caller closes."""
        self._stub = registry_pb2_grpc.RegistryServiceStub(channel)
        self._name = f"consensus at {endpoint}"

    async def watch(self) -> AsyncGenerator[Registry, None]:
        """Yield the complete registry, first as it is, then after each change, or raise `DependencyUnavailable`."""
        registry, first, changed = Registry(), True, False
        call = self._stub.WatchRegistry(pb.WatchRegistryRequest(), metadata=QUIET)
        async with aclosing(follow(call, self._name, QUIET_SILENCE, has_calendar_times=True)) as messages:
            async for message in messages:
                changed = changed or first or registry.is_changed_by(message)
                registry = registry.after(message, first=first)
                first = False
                if message.complete and changed:
                    changed = False
                    yield registry
