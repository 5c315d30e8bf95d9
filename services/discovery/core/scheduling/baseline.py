"""Compares the raw response to a routine probe with the previous one, to avoid parsing it. No I/O, no clock.

A response is *unchanged* if all its values are equal, except for those that advance normally on a healthy server, such
as log positions. A difference in any column that is not listed here is a change. In a GTID set, only the number of the
primary's newest transaction may advance, so a write on a replica is a change.

At most two unchanged responses are kept. Parsing them in order gives the same reading as parsing all of them.
"""

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.detectors.grey_failures import is_saturated
from services.discovery.core.probes.observe import parse_variables, with_semi_sync_status
from services.shared.mysql.commit_waits import wait_cause
from services.shared.mysql.results import LazyRows, ResultsBroken
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor
from services.shared.topology.value import Value, altered

_GTID_COLUMNS: Final = frozenset(
    {"executed", "binlog_pos", "replica_pos", "binlog_state", "Retrieved_Gtid_Set", "Gtid_IO_Pos"}
)
_CONTACT_COLUMNS: Final = ("Read_Source_Log_Pos", "Read_Master_Log_Pos", "heartbeats", "Slave_received_heartbeats")
"""Columns of which at least one changes whenever a replica receives an event or a heartbeat."""
_ADVANCING_COLUMNS: Final = _GTID_COLUMNS | {
    *_CONTACT_COLUMNS,
    "File", "Position", "age_us", "whole", "idle",
    "Source_Log_File", "Relay_Source_Log_File", "Exec_Source_Log_Pos", "Seconds_Behind_Source",
    "Master_Log_File", "Relay_Master_Log_File", "Exec_Master_Log_Pos", "Seconds_Behind_Master",
    # A reading does not contain these columns.
    "Relay_Log_File", "Relay_Log_Pos", "Relay_Log_Space", "Executed_Gtid_Set", "Gtid_Slave_Pos", "Executed_log_entries",
    "Replica_IO_State", "Replica_SQL_Running_State", "Slave_IO_State", "Slave_SQL_State", "Slave_SQL_Running_State",
    "Slave_DDL_Groups", "Slave_Non_Transactional_Groups", "Slave_Transactional_Groups",
    "Master_last_event_time", "Slave_last_event_time", "Master_Slave_time_diff",
}  # fmt: skip
_PARSED_STATEMENTS: Final = ("status", "commit_waits")
"""The probe results with one row per counter or session, which are parsed to detect a change, not compared as bytes."""
_NO_LAG: Final = (b"0", b"1")
"""The lag values that count as no lag: it is reported in whole seconds, so an up-to-date replica may show 1."""
_OVERDUE_PERIODS: Final = 1.5
"""After this many heartbeat periods without data from its source, a replica's probe results are fully parsed again.

That is shortly before the silence makes discovery suspect a failure of the source.
"""
_MALFORMED_RESULT_ERRORS: Final = (ResultsBroken, LookupError, ValueError)


class Response(Value, frozen=True):
    """The unparsed result rows of one routine probe, by statement name, with the probe's start and end times."""

    rows: Mapping[str, LazyRows]
    started_ns: int
    finished_ns: int
    finish_time: datetime
    late_ns: int = 0


def make_gtid_prefix(primary: Instance) -> bytes:
    """Return the text that precedes the numbers of a server's own transactions in a GTID set."""
    return (f"-{primary.server_id}-" if primary.flavor is Flavor.MARIADB else f"{primary.server_uuid}:").encode()


