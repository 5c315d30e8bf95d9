"""The failover: replaces a primary that has failed, or that an operator has declared failed. Pure.

    fence + freeze -> rescue -> choose -> apply -> catch up -> promote -> publish -> re-point -> verify

The guards (`docs/concepts/safety.md`) are checked with new readings right before the promotion. The procedure only
removes what they would object to. Whenever a candidate fails or a guard objects, it starts again from the top with what
it knows by then. Any failure before the promotion is rolled back.

The plan follows the procedure. `candidates/choice.py` chooses the replica, and `safety/loss.py` computes what may be
lost. A dry run and a real failover use the same planner; a real one calls it after the replicas were frozen.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

from services.recovery.core.candidates.choice import Choice, choose, explain
from services.recovery.core.candidates.eligibility import RefusedCandidate, loss_refusal, why_banned
from services.recovery.core.candidates.outcome import Outcome, ReplicaSet, fetched_drift, only_in_relay_log, outcome
from services.recovery.core.cluster.situation import Situation, dead_between, descendants_below, instance_of, is_absent
from services.recovery.core.model.operations import EndRescue
from services.recovery.core.model.plan import CandidateVerdict, Loss, Plan, PlanRefusal, PromotionCandidate, Refusal
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.procedures.backlog import apply_backlog
from services.recovery.core.procedures.discarded_gtids import record_log_readers
from services.recovery.core.procedures.outage import record_outage
from services.recovery.core.procedures.promotion import (
    complete_promotion,
    enlist_own_replicas,
    promotion_step,
    require_single_writer,
    stop_other_writers,
    take_choice,
    with_rollback,
)
from services.recovery.core.procedures.refusals import RefusedPlan, refused, why_no_target
from services.recovery.core.procedures.row_events import accept_row_events, restore_binlog_format
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.safety.loss import expected_loss, has_every_copy, is_unacknowledged
from services.recovery.core.safety.no_avoidable_loss import abandoned, why_wait_for_replicas
from services.recovery.core.safety.single_writer import possible_writers
from services.recovery.core.servers.agents import why_cannot_fetch
from services.recovery.core.servers.positions import (
    Held,
    applied_all,
    by_position,
    channel_from,
    may_have_backlog,
    missing,
    own_transactions,
    parsed,
    read_from,
    received,
    without,
)
from services.recovery.core.servers.replicate_from import would_be_refused
from services.recovery.core.steps.applier import ApplierResult
from services.recovery.core.steps.apply import ApplyCommand, apply_step
from services.recovery.core.steps.catch_up import CatchUpCommand, catch_up_step
from services.recovery.core.steps.command import Command, GuardResult, StepResult
from services.recovery.core.steps.fence import FenceCommand, fence_step, lock_out_step
from services.recovery.core.steps.freeze import freeze_steps
from services.recovery.core.steps.rescue import RescueCommand, end_rescue_step, rescue_step
from services.shared.mysql.extra_transactions import Has
from services.shared.registry.policy import LossRule
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

DEADLINE: Final = timedelta(minutes=5)
"""How long a failover waits for appliers that make progress while another replica could be promoted, if policy puts
availability first."""
_ROUNDS_PER_SERVER: Final = 3
"""A replica can fail to catch up, meet a refusal, and then fail to be promoted."""
FENCERS_HOLD: Final = timedelta(seconds=30)
"""The hold of a fence that may call an agent or fencing hooks."""
_END_RESCUE_ATTEMPTS: Final = 40
"""Each waits 8 s for the applier of the temporary channel, which finishes its transaction before it stops."""


@dataclass
class Failures:
    """What has failed so far, and the replicas that had their attempt at a rescue; see `Situation` for the others."""

    excluded: dict[InstanceKey, str] = field(default_factory=dict)
    stuck: dict[InstanceKey, str] = field(default_factory=dict)
    passed_over: set[InstanceKey] = field(default_factory=set)
    refusals: list[str] = field(default_factory=list)
    rescued: set[InstanceKey] = field(default_factory=set)

    def __str__(self) -> str:
        return "".join(f"{key}: {why}; " for key, why in (self.stuck | self.excluded).items())


def failover(run: Run) -> Procedure[None]:
    """Promote the best replica and make the others replicate from it, or roll back."""
    record_log_readers(run)
    promoted = yield from with_rollback(run, _promote_best_replica(run))
    fenced = run.is_done(StepKind.FENCE, run.recovery.failed) and not run.situation().is_fenced_from_outside
    if not fenced and run.recovery.last_step(StepKind.LOCK_OUT) is None:
        run.record(lock_out_step(run.old_primary))
    if run.cluster.remembered.strict and not run.policy.is_strict:
        run.update(durability_lowered=True)
    record_outage(run, held_up=(yield from complete_promotion(run, promoted)))


def _promote_best_replica(run: Run) -> Procedure[StepResult]:
    failures = Failures()
    yield from _end_rescues(run, failures)
    # The choice of a former leader stands: it may already have promoted that replica.
    is_chosen = run.is_done(StepKind.CHOOSE) and run.recovery.successor not in failures.excluded
    promoted = (yield from _promote(run, failures)) if is_chosen else None
    rounds_left = _ROUNDS_PER_SERVER * len(run.situation().servers)
    while promoted is None:
        if (rounds_left := rounds_left - 1) < 0:
            raise Abort(f"{failures}the servers keep changing")

        # 1. Stop all movement, so that positions can be compared.
        yield from _fence_and_freeze(run, failures)

        # 2. A replica that an operator has promoted is the only candidate. All other servers are read-only.
        adoption = plan_adoption(_situation(run, failures))
        plan = adoption if adoption is not None and adoption.successor is not None else None
        yield from stop_other_writers(run, besides=plan.successor if plan else None)
        if adoption is not None and plan is None and _is_claim_writable(run):
            raise Abort(adoption.refusal_reason, PlanRefusal.PRIMARY_NOT_UNIQUE)
        require_single_writer(run, plan.successor if plan else None)

        # 3. Fetch the last transactions from a primary that was fenced by SQL, or from the agent of an ended one.
        if plan is None and run.situation().fenced is not None:
            yield from _fetch_from_old_primary(run, failures)
        elif plan is None and run.has_agent and run.situation().primary_has_ended:
            yield from _rescue(run, failures)

        # 4. Choose, and state the loss. Policy may refuse it.
        plan = plan or plan_promotion(_situation(run, failures))
        _require_no_needless_loss(run, plan, failures)
        take_choice(run, plan if plan.successor else replace(plan, refusal_reason=f"{failures}{plan.refusal_reason}"))

        # 5. Let the candidate apply everything, and make it writable.
        promoted = yield from _promote(run, failures)
    return promoted


def _is_claim_writable(run: Run) -> bool:
    """Return whether the member that this failover was started to adopt stands in the way of every other candidate."""
    situation = run.situation()
    writers = possible_writers(situation, None)
    return any(writer.instance == situation.claimed and writer.waiver is None for writer in writers)


def _fence_and_freeze(run: Run, failures: Failures) -> Procedure[None]:
    """Fence the old primary, and stop the replicas from receiving; in later rounds, only those that came back."""
    situation, primary, is_first_round = run.situation(), run.old_primary, run.fence is None
    has_begun = run.recovery.last_step(StepKind.FENCE, primary.key) is not None
    if situation.is_forced and not has_begun and (refusal := why_not_forced(situation)):
        raise Abort(refusal[1], refusal[0])
    was_stopped = not situation.is_forced or run.is_done(StepKind.FENCE, primary.key)
    if has_begun and was_stopped and primary.takes_writes and not primary.stalled:
        raise Abort(f"{primary.key} takes writes again, and no replica was promoted")

    if primary.stalled:
        run.observe(primary)  # Once its clients are gone, discovery may no longer see that it cannot commit.
    frozen = {step.instance for step in run.recovery.steps if step.kind is StepKind.FREEZE and not is_first_round}
    replicas = [replica for replica in situation.candidates if replica.key not in frozen]
    steps: list[Step | Command] = [*freeze_steps(replicas, primary.key)]
    if is_first_round or (
        primary.reading.last_check_valid and (situation.is_fenced_from_outside or not situation.is_fenced)
    ):
        hold = FENCERS_HOLD if run.policy.fence_required or run.has_agent else None
        # A primary that hangs may continue, which is better than no primary.
        kills = run.has_agent and not situation.primary_has_ended and bool(_plan_ignoring_loss(run, failures).successor)
        steps.insert(0, FenceCommand(replace(fence_step(primary), hold=hold), kills=kills))
    yield Together(steps, can_do_without=lambda: _can_promote(run, failures))


def _can_promote(run: Run, failures: Failures) -> bool:
    """Return whether policy allows a promotion with what is known now."""
    return plan_promotion(_situation(run, failures)).successor is not None


def _plan_ignoring_loss(run: Run, failures: Failures) -> Plan:
    policy = replace(run.policy, loss_rule=LossRule.AVAILABILITY_FIRST)
    return plan_promotion(replace(_situation(run, failures).with_policy(policy), automatic=False))


def _first_to_apply(run: Run, plan: Plan) -> Instance | None:
    """Return the replica that fetches the last transactions of the primary: the donor, unless that stays stopped."""
    replicas = run.servers(filter(None, (plan.first_to_apply, plan.successor)))
    return next((replica for replica in replicas if _may_apply(run, replica)), None)


def _may_apply(run: Run, replica: Instance) -> bool:
    """Return whether a failover that needs the relay log of a replica may start its SQL thread."""
    situation = run.situation()
    return not situation.kept_stopped(replica) or situation.is_stopped_for_backup(replica)


def _rescue(run: Run, failures: Failures) -> Procedure[None]:
    """Let the most advanced candidate fetch what only the files of the ended primary have. A failure blocks nothing."""
    failed = run.recovery.failed
    while run.policy.rescue_timeout and (replica := _first_to_apply(run, plan := _plan_ignoring_loss(run, failures))):
        source = read_from(replica, failed)
        has = received(replica, source)
        if replica.key in failures.rescued or has is None or why_cannot_fetch(replica, source):
            return
        failures.rescued.add(replica.key)
        if may_have_backlog(replica, source):
            longest = _time_left(run, plan.candidates)
            applied = yield from apply_backlog(run, ApplyCommand(apply_step(replica), target=str(has), longest=longest))
            if not applied.done:
                _note_unapplied(run, failures, replica.key, applied)
                continue
        # If policy allows no promotion without these transactions, the rescue continues while it makes progress.
        step, resets_on_progress = rescue_step(run.server(replica.key), failed), not _can_promote(run, failures)
        yield from execute(
            RescueCommand(
                step, primary=run.old_primary, timeout=run.policy.rescue_timeout, resets_on_progress=resets_on_progress
            )
        )
        yield from _end_rescues(run, failures)
        if run.server(replica.key).reading.last_check_valid:
            return


def _end_rescues(run: Run, failures: Failures) -> Procedure[None]:
    """Remove the temporary channels, also those of a former leader. A replica that may still have one is excluded."""
    for attempts_left in reversed(range(_END_RESCUE_ATTEMPTS)):
        last = {step.instance: step for step in run.recovery.steps if step.operations_of(EndRescue)}
        unfinished = (
            key for key, step in last.items() if (step.kind, step.state) != (StepKind.END_RESCUE, StepState.DONE)
        )
        replicas = [run.server(key) for key in unfinished if key and key not in failures.excluded]
        if not replicas:
            return
        for replica, result in zip(replicas, (yield Together(list(map(end_rescue_step, replicas)))), strict=True):
            if not result.done and (result.state is not StepState.SKIPPED or not attempts_left):
                failures.excluded[replica.key] = (
                    f"its temporary channel was not removed: {result.error or result.outcome}"
                )


def _fetch_from_old_primary(run: Run, failures: Failures) -> Procedure[None]:
    """Let the most advanced candidate receive what only the fenced primary has."""
    situation, plan = _situation(run, failures), _plan_ignoring_loss(run, failures)
    if (replica := _first_to_apply(run, plan)) is None:
        return
    wanted, has = situation.fenced, received(replica, situation.failed)
    if wanted is None or has is None or type(has) is not type(wanted) or not missing(wanted, has):
        return
    if situation.failed not in replica.sources or would_be_refused(has, run.old_primary, wanted):
        return
    if (yield from apply_backlog(run, ApplyCommand(apply_step(replica), target=str(has)))).done:
        fetch = replace(catch_up_step(replica, situation.failed, situation.failed), undo=())
        yield from execute(CatchUpCommand(fetch, target=str(wanted)))
        yield Together(freeze_steps([replica], situation.failed))


def _require_no_needless_loss(run: Run, plan: Plan, failures: Failures) -> None:
    """Keep a primary that was serving rather than lose its transactions; only an operator's first choice may."""
    fences = run.situation().steps_on(run.old_primary, StepKind.FENCE)
    can_continue = any(fence.undo for fence in fences) and run.old_primary.reading.last_check_valid
    if (
        can_continue
        and not run.old_primary.stalled
        and plan.loss.gtid_set
        and (str(failures) or not run.situation().is_forced)
    ):
        raise Abort(
            f"{failures}{plan.successor} lacks {plan.loss.gtid_set}, and {plan.failed} can continue as the primary"
        )


