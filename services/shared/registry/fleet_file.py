"""The fleet file: one TOML document with what people have declared for good. Pure.

The models give the form of the file, and its JSON schema. Whether a value is allowed is decided where it is stored, by
the same rules as for `primacy policy set` and the other commands.
"""

import difflib
import enum
import json
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Annotated, Any, Final, NamedTuple, get_args, get_type_hints

import tomli_w
from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    ValidationError,
    WithJsonSchema,
    create_model,
)

from services.shared.registry.home import DAYS, parse_day
from services.shared.registry.policy import FIELDS, SIZES, TEXTS, Policy, value_text
from services.shared.registry.settings import KNOWN
from services.shared.runtime.config.values import (
    MAX_FLEET_FILE,
    exact_duration_text,
    exact_size_text,
    parse_duration,
    parse_size,
    split_list,
)
from services.shared.runtime.errors import InvalidField
from services.shared.topology.instance import PromotionRule
from services.shared.topology.key import InstanceKey

KeyPath = tuple[str, ...]
"""The keys that lead to a value or a table, such as `("clusters", "shop", "policy", "mode")`."""

_HEADER: Final = "# The declarations of a primacy fleet. `primacy apply FILE --plan` shows what would change.\n"
_LIST: Final = {"type": ["array", "string"], "items": {"type": "string"}}
MAX_MISTAKES: Final = 20
_MAX_EXPLAINED: Final = 1_000
"""Finding the nearest key of each mistake takes time."""
_MAX_TEXT: Final = 8192
"""In one value. Splitting a longer text at its commas could take quadratic time."""
_TOKEN: Final = re.compile(
    r'"""(?:\\.|[^\\])*?"{3,5}|' r"'''.*?'{3,5}|" r'"(?:\\.|[^"\\])*"|' r"'[^']*'|#[^\n]*|[][{}\n]", re.DOTALL
)
"""A string of one of the four kinds, a comment, a bracket or a line break."""
_WEEKLY: Final = re.compile(r"([a-z]{3,})[\s,]+([01]?\d|2[0-3]):([0-5]\d)\s*(utc|z)")


class WeeklyTime(NamedTuple):
    """A minute of the week in UTC; `day` 0 is Monday."""

    day: int
    hour: int
    minute: int

    @classmethod
    def of(cls, time: datetime) -> WeeklyTime:
        rounded = time + timedelta(seconds=30)
        return cls(rounded.weekday(), rounded.hour, rounded.minute)

    @classmethod
    def parse(cls, value: object) -> WeeklyTime:
        if match := _WEEKLY.fullmatch(str(value).strip().lower()):
            with suppress(ValueError):
                return cls(parse_day(match[1]), int(match[2]), int(match[3]))
        raise ValueError('is not a day and a time in UTC, such as "Tuesday 03:00 UTC"')

    def next_after(self, now: datetime) -> datetime:
        today = now.replace(hour=self.hour, minute=self.minute, second=0, microsecond=0)
        time = today + timedelta(days=(self.day - now.weekday()) % 7)
        return time if time > now else time + timedelta(days=7)


def file_value(name: str, value: Any) -> Any:
    """Return a value as the file has it. Unlike the output for people, it is never rounded."""
    match value:
        case WeeklyTime(day, hour, minute):
            return f"{DAYS[day]} {hour:02}:{minute:02} UTC"
        case timedelta():
            return exact_duration_text(value)
        case int() if name in SIZES and value:
            return exact_size_text(value)
        case enum.Enum():
            return value_text(value)
        case tuple():
            return [str(element) for element in value]
        case Mapping():
            return {key: file_value(key, value[key]) for key in sorted(value) if value[key] not in ({}, None)}
        case _:
            return value


def write_fleet_file(tables: Mapping[str, Any]) -> str:
    """Return the document with these tables, sorted by key; empty tables and None are left out."""
    parts = (tomli_w.dumps({name: file_value(name, table)}) for name, table in tables.items() if table)
    return "\n".join((_HEADER, *parts))


def _parsed(parse: Callable[[Any], Any], **schema: Any) -> Any:
    """Return the type of a value that a function parses, with its JSON schema."""

    def validate(value: object) -> Any:
        texts = value if isinstance(value, list) else [value]
        if any(isinstance(text, str) and len(text) > _MAX_TEXT for text in texts):
            raise ValueError(f"has a text of more than {_MAX_TEXT} characters")
        return parse(value)

    return Annotated[Any, PlainValidator(validate), WithJsonSchema(schema)]


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("is not a text in quotes")
    return value.strip()


def _label(value: object) -> str:
    """Return the value of a label. A fraction needs quotes, because 1.10 would become 1.1."""
    return json.dumps(value) if isinstance(value, int) else _text(value)


