"""Upstreams: channels from servers outside a cluster, such as imports. See `docs/how-to/standby.md`. Pure.

Every reading separates them from the other channels of its server. A primary that imports is therefore a server without
a source for all rules, and the server from which it imports is neither probed nor changed.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import astuple

from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.topology.channel import ReplicationChannel, ReplicationFilters, Upstream
from services.shared.topology.gtid import GtidSet, MariadbGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered
from services.shared.wording import quoted


def separated(server: Instance, is_upstream: Callable[[ReplicationChannel], bool]) -> Instance:
    """Return a server with each of its channels in `upstreams` or in `channels`."""
    every = sorted((*server.channels, *server.upstreams), key=lambda channel: channel.name)
    upstreams = tuple(channel for channel in every if channel.names_source and is_upstream(channel))
    if upstreams == server.upstreams:
        return server
    channels = tuple(channel for channel in every if channel not in upstreams)
    is_left_over = server.channels_left_over and bool(channels)
    return altered(server, channels=channels, upstreams=upstreams, channels_left_over=is_left_over)


def with_upstreams(reading: Instance, snapshot: TopologySnapshot) -> Instance:
    """Return a new reading, which has all channels in `channels`, with the upstreams of a topology separated."""
    known = snapshot.at(reading.key) or reading
    cluster = snapshot.clusters.get(known.cluster_id)
    listed = (*known.upstreams, *(upstream.channel for upstream in (cluster.upstreams if cluster else ())))

    def is_upstream(channel: ReplicationChannel) -> bool:
        source = snapshot.at(channel.source)
        is_member = source is not None and source.cluster_id == known.cluster_id
        return not is_member and any(is_same_channel(channel, other) for other in listed)

    return separated(altered(reading, upstreams=()), is_upstream) if listed else reading


def is_same_channel(channel: ReplicationChannel, other: ReplicationChannel) -> bool:
    """Return whether two servers have the same upstream. Replicas use the default channel too, so its source counts."""
    has_same_source = not {channel.source, channel.endpoint}.isdisjoint((other.source, other.endpoint))
    return channel.name == other.name and (bool(channel.name) or has_same_source)


def channel_of(server: Instance, upstream: Upstream) -> ReplicationChannel | None:
    """Return the channel that a server has for an upstream of its cluster."""
    return next((channel for channel in server.upstreams if channel.name == upstream.channel.name), None)


def options_of(channel: ReplicationChannel) -> ReplicationChannel:
    """Return what defines a channel on any server, without its state."""
    return ReplicationChannel(
        channel.endpoint,
        channel.name,
        sql_delay=channel.sql_delay,
        gtid_positioning=channel.gtid_positioning,
        heartbeat_period=channel.heartbeat_period,
        tls=channel.tls,
        settings=channel.settings,
    )


def changed_options(channel: ReplicationChannel, accepted: ReplicationChannel) -> list[str]:
    """Return which of the options that decide what is imported differ from the accepted ones, such as `filters`."""
    pairs: dict[str, tuple[object, object]] = {
        "delay": (channel.sql_delay, accepted.sql_delay),
        "TLS": (channel.tls, accepted.tls),
    }
    present, recorded = channel.settings, accepted.settings
    if present is not None and recorded is not None:
        pairs["account"] = present.user or recorded.user, recorded.user
        if present.filters is not None and recorded.filters is not None:  # Servers list them in any order.
            pairs["filters"] = list(map(set, astuple(present.filters))), list(map(set, astuple(recorded.filters)))
    return [name for name, (value, expected) in pairs.items() if value != expected]


def described(channel: ReplicationChannel) -> str:
    """Return a channel as the subject of a sentence."""
    name = f"channel {channel.name!r}" if channel.name else "default channel"
    return f"the {name} from {channel.endpoint}"


def channel_option(name: str) -> str:
    """Return what follows the argument of a command to select a channel."""
    return f" --channel {quoted(name)}" if name else ""


def why_immovable(channel: ReplicationChannel, server: Instance, members: Sequence[Instance]) -> str:
    """Return why an upstream of a server could not continue on another member, with the remedy; empty if it could."""
    by_position, settings = server.traits.has_gtid_positions, channel.settings
    if not channel.gtid_positioning:
        option = "MASTER_USE_GTID = slave_pos" if by_position else "SOURCE_AUTO_POSITION = 1"
        return f"it replicates without GTIDs, and only this server knows its position: set {option}"
    if settings is not None and settings.source_auto_failover:
        return "it changes its source by itself: set SOURCE_CONNECTION_AUTO_FAILOVER = 0"
    if settings is not None and settings.filters is not None and (rules := settings.filters.ambiguous_rules):
        return (
            f"the server shows its filters without quotes, so {rules[0]!r} could not be restored: in place of a name"
            " with a comma, use a wildcard rule with `_` for it"
        )
    for member in members:
        if member.replicating and (start := _lacking_start(channel, server, member)):
            variable = "gtid_slave_pos" if by_position else "gtid_purged"
            return (
                f"{member.key} lacks {start}, where the import began, and would import that again as the primary:"
                f" if it has the data of the first copy, add that position to its {variable}"
            )
    if not by_position:
        return ""
    if not channel.name and settings is not None and settings.filters not in (None, ReplicationFilters()):
        return "its filters would also apply to replication within the cluster: create it again with a name"
    logged = newest_by_server(server.mariadb_gtid_state.binlog_state if server.mariadb_gtid_state else "")
    domains = {domain for domain, writer in logged if writer == channel.source_server_id}
    for member in members:
        if member.settings is not None and member.settings.gtid_domain_id in domains:
            return (
                f"it imports GTID domain {member.settings.gtid_domain_id}, in which {member.key} writes too, so one"
                " position cannot describe both: give all members another gtid_domain_id"
            )
    return ""


def _lacking_start(channel: ReplicationChannel, server: Instance, member: Instance) -> str:
    """Return the position that an operator has given an importing server, if a member has none of it.

    No binary log contains that position, so it does not replicate.
    """
    state, other = server.mariadb_gtid_state, member.mariadb_gtid_state
    if state is not None and other is not None:
        known = {domain for domain, _ in newest_by_server(f"{state.binlog_state},{other.replica_position}")}
        return ",".join(
            f"{domain}-{writer}-{last}"
            for (domain, writer), last in newest_by_server(state.replica_position).items()
            if domain not in known and writer == channel.source_server_id
        )
    start = server.purged_gtids.only_uuids([channel.source_uuid])
    return "" if start & member.gtids_in(member.executed_gtid_set) else str(start)


def written_by(members: Collection[Instance], transactions: GtidSet) -> GtidSet:
    """Return the transactions that members wrote themselves, without imported ones; on MariaDB, their domains."""
    if isinstance(transactions, MariadbGtidSet):
        return transactions - transactions.without_writers((), (member.server_id for member in members))
    return transactions.only_uuids(member.server_uuid for member in members)
