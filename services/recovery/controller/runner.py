"""Runs one recovery: gets each step from its state machine, writes it to the Raft-replicated journal, and runs it.

An unanswered journal write is retried while the leader lease is valid; the journal ignores duplicates. If the lease is
lost, or the journal refuses the fencing token, everything stops at once, and the next leader resumes the recovery.
During a leadership transfer, running steps may finish, but no others start.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, NoReturn

from services.recovery.controller.agent_copy import AgentCopy, await_copy_agents
from services.recovery.controller.current_readings import CurrentReadings
from services.recovery.controller.node import RecoveryNode, await_valid_lease
from services.recovery.core.model.change import ChangePlan
from services.recovery.core.model.errors import LeaseLost, TooLateToCancel
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import InterruptedStep, JournalRecord, Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.catalogue import resolve_handlers
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.procedures.engine.lease import LeaseGuard, add_clock_drift_ns, to_nanoseconds
from services.recovery.core.procedures.engine.machine import Actions, RecoveryMachine
from services.recovery.core.rules.decision.notes import (
    build_final_notes,
    build_purge_notes,
    build_step_notes,
    with_back_off,
)
from services.recovery.ports import JournalRefused, JournalUnavailable
from services.shared.runtime.clock import boottime_ns, monotonic_s, utc_now
from services.shared.runtime.errors import DomainError, StaleFencingToken
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot

log = logging.getLogger(__name__)


_RETRY_S: Final = 0.02
_WATCH_S: Final = 0.01
"""Interval of the lease checks: a running statement is aborted this soon after the lease is lost."""
_INTERRUPT_S: Final = 1.0
"""Seconds between attempts to stop the data copy of a cancelled rebuild; the first may come before the copy begins."""
_REVIEW_S: Final = 0.1
"""Interval at which a failover checks whether it still needs the replicas that it waits for."""
_PROGRESS_S: Final = 2.0
"""Seconds between updates of a recovery's record with the progress of a long step, such as applying a relay log."""
_HANDED_OVER: Final = "leadership is being handed over"
_HANDLERS: Final[Mapping[type[Command], Callable[[Any, LeaseGuard, RecoveryRunner], Awaitable[StepResult]]]] = (
    resolve_handlers("services.recovery.controller", lambda command: command.handler)
)


class PendingCommands:
    """Tracks the unfinished steps of one recovery, and the deadlines of their SQL statements.

    A step is proposed to the Raft log before it runs. Its statements must end within a fixed time (its *hold*) after
    that, so that a new leader knows how long to wait for them. Times are nanoseconds of `CLOCK_BOOTTIME`.
    """

    def __init__(self) -> None:
        self._proposed_ns: dict[int, int] = {}
        self._held_until_ns: dict[InstanceKey, int] = {}
        self._commands: dict[int, Command] = {}

    def propose(self, steps: Iterable[Step], now_ns: int) -> None:
        """Record when steps are sent to the Raft log: the time limit for each step's SQL statements starts then."""
        for step in steps:
            if step.state is StepState.RUNNING:
                self._proposed_ns[step.number] = now_ns

    def is_proposed(self, step: Step) -> bool:
        return step.number in self._proposed_ns

    def guard_for(self, step: Step, guard: LeaseGuard) -> LeaseGuard:
        """Return a copy of `guard`, which checks the leader lease, with two deadlines for `step`.

        One is the time by which the step's own statements must end. The other is the time until which statements of a
        former Raft leader may still be running on the same server.
        """
        proposed_ns, held = self._proposed_ns.get(step.number), self._held_until_ns
        hold_until_ns = None if step.hold is None or proposed_ns is None else proposed_ns + to_nanoseconds(step.hold)
        return guard.for_step(hold_until_ns, None if step.instance is None else held.get(step.instance))

    def expect_older_executors(self, recovery: Recovery, now_ns: int) -> None:
        """Record on which servers the statements of a former leader may still be running, and until when."""
        for step in recovery.steps:
            if step.state is StepState.RUNNING and step.hold is not None and step.instance is not None:
                self._held_until_ns[step.instance] = now_ns + add_clock_drift_ns(step.hold)

    @property
    def commands(self) -> tuple[Command, ...]:
        return tuple(self._commands.values())

    def begin(self, command: Command) -> None:
        self._commands[command.step.number] = command

    def end(self, step: Step) -> None:
        del self._commands[step.number]

    def stops(
        self, recovery: Recovery, why: str, now: datetime, running: Callable[[InstanceKey], str]
    ) -> list[InterruptedStep]:
        interrupted = []
        for number, command in sorted(self._commands.items()):
            instance = command.step.instance
            where, statement = ("", "") if instance is None else (str(instance), running(instance))
            kind = command.step.kind.value
            interrupted.append(
                InterruptedStep(recovery.recovery_id, recovery.fencing_token, number, kind, where, statement, why, now)
            )
        return interrupted


