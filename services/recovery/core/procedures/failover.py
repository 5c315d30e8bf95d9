"""The failover: replaces a primary that has failed, or that an operator has declared failed. Pure.

    fence + freeze -> rescue -> choose -> drain -> catch up -> promote -> publish -> re-point -> verify

The guards (`docs/concepts/safety.md`) are checked with new readings right before the promotion. The procedure only
removes what they would object to. Whenever a candidate fails or a guard objects, it starts again from the top with what
it knows by then. Any failure before the promotion is rolled back.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

from services.recovery.core.agents import why_cannot_fetch
from services.recovery.core.candidates.outcome import only_in_relay_log
from services.recovery.core.commands import ApplierResult, GuardResult, StepResult
from services.recovery.core.model.plan import CandidateVerdict, Plan, PlanRefusal, PromotionCandidate
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.operations import EndRescue
from services.recovery.core.plan.failover import plan_adoption
from services.recovery.core.plan.planning import decide
from services.recovery.core.plan.steps import (
    catch_up_step,
    drain_step,
    end_rescue_step,
    fence_step,
    freeze_steps,
    lock_out_step,
    rescue_step,
)
from services.recovery.core.plan.switchover import why_not_forced
from services.recovery.core.positions import applied_all, missing, received
from services.recovery.core.procedures.promotion import (
    choose,
    complete_promotion,
    promotion_step,
    require_single_writer,
    stop_other_writers,
    with_rollback,
)
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.situation import Situation, read_from
from services.shared.registry.policy import LossRule
from services.shared.topology.key import InstanceKey

DEADLINE: Final = timedelta(minutes=5)
"""How long a failover waits for appliers that make progress while another replica could be promoted, if policy puts
availability first."""
_ROUNDS_PER_SERVER: Final = 3
"""A replica can fail to catch up, meet an objection, and then fail to be promoted."""
FENCERS_HOLD: Final = timedelta(seconds=30)
"""The hold of a fence that may call an agent or fencing hooks."""
_END_RESCUE_ATTEMPTS: Final = 40
"""Each waits 8 s for the applier of the temporary channel, which finishes its transaction before it stops."""


@dataclass
class Setbacks:
    """What has failed so far, and the replicas that had their attempt at a rescue; see `Situation` for the others."""

    excluded: dict[InstanceKey, str] = field(default_factory=dict)
    stuck: dict[InstanceKey, str] = field(default_factory=dict)
    passed_over: set[InstanceKey] = field(default_factory=set)
    objections: list[str] = field(default_factory=list)
    rescued: set[InstanceKey] = field(default_factory=set)

    def __str__(self) -> str:
        return "".join(f"{key}: {why}; " for key, why in (self.stuck | self.excluded).items())


def failover(run: Run) -> Procedure[None]:
    """Promote the best replica and make the others replicate from it, or roll back."""
    promoted = yield from with_rollback(run, _promote_best_replica(run))
    fenced = run.is_done(StepKind.FENCE, run.recovery.failed) and not run.situation().is_fenced_from_outside
    if not fenced and run.recovery.last_step(StepKind.LOCK_OUT) is None:
        run.record(lock_out_step(run.old_primary))
    yield from complete_promotion(run, promoted)


def _promote_best_replica(run: Run) -> Procedure[StepResult]:
    setbacks = Setbacks()
    yield from _end_rescues(run, setbacks)
    # The choice of a former leader stands: it may already have promoted that replica.
    is_chosen = run.is_done(StepKind.CHOOSE) and run.recovery.successor not in setbacks.excluded
    promoted = (yield from _promote(run, setbacks)) if is_chosen else None
    rounds_left = _ROUNDS_PER_SERVER * len(run.situation().cluster)
    while promoted is None:
        if (rounds_left := rounds_left - 1) < 0:
            raise Abort(f"{setbacks}the servers keep changing")

        # 1. Stop all movement, so that positions can be compared.
        yield from _fence_and_freeze(run, setbacks)

        # 2. A replica that an operator has promoted is the only candidate. All other servers are read-only.
        plan = plan_adoption(_situation(run, setbacks))
        yield from stop_other_writers(run, besides=plan.chosen if plan else None)
        require_single_writer(run, plan.chosen if plan else None)

        # 3. Fetch the last transactions from a primary that was fenced by SQL, or from the agent of an ended one.
        if plan is None and run.situation().fenced is not None:
            yield from _fetch_from_old_primary(run, setbacks)
        elif plan is None and run.has_agent and run.situation().primary_has_ended:
            yield from _rescue(run, setbacks)

        # 4. Choose, and state the loss. Policy may refuse it.
        plan = plan or decide(_situation(run, setbacks))
        _require_no_needless_loss(run, plan, setbacks)
        choose(run, plan if plan.chosen else replace(plan, refusal_reason=f"{setbacks}{plan.refusal_reason}"))

        # 5. Let the candidate apply everything, and make it writable.
        promoted = yield from _promote(run, setbacks)
    return promoted


def _fence_and_freeze(run: Run, setbacks: Setbacks) -> Procedure[None]:
    """Fence the old primary, and stop the replicas from receiving; in later rounds, only those that came back."""
    situation, primary, is_first_round = run.situation(), run.old_primary, run.fence is None
    has_begun = run.recovery.last_step(StepKind.FENCE, primary.key) is not None
    if situation.is_forced and not has_begun and (obstacle := why_not_forced(situation)):
        raise Abort(obstacle[1], obstacle[0])
    was_stopped = not situation.is_forced or run.is_done(StepKind.FENCE, primary.key)
    if has_begun and was_stopped and primary.takes_writes and not primary.stalled:
        raise Abort(f"{primary.key} takes writes again, and no replica was promoted")

    if primary.stalled:
        run.observe(primary)  # Once its clients are gone, discovery may no longer see that it cannot commit.
    frozen = {step.instance for step in run.recovery.steps if step.kind is StepKind.FREEZE and not is_first_round}
    steps = [*freeze_steps([replica for replica in situation.members if replica.key not in frozen], primary.key)]
    kills = False
    if is_first_round or (
        primary.reading.last_check_valid and (situation.is_fenced_from_outside or not situation.is_fenced)
    ):
        hold = FENCERS_HOLD if run.policy.fence_required or run.has_agent else None
        steps.insert(0, replace(fence_step(primary), hold=hold))
        # A primary that hangs may continue, which is better than no primary.
        kills = run.has_agent and not situation.primary_has_ended and bool(_plan_ignoring_loss(run, setbacks).chosen)
    yield Together(steps, kills=kills)


def _plan_ignoring_loss(run: Run, setbacks: Setbacks) -> Plan:
    policy = replace(run.policy, loss_rule=LossRule.AVAILABILITY_FIRST)
    return decide(replace(_situation(run, setbacks), policy=policy, automatic=False))


def _rescue(run: Run, setbacks: Setbacks) -> Procedure[None]:
    """Let the most advanced candidate fetch what only the files of the ended primary have. A failure blocks nothing."""
    failed = run.recovery.failed
    while run.policy.rescue_timeout and (plan := _plan_ignoring_loss(run, setbacks)).drained:
        replica = run.server(plan.drained)
        source = read_from(replica, failed)
        has = received(replica, source)
        if replica.key in setbacks.rescued or has is None or why_cannot_fetch(replica, source):
            return
        setbacks.rescued.add(replica.key)
        if not applied_all(replica, source):
            drained = yield from execute(drain_step(replica), target=str(has), longest=_time_left(run, plan.candidates))
            if not drained.done:
                _note_undrained(run, setbacks, replica.key, drained)
                continue
        yield from execute(rescue_step(run.server(replica.key), failed))
        yield from _end_rescues(run, setbacks)
        if run.server(replica.key).reading.last_check_valid:
            return


def _end_rescues(run: Run, setbacks: Setbacks) -> Procedure[None]:
    """Remove the temporary channels, also those of a former leader. A replica that may still have one is excluded."""
    for attempts_left in reversed(range(_END_RESCUE_ATTEMPTS)):
        last = {step.instance: step for step in run.recovery.steps if step.operations_of(EndRescue)}
        unfinished = (
            key for key, step in last.items() if (step.kind, step.state) != (StepKind.END_RESCUE, StepState.DONE)
        )
        replicas = [run.server(key) for key in unfinished if key and key not in setbacks.excluded]
        if not replicas:
            return
        for replica, result in zip(replicas, (yield Together(list(map(end_rescue_step, replicas)))), strict=True):
            if not result.done and (result.state is not StepState.SKIPPED or not attempts_left):
                setbacks.excluded[replica.key] = (
                    f"its temporary channel was not removed: {result.error or result.outcome}"
                )


def _fetch_from_old_primary(run: Run, setbacks: Setbacks) -> Procedure[None]:
    """Let the most advanced candidate receive what only the fenced primary has."""
    situation, plan = _situation(run, setbacks), _plan_ignoring_loss(run, setbacks)
    if plan.drained is None:
        return
    replica = run.server(plan.drained)
    wanted, has = situation.fenced, received(replica, situation.failed)
    if wanted is None or has is None or type(has) is not type(wanted) or not missing(wanted, has):
        return
    if situation.failed in replica.sources and (yield from execute(drain_step(replica), target=str(has))).done:
        yield from execute(
            replace(catch_up_step(replica, situation.failed, situation.failed), undo=()), target=str(wanted)
        )
        yield Together(freeze_steps([replica], situation.failed))


def _require_no_needless_loss(run: Run, plan: Plan, setbacks: Setbacks) -> None:
    """Keep a primary that was serving rather than lose its transactions; only an operator's first choice may."""
    fences = run.situation().steps_on(run.old_primary, StepKind.FENCE)
    can_continue = any(fence.undo for fence in fences) and run.old_primary.reading.last_check_valid
    if (
        can_continue
        and not run.old_primary.stalled
        and plan.loss.gtid_set
        and (str(setbacks) or not run.situation().is_forced)
    ):
        raise Abort(
            f"{setbacks}{plan.chosen} lacks {plan.loss.gtid_set}, and {plan.failed} can continue as the primary"
        )


