"""The database servers of this host, and an administrator's session through the Unix socket of one.

`primacy init` creates the accounts in such a session. That is the only change of a server outside recovery, which
cannot log in before these accounts exist.
"""

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil
import pymysql
from pymysql.cursors import DictCursor

from services.ctl.failure import CtlError, Exit
from services.ctl.node_files import MysqlAccount, list_procedure_statements
from services.shared.mysql.account_hosts import admits_host
from services.shared.mysql.account_sql import completing_statements
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.dialect import account as quoted_account
from services.shared.mysql.errors import MysqlError, translated
from services.shared.mysql.host_procedures import PROCEDURE_COUNT, SELECT_PROCEDURES
from services.shared.mysql.password_hash import is_password_of
from services.shared.mysql.privileges import user_condition
from services.shared.mysql.replication_status import channels_from_rows
from services.shared.mysql.results import Row
from services.shared.runtime.own_address import is_own_host
from services.shared.topology.key import InstanceKey

_MARIADB_FILE: Final = "aria_log_control"
_SERVER_FILES: Final = frozenset({_MARIADB_FILE, "mysql.ibd", "ibdata1"})
"""A server keeps one of these open. The name of its process depends on the package, and on how it was started."""
_TIMEOUT_S: Final = 60
_SESSION: Final = "SET SESSION autocommit = 1, sql_mode = 0, lock_wait_timeout = 30"
_VARIABLES: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN"
    " ('log_bin', 'gtid_mode', 'log_slave_updates', 'log_replica_updates', 'read_only')"
)
_BY_HAND: Final = "or add --no-create-accounts, and run the script that it writes on the primary"


@dataclass(frozen=True, slots=True)
class LocalServer:
    """A running server.

    Attributes:
        ports: All TCP ports at which it listens, such as that of MySQL's X Protocol too.
        socket: Its Unix socket; empty if it has none.
    """

    ports: frozenset[int]
    socket: str
    is_mariadb: bool

    @property
    def likely_port(self) -> int:
        """The port for clients, if no endpoint of the server is known."""
        return 3306 if 3306 in self.ports else min(self.ports)

    def endpoints_among(self, endpoints: Iterable[InstanceKey]) -> list[InstanceKey]:
        """Return the endpoints that lead to this server."""
        return [endpoint for endpoint in endpoints if endpoint.port in self.ports and is_own_host(endpoint.host)]


def find_servers() -> list[LocalServer]:
    """Return the servers that listen in this network namespace, by port. Only root sees those of other users."""
    servers = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process.num_threads() > 1 and (server := _server_of(process)):
                servers.append(server)
    return sorted(servers, key=lambda server: server.likely_port)


def mariadb_ports(servers: Iterable[LocalServer]) -> set[int]:
    return {port for server in servers if server.is_mariadb for port in server.ports}


def _server_of(process: psutil.Process) -> LocalServer | None:
    files = {Path(file.path).name for file in process.open_files()}
    if files.isdisjoint(_SERVER_FILES):
        return None
    listeners = [link.laddr for link in process.net_connections("tcp") if link.status == psutil.CONN_LISTEN]
    if not (ports := frozenset(address.port for address in listeners if address)):
        return None
    paths = {str(link.laddr) for link in process.net_connections("unix") if link.laddr}
    usable = sorted(path for path in paths if not path.startswith("@") and "mysqlx" not in Path(path).name)
    # The server may have bound a path that is relative to its data directory.
    socket = str(Path(f"/proc/{process.pid}/cwd", usable[0])) if usable else ""
    return LocalServer(ports, socket, _MARIADB_FILE in files)


class AdminSession:
    """A session of an administrator. It raises `MysqlError`.

    Attributes:
        endpoint: The name of the server in messages.
    """

    def __init__(self, server: LocalServer, endpoint: InstanceKey, user: str, password: str) -> None:
        self.endpoint = endpoint
        if not server.socket:
            raise MysqlError(str(endpoint), 0, "it has no Unix socket")
        try:
            self._connection = pymysql.connect(
                unix_socket=server.socket,
                user=user,
                password=password.encode(),
                ssl_disabled=True,
                init_command=_SESSION,
                autocommit=None,
                cursorclass=DictCursor,
                read_timeout=_TIMEOUT_S,
                write_timeout=_TIMEOUT_S,
            )
        except (pymysql.MySQLError, OSError, RuntimeError) as error:
            raise translated(error, str(endpoint), aborted=False) from None
        self.dialect = Dialect.of_session(str(self.query("SELECT VERSION() AS version")[0]["version"]))
        self.variables = {str(row["Variable_name"]): str(row["Value"]) for row in self.query(_VARIABLES)}
        self.channels = channels_from_rows(self.query(self.dialect.show_replication_status))

    def close(self) -> None:
        with contextlib.suppress(pymysql.MySQLError):
            self._connection.close()

    def query(self, sql: str) -> Sequence[Row]:
        try:
            with self._connection.cursor() as cursor:
                cursor.execute(sql)
                return cursor.fetchall()
        except (pymysql.MySQLError, OSError) as error:
            raise translated(error, str(self.endpoint), aborted=False) from None

    @property
    def why_not_primary(self) -> str:
        """Why accounts must not be created here; empty if they may be. On a replica, they would be errant."""
        if self.channels:
            return f"{self.endpoint} is a replica of {self.channels[0].source}"
        return f"{self.endpoint} is read-only" if self.variables["read_only"] != "OFF" else ""


