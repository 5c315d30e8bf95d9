"""What `observe` and `advise` let through, by the servers' own logs: nothing that changes one, whoever asks."""

import getpass
import json
import re
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import grpc
import pytest
from google.protobuf.json_format import MessageToJson
from primacy.consensus.v1 import audit_pb2, registry_pb2
from primacy.recovery.v1 import policy_pb2, topology_pb2_grpc
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.recovery.v1 import topology_pb2 as change_pb

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.suite import Suite, SuiteNode
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.status import parse_error

MODES: Final = registry_pb2.Policy
CHANGING: Final = re.compile(
    r"\s*(STOP|START|CHANGE|RESET|KILL|PURGE|FLUSH|SET\s+(@@)?(GLOBAL|PERSIST)|INSERT|UPDATE|DELETE|CREATE|ALTER|DROP)\b"
    r"|.*\b(GET_LOCK|super_read_only\s*=)",
    re.IGNORECASE | re.DOTALL,
)


def endpoint(instance: LabInstance) -> str:
    return instance.endpoint


async def watch_statements(instance: LabInstance) -> None:
    await instance.execute("SET GLOBAL log_output = 'TABLE'")
    await instance.execute("SET GLOBAL general_log = ON")


async def changing_statements(instance: LabInstance, account: str) -> list[str]:
    """Return what an account sent that changes a server, as the server logged it."""
    rows = await instance.query(
        "SELECT CONVERT(argument USING utf8mb4) AS statement FROM mysql.general_log "
        f"WHERE user_host LIKE '%[{account}] @%' AND command_type IN ('Query', 'Execute')"
    )
    statements = [str(row["statement"]) for row in rows]
    assert statements, "the log shows at least the probes"
    return [each for each in statements if CHANGING.match(each) and "general_log" not in each]


async def refused(call: Callable[[], Awaitable[Any]]) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call()
    return parse_error(error.value).reason


async def set_mode(node: SuiteNode, cluster_id: str, mode: registry_pb2.Policy.Mode.ValueType) -> None:
    policy = registry_pb2.Policy(cluster_id=cluster_id, mode=mode)
    request = registry_pb2.SetPolicyRequest(request_id=str(uuid.uuid4()), owner="ada", reason="careful", policy=policy)
    await node.registry.SetPolicy(request, timeout=10)

    async def in_force() -> bool:
        response = await node.recovery.GetPolicy(policy_pb2.GetPolicyRequest(cluster=cluster_id), timeout=10)
        return response.effective.mode == mode

    await eventually(in_force, within=30)


async def blockers(node: SuiteNode) -> list[pb.BlockedFinding]:
    return list((await node.recovery.ListBlockers(pb.ListBlockersRequest(), timeout=10)).blocked)


@pytest.mark.mysql
async def test_observe_and_advise_send_no_changing_statement_whoever_asks(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        account = fleet.credentials.management.user
        replicas = (fleet["r1"], fleet["r2"])
        async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite:
            node = suite.node(1)

            await suite.settled(fleet)
            cluster_id = (await node.primaries())[fleet.primary.endpoint].cluster_id
            claimed = "SELECT 1 FROM DUAL WHERE IS_USED_LOCK('primacy.group')"  # In the mode `act`, it takes a lock.
            for each in replicas:
                await eventually(lambda each=each: each.query(claimed), within=30)
                await watch_statements(each)
            await set_mode(node, cluster_id, MODES.MODE_ADVISE)
            await watch_statements(fleet["p"])

            recovery, topology = node.recovery, topology_pb2_grpc.TopologyServiceStub(node.channel(Service.RECOVERY))
            asked: list[Callable[[], Awaitable[Any]]] = [
                lambda: recovery.StartSwitchover(
                    pb.StartSwitchoverRequest(cluster=cluster_id, successor=endpoint(fleet["r1"]), reason="x"),
                    timeout=10,
                ),
                lambda: recovery.StartFailover(pb.StartFailoverRequest(cluster=cluster_id, reason="x"), timeout=10),
                lambda: topology.StopReplication(
                    change_pb.StopReplicationRequest(instance=endpoint(fleet["r1"]), reason="x"), timeout=10
                ),
            ]
            assert [await refused(each) for each in asked] == ["POLICY"] * len(asked)
            assert await changing_statements(fleet["p"], account) == []

            fleet["p"].kill()

            async def held_back() -> bool:
                return [each.blocker for each in await blockers(node)] == [pb.BLOCKER_POLICY]

            await eventually(held_back, within=30, message=suite.logs)
            failed = pb.StartRecoveryRequest(instance=endpoint(fleet["p"]), owner="bob")
            for mode in (MODES.MODE_ADVISE, MODES.MODE_OBSERVE):
                await set_mode(node, cluster_id, mode)
                assert await refused(lambda: recovery.StartRecovery(failed, timeout=10)) == "POLICY"

            async def told() -> bool:  # The node hears of a policy a moment after the group has agreed on it.
                (blocker,) = await blockers(node)
                return "`observe`" in blocker.reason and "policy of cluster" in blocker.reason and blocker.by == "ada"

            await eventually(told, within=10, message=suite.logs)
            assert [await changing_statements(each, account) for each in replicas] == [[], []]
            assert await node.recoveries() == []

            # What nobody was allowed to do happens by itself as soon as policy says so; and these logs would show it.
            await set_mode(node, cluster_id, MODES.MODE_ACT)

            async def closed() -> pb.Recovery | None:
                found = await node.recoveries()
                return found[0] if found and found[0].state != pb.Recovery.STATE_RUNNING else None

            ended = await eventually(closed, within=30, message=suite.logs)
            assert ended is not None
            assert ended.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(ended)
            assert any("mode act" in each for each in ended.policy)
            assert {each.name for each in ended.gates} >= {"lease", "policy", "flapping", "brake"}
            assert all([await changing_statements(each, account) for each in replicas])

            # What people asked for has one record each, and what happened by itself has none.
            changes = ["SetPolicy", "StartSwitchover", "StartFailover", "StopReplication", "SetPolicy", "StartRecovery"]

            async def recorded() -> list[audit_pb2.AuditRecord]:
                found = await node.audit_records()
                called = [each.method.rpartition("/")[2] for each in found]
                assert called[1:] == [*changes, "SetPolicy", "StartRecovery", "SetPolicy"]
                assert found[0].claimed_name == "test"  # The suite has declined the default durability.
                return found

            records = await eventually(recorded, within=10, message=suite.logs)
            assert {each.reason for each in records if "Start" in each.method} == {"POLICY"}
            assert {each.caller for each in records} == {f"unix:{getpass.getuser()}"}
            former = json.loads(records[-1].replaced)["policy"]
            assert (former["mode"], former["written"]["owner"]) == ("MODE_OBSERVE", "ada")
