"""A server that answers late, or is cut off for a moment, costs no step; consensus is a fake."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import executed_gtids, has_applied, has_received_all
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryState, StepKind, StepState
from tests.support.recovery.lab_world import LabWorld, insert, key_of, rows, told

pytestmark = [
    pytest.mark.timeout(180),
    pytest.mark.parametrize(
        "flavor", [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor]
    ),
]

_FAULT_S: Final = 2.2
"""Longer than the timeouts of a reading and of a connection attempt together."""

Fault = Callable[[LabInstance], Awaitable[None]]


async def hang(server: LabInstance) -> None:
    await server.network.hang()


async def cut(server: LabInstance) -> None:
    await server.network.cut()


@asynccontextmanager
async def disturbed(world: LabWorld, fault: Fault, victims: dict[StepKind, LabInstance]) -> AsyncIterator[None]:
    """Let the first step of each kind begin with a short fault of one server."""

    async def heal_later(server: LabInstance) -> None:
        await asyncio.sleep(_FAULT_S)
        await server.network.heal()

    async def begin(server: LabInstance) -> None:
        await fault(server)
        healing.create_task(heal_later(server))

    try:
        async with asyncio.TaskGroup() as healing:
            world.before.update({kind: partial(begin, server) for kind, server in victims.items()})
            yield
    finally:
        world.executor.stop()


@pytest.mark.parametrize("fault", [hang, cut])
async def test_failover_waits_for_its_replicas_in_every_step(lab: Lab, flavor: Flavor, fault: Fault) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, behind_proxies=True)
    p, r1, r2 = fleet
    await r2.execute("STOP REPLICA IO_THREAD")
    await insert(p, 1)
    await eventually(lambda: has_received_all(r1, p), within=10)
    world = await LabWorld.of(fleet)
    victims = dict.fromkeys((StepKind.FREEZE, StepKind.APPLY, StepKind.PROMOTE, StepKind.VERIFY), r1)
    async with disturbed(world, fault, victims | {StepKind.REPOINT: r2}):
        p.kill()
        finished = await world.recover()

    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), told(finished)
    assert not world.before
    assert all(step.state is StepState.DONE for step in finished.steps if step.instance in (key_of(r1), key_of(r2)))
    assert await has_applied(r2, await executed_gtids(r1), within=10)
    assert await rows(r2) == [1]


@pytest.mark.parametrize("fault", [hang, cut])
async def test_switchover_waits_for_the_other_server_that_a_step_reads(lab: Lab, flavor: Flavor, fault: Fault) -> None:
    fleet = await lab.deploy("p -> r1", flavor=flavor, behind_proxies=True)
    p, r1 = fleet
    world = await LabWorld.of(fleet)
    victims = {StepKind.PREFLIGHT: p, StepKind.CATCH_UP: p, StepKind.DEMOTE: r1, StepKind.BLOCK: r1}
    async with disturbed(world, fault, victims):
        finished = await world.switch_over(RecoveryOptions(key_of(r1)))

    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key_of(r1)), told(finished)
    assert not world.before
