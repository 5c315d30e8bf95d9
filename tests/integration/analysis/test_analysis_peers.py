"""Two analysis processes hear each other, and the group's registry, over gRPC."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.consensus.v1 import journal_pb2, registry_pb2
from primacy.recovery.v1 import recovery_pb2

from lab.eventually import eventually
from services.shared.mapping import time_to_proto
from services.shared.topology.convert import key_to_proto
from tests.integration.analysis.conftest import Analysis, FakeDiscovery
from tests.unit.analysis.builders import CLUSTER, PRIMARY, State, a_primary, a_replica, a_topology, at

_WATCH_REGISTRY = "primacy.consensus.v1.RegistryService"
_WATCH_RECORDS = "primacy.consensus.v1.JournalService"
HEALTHY = (a_primary(), a_replica(1), a_replica(2))
DEAD = (a_primary(answers=False), a_replica(1, State.FAILING), a_replica(2, State.FAILING))
ALWAYS = registry_pb2.Downtime(
    instance=key_to_proto(PRIMARY),
    begin_time=time_to_proto(at(0)),
    end_time=time_to_proto(at(10 * 365 * 86400)),
)


class FakeRegistry:
    """A consensus of which only `WatchRegistry` and `WatchRecords` answer, with what the test says."""

    def __init__(self) -> None:
        self.messages: asyncio.Queue[registry_pb2.WatchRegistryResponse] = asyncio.Queue()
        self.records: asyncio.Queue[journal_pb2.WatchRecordsResponse] = asyncio.Queue()
        self.server = grpc.aio.server()
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        handler = grpc.unary_stream_rpc_method_handler(
            self.watch,
            request_deserializer=registry_pb2.WatchRegistryRequest.FromString,
            response_serializer=registry_pb2.WatchRegistryResponse.SerializeToString,
        )
        journal = grpc.unary_stream_rpc_method_handler(
            self.watch_records,
            request_deserializer=journal_pb2.WatchRecordsRequest.FromString,
            response_serializer=journal_pb2.WatchRecordsResponse.SerializeToString,
        )
        self.server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler(_WATCH_REGISTRY, {"WatchRegistry": handler}),
                grpc.method_handlers_generic_handler(_WATCH_RECORDS, {"WatchRecords": journal}),
            )
        )

    async def watch(self, request: Any, context: Any) -> AsyncIterator[registry_pb2.WatchRegistryResponse]:
        """Stream; a snapshot of nothing first."""
        yield registry_pb2.WatchRegistryResponse(complete=True)
        while True:
            try:
                yield await asyncio.wait_for(self.messages.get(), 0.5)
            except TimeoutError:
                yield registry_pb2.WatchRegistryResponse(complete=True)

    async def watch_records(self, request: Any, context: Any) -> AsyncIterator[journal_pb2.WatchRecordsResponse]:
        """Stream; signs of life in between."""
        while True:
            yield journal_pb2.WatchRecordsResponse()
            with suppress(TimeoutError):
                yield await asyncio.wait_for(self.records.get(), 0.5)

    def say(self, **items: list[registry_pb2.RegistryItem]) -> None:
        """Tell of changed or removed items."""
        self.messages.put_nowait(registry_pb2.WatchRegistryResponse(complete=True, **items))  # type: ignore[arg-type]


@pytest.fixture
async def registry() -> AsyncIterator[FakeRegistry]:
    fake = FakeRegistry()
    await fake.server.start()
    yield fake
    await fake.server.stop(None)


@pytest.fixture
async def other_discovery() -> AsyncIterator[FakeDiscovery]:
    fake = FakeDiscovery()
    await fake.start()
    yield fake
    await fake.stop()


@asynccontextmanager
async def running(directory: Path, discovery: FakeDiscovery, **settings: str) -> AsyncIterator[Analysis]:
    """Run an analysis process on what a discovery says."""
    analysis = await Analysis.start(directory, discovery.endpoint, PEER_SILENCE="2s", **settings)
    try:
        yield analysis
    finally:
        await analysis.stop()


async def findings(analysis: Analysis) -> list[pb.Finding]:
    """Return what is found."""
    return list((await analysis.stub.ListFindings(pb.ListFindingsRequest(view=pb.FINDING_VIEW_FULL))).findings)


async def test_a_finding_carries_what_the_other_node_sees_and_the_group_agreed_on(
    discovery: FakeDiscovery, other_discovery: FakeDiscovery, registry: FakeRegistry, tmp_path: Path
) -> None:
    discovery.snapshot = other_discovery.snapshot = a_topology(*HEALTHY)
    discovery.probing = other_discovery.probing = True
    async with running(tmp_path / "node2", other_discovery, NODE="node2") as other:
        consensus = f"127.0.0.1:{registry.port}"
        async with running(
            tmp_path / "node1", discovery, NODE="node1", PEERS=f'["{other.endpoint}"]', CONSENSUS_ENDPOINT=consensus
        ) as analysis:

            async def sees(node: str, standing: pb.ObserverVerdict.Standing.ValueType) -> bool:
                return any(
                    (each.node, each.standing) == (node, standing)
                    for found in await findings(analysis)
                    for each in found.observers
                )

            await eventually(lambda: knows(analysis), within=15, retry_on=grpc.aio.AioRpcError)
            await eventually(lambda: knows(other), within=15, retry_on=grpc.aio.AioRpcError)
            discovery.change(*DEAD)
            await eventually(lambda: sees("node1", pb.ObserverVerdict.STANDING_AGREES), within=15)
            await eventually(lambda: sees("node2", pb.ObserverVerdict.STANDING_DIFFERS), within=15)
            other_discovery.change(*DEAD)
            await eventually(lambda: sees("node2", pb.ObserverVerdict.STANDING_AGREES), within=15)

            item = registry_pb2.RegistryItem(downtime=ALWAYS)
            registry.say(changed=[item])
            await eventually(lambda: downtimed(analysis), within=15)
            registry.say(removed=[item])
            await eventually(lambda: downtimed(analysis, wanted=False), within=15)

            await other.stop()
            await eventually(lambda: sees("node2", pb.ObserverVerdict.STANDING_SILENT), within=15)


async def knows(analysis: Analysis) -> bool:
    """Return whether it has a topology; it fails while it has none."""
    return await findings(analysis) == []


async def downtimed(analysis: Analysis, *, wanted: bool = True) -> bool:
    """Return whether the finding about the primary is marked as in downtime, or as not."""
    return (await dead_primary(analysis)).downtimed is wanted


async def dead_primary(analysis: Analysis) -> pb.Finding:
    """Return the finding about the primary; later there is another one, because no server accepts writes."""
    (found,) = [each for each in await findings(analysis) if each.kind == pb.FINDING_KIND_DEAD_PRIMARY]
    return found


async def test_loss_is_no_longer_reported_when_the_journal_has_deleted_its_recovery(
    discovery: FakeDiscovery, registry: FakeRegistry, tmp_path: Path
) -> None:
    """An operator could not acknowledge it any more."""
    discovery.snapshot, discovery.probing = a_topology(*HEALTHY), True
    failover = recovery_pb2.Recovery(
        kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
        state=recovery_pb2.Recovery.STATE_SUCCEEDED,
        instance="former:3306",
        loss=recovery_pb2.Loss(gtid_set="aaaaaaaa-0000-0000-0000-00000000000f:1"),
    )
    record = journal_pb2.RecoveryRecord(
        recovery_id="1", cluster_id=CLUSTER.cluster_id, data=failover.SerializeToString()
    )
    async with running(tmp_path, discovery, CONSENSUS_ENDPOINT=f"127.0.0.1:{registry.port}") as analysis:

        async def reports_loss(*, expected: bool) -> bool:
            kinds = {finding.kind for finding in await findings(analysis)}
            return (pb.FINDING_KIND_TRANSACTIONS_LOST in kinds) is expected

        registry.records.put_nowait(journal_pb2.WatchRecordsResponse(changed=[record]))
        await eventually(lambda: reports_loss(expected=True), within=30, retry_on=grpc.aio.AioRpcError)
        registry.records.put_nowait(journal_pb2.WatchRecordsResponse(removed_recovery_ids=["1"]))
        await eventually(lambda: reports_loss(expected=False), within=30)
