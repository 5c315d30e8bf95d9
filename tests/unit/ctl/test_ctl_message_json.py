"""The JSON of the command line is that of protobuf, also in the order of its fields."""

import json
from importlib import import_module, resources
from random import Random
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from services.ctl.message_json import as_json


def message_types() -> list[Any]:
    files = FileDescriptorSet.FromString((resources.files("primacy") / "descriptors.binpb").read_bytes()).file
    names = (file.name.removesuffix(".proto").replace("/", ".") for file in files if file.name.startswith("primacy/"))
    return [kind for name in names for kind in import_module(f"{name}_pb2").DESCRIPTOR.message_types_by_name.values()]


def draw_message(described: Any, random: Random, depth: int) -> Any:
    """Return a message with some of its fields set, also to their defaults and to enum values of a later version."""
    values: dict[str, Any] = {}
    for field in described.fields if depth else ():
        if random.random() < 0.3:
            continue
        if field.message_type and field.message_type.GetOptions().map_entry:
            key, value = (draw_value(part, random, depth) for part in field.message_type.fields)
            values[field.name] = {key: value}
        elif field.is_repeated:
            values[field.name] = [draw_value(field, random, depth) for _ in range(2)]
        else:
            values[field.name] = draw_value(field, random, depth)
    return GetMessageClass(described)(**values)


def draw_value(field: Any, random: Random, depth: int) -> Any:
    if field.message_type:
        return draw_message(field.message_type, random, depth - 1)
    choices: dict[int, list[Any]] = {
        field.TYPE_STRING: ["", "text"],
        field.TYPE_BYTES: [b"", b"\xff\xfe\x00x"],
        field.TYPE_BOOL: [False, True],
        field.TYPE_FLOAT: [0.1, float("inf")],
    }
    return random.choice(choices.get(field.type, [0, 1, 1000]))


def test_every_type_of_message_has_the_json_of_protobuf() -> None:
    random, kinds = Random(1), message_types()
    assert len(kinds) > 100
    for described in kinds:
        for depth in (0, 1, 2, 3):
            message = draw_message(described, random, depth)
            values = MessageToDict(message, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
            assert json.dumps(as_json(message)) == json.dumps(values), described.full_name
