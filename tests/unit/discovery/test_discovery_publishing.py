"""How soon watchers hear of changes, and how many messages those are."""

import asyncio
from copy import replace
from datetime import timedelta

from services.discovery.core.model import Delta, ProbeLimits, StoredTopology
from services.discovery.core.topology.topology import Topology
from services.discovery.publisher import BUSY_COUNT, GATHER_S, PAUSE_S, RESAVE_LOG_BYTES, Publisher
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.server import Flavor
from tests.unit.discovery.fleets import at, instance, key, result
from tests.unit.discovery.watched_fleet import LoopClock, NoStore, Watched, run_virtually, settings_for


def test_first_sign_goes_out_at_once_and_the_others_together() -> None:
    async def work() -> None:
        publishing = await _ready()
        began_s = asyncio.get_running_loop().time()
        with publishing.join(0) as watcher:
            for name in "abc":
                publishing.publish(Delta(changed={key(name): instance(name)}), urgent=True)
            heard = [(await watcher.next(1), asyncio.get_running_loop().time() - began_s) for _ in range(2)]
        assert [sorted(one.delta.changed) for one, _ in heard if one] == [[key("a")], [key("b"), key("c")]]
        assert [after_s <= limit_s + 1e-6 for (_, after_s), limit_s in zip(heard, (0, PAUSE_S), strict=True)]

    run_virtually(work())


def test_urgent_change_takes_those_along_that_wait() -> None:
    async def work() -> None:
        publishing = await _ready()
        began_s = asyncio.get_running_loop().time()
        with publishing.join(0) as watcher:
            publishing.publish(Delta(changed={key("a"): instance("a")}), urgent=False)
            publishing.publish(Delta(changed={key("b"): instance("b")}), urgent=True)
            heard = await watcher.next(1)
            assert heard is not None
            assert sorted(heard.delta.changed) == [key("a"), key("b")]
            assert asyncio.get_running_loop().time() == began_s
            assert await watcher.next(2 * GATHER_S) is None

    run_virtually(work())


def test_many_changes_in_a_row_become_few_messages() -> None:
    """While a data centre is lost, each message costs every service more than its content."""

    async def work() -> None:
        publishing, count = await _ready(), 0
        end_s = asyncio.get_running_loop().time() + 1
        with publishing.join(0) as watcher:
            while asyncio.get_running_loop().time() < end_s:
                publishing.publish(Delta(changed={key("a"): instance("a")}), urgent=True)
                count += await watcher.next(0.001) is not None
        assert BUSY_COUNT < count < 2 * BUSY_COUNT, "it would be 200 at the usual pauses"

    run_virtually(work())


def test_clients_learn_at_once_that_an_outdated_reading_is_recent_again() -> None:
    """Until then they reject it: the primary of a cluster without valid replicas is not published."""

    async def work() -> None:
        fleet = instance("p"), instance("r", "p")
        async with Watched(*fleet, settings=settings_for(*fleet, watch_from=0)) as watched:
            topology, publishing = watched.topology, watched.publisher
            topology.expire_readings(at(1000), lambda _: timedelta())
            publishing.send_readings([key("r")])
            publishing.flush()
            with publishing.join(0) as watcher:
                publishing.publish(topology.apply(result(fleet[1], at_s=1001)), urgent=False)
                revised = await watcher.next(2 * GATHER_S)
            assert revised is not None
            assert revised.delta.changed[key("r")].reading.last_check_valid

    run_virtually(work())


def test_mariadb_replica_is_stored_when_its_binary_log_has_grown_much() -> None:
    class CountingStore(NoStore):
        save_count = 0

        def save(self, instances: object, *, urgent: bool) -> None:
            self.save_count += 1

    async def work() -> None:
        store, counts = CountingStore(), []
        publishing = Publisher(Topology(ProbeLimits()), LoopClock(), store, StoredTopology(), asyncio.Event())
        for file, offset in ("log.1", 4), ("log.1", 9000), ("log.1", RESAVE_LOG_BYTES), ("log.2", RESAVE_LOG_BYTES):
            replica = replace(instance("r", "p"), flavor=Flavor.MARIADB, binlog_position=BinlogPosition(file, offset))
            publishing.publish(Delta({replica.key: replica}, positions_only=frozenset({replica.key})), urgent=False)
            counts.append(store.save_count)
        assert counts == [1, 1, 2, 3]

    run_virtually(work())


async def _ready() -> Publisher:
    ready = asyncio.Event()
    ready.set()
    return Publisher(Topology(ProbeLimits()), LoopClock(), NoStore(), StoredTopology(), ready)
