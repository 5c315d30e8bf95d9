"""A stand-in for the admin interface of ProxySQL: its tables in SQLite, as in ProxySQL, behind MySQL's protocol.

Neither Debian nor conda-forge has a package of ProxySQL. The tests that use `lab_proxysql` pass with this and with
ProxySQL 2.7. Unlike that, it serves no applications, shuns no server, pings only when its log is read, accepts every
login, runs all statements of a call, and allows writes to the runtime tables.
"""

import socket
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

from tests.support.mysql_stand_in import Answer, mysql_stand_in

_COLUMNS = """
    hostgroup_id INT CHECK (hostgroup_id >= 0) NOT NULL DEFAULT 0,
    hostname VARCHAR NOT NULL,
    port INT CHECK (port >= 0 AND port <= 65535) NOT NULL DEFAULT 3306,
    gtid_port INT CHECK ((gtid_port <> port OR gtid_port = 0) AND gtid_port BETWEEN 0 AND 65535) NOT NULL DEFAULT 0,
    status VARCHAR CHECK (UPPER(status) IN ('ONLINE', 'SHUNNED', 'OFFLINE_SOFT', 'OFFLINE_HARD')) NOT NULL
        DEFAULT 'ONLINE',
    weight INT CHECK (weight BETWEEN 0 AND 10000000) NOT NULL DEFAULT 1,
    compression INT CHECK (compression IN (0, 1)) NOT NULL DEFAULT 0,
    max_connections INT CHECK (max_connections >= 0) NOT NULL DEFAULT 1000,
    max_replication_lag INT CHECK (max_replication_lag BETWEEN 0 AND 126144000) NOT NULL DEFAULT 0,
    use_ssl INT CHECK (use_ssl IN (0, 1)) NOT NULL DEFAULT 0,
    max_latency_ms INT UNSIGNED CHECK (max_latency_ms >= 0) NOT NULL DEFAULT 0,
    comment VARCHAR NOT NULL DEFAULT '',
    PRIMARY KEY (hostgroup_id, hostname, port)"""
_REPLICATION_COLUMNS = """
    writer_hostgroup INT NOT NULL PRIMARY KEY,
    reader_hostgroup INT NOT NULL UNIQUE CHECK (reader_hostgroup <> writer_hostgroup),
    check_type VARCHAR NOT NULL DEFAULT 'read_only',
    comment VARCHAR NOT NULL DEFAULT ''"""
_RULE_COLUMNS = """
    rule_id INTEGER PRIMARY KEY NOT NULL,
    active INT NOT NULL DEFAULT 0,
    destination_hostgroup INT DEFAULT NULL,
    retries INT CHECK (retries >= 0 AND retries <= 1000),
    apply INT NOT NULL DEFAULT 0"""
_IGNORED = ("SET NAMES ", "SET AUTOCOMMIT", "BEGIN", "COMMIT", "ROLLBACK")
_WITHOUT_EFFECT = ("LOAD MYSQL USERS",)
_OTHER_TABLES = """
    ATTACH ':memory:' AS monitor;
    CREATE TABLE monitor.mysql_server_ping_log (hostname, port, time_start_us, ping_error);
    CREATE TABLE mysql_users (username, password, default_hostgroup);
    CREATE TABLE mysql_query_rules_fast_routing (destination_hostgroup);
    CREATE TABLE sessions (hostgroup_id, hostname, port, used);
    CREATE VIEW stats_mysql_connection_pool (hostgroup, srv_host, srv_port, status, ConnUsed, ConnOK, ConnERR) AS
        SELECT hostgroup_id, hostname, port, status, COALESCE(used, 0), 0, 0
        FROM runtime_mysql_servers NATURAL LEFT JOIN sessions"""


