"""The readings of a `Session` as SQL; the port has their contracts. They change nothing.

- The state of a server, and its semi-synchronous settings, each in one round trip.
- The accounts that can still write to a read-only MariaDB server.
- Whether the events between two positions of a binary log change any data. A read-only primary still writes to its
  binary log, for example when it is rotated or flushed. Replicas that stop before and after such events have the same
  data.
- A replication account for a server without a channel: a former primary, or the second of two co-primaries. The order
  is: the result of the configured query on a server of the cluster (`user, password`); the account of the settings; the
  account that a MySQL replica has stored for its own channel, which primacy's account can read with
  `SELECT ON mysql.slave_master_info`. MariaDB stores it in a file that no client can read.
"""

import re
from collections.abc import Collection, Mapping, Sequence, Set
from contextlib import suppress
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.operations import StartReplica, Threads
from services.recovery.core.model.software import Software
from services.recovery.core.procedures.changes.context import GtidReadiness, QuerySession, ServerDetails
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.mysql.read_only_start import read_start_options
from services.recovery.execute.mysql.tables import open_memory_tables
from services.recovery.execute.session import (
    CLONE_PLUGIN,
    LOCK_WAIT_TIMEOUT,
    READ_TIMEOUT,
    Ahead,
    ApplicationSession,
    Applier,
    Client,
    CloneHistory,
    CommitWaits,
    OpenWrite,
)
from services.recovery.health.accounts import ReplicationUser, build_replication_users_query
from services.shared.group.record import SavedFlushing
from services.shared.mysql import application_sessions, commit_waits, privileges
from services.shared.mysql.auth_plugins import AuthPlugin, select_auth_plugins
from services.shared.mysql.binlog import listed_earlier_gtids
from services.shared.mysql.commit_waits import committed_position
from services.shared.mysql.dialect import MASK, SYSTEM_DATABASES, Dialect, Statement, identifier, literal
from services.shared.mysql.dialect import account as quoted_account
from services.shared.mysql.durable_settings import DURABLE_SETTINGS, POOL_WITHOUT_ADMIN_PORT, without_unused_variables
from services.shared.mysql.errors import InvalidResponse, MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.mysql.inspection import select_options
from services.shared.mysql.own_writes import continued_write_time, is_harmless
from services.shared.mysql.privileges import Task, grants_of, may_install_plugins, show_own_grants
from services.shared.mysql.process import process_of, select_process
from services.shared.mysql.read_only import (
    BINDS_ADMINISTRATORS,
    HAS_REFUSED_WRITES,
    LOCK_KEEPER,
    SELECT_LOCK_OUT,
    exempting_privilege,
    parse_switch,
    read_only_of,
    tx_read_only_of,
)
from services.shared.mysql.replication_status import (
    SELECT_APPLIERS,
    SELECT_CONNECTIONS,
    channels_from_rows,
    reported_span,
    rescue_channel_from_rows,
    select_filters,
    with_mysql_settings,
    with_status_settings,
)
from services.shared.mysql.results import Row
from services.shared.mysql.shared_secret import GIVE_TLS
from services.shared.runtime.clock import utc_now
from services.shared.topology.channel import AFTER_OTHER_WORKER, BinlogPosition, ReplicationChannel
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.server import Flavor, MariadbGtidState, SemiSync, ServerSettings, WaitCause
from services.shared.topology.value import altered
from services.shared.wording import first_few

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


def statements_of(session: SqlSession, reading: Ahead) -> Sequence[str]:
    dialect = session.dialect
    match reading:
        case Ahead.SERVER:
            return _select_server(dialect)
        case Ahead.END_OF_LOG:
            return (dialect.show_binary_log_status,)
        case Ahead.SEMI_SYNC:
            return _VARIABLES, _STATUS
        case Ahead.REFUSING_VARIABLES:
            return (_select_refusing(dialect),)
        case Ahead.ROW_LOCKERS:
            return (_ROW_LOCKERS,)
        case Ahead.READ_LOCK:
            return (_LOCK_PROBE.format(table=_NOT_TRANSACTIONAL) if dialect.mariadb else _LOCK_HOLDERS,)
        case Ahead.TABLE_LOCKS:
            return *statements_of(session, Ahead.READ_LOCK), _TABLES_IN_USE if dialect.mariadb else _TABLE_LOCKERS
        case Ahead.LOCK_OUT:
            return (SELECT_LOCK_OUT,) if dialect.mariadb else ()
        case _ if dialect.mariadb:  # It needs none of the others.
            return ()
        case Ahead.SETTINGS:
            return SELECT_CONNECTIONS, SELECT_APPLIERS, select_filters(dialect)
        case Ahead.WAITING_APPLIERS:
            select = _WAITING_APPLIERS if dialect.names_transactions else _COORDINATORS
            return (select.format(threads=_COORDINATOR_THREADS if dialect.lists_threads else _ONLY_COORDINATOR),)
        case Ahead.HALF_TRANSACTION:
            return (_HALVES,)
        case Ahead.STORED_ACCOUNT:
            return (_STORED + literal(""),)
        case Ahead.START_ACCOUNT:
            return (_NOT_STORED,)


def _select_server(dialect: Dialect) -> tuple[str, ...]:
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
    facts, channels, process = session.query(*_select_server(session.dialect))
    row: Row = facts[0]
    read_only, super_read_only = read_only_of(row)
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
        mariadb_gtid_state=MariadbGtidState(str(row["replica_position"] or ""), str(row["binlog_state"] or ""))
        if flavor is Flavor.MARIADB
        else None,
        reading=Reading(
            last_attempted_check_time=now, last_checked_time=now, last_seen_time=now, last_check_valid=True
        ),
    )
    state = replace(
        state,
        read_only_write_time=continued_write_time(known, state, now),
    )
    return session.normalized(state)


def read_settings(session: SqlSession, instance: Instance) -> Instance:
    """Read the channel settings of an instance that was just read.

    Values that the server does not show (no performance schema, or no privilege to read it) stay as known.
    """
    if session.dialect.mariadb or not (instance.channels or instance.upstreams):
        return instance  # Its replication status has them.
    try:
        connections, appliers, filters = session.query(*statements_of(session, Ahead.SETTINGS))
    except PrivilegeMissing, StatementFailed:
        return instance
    return replace(
        instance,
        channels=with_mysql_settings(instance.channels, connections, appliers, filters),
        upstreams=with_mysql_settings(instance.upstreams, connections, appliers, filters),
    )


def _as_known(known: Instance, channels: tuple[ReplicationChannel, ...]) -> tuple[ReplicationChannel, ...]:
    """Return channels, with the last known values for what their status does not show."""
    before = {channel.name: channel for channel in (*known.upstreams, *known.channels)}
    return tuple(_filled(channel, before[channel.name]) if channel.name in before else channel for channel in channels)


def _filled(channel: ReplicationChannel, before: ReplicationChannel) -> ReplicationChannel:
    period = before.heartbeat_period if channel.heartbeat_period is None else channel.heartbeat_period
    idle_time = before.idle_time if channel.endpoint == before.endpoint else None
    return replace(channel, heartbeat_period=period, settings=before.settings, idle_time=idle_time)


_VARIABLES: Final = "SHOW GLOBAL VARIABLES LIKE 'rpl\\_semi\\_sync\\_%'"
_STATUS: Final = "SHOW GLOBAL STATUS WHERE Variable_name LIKE 'Rpl_semi_sync_%' OR Variable_name LIKE 'Binlog_snap%'"


