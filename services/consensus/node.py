"""A member on its real adapters: store, core, state machine, loop, peer connections and both servers."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final

from primacy.consensus.v1 import raft_pb2 as pb

from services.consensus.app import MemberIdentity
from services.consensus.assemble import ConsensusPorts, assemble
from services.consensus.backend_url import BackendUrl
from services.consensus.core.backend_core import BackendCore
from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.model import BootState
from services.consensus.core.state.group import PeerInfo
from services.consensus.core.state.machine import Machine
from services.consensus.member_loop import EXIT_HALTED, MemberLoop
from services.consensus.member_trust import MemberTrust
from services.consensus.ports import Report, Store, StoredState, TraceObserver
from services.consensus.server import DOMAIN, ERRORS, ApiServer
from services.consensus.settings import ConsensusSettings, nanoseconds
from services.consensus.store.writer import StoreWriter
from services.consensus.store_health import StoreStatistics, StoreWatch
from services.consensus.tracing import CommandSpans, Trace
from services.consensus.transport.forward import MethodTable
from services.consensus.transport.grpc_transport import PeerTransport
from services.shared.group_version import FIRST_GROUP_VERSION
from services.shared.runtime.clock import boot_id, boottime_ns, wall_clock_ms
from services.shared.runtime.errors import DomainError
from services.shared.runtime.process import tune_for_latency
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.system import in_thread, random_bits

# Lazy: a Raft member with a SQLite store needs no MySQL driver.
# Lazy: the dependencies of metrics take 10 MB.
lazy from services.consensus.metrics import MemberMetrics
lazy from services.consensus.shared_backend.link import BackendLink
lazy from services.shared.runtime.telemetry.providers import tracing_of
lazy from services.shared.runtime.telemetry.tracing import Tracing

log = logging.getLogger(__name__)

STOP_S: Final = 9.5
"""Longest graceful shutdown; the next three are its parts, with some reserve."""
_HANDOVER_S: Final = 6.0
_SETTLE_S: Final = 0.5
_STOP_GRACE_S: Final = 0.5
_FLUSH_S: Final = 2.5


class Node:
    """A member that can be started and stopped once."""

    def __init__(
        self, settings: ConsensusSettings, store: Store, stored: StoredState, statistics: StoreStatistics
    ) -> None:
        """Build the parts; call it in the event loop that will run them.

        Args:
            store: Open store; from `start` on it belongs to the node's writer thread.

        Attributes:
            halted: Exit code and message, when the member must stop at once (C4).
        """
        self.halted: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()
        self._settings = settings
        self._store = store
        self._statistics = statistics
        member = settings.member
        boot = BootState(
            stored.hard_state,
            stored.entries,
            stored.mark.applied_index,
            stored.log_mark,
            stored.mark.configuration,
            stored.mark.configuration_index,
            stored.quarantine,
        )
        self._group_id = stored.group_id
        self._incarnation = stored.incarnation
        self._trace_file = None if settings.trace_file is None else settings.trace_file.open("ab", buffering=0)
        trace = None if self._trace_file is None else Trace(member.member_id, self._trace_file.write)
        if trace is not None:
            trace.booted(boottime_ns(), boot)
        self._metrics = _metrics(settings) if settings.has_metrics else None
        observers: list[TraceObserver] = [] if trace is None else [trace]
        if self._metrics is not None:
            observers.append(self._metrics.observer)
        self._tracing = _tracing(settings) if settings.spans_exporter else None
        spans = None if self._tracing is None else CommandSpans(self._tracing.tracer, boottime_ns, wall_clock_ms)
        if spans is not None:
            observers.append(spans)
        core, self._backend = _make_core(settings, boot, lambda: self._group_id)
        if self._backend is not None:
            observers.append(self._backend)
        self.loop = MemberLoop(
            core,
            Machine(stored.mark, stored.tables, max_group_version=settings.max_group_version),
            tick_ns=nanoseconds(settings.tick),
            watch=StoreWatch(nanoseconds(settings.store_slow), nanoseconds(settings.store_stall)),
            clock=boottime_ns,
            wall_clock=wall_clock_ms,
            halt=self._halt,
            group_id=lambda: self._group_id,
            retention=settings.retention(),
            observers=observers,
        )
        methods = MethodTable()
        self._trust = MemberTrust(settings, self.loop)
        self._transport = PeerTransport(
            settings,
            pb.Hello(
                member_id=member.member_id,
                incarnation=stored.incarnation,
                boot_id=boot_id(),
                raft_endpoint=member.raft_endpoint,
                group_version_min=FIRST_GROUP_VERSION,  # A node of 0.4.0 with an empty store asks for it.
                group_version_max=settings.max_group_version,
            ),
            stored.group_id,
            self.loop,
            methods,
            ERRORS,
            DOMAIN,
            adopt=self._adopt_group,
            trust=self._trust.of_peers,
        )
        forwarder = self._transport.forwarder
        ports = ConsensusPorts(
            loop=self.loop,
            identity=MemberIdentity(member.member_id, member.name, stored.server_uuid),
            forward=forwarder.call,
            read_index=forwarder.read_index,
            unreached=self._transport.peers.unreached,
            peer_infos=self._peer_infos,
            open_channel=partial(open_channel, settings=settings),
            trust=self._trust,
        )
        self._service = service = assemble(settings, ports)
        self.app = service.app
        if spans is not None:
            self.app.answered = (spans.answered,)
        service.add_forwarded_servicers(methods.as_server)
        self._api = ApiServer(
            settings,
            self.app,
            service.api,
            service.add_audit_records,
            self._trust.of_api,
            interceptors=() if self._tracing is None else (self._tracing.interceptor(),),
        )
        self._writer = StoreWriter(store, self._report, settings.store_fatal.total_seconds())
        self._tasks: list[asyncio.Task[None]] = []

    def listen(self) -> tuple[int, int]:
        """Bind both listeners and return their ports, the API's first; errors as in `GrpcServer.listen`."""
        return self._api.listen(), self._transport.listen()

    async def start(self) -> None:
        """Join the group and start to serve; raise `OSError` if the address for metrics cannot be used."""
        if self._metrics is not None and self._settings.metrics_listen:
            await self._metrics.listen(self._settings.metrics_listen)
        self._writer.start()
        self.loop.start(self._writer, self._transport)
        await self._transport.start()
        await self._api.start()
        parts = [self._transport.run(), self._api.keep_health(), self._service.run()]
        parts += [self._trust.follow_log(), self._trust.follow_leader(self.app)]
        if self._backend is not None:
            parts += [self._backend.run(self.loop), self._backend.keep_compacting(self.loop)]
        if self._metrics is not None:
            parts.append(self._metrics.run(self.app, self._service.holders, self._statistics))
        self._tasks = [run_part(part, self._halt) for part in parts]
        tune_for_latency()

    async def stop(self) -> None:
        """Transfer leadership, refuse new calls, end streams, write what is queued, and close the store."""
        await self._api.stop_serving()
        await self._hand_over()
        await self._api.close_audit()
        self.loop.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks, timeout=_STOP_GRACE_S)
        await asyncio.gather(self._api.stop(_STOP_GRACE_S), self._transport.stop())
        if await in_thread(self._writer.stop, _FLUSH_S):
            self._store.close()
        if self._tracing is not None:
            self._tracing.close()
        if self._trace_file is not None:
            self._trace_file.close()

    async def _hand_over(self) -> None:
        """Transfer leadership, so that writers need not wait for an election."""
        if not self.app.leads or len(self.loop.view.configuration.voters) < 2:
            return
        try:
            async with asyncio.timeout(_HANDOVER_S):
                handover = await self._service.changes.transfer()
                await self._await_first_commit(handover.term)
            log.info(
                "consensus.leadership_transferred", extra={"member": handover.leader and handover.leader.member_id}
            )
        except (DomainError, TimeoutError) as error:
            log.warning("consensus.transfer_failed", extra={"problem": str(error)})

    async def _await_first_commit(self, term: int) -> None:
        """Help the new leader to its first commit, because the third member may be slow or down."""
        loop = self.loop
        while loop.machine.mark.applied_term < term and await loop.applied.wait_beyond(loop.applied.count, _SETTLE_S):
            pass

    def _peer_infos(self) -> Mapping[int, PeerInfo]:
        """Return what each member reported in its newest handshake."""
        hellos = self._transport.handshake.introductions.items()
        infos = {member_id: PeerInfo(hello.incarnation, hello.group_version_max) for member_id, hello in hellos}
        return {**infos, self.app.identity.member_id: PeerInfo(self._incarnation, self.app.max_group_version)}

    def _report(self, report: Report) -> None:
        """Pass a report of the writer's thread to the loop's thread."""
        # The loop is already closed when the process exits during the last write.
        with contextlib.suppress(RuntimeError):
            self.halted.get_loop().call_soon_threadsafe(self.loop.report, report)

    def _halt(self, exit_code: int, why: str) -> None:
        if not self.halted.done():
            self.halted.set_result((exit_code, why))

    def _adopt_group(self, group_id: str) -> None:
        self._group_id = group_id
        self.loop.adopt_group(group_id)


def _make_core(
    settings: ConsensusSettings, boot: BootState, group_id: Callable[[], str]
) -> tuple[RaftCore, BackendLink | None]:
    """Return the core that orders the log, and its link to a shared backend if the group has one."""
    if not settings.shared_backend:
        return RaftCore(settings.core(), boot, random_bits(63), boottime_ns()), None

    url = BackendUrl.parse(settings.shared_backend)
    core = BackendCore(settings.core(), boot, random_bits(63), boottime_ns(), name=str(url), group_id=group_id)
    return core, BackendLink(url, core, group_id)


def _metrics(settings: ConsensusSettings) -> MemberMetrics:

    return MemberMetrics(settings, boottime_ns)


def _tracing(settings: ConsensusSettings) -> Tracing | None:
    return tracing_of(settings, "consensus")


def run_part(part: Coroutine[Any, Any, None], halt: Callable[[int, str], None]) -> asyncio.Task[None]:
    """Run an essential task; an unexpected error in it stops the whole member (C4)."""

    def ended(task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            log.critical("consensus.task_failed", exc_info=error)
            halt(EXIT_HALTED, f"a task failed: {error!r}")

    task = asyncio.ensure_future(part)
    task.add_done_callback(ended)
    return task
