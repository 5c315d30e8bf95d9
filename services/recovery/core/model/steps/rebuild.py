"""INVENTORY, PREPARE, EXPORT, COPY and COMPARE: the data of a server is replaced with a copy. Pure."""

from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.model.operations import AllowDonor, Clone, Operations, PersistReadOnly, SetReadOnly
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.copies import (
    BY_AGENTS,
)
from services.recovery.core.model.servers.inventory import Inventory
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.attach import ChannelCommand
from services.recovery.core.model.steps.command import Command, DryRun, RunState, StepResult
from services.recovery.core.model.steps.hook import HookCommand
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED, Role

MAX_RESTART_S: Final = 600.0
"""How long a copy may take to start. A clone first applies the redo log that its donor has written meanwhile."""


class DataCommand(Command):
    """A step whose duration grows with the data."""

    shows_progress = True


class InventoryCommand(DataCommand):
    """List the tables of a donor."""

    kind = StepKind.INVENTORY
    sql_handler = "rebuild.take_inventory"


@dataclass(frozen=True, slots=True, kw_only=True)
class InventoryResult(StepResult):
    """Result of INVENTORY."""

    inventory: Inventory


class PrepareCommand(ChannelCommand):
    """Check that a server can be copied and attached, and install the plugins for that."""

    kind = StepKind.PREPARE
    handler = "handlers.prepare"
    sql_handler = "rebuild.prepare"
    hold = timedelta(seconds=30)


@dataclass(frozen=True, kw_only=True)
class ExportCommand(DataCommand):
    """Write a server's errant transactions to files. `rewound` and `rewind_id` come from its member record.

    Attributes:
        is_comparable: False if the server or the primary may have reused GTIDs, so that the export must find those.
    """

    kind = StepKind.EXPORT
    handler = "handlers.export"
    sql_handler = "rebuild.export"

    rewound: str = ""
    rewind_id: str = ""
    is_comparable: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportResult(StepResult):
    """Result of EXPORT, if it has written files.

    Attributes:
        name: The name of their directory.
        is_unacknowledged: No client saw any of the transactions committed.
    """

    name: str
    is_unacknowledged: bool

    def with_copies(self, problems: Mapping[str, str]) -> StepResult:
        """Return the result after each other node has stored a copy, or has a problem. A single node needs no copy."""
        holders = sorted(node for node, problem in problems.items() if not problem)
        if holders:
            return replace(self, outcome=f"{self.outcome}; copied to {', '.join(holders)}")
        if not problems or self.is_unacknowledged:
            return self
        causes = "; ".join(f"{node}: {problem}" for node, problem in sorted(problems.items()))
        error = f"no other node has stored a copy of its export ({causes}), so its data is kept; repair one of them"
        return StepResult(self.number, StepState.FAILED, error=error)


class CopyCommand(DataCommand):
    """Replace all data of a server with a copy of the step's source.

    The step's `subject` names the agents or the hook that make the copy. If it is empty, the clone plugin is used.
    """

    kind = StepKind.COPY
    handler = "handlers.copy"
    sql_handler = "rebuild.clone"
    hold = timedelta(seconds=30)

    def begin(self, run: RunState) -> Command:
        if self.step.subject in ("", BY_AGENTS):
            return self
        (call,) = run.list_hook_calls(HookPoint.REBUILD)
        return CopyByHookCommand(self.step, self.recovery, self.instance, call=call)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        primary = dry_run.server(self.successor)
        dry_run.update(
            replace(server, executed_gtid_set=primary.executed_gtid_set, mariadb_gtid_state=primary.mariadb_gtid_state)
        )
        return self.done(f"all its data is replaced with a copy of {self.step.source}")

    @classmethod
    def get_role_after(cls, step: Step, before: Role, recovery: Recovery) -> Role | None:
        """Return COPYING from the intent on, because the data may be gone. A skipped copy has deleted nothing."""
        if step.state in (StepState.RUNNING, StepState.DONE):
            return Role.COPYING
        if step.state is StepState.SKIPPED and recovery.begun_copy is None:
            return before if before in REPLACED else Role.LEFT
        return None


@dataclass(frozen=True, kw_only=True)
class CopyByHookCommand(CopyCommand, HookCommand):
    """A copy that the `rebuild` hook makes."""

    handler = "handlers.copy_by_hook"


def build_skipped_copy_result(number: int, reason: str) -> StepResult:
    """Return the result of a copy that has deleted nothing; see `Recovery.begun_copy`."""
    return StepResult(number, StepState.SKIPPED, error=f"{reason}; its data is unchanged")


def clone_operations(donor: InstanceKey) -> Operations:
    """Return the operations of a clone. MySQL refuses it with `super_read_only`, and may restart writable after it."""
    return AllowDonor(donor), PersistReadOnly(), SetReadOnly(True, administrators=False), Clone(donor)


@dataclass(frozen=True, kw_only=True)
class CompareCommand(DataCommand):
    """Compare the tables of a copy with the tables of its donor, which is the step's source.

    Attributes:
        is_clone: The clone plugin has made the copy, and not agents or a hook.
        donor: The donor's tables before the copy. If None, they are read now.
    """

    kind = StepKind.COMPARE
    sql_handler = "rebuild.compare_copy"

    is_clone: bool = True
    donor: Inventory | None = None

    @classmethod
    def get_role_after(cls, step: Step, before: Role, recovery: Recovery) -> Role | None:
        return Role.LEFT if step.state is StepState.DONE else Role.COPYING
