"""Runs the steps of topology changes, and reads what only their planners need. Runs in a thread.

A statement may need a position that is known only after replication stops: it is read right before.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.change.change_context import QuerySession, ServerDetails
from services.recovery.core.commands import StepResult
from services.recovery.core.model.change import ChangeKind, ChangeRequest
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
from services.recovery.execute.queries import Credentials, end_of_log, read_server, read_settings
from services.recovery.execute.relay_log import is_damaged, renew_relay_log
from services.recovery.execute.replicas import await_replicating
from services.recovery.execute.session import FencedSession
from services.recovery.execute.steps import AnyWork, StepFailed, describe, thread_errors
from services.recovery.execute.switchover import copied_channel, has_executed
from services.recovery.execute.waiting import polls
from services.shared.mysql.dialect import literal
from services.shared.mysql.errors import ConnectionLost, MysqlError, PrivilegeMissing, ServerTimeout, StatementFailed
from services.shared.mysql.results import Row
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance

_LOCK_TIMEOUT: Final = timedelta(seconds=3)
"""Shorter than the client's timeout, so that the server gives up first."""


def change(work: AnyWork) -> StepResult:
    """Run the operations of a step, or of its rollback, in order."""
    step, before = work.command.step, read_settings(work.session, work.read())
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
        channel = channel_named(read_settings(work.session, work.read()), start.channel)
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
            position = end_of_log(session)
        else:
            channel = channel_named(read_server(session, Instance(of.instance)), channel_name)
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
            gtids = read_server(session, Instance(wait.of)).executed_gtid_set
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


_SESSION: Final = (
    "SELECT ID, USER, COMMAND, USER = SUBSTRING_INDEX(CURRENT_USER(), '@', 1) AS OURS"
    " FROM information_schema.processlist WHERE ID = "
)
_FAILED: Final = (
    "SELECT {column} AS gtid FROM performance_schema.replication_applier_status_by_worker"
    " WHERE LAST_ERROR_NUMBER <> 0 AND CHANNEL_NAME = {channel}"
)


def read_details(
    session: FencedSession, credentials: Credentials, request: ChangeRequest, instance: Instance
) -> ServerDetails:
    """Return what only the planner of this kind of change needs."""
    names = [request.channel, *(channel.name for channel in instance.channels), ""]
    channel = next(name for name in names if name is not None)
    match request.kind:
        case ChangeKind.PURGE_BINARY_LOGS:
            rows = session.query("SHOW BINARY LOGS")[0]
            return ServerDetails(binary_logs=tuple(str(row["Log_name"]) for row in rows))
        case ChangeKind.KILL_QUERY:
            return ServerDetails(session=_session(session.query(f"{_SESSION}{request.connection_id:d}")[0]))
        case ChangeKind.SKIP_TRANSACTION:
            return ServerDetails(failed_transaction=_failed_transaction(session, channel))
        case ChangeKind.MAKE_CO_PRIMARY:
            account = credentials.find(session, channel)
            return ServerDetails(replication_user=account.user if account is not None else "")
        case _:
            return ServerDetails()


def _session(rows: Sequence[Row]) -> QuerySession | None:
    if not rows:
        return None
    row = rows[0]
    return QuerySession(int(row["ID"]), str(row["USER"]), str(row["COMMAND"]), ours=bool(row["OURS"]))


def _failed_transaction(session: FencedSession, channel: str) -> str:
    dialect = session.dialect
    if dialect.mariadb:  # Its table has no such column.
        return ""
    column = "APPLYING_TRANSACTION" if dialect.names_transactions else "LAST_SEEN_TRANSACTION"
    try:
        rows = session.query(_FAILED.format(column=column, channel=literal(channel)))[0]
    except (PrivilegeMissing, StatementFailed):
        return ""
    return str(rows[0]["gtid"]) if rows else ""
