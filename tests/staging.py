"""`python -m tests.staging docker compose`: run the Compose environment as docs/tutorials/staging.md describes it.

An application on the host writes and reads through HAProxy after the first start, a failover, a rejoin, and `down` and
`up`. The project has a name and ports of its own, and is removed with its volumes at the end.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import pymysql

from tests.support.eventually import eventually

_ROOT: Final = Path(__file__).parents[1]
_WRITE_PORT: Final = 23306
_READ_PORT: Final = 23307
_PORT_PREFIX: Final = 240
_SERVERS: Final = frozenset({"mysql1", "mysql2", "mysql3"})
_ENVIRONMENT: Final = {
    "COMPOSE_PROJECT_NAME": "primacy-test",
    "PRIMACY_WRITE_PORT": str(_WRITE_PORT),
    "PRIMACY_READ_PORT": str(_READ_PORT),
    "PRIMACY_PORT_PREFIX": str(_PORT_PREFIX),
}
_WITHIN_S: Final = 300.0
_PAUSE_S: Final = 2.0


class Staging:
    """The Compose project, and an application that uses it."""

    def __init__(self, compose: Sequence[str]) -> None:
        self._compose = tuple(compose)
        self._acknowledged: set[int] = set()
        self._start_s = time.monotonic()

    def compose(self, *arguments: str) -> str:
        """Return the standard output of a Compose command; raise `AssertionError` if it fails."""
        command = (*self._compose, *arguments)
        environment = {**os.environ, **_ENVIRONMENT}
        result = subprocess.run(command, cwd=_ROOT, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, f"{' '.join(command)}:\n{result.stdout}{result.stderr}"
        return result.stdout

    def primacy(self, *arguments: str) -> str:
        return self.compose("exec", "-T", "cli", "primacy", *arguments)

    def report(self, text: str) -> None:
        print(f"[{time.monotonic() - self._start_s:4.0f} s] {text}", flush=True)

    async def write(self) -> str:
        """Insert a row through the write port as soon as possible; return the server that accepted it."""

        def insert() -> str:
            with _connect(_WRITE_PORT) as connection, connection.cursor() as cursor:
                cursor.execute("INSERT INTO writes () VALUES ()")
                self._acknowledged.add(cursor.lastrowid)
                return _server_of(connection)

        return await eventually(insert, within=_WITHIN_S, retry_on=pymysql.MySQLError)

    async def check_routes(self, running: frozenset[str]) -> str:
        """Return the primary once the read port leads to all other running servers, and they have every write."""
        primary = await self.write()
        replicas: set[str] = set()

        def read() -> bool:
            with _connect(_READ_PORT) as connection, connection.cursor() as cursor:
                cursor.execute("SELECT id FROM writes")
                assert self._acknowledged <= {row_id for (row_id,) in cursor.fetchall()}, "a write is missing"
                replicas.add(_server_of(connection))
            return replicas >= running - {primary}

        await eventually(read, within=_WITHIN_S, retry_on=pymysql.MySQLError, message=lambda: f"read {replicas}")
        self.report(f"writes go to {primary}, reads to {', '.join(sorted(replicas))}; no write is lost")
        return primary

    async def check_health(self) -> None:
        """Wait for the verdict "healthy", with all three nodes serving."""

        async def status() -> Any:
            await asyncio.sleep(_PAUSE_S)  # Each attempt starts two programs.
            return json.loads(self.primacy("status", "--full", "--output", "json"))

        health = await eventually(status, within=_WITHIN_S)
        assert [set(node["health"].values()) for node in health["nodes"]] == [{"serving"}] * 3, health["nodes"]
        self.report(health["summary"])


def _connect(port: int) -> pymysql.Connection[pymysql.cursors.Cursor]:
    account: dict[str, Any] = {"user": "app", "password": "staging-only", "database": "app"}
    return pymysql.connect(host="127.0.0.1", port=port, autocommit=True, read_timeout=10, **account)


def _server_of(connection: pymysql.Connection[pymysql.cursors.Cursor]) -> str:
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@report_host")
        return str(cursor.fetchall()[0][0])


def _console_page() -> bytes:
    with urllib.request.urlopen(f"http://127.0.0.1:{_PORT_PREFIX}56/", timeout=30) as response:
        return bytes(response.read())


async def _check(staging: Staging) -> None:
    staging.report("up")
    staging.compose("up", "--build", "--wait")
    assert staging.compose("exec", "-T", "node1-recovery", "id", "-u").strip() != "0"
    assert b"<html" in _console_page()
    first = await staging.check_routes(_SERVERS)
    await staging.check_health()
    preflight = staging.primacy("preflight", "staging")
    staging.report(preflight.strip())
    assert "0 that would break a failover, 0 that would delay it" in preflight

    staging.report(f"kill {first}")
    staging.compose("kill", first)
    second = await staging.check_routes(_SERVERS - {first})
    assert second != first

    staging.report(f"start {first}")
    staging.compose("start", first)
    assert await staging.check_routes(_SERVERS) == second
    await staging.check_health()

    staging.report("down")
    staging.compose("down")
    staging.report("up")
    staging.compose("up", "--wait")
    await staging.check_routes(_SERVERS)
    await staging.check_health()
    print(staging.primacy("recoveries"), end="")


def main(compose: Sequence[str]) -> None:
    """Run the check; after a failure, print the end of each log."""
    staging = Staging(compose)
    try:
        asyncio.run(_check(staging))
    except AssertionError:
        print(staging.compose("logs", "--tail=20"))
        raise
    finally:
        staging.compose("down", "--volumes", "--timeout=1")


if __name__ == "__main__":
    main(sys.argv[1:])
