"""Promotions after `mariadb-binlog | mariadb` on the primary."""

import asyncio
from collections.abc import AsyncIterator
from copy import replace
from functools import partial
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab, LabInstance
from lab.dump import client_program, run_program
from lab.eventually import eventually
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.shared.topology.convert import key_from_proto
from tests.support.lab_servers import has_rows
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, key_of, new_recovery, rows, told
from tests.support.suite.managed import is_healthy, managed, newest, run

pytestmark = pytest.mark.mariadb


@pytest.fixture
async def world(lab: Lab) -> AsyncIterator[LabWorld]:
    world = await LabWorld.of(
        await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB, options=["--skip-gtid-strict-mode"])
    )
    for number in (1, 2):
        await insert(world.fleet.primary, number)
    await world.fleet.caught_up()
    yield world
    world.executor.stop()


async def log_of_another_server(lab: Lab, gtid: str) -> bytes:
    """Return the output of `mariadb-binlog` for a transaction that adds 100 to each row, as often as it is applied."""
    (other,) = await lab.deploy("other", flavor=Flavor.MARIADB)
    settings = "SET gtid_domain_id = {}, server_id = {}, gtid_seq_no = {}".format(*gtid.split("-"))
    await other.execute(
        "RESET MASTER", "SET binlog_format = STATEMENT", settings, "UPDATE app.writes SET id = id + 100"
    )
    (end,) = await other.query("SHOW MASTER STATUS")
    program = await asyncio.to_thread(client_program, other, "mariadb-binlog")
    return await run_program([*program, "--read-from-remote-server", end["File"]])


async def replay(server: LabInstance, log: bytes) -> None:
    program = await asyncio.to_thread(client_program, server, "mariadb")
    await run_program([*program, "--init-command=SET binlog_format = STATEMENT"], log)


async def assert_applied_once(fleet: Fleet, primary: LabInstance) -> None:
    await insert(primary, 3)

    async def are_equal() -> bool:
        assert [await rows(server) for server in fleet] == [[3, 101, 102]] * 3
        return True

    await eventually(are_equal, within=20)


@pytest.mark.parametrize("gtid", ["0-99-500", "7-99-5", "0-99-1"])
async def test_switchover_neither_loses_nor_repeats_a_replay(lab: Lab, world: LabWorld, gtid: str) -> None:
    p, r1, _ = world.fleet
    log = await log_of_another_server(lab, gtid)
    world.before[StepKind.BLOCK] = lambda: replay(p, log)
    finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    await assert_applied_once(world.fleet, r1)


async def test_failover_states_a_replay_that_no_replica_has_as_lost(lab: Lab, world: LabWorld) -> None:
    p, *replicas = world.fleet
    for replica in replicas:
        await replica.execute("STOP SLAVE IO_THREAD")
    await replay(p, await log_of_another_server(lab, "7-99-1"))
    await world.look()
    p.kill()
    for replica in replicas:
        await replica.execute("START SLAVE IO_THREAD")
    await world.look()
    failover = await world.recover()
    assert failover.loss is not None, told(failover)
    assert failover.loss.gtid_set == "7-99-1"
    await p.start()
    await world.look()
    rejoin = await world.execute(replace(new_recovery(key_of(p), 7, RecoveryKind.REJOIN), successor=failover.successor))
    assert rejoin.state is RecoveryState.FAILED, told(rejoin)
    assert "7-99-1" in rejoin.error


@pytest.mark.parametrize("is_own_log", [True, False], ids=["own log", "other log"])
@pytest.mark.parametrize("is_probed", [True, False], ids=["probed", "just before the crash"])
async def test_failover_doubts_a_replay_with_lower_sequence_numbers_that_a_replica_lacks(
    lab: Lab, world: LabWorld, is_probed: bool, is_own_log: bool
) -> None:
    p, r1, r2 = world.fleet
    gtid = f"0-{await p.variable('server_id') if is_own_log else 99}-1"
    await r2.execute("STOP SLAVE IO_THREAD")
    await world.look()
    await replay(p, await log_of_another_server(lab, gtid))
    await eventually(lambda: has_received_all(r1, p), within=20)
    if is_probed:
        await world.look()
    p.kill()
    await world.look()
    failover = await world.recover()
    assert failover.loss is not None, told(failover)
    assert f"has logged {gtid} after a higher sequence number" in failover.loss.doubt, told(failover)