def _promote(run: Run, failures: Failures) -> Procedure[StepResult | None]:
    """Promote the chosen replica; return None if the choice must be made again, with any reason in the failures."""
    yield from enlist_own_replicas(run)
    successor, interim = run.successor, run.recovery.interim
    promote, unfrozen = promotion_step(run, run.old_primary), _unfrozen(run)

    if successor.sources and not run.was_promoted(successor):
        # The donor applies its relay log, and the candidate fetches the rest from it. From a donor that is lost or
        # stopped, it fetches what that has executed. The fetch deletes its own relay log, which the donor may be unable
        # to replace.
        source = run.recovery.source_before(successor.key)
        donor = run.server(interim) if interim else None
        is_idle = donor is not None and (donor.key in run.recovery.lost_replicas or not _may_apply(run, donor))
        first = donor if donor and not is_idle else successor
        if first is not successor and _applies_before_fetch(run, first):
            longest = _time_left(run, run.recovery.candidates)
            applied = yield from apply_backlog(run, ApplyCommand(apply_step(successor), longest=longest))
            if not applied.done:
                _note_unapplied(run, failures, successor.key, applied)
                return None
        if donor is not None and not (yield from accept_row_events(run, donor)):
            failures.passed_over.add(successor.key)
            return None
        if interim:
            run.add_drift(successor, fetched_drift(run.server(interim), successor, run.situation().cluster))
        fetch = catch_up_step(successor, source, interim) if interim else None
        # If the leader is lost, an announced promotion counts as possibly done, so it must not precede a long wait.
        is_quick = not unfrozen and not may_have_backlog(first, run.recovery.source_before(first.key))
        applied = yield from apply_backlog(
            run,
            ApplyCommand(apply_step(first), longest=_time_left(run, run.recovery.candidates)),
            then=[fetch] if fetch else [promote] if is_quick else [],
        )
        if not applied.done:
            _note_unapplied(run, failures, first.key, applied)
            return None
        if isinstance(applied, ApplierResult) and applied.promotion_position is not None:
            # Once the server is writable, this position cannot be determined.
            run.update(promotion_position=applied.promotion_position)
        target = donor.executed_gtid_set if donor and is_idle else ""
        if fetch is not None and not (yield from apply_backlog(run, CatchUpCommand(fetch, target=target))).done:
            failures.passed_over.add(successor.key)
            return None
        if fetch is not None:
            yield from restore_binlog_format(run)

    if unfrozen:  # They could reconnect to the old primary, and acknowledge commits that the stated loss omits.
        yield Together(freeze_steps(list(map(run.server, unfrozen)), run.recovery.failed))
        if _has_received_stated_loss(run):
            return None
    promoted = yield from execute(promote)
    if promoted.done:
        return promoted
    if isinstance(promoted, GuardResult) and promoted.refusal is PlanRefusal.NOT_ENABLED:
        raise Abort(promoted.error)
    if isinstance(promoted, GuardResult) and promoted.error not in failures.refusals:
        failures.refusals.append(promoted.error)  # The next round may remove its cause.
    else:
        failures.excluded[successor.key] = f"it could not be promoted: {promoted.error}"
    return None


