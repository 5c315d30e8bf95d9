"""Workflows of recoveries that run the steps of their plan in order. Pure.

    any other kind    steps of the plan, until one fails
    rejoin            FENCE -> VERIFY of the current primary -> classify errant transactions -> plan -> its steps
    semi-sync         PREFLIGHT everywhere -> plan -> its steps
    restarted IO      RECONNECT on all replicas in parallel; a failure on one does not affect the others
    topology change   the steps of the stored plan, lane by lane

Each step checks its server before it changes anything. So a new leader plans again from the current state of the
servers and repeats all steps: completed ones take no time. Only the plan of a topology change is stored in the record.

A rejoining server is made read-only first: only then does its GTID set no longer change. If the plan is refused, the
server stays read-only, and the record has the reason.

Semi-synchronous settings are read again everywhere, because discovery reads a server only every few seconds. If a
replica were disabled as surplus after another one stopped acknowledging, commits would hang.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from services.recovery.core.change.outcome import has_succeeded, next_step, problems
from services.recovery.core.commands import Command, FenceResult, StepResult
from services.recovery.core.model.plan import ExtraTransactions, FailoverPlan, Loss, LossState, PlanRefusal
from services.recovery.core.model.recovery import AUTOMATIC
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.plan.planning import plan
from services.recovery.core.plan.positions import is_same_classification
from services.recovery.core.plan.situation import Situation, unreadable
from services.recovery.core.plan.steps import fence_step, preflight_steps
from services.recovery.core.workflows.former_primary import classified, left_behind
from services.recovery.core.workflows.workflow import Actions, Workflow
from services.shared.mysql.gtid import GtidSet
from services.shared.registry.policy import RejoinExtra
from services.shared.topology.key import InstanceKey


class StepByStepWorkflow(Workflow):
    """Runs the steps of a plan in order."""

    _left: tuple[Step, ...] = ()

    def begin(self) -> Actions:
        made = plan(self._situation())
        if made.chosen is None:
            return self._refuse(made)
        self._note(made)
        self._left = made.steps
        return self._next(())

    def resume(self) -> Actions:
        """Plan again; if nothing is left to do, verify the expected state."""
        made = plan(self._situation())
        if made.chosen is None and made.refusal is not PlanRefusal.NOTHING_TO_DO:
            return self._refuse(made)
        self._left = made.steps or (Step(0, StepKind.VERIFY),)
        return self._next(())

    def take(self, command: Command, step: Step, result: StepResult) -> None:
        if command.instance is not None and result.reading is not None:
            self._log.readings[command.instance.key] = result.reading

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        (step,) = ended
        if step.state is not StepState.DONE:
            return self._fail(step)
        if step.kind is StepKind.VERIFY:
            return self._log.end(ended, RecoveryState.SUCCEEDED)
        return self._next(ended)

    def _note(self, made: FailoverPlan) -> None:
        self._log.change(successor=made.chosen, candidates=made.candidates, loss=made.loss)

    def _next(self, ended: tuple[Step, ...]) -> Actions:
        step, *left = self._left
        self._left = tuple(left)
        if step.kind is not StepKind.VERIFY:
            return self._log.run((step,), ended)
        verify = replace(step, instance=self._log.recovery.successor)
        return self._log.run((verify,), ended, together=True, followers=self._changed())

    def _changed(self) -> list[InstanceKey]:
        """Return the replicas that were changed by steps; steps that only read do not count."""
        recovery = self._log.recovery
        steps = (step for step in recovery.steps if step.kind is not StepKind.PREFLIGHT and step.state.ended)
        affected = {step.instance for step in steps if step.instance is not None}
        return sorted(affected - {recovery.successor})

    def _refuse(self, made: FailoverPlan) -> Actions:
        self._log.change(candidates=made.candidates)
        why = made.refusal_reason
        began = Step(0, StepKind.CHOOSE, state=StepState.FAILED, start_time=self._log.now, error=why)
        return self._log.end(self._log.append((began,)), RecoveryState.FAILED, why)

    def _fail(self, step: Step) -> Actions:
        """End at the failed step, which lists its own statements and those of later steps as remaining."""
        rest = tuple(f"on {each.instance}: {sql}" for each in self._left for sql in each.statements)
        step = self._log.set(replace(step, remaining_statements=(*step.remaining_statements, *rest)))
        where = f" at {step.instance}" if step.instance is not None else ""
        error = f"{step.kind.value}{where}: {step.error}"
        return self._log.end((step,), RecoveryState.FAILED, error)


class FenceFormerPrimaryWorkflow(StepByStepWorkflow):
    """Fences the former primary, reads the current one, compares their transactions, and ends."""

    _fenced: FenceResult | None = None
    _fenced_time: datetime | None = None

    def begin(self) -> Actions:
        former = self._log.reading(self._log.recovery.failed)
        return self._log.run((fence_step(former),))

    def resume(self) -> Actions:
        return self.begin()

    def take(self, command: Command, step: Step, result: StepResult) -> None:
        super().take(command, step, result)
        if step.kind is StepKind.FENCE and isinstance(result, FenceResult):
            self._fenced = result

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        (step,) = ended
        if step.kind is StepKind.VERIFY:
            return self._compare(ended)
        if step.state is StepState.DONE:
            return self._look(ended)
        error = f"it was not made read-only: {step.error or step.outcome}"
        return self._log.end(ended, RecoveryState.FAILED, error)

    def _look(self, ended: tuple[Step, ...]) -> Actions:
        """Read the current primary."""
        self._fenced_time = self._log.now
        verify = Step(0, StepKind.VERIFY, self._log.recovery.successor)
        return self._log.run((verify,), ended, together=True)

    def _compare(self, ended: tuple[Step, ...]) -> Actions:
        told, found = self._log.recovery.loss or Loss(LossState.UNKNOWN), self._classified()
        if found is None or self._fenced is None:
            reason = "the transactions of this server, or of the current primary, are not known"
            self._log.change(loss=replace(told, proof=reason), extra=ExtraTransactions(reason=reason))
        else:
            self._log.change(loss=left_behind(found[0], self._fenced, told), extra=found[1])
        return self._log.end(ended, RecoveryState.SUCCEEDED)

    def _classified(self) -> tuple[GtidSet, ExtraTransactions] | None:
        recovery, readings = self._log.recovery, self._log.readings
        former = readings.get(recovery.failed)
        present = readings.get(recovery.successor) if recovery.successor is not None else None
        if former is None or present is None or self._fenced is None or self._fenced_time is None:
            return None
        told = recovery.loss or Loss(LossState.UNKNOWN)
        return classified(self._fenced, self._fenced_time, former, present, told)


class RejoinWorkflow(FenceFormerPrimaryWorkflow):
    """Fences the server, reads both servers, and runs the steps of the resulting plan."""

    _weighed = False

    def _situation(self, **facts: Any) -> Situation:
        """Return the input of the plan; transactions are discarded only if this was requested."""
        recovery = self._log.recovery
        situation = super()._situation(target=recovery.successor, extra=recovery.extra, **facts)
        if recovery.started_by != AUTOMATIC:
            return situation
        return replace(situation, policy=replace(situation.policy, rejoin_extra=RejoinExtra.QUARANTINE))

    def begin(self) -> Actions:
        """Fence the server, unless it cannot rejoin in any case."""
        made = plan(self._situation())
        if made.chosen is None and made.refusal is not PlanRefusal.QUARANTINED:
            return self._refuse(made)
        return super().begin()

    def resume(self) -> Actions:
        """Start again: every step checks the server first."""
        made = plan(self._situation())
        return self._look(()) if made.refusal is PlanRefusal.NOTHING_TO_DO else self.begin()

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        """Classify its errant transactions once both servers were read; then run the plan."""
        (step,) = ended
        if self._weighed or step.state is not StepState.DONE:
            return StepByStepWorkflow.follow(self, ended, results)
        return self._look(ended) if step.kind is StepKind.FENCE else self._weigh(ended)

    @property
    def reversible(self) -> bool:
        """Whether it can be cancelled: until it replicates again. It stays read-only in any case."""
        return not self._log.is_done(StepKind.ATTACH)

    def abandon(self, ended: tuple[Step, ...], error: str) -> Actions:
        """Leave it detached, and report which data it may have lost."""
        former = self._log.recovery.failed
        what = f"{former} stays detached, and read-only if it was made so"
        if self._log.recovery.last_step(StepKind.CLONE) is not None:
            what += f"; its data may be gone: `primacy rejoin {former}` copies it again"
        return self._log.end(ended, RecoveryState.CANCELLED, f"{error}; {what}")

    def _weigh(self, ended: tuple[Step, ...]) -> Actions:
        self._weighed = True
        self._tell_apart()
        made = plan(self._situation())
        if made.chosen is None and made.refusal is not PlanRefusal.NOTHING_TO_DO:
            actions = self._refuse(made)
            return replace(actions, record=(*ended, *actions.record))
        self._note(made)
        # The server is already fenced; a fence after a clone is a separate step.
        self._left = tuple(each for place, each in enumerate(made.steps) if place or each.kind is not StepKind.FENCE)
        self._left = self._left or (Step(0, StepKind.VERIFY),)
        return self._next(ended)

    def _tell_apart(self) -> None:
        """Classify its errant transactions, unless this was already done."""
        known, found = self._log.recovery.extra, self._classified()
        if found is None or not is_same_classification(known, found[0]):
            self._log.change(extra=None if found is None else found[1])

    def _note(self, made: FailoverPlan) -> None:
        loss = self._log.recovery.loss or Loss(LossState.UNKNOWN)
        self._log.change(loss=replace(made.loss, acknowledged=loss.acknowledged))


class SemiSyncWorkflow(StepByStepWorkflow):
    """Reads every server, and runs the steps of the resulting plan."""

    def begin(self) -> Actions:
        """Read the primary and its replicas, unless no result could lead to a change."""
        made = plan(self._situation())
        if made.refusal is PlanRefusal.NOT_ENABLED:
            return self._refuse(made)
        primary = self._log.reading(self._log.recovery.failed)
        return self._log.run(preflight_steps(primary, self._log.snapshot.direct_replicas(primary.key)))

    def resume(self) -> Actions:
        """Read them again: replicas that a former leader switched already have the expected setting."""
        return self.begin()

    def take(self, command: Command, step: Step, result: StepResult) -> None:
        """Keep the reading of a server, or that it failed."""
        super().take(command, step, result)
        if step.kind is StepKind.PREFLIGHT and command.instance is not None and result.reading is None:
            self._log.readings[command.instance.key] = unreadable(command.instance, result.error)

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        if ended[0].kind is not StepKind.PREFLIGHT:
            return super().follow(ended, results)
        primary = self._log.recovery.failed
        unread = next((step for step in ended if step.instance == primary and step.error), None)
        if unread is not None:
            error = f"the acknowledging replicas of {primary} could not be read: {unread.error}"
            return self._log.end(ended, RecoveryState.FAILED, error)
        return self._go_through(ended)

    def _go_through(self, ended: tuple[Step, ...]) -> Actions:
        made = plan(self._situation())
        self._note(made)
        self._left = tuple(step for step in made.steps if step.kind is not StepKind.PREFLIGHT)
        if self._left:
            return self._next(ended)
        if self._taken_over:
            self._log.change(successor=self._log.recovery.failed)
            self._left = (Step(0, StepKind.VERIFY),)
            return self._next(ended)
        self._log.change(candidates=made.candidates)
        return self._log.end(ended, RecoveryState.FAILED, made.refusal_reason)

    @property
    def _taken_over(self) -> bool:
        """Whether a former leader already made changes: then an empty plan is a success."""
        return self._log.recovery.last_step(StepKind.SEMI_SYNC) is not None


class ReconnectWorkflow(Workflow):
    """Reconnects the replicas of an unreachable source."""

    def begin(self) -> Actions:
        """Restart the IO thread of every replica for which this is safe."""
        made = plan(self._situation())
        self._log.change(candidates=made.candidates, loss=made.loss)
        if not made.steps:
            return self._log.end((), RecoveryState.FAILED, made.refusal_reason)
        return self._log.run(made.steps)

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        """End; successfully if at least one replica reconnects."""
        if any(step.state is StepState.DONE for step in ended):
            return self._log.end(ended, RecoveryState.SUCCEEDED)
        error = "; ".join(f"{step.instance}: {step.error}" for step in ended)
        return self._log.end(ended, RecoveryState.FAILED, error)


_LANES_AT_ONCE: Final = 5
"""Maximum number of servers changed in parallel: a bulk move must not look like an outage."""


class ChangeWorkflow(Workflow):
    """Runs every lane to its end."""

    def begin(self) -> Actions:
        return self._go_on(())

    def resume(self) -> Actions:
        """Continue, unless a server would become writable beside another one, which may be writable since then."""
        recovery, members = self._log.recovery, self._log.snapshot.members(self._log.recovery.cluster_id)
        writers = [each.key for each in members if each.takes_writes and each.key != recovery.failed]
        if writers and self._makes_writable and not recovery.cancelled_by:
            self._log.change(cancelled_by=f"the next leader, because {writers[0]} is writable now")
        return self._go_on(())

    @property
    def _makes_writable(self) -> bool:
        change = self._log.recovery.change
        return change is not None and any(step.enables_writes for step in change.steps)

    def take(self, command: Command, step: Step, result: StepResult) -> None:
        """Record all statements as remaining if the server could not be reached."""
        if result.dead:
            self._log.set(replace(step, remaining_statements=step.statements))

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        return self._go_on(ended)

    @property
    def reversible(self) -> bool:
        """Whether it can be cancelled: always until it ends, since every lane can be rolled back."""
        return self._log.recovery.state is RecoveryState.RUNNING

    def abandon(self, ended: tuple[Step, ...], error: str) -> Actions:
        """Roll back every unfinished lane, and end; the record already says who requested this."""
        return self._go_on(ended)

    def _go_on(self, ended: tuple[Step, ...]) -> Actions:
        recovery, steps = self._log.recovery, self._log.recovery.steps
        assert recovery.change is not None
        lanes, by = recovery.change.lanes, recovery.cancelled_by
        following = (next_step(lane, steps, back=bool(by)) for lane in lanes)
        due = tuple(step for step in following if step is not None)[:_LANES_AT_ONCE]
        if due:
            return self._log.run(due, ended)
        succeeded = [has_succeeded(lane, steps) for lane in lanes]
        partly = RecoveryState.SUCCEEDED_WITH_LOSSES if any(succeeded) else RecoveryState.FAILED
        error = ". ".join((*((f"cancelled by {by}",) if by else ()), *problems(lanes, steps)))
        return self._log.end(ended, RecoveryState.SUCCEEDED if all(succeeded) else partly, error)
