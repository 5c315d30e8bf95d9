"""Completes the health of a cluster for a lost quorum: a withdrawn route, and forced writes. Pure."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1 import health_pb2 as pb

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.repair.forced_writes import plan_forced_writes, why_not_forced
from services.recovery.health.sentences import Sentence
from services.recovery.health.story import ClusterFacts
from services.recovery.health.verdict import add_transition_time, build_problem
from services.shared.advice.advice import Advice
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


def add_withdrawn_route(
    condition: Condition, primary: InstanceKey, restore: Advice, earlier: Sequence[Condition], now: datetime
) -> Condition:
    """Return `Writable` as false, because routers get no primary from this node; any other condition as it is."""
    is_failing = condition.status == Condition.STATUS_FALSE and condition.severity == SEVERITY_CRITICAL
    if condition.type != Condition.TYPE_WRITABLE or (is_failing and not condition.accepted):
        return condition
    evidence = f"this node has withdrawn the route to {primary}, because it has no leader to confirm the primary"
    problem = build_problem(Condition.TYPE_WRITABLE, "route-withdrawn", evidence, restore, primary, critical=True)
    return add_transition_time(problem, earlier, now)


def advise_forcing(
    story: pb.Story, situation: Situation, running: Recovery | None, name: str, *, is_routed: bool
) -> None:
    """Put the command that forces writes before the other advice, if writes have stopped and it would help."""
    if story.writes == pb.Story.WRITES_WORK or why_not_forced(situation, running):
        return
    if is_routed and not plan_forced_writes(situation):
        return
    forcing = Advice.of(advised.force_writes(name), when="the hosts of the other nodes are off")
    advice = forcing | advice_from_proto(story.advice)
    story.action = advice.recommended.text
    story.advice.CopyFrom(advice_to_proto(advice))


def describe_forced_rivals(facts: ClusterFacts) -> Iterator[str]:
    """Yield a sentence for each `rival` whose writes were forced. Only such an order is a requested degradation."""
    promotion = facts.promotion
    later = facts.history[facts.history.index(promotion) :] if promotion is not None else ()
    for recovery in later:
        is_order = recovery.kind is RecoveryKind.DEGRADE and recovery.started_by != AUTOMATIC
        if is_order and facts.cluster.role_of(recovery.failed) is Role.RIVAL:
            yield Sentence.FORCED_SPLIT_BRAIN(owner=recovery.started_by, server=facts.format_name(recovery.failed))