def _choice(kind: type[enum.Enum]) -> Any:
    members = {value_text(member): member for member in kind}

    def parse(value: object) -> enum.Enum:
        if (member := members.get(str(value).strip().lower().replace("_", "-"))) is None:
            raise ValueError(f"{value!r} is not one of {', '.join(members)}")
        return member

    return _parsed(parse, enum=list(members))


def _patterns(value: Any) -> tuple[str, ...]:
    """Return patterns as they are written, so that an export stays equal. Commas are read when they are matched."""
    return tuple([value] if isinstance(value, str) else value) if split_list(value) else ()


def _duration(value: object) -> timedelta:
    duration = parse_duration(value)
    if duration % timedelta(milliseconds=1):
        raise ValueError("is not a whole number of milliseconds")
    return duration


def _size(value: object) -> int:
    if (size := parse_size(value)) >= 2**63:
        raise ValueError("is too large")
    return size


def _settings(value: object, prefix: str = "") -> dict[str, str]:
    """Return the texts of settings by name. TOML reads `audit.keep` without quotes as a table."""
    if not isinstance(value, dict):
        raise ValueError("is not a table")
    settings: dict[str, str] = {}
    for key, setting in value.items():
        if isinstance(setting, dict):
            settings |= _settings(setting, f"{prefix}{key}.")
        else:
            settings[prefix + key] = setting.strip() if isinstance(setting, str) else json.dumps(setting, default=str)
    return settings


def _policy_type(name: str, hint: Any) -> Any:
    kind = (get_args(hint) or (hint,))[0]
    if name in SIZES:
        return _parsed(_size, type=["string", "integer"])
    if name in TEXTS:
        return _parsed(_text, type="string")
    if kind is timedelta:
        return _parsed(_duration, type=["string", "integer"])
    if kind is int:
        return Annotated[int, Field(ge=0, lt=2**32), BeforeValidator(str)]  # "5" is a number, and true is none.
    return bool if kind is bool else _parsed(_patterns, **_LIST) if kind is str else _choice(kind)


def _absent(description: str) -> Any:
    """Declare a key that may be left out. TOML has no null, so the schema names no default."""
    return Field(default_factory=lambda: None, description=description)


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    def given(self, *names: str) -> dict[str, Any]:
        """Return the values that the file has, of these keys or of all."""
        return {name: getattr(self, name) for name in self.model_fields_set if name in names or not names}


_HINTS: Final = get_type_hints(Policy)
_POLICY_KEYS: Final[dict[str, Any]] = {
    name: (_policy_type(name, _HINTS[name]), _absent(field.metadata["summary"])) for name, field in FIELDS.items()
}
PolicyTable: Any = create_model("PolicyTable", __base__=_Table, **_POLICY_KEYS)
_NO_POLICY: Final = PolicyTable()
_Endpoints: Any = _parsed(lambda value: tuple(map(InstanceKey.parse, split_list(value))), **_LIST)
_Mode: Any = _POLICY_KEYS["mode"][0]
_Rule: Any = _choice(PromotionRule)
_Weekly: Any = _parsed(WeeklyTime.parse, type="string")
_Label: Any = _parsed(_label, type=["string", "integer", "boolean"])
_Settings: Any = _parsed(_settings, type="object", properties={name: {} for name in KNOWN})


class ClusterTable(_Table):
    """A cluster. Its key is its name, or HOST:PORT of a member if it has none."""

    seeds: _Endpoints = Field(default_factory=tuple, description="Its servers as HOST:PORT, by which it is found.")
    domain: str = _absent("Its domain, as for `primacy cluster name set`.")
    labels: dict[str, _Label] = Field(default_factory=dict, description='Free labels, such as team = "payments".')
    drill: _Weekly = _absent('When it switches over each week, such as "Tuesday 03:00 UTC".')
    standbys: dict[str, _Endpoints] = Field(default_factory=dict, description="The servers of each standby, by name.")
    policy: PolicyTable = Field(default_factory=lambda: _NO_POLICY)


class ServerTable(_Table):
    """A server. Its key is HOST:PORT."""

    site: str = _absent("Its data centre or availability zone.")
    rule: _Rule = _absent("Its promotion rule.")
    mode: _Mode = _absent("What automatic recovery may do with it.")
    force: bool = Field(default=False, description="Accept it although it is not monitored.")


class FleetFile(_Table):
    """The declarations of a primacy fleet."""

    settings: _Settings = Field(default_factory=dict, description="As for `primacy setting set`.")
    policy: PolicyTable = Field(default_factory=lambda: _NO_POLICY)
    clusters: dict[str, ClusterTable] = Field(default_factory=dict)
    servers: dict[str, ServerTable] = Field(default_factory=dict)


