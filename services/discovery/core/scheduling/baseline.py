"""Compares the raw response to a routine probe with the previous one, to avoid parsing it. No I/O, no clock.

A response is *unchanged* if all its values are equal, except for those that advance normally on a healthy server, such
as log positions. A difference in any column that is not listed here is a change. In a GTID set, only the number of the
primary's newest transaction may advance, so a write on a replica is a change.

At most two unchanged responses are kept. Parsing them in order gives the same reading as parsing all of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.detectors.grey_failures import is_saturated
from services.discovery.core.probes.observe import by_name, with_status
from services.shared.mysql.commit_waits import wait_cause
from services.shared.mysql.results import LazyRows, ResultsBroken
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor
from services.shared.topology.value import Value, altered

_GTID_SETS: Final = frozenset(
    {"executed", "binlog_pos", "replica_pos", "binlog_state", "Retrieved_Gtid_Set", "Gtid_IO_Pos"}
)
_CONTACT: Final = ("Read_Source_Log_Pos", "Read_Master_Log_Pos", "heartbeats", "Slave_received_heartbeats")
"""Columns of which at least one changes whenever a replica receives an event or a heartbeat."""
_MOVING: Final = _GTID_SETS | {
    *_CONTACT,
    "File", "Position", "age_us", "whole", "idle",
    "Source_Log_File", "Relay_Source_Log_File", "Exec_Source_Log_Pos", "Seconds_Behind_Source",
    "Master_Log_File", "Relay_Master_Log_File", "Exec_Master_Log_Pos", "Seconds_Behind_Master",
    # No part of a reading.
    "Relay_Log_File", "Relay_Log_Pos", "Relay_Log_Space", "Executed_Gtid_Set", "Gtid_Slave_Pos", "Executed_log_entries",
    "Replica_IO_State", "Replica_SQL_Running_State", "Slave_IO_State", "Slave_SQL_State", "Slave_SQL_Running_State",
    "Slave_DDL_Groups", "Slave_Non_Transactional_Groups", "Slave_Transactional_Groups",
    "Master_last_event_time", "Slave_last_event_time", "Master_Slave_time_diff",
}  # fmt: skip
_BY_VALUE: Final = ("status", "commit_waits")
"""The probe results with one row per counter or session, which are parsed to detect a change, not compared as bytes."""
_NO_LAG: Final = (b"0", b"1")
"""The lag values that count as no lag: it is reported in whole seconds, so an up-to-date replica may show 1."""
_OVERDUE_PERIODS: Final = 1.5
"""After this many heartbeat periods without data from its source, a replica's probe results are fully parsed again.

That is shortly before the silence makes discovery suspect a failure of the source.
"""
_MISSHAPEN: Final = (ResultsBroken, LookupError, ValueError)


class Response(Value, frozen=True):
    """The unparsed result rows of one routine probe, by statement name, with the probe's start and end times."""

    rows: Mapping[str, LazyRows]
    started_ns: int
    finished_ns: int
    finish_time: datetime
    late_ns: int = 0


def origin_of(primary: Instance) -> bytes:
    """Return the text that precedes the numbers of a server's own transactions in a GTID set."""
    return (f"-{primary.server_id}-" if primary.flavor is Flavor.MARIADB else f"{primary.server_uuid}:").encode()


def split_newest(gtid_set: bytes, origin: bytes) -> tuple[object, int]:
    """Split a GTID set into its stable part and the last transaction number of `origin` (0 if there is none).

    For example, `uuid:1-57` with the origin `uuid:` gives the number 57.
    """
    before, _, after = gtid_set.partition(origin)
    own, _, others = after.partition(b",")
    older = own.rstrip(b"0123456789")
    return (before, older, others), int(own[len(older) :][:20] or 0)


