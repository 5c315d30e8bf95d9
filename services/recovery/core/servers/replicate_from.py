"""Decides whether one instance may replicate from another: the first refusal is returned.

Lag, downtime, errant GTIDs and data centre do not matter here; `candidates/outcome.py`, which knows the GTID sets,
checks whether the source still has the transactions that the replica lacks.

A re-point must not change any setting of the channel; differences between two readings are reported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields
from datetime import timedelta
from typing import Final

from services.recovery.core.servers.positions import purged, without
from services.shared.mysql.extra_transactions import would_skip, written_past
from services.shared.mysql.gtid import GtidSet, MysqlGtidSet
from services.shared.registry.policy import DEFAULT_POLICY, Policy
from services.shared.topology.channel import ChannelSettings, ReplicationChannel, ReplicationFilters
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, is_address
from services.shared.topology.server import Flavor
from services.shared.topology.snapshot import TopologySnapshot

FORMAT_ORDER: Final = {"STATEMENT": 0, "MIXED": 1, "ROW": 2}
"""Binary log formats, smaller first: a replica with a binary log may not read a larger format than its own."""
_NO_FILTERS: Final = ReplicationFilters()
UNKNOWN_HOST: Final = 2005
"""The error of an IO thread that cannot resolve the name of its source."""


def binlog_format_rank(instance: Instance) -> int:
    """Return the format's place in `FORMAT_ORDER`; an unread format counts as the largest."""
    return FORMAT_ORDER.get(instance.binlog_format.upper(), len(FORMAT_ORDER))


def rejects_row_events(replica: Instance) -> bool:
    """Return whether the applier of a replica stops at a row event, with error 1666. MariaDB applies it in any case."""
    logs = replica.log_bin and replica.log_replica_updates
    return bool(logs) and replica.flavor is not Flavor.MARIADB and replica.binlog_format.upper() == "STATEMENT"


def filters_of(instance: Instance) -> list[ReplicationFilters | None]:
    """Return the filters of each channel; None = not read."""
    return [channel.settings.filters if channel.settings is not None else None for channel in instance.channels]


def has_filters(instance: Instance) -> bool | None:
    """Return whether an instance has replication filters; None = not read."""
    filters = filters_of(instance)
    if any(channel_filters is not None and channel_filters != _NO_FILTERS for channel_filters in filters):
        return True
    return None if None in filters else False


def configured_delay(instance: Instance) -> timedelta:
    """Return the largest configured delay of an instance's channels; zero without channels."""
    return max((channel.sql_delay for channel in instance.channels), default=timedelta())


def _refusals(replica: Instance, source: Instance, policy: Policy, promoted: bool) -> Iterator[str]:
    if replica.key == source.key:
        yield "it is the same instance"
    if not source.log_bin:
        yield f"{source.key} has no binary log"
    if source.channels_in_use and not source.log_replica_updates and not promoted:
        yield f"{source.key} does not log replicated changes"
    if not policy.lower_replica_version_allowed and replica.version_numbers < source.version_numbers:
        yield f"its version {replica.version} is lower than {source.version} of {source.key}"
    logs = replica.log_bin and replica.log_replica_updates
    # MIXED is MariaDB's default, so its clusters pass through this state while they restart with ROW.
    logs_any_format = replica.flavor is Flavor.MARIADB and replica.binlog_format.upper() == "MIXED"
    if logs and not logs_any_format and binlog_format_rank(replica) < binlog_format_rank(source):
        yield f"its binary log format {replica.binlog_format} does not allow {source.binlog_format} of {source.key}"
    if policy.verify_replication_filters and has_filters(source) and has_filters(replica) is False:
        yield f"{source.key} has replication filters, and it has none"
    if replica.server_id and replica.server_id == source.server_id:
        yield f"it has the same server ID {replica.server_id} as {source.key}"
    # MariaDB has no server UUID; primacy derives one from the server ID and the endpoint.
    if replica.flavor is not Flavor.MARIADB and replica.server_uuid and replica.server_uuid == source.server_uuid:
        yield f"it has the same server UUID as {source.key}"
    delay = configured_delay(source)
    if configured_delay(replica) < delay and delay > policy.reasonable_maintenance_lag:
        yield f"{source.key} is delayed by {delay.total_seconds():g} s, more than it"


def why_not_replicate_from(
    replica: Instance, source: Instance, policy: Policy = DEFAULT_POLICY, *, promoted: bool = False
) -> str:
    """Return why a replica may not replicate from a source; empty if it may.

    Args:
        promoted: The source is about to be promoted: after that it logs all its changes.
    """
    return next(_refusals(replica, source, policy, promoted), "")


