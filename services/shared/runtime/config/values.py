"""Values that settings, arguments and files have in common, and how they are written.

The settings themselves are in `settings`, which takes longer to import than a whole command runs.
"""

import errno
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Final

from services.shared.topology.key import InstanceKey, is_loopback_host, parse_endpoint

OBSERVATIONS_FILE: Final = "observations.pb"
"""In the data directory: the past states of the clusters, for the report on a period."""
JOINED_FILE: Final = "tls/joined.binpb"
"""In the data directory of a node that has joined: the `TrustState` of that moment. It applies until the node's log has
reached it, because an empty log, and the past that it replays, would admit nodes that were removed."""
MAX_FLEET_FILE: Final = 2 << 20
"""The size limit of a fleet file, in bytes."""
EXIT_CONFIG: Final = 78
"""Exit code of a process with invalid settings (sysexits.h, EX_CONFIG)."""
ALL_SERVICES: Final = "PRIMACY_ALL_"
"""Prefix of variables that apply to every service, so that a node names its certificate once."""
CONFIG_FILE: Final = Path("/etc/primacy/primacy.toml")
CONFIG_VARIABLE: Final = "PRIMACY_CONFIG"
"""Names another file than `CONFIG_FILE`; empty = no file."""

_DURATION_UNITS: Final = {
    name: timedelta(**{unit: 1})
    for unit, names in (
        *(("microseconds", "us"), ("milliseconds", "ms"), ("seconds", "s sec secs"), ("minutes", "m min mins")),
        *(("hours", "h hr hrs"), ("days", "d"), ("weeks", "w")),
    )
    for name in (unit, unit.removesuffix("s"), *names.split())
}
_SIZE_UNITS: Final = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", start=1)
    for suffix, base in (("", 1024), ("i", 1024), ("ib", 1024), ("b", 1000))
}
_QUANTITY: Final = re.compile(r"(\d+(?:\.\d+)?) ?([A-Za-z]*) ?")
_LIST_ITEM: Final = re.compile(r"(?:\\.|\{[^}]*\}|\[[^]]*\]|\([^)]*\)|[^,])+")


def config_path(environ: Mapping[str, str]) -> Path | None:
    """Return the path of the node's file; None = there is none, or it is in a directory that this user cannot enter."""
    if CONFIG_VARIABLE in environ:
        return Path(environ[CONFIG_VARIABLE]) if environ[CONFIG_VARIABLE] else None
    return CONFIG_FILE if os.access(CONFIG_FILE, os.F_OK) else None


def config_path_to_write(environ: Mapping[str, str]) -> Path:
    """Return where the node's file belongs, whether it exists or not."""
    return Path(environ.get(CONFIG_VARIABLE) or CONFIG_FILE)


def parse_duration(value: object) -> timedelta:
    """Parse `500ms`, `10 min`, `1h30m`, `1w` or `0`, or raise `ValueError`: any other number needs a unit."""
    if isinstance(value, timedelta):
        return value
    text = " ".join(str(value).split())
    parts = _QUANTITY.findall("0s" if text == "0" else text)
    # `M` is a month in other programs.
    if (
        not parts
        or _QUANTITY.sub("", text)
        or any(unit == "M" or unit.lower() not in _DURATION_UNITS for _, unit in parts)
    ):
        raise ValueError(f"{value!r} is not a duration with a unit, such as 500ms or 3s")
    try:
        return sum((float(number) * _DURATION_UNITS[unit.lower()] for number, unit in parts), timedelta())
    except OverflowError:
        raise ValueError(f"{text[:20]}… is too long") from None


def exact_duration_text(span: timedelta) -> str:
    """Return a duration in the largest unit of which it is a whole number: `90 s`, `10 min`, `0.5 s`."""
    units = (unit for unit in ("d", "h", "min") if span and not span % _DURATION_UNITS[unit])
    seconds = f"{span.total_seconds():f}".rstrip("0").removesuffix(".")
    return next((f"{span // _DURATION_UNITS[unit]} {unit}" for unit in units), f"{seconds} s")


def parse_size(value: object) -> int:
    """Return bytes for `4096`, `1.5 GiB`, `10GB` (decimal) or `10G` (binary, as in my.cnf), or raise `ValueError`."""
    match = _QUANTITY.fullmatch(" ".join(str(value).split()))
    if match is None or match[2].lower() not in _SIZE_UNITS or ("." in match[1] and not match[2]):
        raise ValueError(f"{value!r} is not a size such as 64KiB or 16MiB")
    return int(Decimal(match[1]) * _SIZE_UNITS[match[2].lower()])


def exact_size_text(byte_count: int) -> str:
    """Return a size like `size_text`, or in another unit if that would round it: `10 GB`."""
    whole = (f"{byte_count // _SIZE_UNITS[unit.lower()]} {unit}" for unit in ("GB", "MiB", "MB", "KiB", "B"))
    return next(text for text in (size_text(byte_count), *whole) if parse_size(text) == byte_count)


def size_text(byte_count: float) -> str:
    """Return a size for people, rounded: `1.5 GiB`."""
    return f"{byte_count / 2**30:.1f} GiB" if byte_count >= 2**30 else f"{byte_count / 2**20:.1f} MiB"


def parse_host_port(value: object) -> str:
    """Return `host:port` (`[::1]:14051` for IPv6) unchanged, or raise `ValueError`; port 0 = any free one."""
    parse_endpoint(str(value), ports=range(65_536))
    return str(value).strip()


def parse_servers(value: object) -> tuple[str, ...]:
    """Return the servers in a text or a list as `host:port`, or raise `ValueError`; the default port is 3306."""
    return tuple(str(InstanceKey.parse(text)) for text in split_list(value))


def parse_time(text: str) -> datetime:
    """Parse a date or a time of ISO 8601, or raise `ValueError`; without an offset, it is in this host's time zone."""
    try:
        return datetime.fromisoformat(text.strip().upper().replace(" UTC", "Z")).astimezone()
    except ValueError, OverflowError:
        raise ValueError(f"{text!r} is not a time such as 2027-01-05T03:00Z") from None


def split_list(value: object) -> list[str]:
    """Return the items of a text, or of a list of texts, that commas separate; or raise `ValueError`.

    Commas in brackets stay, as in `db{1,3}`. So do those in `user:password@host`, so that no message quotes a part.
    """
    texts = [value] if isinstance(value, str) and not value.startswith('["') else value
    if not isinstance(texts, list | tuple) or not all(isinstance(text, str) for text in texts):
        raise ValueError('is not a list, such as ["a", "b"]')
    items = (item for text in texts for item in ([text] if _has_login(text) else _LIST_ITEM.findall(text)))
    return [item.strip() for item in items if item.strip()]


def _has_login(text: str) -> bool:
    return "@" in text.partition(":")[2]


def is_loopback(host_port: str) -> bool:
    """Return whether a listener at `host_port` is reachable only from this host."""
    return is_loopback_host(host_port.rpartition(":")[0].strip("[]"))


def read_text(path: Path) -> str:
    """Return the text of a file that a person has saved, or raise `OSError`, which quotes none of it."""
    with suppress(UnicodeDecodeError):
        if "\0" not in (text := path.read_text(encoding="utf-8-sig")):  # UTF-16 without a mark is valid UTF-8.
            return text
    raise OSError(errno.EILSEQ, "it has another encoding; save it as UTF-8", str(path))


def read_secret(path: Path) -> str:
    """Return the secret in a file, without its trailing newline; raise `OSError`, which names the file only."""
    return read_text(path).rstrip("\n")
