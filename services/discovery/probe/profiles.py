"""Reads profiles over short connections of their own: a probe must never wait for a lock on the account tables."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property

from services.discovery.core.profile import Profile, profile_of, select_profile
from services.shared.mysql.access import tls_context
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import AccessDenied, MysqlError, PrivilegeMissing, StatementFailed
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor

_PASSING = frozenset({1053, 1205, 1317, 1927, 1969, 3024})
"""Errors of a shutdown, a lock, a kill or a time limit."""


class MysqlProfiles:
    """A `ProfileReader` for real servers."""

    def __init__(self, settings: ConnectionSettings, threads: int) -> None:
        self._settings = replace(settings, statement_limit=settings.read_timeout * 2 / 3)
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="profile")

    async def read(self, server: Instance) -> Profile | str | None:
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._read, server)

    def _read(self, server: Instance) -> Profile | str | None:
        try:
            connection = self._connect(server)
        except MysqlError:
            return None
        try:
            rows = connection.query(select_profile(Dialect.of_session(connection.server_version)))
            return profile_of(rows, server.version_numbers) if rows else None
        except (PrivilegeMissing, StatementFailed) as error:
            return None if error.number in _PASSING else error.problem
        except MysqlError:
            return None
        except (LookupError, ValueError):
            return "the response could not be parsed"
        finally:
            connection.quit()

    def _connect(self, server: Instance) -> MysqlConnection:
        if server.flavor is Flavor.MARIADB and self._settings.tls is None:
            try:
                return _opened(MysqlConnection(server.key, self._with_tls))
            except AccessDenied:
                raise
            except MysqlError:
                pass  # The two sides may have no version of TLS in common.
        return _opened(MysqlConnection(server.key, self._settings))

    @cached_property
    def _with_tls(self) -> ConnectionSettings:
        """MariaDB shows its certificate only to a session with TLS. The password itself is never sent over it."""
        context = tls_context(None, verify_names=False)
        return replace(self._settings, tls=context, tls_required=False, verified_only=True, pins=None)

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


def _opened(connection: MysqlConnection) -> MysqlConnection:
    connection.open()
    return connection
