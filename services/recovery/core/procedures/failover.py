"""The failover: replaces a primary that has failed, or that an operator has declared failed. Pure.

    fence + freeze -> rescue -> choose -> apply -> catch up -> promote -> publish -> re-point -> verify

Under strict durability, commits wait for a re-pointed replica, so the re-points run beside the publication.

The guards (`docs/reference/safety.md`) are checked with new readings right before the promotion. The procedure only
removes the causes for which they would refuse. If a candidate fails or a guard refuses, the procedure starts a new
round from the top, with what it has learned. Any failure before the promotion is rolled back.

A donor is a replica from which the chosen replica fetches transactions; the record calls it `interim`. Example: db2 is
preferred and has received GTID 100, but db3 has received 102. db3 applies its relay log, db2 fetches 101 and 102 from
db3, and then db2 is promoted.

The planners are in the second half of this module. `candidates/choice.py` chooses the replica, and `safety/loss.py`
computes what may be lost. A dry run and a real failover use the same planner. A real failover calls it after the
replicas are frozen.
"""

from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import (
    Situation,
    find_dead_intermediates,
    find_descendants,
    instance_of,
    is_absent,
)
from services.recovery.core.model.operations import EndRescue
from services.recovery.core.model.plan import (
    CandidateVerdict,
    Loss,
    LossState,
    Plan,
    PlanRefusal,
    PromotionCandidate,
    Refusal,
)
from services.recovery.core.model.servers.agents import why_cannot_fetch
from services.recovery.core.model.servers.positions import (
    ReplicaTransactions,
    find_own_transactions,
    get_failover_source,
    get_received,
    has_applied_relay_log,
    may_have_backlog,
)
from services.recovery.core.model.servers.replicate_from import would_be_refused
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.applier import ApplierResult
from services.recovery.core.model.steps.apply import ApplyCommand, apply_step
from services.recovery.core.model.steps.catch_up import CatchUpCommand, catch_up_step
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.model.steps.fence import FenceCommand, fence_step, lock_out_step
from services.recovery.core.model.steps.freeze import freeze_steps
from services.recovery.core.model.steps.rescue import RescueCommand, end_rescue_step, rescue_step
from services.recovery.core.procedures.backlog import apply_backlog
from services.recovery.core.procedures.candidates.choice import Choice, choose_candidate, explain_choice
from services.recovery.core.procedures.candidates.eligibility import RefusedCandidate, check_loss, why_banned
from services.recovery.core.procedures.candidates.outcome import (
    Outcome,
    ReplicaSet,
    find_only_in_relay_log,
    get_drift_from_donor,
    predict_outcome,
)
from services.recovery.core.procedures.discarded_gtids import record_log_readers
from services.recovery.core.procedures.outage import record_outage
from services.recovery.core.procedures.promotion import (
    accept_choice,
    attempt_or_roll_back,
    complete_promotion,
    enlist_own_replicas,
    list_awaited_repoints,
    promotion_step,
    require_single_writer,
    stop_other_writers,
)
from services.recovery.core.procedures.refusals import RefusedPlan, refuse_plan, why_no_target
from services.recovery.core.procedures.row_events import accept_row_events, restore_binlog_format
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.procedures.safety.loss import estimate_loss, has_every_copy, is_unacknowledged
from services.recovery.core.procedures.safety.no_avoidable_loss import find_abandoned, why_wait_for_replicas
from services.recovery.core.procedures.safety.single_writer import find_possible_writers
from services.shared.mysql.extra_transactions import Has
from services.shared.registry.policy import LossRule
from services.shared.topology.channel import ReplicationChannel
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
    while run.policy.rescue_timeout and (
        replica := _choose_fetching_replica(run, plan := _plan_ignoring_loss(run, failures))
    ):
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
    if (
        can_continue
        and not run.old_primary.stalled
        and plan.loss.gtid_set
        and (failures.stuck or failures.excluded or not run.situation().is_forced)
    ):
        raise Abort(
            f"{failures}{plan.successor} lacks {plan.loss.gtid_set}, and {plan.failed} can continue as the primary"
        )


