"""What the resolver says of hosts: what is believed, how long, what it means for instances; the real resolver too."""

import asyncio
import threading
from copy import replace
from datetime import timedelta
from typing import Protocol

import pytest

from services.discovery.core.model import NameNotResolved, ProbeLimits
from services.discovery.core.topology.naming import (
    RETRY_DELAY,
    DnsCache,
    LookupResult,
    NameMethod,
    Naming,
    is_resolved_elsewhere,
)
from services.discovery.core.topology.topology import Topology
from services.discovery.ports import Resolver
from services.discovery.resolver import THREADS, SystemResolver
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.unit.discovery.fleets import at, instance, key, result
from tests.unit.discovery.watched_fleet import ScriptedResolver, Watched, run_virtually

HERE = LookupResult(("10.0.0.1", "fd00::1"), "db1.example")
THERE = LookupResult(("10.0.0.2",), "db2.example")
KNOWN = {"localhost": LookupResult(("127.0.0.1",)), "nowhere.invalid": LookupResult(problem="no")}
HOUR = timedelta(hours=1)


@pytest.mark.parametrize(
    ("method", "canonical"),
    [(NameMethod.NONE, "db1"), (NameMethod.CNAME, "db1.example"), (NameMethod.IP, "10.0.0.1")],
)
def test_method_says_which_name_is_canonical(method: NameMethod, canonical: str) -> None:
    names = DnsCache(Naming(method))
    known = names.record_lookup("db1", HERE, at(0))
    assert (known.canonical, known.addresses) == (canonical, HERE.addresses)


def test_answer_holds_until_it_expires_and_what_nobody_names_is_dropped() -> None:
    names = DnsCache(Naming(expiry=HOUR))
    assert names.find_due_hosts(["db1", "db2", "10.0.0.9", "fd00::9"], at(0)) == ["db1", "db2"]
    names.record_lookup("db1", HERE, at(0))
    names.record_lookup("db2", THERE, at(0))
    assert names.find_due_hosts(["db1", "db2"], at(3599)) == []
    assert names.find_due_hosts(["db1"], at(3600)) == ["db1"]
    assert [name.host for name in names.list_entries()] == ["db1"]
    assert names.clear("db9") == 0
    assert (names.clear(), names.list_entries()) == (1, [])


def test_resolver_that_fails_takes_nothing_away_and_is_asked_again_soon() -> None:
    names = DnsCache(Naming())
    names.record_lookup("db1", HERE, at(0))
    failed = names.record_lookup("db1", LookupResult(problem="no answer in time"), at(10))
    assert (failed.addresses, failed.problem, failed.resolve_time) == (HERE.addresses, "no answer in time", at(0))
    assert failed.expire_time == at(10) + RETRY_DELAY
    assert names.get_addresses("db1") == HERE.addresses
    assert names.get_addresses("10.0.0.7") == ("10.0.0.7",)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        pytest.param(LookupResult(("127.0.1.1",), "db1"), "loopback", id="loopback"),
        pytest.param(LookupResult(("::1",)), "loopback", id="loopback_6"),
    ],
)
def test_answer_that_is_refused_is_remembered_and_changes_nothing(answer: LookupResult, reason: str) -> None:
    names = DnsCache(Naming())
    names.record_lookup("db1", HERE, at(0))
    refused = names.record_lookup("db1", answer, at(1))
    assert reason in refused.refused
    assert refused.addresses == HERE.addresses
    assert names.record_lookup("localhost", LookupResult(("127.0.0.1",)), at(1)).refused == ""
    assert names.record_lookup("db1", HERE, at(2)).refused == ""


