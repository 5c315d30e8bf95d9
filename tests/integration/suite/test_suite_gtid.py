"""`primacy cluster enable-gtid` on real servers under load, and the failover that it makes possible."""

from functools import partial
from pathlib import Path

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.replication import executed_gtids, fail_receiver, has_applied, is_replicating, switch_gtid_off
from lab.writer import Writer
from services.shared.topology.server import Flavor

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

_COUNT_ERRORS = "--loose-performance-schema-error-size=6000"
_RESET_COUNTS = "TRUNCATE performance_schema.events_errors_summary_global_by_error"


async def _without_gtids(fleet: Fleet) -> None:
    await switch_gtid_off(*fleet)
    for server in fleet if fleet["p"].flavor is Flavor.MYSQL else ():
        await server.execute("SET GLOBAL enforce_gtid_consistency = OFF")


async def _checksum(server: LabInstance) -> object:
    return (await server.query("CHECKSUM TABLE app.writes"))[0]["Checksum"]


async def _has_rows_of(replica: LabInstance, primary: LabInstance) -> bool:
    return await _checksum(replica) == await _checksum(primary)


async def _refuses_an_unsafe_workload(operator: Operator, primary: LabInstance) -> None:
    await primary.execute("CREATE TABLE app.plain (id INT) ENGINE = MyISAM")
    assert "keep counting" in await operator.run("cluster enable-gtid shop --check-only --observe 100ms")
    await primary.execute(
        "BEGIN", "INSERT INTO app.writes (id) VALUES (0)", "INSERT INTO app.plain VALUES (1)", "COMMIT"
    )
    refusal = " ".join((await operator.run("cluster enable-gtid shop", code=1)).split())
    assert "non-transactional table" in refusal
    assert _RESET_COUNTS in refusal
    assert (await primary.variable("enforce_gtid_consistency"), await primary.variable("gtid_mode")) == ("WARN", "OFF")
    await primary.execute(_RESET_COUNTS)


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_gtids_are_enabled_without_an_application_error_and_a_failover_keeps_every_replica(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    is_mysql = flavor is Flavor.MYSQL
    fleet = await lab.deploy("p -> a b", flavor=flavor, options=[_COUNT_ERRORS] if is_mysql else [])
    p, a, b = fleet
    is_5_7 = p.version.startswith("5.7")  # It neither counts unsafe statements nor persists settings.
    # Not the default: it protects no cluster without GTIDs.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        await _without_gtids(fleet)

        async def names_the_command() -> bool:
            return "primacy cluster enable-gtid shop" in " ".join(
                (await operator.run("status --all", code=None)).split()
            )

        await eventually(names_the_command, within=20)
        with Writer([p], pause_s=0.01, answer_timeout_s=30) as writer:
            assert "planned" in await operator.run("cluster enable-gtid shop --plan")
            if is_5_7:
                unknown = await operator.run("cluster enable-gtid shop --observe 100ms", code=1)
                assert "--observe 0s" in " ".join(unknown.split())
            elif is_mysql:
                assert await p.variable("enforce_gtid_consistency") == "OFF"
                await _refuses_an_unsafe_workload(operator, p)

            # A replica that cannot catch up interrupts the change, and the same command completes it.
            with b.connect(account=b.credentials.management) as holder, holder.cursor() as cursor:
                cursor.execute("FLUSH TABLES WITH READ LOCK")
                period = "0s" if is_5_7 else "500ms"
                stopped = await operator.run(f"cluster enable-gtid shop --observe {period} --step-timeout 3s", code=1)
                assert "not within 3 s" in " ".join(stopped.split())
                assert not is_mysql or await p.variable("gtid_mode") == "ON_PERMISSIVE"
            assert "All members of shop now use GTIDs." in await operator.run("cluster enable-gtid shop")
            count = writer.count
            await eventually(lambda: writer.count > count + 10, within=20)
        assert writer.count == writer.offered
        assert not is_mysql or [await replica.variable("super_read_only") for replica in (a, b)] == ["ON", "ON"]
        assert "already uses GTIDs" in await operator.run("cluster enable-gtid shop")

        # Without GTIDs, a failover loses a replica that is behind the others.
        for replica in (a, b):
            assert await has_applied(replica, await executed_gtids(p), within=20)
        await fail_receiver(b, p)
        await p.execute("INSERT INTO app.writes (id) VALUES (-1)")
        await eventually(partial(_has_rows_of, a, p), within=20)
        await operator.run("server rule set {b} must-not")
        p.kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "primary", "b": "replica"})
        persists = is_mysql and not is_5_7
        await p.start(*(["--gtid-mode=OFF", "--enforce-gtid-consistency=OFF"] if persists else []), persisted=persists)
        await operator.await_roles("shop", {"p": "replica", "a": "primary", "b": "replica"})
        await a.execute("INSERT INTO app.writes (id) VALUES (-2)")
        for replica in (p, b):
            await eventually(partial(_has_rows_of, replica, a), within=20)
            assert await is_replicating(replica)
        assert not await writer.lost_ids(a)


async def test_interrupted_change_is_reported_survives_a_failover_and_is_completed(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b")
    p, a, b = fleet
    # Not the default: it protects no cluster without GTIDs.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)

        async def prints(command: str, text: str) -> bool:
            return text in " ".join((await operator.run(command, code=None)).split())

        await operator.run("server rule set {b} must-not")
        await switch_gtid_off(*fleet)
        await p.execute("CREATE TABLE shop.orders (id INT)")  # Without a key, a repeated row causes no error.
        for number, mode in enumerate(("OFF_PERMISSIVE", "ON_PERMISSIVE")):
            for server in fleet:
                await server.execute(f"SET GLOBAL gtid_mode = {mode}")
            await p.execute(f"INSERT INTO shop.orders VALUES ({number})")
        await eventually(partial(prints, "status", "primacy cluster enable-gtid shop"), within=40)

        p.kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "primary", "b": "replica"})
        await eventually(partial(prints, "status", "the last writes may be lost"), within=20)
        await p.start("--gtid-mode=ON_PERMISSIVE")
        await operator.await_roles("shop", {"p": "diverged", "a": "primary", "b": "replica"})
        await eventually(partial(prints, "status --full", f"primacy server forget {p.endpoint}"), within=20)
        p.kill()
        await eventually(partial(prints, "status --full", "server-down"), within=20)
        await operator.run("server forget {p}")

        # After a failed attempt to connect, the IO thread sleeps although its source is available again.
        account = f"'{fleet.credentials.replication.user}'"
        await a.execute("SET sql_log_bin = 0", f"ALTER USER {account} ACCOUNT LOCK", "SET sql_log_bin = 1")
        await b.execute("STOP REPLICA", "CHANGE REPLICATION SOURCE TO SOURCE_CONNECT_RETRY = 600", "START REPLICA")

        async def has_failed_to_connect() -> bool:
            return bool((await b.query("SHOW REPLICA STATUS"))[0]["Last_IO_Errno"])

        await eventually(has_failed_to_connect, within=20)
        await a.execute(f"ALTER USER {account} ACCOUNT UNLOCK", "INSERT INTO shop.orders VALUES (2)")
        await operator.run("server replication start {b}")

        await operator.run("cluster enable-gtid shop")
        assert [row["id"] for row in await b.query("SELECT id FROM shop.orders ORDER BY id")] == [0, 1, 2]

        async def shows_gtids() -> bool:
            return not await prints("topology shop", "no GTIDs") and not await prints(
                "status --full", "gtid-incomplete"
            )

        await eventually(shows_gtids, within=10)
