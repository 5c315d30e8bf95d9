"""Plans a switchover: which replica takes over, or why none can. Pure."""

from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import Situation, describe_unreachable
from services.recovery.core.model.plan import Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.recovery.core.procedures.candidates.choice import Choice, choose_candidate, explain_choice
from services.recovery.core.procedures.candidates.eligibility import check_policy, why_no_source
from services.recovery.core.procedures.candidates.outcome import Outcome, ReplicaSet, predict_outcome
from services.recovery.core.procedures.candidates.refusals import RefusedPlan, refuse_plan, why_no_target
from services.recovery.core.procedures.changes.upstream import why_upstream_stays
from services.recovery.core.procedures.promotion.failover_plan import why_not_sole_primary
from services.recovery.core.safety.loss_rule import check_loss
from services.shared.replication.readiness import FailedCheck, text_of
from services.shared.topology.drift import drift_text, why_loss_hidden
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.unlogged import why_log_is_off, why_unlogged

NO_LOSS = Loss(
    LossState.PROVEN_NONE,
    "",
    "the primary is made read-only first, and is replaced only by a replica with all its transactions",
)
_LIMITED_BY_POLICY: Final = frozenset({FailedCheck.LAGS, FailedCheck.DELAYED, FailedCheck.DRIFT})
"""The failed readiness checks that a target may have, as far as the policy or the request allows."""


def plan_switchover(situation: Situation) -> Plan:
    """Plan a switchover to the named replica, to the only one, or to the best."""
    # A busy replica nearly always has unapplied transactions. Writes are blocked only once it keeps up.
    situation = situation.with_policy(replace(situation.policy, fail_promotion_if_applier_behind=False))
    choice = choose_candidate(replace(ReplicaSet.of(situation), indirect=(), is_switchover=True, in_backup=frozenset()))
    partner = next((replica for replica in situation.replicas if situation.primary.sources == (replica.key,)), None)
    refusal = why_not_sole_primary(situation, partner.key if partner else None) or _why_primary_is_unfit(situation)
    if partner is not None:
        refusal = refusal or _why_pair_cannot_switch(situation, partner)
        situation = replace(situation, target=partner.key)
    if refusal is not None:
        return refuse_plan(situation, explain_choice(choice, choice.best), *refusal)
    targets, refusal = _list_targets(situation, choice)
    for target in targets:
        if (problem := _why_target_is_unfit(situation, choice, target)) is None:
            target_outcome = _predict_outcome(situation, choice, target)
            if (problem := _why_siblings_cannot_follow(situation, target_outcome)) is None:
                return _build_plan(situation, choice, target_outcome)
        refusal = refusal or problem  # The reason for the best replica is the most useful one.
    assert refusal is not None
    return refuse_plan(situation, explain_choice(choice, choice.best), *refusal)


def _why_pair_cannot_switch(situation: Situation, partner: Instance) -> RefusedPlan | None:
    """Return why two co-primaries cannot exchange roles.

    Both keep their channels, so the partner must be the target.
    """
    primary = situation.primary
    if situation.target not in (None, partner.key):
        remedy = "switch over to that one, or end the pair"
        return PlanRefusal.PRIMARY_NOT_UNIQUE, f"{primary.key} has the co-primary {partner.key}: {remedy}"
    if partner.read_only is not True or partner.takes_writes:
        return (
            PlanRefusal.PRIMARY_NOT_UNIQUE,
            f"the co-primary {partner.key} may take writes too, and must be read-only",
        )
    if (
        primary.uses_file_position(partner.key)
        or partner.uses_file_position(primary.key)
        or not situation.options.start_replication
    ):
        return PlanRefusal.NOT_SUPPORTED, "co-primaries need GTID positioning for a switchover, and keep replicating"
    if not primary.replicating:
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} does not replicate from its co-primary"
    return None


