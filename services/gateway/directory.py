"""Keeps published primaries, failovers, policies and the leader in memory, as last reported by this node."""

import asyncio
import logging
from collections import defaultdict
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import grpc
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import journal_pb2, primary_pb2
from primacy.recovery.v1 import recovery_pb2

from services.shared.group.follower import ConsensusFollower
from services.shared.registry.items import Registry
from services.shared.registry.policy import MIN_LENIENT_TIMEOUT, Policy, effective_policy
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.key import key_of

log = logging.getLogger(__name__)

_SILENCE: Final = timedelta(seconds=3)
"""A stream without a message for this long is dead; consensus sends one per second."""
_RETRY_S: Final = 0.2
_SILENT_S: Final = 2.0
_STALE_S: Final = 1.0
"""A member without contact to a leader for longer may not know the last primaries. An election takes 0.3 s."""
_FAILOVERS: Final = frozenset(
    {
        recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
        recovery_pb2.RECOVERY_KIND_DEAD_CO_PRIMARY,
        recovery_pb2.RECOVERY_KIND_FORCED_FAILOVER,
        recovery_pb2.RECOVERY_KIND_FORCED_TAKEOVER,
    }
)
"""In a switchover, the published primary is used until its successor is published."""


@dataclass(frozen=True, slots=True)
class PublishedPrimary:
    """The primary of a cluster in the directory.

    Attributes:
        endpoint: `host:port`, without brackets.
        epoch: Increases with every change of the primary.
    """

    cluster_id: str
    alias: str
    endpoint: str
    epoch: int
    writes_closed: bool = False
    server_uuid: str = ""


