"""The commands of the pages on upgrade, passwords, replacement and backup, while an application writes through HAProxy.

Hosts are directories of this machine, so the test stops and starts their services where a page calls systemd or apt.
`make test-install` upgrades real packages.
"""

import asyncio
import contextlib
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
import pymysql
import pytest

from lab import Flavor, Fleet, Lab, LabInstance
from lab.accounts import statements_of
from lab.eventually import eventually
from lab.haproxy import HaProxy, RoutedWriter
from lab.nodes.command_line import primacy
from lab.ports import ports_in_a_row
from services.ctl.failure import Exit
from services.ctl.views.haproxy import SCRIPT, script
from services.shared.runtime.config.nodes import Service
from tests.install.page import text_of
from tests.support.hosts import Host, Hosts, hosts_in
from tests.support.thief import Thief

pytestmark = pytest.mark.timeout(900)

WITHIN_S: Final = 120


def blocks(section: str, page: str = "how-to/nodes.md") -> list[str]:
    return re.findall(r"^```(?:sh|sql)\n(.*?)^```", text_of(page, section), re.M | re.S)


@dataclass
class Operator:
    """Runs the blocks of a page; `values` replace the examples in them."""

    fleet: Fleet
    primary: LabInstance
    nodes: list[Host]
    values: dict[str, str] = field(default_factory=dict)

    async def shell(self, host: Host, block: str) -> str:
        """Run the commands on a host, and return their output."""
        block = self._filled_in(block).replace("/etc/primacy", str(host.config_file.parent))
        return "".join([await self._command(host, line) for line in block.splitlines()])

    async def eventually(self, host: Host, block: str) -> str:
        """Repeat commands until they succeed."""

        async def attempt() -> str:
            return await self.shell(host, block) or "no output"

        return await eventually(attempt, within=WITHIN_S)

    async def published(self, host: Host) -> Any:
        """Wait until a node publishes the primary, and return the entry."""

        async def entry() -> Any:
            primaries = (await host.json("cluster", "primaries")).get("primaries", ())
            return next((entry for entry in primaries if entry["endpoint"] == self.primary.endpoint), None)

        return await eventually(entry, within=WITHIN_S, message=host.logs)

    def _filled_in(self, block: str) -> str:
        examples = "|".join(map(re.escape, self.values)) or "$^"
        return re.sub(examples, lambda example: self.values[example[0]], block)

    async def _command(self, host: Host, line: str) -> str:
        match shlex.split(line):
            case ["systemctl", "stop", "primacy.target"]:
                await asyncio.to_thread(host.stop)
            case ["systemctl", "enable", "--now", "primacy.target"]:
                host.start()
            case ["apt", "install", *_]:
                await asyncio.to_thread(host.stop)
                host.start()
            case ["primacy", "join", _, "--site", _, "--token", token, *options]:
                await host.join(self.nodes[0], token, *options)
            case ["primacy", *arguments, "|", "mysql"]:
                script = await self._command(host, shlex.join(["primacy", *arguments]))
                await self.primary.execute(*statements_of(script))
            case ["primacy", *arguments]:
                done = await host.run(*arguments)
                assert done.code == 0, f"{line}: {done}"
                return done.out
            case _:
                await asyncio.to_thread(subprocess.run, ("bash", "-ec", line), check=True)
        return ""


@dataclass
class Application:
    """Writes through HAProxy."""

    proxy: HaProxy
    writer: RoutedWriter

    async def reaches(self, server: LabInstance) -> None:
        """Wait until the server acknowledges a further write."""
        count = len(self.writer.acknowledged)
        await eventually(
            lambda: any(port == server.port for _, port in self.writer.acknowledged[count:]),
            within=WITHIN_S,
            message=lambda: self.proxy.log,
        )

    @contextlib.asynccontextmanager
    async def undisturbed(self, primary: LabInstance) -> AsyncIterator[None]:
        """Check that HAProxy routes to one primary, and to no other, during the whole block."""
        await self.reaches(primary)
        start = len(self.proxy.log)
        yield
        await self.reaches(primary)
        assert "Server shop_primary/" not in self.proxy.log[start:]


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with hosts_in(tmp_path) as created:
        yield created


