"""Computes the transactions of a server: executed, received but not yet applied, and errant. Pure.

A file position of None means unknown. A GTID set may be unknown too, which is not the same as empty: see `GtidSet`.

A server deletes its relay logs if its source is changed while both threads are stopped. MariaDB also deletes them when
the IO thread restarts. So a lost replica with unapplied changes is not detached: only its IO thread is stopped, and an
operator can apply the rest.
"""

from collections.abc import Iterable
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property

from services.recovery.core.model import sequences
from services.recovery.core.model.operations import StartReplica, StopReplica, dialect_of, render_sql
from services.shared.mysql.change_source import change_channel
from services.shared.mysql.dialect import literal
from services.shared.mysql.extra_transactions import Comparison, Has, Same, Unknown, compare, written_as_replica
from services.shared.mysql.foreign_writes import foreign_writes
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.gtid import NO_GTIDS, UNKNOWN_GTIDS, GtidSet, MariadbGtidSet, MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def get_failover_source(replica: Instance, failed: InstanceKey) -> InstanceKey:
    """Return a replica's source during a failover: the failed primary, or a dead intermediate replica."""
    sources = replica.sources
    return failed if failed in sources or not sources else sources[0]


def get_received(instance: Instance, source: InstanceKey) -> GtidSet:
    """Return all transactions that a server has: the executed set, plus the set retrieved from `source`.

    The retrieved set alone is not enough, because it may be empty after a restart or a re-point.
    """
    channel = instance.channel_from(source)
    return instance.executed_gtids | (instance.gtids_in(channel.received_gtid_set) if channel else NO_GTIDS)


def has_received_all(replica: Instance, source: Instance) -> bool:
    """Return whether a replica is known to have received every transaction that its source had when it was read.

    A local write advances the position of a MariaDB replica: 0-2-101 has reached 0-1-101, but does not have it.
    """
    if (state := replica.mariadb_gtid_state) and written_as_replica(replica, source):
        replica = replace(replica, executed_gtid_set=state.replica_position)
    return get_received(replica, source.key).has_reached(source.executed_gtids)


def get_received_position(instance: Instance, source: InstanceKey) -> BinlogPosition | None:
    """Return the position in the source's binary log up to which a server has received events, or None if unknown."""
    channel = instance.channel_from(source)
    if channel is None:
        return None
    if channel.read_position is None or channel.has_stale_read_position:
        return channel.executed_position
    return channel.read_position


def has_received(instance: Instance, source: InstanceKey, position: BinlogPosition | None) -> bool:
    """Return whether an instance is known to have received the binary log of a source up to a position."""
    reached_position = get_received_position(instance, source)
    if reached_position is None or position is None or reached_position.base_name != position.base_name:
        return False
    return not position.follows(reached_position)


def has_applied_relay_log(instance: Instance, source: InstanceKey) -> bool | None:
    """Return whether a server has applied its whole relay log from a source, or None if that is unknown."""
    channel = instance.channel_from(source)
    if channel is not None and not channel.gtid_positioning:
        if channel.read_position is None or channel.executed_position is None:
            return None
        return channel.read_position == channel.executed_position
    unapplied_gtids = get_unapplied(instance, source)
    return not unapplied_gtids if unapplied_gtids.is_known else None


def may_have_backlog(instance: Instance, source: InstanceKey) -> bool:
    """Return whether the relay log from a source may have transactions that an instance has not applied.

    Unlike `has_applied_relay_log`, this also compares MariaDB's file positions, because a replay of a binary log can
    lower the GTID position. The file positions also differ after an incomplete transaction, so only an idle applier
    proves that no backlog is left.
    """
    channel = instance.channel_from(source)
    if instance.traits.has_gtid_positions and channel and channel.read_position and channel.executed_position:
        return channel.read_position.follows(channel.executed_position) or not has_applied_relay_log(instance, source)
    return not has_applied_relay_log(instance, source)


def count_unapplied(instance: Instance, source: InstanceKey) -> int:
    """Return how many received transactions an instance has not applied; without GTID, 1 stands for any number."""
    unapplied_gtids = get_unapplied(instance, source)
    if not unapplied_gtids.is_known or not get_received(instance, source):
        return int(has_applied_relay_log(instance, source) is False)
    return unapplied_gtids.count()


