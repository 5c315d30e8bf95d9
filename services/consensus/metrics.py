"""Prometheus metrics of a member: of the Raft core, of its status, and of its process.

Durations are measured per batch, never per command: one measurement costs 7 µs, as much as a command under load.
"""

import asyncio
import gc
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple, NoReturn

from opentelemetry.metrics import CallbackOptions, Counter, Histogram, Meter, Observation

from services.consensus.app import ConsensusApp
from services.consensus.core.raft.messages import PreVoteResponse, VoteRefusal, VoteResponse
from services.consensus.core.raft.model import NO_MEMBER, RaftRole, StoreHealth
from services.consensus.core.raft.outputs import (
    LeaderLease,
    Leadership,
    Outgoing,
    Output,
    PeerProgress,
    PersistBatch,
    ReplicationState,
)
from services.consensus.core.raft.status import lag, name_of
from services.consensus.core.state.commands import Command
from services.consensus.lease_holders import LeaseHolders
from services.consensus.store_health import StoreStatistics
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.telemetry.metrics import Metrics
from services.shared.runtime.telemetry.providers import COUNTS, SECONDS, add_gauge, conventional

PREFIX: Final = "primacy_consensus_"
SECOND: Final = 1e9
_TIMED: Final = 16
"""One in this many commands is timed: timing costs as much as the command itself."""
_ANSWERED: Final = ("committed", "refused")
_STATE_DIFFERS: Final = "state differs"
"""Start of the core's message about differing digests (A4)."""


class _Appended(NamedTuple):
    """A batch of a leader: its last entry, when it was appended (nanoseconds), and its size in bytes."""

    last_index: int
    at: int
    size: int