@contextlib.asynccontextmanager
async def installed(fleet: Fleet, hosts: Hosts, *names: str) -> AsyncIterator[tuple[Operator, Application]]:
    first, *others = nodes = [hosts.new(name) for name in names]
    first.configure('mysql = { replication_user = "repl", replication_password_file = "replication_password" }\n')
    accounts = fleet.credentials.management, fleet.credentials.reader, fleet.credentials.replication
    for name, account in zip(("password", "reader_password", "replication_password"), accounts, strict=True):
        first.config_file.with_name(name).touch(mode=0o600)
        first.config_file.with_name(name).write_text(account.password)
    for host, token in zip(others, await first.init(*fleet.endpoints), strict=False):
        await host.join(first, token)
    operator = Operator(fleet, fleet.primary, nodes)
    await operator.published(first)
    await operator.eventually(first, f"primacy cluster name set {fleet.primary.endpoint} shop")
    # On a busy machine, neither a gateway nor recovery may give up on a slow server.
    await operator.eventually(first, "primacy policy set shop --failure-timeout 1m --reason test")

    directory, port = first.directory.parent, ports_in_a_row(3)
    join: tuple[str, ...] = (
        "router",
        "join",
        str(first.address),
        "--directory",
        str(directory),
        "--state-file",
        "routes",
        "--user=",
    )
    join += ("--listen", f"127.0.0.1:{port}", "--relay-port", str(port + 2))
    misspelt = await primacy(*join, "shoq", "--token", await first.invite("--router", "haproxy"))
    assert misspelt.code == Exit.NOT_FOUND, misspelt

    async def has_joined_without_token() -> bool:
        done = await primacy(*join, "shop")
        assert f"shop: the primary at 127.0.0.1:{port}" in done.out, done
        return True

    await eventually(has_joined_without_token, within=WITHIN_S)
    text = (directory / "haproxy.cfg").read_text()
    assert all(node.address.endpoint(Service.GATEWAY) in text for node in nodes)
    assert (directory / SCRIPT).read_text() == script()
    async with HaProxy(text, Path(tempfile.gettempdir())) as proxy:  # The path of its socket must be short.
        with RoutedWriter(f"127.0.0.1:{port}", fleet.credentials.app, fleet.primary.tls) as writer:
            yield operator, Application(proxy, writer)


async def upgrade(operator: Operator) -> None:
    commands, _of_routers = blocks("Upgrade")
    for node in operator.nodes:
        await operator.shell(node, commands)


async def rotate_passwords(operator: Operator) -> None:
    add, files, remove, check = blocks("Rotate the passwords")
    first = operator.nodes[0]
    for name in ("new", "new_reader"):
        (first.directory.parent / name).touch(mode=0o600)
        (first.directory.parent / name).write_text(f"{name}-password\n")
    operator.values = {"/root": str(first.directory.parent)}
    await operator.shell(first, add)
    for node in operator.nodes:
        await operator.shell(node, files)
    await operator.shell(first, remove)
    await operator.eventually(first, check)


async def replace_node(operator: Operator, hosts: Hosts) -> None:
    invite, join = blocks("Replace a node")
    lost = operator.nodes.pop(1)
    lost.kill()
    (token,) = re.findall(r"primacy_join_[\w-]+", await operator.eventually(operator.nodes[0], invite))
    operator.values = {"TOKEN": token}
    operator.nodes.append(hosts.new(lost.name, lost.address))
    await operator.eventually(operator.nodes[-1], join)  # It is refused until the leader has missed the lost node.


async def switch_over(operator: Operator, successor: LabInstance) -> Any:
    """Return the new entry of the directory."""
    await operator.eventually(operator.nodes[0], "primacy status shop")
    await operator.shell(operator.nodes[0], f"primacy switchover shop --to {successor.endpoint} --timeout 1m")
    operator.primary = successor
    return await operator.published(operator.nodes[0])


