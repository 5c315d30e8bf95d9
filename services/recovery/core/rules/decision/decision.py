"""The input and result types of `decide`, which chooses the automatic actions for a cluster, and the rule names.

A *finding* is a detected problem of one server. A rule turns it into an `Action`, which is a recovery to start, or into
a `Wait`, which reports why no recovery starts. A *note* is the new stored record of one member.
"""

import enum
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.decision.registry_gates import GateContext
from services.shared.advice.advice import Advice, manual_repair
from services.shared.topology.channel import Upstream
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class Row(enum.Enum):
    """The name of each automatic recovery rule, that is, of each row in the tables of `rules.py`."""

    DEAD_PRIMARY = enum.auto()
    RESTARTED_PRIMARY = enum.auto()
    FAILOVER_BY_SQL = enum.auto()
    SPLIT_BRAIN_IN_AN_OUTAGE = enum.auto()
    RESTART_IN_A_SPLIT_BRAIN = enum.auto()
    NO_REPLICA_LEFT = enum.auto()
    PRIMARY_LOST_DATA = enum.auto()
    REPLICA_MAY_HAVE_MORE = enum.auto()
    WRITABLE_AFTER_DATA_LOSS = enum.auto()
    REINSTALLED_PRIMARY = enum.auto()
    OTHER_WRITER_AT_ITS_ADDRESS = enum.auto()
    RESTORED_INTO_ANOTHER_CLUSTER = enum.auto()
    RESTART_WITHOUT_SEMI_SYNC = enum.auto()
    WRITES_ARE_CLOSED = enum.auto()
    UNFINISHED_ROLLBACK = enum.auto()
    FENCE_IN_FLIGHT = enum.auto()
    NO_REPLICA_ACKNOWLEDGES = enum.auto()
    OTHER_FINDING = enum.auto()

    SPLIT_BRAIN = enum.auto()
    WRITABLE_CO_PRIMARY = enum.auto()
    FORMER_PRIMARY_IS_WRITABLE = enum.auto()
    FORMER_PRIMARY_IS_UNFENCED = enum.auto()
    RESTART_ENDS_A_FENCE = enum.auto()
    REPLICA_STARTS_WRITABLE = enum.auto()
    FORMER_PRIMARY_STARTS_WRITABLE = enum.auto()
    REPLICA_IS_FOUND_WRITABLE = enum.auto()
    READ_ONLY_IS_BYPASSED = enum.auto()

    FORMER_PRIMARY_RETURNS = enum.auto()
    FORMER_PRIMARY_CANNOT_REJOIN = enum.auto()
    GIVEN_UP_MEMBER_RETURNS = enum.auto()
    STOPPED_REPLICA = enum.auto()
    SOURCE_IS_BACK = enum.auto()
    REWIND = enum.auto()
    LEFT_BEHIND = enum.auto()
    REJOIN_IS_REFUSED = enum.auto()
    AUTOMATIC_REBUILD = enum.auto()
    ONLY_UNACKNOWLEDGED_WRITES = enum.auto()
    NEEDS_REBUILD = enum.auto()
    REINSTALLED_FORMER_PRIMARY = enum.auto()

    SWITCHOVER_BY_SQL = enum.auto()
    PROMOTED_BY_ANOTHER_TOOL = enum.auto()
    ELECTED_BY_ITS_GROUP = enum.auto()

    MISSED_A_DATA_LOSS = enum.auto()
    SEVERE_DRIFT = enum.auto()
    MISSED_A_RESTART = enum.auto()
    INTENDED_WRITER = enum.auto()
    PROMOTED_SERVER_IS_GONE = enum.auto()
    TWO_WRITERS = enum.auto()
    PROMOTED_BY_SQL = enum.auto()
    RESTART_IS_NO_PROMOTION = enum.auto()
    UNEXPLAINED_WRITER = enum.auto()
    DETACHED_WITH_WRITES = enum.auto()
    RESTARTED_WITH_WRITES = enum.auto()
    SPLIT_BRAIN_HAS_ENDED = enum.auto()
    REPAIRED_BY_HAND = enum.auto()
    ATTACHED_BY_ANOTHER_TOOL = enum.auto()
    REPLICATES_AGAIN = enum.auto()
    LOG_OUT_OF_ORDER = enum.auto()
    REJOIN_HAS_FAILED = enum.auto()
    RECEIVED_UNACKNOWLEDGED_WRITES = enum.auto()
    POWER_CUT_UNDOES_A_MOVE = enum.auto()
    SOURCE_WAS_REPLACED = enum.auto()
    SOURCE_LACKS_LOGS = enum.auto()
    REPLICA_IS_READ = enum.auto()
    PRIMARY_IS_READ = enum.auto()
    RESTART_IS_ACCEPTED = enum.auto()
    BINARY_LOG_WAS_RESET = enum.auto()
    ROLLBACK_IS_NEEDLESS = enum.auto()

    RECONCILIATION = enum.auto()
    """The last rule, in no table: corrects semi-sync, external channels, and sources of disaster-recovery replicas."""


