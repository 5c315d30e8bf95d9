"""A switchover while clients write whom `read_only` does not bind, or not in every way; consensus is a fake."""

import asyncio
import uuid
from contextlib import nullcontext
from copy import replace
from functools import partial

import pymysql
import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.shared.mysql.privileges import Task
from services.shared.mysql.read_only import REFUSALS_KEPT_S, is_on_sql, parse_switch
from services.shared.runtime.clock import utc_now
from tests.support.recovery.change_world import changing
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows, told
from tests.support.recovery.writers import acknowledged, ends_with, overriding_writer, tries_again, writers


async def has_all(instance: LabInstance, wanted: set[int]) -> bool:
    return wanted <= set(await rows(instance))


@pytest.mark.mariadb
async def test_administrators_that_write_all_the_time_lose_nothing_in_a_switchover() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
        node_state = await LabWorld.of(fleet)
        p, r1, r2 = fleet
        try:
            with writers(p, pairs=1, pause_s=0.02) as applications:
                await eventually(lambda: all(each.count > 5 for each in applications), within=10)
                finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
                assert finished.state is RecoveryState.SUCCEEDED, told(finished)
                assert finished.loss is not None
                assert finished.loss.state is LossState.PROVEN_NONE
                followed = finished.last_step(StepKind.REPOINT, key_of(p))
                assert followed is not None
                assert "root@% could write here, and the server is read-only for every account" in followed.outcome
                later = min(each.offered for each in applications) + 50
                await eventually(lambda: all(each.offered > later for each in applications), within=10)
            await insert(r1, 0)
            for each in (r1, r2, p):
                await eventually(partial(has_all, each, {0, *acknowledged(applications)}), within=10)
        finally:
            node_state.executor.stop()


