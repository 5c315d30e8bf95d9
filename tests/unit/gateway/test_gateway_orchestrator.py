"""Answers below `/api/` have the form that orchestrator's clients read."""

from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import consensus_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import policy_pb2, recovery_pb2, topology_pb2
from primacy.topology.v1 import topology_pb2 as pb

from lab.nodes.certificates import Authority, bearer_token, trust_state
from lab.nodes.scripted_node import ScriptedNode, cluster_named
from services.gateway.orchestrator.api import acts
from services.gateway.orchestrator.tree import table, tree
from services.gateway.orchestrator.values import Inventory
from services.shared.runtime.errors import ClusterUnknown
from services.shared.runtime.security.roles import TOKEN_PREFIX
from services.shared.topology.convert import key_from_proto
from tests.support.http import client_tls, fetch
from tests.unit.gateway.gateways import Discovery, gateway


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
        if request.cluster in {"db2", "typo", "typo:3306"}:
            raise ClusterUnknown(request.cluster)
        return discovery_pb2.GetTopologyResponse(snapshot=self.snapshot)


def test_tree() -> None:
    assert tree(Inventory(SNAPSHOT)).splitlines() == [
        "db1:3306     [0s,ok,8.4.3,rw,nobinlog]",
        "+ db2:3306   [1s,ok,8.4.3,ro,nobinlog]",
        "  + db3:3306 [1s,ok,8.4.3,ro,nobinlog]",
    ]


def troubled_fleet() -> pb.TopologySnapshot:
    """Return a read-only primary with an errant, a stopped, a dead and a detached replica."""
    primary, errant, stopped, dead = server("db1"), server("db2", "db1"), server("db3", "db1"), server("db4", "db1")
    primary.read_only = primary.semi_sync.source_status = True
    errant.gtid_mode, errant.errant_gtid_set = "ON", "3e11fa47-71ca-11e1-9e33-c80aa9429562:1"
    errant.tags.add(name="role", value="web")
    stopped.channels[0].sql_state = pb.THREAD_STATE_OFF
    stopped.downtime.reason = "backup"
    dead.reading.last_check_valid = False
    errant.depth = stopped.depth = dead.depth = 1
    for instance in (errant, dead):
        instance.pools.append("web")
    instances = [primary, errant, stopped, dead, server("db5", "//db1")]
    return pb.TopologySnapshot(clusters=SNAPSHOT.clusters, instances=instances)


def test_tree_marks_replicas_with_problems() -> None:
    fleet = Inventory(troubled_fleet())
    assert tree(fleet, with_tags=True).splitlines() == [
        "db1:3306   [0s,ok,8.4.3,ro,nobinlog,semi:master] []",
        "+ db2:3306 [1s,ok,8.4.3,ro,nobinlog,GTID:errant] [role=web]",
        "- db3:3306 [null,nonreplicating,8.4.3,ro,nobinlog,downtimed] []",
        "- db4:3306 [unknown,invalid,8.4.3,ro,nobinlog] []",
        "db5:3306   [detached,ok,8.4.3,ro,nobinlog] []",
    ]
    assert table(fleet).splitlines()[1:3] == [
        "+ db2:3306|      1s|ok            |8.4.3|ro|nobinlog|GTID:errant",
        "- db3:3306|    null|nonreplicating|8.4.3|ro|nobinlog|downtimed",
    ]


def test_tree_shows_each_member_of_a_ring_once() -> None:
    ring = pb.TopologySnapshot(instances=[server("a", "c"), server("b", "a"), server("c", "b")])
    places = [line.partition("[")[0].rstrip() for line in tree(Inventory(ring)).splitlines()]
    assert places == ["a:3306", "+ b:3306", "  + c:3306"]


@pytest.mark.parametrize(
    ("flavor", "version", "word"),
    [
        (pb.FLAVOR_MYSQL, "5.7.44", "SLAVE"),
        (pb.FLAVOR_MYSQL, "8.0.21", "SLAVE"),
        (pb.FLAVOR_MYSQL, "8.0.22", "REPLICA"),
        (pb.FLAVOR_MARIADB, "11.8.2-MariaDB", "SLAVE"),
    ],
)
async def test_restart_statements_have_the_keyword_of_the_version(flavor, version, word):
    replica = server("db2", "db1")
    replica.flavor, replica.version = flavor, version
    discovery = KnownFleet()  # type: ignore[abstract]
    discovery.snapshot = pb.TopologySnapshot(clusters=SNAPSHOT.clusters, instances=[server("db1"), replica])
    async with gateway(discovery) as (port, _):
        statements = (await fetch(port, "/api/restart-replica-statements/db2/3306")).json["Details"]
    assert statements[:2] == [f"STOP {word} IO_THREAD;", f"STOP {word} SQL_THREAD;"]


