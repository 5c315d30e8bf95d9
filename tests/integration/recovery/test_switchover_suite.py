"""Switchovers asked for at a suite of three nodes of real processes."""

from pathlib import Path

import grpc
import pytest
from google.protobuf.json_format import MessageToJson
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.suite import Suite, SuiteNode
from services.shared.runtime.rpc.status import parse_error
from tests.support.recovery.lab_world import insert, is_writable, rows


async def start(node: SuiteNode, primary: LabInstance, target: LabInstance) -> pb.Recovery:
    """Ask a node for a switchover."""
    cluster = (await node.instances())[primary.endpoint].cluster_id
    endpoint = target.endpoint
    request = pb.StartSwitchoverRequest(cluster=cluster, successor=endpoint, owner="ada", reason="kernel")
    return (await node.recovery.StartSwitchover(request, timeout=30)).recovery


async def ended(suite: Suite, node: SuiteNode, started: pb.Recovery) -> pb.Recovery:
    async def has_ended() -> pb.Recovery | None:
        found = [each for each in await node.recoveries() if each.recovery_id == started.recovery_id]
        return found[0] if found and found[0].HasField("end_time") else None

    recovery = await eventually(has_ended, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    assert recovery is not None
    return recovery


async def assert_only_writable(fleet: Fleet, primary: LabInstance) -> None:
    assert [each.name for each in fleet if await is_writable(each)] == [primary.name]


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_switchover_is_carried_out_by_whoever_leads_and_survives_the_death_of_that_node(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
        async with Suite(fleet, tmp_path, nodes=3, asynchronous=True) as suite:
            await suite.settled(fleet)
            leader = await suite.leader()
            started = await start(leader, fleet["p"], fleet["r1"])
            recovery = await ended(suite, leader, started)
            assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
            assert (recovery.started_by, recovery.options.reason, recovery.epoch) == ("ada", "kernel", 2)
            assert recovery.HasField("write_block")
            await assert_only_writable(fleet, fleet["r1"])
            await insert(fleet["r1"], 1)

            # Too late: it has ended.
            cancel = pb.CancelRecoveryRequest(recovery_id=started.recovery_id)
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await leader.recovery.CancelRecovery(cancel, timeout=30)
            assert parse_error(refused.value).reason == "TOO_LATE_TO_CANCEL"
            again = pb.StartSwitchoverRequest(cluster=fleet["r1"].endpoint, successor=fleet["r1"].endpoint)
            assert (await leader.recovery.StartSwitchover(again, timeout=30)).plan.impact.changes_nothing

            await suite.settled(fleet, primary=fleet["r1"])
            leader = await suite.leader()
            other = next(node for node in suite.nodes if node is not leader)
            back = await start(other, fleet["r1"], fleet["p"])
            leader.kill()
            recovery = await ended(suite, other, back)
            assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
            await assert_only_writable(fleet, fleet["p"])
            await insert(fleet["p"], 2)
            for each in fleet:
                await eventually(lambda each=each: has_both(each), within=20)  # type: ignore[misc]

            # Each call has one record, with the recovery that it began, also when another node carried it out.
            async def recorded() -> bool:
                found = [(each.method.rpartition("/")[2], each.recovery_id) for each in await other.audit_records()]
                assert [each for each in found if each[1]] == [
                    ("StartSwitchover", started.recovery_id),
                    ("StartSwitchover", back.recovery_id),
                ]
                assert len(found) == 5, found  # The first call has declined the default durability.
                return True

            await eventually(recorded, within=10)


async def has_both(instance: LabInstance) -> bool:
    return await rows(instance) == [1, 2]