def read_semi_sync(session: SqlSession, instance: Instance) -> Instance:
    """Read the semi-synchronous settings and status of an instance; its priority stays as known.

    A replica acknowledges if the setting is on and its IO thread has adopted it.
    """
    variables, states = session.query(_VARIABLES, _STATUS)
    words = {_new_word(row): str(row["Value"]) for row in (*variables, *states)}
    if not variables:
        return replace(instance, semi_sync=SemiSync(priority=instance.semi_sync.priority))
    timeout_ms = _number(words, "source_timeout")
    enabled, taken_over = (parse_switch(words.get(f"replica_{name}")) for name in ("enabled", "status"))
    semi_sync = replace(
        instance.semi_sync,
        source_enabled=parse_switch(words.get("source_enabled")),
        source_status=parse_switch(words.get("source_status")),
        replica_status=taken_over,
        replica_enabled=enabled and (taken_over or not instance.replicating),
        wait_for_replica_count=1 if session.dialect.mariadb else _number(words, "source_wait_for_replica_count"),
        timeout=None if timeout_ms is None else reported_span(timeout_ms / 1000),
        wait_point=words.get("source_wait_point", ""),
        waits_without_replicas=parse_switch(words.get("source_wait_no_replica")),
        clients=_number(words, "source_clients"),
        unacknowledged_count=_number(words, "source_no_tx"),
        committed_position=committed_position(words) if session.dialect.mariadb else None,
    )
    return replace(instance, semi_sync=semi_sync)


_PERSISTED: Final = "SELECT VARIABLE_NAME AS name, VARIABLE_VALUE AS value FROM performance_schema.persisted_variables"
_AS_STARTED: Final = (
    "SELECT VARIABLE_NAME AS name, IF(GLOBAL_VALUE_ORIGIN = 'SQL', NULL, GLOBAL_VALUE) AS value"
    " FROM information_schema.SYSTEM_VARIABLES"
)
"""MariaDB shows the value that it started with only until a statement changes it."""
_OF_DURABILITY: Final = " WHERE LOWER(VARIABLE_NAME) REGEXP " + literal(
    f"^rpl_semi_sync_|read_only$|_net_timeout$|^(binlog_format|log_slave_updates|{'|'.join(DURABLE_SETTINGS)})$"
)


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


def _new_word(row: Row) -> str:
    name = str(row["Variable_name"]).lower().removeprefix("rpl_semi_sync_")
    return name.replace("master_", "source_").replace("slave", "replica")


def _number(words: Mapping[str, str], name: str) -> int | None:
    return int(words[name]) if name in words else None


_MYSQL_APPLIERS: Final = (
    "SELECT PROCESSLIST_ID AS id, PROCESSLIST_STATE AS state FROM performance_schema.threads"
    " WHERE NAME REGEXP '^thread/sql/(replica|slave)_(sql|worker)$'"
)
_MARIADB_APPLIERS: Final = (
    "SELECT ID AS id, STATE AS state FROM information_schema.processlist WHERE COMMAND IN ('Slave_SQL', 'Slave_worker')"
)
_SYSTEM_THREADS: Final = (
    "SELECT ID AS id, STATE AS state FROM information_schema.processlist"
    " WHERE USER = 'system user' AND STATE NOT REGEXP 'source|master'"
)
"""MySQL without the Performance Schema: only its states, which name the source, tell an IO thread from an applier."""
_ROW_LOCK_WAITS: Final = (
    "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
)
_NOT_EXECUTING: Final = re.compile(r"waiting|relay log", re.IGNORECASE)
"""Thread states of an applier that waits for a lock, for disk space or for events. That of a row lock is not shown."""


def _select_appliers(dialect: Dialect) -> str:
    if dialect.mariadb:
        return _MARIADB_APPLIERS
    return _MYSQL_APPLIERS if dialect.lists_threads else _SYSTEM_THREADS


def applier_activity(session: SqlSession) -> str:
    """Return the state of an applier thread that executes, such as `altering table`; empty if none is known to."""
    try:
        appliers, waits = session.query(_select_appliers(session.dialect), _ROW_LOCK_WAITS)
    except PrivilegeMissing, StatementFailed:
        return ""
    blocked = {row["id"] for row in waits}
    states = (str(row["state"]) for row in appliers if row["state"] and row["id"] not in blocked)
    return next((state for state in states if not _NOT_EXECUTING.search(state)), "")


_CHANGED_ROWS: Final = "SELECT trx_mysql_thread_id AS id, trx_rows_modified AS count FROM information_schema.innodb_trx"


def uncommitted_applier_rows(session: SqlSession) -> int:
    """Return how many rows the appliers have changed in their open transactions.

    Global counters would not do: on MySQL 5.7, the temporary tables of primacy's own queries raise them.
    """
    try:
        appliers, transactions = session.query(_select_appliers(session.dialect), _CHANGED_ROWS)
    except PrivilegeMissing, StatementFailed:
        return 0
    ids = {row["id"] for row in appliers}
    return sum(int(row["count"]) for row in transactions if row["id"] in ids)


_BINDS_ALL: Final = (
    f"SELECT @@GLOBAL.tx_read_only OR CONCAT(@@GLOBAL.read_only) = {literal(BINDS_ADMINISTRATORS)} AS all_bound"
)
_ACCOUNTS: Final = (
    "SELECT DISTINCT GRANTEE AS account FROM information_schema.user_privileges WHERE PRIVILEGE_TYPE = {privilege}"
    " AND SUBSTRING_INDEX(GRANTEE, '@', 1) <> QUOTE(SUBSTRING_INDEX(CURRENT_USER(), '@', 1)) ORDER BY GRANTEE"
)
_PRIVILEGED_CLIENTS: Final = (
    "SELECT DISTINCT CONCAT(user, '@', SUBSTRING_INDEX(host, ':', 1)) AS client FROM information_schema.processlist"
    " WHERE user NOT IN ('root', SUBSTRING_INDEX(USER(), '@', 1)) AND command NOT LIKE 'Binlog Dump%'"
    " AND QUOTE(user) IN (SELECT SUBSTRING_INDEX(GRANTEE, '@', 1) FROM information_schema.user_privileges"
    " WHERE PRIVILEGE_TYPE = {privilege})"
)
_PRIVILEGED_ACCOUNTS: Final = (
    "SELECT CONCAT(User, '@', Host) AS account FROM mysql.global_priv AS account"
    " WHERE (Host NOT IN ('', 'localhost', '127.0.0.1', '::1') AND User <> SUBSTRING_INDEX(USER(), '@', 1)"
    " OR @@event_scheduler = 'ON' AND HEX(CONCAT(User, '@', Host)) IN"
    " (SELECT HEX(DEFINER) FROM information_schema.EVENTS WHERE STATUS = 'ENABLED'))"
    " AND (CONCAT(QUOTE(User), '@', QUOTE(Host)) IN"
    " (SELECT GRANTEE FROM information_schema.user_privileges WHERE PRIVILEGE_TYPE = {privilege})"
    " OR EXISTS (SELECT 1 FROM mysql.global_priv AS role WHERE JSON_VALUE(role.Priv, '$.is_role')"
    " AND JSON_VALUE(role.Priv, '$.access') & (1 << 15 | 1 << 33) AND (role.User = 'PUBLIC'"
    " OR (account.User, account.Host) IN (SELECT User, Host FROM mysql.roles_mapping))))"
)
"""Roles can be nested, so each account with a role counts if any role has SUPER (bit 15) or READ_ONLY ADMIN (33)."""
_NAMED: Final = 5


