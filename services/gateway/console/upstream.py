"""Reads the services of this node for the console, while a page is open."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import Final

import grpc
from primacy.analysis.v1 import analysis_pb2, analysis_pb2_grpc
from primacy.consensus.v1 import (
    consensus_pb2,
    consensus_pb2_grpc,
    primary_pb2,
    registry_pb2,
    registry_pb2_grpc,
)
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import (
    health_pb2,
    health_pb2_grpc,
    recovery_pb2,
    recovery_pb2_grpc,
    report_pb2,
    report_pb2_grpc,
)

from services.gateway.console import rows
from services.gateway.console.board import Board
from services.gateway.console.recoveries import RecoveryRows
from services.shared.group.follower import ConsensusFollower
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.grpc_client import end_if_cancelled, follow
from services.shared.runtime.rpc.status import transport_message

_SILENCE: Final = timedelta(seconds=5)
"""The streams send a message at least once a second."""
_LINGER_S: Final = 30.0
"""The streams stay open for this time after the last page was closed, because it may be reloading."""
_AGAIN_S: Final = 1.0
_POLL_S: Final = 1.0
_CALL_S: Final = 2.0
_LEAST_INTERVAL_S: Final = 0.1
"""Changes are sent at most ten times a second."""
_MAX_BLOCKERS: Final = 500
_REPORT_S: Final = 60.0
"""A report on 1,000 clusters takes about 0.5 s."""


class BoardFeed:
    """Keeps a board up to date."""

    def __init__(self, channels: Mapping[str, grpc.aio.Channel]) -> None:
        self.board = Board()
        self._discovery: discovery_pb2_grpc.DiscoveryServiceAsyncStub = discovery_pb2_grpc.DiscoveryServiceStub(
            channels["discovery"]
        )
        self._analysis: analysis_pb2_grpc.AnalysisServiceAsyncStub = analysis_pb2_grpc.AnalysisServiceStub(
            channels["analysis"]
        )
        self._recovery: recovery_pb2_grpc.RecoveryServiceAsyncStub = recovery_pb2_grpc.RecoveryServiceStub(
            channels["recovery"]
        )
        self._health: health_pb2_grpc.HealthServiceAsyncStub = health_pb2_grpc.HealthServiceStub(channels["recovery"])
        self._report: report_pb2_grpc.ReportServiceAsyncStub = report_pb2_grpc.ReportServiceStub(channels["recovery"])
        consensus = channels["consensus"]
        self._group: consensus_pb2_grpc.GroupServiceAsyncStub = consensus_pb2_grpc.GroupServiceStub(consensus)
        self._registry: registry_pb2_grpc.RegistryServiceAsyncStub = registry_pb2_grpc.RegistryServiceStub(consensus)
        self._consensus = ConsensusFollower(consensus, silence=_SILENCE)
        self._recoveries = RecoveryRows(self.board, self._recovery)
        self._readers = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._end: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def read(self) -> AsyncIterator[Board]:
        """Return the board for a page, which is kept up to date meanwhile."""
        self._readers += 1
        if self._end is not None:
            self._end.cancel()
            self._end = None
        if not self._tasks:
            self._tasks = self._start()
        try:
            yield self.board
        finally:
            self._readers -= 1
            if not self._readers:
                self._end = asyncio.get_running_loop().call_later(_LINGER_S, self.stop)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._tasks = []

    def _start(self) -> list[asyncio.Task[None]]:
        self._withdraw_vote("waiting for the recovery service of this node")
        lose_consensus = partial(self.board.put, "silent/consensus")
        return [
            asyncio.create_task(work)
            for work in (
                self._publish(),
                self._repeat("discovery", self._follow_topology),
                self._repeat("analysis", self._follow_findings),
                self._consensus.follow_primaries(self._take_primaries, lose_consensus),
                self._consensus.follow_recoveries(self._recoveries.take, lose_consensus),
                self._consensus.follow_registry_items(self._take_registry, lose_consensus),
                self._repeat("recovery", self._recoveries.correct_losses),
                self._repeat("consensus", self._poll_group),
                self._repeat("recovery", self._poll_blockers),
                self._repeat("recovery", self._poll_report),
                self._repeat("recovery", self._follow_health),
            )
        ]

    async def _publish(self) -> None:
        while True:
            await self.board.touched.wait()
            self.board.publish()
            await asyncio.sleep(_LEAST_INTERVAL_S)

    async def _repeat(self, service: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run a reader again whenever it fails; the page says which service does not respond."""
        while True:
            try:
                await work()
            except DependencyUnavailable as error:
                self.board.put(f"silent/{service}", str(error))
            except grpc.aio.AioRpcError as error:
                end_if_cancelled()
                self.board.put(f"silent/{service}", transport_message(error))
            await asyncio.sleep(_AGAIN_S)

    def _responds(self, service: str) -> None:
        self.board.put(f"silent/{service}", None)

    async def _follow_topology(self) -> None:
        request = discovery_pb2.WatchTopologyRequest(
            separate_readings=True, separate_positions=True, snapshot_parts=True
        )
        servers: dict[str, rows.Row] = {}
        clusters: dict[str, rows.Row] = {}
        async for message in follow(self._discovery.WatchTopology(request), "discovery", _SILENCE):
            self._responds("discovery")
            match message.WhichOneof("event"):
                case "snapshot_part":
                    part = message.snapshot_part.part
                    servers |= {instance.endpoint: rows.instance_row(instance) for instance in part.instances}
                    clusters |= {cluster.cluster_id: rows.cluster_row(cluster) for cluster in part.clusters}
                    if message.snapshot_part.last:
                        self.board.replace("server", servers)
                        self.board.replace("cluster", clusters)
                        self.board.put("starting", None)
                        servers, clusters = {}, {}
                case "delta":
                    self._take_delta(message.delta)
                case "progress" if message.progress.starting:
                    self.board.put("starting", message.progress.pending_count)

    def _take_delta(self, delta: discovery_pb2.TopologyDelta) -> None:
        for cluster in delta.changed_clusters:
            self.board.put(f"cluster/{cluster.cluster_id}", rows.cluster_row(cluster))
        for instance in delta.changed_instances:
            self.board.put(f"server/{instance.endpoint}", rows.instance_row(instance))
        for endpoint in delta.removed_instances:
            self.board.put(f"server/{endpoint}", None)
        for cluster_id in delta.removed_cluster_ids:
            self.board.put(f"cluster/{cluster_id}", None)

    async def _follow_findings(self) -> None:
        first = True
        call = self._analysis.WatchFindings(analysis_pb2.WatchFindingsRequest(view=analysis_pb2.FINDING_VIEW_FULL))
        async for message in follow(call, "analysis", _SILENCE):
            self._responds("analysis")
            if message.progress:
                continue
            findings: dict[str, list[analysis_pb2.Finding]] = {endpoint: [] for endpoint in message.ended}
            for finding in message.changed:
                findings.setdefault(finding.instance, []).append(finding)
            values = {name: rows.findings_row(of_instance) or None for name, of_instance in findings.items()}
            if first:
                self.board.replace("findings", {name: value for name, value in values.items() if value})
                first = False
            for name, value in values.items():
                self.board.put(f"findings/{name}", value)

    def _take_primaries(self, message: primary_pb2.WatchPrimariesResponse, first: bool) -> None:
        self._responds("consensus")
        changed = {primary.cluster_id: rows.primary_row(primary) for primary in message.changed}
        if first:  # A new stream does not name the rows that were removed while none was open.
            self.board.replace("primary", changed)
        for cluster_id, row in (*changed.items(), *dict.fromkeys(message.removed_cluster_ids).items()):
            self.board.put(f"primary/{cluster_id}", row)

    def _take_registry(self, message: registry_pb2.WatchRegistryResponse, first: bool) -> None:
        """Let pages read the policies and settings again."""
        if message.complete and (first or message.changed or message.removed):
            self.board.put("registryRevision", message.revision)

    async def _poll_group(self) -> None:
        while True:
            status = await self._group.GetStatus(consensus_pb2.GetStatusRequest(), timeout=_CALL_S)
            settings = await self._registry.ListSettings(
                registry_pb2.ListSettingsRequest(page_size=1_000), timeout=_CALL_S
            )
            self.board.put("group", rows.group_row(status, settings.settings))
            await asyncio.sleep(_POLL_S)

    async def _poll_blockers(self) -> None:
        while True:
            answer = await self._recovery.ListBlockers(recovery_pb2.ListBlockersRequest(), timeout=_CALL_S)
            self._responds("recovery")
            blocked = answer.blocked[:_MAX_BLOCKERS]
            self.board.replace("blocker", {entry.instance: rows.blocker_row(entry) for entry in blocked})
            await asyncio.sleep(_POLL_S)

    async def _poll_report(self) -> None:
        while True:
            report = page = await self._report.GetReport(report_pb2.GetReportRequest(), timeout=_REPORT_S)
            while page.next_page_token:
                request = report_pb2.GetReportRequest(
                    since_time=report.period.begin_time,
                    until_time=report.period.end_time,
                    page_token=page.next_page_token,
                )
                page = await self._report.GetReport(request, timeout=_REPORT_S)
                report.clusters.extend(page.clusters)
            self.board.put("report", rows.report_row(report))
            await asyncio.sleep(_REPORT_S)

    async def _follow_health(self) -> None:
        call = self._health.WatchHealth(health_pb2.WatchHealthRequest(view=health_pb2.HEALTH_VIEW_FULL))
        try:
            async for message in follow(call, "recovery", _SILENCE):
                self.board.put("verdict", rows.verdict_row(message.fleet))
                for cluster in message.changed:
                    self.board.put(f"health/{cluster.cluster_id}", rows.health_row(cluster))
                for cluster_id in message.removed_cluster_ids:
                    self.board.put(f"health/{cluster_id}", None)
        finally:
            self._withdraw_vote("the recovery service of this node does not respond")

    def _withdraw_vote(self, reason: str) -> None:
        self.board.put("verdict", {"state": "unknown", "summary": reason})
        self.board.replace("health", {})
