"""`primacy verify` on real servers, while an application writes."""

import asyncio
import json
import os
import re
import shlex
import signal
from functools import partial
from pathlib import Path

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1.cluster_pb2 import Verification
from primacy.recovery.v1.planned_work_pb2 import VerifyRequest
from primacy.recovery.v1.planned_work_pb2_grpc import PlannedWorkServiceStub

from lab import Lab, LabInstance, Writer
from lab.dump import client_program, option_file, reload_from_dump, run_program, toolkit_program
from lab.eventually import eventually
from lab.nodes.backup import NodeBackup
from lab.nodes.operator import named_shop, suite_of
from lab.nodes.outcome import await_protection
from lab.nodes.suite import SuiteNode
from lab.replication import change_unlogged, executed_gtids
from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import rows

pytestmark = pytest.mark.timeout(400)
FLAVORS = [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)]
ORDERS = (
    "CREATE TABLE shop.orders (id INT PRIMARY KEY, card TEXT)",
    "INSERT INTO shop.orders VALUES (1, 'secret'), (2, 'secret')",
)


async def with_drift(node: SuiteNode) -> list[str]:
    return [member.endpoint for member in (await node.health("shop")).clusters[0].members if member.drift]


async def skip_by_sql(primary: LabInstance, replica: LabInstance, first_id: int = 1) -> None:
    """Let a replica fail at a transaction of two rows, and skip it at once. It then lacks the second row."""

    async def has_failed() -> bool:
        return bool((await replica.query("SHOW REPLICA STATUS"))[0]["Last_SQL_Errno"])

    await change_unlogged(replica, f"INSERT INTO app.writes (id) VALUES ({first_id})")
    await primary.execute(f"INSERT INTO app.writes (id) VALUES ({first_id}), ({first_id + 1})")
    await eventually(has_failed, within=30)
    skip = ["SET GLOBAL sql_slave_skip_counter = 1", "START ALL SLAVES"]
    if replica.flavor is Flavor.MYSQL:
        number = re.split("[-:]", await primary.variable("gtid_executed"))[-1]
        gtid = f"{await primary.variable('server_uuid')}:{number}"
        skip = [f"SET gtid_next = '{gtid}'", "BEGIN", "COMMIT", "SET gtid_next = AUTOMATIC", "START REPLICA"]
    await replica.execute("STOP REPLICA", *skip)


@pytest.mark.mariadb
async def test_difference_is_drift_until_its_tables_are_equal(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy(
        "p -> a b", flavor=Flavor.MARIADB, options_for={"b": ["--replicate-wild-ignore-table=sh_p.ord%"]}
    )
    p, a, b = fleet
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)

        async def has_drift(*endpoints: str) -> bool:
            return sorted(await with_drift(node)) == sorted(endpoints)

        await p.execute(*ORDERS)
        await fleet.caught_up()
        await change_unlogged(a, "UPDATE shop.orders SET card = 'other' WHERE id = 2")
        with Writer([p]):
            output = await operator.run("verify --tables shop.*,writes", code=5, within_s=120)
        assert "shop.orders: rows differ at id=2" in output
        assert "shop.orders was not compared: a replication filter" in output
        assert "secret" not in output
        await eventually(partial(has_drift, a.endpoint, b.endpoint), within=30)
        assert "rows differ at id=2" in await operator.run("status shop --full", code=None)
        assert "no table matches ordres" in await operator.run("verify {b} --tables ordres", code=5)

        await change_unlogged(a, "UPDATE shop.orders SET card = 'secret'")
        await operator.run("verify {a} --tables writes")
        await operator.run("switchover shop --to {a}", code=1)
        (result,) = json.loads(await operator.run("verify {a} --tables orders --output json"))["verifications"]
        assert result["state"] == "STATE_EQUAL"
        await eventually(partial(has_drift, b.endpoint), within=30)
        await operator.run("switchover shop --to {a}")
        await suite.caught_up()
        await operator.run("policy set shop --verify-ignore-tables shop.local --reason test")
        await a.execute("SET sql_log_bin = 0", "CREATE TABLE shop.local (id INT)")
        await suite.caught_up()
        assert "1 ignored" in await operator.run("verify {p}")


