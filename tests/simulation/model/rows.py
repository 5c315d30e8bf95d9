"""The rows that a server returns to the statements of a probe, by their names in discovery's `choose_statements`."""

from collections.abc import Callable, Iterable, Mapping
from itertools import pairwise
from typing import Any, Final

from services.discovery.core.probes.observe import ProbeRows
from services.discovery.core.probes.replica_reports import Row, Rows
from services.shared.mysql.binlog import MAGIC
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.server import WaitCause
from tests.simulation.model.data import Gtids, Transaction, newest_by_writer
from tests.simulation.model.server import PORT, Server, Variables

REPLICATION_USER: Final = "replication"
_FILTERED: Final = "reports"
_SLOW_S: Final = 2.0
_THREAD_STATES: Final = {ThreadState.ON: "Yes", ThreadState.OFF: "No", ThreadState.CONNECTING: "Connecting"}
_CAUSES: Final = (WaitCause.SEMI_SYNC, WaitCause.DISK_FULL, WaitCause.STORAGE, WaitCause.LOCK, WaitCause.UNKNOWN)


def probe_rows(server: Server, statements: Iterable[str]) -> ProbeRows:
    """Return the results of these statements."""
    results: dict[str, Any] = {name: _RESULTS[name](server) for name in statements if name in _RESULTS}
    return ProbeRows(**results)


def wait_cause(server: Server) -> WaitCause | None:
    """Return what the writing sessions have been waiting for, as discovery derives it from their states."""
    waits = (session.waiting for session in server.sessions if session.waiting is not None)
    causes = {cause for cause, since_s in waits if server.world.now_s - since_s >= _SLOW_S}
    return next((cause for cause in _CAUSES if cause in causes), None)


def disk_activity(server: Server) -> Rows:
    return [
        {"written": len(server.data.history), "pending": int(bool(server.stalled)), "row_locked": 0, "row_count": 1}
    ]


def log_sizes(server: Server) -> Rows:
    return [{"Log_name": end.file, "File_size": end.position} for end in server.data.sizes()]


def log_head(server: Server, file_name: str, count: int = 1) -> Rows:
    """Return the event that lists the transactions before a file, and on MariaDB the starts of its first ones.

    There is none if there is no such file.
    """
    data = server.data
    earlier = next((data.history[: file.start] for file in data.files if file.name == file_name), None)
    if earlier is None:
        return []
    if server.release.mariadb:
        ends = (newer.start for file, newer in pairwise(data.files) if file.name == file_name)
        first = data.history[len(earlier) : next(ends, None)][:count]
        return [
            {"Event_type": "Gtid_list", "Info": f"[{_positions(*newest_by_writer(earlier).values())}]"},
            *map(_gtid_event, first),
        ]
    return [{"Event_type": "Previous_gtids", "Info": str(Gtids(earlier))}]


def log_piece(server: Server, start: BinlogPosition, count: int) -> Rows | None:
    """Return MariaDB's events from a position, with one event for each transaction; None if there is no such file."""
    if not (head := log_head(server, start.file, count=0)):
        return None
    events = [
        {**head[0], "Pos": len(MAGIC)},
        *({**_gtid_event(transaction), "Pos": offset} for offset, transaction in server.data.listed(start.file)),
    ]
    return [event for event in events if event["Pos"] >= start.position][:count]


def _gtid_event(transaction: Transaction) -> Row:
    return {"Event_type": "Gtid", "Info": f"BEGIN GTID {transaction.mariadb_gtid}"}


def log_events(server: Server, since: BinlogPosition) -> Rows:
    return [
        {
            "Server_id": transaction.server_id,
            "Event_type": "Query" if transaction.row is None else "Write_rows",
            "Info": "FLUSH STATUS",
        }
        for transaction in server.data.since(since)
    ]


def position(server: Server) -> str:
    """Return `gtid_executed`, or MariaDB's `gtid_current_pos`."""
    data = server.data
    return (
        _positions(*data.current_position(server.server_id).values()) if server.release.mariadb else str(data.executed)
    )


def _positions(*transactions: Transaction) -> str:
    return ",".join(transaction.mariadb_gtid for transaction in sorted(transactions, key=lambda entry: entry.domain))


def _dynamic(server: Server) -> Row:
    variables, data = server.variables, server.data
    row = {"read_only": int(variables.read_only), "tx_read_only": int(variables.tx_read_only)}
    if not server.release.mariadb:
        super_read_only = variables.super_read_only or server.shows_super_read_only
        return {**row, "super_read_only": int(super_read_only), "executed": position(server), "gtid_mode": "ON"}
    return {
        **row,
        "executed": position(server),
        "binlog_pos": _positions(*data.logged_position.values()),
        "replica_pos": _positions(*data.replicated.values()),
        "binlog_state": _positions(*data.binlog_state.values()),
    }


