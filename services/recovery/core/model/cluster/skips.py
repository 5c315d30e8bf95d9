"""Detects that a replica may have skipped a transaction between two probes. Pure.

A probe reports the evidence as a string, `Instance.skip_trace`. The last trace of each member is stored, so that each
new trace marks the member with data drift only once.

MariaDB shows only that `sql_slave_skip_counter` was set at some time since mysqld started. From then on, any start of a
replication thread may be a skip, so the trace has the form `PROCESS/STARTS`. While primacy expects a start, it stores
only `PROCESS/`, which matches any number. Otherwise each switchover and each nightly backup would cause drift.

A restart erases that evidence. Discovery then searches the binary log for a gap, and reports it as `PROCESS/gap`. If
the log cannot rule out a skip, the restart is *unchecked*. That is no drift, so it costs no failover, but the record
keeps it until the rows have been compared. Until then the replica ranks last, and the loss of its promotion is stated
as unknown. Example:

1. A replica without `log_slave_updates` restarts. Its trace is `PROCESS-unchecked`, and the record stores that.
2. A verification begins. It is repeated after a further restart, and a promotion leaves it to the other replicas.
3. When it has ended, the record has `PROCESS-compared`, so the same trace starts no second verification.
"""

from copy import replace
from typing import Final

from services.recovery.core.model.servers.record import MemberRecord, StopCause
from services.shared.topology.drift import Cause
from services.shared.topology.instance import GAP_IN_LOG, SEARCHING_LOG, UNCHECKED_RESTART, Instance
from services.shared.topology.role import Role

_COMPARED: Final = "-compared"


def get_skip_evidence(server: Instance | None) -> str:
    """Return the skip trace of a server, or "" if that only states that a skip is not ruled out."""
    return "" if server is None or server.skip_trace.endswith((SEARCHING_LOG, UNCHECKED_RESTART)) else server.skip_trace


def has_unchecked_restart(record: MemberRecord) -> bool:
    """Return whether a restart may hide a skip of a member, and its rows have not been compared since."""
    return record.skip_trace.endswith(UNCHECKED_RESTART)


def may_hide_skip(record: MemberRecord | None, server: Instance) -> bool:
    """Return whether neither the search of a replica's log nor a comparison has ruled out a skip before its restart."""
    if server.skip_trace.endswith(SEARCHING_LOG):
        return True
    if record is None:
        return server.skip_trace.endswith(UNCHECKED_RESTART)
    return has_unchecked_restart(with_skip_trace(record, server))


def without_unchecked_restart(record: MemberRecord) -> MemberRecord:
    """Return a member's record after a comparison of all its tables."""
    return replace(record, skip_trace=_as_compared(record.skip_trace))


def as_rebuilt(record: MemberRecord, server: Instance) -> MemberRecord:
    """Return a member's record after its rebuild. The restart with a new binary log hides no skip."""
    # A hook may copy without a restart. The trace of an earlier skip then stays, and must not count again.
    if not server.traits.has_gtid_positions or _has_recorded_skip(record, server):
        return record
    return replace(record, skip_trace=f"{server.process}{_COMPARED}")


def may_have_skipped(record: MemberRecord, server: Instance) -> bool:
    """Return whether a replica has a skip trace that primacy has not recorded yet."""
    if record.role is Role.PRIMARY or get_skip_evidence(server) in ("", record.skip_trace):
        return False
    if server.skip_trace.endswith(GAP_IN_LOG) and any(drift.cause is Cause.FILTERED for drift in record.drift):
        return False  # A filter leaves gaps too, also that of a source.
    if server.traits.has_gtid_positions:
        return record.skip_trace != _with_any_starts(server.skip_trace)
    # MySQL's trace is the error itself. If a probe has seen that error, `has_passed_conflict` decides instead.
    return record.stop_cause is not StopCause.CONFLICT and not any(channel.sql_errno for channel in server.channels)


def with_skip_trace(record: MemberRecord, reading: Instance | None) -> MemberRecord:
    """Return a member's record with the skip trace of `reading`, so that the trace is reported only once.

    The caller must already have recorded the data drift that the trace implies.
    """
    if reading is None or not reading.skip_trace or reading.skip_trace.endswith(SEARCHING_LOG):
        return record
    # Nodes search from their own readings, so the former leader may have found a gap that this one cannot list.
    is_covered = record.skip_trace == _as_compared(reading.skip_trace) or _has_recorded_skip(record, reading)
    if reading.skip_trace.endswith(UNCHECKED_RESTART) and is_covered:
        return record
    record = replace(record, skip_trace=reading.skip_trace)
    is_stopped = reading.has_stopped_thread
    return with_start_expected(record) if is_stopped or not reading.channels else record


def with_start_expected(record: MemberRecord) -> MemberRecord:
    """Return a member's record that tolerates starts of replication threads until the next probe."""
    return replace(record, skip_trace=_with_any_starts(record.skip_trace))


def _has_recorded_skip(record: MemberRecord, server: Instance) -> bool:
    """Return whether the record has the evidence of a skip for the present process of a MariaDB server."""
    return record.skip_trace.startswith(f"{server.process}/")


def _as_compared(trace: str) -> str:
    return trace.replace(UNCHECKED_RESTART, _COMPARED)


def _with_any_starts(trace: str) -> str:
    process, separator, _ = trace.partition("/")
    return process + separator
