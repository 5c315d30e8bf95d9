"""The failover: replaces a primary that has failed, or that an operator has declared failed. Pure.

    fence + freeze -> rescue -> choose -> apply -> catch up -> promote -> publish -> re-point -> verify

Under strict durability, commits wait for a re-pointed replica, so the re-points run beside the publication.

The guards (`docs/reference/safety.md`) are checked with new readings right before the promotion. The procedure only
removes the causes for which they would refuse. If a candidate fails or a guard refuses, the procedure starts a new
round from the top, with what it has learned. Any failure before the promotion is rolled back.

A donor is a replica from which the chosen replica fetches transactions; the record calls it `interim`. Example: db2 is
preferred and has received GTID 100, but db3 has received 102. db3 applies its relay log, db2 fetches 101 and 102 from
db3, and then db2 is promoted.

`failover_plan.py` has the planner.
"""

from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import (
    Situation,
)
from services.recovery.core.model.operations import EndRescue
from services.recovery.core.model.plan import (
    CandidateVerdict,
    Plan,
    PlanRefusal,
    PromotionCandidate,
)
from services.recovery.core.model.servers.agents import why_cannot_fetch
from services.recovery.core.model.servers.positions import (
    get_failover_source,
    get_received,
    has_applied_relay_log,
    may_have_backlog,
)
from services.recovery.core.model.servers.replicate_from import would_be_refused
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.applier import ApplierResult
from services.recovery.core.model.steps.apply import ApplyCommand, apply_step
from services.recovery.core.model.steps.catch_up import CatchUpCommand, catch_up_step
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.model.steps.fence import FenceCommand, fence_step, lock_out_step
from services.recovery.core.model.steps.freeze import freeze_steps
from services.recovery.core.model.steps.rescue import RescueCommand, end_rescue_step, rescue_step
from services.recovery.core.procedures.candidates.outcome import (
    find_only_in_relay_log,
)
from services.recovery.core.procedures.promotion.backlog import apply_backlog
from services.recovery.core.procedures.promotion.completion import complete_promotion
from services.recovery.core.procedures.promotion.failover_plan import (
    plan_adoption,
    plan_promotion,
    why_forced_failover_refused,
)
from services.recovery.core.procedures.promotion.followers import list_awaited_repoints
from services.recovery.core.procedures.promotion.outage import record_outage
from services.recovery.core.procedures.promotion.preparation import (
    accept_choice,
    enlist_own_replicas,
    promotion_step,
    require_single_writer,
    stop_other_writers,
)
from services.recovery.core.procedures.promotion.rollback import attempt_or_roll_back
from services.recovery.core.procedures.promotion.row_events import accept_row_events, restore_binlog_format
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute, record_log_readers
from services.recovery.core.safety.donors import get_drift_from_donor
from services.recovery.core.safety.single_writer import find_possible_writers
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

DEADLINE: Final = timedelta(minutes=5)
"""How long a failover waits for an applier that makes progress, if another replica could be promoted and the policy
puts availability first."""
_ROUNDS_PER_SERVER: Final = 3
"""Each replica can cost three rounds: it fails to catch up, a guard refuses it, and its promotion fails."""
FENCERS_HOLD: Final = timedelta(seconds=30)
"""The hold of a fence that may call an agent or fencing hooks."""
_END_RESCUE_ATTEMPTS: Final = 40
"""Each attempt waits 8 s for the applier of the temporary channel, which finishes its transaction before it stops."""


@dataclass
class Failures:
    """What has failed in earlier rounds. `Situation` explains `excluded`, `stuck` and `passed_over`.

    Attributes:
        refusals: The refusals of guards so far. If a refusal occurs twice, its candidate is excluded.
        rescued: The replicas that have had their attempt at a rescue.
    """

    excluded: dict[InstanceKey, str] = field(default_factory=dict)
    stuck: dict[InstanceKey, str] = field(default_factory=dict)
    passed_over: set[InstanceKey] = field(default_factory=set)
    refusals: list[str] = field(default_factory=list)
    rescued: set[InstanceKey] = field(default_factory=set)

    def __str__(self) -> str:
        return "".join(f"{key}: {reason}; " for key, reason in (self.stuck | self.excluded).items())


