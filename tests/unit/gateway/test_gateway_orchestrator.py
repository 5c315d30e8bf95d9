"""Answers below `/api/` have the form that orchestrator's clients read."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import change_pb2, policy_pb2, recovery_pb2, topology_pb2
from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.orchestrator.api import acts
from services.gateway.orchestrator.values import Inventory, in_brackets, tree
from services.shared.topology.convert import key_from_proto
from tests.support.http import fetch
from tests.support.scripted_node import ScriptedNode, cluster_named
from tests.unit.gateway.test_gateway_rpc import Discovery, gateway


def server(host: str, source: str = "") -> pb.Instance:
    on = pb.THREAD_STATE_ON
    channel = pb.ReplicationChannel(source=f"{source}:3306", io_state=on, sql_state=on, lag=Duration(seconds=1))
    return pb.Instance(
        endpoint=f"{host}:3306",
        cluster_id="c1",
        version="8.4.3",
        read_only=bool(source),
        channels=[channel] if source else [],
        reading=pb.Reading(last_check_valid=True),
        promotion_rule=pb.PROMOTION_RULE_PREFER_NOT,
    )


SNAPSHOT = pb.TopologySnapshot(
    clusters=[pb.Cluster(cluster_id="c1", alias="shop", primary="db1:3306", instance_count=3)],
    instances=[server("db3", "db2"), server("db1"), server("db2", "db1")],
)


class KnownFleet(Discovery):
    """Has a fleet of three."""

    snapshot = SNAPSHOT

    async def GetTopology(self, request: Any, context: Any) -> discovery_pb2.GetTopologyResponse:
        self.asked = request.cluster
        return discovery_pb2.GetTopologyResponse(snapshot=self.snapshot)


def test_tree() -> None:
    assert tree(Inventory(SNAPSHOT), in_brackets).splitlines() == [
        "db1:3306     [0s,ok,8.4.3,rw,nobinlog]",
        "+ db2:3306   [1s,ok,8.4.3,ro,nobinlog]",
        "  + db3:3306 [1s,ok,8.4.3,ro,nobinlog]",
    ]


async def test_names_of_orchestrator() -> None:
    discovery = KnownFleet()  # type: ignore[abstract]
    async with gateway(discovery) as (port, _):

        async def get(path: str) -> Any:
            return (await fetch(port, f"/api/{path}")).json

        found = await get("instance/db2/3306")
        assert found["Key"] == {"Hostname": "db2", "Port": 3306}
        assert found["MasterKey"] == {"Hostname": "db1", "Port": 3306}
        assert found["SlaveHosts"] == [{"Hostname": "db3", "Port": 3306}]
        assert (found["ReplicationSQLThreadState"], found["Slave_IO_Running"]) == (1, True)
        assert found["SecondsBehindMaster"] == {"Int64": 1, "Valid": True}
        assert found["PromotionRule"] == "prefer_not"
        assert [each["Key"]["Hostname"] for each in await get("instance-slaves/db1/3306")] == ["db2"]
        assert (await get("master/shop"))["ClusterName"] == "db1:3306"
        assert [each["ClusterAlias"] for each in await get("clusters-info")] == ["shop"]
        assert (await get("topology/db1:3306"))["Details"].startswith("db1:3306")
        assert discovery.asked == "db1:3306"

        unknown = await fetch(port, "/api/instance/db9/3306")
        assert (unknown.status, unknown.json["Code"]) == (500, "ERROR")
        assert "Pseudo-GTID is not supported" in (await get("match-below/db1/3306/db2/3306"))["Message"]
        assert (await fetch(port, "/api/leader-check")).status == 404
        assert (await fetch(port, "/api/leader-check/503")).status == 503


@pytest.mark.parametrize("path", ["instance/::1/3306", "instance/[::1]/3306", "master/[::1]:3306", "master/::1/3306"])
async def test_instance_may_have_an_ipv6_address(path: str) -> None:
    discovery = KnownFleet()  # type: ignore[abstract]
    discovery.snapshot = pb.TopologySnapshot(
        clusters=[pb.Cluster(cluster_id="c1", primary="[::1]:3306")], instances=[server("[::1]")]
    )
    async with gateway(discovery) as (port, _):
        found = (await fetch(port, f"/api/{path}")).json

    assert discovery.asked == "[::1]:3306", "discovery would take the port for a part of the address"
    assert (found["Key"], found["ClusterName"]) == ({"Hostname": "::1", "Port": 3306}, "[::1]:3306")


async def test_recover_starts_again_for_a_new_failure_and_answers_the_second_call_of_the_client() -> None:
    primary, replica = cluster_named("shop", 1)
    node = ScriptedNode((primary, replica))

    def recovery(name: str, successor: str) -> recovery_pb2.Recovery:
        made = recovery_pb2.Recovery(
            recovery_id=name,
            kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
            orchestrator_code="DeadMaster",
            instance=primary.endpoint,
            successor=f"{successor}:3306",
            state=recovery_pb2.Recovery.STATE_SUCCEEDED,
        )
        made.end_time.GetCurrentTime()
        return made

    last_week = recovery("old", "elsewhere")
    last_week.end_time.seconds -= 7 * 86_400
    recorded = [last_week]

    def start(_: Any) -> recovery_pb2.StartRecoveryResponse:
        recorded.insert(0, recovery("new", key_from_proto(replica.endpoint).host))
        return recovery_pb2.StartRecoveryResponse(recovery=recorded[0])

    node.answers |= {
        "ListRecoveries": lambda _: recovery_pb2.ListRecoveriesResponse(recoveries=recorded),
        "StartRecovery": start,
    }
    async with node.behind_gateway() as port:
        path = f"/api/recover/{key_from_proto(primary.endpoint).host}/{key_from_proto(primary.endpoint).port}"
        answers = [(await fetch(port, path)).json for _ in range(2)]
    assert [each["Details"]["Hostname"] for each in answers] == [key_from_proto(replica.endpoint).host] * 2
    assert len(recorded) == 2


async def test_recoveries_have_pages_and_numbers() -> None:
    node = ScriptedNode(cluster_named("shop", 1))
    recorded = [recovery_pb2.Recovery(recovery_id=f"id{number}", fencing_token=7) for number in range(25)]
    acknowledged: list[str] = []

    def acknowledge(request: Any) -> policy_pb2.AcknowledgeResponse:
        acknowledged.append(request.recovery_id)
        return policy_pb2.AcknowledgeResponse(count=1)

    node.answers |= {
        "ListRecoveries": lambda _: recovery_pb2.ListRecoveriesResponse(recoveries=recorded),
        "Acknowledge": acknowledge,
    }
    async with node.behind_gateway() as port:
        pages = [(await fetch(port, f"/api/audit-recovery/{page}")).json for page in range(3)]
        await fetch(port, f"/api/ack-recovery/{pages[1][4]['Id']}?comment=seen")

    assert [len(page) for page in pages] == [20, 5, 0]
    assert len({each["Id"] for page in pages for each in page}) == 25
    assert acknowledged == ["id24"]


async def test_replica_can_replicate_from_its_source() -> None:
    node = ScriptedNode(cluster_named("shop", 1))
    refused = recovery_pb2.TopologyChange(
        refusal=change_pb2.CHANGE_REFUSAL_NOTHING_TO_DO, refusal_reason="b already replicates from a"
    )
    node.answers["Relocate"] = lambda _: topology_pb2.RelocateResponse(change=refused)
    async with node.behind_gateway() as port:
        assert (await fetch(port, "/api/can-replicate-from/b/3306/a/3306")).json["Message"] == "true"


@pytest.mark.parametrize(
    ("path", "expected"),
    [("/api/clusters", False), ("/api/instance-slaves/a/1", False), ("/api/forget/a/1", True), ("/x", False)],
)
def test_routes_that_act_are_known(path: str, expected: bool) -> None:
    assert acts(path) is expected
