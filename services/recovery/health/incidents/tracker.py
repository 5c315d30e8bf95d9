"""Decides when the incidents of one cluster, or of the group, begin and end. Pure.

Each problem of the status belongs to one incident, which ends when all its problems have ended. An incident begins as
a draft, so that it has the time before its alarm. A draft that raises no alarm and stops no writes is dropped.

Example:
1. A certificate will expire soon. That is an incident, which stays open for days.
2. The primary dies. The first incident has been quiet for a minute, so this is a second one.
3. After the failover, the old primary is down, and then rejoins. These problems belong to the second, which then ends.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Final

from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1.incident_pb2 import Incident

from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.health.incidents import timeline
from services.recovery.health.incidents.status import Problem, Status, advises_waiting, quote_problem
from services.recovery.health.sentences import Sentence
from services.recovery.health.verdict import PENDING_FOR

_CONSEQUENCE: Final = timedelta(minutes=1)
"""A problem that begins within this time of the last entry of an incident belongs to it."""
_ROUTINE_FOR: Final = timedelta(minutes=2)
"""How long routine work may take before its problems are an incident. Logins are checked once a minute."""
_MAX_PROBLEMS: Final = 100


def is_draft(incident: Incident) -> bool:
    return not incident.verdict


@dataclass(slots=True)
class Tracker:
    """The incidents of one cluster.

    Attributes:
        open: Those that have not ended, drafts included, oldest first.
        recovery_ids: The recoveries that belong to an incident already.
    """

    open: list[Incident] = field(default_factory=list)
    recovery_ids: set[str] = field(default_factory=set)

    def update(self, status: Status, history: Sequence[Recovery], now: datetime) -> list[Incident]:
        """Apply the present status, and return the incidents that it may have changed.

        Args:
            history: The recoveries of the cluster, oldest first.
        """
        self.recovery_ids &= {recovery.recovery_id for recovery in history}
        ended = [
            recovery
            for recovery in history
            if _has_ended(recovery, now) and recovery.recovery_id not in self.recovery_ids
        ]
        known = {key for incident in self.open for key in incident.problems}
        new = [key for key in status.problems if key not in known]
        if new or any(_is_recent_outage(recovery, now) for recovery in ended):
            incident = self._continue_or_begin(status, now)
            past = [key for key in incident.problems if key not in status.problems]
            present = [key for key in incident.problems if key in status.problems]
            incident.problems[:] = [*present, *new, *past][:_MAX_PROBLEMS]
        is_planned = any(_is_planned_work(recovery, now) for recovery in history)
        for incident in self.open:
            self._add_status(incident, status, now, is_planned=is_planned)
            timeline.mark_if_notable(incident, now)
        if self.open:
            self._add_recoveries(self.open[-1], ended, history, now)
        updated, self.open = self.open, [incident for incident in self.open if not _end_if_settled(incident, now)]
        return [incident for incident in updated if not is_draft(incident)]

    def _continue_or_begin(self, status: Status, now: datetime) -> Incident:
        if self.open:
            newest = self.open[-1]
            is_recent = now - newest.entries[-1].event_time.ToDatetime(UTC) < _CONSEQUENCE
            if is_recent or timeline.list_statuses(newest)[-1].effect >= Incident.EFFECT_WRITES_UNKNOWN:
                return newest
        suffix = blake2b(f"{status.cluster_id} {now}".encode(), digest_size=3).hexdigest()
        incident = Incident(incident_id=f"inc-{now:%Y%m%d-%H%M%S}-{suffix}", cluster_id=status.cluster_id)
        self.open.append(incident)
        return incident

    def _add_status(self, incident: Incident, status: Status, now: datetime, *, is_planned: bool) -> None:
        own = [status.problems[key] for key in incident.problems if key in status.problems]
        last = next(reversed(timeline.list_statuses(incident)), None)
        if last is not None and not own and status.lacks_evidence:  # Its problems may only be hidden.
            if status.effect == Incident.EFFECT_WRITES_UNKNOWN:
                timeline.add_phase(incident, now, status.effect)
            return
        age = now - incident.begin_time.ToDatetime(UTC) if last else timedelta()
        verdict = max((_judge(problem, age, is_planned=is_planned) for problem in own), default=pb.VERDICT_HEALTHY)
        worst = max(own, key=lambda problem: problem.verdict, default=None)
        story, effect = status.story, max(status.effect, Incident.EFFECT_AT_RISK)
        if worst is None:
            effect = Incident.EFFECT_UNSPECIFIED
        elif not self._is_subject(incident, worst, status):
            story = quote_problem(worst.cause)
            if last is not None and incident is not self.open[-1]:
                effect = min(last.effect or effect, Incident.EFFECT_ONE_COPY)
            elif effect > Incident.EFFECT_ONE_COPY:
                effect = Incident.EFFECT_AT_RISK
            if last is not None and (last.effect, last.verdict) == (effect, verdict):
                timeline.add_phase(incident, now, effect)
                return

        has_stopped = story.writes == pb.Story.WRITES_FAIL and worst is not None
        timeline.add_phase(incident, _date_outage(incident, story, now) if has_stopped else now, effect)
        entry = timeline.describe_status(story)
        entry.effect, entry.verdict = effect, verdict
        timeline.add_status(incident, now, entry)
        is_alarm = verdict > pb.VERDICT_PENDING
        if not (is_alarm or (has_stopped and not is_planned)):
            return
        rank, worst_rank = (effect, verdict), (incident.effect, incident.verdict)
        # A later status may know more of the cause. After a promotion, which states a loss, it shows a consequence.
        knows_more = rank == worst_rank and not advises_waiting(story.advice) and not incident.loss
        if rank > worst_rank or knows_more:
            incident.cause, incident.action = next(iter(story.why), story.now), story.action
        incident.cluster = status.name
        incident.effect, incident.verdict = max(incident.effect, effect), max(incident.verdict, verdict)

    def _is_subject(self, incident: Incident, worst: Problem, status: Status) -> bool:
        """Return whether the summary of the status is about this incident, and not about another open one."""
        if len(self.open) == 1:
            return True
        if status.effect < Incident.EFFECT_WRITES_UNKNOWN:
            return False
        keys = [key for key, problem in status.problems.items() if problem.is_about_writes]
        return any(key in incident.problems for key in keys) if keys else worst.verdict == pb.VERDICT_CRITICAL

    def _add_recoveries(
        self, incident: Incident, ended: Sequence[Recovery], history: Sequence[Recovery], now: datetime
    ) -> None:
        for recovery in ended:
            assert recovery.end_time is not None
            is_outage = _is_recent_outage(recovery, now)
            if is_outage or recovery.end_time >= incident.begin_time.ToDatetime(UTC):
                self.recovery_ids.add(recovery.recovery_id)
                timeline.add_recovery(incident, recovery)
                timeline.add_loss(incident, history)
            if is_outage and incident.effect != Incident.EFFECT_WRITES_STOP:  # It was too short for the status.
                incident.cluster, incident.cause = (
                    recovery.cluster_alias,
                    Sentence.EVIDENCE(evidence=recovery.description),
                )
                incident.effect, incident.action = Incident.EFFECT_WRITES_STOP, ""
                incident.verdict = max(incident.verdict, pb.VERDICT_PENDING)
        for recovery in history:
            is_new = recovery.end_time is not None and now - recovery.end_time < _CONSEQUENCE
            is_own = is_new and recovery.recovery_id in incident.recovery_ids
            if is_own and (outage := timeline.find_measured_outage(recovery)):
                timeline.add_outage(incident, *outage)


def _judge(problem: Problem, age: timedelta, *, is_planned: bool) -> pb.Verdict.ValueType:
    """Return the verdict on a problem. One that comes with routine work is pending for longer."""
    is_expected = problem.is_routine or (is_planned and problem.verdict != pb.VERDICT_CRITICAL)
    return pb.VERDICT_PENDING if is_expected and age < _ROUTINE_FOR else problem.verdict


def _date_outage(incident: Incident, story: pb.Story, now: datetime) -> datetime:
    """Return when the present outage began. That is after any earlier outage of the incident."""
    begin = story.outage_begin_time.ToDatetime(UTC) if story.HasField("outage_begin_time") else now
    ends = (end for _, end, effect in timeline.list_phases(incident, now) if effect == Incident.EFFECT_WRITES_STOP)
    return min(now, max(begin, *ends, begin))


def _has_ended(recovery: Recovery, now: datetime) -> bool:
    """Return whether a recovery has ended, and the status has had the time to show its result."""
    is_shown = recovery.end_time is not None and now - recovery.end_time >= timeline.SAMPLE_DELAY / 2
    return is_shown and recovery.change_kind is not ChangeKind.PURGE_BINARY_LOGS


def _is_requested(recovery: Recovery) -> bool:
    return recovery.started_by != AUTOMATIC or recovery.kind is RecoveryKind.SWITCHOVER


def _is_recent_outage(recovery: Recovery, now: datetime) -> bool:
    is_recent = recovery.end_time is not None and now - recovery.end_time < _CONSEQUENCE
    return is_recent and not _is_requested(recovery) and timeline.find_measured_outage(recovery) is not None


def _is_planned_work(recovery: Recovery, now: datetime) -> bool:
    is_current = recovery.end_time is None or now - recovery.end_time < PENDING_FOR
    return is_current and _is_requested(recovery) and recovery.change_kind is not ChangeKind.PURGE_BINARY_LOGS


def _end_if_settled(incident: Incident, now: datetime) -> bool:
    """End an incident whose problems have stayed away for some seconds, and return whether it has ended."""
    last = timeline.list_statuses(incident)[-1]
    if last.verdict != pb.VERDICT_HEALTHY:
        return False
    if not is_draft(incident) and now - last.event_time.ToDatetime(UTC) < PENDING_FOR:
        return False
    incident.end_time.CopyFrom(last.event_time)
    return True
