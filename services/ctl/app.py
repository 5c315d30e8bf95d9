"""The tree of all commands.

To add a command, write a function in `commands/`, and list it here below its noun. Its docstring is its `--help`, and
the first sentence stands in the list of its group. The top level is for daily work, and must fit on one screen. Common
options are in `arguments.py` and `session.py`, the output is in `views/`. Then run `make docs`, which writes `INDEX`.

Imports take most of the time of a command that reads. So commands and views import lazily what not every run needs.
"""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any, Final
lazy from importlib.metadata import version

import typer
from typer.core import TyperCommand, TyperGroup

from services.ctl.failure import EXIT_CODES
from services.ctl.suggestions import Words, similar_commands


@dataclass(frozen=True, slots=True)
class _Noun:
    """A group of commands from several modules; each is named as `module:attribute` below `commands/`."""

    help: str
    commands: Mapping[str, str]


_SERVER: Final = _Noun(
    "List, repair, move and describe servers.",
    {
        "list": "overview:list_servers",
        "rejoin": "switchover:rejoin",
        "rebuild": "switchover:rebuild",
        "replication": "change:replication",
        "relocate": "change:relocate",
        "errant": "change:errant",
        "read-only": "change:read_only",
        "semi-sync": "change:semi_sync",
        "purge-logs": "change:purge_logs",
        "kill-query": "change:kill_query",
        "downtime": "registry.items:server_downtime",
        "rule": "registry.items:rule",
        "site": "registry.items:site",
        "tag": "registry.items:tag",
        "pool": "registry.items:pool",
        "key": "registry.items:server_key",
        "forget": "cluster:forget_server",
    },
)
_CLUSTER: Final = _Noun(
    "List and name clusters, and declare how they are built.",
    {
        "list": "overview:list_clusters",
        "report": "overview:report",
        "primaries": "topology:primaries",
        "name": "registry.items:name",
        "downtime": "registry.items:cluster_downtime",
        "drill": "planned_work:drill",
        "standby": "cluster:standby",
        "upstream": "cluster:upstream",
        "partner": "cluster:partner",
        "force-writes": "cluster:force_writes",
        "split": "cluster:split",
        "enable-gtid": "change:enable_gtid",
        "analyze": "analyze:analyze",
        "forget": "cluster:forget_cluster",
    },
)
_NODE: Final = _Noun(
    "Operate the nodes of primacy, and their consensus group. `primacy join` adds a node.",
    {
        "status": "consensus:status",
        "list": "consensus:list_members",
        "watch": "consensus:watch",
        "wait": "status:wait",
        "health": "status:health",
        "config": "config:app",
        "dns": "host:app",
        "notify": "recoveries:notify",
        "transfer": "consensus:transfer",
        "update": "consensus:update",
        "remove": "consensus:remove",
        "add-member": "consensus:add_member",
        "promote-learner": "consensus:promote_learner",
        "raise-version": "consensus:raise_version",
        "backup": "backup:backup",
        "support-bundle": "support:support_bundle",
        "restore-keys": "certs:restore_keys",
        "inspect": "store:inspect",
        "force-new-group": "store:force_new_group",
    },
)
_ACCESS: Final = _Noun(
    "Admit people, programs and hosts, and take their access back.",
    {
        "invite": "setup:invite",
        "login": "setup:login",
        "invitation": "access:invitation",
        "token": "access:token",
        "role": "access:role",
        "accounts": "accounts:app",
        "certs": "certs:app",
        "authority": "certs:authority",
    },
)

_SECTIONS: Final[Mapping[str, Mapping[str, tuple[str, str | _Noun]]]] = {
    "Look": {
        "status": ("health, and what to do", "status:status"),
        "topology": ("servers and their roles", "topology:topology"),
        "history": ("recoveries and calls", "history:history"),
        "explain": ("the cause of a finding", "findings:explain"),
        "preflight": ("would a failover work?", "preflight:preflight"),
        "verify": ("are the rows equal?", "verify:verify"),
        "console": ("open the web console", "console:console"),
    },
    "Act": {
        "switchover": ("replace a healthy primary", "switchover:switchover"),
        "failover": ("replace a failed primary", "switchover:failover"),
        "adopt": ("choose among primaries", "cluster:adopt"),
        "cancel": ("roll back a recovery", "recoveries:cancel"),
        "acknowledge": ("end a failover cooldown", "recoveries:acknowledge"),
        "pause": ("change roles by hand", "cluster:pause"),
        "resume": ("end a pause", "cluster:resume"),
    },
    "Planned work": {
        "roll": ("patch each server in turn", "planned_work:roll"),
        "drain": ("take out of service", "planned_work:drain"),
        "undrain": ("return to service", "planned_work:undrain"),
        "add": ("add a blank server", "planned_work:add"),
        "retire": ("remove a server for good", "planned_work:retire"),
        "export": ("write the fleet file", "fleet:export"),
        "apply": ("apply a fleet file", "fleet:apply"),
    },
    "Set up": {
        "up": ("try it on this machine", "up:up"),
        "init": ("set up the first node", "setup:init"),
        "join": ("set up a further node", "setup:join"),
        "discover": ("monitor existing servers", "topology:discover"),
        "policy": ("what may be automatic", "registry.policy:app"),
        "setting": ("fleet-wide switches", "registry.items:setting"),
    },
    "More about databases": {
        "server": ("list, rebuild, ...", _SERVER),
        "cluster": ("list, report, name, ...", _CLUSTER),
        "router": ("HAProxy for applications", "routing:app"),
    },
    "More about primacy": {
        "node": ("status, backup, ...", _NODE),
        "access": ("invite, token, role, ...", _ACCESS),
        "agent": ("on a database host", "agent:app"),
    },
}
"""Title in the help -> name of a command -> its few words there, and where it is. Two sections stand side by side."""

