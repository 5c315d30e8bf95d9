"""Applications with pools run through a switchover on real servers: with primacy's client, and behind HAProxy."""

from __future__ import annotations

from datetime import timedelta

import pytest
from primacy.recovery.v1.node_report_pb2 import GetNodeReportRequest, RouterReport
from primacy.recovery.v1.node_report_pb2_grpc import NodeReportServiceStub

from benchmarks.planned import installed, measure, switch_over
from lab import Flavor
from lab.eventually import eventually
from services.shared.runtime.nodes import Service


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_primacys_client_does_not_notice_a_switchover(flavor: Flavor) -> None:
    async with installed(flavor, node_count=1) as installation:
        await installation.suite.set_policy(client_drain_timeout=timedelta(seconds=5))  # The machine may be slow.
        metrics = await measure(installation, switch_over)
        reports = NodeReportServiceStub(installation.suite.node(1).channel(Service.RECOVERY))

        async def routers() -> list[int]:
            report = (await reports.GetNodeReport(GetNodeReportRequest(), timeout=10)).report
            return [router.state for router in report.routers]

        assert await eventually(routers, within=60) == [RouterReport.STATE_FOLLOWING]

    assert metrics["python"]["application_errors"] == 0
    assert [client["lost_acknowledged_writes"] for client in metrics.values()] == [0, 0]
