"""Advice for a recovery that its dry run refuses, or whose last attempt has failed. Pure."""

from collections.abc import Sequence
from copy import replace
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.finding import BlockedFinding, BlockerKind
from services.recovery.core.model.plan import Loss, LossState, Plan, PlanRefusal, Refusal
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.procedures.candidates.outcome import ReplicaSet, predict_outcome
from services.recovery.core.rules.advice import dry_runs, outage, rejoin, split_brain
from services.recovery.core.rules.advice.divergence import advise_verification
from services.recovery.core.rules.advice.replica import why_not_start
from services.recovery.core.rules.advice.starts import advise_read_only_start
from services.recovery.core.rules.decision import evidence
from services.recovery.core.rules.decision.decision import Action, DecisionInput, Row
from services.recovery.core.rules.decision.earlier_recoveries import find_last_attempt
from services.recovery.core.rules.decision.gates import build_request
from services.recovery.core.rules.decision.registry_gates import Closed
from services.recovery.core.safety.loss import may_return_writable
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    AdviceStep,
    ByHand,
    Cost,
    Request,
    WaitUntil,
    by_hand,
    fence_by_hand,
)
from services.shared.advice.binary_log import advise_unlogged
from services.shared.advice.replication import stopped_thread_remedy
from services.shared.registry.items import moment
from services.shared.registry.policy import Durability, LossRule
from services.shared.topology.drift import handling_of
from services.shared.topology.key import InstanceKey

_PLANNED_ACTIONS: Final = {
    RecoveryKind.FENCE: "make {failed} read-only",
    RecoveryKind.DEAD_INTERMEDIATE: "move the replicas of {failed} to another source",
    RecoveryKind.DEAD_GROUP_MEMBER: "move the replicas of {failed} to another source",
    RecoveryKind.RECONCILE: "correct the cluster's semi-sync and read-only settings",
    RecoveryKind.DEGRADE: "let {failed} commit without a semi-sync replica",
    RecoveryKind.STOPPED_REPLICA: "start replication on {failed}",
    RecoveryKind.READ_ONLY_PRIMARY: "make {failed} writable again",
    RecoveryKind.RESTARTED_PRIMARY: "make {failed} writable again",
    RecoveryKind.REWIND: "roll back the unacknowledged transactions on {failed}",
    RecoveryKind.REJOIN: "make {failed} a replica of {successor}",
    RecoveryKind.REBUILD: "rebuild {failed} from a copy",
}
"""The effect of a recovery other than a failover. Each text follows "primacy would"."""


def explain_refusal(inputs: DecisionInput, action: Action, plan: Plan) -> Closed:
    """Return the blocker, with its reason and advice, for a procedure whose dry run was refused.

    The first matching case decides. The specific cases come first, such as a stopped replica that could be promoted by
    name, or a loss that the policy forbids. The last case is any other lack of a promotion candidate.
    """
    reason = why_refused(plan)
    if action.row is Row.FAILOVER_BY_SQL and action.target is not None:
        advice = split_brain.advise_refused_adoption(inputs, action.target)
        reason = (
            f"{action.target} seems to have been promoted by hand, and an operator must accept or undo that ({reason})"
        )
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, advice)
    if advice := _advise_promoting_stopped_replica(inputs, action, plan):
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, advice)
    if _why_loss_refused(plan):
        reason = (
            reason if action.is_reported else f"{action.finding.description}. No replica is promoted, because {reason}"
        )
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, _advise_refused_loss(inputs, action))
    if advice := _advise_only_standby_left(inputs, action, plan) or _advise_former_primaries_ahead(inputs, action):
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, advice)
    reopens = action.kind in (RecoveryKind.RESTARTED_PRIMARY, RecoveryKind.READ_ONLY_PRIMARY)
    if plan.refusal is PlanRefusal.NOT_ENABLED:
        advice = (
            dry_runs.advise_restoring_writes(inputs, action.server)
            if reopens
            else by_hand("enable this kind of recovery in the policy", "recover by hand")
        )
        return Closed(BlockerKind.POLICY, reason, advice)
    if action.kind is not None and action.kind.attaches:
        attach = rejoin.advise_rebuild if action.kind is RecoveryKind.REBUILD else rejoin.advise_rejoin_or_rebuild
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, attach(inputs, action.server))
    if plan.refusal is PlanRefusal.PRIMARY_NOT_UNIQUE:
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, split_brain.advise_other_writer(inputs, action))
    if reopens and (holders := evidence.find_members_ahead_of_primary(inputs)):
        names = ", ".join(str(holder.key) for holder in holders)
        reason = f"making {action.server} writable would lose transactions that are only on {names}"
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _advise_refused_reopening(inputs, holders))
    start = outage.advise_primary_restart(inputs, action.server) if plan.kind.counts_as_promotion else NO_ADVICE
    advice = _advise_failed_applier(inputs, plan) | start | _advise_no_candidate(action.server)
    if any(candidate.refusal is Refusal.MULTI_SOURCE for candidate in plan.candidates):
        advice |= dry_runs.advise_failover(inputs, action.server).when(
            "you accept that replication from its other sources may stop"
        )
    return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, advice)