def would_be_refused(has: GtidSet, source: Instance, of_source: GtidSet) -> bool:
    """Return whether a MySQL source is certain to refuse a replica with these transactions (error 1236).

    It does so if the replica needs what it has purged, or has transactions with its UUID that it has lost.
    """
    if not isinstance(has, MysqlGtidSet):
        return False
    gone = purged(source)
    return bool(without(has.only_uuids([source.server_uuid]), of_source) or (gone and without(gone, has)))


def why_out_of_order(
    replica: Instance, source: Instance, snapshot: TopologySnapshot, inherited: Mapping[InstanceKey, str]
) -> str:
    """Return why a server would skip transactions of a source, with the remedy; empty if it would not.

    Args:
        inherited: See `ClusterRecord.inherited` and `would_skip`.
    """
    rebuild = "it needs a rebuild"
    if passed := written_past(replica, source):
        return f"it has written past {passed} of {source.key}, and would skip it: {rebuild}"
    for endpoint, promoted_state in inherited.items():
        if (former := snapshot.at(endpoint)) is not None and would_skip(replica, source, former, promoted_state):
            risk = "transactions of a former primary after newer ones, and this server would skip some"
            if source.state_before_writes is None:  # Discovery reads it at the first write, which a step may see first.
                return f"{source.key} may have logged {risk}; if a later attempt is refused too, {rebuild}"
            return f"{source.key} has logged {risk}: {rebuild}"
    return ""


def endpoint_for(
    replica: Instance,
    source: InstanceKey,
    snapshot: TopologySnapshot,
    lookup_hangs: Callable[[InstanceKey], bool] = lambda _: False,
) -> InstanceKey:
    """Return the endpoint at which a replica is to connect to a server.

    A name that resolves on the nodes may fail or hang on the replica. The result is therefore the address if its
    channel uses an address, or has failed to resolve this name. For a server without a channel, those of its cluster
    count. A channel that verifies the host name always gets the name.

    Args:
        lookup_hangs: Returns whether the name server is silent. An IO thread cannot be stopped in a lookup, so a name
            could only be replaced after the replica's resolver has given up, which takes 10 to 30 s each time.
    """
    server = snapshot.at(source)
    if server is None or server.address is None or server.key != source:
        return source
    examples = [replica] if replica.channels else snapshot.members(server.cluster_id)
    channels = [channel for example in examples for channel in example.channels if channel.names_source]
    if any(map(_checks_host_name, channels)):
        return source
    if any(channel.endpoint == source and channel.io_errno == UNKNOWN_HOST for channel in channels):
        return server.address
    if channels:
        uses_names = not all(is_address(channel.endpoint.host) for channel in channels)
    else:  # The only replica was promoted: the endpoints of the former primary show what that one used.
        uses_names = not any(is_address(endpoint.host) for endpoint in (replica.key, *replica.other_endpoints))
    return source if uses_names and not lookup_hangs(source) else server.address


def _checks_host_name(channel: ReplicationChannel) -> bool:
    """Return whether a channel accepts only a certificate for the host that it names."""
    profile = channel.settings and channel.settings.tls_profile
    return channel.tls and bool(profile and profile.verify_server_certificate)


def changed_settings(before: ReplicationChannel, after: ReplicationChannel) -> tuple[str, ...]:
    """Return every changed setting as `name: before -> after`, except the source and the position.

    A setting that is missing in one of the readings is not compared.
    """
    pairs: list[tuple[str, object, object]] = [
        ("tls", before.tls, after.tls),
        ("delay", before.sql_delay, after.sql_delay),
        ("heartbeat period", before.heartbeat_period, after.heartbeat_period),
        ("GTID positioning", before.using_gtid.lower(), after.using_gtid.lower()),
    ]
    if before.settings is not None and after.settings is not None:
        old, new = before.settings, after.settings
        names = [field.name for field in fields(ChannelSettings)]
        pairs += [(name.replace("_", " "), getattr(old, name), getattr(new, name)) for name in names]
    differing = [pair for pair in pairs if None not in pair and pair[1] != pair[2]]
    return tuple(f"{name}: {_shown(old)} -> {_shown(new)}" for name, old, new in differing)


def _shown(value: object) -> str:
    return f"{value.total_seconds():g} s" if isinstance(value, timedelta) else str(value)


def unread_settings(channel: ReplicationChannel) -> tuple[str, ...]:
    """Return the unknown settings that a re-point would reset because they cannot be named in the statement."""
    return ("heartbeat period",) if channel.heartbeat_period is None else ()
