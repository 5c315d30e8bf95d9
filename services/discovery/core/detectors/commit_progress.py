"""Detects stalled commits (`Instance.commit_wait`) from successive probes of one server. No I/O, no clock."""

from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.probes.observe import parse_variables
from services.discovery.core.probes.replica_reports import Rows
from services.shared.topology.instance import Instance
from services.shared.topology.server import BlockingSession, CommitWait, WaitCause
from services.shared.topology.value import altered

_DISK_IDLE_TIME: Final = timedelta(milliseconds=800)
"""A disk without writes for this long counts as idle; a little less than the probe interval of a primary."""
_TIME_PER_ROW: Final = timedelta(microseconds=200)
"""Extra time per row before a large commit without visible disk activity counts as a storage failure.

No I/O counter advances during the commit's fsync, nor on MariaDB while it is written to the binary log.
"""


class CommitProgress:
    """Detects that a writable server's commits are blocked, from its binary log position and disk activity.

    Attributes:
        stands_still: True if the last probe showed no completed commit, so that the next probe must read the process
            list. The list is not read while commits complete, because it may have thousands of rows.
    """

    def __init__(self) -> None:
        self.stands_still = False
        self._last_disk_write: tuple[object, datetime] | None = None
        """The last value of the disk write counter, and the time at which that value was first seen."""
        self._acknowledged_count: str | None = None

    @staticmethod
    def needs_blocker(previous: Instance, cause: WaitCause | None) -> bool:
        """Return whether writes wait for a lock. The process list shows no row lock, so the previous probe tells."""
        was_locked = previous.commit_wait is not None and previous.commit_wait.cause is WaitCause.LOCK
        return cause is WaitCause.LOCK or (cause is WaitCause.UNKNOWN and was_locked)

    def with_commit_wait(
        self,
        previous: Instance,
        instance: Instance,
        cause: WaitCause | None,
        activity_rows: Rows,
        status_rows: Rows,
        now: datetime,
        blocker_rows: Rows = (),
    ) -> Instance:
        """Return `instance` with its `commit_wait`, which shows why and since when commits are blocked.

        Args:
            previous: The previous reading of the server.
            cause: The reason why writes wait, according to the process list, or None if no write waits.
            activity_rows: The disk activity counters. Empty if they were not read.
            status_rows: The server's status variables. Empty if they were not read.
            blocker_rows: The session that holds a lock. Empty if it is not known.
        """
        # Commits are acknowledged in order. While a commit waits, client retries still make the binary log grow.
        acknowledged_count = (
            parse_variables(status_rows).get("source_yes_tx") if instance.semi_sync.source_status else None
        )
        may_wait = acknowledged_count is not None and acknowledged_count == self._acknowledged_count
        self._acknowledged_count = acknowledged_count
        is_blocked = cause is WaitCause.SEMI_SYNC or _get_commit_position(previous) == _get_commit_position(instance)
        # `may_wait` only makes the next probe read the process list. A wait is reported only if `is_blocked`.
        self.stands_still = instance.read_only is False and (is_blocked or may_wait)
        if cause is None or not (self.stands_still and is_blocked):
            cause = self._last_disk_write = None
        elif cause in (WaitCause.STORAGE, WaitCause.UNKNOWN):
            cause = self._refine_cause(cause, activity_rows, now)
        if cause is None:
            return instance if instance.commit_wait is None else altered(instance, commit_wait=None)
        wait = (
            previous.commit_wait
            if previous.commit_wait and previous.commit_wait.cause is cause
            else CommitWait(now, cause)
        )
        if cause is WaitCause.LOCK:
            wait = replace(wait, blocker=_parse_blocker(blocker_rows, wait.blocker, now))
        elif cause is WaitCause.UNKNOWN:
            wait = replace(wait, has_queue=_has_queue(activity_rows))
        return altered(instance, commit_wait=wait)

    def _refine_cause(self, cause: WaitCause, activity_rows: Rows, now: datetime) -> WaitCause | None:
        """Refine the suspected cause of a stall by the disk activity, or None if the wait is harmless.

        `cause` is `STORAGE` for a long commit, or `UNKNOWN` for a long change of rows. A long commit, or pending I/O,
        counts as a storage failure only if the disk is idle, and otherwise as `BUSY`. A long change of rows is harmless
        only if the disk is being written, or if it is the only one that waits for a row lock.
        """
        disk, is_idle = activity_rows[0] if activity_rows else {}, self._is_disk_idle(activity_rows, now)
        if cause is WaitCause.STORAGE or int(disk.get("pending") or 0):
            return WaitCause.STORAGE if is_idle else WaitCause.BUSY
        if int(disk.get("row_locked") or 0):
            return WaitCause.LOCK if _has_queue(activity_rows) else None
        is_writing = disk.get("written") is not None and not is_idle
        return None if is_writing else WaitCause.UNKNOWN

    def _is_disk_idle(self, activity_rows: Rows, now: datetime) -> bool:
        """Record the disk write counter, and return whether it has stood still for long enough; False if unknown."""
        if not activity_rows or (written := activity_rows[0]["written"]) is None:
            return False
        if self._last_disk_write is None or self._last_disk_write[0] != written:
            self._last_disk_write = written, now
        return (
            now - self._last_disk_write[1] >= _DISK_IDLE_TIME + int(activity_rows[0]["row_count"] or 0) * _TIME_PER_ROW
        )


def _has_queue(activity_rows: Rows) -> bool:
    return bool(activity_rows) and int(activity_rows[0].get("change_count") or 0) > 1


def _parse_blocker(rows: Rows, previous_blocker: BlockingSession | None, now: datetime) -> BlockingSession | None:
    """Return the session that blocks commits, from the rows of `select_blocker`, or None if there is none.

    A session that was seen before keeps its start time, so that the reading does not change with each probe.
    """
    if not rows or (connection_id := rows[0].get("id")) is None:
        return None
    if previous_blocker is not None and previous_blocker.connection_id == int(connection_id):
        return previous_blocker
    age = timedelta(seconds=int(rows[0]["age_s"] or 0))
    return BlockingSession(int(connection_id), str(rows[0]["user"]), now - age)


def _get_commit_position(instance: Instance) -> object:
    return instance.executed_gtid_set, instance.binlog_position
