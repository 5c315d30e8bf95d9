"""Detects a transaction that a MariaDB replica has skipped just before a restart. No I/O, no clock.

The restart erases the usual trace of a skip (`Instance.skip_trace`). But a replica does not log a skipped transaction,
so its binary log has a gap in the sequence numbers. Example:

1. A probe finds the replica at 0-1-100.
2. The applier stops at 0-1-103, a script skips that transaction, and mysqld crashes before the next probe.
3. After the restart, the previous binary log file ends with 101, 102 and 104.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.binlog import MARIADB_GTID, first_listed_gtid, listed_earlier_gtids, listed_gtids
from services.shared.mysql.dialect import literal
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import GAP_IN_LOG, Instance
from services.shared.topology.process import has_restarted
from services.shared.topology.value import altered

_MAX_EVENTS: Final = 15_000
"""About 3,000 small transactions. A result may have 20,000 rows."""
_MAX_BYTES: Final = 4 << 20
"""The longest part of a binary log to list. The applier waits meanwhile, and the probe has a deadline."""
_HEAD_EVENTS: Final = 10
"""Enough to reach the first transaction of a file, which follows the header and a few checkpoints."""


class LogGaps:
    """Finds gaps in the part of a binary log that a MariaDB replica has written since its last probe."""

    def __init__(self) -> None:
        self._position: BinlogPosition | None = None
        self._start: BinlogPosition | None = None
        """The position of the probe before the last one. A probe reads the position after the GTIDs, so transactions
        between these two statements would look like a gap."""
        self._trace = ""

    def take_start(self, old: Instance, new: Instance) -> BinlogPosition | None:
        """Return from where to list the binary log after a restart; None if there is nothing to check.

        It is returned only once, so that a statement that hangs does not fail every later probe.
        """
        if not (has_restarted(old, new) and old.mariadb_gtid_state and new.mariadb_gtid_state):
            return None
        start, self._start, self._position = self._start, None, None
        is_logging_replica = all(len(server.channels) == 1 and server.log_replica_updates for server in (old, new))
        return start if is_logging_replica and old.read_only else None

    def record_gap(self, old: Instance, new: Instance, tail: Rows, head: Rows) -> None:
        """Store the trace of a skip if the results of `select_around_restart` have a gap."""
        if has_gap(old, new, tail, head):
            self._trace = f"{new.process}/{GAP_IN_LOG}"

    def with_skip_trace(self, instance: Instance) -> Instance:
        """Return a reading with the trace of a gap that was found at the start of its process."""
        self._start, self._position = self._position, instance.binlog_position
        has_trace = not instance.skip_trace and self._trace.startswith(f"{instance.process}/")
        return altered(instance, skip_trace=self._trace) if has_trace else instance


def select_around_restart(start: BinlogPosition, new: Instance, logs: Rows) -> dict[str, str]:
    """Return the statements that list the end of the previous binary log file and the head of the current one.

    The result is empty if that end is gone or too long. `logs` are the rows of `SHOW BINARY LOGS`.
    """
    size = next((int(row["File_size"]) for row in logs if row["Log_name"] == start.file), 0)
    current = new.binlog_position
    if current is None or current.file == start.file or not 0 <= size - start.position <= _MAX_BYTES:
        return {}
    return {
        "previous_events": f"SHOW BINLOG EVENTS IN {literal(start.file)} FROM {start.position:d} LIMIT {_MAX_EVENTS}",
        "current_events": f"SHOW BINLOG EVENTS IN {literal(current.file)} LIMIT {_HEAD_EVENTS}",
    }


def has_gap(old: Instance, new: Instance, tail: Rows, head: Rows) -> bool:
    """Return whether a replica has passed a transaction without logging it, between the reading `old` and a restart.

    Both readings must have a MariaDB GTID state. The result is False if the events do not cover the whole period.

    Args:
        new: The first reading after the restart.
        tail: The last events of the binary log file from before the restart.
        head: The first events of the current file.
    """
    assert old.mariadb_gtid_state is not None
    assert new.mariadb_gtid_state is not None
    listed = [_numbered(gtid.origin, gtid.number) for gtid in listed_gtids(tail)]
    logged = _numbers_in(old.mariadb_gtid_state.binlog_state)
    before_current = listed_earlier_gtids(head)
    if before_current is None or _highest(_numbers_in(before_current)) != _highest(logged + listed):
        return False  # The list is incomplete, or the server was restored.
    # Without a sync at each commit, a power cut can leave the tables ahead of the binary log.
    if old.settings is not None and old.settings.sync_binlog == 1:
        if (first := first_listed_gtid(head)) is not None:
            listed.append(_numbered(first.origin, first.number))
        else:  # The next transaction will follow the replica position.
            listed += [(domain, last + 1) for domain, last in _numbers_in(new.mariadb_gtid_state.replica_position)]
    reached = _highest(logged + _numbers_in(old.mariadb_gtid_state.replica_position))
    for domain, number in listed:
        # The first transaction of a new domain may have any number.
        if number > reached.setdefault(domain, number) + 1:
            return True
        reached[domain] = max(reached[domain], number)
    return False


def _numbered(origin: str, number: int) -> tuple[str, int]:
    """Return the domain and the sequence number of a GTID. For example, "0-1-" and 103 give ("0", 103)."""
    return origin.partition("-")[0], number


def _numbers_in(gtids: str) -> list[tuple[str, int]]:
    """Return the domain and the sequence number of each GTID in a list."""
    return [(domain, int(number)) for domain, _, number in MARIADB_GTID.findall(gtids)]


def _highest(numbers: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Return the highest sequence number of each domain. After sorting, the last entry of a domain is its highest."""
    return dict(sorted(numbers))