_ALARMS: Final = range(Row.DEAD_PRIMARY.value, Row.WRITABLE_CO_PRIMARY.value + 1)
"""The rules whose blocked action is an alarm: those about the primary, a split brain or a writable co-primary.

This relies on the order of `Row`: a new rule about the primary must be declared within this range.
"""
_FINDINGS: Final = {
    RecoveryKind.DEAD_PRIMARY: FindingKind.DEAD_PRIMARY,
    RecoveryKind.FENCE: FindingKind.NEEDS_FENCE,
    RecoveryKind.RESTARTED_PRIMARY: FindingKind.RESTARTED_PRIMARY,
    RecoveryKind.READ_ONLY_PRIMARY: FindingKind.READ_ONLY_PRIMARY,
    RecoveryKind.REWIND: FindingKind.CAN_REWIND,
    RecoveryKind.REJOIN: FindingKind.CAN_REJOIN,
    RecoveryKind.REBUILD: FindingKind.NEEDS_REBUILD,
    RecoveryKind.RECONCILE: FindingKind.DURABILITY_REDUCED,
    RecoveryKind.DEGRADE: FindingKind.LOCKED_SEMI_SYNC_PRIMARY,
    RecoveryKind.UPSTREAM: FindingKind.UPSTREAM_NOT_RUNNING,
    RecoveryKind.STANDBY: FindingKind.STANDBY_MISPLACED,
    RecoveryKind.STOPPED_REPLICA: FindingKind.REPLICA_STOPPED,
}


@dataclass(frozen=True, slots=True)
class Action:
    """A recovery, such as a failover or a rejoin, that a rule requests for one server.

    Attributes:
        finding: The problem that the recovery is to solve, with the server and the kind of recovery.
        target: The server to make the primary, or the primary that the server is compared with or attached to.
        is_reported: True if the analysis service reported the finding, False if a rule derived it from the record.
        is_requested: The action is only a dry run, planned as if an operator had requested it.
        accept_loss: The assumed request accepts a loss that the policy forbids.
        passes_cooldown: The failover starts during a cooldown, so it must not lose an acknowledged write.
    """

    row: Row
    finding: Finding
    target: InstanceKey | None = None
    is_reported: bool = False
    is_requested: bool = False
    accept_loss: bool = False
    passes_cooldown: bool = False

    @property
    def kind(self) -> RecoveryKind | None:
        """The kind of recovery to run, such as a failover; None: primacy has no recovery for this problem."""
        return self.finding.recovery

    @property
    def server(self) -> InstanceKey:
        return self.finding.instance

    @property
    def is_fence(self) -> bool:
        return self.kind is RecoveryKind.FENCE

    @property
    def options(self) -> RecoveryOptions:
        """The options of the recovery, and of its dry run."""
        return RecoveryOptions(
            choose_successor=self.kind is RecoveryKind.SWITCHOVER,
            only_unacknowledged=self.passes_cooldown or self.row is Row.ONLY_UNACKNOWLEDGED_WRITES,
            accept_loss=self.accept_loss,
        )

    def is_met_by(self, plan: Plan) -> bool:
        """Return whether the dry run `plan` has succeeded; after a manual promotion, it must choose that server."""
        return plan.successor is not None and (self.row is not Row.FAILOVER_BY_SQL or plan.successor == self.target)


@dataclass(frozen=True, slots=True)
class Wait:
    """A problem on which primacy does not act now, with the reason and advice for the operator.

    Attributes:
        on_leader: What blocks the recovery on the Raft leader, as far as this node can tell.
        action: The recovery that is blocked; None: only an operator can decide.
        is_obsolete: The finding mistakes a replaced server or a passive co-primary for the primary, so no recovery is
            needed.
    """

    row: Row
    blocked: BlockedFinding
    on_leader: BlockedFinding
    action: Action | None = None
    is_obsolete: bool = False

    @property
    def server(self) -> InstanceKey:
        return self.blocked.instance

    @property
    def is_refused_failover(self) -> bool:
        """Whether a needed failover is blocked by the lack of a candidate, the policy, or a failed last attempt."""
        is_failover = self.action is not None and self.action.kind is not None and self.action.kind.counts_as_promotion
        refusals = BlockerKind.NO_PROMOTION_CANDIDATE, BlockerKind.POLICY, BlockerKind.LAST_ATTEMPT_FAILED
        lacks_proof = self.blocked.blocker is BlockerKind.ANTI_FLAPPING  # With it, the failover passes the cooldown.
        return is_failover and (self.blocked.blocker in refusals or lacks_proof)

    @property
    def is_alarm(self) -> bool:
        """Whether this blocked action affects writes or a failover, rather than only the repair of one replica."""
        return self.row.value in _ALARMS

    @property
    def is_held(self) -> bool:
        """Whether a needed recovery is blocked, or an operator must decide.

        False if the only obstacle is another running recovery, or that this node is not the Raft leader.
        """
        is_unconfirmed = self.action is not None and self.action.kind in (None, RecoveryKind.RECONNECT)
        return not is_unconfirmed and self.on_leader.blocker not in (BlockerKind.NOT_LEADER, BlockerKind.RECOVERY_OPEN)


