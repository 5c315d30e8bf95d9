"""Cuts unacknowledged transactions from the log of a crashed former primary, before it starts. Pure.

The server then rejoins like any other. `safety/rewind.py` has the conditions.
"""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core.model.plan import ExtraTransactions, LossState
from services.recovery.core.model.step import RecoveryState, Step, StepKind
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.rewind import needs_row_check, why_no_rewind
from services.recovery.core.steps.rewind import CheckRowsCommand, RowsResult
from services.shared.topology.role import Role


def rewind(run: Run) -> Procedure[None]:
    if not run.recovery.rewound:
        raise Abort(f"{run.recovery.failed} is rewound only at its start, when its agent asks for that")
    if not run.is_done(StepKind.REWIND):
        result = yield from execute(Step(0, StepKind.REWIND, run.recovery.failed))
        if not result.done:
            raise Abort(f"{result.error}; the server is compared with the primary after its start")
    run.end(RecoveryState.SUCCEEDED)


def kill_for_rewind(run: Run) -> Procedure[bool]:
    """Kill a former primary whose waiting commits a rewind could remove; return whether its process has ended."""
    member = run.situation().cluster.member_at(run.recovery.failed)
    if not run.asks_for_rewinds or member is None or run.recovery.last_step(StepKind.FENCE) is not None:
        return False
    if run.old_primary.read_only or why_no_rewind(member, run.policy, run.now):
        return False
    return run.is_done(StepKind.KILL) or (yield from execute(Step(0, StepKind.KILL, member.key))).done


def check_rows(run: Run) -> Procedure[None]:
    """After a comparison that has found no errant transactions, count those of a rewind unless their rows are gone.

    Raises:
        Abort: The server did not respond, so the check must be repeated.
    """
    record, loss = run.cluster.record_at(run.recovery.failed), run.recovery.loss
    if record is None or loss is None or loss.gtid_set or not needs_row_check(record, run.old_primary):
        return
    step = Step(0, StepKind.CHECK_ROWS, run.recovery.failed)
    result = yield from execute(
        CheckRowsCommand(step, rewind_id=record.rewind_id, has_failed=record.role is Role.DIVERGED)
    )
    if result.done:
        return
    if not isinstance(result, RowsResult):
        raise Abort(f"its rows were not checked after its rewind: {result.error}")
    reason = f"a rewind has cut them from its binary log, but it may have their rows: {result.error}"
    if result.committed or (record.errant is not None and record.errant.possibly_acknowledged == record.rewound):
        extra = ExtraTransactions(possibly_acknowledged=record.rewound, reason=reason)
    else:
        extra = ExtraTransactions(never_acknowledged=record.rewound, reason=reason)
    proof = "the current primary lacks these transactions of the former one"
    run.update(loss=replace(loss, state=LossState.BOUNDED, gtid_set=record.rewound, proof=proof), extra=extra)
