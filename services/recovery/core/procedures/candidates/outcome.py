"""Predicts the outcome of promoting a replica: its data, the replicas that follow it, and whether it can commit. Pure.

A failover, a switchover and a dry run all use `predict_outcome`. The same rules decide which replicas send semi-sync
acknowledgements. See `docs/reference/safety.md#the-choice-of-a-replica`.

Replicas are compared by the transactions that they have *received*: as GTID sets, or by file and offset if they do not
use GTID auto-positioning. A *donor* is a replica from which the candidate fetches missing transactions before its
promotion. A replica is *lost* if it cannot replicate after the promotion.

Example of the GTID sets in `ReplicaSet`. The primary has the UUID `p`. db2 has received p:1-100, and has written e:1
itself. db3 has received p:1-105.

    holdings[db2].everything   p:1-100,e:1   all that db2 has executed or received
    holdings[db2].errant       e:1           the part that the primary never had
    holdings[db2].replicated   p:1-100       the part that came from the primary
    histories[db2]             p:1-100       `replicated`, plus "errant" GTIDs of `p` that the primary lost in a crash
    available_gtids            p:1-105       the union of all histories; unreachable replicas have none
    missing_gtids[db2]         p:101-105     `available_gtids` without `everything`
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.cluster.stops import STOPPED
from services.recovery.core.model.operations import Threads
from services.recovery.core.model.servers.commit_times import why_cannot_match
from services.recovery.core.model.servers.positions import (
    ReplicaTransactions,
    get_failover_source,
    get_received_position,
    get_unapplied,
    has_applied_relay_log,
)
from services.recovery.core.model.servers.replicas import Replicas, why_no_gtid
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.recovery.core.procedures.candidates.eligibility import (
    check_location,
    check_policy,
    why_applier_failed,
    why_no_source,
)
from services.recovery.core.safety.donors import get_drift_from_donor, why_no_donor, without_delay
from services.shared.mysql.extra_transactions import logged_alone
from services.shared.registry.durability import is_remote, may_acknowledge
from services.shared.registry.policy import Durability, LossRule, Policy
from services.shared.topology.drift import Drifts
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True)
class ReplicaSet(Replicas):
    """The replicas of a primary, with all that decides which of them can be promoted.

    Attributes:
        indirect: The replicas of `replicas`.
        stuck: Replicas that do not apply their relay log, with the reason.
        without_donor: Replicas that must not use a donor, for example because an earlier attempt has failed.
        is_switchover: The candidate first gets everything from the primary itself.
        promotes: False if the candidate stays a replica, and only becomes the source of the others.
        stopped: The replicas with threads that stay stopped; see `Situation.get_threads_to_keep_stopped`.
        in_backup: The stopped replicas whose SQL thread a failover may start, to use them as candidate or donor.
    """

    cluster: Cluster
    indirect: Sequence[Instance] = ()
    stuck: Mapping[InstanceKey, str] = field(default_factory=dict)
    without_donor: frozenset[InstanceKey] = frozenset()
    is_switchover: bool = False
    promotes: bool = True
    stopped: Mapping[InstanceKey, Threads] = field(default_factory=dict)
    in_backup: frozenset[InstanceKey] = frozenset()

    @classmethod
    def of(cls, situation: Situation) -> ReplicaSet:
        replicas = situation.replicas
        direct = {situation.failed, *(replica.key for replica in replicas)}
        below = (server for replica in replicas for server in situation.snapshot.direct_replicas(replica.key))
        indirect = [server for server in below if server.key not in direct]
        stopped = {
            server.key: threads
            for server in (*replicas, *indirect)
            if (threads := situation.get_threads_to_keep_stopped(server))
        }
        stopped_servers = (server for server in (*replicas, *indirect) if server.key in stopped)
        return cls(
            situation.primary,
            replicas,
            situation.cluster,
            indirect,
            situation.stuck,
            situation.passed_over,
            stopped=stopped,
            in_backup=frozenset(server.key for server in stopped_servers if situation.is_stopped_for_backup(server)),
        )

    @property
    def policy(self) -> Policy:
        return self.cluster.policy

    @cached_property
    def histories(self) -> Mapping[InstanceKey, GtidSet]:
        """The transactions of the primary on each reachable replica whose position is known."""
        histories = {}
        for replica in self.reachable:
            holding = self.holdings[replica.key]
            if holding.replicated.is_known:
                # Discovery reports the transactions that a primary lost in a crash as errant.
                written = holding.errant and holding.everything.only_uuids(filter(None, [self.failed.server_uuid]))
                histories[replica.key] = holding.replicated.including(written)
        return histories

    @cached_property
    def available_gtids(self) -> GtidSet:
        """All transactions of the primary that reachable replicas have."""
        return NO_GTIDS.including(*self.histories.values())

    @cached_property
    def has_complete_replica(self) -> bool:
        """Whether a direct replica is known to have the rows of all its transactions."""
        return any(self.cluster.may_lack_rows(replica) is False for replica in self.replicas)

    @cached_property
    def immovable(self) -> Mapping[InstanceKey, str]:
        """The replicas that can follow no candidate, with the reason."""
        return {replica.key: why for replica in self.replicas if (why := self._why_immovable(replica))}

    def _why_immovable(self, replica: Instance) -> str:
        if not replica.responds:
            return "unreachable: " + (replica.reading.error or "its last probe failed")
        if replica.key in self.stuck:
            return "its relay log has changes that it has not applied"
        if replica.key in self.stopped and not self.by_gtid:
            return f"{STOPPED}, and without GTID it must have all changes first"
        return why_no_gtid(replica, self.failed.key, self.flavor) if self.by_gtid else ""

    @cached_property
    def missing_gtids(self) -> Mapping[InstanceKey, GtidSet]:
        """The available transactions that each direct replica lacks, if its position is known."""
        gtids_by_replica = ((key, holding.everything) for key, holding in self.holdings.items())
        return {key: self.available_gtids - gtids for key, gtids in gtids_by_replica if gtids.is_known}

    def group_replicas_ahead(self, key: InstanceKey) -> Sequence[Sequence[Instance]]:
        """Return the reachable replicas that would give a direct replica transactions, grouped by gain, most first."""
        lacking, own_gtids = str(self.missing_gtids[key]), self.holdings[key].everything
        if lacking not in self._groups_ahead:
            by_gain = defaultdict[int, list[Instance]](list)
            for replica in self.reachable:
                by_gain[(self.histories.get(replica.key, NO_GTIDS) - own_gtids).count()].append(replica)
            self._groups_ahead[lacking] = [by_gain[gain] for gain in sorted(by_gain, reverse=True) if gain]
        return self._groups_ahead[lacking]

    @cached_property
    def _groups_ahead(self) -> dict[str, Sequence[Sequence[Instance]]]:
        """The results of `group_replicas_ahead`, which are equal for replicas that lack the same transactions."""
        return {}

    def measure_gap(self, replica: Instance) -> int | None:
        """Return how far a direct replica is behind the most advanced one; None = unknown.

        The unit is transactions if the replicas use GTIDs, and a reachable replica has at least one of the primary.
        Otherwise file positions are compared, and the result is the number of reachable replicas that are ahead.
        """
        if self.by_gtid:
            missing_gtids = self.missing_gtids.get(replica.key)
            if missing_gtids is None:
                return None
            if self.available_gtids:
                return missing_gtids.count()
        # Without GTIDs, or with only empty GTID sets, file positions alone can tell the replicas apart.
        position = get_received_position(replica, self.failed.key)
        if position is None:
            return 0 if self.by_gtid else None  # No replica received anything, so none is behind.
        other_positions = (get_received_position(other, self.failed.key) for other in self.reachable)
        return sum(1 for other in other_positions if other is not None and other.follows(position))

    def has_errant(self, replica: Instance) -> bool:
        """Return whether a replica has errant transactions, also if its MariaDB position has passed them."""
        if (holding := self.holdings.get(replica.key)) is None:
            return bool(replica.errant_gtid_set)
        if holding.errant or replica.mariadb_gtid_state is None:
            return bool(holding.errant)
        return bool(logged_alone(replica, [self.failed, *(other for other in self.reachable if other is not replica)]))

    def is_slow(self, replica: Instance) -> bool:
        """Return whether a replica needs a long time to apply its relay log; an unknown lag counts as long."""
        source = get_failover_source(replica, self.failed.key)
        lag = replica.lag_behind(source)
        return (lag is None or lag > self.policy.reasonable_maintenance_lag) and has_applied_relay_log(
            replica, source
        ) is False

    def is_worth_waiting_for(self, replica: Instance) -> bool:
        """Return whether a failover should wait for a replica to apply its relay log, however long that takes.

        Under strict durability, only semi-sync replicas are worth the wait. If only an asynchronous replica has
        received a transaction, no client has seen that transaction committed.
        """
        policy = self.policy
        if policy.is_strict:
            return may_acknowledge(replica) or replica.key in self.cluster.acknowledgers
        return policy.loss_rule is not LossRule.AVAILABILITY_FIRST


@dataclass(frozen=True, slots=True)
class Outcome:
    """The predicted result of promoting one candidate.

    Attributes:
        donor: None if the candidate needs no donor, or no replica can serve as its donor.
        drift: The data drift that the candidate gets together with the donor's transactions.
        gtids: The candidate's transactions at the promotion; None if unknown.
        behind: How far the candidate then still is behind the reachable replicas, in the unit of
            `ReplicaSet.measure_gap`; 0 if unknown. It only compares candidates: `estimate_loss` states the loss.
        sources: The new source of each replica that is not lost: the candidate, or else the donor.
        lost: The lost replicas, with the reason.
        why_commits_wait: Why commits would hang after the promotion; empty if they would complete.
        degrades: Commits would complete only because the policy lets them continue without a replica.
        is_slow: The candidate or its donor needs more than `reasonable_maintenance_lag` to apply its relay log.
    """

    candidate: Instance
    donor: Instance | None
    drift: Drifts
    gtids: GtidSet
    behind: int
    sources: Mapping[InstanceKey, InstanceKey]
    lost: Mapping[InstanceKey, str]
    why_commits_wait: str
    degrades: bool
    is_slow: bool


class CatchUp(NamedTuple):
    """The data that a candidate gets before its promotion. The fields are those of `Outcome`."""

    candidate: Instance
    donor: Instance | None
    gtids: GtidSet
    behind: int


def predict_catch_up(replica_set: ReplicaSet, candidate: Instance) -> CatchUp:
    donor, gtids = _choose_donor(replica_set, candidate)
    if gtids.is_known and replica_set.by_gtid and replica_set.available_gtids:
        behind = (replica_set.available_gtids - gtids).count()
    elif replica_set.is_switchover:  # The candidate first gets everything from the primary.
        behind = 0
    else:
        # There are no GTID sets to compare, so use the gap of the server whose position the candidate reaches. An
        # unknown gap becomes 0, which does not claim that nothing is lost: `choose_candidate` normally refuses such a
        # replica, and `estimate_loss` reports an unknown loss if it is promoted nevertheless.
        behind = replica_set.measure_gap(donor or candidate) or 0
    return CatchUp(candidate, donor, gtids, behind)


def assign_sources(
    replica_set: ReplicaSet, catch_up: CatchUp, replicas: Sequence[Instance]
) -> tuple[dict[InstanceKey, InstanceKey], dict[InstanceKey, str]]:
    """Return `Outcome.sources` and `Outcome.lost` for some of the direct replicas."""
    candidate, donor, gtids, _ = catch_up
    sources, lost = {}, {}
    for replica in replicas:
        if replica.key == candidate.key:
            continue
        if why := _why_lost(replica_set, replica, candidate, gtids):
            lost[replica.key] = why
        else:
            sources[replica.key] = candidate.key
    # A replica that cannot follow the candidate may still follow the donor, for example if the candidate has purged
    # binary logs that the replica needs.
    if lost and donor and donor.key not in replica_set.stopped and not _why_lost(replica_set, donor, candidate, gtids):
        for replica in replicas:
            if replica.key in lost and not _why_lost(replica_set, replica, donor, gtids, stays_replica=True):
                sources[replica.key] = donor.key
                del lost[replica.key]
    return sources, lost


def predict_outcome(replica_set: ReplicaSet, candidate: Instance) -> Outcome:
    """Return what the promotion of a direct or indirect replica would lead to, whether policy allows it or not."""
    _, donor, gtids, behind = catch_up = predict_catch_up(replica_set, candidate)
    sources, lost = assign_sources(replica_set, catch_up, replica_set.replicas)
    is_slow = replica_set.is_slow(candidate) or (
        donor is not None and donor.key in sources and replica_set.is_slow(donor)
    )
    why_commits_wait = _why_commits_wait(replica_set, candidate, sources)
    degrades = bool(why_commits_wait) and replica_set.policy.may_degrade and not candidate.fails_writes
    drift = () if donor is None else get_drift_from_donor(donor, candidate, replica_set.cluster)
    return Outcome(
        candidate, donor, drift, gtids, behind, sources, lost, "" if degrades else why_commits_wait, degrades, is_slow
    )


# Transactions that the candidate gets.


def _choose_donor(replica_set: ReplicaSet, candidate: Instance) -> tuple[Instance | None, GtidSet]:
    """Return the donor that gives a candidate the most, and the transactions that the candidate then has.

    The donor is None if the candidate needs none, or no usable replica would give it more. The transactions are None if
    the candidate's position is unknown. The donor of an indirect candidate is always its own source.
    """
    if candidate.key not in replica_set.holdings:  # An indirect replica continues to read from its source.
        source = next(replica for replica in replica_set.replicas if replica.key in candidate.sources)
        return source, _add_donor_gtids(replica_set, candidate, candidate.executed_gtids, source)
    own_gtids = replica_set.holdings[candidate.key].everything
    if not replica_set.by_gtid or not replica_set.missing_gtids.get(candidate.key):
        return None, own_gtids
    if replica_set.is_switchover:
        return None, own_gtids | replica_set.available_gtids
    if candidate.key in replica_set.without_donor:
        return None, own_gtids

    def rank_donor(donor: Instance) -> tuple[object, ...]:
        has_drift = bool(get_drift_from_donor(donor, candidate, replica_set.cluster))
        has_errant, is_stopped = bool(replica_set.holdings[donor.key].errant), donor.key in replica_set.stopped
        return has_drift, has_errant, is_stopped, replica_set.is_slow(donor), donor.key

    best: tuple[Instance | None, GtidSet] = None, own_gtids
    missing_count = replica_set.missing_gtids[candidate.key].count()
    for donors in replica_set.group_replicas_ahead(candidate.key):
        for donor in sorted(donors, key=rank_donor):
            if why_no_donor(donor, candidate, replica_set.failed, replica_set.cluster):
                continue
            combined_gtids = _add_donor_gtids(replica_set, candidate, own_gtids, donor)
            if not (count := (replica_set.available_gtids - combined_gtids).count()):
                return donor, combined_gtids
            if count < missing_count:
                best, missing_count = (donor, combined_gtids), count
    return best


def _add_donor_gtids(replica_set: ReplicaSet, candidate: Instance, own_gtids: GtidSet, donor: Instance) -> GtidSet:
    """Return the transactions of a candidate after it has fetched from a donor.

    The donor's relay log counts only if the donor will apply it, and can then replicate from the candidate.
    """
    donor_gtids = replica_set.holdings[donor.key].everything.or_empty() or own_gtids
    combined_gtids = own_gtids | donor_gtids
    if _waits_for_relay_log(replica_set, donor) and not _why_lost(replica_set, donor, candidate, combined_gtids):
        return combined_gtids
    return own_gtids | donor_gtids.without(get_unapplied(donor, replica_set.failed.key))


def can_pass_on_last_write(replica_set: ReplicaSet, replica: Instance, outcome: Outcome) -> bool:
    """Return whether the candidate would also get a new transaction that only `replica` has received."""
    candidate = outcome.candidate
    if replica.key == candidate.key:
        return True
    follows = outcome.sources.get(replica.key) == candidate.key and candidate.key in replica_set.holdings
    is_donor = follows and not why_no_donor(replica, candidate, replica_set.failed, replica_set.cluster)
    return is_donor and _waits_for_relay_log(replica_set, replica)


def _waits_for_relay_log(replica_set: ReplicaSet, donor: Instance) -> bool:
    """Return whether a failover waits until a donor has applied its relay log."""
    if donor.key not in replica_set.in_backup and _why_not_applied(replica_set, donor):
        return False
    if not replica_set.is_slow(donor) or replica_set.is_worth_waiting_for(donor):
        return True
    # Wait for a donor that could be promoted, which would take as long, but not for a reporting or backup replica.
    return (
        not replica_set.cluster.why_banned(donor)
        and check_policy(donor, replica_set.failed, replica_set.failed.key, replica_set.policy) is None
    )


def _why_not_applied(replica_set: ReplicaSet, replica: Instance) -> str:
    """Return why a server that stays a replica does not apply its relay log now; empty if it does."""
    if replica.configured_delay:
        return "it is a delayed replica"
    if replica.key in replica_set.stopped:
        return STOPPED
    return replica_set.stuck.get(replica.key) or why_applier_failed(replica, replica_set.failed.key)


# Replicas that can follow.


def _why_lost(
    replica_set: ReplicaSet,
    replica: Instance,
    source: Instance,
    source_gtids: GtidSet,
    *,
    stays_replica: bool = False,
) -> str:
    """Return why a replica cannot replicate from `source` once that has `source_gtids`, or "" if it can.

    With `stays_replica`, `source` is a donor that is not promoted, so it keeps its delay and its channel.
    """
    failed, is_promoted = replica_set.failed.key, replica_set.promotes and not stays_replica
    if replica.key in replica_set.immovable:
        return replica_set.immovable[replica.key]
    source = without_delay(source) if is_promoted else source
    refusal = why_not_replicate_from(replica, source, replica_set.policy, promoted=is_promoted and replica_set.by_gtid)
    if replica.series and not source.series:
        refusal = refusal or "the version there is not known"
    if refusal:
        return f"cannot replicate from {source.key}: {refusal}"
    if not replica_set.by_gtid:
        return "" if replica_set.is_switchover else _why_no_file_position(replica_set, replica, source)
    if diverged := why_diverged(replica_set.holdings[replica.key], source, source_gtids):
        return diverged
    if only_relayed := find_only_in_relay_log(replica, failed, source if source.logs_what_it_replicates else None):
        lag, limit = replica.lag_behind(failed), replica_set.policy.reasonable_maintenance_lag
        is_late = lag is not None and lag > limit
        if why := _why_not_applied(replica_set, replica) or ("it lags too much to apply them first" if is_late else ""):
            return f"{source.key} cannot send {only_relayed}, which are only in its relay log, and {why}"
    return ""


def find_only_in_relay_log(replica: Instance, old_source: InstanceKey, new_source: Instance | None) -> GtidSet:
    """Return the unapplied transactions of a replica that its next source has purged: it must apply them first.

    Args:
        new_source: None if the next source has logged none of these transactions.
    """
    if new_source is not None and not new_source.purged_gtids.or_empty():
        return NO_GTIDS
    unapplied_gtids = get_unapplied(replica, old_source).or_empty()
    if new_source is not None and (purged_gtids := unapplied_gtids & new_source.purged_gtids).is_known:
        return purged_gtids
    return unapplied_gtids


def _why_no_file_position(replica_set: ReplicaSet, replica: Instance, chosen: Instance) -> str:
    """Return why a replica without GTIDs has no matching position in the binary log of `chosen`, or "" if it has."""
    source = replica_set.failed.key
    position, chosen_position = get_received_position(replica, source), get_received_position(chosen, source)
    if position is not None and position == chosen_position:
        return ""
    if position is None or chosen_position is None:
        why = "one of the two positions is not known"
    elif chosen_position.follows(position):
        why = why_cannot_match(replica, chosen)
    else:
        why = "it has received more"
    return why and f"is at a different position than {chosen.key}, and cannot follow it without GTID: {why}"


def why_diverged(replica_holding: ReplicaTransactions, source: Instance, source_gtids: GtidSet) -> str:
    """Return why a replica's GTIDs keep it from replicating from `source`, or "" if they do not."""
    if not (extra_gtids := replica_holding.replicated - source_gtids).is_known:
        return "its position could not be read"
    if extra_gtids:
        return f"it has transactions that {source.key} lacks: {extra_gtids}"
    if source.channels_in_use and not source.logs_what_it_replicates:  # It can send none of its present transactions.
        if unlogged_gtids := source_gtids - replica_holding.everything:
            return (
                f"cannot replicate from {source.key}, which does not log replicated changes, such as {unlogged_gtids},"
                " which it lacks"
            )
    elif not replica_holding.everything.has_reached(source.purged_gtids):
        return f"cannot replicate from {source.key}, which has purged transactions it lacks"
    if diverged_domains := replica_holding.everything.parted_domains(source_gtids):
        return f"its history has diverged from that of {source.key} in domain {min(diverged_domains)}"
    return ""


