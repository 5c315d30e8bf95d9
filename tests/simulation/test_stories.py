"""What `primacy status` shows in each situation, and that the action which it recommends is accepted and helps."""

import asyncio
import re
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1.registry_pb2 import Policy
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2, topology_pb2

from lab.sites import SemiSync
from services.ctl.client import ANALYSIS, DISCOVERY, HEALTH, RECOVERY, TOPOLOGY
from services.ctl.commands.registry.durability import durability_lines
from services.ctl.views.findings import blockers_lines, conclusion_lines, findings_lines
from services.ctl.views.plan import change_plan_lines, plan_lines, run_plan_line
from services.ctl.views.recoveries import recoveries_lines, result_lines, summary_lines
from services.ctl.views.topology import topology_lines
from services.recovery.health.sentences import Sentence
from services.recovery.health.story import ClusterFacts, summarize_cluster
from services.recovery.health.verdict import build_problem
from services.shared.advice.login import ROUTER_UNCHECKED
from services.shared.runtime.clock import utc_now
from services.shared.topology.convert import snapshot_from_proto
from services.shared.topology.server import Flavor
from tests.simulation.commands import why_rejected
from tests.simulation.fleet import Fleet
from tests.simulation.model.session import Account, connect
from tests.simulation.promises import health_of
from tests.simulation.screens import on_one_screen, status
from tests.simulation.script_steps import fail, follow_advice
from tests.simulation.scripts import STRICT, THREE, run

pytestmark = pytest.mark.quick


async def other_screens(fleet: Fleet) -> dict[str, str]:
    """Return the output of the other daily commands, by name; each must fit on a screen."""
    read, now = fleet.workstation.read, datetime.now(UTC)
    findings = (await read(ANALYSIS, analysis_pb2.ListFindingsRequest(view=analysis_pb2.FINDING_VIEW_FULL))).findings
    explained = await read(ANALYSIS, analysis_pb2.ExplainRequest(cluster=fleet.clusters[0].cluster_id))
    blocked = (await read(RECOVERY, recovery_pb2.ListBlockersRequest())).blocked
    topology = await read(DISCOVERY, discovery_pb2.GetTopologyRequest())
    outputs = {
        "findings": findings_lines(findings, timedelta(), now, blocked),
        "explain": conclusion_lines(explained.explanations, blocked, now),
        "blockers": blockers_lines(blocked, now),
        "recoveries": recoveries_lines((await read(RECOVERY, recovery_pb2.ListRecoveriesRequest())).recoveries),
        "topology": topology_lines(snapshot_from_proto(topology.snapshot)),
    }
    return {name: on_one_screen(fleet, output) for name, output in outputs.items()}


def test_lost_site_is_told_as_a_failover_after_which_only_its_server_is_missing() -> None:
    async def script(fleet: Fleet) -> None:
        assert "writes work on p.dc1. A failover now would promote r1.dc2, and lose nothing. Next step" in status(fleet)
        with fleet.world.cut("dc1"):
            fleet.checker.on_fault()
            for _ in range(40):
                await asyncio.sleep(1)
                assert "primacy could not repair this" not in status(fleet)
            story = re.fullmatch(
                r"WARNING: \S+: writes work on r\d\.dc\d, but protection is reduced\."
                r" The former primary p\.dc1 \(site dc1\) does not respond\. When p\.dc1 is back, primacy rejoins it.*"
                r" Writes would hang after a failover .*"
                r" To do: check that p\.dc1:3306 is up and reachable, or restart its mysqld \(keep its data .*"
                r"Earlier: failed over just now, p\.dc1 -> r\d\.dc\d, ([\d.]+) s without writes,"
                r" nothing lost so far\. .*",
                status(fleet),
            )
            assert story
            assert "Nodes: the recovery service on" in story[0]
            isolated = next(node.recovery for node in fleet.nodes if node.host.endswith("dc1"))
            assert isolated is not None
            (health,) = isolated.health.clusters.values()
            assert "a majority of the primacy nodes" in health.story.action
            assert "--durability" not in str(health)
            times_s = [write.time_s for write in fleet.clusters[0].writes.values()]
            stall_s = max(later - earlier for earlier, later in pairwise(times_s))
            assert float(story[1]) == pytest.approx(stall_s, abs=2), "the outage includes the failure timeout"

    run(script, THREE, STRICT)


