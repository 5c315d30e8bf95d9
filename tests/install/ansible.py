"""`python -m tests.install.ansible FIRST.deb SECOND.deb`: the Ansible role installs, extends and upgrades a group.

The inventory is the example of the role. Ansible enters the systems with `nsenter` in place of SSH.
"""

import asyncio
import itertools
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import yaml

from lab import Flavor
from lab.errors import LabError
from tests.install.installation import PAGE, Installation, Layout, print_figures, stock_cluster
from tests.install.machine import Machine, until_success
from tests.install.page import REPOSITORY, commands_of

_LAYOUT: Final = Layout("ansible", Flavor.MARIADB, ("db1", "db2", "third"), downloads=("python3-apt",))
_ROLE: Final = REPOSITORY / "deploy/ansible"
_ANSIBLE: Final = (REPOSITORY / ".tools/bin/uv", "tool", "run", "--quiet", "--from", "ansible-core==2.22.1")
_SSH: Final = """\
#!/bin/bash
# The last two arguments are the host, here the ID of its init process, and the command.
exec nsenter --target "${@: -2:1}" --all env -i HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin sh -c "${@: -1}"
"""
_SERVICE_TIMES: Final = "systemctl show primacy@consensus --value --property {}TimestampMonotonic"


class Playbook:
    """A copy of `deploy/ansible` on the control host.

    Attributes:
        inventory: It is written before each run.
    """

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        self._directory = installation.router.root.parent / "control"
        shutil.copytree(_ROLE, self._directory)
        (self._directory / "ssh").write_text(_SSH)
        (self._directory / "ssh").chmod(0o755)
        self.inventory: dict[str, Any] = yaml.safe_load((_ROLE / "inventory.example.yml").read_text())["all"]
        (self._directory / "host_vars").mkdir()
        for name, machine in installation.systems.items():
            (self._directory / f"host_vars/{name}.yml").write_text(f'ansible_host: "{machine.init_pid}"\n')

    def provide(self, package: Path) -> None:
        shutil.copy(package, self._directory / "primacy.deb")

    async def run(self, purpose: str, *, expected_error: str = "") -> set[str]:
        """Run the playbook with its most verbose output, which must have no token; return the changed hosts."""
        self._installation.report(f"ansible-playbook: {purpose}")
        (self._directory / "inventory.yml").write_text(yaml.safe_dump({"all": self.inventory}, sort_keys=False))
        variables = {
            "ANSIBLE_SSH_EXECUTABLE": str(self._directory / "ssh"),
            "ANSIBLE_SSH_TRANSFER_METHOD": "piped",
            "ANSIBLE_PIPELINING": "1",
            "ANSIBLE_REMOTE_USER": "root",
            "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3",
        }
        result = await asyncio.to_thread(
            subprocess.run,
            (*_ANSIBLE, "ansible-playbook", "-vvv", "--inventory", "inventory.yml", "site.yml"),
            cwd=self._directory,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        output = result.stdout
        assert bool(result.returncode) == bool(expected_error), output[-6000:]
        assert expected_error in output, output[-6000:]
        assert not re.search(r"primacy_(?:join|router|agent)_[\w-]{40}", output), "the output has a token"
        counts = re.findall(r"^(\S+) +: ok=\d+ +changed=(\d+)", output, re.MULTILINE)
        assert counts, output[-6000:]
        return {host for host, count in counts if count != "0"}


async def _install(installation: Installation, playbook: Playbook) -> None:
    """Install two nodes first, so that the third one is a new host of an existing group."""
    nodes = playbook.inventory["children"]["primacy_nodes"]["hosts"]
    third = nodes.pop("third")
    assert await playbook.run("two nodes with agents, and a router") == {"db1", "db2", "app1"}
    await installation.require_all_writes()
    nodes["third"] = third
    assert await playbook.run("a third node") == {"third", "app1"}
    assert await playbook.run("no change") == set()
    for server in installation.servers:
        await until_success(server.machine, "journalctl --unit primacy-agent --grep agent.process_found")
        await server.machine.run("grep 'allow_option_file = true' /etc/primacy-agent/agent.toml")
    (roll,) = commands_of(PAGE, "5. Restart MariaDB with TLS")
    await installation.roll(installation.nodes[0], roll.text)
    await installation.healthy(installation.nodes[-1])
    assert installation.nodes[-1].host.address in (installation.router.root / "etc/haproxy/haproxy.cfg").read_text()


async def _downtime_us(node: Machine) -> tuple[int, int]:
    """Return when consensus last stopped and started. All systems share the monotonic clock of this machine."""
    stop_us, start_us = [int(await node.run(_SERVICE_TIMES.format(event))) for event in ("ActiveExit", "ActiveEnter")]
    return stop_us, start_us


async def _upgrade(installation: Installation, playbook: Playbook, package: Path) -> None:
    variables = playbook.inventory["vars"]
    before = [await _downtime_us(node) for node in installation.nodes]
    variables["primacy_settings"] = 'log_levle = "DEBUG"\n'
    assert await playbook.run("a mistake in the settings", expected_error="did you mean log_level?") == {"db1"}
    await installation.nodes[0].run("primacy node config check")
    assert [await _downtime_us(node) for node in installation.nodes] == before, "a node has restarted"

    variables["primacy_settings"] = 'trace_url = "https://traces.example/{trace_id}"\n'
    playbook.provide(package)
    await playbook.run("a new package and a new setting")
    for machine in installation.systems.values():
        await machine.run("dpkg-query --showformat '${Version}' --show primacy | grep -- '-2$'")
    for node in installation.nodes:
        await node.run("primacy node config show | grep 50-ansible.toml")
    downtimes = [await _downtime_us(node) for node in installation.nodes]
    assert all(first[1] < second[0] for first, second in itertools.pairwise(downtimes)), downtimes
    await until_success(installation.nodes[0], "primacy node wait")
    await installation.require_all_writes()


async def _main(first: Path, second: Path) -> None:
    async with stock_cluster(_LAYOUT, first) as installation:
        await asyncio.gather(
            *(machine.run("apt install --yes python3-apt") for machine in installation.systems.values())
        )
        playbook = Playbook(installation)
        playbook.provide(first)
        await _install(installation, playbook)
        await _upgrade(installation, playbook, second)
    print_figures("the Ansible role", {"hosts changed by a second run": 0, "tokens in the output": 0})


if __name__ == "__main__":
    try:
        asyncio.run(_main(*map(Path, sys.argv[1:])))
    except LabError as error:
        sys.exit(str(error))
