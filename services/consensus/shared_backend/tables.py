"""The tables of a shared backend. Each statement commits by itself, so a member that is cut off holds no lock."""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from copy import replace
from typing import Any, Final

import pymysql
from msgspec.structs import astuple
from pymysql.constants import CR

from services.consensus.backend_url import BackendUrl
from services.consensus.core.backend_rows import MAX_READ_ROWS, BackendReply, Exchange, LeaseRow, LogRow
from services.consensus.core.raft.model import Entry, EntryKind
from services.consensus.ports import StoreError, StoreLost, StoreRefused
from services.consensus.shared_backend.unfinished import UnfinishedStatements
from services.shared.mysql.read_only import parse_switch
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import is_flushing_each_commit

BULK_TIMEOUT_S: Final = 30.0
_TABLES: Final = (
    "primacy_lease (id TINYINT PRIMARY KEY, group_id VARCHAR(64) NOT NULL, term BIGINT NOT NULL,"
    " holder BIGINT NOT NULL, version BIGINT NOT NULL, duration_ns BIGINT NOT NULL, problem VARCHAR(255) NOT NULL)",
    "primacy_log (log_index BIGINT PRIMARY KEY, term BIGINT NOT NULL, kind VARCHAR(16) NOT NULL,"
    " stamp_ms BIGINT NOT NULL, data MEDIUMBLOB NOT NULL, previous VARBINARY(16) NOT NULL,"
    " checksum VARBINARY(16) NOT NULL)",
    "primacy_snapshot (log_index BIGINT, part INT, part_count INT NOT NULL, data MEDIUMBLOB NOT NULL,"
    " PRIMARY KEY (log_index, part))",
)
_READ: Final = (
    "SELECT group_id, lease.term, holder, version, duration_ns, problem,"
    " log_index, entry.term, kind, stamp_ms, IF(log_index > %s, data, ''), previous, checksum"
    " FROM primacy_lease lease LEFT JOIN"
    " (SELECT * FROM primacy_log WHERE log_index >= %s ORDER BY log_index LIMIT %s) entry ON TRUE ORDER BY log_index"
)
_SET_LEASE: Final = (
    "UPDATE primacy_lease SET term = %s, holder = %s, version = %s, duration_ns = %s, problem = %s"
    " WHERE id = 1 AND version = %s"
)
_NEW_ROW: Final = "SELECT %s AS a, %s AS b, %s AS c, %s AS d, %s AS e, %s AS f, %s AS g"
_APPEND: Final = (
    # The join refuses a writer whose next index is free only because of a compaction or a restore.
    "INSERT INTO primacy_log SELECT added.* FROM ({}) added"
    " JOIN primacy_log tail ON tail.log_index = %s AND tail.checksum = %s"
)
_NEWEST_SNAPSHOT: Final = (
    "SELECT data FROM primacy_snapshot WHERE log_index = (SELECT log_index FROM primacy_snapshot"
    " GROUP BY log_index HAVING COUNT(*) = MAX(part_count) ORDER BY log_index DESC LIMIT 1) ORDER BY part"
)
_VARIABLES: Final = (
    "SHOW VARIABLES WHERE Variable_name IN ('read_only', 'wsrep_on', 'group_replication_group_name', 'server_uuid',"
    " 'server_id', 'innodb_flush_log_at_trx_commit', 'sync_binlog', 'log_bin')"
)
_LOST_RACE: Final = frozenset({1062, 1213, 3101})
"""A duplicate key, and a failed certification in Galera or in Group Replication."""
_NO_TABLE: Final = 1146
_PART_BYTES: Final = 1 << 20
_DELETED_ROWS: Final = 1_000


