"""The two workers of a copy, with real servers and programs. The test gives the orders of the leader."""

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from primacy.recovery.v1.agent_pb2 import CopyOrder, CopyStatus

from lab import Flavor, Lab, LabInstance
from lab.errors import ServerFailed
from lab.eventually import eventually
from lab.nodes.agent import copy_settings, require_capabilities
from lab.rebuild_hook import install_programs
from lab.tls import unverified
from services.agent import sockets
from services.agent.copies import Copies
from services.agent.copy_stream import Endpoint, receive_frames
from services.agent.data_directory import DataDirectory
from services.agent.errors import Refused
from services.agent.process import owner_of
from services.agent.settings import ServerSettings
from tests.support.recovery.lab_world import insert, rows

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(240)]


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    require_capabilities()
    install_programs(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.defpath}")
    return tmp_path / "bin"


@dataclass
class Side:
    server: LabInstance
    copies: Copies

    async def order(self, **kind: Any) -> CopyStatus:
        result = await self.copies.execute(CopyOrder(**kind))
        if result.error:
            raise Refused(result.error)
        return result.copy

    async def complete(self, **kind: Any) -> CopyStatus:
        status = await self.order(**kind)
        while status.busy:
            status = await self.order()
        return status

    async def offer(self, certificate: bytes, **fields: Any) -> CopyStatus:
        account = self.server.credentials.management
        defaults = {"user": account.user, "password": account.password, "stall_timeout": {"seconds": 60}}
        await self.order(check={})
        return await self.order(send={"recipient_certificate": certificate, **defaults, **fields})

    async def receive_from(self, donor: Side, **fields: Any) -> CopyStatus:
        offer = await donor.offer((await self.order(check={})).certificate, **fields)
        source = {"host": donor.server.host, "port": offer.port, "donor_certificate": offer.certificate}
        return await self.complete(receive=source)


@contextlib.asynccontextmanager
async def side_of(server: LabInstance) -> AsyncIterator[Side]:
    process = owner_of([listener.inode for listener in sockets.sockets_at(server.port, sockets.LISTENING)])
    settings = ServerSettings(server.port, rescue_port=0, **copy_settings(server.data))
    side = Side(server, Copies(settings, lambda: process))
    try:
        yield side
    finally:
        await side.order(end={})


async def test_server_does_not_start_until_an_interrupted_swap_is_complete(lab: Lab, tmp_path: Path) -> None:
    p, r = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options_for={"r": [f"--log-bin={tmp_path}/bin.log"]})
    await r.execute("STOP SLAVE", "RESET SLAVE ALL", "CREATE DATABASE errant")
    await p.execute("GRANT RELOAD, PROCESS, LOCK TABLES, BINLOG MONITOR ON *.* TO copier IDENTIFIED BY 'secret'")
    await insert(p, 1)
    with p.connect() as unfinished:
        unfinished.begin()
        unfinished.query("INSERT INTO app.writes (id) VALUES (2)")
        async with side_of(p) as donor, side_of(r) as recipient:
            await recipient.receive_from(donor, user="copier", password="secret")
            assert not [path for path in DataDirectory(r.data).workspace.rglob("*") if path.stat().st_mode & 0o007]
            with pytest.raises(Refused, match="out of sequence"):
                await recipient.order(swap={})
            await recipient.complete(finish={"position": ["0-2-9", "3-7-1"], "history": ["0-1-5"]})
            await recipient.order(swap={})
    await r.shutdown()
    directory = DataDirectory(r.data)
    (obstacle := directory.workspace / "replaced/ibdata1").mkdir(parents=True)
    with pytest.raises(IsADirectoryError):
        directory.swap()
    with pytest.raises(ServerFailed):
        await r.start()
    obstacle.rmdir()

    assert "was replaced" in directory.swap()
    await r.start()
    assert list(await rows(r)) == [1]
    assert not await r.query("SHOW DATABASES LIKE 'errant'")
    assert await r.variable("gtid_slave_pos") == await r.variable("gtid_binlog_pos") == "0-2-9,3-7-1"
    assert set((await r.variable("gtid_binlog_state")).split(",")) == {"0-1-5", "0-2-9", "3-7-1"}


