"""Confirms or refutes the suspected failure of a server by a burst of rapid probes. A state machine without I/O.

The suspect server (the *subject*), its sources and its replicas are probed at once, then at short intervals. Each
target is probed independently, so that a slow server does not delay the others. The latest result from the subject and
from each replica is kept as evidence. The burst ends in one of three ways:

- The subject responds to a probe that started after the suspicion. It has not failed.
- The subject refuses connections, and no responding replica still receives from it. It has failed.
- The burst times out. The timeout is longer while a subject with replicas does not respond, so that its return within
  the failure timeout is noticed at once.

A replica is also probed at the moment when its heartbeats become overdue.
"""

import errno
from collections.abc import Collection
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.model import ProbeFailure, ProbeResult
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Evidence, EvidenceKind, FailureKind, Suspicion, SuspicionCause

SUSPICION_RETENTION: Final = timedelta(minutes=10)
"""How long a suspicion and its evidence are still reported after the burst has ended."""
_SILENT_AFTER_PERIODS: Final = 2
"""A channel is silent after this many heartbeat periods without a heartbeat or event. One heartbeat may be late."""

_EVIDENCE_BY_FAILURE: Final = {
    FailureKind.UNREACHABLE: EvidenceKind.REFUSED,
    FailureKind.NAME_NOT_RESOLVED: EvidenceKind.REFUSED,
    FailureKind.LOST: EvidenceKind.LOST,
    FailureKind.TIMEOUT: EvidenceKind.TIMED_OUT,
}
"""The evidence for each kind of failed probe of a suspect server; any other failure proves that it responds."""


def extract_evidence(result: ProbeResult, subject: InstanceKey, previous: Instance | None) -> Evidence | None:
    """Return the evidence about `subject` in a probe result, or None unless the subject or its replica was probed.

    Args:
        previous: The previous reading of the probed server. If the probe failed, only this reading shows whether the
            server is a replica of the subject.
    """
    outcome = result.outcome
    if result.key == subject:
        return _extract_subject_evidence(result)
    if isinstance(outcome, ProbeFailure):
        if previous is None or subject not in previous.sources:
            return None
        return Evidence(result.key, EvidenceKind.OBSERVER_NOT_READ, result.finish_time, outcome.number)
    channel = next((channel for channel in outcome.channels if channel.source == subject), None)
    if channel is None:
        return None
    return Evidence(result.key, _classify_channel(channel), result.finish_time, channel.io_errno, channel.heartbeat_age)


def _extract_subject_evidence(result: ProbeResult) -> Evidence:
    outcome = result.outcome
    if isinstance(outcome, Instance):
        return Evidence(None, EvidenceKind.ANSWERED, result.finish_time)
    kind = _EVIDENCE_BY_FAILURE.get(outcome.kind, EvidenceKind.ANSWERED)
    return Evidence(None, kind, result.finish_time, outcome.number)


def _classify_channel(channel: ReplicationChannel) -> EvidenceKind:
    if channel.io_state is ThreadState.ON:
        return EvidenceKind.SILENT if is_silent(channel) else EvidenceKind.RECEIVES
    if channel.io_state is ThreadState.CONNECTING or channel.io_errno:
        return EvidenceKind.LOST_SOURCE
    return EvidenceKind.STOPPED


def is_silent(channel: ReplicationChannel) -> bool:
    """Return whether a channel reports a connection but has received nothing for longer than its heartbeats allow."""
    time_left = compute_time_to_silence(channel)
    return time_left is not None and time_left < timedelta()


def compute_time_to_silence(channel: ReplicationChannel) -> timedelta | None:
    """Return the time until a channel counts as silent, or None if it is not connected or has no heartbeat data."""
    if channel.io_state is not ThreadState.ON or not channel.heartbeat_period or channel.heartbeat_age is None:
        return None
    return _SILENT_AFTER_PERIODS * channel.heartbeat_period - channel.heartbeat_age


def with_evidence(suspicion: Suspicion, evidence: Evidence) -> Suspicion:
    """Return a suspected failure with `evidence` added, which replaces earlier evidence from the same observer."""
    other_evidence = (earlier for earlier in suspicion.evidence if earlier.observer != evidence.observer)
    in_order = sorted((*other_evidence, evidence), key=lambda item: item.observe_time)
    return replace(suspicion, evidence=tuple(in_order))


def is_equivalent(first: Suspicion, second: Suspicion) -> bool:
    """Return whether two suspicions are equal, apart from the times and ages in their evidence."""
    evidence_by_observer = [
        {evidence.observer: (evidence.kind, evidence.error_number) for evidence in suspicion.evidence}
        for suspicion in (first, second)
    ]
    return evidence_by_observer[0] == evidence_by_observer[1] and (first.begin_time, first.complete_time) == (
        second.begin_time,
        second.complete_time,
    )


def has_expired(suspicion: Suspicion, now: datetime) -> bool:
    """Return whether the burst ended so long ago that the suspicion is no longer reported."""
    return suspicion.complete_time is not None and now - suspicion.complete_time > SUSPICION_RETENTION


WAITS_MS: Final = (10, 15, 15, 20, 25, 40, 60, 80, 100, 100, 100, 100, 100, 150, 200, 250)
"""Milliseconds between the successive probes of one server in a burst; the last value repeats.

Replicas report a killed mysqld 5 to 10 ms after its sockets were closed, so the first pauses determine how soon the
failure is detected.
"""
_MS: Final = timedelta(milliseconds=1)
SETTLED_WAIT_MS: Final = 100
"""The pause between the probes of a server whose result is already clear, such as a replica that lost its source."""
_LATE_FACTOR, _MAX_LATE_WAIT_MS = 9, 900
"""That pause grows by `_LATE_FACTOR` times this node's own delay in the last probe, by `_MAX_LATE_WAIT_MS` at most.

Each result also costs CPU time in analysis and recovery. With a fixed pause, the probes would use up a scarce CPU and
slow down the failover, which would cause still more probes.
"""


