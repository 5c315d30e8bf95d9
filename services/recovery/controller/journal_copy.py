"""This node's copy of the journal of recoveries. No I/O."""

from datetime import UTC, datetime
from typing import Final

from services.recovery.core.model.errors import RecoveryOpen
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.shared.topology.key import InstanceKey

_EVER: Final = datetime.max.replace(tzinfo=UTC)


class JournalCopy:
    """The records of recoveries by their IDs, with an index by cluster and by server."""

    def __init__(self) -> None:
        self.records: dict[str, JournalRecord] = {}
        self._about: dict[str | InstanceKey, dict[str, None]] = {}
        self._open: set[str] = set()

    def clear(self) -> None:
        self.records.clear()
        self._about.clear()
        self._open.clear()

    def put(self, record: JournalRecord) -> None:
        recovery_id = record.recovery.recovery_id
        self.records[recovery_id] = record
        if record.open:
            self._open.add(recovery_id)
        else:
            self._open.discard(recovery_id)
        for name in _names_in(record.recovery):
            self._about.setdefault(name, {})[recovery_id] = None

    def remove(self, recovery_id: str) -> JournalRecord | None:
        """Drop a record and return it; None if it is unknown."""
        if (record := self.records.pop(recovery_id, None)) is None:
            return None
        self._open.discard(recovery_id)
        # An earlier state of the record may have named other servers, such as a candidate that was replaced.
        for name in [name for name, about in self._about.items() if recovery_id in about]:
            del self._about[name][recovery_id]
            if not self._about[name]:
                del self._about[name]
        return record

    @property
    def open_count(self) -> int:
        return len(self._open)

    def open_records(self) -> list[JournalRecord]:
        """Return the recoveries that have not ended, oldest first."""
        return sorted(
            (self.records[recovery_id] for recovery_id in sorted(self._open)),
            key=lambda record: record.recovery.start_time or _EVER,
        )

    def open_record(self, cluster_id: str) -> JournalRecord | None:
        about = map(self.records.__getitem__, self._about.get(cluster_id, ()))
        return next((record for record in about if record.open and record.recovery.cluster_id == cluster_id), None)

    def open_recovery(self, cluster_id: str) -> Recovery | None:
        record = self.open_record(cluster_id)
        return None if record is None else record.recovery

    def require_idle(self, cluster_id: str) -> None:
        """Raise `RecoveryOpen` if a recovery runs in a cluster."""
        if (running := self.open_recovery(cluster_id)) is not None:
            raise RecoveryOpen(cluster_id, running.recovery_id)

    def recovery(self, recovery_id: str) -> Recovery | None:
        record = self.records.get(recovery_id)
        return None if record is None else record.recovery

    def records_about(self, cluster_id: str, instance: InstanceKey) -> tuple[JournalRecord, ...]:
        """Return the journal records of the recoveries in a cluster, plus those elsewhere that involve `instance`."""
        recovery_ids = {**self._about.get(cluster_id, {}), **self._about.get(instance, {})}
        return tuple(map(self.records.__getitem__, recovery_ids))

    def history_of(self, cluster_id: str) -> list[Recovery]:
        """Return the recoveries of a cluster, oldest first."""
        records = sorted(map(self.records.__getitem__, self._about.get(cluster_id, ())), key=age)
        return [record.recovery for record in records]


def age(record: JournalRecord) -> tuple[datetime, str]:
    earliest = datetime.min.replace(tzinfo=UTC)
    return record.register_time or record.recovery.start_time or earliest, record.recovery.recovery_id


def _names_in(recovery: Recovery) -> set[str | InstanceKey]:
    instances = (recovery.failed, recovery.successor, *(step.instance for step in recovery.steps))
    return {recovery.cluster_id, *(instance for instance in instances if instance is not None)}
