"""Polling and bursts in virtual time, over a prober that responds from values."""

import asyncio
from collections.abc import Callable, Mapping
from datetime import timedelta
from operator import attrgetter

import pytest

from services.discovery.core.model import (
    Delta,
    DirectoryEntry,
    ProbeDepth,
    ProbeFailure,
    ProbeLimits,
    ProbeResult,
    QueryResults,
)
from services.discovery.core.scheduling.schedule import SLOW_PROBE_S, Pool, ProbePriority, Rank
from services.discovery.core.topology.topology import Topology
from services.discovery.polling import MAX_ROUTINE
from services.shared.group.record import ForgottenMember, unix_ms_of
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, SuspicionCause
from services.shared.topology.server import Flavor
from tests.unit.discovery.fleets import REFUSED, at, instance, key, uuid
from tests.unit.discovery.readings import read
from tests.unit.discovery.watched_fleet import (
    ScriptedProber,
    ScriptedRunner,
    VirtualLoop,
    Watched,
    run_virtually,
    settings_for,
)


def test_primarys_burst_takes_the_room_of_a_leafs_and_the_leafs_comes_later() -> None:
    async def scenario() -> None:
        fleet = (instance("p"), instance("r1", "p"), instance("r2", "p"))
        settings = settings_for(*fleet, burst_limit=1)
        async with Watched(*fleet, settings=settings) as watched:
            for name in ("r1", "r2", "p"):
                del watched.prober.answers[key(name)]
                watched.poller.suspect(key(name), SuspicionCause.FAILED)
            await asyncio.sleep(0.05)
            assert watched.burst_upon("r2"), "the primary's burst, and only it, is upon all replicas"
            watched.prober.answers[key("p")] = fleet[0]
            await asyncio.sleep(1)
            assert all(watched.burst_upon(name) for name in ("p", "r1"))
            asked = [(one, slot.rank) for one, _, slot in watched.prober.asked if slot.pool is Pool.BURST]
            assert (key("p"), Rank.PRIMARY) in asked
            await asyncio.sleep(4)
            assert watched.burst_upon("r2")

    run_virtually(scenario())


def test_replica_that_moved_since_its_last_turn_is_found_as_soon_as_its_new_source_is_suspected() -> None:
    async def scenario() -> None:
        fleet = (instance("p"), instance("i", "p"), instance("r", "i"))
        async with Watched(*fleet) as watched:
            watched.prober.answers[key("r")] = instance("r", "p")
            del watched.prober.answers[key("p")]
            watched.poller.suspect(key("p"), SuspicionCause.CONNECTION_CLOSED)
            await asyncio.sleep(0.01)
            assert [each.key for each in watched.topology.get_replicas(key("p"))] == [key("i"), key("r")]
            for _ in range(5):  # A server that hangs up on us again and again does not have the others read each time.
                watched.poller.suspect(key("i"), SuspicionCause.CONNECTION_CLOSED)
                await asyncio.sleep(0.05)
            assert sum(one == key("r") for one, _, _ in watched.prober.asked) == 1

    run_virtually(scenario())


def test_mariadb_replicas_are_read_as_soon_as_their_source_takes_long() -> None:
    async def scenario() -> None:
        fleet = (instance("p", flavor=Flavor.MARIADB), instance("r", "p", flavor=Flavor.MARIADB))
        async with Watched(*fleet) as watched:
            del watched.prober.answers[key("p")]
            watched.poller.probe_soon([key("p")])
            before = len(watched.prober.asked)
            await asyncio.sleep(0.2)  # A probe is slow, and makes its server suspect, after 0.5 s.
            assert key("r") in [one for one, _, _ in watched.prober.asked[before:]]

    run_virtually(scenario())


def test_watch_that_ends_in_the_midst_of_bursts_ends_cleanly_and_follows_no_suspicion_any_more() -> None:
    async def scenario() -> None:
        fleet = (instance("p"), instance("r1", "p"), instance("r2", "p"))
        async with Watched(*fleet) as watched:
            del watched.prober.answers[key("r1")]
            for name in ("p", "r1"):
                watched.poller.suspect(key(name), SuspicionCause.FAILED)
            await asyncio.sleep(0.02)
            assert watched.poller.status().bursts
        assert watched.poller.status().bursts == ()
        watched.poller.suspect(key("r2"), SuspicionCause.CONNECTION_CLOSED)  # Its connection ends as all others do.
        await asyncio.sleep(1)

    run_virtually(scenario())


