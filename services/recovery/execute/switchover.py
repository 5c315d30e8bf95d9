"""The steps of a switchover, and of a rollback, on one server. Run in a thread.

As in `steps`, every function checks the server first, and the session checks the lease before each change.

Writes are blocked only while the replica keeps up with the primary: the block is then short. The measure is the time
that the replica needs to apply everything the primary has at one moment. The check is repeated with new positions until
this time is short enough.

On MariaDB, `read_only` does not apply to administrators. `tx_read_only` does, but a session can disable it, and the end
of a prepared XA transaction ignores it. A global read lock blocks all of them. This session holds it from the block
until the old primary replicates, so its position cannot change. If the session is lost, `tx_read_only` is still on.

On an ordinary replica, administrators can write, and a client that uses the old address would lose its changes. So if
such an account may log in from other hosts, was connected, or has a write that waits for the lock, `tx_read_only` is
set again after the applier has started, which keeps its initial value. If writes wait for the lock despite
`tx_read_only`, their client overrides it. Then the lock is kept: the server receives and acknowledges, but its applier
is started only by a rejoin after that client has left.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core import sequences
from services.recovery.core.commands import (
    ApplierCommand,
    ApplierResult,
    BlockResult,
    ErrantResult,
    FenceCommand,
    FenceResult,
    PreflightResult,
    StepResult,
)
from services.recovery.core.model.errors import GivenUp
from services.recovery.core.model.recovery import Terms
from services.recovery.core.model.step import StepState
from services.recovery.core.operations import (
    ChangeSource,
    KillSessions,
    Operations,
    RefuseAllWrites,
    SetReadLock,
    SetReadOnly,
    StartReplica,
    Threads,
    WaitForClients,
    WaitForLongWrites,
    WaitForReplication,
    WaitForTransactions,
)
from services.recovery.core.positions import by_position, channel_from
from services.recovery.core.safety.loss import unbound_warning
from services.recovery.execute.applier import catch_up_by_position, reaches
from services.recovery.execute.client_drain import await_long_writes, close_sessions, costly_write, drain_clients
from services.recovery.execute.fence import WATCH, fence, force_read_only, how_read_only, judged, pending_fences
from services.recovery.execute.interpreter import copied_channel, interpret
from services.recovery.execute.replicas import await_connected, repoint, set_replica_side
from services.recovery.execute.session import LOCK_WAIT_TIMEOUT, OpenWrite, Session
from services.recovery.execute.steps import (
    AnyWork,
    StepFailed,
    Work,
    catch_up,
    describe,
    end_application_sessions,
    has_executed,
    is_applying,
    keep_read_lock,
)
from services.recovery.execute.waiting import polls
from services.shared.mysql.auth_plugins import missing_plugins, plugin_remedy
from services.shared.mysql.errors import MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.extra_transactions import extra_of
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered


def catch_up_and_keep_up(work: Work[ApplierCommand]) -> StepResult:
    """Wait until a replica has applied its target set and, if its source is writable, keeps up with the source."""
    source = work.command.step.source
    positions = source == work.command.source and by_position(work.instance, source)
    if source == work.command.source and not work.command.keeps_up and not positions:
        return _catch_up_with_blocked(work, source)
    result = catch_up_by_position(work) if positions else catch_up(work)
    if result.state is not StepState.DONE or not work.command.keeps_up or source is None:
        return result
    problem = why_behind(work, work.reader(source), work.session, work.command.timeout)
    return work.failed(problem) if problem else replace(result, outcome=f"keeps up with {source}")


def _catch_up_with_blocked(work: Work[ApplierCommand], key: InstanceKey) -> StepResult:
    """Wait until a replica has everything of a blocked primary, and the primary's position no longer changes.

    MySQL logs the end of prepared XA transactions and FLUSH statements even with `super_read_only`, and an
    administrator may have disabled that.
    """
    deadline = monotonic_s() + work.limits.write_block.total_seconds()
    try:
        with work.reader(key) as source:
            while True:
                result = catch_up(work)
                if result.state is not StepState.DONE or not isinstance(result, ApplierResult):
                    return result
                state = source.read_server(Instance(key))
                if state.read_only is not True:
                    return work.failed(f"{key} is writable again")
                position = state.executed_gtid_set
                if has_executed(replace(state, executed_gtid_set=result.gtid_set or ""), position):
                    return replace(result, source_gtid_set=position)
                if monotonic_s() >= deadline:
                    return work.failed(f"{key} is read-only but still writes to its binary log")
                work = replace(work, command=replace(work.command, target=position))
    except MysqlError as error:
        if error.endpoint != str(key):
            raise
        return catch_up(work)  # The connection failed after the block: the position at that time is known.


def why_behind(work: AnyWork, source: Session, replica: Session, timeout: timedelta) -> str:
    """Wait until a replica keeps up with its source; return why it does not, or nothing.

    Args:
        work: The command. One of the sessions belongs to it; the other one is opened and closed here.

    Raises:
        GivenUp, LeaseLost: The wait was interrupted.
        MysqlError: The server of the command did not respond.
    """
    other = replica if source is work.session else source
    try:
        with other:
            return _why_behind(work, source, replica, timeout)
    except MysqlError as error:
        if error.endpoint != str(other.key):
            raise
        return f"{other.key} could not be read: {describe(error)}"


def _why_behind(work: AnyWork, source: Session, replica: Session, timeout: timedelta) -> str:
    short = work.limits.lag_at_block
    deadline = monotonic_s() + timeout.total_seconds()
    while True:
        work.guard.wait_on()
        position = source.read_server(Instance(source.key)).executed_gtid_set
        state = replica.read_server(Instance(replica.key))
        if by_position(state, source.key):
            keeps_up = reaches(work, replica, source, short)
        else:
            keeps_up = _soon_has(replica, state, position, short)
        if keeps_up:
            return ""
        if monotonic_s() >= deadline:
            return (
                f"{replica.key} does not keep up with {source.key}: after"
                f" {short.total_seconds() * 1000:g} ms it had still not applied the transactions read there"
            )


def _soon_has(replica: Session, state: Instance, position: str, within: timedelta) -> bool:
    # Read first: MariaDB can wait only for replicated transactions, not for those the server wrote itself.
    return has_executed(state, position) or replica.wait_for_gtids(position, within)


_UNNAMED: Final = "a privileged client"


class StillWritten(StepFailed):
    """A client writes to a server despite `tx_read_only`, so the server cannot be an ordinary replica."""


def block_every_account(work: AnyWork) -> None:
    """Wait for running commits, then kill all application sessions, and hold the lock from then on."""
    work.limit_lock_waits(work.limits.block_wait)
    progress_deadline = work.limits.block_wait + timedelta(seconds=1)
    try:
        work.send(SetReadLock(True), progress_deadline)
    except StatementFailed as error:
        if error.number != LOCK_WAIT_TIMEOUT:
            raise  # Otherwise the next statements kill a session that blocks it.
    for operation in (*work.command.step.operations_of(RefuseAllWrites), SetReadLock(True)):
        work.send(operation, progress_deadline)


def _note_privileged_clients(work: AnyWork) -> None:
    if work.session.dialect.mariadb:
        with suppress(StatementFailed):  # The query may need a temporary file, and must not prevent a fence.
            work.session.earlier_clients |= work.session.privileged_clients()


def _known_privileged_clients(work: AnyWork) -> list[str]:
    """Return the clients or accounts that `read_only` does not bind, and that may use a server at any time."""
    clients, successor = work.session.earlier_clients, work.command.recovery.successor
    if not clients and work.command.was_primary:
        try:
            clients = work.session.remote_administrators()
        except (PrivilegeMissing, StatementFailed):
            return [_UNNAMED]
    if not clients and successor is not None:
        with suppress(MysqlError), work.reader(successor) as session:
            clients = session.privileged_clients()
    return sorted(clients) or ([_UNNAMED] if work.instance.read_only_write_time is not None else [])


def fence_former(work: Work[FenceCommand]) -> StepResult:
    """Make a former primary read-only; if it already replicates, it stays an ordinary replica."""
    if not work.command.urgent and not work.instance.stalled:
        _note_privileged_clients(work)
    result = fence(work)
    if not isinstance(result, FenceResult) or result.reading is None or not work.session.dialect.mariadb:
        return result
    if work.command.urgent or not result.reading.replicating or work.instance.overrides_fence:
        return judged(work, result)
    try:
        return replace(result, outcome=f"{result.outcome}{release_as_replica(work)}")
    except StillWritten as written:
        return judged(work, replace(result, outcome=f"{result.outcome}; {written.error}", reading=work.read()))


def follow_and_unblock(work: Work[ApplierCommand]) -> StepResult:
    """Start replication from the new primary on the old one, with its configured channel."""
    successor, start = work.command.successor, work.command.step.operations_of(StartReplica)
    channel = channel_from(work.read(), successor)
    if channel is None:
        keep_read_lock(work)
        return work.failed(f"its channel from {successor} no longer exists", start)
    kept_out = release_as_replica(work, start)
    result = _lock_out_on_failure(work, lambda: await_connected(work, successor, channel, release_as_replica))
    return replace(result, outcome=f"{result.outcome}{kept_out}")


def unblock(work: AnyWork, outcome: str) -> StepResult:
    """Release the lock on an old primary whose replication is started by others; return a successful result."""
    return work.done(f"{outcome}{release_as_replica(work)}")


def release_as_replica(work: AnyWork, start: Operations = ()) -> str:
    """Release the lock on a server that becomes a replica, and keep out clients that still write to it.

    Return an addition to the outcome, or raise `StillWritten`.
    """
    known = _known_privileged_clients(work)
    work.send(SetReadLock(True), work.limits.block_wait)
    clients: Sequence[str] = known or ([_UNNAMED] if work.session.has_refused_writes() else [])
    if not clients:
        work.admit(work.limits.block_wait)
        clients = _still_writing(work)
    if clients:
        _require_bound(work, start)
        work.admit(work.limits.block_wait)
    refused = None
    try:
        work.send_all(start)
    except StepFailed as failed:
        refused = failed
    if clients or refused:
        _lock_out(work)
    work.send(SetReadLock(False), work.limits.fence_statement)  # A fence has at most 5 s for all of this.
    if refused:
        raise refused
    if not clients:
        return ""
    evidence = f"{clients[0]} could write here" if known else f"{', '.join(clients)} still writes here"
    return f"; {evidence}, and the server is {how_read_only(work.session.unbound_accounts())}"


def _require_bound(work: AnyWork, start: Operations) -> None:
    """Raise `StillWritten`, and leave the lock to its keeper, if a client writes despite `tx_read_only`.

    The IO thread is started in any case: the commits of the primary may wait for it.
    """
    _lock_out(work)
    with suppress(StepFailed):  # The start of both threads reports the error.
        work.send_all([altered(both, threads=Threads.IO) for both in start if isinstance(both, StartReplica)])
    if overriding := _still_writing(work):
        # An applier cannot be stopped under this session's lock.
        is_kept = not is_applying(work.read()) and keep_read_lock(work)
        work.send(SetReadLock(False), work.limits.fence_statement)
        effect = "stays locked and applies nothing" if is_kept or keep_read_lock(work) else "could not be locked"
        raise StillWritten(
            f"{', '.join(overriding)} overrides tx_read_only, and the server {effect}:"
            f" point that client at the primary, then run `primacy rejoin {work.instance.key}`"
        )


def _lock_out_on_failure(work: AnyWork, follow: Callable[[], StepResult]) -> StepResult:
    """Keep every account from writing to a server whose replication does not start."""
    try:
        result = follow()
    except StepFailed:
        _lock_out(work)
        raise
    if result.state is not StepState.DONE:
        _lock_out(work)
    return result


def _lock_out(work: AnyWork) -> None:
    work.send(
        RefuseAllWrites(administrators=work.instance.super_read_only, replicates=True), work.limits.fence_statement
    )


def _still_writing(work: AnyWork) -> tuple[str, ...]:
    for _ in polls(WATCH):
        if waiting := work.session.waiting_writers():
            return waiting
        if work.session.has_refused_writes():
            return (_UNNAMED,)
    return ()


_LAST_CHECK: Final = timedelta(seconds=2)
"""Longest wait for the target to keep up again right before writes are blocked; covered by the hold of BLOCK."""


def preflight(work: AnyWork) -> StepResult:
    """Check the requirements of a switchover on a server, or read its configuration; changes nothing."""
    if work.command.recovery.kind.reconciles:
        return work.done("read", reading=work.session.read_configuration(work.read()))
    state = work.session.read_semi_sync(work.session.read_settings(work.read()))
    if lacking := work.session.missing_privileges():
        return work.failed(f"primacy's account lacks {', '.join(lacking)} there: grant it", reading=state)
    if state.key == work.command.recovery.failed:
        return _preflight_primary(work, state)
    channel = channel_from(state, work.command.recovery.failed)
    has_account = channel is not None and work.session.replication_account(channel.name) is not None
    refused = _refused_logins(work, state)
    outcome = refused or "ready"
    return PreflightResult(
        work.number, StepState.DONE, outcome, reading=state, has_account=has_account, refused_logins=refused
    )


def _refused_logins(work: AnyWork, replica: Instance) -> str:
    """Return the accounts whose plugin a replica lacks. Without their passwords, no login of theirs can be tried."""
    own = work.session.auth_plugins()
    if all(plugin.active for plugin in own):
        return ""
    with work.reader(work.command.recovery.failed) as primary:
        missing = missing_plugins(own, primary.auth_plugins())
    return "; ".join(
        f"{plugin.named_accounts} cannot log in there, because {plugin.name} is not active:"
        f" {plugin_remedy(plugin.name, replica.version_numbers)}"
        for plugin in missing
    )


def _preflight_primary(work: AnyWork, state: Instance) -> StepResult:
    _note_privileged_clients(work)
    warning = unbound_warning(state.key, work.session.earlier_clients)
    count = work.session.prepared_count()  # A read-only server still commits them.
    prepared = f"warning: end its prepared XA transactions ({count}) on the new primary; here, a commit would be lost"
    outcome = "; ".join(filter(None, ("is writable", warning, prepared if count else "")))
    return work.done(outcome, reading=state)


def await_writes(work: AnyWork) -> StepResult:
    """Wait until a primary has no long write."""
    (wait,) = work.command.step.operations_of(WaitForLongWrites)
    obstacle = await_long_writes(work, wait)
    return work.failed(_left_alone(work, obstacle)) if obstacle else work.done(wait.goal)


def _left_alone(work: AnyWork, write: OpenWrite) -> str:
    terms = work.command.recovery.terms or Terms()
    if terms.kill_long_writes:
        return f"{write}, and its rollback takes too long"
    remedy = "repeat this when it has ended" if terms.wait_for_writes else "wait for it with `--wait-for-writes 5m`"
    return f"{write}, and was left alone: {remedy}, or kill it"


def block(work: AnyWork) -> StepResult:
    """Drain the clients of a primary, and make it read-only. Sessions that block this for too long are killed.

    A commit that waits for an acknowledgement blocks it too, and is released last: see `force_read_only`.
    """
    state = work.read()
    mariadb = work.session.dialect.mariadb
    if state.read_only and state.super_read_only and not mariadb:
        outcome = "it was already read-only"
        return BlockResult(work.number, StepState.DONE, outcome, gtid_set=state.executed_gtid_set)
    behind = "" if state.read_only else _why_not_yet(work)
    if behind:
        return StepResult(work.number, StepState.SKIPPED, behind)
    work.session.take(work.guard)
    _note_privileged_clients(work)
    waits = () if state.read_only else work.command.step.operations_of(WaitForClients)
    try:
        drained = [drain_clients(work, wait.timeout) for wait in waits]
    except GivenUp as given_up:
        return StepResult(work.number, StepState.SKIPPED, f"stopped waiting: {given_up}")
    if not state.read_only and (obstacle := _write_at_block(work)):
        return StepResult(work.number, StepState.SKIPPED, _left_alone(work, obstacle))
    began = monotonic_s()
    if mariadb:
        block_every_account(work)
        outcome = "read-only for every account; application sessions were closed"
    else:
        closed = close_sessions(work) if work.command.step.operations_of(KillSessions) else 0
        outcome = f"read-only; application sessions closed: {closed + force_read_only(work, work.limits.block_wait)}"
    position = work.read().executed_gtid_set
    since = timedelta(seconds=monotonic_s() - began)
    return BlockResult(work.number, StepState.DONE, "; ".join((*drained, outcome)), gtid_set=position, since=since)


def _write_at_block(work: AnyWork) -> OpenWrite | None:
    """Return a long write that has begun since the wait for such writes; before a shutdown, it is killed too."""
    obstacle, terms = costly_write(work.session.open_writes()), work.command.recovery.terms
    if obstacle is None or terms is None or not terms.kill_long_writes:
        return obstacle
    return await_long_writes(work, WaitForLongWrites(kills=True, timeout=work.limits.write_block))


def _why_not_yet(work: AnyWork) -> str:
    """Return why blocking writes now would take too long for applications; empty if it would not.

    The target kept up a moment ago; since then a channel was configured and an intent written.
    """
    try:
        return why_behind(work, work.session, work.reader(work.command.successor), _LAST_CHECK)
    except GivenUp as given_up:
        return f"stopped waiting: {given_up}"


def demote(work: AnyWork) -> StepResult:
    """Configure the old primary's channel from the new one, like the existing one in reverse, without starting it."""
    successor = work.command.successor
    state, outcome = work.read(), f"its channel from {successor} is configured"
    if channel_from(state, successor) is None:
        like, account = copied_channel(work, successor, work.instance.key)
        if like is None or account is None:
            outcome = f"no channel or replication account to copy is known: it has no channel from {successor}"
        else:
            *removal, change = work.command.step.operations
            assert isinstance(change, ChangeSource)
            work.send_all(removal if state.channels else (), (change,))
            work.send(change.copying(like, account.user), password=account.password)
    return work.done(outcome)


