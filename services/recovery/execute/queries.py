"""Reads from servers what a recovery needs to know, and changes nothing. Runs in a thread.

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

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from services.recovery.core.operations import StartReplica, Threads
from services.recovery.execute.session import FencedSession
from services.shared.mysql.dialect import MASK, Statement, literal
from services.shared.mysql.errors import InvalidResponse, MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.own_writes import continued_write_time, is_harmless
from services.shared.mysql.process import process_of, select_process
from services.shared.mysql.read_only import (
    BINDS_ADMINISTRATORS,
    LOCK_KEEPER,
    exempting_privilege,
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
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.server import Flavor, MariadbGtidState, SemiSync, ServerSettings
from services.shared.topology.sources import with_sources
from services.shared.topology.value import altered

_MYSQL: Final = (
    "SELECT @@GLOBAL.gtid_executed AS executed, @@GLOBAL.gtid_purged AS purged, @@GLOBAL.read_only AS read_only,"
    " @@GLOBAL.super_read_only AS super_read_only, @@GLOBAL.server_uuid AS server_uuid,"
    " @@GLOBAL.server_id AS server_id, @@GLOBAL.version AS version, @@GLOBAL.gtid_mode AS gtid_mode"
)
_MARIADB: Final = (
    "SELECT @@GLOBAL.gtid_current_pos AS executed, '' AS purged, @@GLOBAL.read_only AS read_only,"
    " @@GLOBAL.gtid_slave_pos AS replica_position, @@GLOBAL.gtid_binlog_state AS binlog_state,"
    " NULL AS super_read_only, NULL AS server_uuid, @@GLOBAL.server_id AS server_id, @@GLOBAL.version AS version,"
    " '' AS gtid_mode"
)


def read_server(session: FencedSession, known: Instance) -> Instance:
    """Read a server again; values that are not read here stay as known.

    Raises:
        MysqlError: It refused, did not respond in time, or sent unexpected rows.
    """
    try:
        return _read_server(session, known)
    except (LookupError, TypeError, ValueError, ArithmeticError) as error:
        problem = f"unexpected response: {type(error).__name__}: {error}"
        raise InvalidResponse(str(session.key), 0, problem) from None


def _read_server(session: FencedSession, known: Instance) -> Instance:
    now, dialect = utc_now(), session.dialect
    flavor, status = dialect.flavor, dialect.show_replication_status
    variables = _MARIADB if dialect.mariadb else _MYSQL
    variables += f", @@GLOBAL.{dialect.transaction_read_only_variable} AS tx_read_only"
    facts, channels, process = session.query(variables, status, select_process(dialect))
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
        purged_gtid_set="".join(str(row["purged"] or "").split()),
        read_only=read_only,
        super_read_only=super_read_only,
        tx_read_only=tx_read_only_of(row),
        channels=with_status_settings(_as_known(known, channels_from_rows(channels)), channels),
        channels_left_over=known.channels_left_over and read_only is False,
        uptime=reported_span(int(process[0]["uptime"])) if process else None,
        process=process_of(process),
        mariadb_gtid_state=MariadbGtidState(str(row["replica_position"] or ""), str(row["binlog_state"] or ""))
        if flavor is Flavor.MARIADB
        else None,
        reading=Reading(
            last_attempted_check_time=now, last_checked_time=now, last_seen_time=now, last_check_valid=True
        ),
    )
    state = replace(state, read_only_write_time=continued_write_time(known, state, now))
    return with_sources(state, session.servers())


def read_settings(session: FencedSession, instance: Instance) -> Instance:
    """Read the channel settings of an instance that was just read.

    Values that the server does not show (no performance schema, or no privilege to read it) stay as known.
    """
    if session.dialect.mariadb or not instance.channels:
        return instance  # Its replication status has them.
    try:
        connections, appliers, filters = session.query(
            SELECT_CONNECTIONS, SELECT_APPLIERS, select_filters(session.dialect)
        )
    except (PrivilegeMissing, StatementFailed):
        return instance
    return replace(instance, channels=with_mysql_settings(instance.channels, connections, appliers, filters))


def _as_known(known: Instance, channels: tuple[ReplicationChannel, ...]) -> tuple[ReplicationChannel, ...]:
    """Return channels, with the last known values for what their status does not show."""
    before = {channel.name: channel for channel in known.channels}
    return tuple(_filled(channel, before[channel.name]) if channel.name in before else channel for channel in channels)


def _filled(channel: ReplicationChannel, before: ReplicationChannel) -> ReplicationChannel:
    period = before.heartbeat_period if channel.heartbeat_period is None else channel.heartbeat_period
    return replace(channel, heartbeat_period=period, settings=before.settings)


_TRUE: Final = ("ON", "1")
_VARIABLES: Final = "SHOW GLOBAL VARIABLES LIKE 'rpl\\_semi\\_sync\\_%'"
_STATUS: Final = "SHOW GLOBAL STATUS LIKE 'Rpl\\_semi\\_sync\\_%'"


def read_semi_sync(session: FencedSession, instance: Instance) -> Instance:
    """Read the semi-synchronous settings and status of an instance; its priority stays as known.

    A replica acknowledges if the setting is on and its IO thread has adopted it.
    """
    variables, states = session.query(_VARIABLES, _STATUS)
    words = {_new_word(row): str(row["Value"]) for row in (*variables, *states)}
    if not variables:
        return replace(instance, semi_sync=SemiSync(priority=instance.semi_sync.priority))
    timeout_ms = _number(words, "source_timeout")
    enabled, taken_over = (_switch(words, f"replica_{name}") for name in ("enabled", "status"))
    semi_sync = replace(
        instance.semi_sync,
        source_enabled=_switch(words, "source_enabled"),
        source_status=_switch(words, "source_status"),
        replica_status=taken_over,
        replica_enabled=enabled and (taken_over or not instance.replicating),
        wait_for_replica_count=1 if session.dialect.mariadb else _number(words, "source_wait_for_replica_count"),
        timeout=None if timeout_ms is None else reported_span(timeout_ms / 1000),
        wait_point=words.get("source_wait_point", ""),
        waits_without_replicas=_switch(words, "source_wait_no_replica"),
        clients=_number(words, "source_clients"),
    )
    return replace(instance, semi_sync=semi_sync)


_PERSISTED: Final = "SELECT VARIABLE_NAME AS name, VARIABLE_VALUE AS value FROM performance_schema.persisted_variables"
_AS_STARTED: Final = (
    "SELECT VARIABLE_NAME AS name, IF(GLOBAL_VALUE_ORIGIN = 'SQL', NULL, GLOBAL_VALUE) AS value"
    " FROM information_schema.SYSTEM_VARIABLES"
)
"""MariaDB shows the value that it started with only until a statement changes it."""
_OF_DURABILITY: Final = " WHERE LOWER(VARIABLE_NAME) REGEXP '^rpl_semi_sync_|read_only$|_net_timeout$'"


def read_configuration(session: FencedSession, instance: Instance) -> Instance:
    """Read the settings of the channels and of semi-sync, and the startup options, of a server that was just read."""
    dialect, settings = session.dialect, instance.settings or ServerSettings()
    with suppress(PrivilegeMissing, StatementFailed):  # MySQL 5.7 has no table of startup options.
        for row in session.query(f"SELECT @@GLOBAL.{dialect.net_timeout_variable} AS seconds")[0]:
            settings = replace(settings, replica_net_timeout=reported_span(int(row["seconds"])))
        rows = session.query((_AS_STARTED if dialect.mariadb else _PERSISTED) + _OF_DURABILITY)[0]
        options = (f"{str(row['name']).lower()}={row['value']}" for row in rows if row["value"] is not None)
        settings = replace(settings, startup_options=tuple(options))
    return read_semi_sync(session, read_settings(session, replace(instance, settings=settings)))


def _new_word(row: Row) -> str:
    name = str(row["Variable_name"]).lower().removeprefix("rpl_semi_sync_")
    return name.replace("master_", "source_").replace("slave", "replica")


def _switch(words: Mapping[str, str], name: str) -> bool | None:
    return words[name] in _TRUE if name in words else None


def _number(words: Mapping[str, str], name: str) -> int | None:
    return int(words[name]) if name in words else None


_MYSQL_APPLIERS: Final = (
    "SELECT PROCESSLIST_ID AS id, PROCESSLIST_STATE AS state FROM performance_schema.threads"
    " WHERE NAME REGEXP '^thread/sql/(replica|slave)_(sql|worker)$'"
)
_MARIADB_APPLIERS: Final = (
    "SELECT ID AS id, STATE AS state FROM information_schema.processlist WHERE COMMAND IN ('Slave_SQL', 'Slave_worker')"
)
_ROW_LOCK_WAITS: Final = (
    "SELECT trx_mysql_thread_id AS id FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
)
_NOT_EXECUTING: Final = re.compile(r"waiting|relay log", re.IGNORECASE)
"""Thread states of an applier that waits for a lock, for disk space or for events. That of a row lock is not shown."""


def applier_activity(session: FencedSession) -> str:
    """Return the state of an applier thread that executes, such as `altering table`; empty if none is known to."""
    try:
        appliers, waits = session.query(
            _MARIADB_APPLIERS if session.dialect.mariadb else _MYSQL_APPLIERS, _ROW_LOCK_WAITS
        )
    except (PrivilegeMissing, StatementFailed):
        return ""
    blocked = {row["id"] for row in waits}
    states = (str(row["state"]) for row in appliers if row["state"] and row["id"] not in blocked)
    return next((state for state in states if not _NOT_EXECUTING.search(state)), "")


_BINDS_ALL: Final = f"SELECT @@GLOBAL.tx_read_only OR @@GLOBAL.read_only = {literal(BINDS_ADMINISTRATORS)} AS all_bound"
_ACCOUNTS: Final = (
    "SELECT DISTINCT GRANTEE AS account FROM information_schema.user_privileges WHERE PRIVILEGE_TYPE = {privilege}"
    " AND GRANTEE <> CONCAT('''', REPLACE(CURRENT_USER(), '@', '''@'''), '''') ORDER BY GRANTEE"
)
_PRIVILEGED_CLIENTS: Final = (
    "SELECT DISTINCT CONCAT(user, '@', SUBSTRING_INDEX(host, ':', 1)) AS client FROM information_schema.processlist"
    " WHERE user NOT IN ('root', SUBSTRING_INDEX(USER(), '@', 1)) AND command NOT LIKE 'Binlog Dump%'"
    " AND QUOTE(user) IN (SELECT SUBSTRING_INDEX(GRANTEE, '@', 1) FROM information_schema.user_privileges"
    " WHERE PRIVILEGE_TYPE = {privilege})"
)
_NAMED: Final = 5


def unbound_accounts(session: FencedSession) -> str | None:
    """Return the accounts that can still write to a read-only MariaDB server; empty: no account has the privilege.

    None: the server is read-only for every account, whatever its privileges.
    """
    if session.query(_BINDS_ALL)[0][0]["all_bound"]:
        return None
    privilege = exempting_privilege(session.dialect)
    accounts = [str(row["account"]) for row in session.query(_ACCOUNTS.format(privilege=literal(privilege)))[0]]
    if not accounts:
        return ""
    named = ", ".join(accounts[:_NAMED]) + (f" and {len(accounts) - _NAMED} more" if len(accounts) > _NAMED else "")
    return f"{named} may still write ({privilege}): primacy's account needs SUPER to prevent it"


def lock_keeper(session: FencedSession) -> int | None:
    """Return the connection ID of the session of `KeepReadLock`; None: there is none."""
    keeper = session.query(f"SELECT {LOCK_KEEPER} AS id")[0][0]["id"]
    return None if keeper is None else int(keeper)


def privileged_clients(session: FencedSession) -> set[str]:
    """Return the connected clients whose accounts MariaDB's `read_only` does not bind, except root and primacy."""
    select = _PRIVILEGED_CLIENTS.format(privilege=literal(exempting_privilege(session.dialect)))
    return {str(row["client"]) for row in session.query(select)[0]}