class CoreMetrics:
    """Counts the outputs of the core. Each output is reported here before it is carried out."""

    def __init__(self, meter: Meter, clock: Callable[[], int]) -> None:
        """Create the instruments; `clock` is the boot-time clock, in nanoseconds."""
        self._clock = clock
        self._leadership = Leadership(RaftRole.FOLLOWER, 0, NO_MEMBER)
        self._leader = NO_MEMBER
        self._lease = LeaderLease(0, 0, 0)
        self._submitted: deque[tuple[int, int]] = deque()
        self._appended: deque[_Appended] = deque()
        self._installing: set[int] = set()
        self._appends = False
        self._committed_at: list[int] = []
        self._replies = 0
        self._leader_changes = counter(meter, "leader_changes", "Leader changes seen by this member, by new leader.")
        self._elections = counter(meter, "elections", "Elections in which this member was a candidate, by result.")
        self._rounds = counter(meter, "prevotes", "Pre-vote requests received, by result and reason.")
        self._refused = counter(meter, "votes_refused", "Vote requests refused, by reason.")
        self._lapses = counter(meter, "lease_lapses", "Leader leases that expired or ended.")
        self._snapshots = counter(meter, "snapshots_sent", "Snapshot transfers started.")
        self._installed = counter(meter, "snapshots_installed", "Snapshots installed on this member.")
        self._install = histogram(meter, "snapshot_install_seconds", "Time to write a received snapshot to the store.")
        self._mismatches = counter(meter, "digest_mismatch", "Differences between this member's state and the group's.")
        self._turn = histogram(meter, "loop_turn_seconds", "Duration of one iteration of the member's loop.")
        self._persist = histogram(meter, "persist_seconds", "Time until a batch handed to the store is durable.")
        self._commit = histogram(
            meter,
            "commit_latency_seconds",
            "Queue: from the first event of an iteration until the leader appends. Persist, quorum, apply: from then "
            "until it is durable here, committed, applied. Reply: the whole call, for one command in sixteen.",
        )
        self._batch = histogram(meter, "batch_entries", "Entries per batch.", COUNTS)

    def output(self, now: int, output: Output) -> None:
        if output.leadership is not None:
            self._record_leadership(output.leadership)
        for batch in output.persist:
            self._record_batch(now, batch)
        for outgoing in output.messages:
            self._count_vote(outgoing)
        if output.lease is not None:
            self._leased(output.lease)
        if output.committed:
            self._committed(now, output.committed[-1].index)
        if output.snapshot_wanted:
            self._snapshots.add(len(output.snapshot_wanted))
        if output.quarantine is not None and output.quarantine.startswith(_STATE_DIFFERS):
            self._mismatches.add(1)

    def durable(self, now: int, batch: int) -> None:
        """Measure all batches up to a number, which are durable now."""
        while self._submitted and self._submitted[0][0] <= batch:
            number, submitted_at = self._submitted.popleft()
            elapsed_s = (now - submitted_at) / SECOND
            if number in self._installing:
                self._installing.remove(number)
                self._install.record(elapsed_s)
            self._persist.record(elapsed_s)
            if self._leadership.role is RaftRole.LEADER:
                self._commit.record(elapsed_s, {"stage": "persist"})

    def turned(self, put_at: int, began: int, ended: int) -> None:
        """Measure an iteration: when its first event was queued, when it began, and when its outputs were passed on."""
        self._turn.record((ended - began) / SECOND)
        if self._appends:
            self._appends = False
            self._commit.record((began - put_at) / SECOND, {"stage": "queue"})
        for appended_at in self._committed_at:
            self._commit.record((ended - appended_at) / SECOND, {"stage": "apply"})
        self._committed_at.clear()

    def answered(self, command: Command, asked_at: int, outcome: str) -> None:
        """Measure one command in sixteen from call to answer, unless it was certainly not written."""
        if outcome not in _ANSWERED:
            return
        self._replies += 1
        if self._replies % _TIMED == 1:
            self._commit.record((self._clock() - asked_at) / SECOND, {"stage": "reply"})

    def uncommitted_bytes(self) -> int:
        """Return the size of this leader's uncommitted commands; a batch counts until all of it is committed."""
        return sum(appended.size for appended in self._appended)

    def oldest_persist_s(self) -> float:
        """Return the age in seconds of the oldest batch that is not durable yet."""
        return (self._clock() - self._submitted[0][1]) / SECOND if self._submitted else 0.0

    def _record_batch(self, now: int, batch: PersistBatch) -> None:
        self._submitted.append((batch.number, now))
        if batch.install is not None:
            self._installed.add(1)
            self._installing.add(batch.number)
        if batch.entries:
            self._batch.record(len(batch.entries))
            if self._leadership.role is RaftRole.LEADER:
                size = sum(len(entry.data) for entry in batch.entries)
                self._appended.append(_Appended(batch.entries[-1].index, now, size))
                self._appends = True

    def _committed(self, now: int, index: int) -> None:
        while self._appended and self._appended[0].last_index <= index:
            appended_at = self._appended.popleft().at
            self._commit.record((now - appended_at) / SECOND, {"stage": "quorum"})
            self._committed_at.append(appended_at)

    def _count_vote(self, outgoing: Outgoing) -> None:
        message = outgoing.message
        if not isinstance(message, PreVoteResponse | VoteResponse):
            return
        refused = message.refusal is not VoteRefusal.NONE
        if isinstance(message, PreVoteResponse):
            result = "refused" if refused else "granted"
            self._rounds.add(1, {"result": result, "reason": message.refusal.value})
        elif refused:
            self._refused.add(1, {"reason": message.refusal.value})

    def _record_leadership(self, leadership: Leadership) -> None:
        before, self._leadership = self._leadership, leadership
        if before.role is RaftRole.CANDIDATE and leadership.role is not RaftRole.CANDIDATE:
            self._elections.add(1, {"result": "won" if leadership.role is RaftRole.LEADER else "lost"})
        if leadership.role is not RaftRole.LEADER:
            self._appended.clear()
        if leadership.leader not in (NO_MEMBER, self._leader):
            self._leader = leadership.leader
            itself = leadership.role is RaftRole.LEADER
            self._leader_changes.add(1, {"reason": "itself" if itself else "other"})

    def _leased(self, lease: LeaderLease) -> None:
        before, self._lease = self._lease, lease
        lapsed = lease.seq != before.seq or not lease.valid_until
        if before.valid_until and lapsed:
            self._lapses.add(1)


def counter(meter: Meter, name: str, description: str) -> Counter:
    """Create a counter; `_total` is appended to its name."""
    return meter.create_counter(**conventional(PREFIX + name), description=description)


def histogram(meter: Meter, name: str, description: str, buckets: tuple[float, ...] = SECONDS) -> Histogram:
    """Create a histogram, of seconds unless its buckets are in another unit."""
    return meter.create_histogram(
        **conventional(PREFIX + name), description=description, explicit_bucket_boundaries_advisory=buckets
    )


