"""One server that is reached under several endpoints, and servers that have one UUID by accident."""

import asyncio
import errno
from collections.abc import Iterable
from copy import replace
from datetime import timedelta
from itertools import permutations

import pytest

from lab.nodes.registry_items import registry_of, rule_item
from services.discovery.core.model import DirectoryEntry, ProbeLimits, RecordedMember, StoredTopology
from services.discovery.core.topology.history import HistoryKind, HistoryTracker
from services.discovery.core.topology.result_merger import ResultMerger
from services.discovery.core.topology.topology import Topology
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance, PromotionRule, ReportedReplica
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import SuspicionCause
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor, ServerSettings
from services.shared.topology.value import altered
from tests.unit.discovery.fleets import REFUSED, at, key, result, uuid
from tests.unit.discovery.readings import BOOT_S, read
from tests.unit.discovery.watched_fleet import Watched, run_virtually


def taken(*seen: Instance) -> tuple[Topology, ResultMerger]:
    """A topology that has taken readings in this order, half a second apart from each other."""
    topology = Topology(ProbeLimits())
    merging = ResultMerger(topology)
    take(merging, seen)
    return topology, merging


def take(merging: ResultMerger, seen: Iterable[Instance], at_s: float = 0) -> None:
    for number, each in enumerate(seen):
        when = at_s + number / 2
        assert each.uptime is not None
        now = altered(each, gtid_read_time=at(when), uptime=each.uptime + timedelta(seconds=round(when)))
        merging.apply(merging.normalize_result(result(now, at_s=when)))


FLEET = (read("p"), read("vip", of="p"), read("r", "p"), read("s", "vip"))


@pytest.mark.parametrize(
    "order", list(permutations(FLEET)), ids=lambda order: "-".join(each.key.host for each in order)
)
def test_replicas_of_all_endpoints_are_replicas_of_one_server(order: tuple[Instance, ...]) -> None:
    topology, merging = taken(*order)
    take(merging, order, at_s=5)
    assert sorted(each.host for each in topology.instances) == ["p", "r", "s"]
    p, s = topology.instances[key("p")], topology.instances[key("s")]
    assert [each.key.host for each in topology.get_replicas(p.key)] == ["r", "s"]
    assert (p.other_endpoints, p.steady, s.steady, s.depth) == ((key("vip"),), True, True, 1)
    assert (s.sources, s.channels[0].endpoint) == ((p.key,), key("vip"))
    (cluster,) = topology.clusters.values()
    assert (cluster.primary, cluster.instance_count) == (p.key, 3)


@pytest.mark.parametrize(("seeds", "expected"), [((), "10.1.0.11"), (("r",), "r")])
def test_seed_keeps_its_name_although_the_server_reports_an_address(seeds: tuple[str, ...], expected: str) -> None:
    topology = Topology(ProbeLimits())
    settings = ServerSettings(port=3306, report_host="10.1.0.11")
    readings = [altered(read(host, of="r"), settings=settings) for host in ("r", "10.1.0.11")]
    take(ResultMerger(topology, map(key, seeds)), readings)
    assert list(topology.instances) == [key(expected)]


def test_endpoint_that_is_not_reached_from_here_leads_to_the_server_that_the_replica_was_connected_to() -> None:
    tunnel = altered(read("s", "vip"), channels=(altered(read("s", "vip").channels[0], source=key("127.0.0.1")),))
    topology, merging = taken(tunnel)
    merging.apply(result(REFUSED, of="127.0.0.1", at_s=1))
    take(merging, [read("p")], at_s=2)
    assert sorted(each.host for each in topology.instances) == ["p", "s"]
    assert topology.instances[key("s")].sources == (key("p"),)


def test_loopback_address_of_a_source_means_the_host_of_the_replica() -> None:
    channel = altered(read("s", "p").channels[0], source=InstanceKey("127.0.0.1", 3307), source_uuid="")
    topology, _ = taken(altered(read("s", "p"), channels=(channel,)))
    assert topology.instances[key("s")].sources == (InstanceKey("s", 3307),)


def test_servers_with_a_copied_uuid_are_two() -> None:
    clone = read("c", of="p", port=3307)
    topology, merging = taken(read("p"), clone, read("r", "p"), altered(read("s", "p"), channels=()))
    for at_s in (5, 10):
        take(merging, [read("p"), clone], at_s=at_s)
    assert sorted(each.host for each in topology.instances) == ["c", "p", "r", "s"]
    for name in ("p", "c"):
        assert topology.instances[key(name)].shares_uuid
    assert topology.instances[key("r")].sources == (key("p"),)