def _applies_before_fetch(run: Run, donor: Instance) -> bool:
    """Return whether the chosen replica applies its own relay log before it fetches the rest from a donor.

    A running applier does so in any case: the fetch cannot stop it during a lock wait or a long statement.
    """
    successor = run.successor
    source = run.recovery.source_before(successor.key)
    channel = channel_from(successor, source)
    is_applying = channel is not None and channel.sql_state is ThreadState.ON and not channel.sql_delay
    is_busy = is_applying and applied_all(successor, source) is False
    return is_busy or bool(only_in_relay_log(successor, source, donor) or run.cluster.drift_of(donor))


def _note_unapplied(run: Run, failures: Failures, replica: InstanceKey, applied: StepResult) -> None:
    reasons = failures.stuck if run.server(replica).reading.last_check_valid else failures.excluded
    reasons[replica] = f"it did not apply its relay log: {applied.error}"


def _unfrozen(run: Run) -> list[InstanceKey]:
    """Return the replicas whose freeze has left the IO thread running."""
    freezes = {step.instance: step for step in run.recovery.steps if step.kind is StepKind.FREEZE}
    return [key for key, step in freezes.items() if key and step.state is StepState.DONE and step.remaining_statements]


def _has_received_stated_loss(run: Run) -> bool:
    """Return whether the chosen replica has a part of the stated loss by now, from a primary that has returned."""
    successor, loss = run.successor, run.recovery.loss
    lost = parsed(successor.flavor, loss.gtid_set) if loss is not None else None
    return lost is not None and without(lost, received(successor, run.recovery.failed)) != lost


