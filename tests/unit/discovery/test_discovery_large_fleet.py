"""A failure waits for a bounded amount of routine work, whatever the size of the fleet. The work is counted."""

import asyncio
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from lab.nodes.registry_items import registry_after, registry_of, site_item
from services.discovery.app import DiscoveryApp
from services.discovery.core.model import DirectoryEntry, ProbeLimits, ProbeResult, StoredTopology
from services.discovery.core.scheduling.schedule import Pool
from services.discovery.core.topology.feed import NumberedDelta
from services.discovery.core.topology.topology import Topology
from services.discovery.polling import LEAST_ROUTINE, MAX_DUE, MAX_ROUTINE
from services.discovery.publisher import GATHER_S, MAX_ALONG
from services.discovery.watch import MAX_ANNOTATED_AT_ONCE, TURN_S
from services.shared.runtime.watching import Watcher
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import SuspicionCause
from services.shared.topology.role import Role
from tests.unit.discovery.fleets import REFUSED, at, instance, key, recorded, result, uuid
from tests.unit.discovery.readings import topology_of
from tests.unit.discovery.watched_fleet import (
    LoopClock,
    NoStore,
    ScriptedProber,
    VirtualLoop,
    Watched,
    run_virtually,
    settings_for,
)


def clusters(count: int) -> list[Instance]:
    """Return primaries `p0`, `p1`, …, each with the replicas `a` to `i` of its number."""
    servers = []
    for number in range(count):
        replicas = tuple(f"{letter}{number}" for letter in "abcdefghi")
        servers += [instance(f"p{number}", reports=replicas), *(instance(name, f"p{number}") for name in replicas)]
    return servers


def watched_from_primaries(fleet: list[Instance], topology: Topology | None = None) -> Watched:
    settings = settings_for(*(server for server in fleet if not server.channels))
    watched = Watched(*fleet, settings=settings, topology=topology)
    watched.prober.queue_s = {
        server.key: 0.05 if server.channels else place / 1e7 for place, server in enumerate(fleet)
    }
    return watched


async def sent_until_failure(watched: Watched, watcher: Watcher[NumberedDelta]) -> list[InstanceKey]:
    """Let `p0` die; return the instances in the stream up to the message with its failure."""
    watched.prober.answers[key("p0")] = REFUSED
    watched.poller.suspect(key("p0"), SuspicionCause.CONNECTION_CLOSED)
    sent: list[InstanceKey] = []
    while revised := await watcher.next(5):
        sent += [*revised.delta.changed, *revised.delta.renewed]
        if (primary := revised.delta.changed.get(key("p0"))) and primary.reading.has_failed:
            return sent
    raise AssertionError("the failure was not sent")


