"""Generates the reference pages in this directory from the code: `make docs`."""

import ast
import inspect
import json
import re
import sys
import textwrap
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, Final

from docs.reference.accounts import GRANTING_FILES, accounts_page, with_current_grants
from docs.reference.benchmarks import README, benchmarks_page, measurements_page, with_current_figures
from docs.reference.decision import ROLES_PAGE, with_current_decision
from docs.reference.json_shapes import json_page
from docs.reference.pages import GENERATED_MARK
from services.ctl.app import load_commands, overview, write_index
from services.ctl.configuration import KINDS, SETTINGS, default_of
from services.ctl.failure import EXIT_CODES
from services.shared.runtime.config.configuration import service_of, setting_keys
from services.shared.runtime.config.values import ALL_SERVICES
from services.shared.runtime.rpc.contract import FOR_NODES, contract_comments, public_files
from services.shared.runtime.security.roles import REQUIRED

HERE: Final = Path(__file__).parent
_MIN_COMMON_USES: Final = 9
"""An option that this many commands have, with the same help, is explained only once."""
_GLOBAL_OPTIONS: Final = ("--nodes", "--output", "--timeout")
"""Nearly every command has these, so the commands do not list them."""


def settings_page() -> str:
    """Return the page of all settings."""
    lines = [
        "# Settings\n",
        f"This page lists all {len(SETTINGS)} settings of a node's [file](packages.md#the-settings-files).\n",
        "Each has a variable: `discovery.poll` is `PRIMACY_DISCOVERY_POLL`. The keys of the node, `tls` and `mysql`",
        "apply to all services, so `mysql.user` is `PRIMACY_ALL_MYSQL_USER`.",
    ]
    tables: dict[str, dict[str, str]] = {"": {}}
    for kind in KINDS:
        texts = {name: text for base in reversed(kind.__mro__) for name, text in _attribute_docs(base).items()}
        for name, key in setting_keys(kind).items():
            table, default = key.rpartition(".")[0], default_of(SETTINGS[key])
            shown = "none" if default in (None, "", []) else f"`{json.dumps(default)}`"
            is_own = table == service_of(kind) or key == "hooks"
            variable = f"{kind.model_config['env_prefix'] if is_own else ALL_SERVICES}{name}".upper()
            prefix = ALL_SERVICES if table in ("", "tls", "mysql") else "PRIMACY_"
            meaning = _cell(texts[name])
            if variable != prefix + key.replace(".", "_").upper():
                meaning += f" Its variable is `{variable}`."
            tables.setdefault(table, {})[key] = f"| `{key}` | {shown} | {meaning} |"
    for table, rows in tables.items():
        lines += [f"\n## {table or 'The node'}\n", "| key | default | meaning |\n|---|---|---|"]
        lines += rows.values()
    return GENERATED_MARK + "\n".join(lines) + "\n"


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


def _one_line(text: str) -> str:
    return " ".join(text.split())


def _cell(text: str) -> str:
    return _one_line(text).replace("|", "\\|")


def commands_page() -> str:
    """Return the page of all commands."""
    commands = {" ".join(words): command for words, command in load_commands() if not hasattr(command, "commands")}
    uses = Counter(_option_line(option) for command in commands.values() for option in _options(command))
    common = [line for line, count in uses.most_common() if count >= _MIN_COMMON_USES]
    lines = [
        "# Commands\n",
        f"```\n{overview()}```\n",
        "This page lists the options and exit codes of each command. `primacy COMMAND --help` explains it in full,",
        "and `primacy --install-completion` sets up the shell.",
        "[JSON output](json.md) has what each command prints with `--output json`.\n",
        f"{EXIT_CODES}\n",
        "## Common options\n",
        "Every command that calls the nodes has `--nodes` and `--timeout`, and nearly every command has `--output`.",
        "The other common options appear in the synopsis of each command that has them.\n",
        *common,
        "",
        *(line for path, command in commands.items() for line in _command(command, f"primacy {path}", common)),
    ]
    return GENERATED_MARK + "\n".join(lines)