def advise_failed_attempt(inputs: DecisionInput, action: Action, blocked: BlockedFinding) -> Advice:
    """Advise during the back-off after a failed recovery.

    For a failover, the advice depends on whether its fence failed, and on a dry run of the next attempt.
    """
    attempt = find_last_attempt(action.finding, inputs.gate_context(action.finding))
    if attempt is None or blocked.until_time is None or not attempt.kind.counts_as_promotion:
        return blocked.advice
    # The first option of `blocked.advice` is replaced in some cases below, and its alternatives are kept.
    fence, alternatives = attempt.last_step(StepKind.FENCE, attempt.failed), Advice(blocked.advice.options[1:])
    if fence is not None and fence.state is not StepState.DONE and inputs.cluster.policy.fence_required:
        unfenced = Advice.of(fence_by_hand(action.server), dry_runs.build_policy_request(inputs, fence_required=False))
        retry = WaitUntil("the next attempt", blocked.until_time)
        return (
            outage.advise_primary_restart(inputs, action.server)
            | unfenced.then(retry, *dry_runs.build_policy_restore_steps(inputs, "fence_required"))
            | alternatives
        )
    if not action.is_met_by(plan := inputs.plan(action)):
        return explain_refusal(inputs, action, plan).advice
    if (
        action.row is Row.FAILOVER_BY_SQL and attempt.requested_successor != action.target
    ):  # That attempt met a second writer.
        return (
            Advice.of(WaitUntil(f"the next attempt has accepted {action.target} as the primary", blocked.until_time))
            | alternatives
        )
    # The dry run may pass only because it assumes that a rescue succeeds.
    return _advise_former_primaries_ahead(inputs, action) | blocked.advice


def drop_refused_bypass(inputs: DecisionInput, action: Action, advice: Advice) -> Advice:
    """Return a closed gate's advice without the command that bypasses the gate, if that command would be refused.

    Opening the gate would not help such a failover either, so restarting the primary is then recommended first.
    """
    bypass = build_request(action.finding)
    if bypass is None or action.kind is None or inputs.dry_run(action.kind, action.server, action.target).successor:
        return advice

    def is_bypass(step: AdviceStep) -> bool:
        return isinstance(step, Request) and step.command == bypass.command

    start = outage.advise_primary_restart(inputs, action.server) if action.kind.counts_as_promotion else NO_ADVICE
    return start | Advice(tuple(option for option in advice.options if not any(map(is_bypass, option.steps))))


