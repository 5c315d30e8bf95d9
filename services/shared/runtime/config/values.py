"""Values that settings, arguments and files have in common, and how they are written.

The settings themselves are in `settings`, which takes longer to import than a whole command runs.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Final

from services.shared.topology.key import is_loopback_host

JOINED_FILE: Final = "tls/joined.binpb"
"""In the data directory of a node that has joined: the `TrustState` of that moment. It applies until the node's log has
reached it, because an empty log, and the past that it replays, would admit nodes that were removed."""
EXIT_CONFIG: Final = 78
"""Exit code of a process with invalid settings (sysexits.h, EX_CONFIG)."""
ALL_SERVICES: Final = "PRIMACY_ALL_"
"""Prefix of variables that apply to every service, so that a node names its certificate once."""
CONFIG_FILE: Final = Path("/etc/primacy/primacy.toml")
CONFIG_VARIABLE: Final = "PRIMACY_CONFIG"
"""Names another file than `CONFIG_FILE`; empty = no file."""

_UNITS: Final = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_SIZE_UNITS: Final = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_SIZE: Final = re.compile(r"(\d+)(|KiB|MiB|GiB)")
_DURATION: Final = re.compile(r"(\d+(?:\.\d+)?)(us|ms|s|m|h|d)")


def config_path(environ: Mapping[str, str]) -> Path | None:
    """Return the path of the node's file; None = there is none, or it is in a directory that this user cannot enter."""
    if CONFIG_VARIABLE in environ:
        return Path(environ[CONFIG_VARIABLE]) if environ[CONFIG_VARIABLE] else None
    return CONFIG_FILE if os.access(CONFIG_FILE, os.F_OK) else None


def config_path_to_write(environ: Mapping[str, str]) -> Path:
    """Return where the node's file belongs, whether it exists or not."""
    return Path(environ.get(CONFIG_VARIABLE) or CONFIG_FILE)


def parse_duration(value: object) -> timedelta:
    """Parse `500ms`, `3s`, `1.5m`, `24h` (us, ms, s, m, h, d), or raise `ValueError`: a unit is required."""
    if isinstance(value, timedelta):
        return value
    match = _DURATION.fullmatch(str(value).strip())
    if match is None:
        raise ValueError(f"{value!r} is not a duration with a unit, such as 500ms or 3s")
    try:
        return timedelta(seconds=float(match[1]) * _UNITS[match[2]])
    except OverflowError:
        raise ValueError(f"{match[0][:20]}… is too long") from None


def parse_size(value: object) -> int:
    """Parse `64KiB`, `16MiB`, `1GiB` and return bytes, or raise `ValueError`; a number without a unit is in bytes."""
    match = _SIZE.fullmatch(str(value).strip())
    if match is None:
        raise ValueError(f"{value!r} is not a size such as 64KiB or 16MiB")
    return int(match[1]) * _SIZE_UNITS[match[2]]


def size_text(byte_count: float) -> str:
    """Return a size for people, rounded: `1.5 GiB`."""
    return f"{byte_count / 2**30:.1f} GiB" if byte_count >= 2**30 else f"{byte_count / 2**20:.1f} MiB"


def parse_host_port(value: object) -> str:
    """Return `host:port` (`[::1]:14051` for IPv6) unchanged, or raise `ValueError`; port 0 = any free one."""
    text = str(value).strip()
    host, separator, port = text.rpartition(":")
    if not separator or not host or not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"{text!r} is not host:port")
    return text


def is_loopback(host_port: str) -> bool:
    """Return whether a listener at `host_port` is reachable only from this host."""
    return is_loopback_host(host_port.rpartition(":")[0].strip("[]"))


def read_secret(path: Path) -> str:
    """Return the secret in a file, without its trailing newline; raise `OSError`, which names the file only."""
    return path.read_text(encoding="utf-8").rstrip("\n")
