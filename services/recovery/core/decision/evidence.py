"""What the readings prove about a primary: that it has failed, or what it has lost in a restart. Pure."""

from __future__ import annotations

from services.recovery.core.cluster.classify import State, lost_of_record, new_setback
from services.recovery.core.cluster.member import Member, is_receiving
from services.recovery.core.decision.decision import DecisionInput
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.safety.loss import flushes_each_commit
from services.recovery.core.safety.no_avoidable_loss import (
    abandoned,
    is_fed,
    kept_by_replaced,
    lost_in_setback,
    unfiltered_original,
)
from services.recovery.core.servers.positions import (
    executed,
    parsed,
    read_from,
    received,
    received_position,
    shared,
    without,
)
from services.shared.mysql.extra_transactions import Comparison, Has, Same, Unknown, written_past
from services.shared.mysql.gtid import GtidSet
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.process import ProcessMatch, match_process, start_time, started_after, started_after_start
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor
from services.shared.topology.upstreams import written_by

# Failures.


def failure_of_primary(known: DecisionInput) -> Finding | None:
    """Return the finding of analysis that calls for a failover of the primary."""
    for finding in known.findings:
        is_failure = finding.actionable and finding.recovery is not None and finding.recovery.counts_as_promotion
        if is_failure and finding.instance == known.primary.key and is_current(finding, known):
            return finding
    return None


def is_current(finding: Finding, known: DecisionInput) -> bool:
    """Return whether the readings behind a finding count."""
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
    responding = [member for member in cluster.responding if not _has_unfiltered_original(member, known)]
    # A requested failover can also use the replicas of a dead replica.
    sources = {known.primary.key, *(member.key for member in cluster.with_role(Role.REPLICA) if member.is_absent)}
    if any(not sources.isdisjoint(member.sources) for member in responding if not member.is_forked):
        return []
    if any(member.state is State.UNREAD for member in cluster.others):
        return []
    return [
        member
        for member in responding
        if member.role is not Role.COPYING and member.is_read_only
        if member.reading is not None and member.reading.group is None
    ]


def _has_unfiltered_original(member: Member, known: DecisionInput) -> bool:
    if member.reading is None or not known.cluster.is_filtered(member.reading):
        return False
    return unfiltered_original(known.situation(known.primary.key), member.reading) is not None


def ahead_of_replicas(known: DecisionInput) -> list[Member]:
    """Return the replaced primaries that have transactions of the primary which none of its replicas has executed."""
    situation = known.situation(known.primary.key)
    lacking = [kept_by_replaced(situation, replica) for replica in witnesses(known)]
    return [member for member in known.cluster.responding if lacking and all(member.key in kept for kept in lacking)]


# A promotion that is not published.


def ahead_of(promoted: Member, known: DecisionInput) -> list[Member]:
    """Return the members that could be the primary instead of a promoted one, and have what its adoption would lose."""
    if promoted.reading is None:
        return []
    cluster, situation = known.cluster, known.situation(known.primary.key)
    holders = {*abandoned(situation, promoted.reading), *situation.unfiltered_alternatives(promoted.reading)}
    return [
        member
        for member in cluster.with_role(Role.PRIMARY, Role.REPLICA, Role.LEFT)
        if member.key in holders and member.reading is not None and not member.is_forked
        if member.role is Role.PRIMARY or not cluster.banned(member.reading)
    ]


def passed_by_writes(member: Member, known: DecisionInput) -> frozenset[str]:
    """Return the GTIDs of a MariaDB primary that a member skips, because of the writes on a server without a source.

    That server is the member itself, or the top of its chain. While it takes writes, it may still be adopted.
    """
    primary, top = known.primary.reading, member.instance
    if primary is None or primary.flavor is not Flavor.MARIADB:
        return frozenset()
    for _ in known.cluster.others:  # A ring has no top.
        if top is None or top.key == primary.key or not top.sources:
            break
        top = known.cluster.snapshot.instances.get(top.sources[0])
    if top is None or top.key == primary.key or top.takes_writes or not known.cluster.is_current(top):
        return frozenset()
    return frozenset(filter(None, written_past(top, primary).split(",")))


