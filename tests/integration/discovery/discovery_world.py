"""A discovery process and a client of it, for tests against real servers."""

import asyncio
from collections.abc import Awaitable
from pathlib import Path
from typing import Any, Self

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc

from lab import Fleet
from lab.eventually import eventually
from services.shared.runtime.rpc.status import RemoteError, parse_error
from services.shared.topology.convert import (
    cluster_from_proto,
    instance_from_proto,
    key_from_proto,
    reading_update_from_proto,
    snapshot_from_proto,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading_update import renewed
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.standalone import StandaloneService

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


class Discovery(StandaloneService):
    """A discovery service, and its stub."""

    @classmethod
    async def start(cls, directory: Path, **settings: str) -> Self:
        """Start a process and wait until it serves; names of settings have no prefix."""
        discovery = cls("discovery", directory, **{"ALLOW_INSTANCES": '["*"]', **settings})
        await discovery.serving()
        return discovery

    @property
    def stub(self) -> discovery_pb2_grpc.DiscoveryServiceAsyncStub:
        """The service."""
        return discovery_pb2_grpc.DiscoveryServiceStub(self.channel)

    async def topology(self) -> TopologySnapshot:
        """What it knows now."""
        response = await self.stub.GetTopology(pb.GetTopologyRequest(), timeout=10)
        return snapshot_from_proto(response.snapshot)

    async def instance(self, endpoint: str) -> Instance:
        """One instance."""
        return (await self.topology()).instances[InstanceKey.parse(endpoint)]


class Watch:
    """Follows a WatchTopology stream into its own picture."""

    def __init__(self, discovery: Discovery, after_revision: int = 0, *, separate_readings: bool = False) -> None:
        request = pb.WatchTopologyRequest(after_revision=after_revision, separate_readings=separate_readings)
        self._call = discovery.stub.WatchTopology(request, wait_for_ready=True)
        self.instances: dict[InstanceKey, Instance] = {}
        self.clusters: dict[str, Any] = {}
        self.revisions: list[int] = []
        self.kinds: list[str] = []
        self.renewals = 0
        self.removed: list[str] = []
        self.error: RemoteError | None = None
        self._task = asyncio.create_task(self._read())

    async def __aenter__(self) -> Self:
        await eventually(lambda: self.kinds or self.error, within=20)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._call.cancel()
        await asyncio.wait((self._task,))

    async def _read(self) -> None:
        try:
            async for message in self._call:
                self._take(message)
        except grpc.aio.AioRpcError as error:
            self.error = parse_error(error)
        except asyncio.CancelledError:
            pass

    def _take(self, message: pb.WatchTopologyResponse) -> None:
        kind = message.WhichOneof("event")
        self.kinds.append(str(kind))
        self.revisions.append(message.revision)
        if kind == "snapshot":
            snapshot = snapshot_from_proto(message.snapshot)
            self.instances, self.clusters = dict(snapshot.instances), dict(snapshot.clusters)
        elif kind == "progress":
            for each in map(reading_update_from_proto, message.progress.readings):
                self.instances[each.key] = renewed(self.instances[each.key], each)
                self.renewals += 1
        elif kind == "delta":
            delta = message.delta
            self.instances.update({(one := instance_from_proto(item)).key: one for item in delta.changed_instances})
            self.clusters.update({item.cluster_id: cluster_from_proto(item) for item in delta.changed_clusters})
            self.removed += delta.removed_instances
            for endpoint in delta.removed_instances:
                del self.instances[key_from_proto(endpoint)]
            for cluster_id in delta.removed_cluster_ids:
                del self.clusters[cluster_id]

    def __getitem__(self, endpoint: str) -> Instance:
        return self.instances[InstanceKey.parse(endpoint)]


async def refused(call: Awaitable[Any]) -> RemoteError:
    """The error of a call that must fail."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return parse_error(caught.value)


async def health(discovery: Discovery) -> int:
    stub = health_pb2_grpc.HealthStub(discovery.channel)
    response = await stub.Check(health_pb2.HealthCheckRequest(), timeout=5)  # type: ignore[attr-defined]
    return int(response.status)


async def health_is(discovery: Discovery, state: int) -> bool:
    return await health(discovery) == state


async def tree_known(discovery: Discovery, fleet: Fleet) -> dict[InstanceKey, Any]:
    async def all_known() -> dict[InstanceKey, Any]:
        topology = await discovery.topology()
        assert {str(key) for key in topology.instances} == set(fleet.endpoints)
        assert all(one.reading.last_check_valid for one in topology.instances.values())
        return dict(topology.instances)

    return await eventually(all_known, within=10)
