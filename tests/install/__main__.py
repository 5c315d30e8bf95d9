"""`python -m tests.install FIRST.deb SECOND.deb`: the life of three nodes, from empty systems to the removal.

The nodes and a router are installed from the first package by the commands of docs/how-to/install.md. They and an agent
are upgraded to the second by those of upgrade.md, with a failover halfway. The test does two things in place of the
reader: it fills in the tokens, and it sends the SQL file to the primary with its own client.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import re
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final

from lab.directory import RunDirectory, sweep
from lab.errors import LabError
from lab.eventually import eventually
from lab.sites import Server, require_privileges
from lab.sites.application import LOCAL_PROXY, Application, Ledger
from lab.sites.network import Network, address
from services.shared.mysql.binlog import HEADER, MAGIC, Kind
from tests.install.machine import Machine, until_success
from tests.install.page import Command, commands_of
from tests.install.servers import start_servers

_NODES: Final = {"db-a": "dc1", "db-b": "dc2", "db-c": "dc3"}
_ROUTER: Final = "app1"
_AGENT: Final = "mysql4"
_ROUTER_STEP: Final = "5. Route the application"
_MAX_COMMANDS: Final = 3
_MAX_LINES: Final = 10
_WITHIN_S: Final = 300.0
_TOKEN: Final = re.compile(r"primacy_(?:join|router)_[\w-]+")
_SERVICE_PIDS: Final = "systemctl show --value --property MainPID 'primacy@*.service'"
_AGENT_LOG: Final = "journalctl -o cat _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID primacy-agent)"
"""Prints what the agent has logged since its last start."""
_START_LISTENER: Final = "systemd-run --collect --unit listener --uid nobody /opt/primacy/bin/python3 /srv/listener.py"

# What docs/how-to/packages.md promises. /srv/open is writable for every user outside the sandbox.
_HOOK: Final = """\
#!/bin/sh -ex
[ "$(id -un)" = primacy ]
grep -q 'NoNewPrivs:.1' /proc/self/status
touch /var/lib/primacy/from-hook /tmp/from-hook
touch /srv/open/from-hook && exit 1
[ ! -e /proc/1 ]
primacy cluster primaries
echo "$PRIMACY_SUCCESSOR_HOST" >/var/log/failovers/successor
"""
_HOOK_SETTING: Final = """
[[hooks.post_graceful_takeover]]
name = "sandbox"
exec = { argv = ["/usr/local/bin/hook"] }
timeout = "120s"
"""
_LISTENER: Final = """
import socket, threading
index = open("/srv/binlog.index")
threading.Thread(target=socket.create_server(("", 3306)).accept).start()
"""
_SERVER_UNIT: Final = """\
[Service]
User=nobody
ExecStart=/opt/primacy/bin/python3 /srv/listener.py
TimeoutStopSec=10
"""
_UNCLOSED_LOG: Final = MAGIC + HEADER.pack(0, Kind.FORMAT_DESCRIPTION, 1, HEADER.size, 0, 1)
_START_TIMES: Final = "InactiveExitTimestampMonotonic,ExecMainStartTimestampMonotonic"
_MAX_DELAY_US: Final = 6_000_000
"""5 s, and the time that systemd needs to start two programs on a busy machine."""


class Installation:
    """Three nodes, a router, a host for an agent, and three MySQL servers.

    One application writes through the router. Each server has another, which writes there whenever it may.
    """

    def __init__(self, systems: Sequence[Machine], servers: Sequence[Server], ledger: Ledger) -> None:
        self.systems = {machine.name: machine for machine in systems}
        self.machines = {name: self.systems[name] for name in _NODES}
        self.router = self.systems[_ROUTER]
        self.agent = self.systems[_AGENT]
        self.servers = servers
        self._ledger = ledger
        self._tokens: list[str] = []
        self._start_s = time.monotonic()

    def report(self, text: str) -> None:
        print(f"[{time.monotonic() - self._start_s:4.0f} s] {text}", flush=True)

    def provide(self, package: Path) -> None:
        for machine in self.systems.values():
            shutil.copy(package, machine.root / "root/primacy.deb")

    async def follow(self, commands: Sequence[Command]) -> None:
        """Run commands of a page; one that stands alone for several hosts runs on all of them at once."""
        for _, same in itertools.groupby(commands, key=lambda command: command.text):
            await asyncio.gather(*map(self._execute, same))

    async def enter(self, machine: Machine, text: str) -> None:
        await self._execute(Command(machine.name, text, only_checks=False))

    async def _execute(self, command: Command) -> None:
        """Run a command. Only a check may be repeated."""
        self.report(f"{command.host}# {command.text}")
        if command.host == "mysql":
            script = self.machines["db-a"].root / command.text.rpartition("< /")[2]
            await self.servers[0].sql(*_statements(script.read_text()))
            return
        machine = self.systems[command.host]
        text = command.text.replace("TOKEN", self._tokens.pop(0)) if "TOKEN" in command.text else command.text
        output = await (until_success(machine, text) if command.only_checks else machine.run(text))
        self._tokens += _TOKEN.findall(output)
        if text.startswith("primacy"):
            print(_TOKEN.sub("TOKEN", output), end="", flush=True)

    async def healthy(self, machine: Machine) -> Any:
        """Wait until a node reports a healthy cluster and three serving nodes; return its report."""

        async def status() -> Any:
            report = json.loads(await until_success(machine, "primacy status --full --output json"))
            assert [set(node["health"].values()) for node in report["nodes"]] == [{"serving"}] * 3, report["nodes"]
            return report

        report = await eventually(status, within=_WITHIN_S)
        self.report(f"{machine}: {report['summary']}")
        return report

    async def primary(self) -> Server:
        """Return the server that acknowledges the next write through the router."""
        now = time.time()
        writes = await eventually(
            lambda: [write for write in self._ledger.since(now) if write.routed],
            within=_WITHIN_S,
            message="a write through the router is acknowledged",
        )
        return next(server for server in self.servers if server.endpoint == writes[0].server)

    async def require_all_writes(self) -> None:
        primary = await self.primary()
        acknowledged = {write.row for write in self._ledger.since(0)}
        assert not (lost := acknowledged - await primary.rows()), f"{primary} lacks the rows {sorted(lost)}"
        self.report(f"{primary.spec.name} is the primary, and has all {len(acknowledged)} acknowledged writes")
        # HAProxy saves the route that is in force, so the owner of that file is the user of its process.
        routes = "/var/lib/haproxy/primacy.routes"
        route = f" current [^ ]*={primary.host.address} "
        await until_success(self.router, f"grep '{route}' {routes}; [ $(stat --format %U {routes}) = haproxy ]")


async def _install(installation: Installation, package: Path) -> dict[str, object]:
    """Follow the installation page; return what it cost."""
    commands = commands_of("how-to/install.md")
    installation.provide(package)
    start_s = time.monotonic()
    await installation.follow(commands)
    for machine in installation.machines.values():
        await installation.healthy(machine)
        await machine.run("bash -c '. /usr/share/bash-completion/completions/primacy; complete -p primacy'")
    minutes = (time.monotonic() - start_s) / 60

    typed = [command for command in commands if not command.only_checks]
    of_router = commands_of("how-to/install.md", _ROUTER_STEP)
    of_nodes = [command for command in typed if command not in of_router]
    per_node = Counter("db-a" if command.host == "mysql" else command.host for command in of_nodes)
    lines = sum(len(text.splitlines()) for text in {command.text for command in typed})
    assert max(per_node.values()) <= _MAX_COMMANDS, per_node
    assert lines <= _MAX_LINES, lines
    return {
        "commands per node": ", ".join(f"{node} {count}" for node, count in per_node.items()),
        "lines written by hand": f"{lines} (the different commands; no file is edited)",
        "minutes to three healthy nodes": f"{minutes:.1f}",
    }


async def _kill_primary(installation: Installation) -> Server:
    """Return the old primary, once another server has all acknowledged writes."""
    old_primary = await installation.primary()
    installation.report(f"kill -9 of {old_primary.spec.name}")
    await old_primary.kill()
    await installation.require_all_writes()
    return old_primary


async def _heal(installation: Installation, old_primary: Server) -> None:
    await installation.enter(installation.machines["db-b"], "primacy history")
    await old_primary.start()
    await installation.enter(installation.machines["db-b"], "primacy acknowledge --cluster shop --reason test")
    await installation.healthy(installation.machines["db-b"])


async def _await_agent(installation: Installation, event: str, count: int = 1) -> None:
    await until_success(installation.agent, f"[ $({_AGENT_LOG} | grep -c {event}) -ge {count} ]")


async def _add_agent(installation: Installation) -> None:
    """Run the agent in its unit. No server runs in these systems, so a program stands in for one."""
    machine = installation.agent
    await installation.enter(machine, "apt install --yes ./primacy.deb")
    (machine.root / "srv/listener.py").write_text(_LISTENER)
    (machine.root / "srv/binlog.index").touch()
    await machine.run(_START_LISTENER)
    invitation = await installation.machines["db-a"].run(f"primacy access invite --agent {machine}")
    await installation.enter(machine, invitation.splitlines()[-1].strip())
    await _await_agent(installation, "agent.connected", len(_NODES))  # The leader has named the other two nodes.
    await _await_agent(installation, "agent.process_found")
    await machine.run("systemctl kill --signal KILL listener")
    await _await_agent(installation, "agent.process_ended")
    journal = await machine.run(_AGENT_LOG)
    assert "agent.problem" not in journal, journal


async def _start_with_drop_in(installation: Installation) -> None:
    """Start the stand-in as `mysql.service` after a crash. The leader answers through the package's drop-in."""
    machine = installation.agent
    await machine.run("id mysql || useradd --system mysql")
    (machine.root / "etc/systemd/system/mysql.service").write_text(_SERVER_UNIT)
    (machine.root / "srv/binlog.index").write_text("/srv/binlog.000001\n")
    (machine.root / "srv/binlog.000001").write_bytes(_UNCLOSED_LOG)

    async def start() -> str:
        await machine.run("systemctl daemon-reload; systemctl restart mysql; journalctl --sync")
        times = await machine.run(f"systemctl show --value --property {_START_TIMES} mysql")
        first_us, second_us = map(int, times.split())
        assert abs(second_us - first_us) < _MAX_DELAY_US, times
        assert (machine.root / "srv/binlog.000001").read_bytes() == _UNCLOSED_LOG
        return await machine.run("journalctl --unit mysql --output cat | grep 'rewind' | tail --lines 1")

    async def is_answered() -> bool:
        return "no rewind: the leader knows no server of this host at port 3306" in await start()

    await eventually(is_answered, within=_WITHIN_S)  # On a busy machine, a start may not wait for the answer.
    await machine.run("test -e /var/lib/primacy-agent/rewinds-3306")

    await machine.run("cd /var/lib/primacy-agent; systemctl stop primacy-agent; mv state.json state; mkfifo state.json")
    await start()  # The drop-in hangs in a system call.
    await machine.run("systemctl is-active mysql; cd /var/lib/primacy-agent; mv state state.json")
    await machine.run("systemctl stop mysql; rm /etc/systemd/system/mysql.service; systemctl start primacy-agent")


