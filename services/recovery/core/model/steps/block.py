"""AWAIT_WRITES and BLOCK: a healthy primary stops taking writes, for a switchover. Pure.

Before the block, a client drain gives the sessions of applications time to end. A session is young if it connected
recently: it probably serves one request, and ends by itself. An old session probably belongs to a connection pool.
"""

from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.operations import (
    KillSessions,
    SetReadLock,
    SetReadOnly,
    WaitForClients,
    WaitForLongWrites,
    build_undo,
)
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.command import Command, DryRun, StepResult
from services.recovery.core.model.steps.fence import fence_operations
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance


@dataclass(frozen=True)
class AwaitWritesCommand(Command):
    """Wait until no long write is running on a primary. Writes are not blocked meanwhile.

    Attributes:
        young_for: The age up to which a session counts as young. Zero if no client drain follows.
    """

    kind = StepKind.AWAIT_WRITES
    sql_handler = "block.await_writes"
    shows_progress = True

    young_for: timedelta = timedelta()


@dataclass(frozen=True, slots=True, kw_only=True)
class AwaitWritesResult(StepResult):
    """Result of AWAIT_WRITES; see `BlockCommand.last_old_id`."""

    last_old_id: int | None


def long_writes_step(primary: Instance, options: RecoveryOptions) -> Step:
    """Return the step that waits for long writes. By default it waits briefly, for a write that is about to end."""
    if options.kill_long_writes:  # A shutdown waits 30 s for its switchover.
        kill = WaitForLongWrites(kills=True, timeout=timedelta(seconds=20))
        return make_step(primary, StepKind.AWAIT_WRITES, (kill,), hold=timedelta(seconds=25))
    wait = WaitForLongWrites(timeout=options.wait_for_writes or timedelta(seconds=3))
    return make_step(primary, StepKind.AWAIT_WRITES, (wait,))


@dataclass(frozen=True)
class BlockCommand(Command):
    """Drain the clients of a primary, and make it read-only.

    Attributes:
        last_old_id: Sessions with a higher connection ID are young. None if no session is young.
    """

    kind = StepKind.BLOCK
    handler = "handlers.block"
    sql_handler = "block.block"
    hold = timedelta(seconds=15)
    phase = "block"

    last_old_id: int | None = None

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return BlockResult(self.step.number, StepState.DONE, gtid_set=server.executed_gtid_set)


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockResult(StepResult):
    """Result of BLOCK.

    Attributes:
        gtid_set: The GTID set that the primary had executed when it became read-only.
        end_of_log: The end of a MariaDB primary's binary log at that moment. None on MySQL, whose GTIDs are unique.
        since: Time from that moment to the end of the step. None if the primary was already read-only.
    """

    gtid_set: str
    end_of_log: BinlogPosition | None = None
    since: timedelta | None = None


def block_step(primary: Instance, client_drain_timeout: timedelta = timedelta()) -> Step:
    """Return the step that blocks writes. If sessions obstruct it, it turns into a fence, so it has a fence's undo."""
    fence = fence_operations(primary)
    # The undo restores a writable primary, even if an earlier attempt has already made it read-only.
    undo = build_undo(fence, SetReadOnly(False).apply(primary))
    drain = (WaitForClients(timeout=client_drain_timeout),) if client_drain_timeout else ()
    if primary.traits.lacks_super_read_only:
        return make_step(
            primary, StepKind.BLOCK, (*drain, SetReadLock(True), fence[0]), undo=(SetReadLock(False), *undo)
        )
    kill_sessions = (KillSessions(),) if drain else ()  # On MariaDB, the fence kills them.
    return make_step(primary, StepKind.BLOCK, (*drain, *kill_sessions, SetReadOnly(True)), undo=undo)