def test_copy_that_is_started_later_is_another_server_and_a_restart_is_not() -> None:
    topology, merging = taken(read("p"), read("vip", of="p"))
    take(merging, [read("vip", of="p", started_s=4)], at_s=5)  # It was started anew, or a copy of it was.
    assert list(topology.instances) == [key("p")]
    take(merging, [read("p", started_s=4), read("vip", of="p", started_s=4)], at_s=6)
    assert list(topology.instances) == [key("p")]
    take(merging, [read("copy", of="p", started_s=8), read("p", started_s=4)], at_s=9)
    take(merging, [read("copy", of="p", started_s=8)], at_s=15)
    assert sorted(each.host for each in topology.instances) == ["copy", "p"]


def test_virtual_address_that_goes_to_another_server_leads_there() -> None:
    topology, merging = taken(*FLEET)
    assert topology.endpoints.known_as(key("vip")) == key("p")
    take(merging, [read("vip", "p", of="r")], at_s=5)
    assert topology.instances[key("p")].other_endpoints == ()
    assert topology.instances[key("r")].other_endpoints == (key("vip"),)
    assert topology.instances[key("s")].sources == (key("p"),), "it is still connected to where it was"


def test_mariadb_servers_are_told_apart_by_their_processes() -> None:
    def mariadb(name: str, of: str, started_s: float = BOOT_S) -> Instance:
        seen = read(name, of=of, started_s=started_s, flavor=Flavor.MARIADB)
        return altered(seen, server_uuid=uuid(name), hostname="localhost", server_id=1)

    topology, merging = taken(mariadb("p", "p"), mariadb("vip", "p"), mariadb("q", "q", started_s=-500))
    assert sorted(each.host for each in topology.instances) == ["p", "q"]
    assert topology.instances[key("p")].other_endpoints == (key("vip"),)
    take(merging, [mariadb("q", "q", started_s=20)], at_s=21)
    assert sorted(each.host for each in topology.instances) == ["p", "q"], "no proof that p has moved"


def test_mariadb_primary_that_was_first_read_at_another_endpoint_gets_its_published_one() -> None:
    def mariadb(name: str) -> Instance:
        return altered(read(name, of="p", flavor=Flavor.MARIADB), server_uuid=uuid(name))

    topology, merging = taken(mariadb("a-vip"))
    topology.set_directory([DirectoryEntry("c", "shop", uuid("p"), 1, endpoint=key("p"))], at(4))
    take(merging, [mariadb("p")], at_s=5)
    assert topology.instances.keys() == {key("p")}


def test_server_that_moved_is_known_under_its_new_endpoint_after_a_while() -> None:
    topology, merging = taken(read("p"), read("r", "p"))
    cluster_id = topology.instances[key("p")].cluster_id
    merging.apply(result(REFUSED, of="p", at_s=5))
    new = read("new", of="p", started_s=6)
    take(merging, [new], at_s=7)
    moved = topology.instances[key("p")]
    assert (moved.reading.last_check_valid, moved.moved) == (True, True)
    chronicle = HistoryTracker(topology.instances.values())
    for at_s in (12, 15):
        take(merging, [new], at_s=at_s)
    events = chronicle.derive_events(merging.apply(result(altered(new, gtid_read_time=at(18)), at_s=18)), at(18))
    assert (key("p"), HistoryKind.MOVED) in [(event.key, event.kind) for event in events]
    assert sorted(each.host for each in topology.instances) == ["new", "r"]
    moved = topology.instances[key("new")]
    assert (moved.cluster_id, moved.other_endpoints, moved.steady) == (cluster_id, (key("p"),), True)
    assert topology.instances[key("r")].sources == (key("new"),)


def test_reading_at_a_virtual_ip_leaves_the_verified_address() -> None:
    topology, merging = taken(read("p"), read("r", "p"), read("vip", of="p"))
    merging.apply(replace(result(altered(read("p"), gtid_read_time=at(4)), at_s=4), peer="10.0.0.1"))
    merging.apply(result(REFUSED, of="p", at_s=5))
    at_vip = result(altered(read("vip", of="p"), gtid_read_time=at(6)), at_s=6)
    merging.apply_from_other_endpoint(key("p"), replace(at_vip, peer="10.0.0.99"))
    assert (topology.instances[key("p")].moved, topology.instances[key("p")].verified_address) == (True, "10.0.0.1")