# Commits afterwards.


def _why_commits_wait(replica_set: ReplicaSet, candidate: Instance, sources: Mapping[InstanceKey, InstanceKey]) -> str:
    """Return why commits on a candidate would hang after its promotion, or "" if they would complete.

    They hang if its write probe fails, or if strict durability is in force and none of its future replicas would
    acknowledge. `sources` is as in `Outcome`.
    """
    cluster = replica_set.cluster
    if candidate.fails_writes:
        return f"the write probe of {candidate.key} fails"
    if not (cluster.policy.is_strict and cluster.remembered.strict):  # Only strict commits wait forever.
        return ""
    followers = [replica for replica in replica_set.replicas if sources.get(replica.key) == candidate.key]
    followers += (
        replica for replica in replica_set.indirect if candidate.key in replica.sources and replica.replicating
    )
    reasons = {
        replica.key: cluster.hands_off.get(replica.key) or why_no_acknowledger(replica, candidate, followers, cluster)
        for replica in followers
    }
    reasons |= {
        key: STOPPED for key, threads in replica_set.stopped.items() if key in reasons and Threads.IO in threads
    }
    # A follower without a reason would acknowledge.
    if not all(reasons.values()):
        return ""
    details = "; ".join(f"{key}: {why}" for key, why in reasons.items())
    return f"{candidate.key} would have no semi-sync replica" + (f" ({details})" if details else "")


