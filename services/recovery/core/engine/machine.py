"""Drives a procedure without I/O: takes the results of steps, and returns what to write and to execute next.

    hooks before -> the procedure -> hooks after -> end
                    after PUBLISH, in the background: key-value stores, and the hooks of the promotion

The runner and the dry run use the same machine. These rules hold for every procedure:

- A command that changes a server is returned only together with the intent of its step, or after it. The end of one
  step and the intents of the next share a journal entry.
- Before a command is executed, `objection` applies the guards to it.
- A new leader marks running steps as unknown and appends further ones, so the history shows which leader did what.
- No other recovery of a cluster can be registered while one is open, so this one fences former primaries that return.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.commands import (
    ApplierCommand,
    AttachCommand,
    Command,
    CompareCommand,
    FenceCommand,
    FenceResult,
    FreezeCommand,
    GuardResult,
    HookCommand,
    RescueCommand,
    RescueResult,
    StepResult,
    VerifyCommand,
)
from services.recovery.core.durability import remembered_channel
from services.recovery.core.hooks import (
    NO_HOOKS,
    Due,
    Hook,
    HookCall,
    HookFacts,
    HookPoint,
    Hooks,
    aborted_by,
    due,
    hooks_after,
    hooks_before,
    parallel_hooks,
)
from services.recovery.core.model.errors import TooLateToCancel
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import OF_DATA, RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.operations import StopReplica, dialect_of
from services.recovery.core.policy import DEFAULT_POLICY, PlanningPolicy
from services.recovery.core.procedures.changes.procedure import change_topology
from services.recovery.core.procedures.failover import failover
from services.recovery.core.procedures.fence import fence_former_primary
from services.recovery.core.procedures.rebuild import rebuild
from services.recovery.core.procedures.reconcile import reconcile
from services.recovery.core.procedures.reconnect import reconnect
from services.recovery.core.procedures.rejoin import rejoin
from services.recovery.core.procedures.relocate import relocate
from services.recovery.core.procedures.reopen import reopen
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.recovery.core.procedures.standby import move_for_standby
from services.recovery.core.procedures.steps import fence_step
from services.recovery.core.procedures.switchover import switchover
from services.recovery.core.procedures.upstream import reconcile_upstreams
from services.recovery.core.safety.loss import actual_loss, corrected
from services.recovery.core.safety.no_avoidable_loss import why_abandons, why_only_copy
from services.recovery.core.safety.single_writer import possible_writers, why_never_writable, why_second_writer
from services.recovery.core.situation import instance_of, is_absent, is_current
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

PROCEDURES: Final[Mapping[RecoveryKind, Callable[[Run], Procedure[None]]]] = {
    RecoveryKind.DEAD_PRIMARY: failover,
    RecoveryKind.DEAD_CO_PRIMARY: failover,
    RecoveryKind.FORCED_FAILOVER: failover,
    RecoveryKind.FORCED_TAKEOVER: failover,
    RecoveryKind.SWITCHOVER: switchover,
    RecoveryKind.DEAD_INTERMEDIATE: relocate,
    RecoveryKind.DEAD_GROUP_MEMBER: relocate,
    RecoveryKind.FORMER_PRIMARY: fence_former_primary,
    RecoveryKind.REJOIN: rejoin,
    RecoveryKind.REBUILD: rebuild,
    RecoveryKind.READ_ONLY_PRIMARY: reopen,
    RecoveryKind.RESTARTED_PRIMARY: reopen,
    RecoveryKind.RECONCILE: reconcile,
    RecoveryKind.UPSTREAM: reconcile_upstreams,
    RecoveryKind.STANDBY: move_for_standby,
    RecoveryKind.RECONNECT: reconnect,
    RecoveryKind.TOPOLOGY_CHANGE: change_topology,
}
_CANCELLABLE: Final = (
    reconcile,
    reconcile_upstreams,
    move_for_standby,
    failover,
    switchover,
    rejoin,
    rebuild,
    change_topology,
)

HOLDS: Final = {
    StepKind.FENCE: timedelta(seconds=5),
    StepKind.MAKE_READ_ONLY: timedelta(seconds=10),
    StepKind.BLOCK: timedelta(seconds=15),
    StepKind.FREEZE: timedelta(seconds=15),
    StepKind.RESCUE: timedelta(seconds=30),
    StepKind.END_RESCUE: timedelta(seconds=30),
    StepKind.DEMOTE: timedelta(seconds=20),
    StepKind.LOG_IN: timedelta(seconds=30),
    StepKind.CATCH_UP: timedelta(seconds=20),
    StepKind.DRAIN: timedelta(seconds=20),
    StepKind.PROMOTE: timedelta(seconds=20),
    StepKind.MAKE_WRITABLE: timedelta(seconds=10),
    StepKind.SEMI_SYNC: timedelta(seconds=20),
    StepKind.CONFIGURE: timedelta(seconds=30),
    StepKind.UPSTREAM: timedelta(seconds=30),
    StepKind.ATTACH: timedelta(seconds=30),
    StepKind.PREPARE: timedelta(seconds=30),
    StepKind.DETACH: timedelta(seconds=20),
    StepKind.COPY: timedelta(seconds=30),
    StepKind.REPOINT: timedelta(seconds=30),
    StepKind.STORE: timedelta(seconds=10),
    StepKind.RESTORE: timedelta(seconds=20),
    StepKind.CHANGE: timedelta(seconds=30),
    StepKind.UNDO: timedelta(seconds=30),
    StepKind.RECONNECT: timedelta(seconds=15),
}
"""Longest time that the statements of a step may run after its intent. None exceeds 30 s."""


_PHASES: Final = {
    StepKind.DEMOTE: "prepare",
    StepKind.LOG_IN: "prepare",
    StepKind.BLOCK: "block",
    StepKind.DRAIN: "drain",
    StepKind.RESCUE: "rescue",
    StepKind.END_RESCUE: "rescue",
    StepKind.CATCH_UP: "catch_up",
    StepKind.PROMOTE: "promote",
    StepKind.PUBLISH: "publish",
    StepKind.REPOINT: "repoint",
    StepKind.RESTORE: "restore",
}
_FRESH: Final = timedelta(milliseconds=100)
"""Maximum age of a reading for the guards. In an undisturbed failover, those of the freeze are younger."""
_MOST_FENCES: Final = 5
"""Maximum number of attempts of one recovery to fence a server; later ones are separate recoveries."""
_FENCE_PAUSE: Final = timedelta(seconds=1)
"""After a server disappears again, its last reading is up to one poll interval old."""
PRE_HOOK_FAILED: Final = "PRE_HOOK_FAILED"
"""Prefix of a recovery's error if a hook stopped it before any change."""


