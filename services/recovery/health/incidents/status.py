"""What an incident takes from the status at one moment: the effect, the problems and the words. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from primacy.advice.v1.advice_pb2 import Advice
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1.incident_pb2 import Incident

from services.recovery.health.sentences import Sentence
from services.recovery.health.verdict import (
    find_worst_condition,
    get_verdict,
    is_explained_by,
    list_causes,
    prevents_failover,
)
from services.shared.topology.instance import Instance

type Effect = Incident.Effect.ValueType

_EFFECTS_ON_WRITES: Final = {
    pb.Story.WRITES_FAIL: Incident.EFFECT_WRITES_STOP,
    pb.Story.WRITES_CLOSED: Incident.EFFECT_WRITES_STOP,
    pb.Story.WRITES_MISROUTED: Incident.EFFECT_WRITES_STOP,
    pb.Story.WRITES_UNSAFE: Incident.EFFECT_WRITES_UNSAFE,
    pb.Story.WRITES_UNKNOWN: Incident.EFFECT_WRITES_UNKNOWN,
    pb.Story.WRITES_UNSPECIFIED: Incident.EFFECT_WRITES_UNKNOWN,
}


class Problem(NamedTuple):
    """A cause of a condition that no operator has accepted. A further cause has at most the verdict of the first."""

    verdict: pb.Verdict.ValueType
    cause: Condition

    @property
    def is_about_writes(self) -> bool:
        return self.cause.type == Condition.TYPE_WRITABLE

    @property
    def is_routine(self) -> bool:
        """Whether it is of a kind that ends by itself, such as the first checks of a new cluster."""
        if self.verdict == pb.VERDICT_CRITICAL:
            return False
        is_unread = self.cause.status == Condition.STATUS_UNKNOWN and not self.is_about_writes
        return is_unread or advises_waiting(self.cause.advice)


@dataclass(frozen=True, slots=True)
class Status:
    """The status of a cluster, or of the group.

    Attributes:
        problems: By the keys of `Incident.problems`. A cluster lacks those that a problem of the group explains.
        lacks_evidence: A condition is unknown for a reason that no incident of its own covers, so others may be hidden.
    """

    cluster_id: str
    name: str
    effect: Effect
    story: pb.Story
    problems: Mapping[str, Problem]
    lacks_evidence: bool = False


def classify_effect(health: pb.ClusterHealth, members: Iterable[Instance]) -> Effect:
    """Return the worst effect on applications. Accepted and pending problems count, and unknown protection is none."""
    if health.story.writes in _EFFECTS_ON_WRITES:
        return _EFFECTS_ON_WRITES[health.story.writes]
    others = (server for server in members if server.responds and str(server.key) != health.primary)
    if health.HasField("degrade_time") or not any(server.is_receiving or server.is_group_member for server in others):
        return Incident.EFFECT_ONE_COPY
    if any(prevents_failover(condition, health.rehearsal) for condition in health.conditions):
        return Incident.EFFECT_NO_FAILOVER
    if any(cause.type == Condition.TYPE_DURABLE for cause in list_causes(health.conditions)):
        return Incident.EFFECT_NOT_DURABLE
    return Incident.EFFECT_UNSPECIFIED


def read_cluster_status(health: pb.ClusterHealth, members: Iterable[Instance], fleet: pb.FleetHealth) -> Status:
    of_group = list_causes(fleet.conditions)
    problems, lacks_evidence = {}, False
    for key, problem in _list_problems(health.conditions):
        is_explained = is_explained_by(problem.cause, of_group)
        if not is_explained:
            problems[key] = problem
        if problem.cause.status == Condition.STATUS_UNKNOWN:
            lacks_evidence |= is_explained or problem.verdict == pb.VERDICT_PENDING
    effect = classify_effect(health, members)
    return Status(health.cluster_id, health.name, effect, health.story, problems, lacks_evidence)


def read_group_status(fleet: pb.FleetHealth) -> Status:
    problems = dict(_list_problems(fleet.conditions))
    story = pb.Story(now="the nodes work.")
    if problems:
        story = quote_problem(find_worst_condition(fleet.conditions))
    is_off = any(prevents_failover(condition, pb.Rehearsal()) for condition in fleet.conditions)
    return Status("", "", Incident.EFFECT_NO_FAILOVER if is_off else Incident.EFFECT_UNSPECIFIED, story, problems)


def quote_problem(cause: Condition) -> pb.Story:
    """Return the words of the status about one problem."""
    action = cause.advice.options[0].text if cause.advice.options else ""
    return pb.Story(why=[Sentence.EVIDENCE(evidence=cause.evidence)], action=action, advice=cause.advice)


def advises_waiting(advice: Advice) -> bool:
    return bool(advice.options) and all(step.HasField("wait_until") for step in advice.options[0].steps)


def _list_problems(conditions: Sequence[Condition]) -> Iterator[tuple[str, Problem]]:
    """Yield the problems with their keys. Of those with the same key, the worst is last."""
    problems = [
        Problem(min(get_verdict(cause), get_verdict(condition)), cause)
        for condition in conditions
        for cause in list_causes([condition])
    ]
    for problem in sorted(problems, key=lambda problem: problem.verdict):
        if problem.verdict != pb.VERDICT_HEALTHY:
            yield f"{problem.cause.reason} {problem.cause.instance}", problem
