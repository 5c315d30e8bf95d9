"""`python -m tests.install FIRST.deb SECOND.deb`: three MySQL servers, from the installation to the removal.

Each database host gets a node and an agent from the first package, by the commands of docs/how-to/install.md. After a
power cut and a reboot, they are upgraded to the second package by those of nodes.md, with a failover halfway.
"""

import asyncio
import sys
from pathlib import Path
from typing import Final

from lab import Flavor
from lab.errors import LabError
from lab.eventually import eventually
from tests.install.installation import PAGE, WITHIN_S, Installation, Layout, print_figures, stock_cluster
from tests.install.machine import Machine, until_success

LAYOUT: Final = Layout("three", Flavor.MYSQL, ("db1", "db2", "db3"))
_SERVICE_PIDS: Final = "systemctl show --value --property MainPID 'primacy@*.service' primacy-agent.service"

# What docs/reference/hooks.md promises. /srv/open is writable for every user outside the sandbox.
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
_START_TIMES: Final = "InactiveExitTimestampMonotonic,ExecMainStartTimestampMonotonic"
_MAX_DELAY_US: Final = 6_000_000
"""5 s, and the time that systemd needs to start two programs on a busy machine."""


async def _install(installation: Installation) -> dict[str, object]:
    await installation.follow(installation.commands_of(PAGE))
    await installation.nodes[0].run("bash -c '. /usr/share/bash-completion/completions/primacy; complete -p primacy'")
    return await installation.check_result()


async def _start_with_hanging_drop_in(installation: Installation) -> None:
    """The package's drop-in runs before each start of a server, and delays it only briefly even if it hangs."""
    primary = await installation.primary()
    machine = next(server.machine for server in installation.servers if server is not primary)
    await machine.run("journalctl --unit mysql --grep rewind; test -e /var/lib/primacy-agent/rewinds-3306")
    await machine.run("systemctl stop mysql primacy-agent")
    await machine.run("cd /var/lib/primacy-agent; mv state.json state; mkfifo state.json; systemctl start mysql")
    times = await machine.run(f"systemctl show --value --property {_START_TIMES} mysql")
    first_us, second_us = map(int, times.split())
    assert abs(second_us - first_us) < _MAX_DELAY_US, times
    await machine.run("cd /var/lib/primacy-agent; mv state state.json; systemctl start primacy-agent")
    await installation.healthy(machine)


async def _reboot_primary(installation: Installation) -> None:
    """The node on that host stops too, but the other two move the primary before its server stops."""
    old_primary = await installation.primary()
    await until_success(old_primary.machine, f"primacy node transfer {old_primary} --timeout 30s")
    installation.report(f"reboot of {old_primary}, which also has the leader")
    await old_primary.machine.reboot()
    assert await installation.require_all_writes() is not old_primary
    await installation.healthy(old_primary.machine)
    assert "switchover" in (await installation.enter(old_primary.machine, "primacy history")).lower()


async def _upgrade(installation: Installation, package: Path) -> None:
    """Kill the primary when the second node has stopped: a new and an old node have to replace it."""
    installation.provide(package)
    second, old_primary = installation.nodes[1], await installation.primary()
    old_pids = {machine: await _service_pids(machine) for machine in installation.nodes}

    async def fail_over() -> None:
        await until_success(second, f"! test -e /proc/{min(old_pids[second])}")
        installation.report(f"kill -9 of the server on {old_primary}")
        await old_primary.machine.run("systemctl kill --signal KILL mysql; systemctl stop mysql")
        await installation.require_all_writes()

    await asyncio.gather(installation.follow(installation.commands_of("how-to/nodes.md", "Nodes")), fail_over())
    for machine, pids in old_pids.items():
        assert len(await _service_pids(machine) - pids) == 6, f"not all services of {machine} were restarted"
    await old_primary.machine.run("systemctl start mysql")
    await installation.enter(second, "primacy acknowledge --cluster shop --reason test")
    await installation.healthy(second)
    await installation.follow(installation.commands_of("how-to/nodes.md", "Agents and routers"))
    for machine in installation.systems.values():
        await machine.run('[ "$(dpkg-query -Wf \'${Version}\' primacy)" = "$(dpkg-deb -f primacy.deb Version)" ]')
    await installation.require_all_writes()


async def _service_pids(machine: Machine) -> set[str]:
    return set((await machine.run(_SERVICE_PIDS)).split())


async def _switch_over_with_hook(installation: Installation) -> None:
    machines = installation.nodes
    for machine in machines:
        (machine.root / "usr/local/bin/hook").write_text(_HOOK)
        await machine.run("chmod 755 /usr/local/bin/hook; install -d -m 777 /srv/open")
        with (machine.root / "etc/primacy/primacy.toml").open("a") as file:
            file.write(_HOOK_SETTING)
    await installation.follow(installation.commands_of("reference/hooks.md"))
    await installation.healthy(machines[-1])
    await installation.enter(machines[-1], "primacy switchover shop --choose")
    primary = await installation.require_all_writes()
    files = [machine.root / "var/log/failovers/successor" for machine in machines]
    successors = await eventually(lambda: [file.read_text() for file in files if file.exists()], within=WITHIN_S)
    assert successors == [f"{primary}\n"], successors
    for machine in machines:
        restarts = await machine.run("journalctl --quiet --unit 'primacy@*' --grep 'Failed with result' || true")
        assert not restarts, f"a service of {machine} has crashed or was killed:\n{restarts}"
        await machine.run("rm -r /etc/systemd/system/primacy@recovery.service.d")
    await installation.healthy(machines[-1])


async def _install_again(installation: Installation) -> None:
    """The group starts again after a removal, which proves that all its data was kept."""
    for text in ("apt install --yes ./primacy.deb", "systemctl enable --now primacy.target"):
        await asyncio.gather(*(installation.enter(machine, text) for machine in installation.nodes))
    await until_success(installation.nodes[0], "primacy node wait; primacy access certs list | grep app1")


async def _main(first: Path, second: Path) -> None:
    async with stock_cluster(LAYOUT, first) as installation:
        figures = await _install(installation) | await installation.cut_power()
        await _start_with_hanging_drop_in(installation)
        await _reboot_primary(installation)
        await _upgrade(installation, second)
        await _switch_over_with_hook(installation)
        await installation.remove()
        await _install_again(installation)
    print_figures("three MySQL servers with agents", figures)


if __name__ == "__main__":
    try:
        asyncio.run(_main(*map(Path, sys.argv[1:])))
    except LabError as error:
        sys.exit(str(error))
