"""Converts between proto messages and values whose fields have the same names.

`mapping(Value, Message)` returns two functions. They are generated from the types of the fields, once, when a module is
imported, and then as fast as functions with one line per field. A field that only one side has is an error at import,
so none can be forgotten. Fields that are not copied, such as totals or texts for people, are converted by hand-written
code.

| value | message |
|---|---|
| `None` | an absent field, an empty endpoint, or `…_UNSPECIFIED` |
| `datetime` in UTC, `timedelta` | `Timestamp`, `Duration` |
| `int` in milliseconds | `Timestamp`, `Duration` |
| `InstanceKey` | `host:port` |
| `tuple[…, ...]` | a repeated field |
| an enum member `OFF` | `THREAD_STATE_OFF` |
| a dataclass or `Value` | a message, in the same way |

Enum values of a later version become the default of the field: `UNKNOWN`, or None. In tuples, they are left out.
"""

import dataclasses
import enum
import types
import typing
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from google.protobuf import duration_pb2, timestamp_pb2
from google.protobuf.descriptor import EnumDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec import Struct, structs

from services.shared.topology.key import InstanceKey, key_of

Pair = tuple[Callable[[Any], Any], Callable[[Any], Any]]
"""Converts a value to a message or scalar, and back. Neither is called for None or an absent field.

A dict of fields may stand for the message. That takes a third of the time: protobuf copies a nested message by encoding
and parsing it.
"""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_DAY_S: Final = 24 * 3600
_SCALARS: Final = (str, int, bool, float, bytes)


def time_to_proto(value: datetime | None) -> timestamp_pb2.Timestamp | None:
    """Convert a time; None becomes an absent field."""
    return None if value is None else timestamp_pb2.Timestamp(**_time_fields(value))


def _time_fields(value: datetime) -> dict[str, int]:
    since = value - _EPOCH  # `FromDatetime` takes three times as long, and an instance has many times.
    return {"seconds": since.days * _DAY_S + since.seconds, "nanos": since.microseconds * 1000}


