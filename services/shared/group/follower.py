"""Follows the streams of the consensus service of this node.

Each method runs until it is cancelled. It passes every message to `take`, with whether it is the first of its stream.
Consensus begins each stream with its complete state, so a first message replaces what the caller knew. When a stream
breaks, ends or stays silent, `lose` gets the reason, and the stream is opened again after a growing pause.
"""

from collections.abc import AsyncGenerator, Callable
from datetime import timedelta
from typing import Any, Final, NoReturn

import grpc
from primacy.consensus.v1 import (
    consensus_pb2,
    consensus_pb2_grpc,
    journal_pb2,
    journal_pb2_grpc,
    primary_pb2,
    primary_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
)

from services.shared.registry.items import Registry
from services.shared.runtime.rpc.grpc_client import MAX_PAUSE_S, Lose, Take, follow, resubscribe
from services.shared.runtime.rpc.progress import QUIET, QUIET_SILENCE

_SILENCE: Final = timedelta(seconds=5)


class ConsensusFollower:
    """The streams of one member. Those of the leader and of the primaries show within seconds that it hangs."""

    def __init__(
        self, channel: grpc.aio.Channel, *, silence: timedelta = _SILENCE, max_pause_s: float = MAX_PAUSE_S
    ) -> None:
        """Create a follower on a channel, which the caller closes.

        Args:
            silence: A stream that has a message every second is dead after this time. The others are `QUIET`.
            max_pause_s: The longest pause before a stream is opened again.
        """
        self._group = consensus_pb2_grpc.GroupServiceStub(channel)
        self._directory = primary_pb2_grpc.PrimaryServiceStub(channel)
        self._journal = journal_pb2_grpc.JournalServiceStub(channel)
        self._registry = registry_pb2_grpc.RegistryServiceStub(channel)
        self._silence = silence
        self._max_pause_s = max_pause_s

    async def follow_leader(self, take: Take[consensus_pb2.WatchLeaderResponse], lose: Lose) -> NoReturn:
        await self._follow(self._group.WatchLeader, consensus_pb2.WatchLeaderRequest(), take, lose, is_quiet=False)

    async def follow_primaries(self, take: Take[primary_pb2.WatchPrimariesResponse], lose: Lose) -> NoReturn:
        """Follow the directory of primaries, as routers see it."""
        request = primary_pb2.WatchPrimariesRequest()
        await self._follow(self._directory.WatchPrimaries, request, take, lose, is_quiet=False)

    async def follow_clusters(self, take: Take[journal_pb2.WatchClustersResponse], lose: Lose) -> NoReturn:
        """Follow the records of the clusters, whose pauses, drains and schedules end by the wall clock."""
        request = journal_pb2.WatchClustersRequest()
        await self._follow(self._journal.WatchClusters, request, take, lose, has_calendar_times=True)

    async def follow_recoveries(
        self, take: Take[journal_pb2.WatchRecordsResponse], lose: Lose, *, only_closed: bool = False
    ) -> NoReturn:
        """Follow the journal; `only_closed` gives one message for each recovery instead of one for each step."""
        await self._follow(
            self._journal.WatchRecords, journal_pb2.WatchRecordsRequest(only_closed=only_closed), take, lose
        )

    async def follow_registry_items(self, take: Take[registry_pb2.WatchRegistryResponse], lose: Lose) -> NoReturn:
        """Follow the messages of the registry, which also have the items that a `Registry` does not keep."""
        request = registry_pb2.WatchRegistryRequest()
        await self._follow(self._registry.WatchRegistry, request, take, lose, has_calendar_times=True)

    async def follow_registry(
        self,
        take: Callable[[Registry], None],
        lose: Lose,
        take_message: Take[registry_pb2.WatchRegistryResponse] | None = None,
    ) -> NoReturn:
        """Pass the complete registry to `take` whenever its stream has been opened, and after each change.

        Args:
            take_message: Gets each message first, for the items that a `Registry` does not keep.
        """
        registry, is_changed = Registry(), False

        def take_items(message: registry_pb2.WatchRegistryResponse, first: bool) -> None:
            nonlocal registry, is_changed
            if take_message is not None:
                take_message(message, first)
            is_changed = is_changed or first or registry.is_changed_by(message)
            registry = registry.after(message, first=first)
            if message.complete and is_changed:
                is_changed = False
                take(registry)

        await self.follow_registry_items(take_items, lose)

    async def _follow(
        self,
        method: Callable[..., Any],
        request: object,
        take: Take[Any],
        lose: Lose,
        *,
        is_quiet: bool = True,
        has_calendar_times: bool = False,
    ) -> NoReturn:
        metadata, silence = (QUIET, QUIET_SILENCE) if is_quiet else ((), self._silence)

        def open_stream() -> AsyncGenerator[Any]:
            call = method(request, metadata=metadata)
            return follow(call, "consensus", silence, has_calendar_times=has_calendar_times)

        await resubscribe(open_stream, take, lose, self._max_pause_s)
