"""Replicas are re-pointed to a server whose name only the nodes can resolve."""

from copy import replace
from functools import partial

import pytest

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import is_replicating
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.shared.topology.key import InstanceKey
from tests.support.host_names import with_host_names
from tests.support.recovery.lab_world import LabWorld, insert, key_of, new_recovery, rows, told

NAME = "db2.invalid"


async def has_row(server: LabInstance) -> bool:
    return await rows(server) == [1]


async def switch_over_by_name(fleet: Fleet) -> Recovery:
    p, r1, _ = fleet
    world = await LabWorld.of(fleet)
    named = replace(world.snapshot.instances[key_of(r1)], key=InstanceKey(NAME, r1.port), addresses=(r1.host,))
    world.snapshot = world.snapshot.with_instances([named], removed=[key_of(r1)])
    try:
        await world.reach(p, "localhost")
        switchover = new_recovery(key_of(p), 7, RecoveryKind.SWITCHOVER)
        return await world.execute(replace(switchover, options=RecoveryOptions(named.key)))
    finally:
        world.executor.stop()


@pytest.mark.parametrize(
    "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor]
)
async def test_replicas_get_the_address_if_they_cannot_resolve_the_name(lab: Lab, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    p, r1, r2 = fleet
    # A cluster with a name in a channel is given the name first.
    change = "REPLICATION SOURCE TO SOURCE_HOST" if flavor is Flavor.MYSQL else "MASTER TO MASTER_HOST"
    await r2.execute("STOP REPLICA", f"CHANGE {change} = 'localhost'", "START REPLICA")
    await eventually(partial(is_replicating, r2), within=10)

    finished = await with_host_names({NAME: r1.host, "localhost": p.host}, switch_over_by_name(fleet))

    assert (finished.state, finished.lost_replicas) == (RecoveryState.SUCCEEDED, ()), told(finished)
    assert told(finished).count(f"has logged in to {NAME}:{r1.port} at {key_of(r1)}") == 2, told(finished)
    await insert(r1, 1)
    for replica in (p, r2):
        await eventually(partial(has_row, replica), within=10)
