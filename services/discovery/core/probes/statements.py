"""The SQL statements with which discovery reads (probes) a server, and the privileges that they need. Pure.

A routine probe takes one round trip. A second round trip follows only if the first result requires it, such as for
replicas without a host name or appliers with an error. Values that rarely change are read over a new connection, once a
minute, and on request.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from services.discovery.core.model import ProbeDepth
from services.discovery.core.probes.observe import SELECT_WSREP
from services.shared.mysql.binlog import EVENTS_UP_TO_FIRST_GTID
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.process import select_process
from services.shared.mysql.replication_status import (
    SELECT_APPLIERS,
    SELECT_CONNECTIONS,
    SELECT_FAILED_WORKERS,
    select_filters,
    select_heartbeats,
)
from services.shared.mysql.storage_features import FEATURE_VARIABLES
from services.shared.topology.channel import NO_CONFLICT_ERRORS
from services.shared.topology.instance import Instance
from services.shared.topology.reading import ReadingGap

MANDATORY_STATEMENTS: Final = frozenset({"dynamic", "replication", "static"})
"""The names of the statements that must succeed. If any other statement fails, the probe is only incomplete."""

SELECT_SEMI_SYNC_VARIABLES: Final = "SHOW GLOBAL VARIABLES LIKE 'rpl_semi_sync_%'"
SELECT_OLDEST_EVENTS: Final = f"SHOW BINLOG EVENTS LIMIT {EVENTS_UP_TO_FIRST_GTID}"
"""MariaDB: the head of the oldest binary log, and the GTID of its first transaction."""
SELECT_STATUS: Final = (
    "SHOW GLOBAL STATUS WHERE Variable_name LIKE 'Rpl_semi_sync_%'"
    " OR Variable_name IN ('Uptime', 'Threads_connected', 'Binlog_snapshot_file', 'Binlog_snapshot_position')"
)
SELECT_GROUP_MEMBERS: Final = (
    "SELECT m.*, (SELECT MAX(s.VIEW_ID) FROM performance_schema.replication_group_member_stats s"
    " WHERE s.MEMBER_ID = @@server_uuid) AS VIEW_ID FROM performance_schema.replication_group_members m"
)
"""Lists the Group Replication members, with the view ID of the queried server (NULL or empty without a group)."""
_SELECT_OLD_GROUP_MEMBERS: Final = SELECT_GROUP_MEMBERS.replace(
    " FROM performance_schema.replication_group_members",
    ", (SELECT VARIABLE_VALUE FROM performance_schema.global_status"
    " WHERE VARIABLE_NAME = 'group_replication_primary_member') AS PRIMARY_ID"
    " FROM performance_schema.replication_group_members",
)
"""Lists the Group Replication members on MySQL 5.7, which shows no roles but the UUID of any single primary."""
_SETTINGS: Final = (
    "binlog_row_image",
    "sync_binlog",
    "innodb_flush_log_at_trx_commit",
    "binlog_expire_logs_seconds",
    "expire_logs_days",
    "max_binlog_size",
    "binlog_encryption",
    "encrypt_binlog",
    *FEATURE_VARIABLES,
    "binlog_transaction_compression",
    "log_bin_compress",
    "report_host",
    "report_port",
    "port",
    "replica_net_timeout",
    "slave_net_timeout",
    "replica_parallel_workers",
    "slave_parallel_workers",
    "slave_parallel_threads",
    "replica_preserve_commit_order",
    "slave_preserve_commit_order",
    "max_connections",
    "offline_mode",
    "enforce_gtid_consistency",
    "gtid_domain_id",
    "group_replication_group_name",
    "group_replication_single_primary_mode",
)
SELECT_SETTINGS: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN (" + ", ".join(f"'{name}'" for name in _SETTINGS) + ")"
)
"""Reads the settings that primacy needs. `SHOW VARIABLES` omits unknown names, so this works on all versions."""
SELECT_DUMP_UUIDS: Final = (
    "SELECT MAX(LOWER(CONVERT(LEFT(v.VARIABLE_VALUE, 36) USING utf8mb4))) AS uuid,"
    " MAX(LEFT(c.VARIABLE_VALUE, 5) = 'NONE' AND @@binlog_checksum <> 'NONE') AS is_tool"
    " FROM performance_schema.threads t"
    " LEFT JOIN performance_schema.user_variables_by_thread v"
    " ON v.THREAD_ID = t.THREAD_ID AND v.VARIABLE_NAME IN ('slave_uuid', 'replica_uuid')"
    " LEFT JOIN performance_schema.user_variables_by_thread c"
    " ON c.THREAD_ID = t.THREAD_ID AND c.VARIABLE_NAME IN ('master_binlog_checksum', 'source_binlog_checksum')"
    " WHERE t.PROCESSLIST_COMMAND LIKE 'Binlog Dump%' GROUP BY t.THREAD_ID"
    " UNION ALL SELECT 'read', 0 FROM performance_schema.threads WHERE PROCESSLIST_ID = CONNECTION_ID()"
)
"""Lists the server UUID of each replica that has a binlog dump thread; empty if it sends none, as MariaDB does.