def _promote_chosen_replica(run: Run, failures: Failures) -> Procedure[StepResult | None]:
    """Promote the chosen replica. Return None if a new round must choose again, and note the reason in `failures`."""
    yield from enlist_own_replicas(run)
    successor, donor_key = run.successor, run.recovery.interim
    promote, unfrozen_keys = promotion_step(run, run.old_primary), _find_unfrozen_replicas(run)

    if successor.sources and not run.was_promoted(successor):
        # The donor applies its relay log, and the candidate fetches the rest from it. If the donor is lost or stopped,
        # the candidate fetches only what the donor has executed. The fetch deletes the candidate's own relay log, so
        # the candidate applies it first if the donor may be unable to replace it.
        source = run.recovery.get_old_source(successor.key)
        donor = run.server(donor_key) if donor_key else None
        is_donor_idle = donor is not None and (
            donor.key in run.recovery.lost_replicas or not _may_start_applier(run, donor)
        )
        first_to_apply = donor if donor and not is_donor_idle else successor
        if first_to_apply is not successor and _must_apply_before_fetch(run, first_to_apply):
            max_wait = _get_max_apply_wait(run, run.recovery.candidates)
            apply_result = yield from apply_backlog(run, ApplyCommand(apply_step(successor), max_wait=max_wait))
            if not apply_result.done:
                _note_failed_apply(run, failures, successor.key, apply_result)
                return None
        if donor is not None and not (yield from accept_row_events(run, donor)):
            failures.passed_over.add(successor.key)
            return None
        if donor_key:
            run.add_drift(successor, get_drift_from_donor(run.server(donor_key), successor, run.situation().cluster))
        fetch = catch_up_step(successor, source, donor_key) if donor_key else None
        # If the leader is lost, an announced promotion counts as possibly done, so it must not precede a long wait.
        is_quick = not unfrozen_keys and not may_have_backlog(
            first_to_apply, run.recovery.get_old_source(first_to_apply.key)
        )
        apply_result = yield from apply_backlog(
            run,
            ApplyCommand(apply_step(first_to_apply), max_wait=_get_max_apply_wait(run, run.recovery.candidates)),
            then=[fetch] if fetch else [promote, *list_awaited_repoints(run, promote)] if is_quick else [],
        )
        if not apply_result.done:
            _note_failed_apply(run, failures, first_to_apply.key, apply_result)
            return None
        if isinstance(apply_result, ApplierResult) and apply_result.promotion_position is not None:
            # Once the server is writable, this position cannot be determined.
            run.update(promotion_position=apply_result.promotion_position)
        target_gtids = donor.executed_gtid_set if donor and is_donor_idle else ""
        if fetch is not None and not (yield from apply_backlog(run, CatchUpCommand(fetch, target=target_gtids))).done:
            failures.passed_over.add(successor.key)
            return None
        if fetch is not None:
            yield from restore_binlog_format(run)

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


def plan_promotion(situation: Situation) -> Plan:
    """Plan a failover of the situation's kind."""
    if situation.is_forced:
        return plan_forced_failover(situation)
    if situation.kind is RecoveryKind.DEAD_CO_PRIMARY:
        return plan_co_primary_failover(situation)
    return plan_failover(situation)


def plan_failover(situation: Situation) -> Plan:
    """Plan a failover of a primary, as if it were dead now."""
    choice = choose_successor(situation)
    if choice.best is None:
        return _refuse_without_candidate(situation, choice)
    if situation.target is not None:
        return _plan_promotion_of_target(situation, choice, choice.best, situation.target)
    return _plan_promotion_of(situation, choice, choice.best)


def choose_successor(situation: Situation) -> Choice:
    """Return the choice among the replicas of a primary and their own replicas."""
    replica_set = ReplicaSet.of(situation)
    if situation.kind is RecoveryKind.DEAD_CO_PRIMARY:  # The partner is already a primary, wherever it is.
        unrestricted_policy = replace(
            situation.policy, prevent_cross_data_center=False, prevent_cross_region=False, fail_promotion_on_lag=None
        )
        replica_set = replace(replica_set, cluster=replace(situation.cluster, policy=unrestricted_policy), indirect=())
    return choose_candidate(replica_set, situation.excluded, is_requested=situation.is_forced)


