"""Plans a failover: the promoted server, the new sources and the possible loss. Pure.

The replica is chosen in two stages: `ranking.py` ranks the direct replicas, and `promotion_choice.py` may prefer
another one to the first. `safety/loss.py` computes what may be lost.

A dry run and a real failover use the same planner; a real failover calls it with readings made after the replicas were
frozen. Orchestrator promotes in two steps: first the most advanced replica, then a preferred one in its place. Here the
preferred replica catches up from the first and is promoted directly: the same result with one promotion.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core.candidates.promotion_choice import (
    PromotionChoice,
    ReplacementCandidate,
    Search,
    Veto,
    applier_veto,
    find_replacement,
    is_ideal,
    loss_veto,
    own_veto,
    promotion_choice,
    veto,
    with_donor,
)
from services.recovery.core.candidates.ranking import IF_WANTED, Choice, choose_candidate, ranked, why_banned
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
from services.recovery.core.positions import applied_all, by_position, has_own_transactions
from services.recovery.core.safety.loss import expected_loss, has_every_copy
from services.recovery.core.safety.no_avoidable_loss import abandoned, donation, why_wait_for_replicas
from services.recovery.core.situation import Situation, dead_between, descendants_below, instance_of, read_from
from services.shared.registry.policy import LossRule
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_WITHOUT_PROMOTION = Loss(LossState.UNKNOWN, "", "no replica may be promoted")


def plan_failover(situation: Situation) -> Plan:
    """Plan a failover of a primary, as if it were dead now.

    Candidates are its direct replicas and the replicas of the most advanced one; all other servers keep their source.
    """
    choice = _choice(situation)
    if choice.chosen is None:
        return no_candidate(situation, choice.candidates)
    search = _search(situation, choice, choice.chosen)
    if situation.target is not None:
        return _to_target(situation, search, situation.target)
    plan = _best(situation, search)
    return _despite_veto(situation, search, plan) if plan.refusal is PlanRefusal.VETO else plan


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
    situation = replace(situation, snapshot=situation.snapshot.with_instances([writer]))
    choice = _choice(situation).instead(writer, {})
    if any(replica.key in choice.lost and replica.reading.last_check_valid for replica in situation.replicas):
        return None
    sources = {follower.key: writer.key for follower in choice.followers}
    plan = promotion(
        situation,
        PromotionChoice(
            writer,
            writer,
            choice,
            sources,
            choice.lost,
            "was promoted by an operator, and lacks no transaction of a reachable server",
        ),
    )
    return None if plan.chosen is None else plan


def _best(situation: Situation, search: Search) -> Plan:
    replacement = None if is_ideal(search) else find_replacement(search)
    return promotion(situation, promotion_choice(search, replacement))


def _choice(situation: Situation) -> Choice:
    wanted = situation.is_forced
    return choose_candidate(
        situation.primary,
        situation.replicas,
        situation.policy,
        situation.stuck,
        excluded=situation.excluded,
        wanted=wanted,
    )


def _search(situation: Situation, choice: Choice, chosen: Instance) -> Search:
    below = situation.snapshot.direct_replicas(chosen.key)
    left_out = {*situation.passed_over, *situation.excluded, situation.failed, chosen.key}
    members = {replica.key: replica for replica in (*below, *situation.replicas)}
    searched = tuple(members[key] for key in sorted(members) if key not in left_out)
    known = situation.failed in situation.snapshot.instances
    return Search(situation.primary, known, choice, searched, situation.policy, situation.passed_over)


def _despite_veto(situation: Situation, search: Search, vetoed: Plan) -> Plan:
    """Return the plan with a candidate that has no veto of its own; if there is none, the vetoed plan.

    Orchestrator promotes no server if the best one is vetoed, although another one may be as good.
    """
    choice, primary = search.choice, situation.primary
    vetoes = {
        replica.key: forbidden
        for replica in (*choice.ordered, *search.members)
        if (forbidden := own_veto(replica, primary, read_from(replica, situation.failed), situation.policy)) is not None
    }
    refusals = {**vetoes, **choice.refusals}
    allowed = next((replica for replica in choice.ordered if replica.key not in refusals), None)
    if allowed is None:
        return replace(vetoed, candidates=choice.instead(None, {**choice.refusals, **vetoes}).candidates)
    among = _search(situation, choice.instead(allowed, refusals), allowed)
    able = tuple(member for member in among.members if member.key not in vetoes)
    plan = _best(situation, replace(among, members=able))
    return vetoed if plan.chosen is None else plan


def _to_target(situation: Situation, search: Search, target: InstanceKey) -> Plan:
    """Plan the promotion of the requested replica; if it cannot be promoted, another one is."""
    named = next((replica for replica in situation.replicas if replica.key == target), None)
    listed = search.choice.candidates
    if named is None:
        reason = f"{target} does not replicate from {situation.failed}"
        return refused(situation, listed, PlanRefusal.TARGET_NOT_DIRECT_REPLICA, reason)
    banned = why_banned(named, situation.policy)
    if banned is not None:
        return refused(situation, listed, PlanRefusal.TARGET_BANNED, f"{target} is never promoted: {banned[1]}")
    if target == search.first.key:
        return promotion(situation, promotion_choice(search, None))
    obstacle = "it did not catch up" if target in situation.passed_over else search.why_not(named)
    if not obstacle:
        return promotion(situation, promotion_choice(search, ReplacementCandidate(named, "was named")))
    plan = promotion(situation, promotion_choice(search, None))
    if plan.chosen is None:
        return plan
    reason = f"{target} cannot be promoted: {obstacle}; {plan.chosen} is promoted instead"
    return replace(plan, refusal=PlanRefusal.TARGET_NOT_PROMOTABLE, refusal_reason=reason)


def promotion(situation: Situation, promotion_choice: PromotionChoice) -> Plan:
    """Return the plan that promotes the chosen candidate, unless a veto forbids it."""
    promotion_choice = _with_best_donor(situation, promotion_choice)
    field = promotion_choice.choice.field
    loss = expected_loss(situation, promotion_choice.successor, field.holdings if field.by_gtid else None)
    read_from = promotion_choice.read_from(situation.failed)
    forbidden = _veto(situation, promotion_choice.successor, read_from, loss)
    listed = _candidates(promotion_choice, forbidden)
    if forbidden is not None:
        reason = f"{promotion_choice.successor.key} would be promoted, but {forbidden[1]}"
        return refused(situation, listed, PlanRefusal.VETO, reason)
    return situation.plan(
        promotion_choice.successor.key,
        (),
        loss,
        candidates=listed,
        lost_replicas=tuple(sorted(promotion_choice.lost)),
        followers=tuple(sorted(promotion_choice.sources)),
        interim=promotion_choice.interim.key if promotion_choice.interim is not None else None,
    )


def _with_best_donor(situation: Situation, choice: PromotionChoice) -> PromotionChoice:
    """Return a choice whose candidate also gets what a replica has executed beyond the most advanced usable one."""
    holding = choice.choice.field.holdings.get(choice.successor.key)
    if holding is None or holding.everything is None:
        return choice
    caught_up = replace(choice.successor, executed_gtid_set=str(holding.everything))
    donations = {
        replica.key: donated
        for replica in choice.choice.ordered
        if (donated := donation(situation, caught_up, replica.key))
    }
    if not donations:
        return choice
    donor = max(donations, key=lambda key: donations[key].count())
    return with_donor(choice, instance_of(situation.snapshot, donor), donations[donor])


def _veto(situation: Situation, successor: Instance, read_from: InstanceKey, loss: Loss) -> Veto | None:
    """Return the veto of a promotion; for co-primaries, neither location nor lag matters."""
    if wait := why_wait_for_replicas(situation, successor, loss):
        return Refusal.LOSS, wait
    if situation.kind is RecoveryKind.DEAD_CO_PRIMARY:
        return applier_veto(successor, read_from, situation.policy) or loss_veto(loss, situation.policy)
    policy = situation.policy
    if policy.is_strict and has_every_copy(situation, successor, loss):
        policy = replace(policy, loss_rule=LossRule.AVAILABILITY_FIRST)
    return veto(successor, situation.primary, read_from, loss, policy)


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


def no_candidate(situation: Situation, candidates: Sequence[PromotionCandidate]) -> Plan:
    """Return a plan without steps because no replica may be promoted, with the reason for each."""
    reasons = (
        "; ".join(f"{candidate.instance}: {candidate.reason}" for candidate in candidates) or "it has no known replica"
    )
    hints = _hint_at_refused(situation, candidates) + _hint_at_descendants(situation)
    reason = f"no replica may be promoted ({reasons}){hints}"
    return refused(situation, candidates, PlanRefusal.NO_PROMOTION_CANDIDATE, reason)


def _hint_at_refused(situation: Situation, candidates: Sequence[PromotionCandidate]) -> str:
    """Return the replicas that only an operator may have promoted, as an addition to a reason; empty = none."""
    left = ", ".join(str(candidate.instance) for candidate in candidates if candidate.refusal in IF_WANTED)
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


def _candidates(promotion_choice: PromotionChoice, forbidden: Veto | None) -> tuple[PromotionCandidate, ...]:
    listed = {candidate.instance: candidate for candidate in promotion_choice.choice.candidates}
    successor, interim = promotion_choice.successor.key, promotion_choice.interim
    if promotion_choice.reason:
        entry = listed.get(successor, PromotionCandidate(successor, CandidateVerdict.CHOSEN))
        listed[successor] = replace(
            entry, verdict=CandidateVerdict.CHOSEN, refusal=None, reason=f"it {promotion_choice.reason}"
        )
    if interim is not None:
        feeds = listed[interim.key]
        reason = f"{feeds.reason}; {successor} catches up from it and is promoted instead"
        listed[interim.key] = replace(feeds, reason=reason)
    for key, source in promotion_choice.sources.items():
        if source != successor:
            listed[key] = replace(listed[key], source=source)
    if forbidden is not None:
        refusal, reason = forbidden
        listed[successor] = replace(listed[successor], verdict=CandidateVerdict.REFUSED, refusal=refusal, reason=reason)
    return ranked(tuple(listed.values()))


def other_of_pair(situation: Situation) -> Instance | None:
    pair = [replica for replica in situation.replicas if replica.key in situation.primary.sources]
    return pair[0] if pair else None


def plan_co_primary(situation: Situation) -> Plan:
    """Plan the promotion of the other co-primary; of the best replica if it is dead, or policy allows that."""
    other = other_of_pair(situation)
    choice = _choice(situation)
    if other is None:
        reason = f"{situation.failed} is not known to be one of two co-primaries"
        return refused(situation, choice.candidates, PlanRefusal.PRIMARY_NOT_FOUND, reason)
    if choice.chosen is None:
        return no_candidate(situation, choice.candidates)
    if other.reading.has_failed or other.key in situation.excluded:  # The rules for a single primary apply.
        return replace(plan_failover(replace(situation, kind=RecoveryKind.DEAD_PRIMARY)), kind=situation.kind)
    search = _search(situation, choice, choice.chosen)
    # A writable co-primary must not remain beside a new primary; unknown counts as writable.
    if situation.policy.co_primary_must_promote_other or other.read_only is not True:
        return _to_other(situation, search, other)
    return promotion(situation, promotion_choice(search, find_replacement(search)))


def _to_other(situation: Situation, search: Search, other: Instance) -> Plan:
    banned = why_banned(other, situation.policy)
    obstacle = banned[1] if banned is not None else "" if other.key == search.first.key else search.why_not(other)
    if obstacle:
        reason = f"{other.key}, the other primary, must be promoted and cannot be: {obstacle}"
        listed = search.choice.candidates
        return refused(situation, listed, PlanRefusal.OTHER_CO_PRIMARY_NOT_PROMOTED, reason)
    replacement = None if other.key == search.first.key else ReplacementCandidate(other, "is the other primary")
    return promotion(situation, promotion_choice(search, replacement))