def test_second_failover_names_its_hold_and_the_one_command_that_ends_it() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        await fail(fleet, cluster.members[0])
        assert re.search(r"p\.dc1 \(site dc1\) is down\. Keep the data .* the last writes may be lost", status(fleet))
        second = cluster.published
        assert second is not None
        await fail(fleet, second, 10)
        assert re.match(
            rf"CRITICAL: \S+: writes FAIL for 1\d s\. The primary {second.host} \(site dc\d\) is down\."
            r" The former primary p\.dc1 \(site dc1\) is down\. The failover cooldown blocks an automatic failover"
            r" that may lose writes for 60 more minutes.* To do: .* Earlier: ",
            status(fleet),
        )
        screens = await other_screens(fleet)
        for name in ("findings", "explain", "blockers"):
            assert screens[name].partition("To do: ")[2].startswith("`primacy acknowledge "), screens[name]
        assert (await follow_advice(fleet)).startswith("acknowledge")
        assert cluster.published is not second

    run(script, THREE, node_count=1)


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("setting set recoveries off", "setting set recoveries on"),
        ("pause p.dc1:3306", "resume"),
        ("server downtime begin p.dc1:3306", "server downtime end"),
        ("policy set fleet --mode advise", "policy set fleet --mode act"),
    ],
)
def test_advice_opens_the_gate_that_holds_a_failover(command: str, advice: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        assert await fleet.workstation.run(command)
        await fail(fleet, cluster.members[0], 3)
        assert re.search(
            r"(PENDING|healthy): \S+: writes stopped \d s ago(, which raises no alarm|\. This) ", status(fleet)
        )
        await asyncio.sleep(7)
        now = r"stopped \d+ s ago, which raises no alarm \(.*\)" if "downtime" in command else r"FAIL for \d+ s"
        assert re.search(
            rf"{now}\. The primary p\.dc1 \(site dc1\) is down\. Automatic recovery is blocked: ", status(fleet)
        )
        await other_screens(fleet)
        assert (await follow_advice(fleet)).startswith(advice)
        assert cluster.published is not cluster.members[0]

    run(script, THREE, semi_sync=SemiSync.NO_TIMEOUT, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_plans_and_recoveries_of_a_large_cluster_fit_on_a_screen(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        read, primary, replica = fleet.workstation.read, "p.dc1:3306", "r1.dc2:3306"
        switchover = recovery_pb2.StartSwitchoverRequest(cluster=primary, successor=replica, validate_only=True)
        for request in (recovery_pb2.PlanRequest(instance=primary), switchover):
            plan = (await read(RECOVERY, request)).plan
            screen = on_one_screen(fleet, plan_lines(plan, how_to_run=[run_plan_line(1, plan.successor)]))
            assert re.search(
                rf"{plan.successor} chosen .* and \d+ more steps .* (No data loss|data): .* --full", screen
            )

        move = topology_pb2.TakeSiblingsRequest(instance=replica, validate_only=True)
        screen = on_one_screen(fleet, change_plan_lines((await read(TOPOLOGY, move)).change))
        assert f"and 7 others: replicate from {replica}" in screen

        reconcile = recovery_pb2.PlanRequest(
            instance=primary, kind=recovery_pb2.RECOVERY_KIND_RECONCILE, durability=Policy.DURABILITY_STRICT
        )
        assert "acknowledge commits" in on_one_screen(fleet, durability_lines((await read(RECOVERY, reconcile)).plan))

        await fail(fleet, fleet.clusters[0].members[0], 10)
        listing = recovery_pb2.ListRecoveriesRequest(view=recovery_pb2.RECOVERY_VIEW_FULL)
        (failover,) = (await read(RECOVERY, listing)).recoveries
        assert re.match(r"failover .*: succeeded .* loss:? .* chosen ", on_one_screen(fleet, summary_lines(failover)))
        assert on_one_screen(fleet, result_lines(failover)).startswith("The failover succeeded")

    run(script, "p@dc1 -> " + " ".join(f"r{number}@dc2" for number in range(1, 10)), flavor=flavor, node_count=1)


def test_later_write_on_a_replica_is_no_loss_of_the_switchover() -> None:
    async def script(fleet: Fleet) -> None:
        former = fleet.clusters[0].members[0]
        assert await fleet.workstation.run(f"switchover {former.key} --to r1.dc2:3306")
        await asyncio.sleep(15)
        former.variables.assign("read_only", "OFF")
        administrator = await connect(fleet.world, former.host, former.key, Account.PRIVILEGED, 1)
        await former.write(administrator, -1)
        former.variables.assign("super_read_only", "ON")
        fleet.checker.on_fault()
        await asyncio.sleep(10)
        assert "has writes that the primary lacks" in " ".join(status(fleet).split())
        await fleet.workstation.insist(f"server rebuild {former.key}")
        await asyncio.sleep(10)
        assert "nothing lost." in status(fleet)

    run(script, THREE, node_count=1)


def test_lost_region_is_told_by_its_former_primary_first() -> None:
    async def script(fleet: Fleet) -> None:
        *region, _, _ = fleet.clusters[0].members
        for server in region:
            server.kill()
        await fail(fleet, region[0], 10)
        assert await fleet.workstation.run("failover shop --to dr")
        await asyncio.sleep(25)
        assert re.search(r"is reduced\. p\.dc1 \(site dc1\), .* are down\. Keep the data of p\.dc1", status(fleet))
        assert health_of(fleet).story.action == "start mysqld at p.dc1:3306 (keep its data directory)"
        assert "GTIDs" not in str(health_of(fleet))
        assert "recovery-blocked" not in str(health_of(fleet))

    run(script, "p@dc1 -> a@dc1 b@dc2 s1@dc3(s2@dc3)", standby_site="dc3", node_count=1)


def test_durability_that_was_lowered_to_promote_a_standby_is_recalled_until_it_is_set_again() -> None:
    async def script(fleet: Fleet) -> None:
        *region, _, _ = fleet.clusters[0].members
        for server in region:
            server.kill()
        await fail(fleet, region[0], 10)
        assert "are down. Automatic recovery is blocked: only a standby is left" in status(fleet)
        assert not await fleet.workstation.run("failover shop --to dr")
        assert await fleet.workstation.run("policy set shop --durability async")
        assert await fleet.workstation.run("failover shop --to dr")
        await asyncio.sleep(10)
        assert Sentence.DURABILITY_LOWERED() in health_of(fleet).story.why
        assert await fleet.workstation.run("policy set shop --durability async")
        await asyncio.sleep(3)
        assert Sentence.DURABILITY_LOWERED() not in health_of(fleet).story.why

    run(script, "p@dc1 -> a@dc1 b@dc2 s1@dc3(s2@dc3)", STRICT, standby_site="dc3", node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_frozen_only_replica_of_a_strict_cluster_is_critical(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        replica = fleet.clusters[0].members[1]
        with fleet.world.cut(replica.host):
            fleet.checker.on_fault()
            await asyncio.sleep(12)
            # In the model of MariaDB, a client that gives up ends its wait.
            assert flavor is Flavor.MARIADB or status(fleet).startswith("CRITICAL"), "10 s, and the probes before"
            await asyncio.sleep(10)
            assert re.match(
                r"CRITICAL: \S+: writes (FAIL for \d\d s|may fail)\. Commits on p\.dc1:3306 (hang|wait|need).*"
                r" r1\.dc2 \(site dc2\) does not respond\. To do: check that r1",
                status(fleet),
            )
        fleet.checker.on_fault()

    run(script, "p@dc1 -> r1@dc2", STRICT, flavor=flavor, node_count=1)


def test_outage_stays_open_while_the_new_primary_cannot_commit() -> None:
    async def script(fleet: Fleet) -> None:
        await fail(fleet, fleet.clusters[0].members[0], 30)
        assert re.match(r"CRITICAL: \S+: writes FAIL for 3\d s\. Commits on r1\.dc2:3306 hang", status(fleet))
        assert status(fleet).endswith("Earlier: failed over just now, p.dc1 -> r1.dc2, nothing lost.")
        assert health_of(fleet).story.action == "start mysqld at p.dc1:3306 (keep its data directory)"
        assert "partly-succeeded (writes not confirmed)" in (await other_screens(fleet))["recoveries"]

    run(script, "p@dc1 -> r1@dc2", STRICT, node_count=1)


def test_hold_of_a_cluster_that_is_whole_again_ends_as_stated() -> None:
    async def script(fleet: Fleet) -> None:
        former = fleet.clusters[0].members[0]
        await fail(fleet, former, 5)
        former.start()
        await asyncio.sleep(25)
        assert f"{Sentence.HOLD_UNTIL_HEALTHY()} No urgent action is needed." in status(fleet)
        await asyncio.sleep(60)
        assert status(fleet).startswith("healthy")

    run(script, THREE, node_count=1)


def test_failed_rejoin_is_told_with_its_error() -> None:
    async def script(fleet: Fleet) -> None:
        former, successor, _ = fleet.clusters[0].members
        await fail(fleet, former, 10)
        with fleet.world.cut((former.host, successor.host)):
            former.start()
            fleet.checker.on_fault()
            await asyncio.sleep(45)
            assert await fleet.world.until(lambda: not fleet.checker.open_recoveries, 30)
            await asyncio.sleep(2)
            assert "The rejoin of p.dc1:3306 has failed: attach at" in status(fleet)
        fleet.checker.on_fault()

    run(script, THREE, node_count=1)


def test_drain_states_what_a_failover_lacks_meanwhile() -> None:
    async def script(fleet: Fleet) -> None:
        replica = fleet.clusters[0].members[2]
        assert await fleet.workstation.run(f"drain {replica.key}")
        await fail(fleet, replica, 15)
        assert await fleet.world.until(lambda: health_of(fleet).HasField("rehearsal"), 10)
        assert re.search(r"no semi-sync replica \(\S+ is drained by", status(fleet))
        replica.start()
        fleet.checker.on_fault()
        assert await fleet.workstation.run(f"undrain {replica.key}")

    run(script, THREE, STRICT, node_count=1)


def test_policy_is_set_for_a_cluster_by_its_name() -> None:
    async def script(fleet: Fleet) -> None:
        assert not await fleet.workstation.run("policy set shop --mode advise")
        assert await fleet.workstation.run(f"cluster name set {fleet.clusters[0].cluster_id} shop")
        assert await fleet.workstation.run("policy set shop --mode advise")
        await asyncio.sleep(3)
        assert "shop: writes work on p.dc1. There is no automatic failover (the policy's mode is advise)." in status(
            fleet
        )

    run(script, THREE, node_count=1)


def test_request_that_waited_for_a_hung_node_gets_no_verdict_from_before_the_hang() -> None:
    async def script(fleet: Fleet) -> None:
        (node,) = fleet.nodes
        with ExitStack() as stops:
            for process in node.processes.values():
                stops.enter_context(process.stopped())
            fleet.checker.on_fault()
            await asyncio.sleep(19)
            request = fleet.world.spawn(fleet.workstation.read(HEALTH, health_pb2.GetHealthRequest()))
            await asyncio.sleep(1)
        response = await request
        assert response.clusters[0].story.now == Sentence.WRITES_UNKNOWN()
        assert response.fleet.staleness.ToSeconds() >= 20

    run(script, THREE, node_count=1)


def test_outage_that_began_while_the_node_hung_counts_from_the_last_reading() -> None:
    async def script(fleet: Fleet) -> None:
        (node,) = fleet.nodes
        with ExitStack() as stops:
            for process in node.processes.values():
                stops.enter_context(process.stopped())
            fleet.clusters[0].rightful.kill()
            fleet.checker.on_fault()
            await asyncio.sleep(20)
        await asyncio.sleep(10)
        recoveries = (await fleet.workstation.read(RECOVERY, recovery_pb2.ListRecoveriesRequest())).recoveries
        (failover,) = (each for each in recoveries if each.kind == recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY)
        assert failover.outage.ToSeconds() >= 20

    run(script, THREE, node_count=1)


def test_stopped_replica_is_first_waited_for_and_then_started() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        cluster.touched.add(cluster.members[2])
        await cluster.members[2].channel.stop(receiver=True, applier=False)
        await asyncio.sleep(7)
        assert "To do: wait a few seconds" in status(fleet)
        await asyncio.sleep(15)
        assert "on p.dc1, but protection is reduced. On r2.dc3:3306, the IO thread is stopped." in status(fleet)
        assert await follow_advice(fleet) == "server replication start r2.dc3:3306"
        assert status(fleet).startswith("healthy")

    run(script, THREE, node_count=1)


@pytest.mark.parametrize(
    "command", ["server rule set db1:3306 must_not", "policy set shop --observers N --reason x", "mend"]
)
def test_wrong_command_in_a_remedy_is_noticed(command: str) -> None:
    assert why_rejected(command)


@pytest.mark.parametrize("is_planned", [False, True])
def test_roles_from_before_a_promotion_are_not_told_as_a_second_writer(is_planned: bool) -> None:
    async def script(fleet: Fleet) -> None:
        former = fleet.clusters[0].members[0]
        if is_planned:
            await fleet.workstation.insist(f"switchover {former.key} --choose")
        else:
            await fail(fleet, former, wait_s=2)
        assert fleet.nodes[0].recovery is not None
        node, health = fleet.nodes[0].recovery.app.node, health_pb2.ClusterHealth()
        health.CopyFrom(health_of(fleet))
        cluster, history = (
            node.cluster(health.cluster_id),
            node.state.journal.history_of(health.cluster_id),
        )
        facts = ClusterFacts(cluster, cluster.policy, history, (), utc_now())
        (writable,) = (cause for cause in health.conditions if cause.type == cause.TYPE_WRITABLE)
        assert cluster.record is not None
        for server in cluster.servers:
            writable.CopyFrom(
                build_problem(writable.type, "unpublished-writer", "it is writable", "check it", server.key)
            )
            writable.pending = True
            is_involved = server.key in (former.key, cluster.record.endpoint)
            assert summarize_cluster(health, facts).now == (
                "writes are resuming." if is_involved else "writes are not safe: they may reach the wrong server."
            )

    run(script, THREE, node_count=1)


def test_outdated_check_of_a_router_is_noted_without_an_alarm() -> None:
    async def script(fleet: Fleet) -> None:
        assert fleet.nodes[0].recovery is not None
        node, health = fleet.nodes[0].recovery.app.node, health_pb2.ClusterHealth()
        health.CopyFrom(health_of(fleet))
        cluster = node.cluster(health.cluster_id)
        (ready,) = (cause for cause in health.conditions if cause.type == cause.TYPE_FAILOVER_READY)
        ready.CopyFrom(build_problem(ready.type, ROUTER_UNCHECKED, "the check is old", "repeat it", unknown=True))
        ready.accepted = "it is not repeated"
        story = summarize_cluster(health, ClusterFacts(cluster, cluster.policy, (), (), utc_now()))
        assert story.now == health.story.now
        assert list(story.why) == ["The check is old (it is not repeated).", *health.story.why]

    run(script, THREE, node_count=1)
