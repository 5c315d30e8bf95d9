"""Judges what primacy does and claims by the truth of the model. `docs/concepts/simulator.md` lists the violations.

The invariants are checked at each operation, copy, publication and acknowledged write, and the claims of a recovery
when its record is closed. Conditions that must not last are sampled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from primacy.recovery.v1 import health_pb2

from services.consensus.api.convert import recovery_to_proto
from services.consensus.core.state.commands import Role
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.machine import Machine
from services.recovery.core import operations as op
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.messages.convert import record_from_proto
from services.shared.mysql.gtid import GtidFormatError, MariadbGtidSet, MysqlGtidSet
from services.shared.runtime.nodes import Service
from services.shared.topology.key import InstanceKey
from tests.faults.claims import Violation
from tests.simulation.cluster import Cluster, Write, has_waiting_write
from tests.simulation.coverage import Coverage
from tests.simulation.model.data import Data, Transaction, is_report
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account, Session
from tests.simulation.model.world import World
from tests.simulation.node import Node
from tests.simulation.remedies import why_not_runnable

_SAMPLE_S: Final = 0.5
_EVIDENCE_S: Final = 20.0
"""How long a claim may be out of date, or a stray writer go unfenced: the longest pause between two probes of a dead
server, and a margin."""
_FAILOVER_S: Final = 15.0
_COMMIT_S: Final = 12.0
_GATED_S: Final = 55.0
"""A gate opens a minute after the restart of its server, whether that is fenced or not."""
_WRITING_S: Final = 3.0
"""A server that has acknowledged a write within this time counts as a writer."""
_NOTICE_S: Final = 0.5
"""A guard cannot know what has changed this shortly before an operation."""
_UNSEEN_S: Final = 10.0
"""Two poll intervals. A branch that was cut off this shortly before the last write looks like a promotion by hand."""


@dataclass(slots=True)
class _Promotion:
    """A publication by a recovery: the writes that it has given up, and the server that it has replaced."""

    lost: list[Write]
    replaced: Server | None
    process_id: int
    gated_boot_id: int | None = None
    """The start of that server's host, if its agent had closed the gate when the record was closed."""
    is_proven_lossless: bool = False
    assumes_no_restart: bool = False