def why_no_acknowledger(replica: Instance, primary: Instance, siblings: Iterable[Instance], cluster: Cluster) -> str:
    """Return why a server should not acknowledge commits as a direct replica of a primary; empty if it should.

    A replica should acknowledge only if a failover could recover a transaction from it, by promoting it or by using it
    as the donor. Only its configuration counts. A transient state such as lag must not stop the commits of the primary;
    the dry run reports it instead.
    """
    policy = cluster.policy
    if policy.durability is Durability.ASYNC:
        return "durability is async"
    if replica.semi_sync.priority == 0:
        return "its semi-sync priority is 0"
    if policy.durability is Durability.STRICT_CROSS_SITE and not is_remote(replica, primary):
        return "it is not known to be in another data centre"
    if replica.configured_delay:
        return "it is a delayed replica"
    if len(replica.channels) > 1:
        return "it has several sources"
    if replica.has_filters and any(other.has_filters is False for other in siblings if other.key != primary.key):
        return "its replication filters exclude some changes"
    if (no_source := why_no_source(replica)) is not None:
        is_banned = replica.promotion_rule is PromotionRule.MUST_NOT or policy.ignores(replica.key)
        if is_banned or check_location(replica, primary, policy):
            return f"it is never promoted, and {no_source[1]}"
    return ""
