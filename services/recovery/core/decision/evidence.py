"""Determines from probe results whether a primary has failed, and which transactions it lost in a restart. Pure."""

from __future__ import annotations

from services.recovery.core.cluster.classify import State, find_lost_from_record, find_new_setback
from services.recovery.core.cluster.member import Member
from services.recovery.core.decision.decision import DecisionInput
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.safety.loss import flushes_each_commit
from services.recovery.core.safety.no_avoidable_loss import (
    find_abandoned,
    find_complete_original,
    find_kept_by_replaced,
    find_lost_in_setback,
    is_connected_to_current_process,
)
from services.recovery.core.servers.positions import (
    executed,
    parsed,
    received,
    shared,
    without,
)
from services.shared.mysql.extra_transactions import why_cannot_catch_up
from services.shared.mysql.gtid import GtidSet
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.process import start_time, started_after
from services.shared.topology.role import Role

# Failures.


def failure_of_primary(known: DecisionInput) -> Finding | None:
    """Return the analysis service's current report that the primary needs a failover; None = there is none."""
    for finding in known.findings:
        is_failure = finding.actionable and finding.recovery is not None and finding.recovery.counts_as_promotion
        if is_failure and finding.instance == known.primary.key and is_current(finding, known):
            return finding
    return None


def is_current(finding: Finding, known: DecisionInput) -> bool:
    """Return whether the readings behind a finding are recent enough to act on.

    For example, a finding of a dead primary is outdated once the primary has restarted and responds.
    """
    kind, primary = finding.recovery, known.cluster.primary
    if kind is RecoveryKind.READ_ONLY_PRIMARY and primary is not None and finding.instance == primary.key:
        return primary.is_read_only
    if kind is None or not kind.counts_as_promotion:
        return True
    if primary is not None and finding.instance != primary.key:  # Its replicas may have been moved just now.
        return not known.cluster.awaits_reading
    failed = known.cluster.snapshot.instances.get(finding.instance)
    if primary is not None and primary.has_restarted and failed is not None and not failed.stalled:
        return False  # The finding is about its former process.
    if failed is None:
        return True
    probe_time = failed.reading.last_probe_time
    if probe_time is not None and known.gate_time is not None and probe_time < known.gate_time:
        return False
    # A reading that ends a failure reaches this service before analysis has judged it.
    is_judged = (failed.reading.last_seen_time or known.now) <= (finding.detect_time or known.now)
    return failed.reading.has_failed or failed.stalled or is_judged


def witnesses(known: DecisionInput) -> list[Instance]:
    """Return the replicas that could confirm a failure of the primary: they respond, and were not promoted."""
    promoted = {member.key for member in known.cluster.contenders}
    replicas = known.cluster.snapshot.direct_replicas(known.primary.key)
    return [replica for replica in replicas if replica.reading.last_check_valid and replica.key not in promoted]


def manual_candidates(known: DecisionInput) -> list[Member]:
    """Return the members that only an operator can promote, if no replica responds that a failover could use."""
    cluster = known.cluster
    responding = [member for member in cluster.responding if not _has_complete_original(member, known)]
    # A requested failover can also use the replicas of a dead replica.
    sources = {known.primary.key, *(member.key for member in cluster.with_role(Role.REPLICA) if member.is_absent)}
    if any(not sources.isdisjoint(member.sources) for member in responding if member.is_comparable):
        return []
    if any(member.state is State.UNREAD for member in cluster.others):
        return []
    return [
        member
        for member in responding
        if member.role is not Role.COPYING and member.is_read_only
        if member.reading is not None and member.reading.group is None
    ]


def _has_complete_original(member: Member, known: DecisionInput) -> bool:
    if member.reading is None or not known.cluster.may_lack_rows(member.reading):
        return False
    return find_complete_original(known.situation(known.primary.key), member.reading) is not None


def ahead_of_replicas(known: DecisionInput) -> list[Member]:
    """Return the former primaries that hold transactions of the current primary which no responding replica has."""
    situation = known.situation(known.primary.key)
    lacking = [find_kept_by_replaced(situation, replica) for replica in witnesses(known)]
    return [member for member in known.cluster.responding if lacking and all(member.key in kept for kept in lacking)]


# A promotion that is not published.


def ahead_of(promoted: Member, known: DecisionInput) -> list[Member]:
    """Return the members that could be the primary instead of a promoted one, and may have data that it lacks."""
    if promoted.reading is None:
        return []
    cluster, situation = known.cluster, known.situation(known.primary.key)
    holders = {*find_abandoned(situation, promoted.reading), *situation.find_complete_alternatives(promoted.reading)}
    return [
        member
        for member in cluster.with_role(Role.PRIMARY, Role.REPLICA, Role.LEFT)
        if member.key in holders and member.reading is not None and member.is_comparable
        if member.role is Role.PRIMARY or not cluster.why_banned(member.reading)
    ]


# A primary that has restarted.


