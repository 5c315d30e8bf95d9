"""Sends changes of the topology to the store and to watching clients, immediately or in batches."""

import asyncio
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from itertools import chain
from typing import Final, Protocol

from services.discovery.core.model import Delta, StoredTopology
from services.discovery.core.topology.feed import DeltaMerger, Feed, NumberedDelta, VisibleTopology, merge_changes
from services.discovery.core.topology.history import HistoryTracker
from services.discovery.core.topology.topology import Topology
from services.discovery.ports import Clock, Store
from services.shared.runtime.watching import Watcher, Watchers
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

GATHER_S: Final = 0.2
"""How long non-urgent changes are collected into a batch."""
MAX_ALONG: Final = 32
"""An urgent change takes up to this many collected instances along, to save a message. It overtakes more."""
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
RESAVE_LOG_BYTES: Final = 16 << 20
"""A MariaDB replica is also stored whenever its binary log has grown this much. After a reboot of its host, this node
lists that log from the stored position (`log_gaps.py`)."""
WATCHER_LIMIT: Final = 64
"""Maximum number of unread changes of a watching client; then they are merged."""


class CalmClusters(Protocol):
    """Decides when the readings of calm clusters are sent; see `watch.Watch`."""

    def defers(self, cluster_id: str) -> bool: ...
    def wake(self, cluster_id: str) -> None: ...


def needs_every_reading(server: Instance) -> bool:
    """Return whether the proof that a failover loses nothing compares successive readings of a server."""
    return server.flavor is Flavor.MARIADB and bool(server.semi_sync.source_enabled) and not server.channels


