"""UPSTREAM: channels from outside the cluster. Pure."""

from datetime import timedelta

from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.command import Command


class UpstreamCommand(Command):
    """Create, start, stop or remove such channels. The step's `purpose` describes the change."""

    kind = StepKind.UPSTREAM
    sql_handler = "upstream.change_upstreams"
    hold = timedelta(seconds=30)
    is_guarded = False  # The upstream can send a deleted relay log again.
