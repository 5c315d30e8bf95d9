"""Converts messages to JSON values, with the same result as protobuf's `MessageToDict`.

That function examines the type of each field for each value, which takes seconds for a large fleet. Here, each type of
message is examined once. Rare types are left to protobuf.
"""

from base64 import b64encode
from collections.abc import Callable
from functools import cache, partial
from operator import methodcaller
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

type _Convert = Callable[[Any], Any]

_by_protobuf: Final = partial(
    MessageToDict, preserving_proto_field_name=True, always_print_fields_with_no_presence=True
)
_TIMES: Final = ("google.protobuf.Timestamp", "google.protobuf.Duration")
_RARE: Final = (FieldDescriptor.TYPE_FLOAT, FieldDescriptor.TYPE_DOUBLE)


def as_json(message: Message) -> Any:
    """Return a message as JSON values, which the caller must not change.

    Names are those of the proto. Fields with default values are included, absent optional ones are not. 64-bit integers
    are strings, and enum values are names (protobuf's JSON mapping).
    """
    return _message_converter(message.DESCRIPTOR)(message)


@cache
def _message_converter(described: Any) -> _Convert:
    if described.full_name in _TIMES:
        return methodcaller("ToJsonString")
    if described.file.package == "google.protobuf" or any(map(_is_rare, described.fields)):
        return _by_protobuf
    defaults = _by_protobuf(GetMessageClass(described)())
    fields = {field: (field.name, _field_converter(field)) for field in described.fields}

    def convert(message: Message) -> dict[str, Any]:
        values = {}
        for field, value in message.ListFields():
            name, convert_field = fields[field]
            values[name] = value if convert_field is None else convert_field(value)
        return {**values, **defaults, **values}  # The fields that are set come first.

    return convert


def _is_map(field: Any) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def _is_rare(field: Any) -> bool:
    if _is_map(field):
        key, value = field.message_type.fields
        return key.type != key.TYPE_STRING or _is_rare(value)
    return field.type in _RARE


def _field_converter(field: Any) -> _Convert | None:
    """Return the function for the whole value of a field; None = JSON has the value as it is."""
    if _is_map(field):
        convert_entry = _value_converter(field.message_type.fields_by_name["value"]) or (lambda value: value)
        return lambda entries: {key: convert_entry(entries[key]) for key in entries}
    convert = _value_converter(field)
    if field.is_repeated:
        return list if convert is None else lambda values: list(map(convert, values[:]))
    return convert


def _value_converter(field: Any) -> _Convert | None:
    if field.message_type is not None:
        return as_json
    if field.enum_type is not None:
        names = {value.number: value.name for value in field.enum_type.values}
        return lambda number: names.get(number, number)
    if field.type == field.TYPE_BYTES:
        return lambda data: b64encode(data).decode()
    return str if field.cpp_type in (field.CPPTYPE_INT64, field.CPPTYPE_UINT64) else None
