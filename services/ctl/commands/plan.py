"""What a recovery would do.

For a topology in a file, `python -m services.recovery.offline` makes the plan.
"""

from typing import Final

from google.protobuf import json_format
from primacy.recovery.v1 import policy_pb2, recovery_pb2

from services.ctl.arguments import parse_endpoint, parse_instance
from services.ctl.client import RECOVERY, Suite
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.session import CommandSession
lazy from services.ctl.commands.recoveries import RecoveryOrPlan
lazy from services.ctl.program import end_as, run_program
lazy from services.ctl.views.plan import DEATHS, plan_lines
lazy from services.ctl.views.registry import why_held_back

_OFFLINE: Final = "services.recovery.offline"
_EXITS: Final = {0: Exit.OK, 1: Exit.REFUSED, 2: Exit.USAGE, 3: Exit.NOT_FOUND}
_KIND: Final = "RECOVERY_KIND_"
KINDS: Final = {
    name.removeprefix(_KIND).lower().replace("_", "-"): number
    for name, number in recovery_pb2.RecoveryKind.items()
    if number
}


async def show_plan(
    session: CommandSession[RecoveryOrPlan], instance: str, kind: str = "", successor: str = "", *, full: bool
) -> Exit:
    """Show the plan of a recovery; `kind` is a key of `KINDS`, empty = the one that the death of the instance needs."""
    request = recovery_pb2.PlanRequest(
        instance=instance,
        kind=recovery_pb2.RecoveryKind.ValueType(KINDS[kind] if kind else 0),
        successor=successor and parse_endpoint(successor),
    )
    held_back = await _held_back(session.suite, request) if session.output is OutputFormat.TEXT else ""
    plan = (await session.suite.first(RECOVERY.call(lambda stub: stub.Plan, request))).plan
    session.show(lambda: plan_lines(plan, held_back, full=full), {"plan": plan})
    return Exit.OK if (plan.successor and not plan.refusal) or plan.impact.changes_nothing else Exit.REFUSED


async def _held_back(suite: Suite, request: recovery_pb2.PlanRequest) -> str:
    """Return why a plan would not be carried out automatically; empty = it would, or this is unknown."""
    if request.kind not in DEATHS:
        return ""
    asked = policy_pb2.GetPolicyRequest(instance=request.instance)
    try:
        return why_held_back(await suite.first(RECOVERY.call(lambda stub: stub.GetPolicy, asked)))
    except CtlError:
        return ""


def show_offline_plan(
    session: CommandSession[RecoveryOrPlan], snapshot: str, failed: str, kind: str, successor: str, *, full: bool
) -> None:
    """Show a plan as `show_plan` does, for the topology in a file; exit unless there is one."""
    arguments = ["--failed", str(parse_instance(failed)), "--any-target"]
    arguments += ["--kind", kind] if kind else []
    arguments += ["--target", str(parse_instance(successor))] if successor else []
    done = run_program(_OFFLINE, (*arguments, "--", snapshot), capture=True)
    if done.stdout:
        plan = json_format.Parse(done.stdout, recovery_pb2.Plan())
        session.show(lambda: plan_lines(plan, full=full), {"plan": plan})
    end_as(done, _EXITS)