async def test_switchover_loses_no_unapplied_replay_with_lower_sequence_numbers(lab: Lab, world: LabWorld) -> None:
    p, r1, _ = world.fleet
    log = await log_of_another_server(lab, "0-99-1")

    async def replay_unapplied() -> None:
        await r1.execute("STOP SLAVE SQL_THREAD")
        await replay(p, log)

    world.before[StepKind.BLOCK] = replay_unapplied
    finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    assert await rows(p if finished.state is RecoveryState.FAILED else r1) == [101, 102], told(finished)


@pytest.mark.timeout(300)
async def test_cluster_stays_healthy_through_a_switchover_and_a_failover_after_replays(
    lab: Lab, tmp_path: Path
) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB, options=["--gtid-strict-mode"])
    async with managed(fleet, tmp_path) as suite:
        await replay(p, await log_of_another_server(lab, "7-99-5"))
        await suite.caught_up()
        await eventually(lambda: is_healthy(suite), within=60)
        assert (result := await run(suite, f"switchover {p.endpoint} --to {r1.endpoint}")).code == 0, (
            result.out + result.err
        )
        await r1.execute("SET server_id = 99", "INSERT INTO app.writes (id) VALUES (102)")
        await eventually(lambda: has_rows(r2, 101, 102), within=20)
        await suite.caught_up()
        r1.kill()
        failover = await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
        await r1.start()
        await newest(suite, pb.RECOVERY_KIND_REJOIN)
        await assert_applied_once(fleet, p if key_from_proto(failover.successor) == key_of(p) else r2)


async def hide_backlog(lab: Lab, primary: LabInstance, *, after: int = 0) -> list[int]:
    """Write 300 rows, replay a transaction with the GTID of the row `after` (0 = before them), and return all rows."""
    prefix, _, number = str(await primary.variable("gtid_binlog_pos")).rpartition("-")
    log = await log_of_another_server(lab, f"{prefix}-{int(number) + after}")
    await primary.execute(
        *(f"INSERT INTO app.writes (id) VALUES ({1000 * row})" for row in range(1, 301)), timeout_s=60
    )
    await replay(primary, log)
    return await rows(primary)


async def slow_down(replica: LabInstance, *, workers: int = 0) -> None:
    """Let each row take 10 ms on a replica, so that it has a backlog without waiting for a lock."""
    await replica.execute(
        "STOP SLAVE",
        f"SET GLOBAL slave_parallel_threads = {workers}, slave_run_triggers_for_rbr = YES",
        "SET sql_log_bin = 0",
        "CREATE TRIGGER app.slow BEFORE INSERT ON app.writes FOR EACH ROW SET @slept = SLEEP(0.01)",
        "START SLAVE",
    )


async def has_received_all(replica: LabInstance, primary: LabInstance) -> bool:
    (status,), (end,) = await replica.query("SHOW SLAVE STATUS"), await primary.query("SHOW MASTER STATUS")
    return bool((status["Master_Log_File"], int(status["Read_Master_Log_Pos"])) == (end["File"], int(end["Position"])))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("workers", [0, 4], ids=["one applier", "parallel"])
async def test_failover_applies_the_backlog_before_a_replay_of_the_own_log(
    lab: Lab, tmp_path: Path, workers: int
) -> None:
    p, r = fleet = await lab.deploy(
        "p -> r", flavor=Flavor.MARIADB, semi_sync=True, options=["--skip-gtid-strict-mode"]
    )
    await slow_down(r, workers=workers)
    # Not the default: it sets gtid_strict_mode, which refuses a replay.
    async with managed(fleet, tmp_path, asynchronous=True) as suite:
        await fleet.caught_up()
        with r.connect() as report:
            report.cursor().execute("LOCK TABLES app.writes READ")
            acknowledged = await hide_backlog(lab, p)
            await suite.caught_up()
            p.kill()
            failover = await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
        assert await rows(r) == acknowledged
        assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE


@pytest.mark.parametrize("workers", [0, 4], ids=["one applier", "parallel"])
async def test_switchover_promotes_no_replica_with_a_backlog_before_a_replay_of_the_own_log(
    lab: Lab, world: LabWorld, workers: int
) -> None:
    p, r1, _ = world.fleet
    await slow_down(r1, workers=workers)
    with r1.connect() as report:

        async def hide() -> None:
            report.cursor().execute("LOCK TABLES app.writes READ")
            await hide_backlog(lab, p)

        world.after[StepKind.DEMOTE] = hide
        finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    assert "has changes left to apply" in finished.error, told(finished)
    assert await is_writable(p)


