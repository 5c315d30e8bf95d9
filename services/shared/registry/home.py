"""The home of a primary, and the window in which its role may return there. Pure."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Self

from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

DAYS: Final = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_TIME: Final = r"([01]?\d|2[0-3]|24(?=:00)):([0-5]\d)"
_WINDOW: Final = re.compile(rf"([a-z][a-z, -]*)?{_TIME} ?- ?{_TIME} ?(?:utc|z)")
_DAY: Final = timedelta(days=1)


def parse_day(word: str) -> int:
    """Return the number of a day such as `tue` or `tuesday`, 0 for Monday; or raise `ValueError`."""
    for number, day in enumerate(DAYS):
        if len(word) >= 3 and day.lower().startswith(word):
            return number
    raise ValueError(f"{word!r} is not a day of the week")


@dataclass(frozen=True, slots=True)
class Window:
    """A period that begins on each of `days`, at `begin` after midnight UTC. It may end on the next day."""

    days: frozenset[int]
    begin: timedelta
    length: timedelta

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `02:00-05:00 UTC` or `Mon-Wed, Sat 22:00-04:00 UTC`, or raise `ValueError`."""
        match = _WINDOW.fullmatch(" ".join(text.lower().replace("–", "-").split()))
        if match is None:
            raise ValueError('is not a period in UTC, such as "02:00-05:00 UTC" or "Mon-Fri 02:00-05:00 UTC"')
        begin, end = (timedelta(hours=int(match[group]), minutes=int(match[group + 1])) for group in (2, 4))
        if begin == end:
            raise ValueError("ends when it begins; a whole day is 00:00-24:00")
        days = set[int]()
        for first, last in re.findall(r"([a-z]+)(?: ?- ?([a-z]+))?", match[1] or "mon-sun"):
            count = (parse_day(last or first) - parse_day(first)) % len(DAYS) + 1
            days.update((parse_day(first) + offset) % len(DAYS) for offset in range(count))
        return cls(frozenset(days), begin, (end - begin) % _DAY or _DAY)

    def contains(self, wall_time: datetime) -> bool:
        shifted = wall_time - self.begin
        return shifted.weekday() in self.days and timedelta(hours=shifted.hour, minutes=shifted.minute) < self.length


def list_servers_at_home(home: str, cluster_id: str, snapshot: TopologySnapshot) -> list[InstanceKey]:
    """Return the servers of a cluster that are in the site `home`, or else the one that it names."""
    return select_at_home(home, {server.key: server.data_center for server in snapshot.members(cluster_id)}, snapshot)


def select_at_home(home: str, sites: Mapping[InstanceKey, str], snapshot: TopologySnapshot) -> list[InstanceKey]:
    """Return the servers at a home, given the site of each server of a cluster."""
    if in_site := [server for server, site in sites.items() if site.casefold() == home.casefold()]:
        return in_site
    with suppress(ValueError):  # It is a site without servers.
        named = snapshot.known_as(InstanceKey.parse(home))
        return [server for server in sites if server == named]
    return []
