"""The main job, on real servers and real processes: a primary dies, the quorum's leader promotes a replica."""

import asyncio
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2

from lab import Crowd, Flavor, Fleet, Lab
from lab.eventually import eventually
from lab.nodes.outcome import (
    assert_failed_over,
    ended_recovery,
    is_writable,
    protect,
    recovery_of,
    source_of,
    writable,
)
from lab.nodes.suite import Suite
from lab.writer import Writer
from services.shared.runtime.rpc.status import parse_error

pytestmark = [pytest.mark.timeout(240)]


@pytest.mark.quick
@pytest.mark.parametrize(
    "flavor",
    [
        pytest.param(Flavor.MYSQL, id="mysql", marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, id="mariadb", marks=pytest.mark.mariadb),
    ],
)
async def test_replica_takes_over_from_a_killed_primary(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> r1 r2(r3)", flavor=flavor)
    async with Suite(fleet, tmp_path, default_timers=True) as suite:
        await protect(suite, fleet)
        with Writer(tuple(fleet)) as writer, crowd_on(fleet) as crowd:
            await eventually(lambda: writer.count > 100, within=20)
            fleet.primary.kill()
            await eventually(lambda: writer.outage(fleet.primary.endpoint), within=30, message=suite.logs)
            successor = await assert_failed_over(suite, fleet, fleet.primary)
            assert writer.endpoint == successor.endpoint
        assert await writer.lost_ids(successor) == await crowd.lost_ids(successor) == ()
        assert successor is not fleet["r3"], "a replica of a replica has no place in the choice"
        recovery = await ended_recovery(suite, fleet.primary)
        assert recovery.state == recovery_pb2.Recovery.STATE_SUCCEEDED
        assert recovery.loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE
        assert recovery.loss.proof
        assert {candidate.verdict for candidate in recovery.candidates} >= {recovery_pb2.CANDIDATE_VERDICT_CHOSEN}
        assert all(candidate.reason for candidate in recovery.candidates)
        assert await source_of(fleet["r3"]) == fleet["r2"].endpoint


@pytest.mark.quick
@pytest.mark.mysql
async def test_leader_that_dies_with_the_primary_is_replaced_and_a_replica_promoted(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        leader = await suite.leader()
        with Writer(tuple(fleet)) as writer, crowd_on(fleet) as crowd:
            await eventually(lambda: writer.count > 100, within=20)
            fleet.primary.kill()
            leader.kill()
            await eventually(lambda: writer.outage(fleet.primary.endpoint), within=40, message=suite.logs)
            successor = await assert_failed_over(suite, fleet, fleet.primary)
        assert await writer.lost_ids(successor) == await crowd.lost_ids(successor) == ()
        assert (await ended_recovery(suite, fleet.primary)).node != leader.name


@pytest.mark.quick
@pytest.mark.mysql
async def test_isolated_leader_does_not_act(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path, linked=True) as suite:
        await protect(suite, fleet)
        isolated = await suite.leader()
        others = [node for node in suite.nodes if node is not isolated]
        await suite.isolate(isolated)
        fleet.primary.kill()
        await suite.leader(among=others)
        recovery = await eventually(
            lambda: recovery_of(others[0], fleet.primary), within=30, retry_on=grpc.aio.AioRpcError, message=suite.logs
        )
        assert recovery is not None
        assert recovery.node != isolated.name
        endpoint = fleet.primary.endpoint
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await isolated.recovery.StartRecovery(recovery_pb2.StartRecoveryRequest(instance=endpoint), timeout=10)
        assert parse_error(refused.value).reason in ("NO_LEADER", "NOT_LEADER")
        assert await recovery_of(isolated, fleet.primary) is None
        await suite.heal()
        await assert_failed_over(suite, fleet, fleet.primary)


@pytest.mark.mysql
async def test_without_a_quorum_nothing_is_changed_and_the_blocker_is_named(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        survivor = suite.node(1)
        for node in suite.nodes[1:]:
            node.kill()
        fleet.primary.kill()

        async def blocked() -> bool:
            answer = await survivor.recovery.ListBlockers(recovery_pb2.ListBlockersRequest(), timeout=5)
            return [each.blocker for each in answer.blocked] == [recovery_pb2.BLOCKER_NO_QUORUM]

        await eventually(blocked, within=30, retry_on=grpc.aio.AioRpcError, message=suite.logs)
        assert await writable(fleet.replicas) == []
        assert await survivor.repairs() == []
        for file in (tmp_path / "nodes" / suite.node(2).name).glob("discovery.db*"):
            file.unlink()  # It may lead, and remembers no replica; the primary tells of none any more.
        suite.node(2).start()

        async def knows_all() -> bool:
            return (await suite.node(2).instances()).keys() == {each.endpoint for each in fleet}

        await eventually(knows_all, within=30, retry_on=grpc.aio.AioRpcError, message=suite.logs)
        await assert_failed_over(suite, fleet, fleet.primary)


@pytest.mark.mysql
async def test_hung_primary_that_wakes_up_acknowledges_nothing_more(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        with Writer(tuple(fleet)) as writer, crowd_on(fleet) as crowd:
            await _writing(writer)
            fleet.primary.stop()
            successor = await assert_failed_over(suite, fleet, fleet.primary)
            await eventually(lambda: writer.endpoint == successor.endpoint, within=10)
            fleet.primary.resume()

            async def read_only() -> bool:
                return not await is_writable(fleet.primary)

            # A commit that waits for an acknowledgement must not hold the fence up.
            await eventually(read_only, within=8, retry_on=pymysql.err.MySQLError, message=suite.logs)
        assert not await crowd.lost_ids(successor)
        taken_over = next(each.time_ns for each in writer.acknowledged if each.endpoint == successor.endpoint)
        late = [each for each in writer.acknowledged if each.endpoint == fleet.primary.endpoint]
        assert all(each.time_ns < taken_over for each in late)

        async def open_again() -> bool:  # The fence ends sessions, and may end this one.
            return await fleet.primary.variable("offline_mode") == "OFF"

        await eventually(open_again, within=8, retry_on=pymysql.err.MySQLError, message=suite.logs)


@pytest.mark.mysql
async def test_leader_killed_during_a_failover_leaves_one_primary(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        leader = await suite.leader()
        with Writer(tuple(fleet)) as writer, crowd_on(fleet) as crowd:
            await _writing(writer)
            fleet.primary.kill()
            await asyncio.sleep(0.18)  # The moment of the fault, not a wait.
            leader.kill()
            successor = await assert_failed_over(suite, fleet, fleet.primary)
        assert await writer.lost_ids(successor) == await crowd.lost_ids(successor) == ()


def crowd_on(fleet: Fleet) -> Crowd:
    return Crowd(tuple(fleet), writers=20, first_id=10**7)


async def _writing(writer: Writer) -> None:
    await eventually(lambda: writer.count > 50, within=20)