@pytest.mark.mariadb
async def test_mended_conflict_needs_no_operator_and_a_failover_overtakes_a_verification(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, semi_sync=True)
    p, a, b = fleet
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)

        async def is_broken() -> bool:
            return any(finding.kind == analysis_pb2.FINDING_KIND_REPLICA_BROKEN for finding in await node.findings())

        async def has_states(*states: int) -> bool:
            work = (await node.health("shop")).clusters[0].planned_work
            return tuple(verification.state for verification in work.verifications) == states

        await p.execute(*ORDERS)
        await fleet.caught_up()
        await change_unlogged(a, "INSERT INTO shop.orders (id) VALUES (3)")
        await p.execute("INSERT INTO shop.orders (id) VALUES (3)")
        await eventually(is_broken, within=30)
        await change_unlogged(a, "DELETE FROM shop.orders WHERE id = 3", "START REPLICA")
        await eventually(partial(has_states, Verification.STATE_EQUAL), within=60)
        assert not await with_drift(node)

        await operator.run("server rule set {a} prefer")
        with p.connect() as connection:
            connection.query("LOCK TABLES shop.orders WRITE")
            command = asyncio.create_task(operator.run("verify shop", within_s=180))
            await eventually(partial(has_states, *[Verification.STATE_RUNNING] * 2), within=60)
            p.kill()
        assert f"{b.endpoint} equals {a.endpoint}" in await command


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_skip_that_no_probe_has_seen_is_found(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> a b", flavor=flavor)
    p, a, _ = fleet
    await skip_by_sql(p, a)
    if flavor is Flavor.MYSQL:
        await a.restart()
        await a.execute("START REPLICA")
    async with suite_of(fleet, tmp_path) as suite:
        await named_shop(suite, fleet)
        assert await eventually(partial(with_drift, suite.node(1)), within=120) == [a.endpoint]

        async def verified_replicas() -> list[str]:
            work = (await suite.node(1).health("shop")).clusters[0].planned_work
            return [verification.replica for verification in work.verifications]

        assert await eventually(verified_replicas, within=60) == [a.endpoint]


@pytest.mark.mariadb
async def test_lagging_replica_is_compared_after_the_others(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    p, a, b = fleet
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)

        async def equal_replicas() -> list[str]:
            work = (await suite.node(1).health("shop")).clusters[0].planned_work
            return [result.replica for result in work.verifications if result.state == Verification.STATE_EQUAL]

        with a.connect() as backup:
            backup.query("FLUSH TABLES WITH READ LOCK")
            await p.execute(*ORDERS)
            command = asyncio.create_task(operator.run("verify shop", within_s=180))
            assert await eventually(equal_replicas, within=60) == [b.endpoint]
        assert f"{a.endpoint} equals {p.endpoint}" in await command


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_skip_counts_before_any_comparison(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=flavor, semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        discovery = node.processes[Service.DISCOVERY]
        await operator.run("policy set shop --no-verify-drift --reason test")
        await operator.run("server rule set {a} prefer")
        await await_protection(suite)

        discovery.signal(signal.SIGSTOP)
        await skip_by_sql(p, a)
        discovery.signal(signal.SIGCONT)
        assert "may have skipped" in await operator.run("switchover shop --to {a}", code=1)
        await change_unlogged(a, "INSERT INTO app.writes (id) VALUES (2)")
        await operator.run("acknowledge --same-data {a} --reason repaired")
        await suite.caught_up()
        assert not await with_drift(node), "the same trace counts only once"

        discovery.signal(signal.SIGSTOP)
        await skip_by_sql(p, a, 3)
        await fleet.caught_up()
        p.kill()
        discovery.signal(signal.SIGCONT)
        await operator.await_roles("shop", {"p": "deposed", "a": "replica", "b": "primary"})
        assert (await rows(b), await with_drift(node)) == ([1, 2, 3, 4], [a.endpoint])


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_old_skip_that_was_repaired_prevents_no_failover(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=flavor, semi_sync=True)
    await p.execute("CREATE TABLE app.cache (id INT PRIMARY KEY) ENGINE MEMORY")
    await skip_by_sql(p, a)
    await change_unlogged(a, "INSERT INTO app.writes (id) VALUES (2)")
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await await_protection(suite)
        await p.execute("DROP TABLE app.cache")
        await operator.run("policy set shop --no-verify-drift --reason test")

        async def assert_no_drift_after(command: str) -> None:
            await operator.run(command, within_s=60)
            await suite.caught_up()
            assert not await with_drift(node), command

        await assert_no_drift_after("switchover shop --to {a}")
        await assert_no_drift_after("switchover shop --to {p}")
        if flavor is Flavor.MYSQL:  # It reads its error log again.
            await a.restart()
            await a.execute("START REPLICA")
            await suite.caught_up()
            await await_protection(suite)
        await a.execute("STOP REPLICA SQL_THREAD")  # As a backup does.
        await p.execute("INSERT INTO app.writes (id) VALUES (3)")
        await suite.caught_up()
        p.kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "primary"})
        await suite.caught_up()
        assert (await rows(a), await with_drift(node)) == ([1, 2, 3], [])