def log_in(work: AnyWork) -> StepResult:
    """Connect a server to the target. A replica whose applier is held up is skipped: it could not be stopped."""
    operations, before = work.command.step.operations, work.session.read_settings(work.read())
    try:
        interpret(work, work.command.step.operations_of(WaitForTransactions), before)
    except StepFailed:
        return StepResult(work.number, StepState.SKIPPED, "its applier lags, or waits for a lock")
    try:
        interpret(work, tuple(change for change in operations if not isinstance(change, WaitForTransactions)), before)
    except StepFailed as failed:
        if any(wait.source == work.command.source for wait in work.command.step.operations_of(WaitForReplication)):
            with suppress(StepFailed):  # Commits wait for this replica. The rollback repeats its return.
                interpret(work, work.command.step.undo, work.session.read_settings(work.read()))
        return work.failed(failed.error, reading=work.read())
    state, successor = work.read(), work.command.successor
    channel = channel_from(state, successor)
    at = f" at {channel.endpoint}" if channel is not None and channel.endpoint != successor else ""
    return work.done(f"has logged in to {successor}{at}", state)


def follow(work: Work[ApplierCommand]) -> StepResult:
    """Re-point a replica to the new primary; an old primary uses its configured channel."""
    if work.instance.key != work.command.source:
        return repoint(work)
    start = work.command.step.operations_of(StartReplica)
    extra = _errant_gtids(work)
    if extra:
        end_application_sessions(work)
        problem = f"it has {extra}, which {work.command.successor} lacks: it was not started"
        left = (f"primacy rejoin {work.instance.key}",)
        return ErrantResult(work.number, StepState.FAILED, error=problem, remaining=left, errant=extra)
    _place(work)
    mariadb = work.session.dialect.mariadb
    if not start:
        outcome = "its channel, if any, starts at the position of the new primary; it is not started"
        return unblock(work, outcome) if mariadb else work.done(outcome)
    set_replica_side(work)
    if mariadb:
        return follow_and_unblock(work)
    close_sessions(work)
    return repoint(work)


