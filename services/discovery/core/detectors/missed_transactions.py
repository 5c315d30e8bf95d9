"""Detects replicas that have read past transactions of their source without applying them. No I/O, no clock.

A replica discards each event with its own server ID, without an error and without lag. Example:

1. db2 and db3 both have the server ID 7. A failover promotes db2, and db3 replicates from it through db1.
2. A probe finds db2's transactions 1-50 on db1, whose binary log ends at offset 9000.
3. The applier of db3 has reached offset 9000, but db3 has none of the 50.

MariaDB advances its GTID position over what it discards. But its GTIDs name the server ID of their writer.
"""

from copy import replace
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from services.shared.mysql.extra_transactions import lost_own, newest_by_server
from services.shared.topology.gtid import abbreviated, find_missing
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack, Shortfall

_INTERVAL: Final = timedelta(seconds=5)
"""Between two comparisons of GTID sets, which can be long. A marked replica is compared at each reading."""
_KEPT_AFTER_NEW_ID: Final = timedelta(seconds=30)
"""A new server ID ends the evidence, but not the gap. The mark stays long enough for recovery to record data drift."""
_MAX_SHOWN: Final = 200


class _Comparison(NamedTuple):
    """The transactions that a replica lacked although it had passed them; empty = none.

    Attributes:
        shortfall: None until a second comparison confirms them. A probe reads the GTIDs before the position, so a
            busy replica seems to lack what it has applied in between.
    """

    time: datetime
    server_id: int
    missed: str = ""
    shortfall: Shortfall | None = None


class MissedTransactions:
    """Tracks such replicas. One stays marked until it has the transactions, or its source no longer has them."""

    def __init__(self) -> None:
        self._last: dict[InstanceKey, _Comparison] = {}

    def get_shortfall(self, key: InstanceKey) -> Shortfall | None:
        return last.shortfall if (last := self._last.get(key)) else None

    def record_reading(self, replica: Instance, source: Instance | None, now: datetime) -> None:
        """Record a new reading of a server; `source` is None unless it has exactly one, which is known."""
        last = self._last.get(replica.key)
        if source is None or replica.flavor is not source.flavor:
            self.forget(replica.key)
        elif (
            last is not None
            and last.shortfall is not None
            and last.server_id != replica.server_id
            and now - last.time < _KEPT_AFTER_NEW_ID
        ):
            self._last[replica.key] = last._replace(shortfall=replace(last.shortfall, subject=str(last.server_id)))
        elif last is None or last.shortfall or now - last.time >= _INTERVAL:
            suspected = last.missed if last else ""
            if (missed := _find_missed(replica, source, suspected)) is not None:
                shortfall = _describe(missed) if missed and suspected else None
                self._last[replica.key] = _Comparison(now, replica.server_id, missed, shortfall)

    def forget(self, key: InstanceKey) -> None:
        self._last.pop(key, None)


def _find_missed(replica: Instance, source: Instance, suspected: str) -> str | None:
    """Return what a replica has passed and lacks, on MySQL only out of `suspected`, if any; None = not known now."""
    if replica.flavor is Flavor.MARIADB:
        if not replica.read_only:  # Its own writes may reach a co-primary between the two readings.
            return ""
        return (_written_by_twin(replica, source) or lost_own(replica, source)) if replica.replicating else None
    if suspected:
        missing = find_missing(Flavor.MYSQL, suspected, replica.executed_gtid_set)
        return str((missing & source.executed_gtids).or_empty())
    if not _has_passed(replica, source):
        return None
    return str(find_missing(Flavor.MYSQL, source.executed_gtid_set, replica.executed_gtid_set).or_empty())


def _written_by_twin(replica: Instance, source: Instance) -> str:
    """Return the last GTIDs that a MariaDB source has got from a server with the ID of its replica.

    `lost_own` takes a replica with an empty binary log for a copy, which has the rows of its position.
    """
    own, logged = replica.mariadb_gtid_state, source.mariadb_gtid_state
    if not (
        own and logged and any(channel.source_server_id == replica.server_id for channel in source.channels_in_use)
    ):
        return ""
    written = newest_by_server(own.binlog_state)
    return ",".join(
        f"{domain}-{writer}-{last}"
        for (domain, writer), last in newest_by_server(logged.binlog_state).items()
        if writer == replica.server_id and last > written.get((domain, writer), 0)
    )


def _describe(missed: str) -> Shortfall:
    text = f"it has read past transactions of its source without applying them ({abbreviated(missed, _MAX_SHOWN)})"
    return Shortfall(Lack.MISSED_TRANSACTIONS, text)


def _has_passed(replica: Instance, source: Instance) -> bool:
    """Return whether a replica's applier is beyond all transactions in the last reading of its source."""
    (channel,) = replica.channels
    applied, end = channel.executed_position, source.binlog_position
    if not (channel.replicating and channel.gtid_positioning and channel.source_uuid == source.server_uuid):
        return False
    is_current = source.binlog_position_time == source.gtid_read_time  # Only some probes read the position.
    return bool(is_current and applied and end and applied.file == end.file and not end.follows(applied))
