"""`primacy add` and rebuilds of MariaDB without a hook: a real node, agents and `mariadb-backup`."""

import contextlib
from collections.abc import AsyncIterator, Mapping
from datetime import timedelta
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.recovery.v1.health_pb2 import ReplicaVerdict

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import Agent, copying_agent
from lab.nodes.outcome import is_strict_in_force
from lab.nodes.suite import Suite
from lab.writer import Writer
from services.agent.data_directory import DataDirectory
from services.shared.registry.policy import Durability
from tests.support.lab_servers import has_rows
from tests.support.recovery.lab_world import insert
from tests.support.suite.managed import crash_with_waiting_commit, is_healthy, newest, run, start

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(400)]


@contextlib.asynccontextmanager
async def managed(
    fleet: Fleet, directory: Path, *others: LabInstance
) -> AsyncIterator[tuple[Suite, Mapping[LabInstance, Agent]]]:
    account = fleet.credentials.replication
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }
    async with (
        Suite(fleet, directory / "suite", nodes=1, settings=settings, asynchronous=True) as suite,
        contextlib.AsyncExitStack() as stack,
    ):
        await suite.settled(fleet)
        agents = {
            server: await stack.enter_async_context(copying_agent(suite, directory / server.name, server))
            for server in (*others, *fleet)
        }
        yield suite, agents


@contextlib.asynccontextmanager
async def held_copy(suite: Suite, server: LabInstance, donor: LabInstance) -> AsyncIterator[None]:
    """Begin a rebuild, whose stream waits for another backup of its donor until the block ends."""

    async def shows_progress() -> bool:
        recoveries = await suite.node(1).recoveries()
        return any(step.outcome.startswith("copied") for recovery in recoveries for step in recovery.steps)

    with donor.connect() as backup:
        backup.query("BACKUP STAGE START")
        await start(suite, f"server rebuild {server.endpoint}")
        await eventually(shows_progress, within=90, message=suite.logs)
        yield


async def is_cleaned_up(server: LabInstance) -> bool:
    return not DataDirectory(server.data).workspace.exists()


async def are_replicas_ready(suite: Suite, primary: LabInstance) -> bool:
    (cluster,) = (await suite.node(1).health(primary.endpoint)).clusters
    assert {replica.grade for replica in cluster.replicas} == {ReplicaVerdict.GRADE_READY}, cluster.replicas
    return True


async def test_replica_is_rebuilt_under_writes_and_is_then_the_donor_of_a_blank_server(
    lab: Lab, tmp_path: Path
) -> None:
    options = ["--gtid-strict-mode", "--event-scheduler=ON", "--read-only"]
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options=options)
    (blank,) = await lab.deploy("blank", flavor=Flavor.MARIADB, options=options)
    await blank.execute("DROP DATABASE app", "DROP DATABASE lab", "CREATE USER local")
    await p.execute("SET GLOBAL read_only = OFF")
    root = fleet.credentials.root
    login = f"--admin-user {root.user} --admin-password-file {root.password_file(tmp_path)}"
    async with managed(fleet, tmp_path, blank) as (suite, _):
        await blank.execute(
            f"SET GLOBAL server_id = {p.server_id}, GLOBAL binlog_format = MIXED, GLOBAL sync_binlog = 0"
        )
        refusal = await run(suite, f"add {blank.endpoint} --cluster {p.endpoint} {login}")
        lines = refusal.err.partition("[mysqld]\n")[2].splitlines()
        assert lines == [
            "binlog_format = ROW",
            "gtid_strict_mode = ON",
            "innodb_flush_log_at_trx_commit = 1",
            "log_slave_updates = ON",
            "read_only = ON",
            f"server_id = {blank.server_id}",
            "sync_binlog = 1",
        ], refusal.err
        await blank.execute(*(f"SET GLOBAL {line}" for line in lines if not line.startswith("log_slave_updates")))
        await p.execute(
            *("SET server_id = 7", "DROP DATABASE lab", "SET gtid_domain_id = 3"),
            "CREATE EVENT app.nightly ON SCHEDULE EVERY 1 DAY DO DO 1",
        )
        with Writer([p], pause_s=0.02):
            for line in (
                f"server rebuild {r.endpoint}",
                f"add {blank.endpoint} --cluster {p.endpoint} {login}",
            ):
                assert (result := await run(suite, line)).code == 0, result.out + result.err
                await suite.caught_up()
                await eventually(lambda: are_replicas_ready(suite, p), within=90)
        (copy,) = (
            step for step in (await newest(suite, pb.RECOVERY_KIND_REBUILD)).steps if step.kind == pb.STEP_KIND_COPY
        )
        assert copy.source == r.endpoint
        assert (result := await run(suite, f"verify {p.endpoint}")).code == 0, result.out + result.err
        for server in (r, blank):
            await eventually(lambda: is_cleaned_up(server), within=30)  # noqa: B023
            assert await server.query("SELECT status FROM mysql.event") == [{"status": "SLAVESIDE_DISABLED"}]
            assert not await server.query("SELECT 1 FROM mysql.user WHERE User = 'local'")
            states = [set((await member.variable("gtid_binlog_state")).split(",")) for member in (p, server)]
            assert states[0] == states[1]


