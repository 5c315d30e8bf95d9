"""The base class of steps, and of their results. Pure.

A `Step` is what plans show and the journal stores. A `Command` is a step to run: its class has the rules of that kind
of step, and its fields have the arguments that are not stored. A procedure gives the arguments that are its choice,
and `begin` adds those that follow from the state of the recovery.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import ClassVar, Protocol

from services.recovery.core.model.hooks import HookCall, HookPoint
from services.recovery.core.model.operations import Degrade, EndDegradation, Operations, SetSemiSync, dialect_of
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.servers.record import EffectKind
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of a command.

    Attributes:
        state: DONE, SKIPPED, FAILED (the server was not changed, or is as `remaining` says) or UNKNOWN.
        reading: The server as it is now, if the step has read it.
        dead: The server did not respond before anything was sent to it.
        gone: Its process has ended: connections to its endpoint are refused.
        operations: Those that were sent because the server was not as the plan assumed; None: the planned ones.
    """

    number: int
    state: StepState
    outcome: str = ""
    error: str = ""
    remaining: tuple[str, ...] = ()
    reading: Instance | None = None
    dead: bool = False
    gone: bool = False
    operations: Operations | None = None

    @property
    def done(self) -> bool:
        return self.state is StepState.DONE


@dataclass(frozen=True, slots=True, kw_only=True)
class GuardResult(StepResult):
    """Result of a step that was not executed, because it would have broken an invariant, or policy forbids it."""

    refusal: PlanRefusal

    @classmethod
    def of(cls, step: Step, refusal: PlanRefusal, reason: str) -> GuardResult:
        return cls(step.number, StepState.FAILED, error=reason, refusal=refusal)


@dataclass(frozen=True, slots=True)
class Context:
    """The state of a recovery at the moment when steps begin.

    Attributes:
        snapshot: The topology as discovery sees it now.
        was_primary: Returns False for a server that is known to be no former primary.
        has_agent: An agent responds on the host of the failed primary.
        apply_timeout: Longest time without progress of an applier, or the limit of the request.
        remembered_channel: The channel that the replicas of the cluster last had.
        hook_calls: Returns the calls of the hooks of a point, in order.
        writes_closed: An operator has closed the writes of the cluster.
    """

    snapshot: TopologySnapshot
    now: datetime
    was_primary: Callable[[InstanceKey | None], bool]
    has_agent: bool
    apply_timeout: timedelta
    remembered_channel: ReplicationChannel | None
    hook_calls: Callable[[HookPoint], tuple[HookCall, ...]]
    writes_closed: bool


class DryRun(Protocol):
    """The servers of a dry run, as values."""

    @property
    def fence_required(self) -> bool:
        """Whether policy promotes no server before the old primary is fenced."""

    def server(self, key: InstanceKey) -> Instance: ...

    def update(self, server: Instance) -> Instance:
        """Keep a changed server, and return it."""

    def has_crashed(self, key: InstanceKey) -> bool:
        """Return whether the process of a server is assumed to have ended."""


@dataclass(frozen=True)
class Command:
    """A step with its arguments. Its operations define the change, and its class the checks and waits around them.

    Attributes:
        started_in: The recovery when the step began; None: it has not begun.
        instance: The server to change or read, as last read; None: the step has no server, or has not begun.
        was_primary: False if the server is known to be no former primary.
        background: Only the end of the recovery waits for it.
    """

    kind: ClassVar[StepKind]
    hold: ClassVar[timedelta | None] = None
    """Longest time that its statements may run after its intent, at most 30 s. A step may have its own."""
    phase: ClassVar[str] = ""
    """The phase of a recovery that ends with it; empty: its time counts for the next one."""
    needs_intent: ClassVar[bool] = True
    """Whether it waits until the journal has its intent."""
    is_guarded: ClassVar[bool] = True
    """Whether the guards judge its operations."""
    promotes: ClassVar[bool] = False
    """Whether it makes a new primary, after which nothing is rolled back."""
    probes: ClassVar[bool] = False
    """Whether the step also probes its server. An unreachable one counts as unreadable, with no pending statements."""
    shows_progress: ClassVar[bool] = False
    """Whether it may take long, so that the journal shows how far it is."""
    is_dispensable: ClassVar[bool] = False
    """Whether a procedure may stop waiting for it once its server has failed."""

    step: Step
    started_in: Recovery | None = None
    instance: Instance | None = None
    was_primary: bool = True
    background: bool = False

    @property
    def recovery(self) -> Recovery:
        assert self.started_in is not None
        return self.started_in

    @property
    def source(self) -> InstanceKey:
        """The source of the server before the recovery changed it."""
        return self.recovery.source_before(self.step.instance)

    @property
    def successor(self) -> InstanceKey:
        """The new primary."""
        assert self.recovery.successor is not None
        return self.recovery.successor

    # Its course.

    def begin(self, context: Context) -> Command:
        """Return the command with the arguments that follow from the state of its recovery."""
        return self

    def ended(self, result: StepResult, now: datetime) -> Step:
        """Return the step as the journal stores it after a result."""
        assert result.state.ended
        step, nothing_sent = self.step, result.dead or isinstance(result, GuardResult)
        if result.operations is not None:
            dialect = step.dialect if result.reading is None else dialect_of(result.reading)
            step = replace(step, operations=result.operations, dialect=dialect)
        return replace(
            step,
            undo=() if nothing_sent else step.undo,
            state=result.state,
            elapsed=now - step.start_time if step.start_time else None,
            outcome=result.outcome,
            error=result.error,
            remaining_statements=step.statements if nothing_sent and not self.probes else result.remaining,
        )

    def ended_phase(self) -> str:
        return self.phase

    # In a dry run.

    def assume(self, dry_run: DryRun) -> StepResult:
        """Return the result in a dry run: on a server that responds, the operations have their declared effect."""
        step = self.step
        if step.instance is None:
            return self.done()
        server = dry_run.server(step.instance)
        if not server.reading.last_check_valid:
            gone = dry_run.has_crashed(server.key)
            return StepResult(step.number, StepState.FAILED, error=server.reading.error, dead=True, gone=gone)
        _ = step.statements  # Raises ValueError for a malformed setting, as the execution would.
        return self.assume_success(dry_run.update(step.apply(server)), dry_run)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        """Return the result in a dry run, for a server as the operations have left it."""
        return self.done(self.step.outcome)

    def done(self, outcome: str = "", reading: Instance | None = None) -> StepResult:
        return StepResult(self.step.number, StepState.DONE, outcome, reading=reading)

    # In the record of the cluster. These take a stored step, since a former leader may have run it.

    @classmethod
    def role_after(cls, step: Step, before: Role, recovery: Recovery) -> Role | None:
        """Return the role that a step in its present state gives its server; None: it gives none."""
        return None

    @classmethod
    def effects(cls, step: Step) -> Iterator[EffectKind]:
        """Yield what the record must show of a step's server; its intent lists a server before it acknowledges."""
        if step.is_first_entry and any(switch.replica for switch in step.operations_of(SetSemiSync)):
            yield EffectKind.ACKNOWLEDGES
        if step.is_first_entry and step.operations_of(Degrade):
            yield EffectKind.DEGRADED
        if step.state is StepState.DONE and step.operations_of(EndDegradation):
            yield EffectKind.IN_SYNC