def _command(command: Any, path: str, common: Collection[str]) -> Iterator[str]:
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    synopsis = [_word(argument) if argument.required else f"[{_word(argument).strip('[]')}]" for argument in arguments]
    details = [f"- `{_word(argument)}`: {_one_line(argument.help)}" for argument in arguments if argument.help]
    for option in _options(command):
        if _option_line(option) not in common:
            details.append(_option_line(option))
        elif option.opts[0] not in _GLOBAL_OPTIONS:
            synopsis.append(option.opts[0] if option.required else f"[{option.opts[0]}]")
    yield f"## {path}\n"
    if synopsis:
        yield f"`{path} {' '.join(synopsis)}`\n"
    summary, *paragraphs = inspect.cleandoc(command.help or "").split("\n\n")
    yield f"{summary}\n"
    for paragraph in map(_one_line, paragraphs):
        if exit_codes := re.search(r"(?:^|(?<=\. ))(?:(?!\. ).)*[Ee]xit code.*", paragraph):
            yield f"{exit_codes[0]}\n"
    if details:
        yield "\n".join(details) + "\n"


def _options(command: Any) -> list[Any]:
    return [parameter for parameter in command.params if parameter.param_type_name == "option" and not parameter.hidden]


def _option_line(option: Any) -> str:
    return f"- `{', '.join((*option.opts, *option.secondary_opts))}`: {_one_line(option.help or '')}"


def _word(argument: Any) -> str:
    return str(argument.metavar or argument.name).upper()


def api_page() -> str:
    """Return the page of the public gRPC services with their methods."""
    lines = [
        "# The gRPC API\n",
        "Port 14053 of each node serves all public methods, for [grpcurl](grpcurl.md) and",
        "[stubs](../how-to/clients.md). The gateway serves them as JSON over [HTTP](http.md).",
        "Each method is listed with the [role](../how-to/security.md#who-may-call) that it needs. The `.proto` file of",
        "its service has its messages, details and errors, which `grpcurl describe` prints too.\n",
    ]
    comments = contract_comments()
    for file in sorted(public_files(), key=lambda file: file.name):
        for service in file.service:
            name = f"{file.package}.{service.name}"
            proto_link = f"[{Path(file.name).name}](../../protos/{file.name})"
            lines += [f"## {name}\n", f"{_first_sentence(comments[name])} See {proto_link}.\n"]
            for method in service.method:
                if f"{service.name}.{method.name}" in FOR_NODES:
                    continue
                role = REQUIRED.get(f"/{name}/{method.name}")
                caller = role.word if role else "called by primacy"
                stream = ", stream" if method.server_streaming else ""
                summary = _first_sentence(comments[f"{name}.{method.name}"])
                lines.append(f"- `{method.name}` ({caller}{stream}): {summary}")
            lines.append("")
    return GENERATED_MARK + "\n".join(lines)


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=\.) (?=[A-Z`])", _one_line(text), maxsplit=1)[0]


_LEVELS: Final = {"debug": "DEBUG", "info": "INFO", "warning": "WARNING", "error": "ERROR", "exception": "ERROR"}


def events_page() -> str:
    """Return the page of all events in the logs."""
    found = sorted({each for file in sorted((HERE.parents[1] / "services").rglob("*.py")) for each in _events(file)})
    lines = [
        "# Events in the logs\n",
        "Each line has `time`, `level`, `service`, `node` and `event`, and the fields below. The first word of an",
        "event is the service, or a part that all services have.",
    ]
    for level in ("ERROR", "WARNING", "INFO", "DEBUG"):
        lines.append(f"\n## {level}\n")
        lines += (_event_line(event, fields) for event, own_level, fields in found if own_level == level)
    return GENERATED_MARK + "\n".join(lines) + "\n"


def _event_line(event: str, fields: Collection[str]) -> str:
    if not fields:
        return f"- `{event}`"
    return f"- `{event}`: {', '.join(f'`{field}`' for field in fields)}"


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
    "json.md": json_page,
    "accounts.md": lambda: GENERATED_MARK + accounts_page(),
    "api.md": api_page,
    "events.md": events_page,
    "measurements.md": measurements_page,
    "../concepts/benchmarks.md": benchmarks_page,
    "../../services/ctl/commands/index.json": write_index,
}

if __name__ == "__main__":
    for path in GRANTING_FILES:
        path.write_text(with_current_grants(path), encoding="utf-8")
    ROLES_PAGE.write_text(with_current_decision(ROLES_PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    README.write_text(with_current_figures(README.read_text(encoding="utf-8")), encoding="utf-8")
    for name, page in PAGES.items():
        (HERE / name).write_text(page(), encoding="utf-8")
        sys.stdout.write(f"{(HERE / name).resolve().relative_to(HERE.resolve().parents[1])}\n")
