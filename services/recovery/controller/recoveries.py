"""The recoveries that this node runs: one per cluster, new ones and those that a former leader left open.

Work on many clusters must not block the event loop, which also renews the lease. If the lease expires, every running
recovery is interrupted and resumed: with many at once, all would be late and start again.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from copy import replace
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Final, Self

from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.runner import RecoveryRunner
from services.recovery.core.model.binary_logs import RunningCopy
from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.errors import DeclarationRefused, LeaseLost, RecoveryForbidden, RecoveryOpen
from services.recovery.core.model.recovery import AUTOMATIC, JournalRecord, Recovery, derive_trace_ids
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.core.procedures.engine.machine import Actions, RecoveryMachine
from services.recovery.core.procedures.promotion.completion import enable_wait_before_publication
from services.recovery.core.rules.decision.registry_gates import describe_policy
from services.recovery.ports import JournalRefused, JournalUnavailable
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.registry.items import Registry
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.runtime.errors import DependencyUnavailable, DomainError, RequestIdReused, StaleFencingToken
from services.shared.runtime.logs import log_with
from services.shared.runtime.system import new_uuid
from services.shared.runtime.telemetry.trace_context import continue_trace
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_MAX_BREAKS: Final = 3
"""Maximum number of attempts to continue a recovery that fails with an internal error; then it is closed."""
_FORBIDDEN: Final = timedelta(seconds=10)
"""How long a recovery that consensus has forbidden counts as blocked.

The refusal must expire: its cause may be a downtime that had ended by this node's clock, but not yet for consensus.
"""
NO_BLOCK: Final = timedelta()
"""No failover cooldown, as for recoveries that an operator has requested."""


HOUSEKEEPING_S: Final = 3.0
"""Seconds for which an operator's request waits for short work in its cluster, such as fencing a server, to end."""
_SHORT_CHANGES: Final = (ChangeKind.INJECT_EMPTY, ChangeKind.PURGE_BINARY_LOGS)
_SHORT_REST_S: Final = 0.2
"""Seconds without new automatic work in a cluster after its recovery met a transient error or lost the leader lease."""
_LONG_REST_S: Final = 5.0
"""Seconds without new automatic work in a cluster after an internal error, or a refusal such as for a downtime."""

_PREEMPTION_S: Final = 5.0

Work = Callable[[], Awaitable[None]]


def _join(recovery: Recovery) -> None:
    """Attach the ID and the trace of a recovery to the log lines and RPCs of the current task."""
    trace_id, span_id = derive_trace_ids(recovery)
    log_with(recovery_id=recovery.recovery_id, trace_id=f"{trace_id:032x}")
    continue_trace(trace_id, span_id)