@pytest.mark.mysql
async def test_nodes_are_maintained_and_all_are_lost_after_a_switchover(lab: Lab, hosts: Hosts, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    back_up, _, unpack, recover, check = blocks("Back up") + blocks("Restore")
    async with installed(fleet, hosts, "db-a", "db-b", "db-c") as (operator, application):
        first, archive = operator.nodes[0], {"/backup": str(tmp_path), "/root": str(tmp_path)}
        (tmp_path / "passphrase").write_text("correct horse battery staple\n")
        async with application.undisturbed(fleet["p"]):
            await rotate_passwords(operator)
            await upgrade(operator)
            await replace_node(operator, hosts)
            operator.values = archive
            await operator.shell(first, back_up)
        assert "File exists" in (await first.run("node", "backup", str(tmp_path / "primacy.tar"))).err
        assert (tmp_path / "primacy.tar").stat().st_mode & 0o077 == 0
        assert b"PRIVATE KEY" not in (tmp_path / "primacy.tar").read_bytes()
        before = await switch_over(operator, fleet["r1"])

        async with application.undisturbed(fleet["r1"]):
            for node in operator.nodes:
                node.kill()
            shutil.rmtree(first.directory)
            await operator.shell(first, unpack + recover)
            after = await operator.published(first)
            await operator.eventually(first, check)
            for lost in operator.nodes[1:]:
                await hosts.new(lost.name, lost.address).join(first, await first.invite())
        assert (after["cluster_id"], after["alias"]) == (before["cluster_id"], "shop")
        assert all(int(after[number]) > int(before[number]) for number in ("epoch", "log_index"))
        assert [former["endpoint"] for former in after["former"]] == [fleet["p"].endpoint]

        await operator.eventually(first, "primacy status")
        fleet["r1"].kill()
        await eventually(lambda: len(application.writer.servers()) == 3, within=WITHIN_S, message=first.logs)
        assert application.writer.servers()[:2] == [fleet["p"].port, fleet["r1"].port]


@pytest.mark.mariadb
async def test_remaining_node_continues_with_a_living_and_with_a_dead_primary(lab: Lab, hosts: Hosts) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    inspect, _, recover, check = blocks("Restore")
    async with installed(fleet, hosts, "db-a") as (operator, application):
        (node,) = operator.nodes
        # The servers start writable, and after a restore nothing proves a failover lossless.
        await operator.eventually(node, "primacy policy set shop --durability async --reason test")
        async with application.undisturbed(fleet["p"]):
            await rotate_passwords(operator)
            before = await operator.published(node)
            await operator.shell(node, inspect + recover)
            assert int((await operator.published(node))["epoch"]) > int(before["epoch"])
            await operator.eventually(node, check)

        await operator.shell(node, inspect)
        fleet["p"].kill()
        await operator.shell(node, recover)
        assert (await node.json("cluster", "primaries"))["primaries"] == []
        failover = await node.run("failover", "shop", "--to", fleet["r1"].endpoint, "--timeout", "1m")
        assert failover.code in (0, 5), failover
        await application.reaches(fleet["r1"])
        assert f"Server shop_primary/{fleet['p'].endpoint} is going DOWN" in application.proxy.log, (
            "`undisturbed` reads this"
        )


@pytest.mark.mysql
async def test_copy_of_a_removed_node_opens_no_port(lab: Lab, hosts: Hosts, tmp_path: Path) -> None:
    """The first node is stolen: it has the key of the root, and has admitted the other nodes and HAProxy."""
    fleet = await lab.deploy("p -> r1")
    invite, _ = blocks("Replace a node")
    remove, review = blocks("If the disk is in other hands", "reference/threats.md")
    async with installed(fleet, hosts, "db-b", "db-a", "db-c") as (operator, application):
        stolen = operator.nodes.pop(0)
        node = operator.nodes[0]
        async with application.undisturbed(fleet["p"]):
            stolen.kill()
            thief = Thief(stolen, tmp_path / "copy", pretends="db-a")
            await eventually(lambda: thief.invite(node), within=WITHIN_S, retry_on=grpc.aio.AioRpcError)
            async with thief.watching(node) as stream_ended:
                await operator.eventually(node, remove)
                assert await asyncio.wait_for(stream_ended, WITHIN_S) == "CERTIFICATE_REFUSED"
            await rotate_passwords(operator)
            (token,) = re.findall(r"primacy_join_[\w-]+", await operator.shell(node, invite))
            assert await thief.redeem_with_stolen_key(node, token) == "this key was revoked, or has another certificate"
            operator.nodes.append(hosts.new("db-b"))
            assert await operator.nodes[-1].join(node, token) == ["db-a", "db-b", "db-c"]
            assert "the node was removed" in await operator.shell(node, review)

            for target in operator.nodes:
                await eventually(partial(thief.is_refused_everywhere, target), within=WITHIN_S)
            with pytest.raises(pymysql.OperationalError, match="Access denied"):
                pymysql.connect(host=fleet["p"].host, port=fleet["p"].port, user="primacy", password=thief.password)

            async def blamed() -> set[str]:
                records = (await node.json("history", "--method", "SetSetting"))["calls"]
                return {record["caller"] for record in records}

            assert await eventually(blamed, within=WITHIN_S) == {"refused:127.0.0.1"}

        # The copy runs, and still takes itself for a member.
        stolen.start()
        await eventually(lambda: "was not signed by a member" in stolen.logs(), within=WITHIN_S, message=stolen.logs)
        assert (await stolen.run("access", "invite", "--timeout", "2s")).code != 0