async def test_server_keeps_its_data_and_rejoins_after_a_killed_agent_and_a_failover(lab: Lab, tmp_path: Path) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    await insert(p, 1)
    async with managed(fleet, tmp_path) as (suite, agents):
        async with held_copy(suite, r2, r1):
            agents[r2].kill()
            await eventually(lambda: is_cleaned_up(r2), within=30)
            agents[r2].start()
            failed = await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_FAILED)
        assert "its data is unchanged" in failed.error
        await insert(p, 2)
        await eventually(lambda: has_rows(r2, 1, 2), within=90, message=suite.logs)

        async with held_copy(suite, r2, r1):
            p.kill()
            await newest(suite, pb.RECOVERY_KIND_REBUILD, state=pb.Recovery.STATE_CANCELLED)
        await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
        await insert(r1, 3)
        await eventually(lambda: has_rows(r2, 1, 2, 3), within=90, message=suite.logs)
        assert await is_cleaned_up(r2)


async def test_new_leader_repeats_a_copy_and_waits_for_its_slow_login(lab: Lab, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    slow_login = f"DO SLEEP(IF(USER() LIKE ''{fleet.credentials.replication.user}@%'', 4, 0))"
    await p.execute(f"SET GLOBAL init_connect = '{slow_login}'")
    async with managed(fleet, tmp_path) as (suite, _):
        async with held_copy(suite, r, p):
            suite.node(1).kill()
        suite.node(1).start()
        await suite.leader()
        await newest(suite, pb.RECOVERY_KIND_REBUILD)
        await insert(p, 1)
        await eventually(lambda: has_rows(r, 1), within=30)


async def test_crashed_primary_with_an_unacknowledged_commit_is_copied_automatically(lab: Lab, tmp_path: Path) -> None:
    p, *_ = fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB, semi_sync=True, options=["--read-only"])
    await p.execute("SET GLOBAL read_only = OFF")
    await insert(p, 1)
    async with managed(fleet, tmp_path) as (suite, agents):
        await suite.set_policy(durability=Durability.STRICT, block_period=timedelta(seconds=1))
        await eventually(lambda: is_strict_in_force(suite.node(1)), within=60)
        await eventually(lambda: is_healthy(suite), within=60)
        agents[p].kill()
        await crash_with_waiting_commit(suite, fleet)
        await newest(suite, pb.RECOVERY_KIND_DEAD_PRIMARY)
        await p.start()
        agents[p].start()
        await newest(suite, pb.RECOVERY_KIND_REBUILD)
        assert await has_rows(p, 1)
        await eventually(lambda: is_healthy(suite), within=60)
