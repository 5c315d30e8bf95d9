"""Finds errant transactions: those that a replica has and none of its sources ever had. No I/O, no clock.

A replica must have been read before its sources; in the other order, new transactions would look errant. Until both
were read in this order, the previous result stays.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from services.discovery.core.clusters.replication_graph import Graph
from services.shared.mysql.extra_transactions import logged_alone
from services.shared.mysql.gtid import (
    GtidFormatError,
    GtidSet,
    MariadbGtidSet,
    MixedGtidFlavors,
    MysqlGtidSet,
    parse_gtid_set,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.value import Value


class Errant(Value, frozen=True):
    """The errant transactions of a replica.

    Attributes:
        gtids: The errant GTIDs; empty = none, or unknown.
        unknown_reason: Why they are unknown; empty = they are known.
    """

    gtids: str = ""
    unknown_reason: str = ""


NOTHING_ERRANT: Final = Errant()


def errant_gtids(
    replica: Instance, sources: Sequence[Instance], ancestors: Iterable[Instance], *, co_primary: bool = False
) -> Errant:
    """Return the GTIDs of a replica that none of its sources ever had.

    Transactions that originate from ancestors are ignored: a source may have been read just before it received them.
    The same applies to those of their replication groups and upstreams, and to those that a co-primary originated.

    Args:
        replica: Its executed set must have been read before those of `sources`; else new transactions look errant.
        sources: The sources of all its channels; all were read, so an empty executed set is not an unknown one.
        ancestors: `sources`, their sources, and so on.
        co_primary: One of its sources replicates from it.
    """
    flavor = replica.flavor
    strangers = [str(source.key) for source in sources if source.flavor is not flavor]
    if flavor is None or strangers:
        return Errant(unknown_reason=f"GTIDs of MySQL and MariaDB cannot be compared: {', '.join(strangers)}")
    if flavor is Flavor.MARIADB and not co_primary and (alone := logged_alone(replica, sources)):
        return Errant(alone)
    if any(replica.executed_gtid_set == source.executed_gtid_set for source in sources):
        return NOTHING_ERRANT
    dropped = [*ancestors, replica] if co_primary else list(ancestors)
    try:
        mine = parse_gtid_set(flavor, replica.executed_gtid_set)
        theirs = [parse_gtid_set(flavor, source.served_gtid_set) for source in sources]
    except GtidFormatError as error:
        return Errant(unknown_reason=f"a GTID set cannot be parsed: {error}")
    return Errant(str(_without(mine, dropped, theirs)))


def _without(mine: GtidSet, dropped: Sequence[Instance], theirs: Iterable[GtidSet]) -> GtidSet:
    upstreams = [channel for one in dropped for channel in one.upstreams]
    if isinstance(mine, MysqlGtidSet):
        imported = (channel.source_uuid for channel in upstreams)
        groups = (one.group.name.lower() for one in dropped if one.group is not None)
        left: GtidSet = mine.without_uuids((*(one.server_uuid for one in dropped), *groups, *imported))
    else:
        left = mine.without_servers((*(one.server_id for one in dropped), *(one.source_server_id for one in upstreams)))
    for one in theirs:
        left = _subtract(left, one)
    return left


def _subtract(left: GtidSet, right: GtidSet) -> GtidSet:
    match left, right:
        case MysqlGtidSet(), MysqlGtidSet():
            return left.subtract(right)
        case MariadbGtidSet(), MariadbGtidSet():
            return left.subtract(right)
        case _:
            raise MixedGtidFlavors(f"{left!r} and {right!r}")


_NEVER_READ: Final = "never read: "


class _Read(Value, frozen=True):
    """The start and end of the last fully successful probe of an instance, in nanoseconds of boot time."""

    started_ns: int
    finished_ns: int


class Comparison:
    """Tracks when instances were read, and which replicas have errant transactions."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._reads: dict[InstanceKey, _Read] = {}
        self._doubtful: set[InstanceKey] = set()
        """Replicas that may have transactions that their sources lack."""

    def note_read(self, key: InstanceKey, started_ns: int, finished_ns: int) -> None:
        """Record a fully successful probe of an instance, with its start and end."""
        self._reads[key] = _Read(started_ns, finished_ns)

    def forget(self, key: InstanceKey) -> None:
        """Discard the probe times and errant transaction state of a server that is no longer monitored."""
        self._reads.pop(key, None)
        self._doubtful.discard(key)

    def errant(self, instance: Instance, published: Instance, *, co_primary: bool) -> Errant:
        """Return the errant GTIDs of an instance.

        Args:
            instance: The instance as last read.
            published: The instance as known before.
            co_primary: One of its sources replicates from it.
        """
        keys = instance.sources
        if not keys:
            return NOTHING_ERRANT
        sources = [self._graph.get(key) for key in keys]
        covered = [source for source in sources if source is not None and _is_covered(instance, source)]
        if len(covered) == len(sources) and not (instance.flavor is Flavor.MARIADB and logged_alone(instance, covered)):
            self._doubtful.discard(instance.key)
            return NOTHING_ERRANT  # True in either order of probes; the usual case.
        self._doubtful.add(instance.key)
        known = [source for source in sources if source is not None and source.server_uuid]
        if len(known) < len(sources):
            unread = [str(key) for key in keys if key not in {source.key for source in known}]
            return Errant(unknown_reason=f"{_NEVER_READ}{', '.join(unread)}")
        if not self._was_read_before(instance, known):
            reason = published.errant_gtid_unknown_reason
            return Errant(published.errant_gtid_set, "" if reason.startswith(_NEVER_READ) else reason)
        return errant_gtids(instance, known, self._graph.ancestors(instance.key), co_primary=co_primary)

    def can_change(self, replica: Instance) -> bool:
        """Return whether newer readings of its sources can change the errant transactions of a replica."""
        errant = self.errant(replica, replica, co_primary=replica.co_primary)
        return errant != Errant(replica.errant_gtid_set, replica.errant_gtid_unknown_reason)

    def concerned(self, source: Instance, newer: Instance) -> AbstractSet[InstanceKey]:
        """Return the replicas whose errant transactions may change with a newer reading of this instance."""
        replicas = self._graph.replicas(source.key)
        if not replicas or newer.flavor is not Flavor.MYSQL or _others_of(source) != _others_of(newer):
            return replicas
        return replicas & self._doubtful  # Only its own transactions have changed.

    def _was_read_before(self, instance: Instance, sources: Sequence[Instance]) -> bool:
        mine = self._reads.get(instance.key)
        theirs = [self._reads.get(source.key) for source in sources]
        return mine is not None and all(read is not None and read.started_ns >= mine.finished_ns for read in theirs)


def _is_covered(replica: Instance, source: Instance) -> bool:
    """Return whether a source certainly has all transactions of a replica, ignoring those that the source originated.

    The source's own transactions are always in transit. The rest of both GTID sets is the same text as long as
    there are no errant transactions, and comparing it takes a microsecond, regardless of the number of server UUIDs.
    """
    if replica.flavor is not source.flavor or not source.server_uuid:
        return False
    mine, theirs = replica.executed_gtid_set, source.executed_gtid_set
    if mine == theirs:
        return True
    is_mysql = source.flavor is Flavor.MYSQL
    return is_mysql and _around(source.server_uuid, mine) == _around(source.server_uuid, theirs)


def _others_of(source: Instance) -> tuple[str, str]:
    """Return the transactions of an instance that it did not originate."""
    return _around(source.server_uuid, source.executed_gtid_set)


def _around(server_uuid: str, gtid_set: str) -> tuple[str, str]:
    """Return the parts of a MySQL GTID set, as text, before and after the transactions of one server."""
    before, _, after = gtid_set.partition(server_uuid)
    return before, after.partition(",")[2]
