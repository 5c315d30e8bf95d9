"""The procedure of a manual topology change: runs the steps of its stored plan, lane by lane. Pure."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from services.recovery.core.change.outcome import has_succeeded, next_step, problems
from services.recovery.core.model.step import RecoveryState
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together

_LANES_AT_ONCE: Final = 5
"""Maximum number of servers changed in parallel: a bulk move must not look like an outage."""


def change_topology(run: Run) -> Procedure[None]:
    """Run every lane to its end. A lane that fails is rolled back; after a cancellation, every unfinished one is."""
    assert run.recovery.change is not None
    lanes = run.recovery.change.lanes
    while True:
        steps, cancelled_by = run.recovery.steps, run.recovery.cancelled_by
        due = [step for lane in lanes if (step := next_step(lane, steps, back=bool(cancelled_by)))]
        if not due:
            break
        with suppress(Abort):
            yield Together(due[:_LANES_AT_ONCE])

    succeeded = [has_succeeded(lane, steps) for lane in lanes]
    partly = RecoveryState.SUCCEEDED_WITH_LOSSES if any(succeeded) else RecoveryState.FAILED
    error = ". ".join((*([f"cancelled by {cancelled_by}"] if cancelled_by else []), *problems(lanes, steps)))
    run.end(RecoveryState.SUCCEEDED if all(succeeded) else partly, error)
