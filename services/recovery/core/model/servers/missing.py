"""Which of a primary's transactions one server has and another lacks, compared by the server that wrote them. Pure."""

from collections.abc import Collection, Mapping, Sequence
from copy import replace

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.servers.positions import (
    classify_transactions,
    get_failover_source,
    get_received,
)
from services.shared.mysql.extra_transactions import (
    applied_position,
    find_missing_by_writer,
    gtid_state_of,
    newest_by_server,
)
from services.shared.topology.gtid import GtidSet, MariadbGtidSet
from services.shared.topology.instance import Instance


def find_missing(target: Instance, holder: Instance, primary: Instance, servers: Sequence[Instance]) -> GtidSet:
    """Return the primary's transactions that `holder` has received and `target` has not executed; empty if unknown."""
    missing_gtids = (get_received(holder, get_failover_source(holder, primary.key)) - target.executed_gtids).or_empty()
    if isinstance(missing_gtids, MariadbGtidSet):
        return find_missing_on_mariadb(target, holder, primary, servers)
    if not missing_gtids:
        return missing_gtids
    # Discovery reports the transactions that a primary lost in a crash as errant, so their UUID decides.
    written_by_primary = missing_gtids.only_uuids(filter(None, [primary.server_uuid]))
    is_replica = primary.key in holder.sources
    history = (
        classify_transactions(holder, primary, (member.server_uuid for member in servers)).replicated
        if is_replica
        else primary.executed_gtids
    )
    return written_by_primary.including(missing_gtids & history)


def find_missing_on_mariadb(
    target: Instance, holder: Instance, primary: Instance, servers: Sequence[Instance]
) -> GtidSet:
    """Return the primary's transactions that `holder` has and `target` lacks, compared by domain and server ID.

    Sequence numbers alone are not enough: 0-1-101 and 0-2-101 are different transactions.
    """
    state = target.mariadb_gtid_state
    if state and target.key == primary.key and target.sources:  # A restored channel can skip lost GTIDs.
        replicated_up_to, position = applied_position(target), ""
    else:
        replicated_up_to, position = state.replica_position if state else "", target.executed_gtid_set
    target_newest = newest_by_server(f"{state.binlog_state if state else ''},{replicated_up_to},{position}")
    # A server that was made from a backup knows only the newest writer of a domain. Its own writes prove nothing.
    copied = {origin: number for origin, number in target_newest.items() if origin[1] != target.server_id}
    copied |= newest_by_server(replicated_up_to)
    relayed = ",".join(channel.received_gtid_set for channel in holder.channels)
    is_from_primary = holder.key == primary.key or holder.sources == (primary.key,)
    errant_writers = {member.server_id for member in servers}
    missing_ranges = []
    holder_newest = newest_by_server(f"{holder.executed_gtid_set},{relayed}")
    if holder.key == primary.key and holder.sources and holder.mariadb_gtid_state:
        # A replicated transaction hides the primary's own last transaction in its GTID position.
        written = newest_by_server(holder.mariadb_gtid_state.binlog_state)
        holder_newest = {
            origin: number for origin, number in written.items() if origin[1] == primary.server_id
        } | holder_newest
    # Compare each writer's newest number. For a writer that the target does not know, the target's newest copied number
    # in that domain stands in. A gap counts if the primary wrote it, or if the holder got it through the primary from a
    # writer that is no member.
    for (domain, writer), last in holder_newest.items():
        in_domain = max((number for (other_domain, _), number in copied.items() if other_domain == domain), default=0)
        reached = target_newest.get((domain, writer), in_domain)
        if last > reached and (writer == primary.server_id or (is_from_primary and writer not in errant_writers)):
            missing_ranges.append(f"{domain}-{writer}-{reached + 1}-{last}")
    return MariadbGtidSet.parse(",".join(missing_ranges))


def find_executed_of_same_history(server: Instance, transactions: GtidSet) -> GtidSet:
    """Return the executed GTIDs of a server that may be compared with some transactions.

    On MariaDB only the writers of those transactions count: a new primary at 0-2-900 does not have 0-1-101.
    """
    if not isinstance(transactions, MariadbGtidSet) or not server.traits.has_gtid_positions:
        return server.executed_gtids
    origins, newest = newest_by_server(str(transactions)), newest_by_server(gtid_state_of(server))
    return _as_position({origin: last for origin, last in newest.items() if origin in origins})


def may_have_any(server: Instance, gtids: GtidSet) -> bool:
    """Return whether a server has executed or received any of these transactions; True if a set is unknown.

    On MariaDB only GTIDs of the same domain and server ID count, because a new primary reuses the sequence numbers.
    """
    common_gtids = gtids & server.gtids_in(_join_received_gtids(server))
    if not isinstance(common_gtids, MariadbGtidSet):
        return bool(common_gtids)
    origins = newest_by_server(str(gtids))
    return bool(gtids & _as_position({key: last for key, last in _find_newest(server).items() if key in origins}))


def find_received_from(server: Instance, writer: Instance) -> GtidSet:
    """Return the transactions of a server, on MariaDB only up to the last one that `writer` wrote."""
    if not writer.traits.has_gtid_positions:
        return server.executed_gtids
    return _as_position({key: last for key, last in _find_newest(server).items() if key[1] == writer.server_id})


def count_shared_logs(
    server: Instance, other: Instance, logs: Sequence[LogFile], ignored_domains: Collection[int], *, is_in_service: bool
) -> int:
    """Return how many files of a MariaDB server have only transactions that another one has from the same writer.

    Args:
        is_in_service: The server is a replica without drift. A write of its own would have been recorded, so writers
            of which `other` has no record do not count: a primary that was made from a backup knows no earlier ones.
    """
    other_state = gtid_state_of(other)
    purged, known = newest_by_server(logs[0].earlier_gtids or ""), newest_by_server(other_state)
    for index, log in enumerate(logs):
        for origin, numbers in find_missing_by_writer(log.earlier_gtids or "", server.server_id, other_state).items():
            counts = origin[0] not in ignored_domains and (origin in known or not is_in_service)
            if counts and numbers[-1] > purged.get(origin, 0):
                return index - 1
    return len(logs) - 1


def with_inherited(primary: Instance, inherited: str) -> Instance:
    """Return a primary as if it still had all that it had of its predecessor; see `Cluster.inherited`."""
    state = primary.mariadb_gtid_state
    if state is None:
        return primary.with_executed(primary.gtids_in(primary.executed_gtid_set, inherited))
    return replace(
        primary, mariadb_gtid_state=replace(state, binlog_state=f"{state.binlog_state},{inherited}".strip(","))
    )


def _as_position(newest: Mapping[tuple[int, int], int]) -> GtidSet:
    return MariadbGtidSet.parse(",".join(f"{domain}-{writer}-{last}" for (domain, writer), last in newest.items()))


def _join_received_gtids(server: Instance) -> str:
    relayed = (channel.received_gtid_set for channel in server.channels)
    return ",".join(filter(None, (server.executed_gtid_set, *relayed)))


def _find_newest(server: Instance) -> dict[tuple[int, int], int]:
    """Return the highest GTID sequence number that a MariaDB server has, by domain ID and server ID."""
    state = server.mariadb_gtid_state
    return newest_by_server(f"{_join_received_gtids(server)},{state.binlog_state if state else ''}")
