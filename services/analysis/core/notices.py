"""The notices of all clusters, with their start times and changes, and the checks for weaknesses. No I/O.

A cluster is checked when one of its servers, a registry entry, a recovery or the cluster itself has changed, and while
nodes may disagree about it. Clusters without changes therefore use no CPU time. The text of a notice may differ at each
check, such as the current lag. Only its start and its end count as changes.

Weaknesses are checked by an ordered table. An unknown value never causes a notice, with one exception: a replica counts
as unfit for promotion unless it is known to be fit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import islice
from typing import Final

from services.analysis.core.evidence import PeerVerdicts
from services.analysis.core.kinds import FindingKind, Notice, NoticeKind
from services.analysis.core.model import AnalysisLimits, Verdicts
from services.analysis.core.outages import OUTAGES
from services.analysis.core.registry import EndedRecovery, RegistryView
from services.analysis.core.replica import in_downtime, is_primary
from services.analysis.core.view import Check, ClusterContext, ClusterView, Seen, TopologyView, names_of
from services.shared.registry.observers import Observer
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster
from services.shared.topology.sources import slow_heartbeat, slow_retry, unfit_because


def _several_writable(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        if (
            instance.reading.last_check_valid
            and instance.read_only is False
            and instance.sources
            and not instance.co_primary
        ):
            description = "it is a replica and not read-only: a client that connects to it by mistake can write to it"
            yield Seen(instance.key, description, f"primacy read-only {instance.key} on")


def _seen_twice(view: ClusterView) -> Iterator[Seen]:
    by_uuid: defaultdict[str, list[InstanceKey]] = defaultdict(list)
    for instance in view.in_order():
        if instance.server_uuid:
            by_uuid[instance.server_uuid].append(instance.key)
    for uuid, keys in by_uuid.items():
        for key in keys[1:]:
            remedy = "give the copy its own server UUID: remove auto.cnf from its data directory, and restart it"
            yield Seen(key, f"{keys[0]} has the same server UUID: {uuid}", remedy)


def _unfit(view: ClusterView) -> Iterator[Seen]:
    for primary in view.in_order():
        for replica in view.replicas_of(primary.key) if is_primary(primary) else ():
            reasons = unfit_because(replica)
            if reasons:
                yield Seen(
                    replica.key, "; ".join(reasons), f"primacy plan {primary.key} shows what a failover would do"
                )


def _no_spare(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        state = instance.semi_sync
        wanted, clients = state.wait_for_replica_count, state.clients
        if not instance.reading.last_check_valid or state.source_status is not True or not wanted or clients != wanted:
            continue
        how_long = "" if state.timeout is None else f", up to {state.timeout.total_seconds():g} s each"
        yield Seen(
            instance.key,
            f"only as many replicas acknowledge as commits wait for ({wanted}): if one fails, commits wait{how_long}",
            "enable semi-synchronous replication on another replica",
        )


def _slow_timers(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        slow = [
            words for channel in instance.channels for words in (slow_heartbeat(channel), slow_retry(channel)) if words
        ]
        if slow:
            preflight = f"`primacy preflight {view.name}` has the statements"
            yield Seen(
                instance.key,
                "; ".join(slow),
                f"set the heartbeat period and the connection retry interval to 1 s; {preflight}",
            )


def _partial_partition(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        fed = view.feeds(instance.key) if instance.reading.has_failed and instance.reading.last_seen_time else ()
        if fed:
            description = f"it does not respond to this node, but these servers still receive from it: {names_of(fed)}"
            remedy = "check the network between this node and it; `primacy explain` on other nodes shows their findings"
            yield Seen(instance.key, description, remedy)


def _observers_disagree(view: ClusterView) -> Iterator[Seen]:
    for key, observers in sorted(view.context.disagreements.items()):
        description = "; ".join(f"{observer.node} finds {observer.code}" for observer in observers)
        remedy = "check the network between these nodes and it; until then, no node starts a recovery alone"
        yield Seen(key, description, remedy)


WEAKNESSES: Final[tuple[tuple[NoticeKind, Check], ...]] = (
    (NoticeKind.SEMI_SYNC_WITHOUT_SPARE, _no_spare),
    (NoticeKind.SEVERAL_WRITABLE, _several_writable),
    (NoticeKind.REPLICA_UNFIT, _unfit),
    (NoticeKind.SEEN_TWICE, _seen_twice),
    (NoticeKind.SLOW_TIMERS, _slow_timers),
    (NoticeKind.PARTIAL_PARTITION, _partial_partition),
    (NoticeKind.OBSERVERS_DISAGREE, _observers_disagree),
)


CHECKS = (*OUTAGES, *WEAKNESSES)


def check_cluster(
    cluster: Cluster,
    members: Sequence[Instance],
    context: ClusterContext,
    checks: Sequence[tuple[NoticeKind, Check]] = CHECKS,
) -> tuple[Notice, ...]:
    """Return the notices of a cluster, in the order of the table, then by endpoint."""
    view = ClusterView(cluster, members, context)
    return tuple(
        Notice(
            kind,
            cluster.cluster_id,
            seen.instance,
            seen.text,
            seen.remedy,
            seen.gtid_set,
            cluster_alias=cluster.alias,
            downtimed=_in_operator_downtime(view.instances.get(seen.instance), context.now),
        )
        for kind, check in checks
        for seen in check(view)
    )


def _in_operator_downtime(instance: Instance | None, now: datetime) -> bool:
    if instance is None or instance.downtime is None:
        return False
    return in_downtime(instance, now) and instance.downtime.by_operator


class Notices:
    """The notices of each cluster with their start times."""

    def __init__(self) -> None:
        self._by_cluster: dict[str, tuple[Notice, ...]] = {}
        self._by_instance: dict[InstanceKey, tuple[Notice, ...]] = {}
        self._ended: list[Notice] = []

    def ended(self) -> Sequence[Notice]:
        ended, self._ended = self._ended, []
        return ended

    def all(self) -> Iterable[Notice]:
        return (notice for notices in self._by_cluster.values() for notice in notices)

    def of(self, key: InstanceKey) -> tuple[Notice, ...]:
        return self._by_instance.get(key, ())

    def of_cluster(self, cluster_id: str) -> tuple[Notice, ...]:
        return self._by_cluster.get(cluster_id, ())

    def take(self, cluster_id: str, notices: Sequence[Notice], now: datetime) -> set[InstanceKey]:
        """Replace the notices of a cluster; return the instances for which a notice started or ended."""
        before = self._by_cluster.get(cluster_id, ())
        since = {_identity(notice): notice.detect_time for notice in before}
        dated = tuple(replace(notice, detect_time=since.get(_identity(notice), now)) for notice in notices)
        holding = {_identity(notice) for notice in dated}
        self._ended += [notice for notice in before if _identity(notice) not in holding]
        if dated:
            self._by_cluster[cluster_id] = dated
        elif before:
            del self._by_cluster[cluster_id]
        by_instance = _by_instance(dated)
        for key in {notice.instance for notice in before} - by_instance.keys():
            self._by_instance.pop(key, None)
        self._by_instance.update(by_instance)
        return {key for _, key, _, _ in {*map(_identity_with_marks, before)} ^ {*map(_identity_with_marks, dated)}}


def _identity(notice: Notice) -> tuple[NoticeKind, InstanceKey]:
    return notice.kind, notice.instance


def _identity_with_marks(notice: Notice) -> tuple[NoticeKind, InstanceKey, str, bool]:
    return notice.kind, notice.instance, notice.gtid_set, notice.downtimed


def _by_instance(notices: Iterable[Notice]) -> Mapping[InstanceKey, tuple[Notice, ...]]:
    by_instance: defaultdict[InstanceKey, list[Notice]] = defaultdict(list)
    for notice in notices:
        by_instance[notice.instance].append(notice)
    return {key: tuple(group) for key, group in by_instance.items()}


_MOVED_PERIODS: Final = 5


class Reviewer:
    """Keeps the notices of one topology up to date."""

    def __init__(self, view: TopologyView, registry: RegistryView, peers: PeerVerdicts, verdicts: Verdicts) -> None:
        """Create a reviewer without notices. It reads the parts of the analyst but does not change them."""
        self._view = view
        self._registry = registry
        self._peers = peers
        self._verdicts = verdicts
        self._recoveries: dict[str, dict[str, EndedRecovery]] = {}
        self._due: set[str] = set()
        self._moved: dict[str, None] = {}  # Clusters with new transactions since their last check.
        self.notices = Notices()

    def note(self, keys: Iterable[InstanceKey], clusters: Iterable[str] = ()) -> None:
        """Schedule a check of the clusters of these instances, and of these clusters."""
        instances = self._view.instances
        self._due.update(instances[key].cluster_id for key in keys if key in instances)
        self._due.update(clusters)

    def note_moved(self, keys: Iterable[InstanceKey]) -> None:
        """Schedule checks after new transactions, but only in clusters where servers may differ in transactions."""
        for key in keys:
            instance = self._view.instances.get(key)
            cluster_id = instance.cluster_id if instance is not None else ""
            if cluster_id in self._recoveries or any(notice.gtid_set for notice in self.notices.of_cluster(cluster_id)):
                self._moved[cluster_id] = None

    def take_recoveries(self, recoveries: Iterable[EndedRecovery]) -> None:
        for recovery in recoveries:
            self._recoveries.setdefault(recovery.cluster_id, {})[recovery.recovery_id] = recovery
            self._due.add(recovery.cluster_id)

    @property
    def due(self) -> int:
        return len(self._due)

    def note_doubts(self, judged: Mapping[InstanceKey, FindingKind]) -> None:
        """Schedule the checks of each second.

        These are the clusters in which any node has an actionable finding, because nodes may disagree, and a fifth of
        those with new transactions, the longest waiting first: most clusters of an old fleet have ended recoveries.
        """
        for cluster_id in list(islice(self._moved, -(-len(self._moved) // _MOVED_PERIODS))):
            del self._moved[cluster_id]
            self._due.add(cluster_id)
        doubted = {key for key, kind in judged.items() if kind.actionable} | set(self._peers.instances())
        self.note(doubted)

    def review(
        self, judged: Mapping[InstanceKey, FindingKind], limits: AnalysisLimits, now: datetime, most: int
    ) -> set[InstanceKey]:
        """Check the scheduled clusters; return the instances for which a notice started or ended.

        Args:
            judged: Findings of the decision table; healthy instances are left out.
            most: Stop after this many instances; the next call continues.
        """
        changed: set[InstanceKey] = set()
        looked_at = 0
        while self._due and looked_at < most:
            cluster_id = self._due.pop()
            looked_at += len(self._view.members(cluster_id))
            changed |= self.notices.take(cluster_id, self.check(cluster_id, judged, limits, now), now)
        return changed

    def check(
        self, cluster_id: str, judged: Mapping[InstanceKey, FindingKind], limits: AnalysisLimits, now: datetime
    ) -> tuple[Notice, ...]:
        """Return the current notices of a cluster; arguments as for `review`."""
        members = self._view.members(cluster_id)
        instances = [self._registry.on(self._view.instances[key], now) for key in members]
        watched = [
            instance
            for instance in instances
            if instance.maintenance is None and limits.ignoring(instance.key.host) is None
        ]
        context = ClusterContext(
            now,
            limits.lag,
            {key: judged[key] for key in members if key in judged},
            self._disagreements(members, judged, now),
            self._past_of(cluster_id),
        )
        cluster = self._view.clusters.get(cluster_id) or Cluster(cluster_id, cluster_id)
        shown = {instance.key for instance in watched}
        return tuple(notice for notice in check_cluster(cluster, instances, context) if notice.instance in shown)

    def _past_of(self, cluster_id: str) -> Sequence[EndedRecovery]:
        return sorted(self._recoveries.get(cluster_id, {}).values(), key=lambda recovery: recovery.close_time)

    def _disagreements(
        self, members: Sequence[InstanceKey], judged: Mapping[InstanceKey, FindingKind], now: datetime
    ) -> dict[InstanceKey, tuple[Observer, ...]]:
        """Return the verdicts of all nodes for those instances on which they disagree."""
        actionable = {key for key in members if key in judged and judged[key].actionable}
        actionable |= set(self._peers.instances()).intersection(members)
        held = {key: self._verdicts.since(key) for key in actionable}
        differing = {
            key: self._peers.differing(key, verdict[0], verdict[1], now)
            for key, verdict in held.items()
            if verdict is not None
        }
        return {key: observers for key, observers in differing.items() if observers}
