"""Confirms or refutes the suspected failure of a server by a burst of rapid probes. A state machine without I/O.

The suspect instance (the *subject*), its sources and its replicas are probed at once, then at short intervals. Each
target is probed independently, so that a slow one does not delay the others. The results are the evidence, one item per
observer. The burst ends when

- the subject responds to a probe that started after the suspicion: it has not failed; or
- the subject refuses connections, and no responding replica still receives from it: it has failed; or
- the time is up. It is longer while a subject with replicas is silent, so that its return within the failure timeout is
  noticed at once. Replicas are also probed at the moment when their silence exceeds the heartbeat limit.
"""

from __future__ import annotations

import errno
from collections.abc import Collection
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.model import ProbeFailure, ProbeResult
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Evidence, EvidenceKind, FailureKind, Suspicion, SuspicionCause

KEPT: Final = timedelta(minutes=10)
"""How long discovery keeps reporting a suspected server failure, with its evidence, after the check has ended."""
_PERIODS: Final = 2
"""Number of heartbeat periods without a heartbeat or event after which a channel counts as silent: one may be late."""

_SUBJECT_KINDS: Final = {
    FailureKind.UNREACHABLE: EvidenceKind.REFUSED,
    FailureKind.NAME_NOT_RESOLVED: EvidenceKind.REFUSED,
    FailureKind.LOST: EvidenceKind.LOST,
    FailureKind.TIMEOUT: EvidenceKind.TIMED_OUT,
}
"""The evidence for each kind of failed probe of a suspect server; any other failure proves that it responds."""


def evidence_of(result: ProbeResult, subject: InstanceKey, known: Instance | None) -> Evidence | None:
    """Return what a probe shows about the suspect `subject`; None unless it probed that server or its replica.

    Args:
        result: The result of a probe of the subject or a related server.
        known: The probed server as known before; shows whether a server that fails is a replica of the subject.
    """
    outcome = result.outcome
    if result.key == subject:
        return _of_subject(result)
    if isinstance(outcome, ProbeFailure):
        if known is None or subject not in known.sources:
            return None
        return Evidence(result.key, EvidenceKind.OBSERVER_NOT_READ, result.finish_time, outcome.number)
    channel = next((one for one in outcome.channels if one.source == subject), None)
    if channel is None:
        return None
    return Evidence(result.key, _kind(channel), result.finish_time, channel.io_errno, channel.heartbeat_age)


def _of_subject(result: ProbeResult) -> Evidence:
    outcome = result.outcome
    if isinstance(outcome, Instance):
        return Evidence(None, EvidenceKind.ANSWERED, result.finish_time)
    kind = _SUBJECT_KINDS.get(outcome.kind, EvidenceKind.ANSWERED)
    return Evidence(None, kind, result.finish_time, outcome.number)


def _kind(channel: ReplicationChannel) -> EvidenceKind:
    if channel.io_state is ThreadState.ON:
        return EvidenceKind.SILENT if is_silent(channel) else EvidenceKind.RECEIVES
    if channel.io_state is ThreadState.CONNECTING or channel.io_errno:
        return EvidenceKind.LOST_SOURCE
    return EvidenceKind.STOPPED


def is_silent(channel: ReplicationChannel) -> bool:
    """Return whether a channel reports a connection but has received nothing for longer than its heartbeats allow."""
    left = time_to_silence(channel)
    return left is not None and left < timedelta()


def time_to_silence(channel: ReplicationChannel) -> timedelta | None:
    """Return when a channel will count as silent if it receives nothing; None if it is not connected, or unknown."""
    if channel.io_state is not ThreadState.ON or not channel.heartbeat_period or channel.heartbeat_age is None:
        return None
    return _PERIODS * channel.heartbeat_period - channel.heartbeat_age


def with_evidence(suspicion: Suspicion, evidence: Evidence) -> Suspicion:
    """Return a suspected failure with `evidence` added, which replaces earlier evidence from the same observer."""
    others = (one for one in suspicion.evidence if one.observer != evidence.observer)
    in_order = sorted((*others, evidence), key=lambda one: one.observe_time)
    return replace(suspicion, evidence=tuple(in_order))


def is_equivalent(one: Suspicion, other: Suspicion) -> bool:
    """Return whether two states of a suspected server failure differ only in times and ages."""
    seen = [
        {evidence.observer: (evidence.kind, evidence.error_number) for evidence in both.evidence}
        for both in (one, other)
    ]
    return seen[0] == seen[1] and (one.begin_time, one.complete_time) == (other.begin_time, other.complete_time)


def is_over(suspicion: Suspicion, now: datetime) -> bool:
    """Return whether the check of a suspected server failure ended so long ago that discovery stops reporting it."""
    return suspicion.complete_time is not None and now - suspicion.complete_time > KEPT