def plan_adoption(situation: Situation) -> Plan | None:
    """Plan to adopt a replica that an operator has promoted by hand. Return None unless there is exactly one.

    The adoption is refused unless that server has every transaction of the reachable members, and they all can
    replicate from it.
    """
    primary = situation.primary
    # A source of the primary is its co-primary, unless it is claimed: a switchover configures that channel in advance.
    co_primaries = set(primary.sources) - {situation.claimed}
    # A server counts as promoted by hand if it is writable, has no source other than the failed primary, and shows a
    # sign of it: it is claimed, acts as a primary, or has transactions of its own.
    writers = [
        server
        for server in situation.servers
        if server.writable and server.key not in (primary.key, *co_primaries, *situation.excluded)
        if server.key not in situation.cluster.replaced or server.key == situation.target
        if server.sources in ((), (primary.key,))
        if server.key == situation.claimed
        or situation.acts_as_primary(server)
        or isinstance(find_own_transactions(server, primary), Has)
    ]
    if len(writers) != 1 or situation.target not in (None, writers[0].key):
        return None
    (writer,) = writers
    if refusal := _why_not_adopted(situation, writer):
        return refuse_plan(situation, (), PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, refusal)
    # Compare the writer as the replica that it was. Otherwise, on MariaDB, its own writes would count as writes of the
    # primary.
    replicated_gtids = writer.mariadb_gtid_state.replica_position if writer.mariadb_gtid_state else ""
    channels = writer.channels_in_use or (ReplicationChannel(primary.key, gtid_positioning=True),)
    writer = replace(
        writer,
        channels=channels,
        channels_left_over=False,
        executed_gtid_set=replicated_gtids or writer.executed_gtid_set,
    )
    situation = replace(situation.with_readings([writer]), passed_over=frozenset({writer.key}))
    choice = choose_successor(situation)
    adopted_outcome = predict_outcome(choice.replica_set, writer)
    if lost_key := next(
        (replica.key for replica in choice.replica_set.reachable if replica.key in adopted_outcome.lost), None
    ):
        reason = f"{lost_key} could not follow {writer.key}: {adopted_outcome.lost[lost_key]}"
        return refuse_plan(situation, (), PlanRefusal.SIBLINGS_NOT_RELOCATED, reason)
    reason = "it was promoted by an operator, and lacks no transaction of a reachable server"
    return _plan_promotion_of(situation, choice, adopted_outcome, reason)


def _why_not_adopted(situation: Situation, writer: Instance) -> str:
    """Return why a replica that was promoted by hand cannot stay the primary, or "" if it can."""
    if any(replica.uses_file_position(situation.failed) for replica in situation.direct_replicas):
        return f"replicas use file positions, and the position at which {writer.key} was promoted is not known"
    if missing_by_holder := find_abandoned(situation, writer):
        holder = min(missing_by_holder)
        return f"{holder} has {missing_by_holder[holder]}, which {writer.key} lacks"
    if not has_applied_relay_log(writer, situation.failed):
        return f"{writer.key} may not have applied its relay log"
    ban_reason = situation.cluster.why_banned(writer)
    return f"{writer.key} is never promoted: {ban_reason}" if ban_reason else _why_needs_consent(situation, writer)


def _why_needs_consent(situation: Situation, writer: Instance) -> str:
    """Return why only an operator's request may adopt a writable replica, or "" if no request is needed."""
    if situation.automatic and (alternatives := situation.find_complete_alternatives(writer)):
        return f"{alternatives[0]} may have rows that {writer.key} lacks, because {writer.key} has data drift"
    return ""


