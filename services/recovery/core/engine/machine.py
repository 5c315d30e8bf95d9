"""Drives a procedure without I/O: takes the results of steps, and returns what to write and to execute next.

    hooks before -> the procedure -> hooks after -> end
                    once published, in the background: key-value stores, and the hooks of the promotion

The runner and the dry run use the same machine. What differs between kinds of steps is in their classes, in
`core/steps/`. These rules hold for every procedure:

- A command that changes a server is returned only together with the intent of its step, or after it. The end of one
  step and the intents of the next share a journal entry.
- Before a command is executed, `guard_refusal` applies the guards to it.
- A new leader marks running steps as unknown and appends further ones, so the history shows which leader did what.
- No other recovery of a cluster can be registered while one is open, so this one fences former primaries that return.
  The fence of a replaced primary does not wait for the readings with which a new leader resumes.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.situation import instance_of, is_absent, silence
from services.recovery.core.model.errors import TooLateToCancel
from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.model.operations import StopReplica
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import DEFAULT_APPLY_TIMEOUT, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepState
from services.recovery.core.procedures.changes.procedure import change_topology
from services.recovery.core.procedures.degrade import degrade
from services.recovery.core.procedures.failover import failover
from services.recovery.core.procedures.fence import fence_former_primary
from services.recovery.core.procedures.late_fences import LateFences
from services.recovery.core.procedures.rebuild import rebuild
from services.recovery.core.procedures.reconcile import reconcile
from services.recovery.core.procedures.reconnect import reconnect
from services.recovery.core.procedures.rejoin import rejoin
from services.recovery.core.procedures.relocate import relocate
from services.recovery.core.procedures.reopen import reopen
from services.recovery.core.procedures.rewind import rewind
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.recovery.core.procedures.side_effects import NO_SIDE_EFFECTS, SideEffects, SideEffectSchedule
from services.recovery.core.procedures.standby import move_for_standby
from services.recovery.core.procedures.stopped_replica import start_stopped_replica
from services.recovery.core.procedures.switchover import switchover
from services.recovery.core.procedures.upstream import reconcile_upstreams
from services.recovery.core.safety.closed_writes import why_closed
from services.recovery.core.safety.durability import remembered_channel
from services.recovery.core.safety.no_avoidable_loss import why_abandons, why_only_copy
from services.recovery.core.safety.single_writer import possible_writers, why_never_writable, why_second_writer
from services.recovery.core.steps.catalogue import as_command, command_class
from services.recovery.core.steps.command import Command, Context, GuardResult, StepResult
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
    RecoveryKind.FENCE: fence_former_primary,
    RecoveryKind.REWIND: rewind,
    RecoveryKind.REJOIN: rejoin,
    RecoveryKind.REBUILD: rebuild,
    RecoveryKind.READ_ONLY_PRIMARY: reopen,
    RecoveryKind.RESTARTED_PRIMARY: reopen,
    RecoveryKind.RECONCILE: reconcile,
    RecoveryKind.DEGRADE: degrade,
    RecoveryKind.UPSTREAM: reconcile_upstreams,
    RecoveryKind.STANDBY: move_for_standby,
    RecoveryKind.STOPPED_REPLICA: start_stopped_replica,
    RecoveryKind.RECONNECT: reconnect,
    RecoveryKind.TOPOLOGY_CHANGE: change_topology,
}
_CANCELLABLE: Final = (
    reconcile,
    degrade,
    reconcile_upstreams,
    move_for_standby,
    start_stopped_replica,
    failover,
    switchover,
    rejoin,
    rebuild,
    change_topology,
)

_FRESH: Final = timedelta(milliseconds=100)
"""Maximum age of a reading for the guards. In an undisturbed failover, those of the freeze are younger."""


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
    """One recovery, from its registration, or from where a new leader resumes it, to its end."""

    def __init__(
        self,
        recovery: Recovery,
        apply_timeout: timedelta = DEFAULT_APPLY_TIMEOUT,
        cluster: Cluster | None = None,
        side_effects: SideEffects = NO_SIDE_EFFECTS,
        *,
        has_agent: bool = False,
        asks_for_rewinds: bool = False,
        procedure: Callable[[Run], Procedure[None]] | None = None,
    ) -> None:
        """Continue from the current state of a recovery.

        Args:
            apply_timeout: Longest time without progress of the candidate's applier, unless the request sets a limit.
            cluster: As it is now; None: one without a record, and with the default policy.
            has_agent: See `Situation`.
            asks_for_rewinds: See `Run`.
            procedure: Only this part of the recovery is run; None: the whole procedure of its kind.
        """
        self.run = Run(recovery, cluster or Cluster(recovery.cluster_id), apply_timeout)
        self.run.rebuild_hook = next((hook.subject for hook in side_effects.hooks.at(HookPoint.REBUILD)), "")
        self.run.has_agent = has_agent and PROCEDURES[recovery.kind] is failover
        self.run.asks_for_rewinds = asks_for_rewinds
        self.run.copy_hosts = side_effects.copy_hosts
        self.run.has_routers = side_effects.has_routers
        self._side_effects = SideEffectSchedule(self.run, side_effects)
        self._late_fences = LateFences(self.run)
        self._procedure = self._with_hooks(procedure or PROCEDURES[recovery.kind])
        self._running: dict[int, Command] = {}
        self._started: list[Command] = []
        self._awaited: list[Command] | None = None
        """The steps that the procedure has yielded; None: it has not begun."""
        self._can_do_without: Callable[[], bool] | None = None
        self._results: dict[int, StepResult] = {}
        self._written = recovery
        self._cancelled_by = ""
        self.awaits_readings = False
        """It is between `take_over` and `resume`: only fences run."""

    @property
    def recovery(self) -> Recovery:
        return self.run.recovery

    # Events.

    def start(self, snapshot: TopologySnapshot, now: datetime) -> Actions:
        """Start a new recovery: its first steps are written to the journal together with its registration."""
        self._prepare(snapshot, now)
        return self._advance()

    def _prepare(self, snapshot: TopologySnapshot, now: datetime) -> None:
        self.run.snapshot, self.run.now, self.run.phase_time = snapshot, now, now
        if self.run.is_other_server(self.run.subject):
            self.run.observe(self.run.subject)
        self.run.has_agent &= not is_absent(self.run.subject)  # Its files are not those of the primary.
        self._side_effects.replicas = tuple(replica.key for replica in snapshot.direct_replicas(self.recovery.failed))

    def registered(self, now: datetime) -> None:
        self.run.now = now
        self.run.end_phase("register")

    def take_over(self, snapshot: TopologySnapshot, now: datetime) -> None:
        """Take the recovery from a former leader. Its procedure continues with `resume`."""
        self._prepare(snapshot, now)
        self.awaits_readings = True
        for step in self.recovery.steps:
            if step.state is StepState.RUNNING:
                self.run.record(replace(step, state=StepState.UNKNOWN, error="the recovery leader was lost"))
            elif step.state is StepState.PLANNED:
                self.run.record(step)  # With the new fencing token.

    def resume(self, snapshot: TopologySnapshot, now: datetime, readings: Iterable[Instance] = ()) -> Actions | None:
        """Continue the procedure with new readings of the servers that it worked on; None: after a running fence."""
        read_by_fences = {result.reading.key for result in self._results.values() if result.reading is not None}
        self.observe((server for server in readings if server.key not in read_by_fences), snapshot, now)
        self._prepare(snapshot, now)
        self.awaits_readings = False
        self.run.served_times = {
            key: now
            for key, server in self.run.readings.items()
            if server.writable and not server.semi_sync.lacks_replicas
        }
        return None if self._foreground else self._advance()

    def observe(self, readings: Iterable[Instance], snapshot: TopologySnapshot, now: datetime) -> None:
        """Take new readings of servers."""
        self.run.snapshot, self.run.now = snapshot, now
        for server in readings:
            self.run.observe(server)

    def ended(self, result: StepResult, snapshot: TopologySnapshot, now: datetime) -> Actions | None:
        """Take the result of a command; return the next actions, or None while the procedure waits for others."""
        self.observe((), snapshot, now)
        step = self.run.record(self._running.pop(result.number).ended(result, now))
        self._results[step.number] = result
        self.run.learn(step, result)
        self._late_fences.correct_loss(step, self._results)
        if self.awaits_readings:
            return self._actions()
        return None if self._foreground else self._advance()

    def returned(self, snapshot: TopologySnapshot, now: datetime, former: Instance | None = None) -> Actions | None:
        """Return the actions for a former primary that admits writes again; None if it needs none now.

        Args:
            former: The server as last read; None: the primary that this recovery replaces.
        """
        self.observe((), snapshot, now)
        if (command := self._late_fences.take_due(former, awaits_readings=self.awaits_readings)) is None:
            return None
        self._start_beside(command)
        return self._actions()

    def needless_waits(self, snapshot: TopologySnapshot, now: datetime) -> list[Step]:
        """Return the running steps if all are dispensable, their servers have failed, and the procedure needs none.

        Such a server is treated like one that has failed a moment earlier, and got no step at all.
        """
        commands = self._foreground
        if self._can_do_without is None or not commands or not all(command.is_dispensable for command in commands):
            return []
        steps = [command.step for command in commands]
        self.observe((), snapshot, now)
        have_failed = all(step.instance and self.run.server(step.instance).reading.has_failed for step in steps)
        return steps if have_failed and self._can_do_without() else []

    def progressed(self, progress_of: Callable[[InstanceKey], str]) -> Actions | None:
        """Return the journal entry that shows the progress of long steps; None if there is nothing to show."""
        steps = (command.step for command in self._running.values() if command.shows_progress)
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
        return not (recovery.may_have_reassigned or any(command.promotes for command in self._running.values()))

    # The guards.

    def to_read(self, step: Step, *, everything: bool = False) -> list[Instance]:
        """Return the servers that must be read before the guards are applied to a step.

        A silent server is read again only after discovery has reached it, since the attempt would take a timeout. One
        whose port refused the last probe is read once: it may have started since, and another refusal is immediate.

        Args:
            everything: Also those with a recent reading, to confirm a refusal.
        """
        run = self.run
        if step.instance is None:
            return []
        if not self._establishes_primary(step) and not everything:
            server, read_time = run.server(step.instance), run.read_times.get(step.instance)
            if step.discards_relay_log(server):
                return [] if read_time else [server]
            # Its applier may have failed since it was read.
            may_discard = step.discards_relay_log(StopReplica().apply(server))
            return [server] if may_discard and (read_time is None or run.now - read_time > _FRESH) else []
        due_servers = []
        members = {member.key: member for member in run.situation().servers}
        # A server that is being added has a cluster of its own, and its copy already receives from the primary.
        sources = (source for source in run.server(step.instance).sources if source in run.snapshot.instances)
        members |= {server.key: server for server in run.servers(sources if everything else ())}
        for member in members.values():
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

    def guard_refusal(self, step: Step) -> GuardResult | None:
        """Return the result of a step that would break an invariant; None: it may be executed."""
        if step.instance is None or not (
            self._establishes_primary(step) or step.discards_relay_log(self.run.server(step.instance))
        ):
            return None
        if not command_class(step).is_guarded:
            return None
        situation, server, recovery = self.run.situation(), self.run.server(step.instance), self.recovery

        # Without GTID, a re-point after a promotion applies the relay log to the common position first.
        for source in _discarded_relay_logs(step, server) if recovery.promotion_position is None else ():
            if problem := why_only_copy(server, source, (*situation.servers, self.run.server(source))):
                return GuardResult.of(step, PlanRefusal.VETO, problem)

        if step.enables_writes and (problem := why_closed(situation.cluster, recovery)):
            return GuardResult.of(step, PlanRefusal.NOT_ENABLED, problem)

        # A promotion that a former leader has carried out is only completed.
        if not self._establishes_primary(step) or self.run.was_promoted(server):
            return None
        writers = possible_writers(situation, besides=server.key)
        if problem := why_never_writable(server) or why_second_writer(writers, automatic=situation.automatic):
            return GuardResult.of(step, PlanRefusal.PRIMARY_NOT_UNIQUE, problem)
        # A primary that never stopped writing seems to lack what its replicas have received since it was read.
        promotes = command_class(step).promotes
        if (promotes or not server.writable) and (
            problem := why_abandons(situation, server, recovery.loss if promotes else None)
        ):
            silent = silence(server)  # Then it is not known what it lacks.
            return GuardResult.of(step, PlanRefusal.VETO, f"{server.key} {silent}" if silent else problem)
        self.run.update(waivers=tuple(map(str, writers)))
        return None

    def _establishes_primary(self, step: Step) -> bool:
        """Return whether a step enables writes, or is a promotion that would if they were open."""
        return step.enables_writes or (self.run.cluster.is_closed and command_class(step).promotes)

    # From the procedure to commands.

    def _with_hooks(self, procedure: Callable[[Run], Procedure[None]]) -> Procedure[None]:
        run = self.run
        try:
            if self.recovery.state is RecoveryState.RUNNING:
                yield from self._one_by_one(self._side_effects.before())
                yield from procedure(run)
        except Abort as abort:
            run.abort = run.abort or abort
            run.end(RecoveryState.CANCELLED if self.recovery.cancelled_by else RecoveryState.FAILED, str(abort))
        yield from self._one_by_one(self._side_effects.after())

    def _one_by_one(self, commands: Iterable[Command]) -> Procedure[None]:
        for command in commands:
            self._start_beside(command)
            yield Together([])

    def _advance(self) -> Actions:
        run, awaited = self.run, self._awaited
        if awaited and (phase := awaited[-1].ended_phase()):
            run.end_phase(phase)
        try:
            if awaited is None:
                batch = next(self._procedure)
            elif self._cancelled_by and not self.recovery.cancelled_by and self._is_reversible:
                run.update(cancelled_by=self._cancelled_by)
                batch = self._procedure.throw(Abort(f"cancelled by {self._cancelled_by}"))
            else:
                batch = self._procedure.send([self._results[command.step.number] for command in awaited])
            while not batch.steps and not self._foreground:
                batch = self._procedure.send([])
        except StopIteration:
            batch = Together([])

        commands = list(map(as_command, batch.steps))
        announced = run.take_announced([command.step for command in commands])
        intents = announced or [self._intent(command.step) for command in commands]
        run.announced, self._can_do_without = [self._intent(step) for step in batch.then], batch.can_do_without
        context = self._context()
        self._awaited = [
            self._start(self._with_intent(command, intent).begin(context))
            for command, intent in zip(commands, intents, strict=True)
        ]
        for command in self._side_effects.in_background():
            self._start_beside(command)

        # A step waits for the entry with its intent, and for one with a position that cannot be determined after it.
        has_position = self._written.promotion_position == self.recovery.promotion_position
        covered = [step for step in announced if has_position and run.is_written(step)]
        if covered and not run.has_unwritten_intent and not self.recovery.is_published:
            return Actions(commands=self._take_started())  # An entry would compete with the promotion for the CPU.
        return self._actions(covered)

    def _actions(self, covered: Iterable[Step] = ()) -> Actions:
        commands, self._written = self._take_started(), self.recovery
        needing_none = (command.step for command in commands if not command.needs_intent)
        early = frozenset(step.number for step in (*covered, *needing_none))
        return Actions(self.run.take_unwritten(), commands, early, close=not (self._running or self.awaits_readings))

    def _take_started(self) -> tuple[Command, ...]:
        commands, self._started = tuple(self._started), []
        return commands

    @property
    def _foreground(self) -> list[Command]:
        """The running commands that the procedure waits for."""
        return [command for command in self._running.values() if not command.background]

    def _intent(self, step: Step) -> Step:
        hold = step.hold or command_class(step).hold
        return self.run.record(replace(step, number=0, state=StepState.RUNNING, start_time=self.run.now, hold=hold))

    def _with_intent(self, command: Command, intent: Step) -> Command:
        server = command.instance or (self.run.server(intent.instance) if intent.instance else None)
        return replace(command, step=intent, started_in=self.recovery, instance=server)

    def _context(self) -> Context:
        run = self.run
        return Context(
            run.snapshot,
            run.now,
            was_primary=lambda key: run.cluster.record is None or key in run.cluster.replaced,
            has_agent=run.has_agent,
            apply_timeout=run.apply_timeout,
            remembered_channel=remembered_channel(run.cluster.remembered),
            hook_calls=self._side_effects.calls,
            writes_closed=run.cluster.is_closed,
        )

    def _start(self, command: Command) -> Command:
        self._running[command.step.number] = command
        self._started.append(command)
        return command

    def _start_beside(self, command: Command) -> None:
        """Start a command that has all its arguments, and whose result the procedure does not get."""
        self._start(self._with_intent(command, self._intent(command.step)))


def _discarded_relay_logs(step: Step, server: Instance) -> list[InstanceKey]:
    """Return the sources of the channels whose relay logs a step deletes."""
    untouched = step.apply(server).channels if len(server.channels) > 1 else ()
    return [
        channel.source
        for channel in server.channels_in_use
        if step.discards_relay_log(server) and channel not in untouched
    ]
