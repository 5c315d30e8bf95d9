"""CHOOSE: the choice of a server, with its reason. Pure."""

from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.command import Command


class ChooseCommand(Command):
    """This command never runs. A procedure records its choice as a step that has already ended."""

    kind = StepKind.CHOOSE
