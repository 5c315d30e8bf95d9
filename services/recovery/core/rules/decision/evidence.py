"""Determines from probe results whether a primary has failed, and which transactions it lost in a restart. Pure."""

from services.recovery.core.model.cluster.classify import State, find_lost_from_record, find_new_setback
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.decision.decision import DecisionInput
from services.recovery.core.safety.no_avoidable_loss import (
    find_abandoned,
    find_complete_original,
    find_kept_by_replaced,
    find_lost_in_setback,
    is_connected_to_current_process,
)
from services.shared.mysql.extra_transactions import why_cannot_catch_up
from services.shared.registry.policy import LossRule
from services.shared.topology.findings import FindingKind
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import start_time, started_after
from services.shared.topology.role import Role

# Failures.


def find_primary_failure(inputs: DecisionInput) -> Finding | None:
    """Return the analysis service's current report that the primary needs a failover; None = there is none."""
    for finding in inputs.findings:
        is_failure = finding.actionable and finding.recovery is not None and finding.recovery.counts_as_promotion
        if is_failure and finding.instance == inputs.primary.key and is_finding_current(finding, inputs):
            return finding
    return None


def is_finding_current(finding: Finding, inputs: DecisionInput) -> bool:
    """Return whether the readings behind a finding are recent enough to act on.

    For example, a finding of a dead primary is outdated once the primary has restarted and responds.
    """
    kind, primary = finding.recovery, inputs.cluster.primary
    if kind is RecoveryKind.READ_ONLY_PRIMARY and primary is not None and finding.instance == primary.key:
        return primary.is_read_only
    if kind is None or not kind.counts_as_promotion:
        return True
    if primary is not None and finding.instance != primary.key:  # Its replicas may have been moved just now.
        return not inputs.cluster.awaits_reading
    failed = inputs.cluster.snapshot.instances.get(finding.instance)
    if primary is not None and primary.has_restarted and failed is not None and not failed.stalled:
        return False  # The finding is about its former process.
    if failed is None:
        return True
    probe_time = failed.reading.last_probe_time
    # The primary may have returned while a gate was closed, so its failure needs a probe from after that change.
    if probe_time is not None and inputs.gate_time is not None and probe_time < inputs.gate_time:
        return False
    # A reading that ends a failure reaches this service before analysis has judged it.
    if not failed.stalled and _has_replica_reconnected(failed, inputs):
        return False
    is_analysed = (failed.reading.last_seen_time or inputs.now) <= (finding.detect_time or inputs.now)
    return failed.reading.has_failed or failed.stalled or is_analysed


def _has_replica_reconnected(failed: Instance, inputs: DecisionInput) -> bool:
    """Return whether a replica receives from a failed server again, while analysis reports that it cannot connect.

    Example:
    1. A failover is refused, because the replica lacks the last writes of the crashed primary.
    2. The primary returns, and the replica fetches them before any probe has reached the primary.
    3. That reading of the replica ends the refusal, but it also shows that no failover is needed.
    """
    for replica in inputs.cluster.snapshot.direct_replicas(failed.key):
        report, channel = inputs.cluster.findings.get(replica.key), replica.channel_from(failed.key)
        if report is None or report.kind is not FindingKind.FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY:
            continue
        seen_time = replica.reading.last_seen_time
        is_newer = seen_time is not None and report.evidence_time is not None and seen_time > report.evidence_time
        if is_newer and replica.responds and channel is not None and channel.is_receiving:
            return True
    return False


def find_witnesses(inputs: DecisionInput) -> list[Instance]:
    """Return the replicas that could confirm a failure of the primary: they respond, and were not promoted."""
    promoted = {member.key for member in inputs.cluster.contenders}
    replicas = inputs.cluster.snapshot.direct_replicas(inputs.primary.key)
    return [replica for replica in replicas if replica.responds and replica.key not in promoted]