def _promote(run: Run, setbacks: Setbacks) -> Procedure[StepResult | None]:
    """Promote the chosen replica; return None, and add the reason to the setbacks, if that fails."""
    successor, interim = run.successor, run.recovery.interim
    promote, unfrozen = promotion_step(run, run.old_primary), _unfrozen(run)

    if successor.sources and not run.was_promoted(successor):
        # The donor applies its relay log, and the candidate fetches the rest from it. From a donor that is lost, it
        # fetches what that has executed. The fetch deletes its own relay log, which the donor may be unable to replace.
        source = run.recovery.source_before(successor.key)
        lost_donor = run.server(interim) if interim and interim in run.recovery.lost_replicas else None
        first = run.server(interim) if interim and not lost_donor else successor
        if first is not successor and only_in_relay_log(successor, source, first):
            drained = yield from execute(drain_step(successor), longest=_time_left(run, run.recovery.candidates))
            if not drained.done:
                _note_undrained(run, setbacks, successor.key, drained)
                return None
        fetch = catch_up_step(successor, source, interim) if interim else None
        # If the leader is lost, an announced promotion counts as possibly done, so it must not precede a long wait.
        is_quick = not unfrozen and applied_all(first, run.recovery.source_before(first.key))
        drained = yield from execute(
            drain_step(first),
            then=fetch or (promote if is_quick else None),
            longest=_time_left(run, run.recovery.candidates),
        )
        if not drained.done:
            _note_undrained(run, setbacks, first.key, drained)
            return None
        if isinstance(drained, ApplierResult) and drained.promotion_position is not None:
            # Once the server is writable, this position cannot be determined.
            run.update(promotion_position=drained.promotion_position)
        target = lost_donor.executed_gtid_set if lost_donor else ""
        if fetch is not None and not (yield from execute(fetch, target=target)).done:
            setbacks.passed_over.add(successor.key)
            return None

    if unfrozen:  # They could reconnect to the old primary, and acknowledge commits that the stated loss omits.
        yield Together(freeze_steps(list(map(run.server, unfrozen)), run.recovery.failed))
    promoted = yield from execute(promote)
    if promoted.done:
        return promoted
    if isinstance(promoted, GuardResult) and promoted.refusal is PlanRefusal.NOT_ENABLED:
        raise Abort(promoted.error)
    if isinstance(promoted, GuardResult) and promoted.error not in setbacks.objections:
        setbacks.objections.append(promoted.error)  # The next round may remove its cause.
    else:
        setbacks.excluded[successor.key] = f"it could not be promoted: {promoted.error}"
    return None


