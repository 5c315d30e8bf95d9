"""Finds errant transactions: transactions on a replica that none of its sources ever had. No I/O, no clock.

A replica must be read before its sources. Until the servers were read in this order, the previous result stays.

Example of the wrong order:
1. The source is read, and has the GTIDs 1-100.
2. The source commits 101, and the replica applies it.
3. The replica is read, and has 1-101. So 101 would look errant.
"""

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from services.discovery.core.clusters.replication_graph import Graph
from services.shared.mysql.extra_transactions import logged_alone
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.value import Value


class ErrantGtids(Value, frozen=True):
    """The errant transactions of a replica.

    Attributes:
        gtids: The errant GTIDs, or "" if there are none or they are unknown.
        unknown_reason: Why the errant GTIDs are unknown, or "" if they are known.
    """

    gtids: str = ""
    unknown_reason: str = ""


NOTHING_ERRANT: Final = ErrantGtids()


def find_errant_gtids(
    replica: Instance, sources: Sequence[Instance], ancestors: Iterable[Instance], *, co_primary: bool = False
) -> ErrantGtids:
    """Return the GTIDs of a replica that none of its sources ever had.

    Transactions that originate on an ancestor are ignored, because a source may have been read just before it received
    them. So are transactions from the ancestors' replication groups and upstreams, and a co-primary's own transactions.

    Args:
        replica: A reading that is older than the readings in `sources`.
        sources: The sources of all the replica's channels. Each must have been read, so that an empty GTID set is
            really empty.
        ancestors: The direct and indirect sources of the replica.
        co_primary: True if one of the sources replicates from the replica.
    """
    flavor = replica.flavor
    other_flavor_sources = [str(source.key) for source in sources if source.flavor is not flavor]
    if flavor is None or other_flavor_sources:
        return ErrantGtids(
            unknown_reason=f"GTIDs of MySQL and MariaDB cannot be compared: {', '.join(other_flavor_sources)}"
        )
    if flavor is Flavor.MARIADB and not co_primary and (local_gtids := logged_alone(replica, sources)):
        return ErrantGtids(local_gtids)
    if any(replica.executed_gtid_set == source.executed_gtid_set for source in sources):
        return NOTHING_ERRANT
    trusted_origins = [*ancestors, replica] if co_primary else list(ancestors)
    errant = _without_trusted(replica.gtids_in(replica.executed_gtid_set), trusted_origins)
    for source in sources:
        errant -= source.gtids_in(source.served_gtid_set)
    if errant.why_unknown:
        return ErrantGtids(unknown_reason=f"a GTID set cannot be parsed: {errant.why_unknown}")
    return ErrantGtids(str(errant))


def _without_trusted(gtids: GtidSet, trusted_origins: Sequence[Instance]) -> GtidSet:
    """Return the GTIDs that no trusted server, its group or its upstream created."""
    upstreams = [channel for server in trusted_origins for channel in server.upstreams]
    uuids = [server.server_uuid for server in trusted_origins] + [channel.source_uuid for channel in upstreams]
    uuids += [server.group.name for server in trusted_origins if server.group is not None]
    server_ids = [server.server_id for server in trusted_origins] + [channel.source_server_id for channel in upstreams]
    return gtids.without_writers(uuids, server_ids)


_NEVER_READ: Final = "never read: "


class _ProbeTimes(Value, frozen=True):
    """The start and end of the last fully successful probe of an instance, in nanoseconds of boot time."""

    started_ns: int
    finished_ns: int


