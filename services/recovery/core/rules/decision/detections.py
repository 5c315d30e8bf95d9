"""Tracks the calls of detection hooks: the operator's scripts that run when a failure is detected. Pure.

Within the period given to `Detections` (an hour), the hooks are called at most twice for a server: once for a problem
that has no automatic recovery, and once for a problem that has one. The count starts again after a recovery that has
solved the problem, or that an operator has acknowledged. A hook that has vetoed a recovery is called again with
exponential backoff.

Every node tracks detections, but only the Raft leader calls hooks. A new leader assumes that its predecessor has called
them for all but the most recent detections, and repeats those calls. So hooks are called at least once. A repeated call
has the same idempotency key if both nodes saw the same detection time.
"""

import enum
import uuid
from collections.abc import Collection, Iterable
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.finding import Finding
from services.recovery.core.model.hooks import Hook, HookCall, HookFacts
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

_FIRST_PAUSE, _MAX_PAUSE = timedelta(seconds=5), timedelta(minutes=10)
"""The first and the longest delay before a hook that has vetoed a recovery is called again; the delay doubles."""
_CALLED_BY_LEADER: Final = timedelta(seconds=2)
"""How long after detecting a failure a Raft follower assumes that the leader has called the detection hooks."""
_NAMESPACE: Final = uuid.UUID("6d1f2b0e-6a52-4d55-9d7c-0c9b0b8a5b1d")
_KINDS: Final = (
    ("GROUP_MEMBER", RecoveryKind.DEAD_GROUP_MEMBER),
    ("INTERMEDIATE", RecoveryKind.DEAD_INTERMEDIATE),
    ("CO_PRIMARY", RecoveryKind.DEAD_CO_PRIMARY),
)
"""The recovery kind that hooks get for a detected problem without a recovery, by a substring of the problem's name."""

type DetectionKey = tuple[InstanceKey, bool]
"""The failed server, and whether its problem has an automatic recovery (`Finding.actionable`)."""


class HookProgress(enum.Enum):
    """How far the hooks for one detected failure have run; `SEEN` = not called yet."""

    SEEN = "seen"
    RUNNING = "running"
    ENDED = "ended"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Detection:
    """One detected failure, with the progress of its hooks.

    `since` is when this node first saw the failure. After a hook has failed, `problem` names the hook and its error,
    and `again_at` is the time of the next call, if any.
    """

    since: datetime
    progress: HookProgress = HookProgress.SEEN
    problem: str = ""
    failures: int = 0
    again_at: datetime | None = None


