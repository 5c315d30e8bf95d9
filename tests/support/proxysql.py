"""A ProxySQL for tests: the program that `PRIMACY_LAB_PROXYSQL` names, or else the stand-in."""

import os
import signal
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pymysql

from lab import Account
from lab.eventually import eventually
from lab.ports import ports_in_a_row
from lab.process import ServerProcess
from tests.support.proxysql_stand_in import ProxysqlStandIn, proxysql_stand_in

PROGRAM: Final = os.environ.get("PRIMACY_LAB_PROXYSQL", "")
USER, PASSWORD = "primacy", "secret"
WRITER, READER = 10, 20
_CONFIGURATION: Final = """
admin_variables = {{ admin_credentials = "admin:admin;{user}:{password}", mysql_ifaces = "127.0.0.1:{port}" }}
mysql_variables = {{ interfaces = "127.0.0.1:{client_port}", threads = 2, monitor_enabled = {monitor} }}
"""


@dataclass(frozen=True, slots=True)
class LabProxysql:
    """One ProxySQL with its admin interface at `port`. Only the real program serves applications."""

    port: int
    client_port: int = 0
    stand_in: ProxysqlStandIn | None = None

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def sql(self, *statements: str) -> list[tuple[str, ...]]:
        """Run statements on the admin interface, and return the rows of the last."""
        with _connect(self.port, USER, PASSWORD) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def add(self, hostgroup: int, *endpoints: str) -> None:
        rows = ", ".join("({}, '{}', {})".format(hostgroup, *endpoint.split(":")) for endpoint in endpoints)
        self.sql(
            f"INSERT INTO mysql_servers (hostgroup_id, hostname, port) VALUES {rows}", "LOAD MYSQL SERVERS TO RUNTIME"
        )

    def admit(self, account: Account) -> None:
        """Send the sessions of an account to the writer hostgroup."""
        row = f"('{account.user}', '{account.password}', {WRITER})"
        self.sql(
            f"INSERT INTO mysql_users (username, password, default_hostgroup) VALUES {row}",
            "LOAD MYSQL USERS TO RUNTIME",
        )

    def online(self, hostgroup: int, table: str = "runtime_mysql_servers") -> set[str]:
        """Return the servers of a hostgroup that get new work if they can be reached, as `host:port`."""
        rows = self.sql(f"SELECT hostname, port, status FROM {table} WHERE hostgroup_id = {hostgroup}")
        return {f"{host}:{port}" for host, port, status in rows if not status.startswith("OFFLINE")}

    @contextmanager
    def transaction(self, account: Account) -> Iterator[None]:
        """Keep a transaction open on the writer."""
        if self.stand_in is not None:
            with self.stand_in.session(WRITER):
                yield
        else:
            with _connect(self.client_port, account.user, account.password) as connection:
                connection.begin()
                yield
                connection.commit()


@asynccontextmanager
async def lab_proxysql(program: str = PROGRAM, *, monitor: bool = True) -> AsyncIterator[LabProxysql]:
    """Run one with stock variables and empty tables until the block ends; without a program, the stand-in.

    Args:
        monitor: Whether it pings its servers. A monitor that is disabled at runtime can ping once more.
    """
    if not program:
        with proxysql_stand_in() as stand_in:
            stand_in.pings = monitor
            yield LabProxysql(stand_in.port, stand_in=stand_in)
        return
    port = ports_in_a_row(2)
    with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory:
        file, proxysql = Path(directory) / "proxysql.cnf", LabProxysql(port, port + 1)
        file.write_text(
            _CONFIGURATION.format(user=USER, password=PASSWORD, port=port, client_port=port + 1, monitor=monitor)
        )
        command = (program, "--foreground", "--no-version-check", "--config", str(file), "--datadir", directory)
        process = ServerProcess(command, directory=Path(directory))
        try:
            await eventually(
                lambda: proxysql.sql("SELECT COUNT(*) FROM monitor.mysql_server_ping_log"),
                within=60,
                retry_on=pymysql.MySQLError,
            )
            yield proxysql
        finally:
            process.signal(signal.SIGKILL)
            process.wait(10)


def _connect(port: int, user: str, password: str) -> pymysql.Connection[Any]:
    return pymysql.connect(
        host="127.0.0.1", port=port, user=user, password=password, ssl_disabled=True, autocommit=None, read_timeout=30
    )
