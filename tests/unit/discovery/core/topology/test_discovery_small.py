"""Crawling, forgetting, feeds, pages, identities, urgency."""

from copy import replace
from datetime import timedelta

import pytest

from services.discovery.core.clusters.membership import make_cluster_id
from services.discovery.core.clusters.replication_graph import list_neighbours
from services.discovery.core.model import Delta
from services.discovery.core.scheduling.frontier import ForgottenEndpoints
from services.discovery.core.topology.change import is_reading_update, is_urgent
from services.discovery.core.topology.feed import DeltaMerger, Feed
from services.discovery.core.topology.history import HistoryTracker
from services.shared.runtime.errors import RevisionCompacted
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.convert import reading_update_from_proto, reading_update_to_proto
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.reading_update import reading_update_of, renewed
from services.shared.topology.snapshot import Cluster
from tests.unit.discovery.fleets import at, instance, key, uuid


def test_crawl_goes_up_and_down_and_never_in_place() -> None:
    one = instance("r2", "p", reports=("r3", "r2"))
    assert list_neighbours(one) == (key("p"), key("r3"))


def test_crawl_does_not_follow_a_detached_source() -> None:
    one = instance("r2", "p")
    detached = replace(one, channels=(replace(one.channels[0], source=InstanceKey("//p", 3306)),))
    assert list_neighbours(detached) == ()


def test_forgotten_instance_comes_back_after_its_time_or_when_asked_for() -> None:
    forgotten = ForgottenEndpoints()
    forgotten.add(key("a"), 100)
    forgotten.add(key("b"), 100)
    assert forgotten.filter_allowed([key("a"), key("b"), key("c")], 99) == [key("c")]
    forgotten.remove(key("a"))
    assert forgotten.filter_allowed([key("a"), key("b")], 99) == [key("a")]
    assert forgotten.filter_allowed([key("b")], 100) == [key("b")]


def change(*names: str) -> Delta:
    return Delta(changed={key(name): instance(name) for name in names})


def fleet(*names: str) -> dict[InstanceKey, Instance]:
    return {key(name): instance(name) for name in names}


def test_feed_resumes_with_everything_that_changed_since_as_it_is_now() -> None:
    feed = Feed(first_revision=1000, capacity=2)
    assert feed.list_changes_after(1000, {}, {}) == []
    assert [feed.add(change(name)).revision for name in "abca"] == [1001, 1002, 1003, 1004]
    now = {**fleet("a", "b", "c"), key("a"): replace(instance("a"), uptime=timedelta(7))}
    (missed,) = feed.list_changes_after(1001, now, {})
    assert missed.revision == 1004
    assert missed.delta == Delta(changed=now)
    assert feed.list_changes_after(1004, now, {}) == []


def test_feed_resumes_over_what_came_and_went() -> None:
    feed = Feed(first_revision=1000, capacity=9)
    feed.add(replace(change("a", "b"), changed_clusters={"x": Cluster("x", "x")}))
    feed.add(Delta(removed=frozenset({key("a")}), removed_clusters=frozenset({"x"})))
    feed.add(Delta(renewed=fleet("b")))
    missed = [one.delta for one in feed.list_changes_after(1001, fleet("b"), {})]
    assert missed == [Delta(fleet("b"), frozenset({key("a")}), {}, frozenset({"x"}))]
    feed.add(change("a"))
    assert [one.delta for one in feed.list_changes_after(1003, fleet("a", "b"), {})] == [Delta(fleet("a"))]


def test_feed_keeps_the_same_however_often_an_instance_changes() -> None:
    feed = Feed(first_revision=0, capacity=1)
    for _ in range(1000):
        feed.add(change("a"))
    assert feed.list_changes_after(0, fleet("a"), {})


@pytest.mark.parametrize(
    "revision",
    [
        pytest.param(1000, id="before_one_that_is_gone_and_no_longer_in_mind"),
        pytest.param(1, id="of_an_earlier_run"),
        pytest.param(1004, id="never_given_out"),
    ],
)
def test_feed_refuses_a_revision_it_does_not_keep(revision: int) -> None:
    feed = Feed(first_revision=1000, capacity=2)
    for name in "abc":
        feed.add(Delta(removed=frozenset({key(name)})))
    with pytest.raises(RevisionCompacted) as caught:
        feed.list_changes_after(revision, {}, {})
    assert caught.value.oldest == 1001


def merged(*deltas: Delta) -> Delta:
    """All of it as one change."""
    gathered = DeltaMerger()
    for delta in deltas:
        gathered.add(delta)
    return gathered.build_delta()


def test_a_renewal_after_a_change_is_part_of_the_change() -> None:
    renewal = Delta(renewed=fleet("a", "b"))
    both = merged(change("a"), renewal)
    assert (set(both.changed), set(both.renewed)) == ({key("a")}, {key("b")})
    both = merged(renewal, Delta(changed=fleet("b"), removed=frozenset({key("a")})))
    assert (set(both.changed), set(both.renewed)) == ({key("b")}, set())


