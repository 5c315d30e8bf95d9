"""Debian systems with stock servers, on which a test does what docs/how-to/install.md and nodes.md tell a reader.

The reader types each command at a terminal, fills in the tokens, and presses Enter when `init` or `join` asks.
"""

import asyncio
import contextlib
import itertools
import json
import re
import shlex
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lab import Flavor
from lab.directory import RunDirectory, sweep
from lab.eventually import eventually
from lab.sites import require_privileges
from lab.sites.application import LOCAL_PROXY, Application, Ledger
from lab.sites.network import Network, address
from tests.install.machine import Machine, debian_with_downloads, empty_debian, until_success
from tests.install.page import Command, commands_of
from tests.install.servers import APPLICATION, Server, start_cluster

WITHIN_S: Final = 300.0
PAGE: Final = "how-to/install.md"
_ROUTER: Final = "app1"
_KEPT_SANDBOX: Final = "/etc/systemd/system/primacy-agent.service.d"
"""It belongs to `agent.toml`, which a removal keeps too."""
_KEPT_CERTIFICATE: Final = "/etc/mysql/mariadb.conf.d/zz-primacy-tls.pem"
"""Channels and clients may require TLS by now, so the server keeps using it."""
_MAX_HOSTS, _MAX_COMMANDS = 4, 10
"""Besides the roll of MariaDB."""
_SSH: Final = """\
#!/bin/sh
host=$1; shift
echo "$*" >/root/command; mv /root/command "/root/ssh-$host"
while [ -e "/root/ssh-$host" ]; do sleep 0.2; done
"""
"""The systems have no SSH server. This leaves its command in a file, and `Installation.roll` runs it."""
_TOKEN: Final = re.compile(r"primacy_(?:join|router|agent)_[\w-]+")


@dataclass(frozen=True, slots=True)
class Layout:
    """One column of the page's table.

    Attributes:
        name: The page marks a command that only this layout has as `NAME/HOST`.
        nodes: The hosts of the nodes. Those whose name begins with `db` have a server, and the first has the primary.
        spare_hosts: The addresses of further hosts, by name, which the test boots itself.
        downloads: Further Debian packages that the test installs; only with MariaDB.
    """

    name: str
    flavor: Flavor
    nodes: Sequence[str]
    spare_hosts: Mapping[str, str] = field(default_factory=dict)
    downloads: Sequence[str] = ()


