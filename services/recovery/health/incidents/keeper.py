"""Follows the status with a tracker for each cluster, and keeps the incidents in the replicated state.

Every node tracks incidents, but only those of the leader are stored. A new leader continues the stored ones, and adds
the open ones that only it has seen, such as the lack of a leader. Before group version 5, they stay in its memory.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NoReturn, Protocol

from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1.incident_pb2 import Incident

from services.recovery.controller.state import NodeState
from services.recovery.health.incidents.status import Status, read_cluster_status, read_group_status
from services.recovery.health.incidents.timeline import RECENT, SAMPLE_DELAY, add_phase, is_about_quorum
from services.recovery.health.incidents.tracker import Tracker, is_draft
from services.recovery.health.monitor import HealthMonitor
from services.shared.group_version import GroupVersion
from services.shared.runtime.clock import from_wall_us, until_tick_s, utc_now
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.pacing import paced

log = logging.getLogger(__name__)

_TICK_S: Final = 0.5
_REVIEW: Final = timedelta(seconds=5)
"""The pause between two updates of an open incident whose status has long been the same."""
_REVIEWS_PER_TICK: Final = 16
"""How many clusters are updated only because time has passed. A change of the fleet's policy can open a thousand."""
_MAX_UNSTORED: Final = 2_000
_FORGOTTEN: Final = pb.Story(now="primacy no longer monitors this cluster.")


class IncidentStore(Protocol):
    """The incidents in the replicated state. Both methods may raise `DependencyUnavailable`."""

    async def read(self, *, linearizable: bool = False) -> Mapping[str, Incident]:
        """Return all incidents by ID. Callers must not change them."""

    async def write(self, term: int, incidents: Sequence[Incident]) -> None: ...


