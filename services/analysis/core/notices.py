"""The notices and conditions of all clusters, with their start times and changes. No I/O.

A cluster is checked when one of its servers, a registry entry, a recovery or the cluster itself has changed, while
nodes may disagree about it, and in turn when it has new readings. The text of a notice may differ at each check, such
as the current lag. Only its start and its end count as changes.

New readings of a cluster whose conditions are all true nearly always prove what the last ones did. Then only their
positions are compared, and the other checks do not run.
"""

import re
from collections import OrderedDict, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import replace
from datetime import datetime
from typing import Final

from primacy.analysis.v1.analysis_pb2 import ClusterConditions

from services.analysis.core.checks.catalogue import PROBLEMS
from services.analysis.core.conditions import Conditions
from services.analysis.core.evidence import PeerVotes
from services.analysis.core.kinds import NOTICES, Notice, consequence_of
from services.analysis.core.model import AnalysisLimits, Finding, Reported, Votes
from services.analysis.core.progress import Progress, advance
from services.analysis.core.registry import EndedRecovery, JournalChanges, RegistryView
from services.analysis.core.replica import in_downtime
from services.analysis.core.view import ClusterContext, ClusterView, TopologyView
from services.shared.registry.observers import Observer
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster

_DURATION: Final = re.compile(r"\b[\d.]{1,20} (?:ms|s|min|h)\b")
_CHECKS: Final = tuple((kind, PROBLEMS[kind].check) for kind in NOTICES)
_OF_POSITIONS: Final = (FindingKind.REPLICA_BROKEN, FindingKind.REPLICA_LAGS, FindingKind.ERRANT_TRANSACTIONS)
"""The notices that can begin through new positions alone, while all conditions are true."""


def check_cluster(view: ClusterView) -> tuple[Notice, ...]:
    """Return the notices of a cluster, in the order of the table, then by endpoint."""
    cluster, context = view.cluster, view.context
    return tuple(
        Notice(
            kind,
            cluster.cluster_id,
            seen.instance,
            seen.text,
            seen.advice,
            seen.gtid_set,
            seen.channel,
            cluster_alias=cluster.alias,
            downtimed=_is_in_downtime(view.instances.get(seen.instance), context.now),
        )
        for kind, check in _CHECKS
        for seen in check(view)
    )


def reported_notices(view: ClusterView, limits: AnalysisLimits) -> list[Notice]:
    """Return the notices of a cluster, except those about servers that are ignored."""
    hidden = {server.key for server in view.in_order() if limits.ignoring(server.key)}
    return [notice for notice in check_cluster(view) if notice.instance not in hidden] if view.instances else []


def _outcome_of_readings(view: ClusterView) -> object:
    """Return all that times and positions contribute to the checks of a cluster whose conditions are true."""
    return (
        [server.responds for server in view.in_order()],
        {key: progress.outcome for key, progress in view.context.progress.items()},
        [seen for kind in _OF_POSITIONS for seen in PROBLEMS[kind].check(view)],
        view.context.disagreements,
    )


def _is_in_downtime(instance: Instance | None, now: datetime) -> bool:
    return instance is not None and in_downtime(instance, now)


def _acceptance(instance: Instance, limits: AnalysisLimits, now: datetime) -> str:
    """Return how an operator has accepted the problems of a server; empty = not at all."""
    if instance.downtime is not None and _is_in_downtime(instance, now):
        return f"{instance.key} is in downtime: {instance.downtime.reason}"
    pattern = limits.ignoring(instance.key)
    return "" if pattern is None else f"{instance.key} is ignored by the filter {pattern!r}"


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
        """Replace the notices of a cluster; return the instances for which a notice started, changed or ended."""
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
        differing = {*before} ^ {*dated}
        for key in {notice.instance for notice in differing}:
            # A server that has moved may already have notices in its new cluster.
            elsewhere = [notice for notice in self._by_instance.pop(key, ()) if notice.cluster_id != cluster_id]
            if held := (*elsewhere, *by_instance.get(key, ())):
                self._by_instance[key] = held
        old, new = ({*map(_without_durations, differing.intersection(side))} for side in (before, dated))
        return {notice.instance for notice in old ^ new}


def _identity(notice: Notice) -> tuple[FindingKind, InstanceKey]:
    return notice.kind, notice.instance


