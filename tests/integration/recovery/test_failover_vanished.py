"""A failover from a host that vanished: its replicas are in the middle of a connect, which takes long to stop."""

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from services.recovery.core.model.step import RecoveryState
from services.recovery.core.model.steps.freeze import freeze_steps
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, rows, told
from tests.support.recovery.topologies import P, mariadb_replica

_SYN_SENT = "02"
NET_TIMEOUT = "--slave-net-timeout=8"
"""So long MariaDB 11.8 needs to end a connect."""
CASES = [
    pytest.param(Flavor.MYSQL, "", False, id="mysql", marks=pytest.mark.mysql),
    pytest.param(Flavor.MARIADB, "", True, id="mariadb semi-sync", marks=pytest.mark.mariadb),
    pytest.param(Flavor.MARIADB, "11.8", True, id="mariadb 11.8 semi-sync", marks=pytest.mark.mariadb),
]


def connecting(to: LabInstance) -> int:
    """Return how many connections to a server are being opened and get no answer."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines()[1:])
    return sum(row[3] == _SYN_SENT and row[2].endswith(f":{to.port:04X}") for row in rows)


@pytest.mark.parametrize(("flavor", "version", "semi_sync"), CASES)
async def test_replicas_that_are_connecting_to_a_vanished_primary_are_frozen_and_promoted(
    lab: Lab, flavor: Flavor, version: str, semi_sync: bool
) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, version=version, semi_sync=semi_sync, options=[NET_TIMEOUT])
    node_state = await LabWorld.of(fleet)
    node_state.expect_silence(stopping=timedelta(seconds=3))
    p = fleet.primary
    try:
        await insert(p, 1)
        await fleet.caught_up()
        p.kill()
        await eventually(lambda: not p.running, within=10)  # Until then it has not ended its connections.
        p.vanish()
        await eventually(lambda: connecting(p) == len(fleet.replicas), within=10)

        finished = await node_state.recover()

        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        assert finished.lost_replicas == ()
        (successor,) = (each for each in fleet.replicas if key_of(each) == finished.successor)
        assert await is_writable(successor)
        await insert(successor, 2)
        (follower,) = (each for each in fleet.replicas if each is not successor)
        await eventually(lambda: _has_both(follower), within=10)
    finally:
        node_state.executor.stop()


@pytest.mark.mariadb
async def test_undo_of_a_freeze_starts_an_io_thread_that_is_still_stopping(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB, semi_sync=True, options=[NET_TIMEOUT])
    p, r1 = fleet.primary, fleet["r1"]
    await fleet.caught_up()
    p.kill()
    await eventually(lambda: not p.running, within=10)
    p.vanish()
    await eventually(lambda: connecting(p) == 1, within=10)
    (freeze,) = freeze_steps([mariadb_replica("r1")], P)

    stop = asyncio.create_task(r1.execute(*freeze.statements, timeout_s=30))

    async def has_begun() -> bool:
        return stop.done() or any(row["Info"] in freeze.statements for row in await r1.query("SHOW PROCESSLIST"))

    await eventually(has_begun, within=10)
    await r1.execute(*freeze.undo_statements, timeout_s=30)
    await stop

    (channel,) = await r1.query("SHOW ALL SLAVES STATUS")
    assert channel["Slave_IO_Running"] != "No"


async def _has_both(replica: LabInstance) -> bool:
    return await rows(replica) == [1, 2]