def test_two_changes_merge_into_what_both_do() -> None:
    first = Delta(change("a", "b").changed, frozenset({key("c")}), {"x": Cluster("x", "x")}, frozenset({"y"}))
    second = Delta(change("c").changed, frozenset({key("a")}), {"y": Cluster("y", "y")}, frozenset({"x"}))
    both = merged(first, second)
    assert set(both.changed) == {key("b"), key("c")}
    assert both.removed == {key("a")}
    assert set(both.changed_clusters) == {"y"}
    assert both.removed_clusters == {"x"}


def test_ids_are_the_same_on_every_node_for_ever() -> None:
    assert make_cluster_id(uuid("p")) == "e706a5d7-781d-5018-b4dd-5f828ca607ad"
    assert mariadb_server_uuid(key("p"), 1) == "771ad24f-b223-5df3-b75e-12a4d765d0db"
    assert mariadb_server_uuid(key("p"), 2) != mariadb_server_uuid(key("p"), 1)
    assert mariadb_server_uuid(key("q"), 1) != mariadb_server_uuid(key("p"), 1)


BASE = instance("r1", "p")


@pytest.mark.parametrize(
    ("old", "new", "urgent"),
    [
        pytest.param(None, BASE, True, id="new"),
        pytest.param(BASE, replace(BASE, executed_gtid_set="x", uptime=timedelta(9)), False, id="position"),
        pytest.param(BASE, replace(BASE, binlog_position=BinlogPosition("b.1", 4)), False, id="binlog_position"),
        pytest.param(
            BASE, replace(BASE, channels=(replace(BASE.channels[0], lag=timedelta(9)),)), False, id="lag"
        ),
        pytest.param(
            BASE, replace(BASE, channels=(replace(BASE.channels[0], last_heartbeat_time=at(1)),)), False, id="heartbeat"
        ),
        pytest.param(BASE, replace(BASE, reading=Reading(last_checked_time=at(5))), False, id="time_of_reading"),
        pytest.param(BASE, replace(BASE, reading=Reading(last_check_valid=True)), True, id="validity"),
        pytest.param(BASE, replace(BASE, read_only=False), True, id="read_only"),
        pytest.param(BASE, instance("r1", "p", io=ThreadState.CONNECTING), True, id="io_state"),
        pytest.param(BASE, instance("r1", "q"), True, id="source"),
        pytest.param(BASE, replace(BASE, errant_gtid_set="x"), True, id="errant"),
    ],
)  # fmt: skip
def test_what_is_told_at_once(old: Instance | None, new: Instance, urgent: bool) -> None:
    assert is_urgent(old, new) is urgent


SEEN = replace(BASE, reading=Reading(last_checked_time=at(1), last_seen_time=at(1), last_check_valid=True))
AGAIN = replace(SEEN, reading=replace(SEEN.reading, last_checked_time=at(2), last_seen_time=at(2)))


@pytest.mark.parametrize(
    ("new", "only_renewed"),
    [
        pytest.param(AGAIN, True, id="read_again"),
        pytest.param(
            replace(
                AGAIN,
                uptime=timedelta(9),
                gtid_read_time=at(2),
                channels=(replace(BASE.channels[0], last_heartbeat_time=at(2), heartbeat_age=timedelta(0)),),
            ),
            True,
            id="heard_again",
        ),
        pytest.param(replace(AGAIN, executed_gtid_set="x"), False, id="position"),
        pytest.param(replace(AGAIN, channels=(replace(BASE.channels[0], lag=timedelta(9)),)), False, id="lag"),
        pytest.param(replace(SEEN, reading=replace(SEEN.reading, last_checked_time=at(2))), False, id="failed"),
    ],
)
def test_what_is_only_the_passing_of_time(new: Instance, only_renewed: bool) -> None:
    assert is_reading_update(SEEN, new) is only_renewed


def test_a_renewal_says_all_that_moved() -> None:
    moved = replace(
        AGAIN,
        uptime=timedelta(9),
        gtid_read_time=at(2),
        binlog_position_time=at(1),
        semi_sync=replace(SEEN.semi_sync, read_time=at(2), wait_start_time=at(1)),
        channels=(
            replace(
                BASE.channels[0],
                last_heartbeat_time=at(2),
                heartbeat_age=timedelta(1),
                received_heartbeat_count=3,
                applied_age=timedelta(2),
            ),
        ),
        reading=replace(
            AGAIN.reading, last_attempted_check_time=at(2), latency=timedelta(milliseconds=2), age=timedelta(3)
        ),
    )
    assert is_reading_update(SEEN, moved)
    assert renewed(SEEN, reading_update_from_proto(reading_update_to_proto(reading_update_of(moved)))) == moved


def test_server_that_changes_with_each_probe_does_not_fill_the_history() -> None:
    chronicle = HistoryTracker([instance("a", read_only=True), instance("b", read_only=True)])
    found = 0
    for number in range(1_000):
        changed = instance("a", read_only=number % 2 == 1)
        found += len(chronicle.derive_events(Delta({changed.key: changed}), at(number / 10)))
    assert found == 100
    for name, at_s in (("b", 100), ("a", 700)):  # Others are not concerned, and it is not for long.
        changed = instance(name, read_only=False)
        assert len(chronicle.derive_events(Delta({changed.key: changed}), at(at_s))) == 1
