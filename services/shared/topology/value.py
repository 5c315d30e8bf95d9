"""Base class of the values that are copied with each reading of each server."""

from dataclasses import Field, fields, make_dataclass
from typing import Any, ClassVar, Final

import msgspec
import msgspec.structs


class _Fields:
    """Provides the field descriptions of `dataclasses` on demand."""

    def __init__(self) -> None:
        self._known: dict[type[Value], dict[str, Field[Any]]] = {}

    def __get__(self, value: Value | None, kind: type[Value]) -> dict[str, Field[Any]]:
        if kind not in self._known:
            self._known[kind] = {
                field.name: field for field in fields(make_dataclass(kind.__name__, kind.__struct_fields__))
            }
        return self._known[kind]


class Value(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An immutable value. Copying and comparing takes a tenth of the time of a frozen dataclass with many fields.

    Values never form reference cycles, so the garbage collector skips them: scanning 10,000 instances took 20 ms.

    `dataclasses.replace` and `fields` support it; `altered` is faster.
    """

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]] = _Fields()  # type: ignore[assignment]
    __dataclass_params__: ClassVar[Any] = make_dataclass("", ()).__dataclass_params__  # type: ignore[attr-defined]
    """For `pprint`, which pytest uses to show differences."""


altered: Final = msgspec.structs.replace
"""Return a copy with some fields changed."""
