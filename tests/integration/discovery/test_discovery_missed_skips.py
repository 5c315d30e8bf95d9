"""Known faults: a MariaDB replica skips a transaction and restarts, and leaves no trace that a probe finds."""

from __future__ import annotations

import asyncio
from contextlib import closing
from datetime import timedelta

import pytest

from lab import Lab
from services.discovery.core.model import ProbeDepth
from services.discovery.probe.session import Session
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.results import Columns
from services.shared.runtime.system import RealSystem
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor


class SkipMissed(Exception):
    """The replica lacks a row, but its reading has no trace of a skip."""


def missed(reason: str) -> pytest.MarkDecorator:
    return pytest.mark.xfail(strict=True, raises=SkipMissed, reason=reason)


@pytest.mark.mariadb
@pytest.mark.parametrize(
    ("options", "statements"),
    [
        pytest.param((), (), id="found"),
        pytest.param(
            ("--log-slave-updates=OFF",),
            (),
            id="not-logged",
            marks=missed("without log_slave_updates, a skip leaves no gap"),
        ),
        pytest.param(
            (),
            ("FLUSH LOCAL BINARY LOGS",),
            id="in-an-older-file",
            marks=missed("without an earlier reading, only the last two files are searched"),
        ),
    ],
)
async def test_first_probe_finds_a_skip_before_a_restart(
    lab: Lab, options: tuple[str, ...], statements: tuple[str, ...]
) -> None:
    primary, replica = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    account = replica.credentials.reader
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=30))

    async def replicate(*row_ids: int) -> None:
        await primary.execute(*(f"INSERT INTO app.writes (id) VALUES ({row_id})" for row_id in row_ids))
        await fleet.caught_up(within=30)

    async def restart() -> None:
        await replica.shutdown()
        await replica.start(*options)

    await restart()
    await replicate(1)
    await replica.execute("STOP SLAVE", "SET GLOBAL sql_slave_skip_counter = 1", "START SLAVE")
    await replicate(2, 3)
    assert not await replica.query("SELECT id FROM app.writes WHERE id = 2")
    await replica.execute(*statements)
    await restart()

    with closing(Session(InstanceKey.parse(replica.endpoint), settings, RealSystem(), Columns())) as session:
        session.begin()
        reading = await asyncio.to_thread(session.read, ProbeDepth.FULL)
    assert isinstance(reading.outcome, Instance), reading
    if not reading.outcome.skip_trace:
        raise SkipMissed
