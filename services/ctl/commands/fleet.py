"""`primacy export` and `primacy apply`: the declarations of the fleet as one file."""

import json
import sys
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path
from typing import Annotated

import typer
from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1 import fleet_pb2 as pb

from services.ctl.client import FLEET, Call
from services.ctl.command import command
from services.ctl.commands.registry.requests import OwnerOption
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.prompt import can_ask, require_consent
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import Line, columns, indent, line, strong, warn, wrapped
from services.shared.runtime.config.values import MAX_FLEET_FILE, exact_size_text, read_text
from services.shared.runtime.errors import InvalidField
lazy from services.ctl.commands.registry.durability import await_release
lazy from services.ctl.fleet_check import check_fleet_file
lazy from services.ctl.views.impact import consequence_lines
lazy from services.shared.registry.fleet_file import FleetFile


@command(timeout="30s")
async def export(
    session: CommandSession[pb.ExportFleetResponse],
    schema: Annotated[bool, typer.Option("--schema", help="Print the JSON schema of the file, for editors.")] = False,
) -> None:
    """Print the fleet file as TOML: names, labels, sites, policies, promotion rules, standbys, drills and settings.

    It has no secret, and nothing temporary.
    """
    if schema:
        print(json.dumps(FleetFile.model_json_schema(), indent=2))
        return
    response = await session.suite.leader(FLEET.call(lambda stub: stub.ExportFleet, pb.ExportFleetRequest()))
    if session.output is OutputFormat.JSON:
        session.show(list, response)
    else:
        sys.stdout.buffer.write(response.document.encode())  # TOML is UTF-8, whatever the locale.


@command(timeout="10m")
async def apply(
    session: CommandSession[pb.ApplyFleetResponse],
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The fleet file; - = standard input.", allow_dash=True)],
    plan: Annotated[bool, typer.Option("--plan", "--dry-run", help="Only show the difference.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Only look for mistakes, without any node.")] = False,
    prune: Annotated[bool, typer.Option("--prune", help="Remove the declarations that the file lacks.")] = False,
    reason: Annotated[str, typer.Option(help="Reason, for other operators; required without --plan or --check.")] = "",
    etag: Annotated[str, typer.Option(help="From --plan: refuse if the fleet or the plan has changed since.")] = "",
    force: Annotated[
        bool, typer.Option("--force", help="Accept unknown servers, and a durability that cannot be met now.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask at a terminal.")] = False,
    owner: OwnerOption = "",
) -> Exit:
    """Apply a fleet file as a whole or not at all. Clusters that are not monitored yet are found by their seeds.

    A viewer may use --plan. Exit code 5 if it finds a difference or a temporary order that overrides the file, 2 if the
    file has a mistake, and 1 if --etag is outdated.
    """
    if check and (plan or etag):
        raise CtlError("--check contacts no node, so it excludes --plan and --etag", Exit.USAGE)
    if not (plan or check or reason.strip()):
        raise CtlError("--reason is required, unless --plan only shows the difference", Exit.USAGE)
    document = _read_document(file)
    if check:
        try:
            check_fleet_file(document, prune=prune, force=force)
        except InvalidField as error:
            raise _refusal(file, error.violations) from None
        session.show(lambda: [line(f"{file} has no mistake that shows without the nodes.")], pb.ApplyFleetResponse())
        return Exit.OK
    request = pb.ApplyFleetRequest(
        document=document, prune=prune, etag=etag, force=force, owner=owner or requester(), reason=reason
    )
    asks = not (plan or yes or etag) and can_ask(session.output)
    if plan or asks:
        question = pb.PlanFleetRequest(document=document, prune=prune, force=force, etag=etag)
        answer = await _send(session, FLEET.call(lambda stub: stub.PlanFleet, question), file)
        planned = pb.ApplyFleetResponse(impact=answer.impact, etag=answer.etag, overrides=answer.overrides)
        session.show(lambda: _plan_lines(planned), planned)
        if planned.impact.changes_nothing:
            return Exit.WRONG if plan and planned.overrides else Exit.OK
        if plan:
            session.show_progress(line(f"To apply only this plan, add --etag {planned.etag}"))
            return Exit.WRONG
        require_consent("Apply this?")
        request.etag = planned.etag
    with continues("the file may still be applied, as a whole; --plan shows whether it was"):
        applied = await _send(session, FLEET.call(lambda stub: stub.ApplyFleet, request), file)
    session.show(lambda: [] if asks else _plan_lines(applied), applied)
    if not applied.impact.changes_nothing:
        await await_release(session)
        session.show_progress(line(f"Applied {file}."))
    return Exit.OK


def _read_document(file: Path) -> str:
    try:
        document = sys.stdin.buffer.read().decode("utf-8-sig") if str(file) == "-" else read_text(file)
    except UnicodeDecodeError:
        raise CtlError("the input has another encoding than UTF-8", Exit.USAGE) from None
    except OSError as error:
        raise CtlError(f"{file}: {error.strerror}", Exit.USAGE) from None
    if len(document.encode()) > MAX_FLEET_FILE:  # gRPC would refuse it without naming the cause.
        problem = f"is larger than {exact_size_text(MAX_FLEET_FILE)}, the limit of a fleet file"
        raise CtlError(f"{file} {problem}; split it, and apply the parts without --prune", Exit.USAGE)
    return document


def _plan_lines(plan: pb.ApplyFleetResponse) -> list[Line]:
    """Return a plan with its values below their tables, as in the file."""
    impact = plan.impact
    lines = [line(strong(impact.headline))]
    for table, changes in groupby(impact.value_changes, lambda change: change.scope):
        values = [(change.name, f"{change.before} -> {change.after}") for change in changes]
        lines += [line(f"[{table}]"), *indent(columns(values))]
    lines += wrapped([line(warn("Overrides the file: "), override) for override in plan.overrides])
    return [*lines, *wrapped(consequence_lines(Impact(gives_up=impact.gives_up, warnings=impact.warnings)))]


async def _send[T](session: CommandSession[pb.ApplyFleetResponse], call: Call[T], file: Path) -> T:
    try:
        return await session.suite.leader(call)
    except CtlError as error:
        if not error.violations:
            raise
        raise _refusal(file, error.violations) from None


def _refusal(file: Path, violations: Iterable[tuple[str, str]]) -> CtlError:
    mistakes = "".join(f"\n  {place}: {problem}" for place, problem in violations)
    return CtlError(f"{file} is refused, and nothing was changed:{mistakes}", Exit.USAGE)
