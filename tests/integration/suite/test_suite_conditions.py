"""The conditions of real clusters are true only with evidence, and every false one has a finding."""

import shutil
import signal
from pathlib import Path

import pytest
from primacy.analysis.v1 import analysis_pb2 as pb

from lab import Fleet, Lab
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import assert_conditions
from lab.nodes.suite import Suite, SuiteNode
from services.shared.registry.policy import Durability
from services.shared.topology.gtid import parse_gtid_set
from services.shared.topology.server import Flavor

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

SETTINGS = {
    "PRIMACY_DISCOVERY_POLL": "1s",
    "PRIMACY_DISCOVERY_DEAD_POLL_MAX": "1s",
    "PRIMACY_DISCOVERY_STORE_DELAY": "20ms",  # The node is killed right after it has found the setback.
}
DEAD_SEED = "127.0.0.1:1"


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_conditions_need_evidence(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    misnamed = {"r2": ["--report-host=nowhere.invalid"]}
    fleet = await lab.deploy("p -> r1 r2{delay=3600}", flavor=flavor, semi_sync=True, options_for=misnamed)
    seeds = [fleet["p"].endpoint, DEAD_SEED]
    # Not the default: this is about semi-sync that an operator has set up.
    async with Suite(
        fleet, tmp_path, nodes=1, seeds=seeds, policy="observe", settings=SETTINGS, asynchronous=True
    ) as suite:
        node = suite.node(1)
        await assert_conditions(node, {"server-unmonitored", "server-down", "no-evidence"}, within=90)
        assert any("nowhere.invalid" in finding.description for finding in await node.findings())
        await forget(node, DEAD_SEED)
        await suite.discover(fleet["r2"])
        await assert_conditions(node, set())

        await return_from_snapshot(node, fleet, tmp_path / "snapshot")
        await assert_conditions(node, {"primary-set-back", "durability-reduced"})
        (set_back,) = (finding for finding in await node.findings() if finding.kind == pb.FINDING_KIND_PRIMARY_SET_BACK)
        assert parse_gtid_set(flavor, set_back.gtid_set).count() == 3
        preflight = await primacy("preflight", fleet["p"].endpoint, "--nodes", str(node.node))
        assert (preflight.code, f"primary-set-back: {set_back.description}" in preflight.out) == (5, True), preflight

        node.kill()
        node.start()
        await assert_conditions(
            node, {"primary-set-back", "durability-reduced", "server-down", "no-evidence"}, within=90
        )
        await forget(node, DEAD_SEED)
        done = await primacy(
            "acknowledge", "--setback", fleet["p"].endpoint, "--reason=same", "--nodes", str(node.node)
        )
        assert done.code == 0, done
        await assert_conditions(node, {"durability-reduced", "errant-transactions"})
        for replica in fleet.replicas:
            done = await primacy(
                "acknowledge", "--same-data", replica.endpoint, "--reason=same", "--nodes", str(node.node)
            )
            assert done.code == 0, done
        await assert_conditions(node, {"durability-reduced"})
        await suite.set_policy(durability=Durability.ASYNC)
        await assert_conditions(node, set())

        if flavor is Flavor.MARIADB:
            await fleet["r1"].execute(
                "SET GLOBAL gtid_strict_mode = OFF", "SET SESSION tx_read_only = OFF", "CREATE DATABASE stray"
            )
            await fleet["p"].execute("CREATE DATABASE later1", "CREATE DATABASE later2")

            async def shows_overtaken_write() -> bool:
                return any("the newest of which" in finding.description for finding in await node.findings())

            await eventually(shows_overtaken_write, within=40)
            await assert_conditions(node, {"errant-transactions"})


async def forget(node: SuiteNode, endpoint: str) -> None:
    done = await primacy("server", "forget", endpoint, "--nodes", str(node.node))
    assert done.code == 0, done


async def return_from_snapshot(node: SuiteNode, fleet: Fleet, snapshot: Path) -> None:
    """Let the primary lose three transactions and its semi-sync, and reuse the GTIDs before it is read again."""
    primary, replica = fleet["p"], fleet["r1"]
    primary.stop()
    shutil.copytree(primary.data, snapshot, ignore=shutil.ignore_patterns("*.sock*"))
    primary.resume()
    await primary.execute(*(f"INSERT INTO app.writes (id) VALUES ({number})" for number in range(3)))
    executed = await primary.variable("gtid_executed" if primary.flavor is Flavor.MYSQL else "gtid_current_pos")
    log_size = (await primary.query("SHOW BINARY LOGS"))[-1]["File_size"]

    async def is_known() -> bool:
        instances = await node.instances()
        assert instances[primary.endpoint].binlog_position.position >= log_size  # Not every probe reads it.
        return all(instances[server.endpoint].executed_gtid_set == executed for server in (primary, replica))

    await eventually(is_known, within=20)
    node.signal(signal.SIGSTOP)
    for server in fleet.replicas:
        await server.execute("STOP REPLICA IO_THREAD")
    primary.kill()
    await primary.shutdown()
    shutil.copytree(snapshot, primary.data, dirs_exist_ok=True)
    await primary.start()
    side = "source" if primary.flavor is Flavor.MYSQL else "master"
    await primary.execute("SET GLOBAL read_only = OFF", f"SET GLOBAL rpl_semi_sync_{side}_enabled = OFF")
    await primary.execute(*(f"INSERT INTO app.writes (id) VALUES ({number})" for number in range(10, 15)))
    await primary.execute("FLUSH BINARY LOGS")
    for server in fleet.replicas:
        await server.execute("START REPLICA")
    node.signal(signal.SIGCONT)