def _errant_gtids(work: Work[ApplierCommand]) -> str:
    """Return the errant transactions of an old primary; empty if there are none, or if they are not known."""
    if work.command.recovery.promotion_position is not None:
        return ""  # Without GTID the end of its binary log shows this: see `_place`.
    state = work.read()
    try:
        with work.reader(work.command.successor) as session:
            present = session.read_server(Instance(session.key))
    except MysqlError:
        return ""
    return str(extra_of(state, present) or "")


def _place(work: Work[ApplierCommand]) -> None:
    """Set the start position of an old primary without GTID to that of the new primary, unless this was already done.

    This is refused if it has written changes since it became read-only: they could not be detected later.
    """
    position, successor = work.command.recovery.promotion_position, work.command.successor
    state = work.session.read_settings(work.read())
    channel = channel_from(state, successor)
    begins = channel.read_position if channel is not None else None
    if position is None or channel is None or begins is None or begins.file != sequences.NOT_YET_KNOWN.file:
        return
    planned = [change.keeping(state).at(position.successor) for change in work.command.step.operations_of(ChangeSource)]
    end = work.session.end_of_log()
    if end is None or work.session.changes_data(position.failed, end):
        at = f"{position.failed.file}:{position.failed.position}"
        problem = f"its binary log has grown since it became read-only at {at}: compare its data with {successor}"
        raise StepFailed(problem, planned)
    work.send_all(planned)


def restore(work: AnyWork) -> StepResult:
    """Undo the changes of earlier steps, with the operations recorded in their intents."""
    outcome, operations = "as before the recovery", work.command.step.operations
    if work.session.dialect.mariadb and work.command.step.operations_of(ChangeSource):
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