def run_failover(run: Run) -> Procedure[None]:
    """Promote the best replica and make the others replicate from it, or roll back."""
    record_log_readers(run)
    promote_result = yield from attempt_or_roll_back(run, _promote_best_replica(run))
    is_fenced = run.is_done(StepKind.FENCE, run.recovery.failed) and not run.situation().is_fenced_from_outside
    if not is_fenced and run.recovery.last_step(StepKind.LOCK_OUT) is None:
        run.record(lock_out_step(run.old_primary))
    if run.cluster.remembered.strict and not run.policy.is_strict:
        run.update(durability_lowered=True)
    record_outage(run, commit_delay=(yield from complete_promotion(run, promote_result)))


def _promote_best_replica(run: Run) -> Procedure[StepResult]:
    """Run rounds until a replica is promoted, and return that step's result. After `Abort`, the caller rolls back."""
    failures = Failures()
    yield from _end_rescues(run, failures)
    # Keep the choice of a former leader, because it may already have promoted that replica.
    is_chosen = run.is_done(StepKind.CHOOSE) and run.recovery.successor not in failures.excluded
    was_promoted = is_chosen and _has_promotion_taken_effect(run)
    promote_result = (yield from _promote_chosen_replica(run, failures)) if is_chosen else None
    if promote_result is None and was_promoted and not run.successor.responds:
        promote_result = _accept_earlier_promotion(run)
    rounds_left = _ROUNDS_PER_SERVER * len(run.situation().servers)
    while promote_result is None:
        if (rounds_left := rounds_left - 1) < 0:
            raise Abort(f"{failures}the servers keep changing")

        # 1. Stop all writes and replication, so that positions can be compared.
        yield from _fence_and_freeze(run, failures)

        # 2. A replica that an operator has promoted is the only candidate. All other servers are read-only.
        adoption = plan_adoption(_build_situation(run, failures))
        plan = adoption if adoption is not None and adoption.successor is not None else None
        yield from stop_other_writers(run, besides=plan.successor if plan else None)
        if adoption is not None and plan is None and _is_claimed_member_writable(run):
            raise Abort(adoption.refusal_reason, PlanRefusal.PRIMARY_NOT_UNIQUE)
        require_single_writer(run, plan.successor if plan else None)

        # 3. Fetch the last transactions from the old primary if SQL has fenced it, or from its agent if it crashed.
        if plan is None and run.situation().fenced_gtids is not None:
            yield from _fetch_from_old_primary(run, failures)
        elif plan is None and run.has_agent and run.situation().primary_has_ended:
            yield from _rescue_from_agent(run, failures)

        # 4. Choose, and state the loss. Policy may refuse it.
        plan = plan or plan_promotion(_build_situation(run, failures))
        _require_no_needless_loss(run, plan, failures)
        accept_choice(run, plan if plan.successor else replace(plan, refusal_reason=f"{failures}{plan.refusal_reason}"))

        # 5. Let the candidate apply everything, and make it writable.
        promote_result = yield from _promote_chosen_replica(run, failures)
    return promote_result


def _has_promotion_taken_effect(run: Run) -> bool:
    """Return whether the last probes show that a former leader has promoted the successor, without recording it."""
    successor, recovery = run.successor, run.recovery
    if successor.key not in recovery.maybe_promoted:
        return False
    if successor.read_only is False and not successor.sources:
        return True
    # A re-point begins only when the promotion has succeeded.
    repointed = run.servers(step.instance for step in recovery.steps if step.kind is StepKind.REPOINT and step.instance)
    return any(
        successor.key in replica.sources and recovery.get_old_source(replica.key) != successor.key
        for replica in repointed
    )


