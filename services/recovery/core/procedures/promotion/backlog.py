"""Applies a long backlog without a flush at each commit, while no server is writable. Pure.

    apply for a moment -> record the settings, and relax them -> apply the rest -> restore them, and flush both logs

A server is relaxed while it does not flush at each commit. Only one server is relaxed at a time, so the copies on the
other replicas stay durable. The intent of the step stores the original settings in the cluster record. If this
procedure cannot restore them, the next leader or a reconciliation does. A server that restarts while it is relaxed has
drift.
"""

from collections.abc import Sequence
from copy import replace

from services.recovery.core.model.step import Step, StepState
from services.recovery.core.model.steps.applier import ApplierCommand, SlowApplierResult
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.configure import relax_flushing_step, restore_flushing_step
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, match_process


def apply_backlog(run: Run, command: ApplierCommand, then: Sequence[Step] = ()) -> Procedure[StepResult]:
    """Wait for an applier, like `execute`. The result is DONE only if the server is not left relaxed."""
    key = command.step.instance
    assert key is not None
    try:
        if run.cluster.saved_flushing(key) is None:
            result = yield from execute(replace(command, reports_slowness=_may_relax_flushing(run, key)), then)
            if not isinstance(result, SlowApplierResult):
                return result
            run.save_flushing(key, result.flushing)
            yield from execute(relax_flushing_step(run.server(key), result.flushing))  # A refusal only costs time.
        result = yield from execute(command)
    except Abort:
        yield from _restore_flushing(run, key)
        raise
    problem = yield from _restore_flushing(run, key)
    return replace(result, state=StepState.FAILED, error=problem) if problem and result.done else result


def _may_relax_flushing(run: Run, key: InstanceKey) -> bool:
    """Return whether a server may be relaxed.

    A writable server or a source may not: a crash could lose transactions that its clients or replicas have seen.
    """
    is_recordable = run.cluster.record_at(key) is not None
    is_source = any(replica.key != run.recovery.failed for replica in run.snapshot.direct_replicas(key))
    return is_recordable and run.server(key).read_only is True and not (is_source or key in run.recovery.maybe_promoted)


def _restore_flushing(run: Run, key: InstanceKey) -> Procedure[str]:
    """Restore the settings of a relaxed server. Return why its data may not be durable, or "" if it is durable."""
    if (saved_flushing := run.cluster.saved_flushing(key)) is None:
        return ""
    if not run.server(key).responds:  # An attempt would prolong the outage by a timeout.
        return "it does not respond"
    restored = yield from execute(restore_flushing_step(run.server(key), saved_flushing))
    if not restored.done:
        return f"its logs were not flushed: {restored.error}"
    has_restarted = match_process(run.server(key), saved_flushing.process) is ProcessMatch.OTHER
    return "it has restarted before its logs were flushed" if has_restarted else ""
