"""Decides whether one instance may replicate from another: the first refusal is returned.

Lag, downtime, errant GTIDs and data centre do not matter here; `candidates/outcome.py`, which knows the GTID sets,
checks whether the source still has the transactions that the replica lacks.

A re-point must not change any setting of the channel; differences between two readings are reported.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import replace
from dataclasses import fields
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.shared.advice.replication import NEW_SERVER_ID
from services.shared.mysql.extra_transactions import would_skip, written_past
from services.shared.registry.policy import DEFAULT_POLICY, Policy
from services.shared.topology.channel import NETWORK_ERRORS, ChannelSettings, ReplicationChannel
from services.shared.topology.gtid import GtidSet, MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, is_address
from services.shared.topology.process import has_run_for
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.sources import SLOWEST_RETRY, ancestry_of

_UNOBSERVED_SILENCE: Final = timedelta(hours=1)
"""How much older the last contact of a channel may be than it seems: on MariaDB, a node counts from its first probe."""
_TIME_TO_RECONNECT: Final = SLOWEST_RETRY + timedelta(seconds=2)
FORMAT_ORDER: Final = {"STATEMENT": 0, "MIXED": 1, "ROW": 2}
"""The order of binary log formats. A replica with a binary log cannot replicate from a source with a later format."""


def rank_binlog_format(instance: Instance) -> int:
    """Return the place of a server's binary log format in `FORMAT_ORDER`. An unknown format comes last."""
    return FORMAT_ORDER.get(instance.binlog_format.upper(), len(FORMAT_ORDER))


def with_tls_if_offered(template: ReplicationChannel, members: Iterable[Instance]) -> ReplicationChannel:
    """Return the template for a new channel, with TLS if it can follow every member: any may become its source.

    MariaDB's channel also follows a source without TLS. So the primary of a roll gets one with TLS, although its own
    certificate comes only with its restart.
    """
    known = [member for member in members if member.has_tls is not None]
    is_offered = any(member.has_tls for member in known)
    follows_all = all(member.has_tls or member.traits.falls_back_from_tls for member in known)
    if template.tls or not (is_offered and follows_all):
        return template
    # The TLS options of the template were never in use, so they may not work.
    return replace(template, tls=True, settings=template.settings and replace(template.settings, tls_profile=None))


def refuses_auto_position(source: Instance, replica: Instance) -> bool:
    """Return whether a replica needs `gtid_mode = ON` on a source that lacks it. `ON_PERMISSIVE` is not enough."""
    return source.allows_anonymous and any(channel.gtid_positioning for channel in replica.channels)


def _list_refusals(replica: Instance, source: Instance, policy: Policy, promoted: bool) -> Iterator[str]:
    if replica.key == source.key:
        yield "it is the same instance"
    if not source.has_binary_log:
        yield f"{source.key} has no binary log"
    if source.channels_in_use and not source.logs_what_it_replicates and not promoted:
        yield f"{source.key} does not log replicated changes"
    if not policy.lower_replica_version_allowed and replica.series < source.series:
        yield f"its version {replica.version} is lower than {source.version} of {source.key}"
    # MIXED is MariaDB's default, so its clusters pass through this state while they restart with ROW.
    logs_any_format = replica.traits.applies_any_format and replica.binlog_format.upper() == "MIXED"
    has_lower_format = rank_binlog_format(replica) < rank_binlog_format(source)
    if replica.logs_what_it_replicates and has_lower_format and not logs_any_format:
        yield f"its binary log format {replica.binlog_format} does not allow {source.binlog_format} of {source.key}"
    if policy.verify_replication_filters and source.has_filters and replica.has_filters is False:
        yield f"{source.key} has replication filters, and it has none"
    if replica.server_id and replica.server_id == source.server_id:
        yield f"it has the same server ID {replica.server_id} as {source.key}"
    if refuses_auto_position(source, replica):
        yield f"it uses GTID auto-positioning, but the gtid_mode of {source.key} is {source.gtid_mode}, not ON"
    # MariaDB has no server UUID; primacy derives one from the server ID and the endpoint.
    if not replica.traits.lacks_server_uuid and replica.server_uuid and replica.server_uuid == source.server_uuid:
        yield f"it has the same server UUID as {source.key}"
    # MariaDB connects without TLS then. MySQL 5.7 may offer its replicas versions of TLS that primacy does not use.
    offers_no_tls = source.has_tls is False and source.series >= (8, 0)
    uses_tls = replica.has_tls and any(channel.tls for channel in replica.channels_in_use)
    if offers_no_tls and uses_tls and not source.traits.falls_back_from_tls:
        yield f"its channel requires TLS, and {source.key} has no certificate"
    source_delay = source.configured_delay
    if replica.configured_delay < source_delay and source_delay > policy.reasonable_maintenance_lag:
        yield f"{source.key} is delayed by {source_delay.total_seconds():g} s, more than it"


