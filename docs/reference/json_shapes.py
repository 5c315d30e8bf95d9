"""The page about `--output json`, from the types that the commands declare."""

import inspect
from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Any, Final, NotRequired, Required, get_args, get_origin, get_type_hints, is_typeddict

from google.protobuf.message import Message

from docs.reference.pages import GENERATED_MARK
from services.ctl.app import load_commands
from services.ctl.command import json_shape

_SCALARS: Final = {str: "string", int: "number", float: "number", bool: "boolean", type(None): "null", Any: "any"}
_INTRODUCTION: Final = """\
# JSON output

With `--output json`, a command prints one object per line, always of the type below. Errors go to standard error as
text. A field with `?` may be absent. A type with a link to a `.proto` file is that message in protobuf's JSON mapping,
with the field names of the file: 64-bit integers are strings, and enum values are names.

| commands | print |
|---|---|"""


def json_page() -> str:
    """Return the page; raise `TypeError` if a command with `--output` does not declare what it prints."""
    objects: dict[str, Any] = {}
    commands_by_type: dict[str, list[str]] = {}
    for path, command in load_commands():
        if any(parameter.name == "output" for parameter in command.params):
            shape = json_shape(command.callback)
            if shape in (None, Any):
                raise TypeError(f"`primacy {' '.join(path)}` does not declare the shape of its JSON")
            commands_by_type.setdefault(_type_text(shape, objects), []).append(f"`{' '.join(path)}`")
    lines = [_INTRODUCTION, *(f"| {', '.join(names)} | {text} |" for text, names in commands_by_type.items())]
    sections: dict[str, list[str]] = {}
    while names := sorted(objects.keys() - sections):
        sections |= {name: _section(objects[name], objects) for name in names}
    return GENERATED_MARK + "\n".join([*lines, *(line for name in sorted(sections) for line in sections[name])]) + "\n"


def _section(kind: Any, objects: dict[str, Any]) -> list[str]:
    lines = [f"\n## {kind.__name__}\n"]
    lines += [f"{inspect.cleandoc(kind.__doc__)}\n"] if kind.__doc__ else []
    fields_by_type: dict[str, list[str]] = {}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        mark = get_origin(hint) if get_origin(hint) in (Required, NotRequired) else None
        is_optional = mark is NotRequired or (mark is None and not getattr(kind, "__total__", True))
        type_text = _type_text(get_args(hint)[0] if mark else hint, objects)
        fields_by_type.setdefault(type_text, []).append(f"`{name}`{'?' * is_optional}")
    return lines + [f"- {', '.join(names)}: {type_text}" for type_text, names in fields_by_type.items()]


def _type_text(kind: Any, objects: dict[str, Any]) -> str:
    """Return the words for a type, and add the objects that it names to `objects`."""
    if isinstance(kind, dict):
        return ", ".join(f"`{name}`: {_type_text(field, objects)}" for name, field in kind.items())
    if kind in _SCALARS:
        return _SCALARS[kind]
    origin, parts = get_origin(kind), [_type_text(part, objects) for part in get_args(kind)]
    if origin is UnionType:
        return " or ".join(parts)
    if origin in (list, Sequence):
        return f"list of {parts[0]}"
    if origin in (dict, Mapping):
        return f"object with values of {parts[1]}"
    if is_typeddict(kind) or hasattr(kind, "__dataclass_fields__"):
        fields = get_type_hints(kind, include_extras=True)
        if len(fields) == 1 and not kind.__doc__ and getattr(kind, "__total__", True):
            return _type_text(fields, objects)
        name = kind.__name__
        if objects.setdefault(name, kind) is not kind:
            raise TypeError(f"two shapes have the name {name}")
        return f"[{name}](#{name.lower()})"
    if not issubclass(kind, Message):
        raise TypeError(f"{kind} has no form in JSON")
    return f"[{kind.DESCRIPTOR.name}](../../protos/{kind.DESCRIPTOR.file.name})"