class Detections:
    """Tracks, for each currently detected failure, whether the operator's detection hooks were called."""

    def __init__(self, period: timedelta) -> None:
        self._period = period
        self._detections: dict[DetectionKey, Detection] = {}

    def update(
        self, findings: Iterable[Finding], records: Iterable[JournalRecord], now: datetime, *, leads: bool, led: bool
    ) -> tuple[Finding, ...]:
        """Take the currently detected problems; return those whose hooks must be called now, and mark them as running.

        Args:
            leads: This node is the leader, and its lease is valid.
            led: Some node is the Raft leader.
        """
        relevant_findings = [finding for finding in findings if finding.calls_for_recovery]
        self._forget({(finding.instance, finding.actionable) for finding in relevant_findings}, records, now)
        due_findings = []
        for finding in relevant_findings:
            key = finding.instance, finding.actionable
            detection = self._detections.setdefault(key, Detection(now))
            is_retry_due = detection.again_at is not None and now >= detection.again_at
            if detection.progress is not HookProgress.SEEN and not is_retry_due:
                continue
            if leads:
                self._detections[key] = replace(detection, progress=HookProgress.RUNNING, again_at=None)
                due_findings.append(finding)
            elif led and now - detection.since >= _CALLED_BY_LEADER:
                self._detections[key] = replace(detection, progress=HookProgress.ENDED, problem="", again_at=None)
        return tuple(due_findings)

    def record_hooks_ended(self, finding: Finding, problem: str = "", refused_at: datetime | None = None) -> None:
        """Record that the operator's detection hooks for a failure (`finding`) have ended, and schedule any retry.

        Args:
            problem: The failed hook and its error; empty = none.
            refused_at: The current time, if the hook's error blocks the recovery; None = it does not.
        """
        key = finding.instance, finding.actionable
        detection = self._detections.get(key)
        if detection is None:
            return
        if not problem:
            self._detections[key] = replace(detection, progress=HookProgress.ENDED, problem="")
            return
        failures = detection.failures + 1
        again_at = (
            None if refused_at is None else refused_at + min(_MAX_PAUSE, _FIRST_PAUSE * 2 ** min(failures - 1, 10))
        )
        failed = HookProgress.FAILED
        self._detections[key] = replace(
            detection, progress=failed, problem=problem, failures=failures, again_at=again_at
        )

    def record_hooks_interrupted(self, finding: Finding) -> None:
        """Mark a failure's detection hooks as not called, because this node lost its leader lease while they ran."""
        key = finding.instance, finding.actionable
        if key in self._detections:
            self._detections[key] = replace(self._detections[key], progress=HookProgress.SEEN)

    def why_hooks_block(self, finding: Finding) -> str:
        """Return why the hooks block the recovery of a finding; empty if they do not."""
        detection = self._detections.get((finding.instance, finding.actionable))
        if detection is None or detection.progress in (HookProgress.SEEN, HookProgress.RUNNING):
            return "its detection hooks are still running"
        return detection.problem

    def _forget(self, present: Collection[DetectionKey], records: Iterable[JournalRecord], now: datetime) -> None:
        """Drop the detections that are older than the period, or that a finished recovery has ended."""
        closed_records = [record for record in records if record.close_time is not None]
        for key, detection in tuple(self._detections.items()):
            has_expired = now - detection.since >= self._period
            if has_expired or any(_ends_detection(record, key, detection.since, present) for record in closed_records):
                del self._detections[key]


def _ends_detection(
    record: JournalRecord, key: DetectionKey, since: datetime, present: Collection[DetectionKey]
) -> bool:
    """Return whether the finished recovery in `record` ends the failure `key`, which was first detected at `since`.

    It does if, after that time, an operator acknowledged the recovery, or the recovery succeeded and `key` is not among
    the failures still reported (`present`).
    """
    if record.recovery.failed != key[0] or record.close_time is None:
        return False
    acknowledged = record.acknowledgement is not None and record.acknowledgement.time > since
    return acknowledged or (record.recovery.state.succeeded and record.close_time > since and key not in present)


def build_detection_call(
    hook: Hook, finding: Finding, snapshot: TopologySnapshot, node: str, token: int, attempt: int = 1
) -> HookCall:
    """Return the arguments and the idempotency key for calling an operator's hook about a detected failure.

    Args:
        attempt: The number of this call for the same failure, starting at 1.
    """
    cluster, failed = snapshot.clusters.get(finding.cluster_id), snapshot.instances.get(finding.instance)
    primary = cluster.primary if cluster is not None else None
    placeholder = Recovery(
        recovery_id="",
        kind=_guess_recovery_kind(finding),
        cluster_id=finding.cluster_id,
        failed=finding.instance,
        cluster_alias=finding.cluster_alias,
        failed_server_uuid=finding.server_uuid,
        orchestrator_code=finding.kind.orchestrator_code,
        detect_time=finding.detect_time,
        node=node,
        fencing_token=token,
    )
    facts = HookFacts(
        placeholder,
        cluster_name=str(primary or finding.instance),
        cluster_domain=cluster.domain if cluster is not None else "",
        description=finding.description,
        replicas=tuple(replica.key for replica in snapshot.direct_replicas(finding.instance)),
        downtimed=finding.downtimed or (failed is not None and failed.downtime is not None),
        automatic=finding.actionable,
    )
    detect_time = finding.detect_time.isoformat() if finding.detect_time is not None else ""
    text = f"{finding.cluster_id} {finding.instance} {finding.kind.orchestrator_code} {detect_time} {hook.subject}"
    return HookCall(hook, facts, str(uuid.uuid5(_NAMESPACE, text)), attempt)


def _guess_recovery_kind(finding: Finding) -> RecoveryKind:
    recovery_kind = finding.recovery
    guessed = (kind for part, kind in _KINDS if part in finding.kind.name)
    return recovery_kind or next(guessed, RecoveryKind.DEAD_PRIMARY)