def test_suspicion_beyond_the_limit_is_followed_when_there_is_room() -> None:
    async def scenario() -> None:
        names = ("a", "b", "c", "d")
        fleet = tuple(instance(name, read_only=True) for name in names)
        settings = settings_for(*fleet, burst_limit=1)
        async with Watched(*fleet, settings=settings) as watched:
            for name in names:
                watched.poller.suspect(key(name), SuspicionCause.FAILED)
            await asyncio.sleep(0.5)
            assert all(watched.burst_upon(name) for name in names)

    run_virtually(scenario())


def test_request_during_a_probe_gets_another_one() -> None:
    async def scenario() -> None:
        async with Watched(instance("p"), instance("r", "p")) as watched:
            watched.prober.queue_s[key("r")], before = 0.05, len(watched.prober.asked)
            for _ in range(3):
                watched.poller.probe_soon([key("r")])
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.3)
            assert sum(one == key("r") for one, _, _ in watched.prober.asked[before:]) == 2

    run_virtually(scenario())


def test_waiting_for_a_place_is_neither_slow_nor_hanging() -> None:
    async def scenario() -> None:
        async with Watched(instance("p")) as watched:
            watched.prober.queue_s[key("p")] = 1.4
            watched.poller.probe_soon([key("p")])
            await asyncio.sleep(1.2)
            reading = watched.topology.instances[key("p")].reading
            assert reading.last_attempted_check_time == reading.last_seen_time

    run_virtually(scenario())


def test_probe_without_a_place_tells_nothing_and_is_made_again(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with Watched(instance("p")) as watched:
            before = watched.topology.instances[key("p")]
            watched.prober.no_place.add(key("p"))
            await asyncio.sleep(3.5)
            assert watched.topology.instances[key("p")] == before
            assert len(watched.prober.asked) >= 3
            assert caplog.messages.count("discovery.pool_full") == 1  # Not once a second, for each of a thousand.
            watched.prober.no_place.clear()
            await asyncio.sleep(1.5)
            assert watched.topology.instances[key("p")].reading != before.reading

    run_virtually(scenario())


def test_reading_that_is_too_old_is_not_valid_and_still_no_failure() -> None:
    async def scenario() -> None:
        async with Watched(instance("p"), instance("r", "p")) as watched:
            watched.prober.no_place.update((key("p"), key("r")))
            await asyncio.sleep(5.5)
            assert watched.topology.instances[key("p")].reading.last_check_valid
            await asyncio.sleep(2)
            for name in ("p", "r"):
                reading = watched.topology.instances[key(name)].reading
                assert (reading.last_check_valid, reading.outdated, reading.has_failed) == (False, True, False)
            assert not watched.poller.status().bursts, "nothing says that a server fails"
            cluster = watched.topology.clusters[watched.topology.instances[key("p")].cluster_id]
            assert cluster.primary == key("p")

            watched.prober.no_place.clear()
            del watched.prober.answers[key("p")]
            watched.prober.answers[key("p")] = REFUSED
            await asyncio.sleep(1.2)
            assert watched.burst_upon("r"), "a server that fails after a long pause is suspected like any other"
            assert watched.topology.instances[key("p")].reading.has_failed
            assert watched.topology.instances[key("r")].reading.last_check_valid

    run_virtually(scenario())


def test_node_that_is_behind_probes_healthy_replicas_less_often_until_it_keeps_up_again() -> None:
    async def scenario() -> None:
        replicas = [instance(f"r{number}", "p") for number in range(60)]
        async with Watched(instance("p"), *replicas) as watched:
            watched.prober.queue_s = dict.fromkeys((one.key for one in replicas), 0.8)
            await asyncio.sleep(120)
            assert watched.poller.status().poll > timedelta(seconds=12)
            assert all(one.reading.last_check_valid for one in watched.topology.instances.values())
            watched.prober.asked.clear()
            await asyncio.sleep(10)
            asked = [one == key("p") for one, _, _ in watched.prober.asked]
            assert asked.count(True) >= 9, "primaries are probed as before"
            assert asked.count(False) < 60, "at the usual poll there would be twice as many"
            watched.prober.queue_s.clear()
            await asyncio.sleep(180)
            assert watched.poller.status().poll == timedelta(seconds=5)

    run_virtually(scenario())


class _Unhurried(ScriptedProber):
    """Answers after 0.4 s."""

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: ProbePriority, on_long: Callable[[], None]
    ) -> ProbeResult:
        await asyncio.sleep(SLOW_PROBE_S)
        on_long()
        await asyncio.sleep(0.3)
        now_ns = self.clock.boottime_ns()
        return ProbeResult(key, depth, self.answers[key], now_ns, now_ns + 1, self.clock.utc_now())


