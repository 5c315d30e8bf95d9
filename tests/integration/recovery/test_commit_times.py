"""The backward reading of commit times, and the doubts that only real servers show."""

import asyncio
from copy import replace
from functools import partial

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.replication import fail_receiver, switch_gtid_off
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.recovery.execute.mysql.commit_times import commits_backwards
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.server import ServerSettings
from tests.support.recovery.fakes import FakeConsensus
from tests.support.recovery.lab_world import LabWorld, insert, key_of, new_recovery, rows, told

pytestmark = [
    pytest.mark.mysql,
    pytest.mark.timeout(200),
]


async def test_each_transaction_is_read_once_across_segments_rotations_and_a_crash(lab: Lab) -> None:
    (p,) = await lab.deploy("p", options=["--sync-binlog=0", "--innodb-flush-log-at-trx-commit=2"])
    await insert(p, 0)  # The server refuses to send it once GTIDs are off.
    await switch_gtid_off(p)
    loop = "DECLARE n INT DEFAULT 1; WHILE n < 9000 DO INSERT INTO app.writes (id) VALUES (n); SET n = n + 1; END WHILE"
    await p.execute(f"CREATE PROCEDURE app.fill() BEGIN {loop}; END", "CALL app.fill()", timeout_s=120)
    p.kill()
    await p.start("--gtid-mode=OFF")
    await p.execute("SET binlog_transaction_compression = ON", "DELETE FROM app.writes", "FLUSH LOCAL BINARY LOGS")

    starts = []
    for file in await p.query("SHOW BINARY LOGS"):
        events = await p.query(f"SHOW BINLOG EVENTS IN '{file['Log_name']}'", timeout_s=60)
        starts += [(event["Log_name"], event["Pos"]) for event in events if event["Event_type"] == "Anonymous_Gtid"]
    (end,), account = await p.query("SHOW BINARY LOG STATUS"), p.credentials.management
    log = commits_backwards(key_of(p), ConnectionSettings(account.user, account.password), lambda: None)
    commits = (await asyncio.to_thread(list, log))[::-1]
    assert [(commit.end.file, commit.end.position) for commit in commits] == [
        *starts[1:],
        (end["File"], end["Position"]),
    ]
    assert sorted(commits) == commits


async def test_rejoin_is_refused_if_the_binary_log_may_not_end_where_the_tables_do(lab: Lab) -> None:
    p, r = fleet = await lab.deploy("p -> r")
    await switch_gtid_off(p, r)
    await insert(p, 1)
    await eventually(partial(_has, r, 1), within=20)
    world = await _world_of(fleet)

    async def rejoin_after_restart(*options: str) -> str:
        await r.shutdown()
        await r.start("--gtid-mode=OFF", "--skip-slave-start", *options)
        await world.look()
        recovery = replace(new_recovery(key_of(r), 7, RecoveryKind.REJOIN), successor=key_of(p), started_by="ada")
        world.consensus = FakeConsensus()
        ended = await world.execute(recovery)
        assert (ended.state is RecoveryState.SUCCEEDED) == (not ended.error)
        return ended.error

    try:
        await r.execute("STOP REPLICA")
        await insert(p, 2)
        assert "does not flush each commit" in await rejoin_after_restart("--sync-binlog=0")
        assert "does not log replicated changes" in await rejoin_after_restart("--log-replica-updates=OFF")
        assert await rows(r) == [1]
        assert await rejoin_after_restart() == ""
        await eventually(partial(_has, r, 1, 2), within=20)
    finally:
        world.executor.stop()


async def test_next_leader_completes_the_failover_of_a_replica_with_an_unapplied_relay_log(lab: Lab) -> None:
    p, new, delayed = fleet = await lab.deploy("p -> new delayed")
    await switch_gtid_off(*fleet)
    await insert(p, 1)
    await eventually(partial(_has, delayed, 1), within=20)
    await delayed.execute(
        "STOP REPLICA SQL_THREAD", "CHANGE REPLICATION SOURCE TO SOURCE_DELAY = 3600", "START REPLICA"
    )
    await insert(p, 2)
    await fail_receiver(delayed, p)
    await insert(p, 3)
    await eventually(partial(_has, new, 1, 2, 3), within=20)
    world = await _world_of(fleet)
    try:
        p.kill()
        failover = await world.execute_by_two(new_recovery(world.fail(), 7), StepKind.REPOINT, after=True)
        assert (failover.state, failover.successor) == (RecoveryState.SUCCEEDED, key_of(new)), told(failover)
    finally:
        world.executor.stop()
    await insert(new, 4)
    assert await rows(delayed) == [1]
    await delayed.execute("STOP REPLICA SQL_THREAD", "CHANGE REPLICATION SOURCE TO SOURCE_DELAY = 0", "START REPLICA")
    await eventually(partial(_has, delayed, 1, 2, 3, 4), within=20)


async def _world_of(fleet: Fleet) -> LabWorld:
    world = await LabWorld.of(fleet)
    for server in fleet:
        world.know(server, settings=ServerSettings(preserve_commit_order=True))
    return world


async def _has(server: LabInstance, *numbers: int) -> bool:
    return await rows(server) == list(numbers)
