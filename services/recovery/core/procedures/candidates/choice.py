"""Chooses the replica whose promotion has the best outcome, and explains the choice. Pure.

`_Cost` defines the order of the candidates. `outcome.py` explains outcomes and donors.
See `docs/reference/safety.md#the-choice-of-a-replica`.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, NamedTuple

from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import describe_unreachable
from services.recovery.core.model.cluster.stops import STOPPED
from services.recovery.core.model.plan import (
    LOST_BECAUSE,
    CandidateVerdict,
    PromotionCandidate,
    Refusal,
    RefusedCandidate,
)
from services.recovery.core.model.servers.positions import count_unapplied, get_failover_source, get_received_position
from services.recovery.core.model.servers.replicate_from import rank_binlog_format
from services.recovery.core.procedures.candidates.eligibility import (
    check_policy,
    is_same_site,
    why_banned,
    why_broken,
    why_no_source,
)
from services.recovery.core.procedures.candidates.outcome import (
    Outcome,
    ReplicaSet,
    assign_sources,
    predict_catch_up,
    predict_outcome,
)
from services.shared.replication.readiness import MismatchSeverity, readiness_of, text_of
from services.shared.topology.drift import Use, drift_text, handling_of
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey

PREFERRED: Final = (PromotionRule.MUST, PromotionRule.PREFER)

type _MissingGtids = Mapping[InstanceKey, GtidSet]
"""The transactions that other replicas have received, by the replica that lacks them."""


class _Cost(NamedTuple):
    """The sort key of a candidate: smaller is better, and each field only breaks the ties of the previous fields.

    Attributes:
        is_partial: The candidate's data drift forbids its use as a donor, and another replica has all rows.
        is_delayed: The candidate is a delayed replica, and the policy would rather lose its relay log than wait.
        behind: How much of the reachable replicas' data the promotion would lose; see `Outcome.behind`.
        may_lack_rows: Whether the candidate's drift, and whether its donor's drift, would make the loss unknown.
        commits_wait: Commits would hang after the promotion, or would complete only without semi-sync.
        is_alone: No replica would remain. A promotion rule is not meant to dissolve the cluster.
        has_drift: The promotion would give data drift to all other members.
        severity: How badly the candidate's mismatches with the primary would affect applications.
        is_unchecked: A restart of the candidate may hide a skipped transaction.
        is_in_backup: The promotion would start an SQL thread that a backup may have stopped.
        rule: The promotion rule, and whether a preferred candidate is in another location than the primary.
        is_indirect: The candidate is the replica of a replica.
        lost_count: The number of replicas that cannot follow this candidate, but might follow another.
        is_slow: See `Outcome.is_slow`.
        ties: Minor preferences, such as the same site or an older version. The address comes last, so costs differ.
    """

    is_partial: bool
    is_delayed: bool
    behind: int
    may_lack_rows: tuple[bool, bool]
    commits_wait: bool
    is_alone: bool
    has_drift: bool
    severity: MismatchSeverity
    is_unchecked: bool
    is_in_backup: bool
    rule: tuple[int, bool]
    is_indirect: bool
    lost_count: int
    is_slow: bool
    ties: tuple[object, ...]


@dataclass(frozen=True, slots=True)
class Choice:
    """The assessed replicas of a primary.

    Attributes:
        best: The outcome of the replica to promote; None if no replica may be promoted.
        ordered: `replica_set.replicas`, the most promising first, whether they may be promoted or not.
        refusals: The replicas that may not be promoted, with the reason.
        bounds: The lowest possible cost of each replica.
    """

    replica_set: ReplicaSet
    best: Outcome | None
    ordered: Sequence[Instance]
    refusals: Mapping[InstanceKey, RefusedCandidate]
    bounds: Mapping[InstanceKey, _Cost]


def choose_candidate(
    replica_set: ReplicaSet, excluded: Mapping[InstanceKey, str] = frozendict(), *, is_requested: bool = False
) -> Choice:
    """Return the choice among the replicas of a primary.

    Args:
        excluded: Replicas whose promotion has failed, with the reason.
        is_requested: An operator has requested the promotion. If there is no other candidate, a multi-source replica is
            then promoted, which ends its replication from the other sources.
    """
    refusals = {
        replica.key: replica_refusal
        for replica in replica_set.replicas
        if (replica_refusal := _find_refusal(replica_set, replica, excluded))
    }
    candidates = [replica for replica in replica_set.replicas if replica.key not in refusals]
    candidates += (
        replica for replica in replica_set.indirect if _is_indirect_candidate(replica_set, replica, refusals, excluded)
    )
    if is_requested and not candidates:
        overridden = {key for key, (refusal, _) in refusals.items() if refusal is Refusal.MULTI_SOURCE}
        overridden -= replica_set.stopped.keys()
        candidates = [
            replica
            for replica in replica_set.replicas
            if replica.key in overridden and replica.key not in excluded and not replica_set.cluster.why_banned(replica)
        ]
    servers = {replica.key: replica for replica in (*replica_set.replicas, *candidates)}
    min_costs = {key: _compute_min_cost(replica_set, replica) for key, replica in servers.items()}

    # Computing an outcome compares the candidate with every other replica, so stop once no better outcome is possible.
    best: tuple[_Cost, Outcome] | None = None
    for candidate in sorted(candidates, key=lambda replica: min_costs[replica.key]):
        if best is not None and best[0] <= min_costs[candidate.key]:
            break
        if best is not None and _is_worse(replica_set, candidate, min_costs[candidate.key], *best):
            continue
        candidate_outcome = predict_outcome(replica_set, candidate)
        cost = _compute_cost(replica_set, candidate_outcome, min_costs[candidate.key])
        if best is None or cost < best[0]:
            best = cost, candidate_outcome
    ordered = sorted(replica_set.replicas, key=lambda replica: min_costs[replica.key])
    return Choice(replica_set, best and best[1], ordered, refusals, min_costs)


def choose_source(source: Instance, replicas: Sequence[Instance], cluster: Cluster) -> Choice:
    """Choose which of `replicas` becomes the source of the others. It stays a replica, and uses no donor."""
    keys = frozenset(replica.key for replica in replicas)
    channels = ((replica, channel) for replica in replicas for channel in replica.channels)
    stopped = {
        replica.key: threads
        for replica, channel in channels
        if (threads := cluster.get_threads_stopped_by_hand(replica, channel))
    }
    return choose_candidate(ReplicaSet(source, replicas, cluster, without_donor=keys, promotes=False, stopped=stopped))


def _find_refusal(
    replica_set: ReplicaSet, replica: Instance, excluded: Mapping[InstanceKey, str]
) -> RefusedCandidate | None:
    """Return why a replica may not be promoted, or None if it may be."""
    source = get_failover_source(replica, replica_set.failed.key)
    match replica_set.cluster.role_and_state(replica):
        case _, State.SILENT | State.UNREAD:
            return Refusal.UNREACHABLE, f"it {describe_unreachable(replica)}"
        case _ if replica.key in excluded:
            return Refusal.MUST_NOT, excluded[replica.key]
        case _ if replica.key in replica_set.stuck:
            return Refusal.APPLIER_FAILED, replica_set.stuck[replica.key]
    if broken := why_broken(replica, source, replica_set.flavor if replica_set.by_gtid else None):
        return broken
    if replica.key in replica_set.holdings and replica_set.measure_gap(replica) is None:
        return Refusal.POSITION_UNKNOWN, "its position could not be read"
    if banned := why_banned(replica, replica_set.cluster):
        return banned
    if replica.key in replica_set.stopped and replica.key not in replica_set.in_backup:
        return Refusal.NOT_REPLICATING, STOPPED
    return (
        check_policy(replica, replica_set.failed, source, replica_set.policy)
        if replica_set.promotes
        else why_no_source(replica)
    )


def _is_indirect_candidate(
    replica_set: ReplicaSet,
    indirect_replica: Instance,
    refusals: Mapping[InstanceKey, RefusedCandidate],
    excluded: Mapping[InstanceKey, str],
) -> bool:
    """Return whether a second-level replica may be promoted, once it has caught up with its own source."""
    if (
        not replica_set.by_gtid
        or indirect_replica.key in replica_set.without_donor
        or _find_refusal(replica_set, indirect_replica, excluded)
    ):
        return False
    source = next(replica for replica in replica_set.replicas if replica.key in indirect_replica.sources)
    refusal = refusals.get(source.key)
    if source.promotion_rule is PromotionRule.MUST_NOT and source.has_filters is False:
        # A relay often has this rule, which does not prevent it from passing on its transactions.
        refusal = _find_refusal(replica_set, replace(source, promotion_rule=PromotionRule.NEUTRAL), excluded)
    is_usable = refusal is None or refusal[0].is_by_policy
    return is_usable and not (why_no_source(source) or replica_set.cluster.drift_of(source) or source.configured_delay)


def _compute_min_cost(replica_set: ReplicaSet, replica: Instance) -> _Cost:
    """Return the cost of a replica if it lost nothing, and every replica that can change its source followed it."""
    failed, rule, delay = replica_set.failed, replica.promotion_rule, replica.configured_delay
    holding, is_slow = replica_set.holdings.get(replica.key), replica_set.is_slow(replica)
    # A preferred replica may have a short delay. For any other replica, every delay counts.
    is_delayed = delay > (replica_set.policy.reasonable_maintenance_lag if rule in PREFERRED else timedelta())
    severity = readiness_of(replica).severity
    if is_delayed or replica.key in replica_set.cluster.drained:
        # A delayed or drained replica must not win just because another replica has a mismatched setting.
        severity = max(severity, MismatchSeverity.OTHER_BEHAVIOUR)
        rule = PromotionRule.MUST_NOT  # Worse than every rule that a candidate can have.
    elif is_slow and rule in PREFERRED:
        rule = PromotionRule.NEUTRAL  # A preference is not worth a long outage.
    behind = replica_set.measure_gap(replica) if holding is not None else 0
    handling = replica_set.cluster.handling_of(replica)
    return _Cost(
        is_partial=handling.donor is Use.NEVER and replica_set.has_complete_replica,
        is_delayed=is_delayed and not replica_set.is_worth_waiting_for(replica),
        behind=0,
        may_lack_rows=(handling.hides_loss, False),
        commits_wait=False,
        is_alone=False,
        has_drift=handling.promoted is not Use.FREELY,
        severity=severity,
        is_unchecked=bool(replica_set.cluster.why_unchecked(replica)),
        is_in_backup=replica.key in replica_set.in_backup,
        rule=(rule.value, rule in PREFERRED and not is_near(replica, failed)),
        is_indirect=holding is None,
        lost_count=0,
        is_slow=is_slow,
        ties=(
            not is_same_site(replica.data_center, failed.data_center),
            (behind is None, behind or 0),
            not replica.logs_what_it_replicates,
            replica.series,
            rank_binlog_format(replica),
            replica_set.has_errant(replica),
            replica.promotion_rule.value,
            replica.downtime is not None,
            count_unapplied(replica, failed.key),
            replica.key,
        ),
    )


def _compute_cost(replica_set: ReplicaSet, candidate_outcome: Outcome, min_cost: _Cost) -> _Cost:
    """Return `min_cost` with the fields filled in that depend on the outcome. No field gets better."""
    # Immovable replicas are lost with every candidate, so they do not count.
    lost_count = len(candidate_outcome.lost) - len(replica_set.immovable)
    has_own_replicas = any(candidate_outcome.candidate.key in replica.sources for replica in replica_set.indirect)
    return min_cost._replace(
        behind=candidate_outcome.behind,
        may_lack_rows=(min_cost.may_lack_rows[0], handling_of(candidate_outcome.drift).hides_loss),
        commits_wait=bool(candidate_outcome.why_commits_wait) or candidate_outcome.degrades,
        is_alone=bool(lost_count) and not candidate_outcome.sources and not has_own_replicas,
        lost_count=lost_count,
        is_slow=candidate_outcome.is_slow,
    )


def _is_worse(replica_set: ReplicaSet, candidate: Instance, min_cost: _Cost, best_cost: _Cost, best: Outcome) -> bool:
    """Return whether a candidate is certain to cost more than the best one so far, without computing its outcome.

    For example, a replica with an older version can follow none of 200 candidates, so none reaches its minimal cost.
    Each further candidate is then compared only with that replica.
    """
    catch_up = predict_catch_up(replica_set, candidate)
    if best_cost <= (min_cost := min_cost._replace(behind=catch_up.behind)):
        return True
    likely_lost = [replica for replica in replica_set.replicas if replica.key in best.lost]
    _, lost = assign_sources(replica_set, catch_up, likely_lost)
    return best_cost <= min_cost._replace(lost_count=len(lost) - len(replica_set.immovable))


def is_near(first: Instance, second: Instance) -> bool:
    """Return whether two servers have the same data centre and environment labels; used only for preferences."""
    return first.data_center == second.data_center and first.environment == second.environment


# The explanation.


def explain_choice(choice: Choice, chosen: Outcome | None, why_chosen: str = "") -> tuple[PromotionCandidate, ...]:
    """Return the entry of each replica for a plan: the chosen one first, refused ones last.

    Args:
        why_chosen: The reason for the choice; empty if `chosen` simply has the best outcome.
    """
    replica_set = choice.replica_set
    # Here the last readings of unreachable replicas count too.
    unreachable_gtids = (
        holding.replicated for key, holding in replica_set.holdings.items() if key not in replica_set.histories
    )
    only_on_unreachable = NO_GTIDS.including(*unreachable_gtids) - replica_set.available_gtids
    lacking = {
        key: missing_gtids | only_on_unreachable.without(replica_set.holdings[key].everything)
        for key, missing_gtids in replica_set.missing_gtids.items()
    }
    entries = []
    if chosen is not None:
        reason = why_chosen or _why_best(choice, chosen, lacking)
        if chosen.donor is not None:
            donor = chosen.donor.key
            how = f"from {donor}" if donor in chosen.sources else f"with what {donor} has executed"
            reason += f"; catches up {how}"
        for server in filter(None, (chosen.candidate, chosen.donor)):
            if server.key in replica_set.in_backup and server.key not in chosen.lost:
                reason += f"; the failover needs {server.key}, and starts its SQL thread"
        entries.append(_build_entry(replica_set, chosen.candidate, lacking, CandidateVerdict.CHOSEN, reason))
    for replica in _sort_by_own_cost(choice):
        if chosen is None or replica.key != chosen.candidate.key:
            entries.append(_build_other_entry(choice, chosen, replica, lacking))
    return rank_candidates(entries)


def _sort_by_own_cost(choice: Choice) -> list[Instance]:
    """Sort the replicas by the cost of their own settings. Computing every outcome would delay the failover."""
    replica_set = choice.replica_set
    movable = (replica for replica in choice.ordered if replica.key not in replica_set.immovable)
    versions = sorted(replica.series for replica in movable)

    def cost(replica: Instance) -> _Cost:
        # A replica with an older version than the candidate could not follow it. This estimates `lost_count`.
        older_count = bisect_left(versions, replica.series)
        return choice.bounds[replica.key]._replace(
            commits_wait=replica.fails_writes,
            is_alone=not replica.has_binary_log,
            lost_count=0 if replica_set.policy.lower_replica_version_allowed else older_count,
        )

    return sorted(choice.ordered, key=cost)


def _why_best(choice: Choice, chosen: Outcome, lacking: _MissingGtids) -> str:
    replica_set, candidate = choice.replica_set, chosen.candidate
    why = "it is preferred" if candidate.promotion_rule in PREFERRED else "first in order"
    waits = f"; commits wait afterwards: {chosen.why_commits_wait}" if chosen.why_commits_wait else ""
    waits += "; no replica would acknowledge afterwards, so the cluster is degraded" if chosen.degrades else ""
    return f"{_describe_replica(replica_set, candidate, lacking)}; {why}{waits}"


def _build_other_entry(
    choice: Choice, chosen: Outcome | None, replica: Instance, lacking: _MissingGtids
) -> PromotionCandidate:
    """Return the entry of a replica that is not chosen. It names a source only if that is not the new primary."""
    refusal, reason = choice.refusals.get(replica.key, (None, ""))
    verdict = CandidateVerdict.ELIGIBLE if refusal is None else CandidateVerdict.REFUSED
    reason = reason or _describe_replica(choice.replica_set, replica, lacking)
    source = None
    if chosen is not None:
        if chosen.donor is not None and chosen.donor.key == replica.key:
            reason += f"; {chosen.candidate.key} catches up from it and is promoted instead"
        elif refusal is None:
            reason += "; another replica is preferred"
        if replica.key in chosen.lost and refusal is not Refusal.UNREACHABLE:
            reason += LOST_BECAUSE + chosen.lost[replica.key]
        if chosen.sources.get(replica.key) != chosen.candidate.key:
            source = chosen.sources.get(replica.key)
    return _build_entry(choice.replica_set, replica, lacking, verdict, reason, refusal, source)


def _describe_replica(replica_set: ReplicaSet, replica: Instance, lacking: _MissingGtids) -> str:
    """Return the facts about a replica that matter for the choice, its position first, as one text."""
    holding = replica_set.holdings.get(replica.key)
    if holding is None:
        return f"replicates from {replica.sources[0]}"
    if not replica_set.by_gtid:
        position = get_received_position(replica, replica_set.failed.key)
        facts = [
            f"received up to {position.file}:{position.position}"
            if position is not None
            else "its position is not known"
        ]
    else:
        missing_gtids = lacking.get(replica.key)
        facts = [
            f"lacks {missing_gtids}, which other replicas received"
            if missing_gtids
            else "received the most transactions"
        ]
    if replica.key in replica_set.in_backup:
        facts.append("its SQL thread is stopped, as for a backup")
    if holding.errant:
        facts.append(f"has errant transactions that {replica_set.failed.key} never had: {holding.errant}")
    if drift := drift_text(replica_set.cluster.drift_of(replica)):
        facts.append(drift)
    if no_source := why_no_source(replica):
        facts.append(no_source[1])
    if mismatches := readiness_of(replica).mismatches:
        facts.append(text_of(mismatches))
    return "; ".join(facts)


def _build_entry(
    replica_set: ReplicaSet,
    replica: Instance,
    lacking: _MissingGtids,
    verdict: CandidateVerdict,
    reason: str,
    refusal: Refusal | None = None,
    source: InstanceKey | None = None,
) -> PromotionCandidate:
    key = replica.key
    gtid_texts = (str(replica_set.holdings[key].everything), str(lacking[key])) if key in lacking else ("", "")
    return PromotionCandidate(replica.key, verdict, 0, refusal, reason, *gtid_texts, source)


def rank_candidates(entries: Iterable[PromotionCandidate]) -> tuple[PromotionCandidate, ...]:
    """Return candidates with the chosen one first, the refused ones last, and their ranks."""
    ordered = sorted(
        entries,
        key=lambda candidate: (
            candidate.verdict is not CandidateVerdict.CHOSEN,
            candidate.verdict is CandidateVerdict.REFUSED,
        ),
    )
    return tuple(
        replace(candidate, rank=0 if candidate.verdict is CandidateVerdict.REFUSED else rank)
        for rank, candidate in enumerate(ordered, start=1)
    )