def unbound_accounts(session: SqlSession) -> str | None:
    """Return the accounts that can still write to a read-only MariaDB server; empty: no account has the privilege.

    None: the server is read-only for every account, whatever its privileges.
    """
    if session.query(_BINDS_ALL)[0][0]["all_bound"]:
        return None
    privilege = exempting_privilege(session.dialect)
    accounts = [str(row["account"]) for row in session.query(_ACCOUNTS.format(privilege=literal(privilege)))[0]]
    if not accounts:
        return ""
    named = first_few(accounts, _NAMED)
    return f"{named} may still write ({privilege}): primacy's account needs SUPER to prevent it"


def lock_keeper(session: SqlSession) -> int | None:
    """Return the connection ID of the session of `KeepReadLock`; None: there is none."""
    keeper = session.query(f"SELECT {LOCK_KEEPER} AS id")[0][0]["id"]
    return None if keeper is None else int(keeper)


def has_refused_writes(session: SqlSession) -> bool:
    return bool(session.query(f"SELECT {HAS_REFUSED_WRITES} AS refused")[0][0]["refused"])


def privileged_clients(session: SqlSession) -> set[str]:
    """Return the connected clients whose accounts MariaDB's `read_only` does not bind, except root and primacy."""
    select = _PRIVILEGED_CLIENTS.format(privilege=literal(exempting_privilege(session.dialect)))
    return {str(row["client"]) for row in session.query(select)[0]}


def privileged_accounts(session: SqlSession) -> set[str]:
    select = _PRIVILEGED_ACCOUNTS.format(privilege=literal(exempting_privilege(session.dialect)))
    return {str(row["account"]) for row in session.query(select)[0]}


_MAX_EVENTS: Final = 1000
"""More events than this mean that the server was writable, or would take too long to check."""
_ENDS: Final = ("Rotate", "Stop")
"""The last event of a closed log."""
_BEGIN: Final = 4
"""Offset of the first event."""


def end_of_log(session: SqlSession) -> BinlogPosition | None:
    rows = session.query(session.dialect.show_binary_log_status)[0]
    return BinlogPosition(str(rows[0]["File"]), int(rows[0]["Position"])) if rows else None


def changes_data(session: SqlSession, since: BinlogPosition, until: BinlogPosition) -> bool:
    """Return whether a server may have changed data between two positions; unreadable events count as changes."""
    if since == until:
        return False
    if not until.follows(since):
        return True  # The log was reset.
    try:
        files = [str(row["Log_name"]) for row in session.query("SHOW BINARY LOGS")[0]]
        if since.file not in files or until.file not in files:
            return True
        *closed, last = files[files.index(since.file) : files.index(until.file) + 1]
        return any(shows_change(_events(session, file, since)) for file in closed) or shows_change(
            _events(session, last, since), until.position
        )
    except MysqlError:
        return True


def _events(session: SqlSession, file: str, since: BinlogPosition) -> Sequence[Row]:
    begin = f" FROM {since.position:d}" if file == since.file else ""
    return session.query(f"SHOW BINLOG EVENTS IN {literal(file)}{begin} LIMIT {_MAX_EVENTS}")[0]


def shows_change(events: Sequence[Row], upto: int | None = None) -> bool:
    """Return whether events of one log may have changed data; missing events count as changes.

    Args:
        events: Rows of `SHOW BINLOG EVENTS`.
        upto: Offset at which the check ends; None: the end of a closed log.
    """
    affected = [row for row in events if upto is None or int(row["Pos"]) < upto]
    if len(affected) >= _MAX_EVENTS or not all(is_harmless(row) for row in affected):
        return True
    if upto is None:
        return not affected or affected[-1]["Event_type"] not in _ENDS
    return (int(affected[-1]["End_log_pos"]) if affected else _BEGIN) < upto


_STORED: Final = "mysql.slave_master_info WHERE Channel_name = "
_NOT_STORED: Final = "SELECT Channel_name AS channel FROM mysql.slave_master_info WHERE User_name = ''"
"""Channels started with `START REPLICA USER=… PASSWORD=…`, which keeps the account in memory only."""
_OPERATORS_SESSION: Final = "SET SESSION sql_mode = @@GLOBAL.sql_mode"
_OUR_SESSION: Final = "SET SESSION sql_mode = 0"


def replication_account(session: SqlSession, channel: str) -> ReplicationAccount | None:
    credentials = session.credentials
    if credentials.query:
        account = _first(session, _OPERATORS_SESSION, credentials.query.rstrip("; \n"), _OUR_SESSION)
        if account is not None:
            return account
    return credentials.account or stored_account(session, channel)


def stored_account(session: SqlSession, channel: str) -> ReplicationAccount | None:
    if session.dialect.mariadb:
        return None
    source = _STORED + literal(channel)
    if not session.lacks_tls:
        return _first(session, f"SELECT User_name AS user, User_password AS password FROM {source}")  # noqa: S608
    account = _first(session, f"SELECT User_name AS user, '' AS password FROM {source}")  # noqa: S608
    password = None if account is None else session.read_secret("User_password", source)
    return None if account is None or password is None else ReplicationAccount(account.user, password)


def replication_accounts(session: SqlSession, user: str) -> list[ReplicationUser]:
    (rows,) = session.query(build_replication_users_query(session.dialect))
    return [ReplicationUser.of(row) for row in rows if row["name"] == user]


def may_replicate(session: SqlSession, user: str) -> bool:
    try:
        return any(not account.has_expired for account in replication_accounts(session, user))
    except PrivilegeMissing, StatementFailed:
        return True


def lacks_replication_account(session: SqlSession, replica: Instance) -> bool:
    """Return whether a replica could not connect to a source again once its IO thread has stopped."""
    in_use = {channel.name for channel in replica.channels_in_use if channel.names_source}
    if session.dialect.mariadb or not in_use:
        return False
    not_stored = in_use.intersection(str(row["channel"]) for row in session.query(_NOT_STORED)[0])
    return any(replication_account(session, channel) is None for channel in not_stored)


def with_account(session: SqlSession, start: StartReplica) -> Statement:
    """Return a statement that starts a MySQL channel, with an account if the server has stored none.

    Without one the IO thread stops with error 13117: an account given by `START REPLICA USER=… PASSWORD=…` is lost when
    that thread stops. On a server with several channels, nothing is added unless the statement names one.
    """
    (plain,) = start.sql(session.dialect)
    if session.dialect.mariadb or Threads.IO not in start.threads:  # MariaDB always stores the account.
        return Statement(plain)
    try:
        channels = [str(row["channel"]) for row in session.query(_NOT_STORED)[0]]
    except PrivilegeMissing, StatementFailed:
        return Statement(plain)
    affected = [channel for channel in channels if start.channel in (None, channel)]
    account = replication_account(session, affected[0]) if len(affected) == 1 else None
    if account is None:
        return Statement(plain)
    (unnamed,) = altered(start, channel=None).sql(session.dialect)
    login = f"USER = {literal(account.user)} PASSWORD = {MASK}"
    return Statement(f"{unnamed} {login} FOR CHANNEL {literal(affected[0])}", account.password)