def _why_primary_is_unfit(situation: Situation) -> RefusedPlan | None:
    primary = situation.primary
    if not primary.responds:
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} does not respond; plan a failover instead"
    if not situation.cluster.is_serving(primary):
        return PlanRefusal.PRIMARY_READ_ONLY, f"{primary.key} is read-only, or its read_only is not known"
    if log_reason := why_log_is_off(primary):
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{log_reason}; restart it as the primary, and rebuild its replicas"
    if primary.co_primary and not any(replica.key in primary.sources for replica in situation.replicas):
        remedy = "first remove its replication channel"
        return PlanRefusal.NOT_SUPPORTED, f"{primary.key} is in a ring of three or more servers: {remedy}"
    if upstream_reason := why_upstream_stays(primary, situation):
        return PlanRefusal.VETO, upstream_reason
    return None


def _list_targets(situation: Situation, choice: Choice) -> tuple[tuple[Instance, ...], RefusedPlan | None]:
    """Return the replicas to try as the target, best first, and the refusal if there are none."""
    replicas = situation.replicas
    if not replicas:
        return (), (PlanRefusal.NO_REPLICAS, f"{situation.failed} has no replicas")
    if situation.target is not None:
        named_replicas = tuple(replica for replica in replicas if replica.key == situation.target)
        reason = why_no_target(situation, situation.target)
        return named_replicas, None if named_replicas else (PlanRefusal.SUCCESSOR_NOT_DIRECT_REPLICA, reason)
    replicas = tuple(replica for replica in replicas if not situation.cluster.standby_of(replica.key)) or replicas
    if len(replicas) == 1:
        return replicas, None
    if not situation.options.choose_successor:
        reason = f"{situation.failed} has {len(replicas)} replicas: name one, or let primacy choose the best"
        return (), (PlanRefusal.SUCCESSOR_NOT_INDICATED, reason)
    best_key = choice.best and choice.best.candidate.key
    # A refusal by the policy is left to `_why_target_is_unfit`, which reports it.
    allowed_replicas = (
        replica
        for replica in choice.ordered
        if (replica.key not in choice.refusals or choice.refusals[replica.key][0].is_by_policy)
        and not why_no_source(replica)
    )
    targets = tuple(sorted(allowed_replicas, key=lambda replica: replica.key != best_key))
    reason = "no replica can be promoted without losing others"
    return targets, None if targets else (PlanRefusal.SUCCESSOR_NOT_DEDUCIBLE, reason)


def _why_target_is_unfit(situation: Situation, choice: Choice, target: Instance) -> RefusedPlan | None:
    cluster, is_by_position = situation.cluster, _are_all_by_position(choice, target)
    if standby := cluster.standby_of(target.key):
        return PlanRefusal.SUCCESSOR_BANNED, f"{target.key} belongs to a standby: name it, with --to {standby}"
    if target.key in cluster.drained:
        return PlanRefusal.SUCCESSOR_BANNED, f"{target.key} is drained"
    # Compare again, because discovery's comparison may be older.
    errant = None if is_by_position else _find_errant_gtids(situation, choice, target)
    fresh_target = replace(target, reading=replace(target.reading, outdated=False), errant_gtid_set=str(errant or ""))
    readiness = cluster.readiness_of(fresh_target, situation.primary, by_gtid=not is_by_position)
    # The only replica needs no binary log if it uses GTIDs, because no sibling must replicate from it.
    accepted_checks = _LIMITED_BY_POLICY | (
        set() if is_by_position or len(situation.replicas) > 1 else {FailedCheck.NO_LOG}
    )
    if failed_checks := [
        reason for reason in readiness.objections if reason.kind in set(FailedCheck) - accepted_checks
    ]:
        refusal = PlanRefusal.SUCCESSOR_BANNED if cluster.why_banned(target) else PlanRefusal.SUCCESSOR_NOT_PROMOTABLE
        reason = (
            f"it {describe_unreachable(target)}" if readiness.has(FailedCheck.UNREACHABLE) else text_of(failed_checks)
        )
        return refusal, f"{target.key} cannot be promoted: {reason}"
    if mismatch := _why_source_differs(situation, target):
        return PlanRefusal.SUCCESSOR_SOURCE_MISMATCH, mismatch
    if reason := _why_drift_would_spread(situation, target):
        return PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, f"{target.key} cannot be promoted: {reason}"
    if readiness.mismatches and not situation.options.force:
        return (
            PlanRefusal.SUCCESSOR_NOT_PROMOTABLE,
            f"{target.key} is not ready, because {text_of(readiness.mismatches)}",
        )
    policy, loss = situation.policy, _assess_loss(situation, target)
    if veto := check_policy(target, situation.primary, situation.failed, policy) or check_loss(loss, policy):
        return PlanRefusal.VETO, f"{target.key} would be promoted, but {veto[1]}"
    return _why_lagging(situation, target, situation.policy.reasonable_maintenance_lag, "reasonable_maintenance_lag")


