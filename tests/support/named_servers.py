"""Servers with names, each at port 3306 of an address of its own. A scenario runs in a process with its own network.

The server `p` has the name `db-p`. Names are in that process's /etc/hosts, and may be changed at any time.
"""

import asyncio
import importlib
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from lab import Flavor, Fleet, Lab, LabInstance
from lab.sites.programs import program, run
from tests.support.name_server import NameServer, name_server, require_isolated_python

PORT: Final = 3306


class NamedServers:
    """A primary `p` with the replicas `r1` and `r2`. An address relays its connections to the server that has it."""

    def __init__(self, fleet: Fleet, directory: Path, dns: NameServer) -> None:
        self.fleet = fleet
        self.directory = directory
        self.dns = dns
        self.addresses: dict[str, str] = {}
        """By the name of a server in the lab."""
        self._names = {"localhost": "127.0.0.1"}
        self._listeners: dict[str, asyncio.Server] = {}
        self._hosts = directory / "hosts"
        self._hosts.touch()
        subprocess.run(("mount", "--bind", self._hosts, "/etc/hosts"), check=True)
        run(*program("ip"), "route", "add", "local", "10.9.0.0/24", "dev", "lo")

    def set_name(self, name: str, address: str) -> None:
        """Put a name into /etc/hosts; an empty address removes it."""
        self._names[name] = address
        text = "".join(f"{address} {name}\n" for name, address in self._names.items() if address)
        with self._hosts.open("r+") as hosts:  # One write, so that no lookup finds the file empty.
            hosts.write(text.ljust(2000, "\n"))

    async def place(self, **addresses: str) -> None:
        """Give servers new addresses, and let their names follow."""
        for name in addresses.keys() & self._listeners.keys():
            self._listeners.pop(name).close()
        for name, address in addresses.items():
            self._listeners[name] = await asyncio.start_server(partial(_relay, self.fleet[name]), address, PORT)
            self.addresses[name] = address
            self.set_name(f"db-{name}", address)

    async def replicate_from(self, host: str) -> None:
        """Make the replicas connect to a name of the primary."""
        is_mariadb = self.fleet.primary.flavor is Flavor.MARIADB
        change, word = ("MASTER", "MASTER") if is_mariadb else ("REPLICATION SOURCE", "SOURCE")
        statement = f"CHANGE {change} TO {word}_HOST = '{host}', {word}_PORT = {PORT}, {word}_CONNECT_RETRY = 1"
        for name in ("r1", "r2"):
            await self.fleet[name].execute("STOP REPLICA", statement, "START REPLICA")


async def _relay(server: LabInstance, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with closing(target), suppress(OSError):
            while data := await source.read(65536):
                target.write(data)

    with closing(writer), suppress(OSError, asyncio.CancelledError):
        from_server, to_server = await asyncio.open_connection(server.host, server.port)
        await asyncio.gather(copy(reader, to_server), copy(from_server, writer))


async def run_with_names(
    scenario: Callable[..., Awaitable[None]], lab: Lab, directory: Path, flavor: Flavor, *arguments: str
) -> None:
    """Call a module's function with `NamedServers` and further arguments, in another process; assert its success."""
    python = require_isolated_python()
    await (await lab.deploy("p", flavor=flavor)).primary.shutdown()  # A download needs the machine's network.
    module = ".".join(Path(scenario.__code__.co_filename).relative_to(Path(__file__).parents[2]).with_suffix("").parts)
    command = *python, "-m", __name__, module, scenario.__name__, str(directory), flavor.name, *arguments
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert not result.returncode, result.stderr


async def _main(module: str, scenario: str, directory: str, flavor: str, *arguments: str) -> None:
    async with name_server(Path(directory), "timeout:1 attempts:1") as dns, Lab() as lab:
        options = {name: [f"--report-host=db-{name}", f"--report-port={PORT}"] for name in ("p", "r1", "r2")}
        fleet = await lab.deploy("p -> r1 r2", flavor=Flavor[flavor], options_for=options)
        servers = NamedServers(fleet, Path(directory), dns)
        await servers.place(p="10.9.0.11", r1="10.9.0.12", r2="10.9.0.13")
        await getattr(importlib.import_module(module), scenario)(servers, *arguments)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
