"""Reports a cluster that lacks the default durability or its flushes, with the cause and its remedy. Pure."""

from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.operations import InstallSemiSync
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, StepState
from services.recovery.core.procedures.durability.default import (
    DISTANT_REPLICAS,
    SLOW_DISK,
    Obstacle,
    find_obstacle,
    needs_no_protection,
)
from services.recovery.health.readiness import PRIVILEGES_MISSING
from services.recovery.health.verdict import add_transition_time, build_problem, combine_problems, list_causes
from services.shared.advice.advice import Advice, Cost, WaitUntil, by_hand
from services.shared.advice.convert import advice_from_proto
from services.shared.group_version import GroupVersion
from services.shared.registry.items import Scope
from services.shared.registry.policy import Durability, Mode
from services.shared.topology.instance import responding

NOT_PROTECTED: Final = "not-protected"
NOT_FLUSHED: Final = "not-flushed"
_UNDER_WAY: Final = Obstacle("primacy has not enabled semi-sync yet", Advice.of(WaitUntil("primacy has tried it")))


def add_missing_protection(
    durable: Condition,
    situation: Situation,
    history: Sequence[Recovery],
    refusals: Sequence[Condition],
    earlier: Sequence[Condition],
) -> Condition:
    """Return `Durable` with the fact that the cluster awaits the default durability, which analysis cannot see.

    Args:
        history: The recoveries of the cluster, oldest first.
        refusals: The problems that would stop a failover.
        earlier: The conditions of the previous assessment.
    """
    policy = situation.policy
    if durable.type != Condition.TYPE_DURABLE or not policy.has_default_durability:
        return durable
    if needs_no_protection(situation):
        # A cluster whose last replica was forgotten stays degraded on the record, until it gets another one.
        is_degraded = situation.cluster.is_degraded and situation.primary.group is None
        return combine_problems(durable.type, (), "a single server has no replica") if is_degraded else durable
    if not policy.awaits_default:
        return durable
    obstacle = find_obstacle(situation) or _find_missing_grant(refusals) or _find_failed_trial(history)
    obstacle = obstacle or _find_passive_mode(refusals) or _UNDER_WAY
    name = situation.snapshot.scope_argument(situation.cluster_id)
    asynchronous = advised.set_policy(Scope(situation.cluster_id), name, durability=Durability.ASYNC).that(
        "allows failovers without a proof", gives_up="the last writes at each failover", cost=Cost.DATA
    )
    evidence = f"writes are not protected yet, because {obstacle.cause}"
    problem = build_problem(durable.type, NOT_PROTECTED, evidence, obstacle.remedy | Advice.of(asynchronous))
    if policy.mode is not Mode.ACT:
        problem.accepted = f"the mode is `{policy.mode.value}`"
    condition = combine_problems(durable.type, [problem, *list_causes([durable])], "")
    return add_transition_time(condition, earlier, situation.now)


def add_protection_advice(ready: Condition, conditions: Iterable[Condition]) -> Condition:
    """Return `FailoverReady` with the remedy for a missing protection, in place of the wait for that protection."""
    unprotected = next((cause for cause in list_causes(conditions) if cause.reason == NOT_PROTECTED), None)
    if unprotected is None:
        return ready
    ready = deepcopy(ready)
    for cause in list_causes([ready]):
        steps = advice_from_proto(cause.advice).steps
        if cause.reason == "failover-refused" and all(isinstance(step, WaitUntil) for step in steps):
            cause.advice.CopyFrom(unprotected.advice)
    return ready


def add_missing_flushes(durable: Condition, situation: Situation, earlier: Sequence[Condition]) -> Condition:
    """Return `Durable` with the fact that a server under strict durability does not flush each commit."""
    cluster = situation.cluster
    if durable.type != Condition.TYPE_DURABLE or not cluster.policy.is_strict or needs_no_protection(situation):
        return durable
    servers = (server for server in responding(situation.servers) if not server.downtime)
    unflushed = [server.key for server in servers if server.skips_flushes and not cluster.saved_flushing(server.key)]
    if not unflushed:
        return durable
    if cluster.group_version < GroupVersion.V0_5:
        advice = Advice.of(WaitUntil("the upgrade of the nodes is finished"))
    else:
        advice = by_hand(f"if this persists, see `primacy history`, and run `primacy preflight {unflushed[0]}`")
    evidence = f"a power cut may lose writes, because {unflushed[0]} does not flush each commit"
    problem = build_problem(durable.type, NOT_FLUSHED, evidence, advice, unflushed[0])
    condition = combine_problems(durable.type, [*list_causes([durable]), problem], "")
    return add_transition_time(condition, earlier, situation.now)


def _find_missing_grant(refusals: Iterable[Condition]) -> Obstacle | None:
    missing = (refusal for refusal in refusals if refusal.reason == PRIVILEGES_MISSING)
    return next((Obstacle(refusal.evidence, advice_from_proto(refusal.advice)) for refusal in missing), None)


def _find_passive_mode(refusals: Iterable[Condition]) -> Obstacle | None:
    """Return the mode in which primacy does not set semi-sync up, so that waiting is useless."""
    closed = (refusal for refusal in refusals if refusal.reason == BlockerKind.POLICY.value)
    return next((Obstacle(_UNDER_WAY.cause, advice_from_proto(refusal.advice)) for refusal in closed), None)


def _find_failed_trial(history: Sequence[Recovery]) -> Obstacle | None:
    ended = (
        recovery for recovery in reversed(history) if recovery.kind is RecoveryKind.RECONCILE and recovery.end_time
    )
    steps = next((recovery.steps for recovery in ended), ())
    step = next((step for step in steps if step.state is StepState.FAILED), None)
    if step is None:
        return None
    if step.outcome == SLOW_DISK:
        remedy = by_hand(
            f"give {step.instance} a faster disk, or accept the delay with"
            " `primacy policy set CLUSTER --durability strict --degrade-after 5s --reason WHY`"
        )
        return Obstacle(step.error, remedy)
    if step.outcome == DISTANT_REPLICAS:
        return Obstacle(step.error, by_hand(f"add a replica in the site of {step.instance}"))
    if step.get_operations(InstallSemiSync):
        cause = f"the semi-sync plugins could not be installed on {step.instance}"
        return Obstacle(cause, by_hand(f"add the plugins' files to the plugin_dir of {step.instance}"))
    return Obstacle(
        f"the durability could not be set up on {step.instance} ({step.error})", by_hand("remove that cause")
    )
