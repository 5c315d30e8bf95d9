"""KILL, REWIND and CHECK_ROWS: the commits that a former primary never acknowledged are rolled back. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.steps.command import Command, DryRun, StepResult
from services.recovery.core.steps.rebuild import DataCommand
from services.shared.topology.instance import Instance


@dataclass(frozen=True, kw_only=True)
class KillCommand(Command):
    """Let the agent kill a server if its commits wait for replicas: a fence by SQL would complete them.

    Attributes:
        process: The one that was the primary. The log of any other one is not rewound.
    """

    kind = StepKind.KILL
    hold = timedelta(seconds=10)

    process: int


class RewindCommand(Command):
    """Order the agent of a server that is about to start to save and cut `Recovery.rewound`."""

    kind = StepKind.REWIND
    hold = timedelta(seconds=10)

    def assume(self, dry_run: DryRun) -> StepResult:
        return self.done()


@dataclass(frozen=True, kw_only=True)
class CheckRowsCommand(DataCommand):
    """Check that every row which a rewind's transactions have changed is as it was before them.

    Attributes:
        rewind_id: The recovery that has cut them.
        has_failed: An earlier check has.
        tail: The file that the agent has saved.
    """

    kind = StepKind.CHECK_ROWS

    rewind_id: str
    has_failed: bool = False
    tail: bytes = b""

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        if self.has_failed:
            return RowsResult(self.step.number, StepState.FAILED, error="an earlier check of its rows has failed")
        return self.done()


@dataclass(frozen=True, slots=True, kw_only=True)
class RowsResult(StepResult):
    """Result of CHECK_ROWS if the rollback is not proven; `committed`: a row has changed, not only its check failed."""

    committed: bool = False