def lost_in_restart(known: DecisionInput) -> str:
    """Return which transactions the primary has lost and a member still has; empty if none are known."""
    primary, reading = known.primary, known.primary.reading
    if reading is None or reading.group is not None:
        return ""
    behind = find_abandoned(known.situation(primary.key), reading)
    for holder in (member for member in known.cluster.responding if member.is_comparable):
        assert holder.reading is not None
        # A writable primary is ahead of its own reading, and uses the GTIDs that it has lost again.
        is_cut_off = not is_connected_to_current_process(holder.reading, reading)
        is_comparable = primary.is_read_only or (is_cut_off and _is_read_before(holder.reading, reading))
        evidence = (
            behind.get(holder.key) if is_comparable else None,
            still_lacking(holder, known),
            find_lost_in_setback(primary.record, reading, holder.reading),
        )
        if lost := next(filter(None, evidence), None):
            return f"{holder.key} has {lost}, which {primary.key} lacks"
    return ""


def ahead_of_primary(known: DecisionInput) -> list[Member]:
    """Return the responding members that have transactions which the primary has lost in a restart.

    primacy does not make the primary writable while there is such a member.
    """
    if (reading := known.primary.reading) is None:
        return []
    holders = find_abandoned(known.situation(reading.key), reading)
    return [member for member in known.cluster.responding if member.key in holders]


def still_lacking(holder: Member, known: DecisionInput) -> GtidSet | None:
    """Return transactions of a member that the primary has lost, and whose GTIDs it has not used again."""
    primary, reading = known.primary, known.primary.reading
    if reading is None or holder.reading is None:
        return None
    lost = _newly_lost(primary)
    not_reused = lost and without(lost, executed(reading))
    has = received(holder.reading, primary.key)
    return shared(find_lost_from_record(primary.record, reading), has) or shared(not_reused, has)


def _newly_lost(primary: Member) -> GtidSet | None:
    assert primary.reading is not None
    setback = find_new_setback(primary.record, primary.reading)
    return None if setback is None else parsed(primary.reading.flavor, setback.gtid_set)


def unreachable_replicas(known: DecisionInput) -> list[Member]:
    """Return the unreachable replicas that may have transactions which the primary has lost in a restart.

    Making the primary writable abandons those transactions, so primacy waits as in a failover. The wait ends after
    `replica_wait` only if the loss rule puts availability first, the primary has kept its recorded transactions, and
    another replica can be compared with the primary.
    """
    primary, limits_loss = known.primary, known.cluster.policy.loss_rule is not LossRule.AVAILABILITY_FIRST
    may_have_lost = primary.state is State.LOST_DATA or (limits_loss and may_have_lost_unseen(primary))
    if primary.reading is None or not may_have_lost:
        return []
    replicas = known.cluster.with_role(Role.REPLICA, Role.LEFT)
    silent = [replica for replica in replicas if replica.is_absent]
    may_give_up = len(silent) < len(replicas) and not find_lost_from_record(primary.record, primary.reading)
    return [] if may_give_up and _has_waited_for_replicas(primary.reading, known) else silent


def may_have_lost_unseen(primary: Member) -> bool:
    """Return whether the primary may have lost commits unnoticed: it has restarted, and may not flush each commit.

    Even a replica that no node has reached for a long time may have received and acknowledged those commits.
    """
    reading = primary.reading
    return reading is not None and reading.group is None and primary.has_restarted and not flushes_each_commit(reading)


def _has_waited_for_replicas(primary: Instance, known: DecisionInput) -> bool:
    """Return whether a primary that lost transactions in a restart has waited long enough for unreachable replicas.

    The wait ends after the policy's `replica_wait`, but only if the policy prefers availability to avoiding data loss.
    """
    policy, setback = known.cluster.policy, primary.setback
    if policy.loss_rule is not LossRule.AVAILABILITY_FIRST or setback is None:
        return False
    return known.now >= max(setback.detect_time, start_time(primary) or setback.detect_time) + policy.replica_wait


def is_compared_with_all(known: DecisionInput) -> bool:
    """Return whether the members were probed since the primary restarted, and no disconnected one is ahead of it.

    A member that has reused GTIDs for different transactions is ignored, because it cannot replace the primary.
    """
    cluster, reading = known.cluster, known.primary.reading
    assert reading is not None
    probe_times = [replica.reading.last_checked_time for replica in cluster.snapshot.direct_replicas(reading.key)]
    is_probed = all(time is not None and not started_after(reading, time) for time in probe_times)
    if not is_probed or cluster.awaits_reading:
        return False
    ahead = (member.reading for member in ahead_of_primary(known) if member.reading and member.is_comparable)
    return all(is_connected_to_current_process(server, reading) for server in ahead)


def _is_read_before(first: Instance, second: Instance) -> bool:
    first_time, second_time = first.reading.last_seen_time, second.reading.last_seen_time
    return first_time is not None and second_time is not None and first_time < second_time


def lacks_purged(member: Member, known: DecisionInput) -> bool:
    """Return whether a member may be unable to catch up, because the primary has purged what it lacks."""
    primary = known.primary.instance
    return member.instance is None or primary is None or bool(why_cannot_catch_up(member.instance, primary))