def find_manual_candidates(inputs: DecisionInput) -> list[Member]:
    """Return the members that only an operator can promote, if no replica responds that a failover could use."""
    cluster = inputs.cluster
    responding = [member for member in cluster.responding if not _has_complete_original(member, inputs)]
    # A requested failover can also use the replicas of a dead replica.
    sources = {inputs.primary.key, *(member.key for member in cluster.with_role(Role.REPLICA) if member.is_absent)}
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


def _has_complete_original(member: Member, inputs: DecisionInput) -> bool:
    if member.reading is None or not inputs.cluster.may_lack_rows(member.reading):
        return False
    return find_complete_original(inputs.situation(inputs.primary.key), member.reading) is not None


def find_former_primaries_ahead(inputs: DecisionInput) -> list[Member]:
    """Return the former primaries that hold transactions of the current primary which no responding replica has."""
    situation = inputs.situation(inputs.primary.key)
    kept_by_replica = [find_kept_by_replaced(situation, replica) for replica in find_witnesses(inputs)]
    return [
        member
        for member in inputs.cluster.responding
        if kept_by_replica and all(member.key in kept for kept in kept_by_replica)
    ]


# A promotion that is not published.


def find_members_ahead_of(promoted: Member, inputs: DecisionInput) -> list[Member]:
    """Return the members that could be the primary instead of `promoted`, and may have data that it lacks."""
    if promoted.reading is None:
        return []
    cluster, situation = inputs.cluster, inputs.situation(inputs.primary.key)
    holders = {*find_abandoned(situation, promoted.reading), *situation.find_complete_alternatives(promoted.reading)}
    return [
        member
        for member in cluster.with_role(Role.PRIMARY, Role.REPLICA, Role.LEFT)
        if member.key in holders and member.reading is not None and member.is_comparable
        if member.role is Role.PRIMARY or not cluster.why_banned(member.reading)
    ]


# A primary that has restarted.


def describe_restart_loss(inputs: DecisionInput) -> str:
    """Return a message naming transactions that the primary has lost and a member still has, or "" if none.

    Three kinds of evidence are tried: a direct comparison of GTIDs, lost GTIDs that the primary has not used again, and
    lost GTIDs on a replica that has not reconnected. The direct comparison counts only if the primary is read-only, or
    the member is disconnected and was read before the primary.
    """
    primary, reading = inputs.primary, inputs.primary.reading
    if reading is None or reading.group is not None:
        return ""
    abandoned_gtids = find_abandoned(inputs.situation(primary.key), reading)
    for holder in (member for member in inputs.cluster.responding if member.is_comparable):
        assert holder.reading is not None
        # A writable primary has advanced since its probe, and reuses the GTIDs that it has lost.
        is_cut_off = not is_connected_to_current_process(holder.reading, reading)
        is_comparable = primary.is_read_only or (is_cut_off and _is_read_before(holder.reading, reading))
        evidence = (
            abandoned_gtids.get(holder.key) if is_comparable else None,
            find_lost_and_not_reused(holder, inputs),
            find_lost_in_setback(primary.record, reading, holder.reading),
        )
        if lost_gtids := next(filter(None, evidence), None):
            return f"{holder.key} has {lost_gtids}, which {primary.key} lacks"
    return ""


def find_members_ahead_of_primary(inputs: DecisionInput) -> list[Member]:
    """Return the responding members that have transactions which the primary has lost in a restart.

    primacy does not make the primary writable while there is such a member.
    """
    if (reading := inputs.primary.reading) is None:
        return []
    holders = find_abandoned(inputs.situation(reading.key), reading)
    return [member for member in inputs.cluster.responding if member.key in holders]


def find_lost_and_not_reused(holder: Member, inputs: DecisionInput) -> GtidSet:
    """Return transactions of a member that the primary has lost, and whose GTIDs it has not used again."""
    primary, reading = inputs.primary, inputs.primary.reading
    if reading is None or holder.reading is None:
        return NO_GTIDS
    setback, holder_gtids = find_new_setback(primary.record, reading), get_received(holder.reading, primary.key)
    not_reused = reading.gtids_in(setback.gtid_set if setback else "").without(reading.executed_gtids)
    return (find_lost_from_record(primary.record, reading) & holder_gtids).or_empty() or (
        not_reused & holder_gtids
    ).or_empty()