@pytest.mark.parametrize("count", [50, pytest.param(300, marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_starting", [True, False], ids=["during-the-start", "when-all-are-due"])
def test_failure_is_sent_after_a_bounded_number_of_routine_probes_and_readings(count: int, is_starting: bool) -> None:
    async def scenario() -> None:
        async with watched_from_primaries(clusters(count)) as watched:
            await (watched.publisher.has_shown if is_starting else watched.ready).wait()
            if is_starting:
                await asyncio.sleep(0.05)  # Further clusters are read, and wait to be sent.
            else:
                await asyncio.sleep(1.5)
                loop = asyncio.get_running_loop()
                assert isinstance(loop, VirtualLoop)
                loop.now_s += 5  # As if the process had got no processor time.
            watched.prober.asked.clear()
            with watched.publisher.join(0) as watcher:
                sent = await sent_until_failure(watched, watcher)
            assert watched.ready.is_set() is not is_starting
            asked = watched.prober.asked
            assert [probed for probed, _, _ in asked].index(key("p0")) <= 2 * MAX_DUE
            assert sum(slot.pool is Pool.ROUTINE for _, _, slot in asked) <= MAX_ROUTINE
            assert len(sent) <= 2 * MAX_ALONG

    run_virtually(scenario())


def test_start_shows_only_whole_clusters_and_a_recorded_one_first() -> None:
    async def scenario() -> None:
        fleet = clusters(20)
        topology = Topology(ProbeLimits(), StoredTopology(tuple(topology_of(*fleet).instances.values())))
        topology.set_directory([DirectoryEntry("z", "", uuid("p9"), 1, recorded(p9=Role.PRIMARY), key("p9"))], at(0))
        watched = watched_from_primaries(fleet, topology)
        watched.prober.queue_s = dict.fromkeys(topology.instances, 0.05) | {key("a3"): 3}
        with watched.publisher.join(0) as watcher:
            async with watched:
                sent: dict[InstanceKey, Instance] = {}
                while not watched.ready.is_set():
                    assert key("p3") not in sent, "a stored reading of its replica would pass for a new one"
                    assert watched.publisher.is_partial(watched.publisher.revision)
                    if revised := await watcher.next(0.1):
                        sent |= revised.delta.changed
                assert key("p9") in list(sent)[:40], "among those that are read at the same time"
                assert len(sent) == len(fleet)
                assert not watched.publisher.is_partial(watched.publisher.revision)

    run_virtually(scenario())


def test_readings_of_calm_clusters_are_sent_in_turn_and_at_once_with_a_failure() -> None:
    async def scenario() -> None:
        fleet = clusters(20)
        async with watched_from_primaries(fleet) as watched:
            await asyncio.sleep(2)
            with watched.publisher.join(0) as watcher:
                await asyncio.sleep(TURN_S / 3)
                count = 0
                while revised := await watcher.next(0.01):
                    count += len(revised.delta.changed) + len(revised.delta.renewed)
                assert len(fleet) / 4 < count < len(fleet) / 2
                assert key("a0") in await sent_until_failure(watched, watcher), "its position matters now"

    run_virtually(scenario())


def test_kept_response_that_has_expired_is_no_recent_reading() -> None:
    topology = topology_of(instance("p"), instance("r", "p"))
    topology.record_unchanged_probe(key("r"), at(100))
    assert key("r") not in topology.expire_readings(at(101), lambda _: timedelta()).changed
    assert key("r") in topology.expire_readings(at(200), lambda _: timedelta()).changed
    topology.apply_deferred_result(result(instance("r", "p"), at_s=100))
    reading = topology.instances[key("r")].reading
    assert (reading.last_seen_time, reading.outdated) == (at(100), True)
    assert topology.record_unchanged_probe(key("r"), at(201)).changed[key("r")].reading.last_check_valid


def test_lateness_of_the_node_does_not_make_a_server_slow() -> None:
    topology = topology_of(instance("p"))
    topology.apply(replace(result(instance("p"), at_s=5, took_s=1), late_ns=900_000_000))
    reading = topology.instances[key("p")].reading
    assert (reading.slow, reading.latency) == (False, timedelta(seconds=1))


class StarvedProber(ScriptedProber):
    """Each probe blocks the event loop, as on a machine that gives the process a tenth of a core."""

    async def probe(self, *arguments: Any) -> ProbeResult:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.now_s += 0.02
        return await super().probe(*arguments)


@pytest.mark.parametrize("count", [50, pytest.param(300, marks=pytest.mark.slow)])
def test_starved_node_answers_a_call_after_a_bounded_number_of_probes(count: int) -> None:
    async def scenario() -> None:
        fleet = clusters(count)
        watched = watched_from_primaries(fleet)
        watched.prober = StarvedProber(*fleet)
        async with watched:
            await asyncio.sleep(15)
            for _ in range(5):
                await asyncio.sleep(1)
                watched.prober.asked.clear()
                for _ in range(20):  # The iterations that gRPC needs from a new call to its first message.
                    await asyncio.sleep(0)
                assert len(watched.prober.asked) <= 3 * LEAST_ROUTINE

    run_virtually(scenario())


def test_new_sites_of_a_whole_fleet_are_sent_for_a_few_clusters_at_a_time() -> None:
    async def scenario() -> None:
        fleet = clusters(100)
        app = DiscoveryApp(settings_for(*fleet), LoopClock(), NoStore(), StoredTopology())
        running = asyncio.create_task(app.run(ScriptedProber(*fleet)))
        await app.wait_ready()
        await asyncio.sleep(5)
        registry = registry_of(*(site_item(server.key, "east") for server in fleet))
        app.apply_registry(registry)
        app.apply_registry(registry_after(registry, site_item(fleet[-1].key, "west")))
        assert app.instance(fleet[-1].key).data_center == "west", "a small change does not wait"
        for turn in range(1, 5):
            count = sum(app.instance(server.key).data_center == "east" for server in fleet if not server.channels)
            assert count - turn * MAX_ANNOTATED_AT_ONCE in (0, 1)
            await asyncio.sleep(GATHER_S * 1.01)
        running.cancel()

    run_virtually(scenario())
