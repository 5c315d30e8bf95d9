"""Reads files with a topology and, optionally, settings and a policy, for offline analysis and planning.

Settings may have orchestrator's names if they have the same meaning. Orchestrator's settings for readings, detections
or recoveries are accepted, too, but have no effect on the analysis. All others are refused by name, like any unknown
field.

Authors of such files may write whether the last check of an instance is valid, its times, or neither. Both are made
consistent, so that it does not matter which one later code uses:

- If the flag is present, it takes precedence over contradicting times.
- Without a flag, the times decide; without any time, the last check is not valid.
- An instance has been read if the file has any value that only a reading can provide, whatever the times are. An
  instance without any time also counts as read if the flag is present, or if the whole file has no times: its author
  describes a state, not a history. Otherwise, an instance without the time of a good reading was never read.
"""

import sys
from collections.abc import Iterator, Mapping
from copy import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import Message
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import registry_pb2

from services.shared.offline.snapshot_file import SnapshotFile, Spellings, read_snapshot
from services.shared.runtime.config import values
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered

SETTINGS: Final = "settings"
MEMORY: Final = "memory"
POLICY: Final = "policy"
_BESIDE: Final[Mapping[str, type[Message]]] = {
    SETTINGS: analysis_pb2.AnalysisSettings,
    MEMORY: analysis_pb2.AnalysisMemory,
    POLICY: registry_pb2.Policy,
}


def _as_duration(value: Any) -> Any:
    """Convert whole seconds to protobuf's JSON for durations; return other values unchanged, to be refused later."""
    return f"{value}s" if isinstance(value, int) and not isinstance(value, bool) else value


def _minutes_as_duration(value: Any) -> Any:
    """Convert whole minutes to a duration; 0 means no limit, as in orchestrator."""
    if not isinstance(value, int) or isinstance(value, bool):
        return value
    return f"{60 * value}s" if value else None


def _unchanged(value: Any) -> Any:
    return value


_NO_VERDICT: Final = (
    "AutoPseudoGTID",
    "BufferInstanceWrites",
    "DetectPseudoGTIDQuery",
    "DetectSemiSyncEnforcedQuery",
    "ExpectFailureAnalysisConcensus",
    "FailureDetectionPeriodBlockMinutes",
    "MySQLConnectTimeoutSeconds",
    "MySQLDiscoveryReadTimeoutSeconds",
    "OnFailureDetectionProcesses",
    "RecoverIntermediateMasterClusterFilters",
    "RecoverLockedSemiSyncMaster",
    "RecoverMasterClusterFilters",
    "ReplicationLagQuery",
    "SlaveLagQuery",
    "UnseenInstanceForgetHours",
)
_OF_SETTINGS: Final[Spellings] = {
    **dict.fromkeys(_NO_VERDICT),
    "InstancePollSeconds": ("instance_poll", _as_duration),
    "ReasonableInstanceCheckSeconds": ("reasonable_instance_check", _as_duration),
    "ReasonableReplicationLagSeconds": ("reasonable_replication_lag", _as_duration),
    "ReasonableLockedSemiSyncMasterSeconds": ("reasonable_locked_semi_sync", _as_duration),
    "EnforceExactSemiSyncReplicas": ("enforce_exact_semi_sync_replicas", _unchanged),
    "RecoverNonWriteableMaster": ("recover_read_only_primary", _unchanged),
    "ReduceReplicationAnalysisCount": ("reduce_analysis_count", _unchanged),
    "RecoveryIgnoreHostnameFilters": ("recovery_ignore_hostname_filters", _unchanged),
}
_OF_POLICY: Final[Spellings] = {
    "PreventCrossDataCenterMasterFailover": ("prevent_cross_data_center", _unchanged),
    "PreventCrossRegionMasterFailover": ("prevent_cross_region", _unchanged),
    "FailMasterPromotionOnLagMinutes": ("fail_promotion_on_lag", _minutes_as_duration),
    "FailMasterPromotionIfSQLThreadNotUpToDate": ("fail_promotion_if_applier_behind", _unchanged),
    "DelayMasterPromotionIfSQLThreadNotUpToDate": None,  # A promotion always waits for the applier.
    "PromotionIgnoreHostnameFilters": ("promotion_ignore_hosts", _unchanged),
    "LowerReplicaVersionAllowed": ("lower_replica_version_allowed", _unchanged),
    "VerifyReplicationFilters": ("verify_replication_filters", _unchanged),
    "CoMasterRecoveryMustPromoteOtherCoMaster": ("co_primary_must_promote_other", _unchanged),
    "RecoverLockedSemiSyncMaster": None,  # Part of every durability.
    "RecoverNonWriteableMaster": ("recover_read_only_primary", _unchanged),
    "ReasonableMaintenanceReplicationLagSeconds": ("reasonable_maintenance_lag", _as_duration),
}
ORCHESTRATOR: Final[Mapping[str, Spellings]] = {SETTINGS: _OF_SETTINGS, POLICY: _OF_POLICY}
"""Member of the file -> orchestrator's name of a setting -> our name; None: no effect on the analysis."""


