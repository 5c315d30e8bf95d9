import random
from copy import replace
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from primacy.consensus.v1 import registry_pb2

from services.discovery.core.clusters.clusters import find_primary
from services.discovery.core.clusters.membership import make_cluster_id
from services.discovery.core.detectors.setbacks import find_gtids_at_start, find_lost_transactions
from services.discovery.core.model import Delta, DirectoryEntry, ProbeDepth, ProbeFailure, ProbeLimits, StoredTopology
from services.discovery.core.topology.topology import Topology
from services.shared.registry.items import FLEET, Registry
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading_update import reading_update_of, renewed
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor, MariadbGtidState
from services.shared.topology.snapshot import Cluster
from services.shared.topology.value import altered
from tests.unit.discovery.fleets import REFUSED, at, instance, key, recorded, result, uuid
from tests.unit.discovery.readings import LIMITS, topology_of

P, R1, R2, R3 = instance("p"), instance("r1", "p"), instance("r2", "p"), instance("r3", "r2")
P_CLUSTER = make_cluster_id(uuid("p"))


def depths(topology: Topology) -> dict[str, int | None]:
    return {found.host: one.depth for found, one in topology.instances.items()}


@pytest.mark.parametrize(
    "order",
    [
        pytest.param([P, R1, R2, R3], id="from_the_top"),
        pytest.param([R3, R2, R1, P], id="from_the_bottom"),
        pytest.param([R1, R3, P, R2], id="from_the_middle"),
    ],
)
def test_tree_is_the_same_in_whatever_order_it_was_found(order: list[Instance]) -> None:
    topology = topology_of(*order)
    assert depths(topology) == {"p": 0, "r1": 1, "r2": 1, "r3": 2}
    assert {one.cluster_id for one in topology.instances.values()} == {P_CLUSTER}
    (cluster,) = topology.clusters.values()
    assert cluster.primary == key("p")
    assert cluster.alias == "p:3306"
    assert (cluster.instance_count, cluster.epoch) == (4, 0)


def test_delta_has_what_changed_and_no_more() -> None:
    topology = topology_of(P, R1, R2)
    delta = topology.apply(result(instance("r1", "p", executed="x"), at_s=10))
    assert set(delta.changed) == {key("r1")}
    assert delta.changed_clusters == {}
    again = topology.apply(result(instance("r1", "p", executed="x"), at_s=11))
    assert (set(again.renewed), again.changed) == ({key("r1")}, {})


def test_source_that_was_never_read_leaves_depth_unknown() -> None:
    topology = topology_of(R1)
    topology.apply(result(REFUSED, of="p"))
    assert depths(topology) == {"r1": None, "p": None}
    assert not topology.instances[key("p")].reading.last_check_valid
    (cluster,) = topology.clusters.values()
    assert cluster.primary is None
    assert cluster.cluster_id == P_CLUSTER  # The replica knows whose transactions it reads.


def test_two_clusters_do_not_mix() -> None:
    topology = topology_of(P, R1, instance("q"), instance("s1", "q"))
    assert {cluster.primary for cluster in topology.clusters.values()} == {key("p"), key("q")}
    assert all(cluster.instance_count == 2 for cluster in topology.clusters.values())


def test_multi_source_replica_belongs_to_its_first_channel() -> None:
    topology = topology_of(P, instance("q"), instance("m", "p", "q"))
    assert topology.instances[key("m")].cluster_id == P_CLUSTER
    assert depths(topology)["m"] == 1
    assert [one.key for one in topology.get_replicas(key("q"))] == [key("m")]


def test_cluster_id_outlives_its_primary() -> None:
    topology = topology_of(P, R1, R2)
    topology.apply(result(REFUSED, of="p", at_s=10))
    topology.apply(result(instance("r1"), at_s=11))
    topology.apply(result(instance("r2", "r1"), at_s=12))
    assert {one.cluster_id for one in topology.instances.values()} == {P_CLUSTER}
    (cluster,) = topology.clusters.values()
    assert cluster.primary == key("r1")  # Two instances have no source, one of them responds.
    assert (cluster.alias, cluster.former_aliases) == ("r1:3306", ("p:3306",))


