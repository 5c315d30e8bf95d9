"""Plans that do nothing, with the reason. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core.candidates.choice import ranked
from services.recovery.core.model.plan import (
    CandidateVerdict,
    Loss,
    LossState,
    Plan,
    PlanRefusal,
    PromotionCandidate,
)
from services.recovery.core.situation import Situation

Obstacle = tuple[PlanRefusal, str]
_WITHOUT_PROMOTION = Loss(LossState.UNKNOWN, "", "no replica may be promoted")


def refused(situation: Situation, candidates: Sequence[PromotionCandidate], refusal: PlanRefusal, reason: str) -> Plan:
    none_chosen = [
        replace(candidate, verdict=CandidateVerdict.ELIGIBLE)
        if candidate.verdict is CandidateVerdict.CHOSEN
        else candidate
        for candidate in candidates
    ]
    return situation.plan(
        None, (), _WITHOUT_PROMOTION, candidates=ranked(none_chosen), refusal=refusal, refusal_reason=reason
    )