async def _reboot(installation: Installation) -> None:
    machine = installation.machines["db-a"]
    installation.report(f"reboot of {machine}")
    await machine.reboot()
    await installation.healthy(machine)


async def _upgrade_nodes(installation: Installation) -> None:
    """Kill the primary when the second node has stopped: a new and an old node have to replace it."""
    machines, second = installation.machines.values(), installation.machines["db-b"]
    old_pids = {machine: await _service_pids(machine) for machine in machines}

    async def fail_over() -> Server:
        await until_success(second, f"! test -e /proc/{min(old_pids[second])}")
        return await _kill_primary(installation)

    commands = commands_of("how-to/upgrade.md", "Nodes")
    _, old_primary = await asyncio.gather(installation.follow(commands), fail_over())
    for machine, pids in old_pids.items():
        assert len(await _service_pids(machine) - pids) == 5, f"not all services of {machine} were restarted"
    await _heal(installation, old_primary)


async def _service_pids(machine: Machine) -> set[str]:
    return set((await machine.run(_SERVICE_PIDS)).split())


async def _upgrade_agent(installation: Installation) -> None:
    """The new agent must find the server, which keeps running, and all nodes."""
    machine = installation.agent
    await machine.run(_START_LISTENER)
    show_pids = "systemctl show -P MainPID listener; systemctl show -P MainPID primacy-agent"
    old_server, old_agent = (await machine.run(show_pids)).split()
    await installation.follow(commands_of("how-to/agent.md", "Upgrade"))
    server, agent = (await machine.run(show_pids)).split()
    assert server == old_server != "0", "the server has stopped"
    assert agent not in (old_agent, "0"), "the agent was not restarted"
    await _await_agent(installation, "agent.connected", len(_NODES))
    await _await_agent(installation, "agent.process_found")