def test_moved_replica_takes_the_cluster_of_its_new_source() -> None:
    topology = topology_of(P, R1, instance("q"))
    delta = topology.apply(result(instance("r1", "q"), at_s=10))
    assert topology.instances[key("r1")].cluster_id == make_cluster_id(uuid("q"))
    assert {cluster.instance_count for cluster in delta.changed_clusters.values()} == {1, 2}


def test_cluster_without_members_is_removed() -> None:
    topology = topology_of(P, instance("q"))
    delta = topology.apply(result(instance("q", "p"), at_s=10))
    assert delta.removed_clusters == {make_cluster_id(uuid("q"))}
    assert list(topology.clusters) == [P_CLUSTER]


def test_what_was_remembered_is_there_before_the_first_probe() -> None:
    before = topology_of(P, R1)
    remembered = StoredTopology(tuple(before.instances.values()), before.aliases)
    topology = Topology(LIMITS, remembered)
    assert topology.instances == before.instances
    assert topology.clusters == before.clusters
    topology.apply(result(instance("r1"), at_s=10))  # Promoted meanwhile, and the old primary unread yet.
    assert topology.instances[key("r1")].cluster_id == P_CLUSTER


def test_directory_gives_the_id_that_all_nodes_share() -> None:
    topology = topology_of(instance("r1"), instance("r2", "r1"))
    delta = topology.set_directory(
        [DirectoryEntry("shared", "orders", uuid("r1"), 7, recorded(r1=Role.PRIMARY, p=Role.DEPOSED))], at(10)
    )
    assert set(delta.changed) == {key("r1"), key("r2")}
    (cluster,) = topology.clusters.values()
    assert (cluster.cluster_id, cluster.alias, cluster.epoch) == ("shared", "orders", 7)
    assert delta.removed_clusters == {make_cluster_id(uuid("r1"))}
    topology.apply(result(instance("p"), at_s=11))  # The former primary comes back, alone.
    assert topology.instances[key("p")].cluster_id == "shared"


def test_first_primary_that_has_left_its_cluster_does_not_return_by_the_id() -> None:
    topology = topology_of(instance("r1"))
    topology.set_directory([DirectoryEntry(P_CLUSTER, "shop", uuid("r1"), 2, endpoint=key("r1"))], at(10))
    topology.apply(result(instance("p"), at_s=11))
    assert topology.instances[key("r1")].cluster_id == P_CLUSTER != topology.instances[key("p")].cluster_id


def test_of_several_tops_the_published_one_is_the_primary() -> None:
    topology = topology_of(P, R1)
    topology.apply(result(instance("r1"), at_s=10))
    assert topology.clusters[P_CLUSTER].primary is None
    topology.set_directory(
        [DirectoryEntry(P_CLUSTER, "", uuid("r1"), 2, recorded(r1=Role.PRIMARY, p=Role.DEPOSED))], at(11)
    )
    assert topology.clusters[P_CLUSTER].primary == key("r1")
    assert topology.clusters[P_CLUSTER].epoch == 2


def test_co_primaries_end_no_loop() -> None:
    topology = topology_of(instance("a", "b"), instance("b", "a"), instance("r", "b"))
    assert depths(topology) == {"a": 0, "b": 1, "r": 2}
    assert [one.host for one, found in topology.instances.items() if found.co_primary] == ["a", "b"]
    (cluster,) = topology.clusters.values()
    assert cluster.primary is None


def test_ring_of_three_ends_no_loop() -> None:
    topology = topology_of(instance("a", "c"), instance("b", "a"), instance("c", "b"))
    assert depths(topology) == {"a": 0, "b": 1, "c": 2}
    assert not any(one.co_primary for one in topology.instances.values())


