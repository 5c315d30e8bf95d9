"""The kinds and states of recoveries and of their steps."""

import enum
from collections.abc import Iterable
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from services.recovery.core.model.operations import (
    DEFAULT_DIALECT,
    Operation,
    Operations,
    apply_all,
    build_undo,
    dialect_of,
    render_sql,
)
from services.shared.mysql.dialect import Dialect
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class StepKind(enum.Enum):
    """The name under which a step is stored, in the usual order. Each has a class in `core/model/steps/`."""

    PREFLIGHT = "preflight"
    FENCE = "fence"
    LOCK_OUT = "lock_out"
    AWAIT_WRITES = "await_writes"
    DEMOTE = "demote"
    LOG_IN = "log_in"
    BLOCK = "block"
    FREEZE = "freeze"
    RESCUE = "rescue"
    END_RESCUE = "end_rescue"
    KILL = "kill"
    REWIND = "rewind"
    CHECK_ROWS = "check_rows"
    CHOOSE = "choose"
    SEMI_SYNC = "semi_sync"
    CONFIGURE = "configure"
    UPSTREAM = "upstream"
    SUSPEND = "suspend"
    CATCH_UP = "catch_up"
    APPLY = "apply"
    PROMOTE = "promote"
    MAKE_READ_ONLY = "make_read_only"
    MAKE_WRITABLE = "make_writable"
    PUBLISH = "publish"
    REPOINT = "repoint"
    ATTACH = "attach"
    INVENTORY = "inventory"
    PREPARE = "prepare"
    EXPORT = "export"
    COPY = "copy"
    COMPARE = "compare"
    RESTORE = "restore"
    DETACH = "detach"
    VERIFY = "verify"
    HOOK = "hook"
    STORE = "store"
    ROUTE = "route"
    CHANGE = "change"
    UNDO = "undo"
    RECONNECT = "reconnect"


STOP_PENDING: Final = "the server completes the stop later"
"""The outcome of a step whose `STOP REPLICA` has not ended in time. A client cannot withdraw that statement."""


class StepState(enum.Enum):
    """The state of a step; the last four are final. LOCK_OUT may stay planned when its recovery has ended."""

    PLANNED = "planned"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    UNKNOWN = "unknown"
    SKIPPED = "skipped"

    @property
    def ended(self) -> bool:
        return self not in (StepState.PLANNED, StepState.RUNNING)


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a plan or a recovery. `recovery.proto` explains the fields that are not listed here.

    A step that changes a server is written to the journal twice: as an *intent* before it runs, then with its result.

    Attributes:
        number: The step's place in its plan or recovery, starting at 1. It is 0 until the step is numbered.
        operations: The changes and the waits, in order. The proto's `statements` are rendered from them.
        hold: The time limit for the step's statements, counted from the proposal of its intent. It is None if the step
            needs none, as for a read. In a plan, None stands for the default of the step's kind.
        undo: The operations that roll the step back.
        planned: The proto's `planned_step`. In a topology change, it is the number of the plan's step that this step
            runs or undoes. A retry has a new `number`, but the same `planned`.
        dialect: The SQL dialect of the step's server, for showing the statements.
    """

    number: int
    kind: StepKind
    instance: InstanceKey | None = None
    operations: Operations = ()
    state: StepState = StepState.PLANNED
    start_time: datetime | None = None
    elapsed: timedelta | None = None
    outcome: str = ""
    error: str = ""
    remaining_statements: tuple[str, ...] = ()
    hold: timedelta | None = None
    source: InstanceKey | None = None
    subject: str = ""
    undo: Operations = ()
    planned: int = 0
    lane: int = 0
    purpose: str = ""
    dialect: Dialect = DEFAULT_DIALECT

    @property
    def statements(self) -> tuple[str, ...]:
        """The SQL of the step's operations, for display."""
        return render_sql(self.operations, self.dialect)

    @property
    def undo_statements(self) -> tuple[str, ...]:
        return render_sql(self.undo, self.dialect)

    @property
    def enables_writes(self) -> bool:
        return any(operation.enables_writes for operation in self.operations)

    def discards_relay_log(self, before: Instance) -> bool:
        """Return whether an operation deletes a relay log, if the server has the state `before` at the start."""
        for operation in self.operations:
            if operation.discards_relay_log(before):
                return True
            before = operation.apply(before)
        return False

    @property
    def repeatable(self) -> bool:
        return all(operation.repeatable for operation in self.operations)

    def apply(self, instance: Instance) -> Instance:
        """Return a server as it is after this step."""
        return apply_all(self.operations, instance)

    @property
    def is_first_entry(self) -> bool:
        """Whether this may be the step's first entry in the journal: its intent, or its success if it has no hold."""
        return self.state is StepState.RUNNING or (self.state is StepState.DONE and self.hold is None)

    @property
    def end_time(self) -> datetime | None:
        """When the step ended, or None if it has not ended or was not timed."""
        return self.start_time + self.elapsed if self.start_time is not None and self.elapsed is not None else None

    def get_operations[OperationT: Operation](self, kind: type[OperationT]) -> tuple[OperationT, ...]:
        return tuple(operation for operation in self.operations if isinstance(operation, kind))


