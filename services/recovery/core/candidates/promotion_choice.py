"""Chooses the replica that becomes the new primary, and the new source of every other replica. Pure.

`ranking.py` ranks the direct replicas. The first of them, the most advanced one, is promoted by default, because most
others can replicate from it. But if another replica is preferred or in a better location, and can replicate from the
first, it catches up from the first and is promoted instead. This loses nothing and takes little time.

A promotion rule or its location may exclude the most advanced replica from promotion. To keep the transactions that
only this replica received, the candidate catches up from it first. It is not used as catch-up source if it needs a long
time to apply its relay log (unless a loss is worse than the delay), has errant transactions, or has replication
filters.

A replica that cannot or may not apply its relay log can still have executed more than all others received. It is then a
donor: the candidate fetches what is in its binary log, and only the rest of its relay log is lost.

Policy can veto the promotion of the chosen replica because of its location, lag, unapplied changes or expected loss.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from services.recovery.core.candidates.ranking import (
    Choice,
    Field,
    needs_long_to_apply,
    why_banned,
    why_broken,
    why_lost,
    why_no_source,
)
from services.recovery.core.model.plan import Loss, LossState, Refusal
from services.recovery.core.policy import PlanningPolicy
from services.recovery.core.positions import Held, applied_all, lag_at_failure, missing, received, union
from services.recovery.core.replicate_from import configured_delay, has_filters, why_not_replicate_from
from services.shared.mysql.gtid import GtidSet
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey

PREFERRED = (PromotionRule.MUST, PromotionRule.PREFER)


@dataclass(frozen=True, slots=True)
class ReplacementCandidate:
    """The replica that is promoted instead of the most advanced one.

    Attributes:
        reason: The reason, without a subject.
    """

    instance: Instance
    reason: str


@dataclass(frozen=True, slots=True)
class Search:
    """The input of the search for a replacement.

    Attributes:
        members: Possible replacements: the other replicas, and the replicas of the chosen one; by endpoint.
        passed_over: Replicas that failed to catch up with another one before.
    """

    failed: Instance
    failed_known: bool
    choice: Choice
    members: Sequence[Instance]
    policy: PlanningPolicy
    passed_over: frozenset[InstanceKey] = frozenset()

    @property
    def first(self) -> Instance:
        """The most advanced replica, P in orchestrator's description."""
        assert self.choice.chosen is not None
        return self.choice.chosen

    def can(self, replica: Instance) -> bool:
        """Return whether a replica can be promoted instead of the most advanced one, and soon."""
        partial = has_filters(replica) and has_filters(self.first) is False
        strands_more = self.choice.field.stranded_count(replica) > self.choice.field.stranded_count(self.first)
        if partial or strands_more or needs_long_to_apply(replica, self._source_of(replica), self.policy):
            return False
        return not self.why_not(replica) and why_banned(replica, self.policy) is None

    def why_not(self, replica: Instance) -> str:
        """Return why a replica cannot be promoted instead of the most advanced one, even on request."""
        field = self.choice.field
        if replica.key in field.stuck:
            return field.stuck[replica.key]
        flavor = field.flavor if field.by_gtid else None
        broken = why_broken(replica, self._source_of(replica), flavor) or why_no_source(replica)
        if broken is not None:
            return broken[1]
        if self.first.key in replica.sources and not field.by_gtid:
            return f"without GTID it is not known when it has all changes of {self.first.key}"
        if self.first.key not in replica.sources:
            lost = self.choice.lost.get(replica.key) or why_lost(replica, self.first, field)
            if lost:
                return lost
        objection = why_not_replicate_from(self.first, replica, self.policy)
        return f"{self.first.key} could not replicate from it: {objection}" if objection else ""

    def _source_of(self, replica: Instance) -> InstanceKey:
        return self.first.key if self.first.key in replica.sources else self.failed.key


def near(one: Instance, other: Instance) -> bool:
    """Return whether two instances are in the same data centre and physical environment; unknown equals unknown."""
    return one.data_center == other.data_center and one.environment == other.environment


