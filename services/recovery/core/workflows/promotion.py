"""What failovers and switchovers share: the steps after a promotion, and the rollback if none took place. Pure.

    PUBLISH -> REPOINT -> remaining settings, in parallel -> VERIFY -> end

If a replica cannot be re-pointed, it is recorded as lost and the recovery continues. The remaining settings are:

- The new primary waits for acknowledgements as the failed one did, if it has enough acknowledging replicas; otherwise
  its commits would hang. If policy allows no loss, this is set before it becomes writable (`failover.py`).
- The downtime of a new primary is ended: otherwise its own failure would not be recovered, for up to a year.
- A lost replica is put in downtime. If it responds, it is also kept from connecting to the former primary when that
  comes back, because their data has diverged. If it does not respond, it is only reported.

The intent of each changing step includes the statements that undo it, so any leader can roll back the changes of
another one. If a promotion may have happened, nothing is rolled back, because this could create a second writable
server: the record then lists the statements, and an operator decides.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import timedelta

from services.recovery.core import statements
from services.recovery.core.commands import Command, PromoteResult, PublishResult, StepResult
from services.recovery.core.model.plan import FailoverPlan, PromotionCandidate
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState, step_on
from services.recovery.core.operations import EnableEvent, SetSemiSync, undo_of
from services.recovery.core.plan.steps import (
    end_downtime_steps,
    follow_step,
    how_to_protect,
    lost_steps,
    repoint_step,
    restore_steps,
    unstarted_step,
    why_unprotected,
    with_events,
)
from services.recovery.core.policy import PlanningPolicy
from services.recovery.core.workflows.workflow import Actions, StepLog, Workflow
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def _acknowledges(follower: Instance, recovery: Recovery) -> bool:
    """Return whether a replica acknowledges: it did before, or it is an old primary that was configured to."""
    made = recovery.last_step(StepKind.REPOINT, follower.key)
    sent = made.operations_of(SetSemiSync) if made is not None and made.state is StepState.DONE else ()
    return bool(follower.semi_sync.replica_enabled) or any(switch.replica for switch in sent)


class PromotionWorkflow(Workflow):
    """A workflow that replaces a primary. A subclass promotes its successor."""

    def __init__(self, log: StepLog, policy: PlanningPolicy) -> None:
        super().__init__(log, policy)
        self._events_left = False
        self._new_primary: Instance | None = None
        """State of the new primary after its promotion; None = promoted by another leader, or not promoted yet."""

    @abstractmethod
    def _continue(self) -> Actions:
        """Return how to continue after a former leader that had chosen a replica, but not promoted it."""

    def resume(self) -> Actions:
        other = None if self._log.is_done(StepKind.PROMOTE) else self._promoted_by_others()
        if other is not None and (actions := self._give_way(other)) is not None:
            return actions
        if self._is_rolled_back:
            return self._roll_back((), self._log.recovery.error)  # Repeating it is harmless.
        if not self._log.is_done(StepKind.CHOOSE):
            return self.begin()
        if not self._log.is_done(StepKind.PROMOTE):
            return self._continue()
        return self._repoint(()) if self._log.is_done(StepKind.PUBLISH) else self._publish(())

    def _called_off(self) -> tuple[Step, ...] | None:
        """Return the interrupted promotions as failed if the old primary takes writes and no server was promoted.

        None: the recovery can continue. The next leader may take over late, after an outage of the whole group: by then
        the old primary may have restarted, or an operator may have made it writable.
        """
        back = self._log.reading(self._log.recovery.failed).takes_writes and not self._log.is_done(StepKind.PROMOTE)
        return self._unpromoted() if back else None

    def _unpromoted(self) -> tuple[Step, ...] | None:
        """Return the promotions without an answer as failed; None: one of these servers may be writable."""
        unanswered = StepKind.PROMOTE, StepState.UNKNOWN
        promotions = [each for each in self._log.recovery.steps if (each.kind, each.state) == unanswered]
        candidates = (self._log.reading(each.instance) for each in promotions if each.instance is not None)
        if not all(each.reading.last_check_valid and each.read_only is True for each in candidates):
            return None
        error = "it was still read-only when the next leader took over"
        return tuple(self._log.set(replace(each, state=StepState.FAILED, error=error)) for each in promotions)

    def _promoted_by_others(self) -> InstanceKey | None:
        """Return a replica that was promoted by an operator while there was no leader; None = there is none."""
        recovery = self._log.recovery
        ours = {recovery.failed, *(each.instance for each in recovery.steps if each.kind is StepKind.PROMOTE)}
        replicas = {each.instance for each in recovery.steps if each.kind in (StepKind.FREEZE, StepKind.PREFLIGHT)}
        known = (self._log.reading(each) for each in sorted(filter(None, replicas - ours)))
        return next((each.key for each in known if each.takes_writes and not each.sources), None)

    def _give_way(self, primary: InstanceKey) -> Actions | None:
        """End without a promotion, because another server is the primary now; None: a promotion may have happened.

        Only replicas that still have the old primary as source are rolled back.
        """
        unpromoted, failed = self._unpromoted(), self._log.recovery.failed
        if unpromoted is None:
            return None
        taken = [each for each in self._log.recovery.steps if each.undo and each.instance is not None]
        settled = [each for each in taken if each.instance and failed not in self._log.reading(each.instance).sources]
        kept = (self._log.set(replace(each, undo=())) for each in settled)
        return self._roll_back((*unpromoted, *kept), f"{primary} takes writes, and was promoted by others")

    def _successor(self) -> Instance:
        assert self._log.recovery.successor is not None
        return self._log.reading(self._log.recovery.successor)

    def _chosen(self, made: FailoverPlan, problem: str) -> Step:
        """Record which replica was chosen and why, or the problem; return the step."""
        reason = next((each.reason for each in made.candidates if each.instance == made.chosen), "")
        state = StepState.FAILED if problem else StepState.DONE
        choose = Step(0, StepKind.CHOOSE, made.chosen, state=state, start_time=self._log.now, elapsed=timedelta())
        (chosen,) = self._log.append((replace(choose, outcome="" if problem else reason, error=problem),))
        self._log.time("plan")
        return chosen

    def take(self, command: Command, step: Step, result: StepResult) -> None:
        """Record a replica that was not re-pointed as lost; keep the new primary's state after its promotion."""
        if step.kind is StepKind.PROMOTE:
            self._new_primary = result.reading
            self._events_left = isinstance(result, PromoteResult) and result.events_left
        if step.kind is StepKind.REPOINT and step.state is not StepState.DONE and step.instance is not None:
            if self._log.to_be_tried_again(step):
                return
            recovery = self._log.recovery
            lost = (*recovery.lost_replicas, step.instance)
            listed = tuple(_with_fate(each, step) for each in recovery.candidates)
            self._log.change(lost_replicas=tuple(sorted(set(lost))), candidates=listed)

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        match ended[0].kind:
            case StepKind.PUBLISH:
                self._log.time("publish")
                if isinstance(results[0], PublishResult):
                    self._log.change(epoch=results[0].epoch)
                return self._repoint(ended)
            case StepKind.REPOINT:
                self._log.time("repoint")
                return self._repoint(ended)
            case StepKind.VERIFY:
                return self._finish(ended)
            case StepKind.RESTORE:
                return self._rolled_back(ended)
            case _:
                return self._settle(ended)

    def _publish(self, ended: tuple[Step, ...]) -> Actions:
        publish = Step(0, StepKind.PUBLISH, self._log.recovery.successor)
        return self._log.run((publish,), ended, together=True)

    def _repoint(self, ended: tuple[Step, ...]) -> Actions:
        """Re-point every remaining replica to the new primary, or to its planned source, in parallel.

        Without GTID the old primary is re-pointed last: its replicas must first reach its final position, so its binary
        log must not grow.
        """
        recovery, failed, successor = self._log.recovery, self._log.recovery.failed, self._log.recovery.successor
        assert successor is not None
        waiting, by_position = self._log.to_repoint(), recovery.landmark is not None
        first = tuple(key for key in waiting if key != failed) if by_position else waiting
        followers = tuple(self._log.reading(key) for key in first or waiting)
        if not followers:
            return self._settle(ended)
        steps = tuple(
            follow_step(each, self._log.reading(successor), by_position=by_position)
            if each.key == failed
            else repoint_step(
                each, recovery.source_before(each.key), recovery.source_after(each.key) or successor, successor
            )
            for each in followers
        )
        return self._log.run(steps, ended)

    def _settle(self, ended: tuple[Step, ...]) -> Actions:
        """Configure the new primary and handle lost replicas; go to VERIFY if nothing is left to do."""
        steps = self._remaining()
        ended = (*ended, *self._log.append(self._not_needed()))
        return self._log.run(steps, ended) if steps else self._verify(ended)

    def _verify(self, ended: tuple[Step, ...]) -> Actions:
        """Read every server again. VERIFY changes nothing, so its intent needs no separate journal entry."""
        verify, former = Step(0, StepKind.VERIFY, self._log.recovery.successor), self._standing_still()
        followers = self._log.followers()
        return self._log.run((verify,), ended, together=True, followers=followers, former=former)

    def _standing_still(self) -> Instance | None:
        """Return the old primary of a switchover if its replication is not to be started."""
        recovery = self._log.recovery
        stands = recovery.kind is RecoveryKind.SWITCHOVER and not self._log.old_primary
        return self._log.reading(recovery.failed) if stands else None

    def _finish(self, ended: tuple[Step, ...]) -> Actions:
        recovery = self._log.recovery
        if recovery.target not in (None, recovery.successor):
            error = f"{recovery.target} was requested, but {recovery.successor} was promoted instead"
            return self._log.end(ended, RecoveryState.OTHER_PROMOTED, error)
        acknowledged = [step.state for step in recovery.steps if step.kind is StepKind.SEMI_SYNC]
        settled = ended[-1].state is StepState.DONE and acknowledged[-1:] in ([], [StepState.DONE], [StepState.SKIPPED])
        whole = not recovery.lost_replicas and settled
        state = RecoveryState.SUCCEEDED if whole else RecoveryState.SUCCEEDED_WITH_LOSSES
        return self._log.end(ended, state)

    def _remaining(self) -> tuple[Step, ...]:
        """Return the remaining steps, which run in parallel; a step is tried only once."""
        return (
            *self._of_downtime(),
            *self._of_successor(),
            *self._of_old_primary(),
            *self._protection(),
            *self._of_lost(),
        )

    def _of_successor(self) -> Iterable[Step]:
        """Return the slow work that a promotion postponed: see `promote` in `statements`."""
        recovery = self._log.recovery
        promote = recovery.last_step(StepKind.PROMOTE, recovery.successor)
        if promote is None or recovery.successor is None or promote.state is not StepState.DONE:
            return
        successor = self._new_primary or self._log.reading(recovery.successor)
        is_primary = successor.read_only is False  # Otherwise it was read before its promotion.
        sent = statements.remove_channels(successor) if is_primary and promote.source is None else ()
        if self._events_left:
            sent += promote.operations_of(EnableEvent)
        before = recovery.last_step(StepKind.DETACH, successor.key)
        if sent and (before is None or self._log.to_be_tried_again(before)):
            yield step_on(successor, StepKind.DETACH, sent)

    def _protected(self, promote: Step) -> Step:
        """Return the promotion, changed to wait for acknowledgements first if policy allows no loss.

        The first commits then wait until replicas are re-pointed; with other policies they do not. The scheduled events
        of the old primary run on the new one afterwards.
        """
        if promote.instance is not None:
            keys = promote.instance, self._log.recovery.failed
            successor, failed = (self._log.reading(key) for key in keys)
            promote = with_events(promote, successor, failed, self._policy)
        lossless = self._policy.loss_rule is LossRule.LOSSLESS
        sent = tuple(switch for step in self._protection() for switch in step.operations) if lossless else ()
        off = undo_of(sent, self._successor())
        return replace(promote, operations=(*sent, *promote.operations), undo=(*off, *promote.undo))

    def _not_needed(self) -> tuple[Step, ...]:
        """Return a step that records why the new primary does not wait for acknowledgements, if it does not."""
        waits, successor = self._log.recovery.semi_sync_source, self._log.recovery.successor
        if waits is None or successor is None or self._tried(StepKind.SEMI_SYNC, successor) or self._protection():
            return ()
        why = why_unprotected(waits, self._log.reading(successor), self._ready(successor))
        skipped = Step(0, StepKind.SEMI_SYNC, successor, state=StepState.SKIPPED, start_time=self._log.now)
        return (replace(skipped, outcome=f"it waits for no replica: {why}"),)

    def _protection(self) -> Sequence[Step]:
        waits, successor = self._log.recovery.semi_sync_source, self._log.recovery.successor
        if successor is None or self._tried(StepKind.SEMI_SYNC, successor):
            return ()
        sent = how_to_protect(waits, self._log.reading(successor), self._ready(successor))
        return (step_on(self._log.reading(successor), StepKind.SEMI_SYNC, sent),) if sent else ()

    def _ready(self, successor: InstanceKey) -> int:
        keys = [key for key in self._log.followers() if self._log.recovery.source_after(key) == successor]
        return sum(_acknowledges(self._log.reading(key), self._log.recovery) for key in keys)

    def _of_old_primary(self) -> Iterable[Step]:
        """Return the remaining work on an old primary whose replication is not started; REPOINT does it for others.

        It no longer waits for acknowledgements, and without GTID the start position of its channel is set.
        """
        recovery = self._log.recovery
        if recovery.kind is not RecoveryKind.SWITCHOVER or self._log.old_primary or recovery.successor is None:
            return
        old, new = (self._log.reading(key) for key in (recovery.failed, recovery.successor))
        swapped = statements.swap_semi_sync(old, new)
        if swapped and not self._tried(StepKind.SEMI_SYNC, old.key):
            yield step_on(old, StepKind.SEMI_SYNC, swapped)
        lost = old.key in recovery.lost_replicas
        unstarted = unstarted_step(old, new, by_position=recovery.landmark is not None)
        if unstarted is not None and not lost and not self._tried(StepKind.REPOINT, old.key):
            yield unstarted

    def _of_downtime(self) -> Iterable[Step]:
        successor = self._log.recovery.successor
        if successor is not None and not self._tried(StepKind.END_DOWNTIME, successor):
            yield from end_downtime_steps(self._log.reading(successor))

    def _of_lost(self) -> Iterable[Step]:
        recovery = self._log.recovery
        for key in sorted(recovery.lost_replicas):
            if key in recovery.passed_over:
                continue  # Left to the fence of former primaries, which a downtime would prevent.
            lost = (self._log.reading(key),)
            for step in lost_steps(lost, recovery.source_before(key), self._policy):
                if not self._tried(step.kind, step.instance):
                    yield step

    def _tried(self, kind: StepKind, instance: InstanceKey | None = None) -> bool:
        step = self._log.recovery.last_step(kind, instance)
        return step is not None and step.state is not StepState.UNKNOWN

    @property
    def _is_rolled_back(self) -> bool:
        """Whether the rollback has begun; no other step is started after that."""
        return self._log.recovery.last_step(StepKind.RESTORE) is not None

    def _roll_back(self, ended: tuple[Step, ...], error: str) -> Actions:
        steps = restore_steps(self._log.recovery.steps)
        if not steps:
            return self._end_unpromoted(ended, error)
        if self._log.promotion_may_have_begun() or self._log.recovery.passed_over:
            return self._leave(ended, steps, error)
        self._log.change(error=error)
        return self._log.run(steps, ended)

    def _rolled_back(self, ended: tuple[Step, ...]) -> Actions:
        """End once everything is rolled back, or report what could not be."""
        self._log.time("restore")
        left = [step for step in ended if step.state is not StepState.DONE]
        error = self._log.recovery.error
        if left:
            named = "; ".join(
                f"{step.instance} could not be rolled back: {step.error or step.outcome}" for step in left
            )
            error = f"{error}; {named}; run their remaining statements by hand"
        elif ended:
            error = f"{error}; all changes were rolled back"
        return self._end_unpromoted(ended, error)

    def _leave(self, ended: tuple[Step, ...], steps: tuple[Step, ...], error: str) -> Actions:
        remaining = tuple(f"on {step.instance}: {statement}" for step in steps for statement in step.statements)
        last = ended[-1]
        last = self._log.set(replace(last, remaining_statements=(*last.remaining_statements, *remaining)))
        failed = self._log.recovery.failed
        why = (
            "nothing was rolled back, because the promotion may have happened: check which server is writable;"
            f" if none is, `primacy recover {failed}` chooses a candidate again"
        )
        return self._end_unpromoted((*ended[:-1], last), f"{error}; {why}")

    def _end_unpromoted(self, ended: tuple[Step, ...], error: str) -> Actions:
        cancelled = bool(self._log.recovery.cancelled_by)
        state = RecoveryState.CANCELLED if cancelled else RecoveryState.FAILED
        return self._log.end(ended, state, error)


def _with_fate(candidate: PromotionCandidate, repoint: Step) -> PromotionCandidate:
    if candidate.instance != repoint.instance:
        return candidate
    return replace(candidate, reason=f"{candidate.reason}; lost: it could not be re-pointed: {repoint.error}")
