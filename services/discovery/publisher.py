"""Sends changes of the topology to the store and to watching clients, immediately or in batches."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager
from itertools import chain
from typing import Final

from services.discovery.core.feed import Feed, Gathered, HeldReadings, Revised, merged
from services.discovery.core.history import Chronicle
from services.discovery.core.model import Delta, Remembered
from services.discovery.core.topology import Topology
from services.discovery.ports import Clock, Store
from services.shared.runtime.watching import Watcher, Watchers
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

GATHER_S: Final = 0.2
"""How long non-urgent changes are collected into a batch."""
READINGS_PER_S: Final = 100
"""Maximum number of newer readings of healthy clusters that are sent per second. With 10,000 servers, decoding all of
them would take half of the processor time of analysis and recovery, which need them only when something fails; then the
readings of the cluster are sent at once."""
PAUSE_S: Final = 0.005
"""Minimum time between two messages to watching clients. The first sign of a failure is sent immediately. A dozen more
follow within milliseconds, from every affected server, and each message costs more CPU time than its content."""
BUSY_PAUSE_S: Final = 0.05
"""The same after `BUSY_COUNT` messages within a second. Then many clusters fail, and the time is needed for them."""
BUSY_COUNT: Final = 30
FEED_CAPACITY: Final = 4096
"""Number of removed instances, and of removed clusters, that are remembered so that clients can resume from before."""
RESAVE_NS: Final = 300_000_000_000
"""Maximum age of the stored state of an unchanged instance, or of a replica of which only the positions change."""
WATCHER_LIMIT: Final = 64
"""Maximum number of unread changes of a watching client; then they are merged."""


class Publisher:
    """Distributes changes of the topology."""

    def __init__(
        self, topology: Topology, clock: Clock, store: Store, remembered: Remembered, ready: asyncio.Event
    ) -> None:
        """Create the publisher.

        Args:
            clock: Provides the first revision and the times of events.
            ready: Set when changes may be sent to clients; until then they are collected.
        """
        self._topology = topology
        self._store = store
        self._ready = ready
        self._clock = clock
        self._chronicle = Chronicle(remembered.instances)
        self._saved_ns: dict[InstanceKey, int] = {}
        self._saved_aliases = dict(remembered.aliases)
        self._feed = Feed(int(clock.utc_now().timestamp() * 1e6), FEED_CAPACITY)
        self._watchers: Watchers[Revised] = Watchers(WATCHER_LIMIT, merged)
        self._pending = Gathered()
        self._held = HeldReadings()
        self._released_s = 0.0  # Loop time of the last release of held readings.
        self._flush_handle: asyncio.TimerHandle | None = None
        self._flushes_s = deque([-1.0] * BUSY_COUNT, maxlen=BUSY_COUNT)  # Loop times of the last messages.

    @property
    def watcher_count(self) -> int:
        """Number of open streams."""
        return self._watchers.count

    @property
    def revision(self) -> int:
        """Revision of the last change that was sent to clients."""
        return self._feed.revision

    def publish(self, delta: Delta, *, urgent: bool) -> None:
        """Publish a change; an urgent one, or one of clusters, is sent within `PAUSE_S` with all collected changes.

        Changes that only mark readings as outdated or recent can always wait, because the servers have not changed.
        Newer readings of healthy clusters are held back beyond `READINGS_PER_S`.
        """
        if not delta:
            return
        clusters = {instance.cluster_id for instance in chain(delta.changed.values(), delta.renewed.values())}
        is_quiet = delta.is_quiet
        can_wait = is_quiet and not delta.changed_clusters and self._held.can_wait(delta)
        if can_wait and all(map(self._topology.is_healthy, clusters)):
            self._held.hold(delta)
        else:
            self._pending.add(self._held.release(sorted(clusters), self._topology.instances))
            self._pending.add(delta)
        if kept := self._worth_saving(delta):
            self._store.save(kept, urgent=urgent)
        if not is_quiet and (events := self._chronicle.note(delta, self._clock.utc_now())):
            self._store.note(events)
        if delta.removed:
            self._store.remove(delta.removed)
        for cluster_id in delta.changed_clusters:
            alias = self._topology.aliases.get(cluster_id)
            if alias is not None and self._saved_aliases.get(cluster_id) != alias:
                self._saved_aliases[cluster_id] = alias
                self._store.save_alias(cluster_id, alias)
        now_s = asyncio.get_running_loop().time()
        soon = not is_quiet and (urgent or delta.changed_clusters or delta.removed)
        pause_s = PAUSE_S if now_s - self._flushes_s[0] > 1 else BUSY_PAUSE_S
        self._flush_at(self._flushes_s[-1] + pause_s if soon else now_s + GATHER_S, now_s)

    def _flush_at(self, time_s: float, now_s: float) -> None:
        """Schedule `flush` at a loop time, unless it is already scheduled earlier."""
        if time_s <= now_s:
            self.flush()
        elif self._flush_handle is None or time_s < self._flush_handle.when():
            if self._flush_handle is not None:
                self._flush_handle.cancel()
            self._flush_handle = asyncio.get_running_loop().call_at(time_s, self.flush)

    def _worth_saving(self, delta: Delta) -> list[Instance]:
        """Return the instances to store: changed ones, and others with an old stored state.

        After a restart, the store must show when an instance was last read, and which transactions a primary had
        executed.
        """
        now_ns = self._clock.boottime_ns()
        due_ns = now_ns - RESAVE_NS
        kept = [
            instance
            for key, instance in chain(delta.changed.items(), delta.renewed.items())
            if (key in delta.changed and (key not in delta.moved or not instance.channels))
            or self._saved_ns.get(key, due_ns) <= due_ns
        ]
        for instance in kept:
            self._saved_ns[instance.key] = now_ns
        for key in delta.removed:
            self._saved_ns.pop(key, None)
        return kept

    def flush(self) -> None:
        """Send the collected changes, if the service is ready."""
        if self._flush_handle is not None:
            self._flush_handle.cancel()
            self._flush_handle = None
        now_s = asyncio.get_running_loop().time()
        if self._held and now_s - self._released_s >= GATHER_S:
            self._released_s = now_s
            self._pending.add(self._held.release_oldest(int(READINGS_PER_S * GATHER_S), self._topology.instances))
        if self._held:
            self._flush_at(self._released_s + GATHER_S, now_s)
        if self._ready.is_set() and (gathered := self._pending.delta()):
            self._pending = Gathered()
            self._flushes_s.append(now_s)
            self._held.note_sent(gathered)
            self._watchers.publish(self._feed.add(gathered))

    def join(self, after_revision: int) -> AbstractContextManager[Watcher[Revised]]:
        """Watch the changes after a revision; 0 = only future changes.

        Raises:
            RevisionCompacted: The changes after that revision are no longer available.
        """
        missed: Sequence[Revised] = ()
        if after_revision:
            missed = self._feed.after(after_revision, self._topology.instances, self._topology.clusters)
        return self._watchers.join(missed)

    def end(self) -> None:
        """End all streams."""
        self._watchers.end()
