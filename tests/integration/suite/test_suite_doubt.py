"""Changes of roles that end in doubt, or half-way: real servers, a suite of one node."""

from datetime import timedelta
from functools import partial
from pathlib import Path

import pymysql
import pytest
from primacy.recovery.v1 import health_pb2, recovery_pb2

from lab import Lab
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, named_shop, promote_by_hand, suite_of
from lab.nodes.outcome import ended_of_kind, writable
from lab.replication import is_replicating, switch_gtid_off
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.waits import remedy

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]


@pytest.mark.mariadb
async def test_primary_is_reopened_after_a_switchover_that_could_not_roll_back(lab: Lab, tmp_path: Path) -> None:
    p, a, _ = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator, account = await named_shop(suite, fleet), fleet.credentials.app
        await suite.set_policy(client_drain_timeout=timedelta(seconds=5), failure_timeout=timedelta(seconds=60))
        with p.connect(account=account) as idle, p.connect(account=account) as busy:
            # The drain waits for this transaction. With `--force`, `b` stays below `p`, and so gets it.
            busy.begin()
            busy.cursor().execute("INSERT INTO app.writes (id) VALUES (1)")
            cursor = idle.cursor()
            cursor.execute("SELECT CONNECTION_ID() AS Id")
            (session,) = cursor.fetchall()

            async def is_draining() -> bool:
                return session["Id"] not in [process["Id"] for process in await p.query("SHOW PROCESSLIST")]

            await operator.run("switchover shop --to {a} --force --no-wait")
            await eventually(is_draining, within=20, retry_on=pymysql.MySQLError, message=suite.logs)
            a.stop()
            busy.commit()
        await eventually(partial(is_read_only, p), within=20, retry_on=pymysql.MySQLError, message=suite.logs)
        p.stop()

        switchover = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_SWITCHOVER, p)
        assert f"{p.endpoint} could not be rolled back" in switchover.error
        assert "lacks" not in switchover.error
        p.resume()
        a.resume()

        reopening = await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_READ_ONLY_PRIMARY, p)
        assert reopening.state == recovery_pb2.Recovery.STATE_SUCCEEDED, reopening
        await p.execute("INSERT INTO app.writes (id) VALUES (2)", account=account)
        await fleet.caught_up()
        assert [await rows(server) for server in fleet] == [[1, 2]] * 3
        assert (await writable(tuple(fleet)), await p.query("SHOW SLAVE STATUS")) == ([p], [])


async def test_switchover_by_sql_without_gtids_needs_consent(lab: Lab, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a")
    # Not the default: it protects no cluster without GTIDs.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await switch_gtid_off(p, a)
        await suite.caught_up()
        await a.execute("STOP REPLICA")
        for number in range(20):
            await insert(p, number)
        await p.execute("SET GLOBAL super_read_only = ON")
        await promote_by_hand(a)
        (log,), account = (await a.query("SHOW BINARY LOGS"))[-1:], fleet.credentials.replication
        await p.execute(
            f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{a.host}', SOURCE_PORT = {a.port},"
            f" SOURCE_USER = '{account.user}', SOURCE_PASSWORD = '{account.password}', GET_SOURCE_PUBLIC_KEY = 1,"
            f" SOURCE_LOG_FILE = '{log['Log_name']}', SOURCE_LOG_POS = {log['File_size']}",
            "START REPLICA",
        )
        await eventually(partial(is_replicating, p), within=20)

        async def is_critical() -> bool:
            return (await node.health()).clusters[0].verdict == health_pb2.VERDICT_CRITICAL

        assert "an unknown number of transactions" in await remedy(suite, f"primacy adopt {a.endpoint} --accept-loss")
        await eventually(is_critical, within=30, message=suite.logs)
        assert f"could not be compared with {p.endpoint}" in " ".join((await operator.run("adopt {a}", code=1)).split())
        assert list(await node.primaries()) == [p.endpoint]

        await operator.run("adopt {a} --accept-loss")
        (adopted,) = (recovery for recovery in await node.recoveries() if recovery.epoch == 2)
        assert (adopted.successor, adopted.loss.state) == (a.endpoint, recovery_pb2.Loss.STATE_UNKNOWN)


async def test_adoption_of_the_primary_stops_its_rival_even_during_a_pause(lab: Lab, tmp_path: Path) -> None:
    _, a, _ = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("pause shop --reason test")
        await promote_by_hand(a)
        await insert(a, 1)
        await operator.await_roles("shop", {"p": "primary", "a": "rival", "b": "replica"})
        assert "nothing was changed" in " ".join((await operator.run("adopt {p}", code=1)).split())

        await operator.run("adopt {p} --accept-loss")
        assert await is_read_only(a)
        await operator.run("resume shop")
        await operator.await_roles("shop", {"p": "primary", "a": "diverged", "b": "replica"})