def test_instance_that_reads_from_itself_ends_no_loop() -> None:
    topology = topology_of(instance("a", "a"))
    assert depths(topology) == {"a": 0}
    assert not topology.instances[key("a")].co_primary


def test_co_primary_ends_when_one_turns_away() -> None:
    topology = topology_of(instance("a", "b"), instance("b", "a"))
    topology.apply(result(instance("b"), at_s=10))
    assert not any(one.co_primary for one in topology.instances.values())
    assert depths(topology) == {"b": 0, "a": 1}


def test_two_endpoints_of_one_server_are_seen_twice_until_one_is_forgotten() -> None:
    topology = topology_of(P, instance("alias-of-p", server_uuid=uuid("p")))
    assert all(one.shares_uuid for one in topology.instances.values())
    delta = topology.forget(key("alias-of-p"), at(10))
    assert delta.removed == {key("alias-of-p")}
    assert topology.instances[key("p")].steady
    assert topology.clusters[P_CLUSTER].instance_count == 1


def test_forgetting_the_primary_leaves_its_replicas_in_their_cluster() -> None:
    topology = topology_of(P, R1, R2)
    topology.forget(key("p"), at(10))
    assert depths(topology) == {"r1": None, "r2": None}
    assert {one.cluster_id for one in topology.instances.values()} == {P_CLUSTER}
    assert not topology.forget(key("p"), at(11))


def test_replaced_server_at_an_endpoint_has_a_new_identity() -> None:
    topology = topology_of(P, R1)
    delta = topology.apply(result(instance("p", server_uuid=uuid("new")), at_s=10))
    assert delta.changed[key("p")].server_uuid == uuid("new")
    assert topology.instances[key("p")].cluster_id == P_CLUSTER


def test_hanging_probe_shows_before_it_ends() -> None:
    topology = topology_of(P)
    delta = topology.record_hanging_probe(key("p"), at(7))
    assert not delta.changed[key("p")].reading.last_check_valid
    assert not topology.record_hanging_probe(key("unknown"), at(7))


def errant_of(topology: Topology, name: str) -> str:
    return topology.instances[key(name)].errant_gtid_set


def test_errant_transactions_need_a_source_read_later() -> None:
    errant = f"{uuid('r1')}:1-2"
    topology = topology_of(instance("p", executed=f"{uuid('p')}:1-10"))
    replica = instance("r1", "p", executed=f"{uuid('p')}:1-10,{errant}")
    topology.apply(result(replica, at_s=5))
    assert errant_of(topology, "r1") == ""  # The primary was read before: it may have them by now.
    delta = topology.apply(result(instance("p", executed=f"{uuid('p')}:1-11"), at_s=6))
    assert delta.changed[key("r1")].errant_gtid_set == errant
    assert delta.changed[key("r1")].errant_gtid_set
    topology.apply(result(replica, at_s=10))
    assert errant_of(topology, "r1") == errant  # Kept until it can be told anew.
    topology.apply(result(instance("p", executed=f"{uuid('p')}:1-11,{errant}"), at_s=11))
    assert errant_of(topology, "r1") == ""


def test_why_errant_transactions_cannot_be_told_stays_until_they_can() -> None:
    topology = Topology(ProbeLimits())
    replica, source = instance("r1", "p", executed="x"), instance("p", executed="0-1-5", flavor=Flavor.MARIADB)
    for at_s, seen in enumerate((source, replica, source, replica, replica)):
        topology.apply(result(seen, at_s=at_s))
    assert topology.instances[key("r1")].errant_gtid_unknown_reason
    topology.apply(result(instance("p", executed="x"), at_s=10))
    assert not topology.instances[key("r1")].errant_gtid_unknown_reason


