"""What a row of `decide` does with a member: it changes its record, calls for a procedure, or waits. Pure.

The first line of each docstring explains the effect in `docs/concepts/roles.md`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from services.recovery.core.advice import divergence, outage, split_brain
from services.recovery.core.cluster.classify import State, is_forked
from services.recovery.core.cluster.filters import with_filter_mark
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.record import LONGEST_POSITION, MemberRecord, StopCause
from services.recovery.core.cluster.stops import stop_cause
from services.recovery.core.decision import evidence
from services.recovery.core.decision.conditions import rejoin_of
from services.recovery.core.decision.decision import Action, DecisionInput, Row, Wait
from services.recovery.core.model.step import RecoveryKind
from services.shared.mysql.extra_transactions import Has, Unknown
from services.shared.topology.role import Role

_REASONS: Final = {
    Row.DEPOSED: "it takes writes, but has the role `{role}`",
    Row.UNFENCED: "privileged accounts can write there, but it has the role `{role}`",
    Row.FENCE_LIFTED: "it takes writes, but has the role `{role}`",
    Row.FENCE_ENDED: "a restart has ended its fence, and it has the role `{role}`",
    Row.STARTED_WRITABLE: "it is a replica, and has started writable",
    Row.WRITABLE_AGAIN: "it is a former primary, and has started writable",
    Row.FENCE_BYPASSED: "privileged clients still write to this former primary",
    Row.RIVAL_BYPASSED: "privileged clients still write to this former primary",
    Row.PROMOTION_UNDONE: "a recovery has left its promotion in doubt, and it cannot be completed without a loss",
    Row.PROMOTION_RESTARTED: "a recovery has left its promotion in doubt, and it has started writable",
    Row.NOT_COMPARED: "it has the role `{role}`",
    Row.BESIDE_RIVAL: "it has started writable, and another member may have been promoted",
    Row.WRITES_CLOSED: "it takes writes, although an operator has closed them",
    Row.STARTED_WITHOUT_WAIT: "it has started writable, and its commits do not wait as strict durability requires",
    Row.WRITES_OWED: "a recovery has left it read-only, or with a channel",
    Row.FENCE_IN_FLIGHT: "a statement of a recovery that was not rolled back may still reach it",
    Row.OTHER_WRITER: "another server has the address of the primary",
    Row.OTHER_SERVER: "another server has the address of the primary",
}

# Notes.


def confirm(member: Member, known: DecisionInput) -> MemberRecord:
    """Record its process: of the primary with its position; of others if read-only, with stops and filters."""
    reading = member.reading
    assert reading is not None
    if member.role is Role.PRIMARY:
        # A server that reports no process is confirmed in every decision, which must not write the log each time.
        position = reading.executed_gtid_set if reading.process else ""
        return replace(member.record, process=reading.process, position=position, owes_writes=False)
    record, process = with_filter_mark(member, known.cluster), reading.process if reading.read_only else 0
    cause = stop_cause(record, reading)
    if (process, cause) == (record.process, record.stop_cause):
        return record
    return replace(record if process else record.unconfirmed(), process=process, stop_cause=cause)


def confirm_as_replica(member: Member, known: DecisionInput) -> MemberRecord:
    """Give it the role `replica`, and confirm it."""
    return replace(confirm(member, known), role=Role.REPLICA, uncompared_copy=None)


def exempt_as_replica(member: Member, _: DecisionInput) -> MemberRecord:
    """Give it the role `replica` without a process, so that it may start writable."""
    return replace(member.record.unconfirmed(), role=Role.REPLICA)


def mark_forked(member: Member, _: DecisionInput) -> MemberRecord:
    """Record that it is forked. It is `diverged`, unless it is the primary, awaits its fence, or is being copied."""
    role = member.role if member.role in (Role.PRIMARY, Role.DEPOSED, Role.COPYING) else Role.DIVERGED
    is_own_fork = is_forked(member.record.with_data_of_primary(), member.reading)
    return replace(member.record, role=role, forked=True, forked_by=0 if is_own_fork else member.record.forked_by)


def suspect_fork(member: Member, known: DecisionInput) -> MemberRecord:
    """Record that it is forked, and whether the setback of the primary is the only reason."""
    has_other_reason = member.role in (Role.DIVERGED, Role.COPYING) or set(member.sources) - {known.primary.key}
    return replace(mark_forked(member, known), forked_by=0 if has_other_reason else evidence.setback_process(known))


def clear_fork(member: Member, _: DecisionInput) -> MemberRecord:
    """It is no longer forked. If it was `diverged`, it is `fenced`, or a `replica` if its stop is lasting."""
    return replace(member.record, role=_role_without_mark(member), forked=False, forked_by=0)


def _role_without_mark(member: Member) -> Role:
    """A `fenced` member is compared and attached, which would start replication that an operator has stopped."""
    if member.role is not Role.DIVERGED:
        return member.role
    is_stopped = member.record.stop_cause is StopCause.LASTING
    return Role.REPLICA if is_stopped and member.instance is not None and member.instance.sources else Role.FENCED


def mark_unverified(member: Member, known: DecisionInput) -> MemberRecord:
    """Record that it is unverified, with the transactions that the primary had at its start."""
    primary = known.primary.reading
    assert primary is not None
    if member.record.unverified:  # What it may have from an earlier restart is part of a later start.
        return member.record
    # A node that has restarted as well has not read the start.
    kept = primary.restart_gtid_set or (primary.executed_gtid_set if primary.read_only else "")
    return replace(member.record, unverified=True, unverified_after=kept if len(kept) <= LONGEST_POSITION else "")


def compare_with_restart(member: Member, known: DecisionInput) -> MemberRecord:
    """It is forked if it had more than the primary at that restart, and stays unverified if that is not known."""
    match evidence.beyond_restart(member, known):
        case Has():
            return replace(mark_forked(member, known), unverified=False, unverified_after="")
        case comparison:
            return replace(member.record, unverified=isinstance(comparison, Unknown), unverified_after="")


def inherit_doubt(member: Member, _: DecisionInput) -> MemberRecord:
    """Record that it is unverified; no reading can show that it has the same rows as the primary."""
    return replace(member.record, unverified=True, unverified_after="")


def accept_doubt(member: Member, _: DecisionInput) -> MemberRecord:
    """Its data is now that of the cluster, so it is no longer unverified; the other members are."""
    return replace(member.record, unverified=False)


def mark_skipped(member: Member, known: DecisionInput) -> MemberRecord:
    """Record that it skips this write. The next write of the primary would hide that."""
    return member.record.with_skipped(member.record.skipped_gtids | evidence.passed_by_writes(member, known))


def compare_skipped(member: Member, known: DecisionInput) -> MemberRecord:
    """It is forked if it may have a write that the primary has skipped. What both have skipped no longer counts."""
    own, of_primary = member.record.skipped_gtids, known.primary.record.skipped_gtids
    if of_primary <= own:
        role = member.role if own - of_primary or member.is_forked else _role_without_mark(member)
        return replace(member.record.with_skipped(own - of_primary), role=role)
    return replace(mark_forked(member, known).with_skipped(own - of_primary), forked_by=0)


def accept_skipped(member: Member, _: DecisionInput) -> MemberRecord:
    """Its data is now that of the cluster, so it lacks nothing; the members that differ are marked."""
    return replace(member.record, skipped="")


def accept_fork(member: Member, _: DecisionInput) -> MemberRecord:
    """Its data is now that of the cluster, so it is no longer forked; the members that may differ are."""
    return replace(member.record, forked=False)


def discard_copy(member: Member, _: DecisionInput) -> MemberRecord:
    """It needs a new copy: this one may have transactions that the primary has lost, even under the same GTIDs."""
    return replace(member.record, uncompared_copy=None)


def keep(member: Member, _: DecisionInput) -> MemberRecord:
    """Leave its record as it is."""
    return member.record


# Procedures.


def fence(row: Row, member: Member, known: DecisionInput) -> Iterator[Action]:
    """Make the server at its address read-only; compare any member but the primary with the primary."""
    primary = known.primary
    compared_with = primary.key if primary.reading is not None and member is not primary else None
    reason = _REASONS[row].format(role=member.role.value) if row in _REASONS else _loss(known)
    yield known.action(row, RecoveryKind.FENCE, member.key, reason, compared_with)


def stop_writes(row: Row, member: Member, known: DecisionInput) -> Iterator[Action]:
    """Make it read-only, without a comparison. It is then a `rival` if it has taken writes, or its claim ends."""
    # A fence with a comparison would make it `diverged`, and so give up its writes without an operator.
    yield known.action(row, RecoveryKind.FENCE, member.key, _REASONS[row])


def fail_over(row: Row, primary: Member, known: DecisionInput) -> Iterator[Action]:
    """Promote a replica in its place."""
    yield known.action(row, RecoveryKind.DEAD_PRIMARY, primary.key, _REASONS.get(row) or _loss(known))


def _loss(known: DecisionInput) -> str:
    lost = evidence.lost_in_restart(known)
    verb = "has lost" if lost or known.primary.state is State.LOST_DATA else "may have lost"
    return f"{known.primary.key} {verb} transactions" + (f" in a restart ({lost})" if lost else "")


def adopt(row: Row, primary: Member, known: DecisionInput) -> Iterator[Action]:
    """Run a failover, with all its guards, whose target is the `claimed` member."""
    (successor,) = known.cluster.contenders
    reason = f"the primary takes no writes, and {successor.key} was promoted by hand"
    adoption = known.action(row, RecoveryKind.DEAD_PRIMARY, primary.key, reason, successor.key)
    failure = evidence.failure_of_primary(known)
    yield adoption if failure is None else replace(adoption, finding=failure, is_reported=True)


def follow_findings(row: Row, _: Member, known: DecisionInput) -> Iterator[Action]:
    """Start the recovery of each finding of analysis, the most urgent first."""
    return (Action(row, finding, is_reported=True) for finding in known.findings)


def reopen(row: Row, primary: Member, known: DecisionInput) -> Iterator[Action]:
    """End the sessions of earlier recoveries, remove a wrong channel, and make it writable unless writes are closed."""
    if not primary.has_restarted:
        yield known.action(row, RecoveryKind.READ_ONLY_PRIMARY, primary.key, _REASONS[row])
    elif (primary.takes_writes or known.cluster.is_closed) and primary.reading is not None and primary.reading.channels:
        reason = "it has restarted with the channel from its predecessor"
        yield known.action(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, reason)
    else:
        yield known.action(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, "it has restarted read-only")


def rewind(row: Row, member: Member, known: DecisionInput) -> Iterator[Action]:
    """Let its agent save them and cut them, so that its start rolls them back."""
    reason = "it is about to start with transactions that it never acknowledged"
    yield known.action(row, RecoveryKind.REWIND, member.key, reason, known.primary.key)


def rejoin(row: Row, member: Member, known: DecisionInput) -> Iterator[Action]:
    """Fence it and compare it with the primary; attach it if it has nothing more."""
    yield rejoin_of(row, member, known)


def start_replication(row: Row, member: Member, known: DecisionInput) -> Iterator[Action]:
    """Start its stopped threads."""
    assert member.reading is not None
    channel = member.reading.channels[0]
    error = channel.sql_errno or channel.io_errno
    reason = f"its replication has stopped with error {error}" if error else "it has restarted without its replication"
    yield known.action(row, RecoveryKind.STOPPED_REPLICA, member.key, reason, channel.source)


def reconnect(row: Row, member: Member, known: DecisionInput) -> Iterator[Action]:
    """Restart its IO thread, so that it connects now."""
    reason = "its source is back, and it would wait for its next connection attempt"
    yield known.action(row, RecoveryKind.STOPPED_REPLICA, member.key, reason, member.sources[0])


def rebuild(row: Row, member: Member, known: DecisionInput) -> Iterator[Action]:
    """Export what only it has, and replace its data with a copy."""
    reason = f"it has the role `{member.role.value}`"
    yield known.action(row, RecoveryKind.REBUILD, member.key, reason, known.primary.key)


# Waits for an operator.


def advise_choice(row: Row, member: Member, known: DecisionInput) -> Iterator[Wait]:
    """Wait. The advice compares the primary with its rivals, and offers an adoption, a split or a rebuild."""
    # Every promotion claims its server for a moment, and a rebuild removes the channel of its server.
    changing = {known.open.successor, *(step.instance for step in known.open.steps)} if known.open else set()
    contenders = (contender for contender in known.cluster.contenders if contender.key not in changing)
    if any(contender.role is Role.RIVAL or contender.state is not State.UNREAD for contender in contenders):
        yield known.wait(row, None, member.key, *split_brain.of_rivals(known))


def advise_read_only(row: Row, member: Member, known: DecisionInput) -> Iterator[Wait]:
    """Wait. The advice is to make it read-only, or to declare it."""
    yield known.wait(row, None, member.key, *split_brain.of_undeclared_writer(known, member))


def advise_adoption(row: Row, primary: Member, known: DecisionInput) -> Iterator[Wait]:
    """Wait. The advice names the most complete member, for `adopt`."""
    remedy = outage.of_missing_replica(known, evidence.manual_candidates(known))
    yield known.wait(row, RecoveryKind.DEAD_PRIMARY, primary.key, *remedy)


def advise_detachment(row: Row, primary: Member, known: DecisionInput) -> Iterator[Wait]:
    """Wait. It may have applied foreign transactions, so the advice is to check its data, and to remove the channel."""
    yield known.wait(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, *outage.of_foreign_source(primary))


def advise_start(row: Row, primary: Member, known: DecisionInput) -> Iterator[Wait]:
    """Wait. The advice is to start the silent replicas, or to forget them."""
    remedy = outage.of_unreachable_replicas(primary, evidence.unreachable_replicas(known))
    yield known.wait(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, *remedy)


def advise_backup(row: Row, member: Member, known: DecisionInput) -> Iterator[Wait]:
    """Wait. No export finds the rows that differ, so the advice is a backup, and then a rebuild."""
    yield known.wait(row, RecoveryKind.REBUILD, member.key, *divergence.of_fork(known, member))


def advise_rebuild(row: Row, member: Member, known: DecisionInput) -> Iterator[Wait]:
    """Wait. The advice is a rebuild."""
    yield known.wait(row, RecoveryKind.REBUILD, member.key, *divergence.of_rebuild(known, member))