@pytest.mark.mariadb
async def test_drift_outlasts_a_restore_of_the_group(lab: Lab, tmp_path: Path) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, semi_sync=True)
    await p.execute("INSERT INTO app.writes (id) VALUES (1), (2)")
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await operator.run("server rule set {a} prefer")
        await change_unlogged(a, "DELETE FROM app.writes WHERE id = 2")
        await operator.run("verify", code=5, within_s=120)

        backup = NodeBackup(node, tmp_path)
        await backup.take()
        await backup.restore()
        p.kill()
        node.start()
        await eventually(partial(operator.run, "failover {p} --accept-loss --plan"), within=60)
        await operator.run("failover {p} --accept-loss --reason test")  # The backup may predate a degradation.
        await operator.await_roles("shop", {"p": "deposed", "a": "replica", "b": "primary"})
        assert (await rows(b), await with_drift(node)) == ([1, 2], [a.endpoint])


@pytest.mark.mariadb
async def test_start_of_a_server_is_advised_before_work_on_the_last_replica(lab: Lab, tmp_path: Path) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, semi_sync=True)
    await p.execute("INSERT INTO app.writes (id) VALUES " + ", ".join(f"({number})" for number in range(1, 20)))
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)

        async def advises_start(server: LabInstance) -> bool:
            output = " ".join((await operator.run("status shop", code=None)).split())
            assert f"To do: start mysqld at {server.endpoint}" in output, output
            return True

        async def await_advice(server: LabInstance) -> None:
            await suite.caught_up()
            await eventually(partial(advises_start, server), within=20, retry_on=AssertionError)

        await await_protection(suite)
        await change_unlogged(b, "DELETE FROM app.writes WHERE id = 1")
        await operator.run("verify", code=5, within_s=120)
        p.kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "primary", "b": "replica"})
        await await_advice(p)  # Not the repair of one row.

        await change_unlogged(b, "DELETE FROM app.writes")
        output = await operator.run("verify {b}", code=5, within_s=120)
        assert f"To do: start mysqld at {p.endpoint}" in output
        await await_advice(p)  # Not a rebuild.

        a.kill()
        await await_advice(a)  # Not the end of the cooldown, after which the failover would be refused.


