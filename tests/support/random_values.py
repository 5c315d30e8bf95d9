"""Random values of any type that has typed fields."""

import enum
import types
import typing
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any, Final

from services.shared.topology.key import InstanceKey

_EPOCH: Final = datetime(2026, 1, 1, tzinfo=UTC)


def random_value(kind: Any, random: Random) -> Any:
    """Return a random value of a type: a scalar, enum, tuple, union with None, dataclass or `Value`."""
    several, arguments = typing.get_origin(kind) is tuple, typing.get_args(kind)
    if isinstance(kind, types.UnionType):
        return random_value(random.choice(arguments), random)
    if several:
        return tuple(random_value(arguments[0], random) for _ in range(random.randrange(3)))
    if kind is InstanceKey:
        return InstanceKey.of(random.choice(["db1", "db2.example", "::1"]), random.randrange(1, 65536))
    if issubclass(kind, enum.Enum):
        return random.choice(list(kind))
    made: dict[Any, Callable[[], Any]] = {
        types.NoneType: lambda: None,
        bool: lambda: random.random() < 0.5,
        int: lambda: random.randrange(2**31),
        str: lambda: random.choice(["", "a", "Grüße\n"]),
        datetime: lambda: _EPOCH + timedelta(microseconds=random.randrange(10**15)),
        timedelta: lambda: timedelta(microseconds=random.randrange(10**15)),
    }
    if kind in made:
        return made[kind]()
    hints = typing.get_type_hints(kind)
    names = getattr(kind, "__struct_fields__", None) or [each.name for each in kind.__dataclass_fields__.values()]
    return kind(**{name: random_value(hints[name], random) for name in names})
