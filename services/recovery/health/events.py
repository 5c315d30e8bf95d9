"""The recent events of all clusters, for `WatchEvents`.

Events are derived from the state of this node twice a second, so they add no work to the steps of a recovery. A process
begins with the events of all recoveries in the journal, and with the present primary and health of each cluster.

A resume token lets a client continue on any node:
1. The process that has made the token continues exactly, by its `revision`.
2. Another process sends the recoveries and primaries after the token's indexes of the replicated log. It may have seen
   an event at a later index than the first one did, so events can be repeated, but none is skipped.
3. Health is not replicated. Another process sends the changes that it has seen itself, from shortly before the token.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple, NoReturn, Self

from primacy.recovery.v1 import event_pb2 as pb
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1.recovery_pb2 import RECOVERY_VIEW_BASIC

from services.recovery.controller.state import NodeState
from services.recovery.core.model.errors import EventsExpired
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.health.verdict import find_worst_condition, format_present, get_verdict
from services.recovery.messages.convert import recovery_in_view
from services.shared.mapping import time_to_proto
from services.shared.runtime.clock import boottime_ns, to_wall_us, until_tick_s, utc_now
from services.shared.runtime.errors import DependencyUnavailable, DomainError, InvalidField, NoLeader
from services.shared.runtime.watching import WatchEnded, Watchers

MAX_EVENTS: Final = 10_000
"""All of them fit into one message of 4 MiB, the default limit of gRPC clients."""
_JOURNAL_SIZE: Final = 1_000
"""The journal keeps at least this many recoveries."""
_TICK_S: Final = 0.5
_HEALTH_OVERLAP_US: Final = 5_000_000
"""How much earlier than another node this one may have seen a change of health, including the skew of their clocks."""
_MAX_UNREAD: Final = 120
_RENDERED_AT_ONCE: Final = 10
_ALL: Final = ""
"""The cluster ID of watchers without a filter, and of events about the group."""


class _Position(NamedTuple):
    """A place in the stream. An event has only the index of its own source, and a token has both."""

    process: int
    revision: int
    journal_index: int
    directory_index: int
    time_us: int

    @classmethod
    def parse(cls, token: str) -> Self:
        try:
            return cls(*(int(part, 16) for part in token.split("-")))
        except TypeError, ValueError:
            raise InvalidField("resume_token", "is not a token of WatchEvents") from None

    def __str__(self) -> str:
        return "-".join(f"{part:x}" for part in self)

    def is_after(self, token: _Position) -> bool:
        """Return whether a client with this token may have missed the event at this position."""
        if self.process == token.process:
            return self.revision > token.revision
        if not (self.journal_index or self.directory_index):
            return self.time_us > token.time_us - _HEALTH_OVERLAP_US
        is_later_in_log = self.journal_index > token.journal_index or self.directory_index > token.directory_index
        return is_later_in_log or self.time_us > token.time_us  # A restored group repeats log indexes.


@dataclass(slots=True)
class _Entry:
    """An event, or the function that makes it: its sentences take time, for which a failover must not wait.

    That function holds a whole recovery or record, which takes twenty times the memory of the encoded event.
    """

    cluster_id: str
    position: _Position
    event: bytes | Callable[[], pb.Event]

    def render(self) -> bytes:
        if not isinstance(self.event, bytes):
            self.event = self.event().SerializeToString()
        return self.event


class EventLog:
    """Collects events, and streams them."""

    def __init__(
        self,
        state: NodeState,
        clusters: Mapping[str, health_pb2.ClusterHealth],
        fleet: Callable[[], health_pb2.FleetHealth],
        has_quorum: Callable[[], bool],
        max_events: int = MAX_EVENTS,
    ) -> None:
        self._state, self._clusters, self._fleet, self._has_quorum = state, clusters, fleet, has_quorum
        self._max_events = max_events
        self._head = _Position(boottime_ns(), 0, 0, 0, 0)
        self._entries: deque[_Entry] = deque()
        self._unrendered: deque[_Entry] = deque(maxlen=max_events)
        self._dropped: dict[str, _Position] = {}
        """By cluster ID, a position that is not before any event that has left `_entries`."""
        self._journal_horizon = 0
        """The journal may have deleted recoveries up to this log index before this process could read them."""
        self._watchers: dict[str, Watchers[pb.WatchEventsResponse]] = {}
        self._counts = (0, 0)
        self._is_open: dict[str, bool] = {}
        self._epochs: dict[str, int] = {}
        self._health: dict[str, tuple[object, int]] = {}
        """By cluster ID, the cause and the state of writes in its last event."""
        self._assessments: dict[str, health_pb2.ClusterHealth] = {}
        self._refusal: DomainError | None = DependencyUnavailable("recovery", "it is starting")

    async def run(self) -> NoReturn:
        while True:
            await self.update()
            await asyncio.sleep(until_tick_s(_TICK_S))

    async def update(self) -> None:
        """Add the events since the last call, and send them."""
        if not self._state.ready:
            return
        state, revision = self._state, self._head.revision + 1
        if revision == 1:
            indexes = sorted(
                (record.log_index for record in state.journal.records.values() if not record.open), reverse=True
            )
            self._journal_horizon = next(iter(indexes[_JOURNAL_SIZE - 1 :]), 0)
        self._head = _Position(
            self._head.process, revision, state.journal_index, state.directory_index, to_wall_us(utc_now())
        )
        counts, self._counts = self._counts, (state.recovery_events.total(), state.publications)
        stored = (*self._find_recoveries(), *self._find_primaries()) if counts != self._counts else ()
        added = sorted((*stored, *self._find_health_changes()), key=lambda entry: entry.position.time_us)
        self._entries += added
        self._unrendered += added
        while len(self._entries) > self._max_events:
            entry = self._entries.popleft()
            earlier = self._dropped.get(entry.cluster_id, entry.position)
            self._dropped[entry.cluster_id] = _Position(*map(max, earlier, entry.position, strict=False))
        for cluster_id in dict.fromkeys((*(entry.cluster_id for entry in added), _ALL) if added else ()):
            if (watchers := self._watchers.get(cluster_id)) is not None and watchers.count:
                await watchers.publish_gradually(await self._response(cluster_id, added, self._head))
        if self._has_quorum():
            self._refusal = None
        else:
            self.end_watches(NoLeader())
        if self._unrendered and not state.is_failing_over(utc_now()):
            for _ in range(min(len(self._unrendered), _RENDERED_AT_ONCE)):
                self._unrendered.popleft().render()

    def end_watches(self, error: DomainError) -> None:
        """End all streams with an error, and refuse new ones until the next update."""
        self._refusal = error
        for watchers in self._watchers.values():
            watchers.end()
        self._watchers.clear()

    async def watch(self, cluster: str, resume_token: str) -> AsyncGenerator[pb.WatchEventsResponse]:
        """Yield the events that a client has missed, then new ones."""
        token = _Position.parse(resume_token) if resume_token else None
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)
        cluster_id, head = self._state.cluster_or_standby(cluster), self._head
        missed = [] if token is None else self._find_missed(cluster_id, token)
        with self._watchers.setdefault(cluster_id, Watchers(_MAX_UNREAD)).join() as watcher:
            yield await self._response(cluster_id, missed, head)
            try:
                while True:
                    response = await watcher.next(None)
                    # A watcher that joins while an update is being sent has those events already.
                    if response is not None and response.revision > head.revision:
                        yield response
            except WatchEnded:
                raise (self._refusal or NoLeader()).with_traceback(None) from None

    def _find_missed(self, cluster_id: str, token: _Position) -> list[_Entry]:
        dropped = (position for key, position in self._dropped.items() if cluster_id in (_ALL, key))
        is_before_journal = token.process != self._head.process and token.journal_index < self._journal_horizon
        if is_before_journal or any(position.is_after(token) for position in dropped):
            raise EventsExpired
        return [entry for entry in self._entries if entry.position.is_after(token)]

    @staticmethod
    async def _response(cluster_id: str, entries: list[_Entry], head: _Position) -> pb.WatchEventsResponse:
        response = pb.WatchEventsResponse(resume_token=str(head), revision=head.revision, cluster_id=cluster_id)
        for entry in entries:
            if cluster_id in (_ALL, entry.cluster_id):
                response.events.add().ParseFromString(entry.render())
                if not len(response.events) % _RENDERED_AT_ONCE:
                    await asyncio.sleep(0)
        return response

    def _position(self, time: datetime, journal_index: int = 0, directory_index: int = 0) -> _Position:
        return _Position(self._head.process, self._head.revision, journal_index, directory_index, to_wall_us(time))

    def _find_recoveries(self) -> Iterator[_Entry]:
        known, self._is_open = self._is_open, {key: record.open for key, record in self._state.journal.records.items()}
        for recovery_id, record in self._state.journal.records.items():
            recovery, times = record.recovery, {}
            if recovery_id not in known:
                times[pb.Event.KIND_RECOVERY_STARTED] = recovery.start_time or record.register_time or utc_now()
            if not record.open and known.get(recovery_id, True):
                times[pb.Event.KIND_RECOVERY_ENDED] = recovery.end_time or record.close_time or utc_now()
            for kind, time in times.items():
                render = partial(_describe_recovery, recovery, kind, time)
                yield _Entry(recovery.cluster_id, self._position(time, record.log_index), render)

    def _find_primaries(self) -> Iterator[_Entry]:
        known, self._epochs = self._epochs, {key: record.epoch for key, record in self._state.primaries.items()}
        for cluster_id, record in self._state.primaries.items():
            if record.epoch != known.get(cluster_id) and not record.merged_into:
                time = record.publish_time or utc_now()
                render = partial(_describe_primary, record, self._state.alias_of(record), time)
                yield _Entry(cluster_id, self._position(time, directory_index=record.log_index), render)

    def _find_health_changes(self) -> Iterator[_Entry]:
        known, self._assessments = self._assessments, dict(self._clusters)
        for cluster_id in known.keys() - self._clusters.keys():
            self._health.pop(cluster_id, None)
        changed = [health for cluster_id, health in self._clusters.items() if health is not known.get(cluster_id)]
        if conditions := self._fleet().conditions:
            worst = find_worst_condition(conditions)
            story = health_pb2.Story(now=worst.evidence if worst.reason else "the nodes work")
            changed.append(health_pb2.ClusterHealth(verdict=get_verdict(worst), conditions=[worst], story=story))
        for health in changed:
            cluster_id, writes = health.cluster_id, health.story.writes
            worst, last = find_worst_condition(health.conditions), self._health.get(cluster_id)
            is_healthy = health.verdict == health_pb2.VERDICT_HEALTHY
            cause = None if is_healthy else (health.verdict, worst.reason, worst.instance)
            is_harmless = health.verdict == health_pb2.VERDICT_PENDING and last is not None and last[1] == writes
            if last != (cause, writes) and not is_harmless:
                self._health[cluster_id], now = (cause, writes), utc_now()
                event = pb.Event(
                    event_id=f"{cluster_id or 'group'}/health/{self._head.process:x}-{self._head.revision}",
                    kind=pb.Event.KIND_HEALTH_CHANGED,
                    event_time=time_to_proto(now),
                    cluster_id=cluster_id,
                    cluster=health.name,
                    summary=format_present(health),
                    verdict=health.verdict,
                )
                yield _Entry(cluster_id, self._position(now), event.SerializeToString())


def _describe_recovery(recovery: Recovery, kind: pb.Event.Kind.ValueType, time: datetime) -> pb.Event:
    message, has_ended = recovery_in_view(recovery, RECOVERY_VIEW_BASIC), kind == pb.Event.KIND_RECOVERY_ENDED
    narrative = message.narrative
    if has_ended:
        summary = narrative.headline + (f"; no writes for {narrative.outage}" if narrative.outage else "")
    else:
        requester = "" if recovery.started_by == AUTOMATIC else f" by {recovery.started_by}"
        is_planned = message.successor or message.HasField("change")
        subject = narrative.summary if is_planned else f"{narrative.procedure} of {message.instance}"
        summary = f"started{requester}: {subject}"
    return pb.Event(
        event_id=f"{recovery.recovery_id}/{'ended' if has_ended else 'started'}",
        kind=kind,
        event_time=time_to_proto(time),
        cluster_id=recovery.cluster_id,
        cluster=recovery.cluster_alias,
        summary=summary,
        recovery_id=recovery.recovery_id,
        recovery_kind=message.kind,
        recovery_state=message.state if has_ended else message.STATE_UNSPECIFIED,
    )


def _describe_primary(record: ClusterRecord, name: str, time: datetime) -> pb.Event:
    return pb.Event(
        event_id=f"{record.cluster_id}/primary/{record.epoch}",
        kind=pb.Event.KIND_PRIMARY_CHANGED,
        event_time=time_to_proto(time),
        cluster_id=record.cluster_id,
        cluster=name,
        summary=f"{record.endpoint} is the primary",
        recovery_id=record.recovery_id,
        primary=str(record.endpoint),
        epoch=record.epoch,
    )