@pytest.mark.slow
def test_overloaded_node_delays_replicas_but_no_primary() -> None:
    """Thousands of simultaneous probes would delay every event, above all the signs of a failure."""

    async def scenario() -> None:
        fleet = [instance("p"), *(instance(f"r{number}", "p") for number in range(1000))]
        async with Watched(*fleet) as watched:
            watched.prober.queue_s = dict.fromkeys(map(attrgetter("key"), fleet[1:]), 2.0)  # As if this node were slow.
            watched.prober.most_waiting = 0
            await asyncio.sleep(20)
            assert watched.prober.most_waiting <= MAX_ROUTINE + 1
            watched.prober.asked.clear()
            await asyncio.sleep(10)
            assert sum(one == key("p") for one, _, _ in watched.prober.asked) >= 9

    run_virtually(scenario())


def test_answer_that_came_while_the_event_loop_was_late_makes_no_server_suspect() -> None:
    async def scenario() -> None:
        async with Watched(instance("p"), instance("r", "p")) as watched:
            watched.prober.__class__ = _Unhurried
            watched.poller.probe_soon([key("p")])
            await asyncio.sleep(0.3)
            loop = asyncio.get_running_loop()
            assert isinstance(loop, VirtualLoop)
            loop.now_s += 2  # As if the process had got no processor time.
            await asyncio.sleep(0.001)
            assert watched.topology.instances[key("p")].suspicion is None

    run_virtually(scenario())


class _Stubborn(Topology):
    """A topology that cannot take what one server says."""

    def apply(self, result: ProbeResult) -> Delta:
        if isinstance(result.outcome, Instance) and result.key == key("r"):
            raise ValueError("odd")
        return super().apply(result)


def test_result_that_cannot_be_taken_ends_the_first_round_with_a_reason() -> None:
    async def scenario() -> None:
        async with Watched(instance("p"), instance("r", "p"), topology=_Stubborn(ProbeLimits())) as watched:
            assert watched.ready.is_set()
            reading = watched.topology.instances[key("r")].reading
            assert not reading.last_check_valid
            assert "odd" in reading.error
            assert watched.poller.failures[key("r")].kind is FailureKind.NOT_UNDERSTOOD

    run_virtually(scenario())


def test_prober_that_breaks_does_not_end_the_watch() -> None:
    async def scenario() -> None:
        async with Watched(instance("p"), instance("r", "p")) as watched:
            watched.prober.broken.add(key("r"))
            await watched.poller.probe_again(key("r"))
            assert "RuntimeError" in watched.topology.instances[key("r")].reading.error
            await asyncio.sleep(1.5)
            assert key("p") in {one for one, _, _ in watched.prober.asked}

    run_virtually(scenario())


@pytest.mark.parametrize(
    ("probed", "often"),
    [
        pytest.param(instance("a", "b", read_only=False), True, id="writable_with_a_channel"),
        pytest.param(instance("a", read_only=True), False, id="published_or_not_is_the_top"),
        pytest.param(instance("a", "b", read_only=True), False, id="replica"),
    ],
)
def test_primaries_get_the_primary_poll(probed: Instance, often: bool) -> None:
    async def scenario() -> None:
        async with Watched(probed, instance("b")) as watched:
            await asyncio.sleep(3.5)
            count = sum(1 for one, _, _ in watched.prober.asked if one == key("a"))
            assert (count >= 3) is often

    run_virtually(scenario())


def published(name: str, endpoint: str = "") -> DirectoryEntry:
    """A primary as other nodes have published it."""
    return DirectoryEntry(f"cluster of {name}", "", uuid(name), 1, endpoint=key(endpoint or name))


