"""Runs commands on servers: the only component that changes them.

Threads are in separate pools, so that a hung primary or a long clone never delays other servers. Each instance has one
session under the fencing token of the recovery (see `session.py`), opened in advance (see `slots.py`). A late reading
is repeated by its session, and a step whose change is interrupted is repeated from its start, because every step checks
the server first. Both follow one `RetryPolicy`, so a result is unknown only if the server has ended, or has not
answered by the deadline of the step.
"""

import asyncio
import errno
import logging
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from datetime import timedelta
from functools import partial
from itertools import chain
from typing import Final

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.situation import as_unreachable
from services.recovery.core.model.errors import GivenUp, HoldOver, LeaseLost
from services.recovery.core.model.operations import Wait
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.software import Software
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.applier import ApplierCommand
from services.recovery.core.model.steps.catalogue import resolve_handlers
from services.recovery.core.model.steps.catch_up import CatchUpCommand
from services.recovery.core.model.steps.change import ChangeCommand
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.fence import FenceCommand, FenceResult, complete_lock_out
from services.recovery.core.model.steps.freeze import FreezeCommand
from services.recovery.core.model.steps.rebuild import (
    DataCommand,
)
from services.recovery.core.model.steps.rescue import RescueCommand
from services.recovery.core.model.steps.rewind import KillCommand
from services.recovery.core.model.steps.verify import VerifyCommand
from services.recovery.core.procedures.changes.context import ServerDetails
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.execute.adapter import Adapter, Threads
from services.recovery.execute.commits import why_no_commits
from services.recovery.execute.fence import is_still_stalled
from services.recovery.execute.rebuild import donor_account
from services.recovery.execute.session import LOCK_WAIT_TIMEOUT, Session
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.recovery.execute.slots import IdleSessions, SessionSlot
from services.recovery.execute.unacknowledged import CountsAtFences
from services.recovery.execute.verify import verify
from services.recovery.execute.waiting import NoAnswer, RetryPolicy, TimeLimit, is_back_before, is_transient
from services.recovery.execute.work import AnyWork, StepFailed, Work, describe
from services.recovery.export.errors import ExportFailed
from services.recovery.ports import LockOut
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.errors import (
    AccessDenied,
    ConnectionLost,
    MysqlError,
    PrivilegeMissing,
    ServerTimeout,
    ServerUnreachable,
    StatementFailed,
)
from services.shared.mysql.privileges import Task
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import WaitCause

log = logging.getLogger(__name__)


_SQL_HANDLERS: Final[Mapping[type[Command], Callable[[AnyWork], StepResult]]] = resolve_handlers(
    "services.recovery.execute", lambda command: command.sql_handler
)
_HUNG_CONNECT_TIMEOUT: Final = timedelta(seconds=15)
"""Longest wait for a hung server to accept a connection, before a new attempt."""
_HUNG_SERVER_TIMEOUT: Final = timedelta(hours=1)
"""Longest wait for an answer of a hung server on an open session."""
_IDLE_THREADS: Final = 2
"""Number of threads that open idle sessions; no step waits for them."""
_HUNG_THREADS: Final = 8
"""Number of threads that only wait for hung servers."""
_CLONE_THREADS: Final = 64
"""Number of threads that wait for clones or read binary logs, for hours: no other work queues behind them."""
_OVERFLOW_THREADS, _MAX_OVERFLOW_THREADS = 64, 256
"""Usual and maximum number of threads for the replicas of primaries that have more replicas than `server_threads`: the
maximum is more than discovery adds in one cluster. An attacker can add hundreds that respond slowly: they must not
delay the others."""


