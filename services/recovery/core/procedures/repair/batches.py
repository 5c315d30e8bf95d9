"""Lets a restarted replica apply a backlog in batches if its disk has little free space. Pure.

The policy needs several seconds to react to a filling disk. A replica that catches up can write hundreds of MiB in that
time, so with little free space the applier must stop by itself:

1. db3 has 600 MiB free. Its backlog is 30 binary logs of 100 MiB.
2. primacy purges the old logs of db3, and runs `START REPLICA UNTIL` the end of the second file.
3. primacy purges the logs that db3 has just written, and starts the next batch.
4. When the rest of the backlog fits, a plain `START REPLICA` follows.

The pauses delay no commit that could complete without them: a replica acknowledges only after it has received its whole
backlog, and with a full disk it never would.
"""

from bisect import bisect_right
from collections.abc import Sequence
from copy import replace
from datetime import timedelta
from itertools import accumulate
from typing import Final

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.operations import (
    Operations,
    PurgeBinaryLogs,
    SetSemiSync,
    StartReplica,
    StartReplicaUntilGtids,
    StopReplica,
    WaitForBatch,
)
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.model.steps.preflight import BacklogCommand, DiskResult
from services.recovery.core.procedures.changes.context import ChangeContext, ServerDetails
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.changes.purge_policy import sum_sizes
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute, execute_or_abort
from services.shared.runtime.config.values import size_text
from services.shared.topology.gtid import GtidSet

_SPACE_FACTOR: Final = 3
"""A replica writes each transaction to its relay log, to its binary log, and to its tables."""
_AMPLE_BYTES: Final = 4 << 30
"""No replica fills this much before the policy reacts."""
_BATCH_TIMEOUT: Final = timedelta(seconds=15)
"""An applier that needs longer for a batch is slow enough for the policy, so no further batch follows."""
_MAX_BATCHES: Final = 20
"""The cluster runs no other routine work meanwhile, and the source may write faster than the batches proceed."""
_NO_ACKNOWLEDGEMENTS: Final = SetSemiSync(replica=False)
"""MariaDB 10.11 does not send the last events before `UNTIL` to a semi-sync replica, so its batch would not end."""


def count_batch_files(backlog: Sequence[LogFile], free_bytes: int) -> int:
    """Return how many files of a backlog the next batch has; 0 = the replica may run without a limit."""
    if free_bytes >= _AMPLE_BYTES or _SPACE_FACTOR * sum_sizes(backlog) <= free_bytes:
        return 0
    fitting = bisect_right(list(accumulate(log.size_bytes for log in backlog)), free_bytes // _SPACE_FACTOR)
    # The last file is never in a batch, because only the next file tells at which GTID set a file ends.
    return min(max(fitting, 1), len(backlog) - 1)


def count_batches(recovery: Recovery) -> int:
    return sum(bool(step.get_operations(StartReplicaUntilGtids)) for step in recovery.steps)


def start_in_batches(run: Run) -> Procedure[None]:
    """Start the replication of a replica whose only channel is stopped, with as many batches first as it needs."""
    try:
        if count_batches(run.recovery):  # A batch of a former leader may still be running.
            yield from execute_or_abort(change_step(run.subject, "stop replication", StopReplica(), reversible=False))
        while count_batches(run.recovery) < _MAX_BATCHES and (yield from _apply_batch(run)):
            pass
        start = (*_restore_semi_sync(run), StartReplica())
        yield from execute_or_abort(change_step(run.subject, "start replication", *start, reversible=False))
    except Abort:
        undo = _restore_semi_sync(run)
        if run.recovery.cancelled_by and count_batches(run.recovery):
            # The stop after a batch would look like an operator's, so primacy would never start the replica again.
            undo = (StopReplica(), *undo, StartReplica())
        if undo:
            step = change_step(run.subject, "end the batches", *undo, reversible=False)
            yield from execute(replace(step, kind=StepKind.UNDO))
        raise


def _restore_semi_sync(run: Run) -> Operations:
    """Return the operation that makes the replica acknowledge again, if a batch has switched that off."""
    is_off = any(_NO_ACKNOWLEDGEMENTS in step.operations for step in run.recovery.steps)
    return (SetSemiSync(replica=True),) if is_off else ()


def _apply_batch(run: Run) -> Procedure[bool]:
    """Make room, and apply the next batch if one is needed; return whether it was applied completely."""
    source = next(iter(run.subject.sources), None)
    if source is None:
        raise Abort(f"{run.subject.key} is no longer a replica")
    measured = yield from execute(BacklogCommand(Step(0, StepKind.PREFLIGHT, run.subject.key, source=source)))
    if not isinstance(measured, DiskResult) or not count_batch_files(measured.backlog, measured.disk.free_bytes):
        return False
    freed_bytes = yield from _purge(run, measured)
    count = count_batch_files(measured.backlog, measured.disk.free_bytes + freed_bytes)
    end = measured.backlog[count].earlier_gtids
    if not count or end is None or not (gtids := run.subject.gtids_in(end)).is_known:
        return False
    yield from execute_or_abort(_batch_step(run, measured.backlog[:count], gtids))
    yield from execute_or_abort(Step(0, StepKind.PREFLIGHT, run.subject.key))
    return run.subject.executed_gtids.has_reached(gtids)


def _purge(run: Run, measured: DiskResult) -> Procedure[int]:
    """Purge the replica's own logs as the policy allows, and return how many bytes are certainly free now."""
    request = ChangeRequest(
        ChangeKind.PURGE_BINARY_LOGS,
        run.subject.key,
        retention=measured.policy,
        log_disk=replace(measured.disk, backlog_bytes=_SPACE_FACTOR * sum_sizes(measured.backlog)),
        reason=measured.outcome,
    )
    plan = plan_change(ChangeContext(run.situation().cluster, request, ServerDetails(binary_logs=measured.logs)))
    if plan.refusal is not None:
        return 0
    step = run.include_purge(plan)
    result = yield from execute(step)
    count = [log.name for log in measured.logs].index(step.get_operations(PurgeBinaryLogs)[-1].oldest_kept)
    is_complete = result.done and result.outcome == step.purpose  # The server may have kept some of the files.
    return sum_sizes(measured.logs[:count]) if is_complete else 0


def _batch_step(run: Run, batch: Sequence[LogFile], end: GtidSet) -> Step:
    purpose = f"apply its backlog up to the end of {batch[-1].name} ({size_text(sum_sizes(batch))})"
    start, wait = StartReplicaUntilGtids(gtid_set=str(end)), WaitForBatch(str(end), timeout=_BATCH_TIMEOUT)
    must_switch = run.subject.traits.stalls_before_until and run.subject.semi_sync.replica_enabled
    switch = [_NO_ACKNOWLEDGEMENTS] if must_switch else []
    return change_step(run.subject, purpose, *switch, start, wait, StopReplica(), reversible=False)
