"""Reads a topology from a file, for analysis without servers.

The file is protobuf JSON, as written by `primacy topology --output json`, or by `grpcurl` for `GetTopology`. People
also write such files by hand, so errors name the instance and the field. A file may have additional members, which the
caller specifies.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from copy import replace
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.message import Message
from primacy.topology.v1 import topology_pb2 as pb

from services.shared.mysql.dialect import flavor_of
from services.shared.topology.convert import flavor_from_proto, flavor_to_proto, key_from_proto, snapshot_from_proto
from services.shared.topology.gtid import GtidSet
from services.shared.topology.key import DETACHED, InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered

Path = tuple[str | int, ...]
"""Path of a value: names of members, and indexes in lists."""


_SETS: Final = ("executed_gtid_set", "purged_gtid_set", "binlog_gtid_position")
"""GTID sets of an instance, which are checked for its flavor: a misread one could wrongly show that nothing is lost."""
_MARIADB_GTID: Final = re.compile(r"\s*\d+-\d+-\d+\s*(,|$)")
_ANSWER: Final = "snapshot"
_BESIDE_SNAPSHOT: Final = frozenset({_ANSWER, "reconstructed", "as_of_time", "asOfTime"})
_TIMES: Final = ("last_attempted_check_time", "last_checked_time", "last_seen_time")
_LATEST_S: Final = 253_370_764_800
"""Start of the year 9999: adding a duration to a time from a file must not exceed the calendar."""


class SnapshotFileError(ValueError):
    """A file is invalid; `field` is a path such as `instances[2].endpoint`, empty = the file as a whole."""

    def __init__(self, path: Path, problem: str) -> None:
        self.field = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).removeprefix(".")
        super().__init__(f"{self.field}: {problem}" if path else problem)


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """Content of a file; `more` has the additional messages that are present, by name."""

    snapshot: TopologySnapshot
    more: Mapping[str, Message] = field(default_factory=dict)
    _written: Mapping[InstanceKey, Any] = field(default_factory=dict, repr=False)

    def says(self, key: InstanceKey, *names: str) -> bool:
        """Return whether a field of an instance is present and not null; names as in the proto."""
        return _says(self._written[key], *names)

    def channel_says(self, key: InstanceKey, channel: str, name: str) -> bool:
        """Return whether a field of a channel, which is found by its name, is present and not null."""
        written = self._written[key].get("channels") or []
        return any(_says(raw, name) for raw in written if (raw.get("name") or "") == channel)


def read_message[MessageT: Message](text: str, kind: type[MessageT]) -> MessageT:
    """Parse a file with one message in protobuf JSON, or raise `SnapshotFileError`."""
    return _message(_parse(text), kind, ())


type Spellings = Mapping[str, tuple[str, Callable[[Any], Any]] | None]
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
    whole = _unwrapped(_parse(text))
    messages = {}
    for name, kind in (more or {}).items():
        value = whole.pop(name, None)
        if value is not None:
            known = (spellings or {}).get(name, {})
            messages[name] = _message(_respelled(value, known, (name,)), kind, (name,))
    written = whole.pop("instances", None) or []
    if not isinstance(written, list):
        raise SnapshotFileError(("instances",), "expected a list […]")
    snapshot = _message(whole, pb.TopologySnapshot, ())
    # One at a time, because many errors of protobuf name the field, but not the element of the list.
    snapshot.instances.extend(_message(raw, pb.Instance, ("instances", place)) for place, raw in enumerate(written))
    for instance in snapshot.instances:
        if not instance.flavor:
            instance.flavor = flavor_to_proto(_flavor(instance))
    for path, problem in (*wrong_time(snapshot, "snapshot_time", ()), *_wrong_instances(snapshot)):
        raise SnapshotFileError(path, problem)
    by_key = {key_from_proto(instance.endpoint): raw for instance, raw in zip(snapshot.instances, written, strict=True)}
    try:
        topology = snapshot_from_proto(snapshot)
    except ValueError as error:
        raise SnapshotFileError((), f"the port of an endpoint is not a number: {error}") from None
    return SnapshotFile(_without_dead_ends(topology), messages, by_key)


def _respelled(value: Any, spellings: Spellings, path: Path) -> Any:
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
            raise SnapshotFileError((*path, name), f"it is already present as {proper}")
        if value[name] is not None:
            own[proper] = convert(value[name])
    return own


def _unwrapped(whole: dict[str, Any]) -> dict[str, Any]:
    """Return the snapshot of a `GetTopology` response, as gRPC tools print it; other files are unchanged."""
    snapshot = whole.get(_ANSWER)
    if not isinstance(snapshot, dict):
        return whole
    return {name: value for name, value in whole.items() if name not in _BESIDE_SNAPSHOT} | snapshot


def _says(value: Any, *names: str) -> bool:
    for name in names:
        value = (value or {}).get(name, (value or {}).get(_in_camel_case(name)))
    return value is not None


@cache
def _in_camel_case(name: str) -> str:
    return re.sub("_([a-z])", lambda letter: letter[1].upper(), name)


def _without_dead_ends(snapshot: TopologySnapshot) -> TopologySnapshot:
    """Remove channels without a source: such an instance does not replicate."""
    instances = {
        key: altered(instance, channels=tuple(channel for channel in instance.channels if channel.names_source))
        for key, instance in snapshot.instances.items()
    }
    return replace(snapshot, instances=instances)


def _parse(text: str) -> dict[str, Any]:
    try:
        whole = json.loads(text, object_pairs_hook=_without_repetition)
    except json.JSONDecodeError as error:
        raise SnapshotFileError((), f"invalid JSON: {error}") from None
    except RecursionError:
        raise SnapshotFileError((), "nested too deeply") from None
    if not isinstance(whole, dict):
        raise SnapshotFileError((), "the file must be one JSON object {…}")
    return whole


def _without_repetition(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        raise SnapshotFileError((Counter(name for name, _ in pairs).most_common(1)[0][0],), "duplicate name")
    return members


def _message[MessageT: Message](value: Any, kind: type[MessageT], path: Path) -> MessageT:
    if not isinstance(value, dict):
        raise SnapshotFileError(path, "expected an object {…}")
    try:
        return json_format.ParseDict(value, kind())
    except (json_format.ParseError, TypeError, AttributeError, ValueError, OverflowError) as error:
        raise SnapshotFileError(path, " ".join(str(error).split()).rstrip(".")) from None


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
        if error := GtidSet.of(flavor, text).why_unknown:
            yield place, f"{error}; expected a GTID set of {flavor.value}"
