"""The SQL store of one service on one node: engine, schema, and error messages.

A power failure may lose the last second of writes. That is acceptable for data that is collected again; consensus,
which must not lose anything, has its own store.
"""

import logging
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, Protocol

import sqlalchemy as sa
from google.protobuf.message import DecodeError
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.pool import StaticPool
lazy from alembic import command  # Takes 10 MB of memory: imported only when there is something to migrate.
lazy from alembic.config import Config

from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.service import ServiceFailed

log = logging.getLogger(__name__)

EXIT_STORE: Final = 74
"""Exit code of a process that cannot open its store (sysexits.h, EX_IOERR)."""


class _Closable(Protocol):
    def close(self) -> None: ...


class StoreUnusable(Exception):
    """The store cannot be opened or read; the message says where and why, without the password in its URL."""


class StoreDamaged(StoreUnusable):
    """The content of the store is corrupt."""


def unusable(url: str, error: Exception) -> StoreUnusable:
    """Return the exception for an error while a store was opened or loaded."""
    code = getattr(getattr(error, "orig", None), "sqlite_errorcode", 0) & 0xFF
    is_damaged = code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or isinstance(error, DecodeError)
    return (StoreDamaged if is_damaged else StoreUnusable)(f"store {shown(url)}: {reason_of(error)}")


@contextmanager
def loaded_store[StoreT: _Closable, T](
    settings: ServiceSettings, service: Service, open_url: Callable[[str], StoreT], load: Callable[[StoreT], T]
) -> Iterator[tuple[StoreT, T]]:
    """Yield the open store of a service with its content, and then close it; or raise `ServiceFailed`."""
    try:
        store, content = _load_or_rebuild(settings, service, open_url, load)
    except StoreUnusable as error:
        raise ServiceFailed(EXIT_STORE, str(error)) from None
    with closing(store):
        yield store, content


def _load_or_rebuild[StoreT: _Closable, T](
    settings: ServiceSettings, service: Service, open_url: Callable[[str], StoreT], load: Callable[[StoreT], T]
) -> tuple[StoreT, T]:
    """Return the open store of a service with its content. A damaged file is renamed to `*.damaged`, and begun again.

    Raises:
        StoreUnusable: Also for damage at a configured `store_url`, which may name a file with other data.
    """
    url = settings.store_of(service)

    def attempt() -> tuple[StoreT, T]:
        store = open_url(url)
        try:
            return store, load(store)
        except StoreUnusable:
            store.close()
            raise

    try:
        return attempt()
    except StoreDamaged as damage:
        if settings.store_url:
            raise
        file = sa.make_url(url).database
        try:
            for suffix in ("-wal", "-shm", ""):  # The database is last, so that a new one never meets the old log.
                with suppress(FileNotFoundError):
                    Path(f"{file}{suffix}").replace(f"{file}.damaged{suffix}")
        except OSError:
            raise damage from None
        log.error("store.set_aside", extra={"file": f"{file}.damaged", "problem": str(damage)})
    return attempt()


def open_store(url: str, tables: sa.MetaData, migrations: Path, version_table: str, newest: str) -> sa.Engine:
    """Connect and upgrade the schema.

    Args:
        url: SQLAlchemy URL: SQLite (`sqlite://` alone = in memory), or `mysql+pymysql://`, with TLS if the server
            offers it; `?ssl_ca=/etc/ca.pem` requires and verifies that.
        tables: The schema at the revision `newest`.
        migrations: Directory of the service's Alembic migrations.
        version_table: Table for the current schema revision.

    Raises:
        StoreUnusable: File or server not found, no permission, damaged, or locked.
    """
    try:
        engine = make_engine(url)
        try:
            with engine.begin() as connection:
                _migrate(connection, tables, migrations, version_table, newest)
        except BaseException:
            engine.dispose()
            raise
    except (SQLAlchemyError, OSError) as error:
        raise unusable(url, error) from None
    return engine


def make_engine(url: str) -> sa.Engine:
    """Return an engine with timeouts of a few seconds."""
    if not url.startswith("sqlite"):
        options = {"connect_timeout": 2, "read_timeout": 5, "write_timeout": 5}
        return sa.create_engine(url, pool_size=1, max_overflow=1, pool_pre_ping=True, connect_args=options)
    # An in-memory database needs a single connection: otherwise each thread would have its own database.
    pool = {} if sa.make_url(url).database else {"poolclass": StaticPool}
    engine = sa.create_engine(url, connect_args={"timeout": 1, "check_same_thread": False}, **pool)

    @sa.event.listens_for(engine, "connect")
    def _on_connect(connection: Any, _record: object) -> None:
        # Data that a power failure destroys is collected again, so it needs no fsync per write.
        with closing(connection.cursor()) as cursor:
            cursor.execute("PRAGMA journal_mode=WAL")
            cursor.execute("PRAGMA synchronous=NORMAL")
            cursor.execute("PRAGMA cache_size=-512")  # KiB for each connection; the kernel caches the file, too.

    return engine


def create_schema(connection: sa.Connection, tables: sa.MetaData, version_table: str, newest: str) -> None:
    """Create the missing tables of a new store, then record its revision as Alembic does, whose import takes 10 MB."""
    tables.create_all(connection)
    version = sa.Table(version_table, sa.MetaData(), sa.Column("version_num", sa.String(32), primary_key=True))
    version.create(connection, checkfirst=True)
    connection.execute(version.insert().values(version_num=newest))


def _migrate(connection: sa.Connection, tables: sa.MetaData, migrations: Path, version_table: str, newest: str) -> None:
    revision = _version(connection, version_table)
    if revision is None:
        create_schema(connection, tables, version_table, newest)
    if revision in (None, newest):
        return

    config = Config()
    config.set_main_option("script_location", str(migrations))
    config.attributes["connection"] = connection
    command.upgrade(config, "head")


def _version(connection: sa.Connection, version_table: str) -> str | None:
    version = sa.table(version_table, sa.column("version_num"))
    if not sa.inspect(connection).has_table(version.name):
        return None
    revision: str | None = connection.execute(sa.select(version.c.version_num)).scalar()
    return revision


def shown(url: str) -> str:
    """Return a URL without its password and its options, which may contain one."""
    try:
        return sa.make_url(url).set(query={}).render_as_string(hide_password=True)
    except SQLAlchemyError:
        return "(invalid URL)"


def reason_of(error: Exception) -> str:
    """Return the reason of an error on one line."""
    original = getattr(error, "orig", None)
    return str(original if original is not None else error).splitlines()[0] if str(error) else type(error).__name__
