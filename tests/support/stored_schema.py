"""The schema of everything that is stored outside of protos, and the changes of it that break an upgrade.

A schema maps paths to descriptions. It has tags, field names, positions, defaults and enum values, but no class names.
A path continues with `.field`, `[]` or `[position]` for items, and `|alternative` for a union or an enum.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, get_type_hints

import msgspec
from msgspec import inspect

from services.agent.memory import Facts
from services.consensus.core.raft.model import RaftMember
from services.consensus.core.state import rows
from services.consensus.core.state.added_fields import added_in
from services.consensus.core.state.clusters import StoredCluster
from services.consensus.core.state.commands import Command
from services.consensus.core.state.directory import Restore
from services.consensus.core.state.lease_table import LeaseGrant
from services.consensus.core.state.recovery_record import RecoveryRecord
from services.consensus.core.state.requests import ANSWER_TYPES, RequestRecord
from services.recovery.messages.convert import StoredOperation
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.mysql.dialect import Dialect

Schema = dict[str, dict[str, Any]]

STORED_TYPES: Final[Mapping[str, Any]] = {
    "command": Command,
    "cluster": StoredCluster,
    "row lease": LeaseGrant,
    "row recovery": RecoveryRecord,
    "row request": RequestRecord,
    "row restore": Restore,
    "row member": RaftMember,
    **{f"row answer {tag}": kind for tag, kind in ANSWER_TYPES.items()},
    "operation": StoredOperation,
    "dialect": Dialect,
    "agent": Facts,
}
_FIXED: Final = "row "
"""Types whose fields are all in the digest, in their order."""
_VERSIONED: Final = ("command", "cluster")
"""Types that are in the digest without their unused added fields. Readers of the other types ignore unknown fields."""


def schema_of(types: Mapping[str, Any] = STORED_TYPES, group_version: int = MAX_GROUP_VERSION) -> Schema:
    schema: Schema = {"group": {"version": group_version}}
    schema |= {f"table {name}": {"key": [*shape.key], "values": [*shape.values]} for name, shape in rows.SHAPES.items()}
    for name, kind in types.items():
        schema.update(_describe(name, inspect.type_info(kind)))
    return schema


def breaking_changes(released: Schema, current: Schema) -> Iterator[str]:
    """Yield a sentence for each difference that would make one of two releases misread the data of the other."""
    for path, description in released.items():
        if path != "group" and current.get(path) != description:
            yield f"{path} was {description}, and is {current.get(path, 'missing')}"
    for path, description in current.items():
        parent, _, name = path.rpartition(".")
        if path in released or not name.isidentifier():
            continue
        if parent not in released:
            is_command = parent.startswith("command") and "." not in parent
            if is_command and name == "version" and description["default"] <= released["group"]["version"]:
                yield f"{parent} is new, and needs the next group version as the default of `version`"
        elif path.startswith(_FIXED):
            yield f"{path} is new, and changes the digest"
        elif "default" not in description:
            yield f"{path} is new, and needs a default"
        elif path.startswith(_VERSIONED) and description.get("since", 0) <= released["group"]["version"]:
            yield f"{path} is new, and must be annotated with the next `GroupVersion`"


def _describe(path: str, kind: inspect.Type, **attributes: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    if isinstance(kind, inspect.StructType) and kind.tag is not None:
        attributes |= {"tag": [kind.tag_field, kind.tag], "omit_defaults": kind.cls.__struct_config__.omit_defaults}
    yield path, {"type": _name(kind), **attributes}
    match kind:
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            annotations = get_type_hints(kind.cls, include_extras=True)
            for position, field in enumerate(kind.fields):
                details = {} if field.required else {"default": _default(field)}
                if _name(kind) == "array" or path.startswith(_FIXED):
                    details["position"] = position
                if since := added_in(annotations[field.name]):
                    details["since"] = since.value
                yield from _describe(f"{path}.{field.encode_name}", field.type, **details)
        case inspect.UnionType():
            for alternative in kind.types:
                yield from _describe(f"{path}|{getattr(alternative, 'tag', None) or _name(alternative)}", alternative)
        case inspect.EnumType():
            yield from ((f"{path}|{name}", {"value": member.value}) for name, member in kind.cls.__members__.items())
        case inspect.LiteralType():
            yield from ((f"{path}|{value}", {"value": value}) for value in kind.values)
        case inspect.CollectionType():
            yield from _describe(f"{path}[]", kind.item_type)
        case inspect.TupleType():
            for position, item in enumerate(kind.item_types):
                yield from _describe(f"{path}[{position} of {len(kind.item_types)}]", item)
        case inspect.DictType():
            yield from _describe(f"{path}[{_name(kind.key_type)}]", kind.value_type)


def _name(kind: inspect.Type) -> str:
    if isinstance(kind, inspect.NamedTupleType) or getattr(kind, "array_like", False):
        return "array"
    return "object" if hasattr(kind, "fields") else type(kind).__name__.removesuffix("Type").lower()


def _default(field: inspect.Field) -> Any:
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return (
        "unset" if default in (msgspec.UNSET, msgspec.NODEFAULT) else msgspec.json.decode(msgspec.json.encode(default))
    )


def schema_text(schema: Schema) -> str:
    """Return a schema as JSON with one line per path."""
    lines = (msgspec.json.encode({path: description}).decode()[1:-1] for path, description in schema.items())
    return "{\n" + ",\n".join(lines) + "\n}\n"
