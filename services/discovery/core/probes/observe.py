"""Parses the result rows of a MySQL or MariaDB probe into an `Instance`. Pure.

`statements.py` chooses the SQL of a probe. Only `SELECT_WSREP` is defined here, beside its parser.

Galera clusters (MariaDB, Percona XtraDB Cluster) are represented as replication groups. All members accept writes, so
each is a primary of the group. The cluster is identified by its state UUID, because members report the addresses of
others only if these are configured, and otherwise `AUTO`.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any, Final

from services.discovery.core.probes.replica_reports import Row, Rows, parse_log_readers, parse_replica_reports
from services.shared.mysql.binlog import MARIADB_GTID, first_listed_gtid, listed_earlier_gtids
from services.shared.mysql.dialect import SYSTEM_DATABASE_NAMES
from services.shared.mysql.process import process_of, uptime_of
from services.shared.mysql.read_only import parse_switch, read_only_of, tx_read_only_of
from services.shared.mysql.replication_status import (
    ContactTimes,
    channels_from_rows,
    reported_span,
    with_failed_workers,
    with_heartbeats,
    with_mysql_settings,
    with_status_settings,
)
from services.shared.mysql.storage_features import list_storage_features
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import DEFAULT_PORT, InstanceKey
from services.shared.topology.server import (
    Flavor,
    GroupMember,
    GroupMemberRole,
    GroupMemberState,
    GroupState,
    IdleEvent,
    MariadbGtidState,
    SemiSync,
    ServerSettings,
)
from services.shared.topology.value import Value, altered

_STATES: Final = {state.value: state for state in GroupMemberState}
_DAY: Final = timedelta(days=1)
_ROLES: Final = {role.value: role for role in GroupMemberRole}


def parse_number(text: str | None) -> int | None:
    """Return the value of an integer variable, or None for anything else."""
    return int(text) if text is not None and text.isdecimal() else None


def parse_variables(rows: Rows) -> dict[str, str]:
    """Return the rows of `SHOW VARIABLES` or `SHOW STATUS` as a dict with lower-case names.

    Semi-sync names are unified across versions: `rpl_semi_sync_master_enabled` becomes `source_enabled`.
    """
    variables: dict[str, str] = {}
    for row in rows:
        name = str(row["Variable_name"]).lower()
        if name.startswith("rpl_semi_sync_"):
            name = name.removeprefix("rpl_semi_sync_").replace("master", "source").replace("slave", "replica")
        variables[name] = str(row["Value"])
    return variables


def with_semi_sync_variables(semi_sync: SemiSync, variables: Mapping[str, str], flavor: Flavor | None) -> SemiSync:
    """Return the semi-synchronous state, updated from variables."""
    timeout_ms = parse_number(variables.get("source_timeout"))
    wait_count = parse_number(variables.get("source_wait_for_replica_count"))
    if flavor is Flavor.MARIADB and "source_enabled" in variables:
        wait_count = 1  # MariaDB has no such variable: it always waits for one acknowledgement.
    return altered(
        semi_sync,
        source_enabled=parse_switch(variables.get("source_enabled")),
        wait_for_replica_count=wait_count,
        timeout=None if timeout_ms is None else reported_span(timeout_ms / 1000),
        replica_enabled=parse_switch(variables.get("replica_enabled")),
        wait_point=variables.get("source_wait_point", ""),
        waits_without_replicas=parse_switch(variables.get("source_wait_no_replica")),
    )


def with_semi_sync_status(semi_sync: SemiSync, counters: Mapping[str, str] | None, now: datetime) -> SemiSync:
    """Return the semi-synchronous state, updated from status variables.

    Args:
        counters: The status variables, or None if this probe did not read them. The status then becomes unknown, so
            that it is never outdated.
    """
    has_plugin = semi_sync.source_enabled is not None or semi_sync.replica_enabled is not None
    if not has_plugin:
        return semi_sync  # Without the plugin there is no status.
    status = counters or {}
    return altered(
        semi_sync,
        source_status=parse_switch(status.get("source_status")),
        clients=parse_number(status.get("source_clients")),
        replica_status=parse_switch(status.get("replica_status")),
        unacknowledged_count=parse_number(status.get("source_no_tx")),
        read_time=now if counters is not None else None,
    )


def parse_server_settings(variables: Mapping[str, str], events: Rows = ()) -> ServerSettings:
    """Return the settings of a server.

    Args:
        variables: The server's variables by name.
        events: The rows of `SELECT_IDLE_EVENTS`.
    """

    def get_first(*names: str) -> str | None:
        return next((variables[name] for name in names if name in variables), None)

    return ServerSettings(
        binlog_row_image=variables.get("binlog_row_image", ""),
        sync_binlog=parse_number(get_first("sync_binlog")),
        flush_log_at_commit=parse_number(get_first("innodb_flush_log_at_trx_commit")),
        binlog_expire=_parse_duration(
            get_first("binlog_expire_logs_seconds"), _parse_duration(get_first("expire_logs_days"), None, _DAY)
        ),
        max_binlog_size=parse_number(get_first("max_binlog_size")),
        binlog_encryption=parse_switch(get_first("binlog_encryption", "encrypt_binlog")),
        binlog_transaction_compression=parse_switch(get_first("binlog_transaction_compression", "log_bin_compress")),
        report_host=variables.get("report_host", ""),
        report_port=parse_number(get_first("report_port")),
        port=parse_number(get_first("port")),
        replica_net_timeout=_parse_duration(get_first("replica_net_timeout", "slave_net_timeout"), None),
        parallel_workers=parse_number(
            get_first("replica_parallel_workers", "slave_parallel_workers", "slave_parallel_threads")
        ),
        preserve_commit_order=parse_switch(get_first("replica_preserve_commit_order", "slave_preserve_commit_order")),
        max_connections=parse_number(get_first("max_connections")),
        offline_mode=parse_switch(get_first("offline_mode")),
        storage_features=list_storage_features(variables),
        gtid_domain_id=parse_number(get_first("gtid_domain_id")),
        enforce_gtid_consistency=variables.get("enforce_gtid_consistency", ""),
        idle_events=tuple(
            IdleEvent(str(row["db"]), str(row["name"]), str(row["definer"]), str(row["status"]) != "DISABLED")
            for row in events
        ),
    )  # fmt: skip


def _parse_duration(
    text: str | None, default: timedelta | None, unit: timedelta = timedelta(seconds=1)
) -> timedelta | None:
    value = parse_number(text)
    return default if value is None else reported_span(value * unit.total_seconds())


def parse_group_state(
    previous: GroupState | None, server_uuid: str, member_rows: Rows, variables: Mapping[str, str] | None
) -> GroupState | None:
    """Return the replication group of a server, or None if the server is in no group.

    Args:
        previous: The group from the previous reading.
        member_rows: The rows of `SELECT_GROUP_MEMBERS`. Older versions return fewer columns.
        variables: The server's variables by name, or None if this probe did not read them.
    """
    group_name = previous.name if previous is not None else ""
    single_primary = previous.single_primary if previous is not None else None
    if variables is not None:
        group_name = variables.get("group_replication_group_name", "")
        single_primary = parse_switch(variables.get("group_replication_single_primary_mode"))
    all_members = tuple(
        sorted((_parse_group_member(row) for row in member_rows if row["MEMBER_ID"]), key=lambda member: member.key)
    )
    own_member = next((member for member in all_members if member.server_uuid == server_uuid), None)
    if not group_name or own_member is None:
        return None
    view_id = next((str(row["VIEW_ID"]) for row in member_rows if row.get("VIEW_ID")), "")
    return GroupState(group_name, single_primary, own_member.state, own_member.role, view_id, all_members)


def _parse_group_member(row: Row) -> GroupMember:
    return GroupMember(
        InstanceKey.reported(str(row["MEMBER_HOST"]), int(row["MEMBER_PORT"] or 0) or DEFAULT_PORT),
        str(row["MEMBER_ID"]).lower(),
        _STATES.get(str(row["MEMBER_STATE"]).lower(), GroupMemberState.UNKNOWN),
        _parse_member_role(row),
        str(row.get("MEMBER_VERSION") or ""),
    )


def _parse_member_role(row: Row) -> GroupMemberRole:
    """Return a Group Replication member's role; MySQL 5.7 shows only the primary's UUID, or none if multi-primary."""
    if "MEMBER_ROLE" in row or row.get("PRIMARY_ID") is None:
        return _ROLES.get(str(row.get("MEMBER_ROLE", "")).lower(), GroupMemberRole.UNKNOWN)
    is_primary = row["PRIMARY_ID"] in ("", row["MEMBER_ID"])
    return GroupMemberRole.PRIMARY if is_primary else GroupMemberRole.SECONDARY


_WSREP_VARIABLES: Final = (
    "wsrep_cluster_state_uuid",
    "wsrep_cluster_status",
    "wsrep_cluster_conf_id",
    "wsrep_local_state_comment",
    "wsrep_local_index",
    "wsrep_incoming_addresses",
    "wsrep_ready",
)
SELECT_WSREP: Final = f"SHOW GLOBAL STATUS WHERE Variable_name IN ({', '.join(map(repr, _WSREP_VARIABLES))})"
_NO_UUID: Final = "00000000-0000-0000-0000-000000000000"
_WSREP_ONLINE_STATES: Final = ("synced", "donor")
"""The prefixes of `wsrep_local_state_comment` with which a Galera member counts as online; a donor may lag."""


def parse_wsrep_state(status: Mapping[str, str]) -> GroupState | None:
    """Return the Galera cluster of a server as a replication group, or None.

    A member that has lost its cluster is in state ERROR but remains a member, because its data belongs to the cluster.

    Args:
        status: The server's status variables by name.
    """
    name = status.get("wsrep_cluster_state_uuid", "").lower()
    if name in ("", _NO_UUID):
        return None
    return GroupState(
        name,
        single_primary=False,
        state=_parse_wsrep_member_state(status),
        role=GroupMemberRole.PRIMARY,
        view_id=status.get("wsrep_cluster_conf_id", ""),
        members=tuple(sorted(_parse_other_wsrep_members(status), key=lambda member: member.key)),
    )


def _parse_wsrep_member_state(status: Mapping[str, str]) -> GroupMemberState:
    comment = status.get("wsrep_local_state_comment", "").lower()
    if status.get("wsrep_cluster_status", "").lower() == "primary" and status.get("wsrep_ready", "").lower() == "on":
        return GroupMemberState.ONLINE if comment.startswith(_WSREP_ONLINE_STATES) else GroupMemberState.RECOVERING
    return GroupMemberState.RECOVERING if comment.startswith("join") else GroupMemberState.ERROR


def _parse_other_wsrep_members(status: Mapping[str, str]) -> Iterator[GroupMember]:
    """Yield the other members of a Galera cluster from `wsrep_incoming_addresses`, which has no server UUIDs."""
    for index, address in enumerate(status.get("wsrep_incoming_addresses", "").split(",")):
        host, _, port = address.strip().rpartition(":")
        if str(index) == status.get("wsrep_local_index") or not host or not port.isdecimal():
            continue
        key = InstanceKey.reported(host, int(port) or DEFAULT_PORT)
        yield GroupMember(key, state=GroupMemberState.ONLINE, role=GroupMemberRole.PRIMARY)


_UUID_LENGTH: Final = 36
_MAX_TRACE_LENGTH: Final = 32
_MAX_TEXT_LENGTH: Final = 255


class ProbeRows(Value, frozen=True):
    """The result rows of one probe. A field is None if its statement was not run, was denied, or shows no change.

    Attributes:
        dynamic: Row of `select_dynamic`.
        replication: Rows of the replication status.
        heartbeats: Rows of `select_heartbeats`.
        static: Row of `select_static`.
        process: Rows of `select_process`.
        replicas: Rows of the replicas statement.
        dump_threads: Rows of the dump threads, in a full probe or if a replica reports no host.
        dump_uuids: Rows of `SELECT_DUMP_UUIDS`, if the replicas have changed.
        binary_log: Rows of the binary log status.
        oldest_events: Rows of `SELECT_OLDEST_EVENTS`.
        semi_sync: Rows of `SELECT_SEMI_SYNC_VARIABLES`.
        status: Rows of `SELECT_STATUS`.
        settings: Rows of `SELECT_SETTINGS`.
        events: Rows of `SELECT_IDLE_EVENTS`.
        connections: Rows of `SELECT_CONNECTIONS`.
        appliers: Rows of `SELECT_APPLIERS`.
        filters: Rows of `select_filters`.
        failed_workers: Rows of `SELECT_FAILED_WORKERS`.
        group_members: Rows of `SELECT_GROUP_MEMBERS`.
        wsrep: Rows of `SELECT_WSREP`.
        thread_starts: MariaDB: the counters of started replication threads; only a change of them matters.
        skip_trace: At most one row, with the trace of a skipped transaction.
    """

    dynamic: Row
    replication: Rows | None = None
    heartbeats: Rows | None = None
    static: Row | None = None
    process: Rows | None = None
    replicas: Rows | None = None
    dump_threads: Rows | None = None
    dump_uuids: Rows | None = None
    binary_log: Rows | None = None
    oldest_events: Rows | None = None
    semi_sync: Rows | None = None
    status: Rows | None = None
    settings: Rows | None = None
    events: Rows | None = None
    connections: Rows | None = None
    appliers: Rows | None = None
    filters: Rows | None = None
    failed_workers: Rows | None = None
    group_members: Rows | None = None
    wsrep: Rows | None = None
    thread_starts: Rows | None = None
    skip_trace: Rows | None = None


def parse_probe(
    previous: Instance, flavor: Flavor, rows: ProbeRows, now: datetime, contact_times: ContactTimes | None = None
) -> Instance:
    """Parse the result rows of one probe, and return the server's new state.

    Args:
        previous: The previous reading of the server. Values that this probe did not read are copied from it.
        now: The end of the probe, on this node's steady clock.
        contact_times: Tracks when the replica last received anything from each source. It is None if the server reports
            these times itself.
    """
    read_only, super_read_only = read_only_of(rows.dynamic)
    fields: dict[str, Any] = {
        "flavor": flavor,
        "read_only": read_only,
        "super_read_only": super_read_only,
        "tx_read_only": tx_read_only_of(rows.dynamic),
        "gtid_mode": _truncate_text(rows.dynamic.get("gtid_mode") or ""),
        "executed_gtid_set": _normalize_gtid_text(rows.dynamic["executed"]),
        "binlog_gtid_position": _normalize_gtid_text(rows.dynamic.get("binlog_pos")),
        "gtid_read_time": now,
        "channels": _parse_channels(previous, rows, now, contact_times, flavor),
    }
    if flavor is Flavor.MARIADB:
        replica_position, binlog_state = (
            _normalize_gtid_text(rows.dynamic.get("replica_pos")),
            _normalize_gtid_text(rows.dynamic.get("binlog_state")),
        )
        fields["mariadb_gtid_state"] = MariadbGtidState(replica_position, binlog_state)
    if rows.static is not None:
        fields |= _parse_static_fields(previous.key, rows.static)
    # Only a full probe of MariaDB reads `oldest_events`, so `fields` has the static values and the GTID state. Without
    # `log_replica_updates`, the binary log omits replicated transactions, and does not show what was purged.
    if rows.oldest_events is not None and fields.get("log_replica_updates"):
        purged = _infer_mariadb_purged(rows.oldest_events, fields["mariadb_gtid_state"])
        has_transaction = any(event["Event_type"] == "Gtid" for event in rows.oldest_events)
        fields |= {"purged_gtid_set": purged, "has_complete_log": has_transaction and not purged}
    if rows.process is not None:
        fields["process"] = process_of(rows.process)
    if rows.skip_trace is not None:
        fields["skip_trace"] = _parse_skip_trace(rows.skip_trace, flavor, fields.get("process", previous.process))
    if rows.binary_log is not None:
        fields |= {"binlog_position": _parse_binlog_position(rows.binary_log), "binlog_position_time": now}
        fields["log_filters"] = _parse_log_filters(rows.binary_log)
        fields["has_closed_log"] = bool(fields.get("log_bin", previous.log_bin)) and not rows.binary_log
    if rows.dump_threads is not None:
        fields["log_readers"] = parse_log_readers(rows.dump_threads)
    if rows.replicas is not None:
        reports = parse_replica_reports(previous.key, rows.replicas, rows.dump_threads or (), rows.dump_uuids or ())
        fields |= {"replica_reports": reports, "reported_replicas": tuple(sorted({report.key for report in reports}))}
    instance = altered(
        previous, **fields, **_parse_server_fields(previous, flavor, rows, now, fields.get("server_uuid", ""))
    )
    return with_group_membership(previous, instance)


def _parse_skip_trace(rows: Rows, flavor: Flavor, process: int) -> str:
    """Return a marker that changes whenever a replica may have skipped a transaction, or "" if there is no such sign.

    On MySQL, it is the time of the last applier conflict. On MariaDB, it is the count of replication starts, prefixed
    with the process because a restart resets the count.
    """
    trace = re.sub(r"[^0-9:. -]", "", str(rows[0]["trace"] or "")[:_MAX_TRACE_LENGTH]) if rows else ""
    return f"{process}/{trace}" if trace and flavor is Flavor.MARIADB else trace


def with_group_membership(previous: Instance, instance: Instance) -> Instance:
    """Return the new reading; a server that no longer reports its replication group stays an offline member of it.

    After a restart, MySQL shows no member until group replication is started, and MariaDB may run without Galera. The
    data still belongs to the group, until the server replicates from a source or is forgotten.
    """
    if (
        previous.group is None
        or instance.group is not None
        or instance.sources
        or instance.server_uuid != previous.server_uuid
    ):
        return instance
    offline = GroupMemberState.OFFLINE
    members = () if previous.group.is_wsrep else (GroupMember(instance.key, instance.server_uuid, offline),)
    return altered(
        instance, group=GroupState(previous.group.name, previous.group.single_primary, offline, members=members)
    )


def _parse_uptime(
    previous: Instance, rows: ProbeRows, status: Mapping[str, str] | None, now: datetime
) -> timedelta | None:
    """Return how long the process has run at least. Only without `Instance.process` can that be a second too long."""
    # A restart closes the connection, and each new connection reads the process. So the uptime can be extrapolated.
    process = previous.process if rows.process is None else process_of(rows.process)
    extrapolated = previous.uptime
    if extrapolated is not None and previous.gtid_read_time is not None:
        extrapolated += max(now - previous.gtid_read_time, timedelta())
    if rows.process and process:
        reported = reported_span(uptime_of(rows.process))
        return reported if extrapolated is None or process != previous.process else max(reported, extrapolated)
    seconds = None if process or status is None else parse_number(status.get("uptime"))
    return extrapolated if seconds is None else reported_span(seconds)


def _parse_server_fields(
    previous: Instance, flavor: Flavor, rows: ProbeRows, now: datetime, server_uuid: str
) -> dict[str, Any]:  # fmt: skip
    """Return the `Instance` fields for semi-sync, uptime, settings and the replication group, by name.

    `server_uuid` is "" unless this probe has read it. The UUID of `previous` then applies.
    """
    fields: dict[str, Any] = {}
    semi_sync = previous.semi_sync
    if rows.semi_sync is not None:
        semi_sync = with_semi_sync_variables(semi_sync, parse_variables(rows.semi_sync), flavor)
    status = None if rows.status is None else parse_variables(rows.status)
    fields["semi_sync"] = with_semi_sync_status(semi_sync, status, now)
    if status is not None:
        fields["connection_count"] = parse_number(status.get("threads_connected"))
    fields["uptime"] = _parse_uptime(previous, rows, status, now)
    variables = None if rows.settings is None else parse_variables(rows.settings)
    if variables is not None:
        fields["settings"] = parse_server_settings(variables, rows.events or ())
    if rows.group_members is not None:
        uuid = server_uuid or previous.server_uuid
        fields["group"] = parse_group_state(previous.group, uuid, rows.group_members, variables)
    galera = None if rows.wsrep is None else parse_wsrep_state(parse_variables(rows.wsrep))
    was_in_galera = rows.wsrep is not None and previous.group is not None and previous.group.is_wsrep
    if galera is not None or was_in_galera:  # Otherwise the group is unchanged, also if its members could not be read.
        fields["group"] = galera or fields.get("group")
    return fields


def _with_channel_settings(
    channels: tuple[ReplicationChannel, ...], rows: ProbeRows, flavor: Flavor
) -> tuple[ReplicationChannel, ...]:
    if flavor is Flavor.MARIADB:
        return with_status_settings(channels, rows.replication or ())
    return with_mysql_settings(channels, rows.connections or (), rows.appliers or (), rows.filters or ())


def _parse_channels(
    previous: Instance, rows: ProbeRows, now: datetime, contact_times: ContactTimes | None, flavor: Flavor
) -> tuple[ReplicationChannel, ...]:
    """Return a server's replication channels. If `rows` has no replication status, those of `previous` are updated."""
    channels = previous.channels
    if rows.replication is not None:
        channels = channels_from_rows(rows.replication)
        if rows.static is not None:  # A full probe reads the settings again.
            channels = _with_channel_settings(channels, rows, flavor)
        else:
            channels = _carry_over_channels(channels, previous.channels)
    if rows.failed_workers is not None:
        channels = with_failed_workers(channels, rows.failed_workers)
    if rows.heartbeats is not None:
        channels = with_heartbeats(channels, rows.heartbeats, now)
    if contact_times is not None:
        channels = contact_times.note(channels, now)
    return channels