@pytest.mark.parametrize(
    ("replica", "source", "errant"),
    [
        pytest.param(f"{uuid('p')}:1-12", f"{uuid('p')}:1-10", "", id="sources_own_are_on_their_way"),
        pytest.param(f"{uuid('g')}:1-12", f"{uuid('g')}:1-10", "", id="grandparents_own_are_on_their_way"),
        pytest.param(f"{uuid('x')}:1-12", f"{uuid('x')}:1-10", f"{uuid('x')}:11-12", id="of_a_former_primary"),
        pytest.param(f"{uuid('r')}:tag:1", f"{uuid('p')}:1", f"{uuid('r')}:tag:1", id="tagged"),
        pytest.param("garbage", f"{uuid('p')}:1", "", id="not_understood_is_unknown"),
        pytest.param(f"{uuid('r')}:1", "", f"{uuid('r')}:1", id="source_has_none"),
    ],
)
def test_errant_transactions_of_a_second_tier_replica(replica: str, source: str, errant: str) -> None:
    topology = topology_of(
        instance("r", "p", executed=replica), instance("p", "g", executed=source), instance("g", executed=source)
    )
    assert errant_of(topology, "r") == errant


def test_errant_transaction_beside_a_hundred_thousand_intervals_is_found() -> None:
    topology = Topology(LIMITS)
    many = ":".join(str(2 * number) for number in range(1, 100_001))
    alone = f"{uuid('r')}:1"
    topology.apply(result(instance("r", "p", executed=f"{uuid('x')}:{many},{alone}"), at_s=1))
    topology.apply(result(instance("p", executed=f"{uuid('x')}:{many}"), at_s=2))
    assert topology.instances[key("r")].errant_gtid_set == alone


def test_errant_position_on_mariadb() -> None:
    def server(name: str, *sources: str, executed: str, server_id: int) -> Instance:
        return instance(name, *sources, executed=executed, server_id=server_id, flavor=Flavor.MARIADB)

    topology = topology_of(
        server("r1", "p", executed="0-2-12", server_id=2),
        server("r2", "p", executed="0-1-12", server_id=3),
        server("p", executed="0-1-10", server_id=1),
    )
    assert errant_of(topology, "r1") == "0-2-11-12"
    assert errant_of(topology, "r2") == ""


def test_errant_transactions_on_mariadb_stay_visible_behind_newer_ones_of_the_source() -> None:
    def server(name: str, *sources: str, log: str, server_id: int) -> Instance:
        found = instance(name, *sources, executed="0-1-20", server_id=server_id, flavor=Flavor.MARIADB)
        return replace(found, mariadb_gtid_state=MariadbGtidState("0-1-20", log))

    topology = topology_of(
        server("r1", "p", log="0-1-20,0-2-12", server_id=2),  # A former primary, which took writes once more.
        server("r2", "p", log="0-1-20,0-3-4", server_id=3),  # It wrote before it joined: p knows nothing of it.
        server("p", log="0-1-20,0-2-9", server_id=1),
    )
    assert errant_of(topology, "r1") == "0-2-10-12"
    assert errant_of(topology, "r2") == ""


names = st.sampled_from("abcde")
events = st.lists(
    st.one_of(
        st.builds(
            lambda name, sources, io, read_only: instance(name, *sources, io=io, read_only=read_only),
            names,
            st.lists(names, max_size=2, unique=True),
            st.sampled_from((ThreadState.ON, ThreadState.ON, ThreadState.OFF, ThreadState.CONNECTING)),
            st.booleans(),
        ),
        st.builds(lambda name: (name, REFUSED), names),
        st.builds(lambda name: (name, None), names),
    ),
    max_size=20,
)


def applied(topology: Topology, event: Instance | tuple[str, ProbeFailure | None], number: int) -> Delta:
    if isinstance(event, Instance):
        return topology.apply(result(event, at_s=number))
    name, failure = event
    if failure is None:
        return topology.forget(key(name), at(number))
    return topology.apply(result(failure, of=name, at_s=number))


