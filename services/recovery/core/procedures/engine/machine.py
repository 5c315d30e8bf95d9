"""Drives a procedure without I/O: takes the results of steps, and returns what to write and to execute next.

    hooks before -> the procedure -> hooks after -> end
                    once published, in the background: key-value stores, and the hooks of the promotion

The runner and the dry run use the same machine. The classes in `model/steps/` have the rules for each kind of step, and
`steps/command.py` explains steps, intents and holds. These rules apply to every procedure:

- A command that changes a server is never returned before its intent. The result of one step and the intents of the
  next steps share a journal entry.
- Before a command is executed, `check_guards` asks `safety/guards.py`.
- A new leader marks the running steps as unknown and appends new steps, so the history shows what each leader did.
- The open recovery fences former primaries that return (see `repair/late_fences.py`). A new leader fences a
  replaced primary at once, even before it has read the servers.
- A long recovery, such as a rebuild, runs the purges of binary logs that become due meanwhile as further steps.
"""

import errno
from collections.abc import Callable, Iterable, Mapping
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.change import ChangePlan
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import instance_of, is_absent
from services.recovery.core.model.errors import TooLateToCancel
from services.recovery.core.model.operations import PurgeBinaryLogs, StopReplica
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepState
from services.recovery.core.model.steps.catalogue import as_command, get_command_class
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.procedures.changes.procedure import change_topology
from services.recovery.core.procedures.changes.standby import move_for_standby
from services.recovery.core.procedures.changes.upstream import reconcile_upstreams
from services.recovery.core.procedures.durability.degrade import degrade_cluster
from services.recovery.core.procedures.durability.reconcile import reconcile_settings
from services.recovery.core.procedures.promotion.failover import run_failover
from services.recovery.core.procedures.promotion.switchover import run_switchover
from services.recovery.core.procedures.repair.fence import fence_former_primary
from services.recovery.core.procedures.repair.late_fences import LateFences
from services.recovery.core.procedures.repair.rebuild import rebuild_server
from services.recovery.core.procedures.repair.reconnect import reconnect_replicas
from services.recovery.core.procedures.repair.rejoin import rejoin_server
from services.recovery.core.procedures.repair.relocate import relocate_orphans
from services.recovery.core.procedures.repair.reopen import reopen_primary
from services.recovery.core.procedures.repair.rewind import rewind_server
from services.recovery.core.procedures.repair.stopped_replica import start_stopped_replica
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.recovery.core.procedures.side_effects import (
    schedule_background_commands,
    schedule_hooks_after,
    schedule_hooks_before,
)
from services.recovery.core.safety.guards import (
    adds_writer,
    check_step,
    establishes_primary,
    find_discarded_relay_logs,
    needs_guard,
)
from services.recovery.core.safety.relay_logs import why_only_copy
from services.recovery.core.safety.single_writer import (
    find_possible_writers,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

PROCEDURES: Final[Mapping[RecoveryKind, Callable[[Run], Procedure[None]]]] = {
    RecoveryKind.DEAD_PRIMARY: run_failover,
    RecoveryKind.DEAD_CO_PRIMARY: run_failover,
    RecoveryKind.FORCED_FAILOVER: run_failover,
    RecoveryKind.FORCED_TAKEOVER: run_failover,
    RecoveryKind.SWITCHOVER: run_switchover,
    RecoveryKind.DEAD_INTERMEDIATE: relocate_orphans,
    RecoveryKind.DEAD_GROUP_MEMBER: relocate_orphans,
    RecoveryKind.FENCE: fence_former_primary,
    RecoveryKind.REWIND: rewind_server,
    RecoveryKind.REJOIN: rejoin_server,
    RecoveryKind.REBUILD: rebuild_server,
    RecoveryKind.READ_ONLY_PRIMARY: reopen_primary,
    RecoveryKind.RESTARTED_PRIMARY: reopen_primary,
    RecoveryKind.RECONCILE: reconcile_settings,
    RecoveryKind.DEGRADE: degrade_cluster,
    RecoveryKind.UPSTREAM: reconcile_upstreams,
    RecoveryKind.STANDBY: move_for_standby,
    RecoveryKind.STOPPED_REPLICA: start_stopped_replica,
    RecoveryKind.RECONNECT: reconnect_replicas,
    RecoveryKind.TOPOLOGY_CHANGE: change_topology,
}
_CANCELLABLE: Final = (
    reconcile_settings,
    degrade_cluster,
    reconcile_upstreams,
    move_for_standby,
    start_stopped_replica,
    run_failover,
    run_switchover,
    rejoin_server,
    rebuild_server,
    reconnect_replicas,
    change_topology,
)


def is_cancellable(kind: RecoveryKind) -> bool:
    return PROCEDURES[kind] in _CANCELLABLE


def may_cancel(recovery: Recovery) -> bool:
    """Return whether a recovery can still be rolled back, as far as its record shows."""
    is_running = recovery.state is RecoveryState.RUNNING and not recovery.error
    return is_cancellable(recovery.kind) and is_running and not recovery.may_have_reassigned


_MAX_READING_AGE: Final = timedelta(milliseconds=100)
"""The guards use no reading that is older than this. In an undisturbed failover, the freeze has read the replicas more
recently."""


@dataclass(frozen=True, slots=True)
class Actions:
    """The next actions of a recovery.

    Attributes:
        record: Steps to write to the journal, in one entry.
        early: Step numbers of the commands that may start before that entry is committed, because they change no
            server, or because an earlier entry has their intent.
        close: The recovery has ended: close its record after everything else.
    """

    record: tuple[Step, ...] = ()
    commands: tuple[Command, ...] = ()
    early: frozenset[int] = frozenset()
    close: bool = False


class RecoveryMachine:
    """Drives one recovery to its end, either from its registration or from where a new leader resumes it."""

    def __init__(
        self,
        recovery: Recovery,
        cluster: Cluster | None = None,
        *,
        procedure: Callable[[Run], Procedure[None]] | None = None,
    ) -> None:
        """Continue from the current state of a recovery.

        Args:
            cluster: The current state of the cluster. None means a cluster without a record, with the default policy.
            procedure: Runs only this part of the recovery. None runs the whole procedure for the recovery's kind.
        """
        self.run = Run(recovery, cluster or Cluster(recovery.cluster_id))
        self._late_fences = LateFences(self.run)
        self._procedure = self._wrap_in_hooks(procedure or PROCEDURES[recovery.kind])
        self._running: dict[int, Command] = {}
        self._started: list[Command] = []
        self._awaited: list[Command] | None = None
        """The steps that the procedure has yielded last, or None before the procedure has begun."""
        self._can_do_without: Callable[[], bool] | None = None
        self._results: dict[int, StepResult] = {}
        self._written = recovery
        self._cancelled_by = ""
        self.awaits_readings = False
        """True between `take_over` and `resume`, while only fences run."""

    @property
    def recovery(self) -> Recovery:
        return self.run.recovery

    # Events.

    def start(self, snapshot: TopologySnapshot, now: datetime) -> Actions:
        """Start a new recovery: its first steps are written to the journal together with its registration."""
        self._prepare_run(snapshot, now)
        return self._advance_procedure()

    def _prepare_run(self, snapshot: TopologySnapshot, now: datetime) -> None:
        self.run.snapshot, self.run.now, self.run.phase_time = snapshot, now, now
        if self.run.is_other_server(self.run.subject):
            self.run.observe(self.run.subject)
        self.run.has_agent &= not is_absent(self.run.subject)  # The agent's files belong to another server.
        self.run.first_replicas = tuple(replica.key for replica in snapshot.direct_replicas(self.recovery.failed))

    def record_registration(self, now: datetime) -> None:
        """Record how long it took to register the recovery in the journal."""
        self.run.now = now
        self.run.end_phase("register")

    def take_over(self, snapshot: TopologySnapshot, now: datetime) -> None:
        """Take over the recovery from a former leader. Only fences run until `resume` is called."""
        self._prepare_run(snapshot, now)
        self.awaits_readings = True
        for step in self.recovery.steps:
            if step.state is StepState.RUNNING:
                self.run.record(replace(step, state=StepState.UNKNOWN, error="the recovery leader was lost"))
            elif step.state is StepState.PLANNED:
                self.run.record(step)  # With the new fencing token.

    def resume(self, snapshot: TopologySnapshot, now: datetime, readings: Iterable[Instance] = ()) -> Actions | None:
        """Continue the procedure with new readings of the servers that it worked on.

        Return None if a fence is still running. The procedure then continues when that fence ends.
        """
        read_by_fences = {result.reading.key for result in self._results.values() if result.reading is not None}
        self.observe((server for server in readings if server.key not in read_by_fences), snapshot, now)
        self._prepare_run(snapshot, now)
        self.awaits_readings = False
        self.run.served_times = {
            key: now
            for key, server in self.run.readings.items()
            if server.writable and not server.semi_sync.lacks_replicas
        }
        return None if self._foreground_commands else self._advance_procedure()

    def observe(self, readings: Iterable[Instance], snapshot: TopologySnapshot, now: datetime) -> None:
        """Take new readings of servers."""
        self.run.snapshot, self.run.now = snapshot, now
        for server in readings:
            self.run.observe(server)

    def handle_result(self, result: StepResult, snapshot: TopologySnapshot, now: datetime) -> Actions | None:
        """Record the result of a command. Return the next actions, or None while other commands are still awaited."""
        self.observe((), snapshot, now)
        command = self._running.pop(result.number)
        step = self.run.record(command.finish_step(result, now))
        self._results[step.number] = result
        self.run.note_result(step, result)
        self._late_fences.correct_loss(step, self._results)
        if command.ends_alone:
            self.run.end_phase(command.get_ended_phase())
            if self._foreground_commands:
                self._start_background_commands()
                return self._take_actions()
        # The procedure cannot advance in these cases, but the result is written to the journal at once.
        if self.awaits_readings or (self._foreground_commands and self._is_beside_purge(step)):
            return self._take_actions()
        return None if self._foreground_commands else self._advance_procedure()

    def fence_returned_primary(
        self, snapshot: TopologySnapshot, now: datetime, former_primary: Instance | None = None
    ) -> Actions | None:
        """Return the actions that fence a former primary which is writable again, or None if no fence is due.

        Args:
            former_primary: The server as last read. None means the primary that this recovery replaces.
        """
        self.observe((), snapshot, now)
        if (command := self._late_fences.take_due(former_primary, awaits_readings=self.awaits_readings)) is None:
            return None
        self._start_outside_procedure(command)
        return self._take_actions()

    def purge_beside(self, purge: ChangePlan, snapshot: TopologySnapshot, now: datetime) -> Actions | None:
        """Return the actions that start a purge of binary logs beside the running steps; None if it cannot run now."""
        running = [command.step for command in self._running.values()]
        is_busy = any(step.instance == purge.instance or step.get_operations(PurgeBinaryLogs) for step in running)
        if is_busy or self.awaits_readings or self._cancelled_by or not self.recovery.admits_purge(purge.instance):
            return None
        self.observe((), snapshot, now)
        self._start_outside_procedure(as_command(self.run.include_purge(purge)))
        return self._take_actions()

    def _is_beside_purge(self, step: Step) -> bool:
        """Return whether a step is a purge of binary logs in a recovery that is not a topology change."""
        return self.recovery.change is None and bool(step.get_operations(PurgeBinaryLogs))

    def find_needless_waits(self, snapshot: TopologySnapshot, now: datetime) -> list[Step]:
        """Return the running steps if the procedure can stop waiting for all of them, and otherwise an empty list.

        That requires that each step is dispensable, that its server has failed, and that the procedure can do without
        these servers. Such a server is treated as if it had failed a moment earlier and had got no step.
        """
        commands = self._foreground_commands
        if self._can_do_without is None or not commands or not all(command.is_dispensable for command in commands):
            return []
        steps = [command.step for command in commands]
        self.observe((), snapshot, now)
        have_failed = all(step.instance and self.run.server(step.instance).reading.has_failed for step in steps)
        return steps if have_failed and self._can_do_without() else []

    def record_progress(self, progress_of: Callable[[InstanceKey], str]) -> Actions | None:
        """Return the journal entry that shows the progress of long steps, or None if no progress has changed."""
        steps = (command.step for command in self._running.values() if command.shows_progress)
        updated_steps = [
            replace(step, outcome=progress)
            for step in steps
            if step.instance and (progress := progress_of(step.instance))
        ]
        updated_steps = [step for step in updated_steps if step not in self.recovery.steps]
        return Actions(tuple(map(self.run.record, updated_steps))) if updated_steps else None

    def cancel(self, by: str) -> None:
        """Roll back all changes and end, as soon as the running steps have ended.

        Raises:
            TooLateToCancel: A server may have been promoted, or the changes cannot be rolled back.
        """
        if not self._is_reversible:
            reason = (
                f"it has ended, its candidate is being promoted, or a {self.recovery.kind.value} cannot be rolled back"
            )
            raise TooLateToCancel(self.recovery.recovery_id, reason)
        self._cancelled_by = by

    @property
    def _is_reversible(self) -> bool:
        return may_cancel(self.recovery) and not any(command.promotes for command in self._running.values())

    # The guards.

    def find_servers_to_read(self, step: Step, *, everything: bool = False) -> list[Instance]:
        """Return the servers that must be read before the guards are applied to a step.

        A step that establishes a primary is checked against all members. Any other step needs only its own server, and
        only if it may delete a relay log there.

        A server that did not respond is read again only after discovery has reached it, because the attempt would cost
        a timeout. A server whose port refused the last probe is read once: it may have started since, and a second
        refusal costs no time.

        Args:
            everything: Return all members for any step, even those with a recent reading, to confirm a refusal.
        """
        run = self.run
        if step.instance is None:
            return []
        if not establishes_primary(step, run.cluster) and not everything:
            server, read_time = run.server(step.instance), run.read_times.get(step.instance)
            if step.discards_relay_log(server):
                return [] if read_time else [server]
            # Its applier may have failed since it was read.
            may_discard = step.discards_relay_log(StopReplica().apply(server))
            return [server] if may_discard and self._is_due(step.instance) else []
        due_servers = []
        members = {member.key: member for member in run.situation().servers}
        # A server that is being added has a cluster of its own, and its copy already receives from the primary.
        sources = (source for source in run.server(step.instance).sources if source in run.snapshot.instances)
        members |= {server.key: server for server in run.servers(sources if everything else ())}
        for member in members.values():
            read_time, discovered = run.read_times.get(member.key), instance_of(run.snapshot, member.key)
            if not member.reading.has_failed:
                is_due = everything or self._is_due(member.key)
            elif read_time is None:  # Only discovery has failed to read it.
                is_old = run.now - (discovered.reading.last_checked_time or run.now) > _MAX_READING_AGE
                is_due = is_old and discovered.reading.error_number == errno.ECONNREFUSED
            else:  # This recovery has failed to read it.
                seen_time = discovered.reading.last_seen_time
                is_due = discovered.responds and bool(seen_time and seen_time > read_time)
            if is_due:
                due_servers.append(member)
        return due_servers

    def _is_due(self, server: InstanceKey) -> bool:
        """Return whether this recovery has no reading of a server that is recent enough for a guard."""
        read_time = self.run.read_times.get(server)
        return read_time is None or self.run.now - read_time > _MAX_READING_AGE

    def find_sources_to_read(self, step: Step) -> list[Instance]:
        """Return the sources that must be read too, because only they have what a step deletes from a relay log.

        Example: db2 is stopped with GTID 101 in its relay log, and db1 has just died. Its last probe still shows 101.
        A start of db2 on MariaDB would delete the only reachable copy.
        """
        run = self.run
        if step.instance is None or not get_command_class(step).is_guarded:
            return []
        server = run.server(step.instance)
        return [
            source
            for source in run.servers(find_discarded_relay_logs(step, server))
            if source.responds
            and self._is_due(source.key)
            and why_only_copy(
                server, source.key, (other for other in run.situation().servers if other.key != source.key)
            )
        ]

    def check_guards(self, step: Step) -> GuardResult | None:
        """Return a failed result if the step would break an invariant, or None if it may be executed.

        Pass the readings of `find_servers_to_read` to `observe` first. If a new primary is accepted, the recovery
        records the possible writers that were waived.
        """
        run = self.run
        if step.instance is None or not get_command_class(step).is_guarded:
            return None
        if not needs_guard(step, server := run.server(step.instance), run.cluster):
            return None
        situation = run.situation()
        refusal = check_step(step, server, self.recovery, situation, run.frozen)
        if refusal is None and adds_writer(step, server, self.recovery, situation):
            run.update(waivers=tuple(map(str, find_possible_writers(situation, besides=server.key))))
        return refusal

    # From the procedure to commands.

    def _wrap_in_hooks(self, procedure: Callable[[Run], Procedure[None]]) -> Procedure[None]:
        """Run the procedure between its hooks. If a former leader has ended it, run only the later hooks."""
        run = self.run
        try:
            if self.recovery.state is RecoveryState.RUNNING:
                yield from self._run_one_by_one(schedule_hooks_before(run))
                yield from procedure(run)
        except Abort as abort:
            run.abort = run.abort or abort
            run.end(RecoveryState.CANCELLED if self.recovery.cancelled_by else RecoveryState.FAILED, str(abort))
        yield from self._run_one_by_one(schedule_hooks_after(run))

    def _run_one_by_one(self, commands: Iterable[Command]) -> Procedure[None]:
        for command in commands:
            self._start_outside_procedure(command)
            yield Together([])  # The machine continues here when no foreground command is running.

    def _advance_procedure(self) -> Actions:
        """Send the results to the procedure, and start the steps that it yields next."""
        run, awaited = self.run, self._awaited
        phases = [command.get_ended_phase() for command in awaited or () if not command.ends_alone]
        if phases and phases[-1]:
            run.end_phase(phases[-1])
        try:
            if awaited is None:
                batch = next(self._procedure)
            elif self._cancelled_by and not self.recovery.cancelled_by and self._is_reversible:
                run.update(cancelled_by=self._cancelled_by)
                batch = self._procedure.throw(Abort(f"cancelled by {self._cancelled_by}"))
            else:
                batch = self._procedure.send([self._results[command.step.number] for command in awaited])
            # An empty batch has nothing to wait for.
            while not batch.steps and not self._foreground_commands:
                batch = self._procedure.send([])
        except StopIteration:
            batch = Together([])

        commands = list(map(as_command, batch.steps))
        # Announced steps already have their intents; see `procedures/run.py`.
        steps = [*(command.step for command in commands), *batch.then]
        announced = run.take_announced(steps)
        intents = [intent or self._record_intent(step) for step, intent in zip(steps, announced, strict=True)]
        run.announced, self._can_do_without = intents[len(commands) :], batch.can_do_without
        self._awaited = [
            self._start_command(self._attach_intent(command, intent).begin(run))
            for command, intent in zip(commands, intents, strict=False)
        ]
        self._start_background_commands()

        # A step waits until the journal has its intent. It also waits until the journal has the promotion position,
        # which cannot be determined once the server is writable.
        has_position = self._written.promotion_position == self.recovery.promotion_position
        journaled_steps = [step for step in announced if step and has_position and run.is_written(step)]
        if journaled_steps and not run.has_unwritten_intent and not self.recovery.is_published:
            # Write no entry now, because it would compete with the promotion for the CPU.
            return Actions(commands=self._take_started_commands())
        return self._take_actions(journaled_steps)

    def _start_background_commands(self) -> None:
        for command in schedule_background_commands(self.run):
            self._start_outside_procedure(command)

    def _take_actions(self, journaled_steps: Iterable[Step] = ()) -> Actions:
        """Return the unwritten steps and the started commands. Commands of `journaled_steps` may start early."""
        commands, self._written = self._take_started_commands(), self.recovery
        steps_without_intent = (command.step for command in commands if not command.needs_intent)
        early = frozenset(step.number for step in (*journaled_steps, *steps_without_intent))
        return Actions(self.run.take_unwritten(), commands, early, close=not (self._running or self.awaits_readings))

    def _take_started_commands(self) -> tuple[Command, ...]:
        commands, self._started = tuple(self._started), []
        return commands

    @property
    def _foreground_commands(self) -> list[Command]:
        """The running commands that the procedure waits for."""
        return [command for command in self._running.values() if not command.background]

    def _record_intent(self, step: Step) -> Step:
        hold = step.hold or get_command_class(step).hold
        return self.run.record(replace(step, number=0, state=StepState.RUNNING, start_time=self.run.now, hold=hold))

    def _attach_intent(self, command: Command, intent: Step) -> Command:
        server = command.instance or (self.run.server(intent.instance) if intent.instance else None)
        return replace(command, step=intent, started_in=self.recovery, instance=server)

    def _start_command(self, command: Command) -> Command:
        self._running[command.step.number] = command
        self._started.append(command)
        return command

    def _start_outside_procedure(self, command: Command) -> None:
        """Start a command that already has all its arguments. The procedure does not get its result."""
        self._start_command(self._attach_intent(command, self._record_intent(command.step)))