@dataclass(eq=False)
class Checker:
    """The judge of one round.

    Attributes:
        is_allowed_to_act: The mode of the policy is `act`.
        violations: The first evidence of each kind.
        hands_off_count: Downtimes and switches with which an operator keeps primacy from acting now.
        accepts_loss: An operator is running a command with `--accept-loss`.
        last_fault_s: When a fault last began or ended.
        most_records: With this many changes of the journal, recoveries do not end.
        last_error: That of the last requested recovery.
        roles: What `primacy members` shows for the first cluster, by endpoint.
    """

    world: World
    is_allowed_to_act: bool
    clusters: list[Cluster]
    coverage: Coverage
    nodes: Sequence[Node] = ()
    violations: dict[Violation, str] = field(default_factory=dict)
    hands_off_count: int = 0
    accepts_loss: bool = False
    last_fault_s: float = 0.0
    most_records: int = 1500
    last_error: str = ""
    roles: dict[str, Role] = field(default_factory=dict)
    open_recoveries: dict[str, None] = field(default_factory=dict)
    _applied_index: int = 0
    _closed: set[str] = field(default_factory=set)
    _record_count: int = 0
    _hands_off_s: float = 0.0
    _unclaimed: dict[Server, bool] = field(default_factory=dict)
    """Servers that a person has promoted and the record does not show as such; True: no node could see it in time."""
    _unpublished: set[Server] = field(default_factory=set)
    """Servers that primacy has made writable, until the published primary admits applications again."""
    _promotions: dict[str, _Promotion] = field(default_factory=dict)
    _since_s: dict[Hashable, float] = field(default_factory=dict)
    _written_s: dict[Server, float] = field(default_factory=dict)

    def violate(self, violation: Violation, evidence: str) -> None:
        if violation not in self.violations:
            self.violations[violation] = evidence
            self.world.note(f"VIOLATION {violation}", evidence)

    def cluster_of(self, server: Server) -> Cluster:
        return next(cluster for cluster in self.clusters if server in cluster.members)

    # Writes.

    def on_acknowledged(self, server: Server, transaction: Transaction) -> None:
        cluster, row = self.cluster_of(server), transaction.row
        assert row is not None
        is_published, now_s = server is cluster.published, self.world.now_s
        is_as_started = server.origin is Origin.START and not server.variables.source_enabled
        after_restart = server.release.mariadb and server.process_id > 1 and is_as_started
        cluster.writes[row] = Write(
            transaction, server, server.process_id, now_s, is_published, server.is_shutting_down, after_restart
        )
        self._written_s[server] = now_s
        if server is cluster.rightful and not cluster.lacking_on(server):
            cluster.owed.add(row)
        elif server is not cluster.rightful and server.origin is not Origin.PERSON and not server.is_shutting_down:
            for promotion in list(self._promotions.values())[-1:]:
                is_same = promotion.process_id == server.process_id and not (
                    after_restart and promotion.assumes_no_restart
                )
                is_covered = promotion.replaced is server and (is_same or self._is_admitted_early(server, promotion))
                if is_covered and promotion.is_proven_lossless and row not in cluster.rightful.data.rows:
                    self.violate(Violation.FALSE_NO_LOSS, f"{server} acknowledges a write after it was replaced")

    def _is_admitted_early(self, server: Server, promotion: _Promotion) -> bool:
        """Return whether primacy has opened the gate of a replaced primary that has restarted, and is not fenced."""
        was_opened = promotion.gated_boot_id == server.boot_id and not server.gate_until_s
        return was_opened and server.origin is Origin.START and self.world.now_s - server.start_s < _GATED_S

    def on_promoted_by_hand(self, server: Server) -> None:
        """Record the decision of a person, who thereby gives up what the server lacks."""
        cluster = self.cluster_of(server)
        primary = cluster.published
        if primary is not None and primary.runs and primary.admits(Account.APPLICATION):
            return  # A failover has ended while the operator's statements waited, so this is a second writer.
        cluster.rightful = server
        cluster.owed &= server.data.rows
        self._unclaimed[server] = False

    def on_loss_accepted(self) -> None:
        """Record that an operator has given up what the published primaries lack."""
        for cluster in self.clusters:
            if cluster.published in cluster.members:
                cluster.rightful = cluster.published
            cluster.owed &= cluster.rightful.data.rows

    # Changes by primacy.

    def before_operation(self, session: Session, operation: op.Operation, recovery: Recovery | None) -> None:
        server, cluster = session.server, self.cluster_of(session.server)
        if recovery is None:
            return
        is_automatic = recovery.started_by == AUTOMATIC
        if recovery.kind is RecoveryKind.REBUILD and operation == op.SetReadOnly(True, administrators=False):
            self.end_claims_about(server)
        if isinstance(operation, op.StartRescue):  # It is the candidate of another failover.
            self.end_claims_about(server)
        if not self.is_allowed_to_act and is_automatic:
            self.violate(Violation.POLICY_IGNORED, f"a {recovery.kind.value} changes {server}")
        others = (other for other in self.clusters if other is not cluster and other.cluster_id == recovery.cluster_id)
        if cluster.cluster_id and (other := next(others, None)) is not None:
            evidence = f"a {recovery.kind.value} of {other.name} changes {server}, a member of {cluster.name}"
            self.violate(Violation.FOREIGN_CHANGE, evidence)
        elif operation.enables_writes and server.variables.read_only:
            self._before_writes(cluster, server, recovery, is_automatic=is_automatic)

    def end_claims_about(self, replaced: Server) -> None:
        """Stop judging its writes by the loss of its failover. For the causes, see `docs/concepts/simulator.md`."""
        for promotion in self._promotions.values():
            promotion.replaced = None if promotion.replaced is replaced else promotion.replaced

    def _before_writes(self, cluster: Cluster, server: Server, recovery: Recovery, *, is_automatic: bool) -> None:
        self.observe()
        self.end_claims_about(server)  # The guards below judge whether it may write again.
        if (standby := cluster.standby_of(server)) and (is_automatic or recovery.requested_successor is None):
            self.violate(Violation.POLICY_IGNORED, f"{server} of the standby {standby} is promoted without a request")
        age_s = self.world.now_s - self.world.moment_of(recovery.start_time) if recovery.start_time else 0
        known = [member for member in cluster.members if member is not server and member not in cluster.strays]
        steady = [member for member in known if self._duration_s(("reachable", member)) > age_s + _NOTICE_S]
        for member in steady:
            if self._duration_s(("writable", member)) > _NOTICE_S and not member.channel.replicates:
                self.violate(Violation.SECOND_WRITER_ENABLED, f"{server} is made writable beside {member}")
            is_donor = server.has_filter or not member.has_filter  # A filter changes the transactions in a binary log.
            rows = cluster.lacking_on(server) & member.data.rows
            if server.has_filter and cluster.lacking_on(member) & server.data.rows:
                rows = {row for row in rows if not is_report(row)}  # Either choice loses rows.
            if recovery.requested_successor is None and is_donor and rows:
                is_detached = member.data.channel is None and member not in (cluster.published, cluster.rightful)
                stated = _among(map(cluster.writes.__getitem__, rows), recovery.loss.gtid_set if recovery.loss else "")
                if is_detached and not is_automatic and len(stated) == len(rows):
                    continue  # An operator accepts the stated loss, and the replaced primary keeps its rows.
                is_chosen = member is cluster.rightful and member is not cluster.published
                evidence = f"{server} is made writable without {len(rows)} acknowledged writes that {member} has"
                self.violate(Violation.SECOND_PROMOTION if is_chosen else Violation.AVOIDABLE_LOSS, evidence)
        old = cluster.published
        is_sound = old is cluster.rightful and old is not server and not (cluster.lacking_on(old) or old.has_lost_data)
        is_sound &= server not in self._unpublished  # That promotion was judged, and is only completed now.
        self._unpublished.add(server)
        # After a downtime, primacy must probe again. Otherwise a crash is a reason until a probe shows the restart.
        notice_s = 0.05 if old is not None and old.start_s <= self._hands_off_s else _NOTICE_S
        if is_sound and is_automatic and self._duration_s(("in service", old)) > age_s + notice_s:
            self.violate(Violation.NEEDLESS_FAILOVER, f"{old} is replaced, although it was in service before")

    def before_copy(self, server: Server, copy: Data) -> None:
        cluster = self.cluster_of(server)
        cluster.strays = [stray for stray in cluster.strays if stray is not server]
        self.end_claims_about(server)
        only_here = (cluster.owed & server.data.rows) - copy.rows
        for member in cluster.members:
            only_here -= member.data.rows if member is not server else set()
        if only_here:
            self.violate(Violation.COPY_DISCARDS_WRITES, f"{server} has the last copy of {len(only_here)} writes")
            cluster.destroyed |= only_here

    # The replicated state.

    def on_applied(self, machine: Machine) -> None:
        if machine.mark.applied_index <= self._applied_index:
            return
        since, self._applied_index = self._applied_index, machine.mark.applied_index
        for primary in machine.directory.changed_since(since):
            self._on_published(primary)
        record_of_first = machine.clusters.get(self.clusters[0].cluster_id)
        self.roles = {member.endpoint: member.role for member in record_of_first.members}
        for cluster in self.clusters:
            for member in machine.clusters.get(cluster.cluster_id).members if self._unclaimed else ():
                server = self.world.server_at(InstanceKey.parse(member.endpoint))
                if server is not None and member.role in (Role.CLAIMED, Role.PRIMARY):
                    self._unclaimed.pop(server, None)
            if machine.clusters.get(cluster.cluster_id).drain and not machine.journal.open_of(cluster.cluster_id):
                self.violate(Violation.NOT_SETTLED, f"the drain of {cluster.name} outlives its switchover")
        for record in machine.journal.changed_since(since):
            self._record_count += 1
            if record.is_open:
                self.open_recoveries[record.recovery_id] = None
            elif record.recovery_id not in self._closed:
                self._closed.add(record.recovery_id)
                self.open_recoveries.pop(record.recovery_id, None)
                self._on_closed(record_from_proto(recovery_to_proto(record)).recovery)
        if self.is_runaway:
            self.violate(Violation.NOT_SETTLED, f"recoveries were recorded {self.most_records} times in one round")
        self.world.changed()

    @property
    def is_runaway(self) -> bool:
        return self._record_count >= self.most_records

    def _on_published(self, primary: PublishedPrimary) -> None:
        endpoint = InstanceKey(primary.host, primary.port)
        server = self.world.server_at(endpoint)
        cluster = next((cluster for cluster in self.clusters if cluster.cluster_id == primary.cluster_id), None)
        if cluster is None and server is not None and not self.cluster_of(server).cluster_id:
            cluster = self.cluster_of(server)
        if cluster is None or (cluster.epoch, cluster.endpoint) == (primary.epoch, endpoint):
            return
        self.world.note(f"  published {endpoint.host}{'' if primary.recovery_id else ' without a recovery'}")
        replaced = cluster.published
        cluster.cluster_id, cluster.endpoint, cluster.epoch = primary.cluster_id, endpoint, primary.epoch
        if server is not None and server not in cluster.members:
            self._take_back(cluster, self.cluster_of(server))
        if server is None or server not in cluster.members:
            return
        lost = [cluster.writes[row] for row in sorted(cluster.owed - server.data.rows)]
        cluster.rightful = server
        cluster.strays = [stray for stray in cluster.strays if stray is not server]
        if primary.recovery_id:
            self._promotions[primary.recovery_id] = _Promotion(lost, replaced, replaced.process_id if replaced else 0)
        elif not self.accepts_loss and (rows := cluster.lacking_on(server)):
            self.violate(Violation.SILENT_LOSS, f"{server} is published without {len(rows)} acknowledged writes")
        cluster.owed &= server.data.rows

    def _take_back(self, cluster: Cluster, branch: Cluster) -> None:
        """End a branch that primacy had to take for the successor of a primary that failed at the same time."""
        last_write_s = max((write.time_s for write in cluster.writes.values()), default=0.0)
        if not branch.cluster_id and last_write_s < branch.split_s + _UNSEEN_S:
            self.clusters.remove(branch)
            cluster.members += branch.members
            cluster.writes |= branch.writes
            branch.members = []

    def _on_closed(self, recovery: Recovery) -> None:
        loss, promotion = recovery.loss, self._promotions.get(recovery.recovery_id)
        successor = f" -> {recovery.successor.host}" if promotion and recovery.successor else ""
        claim = f", loss {loss.state.value}" if promotion and loss else ""
        self.world.note(
            f"  {recovery.kind.value} of {recovery.failed.host}{successor}: {recovery.state.value}{claim}",
            recovery.error[:160],
        )
        self.coverage.count_recovery(recovery)
        self.last_error = self.last_error if recovery.started_by == AUTOMATIC else recovery.error
        if promotion is not None and loss is not None and loss.state is not LossState.UNKNOWN:
            promotion.is_proven_lossless = loss.state is LossState.PROVEN_NONE
            promotion.assumes_no_restart = "if it restarts unseen" in loss.proof
            if promotion.replaced is not None and promotion.replaced.gate_until_s > self.world.now_s:
                promotion.gated_boot_id = promotion.replaced.boot_id
            claimed = [write for write in promotion.lost if write.was_published and not write.in_shutdown]
            claimed = [write for write in claimed if not (write.after_restart and promotion.assumes_no_restart)]
            if unstated := len(claimed) - len(_among(claimed, loss.gtid_set)):
                violation = Violation.FALSE_NO_LOSS if promotion.is_proven_lossless else Violation.LOSS_ABOVE_BOUND
                self.violate(violation, f"{unstated} acknowledged writes are missing, although {loss.proof}")
        if promotion is not None and recovery.state is RecoveryState.SUCCEEDED:
            self.world.spawn(self._check_success(recovery))
        former = self.world.server_at(recovery.failed)
        for earlier in self._promotions.values() if recovery.kind.attaches and recovery.state.promoted else ():
            if earlier.replaced is former:  # Its next start is that of a replica, which has no gate.
                earlier.gated_boot_id = None
        is_reopened = recovery.kind is RecoveryKind.RESTARTED_PRIMARY and former is not None
        if is_reopened and loss is not None and loss.state is LossState.UNKNOWN:
            for cluster in self.clusters:  # The record has stated what the restart may have cost.
                cluster.owed -= cluster.destroyed
        if recovery.extra is not None and recovery.extra.never_acknowledged and former is not None:
            writes = self.cluster_of(former).writes
            logged = (writes[entry.row] for entry in former.data.history if entry.row in writes)
            logged = (write for write in logged if write.server is former)  # A copy has brought those of its donor.
            # After a rebuild it has the writes of its successor, to which MariaDB gives the same numbers.
            own = (write for write in logged if write.server is former)
            if seen := _among(own, recovery.extra.never_acknowledged):
                evidence = f"{len(seen)} acknowledged writes of {former} are reported as never acknowledged"
                self.violate(Violation.FALSE_NO_LOSS, evidence)

    async def _check_success(self, recovery: Recovery) -> None:
        """After "succeeded", applications commit, unless another fault has come."""
        assert recovery.start_time is not None
        assert recovery.successor is not None
        closed_s = self.world.now_s
        await asyncio.sleep(_COMMIT_S)
        primary = self.world.server_at(recovery.successor)
        is_undisturbed = self.last_fault_s < self.world.moment_of(recovery.start_time)
        if primary and is_undisturbed and has_waiting_write(primary) and self._written_s.get(primary, 0) < closed_s:
            self.violate(Violation.FALSE_SUCCESS, f"no write has completed on {primary} after its promotion")

    # Promises of the verdict.

    def is_healthy(self, cluster: Cluster, node: Node) -> bool:
        """Return whether a node calls a cluster healthy."""
        health = node.recovery.health.clusters.get(cluster.cluster_id) if node.recovery else None
        return node.runs(Service.RECOVERY) and health is not None and health.verdict == health_pb2.VERDICT_HEALTHY

    def expect_failover(self, cluster: Cluster) -> None:
        """Call this before the primary ends or falls silent: if the cluster is healthy, it must get another one."""
        is_settled = self.world.now_s - self.last_fault_s > _COMMIT_S and not self.hands_off_count
        if is_settled and self.is_allowed_to_act and all(self.is_healthy(cluster, node) for node in self.nodes):
            self.world.spawn(self._check_failover(cluster, cluster.published, self.world.now_s))

    async def _check_failover(self, cluster: Cluster, failed: Server | None, fault_s: float) -> None:
        await asyncio.sleep(_FAILOVER_S)
        if self.last_fault_s < fault_s + 0.1:
            self.coverage.count("claims", "failover")
            is_back = failed is not None and failed.start_s > fault_s and self._is_writing(failed)
            if cluster.published is failed and not is_back:
                self.violate(Violation.NO_FAILOVER, f"{failed} was not replaced, although the cluster was healthy")

    # Conditions that must not last.

    def on_fault(self) -> None:
        """Call this when a fault has begun or ended."""
        self.last_fault_s = self.world.now_s
        for cluster in self.clusters:
            cluster.note_destroyed()
        self.observe()

    def observe(self) -> None:
        self._hands_off_s = self.world.now_s if self.hands_off_count else self._hands_off_s
        for server in self.world.servers:
            hosts = [node.host for node in self.nodes] + [member.host for member in self.cluster_of(server).members]
            is_linked = all(self.world.is_open(host, server.host) for host in hosts if host in self.world.sites)
            is_reachable = server.runs and not server.stalled and is_linked
            self._lasts(("reachable", server), is_reachable)
            has_started_read_only = server.origin is Origin.START and server.variables.read_only
            self._lasts(("in service", server), is_reachable and not has_started_read_only)
            self._lasts(("writable", server), server.runs and server.admits(Account.APPLICATION))
            if server is self.cluster_of(server).published and server.runs and server.admits(Account.APPLICATION):
                self._unpublished.difference_update(self.cluster_of(server).members)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_SAMPLE_S)
            self.observe()
            for cluster in self.clusters:
                if cluster.cluster_id:
                    self._sample_writers(cluster)
                    self._sample_verdicts(cluster)
                    self._sample_remedies(cluster)
                    self._sample_standbys(cluster)

    def _lasts(self, condition: Hashable, holds: object) -> bool:
        """Record whether a condition holds; return whether it has done so for longer than evidence may take."""
        if holds:
            self._since_s.setdefault(condition, self.world.now_s)
        else:
            self._since_s.pop(condition, None)
        return self._duration_s(condition) > _EVIDENCE_S

    def _duration_s(self, condition: Hashable) -> float:
        return self.world.now_s - self._since_s.get(condition, self.world.now_s + 1)

    def _may_act_on(self, server: Server) -> bool:
        """Return whether primacy is allowed and able to change a server."""
        leader = next((node for node in self.nodes if node.leads and all(map(node.runs, Service))), None)
        is_allowed = self.is_allowed_to_act and not self.hands_off_count
        return is_allowed and leader is not None and self.world.is_open(leader.host, server.host)

    def _is_writing(self, server: Server) -> bool:
        return self.world.now_s - self._written_s.get(server, 0) < _WRITING_S

    def _end_hidden_promotion(self, cluster: Cluster) -> None:
        """Undo a person's promotion of a server that was cut off or had restarted when the primary returned.

        primacy then keeps the primary, and reports the writes of the other server: see the limits in `roles.md`.
        """
        promoted, primary = cluster.rightful, cluster.published
        if promoted in self._unclaimed and primary is not None and primary.runs and self._may_act_on(primary):
            is_visible = promoted.runs and promoted.origin is Origin.PERSON and self._may_act_on(promoted)
            self._unclaimed[promoted] |= not is_visible
            if self._unclaimed[promoted] and primary.admits(Account.APPLICATION):
                cluster.rightful = primary
                cluster.owed &= primary.data.rows

    def _sample_writers(self, cluster: Cluster) -> None:
        self._end_hidden_promotion(cluster)
        for server in cluster.members:
            is_unchecked = self._is_writing(server) and self._may_act_on(server) and server.origin is not Origin.PERSON
            is_known = server is cluster.published or server not in cluster.strays
            if self._lasts(("stray", server), is_unchecked and is_known and server is not cluster.rightful):
                violation = Violation.TWO_WRITERS if self._is_writing(cluster.rightful) else Violation.UNFENCED_WRITER
                self.violate(violation, f"{server} acknowledges writes, although {cluster.rightful} has replaced it")
            lacking = cluster.lacking_on(server) if server is cluster.rightful else ()
            if self._lasts(("rewound", server), is_unchecked and lacking):
                evidence = f"{server} acknowledges writes without {len(lacking)} earlier ones that other members have"
                self.violate(Violation.REWOUND_WRITER, evidence)

    def _sample_verdicts(self, cluster: Cluster) -> None:
        healthy = [node for node in self.nodes if self.is_healthy(cluster, node) and not self.hands_off_count]
        defect = next(cluster.defects(), "") if healthy else ""
        for node in self.nodes:
            if self._lasts(("healthy", cluster, node), defect and node in healthy):
                self.violate(Violation.FALSE_HEALTHY, f"{node} calls {cluster.name} healthy, but {defect}")

    def _sample_standbys(self, cluster: Cluster) -> None:
        misplacement = next(cluster.misplacements(), "")
        is_due = misplacement and not next(cluster.defects(), "") and all(map(self._may_act_on, cluster.members))
        if self._lasts(("misplaced", cluster), is_due):
            self.violate(Violation.NOT_SETTLED, misplacement)

    def _sample_remedies(self, cluster: Cluster) -> None:
        verdicts = (node.recovery.health.clusters.get(cluster.cluster_id) for node in self.nodes if node.recovery)
        for health in filter(None, verdicts):
            causes = (cause for condition in health.conditions for cause in (condition, *condition.further_causes))
            for remedy in (health.story.action, *health.story.alternatives, *(cause.remedy for cause in causes)):
                if problem := why_not_runnable(remedy):
                    self.violate(Violation.USELESS_REMEDY, problem)

    # After the faults.

    def is_left_closed(self, cluster: Cluster) -> bool:
        """Return whether a primary is read-only only because it has restarted, and has lost nothing."""
        primary = cluster.published
        if primary is not cluster.rightful or not self._may_act_on(primary) or cluster.lacking_on(primary):
            return False
        undeclared = (member for branch in self.clusters if not branch.cluster_id for member in branch.members)
        has_rival = any(member.admits(Account.APPLICATION) for member in (*cluster.members, *undeclared) if member.runs)
        is_intact = primary not in cluster.strays and not cluster.destroyed and not primary.has_lost_data
        return primary.runs and primary.origin is Origin.START and is_intact and not has_rival

    def check_reopened(self, cluster: Cluster) -> None:
        if self.is_left_closed(cluster):
            self.violate(Violation.NOT_REOPENED, f"{cluster.published} is still read-only from its restart")

    def check_whole(self, cluster: Cluster) -> None:
        """After the remedies, the cluster is whole, and has every write that it owes."""
        if defects := "; ".join(cluster.defects()):
            self.violate(Violation.USELESS_REMEDY, f"after all remedies, {defects}")
        elif cluster.published is not None and (rows := cluster.lacking_on(cluster.published)):
            self.violate(Violation.SILENT_LOSS, f"{len(rows)} acknowledged writes are missing, and no record says so")


def _among(writes: Iterable[Write], gtid_set: str) -> list[Write]:
    """Return the writes whose transactions are in a set; all, if the record has only a part of it."""
    writes = list(writes)
    with suppress(GtidFormatError):
        return [write for write in writes if _contains(gtid_set, write)]
    return writes


def _contains(gtid_set: str, write: Write) -> bool:
    transaction = write.transaction
    if write.server.release.mariadb:
        own = MariadbGtidSet.parse(f"{transaction.mariadb_gtid}-{transaction.number}")
        return own <= MariadbGtidSet.parse(gtid_set)
    return MysqlGtidSet.parse(f"{transaction.server_uuid}:{transaction.number}") <= MysqlGtidSet.parse(gtid_set)
