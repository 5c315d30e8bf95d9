"""Replication groups, several sources, rings, and servers that somebody only guessed at."""

import asyncio
from copy import replace

import pytest

from services.discovery.core.clusters.membership import make_cluster_id
from services.discovery.core.model import DirectoryEntry, ProbeDepth, ProbeLimits
from services.discovery.core.topology.topology import Topology
from services.shared.topology.instance import Instance, ReportedReplica
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import GroupMemberState as S
from tests.unit.discovery.fleets import REFUSED, at, instance, key, member, recorded, result, uuid
from tests.unit.discovery.watched_fleet import Watched, run_virtually


def topology_of(*instances: Instance) -> Topology:
    topology = Topology(ProbeLimits())
    for number, one in enumerate(instances):
        topology.apply(result(one, at_s=number))
    return topology


def a(*spans: str) -> str:
    return ",".join(f"{uuid(span[0])}:{span[1:]}" for span in spans)


GROUP = [member(name, "a", "b", "c", head="b") for name in "abc"]


def cut_off(one: Instance, *unreachable: str) -> Instance:
    """Return a member that has lost contact with others."""
    assert one.group is not None
    lost = {key(name) for name in unreachable}
    seen = (replace(each, state=S.UNREACHABLE) if each.key in lost else each for each in one.group.members)
    return replace(one, group=replace(one.group, members=tuple(seen)))


@pytest.mark.parametrize("order", [GROUP, GROUP[::-1], [GROUP[1], GROUP[0], GROUP[2]]])
def test_members_of_a_group_are_one_cluster_under_their_primary(order: list[Instance]) -> None:
    topology = topology_of(*order, instance("r", "b"))
    (cluster,) = topology.clusters.values()
    assert (cluster.primary, cluster.instance_count) == (key("b"), 4)
    assert cluster.group_name == "60000000-0000-0000-0000-000000000000"
    depths = {one.key.host: one.depth for one in topology.instances.values()}
    assert depths == {"a": 1, "b": 0, "c": 1, "r": 1}


def test_members_of_a_group_with_several_primaries_are_one_cluster() -> None:
    topology = topology_of(*(member(name, "a", "b", "c") for name in "cba"))
    (cluster,) = topology.clusters.values()
    assert (cluster.instance_count, cluster.primary) == (3, None)


def test_cluster_of_a_group_outlives_its_primary() -> None:
    topology = topology_of(*GROUP)
    before = set(topology.clusters)
    topology.apply(result(REFUSED, of="b", at_s=10))
    for name in "ac":
        topology.apply(result(member(name, "a", "c", head="c"), at_s=11))
    assert set(topology.clusters) == before
    assert next(iter(topology.clusters.values())).primary == key("c")


def test_primary_that_its_group_replaced_is_none_though_the_directory_still_names_it() -> None:
    topology = topology_of(*GROUP)
    (cluster_id,) = topology.clusters
    topology.set_directory([DirectoryEntry(cluster_id, "g", uuid("b"), 1, recorded(b=Role.PRIMARY))], at(5))
    topology.apply(result(REFUSED, of="b", at_s=10))
    assert topology.clusters[cluster_id].primary == key("b")  # Nobody has elected another yet.
    for name in "ac":
        topology.apply(result(member(name, "a", "c", head="c"), at_s=11))
    assert topology.clusters[cluster_id].primary == key("c")


def test_primary_that_is_cut_off_from_its_group_is_none_once_the_majority_has_another() -> None:
    """It responds, is writable and still counts itself as the primary, but none of its commits ends."""
    topology = topology_of(*GROUP)
    (cluster_id,) = topology.clusters
    topology.set_directory([DirectoryEntry(cluster_id, "g", uuid("b"), 1, recorded(b=Role.PRIMARY))], at(5))
    topology.apply(result(cut_off(GROUP[1], "a", "c"), at_s=10))
    assert topology.clusters[cluster_id].primary == key("b")  # The others have not elected another yet.
    for name in "ac":
        topology.apply(result(member(name, "a", "c", head="c"), at_s=11))
    assert topology.clusters[cluster_id].primary == key("c")


def test_member_that_its_group_put_out_stays_in_its_cluster_and_is_no_primary() -> None:
    topology = topology_of(*GROUP)
    topology.apply(result(member("a", online=False), at_s=10))
    (cluster,) = topology.clusters.values()
    assert (cluster.primary, cluster.instance_count) == (key("b"), 3)
    assert not topology.instances[key("a")].steady


