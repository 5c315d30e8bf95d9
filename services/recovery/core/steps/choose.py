"""CHOOSE: the choice of a server, with its reason. Pure."""

from __future__ import annotations

from services.recovery.core.model.step import StepKind
from services.recovery.core.steps.command import Command


class ChooseCommand(Command):
    """Never run: a procedure records its choice as a step that has ended."""

    kind = StepKind.CHOOSE
