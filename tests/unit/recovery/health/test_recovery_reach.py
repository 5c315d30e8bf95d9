"""Which node counts as cut off from the servers."""

import pytest
from primacy.recovery.v1.node_report_pb2 import NodeReport, Reach

from services.recovery.health.reach import CutOff, find_cut_off

NOTHING = Reach(unread_cluster_ids=["a", "b"])


def without(*cluster_ids: str) -> Reach:
    return Reach(reads_servers=True, unread_cluster_ids=cluster_ids)


@pytest.mark.parametrize(
    ("own", "of_peer", "expected"),
    [
        pytest.param(NOTHING, without("a"), CutOff("peer"), id="no server"),
        pytest.param(Reach(), without(), CutOff("peer"), id="no cluster is published yet"),
        pytest.param(without("a", "b"), without("a"), CutOff("peer", frozenset("b")), id="one cluster"),
        pytest.param(without("a"), without("a"), None, id="a cluster is down"),
        pytest.param(NOTHING, NOTHING, None, id="all servers are down"),
        pytest.param(without("a"), without("b"), None, id="each reads what the other does not"),
        pytest.param(NOTHING, None, None, id="a peer without a report"),
    ],
)
def test_node_is_cut_off_only_if_a_peer_reads_more(own: Reach, of_peer: Reach | None, expected: CutOff | None) -> None:
    assert find_cut_off(own, [NodeReport(node="peer", has_readings=True, reach=of_peer)]) == expected


def test_peer_without_recent_readings_proves_nothing() -> None:
    assert find_cut_off(NOTHING, [NodeReport(node="peer", reach=without())]) is None