log = logging.getLogger(__name__)

_LAG_S: Final = 0.05
_LATE_MS: Final = (0.25, 0.5, 0.75, 1, 1.5, 2, 2.5, 3, 4, 5, 6, 8, 10, 15, 20, 30, 50, 100, 200, 500, 1000, 2500, 5000)
"""Buckets of the loop's lateness, dense around 3 to 10 ms, the acceptable delay under load."""
_LATE: Final = tuple(ms / 1e3 for ms in _LATE_MS)
_ROLES: Final = {RaftRole.FOLLOWER: 0, RaftRole.PRE_CANDIDATE: 1, RaftRole.CANDIDATE: 2, RaftRole.LEADER: 3}
_HEALTHS: Final = {health: number for number, health in enumerate(StoreHealth)}

type Values = Iterable[Observation]


class MemberGauges:
    """Gauges of one member, read at each scrape."""

    def __init__(
        self, meter: Meter, app: ConsensusApp, holders: LeaseHolders, core: CoreMetrics, statistics: StoreStatistics
    ) -> None:
        self._app = app
        loop, view = app.loop, app.loop.view
        self._meter = meter
        self._add("role", "0 follower, 1 pre-candidate, 2 candidate, 3 leader.", lambda: _ROLES[view.leadership.role])
        self._add("term", "Current term.", lambda: view.leadership.term)
        self._add(
            "is_leader", "1 if this member leads with a valid leader lease.", lambda: int(loop.leads_with_lease())
        )
        self._add("ready", "1 if the recovery service on this node is alive.", lambda: int(loop.status().ready))
        self._add("voters", "Number of voters.", lambda: len(view.configuration.voters))
        self._add("quorum_have", "Number of voters in contact, this one included.", lambda: loop.status().quorum_have)
        self._add("quorum_need", "Voters needed.", lambda: loop.status().quorum_need)
        self._add("commit_index", "Highest known committed log index.", lambda: loop.status().commit_index)
        self._add("applied_index", "Highest applied log index.", lambda: loop.machine.mark.applied_index)
        self._add("uncommitted_entries", "Uncommitted entries.", self._uncommitted)
        self._add("uncommitted_bytes", "Size of the uncommitted commands.", core.uncommitted_bytes)
        self._add("log_entries", "Entries in the log.", self._log_entries)
        self._add("log_bytes", "Size of the log.", lambda: loop.status().log_bytes)
        self._add("store_health", "0 ok, 1 slow, 2 stalled, 3 full, 4 failed.", lambda: _HEALTHS[loop.watch.health])
        self._add("persist_oldest_seconds", "Age of the oldest batch that is not durable yet.", core.oldest_persist_s)
        self._add("store_bytes", "Size of the database, including its write-ahead log.", lambda: statistics.size_bytes)
        self._add("snapshot_bytes", "Size of the snapshot that was sent last.", lambda: loop.snapshot_bytes)
        self._add("lease_valid_seconds", "Remaining validity of the leader lease.", self._lease_valid)
        self._add("fencing_token", "Newest fencing token of the lease `recovery`.", lambda: loop.machine.newest_token())
        self._add(
            "holds", "Instances that a recovery step may still be changing.", lambda: len(loop.machine.journal.holds())
        )
        self._add(
            "quarantined",
            "1 if the member is quarantined because its store is not trusted.",
            lambda: int(bool(loop.status().quarantine)),
        )
        self._add("removed", "1 if the member was removed from the group.", lambda: int(loop.status().removed))
        self._add("clock_drift_exceeded", "1 if a clock runs too fast or too slow for leader leases.", self._drifts)
        self._count("proposals", "Commands, by outcome.", "outcome", app.outcomes)
        self._count("lease_checks", "Lease checks, by result.", "result", holders.checks)
        self._count(
            "messages_refused", "Invalid messages received from other members.", "member_id", loop.refused_messages
        )
        self._per_peer("peer_match_lag", "Entries that a member lacks.", lambda peer: lag(loop.status(), peer))
        self._per_peer("peer_inflight", "Entries sent to a member but not acknowledged yet.", _in_flight)
        self._per_peer("peer_last_contact_seconds", "Time since the last contact with a member.", self._silence)
        self._per_peer("peer_rtt_seconds", "Last measured round trip to a member.", _round_trip)
        self._per_peer(
            "peer_clock_rate_ppm",
            "Clock rate of a member relative to this one; positive = faster.",
            lambda peer: peer.clock_rate_ppm,
        )

    def _add(self, name: str, description: str, read: Callable[[], float]) -> None:
        add_gauge(self._meter, PREFIX + name, description, lambda: [Observation(read())])

    def _count(self, name: str, description: str, label: str, counts: Mapping[str, int] | Mapping[int, int]) -> None:
        def observe(_: CallbackOptions) -> Values:
            for key, count in counts.items():
                yield Observation(count, {label: key})

        self._meter.create_observable_counter(
            **conventional(PREFIX + name), callbacks=[observe], description=description
        )

    def _per_peer(self, name: str, description: str, read: Callable[[PeerProgress], float | None]) -> None:
        def observe() -> Values:
            status = self._app.loop.status()
            for peer in status.peers:
                value = read(peer)
                if value is not None:
                    yield Observation(value, {"peer": name_of(status.configuration, peer.member_id)})

        add_gauge(self._meter, PREFIX + name, description, observe)

    def _uncommitted(self) -> int:
        status = self._app.loop.status()
        return status.last_index - status.commit_index

    def _log_entries(self) -> int:
        status = self._app.loop.status()
        return status.last_index - status.mark.index

    def _lease_valid(self) -> float:
        loop = self._app.loop
        return max(0, loop.view.lease.valid_until - loop.read_clock()) / SECOND if loop.leads_with_lease() else 0.0

    def _drifts(self) -> int:
        return int(self._app.loop.status().clock_drift_exceeded)

    def _silence(self, peer: PeerProgress) -> float | None:
        return None if peer.heard_at is None else (self._app.loop.read_clock() - peer.heard_at) / SECOND


