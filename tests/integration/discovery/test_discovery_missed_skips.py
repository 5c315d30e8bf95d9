"""A MariaDB replica skips a transaction and restarts before its first probe."""

import asyncio
from contextlib import closing
from datetime import timedelta
from string import digits
from typing import Final

import pytest

from lab import Fleet, Lab, LabInstance
from services.discovery.core.detectors.log_gaps import MIN_SEARCHED_BYTES
from services.discovery.core.model import ProbeDepth
from services.discovery.probe.session import Session
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.results import Columns
from services.shared.runtime.system import RealSystem
from services.shared.topology.instance import GAP_IN_LOG, UNCHECKED_RESTART, Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

pytestmark = pytest.mark.mariadb
FLUSH: Final = "FLUSH LOCAL BINARY LOGS"
FILL_LOG: Final = (
    "CREATE TABLE app.filler (content LONGBLOB)",
    "SET SESSION binlog_format = 'ROW'",
    f"INSERT INTO app.filler VALUES (REPEAT('x', {MIN_SEARCHED_BYTES}))",
)


async def restart(replica: LabInstance, *options: str) -> None:
    await replica.shutdown()
    await replica.start(*options)


async def replicate(fleet: Fleet, *row_ids: int) -> None:
    primary, _ = fleet
    await primary.execute(*(f"INSERT INTO app.writes (id) VALUES ({row_id})" for row_id in row_ids))
    await fleet.caught_up(within=30)


async def deploy_with_skip(lab: Lab, *options: str) -> Fleet:
    _, replica = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    await restart(replica, *options)
    await replicate(fleet, 1)
    await replica.execute("STOP SLAVE", "SET GLOBAL sql_slave_skip_counter = 1", "START SLAVE")
    await replicate(fleet, 2, 3)
    assert not await replica.query("SELECT id FROM app.writes WHERE id = 2")
    return fleet


async def probe_skip_trace(replica: LabInstance) -> str:
    """Return the trace that a node without an earlier reading finds."""
    account = replica.credentials.reader
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=30))
    with closing(Session(InstanceKey.parse(replica.endpoint), settings, RealSystem(), Columns())) as session:
        session.begin()
        reading = await asyncio.to_thread(session.read, ProbeDepth.FULL)
    assert isinstance(reading.outcome, Instance), reading
    return reading.outcome.skip_trace


@pytest.mark.parametrize("flush_count", [0, 1, 3])
async def test_first_probe_finds_a_skip_before_a_restart(lab: Lab, flush_count: int) -> None:
    _, replica = await deploy_with_skip(lab)
    await replica.execute(*[FLUSH] * flush_count)
    await replica.restart()
    assert (await probe_skip_trace(replica)).endswith(GAP_IN_LOG)


@pytest.mark.parametrize("has_skipped", [True, False])
async def test_first_probe_after_a_crash_loop_tells_whether_a_replica_has_skipped(lab: Lab, has_skipped: bool) -> None:
    _, replica = fleet = await (deploy_with_skip(lab) if has_skipped else lab.deploy("p -> r", flavor=Flavor.MARIADB))
    for row_id in (4, 5, 6):
        await replicate(fleet, row_id)
        replica.kill()
        await replica.start()
    assert (await probe_skip_trace(replica)).lstrip(digits) == (f"/{GAP_IN_LOG}" if has_skipped else "")


async def test_first_probe_of_a_replica_tells_a_skip_from_its_provisioning(lab: Lab) -> None:
    primary, replica = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)

    async def restart_and_read_trace() -> str:
        await replica.restart()
        return (await probe_skip_trace(replica)).partition("/")[2]

    for row_id in (1, 2, 3):
        await replicate(fleet, row_id)
    # As after the load of a dump, its log has only a transaction of its own, with a number below the replica position.
    await replica.execute("STOP SLAVE", "RESET MASTER", "SET gtid_seq_no = 1", "FLUSH PRIVILEGES", "START SLAVE")
    await replicate(fleet, 4)
    assert await restart_and_read_trace() == ""

    await replica.execute("STOP SLAVE", "SET GLOBAL sql_slave_skip_counter = 1", "START SLAVE")
    await primary.execute("INSERT INTO app.writes (id) VALUES (5)")
    await replicate(fleet, 6)
    assert not await replica.query("SELECT id FROM app.writes WHERE id = 5")
    assert await restart_and_read_trace() == GAP_IN_LOG

    # The search goes back past short files, so a long one must follow before the skip is no longer reported.
    await primary.execute(*FILL_LOG)
    await replicate(fleet, 7)
    assert await restart_and_read_trace() == ""


async def test_first_probe_does_not_rule_out_a_skip_that_was_not_logged(lab: Lab) -> None:
    _, replica = await deploy_with_skip(lab, "--log-slave-updates=OFF")
    await restart(replica, "--log-slave-updates=OFF")
    assert (await probe_skip_trace(replica)).endswith(UNCHECKED_RESTART)


async def test_first_probe_does_not_rule_out_a_skip_before_a_long_file(lab: Lab) -> None:
    primary, replica = fleet = await deploy_with_skip(lab)
    await replica.execute(FLUSH)
    await primary.execute(*FILL_LOG)
    await fleet.caught_up(within=30)
    await replica.restart()
    assert (await probe_skip_trace(replica)).endswith(UNCHECKED_RESTART)
