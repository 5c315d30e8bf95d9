"""The record of a cluster gives instances their cluster and their role; other replicas are only proposed."""

import asyncio

import pytest

from services.discovery.core.model import DirectoryEntry, ProbeFailure, ProbeLimits
from services.discovery.core.topology.topology import Topology
from services.shared.topology.convert import instance_from_proto, instance_to_proto
from services.shared.topology.instance import Instance
from services.shared.topology.reading import FailureKind
from services.shared.topology.role import Role
from services.shared.topology.value import altered
from tests.unit.discovery.fleets import REFUSED, at, instance, key, recorded, result, uuid
from tests.unit.discovery.watched_fleet import Watched, run_virtually

P, R = instance("p"), instance("r", "p")


def record(cluster_id: str, primary: str, **roles: Role) -> DirectoryEntry:
    members = recorded(**{primary: Role.PRIMARY}, **roles)
    return DirectoryEntry(cluster_id, cluster_id, uuid(primary), 1, members, key(primary))


def topology_of(*probed: Instance, records: tuple[DirectoryEntry, ...] = ()) -> Topology:
    topology = Topology(ProbeLimits())
    topology.set_directory(records or (record("shop", "p", r=Role.REPLICA),), at(0))
    for number, server in enumerate(probed):
        topology.apply(result(server, at_s=number))
    return topology


def places(topology: Topology) -> dict[str, tuple[str, Role | None]]:
    return {server.key.host: (server.cluster_id, server.role) for server in topology.instances.values()}


def test_members_have_their_roles_and_a_new_replica_has_none() -> None:
    topology = topology_of(P, R, instance("n", "r"))
    assert places(topology) == {"p": ("shop", Role.PRIMARY), "r": ("shop", Role.REPLICA), "n": ("shop", None)}
    assert all(instance_from_proto(instance_to_proto(one)).role is one.role for one in topology.instances.values())


def test_new_role_is_a_change_of_that_instance_only() -> None:
    delta = topology_of(P, R).set_directory([record("shop", "p", r=Role.CLAIMED)], at(5))
    assert {server.key: server.role for server in delta.changed.values()} == {R.key: Role.CLAIMED}
    assert not delta.is_quiet


def test_reading_of_an_unchanged_member_keeps_its_role_and_is_no_change() -> None:
    delta = topology_of(P, R).apply(result(R, at_s=5))
    assert (delta.changed, delta.renewed[R.key].role) == ({}, Role.REPLICA)


def test_server_that_leaves_the_record_loses_its_role() -> None:
    topology = topology_of(P, R)
    topology.set_directory([record("shop", "p")], at(5))
    assert topology.instances[R.key].role is None


def test_other_server_at_the_address_of_the_primary_is_neither_member_nor_primary() -> None:
    topology = topology_of(P, R, instance("p", server_uuid=uuid("x")))
    assert (places(topology)["p"], topology.clusters["shop"].primary) == (("shop", None), None)


def test_copy_of_the_data_directory_of_a_member_has_no_role() -> None:
    topology = topology_of(instance("c", server_uuid=uuid("p")), P)
    assert (places(topology)["c"], topology.clusters["shop"].primary) == (("shop", None), P.key)


def test_node_that_has_never_read_the_primary_knows_the_cluster_from_the_record() -> None:
    topology = topology_of(altered(R, channels=(altered(R.channels[0], source_uuid=""),)))  # As on MariaDB.
    topology.apply(result(REFUSED, of="p", at_s=5))
    assert places(topology) == {"p": ("shop", Role.PRIMARY), "r": ("shop", Role.REPLICA)}


def test_source_of_the_recorded_primary_is_not_the_primary() -> None:
    assert topology_of(instance("r"), instance("p", "r")).clusters["shop"].primary is None


@pytest.mark.parametrize("order", [1, -1], ids=["former record first", "new record first"])
def test_member_that_follows_another_cluster_is_proposed_there_until_that_record_has_it(order: int) -> None:
    records = record("shop", "p", r=Role.REPLICA), record("blog", "q")
    topology = topology_of(P, R, instance("q"), instance("r", "q"), records=records)
    assert places(topology)["r"] == ("blog", None)

    for entry in [record("shop", "p"), record("blog", "q", r=Role.REPLICA)][::order]:
        topology.set_directory([entry], at(5))

    assert places(topology)["r"] == ("blog", Role.REPLICA)


@pytest.mark.parametrize(
    ("roles", "failure", "is_read"),
    [
        pytest.param({"r": Role.REPLICA}, REFUSED, True, id="member"),
        pytest.param({}, REFUSED, False, id="no member"),
        pytest.param({"r": Role.REPLICA}, ProbeFailure(FailureKind.SATURATED, 1040, "full"), False, id="saturated"),
    ],
)
def test_member_that_was_down_is_read_within_a_second_of_its_return(
    roles: dict[str, Role], failure: ProbeFailure, is_read: bool
) -> None:
    async def scenario() -> None:
        async with Watched(P, R) as watched:
            watched.topology.set_directory([record("shop", "p", **roles)], at(0))
            delays_s, loop = [], asyncio.get_running_loop()
            for down_s in (60, 65, 70):
                watched.prober.answers[R.key] = failure
                await asyncio.sleep(down_s)
                watched.prober.answers[R.key], start_s = R, loop.time()
                while not watched.topology.instances[R.key].reading.last_check_valid:  # noqa: ASYNC110  Virtual time.
                    await asyncio.sleep(0.05)
                delays_s.append(loop.time() - start_s)
            assert (max(delays_s) < 1.3) is is_read

    run_virtually(scenario())


def test_restart_of_one_server_makes_discovery_read_the_others_at_once() -> None:
    async def scenario() -> None:
        async with Watched(altered(P, process=1), altered(R, process=1)) as watched:
            for process in range(2, 8):  # At each phase of the replica's interval.
                await asyncio.sleep(5)
                watched.prober.answers.update({server.key: altered(server, process=process) for server in (P, R)})
                await asyncio.sleep(1.3)
                assert watched.topology.instances[R.key].process == process

    run_virtually(scenario())