class MemberMetrics:
    """All metrics of a member: core, status and process."""

    def __init__(self, settings: ServiceSettings, clock: Callable[[], int]) -> None:
        self._metrics = Metrics.of(settings, "consensus")
        self._interval_s = settings.metrics_interval.total_seconds()
        self._meter = self._metrics.meter("consensus")
        self.observer = CoreMetrics(self._meter, clock)

    async def listen(self, host_port: str) -> None:
        """Serve the metrics at an address, or raise `OSError`."""
        port = await self._metrics.listen(host_port)
        log.info("consensus.metrics_serving", extra={"port": port})

    async def run(self, app: ConsensusApp, holders: LeaseHolders, statistics: StoreStatistics) -> NoReturn:
        """Measure until cancelled, then stop serving."""
        MemberGauges(self._meter, app, holders, self.observer, statistics)
        statistics.checkpointed = histogram(
            self._meter,
            "checkpoint_seconds",
            "Duration of a checkpoint, which moves the write-ahead log into the database.",
        ).record
        app.loop.turned = self.observer.turned
        app.answered = (*app.answered, self.observer.answered)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._metrics.push(self._interval_s))
                await ProcessMetrics(self._meter).run()
        finally:
            self._metrics.close()


class ProcessMetrics:
    """Delays of the process: lateness of its event loop, pauses of the garbage collector."""

    def __init__(self, meter: Meter) -> None:
        self._lag = histogram(meter, "loop_lag_seconds", "Delay of the event loop's callbacks.", _LATE)
        self._pause = histogram(meter, "gc_pause_seconds", "Pauses of the garbage collector.")
        self._began = 0.0
        gc.callbacks.append(self._collected)

    async def run(self) -> NoReturn:
        """Measure the loop until cancelled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                due = loop.time() + _LAG_S
                await asyncio.sleep(_LAG_S)
                self._lag.record(max(0.0, loop.time() - due))
        finally:
            gc.callbacks.remove(self._collected)

    def _collected(self, phase: str, info: dict[str, Any]) -> None:
        if phase == "start":
            self._began = time.perf_counter()
        elif info["generation"] == 2:  # Younger generations are collected often and quickly.
            self._pause.record(time.perf_counter() - self._began)


def _in_flight(peer: PeerProgress) -> int:
    replicates = peer.state is ReplicationState.REPLICATE
    return max(0, peer.next_index - 1 - peer.match_index) if replicates else 0


def _round_trip(peer: PeerProgress) -> float | None:
    return None if peer.rtt_ns is None else peer.rtt_ns / SECOND