def _first(session: SqlSession, *queries: str) -> ReplicationAccount | None:
    """Return the account in the first row of a query; None if it is refused or returns no account."""
    try:
        rows = [row for result in session.query(*queries) for row in result]
    except PrivilegeMissing, StatementFailed:
        return None
    return _account(rows[0]) if rows else None


def _account(row: Row) -> ReplicationAccount | None:
    values = [str(value) for value in row.values() if value is not None]
    return ReplicationAccount(values[0], values[1]) if len(values) >= 2 and values[0] else None


_KEPT_USERS: Final = ("system user", "event_scheduler", "mysql.session", "mysql.infoschema", "mysql.sys")
_SESSIONS: Final = (
    "SELECT ID AS id, USER AS user, COMMAND AS command, STATE AS state,"
    " SUBSTRING_INDEX(CURRENT_USER(), '@', 1) AS me, CONNECTION_ID() AS mine FROM "
)
_QUEUED: Final = "Waiting for global read lock"
_LOCKING: Final = (_QUEUED, "Waiting for table flush", "Waiting for commit lock")
_UNCOMMITTED: Final = "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_rows_modified > 0"
_BINLOG_CACHES: Final = "SHOW GLOBAL STATUS LIKE 'Binlog%cache_use'"
_CACHE_COUNTERS: Final = ("binlog_cache_use", "binlog_stmt_cache_use")
_SHARED_LOCK_HOLDERS: Final = (
    "SELECT DISTINCT threads.PROCESSLIST_ID AS id FROM performance_schema.metadata_locks AS locks"
    " JOIN performance_schema.threads AS threads ON threads.THREAD_ID = locks.OWNER_THREAD_ID"
    " WHERE locks.OBJECT_TYPE IN ({objects}) AND locks.LOCK_TYPE = 'SHARED'"
    " AND threads.PROCESSLIST_ID <> CONNECTION_ID()"
)
_LOCK_HOLDERS: Final = _SHARED_LOCK_HOLDERS.format(objects="'GLOBAL', 'COMMIT'")
_BACKUP_LOCK_HOLDERS: Final = _SHARED_LOCK_HOLDERS.format(objects="'BACKUP LOCK'")
_TABLE_LOCKERS: Final = (
    "SELECT DISTINCT threads.PROCESSLIST_ID AS id FROM performance_schema.table_handles AS handles"
    " JOIN performance_schema.threads AS threads ON threads.THREAD_ID = handles.OWNER_THREAD_ID"
    " LEFT JOIN performance_schema.events_statements_current AS statements"
    " ON statements.THREAD_ID = threads.THREAD_ID AND statements.NESTING_EVENT_LEVEL = 0"
    " WHERE handles.EXTERNAL_LOCK IS NOT NULL AND threads.NAME NOT REGEXP '^thread/sql/(replica|slave)_'"
    " AND (threads.PROCESSLIST_COMMAND = 'Sleep' OR statements.EVENT_ID >= handles.OWNER_EVENT_ID)"
)
"""Sessions with a table that an earlier statement has locked. The metadata lock of mysqldump's `LOCK TABLES … READ
LOCAL` is that of any query. A handle has the ID of the session's next event, which on MySQL 5.7 is the next statement.
"""
_ROW_LOCKERS: Final = "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_rows_locked > 0"
_MAY_LOCK: Final = (
    "SELECT DISTINCT GRANTEE AS account FROM information_schema.user_privileges"
    " WHERE PRIVILEGE_TYPE IN ('RELOAD', 'SUPER')"
)
"""Both `FLUSH TABLES WITH READ LOCK` and `BACKUP STAGE` need RELOAD: backup accounts have it, applications do not."""
_LOCK_PROBE: Final = "SET STATEMENT lock_wait_timeout = 0 FOR SELECT 1 FROM {table} LIMIT 0 FOR UPDATE"
"""MariaDB does not show which session holds a lock. This fails under `FLUSH TABLES WITH READ LOCK`, under a lock on
the table and, if the table is not transactional, under `BACKUP STAGE BLOCK_COMMIT`."""
_NOT_TRANSACTIONAL: Final = "mysql.help_topic"
_SHORTEN_LOCK_WAIT: Final = "SET @lock_wait_timeout = @@SESSION.lock_wait_timeout, SESSION lock_wait_timeout = 1"
_RESTORE_LOCK_WAIT: Final = "SET SESSION lock_wait_timeout = @lock_wait_timeout"
_WAITING_LOCK_PROBE: Final = "SELECT 1 FROM mysql.help_topic LIMIT 0 FOR UPDATE"
"""The probe for MySQL 5.7, whose minimum timeout is 1 s. It waits for the lock before `super_read_only` refuses it."""
_EVENT_LOCK_PROBE: Final = "ALTER EVENT mysql.no_such_event_of_primacy DISABLE"
"""The probe for later versions, on which `FOR UPDATE` needs a privilege to write. It always fails, so it is never
logged. `super_read_only` refuses it at once, so on a replica only a waiting applier shows the lock."""
_TABLES_IN_USE: Final = "SHOW OPEN TABLES WHERE In_use > 0"
_MAX_TABLES: Final = 100
"""A dump locks all tables of a database, so a part of those in use shows it."""
_EVENTS: Final = (
    "SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name, DEFINER AS definer FROM information_schema.EVENTS"
    " WHERE STATUS <> 'ENABLED'"
)
_WAITING: Final = (
    "SELECT DISTINCT CONCAT(user, '@', SUBSTRING_INDEX(host, ':', 1)) AS client FROM information_schema.processlist"
    " WHERE state IN ('Waiting for backup lock', 'Waiting for global read lock')"
    " AND command NOT IN ('Killed', 'Daemon') AND user NOT IN ('system user', SUBSTRING_INDEX(USER(), '@', 1))"
    " ORDER BY client"
)
"""The event scheduler is a daemon. It waits only to store the time of a run, which is not logged."""
_WRITING: Final = (
    "SELECT trx_mysql_thread_id AS id, trx_rows_modified AS row_count, COALESCE(TIMESTAMPDIFF(SECOND,"
    " CONVERT_TZ(trx_started, 'SYSTEM', @@SESSION.time_zone), NOW()), 0) AS age_s"
    " FROM information_schema.innodb_trx WHERE trx_mysql_thread_id > 0"
)
_CHANGING: Final = (
    "SELECT trx_id AS id, trx_mysql_thread_id AS session FROM information_schema.innodb_trx"
    " WHERE trx_rows_modified > 0 AND trx_state = 'RUNNING'"
)
_XA_PREPARES: Final = "SHOW GLOBAL STATUS LIKE 'Com_xa_prepare'"
_RUNNING: Final = (
    "SELECT ID AS id, TIME AS age_s, HEX(LEFT(INFO, 500)) AS beginning FROM {processlist}"
    " WHERE COMMAND IN ('Query', 'Execute') AND TIME >= 1 AND COALESCE(STATE, '') NOT LIKE 'Waiting%'"
)
"""A statement may contain bytes of any character set."""
_WRITE: Final = re.compile(
    rb"(?:\s|/\*.*?\*/)*+(?:(?P<definition>ALTER|CREATE|DROP|OPTIMIZE|REPAIR|TRUNCATE)|DELETE|INSERT|LOAD|REPLACE|UPDATE)\b",
    re.IGNORECASE | re.DOTALL,
)
_IDLE: Final = (
    "SELECT 1 FROM performance_schema.replication_applier_status_by_coordinator c"
    " WHERE c.SERVICE_STATE = 'ON' AND c.PROCESSING_TRANSACTION = '' AND c.CHANNEL_NAME = {channel}"
    " AND NOT EXISTS (SELECT 1 FROM performance_schema.replication_applier_status_by_worker w"
    " WHERE w.CHANNEL_NAME = c.CHANNEL_NAME AND w.APPLYING_TRANSACTION <> '')"
)
_WAITING_APPLIERS: Final = (
    "SELECT c.CHANNEL_NAME AS channel, t.PROCESSLIST_ID AS id, a.LAST_PROCESSED_TRANSACTION = '' AS alone,"
    " EXISTS (SELECT 1 FROM performance_schema.replication_applier_status_by_worker w"
    " WHERE w.CHANNEL_NAME = c.CHANNEL_NAME AND w.APPLYING_TRANSACTION <> ''"
    " AND w.APPLYING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP <> c.QUEUEING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP)"
    " AS busy"
    " FROM performance_schema.replication_connection_status c"
    " JOIN performance_schema.replication_applier_status_by_coordinator a USING (CHANNEL_NAME)"
    " JOIN {threads}"
    " WHERE c.SERVICE_STATE <> 'ON' AND c.QUEUEING_TRANSACTION <> ''"
    " AND a.PROCESSING_TRANSACTION = c.QUEUEING_TRANSACTION"
    " AND a.PROCESSING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP = c.QUEUEING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP"
    " AND c.LAST_QUEUED_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP <> c.QUEUEING_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP"
)
"""MySQL: coordinators of appliers that wait for the rest of a transaction.

Without GTID all transactions have the name `ANONYMOUS`, and are distinguished by their commit time on the source. Two
consecutive ones may have the same microsecond; these are not taken for a half transaction. `alone`: the applier has
found nothing else since its start. `busy`: a worker is still applying an earlier transaction.

"""
_COORDINATORS: Final = (
    "SELECT a.CHANNEL_NAME AS channel, t.PROCESSLIST_ID AS id"
    " FROM performance_schema.replication_applier_status_by_coordinator a"
    " JOIN {threads}"
    " JOIN performance_schema.replication_connection_status c USING (CHANNEL_NAME) WHERE c.SERVICE_STATE <> 'ON'"
)
"""MySQL 5.7 does not show what an applier waits for. Only parallel appliers block a stop, and have a coordinator."""
_COORDINATOR_THREADS: Final = "performance_schema.threads t ON t.THREAD_ID = a.THREAD_ID"
_ONLY_COORDINATOR: Final = (
    "(SELECT ID AS PROCESSLIST_ID FROM information_schema.processlist"
    " WHERE USER = 'system user' AND STATE LIKE '%has read all relay log%') t ON a.SERVICE_STATE = 'ON'"
    " AND (SELECT COUNT(*) FROM performance_schema.replication_applier_status WHERE SERVICE_STATE = 'ON') = 1"
)
"""Without the Performance Schema, the thread of a channel is known only if no other channel has an applier."""
_HALVES: Final = "SELECT 1 FROM performance_schema.replication_connection_status WHERE QUEUEING_TRANSACTION <> ''"
_HAS_WORKERS: Final = "SELECT 1 FROM DUAL WHERE @@GLOBAL.slave_parallel_threads > 0"
_BUSY_WORKERS: Final = (
    "SELECT 1 FROM information_schema.processlist"
    " WHERE COMMAND = 'Slave_worker' AND NOT STATE <=> 'Waiting for work from SQL thread'"
)
_HAS_READ_ALL: Final = "has read all relay log"
"""No server has a state number for this. An applier without workers has then applied everything it read."""
_AWAITS_WORKERS: Final = (
    "SELECT 1 FROM performance_schema.replication_applier_status_by_coordinator c WHERE c.CHANNEL_NAME = {channel}"
    " AND (c.PROCESSING_TRANSACTION <> '' OR c.LAST_PROCESSED_TRANSACTION <> '' AND NOT EXISTS ("
    "SELECT 1 FROM performance_schema.replication_applier_status_by_worker w WHERE w.CHANNEL_NAME = c.CHANNEL_NAME AND"
    " w.LAST_APPLIED_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP = c.LAST_PROCESSED_TRANSACTION_IMMEDIATE_COMMIT_TIMESTAMP))"
)
"""MySQL: no worker has applied the last transaction of the coordinator. Once one has, a stop completes all others."""
_IS_PARALLEL: Final = (
    "SELECT 1 FROM DUAL WHERE @@GLOBAL.slave_parallel_workers > 0"
    " OR EXISTS (SELECT 1 FROM performance_schema.replication_applier_status_by_coordinator)"
)
"""MySQL 5.7 does not show whether workers have finished. A change of the variable takes effect at the next start."""
_SESSION: Final = (
    "SELECT ID, USER, COMMAND, USER = SUBSTRING_INDEX(CURRENT_USER(), '@', 1) AS OURS"
    " FROM information_schema.processlist WHERE ID = "
)
_FAILED: Final = (
    "SELECT {column} AS gtid FROM performance_schema.replication_applier_status_by_worker"  # noqa: S608
    f" WHERE LAST_ERROR_NUMBER NOT IN {(0, *sorted(AFTER_OTHER_WORKER))} AND CHANNEL_NAME = {{channel}}"
    " ORDER BY WORKER_ID"
)
"""The transactions that have stopped an applier, without those that only waited for their turn to commit."""
_GTIDS: Final = (
    "SELECT @@GLOBAL.gtid_mode AS mode, @@server_uuid AS uuid, @@GLOBAL.gtid_owned AS owned,"
    " @@GLOBAL.gtid_executed AS executed"
)
"""A GTID is first owned and then executed, so this order misses none."""
_PLUGINS: Final = "SELECT PLUGIN_NAME AS name FROM information_schema.plugins WHERE PLUGIN_STATUS = 'ACTIVE'"
ANY_TABLE: Final = (
    "SELECT CONCAT(table_schema, '.', table_name) AS name FROM information_schema.tables"  # noqa: S608
    f" WHERE table_schema NOT IN {SYSTEM_DATABASES} LIMIT 1"
)
_PROGRESS: Final = "SELECT SUM(DATA) AS copied, SUM(ESTIMATE) AS total FROM performance_schema.clone_progress"
_COMPLETED: Final = "SELECT BEGIN_TIME FROM performance_schema.clone_status WHERE STATE = 'Completed'"
_DROPPED: Final = (
    "SELECT BEGIN_TIME FROM performance_schema.clone_progress WHERE STAGE = 'DROP DATA' AND STATE <> 'Not Started'"
)
_RECORDS_STAGES: Final = "SELECT 1 AS enabled FROM DUAL WHERE @@performance_schema"
_MAY_DONATE: Final = "SELECT 1 AS granted FROM mysql.global_grants WHERE USER = {} AND PRIV = 'BACKUP_ADMIN'"
_HAS_ROLE: Final = "SELECT 1 AS granted FROM mysql.role_edges WHERE TO_USER = {}"
"""An account with a role is assumed to have the privilege."""