def advise_refused_dry_run(situation: Situation, plan: Plan) -> Advice:
    """Advise on a working primary whose failover would be refused."""
    if _has_only_standbys(plan):
        return by_hand("start or add a replica that is not part of a standby cluster")
    if not _why_loss_refused(plan):
        return _advise_no_candidate(situation.failed)
    if advice := advise_unlogged(situation.primary):
        return advice
    if situation.policy.awaits_default:
        return Advice.of(WaitUntil("the cluster is protected"))
    if situation.cluster.is_degraded:
        return by_hand("bring a replica back into service, and let it catch up")
    if may_return_writable(situation):
        return advise_read_only_start(situation.cluster, situation.primary)
    if advice := _advise_drifted_candidates(situation.cluster, plan):
        return advice
    if situation.policy.is_strict or situation.primary.semi_sync.source_enabled:
        if any(server.reading.has_failed for server in situation.servers):
            return by_hand("start the replicas that are down; primacy counts a replica a few seconds after its start")
        return by_hand(
            "wait a few seconds if a replica has just started; otherwise check that all replicas are monitored"
        )
    return by_hand("set the policy's durability to strict, or change loss_rule to allow data loss")


def _advise_drifted_candidates(cluster: Cluster, plan: Plan) -> Advice:
    """Advise repairing one replica, if drift is the reason why a failover could lose data."""
    refused = {candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.LOSS}
    drifted = [member for member in cluster.responding if handling_of(member.record.drift).hides_loss]
    drifted = [member for member in drifted if handling_of(member.record.drift).is_alarm]
    if not any(member.key in refused for member in drifted):
        return NO_ADVICE
    starts = [dry_runs.build_start_step(member) for member in cluster.others if member.state is State.SILENT]
    repair = next(filter(None, (advise_verification(cluster, member) for member in drifted)), NO_ADVICE)
    rebuild = Advice.of(ByHand(f"back up {drifted[0].key}, and rebuild it", cost=Cost.DATA))
    return (Advice.of(*starts) if starts else NO_ADVICE) | (repair or rebuild)


def why_refused(plan: Plan) -> str:
    """Return a short reason for a refused plan, without the details of each candidate."""
    if _has_only_standbys(plan):
        return "only a standby is left (a copy for disaster recovery), which is never promoted automatically"
    if {candidate.refusal for candidate in plan.candidates} == {Refusal.UNREACHABLE}:
        return f"no replica of {plan.failed} responds"
    return _why_loss_refused(plan) or plan.refusal_reason


def describe_planned_recovery(plan: Plan | None) -> str:
    """Return the planned recovery as a clause for the blocker of the mode `advise`."""
    if plan is None:
        return "primacy could not repair this in the mode `act` either"
    if plan.successor is None:
        return f"the mode `act` would not help at the moment: {plan.refusal_reason}"
    if plan.kind.counts_as_promotion:
        return f"in the mode `act`, primacy would promote {plan.successor}, and {_describe_possible_loss(plan.loss)}"
    action = _PLANNED_ACTIONS.get(plan.kind, "repair {failed}").format(failed=plan.failed, successor=plan.successor)
    return f"in the mode `act`, primacy would {action}"


def _describe_possible_loss(loss: Loss) -> str:
    if loss.state is LossState.PROVEN_NONE:
        return "lose nothing"
    if loss.state is LossState.BOUNDED and (count := loss.transaction_count):
        return f"may lose up to {count} transaction{'' if count == 1 else 's'}"
    return "may lose the last writes"


def _why_loss_refused(plan: Plan) -> str:
    return next((candidate.reason for candidate in plan.candidates if candidate.refusal is Refusal.LOSS), "")


def _has_only_standbys(plan: Plan) -> bool:
    return {candidate.refusal for candidate in plan.candidates} - {Refusal.UNREACHABLE} == {Refusal.STANDBY}


def _advise_refused_loss(inputs: DecisionInput, action: Action) -> Advice:
    """Advise how to avoid or accept the data loss that blocks a failover."""
    start = outage.advise_primary_restart(inputs, action.server)
    if acceptance := _build_loss_acceptance_steps(inputs, action.server):
        return start | Advice.of(*acceptance)
    recover = advised.recover(action.server).that(gives_up="the writes that no replica has")
    forced = (
        dry_runs.advise_recovery(inputs, action.finding, recover)
        if action.is_reported
        else dry_runs.advise_failover(inputs, action.server)
    )
    replicas = NO_ADVICE if action.row is Row.REINSTALLED_PRIMARY else by_hand("start its unreachable replicas")
    return start | replicas | forced