def parse_fleet_file(document: str) -> FleetFile:
    """Return the content of a document, or raise `InvalidField` with the line of each mistake."""
    file = validate_tables(read_tables(document))
    if isinstance(file, list):
        raise locate_mistakes(document, file)
    return file


def read_tables(document: str) -> dict[str, Any]:
    """Return the TOML tables of a document, or raise `InvalidField`."""
    if len(document.encode()) > MAX_FLEET_FILE:
        raise InvalidField("document", f"is larger than {exact_size_text(MAX_FLEET_FILE)}, the limit of a fleet file")
    try:
        return tomllib.loads(document)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        problem, _, place = str(error).removesuffix(")").partition(" (at ")
        raise InvalidField(place or "document", f"is not valid TOML: {problem}") from None


def validate_tables(tables: Mapping[str, Any]) -> FleetFile | list[tuple[KeyPath, str]]:
    """Return the content of the tables, or the mistakes in their form."""
    try:
        return FleetFile.model_validate(tables)
    except RecursionError:
        return [(("document",), "has tables that are nested too deeply")]
    except ValidationError as error:
        return [(tuple(map(str, detail["loc"])), _problem_of(detail)) for detail in error.errors()[:_MAX_EXPLAINED]]


def _problem_of(detail: Mapping[str, Any]) -> str:
    if detail["type"] in ("model_type", "dict_type"):
        example = 'labels = { team = "payments" }' if detail["loc"][2:] == ("labels",) else "[clusters.shop]"
        return f"is not a table, such as {example}"
    if detail["type"] != "extra_forbidden":
        return str(detail["msg"]).removeprefix("Value error, ").removeprefix("Input ")
    *tables, key = detail["loc"]
    table = PolicyTable if len(tables) % 2 else _TABLES[tables[0] if tables else ""]
    options = {field.metadata["option"].replace("-", "_"): name for name, field in FIELDS.items()}
    key = key.replace("-", "_")
    if key in FIELDS and key not in table.model_fields:
        return "is not a known key here; it belongs in the table `policy` of the fleet or of a cluster"
    nearest = difflib.get_close_matches(options.get(key, key), table.model_fields, n=1)
    if nearest:
        return f"is not a known key; did you mean {nearest[0]}"
    if len(tables) == 2 and isinstance(detail["input"], dict):
        return "is not a known key; a name with dots needs quotes"
    return "is not a known key; `primacy export --schema` lists them"


_TABLES: Final[Mapping[str, Any]] = {"": FleetFile, "clusters": ClusterTable, "servers": ServerTable}


def path_text(path: KeyPath) -> str:
    """Return a path as a dotted key of TOML."""
    return ".".join(key if re.fullmatch("[A-Za-z0-9_-]+", key) else json.dumps(key, ensure_ascii=False) for key in path)


def locate_mistakes(document: str, mistakes: Iterable[tuple[KeyPath, str]]) -> InvalidField:
    """Return the error for mistakes in a valid TOML document, in the order of their lines.

    A mistake about a key that the file lacks gets the line of the nearest table around it.
    """
    lines: dict[str, int] = {}
    for number, path in _key_lines(document):
        for length in range(len(path)):
            lines.setdefault(".".join(path[: length + 1]), number)

    def line_of(path: KeyPath) -> int:
        around = (".".join(path[:length]) for length in range(len(path), 0, -1))
        return next((lines[key] for key in around if key in lines), 0)

    located = sorted({(line_of(path), path_text(path), problem) for path, problem in mistakes})
    violations = [(f"line {line}: {key}" if line else key, problem) for line, key, problem in located[:MAX_MISTAKES]]
    return InvalidField(*violations[0], tuple(violations[1:]))


def _key_lines(document: str) -> Iterator[tuple[int, KeyPath]]:
    """Yield the line and the path of each table and key. tomllib keeps no positions, so it gets each statement."""
    table: KeyPath = ()
    number = 1
    for statement in _split_statements(document):
        paths = list(_paths(tomllib.loads(statement)))
        if statement.lstrip().startswith("["):
            table = paths[0]
            yield number, table
        else:
            yield from ((number, (*table, *path)) for path in paths)
        number += statement.count("\n")


def _split_statements(document: str) -> Iterator[str]:
    """Yield the statements of valid TOML. One ends at a line break outside of strings and brackets."""
    start = depth = 0
    for token in _TOKEN.finditer(document):
        if token[0] in ("[", "{"):
            depth += 1
        elif token[0] in ("]", "}"):
            depth -= 1
        elif token[0] == "\n" and not depth:
            yield document[start : token.end()]
            start = token.end()
    yield document[start:]


def _paths(table: Mapping[str, Any]) -> Iterator[KeyPath]:
    for key, value in table.items():
        yield from ((key, *path) for path in (_paths(value) if isinstance(value, dict) and value else [()]))