def wrote_since_start(session: SqlSession) -> bool | None:
    """Return whether the server has written transactions of its own since its start; None = not reported.

    Every transaction of a client uses one of two caches before it is written, and both are counted.
    """
    counted = session.query(_BINLOG_CACHES)[0]
    counts = [int(row["Value"]) for row in counted if row["Variable_name"].lower() in _CACHE_COUNTERS]
    return any(counts) if len(counts) == len(_CACHE_COUNTERS) else None


_MAX_FILES: Final = 10
"""Each start and each rotation adds a file, and each file takes up to three round trips."""
_STOP_EVENT_BYTES: Final = (23, 19)
"""With a checksum, and without one."""
_ENCRYPTION_HEADER_BYTES: Final = 512
"""They count in the size of a file, but not in its positions."""
_NO_EVENT_THERE: Final = 1220


def was_shut_down(session: SqlSession, server: Instance) -> bool | None:
    """Return whether a server was shut down normally after its last own transaction; None = not known.

    A normal shutdown ends the binary log with a `Stop` event, and a crash does not.
    """
    try:
        files = session.query("SHOW BINARY LOGS")[0] if _has_own_beyond(server, "") else ()
        for file in reversed(files[-_MAX_FILES:]):
            if file is not files[-1] and _ends_with_stop(session, file):
                return True
            head = session.query(f"SHOW BINLOG EVENTS IN {literal(str(file['Log_name']))} LIMIT 3")[0]
            if (earlier := listed_earlier_gtids(head)) is not None and _has_own_beyond(server, earlier):
                return False
    except InvalidResponse:
        raise
    except PrivilegeMissing, StatementFailed:
        pass
    return None


