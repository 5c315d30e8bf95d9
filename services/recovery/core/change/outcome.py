"""The next step of each lane of a change, and its effect, from the steps of its record. Pure.

A lane continues while its steps succeed. If one fails, the completed steps of the lane are undone in reverse order, if
there is something to undo; a step that was refused before any change counts as not started. A step without an answer is
repeated once if this is harmless. So every lane ends completed, undone, or with a list of remaining statements.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from services.recovery.core.model.step import Step, StepKind, StepState

_TRIES: Final = 2


def _attempts(steps: Sequence[Step], planned: Step, *kinds: StepKind) -> list[Step]:
    """Return the attempts at a planned step; one that a leadership transfer prevented does not count."""
    own = (step for step in steps if step.planned == planned.number and step.kind in kinds)
    return [step for step in own if step.state is not StepState.SKIPPED]


def last_attempt(steps: Sequence[Step], planned: Step) -> Step | None:
    """Return the last attempt at a planned step, or at its rollback; None = it was not started."""
    return next(reversed(_attempts(steps, planned, StepKind.CHANGE, StepKind.UNDO)), None)


def next_step(lane: Sequence[Step], steps: Sequence[Step], *, back: bool = False) -> Step | None:
    """Return the next step of a lane, without a number; None if the lane has ended.

    Args:
        back: Start no further step: undo the lane unless it has succeeded.
    """
    if has_succeeded(lane, steps):
        return None
    return (None if back else _next_change(lane, steps)) or _next_undo(lane, steps)


def _next_change(lane: Sequence[Step], steps: Sequence[Step]) -> Step | None:
    for planned in lane:
        tried = _attempts(steps, planned, StepKind.CHANGE)
        if not tried or (_is_due(tried) and planned.repeatable):
            return replace(planned, number=0, planned=planned.number)
        if tried[-1].state is not StepState.DONE:
            break
    return None


def _next_undo(lane: Sequence[Step], steps: Sequence[Step]) -> Step | None:
    for planned in reversed(lane):
        tried = _attempts(steps, planned, StepKind.CHANGE)
        has_effect = bool(tried) and not _changed_nothing(tried[-1])
        if has_effect and planned.undo and _is_due(_attempts(steps, planned, StepKind.UNDO)):
            return replace(
                planned,
                number=0,
                kind=StepKind.UNDO,
                operations=planned.undo,
                undo=(),
                source=None,
                planned=planned.number,
            )
    return None


def _is_due(tried: Sequence[Step]) -> bool:
    return not tried or (tried[-1].state is StepState.UNKNOWN and len(tried) < _TRIES)


def _changed_nothing(step: Step) -> bool:
    """Return whether a failed step certainly changed nothing: all its statements remain."""
    return step.state is StepState.FAILED and step.remaining_statements == step.statements


def has_succeeded(lane: Sequence[Step], steps: Sequence[Step]) -> bool:
    ends = (last_attempt(steps, planned) for planned in lane)
    return all(end is not None and (end.kind, end.state) == (StepKind.CHANGE, StepState.DONE) for end in ends)


def has_no_effect(planned: Sequence[Step], steps: Sequence[Step]) -> bool:
    """Return whether certainly no server is different than before these planned steps."""
    return all(end is None or _left_nothing(end) for end in (last_attempt(steps, step) for step in planned))


def _left_nothing(end: Step) -> bool:
    if end.kind is StepKind.UNDO:
        return end.state is StepState.DONE
    return _changed_nothing(end) or (end.state is StepState.DONE and not end.statements)


def problems(lanes: Sequence[Sequence[Step]], steps: Sequence[Step]) -> Iterator[str]:
    """Yield the error of each failed lane, in one sentence."""
    for lane in lanes:
        wrong = [step for planned in lane for step in _attempts(steps, planned, StepKind.CHANGE) if step.error]
        if wrong and not has_succeeded(lane, steps):
            clean = has_no_effect(lane, steps)
            left = "nothing was changed" if clean else "its steps list the statements that remain"
            yield f"{wrong[-1].instance}: {wrong[-1].error}; {left}"
