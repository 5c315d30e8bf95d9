"""Computes the report on a period from the incidents, the records of the nodes and the journal. Pure.

Times are Unix milliseconds on the wall clock.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from primacy.recovery.v1.incident_pb2 import Incident
from primacy.recovery.v1.node_report_pb2 import Observations, Timeline
from primacy.recovery.v1.report_pb2 import ClusterReport

from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.decision.healing import has_lost_nothing
from services.recovery.core.safety.actual_loss import with_actual_loss
from services.recovery.health.incidents.timeline import SAMPLE_DELAY, find_measured_outage, list_phases
from services.recovery.health.observations import State, Vantage, list_durations
from services.recovery.messages.convert import narrative_of
from services.shared.group.record import MAX_CLOSED
from services.shared.mapping import milliseconds_to_duration
from services.shared.runtime.clock import to_wall_us

_SAMPLE_DELAY_MS: Final = SAMPLE_DELAY // timedelta(milliseconds=1)


class Span(NamedTuple):
    begin_ms: int
    end_ms: int
    state: int = State.UNKNOWN

    @property
    def length_ms(self) -> int:
        return self.end_ms - self.begin_ms


type _Changes = tuple[tuple[int, int], ...]
_ALWAYS: Final = ((0, State.WRITABLE),)


class CombinedRecords:
    """The records of all nodes during one period. At each moment the leader's counts, or else a follower's."""

    def __init__(self, records: Sequence[Observations], period: Span) -> None:
        self._records, self._period = records, period
        self._node_changes = [
            (time_ms, node, True, vantage)
            for node, record in enumerate(records)
            for time_ms, vantage in (*_list_changes(record.node), (record.end_ms, Vantage.BLIND))
        ]
        self._cache: dict[tuple[_Changes, ...], list[Span]] = {}
        """The clusters without an incident have equal timelines."""

    def spans_of(self, cluster_id: str) -> list[Span]:
        """Return the states of a cluster, as consecutive spans that cover the period."""
        changes = tuple(_list_changes(record.clusters.get(cluster_id, Timeline())) for record in self._records)
        if changes not in self._cache:
            self._cache[changes] = self._combine(changes)
        return self._cache[changes]

    def spans_of_fleet(self) -> list[Span]:
        """Return consecutive spans whose state is unknown where no node has observed anything."""
        return self._combine([_ALWAYS] * len(self._records))

    def _combine(self, by_node: Sequence[_Changes]) -> list[Span]:
        of_cluster = ((ms, node, False, state) for node, changes in enumerate(by_node) for ms, state in changes)
        vantages, states, spans = [0] * len(by_node), [0] * len(by_node), list[Span]()
        begin_ms, end_ms, _ = self._period
        for time_ms, node, is_vantage, value in (
            *sorted((*self._node_changes, *of_cluster), key=lambda change: change[0]),
            (end_ms, 0, True, 0),
        ):
            if (until_ms := min(time_ms, end_ms)) > begin_ms:
                state = max((view for view in zip(vantages, states, strict=True) if all(view)), default=(0, 0))[1]
                first_ms = spans.pop().begin_ms if spans and spans[-1].state == state else begin_ms
                spans.append(Span(first_ms, until_ms, state))
                begin_ms = until_ms
            (vantages if is_vantage else states)[node] = value
        return spans


def _list_changes(timeline: Timeline) -> _Changes:
    return tuple(zip(timeline.change_times_ms, timeline.states, strict=True))


def with_outages(
    spans: Sequence[Span], incidents: Iterable[Incident], history: Iterable[Recovery], now: datetime
) -> Sequence[Span]:
    """Return the spans of a period with the outages of incidents and of planned work, which are dated more exactly.

    Example: the primary dies at 0 s, and commits complete again at 0.8 s. A node sees failing writes from 0.5 s to
    1.5 s. The report has 0.8 s without writes, as the incident does.
    """
    phases = (phase for incident in incidents for phase in list_phases(incident, now))
    outages = [(begin, end) for begin, end, effect in phases if effect == Incident.EFFECT_WRITES_STOP]
    result = list(spans)
    for outage in sorted({*outages, *filter(None, map(find_measured_outage, history))}):
        begin_ms, end_ms = (to_wall_us(time) // 1000 for time in outage)
        first = bisect_right(result, begin_ms, key=lambda span: span.end_ms)
        last = bisect_left(result, end_ms + _SAMPLE_DELAY_MS, key=lambda span: span.begin_ms)
        result[first:last] = [part for span in result[first:last] for part in _split(span, begin_ms, end_ms)]
    return result


def _split(span: Span, begin_ms: int, end_ms: int) -> Iterator[Span]:
    """Yield the parts of a span before, during and after a measured outage."""
    first_ms, last_ms, state = span
    is_delayed = begin_ms <= first_ms and last_ms <= end_ms + _SAMPLE_DELAY_MS and state == State.WITHOUT_WRITES
    parts = (
        Span(first_ms, min(last_ms, begin_ms), state),
        Span(max(first_ms, begin_ms), min(last_ms, end_ms), State.WITHOUT_WRITES),
        Span(max(first_ms, end_ms), last_ms, State.WRITABLE if is_delayed else state),
    )
    return (part for part in parts if part.length_ms > 0)


def find_journal_begin(records: Iterable[JournalRecord]) -> datetime | None:
    """Return since when the journal has all recoveries other than purges; None if it has not deleted any."""
    times = [
        record.register_time
        for record in records
        if record.register_time and not record.open
        if record.recovery.change is None or record.recovery.change.kind is not ChangeKind.PURGE_BINARY_LOGS
    ]
    return min(times) if len(times) >= MAX_CLOSED else None


def report_cluster(spans: Collection[Span], history: Sequence[Recovery], period: Span) -> ClusterReport:
    """Return the figures of a cluster. A recovery belongs to the period in which it has started.

    Args:
        history: All recoveries of the cluster, oldest first. A later one may correct the loss of an earlier one.
    """
    lengths_ms = Counter[int]()
    for span in spans:
        lengths_ms[span.state] += span.length_ms
    report = ClusterReport(unobserved=milliseconds_to_duration(lengths_ms[State.UNKNOWN]))
    if any(lengths_ms):
        for duration, flag in list_durations(report):
            duration.FromMilliseconds(sum(length_ms for state, length_ms in lengths_ms.items() if state & flag))
    lost_counts = []
    for recovery in history:
        start_ms = to_wall_us(recovery.start_time) // 1000 if recovery.start_time else 0
        if recovery.kind.reconciles or recovery.change or not period.begin_ms <= start_ms < period.end_ms:
            continue
        narrative = narrative_of(with_actual_loss(recovery, history))
        report.switchover_count += narrative.promoted and recovery.kind is RecoveryKind.SWITCHOVER
        report.failover_count += narrative.promoted and recovery.kind is not RecoveryKind.SWITCHOVER
        if narrative.may_have_lost and not has_lost_nothing(recovery, history):
            report.lossy_recovery_ids.append(recovery.recovery_id)
            lost_counts.append(narrative.max_lost_transactions)  # 0 = not known.
    if all(lost_counts):
        report.max_lost_transactions = min(sum(lost_counts), 2**64 - 1)
    return report