WAITS_MS: Final = (10, 15, 15, 20, 25, 40, 60, 80, 100, 100, 100, 100, 100, 150, 200, 250)
"""Milliseconds between the successive probes of one server while a failure is suspected; the last value repeats.

Replicas report a killed mysqld 5 to 10 ms after its sockets were closed, so the first pauses determine how soon the
failure is detected.
"""
_MS: Final = timedelta(milliseconds=1)
SETTLED_WAIT_MS: Final = 100
"""While a failure is checked, the pause between probes of a server whose result is clear, such as "source lost"."""
_LATE_FACTOR, _MAX_LATE_WAIT_MS = 9, 900
"""That pause grows by this multiple of the time for which this node was late during the last probe, up to this limit.
Each result also costs analysis and recovery time. At a fixed pause, the probes would take all of a scarce processor,
and the longer the failover took, the more of them there would be."""


class Burst:
    """The state of one burst: the rapid probes that confirm or refute the suspected failure of `subject`."""

    def __init__(self, subject: InstanceKey, started_ns: int, length_ns: int, hung_length_ns: int) -> None:
        """Start a burst: a series of rapid probes that checks whether the server `subject` has failed.

        Args:
            started_ns: The current boot time; only probes that started later count.
            length_ns: Maximum duration.
            hung_length_ns: Maximum duration while the subject fails and has replicas; not shorter.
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

    def record(self, result: ProbeResult) -> None:
        """Record a probe of the suspect server, its source or its replica, unless it began before the suspicion."""
        if result.started_ns < self.started_ns:
            return
        outcome, self._late_ms[result.key] = result.outcome, result.late_ns // 1_000_000
        if result.key == self.subject:
            self._answered = isinstance(outcome, Instance)
            self._failed = not self._answered
            self._refused = isinstance(outcome, ProbeFailure) and outcome.number == errno.ECONNREFUSED
            settled = self._answered or self._refused
        else:
            receiving = isinstance(outcome, Instance) and receives_from(outcome, self.subject)
            self._receiving[result.key] = receiving
            settled = not receiving
            self._note_silence(result)
        if settled:
            self._settled.add(result.key)
        else:
            self._settled.discard(result.key)

    def _note_silence(self, result: ProbeResult) -> None:
        """Record how soon after this probe the heartbeats of a replica will be overdue."""
        channels = result.outcome.channels if isinstance(result.outcome, Instance) else ()
        soon = [time_to_silence(channel) for channel in channels if channel.source == self.subject]
        ahead = [int(left / _MS) + 1 for left in soon if left is not None and left >= timedelta()]
        if ahead:
            self._silence_ms[result.key] = min(ahead)
        else:
            self._silence_ms.pop(result.key, None)

    def is_over(self, now_ns: int, replicas: Collection[InstanceKey]) -> bool:
        """Return whether the suspect server has responded or is confirmed down, or the burst has timed out.

        Args:
            replicas: The known replicas of the subject; one without a result counts as receiving.
        """
        receiving = any(self._receiving.get(replica, True) for replica in replicas)
        if self._answered or (self._refused and not receiving):
            return True
        return now_ns >= (self._hung_ends_ns if self._failed and replicas else self._ends_ns)

    def wait_ms(self, target: InstanceKey, probed: int) -> int:
        """Return the milliseconds until `target` is probed again during this check of a suspected failure.

        Args:
            target: The instance, whose last result was just recorded.
            probed: How often it was probed in this burst, at least 1.
        """
        if target in self._settled:
            return SETTLED_WAIT_MS + min(_LATE_FACTOR * self._late_ms[target], _MAX_LATE_WAIT_MS)
        usual = WAITS_MS[min(probed, len(WAITS_MS)) - 1]
        return min(usual, max(self._silence_ms.get(target, usual), WAITS_MS[0]))


def receives_from(replica: Instance, source: InstanceKey) -> bool:
    """Return whether a replica reports a connection to a source."""
    return any(channel.source == source and channel.io_state is ThreadState.ON for channel in replica.channels)


def suspects(old: Instance | None, new: Instance) -> dict[InstanceKey, SuspicionCause]:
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
        if not any(is_silent(before) for before in old.channels if before.source == channel.source):
            causes[channel.source] = SuspicionCause.HEARTBEAT_OVERDUE
    for source in [channel.source for channel in new.channels if channel.io_state is not ThreadState.ON]:
        has_ended = source in new.sources and receives_from(old, source) and not receives_from(new, source)
        if has_ended and _has_lost(new, source):
            causes[source] = SuspicionCause.REPLICA_LOST_SOURCE
    return causes


def _has_lost(replica: Instance, source: InstanceKey) -> bool:
    """Return whether the IO thread fails to connect to its source, as opposed to having been stopped."""
    return any(
        channel.source == source and (channel.io_state is ThreadState.CONNECTING or channel.io_errno != 0)
        for channel in replica.channels
    )
