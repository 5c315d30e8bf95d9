"""`primacy cluster analyze`: it starts `python -m services.analysis.offline`, which has the rules."""

from typing import Annotated, Any, Final, Required, TypedDict

import typer

from services.ctl.command import Output, command
from services.ctl.failure import Exit
from services.ctl.program import end_as, run_program

_OFFLINE: Final = "services.analysis.offline"
_EXITS: Final = {0: Exit.OK, 2: Exit.USAGE}


class Analyzed(TypedDict, total=False):
    """One line for each finding. One for a weakness has `advice` and `remedy`, and no other optional field."""

    instance: Required[str]
    description: Required[str]
    cluster_id: Required[str]
    code: str
    orchestrator_code: str
    actionable: bool
    structure_warnings: list[str]
    cluster_alias: str
    instance_type: str
    recovery: str
    registered: bool
    way_out: str
    emergencies: list[str]
    downtimed: bool
    replicas_downtimed: bool
    counts: dict[str, Any]
    replicas: list[str]
    advice: str
    remedy: str


@command()
def analyze(
    output: Output[Analyzed],
    snapshot: Annotated[
        str,
        typer.Option(metavar="FILE", help="File written by `primacy topology --output json`; - for standard input."),
    ],
    downtimed: Annotated[
        bool, typer.Option("--downtimed", help="Also show findings of instances in downtime.")
    ] = False,
    healthy: Annotated[bool, typer.Option("--healthy", help="Also show instances without a finding.")] = False,
    advice: Annotated[bool, typer.Option("--advice", help="Also show weaknesses that are not findings.")] = False,
) -> None:
    """Analyze a topology in a file, without contacting a node.

    Uses the same rules as the running service. The file may also have `settings` for the rules (such as
    {"recover_read_only_primary": true}) and `memory` with earlier readings: see AnalysisSettings and AnalysisMemory
    in analysis.proto. Exit code 0 whatever was found; 2 if the file is invalid.
    """
    chosen = {"--downtimed": downtimed, "--healthy": healthy, "--advice": advice}
    flags = [flag for flag, wanted in chosen.items() if wanted]
    end_as(run_program(_OFFLINE, ("--output", output.format.value, *flags, "--", snapshot)), _EXITS)
