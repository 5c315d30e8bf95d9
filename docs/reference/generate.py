"""Generates the reference pages in this directory from the code: `make docs`."""

from __future__ import annotations

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterator
from datetime import timedelta
from enum import Enum
from pathlib import Path
from typing import Any, Final

import typer
from pydantic.fields import FieldInfo

from docs.reference.accounts import GRANTING_FILES, accounts_page, with_current_grants
from docs.reference.wrap import GENERATED_MARK
from services.analysis.settings import AnalysisSettings
from services.consensus.settings import ConsensusSettings
from services.ctl.app import app
from services.ctl.settings import CtlSettings
from services.discovery.settings import DiscoverySettings
from services.gateway.settings import GatewaySettings
from services.recovery.settings import RecoverySettings
from services.shared.runtime.contract import contract_comments, contract_files
from services.shared.runtime.roles import REQUIRED
from services.shared.runtime.settings import ServiceSettings

HERE: Final = Path(__file__).parent
SETTINGS: Final[dict[str, type[ServiceSettings]]] = {
    "discovery": DiscoverySettings,
    "analysis": AnalysisSettings,
    "recovery": RecoverySettings,
    "consensus": ConsensusSettings,
    "gateway": GatewaySettings,
    "The command line": CtlSettings,
}
_SIZES: Final = ((30, "GiB"), (20, "MiB"), (10, "KiB"))


def settings_page() -> str:
    """Return the page of all settings."""
    common = _names(ServiceSettings)
    lines = [
        "# Settings\n",
        "Each process reads its settings from its environment, once, when it starts. Durations have a unit (`500ms`,",
        "`2m`), sizes may have one (`16MiB`). Lists are JSON; lists of endpoints may also be written with commas:",
        "`db1:3306,db2:3306`. An unknown name or an invalid value ends the start with exit code 78.\n",
        "`primacy setting` changes the [settings that the whole group shares](../how-to/registry.md).\n",
        "## All services\n",
        "`PRIMACY_ALL_NODE` applies to all services; `PRIMACY_DISCOVERY_NODE` applies to one and takes precedence.\n"
        "The prefix of the command line is `PRIMACY_CTL_`.\n",
        *_settings_table(ServiceSettings, common),
    ]
    for title, kind in SETTINGS.items():
        names = [name for name in _names(kind) if name not in common]
        lines += [f"\n## {title}\n", f"`{kind.model_config['env_prefix']}…`\n", *_settings_table(kind, names)]
    return GENERATED_MARK + "\n".join(lines) + "\n"


def _names(kind: type[ServiceSettings]) -> list[str]:
    return list(kind.model_fields)


def _settings_table(kind: type[ServiceSettings], names: list[str]) -> Iterator[str]:
    texts = {name: text for base in reversed(kind.__mro__) for name, text in _attribute_docs(base).items()}
    yield "| setting | default | meaning |\n|---|---|---|"
    for name in names:
        field = kind.model_fields[name]
        yield f"| `{name.upper()}` | {_default(field)} | {_cell(texts.get(name, ''))} |"


def _attribute_docs(kind: type) -> dict[str, str]:
    """Return the docstring of each attribute of a class."""
    if not kind.__module__.startswith("services."):
        return {}
    body = ast.parse(textwrap.dedent(inspect.getsource(kind))).body[0]
    assert isinstance(body, ast.ClassDef)
    docs = {}
    for item, after in zip(body.body, body.body[1:], strict=False):
        if isinstance(item, ast.AnnAssign) and isinstance(item.target, ast.Name) and isinstance(after, ast.Expr):
            docs[item.target.id] = str(ast.literal_eval(after.value))
    return docs


def _default(field: FieldInfo) -> str:
    value: Any = field.get_default(call_default_factory=True)
    if field.is_required():
        return "required"
    match value:
        case None | "" | ():
            return "none"
        case bool():
            return "`true`" if value else "`false`"
        case Enum():
            return f"`{value.value}`"
        case timedelta():
            return f"`{_duration(value)}`"
        case int() if value >= 1 << 16:
            size = next((f"{value >> bits}{unit}" for bits, unit in _SIZES if value % (1 << bits) == 0), str(value))
            return f"`{size}`"
        case tuple() | list() | frozenset():
            return ", ".join(f"`{each}`" for each in value)
    return f"`{value}`"


