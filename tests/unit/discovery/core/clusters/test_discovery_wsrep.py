"""Galera clusters by what a member shows: one group of writers, whose members may not show their addresses."""

from copy import replace

import pytest

from services.discovery.core.clusters.clusters import find_primary
from services.discovery.core.clusters.replication_graph import Graph
from services.discovery.core.probes.observe import parse_wsrep_state
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import GroupMemberState, GroupState

CLUSTER = "f6a45d00-ff10-11f1-8156-1ac936fd6625"
SYNCED = {
    "wsrep_cluster_state_uuid": CLUSTER,
    "wsrep_cluster_status": "Primary",
    "wsrep_cluster_conf_id": "3",
    "wsrep_local_state_comment": "Synced",
    "wsrep_local_index": "1",
    "wsrep_incoming_addresses": "AUTO,AUTO,AUTO",
    "wsrep_ready": "ON",
}


def state(**shown: str) -> GroupState:
    found = parse_wsrep_state({**SYNCED, **{f"wsrep_{name}": value for name, value in shown.items()}})
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        pytest.param({}, GroupMemberState.ONLINE, id="synced"),
        pytest.param({"local_state_comment": "Donor/Desynced"}, GroupMemberState.ONLINE, id="donor"),
        pytest.param({"local_state_comment": "Joined"}, GroupMemberState.RECOVERING, id="joined"),
        pytest.param(
            {"local_state_comment": "Joining: receiving State Transfer", "cluster_status": "non-Primary"},
            GroupMemberState.RECOVERING,
            id="joining",
        ),
        pytest.param(
            {"local_state_comment": "Initialized", "cluster_status": "non-Primary", "ready": "OFF"},
            GroupMemberState.ERROR,
            id="lost its cluster, and is still a member",
        ),
    ],
)
def test_member_is_as_far_as_it_executes_what_the_cluster_commits(
    shown: dict[str, str], expected: GroupMemberState
) -> None:
    assert state(**shown).state is expected


@pytest.mark.parametrize("uuid", ["", "00000000-0000-0000-0000-000000000000"])
def test_server_without_a_cluster_is_in_no_group(uuid: str) -> None:
    assert parse_wsrep_state({**SYNCED, "wsrep_cluster_state_uuid": uuid}) is None
    assert parse_wsrep_state({}) is None, "MySQL has no such status"


def test_addresses_of_the_others_are_taken_where_they_are_shown() -> None:
    shown = state(incoming_addresses="10.0.0.1:3306,10.0.0.2:3306,AUTO,10.0.0.4:3307,")
    assert [member.key for member in shown.members] == [InstanceKey("10.0.0.1", 3306), InstanceKey("10.0.0.4", 3307)]
    assert shown.is_wsrep


def member(name: str, uuid: str, **facts: object) -> Instance:
    reading = Reading(last_check_valid=True)
    made = Instance(InstanceKey(name, 3306), server_uuid=uuid, read_only=False, group=state(), reading=reading)
    return replace(made, **facts)  # type: ignore[arg-type]


def test_members_that_show_no_addresses_are_one_tree_and_have_one_primary() -> None:
    members = [member("a", "3"), member("b", "1"), member("c", "2")]
    graph = Graph()
    for each in members:
        graph.put_instance(each)
    (tree,) = graph.build_trees([each.key for each in members])
    assert set(tree.depths) == {each.key for each in members}
    assert find_primary(members, None) == members[0].key
    dead = replace(members[0], reading=Reading(last_check_valid=False))
    assert find_primary([dead, *members[1:]], None) == members[1].key
