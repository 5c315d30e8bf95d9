"""How far a hostile server can lead: it names any number of endpoints, and answers at all of them."""

from copy import replace

from services.discovery.core.model import DirectoryEntry, ProbeLimits, StoredTopology
from services.discovery.core.scheduling.frontier import (
    ADDED_AT_ONCE,
    ADDED_PER_SECOND,
    MAX_ADDED_PER_CLUSTER,
    MAX_REFUSED,
    Frontier,
    IgnoreFilters,
)
from services.discovery.core.topology.result_merger import ResultMerger
from services.discovery.core.topology.topology import Topology
from services.shared.runtime.config.patterns import parse_allowed
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance, ReportedReplica
from services.shared.topology.key import InstanceKey
from tests.unit.discovery.fleets import at, instance, key, result, uuid


def naming(found: Instance, first: int, count: int) -> Instance:
    """Return an instance that reports replicas `h<first>` and those after it."""
    return replace(found, reported_replicas=tuple(key(f"h{first + number}") for number in range(count)))


def test_server_leads_to_a_limited_number_of_others_and_those_to_none() -> None:
    told: list[InstanceKey] = []
    topology = Topology(ProbeLimits())
    merging = ResultMerger(topology)
    frontier = Frontier(topology, IgnoreFilters(), [key("p")], lambda refused, _: told.append(refused))

    def ahead(found: Instance, at_s: int = 1_000) -> list[InstanceKey]:
        merging.apply(result(found))
        followed = frontier.admit_neighbours(topology.instances[found.key], at_s * 1_000_000_000)
        for each in followed:
            frontier.add(each)
        return followed

    assert ahead(instance("p", reports=("r",)), at_s=0) == [key("r")]
    hostile = instance("r", "p")
    assert len(ahead(naming(hostile, 0, 150), at_s=0)) == ADDED_AT_ONCE - 1
    assert len(ahead(naming(hostile, 0, 150), at_s=1)) == ADDED_PER_SECOND
    assert len(ahead(naming(hostile, 0, 150))) == ADDED_AT_ONCE, "a quiet time saves up no more"
    assert ahead(naming(hostile, 0, 150)) == []
    assert len(ahead(naming(hostile, 0, 150), at_s=2_000)) == 150 - ADDED_PER_SECOND - 2 * ADDED_AT_ONCE + 1
    assert len(ahead(naming(hostile, 1_000, 150), at_s=3_000)) == MAX_ADDED_PER_CLUSTER - 151
    assert ahead(naming(hostile, 10_000, 2_000)) == []
    assert len(told) == MAX_REFUSED
    assert list(frontier.refused) == [endpoint for endpoint in told if int(endpoint.host[1:]) >= 10_000]
    assert ahead(naming(instance("h0"), 20_000, 5)) == [], "it replicates with nobody, and nobody asked for it"
    frontier.request_with_retries(key("h1"))
    assert len(ahead(naming(instance("h1"), 30_000, 5))) == 5


def test_replica_that_its_source_sends_nothing_is_refused() -> None:
    """Any account that may replicate can register servers at a primary; a hostile replica can report any number."""
    topology = Topology(ProbeLimits())
    merging = ResultMerger(topology)
    frontier = Frontier(topology, IgnoreFilters(), [key("p")], lambda *_: None)
    reports = [ReportedReplica(key(name), uuid(name), idle=name == "idle") for name in ("r", "idle")]
    merging.apply(result(replace(instance("p"), replica_reports=tuple(reports))))
    assert frontier.admit_neighbours(topology.instances[key("p")], 0) == [key("r")], "there is not even a login"
    others = tuple(ReportedReplica(key(name), uuid(name)) for name in ("below", "invented"))
    merging.apply(result(replace(instance("r", "p"), replica_reports=others)))
    refused = {each for each in ("idle", "invented") if frontier.is_unexpected(instance(each, "p"))}
    assert refused == {"idle", "invented"}
    assert all("does not send it a binary log" in reason for reason in frontier.refused.values())
    assert not frontier.is_unexpected(instance("below", "r"))
    assert not frontier.is_unexpected(instance("idle", "p", io=ThreadState.OFF)), "it does not claim to replicate"
    merging.apply(result(instance("twin", server_uuid=uuid("p"))))  # It claims to be the primary at another address.
    assert topology.endpoints.known_as(key("twin")) == key("p")
    assert frontier.is_unexpected(instance("idle", "twin")), "or both would keep the primary alive when it is dead"
    frontier.request_endpoint(key("idle"))
    assert not frontier.is_unexpected(instance("idle", "p")), "an operator asked for it"


def test_list_of_allowed_instances_keeps_hostile_replicas_out_that_do_replicate() -> None:
    topology = Topology(ProbeLimits())
    frontier = Frontier(topology, IgnoreFilters(allowed=(parse_allowed("10.1.0.0/16"),)), [key("p")], lambda *_: None)
    hosts = ("10.1.0.2", "10.1.0.3", *(f"10.2.0.{number}" for number in range(1, 201)))
    reports = tuple(ReportedReplica(key(host), uuid("r")) for host in hosts)
    ResultMerger(topology).apply(result(replace(instance("p"), replica_reports=reports)))
    assert frontier.admit_neighbours(topology.instances[key("p")], 0) == [key("10.1.0.2"), key("10.1.0.3")]
    assert len(frontier.refused) == 200


def test_replica_is_followed_only_if_it_is_genuine_or_an_operator_names_it() -> None:
    """Any account that may replicate can register a server, which would then ask for the password of primacy."""
    topology = Topology(ProbeLimits(), StoredTopology((instance("old"),)))
    filters = IgnoreFilters(is_genuine=lambda each: each == key("own"))
    frontier = Frontier(topology, filters, [key("p"), key("old")], lambda *_: None)
    merging = ResultMerger(topology)

    def ahead(found: Instance, at_ns: int) -> list[InstanceKey]:
        merging.apply(result(found))
        followed = frontier.admit_neighbours(topology.instances[found.key], at_ns)
        for each in followed:
            frontier.add(each)
        return followed

    assert ahead(instance("p", reports=("r", "own")), 0) == [key("own")], "a seed does not vouch for its replicas"
    assert "`primacy discover r:3306` adds it" in frontier.refused[key("r")]
    frontier.request_endpoint(key("r"))
    assert frontier.is_followed(key("r"))
    assert ahead(instance("r", "p", reports=("below",)), 1) == []
    assert ahead(instance("old", reports=("late",)), 2) == []
    assert ahead(instance("p", "up"), 3) == [key("up")], "its own configuration names its source"
    topology.set_directory([DirectoryEntry("c", "", uuid("q"), 1, endpoint=key("q"))], at(0))
    assert frontier.find_primaries_to_probe(0) == [key("q")]
    assert ahead(instance("q", reports=("new",)), 4) == []


def test_reported_address_of_a_replica_that_was_named_otherwise_does_not_wait() -> None:
    topology = Topology(ProbeLimits())
    frontier = Frontier(topology, IgnoreFilters(is_genuine=lambda _: False), [key("p")], lambda *_: None)
    report = ReportedReplica(key("10.0.0.2"), uuid("r"), guessed=True)
    topology.apply(result(replace(instance("p", reports=("10.0.0.2",)), replica_reports=(report,))))
    assert frontier.admit_neighbours(topology.instances[key("p")], 0) == []
    assert list(frontier.refused) == [report.key]
    topology.apply(result(instance("r", "p")))
    assert not frontier.refused
    topology.apply(result(instance("p"), at_s=1))  # As after a switchover.
    assert not frontier.refused
