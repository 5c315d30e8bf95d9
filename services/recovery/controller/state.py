"""The current state as this node knows it: topology, findings, recoveries, primaries, the leader. No I/O.

Each part is updated by one stream; a part without any data yet is unknown, and no decision is based on it.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import chain
from typing import Final

from primacy.analysis.v1.analysis_pb2 import ClusterConditions, Condition

from services.recovery.controller.healthy_time import shows_problem
from services.recovery.controller.journal_copy import JournalCopy
from services.recovery.controller.semi_sync_history import SemiSyncHistory
from services.recovery.controller.stored_times import (
    with_stable_cluster_times,
    with_stable_journal_times,
    with_stable_registry_times,
)
from services.recovery.core.model.binary_logs import LogUsage
from services.recovery.core.model.cluster.commit_stalls import CommitStalls
from services.recovery.core.model.cluster.errant import ErrantContent
from services.recovery.core.model.cluster.starts import Start
from services.recovery.core.model.finding import ConsensusLeader, Finding
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.servers.option_files import OptionFile
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.safety.other_groups import OtherGroup
from services.shared.group.record import Pause
from services.shared.registry.items import DISCOVERING_POOL, Registry, Scope, holds_at
from services.shared.runtime.clock import boottime_ns, utc_now
from services.shared.runtime.errors import AmbiguousCluster, ClusterUnknown, InvalidField
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, is_endpoint
from services.shared.topology.reading_update import ReadingUpdate, renewed
from services.shared.topology.role import Role
from services.shared.topology.snapshot import Cluster, SnapshotChanges, TopologySnapshot, clusters_named
from services.shared.topology.value import altered

_EVER: Final = datetime.max.replace(tzinfo=UTC)
_FAILOVER: Final = timedelta(seconds=2)
"""For how long after a failure or the start of a recovery background work yields; most failovers end sooner."""
_UNCONFIRMED: Final = (FindingKind.UNREACHABLE_PRIMARY, FindingKind.UNREACHABLE_CO_PRIMARY)
"""The problems that are reported for an unreachable primary until its replicas confirm that it is dead."""
_WHOLE: Final = ""
"""The pseudo cluster ID under which changes that affect all clusters are counted."""


def is_primary_failure(finding: Finding) -> bool:
    """Return whether a finding calls for a promotion, or will once it is confirmed."""
    return finding.kind in _UNCONFIRMED or (finding.recovery is not None and finding.recovery.counts_as_promotion)


@dataclass
class NodeState:
    """This node's copy of the newest data from the discovery, analysis and consensus services.

    Attributes:
        registry: The registry: downtimes, policies and settings; a new object after every change.
        publications: Incremented whenever the directory of primaries changes.
        changed_times: When each server was last changed by a recovery, was marked as being promoted, or had the primary
            of its cluster change.
        recovery_events: How often a recovery has begun or ended since this process started, by cluster.
        renewals: How many readings have had only new times and positions, by cluster.
        unrecorded: The back-offs of servers that are in no record; they end with this process.
        conditions: What analysis reports about each cluster, by ID.
        problem_times: Until when these conditions last showed a problem, or were not known.
        synced: Names of the parts that were received at least once.
    """

    leadership: ConsensusLeader = field(default_factory=ConsensusLeader)
    findings: dict[InstanceKey, Finding] = field(default_factory=dict)
    journal: JournalCopy = field(default_factory=JournalCopy)
    primaries: dict[str, ClusterRecord] = field(default_factory=dict)
    restored: dict[str, ClusterRecord] = field(default_factory=dict)
    """By cluster ID, the record from a restored backup of primacy's state, until its primary is published again."""
    registry: Registry = field(default_factory=Registry)
    conditions: dict[str, Sequence[Condition]] = field(default_factory=dict)
    errant_contents: dict[tuple[str, str], ErrantContent] = field(default_factory=dict)
    """Whether errant transactions change data, by server UUID and errant GTID set."""
    option_files: dict[InstanceKey, OptionFile] = field(default_factory=dict)
    """By server, the option file that its connected agent keeps for primacy; each change raises the version."""
    option_files_version: int = 0
    writable_starts: dict[InstanceKey, str] = field(default_factory=dict)
    """By server, why its agent has last expected a writable start, or "". It stays when the agent disconnects."""
    log_usage: dict[InstanceKey, LogUsage] = field(default_factory=dict)
    """The binary logs of the servers that have a low disk or a policy for them."""
    store_id: str | None = None
    """The UUID of this node's consensus store; empty until the group has recorded it, None until that was asked."""
    store_ids: frozenset[str] = frozenset()
    """Those of all members, also of members that were removed since this process started. Any thread may read it."""
    other_groups: dict[str, OtherGroup] = field(default_factory=dict)
    """By cluster ID, the other primacy group that acts on it. Only the leader looks for them."""
    settled_ids: frozenset[str] | None = None
    """The clusters that were known when a fleet file began to discover others; None = none is doing that."""
    searched_clusters: set[str] | None = None
    """The clusters in which this leader has looked for another group; None = this node never looks."""
    starts: dict[InstanceKey, Start] = field(default_factory=dict)
    """By MariaDB server, the last start that this node has observed."""
    problem_times: dict[str, datetime] = field(default_factory=dict)
    journal_index: int = 0
    directory_index: int = 0
    """The log indexes up to which `journal` and `primaries` are complete. A leader may know of later writes too."""
    publications: int = 0
    judgements: int = 0
    changed_times: dict[InstanceKey, datetime] = field(default_factory=dict)
    commit_stalls: dict[InstanceKey, CommitStalls] = field(default_factory=dict)
    """By strict primary, what this node has seen of its commits as the leader."""
    recovery_events: Counter[str] = field(default_factory=Counter)
    renewals: Counter[str] = field(default_factory=Counter)
    unrecorded: dict[InstanceKey, MemberRecord] = field(default_factory=dict)
    rebuild_calls: dict[InstanceKey, asyncio.Future[StepResult]] = field(default_factory=dict)
    """By server, the call of a remote `rebuild` hook that runs, or whose rebuild was cancelled."""
    synced: set[str] = field(default_factory=set)
    on_begin: Callable[[JournalRecord], None] = lambda _: None
    on_end: Callable[[JournalRecord], None] = lambda _: None
    on_trouble: Callable[[str], None] = lambda _: None
    """Called with the ID of a cluster in which a server has just failed, or commits have begun to lack a replica."""
    _versions: Counter[str] = field(default_factory=Counter, repr=False)
    _repeated_failures: Counter[str] = field(default_factory=Counter, repr=False)
    _gate_times: dict[str, datetime] = field(default_factory=dict, repr=False)
    _cluster_ids: dict[str, str] = field(default_factory=dict, repr=False)
    _with_subclusters: dict[str, None] = field(default_factory=dict, repr=False)
    _newest_reading_ns: int | None = field(default=None, repr=False)
    _time: datetime = field(default=_EVER, repr=False)
    _topology: SnapshotChanges = field(default_factory=SnapshotChanges, repr=False)
    _topology_lock: threading.Lock = field(default_factory=threading.Lock, repr=False)
    """Reading the snapshot applies and forgets the collected changes, so none may arrive meanwhile."""

    def __post_init__(self) -> None:
        self.semi_sync = SemiSyncHistory(self._topology.instance, lambda cluster_id: self.on_trouble(cluster_id))

    @property
    def snapshot(self) -> TopologySnapshot:
        """The current topology. Unlike the rest of the state, it may be read in any thread."""
        with self._topology_lock:
            return self._topology.snapshot

    @property
    def ready(self) -> bool:
        """Whether all data that decisions need was received at least once."""
        return {"topology", "findings", "records", "primaries", "registry"} <= self.synced

    @property
    def ready_in_part(self) -> bool:
        """Whether this node has enough data to run recoveries in the clusters that it has received so far.

        After a start, discovery sends each cluster as soon as it has been probed, before the whole fleet is known.
        """
        return self.ready or {"some clusters", "findings", "records", "primaries", "registry"} <= self.synced

    def is_ready_for(self, cluster_id: str) -> bool:
        """Return whether all data that the decision about a cluster needs was received at least once."""
        return self.ready or (self.ready_in_part and cluster_id in self.snapshot.clusters)

    @property
    def staleness(self) -> timedelta | None:
        """The age of the newest probe result that the analysis service has; None = not known.

        The age keeps growing between that service's messages, so that stale data is recognized right after a hang of
        this process, before any stream has timed out.
        """
        if self._newest_reading_ns is None:
            return None
        return timedelta(microseconds=(boottime_ns() - self._newest_reading_ns) / 1000)

    def note_staleness(self, staleness: timedelta | None) -> None:
        """Record the age of the newest reading, as analysis has just reported it."""
        self._newest_reading_ns = None if staleness is None else boottime_ns() - int(staleness.total_seconds() * 1e9)

    def holder_of_our_store(self) -> InstanceKey | None:
        """Return the managed MySQL server in which this node stores its Raft data; None if there is none.

        If there is one, this node must not lead: to fail over that server, it would have to write to that same server.
        """
        uuid = self.leadership.store_server_uuid
        return min(self.snapshot.find_by_uuid(uuid), default=None) if uuid else None

    def note_option_file(self, server: InstanceKey, file: OptionFile | None) -> None:
        """Keep what an agent reports about the option file of a server; None: it has none, or has disconnected."""
        if file == self.option_files.get(server):
            return
        self.option_files_version += 1
        if file is None:
            del self.option_files[server]
        else:
            self.option_files[server] = file
            self._note_changed([Scope(instance=server)])  # The record keeps whether the next start is read-only.

    def note_writable_start(self, server: InstanceKey, cause: str) -> None:
        """Keep why an agent expects a writable start of its server; "" if it does not."""
        if cause != self.writable_starts.get(server, ""):
            self.writable_starts[server] = cause
            self._note_changed([Scope(instance=server)])

    def note_other_group(self, cluster_id: str, other: OtherGroup | None) -> None:
        """Keep which other group acts on a cluster; None: none does."""
        if other is None:
            del self.other_groups[cluster_id]
        else:
            self.other_groups[cluster_id] = other
        self._note_gates([Scope(cluster_id)])

    def awaits_policy(self, cluster_id: str) -> bool:
        """Return whether a fleet file may be adding a cluster with its policy, so that it must only be observed."""
        return self.settled_ids is not None and bool(cluster_id) and cluster_id not in self.settled_ids

    def _note_discovering(self, *, is_discovering: bool) -> None:
        if not is_discovering:
            self._note_gates([Scope(key) for key in self.snapshot.clusters if self.awaits_policy(key)])
            self.settled_ids = None
        elif self.settled_ids is None and self.ready:  # A node that is starting would take every cluster for a new one.
            self.settled_ids = frozenset({*self.snapshot.clusters, *self.primaries})

    def note_start(self, server: InstanceKey, start: Start) -> None:
        """Keep how a MariaDB server has started, because any later `SET` hides that."""
        if start != self.starts.get(server):
            self.starts[server] = start
            self._note_changed([Scope(instance=server)])

    def has_shared_backend(self, cluster_id: str) -> bool:
        """Return whether a server of this cluster is the shared backend of the consensus group."""
        if not (uuid := self.leadership.backend_server_uuid):
            return False
        snapshot = self.snapshot
        return any(snapshot.instances[key].cluster_id == cluster_id for key in snapshot.find_by_uuid(uuid))

    def version_of(self, cluster_id: str) -> tuple[int, int]:
        """Return a counter pair that changes whenever cached plans for a cluster become invalid.

        It covers changes of the servers, the cluster's record and operators' settings, and the start and end of
        recoveries. A probe that only advances times and replication positions does not change it.
        """
        return self._versions[_WHOLE], self._versions[cluster_id]

    def shape_version_of(self, cluster_id: str) -> tuple[int, int]:
        """Return a version of a cluster's state that ignores times, positions and repeated identical probe failures.

        The health report does not depend on these, and a server that is down fails one probe each second.
        """
        return self._versions[_WHOLE], self._versions[cluster_id] - self._repeated_failures[cluster_id]

    def note_time(self, now: datetime) -> None:
        """Invalidate the cached decisions of clusters in which a downtime or a pause has begun or ended by `now`."""
        before, self._time = self._time, now
        downtimes = self.registry.downtimes.items()
        self._note_gates(scope for scope, span in downtimes if holds_at(span, before) != holds_at(span, now))
        paused = (entry for entry in self.primaries.values() if entry.pause is not None)
        self._note_gates(Scope(entry.cluster_id) for entry in paused if entry.is_paused(before) != entry.is_paused(now))

    def pause_of(self, cluster_id: str, now: datetime) -> Pause | None:
        """Return the operator's active pause of automatic recovery in a cluster; None if there is none."""
        entry = self.primaries.get(cluster_id)
        return entry.pause if entry is not None and entry.is_paused(now) else None

    def _note_changed(self, scopes: Iterable[Scope]) -> None:
        self._versions.update(self._clusters_of(scopes))

    def _note_gates(self, scopes: Iterable[Scope]) -> None:
        for cluster_id in self._clusters_of(scopes):
            self._versions[cluster_id] += 1
            self._gate_times[cluster_id] = utc_now()

    def _clusters_of(self, scopes: Iterable[Scope]) -> Iterator[str]:
        for scope in scopes:
            if scope.instance is None:
                yield scope.cluster_id or _WHOLE
            elif (server := self._topology.instance(scope.instance)) is not None:
                yield server.cluster_id

    def is_failing_over(self, now: datetime) -> bool:
        """Return whether a server has just failed, or a recovery has just begun: other work should wait."""
        failed = (finding for finding in self.findings.values() if finding.actionable or finding.kind in _UNCONFIRMED)
        detected = (finding.detect_time for finding in failed)
        begun = (record.recovery.start_time for record in self.journal.open_records())
        return any(time is not None and abs(now - time) < _FAILOVER for time in (*detected, *begun))

    def change_conditions(self, clusters: Iterable[ClusterConditions], *, first: bool) -> None:
        """Store the health conditions that analysis reports for these clusters; with `first`, drop all earlier ones."""
        if first:
            self.conditions.clear()
            self.problem_times.clear()
        for cluster in clusters:
            cluster_id = cluster.cluster_id
            before = self.conditions.pop(cluster_id, None)
            if not cluster.conditions:
                self.problem_times.pop(cluster_id, None)
                continue
            self.conditions[cluster_id] = tuple(cluster.conditions)
            # A write on a MariaDB replica moves only its position, but the decision must record its drift.
            self._versions[cluster_id] += bool(_with_errant(cluster.conditions) - _with_errant(before or ()))
            if before is None or shows_problem(self.primaries.get(cluster_id), before):
                self.problem_times[cluster_id] = utc_now()

    def replace_topology(self, snapshot: TopologySnapshot, *, is_partial: bool = False) -> None:
        self.semi_sync.note_stalls(snapshot.instances.values())
        with self._topology_lock:
            self._topology.replace(snapshot)
        self.semi_sync.previous_readings.clear()
        self._versions[_WHOLE] += 1
        self.synced.add("some clusters" if is_partial else "topology")

    def change_topology(
        self,
        revision: int,
        instances: Iterable[Instance],
        removed: Collection[InstanceKey],
        clusters: Iterable[Cluster],
        removed_clusters: Collection[str],
    ) -> None:
        changed = tuple(instances)
        removals = [(self._topology.instance(key), None) for key in removed]
        touched, reshaped = set[str](), set[str]()
        for before, after in (*removals, *((self._topology.instance(server.key), server) for server in changed)):
            cluster_ids = {server.cluster_id for server in (before, after) if server is not None}
            touched |= cluster_ids
            if before is None or after is None or not _fails_alike(before, after):
                reshaped |= cluster_ids
            if before is not None and after is not None and before.reading.has_failed:
                self._note_return(after)
            elif after is not None and after.reading.has_failed:
                self.on_trouble(after.cluster_id)
        self._versions.update(touched)
        self._repeated_failures.update(touched - reshaped)
        self.semi_sync.keep_previous_readings(changed)
        self.semi_sync.note_stalls(changed)
        for key in removed:
            self.semi_sync.forget(key)
        with self._topology_lock:
            self._topology.change(changed, removed, revision=revision)
            self._topology.change_clusters(clusters, removed_clusters)
        self.semi_sync.note_missed_ends(changed)

    def _note_return(self, server: Instance) -> None:
        """Record the time at which an unreachable server responded again, as a change of failover preconditions.

        The server may make a blocked failover possible. But the primary may have returned at the same time, so earlier
        probes no longer prove that the primary is down.
        """
        if server.responds and (seen_time := server.reading.last_seen_time) is not None:
            self._advance_gate_time(server.cluster_id, seen_time)

    def _advance_gate_time(self, cluster_id: str, time: datetime) -> None:
        self._gate_times[cluster_id] = max(time, self._gate_times.get(cluster_id, time))

    def renew_topology(self, renewals: Iterable[ReadingUpdate]) -> Sequence[Instance]:
        """Store probe results that changed only timestamps and replication positions; return the updated servers.

        Results for unknown servers are ignored.
        """
        known = ((self._topology.instance(update.key), update) for update in renewals)
        changed = [renewed(instance, newer) for instance, newer in known if instance is not None]
        self.semi_sync.keep_previous_readings(changed)
        self.semi_sync.note_stalls(changed)
        with self._topology_lock:
            self._topology.renew(changed)
        self.semi_sync.note_missed_ends(changed)
        self.renewals.update(server.cluster_id for server in changed)
        return changed

    def change_findings(
        self, changed: Iterable[Finding], ended: Iterable[InstanceKey], *, first: bool
    ) -> tuple[Finding, ...]:
        """Store the problems that analysis reports as `changed`, drop those of the servers `ended`; return `changed`.

        `first` marks the complete list at the start of a stream, which replaces all earlier findings.
        """
        self.judgements += 1
        if first:
            self.findings.clear()
            self.synced.add("findings")
        for key in ended:
            self.findings.pop(key, None)
        taken = tuple(changed)
        for finding in taken:
            if finding.kind is FindingKind.NO_PROBLEM:
                self.findings.pop(finding.instance, None)
            else:
                self.findings[finding.instance] = finding
        return taken

    def change_records(self, records: Iterable[JournalRecord], *, first: bool) -> None:
        """Store updated records of recoveries, ignoring outdated ones; with `first`, they replace all known records."""
        if first:
            now = utc_now()
            records = [
                with_stable_journal_times(new, self.journal.records.get(new.recovery.recovery_id), now)
                for new in records
            ]
            self.journal.clear()
            self.synced.add("records")
        for record in records:
            self.note_record(record, stored=first)

    def remove_records(self, recovery_ids: Iterable[str]) -> None:
        """Drop the records that the journal has deleted; it keeps only the newest ones. Unknown IDs are ignored."""
        for recovery_id in recovery_ids:
            if (record := self.journal.remove(recovery_id)) is not None:
                self._versions[record.recovery.cluster_id] += 1

    def note_record(self, record: JournalRecord, *, stored: bool = False) -> None:
        """Store the journal record of a recovery in this node's state, unless a newer version of it is known.

        Call the callback `on_begin` or `on_end` if the recovery has begun or ended. `stored` marks the initial load, in
        which `on_end` is not called, because the recovery may have ended long ago.
        """
        known = self.journal.records.get(record.recovery.recovery_id)
        if known is not None and known.log_index > record.log_index:
            return
        record = with_stable_journal_times(record, known, utc_now())
        cluster_id, is_new = record.recovery.cluster_id, known is None
        was_open = known is not None and known.open
        self.journal.put(record)
        if is_new or not record.open:
            self._versions[cluster_id] += 1
        if is_new or was_open != record.open:
            self.recovery_events[cluster_id] += 1
        if is_new and record.open:
            self.on_begin(record)
        if (is_new or was_open) and not (record.open or stored):
            self._note_end(record.recovery)
            self.on_end(record)
        if record.acknowledgement is not None and (known is None or known.acknowledgement is None):
            self.unrecorded.pop(record.recovery.failed, None)
            if not is_new:
                self._note_gates([Scope(cluster_id)])

    def _note_end(self, recovery: Recovery) -> None:
        """Record the end time of a recovery for each server that it changed, so that older readings are ignored."""
        end_time = (recovery.end_time if self.leadership.local else None) or utc_now()
        changed = (step.instance for step in recovery.steps if step.instance is not None and step.hold is not None)
        self.changed_times.update(dict.fromkeys(changed, end_time))
        # A rollback may reach a primary that has returned before a probe does; older probes then prove no failure.
        restore = recovery.last_step(StepKind.RESTORE, recovery.failed)
        if restore is not None and restore.state is StepState.DONE and restore.start_time is not None:
            self._advance_gate_time(recovery.cluster_id, min(restore.start_time, end_time))

    def is_named(self, alias: str, *, other_than: str) -> bool:
        """Return whether a cluster other than `other_than` uses `alias`, for itself or for a group of its members."""
        if (holder := self.with_subcluster(alias)) is not None:
            return holder.cluster_id != other_than
        names = {key: primary.alias for key, primary in self.primaries.items()}
        names |= {key: entry.alias for key, entry in self.registry.names.items()}
        return bool(alias) and any(name == alias for key, name in names.items() if key != other_than)

    def alias_of(self, record: ClusterRecord) -> str:
        """Return the present alias of a cluster, which may be newer than that of its record."""
        named, cluster = self.registry.names.get(record.cluster_id), self.snapshot.clusters.get(record.cluster_id)
        if named is not None:
            return named.alias
        return self.stable_alias(record.cluster_id, cluster.alias) if cluster is not None else record.alias

    def with_subcluster(self, name: str) -> ClusterRecord | None:
        """Return the record of the cluster that has a subcluster (a named group of members) called `name`, or None."""
        records = filter(None, map(self.primaries.get, self._with_subclusters))
        return next((record for record in records if name in record.subclusters), None)

    def cluster_or_standby(self, name: str) -> str:
        """Return a cluster's ID, given its ID, alias, a member's endpoint, or the name of one of its standbys.

        A standby is a group of replicas for disaster recovery. Do not use this method where the difference matters: if
        `dr` is a standby, `primacy failover dr` must not replace the primary from which `dr` replicates.
        """
        holder = self.with_subcluster(name)
        return self.cluster_of(name) if holder is None else holder.cluster_id

    def change_primaries(self, primaries: Iterable[ClusterRecord], *, first: bool) -> None:
        """Store updated cluster records, ignoring outdated ones, and drop clusters that an operator has forgotten.

        `first` marks the complete list at the start of a stream; clusters that it lacks are dropped too.
        """
        now = utc_now()
        primaries = [with_stable_cluster_times(new, self.primaries.get(new.cluster_id), now) for new in primaries]
        if first:
            self.synced.add("primaries")
            # The entries of a restored group are withheld until they are published again.
            for cluster_id in self.primaries.keys() - {primary.cluster_id for primary in primaries}:
                del self.primaries[cluster_id]
                self.publications += 1
                self._versions[cluster_id] += 1
        for primary in primaries:
            self.restored.pop(primary.cluster_id, None)
            known = self.primaries.get(primary.cluster_id)
            if primary.is_forgotten:
                self.publications += self.primaries.pop(primary.cluster_id, None) is not None
                self._versions[primary.cluster_id] += 1
            elif known is None or (known.epoch, known.version) <= (primary.epoch, primary.version):
                self.publications += known is None or _announced(known) != _announced(primary)
                self._versions[primary.cluster_id] += known != primary
                self.primaries[primary.cluster_id] = primary
                self._cluster_ids.update((member.server_uuid, primary.cluster_id) for member in primary.members)
                if primary.subclusters:
                    self._with_subclusters[primary.cluster_id] = None
                if known is not None:
                    self._note_new_record(known, primary)

    def _note_new_record(self, before: ClusterRecord, record: ClusterRecord) -> None:
        if before.pause != record.pause:
            self._gate_times[record.cluster_id] = utc_now()
        # Only a later reading of the primary shows whether it takes writes beside a member that has just been claimed.
        claimed = {member.server_uuid for member in before.members if member.role is Role.CLAIMED}
        changed = (
            self.snapshot.known_as(member.endpoint)
            for member in record.members
            if before.epoch != record.epoch or (member.role is Role.CLAIMED and member.server_uuid not in claimed)
        )
        self.changed_times.update(dict.fromkeys(changed, utc_now()))

    def gate_time(self, cluster_id: str) -> datetime | None:
        """Return when a precondition for recovering a cluster, such as a pause, last changed; None = never seen.

        The return of an unreachable server counts as such a change.
        """
        return max(filter(None, map(self._gate_times.get, (_WHOLE, cluster_id))), default=None)

    def member_of_other(self, cluster_id: str, server_uuid: str) -> MemberRecord | None:
        """Return the member entry of a server if a cluster other than `cluster_id` records it, else None."""
        record = self.primaries.get(self._cluster_ids.get(server_uuid, ""))
        return record.member(server_uuid) if record is not None and record.cluster_id != cluster_id else None

    def member_at(self, cluster_id: str, endpoint: InstanceKey) -> MemberRecord | None:
        record = self.primaries.get(cluster_id)
        return None if record is None else record.member_at(self.snapshot, endpoint)

    def change_registry(self, registry: Registry, *, complete: bool) -> None:
        """Replace this node's copy of the downtimes, policies and settings; no decision uses it until `complete`."""
        before = self.registry
        registry = self.registry = with_stable_registry_times(registry, before, utc_now())
        self._note_changed(registry.scopes_changed_since(before))
        scopes = before.policies.keys() | registry.policies.keys()
        self._note_gates(scope for scope in scopes if before.policies.get(scope) != registry.policies.get(scope))
        if registry.downtimes is not before.downtimes:
            self._note_gates(before.downtimes.keys() - registry.downtimes.keys())
        if complete and (self.settled_ids is not None or registry.pools is not before.pools):
            self._note_discovering(is_discovering=DISCOVERING_POOL in registry.pools)
        if before.recoveries_off is not None and registry.recoveries_off is None:
            self._note_gates([Scope()])
        if registry.group_version != before.group_version:  # It decides the default durability.
            self._note_changed([Scope()])
        if registry.durability is not before.durability:
            states = (*registry.durability.values(), *before.durability.values())
            strict_ids = sorted({state.cluster_id for state in states if state.strict})
            self._note_changed(
                Scope(key) for key in strict_ids if registry.durability.get(key) is not before.durability.get(key)
            )
        if complete:
            self.synced.add("registry")
        else:
            self.synced.discard("registry")

    def errant_content(self, replica: Instance) -> ErrantContent | None:
        """Return whether a replica's errant transactions change data, as its binary log shows; None = not read."""
        return self.errant_contents.get((replica.server_uuid, replica.errant_gtid_set))

    def stable_alias(self, cluster_id: str, alias: str) -> str:
        """Return the name to store for a cluster whose discovered name is `alias`.

        An unnamed cluster is called after its primary's `host:port`, which changes with each failover. In that case the
        name that is already stored is returned, so that clients' lookups by that name keep working.
        """
        published = self.primaries.get(cluster_id)
        return published.alias if published is not None and is_endpoint(alias) else alias

    def cluster_of(self, name: str) -> str:
        """Return the ID of a cluster, given its ID, its exact alias or `host:port` of any member; empty stays empty."""
        if not name or name in self.snapshot.clusters:
            return name
        if (holder := self.with_subcluster(name)) is not None:
            if name in (holder.active_subcluster, self.alias_of(holder)):
                return holder.cluster_id
            raise InvalidField("cluster", f"{name} is a standby of {self.alias_of(holder)}: name that cluster")
        named = clusters_named(name, self.snapshot.clusters, self.snapshot.instances)
        if len(named) > 1:
            raise AmbiguousCluster(name, ", ".join(named))
        recoveries = (record.recovery for record in reversed(self.journal.records.values()))
        former = (
            recovery.cluster_id for recovery in recoveries if name in (recovery.cluster_id, recovery.cluster_alias)
        )
        if cluster_id := next(chain(named, former), ""):
            return cluster_id
        raise ClusterUnknown(name)


def _fails_alike(before: Instance, after: Instance) -> bool:
    """Return whether two states of a failed server differ only in the times of its last probe."""
    old, new = before.reading, after.reading
    redated = altered(
        old, last_attempted_check_time=new.last_attempted_check_time, last_checked_time=new.last_checked_time
    )
    return old.has_failed and old.succeeded is new.succeeded and altered(before, reading=redated) == after


def _announced(primary: ClusterRecord) -> object:
    """Return the fields of a cluster record that the publishers send to external systems, such as routers.

    The member list is left out, so that a change of members alone does not wake the publishers.
    """
    return (
        primary.alias,
        primary.endpoint,
        primary.server_uuid,
        primary.epoch,
        primary.log_index,
        primary.drain,
        primary.closure,
        primary.subclusters,
    )


def _with_errant(conditions: Iterable[Condition]) -> set[str]:
    """Return the endpoints of the servers whose errant transactions these conditions report."""
    causes = (cause for condition in conditions for cause in (condition, *condition.further_causes))
    return {cause.instance for cause in causes if cause.reason == FindingKind.ERRANT_TRANSACTIONS.code}