class StepExecutor:
    """The `Executor`, for the servers of an adapter. Create it in the event loop's thread; call `stop` at the end."""

    def __init__(self, settings: ExecutorSettings, adapter: Adapter) -> None:
        self._settings = settings
        self._adapter = adapter
        self._servers = adapter.threads("servers", settings.server_threads, started=settings.server_threads)
        self._overflow = adapter.threads("overflow", _MAX_OVERFLOW_THREADS, started=_OVERFLOW_THREADS)
        self._fences = adapter.threads("fences", settings.fence_threads, started=settings.fence_threads)
        self._hung = adapter.threads("hung", _HUNG_THREADS)
        self._clones = adapter.threads("clones", _CLONE_THREADS)
        self._slots: dict[InstanceKey, SessionSlot] = {}
        self._idle = IdleSessions(adapter.session, adapter.threads("idle", _IDLE_THREADS))
        self._waiting: list[Session] = []
        self._counts = CountsAtFences()
        self._fence_connection = replace(
            settings.connection, connect_timeout=settings.fence_timeout, read_timeout=settings.fence_timeout
        )
        self._hung_connection = replace(
            settings.connection, connect_timeout=_HUNG_CONNECT_TIMEOUT, read_timeout=_HUNG_CONNECT_TIMEOUT
        )

    def prepare(self, failed: Instance, replicas: Sequence[Instance], token: int) -> None:
        connection = self._settings.connection if failed.stalled else self._fence_connection
        self._begin_opening(self._fences, failed.key, connection, token)
        for replica in replicas:
            if (idle := self._idle.take(replica.key, token)) is not None:
                if failed.responds:  # Without an outage there is time for a login with new privileges.
                    idle.close()
                else:
                    self._keep(idle)
            self._slot(replica.key).in_overflow = len(replicas) > self._settings.server_threads
            self._begin_opening(self._pool_of(replica.key), replica.key, self._settings.connection, token)

    def _begin_opening(self, pool: Threads, key: InstanceKey, settings: ConnectionSettings, token: int) -> None:
        # The slot is taken now: a thread that gets to it after its release must not open a session that stays open.
        slot = self._slot(key)
        slot.is_opening_ahead = True
        pool.submit(self._open_ahead, slot, key, settings, token)

    def _pool_of(self, key: InstanceKey) -> Threads:
        slot = self._slots.get(key)
        return self._overflow if slot is not None and slot.in_overflow else self._servers

    def keep_sessions(self, instances: Sequence[Instance], token: int) -> None:
        self._idle.keep(instances, token, in_use=self._slots.keys())

    async def await_answer(self, instance: Instance, token: int, lock_out: LockOut) -> Instance:
        """Wait a long time for a server to respond, send the lock-out if there is one, and read the server."""
        idle = self._idle.take(instance.key, token)
        if idle is not None:
            answer = asyncio.create_task(self._answer(idle, instance, lock_out))
            if not await is_back_before(answer, self._adapter.answered_attempt(instance.key, _HUNG_SERVER_TIMEOUT)):
                return await answer
            idle.abort()  # A query sent before the host was back would be retransmitted too late.
            await answer
        elif await self._adapter.answered_attempt(instance.key, _HUNG_CONNECT_TIMEOUT) is None:
            return as_unreachable(instance, "no connection in time")
        session = self._adapter.session(instance.key, token, self._hung_connection)
        return await self._answer(session, instance, lock_out)

    async def _answer(self, session: Session, instance: Instance, lock_out: LockOut) -> Instance:
        self._waiting.append(session)
        try:
            return await _in_thread(self._hung, self._await_answer, session, instance, lock_out)
        except asyncio.CancelledError:
            session.abort()
            raise
        finally:
            self._waiting.remove(session)

    def _await_answer(self, session: Session, instance: Instance, wanted: LockOut) -> Instance:
        try:
            if not session.is_open:
                session.open()
            writable = session.await_answer(_HUNG_SERVER_TIMEOUT, instance.server_id)
            planned = wanted() if writable and session.holds_lock else None
            spares_commits = planned is not None and planned[0].kind is StepKind.KILL
            if planned is not None and not (spares_commits and session.wait_cause() is WaitCause.SEMI_SYNC):
                self._counts.forget_if_open(session, instance)
                self._lock_out(session, *planned)
            state = session.read_server(instance)
            if planned is not None and (completion := complete_lock_out(planned[0], instance, state)):
                self._lock_out(session, completion, planned[1])
            if state.stalled and not is_still_stalled(session, state):
                state = replace(state, commit_wait=None)  # Its lock-out keeps discovery from seeing that.
        except MysqlError as error:
            session.close()
            return as_unreachable(instance, describe(error))
        if not writable:
            session.close()
            return state
        self._keep(session)
        return replace(state, read_only=False)

    def _lock_out(self, session: Session, step: Step, guard: LeaseGuard) -> None:
        """Make a former primary read-only; everything that might block is left to its fence."""
        try:
            for operation in step.operations:
                session.send_at_once(operation, guard, self._settings.limits.lock_out)
        except (LeaseLost, MysqlError) as problem:  # The fence that follows does this as well.
            # After a lock wait timeout, the clients are locked out, and only `read_only` is missing.
            if not isinstance(problem, MysqlError) or problem.number != LOCK_WAIT_TIMEOUT:
                log.warning("recovery.not_locked_out", extra={"instance": str(session.key), "problem": str(problem)})
                return
        log.info("recovery.locked_out", extra={"instance": str(session.key)})

    def _keep(self, session: Session) -> None:
        slot = self._slot(session.key)
        if slot.lock.acquire(blocking=False):
            try:
                if slot.session is None:
                    slot.session = session
                    return
            finally:
                slot.lock.release()
        session.close()

    def _open_ahead(self, slot: SessionSlot, key: InstanceKey, settings: ConnectionSettings, token: int) -> None:
        with slot.use():
            if not slot.is_opening_ahead:  # Its timeout would count for a later fence, when the server may be back.
                return
            try:
                slot.get(token, partial(self._adapter.session, key, token, settings)).take_if_free()
            except (MysqlError, LeaseLost) as error:
                slot.drop()  # The step that needs it will get and report the error.
                slot.silence = error if isinstance(error, ServerTimeout) else None

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Run a command, or return its result if it was already run."""
        if isinstance(command, VerifyCommand):
            return await verify(command, self.read, self._why_no_commits, self._settings.limits.connect_wait)
        if type(command) not in _SQL_HANDLERS:
            problem = "this version cannot run such a step"
            return StepResult(command.step.number, StepState.FAILED, error=problem, remaining=command.step.statements)
        if isinstance(command, FenceCommand) and command.interrupts:
            assert command.instance is not None
            self._interrupt_step(command.instance.key)
        pool = self._pool_for(command)
        limit = TimeLimit(self._longest(command))
        try:
            return await _in_thread(pool, self._execute, command, guard, limit)
        finally:
            limit.end()

    def _interrupt_step(self, key: InstanceKey) -> None:
        """Take the session from the step that runs on a server. It may be waiting for another server, for seconds."""
        if (slot := self._slots.pop(key, None)) is not None:
            slot.is_interrupted = True
            self._close(key, slot)

    def _pool_for(self, command: Command) -> Threads:
        assert command.instance is not None
        if isinstance(command, FenceCommand | KillCommand):
            return self._fences
        return self._clones if isinstance(command, DataCommand) else self._pool_of(command.instance.key)

    def _execute(self, command: Command, guard: LeaseGuard, limit: TimeLimit) -> StepResult:
        """Repeat a step until its result is known, or until the server can no longer be reached."""
        assert command.instance is not None
        key, number, promotes = command.instance.key, command.step.number, command.promotes
        slot, retry = self._slot(key), _retry_policy(command, guard, self._settings.limits)
        new_session = partial(self._adapter.session, key, guard.token, self._connection(command))
        sent = unpromoted = False
        responds = not command.instance.reading.has_failed  # A server that is known to be down gets one attempt.
        problem, last = "", MysqlError(str(key), 0, "no answer in time")

        def is_cut_short() -> bool:
            return limit.is_over and not (promotes and sent)  # A promotion must find out whether it took effect.

        def abort() -> None:
            if is_cut_short():
                slot.abort(unless_changed=promotes)

        limit.begin(abort)
        with slot.use():
            silence, slot.silence, slot.is_opening_ahead = slot.silence, None, False
            if _is_waited_for(command) and silence is not None:
                return _unreached(command, silence, sent, problem)
            try:
                for _ in chain([None], retry.attempts() if retry else ()):
                    if is_cut_short():
                        break
                    try:
                        session = slot.get(guard.token, partial(new_session, retry if responds else None))
                    except MysqlError as error:
                        slot.drop()
                        last = error
                        break
                    responds, session.retry = True, retry
                    session.changed = session.unpromoted = False  # Counts this step's statements only.
                    try:
                        return self._run_counted(Work(command, session, guard, self._settings, self._adapter))
                    except (ServerTimeout, ConnectionLost) as error:
                        unpromoted = session.changed and not sent and session.unpromoted
                        last, problem = error, describe(error)
                        slot.drop()
                        if not is_transient(error):
                            break
                    finally:
                        sent, session.progress = sent or session.changed, ""
                        session.discard_answers()
            except GivenUp as given_up:
                return StepResult(number, StepState.FAILED, error=f"stopped waiting: {given_up}")
            except LeaseLost as lost:
                slot.drop()
                # Only these steps can do without their server. A promotion that has begun is continued instead.
                if limit.seconds is None or (promotes and sent) or not isinstance(lost, HoldOver):
                    raise
                last = ServerTimeout(str(key), 0, f"it took too long: {lost}")
                problem = describe(last)
        if is_cut_short():
            last = ServerTimeout(str(key), 0, f"no complete answer within {limit.seconds:g} s")
            problem = describe(last)
        return _unreached(command, last, sent, problem, unpromoted=unpromoted)

    def _run_counted(self, work: AnyWork) -> StepResult:
        """Run a command. The result of a fence that no failover waits for gets the count of unacknowledged commits."""
        if not isinstance(work.command, FenceCommand) or work.command.urgent:
            return _run(work)
        self._counts.forget_if_open(work.session, work.instance)
        read_count = partial(self._counts.read, work.session, work.instance)
        result = _run(replace(work, before_release=read_count))
        if not isinstance(result, FenceResult) or result.reading is None:
            return result
        return replace(result, unacknowledged=read_count())

    def _longest(self, command: Command) -> timedelta | None:
        """Return the longest time of a step that others wait for, whose server may have reason to delay them."""
        limits = self._settings.limits
        if isinstance(command, FreezeCommand):
            assert command.instance is not None
            # Without GTID, half a transaction can be found only after the IO thread has stopped.
            waits = command.instance.uses_file_position(command.source)
            return limits.replica + (limits.stopping if waits else timedelta())
        return limits.replica if command.promotes else None

    def _connection(self, command: Command) -> ConnectionSettings:
        return self._fence_connection if _is_waited_for(command) else self._settings.connection

    async def _why_no_commits(self, primary: Instance) -> str:
        check = partial(why_no_commits, within=self._settings.limits.connect_wait)
        return await self._ask(primary, check, otherwise="it does not respond")

    async def read(self, instance: Instance, *, settings: bool = False) -> Instance:
        """Read an instance again without changing it; an unreachable one is returned as invalid.

        A host that did not respond last time gets a thread only after it accepts connections: otherwise, after the loss
        of a data centre, its servers would occupy all threads that other recoveries need.
        """
        if not instance.responds:
            within = self._settings.connection.connect_timeout
            if await self._adapter.answered_attempt(instance.key, within) is None:
                return as_unreachable(instance, "no connection in time")
        limit = TimeLimit(self._settings.limits.replica)
        try:
            pool = self._pool_of(instance.key)
            return await _in_thread(pool, self._read, instance, limit, settings)
        finally:
            limit.end()

    async def privileged_clients(self, instance: Instance) -> set[str]:
        if not instance.traits.lacks_super_read_only or instance.stalled:
            return set()
        return await self._ask(instance, lambda session: session.privileged_clients(), otherwise=set())

    async def software(self, instance: Instance) -> Software | None:
        return await self._ask(instance, lambda session: session.read_software(), otherwise=None)

    async def missing_grants(self, instance: Instance, tasks: Sequence[Task]) -> tuple[str, ...]:
        return await self._ask(instance, lambda session: session.missing_grants(tasks), otherwise=())

    async def uncloned_tables(self, instance: Instance) -> dict[Table, str]:
        return await self._ask(instance, lambda session: session.table_engines(with_innodb=False), otherwise={})

    async def gtid_position_at(self, instance: Instance, place: BinlogPosition) -> str | None:
        return await self._ask(instance, lambda session: session.gtid_position_at(place), otherwise=None)

    async def data_fingerprint(self, instance: Instance) -> object | None:
        def read(session: Session) -> object | None:
            state = session.read_server(Instance(instance.key))
            fingerprint = state.process, state.executed_gtid_set, session.change_count(), session.table_engines()
            return fingerprint if state.process else None

        return await self._ask(instance, read, otherwise=None)

    def donor_login(self) -> tuple[str, str]:
        account = donor_account(self._settings)
        return account.user, account.password

    async def details(self, request: ChangeRequest, instance: Instance) -> ServerDetails:
        if not instance.responds:
            return ServerDetails()
        if request.kind is ChangeKind.INJECT_EMPTY:
            scan = partial(self._adapter.changes_data, instance.key, request.gtid_set)
            try:
                return ServerDetails(changes_data=await _in_thread(self._clones, scan))
            except ExportFailed:
                return ServerDetails()
        if request.kind is ChangeKind.SET_PASSWORD:
            return await self._ask(instance, self._check_replication_account, ServerDetails())
        details = await self._ask(instance, lambda session: session.read_details(request, instance), ServerDetails())
        if not (request.min_log_age and details.binary_logs) or request.check_only:
            return details
        dated = partial(self._with_ages, instance.key, details.binary_logs, request.min_log_age)
        return replace(details, binary_logs=await _in_thread(self._servers, dated))

    def _check_replication_account(self, session: Session) -> ServerDetails:
        if (account := session.replication_account("")) is None:
            return ServerDetails()
        is_wrong = self._adapter.has_other_password(session.key, account.user, account.password)
        return ServerDetails(replication_user=account.user, has_other_password=is_wrong)

    def _with_ages(self, key: InstanceKey, logs: Sequence[LogFile], min_age: timedelta) -> tuple[LogFile, ...]:
        """Return binary logs of which the recent ones are marked. A file is as old as the start of the next one."""
        try:
            old_count = bisect_left(logs[1:], True, key=lambda log: self._adapter.log_age(key, log) < min_age)
        except ExportFailed:
            old_count = 0
        return (*logs[:old_count], *(replace(log, is_recent=True) for log in logs[old_count:]))

    async def _ask[T](self, instance: Instance, read: Callable[[Session], T], otherwise: T) -> T:
        """Return what a function reads on a server; if that fails, return `otherwise`."""

        def ask() -> T:
            try:
                with self._adapter.session(instance.key, retry=self._retry_of(instance)) as session:
                    return read(session)
            except MysqlError:
                return otherwise

        return await _in_thread(self._servers, ask)

    def _read(self, instance: Instance, limit: TimeLimit, settings: bool) -> Instance:
        slot, retry = self._slots.get(instance.key), self._retry_of(instance)
        if slot is not None and not settings and not slot.lock.locked():
            # The guards read while no server is writable, and a new connection takes several round trips.
            with slot.use():
                try:
                    if slot.session is not None and slot.session.is_open:
                        slot.session.retry = retry
                        return slot.session.read_server(instance)
                except MysqlError as error:
                    slot.drop()
                    if isinstance(error, NoAnswer):
                        return as_unreachable(instance, describe(error))
        session = self._adapter.session(instance.key, retry=retry)
        limit.begin(session.abort)
        try:
            with session:
                state = session.read_server(instance)
                return session.read_configuration(state) if settings else state
        except MysqlError as error:
            return as_unreachable(instance, describe(error))

    def _retry_of(self, instance: Instance) -> RetryPolicy | None:
        """Return how long a reading outside a step is waited for; a server known to be down gets one attempt."""
        return None if instance.reading.has_failed else RetryPolicy(self._settings.limits.replica)

    def _slot(self, key: InstanceKey) -> SessionSlot:
        return self._slots.setdefault(key, SessionSlot(self._adapter.lock()))

    def _session_of(self, key: InstanceKey) -> Session | None:
        slot = self._slots.get(key)
        return None if slot is None else slot.session

    def running(self, key: InstanceKey) -> str:
        session = self._session_of(key)
        return "" if session is None else session.running

    def progress(self, key: InstanceKey) -> str:
        session = self._session_of(key)
        return "" if session is None else session.progress

    def interrupt(self, key: InstanceKey) -> None:
        session = self._session_of(key)
        if session is not None and session.running:
            self._fences.submit(self._end_statement, key, session.connection_id)

    def release(self, keys: Sequence[InstanceKey]) -> None:
        for key in keys:
            slot = self._slots.pop(key, None)
            if slot is not None:
                self._close(key, slot)

    def _close(self, key: InstanceKey, slot: SessionSlot) -> None:
        slot.release()
        session = slot.session
        if session is not None:
            session.abort()
            if session.connection_id:
                self._overflow.submit(self._end_statement, key, session.connection_id)

    def _end_statement(self, key: InstanceKey, connection_id: int) -> None:
        try:
            self._adapter.end_statement(key, connection_id)
        except MysqlError as error:
            log.info("recovery.statement_not_killed", extra={"instance": str(key), "problem": describe(error)})

    def stop(self) -> None:
        """Close everything; statements are aborted, and their threads end."""
        self.release(list(self._slots))
        self._idle.stop()
        for session in self._waiting:
            session.abort()
        self._servers.shutdown(wait=False, cancel_futures=True)
        self._overflow.shutdown(wait=False, cancel_futures=True)
        self._fences.shutdown(wait=False)
        self._hung.shutdown(wait=False, cancel_futures=True)
        self._clones.shutdown(wait=False, cancel_futures=True)


def _in_thread[T](pool: Threads, call: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
    return asyncio.wrap_future(pool.submit(call, *arguments))


def _retry_policy(command: Command, guard: LeaseGuard, limits: StepLimits) -> RetryPolicy | None:
    """Return how long a step that begins now tries to get an answer; None: it makes one attempt."""
    step, now_s, check_lease = command.step, monotonic_s(), partial(guard.check, 0)
    match command:
        case FenceCommand():  # The failure timeout was its wait. It is repeated as a new step.
            return None
        case RescueCommand(timeout=timeout, resets_on_progress=True):
            return RetryPolicy(timeout, check=guard.check_wait)
        case RescueCommand(timeout=timeout):
            return RetryPolicy(timeout, now_s + timeout.total_seconds(), guard.check_wait)
        case CatchUpCommand(keeps_up=False) if step.source == command.source:
            timeout = min(command.timeout, limits.write_block)
            return RetryPolicy(timeout, now_s + timeout.total_seconds(), guard.check_wait)
        case ApplierCommand(timeout=timeout):
            return RetryPolicy(max(timeout, limits.replica), check=guard.check_wait)
        case ChangeCommand():
            timeouts = (operation.timeout for operation in step.operations if isinstance(operation, Wait))
            return RetryPolicy(max((limits.replica, *timeouts)), check=guard.check_wait)
        case _:
            return RetryPolicy(limits.replica, check=check_lease)


def _run(work: AnyWork) -> StepResult:
    """Run a step once.

    Raises:
        ServerTimeout, ConnectionLost: Its result is not known.
        GivenUp, LeaseLost: It must not continue.
    """
    try:
        if work.guard.older_until_ns is not None:
            work.session.take(work.guard)
        return _SQL_HANDLERS[type(work.command)](work)
    except StepFailed as failed:
        _require_new_privileges(work.session, failed.refusal)
        return work.result_of(failed)
    except MysqlError as error:
        _require_new_privileges(work.session, error)
        is_own = error.endpoint == str(work.session.key)
        if is_own and isinstance(error, ServerTimeout | ConnectionLost):
            raise
        problem = describe(error) if is_own else f"{error.endpoint} could not be read: {describe(error)}"
        return StepResult(work.number, StepState.FAILED, error=problem, remaining=work.command.step.statements)


def _require_new_privileges(session: Session, refusal: MysqlError | None) -> None:
    """Have a step repeated on a new connection if an old one has lacked a privilege: it may have been granted since."""
    if session.was_idle and isinstance(refusal, PrivilegeMissing):
        raise ConnectionLost(str(session.key), refusal.number, refusal.problem)


def _is_waited_for(command: Command) -> bool:
    """Return whether a failover waits for this fence; a fence in parallel to other steps may take longer."""
    # Such a server must not be given up after 100 ms. A fence of its own is for one that was seen to take writes.
    is_stalled = command.instance is not None and command.instance.stalled
    is_alive = is_stalled or command.recovery.kind is RecoveryKind.FENCE
    return isinstance(command, FenceCommand) and command.urgent and not is_alive


def _unreached(
    command: Command, error: MysqlError, sent: bool, earlier: str, *, unpromoted: bool = False
) -> StepResult:
    number, problem = command.step.number, describe(error)
    gone = isinstance(error, ServerUnreachable | NoAnswer) and error.number == errno.ECONNREFUSED
    if not sent:
        message = f"not reached: {problem}"
        if isinstance(command, FenceCommand) and isinstance(error, AccessDenied | StatementFailed) and error.number:
            return FenceResult(number, StepState.FAILED, error=message, dead=True, refused=True)
        return StepResult(number, StepState.FAILED, error=message, dead=True, gone=gone)
    text = problem if problem == earlier else f"{earlier}, then {problem}"
    if unpromoted:
        message = f"the connection ended before the server was made writable: {text}"
        return StepResult(number, StepState.FAILED, error=message, gone=gone)
    message = f"the connection ended and the server does not respond: {text}"
    return StepResult(number, StepState.UNKNOWN, error=message, gone=gone)
