"""Finds out whether the next start of a MariaDB server would be writable, by asking the server's own program.

`--print-defaults` lists the options in the files that the program reads. The command line of the running process stands
for the next one. `--help --verbose` then shows the value that these options give `read_only`. All functions block.

The server's user controls that command line, and an option can load a plugin. So the program gets only the options that
name its files, and those that may mean `read_only`.
"""

import ctypes
import os
import re
import struct
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Final

from services.agent.errors import Refused

_FILE_OPTION: Final = re.compile(r"--(no-defaults|defaults-(file|extra-file|group-suffix)=.*)")
_FILE_VARIABLES: Final = ("HOME", "MARIADB_HOME", "MYSQL_HOME", "MYSQL_GROUP_SUFFIX")
_MAY_BE_READ_ONLY: Final = re.compile(r"--((loose|skip|disable|enable)[-_])*read[-_]o[nly]*(=.*)?", re.IGNORECASE)
"""The server accepts any unique prefix of a name, such as `read-o`."""
_OFF: Final = ("FALSE", "OFF")
_TIMEOUT_S: Final = 15.0
_IN_OPEN: Final = 0x20
_EVENT: Final = struct.Struct("iIII")
"""The start of an `inotify_event`; its last field is the size of the name that follows."""
_UNIT_DIRECTORIES: Final = ("etc", "run", "usr/local/lib", "usr/lib", "lib")
"""They contain `systemd/system`. Of files with the same name, the first one counts."""
_INSTALLER: Final = "services.agent.install_options"


@dataclass(frozen=True, slots=True)
class Launch:
    """How a process was started.

    Attributes:
        unit: Its service of systemd; empty if it has none.
        root: The directory that stands for `/` in the paths of systemd.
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


def why_writable(program: str, launch: Launch, pending_file: Path | None = None) -> str:
    """Return why a server would start writable; empty if it would start read-only. Raises `Refused` or `OSError`.

    Args:
        pending_file: A file that gets `read_only = ON` before that start. The program cannot show its place among the
            others yet, so any other setting counts as a later one.
    """
    if pending_file is None:
        in_files = _list_file_options(program, launch)
    else:
        with _watching(pending_file.parent) as was_opened:
            in_files = _list_file_options(program, launch)
            if was_opened():
                in_files.insert(0, "--read-only=ON")
    on_command_line = list(filter(_MAY_BE_READ_ONLY.fullmatch, launch.arguments))
    if not (options := (*in_files, *on_command_line)):
        return "none of the option files that it reads sets read_only"
    if _is_read_only(program, options):
        return ""
    origin = "its command line" if on_command_line else "an option file"
    return f"{origin} switches read_only off with `{options[-1].removeprefix('--')[:64]}`"


def _list_file_options(program: str, launch: Launch) -> list[str]:
    """Return the options in the files of a server that may mean `read_only`, in order."""
    environment = {name: launch.environment[name] for name in _FILE_VARIABLES if name in launch.environment}
    arguments = (*filter(_FILE_OPTION.fullmatch, launch.arguments), "--print-defaults")
    _heading, _, listing = _run(program, arguments, environment).partition("\n")
    return list(filter(_MAY_BE_READ_ONLY.fullmatch, re.split(r" (?=--)", listing.strip())))


@lru_cache(maxsize=16)
def _is_read_only(program: str, options: tuple[str, ...]) -> bool:
    # Even with `--help`, the program opens files in its data directory.
    listing = _run(program, ("--no-defaults", *options, "--datadir=/dev/null/none", "--help", "--verbose"), {})
    if (value := re.search(r"^read-only +(\w+)$", listing, re.MULTILINE)) is None:
        raise Refused(f"{program} --help --verbose does not list read-only")
    return value[1] not in _OFF


def _run(program: str, arguments: Sequence[str], environment: Mapping[str, str]) -> str:
    try:
        return subprocess.run(  # noqa: S603  The administrator has installed the program.
            [program, *arguments],
            env=environment,
            cwd="/",
            capture_output=True,
            errors="replace",
            timeout=_TIMEOUT_S,
            check=True,
        ).stdout
    except subprocess.SubprocessError:
        raise Refused(f"`{program} {' '.join(arguments)}` has failed, and so may the next start") from None


@contextmanager
def _watching(directory: Path) -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether a directory has been listed within the block."""
    libc = ctypes.CDLL(None, use_errno=True)
    if (descriptor := libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        libc.inotify_add_watch(descriptor, os.fsencode(directory), _IN_OPEN)  # A missing one is never opened.
        yield lambda: _has_own_event(descriptor)
    finally:
        os.close(descriptor)


def _has_own_event(descriptor: int) -> bool:
    """Return whether inotify has an event without a name. Those with a name are about the files in the directory."""
    try:
        events = os.read(descriptor, 65_536)
    except BlockingIOError:
        return False
    while events:
        *_, name_size = _EVENT.unpack_from(events)
        if not name_size:
            return True
        events = events[_EVENT.size + name_size :]
    return False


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


def _read(file: Path) -> str:
    return file.read_text(errors="replace")