@pytest.mark.parametrize(
    ("addresses", "peer", "elsewhere"),
    [
        pytest.param(("10.0.0.1",), "10.0.0.1", False, id="there"),
        pytest.param(("10.0.0.2", "10.0.0.1"), "10.0.0.1", False, id="one_of_several"),
        pytest.param(("10.0.0.2",), "10.0.0.1", True, id="elsewhere"),
        pytest.param(("10.0.0.1",), "::ffff:10.0.0.1", False, id="version_4_in_6"),
        pytest.param(("fe80::1",), "fe80::1%eth0", False, id="zone"),
        pytest.param((), "10.0.0.1", False, id="never_resolved"),
        pytest.param(("10.0.0.1",), "", False, id="never_connected"),
    ],
)
def test_where_a_name_leads_is_compared_with_where_its_connection_leads(
    addresses: tuple[str, ...], peer: str, elsewhere: bool
) -> None:
    assert is_resolved_elsewhere(addresses, peer) is elsewhere


def read(topology: Topology, seen: Instance, at_s: float, peer: str = "") -> None:
    topology.apply(replace(result(seen, at_s=at_s), peer=peer))


def test_name_that_leads_elsewhere_is_a_problem_until_the_connection_follows() -> None:
    topology = Topology(ProbeLimits())
    read(topology, instance("db1"), 0, "10.0.0.1")
    topology.record_dns_result("db1", HERE, at(1))
    assert topology.instances[key("db1")].addresses == HERE.addresses
    assert topology.instances[key("db1")].steady
    delta = topology.record_dns_result("db1", THERE, at(2))
    assert delta.changed[key("db1")].resolves_elsewhere
    topology.record_dns_result("db1", LookupResult(problem="no answer in time"), at(3))
    assert topology.instances[key("db1")].resolves_elsewhere
    read(topology, instance("db1"), 4, "10.0.0.2")
    assert topology.instances[key("db1")].steady


def test_names_are_kept_resolved_and_a_resolver_that_hangs_delays_no_probe() -> None:
    async def scenario() -> None:
        resolver = ScriptedResolver({"p": HERE})
        async with Watched(instance("p"), instance("r", "p"), resolver=resolver) as watched:
            await asyncio.sleep(12)
            assert watched.topology.instances[key("p")].addresses == HERE.addresses
            assert watched.topology.instances[key("r")].addresses == ()
            assert resolver.asked == ["p", "r"], "one that hangs is not asked twice"
            assert sum(one == key("r") for one, _, _ in watched.prober.asked) >= 2
            resolver.tell("r", LookupResult(problem="no such name"))
            await asyncio.sleep(2 + RETRY_DELAY.total_seconds())
            assert resolver.asked.count("r") == 2
            assert resolver.asked.count("p") == 1
            watched.topology.names.clear("p")
            await asyncio.sleep(2)
            assert resolver.asked.count("p") == 2

    run_virtually(scenario())


class MakeResolver(Protocol):
    """Makes a resolver that knows `localhost`, and not `nowhere.invalid`."""

    def __call__(self) -> Resolver: ...


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: SystemResolver(timedelta(seconds=20)), id="system"),
        pytest.param(lambda: ScriptedResolver(KNOWN), id="scripted"),
    ],
)
async def test_every_resolver_answers_with_addresses_or_a_reason(make: MakeResolver) -> None:
    resolver = make()
    found = await resolver.look_up("localhost")
    assert "127.0.0.1" in found.addresses
    assert list(found.addresses) == sorted(found.addresses)
    assert found.problem == ""
    failed = await resolver.look_up("nowhere.invalid")
    assert failed.addresses == ()
    assert failed.problem
    resolved = await resolver.resolve(InstanceKey("localhost", 1), connect=False)
    assert tuple(resolved.addresses) == found.addresses
    with pytest.raises(NameNotResolved):
        await resolver.resolve(InstanceKey("nowhere.invalid", 1), connect=False)


async def test_resolver_that_hangs_is_waited_for_no_longer_than_it_may_be() -> None:
    released = threading.Event()

    def hang(host: str) -> LookupResult:
        released.wait(30)
        return HERE

    resolver = SystemResolver(timedelta(milliseconds=50), hang)
    hosts = [f"db{number}" for number in range(THREADS + 2)]  # The last two find no thread.
    answers = await asyncio.gather(*(resolver.look_up(host) for host in hosts))
    assert {answer.problem for answer in answers} == {"no answer in time"}
    released.set()
    resolver.close()
