"""A primary responds until second 1, and misses its probes from then on."""

import errno
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from lab.nodes.registry_items import policy_item
from services.analysis.core.analyst import Analyst
from services.analysis.core.evidence import PeerVotes
from services.analysis.core.model import AnalysisLimits, Finding, PeerMessage, PeerVote, VoteChanges
from services.shared.registry.durability import AFTER_SYNC, NO_FALLBACK
from services.shared.registry.items import FLEET, Registry, Scope
from services.shared.registry.policy import Durability
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.reading import FailureKind
from services.shared.topology.server import SemiSync
from tests.unit.analysis.builders import (
    PRIMARY,
    State,
    a_primary,
    a_replica,
    a_topology,
    at,
    failed_reading,
    good_reading,
    with_channel,
)

LOST = a_replica(1, State.FAILING)
IDLE = with_channel(a_replica(1, heartbeat=0), heartbeat_period=timedelta(seconds=30))


@pytest.fixture
def analyst() -> Analyst:
    return Analyst(AnalysisLimits(), PeerVotes("node1", ["node2"]))


def probe(
    analyst: Analyst, seconds: float, replica: Instance, number: int = 0, kind: FailureKind = FailureKind.TIMEOUT
) -> Finding:
    reading = replace(failed_reading(seconds, 1), first_missed_time=at(1), error_number=number, failure_kind=kind)
    analyst.take(
        a_topology(replace(a_primary(), reading=reading), replace(replica, reading=good_reading(seconds))), at(seconds)
    )
    return analyst.findings()[0]


@pytest.mark.parametrize("number", [0, errno.EHOSTUNREACH, 2005, 2013])
def test_silent_primary_is_dead_at_the_end_of_the_timeout(analyst: Analyst, number: int) -> None:
    assert "failure timeout of 6 s" in probe(analyst, 6.9, LOST, number).description
    assert analyst.next_tick() == at(7)
    analyst.tick(at(7))
    assert analyst.findings()[0].actionable


@pytest.mark.parametrize(
    ("seen_s", "heartbeat_s", "end_s"),
    [
        pytest.param(9.9, 9, 15.9, id="its last response"),
        pytest.param(9.8, 9.95, 15.95, id="a later heartbeat"),
        pytest.param(3, 9, 15.75, id="not the time in which this node did not probe"),
    ],
)
def test_timeout_counts_from_the_last_sign_of_life(analyst, seen_s, heartbeat_s, end_s):
    def replica_at(seconds, heard_s):
        replica = with_channel(a_replica(1, heartbeat=heard_s), between_transactions=True)
        return replace(replica, reading=replace(good_reading(seconds), latency=timedelta()))

    analyst.take(a_topology(a_primary(), replica_at(9, 9)), at(9))
    for seconds in (12, 15.5):
        reading = replace(failed_reading(seconds, seen_s), first_missed_time=at(10), failure_kind=FailureKind.TIMEOUT)
        analyst.take(a_topology(replace(a_primary(), reading=reading), replica_at(seconds, heartbeat_s)), at(seconds))
    assert not analyst.findings()[0].actionable
    assert analyst.next_tick() == at(end_s)
    analyst.tick(at(end_s))
    assert analyst.findings()[0].actionable


def test_heartbeats_that_arrive_during_each_probe_are_signs_of_life(analyst: Analyst) -> None:
    primary = a_primary()
    for second in range(2, 25):
        heartbeat_s = min(second - 1, 20) - 0.01  # Just after the previous probe has read the last one.
        replica = with_channel(a_replica(1, heartbeat=heartbeat_s), between_transactions=True)
        reading = replace(good_reading(second), latency=timedelta(milliseconds=20))
        silent = replace(primary, reading=replace(failed_reading(second), first_missed_time=at(1)))
        analyst.take(a_topology(silent, replace(replica, reading=reading)), at(second))
    assert not analyst.findings()[0].actionable


def test_refused_connection_is_not_waited_for(analyst: Analyst) -> None:
    assert probe(analyst, 1, LOST, errno.ECONNREFUSED).actionable


def test_timeout_without_probes_proves_nothing(analyst: Analyst) -> None:
    probe(analyst, 2, LOST)
    analyst.tick(at(60))
    assert not analyst.findings()[0].actionable


@pytest.mark.parametrize("scope", [FLEET, Scope(cluster_id="c1"), Scope(instance=PRIMARY)])
def test_policy_sets_the_timeout(analyst: Analyst, scope: Scope) -> None:
    analyst.take_registry(Registry(policies={scope: policy_item(scope, failure_timeout=timedelta(seconds=2))}), at(0))
    assert [probe(analyst, seconds, LOST).actionable for seconds in (2.9, 3)] == [False, True]


_WAITING = SemiSync(
    clients=1,
    source_enabled=True,
    source_status=True,
    waits_without_replicas=True,
    timeout=NO_FALLBACK,
    wait_point=AFTER_SYNC,
)


