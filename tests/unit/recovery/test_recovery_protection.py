"""What a failover of each cluster would do now: the list, the metrics, and how many series a large fleet has."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from google.protobuf.duration_pb2 import Duration
from primacy.recovery.v1 import recovery_pb2 as pb

from services.discovery.metrics import make_gauges
from services.recovery.core.model.finding import PublishedPrimary
from services.recovery.core.model.plan import Loss, LossState, Plan
from services.recovery.integrations.protection_metrics import PERIOD_S, Protection, ProtectionWatch, pause_s
from services.recovery.node.state import NodeState
from services.shared.runtime.telemetry import Metrics
from services.shared.topology.key import InstanceKey
from tests.support.eventually import eventually
from tests.support.recovery.large_fleet import LargeFleet
from tests.support.recovery.topologies import NOW


def planned(primary: InstanceKey) -> Plan:
    loss = Loss(LossState.PROVEN_NONE)
    return Plan("", primary, primary, (), (), loss, estimated_time=timedelta(seconds=0.4))


def held_back(primary: PublishedPrimary) -> str:
    return "policy" if primary.alias == "shop1" else ""


def test_ten_thousand_servers_make_a_few_thousand_series() -> None:
    fleet, node_state, metrics = LargeFleet.of(10_000), NodeState(), Metrics()
    node_state.replace_topology(fleet.snapshot)
    node_state.change_primaries(fleet.published(), first=True)
    watch = ProtectionWatch(node_state, planned, held_back, lambda: NOW, metrics.meter("recovery"))
    for each in node_state.primaries.values():
        watch.evaluate(each)
    discovery: Any = SimpleNamespace(
        instances=lambda: list(fleet.snapshot.instances.values()),
        status=lambda: SimpleNamespace(pools=(), poll=timedelta(seconds=1)),
    )
    make_gauges(metrics.meter("discovery"), discovery, server_limit=500)
    text = metrics.text().decode()
    assert 'primacy_recovery_held_back{cluster="shop1",gate="policy"} 1.0' in text
    assert 'primacy_recovery_expected_outage_seconds{cluster="shop2"} 0.4' in text
    assert 'primacy_recovery_acknowledging_replicas{cluster="shop2"}' in text
    series = [line for line in text.splitlines() if not line.startswith("#")]
    assert len(series) < 5 * len(fleet.primaries), "a series for each server would make 10,000 more"


def test_list_leaves_out_what_is_not_known() -> None:
    assert Protection(1, None, None, 0, "policy").to_proto("c1") == pb.ClusterProtection(
        cluster_id="c1", promotable_replicas=1, held_back="policy"
    )
    assert Protection(2, 0.5, 0, 2).to_proto("c2") == pb.ClusterProtection(
        cluster_id="c2", promotable_replicas=2, expected_outage=Duration(nanos=500_000_000), expected_loss=0
    )


async def test_all_clusters_are_planned_soon_after_the_start() -> None:
    fleet, node_state, metrics = LargeFleet.of(120), NodeState(), Metrics()
    node_state.replace_topology(fleet.snapshot)
    node_state.change_primaries(fleet.published(), first=True)
    watch = asyncio.ensure_future(
        ProtectionWatch(node_state, planned, held_back, lambda: NOW, metrics.meter("recovery")).run()
    )
    await eventually(lambda: b'promotable_replicas{cluster="shop9"}' in metrics.text(), within=5)
    watch.cancel()


def test_first_plans_are_spread_over_a_minute_at_most() -> None:
    assert pause_s(250, planned=0) >= 0.2, "20 plans a second took 8 % of a core"
    assert max(clusters * pause_s(clusters, planned=0) for clusters in (3, 250)) <= PERIOD_S


def test_cluster_is_planned_again_only_after_a_change() -> None:
    fleet, node_state, metrics = LargeFleet.of(24), NodeState(), Metrics()
    node_state.replace_topology(fleet.snapshot)
    node_state.change_primaries(fleet.published(), first=True)
    plans: list[InstanceKey] = []
    gates, now = [""], [NOW]

    def plan_of(primary: InstanceKey) -> Plan:
        plans.append(primary)
        return planned(primary)

    watch = ProtectionWatch(node_state, plan_of, lambda _: gates[0], lambda: now[0], metrics.meter("recovery"))
    first, second = node_state.primaries.values()
    for each in (first, second, first):
        watch.evaluate(each)
    assert plans == [first.endpoint, second.endpoint]
    gates[0] = "policy"
    watch.evaluate(first)
    assert [each.held_back for each in watch.listed()] == ["policy", ""], "gates are checked without a plan"
    replica = fleet.snapshot.direct_replicas(first.endpoint)[0]
    node_state.change_topology(2, [replace(replica, read_only=False)], (), (), ())
    for each in (first, second):
        watch.evaluate(each)
    assert plans[2:] == [first.endpoint]
    now[0] += timedelta(minutes=10)
    watch.evaluate(second)
    assert plans[3:] == [second.endpoint], "positions have moved since"
