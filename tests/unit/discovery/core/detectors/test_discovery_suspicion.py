import asyncio
from copy import replace
from datetime import timedelta

import pytest

from services.discovery.core.detectors.suspicion import (
    SETTLED_WAIT_MS,
    Burst,
    extract_evidence,
    find_suspects,
    with_evidence,
)
from services.discovery.core.model import ProbeFailure, ProbeResult
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.reading import EvidenceKind, FailureKind, Reading, Suspicion, SuspicionCause
from tests.unit.discovery.fleets import REFUSED, TIMED_OUT, at, instance, key, result
from tests.unit.discovery.watched_fleet import Watched, run_virtually

S = 1_000_000_000
P, R1, R2 = key("p"), key("r1"), key("r2")
ON = {name: instance(name, "p") for name in ("r1", "r2")}
OFF = {name: instance(name, "p", io=ThreadState.CONNECTING, io_errno=2003) for name in ("r1", "r2")}


def burst(*results: ProbeResult) -> Burst:
    made = Burst(P, 10 * S, 2 * S, 15 * S)
    for one in results:
        made.record_result(one)
    return made


def found(outcome: Instance | ProbeFailure, of: str = "", at_s: float = 10.05) -> ProbeResult:
    return result(outcome, of=of, at_s=at_s)


@pytest.mark.parametrize(
    ("results", "over"),
    [
        pytest.param([], False, id="nothing_known"),
        pytest.param([found(instance("p"))], True, id="answers"),
        pytest.param([found(instance("p"), at_s=10.001)], False, id="answered_a_question_from_before"),
        pytest.param([found(REFUSED, "p")], False, id="refused_and_replicas_unheard"),
        pytest.param([found(REFUSED, "p"), found(OFF["r1"]), found(ON["r2"])], False, id="one_still_receives"),
        pytest.param([found(REFUSED, "p"), found(OFF["r1"]), found(OFF["r2"])], True, id="gone_for_everybody"),
        pytest.param([found(REFUSED, "p"), found(OFF["r1"]), found(REFUSED, "r2")], True, id="other_replica_dead"),
        pytest.param([found(TIMED_OUT, "p"), found(OFF["r1"]), found(OFF["r2"])], False, id="hung"),
        pytest.param(
            [found(REFUSED, "p"), found(OFF["r1"]), found(OFF["r2"]), found(ON["r1"], at_s=10.1)],
            False,
            id="receives_again",
        ),
    ],
)
def test_burst_goes_on_until_the_picture_is_clear(results: list[ProbeResult], over: bool) -> None:
    assert burst(*results).is_over(int(10.2 * S), [R1, R2]) is over


@pytest.mark.parametrize(
    ("results", "end_s"),
    [
        pytest.param([], 12, id="nothing_heard"),
        pytest.param([found(TIMED_OUT, "p"), found(OFF["r1"]), found(OFF["r2"])], 25, id="silent_and_may_return"),
        pytest.param([found(TIMED_OUT, "p"), found(ON["r1"]), found(OFF["r2"])], 25, id="hung_and_one_receives"),
    ],
)
def test_burst_ends_when_time_is_up(results: list[ProbeResult], end_s: int) -> None:
    made = burst(*results)
    assert not made.is_over(end_s * S - 1, [R1, R2])
    assert made.is_over(end_s * S, [R1, R2])


def test_refusing_instance_without_replicas_is_a_clear_picture() -> None:
    assert burst(found(REFUSED, "p")).is_over(int(10.1 * S), [])


def test_pauses_grow_and_are_long_for_those_who_said_all() -> None:
    made = burst(found(ON["r1"]), found(OFF["r2"]))
    waits = [made.compute_wait_ms(R1, probed) for probed in range(1, 30)]
    assert waits == sorted(waits)
    assert waits[0] <= 15
    assert made.compute_wait_ms(R2, 1) == SETTLED_WAIT_MS
    made.record_result(found(ON["r2"], at_s=10.2))
    assert made.compute_wait_ms(R2, 1) < SETTLED_WAIT_MS


def test_late_node_repeats_clear_results_less_often() -> None:
    refused = found(REFUSED)
    waits = [
        burst(replace(refused, late_ns=late_ms * 1_000_000)).compute_wait_ms(refused.key, 1)
        for late_ms in (0, 50, 5000)
    ]
    assert waits == [SETTLED_WAIT_MS, 550, 1000]


def seen(one: Instance, *, valid: bool = True) -> Instance:
    return replace(one, reading=Reading(at(0), at(0), at(0), last_check_valid=valid))


@pytest.mark.parametrize(
    ("old", "new", "suspected"),
    [
        pytest.param(seen(instance("p")), seen(instance("p"), valid=False), {P}, id="no_longer_answers"),
        pytest.param(seen(instance("p"), valid=False), seen(instance("p"), valid=False), set(), id="known_to_be_dead"),
        pytest.param(None, seen(instance("p"), valid=False), set(), id="never_answered"),
        pytest.param(seen(ON["r1"]), seen(OFF["r1"]), {P}, id="replica_lost_its_source"),
        pytest.param(seen(OFF["r1"]), seen(OFF["r1"]), set(), id="had_lost_it_before"),
        pytest.param(
            seen(ON["r1"]), seen(instance("r1", "p", io=ThreadState.OFF)), set(), id="replica_was_stopped_by_somebody"
        ),
        pytest.param(
            seen(ON["r1"]), seen(instance("r1", "p", io=ThreadState.OFF, io_errno=1236)), {P}, id="replica_gave_up"
        ),
        pytest.param(seen(ON["r1"]), seen(instance("r1", "r2")), set(), id="replica_was_moved"),
        pytest.param(seen(ON["r1"]), seen(ON["r1"]), set(), id="all_is_well"),
    ],
)  # fmt: skip
def test_who_becomes_suspect(old: Instance | None, new: Instance, suspected: set[object]) -> None:
    assert find_suspects(old, new).keys() == suspected