def how_read_only(who: str | None) -> str:
    """Return a text about how far a MariaDB server is read-only, from the result of `unbound_accounts`."""
    if who is None:
        return "read-only for every account"
    return f"read-only, but {who}" if who else "read-only"


_MOST_EVENTS: Final = 1000
"""More events than this mean that the server was writable, or would take too long to check."""
_ENDS: Final = ("Rotate", "Stop")
"""The last event of a closed log."""
_BEGIN: Final = 4
"""Offset of the first event."""


def end_of_log(session: FencedSession) -> BinlogPosition | None:
    rows = session.query(session.dialect.show_binary_log_status)[0]
    return BinlogPosition(str(rows[0]["File"]), int(rows[0]["Position"])) if rows else None


def changes_data(session: FencedSession, since: BinlogPosition, until: BinlogPosition) -> bool:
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


def _events(session: FencedSession, file: str, since: BinlogPosition) -> Sequence[Row]:
    begin = f" FROM {since.position:d}" if file == since.file else ""
    return session.query(f"SHOW BINLOG EVENTS IN {literal(file)}{begin} LIMIT {_MOST_EVENTS}")[0]


def shows_change(events: Sequence[Row], upto: int | None = None) -> bool:
    """Return whether events of one log may have changed data; missing events count as changes.

    Args:
        events: Rows of `SHOW BINLOG EVENTS`.
        upto: Offset at which the check ends; None: the end of a closed log.
    """
    affected = [row for row in events if upto is None or int(row["Pos"]) < upto]
    if len(affected) >= _MOST_EVENTS or not all(is_harmless(row) for row in affected):
        return True
    if upto is None:
        return not affected or affected[-1]["Event_type"] not in _ENDS
    return (int(affected[-1]["End_log_pos"]) if affected else _BEGIN) < upto


