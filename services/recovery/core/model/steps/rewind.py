"""KILL, REWIND and CHECK_ROWS: the commits that a former primary never acknowledged are rolled back. Pure."""

from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.command import Command, DryRun, StepResult
from services.recovery.core.model.steps.rebuild import DataCommand
from services.shared.topology.instance import Instance


@dataclass(frozen=True, kw_only=True)
class KillCommand(Command):
    """Let the agent kill a server whose commits wait for replicas. A fence by SQL would complete those commits.

    Attributes:
        process: Identifies the process that was the primary. The log of any other process is not rewound.
        unacknowledged_count: See `AcknowledgedTransactions`. With another count, clients may have seen the commits.
    """

    kind = StepKind.KILL
    handler = "with_agents.kill"
    sql_handler = "rewind.find_waiting_commits"
    hold = timedelta(seconds=10)

    process: int
    unacknowledged_count: int | None = None


class RewindCommand(Command):
    """Order an agent to save the transactions `Recovery.rewound`, and to cut them from the log before mysqld starts."""

    kind = StepKind.REWIND
    handler = "with_agents.rewind"
    hold = timedelta(seconds=10)

    def assume(self, dry_run: DryRun) -> StepResult:
        return self.done()


@dataclass(frozen=True, kw_only=True)
class CheckRowsCommand(DataCommand):
    """Check that the rewound transactions have left no trace in the rows that they changed.

    Attributes:
        rewind_id: ID of the recovery that cut the transactions.
        has_failed: True if an earlier row check failed.
        tail: The end of the binary log, which the agent saved before it cut it.
    """

    kind = StepKind.CHECK_ROWS
    handler = "with_agents.check_rows"
    sql_handler = "rewind.check_rows"

    rewind_id: str
    has_failed: bool = False
    tail: bytes = b""

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        if self.has_failed:
            return RowsResult(self.step.number, StepState.FAILED, error="an earlier check of its rows has failed")
        return self.done()


@dataclass(frozen=True, slots=True, kw_only=True)
class RowsResult(StepResult):
    """Result of CHECK_ROWS if the rollback is not proven.

    Attributes:
        committed: True if a row has really changed. False if the rows only could not be checked.
    """

    committed: bool = False
