"""The effects of the rules in `rules.py`: change a server's record, request a recovery, or advise an operator. Pure."""

from collections.abc import Iterator
from copy import replace
from typing import Final

from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.stops import classify_stop
from services.recovery.core.model.servers.record import MemberRecord, StopCause
from services.recovery.core.model.servers.replicate_from import has_lost_address
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.durability.degradation import why_degrade
from services.recovery.core.rules.advice import divergence, outage, split_brain
from services.recovery.core.rules.conditions import build_rejoin_action
from services.recovery.core.rules.decision import evidence
from services.recovery.core.rules.decision.decision import Action, DecisionInput, Row, Wait
from services.recovery.core.rules.decision.earlier_recoveries import has_pending_io_stop
from services.recovery.core.rules.decision.evidence import lacks_purged
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.role import Role

_REASONS: Final = {
    Row.FORMER_PRIMARY_IS_WRITABLE: "it takes writes, but has the role `{role}`",
    Row.FORMER_PRIMARY_IS_UNFENCED: "privileged accounts can write there, but it has the role `{role}`",
    Row.RESTART_ENDS_A_FENCE: "a restart has ended its fence, and it has the role `{role}`",
    Row.REPLICA_STARTS_WRITABLE: "it is a replica, and has started writable",
    Row.FORMER_PRIMARY_STARTS_WRITABLE: "it is a former primary, and has started writable",
    Row.REPLICA_IS_FOUND_WRITABLE: "it is a replica, and is writable",
    Row.READ_ONLY_IS_BYPASSED: "privileged clients still write to this former primary",
    Row.FORMER_PRIMARY_CANNOT_REJOIN: "it has the role `{role}`",
    Row.RESTART_IN_A_SPLIT_BRAIN: "it has started writable, and another member may have been promoted",
    Row.WRITES_ARE_CLOSED: "it takes writes, although an operator has closed them",
    Row.RESTART_WITHOUT_SEMI_SYNC: "it has started writable, and its commits do not wait as strict durability requires",
    Row.UNFINISHED_ROLLBACK: "a recovery has left it read-only, or with a channel",
    Row.FENCE_IN_FLIGHT: "a statement of a recovery that was not rolled back may still reach it",
    Row.OTHER_WRITER_AT_ITS_ADDRESS: "another server has the address of the primary",
    Row.REINSTALLED_PRIMARY: "a different server runs at the primary's address, as after a reinstallation",
}

# Notes.


def confirm_process(member: Member, inputs: DecisionInput) -> MemberRecord:
    """Return the member's record with the identity of its current mysqld process, so that a later restart is noticed.

    For the primary, also store the GTID position and clear any pending rollback. For any other member, store why
    replication has stopped, and store the process only if the member is read-only.
    """
    reading = member.reading
    assert reading is not None
    if member.role is Role.PRIMARY:
        # A server that reports no process is confirmed in every decision, which must not write the log each time.
        position = reading.executed_gtid_set if reading.process else ""
        return replace(member.record, process=reading.process, position=position, owes_writes=False)
    record, process = member.record, reading.process if reading.read_only else 0
    if record.is_given_up and member.replicates and not lacks_purged(member, inputs):
        record = replace(record, is_given_up=False)
    cause = classify_stop(record, reading)
    if record.stop_cause is None and _has_own_io_stop(member, inputs):
        cause = classify_stop(replace(record, stop_cause=StopCause.FAILED_CHANGE), reading)
    if (process, cause) == (record.process, record.stop_cause):
        return record
    return replace(record if process else record.without_confirmed_process(), process=process, stop_cause=cause)


def _has_own_io_stop(member: Member, inputs: DecisionInput) -> bool:
    """Return whether the IO thread of a replica is off, and a recovery has probably caused that."""
    channels = member.reading.channels if member.reading else ()
    if member.role is not Role.REPLICA or len(channels) != 1 or not channels[0].is_receiver_stopped:
        return False
    start = inputs.build_action(Row.STOPPED_REPLICA, RecoveryKind.STOPPED_REPLICA, member.key, "")
    return has_pending_io_stop(member.key, inputs.gate_context(start.finding))


def confirm_as_replica(member: Member, inputs: DecisionInput) -> MemberRecord:
    """Return the member's record with the role `replica` and, if it is read-only, with its current mysqld process."""
    return replace(confirm_process(member, inputs), role=Role.REPLICA)


