"""Discovery's `Prober` for the model. It asks for the same results as `probe/session.py`, and parses them alike."""

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from services.discovery.core.detectors import log_gaps, log_order, setbacks
from services.discovery.core.detectors.commit_progress import CommitProgress
from services.discovery.core.detectors.read_only_writes import ReadOnlyWrites
from services.discovery.core.detectors.semi_sync_waits import SemiSyncWaits
from services.discovery.core.model import PoolState, ProbeDepth, ProbeFailure, ProbeResult
from services.discovery.core.probes import profile
from services.discovery.core.probes.observe import ProbeRows, parse_probe, parse_server_uuid
from services.discovery.core.probes.schema import SchemaObjects, SchemaSummary
from services.discovery.core.probes.statements import choose_follow_up_statements, choose_statements
from services.discovery.core.scheduling.baseline import Baseline, Response
from services.discovery.core.scheduling.schedule import SLOW_PROBE_S, ProbePriority
from services.discovery.ports import WatchListener
from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout, ServerUnreachable
from services.shared.mysql.replication_status import ContactTimes
from services.shared.mysql.results import LazyRows
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import has_restarted
from services.shared.topology.reading import FailureKind, SuspicionCause
from services.shared.topology.value import altered
from tests.simulation.model import rows
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account, Session, connect
from tests.simulation.model.world import World
from tests.support.wire_rows import wire_rows

_FAILURES = {
    ServerUnreachable: FailureKind.UNREACHABLE,
    ServerTimeout: FailureKind.TIMEOUT,
    ConnectionLost: FailureKind.LOST,
}


class ModelProber:
    """Probes from one host; `on_signal` is called when a server closes an idle connection."""

    def __init__(
        self,
        world: World,
        host: str,
        on_signal: Callable[[InstanceKey, SuspicionCause], None],
        now: Callable[[], datetime],
        last_reading: Callable[[InstanceKey], Instance | None] = lambda _: None,
    ) -> None:
        self._last_reading = last_reading
        self._now = now
        self._world = world
        self._host = host
        self._on_signal = on_signal
        self._sessions: dict[InstanceKey, Session] = {}
        self._readers: dict[InstanceKey, _Reader] = {}
        self._watching: dict[InstanceKey, asyncio.Task[None]] = {}

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: ProbePriority, on_long: Callable[[], None]
    ) -> ProbeResult:
        world, started_s = self._world, self._world.loop.played_s
        self._stop_watching(key)
        timer = asyncio.get_running_loop().call_later(SLOW_PROBE_S, on_long)
        outcome: Instance | ProbeFailure
        try:
            outcome = await self._read(key, depth, world.now_s + deadline.total_seconds())
        except MysqlError as error:
            last = self._readers[key].session if key in self._readers else None
            is_ending = last is not None and last.has_seen_shutdown and isinstance(error, ServerUnreachable)
            outcome = ProbeFailure(_FAILURES[type(error)], error.number, error.problem, shutting_down=is_ending)
        finally:
            timer.cancel()
        return ProbeResult(key, depth, outcome, int(started_s * 1e9), int(world.loop.played_s * 1e9), self._now())

    async def _read(self, key: InstanceKey, depth: ProbeDepth, deadline_s: float) -> Instance:
        world, reader = self._world, self._readers.setdefault(key, _Reader(key, self._now, self._last_reading(key)))
        session = self._sessions.pop(key, None)
        is_fresh = session is None or not session.is_open
        if session is None or is_fresh:
            session = await connect(world, self._host, key, Account.PRIMACY, deadline_s - world.now_s)
        server, session.on_end, reader.session = session.server, None, session
        # The status of the binary log waits for a commit that waits for the disk; only a primary is read without it.
        if not await world.until(lambda: not (server.stalled and server.variables.read_only), deadline_s - world.now_s):
            session.close()
            raise ServerTimeout(str(key), 0, "no answer in time")
        try:
            instance = await session.read(lambda: reader.read(server, depth, is_fresh), deadline_s - world.now_s)
        except ConnectionLost:
            if is_fresh:
                raise
            return await self._read(key, depth, deadline_s)
        self._sessions[key], session.on_end = session, partial(copy_context().run, self._signal, key, server)
        if not session.is_open:  # It has ended while the answer was under way.
            self._signal(key, server)
        return instance

    def watch(self, key: InstanceKey, origin: bytes, least: int, patience_s: float, listener: WatchListener) -> bool:
        """Compare a response with the real `Baseline`. Unlike the real prober, `probe` reads a changed one again."""
        world, session = self._world, self._sessions.get(key)
        if session is None or not session.is_open or session.server.stalled:
            return False
        reader = self._readers[key]
        if (baseline := reader.baseline_for(session.server, origin)) is None:
            return False

        async def compare() -> None:
            started_ns = int(world.loop.played_s * 1e9)
            try:
                async with asyncio.timeout(patience_s):
                    results = await session.read(lambda: reader.routine_results(session.server), 2 * patience_s)
            except MysqlError, TimeoutError:
                listener.note_other(key, has_changed=False)
                return
            response = Response(results, started_ns, int(world.loop.played_s * 1e9), self._now())
            if baseline.keep_if_unchanged(response, least):
                listener.note_unchanged(key, response, baseline.newest)
            else:
                listener.note_other(key, has_changed=True)

        self._watching[key] = asyncio.create_task(compare())
        return True

    def _stop_watching(self, key: InstanceKey) -> None:
        if (task := self._watching.pop(key, None)) is not None and not task.cancel():
            task.result()

    def kept(self, key: InstanceKey) -> list[ProbeResult]:
        reader = self._readers[key]
        return list(map(reader.parse, reader.baseline.take_kept_responses())) if reader.baseline else []

    def _signal(self, key: InstanceKey, server: Server) -> None:
        if self._world.is_open(self._host, server.host):
            delay_s = self._world.delay_s(server.host, self._host)
            asyncio.get_running_loop().call_later(delay_s, self._on_signal, key, SuspicionCause.CONNECTION_CLOSED)

    def prioritize(self, key: InstanceKey, slot: ProbePriority) -> None:
        """Do nothing: no probe waits for a slot."""

    def pools(self) -> Sequence[PoolState]:
        return ()

    def forget(self, key: InstanceKey) -> None:
        self._stop_watching(key)
        self._readers.pop(key, None)
        if (session := self._sessions.pop(key, None)) is not None:
            session.close()

    async def close(self) -> None:
        for key in list(self._sessions):
            self.forget(key)


