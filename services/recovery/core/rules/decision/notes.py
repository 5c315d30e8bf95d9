"""Computes how a recovery changes the stored records of a cluster's servers, such as their roles. Pure.

A note is the new record of one server. It is written in the same Raft log entry as the step that causes it. So a new
role is stored before the SQL statement that relies on it is sent, and outlives the recovery's entry in the journal.

Data drift is explained in `cluster/drift.py`.
"""

import uuid
from collections.abc import Iterable, Iterator, Sequence
from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Final

from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.drift import drift_of, needs_row_check, select_spreading_drift
from services.recovery.core.model.cluster.skips import as_rebuilt, with_start_expected
from services.recovery.core.model.cluster.starts import find_start, with_start
from services.recovery.core.model.operations import (
    ChangeSourceByCommitTimes,
    InjectEmpty,
    PurgeBinaryLogs,
    RelaxFlushing,
    ResetReplica,
    RestoreFlushing,
    SkipEventGroup,
    StartReplica,
    Threads,
    find_started_threads,
    render_sql,
)
from services.recovery.core.model.plan import ExtraTransactions
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.servers.commit_times import why_cannot_match
from services.recovery.core.model.servers.positions import find_own_transactions
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, StopCause
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.catalogue import get_command_class
from services.recovery.core.model.steps.restore import restore_steps
from services.recovery.core.procedures.changes.procedure import has_left_only_a_stop
from services.recovery.core.procedures.repair.discarded_gtids import get_gtids_discarded_by_copy
from services.recovery.core.procedures.run import Run
from services.recovery.core.safety.unacknowledged import find_unacknowledged_at_fence
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.mysql.extra_transactions import Same, Unknown, compare, why_cannot_catch_up
from services.shared.topology.drift import Cause, Drift, Drifts
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, match_process
from services.shared.topology.role import REPLACED, Role

UNTIL_ACKNOWLEDGED: Final = datetime(2900, 1, 1, tzinfo=UTC)
"""The retry time of a procedure that an operator has cancelled: never, until the recovery is acknowledged."""
_PAUSES: Final = {
    RecoveryKind.FENCE: (timedelta(seconds=1), timedelta(seconds=30)),
    RecoveryKind.RESTARTED_PRIMARY: (timedelta(seconds=1), timedelta(seconds=30)),
    RecoveryKind.DEGRADE: (timedelta(seconds=1), timedelta(seconds=30)),
    RecoveryKind.REJOIN: (timedelta(seconds=1), timedelta(hours=1)),
    RecoveryKind.UPSTREAM: (timedelta(seconds=1), timedelta(minutes=5)),
    RecoveryKind.STANDBY: (timedelta(seconds=1), timedelta(minutes=5)),
    RecoveryKind.REBUILD: (timedelta(seconds=1), timedelta(hours=4)),
}
"""The first and the longest retry delay, by kind of recovery.

A fence is retried soon, because its failure leaves a second writer. A rejoin is retried less often, because each
attempt kills the server's sessions.
"""
_PAUSE_OF_FINDINGS: Final = (timedelta(seconds=5), timedelta(minutes=1))
_CAUSING_DRIFT: Final = (StepKind.CATCH_UP, StepKind.CHANGE, StepKind.REWIND)
_STARTS: Final = (ChangeKind.START_REPLICATION, ChangeKind.RESTART_REPLICATION)
_STOPS: Final = {ChangeKind.STOP_REPLICATION: StopCause.OPERATOR, ChangeKind.RESET_REPLICA: StopCause.PERMANENT}
_ONLY_REQUESTED: Final = (
    RecoveryKind.SWITCHOVER,
    RecoveryKind.FORCED_FAILOVER,
    RecoveryKind.FORCED_TAKEOVER,
    RecoveryKind.TOPOLOGY_CHANGE,
)


def make_placeholder_uuid(endpoint: InstanceKey) -> str:
    """Return a placeholder for the server UUID of a primary that was replaced without ever being read."""
    return str(uuid.uuid5(uuid.NAMESPACE_DNS, str(endpoint)))


def _get_member_record(record: ClusterRecord | None, server: Instance) -> MemberRecord:
    member = record.member(server.server_uuid) if record is not None else None
    return member or MemberRecord(server.server_uuid, server.key, Role.REPLICA)


