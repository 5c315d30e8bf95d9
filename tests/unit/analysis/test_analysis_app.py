"""The use cases: following discovery, watching, what is said while nothing is known."""

import asyncio
import contextvars
from collections.abc import AsyncIterator
from contextlib import aclosing
from copy import replace
from datetime import datetime, timedelta
from typing import NoReturn

import pytest
from primacy.discovery.v1 import discovery_pb2

from lab.eventually import eventually
from services.analysis.app import AnalysisApp
from services.analysis.core.analyst import TopologyEvent
from services.analysis.core.model import AnalysisLimits, Finding, FindingChanges, TopologyDelta, TopologyProgress
from services.shared.runtime.errors import (
    ClusterUnknown,
    DependencyUnavailable,
    InstanceUnknown,
    InvalidField,
    WatcherTooSlow,
)
from services.shared.runtime.system import SYSTEM, RealSystem
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Downtime
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster
from tests.unit.analysis.builders import PRIMARY, START, State, a_primary, a_replica, a_topology, at
from tests.unit.analysis.fakes import FakeHealth, FakeSource
from tests.unit.discovery.watched_fleet import run_virtually

K = FindingKind
HEALTHY = a_topology(a_primary(), a_replica(1))
DEAD = a_topology(a_primary(answers=False), a_replica(1, State.FAILING))
DIES = TopologyDelta(changed_instances=(a_primary(answers=False),))


class FullPeriods(RealSystem):
    """Periodic work first runs a whole period after its start, and not at a random moment of a short test."""

    @staticmethod
    def monotonic_s() -> float:
        return 0.0


class Desk:
    """An app with its surroundings."""

    def __init__(self, watcher_limit: int = 10) -> None:
        self.now = at(2)
        self.source = FakeSource()
        self.health = FakeHealth()
        self.app = AnalysisApp(self.source, self.health, self.clock, AnalysisLimits(), watcher_limit)

    def clock(self) -> datetime:
        """Return the time the test has set."""
        return self.now

    def start(self) -> asyncio.Task[NoReturn]:
        context = contextvars.copy_context()
        context.run(SYSTEM.set, FullPeriods())
        return asyncio.create_task(self.app.run(), context=context)

    def findings(self, cluster: str = "") -> list[Finding]:
        """Return what is listed, without the notices, which the periodic review adds later."""
        return [finding for finding in self.app.list_findings(cluster, 0, "")[0] if isinstance(finding, Finding)]

    def kinds(self) -> list[FindingKind]:
        return [finding.kind for finding in self.findings()]

    async def hears(self, event: TopologyEvent, *kinds: FindingKind) -> None:
        """Send an event and wait until these kinds are listed."""
        self.source.say(event)
        await eventually(lambda: self.kinds() == list(kinds), within=5, retry_on=DependencyUnavailable)


@pytest.fixture
async def desk() -> AsyncIterator[Desk]:
    desk = Desk()
    running = desk.start()
    yield desk
    running.cancel()
    await asyncio.wait([running])


async def test_nothing_is_claimed_before_the_first_snapshot(desk: Desk) -> None:
    with pytest.raises(DependencyUnavailable):
        desk.app.list_findings("", 0, "")
    with pytest.raises(DependencyUnavailable):
        desk.app.explain(PRIMARY)
    assert desk.app.staleness() is None
    desk.source.say(TopologyProgress(timedelta()))
    await eventually(lambda: desk.app.staleness() is not None, within=5)
    assert desk.health.serving is None
    with pytest.raises(DependencyUnavailable):
        desk.app.list_findings("", 0, "")


async def test_health_is_serving_only_while_the_stream_is_alive(desk: Desk) -> None:
    desk.source.say(HEALTHY)
    await eventually(lambda: desk.health.serving is True, within=5)
    desk.source.break_off()
    await eventually(lambda: desk.health.serving is False, within=5)
    desk.source.say(HEALTHY)
    await eventually(lambda: desk.health.serving is True, within=5)
    assert desk.source.streams == 2


async def test_a_broken_stream_changes_no_finding_and_shows_in_staleness(desk: Desk) -> None:
    await desk.hears(a_topology(a_primary(answers=False), a_replica(1)), K.UNREACHABLE_PRIMARY)
    assert desk.app.staleness() == timedelta(seconds=1)
    before = desk.findings()
    desk.source.break_off()
    await eventually(lambda: desk.health.serving is False, within=5)
    desk.now = at(3600)
    assert desk.findings() == before
    assert desk.app.staleness() == timedelta(seconds=3599)


async def test_a_healthy_primary_stays_healthy_while_the_stream_is_broken(desk: Desk) -> None:
    await desk.hears(HEALTHY)
    desk.source.break_off()
    await eventually(lambda: desk.health.serving is False, within=5)
    desk.now = at(3600)
    assert desk.kinds() == []