class DirectoryFollower:
    """Follows the directory of primaries, running failovers, and the leadership."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._consensus = ConsensusFollower(channel, silence=_SILENCE, max_pause_s=_RETRY_S)
        self._replaced: dict[str, tuple[str, int]] = {}
        """Endpoint of the old primary and epoch of the new one (0 = not published yet), by the id of the failover."""
        self._by_id: dict[str, primary_pb2.Primary] = {}
        self._by_name: dict[str, PublishedPrimary] = {}
        self._holders: dict[str, str] = {}
        """The cluster that each alias belongs to."""
        self.registry = Registry()
        self._drain_ends: dict[str, tuple[int, float]] = {}
        """The log index and the monotonic end of the last drain of each cluster."""
        self.next_change = asyncio.Event()
        """Set, and then replaced, when a route changes."""
        self.leader_contact_at: float | None = None
        """Monotonic time of the last contact of this node with a leader; None = none since the gateway started."""
        self._known = False
        self._heard_at = 0.0
        self._staleness_s = 0.0
        self.leads = False
        """This node leads the group, with a valid lease."""
        self.leader = ""
        """Name of the leading node; empty = there is none, or it is not known."""

    def primary_of(self, cluster: str) -> PublishedPrimary | None:
        """Return the published primary of a cluster by its alias or id; None if there is none."""
        return self._by_name.get(cluster)

    def primaries(self) -> list[PublishedPrimary]:
        return [self._by_name[cluster_id] for cluster_id in self._by_id]

    def distant_replicas(self, name: str, primary: PublishedPrimary) -> set[str]:
        """Return the members that the name of a cluster does not stand for: standbys, or all but a named standby."""
        entry = self._by_id.get(primary.cluster_id)
        subclusters = entry.subclusters if entry is not None else ()
        names_standby = name != primary.alias and any(part.name == name for part in subclusters)
        distant = (part for part in subclusters if (part.name != name if names_standby else part.standby))
        return {plain(endpoint) for part in distant for endpoint in part.endpoints}

    def is_replaced(self, primary: PublishedPrimary) -> bool:
        """Return whether a failover has chosen another primary, so that this one must receive no more writes."""
        return any(
            endpoint == primary.endpoint and (not epoch or primary.epoch < epoch)
            for endpoint, epoch in self._replaced.values()
        )

    def failure_timeout_s(self, primary: PublishedPrimary) -> float:
        """Return how long the other nodes wait for a silent primary before they replace it, but at least 2 s.

        A shorter timeout needs a strict durability, under which a replaced primary completes no commit. Routes that
        expired sooner would be withdrawn whenever a gateway is busy.
        """
        return max(self.policy_of(primary).failure_timeout, MIN_LENIENT_TIMEOUT).total_seconds()

    def policy_of(self, primary: PublishedPrimary) -> Policy:
        return effective_policy(self.registry, primary.cluster_id, key_of(primary.endpoint))

    def is_draining(self, primary: PublishedPrimary) -> bool:
        """Return whether a drain has no end in the log yet. The primary may be read-only, also after the deadline."""
        entry = self._by_id.get(primary.cluster_id)
        return entry is not None and entry.HasField("drain")

    def drain_left_s(self, primary: PublishedPrimary) -> float:
        """Return the time until the deadline of a drain; 0 = it has passed, or there is no drain."""
        if not self.is_draining(primary):
            return 0
        return max(0, self._drain_ends[primary.cluster_id][1] - monotonic_s())

    @property
    def problem(self) -> str:
        """Why the directory may be old; empty = it is current."""
        if not self._known:
            return "the consensus service of this node has not answered yet"
        silent_s = monotonic_s() - self._heard_at
        if silent_s > _SILENT_S:
            return f"the consensus service of this node has been silent for {silent_s:.0f} s"
        if self._staleness_s > _STALE_S:
            return f"this node has had no contact with a leader for {self._staleness_s:.0f} s"
        return ""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._consensus.follow_primaries(self._take_primaries, _log_loss))
            tasks.create_task(self._consensus.follow_recoveries(self._take_recoveries, _log_loss))
            tasks.create_task(self._consensus.follow_leader(self._take_leader, self._lose_leader))
            tasks.create_task(self._consensus.follow_registry(self._take_registry, _log_loss))

    def _take_registry(self, registry: Registry) -> None:
        self.registry = registry

    def _take_primaries(self, message: primary_pb2.WatchPrimariesResponse, first: bool) -> None:
        self._heard_at, self._staleness_s = monotonic_s(), message.staleness.ToTimedelta().total_seconds()
        if self._staleness_s <= _STALE_S:
            self.leader_contact_at = self._heard_at - self._staleness_s
        if first:
            self._by_id, self._known = {}, True
        for cluster_id in message.removed_cluster_ids:
            self._by_id.pop(cluster_id, None)
        if first or message.changed or message.removed_cluster_ids:
            self._take(message.changed)

    def _take(self, changed: Any) -> None:
        """Apply changed entries. A server may choose the alias of its cluster, so one in use stays with its cluster."""
        self._by_id |= {primary.cluster_id: primary for primary in changed}
        for primary in changed:
            drain, known = primary.drain, self._drain_ends.get(primary.cluster_id, (0, 0.0))
            if primary.HasField("drain") and drain.log_index != known[0]:
                end_s = monotonic_s() + drain.remaining.ToTimedelta().total_seconds()
                self._drain_ends[primary.cluster_id] = drain.log_index, end_s
        sharing: defaultdict[str, list[str]] = defaultdict(list)
        for primary in self._by_id.values():
            sharing[primary.alias].append(primary.cluster_id)
        holders = {
            alias: cluster_ids[0] if len(cluster_ids) == 1 else self._holders.get(alias)
            for alias, cluster_ids in sharing.items()
        }
        self._holders = {
            alias: cluster_id for alias, cluster_id in holders.items() if alias and cluster_id in sharing[alias]
        }
        primaries = {
            primary.cluster_id: PublishedPrimary(
                primary.cluster_id,
                primary.alias,
                plain(primary.endpoint),
                primary.epoch,
                primary.writes_closed,
                primary.server_uuid,
            )
            for primary in self._by_id.values()
        }
        of_subclusters = {part.name: entry.cluster_id for entry in self._by_id.values() for part in entry.subclusters}
        self._by_name = {
            name: primaries[holder] for name, holder in (of_subclusters | self._holders).items()
        } | primaries
        self.notify_change()

    def notify_change(self) -> None:
        changed, self.next_change = self.next_change, asyncio.Event()
        changed.set()

    def _take_recoveries(self, message: journal_pb2.WatchRecordsResponse, first: bool) -> None:
        replaced = {} if first else dict(self._replaced)
        for record in message.changed:
            replaced.pop(record.recovery_id, None)
            recovery = recovery_pb2.Recovery.FromString(record.data) if record.open else None
            if recovery is not None and _replaces_primary(recovery):
                replaced[record.recovery_id] = plain(record.failed_instance), recovery.epoch
        if replaced != self._replaced:
            self._replaced = replaced
            self.notify_change()

    def _take_leader(self, message: pb.WatchLeaderResponse, first: bool) -> None:
        self.leads, self.leader = message.leads_with_lease, message.leader.name

    def _lose_leader(self, problem: str) -> None:
        self.leads, self.leader = False, ""
        _log_loss(problem)


def _replaces_primary(recovery: recovery_pb2.Recovery) -> bool:
    """Return whether an open recovery will promote another server, unless it fails.

    Until it has chosen one, it may find that the old primary is alive and cannot be fenced, or that no replica may be
    promoted. Applications that still reach the old primary must not lose it to each of these attempts.
    """
    return recovery.kind in _FAILOVERS and bool(recovery.successor) and not recovery.error


def plain(instance: str) -> str:
    """Return `host:port` without the brackets of an IPv6 address, since names of servers in HAProxy have none."""
    return instance.replace("[", "").replace("]", "")


def _log_loss(problem: str) -> None:
    log.debug("consensus.unavailable", extra={"problem": problem})