class Installation:
    """Three nodes, their servers, and the host of an application.

    One application writes through the router. Each server has another, which writes there whenever it may.

    Attributes:
        tokens: Those that were printed and not yet used, oldest first.
    """

    def __init__(self, layout: Layout, systems: Sequence[Machine], network: Network, ledger: Ledger) -> None:
        self.layout = layout
        self.network = network
        self.systems = {machine.name: machine for machine in systems}
        self.nodes = [self.systems[name] for name in layout.nodes]
        self.router = self.systems[_ROUTER]
        self.servers = [Server(machine, layout.flavor) for machine in self.nodes if machine.name.startswith("db")]
        self.tokens: list[str] = []
        self._ledger = ledger
        self._start_s = time.monotonic()

    def report(self, text: str) -> None:
        print(f"[{time.monotonic() - self._start_s:4.0f} s] {text}", flush=True)

    def provide(self, package: Path) -> None:
        for machine in self.systems.values():
            shutil.copy(package, machine.root / "root/primacy.deb")

    def commands_of(self, page: str, section: str = "") -> list[Command]:
        """Return the commands of a page for the hosts of this layout."""
        commands = commands_of(page, section)
        own = (replace(command, host=command.host.removeprefix(f"{self.layout.name}/")) for command in commands)
        return [command for command in own if command.host in self.systems]

    async def follow(self, commands: Sequence[Command]) -> None:
        """Run commands of a page; one that stands alone for several hosts runs on all of them at once."""
        for _, same in itertools.groupby(commands, key=lambda command: command.text):
            await asyncio.gather(*map(self._execute, same))

    async def enter(self, machine: Machine, text: str) -> str:
        return await self._execute(Command(machine.name, text, only_checks=False))

    async def _execute(self, command: Command) -> str:
        """Run a command, and return its output. Only a check may be repeated."""
        self.report(f"{command.host}# {command.text}")
        machine = self.systems[command.host]
        text = command.text.replace("TOKEN", self.tokens.pop(0)) if "TOKEN" in command.text else command.text
        if not text.startswith("primacy"):
            return await machine.run(text)
        if text.startswith("primacy roll"):
            return await self.roll(machine, text)
        output = await (until_success(machine, text) if command.only_checks else machine.run_at_terminal(text))
        self.tokens += _TOKEN.findall(output)
        print(_TOKEN.sub("TOKEN", output), end="", flush=True)
        return output

    async def roll(self, machine: Machine, text: str) -> str:
        """Run a roll that uses `ssh`, once the status advises it."""
        await until_success(machine, "(primacy status shop || true) | grep 'primacy roll'")
        await machine.run(f"printf %s {shlex.quote(_SSH)} >/usr/local/bin/ssh; chmod +x /usr/local/bin/ssh")
        rolling = asyncio.create_task(machine.run_at_terminal(text))

        def list_requests() -> list[Path]:
            return list((machine.root / "root").glob("ssh-*"))

        while not rolling.done():
            await eventually(lambda: rolling.done() or list_requests(), within=WITHIN_S)
            for request in list_requests():
                await self.systems[request.name.removeprefix("ssh-")].run(request.read_text())
                await machine.run(f"rm /root/{request.name}")
        print(output := await rolling, end="", flush=True)
        return output

    async def healthy(self, machine: Machine) -> Any:
        """Wait until a node reports a healthy cluster and three serving nodes; return its report."""

        async def status() -> Any:
            report = json.loads(await until_success(machine, "primacy status --full --output json"))
            assert [set(node["health"].values()) for node in report["nodes"]] == [{"serving"}] * 3, report["nodes"]
            return report

        report = await eventually(status, within=WITHIN_S)
        self.report(f"{machine}: {report['summary']}")
        return report

    async def primary(self, *, routed: bool = True) -> Server:
        """Return the server that acknowledges the next write through the router, or the next direct one."""
        now = time.time()
        writes = await eventually(
            lambda: [write for write in self._ledger.since(now) if write.routed is routed],
            within=WITHIN_S,
            message=lambda: f"a write is acknowledged; the last errors: {self._ledger.errors[-5:]}",
        )
        return next(server for server in self.servers if f"{server}:3306" == writes[0].server)

    async def require_all_writes(self, *, routed: bool = True) -> Server:
        """Return the primary, which must have all acknowledged writes."""
        primary = await self.primary(routed=routed)
        acknowledged = {write.row for write in self._ledger.since(0)}
        assert not (lost := acknowledged - await primary.rows()), f"{primary} lacks the rows {sorted(lost)}"
        self.report(f"{primary} is the primary, and has all {len(acknowledged)} acknowledged writes")
        if routed:  # HAProxy saves the route that is in force, so the owner of that file is the user of its process.
            routes, route = "/var/lib/haproxy/primacy.routes", f" current [^ ]*={primary.machine.host.address} "
            await until_success(self.router, f"grep '{route}' {routes}; [ $(stat --format %U {routes}) = haproxy ]")
        return primary

    async def check_result(self) -> dict[str, object]:
        """Check that the page has led to its goal; return what it has cost."""
        await self.healthy(self.nodes[-1])
        for server in self.servers:
            await until_success(server.machine, "journalctl --unit primacy-agent --grep agent.process_found")
        primary = await self.require_all_writes()
        (semi_sync,) = await primary.sql("SHOW GLOBAL STATUS WHERE Variable_name REGEXP 'sync_(master|source)_status'")
        assert semi_sync["Value"] == "ON", semi_sync
        accounts = await primary.sql("SELECT User, Host FROM mysql.user WHERE User LIKE 'primacy%'")
        assert {row["Host"] for row in accounts} == {node.host.address for node in self.nodes}, accounts
        commands = self.commands_of(PAGE)
        roll_count = sum(command.text.startswith("primacy roll") for command in commands)
        hosts = {command.host for command in commands}
        assert len(hosts) <= _MAX_HOSTS, hosts
        assert len(commands) - roll_count <= _MAX_COMMANDS, commands
        # The test has entered nothing else, and these commands need no editor.
        assert all(command.text.startswith(("apt install ", "primacy ")) for command in commands), commands
        return {"hosts": len(hosts), "commands": len(commands), "files edited": 0, "pages": 1}

    async def cut_power(self) -> dict[str, object]:
        """Switch off the host with the primary and the leader, and later on again; return how long writes stopped."""
        old_primary = await self.primary()
        machine, other = old_primary.machine, next(node for node in self.nodes if node is not old_primary.machine)
        await until_success(other, f"primacy node transfer {machine} --timeout 30s")
        self.report(f"{machine} has the primary and the leader, and loses power")
        start = time.time()
        with self.network.cut_off(machine.host.address):  # Otherwise its kernel would reset the connections.
            await asyncio.to_thread(machine.power_off)
            assert await self.require_all_writes() is not old_primary
            times = [start, *(write.acknowledge_time for write in self._ledger.since(start) if write.routed)]
            await self.enter(other, "primacy history")
        await machine.boot()
        await self.healthy(other)
        assert await self.require_all_writes() is not old_primary
        pause_s = max(later - earlier for earlier, later in itertools.pairwise(times))
        return {"writes lost in a power cut": 0, "seconds without writes": f"{pause_s:.1f}"}

    async def remove(self) -> None:
        """Remove primacy. The primary must then restart writable, and commit without a replica."""
        primary = await self.primary()
        await self.follow(self.commands_of("how-to/nodes.md", "Remove primacy"))
        primary.option_file.write_text(primary.option_file.read_text().replace("read_only = ON\n", ""))
        for machine in self.nodes:
            assert not await machine.run("systemctl list-units --no-legend --state active 'primacy*'")
            left = await machine.run("find /opt /usr/bin /usr/lib /etc/systemd /etc/mysql -name '*primacy*' || true")
            assert set(left.split()) <= {_KEPT_SANDBOX, _KEPT_CERTIFICATE}, f"{machine} still has {left}"
            if _KEPT_CERTIFICATE in left:
                assert _KEPT_CERTIFICATE in await machine.run("mariadbd --print-defaults")
            await machine.run("test -s /var/lib/primacy/consensus.db -a -s /etc/primacy/primacy.toml")
        for replica in (server for server in self.servers if server is not primary):
            await replica.machine.run(f"systemctl stop {replica.unit}")
        await primary.machine.run(f"systemctl restart {primary.unit}")
        assert await self.require_all_writes(routed=False) is primary


