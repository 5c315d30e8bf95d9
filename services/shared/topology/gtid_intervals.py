"""Intervals of transaction numbers, the arithmetic of GTID sets, and the parser for their texts.

Intervals are sorted, disjoint and non-adjacent. Every function takes and returns this canonical form, so equal sets are
equal values, and needs linear time. Of long texts, only what is needed is parsed, and recent results are kept.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from operator import itemgetter, lt
from typing import Final

from services.shared.topology.server import Flavor

Interval = tuple[int, int]
"""First and last member, both inclusive; `1 <= first <= last`."""
Intervals = tuple[Interval, ...]
"""Canonical: sorted, disjoint and not adjacent."""
_FEW: Final = 16
"""Up to this number of intervals is searched one by one in a long set; otherwise both sets are scanned."""
_first, _last = itemgetter(0), itemgetter(1)


def canonical(intervals: Iterable[Interval]) -> Intervals:
    """Return the canonical form of intervals in any order, overlapping or not."""
    merged: list[Interval] = []
    for first, last in sorted(intervals):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(merged[-1][1], last))
        else:
            merged.append((first, last))
    return tuple(merged)


def union(left: Intervals, right: Intervals) -> Intervals:
    """Return the integers in either set."""
    if left == right or not right:
        return left
    longer, shorter = (left, right) if len(left) >= len(right) else (right, left)
    if len(shorter) > _FEW:
        return canonical((*left, *right))
    for interval in shorter:
        longer = _including(longer, interval)
    return longer


def _including(intervals: Intervals, interval: Interval) -> Intervals:
    first, last = interval
    begin = bisect_left(intervals, first - 1, key=_last)
    end = bisect_right(intervals, last + 1, key=_first)
    if begin < end:  # The intervals that overlap or touch it.
        first, last = min(first, intervals[begin][0]), max(last, intervals[end - 1][1])
    if intervals[begin:end] == ((first, last),):
        return intervals
    return (*intervals[:begin], (first, last), *intervals[end:])


def intersect(left: Intervals, right: Intervals) -> Intervals:
    """Return the integers in both sets."""
    if left == right:
        return left
    common: list[Interval] = []
    i = j = 0
    while i < len(left) and j < len(right):
        first, last = max(left[i][0], right[j][0]), min(left[i][1], right[j][1])
        if first <= last:
            common.append((first, last))
        if left[i][1] < right[j][1]:
            i += 1
        else:
            j += 1
    return tuple(common)


def subtract(left: Intervals, right: Intervals) -> Intervals:
    if left == right or not right:  # The usual case: for almost all UUIDs of a long set, both sides are equal.
        return () if right else left
    rest: list[Interval] = []
    j = 0
    for first, last in left:
        while j < len(right) and right[j][1] < first:
            j += 1
        k = j
        while k < len(right) and right[k][0] <= last:
            if first < right[k][0]:
                rest.append((first, right[k][0] - 1))
            first = right[k][1] + 1
            k += 1
        if first <= last:
            rest.append((first, last))
    return tuple(rest)


def is_subset(left: Intervals, right: Intervals) -> bool:
    if left == right:
        return True
    if len(left) > _FEW:
        return not subtract(left, right)
    for first, last in left:
        at = bisect_right(right, (first, last)) - 1
        covering = right[at] if at >= 0 and right[at][1] >= first else (right[at + 1] if at + 1 < len(right) else None)
        if covering is None or not covering[0] <= first <= last <= covering[1]:
            return False
    return True


def count(intervals: Intervals) -> int:
    """Return the number of integers in the set."""
    return sum(last - first + 1 for first, last in intervals)


_ENTRY: Final = 500
"""Overhead of an entry in bytes, independent of the length of its text."""


class RecentTexts[Value]:
    """A thread-safe cache of values by the text from which they were parsed; its size is measured in bytes."""

    def __init__(self, capacity: int, per_character: int, max_entries: int) -> None:
        """Create an empty cache.

        Args:
            capacity: Number of bytes after which old entries are dropped; at most twice as much is used.
            per_character: Memory for text and value, in bytes per character of the text.
            max_entries: The same limit for the number of entries. Each reading of a busy server has a new text, and
                short ones alone would fill a capacity that is meant for sets of megabytes.
        """
        self._capacity = capacity
        self._per_character = per_character
        self._max_entries = max_entries
        self._size = 0
        self._newer: dict[str, Value] = {}
        self._older: dict[str, Value] = {}

    def get(self, text: str) -> Value | None:
        value = self._newer.get(text)
        if value is None and (value := self._older.get(text)) is not None:
            self.put(text, value)
        return value

    def put(self, text: str, value: Value) -> None:
        size = len(text) * self._per_character + _ENTRY
        self._size += size
        if self._size > self._capacity or len(self._newer) >= self._max_entries:
            self._older, self._newer, self._size = self._newer, {}, size
        self._newer[text] = value


MAX_SEQUENCE: Final = {Flavor.MYSQL: 2**63 - 2, Flavor.MARIADB: 2**64 - 1}
"""Largest transaction number of each flavor (MySQL: below `GNO_END`)."""

_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_TAG: Final = re.compile(r"[a-z_][a-z0-9_]{0,31}")
_INTERVAL: Final = re.compile(r"([0-9]{1,20})(?:-([0-9]{1,20}))?")
_NUMBERS: Final = re.compile(r"(?::[1-9][0-9]{0,17}+(?:-[1-9][0-9]{0,17}+)?+)++")
"""Transactions of a server UUID in the form that servers write: without tags and leading zeros."""
_LONG: Final = 10_000
"""Length from which on the parts of a text are only validated, and parsed when needed."""
_UUID_LENGTH: Final = 36
_SHOWN: Final = 80
"""Characters of a text that an error shows."""
MAX_INTERVALS: Final = 100_000
"""Intervals of one server UUID. A hostile server can report a million, others with each reading, and to compare them
would stop a process for seconds. Servers have some hundred where appliers do not keep the order of commits."""
MAX_SERVERS: Final = 50_000
"""Server UUIDs in one set."""
_CHECKED: Final = RecentTexts[str](80_000_000, per_character=1, max_entries=2 * MAX_SERVERS)
"""Validated parts of long texts, shared as one string by all sets."""
_PARTS: Final = RecentTexts[tuple[tuple[tuple[str, str], Intervals], ...]](
    64_000_000, per_character=13, max_entries=10_000
)


class GtidFormatError(ValueError):
    """A text is not a GTID set of the expected flavor."""


def read_members(text: str) -> Mapping[tuple[str, str], Intervals | str]:
    """Return the members of a set in lower case without white space, or raise `GtidFormatError`."""
    members: dict[tuple[str, str], Intervals | str] = {}
    if text.count(",") >= MAX_SERVERS:
        raise GtidFormatError(f"a set with more than {MAX_SERVERS} servers")
    for part in text.split(",") if text else ():
        if len(part) > MAX_INTERVALS and part.count(":") > MAX_INTERVALS:
            raise GtidFormatError(f"more than {MAX_INTERVALS} intervals of {part[:_UUID_LENGTH]!r}")
        checked = _checked(part) if len(text) > _LONG else None
        if checked is not None and (key := (part[:_UUID_LENGTH], "")) not in members:
            members[key] = checked
            continue
        for key, intervals in _read_part(part) if part else ():
            members[key] = union(spans_of(members.get(key, ())), intervals)
    return members


def _checked(part: str) -> str | None:
    """Return the transactions of one server UUID unparsed if they have the form that servers write, else None."""
    known = _CHECKED.get(part)
    if known is not None:
        return known
    if _UUID.match(part) is None or _NUMBERS.fullmatch(part, _UUID_LENGTH) is None:
        return None
    numbers = list(map(int, part[_UUID_LENGTH + 1 :].replace("-", ":").split(":")))
    if not all(map(lt, numbers, numbers[1:], strict=False)):
        return None
    _CHECKED.put(part, part)
    return part


def spans_of(member: Intervals | str) -> Intervals:
    """Return the intervals of a member."""
    if not isinstance(member, str):
        return member
    ((_, spans),) = _read_part(member)
    return spans


def count_of(member: Intervals | str) -> int:
    """Return how many transactions a member has; of a text without reading it as intervals, which takes long."""
    if not isinstance(member, str):
        return count(member)
    _, *items = member.split(":")
    spans = [item.partition("-") for item in items if "-" in item]
    return len(items) - len(spans) + sum(int(last) - int(first) + 1 for first, _, last in spans)


def _read_part(part: str) -> tuple[tuple[tuple[str, str], Intervals], ...]:
    known = _PARTS.get(part)
    if known is None:
        known = _read_uuid_set(part)
        _PARTS.put(part, known)
    return known


def _read_uuid_set(part: str) -> tuple[tuple[tuple[str, str], Intervals], ...]:
    """Return the transactions of one server UUID, by tag."""
    members: dict[tuple[str, str], list[Interval]] = {}
    uuid, *items = part.split(":")
    if _UUID.fullmatch(uuid) is None:
        raise GtidFormatError(f"{uuid[:_SHOWN]!r} is not a server UUID")
    tag, open_tag = "", True
    for item in items:
        match = _INTERVAL.fullmatch(item)
        if match is not None:
            members.setdefault((uuid, tag), []).append(interval_of(match[1], match[2], Flavor.MYSQL))
            open_tag = False
        elif _TAG.fullmatch(item) is not None and not (tag and open_tag):
            tag, open_tag = item, True
        else:
            raise GtidFormatError(f"{item[:_SHOWN]!r} in {part[:_SHOWN]!r} is neither an interval nor a tag")
    if open_tag:
        raise GtidFormatError(f"{part[:_SHOWN]!r} names no transaction")
    return tuple((key, canonical(intervals)) for key, intervals in members.items())


def interval_of(first: str, last: str | None, flavor: Flavor) -> Interval:
    """Return an interval of transaction numbers (`last` None = a single one), or raise `GtidFormatError`."""
    start = int(first)
    end = start if last is None else int(last)
    if not 1 <= start <= end <= MAX_SEQUENCE[flavor]:
        raise GtidFormatError(f"{first}-{last or first} is not an interval of transaction numbers")
    return start, end
