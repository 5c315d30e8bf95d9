"""One node of four real processes watches real servers; the primary is killed."""

import json
from pathlib import Path

import grpc
import pymysql
import pytest
from google.protobuf.json_format import MessageToJson
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import fence_of
from lab.nodes.suite import Suite, SuiteNode
from lab.replication import fail_receiver, has_unapplied, hold_rows
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.forwarding import NEVER
from services.shared.runtime.rpc.status import parse_error


def endpoint(instance: LabInstance) -> str:
    return instance.endpoint


async def is_writable(instance: LabInstance) -> bool:
    return await instance.variable("read_only") in ("OFF", "0")


async def one_closed(node: SuiteNode) -> pb.Recovery | None:
    """Return the newest recovery if it has ended. A reconnection may precede the failover of a silent primary."""
    found = [recovery for recovery in await node.recoveries() if recovery.kind != pb.RECOVERY_KIND_RECONNECT]
    return found[0] if found and found[0].state != pb.Recovery.STATE_RUNNING else None


@pytest.mark.mysql
async def test_hung_primary_is_replaced_and_fenced_when_it_wakes_up(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
        async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite:
            await suite.settled(fleet)
            await fleet["p"].execute("INSERT INTO app.writes (id) VALUES (1)")
            fleet["p"].stop()
            recovery = await eventually(lambda: one_closed(suite.node(1)), within=30, message=suite.logs)
            assert recovery is not None
            assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
            # It can wake up, and acknowledge commits once its semi-sync timeout has passed.
            assert recovery.loss.state == pb.Loss.STATE_UNKNOWN, MessageToJson(recovery)
            successor = fleet["r1"] if recovery.successor == endpoint(fleet["r1"]) else fleet["r2"]
            assert [row["id"] for row in await successor.query("SELECT id FROM app.writes")] == [1]
            fleet["p"].resume()

            async def fenced() -> bool:
                return not await is_writable(fleet["p"])

            await eventually(fenced, within=30, retry_on=pymysql.err.MySQLError, message=suite.logs)
            assert await is_writable(successor)


@pytest.mark.quick
@pytest.mark.mysql
async def test_former_primary_that_comes_back_is_fenced_and_followers_name_the_leader(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        async with Suite(fleet, tmp_path, nodes=3, asynchronous=True) as suite:
            await suite.settled(fleet)

            async def planned() -> bool:  # Recovery hears of the fleet a moment after discovery has read it.
                plan = await suite.node(1).recovery.Plan(pb.PlanRequest(instance=endpoint(fleet["p"])), timeout=10)
                return bool(plan.plan.successor)

            await eventually(planned, within=20, retry_on=grpc.aio.AioRpcError, message=suite.logs)
            await eventually(lambda: a_follower_names_the_leader(suite, fleet["p"]), within=20, message=suite.logs)

            fleet["p"].kill()
            recovery = await eventually(lambda: one_closed(suite.node(1)), within=20, message=suite.logs)
            assert recovery is not None
            assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
            await fleet["p"].start()  # Writable, as it was deployed.

            async def fenced() -> bool:
                return not await is_writable(fleet["p"])

            await eventually(fenced, within=30, retry_on=pymysql.err.MySQLError, message=suite.logs)

            fence = await fence_of(suite, fleet["p"])
            assert fence.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(fence)

            async def has_rejoined() -> bool:
                recoveries = await suite.node(2).recoveries()
                kinds = [recovery.kind for recovery in recoveries if recovery.state == pb.Recovery.STATE_SUCCEEDED]
                return kinds[:1] == [pb.RECOVERY_KIND_REJOIN]

            await eventually(has_rejoined, within=30, message=suite.logs)


async def a_follower_names_the_leader(suite: Suite, failed: LabInstance) -> bool:
    """Return whether a node that does not lead says who does, if it may not ask it; leadership may move meanwhile."""
    leader = await suite.leader()
    follower = next(node for node in suite.nodes if node is not leader)
    try:
        request = pb.StartRecoveryRequest(instance=endpoint(failed))
        await follower.recovery.StartRecovery(request, timeout=10, metadata=(NEVER,))
    except grpc.aio.AioRpcError as error:
        refused = parse_error(error)
        named = refused.metadata.get("endpoint") == leader.node.endpoint(Service.RECOVERY)
        return refused.reason == "NOT_LEADER" and named
    return False


@pytest.mark.mysql
async def test_recovery_survives_the_death_of_its_leader_in_the_middle(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1{delay=0} r2")
        async with Suite(fleet, tmp_path, nodes=3, asynchronous=True) as suite:
            await suite.settled(fleet)
            # The successor cannot apply what it received as long as this lock is held: the recovery waits in APPLY.
            await fail_receiver(fleet["r2"], fleet["p"])
            release = await hold_rows(fleet["r1"])
            await fleet["p"].execute("INSERT INTO app.writes (id) VALUES (1)")
            await eventually(lambda: has_unapplied(fleet["r1"]), within=10)
            fleet["p"].kill()

            async def is_draining() -> bool:
                found = await suite.node(1).recoveries()
                return bool(found) and any(step.kind == pb.STEP_KIND_APPLY for step in found[0].steps)

            await eventually(is_draining, within=20, message=suite.logs)
            (begun,) = await suite.node(1).recoveries()
            leader = next(node for node in suite.nodes if node.name == begun.node)
            leader.kill()
            others = [node for node in suite.nodes if node is not leader]

            async def is_adopted() -> bool:
                found = await others[0].recoveries()
                return bool(found) and found[0].node != leader.name

            await eventually(is_adopted, within=20, message=suite.logs)
            release()
            recovery = await eventually(lambda: one_closed(others[0]), within=30, message=suite.logs)
            assert recovery is not None
            assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
            assert recovery.successor == endpoint(fleet["r1"])
            assert await is_writable(fleet["r1"])
            assert not await is_writable(fleet["r2"])
            assert [row["id"] for row in await fleet["r1"].query("SELECT id FROM app.writes")] == [1]
            assert any(step.state == pb.Step.STATE_UNKNOWN for step in recovery.steps)
            assert len(await others[0].recoveries()) == 1


@pytest.mark.mysql
async def test_leader_cut_off_from_its_peers_stops_and_another_one_recovers(tmp_path: Path) -> None:
    # A node reports a blocker only while the replicas point to the dead primary, so the failover waits for the test.
    proceed = tmp_path / "proceed"
    argv = ["/bin/sh", "-c", f"while kill -0 $PPID && ! test -e {proceed}; do sleep 0.05; done"]
    hooks = json.dumps({"pre_failover": [{"name": "wait", "exec": {"argv": argv}, "timeout": "300s"}]})
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        async with Suite(
            fleet, tmp_path, nodes=3, linked=True, settings={"PRIMACY_RECOVERY_HOOKS": hooks}, asynchronous=True
        ) as suite:
            await suite.settled(fleet)
            cut_off = await suite.leader()
            others = [node for node in suite.nodes if node is not cut_off]
            await suite.isolate(cut_off)
            fleet["p"].kill()
            await eventually(lambda: blockers_are(cut_off, [pb.BLOCKER_NO_QUORUM]), within=10, message=suite.logs)
            proceed.touch()
            leader = await suite.leader(among=others)
            recovery = await eventually(lambda: one_closed(leader), within=30, message=suite.logs)
            assert recovery is not None
            assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
            assert recovery.node in [node.name for node in others]
            assert [await is_writable(fleet[name]) for name in ("r1", "r2")].count(True) == 1

            assert await cut_off.recoveries() == []
            await suite.heal()
            await eventually(lambda: same_recoveries(suite), within=20, message=suite.logs)


async def blockers_are(node: SuiteNode, expected: list[pb.Blocker.ValueType]) -> bool:
    answer = await node.recovery.ListBlockers(pb.ListBlockersRequest(), timeout=5)
    return [each.blocker for each in answer.blocked] == expected


async def same_recoveries(suite: Suite) -> bool:
    found = [[each.recovery_id for each in await node.recoveries()] for node in suite.nodes]
    return len(found[0]) == 1 and all(each == found[0] for each in found)


@pytest.mark.mysql
async def test_observing_suite_changes_nothing_and_says_why(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        async with Suite(fleet, tmp_path, nodes=1, policy="observe", asynchronous=True) as suite:
            node = suite.node(1)

            async def has_read_all() -> bool:
                known = await node.instances()
                return all(each.endpoint in known and known[each.endpoint].reading.last_check_valid for each in fleet)

            await eventually(has_read_all, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
            fleet["p"].kill()
            await eventually(lambda: blockers_are(node, [pb.BLOCKER_POLICY]), within=20, message=suite.logs)

            async def reason_once_started() -> str:  # A node lists blockers before it has read all that requests need.
                request = pb.StartRecoveryRequest(instance=endpoint(fleet["p"]))
                with pytest.raises(grpc.aio.AioRpcError) as refusal:
                    await node.recovery.StartRecovery(request, timeout=10)
                reason = parse_error(refusal.value).reason
                return "" if reason == "DEPENDENCY_UNAVAILABLE" else reason

            assert await eventually(reason_once_started, within=20, message=suite.logs) == "POLICY"
            assert not await is_writable(fleet["r1"])
            assert not await is_writable(fleet["r2"])
            assert await node.recoveries() == []