_STORED: Final = (
    "SELECT User_name AS user, User_password AS password FROM mysql.slave_master_info WHERE Channel_name = "
)
_NOT_STORED: Final = "SELECT Channel_name AS channel FROM mysql.slave_master_info WHERE User_name = ''"
"""Channels started with `START REPLICA USER=… PASSWORD=…`, which keeps the account in memory only."""
_OPERATORS_SESSION: Final = "SET SESSION sql_mode = @@GLOBAL.sql_mode"
_OUR_SESSION: Final = "SET SESSION sql_mode = ''"


@dataclass(frozen=True, slots=True)
class ReplicationAccount:
    """A replication account; its text representation never has the password."""

    user: str
    secret: str | Callable[[], str] = field(repr=False)
    """The password, or a function that returns the current one."""

    @property
    def password(self) -> str:
        return self.secret if isinstance(self.secret, str) else self.secret()


@dataclass(frozen=True, slots=True)
class Credentials:
    """The sources of accounts.

    Attributes:
        query: The configured statement; its first two columns are user and password. Empty: none.
        cloning: The account with which a server copies another one; None: primacy's own.
        promoted: Accounts of channels that a promotion deleted, by cluster ID. In memory only: with two servers, there
            is no other copy with which the former primary could replicate.
    """

    query: str = ""
    account: ReplicationAccount | None = None
    cloning: ReplicationAccount | None = None
    promoted: dict[str, ReplicationAccount] = field(default_factory=dict, repr=False)

    def remember(self, session: FencedSession, channel: str, cluster_id: str) -> None:
        """Keep the stored account of a channel that is about to be deleted, if primacy's account can read it."""
        account = _stored(session, channel)
        if account is not None:
            self.promoted[cluster_id] = account

    def find(self, session: FencedSession, channel: str) -> ReplicationAccount | None:
        """Return the replication account; None if there is none.

        Args:
            session: Open session on a server of the cluster that has the channel to copy.
        """
        if self.query:
            account = _first(session, _OPERATORS_SESSION, self.query.rstrip("; \n"), _OUR_SESSION)
            if account is not None:
                return account
        return self.account or _stored(session, channel)


