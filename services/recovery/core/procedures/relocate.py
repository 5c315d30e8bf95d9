"""Gives the replicas of a dead intermediate primary or group member another source, without a promotion. Pure."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from services.recovery.core.model.plan import CandidateVerdict, PromotionCandidate
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.plan.planning import decide
from services.recovery.core.procedures.run import Procedure, Run, Together, execute
from services.recovery.core.situation import Situation, unreadable
from services.shared.topology.key import InstanceKey

_ATTEMPTS: Final = {StepState.FAILED: 2, StepState.UNKNOWN: 4}
"""Re-points with this result after which a replica is lost. An unknown result may only mean a change of the leader."""


def relocate(run: Run) -> Procedure[None]:
    """Re-point the replicas; one that does not replicate from its new source is planned once more without it."""
    candidates = {candidate.instance: candidate for candidate in run.recovery.candidates}
    while (plan := decide(_situation(run))).steps:
        run.plan = plan
        candidates |= {candidate.instance: candidate for candidate in plan.candidates}
        successor = run.recovery.successor if _moved(run) else plan.chosen
        run.update(successor=successor, candidates=tuple(candidates.values()), loss=plan.loss)
        moves = [replace(step, number=0, source=step.source or plan.chosen) for step in plan.steps]
        run.record_choice(plan.chosen, "; ".join(f"{step.instance} replicates from {step.source}" for step in moves))
        yield Together(moves)

    moved, attempts = _moved(run), _newest_repoints(run)
    if not moved:
        errors = "; ".join(f"{key}: {step.error}" for key, step in sorted(attempts.items()) if step.error)
        run.decide(replace(plan, refusal_reason=errors or plan.refusal_reason))

    replicas = {*attempts, *(replica.key for replica in run.snapshot.direct_replicas(run.recovery.failed))}
    lost = sorted(replicas - moved.keys())
    for key in sorted(attempts.keys() - moved.keys()):
        reason = f"lost: could not be re-pointed: {attempts[key].error}"
        candidates[key] = PromotionCandidate(key, CandidateVerdict.REFUSED, reason=reason)
    run.update(candidates=tuple(candidates.values()), lost_replicas=tuple(lost))
    verified = yield from execute(Step(0, StepKind.VERIFY), followers=sorted(moved))
    run.end(RecoveryState.SUCCEEDED if verified.done and not lost else RecoveryState.SUCCEEDED_WITH_LOSSES)


def _newest_repoints(run: Run) -> dict[InstanceKey, Step]:
    return {step.instance: step for step in run.recovery.steps if step.kind is StepKind.REPOINT and step.instance}


def _moved(run: Run) -> dict[InstanceKey, InstanceKey]:
    """Return the source of each moved replica, including those that a former leader moved and did not record."""
    return {
        key: step.source
        for key, step in _newest_repoints(run).items()
        if step.source is not None
        if step.state is StepState.DONE or (step.state is StepState.UNKNOWN and step.source in run.server(key).sources)
    }


def _situation(run: Run) -> Situation:
    """Return the input of the next plan: with the completed moves, and without the servers at which moves failed."""
    failed, moved, changed = run.recovery.failed, _moved(run), []
    for key, source in moved.items():
        channels = (
            channel.from_source(source) if channel.source == failed else channel for channel in run.server(key).channels
        )
        changed.append(replace(run.server(key), channels=tuple(channels)))
    for key, step in _newest_repoints(run).items():
        attempt_count = sum(other.instance == key and other.state is step.state for other in run.recovery.steps)
        if step.state in _ATTEMPTS and attempt_count >= _ATTEMPTS[step.state]:
            changed.append(unreadable(run.server(key), f"could not be re-pointed: {step.error}"))
        elif step.state is StepState.FAILED and step.source is not None:
            changed.append(unreadable(run.server(step.source), f"{key} did not replicate from it: {step.error}"))
    return replace(run.situation(), snapshot=run.snapshot.with_instances(changed))