def find_gtids_from_other_sources(
    replica: Instance, source: InstanceKey, source_gtid_sets: Iterable[GtidSet]
) -> GtidSet:
    """Return the transactions that a multi-source replica can only have from its other sources.

    A transaction is from another source if `source` has nothing with that server UUID (MariaDB: that domain). On MySQL,
    it is also from another source if only another channel received it, and `source` is not known to have it.

    For example, the replica has `a:1-100,b:1-20`, and `source` has `a:1-90`. The result is `b:1-20`.

    Args:
        source_gtid_sets: The known transactions of `source`, and of the servers that replicate only from it.
    """
    all_gtids = get_received(replica, source)
    if len(replica.channels) < 2:
        return all_gtids & NO_GTIDS
    source_gtids = (all_gtids & NO_GTIDS).including(*source_gtid_sets)
    if isinstance(all_gtids, MariadbGtidSet):
        return all_gtids.only_domains(all_gtids.domains() - source_gtids.domains())
    via_source, via_other_channels = NO_GTIDS, NO_GTIDS
    for channel in replica.channels:
        if channel.source == source:
            via_source = via_source.including(replica.gtids_in(channel.received_gtid_set))
        else:
            via_other_channels = via_other_channels.including(replica.gtids_in(channel.received_gtid_set))
    source_uuids = {channel.source_uuid for channel in replica.channels if channel.source == source}
    with_foreign_uuids = all_gtids.without_uuids({*source_gtids.uuids(), *via_source.uuids(), *source_uuids})
    return with_foreign_uuids | (via_other_channels - via_source - source_gtids).without_uuids(source_uuids)


def estimate_lag_at_failure(instance: Instance, failed: Instance, source: InstanceKey) -> timedelta | None:
    """Return how far a server was behind when its source was last reachable, or None if that is unknown.

    The reported lag keeps growing after the source has failed, so the time since the last contact is subtracted. For
    example, a lag of 12 s that was read 10 s after the last contact means a lag of 2 s at the failure.
    """
    lag, channel = instance.lag_behind(source), instance.channel_from(source)
    read_time = instance.reading.last_seen_time
    if lag is None or channel is None or read_time is None:
        return lag
    # Both ages estimate the time since the last contact. The smaller one never understates the lag.
    ages = [channel.heartbeat_age, read_time - failed.reading.last_seen_time if failed.reading.last_seen_time else None]
    known_ages = [age for age in ages if age is not None]
    return max(lag - max(min(known_ages), timedelta()), timedelta()) if known_ages else None


@dataclass(frozen=True)
class ReplicaTransactions:
    """The transactions of one replica of a failed primary.

    For example, a replica has received p:1-100 from the primary and x:1-20 from a second source, and has written e:1
    itself. `everything` has all three sets, `errant` is e:1, `foreign` is x:1-20, and `replicated` is p:1-100. On
    MariaDB, `everything` may omit local writes; see `classify_transactions`.

    Attributes:
        everything: The executed and the received transactions; they may be unknown.
        errant: The transactions that the primary is known never to have had.
        foreign: The transactions that are known to be from the replica's other sources.
    """

    everything: GtidSet = UNKNOWN_GTIDS
    errant: GtidSet = NO_GTIDS
    foreign: GtidSet = NO_GTIDS

    @cached_property
    def replicated(self) -> GtidSet:
        """The transactions that came from the failed primary."""
        return self.everything - self.errant - self.foreign


def classify_transactions(
    replica: Instance, failed: Instance, replica_uuids: Iterable[str], sibling_gtid_sets: Iterable[GtidSet] = ()
) -> ReplicaTransactions:
    """Return the transactions of a replica, with the errant and the foreign transactions set apart.

    A transaction is errant if discovery reports it as errant, or if it has the server UUID of a replica and was never
    seen on the primary. If a MariaDB replica has written its newest transaction itself, its `gtid_slave_pos` is used.

    Args:
        sibling_gtid_sets: The transactions of the other servers that replicate only from the primary.
    """
    all_gtids = get_received(replica, failed.key)
    if not all_gtids.is_known:
        return ReplicaTransactions()
    primary_gtids, from_replicas = failed.executed_gtids, all_gtids.only_uuids(filter(None, replica_uuids))
    errant = replica.errant_gtids.or_empty().including(from_replicas - primary_gtids)
    state = replica.mariadb_gtid_state
    is_comparable = primary_gtids.is_known and replica.key not in failed.sources
    # MariaDB has one position for each domain, and a local write replaces it. If the replica has or may have such
    # writes, `everything` is therefore only the replicated part, and does not include `errant`.
    if state and state.replica_position and is_comparable and find_own_transactions(replica, failed) != Same():
        replicated_gtids = get_received(replace(replica, executed_gtid_set=state.replica_position), failed.key)
        replicated_gtids = replicated_gtids.or_empty() or all_gtids
        all_gtids, errant = replicated_gtids, all_gtids - replicated_gtids
    foreign = (
        find_gtids_from_other_sources(replica, failed.key, (primary_gtids, *sibling_gtid_sets))
        if len(replica.channels) > 1
        else NO_GTIDS
    )
    return ReplicaTransactions(all_gtids, errant, foreign)


