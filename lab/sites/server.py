"""A database server on its own host and disk, and the SQL with which a DBA administers it."""

import asyncio
import contextlib
import enum
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pymysql
from pymysql.cursors import DictCursor

from lab import Account, Flavor, ServerFailed
from lab.distribution import Distribution
from lab.eventually import eventually
from lab.host_files import with_host_files
from lab.nodes.agent import Agent, is_swap_due
from lab.options import Role, server_options
from lab.process import ServerProcess
from lab.sites.disk import Disk
from lab.sites.network import SITES, Host
from lab.tls import unverified
from lab.topology import InstanceSpec
from services.shared.runtime.config.nodes import join_host_port

PORT: Final = 3306
SQL_ERRORS: Final = (pymysql.err.MySQLError, OSError)

_RESTART_EXIT: Final = 16
"""The exit code with which MySQL asks its supervisor for a restart."""
_A_DAY_MS: Final = 86_400_000
_UNNAMED_HOST_OPTIONS: Final = ("--skip-name-resolve", "--report-host", "--report-port", "--bind-address")
"""Options of the lab that a stock server does not have, and that a host with a name does not need."""
_HARDENING_OPTIONS: Final = ("--ssl-", "--sync-binlog", "--binlog-format")
"""Options of the lab that `Layout.stock_options` leaves out."""


class SemiSync(enum.Enum):
    """How long a primary waits for the acknowledgement of a replica."""

    OFF = enum.auto()
    DEFAULT_TIMEOUT = enum.auto()
    NO_TIMEOUT = enum.auto()


class OptionFile(enum.Enum):
    """What a server is after a restart. One file for all roles enables both sides of semi-synchronous replication."""

    PER_ROLE = enum.auto()
    ALL_READ_ONLY = enum.auto()
    ALL_WRITABLE = enum.auto()


ASYNCHRONOUS: Final = "--loss availability-first"
"""The `fleet_policy` that declines the default durability, and keeps the semi-sync settings of the servers."""


@dataclass(frozen=True, slots=True)
class Layout:
    """A cluster and its clients.

    Attributes:
        topology: As `parse_topology` reads it, with a site for every server.
        stock_channels: Heartbeat, timeout and retry interval of replication are the server's defaults, not 1 to 2 s.
        privileged_clients: The account of the applications has `ALL ON *.*`.
        co_primary: Replica from which the primary replicates as well; empty = none.
        partner_domain: MariaDB: the `gtid_domain_id` of that replica; all other servers have 0.
        fleet_policy: Options of `primacy policy set fleet`; empty = none.
        virtual_ips: The agents manage `VIRTUAL_IPS`.
        options: Further options of every server, which win over all others.
        node_sites: The sites that have a node.
        agents_copy: Running agents copy MariaDB servers instead of the rebuild hook, and prepare each start.
        stock_options: Servers have the TLS, flushing and log format of their distribution, so MariaDB 10.11 has no
            certificate. Channels have no TLS.
    """

    name: str
    topology: str = "p@dc1 -> r1@dc2 r2@dc3"
    flavor: Flavor = Flavor.MYSQL
    semi_sync: SemiSync = SemiSync.OFF
    option_file: OptionFile = OptionFile.PER_ROLE
    stock_channels: bool = False
    sync_binlog: int = 1
    privileged_clients: bool = False
    co_primary: str = ""
    partner_domain: int = 0
    fleet_policy: str = ""
    virtual_ips: bool = False
    options: tuple[str, ...] = ()
    node_sites: tuple[str, ...] = SITES
    agents_copy: bool = False
    stock_options: bool = False


def connect(
    client: Host, address: str, account: Account, timeout_s: float, *, tls: bool = True, port: int = PORT
) -> pymysql.Connection[DictCursor]:
    """Open a connection with autocommit from a host; blocks."""
    with client.entered():
        return pymysql.connect(
            host=address,
            port=port,
            user=account.user,
            password=account.password,
            autocommit=True,
            init_command="SET autocommit = 1",  # The handshake of MySQL claims it also if the server's default is 0.
            cursorclass=DictCursor,
            connect_timeout=1,
            read_timeout=timeout_s,
            write_timeout=timeout_s,
            ssl=unverified() if tls else None,
            ssl_disabled=not tls,
        )


