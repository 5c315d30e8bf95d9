"""Reads the node's file and the variables, and keeps the place of each value. It validates no value.

A setting has one key, such as `mysql.user` or `discovery.poll`. Its value is the first of these that exists:

1. the variable of the service: `PRIMACY_DISCOVERY_POLL`, `PRIMACY_DISCOVERY_LOG_LEVEL`;
2. for a setting that services share, the variable of all: `PRIMACY_ALL_LOG_LEVEL`;
3. the key in the table of the service: `discovery.poll`, `discovery.log_level`;
4. for a setting that services share, its own key: `log_level`.

The file is `primacy.toml`, followed by its drop-ins `primacy.d/*.toml`, which belong to configuration management.

A service ignores the tables of other services, so a mistake in one does not stop the others.
"""

import os
import re
import sys
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NoReturn
lazy import difflib
lazy import ssl

from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import ALL_SERVICES, EXIT_CONFIG, config_path, read_text

DATA_DIR: Final = Path("/var/lib/primacy")
"""Default of `data_dir` on a node that has a file."""
DROP_IN_DIRECTORY: Final = "primacy.d"
"""Beside the node's file. primacy reads it, and never writes there."""
_MISNAMED_DROP_IN: Final = re.compile(r"(?i)[^.].*\.(toml|tml|toml\.txt|conf|config|cfg|cnf|ini|ya?ml)")
"""A file that is meant to have settings. Backups such as `.toml.dpkg-old`, secrets and notes do not match."""
SHARED_TABLES: Final = ("tls", "mysql")
TABLES: Final = frozenset({*(service.label for service in Service), "ctl", "hooks", *SHARED_TABLES})
_HEADER: Final = re.compile(r"\s*(\[\[?)([\w. -]+)\]\]?\s*(#.*)?")
_ASSIGNMENT: Final = re.compile(r"\s*([\w.-]+)\s*=")


@dataclass(frozen=True, slots=True)
class ConfigError:
    """A wrong setting; `place` is `FILE:LINE` or the name of a variable, and `key` may be empty."""

    place: str
    key: str
    problem: str

    def __str__(self) -> str:
        return ": ".join(filter(None, (self.place, self.key, self.problem)))


class InvalidSettings(ValueError):
    """The settings have mistakes; the text has one line for each."""

    def __init__(self, mistakes: Sequence[ConfigError]) -> None:
        super().__init__("\n".join(map(str, mistakes)))
        self.mistakes = mistakes

    def exit(self) -> NoReturn:
        """Print the mistakes, and end the process with the exit code for a wrong configuration."""
        sys.stderr.write(f"{self}\n")
        sys.exit(EXIT_CONFIG)


@dataclass(frozen=True, slots=True)
class ConfigFile:
    """The content of the node's file, merged with its drop-ins; without a path, the node has none."""

    path: Path | None = None
    tables: Mapping[str, Any] = field(default_factory=dict, repr=False)
    places: Mapping[str, str] = field(default_factory=dict)
    """`FILE:LINE` of each key and table, such as `hooks.fence.0.name`, in the order of their first occurrence."""

    @classmethod
    def read(cls, path: Path | None) -> ConfigFile:
        """Read a file and its drop-ins, or raise `InvalidSettings`."""
        return cls() if path is None else cls._merge_files(path, [path, *drop_in_files(path)])

    @classmethod
    def read_drop_ins(cls, path: Path) -> ConfigFile:
        """Read only the drop-ins of a file, which need not exist; or raise `InvalidSettings`."""
        return cls._merge_files(path, drop_in_files(path))

    @classmethod
    def _merge_files(cls, path: Path, files: Iterable[Path]) -> ConfigFile:
        tables, places, repeated_tables = dict[str, Any](), dict[str, str](), list[str]()
        for file in files:
            text, content = _parse_file(file)
            tables = merge_tables(tables, content)
            places |= {key: f"{file.absolute()}:{line}" for key, line in _key_lines(text, repeated_tables)}
        return cls(path.absolute(), tables, places)

    def place(self, key: str) -> str:
        """Return `FILE:LINE` of a key, or of the innermost table around it."""
        while key:
            if places := [place for known, place in self.places.items() if f"{known}.".startswith(f"{key}.")]:
                return places[0]
            key = key.rpartition(".")[0]
        return str(self.path)


