"""Where MySQL 5.7.20 differs from 8.0: MySQL bug 89370, logs without commit times, and locks that it does not show."""

import asyncio
import json
from functools import partial
from pathlib import Path

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.replication import fail_receiver, is_replicating, switch_gtid_off
from lab.writer import Writer
from tests.support.recovery.lab_world import LabWorld, insert, rows
from tests.support.suite.waits import status_with

pytestmark = pytest.mark.mysql

_WAITING_FOR_READ_LOCK = "SELECT 1 FROM information_schema.processlist WHERE STATE = 'Waiting for global read lock'"


async def _has_rows(server: LabInstance, *numbers: int) -> bool:
    return await rows(server) == list(numbers)


async def _waits_for_one_replica(primary: LabInstance) -> bool:
    status = [await primary.status(f"Rpl_semi_sync_master_{name}") for name in ("status", "clients")]
    return status == ["ON", "1"]


async def test_strict_failover_of_a_pair_loses_nothing(lab: Lab, tmp_path: Path) -> None:
    """The bug needs a replica that already acknowledges: it delays a second one, and a stop of the source side."""
    plugins = [f"--plugin-load-add=semisync_{side}.so" for side in ("master", "slave")]
    p, r = fleet = await lab.deploy("p -> r", version="5.7", options=plugins)
    # Not the default: the lab's 5.7.20 is too old for it.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        printed = " ".join((await operator.run("policy set shop --durability strict --reason test")).split())
        assert "option file" in printed
        assert "MySQL bug 89370" in printed
        await eventually(partial(_waits_for_one_replica, p), within=40)
        with Writer([p], pause_s=0.01) as writer:
            await eventually(lambda: writer.count > 20, within=30)
            await suite.caught_up()
            p.kill()
        await operator.await_roles("shop", {"p": "deposed", "r": "primary"})

        failover = next(recovery for recovery in await suite.node(1).recoveries() if recovery.epoch == 2)
        assert failover.loss.state == failover.loss.STATE_PROVEN_NONE, failover
        assert not await writer.lost_ids(r)
        assert await r.variable("rpl_semi_sync_master_enabled") == "ON"


async def test_replica_that_is_behind_without_gtids_is_left_as_it_is(lab: Lab, tmp_path: Path) -> None:
    p, new, level, behind = fleet = await lab.deploy("p -> new level behind", version="5.7")
    # Not the default: the lab's 5.7.20 is too old for it.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        await switch_gtid_off(*fleet)
        await operator.run("server rule set {new} prefer")
        await insert(p, 1)
        await eventually(partial(_has_rows, behind, 1), within=20)
        await fail_receiver(behind, p)
        await insert(p, 2)
        for replica in (new, level):
            await eventually(partial(_has_rows, replica, 1, 2), within=20)
        await suite.caught_up()
        p.kill()

        roles = {"p": "deposed", "new": "primary", "level": "replica", "behind": "left"}
        await operator.await_roles("shop", roles)
        await insert(new, 3)
        await eventually(partial(_has_rows, level, 1, 2, 3), within=20)
        failover = next(recovery for recovery in await suite.node(1).recoveries() if recovery.epoch == 2)
        assert list(failover.lost_replicas) == [behind.endpoint]
        assert failover.loss.state == failover.loss.STATE_UNKNOWN

        await p.start("--gtid-mode=OFF")
        await operator.await_roles("shop", roles | {"p": "diverged"})
        for server in (p, behind):
            refusal = await operator.run(f"server rejoin {server.endpoint}", code=1)
            assert "is not MySQL 8.0 or later" in " ".join(refusal.split())
            assert (await is_replicating(server), await server.variable("read_only")) == (False, "ON")
        assert (await rows(p), await rows(behind)) == ([1, 2], [1])


async def _hide_metadata_locks(server: LabInstance) -> None:
    await server.execute("UPDATE performance_schema.setup_instruments SET ENABLED = 'NO' WHERE NAME LIKE '%/sql/mdl'")


@pytest.mark.parametrize("applier_waits", [False, True])
async def test_promotion_ends_a_backup_without_the_instrument_for_metadata_locks(lab: Lab, applier_waits: bool) -> None:
    p, r = fleet = await lab.deploy("p -> r", version="5.7")
    await _hide_metadata_locks(r)
    world = await LabWorld.of(fleet)
    try:
        with r.connect() as backup, r.connect(account=fleet.credentials.app) as application:
            backup.query("FLUSH TABLES WITH READ LOCK")
            if applier_waits:
                await insert(p, 1)
                await eventually(partial(r.query, _WAITING_FOR_READ_LOCK), within=20)
            p.kill()
            assert (await world.recover()).state.succeeded
            application.query("SET lock_wait_timeout = 2")  # Its account cannot take the lock, so it stays connected.
            application.query("INSERT INTO app.writes (id) VALUES (2)")
            application.commit()
        assert await rows(r) == ([1, 2] if applier_waits else [2])
    finally:
        world.executor.stop()


async def test_preflight_and_status_without_the_instrument_for_metadata_locks(lab: Lab, tmp_path: Path) -> None:
    p, _ = fleet = await lab.deploy("p -> r", version="5.7")
    await _hide_metadata_locks(p)
    # Not the default: the lab's 5.7.20 is too old for it.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        report = json.loads(await operator.run("preflight shop --output json", code=None))
        (advice,) = (advice for advice in report["advice"] if advice["check"] == "lock-instrument")
        assert advice["instance"] == p.endpoint
        assert "performance_schema_instrument = 'wait/lock/metadata/sql/mdl=ON'" in advice["remedy"]
        assert "lock-instrument" not in {check["check"] for check in report.get("undecided", ())}

        with p.connect() as backup:
            backup.query("FLUSH TABLES WITH READ LOCK")
            writing = asyncio.ensure_future(p.execute("INSERT INTO app.writes (id) VALUES (1)", timeout_s=100))
            await eventually(partial(p.query, _WAITING_FOR_READ_LOCK), within=20)

            status = await status_with(operator, "writes FAIL", "holds or requests a lock")
            assert "is healthy" not in status
        await writing
