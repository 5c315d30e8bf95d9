"""The input and the result of `decide`, and the names of its rows."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.record import MemberRecord
from services.recovery.core.cluster.situation import Situation
from services.recovery.core.decision.registry_gates import GateContext
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.shared.advice.advice import Advice
from services.shared.registry.policy import Policy
from services.shared.topology.channel import Upstream
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class Row(enum.Enum):
    """The names of the rows in `decide.py`."""

    WATCHED = enum.auto()
    ELECTED = enum.auto()
    SWITCHED_BY_HAND = enum.auto()
    CONTEST_ENDED = enum.auto()

    SKIP_COMPARED = enum.auto()
    SKIP_ACCEPTED = enum.auto()
    DOUBT_PASSED_ON = enum.auto()
    DOUBT_ACCEPTED = enum.auto()
    FORK_REFUTED = enum.auto()
    FORKED = enum.auto()
    FORK_RECEIVED = enum.auto()
    FORK_STAYS = enum.auto()
    SILENT_AT_SETBACK = enum.auto()
    PRIMARY_FORKED = enum.auto()
    FORK_ACCEPTED = enum.auto()
    WRITER_BY_DESIGN = enum.auto()
    WRITTEN_PAST = enum.auto()
    SKIPPED = enum.auto()
    NOT_ROLLED_BACK = enum.auto()
    CLAIM_OUTLASTED = enum.auto()
    BRANCH = enum.auto()
    PROMOTED_BY_HAND = enum.auto()
    NOT_CONFIRMED = enum.auto()
    CLAIM_NOT_CONFIRMED = enum.auto()
    WRITABLE_RIVAL = enum.auto()
    DETACHED_RIVAL = enum.auto()
    RESTARTED_RIVAL = enum.auto()
    CLAIM_ENDED = enum.auto()
    ATTACHED_BY_HAND = enum.auto()
    ATTACHED_UNCHECKED = enum.auto()
    ATTACHED_BY_OTHERS = enum.auto()
    FOLLOWS = enum.auto()
    OUT_OF_ORDER = enum.auto()
    CANNOT_APPLY = enum.auto()
    STRANDED = enum.auto()
    UNSERVED = enum.auto()
    CHANNEL_LOST = enum.auto()
    SILENT_AT_RESTART = enum.auto()
    COPY_OUTDATED = enum.auto()
    RETURN_COMPARED = enum.auto()
    RETURN_REFUSED = enum.auto()
    UNSERVED_BY_REPLICA = enum.auto()
    REPLICA_CONFIRMED = enum.auto()
    FIRST_CONFIRMED = enum.auto()
    RESTART_CONFIRMED = enum.auto()
    RECORD_OUTDATED = enum.auto()
    DEBT_CANCELLED = enum.auto()

    DEPOSED = enum.auto()
    UNFENCED = enum.auto()
    FENCE_LIFTED = enum.auto()
    FENCE_ENDED = enum.auto()
    STARTED_WRITABLE = enum.auto()
    WRITABLE_AGAIN = enum.auto()
    FENCE_BYPASSED = enum.auto()
    RIVAL_BYPASSED = enum.auto()
    PROMOTION_UNDONE = enum.auto()
    PROMOTION_RESTARTED = enum.auto()
    RIVAL = enum.auto()
    UNDECLARED_WRITER = enum.auto()

    OTHER_WRITER = enum.auto()
    BESIDE_RIVAL = enum.auto()
    FOREIGN_SOURCE = enum.auto()
    ADOPT = enum.auto()
    CONTESTED = enum.auto()
    WRITES_WITHOUT_DATA = enum.auto()
    NO_REPLICA = enum.auto()
    OTHER_SERVER = enum.auto()
    LOST_DATA = enum.auto()
    SILENT_REPLICA = enum.auto()
    FAILED = enum.auto()
    WRITES_CLOSED = enum.auto()
    STARTED_WITHOUT_WAIT = enum.auto()
    REOPEN = enum.auto()
    WRITES_OWED = enum.auto()
    FENCE_IN_FLIGHT = enum.auto()
    REPORTED = enum.auto()

    REWIND = enum.auto()
    RETURNED = enum.auto()
    NOT_COMPARED = enum.auto()
    CANNOT_REJOIN = enum.auto()
    REJOIN = enum.auto()
    COPY_COMPLETE = enum.auto()
    AWAITED = enum.auto()
    STOPPED = enum.auto()
    MISSED_RETURN = enum.auto()
    NEEDS_BACKUP = enum.auto()
    REBUILD = enum.auto()
    UNACKNOWLEDGED = enum.auto()
    NEEDS_REBUILD = enum.auto()
    REINSTALLED = enum.auto()
    DRIFT = enum.auto()


_ALARMS: Final = range(Row.RIVAL.value, Row.REPORTED.value + 1)
"""The rows about other writers and about the primary."""
_FINDINGS: Final = {
    RecoveryKind.DEAD_PRIMARY: FindingKind.DEAD_PRIMARY,
    RecoveryKind.FENCE: FindingKind.NEEDS_FENCE,
    RecoveryKind.RESTARTED_PRIMARY: FindingKind.RESTARTED_PRIMARY,
    RecoveryKind.READ_ONLY_PRIMARY: FindingKind.READ_ONLY_PRIMARY,
    RecoveryKind.REWIND: FindingKind.CAN_REWIND,
    RecoveryKind.REJOIN: FindingKind.CAN_REJOIN,
    RecoveryKind.REBUILD: FindingKind.NEEDS_REBUILD,
    RecoveryKind.RECONCILE: FindingKind.DURABILITY_REDUCED,
    RecoveryKind.UPSTREAM: FindingKind.UPSTREAM_NOT_RUNNING,
    RecoveryKind.STANDBY: FindingKind.STANDBY_MISPLACED,
    RecoveryKind.STOPPED_REPLICA: FindingKind.REPLICA_STOPPED,
}


@dataclass(frozen=True, slots=True)
class Action:
    """A procedure that a row calls for.

    Attributes:
        finding: Its reason, with the server and the kind of procedure.
        target: The server to adopt, or the primary that the server is compared with or attached to.
        is_reported: The finding is one of analysis; otherwise it follows from the record.
        is_requested: It is only planned, as if an operator had requested it.
    """

    row: Row
    finding: Finding
    target: InstanceKey | None = None
    is_reported: bool = False
    is_requested: bool = False

    @property
    def kind(self) -> RecoveryKind | None:
        """None: no procedure exists for its finding."""
        return self.finding.recovery

    @property
    def server(self) -> InstanceKey:
        return self.finding.instance

    @property
    def is_fence(self) -> bool:
        return self.kind is RecoveryKind.FENCE

    def is_met_by(self, plan: Plan) -> bool:
        """Return whether a dry run succeeds; that of an adoption must choose the server to adopt."""
        return plan.successor is not None and (self.row is not Row.ADOPT or plan.successor == self.target)


@dataclass(frozen=True, slots=True)
class Wait:
    """Something that primacy does not do now, with the reason and the advice.

    Attributes:
        on_leader: What blocks it on the leader, as far as this node can tell.
        action: The procedure that is held back; None: only an operator can decide.
        is_obsolete: Its finding takes a replaced server or a passive co-primary for the primary, so nothing is owed.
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
    def is_alarm(self) -> bool:
        """Whether writes or a failover depend on it; not if only one replica stays behind."""
        return self.row.value in _ALARMS

    @property
    def is_held(self) -> bool:
        """Whether it has a recovery or needs a decision, and is not about to be handled."""
        is_unconfirmed = self.action is not None and self.action.kind in (None, RecoveryKind.RECONNECT)
        return not is_unconfirmed and self.on_leader.blocker not in (BlockerKind.NOT_LEADER, BlockerKind.RECOVERY_OPEN)


