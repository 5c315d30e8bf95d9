"""For how long commits wait for a replica, and when they wait for it again."""

import errno
from copy import replace
from datetime import timedelta

import pytest
from primacy.consensus.v1.registry_pb2 import DurabilityState

from lab.nodes.registry_items import policy_item
from services.recovery.core.model.cluster.commit_stalls import CommitStalls, WaitSample
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.procedures.durability.degradation import compute_degrade_deadline, is_on_probation
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.registry.items import FLEET, Registry
from services.shared.registry.policy import effective_policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.convert import key_to_proto
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    key,
    primary,
    record_of,
    replica,
)

SECOND = timedelta(seconds=1)
STATES = {
    "ended": {"reading": replace(UNREADABLE, error_number=errno.ECONNREFUSED)},
    "silent": {"reading": UNREADABLE},
    "stopped": {"io_state": ThreadState.OFF},
    "connecting": {"io_state": ThreadState.CONNECTING},
    "running": {"io_state": ThreadState.ON},
}


def cluster_with(states, stalls, degrade_time=None, **values):
    replicas = [replica(f"r{number}", **STATES[state]) for number, state in enumerate(states.split(), start=1)]
    remembered = DurabilityState(
        cluster_id=CLUSTER, strict=True, acknowledgers=[key_to_proto(server.key) for server in replicas]
    )
    registry = Registry(
        policies={FLEET: policy_item(FLEET, **values)} if values else {},
        durability={CLUSTER: remembered},
        group_version=MAX_GROUP_VERSION,
    )
    source = primary(reading=READ, semi_sync=SEMI_SYNC)
    return cluster_of(
        source,
        *replicas,
        record=replace(record_of(source, *replicas), degrade_time=degrade_time),
        policy=effective_policy(registry, CLUSTER),
        remembered=remembered,
        commit_stalls={P: stalls},
    )


def samples(stall_s, run_s, count, *, start=NOW, is_nearly_full=False):
    """Yield ten samples a second of a busy primary, on which a commit always waits."""
    acknowledged_count, time = 0, start
    for _ in range(count):
        for tick in range(round(10 * (stall_s + run_s))):
            acknowledged_count += tick == 0 or tick >= round(10 * stall_s)
            yield WaitSample(time, acknowledged_count, is_waiting=True, is_nearly_full=is_nearly_full)
            time += SECOND / 10


def stalled(length_s, stalls=None, **facts):
    stalls = stalls or CommitStalls()
    for sample in samples(length_s + 0.1, 0, 1, **facts):
        stalls = stalls.with_sample(sample)
    return stalls


def first_degradation_s(all_samples, **values):
    stalls = CommitStalls()
    for sample in all_samples:
        stalls = stalls.with_sample(sample)
        deadline = compute_degrade_deadline(cluster_with("running", stalls, **values), P)
        if deadline is not None and deadline <= sample.time:
            return (sample.time - NOW) / SECOND
    return None


@pytest.mark.parametrize(
    ("states", "values", "wait_s"),
    [
        ("ended", {}, 0.2),
        ("stopped", {}, 0.2),
        ("ended stopped", {}, 0.2),
        ("silent", {}, 2.5),
        ("connecting", {}, 2.5),
        ("running", {}, 2.5),
        ("ended silent", {}, 2.5),
        ("silent", {"failure_timeout": 8 * SECOND}, 8),
        ("ended", {"failure_timeout": 8 * SECOND}, 0.2),
        ("ended", {"degrade_after": 7 * SECOND}, 7),
        ("ended", {"degrade_after": 2.5 * SECOND}, 2.5),
        ("ended", {"degrade_after": timedelta()}, None),
    ],
)
def test_commits_wait_only_for_a_replica_that_may_come(states, values, wait_s):
    deadline = compute_degrade_deadline(cluster_with(states, stalled(0.1), **values), P)
    assert deadline == (wait_s and NOW + wait_s * SECOND)


def test_replica_that_refuses_only_this_node_causes_no_degradation():
    stalls = CommitStalls()
    for sample in samples(0, 3, 1):
        stalls = stalls.with_sample(sample)
        assert compute_degrade_deadline(cluster_with("ended", stalls), P) is None


def test_replica_that_a_recovery_has_stopped_is_waited_for():
    cluster = cluster_with("stopped", stalled(0.1))
    assert compute_degrade_deadline(cluster, P, changing={key("r1")}) == NOW + 2.5 * SECOND


@pytest.mark.parametrize("state", ["running", "stopped"])
def test_replica_that_is_not_recorded_yet_is_waited_for(state):
    cluster = cluster_with(state, stalled(0.1))
    cluster.remembered.ClearField("acknowledgers")
    assert compute_degrade_deadline(cluster, P, changing={key("r1")}) == NOW + 2.5 * SECOND


def test_commits_do_not_wait_until_the_server_is_full():
    assert first_degradation_s(samples(9, 0, 1, is_nearly_full=True)) == 0.5
    assert first_degradation_s(samples(0.3, 0.3, 50, is_nearly_full=True)) is None
    assert first_degradation_s(samples(9, 0, 1, is_nearly_full=True), degrade_after=7 * SECOND) == 7


@pytest.mark.parametrize(("stall_s", "run_s"), [(3.2, 0.3), (2, 0.3), (0.8, 0.2), (2, 1)])
def test_replica_that_stalls_commits_most_of_the_time_causes_a_degradation(stall_s, run_s):
    assert first_degradation_s(samples(stall_s, run_s, 20)) < 10
    assert first_degradation_s(samples(stall_s, run_s, 20), degrade_after=5 * SECOND) is None


@pytest.mark.parametrize(("stall_s", "run_s"), [(0, 1), (0.4, 0.1), (1, 3), (2, 4)])
def test_load_and_occasional_stalls_cause_none(stall_s, run_s):
    assert first_degradation_s(samples(stall_s, run_s, 30)) is None


def probation_s(stalls, degrade_time, **values):
    cluster = cluster_with("running", stalls, degrade_time, **values)
    return next(s for s in range(999) if not is_on_probation(Situation(cluster, P, degrade_time + s * SECOND)))


def test_probation_doubles_with_each_relapse_and_is_forgotten():
    stalls, lengths = CommitStalls(), []
    for minute in (0, 1, 2, 3, 4, 5, 30):
        start = NOW + minute * 60 * SECOND
        stalls = stalled(3, stalls.with_sample(WaitSample(start, 0)), start=start)
        lengths.append(probation_s(stalls, start + 3 * SECOND))
        stalls = stalls.with_degradation(start + 3 * SECOND)
    assert lengths == [5, 10, 20, 40, 60, 60, 5]


def test_probation_begins_again_when_the_replica_lags():
    stalls = stalled(3).with_degradation(NOW + 3 * SECOND)
    assert probation_s(replace(stalls, lag_time=NOW + 103 * SECOND), NOW + 3 * SECOND) == 105


def test_new_leader_keeps_the_replica_on_probation():
    stalls = CommitStalls.for_unseen_degradation(NOW, NOW + 100 * SECOND)
    assert probation_s(stalls, NOW) == 105


def test_no_probation_after_a_crash_a_drain_or_with_a_fixed_delay():
    assert probation_s(stalled(0.3), NOW + SECOND) == 0
    assert probation_s(stalled(3), NOW + 60 * SECOND) == 0
    assert probation_s(stalled(3), NOW + 3 * SECOND, degrade_after=3 * SECOND) == 0