async def test_switchover_waits_for_the_backlog_before_a_replay_if_the_blocked_primary_dies(
    lab: Lab, world: LabWorld
) -> None:
    p, r1, _ = world.fleet
    with r1.connect() as report:

        async def hide() -> None:
            report.cursor().execute("LOCK TABLES app.writes READ")
            await hide_backlog(lab, p)

        async def kill() -> None:
            p.kill()

        world.after[StepKind.DEMOTE], world.after[StepKind.BLOCK] = hide, kill
        finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    assert "has changes left to apply" in finished.error, told(finished)
    assert not await is_writable(r1)


async def fail_after_replay_that_a_donor_has(lab: Lab, world: LabWorld) -> list[int]:
    """Kill the primary while only r1 has a hidden backlog; return all rows."""
    p, r1, r2 = world.fleet
    await slow_down(r2)
    await r2.execute("STOP SLAVE IO_THREAD")
    acknowledged = await hide_backlog(lab, p, after=3)

    async def is_complete() -> bool:
        return await rows(r1) == acknowledged

    await eventually(is_complete, within=30)
    await world.look()
    p.kill()
    await r2.execute("START SLAVE IO_THREAD")
    await world.look()
    return acknowledged


async def test_candidate_fetches_the_whole_log_of_a_donor_that_ends_in_a_replay(lab: Lab, world: LabWorld) -> None:
    _, _, r2 = world.fleet
    acknowledged = await fail_after_replay_that_a_donor_has(lab, world)
    failover = await world.execute(replace(new_recovery(world.fail(), 7), options=RecoveryOptions(key_of(r2))))
    assert failover.successor == key_of(r2), told(failover)
    assert await rows(r2) == acknowledged


async def test_fetch_is_not_complete_while_the_end_of_the_log_of_the_donor_is_unknown(
    lab: Lab, world: LabWorld
) -> None:
    _, r1, r2 = world.fleet
    await fail_after_replay_that_a_donor_has(lab, world)
    world.before[StepKind.CATCH_UP] = lambda: r1.execute("SET sql_log_bin = 0", "ALTER USER primacy ACCOUNT LOCK")
    failover = await world.execute(replace(new_recovery(world.fail(), 7), options=RecoveryOptions(key_of(r2))))
    fetch = failover.last_step(StepKind.CATCH_UP, key_of(r2))
    assert fetch is not None, told(failover)
    assert fetch.error == f"the end of the binary log of {key_of(r1)} could not be read", told(failover)


@pytest.mark.parametrize("workers", [0, 4], ids=["one applier", "parallel"])
async def test_incomplete_transaction_does_not_hold_up_a_failover(world: LabWorld, workers: int) -> None:
    p, r1, r2 = world.fleet
    r2.kill()
    await slow_down(r1, workers=workers)
    await p.execute("SET sql_log_bin = 0", "CREATE TABLE app.large (content LONGBLOB)")
    await r1.execute("SET sql_log_bin = 0", "CREATE TABLE app.large (content LONGBLOB)")
    await eventually(lambda: has_received_all(r1, p), within=20)
    await r1.execute("SET GLOBAL read_binlog_speed_limit = 500")
    await p.execute("INSERT INTO app.large SELECT REPEAT('x', 100000) FROM app.seq_1_to_500")

    async def has_part() -> bool:
        (status,) = await r1.query("SHOW SLAVE STATUS")
        return int(status["Read_Master_Log_Pos"]) > int(status["Exec_Master_Log_Pos"]) + 200000

    await eventually(has_part, within=20)
    p.kill()
    await r1.execute("STOP SLAVE IO_THREAD")
    await world.look()
    failover = await world.recover()
    assert failover.is_done(StepKind.PROMOTE), told(failover)
    assert not await r1.query("SELECT 1 FROM app.large")


@pytest.mark.parametrize("workers", [0, 4], ids=["one applier", "parallel"])
async def test_idle_servers_switch_over_again_and_again(world: LabWorld, workers: int) -> None:
    """A new channel has applied no event, and must still reach the file position of its source."""
    p, r1, r2 = world.fleet
    for server in world.fleet:
        await server.execute("STOP SLAVE", f"SET GLOBAL slave_parallel_threads = {workers}")
    for replica in (r1, r2):
        await replica.execute("START SLAVE")
    for old, new in ((p, r1), (r1, r2), (r2, p), (p, r2)):
        if new is r2:
            await old.execute("FLUSH BINARY LOGS")
        await eventually(partial(has_received_all, new, old), within=20)
        finished = await world.switch_over(RecoveryOptions(key_of(new)), old)
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
