"""A leader is lost while it degrades a pair of real servers, or while it ends that, and the next one finishes."""

import asyncio
import itertools
import uuid
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from services.recovery.core.model.operations import EndDegradation
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.shared.registry.policy import DEFAULT_POLICY, Durability
from services.shared.runtime.clock import utc_now
from tests.support.recovery.lab_world import LabWorld, insert, key_of, new_recovery
from tests.support.recovery.topologies import record_of

POLICY = replace(DEFAULT_POLICY, durability=Durability.STRICT, degrade_after=timedelta(seconds=5))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_next_leader_finishes_either_transition_from_before_and_after_every_step(flavor: Flavor) -> None:
    side, tokens = "master" if flavor is Flavor.MARIADB else "source", itertools.count(2, 2)
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=True)
        world, (primary, replica) = await LabWorld.of(fleet), fleet
        record = record_of(*(world.snapshot.instances[key_of(server)] for server in fleet))
        earlier = utc_now() - timedelta(minutes=1)

        async def shows(status: str, value: str) -> bool:
            return await primary.status(f"Rpl_semi_sync_{side}_{status}") == value

        async def by_two(kind: RecoveryKind, boundary: StepKind, after: bool, **facts: Any) -> list[Step]:
            await world.look()
            recovery = replace(new_recovery(key_of(primary), next(tokens), kind), recovery_id=str(uuid.uuid4()))
            finished = await world.execute_by_two(recovery, boundary, after=after, policy=POLICY, **facts)
            assert finished.state is RecoveryState.SUCCEEDED, (kind, boundary, after, finished.error)
            return [step for step in finished.steps if step.state is StepState.DONE]

        try:
            await world.execute(new_recovery(key_of(primary), 1, RecoveryKind.RECONCILE), POLICY, record=record)
            cuts = itertools.product((StepKind.PREFLIGHT, StepKind.CONFIGURE), (False, True))
            for number, cut in enumerate(cuts, start=1):
                await replica.execute("STOP REPLICA IO_THREAD")
                await eventually(partial(shows, "clients", "0"), within=20)
                commit = asyncio.ensure_future(insert(primary, number))
                await eventually(partial(shows, "wait_sessions", "1"), within=20)
                await by_two(RecoveryKind.DEGRADE, *cut, record=record, stall_times={key_of(primary): earlier})
                await commit

                await replica.execute("START REPLICA")
                await fleet.caught_up()
                await world.look()
                world.know(primary, binlog_position=world.snapshot.instances[key_of(replica)].channels[0].read_position)
                done = await by_two(RecoveryKind.RECONCILE, *cut, record=replace(record, degrade_time=earlier))
                assert any(step.get_operations(EndDegradation) for step in done)
                assert await shows("status", "ON")
        finally:
            world.executor.stop()