async def test_findings_keep_their_begin_over_a_reconnect(desk: Desk) -> None:
    await desk.hears(DEAD, K.DEAD_PRIMARY)
    desk.source.break_off()
    await eventually(lambda: desk.source.streams == 2, within=5)
    desk.now = at(100)
    desk.source.say(DEAD)
    await eventually(lambda: desk.health.serving is True, within=5)
    assert [(finding.kind, finding.detect_time) for finding in desk.findings()] == [(K.DEAD_PRIMARY, at(2))]


async def test_a_watch_begins_with_all_that_holds_and_goes_on_with_changes(desk: Desk) -> None:
    async with aclosing(desk.app.watch_findings()) as watch:
        first = asyncio.ensure_future(anext(watch))
        await desk.hears(DEAD, K.DEAD_PRIMARY)
        changes = await first
        assert changes is not None
        assert (changes.revision, [finding.kind for finding in changes.changed]) == (1, [K.DEAD_PRIMARY])
        desk.source.say(HEALTHY)
        assert await anext(watch) == FindingChanges(2, ended=(PRIMARY,))


async def test_a_quiet_watch_shows_progress(desk: Desk) -> None:
    await desk.hears(HEALTHY)
    async with aclosing(desk.app.watch_findings()) as watch:
        assert await anext(watch) == FindingChanges(0)
        async with asyncio.timeout(5):
            while (changes := await anext(watch)) is not None:
                assert changes.clusters
                assert not changes.changed


async def test_every_watcher_gets_every_change(desk: Desk) -> None:
    await desk.hears(HEALTHY)
    async with aclosing(desk.app.watch_findings()) as one, aclosing(desk.app.watch_findings()) as other:
        await anext(one)
        await anext(other)
        desk.source.say(DIES)
        assert await anext(one) == await anext(other) != FindingChanges(0)


async def test_finding_is_sent_again_when_it_stops_being_pending(desk: Desk) -> None:
    await desk.hears(DEAD, K.DEAD_PRIMARY)
    async with aclosing(desk.app.watch_findings()) as stream, asyncio.timeout(20):
        while await anext(stream) is not None:
            pass
        assert not desk.app.count_alarms()
        desk.now += timedelta(minutes=1)
        while (changes := await anext(stream)) is None:
            pass
    assert K.DEAD_PRIMARY in [finding.kind for finding in changes.changed]


async def test_a_slow_reader_is_dropped_and_others_are_not() -> None:
    desk = Desk(watcher_limit=2)
    running = desk.start()
    await desk.hears(HEALTHY)
    async with aclosing(desk.app.watch_findings()) as slow, aclosing(desk.app.watch_findings()) as fast:
        await anext(slow)
        await anext(fast)
        for event in (DIES, HEALTHY, DIES):
            desk.source.say(event)
            assert await anext(fast) is not None
        with pytest.raises(WatcherTooSlow) as dropped:
            await anext(slow)
        assert dropped.value.pending == 2
        desk.source.say(HEALTHY)
        assert await anext(fast) is not None
    running.cancel()
    await asyncio.wait([running])


async def test_stopping_ends_watches(desk: Desk) -> None:
    await desk.hears(HEALTHY)
    async with aclosing(desk.app.watch_findings()) as watch:
        await anext(watch)
        desk.app.end_watches()
        assert [changes async for changes in watch] == []
    assert [changes async for changes in desk.app.watch_findings()] == [FindingChanges(0)]


async def test_stopping_ends_a_watch_that_waits_for_the_first_snapshot(desk: Desk) -> None:
    watch = desk.app.watch_findings()
    first = asyncio.ensure_future(anext(watch, "ended"))
    desk.app.end_watches()
    assert await first == "ended"


async def test_the_end_of_a_downtime_is_noticed_without_an_event(desk: Desk) -> None:
    desk.now = START
    dead = replace(a_primary(answers=False), downtime=Downtime("ops", "disk", START + timedelta(milliseconds=20)))
    await desk.hears(a_topology(dead, a_replica(1, State.FAILING)), K.DEAD_PRIMARY)
    assert desk.findings()[0].downtimed
    desk.now = at(1)
    await eventually(lambda: not desk.findings()[0].downtimed, within=5)


async def test_lists_and_explains_by_cluster(desk: Desk) -> None:
    await desk.hears(DEAD, K.DEAD_PRIMARY)
    for name in ("c1", "orders"):
        assert [finding.instance for finding in desk.findings(name)] == [PRIMARY]
        instances = [explanation.finding.instance for explanation in desk.app.explain(name)]
        assert instances == [PRIMARY, InstanceKey("db1", 3306)]


