"""The entries, the phases and the sums of one incident. Pure; the functions `add_…` change their incident."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from primacy.recovery.v1.health_pb2 import VERDICT_CRITICAL, VERDICT_HEALTHY, VERDICT_UNKNOWN, VERDICT_WARNING, Story
from primacy.recovery.v1.incident_pb2 import Incident, IncidentEntry

from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.procedures.promotion.outage import find_outage_start
from services.recovery.core.rules.decision.healing import has_lost_nothing
from services.recovery.core.safety.actual_loss import with_actual_loss
from services.recovery.health.group import NO_QUORUM
from services.recovery.health.incidents.status import Effect
from services.recovery.health.observations import list_durations, state_of_effect
from services.recovery.health.sentences import Sentence
from services.recovery.messages.convert import narrative_of
from services.shared.narration.recoveries import format_outage

SAMPLE_DELAY: Final = timedelta(seconds=2)
"""How much later than the measurement of a recovery the status may show that an outage has ended."""
RECENT: Final = timedelta(minutes=10)
"""For how long after the end of an incident or a recovery a new leader still sends the message about it."""
MAX_ENTRIES: Final = 60
MAX_PHASES: Final = 500
_LASTING: Final = timedelta(seconds=10)
"""How long a status must last to be worth a message, unless it is more severe than the last such one."""
_LEVELS: Final = {VERDICT_UNKNOWN: 1, VERDICT_WARNING: 1, VERDICT_CRITICAL: 2}
_MAX_TEXT: Final = 1_000
_MAX_DETAILS: Final = 3
_PHRASES: Final = {
    Incident.EFFECT_WRITES_STOP: "no writes",
    Incident.EFFECT_WRITES_UNSAFE: "a second writer",
    Incident.EFFECT_WRITES_UNKNOWN: "no evidence of writes",
    Incident.EFFECT_ONE_COPY: "writes with one copy",
    Incident.EFFECT_NO_FAILOVER: "no automatic failover",
    Incident.EFFECT_NOT_DURABLE: "reduced durability",
    Incident.EFFECT_AT_RISK: "reduced protection",
}


class Phase(NamedTuple):
    begin: datetime
    effect: Effect


def list_phases(incident: Incident, now: datetime) -> Iterator[tuple[datetime, datetime, Effect]]:
    """Yield the begin, the end and the effect of each phase. The last one of an open incident lasts until now."""
    end = incident.end_time.ToDatetime(UTC) if incident.HasField("end_time") else now
    for phase, following in pairwise((*_read_phases(incident), Phase(end, Incident.EFFECT_UNSPECIFIED))):
        yield phase.begin, max(phase.begin, following.begin), phase.effect


def list_statuses(incident: Incident) -> list[IncidentEntry]:
    return [entry for entry in incident.entries if entry.kind == IncidentEntry.KIND_STATUS]


def is_about_quorum(incident: Incident) -> bool:
    """Return whether the group has had no leader during an incident, for long enough to raise an alarm."""
    is_critical = not incident.cluster_id and incident.verdict == VERDICT_CRITICAL
    return is_critical and f"{NO_QUORUM} " in incident.problems


def add_phase(incident: Incident, begin: datetime, effect: Effect) -> None:
    """Record that an effect holds from a time on, which replaces what was assumed of the time since."""
    if not incident.phases or incident.phases[-1].effect != effect:
        _write_phases(
            incident, [*(phase for phase in _read_phases(incident) if phase.begin < begin), Phase(begin, effect)]
        )


def add_outage(incident: Incident, begin: datetime, end: datetime) -> None:
    """Record an outage that a recovery has measured, which is more exact than the status.

    Example: the primary dies at 0 s, and commits complete again at 0.8 s. The status shows failing writes from 0.5 s to
    1.5 s. The incident has 0.8 s without writes.
    """
    phases = _read_phases(incident)
    effect = next((phase.effect for phase in reversed(phases) if phase.begin <= end), Incident.EFFECT_AT_RISK)
    later = [phase for phase in phases if phase.begin > end]
    while later and later[0].begin <= end + SAMPLE_DELAY and effect >= Incident.EFFECT_WRITES_UNKNOWN:
        effect = later.pop(0).effect
    earlier = [phase for phase in phases if phase.begin < begin]
    _write_phases(incident, [*earlier, Phase(begin, Incident.EFFECT_WRITES_STOP), Phase(end, effect), *later])


def find_measured_outage(recovery: Recovery) -> tuple[datetime, datetime] | None:
    if recovery.outage is None or (begin := find_outage_start(recovery)) is None:
        return None
    return begin, begin + recovery.outage


def _read_phases(incident: Incident) -> list[Phase]:
    return [Phase(phase.begin_time.ToDatetime(UTC), phase.effect) for phase in incident.phases]


def _write_phases(incident: Incident, phases: list[Phase]) -> None:
    if len(phases) > MAX_PHASES:
        del phases[min(range(1, len(phases) - 1), key=lambda place: phases[place + 1].begin - phases[place].begin)]
    del incident.phases[:]
    for effect, equal in groupby(phases, key=lambda phase: phase.effect):
        incident.phases.add(effect=effect).begin_time.FromDatetime(next(equal).begin)
    incident.begin_time.CopyFrom(incident.phases[0].begin_time)


def add_entry(incident: Incident, time: datetime, entry: IncidentEntry) -> None:
    """Insert an entry by its time. A long timeline keeps its beginning and its end."""
    entry.event_time.FromDatetime(time)
    entry.text = entry.text[:_MAX_TEXT]
    incident.entries.append(entry)
    incident.entries.sort(key=lambda other: other.event_time.ToNanoseconds())
    if len(incident.entries) > MAX_ENTRIES:
        present = list_statuses(incident)[-1]
        middle = [place for place in range(MAX_ENTRIES // 2, MAX_ENTRIES - 1) if incident.entries[place] != present]
        del incident.entries[min(middle, key=lambda place: incident.entries[place].notable)]
        incident.omitted_entries += 1


def add_status(incident: Incident, now: datetime, entry: IncidentEntry) -> None:
    """Add the present status if it is new. It replaces one that was only a moment in which the servers settled."""
    statuses = list_statuses(incident)
    if statuses and not _is_same_status(last := statuses[-1], entry) and not last.notable:
        is_passing = now - last.event_time.ToDatetime(UTC) < SAMPLE_DELAY and last.effect != Incident.EFFECT_WRITES_STOP
        if is_passing or last.verdict == VERDICT_HEALTHY:
            incident.entries.remove(statuses.pop())
    if not (statuses and _is_same_status(statuses[-1], entry)):
        add_entry(incident, now, entry)


def _is_same_status(first: IncidentEntry, second: IncidentEntry) -> bool:
    return (first.effect, first.verdict, first.action) == (second.effect, second.verdict, second.action)


def mark_if_notable(incident: Incident, now: datetime) -> None:
    """Mark the present status if it is worth a message."""
    *earlier, status = list_statuses(incident)
    told = next((other for other in reversed(earlier) if other.notable), IncidentEntry())
    level, told_level = _LEVELS.get(status.verdict, 0), _LEVELS.get(told.verdict, 0)
    if level > told_level:
        status.notable = True
    elif now - status.event_time.ToDatetime(UTC) < _LASTING:
        return
    elif told.verdict != VERDICT_CRITICAL:
        status.notable |= level > 0 and status.effect > max(told.effect, Incident.EFFECT_NOT_DURABLE)
    elif level == told_level:
        status.notable |= status.action != told.action or status.effect > told.effect
    else:
        status.notable |= status.effect < Incident.EFFECT_WRITES_UNKNOWN


def describe_status(story: Story) -> IncidentEntry:
    """Return an entry in the words of the status."""
    headline = " ".join(filter(None, (story.now, *story.why[:1])))
    return IncidentEntry(
        kind=IncidentEntry.KIND_STATUS,
        text=Sentence.EVIDENCE(evidence=headline),
        action=story.action[: 2 * _MAX_TEXT],
        details=[sentence[:_MAX_TEXT] for sentence in story.why[1 : 1 + _MAX_DETAILS]],
        alternatives=[option.text[:_MAX_TEXT] for option in story.advice.options[1 : 1 + _MAX_DETAILS] if story.action],
    )


def add_recovery(incident: Incident, recovery: Recovery) -> None:
    """Add the entry about a recovery that has ended."""
    assert recovery.end_time is not None
    entry = IncidentEntry(kind=IncidentEntry.KIND_RECOVERY, recovery_id=recovery.recovery_id)
    clauses = [narrative_of(recovery).headline]
    if recovery.started_by != AUTOMATIC:
        entry.kind, entry.actor = IncidentEntry.KIND_REQUEST, recovery.started_by
        clauses += [f"reason: {recovery.options.reason}"] if recovery.options and recovery.options.reason else []
    entry.text = " ".join(Sentence.EVIDENCE(evidence=clause) for clause in clauses)
    add_entry(incident, recovery.promotion_time or recovery.end_time, entry)
    incident.recovery_ids.append(recovery.recovery_id)
    del incident.recovery_ids[MAX_ENTRIES:-MAX_ENTRIES]


def add_loss(incident: Incident, history: Sequence[Recovery]) -> None:
    """State what its recoveries have lost. A later one may correct that, such as the rejoin of the former primary."""
    losses = []
    for recovery in history:
        if recovery.recovery_id in incident.recovery_ids:
            narrative = narrative_of(with_actual_loss(recovery, history))
            is_disproved = narrative.may_have_lost and has_lost_nothing(recovery, history)
            if is_disproved:
                losses.append((f"none found when {recovery.failed} returned", False))
            elif narrative.loss:
                losses.append((narrative.loss, narrative.may_have_lost))
    if losses:  # Otherwise the journal may have deleted them.
        incident.may_have_lost = any(is_lossy for _, is_lossy in losses)
        clauses = (clause for clause, is_lossy in losses if is_lossy == incident.may_have_lost)
        incident.loss = "; ".join(dict.fromkeys(clauses))[:_MAX_TEXT]


def with_sums(stored: Incident, now: datetime) -> Incident:
    """Return a copy with its durations and its summary, which grow while it is open and are therefore not stored."""
    lengths = defaultdict[Effect, timedelta](timedelta)
    for begin, end, effect in list_phases(stored, now):
        lengths[effect] += end - begin
    incident = Incident()
    incident.CopyFrom(stored)
    for duration, flag in list_durations(incident):
        counted = (length for effect, length in lengths.items() if state_of_effect(effect) & flag)
        duration.FromTimedelta(sum(counted, timedelta()))
    # The moments in which the servers settle after an outage are not worth a clause.
    notable = (effect for effect in _PHRASES if effect == stored.effect or lengths[effect] >= 5 * SAMPLE_DELAY)
    incident.summary = ", ".join(f"{_PHRASES[effect]} for {format_outage(lengths[effect])}" for effect in notable)
    return incident
