"""An import from another team's server, on real servers under load."""

from functools import partial
from pathlib import Path

import grpc
import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.imports import make_outside_source, start_import
from lab.nodes.operator import Operator, suite_of
from lab.nodes.outcome import await_protection, protect
from lab.nodes.suite import Suite
from lab.replication import is_replicating
from lab.writer import Writer
from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor
from tests.support.http import fetch

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

_IMPORTED = 1_000_000
"""The first row of the other team."""
_REPLICA_SIDE = {
    Flavor.MYSQL: (
        "--plugin-load-add=semisync_source.so",
        "--plugin-load-add=semisync_replica.so",
        "--rpl-semi-sync-replica-enabled=ON",
    ),
    Flavor.MARIADB: ("--rpl-semi-sync-slave-enabled=ON",),
}


async def _channels(server: LabInstance) -> list[str]:
    rows = await server.query("SHOW REPLICA STATUS" if server.flavor is Flavor.MYSQL else "SHOW ALL SLAVES STATUS")
    return [str(row.get("Channel_Name", row.get("Connection_name"))) for row in rows]


async def _has_imported(server: LabInstance, source: LabInstance) -> bool:
    query = f"SELECT COUNT(*) AS count FROM app.writes WHERE id >= {_IMPORTED}"
    return await server.query(query) == await source.query(query)


async def _is_importing(server: LabInstance) -> bool:
    (row,) = await server.query("SHOW REPLICA STATUS" if server.flavor is Flavor.MYSQL else "SHOW ALL SLAVES STATUS")
    return [state for column, state in row.items() if column.endswith("_Running")] == ["Yes", "Yes"]


async def _await_acknowledgers(source: LabInstance, count: int) -> None:
    async def has_count() -> bool:
        (clients,) = await source.query("SHOW GLOBAL STATUS WHERE Variable_name REGEXP '^Rpl_semi_sync_.*_clients'")
        return int(clients["Value"]) == count

    await eventually(has_count, within=30)


async def _import_into_shop(suite: Suite, fleet: Fleet) -> None:
    operator = Operator(suite, fleet)
    await suite.leader()
    await eventually(suite.node(1).primaries, within=60, retry_on=grpc.aio.AioRpcError)
    await operator.await_roles("{p}", {"p": "primary", "a": "replica"})
    await operator.run("cluster name set {p} shop")
    if suite.protects:
        await await_protection(suite)
    await start_import(fleet["p"], fleet["x"])

    async def is_found() -> bool:
        return "legacy: found" in await operator.run("topology {p}")

    await eventually(is_found, within=20, message=suite.logs)


