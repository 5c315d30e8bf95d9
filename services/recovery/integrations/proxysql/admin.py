"""The admin interface of one ProxySQL. It takes one statement per call, and returns every value as text."""

import contextlib
import logging
import socket
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import pymysql
from pymysql.constants import CR

from services.recovery.integrations.proxysql.rows import Pool, Row, Tables
from services.recovery.integrations.publish.ports import ClientThread, StoreUnavailable
from services.shared.mysql.dialect import literal
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_SERVERS: Final = (
    "SELECT hostgroup, srv_host, srv_port, status, ConnUsed, ConnOK, ConnERR FROM stats_mysql_connection_pool"
    " UNION ALL SELECT hostgroup_id, hostname, port, UPPER(status), NULL, NULL, NULL FROM mysql_servers"
)
"""One statement, because applications wait for each round trip of a promotion."""
_SAVED: Final = "SELECT hostgroup_id, hostname, port, UPPER(status) FROM disk.mysql_servers"
_PINGS: Final = (
    "SELECT hostname, port, ping_error FROM monitor.mysql_server_ping_log"
    " WHERE time_start_us > (strftime('%s', 'now') - 30) * 1000000 ORDER BY time_start_us"
)
_MONITORED: Final = (
    "SELECT writer_hostgroup, reader_hostgroup FROM mysql_replication_hostgroups"
    " UNION SELECT writer_hostgroup, reader_hostgroup FROM runtime_mysql_replication_hostgroups"
)
_DESTINATIONS: Final = (
    "SELECT default_hostgroup FROM mysql_users UNION SELECT destination_hostgroup FROM mysql_query_rules"
    " UNION SELECT destination_hostgroup FROM mysql_query_rules_fast_routing"
)
_READ_ONLY: Final = "SHOW GLOBAL VARIABLES LIKE 'read_only'"
_RETRIES: Final = "mysql-query_retries_on_failure"
_SELECT_RETRIES: Final = (
    f"SELECT variable_value FROM runtime_global_variables WHERE variable_name = {literal(_RETRIES)}"  # noqa: S608
)
_END_RETRIES: Final = (f"SET {_RETRIES} = 0", "LOAD MYSQL VARIABLES TO RUNTIME", "SAVE MYSQL VARIABLES TO DISK")
_PING: Final = "SELECT 1"
_Result = Sequence[Sequence[Any]]


class AdminRefused(StoreUnavailable):
    """ProxySQL responds, but a login or a statement has failed."""


@dataclass(frozen=True, slots=True)
class ProxysqlAccount:
    """An account of the admin interface."""

    user: str
    password: Callable[[], str]


@dataclass(frozen=True, slots=True)
class Diagnostics:
    """What only the reports need, so that a correction does not wait for it.

    Attributes:
        pings: The address and the error of the monitor's pings in the last 30 s, oldest first.
        monitored: The pairs of hostgroups that the monitor fills, now or after the next `LOAD`.
        destinations: The hostgroups that users and query rules name.
    """

    pings: Sequence[tuple[InstanceKey, str]] = ()
    monitored: Sequence[tuple[int, int]] = ()
    destinations: Collection[int] = ()
    is_read_only: bool = False