@dataclass(eq=False, repr=False)
class Server:
    """A server, whose agent does not run until it is started.

    Its methods connect from its own host, so they work while it is cut off.

    Attributes:
        is_known_by_name: Its endpoint has the name of its host instead of the address.
    """

    spec: InstanceSpec
    layout: Layout
    distribution: Distribution
    server_id: int
    host: Host
    disk: Disk
    root: Account
    certificates: Path
    agent: Agent
    is_known_by_name: bool = False
    port: int = PORT
    _process: ServerProcess | None = None
    _supervisor: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return self.endpoint

    @property
    def known_as(self) -> str:
        return self.host.name if self.is_known_by_name else self.host.address

    @property
    def endpoint(self) -> str:
        return join_host_port(self.known_as, self.port)

    @property
    def site(self) -> str:
        return self.spec.data_center

    @property
    def mariadb(self) -> bool:
        return self.layout.flavor is Flavor.MARIADB

    @property
    def _has_tls(self) -> bool:
        return not (self.mariadb and self.layout.stock_options)

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.running

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def was_killed_by_agent(self) -> bool:
        """Whether its agent has killed its last process, which does not end while its disk is frozen."""
        return self._process is not None and f"process {self._process.pid} was killed" in self.agent.log

    async def start(self, *further_options: str) -> None:
        """Start it and wait until it responds; raise `ServerFailed` if it ends instead."""
        log = self.disk.path.with_name("error.log")
        options = server_options(
            self.distribution,
            self._role(),
            data=self.disk.path / "data",
            error_log=log,
            server_id=self.server_id,
            port=self.port,
            report_port=self.port,
        )
        if self.host.name:
            options = tuple(option for option in options if not option.startswith(_UNNAMED_HOST_OPTIONS))
        if self.layout.stock_options:
            options = tuple(option for option in options if not option.startswith(_HARDENING_OPTIONS))
        options = (*options, *map(self.distribution.worded, self.layout.options))
        options = ("--defaults-file=/dev/null", *options[1:])  # `--no-defaults` also ignores what was persisted.
        command = ("env", f"MYSQLD_PARENT_PID={os.getpid()}", *self.distribution.program, *options, *further_options)

        async def spawn() -> ServerProcess:
            if self.layout.agents_copy and self.agent.running:
                await self.agent.before_start(self.port)
            with self.host.entered():
                self._process = ServerProcess(with_host_files(self.host.etc, *command), directory=log.parent)
            return self._process

        async def supervise(child: ServerProcess) -> None:
            while (code := child.exit_code) in (None, _RESTART_EXIT) or is_swap_due(self.disk.path / "data"):
                child = child if code is None else await spawn()
                await asyncio.sleep(0.1)

        process = await spawn()
        self._supervisor = asyncio.create_task(supervise(process))

        async def responds() -> bool:
            if not process.running:
                raise ServerFailed(self.endpoint, "ended while starting", log)
            return bool(await self.sql("SELECT 1"))

        await eventually(responds, within=90, retry_on=SQL_ERRORS, message=f"{self} starts")

    def signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.signal(number)

    async def kill(self, *, after_s: float = 0) -> None:
        """Send SIGKILL unless it ends by itself within `after_s`, and wait for its end."""
        if self._supervisor is not None:
            self._supervisor.cancel()
        if (process := self._process) is not None:
            with contextlib.suppress(AssertionError):
                await eventually(lambda: not process.running, within=after_s)
            process.signal(signal.SIGKILL)
            await asyncio.to_thread(process.wait, 30)

    async def sql(self, *statements: str, timeout_s: float = 15) -> list[dict[str, Any]]:
        """Run statements as root in one session; return the rows of the last one."""

        def run() -> list[dict[str, Any]]:
            with connect(
                self.host, self.host.address, self.root, timeout_s, tls=self._has_tls, port=self.port
            ) as connection:
                return self._execute(connection, statements)

        return await asyncio.to_thread(run)

    @contextlib.asynccontextmanager
    async def session(self, *statements: str, account: Account | None = None) -> AsyncIterator[None]:
        """Run statements and keep their session, with its locks, until the end of the block."""
        login = self.host, self.host.address, account or self.root, 15
        with await asyncio.to_thread(connect, *login, tls=self._has_tls, port=self.port) as connection:
            await asyncio.to_thread(self._execute, connection, ("SET SESSION wait_timeout = 28800", *statements))
            yield

    async def variable(self, name: str) -> str:
        return str((await self.sql(f"SELECT @@GLOBAL.{name} AS value"))[0]["value"])

    async def rows(self) -> frozenset[int]:
        """Return the ids in the table of the applications."""
        (row,) = await self.sql(
            "SET SESSION group_concat_max_len = 1 << 26", "SELECT GROUP_CONCAT(id) AS ids FROM app.writes", timeout_s=3
        )
        return frozenset(map(int, row["ids"].split(",")) if row["ids"] else ())

    async def replicate_from(self, source: Server, account: Account, *, through: str = "", channel: str = "") -> None:
        """Start replication by GTID, with TLS unless the layout has `stock_options`.

        Args:
            through: A name or address for the source, instead of its own.
            channel: Empty = the default channel.
        """
        options = [
            f"HOST='{through or source.known_as}'",
            f"PORT={source.port}",
            f"USER='{account.user}'",
            f"PASSWORD='{account.password}'",
            f"SSL={int(not self.layout.stock_options)}",
            f"DELAY={self.spec.delay_s}",
            "USE_GTID=slave_pos" if self.mariadb else "AUTO_POSITION=1",
            *(() if self.layout.stock_channels else ("HEARTBEAT_PERIOD=1", "CONNECT_RETRY=1")),
            *(() if self.layout.stock_channels or self.mariadb else ("RETRY_COUNT=86400",)),
        ]
        subject, prefix = ("MASTER", "MASTER") if self.mariadb else ("REPLICATION SOURCE", "SOURCE")
        change = f"CHANGE {subject} TO {', '.join(f'{prefix}_{option}' for option in options)}"
        if self.layout.stock_options and not self.mariadb:
            change += ", GET_SOURCE_PUBLIC_KEY=1"
        suffix = f" FOR CHANNEL '{channel}'" if channel else ""
        await self.sql(f"{change}{suffix}", f"START REPLICA{suffix}")

    async def change_locally(self, *statements: str) -> None:
        """Run statements that are not logged. MySQL becomes writable; MariaDB's `read_only` does not bind root."""
        unlock = () if self.mariadb else ("SET GLOBAL read_only = OFF",)
        await self.sql(*unlock, "SET SESSION sql_log_bin = 0", *statements)

    async def set_read_only(self) -> None:
        await self.sql(f"SET GLOBAL {'read_only' if self.mariadb else 'super_read_only'} = ON")

    async def promote(self) -> None:
        """Remove its replication and make it writable."""
        unfence = ("SET GLOBAL tx_read_only = OFF",) if self.mariadb else ()
        await self.sql("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF", *unfence)

    async def restore_dump(self, donor: Server, accounts: tuple[Account, ...]) -> None:
        """Replace its rows, GTIDs and the passwords of `accounts` with those of a donor; its binary log is empty."""
        names = {"gtid_purged": "gtid_executed"}
        if self.mariadb:
            names = {"gtid_binlog_state": "gtid_binlog_state", "gtid_slave_pos": "gtid_binlog_pos"}
        async with donor.session("FLUSH TABLES WITH READ LOCK"):
            rows = await donor.sql("SELECT id, writer FROM app.writes")
            positions = [f"SET GLOBAL {name} = '{await donor.variable(origin)}'" for name, origin in names.items()]
        values = ",".join(f"({row['id']},'{row['writer']}')" for row in rows)
        await self.sql(
            "STOP REPLICA",
            "RESET REPLICA ALL",
            "SET GLOBAL read_only = ON",
            "SET GLOBAL tx_read_only = OFF" if self.mariadb else "SET GLOBAL super_read_only = OFF",
            f"SET GLOBAL rpl_semi_sync_{'master' if self.mariadb else 'source'}_enabled = OFF",
            "SET SESSION TRANSACTION READ WRITE",
            "SET SESSION sql_log_bin = 0",
            "TRUNCATE TABLE app.writes",
            *([f"INSERT INTO app.writes (id, writer) VALUES {values}"] if rows else ()),
            *(f"ALTER USER {account.user} IDENTIFIED BY '{account.password}'" for account in accounts),
            "RESET MASTER" if self.mariadb else "RESET BINARY LOGS AND GTIDS",
            *positions,
        )
        await self.set_read_only()

    def _execute(self, connection: pymysql.Connection[DictCursor], statements: tuple[str, ...]) -> list[dict[str, Any]]:
        with connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(self.distribution.worded(statement))
            return list(cursor.fetchall())

    def _role(self) -> Role:
        layout = self.layout
        source, replica = ("master", "slave") if self.mariadb else ("source", "replica")
        replica_file = layout.option_file is OptionFile.PER_ROLE and self.spec.source is not None
        semi_sync = layout.semi_sync is not SemiSync.OFF
        options = [
            f"--bind-address={'*' if layout.virtual_ips else self.host.address}",
            f"--report-host={self.host.address}",
            f"--ssl-ca={self.certificates}/ca.pem",
            f"--ssl-cert={self.certificates}/mysql.pem",
            f"--ssl-key={self.certificates}/mysql.key",
            f"--sync-binlog={layout.sync_binlog}",
        ]
        has_plugins = semi_sync or not self.host.name
        if has_plugins:
            options.append(f"--rpl-semi-sync-{source}-enabled={int(semi_sync and not replica_file)}")
            options.append(f"--rpl-semi-sync-{replica}-enabled={int(semi_sync)}")
        if layout.semi_sync is SemiSync.NO_TIMEOUT:
            options.append(f"--rpl-semi-sync-{source}-timeout={_A_DAY_MS}")
            options.append(f"--rpl-semi-sync-{source}-wait-point=AFTER_SYNC")
        if self.mariadb and layout.partner_domain and self.spec.name == layout.co_primary:
            options.append(f"--gtid-domain-id={layout.partner_domain}")
        if not layout.stock_channels:
            options.append(f"--{replica}-net-timeout=2")
        read_only = replica_file or layout.option_file is OptionFile.ALL_READ_ONLY
        return Role(replica=read_only, semi_sync=has_plugins, extra=tuple(options))