@pytest.mark.core
@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_import_moves_through_a_crash_and_a_switchover(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> a x", flavor=flavor, options=_REPLICA_SIDE[flavor])
    source = fleet["x"]
    await make_outside_source(source, [fleet["p"], fleet["a"]])
    account = source.credentials.replication
    # Not the default: the import must acknowledge for its source, which it would prevent.
    async with suite_of(fleet, tmp_path, seeds=[fleet["p"].endpoint, fleet["a"].endpoint], asynchronous=True) as suite:
        operator, node = Operator(suite, fleet), suite.node(1)
        await _import_into_shop(suite, fleet)

        async def is_idle() -> bool:
            return all(recovery.HasField("end_time") for recovery in await node.recoveries())

        with Writer([source], first_id=_IMPORTED, pause_s=0.02), Writer([fleet["p"], fleet["a"]], pause_s=0.02):
            assert "not accepted as an upstream" in await operator.run("switchover shop --to {a}", code=1)
            await _await_acknowledgers(source, 1)
            await operator.run("cluster upstream accept shop")
            await _await_acknowledgers(source, 0)
            await eventually(is_idle, within=30, message=suite.logs)
            assert f"upstream-{account.user}" in await operator.run("switchover shop --to {a}", code=1)
            assert await is_replicating(fleet["p"])

            (tmp_path / "suite" / f"upstream-{account.user}").write_text(account.password)
            assert "the step before it was not completed" not in await operator.run("switchover shop --to {a}")
            assert (await _channels(fleet["a"]), await _channels(fleet["p"])) == (["legacy"], [""])
            await operator.await_roles("shop", {"p": "replica", "a": "primary"})
        await eventually(partial(_has_imported, fleet["p"], source), within=20)
        await _await_acknowledgers(source, 0)

        with Writer([source], first_id=2 * _IMPORTED, pause_s=0.02):
            fleet["a"].kill()
            await operator.await_roles("shop", {"p": "primary", "a": "deposed"})
            await fleet["a"].start()
            await operator.await_roles("shop", {"p": "primary", "a": "replica"})
        assert (await _channels(fleet["p"]), await _channels(fleet["a"])) == (["legacy"], [""])
        await source.execute("CREATE DATABASE private", f"INSERT INTO app.writes (id) VALUES ({3 * _IMPORTED})")
        for server in (fleet["p"], fleet["a"]):
            await eventually(partial(_has_imported, server, source), within=20)
        assert not await fleet["p"].query("SHOW DATABASES LIKE 'private'")

        await operator.run("roll shop -- true")
        await operator.await_roles("shop", {"p": "replica", "a": "primary"})
        assert await _is_importing(fleet["a"])
        await _await_acknowledgers(source, 0)
        (status,) = await fleet["a"].query(
            "SHOW REPLICA STATUS" if flavor is Flavor.MYSQL else "SHOW ALL SLAVES STATUS"
        )
        assert status["Replicate_Wild_Ignore_Table"] == r"private.%,mysql.rds\_%"
        assert "switchover" in await operator.run("history --recoveries")

        await operator.run("cluster upstream remove shop")
        assert not await _channels(fleet["a"])
        assert account.password not in str(await node.recoveries())


@pytest.mark.mariadb
async def test_filters_that_a_restart_has_reset_are_reported(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a x", flavor=Flavor.MARIADB)
    account = fleet.credentials.replication
    await make_outside_source(fleet["x"], [fleet["p"], fleet["a"]])
    async with suite_of(fleet, tmp_path, seeds=[fleet["p"].endpoint, fleet["a"].endpoint]) as suite:
        operator = Operator(suite, fleet)
        await _import_into_shop(suite, fleet)
        (tmp_path / "suite" / f"upstream-{account.user}").write_text(account.password)
        await operator.run("cluster upstream accept shop")
        await operator.run("setting set recoveries off --reason restart")
        await fleet["p"].restart()

        async def is_reported() -> bool:
            return "differs in its filters" in await operator.reported("findings")

        await eventually(is_reported, within=60, message=suite.logs)


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_wrong_password_is_reported_refused_and_repaired(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> a x", flavor=flavor)
    source, account = fleet["x"], fleet.credentials.replication
    await make_outside_source(source, [fleet["p"], fleet["a"]])
    async with suite_of(fleet, tmp_path, seeds=[fleet["p"].endpoint, fleet["a"].endpoint]) as suite:
        operator, file = Operator(suite, fleet), tmp_path / "suite" / f"upstream-{account.user}"

        async def await_status(text: str) -> None:
            async def matches() -> bool:
                return text in await operator.run("status shop --output json", code=None)

            await eventually(matches, within=40, message=suite.logs)

        await _import_into_shop(suite, fleet)
        file.write_text("mistyped")
        await operator.run("cluster upstream accept shop")
        await await_status("upstream-password")
        for command in ("switchover shop --to {a}", "server replication restart {p}"):
            refusal = await operator.run(command, code=1)
            assert file.name in refusal
            assert "RESET" not in refusal
            assert "STOP" not in refusal
            assert await _is_importing(fleet["p"])

        (user,) = await source.query(f"SELECT Host AS host FROM mysql.user WHERE User = '{account.user}'")
        rotation = f"ALTER USER '{account.user}'@'{user['host']}' IDENTIFIED BY 'after-rotation'"
        await source.execute("SET sql_log_bin = 0", rotation, "SET sql_log_bin = 1")
        file.write_text(account.password)
        assert "1045" in await operator.run("switchover shop --to {a}", code=1)
        await operator.run("cluster upstream accept shop --no-login-check")
        await await_status("a simulated failover promotes")

        await operator.run("cluster upstream accept shop --login-check")
        await await_status("upstream-password")
        file.write_text("after-rotation")
        await operator.run("server replication restart {p}")
        assert await _is_importing(fleet["p"])
        await await_status("a simulated failover promotes")

        file.write_text("mistyped")
        fleet["p"].kill()
        repair = f"server replication start {fleet['a'].endpoint} --channel legacy"
        await operator.await_roles("shop", {"p": "deposed", "a": "primary"})

        async def is_repair_shown() -> bool:
            findings = await operator.reported("findings")
            return file.name in findings and repair in findings

        await eventually(is_repair_shown, within=40, message=suite.logs)
        file.write_text("after-rotation")
        output = await operator.run(repair)
        await source.execute("CREATE DATABASE private", f"INSERT INTO app.writes (id) VALUES ({_IMPORTED})")
        await eventually(partial(_has_imported, fleet["a"], source), within=20)
        assert not await fleet["a"].query("SHOW DATABASES LIKE 'private'")
        assert "after-rotation" not in f"{output}{suite.logs()}{await suite.node(1).recoveries()}"


async def test_odd_names_and_error_texts_break_no_list(lab: Lab, tmp_path: Path) -> None:
    """MariaDB accepts more characters in the name of a channel than MySQL does."""
    fleet = await lab.deploy("p -> a x", flavor=Flavor.MARIADB)
    (p, a, source), account, odd = fleet, fleet.credentials.replication, "\\_'\"%s{0}[/red]\x1b[2J<b>"
    await make_outside_source(source, [p, a])
    async with suite_of(fleet, tmp_path, seeds=[p.endpoint, a.endpoint]) as suite:
        operator, node = Operator(suite, fleet), suite.node(1)
        await suite.leader()
        await eventually(node.primaries, within=60, retry_on=grpc.aio.AioRpcError)
        await operator.await_roles("{p}", {"p": "primary", "a": "replica"})
        await await_protection(suite)
        (tmp_path / "suite" / f"upstream-{account.user}").write_text(account.password)
        await p.query(
            "CHANGE MASTER %s TO MASTER_HOST=%s, MASTER_PORT=%s, MASTER_USER=%s, MASTER_PASSWORD=%s,"
            " MASTER_USE_GTID=slave_pos, MASTER_SSL=0",
            (odd, source.host, source.port, account.user, account.password),
        )
        await p.execute("START ALL SLAVES")

        async def shows(command: str, text: str) -> bool:
            return text in await operator.run(command, code=None)

        await eventually(partial(shows, "topology {p}", ": found"), within=20)
        await operator.run("cluster upstream accept {p}")
        await operator.run("switchover {p} --to {a}")
        assert await _channels(a) == [odd]

        await source.execute("SET sql_log_bin = 0", f"CREATE TABLE app.`{odd}` (text TEXT)")
        await source.execute("SET NAMES latin1", f"INSERT INTO app.`{odd}` VALUES ('é')")

        async def is_reported() -> bool:
            return "1146" in await operator.reported("findings")

        await eventually(is_reported, within=30, message=suite.logs)
        lists = (
            "status --all",
            "topology",
            "history --recoveries --calls --blocked --findings --all --limit 999",
            "explain {a}",
        )
        for command in (*lists, *(f"history {recovery.recovery_id}" for recovery in await node.recoveries())):
            for option in ("", " --output json"):
                output = await operator.run(command + option, code=None)
                assert "\x1b" not in output
                assert not any(line.startswith("primacy:") for line in output.splitlines()), output
        for path in ("all-instances", "problems", "replication-analysis", "audit-recovery", "audit"):
            assert (await fetch(node.node.base_port + Service.GATEWAY.value, f"/api/{path}")).status == 200


async def test_members_are_read_again_before_an_upstream_is_refused(lab: Lab, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a")
    (source,) = await lab.deploy("x")
    await source.execute("CREATE DATABASE dumped")
    dump = f"SET GLOBAL gtid_purged = '+{await source.variable('gtid_executed')}'"
    # No routine probe reads the replica during the test.
    async with Suite(fleet, tmp_path, nodes=1, settings={"PRIMACY_DISCOVERY_POLL": "60s"}) as suite:
        operator = Operator(suite, fleet)
        await protect(suite, fleet)
        await p.execute(dump)
        await start_import(p, source)
        await suite.caught_up()

        async def is_found() -> bool:
            return "legacy: found" in await operator.run("topology {p}")

        await eventually(is_found, within=20, message=suite.logs)
        assert f"{a.endpoint} lacks" in await operator.run("cluster upstream accept {p}", code=1)

        await a.execute(dump)

        await operator.run("cluster upstream accept {p}")
