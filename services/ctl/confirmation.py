"""Shows the plan of a request at a terminal, asks if it gives up data, and binds the request to that plan."""

from collections.abc import Callable
from typing import Any

from primacy.advice.v1.impact_pb2 import Impact

from services.ctl.client import Call
from services.ctl.prompt import can_ask, require_consent
from services.ctl.session import CommandSession
lazy from services.ctl.views.impact import impact_lines
lazy from services.shared.narration.impact import gives_up_data


async def dry_run(session: CommandSession[Any], call: Call[Any]) -> Any:
    """Return the response to a call with `validate_only`."""
    request = call.request
    request.validate_only = True
    try:
        return await session.suite.leader(call)
    finally:
        request.validate_only = False


async def confirm_plan(
    session: CommandSession[Any], call: Call[Any], impact_of: Callable[[Any], Impact], *, skip: bool
) -> None:
    """At a terminal, bind a call to its plan, which `impact_of` finds in a response; a script is never asked."""
    if skip or not can_ask(session.output):
        return
    impact = impact_of(await dry_run(session, call))
    if impact.gives_up:
        session.show_progress(*impact_lines(impact))
    bind(call.request, impact, asks=gives_up_data(impact))


def bind(request: Any, impact: Impact, *, asks: bool) -> None:
    """Bind a request to a plan that was shown; raise `CtlError` if it `asks`, and the user declines."""
    if asks:
        require_consent("Continue?")
    request.confirmed.CopyFrom(impact)
    request.confirmed.SetInParent()