@dataclass(eq=False)
class _BesidePurge:
    """A purge of binary logs that is to run as a step of the recovery; `number` is 0 until that step has begun."""

    plan: ChangePlan
    ended: asyncio.Future[Step | None]
    number: int = 0


class RecoveryRunner:
    """Runs the steps of one recovery, such as a failover, for as long as this node keeps its leader lease.

    Attributes:
        donor_gtids: See `RunningCopy`.
        cancelled: Who has cancelled the recovery, as text for a step's error; empty if it was not cancelled.
        agent_copy: The copy by agents that is running, if any.
    """

    def __init__(self, node: RecoveryNode, machine: RecoveryMachine, guard: LeaseGuard) -> None:
        self.node = node
        self.machine = machine
        self._guard = guard
        self._newest = CurrentReadings(node.policies.topology, node.executor)
        self._pending = PendingCommands()
        self._prepared: set[InstanceKey] = set()
        self._results: asyncio.Queue[StepResult | Instance | list[Instance] | _BesidePurge] = asyncio.Queue()
        """Events: a step's result, a former primary seen writable, server states for resuming, or a due purge."""
        self._purges: list[_BesidePurge] | None = []
        """None once no further step can run."""
        self.donor_gtids: str | None = None
        self._rollback: asyncio.Future[Recovery] | None = None
        """Gives the callers of `cancel` the recovery once its rollback has begun."""
        self.cancelled = ""
        self.is_preempted = False
        self._hooks: list[asyncio.Future[StepResult]] = []
        """The running hooks and steps to abort if the recovery is cancelled."""
        self.repointed = asyncio.Event()
        """Set when a re-point has succeeded, or the last running one has ended."""
        self.agent_copy: AgentCopy | None = None
        self._dispensable_waits: dict[int, asyncio.Timeout] = {}
        """By step number, a timeout that can be triggered to stop waiting for an optional step on a failed server."""

    @property
    def recovery(self) -> Recovery:
        return self.machine.recovery

    async def register(
        self, block_period: timedelta, policy_revision: int = 0, notes: Sequence[MemberRecord] = ()
    ) -> Actions:
        """Commit the start of this recovery to the Raft log, and return its first steps for the caller to run.

        No server is changed before this commit, so that another node can resume the recovery if this one fails.

        Args:
            block_period: The failover cooldown: refuse the recovery if the cluster's last failover is more recent.
            policy_revision: The version of the policies on which the recovery was decided, so that it can be refused if
                they have changed since; 0 = none.
            notes: Changed server records, such as new roles, to store in the same log entry.

        Raises:
            RecoveryOpen, AntiFlapping, RecoveryForbidden: Another recovery is running, the cooldown has not ended, or a
                downtime, pause or policy forbids this recovery.
            LeaseLost: This node has lost the leader lease, or is transferring its leadership.
        """
        try:
            return await self._register(block_period, policy_revision, notes)
        except BaseException:  # Also after a cancellation: the sessions opened in advance are not needed.
            self._release()
            raise

    async def _register(self, block_period: timedelta, policy_revision: int, notes: Sequence[MemberRecord]) -> Actions:
        snapshot, recovery = self._newest.snapshot(), self.machine.recovery
        failed = snapshot.instances.get(recovery.failed)
        # A degradation reads no replica, and has a session at the primary already.
        if failed is not None and recovery.change is None and recovery.kind is not RecoveryKind.DEGRADE:
            valid = responding(snapshot.direct_replicas(failed.key))
            self.node.executor.prepare(failed, valid, self._guard.token)
            self._prepared = {replica.key for replica in valid}
        if recovery.kind.concerns_replicas:
            await self._newest.renew(recovery, utc_now())
        actions = self.machine.start(self._newest.snapshot(), utc_now())
        self._propose(actions)
        recovery, notes = self.machine.recovery, [*notes, *self._notes_of(actions.record)]
        record = await self.repeat(
            lambda: self.node.consensus.register(recovery, actions.record, block_period, policy_revision, notes),
            begins=True,
        )
        self.node.state.note_record(record)  # Before its fence: a gate stays closed only while a recovery is open.
        self.machine.record_registration(utc_now())
        log.info("recovery.registered", extra=_facts(recovery))
        return Actions(commands=actions.commands, close=actions.close)

    def take_over(self) -> Actions:
        """Prepare to resume a recovery that a former Raft leader left unfinished.

        The result has no actions: `perform` first reads the servers again.
        """
        self._pending.expect_older_executors(self.machine.recovery, boottime_ns())
        self.machine.take_over(self._newest.snapshot(), utc_now())
        return Actions()

    async def _read_for_resumption(self) -> None:
        recovery = self.machine.recovery
        await await_copy_agents(recovery, self.node.agents)
        if recovery.kind.concerns_replicas:
            await self._newest.renew(recovery, utc_now())
        snapshot = self._newest.snapshot()
        read = await asyncio.gather(*(self.node.executor.read(server) for server in self._affected(snapshot)))
        log.info("recovery.resumed", extra=_facts(self.machine.recovery))
        await self._results.put(read)

    def conclude(self, published: Step) -> Actions:
        """Return the remaining actions, such as hooks, after a manually promoted server was recorded as the primary.

        `published` is the finished step that recorded it, and is added to the recovery's steps.
        """
        self.machine.run.record(published)
        return self.start()

    def start(self) -> Actions:
        """Return the first actions of a recovery whose start the caller has already written to the journal."""
        return self.machine.start(self._newest.snapshot(), utc_now())

    def _affected(self, snapshot: TopologySnapshot) -> tuple[Instance, ...]:
        recovery = self.machine.recovery
        frozen = {step.instance for step in recovery.steps if step.kind in (StepKind.FREEZE, StepKind.PREFLIGHT)}
        affected = {replica.key: replica for replica in snapshot.direct_replicas(recovery.failed)}
        frozen |= {recovery.failed, recovery.successor}  # Either may take writes by now.
        return tuple(
            {**affected, **{key: server for key, server in snapshot.instances.items() if key in frozen}}.values()
        )

    async def finish(self, actions: Actions) -> JournalRecord:
        """Run `actions` and the rest of the recovery, and return its final journal record.

        Raise `LeaseLost` without the leader lease, and `DomainError` or `JournalRefused` if the journal refuses a
        write.
        """
        await self.perform(actions)
        return await self.close()

    async def perform(self, actions: Actions) -> None:
        """Run `actions` and all further steps of the recovery, but do not mark it as ended in the journal.

        Raises:
            LeaseLost: The recovery was interrupted by the loss of the lease.
            DomainError, JournalRefused: The recovery was interrupted because the journal refused a write.
        """
        stopped: Exception | None = None
        try:
            async with asyncio.TaskGroup() as tasks:
                watch = tasks.create_task(self._watch_lease())
                if self.machine.awaits_readings:
                    tasks.create_task(self._read_for_resumption())
                while not actions.close:
                    await self._run(actions, tasks)
                    actions = await self._following()
                    self._confirm_rollback()
                if actions.record:
                    await self._record(actions)
                watch.cancel()
        except* (LeaseLost, DomainError, JournalRefused) as group:
            stopped = _first(group)
            # The next leader must know what may have happened.
            for stop in self._pending.stops(self.machine.recovery, str(stopped), utc_now(), self.node.executor.running):
                self.node.audit(stop)
        finally:
            self._release()
            for purge in list(self._purges or ()):
                self._end_purge(purge, None)
            self._purges = None
            if self._rollback is not None and not self._rollback.done():
                self._rollback.set_exception(LeaseLost("the recovery ended before it could be cancelled"))
        if stopped is not None:  # Not in `except*`, which would add it to the group of any other errors.
            raise stopped

    async def close(self) -> JournalRecord:
        """Mark the recovery as ended in the journal, and return its final record.

        Raise `LeaseLost` without the leader lease, and `DomainError` or `JournalRefused` if the journal refuses the
        write.
        """
        recovery = self.machine.recovery
        notes = build_final_notes(self.record_of_cluster, self.machine.run)
        record = await self.repeat(lambda: self.node.consensus.close(recovery, notes))
        state = self.node.state
        if state.member_at(recovery.cluster_id, recovery.failed) is None:
            known = state.unrecorded.get(recovery.failed, MemberRecord("", recovery.failed, Role.REPLICA))
            state.unrecorded[recovery.failed] = with_back_off(known, recovery, utc_now())
        log.info("recovery.closed", extra={**_facts(recovery), "state": recovery.state.value, "error": recovery.error})
        return record

    async def cancel(self, by: str) -> Recovery:
        """Roll back the recovery; return it once the rollback has begun.

        Raises:
            TooLateToCancel: It can no longer be rolled back.
            LeaseLost: It has not been resumed yet, or was interrupted: it continues without the cancellation.
        """
        if self.machine.awaits_readings:
            raise LeaseLost("it is being resumed on this node")
        self._cancel(by)
        if self._rollback is None:
            self._rollback = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self._rollback)

    def preempt(self, by: str) -> None:
        """Cancel and roll back this recovery in favour of the more urgent one `by`; do nothing if it is too late."""
        if not (self.cancelled or self.machine.awaits_readings):
            with suppress(TooLateToCancel):
                self._cancel(by)
                self.is_preempted = True

    def note_return(self, former: Instance) -> None:
        """Notify the running recovery that a former primary accepts writes again, so that it can fence that server."""
        self._results.put_nowait(former)

    async def purge_beside(self, plan: ChangePlan) -> Step | None:
        """Run a purge of binary logs as a step of this recovery, and return the ended step; None if that is refused."""
        if self._purges is None:
            return None
        purge = _BesidePurge(plan, asyncio.get_running_loop().create_future())
        self._purges.append(purge)
        self._results.put_nowait(purge)
        return await asyncio.shield(purge.ended)

    def _begin_purge(self, purge: _BesidePurge) -> Actions | None:
        actions = self.machine.purge_beside(purge.plan, self._newest.snapshot(), utc_now())
        if actions is None:
            self._end_purge(purge, None)
        else:
            purge.number = actions.commands[-1].step.number
        return actions

    def _end_purge(self, purge: _BesidePurge, step: Step | None) -> None:
        assert self._purges is not None
        self._purges.remove(purge)
        purge.ended.set_result(step)

    def _cancel(self, by: str) -> None:
        """Request the rollback, and abort waits and hooks. The rollback begins when the running steps have ended."""
        self.machine.cancel(by)
        if not self.cancelled:
            self.cancelled = f"cancelled by {by}"
            self._guard.give_up(self.cancelled)
            for hook in self._hooks:
                hook.cancel()

    def _interrupt_copies(self) -> None:
        for command in self._pending.commands:
            if command.step.kind is StepKind.COPY and command.step.instance is not None:
                self.node.executor.interrupt(command.step.instance)

    async def _watch_lease(self) -> None:
        """Poll the leader lease, and raise `LeaseLost` once it is lost, which stops the recovery and its statements.

        Also interrupt data copies if the recovery is cancelled, and abandon optional steps on failed servers.
        """
        interrupted_s, reviewed_s = -_INTERRUPT_S, monotonic_s()
        while True:
            await asyncio.sleep(_WATCH_S)
            await self.require_lease()
            if self.cancelled and monotonic_s() >= interrupted_s + _INTERRUPT_S:
                interrupted_s = monotonic_s()
                self._interrupt_copies()
            if self._dispensable_waits and monotonic_s() >= reviewed_s + _REVIEW_S:
                reviewed_s = monotonic_s()
                self._end_needless_waits()

    def _end_needless_waits(self) -> None:
        for step in self.machine.find_needless_waits(self._newest.snapshot(), utc_now()):
            if (wait := self._dispensable_waits.pop(step.number, None)) is not None:
                wait.reschedule(0)

    async def require_lease(self) -> None:
        await await_valid_lease(self._guard)

    def _confirm_rollback(self) -> None:
        if self.recovery.cancelled_by and self._rollback is not None and not self._rollback.done():
            self._rollback.set_result(self.machine.recovery)

    async def _hand_over(self, actions: Actions) -> NoReturn:
        """Stop for a leadership transfer: record ended steps, mark unstarted ones as skipped, raise `LeaseLost`."""
        ended = [step for step in actions.record if step.state.ended]
        intended = [command.step for command in actions.commands if self._pending.is_proposed(command.step)]
        skipped = [replace(step, state=StepState.SKIPPED, outcome=_HANDED_OVER) for step in intended]
        recovery, steps = self.machine.recovery, (*ended, *skipped)
        if steps:
            await self.repeat(lambda: self.node.consensus.record(recovery, steps, self._notes_of(steps)))
        raise LeaseLost(_HANDED_OVER)

    async def _run(self, actions: Actions, tasks: asyncio.TaskGroup) -> None:
        """Write the steps of `actions` to the journal, and start their commands in `tasks` once that is committed.

        The commands listed in `actions.early` start before the write.
        """
        if self._guard.draining:
            await self._hand_over(actions)
        early = [command for command in actions.commands if command.step.number in actions.early]
        later = [command for command in actions.commands if command.step.number not in actions.early]
        self._begin(early, tasks)
        if actions.record:
            # While no server is writable, the readings for the guards overlap with the commit.
            enabling = (command.step for command in later if command.step.enables_writes)
            reading = tasks.create_task(
                self._read([server for step in enabling for server in self.machine.find_servers_to_read(step)])
            )
            await self._record(actions)
            await reading
        self._begin(later, tasks)

    def _begin(self, commands: Iterable[Command], tasks: asyncio.TaskGroup) -> None:
        for command in commands:
            self._pending.begin(command)
            tasks.create_task(self._execute(command))

    async def _execute(self, command: Command) -> None:
        """Run one step of the recovery, and queue its result.

        An unexpected exception does not end the recovery. The step's result is then `UNKNOWN`, because the server may
        have been changed. A call of a hook or an external store gets `FAILED` instead, so that it is not retried
        forever.
        """
        step, facts = command.step, _facts(self.machine.recovery)
        try:
            result = await self._result_of(command)
        except LeaseLost, DomainError, JournalRefused:
            raise
        except Exception as error:
            if step.kind is StepKind.PUBLISH:
                raise  # It is not known whether clients use the new primary: the next attempt publishes it again.
            log.exception("recovery.step_internal_error", extra={**facts, "step": step.kind.value})
            problem = f"an internal error ended it, and its changes are not known: {type(error).__name__}: {error}"
            state = StepState.FAILED if step.instance is None else StepState.UNKNOWN
            result = StepResult(step.number, state, error=problem)
        self._pending.end(step)
        if step.kind is StepKind.REPOINT:
            is_last = not any(other.step.kind is StepKind.REPOINT for other in self._pending.commands)
            if result.done or is_last:
                self.repointed.set()
        where = str(step.instance or step.subject)
        fields = {"step": step.kind.value, "instance": where, "state": result.state.value}
        detail = {"outcome": result.outcome, "error": result.error}
        log.info("recovery.step_done", extra={**facts, **fields, **detail})
        await self._results.put(result)

    async def _result_of(self, command: Command) -> StepResult:
        step, recovery = command.step, self.recovery
        forbidden = self.node.policies.forbids(  # Policy may have changed since the plan.
            step, command.instance, recovery.cluster_id, recovery.kind, automatic=recovery.yields_to_maintenance
        )
        if forbidden:
            return GuardResult.of(step, PlanRefusal.NOT_ENABLED, f"not sent: {forbidden}")
        return await _HANDLERS[type(command)](command, self._pending.guard_for(step, self._guard), self)

    def _progress(self, server: InstanceKey) -> str:
        return self.agent_copy.progress if self.agent_copy else self.node.executor.progress(server)

    async def unless_needless(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Run an optional step; its result is `UNKNOWN` if the runner abandons it because the server has failed."""
        step = command.step
        assert step.instance is not None
        try:
            async with asyncio.timeout(None) as self._dispensable_waits[step.number]:
                return await self.node.executor.execute(command, guard)
        except TimeoutError:
            self.node.executor.release([step.instance])
            return StepResult(step.number, StepState.UNKNOWN, error="it answers neither this step nor its probes")
        finally:
            self._dispensable_waits.pop(step.number, None)

    async def guard_refusal(self, step: Step) -> StepResult | None:
        """Run the safety checks of a step on new readings; return the refusal, or None if the step may run."""
        machine = self.machine
        machine.observe((), self._newest.snapshot(), utc_now())
        await self._read(machine.find_servers_to_read(step))
        await self._read(machine.find_sources_to_read(step))
        if machine.check_guards(step) is None:
            return None
        # Readings of different moments can contradict each other. Only a refusal that survives new ones counts.
        servers = machine.find_servers_to_read(step, everything=True)
        await self._read([server for server in servers if server.key == step.instance])
        await self._read([server for server in servers if server.key != step.instance])
        return machine.check_guards(step)

    async def _read(self, servers: Sequence[Instance]) -> None:
        if servers:
            readings = await asyncio.gather(*map(self.node.executor.read, servers))
            self.machine.observe(readings, self._newest.snapshot(), utc_now())

    async def unless_cancelled(self, step: Step, call: Coroutine[Any, Any, StepResult]) -> StepResult:
        """Await a hook or a step and return its result; a failed result if the recovery is cancelled meanwhile."""
        hook = asyncio.ensure_future(call)
        self._hooks.append(hook)
        try:
            await asyncio.wait((hook,))
        finally:
            self._hooks.remove(hook)
            hook.cancel()
            await asyncio.wait((hook,))  # It may have to end a program first.
        if hook.cancelled():
            return StepResult(step.number, StepState.FAILED, error=f"stopped before its end: {self.cancelled}")
        return hook.result()

    async def _following(self) -> Actions:
        actions = None
        while actions is None:
            try:
                async with asyncio.timeout(_PROGRESS_S):
                    result = await self._results.get()
            except TimeoutError:
                actions = None if self._guard.draining else self.machine.record_progress(self._progress)
                continue
            await self.node.turns.next(self)
            if isinstance(result, Instance):
                other = None if result.key == self.machine.recovery.failed else result
                actions = self.machine.fence_returned_primary(self._newest.snapshot(), utc_now(), other)
            elif isinstance(result, list):
                actions = self.machine.resume(self._newest.snapshot(), utc_now(), result)
            elif isinstance(result, _BesidePurge):
                actions = self._begin_purge(result)
            else:
                actions = self.machine.handle_result(result, self._newest.snapshot(), utc_now())
                for purge in [purge for purge in self._purges or () if purge.number == result.number]:
                    self._end_purge(purge, next(step for step in self.recovery.steps if step.number == purge.number))
        return actions

    async def _record(self, actions: Actions) -> None:
        begins = any(step.state is StepState.RUNNING for step in actions.record)
        self._propose(actions)
        recovery, notes = self.machine.recovery, self._notes_of(actions.record)
        await self.repeat(lambda: self.node.consensus.record(recovery, actions.record, notes), begins=begins)

    @property
    def record_of_cluster(self) -> ClusterRecord | None:
        return self.node.state.primaries.get(self.recovery.cluster_id)

    def _notes_of(self, steps: Sequence[Step]) -> list[MemberRecord]:
        run = self.machine.run
        return [*build_step_notes(run, steps), *build_purge_notes(self.record_of_cluster, run, steps)]

    def _propose(self, actions: Actions) -> None:
        self._pending.propose(actions.record, boottime_ns())

    async def repeat[T](self, write: Callable[[], Awaitable[T]], *, begins: bool = False) -> T:
        """Retry a journal write until it is answered or the lease is lost.

        A write that starts steps (`begins`) raises `LeaseLost` during a leadership transfer.
        """
        while True:
            await self.require_lease()
            if begins and self._guard.draining:
                raise LeaseLost(_HANDED_OVER)
            try:
                return await write()
            except JournalUnavailable as error:
                log.info("recovery.journal_retry", extra={**_facts(self.machine.recovery), "problem": str(error)})
                await asyncio.sleep(_RETRY_S)
            except StaleFencingToken as error:
                raise LeaseLost(str(error)) from None

    def _release(self) -> None:
        recovery = self.machine.recovery
        keys = {recovery.failed, *(candidate.instance for candidate in recovery.candidates)}
        keys |= self._prepared | {step.instance for step in recovery.steps if step.instance is not None}
        self.node.executor.release(sorted(keys))


def _first[ErrorT: Exception](group: BaseExceptionGroup[ErrorT]) -> ErrorT:
    error: ErrorT | BaseExceptionGroup[ErrorT] = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _facts(recovery: Recovery) -> dict[str, object]:
    return {
        "recovery_id": recovery.recovery_id,
        "cluster": recovery.cluster_id,
        "failed": str(recovery.failed),
        "fencing_token": recovery.fencing_token,
    }