def why_too_far(instance: Instance, failed: Instance, policy: PlanningPolicy) -> str:
    """Return the setting that forbids a promotion because of the location; empty = none."""
    if policy.prevent_cross_data_center and instance.data_center != failed.data_center:
        where = f"it is in data centre {instance.data_center or '(unknown)'}"
        return f"{where}, {failed.key} in {failed.data_center or '(unknown)'}, and prevent_cross_data_center is set"
    if policy.prevent_cross_region and instance.region != failed.region:
        where = f"it is in region {instance.region or '(unknown)'}"
        return f"{where}, {failed.key} in {failed.region or '(unknown)'}, and prevent_cross_region is set"
    return ""


def is_ideal(search: Search) -> bool:
    """Return whether the most advanced replica is already ideal, so that no search is needed."""
    first = search.first
    if not search.failed_known or not near(first, search.failed):
        return False
    best_rule = all(first.promotion_rule.value <= replica.promotion_rule.value for replica in search.choice.followers)
    return first.promotion_rule in PREFERRED or (best_rule and first.promotion_rule is not PromotionRule.MUST_NOT)


def find_replacement(search: Search) -> ReplacementCandidate | None:
    """Return the replacement of the most advanced replica, or None to keep it.

    Each search takes the last match by host and port, as orchestrator does.
    """
    first, failed, policy = search.first, search.failed, search.policy
    preferred = [member for member in search.members if member.promotion_rule in PREFERRED and search.can(member)]
    first_preferred, first_geo = first.promotion_rule in PREFERRED, not why_too_far(first, failed, policy)
    by_failed = search.failed_known
    if first_preferred and by_failed and near(first, failed):
        return None
    beside_failed = [candidate for candidate in preferred if by_failed and near(candidate, failed)]
    if beside_failed:
        return _last(beside_failed, f"is preferred and in the same location as {failed.key}")
    if first_preferred and first_geo:
        return None
    if preferred_there := [candidate for candidate in preferred if near(candidate, first)]:
        return _last(preferred_there, f"is preferred and in the same location as {first.key}")
    if preferred_allowed := [candidate for candidate in preferred if not why_too_far(candidate, failed, policy)]:
        return _last(preferred_allowed, "is preferred")
    if first_geo and first.promotion_rule is not PromotionRule.PREFER_NOT:
        return None
    return _neutral(search)


def _neutral(search: Search) -> ReplacementCandidate | None:
    """Search replicas with a neutral promotion rule, if the most advanced one is too far away or not preferred."""
    first, failed = search.first, search.failed
    neutral = [e for e in search.members if e.promotion_rule is PromotionRule.NEUTRAL and search.can(e)]
    if beside_failed := [candidate for candidate in neutral if search.failed_known and near(candidate, failed)]:
        return _last(beside_failed, f"is in the same location as {failed.key}")
    if beside_first := [candidate for candidate in neutral if near(candidate, first)]:
        return _last(beside_first, f"is in the same location as {first.key}")
    allowed = [candidate for candidate in neutral if not why_too_far(candidate, failed, search.policy)]
    return _last(allowed, "is in a location where a promotion is allowed") if allowed else None


def _last(candidates: Sequence[Instance], reason: str) -> ReplacementCandidate:
    return ReplacementCandidate(max(candidates, key=lambda instance: instance.key), reason)


_UNWANTED: Final = frozenset(
    {
        Refusal.MUST_NOT,
        Refusal.IGNORED_HOST,
        Refusal.OTHER_DATA_CENTER,
        Refusal.OTHER_REGION,
        Refusal.VERSION_TOO_HIGH,
        Refusal.BINLOG_FORMAT_TOO_LARGE,
    }
)
"""Refusals of a replica that is otherwise healthy."""


def find_catch_up_source(search: Search, successor: Instance) -> Instance | None:
    """Return the best refused replica that has transactions all other replicas lack; None = there is none."""
    if not search.choice.field.by_gtid or successor.key in search.passed_over:
        return None
    refusals = search.choice.refusals
    unwanted = (
        replica
        for replica in search.choice.ordered
        if replica.key in refusals and refusals[replica.key][0] in _UNWANTED
    )
    return next((replica for replica in unwanted if _feeds(replica, successor, search)), None)


