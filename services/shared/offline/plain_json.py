"""Converts protobuf JSON in the form that `primacy topology --output json` writes, several times faster than protobuf.

`json_format` is written in Python, and needs seconds for 3,000 instances. The constructors of messages are written in
C, and accept nested dicts in which only times, durations and 64-bit numbers differ from JSON. They also accept values
that JSON forbids, so each type is checked here.
"""

import re
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import cache, lru_cache, partial
from typing import Any, Final

from google.protobuf import duration_pb2, json_format, timestamp_pb2
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from services.shared.mapping import time_to_proto

_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT([01]\d|2[0-3]):\d\d:\d\d(\.\d{1,6})?Z")
type _Converter = tuple[type, Callable[[Any], Any] | None]
"""The type of a value in JSON, and the function that converts it for a constructor; None = it needs no conversion."""


def parse_dict[MessageT: Message](value: dict[str, Any], kind: type[MessageT]) -> MessageT:
    """Return the result of `json_format.ParseDict`, which is called for any other form and for every error."""
    try:
        return kind(**_convert_fields(kind.DESCRIPTOR, value))
    except KeyError, TypeError, ValueError:
        return json_format.ParseDict(value, kind())


def _convert_fields(descriptor: Any, value: dict[str, Any]) -> dict[str, Any]:
    converters = _converters_of(descriptor)
    return {name: _convert(converters[name], content) for name, content in value.items()}


def _convert(converter: _Converter, value: Any) -> Any:
    kind, function = converter
    if type(value) is not kind:
        raise TypeError
    return value if function is None else function(value)


def _convert_list(converter: _Converter, values: list[Any]) -> list[Any]:
    return [_convert(converter, value) for value in values]


def _parse_time(text: str) -> timestamp_pb2.Timestamp | None:
    return time_to_proto(datetime.fromisoformat(text if _TIME.fullmatch(text) else ""))


@lru_cache(maxsize=256)
def _parse_duration(text: str) -> duration_pb2.Duration:
    duration = duration_pb2.Duration()
    duration.FromJsonString(text)
    return duration


_LONG: Final[_Converter] = str, lambda text: int(text if text.isdecimal() else "")
_BY_TYPE: Final[Mapping[int | str, _Converter]] = {
    FieldDescriptor.TYPE_STRING: (str, None),
    FieldDescriptor.TYPE_ENUM: (str, None),
    FieldDescriptor.TYPE_BOOL: (bool, None),
    FieldDescriptor.TYPE_INT32: (int, None),
    FieldDescriptor.TYPE_UINT32: (int, None),
    FieldDescriptor.TYPE_INT64: _LONG,
    FieldDescriptor.TYPE_UINT64: _LONG,
    "google.protobuf.Timestamp": (str, _parse_time),
    "google.protobuf.Duration": (str, _parse_duration),
}


@cache
def _converters_of(descriptor: Any) -> Mapping[str, _Converter]:
    """Return the converters of a message by the names of its fields. Fields of other types, such as maps, have none."""
    converters = {}
    for field in descriptor.fields:
        nested = field.message_type
        converter = _BY_TYPE.get(nested.full_name if nested else field.type)
        if nested and nested.full_name.startswith("primacy.") and not nested.GetOptions().map_entry:
            converter = dict, partial(_convert_fields, nested)
        if converter is not None:
            converters[field.name] = (list, partial(_convert_list, converter)) if field.is_repeated else converter
    return converters