def get_unapplied(replica: Instance, source: InstanceKey) -> GtidSet:
    """Return the transactions that a replica has received but not applied.

    Normally that is the received set without the executed set. On a MariaDB replica with local writes, the relay log is
    compared with the replicated transactions only.
    """
    executed_gtids, state, channel = replica.executed_gtids, replica.mariadb_gtid_state, replica.channel_from(source)
    if state and channel and isinstance(executed_gtids, MariadbGtidSet):
        replicated_gtids = executed_gtids.without_writer(replica)
        if executed_gtids != replicated_gtids or foreign_writes(replica):
            # Local writes advance the position of a MariaDB server, whatever its applier has done.
            retrieved_gtids = replica.gtids_in(channel.received_gtid_set).without_writer(replica)
            return retrieved_gtids.without(replicated_gtids, replica.gtids_in(state.replica_position))
    return get_received(replica, source) - executed_gtids


def describe_kept_relay_log(replica: Instance, source: InstanceKey) -> str:
    """Return a sentence about the unapplied changes in a replica's relay log, or "" if there are none."""
    if has_applied_relay_log(replica, source):
        return ""
    unapplied_gtids = get_unapplied(replica, source)
    return f"its relay log is kept: it has {unapplied_gtids.or_empty() or 'changes'} that it has not applied"


def build_salvage_statements(replica: Instance, source: InstanceKey) -> tuple[str, ...]:
    """Return the statements that recover the changes from a preserved relay log, after the applier's problem is solved.

    They must run first, because a change of source, or a restart with `relay_log_recovery`, deletes the relay log.
    """
    dialect = dialect_of(replica)
    statements = render_sql(sequences.apply_received(replica, source), dialect)
    unapplied_gtids, channel = get_unapplied(replica, source), replica.channel_from(source)
    if channel is not None and (channel.sql_delay or StartReplica(channel=channel.name).discards_relay_log(replica)):
        # A change that names the current relay log position keeps the relay log, and so does a start without GTID.
        options = [
            "MASTER_USE_GTID = no" if dialect.mariadb else f"{dialect.source_word}_AUTO_POSITION = 0",
            "RELAY_LOG_FILE = '<Relay_Log_File>', RELAY_LOG_POS = <Relay_Log_Pos>",
        ]
        options += [f"{dialect.source_word}_DELAY = 0"] if channel.sql_delay else []
        stop = StopReplica(channel=channel.name).sql(dialect) if channel.sql_delay else ()
        statements = (*stop, change_channel(dialect, channel.name, *options), *statements)
    if not isinstance(unapplied_gtids, MysqlGtidSet) or not unapplied_gtids:
        return statements
    wait = f"SELECT WAIT_FOR_EXECUTED_GTID_SET({literal(str(unapplied_gtids))})"
    export = f"mysqlbinlog --read-from-remote-server --include-gtids={literal(str(unapplied_gtids))}"
    return (*statements, wait, *((export,) if replica.logs_what_it_replicates else ()))


def with_relay_log_applied(replica: Instance, fetched_gtids: str = "") -> Instance:
    """Return the state that a replica will have once it has applied its relay logs and `fetched_gtids`."""
    received = (get_received(replica, source) for source in replica.sources)
    all_gtids = NO_GTIDS.including(replica.gtids_in(fetched_gtids), replica.executed_gtids, *received)
    channels = (replace(channel, executed_position=channel.read_position) for channel in replica.channels)
    if state := replica.mariadb_gtid_state:
        applied = filter(None, (state.replica_position, *(channel.received_gtid_set for channel in replica.channels)))
        replica = replace(replica, mariadb_gtid_state=replace(state, replica_position=",".join(applied)))
    return replace(replica, executed_gtid_set=str(all_gtids), channels=tuple(channels))


def find_own_transactions(server: Instance, primary: Instance | None) -> Comparison:
    """Return the transactions that a server has written itself, and that a primary lacked when it was last read."""
    executed_gtids = server.executed_gtids
    if not executed_gtids.is_known or server.allows_anonymous:
        return Unknown(f"the GTIDs of {server.key} do not show all its transactions")
    own_gtids = executed_gtids - executed_gtids.without_writer(server)
    if not own_gtids:
        return Same()
    if primary is None or not (extra_gtids := own_gtids - primary.executed_gtids).is_known:
        return Unknown("the primary was not read")
    if isinstance(executed_gtids, MariadbGtidSet):
        comparison = compare(server, primary)
        if isinstance(comparison, Unknown) and (newest := written_as_replica(server, primary)):
            # Only the newest local write of each domain is known. 0-2-101 becomes the range 0-2-101-101.
            ranges = (f"{gtid}-{gtid.rpartition('-')[2]}" for gtid in newest.split(","))
            return Has(MariadbGtidSet.parse(",".join(ranges)))
        return comparison
    return Has(extra_gtids) if extra_gtids else Same()