async def repair_rows(primary: LabInstance, replica: LabInstance, directory: Path, *arguments: str) -> None:
    """Run the documented script with the lab's clients."""
    for name in ("mysql", "mysqldump"):
        program = shlex.join(await asyncio.to_thread(client_program, primary, name))
        (directory / name).write_text(f'#!/bin/sh\nexec {program} "$@"\n')
        (directory / name).chmod(0o700)
    script = str(Path(__file__).parents[3] / "examples/repair-rows.sh")
    environment = "env", f"--chdir={directory}", f"PATH={directory}:{os.environ['PATH']}"
    await run_program([*environment, script, primary.endpoint, replica.endpoint, *arguments])


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_replica_from_a_default_dump_is_repaired_as_advised(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=flavor, semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        procedure = "CREATE PROCEDURE shop.refund() DO 1"
        await p.execute(
            "CREATE TABLE shop.pages (site INT, url VARCHAR(200), hits INT, PRIMARY KEY (site, url))",
            "INSERT INTO shop.pages VALUES (1, CONCAT(REPEAT('ü/', 70), 'it''s'), 1)",
            "CREATE VIEW shop.labels AS SELECT CONCAT(url, ' ', site) AS label FROM shop.pages",
            "INSERT INTO app.writes (id) VALUES (-1), (-2)",
            procedure,
        )
        await fleet.caught_up()
        await reload_from_dump(a, p, "shop")
        await change_unlogged(a, "ALTER TABLE shop.pages ADD KEY extra (hits)")
        await await_protection(suite)

        assert "not ready: it lacks the procedure shop.refund" in await operator.run("verify", code=5, within_s=120)
        assert "shop.refund" in await operator.run("switchover shop --to {a}", code=1)
        assert (await node.health("shop")).clusters[0].rehearsal.successor == a.endpoint
        await change_unlogged(a, procedure)
        assert "note: it has the additional index extra" in await operator.run("verify", within_s=120)

        changes = "UPDATE app.writes SET id = -3 WHERE id = -2", "UPDATE app.writes SET writer = 'x'"
        await change_unlogged(a, *changes, "UPDATE shop.pages SET hits = 2")
        with Writer([p], pause_s=0.02):
            output = await operator.run("verify", code=5, within_s=120)
            assert (
                output.index("There is no automatic failover") < output.index("repair-rows") < output.index("differs")
            )
            await suite.caught_up()
            health = (await node.health("shop")).clusters[0]
            assert "there is no automatic failover" in health.story.now
            for result in health.planned_work.verifications[0].results:
                await repair_rows(p, a, tmp_path, *result.table.split("."), " OR ".join(result.keys))
            command = health.story.advice.options[0].steps[-1].request.command
            assert command.endswith("--tables app.writes,shop.pages")
            assert "no automatic failover" not in await operator.run(command, within_s=120)
        await operator.run("switchover shop --to {a}")

        await suite.caught_up()
        stub, starts = PlannedWorkServiceStub(node.channel(Service.RECOVERY)), list[bool]()

        async def poll() -> bool:
            response = await stub.Verify(VerifyRequest(), timeout=60)
            starts.append(response.started)
            return bool(response.verifications[0].state == Verification.STATE_EQUAL)

        with a.connect() as connection:
            connection.query("LOCK TABLES shop.pages WRITE")  # The comparison runs until both callers have joined it.
            await poll()
            await stub.Verify(other := VerifyRequest(owner="other"), timeout=60)
        await eventually(poll, within=60)
        assert not (await stub.Verify(other, timeout=60)).started, "each caller gets the result"
        await poll()
        assert starts == [True, *[False] * (len(starts) - 2), True]


@pytest.mark.mariadb
async def test_pt_table_sync_repairs_many_rows_under_writes(lab: Lab) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB)
    await p.execute("INSERT INTO app.writes (id) SELECT -CAST(seq AS SIGNED) FROM app.seq_1_to_3000")
    await fleet.caught_up()
    await change_unlogged(a, "UPDATE app.writes SET id = id - 5000 WHERE id % 50 = 0")
    program = await asyncio.to_thread(toolkit_program, "pt-table-sync")
    options = "--execute", "--sync-to-master", "--set-vars", "innodb_snapshot_isolation=OFF"
    with Writer([p], pause_s=0.001):
        source = f"h={a.host},P={a.port},D=app,t=writes,F={option_file(a)}"
        await run_program([*program, "--no-version-check", *options, source], codes=[2])
    await fleet.caught_up()
    assert (await rows(a), await executed_gtids(a)) == (await rows(p), await executed_gtids(p))
