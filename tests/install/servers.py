"""The database servers that exist before primacy is installed: the vendors' defaults, and what replication needs."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pymysql
from pymysql.cursors import DictCursor

from lab import Account, Flavor
from lab.distribution import find_distribution
from lab.eventually import eventually
from lab.sites.programs import run
from lab.template import find_template
from tests.install.machine import Machine

APPLICATION: Final = Account("shop", "Secret-1")
_SOCKET: Final = "run/mysqld/mysqld.sock"
_OPTION_FILES: Final = {Flavor.MYSQL: "etc/mysql/my.cnf", Flavor.MARIADB: "etc/mysql/mariadb.conf.d/60-own.cnf"}
_OPTIONS: Final = {
    Flavor.MARIADB: ("bind_address = 0.0.0.0", "log_bin", "log_slave_updates"),
    Flavor.MYSQL: (
        *("gtid_mode = ON", "enforce_gtid_consistency = ON"),
        *("datadir = /var/lib/mysql", f"socket = /{_SOCKET}", "mysqlx_socket = /run/mysqld/mysqlx.sock"),
        *("plugin_load_add = auth_socket.so", "init_file = /etc/mysql/root.sql"),
        # These only save memory and time.
        *("innodb_buffer_pool_size = 16M", "innodb_redo_log_capacity = 16M", "innodb_use_native_aio = OFF"),
        *("performance_schema_error_size = 0", "performance_schema_digests_size = 100"),
    ),
}
_MYSQL_UNIT: Final = """\
[Service]
Type=notify
User=mysql
RuntimeDirectory=mysqld
ExecStart=/opt/mysql/bin/mysqld --basedir=/opt/mysql
Environment=MYSQLD_PARENT_PID=1
Restart=on-failure
RestartSec=5
RestartForceExitStatus=16
TimeoutSec=300

[Install]
WantedBy=multi-user.target
"""
"""Like that of Oracle's packages, which Debian 12 does not have."""
_ROOT_BY_SOCKET: Final = """\
SET sql_log_bin = 0;
CREATE USER root@localhost IDENTIFIED WITH auth_socket;
GRANT ALL ON *.* TO root@localhost WITH GRANT OPTION;
DROP USER root@'%', primacy, primacy_reader, repl, app;
DROP DATABASE app;
"""
"""Replaces the accounts of the lab's data directory with the only one of Ubuntu's package."""
_DATA: Final = (
    "CREATE USER repl IDENTIFIED BY 'secret'",
    "GRANT REPLICATION SLAVE ON *.* TO repl",
    f"CREATE USER {APPLICATION.user} IDENTIFIED BY '{APPLICATION.password}'",
    "CREATE DATABASE app",
    "CREATE TABLE app.writes (id BIGINT PRIMARY KEY)",
    f"GRANT SELECT, INSERT ON app.* TO {APPLICATION.user}",
)
_REPLICATE: Final = {
    Flavor.MARIADB: "CHANGE MASTER TO MASTER_HOST = '{}', MASTER_USER = 'repl', MASTER_PASSWORD = 'secret',"
    " MASTER_USE_GTID = slave_pos",
    Flavor.MYSQL: "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{}', SOURCE_USER = 'repl', SOURCE_PASSWORD = 'secret',"
    " SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1",
}


@dataclass(frozen=True, slots=True)
class Server:
    """A server in the unit of its flavour."""

    machine: Machine
    flavor: Flavor

    def __repr__(self) -> str:
        return self.machine.name

    @property
    def unit(self) -> str:
        return "mariadb" if self.flavor is Flavor.MARIADB else "mysql"

    @property
    def option_file(self) -> Path:
        """The file of its administrator."""
        return self.machine.root / _OPTION_FILES[self.flavor]

    async def sql(self, *statements: str) -> list[dict[str, Any]]:
        """Run statements as root through the socket; return the rows of the last one."""

        def execute() -> list[dict[str, Any]]:
            socket = str(self.machine.mounted_root / _SOCKET)
            connection = pymysql.connect(
                unix_socket=socket, user="root", ssl_disabled=True, autocommit=True, read_timeout=60
            )
            with connection, connection.cursor(DictCursor) as cursor:
                for statement in statements:
                    cursor.execute(statement)
                return list(cursor.fetchall())

        return await asyncio.to_thread(execute)

    async def rows(self) -> set[int]:
        return {row["id"] for row in await self.sql("SELECT id FROM app.writes")}

    async def install(self, server_id: int, *, read_only: bool) -> None:
        options = ("[mysqld]", f"server_id = {server_id}", *_OPTIONS[self.flavor], *["read_only = ON"] * read_only)
        self.option_file.parent.mkdir(parents=True, exist_ok=True)
        self.option_file.write_text("".join(f"{option}\n" for option in options))
        if self.flavor is Flavor.MARIADB:
            await self.machine.run("apt install --yes mariadb-server")
            return
        root, distribution = self.machine.root, find_distribution(self.flavor)
        await asyncio.to_thread(run, "cp", "--archive", Path(distribution.program[0]).parents[1], root / "opt/mysql")
        await asyncio.to_thread(run, "cp", "--archive", find_template(distribution).data, root / "var/lib/mysql")
        (root / "etc/mysql/root.sql").write_text(_ROOT_BY_SOCKET)
        (root / "usr/lib/systemd/system/mysql.service").write_text(_MYSQL_UNIT)
        await self.machine.run(
            "useradd --system mysql; chown --recursive mysql: /var/lib/mysql; chmod --recursive a+rX /opt/mysql;"
            f"systemctl enable --now mysql; sed --in-place /init_file/d /{_OPTION_FILES[self.flavor]}"
        )


async def start_cluster(servers: Sequence[Server]) -> None:
    """Install the servers, and let the others replicate from the first one."""
    primary, *replicas = servers
    await asyncio.gather(
        *(server.install(number, read_only=server is not primary) for number, server in enumerate(servers, start=1))
    )
    await primary.sql(*_DATA, "INSERT INTO app.writes VALUES (0)")
    for replica in replicas:
        await replica.sql(_REPLICATE[replica.flavor].format(primary), "START REPLICA")
        await eventually(replica.rows, within=120, retry_on=pymysql.MySQLError, message=f"{replica} replicates")