def time_from_proto(stamp: timestamp_pb2.Timestamp) -> datetime:
    """Convert a timestamp to a timezone-aware time in UTC; check `HasField` first."""
    return _EPOCH + timedelta(0, stamp.seconds, stamp.nanos // 1000)


def duration_to_proto(value: timedelta | None) -> duration_pb2.Duration | None:
    """Convert a duration; None becomes an absent field."""
    return None if value is None else duration_pb2.Duration(**_duration_fields(value))


def _duration_fields(value: timedelta) -> dict[str, int]:
    seconds, nanos = value.days * _DAY_S + value.seconds, value.microseconds * 1000
    if seconds < 0 < nanos:  # In a message, both parts have the same sign.
        seconds, nanos = seconds + 1, nanos - 1_000_000_000
    return {"seconds": seconds, "nanos": nanos}


def duration_from_proto(duration: duration_pb2.Duration) -> timedelta:
    """Convert a duration; check `HasField` first."""
    nanos = duration.nanos
    return timedelta(0, duration.seconds, nanos // 1000 if nanos >= 0 else -(-nanos // 1000))


def milliseconds_to_time(unix_ms: int) -> timestamp_pb2.Timestamp:
    return timestamp_pb2.Timestamp(seconds=unix_ms // 1_000, nanos=unix_ms % 1_000 * 1_000_000)


def milliseconds_to_duration(milliseconds: int) -> duration_pb2.Duration:
    return duration_pb2.Duration(seconds=milliseconds // 1_000, nanos=milliseconds % 1_000 * 1_000_000)


_known: dict[type, Pair] = {
    datetime: (_time_fields, time_from_proto),
    timedelta: (_duration_fields, duration_from_proto),
    InstanceKey: (str, key_of),
}
_MILLISECONDS: Final[dict[str, Pair]] = {
    "Timestamp": (milliseconds_to_time, timestamp_pb2.Timestamp.ToMilliseconds),
    "Duration": (milliseconds_to_duration, duration_pb2.Duration.ToMilliseconds),
}


def convert_with[ValueT](
    value: type[ValueT], to_proto: Callable[[ValueT], Any], from_proto: Callable[[Any], ValueT]
) -> None:
    """Use these functions for all fields of a type, in mappings made after this call."""
    _known[value] = to_proto, from_proto


def mapping[ValueT, MessageT: Message](
    value: type[ValueT],
    message: type[MessageT],
    *,
    names: Mapping[str, str] | None = None,
    without: Collection[str] = (),
) -> tuple[Callable[[ValueT], MessageT], Callable[..., ValueT]]:
    """Return the functions that convert a value to a message and back.

    Args:
        value: A dataclass, or a `Value`.
        message: The class of messages.
        names: Names of fields in the message, by their names in the value, where they differ. `key` is `endpoint`. An
            empty name: the message does not have the field; the value gets its default, or what the caller passes by
            name after the message.
        without: Fields of the message that the value does not have.

    Raises:
        TypeError: The fields do not match.
    """
    named = {"key": "endpoint", **(names or {})}
    known = structs.fields(value) if issubclass(value, Struct) else dataclasses.fields(value)  # type: ignore[arg-type]
    fields = [field for field in known if named.get(field.name) != ""]
    described = message.DESCRIPTOR.fields_by_name
    unmatched = {named.get(field.name, field.name) for field in fields} ^ (set(described) - set(without))
    if unmatched:
        raise TypeError(f"{value.__name__} and {message.DESCRIPTOR.full_name} differ in {', '.join(sorted(unmatched))}")
    hints = typing.get_type_hints(value)
    scope: dict[str, Any] = {"value_type": value, "message_type": message}
    out, back = [], []
    for attribute in fields:
        field = described[named.get(attribute.name, attribute.name)]
        to_field, from_field = _expressions(attribute.name, hints[attribute.name], attribute.default, field, scope)
        condition = "is not None" if _has_presence(field) else ""
        out.append(f"    if (given := value.{attribute.name}) {condition}: fields[{field.name!r}] = {to_field}\n")
        back.append(f"{attribute.name}={from_field}")
    code = (
        f"def to_fields(value):\n    fields = {{}}\n{''.join(out)}    return fields\n"
        "def to_proto(value):\n    return message_type(**to_fields(value))\n"
        "def from_proto(message, **more):\n    has = message.HasField\n"
        f"    return value_type({', '.join(back)}, **more)\n"
    )
    exec(code, scope)  # noqa: S102  As `dataclasses` does; the text has only names of fields.
    _known[value] = scope["to_fields"], scope["from_proto"]
    return scope["to_proto"], scope["from_proto"]


def _has_presence(field: Any) -> bool:
    """Return whether a field is written even if its value is false. Others are left out then: most are empty."""
    return bool(field.has_presence or (field.enum_type is not None and not field.is_repeated))


def enum_mapping[EnumT: enum.Enum](
    kind: type[EnumT], described: EnumDescriptor, other: EnumT | None = None
) -> tuple[Callable[[EnumT | None], Any], Callable[[int], Any]]:
    """Return the functions that convert an enum member to its number and back; unknown numbers become `other`."""
    members = _members(kind, described)
    numbers: dict[EnumT | None, int] = {None: 0, **{member: number for number, member in members.items()}}
    return numbers.__getitem__, lambda number: members.get(number, other)


def _expressions(name: str, hint: Any, default: Any, field: Any, scope: dict[str, Any]) -> tuple[str, str]:
    """Return the code that converts `given` to a field of a message, and back; what it calls is added to the scope."""
    arguments = [argument for argument in typing.get_args(hint) if argument not in (types.NoneType, ...)]
    optional, several = isinstance(hint, types.UnionType), typing.get_origin(hint) is tuple
    kind = arguments[0] if optional or several else hint
    given, received = "given", f"message.{field.name}"
    if kind in _SCALARS and field.message_type is None:
        if several:  # A slice is a list. Iterating over the field itself ends with an exception, which is slow.
            return given, f"tuple({received}[:])"
        return given, f"{received} if has({field.name!r}) else None" if optional else received
    if issubclass(kind, enum.Enum):
        members = _members(kind, field.enum_type)
        scope[f"{name}_out"] = {None: 0, **{member: number for number, member in members.items()}}
        scope[f"{name}_in"] = members
        scope[f"{name}_other"] = default if isinstance(default, kind) else members.get(0)
        if several:
            return (
                f"[{name}_out[each] for each in {given}]",
                f"tuple([{name}_in[x] for x in {received} if x in {name}_in])",
            )
        return f"{name}_out[{given}]", f"{name}_in.get({received}, {name}_other)"
    if kind not in _known and kind is not int:
        mapping(kind, GetMessageClass(field.message_type))
    scope[f"{name}_out"], scope[f"{name}_in"] = _MILLISECONDS[field.message_type.name] if kind is int else _known[kind]
    if several:
        return f"[{name}_out(each) for each in {given}]", f"tuple(map({name}_in, {received}[:]))"
    if optional:
        present = f"has({field.name!r})" if field.has_presence else received
        return f"{name}_out({given})", f"{name}_in({received}) if {present} else None"
    return f"{name}_out({given})", f"{name}_in({received})"


def _members[EnumT: enum.Enum](kind: type[EnumT], described: EnumDescriptor) -> dict[int, EnumT]:
    """Return the enum members by number, `UNKNOWN` is 0; raise `TypeError` if another member has no number."""
    prefix = described.values_by_number[0].name.removesuffix("UNSPECIFIED")
    numbers = {
        "UNKNOWN": 0,
        **{
            enum_value.name.removeprefix(prefix): enum_value.number
            for enum_value in described.values
            if enum_value.number
        },
    }
    missing = kind.__members__.keys() - numbers.keys()
    if missing:
        raise TypeError(f"{described.full_name} lacks {', '.join(sorted(missing))} of {kind.__name__}")
    return {numbers[name]: member for name, member in kind.__members__.items()}
