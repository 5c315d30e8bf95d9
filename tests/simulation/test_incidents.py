"""Incidents in a group of three nodes: they outlast its leader and its restart, and the report has their time."""

import pytest
from primacy.recovery.v1 import incident_pb2 as pb
from primacy.recovery.v1 import incident_pb2_grpc, report_pb2, report_pb2_grpc

from services.ctl.client import Api
from services.shared.runtime.config.nodes import Service
from tests.simulation import scripts
from tests.simulation.fleet import Fleet
from tests.simulation.script_steps import leader, next_write_s, restart_nodes, run, wait

INCIDENTS = Api(Service.RECOVERY, incident_pb2_grpc.IncidentServiceStub)
REPORTS = Api(Service.RECOVERY, report_pb2_grpc.ReportServiceStub)


async def list_incidents(fleet: Fleet, *, of_group: bool = False) -> list[pb.Incident]:
    response = await fleet.workstation.read(INCIDENTS, pb.ListIncidentsRequest())
    return [incident for incident in response.incidents if of_group != bool(incident.cluster_id)]


async def read_report(fleet: Fleet) -> report_pb2.ClusterReport:
    return (await fleet.workstation.read(REPORTS, report_pb2.GetReportRequest())).clusters[0]


def test_incident_outlasts_the_leader_and_a_restart_of_all_nodes() -> None:
    async def script(fleet: Fleet) -> None:
        primary = fleet.clusters[0].members[0]
        primary.kill()
        outage_s = await next_write_s(fleet)
        await wait(fleet, 30)
        (first,) = await list_incidents(fleet)
        former = leader(fleet)
        former.kill()
        await wait(fleet, 30)
        former.start()
        await wait(fleet, 20)
        await restart_nodes(fleet)
        await wait(fleet, 20)
        (continued,) = await list_incidents(fleet)
        assert (continued.incident_id, continued.HasField("end_time")) == (first.incident_id, False)

        primary.start()
        await wait(fleet, 120)
        await restart_nodes(fleet)
        (ended,) = await list_incidents(fleet)
        assert (ended.incident_id, ended.HasField("end_time"), ended.loss) == (first.incident_id, True, "none")
        assert ended.without_writes.ToMilliseconds() / 1000 == pytest.approx(outage_s, abs=2)
        (node_down,) = await list_incidents(fleet, of_group=True)
        assert (former.site in node_down.cause, node_down.HasField("end_time")) == (True, True)

    scripts.run(script, scripts.THREE, scripts.DEGRADING)


def test_all_time_without_automatic_recoveries_is_one_incident_and_unprotected() -> None:
    async def script(fleet: Fleet) -> None:
        await wait(fleet, 10)
        before = await read_report(fleet)
        await run(fleet, "setting set recoveries off --reason migration")
        await wait(fleet, 480)
        await run(fleet, "setting set recoveries on --reason done")
        await wait(fleet, 10)
        (incident,) = await list_incidents(fleet, of_group=True)
        assert not await list_incidents(fleet)
        assert (incident.effect, incident.unprotected.seconds) == (
            incident.EFFECT_NO_FAILOVER,
            pytest.approx(480, abs=2),
        )
        assert (await read_report(fleet)).unprotected.seconds - before.unprotected.seconds == pytest.approx(480, abs=2)

    scripts.run(script, scripts.THREE, scripts.DEGRADING, node_count=1)


@pytest.mark.xfail(strict=True, reason="if a node that has returned wins the election, it has not seen that time")
def test_time_without_a_quorum_is_stored_by_the_next_leader() -> None:
    async def script(fleet: Fleet) -> None:
        for node in fleet.nodes[1:]:
            node.kill()
        await wait(fleet, 40)
        fleet.nodes[1].start()
        await wait(fleet, 20)
        (incident,) = await list_incidents(fleet, of_group=True)
        assert "no leader" in incident.cause
        assert incident.unprotected.seconds == pytest.approx(42, abs=5)

    scripts.run(script, scripts.THREE, scripts.DEGRADING)


def test_setup_and_switchover_are_no_incident() -> None:
    async def script(fleet: Fleet) -> None:
        primary, replica, _ = fleet.clusters[0].members
        await wait(fleet, 30)
        await run(fleet, f"switchover {primary.key} --to {replica.key}")
        await wait(fleet, 30)
        assert not [*await list_incidents(fleet), *await list_incidents(fleet, of_group=True)]

    scripts.run(script, scripts.THREE, node_count=1, has_default_durability=True)