@dataclass(frozen=True, slots=True)
class DecisionInput:
    """What is known when a cluster is decided. Its functions are pure, too.

    Attributes:
        findings: Those of its servers, the most urgent first.
        open: The procedure that is running.
        gate_time: When a gate of the cluster last changed, or a server returned; evidence of a failure must be newer.
        durability_differs: The settings of its servers differ from its durability.
        has_replication_account: The settings of this node have one, for servers without a channel.
        other_record: Returns the member of another cluster that has a server UUID.
        policy_of: Returns the policy of a server.
        situation: Returns the input of a plan for a server.
        plan: Returns the dry run of a procedure.
        has_rebuild_hook: The settings of this node have one.
        tails: For each server whose start waits for this decision, the GTID set that its agent could cut from its log.
    """

    cluster: Cluster
    findings: Sequence[Finding]
    open: Recovery | None
    now: datetime
    gate_time: datetime | None
    durability_differs: bool
    has_replication_account: bool
    other_record: Callable[[str], MemberRecord | None]
    policy_of: Callable[[InstanceKey], Policy]
    gate_context: Callable[[Finding], GateContext]
    situation: Callable[[InstanceKey], Situation]
    plan: Callable[[Action], Plan]
    has_rebuild_hook: bool = False
    tails: Mapping[InstanceKey, str] = field(default_factory=dict)

    @property
    def primary(self) -> Member:
        """The primary of a cluster that has one."""
        assert self.cluster.primary is not None
        return self.cluster.primary

    def with_members(self, records: Sequence[MemberRecord]) -> DecisionInput:
        """Return the input as if the record had these members."""
        cluster = self.cluster.with_members(records)
        return self if cluster is self.cluster else replace(self, cluster=cluster)

    def action(
        self, row: Row, kind: RecoveryKind, server: InstanceKey, reason: str, target: InstanceKey | None = None
    ) -> Action:
        """Return the call for a procedure that follows from the record."""
        record, uuid = self.cluster.record, self.cluster.snapshot.uuid_of(server)
        assert record is not None
        finding = Finding(record.cluster_id, record.alias, server, _FINDINGS[kind], True, uuid, reason)
        return Action(row, replace(finding, procedure=kind), target)

    def rehearse(self, kind: RecoveryKind, server: InstanceKey, target: InstanceKey | None = None) -> Plan:
        """Return the dry run of a procedure that an operator would request."""
        finding = Finding(self.cluster.cluster_id, "", server, FindingKind.UNKNOWN, actionable=True, procedure=kind)
        return self.plan(Action(Row.REPORTED, finding, target, is_requested=True))

    def wait(self, row: Row, kind: RecoveryKind | None, server: InstanceKey, reason: str, advice: Advice) -> Wait:
        """Return a wait for an operator, in place of a procedure of this kind; None: for a choice between writers."""
        code = (FindingKind.SEVERAL_PRIMARIES if kind is None else _FINDINGS[kind]).orchestrator_code
        blocked = BlockedFinding(self.cluster.cluster_id, server, code, BlockerKind.NOT_ACTIONABLE, reason, advice)
        return Wait(row, blocked, blocked)


@dataclass(slots=True)
class Decision:
    """What is to be recorded and done in one cluster.

    Attributes:
        rows: The rows that have matched.
        publish: A writer to publish without a procedure; nothing else is decided then.
        notes, removed: Changes of the record: members, and server UUIDs.
        procedure: The one to start. It was chosen with the notes, so they are written with its registration.
        fences: Servers that the open procedure must fence.
        cancels_changes: Servers with a finding for which an open topology change is cancelled.
        cancels_repairs: Servers for which any preemptible open procedure is cancelled.
        upstreams: The upstreams to record; None = unchanged.
        is_settled: The decision stays empty until the record, the registry or more than a position changes.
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
    upstreams: tuple[Upstream, ...] | None = None
