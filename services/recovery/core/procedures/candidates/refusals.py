"""Plans that do nothing, with the reason. Pure."""

from collections.abc import Sequence
from copy import replace

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import CandidateVerdict, Loss, LossState, Plan, PlanRefusal, PromotionCandidate
from services.recovery.core.procedures.candidates.choice import rank_candidates
from services.shared.topology.key import InstanceKey

type RefusedPlan = tuple[PlanRefusal, str]
_WITHOUT_PROMOTION = Loss(LossState.UNKNOWN, "", "no replica may be promoted")


def refuse_plan(
    situation: Situation, candidates: Sequence[PromotionCandidate], refusal: PlanRefusal, reason: str
) -> Plan:
    """Return a plan without steps that states a refusal. No candidate stays marked as chosen."""
    unchosen_candidates = [
        replace(candidate, verdict=CandidateVerdict.ELIGIBLE)
        if candidate.verdict is CandidateVerdict.CHOSEN
        else candidate
        for candidate in candidates
    ]
    return situation.plan(
        None,
        (),
        _WITHOUT_PROMOTION,
        candidates=rank_candidates(unchosen_candidates),
        refusal=refusal,
        refusal_reason=reason,
    )


def why_no_target(situation: Situation, target: InstanceKey) -> str:
    """Return why a requested server that is not a replica of the primary cannot be promoted."""
    if target == situation.failed:
        return f"{target} is already the primary; name one of its replicas"
    return f"{target} does not replicate from {situation.failed}"
