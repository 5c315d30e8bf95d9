"""Plans a switchover from a healthy primary to a replica, and a forced failover. Pure.

The siblings are re-pointed after the promotion, not before, so every earlier step can be rolled back. Until writes are
blocked, nothing has changed.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from services.recovery.core.candidates.choice import Choice, choose, explain
from services.recovery.core.candidates.eligibility import loss_veto, veto, why_banned, why_broken, why_no_source
from services.recovery.core.candidates.outcome import Outcome, ReplicaSet, outcome
from services.recovery.core.model.plan import (
    Loss,
    LossState,
    Plan,
    PlanRefusal,
    Refusal,
)
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.plan.failover import plan_adoption, plan_failover, refused
from services.recovery.core.positions import applied_all, by_position, channel_from, lag_of
from services.recovery.core.replicate_from import configured_delay, has_filters, why_not_replicate_from
from services.recovery.core.situation import Situation, instance_of
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

NO_LOSS = Loss(
    LossState.PROVEN_NONE,
    "",
    "the primary is made read-only first, and is replaced only by a replica with all its transactions",
)

Obstacle = tuple[PlanRefusal, str]


def why_no_primary(situation: Situation, besides: InstanceKey | None = None) -> Obstacle | None:
    """Return why an instance is not the only primary of its cluster, apart from `besides`; None if it is.

    Besides the server in the directory, a server does not count as primary if it does not respond, or if it is
    read-only and has no channel: a failed primary stays in its cluster without a source until it rejoins or is
    forgotten.
    """
    members = [member for member in situation.snapshot.members(situation.cluster_id) if member.key != besides]
    if situation.failed not in situation.snapshot.instances and situation.direct_replicas:
        members.append(situation.primary)  # Known only as the source of its replicas.
    cluster = situation.snapshot.clusters.get(situation.cluster_id)
    published = cluster is not None and cluster.epoch > 0 and cluster.primary == situation.failed
    if published:
        members = [member for member in members if member.key == situation.failed or not _stands_apart(member)]
    primaries = sorted(member.key for member in members if not member.channels_in_use or _in_pair(member, situation))
    names = ", ".join(map(str, primaries)) or "none"
    if situation.failed not in primaries:
        return PlanRefusal.PRIMARY_NOT_FOUND, f"{situation.failed} is not a primary; primaries of its cluster: {names}"
    if len(primaries) > 1:
        return PlanRefusal.PRIMARY_NOT_UNIQUE, f"the cluster has more than one primary: {names}"
    return None


def _stands_apart(instance: Instance) -> bool:
    return not instance.reading.last_check_valid or (instance.read_only is True and not instance.channels_in_use)


def _in_pair(instance: Instance, situation: Situation) -> bool:
    sources = (instance_of(situation.snapshot, key) for key in instance.sources)
    return instance.co_primary or any(instance.key in source.sources for source in sources)


def plan_forced(situation: Situation) -> Plan:
    """Plan a requested failover to the named or the best replica; the primary may be alive.

    The lag of a replica does not matter here: the failover waits until it has caught up, and nothing is lost.
    """
    patient = replace(situation.policy, fail_promotion_on_lag=None, fail_promotion_if_applier_behind=False)
    return plan_failover(replace(situation, policy=patient))


def why_not_forced(situation: Situation) -> Obstacle | None:
    """Return why a requested failover is refused before it changes anything; None if it is not."""
    if plan_adoption(situation) is not None:
        return None  # The second primary is the one to publish.
    obstacle = why_no_primary(situation)
    if obstacle is not None or situation.kind is not RecoveryKind.FORCED_TAKEOVER:
        return obstacle
    if situation.target is None:
        return PlanRefusal.TARGET_NOT_INDICATED, "name the replica to promote"
    if situation.primary.read_only:
        return PlanRefusal.PRIMARY_READ_ONLY, f"{situation.failed} is already read-only"
    return None


def plan_switchover(situation: Situation) -> Plan:
    """Plan a switchover to the named replica, to the only one, or to the best."""
    choice = choose(ReplicaSet(situation.primary, situation.replicas, situation.policy, is_switchover=True))
    partner = next((replica for replica in situation.replicas if situation.primary.sources == (replica.key,)), None)
    obstacle = why_no_primary(situation, partner.key if partner else None) or _why_not_healthy(situation)
    if partner is not None:
        obstacle = obstacle or _why_not_in_pair(situation, partner)
        situation = replace(situation, target=partner.key)
    if obstacle is not None:
        return refused(situation, explain(choice, choice.best), *obstacle)
    targets, obstacle = _targets(situation, choice)
    for target in targets:
        if (problem := _why_not_to(situation, choice, target)) is None:
            result = _outcome(situation, choice, target)
            if (problem := _why_siblings_stay(situation, result)) is None:
                return _plan(situation, choice, result)
        obstacle = obstacle or problem  # The reason for the best replica is the most useful one.
    assert obstacle is not None
    return refused(situation, explain(choice, choice.best), *obstacle)


def _why_not_in_pair(situation: Situation, partner: Instance) -> Obstacle | None:
    """Return why two co-primaries cannot exchange their roles. Both keep their channels, so no other is promoted."""
    primary = situation.primary
    if situation.target not in (None, partner.key):
        remedy = f"switch over to that one, or end the pair with `primacy replication reset {primary.key}`"
        return PlanRefusal.PRIMARY_NOT_UNIQUE, f"{primary.key} has the co-primary {partner.key}: {remedy}"
    if partner.read_only is not True or partner.takes_writes:
        remedy = f"`primacy read-only {partner.key} on` makes it passive"
        return PlanRefusal.PRIMARY_NOT_UNIQUE, f"the co-primary {partner.key} may take writes too; {remedy}"
    if by_position(primary, partner.key) or by_position(partner, primary.key) or not situation.start_replication:
        return PlanRefusal.NOT_SUPPORTED, "co-primaries need GTID positioning for a switchover, and keep replicating"
    if not primary.replicating:
        remedy = f"`primacy replication start {primary.key}`"
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} does not replicate from its co-primary: {remedy}"
    return None


def _why_not_healthy(situation: Situation) -> Obstacle | None:
    primary = situation.primary
    if not primary.reading.last_check_valid:
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} does not respond; plan a failover instead"
    if primary.read_only is not False:
        return PlanRefusal.PRIMARY_READ_ONLY, f"{primary.key} is read-only, or its read_only is not known"
    return None


def _targets(situation: Situation, choice: Choice) -> tuple[tuple[Instance, ...], Obstacle | None]:
    replicas = situation.replicas
    if not replicas:
        return (), (PlanRefusal.NO_REPLICAS, f"{situation.failed} has no replicas")
    if situation.target is not None:
        named = tuple(replica for replica in replicas if replica.key == situation.target)
        reason = f"{situation.target} does not replicate from {situation.failed}"
        return named, None if named else (PlanRefusal.TARGET_NOT_DIRECT_REPLICA, reason)
    if len(replicas) == 1:
        return replicas, None
    if not situation.any_target:
        reason = f"{situation.failed} has {len(replicas)} replicas: name one, or let primacy choose the best"
        return (), (PlanRefusal.TARGET_NOT_INDICATED, reason)
    best = choice.best and choice.best.candidate.key
    allowed = (
        replica
        for replica in choice.ordered
        if (replica.key not in choice.refusals or choice.refusals[replica.key][0].is_veto)
        and not why_no_source(replica)
    )
    targets = tuple(sorted(allowed, key=lambda replica: replica.key != best))
    reason = "no replica can be promoted without losing others"
    return targets, None if targets else (PlanRefusal.TARGET_NOT_DEDUCIBLE, reason)


def _why_not_to(situation: Situation, choice: Choice, target: Instance) -> Obstacle | None:
    banned = why_banned(target, situation.policy)
    if banned is not None:
        return PlanRefusal.TARGET_BANNED, f"{target.key} is never promoted: {banned[1]}"
    positions = _all_by_position(choice, target)
    broken = why_broken(target, situation.failed, None if positions else choice.cluster.flavor)
    if broken is not None:
        mixed = broken[0] is Refusal.NO_GTID and by_position(target, situation.failed) and choice.cluster.by_gtid
        remedy = f", as other replicas do: `primacy replication gtid {target.key} on`" if mixed else ""
        return PlanRefusal.TARGET_NOT_PROMOTABLE, f"{target.key} cannot be promoted: {broken[1]}{remedy}"
    without = why_no_source(target)
    if without is not None and (positions or len(situation.replicas) > 1):
        return PlanRefusal.TARGET_NOT_PROMOTABLE, f"{target.key} cannot be promoted: {without[1]}"
    if not target.replicating:
        return PlanRefusal.TARGET_NOT_PROMOTABLE, f"{target.key} cannot be promoted: it does not replicate"
    mismatch = _why_other_source(situation, target)
    if mismatch:
        return PlanRefusal.TARGET_SOURCE_MISMATCH, mismatch
    if has_filters(target) and choice.cluster.has_unfiltered:
        reason = "its replication filters exclude some changes that other replicas have"
        return PlanRefusal.TARGET_NOT_PROMOTABLE, f"{target.key} cannot be promoted: {reason}"
    policy = situation.policy
    if forbidden := veto(target, situation.primary, situation.failed, policy) or loss_veto(_loss(target), policy):
        return PlanRefusal.VETO, f"{target.key} would be promoted, but {forbidden[1]}"
    return _why_lagging(situation, target, situation.policy.reasonable_maintenance_lag, "reasonable_maintenance_lag")


def _loss(target: Instance) -> Loss:
    if has_filters(target):
        reason = f"the replication filters of {target.key} exclude some changes whose GTIDs it has"
        return Loss(LossState.UNKNOWN, "", reason)
    return NO_LOSS


def _all_by_position(choice: Choice, target: Instance) -> bool:
    """Return whether a replica and all its siblings replicate from the primary by file and offset.

    Then all of them can continue from the replica's position once it has everything that the primary has.
    """
    cluster = choice.cluster
    return not cluster.by_gtid and target.flavor is cluster.flavor and by_position(target, cluster.failed.key)


def _why_other_source(situation: Situation, target: Instance) -> str:
    """Return why the source of a replica is a different server than the primary, although the endpoint is equal."""
    channel, primary = channel_from(target, situation.failed), situation.primary
    if channel is None or channel.source_uuid in ("", primary.server_uuid) or not primary.server_uuid:
        return ""
    return f"{target.key} replicates from server {channel.source_uuid}, and {primary.key} is {primary.server_uuid}"


def _why_lagging(situation: Situation, target: Instance, limit: timedelta, named: str) -> Obstacle | None:
    """Return why a lag prevents the switchover; an unknown lag does, unless the relay log is applied."""
    channel = channel_from(target, situation.failed)
    assert channel is not None
    lag = lag_of(target, situation.failed)
    if lag is None and not applied_all(target, situation.failed):
        return PlanRefusal.TARGET_LAGGING, f"the lag of {target.key} is not known, and it has not applied its relay log"
    behind = abs((lag or timedelta()) - channel.sql_delay) if lag is not None else timedelta()
    if behind > limit:
        reason = f"{target.key} lags {behind.total_seconds():g} s, more than {named}"
        return PlanRefusal.TARGET_LAGGING, f"{reason} ({limit.total_seconds():g} s)"
    return None


def _outcome(situation: Situation, choice: Choice, target: Instance) -> Outcome:
    """Return the outcome of a switchover, in which siblings without GTID must also reach the final position."""
    result = outcome(choice.cluster, target)
    followers = (replica for replica in situation.replicas if replica.key in result.sources)
    late = {replica.key: why for replica in followers if (why := _why_not_there(situation, choice, replica))}
    sources = {key: source for key, source in result.sources.items() if key not in late}
    return replace(result, sources=sources, lost={**result.lost, **late})


def _why_not_there(situation: Situation, choice: Choice, replica: Instance) -> str:
    """Return why a sibling without GTID would not reach the old primary's final position; empty if it would.

    It continues reading from the old primary while the target is already writable, but its wait has the same limit as
    the target's.
    """
    if choice.cluster.by_gtid:
        return ""
    if not replica.replicating:
        return "it does not replicate, and without GTID it must have all changes first"
    if configured_delay(replica):
        return "it is a delayed replica, and without GTID it must have all changes first"
    limit = min(
        (situation.policy.reasonable_maintenance_lag, "reasonable_maintenance_lag"),
        (situation.catch_up_timeout, "the catch-up timeout"),
    )
    lagging = _why_lagging(situation, replica, *limit)
    return lagging[1] if lagging is not None else ""


def _why_siblings_stay(situation: Situation, result: Outcome) -> Obstacle | None:
    stay = [sibling.key for sibling in situation.replicas if sibling.key in result.lost and sibling.downtime is None]
    if not stay:
        return None
    reasons = "; ".join(f"{key}: {result.lost[key]}" for key in stay)
    reason = f"replicas could not replicate from {result.candidate.key} ({reasons})"
    return PlanRefusal.SIBLINGS_NOT_RELOCATED, f"{reason}; correct this, or put them in downtime"


def _plan(situation: Situation, choice: Choice, result: Outcome) -> Plan:
    target, failed = result.candidate, situation.failed
    back = why_not_replicate_from(situation.primary, target, situation.policy, promoted=True)
    returns = situation.start_replication and not back
    return situation.plan(
        target.key,
        (),
        _loss(target),
        candidates=explain(choice, result, "the target of the switchover"),
        lost_replicas=tuple(sorted([*result.lost, *([failed] if back else [])])),
        followers=tuple(sorted([*result.sources, *([failed] if returns else [])])),
    )
