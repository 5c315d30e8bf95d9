"""Runs the steps of topology changes. Runs in a thread.

A statement may need a position that is known only after replication stops: it is read right before.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.commands import StepResult
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.operations import (
    ChangeSource,
    ExpectSource,
    Operation,
    PositionOf,
    SetReadOnly,
    StartReplica,
    StartReplicaUntil,
    Wait,
    WaitForPosition,
    WaitForReplication,
    WaitForTransactions,
    channel_named,
)
from services.recovery.core.positions import applied_all
from services.recovery.core.replicate_from import changed_settings
from services.recovery.execute.applier import has_reached
from services.recovery.execute.relay_log import is_damaged, renew_relay_log
from services.recovery.execute.replicas import await_replicating
from services.recovery.execute.steps import AnyWork, StepFailed, describe, thread_errors
from services.recovery.execute.switchover import copied_channel, has_executed
from services.recovery.execute.waiting import polls
from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance

_LOCK_TIMEOUT: Final = timedelta(seconds=3)
"""Shorter than the client's timeout, so that the server gives up first."""


def change(work: AnyWork) -> StepResult:
    """Run the operations of a step, or of its rollback, in order."""
    step, before = work.command.step, work.session.read_settings(work.read())
    for expected in step.operations_of(ExpectSource):
        channel = channel_named(before, expected.channel)
        if channel is None or channel.source not in (expected.source, step.source):
            now = "no server" if channel is None else channel.source
            problem = (
                f"it now replicates from {now}, not from {expected.source} as when this was planned; plan it again"
            )
            return work.failed(problem, step.operations)
        if channel.source != expected.source and channel.replicating:
            return work.done(f"it already replicated from {step.source}")
    outcome = "nothing was changed" if step.kind is StepKind.UNDO else step.purpose
    for index, operation in enumerate(step.operations):
        if isinstance(operation, Wait):
            _wait(work, operation, before)
            outcome = operation.goal
            continue
        try:
            with work.attempt(operation):
                _send(work, operation)
        except StepFailed as failed:
            work.session.close()  # It may be inside a transaction, and a rollback would use it too.
            return work.failed(failed.error, step.operations[index:])
        except (ServerTimeout, ConnectionLost) as lost:
            if step.repeatable:
                raise
            return replace(work.failed(f"no answer: {describe(lost)}", step.operations), state=StepState.UNKNOWN)
    return work.done(outcome)


def _start(work: AnyWork, start: StartReplica) -> None:
    """Start a channel; one that uses GTIDs gets a new relay log if its own is damaged."""
    try:
        work.send_all((start,))
    except StepFailed as failed:
        if not is_damaged(failed):
            raise
        channel = channel_named(work.session.read_settings(work.read()), start.channel)
        if channel is None or not channel.gtid_positioning:
            raise
        renew_relay_log(work, channel)
        work.send_all((start,))


def _send(work: AnyWork, operation: Operation) -> None:
    """Send an operation with the position or the password that it needs."""
    match operation:
        case ChangeSource(needs_position=True, position_of=None):
            work.send(operation.at(_position(work, PositionOf(work.instance.key), operation.config.name)))
        case ChangeSource() | StartReplicaUntil() if operation.position_of is not None:
            work.send(operation.at(_position(work, operation.position_of)))
        case ChangeSource() if operation.config.password is not None:
            work.send(operation, password=_password(work, operation))
        case ExpectSource():
            pass  # It was checked before the first change.
        case StartReplica():
            _start(work, operation)
        case SetReadOnly():
            work.limit_lock_waits(_LOCK_TIMEOUT)
            work.send(operation)
        case _:
            work.send(operation)


def _password(work: AnyWork, attach: ChangeSource) -> str:
    """Return the password for a new channel from a server that replicates in the opposite direction."""
    source = attach.config.source
    try:
        _, account = copied_channel(work, source, work.instance.key)
    except MysqlError as error:
        raise StepFailed(f"{source} could not be read: {describe(error)}") from None
    if account is None or account.user != attach.config.user:
        raise StepFailed(f"the channel of {source} has changed since this was planned; plan it again")
    return account.password


def _position(work: AnyWork, of: PositionOf, channel_name: str | None = None) -> BinlogPosition:
    is_here = of.instance == work.instance.key
    with nullcontext(work.session) if is_here else work.reader(of.instance) as session:
        if of.own_log:
            position = session.end_of_log()
        else:
            channel = channel_named(session.read_server(Instance(of.instance)), channel_name)
            position = channel.executed_position if channel is not None else None
    if position is None:
        raise StepFailed(f"{of.instance} reports no position: try again after it has received an event")
    return position


def _wait(work: AnyWork, wait: Wait, before: Instance) -> None:
    """Return when the server has reached the goal of a wait, or raise `StepFailed`."""
    channel = channel_named(before, wait.channel)
    if isinstance(wait, WaitForReplication):
        _await_replication(work, wait, channel)
        return
    is_reached = _condition(work, wait, channel)
    for _ in polls(wait.timeout):
        work.guard.wait_on()
        state = work.read()
        if is_reached(state):
            return
        channel = channel_named(state, wait.channel)
        if channel is not None and channel.sql_errno:
            break
    raise StepFailed(f"the wait until it {wait.goal} failed: {thread_errors(channel)}")


def _await_replication(work: AnyWork, wait: WaitForReplication, before: ReplicationChannel | None) -> None:
    """Wait until a channel replicates, and check that a re-point by GTID has changed no other setting."""
    after = await_replicating(work, wait.source, wait.timeout)
    if after is None or not after.replicating:
        raise StepFailed(f"it does not replicate from {wait.source}: {thread_errors(after)}")
    if before is None or not work.command.step.operations_of(ChangeSource):
        return
    if before.gtid_positioning and after.gtid_positioning and (changed := changed_settings(before, after)):
        raise StepFailed(f"it replicates from {wait.source}, but its settings changed: {', '.join(changed)}")


def _condition(work: AnyWork, wait: Wait, channel: ReplicationChannel | None) -> Callable[[Instance], bool]:
    """Return the test for the goal of a wait; a position of another server is read now."""
    if isinstance(wait, WaitForTransactions):
        with work.reader(wait.of) as session:
            gtids = session.read_server(Instance(wait.of)).executed_gtid_set
        return lambda state: has_executed(state, gtids)
    if channel is None:
        raise StepFailed(thread_errors(None))
    if not isinstance(wait, WaitForPosition):
        return lambda state: applied_all(state, channel.source) is True
    position = _position(work, wait.position_of)
    if wait.exact:
        stopped = position, ThreadState.OFF
        return lambda state: any((now.executed_position, now.sql_state) == stopped for now in state.channels)
    return lambda state: has_reached(state, channel.source, position)