def why_not_replicate_from(
    replica: Instance, source: Instance, policy: Policy = DEFAULT_POLICY, *, promoted: bool = False
) -> str:
    """Return why a replica may not replicate from a source, or "" if it may.

    Args:
        promoted: True if the source is about to be promoted, after which it logs all its changes.
    """
    return next(_list_refusals(replica, source, policy, promoted), "")


def find_id_twin(snapshot: TopologySnapshot, replica: Instance, source: InstanceKey) -> InstanceKey | None:
    """Return a server with the ID of a replica, whose transactions would reach the replica through `source`.

    A replica discards each event with its own server ID, and only an equal ID of its direct source is an error. The
    primary counts even if `source` does not replicate from it now: a former primary will, after its rejoin.
    """
    direct = snapshot.at(source)
    above = () if direct is None else (direct, *ancestry_of(direct, snapshot.at).servers)
    primaries = (member for member in snapshot.members(replica.cluster_id) if member.role is Role.PRIMARY)
    for server in (*above, *primaries):
        if server.key != replica.key and 0 != replica.server_id == server.server_id:
            return server.key
    return None


def why_would_discard(snapshot: TopologySnapshot, replica: Instance, source: InstanceKey) -> str:
    """Return why a replica would discard transactions that come through `source`, with the remedy; else ""."""
    if (twin := find_id_twin(snapshot, replica, source)) is None:
        return ""
    remedy = NEW_SERVER_ID.format(server=replica.key)
    return f"{replica.key} would discard the transactions of {twin}, which has the same server ID: {remedy}"


def would_be_refused(replica_gtids: GtidSet, source: Instance, source_gtids: GtidSet) -> bool:
    """Return whether a MySQL source is certain to refuse a replica with these transactions (error 1236).

    The source refuses in two cases:

    - The replica needs purged transactions. For example, it has 1-40, and the source has purged 1-50.
    - The source has lost transactions with its own UUID. For example, it has 1-90, and the replica has 1-100.
    """
    return isinstance(replica_gtids, MysqlGtidSet) and bool(
        replica_gtids.only_uuids([source.server_uuid]).without(source_gtids)
        or source.purged_gtids.without(replica_gtids).or_empty()
    )


def why_out_of_order(
    replica: Instance, source: Instance, snapshot: TopologySnapshot, inherited: Mapping[InstanceKey, str]
) -> str:
    """Return why a replica would skip transactions of a source, with the remedy, or "" if it would skip none.

    Args:
        inherited: See `ClusterRecord.inherited` and `would_skip`.
    """
    remedy = "it needs a rebuild"
    if passed_gtids := written_past(replica, source):
        return f"it has written past {passed_gtids} of {source.key}, and would skip it: {remedy}"
    for endpoint, promoted_state in inherited.items():
        if (former := snapshot.at(endpoint)) is not None and would_skip(replica, source, former, promoted_state):
            risk = "transactions of a former primary after newer ones, and this server would skip some"
            if source.state_before_writes is None:  # Discovery reads it at the first write, which a step may see first.
                return f"{source.key} may have logged {risk}; if a later attempt is refused too, {remedy}"
            return f"{source.key} has logged {risk}: {remedy}"
    return ""


def choose_source_endpoint(
    replica: Instance,
    source: InstanceKey,
    snapshot: TopologySnapshot,
    lookup_hangs: Callable[[InstanceKey], bool] = lambda _: False,
) -> InstanceKey:
    """Return the endpoint at which a replica should connect to a source: the host name, or the IP address.

    A name that resolves on the nodes may fail or hang on the replica. So the result is the IP address if the replica's
    channel already uses an address, or cannot resolve its name for the source. If the replica has no channel, the
    channels of the other cluster members decide. A channel that verifies the host name always gets the name.

    Args:
        lookup_hangs: Returns whether DNS lookups hang. An IO thread cannot be stopped during a lookup, so a name could
            only be replaced after the replica's resolver has given up, which takes 10 to 30 s each time.
    """
    server = snapshot.at(source)
    if server is None or server.address is None or server.key != source:
        return source
    model_servers = [replica] if replica.channels else snapshot.members(server.cluster_id)
    channels = [channel for model_server in model_servers for channel in model_server.channels if channel.names_source]
    if any(_verifies_host_name(channel, replica) for channel in channels):
        return source
    if any(channel.source == source and channel.cannot_resolve_source for channel in channels):
        return server.address
    if channels:
        uses_names = not all(is_address(channel.endpoint.host) for channel in channels)
    else:  # The only replica was promoted: the endpoints of the former primary show what that replica used.
        uses_names = not any(is_address(endpoint.host) for endpoint in (replica.key, *replica.other_endpoints))
    return source if uses_names and not lookup_hangs(source) else server.address