class ErrantDetector:
    """Tracks when instances were read, and which replicas have errant transactions."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._probe_times: dict[InstanceKey, _ProbeTimes] = {}
        self._possibly_errant: set[InstanceKey] = set()
        """Replicas that may have transactions that their sources lack."""

    def record_probe_times(self, key: InstanceKey, started_ns: int, finished_ns: int) -> None:
        """Record a fully successful probe of an instance, with its start and end."""
        self._probe_times[key] = _ProbeTimes(started_ns, finished_ns)

    def forget(self, key: InstanceKey) -> None:
        """Discard the probe times and errant transaction state of a server that is no longer monitored."""
        self._probe_times.pop(key, None)
        self._possibly_errant.discard(key)

    def find_errant(self, instance: Instance, previous: Instance, *, co_primary: bool) -> ErrantGtids:
        """Return the errant GTIDs of a server, or those of its `previous` state if the probes ran in the wrong order.

        Args:
            instance: The latest reading of the server.
            co_primary: True if one of the server's sources replicates from it.
        """
        source_keys = instance.sources
        if not source_keys:
            return NOTHING_ERRANT
        sources = [self._graph.get(key) for key in source_keys]
        covering_sources = [source for source in sources if source is not None and _is_covered_by(instance, source)]
        if len(covering_sources) == len(sources) and not (
            instance.flavor is Flavor.MARIADB and logged_alone(instance, covering_sources)
        ):
            self._possibly_errant.discard(instance.key)
            return NOTHING_ERRANT  # The usual case. The order of the probes does not matter here.
        self._possibly_errant.add(instance.key)
        read_sources = [source for source in sources if source is not None and source.server_uuid]
        if len(read_sources) < len(sources):
            unread_sources = [str(key) for key in source_keys if key not in {source.key for source in read_sources}]
            return ErrantGtids(unknown_reason=f"{_NEVER_READ}{', '.join(unread_sources)}")
        if not self._was_read_before(instance, read_sources):
            # The previous result stays, except for the reason "never read": all sources have been read by now.
            reason = previous.errant_gtid_unknown_reason
            return ErrantGtids(previous.errant_gtid_set, "" if reason.startswith(_NEVER_READ) else reason)
        return find_errant_gtids(
            instance, read_sources, self._graph.walk_ancestors(instance.key), co_primary=co_primary
        )

    def has_outdated_result(self, replica: Instance) -> bool:
        """Return whether the errant GTIDs stored in `replica` differ from the result of a new comparison."""
        errant = self.find_errant(replica, replica, co_primary=replica.co_primary)
        return errant != ErrantGtids(replica.errant_gtid_set, replica.errant_gtid_unknown_reason)

    def find_affected_replicas(self, old_source: Instance, new_source: Instance) -> AbstractSet[InstanceKey]:
        """Return the replicas whose errant GTIDs may change with this new reading of their source."""
        replicas = self._graph.get_replicas(old_source.key)
        if (
            not replicas
            or new_source.flavor is not Flavor.MYSQL
            or _get_foreign_gtids(old_source) != _get_foreign_gtids(new_source)
        ):
            return replicas
        return replicas & self._possibly_errant  # Only the source's own transactions have changed.

    def _was_read_before(self, instance: Instance, sources: Sequence[Instance]) -> bool:
        """Return whether the last successful probe of a replica ended before that of each source began."""
        replica_times = self._probe_times.get(instance.key)
        source_times = [self._probe_times.get(source.key) for source in sources]
        return replica_times is not None and all(
            times is not None and times.started_ns >= replica_times.finished_ns for times in source_times
        )


def _is_covered_by(replica: Instance, source: Instance) -> bool:
    """Return whether a source certainly has all transactions of a replica, ignoring those that the source originated.

    The source's own transactions are always in transit. The rest of both GTID sets is the same text as long as
    there are no errant transactions, and comparing it takes a microsecond, regardless of the number of server UUIDs.
    """
    if replica.flavor is not source.flavor or not source.server_uuid:
        return False
    replica_gtids, source_gtids = replica.executed_gtid_set, source.executed_gtid_set
    if replica_gtids == source_gtids:
        return True
    is_mysql = source.flavor is Flavor.MYSQL
    return is_mysql and _split_around_uuid(source.server_uuid, replica_gtids) == _split_around_uuid(
        source.server_uuid, source_gtids
    )


def _get_foreign_gtids(source: Instance) -> tuple[str, str]:
    """Return the transactions of an instance that it did not originate."""
    return _split_around_uuid(source.server_uuid, source.executed_gtid_set)


def _split_around_uuid(server_uuid: str, gtid_set: str) -> tuple[str, str]:
    """Return the parts of a MySQL GTID set, as text, before and after the transactions of one server."""
    before, _, after = gtid_set.partition(server_uuid)
    return before, after.partition(",")[2]