def _carry_over_channels(
    channels: tuple[ReplicationChannel, ...], old_channels: tuple[ReplicationChannel, ...]
) -> tuple[ReplicationChannel, ...]:
    """Return `channels`, with the values that only a full probe reads copied from `old_channels`."""
    old_by_name = {channel.name: channel for channel in old_channels}
    return tuple(
        _carry_over_channel(channel, old_by_name[channel.name]) if channel.name in old_by_name else channel
        for channel in channels
    )


def _carry_over_channel(channel: ReplicationChannel, old: ReplicationChannel) -> ReplicationChannel:
    if channel.source != old.source:  # A re-point resets the heartbeat and the errors, but keeps the filters.
        return altered(channel, settings=old.settings)
    heartbeat_period = channel.heartbeat_period or old.heartbeat_period
    return altered(channel, settings=old.settings, failed_workers=old.failed_workers, heartbeat_period=heartbeat_period)


def parse_server_uuid(key: InstanceKey, row: Row) -> str:
    """Return the identity of a server from the row of `select_static`.

    Raises:
        ValueError: The reported UUID is too long, so some stores could not save it.
    """
    if "server_uuid" not in row:
        return mariadb_server_uuid(key, int(row["server_id"]))
    uuid = str(row["server_uuid"]).lower()
    if len(uuid) > _UUID_LENGTH:
        raise ValueError(f"{uuid[:80]!r} is not a server UUID")
    return uuid