class Publisher:
    """Distributes changes of the topology.

    Attributes:
        calm: None = all readings are sent.
        shown: What clients may have during the first round; None = it has ended.
        has_shown: Set with the first such cluster, or at the end of that round.
    """

    def __init__(
        self, topology: Topology, clock: Clock, store: Store, remembered: StoredTopology, ready: asyncio.Event
    ) -> None:
        """Create the publisher.

        Args:
            clock: Provides the first revision and the times of events.
            ready: Set by `show_all`.
        """
        self._topology = topology
        self._store = store
        self._ready = ready
        self._clock = clock
        self._chronicle = HistoryTracker(remembered.instances)
        self._saved_ns: dict[InstanceKey, int] = {}
        self._saved_log_parts: dict[InstanceKey, tuple[str, int] | None] = {}
        self._saved_aliases = dict(remembered.aliases)
        self._feed = Feed(int(clock.utc_now().timestamp() * 1e6), FEED_CAPACITY)
        self._watchers: Watchers[NumberedDelta] = Watchers(WATCHER_LIMIT, merge_changes)
        self._pending = DeltaMerger()
        self._outdated: set[InstanceKey] = set()  # The instances whose reading is outdated for clients.
        self._urgent: set[str] = set()  # The clusters with an urgent change in `_pending`.
        self._gathered_s: float | None = None  # Loop time at which all of `_pending` is due.
        self._whole_revision = 0
        self.calm: CalmClusters | None = None
        self.shown = None if ready.is_set() else VisibleTopology()
        self.has_shown = asyncio.Event()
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

    def is_partial(self, revision: int) -> bool:
        """Return whether a client lacks clusters at a revision, because they had not been read yet."""
        return self.shown is not None or revision < self._whole_revision

    def show(self, cluster_id: str) -> None:
        """Send a cluster that the first round has read."""
        assert self.shown is not None
        members = (self._topology.instances[key] for key in sorted(self._topology.get_member_keys(cluster_id)))
        self._pending.add(self.shown.add(self._topology.clusters[cluster_id], members))
        self._flush_after(soon=False)
        self.has_shown.set()

    def show_all(self) -> None:
        """End the first round."""
        for cluster_id in self._topology.clusters if self.has_shown.is_set() else ():
            self.show(cluster_id)
        self.flush()
        self.shown, self._whole_revision = None, self.revision
        self.has_shown.set()
        self._ready.set()

    def publish(self, delta: Delta, *, urgent: bool, routine: bool = False) -> None:
        """Publish a change; an urgent one, or one of clusters, is sent within `PAUSE_S`, ahead of other clusters.

        Changes that only mark readings as outdated or recent can always wait, because the servers have not changed.
        Newer readings of calm clusters are left out, so that no stream has a queue of them.

        Args:
            routine: It is no sign of a problem, so it can wait, and its clusters stay calm.
        """
        if not delta:
            return
        self._save(delta, urgent=urgent and not routine)
        delta = self._without_deferred(delta if self.shown is None else self.shown.filter_delta(delta))
        if not delta:
            return
        self._pending.add(delta)
        is_news = not (routine or delta.is_quiet)
        if is_news and self.calm is not None:
            for cluster_id in sorted(
                {delta.changed[key].cluster_id for key in delta.changed.keys() - delta.positions_only}
            ):
                self.calm.wake(cluster_id)
        if soon := is_news and bool(urgent or delta.changed_clusters or delta.removed):
            self._urgent.update(delta.changed_clusters, (instance.cluster_id for instance in delta.changed.values()))
        self._flush_after(soon=soon)

    def _without_deferred(self, delta: Delta) -> Delta:
        deferred = {key for key in delta.positions_only if self._can_wait(delta.changed[key])}
        deferred.update(key for key, instance in delta.renewed.items() if self._can_wait(instance))
        if not deferred:
            return delta
        changed = {key: instance for key, instance in delta.changed.items() if key not in deferred}
        renewed = {key: instance for key, instance in delta.renewed.items() if key not in deferred}
        positions_only = delta.positions_only - deferred
        return Delta(changed, delta.removed, delta.changed_clusters, delta.removed_clusters, renewed, positions_only)

    def _can_wait(self, instance: Instance) -> bool:
        """Return whether a newer reading can wait for its turn. Clients reject an outdated one until it is replaced."""
        if self.calm is None or instance.key in self._outdated or needs_every_reading(instance):
            return False
        return instance.key not in self._pending and self.calm.defers(instance.cluster_id)

    def send_readings(self, keys: Iterable[InstanceKey]) -> None:
        """Send the times and positions of known instances. One that has failed was sent as a change."""
        instances = (self._topology.instances[key] for key in sorted(keys))
        read = {instance.key: instance for instance in instances if _has_responded(instance)}
        delta = Delta(read, positions_only=frozenset(read))
        self._pending.add(delta if self.shown is None else self.shown.filter_delta(delta))
        self._flush_after(soon=False)

    def _save(self, delta: Delta, *, urgent: bool) -> None:
        if kept := self._worth_saving(delta):
            self._store.save(kept, urgent=urgent)
        if not delta.is_quiet and (events := self._chronicle.derive_events(delta, self._clock.utc_now())):
            self._store.note(events)
        if delta.removed:
            self._store.remove(delta.removed)
        for cluster_id in delta.changed_clusters:
            alias = self._topology.aliases.get(cluster_id)
            if alias is not None and self._saved_aliases.get(cluster_id) != alias:
                self._saved_aliases[cluster_id] = alias
                self._store.save_alias(cluster_id, alias)

    def _flush_after(self, *, soon: bool) -> None:
        """Schedule a message after the pause between messages, or else after `GATHER_S`, unless one is due earlier."""
        now_s = asyncio.get_running_loop().time()
        pause_s = PAUSE_S if now_s - self._flushes_s[0] > 1 else BUSY_PAUSE_S
        self._gathered_s = self._gathered_s or now_s + GATHER_S
        time_s = self._flushes_s[-1] + pause_s if soon else self._gathered_s
        if soon and time_s <= now_s:
            self._flush_due()
        elif self._flush_handle is None or time_s < self._flush_handle.when():
            if self._flush_handle is not None:
                self._flush_handle.cancel()
            self._flush_handle = asyncio.get_running_loop().call_at(time_s, self._flush_due)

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
            if (key in delta.changed and (key not in delta.positions_only or not instance.channels))
            or self._saved_ns.get(key, due_ns) <= due_ns
            or self._saved_log_parts[key] != _get_log_part(instance)
        ]
        for instance in kept:
            self._saved_ns[instance.key] = now_ns
            self._saved_log_parts[instance.key] = _get_log_part(instance)
        for key in delta.removed:
            self._saved_ns.pop(key, None)
            self._saved_log_parts.pop(key, None)
        return kept

    def _flush_due(self) -> None:
        if self._urgent and len(self._pending) > MAX_ALONG:
            self._send(self._pending.take(self._urgent))
            self._flush_after(soon=False)
        else:
            self.flush()

    def flush(self) -> None:
        """Send all collected changes."""
        pending, self._pending, self._gathered_s = self._pending, DeltaMerger(), None
        self._send(pending.build_delta())

    def _send(self, gathered: Delta) -> None:
        self._urgent.clear()
        if self._flush_handle is not None:
            self._flush_handle.cancel()
            self._flush_handle = None
        if gathered:
            self._flushes_s.append(asyncio.get_running_loop().time())
            self._outdated.difference_update(gathered.changed, gathered.removed)
            self._outdated.update(key for key, instance in gathered.changed.items() if instance.reading.outdated)
            self._watchers.publish(self._feed.add(gathered))

    def join(self, after_revision: int) -> AbstractContextManager[Watcher[NumberedDelta]]:
        """Watch the changes after a revision; 0 = only future changes.

        Raises:
            RevisionCompacted: The changes after that revision are no longer available.
        """
        missed: Sequence[NumberedDelta] = ()
        if after_revision:
            missed = self._feed.list_changes_after(after_revision, self._topology.instances, self._topology.clusters)
        return self._watchers.join(missed)

    def end(self) -> None:
        """End all streams."""
        self._watchers.end()


def _get_log_part(server: Instance) -> tuple[str, int] | None:
    """Return a value that changes with each `RESAVE_LOG_BYTES` of a MariaDB server's binary log; None for MySQL."""
    end = server.binlog_position
    return (end.file, end.position // RESAVE_LOG_BYTES) if end and server.flavor is Flavor.MARIADB else None


def _has_responded(instance: Instance) -> bool:
    """Return whether its last probe succeeded, and none hangs: a `ReadingUpdate` would hide that."""
    return instance.reading.succeeded and instance.reading.first_missed_time is None
