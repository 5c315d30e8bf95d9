"""Plans a failover: which replica is promoted, what may be lost, or why none may be promoted. Pure.

`candidates/choice.py` ranks the replicas, and `safety/` estimates and judges the loss. A dry run and a real failover
use the same planner. A real failover calls it after the replicas are frozen.
"""

from collections.abc import Sequence
from copy import replace

from services.recovery.core.model.cluster.situation import (
    Situation,
    find_dead_intermediates,
    find_descendants,
    instance_of,
)
from services.recovery.core.model.plan import (
    CandidateVerdict,
    Plan,
    PlanRefusal,
    PromotionCandidate,
    Refusal,
)
from services.recovery.core.model.servers.positions import (
    find_own_transactions,
    has_applied_relay_log,
)
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.choice import Choice, choose_candidate, explain_choice
from services.recovery.core.procedures.candidates.eligibility import why_banned
from services.recovery.core.procedures.candidates.outcome import (
    Outcome,
    ReplicaSet,
    predict_outcome,
)
from services.recovery.core.procedures.candidates.refusals import RefusedPlan, refuse_plan, why_no_target
from services.recovery.core.safety.loss import as_former_replica, estimate_loss
from services.recovery.core.safety.loss_rule import check_failover_loss
from services.recovery.core.safety.no_avoidable_loss import find_abandoned
from services.shared.mysql.extra_transactions import Has
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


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
    writers = [
        server
        for server in situation.servers
        if server.key not in co_primaries and _is_promoted_by_hand(server, situation)
    ]
    if len(writers) != 1 or situation.target not in (None, writers[0].key):
        return None
    (writer,) = writers
    if refusal := _why_not_adopted(situation, writer):
        return refuse_plan(situation, (), PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, refusal)
    writer = as_former_replica(writer, primary.key)
    situation = replace(situation.with_readings([writer]), passed_over=frozenset({writer.key}))
    choice = choose_successor(situation)
    adopted_outcome = predict_outcome(choice.replica_set, writer)
    for replica in choice.replica_set.reachable:
        if replica.key in adopted_outcome.lost:
            reason = f"{replica.key} could not follow {writer.key}: {adopted_outcome.lost[replica.key]}"
            return refuse_plan(situation, (), PlanRefusal.SIBLINGS_NOT_RELOCATED, reason)
    reason = "it was promoted by an operator, and lacks no transaction of a reachable server"
    return _plan_promotion_of(situation, choice, adopted_outcome, reason)


def _is_promoted_by_hand(server: Instance, situation: Situation) -> bool:
    """Return whether a server is writable, has no source but the failed primary, and shows a sign of a promotion."""
    if not server.writable or server.key in (situation.failed, *situation.excluded):
        return False
    if server.key in situation.cluster.replaced and server.key != situation.target:
        return False
    if server.sources not in ((), (situation.failed,)):
        return False
    if server.key == situation.claimed or situation.acts_as_primary(server):
        return True
    return isinstance(find_own_transactions(server, situation.primary), Has)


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
    successor = chosen.candidate
    situation = replace(situation, cluster=situation.cluster.with_drift(successor, chosen.drift))
    loss = estimate_loss(situation, successor, chosen.gtids)
    candidates = explain_choice(choice, chosen, why_chosen)
    veto = choice.refusals.get(successor.key)
    if veto is None or not veto[0].is_by_policy:  # A limit of the policy on the candidate is reported first.
        veto = check_failover_loss(situation, successor, loss)
    if veto is not None:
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