def test_server_is_known_under_the_endpoint_that_most_replicas_use() -> None:
    replicas = (read("r", "vip"), read("s", "vip"), read("t", "p"))
    topology, merging = taken(read("p"), *replicas, read("vip", of="p"))
    assert topology.instances.keys() == {key(name) for name in ("vip", "r", "s", "t")}
    assert {each.sources for each in topology.instances.values()} == {(), (key("vip"),)}
    entry = DirectoryEntry("c", "shop", uuid("p"), 1, endpoint=key("p"))
    topology.set_directory([entry], at(4))
    take(merging, [read("p"), read("vip", of="p")], at_s=5)
    assert key("p") in topology.instances, "applications are told of this one"


def test_member_keeps_its_name_while_a_switchover_points_replicas_at_its_address() -> None:
    topology, merging = taken(read("q"), read("p", "q"))
    member = RecordedMember(uuid("p"), key("p"), Role.REPLICA)
    topology.set_directory([DirectoryEntry("c", "shop", uuid("q"), 1, (member,), endpoint=key("q"))], at(4))
    take(merging, [read("r", "vip"), read("vip", "q", of="p"), read("vip", "q", of="p")], at_s=5)
    assert topology.instances[key("r")].sources == (key("p"),)


def test_endpoints_are_remembered() -> None:
    topology, _ = taken(*FLEET)
    again = Topology(ProbeLimits(), StoredTopology(tuple(topology.instances.values())))
    assert again.endpoints.known_as(key("vip")) == key("p")


def test_server_is_dead_once_it_answers_at_none_of_its_endpoints() -> None:
    async def scenario() -> None:
        async with Watched(*(replace(each, uptime=None, gtid_read_time=None) for each in FLEET)) as watched:
            assert sorted(each.host for each in watched.topology.instances) == ["p", "r", "s"]
            watched.prober.answers[key("p")] = REFUSED
            watched.poller.suspect(key("p"), SuspicionCause.CONNECTION_CLOSED)
            await asyncio.sleep(0.05)
            p = watched.topology.instances[key("p")]
            assert (p.reading.last_check_valid, p.moved) == (True, True)
            watched.prober.answers[key("vip")] = REFUSED
            watched.poller.suspect(key("p"), SuspicionCause.CONNECTION_CLOSED)
            await asyncio.sleep(0.3)
            assert not watched.topology.instances[key("p")].reading.last_check_valid
            await asyncio.sleep(60)
            assert sorted(each.host for each in watched.topology.instances) == ["p", "r", "s"]

    run_virtually(scenario())


def test_server_that_says_it_is_the_dead_primary_does_not_keep_it_alive() -> None:
    """Any account that may replicate can register a server that shows what the primary shows."""

    async def scenario() -> None:
        fleet = (read("p"), read("twin", of="p"), read("r", "p"), read("s", "p"), read("liar", "p"))
        async with Watched(*(replace(each, uptime=None, gtid_read_time=None) for each in fleet)) as watched:
            assert watched.topology.instances[key("p")].other_endpoints == (key("twin"),)
            watched.prober.answers[key("p")] = replace(REFUSED, number=errno.ECONNREFUSED)
            for name in ("r", "s"):
                seen = watched.prober.answers[key(name)]
                assert isinstance(seen, Instance)
                channel = altered(seen.channels[0], io_state=ThreadState.CONNECTING, io_errno=2003)
                watched.prober.answers[key(name)] = altered(seen, channels=(channel,))
            watched.poller.suspect(key("p"), SuspicionCause.CONNECTION_CLOSED)
            await asyncio.sleep(0.3)
            for _ in range(20):
                assert not watched.topology.instances[key("p")].reading.last_check_valid
                await asyncio.sleep(1)

    run_virtually(scenario())


POSITION = BinlogPosition("binlog.000007", 4)


def mariadb_primary(*replicas: str, name: str = "p", started_s: float = BOOT_S) -> Instance:
    reports = tuple(ReportedReplica(key(replica), "", ord("s")) for replica in replicas)
    primary = read(name, of="p", started_s=started_s, flavor=Flavor.MARIADB, binlog_position=POSITION)
    return altered(
        primary, server_uuid=uuid(name), replica_reports=reports, reported_replicas=tuple(map(key, replicas))
    )


def mariadb_replica(**changes: object) -> Instance:
    replica = read("s", "vip", flavor=Flavor.MARIADB)
    channel = altered(
        replica.channels[0], source_uuid="", using_gtid="Slave_Pos", source_server_id=ord("p"), read_position=POSITION
    )
    return altered(replica, channels=(altered(channel, **changes),))