def _duration(value: timedelta) -> str:
    milliseconds = round(value / timedelta(milliseconds=1))
    for length, unit in ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")):
        if milliseconds and milliseconds % length == 0:
            return f"{milliseconds // length}{unit}"
    return f"{milliseconds}ms"


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def commands_page() -> str:
    """Return the page of all commands."""
    lines = [
        "# Commands\n",
        "`primacy COMMAND --help` prints the same. Every command has `--output json`.\n",
        f"{app.info.epilog}\n",
        *_commands(typer.main.get_command(app), "primacy"),
    ]
    return GENERATED_MARK + "\n".join(lines)


def _commands(command: Any, path: str) -> Iterator[str]:
    if hasattr(command, "commands"):
        for name, each in command.commands.items():
            yield from _commands(each, f"{path} {name}")
        return
    if command.hidden:
        return
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    options = [each for each in command.params if each.param_type_name == "option" and not each.hidden]
    usage = " ".join(_word(each) if each.required else f"[{_word(each)}]" for each in arguments)
    yield f"## {path}\n"
    yield f"{inspect.cleandoc(command.help or '')}\n"
    yield f"```\n{path} {usage}".rstrip() + f"{' [OPTIONS]' if options else ''}\n```\n"
    if command.params:
        yield "| | |\n|---|---|"
        for each in (*arguments, *options):
            name = _word(each) if each in arguments else ", ".join((*each.opts, *each.secondary_opts))
            yield f"| `{name}` | {_cell(each.help or '')} |"
        yield ""


def _word(argument: Any) -> str:
    return str(argument.metavar or argument.name).upper()


def api_page() -> str:
    """Return the page of all gRPC services with their methods."""
    lines = [
        "# The gRPC API\n",
        "Port 14053 of each node serves all public methods, for [grpcurl](../how-to/grpcurl.md) and",
        "[stubs](../how-to/applications.md). The gateway serves them as JSON over [HTTP](http.md).",
        "The messages are described in [protos/](../../protos/primacy).",
        "The last column is the required [role](../how-to/security.md#who-may-call).\n",
    ]
    comments = contract_comments()
    for file in sorted(contract_files(), key=lambda file: file.name):
        for service in file.service:
            name = f"{file.package}.{service.name}"
            lines += [f"## {name}\n", f"{comments[name]}\n", "| method | | role |\n|---|---|---|"]
            for method in service.method:
                role, comment = REQUIRED.get(f"/{name}/{method.name}"), _cell(comments[f"{name}.{method.name}"])
                stream = " (stream)" if method.server_streaming else ""
                lines.append(f"| `{method.name}`{stream} | {comment} | {role.word if role else ''} |")
            lines.append("")
    return GENERATED_MARK + "\n".join(lines)


_LEVELS: Final = {"debug": "DEBUG", "info": "INFO", "warning": "WARNING", "error": "ERROR", "exception": "ERROR"}


def events_page() -> str:
    """Return the page of all events in the logs."""
    found = sorted({each for file in sorted((HERE.parents[1] / "services").rglob("*.py")) for each in _events(file)})
    lines = [
        "# Events in the logs\n",
        "Each line has `time`, `level`, `service`, `node` and `event`, and the fields below. The first word of an",
        "event is the service, or a part that all services have.\n",
        "| event | level | fields |\n|---|---|---|",
        *(f"| `{event}` | {level} | {', '.join(f'`{each}`' for each in fields)} |" for event, level, fields in found),
    ]
    return GENERATED_MARK + "\n".join(lines) + "\n"


def _events(file: Path) -> Iterator[tuple[str, str, tuple[str, ...]]]:
    """Yield the events that a module logs, with their level and the names of their fields."""
    for call in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Attribute) or not call.args:
            continue
        event, level = call.args[0], _LEVELS.get(call.func.attr)
        if level and isinstance(event, ast.Constant) and re.fullmatch(r"[a-z_]+\.[a-z_]+", str(event.value)):
            extra = next((each.value for each in call.keywords if each.arg == "extra"), None)
            keys = extra.keys if isinstance(extra, ast.Dict) else []
            yield str(event.value), level, tuple(str(key.value) for key in keys if isinstance(key, ast.Constant))


PAGES: Final[dict[str, Callable[[], str]]] = {
    "settings.md": settings_page,
    "commands.md": commands_page,
    "accounts.md": lambda: GENERATED_MARK + accounts_page(),
    "api.md": api_page,
    "events.md": events_page,
}

if __name__ == "__main__":
    for path in GRANTING_FILES:
        path.write_text(with_current_grants(path.read_text(encoding="utf-8")), encoding="utf-8")
    for name, page in PAGES.items():
        (HERE / name).write_text(page(), encoding="utf-8")
        sys.stdout.write(f"docs/reference/{name}\n")
