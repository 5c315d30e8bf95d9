"""Cuts unacknowledged transactions from the log of a crashed former primary, before it starts. Pure.

The server then rejoins like any other former primary. `safety/rewind.py` has the conditions.
"""

from copy import replace

from services.recovery.core.model.cluster.drift import get_rewound_gtids, needs_row_check
from services.recovery.core.model.plan import ExtraTransactions, LossState
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind
from services.recovery.core.model.steps.rewind import CheckRowsCommand, KillCommand, RowsResult
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute, record_log_readers
from services.recovery.core.safety.rewind import build_tail_search, why_no_rewind
from services.recovery.core.safety.unacknowledged import UNSEEN_END
from services.shared.topology.role import Role


def rewind_server(run: Run) -> Procedure[None]:
    if not run.recovery.rewound:
        raise Abort(f"{run.recovery.failed} is rewound only at its start, when its agent asks for that")
    record_log_readers(run)
    if not run.is_done(StepKind.REWIND):
        result = yield from execute(Step(0, StepKind.REWIND, run.recovery.failed))
        if not result.done:
            raise Abort(f"{result.error}; the server is compared with the primary after its start")
    run.end(RecoveryState.SUCCEEDED)


def kill_for_rewind(run: Run) -> Procedure[bool]:
    """Kill a former primary if a rewind could remove its waiting commits. Return whether its process has ended."""
    cluster = replace(run.situation().cluster, changed_times={})  # The rewind itself waits for current readings.
    member = cluster.member_at(run.recovery.failed)
    if member is None or run.recovery.last_step(StepKind.FENCE) is not None:
        return False
    if not (cluster.policy_of(run.recovery.failed).rewind and cluster.means.asks_for_rewinds(run.recovery.failed)):
        return False
    # `build_tail_search` returns a string if it refuses.
    if why_no_rewind(member, run.policy, run.now) or isinstance(build_tail_search(member, cluster), str):
        return False
    assert member.record.acknowledged is not None
    count = member.record.acknowledged.unacknowledged_count
    kill = KillCommand(Step(0, StepKind.KILL, member.key), process=member.record.process, unacknowledged_count=count)
    return run.is_done(StepKind.KILL) or (yield from execute(kill)).done


def check_rewound_rows(run: Run) -> Procedure[None]:
    """Count the rewound transactions as errant unless the server's rows prove that they were rolled back.

    This matters only if the comparison of GTIDs has found no errant transactions.

    Raises:
        Abort: The server or its agent did not respond, so the check must be repeated.
    """
    record, loss = run.cluster.record_at(run.recovery.failed), run.recovery.loss
    if record is None or loss is None or loss.gtid_set or not needs_row_check(record, run.subject):
        return
    step = Step(0, StepKind.CHECK_ROWS, run.recovery.failed)
    result = yield from execute(
        CheckRowsCommand(step, rewind_id=record.rewind_id, has_failed=record.role is Role.DIVERGED)
    )
    if result.done:
        return
    if not isinstance(result, RowsResult) and run.recovery.kind is not RecoveryKind.REBUILD:  # A copy needs no agent.
        raise Abort(f"its rows were not checked after its rewind: {result.error}")
    reason = f"a rewind has cut them from its binary log, but it may have their rows: {result.error}"
    rewound_gtids, is_committed = get_rewound_gtids(record), isinstance(result, RowsResult) and result.committed
    # A changed row means that the commit completed, so a client may have seen it. An earlier check may have found that.
    if is_committed or (record.errant is not None and record.errant.possibly_acknowledged == rewound_gtids):
        extra = ExtraTransactions(possibly_acknowledged=rewound_gtids, reason=reason)
    elif not loss.acknowledged.was_seen_to_end:
        extra = ExtraTransactions(possibly_acknowledged=rewound_gtids, reason=f"{reason}; {UNSEEN_END}")
    else:
        extra = ExtraTransactions(never_acknowledged=rewound_gtids, reason=reason)
    proof = "the current primary lacks these transactions of the former one"
    run.update(loss=replace(loss, state=LossState.BOUNDED, gtid_set=rewound_gtids, proof=proof), extra=extra)