@settings(max_examples=200)
@given(events)
def test_changes_in_order_make_the_whole(history: list[Instance | tuple[str, ProbeFailure | None]]) -> None:
    topology = Topology(LIMITS)
    instances: dict[InstanceKey, Instance] = {}
    clusters: dict[str, Cluster] = {}
    for number, event in enumerate(history):
        delta = applied(topology, event, number)
        instances.update(delta.changed)
        instances.update(
            {key: renewed(instances[key], reading_update_of(newer)) for key, newer in delta.renewed.items()}
        )
        clusters.update(delta.changed_clusters)
        for gone in delta.removed:
            instances.pop(gone, None)
        for cluster_id in delta.removed_clusters:
            del clusters[cluster_id]
    assert instances == topology.instances
    assert clusters == topology.clusters
    for cluster_id, cluster in clusters.items():
        members = [one for one in instances.values() if one.cluster_id == cluster_id]
        assert cluster.instance_count == len(members) > 0
    for one in instances.values():
        parent = instances.get(one.sources[0]) if one.sources else None
        if parent is not None:
            assert one.cluster_id == parent.cluster_id


def anew() -> Registry:
    """Return registry entries with which everything is derived anew, without any effect."""
    return Registry(downtimes={FLEET: registry_pb2.Downtime()})


@settings(max_examples=200)
@given(events)
def test_change_leads_to_what_deriving_everything_anew_would(
    history: list[Instance | tuple[str, ProbeFailure | None]],
) -> None:
    topology = Topology(LIMITS)
    for number, event in enumerate(history):
        if (isinstance(event, tuple) and event[1] is None) or (isinstance(event, Instance) and len(event.sources) > 1):
            continue  # What these change of others shows with the next reading of those.
        applied(topology, event, number)
        before = dict(topology.instances)
        topology.apply_registry(anew(), at(number))
        assert topology.instances == before


@pytest.mark.parametrize("seed", range(30))
def test_reading_without_news_leads_to_what_deriving_everything_anew_would(seed: int) -> None:
    """A full reading is always derived anew; a routine one only if it shows something else than the one before."""
    chance = random.Random(seed)
    short, thorough = Topology(ProbeLimits()), Topology(ProbeLimits())
    sets = [f"{uuid('p')}:1-{last}" for last in (8, 9)] + [f"{uuid('p')}:1-9,{uuid('r1')}:1"]
    at_s = 0.0
    for _ in range(60):
        at_s += chance.choice((0.5, 2, 40))
        name = chance.choice(("p", "r1", "r2"))
        source = {"p": (), "r1": ("p",), "r2": (chance.choice(("p", "p", "p", "r1")),)}[name]
        io = chance.choice((ThreadState.ON, ThreadState.ON, ThreadState.OFF, ThreadState.CONNECTING))
        seen = instance(name, *source, executed=chance.choice(sets), io=io, read_only=chance.choice((None, False)))
        outcome = chance.choice((seen, seen, seen, seen, seen, REFUSED))
        probed = result(outcome, of=name, at_s=at_s)
        deltas = [short.apply(probed), thorough.apply(replace(probed, depth=ProbeDepth.FULL))]
        assert deltas[0].changed == deltas[1].changed
        assert short.instances == thorough.instances
        assert short.clusters == thorough.clusters
        for topology in (short, thorough):
            topology.advance_time(at(at_s))
            assert not topology.apply_registry(anew(), at(at_s))