def _accept_earlier_promotion(run: Run) -> StepResult | None:
    """Record the promotion of a successor that has failed since; return None if the failover may give it up instead.

    It has every write of the old primary, and maybe its own. As the published primary, it is replaced or reopened like
    any other. As a mere candidate it would prevent all other promotions, and its restart would void the proof.
    """
    if run.policy.loss_rule is LossRule.AVAILABILITY_FIRST and not run.policy.fence_required:
        return None
    promote = run.recovery.last_step(StepKind.PROMOTE, run.successor.key)
    assert promote is not None
    outcome = "a former leader has promoted it, and it has stopped responding since"
    run.record(replace(promote, state=StepState.DONE, outcome=outcome, error=""))
    return StepResult(promote.number, StepState.DONE, outcome)


def _is_claimed_member_writable(run: Run) -> bool:
    """Return whether the member that this failover was started to adopt may be writable, which blocks all others."""
    situation = run.situation()
    writers = find_possible_writers(situation, None)
    return any(writer.instance == situation.claimed and writer.waiver is None for writer in writers)


def _fence_and_freeze(run: Run, failures: Failures) -> Procedure[None]:
    """Fence the old primary, and stop the replicas from receiving. Later rounds handle only servers that came back."""
    situation, primary, is_first_round = run.situation(), run.old_primary, run.fence is None
    has_begun = run.recovery.last_step(StepKind.FENCE, primary.key) is not None
    if situation.is_forced and not has_begun and (refusal := why_forced_failover_refused(situation)):
        raise Abort(refusal[1], refusal[0])
    # The primary of a forced failover may have been writable all along, unless its fence has succeeded.
    was_stopped = not situation.is_forced or run.is_done(StepKind.FENCE, primary.key)
    if has_begun and was_stopped and primary.takes_writes and not primary.stalled:
        raise Abort(f"{primary.key} takes writes again, and no replica was promoted")

    if primary.stalled:
        run.observe(primary)  # Once its clients are gone, discovery may no longer see that it cannot commit.
    frozen_keys = {step.instance for step in run.recovery.steps if step.kind is StepKind.FREEZE and not is_first_round}
    replicas = [replica for replica in situation.candidates if replica.key not in frozen_keys]
    steps: list[Step | Command] = [*freeze_steps(replicas, primary.key)]
    # A later round fences only a primary that responds, and that SQL has not fenced yet.
    if is_first_round or (primary.responds and (situation.is_fenced_from_outside or not situation.is_fenced)):
        hold = FENCERS_HOLD if run.policy.fence_required or run.has_agent else None
        # Kill a hanging primary only if a replica can replace it. Otherwise it may still recover.
        kills = run.has_agent and not situation.primary_has_ended and bool(_plan_ignoring_loss(run, failures).successor)
        steps.insert(0, FenceCommand(replace(fence_step(primary), hold=hold), kills=kills))
    yield Together(steps, can_do_without=lambda: _can_promote(run, failures))


def _can_promote(run: Run, failures: Failures) -> bool:
    """Return whether policy allows a promotion with what is known now."""
    return plan_promotion(_build_situation(run, failures)).successor is not None


def _plan_ignoring_loss(run: Run, failures: Failures) -> Plan:
    """Return the plan that shows which replica would be promoted if the policy accepted any loss."""
    policy = replace(run.policy, loss_rule=LossRule.AVAILABILITY_FIRST)
    situation = _build_situation(run, failures).with_policy(policy)
    return plan_promotion(replace(situation, automatic=False).with_options(only_unacknowledged=False))


def _choose_fetching_replica(run: Run, plan: Plan) -> Instance | None:
    """Return the replica that fetches the primary's last transactions: the donor, else the successor.

    A replica whose applier must stay stopped is passed over. Return None if no replica is left.
    """
    replicas = run.servers(filter(None, (plan.first_to_apply, plan.successor)))
    return next((replica for replica in replicas if _may_start_applier(run, replica)), None)