def _static(server: Server) -> Row:
    row = {
        "version": server.release.version,
        "version_comment": "model",
        "hostname": server.host,
        "server_id": server.server_id,
        "log_bin": 1,
        "log_replica_updates": 1,
        "binlog_format": "ROW",
    }
    if server.release.mariadb:
        return row
    return {**row, "server_uuid": server.data.server_uuid, "purged": str(Gtids(server.data.purged))}


def _io_error(server: Server) -> str:
    channel, info = server.channel, server.channel.info
    if channel.io_errno == server.release.fatal_error:
        return "Got fatal error from source when reading data from binary log"
    if server.release.mariadb:
        return f"error connecting to master - retry-time: {info.retry_s:.0f}  maximum-retries: {info.retry_count}"
    return f"Error connecting to source. This was attempt {channel.failure_count}/{info.retry_count}"


def _replication(server: Server) -> Rows:
    channel, info, relay_log = server.channel, server.data.channel, server.data.relay_log
    if info is None:
        return []
    behind_s = server.world.now_s - relay_log[0].transaction.commit_s if relay_log else 0
    # MySQL also reports a lag without a connection, while its two positions differ.
    is_behind = not server.release.mariadb and (relay_log or channel.has_half or channel.is_new)
    has_lag = channel.sql_state is ThreadState.ON and (is_behind or channel.io_state is ThreadState.ON)
    is_delaying = channel.sql_state is ThreadState.ON and 0 < behind_s < info.delay_s
    read, executed = channel.read_position, channel.executed_position
    row = {
        "Source_Host": info.source.host,
        "Source_Port": info.source.port,
        "Source_User": REPLICATION_USER,
        "Connect_Retry": int(info.retry_s),
        "Replica_IO_Running": _THREAD_STATES[channel.io_state],
        "Replica_SQL_Running": _THREAD_STATES[channel.sql_state],
        "Last_IO_Errno": channel.io_errno,
        "Last_IO_Error": _io_error(server) if channel.io_errno else "",
        "Last_SQL_Errno": channel.sql_errno,
        "Last_SQL_Error": f"error {channel.sql_errno}" if channel.sql_errno else "",
        "Seconds_Behind_Source": int(behind_s) if has_lag else None,
        "SQL_Delay": int(info.delay_s),
        "SQL_Remaining_Delay": int(info.delay_s - behind_s) if is_delaying else None,
        "Source_Log_File": read and read.file,
        "Read_Source_Log_Pos": read and read.position + channel.has_half,
        "Relay_Source_Log_File": executed and executed.file,
        "Exec_Source_Log_Pos": executed and executed.position,
        "Replicate_Ignore_DB": _FILTERED if server.has_filter else "",
    }
    if not server.release.mariadb:
        gtids = {"Auto_Position": 1, "Retrieved_Gtid_Set": str(server.data.retrieved)}
        source = {"Source_UUID": channel.source_uuid, "Source_Server_Id": channel.source_server_id}
        return [{**row, **gtids, **source, "Source_Retry_Count": info.retry_count, "Channel_Name": info.name}]
    return [
        {
            **row,
            "Connection_name": info.name,
            "Master_Server_Id": channel.source_server_id,
            "Using_Gtid": info.using_gtid.title(),
            "Gtid_IO_Pos": _positions(*channel.received.values()),
            "Slave_heartbeat_period": info.heartbeat_s,
            "Slave_received_heartbeats": channel.heartbeat_count,
        }
    ]


def _heartbeats(server: Server) -> Rows:
    channel, info = server.channel, server.data.channel
    if info is None:
        return []
    age_us = None if channel.contact_s is None else int((server.world.now_s - channel.contact_s) * 1e6)
    counts = {"heartbeats": channel.heartbeat_count, "age_us": age_us, "whole": int(not channel.has_half)}
    return [
        {"channel": info.name, "period": info.heartbeat_s, "idle": int(channel.idle_s == channel.contact_s), **counts}
    ]


def _connections(server: Server) -> Rows:
    info = server.data.channel
    if info is None:
        return []
    timers = {"CONNECTION_RETRY_INTERVAL": info.retry_s, "CONNECTION_RETRY_COUNT": info.retry_count}
    login = {"USER": REPLICATION_USER, "GET_PUBLIC_KEY": "YES"}
    return [{"CHANNEL_NAME": info.name, "HEARTBEAT_INTERVAL": info.heartbeat_s, **timers, **login}]


def _filters(server: Server) -> Rows:
    name = server.data.channel.name if server.data.channel else ""
    rule = {"CHANNEL_NAME": name, "FILTER_NAME": "REPLICATE_IGNORE_DB", "FILTER_RULE": _FILTERED}
    return [rule] if server.has_filter else []