async def _upgrade(installation: Installation, package: Path) -> None:
    installation.provide(package)
    await _upgrade_nodes(installation)
    await _upgrade_agent(installation)
    await installation.follow(commands_of("how-to/upgrade.md", "Agents and routers"))
    for machine in installation.systems.values():
        await machine.run('[ "$(dpkg-query -Wf \'${Version}\' primacy)" = "$(dpkg-deb -f primacy.deb Version)" ]')
    await installation.require_all_writes()


async def _switch_over_with_hook(installation: Installation) -> None:
    machines = installation.machines.values()
    for machine in machines:
        (machine.root / "usr/local/bin/hook").write_text(_HOOK)
        await machine.run("chmod 755 /usr/local/bin/hook; install -d -m 777 /srv/open")
        with (machine.root / "etc/primacy/primacy.toml").open("a") as file:
            file.write(_HOOK_SETTING)
    await installation.follow(commands_of("how-to/packages.md"))
    await installation.healthy(installation.machines["db-c"])
    await installation.enter(installation.machines["db-c"], "primacy switchover shop --choose")
    await installation.require_all_writes()
    files = [machine.root / "var/log/failovers/successor" for machine in machines]
    successors = await eventually(lambda: [file.read_text() for file in files if file.exists()], within=_WITHIN_S)
    assert successors == [f"{(await installation.primary()).spec.name}\n"], successors
    for machine in machines:
        restarts = await machine.run("journalctl --quiet --unit 'primacy@*' --grep 'Failed with result' || true")
        assert not restarts, f"a service of {machine} has crashed or was killed:\n{restarts}"


