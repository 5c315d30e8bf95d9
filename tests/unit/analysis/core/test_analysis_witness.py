"""What a verdict rests on is told with ages and limits."""

from copy import replace

import pytest
from primacy.analysis.v1.analysis_pb2 import Witness

from services.analysis.core.analyst import Analyst
from services.analysis.core.model import AnalysisLimits
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading, Suspicion, SuspicionCause
from tests.unit.analysis.builders import (
    PRIMARY,
    State,
    a_primary,
    a_replica,
    a_topology,
    at,
    failed_reading,
    good_reading,
)


def witnesses(*instances: Instance, seconds: float = 5) -> list[Witness]:
    """Return what a verdict about the primary rests on."""
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(*instances), at(1))
    explanation = analyst.explain(PRIMARY, at(seconds))
    assert explanation is not None
    return list(explanation.witnesses)


def test_the_instance_and_each_replica_are_told_with_their_ages() -> None:
    subject, one, two = witnesses(
        replace(a_primary(answers=False), reading=failed_reading(4, 3)), a_replica(2, State.FAILING), a_replica(1)
    )
    assert (subject.instance, subject.valid, subject.age.ToSeconds()) == (str(PRIMARY), False, 2)
    assert subject.seen == "the last probe failed: connection refused; read_only off"
    assert (one.instance, one.valid, one.age.ToSeconds()) == ("db1:3306", True, 5)
    assert one.seen == "it responds; IO thread on, SQL thread on; lag 0 s (limit 10 s)"
    assert two.seen == "it responds; IO thread connecting (error 2003), SQL thread on; lag 0 s (limit 10 s)"


@pytest.mark.parametrize(
    ("reading", "words"),
    [
        (Reading(), "never read"),
        (Reading(last_checked_time=at(1), error="no route"), "never read: no route"),
        (
            failed_reading(partial=True),
            "the last probe failed, after the server had answered some of its queries: connection refused",
        ),
        (replace(good_reading(), last_check_valid=False), "a probe has been hanging for longer than the limit"),
    ],
)
def test_each_way_not_to_answer_has_its_words(reading: Reading, words: str) -> None:
    subject, _ = witnesses(replace(a_primary(), read_only=None, reading=reading), a_replica(1))
    assert (subject.seen, subject.valid) == (words, False)


def test_silence_is_told_with_what_is_allowed_and_an_unknown_lag_as_unknown() -> None:
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(a_primary(), a_replica(1, heartbeat=0)), at(0))
    analyst.take(a_topology(a_primary(answers=False), a_replica(1, lag=None, heartbeat=0, seconds=4)), at(4))
    explanation = analyst.explain(PRIMARY, at(5))
    assert explanation is not None
    assert explanation.witnesses[1].seen.endswith("lag not known; received nothing for 4.0 s (2 s are allowed)")


def test_a_suspicion_is_told() -> None:
    suspected = replace(a_primary(), suspicion=Suspicion(at(1), None, SuspicionCause.CONNECTION_CLOSED))
    subject, _ = witnesses(suspected, a_replica(1))
    assert subject.seen.endswith("suspected since 12:00:01.000000 UTC: connection closed")