class Admin:
    """One connection in a thread of its own. Calls raise `AdminRefused`, or without a response `StoreUnavailable`."""

    def __init__(self, endpoint: str, account: ProxysqlAccount, timeout: timedelta) -> None:
        self.name = f"proxysql://{endpoint}"
        self._endpoint = InstanceKey.parse(endpoint)
        self._account = account
        self._timeout_s = timeout.total_seconds()
        self._thread = ClientThread(self.name, 2 * timeout)
        self._connection: pymysql.Connection[Any] | None = None
        self._has_read_tables = False  # On the present connection.

    async def may_have_restarted(self) -> bool:
        """Return whether ProxySQL responds, but no longer on the connection on which `tables` was last called."""
        await self._thread.run(lambda: self._read(_PING))
        return not self._has_read_tables

    async def tables(self) -> Tables:
        def read() -> _Result:
            (rows,) = self._read(_SERVERS)
            self._has_read_tables = True
            return rows

        rows = await self._thread.run(read)
        return Tables(
            {_row(*values[:3]): values[3] for values in rows if values[4] is None},
            {_row(*values[:3]): Pool(values[3], *map(int, values[4:])) for values in rows if values[4] is not None},
        )

    async def saved(self) -> dict[Row, str]:
        """Return the status of each row on disk."""
        (rows,) = await self._thread.run(lambda: self._read(_SAVED))
        return {_row(*values[:3]): values[3] for values in rows}

    async def diagnostics(self) -> Diagnostics:
        pings, monitored, destinations, read_only = await self._thread.run(
            lambda: self._read(_PINGS, _MONITORED, _DESTINATIONS, _READ_ONLY)
        )
        return Diagnostics(
            [(InstanceKey(host, int(port)), error or "") for host, port, error in pings],
            [(int(writer), int(reader)) for writer, reader in monitored],
            {int(number) for (number,) in destinations if number is not None},
            any(value == "ON" for _, value in read_only),
        )

    async def plan_end_of_retries(self, writer_hostgroups: Collection[int]) -> list[str]:
        """Return the statements that keep ProxySQL from sending a write again if its connection breaks; maybe none."""
        # A rule overrides the variable. Only a final rule for another hostgroup is known not to reach a writer.
        writers = ", ".join(f"{hostgroup:d}" for hostgroup in sorted(writer_hostgroups))
        repeats = (
            f"retries > 0 AND (apply = 0 OR destination_hostgroup IS NULL OR destination_hostgroup IN ({writers}))"
        )
        select_rules = f"SELECT rule_id FROM runtime_mysql_query_rules WHERE {repeats}"  # noqa: S608
        variables, rules = await self._thread.run(lambda: self._read(_SELECT_RETRIES, select_rules))
        statements: list[str] = []
        if [value for (value,) in variables] != ["0"]:
            statements += _END_RETRIES
        if rules:
            statements.append(f"UPDATE mysql_query_rules SET retries = 0 WHERE {repeats}")  # noqa: S608
            statements += "LOAD MYSQL QUERY RULES TO RUNTIME", "SAVE MYSQL QUERY RULES TO DISK"
        return statements

    async def change(self, *statements: str) -> None:
        def send() -> None:
            for statement in statements:
                self._run(statement)
                log.info("recovery.proxysql_changed", extra={"proxy": self.name, "statement": statement})

        await self._thread.run(send)

    async def close(self) -> None:
        with contextlib.suppress(StoreUnavailable):
            await self._thread.run(self._disconnect)
        self._thread.close()

    def _read(self, *queries: str) -> list[_Result]:
        if self._connection is not None:  # It shows a restart of ProxySQL only at its next statement.
            with contextlib.suppress(StoreUnavailable):
                return list(map(self._run, queries))
        return list(map(self._run, queries))

    def _run(self, statement: str) -> _Result:
        try:
            self._connection = self._connection or self._connect()
            with self._connection.cursor() as cursor:
                cursor.execute(statement)
                return tuple(cursor.fetchall())
        except (pymysql.MySQLError, OSError) as error:
            self._disconnect()
            number = next(iter(error.args), None)
            is_silent = number in (CR.CR_CONN_HOST_ERROR, CR.CR_SERVER_GONE_ERROR, CR.CR_SERVER_LOST)
            raise (StoreUnavailable if is_silent else AdminRefused)(f"{self.name}: {error}") from None

    def _connect(self) -> pymysql.Connection[Any]:
        # PyMySQL would first take 15 ms for a TLS context, at each of the frequent attempts while ProxySQL is down.
        try:
            tcp = socket.create_connection((self._endpoint.host, self._endpoint.port), self._timeout_s)
        except OSError as error:
            raise StoreUnavailable(f"{self.name}: cannot connect: {error}") from None
        with contextlib.ExitStack() as on_error:
            on_error.enter_context(tcp).setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = pymysql.connect(
                host=self._endpoint.host,
                user=self._account.user,
                password=self._account.password().encode(),
                read_timeout=self._timeout_s,
                write_timeout=self._timeout_s,
                autocommit=None,  # Saves a statement, which this interface ignores.
                defer_connect=True,
            )
            connection.connect(tcp)
            on_error.pop_all()
        return connection

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._has_read_tables = False
        if connection is not None:
            with contextlib.suppress(pymysql.MySQLError):
                connection.close()


def _row(hostgroup: str, host: str, port: str) -> Row:
    return Row(int(hostgroup), InstanceKey(host, int(port)))