async def test_lists_omit_servers_that_cannot_serve_their_purpose() -> None:
    discovery = KnownFleet()  # type: ignore[abstract]
    discovery.snapshot = troubled_fleet()
    async with gateway(discovery) as (port, _):

        async def hosts(path: str) -> list[str]:
            content = (await fetch(port, f"/api/{path}")).json
            instances = content if isinstance(content, list) else content["Details"]
            return [instance["Key"]["Hostname"] for instance in instances]

        assert await hosts("masters") == []
        assert await hosts("cluster-osc-replicas/shop") == ["db2"]
        assert await hosts("heuristic-cluster-pool-instances/shop/") == ["db2"]
        assert await hosts("problems") == ["db2", "db4"]
        assert len((await fetch(port, "/api/cluster-pool-instances/shop")).json["Details"]["web"]) == 2
        assert (await fetch(port, "/api/heuristic-cluster-pool-lag/shop/web")).json["Details"] == 1


@pytest.mark.parametrize("route", ["cluster-osc-replicas", "cluster-osc-slaves"])
async def test_schema_changes_watch_the_two_replicas_that_lag_most_in_each_data_centre(route: str) -> None:
    replicas = [server(f"{site}{lag_s}", "db1") for site in ("east", "west") for lag_s in (1, 2, 3)]
    for replica in replicas:
        replica.depth, replica.data_center = 1, replica.endpoint[:4]
        replica.channels[0].lag.seconds = int(replica.endpoint[4])
    discovery = KnownFleet()  # type: ignore[abstract]
    discovery.snapshot = pb.TopologySnapshot(clusters=SNAPSHOT.clusters, instances=[server("db1"), *replicas])
    async with gateway(discovery) as (port, _):
        listed = (await fetch(port, f"/api/{route}/shop")).json
    assert {instance["Key"]["Hostname"] for instance in listed} == {"east2", "east3", "west2", "west3"}