def make_step(
    instance: Instance, kind: StepKind, operations: Iterable[Operation] = (), *, reversible: bool = False, **fields: Any
) -> Step:
    """Return an unnumbered step on a server. If `reversible`, its undo restores the server to the state `instance`."""
    step = Step(0, kind, instance.key, tuple(operations), dialect=dialect_of(instance), **fields)
    return replace(step, undo=build_undo(step.operations, instance)) if reversible else step


def number_steps(steps: Iterable[Step]) -> tuple[Step, ...]:
    return tuple(replace(step, number=number) for number, step in enumerate(steps, start=1))


class RecoveryKind(enum.Enum):
    """The kind of a recovery; the names are explained in `recovery.proto`."""

    DEAD_PRIMARY = "dead_primary"
    FENCE = "fence"
    DEAD_CO_PRIMARY = "dead_co_primary"
    DEAD_INTERMEDIATE = "dead_intermediate"
    DEAD_GROUP_MEMBER = "dead_group_member"
    TOPOLOGY_CHANGE = "topology_change"
    RECONCILE = "reconcile"
    DEGRADE = "degrade"
    UPSTREAM = "upstream"
    STANDBY = "standby"
    STOPPED_REPLICA = "stopped_replica"
    READ_ONLY_PRIMARY = "read_only_primary"
    RESTARTED_PRIMARY = "restarted_primary"
    REWIND = "rewind"
    REJOIN = "rejoin"
    REBUILD = "rebuild"
    FORCED_FAILOVER = "forced_failover"
    FORCED_TAKEOVER = "forced_takeover"
    SWITCHOVER = "switchover"

    RECONNECT = "reconnect"

    @property
    def counts_as_promotion(self) -> bool:
        """Whether this kind replaces a dead primary, and so counts for the cooldown and the circuit breaker."""
        return self in (RecoveryKind.DEAD_PRIMARY, RecoveryKind.DEAD_CO_PRIMARY)

    @property
    def keeps_primary_writable(self) -> bool:
        """Whether this kind ends a wait for replicas, or makes the recorded primary writable again."""
        return self in (RecoveryKind.DEGRADE, RecoveryKind.RESTARTED_PRIMARY, RecoveryKind.READ_ONLY_PRIMARY)

    @property
    def attaches(self) -> bool:
        """Whether this kind makes one server a replica of the current primary."""
        return self in (RecoveryKind.REJOIN, RecoveryKind.REBUILD)

    @property
    def reconciles(self) -> bool:
        """Whether this kind brings servers into their desired state. Such a recovery can be cancelled at any step."""
        return self in (
            RecoveryKind.RECONCILE,
            RecoveryKind.DEGRADE,
            RecoveryKind.UPSTREAM,
            RecoveryKind.STANDBY,
            RecoveryKind.STOPPED_REPLICA,
        )

    @property
    def concerns_replicas(self) -> bool:
        """Whether this kind acts on the replicas of the recovery's server as a whole.

        That is true of failovers, switchovers, the relocation of a dead source's replicas, and reconnections. It is
        also true of reopening a restarted primary, which reconnects its semi-sync replicas. The runner reads the live
        members again before it starts or resumes such a recovery.
        """
        return self not in (
            RecoveryKind.FENCE,
            RecoveryKind.READ_ONLY_PRIMARY,
            RecoveryKind.RECONCILE,
            RecoveryKind.DEGRADE,
            RecoveryKind.UPSTREAM,
            RecoveryKind.STANDBY,
            RecoveryKind.STOPPED_REPLICA,
            RecoveryKind.REWIND,
            RecoveryKind.REJOIN,
            RecoveryKind.REBUILD,
            RecoveryKind.TOPOLOGY_CHANGE,
        )

    @property
    def begins_with_freeze(self) -> bool:
        """Whether the first steps stop the IO threads of the failed server's replicas, and read their positions."""
        return self in (
            RecoveryKind.DEAD_PRIMARY,
            RecoveryKind.DEAD_CO_PRIMARY,
            RecoveryKind.FORCED_FAILOVER,
            RecoveryKind.FORCED_TAKEOVER,
        )

    @property
    def replaces_primary(self) -> bool:
        """Whether this kind promotes another server: any failover, or a switchover."""
        return self.begins_with_freeze or self is RecoveryKind.SWITCHOVER

    @property
    def about_replica(self) -> bool:
        """Whether the failed instance is a replica with replicas, so that no server is promoted."""
        return self in (RecoveryKind.DEAD_INTERMEDIATE, RecoveryKind.DEAD_GROUP_MEMBER)


class RecoveryState(enum.Enum):
    """The state of a recovery."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    SUCCEEDED_WITH_LOSSES = "succeeded_with_losses"
    OTHER_PROMOTED = "other_promoted"
    """A new primary is writable, but not the requested one."""
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def succeeded(self) -> bool:
        """Whether the recovery has reached its goal. For a promotion, this means that a new primary is writable."""
        return self in (RecoveryState.SUCCEEDED, RecoveryState.SUCCEEDED_WITH_LOSSES, RecoveryState.OTHER_PROMOTED)