@contextlib.asynccontextmanager
async def stock_cluster(layout: Layout, package: Path) -> AsyncIterator[Installation]:
    """Yield systems whose servers replicate under writes, and which have the package as a file."""
    require_privileges()
    parent = Path(tempfile.gettempdir())
    sweep(parent)
    addresses = {name: address(f"dc{number}", 1) for number, name in enumerate(layout.nodes, start=1)}
    addresses |= {_ROUTER: address("dc1", 21), **layout.spare_hosts}
    is_mariadb = layout.flavor is Flavor.MARIADB
    image = (
        debian_with_downloads("mariadb-server", "mariadb-backup", *layout.downloads) if is_mariadb else empty_debian()
    )
    with contextlib.ExitStack() as cleanup:
        directory = RunDirectory(parent)
        cleanup.callback(directory.remove)
        network = cleanup.enter_context(contextlib.closing(Network()))
        applications = cleanup.enter_context(contextlib.ExitStack())  # Closed after the servers have ended.
        machines, ledger = [], Ledger()
        for name, own_address in addresses.items():
            others = {other: addresses[other] for other in addresses if other != name}  # Its own name is 127.0.1.1.
            machines.append(Machine(name, network.add_host(own_address), directory.path / name, others, image))
            cleanup.callback(machines[-1].power_off)
        installation = Installation(layout, machines, network, ledger)
        installation.provide(package)
        try:
            await asyncio.gather(*(machine.boot() for machine in machines if machine.name not in layout.spare_hosts))
            await start_cluster(installation.servers)
            direct = [(server.machine.host, server.machine.host.address) for server in installation.servers]
            for host, target in (*direct, (installation.router.host, LOCAL_PROXY)):
                applications.callback(Application(host, target, APPLICATION, ledger, tls=False).close)
            yield installation
        except AssertionError:
            for machine in machines:
                with contextlib.suppress(AssertionError):
                    journal = await machine.run("journalctl -u 'primacy*' -u haproxy -u mysql -u mariadb -n 40")
                    print(f"--- {machine}", journal, sep="\n")
            raise


def print_figures(title: str, figures: Mapping[str, object]) -> None:
    print(f"{title}:", *(f"  {name}: {value}" for name, value in figures.items()), sep="\n", flush=True)