def _feeds(replica: Instance, successor: Instance, search: Search) -> bool:
    field, policy = search.choice.field, search.policy
    mine, most = field.holdings[replica.key], field.holdings[search.first.key].everything
    if mine.everything is None or mine.errant or most is None or not missing(mine.everything, most):
        return False
    if replica.key in policy.hands_off or why_no_source(replica) is not None or has_filters(replica):
        return False
    slow = bool(configured_delay(replica)) or needs_long_to_apply(replica, field.failed.key, policy)
    if slow and policy.loss_rule is LossRule.AVAILABILITY_FIRST:
        return False
    return not replace(search, choice=search.choice.instead(replica, {})).why_not(successor)


@dataclass(frozen=True, slots=True)
class PromotionChoice:
    """The chosen new primary, and what happens to all other replicas.

    Attributes:
        first: The most advanced replica: the new primary, or its catch-up source.
        sources: The new source of each replica that can be kept.
        reason: Why the first is not promoted itself; empty if it is.
    """

    successor: Instance
    first: Instance
    choice: Choice
    sources: Mapping[InstanceKey, InstanceKey]
    lost: Mapping[InstanceKey, str]
    reason: str = ""

    @property
    def interim(self) -> Instance | None:
        """The catch-up source of the new primary; None = it needs none."""
        return None if self.first.key == self.successor.key else self.first

    def read_from(self, failed: InstanceKey) -> InstanceKey:
        """Return the source of the candidate before any change."""
        return self.first.key if self.first.key in self.successor.sources else failed


def promotion_choice(search: Search, replacement: ReplacementCandidate | None) -> PromotionChoice:
    """Return the result for every replica if the most advanced one, or its replacement, is promoted."""
    choice = search.choice
    successor = search.first if replacement is None else replacement.instance
    most = find_catch_up_source(search, successor) or search.first
    if most.key == successor.key:
        sources = {follower.key: most.key for follower in choice.followers}
        return PromotionChoice(most, most, choice, sources, choice.lost)
    field = _caught_up(choice.field, successor, most)
    sources, lost = {}, {}
    for replica in choice.ordered:
        why = "" if replica.key == most.key else why_lost(replica, successor, field)
        if replica.key == successor.key:
            continue
        if why and why_lost(replica, most, field):
            lost[replica.key] = why
        else:
            sources[replica.key] = most.key if why else successor.key
    reason = "is the best of the replicas that may be promoted" if replacement is None else replacement.reason
    choice = choice.succeeded(successor, lost, field)
    if _has_all_of(successor, most, search.choice.field):
        return PromotionChoice(
            successor, successor, choice, sources, lost, f"{reason}; received all transactions of {most.key}"
        )
    return PromotionChoice(successor, most, choice, sources, lost, f"{reason}; catches up from {most.key}")


def with_donor(promotion: PromotionChoice, donor: Instance, donated: GtidSet) -> PromotionChoice:
    """Return the result for every replica if the candidate catches up with what another replica has executed."""
    successor, field = promotion.successor, promotion.choice.field
    held = field.holdings[successor.key]
    assert held.everything is not None
    caught_up = replace(held, everything=union(held.everything, donated))
    field = replace(field, holdings={**field.holdings, successor.key: caught_up})
    others = [replica for replica in promotion.choice.ordered if replica.key != successor.key]
    lost = {replica.key: why for replica in others if (why := why_lost(replica, successor, field))}
    sources = {replica.key: successor.key for replica in others if replica.key not in lost}
    reason = f"is the best of the replicas that may be promoted; catches up with what {donor.key} has executed"
    choice = promotion.choice.succeeded(successor, lost, field)
    own = str(received(successor, field.failed.key))  # It applies this much before it catches up.
    listed = tuple(
        replace(entry, received_gtid_set=own) if entry.instance == successor.key else entry
        for entry in choice.candidates
    )
    return PromotionChoice(successor, donor, replace(choice, candidates=listed), sources, lost, reason)