def _note_undrained(run: Run, setbacks: Setbacks, replica: InstanceKey, drained: StepResult) -> None:
    failures = setbacks.stuck if run.server(replica).reading.last_check_valid else setbacks.excluded
    failures[replica] = f"it did not apply its relay log: {drained.error}"


def _unfrozen(run: Run) -> list[InstanceKey]:
    """Return the replicas whose freeze has left the IO thread running."""
    freezes = {step.instance: step for step in run.recovery.steps if step.kind is StepKind.FREEZE}
    return [key for key, step in freezes.items() if key and step.state is StepState.DONE and step.remaining_statements]


def _time_left(run: Run, candidates: Sequence[PromotionCandidate]) -> timedelta | None:
    """Return how long an applier that makes progress is waited for; None = until it has finished."""
    has_alternative = any(candidate.verdict is CandidateVerdict.ELIGIBLE for candidate in candidates)
    if not has_alternative or run.policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
        return None
    return max((run.recovery.start_time or run.now) + DEADLINE - run.now, run.drain_timeout)


def _situation(run: Run, setbacks: Setbacks) -> Situation:
    # Descendants of dead replicas are candidates only if they were frozen.
    between = frozenset(step.source for step in run.recovery.steps if step.kind is StepKind.FREEZE and step.source)
    return run.situation(
        excluded=setbacks.excluded, stuck=setbacks.stuck, passed_over=frozenset(setbacks.passed_over), between=between
    )
