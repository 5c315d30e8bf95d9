"""A watched fleet without servers: a prober that responds from values, and an event loop whose time is virtual."""

import asyncio
import selectors
from collections.abc import Callable, Coroutine, Mapping
from datetime import datetime, timedelta
from typing import Any

from primacy.discovery.v1.discovery_pb2 import ResolveResponse

from services.discovery.background_tasks import NameRefresher, WriteProber
from services.discovery.core.model import (
    NameNotResolved,
    PoolState,
    ProbeDepth,
    ProbeFailure,
    ProbeResult,
    QueryResults,
    StoredTopology,
)
from services.discovery.core.scheduling.frontier import IgnoreFilters
from services.discovery.core.scheduling.schedule import SLOW_PROBE_S, NoSlot, ProbePriority
from services.discovery.core.topology.naming import LookupResult
from services.discovery.core.topology.topology import Topology
from services.discovery.polling import Poller
from services.discovery.ports import Clock, QueryRunner, Resolver
from services.discovery.publisher import Publisher
from services.discovery.settings import DiscoverySettings
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import ReadingGap
from tests.unit.discovery.fleets import TIMED_OUT, at, key


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer when nothing else is to do."""

    def __init__(self) -> None:
        self.now_s = 1000.0
        super().__init__(_Jumping(self))

    def time(self) -> float:
        return self.now_s


class _Jumping(selectors.DefaultSelector):
    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready:
            assert timeout is not None, "nothing will ever happen"
            self._loop.now_s += timeout + 1e-9
        return ready


def run_virtually(work: Coroutine[object, object, None]) -> None:
    """Run a test in virtual time."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(work)


class LoopClock:
    """The loop's time as boot time and as wall time."""

    def boottime_ns(self) -> int:
        return int(asyncio.get_running_loop().time() * 1e9)

    def utc_now(self) -> datetime:
        return at(asyncio.get_running_loop().time() - 1000)


class NoStore:
    """A store that keeps nothing."""

    healthy = True

    def save(self, instances: object, *, urgent: bool) -> None: ...
    def remove(self, keys: object) -> None: ...
    def note(self, events: object) -> None: ...
    def save_alias(self, cluster_id: str, alias: str) -> None: ...


class ScriptedProber:
    """Answers at once from `answers`; who is not in it hangs until the deadline.

    Attributes:
        answers: What each server shows, or why it fails.
        queue_s: How long each probe waits for its place; who is in `no_place` gets none.
        asked: Every probe, in order.
        connected: Servers to which there is a connection.
        most_waiting: The largest number of probes that waited for their places at a time.
    """

    def __init__(self, *fleet: Instance) -> None:
        self.connected: set[InstanceKey] = set()
        self.answers: dict[InstanceKey, Instance | ProbeFailure] = {one.key: one for one in fleet}
        self.queue_s: dict[InstanceKey, float] = {}
        self.no_place: set[InstanceKey] = set()
        self.broken: set[InstanceKey] = set()
        self.asked: list[tuple[InstanceKey, ProbeDepth, ProbePriority]] = []
        self.clock: Clock = LoopClock()
        self._waiting = self.most_waiting = 0

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: ProbePriority, on_long: Callable[[], None]
    ) -> ProbeResult:
        self.asked.append((key, depth, slot))
        if key in self.no_place:
            raise NoSlot(key)
        if key in self.broken:
            raise RuntimeError("broken")
        self._waiting += 1
        self.most_waiting = max(self.most_waiting, self._waiting)
        await asyncio.sleep(self.queue_s.get(key, 0))
        self._waiting -= 1
        started_ns = self.clock.boottime_ns()
        self.connected.add(key)
        if key in self.answers:
            await asyncio.sleep(0.001)
        else:
            await asyncio.sleep(SLOW_PROBE_S)
            on_long()
            await asyncio.sleep(deadline.total_seconds() - SLOW_PROBE_S)
        outcome = self.answers.get(key, TIMED_OUT)
        return ProbeResult(key, depth, outcome, started_ns, self.clock.boottime_ns(), self.clock.utc_now())

    def watch(self, key: InstanceKey, origin: bytes, least: int, patience_s: float, listener: object) -> bool:
        """Decline: values have no bytes to compare."""
        return False

    def kept(self, key: InstanceKey) -> list[ProbeResult]:
        return []

    def prioritize(self, key: InstanceKey, slot: ProbePriority) -> None: ...
    def pools(self) -> list[PoolState]:
        return []

    def forget(self, key: InstanceKey) -> None:
        self.connected.discard(key)

    async def close(self) -> None: ...


