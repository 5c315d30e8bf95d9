"""Recoveries, as they run and as the journal stores them."""

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.change import ChangeKind, ChangePlan
from services.recovery.core.model.finding import GateState
from services.recovery.core.model.plan import ExtraTransactions, Loss, Plan, PromotionCandidate
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.key import InstanceKey

AUTOMATIC: Final = "automatic"
"""The requester of a recovery that started automatically."""
DEFAULT_APPLY_TIMEOUT: Final = timedelta(seconds=10)
"""How long a promotion waits for an applier that makes no progress, unless a setting or the request overrides it."""


@dataclass(frozen=True, slots=True)
class PhaseTiming:
    """The duration of one phase of a recovery."""

    phase: str
    elapsed: timedelta


@dataclass(frozen=True, slots=True)
class InterruptedStep:
    """A step that an executor interrupted because the lease was lost.

    Attributes:
        recovery_id: The recovery, which stays open for the next leader.
        instance: `host:port` of the server, or "" if the step has no server.
        statement: The statement that got no response, or "" if no statement was running.
    """

    recovery_id: str
    fencing_token: int
    step: int
    kind: str
    instance: str
    statement: str
    why: str
    stop_time: datetime

    @property
    def outcome_known(self) -> bool:
        """Whether the state of the server is certain: every statement had been answered."""
        return not self.statement


@dataclass(frozen=True, slots=True)
class StoredInterruption:
    """An interrupted step as stored in the record of its recovery; fields as in `InterruptedStep`."""

    fencing_token: int
    step: int
    statement: str
    outcome_known: bool
    stop_time: datetime


@dataclass(frozen=True, slots=True)
class RecoverySelection:
    """A filter for recoveries. The default values select all stored recoveries."""

    recovery_id: str = ""
    cluster_id: str = ""
    failed: InstanceKey | None = None


@dataclass(frozen=True, slots=True)
class Acknowledgement:
    """The acknowledgement of a recovery, which then no longer blocks others."""

    owner: str
    reason: str
    time: datetime


@dataclass(frozen=True, slots=True)
class Precondition:
    """What a request is bound to. None is not checked.

    Attributes:
        epoch: The cluster's epoch, as the caller saw it.
        successor: The new primary of the plan that the caller saw.
        confirm: Raises `PlanChanged` if a plan does or gives up more than the one that the caller has confirmed.
        is_lossless: The confirmed plan gives up no data.
        request_digest: Identifies the request among those with the same ID; "" for primacy's own requests.
    """

    epoch: int | None = None
    successor: InstanceKey | None = None
    confirm: Callable[[Plan | ChangePlan], None] | None = None
    is_lossless: bool = False
    request_digest: str = ""


UNCONDITIONAL: Final = Precondition()


@dataclass(frozen=True, slots=True)
class RecoveryOptions:
    """The options of a requested recovery. Fields as in `recovery.proto`.

    Attributes:
        choose_successor: A switchover without a named successor may choose the best replica.
        start_replication: After a switchover the old primary replicates from the new one.
        primary_donor: A rebuild must copy from the primary.
        only_unacknowledged: The recovery may lose no acknowledged write, whatever the policy allows.
        accept_loss: An operator has accepted the loss of this failover, whatever the policy allows.
    """

    successor: InstanceKey | None = None
    choose_successor: bool = False
    start_replication: bool = True
    catch_up_timeout: timedelta | None = None
    reason: str = ""
    skip_hooks: bool = False
    standby: str = ""
    primary_donor: bool = False
    wait_for_writes: timedelta | None = None
    force: bool = False
    kill_long_writes: bool = False
    only_unacknowledged: bool = False
    accept_loss: bool = False


NO_OPTIONS: Final = RecoveryOptions()


@dataclass(frozen=True, slots=True)
class SemiSyncSource:
    """How a primary waits for acknowledgements of replicas."""

    wait_for_replica_count: int
    timeout: timedelta | None = None


@dataclass(frozen=True, slots=True)
class PromotionPosition:
    """The positions at which the binary logs of a failed primary and of its successor represent the same data."""

    failed: BinlogPosition
    successor: BinlogPosition