class Burst:
    """The state of one burst: the rapid probes that confirm or refute the suspected failure of `subject`."""

    def __init__(self, subject: InstanceKey, started_ns: int, length_ns: int, hung_length_ns: int) -> None:
        """Start a burst.

        Args:
            started_ns: The current boot time. Only probes that start later count.
            length_ns: The maximum duration of the burst.
            hung_length_ns: The maximum duration while a subject with replicas does not respond; at least `length_ns`.
        """
        self.subject = subject
        self.started_ns = started_ns
        self._ends_ns = started_ns + length_ns
        self._hung_ends_ns = started_ns + hung_length_ns
        self._failed = False
        self._answered = False
        self._refused = False
        self._settled: set[InstanceKey] = set()
        self._receiving: dict[InstanceKey, bool] = {}
        self._silence_ms: dict[InstanceKey, int] = {}
        self._late_ms: dict[InstanceKey, int] = {}

    def record_result(self, result: ProbeResult) -> None:
        """Record a probe of the suspect server, its source or its replica, unless it began before the suspicion."""
        if result.started_ns < self.started_ns:
            return
        outcome, self._late_ms[result.key] = result.outcome, result.late_ns // 1_000_000
        if result.key == self.subject:
            self._answered = isinstance(outcome, Instance)
            self._failed = not self._answered
            self._refused = isinstance(outcome, ProbeFailure) and outcome.number == errno.ECONNREFUSED
            is_settled = self._answered or self._refused
        else:
            is_receiving = isinstance(outcome, Instance) and is_receiving_from(outcome, self.subject)
            self._receiving[result.key] = is_receiving
            is_settled = not is_receiving
            self._record_time_to_silence(result)
        if is_settled:
            self._settled.add(result.key)
        else:
            self._settled.discard(result.key)

    def _record_time_to_silence(self, result: ProbeResult) -> None:
        """Record how soon after this probe the heartbeats of a replica will be overdue."""
        channels = result.outcome.channels if isinstance(result.outcome, Instance) else ()
        times_left = [compute_time_to_silence(channel) for channel in channels if channel.source == self.subject]
        times_left_ms = [
            int(time_left / _MS) + 1 for time_left in times_left if time_left is not None and time_left >= timedelta()
        ]
        if times_left_ms:
            self._silence_ms[result.key] = min(times_left_ms)
        else:
            self._silence_ms.pop(result.key, None)

    def is_over(self, now_ns: int, replicas: Collection[InstanceKey]) -> bool:
        """Return whether the suspect server has responded or is confirmed down, or the burst has timed out.

        Args:
            replicas: The known replicas of the subject. A replica without a result counts as receiving.
        """
        receiving = any(self._receiving.get(replica, True) for replica in replicas)
        if self._answered or (self._refused and not receiving):
            return True
        return now_ns >= (self._hung_ends_ns if self._failed and replicas else self._ends_ns)

    def compute_wait_ms(self, target: InstanceKey, probe_count: int) -> int:
        """Return the milliseconds until `target` is probed again.

        Args:
            target: The server whose result was just recorded.
            probe_count: How often the target was probed in this burst, at least 1.
        """
        if target in self._settled:
            return SETTLED_WAIT_MS + min(_LATE_FACTOR * self._late_ms[target], _MAX_LATE_WAIT_MS)
        usual_ms = WAITS_MS[min(probe_count, len(WAITS_MS)) - 1]
        return min(usual_ms, max(self._silence_ms.get(target, usual_ms), WAITS_MS[0]))


def is_receiving_from(replica: Instance, source: InstanceKey) -> bool:
    """Return whether a replica reports a connection to a source."""
    return any(channel.source == source and channel.io_state is ThreadState.ON for channel in replica.channels)


def find_suspects(old: Instance | None, new: Instance) -> dict[InstanceKey, SuspicionCause]:
    """Return the servers that may have failed, with the reason, given two successive probe results of one server.

    An instance that no longer responds is suspect itself. If a replica has lost its source or no longer receives from
    it, the source is suspect.
    """
    causes: dict[InstanceKey, SuspicionCause] = {}
    if old is None:
        return causes
    if new.reading.has_failed and not old.reading.has_failed:
        causes[new.key] = SuspicionCause.FAILED
    for channel in filter(is_silent, new.channels):
        if not any(is_silent(old_channel) for old_channel in old.channels if old_channel.source == channel.source):
            causes[channel.source] = SuspicionCause.HEARTBEAT_OVERDUE
    for source in [channel.source for channel in new.channels if channel.io_state is not ThreadState.ON]:
        has_ended = source in new.sources and is_receiving_from(old, source) and not is_receiving_from(new, source)
        if has_ended and _has_lost_source(new, source):
            causes[source] = SuspicionCause.REPLICA_LOST_SOURCE
    return causes


def _has_lost_source(replica: Instance, source: InstanceKey) -> bool:
    """Return whether the IO thread fails to connect to its source, as opposed to having been stopped."""
    return any(
        channel.source == source and (channel.io_state is ThreadState.CONNECTING or channel.io_errno != 0)
        for channel in replica.channels
    )
