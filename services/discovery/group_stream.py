"""Follows the streams of the consensus service of this node: the registry, the primary directory and the journal."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Any, NoReturn

from primacy.consensus.v1 import journal_pb2, journal_pb2_grpc

from services.discovery.app import DiscoveryApp
from services.discovery.convert import directory_entry_from_proto
from services.discovery.core.model import DirectoryEntry
from services.shared.registry.client import RegistryClient
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.grpc_client import follow, resubscribe
from services.shared.runtime.rpc.progress import QUIET, QUIET_SILENCE
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)


async def follow_consensus(
    endpoint: str, open_channel: OpenChannel, app: DiscoveryApp, directory_read: asyncio.Event
) -> None:
    """Pass all changes to the app until cancelled.

    Args:
        endpoint: The consensus service of this node, `host:port`.
        directory_read: Set when the app has received the directory.
    """
    known: dict[str, DirectoryEntry] = {}

    def take_primaries(message: journal_pb2.WatchClustersResponse, first: bool) -> None:
        entries = map(directory_entry_from_proto, message.changed)
        # Many changes of a record concern nothing that discovery uses, such as back-offs and effects of steps.
        if changed := [entry for entry in entries if entry != known.get(entry.cluster_id)]:
            known.update((entry.cluster_id, entry) for entry in changed)
            app.set_directory(changed)
        directory_read.set()

    def take_records(message: journal_pb2.WatchRecordsResponse, first: bool) -> None:
        if message.changed and not first:  # The first message contains all stored records, which are not new.
            app.note_changed(changed_in(message.changed))

    async with open_channel(endpoint) as channel, asyncio.TaskGroup() as tasks:
        journal = journal_pb2_grpc.JournalServiceStub(channel)
        registry = RegistryClient(channel, endpoint)

        def primaries() -> AsyncGenerator[Any, None]:
            call = journal.WatchClusters(journal_pb2.WatchClustersRequest(), metadata=QUIET)
            return follow(call, endpoint, QUIET_SILENCE)

        def records() -> AsyncGenerator[Any, None]:
            call = journal.WatchRecords(journal_pb2.WatchRecordsRequest(only_closed=True), metadata=QUIET)
            return follow(call, endpoint, QUIET_SILENCE)

        tasks.create_task(_keep("registry", endpoint, registry.watch, lambda changed, _: app.apply_registry(changed)))
        tasks.create_task(_keep("directory", endpoint, primaries, take_primaries))
        tasks.create_task(_keep("journal", endpoint, records, take_records))


async def _keep(
    stream: str, endpoint: str, watch: Callable[[], AsyncGenerator[Any, None]], take: Callable[[Any, bool], None]
) -> NoReturn:
    """Pass each message of a stream to `take`, with whether it is the first since the stream was opened."""
    lost = False

    async def received(message: Any, first: bool) -> None:
        nonlocal lost
        lost = False
        take(message, first)

    async def lose(problem: str) -> None:
        nonlocal lost
        if not lost:
            fields = {"stream": stream, "endpoint": endpoint, "problem": problem}
            log.warning("discovery.consensus_unavailable", extra=fields)
        lost = True

    await resubscribe(watch, received, lose)


def changed_in(records: Iterable[journal_pb2.RecoveryRecord]) -> frozenset[InstanceKey]:
    """Return the servers on which these recoveries executed steps."""
    named = {step.instance for record in records for step in record.steps if step.instance}
    return frozenset(InstanceKey.parse(name) for name in named)