def _may_start_applier(run: Run, replica: Instance) -> bool:
    """Return whether a failover that needs the relay log of a replica may start its SQL thread."""
    situation = run.situation()
    return not situation.get_threads_to_keep_stopped(replica) or situation.is_stopped_for_backup(replica)


def _rescue_from_agent(run: Run, failures: Failures) -> Procedure[None]:
    """Let the most advanced candidate fetch the missing binlog events from the crashed primary's agent.

    If the rescue fails, the failover continues without it.
    """
    failed = run.recovery.failed
    while run.policy.rescue_timeout:
        plan = _plan_ignoring_loss(run, failures)
        if (replica := _choose_fetching_replica(run, plan)) is None:
            return
        source = get_failover_source(replica, failed)
        received_gtids = get_received(replica, source)
        if replica.key in failures.rescued or not received_gtids.is_known or why_cannot_fetch(replica, source):
            return
        failures.rescued.add(replica.key)
        if may_have_backlog(replica, source):
            max_wait = _get_max_apply_wait(run, plan.candidates)
            apply_result = yield from apply_backlog(
                run, ApplyCommand(apply_step(replica), target=str(received_gtids), max_wait=max_wait)
            )
            if not apply_result.done:
                _note_failed_apply(run, failures, replica.key, apply_result)
                continue
        # If policy allows no promotion without these transactions, the rescue continues while it makes progress.
        step, resets_on_progress = rescue_step(run.server(replica.key), failed), not _can_promote(run, failures)
        yield from execute(
            RescueCommand(
                step, primary=run.old_primary, timeout=run.policy.rescue_timeout, resets_on_progress=resets_on_progress
            )
        )
        yield from _end_rescues(run, failures)
        if run.server(replica.key).responds:
            return


def _end_rescues(run: Run, failures: Failures) -> Procedure[None]:
    """Remove all temporary channels, including a former leader's. Exclude a replica that may still have one."""
    for attempts_left in reversed(range(_END_RESCUE_ATTEMPTS)):
        # RESCUE also begins with an `EndRescue` operation, so this finds the newest step of either kind on each
        # replica.
        last_rescue_steps = {step.instance: step for step in run.recovery.steps if step.get_operations(EndRescue)}
        unfinished_keys = (
            key
            for key, step in last_rescue_steps.items()
            if (step.kind, step.state) != (StepKind.END_RESCUE, StepState.DONE)
        )
        replicas = [run.server(key) for key in unfinished_keys if key and key not in failures.excluded]
        if not replicas:
            return
        for replica, result in zip(replicas, (yield Together(list(map(end_rescue_step, replicas)))), strict=True):
            if not result.done and (result.state is not StepState.SKIPPED or not attempts_left):
                failures.excluded[replica.key] = (
                    f"its temporary channel was not removed: {result.error or result.outcome}"
                )


def _fetch_from_old_primary(run: Run, failures: Failures) -> Procedure[None]:
    """Let the most advanced candidate fetch its missing transactions from the fenced primary.

    Nothing is fetched if the GTID sets cannot be compared, or if the primary would refuse the replica. A failure does
    not abort the failover: the next plan states the loss.
    """
    situation, plan = _build_situation(run, failures), _plan_ignoring_loss(run, failures)
    if (replica := _choose_fetching_replica(run, plan)) is None:
        return
    primary_gtids, received_gtids = situation.fenced_gtids, get_received(replica, situation.failed)
    if primary_gtids is None or not (primary_gtids - received_gtids).or_empty():
        return
    if situation.failed not in replica.sources or would_be_refused(received_gtids, run.old_primary, primary_gtids):
        return
    if (yield from apply_backlog(run, ApplyCommand(apply_step(replica), target=str(received_gtids)))).done:
        fetch = replace(catch_up_step(replica, situation.failed, situation.failed), undo=())
        yield from execute(CatchUpCommand(fetch, target=str(primary_gtids)))
        yield Together(freeze_steps([replica], situation.failed))