class IncidentKeeper:
    """The incidents as this node has seen them.

    Attributes:
        current: By ID, those that are open, have ended recently, or are not stored yet.
    """

    def __init__(self, state: NodeState, monitor: HealthMonitor, store: IncidentStore) -> None:
        self._state, self._monitor, self._store = state, monitor, store
        self.current: dict[str, Incident] = {}
        self._trackers = defaultdict[str, Tracker](Tracker)
        self._unstored: dict[str, None] = {}
        self._tracked: dict[str, tuple[pb.ClusterHealth | None, datetime, datetime]] = {}
        """By cluster ID, the health at its last update, since when that is unchanged, and the time of that update."""
        self._term: int | None = None
        """The last term in which this node has taken over the stored incidents."""
        self._journal_index = 0
        self._down_since = from_wall_us(monitor.recorder.end_ms * 1000) if monitor.recorder.end_ms else None
        self._start_time = utc_now()

    @property
    def leads(self) -> bool:
        """Whether `current` has the incidents of the group."""
        return self._state.leadership.local and self._term == self._state.leadership.term

    async def read_all(self) -> list[Incident]:
        """Return the incidents of the group. A follower may lack the last second."""
        incidents = dict(await self._store.read())
        if self.leads:
            incidents |= self.current
        elif not self._state.leadership.leader:  # The page about the lost quorum names an incident of this node.
            incidents |= {key: incident for key, incident in self.current.items() if is_about_quorum(incident)}
        return list(incidents.values())

    async def run(self) -> NoReturn:
        while True:
            await asyncio.sleep(until_tick_s(_TICK_S))
            try:
                await self.update()
            except DependencyUnavailable as error:
                log.debug("recovery.incidents_not_stored", extra={"problem": str(error)})

    async def update(self) -> None:
        """Apply the present status, and store what has changed."""
        state, monitor = self._state, self._monitor
        if not monitor.fleet.conditions:
            return
        if state.leadership.local and not self.leads:
            term = state.leadership.term
            self._take_over(await self._store.read(linearizable=True), utc_now())
            self._term = term
        if state.ready or not state.leadership.local:
            self._track(read_group_status(monitor.fleet), utc_now())
        async for cluster_id in paced(list(self._find_due_clusters(utc_now())) if state.ready else ()):
            if (health := monitor.clusters.get(cluster_id)) is not None:
                self._track(read_cluster_status(health, state.snapshot.members(cluster_id), monitor.fleet), utc_now())
            elif cluster_id not in state.primaries and cluster_id not in state.snapshot.clusters:
                self._track(Status(cluster_id, "", Incident.EFFECT_UNSPECIFIED, _FORGOTTEN, {}), utc_now())
        self._drop_old(utc_now())
        may_store = self.leads and state.registry.group_version >= GroupVersion.V0_5
        if may_store and self._unstored and not state.is_failing_over(utc_now()):
            await self._store.write(self._term or 0, [self.current[key] for key in self._unstored])
            self._unstored.clear()

    def _find_due_clusters(self, now: datetime) -> Iterator[str]:
        """Yield the clusters with a new status or recovery, and those whose open incidents may change with time."""
        state, clusters, recovered = self._state, self._monitor.clusters, set[str]()
        if state.journal_index != self._journal_index:
            changed = (record for record in state.journal.records.values() if record.log_index > self._journal_index)
            recovered, self._journal_index = {record.recovery.cluster_id for record in changed}, state.journal_index
        earlier, self._tracked, reviews = self._tracked, {}, []
        for cluster_id in dict.fromkeys((*clusters, *filter(None, self._trackers))):
            health = clusters.get(cluster_id)
            last_health, since, update_time = earlier.get(cluster_id, (None, now, now))
            if health is not last_health or cluster_id in recovered:
                since = now
            is_open = cluster_id in self._trackers and bool(self._trackers[cluster_id].open)
            if is_open:
                is_due = now - since <= 3 * _REVIEW or now - update_time >= _REVIEW
            else:
                is_due = update_time < since + SAMPLE_DELAY  # A recovery is added a moment after its end.
            self._tracked[cluster_id] = health, since, update_time
            if is_due:
                is_urgent = (
                    since == now or not is_open or (health is not None and health.verdict == pb.VERDICT_CRITICAL)
                )
                reviews.append((not is_urgent, update_time, cluster_id))
        urgent_count = sum(not can_wait for can_wait, _, _ in reviews)
        chosen = {cluster_id for _, _, cluster_id in sorted(reviews)[: urgent_count + _REVIEWS_PER_TICK]}
        for _, _, cluster_id in reviews:
            if cluster_id in chosen:
                self._tracked[cluster_id] = *self._tracked[cluster_id][:2], now
                yield cluster_id

    def _track(self, status: Status, now: datetime) -> None:
        tracker = self._trackers[status.cluster_id]
        before = {incident.incident_id: incident.SerializeToString() for incident in tracker.open}
        history = self._state.journal.history_of(status.cluster_id) if status.cluster_id else ()
        for incident in tracker.update(status, history, now):
            key = incident.incident_id
            if self.leads and (key not in self.current or incident.HasField("end_time")):
                event = "recovery.incident_ended" if incident.HasField("end_time") else "recovery.incident_began"
                log.info(event, extra={"incident_id": key, "cluster": incident.cluster, "cause": incident.cause})
            self.current[key] = incident
            if incident.SerializeToString() != before.get(key):
                self._unstored[key] = None
        if not (tracker.open or tracker.recovery_ids):
            del self._trackers[status.cluster_id]

    def _drop_old(self, now: datetime) -> None:
        for key, incident in list(self.current.items()):
            is_old = incident.HasField("end_time") and now - incident.end_time.ToDatetime(UTC) > RECENT
            if is_old and not (self.leads and key in self._unstored and len(self._unstored) <= _MAX_UNSTORED):
                del self.current[key]
                self._unstored.pop(key, None)

    def _take_over(self, stored: Mapping[str, Incident], now: datetime) -> None:
        """Continue the stored incidents, and those of this node that no stored one covers."""
        seen, self._trackers, self._tracked = self._trackers, defaultdict(Tracker), {}
        self.current, self._unstored = {}, {}
        of_cluster = defaultdict[str, list[Incident]](list)
        for _, original in sorted(stored.items()):
            incident = Incident.FromString(original.SerializeToString())
            of_cluster[incident.cluster_id].append(incident)
            self.current[incident.incident_id] = incident
            tracker = self._trackers[incident.cluster_id]
            tracker.recovery_ids.update(incident.recovery_ids)
            if not incident.HasField("end_time"):
                tracker.open.append(incident)
                if self._down_since is not None and now - self._start_time < RECENT:  # All nodes may have been down.
                    last_time = max(self._down_since, incident.phases[-1].begin_time.ToDatetime(UTC))
                    add_phase(incident, last_time, Incident.EFFECT_WRITES_UNKNOWN)
        self._down_since = None
        for cluster_id, tracker in seen.items():
            for incident in tracker.open:
                if not any(_covers(other, incident) for other in of_cluster[cluster_id]):
                    self._trackers[cluster_id].open.append(incident)
                    self._trackers[cluster_id].recovery_ids.update(incident.recovery_ids)
                    if not is_draft(incident):
                        self.current[incident.incident_id], self._unstored[incident.incident_id] = incident, None


def _covers(stored: Incident, own: Incident) -> bool:
    """Return whether a stored incident is the one that this node has seen as a follower."""
    if stored.incident_id == own.incident_id:
        return True
    has_ended_before = stored.HasField("end_time") and stored.end_time.ToNanoseconds() < own.begin_time.ToNanoseconds()
    is_same = not set(stored.problems).isdisjoint(own.problems) and own.verdict <= stored.verdict
    return is_same and not has_ended_before
