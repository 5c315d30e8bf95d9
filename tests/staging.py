"""`python -m tests.staging docker compose`: run the steps of docs/how-to/deploy.md, in order.

After each, an application on the host writes and reads through HAProxy, and writes with the page's Python client.
Before the last step, the nodes are started as for servers of one's own. The project has a name and ports of its own,
and is removed with its volumes at the end.
"""

import asyncio
import contextlib
import functools
import http.client
import json
import os
import re
import shlex
import ssl
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import pymysql
from sqlalchemy import Engine, exc

from lab.eventually import eventually
from tests.install.page import REPOSITORY, commands_of, text_of

_PAGE: Final = "how-to/deploy.md"
_WRITE_PORT: Final = 23306
_READ_PORT: Final = 23307
_PORT_PREFIX: Final = 240
_SERVERS: Final = frozenset({"mysql1", "mysql2", "mysql3"})
_ENVIRONMENT: Final = {
    "COMPOSE_PROJECT_NAME": "primacy-test",
    "PRIMACY_WRITE_PORT": str(_WRITE_PORT),
    "PRIMACY_READ_PORT": str(_READ_PORT),
    "PRIMACY_PORT_PREFIX": str(_PORT_PREFIX),
    "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
}
_WITHIN_S: Final = 300.0
_PAUSE_S: Final = 2.0


class Staging:
    """The Compose project, and an application that uses it."""

    def __init__(self, compose: Sequence[str], checkout: Path = REPOSITORY) -> None:
        self._compose = tuple(compose)
        self._checkout = checkout
        self._acknowledged: set[int] = set()
        self._start_s = time.monotonic()

    def run(self, script: str) -> str:
        """Return the standard output of a command as the page has it; raise `AssertionError` if it fails."""
        result = subprocess.run(
            ["bash", "-c", _with_own_ports(script).replace("docker compose", shlex.join(self._compose))],
            cwd=self._checkout,
            env={**os.environ, **_ENVIRONMENT},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, f"{script}:\n{result.stdout}{result.stderr}"
        return result.stdout

    def compose(self, *arguments: str) -> str:
        return self.run(f"docker compose {shlex.join(arguments)}")

    async def follow(self, step: int) -> None:
        """Run the commands of a step of the page. Only a check may be repeated."""

        async def check(script: str) -> list[str]:
            await asyncio.sleep(_PAUSE_S)  # Each attempt starts two programs.
            return [self.run(script)]

        (heading,) = re.findall(rf"^### ({step}\. .+)", text_of(_PAGE), re.MULTILINE)
        for command in commands_of(_PAGE, heading):
            self.report(f"$ {command.text}")
            if command.only_checks:
                (output,) = await eventually(functools.partial(check, command.text), within=_WITHIN_S)
            else:
                output = self.run(command.text)
            if "primacy " in command.text:
                print(output, end="", flush=True)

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

    async def write_with(self, engine: Engine) -> str:
        """Do the same with a client that follows the primary."""

        def insert() -> str:
            with engine.begin() as connection:
                row_id = connection.exec_driver_sql("INSERT INTO writes () VALUES ()").lastrowid
                server = connection.exec_driver_sql("SELECT @@report_host").scalar_one()
            self._acknowledged.add(row_id)
            return str(server)

        return await eventually(insert, within=_WITHIN_S, retry_on=exc.OperationalError)

    async def check_routes(self, engine: Engine, running: frozenset[str] = _SERVERS) -> str:
        """Return the primary once the read port leads to all other running servers, and they have every write."""
        primary = await self.write()
        assert primary in running
        assert await self.write_with(engine) == primary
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

    async def await_health(self) -> str:
        """Wait for the verdict "healthy", with all three nodes serving; return the summary."""

        async def status() -> Any:
            await asyncio.sleep(_PAUSE_S)  # Each attempt starts two programs.
            return json.loads(self.primacy("status", "--full", "--output", "json"))

        health = await eventually(status, within=_WITHIN_S)
        assert [set(node["health"].values()) for node in health["nodes"]] == [{"serving"}] * 3, health["nodes"]
        return str(health["summary"])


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


def _with_own_ports(text: str) -> str:
    return re.sub(r"\b140(?=\d\d\b)", str(_PORT_PREFIX), text)


@contextlib.contextmanager
def _client_of_page() -> Iterator[Engine]:
    """Run the Python code of the reference, and yield its engine."""
    names: dict[str, Any] = {}
    exec(_with_own_ports(text_of("reference/packages.md").partition("```python\n")[2].partition("```")[0]), names)
    with names["follower"]:
        yield names["engine"]
    names["engine"].dispose()


async def _check_own_servers(staging: Staging) -> None:
    """Start compose.yaml alone. The servers keep running, and stand for those of a user."""
    own = "COMPOSE_FILE=compose.yaml PRIMACY_SEEDS=mysql1:3306,mysql2:3306,mysql3:3306 docker compose"
    staging.run(f"{own} up --wait")
    staging.run(f"{own} exec -T cli primacy node wait")
    assert "observe" in staging.run(f"{own} exec -T cli primacy switchover staging 2>&1 || true")
    url, _, token = staging.run(f"{own} exec -T cli console").strip().removesuffix("&/").partition("/#token=")
    assert _status_of(url, "") == http.HTTPStatus.UNAUTHORIZED
    await eventually(lambda: _status_of(url, token) == http.HTTPStatus.OK, within=_WITHIN_S)
    staging.report(f"with servers of one's own, it observes, needs a token, and routes to {await staging.write()}")


def _status_of(url: str, token: str) -> int:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    with contextlib.closing(http.client.HTTPSConnection(url.removeprefix("https://"), context=tls)) as connection:
        connection.request("GET", "/api/clusters", headers={"authorization": f"Bearer {token}"} if token else {})
        return connection.getresponse().status


async def _check(staging: Staging) -> None:
    await staging.follow(1)
    assert staging.compose("exec", "-T", "node1-recovery", "id", "-u").strip() != "0"
    assert b"<html" in _console_page()
    staging.report(await staging.await_health())
    preflight = staging.primacy("preflight", "staging")
    staging.report(preflight.strip())
    assert "0 would break a failover, 0 could lose data or delay it" in preflight

    with _client_of_page() as engine:
        assert await staging.check_routes(engine) == "mysql1"
        await staging.follow(3)
        successor = await staging.check_routes(engine, _SERVERS - {"mysql1"})
        await staging.follow(4)
        assert await staging.check_routes(engine) == successor
        await staging.follow(5)
        assert await staging.check_routes(engine) == "mysql1"
        await staging.follow(6)
        successor = await staging.check_routes(engine, _SERVERS - {"mysql1"})
        await staging.follow(7)
        assert await staging.check_routes(engine) == successor
        await staging.follow(8)
        await staging.check_routes(engine)
    staging.report(await staging.await_health())
    print(staging.primacy("history"), end="")
    await _check_own_servers(staging)
    await staging.follow(9)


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
