"""`primacy node config`: the settings of this node."""

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, TypedDict

import typer

from services.ctl.command import Output, command
from services.ctl.configuration import Value, list_missing_programs, mistakes, values
from services.ctl.failure import CtlError, Exit
from services.ctl.text import Line, columns, good, indent, line, strong, warn
from services.shared.runtime.config.sources import ConfigError
from services.shared.runtime.config.values import CONFIG_FILE, CONFIG_VARIABLE, config_path, config_path_to_write
from services.shared.runtime.private_files import GROUP_READABLE, replace_file
lazy from services.ctl.orchestrator_file import translate

app = typer.Typer(
    help="Check and show the settings of this node, or import those of orchestrator.", no_args_is_help=True
)


FileArgument = Annotated[
    Path | None, typer.Argument(help=f"The file. [default: that in {CONFIG_VARIABLE}, or else {CONFIG_FILE}]")
]


def _environment(file: Path | None) -> Mapping[str, str]:
    return os.environ if file is None else {**os.environ, CONFIG_VARIABLE: str(file)}


class Mistakes(TypedDict):
    """`warnings` name the hooks whose programs are missing."""

    mistakes: Sequence[ConfigError]
    warnings: Sequence[str]


class Settings(TypedDict):
    """`settings` is empty if there are mistakes."""

    settings: Sequence[Value]
    mistakes: Sequence[ConfigError]


class ImportedSettings(TypedDict):
    """`commands` set the policy; `skipped` has the reason for each key that was not carried over."""

    file: str
    commands: Sequence[str]
    skipped: Mapping[str, str]
    mistakes: Sequence[ConfigError]


@command(app)
def check(output: Output[Mistakes], file: FileArgument = None) -> None:
    """Check the file and the variables as the services would, and name each mistake with its place.

    It contacts no service and no server. Exit code 1 if there are mistakes.
    """
    environ = _environment(file)
    path = config_path(environ)
    if path is None and CONFIG_VARIABLE not in environ:
        raise CtlError(f"{CONFIG_FILE} is missing or not accessible: name a file, or run this as root", Exit.NOT_FOUND)
    problems = mistakes(environ)
    lines = _mistake_lines(problems) or [line(good("no mistakes"), f" in {path or 'the variables'}")]
    missing = list_missing_programs(environ)
    output.show([*lines, *(line(warn(text)) for text in missing)], {"mistakes": problems, "warnings": missing})
    if problems:
        raise typer.Exit(int(Exit.REFUSED))


@command(app, "show")
def show_values(
    output: Output[Settings],
    file: FileArgument = None,
    defaults: Annotated[bool, typer.Option("--defaults", help="Also list the settings that are not set.")] = False,
) -> None:
    """Show the value of each setting and where it comes from, without secrets.

    These are the values with which the services would start now, in the environment of this command.
    """
    environ = _environment(file)
    if problems := mistakes(environ):
        output.show(_mistake_lines(problems), {"settings": [], "mistakes": problems})
        raise typer.Exit(int(Exit.REFUSED))
    listed = [value for value in values(environ) if defaults or value.origin != "default"]
    rows = [(value.origin, line(strong(value.key), " = ", json.dumps(value.value))) for value in listed]
    lines = columns(rows) or [line("no setting is set; --defaults lists all")]
    output.show(lines, {"settings": listed, "mistakes": []})


@command(app, "import")
def import_file(
    output: Output[ImportedSettings],
    source: Annotated[Path, typer.Argument(metavar="FILE", help="orchestrator.conf.json.")],
    to: Annotated[Path | None, typer.Option(help=f"File to create. [default: {CONFIG_FILE}]")] = None,
) -> None:
    """Translate the configuration of orchestrator, before `primacy init`.

    Writes the file of a node that only advises, prints the commands that set the policy, and lists each key that was
    not carried over, with the reason. It never replaces a file.
    """
    target = to or config_path_to_write(os.environ)
    try:
        content = json.loads(source.read_bytes())
    except OSError as error:
        raise CtlError(f"cannot read {source}: {error.strerror}", Exit.NOT_FOUND) from None
    except ValueError as error:
        raise CtlError(f"{source} is not JSON: {error}", Exit.USAGE) from None
    if not isinstance(content, dict):
        raise CtlError(f"{source} is not a JSON object", Exit.USAGE)
    translation = translate(content)
    files = {target.with_name(name): secret for name, secret in translation.secrets.items()} | {
        target: translation.toml
    }
    if existing := [file for file in files if file.exists()]:
        raise CtlError(f"{existing[-1]} exists: choose another directory with --to, and merge by hand", Exit.REFUSED)
    try:
        for file, text in files.items():
            replace_file(file, text.encode(), GROUP_READABLE)
    except OSError as error:
        raise CtlError(f"cannot write in {target.parent}: {error.strerror}", Exit.REFUSED) from None
    problems = mistakes(_environment(target))
    sections = {
        "Not carried over:": columns([(strong(key), reason) for key, reason in translation.skipped.items()]),
        "Correct this in the file:": _mistake_lines(problems),
        "These hooks would fail on this host:": list(map(line, list_missing_programs(_environment(target)))),
        "When the nodes run, set the policy:": list(map(line, translation.commands)),
    }
    lines = [line(good("wrote"), f" {target}; `primacy init` completes it")]
    for title, section in sections.items():
        lines += [line(), line(title), *indent(section)] if section else []
    commands, skipped = translation.commands, translation.skipped
    output.show(lines, {"file": str(target), "commands": commands, "skipped": skipped, "mistakes": problems})


def _mistake_lines(problems: Sequence[ConfigError]) -> list[Line]:
    return [line(str(problem)) for problem in problems]
