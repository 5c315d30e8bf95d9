"""The metrics of hooks, stores and verifications."""

import re
from copy import replace
from datetime import timedelta

import pytest
from primacy.consensus.v1.cluster_pb2 import Verification
from primacy.recovery.v1.health_pb2 import ClusterHealth, FleetHealth

from services.recovery.controller.state import NodeState
from services.recovery.core.model.hooks import HookCall, HookFacts, HookOutcome, HookPoint
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.publish import StoreCommand
from services.recovery.integrations.health_metrics import add_health_gauges
from services.recovery.integrations.reporter import SideEffectMetrics, make_gauges
from services.shared.runtime.clock import boottime_ns, utc_now
from services.shared.runtime.telemetry.metrics import Metrics
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook
from tests.support.recovery.topologies import CLUSTER, NOW, RECOVERY, P

STORE = "etcd://127.0.0.1:2379"


def called(outcome: str) -> HookCall:
    facts = HookFacts(Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, start_time=NOW, fencing_token=7))
    return HookCall(hook(HookPoint.PRE_FAILOVER, outcome), facts, "key")


async def answer(call: HookCall) -> HookOutcome:
    return HookOutcome(call.hook.name == "good", "said so")


async def test_calls_of_hooks_and_stores_are_counted_by_outcome() -> None:
    metrics = Metrics()
    calls = SideEffectMetrics(metrics.meter("recovery"))
    counted = calls.of_hooks(answer)
    for name in ("good", "good", "bad"):
        assert (await counted(called(name))).succeeded is (name == "good")
    companion = FakeCompanion()
    companion.failing[STORE] = 1
    execute = calls.of_stores(companion.execute)
    command = StoreCommand(Step(1, StepKind.STORE, subject=STORE), RECOVERY)
    until = boottime_ns() + 10**10
    states = [(await execute(replace(command), FakeLease(7).guard().for_step(until))).state for _ in range(2)]
    assert states == [StepState.FAILED, StepState.DONE]
    text = metrics.text().decode()
    assert 'primacy_recovery_hook_seconds_count{hook="pre_failover/good",outcome="succeeded"} 2.0' in text
    assert 'primacy_recovery_hook_seconds_count{hook="pre_failover/bad",outcome="failed"} 1.0' in text
    for outcome in ("succeeded", "failed"):
        assert f'primacy_recovery_store_seconds_count{{outcome="{outcome}",store="{STORE}"}} 1.0' in text


def test_gauges_are_read_when_they_are_asked_for() -> None:
    metrics, right = Metrics(), {STORE: False}
    make_gauges(metrics.meter("recovery"), lambda: right, lambda: 2, lambda: 3)
    assert f'primacy_recovery_store_right{{store="{STORE}"}} 0.0' in metrics.text().decode()
    right[STORE] = True
    text = metrics.text().decode()
    assert f'primacy_recovery_store_right{{store="{STORE}"}} 1.0' in text
    assert "primacy_recovery_open 2.0" in text
    assert "primacy_recovery_blocked 3.0" in text


@pytest.mark.parametrize(
    ("verification", "result", "age_days"),
    [
        (Verification(state=Verification.STATE_RUNNING), "running", 3),
        (Verification(state=Verification.STATE_EQUAL), "equal", 1),
        (Verification(state=Verification.STATE_EQUAL, tables=["orders"]), "incomplete", 1),
        (Verification(state=Verification.STATE_DIFFERENT, tables=["orders"]), "different", 1),
    ],
)
def test_verification_has_an_age_and_is_equal_only_for_all_tables(
    verification: Verification, result: str, age_days: int
) -> None:
    metrics, cluster = Metrics(), ClusterHealth(name="shop")
    recorded = cluster.planned_work.verifications.add(replica="a:3306")
    recorded.MergeFrom(verification)
    recorded.begin_time.FromDatetime(utc_now() - timedelta(days=3))
    if recorded.state != Verification.STATE_RUNNING:
        recorded.end_time.FromDatetime(utc_now() - timedelta(days=1))
    add_health_gauges(metrics.meter("recovery"), NodeState(), FleetHealth, lambda: [cluster])

    ((labels, age_s),) = re.findall(r"primacy_recovery_verification_age_seconds\{(.*)\} (.*)", metrics.text().decode())
    assert labels == f'cluster="shop",replica="a:3306",result="{result}"'
    assert timedelta(seconds=float(age_s)).days == age_days


def test_only_a_degraded_cluster_has_a_time_of_degradation() -> None:
    metrics, clusters = Metrics(), [ClusterHealth(name="shop"), ClusterHealth(name="blog")]
    clusters[0].degrade_time.FromDatetime(utc_now() - timedelta(days=2))
    add_health_gauges(metrics.meter("recovery"), NodeState(), FleetHealth, lambda: clusters)

    ((labels, age_s),) = re.findall(r"primacy_recovery_degraded_seconds\{(.*)\} (.*)", metrics.text().decode())
    assert 'cluster="shop"' in labels
    assert timedelta(seconds=float(age_s)).days == 2


def test_labels_of_clusters_can_be_joined() -> None:
    labels = {"shop": {"team": 'pay"ments', "cost-center": "7"}, "blog": {"tier": "2"}, "other": {}}
    metrics, clusters = Metrics(), [ClusterHealth(name=name, labels=own) for name, own in labels.items()]
    add_health_gauges(metrics.meter("recovery"), NodeState(), FleetHealth, lambda: clusters)

    series = re.findall(r"primacy_recovery_cluster_labels\{(.*)\} 1.0", metrics.text().decode())
    assert sorted(re.sub(r',\w+=""', "", text) for text in series) == [
        'cluster="blog",label_tier="2"',
        r'cluster="shop",label_cost_center="7",label_team="pay\"ments"',
    ]