A server always asks for the source's own `binlog_checksum`. gh-ost and mysqlbinlog always ask for `NONE`: `is_tool`.

An extra last row proves that the account can see threads. The UUID is truncated, because it comes from a user variable
that a client can set to any value of up to a gigabyte.
"""
SELECT_SEMI_SYNC_CLIENTS: Final = (
    "SELECT MAX(IF(v.VARIABLE_NAME LIKE '%uuid', LOWER(CONVERT(LEFT(v.VARIABLE_VALUE, 36) USING utf8mb4)), '')) AS uuid"
    " FROM performance_schema.threads t JOIN performance_schema.user_variables_by_thread v USING (THREAD_ID)"
    " WHERE t.PROCESSLIST_COMMAND LIKE 'Binlog Dump%'"
    " AND v.VARIABLE_NAME IN ('slave_uuid', 'replica_uuid', 'rpl_semi_sync_slave', 'rpl_semi_sync_replica')"
    " GROUP BY t.THREAD_ID HAVING MAX(v.VARIABLE_NAME LIKE 'rpl%' AND LEFT(v.VARIABLE_VALUE, 1) <> '0')"
)
"""MySQL: the server UUID of the replica of each binlog dump thread that uses semi-sync; empty if it has sent none."""
SELECT_IDLE_EVENTS: Final = (
    "SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name, DEFINER AS definer, STATUS AS status"
    " FROM information_schema.EVENTS WHERE STATUS <> 'ENABLED' ORDER BY EVENT_SCHEMA, EVENT_NAME LIMIT 1000"
)
_SELECT_LAST_CONFLICT: Final = (
    "SELECT CONCAT(MAX(LOGGED)) AS trace FROM performance_schema.error_log WHERE PRIO = 'Error' AND SUBSYSTEM = 'Repl'"  # noqa: S608
    " AND DATA LIKE '% SQL for channel %' AND DATA REGEXP 'execut|on query|cannot be converted'"
    f" AND RIGHT(DATA, 6) NOT IN {tuple(f'{number:06}' for number in sorted(NO_CONFLICT_ERRORS))}"
)
"""MySQL: when an applier last failed on a transaction, from the error log.

Only the message text distinguishes an error of the SQL thread from one of the IO thread.
"""
_SELECT_STARTS_AFTER_SKIP: Final = (
    "SELECT (SELECT CONCAT(SUM(VARIABLE_VALUE)) FROM information_schema.GLOBAL_STATUS"
    " WHERE VARIABLE_NAME IN ('Com_start_slave', 'Com_start_all_slaves')) AS trace"
    " FROM information_schema.SYSTEM_VARIABLES"
    " WHERE VARIABLE_NAME = 'sql_slave_skip_counter' AND GLOBAL_VALUE_ORIGIN = 'SQL'"
)
"""MariaDB: counts `START SLAVE` statements, if `sql_slave_skip_counter` was ever set.

