"""Replication that has stopped for a passing reason is started again, and no other: a real node and real servers."""

import asyncio
import signal
from functools import partial
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.outcome import ended_of_kind, is_strict_in_force, protect, writable
from lab.nodes.suite import Suite
from lab.replication import executed_gtids, fail_receiver, has_applied, is_replicating
from services.shared.registry.policy import Durability, WithoutObservers
from services.shared.runtime.config.nodes import Service
from tests.support.lab_servers import threads_of
from tests.support.recovery.lab_world import insert
from tests.support.suite.pair import pair_of

FLAVORS = [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]
_IMPATIENT = (
    "--innodb-lock-wait-timeout=1",
    "--loose-slave-transaction-retries=0",
    "--loose-replica-transaction-retries=0",
    "--loose-master-retry-count=2",
)
_SETTINGS = {"PRIMACY_DISCOVERY_POLL": "1s", "PRIMACY_DISCOVERY_DEAD_POLL_MAX": "1s"}


async def has_cause(suite: Suite, replica: LabInstance, cause: str) -> bool:
    (cluster,) = (await suite.node(1).health()).clusters
    return any((member.endpoint, member.stop_cause) == (replica.endpoint, cause) for member in cluster.members)


async def restart_without_replication(replica: LabInstance) -> None:
    replica.kill()
    await replica.shutdown()
    await replica.start("--read-only", "--skip-slave-start")


async def lengthen_pause(replica: LabInstance, flavor: Flavor) -> None:
    change = "REPLICATION SOURCE TO SOURCE" if flavor is Flavor.MYSQL else "MASTER TO MASTER"
    await replica.execute("STOP REPLICA", f"CHANGE {change}_CONNECT_RETRY = 600", "START REPLICA")


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_only_a_passing_stop_ends_by_itself(flavor: Flavor, tmp_path: Path) -> None:
    async with Lab() as lab:
        p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=flavor, options=_IMPATIENT)
        await insert(p, 1)
        await fleet.caught_up()
        if flavor is Flavor.MYSQL:
            await r1.execute("STOP REPLICA", "CHANGE REPLICATION SOURCE TO SOURCE_RETRY_COUNT = 2", "START REPLICA")
        # Not the default: it would raise the number of retries, after which the replica stops.
        async with Suite(fleet, tmp_path, nodes=1, settings=_SETTINGS, asynchronous=True) as suite:
            await suite.settled(fleet)
            operator, soon = Operator(suite, fleet), partial(eventually, within=30, message=suite.logs)

            await r2.execute("STOP REPLICA")
            await soon(partial(has_cause, suite, r2, "operator"))
            await asyncio.gather(*map(restart_without_replication, (r1, r2)))
            await soon(partial(is_replicating, r1))

            # The pause prevents a failover, and the start.
            await operator.run("pause {p} --reason test")
            p.kill()
            await soon(partial(has_cause, suite, r1, "passing_error"))
            await p.shutdown()
            await p.start()
            await operator.run("resume {p}")
            await soon(partial(is_replicating, r1))
            assert not await is_replicating(r2)

            await r2.execute("START REPLICA")
            await soon(partial(has_cause, suite, r2, ""))
            with r2.connect() as reader, reader.cursor() as cursor:
                cursor.execute("BEGIN")
                cursor.execute("SELECT * FROM app.writes LOCK IN SHARE MODE")
                await p.execute("DELETE FROM app.writes")
                await soon(partial(has_cause, suite, r2, "passing_error"))
            await fleet.caught_up(within=30)

            recoveries = await suite.node(1).recoveries()
            starts = [recovery for recovery in recoveries if recovery.kind == pb.RECOVERY_KIND_STOPPED_REPLICA]
            assert {start.description for start in starts} == {
                "it has restarted without its replication",
                "its replication has stopped with error 2003",
                "its replication has stopped with error 1205",
            }


@pytest.mark.mariadb
async def test_replica_reconnects_when_its_source_returns_during_a_long_pause(tmp_path: Path) -> None:
    async with Lab() as lab:
        p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
        await lengthen_pause(r1, Flavor.MARIADB)
        # Not the default: it would replace the timers of the channel.
        async with Suite(fleet, tmp_path, nodes=1, settings=_SETTINGS, asynchronous=True) as suite:
            await suite.settled(fleet)
            operator = Operator(suite, fleet)
            await operator.run("pause {p} --reason test")
            p.kill()
            await p.shutdown()
            await p.start()
            assert not await is_replicating(r1)

            await operator.run("resume {p}")
            await eventually(partial(is_replicating, r1), within=30, message=suite.logs)