def _require_no_needless_loss(run: Run, plan: Plan, failures: Failures) -> None:
    """Abort if the old primary can continue, and the promotion would lose some of its transactions.

    A forced failover may lose them, but only while none of its candidates has failed.
    """
    fences = run.situation().steps_on(run.old_primary, StepKind.FENCE)
    # A fence has an undo only if it found the primary writable, and was sent.
    can_continue = any(fence.undo for fence in fences) and run.old_primary.responds
    if not can_continue or run.old_primary.stalled or not plan.loss.gtid_set:
        return
    if run.situation().is_forced and not (failures.stuck or failures.excluded):
        return
    raise Abort(f"{failures}{plan.successor} lacks {plan.loss.gtid_set}, and {plan.failed} can continue as the primary")


def _promote_chosen_replica(run: Run, failures: Failures) -> Procedure[StepResult | None]:
    """Promote the chosen replica. Return None if a new round must choose again, and note the reason in `failures`."""
    yield from enlist_own_replicas(run)
    successor = run.successor
    promote, unfrozen_keys = promotion_step(run, run.old_primary), _find_unfrozen_replicas(run)
    is_replica = bool(successor.sources) and not run.was_promoted(successor)
    if is_replica and not (yield from _catch_up(run, failures, None if unfrozen_keys else promote)):
        return None
    if unfrozen_keys:  # They could reconnect to the old primary, and acknowledge commits that the stated loss omits.
        yield Together(freeze_steps(list(map(run.server, unfrozen_keys)), run.recovery.failed))
        if _has_received_stated_loss(run):
            return None
    promote_result = yield from execute(promote, then=list_awaited_repoints(run, promote))
    if promote_result.done:
        return promote_result
    if isinstance(promote_result, GuardResult) and promote_result.refusal is PlanRefusal.NOT_ENABLED:
        raise Abort(promote_result.error)
    if isinstance(promote_result, GuardResult) and promote_result.error not in failures.refusals:
        failures.refusals.append(promote_result.error)  # The next round may remove its cause.
    else:
        failures.excluded[successor.key] = f"its promotion failed, because {promote_result.error}"
    return None


def _catch_up(run: Run, failures: Failures, promote: Step | None) -> Procedure[bool]:
    """Give the chosen replica its transactions. Return False if that fails, and note the reason in `failures`.

    The donor applies its relay log, and the candidate fetches the rest from it. If the donor is lost or stopped, the
    candidate fetches only what the donor has executed.

    Args:
        promote: The promotion, if it follows at once.
    """
    successor, donor = run.successor, run.server(run.recovery.interim) if run.recovery.interim else None
    if donor is None:
        return (yield from _apply_relay_log(run, failures, successor, _list_steps_after_apply(run, promote)))
    is_donor_idle = donor.key in run.recovery.lost_replicas or not _may_start_applier(run, donor)
    # The fetch deletes the candidate's own relay log, so the candidate applies it if the donor may not replace it.
    applies_first = not is_donor_idle and _must_apply_before_fetch(run, donor)
    if applies_first and not (yield from _apply_relay_log(run, failures, successor)):
        return False
    if not (yield from accept_row_events(run, donor)):
        failures.passed_over.add(successor.key)
        return False
    run.add_drift(successor, get_drift_from_donor(run.server(donor.key), successor, run.situation().cluster))
    fetch = catch_up_step(successor, run.recovery.get_old_source(successor.key), donor.key)
    if not (yield from _apply_relay_log(run, failures, successor if is_donor_idle else donor, [fetch])):
        return False
    target_gtids = donor.executed_gtid_set if is_donor_idle else ""
    if not (yield from apply_backlog(run, CatchUpCommand(fetch, target=target_gtids))).done:
        failures.passed_over.add(successor.key)
        return False
    yield from restore_binlog_format(run)
    return True


