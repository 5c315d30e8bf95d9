"""No fence acknowledges a commit of a group that waits for a replica; consensus is a fake, and there is no agent."""

import uuid
from copy import replace

import pytest
from pymysql import MySQLError

from lab import Crowd, Flavor, Lab, LabInstance
from lab.eventually import eventually
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from tests.support.lab_servers import without_proxy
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


async def replaced_primary(
    lab: Lab, max_connections: int, *, behind_proxies: bool = False
) -> tuple[LabWorld, LabInstance, LabInstance]:
    """Return a strict primary that no replica acknowledges any more, and its successor."""
    options = [f"--max-connections={max_connections}"]
    p, r = fleet = await lab.deploy(
        "p -> r", flavor=Flavor.MARIADB, semi_sync=True, options=options, behind_proxies=behind_proxies
    )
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


async def fill(server: LabInstance) -> int:
    """Leave only the connection that a server reserves for administrators; return its `max_connections`."""
    others = "SELECT COUNT(*) AS count FROM information_schema.processlist WHERE id <> CONNECTION_ID()"
    limit = (await server.query(others))[0]["count"]
    await server.execute(f"SET GLOBAL max_connections = {limit}")
    return limit


async def test_fence_needs_no_second_connection_on_a_server_that_waiting_commits_have_filled(lab: Lab) -> None:
    world, p, r = await replaced_primary(lab, max_connections=100)
    try:
        await world.look()
        with Crowd([p]) as crowd:
            await eventually(lambda: crowd.waiting == WRITERS, within=20)
            await fill(p)
            await fence_under_load(world, p, r, crowd)
        assert crowd.count == 0
    finally:
        world.executor.stop()


async def test_fence_acknowledges_no_xa_commit_on_a_new_connection(lab: Lab) -> None:
    world, p, r = await replaced_primary(lab, max_connections=500, behind_proxies=True)
    prepare = "XA START '{id}'", INSERT, "XA END '{id}'", "XA PREPARE '{id}'"
    try:
        await p.execute("SET GLOBAL rpl_semi_sync_master_enabled = OFF")
        for number in range(1, 301):
            await p.execute(*(statement.format(id=number) for statement in prepare))
        await p.execute("SET GLOBAL rpl_semi_sync_master_enabled = ON")
        await world.look()
        await p.network.delay(0.01)
        with (
            Crowd([without_proxy(p)], first_id=1000, tick_s=1) as crowd,
            Crowd([without_proxy(p)], writers=4, tick_s=0.02, statements=["XA COMMIT '{id}'"]) as managers,
        ):
            await fence_under_load(world, p, r, crowd)
        assert managers.errors > 4, "they have tried again during the fence"
        assert (crowd.count, managers.count) == (0, 0)
    finally:
        world.executor.stop()


def hold_lock(server):
    """Return a session that has the lock `busy`, and that a fence spares."""
    session = server.connect(account=server.credentials.management)
    session.query("DO GET_LOCK('busy', 0)")
    return session


async def test_fence_of_a_full_server_acknowledges_no_client_that_takes_a_freed_connection(lab: Lab) -> None:
    world, p, r = await replaced_primary(lab, max_connections=100, behind_proxies=True)
    near, root = without_proxy(p), p.credentials.root
    # A session that is killed while it waits for the lock frees its connection; the next one writes at once. With
    # SLEEP, MariaDB can take two seconds for a kill.
    statements = "DO IF(CONNECTION_ID() % 2, GET_LOCK('busy', 60), 0)", OVERRIDE, INSERT
    try:
        await world.look()
        await p.network.delay(0.01)
        with (
            hold_lock(near),
            Crowd([near], tick_s=1) as crowd,
            Crowd([near], writers=20, tick_s=0.01, account=root, statements=statements, first_id=1000) as pool,
        ):
            await eventually(lambda: (crowd.waiting, pool.waiting) == (WRITERS, 20), within=20)
            limit = await fill(p)
            finished = await world.execute(fence_of(p, r))
            if finished.state is RecoveryState.FAILED:  # Each kill takes a round trip. The leader repeats a fence.
                await p.network.heal()
                finished = await world.execute(fence_of(p, r))
        assert (crowd.count, pool.count) == (0, 0)
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        assert await eventually(lambda: p.variable("max_connections"), within=20, retry_on=MySQLError) == str(limit)
    finally:
        world.executor.stop()