def as_primary(record: ClusterRecord | None, server: Instance) -> MemberRecord:
    """Return the member record for `server` as the new primary, with its mysqld process and executed GTID set."""
    return replace(
        renew_record(record, server, Role.PRIMARY), process=server.process, position=server.executed_gtid_set
    )


def renew_record(record: ClusterRecord | None, server: Instance, role: Role) -> MemberRecord:
    """Return a fresh member record for `server` with `role`, keeping only the facts that outlast a change of role.

    These facts are its data drift, its last skip trace, its server ID, the flush settings to restore, how it starts,
    and whether clients write there despite `read_only`.
    """
    old_record = _get_member_record(record, server)
    drift = () if record is None else drift_of(old_record, replace(server, channels=()))  # Without filters of imports.
    return MemberRecord(
        server.server_uuid,
        server.key,
        role,
        drift=drift,
        has_privileged_clients=old_record.has_privileged_clients,
        saved_flushing=old_record.saved_flushing,
        skip_trace=old_record.skip_trace,
        server_id=old_record.server_id,
        starts_read_only=old_record.starts_read_only,
        writable_process=old_record.writable_process,
    )


def _with_changed_data(subject: MemberRecord, recovery: Recovery) -> MemberRecord:
    """Return `subject`, the record of the recovered server, with the data drift that the recovery caused or cleared.

    A step causes drift as soon as it has begun, because its statement may have run even without a recorded result.
    """
    change = recovery.change_kind
    for step in (step for step in recovery.steps if step.state is not StepState.PLANNED):
        gtid_set = ",".join(operation.gtid for operation in step.get_operations(InjectEmpty))
        if step.kind is StepKind.COMPARE and step.state is StepState.DONE:
            subject = subject.with_data_of_primary()
        elif step.kind is StepKind.REWIND:
            subject = subject.with_drift(Drift(Cause.REWOUND, recovery.rewound))
            subject = replace(subject, rewind_id=recovery.recovery_id, discarded=recovery.rewound)
        elif step.kind is StepKind.COPY:
            subject = replace(subject, discarded=get_gtids_discarded_by_copy(recovery) or subject.discarded)
        elif change is ChangeKind.SKIP_TRANSACTION and (gtid_set or step.get_operations(SkipEventGroup)):
            subject = subject.without_conflict().with_drift(Drift(Cause.SKIPPED, gtid_set))
        elif change is ChangeKind.INJECT_EMPTY and step.source is not None:
            subject = subject.with_drift(Drift(Cause.INJECTED, gtid_set))
        elif change in _STARTS:  # Its applier tries the same transaction again.
            subject = subject.without_conflict()
    return subject


def build_step_notes(run: Run, steps: Iterable[Step]) -> list[MemberRecord]:
    """Return the member records that these recovery steps change, such as by giving a server a new role.

    The changes are based on the cluster's record as it was when this Raft leader began the recovery.
    """
    record, notes = run.cluster.record, list[MemberRecord]()
    for step in steps if record is not None else ():
        # Empty transactions change the drift of the recovery's subject, on whichever server they are injected.
        key = run.recovery.failed if step.get_operations(InjectEmpty) else step.instance
        if key is None or step.get_operations(PurgeBinaryLogs):
            continue
        member = _get_member_record(record, run.server(key))
        changes_flushing = any(isinstance(operation, RelaxFlushing | RestoreFlushing) for operation in step.operations)
        if step.kind is StepKind.CONFIGURE and changes_flushing:
            notes.append(member)
        elif step.kind is StepKind.MAKE_WRITABLE and run.cluster.records_starts:  # It hides how the server started.
            if (observed := with_start(member, run.server(key), find_start(run.server(key)))) != member:
                notes.append(observed)
        elif member.server_uuid and member.role is not Role.PRIMARY:
            changed = _with_changed_data(member, run.recovery) if key == run.recovery.failed else member
            if (role := get_command_class(step).get_role_after(step, member.role, run.recovery)) is not None:
                notes.append(replace(changed, role=role))
            elif step.kind in _CAUSING_DRIFT and (changed != member or member.drift):
                notes.append(changed)
    return notes


