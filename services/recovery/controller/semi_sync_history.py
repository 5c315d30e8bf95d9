"""What successive probes show about semi-sync, and no single reading does. No I/O."""

from collections.abc import Callable, Iterable
from datetime import datetime

from services.recovery.core.procedures.durability.degradation import compute_stall_time
from services.recovery.core.safety.loss_bounds import choose_previous_reading
from services.recovery.core.safety.shutdown import has_missed_end
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class SemiSyncHistory:
    """The facts that this node keeps from earlier probes.

    Attributes:
        previous_readings: An earlier reading of each semi-synchronous MariaDB source.
        missed_ends: The replicas that did not receive until a failed MariaDB source ended, each with the time of the
            last successful probe of that source.
        stall_times: Since when each source under strict durability has lacked semi-synchronous acknowledgements.
    """

    def __init__(self, stored: Callable[[InstanceKey], Instance | None], on_stall: Callable[[str], None]) -> None:
        """`stored` returns the last reading of a server, and `on_stall` gets the cluster in which a stall begins."""
        self._stored, self._on_stall = stored, on_stall
        self.previous_readings: dict[InstanceKey, Instance] = {}
        self.stall_times: dict[InstanceKey, datetime] = {}
        self.missed_ends: dict[InstanceKey, datetime] = {}

    def forget(self, server: InstanceKey) -> None:
        self.previous_readings.pop(server, None)
        self.stall_times.pop(server, None)
        self.missed_ends.pop(server, None)

    def note_missed_ends(self, stored: Iterable[Instance]) -> None:
        """Remember which of the just probed replicas did not receive until their source ended."""
        for replica in stored:
            if replica.traits.reports_shutdown or not replica.semi_sync.replica_enabled:
                continue
            for source in filter(None, map(self._stored, replica.sources)):
                alive_time = source.reading.last_seen_time
                if alive_time is not None and source.reading.has_failed and has_missed_end(replica, source):
                    self.missed_ends[replica.key] = alive_time

    def note_stalls(self, newer: Iterable[Instance]) -> None:
        """Update since when each of the just probed servers has lacked semi-sync acknowledgements.

        Call this before `newer` is stored in the topology, because it is compared with the previous probe results.
        """
        for server in newer:
            if server.semi_sync.source_enabled or self.stall_times:
                kept = self.stall_times.pop(server.key, None)
                if since := compute_stall_time(kept, self._stored(server.key), server):
                    self.stall_times[server.key] = since
                    if kept is None:
                        self._on_stall(server.cluster_id)

    def keep_previous_readings(self, newer: Iterable[Instance]) -> None:
        """Keep an earlier reading of each semi-synchronous MariaDB source whose GTID position has changed.

        A failover needs it to compute its loss, because MariaDB's position includes commits that still wait. No reading
        is kept across a period in which commits may not have waited for an acknowledgement.
        """
        for server in newer:
            if server.semi_sync.source_enabled and server.traits.counts_waiting_commits:
                before = self._stored(server.key)
                if before is not None and before.executed_gtid_set != server.executed_gtid_set:
                    kept = self.previous_readings.get(server.key)
                    self.previous_readings[server.key] = choose_previous_reading(kept, before, server)
            elif self.previous_readings:
                self.previous_readings.pop(server.key, None)
