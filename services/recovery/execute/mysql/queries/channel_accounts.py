"""The replication account for a server without a channel: a former primary, or the second of two co-primaries.

The first of these is taken:

1. the result of the configured query on a server of the cluster (`user, password`);
2. the account of the settings;
3. the account that a MySQL replica has stored for its own channel, which needs `SELECT ON mysql.slave_master_info`.
   MariaDB stores it in a file that no client can read.
"""

from typing import Final

from services.recovery.core.model.operations import StartReplica, Threads
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.mysql.connection import SqlSession
from services.shared.mysql.dialect import MASK, Statement, literal
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.mysql.replication_users import ReplicationUser, build_replication_users_query
from services.shared.mysql.results import Row
from services.shared.topology.instance import Instance
from services.shared.topology.value import altered

_STORED_ACCOUNT: Final = "mysql.slave_master_info WHERE Channel_name = "
UNSTORED_ACCOUNTS: Final = "SELECT Channel_name AS channel FROM mysql.slave_master_info WHERE User_name = ''"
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
    account = _first(session, select_stored_account(session, channel))
    if account is None or not session.lacks_tls:
        return account
    password = session.read_secret("User_password", _STORED_ACCOUNT + literal(channel))
    return None if password is None else ReplicationAccount(account.user, password)


def select_stored_account(session: SqlSession, channel: str) -> str:
    """Return the query for the account of a MySQL channel; without TLS, it leaves out the password."""
    password = "''" if session.lacks_tls else "User_password"
    return f"SELECT User_name AS user, {password} AS password FROM {_STORED_ACCOUNT}{literal(channel)}"  # noqa: S608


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
    not_stored = in_use.intersection(str(row["channel"]) for row in session.query(UNSTORED_ACCOUNTS)[0])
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
        channels = [str(row["channel"]) for row in session.query(UNSTORED_ACCOUNTS)[0]]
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
