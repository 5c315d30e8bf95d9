"""Shows the plan of a request at a terminal, asks if it gives up data, and binds the request to that plan."""

from collections.abc import Callable
from typing import Any, Final

from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1 import policy_pb2, recovery_pb2

from services.ctl.client import GET_STATUS, Call
from services.ctl.failure import CtlError, Exit
from services.ctl.prompt import can_ask, require_consent
from services.ctl.session import CommandSession
lazy from services.ctl.views.impact import impact_lines
lazy from services.shared.group_version import GroupVersion
lazy from services.shared.narration.impact import gives_up_data

_DRY_RUN_SINCE_0_4: Final = (
    policy_pb2.AcknowledgeRequest,
    recovery_pb2.CancelRecoveryRequest,
    recovery_pb2.StartRecoveryRequest,
    recovery_pb2.StartRejoinRequest,
)
"""A node of 0.3 ignores `validate_only` in these requests, and carries them out."""


async def _has_dry_run(session: CommandSession[Any], call: Call[Any]) -> bool:
    if not isinstance(call.request, _DRY_RUN_SINCE_0_4):
        return True
    return (await session.suite.first(GET_STATUS)).group_version >= GroupVersion.V0_4


async def dry_run(session: CommandSession[Any], call: Call[Any]) -> Any:
    """Return the response to a call with `validate_only`."""
    if not await _has_dry_run(session, call):
        raise CtlError("this command has no plan until the upgrade of all nodes is finished", Exit.REFUSED)
    return await _send_dry_run(session, call)


async def _send_dry_run(session: CommandSession[Any], call: Call[Any]) -> Any:
    request = call.request
    request.validate_only = True
    try:
        return await session.suite.leader(call)
    finally:
        request.validate_only = False


async def confirm_plan(
    session: CommandSession[Any],
    call: Call[Any],
    impact_of: Callable[[Any], Impact],
    *,
    skip: bool,
    may_lose_data: bool = True,
) -> None:
    """At a terminal, bind a call to its plan, which `impact_of` finds in a response; a script is never asked.

    A node of an earlier release describes no plan. The person is then asked, if the call `may_lose_data` there.
    """
    if skip or not can_ask(session.output):
        return
    impact = impact_of(await _send_dry_run(session, call)) if await _has_dry_run(session, call) else Impact()
    if not impact.headline:
        if may_lose_data:
            require_consent("Until the upgrade is finished, the nodes cannot say what this gives up. Continue?")
        return
    if impact.gives_up:
        session.show_progress(*impact_lines(impact))
    bind(call.request, impact, asks=gives_up_data(impact))


def bind(request: Any, impact: Impact, *, asks: bool) -> None:
    """Bind a request to a plan that was shown; raise `CtlError` if it `asks`, and the user declines."""
    if asks:
        require_consent("Continue?")
    request.confirmed.CopyFrom(impact)
    request.confirmed.SetInParent()