@pytest.mark.mariadb
async def test_privileged_application_that_reconnects_late_cannot_write_to_the_old_primary(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    (p, r1), app = fleet, fleet.credentials.app
    await p.execute(f"GRANT ALL ON *.* TO {app.user}")
    world = await LabWorld.of(fleet)
    connect = partial(pymysql.connect, host=p.host, port=p.port, user=app.user, password=app.password)
    try:
        with await asyncio.to_thread(connect):
            finished = await world.switch_over(RecoveryOptions(key_of(r1)))
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        with await asyncio.to_thread(connect) as connection, pytest.raises(pymysql.MySQLError, match="1792"):
            await asyncio.to_thread(connection.query, "INSERT INTO app.writes (id) VALUES (1)")
        await insert(r1, 2)
        await eventually(partial(has_all, p, {2}), within=10)
    finally:
        world.executor.stop()


@pytest.mark.mariadb
@pytest.mark.parametrize(
    ("grants", "stays_fenced"),
    [
        pytest.param(["GRANT ALL ON *.* TO boss"], True, id="from other hosts"),
        pytest.param(["CREATE ROLE dba", "GRANT ALL ON *.* TO dba", "GRANT dba TO boss"], True, id="by a role"),
        pytest.param([], False, id="only from its own host"),
    ],
)
async def test_old_primary_stays_fenced_if_an_administrator_can_reach_it(
    lab: Lab, grants: list[str], stays_fenced: bool
) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    await p.execute("CREATE USER boss", *grants, "RENAME USER root@'%' TO root@'127.0.0.1'")
    world = await LabWorld.of(fleet)
    try:
        finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    finally:
        world.executor.stop()
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    await p.execute("STOP SLAVE", "START SLAVE")  # As an operator would.
    await insert(r1, 1)
    await eventually(partial(has_all, p, {1}), within=10)
    with pytest.raises(pymysql.MySQLError, match="1792") if stays_fenced else nullcontext():
        await insert(p, 2)


@pytest.mark.mariadb
async def test_replica_that_binds_administrators_still_does_after_a_restart_of_its_applier(lab: Lab) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    await fleet.caught_up()
    await r1.execute("SET GLOBAL tx_read_only = ON")
    with writers(r1, pairs=1, pause_s=0.001) as applications:
        async with changing(fleet) as world:
            restarted = await world.change(ChangeKind.RESTART_REPLICATION, r1)
        assert restarted.state is RecoveryState.SUCCEEDED, told(restarted)
        await insert(p, 0)
        await eventually(partial(has_all, r1, {0}), within=10)
    assert (acknowledged(applications), set(await rows(r1))) == (set(), {0})


def step_text(recovery: Recovery, kind: StepKind, server: LabInstance) -> str:
    step = recovery.last_step(kind, key_of(server))
    assert step is not None
    return step.error or step.outcome


@pytest.mark.mariadb
async def test_client_that_overrides_tx_read_only_loses_nothing_in_a_switchover(lab: Lab) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    application = await overriding_writer(p)
    world = await LabWorld.of(fleet)
    try:
        with application:
            await eventually(lambda: application.count, within=10)
            finished = await world.switch_over(RecoveryOptions(key_of(r1)))
            await tries_again(application)
            rejoin = replace(new_recovery(key_of(p), 7, RecoveryKind.REJOIN), successor=key_of(r1))
            await world.look()
            assert "overrides tx_read_only" in (await world.execute(rejoin)).error
            await tries_again(application)
        assert await has_all(r1, acknowledged([application]))
        assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, told(finished)
        assert "read_only does not apply to app@127.0.0.1" in step_text(finished, StepKind.PREFLIGHT, p)
        assert "app@127.0.0.1 overrides tx_read_only" in step_text(finished, StepKind.REPOINT, p)

        await insert(r1, 1)

        async def rejoins() -> bool:
            await world.look()
            return (
                await world.execute(replace(rejoin, recovery_id=str(uuid.uuid4())))
            ).state is RecoveryState.SUCCEEDED

        await eventually(rejoins, within=REFUSALS_KEPT_S + 15)
        await eventually(partial(has_all, p, {1}), within=10)
    finally:
        world.executor.stop()


@pytest.mark.mariadb
async def test_switchover_whose_fence_is_not_confirmed_has_an_unknown_loss(lab: Lab) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    application = await overriding_writer(p)
    lock_account = "UPDATE mysql.global_priv SET Priv = JSON_SET(Priv, '$.account_locked', true)"
    await p.execute("SET sql_log_bin = 0", f"{lock_account} WHERE User = '{fleet.credentials.management.user}'")
    world = await LabWorld.of(fleet)
    world.after[StepKind.PROMOTE] = partial(p.execute, "FLUSH LOCAL PRIVILEGES")  # The lock needs a new session.
    try:
        with application:
            await eventually(lambda: application.count, within=10)
            finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    finally:
        world.executor.stop()
    assert "could not be locked" in step_text(finished, StepKind.REPOINT, p), told(finished)
    assert finished.loss is not None
    assert finished.loss.state is LossState.UNKNOWN


@pytest.mark.mariadb
async def test_switch_is_read_alike_as_a_number_and_as_text(lab: Lab) -> None:
    (server,) = await lab.deploy("p", flavor=Flavor.MARIADB)
    for name in ("read_only", "event_scheduler"):  # The second is a text, like `read_only` in MariaDB 12.
        for is_on in (True, False):
            await server.execute(f"SET GLOBAL {name} = {is_on:d}")
            (row,) = await server.query(f"SELECT @@{name} AS value, {is_on_sql(name)} AND TRUE AS in_sql")
            assert parse_switch(row["value"]) is bool(row["in_sql"]) is is_on


@pytest.mark.mariadb
async def test_old_primary_that_a_client_writes_to_after_a_switchover_is_locked(lab: Lab) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    application = await overriding_writer(p)
    world = await LabWorld.of(fleet)
    try:
        assert (await world.switch_over(RecoveryOptions(key_of(r1)))).state is RecoveryState.SUCCEEDED
        with application:
            await eventually(lambda: application.count, within=10)
            await world.look()
            world.know(p, read_only_write_time=utc_now())
            fence = replace(new_recovery(key_of(p), 7, RecoveryKind.FENCE), successor=key_of(r1))
            finished = await world.execute(fence)
            await tries_again(application)
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        assert finished.loss is not None
        assert await ends_with(p, finished.loss.gtid_set)
    finally:
        world.executor.stop()


async def prepare(instance: LabInstance, number: int) -> None:
    """Let a transaction manager prepare a transaction that writes a row."""
    write = f"INSERT INTO app.writes (id) VALUES ({number})"
    await instance.execute(f"XA START 'x{number}'", write, f"XA END 'x{number}'", f"XA PREPARE 'x{number}'")


@pytest.mark.mysql
async def test_what_mysql_still_logs_while_it_is_read_only_is_handed_over_or_named() -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        node_state = await LabWorld.of(fleet)
        p, r1, r2 = fleet
        try:
            # Writes of an administrator that switches super_read_only off: nobody is promoted.
            async def overrule() -> None:
                await p.execute("SET GLOBAL read_only = OFF", "INSERT INTO app.writes (id) VALUES (1)")

            node_state.after[StepKind.BLOCK] = overrule
            finished = await node_state.switch_over(RecoveryOptions(key_of(r1)))
            assert finished.state is RecoveryState.FAILED, told(finished)
            assert f"{key_of(p)} is writable again" in finished.error
            assert await is_writable(p)

            # The end of a prepared transaction is acknowledged after the block: the successor gets it.
            # Only a switchover before a shutdown goes on with such transactions.
            for number in (2, 3):
                await prepare(p, number)
            node_state.after[StepKind.BLOCK] = partial(p.execute, "XA COMMIT 'x2'")
            # Another one ends after the promotion: that is named, and the old primary stays apart.
            node_state.after[StepKind.PROMOTE] = partial(p.execute, "XA COMMIT 'x3'")
            finished = await node_state.switch_over(RecoveryOptions(key_of(r1), kill_long_writes=True))
            assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES, told(finished)
            assert set(await rows(r1)) == {1, 2}
            assert finished.lost_replicas == (key_of(p),)
            assert finished.loss is not None
            assert finished.loss.state is LossState.BOUNDED
            assert finished.loss.gtid_set.startswith(p.server_uuid)
            await eventually(partial(has_all, r2, {1, 2}), within=10)
        finally:
            node_state.executor.stop()


@pytest.mark.mariadb
async def test_scheduled_event_of_root_moves_to_the_new_primary_and_writes_nothing_on_the_old_one(lab: Lab) -> None:
    p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    await fleet.permit(Task.MOVE_EVENTS)
    await p.execute("RENAME USER root@'%' TO root@'127.0.0.1'", "CREATE TABLE app.ticks (id SERIAL, server BIGINT)")
    await p.execute("CREATE EVENT app.tick ON SCHEDULE EVERY 1 SECOND DO INSERT app.ticks SET server = @@server_id")
    for server in fleet:
        await server.execute("SET GLOBAL event_scheduler = ON")
    await eventually(lambda: r1.query("SELECT 1 FROM app.ticks"), within=10)
    world = await LabWorld.of(fleet)
    try:
        finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    finally:
        world.executor.stop()
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    await eventually(lambda: p.query("SELECT 1 FROM app.ticks WHERE server <> @@server_id LIMIT 2, 1"), within=20)
    of_old_primary = f"SELECT id FROM app.ticks WHERE server = {await p.variable('server_id')}"
    assert await p.query(of_old_primary) == await r1.query(of_old_primary)