@pytest.mark.parametrize("primary_first", [False, True])
def test_mariadb_replica_belongs_to_its_primary_at_an_unreachable_address(primary_first: bool) -> None:
    topology, merging = taken(*([mariadb_primary()] if primary_first else []), mariadb_replica())
    merging.apply(result(REFUSED, of="vip", at_s=1))
    take(merging, [mariadb_primary("s"), mariadb_replica()], at_s=2)
    assert (set(topology.instances), len(topology.clusters)) == ({key("p"), key("s")}, 1)
    # Both restart, and the second address responds first.
    take(merging, [mariadb_primary(), mariadb_replica(source_server_id=0, io_state=ThreadState.CONNECTING)], at_s=5)
    assert topology.instances[key("s")].sources == (key("p"),)
    take(merging, [mariadb_primary(name="vip", started_s=8)], at_s=9)
    assert (len(topology.instances), len(topology.clusters)) == (2, 1)


@pytest.mark.parametrize(
    "readings",
    [
        pytest.param((mariadb_primary("other"), mariadb_replica()), id="same-ids-in-another-cluster"),
        pytest.param((mariadb_primary("s"), mariadb_replica(read_position=None)), id="re-pointed-and-not-connected"),
        pytest.param(
            (mariadb_primary("s"), mariadb_replica(), mariadb_replica(source_server_id=9)), id="address-moved"
        ),
    ],
)
def test_mariadb_replica_is_not_assigned_without_evidence(readings: tuple[Instance, ...]) -> None:
    topology, _ = taken(*readings)
    assert topology.instances[key("s")].sources == (key("vip"),)


def mariadb_at(name: str, of: str, *sources: str) -> Instance:
    """What a probe shows at an endpoint of a MariaDB server. A replica is connected to `p`, whatever name it uses."""
    seen = read(name, *sources, of=of, flavor=Flavor.MARIADB)
    facts = {"source_uuid": "", "using_gtid": "Slave_Pos", "source_server_id": ord("p")}
    channels = tuple(altered(channel, **facts) for channel in seen.channels)
    return altered(seen, server_uuid=mariadb_server_uuid(seen.key, seen.server_id), channels=channels)


BEHIND_ALIAS = (mariadb_at("p", "p"), mariadb_at("vip", "p"), mariadb_at("r", "r", "vip"), mariadb_at("s", "s", "vip"))


def seeded() -> tuple[Topology, ResultMerger]:
    topology = Topology(ProbeLimits())
    return topology, ResultMerger(topology, map(key, "prs"))


@pytest.mark.parametrize("order", list(permutations(BEHIND_ALIAS))[::5])
def test_seed_outranks_the_alias_in_all_channels(order: tuple[Instance, ...]) -> None:
    topology, merging = seeded()
    take(merging, (*order, *order))
    take(merging, [mariadb_at("vip", "r", "vip"), *BEHIND_ALIAS[2:]], at_s=10)
    assert topology.instances[key("p")].server_uuid == mariadb_server_uuid(key("p"), ord("p"))
    assert [replica.key.host for replica in topology.get_replicas(key("p"))] == ["r", "s"]


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize("moved", [mariadb_at("vip", "r", "vip"), mariadb_at("vip", "x")], ids=["member", "unknown"])
def test_server_keeps_the_identity_of_an_alias_that_leaves_it(moved: Instance, is_down: bool) -> None:
    topology, merging = seeded()
    identity = BEHIND_ALIAS[1].server_uuid
    topology.set_directory([DirectoryEntry("c", "shop", identity, 1, endpoint=key("vip"))], at(0))
    take(merging, (*BEHIND_ALIAS, *BEHIND_ALIAS))
    assert topology.instances[key("vip")].other_endpoints == (key("p"),)
    for name in ("p", "vip") if is_down else ():
        merging.apply(result(REFUSED, of=name, at_s=8))
    take(merging, [moved, *(() if is_down else BEHIND_ALIAS[:1])], at_s=10)
    primary = topology.instances[key("p")]
    assert (primary.server_uuid, primary.cluster_id, primary.reading.has_failed) == (identity, "c", is_down)
    assert (primary.other_endpoints, len(topology.get_replicas(primary.key))) == ((), 2)