def _time_left(run: Run, candidates: Sequence[PromotionCandidate]) -> timedelta | None:
    """Return how long an applier that makes progress is waited for; None = until it has finished."""
    has_alternative = any(candidate.verdict is CandidateVerdict.ELIGIBLE for candidate in candidates)
    if not has_alternative or run.policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
        return None
    return max((run.recovery.start_time or run.now) + DEADLINE - run.now, run.apply_timeout)


def _situation(run: Run, failures: Failures) -> Situation:
    # Descendants of dead replicas are candidates only if they were frozen.
    between = frozenset(step.source for step in run.recovery.steps if step.kind is StepKind.FREEZE and step.source)
    return run.situation(
        excluded=failures.excluded, stuck=failures.stuck, passed_over=frozenset(failures.passed_over), between=between
    )


def plan_promotion(situation: Situation) -> Plan:
    """Plan a failover of the situation's kind."""
    if situation.kind in (RecoveryKind.FORCED_FAILOVER, RecoveryKind.FORCED_TAKEOVER):
        return plan_forced(situation)
    return plan_co_primary(situation) if situation.kind is RecoveryKind.DEAD_CO_PRIMARY else plan_failover(situation)


def plan_failover(situation: Situation) -> Plan:
    """Plan a failover of a primary, as if it were dead now."""
    choice = choose_successor(situation)
    if choice.best is None:
        return _no_candidate(situation, choice)
    if situation.target is not None:
        return _to_target(situation, choice, choice.best, situation.target)
    return _promotion(situation, choice, choice.best)


