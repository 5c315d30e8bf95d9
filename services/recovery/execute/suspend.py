"""Ends the writes of a primary whose commits wait for a replica. Runs in a thread, under the lease."""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import (
    SetReadOnly,
)
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.fence import force_read_only
from services.recovery.execute.waiting import ProgressDeadline, pauses
from services.recovery.execute.work import AnyWork, describe
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.extra_transactions import Same, compare
from services.shared.runtime.clock import monotonic_s

_GRACE: Final = timedelta(milliseconds=100)
"""How long running statements may take to end by themselves."""
_MAX_STANDSTILL_S: Final = 5.0


def suspend(work: AnyWork) -> StepResult:
    """Make a primary read-only; if the step has a source, wait until it has imported all that this member has."""
    if (member := work.command.step.source) is None:
        if not work.session.read_semi_sync(work.instance).semi_sync.lacks_replicas:
            return StepResult(work.number, StepState.SKIPPED, "a replica acknowledges its commits by now")
        _end_writes(work)
        return work.done("read-only; its waiting commits have ended without a result for their clients", work.read())
    try:
        ahead = work.read_other(member)
    except MysqlError as error:
        return work.failed(f"{member} could not be read: {describe(error)}")
    _end_writes(work)
    deadline, waits = ProgressDeadline(_MAX_STANDSTILL_S, monotonic_s(), resets_on_progress=True), pauses()
    while not isinstance(compare(ahead, state := work.read()), Same):
        deadline.note(state.executed_gtid_set, monotonic_s())
        if not deadline.left_s(monotonic_s()):
            return work.failed(f"it has imported less than {member}, and {deadline.over}", reading=state)
        work.guard.check_wait()
        next(waits)
    return work.done(f"it has imported as much as {member}", reading=state)


def _end_writes(work: AnyWork) -> None:
    """`read_only` waits for the commits. `force_read_only` ends their wait only when no client can receive a result."""
    for operation in work.command.step.operations:
        with work.attempt(operation):  # Without the later ones: sent by hand, those would end the wait too early.
            if isinstance(operation, SetReadOnly):
                force_read_only(work, _GRACE)
            else:
                work.send(operation)
