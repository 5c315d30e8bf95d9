"""GTID sets as immutable values: those of MySQL, those of MariaDB, and unknown ones.

Unknown formats are refused, never guessed: a misread set could wrongly show that nothing was lost.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache, reduce, wraps
from operator import sub
from typing import Any, Final, Protocol, Self

from services.shared.topology.gtid_intervals import GtidFormatError as GtidFormatError
from services.shared.topology.gtid_intervals import (
    Intervals,
    RecentTexts,
    count_of,
    intersect,
    interval_of,
    is_subset,
    read_members,
    spans_of,
    subtract,
    union,
)
from services.shared.topology.server import Flavor

GTID_MODES: Final = ("OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE", "ON")
"""MySQL changes `gtid_mode` only to a neighbour in this order."""
MAX_TEXT: Final = 4_000
"""Maximum number of characters of a GTID set in a journal record: log entries are limited, and sets may have
megabytes."""
_MANY: Final = 1_000
"""Number of members, intervals or characters from which on a set is treated as long."""
_MAX_POSITIONS: Final = 1_000
"""Maximum number of positions of a MariaDB server: one per domain, in its binary log also one per server."""
_RESULTS: Final = 32
_CUT: Final = "…"
_POSITION: Final = re.compile(r"([0-9]{1,10})-([0-9]{1,10})-([0-9]{1,20})(?:-([0-9]{1,20}))?")


class Writer(Protocol):
    """A server as GTIDs name it: by its UUID on MySQL, and by its server ID on MariaDB."""

    @property
    def server_uuid(self) -> str: ...
    @property
    def server_id(self) -> int: ...


class GtidSet:
    """A set of transactions, which may be unknown: never read, unparsable, or computed from sets of both flavors.

    `|`, `-` and `&` give an unknown set unless both sets are known and of one flavor. An unknown set is true, because
    it may have transactions. So `not wanted - executed` holds only if nothing is missing, and needs no check before it.
    `or_empty` asks the opposite: `(wanted - executed).or_empty()` is true only if something is certain to be missing.

    A MariaDB position says nothing about content: `0-2-900` has passed `0-1-500` even if the server never got one
    transaction of server 1. All arithmetic on it is by sequence number, so only `MysqlGtidSet` has `contains`. To prove
    that a MariaDB server has a transaction, compare by writer with `extra_transactions.py`.

    Attributes:
        why_unknown: Empty for a known set.
    """

    __slots__ = ()
    why_unknown = ""

    @staticmethod
    def of(flavor: Flavor | None, text: str) -> GtidSet:
        """Return the set in a text; unknown if the flavor is unknown or the text is malformed."""
        try:
            return UNKNOWN_GTIDS if flavor is None else parse_gtid_set(flavor, text)
        except GtidFormatError as error:
            return _UnknownGtids(str(error))

    @staticmethod
    def recorded(*texts: str) -> GtidSet:
        """Return the union of the sets in a record, which names no flavor; unknown if one of them was shortened."""
        text = ",".join(filter(None, texts))
        return GtidSet.of(Flavor.MYSQL if ":" in text else Flavor.MARIADB, text) if text else NO_GTIDS

    @property
    def is_known(self) -> bool:
        return not self.why_unknown

    def or_empty(self) -> GtidSet:
        """Return the transactions that are certain to be in this set: none if it is unknown."""
        return NO_GTIDS if self.why_unknown else self

    def has_reached(self, other: GtidSet) -> bool:
        """Return whether this set is known to be at or past another one. On MariaDB, that is no proof of content."""
        return not other - self

    def covers(self, other: GtidSet) -> bool:
        """Return whether this list of transactions has all of another; on MariaDB, with the same writer of a domain."""
        return self.has_reached(other)

    def without(self, *others: GtidSet) -> GtidSet:
        """Return the transactions that none of the others is known to have."""
        return reduce(lambda rest, other: (rest - other)._or(rest), others, self)

    def including(self, *others: GtidSet) -> GtidSet:
        """Return this set, and what the others are known to have; a set of another flavor adds nothing."""
        return reduce(lambda total, other: (total | other)._or(total), others, self)

    def __or__(self, other: GtidSet) -> GtidSet:
        return self._combine(other, lambda left, right: left._union(right))

    def __sub__(self, other: GtidSet) -> GtidSet:
        return self._combine(other, _GtidMap._subtract)

    def __and__(self, other: GtidSet) -> GtidSet:
        return self._combine(other, _GtidMap._intersect)

    def _or(self, fallback: GtidSet) -> GtidSet:
        return fallback if self.why_unknown else self

    def _combine(self, other: GtidSet, operation: Callable[[_GtidMap[Any], _GtidMap[Any]], GtidSet]) -> GtidSet:
        if not isinstance(self, _GtidMap):
            return self
        if not isinstance(other, _GtidMap):
            return other
        left = other._with({}) if self is NO_GTIDS else self
        right = self._with({}) if other is NO_GTIDS else other
        return operation(left, right) if type(left) is type(right) else _MIXED

    def count(self) -> int:
        """Return the number of transactions, or raise `GtidFormatError`: an unknown set has no number, not even 0."""
        raise GtidFormatError(self.why_unknown)

    def without_writer(self, server: Writer) -> GtidSet:
        """Return the transactions that a server has not written; MariaDB shows only the last writer of a domain."""
        return self.without_writers([server.server_uuid], [server.server_id])

    def without_writers(self, uuids: Iterable[str], server_ids: Iterable[int]) -> GtidSet:
        """Return `without_writer` for several servers."""
        return self

    def only_uuids(self, uuids: Iterable[str]) -> GtidSet:
        """Return only the transactions of these MySQL servers; unknown for a set of MariaDB."""
        return UNKNOWN_GTIDS

    def without_uuids(self, uuids: Iterable[str]) -> GtidSet:
        """Return the set without the transactions of these MySQL servers; unknown for a set of MariaDB."""
        return UNKNOWN_GTIDS

    def only_domains(self, domains: Iterable[int | None]) -> GtidSet:
        """Return only the transactions of these MariaDB domains; unknown for a set of MySQL."""
        return UNKNOWN_GTIDS

    def uuids(self) -> frozenset[str]:
        """Return the MySQL server UUIDs that are known to be in the set, in lower case."""
        return frozenset()

    def domains(self) -> frozenset[int]:
        """Return the MariaDB domains that are known to be in the set."""
        return frozenset()

    def parted_domains(self, other: GtidSet) -> frozenset[int]:
        """Return the domains in which both sets end with the same sequence number from different servers: a fork."""
        return frozenset()


class _UnknownGtids(GtidSet):
    """All unknown sets are equal, so that values which hold one can be compared. No parser accepts their text."""

    def __init__(self, why: str) -> None:
        self.why_unknown = why

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _UnknownGtids)

    def __hash__(self) -> int:
        return 0

    def __repr__(self) -> str:
        return "an unknown set"


UNKNOWN_GTIDS: Final[GtidSet] = _UnknownGtids("it was not read")
_MIXED: Final = _UnknownGtids("GTIDs of MySQL and MariaDB cannot be compared")


def _remembered[Set: "_GtidMap[Any]"](operation: Callable[[Set, Set], Set]) -> Callable[[Set, Set], Set]:
    """Cache the last results of an operation on long sets: a plan needs the same few results about thirty times."""
    results: dict[tuple[int, int], tuple[Set, Set, Set]] = {}

    @wraps(operation)
    def remembering(left: Set, right: Set) -> Set:
        if not left._is_long:
            return operation(left, right)
        # The cache entry keeps references to both sets, so that no other object can get their ids.
        known = results.get((id(left), id(right)))
        if known is None:
            known = left, right, operation(left, right)
            if len(results) >= _RESULTS:
                results.clear()
            results[id(left), id(right)] = known
        return known[2]

    return remembering


class _GtidMap[Key: (str, int, tuple[str, str])](GtidSet):
    """Transaction numbers as intervals, by their origin; the common part of both flavors.

    A member is either parsed intervals or the unparsed text of one server: two long sets have almost the same members,
    and members with equal texts need no parsing.
    """

    __slots__ = ("_members",)
    _members: Mapping[Key, Intervals | str]

    def __init__(self, members: Mapping[Key, Intervals | str]) -> None:
        self._members = {key: members[key] for key in sorted(members) if members[key]}

    def _with(self, members: Mapping[Key, Intervals | str]) -> Self:
        """Return a set of this type with other members, which must not add keys."""
        raise NotImplementedError

    @property
    def _is_long(self) -> bool:
        members = self._members
        return len(members) > _MANY or max(map(len, members.values()), default=0) > _MANY

    def _union(self, other: Self) -> Self:
        """Return the transactions that are in either set."""
        raise NotImplementedError

    def _merged(self, other: Self) -> Mapping[Key, Intervals | str]:
        """Return the members of both sets; the members of this set itself if the other one adds nothing."""
        mine, theirs = self._members, other._members
        if mine is theirs:
            return mine
        more: dict[Key, Intervals | str] = {}
        for key, intervals in theirs.items():
            known = mine.get(key)
            if known is None:
                more[key] = intervals
            elif known != intervals and (united := union(spans_of(known), spans_of(intervals))) != spans_of(known):
                more[key] = united
        return {**mine, **more} if more else mine

    @_remembered
    def _subtract(self, other: Self) -> Self:
        """Return the transactions of this set that the other one lacks."""
        theirs = other._members
        if not theirs:
            return self
        rest = {
            key: subtract(spans_of(mine), spans_of(theirs[key])) if key in theirs else mine
            for key, mine in self._members.items()
            if theirs.get(key) != mine
        }
        return self._with(rest)

    def _intersect(self, other: Self) -> Self:
        """Return the transactions that are in both sets."""
        theirs = other._members
        common = {
            key: mine if theirs[key] == mine else intersect(spans_of(mine), spans_of(theirs[key]))
            for key, mine in self._members.items()
            if key in theirs
        }
        return self._with(common)

    def has_reached(self, other: GtidSet) -> bool:
        if not isinstance(other, type(self)):
            return super().has_reached(other)
        mine = self._members  # Unlike a subtraction, this stops at the first difference, and builds no set.
        return all(
            key in mine and (mine[key] == theirs or is_subset(spans_of(theirs), spans_of(mine[key])))
            for key, theirs in other._members.items()
        )

    def count(self) -> int:
        """Return the number of transactions (MariaDB: of sequence numbers, an upper bound)."""
        return sum(map(count_of, self._members.values()))

    def __bool__(self) -> bool:
        return bool(self._members)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, type(self)) or self._members.keys() != other._members.keys():
            return False
        pairs = zip(self._members.values(), other._members.values(), strict=True)  # Both are sorted.
        return all(mine == theirs or spans_of(mine) == spans_of(theirs) for mine, theirs in pairs)

    def __hash__(self) -> int:
        return hash((type(self).__name__, *self._members))

    def __repr__(self) -> str:
        return f"{type(self).__name__}.parse({str(self)!r})"

    def __reduce__(self) -> str | tuple[Any, ...]:
        return (type(self).parse, (str(self),))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a text from a server; see the subclass."""
        raise NotImplementedError