# A primary that has restarted.


def lost_in_restart(known: DecisionInput) -> str:
    """Return which transactions the primary has lost and a member still has; empty if none are known."""
    primary, reading = known.primary, known.primary.reading
    if reading is None or reading.group is not None:
        return ""
    behind = abandoned(known.situation(primary.key), reading)
    for holder in (member for member in known.cluster.responding if not member.is_forked):
        assert holder.reading is not None
        # A writable primary is ahead of its own reading, and uses the GTIDs that it has lost again.
        is_cut_off = not is_fed(holder.reading, reading)
        is_comparable = primary.is_read_only or (is_cut_off and _is_read_before(holder.reading, reading))
        evidence = (
            behind.get(holder.key) if is_comparable else None,
            still_lacking(holder, known),
            lost_in_setback(primary.record, reading, holder.reading),
        )
        if lost := next(filter(None, evidence), None):
            return f"{holder.key} has {lost}, which {primary.key} lacks"
    return ""


def ahead_of_primary(known: DecisionInput) -> list[Member]:
    """Return the members for which the guard against losses keeps the primary read-only, forked ones included."""
    if (reading := known.primary.reading) is None:
        return []
    holders = abandoned(known.situation(reading.key), reading)
    return [member for member in known.cluster.responding if member.key in holders]


def still_lacking(holder: Member, known: DecisionInput) -> GtidSet | None:
    """Return transactions of a member that the primary has lost, and whose GTIDs it has not used again."""
    primary, reading = known.primary, known.primary.reading
    if reading is None or holder.reading is None:
        return None
    lost = _newly_lost(primary)
    not_reused = lost and without(lost, executed(reading))
    has = received(holder.reading, primary.key)
    return shared(lost_of_record(primary.record, reading), has) or shared(not_reused, has)


def _newly_lost(primary: Member) -> GtidSet | None:
    assert primary.reading is not None
    setback = new_setback(primary.record, primary.reading)
    return None if setback is None else parsed(primary.reading.flavor, setback.gtid_set)


def setback_process(known: DecisionInput) -> int:
    """Return the process in which the primary was last set back; 0 = none is known."""
    reading = known.primary.reading
    return 0 if reading is None or reading.setback is None else reading.setback.process


def lacks_all_lost(member: Member, known: DecisionInput) -> bool:
    """Return whether a member has none of the transactions that the primary has lost.

    Either it is cut off from the primary and has none of these GTIDs, or discovery saw that before it reconnected.
    """
    primary, reading = known.primary.reading, member.reading
    if primary is None or primary.setback is None:
        return False
    if member.record.server_uuid in primary.setback.unaffected:
        return True
    if reading is None or is_fed(reading, primary):
        return False
    lost, has = parsed(primary.flavor, primary.setback.whole.gtid_set), received(reading, primary.key)
    return bool(lost) and has is not None and type(has) is type(lost) and not shared(lost, has)


def unreachable_replicas(known: DecisionInput) -> list[Member]:
    """Return the silent replicas that may have what the primary has lost.

    Reopening it gives that up, so it waits as a failover would. Only a loss rule that puts availability first ends the
    wait, and only if the primary has kept its recorded transactions, and another replica can be compared with it.
    """
    primary, limits_loss = known.primary, known.cluster.policy.loss_rule is not LossRule.AVAILABILITY_FIRST
    may_have_lost = primary.state is State.LOST_DATA or (limits_loss and may_have_lost_unseen(primary))
    if primary.reading is None or not may_have_lost:
        return []
    # A member that has skipped a write is `diverged`, but has received everything else.
    replicas = [
        other for other in known.cluster.others if other.role in (Role.REPLICA, Role.LEFT) or other.record.skipped
    ]
    silent = [replica for replica in replicas if replica.is_absent]
    may_give_up = len(silent) < len(replicas) and not lost_of_record(primary.record, primary.reading)
    return [] if may_give_up and _has_waited_for_replicas(primary.reading, known) else silent