def split_newest_gtid(gtid_set: bytes, origin: bytes) -> tuple[object, int]:
    """Split a GTID set into its stable part and the last transaction number of `origin` (0 if there is none).

    For example, `uuid:1-57` with the origin `uuid:` gives the number 57.
    """
    before, _, after = gtid_set.partition(origin)
    own_ranges, _, later_entries = after.partition(b",")
    older_ranges = own_ranges.rstrip(b"0123456789")
    return (before, older_ranges, later_entries), int(own_ranges[len(older_ranges) :][:20] or 0)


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
            stands_still: True if the server is writable, but its last probe showed no completed commit.
        """
        self.origin, self.newest = origin, 0
        self._server = server
        self._stands_still = stands_still
        self._rows: Mapping[str, LazyRows] = {}
        self._stable_parts: dict[str, object] = {}
        self._advancing_cells: dict[str, bytes] = {}
        self._counters = parse_variables(rows.get("status", ()))
        self._contact_time = server.channels[0].last_heartbeat_time if server.channels else None
        self._earlier_response: Response | None = None
        self._last_response: Response | None = None
        # The first call only stores the values that later responses are compared with.
        self._has_same_stable_parts(rows)

    def keep_if_unchanged(self, response: Response, min_gtid_number: int) -> bool:
        """Store a probe response unparsed if it shows nothing but normal progress; return whether it was stored.

        After a result of False, this baseline is invalid, and the caller may only call `take_kept_responses`.

        Args:
            min_gtid_number: The transaction number that the server must have reached. The lag alone is not enough,
                because a stalled replica may report no lag.
        """
        # The checks below overwrite `_advancing_cells`, `_counters` and `newest` with the values of this response.
        old_cells, old_counters = dict(self._advancing_cells), self._counters
        min_gtid_number = max(min_gtid_number, self.newest)
        try:
            if not (self._has_same_stable_parts(response.rows) and self._has_same_status(response)):
                return False
            if self.newest < min_gtid_number or _get_log_end(self._advancing_cells) < _get_log_end(old_cells):
                return False
            if not (
                self._is_replicating_normally(response, old_cells)
                if self._server.channels
                else self._is_committing_normally(old_cells, old_counters)
            ):
                return False
        except _MALFORMED_RESULT_ERRORS:  # The full parser will report the error.
            return False
        if self._server.semi_sync.source_status and not self._server.channels:
            self._earlier_response = self._last_response  # `SemiSyncWaits` needs two probes.
        elif self._contact_time == response.finish_time:
            self._earlier_response = response  # `ContactTimes` needs the probe that saw the last contact.
        self._last_response = response
        return True

    def take_kept_responses(self) -> list[Response]:
        """Remove and return the probe responses kept unparsed because they showed nothing new, oldest first."""
        earlier, last = self._earlier_response, self._last_response
        self._earlier_response = self._last_response = None
        return list(filter(None, (None if earlier is last else earlier, last)))

    def _has_same_stable_parts(self, results: Mapping[str, LazyRows]) -> bool:
        """Return whether raw probe results equal the earlier ones, apart from values such as log positions.

        Those values, which advance on a healthy server, are saved for further checks.
        """
        old_results, self._rows = self._rows, results
        for name, rows in results.items():
            # The same object means that the rows have not changed.
            if rows is old_results.get(name) or name in _PARSED_STATEMENTS:
                continue
            fixed, advancing_cells = rows.split(_ADVANCING_COLUMNS)
            self._advancing_cells |= advancing_cells
            stable_parts: list[object] = [fixed]
            for column in filter(_GTID_COLUMNS.__contains__, advancing_cells):
                stable_gtids, number = split_newest_gtid(advancing_cells[column], self.origin)
                stable_parts.append(stable_gtids)
                if column == "executed":
                    self.newest = number
            if self._stable_parts.setdefault(name, stable_parts) != stable_parts:
                return False
        return True

    def _has_same_status(self, response: Response) -> bool:
        """Store the status counters; return whether the semi-sync state is unchanged and connections are left."""
        if "status" not in response.rows:
            return True
        semi_sync, self._counters = self._server.semi_sync, parse_variables(response.rows["status"])
        if is_saturated(altered(self._server, connection_count=int(self._counters.get("threads_connected", 0)))):
            return False
        return (
            with_semi_sync_status(semi_sync, self._counters, semi_sync.read_time or response.finish_time) == semi_sync
        )

    def _is_replicating_normally(self, response: Response, old_cells: Mapping[str, bytes]) -> bool:
        """Return whether a replica reports no lag, and no heartbeat of its source is overdue."""
        cells, now, period = self._advancing_cells, response.finish_time, self._server.channels[0].heartbeat_period
        if self._contact_time is None or list(map(cells.get, _CONTACT_COLUMNS)) != list(
            map(old_cells.get, _CONTACT_COLUMNS)
        ):
            self._contact_time = now
        # `age_us` is the time since the last contact, if the server reports it. The slice avoids an overflow.
        age = timedelta(0, 0, int(age_us[:18])) if (age_us := cells.get("age_us")) else now - self._contact_time
        if period and age / period > _OVERDUE_PERIODS:
            return False
        return (cells.get("Seconds_Behind_Source") or cells.get("Seconds_Behind_Master")) in _NO_LAG

    def _is_committing_normally(self, old_cells: Mapping[str, bytes], old_counters: Mapping[str, str]) -> bool:
        """Return whether a primary's commit activity is the same as at the previous probe.

        A busy primary must have committed more, and an idle primary must still be idle. In addition, all commits that
        were waiting for semi-sync must have completed.
        """
        if self._server.semi_sync.source_status:
            acknowledged = int(self._counters["source_yes_tx"]) - int(old_counters["source_yes_tx"])
            if acknowledged < max(int(old_counters["source_wait_sessions"]), 0 if self._stands_still else 1):
                return False
        if self._stands_still:
            flavor, sessions = self._server.flavor, self._rows["commit_waits"]
            return self._advancing_cells == old_cells and wait_cause(flavor, sessions, log_locked=False) is None
        return self._advancing_cells["executed"] != old_cells["executed"]


def _get_log_end(cells: Mapping[str, bytes]) -> tuple[bytes, int]:
    return cells.get("File", b""), int(cells.get("Position", 0))
