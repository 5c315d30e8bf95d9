"""Cluster ids and epochs from the replicated directory, which a stand-in serves here."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from primacy.consensus.v1 import (
    cluster_pb2,
    journal_pb2,
    journal_pb2_grpc,
    primary_pb2,
    registry_pb2,
    registry_pb2_grpc,
)
from primacy.topology.v1 import topology_pb2

from lab import Lab, LabInstance
from lab.eventually import eventually
from services.shared.topology.role import Role
from tests.integration.discovery.conftest import StartDiscovery
from tests.integration.discovery.discovery_world import Watch

CLUSTER_ID = "11111111-2222-3333-4444-555555555555"
SLOW = {"POLL": "30s", "PRIMARY_POLL": "30s"}


class EmptyRegistry(registry_pb2_grpc.RegistryServiceServicer):
    """Has no pins. Discovery sends its password only when it knows that."""

    async def WatchRegistry(self, request: Any, context: Any) -> AsyncIterator[registry_pb2.WatchRegistryResponse]:
        yield registry_pb2.WatchRegistryResponse(complete=True)
        await asyncio.Event().wait()


class FakeDirectory(journal_pb2_grpc.JournalServiceServicer):
    """Streams what the test says, and progress in between."""

    def __init__(self) -> None:
        self._primaries: list[journal_pb2.ClusterRecord] = []
        self._queues: set[asyncio.Queue[journal_pb2.WatchClustersResponse]] = set()
        self._ended: asyncio.Queue[journal_pb2.RecoveryRecord] = asyncio.Queue()
        self._server: grpc.aio.Server | None = None
        self.port = 0

    async def start(self) -> None:
        """Listen, on the same port as before."""
        self._server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        journal_pb2_grpc.add_JournalServiceServicer_to_server(self, self._server)
        registry_pb2_grpc.add_RegistryServiceServicer_to_server(EmptyRegistry(), self._server)  # type: ignore[abstract]
        self.port = self._server.add_insecure_port(f"127.0.0.1:{self.port}")
        await self._server.start()

    async def stop(self) -> None:
        """Break every stream."""
        if self._server is not None:
            await self._server.stop(None)

    def publish(self, instance: LabInstance, epoch: int, former: list[primary_pb2.FormerPrimary] | None = None) -> None:
        """Publish a primary of the one cluster."""
        primary = primary_pb2.Primary(
            cluster_id=CLUSTER_ID,
            alias="orders",
            server_uuid=instance.server_uuid,
            epoch=epoch,
            former=former or (),
        )
        roles = {server.server_uuid: topology_pb2.ROLE_DEPOSED for server in primary.former}
        roles[instance.server_uuid] = topology_pb2.ROLE_PRIMARY
        members = [cluster_pb2.ClusterMember(server_uuid=uuid, role=role) for uuid, role in roles.items()]
        self._primaries = [journal_pb2.ClusterRecord(primary=primary, members=members)]
        for queue in self._queues:
            queue.put_nowait(journal_pb2.WatchClustersResponse(changed=self._primaries))

    def end_recovery_at(self, instance: LabInstance) -> None:
        """Write down that a recovery has ended that changed a server."""
        step = journal_pb2.StepRecord(number=1, phase=journal_pb2.StepRecord.PHASE_DONE, instance=instance.endpoint)
        self._ended.put_nowait(journal_pb2.RecoveryRecord(recovery_id=CLUSTER_ID, steps=[step]))

    async def WatchRecords(self, request: Any, context: Any) -> AsyncIterator[journal_pb2.WatchRecordsResponse]:
        """Stream."""
        yield journal_pb2.WatchRecordsResponse()
        while True:
            try:
                yield journal_pb2.WatchRecordsResponse(changed=[await asyncio.wait_for(self._ended.get(), 0.5)])
            except TimeoutError:
                yield journal_pb2.WatchRecordsResponse()

    async def WatchClusters(self, request: Any, context: Any) -> AsyncIterator[journal_pb2.WatchClustersResponse]:
        """Stream."""
        queue: asyncio.Queue[journal_pb2.WatchClustersResponse] = asyncio.Queue()
        self._queues.add(queue)
        try:
            yield journal_pb2.WatchClustersResponse(changed=self._primaries)
            while True:
                try:
                    yield await asyncio.wait_for(queue.get(), 0.5)
                except TimeoutError:
                    yield journal_pb2.WatchClustersResponse()
        finally:
            self._queues.discard(queue)


@pytest.fixture
async def registry() -> AsyncIterator[FakeDirectory]:
    """A directory that is empty."""
    fake = FakeDirectory()  # type: ignore[abstract]  # Discovery calls nothing else.
    await fake.start()
    yield fake
    await fake.stop()


@pytest.mark.mysql
async def test_published_cluster_has_its_lasting_id_at_first_sight(
    lab: Lab, start_discovery: StartDiscovery, registry: FakeDirectory
) -> None:
    fleet = await lab.deploy("p -> r1")
    registry.publish(fleet["p"], 3)
    discovery = await start_discovery(
        fleet, seeds=[fleet["r1"].endpoint], CONSENSUS_ENDPOINT=f"127.0.0.1:{registry.port}", **SLOW
    )
    (cluster,) = (await discovery.topology()).clusters.values()
    assert (cluster.cluster_id, cluster.alias, cluster.epoch) == (CLUSTER_ID, "orders", 3)


@pytest.mark.mysql
async def test_what_a_recovery_changed_is_read_at_once(
    lab: Lab, start_discovery: StartDiscovery, registry: FakeDirectory
) -> None:
    fleet = await lab.deploy("p -> r1")
    p, r1 = fleet["p"], fleet["r1"]
    registry.publish(p, 3)
    discovery = await start_discovery(
        fleet, seeds=[p.endpoint], CONSENSUS_ENDPOINT=f"127.0.0.1:{registry.port}", **SLOW
    )  # fmt: skip
    async with Watch(discovery) as watch:
        await r1.execute("STOP REPLICA")
        registry.end_recovery_at(r1)
        await eventually(lambda: not watch[r1.endpoint].replicating, within=10)
        await r1.execute("RESET REPLICA ALL", "SET GLOBAL read_only = OFF")
        registry.publish(r1, 4, [primary_pb2.FormerPrimary(server_uuid=p.server_uuid, epoch=3)])
        await eventually(lambda: watch[r1.endpoint].read_only is False and not watch[r1.endpoint].channels, within=10)
        cluster = watch.clusters[CLUSTER_ID]
        assert (cluster.primary, cluster.epoch) == (watch[r1.endpoint].key, 4)
        assert (watch[p.endpoint].cluster_id, watch[p.endpoint].role) == (CLUSTER_ID, Role.DEPOSED)


@pytest.mark.mysql
async def test_directory_that_comes_late_or_goes_is_no_trouble(
    lab: Lab, start_discovery: StartDiscovery, registry: FakeDirectory
) -> None:
    fleet = await lab.deploy("p -> r1")
    await registry.stop()
    # Without the pins, only a server that has the password in its cache can be read.
    await fleet["p"].query("SELECT 1", account=fleet.credentials.reader)
    discovery = await start_discovery(
        fleet, seeds=[fleet["p"].endpoint], CONSENSUS_ENDPOINT=f"127.0.0.1:{registry.port}"
    )
    async with Watch(discovery) as watch:
        assert len(watch.clusters) == 1
        assert CLUSTER_ID not in watch.clusters
        await registry.start()
        registry.publish(fleet["p"], 1)
        await eventually(lambda: list(watch.clusters) == [CLUSTER_ID], within=10)
        await eventually(lambda: len(watch.instances) == 2 and watch[fleet["r1"].endpoint].replicating, within=20)
        assert {one.cluster_id for one in watch.instances.values()} == {CLUSTER_ID}
        await registry.stop()
        fleet["p"].kill()
        await eventually(lambda: not watch[fleet["p"].endpoint].reading.last_check_valid, within=10)
        assert list(watch.clusters) == [CLUSTER_ID]
