"""FENCE and LOCK_OUT: a server that must not take writes is made read-only. Pure.

A fence makes a server read-only and disconnects its clients. The order of its statements matters. Example on MySQL:

1. A client's commit on db1 waits for a semi-sync acknowledgement, but the replicas of db1 have left.
2. `super_read_only` waits for that commit.
3. Disabling semi-sync would complete the commit, and tell the client that a write succeeded which no replica has.
4. So the fence first disconnects the clients with `offline_mode`, and disables semi-sync only afterwards.
"""

from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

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
)
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.command import Command, DryRun, RunState, StepResult
from services.recovery.core.model.steps.read_only import refuse_writes
from services.shared.topology.instance import Instance

UNNAMED_CLIENT: Final = "a privileged client"
"""Stands in the text of a step for a client that has written despite a fence, and was gone before it was seen."""


@dataclass(frozen=True, kw_only=True)
class FenceCommand(Command):
    """Make a former primary read-only.

    Attributes:
        urgent: A failover is waiting for this fence, and has not chosen a successor yet.
        by_agent: Ask the server's agent to fence it if SQL is not enough.
        kills: The agent may kill the server's process.
        hooks: The fencing hooks to call, in order, if the server is still not fenced.
        interrupts: Another step is running on the server. The fence ends that step instead of waiting for it.
    """

    kind = StepKind.FENCE
    handler = "handlers.fence"
    sql_handler = "fence.fence"
    hold = timedelta(seconds=5)
    probes = True

    urgent: bool = False
    by_agent: bool = False
    kills: bool = False
    hooks: tuple[HookCall, ...] = ()
    interrupts: bool = False

    def begin(self, run: RunState) -> Command:
        command = replace(self, was_primary=run.cluster.may_be_former_primary(self.step.instance))
        if self.step.instance != self.recovery.failed:  # The agent and the hooks act on the failed server.
            return command
        return replace(
            command,
            urgent=self.recovery.successor is None,
            by_agent=run.has_agent,
            hooks=run.list_hook_calls(HookPoint.FENCE),
        )

    def assume(self, dry_run: DryRun) -> StepResult:
        """Return the result in a dry run. An agent or a required fence is assumed to succeed on a server that is down.

        Without either, a stalled server that responds is only locked out.
        """
        assert self.step.instance is not None
        server = dry_run.server(self.step.instance)
        is_down = server.stalled or not server.responds
        if is_down and self.by_agent:
            return replace(self.done("its agent confirms that its process has ended, or kills it"), gone=True)
        if is_down and dry_run.fence_required:
            return self.done("policy requires it: no server is promoted unless this step or a fencing hook succeeds")
        if server.stalled and server.responds:
            return FenceResult(self.step.number, StepState.FAILED, error="it cannot commit", locked_out=True)
        return super().assume(dry_run)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return FenceResult(self.step.number, StepState.DONE, reading=server)


@dataclass(frozen=True, slots=True)
class UnacknowledgedCount:
    """How many commits a server had completed without a semi-sync acknowledgement at a time; None if unknown."""

    count: int | None
    read_time: datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceResult(StepResult):
    """Result of FENCE.

    Attributes:
        wrote: Whether the server has logged transactions of its own since its start. None if unknown.
        was_shut_down: Whether MySQL was shut down normally after its last own transaction. None if unknown.
        was_waiting: Whether the semi-sync wait was enabled when the fence began. None if it was not read.
        wrote_between_starts: Whether a process between that of the failover and the present one has logged a
            transaction. None if unknown, or if the present one has.
        unacknowledged: MariaDB's count from when its clients had been disconnected. None if it was not read.
        still_written: Accounts with more privileges can still write there.
        refused: The server is alive, and has refused the connection or a statement.
        locked_out: The server is not read-only, because it cannot commit. But its clients are disconnected and locked
            out.
    """

    wrote: bool | None = None
    was_shut_down: bool | None = None
    was_waiting: bool | None = None
    wrote_between_starts: bool | None = None
    unacknowledged: UnacknowledgedCount | None = None
    still_written: bool = False
    refused: bool = False
    locked_out: bool = False