MariaDB does not count skipped transactions, so each later start may have skipped one.
"""
_SELECT_THREAD_STARTS: Final = "SHOW GLOBAL STATUS LIKE 'Com_start%'"
"""MariaDB: cheaply detects a `START SLAVE`. Only then is the costly query for skipped transactions repeated."""

_GRANTS: Final = {
    "dynamic": "SELECT",
    "static": "SELECT",
    "replication": "REPLICATION CLIENT",
    "replicas": "REPLICATION SLAVE",
    "dump_threads": "PROCESS",
    "binary_log": "REPLICATION CLIENT",
    "binlog_events": "REPLICATION SLAVE",
    "binlog_head": "REPLICATION SLAVE",
}
_MARIADB_GRANTS: Final = {
    "replication": "REPLICA MONITOR",
    "replicas": "REPLICATION MASTER ADMIN",
    "binary_log": "BINLOG MONITOR",
    "binlog_events": "BINLOG MONITOR",
    "binlog_head": "BINLOG MONITOR",
    "first_events": "BINLOG MONITOR",
    "oldest_events": "BINLOG MONITOR",
    "dump_threads": "PROCESS",
}
_PERFORMANCE_SCHEMA_STATEMENTS: Final = frozenset(
    {
        "heartbeats",
        "connections",
        "appliers",
        "filters",
        "failed_workers",
        "skip_trace",
        "group_members",
        "dump_uuids",
        "semi_sync_clients",
        "commit_waits",
        "blocker",
    }
)


def select_dynamic(dialect: Dialect) -> str:
    """Return the statement that reads the read-only variables and the GTID state, which every probe needs."""
    if dialect.mariadb:
        names = {
            "read_only": "read_only",
            "executed": "gtid_current_pos",
            "binlog_pos": "gtid_binlog_pos",
            "replica_pos": "gtid_slave_pos",
            "binlog_state": "gtid_binlog_state",
        }
    else:
        names = {
            "read_only": "read_only",
            "super_read_only": "super_read_only",
            "executed": "gtid_executed",
            "gtid_mode": "gtid_mode",
        }
    return _select_variables(names | {"tx_read_only": dialect.transaction_read_only_variable})


def select_static(dialect: Dialect) -> str:
    """Return the SQL that reads server variables which rarely change, such as the version and `server_id`."""
    names = {
        "version": "version",
        "version_comment": "version_comment",
        "hostname": "hostname",
        "server_id": "server_id",
        "log_bin": "log_bin",
        "log_replica_updates": dialect.log_replica_updates_variable,
        "binlog_format": "binlog_format",
    }
    if not dialect.mariadb:
        names |= {"server_uuid": "server_uuid", "purged": "gtid_purged"}
    return _select_variables(names)


def _select_variables(variables_by_column: Mapping[str, str]) -> str:
    return "SELECT " + ", ".join(f"@@GLOBAL.{variable} AS {column}" for column, variable in variables_by_column.items())


def _select_group_members(dialect: Dialect) -> str:
    return SELECT_GROUP_MEMBERS if dialect.names_transactions else _SELECT_OLD_GROUP_MEMBERS


def _select_skip_trace(dialect: Dialect) -> str:
    if dialect.mariadb:
        return _SELECT_STARTS_AFTER_SKIP
    return _SELECT_LAST_CONFLICT if dialect.shows_error_log else ""


def choose_statements(dialect: Dialect, depth: ProbeDepth, previous: Instance, *, fresh: bool) -> Mapping[str, str]:
    """Return the SQL statements of a probe by name, in the order of execution.

    Args:
        previous: The previous reading of the server, which shows the replication features to query.
        fresh: True if the connection is new. The probe then reads everything, regardless of `depth`.
    """
    effective_depth = ProbeDepth.FULL if fresh else depth
    uses_semi_sync = bool(previous.semi_sync.source_enabled or previous.semi_sync.replica_enabled)
    # A primary may have a channel from an upstream, and no replica.
    is_source = not previous.channels or bool(previous.replica_reports) or previous.read_only is False
    return _build_statements(
        dialect, effective_depth, uses_semi_sync, previous.group is not None, bool(previous.channels), is_source
    )


@lru_cache(maxsize=256)
def _build_statements(
    dialect: Dialect, depth: ProbeDepth, uses_semi_sync: bool, in_group: bool, is_replica: bool, is_source: bool
) -> dict[str, str]:  # fmt: skip
    """Return the statements of a probe by name. The result is cached and shared, so callers must not change it."""
    full = depth is ProbeDepth.FULL
    routine = full or depth is ProbeDepth.ROUTINE
    # With semi-sync, each probe reads the status, because the proof of a lossless failover needs current values. On a
    # source, each routine probe reads the semi-sync variables even if semi-sync was off: once it is switched on without
    # an acknowledging replica, every commit blocks. Reading the variables costs a server 0.8 ms of CPU time.
    statements = {
        "dynamic": select_dynamic(dialect),
        "replication": dialect.show_replication_status,
        "heartbeats": select_heartbeats(dialect) if not dialect.mariadb and (full or is_replica) else "",
        "thread_starts": _SELECT_THREAD_STARTS if dialect.mariadb and (full or is_replica) else "",
        "skip_trace": _select_skip_trace(dialect) if full or (is_replica and not dialect.mariadb) else "",
        "static": select_static(dialect) if full else "",
        "process": select_process(dialect, with_uptime=True) if full else "",
        "settings": SELECT_SETTINGS if full else "",
        "events": SELECT_IDLE_EVENTS if full else "",
        "connections": SELECT_CONNECTIONS if full and not dialect.mariadb else "",
        "appliers": SELECT_APPLIERS if full and not dialect.mariadb else "",
        "filters": select_filters(dialect) if full and not dialect.mariadb else "",
        "group_members": _select_group_members(dialect) if not dialect.mariadb and (full or in_group) else "",
        "wsrep": SELECT_WSREP if full or in_group else "",
        "semi_sync": SELECT_SEMI_SYNC_VARIABLES if full or (routine and (uses_semi_sync or is_source)) else "",
        "replicas": dialect.show_replicas if routine else "",
        "binary_log": dialect.show_binary_log_status if routine else "",
        "oldest_events": SELECT_OLDEST_EVENTS if full and dialect.mariadb else "",
        "dump_threads": dialect.select_dump_threads if full else "",
        "status": SELECT_STATUS if full or uses_semi_sync else "",
        "dump_uuids": SELECT_DUMP_UUIDS if full and not dialect.mariadb else "",  # After the list of replicas.
    }
    return {name: sql for name, sql in statements.items() if sql}


def choose_follow_up_statements(
    dialect: Dialect,
    probed: Instance,
    *,
    unnamed_replicas: bool,
    new_replicas: bool = False,
    new_starts: bool = False,
    heartbeats_read: bool = True,
    status_read: bool = True,
) -> dict[str, str]:  # fmt: skip
    """Return the follow-up queries that a probe must send after its first results, by name; usually none.

    For example, if the replication status shows an applier error, the errors of the worker threads are read too.

    Args:
        probed: The state of the server according to the first results.
        unnamed_replicas: True if a replica reports no host, or the list of replicas cannot be read.
        new_replicas: True if the server's list of replicas has changed since the last probe.
        new_starts: True if a replication thread was started since the last probe, and the query for signs of a skipped
            transaction has not run yet.
        heartbeats_read: False if the probe skipped the heartbeats, because no channel was known.
        status_read: False if the probe skipped `SHOW GLOBAL STATUS`, because semi-sync was off.
    """
    statements = {}
    if probed.channels and not heartbeats_read and not dialect.mariadb:
        statements["heartbeats"] = select_heartbeats(dialect)
    if probed.semi_sync.source_enabled and not status_read:
        statements["status"] = SELECT_STATUS
    if new_starts:
        statements["skip_trace"] = _select_skip_trace(dialect)
    if unnamed_replicas:
        statements["dump_threads"] = dialect.select_dump_threads
    if new_replicas and not dialect.mariadb:
        statements["dump_uuids"] = SELECT_DUMP_UUIDS
    had_failed_workers = any(channel.failed_workers for channel in probed.channels)
    if not dialect.mariadb and (had_failed_workers or any(channel.sql_errno for channel in probed.channels)):
        statements["failed_workers"] = SELECT_FAILED_WORKERS
    return statements


def describe_gap(statement_name: str, error_number: int, problem: str, user: str, *, mariadb: bool) -> ReadingGap:
    """Describe a probe statement that the server has rejected, with the `GRANT` that would permit it."""
    return ReadingGap(
        statement_name, error_number, problem[:1024], suggest_grant(statement_name, user, mariadb=mariadb)
    )


def suggest_grant(statement_name: str, user: str, *, mariadb: bool) -> str:
    """Return the GRANT statement that permits an account to run a probe statement, or "" if unknown."""
    if statement_name in _PERFORMANCE_SCHEMA_STATEMENTS:
        grant, scope = "SELECT", "performance_schema.*"
    else:
        grant, scope = (_MARIADB_GRANTS if mariadb else _GRANTS).get(statement_name, ""), "*.*"
    return f"GRANT {grant} ON {scope} TO {literal(user)}" if grant else ""