def _why_drift_would_spread(situation: Situation, target: Instance) -> str:
    """Return why the target's drift forbids the switchover, or "" if it does not.

    Intended drift, such as a replication filter, forbids it if another member has all rows. Any other drift forbids it
    unless the switchover is forced.
    """
    cluster = situation.cluster
    drifts = cluster.drift_of(target)
    others = (server for server in situation.servers if server.key != situation.failed)
    complete_keys = (server.key for server in others if cluster.may_lack_rows(server) is False)
    if any(not drift.handling.is_alarm for drift in drifts) and (complete_key := next(complete_keys, None)) is not None:
        return f"{drift_text(drifts)}, but {complete_key} has all rows"
    if situation.options.force or not cluster.handling_of(target).is_alarm:
        return ""
    may_force = not check_loss(_assess_loss(situation, target), situation.policy)
    return f"{drift_text(drifts)}; rebuild it first{', or add --force and rebuild the others' if may_force else ''}"


def _find_errant_gtids(situation: Situation, choice: Choice, target: Instance) -> GtidSet:
    """Return the errant transactions that keep a replica from ever being exactly at the position of the primary.

    The check after the block would find them too, but by then the logins have passed them on to other replicas.
    """
    holding = choice.replica_set.holdings.get(target.key)
    # The primary receives the transactions of its co-primary.
    if holding is None or target.key in situation.primary.sources:
        return NO_GTIDS
    return holding.errant.without(situation.primary.executed_gtids)


def _assess_loss(situation: Situation, target: Instance) -> Loss:
    return NO_LOSS.with_doubt(why_loss_hidden(situation.cluster.drift_of(target), target.key))


def _are_all_by_position(choice: Choice, target: Instance) -> bool:
    """Return whether a replica and all its siblings replicate from the primary by file and offset.

    Then all of them can continue from the replica's position once it has everything that the primary has.
    """
    replica_set = choice.replica_set
    return (
        not replica_set.by_gtid
        and target.has_flavor(replica_set.flavor)
        and target.uses_file_position(replica_set.failed.key)
    )


def _why_source_differs(situation: Situation, target: Instance) -> str:
    """Return why the target's source has the primary's endpoint but is a different server, or "" if it is the same."""
    channel, primary = target.channel_from(situation.failed), situation.primary
    if channel is None or channel.source_uuid in ("", primary.server_uuid) or not primary.server_uuid:
        return ""
    return f"{target.key} replicates from server {channel.source_uuid}, and {primary.key} is {primary.server_uuid}"


def _why_lagging(situation: Situation, target: Instance, limit: timedelta, limit_name: str) -> RefusedPlan | None:
    """Return why a replica's lag prevents the switchover.

    An unknown lag prevents it unless the relay log is applied.

    The replica must have a channel from the primary. For a delayed replica, only the lag beyond its delay counts.
    """
    channel = target.channel_from(situation.failed)
    assert channel is not None
    lag = target.lag_behind(situation.failed)
    if lag is None and not has_applied_relay_log(target, situation.failed):
        return (
            PlanRefusal.SUCCESSOR_LAGGING,
            f"the lag of {target.key} is not known, and it has not applied its relay log",
        )
    excess_lag = lag - channel.sql_delay if lag is not None else timedelta()
    if excess_lag > limit:
        reason = f"{target.key} lags {excess_lag.total_seconds():g} s, more than {limit_name}"
        return PlanRefusal.SUCCESSOR_LAGGING, f"{reason} ({limit.total_seconds():g} s)"
    return None


