"""Recoveries other than failovers, on real servers; consensus is a fake."""

from copy import replace
from typing import Any

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import is_replicating, replicate
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import RECOVERY_ID, LabWorld, key_of, new_recovery


async def recover(node_state: LabWorld, kind: RecoveryKind, failed: LabInstance, token: int, **facts: Any) -> Recovery:
    """Carry out a recovery under a record and its own token."""
    recovery = replace(new_recovery(key_of(failed), token, kind), recovery_id=f"{RECOVERY_ID[:-1]}{token}", **facts)
    finished = await node_state.execute(recovery)
    await node_state.look()
    return finished


async def insert(instance: LabInstance, number: int) -> None:
    await instance.execute(f"INSERT INTO app.writes (id) VALUES ({number})")


async def has(instance: LabInstance, *numbers: int) -> bool:
    return [int(row["id"]) for row in await instance.query("SELECT id FROM app.writes ORDER BY id")] == list(numbers)


def sources(node_state: LabWorld, *replicas: LabInstance) -> set[str]:
    return {str(source) for each in replicas for source in node_state.snapshot.instances[key_of(each)].sources}


async def dead_intermediate(node_state: LabWorld, fleet: Fleet) -> None:
    p, i, r, s, x = fleet
    await insert(p, 1)
    await fleet.caught_up()
    await node_state.look()
    i.kill()
    node_state.fail(i)
    await insert(p, 2)
    finished = await recover(node_state, RecoveryKind.DEAD_INTERMEDIATE, i, 1)
    assert finished.state is RecoveryState.SUCCEEDED, finished
    assert finished.successor == key_of(x)
    assert sources(node_state, r, s) == {x.endpoint}
    await eventually(lambda: has(s, 1, 2), within=10)


@pytest.mark.mariadb
async def test_mariadb_intermediate_and_co_primary_are_recovered() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> i(r s) x", flavor=Flavor.MARIADB)
        node_state = await LabWorld.of(fleet)
        try:
            await dead_intermediate(node_state, fleet)
            p, _, _, s, x = fleet
            await replicate(p, x)
            await eventually(lambda: is_replicating(p), within=10)
            await eventually(lambda: has(x, 1, 2), within=10)
            await node_state.look()
            p.kill()
            node_state.fail(p)
            finished = await recover(node_state, RecoveryKind.DEAD_CO_PRIMARY, p, 2)
            assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, finished
            assert finished.successor == key_of(x)
            await insert(x, 3)
            await eventually(lambda: has(s, 1, 2, 3), within=20)
            await p.start()
            await eventually(lambda: is_replicating(x), within=20, message="the pair heals")
        finally:
            node_state.executor.stop()
