"""Records how the state of each cluster has changed over time, for the report on a period. Pure.

Every node keeps its own record, so that nothing is added to the replicated log, and a report combines the records.
Only changes are stored. The node's own timeline says when those of the clusters are valid: a restart adds two changes
to it, and none to the timelines of healthy clusters.
"""

import enum
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable
from typing import Final

from google.protobuf.duration_pb2 import Duration
from primacy.recovery.v1.incident_pb2 import Incident
from primacy.recovery.v1.node_report_pb2 import Observations, Timeline
from primacy.recovery.v1.report_pb2 import ClusterReport

_KEEP_MS: Final = 400 * 24 * 3_600_000
_MAX_CHANGES: Final = 5_000
"""For each timeline. The time before the oldest change that is kept counts as unobserved."""
_MAX_SILENCE_MS: Final = 5_000
"""Health is assessed at least once a second. After a longer pause, the process was stopped or the clock has stepped."""


class Vantage(enum.IntEnum):
    """How far the readings of a node count. A follower may be the only node that cannot reach a primary."""

    BLIND = 0
    FOLLOWER = 1
    LEADER = 2


class State(enum.IntFlag):
    """The state of a cluster. The values are stored."""

    UNKNOWN = 0
    WRITABLE = 1
    WITHOUT_WRITES = 2
    ONE_COPY = 4
    UNPROTECTED = 8


_UNPROTECTED: Final = State.WRITABLE | State.UNPROTECTED
_STATES: Final = {
    Incident.EFFECT_WRITES_STOP: State.WITHOUT_WRITES,
    Incident.EFFECT_WRITES_UNSAFE: _UNPROTECTED,
    Incident.EFFECT_WRITES_UNKNOWN: State.UNKNOWN,
    Incident.EFFECT_ONE_COPY: _UNPROTECTED | State.ONE_COPY,
    Incident.EFFECT_NO_FAILOVER: _UNPROTECTED,
    Incident.EFFECT_NOT_DURABLE: _UNPROTECTED,
}


def state_of_effect(effect: Incident.Effect.ValueType) -> State:
    return _STATES.get(effect, State.WRITABLE)


def list_durations(figures: Incident | ClusterReport) -> tuple[tuple[Duration, State], ...]:
    """Return the durations of an incident or a report, each with the state that it counts."""
    return (
        (figures.without_writes, State.WITHOUT_WRITES),
        (figures.one_copy, State.ONE_COPY),
        (figures.unprotected, State.UNPROTECTED),
    )


class Recorder:
    """The record of this node. Times are Unix milliseconds on the wall clock, because they outlast the process."""

    def __init__(self, stored: Observations | None = None) -> None:
        self._record = stored or Observations()
        _note(self._record.node, self._record.end_ms, Vantage.BLIND)
        self._is_blind = True

    @property
    def end_ms(self) -> int:
        """The time of the last recording; 0 if there was none."""
        return self._record.end_ms

    def record(
        self,
        now_ms: int,
        vantage: Vantage,
        cluster_ids: Collection[str],
        changed_ids: Iterable[str],
        state_of: Callable[[str], State],
    ) -> None:
        """Record the present state of the clusters that may have changed, or of all after a gap."""
        record = self._record
        if now_ms < record.end_ms:  # The clock has stepped back, and a time can have only one state.
            for timeline in (record.node, *record.clusters.values()):
                count = bisect_right(timeline.change_times_ms, now_ms)
                del timeline.change_times_ms[count:], timeline.states[count:]
            self._is_blind = True
        elif now_ms - record.end_ms > _MAX_SILENCE_MS:
            _note(record.node, record.end_ms, Vantage.BLIND)
        if vantage:
            for cluster_id in sorted({*cluster_ids, *record.clusters}) if self._is_blind else changed_ids:
                state = state_of(cluster_id) if cluster_id in cluster_ids else State.UNKNOWN
                _note(record.clusters[cluster_id], now_ms, state)
        _note(record.node, now_ms, vantage)
        record.end_ms, self._is_blind = now_ms, not vantage

    def read(self, since_ms: int, now_ms: int) -> Observations:
        """Return a copy of the record without the changes that had been superseded by `since_ms`."""
        record = self._record
        end_ms = now_ms if 0 <= now_ms - record.end_ms <= _MAX_SILENCE_MS and not self._is_blind else record.end_ms
        clusters = {cluster_id: _cut(timeline, since_ms) for cluster_id, timeline in record.clusters.items()}
        return Observations(node=_cut(record.node, since_ms), clusters=clusters, end_ms=end_ms)

    def encode(self) -> bytes:
        """Return the record as it is stored. Deletes the clusters that were forgotten long ago."""
        record = self._record
        for cluster_id, timeline in list(record.clusters.items()):
            if not timeline.states or not (
                timeline.states[-1] or timeline.change_times_ms[-1] > record.end_ms - _KEEP_MS
            ):
                del record.clusters[cluster_id]
        return record.SerializeToString()


def _note(timeline: Timeline, now_ms: int, state: int) -> None:
    times_ms, states = timeline.change_times_ms, timeline.states
    if state != (states[-1] if states else 0):
        times_ms.append(now_ms)
        states.append(state)
        expired = max(0, bisect_right(times_ms, now_ms - _KEEP_MS) - 1, len(states) - _MAX_CHANGES)
        del times_ms[:expired], states[:expired]


def _cut(timeline: Timeline, since_ms: int) -> Timeline:
    first = max(0, bisect_right(timeline.change_times_ms, since_ms) - 1)
    return Timeline(change_times_ms=timeline.change_times_ms[first:], states=timeline.states[first:])
