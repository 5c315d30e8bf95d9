"""The workflow of a failover: chooses and promotes a new primary, whatever made the old one fail. Pure.

    FENCE + FREEZE -> CHOOSE -> DRAIN -> PROMOTE -> post-promotion steps

CATCH_UP follows DRAIN if the candidate is not the most advanced replica: it then fetches the missing transactions from
that one.

- Once CHOOSE is in the journal, the choice is final, even if the leader changes. Before the promotion, a candidate is
  replaced only if it died, did not catch up, or does not apply its relay log. After the promotion began, it is replaced
  only if its process has ended and policy prefers availability: it may have been writable for a moment. Otherwise an
  operator decides.
- A replica that does not apply its relay log may have transactions that no other server has. It is passed over only if
  another replica received as much, or if the failed primary is gone; otherwise the primary is made writable again, and
  nothing is lost. Policy decides whether the loss allows another promotion, as for the first choice.
- Once two candidates have failed, replicas that answer slowly or that were first seen recently are left out, as long as
  another one can be promoted.
- If a failover fails or is cancelled before PROMOTE, the replicas resume replication as before: see `promotion.py`.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from services.recovery.core.commands import ApplierResult, Command, FenceResult, PromoteResult, StepResult
from services.recovery.core.model.plan import CandidateVerdict, FailoverPlan, Loss, LossState
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.plan.planning import plan
from services.recovery.core.plan.positions import has_all_known
from services.recovery.core.plan.situation import (
    Situation,
    instance_of,
    overdue_replicas,
    unreadable,
    why_doubtful,
    why_slow,
)
from services.recovery.core.plan.steps import (
    catch_up_step,
    drain_step,
    fence_step,
    freeze_steps,
    lock_out_step,
    promote_step,
    waits_for,
)
from services.recovery.core.policy import PlanningPolicy
from services.recovery.core.workflows.former_primary import fenced_set
from services.recovery.core.workflows.promotion import PromotionWorkflow
from services.recovery.core.workflows.workflow import FENCERS_HOLD, Actions, StepLog
from services.shared.mysql.gtid import GtidSet
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_MOST_FAILED: Final = 2
"""After so many failed candidates, doubtful replicas are left out."""
_LONGEST_DRAIN: Final = timedelta(minutes=5)
"""Longest wait for a candidate that applies its relay log while another one can be promoted, if policy puts
availability first: a hostile replica could claim one transaction more than the others, and never end."""


class FailoverWorkflow(PromotionWorkflow):
    """The workflow of a failover from its first step."""

    def __init__(self, log: StepLog, policy: PlanningPolicy) -> None:
        super().__init__(log, policy)
        self._fenced: GtidSet | None = None
        self._refusal = ""
        self._dead: frozenset[InstanceKey] = frozenset()
        self._passed_over: frozenset[InstanceKey] = frozenset()
        self._stuck: dict[InstanceKey, str] = {}

    def begin(self) -> Actions:
        failed = self._log.reading(self._log.recovery.failed)
        if self._log.recovery.semi_sync_source is None:
            self._log.change(semi_sync_source=waits_for(failed))
        situation = self._situation()
        members, self._log.overdue = situation.members, self._overdue(situation)
        fence = fence_step(failed)
        if self._policy.fence_required:
            fence = replace(fence, hold=FENCERS_HOLD)
        return self._log.run((fence, *freeze_steps(members, failed.key)))

    def _overdue(self, situation: Situation) -> frozenset[InstanceKey]:
        """Return the replicas that the failover waits for only briefly.

        Another one can be promoted without them, and has all transactions that the failed primary is known to have had.
        """
        found, snapshot = overdue_replicas(situation), situation.snapshot
        if not found or self._policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
            return frozenset()
        without = [unreadable(snapshot.instances[key], "it is overdue") for key in found]
        chosen = plan(replace(situation, snapshot=snapshot.with_instances(without))).chosen
        spared = chosen is not None and has_all_known(snapshot.instances[chosen], situation.primary)
        return found if spared else frozenset()

    def resume(self) -> Actions:
        """Roll back if the failed primary takes writes again, which the stopped replicas have not received.

        A primary that is replaced on request may be writable until its fence.
        """
        recovery = self._log.recovery
        was_stopped = recovery.kind.counts_as_promotion or self._is_fenced or self._log.is_done(StepKind.CHOOSE)
        called_off = self._called_off() if was_stopped and not self._is_rolled_back else None
        if called_off is None:
            return super().resume()
        return self._roll_back(called_off, f"{recovery.failed} takes writes again, and no replica was promoted")

    def _continue(self) -> Actions:
        recovery = self._log.recovery
        caught_up = recovery.last_step(StepKind.CATCH_UP, recovery.successor)
        if caught_up is not None and caught_up.source == recovery.interim and caught_up.state is StepState.DONE:
            return self._log.run((self._promote_step(self._successor()),))
        return self._drain(())

    def take(self, command: Command, step: Step, result: StepResult) -> None:
        instance = command.instance
        if step.kind is StepKind.FREEZE and instance is not None:
            read = result.reading or unreadable(instance, result.error or "it was not read")
            self._log.readings[instance.key] = read
        if step.kind is StepKind.FENCE:
            self._fenced = fenced_set(result)
            refused = isinstance(result, FenceResult) and result.refused
            self._refusal = _why_two_writers(command, result) if refused else ""
        super().take(command, step, result)

    def follow(self, ended: tuple[Step, ...], results: tuple[StepResult, ...]) -> Actions:
        match ended[-1].kind:
            case StepKind.FENCE | StepKind.FREEZE if self._policy.fence_required and not self._is_fenced:
                return self._roll_back(ended, self._why_unfenced(ended))
            case StepKind.FENCE | StepKind.FREEZE if self._refusal and self._log.recovery.kind.counts_as_promotion:
                return self._roll_back(ended, self._refusal)
            case StepKind.FENCE | StepKind.FREEZE:
                return self._choose(ended)
            case StepKind.DRAIN:
                return self._drained(ended[0], results[0])
            case StepKind.CATCH_UP:
                return self._caught_up(ended[0], results[0])
            case StepKind.PROMOTE:
                return self._promoted(ended[0], results[0])
            case _:
                return super().follow(ended, results)

    @property
    def _is_fenced(self) -> bool:
        """Whether the failed primary is known to be read-only or stopped."""
        fence = self._log.recovery.last_step(StepKind.FENCE, self._log.recovery.failed)
        return fence is not None and fence.state is StepState.DONE

    def _why_unfenced(self, ended: tuple[Step, ...]) -> str:
        fence = next((step for step in ended if step.kind is StepKind.FENCE), None)
        said = f": {fence.error or fence.outcome}" if fence is not None else ""
        return (
            f"{self._log.recovery.failed} may still be writable, and policy requires a fence before a replica is "
            f"promoted{said}; fence it by hand, or allow it with `primacy policy set … --no-fence`"
        )

    @property
    def reversible(self) -> bool:
        settled = self._is_rolled_back or self._log.is_done(StepKind.PROMOTE)
        begun = self._log.is_out(StepKind.PROMOTE) or self._log.promotion_may_have_begun()
        return not settled and not begun and not self._log.recovery.passed_over

    def abandon(self, ended: tuple[Step, ...], error: str) -> Actions:
        ahead = (StepKind.CATCH_UP, StepKind.PROMOTE)  # Their intents are written together with that of DRAIN.
        written = [s for s in self._log.recovery.steps if s.state is StepState.RUNNING and s.kind in ahead]
        skipped = [self._log.set(replace(step, state=StepState.SKIPPED, outcome=error)) for step in written]
        return self._roll_back((*ended, *skipped), error)

    def _choose(self, ended: tuple[Step, ...]) -> Actions:
        """Choose the candidate from the readings after the freeze, and start DRAIN with the intent of PROMOTE."""
        made = self._plan()
        self._log.change(
            successor=made.chosen,
            interim=made.interim,
            successor_server_uuid=self._log.reading(made.chosen).server_uuid if made.chosen else "",
            candidates=made.candidates,
            loss=self._with_passed_over(made.loss),
            lost_replicas=made.lost_replicas,
        )
        if made.chosen is None:
            choose = self._chosen(made, "no replica may be promoted")
            given_up = (f"{instance}: {why}" for instance, why in self._stuck.items())
            return self._roll_back((*ended, choose), "; ".join((*given_up, made.refusal_reason)))
        return self._drain((*ended, self._chosen(made, "")))

    def _plan(self) -> FailoverPlan:
        """Return the plan with the best replica; after some have failed, one without doubtful ones if that is possible.

        Any account that may replicate can register dozens of replicas that claim the most transactions, and then fail
        one after the other as late as they can.
        """
        situation = self._situation()
        if len(self._dead | self._stuck.keys() | self._passed_over) >= _MOST_FAILED:
            frozen = {each.instance: each.elapsed for each in self._log.recovery.steps if each.kind is StepKind.FREEZE}
            for doubt in (why_doubtful, why_slow):
                reasons = {each: doubt(each, frozen.get(each.key), self._log.now) for each in situation.members}
                reasons |= {each: "it was overdue" for each in situation.members if each.key in self._log.overdue}
                without = [unreadable(each, f"left out, because {why}") for each, why in reasons.items() if why]
                made = plan(replace(situation, snapshot=situation.snapshot.with_instances(without)))
                if made.chosen is not None:
                    return made
        return plan(situation)

    def _with_passed_over(self, loss: Loss | None) -> Loss | None:
        """Return the loss, plus what servers may have accepted that were writable for a moment and then passed over."""
        passed_over = self._log.recovery.passed_over
        if loss is None or not passed_over:
            return loss
        named = ", ".join(str(each) for each in passed_over)
        return replace(
            loss, state=LossState.UNKNOWN, proof=f"{named} may have been writable for a moment; {loss.proof}"
        )

    def _situation(self, **facts: Any) -> Situation:
        steps = self._log.recovery.steps
        # A replica that was not frozen is no longer considered.
        sources = frozenset(each.source for each in steps if each.kind is StepKind.FREEZE and each.source)
        return super()._situation(
            fenced=self._fenced,
            excluded=self._dead,
            stuck=self._stuck,
            passed_over=self._passed_over,
            between=sources if self._log.recovery.last_step(StepKind.FENCE, self._log.recovery.failed) else None,
            **facts,
        )

    def _drain(self, ended: tuple[Step, ...]) -> Actions:
        """Start DRAIN; the intent of the next step is written with it and needs no commit of its own."""
        successor, interim = self._successor(), self._log.recovery.interim
        if interim is None:
            first, following = successor, self._promote_step(successor)
        else:
            first = self._log.reading(interim)
            following = catch_up_step(successor, self._log.recovery.source_before(successor.key), interim)
        others = any(each.verdict is CandidateVerdict.ELIGIBLE for each in self._log.recovery.candidates)
        available = self._policy.loss_rule is LossRule.AVAILABILITY_FIRST
        self._log.longest_drain = _LONGEST_DRAIN if others and available else None
        running = self._log.running((drain_step(first), following))
        return Actions((*ended, *running), self._log.hand_out(running[:1]))

    def _drained(self, drain: Step, result: StepResult) -> Actions:
        self._log.time("drain")
        recovery = self._log.recovery
        assert drain.instance is not None
        following = recovery.last_step(StepKind.PROMOTE if recovery.interim is None else StepKind.CATCH_UP)
        assert following is not None
        if drain.state is StepState.DONE and isinstance(result, ApplierResult) and result.landmark is not None:
            # Written before the new primary is writable: afterwards this position can no longer be determined.
            self._log.change(landmark=result.landmark)
            actions = self._go_on(drain, following)
            return replace(actions, record=actions.record or (drain,))
        if drain.state is StepState.DONE:
            return self._go_on(drain, following)
        skipped = self._log.set(
            replace(following, state=StepState.SKIPPED, outcome="its relay log was not applied before")
        )
        why = f"it did not apply its relay log: {drain.error}"
        silent = result.dead or drain.state is StepState.UNKNOWN
        # A promotion starts after everything is applied, so not for a replica whose applier is stuck.
        is_stuck = isinstance(result, ApplierResult) and result.stuck
        begun = not is_stuck and self._log.promotion_may_have_begun()
        if begun and self._may_pass_over(result) and following.instance == drain.instance:
            skipped, begun = self._pass_over(following, drain.error), False
        if begun or not (silent or self._may_give_up(drain.instance)):
            return self._roll_back((skipped, drain), f"{drain.instance}: {why}")
        if silent:
            self._dead |= {drain.instance}
        else:
            self._stuck[drain.instance] = why
        return self._choose((drain, skipped))

    def _may_give_up(self, instance: InstanceKey) -> bool:
        """Return whether another candidate may be chosen instead of a replica that does not apply its relay log."""
        spared = self._only_feeds(instance) or self._another_has_all_that(instance)
        return spared or not self._primary_can_go_on()

    def _primary_can_go_on(self) -> bool:
        """Return whether the failed primary answered the fence: it has all data and can be made writable again."""
        known = instance_of(self._log.snapshot, self._log.recovery.failed)
        return self._fenced is not None or (self._is_fenced and known.reading.last_check_valid)

    def _only_feeds(self, stuck: InstanceKey) -> bool:
        """Return whether a replica is only the catch-up source, not the candidate: the failover can do without it."""
        return any(
            each.instance == stuck and each.verdict is CandidateVerdict.REFUSED
            for each in self._log.recovery.candidates
        )

    def _another_has_all_that(self, stuck: InstanceKey) -> bool:
        """Return whether another promotable replica has received everything: choosing it loses nothing."""
        return any(
            each.verdict is CandidateVerdict.ELIGIBLE and each.instance != stuck and each.received_gtid_set
            for each in self._log.recovery.candidates
            if not each.missing_gtid_set
        )

    def _go_on(self, drain: Step, following: Step) -> Actions:
        assert following.start_time is not None
        assert following.hold is not None
        if self._log.now - following.start_time <= following.hold / 2:
            return Actions(commands=self._log.hand_out((following,)))
        # The rest of the hold may be too short: write a new intent.
        following = self._log.set(replace(following, start_time=self._log.now))
        return Actions((drain, following), self._log.hand_out((following,)))

    def _caught_up(self, catch_up: Step, result: StepResult) -> Actions:
        """Promote the candidate if it caught up; otherwise choose again without it."""
        self._log.time("catch_up")
        recovery, ended = self._log.recovery, self._with_drain(catch_up)
        assert recovery.successor is not None
        if catch_up.state is StepState.DONE:
            return self._log.run((self._promote_step(self._successor()),), ended)
        if self._log.promotion_may_have_begun():
            error = f"{recovery.successor} did not catch up with {recovery.interim}: {catch_up.error}"
            return self._roll_back(ended, error)
        self._passed_over |= {recovery.successor}
        if result.dead:
            self._dead |= {recovery.successor}
        return self._choose(ended)

    def _promoted(self, promote: Step, result: StepResult) -> Actions:
        """Publish the promoted server; if it stopped responding, choose another one unless it may be writable now."""
        self._log.time("promote")
        ended = self._with_drain(promote)
        if promote.state is StepState.DONE:
            return self._publish((*ended, *self._lock_out()))
        begun = self._log.promotion_may_have_begun()
        unpromoted = isinstance(result, PromoteResult) and (
            result.unpromoted or (result.refused and not self._primary_can_go_on())
        )
        silent = result.dead or unpromoted or promote.state is StepState.UNKNOWN
        if silent and promote.instance is not None and (not begun or self._may_pass_over(result)):
            if begun:
                ended = (*ended[:-1], self._pass_over(promote, promote.error))
            self._dead |= {promote.instance}
            return self._choose(ended)
        error = f"{self._log.recovery.successor} could not be promoted: {promote.error}"
        return self._roll_back(ended, error)

    def _lock_out(self) -> tuple[Step, ...]:
        """Plan the lock-out of a failed primary that was not fenced, to be sent as soon as it responds again."""
        failed = self._log.reading(self._log.recovery.failed)
        return () if self._is_fenced else self._log.append((lock_out_step(failed),))

    def _may_pass_over(self, result: StepResult) -> bool:
        """Return whether another replica may be promoted although this one may have been writable for a moment."""
        available = self._policy.loss_rule is LossRule.AVAILABILITY_FIRST and not self._policy.fence_required
        return result.gone and available

    def _pass_over(self, promote: Step, error: str) -> Step:
        """Return a promotion of unknown outcome with the statements that make that server read-only when it returns."""
        assert promote.instance is not None
        remaining = fence_step(self._log.reading(promote.instance)).statements
        told = f"{error}; another replica is chosen, and this one is made read-only when it responds again"
        return self._log.set(replace(promote, state=StepState.UNKNOWN, error=told, remaining_statements=remaining))

    def _with_drain(self, step: Step) -> tuple[Step, ...]:
        """Return an ended step together with the DRAIN before it, whose end may not be in the journal yet."""
        drain = self._log.recovery.last_step(StepKind.DRAIN)
        return (step,) if drain is None else (drain, step)

    def _promote_step(self, successor: Instance) -> Step:
        recovery = self._log.recovery
        promote = promote_step(successor, instance_of(self._log.snapshot, recovery.failed), recovery.interim)
        return self._protected(promote)


def _why_two_writers(fence: Command, refused: StepResult) -> str:
    """Return why no replica is promoted while the failed primary is alive and cannot be made read-only."""
    failed = fence.step.instance
    return (
        f"{failed} is alive and cannot be made read-only ({refused.error}), so two servers would be writable;"
        f" correct this, or stop the server; `primacy failover {failed}` promotes a replica anyway"
    )