def _plan_promotion_of_target(situation: Situation, choice: Choice, best: Outcome, target: InstanceKey) -> Plan:
    """Plan to promote the requested replica, or the best replica if the requested one cannot be promoted."""
    target_replica = next((replica for replica in situation.replicas if replica.key == target), None)
    if target_replica is None:
        reason = why_no_target(situation, target)
        return refuse_plan(situation, explain_choice(choice, best), PlanRefusal.SUCCESSOR_NOT_DIRECT_REPLICA, reason)
    if ban := why_banned(target_replica, situation.cluster):
        reason = f"{target} is never promoted: {ban[1]}"
        return refuse_plan(situation, explain_choice(choice, best), PlanRefusal.SUCCESSOR_BANNED, reason)
    if target == situation.claimed and (reason := _why_needs_consent(situation, target_replica)):
        return refuse_plan(situation, explain_choice(choice, best), PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, reason)
    target_outcome = predict_outcome(choice.replica_set, target_replica)
    refusal = _why_cannot_replace_best(choice, target_outcome, best)
    if not refusal:
        return _plan_promotion_of(situation, choice, target_outcome, "it was named")
    plan = _plan_promotion_of(situation, choice, best)
    if plan.successor is None:
        return plan
    reason = f"{target} cannot be promoted: {refusal}; {plan.successor} is promoted instead"
    return replace(plan, refusal=PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, refusal_reason=reason)


def _why_cannot_replace_best(choice: Choice, wanted: Outcome, best: Outcome) -> str:
    """Return why the wanted replica cannot be promoted instead of the best one, or "". Policy is checked later."""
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


def _plan_promotion_of(situation: Situation, choice: Choice, chosen: Outcome, why_chosen: str = "") -> Plan:
    """Return the plan that promotes a candidate, unless the policy forbids it."""
    replica_set, successor = choice.replica_set, chosen.candidate
    situation = replace(situation, cluster=situation.cluster.with_drift(successor, chosen.drift))
    own_holding = replica_set.holdings.get(successor.key, ReplicaTransactions())
    holdings = {**replica_set.holdings, successor.key: replace(own_holding, everything=chosen.gtids)}
    loss = estimate_loss(situation, successor, holdings if replica_set.by_gtid else None)
    candidates = explain_choice(choice, chosen, why_chosen)
    refusal = choice.refusals.get(successor.key)
    # A limit of the policy on the candidate is reported first, and otherwise a loss that the policy forbids.
    if veto := refusal if refusal and refusal[0].is_by_policy else _why_loss_refused(situation, successor, loss):
        vetoed_candidate = replace(candidates[0], verdict=CandidateVerdict.REFUSED, refusal=veto[0], reason=veto[1])
        reason = f"{successor.key} would be promoted, but {veto[1]}"
        if situation.is_forced and veto[0] is Refusal.LOSS:
            reason += "; --accept-loss accepts this one loss, and leaves the policy as it is"
        return refuse_plan(situation, (vetoed_candidate, *candidates[1:]), PlanRefusal.VETO, reason)
    # Without evidence of a skip, this doubt forbids no failover: a comparison of rows can take hours.
    loss = loss if loss.doubt else loss.with_doubt(situation.cluster.why_unchecked(successor, chosen.donor))
    return situation.plan(
        successor.key,
        (),
        loss,
        candidates=candidates,
        lost_replicas=tuple(sorted(chosen.lost)),
        followers=tuple(sorted(chosen.sources)),
        interim=chosen.donor and chosen.donor.key,
    )


def _why_loss_refused(situation: Situation, successor: Instance, loss: Loss) -> RefusedCandidate | None:
    """Return why the expected loss forbids the promotion, or None if it is acceptable."""
    if situation.options.accept_loss:
        return None
    if wait_reason := why_wait_for_replicas(situation, successor, loss):
        return Refusal.LOSS, wait_reason
    if (
        situation.options.only_unacknowledged
        and loss.state is not LossState.PROVEN_NONE
        and not is_unacknowledged(loss)
    ):
        rule = "the failover cooldown" if situation.automatic else "the confirmed plan"
        return Refusal.LOSS, f"{rule} forbids a possible data loss ({loss.proof})"
    if situation.policy.is_strict and (is_unacknowledged(loss) or has_every_copy(situation, successor, loss)):
        return None
    if situation.is_forced and is_absent(situation.primary) and has_every_copy(situation, successor, loss):
        return None  # An operator has declared that the primary's data will not return.
    return check_loss(loss, situation.policy)


