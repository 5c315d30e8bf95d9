"""Validates the values of `sources` with the settings class of a service, and names each mistake with its place."""

import re
from collections.abc import Collection, Mapping
from typing import Annotated, Any, Final, TypeVar

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails
from pydantic_settings import BaseSettings, EnvSettingsSource

from services.shared.runtime.config.sources import SHARED_TABLES, TABLES, ConfigError, InvalidSettings, Sources

_INNER_PATH: Final = re.compile(r"([\w.\[\]]+): ")
_PROBLEMS: Final = {"tuple_type": 'is not a list, such as ["a", "b"]', "extra_forbidden": "unknown key"}
_INTERNAL: Final = sentinel("_INTERNAL")

T = TypeVar("T")

Internal = Annotated[T, _INTERNAL]
"""Marks a field that is not a setting: neither the file nor a variable can set it. It is derived from settings, or a
constant for which tests pass another value."""

HIDDEN: Final = "(hidden)"
"""Shown in place of a setting that may be secret."""


def service_of(kind: type[BaseSettings]) -> str:
    """Return the name of the service that has these settings, which is also the name of its table."""
    return kind.model_config.get("env_prefix", "").removeprefix("PRIMACY_").removesuffix("_").lower()


def internal_names(kind: type[BaseSettings]) -> list[str]:
    """Return the names of the `Internal` fields."""
    return [name for name, info in kind.model_fields.items() if _INTERNAL in info.metadata]


def setting_keys(kind: type[BaseSettings]) -> dict[str, str]:
    """Return the key of each setting of a service, by the name of its field."""
    shared = {name for base in kind.__mro__[1:] for name in getattr(base, "model_fields", ())}

    def key_of(name: str) -> str:
        table, _, rest = name.partition("_")
        if table in SHARED_TABLES:
            return f"{table}.{rest}"
        return name if name in shared or name in TABLES else f"{service_of(kind)}.{name}"

    return {name: key_of(name) for name in kind.model_fields if name not in internal_names(kind)}


class _Variables(EnvSettingsSource):
    def decode_complex_value(self, field_name: str, field: FieldInfo, value: Any) -> Any:
        """Leave a value that is not JSON, such as `db1,db2`, to the validation."""
        try:
            return super().decode_complex_value(field_name, field, value)
        except ValueError:
            return value


class ModelSources(Sources):
    """The sources of a settings class."""

    def __init__(self, kind: type[BaseSettings], environ: Mapping[str, str], others: Collection[str] = ()) -> None:
        self._kind = kind
        super().__init__(service_of(kind), setting_keys(kind), environ, others)

    def _decode(self, texts: dict[str, str]) -> Mapping[str, Any]:
        source = _Variables(self._kind, env_prefix="")
        source.env_vars = texts
        return source()

    def mistake_of(self, error: ErrorDetails) -> ConfigError:
        """Return an error of pydantic with its place; that of a rule about several settings is at the first of them."""
        problem = _PROBLEMS.get(error["type"], error["msg"].removeprefix("Value error, "))
        words = (word.replace(".", "_") for word in re.findall(r"\w+(?:\.\w+)?", problem))
        name, *inner = error["loc"] or [next((word for word in words if word in self.given), "")]
        if name == "hooks" and (path := _INNER_PATH.match(problem)):
            inner, problem = [*inner, *re.findall(r"\w+", path[1])], problem[path.end() :]
        given = self.given.get(str(name))
        if given is None:
            return ConfigError(str(self._file.path or ""), self._keys.get(str(name), ""), problem)
        if not given.key:
            return ConfigError(given.place, ".".join(map(str, inner)), problem)
        key = ".".join(map(str, (given.key, *inner)))
        return ConfigError(self._file.place(key), key if error["loc"] else "", problem)


def read_settings[SettingsT: BaseSettings](
    kind: type[SettingsT],
    environ: Mapping[str, str],
    internal: Mapping[str, Any] | None = None,
    others: Collection[str] = (),
) -> SettingsT:
    """Return the settings of a service, or raise `InvalidSettings` with all mistakes.

    Args:
        internal: Values of `Internal` fields; only tests have any.
        others: See `Sources`.
    """
    sources = ModelSources(kind, environ, others)
    try:
        settings = kind(**{name: given.value for name, given in sources.given.items()}, **(internal or {}))
    except ValidationError as invalid:
        errors = (error for error in invalid.errors() if error["type"] != "default_factory_not_called")
        raise InvalidSettings([*sources.mistakes, *map(sources.mistake_of, errors)]) from None
    if sources.mistakes:
        raise InvalidSettings(sources.mistakes)
    return settings
