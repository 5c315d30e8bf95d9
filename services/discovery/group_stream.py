"""Follows the streams of the consensus service of this node: the registry, the primary directory and the journal."""

import asyncio
import logging
from collections.abc import Iterable
from copy import replace
from functools import partial

from primacy.consensus.v1 import journal_pb2, registry_pb2

from services.discovery.app import DiscoveryApp
from services.discovery.convert import directory_entry_from_proto
from services.discovery.core.model import DirectoryEntry
from services.shared.group.follower import ConsensusFollower
from services.shared.group.server_keys import PinStore, ServerKeys
from services.shared.registry.items import Registry
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)


async def follow_consensus(
    endpoint: str, open_channel: OpenChannel, app: DiscoveryApp, is_read: asyncio.Event, keys: ServerKeys | None = None
) -> None:
    """Pass all changes to the app until cancelled.

    Args:
        endpoint: The consensus service of this node, `host:port`.
        is_read: Set when the app has received the directory, and `keys` the pins.
        keys: They exchange the pinned keys of servers with the registry.
    """
    known: dict[str, DirectoryEntry] = {}
    versions: dict[str, int] = {}
    lost: set[str] = set()
    unread = {"directory"} if keys is None else {"directory", "pins"}

    def note_read(part: str) -> None:
        unread.discard(part)
        if not unread:
            is_read.set()

    def take_pins(message: registry_pb2.WatchRegistryResponse, first: bool) -> None:
        if keys is None:
            return
        keys.apply(message, first)
        if first or any(item.HasField("server_key") for item in (*message.changed, *message.removed)):
            app.retry_refused_keys()
        if message.complete:
            note_read("pins")

    def take_registry(registry: Registry) -> None:
        lost.discard("registry")
        app.apply_registry(registry)

    def entry_of(record: journal_pb2.ClusterRecord) -> DirectoryEntry:
        entry = directory_entry_from_proto(record)
        # A record is read again after a step of the clock. That moves the ends of its drains, but must not move a
        # removal to after the time when its server was discovered again.
        if versions.get(entry.cluster_id) == record.version:
            return replace(entry, forgotten=known[entry.cluster_id].forgotten)
        versions[entry.cluster_id] = record.version
        return entry

    def take_clusters(message: journal_pb2.WatchClustersResponse, first: bool) -> None:
        lost.discard("directory")
        # Many changes of a record concern nothing that discovery uses, such as back-offs and effects of steps.
        if changed := [entry for entry in map(entry_of, message.changed) if entry != known.get(entry.cluster_id)]:
            known.update((entry.cluster_id, entry) for entry in changed)
            app.set_directory(changed)
        note_read("directory")

    def take_recoveries(message: journal_pb2.WatchRecordsResponse, first: bool) -> None:
        lost.discard("journal")
        if message.changed and not first:  # The first message contains all stored records, which are not new.
            app.note_changed(changed_in(message.changed))

    def lose(stream: str, problem: str) -> None:
        if stream not in lost:
            lost.add(stream)
            fields = {"stream": stream, "endpoint": endpoint, "problem": problem}
            log.warning("discovery.consensus_unavailable", extra=fields)

    async with open_channel(endpoint) as channel, asyncio.TaskGroup() as tasks:
        consensus = ConsensusFollower(channel)
        tasks.create_task(consensus.follow_registry(take_registry, partial(lose, "registry"), take_pins))
        tasks.create_task(consensus.follow_clusters(take_clusters, partial(lose, "directory")))
        tasks.create_task(consensus.follow_recoveries(take_recoveries, partial(lose, "journal"), only_closed=True))
        if keys is not None:
            tasks.create_task(keys.run(PinStore(channel, "discovery")))


def changed_in(records: Iterable[journal_pb2.RecoveryRecord]) -> frozenset[InstanceKey]:
    """Return the servers on which these recoveries executed steps."""
    named = {step.instance for record in records for step in record.steps if step.instance}
    return frozenset(InstanceKey.parse(name) for name in named)