async def test_client_signs_in_with_a_token_and_fails_when_it_is_refused(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    node, operator, viewer = authority.issue("node1"), f"{TOKEN_PREFIX}operator", f"{TOKEN_PREFIX}viewer"
    trust = trust_state({}, bearer_token("ci", "operator", operator), bearer_token("web", "viewer", viewer))
    files = {"tls_cert_file": node.cert, "tls_key_file": node.key, "tls_ca_file": node.ca}
    discovery = Discovery()  # type: ignore[abstract]
    async with gateway(discovery, None, (), trust, **files) as (port, _):

        async def outcome(password: str, *, certificate: bool = False, **headers: str) -> tuple[int, str]:
            headers = {"authorization": f"Basic {b64encode(f'any:{password}'.encode()).decode()}", **headers}
            tls = client_tls(node, shown=certificate)
            response = await fetch(port, "/api/reset-hostname-resolve-cache", None, headers, tls=tls)
            return response.status, response.json["Code"]

        assert await outcome(operator) == (200, "OK")
        assert await outcome(viewer) == (500, "ERROR")
        assert await outcome(f"{TOKEN_PREFIX}wrong") == (401, "ERROR")
        assert await outcome("") == (401, "ERROR")
        assert await outcome("", authorization="Basic \xe9") == (401, "ERROR")
        assert await outcome(operator, origin="https://elsewhere") == (403, "ERROR")
        assert await outcome("password-for-a-proxy", certificate=True) == (200, "OK")
    assert discovery.callers == ["token:ci", "cert:node1"]


@pytest.mark.parametrize(
    ("path", "advice"),
    [
        ("ack-recovery?comment=seen", "ack-all-recoveries"),
        ("ack-recovery/instance/a/1/2?comment=seen", "ack-all-recoveries"),
        ("untag-all?tag=role", "needs a value"),
        ("untag/a/1?tag=~role", "negated"),
        ("recover/a/1/b/1", "force-master-takeover"),
        ("force-master-takeover/shop", "name the new primary"),
        ("purge-binary-logs/a/1", "name the oldest"),
        ("relocate-replicas/a/1/b/1?pattern=%5Edb", "regular expressions"),
        ("begin-downtime/a/1/ann/backup/1y", "4w"),
        (f"delay-replication/a/1/{'9' * 30}", "invalid request"),
        ("reload-configuration", "restart the node"),
    ],
)
async def test_request_that_would_do_something_else_is_refused(path: str, advice: str) -> None:
    async with ScriptedNode(cluster_named("shop", 1)).behind_gateway() as port:
        response = (await fetch(port, f"/api/{path}")).json
    assert response["Code"] == "ERROR"
    assert advice in response["Message"]


async def test_move_below_refuses_a_server_that_is_no_sibling() -> None:
    async with gateway(KnownFleet()) as (port, _):  # type: ignore[abstract]
        response = (await fetch(port, "/api/move-below/db3/3306/db1/3306")).json
    assert "db1:3306 is not a sibling of db3:3306" in response["Message"]


async def test_relocate_replicas_lists_only_those_that_were_moved() -> None:
    instances = cluster_named("shop", 3)
    _, target, moved, undone = (instance.endpoint for instance in instances)
    change = recovery_pb2.TopologyChange(state=recovery_pb2.TopologyChange.STATE_PARTLY, error=f"{undone}: timeout")
    change.steps.add(instance=moved, source=target, state=recovery_pb2.Step.STATE_DONE)
    change.steps.add(instance=undone, kind=recovery_pb2.STEP_KIND_UNDO, state=recovery_pb2.Step.STATE_DONE)
    node = ScriptedNode(instances)
    node.answers |= {
        "RelocateReplicas": lambda _: topology_pb2.RelocateReplicasResponse(change=change),
        "GetTopology": lambda _: discovery_pb2.GetTopologyResponse(snapshot=pb.TopologySnapshot(instances=instances)),
    }
    async with node.behind_gateway() as port:
        response = (await fetch(port, "/api/relocate-replicas/shop-1/3306/shop-2/3306")).json
    assert [replica["Key"]["Hostname"] for replica in response["Details"]] == ["shop-3"]
    assert "1 errors: shop-4:3306: timeout" in response["Message"]


async def test_analysis_of_an_instance_omits_the_others() -> None:
    node = ScriptedNode(cluster_named("shop", 1))
    findings = [analysis_pb2.Finding(instance=name, orchestrator_code="DeadMaster") for name in ("a:1", "b:1")]
    node.answers["ListFindings"] = lambda _: analysis_pb2.ListFindingsResponse(findings=findings)
    async with node.behind_gateway() as port:
        (entry,) = (await fetch(port, "/api/replication-analysis/instance/b/1")).json["Details"]
    assert entry["AnalyzedInstanceKey"] == {"Hostname": "b", "Port": 1}
    assert not entry["ClusterDetails"]["HasAutomatedMasterRecovery"], "the policy is not known to be `act`"


@pytest.mark.parametrize(
    ("path", "expected"), [("raft-yield-hint/ams", [3]), ("raft-yield-hint/fra", []), ("grab-election", [2])]
)
async def test_leadership_goes_to_the_member_that_is_meant(path: str, expected: list[int]) -> None:
    members = [
        consensus_pb2.Member(member_id=number, name=name, api_endpoint=f"127.0.0.{number}:4")
        for number, name in enumerate(("a-fra", "b-fra", "c-ams"), 1)
    ]
    successors: list[int] = []

    def transfer(request: Any) -> consensus_pb2.TransferLeadershipResponse:
        successors.append(request.member_id)
        return consensus_pb2.TransferLeadershipResponse()

    node = ScriptedNode(())
    node.answers |= {
        "GetStatus": lambda _: consensus_pb2.GetStatusResponse(members=members, leader=members[0], member=members[1]),
        "TransferLeadership": transfer,
    }
    async with node.behind_gateway() as port:
        assert (await fetch(port, f"/api/{path}")).json["Code"] == "OK"
    assert successors == expected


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
        assert (await get("master/db2"))["Key"]["Hostname"] == "db1", "the client adds no port to a cluster"
        assert ":3306" not in (await get("master/typo"))["Message"]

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

    def start(request: Any) -> recovery_pb2.StartRecoveryResponse:
        assert request.skip_hooks
        recorded.insert(0, recovery("new", key_from_proto(replica.endpoint).host))
        return recovery_pb2.StartRecoveryResponse(recovery=recorded[0])

    node.answers |= {
        "ListRecoveries": lambda _: recovery_pb2.ListRecoveriesResponse(recoveries=recorded),
        "StartRecovery": start,
    }
    async with node.behind_gateway() as port:
        path = f"/api/recover-lite/{key_from_proto(primary.endpoint).host}/{key_from_proto(primary.endpoint).port}"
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
    reached = recovery_pb2.TopologyChange(impact={"changes_nothing": True})
    node.answers["Relocate"] = lambda _: topology_pb2.RelocateResponse(change=reached)
    async with node.behind_gateway() as port:
        assert (await fetch(port, "/api/can-replicate-from/b/3306/a/3306")).json["Message"] == "true"


@pytest.mark.parametrize(
    ("path", "expected"),
    [("/api/clusters", False), ("/api/instance-slaves/a/1", False), ("/api/forget/a/1", True), ("/x", False)],
)
def test_routes_that_act_are_known(path: str, expected: bool) -> None:
    assert acts(path) is expected
