"""Ranks the direct replicas of a failed primary, and finds which of them could replicate from the first. Pure.

The first is promoted, unless `promotion_choice.py` prefers another one.

The order, the filters and the classification are orchestrator's, with changes that lose less data: replicas are
compared by the transactions they *received*, not by those already executed, and as GTID sets, not as file and offset,
if they use GTID auto-positioning. If the filters exclude every replica, the first one that is not banned is the last
resort, unless it does not respond or is known to be broken.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from types import MappingProxyType
from typing import Final

from services.recovery.core.model.plan import CandidateVerdict, PromotionCandidate, Refusal
from services.recovery.core.policy import DEFAULT_POLICY, PlanningPolicy
from services.recovery.core.positions import (
    Held,
    applied_all,
    backlog,
    channel_from,
    empty_set,
    held,
    lag_of,
    missing,
    purged,
    received,
    received_position,
    union,
    union_all,
)
from services.recovery.core.replicate_from import (
    FORMAT_ORDER,
    binlog_format_rank,
    configured_delay,
    has_filters,
    why_not_replicate_from,
)
from services.recovery.core.situation import silence
from services.shared.mysql.gtid import GtidSet, MariadbGtidSet
from services.shared.registry.policy import LossRule
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

LAST_RESORT: Final = frozenset(
    {Refusal.NO_BINLOG, Refusal.NO_LOG_REPLICA_UPDATES, Refusal.VERSION_TOO_HIGH, Refusal.BINLOG_FORMAT_TOO_LARGE}
)
"""Refusals that only protect the other replicas: a primary without replicas is better than no primary."""
IF_WANTED: Final = frozenset({Refusal.MULTI_SOURCE})
"""Refusals that only an operator can override, if no other replica is left: replication from other sources stops."""
_APPLIER_KILLED: Final = 1756
"""MySQL leaves this error on a parallel applier that was killed, as a failover does to one that waits for the rest of a
transaction. The transaction is rolled back, so the applier is merely stopped."""


@dataclass(frozen=True, slots=True)
class Choice:
    """The assessed replicas of a failed primary.

    Attributes:
        candidates: Every replica, best first, refused ones last.
        field: The data used for the comparison.
        ordered: All replicas, best first, whether they may be promoted or not.
    """

    candidates: tuple[PromotionCandidate, ...]
    chosen: Instance | None
    followers: tuple[Instance, ...]
    lost: Mapping[InstanceKey, str]
    field: Field
    ordered: tuple[Instance, ...]
    refusals: Mapping[InstanceKey, tuple[Refusal, str]]

    @property
    def regular(self) -> bool:
        return self.chosen is not None and self.chosen.key not in self.refusals

    def instead(self, chosen: Instance | None, refusals: Mapping[InstanceKey, tuple[Refusal, str]]) -> Choice:
        """Return the choice of another replica, or of none, because of further refusals."""
        return _choice(chosen, self.ordered, {**self.refusals, **refusals}, self.field)

    def succeeded(self, successor: Instance, lost: Mapping[InstanceKey, str], field: Field) -> Choice:
        """Return the replicas as they are after the candidate has caught up with another one."""
        listed = _listed(self.ordered, successor, self.refusals, lost, field)
        return replace(self, candidates=listed, lost=lost, field=field)


@dataclass(frozen=True)
class Field:
    """The data that each replica is compared with.

    Attributes:
        by_gtid: Replicas use GTID auto-positioning; otherwise they cannot be re-pointed to another source.
        newest: All transactions that any replica received from the primary.
        stuck: Replicas that do not apply their relay log, with the reason.
    """

    failed: Instance
    flavor: Flavor
    by_gtid: bool
    replicas: Sequence[Instance]
    holdings: Mapping[InstanceKey, Held]
    newest: GtidSet
    usual_version: tuple[int, ...]
    usual_format: int
    policy: PlanningPolicy
    stuck: Mapping[InstanceKey, str]

    @cached_property
    def lacking(self) -> Mapping[InstanceKey, GtidSet | None]:
        """The transactions that other replicas received and each one lacks; None = unknown."""
        return {
            key: None if holding.everything is None else missing(self.newest, holding.everything)
            for key, holding in self.holdings.items()
        }

    def stranded_count(self, candidate: Instance) -> int:
        """Return how many reachable replicas lack transactions that a candidate has purged, and would be lost."""
        gone = purged(candidate) if candidate.flavor is self.flavor else None
        return sum(count for has, count in self._reachable_sets if missing(gone, has)) if gone else 0

    @cached_property
    def _reachable_sets(self) -> list[tuple[GtidSet, int]]:
        """The distinct sets of the reachable replicas, with their number: most replicas have the same."""
        sets = (self.holdings[replica.key].everything for replica in self.replicas if replica.reading.last_check_valid)
        return list(Counter(has for has in sets if has is not None).items())

    def behind(self, replica: Instance) -> int | None:
        """How far a replica is behind the most advanced one, in transactions or in replicas; None = unknown."""
        if self.by_gtid:
            lacks = self.lacking[replica.key]
            if lacks is None or self.newest:
                return None if lacks is None else lacks.count()
        mine = received_position(replica, self.failed.key)
        if mine is None:
            return 0 if self.by_gtid else None  # No replica received anything, so none is behind.
        others = (received_position(other, self.failed.key) for other in self.replicas)
        return sum(1 for other in others if other is not None and other.follows(mine))


def _most_frequent_version(replicas: Sequence[Instance]) -> tuple[int, ...]:
    # Ties go to the version that is smaller as text, as in orchestrator.
    counts = Counter(replica.version_numbers for replica in replicas if replica.version_numbers)
    return min(counts, key=lambda version: (-counts[version], ".".join(map(str, version))), default=())


def _most_frequent_format(replicas: Sequence[Instance]) -> int:
    counts = Counter(binlog_format_rank(replica) for replica in replicas if replica.binlog_format)
    return min(counts, key=lambda rank: (-counts[rank], rank), default=len(FORMAT_ORDER))


def _field(
    failed: Instance, replicas: Sequence[Instance], policy: PlanningPolicy, stuck: Mapping[InstanceKey, str]
) -> Field:
    flavors = Counter(replica.flavor for replica in replicas if replica.flavor is not None)
    flavor = failed.flavor or (flavors.most_common(1)[0][0] if flavors else Flavor.MYSQL)
    uuids = [replica.server_uuid for replica in replicas]
    several = any(len(replica.channels) > 1 for replica in replicas)  # Only these are compared with the others.
    known = [received(replica, failed.key) for replica in replicas if len(replica.channels) == 1] if several else ()
    holdings = {
        replica.key: held(replica, failed, uuids, known) if replica.flavor is flavor else Held(None, None)
        for replica in replicas
    }
    gtid_sets = (held.replicated for held in holdings.values())
    return Field(
        failed=failed,
        flavor=flavor,
        by_gtid=_by_gtid(replicas, failed.key, flavor),
        replicas=replicas,
        holdings=holdings,
        newest=union_all(flavor, (gtid_set for gtid_set in gtid_sets if gtid_set is not None)),
        usual_version=_most_frequent_version(replicas),
        usual_format=_most_frequent_format(replicas),
        policy=policy,
        stuck=stuck,
    )


def _by_gtid(replicas: Sequence[Instance], source: InstanceKey, flavor: Flavor) -> bool:
    """Return whether any reachable replica uses GTID auto-positioning; if none responds, the result does not matter."""
    valid = [replica for replica in replicas if replica.reading.last_check_valid]
    return not valid or any(not _no_gtid(replica, source, flavor) for replica in valid)


def _order(replica: Instance, field: Field) -> tuple[object, ...]:
    """Return the sort key: smaller is better; each criterion only breaks ties of the previous ones.

    Orchestrator compares executed coordinates after giving the replicas up to 10 s to apply changes, so delayed
    replicas and those with a longer backlog come last. Here a delay is the first criterion, unless a loss is worse than
    the time needed to apply an hour of changes; a backlog decides among replicas that received the same transactions.
    """
    behind = field.behind(replica)
    errant = field.holdings[replica.key].errant
    version = replica.version_numbers
    delayed = bool(configured_delay(replica))
    return (
        delayed and field.policy.loss_rule is LossRule.AVAILABILITY_FIRST,
        (behind is None, behind or 0),
        field.stranded_count(replica),
        delayed or needs_long_to_apply(replica, field.failed.key, field.policy) or replica.fails_writes,
        not replica.log_replica_updates,
        (not version, version),
        binlog_format_rank(replica),
        replica.data_center != field.failed.data_center,
        bool(errant) if errant is not None else True,
        replica.promotion_rule.value,
        replica.downtime is not None,
        backlog(replica, field.failed.key),
        replica.key,
    )


def needs_long_to_apply(replica: Instance, source: InstanceKey, policy: PlanningPolicy) -> bool:
    """Return whether a replica needs a long time to apply its relay log; an unknown lag counts as long."""
    if applied_all(replica, source) is not False:
        return False
    lag = lag_of(replica, source)
    return lag is None or lag > policy.reasonable_maintenance_lag


def _applier_failed(replica: Instance, source: InstanceKey) -> str:
    channel = channel_from(replica, source)
    if channel is None or channel.sql_errno in (0, _APPLIER_KILLED) or channel.sql_state is ThreadState.ON:
        return ""
    return f"its applier stopped with error {channel.sql_errno}"


def _no_gtid(replica: Instance, source: InstanceKey, flavor: Flavor) -> str:
    if replica.flavor is not flavor:
        return "its GTIDs are of a different flavor than the primary's"
    channel = channel_from(replica, source)
    if channel is not None and not channel.gtid_positioning:
        return "it does not use GTID auto-positioning"
    # A server refuses GTID auto-positioning with another gtid_mode; an unread mode cannot contradict it.
    if flavor is Flavor.MYSQL and replica.gtid_mode.upper() not in ("", "ON", "ON_PERMISSIVE"):
        return f"its gtid_mode is {replica.gtid_mode}"
    return ""


def _too_high(replica: Instance, field: Field) -> tuple[Refusal, str] | None:
    version = replica.version_numbers
    if field.usual_version and (not version or version > field.usual_version):
        usual = ".".join(map(str, field.usual_version))
        return Refusal.VERSION_TOO_HIGH, f"its version {replica.version or 'unknown'} is above {usual} of most replicas"
    if binlog_format_rank(replica) > field.usual_format:
        problem = f"its binary log format {replica.binlog_format or 'unknown'} is larger than that of most replicas"
        return Refusal.BINLOG_FORMAT_TOO_LARGE, problem
    return None


def why_broken(replica: Instance, source: InstanceKey, flavor: Flavor | None) -> tuple[Refusal, str] | None:
    """Return why a replica cannot be promoted, even on request; None if it can.

    Args:
        flavor: GTID flavor of the failed primary; None: replicas do not use GTID auto-positioning.
    """
    if silent := silence(replica):
        return Refusal.UNREACHABLE, f"it {silent}"
    no_gtid = _no_gtid(replica, source, flavor) if flavor is not None else ""
    applier_failed = _applier_failed(replica, source)
    checks: tuple[tuple[bool, Refusal, str], ...] = (
        (bool(no_gtid), Refusal.NO_GTID, no_gtid),
        (len(replica.channels) > 1, Refusal.MULTI_SOURCE, "it also replicates from another source"),
        (bool(applier_failed), Refusal.APPLIER_FAILED, applier_failed),
    )
    return next(((refusal, reason) for holds, refusal, reason in checks if holds), None)


def why_banned(replica: Instance, policy: PlanningPolicy) -> tuple[Refusal, str] | None:
    """Return why a replica is never promoted; None if it may be."""
    reason = policy.banned(replica)
    if not reason:
        return None
    by_rule = replica.promotion_rule is PromotionRule.MUST_NOT
    return Refusal.MUST_NOT if by_rule else Refusal.IGNORED_HOST, reason


def why_no_source(replica: Instance) -> tuple[Refusal, str] | None:
    """Return why no server could replicate from a replica after its promotion; None if others could."""
    if not replica.log_bin:
        return Refusal.NO_BINLOG, "its binary log is off"
    if not replica.log_replica_updates:
        return Refusal.NO_LOG_REPLICA_UPDATES, "its log_replica_updates is off"
    return None


def _refusal(replica: Instance, field: Field) -> tuple[Refusal, str] | None:
    """Return why a replica may not be promoted, reasons that cannot be overridden first; None if it may."""
    if replica.key in field.stuck:
        return Refusal.APPLIER_FAILED, field.stuck[replica.key]
    broken = why_broken(replica, field.failed.key, field.flavor if field.by_gtid else None)
    if broken is not None:
        return broken
    if field.behind(replica) is None:
        return Refusal.POSITION_UNKNOWN, "its position could not be read"
    return why_banned(replica, field.policy) or why_no_source(replica) or _too_high(replica, field)


def _partial(ordered: Sequence[Instance], refused: Container[InstanceKey]) -> Iterator[tuple[InstanceKey, str]]:
    """Yield replicas that have less data than their GTIDs suggest, with the reason.

    Filtered changes are in their GTID sets as empty transactions. This matters only if a replica with all data may be
    promoted; filters that all replicas have are part of the cluster's design.
    """
    able = [replica for replica in ordered if replica.key not in refused]
    whole = next((replica for replica in able if has_filters(replica) is False), None)
    if whole is not None:
        for replica in able:
            if has_filters(replica):
                yield replica.key, f"its replication filters exclude some changes that {whole.key} has"


def why_lost(replica: Instance, chosen: Instance, field: Field, *, caught_up: bool = False) -> str:
    """Return why a replica cannot replicate from the new primary; empty if it can.

    Args:
        caught_up: The new primary will first get everything that the old one has, as in a switchover.
    """
    if not replica.reading.last_check_valid:
        return "unreachable: " + (replica.reading.error or "its last probe failed")
    if replica.key in field.stuck:
        return "its relay log has changes that it has not applied"
    objection = why_not_replicate_from(replica, chosen, field.policy, promoted=field.by_gtid)
    if field.by_gtid:
        objection = objection or _no_gtid(replica, field.failed.key, field.flavor)
    if objection:
        return f"cannot replicate from {chosen.key}: {objection}"
    if not field.by_gtid:
        return "" if caught_up else _why_elsewhere(replica, chosen, field.failed.key)
    theirs = field.holdings[chosen.key]
    if caught_up and theirs.everything is not None:
        theirs = replace(theirs, everything=union(theirs.everything, field.newest))
    return why_diverged(field.holdings[replica.key], theirs, chosen)


def _why_elsewhere(replica: Instance, chosen: Instance, source: InstanceKey) -> str:
    """Return why a replica without GTID has no known position in the binary log of the chosen one."""
    mine, theirs = received_position(replica, source), received_position(chosen, source)
    if mine is not None and mine == theirs:
        return ""
    return f"is at a different position than the new primary: its positions are not valid on {chosen.key} without GTID"


def why_diverged(mine: Held, theirs: Held, source: Instance) -> str:
    """Return why the transactions of an instance keep it from replicating from a source; empty if they do not."""
    if mine.everything is None or mine.replicated is None or theirs.everything is None:
        return "its position could not be read"
    ahead = missing(mine.replicated, theirs.everything)
    if ahead:
        return f"it has transactions that {source.key} lacks: {ahead}"
    unlogged = bool(source.channels_in_use) and not source.log_replica_updates
    gone = theirs.everything if unlogged else purged(source)
    if gone is None or missing(gone, mine.everything):
        why = "does not log replicated changes, such as" if unlogged else "has purged transactions it lacks"
        lacks = f" {missing(gone, mine.everything)}, which it lacks" if unlogged and gone is not None else ""
        return f"cannot replicate from {source.key}, which {why}{lacks}"
    if isinstance(mine.everything, MariadbGtidSet) and isinstance(theirs.everything, MariadbGtidSet):
        parted = mine.everything.parted_domains(theirs.everything)
        if parted:
            return f"its history has diverged from that of {source.key} in domain {min(parted)}"
    return ""


def choose_candidate(
    failed: Instance,
    replicas: Sequence[Instance],
    policy: PlanningPolicy = DEFAULT_POLICY,
    stuck: Mapping[InstanceKey, str] = MappingProxyType({}),
    *,
    excluded: Mapping[InstanceKey, str] = MappingProxyType({}),
    wanted: bool = False,
) -> Choice:
    """Choose among the direct replicas of a failed primary.

    Args:
        replicas: All of its direct replicas, reachable or not, as read after the failure.
        stuck: Replicas that do not apply their relay log, with the reason.
        excluded: Replicas whose promotion has failed, with the reason.
        wanted: An operator requested the promotion, so overridable refusals do not count.
    """
    field = _field(failed, replicas, policy, stuck)
    ordered = tuple(sorted(replicas, key=lambda replica: _order(replica, field)))
    refused = {replica.key: reason for replica in ordered if (reason := _refusal(replica, field)) is not None}
    reachable = {replica.key for replica in ordered if replica.reading.last_check_valid}
    refused.update({key: (Refusal.MUST_NOT, why) for key, why in excluded.items() if key in reachable})
    refused.update({key: (Refusal.FILTERS_DIFFER, why) for key, why in tuple(_partial(ordered, refused))})
    regular = next((replica for replica in ordered if replica.key not in refused), None)
    left = (LAST_RESORT, IF_WANTED) if wanted else (LAST_RESORT,)
    resorts = (next((replica for replica in ordered if refused[replica.key][0] in why), None) for why in left)
    chosen = regular or next(filter(None, resorts), None)
    return _choice(chosen, ordered, refused, field)


def _choice(
    chosen: Instance | None,
    ordered: tuple[Instance, ...],
    refused: Mapping[InstanceKey, tuple[Refusal, str]],
    field: Field,
) -> Choice:
    others = [replica for replica in sorted(ordered, key=lambda candidate: candidate.key) if replica is not chosen]
    lost = {replica.key: why for replica in others if chosen and (why := why_lost(replica, chosen, field))}
    followers = tuple(replica for replica in others if chosen and replica.key not in lost)
    listed = _listed(ordered, chosen, refused, lost, field)
    return Choice(listed, chosen, followers, lost, field, ordered, refused)


def _listed(
    ordered: Sequence[Instance],
    chosen: Instance | None,
    refused: Mapping[InstanceKey, tuple[Refusal, str]],
    lost: Mapping[InstanceKey, str],
    field: Field,
) -> tuple[PromotionCandidate, ...]:
    first = [replica for replica in ordered if replica is chosen]
    eligible = [replica for replica in ordered if replica is not chosen and replica.key not in refused]
    rest = [replica for replica in ordered if replica is not chosen and replica.key in refused]
    entries = []
    for replica in (*first, *eligible, *rest):
        refusal, why = refused.get(replica.key, (None, ""))
        position = _position(replica, field)
        if replica is chosen:
            reason = (
                f"last resort: {why}, but no other replica may be promoted" if why else f"{position}; first in order"
            )
            entries.append(_entry(replica, CandidateVerdict.CHOSEN, reason, field))
        elif refusal is None:
            reason = f"{position}; another replica is preferred{_fate(replica, lost)}"
            entries.append(_entry(replica, CandidateVerdict.ELIGIBLE, reason, field))
        else:
            fate = "" if refusal is Refusal.UNREACHABLE else _fate(replica, lost)
            entries.append(replace(_entry(replica, CandidateVerdict.REFUSED, why + fate, field), refusal=refusal))
    return ranked(entries)


def ranked(entries: Sequence[PromotionCandidate]) -> tuple[PromotionCandidate, ...]:
    """Return candidates with the chosen one first, the refused ones last, and their ranks."""
    kept = sorted(
        entries,
        key=lambda candidate: (
            candidate.verdict is not CandidateVerdict.CHOSEN,
            candidate.verdict is CandidateVerdict.REFUSED,
        ),
    )
    return tuple(
        replace(candidate, rank=0 if candidate.verdict is CandidateVerdict.REFUSED else place)
        for place, candidate in enumerate(kept, start=1)
    )


def _fate(replica: Instance, lost: Mapping[InstanceKey, str]) -> str:
    return f"; lost: {lost[replica.key]}" if replica.key in lost else ""


def _position(replica: Instance, field: Field) -> str:
    if not field.by_gtid:
        where = received_position(replica, field.failed.key)
        return f"received up to {where.file}:{where.position}" if where is not None else "its position is not known"
    lacks = field.lacking[replica.key]
    description = f"lacks {lacks}, which other replicas received" if lacks else "received the most transactions"
    errant = field.holdings[replica.key].errant
    return (
        f"{description}; has errant transactions that {field.failed.key} never had: {errant}" if errant else description
    )


def _entry(replica: Instance, verdict: CandidateVerdict, reason: str, field: Field) -> PromotionCandidate:
    everything = field.holdings[replica.key].everything
    return PromotionCandidate(
        instance=replica.key,
        verdict=verdict,
        reason=reason,
        received_gtid_set=str(everything) if everything is not None else "",
        missing_gtid_set=str(field.lacking[replica.key] or empty_set(field.flavor)),
    )
