"""Draws `docs/console.png`: the web console shortly after a failover, with example data. `make console-picture`."""

from __future__ import annotations

import asyncio
import math
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from google.protobuf.duration_pb2 import Duration
from playwright.async_api import expect
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import journal_pb2, registry_pb2
from primacy.discovery.v1.discovery_pb2 import GetTopologyResponse
from primacy.recovery.v1 import health_pb2, policy_pb2, recovery_pb2
from primacy.topology.v1 import topology_pb2

from lab.browser import chromium
from lab.nodes.scripted_node import ScriptedNode, cluster_named

_PICTURE: Final = Path(__file__).with_name("console.png")
_WITHIN_MS: Final = 30_000
_SETTLED_MS: Final = 2_000
"""The cards move to their places for half a second, and the timeline requests its data."""
_FAILOVER_AGE: Final = timedelta(minutes=12)
_LAGS_S: Final = {9: 1, 10: 3, 11: 1, 37: 1, 38: 3, 39: 4, 40: 2}
"""Those of the last replica, by minutes before now."""
_STORY: Final = health_pb2.Story(
    now="writes work on shop-2.",
    why=["A failover now would promote shop-3, and lose nothing."],
    earlier="failed over 12 min ago, shop-1 -> shop-2, 0.4 s without writes, nothing lost.",
    nothing_lost=True,
)


def _servers() -> list[topology_pb2.Instance]:
    """Return a cluster whose first server has failed and rejoined, and whose second one is the primary."""
    failed, successor, _ = servers = cluster_named("shop", 2)
    successor.read_only, failed.read_only = False, True
    successor.semi_sync.CopyFrom(failed.semi_sync)
    failed.semi_sync.CopyFrom(topology_pb2.SemiSync(replica_enabled=True))
    failed.channels.append(successor.channels.pop())
    for server in servers:
        server.executed_gtid_set = f"{failed.server_uuid}:1-9000"
        for channel in server.channels:
            channel.source = successor.endpoint
    return servers


def _failover(failed: topology_pb2.Instance, successor: topology_pb2.Instance) -> journal_pb2.RecoveryRecord:
    recovery = recovery_pb2.Recovery(
        kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
        state=recovery_pb2.Recovery.STATE_SUCCEEDED,
        successor=successor.endpoint,
        outage=Duration(nanos=400_000_000),
    )
    record = journal_pb2.RecoveryRecord(
        recovery_id="1",
        cluster_id=failed.cluster_id,
        failed_instance=failed.endpoint,
        data=recovery.SerializeToString(),
    )
    record.register_time.FromDatetime(datetime.now(UTC) - _FAILOVER_AGE)
    record.close_time.CopyFrom(record.register_time)
    return record


def _health(servers: list[topology_pb2.Instance]) -> health_pb2.WatchHealthResponse:
    cluster = health_pb2.ClusterHealth(
        cluster_id=servers[0].cluster_id, verdict=health_pb2.VERDICT_HEALTHY, story=_STORY
    )
    cluster.conditions.add(type=Condition.TYPE_MONITORED, status=Condition.STATUS_TRUE)
    cluster.last_promotion.recovery_id = "1"
    for number, server in enumerate(servers):
        cluster.agents[server.endpoint].free_percent["/var/lib/mysql"] = 61 + number
        if server.channels:
            cluster.replicas.add(endpoint=server.endpoint, grade="GRADE_READY")
    return health_pb2.WatchHealthResponse(fleet=health_pb2.FleetHealth(verdict=cluster.verdict), changed=[cluster])


def _history_and_routers(servers: list[topology_pb2.Instance]) -> health_pb2.GetHealthResponse:
    response = health_pb2.GetHealthResponse()
    for name in ("web1", "web2"):
        response.routers.add(name=name, kind="HAProxy", cluster_ids=[servers[0].cluster_id])
    for age in reversed(range(60)):
        begin = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=age)
        lag, other_replica = timedelta(seconds=_LAGS_S.get(age, 0)), servers[age >= 12]
        sample = response.lag_history.add(begin_time=begin, lag=lag)
        sample.replica_lags[servers[-1].endpoint].FromTimedelta(lag)
        sample.replica_lags[other_replica.endpoint].FromSeconds(0)
        rate = 820 + 90 * math.sin(age / 5) + 70 * lag.seconds
        response.write_history.add(begin_time=begin, transactions_per_second=rate)
    return response


async def draw() -> None:
    """Draw the picture."""
    expect.set_options(timeout=_WITHIN_MS)
    failed, successor, *_ = shop = _servers()
    node = ScriptedNode(shop)
    node.first["WatchHealth"] = lambda: _health(shop)
    node.first["WatchRecords"] = lambda: journal_pb2.WatchRecordsResponse(changed=[_failover(failed, successor)])
    node.answers["GetHealth"] = lambda _: _history_and_routers(shop)
    snapshot = topology_pb2.TopologySnapshot(instances=shop)
    node.answers["GetTopology"] = lambda _: GetTopologyResponse(snapshot=snapshot)
    strict = registry_pb2.Policy(durability=registry_pb2.Policy.DURABILITY_STRICT)
    node.answers["GetPolicy"] = lambda _: policy_pb2.GetPolicyResponse(effective=strict)
    async with node.behind_gateway() as port, chromium() as browser:
        page = await browser.new_page(viewport={"width": 1200, "height": 1400}, device_scale_factor=1.5)
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.locator("[data-server]")).to_have_count(len(shop))
        await expect(page.locator(".timeline .term")).to_have_count(2)
        await page.wait_for_timeout(_SETTLED_MS)
        timeline = await page.locator(".timeline").bounding_box()
        assert timeline is not None
        height = timeline["y"] + timeline["height"] + 20
        await page.screenshot(path=_PICTURE, clip={"x": 0, "y": 0, "width": 1200, "height": height})


if __name__ == "__main__":
    asyncio.run(draw())
