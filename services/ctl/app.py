"""The command line application with all commands.

To add a command, write a function in `commands/` and list it here. Its docstring is its `--help`. Common options are in
`arguments.py` and `session.py`, the output is in `views/`.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import version
from typing import Annotated, Any, Final

import typer

from services.ctl.commands.access import app as token
from services.ctl.commands.access import audit
from services.ctl.commands.certs import app as certs
from services.ctl.commands.change import CHANGE_GROUPS, CHANGES
from services.ctl.commands.consensus import consensus
from services.ctl.commands.console import console
from services.ctl.commands.findings import analyze, blockers, explain, findings
from services.ctl.commands.host import app as host
from services.ctl.commands.plan import plan, preflight
from services.ctl.commands.recoveries import acknowledge, cancel, notify, recoveries
from services.ctl.commands.registry import GROUPS
from services.ctl.commands.routing import app as routing
from services.ctl.commands.status import health, status
from services.ctl.commands.switchover import failover, rebuild, recover, rejoin, switchover
from services.ctl.commands.topology import discover, forget, primaries, topology
from services.ctl.commands.up import up
from services.ctl.failure import EXIT_CODES

_COMMANDS: Final[tuple[Callable[..., Any], ...]] = (
    up,
    status,
    health,
    discover,
    forget,
    topology,
    findings,
    explain,
    blockers,
    analyze,
    preflight,
    plan,
    recover,
    rejoin,
    rebuild,
    switchover,
    failover,
    cancel,
    recoveries,
    acknowledge,
    primaries,
    audit,
    console,
)

app = typer.Typer(
    name="primacy",
    help="High availability for MySQL and MariaDB replication topologies.",
    epilog=EXIT_CODES,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


def _print_version(asked: bool) -> None:
    if asked:
        typer.echo(f"primacy {version('primacy')}")
        raise typer.Exit


@app.callback()
def _options(
    _version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
) -> None: ...


for _command in (*_COMMANDS, *CHANGES):
    app.command()(_command)
app.add_typer(consensus)
app.add_typer(host)
app.add_typer(routing)
app.add_typer(certs)
app.add_typer(token)
app.add_typer(notify)
for _group in (*GROUPS, *CHANGE_GROUPS):
    app.add_typer(_group)
