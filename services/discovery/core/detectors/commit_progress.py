"""Detects stalled commits (`Instance.commit_wait`) from successive probes of one server. No I/O, no clock."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.probes.observe import by_name
from services.discovery.core.probes.replica_reports import Rows
from services.shared.topology.instance import Instance
from services.shared.topology.server import BlockingSession, CommitWait, WaitCause
from services.shared.topology.value import altered

_IDLE_DISK: Final = timedelta(milliseconds=800)
"""A disk without writes for this long counts as idle; a little less than the probe interval of a primary."""
_TIME_PER_ROW: Final = timedelta(microseconds=200)
"""Extra time per row before a large commit without visible disk activity counts as a storage failure.

No I/O counter advances during the commit's fsync, nor on MariaDB while it is written to the binary log.
"""


class CommitProgress:
    """Detects that a writable server's commits are blocked, from its binary log position and disk activity.

    Attributes:
        stands_still: The last probe showed no completed commit, so the next one must read the sessions. On a server
            that commits they are never read, because it may have thousands.
    """

    def __init__(self) -> None:
        self.stands_still = False
        self._written: tuple[object, datetime] | None = None
        self._acknowledged_count: str | None = None

    def observe(
        self, before: Instance, instance: Instance, cause: WaitCause | None, activity: Rows, status: Rows, now: datetime
    ) -> Instance:
        """Return the new reading `instance` with `commit_wait`: why and since when its commits are blocked, or None.

        Args:
            before: The previous reading of the server.
            cause: What writes wait for, according to the process list; None = nothing.
            activity: The disk activity counters, or for a lock the blocking session; empty = not read.
            status: The server's status variables; empty = not read.
        """
        # Commits are acknowledged in order. While one waits, clients that try again only make the binary log grow.
        count = by_name(status).get("source_yes_tx") if instance.semi_sync.source_status else None
        may_wait, self._acknowledged_count = count is not None and count == self._acknowledged_count, count
        is_blocked = cause is WaitCause.SEMI_SYNC or _position(before) == _position(instance)
        self.stands_still = instance.read_only is False and (is_blocked or may_wait)
        if cause is None or not (self.stands_still and is_blocked):
            cause = self._written = None
        elif cause in (WaitCause.STORAGE, WaitCause.UNKNOWN):
            cause = self._by_disk_activity(cause, activity, now)
        if cause is None:
            return instance if instance.commit_wait is None else altered(instance, commit_wait=None)
        wait = (
            before.commit_wait if before.commit_wait and before.commit_wait.cause is cause else CommitWait(now, cause)
        )
        if cause is WaitCause.LOCK:
            wait = replace(wait, blocker=_blocker(activity, wait.blocker, now))
        return altered(instance, commit_wait=wait)

    def _by_disk_activity(self, cause: WaitCause, activity: Rows, now: datetime) -> WaitCause | None:
        """Refine the suspected cause of a stall by the disk activity; None if the wait is harmless.

        `cause` is `STORAGE` for a long commit, or `UNKNOWN` for a long change of rows. A long commit, or pending I/O,
        counts as a storage failure only if the disk is idle, and otherwise as `BUSY`. A long change of rows is harmless
        only if the disk is being written or a row lock explains it.
        """
        disk, is_idle = activity[0] if activity else {}, self._is_disk_idle(activity, now)
        if cause is WaitCause.STORAGE or int(disk.get("pending") or 0):
            return WaitCause.STORAGE if is_idle else WaitCause.BUSY
        is_writing = disk.get("written") is not None and not is_idle
        return None if is_writing or int(disk.get("row_locked") or 0) else WaitCause.UNKNOWN

    def _is_disk_idle(self, activity: Rows, now: datetime) -> bool:
        if not activity or (written := activity[0]["written"]) is None:
            return False
        if self._written is None or self._written[0] != written:
            self._written = written, now
        return now - self._written[1] >= _IDLE_DISK + int(activity[0]["row_count"] or 0) * _TIME_PER_ROW


def _blocker(rows: Rows, known: BlockingSession | None, now: datetime) -> BlockingSession | None:
    """Return the session that blocks commits, from the rows of `select_blocker`; None if there is none.

    A known session keeps its start time, so that the reading does not change with each probe.
    """
    if not rows or (connection_id := rows[0].get("id")) is None:
        return None
    if known is not None and known.connection_id == int(connection_id):
        return known
    age = timedelta(seconds=int(rows[0]["age_s"] or 0))
    return BlockingSession(int(connection_id), str(rows[0]["user"]), now - age)


def _position(instance: Instance) -> object:
    return instance.executed_gtid_set, instance.binlog_position