def find_unreachable_holders(inputs: DecisionInput) -> list[Member]:
    """Return the unreachable replicas that may have transactions which the primary has lost in a restart.

    Making the primary writable abandons those transactions, so primacy waits as in a failover. The wait ends after
    `replica_wait` only if the loss rule puts availability first, the primary has kept its recorded transactions, and
    another replica can be compared with the primary.
    """
    primary, limits_loss = inputs.primary, inputs.cluster.policy.loss_rule is not LossRule.AVAILABILITY_FIRST
    may_have_lost = primary.state is State.LOST_DATA or (limits_loss and may_have_lost_unseen(primary))
    if primary.reading is None or not may_have_lost:
        return []
    replicas = inputs.cluster.with_role(Role.REPLICA, Role.LEFT)
    unreachable = [replica for replica in replicas if replica.is_absent]
    may_give_up = len(unreachable) < len(replicas) and not find_lost_from_record(primary.record, primary.reading)
    return [] if may_give_up and _has_waited_for_replicas(primary.reading, inputs) else unreachable


def may_have_only_copy(cluster: Cluster, server: InstanceKey) -> bool:
    """Return whether writes may resume without some that were acknowledged, as soon as a server is forgotten.

    It is an unreachable replica of a primary that may have lost data, and the loss rule makes primacy wait for it.
    """
    member, primary = cluster.member_at(server), cluster.primary
    if member is None or primary is None or cluster.policy.loss_rule is LossRule.AVAILABILITY_FIRST:
        return False
    may_have_lost = primary.state in (State.LOST_DATA, State.OTHER_SERVER) or may_have_lost_unseen(primary)
    return may_have_lost and member.role in (Role.REPLICA, Role.LEFT) and member.is_absent


def may_have_lost_unseen(primary: Member) -> bool:
    """Return whether the primary may have lost commits unnoticed: it has restarted, and may not flush each commit.

    Even a replica that no node has reached for a long time may have received and acknowledged those commits.
    """
    reading = primary.reading
    return reading is not None and reading.group is None and primary.has_restarted and not reading.flushes_each_commit


def _has_waited_for_replicas(primary: Instance, inputs: DecisionInput) -> bool:
    """Return whether a primary that lost transactions in a restart has waited long enough for unreachable replicas.

    The wait ends after the policy's `replica_wait`, but only if the policy prefers availability to avoiding data loss.
    """
    policy, setback = inputs.cluster.policy, primary.setback
    if policy.loss_rule is not LossRule.AVAILABILITY_FIRST or setback is None:
        return False
    return inputs.now >= max(setback.detect_time, start_time(primary) or setback.detect_time) + policy.replica_wait


def is_compared_with_all(inputs: DecisionInput) -> bool:
    """Return whether the members were probed since the primary restarted, and no disconnected one is ahead of it.

    A member that has reused GTIDs for different transactions is ignored, because it cannot replace the primary.
    """
    cluster, reading = inputs.cluster, inputs.primary.reading
    assert reading is not None
    probe_times = [replica.reading.last_checked_time for replica in cluster.snapshot.direct_replicas(reading.key)]
    is_probed = all(time is not None and not started_after(reading, time) for time in probe_times)
    if not is_probed or cluster.awaits_reading:
        return False
    ahead = (
        member.reading for member in find_members_ahead_of_primary(inputs) if member.reading and member.is_comparable
    )
    return all(is_connected_to_current_process(server, reading) for server in ahead)


def _is_read_before(first: Instance, second: Instance) -> bool:
    first_time, second_time = first.reading.last_seen_time, second.reading.last_seen_time
    return first_time is not None and second_time is not None and first_time < second_time


def lacks_purged(member: Member, inputs: DecisionInput) -> bool:
    """Return whether a member may be unable to catch up, because the primary has purged binary logs that it needs."""
    primary = inputs.primary.instance
    return member.instance is None or primary is None or bool(why_cannot_catch_up(member.instance, primary))
