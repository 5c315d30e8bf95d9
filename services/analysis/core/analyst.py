"""Turns topology events into changes of findings. A state machine without I/O.

State: the topology, facts from earlier probes, and the current findings. Transitions: an event from discovery, or the
end of a downtime or timeout. Invariants: each instance has at most one finding; findings change only with
evidence from discovery (if discovery is silent, only the age of the evidence changes); `revision` grows with every
change; a full re-evaluation would produce the same findings.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import replace
from datetime import datetime

from primacy.analysis.v1.analysis_pb2 import ClusterConditions, LostDataCenter
from primacy.consensus.v1 import registry_pb2

from services.analysis.core.changelog import Changelog
from services.analysis.core.checks.catalogue import PROBLEMS
from services.analysis.core.checks.outages import lost_among
from services.analysis.core.description import Explanation, describe, is_pending, place_of
from services.analysis.core.evidence import WAIT, PeerVotes, witnesses_of
from services.analysis.core.instance_facts import circumstances_of, is_analysed, newest_evidence
from services.analysis.core.kinds import LOCKS, Notice, Severity, StructureWarning, consequence_of
from services.analysis.core.memory import Memory
from services.analysis.core.model import (
    AnalysisLimits,
    Finding,
    FindingChanges,
    InstanceMemory,
    PeerMessage,
    Reported,
    TopologyDelta,
    TopologyProgress,
    Votes,
)
from services.analysis.core.notices import Reviewer, reported_notices
from services.analysis.core.registry import (
    JournalChanges,
    RegistryView,
    limits_under,
    limits_with_durability,
    limits_with_policy,
)
from services.analysis.core.rules import judge, trace, warn
from services.analysis.core.suppressions import RuleResult, why_not_actionable, why_omitted, why_skipped
from services.analysis.core.view import ClusterContext, TopologyView
from services.shared.registry.items import FLEET, Registry, Scope
from services.shared.registry.observers import Observation, ObserverStanding
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import STALE_AFTER
from services.shared.topology.reading_update import renewed
from services.shared.topology.snapshot import Cluster, TopologySnapshot, clusters_named

type TopologyEvent = TopologySnapshot | TopologyDelta | TopologyProgress

# For these findings the binary log position is kept, so that a lock stays proven while the position does not move.


class Analyst:
    """Keeps the findings of one topology up to date."""

    def __init__(self, limits: AnalysisLimits, peers: PeerVotes | None = None) -> None:
        self._own_limits = self._limits = limits
        self._cluster_limits: dict[str, AnalysisLimits] = {}
        self._instance_policies: dict[InstanceKey, registry_pb2.Policy] = {}
        self._peers = peers or PeerVotes()
        self._registry_view = RegistryView()
        self.votes = Votes()
        """The vote of this node on each instance, for the other nodes."""
        self.setting_problems: tuple[str, ...] = ()
        """Problems of analysis settings in the registry."""
        self._view = TopologyView()
        self._memory = Memory()
        self.changelog = Changelog()
        """History of the findings."""
        self._findings: dict[InstanceKey, Finding] = {}
        self._reviewer = Reviewer(self._view, self._registry_view, self._peers, self.votes)
        self._downtime_ends: dict[InstanceKey, datetime] = {}
        self._timeout_ends: dict[InstanceKey, datetime] = {}
        self._wait_ends: dict[InstanceKey, datetime] = {}
        self.revision = 0
        self.synced = False
        """A snapshot was received: from now on, an instance without a finding is healthy, not unknown."""
        self.evidence_time: datetime | None = None
        """End of the newest probe of any instance that discovery reported; None if no probe has ended."""

    def take(self, event: TopologyEvent, now: datetime) -> FindingChanges | None:
        """Apply an event from discovery; return the changes of findings, or None."""
        clusters: Iterable[str] = ()
        match event:
            case TopologyProgress(staleness, updates):
                if staleness is not None:
                    self._note_evidence(now - staleness)
                if not updates:
                    return None
                known = self._view.instances
                changed = [renewed(known[update.key], update) for update in updates if update.key in known]
                touched = set(filter(self._is_troubled, self._view.renew(changed)))
                for instance in changed:
                    self._note(instance)
                self._reviewer.note_moved(instance.cluster_id for instance in changed)
                return self._judge(touched, now, review=False)
            case TopologySnapshot():
                clusters = self._view.clusters.keys() | event.clusters.keys()
                touched = self._view.replace(event)
                changed = list(event.instances.values())
                self.synced = True
            case TopologyDelta():
                clusters = event.removed_cluster_ids  # The members of a changed one are among `touched`.
                # Before the change, for the clusters that these instances leave.
                self._reviewer.note((*event.removed_instances, *(server.key for server in event.changed_instances)))
                touched = self._view.change(event)
                changed = list(event.changed_instances)
        for instance in changed:
            self._note(instance)
        self._reviewer.note((), clusters)
        return self._judge(touched, now)

    def tick(self, now: datetime) -> FindingChanges | None:
        """Evaluate the instances again whose downtime, timeout or waiting time has ended."""
        touched = self._within(self._registry_view.due(now))
        for ends in (self._downtime_ends, self._timeout_ends, self._wait_ends):
            for key in [key for key, end in ends.items() if end <= now]:
                del ends[key]
                touched.add(key)
                if key in self._view.instances:
                    touched.update(self._view.instances[key].sources)
        return self._judge(touched, now)

    def next_tick(self) -> datetime | None:
        """Return when `tick` must be called next; None if no finding depends on time."""
        boundary = self._registry_view.next_moment()
        ends = (self._downtime_ends, self._timeout_ends, self._wait_ends)
        moments = (moment for deadlines in ends for moment in deadlines.values())
        return min((*moments, *(() if boundary is None else (boundary,))), default=None)

    def alarms(self, now: datetime) -> list[Reported]:
        """Return the findings that are not pending, and that neither a downtime nor a backup explains."""
        due = (finding for finding in self.reported() if not is_pending(finding, now))
        return [finding for finding in due if not (finding.downtimed or self._reviewer.is_due_to_backup(finding))]

    def matured(self, since: datetime, now: datetime) -> FindingChanges | None:
        """Return the findings that have stopped being pending after `since`: watchers must receive them again."""
        held: Iterable[Reported] = (*self._findings.values(), *self._reviewer.notices.all())
        keys = {
            finding.instance
            for finding in held
            if is_pending(finding, max(since, finding.detect_time or since)) and not is_pending(finding, now)
        }
        self._reviewer.note(keys)
        return self._changes(keys)

    def take_registry(self, registry: Registry, now: datetime) -> FindingChanges | None:
        before = self._registry_view.registry
        if registry.policies != before.policies or registry.group_version != before.group_version:
            self._reviewer.note((), self._view.clusters)
        states = registry.durability.keys() | before.durability.keys()
        self._reviewer.note(
            (), [key for key in states if registry.durability.get(key) is not before.durability.get(key)]
        )
        touched = self._within(self._registry_view.take(registry, now))
        limits, self.setting_problems = limits_under(registry.settings, self._own_limits)
        if FLEET in registry.policies:
            limits = limits_with_policy(limits, registry.policies[FLEET])
        cluster_limits = {
            scope.cluster_id: overridden
            for scope, policy in registry.policies.items()
            if scope.cluster_id and (overridden := limits_with_policy(limits, policy)) != limits
        }
        instance_policies = {scope.instance: policy for scope, policy in registry.policies.items() if scope.instance}
        touched |= instance_policies.keys() | self._instance_policies.keys()
        self._instance_policies = instance_policies
        if registry.policies != before.policies:  # A durability decides how long these are waited for.
            touched |= {key for key, server in self._view.instances.items() if server.reading.first_missed_time}
        if (limits, cluster_limits) != (self._limits, self._cluster_limits):
            self._limits, self._cluster_limits = limits, cluster_limits
            touched = set(self._view.instances)
        return self._judge(touched, now)

    def set_peers(self, peers: Sequence[str], now: datetime) -> FindingChanges | None:
        """Apply a change of the other nodes, by endpoint; return the changes of findings on this node."""
        return self._judge_observed(self._findings, now) if self._peers.set_peers(peers) else None

    def take_peer_message(
        self, peer: str, message: PeerMessage, now: datetime, *, first: bool
    ) -> FindingChanges | None:
        """Apply the verdicts of another node (see `PeerVotes.take`); return the changes of findings on this node."""
        return self._judge_observed(self._peers.take(peer, message, now, first=first), now)

    def lose_peer(self, peer: str, now: datetime) -> FindingChanges | None:
        """Drop the verdicts of a node that no longer responds; return the changes of findings on this node."""
        return self._judge_observed(self._peers.lose(peer), now)

    def _judge_observed(self, touched: Iterable[InstanceKey], now: datetime) -> FindingChanges | None:
        return self._judge([key for key in touched if key in self._findings], now)

    def _within(self, scopes: Iterable[Scope]) -> set[InstanceKey]:
        """Return the instances in scopes, and their sources: the findings of these depend on replicas in downtime."""
        touched: set[InstanceKey] = set()
        for scope in scopes:
            members = self._view.members(scope.cluster_id) if scope.instance is None else (scope.instance,)
            for key in members:
                touched.add(key)
                if key in self._view.instances:
                    touched.update(self._view.instances[key].sources)
        return touched

    def take_over(self, memories: Iterable[InstanceMemory], now: datetime) -> FindingChanges | None:
        """Restore what another analyst remembered about instances."""
        touched = set()
        for memory in memories:
            touched.add(memory.instance)
            if memory.suspected_position is not None and memory.suspect_time is not None:
                self._memory.suspect_since(memory.instance, memory.suspected_position, memory.suspect_time)
            self._memory.note_pseudo_gtid(memory.instance, present=memory.pseudo_gtid)
        return self._judge(touched, now)

    def take_recoveries(self, changes: JournalChanges) -> None:
        self._reviewer.take_recoveries(changes)

    @property
    def clusters_due(self) -> int:
        return self._reviewer.due

    @property
    def check_count(self) -> int:
        """How often all checks of a cluster have run."""
        return self._reviewer.check_count

    def note_doubts(self) -> None:
        """Schedule a review of the clusters on which nodes may disagree."""
        self._reviewer.note_doubts(self._kinds())

    def note_time(self, now: datetime, *, connected: bool) -> None:
        """Schedule a review of the clusters whose conditions change with time; `connected`: to discovery."""
        stale = not connected or self.evidence_time is None or now - self.evidence_time > STALE_AFTER
        self._reviewer.note_time(now, stale=stale)

    def everything(self) -> FindingChanges:
        """Return all findings and conditions, as the first message of a stream."""
        return FindingChanges(self.revision, self.reported(), clusters=self._reviewer.conditions())

    def review(self, now: datetime, most: int = 200) -> FindingChanges | None:
        """Check clusters in which anything has changed; return the changes of findings.

        Args:
            most: Stop after this many instances, which takes a few milliseconds; the next call continues.
        """
        changed, clusters = self._reviewer.review(self._findings, self._limits, now, most)
        for notice in self._reviewer.notices.ended():
            self.changelog.note_ended(notice, now)
        return self._changes(changed, clusters)

    def _kinds(self) -> Mapping[InstanceKey, FindingKind]:
        return {
            key: finding.kind for key, finding in self._findings.items() if finding.kind is not FindingKind.NO_PROBLEM
        }

    def differences(self, now: datetime) -> tuple[InstanceKey, ...]:
        """Evaluate all instances again and return those whose stored finding is wrong, by endpoint; changes nothing.

        If the result is not empty, incremental evaluation has a bug. Call `tick` first.
        """
        keys = self._view.instances.keys() | self._findings.keys()
        return tuple(sorted(key for key in keys if self._find(key, now) != self._findings.get(key)))

    def findings(self) -> tuple[Finding, ...]:
        """Return the findings of the decision table, in list order."""
        return tuple(sorted(self._findings.values(), key=lambda finding: finding.place))

    def reported(self, cluster_ids: Iterable[str] | None = None) -> tuple[Reported, ...]:
        """Return all findings and notices, of all clusters or of some."""
        chosen = None if cluster_ids is None else frozenset(cluster_ids)
        held: Iterable[Reported] = (*self._findings.values(), *self._reviewer.notices.all())
        return tuple(
            sorted((finding for finding in held if chosen is None or finding.cluster_id in chosen), key=place_of)
        )

    def lost_centers(
        self, found_at: Iterable[InstanceKey]
    ) -> tuple[Collection[LostDataCenter], Mapping[InstanceKey, str]]:
        return lost_among(self._view, found_at)

    def fed_by(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        return self._view.fed_by(key)

    def healthy(self, now: datetime) -> tuple[Finding, ...]:
        """Return a finding without a problem for each healthy instance that is analysed, by endpoint."""
        findings = []
        for key in sorted(self._view.instances.keys() - self._findings.keys()):
            instance = self._view.instances[key]
            if not self._is_analysed(instance):
                continue
            result = self._apply_rules(instance, now)
            if result.clean and not any(why_omitted(result)):
                findings.append(self._render(instance, result, now))
        return tuple(findings)

    def notices(self, now: datetime, cluster_ids: Iterable[str] | None = None) -> tuple[Notice, ...]:
        """Return the current notices by cluster, in the order of checks."""
        chosen = sorted(self._view.clusters if cluster_ids is None else cluster_ids)
        views = (self._reviewer.view_of(cluster_id, self._findings, self._limits, now) for cluster_id in chosen)
        return tuple(notice for view in views for notice in reported_notices(view, self._limits))

    @property
    def clusters(self) -> Iterable[Cluster]:
        return self._view.clusters.values()

    def context_of(self, cluster_id: str, now: datetime) -> ClusterContext:
        """Return what is known about a cluster besides its readings, without the findings of the decision table."""
        return replace(self._reviewer.view_of(cluster_id, self._findings, self._limits, now).context, judged={})

    def rule_result(self, key: InstanceKey, now: datetime) -> RuleResult | None:
        """Return the rules' result for an instance, even if unreported; None if it is unknown or not analysed."""
        instance = self._view.instances.get(key)
        if instance is None or not self._is_analysed(instance):
            return None
        return self._apply_rules(instance, now)

    def clusters_named(self, name: str) -> tuple[str, ...]:
        """Return the ids of the clusters with this id or exact alias."""
        return clusters_named(name, self._view.clusters, self._view.instances)

    def analysed_members(self, cluster_id: str) -> tuple[InstanceKey, ...]:
        """Return the instances of a cluster that are analysed or have a finding, by endpoint."""
        noticed = {notice.instance for notice in self._reviewer.notices.of_cluster(cluster_id)}
        members = self._view.members(cluster_id)
        return tuple(key for key in members if key in noticed or self._is_analysed(self._view.instances[key]))

    def explain(self, key: InstanceKey, now: datetime) -> Explanation | None:
        """Return the result of every rule for an instance, and its finding; None if the instance is unknown."""
        key = self._view.known_as(key)
        instance = self._view.instances.get(key)
        if instance is None:
            return None
        result = self._apply_rules(instance, now)
        finding = self._findings.get(key) or self._render(instance, result, now)
        replicas = self._view.direct_replicas(key)
        witnesses = witnesses_of(instance, replicas, self._memory, self._limits, now)
        subject = self._registry_view.on(instance, now)
        notices, domain = self._reviewer.notices.of(key), self._view.domain(instance.cluster_id)
        explanation = Explanation(finding, subject, witnesses, notices=notices, cluster_domain=domain)
        if not self._is_analysed(instance):
            return explanation
        seen = result.instance_facts
        return replace(
            explanation,
            rules=trace(seen),
            suppressions=(*why_omitted(result), *why_skipped(result), *why_not_actionable(result)),
            seen=seen,
            downtime_remaining=subject.downtime.end_time - now if seen.downtimed and subject.downtime else None,
        )

    def _note(self, instance: Instance) -> None:
        self._memory.note(instance)
        if instance.downtime is not None:
            self._downtime_ends[instance.key] = instance.downtime.end_time
        else:
            self._downtime_ends.pop(instance.key, None)
        if instance.reading.last_checked_time is not None:
            self._note_evidence(instance.reading.last_checked_time)

    def _note_evidence(self, time: datetime) -> None:
        if self.evidence_time is None or time > self.evidence_time:
            self.evidence_time = time

    def _is_troubled(self, key: InstanceKey) -> bool:
        """Return whether an instance has failed or has a problem. Only then can times and positions change its result.

        Whether replicas still receive, and whether a position stands still, matters only for a server that has failed
        or may be locked.
        """
        finding, instance = self._findings.get(key), self._view.instances.get(key)
        has_problem = finding is not None and finding.kind is not FindingKind.NO_PROBLEM
        return has_problem or (instance is not None and instance.reading.has_failed)

    def _is_analysed(self, instance: Instance) -> bool:
        return is_analysed(instance, self._view.replica_count(instance.key), self._limits)

    def _apply_rules(self, instance: Instance, now: datetime) -> RuleResult:
        replicas = [self._registry_view.on(replica, now) for replica in self._view.direct_replicas(instance.key)]
        subject = self._registry_view.on(instance, now)
        replaced = self._view.is_replaced(instance)
        limits = self._cluster_limits.get(instance.cluster_id, self._limits)
        if policy := self._instance_policies.get(instance.key):
            limits = limits_with_policy(limits, policy)
        if instance.reading.first_missed_time is not None:
            limits = limits_with_durability(limits, self._registry_view.registry, subject, replicas)
        is_closed = self._view.is_closed(instance.cluster_id)
        instance_facts = circumstances_of(
            subject, replicas, self._memory, limits, now, replaced=replaced, writes_closed=is_closed
        )
        warnings = warn(instance_facts)
        if replaced:  # It should be read-only.
            warnings = tuple(warning for warning in warnings if warning is not StructureWarning.READ_ONLY_PRIMARY)
        return RuleResult(instance_facts, judge(instance_facts), warnings)

    def _judge(self, touched: Iterable[InstanceKey], now: datetime, *, review: bool = True) -> FindingChanges | None:
        """Evaluate instances again; `review`: also schedule a review of their clusters."""
        touched = sorted(touched)
        if review:
            self._reviewer.note(touched)
        changed: set[InstanceKey] = set()
        for key in touched:
            before = self._findings.get(key)
            after = self._find(key, now, learn=True)
            if after is None and before is not None:
                del self._findings[key]
                self._wait_ends.pop(key, None)
                changed.add(key)
            elif after is not None and after != before:
                self._findings[key] = after
                self._note_wait(after)
                changed.add(key)
        self._reviewer.note_urgent(changed)
        return self._changes(changed)

    def _changes(
        self, keys: Collection[InstanceKey], clusters: Sequence[ClusterConditions] = ()
    ) -> FindingChanges | None:
        """Return all findings and notices of the instances for which any of them changed."""
        if not keys and not clusters:
            return None
        self.revision += 1
        findings = {key: self._findings_of(key) for key in keys}
        changed = sorted((finding for held in findings.values() for finding in held), key=place_of)
        return FindingChanges(
            self.revision, tuple(changed), tuple(sorted(key for key in keys if not findings[key])), tuple(clusters)
        )

    def _findings_of(self, key: InstanceKey) -> tuple[Reported, ...]:
        finding = self._findings.get(key)
        return (*(() if finding is None else (finding,)), *self._reviewer.notices.of(key))

    def _note_wait(self, finding: Finding) -> None:
        if finding.observation.waiting and finding.detect_time is not None:
            self._wait_ends[finding.instance] = finding.detect_time + WAIT
        else:
            self._wait_ends.pop(finding.instance, None)

    def _find(self, key: InstanceKey, now: datetime, *, learn: bool = False) -> Finding | None:
        """Return the current finding of an instance; `learn`: also update the remembered binary log positions."""
        instance = self._view.instances.get(key)
        if instance is None:
            if learn:
                self._forget(key)
            return None
        if not self._is_analysed(instance):
            if learn:
                self._memory.clear_position(key)
                self.votes.drop(key)
            return None
        result = self._apply_rules(instance, now)
        if learn:
            self._remember(instance, result)
            self.votes.note(key, result.kind, now)
            self.changelog.note(result, instance.cluster_id, now)
        if result.clean or any(why_omitted(result)):
            return None
        return self._render(instance, result, now)

    def _forget(self, key: InstanceKey) -> None:
        self._memory.forget(key)
        self.changelog.forget(key)
        self.votes.drop(key)
        self._downtime_ends.pop(key, None)
        self._timeout_ends.pop(key, None)

    def _remember(self, instance: Instance, result: RuleResult) -> None:
        if next_time := result.instance_facts.timeout.next_time:
            self._timeout_ends[instance.key] = next_time
        if result.kind in LOCKS:
            self._memory.suspect_position(instance)
        else:
            self._memory.clear_position(instance.key)

    def _render(self, instance: Instance, result: RuleResult, now: datetime) -> Finding:
        kind, seen = result.kind, result.instance_facts
        before = self._findings.get(instance.key)
        replicas = self._view.direct_replicas(instance.key)
        recent = self.changelog.recent(instance.key, now)
        if before is not None and before.kind is kind:
            detect_time, evidence_time, recent = before.detect_time, before.evidence_time, before.recent_changes
        elif kind is FindingKind.NO_PROBLEM:
            detect_time, evidence_time = None, newest_evidence(instance, replicas)
        else:
            detect_time, evidence_time = now, newest_evidence(instance, replicas)
        may_test = kind.unreachable and seen.read_before and not self._peers.any_reaches(instance.key)
        skipped = {suppression.name for suppression in why_skipped(result)}
        refusals = {suppression.name for suppression in why_not_actionable(result)}
        return Finding(
            instance=instance.key,
            kind=kind,
            cluster_id=instance.cluster_id,
            cluster_alias=self._view.alias(instance.cluster_id),
            server_uuid=instance.server_uuid,
            description=describe(kind, result.warnings, seen),
            warnings=result.warnings,
            instance_type=seen.instance_type,
            primary=seen.primary,
            cluster_primary=self._view.primary_of(instance.cluster_id) == instance.key,
            actionable=consequence_of(kind).actionable and not refusals,
            downtimed="downtime" in skipped,
            replicas_downtimed="replicas_downtime" in skipped,
            connection_test_time=seen.timeout.test_time if may_test else None,
            last_contact_time=None if seen.counts.replicating else seen.timeout.alive_time,
            conclusive=seen.timeout.is_conclusive,
            sources=seen.sources,
            counts=seen.counts,
            replicas=tuple(replica.key for replica in replicas),
            detect_time=detect_time,
            evidence_time=evidence_time,
            severity=min(PROBLEMS[kind].severity, Severity.WARNING if seen.replaced else Severity.CRITICAL),
            replaced=seen.replaced,
            may_still_run=seen.may_still_run,
            rejection=seen.rejection,
            recent_changes=recent,
            observation=self._observe(instance.key, kind, detect_time, now),
        )

    def _observe(self, key: InstanceKey, kind: FindingKind, since: datetime | None, now: datetime) -> Observation:
        if not consequence_of(kind).actionable:
            return Observation()
        observers = self._peers.observers_of(key, kind, since)
        all_agree = all(observer.standing is ObserverStanding.AGREES for observer in observers)
        return Observation(observers, waiting=not all_agree and since is not None and now < since + WAIT)