def _has_all_of(successor: Instance, most: Instance, field: Field) -> bool:
    if most.key in successor.sources or successor.key not in field.holdings:
        return False
    if not field.by_gtid:
        return True  # A replica without GTID at a different position cannot catch up from another one.
    mine, theirs = field.holdings[successor.key].everything, field.holdings[most.key].everything
    return mine is not None and theirs is not None and not missing(theirs, mine)


def _caught_up(field: Field, successor: Instance, first: Instance) -> Field:
    """Return the data for the comparison after the candidate has caught up with the most advanced replica."""
    holdings = dict(field.holdings)
    before, source = holdings.get(successor.key, Held(None, None)), holdings[first.key]
    everything = source.everything
    if before.everything is not None and everything is not None:
        everything = union(before.everything, everything)
    holdings[successor.key] = Held(everything, before.errant, before.foreign)
    return replace(field, holdings=holdings)


Veto = tuple[Refusal, str]
"""The reason of the refusal, and a text with the name of the setting."""


def veto(successor: Instance, failed: Instance, source: InstanceKey, loss: Loss, policy: PlanningPolicy) -> Veto | None:
    """Return what forbids the promotion of a candidate; None if nothing does."""
    return own_veto(successor, failed, source, policy) or loss_veto(loss, policy)


def own_veto(successor: Instance, failed: Instance, source: InstanceKey, policy: PlanningPolicy) -> Veto | None:
    """Return what forbids the promotion of this replica, apart from the loss: another one may be allowed."""
    return (
        _place(successor, failed, policy)
        or _lag(successor, failed, source, policy)
        or applier_veto(successor, source, policy)
    )


def _place(successor: Instance, failed: Instance, policy: PlanningPolicy) -> Veto | None:
    reason = why_too_far(successor, failed, policy)
    if not reason:
        return None
    other_center = policy.prevent_cross_data_center and successor.data_center != failed.data_center
    return Refusal.OTHER_DATA_CENTER if other_center else Refusal.OTHER_REGION, reason


def _lag(successor: Instance, failed: Instance, source: InstanceKey, policy: PlanningPolicy) -> Veto | None:
    """Return the veto for a lag at or above the limit; an unknown lag is accepted only without unapplied changes."""
    limit = policy.fail_promotion_on_lag
    if limit is None:
        return None
    lag = lag_at_failure(successor, failed, source)
    limit_text = f"fail_promotion_on_lag is {limit.total_seconds():g} s"
    if lag is not None and lag >= limit:
        return Refusal.LAGGING, f"it lagged {lag.total_seconds():g} s when the primary was last seen, and {limit_text}"
    if lag is None and not applied_all(successor, source):
        return Refusal.LAGGING, f"its lag is unknown and it has not applied its relay log, and {limit_text}"
    return None


def applier_veto(successor: Instance, source: InstanceKey, policy: PlanningPolicy) -> Veto | None:
    if not policy.fail_promotion_if_applier_behind or applied_all(successor, source):
        return None
    reason = "it has not applied its relay log, and fail_promotion_if_applier_behind is set"
    return Refusal.APPLIER_BEHIND, reason


def loss_veto(loss: Loss, policy: PlanningPolicy) -> Veto | None:
    """Return the veto for a loss that is larger, or less certain, than the durability setting allows."""
    lost, limit = loss.transaction_count, policy.max_lost_transactions
    match policy.loss_rule:
        case LossRule.LOSSLESS if loss.state is not LossState.PROVEN_NONE:
            rule = "durability is strict: lower it to accept that" if policy.is_strict else "loss_rule is lossless"
            return Refusal.LOSS, f"a loss of transactions cannot be excluded ({loss.proof}), and {rule}"
        case LossRule.BOUNDED if loss.state is LossState.UNKNOWN:
            return (
                Refusal.LOSS,
                f"the number of lost transactions is not known ({loss.proof}), and loss_rule is bounded",
            )
        case LossRule.BOUNDED if (
            loss.state is LossState.BOUNDED and limit is not None and (lost is None or lost > limit)
        ):
            many = "an unknown number of" if lost is None else lost
            return Refusal.LOSS, f"{many} transactions would be lost, and loss_rule is bounded to {limit}"
        case _:
            return None
