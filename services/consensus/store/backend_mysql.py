"""Backend for a MySQL or MariaDB schema that belongs to one member only."""

import contextlib
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pymysql
import sqlalchemy as sa

from services.consensus.ports import StoreBroken, StoreBusy, StoreError, StoreFull, StoreLost, StoreRefused
from services.consensus.store.database import Backend
from services.shared.mysql.read_only import parse_switch
from services.shared.topology.server import is_flushing_each_commit

_FULL: Final = frozenset({1021, 1114, 3})
_BUSY: Final = frozenset({1205, 1213})
_GONE: Final = frozenset({0, 1053, 1077, 1079, 1152, 1158, 1159, 1160, 1161, 1927, 2002, 2003, 2006, 2013, 2014, 2055})
_NO_ROOM: Final = frozenset({1040, 1203, 1226})
"""Too many connections: common when all clients reconnect after a restart of the server."""
_LOST: Final = _GONE | _NO_ROOM
_UNKNOWN_VARIABLE: Final = 1193
_FOREIGN: Final = (
    "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE() AND engine <> 'InnoDB'"
)
_SIZE: Final = "SELECT sum(data_length + index_length) FROM information_schema.tables WHERE table_schema = DATABASE()"
_MIGRATION_TIMEOUT_S: Final = 300


def lock_name(schema: str, member_id: int) -> str:
    """Return the name of a store's lock. Such names apply to the whole server, and have at most 64 characters."""
    return f"primacy-store-{zlib.crc32(schema.lower().encode()):08x}-{member_id}"


class MySqlBackend(Backend):
    """The MySQL and MariaDB backend."""

    begin_statement = "START TRANSACTION"

    def __init__(self, url: sa.URL, member_id: int, timeout_s: float) -> None:
        """Bind the schema without connecting; `timeout_s` is below `store_stall`, to report a silent server as such."""
        self.url = url.set(drivername="mysql+pymysql")
        timeouts = dict.fromkeys(("connect_timeout", "read_timeout", "write_timeout"), timeout_s)
        # Positional parameters, as the prepared statements use them.
        self.engine_options = {"connect_args": timeouts, "isolation_level": "READ COMMITTED", "paramstyle": "format"}
        self.acknowledged_path = Path(f"consensus-{member_id}.acknowledged").absolute()
        self._lock_name = lock_name(url.database or "", member_id)
        self._where = f"{url.host}:{url.port or 3306}/{url.database}"
        self._session = 0

    def prepare(self, raw: Any) -> None:
        """Lock the schema for this connection, and verify that commits are durable.

        The lock also shows when a lost connection can no longer commit anything: it keeps the lock until it has ended.

        Raises:
            StoreLost: A former connection of this process still has the lock.
            StoreRefused: Another process has the lock, or commits would not be durable.
        """
        with raw.cursor() as cursor:
            cursor.execute("SELECT GET_LOCK(%s, 0)", (self._lock_name,))
            if cursor.fetchone()[0] != 1:
                self._refuse_or_end_former(cursor)
            self._session = raw.thread_id()
            # Needs a privilege. Without it, the check below uses the server's setting.
            with contextlib.suppress(pymysql.err.MySQLError):
                cursor.execute("SET SESSION sql_log_bin = 0")
            cursor.execute(
                "SELECT @@innodb_flush_log_at_trx_commit, @@log_bin AND @@sql_log_bin, @@sync_binlog, @@read_only"
            )
            flush, log_bin, sync, read_only = cursor.fetchone()
        if not is_flushing_each_commit(flush, sync, logs=bool(log_bin)):
            raise StoreRefused(
                f"{self._where}: innodb_flush_log_at_trx_commit is {flush}, sync_binlog is {sync}: not durable"
            )
        if parse_switch(read_only) is not False:
            raise StoreRefused(f"{self._where} is read-only")

    def check(self, raw: Any) -> str:
        """Raise `StoreRefused` if a table does not use InnoDB, which verifies pages when it reads them."""
        with raw.cursor() as cursor:
            cursor.execute(_FOREIGN)
            foreign = [name for (name,) in cursor.fetchall()]
        if foreign:
            raise StoreRefused(f"{self._where}: tables that do not use InnoDB: {', '.join(sorted(foreign))}")
        return ""

    @contextlib.contextmanager
    def migrating(self, raw: Any) -> Iterator[None]:
        """Wait longer for answers. A new connection would lose the lock, and PyMySQL has no public setter."""
        usual_s, raw._read_timeout = raw._read_timeout, _MIGRATION_TIMEOUT_S
        try:
            yield
        finally:
            raw._read_timeout = usual_s

    def size(self, raw: Any) -> int:
        """Return the size of the schema's tables according to the server's statistics, which may be outdated."""
        with raw.cursor() as cursor:
            cursor.execute(_SIZE)
            return int(cursor.fetchone()[0] or 0)

    def server_uuid(self, raw: Any) -> str:
        """Return the server's UUID; empty on MariaDB, which has none."""
        with raw.cursor() as cursor:
            try:
                cursor.execute("SELECT @@server_uuid")
            except pymysql.err.OperationalError as error:
                if error.args[0] == _UNKNOWN_VARIABLE:
                    return ""
                raise
            return str(cursor.fetchone()[0])

    def translate(self, error: Exception) -> StoreError:
        """Convert an error of the driver."""
        text = f"{self._where}: {type(error).__name__} {error}"
        if isinstance(error, pymysql.err.InterfaceError):
            return StoreLost(text)
        code = error.args[0] if isinstance(error, pymysql.err.Error) and error.args else None
        if code in _FULL:
            return StoreFull(text)
        if code in _BUSY:
            return StoreBusy(text)
        return StoreLost(text) if code in _LOST else StoreBroken(text)

    def _refuse_or_end_former(self, cursor: Any) -> None:
        cursor.execute("SELECT IS_USED_LOCK(%s)", (self._lock_name,))
        holder = cursor.fetchone()[0]
        if self._session and holder in (self._session, None):
            with contextlib.suppress(pymysql.err.MySQLError):  # The connection may have ended just now.
                cursor.execute("KILL %s", (self._session,))
            raise StoreLost(f"{self._where}: the former connection has not ended yet")
        raise StoreRefused(f"{self._where} is used by another process (it holds {self._lock_name})")
