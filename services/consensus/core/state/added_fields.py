"""Fields that were added to a stored struct after its release: `name: Annotated[bool, GroupVersion.V0_2] = False`.

Such a field is not encoded while it has its default, so members of two releases produce the same entries, rows and
digests (A4). msgspec's `omit_defaults` would also omit the older fields, which the released formats contain.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple, get_args

from msgspec import UNSET
from msgspec.structs import astuple, fields, replace

from services.shared.group_version import GroupVersion


class _Field(NamedTuple):
    """An added field, or an older one (`since` is None) whose values have added fields."""

    name: str
    default: object
    since: GroupVersion | None


def added_in(annotation: object) -> GroupVersion | None:
    """Return the version with which the type of a field is annotated; None = the field is as old as its struct."""
    return next((argument for argument in get_args(annotation) if isinstance(argument, GroupVersion)), None)


def without_unused_fields(value: Any) -> Any:
    """Return a form of a value, only for an encoder, without the added fields that have their defaults."""
    if isinstance(value, tuple):
        return [without_unused_fields(item) for item in value]
    if not (versioned := _versioned_fields(value.__class__)):
        return value
    parts = {}
    for name, default, since in versioned:
        part = getattr(value, name)
        parts[name] = UNSET if since and part == default else without_unused_fields(part)
    if not value.__struct_config__.array_like:
        return replace(value, **parts)
    items = list(astuple(replace(value, **parts)))
    while items[-1] is UNSET:  # An array can only omit its last fields.
        items.pop()
    return [original if item is UNSET else item for item, original in zip(items, astuple(value), strict=False)]


def used_fields(value: Any) -> Iterator[tuple[str, GroupVersion]]:
    """Yield name and version of each added field, at any depth of a value, that does not have its default."""
    if isinstance(value, tuple):
        for item in value:
            yield from used_fields(item)
    for name, default, since in _versioned_fields(value.__class__):
        if (part := getattr(value, name)) != default:
            if since:
                yield name, since
            yield from used_fields(part)


@cache
def _versioned_fields(kind: Any) -> tuple[_Field, ...]:
    if not hasattr(kind, "__struct_fields__"):
        return ()
    return tuple(
        _Field(field.name, field.default, added_in(field.type)) for field in fields(kind) if _is_versioned(field.type)
    )


def _is_versioned(annotation: Any) -> bool:
    return bool(added_in(annotation) or _versioned_fields(annotation)) or any(map(_is_versioned, get_args(annotation)))