@pytest.mark.parametrize("server", ["p", "r"], ids=["primary", "replica"])
def test_mariadb_server_switches_to_its_working_endpoint_and_keeps_its_identity(server: str) -> None:
    topology, merging = seeded()
    p, r = mariadb_at("p", "p"), mariadb_at("r", "r", "p")
    members = RecordedMember(p.server_uuid, p.key, Role.PRIMARY), RecordedMember(r.server_uuid, r.key, Role.REPLICA)
    topology.set_directory([DirectoryEntry("c", "shop", p.server_uuid, 1, members, endpoint=p.key)], at(0))
    elsewhere = mariadb_at("new", server, *(["p"] if server == "r" else []))
    take(merging, [p, r, elsewhere])
    before = topology.instances[key(server)]
    merging.apply(result(REFUSED, of=server, at_s=5))
    for at_s in (7, 12):
        take(merging, [elsewhere], at_s=at_s)
        assert topology.instances[key(server)].moved
    for at_s in (18, 20):
        take(merging, [elsewhere], at_s=at_s)
        assert key(server) not in topology.instances
        moved = topology.instances[key("new")]
        assert (moved.server_uuid, moved.cluster_id, moved.role) == (before.server_uuid, "c", before.role)
        assert moved.moved, "until the record has its new endpoint"
    (cluster,) = topology.clusters.values()
    assert len(topology.get_replicas(cluster.primary)) == 1
    members = tuple(
        replace(member, endpoint=key("new")) if member.endpoint == key(server) else member for member in members
    )
    topology.set_directory([DirectoryEntry("c", "shop", p.server_uuid, 2, members, endpoint=cluster.primary)], at(21))
    assert not topology.instances[key("new")].moved


@pytest.mark.parametrize("is_mariadb", [False, True], ids=["mysql", "mariadb"])
def test_replica_that_restarts_at_another_address_keeps_its_promotion_rule(is_mariadb: bool) -> None:
    def reading(name: str, of: str, *sources: str, started_s: float = BOOT_S) -> Instance:
        server = mariadb_at(name, of, *sources) if is_mariadb else read(name, *sources, of=of)
        return altered(server, uptime=timedelta(seconds=-started_s))

    topology, merging = taken(reading("p", "p"), reading("r", "r", "p"), reading("s", "s", "p"))
    topology.apply_registry(registry_of(rule_item(key("r"), PromotionRule.MUST_NOT)), at(2))
    merging.apply(result(REFUSED, of="r", at_s=5))
    for at_s in (7, 12, 18, 20):
        take(merging, [reading("new", "r", "p", started_s=6)], at_s=at_s)

    def list_rules() -> list[PromotionRule]:
        return [topology.instances[key(name)].promotion_rule for name in ("new", "s")]

    assert list_rules() == [PromotionRule.MUST_NOT, PromotionRule.NEUTRAL]
    topology.apply_registry(registry_of(), at(21))
    assert list_rules() == [PromotionRule.NEUTRAL, PromotionRule.NEUTRAL]


@pytest.mark.parametrize(("server_id", "is_member"), [(ord("p"), True), (7, False)])
def test_new_node_takes_the_identity_from_the_record(server_id: int, is_member: bool) -> None:
    topology, merging = seeded()
    member = RecordedMember(uuid("old"), key("p"), Role.PRIMARY, server_id=server_id)
    topology.set_directory([DirectoryEntry("c", "shop", uuid("old"), 2, (member,), endpoint=key("p"))], at(0))
    take(merging, BEHIND_ALIAS[:1])
    assert (topology.instances[key("p")].server_uuid == uuid("old")) is is_member


def test_mariadb_server_is_recognized_by_a_probe_that_has_left_out_its_settings() -> None:
    topology, _ = taken(mariadb_at("p", "p"), altered(mariadb_at("vip", "p"), settings=None))
    assert list(topology.instances) == [key("p")]


@pytest.mark.parametrize(("took_s", "is_set_back"), [(2, False), (0.1, True)], ids=["overlapping", "later"])
def test_response_that_another_endpoint_has_overtaken_is_no_setback(took_s: float, is_set_back: bool) -> None:
    def at_position(name: str, number: int) -> Instance:
        position = BinlogPosition("binlog.000001", 10 * number)
        return read(name, of="p", at_s=5, executed_gtid_set=f"{uuid('p')}:1-{number}", binlog_position=position)

    topology, merging = taken(*FLEET)
    merging.apply_from_other_endpoint(key("p"), result(at_position("vip", 102), at_s=5))
    merging.apply(result(at_position("p", 100), at_s=5.2, took_s=took_s))
    primary = topology.instances[key("p")]
    assert (primary.setback is not None) is is_set_back
    assert primary.executed_gtid_set.endswith("100" if is_set_back else "102")