class Baseline:
    """A server's last parsed probe response, with which later raw responses are compared to avoid parsing them.

    It is used only for a primary, or for a replica with one channel.

    Attributes:
        newest: The number of the last transaction of the cluster's primary that the server has executed.
    """

    def __init__(self, server: Instance, rows: Mapping[str, LazyRows], origin: bytes, *, stands_still: bool) -> None:
        """Create the reference for detecting unchanged probe responses, from a parsed reading and its raw `rows`.

        Args:
            origin: The text before the transaction numbers of the cluster's primary in a GTID set, such as `uuid:`.
            stands_still: The server is writable, but its last probe showed no completed commit.
        """
        self.origin, self.newest = origin, 0
        self._server = server
        self._stands_still = stands_still
        self._rows: Mapping[str, LazyRows] = {}
        self._shapes: dict[str, object] = {}
        self._cells: dict[str, bytes] = {}
        self._counters = by_name(rows.get("status", ()))
        self._contact_time = server.channels[0].last_heartbeat_time if server.channels else None
        self._earlier: Response | None = None
        self._last: Response | None = None
        self._has_same_shape(rows)

    def keep(self, response: Response, least: int) -> bool:
        """Store a probe response unparsed if it shows nothing but normal progress; return whether it was stored.

        After a result of False, this baseline is invalid, and the caller may only `take` the stored responses.

        Args:
            least: The transaction number that the server must have reached: a stalled replica may report no lag.
        """
        cells, counters, least = dict(self._cells), self._counters, max(least, self.newest)
        try:
            if not (self._has_same_shape(response.rows) and self._has_same_status(response)):
                return False
            if self.newest < least or _log_end(self._cells) < _log_end(cells):
                return False
            if not (self._replicates(response, cells) if self._server.channels else self._commits(cells, counters)):
                return False
        except _MISSHAPEN:  # The parser reports what is wrong with it.
            return False
        if self._server.semi_sync.source_status and not self._server.channels:
            self._earlier = self._last  # For `SemiSyncWaits`.
        elif self._contact_time == response.finish_time:
            self._earlier = response  # For `ContactTimes`.
        self._last = response
        return True

    def take(self) -> list[Response]:
        """Remove and return the probe responses kept unparsed because they showed nothing new, oldest first."""
        earlier, last, self._earlier, self._last = self._earlier, self._last, None, None
        return list(filter(None, (None if earlier is last else earlier, last)))

    def _has_same_shape(self, results: Mapping[str, LazyRows]) -> bool:
        """Return whether raw probe results equal the earlier ones, apart from values such as log positions.

        Those values, which advance on a healthy server, are saved for further checks.
        """
        before, self._rows = self._rows, results
        for name, rows in results.items():
            if rows is before.get(name) or name in _BY_VALUE:
                continue
            fixed, moving = rows.split(_MOVING)
            self._cells |= moving
            shape: list[object] = [fixed]
            for column in filter(_GTID_SETS.__contains__, moving):
                rest, number = split_newest(moving[column], self.origin)
                shape.append(rest)
                if column == "executed":
                    self.newest = number
            if self._shapes.setdefault(name, shape) != shape:
                return False
        return True

    def _has_same_status(self, response: Response) -> bool:
        if "status" not in response.rows:
            return True
        known, self._counters = self._server.semi_sync, by_name(response.rows["status"])
        if is_saturated(altered(self._server, connection_count=int(self._counters.get("threads_connected", 0)))):
            return False
        return with_status(known, self._counters, known.read_time or response.finish_time) == known

    def _replicates(self, response: Response, before: Mapping[str, bytes]) -> bool:
        """Return whether a replica reports no lag, and no heartbeat of its source is overdue."""
        cells, now, period = self._cells, response.finish_time, self._server.channels[0].heartbeat_period
        if self._contact_time is None or list(map(cells.get, _CONTACT)) != list(map(before.get, _CONTACT)):
            self._contact_time = now
        age = timedelta(0, 0, int(age_us[:18])) if (age_us := cells.get("age_us")) else now - self._contact_time
        if period and age / period > _OVERDUE_PERIODS:
            return False
        return (cells.get("Seconds_Behind_Source") or cells.get("Seconds_Behind_Master")) in _NO_LAG

    def _commits(self, before: Mapping[str, bytes], counters: Mapping[str, str]) -> bool:
        """Return whether a primary's commit activity is unremarkable, so that its probe response need not be parsed.

        That is so if a busy primary has committed more or an idle one is still idle, and all commits that were waiting
        for semi-sync have completed. `before` and `counters` are the positions and the semi-synchronous status counters
        of the previous probe.
        """
        if self._server.semi_sync.source_status:
            acknowledged = int(self._counters["source_yes_tx"]) - int(counters["source_yes_tx"])
            if acknowledged < max(int(counters["source_wait_sessions"]), 0 if self._stands_still else 1):
                return False
        if self._stands_still:
            return self._cells == before and wait_cause(self._rows["commit_waits"], log_locked=False) is None
        return self._cells["executed"] != before["executed"]


def _log_end(cells: Mapping[str, bytes]) -> tuple[bytes, int]:
    return cells.get("File", b""), int(cells.get("Position", 0))
