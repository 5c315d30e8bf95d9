"""Which skip traces are drift, and what the first publication after a restore keeps."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.skips import (
    as_rebuilt,
    has_unchecked_restart,
    may_have_skipped,
    with_skip_trace,
    without_unchecked_restart,
)
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.servers.record import MemberRecord, StopCause
from services.recovery.core.rules.decision.notes import build_publication_notes
from services.shared.topology.channel import ThreadState
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor
from tests.support.recovery.topologies import (
    CLUSTER,
    cluster_of,
    mariadb_primary,
    mariadb_replica,
    planned,
    primary,
    record_of,
    replica,
    with_facts,
)

A, STOPPED = replica("a", io_state=ThreadState.ON), replica("a", io_state=ThreadState.OFF)
RECORD = MemberRecord(A.server_uuid, A.key, Role.REPLICA)


@pytest.mark.parametrize(
    ("flavor", "trace", "facts", "expected"),
    [
        pytest.param(Flavor.MYSQL, "10:01", {"skip_trace": "10:00"}, True, id="a further error"),
        pytest.param(Flavor.MYSQL, "10:00", {"skip_trace": "10:00"}, False, id="the same error"),
        pytest.param(Flavor.MYSQL, "", {"skip_trace": "10:00"}, False, id="it has left the log"),
        pytest.param(Flavor.MYSQL, "10:00", {"stop_cause": StopCause.CONFLICT}, False, id="a probe has seen it"),
        pytest.param(Flavor.MYSQL, "10:00", {"role": Role.PRIMARY}, False, id="the primary"),
        pytest.param(Flavor.MARIADB, "7/12", {"skip_trace": "7/1"}, True, id="further starts"),
        pytest.param(Flavor.MARIADB, "8/2", {"skip_trace": "7/"}, True, id="another process"),
        pytest.param(Flavor.MARIADB, "8/gap", {"skip_trace": "7/"}, True, id="a gap in the log"),
        pytest.param(Flavor.MARIADB, "8/gap", {"drift": (Drift(Cause.FILTERED),)}, False, id="the gap of a filter"),
        pytest.param(Flavor.MARIADB, "8-searching", {}, False, id="the log is being searched"),
        pytest.param(Flavor.MARIADB, "8-unchecked", {}, False, id="the log proves nothing"),
    ],
)
def test_only_a_new_trace_is_suspicious(flavor: Flavor, trace: str, facts: dict[str, Any], expected: bool) -> None:
    assert may_have_skipped(replace(RECORD, **facts), replace(A, flavor=flavor, skip_trace=trace)) is expected


def test_start_of_a_thread_that_was_seen_stopped_is_excused_once() -> None:
    record = with_skip_trace(RECORD, replace(STOPPED, skip_trace="7/2"))
    started = replace(A, flavor=Flavor.MARIADB, skip_trace="7/3")
    assert not may_have_skipped(record, started)
    assert may_have_skipped(with_skip_trace(record, started), replace(started, skip_trace="7/4"))


def test_unchecked_restart_is_recorded_until_the_rows_are_compared() -> None:
    restarted = replace(STOPPED, flavor=Flavor.MARIADB, skip_trace="7-unchecked")
    record = with_skip_trace(RECORD, restarted)
    for later_trace in ("", "8-searching"):
        assert has_unchecked_restart(with_skip_trace(record, replace(restarted, skip_trace=later_trace)))
    assert may_have_skipped(record, replace(restarted, skip_trace="7/1")), "its stopped thread excuses no skip"

    compared = without_unchecked_restart(record)
    assert not has_unchecked_restart(with_skip_trace(compared, restarted))
    assert has_unchecked_restart(with_skip_trace(compared, replace(restarted, skip_trace="8-unchecked")))


def test_gap_counts_only_once_if_another_leader_cannot_list_it() -> None:
    with_gap = replace(A, flavor=Flavor.MARIADB, process=7, skip_trace="7/gap")
    record = with_skip_trace(with_skip_trace(RECORD, with_gap), replace(with_gap, skip_trace="7-unchecked"))
    assert not has_unchecked_restart(record)
    assert not may_have_skipped(record, with_gap)


@pytest.mark.parametrize("trace", ["7-unchecked", "7/2"])
def test_rebuild_needs_no_verification(trace: str) -> None:
    copy = replace(A, flavor=Flavor.MARIADB, process=8, skip_trace="8-unchecked")
    assert not has_unchecked_restart(with_skip_trace(as_rebuilt(replace(RECORD, skip_trace=trace), copy), copy))


def test_rebuild_without_a_restart_keeps_the_trace_of_an_earlier_skip() -> None:
    copy = replace(A, flavor=Flavor.MARIADB, process=7, skip_trace="7/2")
    assert not may_have_skipped(as_rebuilt(with_skip_trace(RECORD, copy), copy), copy)


def test_new_trace_is_drift() -> None:
    cluster = Cluster(CLUSTER, record_of(primary(), A))
    assert cluster.drift_of(replace(A, skip_trace="10:00"))


@pytest.mark.parametrize("has_rejoined", [False, True])
def test_first_publication_keeps_a_restored_member(has_rejoined: bool) -> None:
    restored = replace(RECORD, role=Role.DIVERGED, drift=(Drift(Cause.DIFFERENT_ROWS),), discarded="0-1-7")
    _, note = build_publication_notes(None, [A if has_rejoined else STOPPED], primary(), restored=[restored])
    assert note == replace(restored, role=Role.REPLICA if has_rejoined else Role.DIVERGED)


@pytest.mark.parametrize(
    ("read", "recorded", "is_in_doubt"),
    [
        ("7-searching", "", True),
        ("7-unchecked", "", True),
        ("", "7-unchecked", True),  # Only the former leader has seen the restart.
        ("8-unchecked", "7-compared", True),
        ("7-unchecked", "7-compared", False),
    ],
)
def test_replica_with_an_unchecked_restart_ranks_last_and_its_loss_is_unknown(read, recorded, is_in_doubt):
    p, a, b = mariadb_primary(), mariadb_replica("a", skip_trace=read), mariadb_replica("b")
    cluster = cluster_of(record=with_facts(record_of(p, a, b), a, skip_trace=recorded))
    assert planned(p, a, b, cluster=cluster).successor == (b.key if is_in_doubt else a.key)

    # The candidate fetches a transaction from that replica.
    behind = mariadb_replica("b", 99)
    for plan in (planned(p, a, cluster=cluster), planned(p, a, behind, cluster=cluster, target=behind.key)):
        assert plan.successor is not None
        assert (f"{a.key} may have skipped" in plan.loss.doubt) is is_in_doubt
        assert plan.loss.state is LossState.UNKNOWN or not is_in_doubt