def choose_successor(situation: Situation) -> Choice:
    """Return the choice among the replicas of a primary and their own replicas."""
    replica_set = ReplicaSet.of(situation)
    if situation.kind is RecoveryKind.DEAD_CO_PRIMARY:  # The other one is a primary already, wherever it is.
        anywhere = replace(
            situation.policy, prevent_cross_data_center=False, prevent_cross_region=False, fail_promotion_on_lag=None
        )
        replica_set = replace(replica_set, cluster=replace(situation.cluster, policy=anywhere), indirect=())
    return choose(replica_set, situation.excluded, is_requested=situation.is_forced)


def plan_adoption(situation: Situation) -> Plan | None:
    """Plan to keep a replica as the primary that an operator has promoted; None: there is not exactly one.

    It is refused unless that server has every transaction of the reachable members, and they all can replicate from it.
    """
    primary = situation.primary
    # A source of the primary is its co-primary, unless it is claimed: a switchover configures that channel in advance.
    co_primaries = set(primary.sources) - {situation.claimed}
    writers = [
        server
        for server in situation.servers
        if server.writable and server.key not in (primary.key, *co_primaries, *situation.excluded)
        if server.key not in situation.cluster.replaced or server.key == situation.target
        if server.sources in ((), (primary.key,))
        if server.key == situation.claimed
        or situation.acts_as_primary(server)
        or isinstance(own_transactions(server, primary), Has)
    ]
    if len(writers) != 1 or situation.target not in (None, writers[0].key):
        return None
    (writer,) = writers
    if refusal := _why_not_adopted(situation, writer):
        return refused(situation, (), PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, refusal)
    # It is compared as the replica that it was. On MariaDB, its own writes would count as those of the primary.
    replicated = writer.mariadb_gtid_state.replica_position if writer.mariadb_gtid_state else ""
    channels = writer.channels_in_use or (ReplicationChannel(primary.key, gtid_positioning=True),)
    writer = replace(
        writer, channels=channels, channels_left_over=False, executed_gtid_set=replicated or writer.executed_gtid_set
    )
    situation = replace(situation.with_readings([writer]), passed_over=frozenset({writer.key}))
    choice = choose_successor(situation)
    adopted = outcome(choice.replica_set, writer)
    if lost := next((replica.key for replica in choice.replica_set.reachable if replica.key in adopted.lost), None):
        reason = f"{lost} could not follow {writer.key}: {adopted.lost[lost]}"
        return refused(situation, (), PlanRefusal.SIBLINGS_NOT_RELOCATED, reason)
    reason = "it was promoted by an operator, and lacks no transaction of a reachable server"
    return _promotion(situation, choice, adopted, reason)


