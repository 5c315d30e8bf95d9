"""primacy's own commit waits for a replica like any other, and must not block the step that ends the wait."""

import asyncio
from datetime import timedelta

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from services.recovery.core.model.operations import SetSemiSync
from services.recovery.core.model.step import StepKind, StepState, make_step
from services.recovery.core.model.steps.configure import degrade_step, release_commits_step
from services.recovery.core.procedures.durability.semi_sync import FOREVER
from services.shared.registry.durability import AFTER_SYNC
from tests.support.recovery.lab_world import LabWorld, insert
from tests.support.recovery.primary_steps import known, run_on_primary


@pytest.mark.timeout(120)
@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_degradation_follows_a_release_that_no_replica_has_acknowledged(lab: Lab, flavor: Flavor) -> None:
    server, replica = fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=True)
    world = await LabWorld.of(fleet)
    world.limit(statement=timedelta(seconds=2))
    primary = known(world, server)
    try:
        wait = SetSemiSync(source=True, timeout=FOREVER, wait_point=AFTER_SYNC, waits_without_replicas=True)
        assert (await run_on_primary(world, make_step(primary, StepKind.CONFIGURE, [wait]))).done
        await replica.execute("STOP REPLICA IO_THREAD")
        commit = asyncio.create_task(server.execute("INSERT INTO app.writes (id) VALUES (1)", timeout_s=60))
        waiting = "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'"
        await eventually(lambda: server.query(waiting), within=20)

        release = await run_on_primary(world, release_commits_step(primary))
        assert release.state is StepState.FAILED, release
        assert not commit.done(), "no replica has received it"

        degradation = await run_on_primary(world, degrade_step(primary))
        assert degradation.done, degradation
        await commit
        await insert(server, 2)
    finally:
        world.executor.stop()