def _refuse_without_candidate(situation: Situation, choice: Choice) -> Plan:
    """Return the refusal if no replica may be promoted, with the reason for each replica."""
    candidates = explain_choice(choice, None)
    for candidate in candidates:
        if candidate.refusal is not None and candidate.refusal.is_by_policy:
            reason = f"{candidate.instance} would be promoted, but {candidate.reason}"
            return refuse_plan(situation, candidates, PlanRefusal.VETO, reason)
    hints = _hint_at_multi_source(situation, candidates) + _hint_at_descendants(situation)
    hints += _hint_at_standby(situation, candidates)
    reason = _why_no_candidate(situation.failed, candidates) + hints
    return refuse_plan(situation, candidates, PlanRefusal.NO_PROMOTION_CANDIDATE, reason)


def _why_no_candidate(failed: InstanceKey, candidates: Sequence[PromotionCandidate]) -> str:
    """Return why no replica may be promoted. Replicas with the same reason are named together."""
    names_by_reason: dict[str, list[str]] = {}
    for candidate in candidates:
        names_by_reason.setdefault(candidate.reason, []).append(str(candidate.instance))
    reasons = "; ".join(f"{' and '.join(replicas)}: {reason}" for reason, replicas in names_by_reason.items())
    return f"no replica may be promoted ({reasons})" if candidates else f"{failed} has no replica that could take over"


def _hint_at_multi_source(situation: Situation, candidates: Sequence[PromotionCandidate]) -> str:
    """Return a hint about multi-source replicas, which only a forced failover promotes, or "" if there are none."""
    names = ", ".join(str(candidate.instance) for candidate in candidates if candidate.refusal is Refusal.MULTI_SOURCE)
    if not names or situation.is_forced:
        return ""
    return f"; a forced failover promotes {names} anyway; its replication from other sources then stops"


def _hint_at_standby(situation: Situation, candidates: Sequence[PromotionCandidate]) -> str:
    """Return a hint about a responding standby, which only a request promotes, or "" if there is none."""
    standby_keys = (candidate.instance for candidate in candidates if candidate.refusal is Refusal.STANDBY)
    if situation.target is not None or not (standby := situation.cluster.standby_of(next(standby_keys, None))):
        return ""
    return f"; the standby {standby} is promoted only by request"


def _hint_at_descendants(situation: Situation) -> str:
    """Return a hint about surviving indirect replicas that an operator could promote, or "" if there are none."""
    if situation.is_forced or situation.kind is not RecoveryKind.DEAD_PRIMARY:
        return ""
    descendants = find_descendants(situation.snapshot, find_dead_intermediates(situation.snapshot, situation.failed))
    names = ", ".join(str(descendant.key) for descendant in descendants if descendant.responds)
    if not names:
        return ""
    return (
        f"; further below, {names} could be promoted; if {situation.failed} is dead, and not isolated together with its"
        " replicas, a forced failover promotes one of them"
    )


def find_co_primary(situation: Situation) -> Instance | None:
    """Return the replica from which the situation's primary also replicates, or None if there is none."""
    partners = [replica for replica in situation.replicas if replica.key in situation.primary.sources]
    return partners[0] if partners else None


def plan_co_primary_failover(situation: Situation) -> Plan:
    """Plan to promote the other co-primary, or the best replica if that partner is dead or the policy allows it.

    The primary of a longer ring has no such partner, and is replaced like a single primary.
    """
    partner, choice = find_co_primary(situation), choose_successor(situation)
    primary = situation.cluster.primary
    is_in_ring = partner is None and primary is not None and primary.key == situation.failed
    if partner is None and not is_in_ring:
        reason = f"{situation.failed} is not known to be one of two co-primaries"
        return refuse_plan(situation, explain_choice(choice, choice.best), PlanRefusal.PRIMARY_NOT_FOUND, reason)
    if choice.best is None:
        return _refuse_without_candidate(situation, choice)
    if partner is None or partner.reading.has_failed or partner.key in situation.excluded:  # As for a single primary.
        return replace(plan_failover(replace(situation, kind=RecoveryKind.DEAD_PRIMARY)), kind=situation.kind)
    # A writable co-primary must not remain beside a new primary; unknown counts as writable.
    if not situation.policy.co_primary_must_promote_other and partner.read_only is True:
        return _plan_promotion_of(situation, choice, choice.best)
    partner_outcome = predict_outcome(choice.replica_set, partner)
    if refusal := _why_cannot_replace_best(choice, partner_outcome, choice.best):
        reason = f"{partner.key}, the other primary, must be promoted and cannot be: {refusal}"
        return refuse_plan(
            situation, explain_choice(choice, choice.best), PlanRefusal.OTHER_CO_PRIMARY_NOT_PROMOTED, reason
        )
    return _plan_promotion_of(situation, choice, partner_outcome, "it is the other primary")