def test_member_that_calls_itself_by_another_name_is_found_by_its_identity() -> None:
    renamed = [replace(one, key=InstanceKey("10.0.0.1", 3306 + number)) for number, one in enumerate(GROUP)]
    topology = topology_of(*renamed)
    (cluster,) = topology.clusters.values()
    assert (cluster.instance_count, cluster.primary) == (3, renamed[1].key)


def test_what_came_from_any_of_several_sources_is_not_errant() -> None:
    replica = instance("m", "p", "q", executed=a("p1-9", "q1-5", "x1-3"))
    topology = topology_of(replica, instance("p", executed=a("p1-9", "x1")), instance("q", executed=a("q1-9", "x2")))
    assert topology.instances[key("m")].errant_gtid_set == a("x3")
    assert topology.instances[key("m")].other_cluster_ids == (make_cluster_id(uuid("q")),)


def test_what_is_on_its_way_from_above_a_further_source_is_not_errant() -> None:
    replica = instance("m", "p", "q", executed=a("p1", "q1", "t1-8"))
    top = instance("t", executed=a("t1-8"))
    topology = topology_of(replica, top, instance("p", executed=a("p1")), instance("q", "t", executed=a("q1", "t1-7")))
    assert topology.instances[key("m")].errant_gtid_set == ""


def test_source_that_was_never_read_leaves_it_unknown_whether_a_replica_is_errant() -> None:
    topology = topology_of(instance("m", "p", "q", executed=a("q1")), instance("p"))
    topology.apply(result(REFUSED, of="q", at_s=9))
    replica = topology.instances[key("m")]
    assert replica.errant_gtid_set == ""
    assert replica.errant_gtid_unknown_reason == "never read: q:3306"
    assert replica.errant_gtid_unknown_reason


def reporting(name: str, *reports: ReportedReplica) -> Instance:
    return replace(instance(name), replica_reports=reports)


GUESS = ReportedReplica(key("x"), uuid("x"), 7, guessed=True)


@pytest.mark.parametrize(
    ("report", "found", "taken"),
    [
        pytest.param(GUESS, instance("x", "elsewhere"), True, id="it_is_who_was_reported"),
        pytest.param(GUESS, instance("x", server_uuid=uuid("y")), False, id="somebody_else_answers"),
        pytest.param(GUESS, instance("x", "p", server_uuid=uuid("y")), True, id="it_reads_from_who_reported_it"),
        pytest.param(replace(GUESS, guessed=False), instance("x", server_uuid=uuid("y")), True, id="it_was_named"),
        pytest.param(
            replace(GUESS, server_uuid=""), instance("x", "q", server_id=7), True, id="a_replica_with_that_server_id"
        ),
        pytest.param(
            replace(GUESS, server_uuid=""), instance("x", server_id=7), False, id="no_replica_but_the_same_server_id"
        ),
        pytest.param(replace(GUESS, server_uuid="", server_id=0), instance("x"), False, id="nothing_is_known_of_it"),
    ],
)
def test_who_answers_at_a_guessed_endpoint_must_be_who_was_looked_for(
    report: ReportedReplica, found: Instance, taken: bool
) -> None:
    async def work() -> None:
        reporter = reporting("p", report)
        async with Watched(reporter) as watched:
            watched.prober.answers[key("x")] = found
            watched.poller.probe(reporter.key, ProbeDepth.ROUTINE)
            await asyncio.sleep(20)
            assert (key("x") in watched.topology.instances) is taken
            assert (key("x") in watched.poller.status().refused) is not taken
            asked = sum(1 for one, _, _ in watched.prober.asked if one == key("x"))
            assert taken or asked <= 1  # It is not asked again and again.

    run_virtually(work())


def test_server_that_an_operator_asked_for_is_taken_whatever_others_guess() -> None:
    async def work() -> None:
        async with Watched(reporting("p", GUESS)) as watched:
            watched.prober.answers[key("x")] = instance("x", server_uuid=uuid("y"))
            watched.poller.request_endpoint(key("x"))
            await watched.poller.probe(key("x"), ProbeDepth.FULL)
            assert key("x") in watched.topology.instances

    run_virtually(work())