def _list_steps_after_apply(run: Run, promote: Step | None) -> list[Step]:
    """Return the steps to announce with the successor's APPLY.

    If the leader is lost, an announced promotion counts as possibly done, so it must not precede a long wait.
    """
    if promote is None or may_have_backlog(run.successor, run.recovery.get_old_source(run.successor.key)):
        return []
    return [promote, *list_awaited_repoints(run, promote)]


def _apply_relay_log(run: Run, failures: Failures, replica: Instance, then: Sequence[Step] = ()) -> Procedure[bool]:
    """Let a replica apply its relay log, and return whether it has. `then` has the steps to announce."""
    command = ApplyCommand(apply_step(replica), max_wait=_get_max_apply_wait(run, run.recovery.candidates))
    result = yield from apply_backlog(run, command, then=then)
    if not result.done:
        _note_failed_apply(run, failures, replica.key, result)
    elif isinstance(result, ApplierResult) and result.promotion_position is not None:
        # Once the server is writable, this position cannot be determined.
        run.update(promotion_position=result.promotion_position)
    return result.done


def _must_apply_before_fetch(run: Run, donor: Instance) -> bool:
    """Return whether the chosen replica applies its own relay log before it fetches the rest from a donor.

    A busy applier must finish in any case, because the fetch cannot stop it during a lock wait or a long statement.
    """
    successor = run.successor
    source = run.recovery.get_old_source(successor.key)
    channel = successor.channel_from(source)
    is_applying = channel is not None and channel.is_applying and not channel.sql_delay
    is_busy = is_applying and has_applied_relay_log(successor, source) is False
    return is_busy or bool(find_only_in_relay_log(successor, source, donor) or run.cluster.drift_of(donor))


def _note_failed_apply(run: Run, failures: Failures, replica: InstanceKey, apply_result: StepResult) -> None:
    """Note that a replica did not apply its relay log: it is stuck if it still responds, and excluded otherwise."""
    reasons = failures.stuck if run.server(replica).responds else failures.excluded
    reasons[replica] = f"it did not apply its relay log: {apply_result.error}"


def _find_unfrozen_replicas(run: Run) -> list[InstanceKey]:
    """Return the replicas whose freeze has left the IO thread running."""
    freezes = {step.instance: step for step in run.recovery.steps if step.kind is StepKind.FREEZE}
    return [key for key, step in freezes.items() if key and step.state is StepState.DONE and step.remaining_statements]


def _has_received_stated_loss(run: Run) -> bool:
    """Return whether the chosen replica has since received a part of the stated loss from the returned primary."""
    successor, loss = run.successor, run.recovery.loss
    lost_gtids = successor.gtids_in(loss.gtid_set if loss is not None else "")
    return bool((lost_gtids & get_received(successor, run.recovery.failed)).or_empty())


def _get_max_apply_wait(run: Run, candidates: Sequence[PromotionCandidate]) -> timedelta | None:
    """Return how long to wait for an applier that makes progress, or None to wait until it has finished."""
    has_alternative = any(candidate.verdict is CandidateVerdict.ELIGIBLE for candidate in candidates)
    if not has_alternative or run.policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
        return None
    return max((run.recovery.start_time or run.now) + DEADLINE - run.now, run.apply_timeout)


def _build_situation(run: Run, failures: Failures) -> Situation:
    # Descendants of dead replicas are candidates only if they were frozen.
    dead_intermediates = frozenset(
        step.source for step in run.recovery.steps if step.kind is StepKind.FREEZE and step.source
    )
    return run.situation(
        excluded=failures.excluded,
        stuck=failures.stuck,
        passed_over=frozenset(failures.passed_over),
        dead_intermediates=dead_intermediates,
    )