def _replicas(server: Server) -> Rows:
    return [
        {"Host": dump.host, "Port": PORT, "Server_Id": dump.server_id}
        | ({} if server.release.mariadb else {"Replica_UUID": dump.server_uuid})
        for dump in server.replicas
    ]


def _binary_log(server: Server) -> Rows:
    end = server.data.end
    return [{"File": end.file, "Position": end.position}]


def startup_options(server: Server) -> tuple[str, ...]:
    """Return what MySQL has persisted; MariaDB shows the values that no statement has changed since its start."""
    if not server.release.mariadb:
        return tuple(f"{name}={value}" for name, value in server.data.persisted.items())

    def of(variables: Variables) -> dict[str, object]:
        own = {"read_only": variables.read_only, "slave_net_timeout": int(variables.net_timeout_s)}
        return _semi_sync_variables(server, variables) | own

    now = of(server.variables)
    return tuple(f"{name}={_shown(value)}" for name, value in of(server.option_file).items() if value == now[name])


def _semi_sync_variables(server: Server, variables: Variables) -> dict[str, object]:
    source, replica = server.release.dialect.semi_sync_words
    values: dict[str, object] = {
        f"{source}_enabled": variables.source_enabled,
        f"{replica}_enabled": variables.replica_enabled,
        f"{source}_timeout": round(variables.timeout_s * 1000),
        f"{source}_wait_point": variables.wait_point,
        f"{source}_wait_no_{replica}": variables.waits_without_replicas,
    }
    if not server.release.mariadb:
        values[f"{source}_wait_for_{replica}_count"] = variables.wait_count
    return {f"rpl_semi_sync_{name}": value for name, value in values.items()}


def _process(server: Server) -> Rows:
    # Unlike mysqld, the model can start twice within a second.
    return [
        {"process": int(server.start_s) + server.process_id, "uptime": server.world.now_s - int(server.start_s) - 1}
    ]


def _status(server: Server) -> Rows:
    committed = server.committed_position
    snapshot = {"Binlog_snapshot_file": committed.file, "Binlog_snapshot_position": committed.position}
    return _named(
        {
            **(snapshot if server.release.mariadb else {}),
            "Uptime": int(server.world.now_s) - int(server.start_s),
            "Threads_connected": len(server.sessions),
            "Rpl_semi_sync_source_status": server.variables.source_enabled and server.semi_sync_on,
            "Rpl_semi_sync_source_clients": server.client_count,
            "Rpl_semi_sync_source_wait_sessions": len(server.waiting_commits),
            "Rpl_semi_sync_source_yes_tx": server.acknowledged_count,
            "Rpl_semi_sync_source_no_tx": server.unacknowledged_count,
            "Rpl_semi_sync_replica_status": server.channel.acknowledges,
        }
    )


def _settings(server: Server) -> Rows:
    values: dict[str, object] = {
        "binlog_row_image": "FULL",
        "sync_binlog": int(server.flushes_now),
        "innodb_flush_log_at_trx_commit": 1 if server.flushes_now else 2,
        "binlog_expire_logs_seconds": 30 * 86_400,
        "report_host": server.host,
        "report_port": PORT,
        "port": PORT,
        "replica_net_timeout": int(server.variables.net_timeout_s),
        "max_connections": 200,
    }
    if not server.release.mariadb:
        values |= {"offline_mode": server.variables.offline_mode, "enforce_gtid_consistency": "ON"}
        values |= {"replica_parallel_workers": 4, "replica_preserve_commit_order": True}
    else:
        values["gtid_domain_id"] = server.domain
    return _named(values)


def _shown(value: object) -> str:
    """Return a value as `SHOW VARIABLES` has it."""
    return "ON" if value is True else "OFF" if value is False else str(value)


def _named(values: Mapping[str, object]) -> Rows:
    return [{"Variable_name": name, "Value": _shown(value)} for name, value in values.items()]


_RESULTS: Final[Mapping[str, Callable[[Server], Row | Rows]]] = {
    "dynamic": _dynamic,
    "static": _static,
    "process": _process,
    "replication": _replication,
    "heartbeats": _heartbeats,
    "connections": _connections,
    "filters": _filters,
    "replicas": _replicas,
    "binary_log": _binary_log,
    "oldest_events": lambda server: log_head(server, server.data.files[0].name),
    "semi_sync": lambda server: _named(_semi_sync_variables(server, server.variables)),
    "status": _status,
    "thread_starts": lambda server: _named({"Com_start_slave": str(server.skip_s)}),  # Only those after a skip.
    "skip_trace": lambda server: [{"trace": server.skip_s}],
    "settings": _settings,
}
"""The other statements of a probe return no rows."""