class BackendTables:
    """One connection, used by one thread at a time. After a `StoreError`, the next call tries the next server."""

    def __init__(self, url: BackendUrl, timeout_s: float, unfinished: UnfinishedStatements | None = None) -> None:
        self._server_uuid = ""
        self._url = url
        self._timeout_s = timeout_s
        self._servers = url.servers
        self._connection: Any = None
        self._unfinished = unfinished or UnfinishedStatements()
        self._unfinished_in_bulk = UnfinishedStatements()  # A slow snapshot must not keep the lease from its renewal.

    def run_in_bulk[T](self, work: Callable[[BackendTables], T]) -> T:
        """Do long work on a connection of its own, so that it never delays a renewal of the lease. Thread-safe."""
        url = replace(self._url, servers=self._servers)
        with contextlib.closing(BackendTables(url, BULK_TIMEOUT_S, self._unfinished_in_bulk)) as tables:
            return work(tables)

    def exchange(self, exchange: Exchange) -> BackendReply:
        """Carry out the writes, then read the lease and the log in one statement."""
        if exchange.lease is not None:
            self._run(_SET_LEASE, *astuple(exchange.lease)[1:], exchange.expected_version, ignored=_LOST_RACE)
        if rows := exchange.rows:
            statement = _APPEND.format(" UNION ALL ".join([_NEW_ROW] * len(rows)))
            values = [value for row in rows for value in _columns(row)]
            self._run(statement, *values, exchange.last_index, rows[0].previous, ignored=_LOST_RACE)
        result = self._run(_READ, exchange.last_index, exchange.last_index, MAX_READ_ROWS, ignored={_NO_TABLE})
        log = tuple(
            LogRow(Entry(index, term, EntryKind(kind), stamp_ms, data), previous, checksum)
            for *_, index, term, kind, stamp_ms, data, previous, checksum in result
            if index is not None
        )
        return BackendReply(exchange, LeaseRow(*result[0][:6]) if result else None, log, self._server_uuid)

    def found(self, lease: LeaseRow, last_row: LogRow, snapshot: bytes) -> None:
        """Fill an empty backend with the state up to an entry. The lease row is last, so this can be repeated."""
        self._create_tables()
        if self._run("SELECT id FROM primacy_lease"):
            return
        self._run("DELETE FROM primacy_snapshot")
        self._run("DELETE FROM primacy_log")
        self._write_snapshot(last_row.entry.index, snapshot)
        self._run("INSERT INTO primacy_log VALUES (%s, %s, %s, %s, %s, %s, %s)", *_columns(last_row))
        self._run("INSERT INTO primacy_lease VALUES (1, %s, %s, %s, %s, %s, %s)", *astuple(lease))

    def read_snapshot(self) -> bytes:
        """Return the newest complete snapshot; empty if there is none."""
        return b"".join(part for (part,) in self._run(_NEWEST_SNAPSHOT))

    def compact(self, first_kept: int, snapshot_index: int, snapshot: bytes) -> None:
        """Store a snapshot, then delete older snapshots and the entries before `first_kept`, oldest first."""
        self._write_snapshot(snapshot_index, snapshot)
        self._run("DELETE FROM primacy_snapshot WHERE log_index < %s", snapshot_index)
        while self._run("SELECT 1 FROM primacy_log WHERE log_index < %s LIMIT 1", first_kept):
            self._run(
                "DELETE FROM primacy_log WHERE log_index < %s ORDER BY log_index LIMIT %s", first_kept, _DELETED_ROWS
            )

    def prepare_new_group(self, seeds: Iterable[InstanceKey]) -> None:
        """Create the tables; raise `StoreRefused` if a new group that monitors `seeds` must not use this backend."""
        for seed in seeds:
            try:
                self._connect(seed).close()
            except pymysql.MySQLError, OSError:
                continue
            # An account and its schema are replicated, so this also finds the backend's replicas and other addresses.
            raise StoreRefused(
                f"the seed {seed} has the account and the schema of the backend, so they seem to be one cluster. "
                "primacy cannot fail over its own backend: use a database that it does not manage"
            )
        for remaining in reversed(range(len(self._servers))):
            try:
                variables = dict(self._run(_VARIABLES))
                break
            except StoreError:
                if not remaining:
                    raise
        flush, sync = int(variables["innodb_flush_log_at_trx_commit"]), int(variables["sync_binlog"])
        logs = parse_switch(variables["log_bin"]) is not False
        if not is_flushing_each_commit(flush, sync, logs=logs) and not _is_synchronous(variables):
            settings = f"innodb_flush_log_at_trx_commit is {flush}" + (f", and sync_binlog is {sync}" if logs else "")
            remedy = "Set both to 1" if logs else "Set it to 1"
            raise StoreRefused(f"{self._servers[0]} can lose commits in a power cut: {settings}. {remedy}")
        if self._run("SELECT id FROM primacy_lease", ignored={_NO_TABLE}):
            raise StoreRefused(f"{self._url} has the data of another group: use an empty schema")
        self.run_in_bulk(BackendTables._create_tables)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(pymysql.MySQLError):
                connection.close()

    def _create_tables(self) -> None:
        for table in _TABLES:
            self._run(f"CREATE TABLE IF NOT EXISTS {table} ENGINE = InnoDB DEFAULT CHARSET = utf8mb4")

    def _write_snapshot(self, index: int, snapshot: bytes) -> None:
        parts = [snapshot[start : start + _PART_BYTES] for start in range(0, len(snapshot), _PART_BYTES)]
        for number, part in enumerate(parts):
            self._run("REPLACE INTO primacy_snapshot VALUES (%s, %s, %s, %s)", index, number, len(parts), part)

    def _run(self, statement: str, *values: object, ignored: Iterable[int] = ()) -> Sequence[Any]:
        """Return the rows of a statement; none after an error with a number in `ignored`."""
        try:
            if self._connection is None:
                self._open_session()
            with self._connection.cursor() as cursor:
                cursor.execute(statement, values)
                return list(cursor.fetchall())
        except (pymysql.MySQLError, OSError, StoreRefused) as error:
            if error.args and error.args[0] in ignored:
                return ()
            server, *others = self._servers
            if self._connection is not None and error.args[:1] == (CR.CR_SERVER_LOST,):
                self._unfinished.note(server, self._connection.thread_id())
            self.close()
            self._servers = (*others, server)
            if isinstance(error, StoreRefused):
                raise
            raise StoreLost(f"{server}: {': '.join(map(str, error.args))}") from None

    def _open_session(self) -> None:
        server = self._servers[0]
        self._unfinished.require_no_pause(server)
        self._connection = self._connect(server)
        self._unfinished.require_finished(server, self._connection)
        with self._connection.cursor() as cursor:
            cursor.execute(_VARIABLES)
            variables = dict(cursor.fetchall())
            if parse_switch(variables["read_only"]) is not False:
                raise StoreRefused(f"{server} is read-only")
            # Without these, a member of the database cluster may return old rows, which looks like lost commits.
            if parse_switch(variables.get("wsrep_on")):
                cursor.execute("SET SESSION wsrep_sync_wait = 1")
            elif _is_synchronous(variables):
                cursor.execute("SET SESSION group_replication_consistency = 'BEFORE'")
        self._server_uuid = variables.get("server_uuid") or mariadb_server_uuid(server, int(variables["server_id"]))

    def _connect(self, server: InstanceKey) -> Any:
        url, timeout_s = self._url, self._timeout_s
        return pymysql.connect(
            host=server.host,
            port=server.port,
            user=url.user,
            password=url.password,
            database=url.schema,
            ssl_ca=url.ssl_ca or None,
            ssl_verify_identity=bool(url.ssl_ca),
            connect_timeout=timeout_s,
            read_timeout=timeout_s,
            write_timeout=timeout_s,
            # Overrides server defaults and `init_connect`, which would keep a transaction open or refuse a statement.
            autocommit=True,
            init_command="SET autocommit = 1, sql_mode = 'STRICT_ALL_TABLES', sql_safe_updates = 0,"
            " sql_select_limit = 18446744073709551615, sql_big_selects = 1",
        )


def _is_synchronous(variables: dict[str, str]) -> bool:
    return bool(parse_switch(variables.get("wsrep_on")) or variables.get("group_replication_group_name"))


def _columns(row: LogRow) -> tuple[object, ...]:
    entry = row.entry
    return entry.index, entry.term, entry.kind.value, entry.stamp_ms, entry.data, row.previous, row.checksum