def exempt_as_replica(member: Member, _: DecisionInput) -> MemberRecord:
    """Return the member's record with the role `replica` and no mysqld process, for a server that may be writable.

    Without a recorded process, the member is not classified as restarted.
    """
    return replace(member.record.without_confirmed_process(), role=Role.REPLICA)


def mark_diverged(member: Member, _: DecisionInput) -> MemberRecord:
    """Return the member's record with the role `diverged`, which means that it needs a rebuild.

    A former primary that awaits its fence (`deposed`) and a server that is being rebuilt (`copying`) keep their roles.
    """
    return member.record if member.role in (Role.DEPOSED, Role.COPYING) else replace(member.record, role=Role.DIVERGED)


def diverge_with_source(member: Member, inputs: DecisionInput) -> MemberRecord:
    """Mark a member that has replicated the errant transactions of its source as `diverged` (needing a rebuild).

    The returned record copies from the source's record whether clients saw those transactions committed.
    """
    source = inputs.cluster.record_at(member.sources[0])
    assert source is not None
    return replace(member.record, role=Role.DIVERGED, errant=source.errant)


def suspect_reused_gtids(member: Member, inputs: DecisionInput) -> MemberRecord:
    return mark_diverged(member, inputs).with_drift(Drift(Cause.REUSED_GTIDS))


def note_missed_restart(member: Member, _: DecisionInput) -> MemberRecord:
    return member.record.with_drift(Drift(Cause.MISSED_RESTART))


def keep_record(member: Member, _: DecisionInput) -> MemberRecord:
    """Leave the member's record unchanged."""
    return member.record


# Procedures.


