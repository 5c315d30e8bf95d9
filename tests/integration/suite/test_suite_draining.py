"""Applications run through a switchover on real servers: with primacy's client, and behind HAProxy."""

import asyncio
import itertools
import time
from datetime import timedelta

import pymysql
import pytest
from primacy.recovery.v1.node_report_pb2 import GetNodeReportRequest, RouterReport
from primacy.recovery.v1.node_report_pb2_grpc import NodeReportServiceStub

from benchmarks.planned import installed, measure, switch_over
from lab import Flavor
from lab.eventually import eventually
from services.shared.runtime.config.nodes import Service


@pytest.mark.mysql
async def test_primacys_client_does_not_notice_a_switchover() -> None:
    async with installed(Flavor.MYSQL, node_count=1) as installation:
        await installation.suite.set_policy(client_drain_timeout=timedelta(seconds=5))  # The machine may be slow.
        metrics = await measure(installation, switch_over)
        reports = NodeReportServiceStub(installation.suite.node(1).channel(Service.RECOVERY))

        async def routers() -> list[int]:
            report = (await reports.GetNodeReport(GetNodeReportRequest(), timeout=10)).report
            return [router.state for router in report.routers]

        assert await eventually(routers, within=60) == [RouterReport.STATE_FOLLOWING]

    assert metrics["python"]["application_errors"] == 0
    assert [client["lost_acknowledged_writes"] for client in metrics.values()] == [0, 0]


@pytest.mark.mariadb
async def test_requests_with_their_own_connections_end_by_themselves() -> None:
    """As in Django: autocommit, a pause between two statements, and no validation or retry."""
    async with installed(Flavor.MARIADB, node_count=1) as installation:
        await installation.suite.set_policy(client_drain_timeout=timedelta(seconds=5))  # The machine may be slow.
        account, tls, ids = installation.fleet.credentials.app, installation.fleet.primary.tls, itertools.count(1)

        def request(work_s: float) -> None:
            connection = pymysql.connect(
                host="127.0.0.1",
                port=installation.proxy_port,
                user=account.user,
                password=account.password,
                ssl=tls,
                ssl_disabled=tls is None,
                autocommit=True,
            )
            with connection, connection.cursor() as cursor:
                cursor.execute("SELECT COUNT(*) FROM app.writes")
                time.sleep(work_s)
                cursor.execute("INSERT INTO app.writes (id) VALUES (%s)", (next(ids),))

        async def serve(work_s: float) -> None:
            while not switchover.done():
                await asyncio.to_thread(request, work_s)

        async with asyncio.TaskGroup() as tasks:
            switchover = tasks.create_task(switch_over(installation, may_be_partial=True))
            for work_s in (0.3, 0.7, 1.1, 1.9):
                tasks.create_task(serve(work_s))