def _stored(session: FencedSession, channel: str) -> ReplicationAccount | None:
    if session.dialect.mariadb:
        return None
    return _first(session, _STORED + literal(channel))


def lacks_replication_account(session: FencedSession, credentials: Credentials, replica: Instance) -> bool:
    """Return whether a replica could not connect to a source again once its IO thread has stopped."""
    in_use = {channel.name for channel in replica.channels_in_use if channel.names_source}
    if session.dialect.mariadb or not in_use:
        return False
    not_stored = in_use.intersection(str(row["channel"]) for row in session.query(_NOT_STORED)[0])
    return any(credentials.find(session, channel) is None for channel in not_stored)


def with_account(session: FencedSession, credentials: Credentials, start: StartReplica) -> Statement | str:
    """Return a statement that starts a MySQL channel, with an account if the server has stored none.

    Without one the IO thread stops with error 13117: an account given by `START REPLICA USER=… PASSWORD=…` is lost when
    that thread stops. On a server with several channels, nothing is added unless the statement names one.
    """
    (plain,) = start.sql(session.dialect)
    if session.dialect.mariadb or Threads.IO not in start.threads:  # MariaDB always stores the account.
        return plain
    try:
        channels = [str(row["channel"]) for row in session.query(_NOT_STORED)[0]]
    except (PrivilegeMissing, StatementFailed):
        return plain
    affected = [channel for channel in channels if start.channel in (None, channel)]
    account = credentials.find(session, affected[0]) if len(affected) == 1 else None
    if account is None:
        return plain
    (unnamed,) = altered(start, channel=None).sql(session.dialect)
    login = f"USER = {literal(account.user)} PASSWORD = {MASK}"
    return Statement(f"{unnamed} {login} FOR CHANNEL {literal(affected[0])}", account.password)


def _first(session: FencedSession, *queries: str) -> ReplicationAccount | None:
    """Return the account in the first row of a query; None if it is refused or returns no account."""
    try:
        rows = [row for result in session.query(*queries) for row in result]
    except (PrivilegeMissing, StatementFailed):
        return None
    return _account(rows[0]) if rows else None


def _account(row: Row) -> ReplicationAccount | None:
    values = [str(value) for value in row.values() if value is not None]
    return ReplicationAccount(values[0], values[1]) if len(values) >= 2 and values[0] else None
