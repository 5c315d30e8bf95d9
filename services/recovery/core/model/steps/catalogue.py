"""The class of each kind of step. Pure.

To add a kind of step, add a member to `StepKind` and to its enum in `recovery.proto`, and list its class here. If the
step runs on a server, also list its function in `execute/executor.py`.
"""

from __future__ import annotations

from typing import Final

from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.apply import ApplyCommand
from services.recovery.core.model.steps.attach import AttachCommand
from services.recovery.core.model.steps.block import AwaitWritesCommand, BlockCommand
from services.recovery.core.model.steps.catch_up import CatchUpCommand
from services.recovery.core.model.steps.change import ChangeCommand, UndoCommand
from services.recovery.core.model.steps.choose import ChooseCommand
from services.recovery.core.model.steps.command import Command
from services.recovery.core.model.steps.configure import ConfigureCommand, SemiSyncCommand
from services.recovery.core.model.steps.demote import DemoteCommand
from services.recovery.core.model.steps.detach import DetachCommand
from services.recovery.core.model.steps.fence import FenceCommand, LockOutCommand
from services.recovery.core.model.steps.freeze import FreezeCommand
from services.recovery.core.model.steps.hook import HookCommand
from services.recovery.core.model.steps.log_in import LogInCommand
from services.recovery.core.model.steps.preflight import PreflightCommand
from services.recovery.core.model.steps.promote import PromoteCommand
from services.recovery.core.model.steps.publish import PublishCommand, RouteCommand, StoreCommand
from services.recovery.core.model.steps.read_only import MakeReadOnlyCommand, MakeWritableCommand
from services.recovery.core.model.steps.rebuild import (
    CompareCommand,
    CopyCommand,
    ExportCommand,
    InventoryCommand,
    PrepareCommand,
)
from services.recovery.core.model.steps.reconnect import ReconnectCommand
from services.recovery.core.model.steps.repoint import RepointCommand
from services.recovery.core.model.steps.rescue import EndRescueCommand, RescueCommand
from services.recovery.core.model.steps.restore import RestoreCommand
from services.recovery.core.model.steps.rewind import CheckRowsCommand, KillCommand, RewindCommand
from services.recovery.core.model.steps.suspend import SuspendCommand
from services.recovery.core.model.steps.upstream import UpstreamCommand
from services.recovery.core.model.steps.verify import VerifyCommand

_CLASSES: Final[tuple[type[Command], ...]] = (
    PreflightCommand,
    FenceCommand,
    LockOutCommand,
    AwaitWritesCommand,
    DemoteCommand,
    LogInCommand,
    BlockCommand,
    FreezeCommand,
    RescueCommand,
    EndRescueCommand,
    KillCommand,
    RewindCommand,
    CheckRowsCommand,
    ChooseCommand,
    SemiSyncCommand,
    ConfigureCommand,
    UpstreamCommand,
    SuspendCommand,
    CatchUpCommand,
    ApplyCommand,
    PromoteCommand,
    MakeReadOnlyCommand,
    MakeWritableCommand,
    PublishCommand,
    RepointCommand,
    AttachCommand,
    InventoryCommand,
    PrepareCommand,
    ExportCommand,
    CopyCommand,
    CompareCommand,
    RestoreCommand,
    DetachCommand,
    VerifyCommand,
    HookCommand,
    StoreCommand,
    RouteCommand,
    ChangeCommand,
    UndoCommand,
    ReconnectCommand,
)
COMMANDS: Final = {command.kind: command for command in _CLASSES}


def get_command_class(step: Step) -> type[Command]:
    return COMMANDS[step.kind]


def as_command(step: Step | Command) -> Command:
    """Wrap a step in its command class, with default arguments. A command is returned unchanged."""
    return step if isinstance(step, Command) else get_command_class(step)(step)
