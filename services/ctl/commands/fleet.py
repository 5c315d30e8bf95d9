"""`primacy export` and `primacy apply`: the declarations of the fleet as one file."""

from __future__ import annotations

import json
import sys
from itertools import groupby
from pathlib import Path
from typing import Annotated

import typer
from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1 import fleet_pb2 as pb

from services.ctl.client import FLEET
from services.ctl.command import command
from services.ctl.commands.registry.requests import OwnerOption
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.prompt import can_ask, require_consent
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import Line, columns, indent, line, strong, wrapped
from services.shared.runtime.config.values import read_text
lazy from services.ctl.views.impact import consequence_lines


@command(timeout="30s")
async def export(
    session: CommandSession[pb.ExportFleetResponse],
    schema: Annotated[bool, typer.Option("--schema", help="Print the JSON schema of the file, for editors.")] = False,
) -> None:
    """Print the fleet file: names, sites, policies, promotion rules, standbys, weekly drills and settings, as TOML.

    It has no secret, and nothing temporary.
    """
    if schema:
        from services.shared.registry.fleet_file import FleetFile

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
    prune: Annotated[bool, typer.Option("--prune", help="Remove the declarations that the file lacks.")] = False,
    reason: Annotated[str, typer.Option(help="Reason, for other operators; required without --plan.")] = "",
    etag: Annotated[str, typer.Option(help="From --plan: refuse if the fleet or the plan has changed since.")] = "",
    force: Annotated[
        bool, typer.Option("--force", help="Accept unknown servers, and a durability that cannot be met now.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask at a terminal.")] = False,
    owner: OwnerOption = "",
) -> Exit:
    """Apply a fleet file as a whole or not at all. Clusters that are not monitored yet are found by their seeds.

    Exit code 5 if --plan finds a difference, 2 if the file has a mistake, and 1 if --etag is outdated.
    """
    if not (plan or reason.strip()):
        raise CtlError("--reason is required, unless --plan only shows the difference", Exit.USAGE)
    try:
        document = sys.stdin.buffer.read().decode("utf-8-sig") if str(file) == "-" else read_text(file)
    except UnicodeDecodeError:
        raise CtlError("the input has another encoding than UTF-8", Exit.USAGE) from None
    except OSError as error:
        raise CtlError(f"{file}: {error.strerror}", Exit.USAGE) from None
    request = pb.ApplyFleetRequest(
        document=document, prune=prune, etag=etag, force=force, owner=owner or requester(), reason=reason
    )
    asks = not (plan or yes or etag) and can_ask(session.output)
    if plan or asks:
        request.validate_only = True
        planned = await _send(session, request, file)
        session.show(lambda: _plan_lines(planned.impact), planned)
        if planned.impact.changes_nothing:
            return Exit.OK
        if plan:
            session.show_progress(line(f"To apply only this plan, add --etag {planned.etag}"))
            return Exit.WRONG
        require_consent("Apply this?")
        request.validate_only, request.etag = False, planned.etag
    with continues("the file may still be applied, as a whole; --plan shows whether it was"):
        applied = await _send(session, request, file)
    session.show(lambda: [] if asks else _plan_lines(applied.impact), applied)
    if not applied.impact.changes_nothing:
        session.show_progress(line(f"Applied {file}."))
    return Exit.OK


def _plan_lines(impact: Impact) -> list[Line]:
    """Return a plan with its values below their tables, as in the file."""
    lines = [line(strong(impact.headline))]
    for table, changes in groupby(impact.value_changes, lambda change: change.scope):
        values = [(change.name, f"{change.before} -> {change.after}") for change in changes]
        lines += [line(f"[{table}]"), *indent(columns(values))]
    return [*lines, *wrapped(consequence_lines(Impact(gives_up=impact.gives_up, warnings=impact.warnings)))]


async def _send(
    session: CommandSession[pb.ApplyFleetResponse], request: pb.ApplyFleetRequest, file: Path
) -> pb.ApplyFleetResponse:
    try:
        return await session.suite.leader(FLEET.call(lambda stub: stub.ApplyFleet, request))
    except CtlError as error:
        if not error.violations:
            raise
        mistakes = "".join(f"\n  {place}: {problem}" for place, problem in error.violations)
        raise CtlError(f"{file} is refused, and nothing was changed:{mistakes}", error.exit_code) from None