def fence_step(server: Instance, *, commits_wait: bool = False) -> Step:
    """Return the step that fences a server.

    Args:
        commits_wait: Commits there are known to wait for semi-sync replicas, and would hold up the fence.
    """
    operations = fence_operations(server, commits_wait=commits_wait)
    if server.stalled:  # The full fence follows only if the disk works again. The undo must cover it too.
        # `dict.fromkeys` drops the operations that occur in both, and keeps the order.
        operations = tuple(dict.fromkeys((*_stalled_lock_out_operations(server), *operations)))
    return make_step(server, StepKind.FENCE, operations, reversible=server.read_only is False)


def final_fence_step(server: Instance, *, commits_wait: bool = False) -> Step:
    """Return the fence of a server that must stay read-only, also if the recovery is rolled back."""
    return replace(fence_step(server, commits_wait=commits_wait), undo=())


def is_held_up_by_own_commits(server: Instance) -> bool:
    """Return whether a writable server has too few semi-sync replicas, so that commits and `read_only` would hang."""
    return server.writable and server.may_have_waiting_commits


def fence_operations(instance: Instance, *, commits_wait: bool = False) -> Operations:
    """Return the operations of a fence: no account can write, and no waiting commit is acknowledged to its client.

    The module's docstring explains the order on MySQL. See also `execute/fence.py`.

    MariaDB needs the global read lock to stop privileged accounts, and that lock also blocks the applier. So a replica
    gets the lock only after a client has overridden `tx_read_only`.
    """
    if instance.traits.lacks_super_read_only:
        refusal = RefuseAllWrites(administrators=instance.super_read_only), KillSessions()
        is_applying = any(channel.is_applying for channel in instance.channels)
        needs_lock = not instance.super_read_only and (instance.overrides_fence or not is_applying)
        # The applier may be waiting for semi-sync replicas that have left, and would then wait again with each
        # transaction. So if that is known, or after a failed attempt, the fence disables semi-sync. It locks out the
        # clients first, so that none of them sees a waiting commit succeed.
        must_end_wait = (commits_wait or instance.is_partly_fenced) and instance.semi_sync.source_enabled
        release = (SetSemiSync(source=False),) if must_end_wait and (is_applying or instance.upstreams) else ()
        return (*refusal, *release, *((KeepReadLock(),) if needs_lock else ()))
    if not instance.semi_sync.source_enabled:
        return SetReadOnly(True), KillSessions()
    return SetOfflineMode(True), SetReadOnly(True), KillSessions(), SetSemiSync(source=False), SetOfflineMode(False)


def _stalled_lock_out_operations(instance: Instance) -> Operations:
    """Return the part of a fence that works while commits wait for the disk. `read_only` would hang behind them."""
    if instance.traits.lacks_super_read_only:
        # Not `RefuseAllWrites`, which needs a temporary file.
        return RefuseWriteTransactions(), KillSessions(), refuse_writes(instance)
    return SetOfflineMode(True), RefuseWriteTransactions(), KillSessions()


class LockOutCommand(Command):
    """A step that stays planned in its recovery. `Executor.await_answer` sends it when the old primary responds."""

    kind = StepKind.LOCK_OUT


def lock_out_step(failed: Instance) -> Step:
    """Return the planned step for a failed primary that was not fenced: the first statement of its fence.

    That statement waits for no lock, so it can be sent as soon as the server responds again.
    """
    outcome = "sent as soon as this server responds again"
    return make_step(failed, StepKind.LOCK_OUT, fence_step(failed).operations[:1], outcome=outcome)


def complete_lock_out(lock_out: Step, expected: Instance, found: Instance) -> Step | None:
    """Return what must follow a lock-out that has met a new installation at the address of a former primary.

    No fence completes that lock-out, and `offline_mode` would keep discovery from ever reading the server.
    """
    is_other = bool(found.server_uuid and expected.server_uuid) and found.server_uuid != expected.server_uuid
    if not is_other or not lock_out.get_operations(SetOfflineMode):
        return None
    return replace(lock_out, operations=(SetReadOnly(True), SetOfflineMode(False)))