def may_have_lost_unseen(primary: Member) -> bool:
    """Return whether a restart may have removed commits that no node has read.

    The length of a silence excuses no replica: one that no node reaches can still receive and acknowledge.
    """
    reading = primary.reading
    return reading is not None and reading.group is None and primary.has_restarted and not flushes_each_commit(reading)


def beyond_restart(member: Member, known: DecisionInput) -> Comparison:
    """Return what an unverified member has from before a restart of the primary, and the primary has lost.

    Once it has reconnected, it has new transactions under the same GTIDs. Only what it had at its own start still shows
    the difference. MySQL may start with more in its relay log, so that can prove a loss, but not exclude one.
    """
    reading, primary = member.reading, known.primary
    assert reading is not None
    kept, has = (
        parsed(reading.flavor, member.record.unverified_after),
        received(reading, read_from(reading, primary.key)),
    )
    if has is not None and not without(has, kept):
        return Same()
    if kept is None or primary.instance is None or primary.has_restarted or reading.sources != (primary.key,):
        return Unknown("it does not replicate from a confirmed primary")
    if primary.reading is None:
        if not _was_cut_off_first(reading, primary):
            return Unknown("it may have reconnected before the primary stopped responding")
    elif is_receiving(reading):
        at_start = reading.restart_gtid_set if reading.log_replica_updates else None
        if at_start is None or not started_after_start(reading, primary.reading):
            return Unknown("it has reconnected")
        has = parsed(reading.flavor, at_start)
        if has is not None and not without(has, kept) and reading.flavor is Flavor.MARIADB:
            return Same()
    lost = has and written_by([primary.instance], without(has, kept))
    return Has(lost) if lost else Unknown("it may have more than its reading shows")


def _was_cut_off_first(replica: Instance, primary: Member) -> bool:
    """Return whether a replica was already cut off when a primary was last read, in its recorded process.

    The end of a primary disconnects every replica, so the state of the IO thread does not show that. Its position does:
    each process writes a new file, and this replica has received nothing of the last one.
    """
    last = primary.instance
    if last is None or match_process(last, primary.record.process) is not ProcessMatch.SAME or is_receiving(replica):
        return False
    written, read = last.binlog_position, received_position(replica, primary.key)
    if written is None or read is None or read.base_name != written.base_name:
        return False
    return read.file != written.file and written.follows(read)


def _has_waited_for_replicas(primary: Instance, known: DecisionInput) -> bool:
    """Return whether availability comes first, and `replica_wait` has passed since a primary returned set back."""
    policy, setback = known.cluster.policy, primary.setback
    if policy.loss_rule is not LossRule.AVAILABILITY_FIRST or setback is None:
        return False
    return known.now >= max(setback.detect_time, start_time(primary) or setback.detect_time) + policy.replica_wait


def is_compared_with_all(known: DecisionInput) -> bool:
    """Return whether each member was probed since the primary restarted, and none that is cut off from it is ahead.

    As in `lost_in_restart`, a forked member does not count: it cannot replace the primary, and keeps its data.
    """
    cluster, reading = known.cluster, known.primary.reading
    assert reading is not None
    probe_times = [replica.reading.last_checked_time for replica in cluster.snapshot.direct_replicas(reading.key)]
    is_probed = all(time is not None and not started_after(reading, time) for time in probe_times)
    if not is_probed or cluster.awaits_reading:
        return False
    ahead = (member.reading for member in ahead_of_primary(known) if member.reading and not member.is_forked)
    return all(is_fed(server, reading) for server in ahead)


def _is_read_before(first: Instance, second: Instance) -> bool:
    first_time, second_time = first.reading.last_seen_time, second.reading.last_seen_time
    return first_time is not None and second_time is not None and first_time < second_time