def plan_forced_failover(situation: Situation) -> Plan:
    """Plan a requested failover to the named replica or the best replica. The primary may be alive.

    The lag of a replica does not matter here: the failover waits until it has caught up, and nothing is lost.
    """
    lag_tolerant_policy = replace(situation.policy, fail_promotion_on_lag=None, fail_promotion_if_applier_behind=False)
    return plan_failover(situation.with_policy(lag_tolerant_policy))


def why_forced_failover_refused(situation: Situation) -> RefusedPlan | None:
    """Return why a requested failover is refused before it changes anything, or None if it may start."""
    if (adoption := plan_adoption(situation)) is not None and adoption.successor is not None:
        return None  # The second primary is the one to publish.
    refusal = why_not_sole_primary(situation)
    if refusal is not None or situation.kind is not RecoveryKind.FORCED_TAKEOVER:
        return refusal
    if situation.target is None:
        return PlanRefusal.SUCCESSOR_NOT_INDICATED, "name the replica to promote"
    cluster, target = situation.cluster, instance_of(situation.snapshot, situation.target)
    # A read-only primary is refused, unless the writes are closed, or an operator has stopped the replication of the
    # target. A request that does not name such a target could not promote it.
    needs_name = any(cluster.get_threads_stopped_by_hand(target, channel) for channel in target.channels)
    if situation.primary.read_only and not (cluster.is_closed or needs_name):
        return PlanRefusal.PRIMARY_READ_ONLY, f"{situation.failed} is already read-only"
    return None


def why_not_sole_primary(situation: Situation, besides: InstanceKey | None = None) -> RefusedPlan | None:
    """Return why the situation's server is not its cluster's only primary apart from `besides`, or None if it is.

    In a published cluster, another server does not count as a primary if it does not respond, or if it is read-only and
    has no channel. That is how a failed primary stays in its cluster until it rejoins or is forgotten.
    """
    members = [member for member in situation.snapshot.members(situation.cluster_id) if member.key != besides]
    if situation.failed not in situation.snapshot.instances and situation.direct_replicas:
        members.append(situation.primary)  # Known only as the source of its replicas.
    cluster = situation.snapshot.clusters.get(situation.cluster_id)
    # Discovery names no primary if another server has its address.
    is_published = cluster is not None and cluster.epoch > 0 and cluster.primary in (None, situation.failed)
    if is_published:
        members = [member for member in members if member.key == situation.failed or not _is_down_or_detached(member)]
    primaries = sorted(
        member.key for member in members if not member.channels_in_use or _is_co_primary(member, situation)
    )
    names = ", ".join(map(str, primaries)) or "none"
    if situation.failed not in primaries:
        return PlanRefusal.PRIMARY_NOT_FOUND, f"{situation.failed} is not a primary; primaries of its cluster: {names}"
    if len(primaries) > 1:
        return PlanRefusal.PRIMARY_NOT_UNIQUE, f"the cluster has more than one primary: {names}"
    return None


def _is_down_or_detached(instance: Instance) -> bool:
    return not instance.responds or (instance.read_only is True and not instance.channels_in_use)


def _is_co_primary(instance: Instance, situation: Situation) -> bool:
    sources = (instance_of(situation.snapshot, key) for key in instance.sources)
    return instance.co_primary or any(instance.key in source.sources for source in sources)