def _why_not_adopted(situation: Situation, writer: Instance) -> str:
    """Return why the state of a promoted replica forbids keeping it as the primary; empty if it does not."""
    if any(by_position(replica, situation.failed) for replica in situation.direct_replicas):
        return f"replicas use file positions, and the position at which {writer.key} was promoted is not known"
    if lacking := abandoned(situation, writer):
        holder = min(lacking)
        return f"{holder} has {lacking[holder]}, which {writer.key} lacks"
    if not applied_all(writer, situation.failed):
        return f"{writer.key} may not have applied its relay log"
    banned = situation.cluster.banned(writer)
    return f"{writer.key} is never promoted: {banned}" if banned else _why_needs_consent(situation, writer)


def _why_needs_consent(situation: Situation, writer: Instance) -> str:
    """Return why a replica that was made writable becomes the primary only by request; empty if it needs none."""
    if situation.automatic and (alternatives := situation.complete_alternatives(writer)):
        return f"{alternatives[0]} may have rows that {writer.key} lacks because of its data drift"
    return ""


def _to_target(situation: Situation, choice: Choice, best: Outcome, target: InstanceKey) -> Plan:
    """Plan the promotion of the requested replica; if it cannot be promoted, another one is."""
    named = next((replica for replica in situation.replicas if replica.key == target), None)
    if named is None:
        reason = why_no_target(situation, target)
        return refused(situation, explain(choice, best), PlanRefusal.SUCCESSOR_NOT_DIRECT_REPLICA, reason)
    if banned := why_banned(named, situation.cluster):
        reason = f"{target} is never promoted: {banned[1]}"
        return refused(situation, explain(choice, best), PlanRefusal.SUCCESSOR_BANNED, reason)
    if target == situation.claimed and (reason := _why_needs_consent(situation, named)):
        return refused(situation, explain(choice, best), PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, reason)
    wanted = outcome(choice.replica_set, named)
    refusal = _why_not_instead(choice, wanted, best)
    if not refusal:
        return _promotion(situation, choice, wanted, "it was named")
    plan = _promotion(situation, choice, best)
    if plan.successor is None:
        return plan
    reason = f"{target} cannot be promoted: {refusal}; {plan.successor} is promoted instead"
    return replace(plan, refusal=PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, refusal_reason=reason)


def _why_not_instead(choice: Choice, wanted: Outcome, best: Outcome) -> str:
    """Return why a certain replica cannot take the place of the best one; empty if it can. Policy is judged later."""
    key = wanted.candidate.key
    if key == best.candidate.key:
        return ""
    if (refusal := choice.refusals.get(key)) and not refusal[0].is_by_policy:
        return refusal[1]
    if wanted.behind > best.behind:
        has_tried = key in choice.replica_set.without_donor
        return "it did not catch up" if has_tried else f"it cannot get all transactions of {best.candidate.key}"
    if wanted.donor is not None and wanted.donor.key in wanted.lost and wanted.donor.key not in best.lost:
        return f"{wanted.donor.key} would be lost: {wanted.lost[wanted.donor.key]}"
    return ""


def _promotion(situation: Situation, choice: Choice, chosen: Outcome, why_chosen: str = "") -> Plan:
    """Return the plan that promotes a candidate, unless the policy forbids it."""
    replica_set, successor = choice.replica_set, chosen.candidate
    situation = replace(situation, cluster=situation.cluster.with_drift(successor, chosen.drift))
    own = replica_set.holdings.get(successor.key, Held(None, None))
    holdings = {**replica_set.holdings, successor.key: Held(chosen.has, own.errant, own.foreign)}
    loss = expected_loss(situation, successor, holdings if replica_set.by_gtid else None)
    listed = explain(choice, chosen, why_chosen)
    refusal = choice.refusals.get(successor.key)
    if forbidden := refusal if refusal and refusal[0].is_by_policy else _loss_refusal(situation, successor, loss):
        vetoed = replace(listed[0], verdict=CandidateVerdict.REFUSED, refusal=forbidden[0], reason=forbidden[1])
        reason = f"{successor.key} would be promoted, but {forbidden[1]}"
        if situation.is_forced and forbidden[0] is Refusal.LOSS:
            reason += "; --accept-loss accepts this one loss, and leaves the policy as it is"
        return refused(situation, (vetoed, *listed[1:]), PlanRefusal.VETO, reason)
    return situation.plan(
        successor.key,
        (),
        loss,
        candidates=listed,
        lost_replicas=tuple(sorted(chosen.lost)),
        followers=tuple(sorted(chosen.sources)),
        interim=chosen.donor and chosen.donor.key,
    )