@dataclass(frozen=True, slots=True)
class Recovery:
    """A recovery. Fields as in `recovery.proto`.

    Attributes:
        failed: The server that the recovery is about, even if it is healthy: the old primary of a switchover, or the
            server to rejoin.
        successor: The replica to promote. If no server is promoted, it is usually the primary or the new source.
        interim: The replica from which the successor fetches transactions before its promotion, if any.
        expected_version: The version that the cluster record must have when the recovery is registered, or None for any
            version. It is not stored.
        is_routine: Its record must not displace those of failovers from the journal. Used only at registration.
    """

    recovery_id: str
    kind: RecoveryKind
    cluster_id: str
    failed: InstanceKey
    cluster_alias: str = ""
    failed_server_uuid: str = ""
    orchestrator_code: str = ""
    started_by: str = AUTOMATIC
    state: RecoveryState = RecoveryState.RUNNING
    successor: InstanceKey | None = None
    successor_server_uuid: str = ""
    candidates: tuple[PromotionCandidate, ...] = ()
    steps: tuple[Step, ...] = ()
    loss: Loss | None = None
    lost_replicas: tuple[InstanceKey, ...] = ()
    error: str = ""
    detect_time: datetime | None = None
    start_time: datetime | None = None
    end_time: datetime | None = None
    epoch: int = 0
    node: str = ""
    fencing_token: int = 0
    phases: tuple[PhaseTiming, ...] = ()
    stops: tuple[StoredInterruption, ...] = ()
    interim: InstanceKey | None = None
    extra: ExtraTransactions | None = None
    semi_sync_source: SemiSyncSource | None = None
    options: RecoveryOptions | None = None
    write_block: timedelta | None = None
    outage: timedelta | None = None
    outage_end_time: datetime | None = None
    outage_open: bool = False
    durability_lowered: bool = False
    cancelled_by: str = ""
    acknowledgement: Acknowledgement | None = None
    description: str = ""
    gates: tuple[GateState, ...] = ()
    policy: tuple[str, ...] = ()
    change: ChangePlan | None = None
    promotion_position: PromotionPosition | None = None
    waivers: tuple[str, ...] = ()
    expected_epoch: int | None = None
    expected_version: int | None = None
    trace_id: str = ""
    parent_span_id: str = ""
    failure_time: datetime | None = None
    rewound: str = ""
    log_readers: tuple[str, ...] = ()
    is_routine: bool = False
    request_digest: str = ""

    @property
    def counts_as_promotion(self) -> bool:
        """Whether this recovery replaces a dead primary if it succeeds. False if the primary stays the same."""
        publish = self.last_step(StepKind.PUBLISH)
        return self.kind.counts_as_promotion and (publish is None or publish.state is not StepState.SKIPPED)

    @property
    def starts_cooldown(self) -> bool:
        """Whether this is a completed automatic failover. A requested failover or an adoption starts no cooldown."""
        is_own_decision = self.started_by == AUTOMATIC and self.requested_successor is None
        return is_own_decision and self.counts_as_promotion and self.state.succeeded

    @property
    def yields_to_maintenance(self) -> bool:
        """Whether a downtime, a pause or the off switch stops this recovery.

        Writes may depend on a reconciliation, so only its start is checked. Of the recoveries of a read-only primary,
        those that complete primacy's own rollback have no finding of analysis.
        """
        if self.started_by != AUTOMATIC:
            return False
        if self.kind is RecoveryKind.READ_ONLY_PRIMARY:
            return bool(self.orchestrator_code)
        return not (self.kind.keeps_primary_writable or self.kind is RecoveryKind.RECONCILE)

    @property
    def promotion_time(self) -> datetime | None:
        """When the new primary began to accept writes, or None if no server was promoted."""
        promote = self.last_step(StepKind.PROMOTE)
        if promote is None or promote.start_time is None or promote.state is not StepState.DONE:
            return None
        return promote.end_time or promote.start_time

    @property
    def requested_successor(self) -> InstanceKey | None:
        return self.options.successor if self.options is not None else None

    @property
    def change_kind(self) -> ChangeKind | None:
        return None if self.change is None else self.change.kind

    @property
    def maybe_promoted(self) -> frozenset[InstanceKey]:
        """Servers whose promotion has no known result, because their answer or the leader was lost."""
        unanswered = (step for step in self.steps if step.kind is StepKind.PROMOTE and step.state is StepState.UNKNOWN)
        return frozenset(step.instance for step in unanswered if step.instance is not None)

    @property
    def routing_error(self) -> str:
        """Why applications did not reach the new primary when this promotion ended, or "" if no such error is known."""
        route = self.last_step(StepKind.ROUTE)
        if route is None or route.state is not StepState.FAILED:
            return ""
        return f"applications may not reach {self.successor}: {route.error}"

    def last_step(self, kind: StepKind, instance: InstanceKey | None = None) -> Step | None:
        """Return the newest step of a kind (on an instance, if given), or None."""
        for step in reversed(self.steps):
            if step.kind is kind and (instance is None or step.instance == instance):
                return step
        return None

    def is_done(self, kind: StepKind, instance: InstanceKey | None = None) -> bool:
        """Return whether the newest step of a kind (on an instance, if given) has succeeded."""
        step = self.last_step(kind, instance)
        return step is not None and step.state is StepState.DONE

    @property
    def is_published(self) -> bool:
        return self.is_done(StepKind.PUBLISH)

    @property
    def may_have_reassigned(self) -> bool:
        """Whether a server was or may have been promoted, or was attached: neither can be rolled back."""
        return bool(self.maybe_promoted) or self.is_done(StepKind.PROMOTE) or self.is_done(StepKind.ATTACH)

    @property
    def is_preemptible(self) -> bool:
        """Whether this recovery yields to a recovery that restores writes. A switchover does until it blocks writes."""
        if self.kind is RecoveryKind.SWITCHOVER:
            return self.last_step(StepKind.BLOCK) is None
        is_routine = self.kind.attaches or self.kind.reconciles
        return is_routine or self.kind in (RecoveryKind.TOPOLOGY_CHANGE, RecoveryKind.RECONNECT)

    def admits_purge(self, server: InstanceKey) -> bool:
        """Return whether a purge of a server's binary logs may run as a further step of this recovery.

        A cluster runs one recovery at a time, and a rebuild may take longer than the disks take to fill.
        """
        is_long = self.kind in (RecoveryKind.REBUILD, RecoveryKind.STOPPED_REPLICA)
        return is_long and server != self.failed and self.state is RecoveryState.RUNNING and not self.cancelled_by

    @property
    def suspended(self) -> InstanceKey | None:
        """The primary whose writes this recovery may have suspended and has not allowed again, or None."""
        suspend_step, reopen_step = self.last_step(StepKind.SUSPEND), self.last_step(StepKind.MAKE_WRITABLE)
        if suspend_step is None or suspend_step.state is StepState.SKIPPED:
            return None
        is_reopened = (
            reopen_step is not None and reopen_step.state is StepState.DONE and reopen_step.number > suspend_step.number
        )
        return None if is_reopened else suspend_step.instance

    @property
    def begun_copy(self) -> Step | None:
        """The newest COPY step of a rebuild that may have deleted data. Skipped steps do not count."""
        copies = (step for step in reversed(self.steps) if step.kind is StepKind.COPY)
        return next((copy for copy in copies if copy.state is not StepState.SKIPPED), None)

    def get_old_source(self, replica: InstanceKey | None) -> InstanceKey:
        """Return the source of a replica when it was frozen: the failed instance, or a dead replica below it."""
        freeze_step = self.last_step(StepKind.FREEZE, replica) if replica is not None else None
        return (freeze_step.source if freeze_step is not None else None) or self.failed

    def get_new_source(self, replica: InstanceKey) -> InstanceKey | None:
        """Return the source that a server should have in the end: its planned source, or else the new primary.

        The source that the choice has planned for the server comes first, then the source of its newest promotion or
        re-point that names one.
        """
        planned_sources = (candidate.source for candidate in self.candidates if candidate.instance == replica)
        assigned_sources = (
            step.source
            for step in reversed(self.steps)
            if step.instance == replica and step.kind in (StepKind.PROMOTE, StepKind.REPOINT)
        )
        return next(filter(None, (*planned_sources, *assigned_sources)), self.successor)


@dataclass(frozen=True, slots=True)
class JournalRecord:
    """The record of a recovery in the journal.

    Attributes:
        log_index: The index of the Raft log entry that last changed the record.
        close_time: When the record was closed, by the leader's clock.
    """

    recovery: Recovery
    open: bool
    fencing_token: int
    log_index: int
    register_time: datetime | None = None
    close_time: datetime | None = None

    @property
    def acknowledgement(self) -> Acknowledgement | None:
        return self.recovery.acknowledgement


def derive_trace_ids(recovery: Recovery) -> tuple[int, int]:
    """Return the trace ID of a recovery, and the ID of its first span."""
    recovery_number = uuid.UUID(recovery.recovery_id).int
    trace_id = int(recovery.trace_id, 16) if recovery.trace_id else recovery_number
    span_id = (recovery_number & 0xFFFF_FFFF_FFFF_FFFF) or 1  # A span ID has 64 bits, and 0 is invalid.
    return trace_id, span_id