async def _remove(installation: Installation) -> None:
    """Remove the package everywhere. That the group starts again afterwards proves that all its data was kept."""
    machines = installation.machines.values()
    await asyncio.gather(*(installation.enter(machine, "apt purge --yes primacy") for machine in machines))
    for machine in machines:
        assert not await machine.run("systemctl list-units --no-legend --state active 'primacy*'")
        assert not await machine.run(
            "find /opt /usr/bin /usr/lib /etc/systemd -name primacy -o -name primacy.target || true"
        )
        await machine.run("test -s /var/lib/primacy/consensus.db -a -s /etc/primacy/primacy.toml")
    await installation.require_all_writes()
    for text in ("apt install --yes ./primacy.deb", "systemctl enable --now primacy.target"):
        await asyncio.gather(*(installation.enter(machine, text) for machine in machines))
    await installation.healthy(installation.machines["db-a"])
    await installation.enter(installation.machines["db-a"], "primacy topology shop")


@contextlib.asynccontextmanager
async def _empty_systems() -> AsyncIterator[Installation]:
    require_privileges()
    parent = Path(tempfile.gettempdir())
    sweep(parent)
    async with contextlib.AsyncExitStack() as cleanup:
        directory = RunDirectory(parent)
        cleanup.callback(directory.remove)
        network = cleanup.enter_context(contextlib.closing(Network()))
        applications = cleanup.enter_context(contextlib.ExitStack())  # Closed after the servers have ended.
        servers, credentials = await start_servers(network, directory.path, cleanup)
        # Only the nodes resolve the names of the servers. These report their addresses, so each has two endpoints.
        addresses = {server.spec.name: server.host.address for server in servers}
        await servers[0].sql(f"DROP USER {credentials.reader.user}, {credentials.management.user}")

        ledger = Ledger()
        for server in servers:
            applications.callback(Application(server.host, server.host.address, credentials.app, ledger).close)

        hosts = {name: network.add_host(address(site, 1)) for name, site in _NODES.items()}
        hosts |= {_ROUTER: network.add_host(address("dc1", 21)), _AGENT: network.add_host(address("dc1", 12))}
        applications.callback(Application(hosts[_ROUTER], LOCAL_PROXY, credentials.app, ledger).close)
        machines = []
        for name, host in hosts.items():
            machine = Machine(name, host, directory.path / name, addresses)
            cleanup.callback(machine.power_off)
            await machine.boot()
            machines.append(machine)
        try:
            yield Installation(machines, servers, ledger)
        except AssertionError:
            for machine in machines:
                with contextlib.suppress(AssertionError):
                    print(f"--- {machine}", await machine.run("journalctl -u 'primacy*' -u haproxy -n 40"), sep="\n")
            raise


def _statements(script: str) -> list[str]:
    return [statement for statement in re.sub(r"(?m)^-- .*", "", script).split(";\n") if statement.strip()]


async def _main(first: Path, second: Path) -> None:
    async with _empty_systems() as installation:
        start_s = time.monotonic()
        figures = await _install(installation, first)
        await _heal(installation, await _kill_primary(installation))
        figures["minutes to a tested failover and a healed cluster"] = f"{(time.monotonic() - start_s) / 60:.1f}"
        await _add_agent(installation)
        await _start_with_drop_in(installation)
        await _reboot(installation)
        await _upgrade(installation, second)
        await _switch_over_with_hook(installation)
        await _remove(installation)
    print(*(f"{name}: {value}" for name, value in figures.items()), sep="\n")


if __name__ == "__main__":
    try:
        asyncio.run(_main(*map(Path, sys.argv[1:])))
    except LabError as error:
        sys.exit(str(error))
