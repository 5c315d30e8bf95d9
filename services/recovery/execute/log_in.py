"""Connects a server to the target of a switchover. Runs in a thread, under the lease."""

from contextlib import suppress
from copy import replace

from services.recovery.core.model.operations import WaitForTransactions
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.log_in import is_visit
from services.recovery.execute.interpreter import interpret
from services.recovery.execute.work import AnyWork, StepFailed
from services.shared.topology.instance import Instance
from services.shared.topology.key import is_address


def log_in(work: AnyWork) -> StepResult:
    """Connect a server to the target. A replica that could not be stopped in time is skipped."""
    operations, before = work.command.step.operations, work.session.read_settings(work.read())
    if _would_stop_in_lookup(work, before):
        return StepResult(work.number, StepState.SKIPPED, "it cannot be stopped in time, because DNS hangs")
    try:
        interpret(work, work.command.step.get_operations(WaitForTransactions), before)
    except StepFailed:
        return StepResult(work.number, StepState.SKIPPED, "its applier lags, or waits for a lock")
    try:
        interpret(work, tuple(change for change in operations if not isinstance(change, WaitForTransactions)), before)
    except StepFailed as failed:
        if is_visit(work.command.step, work.command.recovery.failed):
            with suppress(StepFailed):  # Commits wait for this replica. The rollback repeats its return.
                interpret(work, work.command.step.undo, work.session.read_settings(work.read()))
        return replace(work.result_of(failed), remaining=(), reading=work.read())
    state, successor = work.read(), work.command.successor
    channel = state.channel_from(successor)
    at = f" at {channel.endpoint}" if channel is not None and channel.endpoint != successor else ""
    return work.done(f"has logged in to {successor}{at}", state)


def _would_stop_in_lookup(work: AnyWork, replica: Instance) -> bool:
    """Return whether a stop would wait for DNS: a semi-synchronous IO thread of MariaDB first looks its source up."""
    channel, adapter = replica.channel_from(work.command.recovery.failed), work.adapter
    if channel is None or not channel.is_receiving or is_address(channel.endpoint.host):
        return False
    return (
        work.session.dialect.mariadb
        and adapter.lookup_hangs(channel.endpoint)
        and bool(work.session.read_semi_sync(replica).semi_sync.replica_enabled)
        and adapter.is_unresolvable(channel.endpoint, work.guard.check_wait)
    )
