"""No fence acknowledges a commit of a group that waits for a replica; consensus is a fake, and there is no agent."""

import uuid
from dataclasses import replace

import pytest

from lab import Crowd, Flavor, Lab, LabInstance
from lab.eventually import eventually
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from tests.support.recovery.lab_world import LabWorld, key_of, new_recovery, told

pytestmark = pytest.mark.mariadb

ROUNDS = 20
WRITERS = 40
INSERT = "INSERT INTO app.writes (id) VALUES ({id})"
OVERRIDE = "SET SESSION TRANSACTION READ WRITE"
CLIENTS = {
    "autocommit": ("app", (INSERT,)),
    "transactions": ("app", ("BEGIN", INSERT, "COMMIT")),
    "pool that overrides tx_read_only": ("app", (OVERRIDE, INSERT)),
    "administrators who override it": ("root", (OVERRIDE, INSERT)),
}


async def replaced_primary(lab: Lab, max_connections: int) -> tuple[LabWorld, LabInstance, LabInstance]:
    """Return a strict primary that no replica acknowledges any more, and its successor."""
    options = [f"--max-connections={max_connections}"]
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, semi_sync=True, options=options)
    await p.execute(
        "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC, GLOBAL rpl_semi_sync_master_timeout = 3600000"
    )
    await r.execute("STOP SLAVE", "RESET SLAVE ALL", "SET GLOBAL read_only = 0")
    return await LabWorld.of(fleet), p, r


def fence_of(former: LabInstance, successor: LabInstance) -> Recovery:
    begun = replace(new_recovery(key_of(former), 7, RecoveryKind.FENCE), recovery_id=str(uuid.uuid4()))
    return replace(begun, started_by="ada", successor=key_of(successor), loss=Loss(LossState.UNKNOWN))


async def fence_under_load(world: LabWorld, p: LabInstance, r: LabInstance, crowd: Crowd) -> None:
    await eventually(lambda: crowd.waiting == WRITERS, within=20)
    finished = await world.execute(fence_of(p, r))
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    await eventually(lambda: crowd.count + crowd.errors >= WRITERS, within=20)
    assert await p.variable("read_only") == "ON"
    assert await p.variable("rpl_semi_sync_master_enabled") == "ON", "a later write must wait too"


async def test_fence_acknowledges_no_member_of_a_commit_group(lab: Lab) -> None:
    world, p, r = await replaced_primary(lab, max_connections=500)
    acknowledged = []
    try:
        for number, name in enumerate(list(CLIENTS) * (ROUNDS // len(CLIENTS))):
            user, statements = CLIENTS[name]
            account = getattr(p.credentials, user)
            await world.look()
            with Crowd([p], idle=280, first_id=number * 100_000, account=account, statements=statements) as crowd:
                await fence_under_load(world, p, r, crowd)
            acknowledged += [(name, crowd.count)] if crowd.count else []
            await p.execute("SET GLOBAL tx_read_only = 0", "SET GLOBAL read_only = 0")
    finally:
        world.executor.stop()
    assert not acknowledged


async def test_fence_needs_no_second_connection_on_a_server_that_waiting_commits_have_filled(lab: Lab) -> None:
    world, p, r = await replaced_primary(lab, max_connections=100)
    try:
        await world.look()
        with Crowd([p]) as crowd:
            await eventually(lambda: crowd.waiting == WRITERS, within=20)
            others = "SELECT COUNT(*) AS count FROM information_schema.processlist WHERE id <> CONNECTION_ID()"
            await p.execute(f"SET GLOBAL max_connections = {(await p.query(others))[0]['count']}")
            await fence_under_load(world, p, r, crowd)
        assert crowd.count == 0
    finally:
        world.executor.stop()