@dataclass(frozen=True, slots=True)
class DecisionInput:
    """All that is needed to decide on the automatic actions in one cluster. The callable attributes are pure, too.

    Attributes:
        findings: The findings about the cluster's servers, the most urgent first.
        open: The recovery that is running in the cluster; None if there is none.
        gate_time: When a precondition of recoveries, such as a downtime, last changed, or a server returned; evidence
            of a failure must be newer.
        durability_differs: The semi-sync settings of the servers differ from the cluster's durability.
        other_record: Returns the member of another cluster that has a server UUID.
        situation: Returns the input of a plan for a server.
        plan: Returns the dry run of a procedure.
        tails: For each server whose start waits for this decision, the GTID set that its agent could cut from its log.
    """

    cluster: Cluster
    findings: Sequence[Finding]
    open: Recovery | None
    now: datetime
    gate_time: datetime | None
    durability_differs: bool
    other_record: Callable[[str], MemberRecord | None]
    gate_context: Callable[[Finding], GateContext]
    situation: Callable[[InstanceKey], Situation]
    plan: Callable[[Action], Plan]
    tails: Mapping[InstanceKey, str] = field(default_factory=dict)

    @property
    def primary(self) -> Member:
        """The recorded primary. The cluster must have one."""
        assert self.cluster.primary is not None
        return self.cluster.primary

    def with_members(self, records: Sequence[MemberRecord]) -> DecisionInput:
        """Return a copy of this input in which the cluster has `records` as its members."""
        cluster = self.cluster.with_members(records)
        return self if cluster is self.cluster else replace(self, cluster=cluster)

    def build_action(
        self, row: Row, kind: RecoveryKind, server: InstanceKey, reason: str, target: InstanceKey | None = None
    ) -> Action:
        """Return a recovery of `server` that the rule `row` calls for, without a report from the analysis service.

        `target` is the server to promote, or the primary that `server` is compared with or attached to.
        """
        record, uuid = self.cluster.record, self.cluster.snapshot.uuid_of(server)
        assert record is not None
        finding = Finding(record.cluster_id, record.alias, server, _FINDINGS[kind], True, uuid, reason)
        return Action(row, replace(finding, procedure=kind), target)

    def dry_run(
        self, kind: RecoveryKind, server: InstanceKey, target: InstanceKey | None = None, *, accept_loss: bool = False
    ) -> Plan:
        """Return the plan of a recovery of `server` as if an operator had requested it, without changing any server."""
        finding = Finding(self.cluster.cluster_id, "", server, FindingKind.UNKNOWN, actionable=True, procedure=kind)
        return self.plan(Action(Row.OTHER_FINDING, finding, target, is_requested=True, accept_loss=accept_loss))

    def build_wait(self, row: Row, kind: RecoveryKind | None, server: InstanceKey, reason: str, advice: Advice) -> Wait:
        """Return the report that `server` needs an operator, according to the rule `row`.

        `kind` is the recovery that primacy does not start; None: the operator must choose between several primaries.
        """
        code = (FindingKind.SEVERAL_PRIMARIES if kind is None else _FINDINGS[kind]).orchestrator_code
        advice = advice or manual_repair(server)
        blocked = BlockedFinding(self.cluster.cluster_id, server, code, BlockerKind.NOT_ACTIONABLE, reason, advice)
        return Wait(row, blocked, blocked)


@dataclass(slots=True)
class Decision:
    """The result of applying the recovery rules to one cluster: what to store, what to start, and what is blocked.

    Attributes:
        rows: The rules that have matched.
        publish: A writable server to record as the primary without a recovery; nothing else is decided then.
        notes, removed: The member records to store, and the server UUIDs of the members to remove.
        procedure: The recovery to start. It relies on `notes`, so both are stored in one Raft log entry.
        fences: Servers that the running recovery must fence.
        cancels_changes: Servers with a finding for which an open topology change is cancelled.
        cancels_repairs: Servers for which a less urgent running recovery is cancelled.
        upstreams: The replication channels from outside the cluster to record; None = unchanged.
        is_settled: Nothing is to be done until `deadline`, or until the record, the registry, or more than the
            replication position of a server changes.
        deadline: When to decide again, because commits will have waited too long for semi-sync; None = no such time.
    """

    rows: set[Row] = field(default_factory=set)
    publish: Instance | None = None
    notes: Sequence[MemberRecord] = ()
    removed: Sequence[str] = ()
    procedure: Action | None = None
    fences: list[InstanceKey] = field(default_factory=list)
    cancels_changes: list[InstanceKey] = field(default_factory=list)
    cancels_repairs: list[InstanceKey] = field(default_factory=list)
    waits: list[Wait] = field(default_factory=list)
    is_settled: bool = False
    deadline: datetime | None = None
    upstreams: tuple[Upstream, ...] | None = None
