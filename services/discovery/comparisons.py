"""Schedules the comparisons of replicas with their primary; `core/detectors/shortfalls.py` has the rules."""

import asyncio
from collections.abc import Callable
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NoReturn

from services.discovery.background_tasks import guarded
from services.discovery.core.detectors.shortfalls import ClusterComparison
from services.discovery.core.probes.profile import Profile
from services.discovery.core.topology.topology import Topology
from services.discovery.ports import Clock, ProfileReader
from services.discovery.publisher import Publisher
from services.discovery.schemas import ClusterSchemas
from services.discovery.settings import DiscoverySettings
from services.shared.runtime.clock import from_wall, until_tick_s
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.shortfall import SchemaComparison, check_stretch

_TICK_S: Final = 0.5
_MAX_READS_PER_S, _OVERLOADED_READS_PER_S = 10, 2
_CLUSTERS_PER_TICK: Final = 50
_CONFIRM_AFTER_S: Final = 1.0
_MAX_WAIT_S: Final = 12.0
"""How long a request waits for its comparison. The schema of 5,000 tables takes several seconds on each server."""

_Basis = tuple[tuple[InstanceKey, int], ...]


@dataclass(slots=True)
class _Turns:
    """The comparisons of one cluster; `basis` is the primary and the processes that the last one was about.

    Attributes:
        queued: The requested comparisons that wait for `lock`, by whether they include the schemas.
    """

    comparison: ClusterComparison
    schemas: ClusterSchemas
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    queued: dict[bool, asyncio.Task[None]] = field(default_factory=dict)
    basis: _Basis = ()
    due_ns: int = 0
    schemas_basis: _Basis = ()
    schemas_due_ns: int = 0


