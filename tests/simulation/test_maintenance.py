"""Maintenance modes stop changes of roles, and never the writes of a primary that runs."""

import asyncio
from functools import partial
from pathlib import Path

import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2

from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.server import Flavor
from tests.faults.plan import Agents
from tests.simulation.fleet import Fleet
from tests.simulation.promises import health_of, is_promising
from tests.simulation.script_steps import recoveries, wait, writes_resume
from tests.simulation.scripts import DEGRADING, PAIR, run

MODES = {
    "server": "server downtime begin p.dc1:3306 --for 2h",
    "cluster": "cluster downtime begin {cluster} --for 2h",
    "pause": "pause {cluster}",
    "off": "setting set recoveries off",
}


async def enter(fleet: Fleet, mode: str) -> None:
    assert await fleet.workstation.run(MODES[mode].format(cluster=fleet.clusters[0].cluster_id) + " --reason test")
    await asyncio.sleep(1)


@pytest.mark.parametrize("mode", MODES)
def test_writes_outlast_a_restart_of_each_server(mode: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        primary, replica = cluster.members
        await enter(fleet, mode)

        replica.kill()
        assert await writes_resume(fleet, 10)
        assert cluster.is_degraded
        replica.start()
        assert await fleet.world.until(lambda: not cluster.is_degraded, 20)

        primary.kill()
        await wait(fleet, 8)
        primary.start()
        assert await writes_resume(fleet, 10)
        assert not recoveries(fleet, RecoveryKind.DEAD_PRIMARY)

    run(script, PAIR, DEGRADING, Flavor.MARIADB if mode == "cluster" else Flavor.MYSQL, node_count=1)


def test_downtime_accepts_a_stopped_primary_but_not_a_running_one_without_writes() -> None:
    async def script(fleet: Fleet) -> None:
        primary = fleet.clusters[0].rightful
        await enter(fleet, "cluster")
        primary.kill()
        await wait(fleet, 20)
        assert health_of(fleet).verdict == health_pb2.VERDICT_HEALTHY

        primary.start()
        assert await fleet.world.until(lambda: health_of(fleet).verdict == health_pb2.VERDICT_CRITICAL, 30)
        assert health_of(fleet).story.now.startswith("writes FAIL")

    run(script, PAIR, f"{DEGRADING} --no-reopen-restarted-primary", node_count=1)


def test_waiting_commits_are_critical_in_a_downtime() -> None:
    async def script(fleet: Fleet) -> None:
        await enter(fleet, "cluster")
        fleet.clusters[0].members[1].kill()
        fleet.checker.on_fault()
        assert await fleet.world.until(lambda: health_of(fleet).verdict == health_pb2.VERDICT_CRITICAL, 30)

    run(script, PAIR, "--durability strict", node_count=1)


def test_lossless_failovers_are_delayed_by_earlier_ones_and_never_blocked() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, outages_s = fleet.clusters[0], []
        for _ in range(4):
            start_s = fleet.world.now_s
            with fleet.world.cut(cluster.rightful.host):
                assert await writes_resume(fleet, 30)
                outages_s.append(fleet.world.now_s - start_s)
            assert await fleet.world.until(partial(is_promising, fleet), 50)
        for outage_s, timeout_s in zip(outages_s, (2.5, 5, 10, 20), strict=True):
            assert timeout_s - 0.5 < outage_s < timeout_s + 4, outages_s

        cluster.rightful.kill()  # A refused connection needs no timeout.
        assert await writes_resume(fleet, 3)

    run(script, "p@dc1 -> r1@dc2 r2@dc2", DEGRADING, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_servers_are_released_before_primacy_only_watches(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        primary, replica = cluster.members
        assert await fleet.workstation.run("policy set fleet --mode observe")
        assert "keeps the settings" not in fleet.workstation.output
        assert primary.variables.timeout_s <= 10
        await asyncio.sleep(30)
        assert health_of(fleet).verdict == health_pb2.VERDICT_HEALTHY, health_of(fleet).story

        assert await fleet.workstation.run("policy set fleet --mode act")
        assert await fleet.world.until(partial(is_promising, fleet), 30)
        assert primary.variables.timeout_s > 86_400

        replica.kill()
        assert await writes_resume(fleet, 10)
        assert await fleet.workstation.run("policy set fleet --mode advise")
        assert primary.variables.timeout_s <= 10

    run(script, PAIR, "", flavor, node_count=1, has_default_durability=True, agents=Agents.ALL, has_drop_in=True)


def test_released_cluster_raises_no_alarm_although_its_policy_names_strict() -> None:
    async def script(fleet: Fleet) -> None:
        assert await fleet.workstation.run("policy set fleet --mode observe")
        await asyncio.sleep(20)
        health = health_of(fleet)
        assert health.verdict == health_pb2.VERDICT_HEALTHY, health.story
        (durable,) = (condition for condition in health.conditions if condition.type == Condition.TYPE_DURABLE)
        assert (durable.status, durable.accepted) == (Condition.STATUS_FALSE, "the mode is `observe`")

    run(script, PAIR, DEGRADING, node_count=1)


def test_deletion_of_a_policy_waits_for_the_release() -> None:
    async def script(fleet: Fleet) -> None:
        cluster, run_command = fleet.clusters[0], fleet.workstation.run
        assert await run_command(f"policy set {cluster.cluster_id} --mode act")
        assert await run_command("policy set fleet --mode observe")
        assert cluster.rightful.variables.timeout_s > 86_400
        assert await run_command(f"policy delete {cluster.cluster_id}"), fleet.workstation.refusal
        assert cluster.rightful.variables.timeout_s <= 10

    run(script, PAIR, DEGRADING, node_count=1)


@pytest.mark.parametrize("command", ["policy set fleet --mode observe", "apply {file} --reason test"])
def test_servers_are_not_released_in_an_outage(command: str, tmp_path: Path) -> None:
    file = tmp_path / "fleet.toml"
    file.write_text('[policy]\nmode = "observe"\ndurability = "strict"\ndegrade_after = "5s"\n')

    async def script(fleet: Fleet) -> None:
        await enter(fleet, "off")
        fleet.clusters[0].rightful.kill()
        await wait(fleet, 5)
        assert await fleet.workstation.run(command.format(file=file)), fleet.workstation.refusal
        assert "keeps the settings of primacy" in fleet.workstation.output
        assert await fleet.workstation.run("policy set fleet --mode act")
        assert await fleet.workstation.run("setting set recoveries on")
        assert await writes_resume(fleet, 10)

    run(script, PAIR, DEGRADING, node_count=1)