def _has_own_beyond(server: Instance, earlier: str) -> bool:
    """Return whether a server has written a transaction after the GTID state at the head of a binary log."""
    if server.mariadb_gtid_state is None:
        own = MysqlGtidSet.parse(server.executed_gtid_set).only_uuids([server.server_uuid])
        return bool(own - MysqlGtidSet.parse(earlier))
    logged, before = newest_by_server(server.mariadb_gtid_state.binlog_state), newest_by_server(earlier)
    return any(origin[1] == server.server_id and number != before.get(origin) for origin, number in logged.items())


def _ends_with_stop(session: SqlSession, file: Row) -> bool:
    """Read only where that event would begin: a scan of a whole file takes longer than a fence may."""
    end = int(file["File_size"]) - (_ENCRYPTION_HEADER_BYTES if file.get("Encrypted") == "Yes" else 0)
    for size in _STOP_EVENT_BYTES:
        try:
            events = session.query(f"SHOW BINLOG EVENTS IN {literal(str(file['Log_name']))} FROM {end - size:d}")[0]
        except StatementFailed as error:
            if error.number != _NO_EVENT_THERE:
                raise
        else:
            if any(event["Event_type"] == "Stop" for event in events):
                return True
    return False


def refusing_variables(session: SqlSession) -> list[str]:
    """Return the variables that are on and refuse the writes of applications."""
    row = session.query(_select_refusing(session.dialect))[0][0]
    return [name for name in _refusing_names(session.dialect) if parse_switch(row[name]) is not False]


def _refusing_names(dialect: Dialect) -> list[str]:
    names = ["read_only", dialect.transaction_read_only_variable, "innodb_read_only"]
    return names if dialect.mariadb else [*names, "offline_mode"]


def _select_refusing(dialect: Dialect) -> str:
    return f"SELECT {', '.join(f'@@GLOBAL.{name} AS {name}' for name in _refusing_names(dialect))}"


def is_locked(session: SqlSession, *, tables: bool = False) -> bool:
    if not session.dialect.mariadb:
        if lock_holders(session, tables=tables):
            return True
        return session.dialect.may_hide_metadata_locks and _has_hidden_lock(session)
    probed = [_NOT_TRANSACTIONAL]
    for row in session.query(_TABLES_IN_USE)[0] if tables else ():
        with suppress(ValueError):
            probed.append(f"{identifier(str(row['Database']))}.{identifier(str(row['Table']))}")
    return _is_lock_wait_timeout(session, [_LOCK_PROBE.format(table=table) for table in probed[:_MAX_TABLES]])


def _has_hidden_lock(session: SqlSession) -> bool:
    """Return whether a session holds the global read lock on a MySQL server that does not list its locks."""
    is_recent = session.dialect.divides_super
    if is_recent and any(client.awaits_lock for client in clients(session)):
        return True
    probe = _EVENT_LOCK_PROBE if is_recent else _WAITING_LOCK_PROBE
    is_blocked = _is_lock_wait_timeout(session, (_SHORTEN_LOCK_WAIT, probe), 3 * READ_TIMEOUT)
    session.query(_RESTORE_LOCK_WAIT)  # An error ends the statements of a round trip.
    return is_blocked


def _is_lock_wait_timeout(session: SqlSession, probes: Sequence[str], within: timedelta = READ_TIMEOUT) -> bool:
    try:
        session.query(*probes, within=within)
    except (PrivilegeMissing, StatementFailed) as error:
        return error.number == LOCK_WAIT_TIMEOUT
    return False


def lock_holders(session: SqlSession, *, tables: bool = False) -> list[int]:
    """Return the sessions of a MySQL server that hold a lock or wait for it, which blocks writes too."""
    try:
        results = session.query(_LOCK_HOLDERS, *([_TABLE_LOCKERS] if tables else []))
        return [int(row["id"]) for rows in results for row in rows]
    except PrivilegeMissing, StatementFailed:  # MySQL 5.7 may not have this table.
        return []


def backup_lock_holders(session: SqlSession) -> set[int]:
    try:
        (rows,) = session.query(_BACKUP_LOCK_HOLDERS)
    except PrivilegeMissing, StatementFailed:
        return set()
    return {int(row["id"]) for row in rows}


def has_read_all(session: SqlSession, channel: str) -> bool:
    if session.dialect.names_transactions:
        return _has_read_all(session, channel, _AWAITS_WORKERS.format(channel=literal(channel)))
    return _has_read_all(session, channel, _HAS_WORKERS if session.dialect.mariadb else _IS_PARALLEL)


def _has_read_all(session: SqlSession, channel: str, select_busy_workers: str) -> bool:
    channels, may_apply = session.query(session.dialect.show_replication_status, select_busy_workers)
    (status,) = (row for row in channels if row.get("Channel_Name", row.get("Connection_name")) == channel)
    state = status.get("Replica_SQL_Running_State", status.get("Slave_SQL_Running_State"))
    return _HAS_READ_ALL in str(state) and not may_apply


def read_details(session: SqlSession, request: ChangeRequest, instance: Instance) -> ServerDetails:
    """Return what only the planner of this kind of change needs."""
    names = [request.channel, *(channel.name for channel in instance.channels), ""]
    channel = next(name for name in names if name is not None)
    match request.kind:
        case ChangeKind.PURGE_BINARY_LOGS:
            return _binary_logs(session, with_gtids=not request.check_only)
        case ChangeKind.KILL_QUERY:
            return ServerDetails(session=_session(session.query(f"{_SESSION}{request.connection_id:d}")[0]))
        case ChangeKind.SKIP_TRANSACTION:
            return ServerDetails(failed_transaction=_failed_transaction(session, channel))
        case ChangeKind.MAKE_CO_PRIMARY:
            account = replication_account(session, channel)
            return ServerDetails(replication_user=account.user if account is not None else "")
        case ChangeKind.ENABLE_CLUSTER_GTID if not session.dialect.mariadb:
            return ServerDetails(gtid_readiness=gtid_readiness(session))
        case _:
            return ServerDetails()


