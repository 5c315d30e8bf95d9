"""Connection to the database of one member, with converted errors, and the interface of the supported databases."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa

from services.consensus.ports import StoreError


class Backend(ABC):
    """One database. `raw` is the driver's connection, outside a transaction unless noted otherwise."""

    begin_statement: str
    """Statement that starts a writing transaction."""
    url: sa.URL
    engine_options: dict[str, Any]
    """Arguments of `create_engine`."""
    acknowledged_path: Path
    """Default path of the file that records acknowledgements."""

    def claim(self) -> None:  # noqa: B027  Optional.
        """Lock the database for this process before the first connection, or raise `StoreRefused`."""

    def release(self) -> None:  # noqa: B027  Optional.
        """Unlock the database."""

    @abstractmethod
    def prepare(self, raw: Any) -> None:
        """Set up a new connection; raise `StoreRefused` if it is the second process or does not commit durably."""

    @abstractmethod
    def check(self, raw: Any) -> str:
        """Check the database for damage; empty = none was found."""

    def migrating(self, raw: Any) -> contextlib.AbstractContextManager[None]:
        """Return a context in which statements may take as long as changes of the schema do."""
        return contextlib.nullcontext()

    def begin_service(self) -> None:  # noqa: B027  Optional.
        """Create the auxiliary files of a store in use."""

    def maintain(self, raw: Any, *, idle: bool) -> float | None:
        """Do maintenance such as checkpoints; return the duration of a checkpoint in seconds, None = there was none."""
        return None

    @abstractmethod
    def size(self, raw: Any) -> int:
        """Return the size of the database in bytes."""

    def free_space(self, raw: Any) -> None:  # noqa: B027  Optional.
        """Free disk space."""

    def has_room(self) -> bool:
        """Return whether there is enough free space to continue after `StoreFull`."""
        return True

    def server_uuid(self, raw: Any) -> str:
        """Return the `server_uuid` of the database server; empty = there is none."""
        return ""

    @abstractmethod
    def translate(self, error: Exception) -> StoreError:
        """Convert an error of the driver or the operating system."""


class Database:
    """One connection, used by one thread at a time. The database is locked for this process until `close`."""

    def __init__(self, backend: Backend) -> None:
        """Lock the database and connect, or raise `StoreRefused` (it must not be used) or `StoreError` (it cannot)."""
        self.backend: Final = backend
        self.raw: Any = None
        """The driver's connection, cached because every transaction needs it."""
        backend.claim()
        with contextlib.ExitStack() as undo:
            undo.callback(backend.release)
            self._engine = sa.create_engine(backend.url, poolclass=sa.NullPool, **backend.engine_options)
            undo.callback(self._engine.dispose)
            sa.event.listen(self._engine, "begin", lambda opened: opened.exec_driver_sql(backend.begin_statement))
            self._connection = self._connect()
            undo.pop_all()

    @property
    def dialect(self) -> sa.Dialect:
        return self._engine.dialect

    @contextlib.contextmanager
    def core_transaction(self) -> Iterator[sa.Connection]:
        """Yield the SQLAlchemy connection in a transaction; raise `StoreError` if the database failed."""
        try:
            with self._connection.begin():
                yield self._connection
        except sa.exc.DBAPIError as error:
            raise self.backend.translate(_cause(error)) from error

    def transaction[T](self, work: Callable[[Any], T]) -> T:
        """Run statements in one durable transaction and return the result of `work`; errors as in `Store.write`."""
        try:
            cursor = self.raw.cursor()
            cursor.execute(self.backend.begin_statement)
            done = work(cursor)
            self.raw.commit()
        except StoreError:
            self._roll_back()
            raise
        except Exception as error:
            self._roll_back()
            raise self.backend.translate(error) from error
        return done

    def act[T](self, work: Callable[[Any], T]) -> T:
        """Use the driver's connection outside a transaction; raise `StoreError` if the database failed."""
        try:
            return work(self.raw)
        except StoreError:
            raise
        except Exception as error:
            raise self.backend.translate(error) from error

    def reconnect(self) -> None:
        """Reconnect; raises the errors of `__init__`."""
        if not self._connection.closed:  # The connection is closed already if the last attempt failed.
            self._connection.invalidate()
            self._connection.close()
        self._connection = self._connect()

    def close(self) -> None:
        """Disconnect and unlock the database."""
        self._connection.close()
        self._engine.dispose()
        self.backend.release()

    def _connect(self) -> sa.Connection:
        try:
            connection = self._engine.connect()
        except sa.exc.DBAPIError as error:
            raise self.backend.translate(_cause(error)) from error
        try:
            self.backend.prepare(connection.connection.driver_connection)
        except StoreError:
            connection.close()
            raise
        except Exception as error:
            connection.close()
            raise self.backend.translate(error) from error
        self.raw = connection.connection.driver_connection
        return connection

    def _roll_back(self) -> None:
        # If the rollback fails, the server has already discarded the transaction.
        with contextlib.suppress(Exception):
            self.raw.rollback()


def _cause(error: sa.exc.DBAPIError) -> Exception:
    return error.orig if isinstance(error.orig, Exception) else error
