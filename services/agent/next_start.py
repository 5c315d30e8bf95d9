"""Finds out whether the next start of a MariaDB server would be writable, from what that start would read.

That is its option files, and then its command line, for which that of the running process stands. The agent starts no
program, so it reads the files by MariaDB's rules ("Configuring MariaDB with Option Files"). All functions block.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

_GROUPS: Final = r"(mysqld|mariadb|mariadbd)(-[0-9.]+)?|server|client-server|galera"
_READ_ONLY: Final = re.compile(r"(?:loose[-_])?(?:(skip|disable|enable)[-_])?read[-_]only\s*(?:=(.*))?", re.IGNORECASE)
_ON: Final = ("1", "on", "true", "no_lock", "no_lock_no_admin")
"""MariaDB takes any other value, such as `yes`, for OFF."""
_MAX_DEPTH: Final = 10
_UNIT_DIRECTORIES: Final = ("etc", "run", "usr/local/lib", "usr/lib", "lib")
"""They contain `systemd/system`. Of files with the same name, the first one counts."""
_INSTALLER: Final = "services.agent.install_options"


@dataclass(frozen=True, slots=True)
class Launch:
    """How a process was started.

    Attributes:
        unit: Its service of systemd; empty if it has none.
        root: The directory that stands for `/` in the paths that MariaDB and systemd have built in.
    """

    arguments: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    unit: str = ""
    root: Path = Path("/")

    @classmethod
    def of(cls, pid: int) -> Launch:
        """Read it from `/proc`, or raise `OSError`."""
        arguments, variables, groups = (_read(Path(f"/proc/{pid}", name)) for name in ("cmdline", "environ", "cgroup"))
        environment = {
            name: value for name, _, value in (variable.partition("=") for variable in variables.split("\0"))
        }
        units = re.findall(r"/([^/\n]+\.service)$", groups, re.MULTILINE)
        return cls(arguments.split("\0")[1:], environment, units[-1] if units else "")

    def value_of(self, option: str) -> str:
        prefix = f"--{option}="
        return next((argument.removeprefix(prefix) for argument in self.arguments if argument.startswith(prefix)), "")


def why_writable(launch: Launch, replaced: Mapping[Path, str]) -> str:
    """Return why a server would start writable; empty if it would start read-only. Raises `OSError`.

    Args:
        replaced: The text that some files get before that start.
    """
    options = [
        *(option for file in _list_option_files(launch) for option in _list_options(file, launch, replaced)),
        *((argument[2:], "its command line") for argument in launch.arguments if argument.startswith("--")),
    ]
    for option, origin in reversed(options):
        if setting := _READ_ONLY.fullmatch(option):
            prefix, value = (setting[1] or "").lower(), "on" if setting[2] is None else setting[2].strip(" \t'\"")
            return "" if prefix in ("", "enable") and value.lower() in _ON else f"{origin} switches read_only off"
    return "none of the option files that it reads sets read_only"


def installs_options(launch: Launch, port: int, *, is_only_server: bool) -> bool:
    """Return whether the unit of a server runs `install_options.py` for it before each start. Raises `OSError`."""
    if not launch.unit:
        return False
    names = dict.fromkeys((launch.unit, re.sub(r"@.*\.", "@.", launch.unit)))
    paths = [launch.root / parent / "systemd/system" / name for name in names for parent in _UNIT_DIRECTORIES]
    drop_ins = {file.name: file for path in reversed(paths) for file in Path(f"{path}.d").glob("*.conf")}
    files = [*[path for path in paths if path.exists()][:1], *(drop_ins[name] for name in sorted(drop_ins))]
    instance, is_run = launch.unit.removesuffix(".service").partition("@")[2], False
    for file in files:
        for command in re.findall(r"^\s*ExecStartPre\s*=(.*)", _read(file).replace("\\\n", " "), re.MULTILINE):
            _, installer, argument = re.sub("%[iI]", instance, command).partition(_INSTALLER)
            is_for_server = argument.strip() == str(port) or (is_only_server and not argument.strip())
            is_run = bool(command.strip()) and (is_run or (bool(installer) and is_for_server))  # Empty resets the list.
    return is_run


def _list_option_files(launch: Launch) -> Iterator[Path]:
    if "--no-defaults" in launch.arguments:
        return
    if only_file := launch.value_of("defaults-file"):
        yield Path(only_file)
        return
    yield from (launch.root / "etc/my.cnf", launch.root / "etc/mysql/my.cnf")
    if home := launch.environment.get("MARIADB_HOME") or launch.environment.get("MYSQL_HOME"):
        yield Path(home, "my.cnf")
    if extra_file := launch.value_of("defaults-extra-file"):
        yield Path(extra_file)
    if home := launch.environment.get("HOME"):
        yield Path(home, ".my.cnf")


def _list_options(
    file: Path, launch: Launch, replaced: Mapping[Path, str], depth: int = 0
) -> Iterator[tuple[str, str]]:
    """Yield each option for the server in a file and the files that it includes, with the path of its file."""
    text = replaced.get(file.resolve(), "")
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # The agent's unit hides root's home.
        mode = file.stat().st_mode
        if not text and stat.S_ISREG(mode) and not mode & stat.S_IWOTH:  # MariaDB ignores a world-writable file.
            text = _read(file)
    suffix = launch.value_of("defaults-group-suffix") or launch.environment.get("MYSQL_GROUP_SUFFIX", "")
    groups, is_for_server = re.compile(rf"\[(?:{_GROUPS})(?:{re.escape(suffix)})?\s*\]", re.IGNORECASE), False
    for line in map(str.strip, text.splitlines()):
        if (directive := re.fullmatch(r"!include(dir)?\s+(.+)", line)) and depth < _MAX_DEPTH:
            path = Path(directive[2])
            planned = (planned_file.name for planned_file in replaced if planned_file.parent == path.resolve())
            names = {*planned, *(included.name for included in path.glob("*.cnf"))} if directive[1] else {""}
            for name in sorted(names):
                yield from _list_options(path / name, launch, replaced, depth + 1)
        elif line.startswith("["):
            is_for_server = groups.match(line) is not None
        elif is_for_server:
            yield line.partition("#")[0].strip(), str(file)


def _read(file: Path) -> str:
    return file.read_text(errors="replace")
