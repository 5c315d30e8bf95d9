"""Estimates since when a primary's commits have waited for semi-sync, from successive probes. No I/O, no clock."""

from datetime import datetime
from typing import Final

from services.discovery.core.probes.observe import parse_number, parse_variables
from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.commit_waits import committed_position
from services.shared.registry.durability import AFTER_SYNC
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered

MAX_PENDING: Final = 100
"""The most probes that are remembered while the commits that they saw waiting for semi-sync remain unacknowledged.

A limit is needed because the server's count of waiting sessions can stay too high forever, as after a reset of
MariaDB's binary log during a wait.
"""
_FIRST_VERSION_WITH_EXACT_COUNT: Final = "10.11.7"
"""The first MariaDB release whose semi-sync status does not count a killed commit as acknowledged (MDEV-32551)."""


class SemiSyncWaits:
    """Bounds how long commits have been waiting for a semi-synchronous acknowledgement.

    A server reports how many commits wait, but not for how long. Commits are acknowledged in order. For example, if a
    probe sees 100 acknowledged and 3 waiting, then once 103 are acknowledged, no wait is older than that probe. A
    smaller advance proves nothing: with `AFTER_COMMIT`, many commits wait at once, each with its own timeout.
    """

    def __init__(self) -> None:
        self._server_uuid = ""
        self._wait_start_time: datetime | None = None
        # For each later probe, oldest first: the acknowledgement count at which its waiting commits are complete, and
        # the start time of the probe.
        self._pending: list[tuple[int, datetime]] = []

    def with_wait_start_time(self, instance: Instance, status_rows: Rows, probe_start_time: datetime) -> Instance:
        """Return the reading `instance` with the `wait_start_time` and the `committed_position` of its semi-sync state.

        `status_rows` contains the server's status variables, and is empty if the probe did not read them.
        """
        if instance.server_uuid != self._server_uuid:
            self._server_uuid, self._wait_start_time, self._pending = instance.server_uuid, None, []
        semi_sync = instance.semi_sync
        counters = parse_variables(status_rows) if semi_sync.source_status else {}
        if semi_sync.source_status:
            self._advance_wait_start_time(instance, counters, probe_start_time)
        elif semi_sync.source_status is False:  # No commit waits.
            self._wait_start_time, self._pending = probe_start_time, []
        start_time = self._wait_start_time if semi_sync.source_enabled else None
        position = committed_position(counters) if instance.flavor is Flavor.MARIADB else None
        if (start_time, position) == (semi_sync.wait_start_time, semi_sync.committed_position):
            return instance
        return altered(instance, semi_sync=altered(semi_sync, wait_start_time=start_time, committed_position=position))

    def _advance_wait_start_time(
        self, instance: Instance, counters: dict[str, str], probe_start_time: datetime
    ) -> None:
        """Remember this probe, and move the start of the wait to the newest probe whose commits are all complete."""
        acknowledged, waiting = (
            parse_number(counters.get("source_yes_tx")),
            parse_number(counters.get("source_wait_sessions")),
        )
        if acknowledged is None or waiting is None or (waiting and _may_count_out_of_order(instance)):
            return
        # The status is not read atomically, but by name: a commit that completes in between is counted twice.
        needed_count = acknowledged + waiting
        # This probe supersedes earlier probes that need at least the same count. That also covers a counter reset.
        self._pending = [(count, time) for count, time in self._pending[1 - MAX_PENDING :] if count < needed_count]
        self._pending.append((needed_count, probe_start_time))
        while self._pending and self._pending[0][0] <= acknowledged:
            _, self._wait_start_time = self._pending.pop(0)


def _may_count_out_of_order(server: Instance) -> bool:
    """Return whether the server may count a killed commit as acknowledged while an older commit still waits.

    This affects older MariaDB releases, except with `AFTER_SYNC`, where only the oldest commit waits.
    """
    if server.flavor is not Flavor.MARIADB or server.semi_sync.wait_point == AFTER_SYNC:
        return False
    return not server.series or server.is_older_than(_FIRST_VERSION_WITH_EXACT_COUNT)
