"""`python -m tests.install.mariadb FIRST.deb SECOND.deb`: a MariaDB pair, from the installation to the removal.

The servers are Debian's packages. The pair and a small third host are set up by the commands of docs/how-to/install.md,
with the usual mistakes on the way. After a power cut, a blank server is added by those of planned-work.md. Its host has
only an agent, which is upgraded to the second package.
"""

import asyncio
import re
import sys
from copy import replace
from pathlib import Path
from typing import Final

from lab import Flavor
from lab.errors import LabError
from lab.sites.network import address
from services.shared.runtime.security.enrollment import Invitation
from tests.install.installation import PAGE, Installation, Layout, print_figures, stock_cluster
from tests.install.machine import Machine, until_success

LAYOUT: Final = Layout("pair", Flavor.MARIADB, ("db1", "db2", "node3"), {"db4": address("dc1", 14)})
_OPTION_FILE: Final = "etc/mysql/mariadb.conf.d/90-own.cnf"
_SAFE_VALUES: Final = {"sync_binlog": "1", "innodb_flush_log_at_trx_commit": "1", "gtid_strict_mode": "ON"}
"""Debian's options have only the second. They use no thread pool, so its stall limit stays."""
_RAFT_PORT: Final = 14055
_FILES: Final = "find /etc/primacy* /var/lib/primacy* -printf '%p %s\\n'"
_AGENT_LOG: Final = "journalctl -o cat _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID primacy-agent)"
"""Prints what the agent has logged since its last start."""


async def _install(installation: Installation) -> dict[str, object]:
    commands = installation.commands_of(PAGE)
    first_join = next(number for number, command in enumerate(commands) if command.text.startswith("primacy join"))
    await installation.follow(commands[:first_join])
    await _make_mistakes(installation, commands[first_join].text)
    await installation.follow(commands[first_join:])
    figures = await installation.check_result()
    for server in installation.servers:
        for name, value in _SAFE_VALUES.items():
            (row,) = await server.sql(f"SHOW GLOBAL VARIABLES LIKE '{name}'")
            assert row["Value"] == value, (server, row)
    return figures


async def _make_mistakes(installation: Installation, join: str) -> None:
    """Each mistake of `join` gets one line, and leaves the group as it is and the token valid."""
    primary, replica = installation.servers
    machine, token = replica.machine, installation.tokens[0]

    async def refused(expected: str, token: str = token) -> None:
        error = await machine.run(f"! {join.replace('TOKEN', token)} 2>&1 >/dev/null")
        installation.report(error.strip())
        assert expected in error, error
        assert len(error.splitlines()) == 1, error

    files = await machine.run(_FILES)
    await refused("the token is unknown", Invitation("join", Invitation.parse(token).pin).token)
    with installation.network.blocked(machine.host.address, _RAFT_PORT):
        await refused(f"{primary.machine.host.address}:{_RAFT_PORT} accepts no connection")
    await replica.sql("STOP REPLICA", "CHANGE MASTER TO MASTER_USE_GTID = no", "START REPLICA")
    await refused("db2:3306 replicates without GTIDs")
    await replica.sql("STOP REPLICA", "CHANGE MASTER TO MASTER_USE_GTID = slave_pos", "START REPLICA")
    assert await machine.run(_FILES) == files

    firewall = f"rule {{}} priority 10 ipproto tcp sport {_RAFT_PORT} blackhole"  # This host never answers there.
    machine.host.configure(firewall.format("add"))
    await refused(f"cannot connect to this host at {machine.host.address}:{_RAFT_PORT}")
    machine.host.configure(firewall.format("delete"))
    assert "db2" not in await primary.machine.run("primacy node list")


async def _add_server(installation: Installation) -> None:
    node, blank = installation.nodes[0], installation.systems["db4"]
    await blank.boot()
    await node.run("echo secret >root.txt")
    commands = installation.commands_of("how-to/planned-work.md", "Add a server")
    for command in commands:
        if command.text == "systemctl restart mariadb":
            print(refusal := await node.run(f"! {commands[-1].text} 2>&1"))
            (blank.root / _OPTION_FILE).write_text(refusal[refusal.rindex("[mysqld]") :])
        await installation.follow([replace(command, text=command.text.replace("PASSWORD", "secret"))])
    await installation.enter(node, "primacy verify shop")
    await until_success(blank, "test ! -e /var/lib/mysql/.primacy-copy")
    assert not await blank.run("find /var/lib/mysql -user primacy-agent")
    journal = await blank.run("journalctl --unit mariadb --output cat")
    assert "was replaced with the copy" in journal, journal
    # Debian checks the version of the data in the background, and the fence after the restart may close that session.
    assert "Upgrade failed" not in journal or re.search(r"ERROR (2006|2013|2026)\b", journal), journal


async def _upgrade_agent(installation: Installation, package: Path) -> None:
    """The new agent must find the server, which keeps running, and all nodes."""
    installation.provide(package)
    machine = installation.systems["db4"]
    show_pids = "systemctl show -P MainPID mariadb; systemctl show -P MainPID primacy-agent"
    old_server, old_agent = (await machine.run(show_pids)).split()
    await installation.follow(installation.commands_of("how-to/agent.md", "Upgrade"))
    server, agent = (await machine.run(show_pids)).split()
    assert server == old_server != "0", "the server has stopped"
    assert agent not in (old_agent, "0"), "the agent was not restarted"
    for event, count in (("agent.connected", len(installation.nodes)), ("agent.process_found", 1)):
        await until_success(machine, f"[ $({_AGENT_LOG} | grep -c {event}) -ge {count} ]")
    journal = await machine.run(_AGENT_LOG)
    assert "agent.problem" not in journal, journal


async def _reboot_with_and_without_socket(node: Machine, server: Machine) -> None:
    """`agent join` has disabled Debian's socket activation. Where it is active, the status says how to end it."""
    has_found = "journalctl --boot --unit primacy-agent --grep agent.process_found"
    await server.reboot()
    await until_success(server, has_found)
    await server.run("systemctl enable mariadb.socket")
    await server.reboot()
    await until_success(node, "(primacy status shop --full || true) | grep agent-not-watching")
    await server.run("systemctl disable --now mariadb.socket")
    await until_success(server, has_found)
    await until_success(
        node, "primacy status shop --full >status || true; grep -q db4 status; ! grep not-watching status"
    )


async def _main(first: Path, second: Path) -> None:
    async with stock_cluster(LAYOUT, first) as installation:
        figures = await _install(installation) | await installation.cut_power()
        await _add_server(installation)
        await _upgrade_agent(installation, second)
        await _reboot_with_and_without_socket(installation.nodes[0], installation.systems["db4"])
        await installation.enter(installation.nodes[0], "primacy retire db4:3306 --undo-settings")
        await installation.remove()
    print_figures("a MariaDB pair with agents and copies, and a small third host", figures)


if __name__ == "__main__":
    try:
        asyncio.run(_main(*map(Path, sys.argv[1:])))
    except LabError as error:
        sys.exit(str(error))