def _truncate_text(value: object) -> str:
    """Truncate a text that a server reports, because the history stores every change of it."""
    return str(value)[:_MAX_TEXT_LENGTH]


def _parse_static_fields(key: InstanceKey, row: Row) -> dict[str, Any]:
    return {
        "server_uuid": parse_server_uuid(key, row),
        "server_id": int(row["server_id"]),
        "version": _truncate_text(row["version"]),
        "version_comment": _truncate_text(row["version_comment"]),
        "hostname": _truncate_text(row["hostname"]),
        "log_bin": parse_switch(row["log_bin"]),
        "log_replica_updates": parse_switch(row["log_replica_updates"]),
        "binlog_format": _truncate_text(row["binlog_format"]),
        "purged_gtid_set": _normalize_gtid_text(row.get("purged")),
        "has_complete_log": False,
    }


def _infer_mariadb_purged(events: Rows, state: MariadbGtidState) -> str:
    """Return the position of a MariaDB server before its oldest binary log: the equivalent of MySQL's `gtid_purged`.

    The header of that file lists the purged GTIDs. On a server that was restored from a backup, the list is empty, and
    only the first transaction shows the gap. For example, a first GTID of 0-1-501 gives the position 0-1-500.

    Without `gtid_strict_mode`, a replica that needs a transaction from the gap gets no error and continues after the
    gap, as tested on MariaDB 10.11.
    """
    header_gtids = MARIADB_GTID.findall(listed_earlier_gtids(events) or "")  # The last entry of a domain is its newest.
    position = {domain: f"{domain}-{writer}-{number}" for domain, writer, number in header_gtids}
    if (first_gtid := first_listed_gtid(events)) is not None and first_gtid.number > 1:
        position.setdefault(first_gtid.origin.partition("-")[0], str(first_gtid._replace(number=first_gtid.number - 1)))
    # A server that has logged no transaction at all cannot send anything up to its replica position.
    has_logged_nothing = bool(events) and not (position or state.binlog_state)
    return state.replica_position if has_logged_nothing else ",".join(position.values())


def _parse_binlog_position(rows: Rows) -> BinlogPosition | None:
    return BinlogPosition(str(rows[0]["File"]), int(rows[0]["Position"])) if rows else None


def _parse_log_filters(rows: Rows) -> str:
    """Return the options that keep changes of applications out of a binary log, or "" if there are none.

    The common `binlog_ignore_db = mysql` does not count: the accounts of replicas are compared with the primary's.
    """
    logged, ignored = (str(rows[0].get(name) or "") if rows else "" for name in ("Binlog_Do_DB", "Binlog_Ignore_DB"))
    if logged:  # The server then disregards the other option.
        return f"binlog_do_db = {logged}"
    has_application_data = any(name not in SYSTEM_DATABASE_NAMES for name in ignored.split(",") if name)
    return f"binlog_ignore_db = {ignored}" if has_application_data else ""


def _normalize_gtid_text(value: object) -> str:
    text = str(value or "")
    return "".join(text.split()) if "\n" in text or " " in text else text
