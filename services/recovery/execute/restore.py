"""Rolls a failover or a switchover back on one server. Runs in a thread, under the lease."""

from services.recovery.core.model.operations import ChangeSource, SetReadOnly, StartReplica
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.fence import pending_fences
from services.recovery.execute.work import AnyWork


def restore(work: AnyWork) -> StepResult:
    """Undo the changes of earlier steps, with the operations recorded in their intents."""
    outcome, operations = "as before the recovery", work.command.step.operations
    if work.session.dialect.mariadb and work.command.step.get_operations(ChangeSource):
        work.read()  # The start of its applier then keeps the fence of a former primary.
    for connection_id in pending_fences(work) if work.instance.stalled else ():
        work.session.kill(connection_id, work.guard)
    for index, operation in enumerate(operations):
        if isinstance(operation, SetReadOnly) and operation.read_only and work.read().read_only:
            continue  # A promotion may have failed for lack of the privilege that this needs.
        with work.attempt(*operations[index:]):
            if not isinstance(operation, StartReplica):
                work.send(operation)
            elif not work.send_or_leave(operation, work.limits.stopping):
                outcome = f"{work.sql(operation)[0]} was sent, and takes effect when its IO thread has stopped"
    return work.done(outcome)