def has_missed_start(channel: ReplicationChannel, source: Instance) -> bool:
    """Return whether the network has kept a channel from its source since that has started.

    Each mysqld start opens a new binary log. A replica that has read from this file has reconnected since the start.
    So has one that received something long after the start: a rotation has then opened the new file.
    """
    if channel.heartbeat_age is not None and has_run_for(source, channel.heartbeat_age + _UNOBSERVED_SILENCE):
        return False
    read, written = channel.read_position, source.binlog_position
    return channel.io_errno in NETWORK_ERRORS and read is not None and written is not None and read.file != written.file


def has_lost_address(channel: ReplicationChannel, source: Instance) -> bool:
    """Return whether a source has restarted with another address than its replica tries, as a container does.

    The address may also be on a second network that works. Then the replica has reconnected within seconds.
    """
    has_had_time = source.uptime is not None and source.uptime > _TIME_TO_RECONNECT
    return source.is_foreign_address(channel.endpoint.host) and has_had_time and has_missed_start(channel, source)


def needs_address(replica: Instance, source: Instance, snapshot: TopologySnapshot) -> bool:
    """Return whether a replica that cannot connect needs the present address of its source.

    It does if it tries a lost address, or if commits wait for it and it cannot resolve the name. Otherwise a replica
    keeps its name and waits for DNS, because an address may change later.
    """
    if len(replica.channels) != 1:
        return False
    (channel,) = replica.channels
    if not channel.is_connecting or channel.runs_until:
        return False
    do_commits_wait = source.semi_sync.blocks_commits and replica.semi_sync.replica_enabled
    if not ((do_commits_wait and channel.cannot_resolve_source) or has_lost_address(channel, source)):
        return False
    has_applied_all = channel.is_applying and has_applied_relay_log(replica, source.key)
    return bool(has_applied_all and is_address(choose_source_endpoint(replica, source.key, snapshot).host))


def may_be_in_lookup(replica: Instance, source: InstanceKey) -> bool:
    """Return whether a DNS lookup is the likely reason that a replica has not stopped for several seconds.

    An IO thread looks up its source when it reconnects. A semi-synchronous one of MariaDB does so again as it stops,
    to kill its session there. A running applier with work is the likelier reason: a lock may block it.
    """
    channel = replica.channel_from(source)
    if channel is None or is_address(channel.endpoint.host) or channel.endpoint.is_loopback:
        return False
    if channel.is_receiver_stopped:
        return False
    return channel.is_applier_stopped or has_applied_relay_log(replica, source) is True


def _verifies_host_name(channel: ReplicationChannel, replica: Instance) -> bool:
    """Return whether a replica with the settings of a channel accepts only a certificate for the host that it names.

    Since MariaDB 11.4, every channel verifies by default. Without a CA, it checks the name only if the operating system
    trusts the certificate, which no server reports. That is rare, so it is assumed not to be the case.
    """
    profile = channel.settings and channel.settings.tls_profile
    if not (channel.tls and profile and profile.verify_server_certificate):
        return False
    return bool(profile.ca_file or profile.ca_path) or not dialect_of(replica).verifies_by_password


def describe_changed_settings(before: ReplicationChannel, after: ReplicationChannel) -> tuple[str, ...]:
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
    # Each entry is (name, before, after); None means that the value was not read.
    differing = [pair for pair in pairs if None not in pair and pair[1] != pair[2]]
    return tuple(f"{name}: {_format_setting(old)} -> {_format_setting(new)}" for name, old, new in differing)


def _format_setting(value: object) -> str:
    return f"{value.total_seconds():g} s" if isinstance(value, timedelta) else str(value)


def list_unread_settings(channel: ReplicationChannel) -> tuple[str, ...]:
    """Return the unknown settings that a re-point would reset because they cannot be named in the statement."""
    return ("heartbeat period",) if channel.heartbeat_period is None else ()