def _loss_refusal(situation: Situation, successor: Instance, loss: Loss) -> RefusedCandidate | None:
    if situation.accept_loss:
        return None
    if wait := why_wait_for_replicas(situation, successor, loss):
        return Refusal.LOSS, wait
    if situation.policy.is_strict and (is_unacknowledged(loss) or has_every_copy(situation, successor, loss)):
        return None
    if situation.is_forced and is_absent(situation.primary) and has_every_copy(situation, successor, loss):
        return None  # An operator has declared that its data will not return.
    return loss_refusal(loss, situation.policy)


def _no_candidate(situation: Situation, choice: Choice) -> Plan:
    """Return a plan without steps because no replica may be promoted, with the reason for each."""
    candidates = explain(choice, None)
    for candidate in candidates:
        if candidate.refusal is not None and candidate.refusal.is_by_policy:
            reason = f"{candidate.instance} would be promoted, but {candidate.reason}"
            return refused(situation, candidates, PlanRefusal.VETO, reason)
    hints = _hint_at_refused(situation, candidates) + _hint_at_descendants(situation)
    hints += _hint_at_standby(situation, candidates)
    reason = _why_none(situation.failed, candidates) + hints
    return refused(situation, candidates, PlanRefusal.NO_PROMOTION_CANDIDATE, reason)


def _why_none(failed: InstanceKey, candidates: Sequence[PromotionCandidate]) -> str:
    """Return why no replica may be promoted; replicas with the same reason are named together."""
    names: dict[str, list[str]] = {}
    for candidate in candidates:
        names.setdefault(candidate.reason, []).append(str(candidate.instance))
    reasons = "; ".join(f"{' and '.join(replicas)}: {reason}" for reason, replicas in names.items())
    return f"no replica may be promoted ({reasons})" if candidates else f"{failed} has no replica"


def _hint_at_refused(situation: Situation, candidates: Sequence[PromotionCandidate]) -> str:
    """Return the replicas that only an operator may have promoted, as an addition to a reason; empty = none."""
    left = ", ".join(str(candidate.instance) for candidate in candidates if candidate.refusal is Refusal.MULTI_SOURCE)
    if not left or situation.is_forced:
        return ""
    return f"; a forced failover promotes {left} anyway; its replication from other sources then stops"


def _hint_at_standby(situation: Situation, candidates: Sequence[PromotionCandidate]) -> str:
    """Return how to promote a standby that responds, as an addition to a reason; empty = there is none."""
    banned = (candidate.instance for candidate in candidates if candidate.refusal is Refusal.STANDBY)
    if situation.target is not None or not (standby := situation.cluster.standby_of(next(banned, None))):
        return ""
    return f"; the standby {standby} is promoted only by request"


def _hint_at_descendants(situation: Situation) -> str:
    """Return the surviving descendants that an operator could promote, as an addition to a reason; empty = none."""
    if situation.is_forced or situation.kind is not RecoveryKind.DEAD_PRIMARY:
        return ""
    descendants = descendants_below(situation.snapshot, dead_between(situation.snapshot, situation.failed))
    able = ", ".join(str(descendant.key) for descendant in descendants if descendant.reading.last_check_valid)
    if not able:
        return ""
    return (
        f"; further below, {able} could be promoted; if {situation.failed} is dead, and not isolated together with its"
        " replicas, a forced failover promotes one of them"
    )


def other_of_pair(situation: Situation) -> Instance | None:
    pair = [replica for replica in situation.replicas if replica.key in situation.primary.sources]
    return pair[0] if pair else None


