"""Reads a topology from a file, for analysis without servers.

The file is protobuf JSON, as written by `primacy topology --output json`, or by `grpcurl` for `GetTopology`. People
also write such files by hand, so every error names the field and the line. A file may have additional members, which
the caller specifies.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from primacy.topology.v1 import topology_pb2 as pb

from services.shared.mysql.dialect import flavor_of
from services.shared.mysql.gtid import GtidFormatError, parse_gtid_set
from services.shared.topology.convert import flavor_from_proto, flavor_to_proto, key_from_proto, snapshot_from_proto
from services.shared.topology.key import DETACHED, InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.snapshot import TopologySnapshot

Path = tuple[str | int, ...]
"""Path of a value: names of members, and indexes in lists."""

_WORD: Final = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\]:,]|[^\s{}\[\]:,"]+')


def places(text: str) -> Iterator[tuple[Path, int]]:
    """Yield the path and line of every value in a valid JSON text; for a member, the line of its name."""
    stack: list[str | int] = []  # Name or index within each open container.
    opened: list[str] = []
    line, at, expects_name = 1, 0, False
    for match in _WORD.finditer(text):
        line += text.count("\n", at, match.start())
        at = match.start()
        word = match[0]
        if word in "}]":
            opened.pop()
            stack.pop()
            expects_name = False
        elif word == ",":
            last = stack[-1]
            expects_name = opened[-1] == "{"
            if isinstance(last, int):
                stack[-1] = last + 1
        elif word == ":":
            expects_name = False
        elif expects_name:
            stack[-1] = json.loads(word)
            yield tuple(stack), line
        else:
            if not stack or isinstance(stack[-1], int):
                yield tuple(stack), line
            if word in "{[":
                opened.append(word)
                stack.append("" if word == "{" else 0)
                expects_name = word == "{"


_TEXT_LIKE: Final = ("google.protobuf.Duration", "google.protobuf.Timestamp")
"""Messages that have a single value in JSON."""
_SETS: Final = ("executed_gtid_set", "purged_gtid_set", "binlog_gtid_position")
"""GTID sets of an instance, which are checked for its flavor: a misread one could wrongly show that nothing is lost."""
_MARIADB_GTID: Final = re.compile(r"\s*\d+-\d+-\d+\s*(,|$)")
_ANSWER: Final = "snapshot"
_BESIDE_SNAPSHOT: Final = frozenset({_ANSWER, "reconstructed", "as_of_time", "asOfTime"})
_TIMES: Final = ("last_attempted_check_time", "last_checked_time", "last_seen_time")
_LATEST_S: Final = 253_370_764_800
"""Start of the year 9999: adding a duration to a time from a file must not exceed the calendar."""


class SnapshotFileError(ValueError):
    """A file is not a valid topology; `field` is a path such as `instances[2].endpoint`, empty = no JSON."""

    def __init__(self, field: str, line: int, problem: str) -> None:
        self.field = field
        self.line = line
        self.problem = problem
        super().__init__(f"line {line}: {field}: {problem}" if field else f"line {line}: {problem}")


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """Content of a file; `more` has the additional messages that are present, by name."""

    snapshot: TopologySnapshot
    more: Mapping[str, Message] = field(default_factory=dict)
    _lines: Mapping[Path, int] = field(default_factory=dict, repr=False)
    _written: Mapping[InstanceKey, Any] = field(default_factory=dict, repr=False)

    def says(self, key: InstanceKey, *names: str) -> bool:
        """Return whether a field of an instance is present and not null; names as in the proto."""
        return _says(self._written[key], *names)

    def channel_says(self, key: InstanceKey, channel: str, name: str) -> bool:
        """Return whether a field of a channel, which is found by its name, is present and not null."""
        written = self._written[key].get("channels") or []
        return any(_says(raw, name) for raw in written if (raw.get("name") or "") == channel)

    def error(self, path: Path, problem: str) -> SnapshotFileError:
        """Return an error about one value, for callers with additional checks."""
        return _error(self._lines, path, problem)


@dataclass(frozen=True, slots=True)
class MessageFile:
    """Content of a file with a single message."""

    message: Message
    _lines: Mapping[Path, int] = field(repr=False)

    def error(self, path: Path, problem: str) -> SnapshotFileError:
        """Return an error about one value, for callers with additional checks."""
        return _error(self._lines, path, problem)


def read_message(text: str, kind: type[Message]) -> MessageFile:
    """Parse a file with one message in protobuf JSON, or raise `SnapshotFileError`."""
    whole, lines = _parse(text)
    return MessageFile(_message(whole, kind, (), lines), lines)


Spellings = Mapping[str, tuple[str, Callable[[Any], Any]] | None]
"""Alternative names of fields: each maps to the name in the proto and a function that converts the value; None: the
field is accepted but ignored."""


def read_snapshot(
    text: str,
    more: Mapping[str, type[Message]] | None = None,
    spellings: Mapping[str, Spellings] | None = None,
) -> SnapshotFile:
    """Parse a file.

    Args:
        text: Protobuf JSON of a `TopologySnapshot`; field names as in the proto or in lower camel case.
        more: Additional members that the file may have, by name.
        spellings: Alternative field names in these members, by name of the member.

    Raises:
        SnapshotFileError: The file is invalid.
    """
    whole, lines = _unwrapped(*_parse(text))
    messages = {}
    for name, kind in (more or {}).items():
        value = whole.pop(name, None)
        if value is not None:
            known = (spellings or {}).get(name, {})
            messages[name] = _message(_respelled(value, known, (name,), lines), kind, (name,), lines)
    snapshot = _message(whole, pb.TopologySnapshot, (), lines)
    assert isinstance(snapshot, pb.TopologySnapshot)
    for instance in snapshot.instances:
        if instance.flavor == pb.FLAVOR_UNSPECIFIED:
            instance.flavor = flavor_to_proto(_flavor(instance))
    for path, problem in (*wrong_time(snapshot, "snapshot_time", ()), *_wrong_instances(snapshot)):
        raise _error(lines, path, problem)
    written = whole.get("instances") or []
    by_key = {key_from_proto(instance.endpoint): raw for instance, raw in zip(snapshot.instances, written, strict=True)}
    try:
        topology = snapshot_from_proto(snapshot)
    except ValueError as error:
        raise _error(lines, (), f"the port of an endpoint is not a number: {error}") from None
    return SnapshotFile(_without_dead_ends(topology), messages, lines, by_key)


def _respelled(value: Any, spellings: Spellings, path: Path, lines: Mapping[Path, int]) -> Any:
    """Return a member with the field names of the proto; raise `SnapshotFileError` for invalid or repeated fields."""
    if not isinstance(value, dict):
        return value
    own = {name: content for name, content in value.items() if name not in spellings}
    for name in value.keys() & spellings.keys():
        known = spellings[name]
        if known is None:
            continue
        proper, convert = known
        if _says(own, proper):
            raise _error(lines, (*path, name), f"it is already present as {proper}")
        if value[name] is not None:
            own[proper] = convert(value[name])
    return own


def _unwrapped(whole: dict[str, Any], lines: dict[Path, int]) -> tuple[dict[str, Any], dict[Path, int]]:
    """Return the snapshot of a `GetTopology` response, as gRPC tools print it; other files are unchanged."""
    snapshot = whole.get(_ANSWER)
    if not isinstance(snapshot, dict):
        return whole, lines
    beside = {name: value for name, value in whole.items() if name not in _BESIDE_SNAPSHOT and name not in snapshot}
    return {**snapshot, **beside}, {path[1:] if path[:1] == (_ANSWER,) else path: line for path, line in lines.items()}


def _says(value: Any, *names: str | int) -> bool:
    for name in names:
        if isinstance(name, int):
            value = value[name]
        else:
            value = (value or {}).get(name, (value or {}).get(_in_camel_case(name)))
    return value is not None


def _in_camel_case(name: str) -> str:
    return re.sub("_([a-z])", lambda letter: letter[1].upper(), name)


def _without_dead_ends(snapshot: TopologySnapshot) -> TopologySnapshot:
    """Remove channels without a source: such an instance does not replicate."""
    instances = {
        key: replace(instance, channels=tuple(channel for channel in instance.channels if channel.names_source))
        for key, instance in snapshot.instances.items()
    }
    return replace(snapshot, instances=instances)


def _error(lines: Mapping[Path, int], path: Path, problem: str) -> SnapshotFileError:
    """Return an error about a value, or about its parent if the value is absent."""
    plain = _as_in_proto(path)
    line = next((lines[plain[:length]] for length in range(len(path), -1, -1) if plain[:length] in lines), 1)
    return SnapshotFileError(_dotted(path), line, problem)


def _as_in_proto(path: Path) -> Path:
    """Return a path with the field names of the proto, whichever spelling the file uses."""
    return tuple(
        re.sub("[A-Z]", lambda capital: f"_{capital[0].lower()}", part) if isinstance(part, str) else part
        for part in path
    )


def _dotted(path: Path) -> str:
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).removeprefix(".")


def _parse(text: str) -> tuple[dict[str, Any], dict[Path, int]]:
    try:
        whole = json.loads(text, object_pairs_hook=_without_repetition)
    except json.JSONDecodeError as error:
        raise SnapshotFileError("", error.lineno, f"invalid JSON: {error.msg} (column {error.colno})") from None
    except _Repeated as repeated:
        line = next((line for path, line in _repeated_lines(text, repeated.name)), 1)
        raise SnapshotFileError(repeated.name, line, "duplicate name") from None
    except RecursionError:
        raise SnapshotFileError("", 1, "nested too deeply") from None
    if not isinstance(whole, dict):
        raise SnapshotFileError("", 1, "the file must be one JSON object {…}")
    return whole, {_as_in_proto(path): line for path, line in places(text)}


class _Repeated(Exception):
    def __init__(self, name: str) -> None:
        self.name = name


def _without_repetition(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    seen: set[str] = set()
    for name, _ in pairs:
        if name in seen:
            raise _Repeated(name)
        seen.add(name)
    return dict(pairs)


def _repeated_lines(text: str, name: str) -> Iterator[tuple[Path, int]]:
    seen: set[Path] = set()
    for path, line in places(text):
        if path in seen and path[-1] == name:
            yield path, line
        seen.add(path)


def _message(value: Any, kind: type[Message], path: Path, lines: Mapping[Path, int]) -> Message:
    message = kind()
    try:
        return json_format.ParseDict(value, message)
    except (json_format.ParseError, TypeError, AttributeError, ValueError, OverflowError) as error:
        # Protobuf's error names neither the position nor the expected value, so search for them. This is slower than
        # parsing.
        for place, problem in _wrong(value, cast(Descriptor, message.DESCRIPTOR), path):
            raise _error(lines, place, problem) from None
        raise _error(lines, path, str(error)) from None


def _wrong(value: Any, descriptor: Descriptor, path: Path) -> Iterator[tuple[Path, str]]:
    """Yield the values that do not match a message, in the order of the file."""
    if not isinstance(value, dict):
        yield path, "expected an object {…}"
        return
    fields = {name: field for field in descriptor.fields for name in (field.name, field.json_name)}
    for name, content in value.items():
        place = (*path, name)
        if name not in fields:
            known = ", ".join(field.name for field in descriptor.fields)
            yield place, f"{descriptor.name} has no such field; it has {known}"
        elif content is not None:
            yield from _wrong_field(content, fields[name], place)


def _wrong_field(value: Any, described: FieldDescriptor, path: Path) -> Iterator[tuple[Path, str]]:
    if not described.is_repeated:
        yield from _wrong_value(value, described, path)
    elif not isinstance(value, list):
        yield path, "expected a list […]"
    else:
        for place, item in enumerate(value):
            yield from _wrong_value(item, described, (*path, place))


def _wrong_value(value: Any, described: FieldDescriptor, path: Path) -> Iterator[tuple[Path, str]]:
    nested = described.message_type
    if nested is not None and nested.full_name not in _TEXT_LIKE:
        yield from _wrong(value, nested, path)
        return
    name = described.name
    # Each value is checked in its own message, so that protobuf's error refers to this value.
    assert described.containing_type is not None
    message = GetMessageClass(described.containing_type)()
    try:
        json_format.ParseDict({name: [value] if described.is_repeated else value}, message)
    except (json_format.ParseError, ValueError, OverflowError) as error:
        yield path, f"{json.dumps(value, ensure_ascii=False)} is not {_expected(described)}: {_reason(error)}"


def _expected(described: FieldDescriptor) -> str:
    if described.enum_type is not None:
        return f"one of {', '.join(described.enum_type.values_by_name)}"
    if described.message_type is not None:
        example = '"1.5s"' if described.message_type.name == "Duration" else '"2026-01-31T12:00:00Z"'
        return f"a {described.message_type.name.lower()} such as {example}"
    match described.cpp_type:
        case FieldDescriptor.CPPTYPE_BOOL:
            return "true or false"
        case FieldDescriptor.CPPTYPE_STRING:
            return "a string"
        case _:
            return "a number of its range"


def _reason(error: Exception) -> str:
    """Return protobuf's reason without its own path."""
    return re.sub(r"( at [\w.\[\]]+)?\.*$", "", str(error).rpartition(" field: ")[2])


