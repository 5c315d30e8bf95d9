"""Detects local writes on a read-only server (`Instance.read_only_write_time`). No I/O, no clock."""

from datetime import datetime
from typing import Final

from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.dialect import literal
from services.shared.mysql.own_writes import continued_write_time, is_harmless, own_position, stays_partly_read_only
from services.shared.topology.instance import Instance
from services.shared.topology.value import altered

_MAX_EVENTS: Final = 100


class ReadOnlyWrites:
    """Detects local writes on a server with `read_only = ON`, by comparing the positions of successive probes."""

    def __init__(self) -> None:
        self._baseline: Instance | None = None
        self._had_unexplained_advance = False
        """Whether the previous probe found new GTIDs of the server itself, but could not list their log events."""

    def select_events(self, instance: Instance) -> str:
        """Return the `SHOW BINLOG EVENTS` that lists what a read-only server has newly written, or "" if not needed."""
        baseline = self._baseline
        if baseline is None or baseline.read_only_write_time is not None or not self._has_new_own_gtids(instance):
            return ""
        start, end = baseline.binlog_position, instance.binlog_position
        if start is None or end is None:
            return ""
        offset = f" FROM {start.position:d}" if start.file == end.file else ""  # An older file may be purged.
        return f"SHOW BINLOG EVENTS IN {literal(end.file)}{offset} LIMIT {_MAX_EVENTS}"

    def with_write_time(self, instance: Instance, events: Rows, now: datetime) -> Instance:
        """Return the reading `instance` with the time at which the server was seen writing despite `read_only`.

        `events` are the server's new binary log events, which distinguish real writes from harmless statements.
        """
        if self._baseline is not None and not stays_partly_read_only(self._baseline, instance):
            self._baseline = None
        write_time = None if self._baseline is None else continued_write_time(self._baseline, instance, now)
        own_events = [event for event in events if int(event["Server_id"]) == instance.server_id]
        # On a busy replica, replicated events fill the list and hide the server's own. A backup advances the position
        # only once, so an unexplained advance counts as a write only if it occurs in two successive probes.
        has_unexplained_advance = self._has_new_own_gtids(instance) and not 0 < len(events) < _MAX_EVENTS
        if not all(map(is_harmless, own_events)) or (has_unexplained_advance and self._had_unexplained_advance):
            write_time = now
        if write_time != instance.read_only_write_time:
            instance = altered(instance, read_only_write_time=write_time)
        if _has_current_position(instance):
            self._baseline, self._had_unexplained_advance = instance, has_unexplained_advance
        return instance

    def _has_new_own_gtids(self, instance: Instance) -> bool:
        baseline = self._baseline
        if baseline is None or not _has_current_position(instance) or not stays_partly_read_only(baseline, instance):
            return False
        return own_position(baseline) != own_position(instance)


def _has_current_position(instance: Instance) -> bool:
    """Return whether the last probe read the binary log position; short probes do not."""
    return instance.binlog_position_time == instance.gtid_read_time
