"""The command line application: all commands, by task.

To add a command, write a function in `commands/` and list it in `TASKS`. Its docstring is its `--help`, and the first
sentence stands in the list of commands. Common options are in `arguments.py` and `session.py`, the output is in
`views/`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from typing import Annotated, Any, Final

import typer
from typer.core import TyperGroup

from services.ctl.failure import EXIT_CODES

TASKS: Final[Mapping[str, Mapping[str, str]]] = {
    "See the state of clusters": {
        "status": "status:status",
        "topology": "topology:topology",
        "findings": "findings:findings",
        "recoveries": "recoveries:recoveries",
        "members": "cluster:members",
        "primaries": "topology:primaries",
        "console": "console:console",
    },
    "Replace a primary": {
        "switchover": "switchover:switchover",
        "failover": "switchover:failover",
        "recover": "switchover:recover",
        "adopt": "cluster:adopt",
        "plan": "plan:plan",
        "cancel": "recoveries:cancel",
        "acknowledge": "recoveries:acknowledge",
    },
    "Patch, add and retire servers": {
        "roll": "planned_work:roll",
        "drain": "planned_work:drain",
        "undrain": "planned_work:undrain",
        "add": "planned_work:add",
        "retire": "planned_work:retire",
        "drill": "planned_work:drill",
    },
    "Repair and move replicas": {
        "rejoin": "switchover:rejoin",
        "rebuild": "switchover:rebuild",
        "replication": "change:replication",
        "relocate": "change:relocate",
        "errant": "change:errant",
        "gtid": "change:cluster_gtid",
    },
    "Investigate a problem": {
        "explain": "findings:explain",
        "blockers": "findings:blockers",
        "preflight": "plan:preflight",
        "analyze": "findings:analyze",
        "audit": "access:audit",
    },
    "Control automatic recovery": {
        "pause": "cluster:pause",
        "resume": "cluster:resume",
        "downtime": "registry.items:downtime",
        "policy": "registry.policy:app",
        "rule": "registry.items:rule",
        "setting": "registry.items:setting",
    },
    "Change one server": {
        "read-only": "change:read_only",
        "semi-sync": "change:semi_sync",
        "purge-logs": "change:purge_logs",
        "kill-query": "change:kill_query",
    },
    "Add and name servers": {
        "discover": "topology:discover",
        "forget": "cluster:forget",
        "split": "cluster:split",
        "partner": "cluster:partner",
        "upstream": "cluster:upstream",
        "standby": "cluster:standby",
        "name": "registry.items:name",
        "site": "registry.items:site",
        "tag": "registry.items:tag",
        "pool": "registry.items:pool",
        "server-key": "registry.items:server_key",
    },
    "Set up and operate primacy": {
        "init": "setup:init",
        "join": "setup:join",
        "invite": "setup:invite",
        "invitation": "access:invitation",
        "login": "setup:login",
        "agent": "agent:app",
        "up": "up:up",
        "config": "config:app",
        "routing": "routing:app",
        "certs": "certs:app",
        "token": "access:token",
        "role": "access:role",
        "notify": "recoveries:notify",
        "consensus": "consensus:consensus",
        "backup": "backup:backup",
        "wait": "status:wait",
        "health": "status:health",
        "host": "host:app",
    },
}
"""Title in the help -> name of a command -> `module:attribute` below `commands/`. The daily tasks come first."""

_LOCATIONS: Final = {name: location for commands in TASKS.values() for name, location in commands.items()}


@cache
def _load(name: str) -> Any:
    """Import a command or a group of commands; raise `KeyError` if there is none of this name."""
    module, _, attribute = _LOCATIONS[name].partition(":")
    declared = getattr(import_module(f"services.ctl.commands.{module}"), attribute)
    parent = typer.Typer(add_completion=False, rich_markup_mode=None)
    if isinstance(declared, typer.Typer):
        parent.add_typer(declared, name=name)
    else:
        parent.command(name)(declared)
    command = typer.main.get_group(parent).commands[name]
    for listed in (command, *getattr(command, "commands", {}).values()):
        # Without a short help, typer cuts the first sentence off at the end of the line.
        listed.short_help = re.split(r"(?<=\.) ", " ".join((listed.help or "").split()))[0]
    return command


def load_commands() -> None:
    """Import all commands now, for a process that forks many of them."""
    for name in _LOCATIONS:
        _load(name)


class _Commands(Mapping[str, Any]):
    """Commands by name, each imported at its first use: importing all of them doubles the time of a command."""

    def __getitem__(self, name: str) -> Any:
        return _load(name)

    def __iter__(self) -> Iterator[str]:
        return iter(_LOCATIONS)

    def __len__(self) -> int:
        return len(_LOCATIONS)


class _Root(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**{**attributes, "commands": _Commands()})

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, _LOCATIONS))
        for title, names in TASKS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), _load(name).short_help) for name in names])


app = typer.Typer(
    name="primacy",
    cls=_Root,
    help=(
        "High availability for MySQL and MariaDB replication topologies.\n\n"
        "Start with `primacy up`, then `primacy discover HOST:PORT` and `primacy status`. Commands that change a "
        "server wait for the result; most of them show their steps beforehand with --plan."
    ),
    epilog=EXIT_CODES,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


def _print_version(asked: bool) -> None:
    if asked:
        from importlib.metadata import version

        typer.echo(f"primacy {version('primacy')}")
        raise typer.Exit


@app.callback()
def _options(
    _version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
) -> None: ...