def build_purge_notes(record: ClusterRecord | None, run: Run, steps: Iterable[Step]) -> list[MemberRecord]:
    """Return the records of the members that a purge among these steps gives up; `record` is the current one.

    A server that is being rebuilt is left out. The steps of its rebuild store its record, with its role.
    """
    if record is None or not any(step.is_first_entry and step.get_operations(PurgeBinaryLogs) for step in steps):
        return []
    members = (record.member_at(run.snapshot, key) for key in run.given_up if key != run.recovery.failed)
    return [replace(member, is_given_up=True) for member in members if member and not member.is_given_up]


def build_publication_notes(
    record: ClusterRecord | None,
    servers: Sequence[Instance],
    primary: Instance,
    recovery: Recovery | None = None,
    old_cluster: Cluster | None = None,
    restored: Sequence[MemberRecord] = (),
) -> list[MemberRecord]:
    """Return the records of a cluster's servers to store when `primary` is recorded as the new primary.

    In a recovery, the old primary gets the role `deposed`. Replicas that the recovery has yet to re-point get the role
    `left` (left behind).

    Args:
        servers: The servers of the cluster, as last read.
        primary: The new primary; in a recovery, as it was read before its promotion.
        old_cluster: The cluster with its old primary, to detect drift that the record may not have yet.
        restored: Member records from a backup of primacy's state, whose facts the result keeps.
    """
    moved = {candidate.instance for candidate in recovery.candidates} if recovery is not None else set()
    maybe_promoted = recovery.maybe_promoted if recovery is not None else frozenset()
    get_drift = (lambda _: ()) if old_cluster is None else old_cluster.drift_of
    notes = [as_primary(record, primary).with_drift(*get_drift(primary))]
    for server in servers:
        member = _get_member_record(record, server)
        is_new = record is None or record.member(server.server_uuid) is None
        is_primary = server.key == primary.key or server.server_uuid == primary.server_uuid
        if is_primary or not server.server_uuid or (recovery and server.key == recovery.failed):
            continue
        if server.key in maybe_promoted:
            notes.append(replace(member, role=Role.DEPOSED))
        elif member.role is Role.PRIMARY and server.read_only and server.replicating and primary.key in server.sources:
            notes.append(replace(member, role=Role.REPLICA, process=server.process, position=""))  # Demoted by hand.
        elif member.role is Role.REPLICA and (not is_new or server.sources or server.group is not None):
            role = Role.LEFT if server.key in moved else Role.REPLICA
            notes.append(replace(member, role=role).with_drift(*get_drift(server)))
    replaced = record.member(record.server_uuid) if record is not None and recovery is not None else None
    if replaced is not None and replaced.server_uuid != primary.server_uuid:
        inherited = _get_inherited_gtids(primary, replaced)
        notes.append(replace(replaced.without_back_off(), role=Role.DEPOSED, position=inherited, owes_writes=False))
    if recovery is not None and (record is None or not record.members):
        identity = recovery.failed_server_uuid or make_placeholder_uuid(recovery.failed)
        notes.append(MemberRecord(identity, recovery.failed, Role.DEPOSED))
    restored_by_uuid = {member.server_uuid: member for member in restored}
    servers_by_uuid = {server.server_uuid: server for server in (*servers, primary)}
    return [
        _with_restored(note, restored_by_uuid.get(note.server_uuid), servers_by_uuid.get(note.server_uuid))
        for note in notes
    ]


def _with_restored(note: MemberRecord, restored: MemberRecord | None, server: Instance | None) -> MemberRecord:
    """Return `note`, a member's first record, merged with `restored`, its record from a backup of primacy's state.

    If a former primary replicates now, it has rejoined since the backup, so it does not get its old role back. The
    evidence of a read-only start ends with a restart since the backup, because the lost group may have seen that fail.
    """
    if restored is None:
        return note
    has_kept_running = server is not None and match_process(server, restored.process) is ProcessMatch.SAME
    starts_read_only = restored.starts_read_only and has_kept_running
    if note.role is Role.PRIMARY:
        note = replace(note, starts_read_only=starts_read_only, writable_process=restored.writable_process)
        return note.with_drift(*restored.drift)
    was_replaced = restored.role in REPLACED
    role = restored.role if was_replaced and not (server and server.replicating) else note.role
    process = restored.process if was_replaced else note.process
    merged = replace(restored, endpoint=note.endpoint, role=role, process=process, starts_read_only=starts_read_only)
    return merged.with_drift(*note.drift)