def plan_co_primary(situation: Situation) -> Plan:
    """Plan the promotion of the other co-primary; of the best replica if it is dead, or policy allows that.

    The primary of a longer ring has no such partner, and is replaced like a single primary.
    """
    other, choice = other_of_pair(situation), choose_successor(situation)
    primary = situation.cluster.primary
    is_of_ring = other is None and primary is not None and primary.key == situation.failed
    if other is None and not is_of_ring:
        reason = f"{situation.failed} is not known to be one of two co-primaries"
        return refused(situation, explain(choice, choice.best), PlanRefusal.PRIMARY_NOT_FOUND, reason)
    if choice.best is None:
        return _no_candidate(situation, choice)
    if other is None or other.reading.has_failed or other.key in situation.excluded:  # As for a single primary.
        return replace(plan_failover(replace(situation, kind=RecoveryKind.DEAD_PRIMARY)), kind=situation.kind)
    # A writable co-primary must not remain beside a new primary; unknown counts as writable.
    if not situation.policy.co_primary_must_promote_other and other.read_only is True:
        return _promotion(situation, choice, choice.best)
    wanted = outcome(choice.replica_set, other)
    if refusal := _why_not_instead(choice, wanted, choice.best):
        reason = f"{other.key}, the other primary, must be promoted and cannot be: {refusal}"
        return refused(situation, explain(choice, choice.best), PlanRefusal.OTHER_CO_PRIMARY_NOT_PROMOTED, reason)
    return _promotion(situation, choice, wanted, "it is the other primary")


def plan_forced(situation: Situation) -> Plan:
    """Plan a requested failover to the named or the best replica; the primary may be alive.

    The lag of a replica does not matter here: the failover waits until it has caught up, and nothing is lost.
    """
    patient = replace(situation.policy, fail_promotion_on_lag=None, fail_promotion_if_applier_behind=False)
    return plan_failover(situation.with_policy(patient))


def why_not_forced(situation: Situation) -> RefusedPlan | None:
    """Return why a requested failover is refused before it changes anything; None if it is not."""
    if (adoption := plan_adoption(situation)) is not None and adoption.successor is not None:
        return None  # The second primary is the one to publish.
    refusal = why_no_primary(situation)
    if refusal is not None or situation.kind is not RecoveryKind.FORCED_TAKEOVER:
        return refusal
    if situation.target is None:
        return PlanRefusal.SUCCESSOR_NOT_INDICATED, "name the replica to promote"
    cluster, target = situation.cluster, instance_of(situation.snapshot, situation.target)
    needs_name = any(cluster.kept_stopped(target, channel) for channel in target.channels)
    if situation.primary.read_only and not (cluster.is_closed or needs_name):
        return PlanRefusal.PRIMARY_READ_ONLY, f"{situation.failed} is already read-only"
    return None


def why_no_primary(situation: Situation, besides: InstanceKey | None = None) -> RefusedPlan | None:
    """Return why an instance is not the only primary of its cluster, apart from `besides`; None if it is.

    Besides the server in the directory, a server does not count as primary if it does not respond, or if it is
    read-only and has no channel: a failed primary stays in its cluster without a source until it rejoins or is
    forgotten.
    """
    members = [member for member in situation.snapshot.members(situation.cluster_id) if member.key != besides]
    if situation.failed not in situation.snapshot.instances and situation.direct_replicas:
        members.append(situation.primary)  # Known only as the source of its replicas.
    cluster = situation.snapshot.clusters.get(situation.cluster_id)
    # Discovery names no primary if another server has its address.
    published = cluster is not None and cluster.epoch > 0 and cluster.primary in (None, situation.failed)
    if published:
        members = [member for member in members if member.key == situation.failed or not _stands_apart(member)]
    primaries = sorted(member.key for member in members if not member.channels_in_use or _in_pair(member, situation))
    names = ", ".join(map(str, primaries)) or "none"
    if situation.failed not in primaries:
        return PlanRefusal.PRIMARY_NOT_FOUND, f"{situation.failed} is not a primary; primaries of its cluster: {names}"
    if len(primaries) > 1:
        return PlanRefusal.PRIMARY_NOT_UNIQUE, f"the cluster has more than one primary: {names}"
    return None


def _stands_apart(instance: Instance) -> bool:
    return not instance.reading.last_check_valid or (instance.read_only is True and not instance.channels_in_use)


def _in_pair(instance: Instance, situation: Situation) -> bool:
    sources = (instance_of(situation.snapshot, key) for key in instance.sources)
    return instance.co_primary or any(instance.key in source.sources for source in sources)
