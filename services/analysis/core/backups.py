"""Which replicas are behind only because a backup has stopped their SQL thread. No I/O.

`mysqldump --dump-replica` and `--safe-slave-backup` do that every night. No server reports why a thread was stopped, so
only the duration tells a backup from a forgotten stop.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import has_restarted
from services.shared.topology.role import REPLACED

MAX_BACKUP_HOURS: Final = 2
_MAX_BACKUP: Final = timedelta(hours=MAX_BACKUP_HOURS)


class _Stop(NamedTuple):
    """When an SQL thread was first seen stopped, and when it was seen running again; None = not yet."""

    begin_time: datetime
    end_time: datetime | None = None


class Backups:
    """The stopped SQL threads of one cluster.

    Attributes:
        excused: The replicas whose lag raises no alarm, each with the reason.
    """

    def __init__(self) -> None:
        self._stops: dict[InstanceKey, _Stop] = {}
        self._last_replicating: dict[InstanceKey, Instance] = {}
        """The last reading in which each server replicated, or else its first."""
        self.excused: dict[InstanceKey, str] = {}

    def update(self, servers: Iterable[Instance], now: datetime) -> None:
        """Take the newest readings. After a backup, a replica gets as long to catch up as it was stopped."""
        earlier, self._stops, self.excused = self._stops, {}, {}
        last_replicating, self._last_replicating = self._last_replicating, {}
        for server in servers:
            before = server if server.replicating else last_replicating.get(server.key, server)
            self._last_replicating[server.key] = before
            stop, reason = earlier.get(server.key), ""
            if server.role in REPLACED:
                continue  # primacy itself keeps the applier of a former primary stopped, until it can rejoin.
            if server.channels and all(map(_only_receives, server.channels)):
                if has_restarted(before, server):
                    continue  # It has not replicated since its restart, so no backup tool will start it.
                stop = stop if stop is not None and stop.end_time is None else _Stop(now)
                reason = (
                    f"the SQL thread of {server.key} is stopped; "
                    f"primacy assumes a backup, for up to {MAX_BACKUP_HOURS} hours"
                )
            elif stop is not None and server.replicating:
                end_time = stop.end_time or now
                stop = _Stop(stop.begin_time, end_time) if now - end_time < end_time - stop.begin_time else None
                reason = f"{server.key} is catching up after its SQL thread was stopped"
            if stop is not None:
                self._stops[server.key] = stop
                if reason and not server.reading.has_failed and (stop.end_time or now) - stop.begin_time < _MAX_BACKUP:
                    self.excused[server.key] = reason


def _only_receives(channel: ReplicationChannel) -> bool:
    is_stopped = channel.is_applier_stopped and not channel.applier_errors
    return is_stopped and channel.is_receiving and not (channel.runs_until or channel.sql_delay)