def _get_inherited_gtids(successor: Instance, replaced: MemberRecord) -> str:
    """Return the GTIDs that a new primary has from the primary that it replaces; empty = not known.

    On MariaDB, this is the whole `gtid_binlog_state` of the new primary.
    """
    if successor.mariadb_gtid_state is not None:
        return successor.mariadb_gtid_state.binlog_state
    return str(successor.executed_gtids.only_uuids([replaced.server_uuid]).or_empty())


def build_final_notes(record: ClusterRecord | None, run: Run) -> list[MemberRecord]:
    """Return the updated records of the servers that a finished recovery has affected, for the caller to store.

    For example, a rejoined server gets the role `replica`, a fenced former primary gets the list of its errant
    transactions, and a server whose recovery failed gets the time of the next attempt.

    Args:
        record: The stored record of the cluster. This node's copy may still lack the changes of the last steps.
    """
    if record is None:
        return []
    step_notes = build_step_notes(run, run.recovery.steps) if run.recovery.kind.attaches else []
    final_notes = *_assign_final_roles(record, run), *_mark_suspended_primary(record, run)
    notes = {member.server_uuid: member for member in (*step_notes, *final_notes) if member.server_uuid}
    if (former := record.member(run.recovery.failed_server_uuid)) is not None and former.role is not Role.PRIMARY:
        former = notes.get(former.server_uuid, former)
        if (classified := _with_errant(former, run.recovery)) != former:
            notes[former.server_uuid] = classified
    subject = record.member_at(run.snapshot, run.recovery.failed)
    if subject is not None:
        subject = notes.get(subject.server_uuid, subject)
        is_importer = subject.role is Role.PRIMARY and not run.subject.co_primary  # It skips only imported events.
        changed = subject if is_importer else _with_changed_data(subject, run.recovery)
        changed = changed.with_drift(*_get_drift_from_copy(record, run))
        changed = with_back_off(_with_privileged_clients(changed, run), run.recovery, run.now)
        if changed != subject:
            notes[subject.server_uuid] = changed
    started = {step.instance for step in run.recovery.steps if step.get_operations(StartReplica)}
    matched = {
        run.server(step.instance).server_uuid
        for step in run.recovery.steps
        if step.instance and _may_have_matched(step)
    }
    for recorded in record.members:
        member = notes.get(recorded.server_uuid, recorded)
        if member.server_uuid in matched:
            member = notes[member.server_uuid] = member.with_drift(Drift(Cause.MATCHED_POSITION))
        if member.endpoint in started and (expecting := with_start_expected(member)) != member:
            member = notes[member.server_uuid] = expecting
        if (with_stop := _with_pending_stop(member, run)) != member:
            member = notes[member.server_uuid] = with_stop
        if errant := _find_waiting_commits(member, recorded.errant, run):
            notes[member.server_uuid] = replace(member, errant=errant)
    return list(notes.values())


def _with_pending_stop(member: MemberRecord, run: Run) -> MemberRecord:
    """Return a replica's record, noting whether a failed topology change has left a stop that primacy is to undo.

    A request that ends the replication, such as `detach`, makes it an operator's stop. A completed start clears it.
    """
    if member.role is not Role.REPLICA or member.stop_cause not in (None, StopCause.STOPPING):
        return member
    change, steps, at_start = run.recovery.change, run.recovery.steps, run.cluster.member_of(member)
    if change is not None and has_left_only_a_stop(steps, at_start.key):
        if change.kind in (*_STOPS, ChangeKind.DETACH):
            return replace(member, stop_cause=StopCause.OPERATOR)
        # The last probe counts even if it is outdated, as it is just after another recovery of the replica.
        was_running = at_start.instance is not None and at_start.instance.replicating
        return replace(member, stop_cause=StopCause.STOPPING) if was_running else member
    starts = (step for step in steps if step.instance == at_start.key and step.state is StepState.DONE)
    has_started = any(Threads.SQL in find_started_threads(step.operations) for step in starts)
    return replace(member, stop_cause=None) if has_started else member