def test_reading_that_becomes_outdated_and_recent_again_changes_nothing_else() -> None:
    topology = topology_of(instance("p"), instance("a", "p", executed=f"{uuid('p')}:1-5"))
    for at_s in (1.0, 2.0):
        topology.apply(result(instance("a", "p", executed=f"{uuid('p')}:1-5"), at_s=at_s))
    before = topology.instances[key("a")]
    (cluster,) = topology.clusters.values()

    late = topology.expire_readings(at(10), lambda _: timedelta())
    assert late.is_quiet, "so no store and no client is told at once"
    assert late.positions_only == {key("p"), key("a")}, "and each instance is sent as a small update"
    assert list(topology.clusters.values()) == [cluster], "it says nothing about the servers"
    outdated = topology.instances[key("a")]
    assert not outdated.reading.last_check_valid
    assert renewed(before, reading_update_of(outdated, moved=True)) == outdated

    delta = topology.apply(result(instance("a", "p", executed=f"{uuid('p')}:1-5"), at_s=11))
    assert delta.is_quiet
    assert delta.positions_only == {key("a")}
    assert not delta.changed_clusters
    after = topology.instances[key("a")]
    assert renewed(outdated, reading_update_of(after, moved=True)) == after
    assert altered(after, reading=before.reading) == before


def running(server: Instance, at_s: float, uptime_s: float, file: int, count: int, at_start: int = 0) -> Instance:
    return replace(
        server,
        uptime=timedelta(seconds=uptime_s),
        gtid_read_time=at(at_s),
        binlog_position=BinlogPosition(f"binlog.{file:06d}", count),
        binlog_position_time=at(at_s),
        executed_gtid_set=f"{uuid('p')}:1-{count}",
        restart_gtid_set=f"{uuid('p')}:1-{at_start}" if at_start else None,
    )


@pytest.mark.parametrize(
    ("after", "lost"),
    [
        pytest.param(running(P, 60, 5, 3, 12, at_start=10), None, id="restart"),
        pytest.param(running(P, 60, 160, 3, 12, at_start=7), None, id="rotation"),
        pytest.param(running(R1, 60, 5, 1, 7, at_start=7), None, id="restored-replica"),
        pytest.param(running(P, 60, 5, 3, 7), "8-10", id="restore"),
        pytest.param(running(P, 60, 5, 3, 12, at_start=7), "8-10", id="restore-and-new-writes"),
        pytest.param(running(P, 60, 5, 2, 12), "", id="only-the-file-shows-it"),
        pytest.param(running(P, 60, 160, 1, 1), "2-10", id="reset"),
    ],
)
def test_setback_of_a_primary_is_recorded(after: Instance, lost: str | None) -> None:
    topology = topology_of(running(P, 0, 100, 2, 10), running(R1, 0, 100, 2, 10))
    topology.apply(result(after, at_s=60))
    setback = topology.instances[after.key].setback
    assert (None if setback is None else setback.gtid_set.partition(":")[2]) == lost
    topology.clear_setback(after.key, at(61))
    assert topology.instances[after.key].setback is None
    topology.apply(result(after, at_s=62))
    assert topology.instances[after.key].setback is None


@pytest.mark.parametrize(("own", "imported", "is_reused"), [(7, 9, False), (8, 5, True)])
def test_transactions_that_are_imported_again_are_not_reused(own: int, imported: int, is_reused: bool) -> None:
    def gtids(own: int, imported: int) -> str:
        return f"{uuid('p')}:1-{own},{uuid('u')}:1-{imported}"

    topology = topology_of(replace(running(P, 0, 100, 2, 10), executed_gtid_set=gtids(10, 9)), R1)
    after = replace(running(P, 60, 5, 3, own), executed_gtid_set=gtids(own, imported), restart_gtid_set=gtids(7, 5))
    topology.apply(result(after, at_s=60))
    setback = topology.instances[P.key].setback
    assert (setback and setback.reused) is is_reused


@pytest.mark.parametrize(("writer", "is_lost"), [("p", True), ("r2", False)])
def test_retrieved_set_proves_no_loss_of_errant_transactions(writer: str, is_lost: bool) -> None:
    has, replica = f"{uuid('p')}:1-10,{uuid(writer)}:11", running(R1, 0, 100, 2, 10)
    channel = replace(replica.channels[0], received_gtid_set=has, read_position=BinlogPosition("binlog.000002", 10))
    topology = topology_of(replace(replica, executed_gtid_set=has, channels=(channel,)), running(P, 1, 100, 2, 10))
    topology.apply(result(running(P, 60, 5, 3, 10, at_start=10), at_s=60))
    assert (topology.instances[P.key].setback is not None) is is_lost


