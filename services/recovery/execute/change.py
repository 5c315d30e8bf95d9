"""Runs a step of a requested topology change, or its rollback. Runs in a thread, under the lease."""

from copy import replace

from services.recovery.core.model.operations import (
    ExpectSource,
    InjectEmpty,
    PurgeBinaryLogs,
    SetChannelTimers,
    SetSemiSync,
    Wait,
    WaitForBatch,
    WaitForClients,
)
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.client_drain import drain_readers
from services.recovery.execute.configure import configure
from services.recovery.execute.interpreter import interpret
from services.recovery.execute.purge import purge
from services.recovery.execute.work import AnyWork, StepFailed, describe
from services.shared.mysql.errors import ConnectionLost, ServerTimeout


def change(work: AnyWork) -> StepResult:
    """Run the operations of a step, or of its rollback, in order."""
    step, before = work.command.step, work.session.read_settings(work.read())
    restarts_wait = all(SetSemiSync(source=is_on) in step.operations for is_on in (False, True))
    commits_may_wait = before.writable and not before.sources and bool(step.get_operations(InjectEmpty))
    if restarts_wait or commits_may_wait or step.get_operations(SetChannelTimers):
        return configure(work)  # It guards the lock, released commits and the relay log.
    if step.get_operations(PurgeBinaryLogs):
        return purge(work)
    for wait in step.get_operations(WaitForClients):
        return work.done(drain_readers(work, wait.timeout))
    for expected in step.get_operations(ExpectSource):
        channel = before.channel_named(expected.channel)
        if channel is None or channel.source not in (expected.source, step.source):
            now = "no server" if channel is None else channel.source
            problem = (
                f"it now replicates from {now}, not from {expected.source} as when this was planned; plan it again"
            )
            return work.failed(problem, step.operations)
        if channel.source != expected.source and channel.replicating:
            return work.done(f"it already replicated from {step.source}")
    try:
        interpret(work, step.operations, before)
    except StepFailed:
        work.session.close()  # It may be inside a transaction, and a rollback would use it too.
        raise
    except (ServerTimeout, ConnectionLost) as lost:
        if step.repeatable or lost.endpoint != str(work.session.key):
            raise
        return replace(work.failed(f"no answer: {describe(lost)}", step.operations), state=StepState.UNKNOWN)
    if (waits := step.get_operations(Wait)) and not isinstance(waits[-1], WaitForBatch):
        return work.done(waits[-1].goal)
    return work.done("nothing was changed" if step.kind is StepKind.UNDO else step.purpose)
