"""A discovery service the test speaks through, and a real analysis process that follows it."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Self

import grpc
import pytest
from primacy.analysis.v1 import analysis_pb2_grpc
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc

from services.shared.topology.convert import instance_to_proto, snapshot_to_proto
from services.shared.topology.instance import Instance
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.standalone import StandaloneService


class FakeDiscovery(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Streams a snapshot and then what the test says; speaks every 200 ms unless told to be silent."""

    def __init__(self) -> None:
        self._snapshot = TopologySnapshot(revision=1)
        self.streams = 0
        self.silent = False
        self.probing = False
        """It probes something all the time, as it says in each sign of life."""
        self._queues: set[asyncio.Queue[pb.WatchTopologyResponse]] = set()
        self._server: grpc.aio.Server | None = None
        self.port = 0

    @property
    def snapshot(self) -> TopologySnapshot:
        """What streams begin with; those that have begun get a new one, too."""
        return self._snapshot

    @snapshot.setter
    def snapshot(self, snapshot: TopologySnapshot) -> None:
        self._snapshot = snapshot
        self._send(pb.WatchTopologyResponse(snapshot=snapshot_to_proto(snapshot)))

    async def start(self) -> None:
        """Listen, on the same port as before."""
        self._server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(self, self._server)
        self.port = self._server.add_insecure_port(f"127.0.0.1:{self.port}")
        await self._server.start()

    @property
    def endpoint(self) -> str:
        """Where it serves."""
        return f"127.0.0.1:{self.port}"

    async def stop(self) -> None:
        """Break every stream and listen no more."""
        if self._server is not None:
            await self._server.stop(None)

    def change(self, *instances: Instance) -> None:
        """Tell of changed instances."""
        delta = pb.TopologyDelta(changed_instances=[instance_to_proto(instance) for instance in instances])
        self._send(pb.WatchTopologyResponse(delta=delta))

    def _send(self, message: pb.WatchTopologyResponse) -> None:
        for queue in self._queues:
            queue.put_nowait(message)

    async def WatchTopology(self, request: Any, context: Any) -> AsyncIterator[pb.WatchTopologyResponse]:
        """Stream."""
        self.streams += 1
        queue: asyncio.Queue[pb.WatchTopologyResponse] = asyncio.Queue()
        self._queues.add(queue)
        yield pb.WatchTopologyResponse(snapshot=snapshot_to_proto(self.snapshot))
        try:
            while True:
                try:
                    async with asyncio.timeout(0.2):
                        message = await queue.get()
                except TimeoutError:
                    message = pb.WatchTopologyResponse(progress=self._progress())
                if not self.silent:
                    yield message
        finally:
            self._queues.discard(queue)

    def _progress(self) -> pb.Progress:
        progress = pb.Progress()
        if self.probing:
            progress.staleness.FromSeconds(0)
        return progress

    async def _absent(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    Discover = DiscoverMany = Refresh = Forget = AcknowledgeSetback = GetInstance = ListInstances = _absent
    GetCluster = ListClusters = Resolve = ListHistory = Inspect = _absent
    GetDiscoveryStatus = GetTopology = ListNames = ClearNames = _absent


class Analysis(StandaloneService):
    """An analysis service, and its stub."""

    @classmethod
    async def start(cls, directory: Path, discovery: str, **settings: str) -> Self:
        """Start a process that follows the discovery at an endpoint, and wait until it serves."""
        analysis = cls("analysis", directory, DISCOVERY_ENDPOINT=discovery, **settings)
        await analysis.serving()
        return analysis

    @property
    def stub(self) -> analysis_pb2_grpc.AnalysisServiceAsyncStub:
        """The service."""
        return analysis_pb2_grpc.AnalysisServiceStub(self.channel)


@pytest.fixture
async def discovery() -> AsyncIterator[FakeDiscovery]:
    fake = FakeDiscovery()
    await fake.start()
    yield fake
    await fake.stop()


@pytest.fixture
async def analysis(discovery: FakeDiscovery, tmp_path: Path) -> AsyncIterator[Analysis]:
    # A new stream would begin with the snapshot, and lack the changes that the test has told of.
    running = await Analysis.start(tmp_path, discovery.endpoint, DISCOVERY_SILENCE="1m")
    yield running
    await running.stop()
