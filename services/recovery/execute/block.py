"""Waits for the long writes of a healthy primary, and blocks all others. Runs in a thread, under the lease.

`client_drain.py` ends the sessions of applications, `xa.py` their XA transactions, and `privileged_clients.py` explains
the lock on MariaDB.
"""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.errors import GivenUp
from services.recovery.core.model.operations import (
    KillSessions,
    RefuseAllWrites,
    SetReadLock,
    WaitForClients,
    WaitForLongWrites,
)
from services.recovery.core.model.recovery import NO_OPTIONS
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.block import AwaitWritesCommand, AwaitWritesResult, BlockCommand, BlockResult
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute import xa
from services.recovery.execute.catch_up import why_behind
from services.recovery.execute.client_drain import (
    await_long_writes,
    close_sessions,
    costly_write,
    drain_clients,
    find_last_old_session,
)
from services.recovery.execute.fence import force_read_only
from services.recovery.execute.privileged_clients import note_privileged_clients
from services.recovery.execute.session import LOCK_WAIT_TIMEOUT, Ahead, OpenWrite
from services.recovery.execute.work import AnyWork, Work
from services.shared.mysql.errors import StatementFailed
from services.shared.runtime.clock import monotonic_s

_LAST_CHECK: Final = timedelta(seconds=2)
"""Longest wait for the target to keep up again right before writes are blocked; covered by the hold of BLOCK."""


def await_writes(work: Work[AwaitWritesCommand]) -> StepResult:
    """Wait until a primary has no long write, and its old sessions are known."""
    (wait,) = work.command.step.get_operations(WaitForLongWrites)
    last_old_id = find_last_old_session(work, work.command.young_for) if work.command.young_for else None
    if refusal := await_long_writes(work, wait):
        return work.failed(_left_alone(work, refusal))
    if problem := xa.await_earlier_transactions(work, wait.timeout):
        return work.failed(problem)
    return AwaitWritesResult(work.number, StepState.DONE, wait.goal, last_old_id=last_old_id)


def _left_alone(work: AnyWork, write: OpenWrite) -> str:
    options = work.command.recovery.options or NO_OPTIONS
    if options.kill_long_writes:
        return f"{write}, and its rollback takes too long"
    remedy = "repeat this when it has ended" if options.wait_for_writes else "wait for it with `--wait-for-writes 5m`"
    return f"{write}, and was left alone: {remedy}, or kill it"


def block(work: Work[BlockCommand]) -> StepResult:
    """Drain the clients of a primary, and make it read-only. Sessions that block this for too long are killed.

    A commit that waits for an acknowledgement blocks it too, and is released last: see `force_read_only`.
    """
    state = work.read()
    mariadb = work.session.dialect.mariadb
    if state.read_only and state.super_read_only and not mariadb:
        if problem := xa.why_still_prepared(work):
            return work.failed(problem)
        outcome = "it was already read-only"
        return BlockResult(work.number, StepState.DONE, outcome, gtid_set=state.executed_gtid_set)
    behind = "" if state.read_only else _why_not_yet(work)
    if behind:
        return StepResult(work.number, StepState.SKIPPED, behind)
    work.session.take(work.guard)
    note_privileged_clients(work)
    is_xa_finished_first = not mariadb and xa.is_in_use(work)
    waits = () if state.read_only or is_xa_finished_first else work.command.step.get_operations(WaitForClients)
    try:
        drained = [drain_clients(work, wait.timeout, work.command.last_old_id) for wait in waits]
    except GivenUp as given_up:
        return StepResult(work.number, StepState.SKIPPED, f"stopped waiting: {given_up}")
    if not state.read_only and (refusal := _write_at_block(work)):
        return StepResult(work.number, StepState.SKIPPED, _left_alone(work, refusal))
    began = monotonic_s()
    if mariadb:
        _block_every_account(work)
        outcome = "read-only for every account; application sessions were closed"
    else:
        if is_xa_finished_first:
            xa.let_managers_finish(work)
        closed = close_sessions(work) if work.command.step.get_operations(KillSessions) else 0
        outcome = f"read-only; application sessions closed: {closed + force_read_only(work, work.limits.block_wait)}"
    if problem := xa.why_still_prepared(work):
        return work.failed(problem)
    if mariadb:
        work.session.read_ahead(Ahead.SERVER, Ahead.END_OF_LOG)
    return BlockResult(
        work.number,
        StepState.DONE,
        "; ".join((*drained, outcome)),
        gtid_set=work.read().executed_gtid_set,
        end_of_log=work.session.end_of_log() if mariadb else None,
        since=timedelta(seconds=monotonic_s() - began),
    )


def _block_every_account(work: AnyWork) -> None:
    """Wait for running commits, then kill all application sessions, and hold the lock from then on."""
    work.limit_lock_waits(work.limits.block_wait)
    progress_deadline = work.limits.block_wait + timedelta(seconds=1)
    try:
        work.send(SetReadLock(True), progress_deadline)
    except StatementFailed as error:
        if error.number != LOCK_WAIT_TIMEOUT:
            raise  # Otherwise the next statements kill a session that blocks it.
    for operation in (*work.command.step.get_operations(RefuseAllWrites), SetReadLock(True)):
        work.send(operation, progress_deadline)


def _write_at_block(work: AnyWork) -> OpenWrite | None:
    """Return a long write that has begun since the wait for such writes; before a shutdown, it is killed too."""
    refusal, options = costly_write(work.session.open_writes()), work.command.recovery.options
    if refusal is None or options is None or not options.kill_long_writes:
        return refusal
    return await_long_writes(work, WaitForLongWrites(kills=True, timeout=work.limits.write_block))


def _why_not_yet(work: AnyWork) -> str:
    """Return why blocking writes now would take too long for applications; empty if it would not.

    The target kept up a moment ago; since then a channel was configured and an intent written.
    """
    try:
        return why_behind(work, work.session, work.reader(work.command.successor), _LAST_CHECK)
    except GivenUp as given_up:
        return f"stopped waiting: {given_up}"