def _build_loss_acceptance_steps(inputs: DecisionInput, failed: InstanceKey, *promotion: Request) -> list[AdviceStep]:
    """Return the steps that relax the policy for one promotion and restore it; none if it already allows any loss.

    The default durability is not relaxed, because no command could restore it. The promotion accepts the loss instead.
    """
    policy, values, since = inputs.cluster.policy, dict[str, object](), inputs.cluster.degrade_time
    loss = (
        f"the writes since {moment(since)}, and any others that no replica has"
        if since
        else "the writes that no replica has"
    )
    if policy.has_default_durability:
        request = promotion[0] if promotion else advised.failover(failed).that("promotes a replica")
        gives_up = ", and ".join(filter(None, (loss, request.gives_up)))
        accepted = advised.accepting_loss(request).that(request.effect, gives_up=gives_up)
        if not policy.fence_required:
            return [accepted]
        waiver = dry_runs.build_policy_request(inputs, fence_required=False)  # `--accept-loss` waives no fence.
        return [fence_by_hand(failed), waiver, accepted, *dry_runs.build_policy_restore_steps(inputs, "fence_required")]
    if policy.is_strict:
        values["durability"] = Durability.ASYNC
    if policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
        values["loss_rule"] = LossRule.AVAILABILITY_FIRST
    if "loss_rule" in values and policy.fence_required:  # No policy may have both.
        values["fence_required"] = False
    if not values:
        return []
    check = [fence_by_hand(failed)] if "fence_required" in values else []
    lowering = dry_runs.build_policy_request(inputs, **values).that(gives_up=loss)
    if policy.is_strict and not check:  # Strict implies its loss rule, which must not be stored separately.
        values.pop("loss_rule", None)
    stored = dry_runs.find_stored_loss_limit(inputs, failed) if policy.is_strict else {}
    restoring = dry_runs.build_policy_restore_steps(inputs, *values, "max_lost_transactions", **stored)
    return [*check, lowering, *promotion, *restoring]


def _advise_promoting_stopped_replica(inputs: DecisionInput, action: Action, plan: Plan) -> Advice:
    """Advise promoting a stopped replica by name, because a failover never chooses it automatically.

    A replica whose promotion passes its dry run is preferred. A promotion that needs a relaxed loss rule is advised
    only if the failover itself is not refused for its loss, because that refusal has its own advice.
    """
    stopped = [candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.NOT_REPLICATING]
    if not (stopped and plan.kind.counts_as_promotion):
        return NO_ADVICE
    start, with_loss = outage.advise_primary_restart(inputs, action.server), NO_ADVICE
    others = _advise_refused_loss(inputs, action) if _why_loss_refused(plan) else NO_ADVICE
    for key in stopped:
        request = advised.failover_to(action.server, key)
        promotion = request.that(
            "applies its relay log, and promotes it", gives_up=f"the replication stop that an operator set on {key}"
        )
        requested = inputs.dry_run(RecoveryKind.FORCED_TAKEOVER, action.server, key)
        if requested.successor == key:
            return start | Advice.of(promotion) | others
        if _why_loss_refused(requested) and not (others or with_loss):
            acceptance = _build_loss_acceptance_steps(inputs, action.server, promotion)
            with_loss = start | (Advice.of(*acceptance) if acceptance else NO_ADVICE)
    return with_loss


def _advise_only_standby_left(inputs: DecisionInput, action: Action, plan: Plan) -> Advice:
    """Advise on a failover that is refused because only a standby is left.

    Only an operator knows whether the primary will return, so both choices are shown.
    """
    banned = {candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.STANDBY}
    successor = next((server for server in inputs.cluster.responding if server.key in banned), None)
    if successor is None or plan.refusal is not PlanRefusal.NO_PROMOTION_CANDIDATE:
        return NO_ADVICE
    returns = outage.advise_restarting_data_holder(inputs, action.server)
    if not (promotion := _advise_standby_promotion(inputs, action.server, successor)):
        return returns
    first, others = Advice(returns.options[:1]), Advice(returns.options[1:])
    return (
        first.when("the primary and its replicas can return soon")
        | promotion
        | others.when("only some of those servers can return")
    )


