"""`primacy status --full` reports that it shows only some nodes of the group."""

import pytest
from primacy.consensus.v1 import consensus_pb2

from services.ctl.views.status import NodeStatus, unlisted_nodes_lines


@pytest.mark.parametrize(("listed_count", "warns"), [(1, True), (3, False)])
def test_warns_unless_every_member_is_listed(listed_count: int, warns: bool) -> None:
    group = consensus_pb2.GetStatusResponse(members=[consensus_pb2.Member()] * 3)
    nodes = [NodeStatus("127.0.0.1:14051", group, "", {}, None)] * listed_count
    assert bool(unlisted_nodes_lines(nodes)) is warns
