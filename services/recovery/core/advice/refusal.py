"""Advice for a recovery that its dry run refuses, or whose last attempt has failed. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core.advice import dry_runs, outage, rejoin, split_brain
from services.recovery.core.advice.divergence import end_of_drift
from services.recovery.core.advice.replica import why_not_start
from services.recovery.core.candidates.outcome import ReplicaSet, outcome
from services.recovery.core.cluster.classify import State
from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.situation import Situation
from services.recovery.core.decision import evidence
from services.recovery.core.decision.decision import Action, DecisionInput, Row
from services.recovery.core.decision.earlier_recoveries import last_attempt
from services.recovery.core.decision.gates import request_for
from services.recovery.core.decision.registry_gates import Closed
from services.recovery.core.model import advised
from services.recovery.core.model.finding import BlockedFinding, BlockerKind
from services.recovery.core.model.plan import Plan, PlanRefusal, Refusal
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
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
from services.shared.advice.replication import stopped_thread_remedy
from services.shared.registry.items import moment
from services.shared.registry.policy import Durability, LossRule
from services.shared.topology.drift import handling_of
from services.shared.topology.key import InstanceKey


def of_refusal(known: DecisionInput, action: Action, plan: Plan) -> Closed:
    """Return the blocker of a procedure whose dry run is a refusal."""
    reason = why_refused(plan)
    if action.row is Row.FAILOVER_BY_SQL and action.target is not None:
        advice = split_brain.of_refused_adoption(known, action.target)
        return Closed(BlockerKind.NOT_ACTIONABLE, f"{action.target} cannot become the primary ({reason})", advice)
    if advice := _of_stopped_replica(known, action, plan):
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, advice)
    if _why_loss_refused(plan):
        reason = reason if action.is_reported else f"{action.finding.description}, but {reason}"
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, _of_loss(known, action))
    if advice := _of_standby(known, action, plan) or _of_replaced_primaries(known, action):
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, advice)
    reopens = action.kind in (RecoveryKind.RESTARTED_PRIMARY, RecoveryKind.READ_ONLY_PRIMARY)
    if plan.refusal is PlanRefusal.NOT_ENABLED:
        advice = (
            dry_runs.writes(known, action.server) if reopens else by_hand("enable it in the policy", "recover by hand")
        )
        return Closed(BlockerKind.POLICY, reason, advice)
    if action.kind is not None and action.kind.attaches:
        attach = rejoin.rebuild if action.kind is RecoveryKind.REBUILD else rejoin.attachment
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, attach(known, action.server))
    if plan.refusal is PlanRefusal.PRIMARY_NOT_UNIQUE:
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, split_brain.of_other_writer(known, action))
    if reopens and (holders := evidence.ahead_of_primary(known)):
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _of_refused_reopening(known, holders))
    start = outage.revival(known, action.server) if plan.kind.counts_as_promotion else NO_ADVICE
    advice = _of_failed_applier(known, plan) | start | _of_no_candidate(action.server)
    if any(candidate.refusal is Refusal.MULTI_SOURCE for candidate in plan.candidates):
        advice |= dry_runs.failover(known, action.server).when("its replication from other sources may stop")
    return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, advice)


def of_failed_attempt(known: DecisionInput, action: Action, blocked: BlockedFinding) -> Advice:
    """Return the advice during a back-off; for a failover, by its failed fence or by a dry run of its next attempt."""
    attempt = last_attempt(action.finding, known.gate_context(action.finding))
    if attempt is None or blocked.until_time is None or not attempt.kind.counts_as_promotion:
        return blocked.advice
    fence, alternatives = attempt.last_step(StepKind.FENCE, attempt.failed), Advice(blocked.advice.options[1:])
    if fence is not None and fence.state is not StepState.DONE and known.cluster.policy.fence_required:
        unfenced = Advice.of(fence_by_hand(action.server), dry_runs.policy_change(known, fence_required=False))
        retry = WaitUntil("the next attempt", blocked.until_time)
        return (
            outage.revival(known, action.server)
            | unfenced.then(retry, *dry_runs.restoring(known, "fence_required"))
            | alternatives
        )
    if not action.is_met_by(plan := known.plan(action)):
        return of_refusal(known, action, plan).advice
    if (
        action.row is Row.FAILOVER_BY_SQL and attempt.requested_successor != action.target
    ):  # That attempt met a second writer.
        return Advice.of(WaitUntil(f"the next attempt has adopted {action.target}", blocked.until_time)) | alternatives
    return _of_replaced_primaries(known, action) | blocked.advice  # The dry run assumes that a rescue succeeds.


def without_refused_bypass(known: DecisionInput, action: Action, advice: Advice) -> Advice:
    """Return the advice of a closed gate, without the request that bypasses it if its dry run is refused.

    Opening the gate does not help a failover that would be refused, so the return of its primary then comes first.
    """
    bypass = request_for(action.finding)
    if bypass is None or action.kind is None or known.dry_run(action.kind, action.server, action.target).successor:
        return advice

    def is_bypass(step: AdviceStep) -> bool:
        return isinstance(step, Request) and step.command == bypass.command

    start = outage.revival(known, action.server) if action.kind.counts_as_promotion else NO_ADVICE
    return start | Advice(tuple(option for option in advice.options if not any(map(is_bypass, option.steps))))


def of_dry_run(situation: Situation, plan: Plan) -> Advice:
    """Return the advice for a failover that would be refused, while the primary still works."""
    if _has_only_standbys(plan):
        return by_hand("start or add a replica outside the standby")
    if not _why_loss_refused(plan):
        return _of_no_candidate(situation.failed)
    if situation.cluster.is_degraded:
        return by_hand("bring a replica back into service, and let it catch up")
    if advice := _of_drift_everywhere(situation.cluster, plan):
        return advice
    if situation.policy.is_strict or situation.primary.semi_sync.source_enabled:
        if any(server.reading.has_failed for server in situation.servers):
            return by_hand("start the replicas that are down; one that has just started counts after a few seconds")
        return by_hand("wait a few seconds if a replica has just started; otherwise check that all are monitored")
    return by_hand("set the durability to strict, or relax loss_rule")


def _of_drift_everywhere(cluster: Cluster, plan: Plan) -> Advice:
    """Return how one replica becomes a candidate again, if drift is the reason for a refused loss; else none."""
    refused = {candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.LOSS}
    drifted = [member for member in cluster.responding if handling_of(member.record.drift).hides_loss]
    drifted = [member for member in drifted if handling_of(member.record.drift).is_alarm]
    if not any(member.key in refused for member in drifted):
        return NO_ADVICE
    starts = [dry_runs.start_with_data(member) for member in cluster.others if member.state is State.SILENT]
    repair = next(filter(None, (end_of_drift(cluster, member) for member in drifted)), NO_ADVICE)
    rebuild = Advice.of(ByHand(f"back up {drifted[0].key}, and rebuild it", cost=Cost.DATA))
    return (Advice.of(*starts) if starts else NO_ADVICE) | (repair or rebuild)


def why_refused(plan: Plan) -> str:
    """Return the cause of a refusal for a blocker or a condition, which has its own advice and names no candidate."""
    if _has_only_standbys(plan):
        return "only a standby is left, and a standby is never promoted automatically"
    if {candidate.refusal for candidate in plan.candidates} == {Refusal.UNREACHABLE}:
        return f"no replica of {plan.failed} responds"
    return _why_loss_refused(plan) or plan.refusal_reason


def planned(plan: Plan | None) -> str:
    """Return what the mode `advise` adds to a blocker; None: no recovery exists."""
    if plan is None:
        return "and no recovery exists for it"
    if plan.successor is None:
        return f"the recovery is also impossible at the moment: {plan.refusal_reason}"
    return f"planned: {plan.kind.value} to {plan.successor}, loss {plan.loss.state.value}"


def _why_loss_refused(plan: Plan) -> str:
    return next((candidate.reason for candidate in plan.candidates if candidate.refusal is Refusal.LOSS), "")


def _has_only_standbys(plan: Plan) -> bool:
    return {candidate.refusal for candidate in plan.candidates} - {Refusal.UNREACHABLE} == {Refusal.STANDBY}


def _of_loss(known: DecisionInput, action: Action) -> Advice:
    """Return how an operator avoids or accepts the loss for which a failover is refused."""
    start = outage.revival(known, action.server)
    if acceptance := _acceptance_of_loss(known, action.server):
        return start | Advice.of(*acceptance)
    recover = advised.recover(action.server).that(gives_up="the writes that no replica has")
    forced = (
        dry_runs.recovery(known, action.finding, recover)
        if action.is_reported
        else dry_runs.failover(known, action.server)
    )
    replicas = NO_ADVICE if action.row is Row.REINSTALLED_PRIMARY else by_hand("start its unreachable replicas")
    return start | replicas | forced


def _acceptance_of_loss(known: DecisionInput, failed: InstanceKey, *promotion: AdviceStep) -> list[AdviceStep]:
    """Return the steps that allow any loss for one promotion; none if the policy does already."""
    policy, values = known.cluster.policy, dict[str, object]()
    if policy.is_strict:
        values["durability"] = Durability.ASYNC
    if policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
        values["loss_rule"] = LossRule.AVAILABILITY_FIRST
    if "loss_rule" in values and policy.fence_required:  # No policy may have both.
        values["fence_required"] = False
    if not values:
        return []
    check = [fence_by_hand(failed)] if "fence_required" in values else []
    since = known.cluster.degrade_time
    loss = (
        f"the writes since {moment(since)}, and any others that no replica has"
        if since
        else "the writes that no replica has"
    )
    lowering = dry_runs.policy_change(known, **values).that(gives_up=loss)
    if policy.is_strict and not check:  # It implies its loss rule, which would otherwise outlast it.
        values.pop("loss_rule", None)
    return [*check, lowering, *promotion, *dry_runs.restoring(known, *values, "max_lost_transactions")]


def _of_stopped_replica(known: DecisionInput, action: Action, plan: Plan) -> Advice:
    """Return the advice for a refused failover in which an operator could name a stopped replica; else none."""
    stopped = [candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.NOT_REPLICATING]
    if not (stopped and plan.kind.counts_as_promotion):
        return NO_ADVICE
    start, with_loss = outage.revival(known, action.server), NO_ADVICE
    others = _of_loss(known, action) if _why_loss_refused(plan) else NO_ADVICE
    for key in stopped:
        request = advised.failover_to(action.server, key)
        promotion = request.that(
            "applies its relay log, and promotes it", gives_up=f"the operator's stop of replication on {key}"
        )
        requested = known.dry_run(RecoveryKind.FORCED_TAKEOVER, action.server, key)
        if requested.successor == key:
            return start | Advice.of(promotion) | others
        if _why_loss_refused(requested) and not (others or with_loss):
            acceptance = _acceptance_of_loss(known, action.server, promotion)
            with_loss = start | (Advice.of(*acceptance) if acceptance else NO_ADVICE)
    return with_loss


def _of_standby(known: DecisionInput, action: Action, plan: Plan) -> Advice:
    """Return the advice for a failover for which only a standby is left; none for any other refusal.

    Only an operator knows whether the primary will return, so its return has a condition, and both choices are shown.
    """
    banned = {candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.STANDBY}
    successor = next((server for server in known.cluster.responding if server.key in banned), None)
    if successor is None or plan.refusal is not PlanRefusal.NO_PROMOTION_CANDIDATE:
        return NO_ADVICE
    returns = outage.return_of_data(known, action.server)
    if not (promotion := _promotion_of_standby(known, action.server, successor)):
        return returns
    first, others = Advice(returns.options[:1]), Advice(returns.options[1:])
    return first.when("its servers can return soon") | promotion | others.when("only some of them can return")


def _promotion_of_standby(known: DecisionInput, failed: InstanceKey, successor: Member) -> Advice:
    standby, kind = successor.record.subcluster, RecoveryKind.FORCED_FAILOVER
    request = advised.failover(failed, standby).that("promotes the standby, and states the loss")
    if known.dry_run(kind, failed, successor.key).successor is not None:
        return Advice.of(request)
    # `--accept-loss` neither waives a fence, nor lets commits complete without a replica. The policy decides those.
    needs_policy = known.cluster.policy.fence_required or _would_commits_wait(known, failed, successor.key)
    if not needs_policy and known.dry_run(kind, failed, successor.key, accept_loss=True).successor is not None:
        with_loss = advised.failover_with_loss(failed, standby)
        return Advice.of(with_loss.that("promotes the standby", gives_up="the writes that it has not received"))
    acceptance = _acceptance_of_loss(known, failed, request)
    return Advice.of(*acceptance) if acceptance else NO_ADVICE


def _would_commits_wait(known: DecisionInput, failed: InstanceKey, successor: InstanceKey) -> bool:
    """Return whether a member of a standby would have no semi-sync replica after its promotion, and would need one."""
    situation = known.situation(failed)
    cluster = situation.cluster.for_successor(successor, automatic=False)
    replica_set = ReplicaSet.of(replace(situation, cluster=cluster, kind=RecoveryKind.FORCED_FAILOVER, automatic=False))
    named = (replica for replica in replica_set.replicas if replica.key == successor)
    return any(outcome(replica_set, replica).why_commits_wait for replica in named)


def _of_replaced_primaries(known: DecisionInput, action: Action) -> Advice:
    """Return how to keep what only a replaced primary has of a failed one; nothing if there is no such server."""
    primary, is_failover = known.cluster.primary, action.kind is not None and action.kind.counts_as_promotion
    holders = evidence.ahead_of_replicas(known) if is_failover and primary and primary.key == action.server else []
    return outage.of_missing_replica(known, holders)[1] if holders else NO_ADVICE


def _of_refused_reopening(known: DecisionInput, holders: Sequence[Member]) -> Advice:
    """Return the choice between a read-only primary and the members that have what it lacks."""
    best = split_brain.most_complete(holders)[0]
    names = ", ".join(str(holder.key) for holder in holders)
    promotion = dry_runs.failover(known, known.primary.key) or dry_runs.adoption(known, best)
    stop = ByHand(f"back up and stop {names}, which gives up the writes that {known.primary.key} lacks", cost=Cost.DATA)
    return promotion | Advice.of(stop)


def _of_failed_applier(known: DecisionInput, plan: Plan) -> Advice:
    """Return how a replica whose applier has stopped with an error becomes a candidate; nothing if there is none."""
    failed = (candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.APPLIER_FAILED)
    for replica in filter(None, map(known.cluster.snapshot.at, failed)):
        for channel in replica.channels:
            may_start = channel.sql_errno and not why_not_start(channel, replica, known)
            if may_start and (start := dry_runs.start_channel(channel.name, replica, known)):
                return by_hand(stopped_thread_remedy(replica.key, channel)).then(*start.steps)
    return NO_ADVICE


def _of_no_candidate(primary: InstanceKey) -> Advice:
    return by_hand(
        f"repair or add a replica, or change the policy;"
        f" `primacy failover {primary} --if-failed --plan` shows each replica"
    )