class Recoveries:
    """Runs recoveries and other work on clusters in tasks. An async context manager; on exit, all are cancelled."""

    def __init__(self, node: RecoveryNode, changed: Callable[[], None]) -> None:
        """Create the component; `changed` is called whenever a recovery or other work has ended."""
        self._node = node
        self._changed = changed
        self._tasks = asyncio.TaskGroup()
        self._working: dict[str, asyncio.Task[None]] = {}
        self._resting: set[str] = set()
        self._noting: set[str] = set()
        self._housekeeping: set[str] = set()
        """Clusters with housekeeping in progress: short automatic work that keeps the primary, such as a fence."""
        self._registering: dict[str, RecoveryKind] = {}
        self._requested: dict[str, asyncio.Event] = {}
        """By ID of a requested recovery, an event that is set once storing its start has succeeded or failed."""
        self._running: dict[str, RecoveryRunner] = {}
        self._breaks: Counter[str] = Counter()
        self._forbidden: dict[tuple[str, InstanceKey], tuple[Registry, datetime, RecoveryForbidden]] = {}

    async def __aenter__(self) -> Self:
        await self._tasks.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for task in self._working.values():
            task.cancel()
        await self._tasks.__aexit__(kind, error, traceback)

    @property
    def idle(self) -> bool:
        return not self._working

    @property
    def clusters(self) -> Collection[str]:
        return self._working.keys()

    def is_registering_failover(self, cluster_id: str) -> bool:
        return cluster_id in self._registering and self._registering[cluster_id].counts_as_promotion

    def start(
        self, cluster_id: str, work: Work, reply: asyncio.Future[Any] | None = None, *, even_if_resting: bool = False
    ) -> bool:
        """Start a task, such as a recovery, for a cluster unless one is running there; return whether it started.

        Args:
            reply: Receives the error if the work fails before its first result.
            even_if_resting: Start even during the pause after an error.
        """
        if cluster_id in self._working or (cluster_id in self._resting and not even_if_resting):
            return False
        self._housekeeping.add(cluster_id)
        self._working[cluster_id] = self._tasks.create_task(self._run(cluster_id, work, reply))
        return True

    def note_beside(self, cluster_id: str, write: Work) -> None:
        """Run `write`, an update of a cluster record, in the background, unless one is running for that cluster.

        A refused or failed write is ignored: the control loop repeats it when it next evaluates the cluster.
        """

        async def note() -> None:
            try:
                with suppress(LeaseLost, DomainError, JournalRefused, JournalUnavailable):
                    await write()
            finally:
                self._noting.discard(cluster_id)

        if cluster_id not in self._noting:
            self._noting.add(cluster_id)
            self._tasks.create_task(note())

    async def _run(self, cluster_id: str, work: Work, reply: asyncio.Future[Any] | None) -> None:
        try:
            await work()
        except LeaseLost as lost:
            log.warning("recovery.stopped", extra={"cluster": cluster_id, "problem": str(lost)})
            self._fail_reply(reply, lost)
            self._rest(cluster_id, _SHORT_REST_S)
        except (DomainError, JournalRefused, JournalUnavailable) as refused:
            log.warning("recovery.refused", extra={"cluster": cluster_id, "problem": str(refused)})
            self._fail_reply(reply, refused)
            self._rest(cluster_id, _LONG_REST_S if isinstance(refused, JournalRefused) else _SHORT_REST_S)
        except Exception as error:  # An error in one recovery must not end the others.
            log.error("recovery.internal_error", exc_info=error, extra={"cluster": cluster_id})
            self._fail_reply(reply, error)
            self._rest(cluster_id, _LONG_REST_S)
        finally:
            del self._working[cluster_id]
            self._housekeeping.discard(cluster_id)
            self._changed()

    def _fail_reply(self, reply: asyncio.Future[Any] | None, error: Exception) -> None:
        if reply is not None and not reply.done():
            reply.set_exception(error)

    def _rest(self, cluster_id: str, rest_s: float) -> None:
        self._resting.add(cluster_id)
        asyncio.get_running_loop().call_later(rest_s, self._wake, cluster_id)

    def _wake(self, cluster_id: str) -> None:
        self._resting.discard(cluster_id)
        self._changed()

    async def requested(self, request_id: str, digest: str) -> Recovery | None:
        """Return the recovery started by an earlier request with this ID, or None; wait until it is in the journal.

        Raises:
            RequestIdReused: That request had another digest.
        """
        if (registration := self._requested.get(request_id)) is not None:
            await registration.wait()
        return self._find_requested(request_id, digest)

    def _find_requested(self, request_id: str, digest: str) -> Recovery | None:
        known = self._node.state.journal.recovery(request_id)
        if known is not None and known.request_digest != digest:
            raise RequestIdReused(request_id)
        return known

    def _end_registration(self, recovery_id: str) -> None:
        if (registration := self._requested.pop(recovery_id, None)) is not None:
            registration.set()

    async def request(self, recovery: Recovery, *, until_end: bool = False, wait_s: float = HOUSEKEEPING_S) -> Recovery:
        """Start a recovery that a client has requested, and return it once the journal has recorded its start.

        The recovery continues if the client disconnects.

        Args:
            until_end: Return only when the recovery has ended.
            wait_s: How long to wait first for short automatic work on the cluster, such as fencing a server, to end.

        Raises:
            RecoveryOpen: Another recovery of the cluster is running.
            DependencyUnavailable: The lease or the journal is not available at the moment.
        """
        result: asyncio.Future[Recovery] = asyncio.get_running_loop().create_future()

        async def work() -> None:
            try:
                await self.run(recovery, registered=None if until_end else result)
            finally:
                self._end_registration(recovery.recovery_id)
            if not result.done():
                result.set_result(self._node.state.journal.records[recovery.recovery_id].recovery)

        if recovery.kind.begins_with_freeze:
            await self._end_attachment(recovery)
        await self.wait_for_housekeeping(recovery.cluster_id, wait_s)
        self._find_requested(recovery.recovery_id, recovery.request_digest)  # One may have come in during the planning.
        try:
            if not self.start(recovery.cluster_id, work, result, even_if_resting=True):
                other = self._node.state.journal.open_recovery(recovery.cluster_id)
                other_id = other.recovery_id if other else "about to be registered"
                is_own = recovery.recovery_id in self._requested
                raise RecoveryOpen(recovery.cluster_id, recovery.recovery_id if is_own else other_id)
            self._housekeeping.discard(recovery.cluster_id)
            self._requested[recovery.recovery_id] = asyncio.Event()
            return await result
        except RecoveryOpen as running:
            if running.recovery_id != recovery.recovery_id:
                raise
            raise DependencyUnavailable("consensus", "an earlier attempt of this request is being registered") from None
        except (LeaseLost, JournalUnavailable, JournalRefused, StaleFencingToken) as error:
            hint = f"; see recovery {recovery.recovery_id}: if it was registered, the next leader continues it"
            raise DependencyUnavailable("consensus", f"{error}{hint if until_end else ''}") from None

    def running_copy(self, cluster_id: str) -> RunningCopy | None:
        """Return the open rebuild of a cluster, or None. Only the leader knows where its copy has begun."""
        running = self._node.state.journal.open_recovery(cluster_id)
        if running is None or running.kind is not RecoveryKind.REBUILD:
            return None
        runner = self._running.get(running.recovery_id)
        return RunningCopy(running.failed, None if runner is None else runner.donor_gtids)

    async def purge_beside(self, purge: Recovery) -> Recovery | None:
        """Run a requested purge as a step of the open recovery of its cluster; None if there is none that admits it.

        The result describes only the purge, but has the ID of the recovery whose record has the step.
        """
        assert purge.change is not None
        running = self._node.state.journal.open_recovery(purge.cluster_id)
        runner = None if running is None else self._running.get(running.recovery_id)
        if runner is None or (step := await runner.purge_beside(purge.change)) is None:
            return None
        return replace(
            purge,
            recovery_id=runner.recovery.recovery_id,
            steps=(replace(step, planned=purge.change.steps[0].number),),
            state=RecoveryState.SUCCEEDED if step.state is StepState.DONE else RecoveryState.FAILED,
            error=step.error and f"{step.instance}: {step.error}",
            end_time=step.end_time,
        )

    async def wait_for_housekeeping(self, cluster_id: str, within_s: float) -> None:
        """Wait up to `within_s` for short work on a cluster, such as an automatic fence of a server, to end.

        A client's request would otherwise be refused because of work that the client could not foresee.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self.ends_soon(cluster_id):
                    await asyncio.wait([self._working[cluster_id]])

    def ends_soon(self, cluster_id: str) -> bool:
        """Return whether the running work on a cluster is about to end.

        That applies to short automatic work such as fencing a server, to an injection of empty transactions, to a
        purge, and to a recovery that clients already see as ended.
        """
        running = (runner.recovery for runner in self._running.values() if runner.recovery.cluster_id == cluster_id)
        return cluster_id in self._housekeeping or any(
            recovery.end_time or is_short_change(recovery) for recovery in running
        )

    async def publish_adopted(self, recovery: Recovery, primary: ClusterRecord, notes: Sequence[MemberRecord]) -> None:
        """Record a manually promoted server as the primary, with a journal record that states the lost transactions.

        If policy demands strict durability, enable semi-synchronous replication on the server first. Then wait up to 3
        s for the post-failover hooks. After an interruption, the leader resumes the recovery like any failover after
        its promotion. `primary` is the new cluster record, and `notes` are the server records to store with it.

        Raises:
            RecoveryOpen, RecordChanged: Nothing was done.
            DeclarationRefused: Semi-synchronous replication could not be enabled, so the server was not recorded.
            LeaseLost, JournalUnavailable, JournalRefused, StaleFencingToken: The recovery may have been registered.
        """
        node, result = self._node, asyncio.get_running_loop().create_future()

        async def work() -> None:
            _join(recovery)
            if (guard := node.lease.guard()) is None or guard.token != recovery.fencing_token:
                raise JournalUnavailable("the lease has just ended")
            node.state.note_record(await node.consensus.register(recovery, recovery.steps, NO_BLOCK, 0))
            prepared = await self._prepare_adopted(recovery, guard)
            entry = await node.publish(str(new_uuid()), guard.token, primary, recovery.recovery_id, notes)
            if not result.done():
                result.set_result(None)
            ended = replace(prepared, state=RecoveryState.SUCCEEDED, epoch=entry.epoch, end_time=utc_now())
            outcome = f"{entry.endpoint} is the primary of epoch {entry.epoch}"
            step = Step(
                0, StepKind.PUBLISH, entry.endpoint, state=StepState.DONE, start_time=utc_now(), outcome=outcome
            )
            runner = self._runner(ended, guard)
            await self._finish(runner, runner.conclude(step))

        if not self.start(recovery.cluster_id, work, result, even_if_resting=True):
            raise RecoveryOpen(recovery.cluster_id, "about to be registered")
        task = self._working[recovery.cluster_id]
        await result
        await asyncio.wait([task], timeout=HOUSEKEEPING_S)

    async def _prepare_adopted(self, recovery: Recovery, guard: LeaseGuard) -> Recovery:
        """Prepare a manually promoted server before it is recorded as the primary; return the updated recovery.

        If a step fails, such as enabling semi-synchronous replication, close the recovery and raise
        `DeclarationRefused`.
        """
        node = self._node
        cluster = node.cluster(recovery.cluster_id, node.state.snapshot)
        # The hooks and the stores follow the publication, in a runner of their own.
        cluster = replace(cluster, means=Means(apply_timeout=node.apply_timeout))
        machine = RecoveryMachine(recovery, cluster, procedure=enable_wait_before_publication)
        runner = RecoveryRunner(node, machine, guard)
        await runner.perform(runner.start())
        if runner.recovery.state is not RecoveryState.RUNNING:
            node.state.note_record(await runner.close())
            raise DeclarationRefused(runner.recovery.error)
        return runner.recovery

    async def _end_attachment(self, failover: Recovery) -> None:
        """Cancel a rejoin or a rebuild that blocks a requested failover, and wait for its end."""
        running, task = (
            self._node.state.journal.open_recovery(failover.cluster_id),
            self._working.get(failover.cluster_id),
        )
        if running is not None and task is not None and running.kind.attaches:
            self.preempt(failover.cluster_id, f"{PREEMPTED_BY}{failover.failed}", promotes=True)
            await asyncio.wait([task], timeout=_PREEMPTION_S)

    async def run(
        self,
        recovery: Recovery,
        block_period: timedelta = NO_BLOCK,
        registered: asyncio.Future[Recovery] | None = None,
        notes: Sequence[MemberRecord] = (),
    ) -> None:
        """Store a new recovery in the Raft-replicated journal (register it), and run the recovery to its end.

        Args:
            block_period: The failover cooldown: refuse the recovery if the cluster's last failover is more recent.
            registered: Receives the recovery as soon as it is registered.
            notes: Changed server records, such as new roles, to store in the same Raft log entry.

        Raises:
            LeaseLost: The recovery was interrupted.
            DomainError, JournalRefused: The log refused the registration or a later write.
        """
        _join(recovery)
        is_short = recovery.kind in (RecoveryKind.FENCE, RecoveryKind.REWIND, RecoveryKind.REJOIN)
        if not recovery.kind.reconciles and not is_short:
            self._housekeeping.discard(recovery.cluster_id)
        guard = self._node.lease.guard()
        if guard is None:
            raise LeaseLost("the lease expired before the recovery started")
        member = self._node.state.member_at(recovery.cluster_id, recovery.failed)
        if member is not None and recovery.kind.begins_with_freeze:  # Another server may have its address.
            recovery = replace(recovery, failed_server_uuid=member.server_uuid)
        record = self._node.state.primaries.get(recovery.cluster_id)
        if record and recovery.kind.begins_with_freeze and self._node.policies.policy(record.cluster_id).may_degrade:
            # A requested failover must not rely on an outdated record either: the cluster may be degraded by now.
            recovery = replace(recovery, expected_version=recovery.expected_version or record.version)
        policy = describe_policy(self._node.policies.policy(recovery.cluster_id))
        runner = self._runner(replace(recovery, fencing_token=guard.token, policy=policy), guard)
        registry = self._node.state.registry
        self._registering[recovery.cluster_id] = recovery.kind
        try:
            actions = await runner.register(block_period, registry.policy_revision, notes)
        except RecoveryForbidden as forbidden:
            if recovery.started_by == AUTOMATIC:  # A repeated request starts it again.
                self._forbidden[recovery.cluster_id, recovery.failed] = registry, utc_now(), forbidden
            raise
        finally:
            del self._registering[recovery.cluster_id]
            self._end_registration(recovery.recovery_id)
        if registered is not None and not registered.done():
            registered.set_result(runner.recovery)
        await self._finish(runner, actions)

    async def resume(self, record: JournalRecord) -> None:
        """Continue an unfinished recovery, as after a change of leader; give it up after repeated internal errors."""
        _join(record.recovery)
        self._housekeeping.discard(record.recovery.cluster_id)
        guard = self._node.lease.guard()
        if guard is None:
            return
        stored = await self._node.consensus.resume(record.recovery.recovery_id, guard.token)
        recovery = replace(stored.recovery, fencing_token=guard.token, node=self._node.name)
        try:
            runner = self._runner(recovery, guard)
            await self._finish(runner, runner.take_over())
        except LeaseLost, DomainError, JournalUnavailable:
            raise
        except Exception as error:
            self._breaks[recovery.recovery_id] += 1
            if self._breaks[recovery.recovery_id] < _MAX_BREAKS:
                raise
            log.exception("recovery.closed_after_errors", extra={"recovery_id": recovery.recovery_id})
            await self._give_up(recovery.recovery_id, guard, error)

    async def _give_up(self, recovery_id: str, guard: LeaseGuard, error: Exception) -> None:
        """Close a recovery that cannot be finished: while it is open, it blocks all others of its cluster."""
        known = (await self._node.consensus.get(recovery_id)).recovery
        lost = [
            replace(step, state=StepState.UNKNOWN, error="the recovery was closed after repeated errors")
            for step in known.steps
            if step.state is StepState.RUNNING
        ]
        problem = (
            f"closed, because an internal error ended it {_MAX_BREAKS} times: {type(error).__name__}: {error};"
            " nothing was rolled back: check which server is writable, and see the statements listed in its steps"
        )
        state = RecoveryState.FAILED if known.state is RecoveryState.RUNNING else known.state
        ended = replace(known, fencing_token=guard.token, state=state, end_time=utc_now(), error=problem)
        guard.check(0)
        if lost:
            await self._node.consensus.record(ended, lost)
        self._node.state.note_record(await self._node.consensus.close(ended))
        self._changed()

    async def cancel(self, recovery_id: str, by: str) -> Recovery:
        """Roll back a recovery; return it once the rollback has begun.

        Raises:
            TooLateToCancel: It can no longer be rolled back.
            LeaseLost: It is not running on this node, or was interrupted.
        """
        runner = self._running.get(recovery_id)
        if runner is None:
            raise LeaseLost("it is not running on this node at the moment")
        return await runner.cancel(by)

    def preempt(self, cluster_id: str, by: str, *, promotes: bool = False) -> None:
        """Cancel a less urgent recovery of a cluster if one is running, so that a more urgent one can start.

        Args:
            by: The more urgent recovery, as text.
            promotes: Writes depend on the urgent recovery. Besides a topology change, also cancel a rejoin, a rebuild,
                a correction of settings, or a switchover that has not blocked writes yet.
        """
        for runner in self._running.values():
            is_less_urgent = runner.recovery.change is not None or (promotes and runner.recovery.is_preemptible)
            if runner.recovery.cluster_id == cluster_id and is_less_urgent:
                runner.preempt(by)

    def note_return(self, instance: Instance) -> None:
        """Let the running recovery of a cluster fence a former primary without delay."""
        for runner in self._running.values():
            if runner.recovery.failed == instance.key or runner.recovery.cluster_id == instance.cluster_id:
                runner.note_return(instance)

    def check_returned_primaries(self) -> None:
        """Notify each running recovery whose failed server has been seen taking writes since the recovery began."""
        for runner in self._running.values():
            failed = self._node.state.snapshot.instances.get(runner.recovery.failed)
            if failed is not None and _takes_writes_since(failed, runner.recovery.start_time):
                runner.note_return(failed)

    async def _finish(self, runner: RecoveryRunner, actions: Actions) -> None:
        recovery_id = runner.recovery.recovery_id
        self._running[recovery_id] = runner
        try:
            record = await runner.finish(actions)
        finally:
            del self._running[recovery_id]
        # Counted as closed before the journal's stream delivers the closed record.
        self._node.state.note_record(record)
        self._changed()

    def forbids(self, cluster_id: str, instance: InstanceKey) -> RecoveryForbidden | None:
        """Return the error with which the consensus service recently forbade a recovery of an instance, or None.

        The error no longer counts once downtimes, policies or other registry data have changed.
        """
        registry, since, forbidden = self._forbidden.get((cluster_id, instance), (None, None, None))
        recent = since is not None and utc_now() < since + _FORBIDDEN
        return forbidden if registry is self._node.state.registry and recent else None

    def _runner(self, recovery: Recovery, guard: LeaseGuard) -> RecoveryRunner:
        cluster = self._node.cluster(recovery.cluster_id, self._node.state.snapshot)
        return RecoveryRunner(self._node, RecoveryMachine(recovery, cluster), guard)


def _takes_writes_since(instance: Instance, begin: datetime | None) -> bool:
    seen = instance.reading.last_seen_time
    newer = begin is not None and seen is not None and seen > begin
    return newer and instance.takes_writes


_SLICE_S: Final = 0.005
"""Seconds after which the check of all clusters yields the event loop, which must renew a 0.3 s leader lease."""
_FREE_S: Final = 0.005
"""A check of all clusters that takes at most this many seconds, as with up to 1,000 servers, may repeat at once."""
_REST: Final = 9
"""After a slow check of all clusters, the control loop rests this many times as long: a 10% duty cycle."""
_MAX_REST_S: Final = 3.0
"""The most seconds between two checks of all clusters, so that one slow check cannot delay fencing for long."""

_AT_ONCE: Final = 4
"""The most recoveries that make progress at the same time.