_LEFT_COLUMN: Final = 40
INDEX: Final = Path(__file__).with_name("commands") / "index.json"
"""The help of every command, for lists, completion and suggestions: importing all commands takes a second."""


def _load(name: str, entry: str | _Noun) -> Any:
    """Import a command or a group of commands."""
    command: Any
    if isinstance(entry, _Noun):
        command = _Group(name=name, help=entry.help, no_args_is_help=True, rich_markup_mode=None)
        command.commands = _Commands(entry.commands)
        return command
    module, _, attribute = entry.partition(":")
    declared = getattr(import_module(f"services.ctl.commands.{module}"), attribute)
    parent = typer.Typer(add_completion=False, rich_markup_mode=None)
    if isinstance(declared, typer.Typer):
        parent.add_typer(declared, name=name, cls=_Group)
    else:
        parent.command(name)(declared)
    command = typer.main.get_group(parent).commands[name]
    for listed in (command, *getattr(command, "commands", {}).values()):
        listed.epilog = None if isinstance(listed, TyperGroup) else EXIT_CODES
    return command


def write_index() -> str:
    """Return the text of `INDEX`, from the commands themselves."""
    helps = {" ".join(path): " ".join((command.help or "").split()) for path, command in load_commands()}
    return json.dumps(helps, indent=0) + "\n"


@cache
def _read_index() -> Mapping[Words, str]:
    return {tuple(path.split()): text for path, text in json.loads(INDEX.read_bytes()).items()}


class _Commands(Mapping[str, Any]):
    """Commands by name, each imported at its first use: importing all of them doubles the time of a command."""

    def __init__(self, entries: Mapping[str, str | _Noun]) -> None:
        self._entries = entries
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            self._loaded[name] = _load(name, self._entries[name])
        return self._loaded[name]

    def __contains__(self, name: object) -> bool:
        return name in self._entries

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


class _Group(TyperGroup):
    """A group that imports only the command that runs, and answers an unknown word with those that may be meant."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return only what a list shows of a command."""
        if cmd_name not in self.commands:
            return None
        text = _read_index().get((*ctx.command_path.split()[1:], cmd_name), "")
        # Without a short help, typer cuts the first sentence off at the end of the line.
        return TyperCommand(cmd_name, short_help=re.split(r"(?<=\.) ", text)[0])

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        word = args[0]
        if word in self.commands:
            return word, self.commands[word], args[1:]
        if not word.startswith("-") and not ctx.resilient_parsing:
            similar = similar_commands(word, _read_index(), below=tuple(ctx.command_path.split()[1:]))
            names = " or ".join(f"`{' '.join(('primacy', *path))}`" for path in similar)
            ctx.fail(f"No such command {word!r}." + (names and f" Did you mean {names}?"))
        return super().resolve_command(ctx, args)


_TOP: Final = _Commands({name: entry for section in _SECTIONS.values() for name, (_, entry) in section.items()})


def load_commands() -> list[tuple[tuple[str, ...], Any]]:
    """Import all commands and groups, and return each with its words; a group precedes its commands."""

    def below(path: tuple[str, ...], commands: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], Any]]:
        for name, command in commands.items():
            yield (*path, name), command
            yield from below((*path, name), getattr(command, "commands", {}))

    return list(below((), _TOP))


def overview() -> str:
    """Return the text of `primacy --help`. It imports no command."""
    blocks = [
        [title, *(f"  {name:<{max(map(len, section)) + 2}}{words}" for name, (words, _) in section.items())]
        for title, section in _SECTIONS.items()
    ]
    lines = []
    for left, right in zip(blocks[::2], blocks[1::2], strict=True):
        rows = zip_longest(left, right, fillvalue="")
        lines += ["", *(f"{first:<{_LEFT_COLUMN}}{second}".rstrip() for first, second in rows)]
    usage = "Usage: primacy [--version] COMMAND [--help]      High availability for MySQL"
    return usage + "\n".join(lines) + "\n"


class _Root(_Group):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**{**attributes, "commands": _TOP})

    def format_help(self, _: Any, formatter: Any) -> None:
        formatter.write(overview())


app = typer.Typer(
    name="primacy",
    cls=_Root,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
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