def fence_server(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the action that fences the server at the member's address: makes it read-only and ends its sessions.

    The action also checks for errant transactions if the primary responds, unless the member is the primary itself or
    the other side of a split brain (`rival`).
    """
    # A comparison would make a rival `diverged`, and so give up its writes without an operator.
    primary, is_compared = inputs.primary, member.role not in (Role.PRIMARY, Role.RIVAL)
    compared_with = primary.key if primary.reading is not None and is_compared else None
    reason = _REASONS[row].format(role=str(member.role)) if row in _REASONS else _describe_loss(inputs)
    yield inputs.build_action(row, RecoveryKind.FENCE, member.key, reason, compared_with)


def fail_over(row: Row, primary: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the action that promotes a replica in place of the primary."""
    yield inputs.build_action(row, RecoveryKind.DEAD_PRIMARY, primary.key, _REASONS.get(row) or _describe_loss(inputs))


def _describe_loss(inputs: DecisionInput) -> str:
    lost = evidence.describe_restart_loss(inputs)
    verb = "has lost" if lost or inputs.primary.state is State.LOST_DATA else "may have lost"
    return f"{inputs.primary.key} {verb} transactions" + (f" in a restart ({lost})" if lost else "")


def adopt_successor(row: Row, primary: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield a failover, with all its safety checks, to the member that an operator has already promoted by hand."""
    (successor,) = inputs.cluster.contenders
    reason = f"the primary takes no writes, and {successor.key} was promoted by hand"
    adoption = inputs.build_action(row, RecoveryKind.DEAD_PRIMARY, primary.key, reason, successor.key)
    failure = evidence.find_primary_failure(inputs)
    yield adoption if failure is None else replace(adoption, finding=failure, is_reported=True)


def follow_findings(row: Row, _: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield a recovery action for each problem that the analysis service reports, the most urgent first."""
    return (Action(row, finding, is_reported=True) for finding in inputs.findings)


def reopen_primary(row: Row, primary: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the recovery that puts the primary back into service after a restart or an incomplete rollback.

    That recovery kills the sessions of earlier recoveries, removes obsolete replication channels, and makes the primary
    writable unless an operator has frozen writes.
    """
    if not primary.has_restarted:
        yield inputs.build_action(row, RecoveryKind.READ_ONLY_PRIMARY, primary.key, _REASONS[row])
    elif (
        (primary.takes_writes or inputs.cluster.is_closed) and primary.reading is not None and primary.reading.channels
    ):
        reason = "it has restarted with the channel from its predecessor"
        yield inputs.build_action(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, reason)
    else:
        yield inputs.build_action(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, "it has restarted read-only")


def degrade_primary(row: Row, primary: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the action that lets the primary commit without semi-sync acknowledgements, after recording that fact."""
    yield inputs.build_action(row, RecoveryKind.DEGRADE, primary.key, why_degrade(inputs.situation(primary.key)))


def rewind_member(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the recovery that removes unacknowledged commits from a crashed former primary before mysqld starts.

    The agent on its host saves them and cuts them from the binary log, so that crash recovery rolls them back.
    """
    reason = "it is about to start with transactions that it never acknowledged"
    yield inputs.build_action(row, RecoveryKind.REWIND, member.key, reason, inputs.primary.key)


def rejoin_member(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the action that fences the member, and attaches it as a replica if it has no errant transactions."""
    yield build_rejoin_action(row, member, inputs)


def start_replication(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the action that starts the member's stopped replication threads."""
    assert member.reading is not None
    channel = member.reading.channels[0]
    error = channel.sql_errno or channel.io_errno
    reason = f"its replication has stopped with error {error}" if error else "it has restarted without its replication"
    if member.record.stop_cause is StopCause.FAILED_CHANGE:
        reason = "a failed or cancelled step has stopped its replication"
    yield inputs.build_action(row, RecoveryKind.STOPPED_REPLICA, member.key, reason, channel.source)


def reconnect_replica(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the action that restarts the member's IO thread, so that it connects now."""
    assert member.reading is not None
    reason = "its source is back, and it would wait for its next connection attempt"
    if (channel := member.reading.channels[0]).cannot_resolve_source:
        reason = "it cannot resolve the name of its source"
    elif (source := inputs.cluster.snapshot.at(member.sources[0])) and has_lost_address(channel, source):
        reason = "its source is back at another address"
    yield inputs.build_action(row, RecoveryKind.STOPPED_REPLICA, member.key, reason, member.sources[0])


def rebuild_member(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Action]:
    """Yield the action that exports the member's errant transactions, and replaces its data with a copy."""
    reason = f"it has the role `{member.role}`"
    if row is Row.GIVEN_UP_MEMBER_RETURNS:
        reason = "binary logs that it needs were purged"
    yield inputs.build_action(row, RecoveryKind.REBUILD, member.key, reason, inputs.primary.key)


# Waits for an operator.


def advise_choice(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Wait]:
    """Report a split brain, and advise the operator to choose a primary, split the cluster, or rebuild one side."""
    # Every promotion claims its server for a moment, and a rebuild removes the channel of its server.
    changing = {inputs.open.successor, *(step.instance for step in inputs.open.steps)} if inputs.open else set()
    contenders = (contender for contender in inputs.cluster.contenders if contender.key not in changing)
    if any(contender.role is Role.RIVAL or contender.state is not State.UNREAD for contender in contenders):
        yield inputs.build_wait(row, None, member.key, *split_brain.explain_rivals(inputs))


def advise_read_only(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Wait]:
    """Wait for an operator, and advise making the member read-only or declaring it the co-primary."""
    yield inputs.build_wait(row, None, member.key, *split_brain.explain_undeclared_writer(inputs, member))


def advise_adoption(row: Row, primary: Member, inputs: DecisionInput) -> Iterator[Wait]:
    """Advise the operator to make the member with the most transactions the primary, with `primacy adopt`."""
    remedy = outage.explain_no_complete_replica(inputs, evidence.find_manual_candidates(inputs))
    yield inputs.build_wait(row, RecoveryKind.DEAD_PRIMARY, primary.key, *remedy)


def advise_detachment(row: Row, primary: Member, inputs: DecisionInput) -> Iterator[Wait]:
    """Wait for an operator, and advise checking the primary's data and removing its channel from the other cluster."""
    yield inputs.build_wait(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, *outage.explain_foreign_source(primary))


def advise_start(row: Row, primary: Member, inputs: DecisionInput) -> Iterator[Wait]:
    """Advise the operator to start or remove the unreachable replicas that may be ahead of a restarted primary."""
    remedy = outage.explain_unreachable_replicas(primary, evidence.find_unreachable_holders(inputs))
    yield inputs.build_wait(row, RecoveryKind.RESTARTED_PRIMARY, primary.key, *remedy)


def advise_rebuild(row: Row, member: Member, inputs: DecisionInput) -> Iterator[Wait]:
    """Wait for an operator, and advise a rebuild of the member."""
    yield inputs.build_wait(row, RecoveryKind.REBUILD, member.key, *divergence.explain_needed_rebuild(inputs, member))
