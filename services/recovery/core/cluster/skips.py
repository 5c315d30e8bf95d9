"""Detects that a replica may have skipped a transaction between two probes. Pure.

A probe reports the evidence as a string, `Instance.skip_trace`. The last trace of each member is stored, so that each
new trace marks the member with data drift only once.

MariaDB shows only that `sql_slave_skip_counter` was set at some time since mysqld started. From then on, any start of a
replication thread may be a skip, so the trace has the form `PROCESS/STARTS`. While primacy expects a start, it stores
only `PROCESS/`, which matches any number. Otherwise each switchover and each nightly backup would cause drift.

A restart erases that evidence. Discovery then searches the binary log for a gap, and reports it as `PROCESS/gap`.
"""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core.servers.record import MemberRecord, StopCause
from services.shared.topology.channel import ThreadState
from services.shared.topology.drift import Cause
from services.shared.topology.instance import GAP_IN_LOG, Instance
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor


def may_have_skipped(record: MemberRecord, server: Instance) -> bool:
    """Return whether a replica has a skip trace that primacy has not recorded yet."""
    if record.role is Role.PRIMARY or server.skip_trace in ("", record.skip_trace):
        return False
    if server.skip_trace.endswith(GAP_IN_LOG) and any(drift.cause is Cause.FILTERED for drift in record.drift):
        return False  # A filter leaves gaps too, also that of a source.
    if server.flavor is Flavor.MARIADB:
        return record.skip_trace != _with_any_starts(server.skip_trace)
    # MySQL's trace is the error itself. If a probe has seen that error, `has_passed_conflict` decides instead.
    return record.stop_cause is not StopCause.CONFLICT and not any(channel.sql_errno for channel in server.channels)


def with_skip_trace(record: MemberRecord, reading: Instance | None) -> MemberRecord:
    """Return a member's record with the skip trace of `reading`, so that the trace is reported only once.

    The caller must already have recorded the data drift that the trace implies.
    """
    if reading is None or not reading.skip_trace:
        return record
    record = replace(record, skip_trace=reading.skip_trace)
    is_stopped = any(ThreadState.OFF in (channel.io_state, channel.sql_state) for channel in reading.channels)
    return with_start_expected(record) if is_stopped or not reading.channels else record


def with_start_expected(record: MemberRecord) -> MemberRecord:
    """Return a member's record that tolerates starts of replication threads until the next probe."""
    return replace(record, skip_trace=_with_any_starts(record.skip_trace))


def _with_any_starts(trace: str) -> str:
    process, separator, _ = trace.partition("/")
    return process + separator