class Comparer:
    """Compares each cluster once in a period, and after a restart or a promotion. Call `start` first."""

    def __init__(self, settings: DiscoverySettings, clock: Clock, topology: Topology, publisher: Publisher) -> None:
        self._own_users = {settings.mysql_user, settings.mysql_reader_user, settings.mysql_replication_user}
        self._period_ns = int(settings.full_probe_period.total_seconds() * 1e9)
        self._clock = clock
        self._topology = topology
        self._publisher = publisher
        self._reader: ProfileReader | None = None
        self._tasks: asyncio.TaskGroup | None = None
        self._turns: dict[str, _Turns] = {}

    def start(
        self, tasks: asyncio.TaskGroup, reader: ProfileReader, ready: asyncio.Event, is_overloaded: Callable[[], bool]
    ) -> None:
        """Start to compare clusters in this task group, once `ready` is set."""
        self._tasks, self._reader = tasks, reader
        tasks.create_task(self._run(ready, is_overloaded))

    async def _run(self, ready: asyncio.Event, is_overloaded: Callable[[], bool]) -> NoReturn:
        await ready.wait()
        while True:
            self._turns = {key: turns for key, turns in self._turns.items() if key in self._topology.clusters}
            for number, cluster_id in enumerate(list(self._topology.clusters), start=1):
                turns, servers = self._turns.get(cluster_id), self._readable(cluster_id)
                is_due = turns is None or turns.basis != _basis(servers) or turns.due_ns <= self._clock.boottime_ns()
                if servers and is_due and not (turns and turns.lock.locked()):
                    with_schemas = turns is None or self._are_schemas_due(turns, servers)
                    await self._queue(cluster_id, with_schemas=with_schemas)
                    reads_per_s = _OVERLOADED_READS_PER_S if is_overloaded() else _MAX_READS_PER_S
                    await asyncio.sleep(len(servers) * (1 + with_schemas) / reads_per_s)
                if number % _CLUSTERS_PER_TICK == 0:
                    await asyncio.sleep(until_tick_s(_TICK_S))
            await asyncio.sleep(until_tick_s(_TICK_S))

    def _are_schemas_due(self, turns: _Turns, servers: list[Instance]) -> bool:
        """A replica that only misses some probes is no reason to read the schemas early, unlike a new process."""
        basis = _basis(servers)
        is_covered = basis[:1] == turns.schemas_basis[:1] and set(basis) <= set(turns.schemas_basis)
        return not is_covered or turns.schemas_due_ns <= self._clock.boottime_ns()

    async def compare(self, cluster_id: str, *, with_schemas: bool) -> bool:
        """Compare a cluster now; return False if that takes more than 12 s. It continues without its caller."""
        if self._tasks is None:
            return True
        done, _ = await asyncio.wait([self._queue(cluster_id, with_schemas=with_schemas)], timeout=_MAX_WAIT_S)
        return bool(done)

    def _queue(self, cluster_id: str, *, with_schemas: bool) -> asyncio.Task[None]:
        """Return a comparison that has not begun yet. Callers share it."""
        assert self._tasks is not None
        assert self._reader is not None
        schemas = ClusterSchemas(self._reader, partial(self._topology.get_ignored_tables, cluster_id))
        turns = self._turns.setdefault(cluster_id, _Turns(ClusterComparison(self._own_users), schemas))
        if with_schemas not in turns.queued:
            work = self._compare(cluster_id, turns, self._reader, with_schemas=with_schemas)
            turns.queued[with_schemas] = self._tasks.create_task(work)
        return turns.queued[with_schemas]

    async def _compare(self, cluster_id: str, turns: _Turns, reader: ProfileReader, *, with_schemas: bool) -> None:
        async with turns.lock:
            del turns.queued[with_schemas]
            await guarded(self._compare_and_confirm(cluster_id, turns, reader, with_schemas=with_schemas), cluster_id)

    async def _compare_and_confirm(
        self, cluster_id: str, turns: _Turns, reader: ProfileReader, *, with_schemas: bool
    ) -> None:
        """Compare a cluster, and once more if that finds a new difference."""
        for is_first in (True, False):
            with_schemas = with_schemas and await self._compare_schemas(cluster_id, turns)
            await self._compare_once(cluster_id, turns, reader)
            if not (is_first and (with_schemas or turns.comparison.needs_confirmation)):
                break
            await asyncio.sleep(_CONFIRM_AFTER_S)

    def schemas(self, cluster_id: str) -> list[SchemaComparison]:
        """Return the last comparison of the schema of each replica that responds."""
        turns = self._turns.get(cluster_id)
        return (
            [] if turns is None else list(map(turns.comparison.get_schema_comparison, self._readable(cluster_id)[1:]))
        )

    async def _compare_schemas(self, cluster_id: str, turns: _Turns) -> bool:
        """Compare the schemas of a cluster; return whether a difference needs to be confirmed."""
        if not (servers := self._readable(cluster_id)):
            return False
        start_ns = self._clock.boottime_ns()
        await turns.schemas.compare(servers[0], servers[1:])
        if _basis(self._readable(cluster_id)) != _basis(servers):  # A promotion has overtaken it.
            return True
        turns.comparison.schemas, turns.schemas_basis = turns.schemas.results, _basis(servers)
        turns.schemas_due_ns = start_ns + turns.schemas.period_count * self._period_ns
        return turns.schemas.confirmations.has_new

    async def _compare_once(self, cluster_id: str, turns: _Turns, reader: ProfileReader) -> None:
        if not (servers := self._readable(cluster_id)):
            return
        period_ns = int(self._period_ns * check_stretch(len(self._topology.instances)))
        turns.basis, turns.due_ns = _basis(servers), self._clock.boottime_ns() + period_ns
        profiles = await asyncio.gather(*map(reader.read, servers))
        present = self._readable(cluster_id)
        if not present or present[0].key != servers[0].key:
            return
        results = {
            server.key: _on_steady_clock(result)
            for server, result in zip(servers, profiles, strict=True)
            if result is not None
        }
        now = self._clock.utc_now()
        shortfalls = turns.comparison.compare(present[0], self._members(cluster_id), results, now)
        self._publisher.publish(self._topology.record_shortfalls(shortfalls, now), urgent=True)

    def _members(self, cluster_id: str) -> list[Instance]:
        return [self._topology.instances[key] for key in sorted(self._topology.get_member_keys(cluster_id))]

    def _readable(self, cluster_id: str) -> list[Instance]:
        """Return the primary and the replicas that work; none without that primary. A stalled server keeps sessions."""
        cluster, members = self._topology.clusters.get(cluster_id), self._members(cluster_id)
        recorded = (member.key for member in members if member.role is Role.PRIMARY)
        key = next(recorded, cluster.primary if cluster else None)
        working = [member for member in members if not member.reading.has_failed and member.commit_wait is None]
        primary = next((member for member in working if member.key == key), None)
        replicas = [member for member in working if member.key != key and member.sources]
        return [primary, *replicas] if primary is not None and (replicas or primary.shortfalls) else []


def _basis(servers: list[Instance]) -> _Basis:
    return tuple((server.key, server.process) for server in servers)


def _on_steady_clock(result: Profile | str) -> Profile | str:
    if isinstance(result, str) or result.expire_time is None:
        return result
    return replace(result, expire_time=from_wall(result.expire_time))