def hearing(age_s: float, period_s: float = 1) -> Instance:
    channel = replace(
        ON["r1"].channels[0], heartbeat_age=timedelta(seconds=age_s), heartbeat_period=timedelta(seconds=period_s)
    )
    return seen(replace(ON["r1"], channels=(channel,)))


def test_source_that_is_heard_no_more_becomes_suspect_once() -> None:
    assert find_suspects(hearing(1.5), hearing(2.5)) == {P: SuspicionCause.HEARTBEAT_OVERDUE}
    assert find_suspects(hearing(2.5), hearing(3.5)) == {}
    assert find_suspects(hearing(0.5), hearing(1.5)) == {}


STOPPED = instance("r1", "p", io=ThreadState.OFF)


@pytest.mark.parametrize(
    ("probed", "kind", "number"),
    [
        pytest.param(found(instance("p")), EvidenceKind.ANSWERED, 0, id="we_reach_it"),
        pytest.param(found(REFUSED, "p"), EvidenceKind.REFUSED, 111, id="it_refuses_us"),
        pytest.param(found(TIMED_OUT, "p"), EvidenceKind.TIMED_OUT, 0, id="it_hangs"),
        pytest.param(
            found(ProbeFailure(FailureKind.SATURATED, 1040, "full"), "p"), EvidenceKind.ANSWERED, 1040, id="it_is_full"
        ),
        pytest.param(found(ON["r1"]), EvidenceKind.RECEIVES, 0, id="replica_receives"),
        pytest.param(found(hearing(3)), EvidenceKind.SILENT, 0, id="replica_hears_nothing"),
        pytest.param(found(OFF["r1"]), EvidenceKind.LOST_SOURCE, 2003, id="replica_has_lost_it"),
        pytest.param(found(STOPPED), EvidenceKind.STOPPED, 0, id="replica_was_stopped"),
        pytest.param(found(TIMED_OUT, "r1"), EvidenceKind.OBSERVER_NOT_READ, 0, id="replica_hangs"),
        pytest.param(found(instance("r9", "q")), None, 0, id="no_replica_of_it"),
        pytest.param(found(REFUSED, "r9"), None, 0, id="stranger_fails"),
    ],
)
def test_what_a_probe_says_about_a_suspect(probed: ProbeResult, kind: EvidenceKind | None, number: int) -> None:
    known = {R1: ON["r1"]}.get(probed.key)
    evidence = extract_evidence(probed, P, known)
    assert (evidence.kind if evidence else None) is kind
    assert (evidence.error_number if evidence else 0) == number
    assert evidence is None or evidence.observer == (None if probed.key == P else probed.key)


def test_newest_of_each_observer_is_kept_in_the_order_of_time() -> None:
    suspicion = Suspicion(at(10))
    for number, probed in enumerate((found(REFUSED, "p"), found(ON["r1"]), found(OFF["r2"]), found(OFF["r1"]))):
        evidence = extract_evidence(replace(probed, finish_time=at(10 + number)), P, None)
        assert evidence is not None
        suspicion = with_evidence(suspicion, evidence)
    assert [one.observer for one in suspicion.evidence] == [None, R2, R1]
    assert suspicion.evidence[-1].kind is EvidenceKind.LOST_SOURCE


def test_evidence_of_a_burst_is_shown_until_it_is_complete_and_a_while_after() -> None:
    async def work() -> None:
        replicas = [instance(name, "p") for name in ("r1", "r2")]
        async with Watched(instance("p"), *replicas) as watched:
            watched.prober.answers[P] = REFUSED
            watched.poller.suspect(P, SuspicionCause.CONNECTION_CLOSED)
            await asyncio.sleep(0.3)
            during = watched.topology.instances[P].suspicion
            assert during is not None
            assert (during.cause, during.complete_time) == (SuspicionCause.CONNECTION_CLOSED, None)
            assert {one.kind for one in during.evidence} == {EvidenceKind.REFUSED, EvidenceKind.RECEIVES}
            (cluster,) = watched.topology.clusters.values()
            assert cluster.suspect_count == 1
            for name in ("r1", "r2"):
                watched.prober.answers[key(name)] = instance(name, "p", io=ThreadState.CONNECTING, io_errno=2003)
            await asyncio.sleep(0.5)
            after = watched.topology.instances[P].suspicion
            assert after is not None
            assert after.complete_time is not None
            assert [one.kind for one in after.evidence].count(EvidenceKind.LOST_SOURCE) == 2
            assert watched.topology.clusters[cluster.cluster_id].suspect_count == 0
            watched.prober.answers[P] = instance("p")
            await asyncio.sleep(700)
            assert watched.topology.instances[P].suspicion is None

    run_virtually(work())


def test_replica_is_asked_again_when_it_has_heard_nothing_for_too_long() -> None:
    made = burst(found(hearing(1.95)))
    assert made.compute_wait_ms(R1, 20) == 51, "two periods of a second, and a moment"
    made.record_result(found(hearing(2.01)))
    assert made.compute_wait_ms(R1, 20) == 250, "it says so already"
    made.record_result(found(hearing(1.999)))
    assert made.compute_wait_ms(R1, 20) == 10