def _predict_outcome(situation: Situation, choice: Choice, target: Instance) -> Outcome:
    """Return the outcome of a switchover, in which siblings without GTID must also reach the final position."""
    target_outcome = predict_outcome(choice.replica_set, target)
    followers = (replica for replica in situation.replicas if replica.key in target_outcome.sources)
    late_reasons = {
        replica.key: reason
        for replica in followers
        if (reason := _why_final_position_unreachable(situation, choice, replica))
    }
    sources = {key: source for key, source in target_outcome.sources.items() if key not in late_reasons}
    sources |= {key: situation.failed for key in sources if _stays_below_old_primary(situation, choice, key, target)}
    return replace(target_outcome, sources=sources, lost={**target_outcome.lost, **late_reasons})


def _stays_below_old_primary(situation: Situation, choice: Choice, replica: InstanceKey, target: Instance) -> bool:
    """Return whether a replica keeps its source, because the old primary becomes the primary of their standby."""
    primary, policy = situation.primary, situation.policy
    subcluster = situation.cluster.subclusters.get(primary.key)
    if (
        situation.cluster.subclusters.get(replica) != subcluster
        or situation.cluster.subclusters.get(target.key) == subcluster
    ):
        return False
    old_primary_follows = situation.options.start_replication and not why_not_replicate_from(
        primary, target, policy, promoted=True
    )
    return old_primary_follows and choice.replica_set.by_gtid and not why_no_source(primary)


def _why_final_position_unreachable(situation: Situation, choice: Choice, replica: Instance) -> str:
    """Return why a sibling without GTID would not reach the old primary's final position, or "" if it would.

    The sibling keeps reading from the old primary after the target is writable, but has the same timeout as the target.
    """
    if choice.replica_set.by_gtid:
        return ""
    if not replica.replicating:
        return "it does not replicate, and without GTID it must have all changes first"
    if replica.configured_delay:
        return "it is a delayed replica, and without GTID it must have all changes first"
    # The shorter limit applies, and its name goes into the message.
    limit = min(
        (situation.policy.reasonable_maintenance_lag, "reasonable_maintenance_lag"),
        (situation.catch_up_timeout, "the catch-up timeout"),
    )
    lag_refusal = _why_lagging(situation, replica, *limit)
    return lag_refusal[1] if lag_refusal is not None else ""


def _why_siblings_cannot_follow(situation: Situation, target_outcome: Outcome) -> RefusedPlan | None:
    lost_keys = [
        sibling.key for sibling in situation.replicas if sibling.key in target_outcome.lost and sibling.downtime is None
    ]
    if not lost_keys:
        return None
    reasons = "; ".join(f"{key}: {target_outcome.lost[key]}" for key in lost_keys)
    reason = f"replicas could not replicate from {target_outcome.candidate.key} ({reasons})"
    return PlanRefusal.SIBLINGS_NOT_RELOCATED, f"{reason}; correct this, or put them in downtime"


def _build_plan(situation: Situation, choice: Choice, target_outcome: Outcome) -> Plan:
    target, failed = target_outcome.candidate, situation.failed
    follow_refusal = why_not_replicate_from(situation.primary, target, situation.policy, promoted=True)
    old_primary_follows = situation.options.start_replication and not follow_refusal
    # Neither a filter nor an unchecked restart forbids a switchover: the rows stay on the old primary.
    doubt = why_unlogged(situation.primary) or situation.cluster.why_unchecked(target)
    return situation.plan(
        target.key,
        (),
        _assess_loss(situation, target).with_doubt(doubt),
        candidates=explain_choice(choice, target_outcome, "the target of the switchover"),
        lost_replicas=tuple(sorted([*target_outcome.lost, *([failed] if follow_refusal else [])])),
        followers=tuple(sorted([*target_outcome.sources, *([failed] if old_primary_follows else [])])),
    )
