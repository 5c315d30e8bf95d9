"""On stock servers with default settings, no secret can be read on the network, in a log, or in a backup."""

import asyncio
import contextlib
import os
import pwd
import signal
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.sites import CLUSTER, Environment, Layout, OptionFile, Server, World
from lab.sites.deployment import run_directory
from lab.sites.node import NodeUnavailable
from lab.sites.server import PORT, connect
from services.agent.server_certificate import provide_certificate
from services.shared.mysql.password_hash import native_hash

pytestmark = pytest.mark.timeout(600)
ROW, DECOY = "planted-row", "planted-decoy"
WARNING = 5


def find_leaks(secrets: Mapping[str, str], places: Iterable[tuple[str, bytes]]) -> set[str]:
    return {
        f"{name} in {place}" for place, content in places for name, text in secrets.items() if text.encode() in content
    }


def read_files(files: Iterable[Path]) -> list[tuple[str, bytes]]:
    contents = [(str(file), file.read_bytes()) for file in files]
    assert contents
    return contents


async def await_primary(world: World, server: Server) -> None:
    async def is_primary() -> bool:
        return await world.primary() is server and await server.variable("read_only") in ("0", "OFF")

    await eventually(is_primary, within=90, retry_on=NodeUnavailable)


async def start(server: Server) -> None:
    """Start a server with what the option file of its agent adds under systemd."""
    if not server.mariadb:
        return await server.start()
    certificate = server.disk.path.with_name("tls.pem")
    provide_certificate(certificate, pwd.getpwuid(os.geteuid()))
    return await server.start("--read-only=ON", "--sync-binlog=1", "--binlog-format=ROW", f"--ssl-cert={certificate}")


async def await_status(world: World, code: int, text: str) -> None:
    async def has_status() -> bool:
        status = await world.command(f"status {CLUSTER} --full")
        assert (status.code, text in " ".join(status.out.split())) == (code, True), status.out
        return True

    await eventually(has_status, within=60)


async def roll(world: World) -> None:
    """Restart each MariaDB server with a certificate, as the end of the installation does."""
    turns = world.directory / "turns"
    turns.mkdir()
    line = f"roll {CLUSTER} --await-restart -- touch {turns}/{{host}}"
    rolling = asyncio.create_task(world.command(line, within_s=180))
    for _ in world.servers:
        await eventually(lambda: rolling.done() or any(turns.iterdir()), within=90)
        assert not rolling.done(), rolling.result()
        (turn,) = turns.iterdir()
        turn.unlink()
        server = world.server(f"{turn.name}:{PORT}")
        server.signal(signal.SIGTERM)
        await server.kill(after_s=30)
        await start(server)
    assert (await rolling).code == 0, rolling.result()


async def switch_over(world: World) -> None:
    """Give both servers a channel of primacy. The second one is the primary afterwards."""
    first, second = world.servers
    await world.run_agents(world.servers)
    if not first.mariadb:
        await await_status(world, 0, "healthy")
        return await world.require(f"switchover {CLUSTER} --to {second}")
    await await_status(world, WARNING, "without TLS")
    await world.command(f"preflight {CLUSTER}")
    for successor in (second, first):
        await world.require(f"switchover {CLUSTER} --to {successor}")
        await await_status(world, WARNING, "without TLS")
    await roll(world)
    return await await_status(world, 0, "healthy")


async def exercise(world: World, backup: Path) -> None:
    """Run everything that sends a password or a row."""
    first, second = world.servers
    await second.sql(f"INSERT INTO app.writes (id, writer) VALUES (1, '{ROW}'), (2, '{ROW}')")
    await world.require(f"verify {CLUSTER}")
    await second.kill()
    await await_primary(world, first)
    await start(second)

    async def is_rebuilt() -> bool:
        rebuild = await world.command(f"server rebuild {second} --yes", within_s=180)
        assert rebuild.code == 0, rebuild
        return True

    await eventually(is_rebuilt, within=180)
    await first.sql(f"INSERT INTO app.writes (id, writer) VALUES (3, '{ROW}')")

    async def has_all_rows() -> bool:
        return await second.rows() == {1, 2, 3}

    await eventually(has_all_rows, within=60)
    passphrase = backup.with_name("passphrase")
    passphrase.write_text("correct horse battery staple")
    done = await world.command_on(world.nodes[0], f"node backup {backup} --passphrase-file {passphrase}")
    assert done.code == 0, done

    def send_decoy() -> None:
        with connect(second.host, first.host.address, first.root, 10, tls=False) as session:
            session.query(f"DO '{DECOY}'")

    await asyncio.to_thread(send_decoy)


@pytest.mark.parametrize(
    "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]
)
async def test_installation_failover_rebuild_and_backup_leak_nothing(flavor: Flavor) -> None:
    layout = Layout(
        "leaks",
        "p@dc1 -> r1@dc2",
        flavor,
        option_file=OptionFile.ALL_WRITABLE,
        stock_options=True,
        node_sites=("dc1",),
        agents_copy=flavor is Flavor.MARIADB,
    )
    async with contextlib.AsyncExitStack() as cleanup:
        world = World(layout, Environment(), run_directory(cleanup), cleanup)
        backup = world.directory / "dc1/backup.tar"
        with world.network.captured() as packets:
            await world.install()
            # The accounts have reached the replica through the operator's own channel, which has no TLS.
            installed = len(packets)
            await switch_over(world)
            await exercise(world, backup)

        passwords = {file.name: file.read_text().strip() for file in world.directory.glob("dc1/etc/*password*")}
        assert len(passwords) >= 2, "`init` generates those of discovery and recovery"
        passwords["the replication password"] = world.credentials.replication.password
        logs = read_files(file for file in world.directory.rglob("*.log") if "disk" not in file.parts)
        binary_logs = read_files(world.directory.glob("*/disk/data/*bin*.[0-9]*"))
        with tarfile.open(backup) as archive:
            archived = [
                (f"backup of {file.name}", archive.extractfile(file).read()) for file in archive if file.isfile()
            ]
        traffic = [("traffic", packet) for packet in packets]

        assert find_leaks({"decoy": DECOY}, traffic), "the capture is complete"
        assert find_leaks({"row": ROW}, binary_logs), "these are the binary logs"
        leaks = find_leaks(passwords | {"a row": ROW}, [*traffic, *logs, *archived]) | find_leaks(
            passwords, binary_logs
        )
        hashes = {f"the hash of {name}": native_hash(password)[1:] for name, password in passwords.items()}
        leaks |= find_leaks(hashes, [*traffic[installed:], *logs, *archived])
        assert not leaks, sorted(leaks)


@pytest.mark.mariadb
@pytest.mark.xfail(
    reason="MariaDB logs CREATE USER with the hash, and has no TLS for the operator's channel until it restarts",
    raises=pytest.fail.Exception,
    strict=True,
)
async def test_installation_sends_no_hash() -> None:
    layout = Layout("hashes", "p@dc1 -> r1@dc2", Flavor.MARIADB, stock_options=True, node_sites=("dc1",))
    async with contextlib.AsyncExitStack() as cleanup:
        world = World(layout, Environment(), run_directory(cleanup), cleanup)
        with world.network.captured() as packets:
            await world.install()
        files = world.directory.glob("dc1/etc/*password*")
        hashes = {f"the hash of {file.name}": native_hash(file.read_text().strip())[1:] for file in files}
        if leaks := find_leaks(hashes, [("traffic", packet) for packet in packets]):
            pytest.fail(f"the capture has {sorted(leaks)}")
