"""A stand-in for the admin interface of ProxySQL: its tables in SQLite, as in ProxySQL, behind MySQL's protocol.

Neither Debian nor conda-forge has a package of ProxySQL. The tables behave as observed on ProxySQL 2.7.2 without
sessions of applications. Unlike that, it has no monitor and no statistics, accepts every login, runs all statements of
a call, and allows writes to the runtime tables.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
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
_IGNORED = ("SET NAMES ", "SET AUTOCOMMIT", "BEGIN", "COMMIT", "ROLLBACK")


@dataclass
class ProxysqlStandIn:
    """One ProxySQL.

    Attributes:
        port: Where its admin interface listens.
        broken: It refuses all statements.
        history: The servers that were in effect, with their states, after each change.
    """

    port: int = 0
    broken: bool = False
    history: list[list[tuple[int, str, int, str]]] = field(default_factory=list)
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

    def answer(self, statement: str) -> Answer:
        """Execute a statement of the admin interface."""
        if self.broken:
            return 1045, "ProxySQL Admin Error: not now"
        with self._lock:
            match statement.upper():
                case "LOAD MYSQL SERVERS TO RUNTIME":
                    self._copy("runtime_mysql_servers")
                    self._tables.execute("UPDATE runtime_mysql_servers SET status = UPPER(status)")
                    self._tables.execute("DELETE FROM runtime_mysql_servers WHERE status = 'OFFLINE_HARD'")
                    self._copy("runtime_mysql_replication_hostgroups", "mysql_replication_hostgroups")
                    self.history.append(self.listed("runtime_mysql_servers"))
                    return None
                case text if text.startswith(_IGNORED):
                    return None
                case "SAVE MYSQL SERVERS TO DISK":
                    self._copy("disk.mysql_servers")
                    return None
            try:
                cursor = self._tables.execute(statement)
            except sqlite3.Error as error:
                return 1045, f"ProxySQL Admin Error: {error}"
            names = [column[0] for column in cursor.description or ()]
            rows = ([None if value is None else str(value) for value in row] for row in cursor)
            return [dict(zip(names, row, strict=True)) for row in rows] if names else None

    def listed(self, table: str) -> list[tuple[int, str, int, str]]:
        """Return hostgroup, host, port and state of each server in a table."""
        with self._lock:
            return self._tables.execute(
                f"SELECT hostgroup_id, hostname, port, status FROM {table} ORDER BY hostgroup_id, hostname, port"
            ).fetchall()

    def online(self, hostgroup: int) -> set[str]:
        """Return the servers of a hostgroup that get new work, as `host:port`."""
        rows = self.listed("runtime_mysql_servers")
        return {f"{host}:{port}" for number, host, port, status in rows if (number, status) == (hostgroup, "ONLINE")}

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