def _advise_standby_promotion(inputs: DecisionInput, failed: InstanceKey, successor: Member) -> Advice:
    standby, kind = successor.record.subcluster, RecoveryKind.FORCED_FAILOVER
    request = advised.failover(failed, standby).that("promotes the standby, and reports which transactions are lost")
    if inputs.dry_run(kind, failed, successor.key).successor is not None:
        return Advice.of(request)
    # `--accept-loss` neither waives a fence, nor lets commits complete without a replica. The policy decides those.
    needs_policy = inputs.cluster.policy.fence_required or _would_commits_wait(inputs, failed, successor.key)
    if not needs_policy and inputs.dry_run(kind, failed, successor.key, accept_loss=True).successor is not None:
        with_loss = advised.accepting_loss(advised.failover(failed, standby))
        return Advice.of(with_loss.that("promotes the standby", gives_up="the writes that it has not received"))
    acceptance = _build_loss_acceptance_steps(inputs, failed, request)
    return Advice.of(*acceptance) if acceptance else NO_ADVICE


def _would_commits_wait(inputs: DecisionInput, failed: InstanceKey, successor: InstanceKey) -> bool:
    """Return whether commits would hang on a promoted standby member, for lack of a semi-sync replica."""
    situation = inputs.situation(failed)
    cluster = situation.cluster.for_successor(successor, automatic=False)
    replica_set = ReplicaSet.of(replace(situation, cluster=cluster, kind=RecoveryKind.FORCED_FAILOVER, automatic=False))
    named = (replica for replica in replica_set.replicas if replica.key == successor)
    return any(predict_outcome(replica_set, replica).why_commits_wait for replica in named)


def _advise_former_primaries_ahead(inputs: DecisionInput, action: Action) -> Advice:
    """Advise on a failover if only a former primary has some of the failed primary's transactions."""
    primary, is_failover = inputs.cluster.primary, action.kind is not None and action.kind.counts_as_promotion
    holders = (
        evidence.find_former_primaries_ahead(inputs) if is_failover and primary and primary.key == action.server else []
    )
    return outage.explain_no_complete_replica(inputs, holders)[1] if holders else NO_ADVICE


def _advise_refused_reopening(inputs: DecisionInput, holders: Sequence[Member]) -> Advice:
    """Advise choosing between a read-only primary and `holders`, the members that are ahead of it."""
    best = split_brain.sort_by_completeness(holders)[0]
    names = ", ".join(str(holder.key) for holder in holders)
    promotion = dry_runs.advise_failover(inputs, inputs.primary.key) or dry_runs.advise_adoption(inputs, best)
    stop = ByHand(
        f"back up and stop {names}, which gives up the writes that {inputs.primary.key} lacks", cost=Cost.DATA
    )
    return promotion | Advice.of(stop)


def _advise_failed_applier(inputs: DecisionInput, plan: Plan) -> Advice:
    """Advise repairing a replica whose applier has stopped with an error, so that it can be promoted."""
    failed = (candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.APPLIER_FAILED)
    for replica in filter(None, map(inputs.cluster.snapshot.at, failed)):
        for channel in replica.channels:
            may_start = channel.sql_errno and not why_not_start(channel, replica, inputs)
            if may_start and (start := dry_runs.advise_channel_start(channel.name, replica, inputs)):
                return by_hand(stopped_thread_remedy(replica.key, channel)).then(*start.steps)
    return NO_ADVICE


def _advise_no_candidate(primary: InstanceKey) -> Advice:
    return by_hand(
        "repair or add a replica, or change the policy; "
        f"`primacy failover {primary} --if-failed --plan` shows why each replica is refused"
    )