def _without_durations(notice: Notice) -> Notice:
    """Return what watchers must receive again if it changes. A lag changes with every probe, and would fill the log."""
    return replace(notice, seen=_DURATION.sub("", notice.seen))


def _by_instance(notices: Iterable[Notice]) -> Mapping[InstanceKey, tuple[Notice, ...]]:
    by_instance: defaultdict[InstanceKey, list[Notice]] = defaultdict(list)
    for notice in notices:
        by_instance[notice.instance].append(notice)
    return {key: tuple(group) for key, group in by_instance.items()}


_MOVED_PER_SECOND: Final = 100
"""Servers whose new positions are compared each second."""


class Reviewer:
    """Keeps the notices and conditions of one topology up to date.

    Attributes:
        check_count: How often all checks of a cluster have run.
    """

    def __init__(self, view: TopologyView, registry: RegistryView, peers: PeerVotes, votes: Votes) -> None:
        """Create a reviewer without notices. It reads the parts of the analyst but does not change them."""
        self._view = view
        self._registry = registry
        self._peers = peers
        self._votes = votes
        self._recoveries: dict[str, dict[str, EndedRecovery]] = {}
        self._due: OrderedDict[str, bool] = OrderedDict()  # Whether more than times and positions has changed.
        self._moved: dict[str, None] = {}  # Clusters with new readings since their last check.
        self._outcomes: dict[str, object] = {}
        """For clusters in which only readings are new: their outcome at the last check."""
        self._progress: dict[str, dict[InstanceKey, Progress]] = {}
        self._conditions: defaultdict[str, Conditions] = defaultdict(Conditions)
        self._stale = False
        self.notices = Notices()
        self.check_count = 0

    def note(self, keys: Iterable[InstanceKey], clusters: Iterable[str] = ()) -> None:
        """Schedule a check of the clusters of these instances, and of these clusters."""
        instances = self._view.instances
        self._due.update((instances[key].cluster_id, True) for key in sorted(keys) if key in instances)
        self._due.update(dict.fromkeys(sorted(clusters), True))

    def note_urgent(self, keys: Collection[InstanceKey]) -> None:
        """Schedule a check of the clusters of these instances before all others."""
        self.note(keys)
        for instance in filter(None, map(self._view.instances.get, sorted(keys))):
            self._due.move_to_end(instance.cluster_id, last=False)

    def note_moved(self, cluster_ids: Iterable[str]) -> None:
        """Schedule checks after readings in which only times and positions are new."""
        self._moved.update(dict.fromkeys(cluster_ids))

    def note_time(self, now: datetime, *, stale: bool) -> None:
        """Schedule the checks of clusters whose conditions change with time; `stale`: discovery is silent."""
        self._due.update(
            (cluster_id, True)
            for cluster_id, conditions in self._conditions.items()
            if stale is not self._stale or (conditions.alarm_time is not None and conditions.alarm_time <= now)
        )
        self._stale = stale

    def conditions(self) -> tuple[ClusterConditions, ...]:
        return tuple(
            ClusterConditions(cluster_id=cluster_id, conditions=conditions.current)
            for cluster_id, conditions in self._conditions.items()
        )

    def is_due_to_backup(self, finding: Reported) -> bool:
        conditions = self._conditions.get(finding.cluster_id)
        return conditions is not None and conditions.is_due_to_backup(finding)

    def take_recoveries(self, changes: JournalChanges) -> None:
        for recovery_id in changes.removed_ids:
            for cluster_id, recoveries in self._recoveries.items():
                if recoveries.pop(recovery_id, None) is not None:
                    self._due[cluster_id] = True
        for recovery in changes.ended:
            self._recoveries.setdefault(recovery.cluster_id, {})[recovery.recovery_id] = recovery
            self._due[recovery.cluster_id] = True

    @property
    def due(self) -> int:
        return len(self._due)

    def note_doubts(self, judged: Mapping[InstanceKey, FindingKind]) -> None:
        """Schedule the checks of each second.

        These are the clusters in which any node has an actionable finding, because nodes may disagree, and some of
        those with new readings, the longest waiting first.
        """
        remaining = _MOVED_PER_SECOND
        while self._moved and remaining > 0:
            cluster_id = next(iter(self._moved))
            remaining -= len(self._view.members(cluster_id))
            del self._moved[cluster_id]
            self._due.setdefault(cluster_id, False)
        doubted = {key for key, kind in judged.items() if consequence_of(kind).actionable} | set(
            self._peers.instances()
        )
        self.note(doubted)

    def review(
        self, findings: Mapping[InstanceKey, Finding], limits: AnalysisLimits, now: datetime, most: int
    ) -> tuple[set[InstanceKey], list[ClusterConditions]]:
        """Check the scheduled clusters; return the instances at which a notice started or ended, and new conditions.

        Args:
            findings: Those of the decision table.
            most: Stop after this many instances; the next call continues.
        """
        changed: set[InstanceKey] = set()
        clusters = []
        while self._due and most > 0:
            cluster_id, has_changed = self._due.popitem(last=False)
            view = self.view_of(cluster_id, findings, limits, now)
            most -= len(view.instances)
            if has_changed or not view.instances:
                self._outcomes.pop(cluster_id, None)
            elif self._proves_the_same(cluster_id, view):
                continue
            self.check_count += 1
            changed |= self.notices.take(cluster_id, reported_notices(view, limits), now)
            if not view.instances:
                del self._progress[cluster_id]
                if self._conditions.pop(cluster_id, None) is not None:
                    clusters.append(ClusterConditions(cluster_id=cluster_id))
                continue
            reported: list[Reported] = [findings[key] for key in view.context.judged]
            reported += self.notices.of_cluster(cluster_id)
            accepted = {server.key: how for server in view.in_order() if (how := _acceptance(server, limits, now))}
            conditions = self._conditions[cluster_id]
            if conditions.update(view, reported, accepted, stale=self._stale):
                clusters.append(ClusterConditions(cluster_id=cluster_id, conditions=conditions.current))
        return changed, clusters

    def _proves_the_same(self, cluster_id: str, view: ClusterView) -> bool:
        """Record the outcome of new readings; return whether the last check of their cluster still stands."""
        before = self._outcomes.pop(cluster_id, None)
        if cluster_id not in self._conditions or not self._conditions[cluster_id].are_true:
            return False
        outcome = self._outcomes[cluster_id] = _outcome_of_readings(view)
        return outcome == before

    def view_of(
        self, cluster_id: str, findings: Mapping[InstanceKey, Finding], limits: AnalysisLimits, now: datetime
    ) -> ClusterView:
        """Return a cluster as input of the checks, after comparing its newest positions."""
        members = self._view.members(cluster_id)
        instances = [self._registry.on(self._view.instances[key], now) for key in members]
        kinds = ((key, findings[key].kind) for key in members if key in findings)
        judged = {key: kind for key, kind in kinds if kind is not FindingKind.NO_PROBLEM}
        progress: dict[InstanceKey, Progress] = {}
        registry = self._registry.registry
        context = ClusterContext(
            now,
            limits.lag,
            judged,
            self._disagreements(members, judged, now),
            self._past_of(cluster_id),
            progress,
            self._view.guests(cluster_id),
            self._registry.durability(cluster_id),
            registry.durability[cluster_id].wait_count if cluster_id in registry.durability else 0,
            self._registry.may_degrade(cluster_id),
            self._registry.log_retention(cluster_id),
            self._registry.why_released(cluster_id),
        )
        view = ClusterView(self._view.clusters.get(cluster_id) or Cluster(cluster_id, cluster_id), instances, context)
        progress |= advance(self._progress.get(cluster_id, {}), instances, view.reference, self._view.at, limits.lag)
        self._progress[cluster_id] = progress
        return view

    def _past_of(self, cluster_id: str) -> Sequence[EndedRecovery]:
        return sorted(self._recoveries.get(cluster_id, {}).values(), key=lambda recovery: recovery.close_time)

    def _disagreements(
        self, members: Sequence[InstanceKey], judged: Mapping[InstanceKey, FindingKind], now: datetime
    ) -> dict[InstanceKey, tuple[Observer, ...]]:
        """Return the votes of all nodes for those instances on which they disagree."""
        actionable = {key for key in members if key in judged and consequence_of(judged[key]).actionable}
        actionable |= self._peers.actionable_among(members)
        held = {key: self._votes.since(key) for key in sorted(actionable)}
        differing = {
            key: self._peers.differing(key, vote[0], vote[1], now) for key, vote in held.items() if vote is not None
        }
        return {key: observers for key, observers in differing.items() if observers}