class _NoGtids(_GtidMap[int]):
    """The empty set of both flavors."""

    def _with(self, members: Mapping[int, Intervals | str]) -> Self:
        return self

    def _union(self, other: Self) -> Self:
        return self

    def only_uuids(self, uuids: Iterable[str]) -> Self:
        return self

    def without_uuids(self, uuids: Iterable[str]) -> Self:
        return self

    def only_domains(self, domains: Iterable[int | None]) -> Self:
        return self

    def __repr__(self) -> str:
        return "NO_GTIDS"

    def __str__(self) -> str:
        return ""

    def __reduce__(self) -> str:
        return "NO_GTIDS"


NO_GTIDS: Final[GtidSet] = _NoGtids({})


class MysqlGtidSet(_GtidMap[tuple[str, str]]):
    """A set of MySQL GTIDs: transaction numbers by server UUID and tag (empty: untagged).

    Sets may have megabytes, and the same few are needed again and again, each with a transaction more than before. So
    each text is parsed once, and of a long one only the members that differ from the set with which it is compared.
    """

    __slots__ = ("_text",)

    def __init__(self, members: Mapping[tuple[str, str], Intervals | str]) -> None:
        super().__init__(members)
        self._text: str | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a text such as `@@gtid_executed`; the empty text is the empty set.

        `uuid:1-5:7,uuid:tag:1-3:other:4`: white space, including newlines, is allowed anywhere, and letters may be
        upper or lower case. A tag applies to the intervals after it, up to the next tag or UUID (MySQL 8.3 manual,
        "GTID Format and Storage"). Overlapping intervals and repeated UUIDs are merged.

        Raises:
            GtidFormatError: Another format, a number that is 0 or too large, or an interval that ends before it starts.
        """
        known = _SETS.get(text)
        if known is None:
            try:
                known = cls(read_members("".join(text.split()).lower()))
            except GtidFormatError as error:
                known = str(error)
            _SETS.put(text, known)
        if isinstance(known, str):
            raise GtidFormatError(known)
        return known

    def _with(self, members: Mapping[tuple[str, str], Intervals | str]) -> Self:
        return type(self)(members)

    @_remembered
    def _union(self, other: Self) -> Self:
        """Return the transactions that are in either set."""
        if not self._members:  # The same object, so that the results that are cached for it are found.
            return other
        merged = self._merged(other)
        return self if merged is self._members else type(self)(merged)

    def contains(self, other: GtidSet) -> bool:
        """Return whether this set is known to have every transaction of the other one."""
        return self.has_reached(other)

    def each(self) -> Iterator[str]:
        """Yield every transaction in the order of the set: `uuid:7`, or tagged `uuid:tag:7`."""
        for (uuid, tag), intervals in self._members.items():
            name = f"{uuid}:{tag}" if tag else uuid
            yield from (f"{name}:{number}" for first, last in spans_of(intervals) for number in range(first, last + 1))

    def next_gtid(self, uuid: str) -> str:
        """Return the untagged GTID that follows the highest one of a server."""
        spans = spans_of(self._members.get((uuid.lower(), ""), ()))
        return f"{uuid.lower()}:{spans[-1][1] + 1 if spans else 1}"

    def uuids(self) -> frozenset[str]:
        """Return the server UUIDs in the set, in lower case."""
        return frozenset(uuid for uuid, _ in self._members)

    def without_writers(self, uuids: Iterable[str], server_ids: Iterable[int]) -> Self:
        return self.without_uuids(uuids)

    def without_uuids(self, uuids: Iterable[str]) -> Self:
        """Return the set without the transactions of these servers, tagged or not."""
        dropped = {uuid.lower() for uuid in uuids}
        return type(self)({key: intervals for key, intervals in self._members.items() if key[0] not in dropped})

    def only_uuids(self, uuids: Iterable[str]) -> Self:
        """Return only the transactions of these servers, tagged or not."""
        kept = {uuid.lower() for uuid in uuids}
        return type(self)({key: intervals for key, intervals in self._members.items() if key[0] in kept})

    def __str__(self) -> str:
        """Return the canonical text: sorted, lower case, no white space; all supported servers can parse it."""
        if self._text is None:
            self._text = self._written()
            _SETS.put(self._text, self)
        return self._text

    def _written(self) -> str:
        parts: dict[str, list[str]] = {}
        for (
            uuid,
            tag,
        ), intervals in self._members.items():  # Sorted, so the untagged transactions of a UUID come first.
            written = parts.setdefault(uuid, [uuid])
            if tag:
                written.append(tag)
            if isinstance(intervals, str):
                written.append(intervals.partition(":")[2])
            else:
                written += [f"{first}-{last}" if first < last else str(first) for first, last in intervals]
        return ",".join(":".join(written) for written in parts.values())


_SETS: Final = RecentTexts[Any](100_000_000, per_character=4, max_entries=5_000)
_POSITIONS: Final = RecentTexts[Any](4_000_000, per_character=30, max_entries=1_000)


class MariadbGtidSet(_GtidMap[int]):
    """The transactions that MariaDB GTID positions stand for: sequence numbers by domain.

    A position `0-1-100` stands for all of domain 0 up to sequence number 100, whichever servers wrote it: within one
    domain the binary log has a total order, and sequence numbers increase along it (MariaDB manual, "Global Transaction
    ID"). So sets are compared by domain and sequence number. The server id only identifies the newest transaction: it
    is kept and written, but ignored in comparisons. Two servers at `0-1-100` and `0-2-100` compare as equal although
    their histories have diverged; see `parted_domains`.

    A difference need not be a position. Its parts are written as `domain-server-first-last`, which only `parse` of this
    class can read, so a difference is never sent to a server.
    """

    __slots__ = ("_servers",)
    _servers: Mapping[int, int]

    def __init__(self, members: Mapping[int, Intervals | str], servers: Mapping[int, int]) -> None:
        super().__init__(members)
        self._servers = {domain: servers[domain] for domain in self._members}

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `@@gtid_current_pos`, `@@gtid_binlog_pos`, `@@gtid_binlog_state`, `Gtid_IO_Pos` and the like.

        The empty text is the empty set. Of several positions in one domain (a binlog state), the newest counts.

        Raises:
            GtidFormatError: The form is not `domain-server-sequence`, a number is out of range, or there are too many.
        """
        known: Self | None = _POSITIONS.get(text)
        if known is None:
            if text.count(",") >= _MAX_POSITIONS:  # Each is united with all before it.
                raise GtidFormatError(f"more than {_MAX_POSITIONS} positions")
            positions = [cls._position(part) for part in "".join(text.split()).split(",") if part]
            _POSITIONS.put(text, known := reduce(cls._union, positions) if positions else cls({}, {}))
        return known

    @classmethod
    @lru_cache(maxsize=1024)
    def _position(cls, part: str) -> Self:
        match = _POSITION.fullmatch(part)
        if match is None:
            raise GtidFormatError(f"{part[:80]!r} is not domain-server-sequence")
        domain, server = int(match[1]), int(match[2])
        if domain >= 2**32 or server >= 2**32:
            raise GtidFormatError(f"{part!r} has a domain or server id of more than 32 bits")
        if match[4] is None and int(match[3]) == 0:  # There are no transactions in this domain yet.
            return cls({}, {})
        span = interval_of(match[3] if match[4] is not None else "1", match[4] or match[3], Flavor.MARIADB)
        return cls({domain: (span,)}, {domain: server})

    def _with(self, members: Mapping[int, Intervals | str]) -> Self:
        return type(self)(members, self._servers)

    def _union(self, other: Self) -> Self:
        """Return the transactions of either set; a domain gets the server id of the newer one, or the smaller id."""
        merged = self._merged(other)
        servers: dict[int, int] = {}
        for domain in merged:
            labelled = [one for one in (self, other) if domain in one._members]
            newest = max(one._members[domain][-1][1] for one in labelled)
            servers[domain] = min(one._servers[domain] for one in labelled if one._members[domain][-1][1] == newest)
        return type(self)(merged, servers)

    def covers(self, other: GtidSet) -> bool:
        writers = other._servers.items() if isinstance(other, MariadbGtidSet) else ()
        return self.has_reached(other) and all(self._servers[domain] == writer for domain, writer in writers)

    def domains(self) -> frozenset[int]:
        return frozenset(self._members)

    def only_domains(self, domains: Iterable[int | None]) -> Self:
        kept = set(domains)
        return self._with({domain: intervals for domain, intervals in self._members.items() if domain in kept})

    def without_writers(self, uuids: Iterable[str], server_ids: Iterable[int]) -> Self:
        """Return the set without the domains whose newest transaction one of these servers wrote."""
        dropped = set(server_ids)
        kept = {
            domain: intervals for domain, intervals in self._members.items() if self._servers[domain] not in dropped
        }
        return type(self)(kept, self._servers)

    def parted_domains(self, other: GtidSet) -> frozenset[int]:
        if not isinstance(other, MariadbGtidSet):
            return frozenset()
        return frozenset(
            domain
            for domain, intervals in self._members.items()
            if domain in other._members
            and intervals[-1][1] == other._members[domain][-1][1]
            and self._servers[domain] != other._servers[domain]
        )

    def __str__(self) -> str:
        """Return positions, or `domain-server-first-last` for parts that are not positions; sorted by domain."""
        return ",".join(
            f"{domain}-{self._servers[domain]}-{last}" if first == 1 and len(intervals) == 1
            else f"{domain}-{self._servers[domain]}-{first}-{last}"
            for domain, intervals in self._members.items()
            for first, last in spans_of(intervals)
        )  # fmt: skip


def parse_gtid_set(flavor: Flavor, text: str) -> GtidSet:
    """Parse a GTID set of the given flavor, or raise `GtidFormatError`."""
    return MysqlGtidSet.parse(text) if flavor is Flavor.MYSQL else MariadbGtidSet.parse(text)


def find_missing(flavor: Flavor | None, gtid_set: str, *others: str) -> GtidSet:
    """Return the transactions of a set that none of the others has. At rest the texts are equal, and none is parsed."""
    if not gtid_set or gtid_set in others:
        return NO_GTIDS
    return reduce(sub, (GtidSet.of(flavor or Flavor.MYSQL, text) for text in (gtid_set, *others)))


def difference(flavor: Flavor | None, gtid_set: str, *others: str) -> str:
    """Return `find_missing` as canonical text, or raise `GtidFormatError`."""
    if (missing := find_missing(flavor, gtid_set, *others)).why_unknown:
        raise GtidFormatError(missing.why_unknown)
    return str(missing)


def abbreviated(gtid_set: str, longest: int = MAX_TEXT) -> str:
    """Return the text of a GTID set for people and records; a long one is cut, with the number of omitted characters.

    The shortened form cannot be mistaken for a GTID set: `parse` refuses it.
    """
    if len(gtid_set) <= longest:
        return gtid_set
    return f"{gtid_set[:longest]}{_CUT} ({len(gtid_set) - longest} more characters)"


def is_abbreviated(text: str) -> bool:
    """Return whether a text is a shortened GTID set."""
    return _CUT in text