@pytest.mark.parametrize(
    ("policy", "semi_sync", "timeout_s"),
    [
        ({"durability": Durability.STRICT}, _WAITING, 2.5),
        ({"durability": Durability.STRICT, "failure_timeout": timedelta(seconds=5)}, _WAITING, 5),
        ({"durability": Durability.STRICT}, replace(_WAITING, source_enabled=False), 6),
        ({"durability": Durability.STRICT}, replace(_WAITING, timeout=timedelta(seconds=10)), 6),
        ({"durability": Durability.STRICT}, SemiSync(), 6),
        ({"durability": Durability.STRICT_CROSS_SITE}, _WAITING, 6),
        ({"durability": Durability.SEMI_SYNC}, replace(_WAITING, timeout=timedelta(seconds=10)), 6),
        ({}, _WAITING, 6),
    ],
)
def test_default_is_shorter_only_while_a_strict_durability_is_in_force(
    analyst: Analyst, policy: dict[str, Any], semi_sync: SemiSync, timeout_s: float
) -> None:
    reading = replace(failed_reading(2), first_missed_time=at(1), failure_kind=FailureKind.TIMEOUT)
    primary = replace(a_primary(), reading=reading, semi_sync=semi_sync)
    analyst.take(a_topology(primary, replace(LOST, reading=good_reading(2))), at(2))
    analyst.take_registry(Registry(policies={FLEET: policy_item(FLEET, **policy)}), at(2))
    assert f"failure timeout of {timeout_s} s" in analyst.findings()[0].description


@pytest.mark.parametrize("number", [0, errno.ECONNREFUSED])
def test_idle_replica_gets_a_second_to_reconnect(analyst: Analyst, number: int) -> None:
    assert [probe(analyst, seconds, IDLE, number).connection_test_time for seconds in (2, 5.9, 6)] == [
        None,
        None,
        at(6),
    ]
    assert not probe(analyst, 7.5, with_channel(IDLE, io_state=ThreadState.OFF), number).actionable
    connecting = with_channel(IDLE, io_state=ThreadState.CONNECTING)
    assert [probe(analyst, seconds, connecting, number).actionable for seconds in (8, 8.9, 9)] == [False, False, True]


def test_connections_to_a_primary_that_is_known_to_be_alive_are_not_tested(analyst: Analyst) -> None:
    probe(analyst, 2, IDLE)
    assert not probe(analyst, 7, IDLE, 1040, FailureKind.SATURATED).connection_test_time
    assert not probe(analyst, 8, with_channel(IDLE, last_heartbeat_time=at(7))).connection_test_time
    healthy = VoteChanges((PeerVote(PRIMARY, FindingKind.NO_PROBLEM),))
    analyst.take_peer_message("node2", PeerMessage("node2", healthy, timedelta()), at(8), first=True)
    assert not probe(analyst, 20, IDLE).connection_test_time


def test_timeout_counts_from_the_last_heartbeat_of_a_replica(analyst: Analyst) -> None:
    for second in range(2, 23):
        assert probe(analyst, second, a_replica(1, heartbeat=second)).last_contact_time is None
    silent = a_replica(1, heartbeat=22)
    assert [probe(analyst, seconds, silent).actionable for seconds in (26, 27.9, 28)] == [False, False, True]
    assert analyst.findings()[0].last_contact_time == at(22)


def test_timeout_and_connection_test_count_from_the_last_part_of_a_large_transaction(analyst: Analyst) -> None:
    for second in range(2, 23):
        receiving = with_channel(IDLE, read_position=BinlogPosition("binlog.000001", second))
        probe(analyst, second, receiving)
    assert [probe(analyst, seconds, receiving).connection_test_time for seconds in (26, 27)] == [None, at(6)]
    assert [probe(analyst, seconds, LOST).actionable for seconds in (27.9, 28)] == [False, True]


def test_refused_connection_is_conclusive_right_after_a_sign_of_life(analyst: Analyst) -> None:
    for second in (2, 3):
        probe(analyst, second, a_replica(1, heartbeat=second))
    assert probe(analyst, 3.1, LOST, errno.ECONNREFUSED).actionable


def test_counters_that_may_have_changed_before_the_failure_do_not_prolong_the_wait(analyst: Analyst) -> None:
    """MariaDB's time of contact is that of the probe."""
    analyst.take(a_topology(a_primary(), a_replica(1, heartbeat=0)), at(0))
    probe(analyst, 3, a_replica(1, heartbeat=3))
    assert probe(analyst, 7, with_channel(LOST, last_heartbeat_time=at(7))).actionable


def test_time_in_which_no_replica_could_be_read_does_not_count(analyst: Analyst) -> None:
    primary = replace(a_primary(), reading=replace(failed_reading(20, 1), first_missed_time=at(1)))
    replica = replace(LOST, reading=replace(failed_reading(20), first_missed_time=at(3)))
    analyst.take(a_topology(primary, replica), at(20))
    assert [probe(analyst, seconds, LOST).actionable for seconds in (21, 24.9, 25)] == [False, False, True]