def read_offline_file(text: str) -> SnapshotFile:
    """Parse such a file, or raise `SnapshotFileError`, which names the field."""
    return read_snapshot(text, _BESIDE, ORCHESTRATOR)


_EARLIER: Final = timedelta(microseconds=1)
"""Time between the last good reading and the end of a failed one."""


def taken_time(snapshot: TopologySnapshot) -> datetime | None:
    """Return when a snapshot was taken: its own time, or that of its last reading; None = the file has no times."""
    if snapshot.snapshot_time is not None:
        return snapshot.snapshot_time
    readings = (instance.reading for instance in snapshot.instances.values())
    return max((time for reading in readings for time in _times(reading)), default=None)


def complete_readings(file: SnapshotFile, window: timedelta, taken: datetime) -> TopologySnapshot:
    """Return the snapshot of a file with consistent flags and times.

    Args:
        file: The parsed file.
        window: How long an instance stays valid after a good reading while the next one hangs.
        taken: When the snapshot was taken; replaces missing times.
    """
    instances = file.snapshot.instances
    timeless = not any(any(_times(instance.reading)) for instance in instances.values())
    completed = {}
    for key, instance in instances.items():
        written = file.says(key, "reading", "last_check_valid")
        known = _known(instance)
        before = known or ((timeless or written) and not any(_times(instance.reading)))
        completed[key] = altered(instance, reading=_complete(instance.reading, window, taken, written, before))
    return replace(file.snapshot, instances=completed)


def _complete(reading: Reading, window: timedelta, taken: datetime, written: bool, before: bool) -> Reading:
    valid = reading.is_current if written else reading.valid_within(window)
    if valid:
        checked = reading.last_checked_time or reading.last_seen_time or taken
        return altered(
            reading,
            last_check_valid=True,
            last_checked_time=checked,
            last_seen_time=max(checked, reading.last_seen_time or checked),
        )
    if reading.last_seen_time is not None:
        contradicted = written and reading.valid_within(window)
        return _failed(reading) if contradicted else altered(reading, last_check_valid=False)
    checked = reading.last_checked_time or reading.last_attempted_check_time or taken
    seen = checked - _EARLIER if before else None
    return altered(reading, last_check_valid=False, last_checked_time=checked, last_seen_time=seen)


def _failed(reading: Reading) -> Reading:
    """Return a reading with good times as one that failed right after its last success."""
    assert reading.last_seen_time is not None
    return altered(reading, last_check_valid=False, last_checked_time=reading.last_seen_time + _EARLIER)


def _known(instance: Instance) -> bool:
    """Return whether the file has any value of an instance that only a reading can provide."""
    return bool(instance.server_uuid or instance.version or instance.gtid_mode) or instance.read_only is not None


def _times(reading: Reading) -> Iterator[datetime]:
    for time in (reading.last_checked_time, reading.last_attempted_check_time, reading.last_seen_time):
        if time is not None:
            yield time


def read_text(name: str) -> str:
    """Return the text of a file (`-` = standard input); may raise `OSError` or `UnicodeDecodeError`."""
    return sys.stdin.read().removeprefix("\ufeff") if name == "-" else values.read_text(Path(name))


def problem_of(error: Exception) -> str:
    """Return the reason of an error, without the name of the file."""
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)
