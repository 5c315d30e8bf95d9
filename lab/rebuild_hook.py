"""Runs the example rebuild hook with the real `mariadb-backup` on servers of the lab.

Nodes call it by HTTP, because they may run as another user. A "host" is a directory of programs that know its server:
`ssh` puts that directory on the path, and `systemctl` asks this process to stop or start the server.
"""

import asyncio
import contextlib
import json
import os
import re
import shlex
import signal
import socket
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from lab import Account, Flavor
from lab.distribution import find_distribution
from lab.dump import find_client
from services.shared.runtime.config.nodes import join_host_port

_EXAMPLE: Final = Path(__file__).parents[1] / "examples/rebuild/mariadb-backup.sh"
_SYSTEMCTL: Final = """case $1 in
set-environment) echo "${2#MYSQLD_OPTS=}" >options ;;
unset-environment) : >options ;;
*) touch options $1; while [ -e $1 ]; do sleep 0.05; done ;;
esac"""


@dataclass(frozen=True, slots=True)
class DatabaseHost:
    """A server as its host sees it; `start` takes further server options, and must start it read-only."""

    data: Path
    root: Account
    stop: Callable[[], Awaitable[None]]
    start: Callable[..., Awaitable[None]]


@contextlib.asynccontextmanager
async def rebuild_hook(listener: socket.socket, host_at: Callable[[str], DatabaseHost]) -> AsyncIterator[str]:
    """Serve the hook, and yield the text of a hooks file; `host_at` takes `host:port`."""
    programs, one_at_a_time = await asyncio.to_thread(_programs), asyncio.Lock()
    calls: list[asyncio.Task[None]] = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            (length,) = re.findall(rb"Content-Length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
            event = json.loads(await reader.readexactly(int(length)))
            server, donor = (host_at(event[role]) for role in ("instance", "donor"))
            async with one_at_a_time:
                with tempfile.TemporaryDirectory() as directory:
                    writer.write(await _run_example(Path(directory), server, donor, programs))

    url = f"http://{join_host_port(*listener.getsockname()[:2])}/"
    service = await asyncio.start_server(lambda *ends: calls.append(asyncio.create_task(handle(*ends))), sock=listener)
    try:
        yield json.dumps({"rebuild": [{"name": "mariadb-backup", "http": {"url": url}}]})
    finally:
        service.close()
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)


@cache
def _programs() -> dict[str, str]:
    tools = {name: shlex.join(find_client(Flavor.MARIADB, name)) for name in ("mariadb", "mariadb-backup", "mbstream")}
    return {**tools, "mariadbd": shlex.join(find_distribution(Flavor.MARIADB).program)}


def install_programs(directory: Path) -> None:
    """Put the programs of a MariaDB host into a directory for `PATH`. It may download them, and blocks."""
    directory.mkdir(exist_ok=True)
    for name, command in _programs().items():
        _write_program(directory / name, f'exec {command} "$@"')


async def _run_example(directory: Path, server: DatabaseHost, donor: DatabaseHost, programs: dict[str, str]) -> bytes:
    """Return the HTTP response with the result of the script."""
    _write_program(directory / "ssh", f'PATH={directory}/$4:$PATH; shift 4; exec sh -c "$*"')
    _install(directory / "server", server, programs)
    _install(directory / "donor", donor, programs)
    environment = {"PATH": f"{directory}:{os.defpath}", "PRIMACY_FAILED_HOST": "server", "PRIMACY_DONOR_HOST": "donor"}
    script = await asyncio.create_subprocess_exec(
        _EXAMPLE, env=environment, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT, process_group=0
    )
    output = asyncio.create_task(script.communicate())
    try:
        while not (await asyncio.wait([output], timeout=0.05))[0]:
            if (request := directory / "server/stop").exists():
                await server.stop()
                request.unlink()
            if (request := directory / "server/start").exists():
                await server.start(*(directory / "server/options").read_text().split())
                request.unlink()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(script.pid, signal.SIGKILL)
    return b"HTTP/1.0 %d -\r\n\r\n%s" % (500 if script.returncode else 200, output.result()[0][-2000:])


def _install(directory: Path, host: DatabaseHost, programs: dict[str, str]) -> None:
    directory.mkdir()
    (directory / "socket").symlink_to(host.data / "mysqld.sock")
    client = f"[client]\nsocket={directory}/socket\nuser={host.root.user}\npassword={host.root.password}\n"
    (directory / "my.cnf").write_text(f"{client}[mysqld]\nread_only=ON\ndatadir={host.data}\n")
    for name, command in programs.items():
        options = "" if name == "mbstream" else f"--defaults-file={directory}/my.cnf"
        _write_program(directory / name, f'exec {command} {options} "$@"')
    _write_program(directory / "systemctl", f"cd {directory}\n{_SYSTEMCTL}")


def _write_program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o700)
