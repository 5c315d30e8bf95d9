"""The base class of steps, and of their results. Pure.

- A `Step` is what plans show and the journal stores.
- A `Command` is a step that is about to run. Its class has the rules for that kind of step, and its fields have the
  arguments that are not stored. The procedure passes some arguments, and `begin` adds the rest from the recovery.
- The intent of a step is its journal entry in the state RUNNING. It is committed before the step changes a server, so
  that a new leader knows what may have happened.
- The hold of a step is how long its statements may run after the intent, even if the lease ends meanwhile.
- The undo of a step is the list of operations that roll it back.
"""

from collections.abc import Iterator
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import ClassVar, Protocol

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.hooks import HookCall, HookPoint
from services.recovery.core.model.operations import Degrade, EndDegradation, Operations, SetSemiSync, dialect_of
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import Step, StepKind, StepState
from services.shared.group.record import EffectKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of a command.

    Attributes:
        state: DONE, SKIPPED, FAILED or UNKNOWN. After FAILED, the server is unchanged, or `remaining` lists the
            statements that were not run.
        reading: The server as it is now, if the step has read it.
        dead: The server did not respond before anything was sent to it.
        gone: The server's process has ended: its port refuses connections.
        operations: The operations that were sent instead, because the server differed from the plan. None if the
            planned operations were sent.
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


class RunState(Protocol):
    """The attributes of a `Run` that a step reads when it begins."""

    cluster: Cluster
    snapshot: TopologySnapshot
    now: datetime
    has_agent: bool
    apply_timeout: timedelta

    def list_hook_calls(self, point: HookPoint) -> tuple[HookCall, ...]: ...


class DryRun(Protocol):
    """The servers of a dry run, as values."""

    @property
    def fence_required(self) -> bool:
        """Whether policy promotes no server before the old primary is fenced."""

    def server(self, key: InstanceKey) -> Instance: ...

    def update(self, server: Instance) -> Instance:
        """Store a changed server in the model, and return it."""

    def has_crashed(self, key: InstanceKey) -> bool:
        """Return whether the process of a server is assumed to have ended."""


@dataclass(frozen=True)
class Command:
    """A step with its arguments. Its operations define the change, and its class the checks and waits around them.

    Attributes:
        started_in: The recovery as it was when the step began. None before the step begins.
        instance: The server to change or read, as last read. None if the step has no server, or has not begun.
        was_primary: False if the server is known to be no former primary.
        background: The procedure does not wait for this step, but the recovery ends only after it.
    """

    kind: ClassVar[StepKind]
    handler: ClassVar[str] = "handlers.run_on_server"
    """The coroutine in `controller/` that runs the step, as `module.function`. The core must not import it."""
    sql_handler: ClassVar[str] = ""
    """The function in `execute/` that sends its statements in a thread, as `module.function`; empty = there is none."""
    hold: ClassVar[timedelta | None] = None
    """The default hold for this kind of step, at most 30 s. `Step.hold` overrides it."""
    phase: ClassVar[str] = ""
    """The timed phase of a recovery that ends with this step. If empty, the step's time counts for the next phase."""
    needs_intent: ClassVar[bool] = True
    """Whether the step starts only after the journal has its intent."""
    ends_alone: ClassVar[bool] = False
    """Whether its result is written, its phase ends, and due side effects start while parallel steps still run."""
    is_guarded: ClassVar[bool] = True
    """Whether the guards check the step's operations."""
    promotes: ClassVar[bool] = False
    """Whether the step makes a new primary. After that, nothing is rolled back."""
    reassigns: ClassVar[bool] = False
    """Whether the step makes its server the primary, or attaches it to the primary."""
    probes: ClassVar[bool] = False
    """Whether the step also reads its server. If it gets no reading, the server counts as unreadable, and the step's
    statements are not listed as remaining."""
    shows_progress: ClassVar[bool] = False
    """Whether the step may take long, so that the journal shows its progress."""
    is_dispensable: ClassVar[bool] = False
    """Whether a procedure may stop waiting for the step once its server has failed."""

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
        return self.recovery.get_old_source(self.step.instance)

    @property
    def successor(self) -> InstanceKey:
        """The new primary."""
        assert self.recovery.successor is not None
        return self.recovery.successor

    # Start and end.

    def begin(self, run: RunState) -> Command:
        """Return the command with the arguments that follow from the state of its recovery."""
        return self

    def finish_step(self, result: StepResult, now: datetime) -> Step:
        """Return the step as the journal stores it after a result."""
        assert result.state.ended
        # A step that has sent nothing needs no undo. All its statements remain, unless it is a probe.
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

    def get_ended_phase(self) -> str:
        """Return the timed phase that ends with this command."""
        return self.phase

    # In a dry run.

    def assume(self, dry_run: DryRun) -> StepResult:
        """Return the result in a dry run. If the server responds, the operations have their declared effect."""
        step = self.step
        if step.instance is None:
            return self.done()
        server = dry_run.server(step.instance)
        if not server.responds:
            gone = dry_run.has_crashed(server.key)
            return StepResult(step.number, StepState.FAILED, error=server.reading.error, dead=True, gone=gone)
        _ = step.statements  # Raises ValueError for a malformed setting, as the execution would.
        return self.assume_success(dry_run.update(step.apply(server)), dry_run)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        """Return the result in a dry run. `server` already shows the effect of the operations."""
        return self.done(self.step.outcome)

    def done(self, outcome: str = "", reading: Instance | None = None) -> StepResult:
        return StepResult(self.step.number, StepState.DONE, outcome, reading=reading)

    # Effects on the cluster record. These methods take a stored step, because a former leader may have run it.

    @classmethod
    def get_role_after(cls, step: Step, before: Role, recovery: Recovery) -> Role | None:
        """Return the role that the step gives its server in the step's present state, or None if the role stays."""
        return None

    @classmethod
    def list_effects(cls, step: Step) -> Iterator[EffectKind]:
        """Yield the facts that the cluster record must store about the step's server.

        The intent already stores that a replica acknowledges, or that the cluster is degraded. So the record never
        promises more durability than the servers provide.
        """
        if step.is_first_entry and any(switch.replica for switch in step.get_operations(SetSemiSync)):
            yield EffectKind.ACKNOWLEDGES
        if step.is_first_entry and step.get_operations(Degrade):
            yield EffectKind.DEGRADED
        if step.state is StepState.DONE and step.get_operations(EndDegradation):
            yield EffectKind.IN_SYNC
        if step.is_first_entry and cls.reassigns:
            yield EffectKind.REASSIGNED
