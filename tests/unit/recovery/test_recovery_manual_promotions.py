"""Which server has taken the place of a published primary without a failover."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from services.recovery.core.cluster.directory import ManualPromotions
from services.recovery.core.model.finding import PublishedPrimary
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.snapshot import TopologySnapshot

LOST = datetime(2030, 1, 1, tzinfo=UTC)
PRIMARY, OTHER = InstanceKey("p", 3306), InstanceKey("r", 3306)
ENTRY = PublishedPrimary("shop", "shop", PRIMARY, "uuid", epoch=1)


def at(second: float) -> datetime:
    return LOST + timedelta(seconds=second)


def cluster(*, promoted: bool, seen_s: float = 0, uptime_s: float = 1000) -> TopologySnapshot:
    """Return a primary that was last seen at a second (0 = it is down), and one further server."""
    reading = Reading(last_seen_time=at(seen_s), last_check_valid=seen_s > 0)
    primary = Instance(PRIMARY, cluster_id="shop", read_only=False, reading=reading, uptime=timedelta(seconds=uptime_s))
    other = Instance(OTHER, cluster_id="shop", read_only=not promoted, reading=Reading(last_check_valid=True))
    return TopologySnapshot(instances={PRIMARY: primary, OTHER: other})


def after(*snapshots: TopologySnapshot) -> ManualPromotions:
    promotions = ManualPromotions()
    for second, snapshot in enumerate(snapshots, start=1):
        promotions.observe(snapshot, {"shop": ENTRY}, at(second))
    return promotions


@pytest.mark.parametrize(
    ("snapshot", "now_s", "expected"),
    [
        pytest.param(cluster(promoted=True), 10, OTHER, id="still_down"),
        pytest.param(cluster(promoted=True, seen_s=10, uptime_s=2), 10, OTHER, id="restarted"),
        pytest.param(cluster(promoted=True, seen_s=10), 10, None, id="only_unreachable"),
        pytest.param(cluster(promoted=True, seen_s=100, uptime_s=90), 100, None, id="in_use_again"),
        pytest.param(cluster(promoted=False, seen_s=10, uptime_s=2), 10, None, id="promotion_undone"),
    ],
)
def test_successor(snapshot: TopologySnapshot, now_s: float, expected: InstanceKey | None) -> None:
    promotions = after(cluster(promoted=False), cluster(promoted=True))
    successor = promotions.successor(ENTRY, snapshot, at(now_s))
    assert (successor and successor.key) == expected
    assert promotions.successor(replace(ENTRY, epoch=2), snapshot, at(now_s)) is None


def test_server_that_was_writable_before_the_outage_is_no_successor() -> None:
    assert after(cluster(promoted=True)).successor(ENTRY, cluster(promoted=True), at(2)) is None


def test_server_that_becomes_writable_after_the_return_is_no_successor() -> None:
    returned = cluster(promoted=True, seen_s=2, uptime_s=1)
    assert after(cluster(promoted=False), returned).successor(ENTRY, returned, at(3)) is None
