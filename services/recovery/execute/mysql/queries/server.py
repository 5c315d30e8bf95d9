"""The state and the settings of a server, each in one round trip."""

from collections.abc import Sequence
from contextlib import suppress
from copy import replace
from typing import Final

from services.recovery.core.model.software import Software
from services.recovery.core.procedures.changes.context import GtidReadiness
from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.mysql.queries.semi_sync import read_semi_sync
from services.recovery.execute.mysql.read_only_start import read_start_options
from services.recovery.execute.mysql.tables import open_memory_tables
from services.shared.group.record import SavedFlushing
from services.shared.mysql.auth_plugins import AuthPlugin, select_auth_plugins
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.durable_settings import DURABLE_SETTINGS, POOL_WITHOUT_ADMIN_PORT, without_unused_variables
from services.shared.mysql.errors import InvalidResponse, PrivilegeMissing, StatementFailed
from services.shared.mysql.inspection import select_options
from services.shared.mysql.own_writes import continued_write_time
from services.shared.mysql.process import process_of, select_process
from services.shared.mysql.read_only import (
    parse_switch,
    read_only_of,
    tx_read_only_of,
)
from services.shared.mysql.replication_status import (
    SELECT_APPLIERS,
    SELECT_CONNECTIONS,
    channels_from_rows,
    reported_span,
    select_filters,
    with_mysql_settings,
    with_status_settings,
)
from services.shared.mysql.results import Row
from services.shared.runtime.clock import utc_now
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.server import Flavor, MariadbGtidState, ServerSettings

_MYSQL: Final = (
    "SELECT @@GLOBAL.gtid_executed AS executed, @@GLOBAL.gtid_purged AS purged, @@GLOBAL.read_only AS read_only,"
    " @@GLOBAL.super_read_only AS super_read_only, @@GLOBAL.server_uuid AS server_uuid,"
    " @@GLOBAL.server_id AS server_id, @@GLOBAL.version AS version, @@GLOBAL.gtid_mode AS gtid_mode"
)
_MARIADB: Final = (
    "SELECT @@GLOBAL.gtid_current_pos AS executed, @@GLOBAL.read_only AS read_only,"
    " @@GLOBAL.gtid_slave_pos AS replica_position, @@GLOBAL.gtid_binlog_state AS binlog_state,"
    " NULL AS super_read_only, NULL AS server_uuid, @@GLOBAL.server_id AS server_id, @@GLOBAL.version AS version,"
    " @@GLOBAL.gtid_binlog_pos AS binlog_position, '' AS gtid_mode"
)
_PERSISTED: Final = "SELECT VARIABLE_NAME AS name, VARIABLE_VALUE AS value FROM performance_schema.persisted_variables"
_AS_STARTED: Final = (
    "SELECT VARIABLE_NAME AS name, IF(GLOBAL_VALUE_ORIGIN = 'SQL', NULL, GLOBAL_VALUE) AS value"
    " FROM information_schema.SYSTEM_VARIABLES"
)
"""MariaDB shows the value that it started with only until a statement changes it."""
_OF_DURABILITY: Final = " WHERE LOWER(VARIABLE_NAME) REGEXP " + literal(
    f"^rpl_semi_sync_|read_only$|_net_timeout$|^(binlog_format|log_slave_updates|{'|'.join(DURABLE_SETTINGS)})$"
)
_EVENTS: Final = (
    "SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name, DEFINER AS definer FROM information_schema.EVENTS"
    " WHERE STATUS <> 'ENABLED'"
)
_PLUGINS: Final = "SELECT PLUGIN_NAME AS name FROM information_schema.plugins WHERE PLUGIN_STATUS = 'ACTIVE'"
_GTID_VARIABLES: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('enforce_gtid_consistency', 'persisted_globals_load')"
)
_ANONYMOUS: Final = "SHOW GLOBAL STATUS LIKE 'Ongoing_anonymous_transaction_count'"
_UNSAFE_STATEMENTS: Final = {
    1785: "a change of a non-transactional table together with a transactional one",
    1786: "CREATE TABLE ... SELECT",
    1787: "CREATE or DROP TEMPORARY TABLE in a transaction",
    3748: "CREATE or DROP TEMPORARY TABLE in a transaction",
    3775: "ALTER TABLE ... ADD COLUMN with an expression as default",
}
"""The errors of `enforce_gtid_consistency = ON`. With `WARN` they are warnings, which the server counts as well."""
_UNSAFE_COUNTS: Final = (
    "SELECT ERROR_NUMBER AS number, SUM_ERROR_RAISED AS raised, LAST_SEEN AS last_seen"
    " FROM performance_schema.events_errors_summary_global_by_error WHERE ERROR_NUMBER IN ({numbers})"
)