_MAX_LOG_HEADS: Final = 2000
_HEADS_AT_ONCE: Final = 50


def _binary_logs(session: SqlSession, *, with_gtids: bool) -> ServerDetails:
    """Return the binary logs. Only the oldest `_MAX_LOG_HEADS` get their GTIDs, so a purge ends there."""
    rows, (base,) = session.query("SHOW BINARY LOGS", "SELECT @@log_bin_basename AS name")
    names = [str(row["Log_name"]) for row in rows[: _MAX_LOG_HEADS if with_gtids else 0]]
    earlier: dict[str, str | None] = {}
    with suppress(PrivilegeMissing, StatementFailed):  # A file may have just expired.
        for start in range(0, len(names), _HEADS_AT_ONCE):
            batch = names[start : start + _HEADS_AT_ONCE]
            heads = session.query(*(f"SHOW BINLOG EVENTS IN {literal(name)} LIMIT 3" for name in batch))
            earlier.update(zip(batch, map(listed_earlier_gtids, heads), strict=True))
    logs = (LogFile(str(row["Log_name"]), int(row["File_size"]), earlier.get(str(row["Log_name"]))) for row in rows)
    return ServerDetails(binary_logs=tuple(logs), log_directory=str(base["name"] or "").rpartition("/")[0])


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


def _session(rows: Sequence[Row]) -> QuerySession | None:
    if not rows:
        return None
    row = rows[0]
    return QuerySession(int(row["ID"]), str(row["USER"]), str(row["COMMAND"]), ours=bool(row["OURS"]))


def _failed_transaction(session: SqlSession, channel: str) -> str:
    dialect = session.dialect
    if dialect.mariadb:  # Its table has no such column.
        return ""
    column = "APPLYING_TRANSACTION" if dialect.names_transactions else "LAST_SEEN_TRANSACTION"
    try:
        rows = session.query(_FAILED.format(column=column, channel=literal(channel)))[0]
    except PrivilegeMissing, StatementFailed:
        return ""
    return str(rows[0]["gtid"]) if rows else ""


def why_cannot_receive(session: SqlSession, plugins: Set[str] = CLONE_PLUGIN) -> str:
    """Return the privileges that are missing to make a MySQL server a clone, with the remedy; empty if none are."""
    grants = _grants(session)
    if refusal := _why_clone_leaks(session):
        return refusal
    if missing := privileges.missing_privileges(grants, [Task.CLONE], session.dialect):
        return _lacks(session, ", ".join(missing))
    return _why_no_plugins(session, grants, plugins)


def why_cannot_donate(session: SqlSession) -> str:
    """Return the privileges that are missing to clone from a MySQL server, with the remedy; empty if none are.

    The recipient logs in from its own host, so any account with the right name counts.
    """
    grants, credentials = _grants(session), session.credentials
    if refusal := _why_clone_leaks(session):
        return refusal
    if credentials.cloning is not None:
        user = literal(credentials.cloning.user)
        if not any(session.query(_MAY_DONATE.format(user), _HAS_ROLE.format(user))):
            return f"account {credentials.cloning.user} lacks BACKUP_ADMIN on {session.key}: create it, and grant that"
    elif "BACKUP_ADMIN" in privileges.missing_privileges(grants, [Task.CLONE], session.dialect):
        return _lacks(session, "BACKUP_ADMIN")
    return _why_no_plugins(session, grants, CLONE_PLUGIN)


def _why_clone_leaks(session: SqlSession) -> str:
    """Return a refusal for a server without TLS: `CLONE` cannot be prepared, and the copy has stored passwords."""
    if not session.lacks_tls or session.dialect.mariadb:
        return ""
    return f"{session.key} has no TLS, so a clone would reveal passwords on the network: {GIVE_TLS}"


def _why_no_plugins(session: SqlSession, grants: Sequence[str], plugins: Set[str]) -> str:
    if may_install_plugins(grants) or plugins <= active_plugins(session):
        return ""
    return _lacks(session, "INSERT", table="mysql.plugin")


def _grants(session: SqlSession) -> list[str]:
    return grants_of(session.query(*show_own_grants(session.dialect)))


def _current_user(session: SqlSession) -> str:
    return str(session.query("SELECT CURRENT_USER() AS account")[0][0]["account"])


def _lacks(session: SqlSession, names: str, table: str = "") -> str:
    grantee = quoted_account(_current_user(session))
    missing = f"{names} on {table}" if table else names
    grant = f"GRANT {names} ON {table or '*.*'} TO {grantee}"
    return f"recovery's account lacks {missing} on {session.key}: run `{grant}` on the primary"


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


def clients(session: SqlSession, *, stalled: bool = False) -> list[Client]:
    if stalled:  # The table may need a temporary file.
        own = {"me": session.user, "mine": session.connection_id}
        rows: Sequence[Row] = [
            {name.lower(): value for name, value in row.items()} | own for row in session.query("SHOW PROCESSLIST")[0]
        ]
    else:
        rows = session.query(f"{_SESSIONS}{session.dialect.processlist}")[0]
    _require_own_session(session, rows)
    return [_client(row) for row in rows if row["id"] != row["mine"]]


def _require_own_session(session: SqlSession, rows: Sequence[Row]) -> None:
    """Raise `StatementFailed` for a process list that lacks the session which has read it: it may lack any other."""
    if not any(row["id"] == session.connection_id for row in rows):
        problem = "its process list is incomplete: check the variables that begin with performance_schema"
        raise StatementFailed(str(session.key), 0, problem)


def _client(row: Row) -> Client:
    is_kept = row["user"] in (*_KEPT_USERS, row["me"]) or str(row["command"]).startswith(("Binlog Dump", "Daemon"))
    return Client(
        int(row["id"]),
        str(row["user"]),
        is_application=not is_kept,
        is_own=row["user"] == row["me"],
        is_idle=row["command"] == "Sleep",
        is_queued=row["state"] == _QUEUED,
        awaits_lock=row["state"] in (*_LOCKING, commit_waits.BACKUP_LOCK),
        is_receiver=row["command"] == "Slave_IO",
    )


def application_activity(session: SqlSession) -> list[ApplicationSession]:
    # Transactions are read last, so they are current for each session whose activity is still the same later.
    rows, (status,), *others = session.query(
        application_sessions.select_sessions(session.dialect),
        application_sessions.INNODB_STATUS,
        *([application_sessions.MYSQL_BUSY] if session.dialect.lists_threads else []),
    )
    _require_own_session(session, rows)
    transactions = application_sessions.in_transaction(str(status["Status"]))
    busy = {int(row["id"]) for result in others for row in result} | (transactions or set())
    return [
        ApplicationSession(
            client.id,
            int(row["activity"] or 0),
            is_busy=not client.is_idle or transactions is None or client.id in busy,
            age=timedelta(seconds=int(row["age_s"] or 0)),
            closes_itself=row["holder"] is not None,
            has_pinged=bool(row["has_pinged"]),
            # MySQL counts the seconds that have begun, so 1 may be a millisecond.
            min_lifetime=timedelta(seconds=max(int(row["age_s"] or 0) - 1, 0), milliseconds=int(row["idle_ms"] or 0)),
        )
        for row in rows
        if (client := _client(row)).is_application and client.user != session.credentials.reader_user
    ]