def merge_tables(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of two files: a later value replaces an earlier one, but lists of tables are joined.

    Otherwise a drop-in that adds `[[hooks.fence]]` would silently remove the fence hook of another file.
    """
    merged = dict(earlier)
    for key, value in later.items():
        match merged.get(key), value:
            case dict() as table, dict():
                merged[key] = merge_tables(table, value)
            case [dict(), *_] as tables, [dict(), *_]:
                merged[key] = [*tables, *value]
            case _:
                merged[key] = value
    return merged


def drop_in_files(path: Path) -> list[Path]:
    """Return the drop-ins beside a file, by name, or raise `InvalidSettings`. Editors' hidden copies are left out."""
    return [file for file in _list_drop_in_directory(path) if file.suffix == ".toml" and not file.name.startswith(".")]


def find_misnamed_drop_ins(path: Path) -> Iterator[ConfigError]:
    """Yield the files beside the drop-ins that seem to have settings, and are not read; or raise `InvalidSettings`."""
    for file in _list_drop_in_directory(path):
        if file.suffix != ".toml" and _MISNAMED_DROP_IN.fullmatch(file.name):
            yield ConfigError(str(file), "", "is not read, because its name does not end in .toml; rename or remove it")


def resolve_path(text: str | Path, directory: Path) -> Path:
    """Return the path that a setting of a file in `directory` names; `~` is a home directory."""
    return directory / os.path.expanduser(text)  # noqa: PTH111  `Path` raises for an unknown user.


def _list_drop_in_directory(path: Path) -> list[Path]:
    directory = path.with_name(DROP_IN_DIRECTORY)
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError:
        return []
    except OSError as error:
        raise InvalidSettings([ConfigError(str(directory), "", f"cannot be read: {error.strerror}")]) from None


def _parse_file(path: Path) -> tuple[str, dict[str, Any]]:
    """Return the text and the tables of a file, or raise `InvalidSettings`."""
    try:
        text = read_text(path)
        return text, tomllib.loads(text)
    except OSError as error:
        raise InvalidSettings([ConfigError(str(path), "", f"cannot be read: {error.strerror}")]) from None
    except ValueError as error:
        line = re.search(r"at line (\d+)", str(error))
        place = f"{path}:{line[1]}" if line else str(path)
        advice = '; text needs quotes: key = "text"' if str(error).startswith(("Invalid val", "Expected n")) else ""
        raise InvalidSettings([ConfigError(place, "", f"not valid TOML: {error}{advice}")]) from None


def _key_lines(text: str, repeated: list[str]) -> Iterator[tuple[str, int]]:
    """Yield the keys of valid TOML with their lines, which `tomllib` does not report.

    Args:
        repeated: The `[[tables]]` of earlier files; the tables of this text are appended.
    """
    table = ""
    for number, line in enumerate(text.splitlines(), start=1):
        if header := _HEADER.fullmatch(line):
            table = header[2].replace(" ", "")
            if header[1] == "[[":
                repeated.append(table)
                table = f"{table}.{repeated.count(table) - 1}"
            yield table, number
        elif assignment := _ASSIGNMENT.match(line):
            yield f"{table}.{assignment[1]}".removeprefix("."), number


@dataclass(frozen=True, slots=True)
class Given:
    """The value of a setting before its validation; `key` is its key in the file, or else empty."""

    value: Any = field(repr=False)
    place: str
    key: str = ""


class Sources:
    """The file and the variables, as one service reads them."""

    def __init__(
        self, service: str, keys: Mapping[str, str], environ: Mapping[str, str], others: Collection[str] = ()
    ) -> None:
        """Read them; raise `InvalidSettings` if the file cannot be parsed.

        Args:
            keys: The key of each setting of the service, by the name of its field.
            others: Keys of other services, which may be suggested for an unknown key.
        """
        self._service = service
        self._keys = keys
        self._suggested = {*self._keys.values(), *others}
        self._ignored = TABLES - {service, *(key.partition(".")[0] for key in self._keys.values())}
        self._own = {name for name, key in self._keys.items() if key.partition(".")[0] in (service, "hooks")}
        self._file = ConfigFile.read(config_path(environ))
        self.given: dict[str, Given] = {}
        """The settings that have a value, by the name of their field."""
        self.mistakes: list[ConfigError] = []
        self._take_file()
        self._take_variables(environ, ALL_SERVICES, self._keys.keys() - self._own)
        self._take_variables(environ, f"PRIMACY_{service.upper()}_", self._keys)

    def _take_file(self) -> None:
        file, service = self._file, self._service
        if file.path is None:
            return
        self.given["data_dir"] = Given(DATA_DIR, "default")
        names = {key: name for name, key in self._keys.items()}
        names |= {f"{service}.{key}": name for key, name in names.items() if name not in self._own}
        values = dict(_flattened({key: file.tables[key] for key in file.tables if key not in self._ignored}, names))
        for key in sorted(values, key=lambda key: key.startswith(f"{service}.")):
            name, value = names.get(key), values[key]
            if name is None:
                self.mistakes.append(ConfigError(file.place(key), key, _unknown(key, self._suggested)))
                continue
            if name.endswith(("_file", "_dir")) and isinstance(value, str):
                value = self._resolve_path(value, file.path.parent, file.place(key), key)
            self.given[name] = Given(value, file.place(key), key)

    def _resolve_path(self, text: str, directory: Path, place: str, key: str = "") -> Path:
        path, literal = resolve_path(text, directory), directory / text
        if text.startswith("~") and os.access(literal, os.F_OK):  # Earlier releases have kept their data there.
            problem = f"{text} now means {path}, but {literal} exists; move it, or write ./{text} to keep it"
            self.mistakes.append(ConfigError(place, key, problem))
        elif text.startswith("~") and path == literal:
            self.mistakes.append(ConfigError(place, key, f"{text} names a user without a home directory"))
        return path

    def _take_variables(self, environ: Mapping[str, str], prefix: str, names: Collection[str]) -> None:
        known = {f"{prefix}{name}".upper() for name in names}
        ignored = tuple(f"{ALL_SERVICES}{table}_".upper() for table in self._ignored.intersection(SHARED_TABLES))
        for variable in sorted(environ):
            if variable.startswith(prefix) and variable not in known and not variable.startswith(ignored):
                self.mistakes.append(ConfigError(variable, "", _unknown(variable, known)))
        if texts := {name: environ[variable] for name in names if (variable := f"{prefix}{name}".upper()) in environ}:
            self.given |= {name: Given(value, f"{prefix}{name}".upper()) for name, value in self._decode(texts).items()}
        for name, text in texts.items():  # systemd and Docker do not expand `~`.
            if name.endswith(("_file", "_dir")) and text.startswith("~"):
                place = self.given[name].place
                self.given[name] = Given(self._resolve_path(text, Path(), place), place)

    def _decode(self, texts: dict[str, str]) -> Mapping[str, Any]:
        """Return the values of settings from the texts of their variables, both by the name of the field."""
        return texts

    def find_unusable_files(self) -> Iterator[ConfigError]:
        """Yield the settings whose file can be read, but is in the wrong format."""
        for name, given in self.given.items():
            path = Path(str(given.value))
            if (
                name.endswith("_file")
                and os.access(path, os.R_OK)
                and path.is_file()
                and (why := _why_unusable(name, path))
            ):
                yield ConfigError(given.place, given.key, f"cannot use {path}: {why}")


def _why_unusable(setting: str, path: Path) -> str:
    try:
        if setting.endswith(("password_file", "token_file")):
            read_text(path)
        elif setting.endswith(("ca_file", "cert_file")):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
        elif setting.endswith("key_file") and not re.search(
            rb"BEGIN (?!ENC)[A-Z ]*KEY-+\s+(?!Proc-)\S", path.read_bytes()
        ):
            return "it has no unencrypted key in PEM; `openssl pkey` converts one"
    except ssl.SSLError:
        return "it has no certificate in PEM; `openssl x509` converts one"
    except OSError as error:
        return str(error.strerror)
    return ""


def _flattened(table: Mapping[str, Any], keys: Collection[str], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict) and prefix + name not in keys:
            yield from _flattened(value, keys, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _unknown(name: str, known: Iterable[str]) -> str:
    candidates = sorted(known)
    elsewhere = [key for key in candidates if key.rpartition(".")[2] == name.rpartition(".")[2]]
    # Without the common prefix of variables, which would make any two of them similar.
    start = len(re.match(r"(PRIMACY_[A-Z]+_)?", name)[0])  # type: ignore[index]
    similar = difflib.get_close_matches(name[start:], [key[start:] for key in candidates], n=1, cutoff=0.75)
    nearest = elsewhere or [name[:start] + match for match in similar]
    return (
        f"unknown setting; did you mean {nearest[0]}?"
        if nearest
        else "unknown setting; see `primacy node config show --defaults`"
    )