def select_server(dialect: Dialect) -> tuple[str, ...]:
    variables = _MARIADB if dialect.mariadb else _MYSQL
    variables += f", @@GLOBAL.{dialect.transaction_read_only_variable} AS tx_read_only"
    return variables, dialect.show_replication_status, select_process(dialect, with_uptime=True)


def read_server(session: SqlSession, known: Instance) -> Instance:
    """Read a server again; values that are not read here stay as known.

    Raises:
        MysqlError: It refused, did not respond in time, or sent unexpected rows.
    """
    try:
        return _read_server(session, known)
    except (LookupError, TypeError, ValueError, ArithmeticError) as error:
        problem = f"unexpected response: {type(error).__name__}: {error}"
        raise InvalidResponse(str(session.key), 0, problem) from None


def _read_server(session: SqlSession, known: Instance) -> Instance:
    now, flavor = utc_now(), session.dialect.flavor
    facts, channels, process = session.query(*select_server(session.dialect))
    row: Row = facts[0]
    read_only, super_read_only = read_only_of(row)
    gtid_state = None
    if flavor is Flavor.MARIADB:
        gtid_state = MariadbGtidState(str(row["replica_position"] or ""), str(row["binlog_state"] or ""))
    state = replace(
        known,
        flavor=flavor,
        server_uuid=str(row["server_uuid"] or known.server_uuid).lower(),
        server_id=int(row["server_id"]),
        version=str(row["version"]),
        gtid_mode=str(row["gtid_mode"]),
        executed_gtid_set="".join(str(row["executed"] or "").split()),
        binlog_gtid_position=str(row.get("binlog_position") or ""),
        purged_gtid_set="".join(str(row.get("purged", known.purged_gtid_set) or "").split()),
        read_only=read_only,
        super_read_only=super_read_only,
        tx_read_only=tx_read_only_of(row),
        channels=with_status_settings(_as_known(known, channels_from_rows(channels)), channels),
        channels_left_over=known.channels_left_over and read_only is False,
        uptime=reported_span(float(process[0]["uptime"])) if process else None,
        process=process_of(process),
        mariadb_gtid_state=gtid_state,
        reading=Reading(
            last_attempted_check_time=now, last_checked_time=now, last_seen_time=now, last_check_valid=True
        ),
    )
    return session.normalized(replace(state, read_only_write_time=continued_write_time(known, state, now)))


def read_settings(session: SqlSession, instance: Instance) -> Instance:
    """Read the channel settings of an instance that was just read.

    Values that the server does not show (no performance schema, or no privilege to read it) stay as known.
    """
    if session.dialect.mariadb or not (instance.channels or instance.upstreams):
        return instance  # Its replication status has them.
    try:
        connections, appliers, filters = session.query(*select_channel_settings(session.dialect))
    except PrivilegeMissing, StatementFailed:
        return instance
    return replace(
        instance,
        channels=with_mysql_settings(instance.channels, connections, appliers, filters),
        upstreams=with_mysql_settings(instance.upstreams, connections, appliers, filters),
    )


def select_channel_settings(dialect: Dialect) -> tuple[str, ...]:
    return SELECT_CONNECTIONS, SELECT_APPLIERS, select_filters(dialect)


def _as_known(known: Instance, channels: tuple[ReplicationChannel, ...]) -> tuple[ReplicationChannel, ...]:
    """Return channels, with the last known values for what their status does not show."""
    before = {channel.name: channel for channel in (*known.upstreams, *known.channels)}
    return tuple(_filled(channel, before[channel.name]) if channel.name in before else channel for channel in channels)


def _filled(channel: ReplicationChannel, before: ReplicationChannel) -> ReplicationChannel:
    period = before.heartbeat_period if channel.heartbeat_period is None else channel.heartbeat_period
    idle_time = before.idle_time if channel.endpoint == before.endpoint else None
    return replace(channel, heartbeat_period=period, settings=before.settings, idle_time=idle_time)


def read_configuration(session: SqlSession, instance: Instance) -> Instance:
    """Read the settings of the channels and of semi-sync, and the startup options, of a server that was just read."""
    dialect, settings = session.dialect, instance.settings or ServerSettings()
    with suppress(PrivilegeMissing, StatementFailed):
        names = (
            *DURABLE_SETTINGS,
            *POOL_WITHOUT_ADMIN_PORT,
            dialect.net_timeout_variable,
            "rpl_semi_sync_slave_kill_conn_timeout",
        )
        (rows,) = session.query(f"SHOW GLOBAL VARIABLES WHERE Variable_name IN ({', '.join(map(literal, names))})")
        values = without_unused_variables({str(row["Variable_name"]).lower(): str(row["Value"]) for row in rows})
        settings = replace(settings, variables=tuple(f"{name}={value}" for name, value in sorted(values.items())))
        if seconds := values.get(dialect.net_timeout_variable):
            settings = replace(settings, replica_net_timeout=reported_span(int(seconds)))
        settings = replace(settings, startup_options=_read_startup_options(session))
    return read_semi_sync(session, read_settings(session, replace(instance, settings=settings)))


