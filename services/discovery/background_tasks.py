"""Work that must not delay or stop a probe: name lookups, write probes and classification queries."""

import asyncio
import logging
from collections.abc import Awaitable
from datetime import timedelta
from typing import Final

from services.discovery.core.clusters.classification import LAG, Classifiers
from services.discovery.core.model import ProbeDepth, ProbeResult
from services.discovery.core.scheduling.schedule import is_cluster_primary
from services.discovery.core.topology.naming import LookupResult
from services.discovery.core.topology.topology import Topology
from services.discovery.ports import Clock, QueryRunner, Resolver
from services.discovery.publisher import Publisher
from services.discovery.settings import DiscoverySettings
from services.shared.runtime.clock import until_tick_s
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)


async def guarded(work: Awaitable[None], subject: str) -> None:
    """Await work for one server or host; log an unexpected exception instead of raising it."""
    try:
        await work
    except Exception:
        log.exception("discovery.work_broken", extra={"subject": subject})


PERIOD_S: Final = 1.0
"""Interval between checks for expired DNS results."""


class NameRefresher:
    """Refreshes the DNS results of all known hosts. Run `run` in a task."""

    def __init__(self, clock: Clock, topology: Topology, publishing: Publisher) -> None:
        self._clock = clock
        self._topology = topology
        self._publisher = publishing
        self._probe_calls: set[str] = set()

    async def run(self, resolver: Resolver) -> None:
        """Resolve host names until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                for host in self._topology.names.find_due_hosts(self._topology.host_names, self._clock.utc_now()):
                    if host not in self._probe_calls:
                        self._probe_calls.add(host)
                        tasks.create_task(guarded(self._ask(resolver, host), host))
                await asyncio.sleep(until_tick_s(PERIOD_S))

    async def _ask(self, resolver: Resolver, host: str) -> None:
        try:
            answer: LookupResult = await resolver.look_up(host)
        finally:
            self._probe_calls.discard(host)
        self._publisher.publish(self._topology.record_dns_result(host, answer, self._clock.utc_now()), urgent=False)


class WriteProber:
    """Schedules write probes: one at a time per primary, and never on a read-only server.

    It never writes to a former primary that has returned writable: the write would be an errant transaction, and the
    server could not replicate from the new primary.
    """

    def __init__(self, settings: DiscoverySettings, clock: Clock, topology: Topology, publishing: Publisher) -> None:
        self._settings = settings
        self._clock = clock
        self._topology = topology
        self._publisher = publishing
        self._runner: QueryRunner | None = None
        self._tasks: asyncio.TaskGroup | None = None
        self._writing: set[InstanceKey] = set()

    def start(self, tasks: asyncio.TaskGroup, runner: QueryRunner) -> None:
        """Start to run write probes in this task group."""
        self._tasks, self._runner = tasks, runner

    def note(self, result: ProbeResult) -> None:
        """Run a write probe after a successful probe of a server that accepts writes."""
        outcome, sql = result.outcome, self._settings.write_probe
        if not sql or self._tasks is None or result.depth is ProbeDepth.BURST or result.key in self._writing:
            return
        if isinstance(outcome, Instance) and outcome.commit_wait is not None:
            return  # A commit outlives its connection, so each further write would leave a session.
        if isinstance(outcome, Instance) and outcome.read_only is False and self._leads(result.key):
            self._writing.add(result.key)
            self._tasks.create_task(guarded(self._write(result.key, sql), str(result.key)))

    def _leads(self, key: InstanceKey) -> bool:
        known = self._topology.instances.get(key)
        return known is not None and (known.co_primary or is_cluster_primary(self._topology, known))

    async def _write(self, key: InstanceKey, sql: str) -> None:
        assert self._runner is not None
        started_ns = self._clock.boottime_ns()
        try:
            answers = await self._runner.ask(key, {"write_probe": sql})
        finally:
            self._writing.discard(key)
        if key not in self._topology.instances:
            self._runner.forget(key)  # The instance may have been forgotten before the write started.
            return
        latency = timedelta(microseconds=(self._clock.boottime_ns() - started_ns) / 1000)
        number = answers.gaps[0].error_number if answers.gaps else None
        delta = self._topology.record_test_write(key, number, latency, self._clock.utc_now())
        self._publisher.publish(delta, urgent=number is not None)

    def forget(self, key: InstanceKey) -> None:
        """Close the connection to a server."""
        if self._runner is not None:
            self._runner.forget(key)


PAUSE_NS: Final = 60_000_000_000
"""Pause after a failed or hanging query, which would probably fail again."""


class Classifier:
    """Schedules the classification queries for each instance."""

    def __init__(
        self,
        settings: DiscoverySettings,
        classifiers: Classifiers,
        clock: Clock,
        topology: Topology,
        publishing: Publisher,
    ) -> None:
        self._settings = settings
        self._classifiers = classifiers
        self._has_queries = bool(classifiers.get_label_queries() or classifiers.get_lag_queries())
        self._clock = clock
        self._topology = topology
        self._publisher = publishing
        self._runner: QueryRunner | None = None
        self._tasks: asyncio.TaskGroup | None = None
        self._asking: dict[InstanceKey, asyncio.Task[None]] = {}
        self._asked_ns: dict[InstanceKey, int] = {}
        self._paused_ns: dict[InstanceKey, int] = {}

    def start(self, tasks: asyncio.TaskGroup, runner: QueryRunner) -> None:
        """Start to run queries in this task group."""
        self._tasks, self._runner = tasks, runner

    def note(self, result: ProbeResult) -> None:
        """Run the due queries on a server whose probe has succeeded."""
        if self._tasks is None or not self._has_queries:
            return
        if not isinstance(result.outcome, Instance) or result.depth is ProbeDepth.BURST:
            return
        key, now_ns = result.key, result.finished_ns
        if key in self._asking or now_ns < self._paused_ns.get(key, 0):
            return
        queries = self._classifiers.get_lag_queries() if result.outcome.channels else {}
        period_ns = int(self._settings.full_probe_period.total_seconds() * 1e9)
        due = key not in self._asked_ns or now_ns - self._asked_ns[key] >= period_ns
        if due:
            queries |= self._classifiers.get_label_queries()
        if queries:
            asking = guarded(self._ask(key, queries, now_ns if due else None), str(key))
            self._asking[key] = self._tasks.create_task(asking)

    async def wait_for(self, key: InstanceKey) -> None:
        """Return when the queries that run on a server have ended, each within `query_timeout`, and are published."""
        if key in self._asking:
            await asyncio.wait([self._asking[key]])

    async def _ask(self, key: InstanceKey, queries: dict[str, str], all_asked_ns: int | None) -> None:
        assert self._runner is not None
        try:
            answers = await self._runner.ask(key, queries)
        finally:
            del self._asking[key]
        if key not in self._topology.instances:
            self._runner.forget(key)  # The instance may have been forgotten before the queries started.
            return
        if answers.gaps:
            self._paused_ns[key] = self._clock.boottime_ns() + PAUSE_NS
            for gap in answers.gaps:
                fields = {"instance": str(key), "what": gap.what, "number": gap.error_number, "error": gap.problem}
                log.warning("discovery.query_failed", extra=fields)
        elif all_asked_ns is not None:
            self._asked_ns[key] = all_asked_ns
        known = self._topology.get_classification(key)
        delta = self._topology.set_classification(
            key,
            self._classifiers.apply_query_results(key, known, answers.rows),
            tuple(answers.gaps),
            self._clock.utc_now(),
        )
        self._publisher.publish(delta, urgent=set(answers.rows) != {LAG})

    def forget(self, key: InstanceKey) -> None:
        """Remove an instance and close its connection."""
        self._asked_ns.pop(key, None)
        self._paused_ns.pop(key, None)
        if self._runner is not None:
            self._runner.forget(key)
