"""Updates each member's data drift before the rules run. Pure. `cluster/drift.py` explains drift."""

from collections.abc import Iterator
from copy import replace

from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.drift import select_spreading_drift, spread_primary_drift
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.skips import with_skip_trace
from services.recovery.core.model.cluster.stops import has_conflict, has_passed_conflict
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.servers.record import MemberRecord, StopCause
from services.recovery.core.rules.decision import evidence
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.group_version import GroupVersion
from services.shared.topology.drift import Cause, Drift, Drifts, merged
from services.shared.topology.role import Role
from services.shared.topology.unlogged import why_log_is_off, why_log_may_be_off


def update_drift(inputs: DecisionInput) -> DecisionInput:
    """Return `inputs` with each member's data drift updated.

    Drift comes from the member's own probe, from a source with drift or without a binary log, or from the promotion of
    a server with drift.
    """
    inputs = _with_new_drift(inputs)
    return inputs.with_members([with_skip_trace(member.record, member.reading) for member in inputs.cluster.members])


def _with_new_drift(inputs: DecisionInput) -> DecisionInput:
    drift_by_uuid = {member.record.server_uuid: _collect_drift(member, inputs) for member in inputs.cluster.members}
    for member in _find_members_without_unlogged_writes(inputs):
        cause = Cause.UNLOGGED if inputs.cluster.group_version >= GroupVersion.V0_5 else Cause.SKIPPED
        drift_by_uuid[member.record.server_uuid] = merged(*drift_by_uuid[member.record.server_uuid], Drift(cause))
    readings = (member.reading for member in inputs.cluster.others if member.reading is not None)
    if not any(drift_by_uuid.values()) and not any(map(has_conflict, readings)):
        return inputs
    primary = inputs.primary
    # A primary that has used GTIDs again is replaced if a replica has the originals, so it must be confirmed first.
    stays = primary.is_comparable or primary.state is State.SAME_PROCESS
    from_primary = spread_primary_drift(primary.record) if stays else ()
    # The primary's rows are the reference, so its drift moves to all other members, and is cleared on the primary.
    records = []
    for member in inputs.cluster.members:
        own_drift = drift_by_uuid[member.record.server_uuid]
        if member is primary:
            records.append(replace(member.record, drift=() if from_primary else own_drift))
            continue
        from_sources = [
            drift
            for source in _find_drift_sources(member, inputs)
            for drift in select_spreading_drift(drift_by_uuid[source.record.server_uuid])
        ]
        # A wrong match shows in the comparison of the source, which then passes on that cause. Without GTIDs, no
        # comparison could end the drift of an indirect replica.
        from_sources = [drift for drift in from_sources if drift.cause is not Cause.MATCHED_POSITION]
        records.append(_with_reading(member, own_drift).with_drift(*from_sources, *from_primary))
    return inputs.with_members(records)


def _find_members_without_unlogged_writes(inputs: DecisionInput) -> list[Member]:
    """Return the members that miss rows because of a binary log that is off: that of the primary, or of their source.

    The last reading counts, also of a server that has failed since. Its restart erases the evidence.
    """
    primary, others = inputs.primary.instance, list(inputs.cluster.others)
    servers = [member.instance for member in others if member.instance is not None]
    if primary is not None and (why_log_is_off(primary) or why_log_may_be_off(primary, servers)):
        return others
    closed = {server.key for server in servers if server.has_closed_log}
    return [member for member in others if closed and member.instance and closed.intersection(member.instance.sources)]


def _collect_drift(member: Member, inputs: DecisionInput) -> Drifts:
    """Return a member's data drift: the recorded causes, plus the causes in its last probe.

    For the primary, the probe is considered only after a restart.
    """
    if member.reading is None or (member.role is Role.PRIMARY and not member.has_restarted):
        return member.record.drift
    return inputs.cluster.drift_of(member.reading)


def _with_reading(member: Member, drifts: Drifts) -> MemberRecord:
    """Return a member's record with `drifts`, and with any current applier conflict.

    If a replication filter has been removed, the drift from that filter is limited to the GTIDs received so far.
    """
    record, reading = replace(member.record, drift=drifts), member.reading
    if reading is None:
        return record
    if has_conflict(reading):
        record = replace(record, stop_cause=StopCause.CONFLICT)
    elif has_passed_conflict(record, reading):
        record = record.without_conflict()
    if Drift(Cause.FILTERED) in drifts and reading.has_filters is False:
        received_gtids = get_received(reading, reading.sources[0]) if reading.sources else reading.executed_gtids
        record = record.without_drift(Cause.FILTERED).with_drift(Drift(Cause.FILTERED, str(received_gtids.or_empty())))
    return record


def _find_drift_sources(member: Member, inputs: DecisionInput) -> Iterator[Member]:
    """Yield the replication sources of a member from which wrong or missing rows may have spread to it.

    Every source other than the primary qualifies. The primary qualifies only if it has reused GTIDs, the member has
    reconnected to it, and the member has none of the lost GTIDs that are still unused.
    """
    last_reading = member.instance if member.state is State.SILENT else member.reading  # It may still replicate.
    for source in (
        source for source in inputs.cluster.members if last_reading is not None and source.key in last_reading.sources
    ):
        # MariaDB accepts a replica of a domain that it has lost altogether, and sends it nothing.
        if source.role is not Role.PRIMARY or (
            not source.is_comparable
            and _has_reconnected(member, source)
            and not evidence.find_lost_and_not_reused(member, inputs)
        ):
            yield source


def _has_reconnected(replica: Member, source: Member) -> bool:
    """Return whether a replica is connected to the current process of its source.

    An IO thread reports a connection to a dead process until its timeout, so the source must list the replica too.
    """
    if replica.reading is None or source.reading is None or not replica.reading.receives_from(source.key):
        return False
    return any(report.server_id == replica.reading.server_id for report in source.reading.replica_reports)
