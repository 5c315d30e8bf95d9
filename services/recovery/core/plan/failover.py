"""Plans a failover: the promoted server, the new sources and the possible loss. Pure.

`candidates/choice.py` chooses the replica, and `safety/loss.py` computes what may be lost. A dry run and a real
failover use the same planner; a real failover calls it with readings made after the replicas were frozen.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core.candidates.choice import Choice, choose, explain, ranked
from services.recovery.core.candidates.eligibility import Veto, loss_veto, why_banned
from services.recovery.core.candidates.outcome import Outcome, ReplicaSet, outcome
from services.recovery.core.model.plan import (
    CandidateVerdict,
    Loss,
    LossState,
    Plan,
    PlanRefusal,
    PromotionCandidate,
    Refusal,
)
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.positions import Held, applied_all, by_position, has_own_transactions
from services.recovery.core.safety.loss import expected_loss, has_every_copy, is_unacknowledged
from services.recovery.core.safety.no_avoidable_loss import abandoned, why_wait_for_replicas
from services.recovery.core.situation import Situation, dead_between, descendants_below, is_absent
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_WITHOUT_PROMOTION = Loss(LossState.UNKNOWN, "", "no replica may be promoted")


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
    cluster = ReplicaSet.of(situation)
    if situation.kind is RecoveryKind.DEAD_CO_PRIMARY:  # The other one is a primary already, wherever it is.
        anywhere = replace(cluster.policy, prevent_cross_data_center=False, prevent_cross_region=False)
        cluster = replace(cluster, policy=replace(anywhere, fail_promotion_on_lag=None), indirect=())
    return choose(cluster, situation.excluded, is_requested=situation.is_forced)


def plan_adoption(situation: Situation) -> Plan | None:
    """Plan to keep a replica as the primary that an operator has promoted; None: there is none, or that is not safe.

    It is safe if that server has every transaction of the reachable members, and they all can replicate from it.
    """
    primary = situation.primary
    writers = [
        server
        for server in situation.cluster
        if server.writable and server.key not in (primary.key, *primary.sources, *situation.excluded)
        if server.key not in (situation.former_primaries or ()) or server.key == situation.target
        if server.sources in ((), (primary.key,))
        and (situation.acts_as_primary(server) or has_own_transactions(server, primary))
    ]
    if len(writers) != 1 or situation.target not in (None, writers[0].key):
        return None
    (writer,) = writers
    if any(by_position(replica, primary.key) for replica in situation.direct_replicas):
        return None  # The place in its binary log at which it was promoted is not known.
    if abandoned(situation, writer) or not applied_all(writer, primary.key) or situation.policy.banned(writer):
        return None
    # It is compared as the replica that it was. On MariaDB, its own writes would count as those of the primary.
    replicated = writer.mariadb_gtid_state.replica_position if writer.mariadb_gtid_state else ""
    channels = writer.channels_in_use or (ReplicationChannel(primary.key, gtid_positioning=True),)
    writer = replace(
        writer, channels=channels, channels_left_over=False, executed_gtid_set=replicated or writer.executed_gtid_set
    )
    snapshot = situation.snapshot.with_instances([writer])
    situation = replace(situation, snapshot=snapshot, passed_over=frozenset({writer.key}))
    choice = choose_successor(situation)
    adopted = outcome(choice.cluster, writer)
    if any(replica.key in adopted.lost for replica in choice.cluster.reachable):
        return None
    reason = "it was promoted by an operator, and lacks no transaction of a reachable server"
    plan = _promotion(situation, choice, adopted, reason)
    return None if plan.chosen is None else plan


def _to_target(situation: Situation, choice: Choice, best: Outcome, target: InstanceKey) -> Plan:
    """Plan the promotion of the requested replica; if it cannot be promoted, another one is."""
    named = next((replica for replica in situation.replicas if replica.key == target), None)
    if named is None:
        reason = f"{target} does not replicate from {situation.failed}"
        return refused(situation, explain(choice, best), PlanRefusal.TARGET_NOT_DIRECT_REPLICA, reason)
    if banned := why_banned(named, situation.policy):
        reason = f"{target} is never promoted: {banned[1]}"
        return refused(situation, explain(choice, best), PlanRefusal.TARGET_BANNED, reason)
    wanted = outcome(choice.cluster, named)
    obstacle = _why_not_instead(choice, wanted, best)
    if not obstacle:
        return _promotion(situation, choice, wanted, "it was named")
    plan = _promotion(situation, choice, best)
    if plan.chosen is None:
        return plan
    reason = f"{target} cannot be promoted: {obstacle}; {plan.chosen} is promoted instead"
    return replace(plan, refusal=PlanRefusal.TARGET_NOT_PROMOTABLE, refusal_reason=reason)


def _why_not_instead(choice: Choice, wanted: Outcome, best: Outcome) -> str:
    """Return why a certain replica cannot take the place of the best one; empty if it can. A veto is judged later."""
    key = wanted.candidate.key
    if key == best.candidate.key:
        return ""
    if (refusal := choice.refusals.get(key)) and not refusal[0].is_veto:
        return refusal[1]
    if wanted.behind > best.behind:
        has_tried = key in choice.cluster.without_donor
        return "it did not catch up" if has_tried else f"it cannot get all transactions of {best.candidate.key}"
    if wanted.donor is not None and wanted.donor.key in wanted.lost and wanted.donor.key not in best.lost:
        return f"{wanted.donor.key} would be lost: {wanted.lost[wanted.donor.key]}"
    return ""


def _promotion(situation: Situation, choice: Choice, chosen: Outcome, why_chosen: str = "") -> Plan:
    """Return the plan that promotes a candidate, unless a veto forbids it."""
    cluster, successor = choice.cluster, chosen.candidate
    own = cluster.holdings.get(successor.key, Held(None, None))
    holdings = {**cluster.holdings, successor.key: Held(chosen.has, own.errant, own.foreign)}
    loss = expected_loss(situation, successor, holdings if cluster.by_gtid else None)
    listed = explain(choice, chosen, why_chosen)
    refusal = choice.refusals.get(successor.key)
    if forbidden := refusal if refusal and refusal[0].is_veto else _loss_veto(situation, successor, loss):
        vetoed = replace(listed[0], verdict=CandidateVerdict.REFUSED, refusal=forbidden[0], reason=forbidden[1])
        reason = f"{successor.key} would be promoted, but {forbidden[1]}"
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


def _loss_veto(situation: Situation, successor: Instance, loss: Loss) -> Veto | None:
    if wait := why_wait_for_replicas(situation, successor, loss):
        return Refusal.LOSS, wait
    if situation.policy.is_strict and (is_unacknowledged(loss) or has_every_copy(situation, successor, loss)):
        return None
    if situation.is_forced and is_absent(situation.primary) and has_every_copy(situation, successor, loss):
        return None  # An operator has declared that its data will not return.
    return loss_veto(loss, situation.policy)


def refused(situation: Situation, candidates: Sequence[PromotionCandidate], refusal: PlanRefusal, reason: str) -> Plan:
    none_chosen = [
        replace(candidate, verdict=CandidateVerdict.ELIGIBLE)
        if candidate.verdict is CandidateVerdict.CHOSEN
        else candidate
        for candidate in candidates
    ]
    return situation.plan(
        None, (), _WITHOUT_PROMOTION, candidates=ranked(none_chosen), refusal=refusal, refusal_reason=reason
    )


def _no_candidate(situation: Situation, choice: Choice) -> Plan:
    """Return a plan without steps because no replica may be promoted, with the reason for each."""
    candidates = explain(choice, None)
    for candidate in candidates:
        if candidate.refusal is not None and candidate.refusal.is_veto:
            reason = f"{candidate.instance} would be promoted, but {candidate.reason}"
            return refused(situation, candidates, PlanRefusal.VETO, reason)
    reasons = (
        "; ".join(f"{candidate.instance}: {candidate.reason}" for candidate in candidates) or "it has no known replica"
    )
    hints = _hint_at_refused(situation, candidates) + _hint_at_descendants(situation)
    reason = f"no replica may be promoted ({reasons}){hints}"
    return refused(situation, candidates, PlanRefusal.NO_PROMOTION_CANDIDATE, reason)


def _hint_at_refused(situation: Situation, candidates: Sequence[PromotionCandidate]) -> str:
    """Return the replicas that only an operator may have promoted, as an addition to a reason; empty = none."""
    left = ", ".join(str(candidate.instance) for candidate in candidates if candidate.refusal is Refusal.MULTI_SOURCE)
    if not left or situation.is_forced:
        return ""
    return f"; `primacy failover` promotes {left} anyway; its replication from other sources then stops"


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
        " replicas, `primacy failover` promotes one of them"
    )


def other_of_pair(situation: Situation) -> Instance | None:
    pair = [replica for replica in situation.replicas if replica.key in situation.primary.sources]
    return pair[0] if pair else None


def plan_co_primary(situation: Situation) -> Plan:
    """Plan the promotion of the other co-primary; of the best replica if it is dead, or policy allows that."""
    other, choice = other_of_pair(situation), choose_successor(situation)
    if other is None:
        reason = f"{situation.failed} is not known to be one of two co-primaries"
        return refused(situation, explain(choice, choice.best), PlanRefusal.PRIMARY_NOT_FOUND, reason)
    if choice.best is None:
        return _no_candidate(situation, choice)
    if other.reading.has_failed or other.key in situation.excluded:  # The rules for a single primary apply.
        return replace(plan_failover(replace(situation, kind=RecoveryKind.DEAD_PRIMARY)), kind=situation.kind)
    # A writable co-primary must not remain beside a new primary; unknown counts as writable.
    if not situation.policy.co_primary_must_promote_other and other.read_only is True:
        return _promotion(situation, choice, choice.best)
    wanted = outcome(choice.cluster, other)
    if obstacle := _why_not_instead(choice, wanted, choice.best):
        reason = f"{other.key}, the other primary, must be promoted and cannot be: {obstacle}"
        return refused(situation, explain(choice, choice.best), PlanRefusal.OTHER_CO_PRIMARY_NOT_PROMOTED, reason)
    return _promotion(situation, choice, wanted, "it is the other primary")