async def test_data_of_a_server_that_accepts_writes_is_never_replaced(lab: Lab) -> None:
    p, r = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    async with side_of(r) as donor, side_of(p) as recipient:
        await p.execute("SET GLOBAL read_only = ON")
        await recipient.receive_from(donor)
        await recipient.complete(finish={"position": ["0-2-9"]})
        await p.execute("SET GLOBAL read_only = OFF")
        with pytest.raises(Refused, match="the server accepts writes"):
            await recipient.order(swap={})
        assert DataDirectory(p.data).swap() == ""
        await insert(p, 1)

        with pytest.raises(Refused, match="the server accepts writes"):
            await recipient.receive_from(donor)
        assert not DataDirectory(p.data).workspace.exists()


async def test_only_the_named_recipient_reads_a_copy_and_cannot_hold_up_its_donor(lab: Lab) -> None:
    (p,) = await lab.deploy("p", flavor=Flavor.MARIADB)
    await p.execute(
        "CREATE TABLE app.big ENGINE = MyISAM SELECT REPEAT('x', 200) FROM app.seq_1_to_300000", timeout_s=60
    )
    named = Endpoint()
    async with side_of(p) as donor:
        offer = await donor.offer(named.certificate, stall_timeout={"seconds": 2})
        with Endpoint().connect(p.host, offer.port, offer.certificate) as stranger, pytest.raises(OSError):  # noqa: PT011
            next(receive_frames(stranger))
        with unverified().wrap_socket(socket.create_connection((p.host, offer.port), 30)) as anonymous:  # noqa: SIM117
            with pytest.raises(OSError):  # noqa: PT011
                next(receive_frames(anonymous))

        with named.connect(p.host, offer.port, offer.certificate) as connection:
            assert any(b"app/big.MYD" in bytes(frame) for frame in receive_frames(connection))
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((p.host, offer.port))
            await p.execute("DELETE FROM app.big LIMIT 1", timeout_s=60)
            with pytest.raises(Refused, match="has stalled"):
                await donor.complete()


async def test_failed_backup_and_full_disk_leave_nothing_behind(lab: Lab, programs: Path) -> None:
    p, r = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    directory = DataDirectory(r.data)
    async with side_of(p) as donor, side_of(r) as recipient:
        with pytest.raises(Refused, match="before the backup was complete"):
            await recipient.receive_from(donor, password="wrong")
        with pytest.raises(Refused, match="Access denied"):
            await donor.complete()

        small_disk = f"""unshare --mount sh -c 'mount -t tmpfs -o size=1m tmpfs {directory.staged} && exec "$@"' sh"""
        (programs / "mbstream").write_text((programs / "mbstream").read_text().replace("exec", f"exec {small_disk}"))
        with pytest.raises(Refused, match="No space left"):
            await recipient.receive_from(donor)
    assert not directory.workspace.exists()


async def test_end_of_a_copy_kills_a_backup_that_waits_behind_a_commit(lab: Lab) -> None:
    options = ["--rpl-semi-sync-master-timeout=86400000", "--rpl-semi-sync-master-wait-point=AFTER_SYNC"]
    p, r = await lab.deploy("p -> r", flavor=Flavor.MARIADB, semi_sync=True, options=options)
    await r.execute("STOP SLAVE")
    commit = asyncio.create_task(p.execute("INSERT INTO app.writes (id) VALUES (1)", timeout_s=200))
    waiting = "SELECT 1 FROM information_schema.processlist WHERE state = 'Waiting for backup lock'"
    async with side_of(r) as recipient:
        async with side_of(p) as donor:
            copy = asyncio.create_task(recipient.receive_from(donor))
            await eventually(lambda: p.query(waiting), within=90)
        with pytest.raises(Refused, match="before the backup was complete"):
            await copy
    await eventually(lambda: p.query(f"SELECT 1 FROM DUAL WHERE NOT EXISTS ({waiting})"), within=30)
    await p.execute("SET GLOBAL rpl_semi_sync_master_enabled = OFF")
    await commit


async def test_check_refuses_a_missing_program_and_a_redo_log_elsewhere(lab: Lab, programs: Path) -> None:
    (p,) = await lab.deploy("p", flavor=Flavor.MARIADB)
    (programs / "mbstream").unlink()
    async with side_of(p) as side:
        with pytest.raises(Refused, match="mbstream is not on the agent's PATH"):
            await side.order(check={})
    await p.shutdown()
    (p.data / "ib_logfile0").rename(p.directory / "ib_logfile0")
    await p.start(f"--innodb-log-group-home-dir={p.directory}")
    async with side_of(p) as side:
        with pytest.raises(Refused, match="ib_logfile0 is stored outside"):
            await side.order(check={})