@dataclass(frozen=True, slots=True)
class SideEffects:
    """The hooks and key-value stores of a recovery; procedures do not know about them.

    Attributes:
        automatic: The cluster is recovered automatically.
        description: The finding in one sentence; empty = not known.
        fence_required: Fencing hooks are called if the failed primary does not respond.
        has_routers: A promotion ends when the routers have the new primary.
    """

    hooks: Hooks = NO_HOOKS
    stores: tuple[str, ...] = ()
    automatic: bool = False
    description: str = ""
    fence_required: bool = False
    has_routers: bool = False


NO_SIDE_EFFECTS: Final = SideEffects()


@dataclass(frozen=True, slots=True)
class Actions:
    """The next actions of a recovery.

    Attributes:
        record: Steps to write to the journal, in one entry.
        early: Numbers of the commands that need not wait for that entry: they change no server, or an earlier entry
            has their intent.
        close: The recovery has ended: close its record after everything else.
    """

    record: tuple[Step, ...] = ()
    commands: tuple[Command, ...] = ()
    early: frozenset[int] = frozenset()
    close: bool = False


class RecoveryMachine:
    """One recovery, from its registration or its adoption by a new leader to its end."""

    def __init__(
        self,
        recovery: Recovery,
        drain_timeout: timedelta = timedelta(seconds=10),
        policy: PlanningPolicy = DEFAULT_POLICY,
        side_effects: SideEffects = NO_SIDE_EFFECTS,
        former_primaries: frozenset[InstanceKey] | None = None,
        *,
        has_agent: bool = False,
        recorded_position: str = "",
    ) -> None:
        """Continue from the current state of a recovery.

        Args:
            drain_timeout: Longest time without progress of the candidate's applier, unless the request sets a limit.
            former_primaries, has_agent, recorded_position: See `Situation`.
        """
        self.run = Run(recovery, policy, drain_timeout, former_primaries)
        self.run.rebuild_hook = next((hook.subject for hook in side_effects.hooks.at(HookPoint.REBUILD)), "")
        self.run.has_agent = has_agent and PROCEDURES[recovery.kind] is failover
        self.run.recorded_position = recorded_position
        self.run.has_routers = side_effects.has_routers
        self._side_effects = side_effects
        self._procedure = self._with_hooks()
        self._replicas: tuple[InstanceKey, ...] = ()
        """Replicas of the failed instance at the start: they will have another source later."""
        self._running: dict[int, Command] = {}
        self._background: set[int] = set()
        """Running steps that only the end of the recovery waits for."""
        self._started: list[Command] = []
        self._awaited: list[Step] | None = None
        """The steps that the procedure has yielded; None: it has not begun."""
        self._can_do_without: Callable[[], bool] | None = None
        self._results: dict[int, StepResult] = {}
        self._written = recovery
        self._late_fences: dict[InstanceKey, datetime] = {}
        self._cancelled_by = ""

    @property
    def recovery(self) -> Recovery:
        return self.run.recovery

    # Events.

    def start(self, snapshot: TopologySnapshot, now: datetime) -> Actions:
        """Start a new recovery: its first steps are written to the journal together with its registration."""
        self.run.snapshot, self.run.now, self.run.phase_time = snapshot, now, now
        if self.run.is_stranger(self.run.old_primary):
            self.run.observe(self.run.old_primary)
        self.run.has_agent &= not is_absent(self.run.old_primary)  # Its files are not those of the primary.
        self._replicas = tuple(replica.key for replica in snapshot.direct_replicas(self.recovery.failed))
        return self._advance()

    def registered(self, now: datetime) -> None:
        self.run.now = now
        self.run.end_phase("register")

    def resume(self, snapshot: TopologySnapshot, now: datetime, readings: Iterable[Instance] = ()) -> Actions:
        """Continue where a former leader stopped, with new readings of the servers that it worked on."""
        self.observe(readings, snapshot, now)
        for step in self.recovery.steps:
            if step.state is StepState.RUNNING:
                self.run.record(replace(step, state=StepState.UNKNOWN, error="the recovery leader was lost"))
            elif step.state is StepState.PLANNED:
                self.run.record(step)  # With the new fencing token.
        return self.start(snapshot, now)

    def observe(self, readings: Iterable[Instance], snapshot: TopologySnapshot, now: datetime) -> None:
        """Take new readings of servers."""
        self.run.snapshot, self.run.now = snapshot, now
        for server in readings:
            self.run.observe(server)

    def ended(self, result: StepResult, snapshot: TopologySnapshot, now: datetime) -> Actions | None:
        """Take the result of a command; return the next actions, or None while the procedure waits for others."""
        self.observe((), snapshot, now)
        step = self.run.record(_ended(self._running.pop(result.number).step, result, now))
        self._results[step.number] = result
        self.run.learn(step, result)
        self._correct_loss(step)
        return self._advance() if self._running.keys() <= self._background else None

    def needless_waits(self, snapshot: TopologySnapshot, now: datetime) -> list[Step]:
        """Return the running steps if all are freezes of replicas that have failed, and the procedure needs none.

        Such a replica is treated like one that has failed a moment earlier, and was not frozen at all.
        """
        steps = [command.step for number, command in self._running.items() if number not in self._background]
        if self._can_do_without is None or not steps or any(step.kind is not StepKind.FREEZE for step in steps):
            return []
        self.observe((), snapshot, now)
        have_failed = all(step.instance and self.run.server(step.instance).reading.has_failed for step in steps)
        return steps if have_failed and self._can_do_without() else []

    def progressed(self, progress_of: Callable[[InstanceKey], str]) -> Actions | None:
        """Return the journal entry that shows the progress of long steps; None if there is nothing to show."""
        steps = (
            command.step
            for command in self._running.values()
            if isinstance(command, ApplierCommand | RescueCommand)
            or command.step.kind in (StepKind.AWAIT_WRITES, *OF_DATA)
        )
        shown = [
            replace(step, outcome=progress)
            for step in steps
            if step.instance and (progress := progress_of(step.instance))
        ]
        shown = [step for step in shown if step not in self.recovery.steps]
        return Actions(tuple(map(self.run.record, shown))) if shown else None

    def cancel(self, by: str) -> None:
        """Roll back all changes and end, as soon as the running steps have ended.

        Raises:
            TooLateToCancel: A server may have been promoted, or the changes cannot be rolled back.
        """
        if not self._is_reversible:
            why = (
                f"it has ended, its candidate is being promoted, or a {self.recovery.kind.value} cannot be rolled back"
            )
            raise TooLateToCancel(self.recovery.recovery_id, why)
        self._cancelled_by = by

    @property
    def _is_reversible(self) -> bool:
        recovery = self.recovery
        if (
            PROCEDURES[recovery.kind] not in _CANCELLABLE
            or recovery.state is not RecoveryState.RUNNING
            or recovery.error
        ):
            return False
        promoting = recovery.maybe_promoted or any(
            command.step.kind is StepKind.PROMOTE for command in self._running.values()
        )
        return not (promoting or self.run.is_done(StepKind.PROMOTE) or self.run.is_done(StepKind.ATTACH))

    # The guards.

    def to_read(self, step: Step, *, everything: bool = False) -> list[Instance]:
        """Return the servers that must be read before the guards are applied to a step.

        A silent server is read again only after discovery has reached it, since the attempt would take a timeout. One
        whose port refused the last probe is read once: it may have started since, and another refusal is immediate.

        Args:
            everything: Also those with a recent reading, to confirm an objection.
        """
        run = self.run
        if step.instance is None:
            return []
        if not step.enables_writes and not everything:
            server, read_time = run.server(step.instance), run.read_times.get(step.instance)
            if step.discards_relay_log(server):
                return [] if read_time else [server]
            # Its applier may have failed since it was read.
            may_discard = step.discards_relay_log(StopReplica().apply(server))
            return [server] if may_discard and (read_time is None or run.now - read_time > _FRESH) else []
        due_servers = []
        for member in run.situation().cluster:
            read_time, discovered = run.read_times.get(member.key), instance_of(run.snapshot, member.key).reading
            if not member.reading.has_failed:
                is_due = everything or read_time is None or run.now - read_time > _FRESH
            elif read_time is None:
                is_old = run.now - (discovered.last_checked_time or run.now) > _FRESH
                is_due = is_old and discovered.error_number == errno.ECONNREFUSED
            else:
                seen_time = discovered.last_seen_time
                is_due = discovered.last_check_valid and bool(seen_time and seen_time > read_time)
            if is_due:
                due_servers.append(member)
        return due_servers

    def objection(self, step: Step) -> GuardResult | None:
        """Return the result of a step that would break an invariant; None: it may be executed."""
        if step.instance is None or not (
            step.enables_writes or step.discards_relay_log(self.run.server(step.instance))
        ):
            return None
        if step.kind is StepKind.UPSTREAM:  # The upstream sends the content of a relay log again.
            return None
        if step.kind is StepKind.CONFIGURE:  # It stops an applier only after the whole relay log is applied.
            return None
        situation, server, recovery = self.run.situation(), self.run.server(step.instance), self.recovery

        # Without GTID, a re-point after a promotion applies the relay log to the common position first.
        for source in _discarded_relay_logs(step, server) if recovery.promotion_position is None else ():
            if problem := why_only_copy(server, source, (*situation.cluster, self.run.server(source))):
                return GuardResult.of(step, PlanRefusal.VETO, problem)

        # A promotion that a former leader has carried out is only completed.
        if not step.enables_writes or self.run.was_promoted(server):
            return None
        writers = possible_writers(situation, besides=server.key)
        if problem := why_never_writable(server) or why_second_writer(writers):
            return GuardResult.of(step, PlanRefusal.PRIMARY_NOT_UNIQUE, problem)
        # A primary that never stopped writing seems to lack what its replicas have received since it was read.
        promotes = step.kind is StepKind.PROMOTE
        if (promotes or not server.writable) and (
            problem := why_abandons(situation, server, recovery.loss if promotes else None)
        ):
            return GuardResult.of(step, PlanRefusal.VETO, problem)
        self.run.update(waivers=tuple(map(str, writers)))
        return None

    # From the procedure to commands.

    def _advance(self) -> Actions:
        run, awaited = self.run, self._awaited
        if awaited and (kind := awaited[-1].kind) in _PHASES:
            is_before_repoint = kind is StepKind.DRAIN and run.is_done(StepKind.PROMOTE)
            run.end_phase(_PHASES[StepKind.REPOINT if is_before_repoint else kind])
        try:
            if awaited is None:
                batch = next(self._procedure)
            elif self._cancelled_by and not self.recovery.cancelled_by and self._is_reversible:
                run.update(cancelled_by=self._cancelled_by)
                batch = self._procedure.throw(Abort(f"cancelled by {self._cancelled_by}"))
            else:
                batch = self._procedure.send([self._results[step.number] for step in awaited])
            while not batch.steps and self._running.keys() <= self._background:
                batch = self._procedure.send([])
        except StopIteration:
            batch = Together([])

        announced = run.take_announced(batch.steps)
        self._awaited = announced or [self._intent(step) for step in batch.steps]
        run.announced, self._can_do_without = [self._intent(step) for step in batch.then], batch.can_do_without
        for step in self._awaited:
            self._start(self._command(step, batch))
        self._start_side_effects()

        # A step waits for the entry with its intent, and for one with a position that cannot be determined after it.
        has_position = self._written.promotion_position == self.recovery.promotion_position
        covered = [step for step in announced if has_position and run.is_written(step)]
        if covered and not run.has_unwritten_intent and not run.is_done(StepKind.PUBLISH):
            return Actions(commands=self._take_started())  # An entry would compete with the promotion for the CPU.
        return self._actions(covered)

    def _actions(self, covered: Iterable[Step] = ()) -> Actions:
        commands, self._written = self._take_started(), self.recovery
        reading = (command.step for command in commands if command.step.kind in (StepKind.PUBLISH, StepKind.VERIFY))
        early = frozenset(step.number for step in (*covered, *reading))
        return Actions(self.run.take_unwritten(), commands, early, close=not self._running)

    def _take_started(self) -> tuple[Command, ...]:
        commands, self._started = tuple(self._started), []
        return commands

    def _intent(self, step: Step) -> Step:
        hold = step.hold or HOLDS.get(step.kind)
        return self.run.record(replace(step, number=0, state=StepState.RUNNING, start_time=self.run.now, hold=hold))

    def _start(self, command: Command, *, background: bool = False) -> None:
        self._running[command.step.number] = command
        self._started.append(command)
        if background:
            self._background.add(command.step.number)

    def _command(self, step: Step, batch: Together) -> Command:
        run, recovery = self.run, self.recovery
        server = run.server(step.instance) if step.instance else None
        was_primary = run.former_primaries is None or step.instance in run.former_primaries
        match step.kind:
            case StepKind.FENCE:
                hooks = self._side_effects.hooks.at(HookPoint.FENCE) if self._side_effects.fence_required else ()
                calls = tuple(
                    HookCall(hook, self._facts(), hook.idempotency_key(recovery.recovery_id)) for hook in hooks
                )
                urgent, by_agent = recovery.successor is None, run.has_agent
                return FenceCommand(
                    step,
                    recovery,
                    server,
                    was_primary,
                    urgent=urgent,
                    by_agent=by_agent,
                    kills=batch.kills,
                    hooks=calls,
                )
            case StepKind.RESCUE:
                return RescueCommand(
                    step,
                    recovery,
                    server,
                    primary=run.old_primary,
                    timeout=run.policy.rescue_timeout,
                    lasting=batch.lasting,
                )
            case StepKind.FREEZE:
                assert server is not None
                current = is_current(server, run.snapshot.instances.get(recovery.failed), run.now)
                return FreezeCommand(step, recovery, server, current=current)
            case StepKind.DRAIN | StepKind.CATCH_UP | StepKind.REPOINT:
                holder = step.instance if step.kind is StepKind.DRAIN else step.source
                received = (
                    candidate.received_gtid_set for candidate in recovery.candidates if candidate.instance == holder
                )
                # A failover waits as long as the applier makes progress; a healthy primary can just continue.
                lasting = run.terms.catch_up_timeout is None and recovery.kind is not RecoveryKind.SWITCHOVER
                return ApplierCommand(
                    step,
                    recovery,
                    server,
                    target=batch.target or next(received, ""),
                    keeps_up=batch.keeps_up,
                    timeout=run.drain_timeout,
                    lasting=lasting,
                    longest=batch.longest,
                )
            case StepKind.COPY if step.subject:
                (hook,) = self._side_effects.hooks.at(HookPoint.REBUILD)
                call = HookCall(hook, self._facts(), hook.idempotency_key(recovery.recovery_id))
                return HookCommand(step, recovery, server, call=call)
            case StepKind.ATTACH | StepKind.PREPARE:
                replicas = run.snapshot.direct_replicas(run.successor.key)
                others = tuple(
                    other for other in replicas if other.key != step.instance and other.reading.last_check_valid
                )
                channel = remembered_channel(run.policy.remembered)
                return AttachCommand(step, recovery, server, was_primary, replicas=others, remembered=channel)
            case StepKind.COMPARE:
                return CompareCommand(step, recovery, server, donor=batch.inventory)
            case StepKind.VERIFY:
                return VerifyCommand(
                    step, recovery, server, followers=tuple(map(run.server, batch.followers)), former=batch.former
                )
            case _:
                return Command(step, recovery, server)

    # Hooks and key-value stores.

    def _with_hooks(self) -> Procedure[None]:
        run, hooks, kind = self.run, self._side_effects.hooks, self.recovery.kind
        try:
            if self.recovery.state is RecoveryState.RUNNING:
                if not self._has_begun:
                    yield from self._call_in_order(hooks_before(hooks, kind), may_abort=True)
                yield from PROCEDURES[kind](run)
        except Abort as abort:
            run.abort = run.abort or abort
            run.end(RecoveryState.CANCELLED if self.recovery.cancelled_by else RecoveryState.FAILED, str(abort))
        yield from self._call_in_order(
            hooks_after(hooks, kind, succeeded=self.recovery.state.promoted), may_abort=False
        )

    @property
    def _has_begun(self) -> bool:
        """Whether the procedure has started a step."""
        return any(
            step.instance == self.recovery.failed if step.kind is StepKind.FENCE else step.kind is not StepKind.HOOK
            for step in self.recovery.steps
        )

    def _call_in_order(self, hooks: Sequence[Hook], *, may_abort: bool) -> Procedure[None]:
        while True:
            if may_abort and (failed := aborted_by(hooks, self.recovery.steps)):
                error = f"{PRE_HOOK_FAILED}: hook {failed.subject}: {failed.error}"
                raise Abort(f"{error}; nothing was changed; `--skip-hooks` skips the hooks")
            if not (calls := due(hooks, self.recovery.steps)):
                return
            self._call(calls[0], background=calls[0].hook.background)
            yield Together([])

    def _start_side_effects(self) -> None:
        """Start what is due in the background, including what a former leader has left without a result."""
        recovery, hooks = self.recovery, self._side_effects.hooks
        is_published = self.run.is_done(StepKind.PUBLISH)
        early = [hook for hook in hooks_before(hooks, recovery.kind) if hook.background and self._has_begun]
        late = parallel_hooks(hooks, recovery.kind) if is_published else ()
        for call in due((*early, *late), recovery.steps):
            self._call(call, background=True)
        stores = (step for step in recovery.steps if step.kind is StepKind.STORE)
        updated = {step.subject for step in stores if step.state not in (StepState.UNKNOWN, StepState.SKIPPED)}
        for store in self._side_effects.stores:
            if is_published and store not in updated:
                self._start(Command(self._intent(Step(0, StepKind.STORE, subject=store)), recovery), background=True)

    def _call(self, due_call: Due, *, background: bool) -> None:
        hook, recovery = due_call.hook, self.recovery
        call = HookCall(hook, self._facts(), hook.idempotency_key(recovery.recovery_id), due_call.attempt)
        step = self._intent(Step(0, StepKind.HOOK, subject=hook.subject, hold=hook.hold(due_call.attempt)))
        self._start(HookCommand(step, recovery, call=call, background=background), background=background)

    def _facts(self) -> HookFacts:
        recovery, known = self.recovery, self.run.snapshot
        cluster = known.clusters.get(recovery.cluster_id)
        has_successor = recovery.state is RecoveryState.RUNNING or recovery.state.promoted
        successor = (recovery.successor or recovery.requested_successor) if has_successor else None
        primary = cluster.primary if cluster is not None and recovery.kind.about_replica else recovery.failed
        return HookFacts(
            replace(recovery, successor=successor),
            cluster_name=str(primary or ""),
            cluster_domain=cluster.domain if cluster is not None else "",
            description=self._side_effects.description,
            replicas=self._replicas or tuple(candidate.instance for candidate in recovery.candidates),
            downtimed=instance_of(known, recovery.failed).downtime is not None,
            automatic=self._side_effects.automatic,
            successor_alias=instance_of(known, successor).alias if successor else "",
        )

    # Former primaries that return.

    def returned(self, snapshot: TopologySnapshot, now: datetime, former: Instance | None = None) -> Actions | None:
        """Return the fence for a former primary that is writable again; None if it needs none now.

        Args:
            former: The server as last read. None: the primary that this recovery replaces; the procedure waits for
                this fence, and a rollback undoes it.
        """
        self.observe((), snapshot, now)
        server = former or self.run.old_primary
        fences = [step for step in self.recovery.steps if (step.kind, step.instance) == (StepKind.FENCE, server.key)]
        is_settled = bool(fences) and fences[-1].state in (StepState.RUNNING, StepState.DONE)
        if former is None and is_settled and self.run.situation().is_fenced_from_outside:
            # Such a fence ends with a restart. Discovery's reading of a stalled server may be older than it.
            seen_time, fenced_time = instance_of(snapshot, server.key).reading.last_seen_time, fences[-1].end_time
            is_settled = seen_time is None or fenced_time is None or seen_time < fenced_time
        is_too_soon = server.key in self._late_fences and now < self._late_fences[server.key] + _FENCE_PAUSE
        if is_settled or is_too_soon or len(fences) >= _MOST_FENCES or not self._must_fence(server, fences):
            return None
        self._late_fences[server.key] = now
        step = self._intent(fence_step(server) if former is None else replace(fence_step(server), undo=()))
        urgent = former is None and self.recovery.successor is None
        self._start(FenceCommand(step, self.recovery, server, urgent=urgent), background=former is not None)
        return self._actions()

    def _must_fence(self, server: Instance, fences: Sequence[Step]) -> bool:
        recovery, is_promoted = self.recovery, self.run.is_done(StepKind.PROMOTE)
        if server.key == recovery.failed and recovery.kind is RecoveryKind.SWITCHOVER and is_promoted:
            # It was rightly writable when the switchover began, and discovery may not have read it since.
            promote, discovered = recovery.last_step(StepKind.PROMOTE), instance_of(self.run.snapshot, server.key)
            promote_time, seen_time = promote.end_time if promote else None, discovered.reading.last_seen_time
            return discovered.takes_writes and (promote_time is None or seen_time is None or seen_time > promote_time)
        if server.key == recovery.failed:
            return is_promoted or (bool(fences) and PROCEDURES[recovery.kind] is failover and not recovery.error)
        takes_part = any(step.instance == server.key and step not in fences for step in recovery.steps)
        may_be_chosen = recovery.failed in server.sources and not is_promoted
        return not (takes_part or may_be_chosen or server.key in (recovery.successor, recovery.requested_successor))

    def _correct_loss(self, step: Step) -> None:
        """Replace the expected loss by the actual one, once the old primary is fenced and the new one verified."""
        fence, verify = self.run.fence, self.recovery.last_step(StepKind.VERIFY)
        if step.kind not in (StepKind.FENCE, StepKind.VERIFY) or self.recovery.failed not in self._late_fences:
            return
        if isinstance(fence, FenceResult) and fence.done and verify is not None and verify.number in self._results:
            fence = replace(fence, reading=fence.reading and self.run.situation().as_writer(fence.reading))
            loss, extra = actual_loss(self.recovery, fence, self._results[verify.number].reading)
            self.run.update(loss=corrected(self.recovery.loss, loss), extra=extra)


def _discarded_relay_logs(step: Step, server: Instance) -> list[InstanceKey]:
    """Return the sources of the channels whose relay logs a step deletes."""
    untouched = step.apply(server).channels if len(server.channels) > 1 else ()
    return [
        channel.source
        for channel in server.channels_in_use
        if step.discards_relay_log(server) and channel not in untouched
    ]


def _ended(step: Step, result: StepResult, now: datetime) -> Step:
    assert result.state.ended
    nothing_sent = result.dead or isinstance(result, GuardResult)
    if result.operations is not None:
        dialect = step.dialect if result.reading is None else dialect_of(result.reading)
        step = replace(step, operations=result.operations, dialect=dialect)
    if isinstance(result, RescueResult) and not (result.offer and result.offer.gtid_set):
        step = replace(step, operations=(), undo=())
    return replace(
        step,
        undo=() if nothing_sent else step.undo,
        state=result.state,
        elapsed=now - step.start_time if step.start_time else None,
        outcome=result.outcome,
        error=result.error,
        remaining_statements=step.statements
        if nothing_sent and step.kind not in (StepKind.FENCE, StepKind.FREEZE)
        else result.remaining,
    )