More only slow each other down. On two cores, eight recoveries run four at a time were all done before any of eight
concurrent ones.
"""
_IDLE_S: Final = 3.0


class StartSlots:
    """Limits the number of recoveries that make progress at the same time.

    A recovery without a new step for three seconds is waiting for its servers, and does not delay others.
    """

    def __init__(self, clock_s: Callable[[], float] = monotonic_s) -> None:
        self._clock_s = clock_s
        self._moved: dict[str, tuple[int, float]] = {}

    def free(self, progress: Mapping[str, int]) -> bool:
        """Return whether another recovery may start.

        Args:
            progress: A number that increases with each step of a running recovery, by cluster.
        """
        now_s = self._clock_s()
        known = {cluster_id: moved for cluster_id, moved in self._moved.items() if cluster_id in progress}
        self._moved = {
            cluster_id: moved if moved[0] == progress[cluster_id] else (progress[cluster_id], now_s)
            for cluster_id, moved in known.items()
        }
        return sum(now_s - since_s < _IDLE_S for _, since_s in self._moved.values()) < _AT_ONCE

    def take(self, cluster_id: str) -> None:
        self._moved[cluster_id] = 0, self._clock_s()


class SurveyPace:
    """Decides when the next check of all clusters is due, from the duration of the last one."""

    def __init__(self) -> None:
        self._begun_s = self._worked_s = 0.0
        self._due_s = float("-inf")

    @property
    def is_due(self) -> bool:
        return monotonic_s() >= self._due_s

    @property
    def rest_s(self) -> float:
        return max(0.0, self._due_s - monotonic_s())

    def begin(self) -> None:
        self._begun_s, self._worked_s = monotonic_s(), 0.0

    @property
    def must_yield(self) -> bool:
        """Whether the running check of all clusters has used up its time slice, and must let other tasks run."""
        return monotonic_s() - self._begun_s >= _SLICE_S

    async def yield_to_loop(self, pause_s: float = 0.0) -> None:
        """Let other tasks run; that time does not count towards the duration of the check of all clusters."""
        self._worked_s += monotonic_s() - self._begun_s
        await asyncio.sleep(pause_s)
        self._begun_s = monotonic_s()

    def end(self) -> None:
        """Record the end of a check of all clusters; the next one is due after a pause."""
        now_s = monotonic_s()
        self._worked_s += now_s - self._begun_s
        self._due_s = now_s + min(_REST * self._worked_s, _MAX_REST_S) if self._worked_s > _FREE_S else now_s


def is_short_change(recovery: Recovery) -> bool:
    """Return whether a recovery is a topology change for whose end other requests wait, such as a purge."""
    return recovery.change_kind in _SHORT_CHANGES