def require_failover_settings(sessions: Iterable[AdminSession]) -> None:
    """Raise `CtlError` for the first server that lacks GTIDs, or does not log what it replicates."""
    for session in sessions:
        variables = session.variables
        log_updates = "log_replica_updates" if "log_replica_updates" in variables else "log_slave_updates"
        enable_gtids = "Add --force, and then run `primacy cluster enable-gtid`"
        if variables["log_bin"] != "ON":
            problem, remedy = "has no binary log", "Set log_bin in its option file, and restart it; or add --force"
        elif variables.get("gtid_mode", "ON") != "ON":
            problem, remedy = f"has gtid_mode = {variables['gtid_mode']}", enable_gtids
        elif not all(channel.gtid_positioning for channel in session.channels):
            problem, remedy = "replicates without GTIDs", enable_gtids
        elif variables[log_updates] != "ON":
            problem = f"has {log_updates} = OFF"
            remedy = "Set it in the option file, and restart the server; or add --force, and correct it later"
        else:
            continue
        raise CtlError(
            f"{session.endpoint} {problem}, so a failover would not be safe; nothing was changed. {remedy}",
            Exit.REFUSED,
        )


def missing_statements(session: AdminSession, accounts: Sequence[MysqlAccount], *, has_pattern: bool) -> list[str]:
    """Return the statements that complete the accounts on a server; none if a replica has received them.

    An existing account never gets another password: a replica, or another group of nodes, may be using it.

    Args:
        has_pattern: The operator has named the hosts. Otherwise those that an account has are completed too.

    Raises:
        CtlError: An account has another password, or is missing on a server that is not a primary.
        MysqlError: The accounts cannot be read.
    """
    statements = []
    if not session.why_not_primary and len(session.query(SELECT_PROCEDURES)) < PROCEDURE_COUNT:
        statements += list_procedure_statements(accounts)
    for account in accounts:
        hosts = _hosts_of(session, account)
        if hosts and (account.is_imported or session.why_not_primary):
            continue
        if session.why_not_primary:
            raise CtlError(
                f"{session.why_not_primary}, so nothing was changed. Run `primacy init` on the host of the primary; "
                f"{_BY_HAND}",
                Exit.REFUSED,
            )
        patterns = account.hosts
        if hosts and not has_pattern:
            new = (host for host in account.hosts if not any(admits_host(pattern, [host]) for pattern in hosts))
            patterns = [*hosts, *(new if account.is_managed else ())]
        for pattern in patterns:
            name, grants = f"{account.user}@{pattern}", None
            if pattern in hosts:
                rows = session.query(f"SHOW GRANTS FOR {quoted_account(name)}")
                grants = [str(value) for row in rows for value in row.values()]
            tasks = account.tasks_from(pattern)
            statements += completing_statements(name, account.password, tasks, session.dialect, grants)
    return statements


def _hosts_of(session: AdminSession, account: MysqlAccount) -> list[str]:
    """Return the hosts for which a user exists with its password; raise `CtlError` if it has only other passwords."""
    rows = session.query(
        "SELECT CONVERT(Host USING utf8mb4) AS host, HEX(authentication_string) AS hash FROM mysql.user"  # noqa: S608
        f" WHERE {user_condition(account.user)}"
    )
    hosts = [
        str(row["host"])
        for row in rows
        if is_password_of(account.password, bytes.fromhex(row["hash"] or "")) is not False
    ]
    if (rows and not hosts) or any(row["host"] in account.hosts and row["host"] not in hosts for row in rows):
        if account.is_imported:
            remedy = "Correct its password file"
        elif account.prefix == "replication_":
            remedy = "Import it with --replication-user and --replication-password-file, or name a new one"
        else:
            remedy = "If no other node uses it, drop it; otherwise use `primacy join`"
        raise CtlError(
            f"{session.endpoint} has the account {account.user} with another password; nothing was changed. {remedy}",
            Exit.REFUSED,
        )
    return hosts