@dataclass
class ProxysqlStandIn:
    """One ProxySQL.

    Attributes:
        port: Where its admin interface listens.
        broken: It refuses all statements.
        pings: Its monitor is enabled.
        statements: All that it has received.
    """

    port: int = 0
    broken: bool = False
    pings: bool = True
    statements: list[str] = field(default_factory=list)
    _is_read_only: bool = False
    _tables: sqlite3.Connection = field(
        default_factory=lambda: sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)
    )
    _lock: threading.RLock = field(default_factory=threading.RLock)

    def __post_init__(self) -> None:
        self._tables.execute("ATTACH ':memory:' AS disk")
        for table in ("mysql_servers", "runtime_mysql_servers", "disk.mysql_servers"):
            self._tables.execute(f"CREATE TABLE {table} ({_COLUMNS})")
        for table in ("mysql_replication_hostgroups", "runtime_mysql_replication_hostgroups"):
            self._tables.execute(f"CREATE TABLE {table} ({_REPLICATION_COLUMNS})")
        for table in ("mysql_query_rules", "runtime_mysql_query_rules", "disk.mysql_query_rules"):
            self._tables.execute(f"CREATE TABLE {table} ({_RULE_COLUMNS})")
        for table in ("global_variables", "runtime_global_variables", "disk.global_variables"):
            self._tables.execute(f"CREATE TABLE {table} (variable_name PRIMARY KEY, variable_value)")
            self._tables.execute(f"INSERT INTO {table} VALUES ('mysql-query_retries_on_failure', '1')")
        self._tables.executescript(_OTHER_TABLES)

    def answer(self, statement: str) -> Answer:
        """Execute a statement of the admin interface."""
        if self.broken:
            return 1045, "ProxySQL Admin Error: not now"
        with self._lock:
            self.statements.append(statement)
            match text := statement.upper():
                case "LOAD MYSQL SERVERS TO RUNTIME":
                    self._copy("runtime_mysql_servers")
                    self._tables.execute("UPDATE runtime_mysql_servers SET status = UPPER(status)")
                    self._tables.execute("DELETE FROM runtime_mysql_servers WHERE status = 'OFFLINE_HARD'")
                    self._copy("runtime_mysql_replication_hostgroups", "mysql_replication_hostgroups")
                case "SAVE MYSQL SERVERS TO DISK":
                    self._copy("disk.mysql_servers")
                case "SAVE MYSQL SERVERS FROM RUNTIME":
                    self._copy("mysql_servers", "runtime_mysql_servers")
                case "LOAD MYSQL QUERY RULES TO RUNTIME":
                    self._copy("runtime_mysql_query_rules", "mysql_query_rules WHERE active = 1")
                case "SAVE MYSQL QUERY RULES TO DISK":
                    self._copy("disk.mysql_query_rules", "mysql_query_rules")
                case "LOAD MYSQL VARIABLES TO RUNTIME":
                    self._copy("runtime_global_variables", "global_variables")
                case "SAVE MYSQL VARIABLES TO DISK":
                    self._copy("disk.global_variables", "global_variables")
                case _ if text.startswith("SET MYSQL-"):
                    name, value = (part.strip(" '") for part in statement[len("SET ") :].split("=", 1))
                    return self._execute(f"REPLACE INTO global_variables VALUES ('{name}', '{value}')")
                case "PROXYSQL READONLY" | "PROXYSQL READWRITE":
                    self._is_read_only = text.endswith("ONLY")
                case "SHOW GLOBAL VARIABLES LIKE 'READ_ONLY'":
                    return [{"Variable_name": "read_only", "Value": "ON" if self._is_read_only else "OFF"}]
                case _ if not text.startswith((*_IGNORED, *_WITHOUT_EFFECT)):
                    return self._execute(statement)
            return None

    def _execute(self, statement: str) -> Answer:
        if self._is_read_only and not statement.startswith("SELECT"):
            return 1045, "ProxySQL Admin Error: attempt to write a readonly database"
        if self.pings and "mysql_server_ping_log" in statement:
            self._ping()
        try:
            cursor = self._tables.execute(statement)
        except sqlite3.Error as error:
            return 1045, f"ProxySQL Admin Error: {error}"
        names = [column[0] for column in cursor.description or ()]
        rows = ([None if value is None else str(value) for value in row] for row in cursor)
        return [dict(zip(names, row, strict=True)) for row in rows] if names else None

    def _ping(self) -> None:
        local = "SELECT DISTINCT hostname, port FROM runtime_mysql_servers WHERE hostname LIKE '127.%'"
        for host, port in self._tables.execute(local).fetchall():
            error: str | None = f"Can't connect to server on '{host}' (115)"
            with suppress(OSError), socket.create_connection((host, port), timeout=1):
                error = None
            ping = host, port, time.time_ns() // 1000, error
            self._tables.execute("INSERT INTO mysql_server_ping_log VALUES (?, ?, ?, ?)", ping)

    @contextmanager
    def session(self, hostgroup: int) -> Iterator[None]:
        """Count a connection to each online server of a hostgroup as used."""
        rows = f"runtime_mysql_servers WHERE hostgroup_id = {hostgroup} AND status = 'ONLINE'"
        self.answer(f"INSERT INTO sessions SELECT hostgroup_id, hostname, port, 1 FROM {rows}")
        yield
        self.answer("DELETE FROM sessions")

    def close(self) -> None:
        """Discard its tables."""
        with self._lock:
            self._tables.close()

    def _copy(self, table: str, source: str = "mysql_servers") -> None:
        self._tables.execute(f"DELETE FROM {table}")
        self._tables.execute(f"INSERT INTO {table} SELECT * FROM {source}")


@contextmanager
def proxysql_stand_in() -> Iterator[ProxysqlStandIn]:
    """Run one until the block ends."""
    with closing(ProxysqlStandIn()) as proxy, mysql_stand_in(proxy.answer, "8.0.11") as server:
        proxy.port = server.key.port
        yield proxy