def test_published_primary_that_only_other_nodes_know_is_followed_until_it_is_forgotten() -> None:
    async def scenario() -> None:
        async with Watched(instance("mine")) as watched:
            others = (instance("p", reports=("r1",)), instance("r1", "p"), instance("why_not_in_topology"))
            watched.prober.answers.update({one.key: one for one in others})
            entries = [
                published("mine", "alias"),
                published("p"),
                published("gone", "why_not_in_topology"),
                published("dead"),
            ]
            watched.topology.set_directory(entries, at(0))
            await asyncio.sleep(20)
            assert set(watched.topology.instances) == {key("mine"), key("p"), key("r1")}
            assert watched.topology.instances[key("r1")].cluster_id == "cluster of p"
            assert key("dead") in watched.poller.status().trying
            assert uuid("gone") in watched.poller.status().refused[key("why_not_in_topology")]
            for name in ("p", "r1"):
                watched.poller.forget(key(name))
            await asyncio.sleep(60)
            assert set(watched.topology.instances) == {key("mine")}

    run_virtually(scenario())


def test_ended_membership_drops_a_server_and_a_seed_unless_it_was_discovered_later() -> None:
    async def scenario() -> None:
        async with Watched(instance("p"), instance("gone"), instance("back"), instance("dead")) as watched:
            del watched.prober.answers[key("dead")]
            await asyncio.sleep(20)
            for name, forget_s in (("gone", 10), ("dead", 10), ("back", -10)):
                watched.poller.end_membership(ForgottenMember(uuid(name), str(key(name)), unix_ms_of(at(forget_s))))
            await asyncio.sleep(60)
            assert set(watched.topology.instances) == {key("p"), key("back")}
            assert not watched.poller.status().trying

    run_virtually(scenario())


def test_server_that_is_forgotten_while_its_probe_waits_is_not_connected_to_for_ever() -> None:
    async def scenario() -> None:
        async with Watched(instance("p"), instance("r1", "p")) as watched:
            watched.prober.queue_s[key("r1")] = 2
            await asyncio.sleep(6)
            watched.poller.forget(key("r1"))
            await asyncio.sleep(3)
            assert watched.prober.connected == {key("p")}

    run_virtually(scenario())


def test_write_probe_that_breaks_does_not_end_the_watch() -> None:
    class Broken(ScriptedRunner):
        async def ask(self, key: InstanceKey, queries: Mapping[str, str]) -> QueryResults:
            await super().ask(key, queries)
            raise RuntimeError("broken")

    async def scenario() -> None:
        settings = settings_for(instance("p"), write_probe_table="primacy.written")
        writes = Broken()
        async with Watched(instance("p"), settings=settings, writes=writes):
            await asyncio.sleep(5)
            assert len(writes.asked) > 3

    run_virtually(scenario())


def test_bursts_upon_many_clusters_share_their_pace() -> None:
    """The loss of a data centre starts bursts on dozens of primaries, whose replicas all respond."""
    primaries = [f"p{number}" for number in range(20)]
    replicas = [instance(f"r{number}-{each}", f"p{number}") for number in range(20) for each in range(8)]

    async def work() -> None:
        async with Watched(*map(instance, primaries), *replicas) as watched:
            for name in primaries:
                del watched.prober.answers[key(name)]
                watched.poller.suspect(key(name), SuspicionCause.CONNECTION_CLOSED)
            await asyncio.sleep(1)
            assert len(watched.prober.asked) < 1500, "at the pace of a single burst: 2,440"

    run_virtually(work())


def test_seed_is_listed_instead_of_an_alias_if_the_accounts_are_created_later() -> None:
    """The replica is retried first. If the alias of its source were listed, a cluster record would keep that name."""

    async def scenario() -> None:
        watched = Watched(*(fleet := (read("p"), read("r", "vip"))))
        denied = ProbeFailure(FailureKind.ACCESS_DENIED, 1045, "Access denied")
        watched.prober.answers.update(dict.fromkeys((key("p"), key("r")), denied))
        async with watched:
            await asyncio.sleep(20)
            watched.prober.answers.update({server.key: server for server in (*fleet, read("vip", of="p"))})
            await watched.poller.probe_again(key("r"))
            for _ in range(200):
                assert not watched.topology.endpoints.uuid_of(key("vip")), "the server is listed under its alias"
                await asyncio.sleep(0.01)
            assert watched.topology.instances[key("p")].other_endpoints == (key("vip"),)

    run_virtually(scenario())