def _may_have_matched(step: Step) -> bool:
    """Return whether a step may have set a position that it has found by commit times.

    The undo of such a step does not count: it finds a position only if the step itself has set one.
    """
    if step.kind is StepKind.UNDO or step.state in (StepState.PLANNED, StepState.SKIPPED):
        return False
    unsent = step.remaining_statements if step.state is StepState.FAILED else ()
    return any(sql not in unsent for sql in render_sql(step.get_operations(ChangeSourceByCommitTimes), step.dialect))


def _find_waiting_commits(
    member: MemberRecord, earlier: ExtraTransactions | None, run: Run
) -> ExtraTransactions | None:
    """Return the commits that still awaited a semi-sync acknowledgement when `run` fenced a former primary.

    If the fence found none, return `earlier`, the result of a previous fence. The record keeps these commits until the
    server is compared with the new primary; after that comparison, or without a fence, return None.
    """
    fence = run.first_fences.get(run.snapshot.known_as(member.endpoint))
    is_compared = member.role is not Role.DEPOSED or (member.errant is not None and not member.errant.is_empty)
    if fence is None or member.acknowledged is None or is_compared:
        return None
    return find_unacknowledged_at_fence(fence, member.acknowledged) or earlier


def _get_drift_from_copy(record: ClusterRecord, run: Run) -> Drifts:
    """Return the data drift that a rebuilt server inherits from the replica it copied."""
    copy = run.recovery.begun_copy
    donor = None if copy is None or copy.source is None else record.member_at(run.snapshot, copy.source)
    return () if donor is None or donor.role is Role.PRIMARY else select_spreading_drift(donor.drift)


def _with_privileged_clients(member: MemberRecord, run: Run) -> MemberRecord:
    """Return a member's record, noting whether clients wrote there despite `read_only` when the recovery began.

    The fact must be stored, because fencing disconnects those clients. A successful rebuild clears it.
    """
    if run.recovery.kind is RecoveryKind.REBUILD and run.recovery.state.succeeded:
        return replace(member, has_privileged_clients=False)
    at_start = run.cluster.member_of(member)
    return replace(member, has_privileged_clients=True) if at_start.is_read_only and at_start.takes_writes else member


def _with_errant(member: MemberRecord, recovery: Recovery) -> MemberRecord:
    """Return a member's record with its errant transactions, classified by whether clients saw them committed.

    After a failover, also store which transactions the old primary can at most have acknowledged to clients. That bound
    is needed to classify its errant transactions when it returns.
    """
    if recovery.counts_as_promotion:
        acknowledged = recovery.loss.acknowledged if recovery.loss is not None else None
        return replace(member, acknowledged=acknowledged, errant=recovery.extra)
    kill = recovery.last_step(StepKind.KILL)
    if member.acknowledged is not None and kill is not None and kill.state is StepState.DONE:  # The rewind may fail.
        member = replace(member, acknowledged=replace(member.acknowledged, was_seen_to_end=True))
    if member.role is Role.COPYING and recovery.extra is not None and recovery.extra.is_empty:
        return member  # An earlier copy has deleted them. Their classification allows its repetition.
    return replace(member, errant=recovery.extra or member.errant)