def count_commit_waits(session: SqlSession) -> CommitWaits:
    status = {_new_word(row): str(row["Value"]) for row in session.query(_STATUS)[0]}
    names = "yes_tx", "no_tx", "tx_waits", "tx_wait_time"
    acknowledged, unacknowledged, waits, wait_us = (_number(status, f"source_{name}") or 0 for name in names)
    return CommitWaits(acknowledged, unacknowledged, waits, timedelta(microseconds=wait_us))


def has_waiting_commits(session: SqlSession) -> bool:
    return any(_new_word(row) == "source_wait_sessions" and int(row["Value"]) for row in session.query(_STATUS)[0])


def waiting_statements(session: SqlSession) -> set[int]:
    select = "SELECT QUERY_ID AS id FROM information_schema.processlist WHERE STATE LIKE 'Waiting for semi-sync ACK%'"
    return {int(row["id"]) for row in session.query(select)[0]}


def wait_cause(session: SqlSession) -> WaitCause | None:
    (sessions,) = session.query(commit_waits.select_sessions(session.dialect))
    return commit_waits.wait_cause(session.dialect.flavor, sessions, log_locked=True)


def uncommitted(session: SqlSession) -> set[int]:
    return {int(row["id"]) for row in session.query(_UNCOMMITTED)[0]}


def open_transactions(session: SqlSession) -> list[application_sessions.OpenTransaction]:
    # `XA RECOVER` would need a further privilege.
    ((status,),) = session.query(application_sessions.INNODB_STATUS)
    if (transactions := application_sessions.parse_open_transactions(str(status["Status"]))) is not None:
        return transactions
    # This table does not show the state, so any transaction may be prepared.
    return [
        application_sessions.OpenTransaction(int(row["id"]), is_prepared=True, has_session=bool(int(row["session"])))
        for row in session.query(_CHANGING)[0]
    ]


def count_xa_prepares(session: SqlSession) -> int:
    return sum(int(row["Value"]) for row in session.query(_XA_PREPARES)[0])


def open_writes(session: SqlSession) -> list[OpenWrite]:
    transactions, statements = session.query(_WRITING, _RUNNING.format(processlist=session.dialect.processlist))
    writes = {
        int(row["id"]): OpenWrite(int(row["id"]), timedelta(seconds=int(row["age_s"])), int(row["row_count"]))
        for row in transactions
    }
    for row in statements:
        write, number = _WRITE.match(bytes.fromhex(str(row["beginning"] or ""))), int(row["id"])
        if write and (write["definition"] or number not in writes):
            writes[number] = OpenWrite(number, timedelta(seconds=int(row["age_s"])), is_transactional=False)
    return [write for write in writes.values() if write.row_count or not write.is_transactional]


def row_lockers(session: SqlSession) -> set[int]:
    return {int(row["id"]) for row in session.query(_ROW_LOCKERS)[0]}


def waiting_writers(session: SqlSession) -> tuple[str, ...]:
    return tuple(str(row["client"]) for row in session.query(_WAITING)[0])


def backup_users(session: SqlSession) -> set[str]:
    return {str(row["account"]).split("'")[1] for row in session.query(_MAY_LOCK)[0]}


def missing_privileges(session: SqlSession) -> tuple[str, ...]:
    return privileges.missing_privileges(_grants(session), [Task.RECOVER], session.dialect)


def missing_grants(session: SqlSession, tasks: Sequence[Task]) -> tuple[str, ...]:
    missing = privileges.missing_privileges(_grants(session), tasks, session.dialect)
    return privileges.grant_statements(missing, _current_user(session)) if missing else ()


def disabled_events(session: SqlSession) -> set[tuple[str, str, str]]:
    return {(str(row["db"]), str(row["name"]), str(row["definer"])) for row in session.query(_EVENTS)[0]}


def next_gtid(session: SqlSession) -> str | None:
    (row,) = session.query(_GTIDS)[0]
    if row["mode"] != "ON":
        return None
    owned = re.sub(r"#\d+", "", str(row["owned"]))  # Without the IDs of the owning threads.
    return MysqlGtidSet.parse(f"{owned},{row['executed']}").next_gtid(str(row["uuid"]))


def rescue_channel(session: SqlSession) -> ReplicationChannel | None:
    return rescue_channel_from_rows(session.query(session.dialect.show_replication_status)[0])


def wait_for_gtids(session: SqlSession, gtid_set: str, within: timedelta) -> bool:
    wait = session.dialect.wait_for_gtids(gtid_set, within)
    return any(row.get("done") == 0 for row in session.query(wait.sql(), within=timedelta(seconds=3))[0])


def is_applier_idle(session: SqlSession, channel: str) -> bool:
    if session.dialect.mariadb:
        return _has_read_all(session, channel, _BUSY_WORKERS)
    return bool(session.query(_IDLE.format(channel=literal(channel)))[0])


def waiting_appliers(session: SqlSession) -> list[Applier]:
    rows = session.query(*statements_of(session, Ahead.WAITING_APPLIERS))[0]
    return [Applier(int(row["id"]), str(row["channel"]), bool(row.get("alone")), bool(row.get("busy"))) for row in rows]


def has_threads(session: SqlSession, connection_ids: Collection[int]) -> bool:
    dialect, ids = session.dialect, ", ".join(map(str, connection_ids))
    table, column = (
        ("performance_schema.threads", "PROCESSLIST_ID") if dialect.lists_threads else (dialect.processlist, "ID")
    )
    return bool(session.query(f"SELECT 1 FROM {table} WHERE {column} IN ({ids})")[0])  # noqa: S608


def has_half_transaction(session: SqlSession) -> bool:
    return bool(session.query(_HALVES)[0])


def any_table(session: SqlSession, within: timedelta) -> str:
    return next((str(row["name"]) for row in session.query(ANY_TABLE, within=within)[0]), "")


def clone_history(session: SqlSession) -> CloneHistory:
    completed, recording, dropped = session.query(_COMPLETED, _RECORDS_STAGES, _DROPPED)
    drops = {row["BEGIN_TIME"] for row in dropped} if recording else None
    return CloneHistory({row["BEGIN_TIME"] for row in completed}, drops)


_CHANGES: Final = (
    "SHOW GLOBAL STATUS WHERE Variable_name REGEXP"
    " '^Com_(alter|binlog|clone|create|delete|drop|grant|import|insert|load|rename|replace|revoke|truncate|update)'"
)


def change_count(session: SqlSession) -> int:
    return sum(int(row["Value"]) for row in session.query(_CHANGES)[0])


_LOG_SCAN: Final = timedelta(minutes=2)
"""The server reads the file from its start, which may be a gigabyte."""


def gtid_position_at(session: SqlSession, place: BinlogPosition) -> str | None:
    select = f"SELECT BINLOG_GTID_POS({literal(place.file)}, {place.position:d}) AS position"
    position = session.query(select, within=_LOG_SCAN)[0][0]["position"]
    return None if position is None else str(position)


def clone_progress(session: SqlSession) -> tuple[int, int]:
    (row,) = session.query(_PROGRESS)[0]
    return int(row["copied"] or 0), int(row["total"] or 0)