def _flavor(instance: pb.Instance) -> Flavor | None:
    """Return the flavor according to the version or the format of the GTIDs; None = unknown."""
    if instance.version or instance.version_comment:
        return flavor_of(instance.version, instance.version_comment)
    received = [channel.received_gtid_set for channel in instance.channels]
    gtid_text = next((text for text in (*(getattr(instance, name) for name in _SETS), *received) if text.strip()), "")
    if not gtid_text and not instance.gtid_mode:
        return None
    return Flavor.MARIADB if _MARIADB_GTID.match(gtid_text) else Flavor.MYSQL


def _wrong_instances(snapshot: pb.TopologySnapshot) -> Iterator[tuple[Path, str]]:
    """Yield errors that protobuf cannot detect: invalid endpoints, duplicate instances, invalid GTID sets."""
    seen: dict[InstanceKey, int] = {}
    for place, instance in enumerate(snapshot.instances):
        path: Path = ("instances", place)
        yield from _wrong_endpoint(instance.endpoint, (*path, "endpoint"))
        key = key_from_proto(instance.endpoint)
        if key in seen:
            yield (*path, "endpoint"), f"{key} is already in instances[{seen[key]}]"
        seen[key] = place
        for number, channel in enumerate(instance.channels):
            if channel.source:  # That of a detached replica begins with `//`; port 0 means no source.
                source = channel.source.replace(DETACHED, "", 1).removesuffix(":0")
                yield from _wrong_endpoint(source, (*path, "channels", number, "source"))
        for name in _TIMES:
            yield from wrong_time(instance.reading, name, (*path, "reading"))
        yield from _wrong_sets(instance, path)


def wrong_time(message: Message, name: str, path: Path) -> Iterator[tuple[Path, str]]:
    """Yield the path and the error of an invalid time; an absent one is valid."""
    if not 0 <= getattr(message, name).seconds < _LATEST_S:
        yield (*path, name), "is not between the years 1970 and 9998"


def _wrong_endpoint(endpoint: str, path: Path) -> Iterator[tuple[Path, str]]:
    try:
        InstanceKey.parse(endpoint)
    except ValueError as error:
        yield path, str(error)


def _wrong_sets(instance: pb.Instance, path: Path) -> Iterator[tuple[Path, str]]:
    flavor = flavor_from_proto(instance.flavor)
    if flavor is None:
        return
    texts: list[tuple[Path, str]] = [((*path, name), getattr(instance, name)) for name in _SETS]
    texts.append(((*path, "errant_gtid_set"), instance.errant_gtid_set))
    for number, channel in enumerate(instance.channels):
        texts.append(((*path, "channels", number, "received_gtid_set"), channel.received_gtid_set))
    for place, text in texts:
        try:
            parse_gtid_set(flavor, text)
        except GtidFormatError as error:
            yield place, f"{error}; expected a GTID set of {flavor.value}"
