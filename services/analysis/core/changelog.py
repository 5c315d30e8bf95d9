"""The history of findings: one row for each change of the finding of an instance.

Only instances with replicas have rows, including changes that are not reported. The first finding of an instance adds
no row, and structure warnings are not recorded. A notice that was an alarm adds one row when it ends.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from services.analysis.core.checks.catalogue import PROBLEMS
from services.analysis.core.kinds import NOTICES, Notice, Severity
from services.analysis.core.suppressions import RuleResult
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey

RETENTION: Final = timedelta(hours=240)
MAX_CHANGES: Final = 20_000
"""Maximum number of rows, so that flapping instances do not exhaust the memory."""
RECENT: Final = timedelta(hours=1)
"""Period in which the changes of one instance are counted; several changes mean that it flaps."""
COUNTED: Final = 50
"""Upper limit of that count."""
_NEVER: Final = sentinel("_NEVER")


@dataclass(frozen=True, slots=True)
class FindingChange:
    """One change of the finding of an instance; fields as in `analysis.proto`."""

    number: int
    instance: InstanceKey
    cluster_id: str
    before: FindingKind
    after: FindingKind
    time: datetime
    lasted: timedelta


@dataclass(frozen=True, slots=True)
class Found:
    """The finding of an instance, and since when it has lasted."""

    kind: FindingKind
    since: datetime


@dataclass(frozen=True, slots=True)
class Past:
    """The changelog of an earlier process: the changes, oldest first, and the last finding of each instance."""

    changes: tuple[FindingChange, ...] = ()
    last: Mapping[InstanceKey, Found] = field(default_factory=dict)


class NotWritten(Exception):
    """The changes could not be written; they stay in memory, and the write is retried."""


@dataclass(frozen=True, slots=True)
class Unwritten:
    """Changes that are not on disk yet; a finding of None removes the instance."""

    changes: tuple[FindingChange, ...]
    last: Mapping[InstanceKey, Found | None]


class Changelog:
    """The changes of one topology, oldest first."""

    def __init__(self) -> None:
        self._last: dict[InstanceKey, Found] = {}
        self._changes: deque[FindingChange] = deque(maxlen=MAX_CHANGES)
        self._times: dict[InstanceKey, deque[datetime]] = {}
        self._number = 0
        self._new: deque[FindingChange] = deque(maxlen=MAX_CHANGES)
        self._moved: dict[InstanceKey, Found | None] = {}

    def restore(self, past: Past) -> None:
        self._last = dict(past.last)
        for change in past.changes:
            self._keep(change)

    def note(self, result: RuleResult, cluster_id: str, now: datetime) -> None:
        seen = result.instance_facts
        if seen.counts.replicas == 0:
            return
        before = self._last.get(seen.instance)
        if before is not None and before.kind is result.kind:
            return
        self._last[seen.instance] = self._moved[seen.instance] = Found(result.kind, now)
        if before is None:
            return
        lasted = max(timedelta(), now - before.since)
        change = FindingChange(self._number + 1, seen.instance, cluster_id, before.kind, result.kind, now, lasted)
        self._keep(change)
        self._new.append(change)
        while self._changes and self._changes[0].time < now - RETENTION:
            self._changes.popleft()

    def note_ended(self, notice: Notice, now: datetime) -> None:
        rating, since = PROBLEMS[notice.kind], notice.detect_time or now
        if rating.severity is Severity.INFO or now - since < rating.alarm_delay:
            return
        kinds = (notice.kind, FindingKind.NO_PROBLEM)
        change = FindingChange(
            self._number + 1, notice.instance, notice.cluster_id, *kinds, now, max(timedelta(), now - since)
        )
        self._keep(change)
        self._new.append(change)

    def _keep(self, change: FindingChange) -> None:
        self._number = change.number
        self._changes.append(change)
        if change.before in NOTICES:
            return  # Only findings of the decision table count as flapping.
        self._times.setdefault(change.instance, deque(maxlen=COUNTED)).append(change.time)

    def forget(self, key: InstanceKey) -> None:
        """Forget the last finding of an instance, so that the next one adds no row; existing rows stay."""
        self._times.pop(key, None)
        if self._last.pop(key, None) is not None:
            self._moved[key] = None

    def recent(self, key: InstanceKey, now: datetime) -> int:
        """Return how often the finding of an instance changed within the last hour, at most `COUNTED`."""
        return sum(time > now - RECENT for time in self._times.get(key, ()))

    def unwritten(self) -> Unwritten | None:
        """Return the changes that are not on disk yet, or None."""
        if not self._new and not self._moved:
            return None
        return Unwritten(tuple(self._new), dict(self._moved))

    def note_written(self, written: Unwritten) -> None:
        newest = written.changes[-1].number if written.changes else 0
        while self._new and self._new[0].number <= newest:
            self._new.popleft()
        self._moved = {key: last for key, last in self._moved.items() if written.last.get(key, _NEVER) != last}

    def changes(self, cluster_id: str | None, instance: InstanceKey | None) -> tuple[FindingChange, ...]:
        """Return changes, newest first, optionally of one cluster or one instance only."""
        return tuple(
            change
            for change in reversed(self._changes)
            if cluster_id in (None, change.cluster_id) and instance in (None, change.instance)
        )
