"""Server versions. A *release* has three numbers, such as 5.7.44; its *series* is the first two, such as 5.7.

Never compare one with the other: the series (5, 7) sorts before every release of 5.7.
"""

import re
from functools import lru_cache
from typing import Final

type Release = tuple[int, int, int]

_NUMBERS: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})(?:\.([0-9]{1,9}))?")


@lru_cache(maxsize=256)  # Plans and checks compare the versions of many pairs of servers.
def find_release(version: str) -> Release | None:
    """Return the three numbers at the start of a version (`10.11.6-MariaDB-log`, `8.4.2`); None if it has none."""
    # Prefix that MariaDB 10 sends in the handshake for compatibility with replication clients.
    match = _NUMBERS.match(version.removeprefix("5.5.5-"))
    if match is None:
        return None
    return int(match[1]), int(match[2]), int(match[3] or 0)


def parse_version(version: str) -> Release:
    """Return the release of a version, or raise `ValueError`."""
    if (release := find_release(version)) is None:
        raise ValueError(f"{version!r} is not a server version")
    return release
