"""Django's MySQL backend, with connections from a `Connector`. `OPTIONS["primacy"]` has the arguments."""

import atexit
import os
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db.backends.mysql import base, client
from primacy.client.connector import Connector, Route
from primacy.client.follower import NoPrimary, PrimaryFollower
from primacy.client.logins import close_quietly, parse_endpoint
from primacy.client.replicas import ReplicaConnector

_CONNECTOR_OPTIONS: Final = ("fallback", "wait_s", "addresses")
_CHECK_VALID_S: Final = 1.0
"""Outside a transaction, a connection is checked again after this time. A worker has no requests that would do it."""
_CANNOT_CONNECT: Final = 2003
_CONNECTION_LOST: Final = 2006

_connectors: Final[dict[tuple[int, str], Connector | ReplicaConnector]] = {}
"""By process and options. Django has a `DatabaseWrapper` for each thread, and servers fork after loading settings."""
_creating: Final = threading.Lock()


def _connector_of(options: Mapping[str, Any]) -> Connector | ReplicaConnector:
    key = os.getpid(), repr(options)
    with _creating:
        if key not in _connectors:
            try:
                _connectors[key] = _create_connector(**options)
            except (TypeError, ValueError, OSError) as error:
                raise ImproperlyConfigured(f'OPTIONS["primacy"] of the database: {error}') from error
        return _connectors[key]


@atexit.register
def _close_followers() -> None:
    """A short command would otherwise end before its answer is in the cache."""
    for (pid, _), connector in list(_connectors.items()):
        if pid == os.getpid():
            connector.follower.close()


def _create_connector(max_lag_s: float | None = None, **options: Any) -> Connector | ReplicaConnector:
    own = {name: options.pop(name) for name in _CONNECTOR_OPTIONS if name in options}
    follower = PrimaryFollower(**options)
    try:
        primary = Connector(follower, **own)
        return primary if max_lag_s is None else ReplicaConnector(primary, max_lag_s=max_lag_s)
    except BaseException:
        follower.close()
        raise


class DatabaseClient(client.DatabaseClient):  # type: ignore[misc]
    """`manage.py dbshell` opens the server that the application uses, not the `HOST` of the settings."""

    def runshell(self, parameters: Sequence[str]) -> None:
        database = self.connection
        database.ensure_connection()
        endpoint, addresses = database.route.endpoint, database.options.get("addresses") or {}
        host, port = addresses.get(endpoint) or parse_endpoint(endpoint)
        database.close()
        super().runshell([f"--host={host}", f"--port={port}", "--protocol=tcp", *parameters])


class DatabaseWrapper(base.DatabaseWrapper):  # type: ignore[misc]
    """Replaces its connection between transactions, and refuses to continue one on a former primary."""

    client_class = DatabaseClient
    route: Route
    errors_occurred: bool
    health_check_done: bool
    _check_due_s = 0.0

    @property
    def options(self) -> Mapping[str, Any]:
        options: Mapping[str, Any] = self.settings_dict["OPTIONS"].get("primacy", {})
        return options

    @property
    def follower(self) -> PrimaryFollower:
        """The follower of this process, for its `staleness_s`."""
        return _connector_of(self.options).follower

    def get_connection_params(self) -> dict[str, Any]:
        parameters = super().get_connection_params()
        return {name: value for name, value in parameters.items() if name not in ("primacy", "unix_socket")}

    def get_new_connection(self, conn_params: Mapping[str, Any]) -> Any:
        log_in = super().get_new_connection
        self._connector = _connector_of(self.options)
        try:
            connection, self.route = self._connector.open(
                lambda host, port: log_in({**conn_params, "host": host, "port": port}), closes_itself=True
            )
        except NoPrimary as error:
            raise self.Database.OperationalError(_CANNOT_CONNECT, str(error)) from error
        self._check_due_s = time.monotonic() + _CHECK_VALID_S
        return connection

    def close_if_health_check_failed(self) -> None:
        """Close a connection that must not begin work. Django calls this before each statement, and then reconnects."""
        if self.connection is None or self._is_in_transaction:
            return
        connector = self._connector
        if self.errors_occurred or not self.health_check_done or time.monotonic() >= self._check_due_s:
            if not (
                connector.accepts_work(self.route) and connector.is_usable(self.connection, self.route, self._ping)
            ):
                self.close()
            self.health_check_done, self.errors_occurred = True, False
            self._check_due_s = time.monotonic() + _CHECK_VALID_S
        if not connector.accepts_work(self.route):  # The ping may have waited for a primary that hangs.
            self.close()

    def set_autocommit(self, autocommit: bool, *arguments: Any, **options: Any) -> None:
        if not autocommit:  # A transaction begins.
            self._check_due_s = 0.0
        super().set_autocommit(autocommit, *arguments, **options)

    def create_cursor(self, name: str | None = None) -> Any:
        self._refuse_if_outdated()
        return super().create_cursor(name)

    def _commit(self) -> None:
        with self.wrap_database_errors:
            self._refuse_if_outdated()
        super()._commit()

    def _close(self) -> None:
        close_quietly(self.connection)

    @property
    def _is_in_transaction(self) -> bool:
        return bool(self.in_atomic_block or not self.autocommit)

    def _ping(self, _connection: object) -> bool:
        return bool(self.is_usable())

    def _refuse_if_outdated(self) -> None:
        if self.connection is not None and not self._connector.is_current(self.route):
            close_quietly(self.connection)  # A rollback would wait for a former primary that hangs.
            problem = f"{self.route.endpoint} has been replaced as the primary; repeat the transaction"
            raise self.Database.OperationalError(_CONNECTION_LOST, problem)