def _assign_final_roles(record: ClusterRecord, run: Run) -> Iterator[MemberRecord]:
    """Yield the records that change because a recovery has ended. The first case that applies decides.

    1. A new primary was recorded: the re-pointed servers become replicas.
    2. The subject is still the primary: its pending rollback (`owes_writes`) is set or cleared.
    3. A rejoin or a rebuild has succeeded: the subject becomes a replica.
    4. A rebuild got as far as its comparison, and then failed: a detached subject that may have transactions of its own
       becomes `diverged`.
    5. An operator has changed the subject's replication: the record gets the new role and stop cause.
    6. The subject was fenced, and no copy was planned: its comparison with the primary decides the role.
    """
    recovery, server = run.recovery, run.old_primary
    subject = _get_member_record(record, server)
    if recovery.epoch:
        yield from _assign_roles_after_promotion(record, run)
    elif subject.role is Role.PRIMARY:
        if recovery.state.succeeded and run.is_done(StepKind.MAKE_WRITABLE):
            yield replace(subject, process=server.process, position=server.executed_gtid_set, owes_writes=False)
        elif run.is_done(StepKind.MAKE_WRITABLE) and recovery.last_step(StepKind.VERIFY) and server.writable:
            yield replace(subject, owes_writes=False)  # A retry would cancel the repair that unblocks commits.
        elif recovery.kind.replaces_primary:
            yield from _mark_incomplete_rollback(record, run)
        elif recovery.change_kind is ChangeKind.SET_READ_ONLY and run.is_done(StepKind.CHANGE):
            yield replace(subject, owes_writes=False)
    elif recovery.kind.attaches and recovery.state.succeeded:
        if recovery.kind is RecoveryKind.REBUILD:
            subject = as_rebuilt(subject, server)
        yield replace(subject.without_drift(Cause.REWOUND), role=Role.REPLICA, process=server.process, stop_cause=None)
    elif run.is_done(StepKind.COMPARE):
        # A donor can send back the transactions that the rebuild was to remove.
        # As `left`, the server would then be taken for a rival.
        if not server.channels_in_use and find_own_transactions(server, run.successor) != Same():
            yield replace(subject, role=Role.DIVERGED)
    elif recovery.change is not None and recovery.change.kind is not ChangeKind.PURGE_BINARY_LOGS:
        is_moved = recovery.change.kind is not ChangeKind.SET_READ_ONLY and run.is_done(StepKind.CHANGE, server.key)
        if is_moved and subject.role in (Role.LEFT, Role.FENCED):  # An operator has taken over its replication.
            subject = replace(subject, role=Role.REPLICA)
        if is_moved and recovery.change.kind in _STOPS and subject.stop_cause is not StopCause.CONFLICT:
            subject = replace(subject, stop_cause=_STOPS[recovery.change.kind])  # It may restart before its next probe.
        if subject != _get_member_record(record, server) and record.member(subject.server_uuid) is not None:
            yield subject
    elif _has_fenced(run) and subject in record.members and not recovery.last_step(StepKind.COPY):
        role = _choose_role_after_fence(subject.role, run)
        is_rolled_back = run.is_done(StepKind.CHECK_ROWS) or role is Role.FENCED
        subject = subject.without_drift(Cause.REWOUND) if is_rolled_back else subject
        yield replace(subject, role=role, fenced_process=server.process)


def _has_fenced(run: Run) -> bool:
    """Return whether the current Raft leader has itself fenced the server that the recovery is about.

    A fence by an earlier leader does not count, because a restart of the server may have undone it since.
    """
    return run.fence is not None and run.is_done(StepKind.FENCE, run.recovery.failed)


def _mark_incomplete_rollback(record: ClusterRecord, run: Run) -> Iterator[MemberRecord]:
    """Yield the records of members that a recovery has changed and not restored, marked for a later repair."""
    for restore in restore_steps(run.recovery.steps):
        assert restore.instance is not None
        member = record.member_at(run.snapshot, restore.instance)
        if member is None or run.is_done(StepKind.RESTORE, restore.instance):
            continue
        if member.role is Role.PRIMARY and (restore.enables_writes or restore.get_operations(ResetReplica)):
            yield replace(member, owes_writes=True)
        elif member.role is Role.REPLICA and not run.recovery.last_step(StepKind.PROMOTE, restore.instance):
            yield replace(member.with_drift(*run.cluster.drift_of(run.server(restore.instance))), role=Role.LEFT)


def _mark_suspended_primary(record: ClusterRecord, run: Run) -> Iterator[MemberRecord]:
    """Yield the primary's record, marked to be made writable again, if a rejoin or a rebuild has left it read-only."""
    primary = run.recovery.suspended
    member = None if primary is None else record.member_at(run.snapshot, primary)
    if member is not None and member.role is Role.PRIMARY:
        yield replace(member, owes_writes=True)