async def test_refuses_what_it_does_not_know(desk: Desk) -> None:
    await desk.hears(DEAD, K.DEAD_PRIMARY)
    with pytest.raises(ClusterUnknown):
        desk.app.list_findings("ord", 0, "")
    with pytest.raises(ClusterUnknown):
        desk.app.explain("ord")
    with pytest.raises(InstanceUnknown):
        desk.app.explain(InstanceKey("db9", 3306))
    with pytest.raises(InvalidField, match="subject"):
        desk.app.explain(None)


async def test_refuses_an_alias_of_two_clusters(desk: Desk) -> None:
    twins = {"c1": Cluster("c1", "orders"), "c2": Cluster("c2", "orders")}
    await desk.hears(replace(DEAD, clusters=twins), K.DEAD_PRIMARY)
    with pytest.raises(InvalidField, match="alias of 2 clusters"):
        desk.app.list_findings("orders", 0, "")
    assert len(desk.findings("c1")) == 1


async def test_changes_are_listed_page_by_page_newest_first(desk: Desk) -> None:
    await desk.hears(HEALTHY)
    for event, *kinds in ((DIES, K.UNREACHABLE_PRIMARY), (HEALTHY,), (DIES, K.UNREACHABLE_PRIMARY)):
        assert not isinstance(event, FindingKind)
        await desk.hears(event, *kinds)
    first, token = desk.app.list_changes("orders", 2, "")
    rest, end = desk.app.list_changes("orders", 2, token)
    assert [change.number for change in (*first, *rest)] == [3, 2, 1]
    assert end == ""
    with pytest.raises(ClusterUnknown):
        desk.app.list_changes("ord", 0, "")


async def test_a_full_pass_finds_nothing_to_set_right(desk: Desk) -> None:
    await desk.hears(DEAD, K.DEAD_PRIMARY)
    assert not desk.app.wrong_findings()


async def test_what_a_standing_finding_rests_on_is_read_again(desk: Desk) -> None:
    await desk.hears(a_topology(a_primary(answers=False), a_replica(1)), K.UNREACHABLE_PRIMARY)
    desk.now = at(10)
    await eventually(lambda: desk.source.read_keys == [PRIMARY, InstanceKey("db1", 3306)], within=10)
    desk.now = at(11)
    await eventually(lambda: len(desk.source.read_keys) == 4, within=10)
    await desk.hears(HEALTHY)


class SlowSource(FakeSource):
    """Takes 4 s for each inspection, and 9 s for the first one."""

    def __init__(self) -> None:
        super().__init__()
        self.running, self.counts, self.variables_only = 0, [], set()

    async def inspect(self, cluster_id: str, *, variables_only: bool) -> discovery_pb2.InspectResponse:
        self.running += 1
        self.variables_only.add(variables_only)
        self.counts.append(self.running)
        await asyncio.sleep(4 if self.counts[1:] else 9)
        self.running -= 1
        return await super().inspect(cluster_id, variables_only=variables_only)


class LoopTime(RealSystem):
    @staticmethod
    def monotonic_s() -> float:
        return asyncio.get_running_loop().time()


@pytest.mark.parametrize(("cluster_count", "expected"), [(100, {False}), (101, {True})])
def test_preflight_of_a_large_fleet_reads_only_variables(cluster_count: int, expected: set[bool]) -> None:
    async def scenario() -> None:
        source, names = SlowSource(), [f"shard-{number}" for number in range(cluster_count)]
        app = AnalysisApp(source, FakeHealth(), lambda: at(2), AnalysisLimits(), 10)
        running = asyncio.create_task(app.run())
        source.say(replace(a_topology(), clusters={name: Cluster(name, name) for name in names}))
        await app.preflight_fleet(8, "")
        assert source.variables_only == expected
        running.cancel()

    run_virtually(scenario())


def test_preflight_of_the_fleet_reads_eight_clusters_at_once_and_lists_each_once() -> None:
    async def scenario() -> None:
        SYSTEM.set(LoopTime())
        source, names = SlowSource(), [f"shard-{number:02}" for number in range(40)]
        app = AnalysisApp(source, FakeHealth(), lambda: at(2), AnalysisLimits(), 10)
        running = asyncio.create_task(app.run())
        source.say(replace(a_topology(), clusters={name: Cluster(name, name) for name in names}))
        first = await app.preflight_fleet(0, "")
        second = await app.preflight_fleet(0, first.next_page_token)
        assert [entry.cluster for page in (first, second) for entry in page.undecided] == names
        assert (max(source.counts), bool(first.next_page_token), second.next_page_token) == (8, True, "")
        running.cancel()

    run_virtually(scenario())