def _read_startup_options(session: SqlSession) -> tuple[str, ...]:
    dialect = session.dialect
    if not (dialect.mariadb or dialect.persists_variables):
        return read_start_options(session)
    (rows,) = session.query((_AS_STARTED if dialect.mariadb else _PERSISTED) + _OF_DURABILITY)
    return tuple(f"{str(row['name']).lower()}={row['value']}" for row in rows if row["value"] is not None)


def read_flushing(session: SqlSession, instance: Instance) -> SavedFlushing:
    (row,) = session.query(
        "SELECT @@sync_binlog AS binlog, @@innodb_flush_log_at_trx_commit AS redo, @@relay_log_purge AS relay"
    )[0]
    return SavedFlushing(instance.process, int(row["binlog"]), int(row["redo"]), bool(int(row["relay"])))


def read_log_settings(session: SqlSession, instance: Instance) -> Instance:
    (row,) = session.query(session.dialect.select_log_settings)[0]
    settings = replace(
        instance.settings or ServerSettings(),
        parallel_workers=int(row["workers"]),
        preserve_commit_order=bool(int(row["keeps_order"])),
        sync_binlog=int(row["binlog"]),
        flush_log_at_commit=int(row["redo"]),
    )
    log_bin, logs_updates = bool(int(row["log_bin"])), bool(int(row["logs_updates"]))
    return replace(instance, log_bin=log_bin, log_replica_updates=logs_updates, settings=settings)


def refusing_variables(session: SqlSession) -> list[str]:
    """Return the variables that are on and refuse the writes of applications."""
    row = session.query(select_refusing(session.dialect))[0][0]
    return [name for name in _refusing_names(session.dialect) if parse_switch(row[name]) is not False]


def _refusing_names(dialect: Dialect) -> list[str]:
    names = ["read_only", dialect.transaction_read_only_variable, "innodb_read_only"]
    return names if dialect.mariadb else [*names, "offline_mode"]


def select_refusing(dialect: Dialect) -> str:
    return f"SELECT {', '.join(f'@@GLOBAL.{name} AS {name}' for name in _refusing_names(dialect))}"


def gtid_readiness(session: SqlSession) -> GtidReadiness:
    variables, status = session.query(_GTID_VARIABLES, _ANONYMOUS)
    values = {str(row["Variable_name"]): str(row["Value"]) for row in (*variables, *status)}
    counts: Sequence[Row] = ()
    with suppress(PrivilegeMissing, StatementFailed):  # MySQL 5.7 has no such table.
        counts = session.query(_UNSAFE_COUNTS.format(numbers=", ".join(map(str, _UNSAFE_STATEMENTS))))[0]
    violations = tuple(
        f"{_UNSAFE_STATEMENTS[int(row['number'])]} ({row['raised']} counted, the last at {row['last_seen']})"
        for row in counts
        if int(row["raised"])
    )
    return GtidReadiness(
        values["enforce_gtid_consistency"],
        violations if counts else None,  # The table is empty without the performance schema, or its part for errors.
        int(values["Ongoing_anonymous_transaction_count"]),
        persists=values.get("persisted_globals_load") == "ON",
    )


def auth_plugins(session: SqlSession) -> tuple[AuthPlugin, ...]:
    return tuple(map(AuthPlugin.of, session.query(select_auth_plugins(session.dialect))[0]))


def read_software(session: SqlSession) -> Software:
    variables, *options = session.query(*filter(None, ("SHOW GLOBAL VARIABLES", select_options(session.dialect))))
    software = Software(
        auth_plugins(session),
        {str(row["Variable_name"]).lower(): str(row["Value"]) for row in variables},
        frozenset(str(row["name"]).lower() for rows in options for row in rows),
    )
    if session.dialect.mariadb and parse_switch(software.variables.get("read_only")):
        open_memory_tables(session)  # A drained replica is inspected before readers return to it.
    return software


def active_plugins(session: SqlSession) -> set[str]:
    return {str(row["name"]) for row in session.query(_PLUGINS)[0]}


def disabled_events(session: SqlSession) -> set[tuple[str, str, str]]:
    return {(str(row["db"]), str(row["name"]), str(row["definer"])) for row in session.query(_EVENTS)[0]}
