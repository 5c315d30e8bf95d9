"""FENCE and LOCK_OUT: a server that must not take writes is made read-only. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import timedelta

from services.recovery.core.model.hooks import HookCall, HookPoint
from services.recovery.core.model.operations import (
    KeepReadLock,
    KillSessions,
    Operations,
    RefuseAllWrites,
    RefuseWriteTransactions,
    SetOfflineMode,
    SetReadOnly,
    SetSemiSync,
    dialect_of,
)
from services.recovery.core.model.step import Step, StepKind, StepState, step_on
from services.recovery.core.servers.record import EffectKind
from services.recovery.core.steps.command import Command, Context, DryRun, StepResult
from services.recovery.core.steps.read_only import refuse_writes
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.instance import Instance


@dataclass(frozen=True, kw_only=True)
class FenceCommand(Command):
    """Make a former primary read-only.

    Attributes:
        urgent: A failover waits for it: another server is not promoted yet.
        by_agent: Its agent is asked if SQL is not enough.
        kills: The agent may kill its process for that.
        hooks: The fencing hooks to call, in order, if it is still not fenced.
        interrupts: Another step is running on its server, and is ended instead of waited for.
    """

    kind = StepKind.FENCE
    hold = timedelta(seconds=5)
    probes = True

    urgent: bool = False
    by_agent: bool = False
    kills: bool = False
    hooks: tuple[HookCall, ...] = ()
    interrupts: bool = False

    def begin(self, context: Context) -> Command:
        command = replace(self, was_primary=context.was_primary(self.step.instance))
        if self.step.instance != self.recovery.failed:  # The agent and the hooks act on the failed server.
            return command
        return replace(
            command,
            urgent=self.recovery.successor is None,
            by_agent=context.has_agent,
            hooks=context.hook_calls(HookPoint.FENCE),
        )

    def assume(self, dry_run: DryRun) -> StepResult:
        assert self.step.instance is not None
        server = dry_run.server(self.step.instance)
        is_down = server.stalled or not server.reading.last_check_valid
        if is_down and self.by_agent:
            return replace(self.done("its agent confirms that its process has ended, or kills it"), gone=True)
        if is_down and dry_run.fence_required:
            return self.done("policy requires it: no server is promoted unless this step or a fencing hook succeeds")
        if server.stalled and server.reading.last_check_valid:
            return FenceResult(self.step.number, StepState.FAILED, error="it cannot commit", locked_out=True)
        return super().assume(dry_run)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return FenceResult(self.step.number, StepState.DONE, reading=server)

    @classmethod
    def effects(cls, step: Step) -> Iterator[EffectKind]:
        yield from super().effects(step)
        if may_have_ended_wait(step):
            yield EffectKind.WAIT_IN_DOUBT


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceResult(StepResult):
    """Result of FENCE.

    Attributes:
        wrote: The server has written transactions of its own to its binary log since its start; None = not known.
        was_shut_down: MySQL was shut down normally after its last own transaction; None = not known.
        was_waiting: Its wait for replicas was enabled when the fence began; None = not read.
        log_end: The end of its binary log, if it has not written since its start; None = not read.
        still_written: Accounts with more privileges can still write there.
        refused: The server is alive, and has refused the connection or a statement.
        locked_out: It is not read-only, because it cannot commit; but its clients are disconnected and locked out.
    """

    wrote: bool | None = None
    was_shut_down: bool | None = None
    was_waiting: bool | None = None
    log_end: BinlogPosition | None = None
    still_written: bool = False
    refused: bool = False
    locked_out: bool = False


def fence_step(failed: Instance, *, is_held_up: bool = False) -> Step:
    """Return the fence of a server; `is_held_up`: setting only `read_only` has just failed there."""
    operations = fence_operations(failed, is_held_up=is_held_up)
    if failed.stalled:  # The rest is sent only if its disk works again, and must then be undone too.
        operations = tuple(dict.fromkeys((*_lock_out_stalled(failed), *operations)))
    return step_on(failed, StepKind.FENCE, operations, reversible=failed.read_only is False)


def final_fence_step(server: Instance, *, is_held_up: bool = False) -> Step:
    """Return the fence of a server that must stay read-only, also if the recovery is rolled back."""
    return replace(fence_step(server, is_held_up=is_held_up), undo=())


def is_held_up_by_own_commits(server: Instance) -> bool:
    """Return whether a server is writable, and its commits wait for replicas that it lacks; `read_only` waits too."""
    waits = server.semi_sync.lacks_replicas and server.semi_sync.source_status is not False
    return server.reading.last_check_valid and server.writable and waits


def fence_operations(instance: Instance, *, is_held_up: bool = False) -> Operations:
    """Return the operations of a fence: no account can write, and no waiting commit is acknowledged to its client.

    A semi-synchronous MySQL primary without replicas acknowledges its commits at its timeout, and `super_read_only`
    waits for them. So applications are disconnected first, which needs no lock. See also `execute/fence.py`.

    MariaDB needs the global read lock for that, which also holds up the applier. So a replica gets it only once a
    client has overridden `tx_read_only`.
    """
    if dialect_of(instance).mariadb:
        refusal = RefuseAllWrites(administrators=instance.super_read_only), KillSessions()
        applies = any(channel.sql_state is ThreadState.ON for channel in instance.channels)
        needs_lock = not instance.super_read_only and (instance.overrides_fence or not applies)
        # An applier may wait for replicas that have left, and `read_only` for it. Once an attempt has failed, that
        # wait is ended. The clients are locked out first, so it acknowledges nothing to them.
        waits = (is_held_up or instance.is_partly_fenced) and instance.semi_sync.source_enabled
        end_of_wait = RefuseWriteTransactions(), KillSessions(), SetSemiSync(source=False)
        release = end_of_wait if waits and (applies or instance.upstreams) else ()
        return (*release, *refusal, *((KeepReadLock(),) if needs_lock else ()))
    if not instance.semi_sync.source_enabled:
        return SetReadOnly(True), KillSessions()
    return SetOfflineMode(True), SetReadOnly(True), KillSessions(), SetSemiSync(source=False), SetOfflineMode(False)


def _lock_out_stalled(instance: Instance) -> Operations:
    """Return the part of a fence that takes effect while commits wait for the disk, and `read_only` for them."""
    if dialect_of(instance).mariadb:
        # Not `RefuseAllWrites`, which needs a temporary file.
        return RefuseWriteTransactions(), KillSessions(), refuse_writes(instance)
    return SetOfflineMode(True), RefuseWriteTransactions(), KillSessions()


def may_have_ended_wait(step: Step) -> bool:
    """Return whether a step is a fence that switches semi-sync off, and lost its connection after a change.

    The lock-out of a stalled primary leaves the wait as it is.
    """
    if (step.kind, step.state) != (StepKind.FENCE, StepState.UNKNOWN) or step.end_time is None:
        return False
    return bool(step.operations_of(SetSemiSync)) and not step.operations_of(RefuseWriteTransactions)


class LockOutCommand(Command):
    """Stays planned in its recovery. The watcher of deposed primaries sends it: see `Executor.await_answer`."""

    kind = StepKind.LOCK_OUT


def lock_out_step(failed: Instance) -> Step:
    """Return the planned step for a failed primary that was not fenced: the first statement of its fence.

    It waits for nothing, so it can be sent as soon as that server responds again.
    """
    outcome = "sent as soon as this server responds again"
    return step_on(failed, StepKind.LOCK_OUT, fence_step(failed).operations[:1], outcome=outcome)