class ScriptedResolver:
    """Answers from `answers`; who is not in it hangs until `tell`.

    Attributes:
        answers: What is known of each host.
        asked: Every host that was asked for, in order.
    """

    def __init__(self, answers: dict[str, LookupResult]) -> None:
        self.answers = answers
        self.asked: list[str] = []
        self._told: dict[str, asyncio.Event] = {}

    async def resolve(self, key: InstanceKey, *, connect: bool) -> ResolveResponse:
        answer = await self.look_up(key.host)
        if answer.problem:
            raise NameNotResolved(key.host, answer.problem)
        return ResolveResponse(addresses=answer.addresses)

    async def look_up(self, host: str) -> LookupResult:
        self.asked.append(host)
        if host not in self.answers:
            await self._told.setdefault(host, asyncio.Event()).wait()
        return self.answers[host]

    def tell(self, host: str, answer: LookupResult) -> None:
        """Answer from now on, who waits for it too."""
        self.answers[host] = answer
        self._told.setdefault(host, asyncio.Event()).set()


def settings_for(*fleet: Instance, **others: Any) -> DiscoverySettings:
    """Seed all of a fleet, and poll it at regular intervals."""
    return DiscoverySettings(**{"seeds": [str(one.key) for one in fleet], "poll_jitter": 0, **others})


class Watched:
    """Polling over a scripted fleet. `async with` runs them."""

    def __init__(
        self,
        *fleet: Instance,
        settings: DiscoverySettings | None = None,
        topology: Topology | None = None,
        writes: QueryRunner | None = None,
        filters: IgnoreFilters | None = None,
        resolver: Resolver | None = None,
    ) -> None:
        """Seed all of a fleet."""
        settings = settings or settings_for(*fleet)
        clock, self.ready = LoopClock(), asyncio.Event()
        self.prober = ScriptedProber(*fleet)
        self.topology = topology or Topology(settings.limits)
        publishing = self.publisher = Publisher(self.topology, clock, NoStore(), StoredTopology(), self.ready)
        self._writes = writes
        self._resolver = resolver
        self._names = NameRefresher(clock, self.topology, publishing)
        self._writing = WriteProber(settings, clock, self.topology, publishing)
        self.poller = Poller(
            settings, clock, self.topology, publishing, self.ready, write_probing=self._writing, filters=filters
        )

    async def __aenter__(self) -> Watched:
        self._running = asyncio.create_task(self._run())
        await asyncio.sleep(0.1)
        self.prober.asked.clear()
        return self

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            if self._writes is not None:
                self._writing.start(tasks, self._writes)
            if self._resolver is not None:
                tasks.create_task(self._names.run(self._resolver))
            await self.poller.run(self.prober)

    async def __aexit__(self, *_: object) -> None:
        self._running.cancel()
        await asyncio.wait((self._running,))
        assert self._running.cancelled(), "the watch ended in another way than it was told to"
        await asyncio.wait((self._running,))

    def burst_upon(self, name: str) -> int:
        """How often a server was probed in a burst."""
        return sum(1 for one, depth, _ in self.prober.asked if one == key(name) and depth is ProbeDepth.BURST)


class ScriptedRunner:
    """Answers queries with the rows that a test has put down for their text, else with none; counts them."""

    def __init__(self) -> None:
        self.gaps: tuple[ReadingGap, ...] = ()
        self.rows: dict[str, list[dict[str, str]]] = {}
        self.asked: list[InstanceKey] = []

    async def ask(self, key: InstanceKey, queries: Mapping[str, str]) -> QueryResults:
        self.asked.append(key)
        return (
            QueryResults({}, self.gaps)
            if self.gaps
            else QueryResults({name: self.rows.get(sql, []) for name, sql in queries.items()})
        )

    def forget(self, key: InstanceKey) -> None: ...
    async def close(self) -> None: ...