def test_second_loss_is_kept_apart_from_gtids_that_were_used_again() -> None:
    topology = topology_of(replace(running(P, 0, 100, 2, 10), process=1), R1)
    topology.apply(result(replace(running(P, 60, 5, 3, 12, at_start=7), process=2), at_s=60))
    topology.apply(result(replace(running(P, 90, 5, 4, 11, at_start=11), process=3), at_s=90))
    setback = topology.instances[P.key].setback
    assert setback is not None
    assert (setback.gtid_set, setback.reused, setback.process) == (f"{uuid('p')}:12", False, 3)
    assert (setback.earlier_gtid_set, setback.earlier_process) == (f"{uuid('p')}:8-10", 2)


@pytest.mark.parametrize(("first", "at_start"), [("0-1-8", 7), ("0-1-11", 10), ("7-9-8", 12), ("", 12)])
def test_first_transaction_after_a_restart_shows_where_the_applier_has_continued(first: str, at_start: int) -> None:
    replica = replace(R1, server_id=2, mariadb_gtid_state=MariadbGtidState(replica_position="0-1-12"))
    head = [{"Event_type": "Gtid_list", "Info": "[0-1-7]"}, {"Event_type": "Gtid", "Info": f"BEGIN GTID {first}"}]
    assert find_gtids_at_start(replica, head) == f"0-1-7,0-1-{at_start}"


def test_setback_without_gtids_shows_as_a_shorter_file() -> None:
    topology = topology_of(replace(running(P, 0, 100, 2, 10), executed_gtid_set=""), R1)
    end = BinlogPosition("binlog.000002", 7)
    topology.apply(result(replace(running(P, 60, 5, 3, 12), executed_gtid_set="", truncated_log_end=end), at_s=60))
    assert topology.instances[P.key].setback is not None


@pytest.mark.parametrize("never_started", [True, False])
def test_setback_of_a_read_only_replica_lasts_until_its_replication_is_started(never_started: bool) -> None:
    before = replace(running(R1, 0, 100, 2, 10), role=Role.REPLICA, read_only=True)
    channels = tuple(replace(channel, never_started=never_started) for channel in R1.channels)
    restored = replace(running(before, 60, 5, 1, 7, at_start=7), channels=channels)
    assert (find_lost_transactions(before, restored, (), at(60), was_primary=False) is not None) is never_started


@pytest.mark.parametrize("role", [Role.REPLICA, Role.LEFT, Role.FENCED, Role.DEPOSED, Role.COPYING])
def test_member_that_returns_empty_was_set_back_unless_it_gets_a_copy(role: Role) -> None:
    before = replace(running(R1, 0, 100, 2, 10), role=role, read_only=True)
    empty = replace(running(before, 60, 5, 1, 7), channels=(), executed_gtid_set="", restart_gtid_set="")
    assert (find_lost_transactions(before, empty, (), at(60), was_primary=False) is None) is (role is Role.COPYING)


def test_lone_server_that_gets_a_copy_was_not_set_back() -> None:
    topology = topology_of(running(P, 0, 100, 2, 10))
    topology.apply(result(replace(running(P, 60, 5, 1, 12), executed_gtid_set=f"{uuid('donor')}:1-9"), at_s=60))
    assert topology.instances[P.key].setback is None


def test_detached_replica_beside_a_pair_of_co_primaries_is_not_the_primary() -> None:
    pair = (instance("p", "q", read_only=False), instance("q", "p"))
    members = [*(altered(server, co_primary=True) for server in pair), instance("r", read_only=True)]
    members = [altered(server, reading=altered(server.reading, last_check_valid=True)) for server in members]

    assert find_primary(members, DirectoryEntry("id", "shop", uuid("p"), 1, recorded(p=Role.PRIMARY))) is None