class ModelProfiles:
    """Discovery's `ProfileReader`. Accounts change outside replication in the model, so a profile has no position."""

    def __init__(self, world: World, host: str) -> None:
        self._world = world
        self._host = host

    async def read(self, server: Instance) -> profile.Profile | None:
        world, model = self._world, self._world.server_at(server.key)
        if model is None or not model.runs or not world.is_open(self._host, model.host):
            return None
        accounts = {"app@%": profile.Account()} if model.has_account else {}
        expire_time = None if model.has_valid_certificate else world.time_of(model.start_s)
        return profile.Profile(server.series, "", accounts, frozenset({"app"}), True, {}, expire_time)

    async def read_schema_summary(self, server: Instance) -> SchemaSummary:
        return SchemaSummary("", {}, {}, {})  # The model has no schema.

    async def read_schema_objects(self, server: Instance, row_counts: Mapping[int, int]) -> SchemaObjects:
        return SchemaObjects("", {})


class _Reader:
    """What discovery keeps between two probes of one endpoint."""

    def __init__(self, key: InstanceKey, now: Callable[[], datetime], stored: Instance | None) -> None:
        self._now = now
        self.session: Session | None = None
        self._last = Instance(key)
        self._contacts = ContactTimes()
        self._writes = ReadOnlyWrites()
        self._log_gaps = log_gaps.LogGaps(stored)
        self._commits = CommitProgress()
        self._semi_sync_waits = SemiSyncWaits()
        self._results = ProbeRows({})
        self._routine: list[str] = []
        self.baseline: Baseline | None = None

    def baseline_for(self, server: Server, origin: bytes) -> Baseline | None:
        if self.baseline is None:
            self._routine = list(choose_statements(server.release.dialect, ProbeDepth.ROUTINE, self._last, fresh=False))
            if any(getattr(self._results, name) is None for name in self._routine):
                return None
            self.baseline = Baseline(
                self._last, self._sent(self._results), origin, stands_still=self._commits.stands_still
            )
        return self.baseline if self.baseline.origin == origin else None

    def routine_results(self, server: Server) -> dict[str, LazyRows]:
        waiting = [{"Command": "Query", "Time": 60, "State": "update"}] if rows.wait_cause(server) else []
        return self._sent(rows.probe_rows(server, self._routine)) | {"commit_waits": wire_rows(waiting)}

    def _sent(self, results: ProbeRows) -> dict[str, LazyRows]:
        return {
            name: wire_rows([results.dynamic] if name == "dynamic" else getattr(results, name))
            for name in self._routine
        }

    def parse(self, response: Response) -> ProbeResult:
        last, now, status = self._last, response.finish_time, response.rows.get("status", ())
        assert last.flavor is not None
        results: dict[str, Any] = {**response.rows, "dynamic": response.rows["dynamic"][0]}
        del results["commit_waits"]
        seen = parse_probe(
            last, last.flavor, ProbeRows(**results), now, self._contacts if last.mariadb_gtid_state else None
        )
        seen = self._log_gaps.with_skip_trace(seen)
        seen = self._semi_sync_waits.with_wait_start_time(self._writes.with_write_time(seen, (), now), status, now)
        self._last = self._commits.with_commit_wait(last, seen, None, (), status, now)
        return ProbeResult(last.key, ProbeDepth.ROUTINE, self._last, response.started_ns, response.finished_ns, now)

    def read(self, server: Server, depth: ProbeDepth, is_fresh: bool) -> Instance:
        release, now = server.release, self._now()
        dialect, contacts = release.dialect, self._contacts if release.mariadb else None
        asked = list(choose_statements(dialect, depth, self._last, fresh=is_fresh))
        results = rows.probe_rows(server, asked)
        if results.static is not None and self._last.server_uuid != parse_server_uuid(self._last.key, results.static):
            self._last = Instance(self._last.key)
        last = self._last
        seen = parse_probe(last, release.flavor, results, now, contacts)
        further = choose_follow_up_statements(
            dialect,
            seen,
            unnamed_replicas=False,
            new_starts="skip_trace" not in asked and results.thread_starts not in (None, self._results.thread_starts),
            heartbeats_read="heartbeats" in asked,
            status_read="status" in asked,
        )
        if further:
            results = rows.probe_rows(server, [*asked, *further])
            seen = parse_probe(last, release.flavor, results, now, contacts)
        self._results, self.baseline = results, None
        if is_fresh:
            self._writes = ReadOnlyWrites()
            seen = self._with_state_at_start(server, seen) if has_restarted(last, seen) else seen
            self._log_gaps.begin_after_restart(last, seen)
        if self._log_gaps.needs_log_sizes:
            self._log_gaps.record_log_sizes(rows.log_sizes(server))
        while piece := self._log_gaps.choose_piece(seen):
            self._log_gaps.record_piece(rows.log_piece(server, *piece))
        seen = self._log_gaps.with_skip_trace(seen)
        is_asked = log_order.select_first_events(last, seen)
        first_events = rows.log_head(server, server.data.end.file, count=100) if is_asked else None
        seen = log_order.with_state_before_writes(last, seen, first_events)
        has_advanced = self._writes.select_events(seen)
        events = rows.log_events(server, last.binlog_position) if has_advanced and last.binlog_position else ()
        seen = self._writes.with_write_time(seen, events, now)
        seen = self._semi_sync_waits.with_wait_start_time(seen, results.status or (), now)
        cause = rows.wait_cause(server) if self._commits.stands_still else None
        self._last = self._commits.with_commit_wait(
            last, seen, cause, rows.disk_activity(server), results.status or (), now
        )
        return self._last

    def _with_state_at_start(self, server: Server, restarted: Instance) -> Instance:
        sizes = rows.log_sizes(server) if setbacks.needs_log_sizes(self._last, restarted) else ()
        restarted = altered(restarted, truncated_log_end=setbacks.find_truncated_log_end(self._last, sizes))
        file = re.search(r"binlog\.\d+", setbacks.select_log_head(restarted))
        head = rows.log_head(server, file[0]) if file else ()
        return altered(restarted, restart_gtid_set=setbacks.find_gtids_at_start(restarted, head))