@pytest.mark.core
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_reopening_reconnects_the_replica_that_acknowledges(flavor: Flavor, tmp_path: Path) -> None:
    async with Lab() as lab:
        p, r1 = fleet = await lab.deploy("p -> r1", flavor=flavor, semi_sync=True)
        await lengthen_pause(r1, flavor)
        # Not the default: it would replace the timers of the channel.
        async with Suite(fleet, tmp_path, nodes=1, settings=_SETTINGS, asynchronous=True) as suite:
            await suite.settled(fleet)
            await suite.set_policy(min_observers=2, without_observers=WithoutObservers.WAIT)  # No failover starts.
            await suite.caught_up()
            p.kill()
            await p.shutdown()
            await p.start("--read-only")

            reopening = await ended_of_kind(suite, pb.RECOVERY_KIND_RESTARTED_PRIMARY, p)

            assert reopening.state == pb.Recovery.STATE_SUCCEEDED, reopening
            assert await is_replicating(r1)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_stops_of_an_operator_outlast_every_change_of_source(lab: Lab, flavor: Flavor, tmp_path: Path) -> None:
    p, a, b, by_command, by_sql, until, io_only = fleet = await lab.deploy("p -> a b c s u i", flavor=flavor)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        change = "REPLICATION SOURCE TO SOURCE" if flavor is Flavor.MYSQL else "MASTER TO MASTER"
        for delayed in (by_command, until):
            await delayed.execute("STOP REPLICA", f"CHANGE {change}_DELAY = 600", "START REPLICA")
        await by_sql.execute("STOP REPLICA SQL_THREAD")
        await io_only.execute("STOP REPLICA IO_THREAD")
        await insert(p, 1)
        last_good = await executed_gtids(p)
        await p.execute("DROP DATABASE shop")
        condition = "SQL_AFTER_GTIDS" if flavor is Flavor.MYSQL else "master_gtid_pos"
        await until.execute("STOP REPLICA", f"START REPLICA UNTIL {condition} = '{last_good}'")
        await operator.run("server replication stop {c}")
        assert await has_applied(a, await executed_gtids(p), within=30)

        async def assert_stopped_below(source: LabInstance) -> None:
            assert await threads_of(by_command) == (source.endpoint, "No", "No")
            assert await threads_of(by_sql) == (source.endpoint, "Yes", "No")
            assert (await threads_of(until))[::2] == (source.endpoint, "No")
            assert await threads_of(io_only) == (source.endpoint, "No", "Yes")
            for replica in (by_command, by_sql, until, io_only):
                assert await replica.query("SHOW DATABASES LIKE 'shop'")

        p.kill()
        failover = await ended_of_kind(suite, pb.RECOVERY_KIND_DEAD_PRIMARY, p)
        assert failover.state == pb.Recovery.STATE_SUCCEEDED, failover
        first, second = (a, b) if failover.successor == a.endpoint else (b, a)
        await assert_stopped_below(first)

        await suite.caught_up()
        await operator.run(f"switchover shop --to {second.endpoint}")
        await assert_stopped_below(second)

        await suite.caught_up()
        await operator.run(f"server relocate {{c}} --below {first.endpoint}")
        assert await threads_of(by_command) == (first.endpoint, "No", "No")

        await operator.run("server replication start {s}")
        assert await has_applied(by_sql, await executed_gtids(second), within=30)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_stopped_replica_with_the_last_write_is_promoted_only_by_name(
    lab: Lab, flavor: Flavor, tmp_path: Path
) -> None:
    p, a, stopped = fleet = await lab.deploy("p -> a s", flavor=flavor, semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("server replication stop {s}")
        await stopped.execute("START REPLICA IO_THREAD")  # The order for its SQL thread stands.
        await fail_receiver(a, p)
        await insert(p, 1)
        await suite.caught_up()
        p.kill()

        async def is_advised() -> bool:
            return f"--to {stopped.endpoint}" in await operator.run("status shop --full", code=None)

        await eventually(is_advised, within=40, message=suite.logs)
        assert not await writable((a, stopped))
        assert not await stopped.query("SELECT id FROM app.writes")

        await operator.run("failover shop --to {s}")
        assert await stopped.query("SELECT id FROM app.writes")


@pytest.mark.mariadb
async def test_late_stop_of_a_move_is_undone_unless_it_was_ordered(tmp_path: Path) -> None:
    async with Lab() as lab:
        p, moved, held, _ = fleet = await lab.deploy("p -> moved held target", flavor=Flavor.MARIADB)
        async with Suite(fleet, tmp_path, nodes=1, settings=_SETTINGS) as suite:
            await protect(suite, fleet)
            operator, soon = Operator(suite, fleet), partial(eventually, within=30, message=suite.logs)

            with moved.connect() as backup, held.connect() as other_backup:
                backup.query("LOCK TABLES app.writes READ")
                other_backup.query("LOCK TABLES app.writes READ")
                await insert(p, 1)
                report = await operator.run("server relocate {moved} --below {target}", code=1)
                assert "nothing was changed" not in report
                assert "completes the stop" in " ".join(report.split())
                await operator.run("server relocate {held} --below {target}", code=1)
                await soon(partial(has_cause, suite, held, "stopping"))
                await operator.run("server replication stop --drain {held}", code=1)

            start = await ended_of_kind(suite, pb.RECOVERY_KIND_STOPPED_REPLICA, moved)
            assert start.description == "a failed or cancelled step has stopped its replication"
            await soon(partial(is_replicating, moved))
            await soon(partial(has_cause, suite, moved, ""))
            await soon(partial(has_cause, suite, held, "operator"))
            assert not await is_replicating(held)

            await moved.execute("STOP REPLICA")
            await soon(partial(has_cause, suite, moved, "operator"))


@pytest.mark.mysql
async def test_commits_resume_after_a_late_stop_of_the_only_semi_sync_replica(tmp_path: Path) -> None:
    async with Lab() as lab:
        p, r1 = fleet = await lab.deploy("p -> r1", flavor=Flavor.MYSQL, semi_sync=True)
        async with suite_of(fleet, tmp_path) as suite:
            operator = await named_shop(suite, fleet)
            await suite.set_policy(durability=Durability.STRICT)
            await eventually(partial(is_strict_in_force, suite.node(1)), within=60)

            with r1.connect() as backup:
                backup.query("LOCK TABLES app.writes READ")
                await insert(p, 1)
                await operator.run("server replication repoint {r1}", code=1)

            await ended_of_kind(suite, pb.RECOVERY_KIND_STOPPED_REPLICA, r1)
            await asyncio.wait_for(insert(p, 2), 30)


@pytest.mark.mysql
async def test_io_thread_without_semi_sync_is_restarted_beside_a_stopped_applier(lab: Lab, tmp_path: Path) -> None:
    """On MariaDB, that restart would delete the relay log."""
    receives = "SELECT 1 FROM performance_schema.processlist WHERE state = 'Waiting for source to send event'"
    async with pair_of(lab, tmp_path, Flavor.MYSQL) as pair:
        _, replica = pair.fleet
        switch, restart = "SET GLOBAL rpl_semi_sync_replica_enabled =", ("STOP REPLICA", "START REPLICA IO_THREAD")

        async def has_status(value: str) -> bool:
            (row,) = await replica.query("SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_replica_status'")
            return bool(row["Value"] == value)

        process = pair.suite.node(1).processes[Service.RECOVERY]
        process.signal(signal.SIGSTOP)  # It would switch the variable on before the IO thread has read it.
        try:
            await replica.execute(f"{switch} OFF", *restart)
            await pair.until(lambda: replica.query(receives))
            await replica.execute(f"{switch} ON")
            assert await has_status("OFF")
        finally:
            process.signal(signal.SIGCONT)

        await pair.until(lambda: has_status("ON"))


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_crash_of_the_primary_during_a_pending_stop_loses_nothing(
    lab: Lab, flavor: Flavor, tmp_path: Path
) -> None:
    async with pair_of(lab, tmp_path, flavor) as pair:
        p, replica = pair.fleet
        with replica.connect() as backup:
            backup.query("LOCK TABLES app.writes READ")
            for number in (1, 2):
                await insert(p, number)
            await pair.operator.run("server replication repoint {r}", code=1)
            p.kill()

        async def is_refused() -> bool:
            blocked = await pair.operator.reported("blocked")
            assert "forbids a possible data loss" in blocked, blocked
            return True

        if flavor is Flavor.MARIADB:  # Its crash looks like a shutdown while no replica was receiving.
            await pair.until(is_refused)
            await p.start()
            await pair.until(pair.is_in_sync)
            await pair.fleet.caught_up(within=30)
        else:
            await pair.operator.await_roles("shop", {"p": "deposed", "r": "primary"})
        assert len(await replica.query("SELECT id FROM app.writes")) == 2
