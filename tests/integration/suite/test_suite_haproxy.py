"""Applications behind a real HAProxy reach the primary through a switchover and a failover, and never two servers.

The switchover is requested as `orchestrator-client` does it. A ProxySQL follows the same changes.
"""

import asyncio
import json
import signal
import time
from datetime import timedelta
from pathlib import Path

import pymysql
import pytest

from lab import Flavor, Lab, LabInstance
from lab.busy import cpu_quota
from lab.eventually import eventually
from lab.haproxy import RoutedWriter
from lab.nodes.behind_haproxy import Routed, behind_haproxy, haproxy_of
from lab.nodes.outcome import protect
from lab.nodes.suite import Suite
from lab.pooled_application import through_proxy
from services.shared.registry.policy import Policy
from services.shared.replication.data_age import DEFAULT_MAX_LAG
from services.shared.runtime.config.nodes import Service
from services.shared.topology.convert import instance_from_proto
from tests.support.http import fetch
from tests.support.proxysql import lab_proxysql


async def _lose_quorum_then_replica(suite: Suite, routed: Routed, replica: LabInstance) -> None:
    """Without consensus, the primary is kept exactly while its replica can be seen to follow it."""
    node, primary = suite.node(1), routed.up()

    async def have_recoveries_ended() -> bool:
        return all(recovery.HasField("end_time") for recovery in await node.recoveries())

    async def is_seen_to_follow() -> bool:
        seen = instance_from_proto((await node.instances())[replica.endpoint])
        return seen.replicating and list(map(str, seen.sources)) == primary

    await eventually(have_recoveries_ended, within=30)
    await eventually(is_seen_to_follow, within=30)
    node.processes[Service.CONSENSUS].signal(signal.SIGSTOP)
    until = time.monotonic() + Policy().failure_timeout.total_seconds()
    await eventually(lambda: routed.up() != primary or time.monotonic() > until, within=20)
    assert routed.up() == primary, suite.logs()
    replica.stop()
    await eventually(lambda: not routed.up(), within=60, message=suite.logs)  # It may degrade, so after 30 s.
    replica.resume()
    await eventually(lambda: routed.up() == primary, within=20, message=suite.logs)
    node.processes[Service.CONSENSUS].signal(signal.SIGCONT)


@pytest.mark.mysql
async def test_applications_follow_the_primary(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        first, second = fleet.primary, fleet["r1"]
        async with lab_proxysql() as proxysql:
            settings = {
                "PRIMACY_RECOVERY_PROXYSQL_SERVERS": f"127.0.0.1:{proxysql.port}",
                # The alias of a cluster that nobody has named.
                "PRIMACY_RECOVERY_PROXYSQL_HOSTGROUPS": json.dumps([f"{first.endpoint}=10"]),
            }
            async with Suite(fleet, tmp_path / "suite", nodes=1, settings=settings) as suite:
                await protect(suite, fleet)
                port = int(suite.node(1).node.endpoint(Service.GATEWAY).rpartition(":")[2])
                async with behind_haproxy(suite, fleet) as routed:
                    assert routed.up() == [first.endpoint]

                    takeover = f"/api/graceful-master-takeover-auto/{first.endpoint}/{second.host}/{second.port}"
                    done = (await fetch(port, takeover, timeout_s=60)).json
                    assert done["Code"] == "OK", done
                    assert done["Details"]["SuccessorKey"] == {"Hostname": second.host, "Port": second.port}
                    await eventually(lambda: routed.up() == [second.endpoint], within=20, message=suite.logs)
                    await eventually(lambda: routed.writer.servers()[-1] == second.port, within=20)

                    await suite.settled(fleet, primary=second)
                    second.kill()
                    await eventually(lambda: len(routed.writer.servers()) == 3, within=30, message=suite.logs)
                    assert routed.writer.servers()[:2] == [first.port, second.port]
                    third = routed.writer.servers()[-1]
                    assert routed.up() == [f"{first.host}:{third}"]
                    assert (await fetch(port, f"/primary/{routed.cluster}?instance={second.endpoint}")).status == 503

                    await _lose_quorum_then_replica(suite, routed, fleet["r2"] if third == first.port else first)

                await eventually(lambda: proxysql.online(10) == {f"{first.host}:{third}"}, within=20)


@pytest.mark.mariadb
async def test_reads_outlive_a_primary_that_is_not_replaced(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    replica, account = fleet["r1"], fleet.credentials.app
    async with Suite(fleet, tmp_path, nodes=1, policy="observe") as suite:

        async def is_silent_for_long() -> bool:
            (channel,) = (await suite.node(1).instances())[replica.endpoint].channels
            return channel.heartbeat_age.ToTimedelta() > DEFAULT_MAX_LAG + timedelta(seconds=6)

        await suite.settled(fleet)
        async with haproxy_of(suite, fleet) as (proxy, cluster, port):
            readers = f"{cluster}_replicas"
            await eventually(lambda: proxy.servers_up(readers) == [replica.endpoint], within=30, retry_on=OSError)
            session = await asyncio.to_thread(
                lambda: pymysql.connect(
                    host=replica.host, port=port + 1, user=account.user, password=account.password, ssl=replica.tls
                )
            )
            with session:
                with RoutedWriter(fleet.primary.endpoint, account, fleet.primary.tls) as writer:
                    await eventually(lambda: len(writer.acknowledged) > 20, within=30)
                    fleet.primary.kill()
                await eventually(is_silent_for_long, within=60)
                assert proxy.servers_up(readers) == [replica.endpoint]
                await asyncio.to_thread(session.query, "SELECT COUNT(*) FROM app.writes")

            replica.kill()
            await eventually(lambda: not proxy.servers_up(readers), within=60, message=lambda: proxy.log)


@pytest.mark.timeout(300)
@pytest.mark.mariadb
async def test_starved_nodes_interrupt_no_application(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    async with Suite(fleet, tmp_path, default_timers=True) as suite:
        await protect(suite, fleet, within=120)
        async with haproxy_of(suite, fleet) as (proxy, cluster, port):
            await eventually(lambda: proxy.servers_up(f"{cluster}_primary"), within=30, retry_on=OSError)
            pids = [process.pid for node in suite.nodes for process in node.processes.values()]
            with through_proxy(fleet, port) as application, cpu_quota(pids, cores=0.2):
                await asyncio.sleep(50)  # The length of the fault.
    assert application.acknowledged
    assert not application.errors, suite.logs()