def _choose_role_after_fence(role: Role, run: Run) -> Role:
    """Return the role of a fenced server, given its present `role`.

    It becomes `diverged` if it has or may have transactions that the primary lacks, or could not catch up in a rejoin.
    A `deposed` server without such transactions becomes `fenced`. The role stays if the server was not compared, still
    needs a check of its rows, or is a `replica` or `copying`.
    """
    recovery = run.recovery
    is_compared = recovery.last_step(StepKind.VERIFY) is not None and run.successor.responds
    if not is_compared or recovery.loss is None or role in (Role.REPLICA, Role.COPYING):
        return role
    comparison = compare(run.situation().as_writer(run.old_primary), run.successor)
    # Without GTIDs, the attachment compares the binary logs.
    cannot_match = why_cannot_match(run.old_primary, run.successor)
    is_doubtful = isinstance(comparison, Unknown) and (cannot_match or recovery.last_step(StepKind.ATTACH))
    if recovery.loss.gtid_set or is_doubtful:
        return Role.DIVERGED
    if needs_row_check(run.cluster.record_at(recovery.failed), run.old_primary) and not run.is_done(
        StepKind.CHECK_ROWS
    ):
        return role
    if recovery.kind.attaches and why_cannot_catch_up(run.old_primary, run.successor):
        return Role.DIVERGED
    return Role.FENCED if role is Role.DEPOSED else role


def _assign_roles_after_promotion(record: ClusterRecord, run: Run) -> Iterator[MemberRecord]:
    """Yield the records of the servers that a promotion has re-pointed or lost.

    A re-pointed server becomes a `replica`, unless an earlier recovery has replaced it. A lost replica gets a new
    record only if its SQL thread was stopped by hand, to store that cause.
    """
    recovery = run.recovery
    repointed = {step.instance for step in recovery.steps if step.kind is StepKind.REPOINT and step.instance}
    repointed = {key for key in repointed if run.is_done(StepKind.REPOINT, key)}
    if recovery.kind is RecoveryKind.SWITCHOVER and not run.options.start_replication:
        repointed.add(recovery.failed)
    for server in map(run.server, sorted(repointed - set(recovery.lost_replicas))):
        member = _get_member_record(record, server)
        if server.key == recovery.failed:
            yield replace(member, role=Role.REPLICA, process=server.process)
        elif member.role not in REPLACED:
            yield replace(_with_stop_cause(member, server, run), role=Role.REPLICA)
    for server in run.servers(key for key in recovery.lost_replicas if key != recovery.failed):
        member = _get_member_record(record, server)
        if member.role in (Role.REPLICA, Role.LEFT) and (stopped := _with_stop_cause(member, server, run)) != member:
            yield replace(stopped, role=Role.LEFT)


def _with_stop_cause(member: MemberRecord, replica: Instance, run: Run) -> MemberRecord:
    """Return a replica's record with its stop cause, if this recovery has found its SQL thread stopped by hand."""
    situation = run.situation()
    if member.stop_cause is StopCause.CONFLICT or Threads.SQL not in situation.get_threads_to_keep_stopped(replica):
        return member
    return replace(
        member, stop_cause=StopCause.BACKUP if situation.is_stopped_for_backup(replica) else StopCause.OPERATOR
    )


def with_back_off(member: MemberRecord, recovery: Recovery, now: datetime) -> MemberRecord:
    """Return a member's record with its back-off: the earliest time for the next automatic recovery of this kind.

    The delay doubles with each failure. An automatic fence counts even if it succeeds, because it may be undone.
    """
    kind, is_fence = recovery.kind, recovery.kind is RecoveryKind.FENCE and recovery.started_by == AUTOMATIC
    is_paced = kind in (RecoveryKind.RECONCILE, RecoveryKind.REWIND)  # A rewind is tried once for each start.
    if kind in _ONLY_REQUESTED or is_paced or recovery.cancelled_by.startswith(PREEMPTED_BY):
        return member
    if recovery.state.succeeded and not is_fence:
        return member.without_back_off() if member.failed_kind is kind else member
    failures = member.failures + 1 if member.failed_kind is kind else 1
    first_pause, max_pause = _PAUSES.get(kind, _PAUSE_OF_FINDINGS)
    pause = min(max_pause, first_pause * 2 ** min(failures - 1, 20))
    next_try_time = UNTIL_ACKNOWLEDGED if recovery.cancelled_by else now + pause
    return replace(member, failed_kind=kind, failures=failures, next_try_time=next_try_time)
