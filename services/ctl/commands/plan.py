"""`primacy plan` and `preflight`: what a recovery would do, and what would break or delay it.

For a topology in a file, `plan` starts `python -m services.recovery.offline`, which has the planner.
"""

from __future__ import annotations

import sys
from typing import Annotated, Final

import typer
from google.protobuf import json_format
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import policy_pb2, recovery_pb2

from services.ctl.arguments import FullPlanOption, parse_endpoint, parse_instance
from services.ctl.client import ANALYSIS, RECOVERY, Suite
from services.ctl.commands.findings import complete_advice
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.program import end_as, run_program
from services.ctl.render import Renderer
from services.ctl.session import CommandSession, command
from services.ctl.text import enum_word
from services.ctl.views.plan import DEATHS, plan_lines, preflight_lines, would_break
from services.ctl.views.registry import why_held_back

_OFFLINE: Final = "services.recovery.offline"
_EXITS: Final = {0: Exit.OK, 1: Exit.REFUSED, 2: Exit.USAGE, 3: Exit.NOT_FOUND}
_KIND: Final = "RECOVERY_KIND_"
KINDS: Final = {
    name.removeprefix(_KIND).lower().replace("_", "-"): number
    for name, number in recovery_pb2.RecoveryKind.items()
    if number
}


@command(timeout="10s")
async def plan(
    session: CommandSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="The instance that is assumed to be dead.")] = "",
    failed: Annotated[str, typer.Option(metavar="HOST:PORT", help="The same as the argument.")] = "",
    kind: Annotated[
        str,
        typer.Option(metavar="KIND", help=f"{', '.join(KINDS)}; default: the kind that fits if this instance is dead."),
    ] = "",
    successor: Annotated[
        str,
        typer.Option("--to", "--target", metavar="HOST:PORT", help="For a takeover or switchover: the new primary."),
    ] = "",
    snapshot: Annotated[
        str,
        typer.Option(
            metavar="FILE", help="Plan for the topology in a file, without contacting a node; - for standard input."
        ),
    ] = "",
    full: FullPlanOption = False,
) -> Exit:
    """Show what a recovery would do, without doing it.

    Shows the candidates with the reason why each is chosen or refused, the steps on each server, and the possible
    loss. The file for --snapshot is written by `primacy topology --output json`; it may also have a `policy` for the
    choice (such as {"prevent_cross_region": true}): see PlanningPolicy in recovery.proto. Hooks, stores, and policies
    that forbid changes of an instance are only known to running nodes. A switchover without --to selects the best
    replica. Exit code 1 if the request is impossible; 2 if the file is invalid.
    """
    named = failed or instance
    if not named or (failed and instance and failed != instance):
        raise CtlError("specify one instance, as HOST:PORT or with --failed", Exit.USAGE)
    if kind and kind not in KINDS:
        raise CtlError(f"unknown kind {kind!r}; use one of {', '.join(KINDS)}", Exit.USAGE)
    if snapshot:
        _plan_offline(snapshot, named, kind, successor, session.output, full=full)
        return Exit.OK
    request = recovery_pb2.PlanRequest(
        instance=parse_endpoint(named),
        kind=recovery_pb2.RecoveryKind.ValueType(KINDS[kind] if kind else 0),
        successor=parse_endpoint(successor) if successor else "",
    )
    held_back = await _held_back(session.suite, request) if session.output is OutputFormat.TEXT else ""
    recovery_plan = (await session.suite.first(RECOVERY.call(lambda stub: stub.Plan, request))).plan
    session.show(lambda: plan_lines(recovery_plan, held_back, full=full), recovery_plan)
    return Exit.OK if recovery_plan.successor and not recovery_plan.refusal else Exit.REFUSED


async def _held_back(suite: Suite, request: recovery_pb2.PlanRequest) -> str:
    """Return why a plan would not be carried out automatically; empty = it would, or this is unknown."""
    if request.kind not in DEATHS:
        return ""
    asked = policy_pb2.GetPolicyRequest(instance=request.instance)
    try:
        return why_held_back(await suite.first(RECOVERY.call(lambda stub: stub.GetPolicy, asked)))
    except CtlError:
        return ""


def _plan_offline(snapshot: str, failed: str, kind: str, successor: str, output: OutputFormat, *, full: bool) -> None:
    arguments = ["--failed", str(parse_instance(failed)), "--any-target"]
    arguments += ["--kind", kind] if kind else []
    arguments += ["--target", str(parse_instance(successor))] if successor else []
    done = run_program(_OFFLINE, (*arguments, "--", snapshot), capture=True)
    if done.stdout and output is OutputFormat.JSON:
        sys.stdout.write(done.stdout)
    elif done.stdout:
        Renderer().print(plan_lines(json_format.Parse(done.stdout, recovery_pb2.Plan()), full=full))
    end_as(done, _EXITS)


@command(timeout="30s")
async def preflight(
    session: CommandSession,
    cluster: Annotated[str, typer.Argument(metavar="CLUSTER", help="Cluster: its id, alias or any member.")],
) -> Exit:
    """Show what would break or delay a failover of a cluster, why it matters, and how to fix it.

    Reads every server now, but changes nothing. Exit code 5 if something would break a failover, or could not be
    checked.
    """
    request = analysis_pb2.PreflightRequest(cluster=cluster)
    response = await session.suite.first(ANALYSIS.call(lambda stub: stub.Preflight, request))
    await _complete_remedies(session.suite, response)
    session.show(lambda: preflight_lines(response), response)
    return Exit.WRONG if would_break(response) else Exit.OK


async def _complete_remedies(suite: Suite, report: analysis_pb2.PreflightResponse) -> None:
    """Add the advice of recovery to the problems of a report that need neither statements nor work by hand."""
    kinds = {enum_word(analysis_pb2.FindingKind, kind): kind for kind in analysis_pb2.FindingKind.values()}
    entries = [entry for entry in report.advice if entry.check in kinds and not (entry.statements or entry.remedy)]
    findings = [analysis_pb2.Finding(instance=entry.instance, kind=kinds[entry.check]) for entry in entries]
    await complete_advice(suite, findings)
    for entry, finding in zip(entries, findings, strict=True):
        entry.remedy = finding.advice.text
