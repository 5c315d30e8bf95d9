"""Health and reflection, as load balancers, orchestrators and generic clients ask for them."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
import pytest_asyncio
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2

from lab.eventually import eventually
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.contract import contract_comments
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
SERVICE = "example.Service"


class Served:
    """A server without services of its own, and a channel to it."""

    def __init__(self, server: GrpcServer, channel: grpc.aio.Channel) -> None:
        self.server = server
        self.channel = channel
        self.health: Any = health_pb2_grpc.HealthStub(channel)


@pytest_asyncio.fixture
async def served() -> AsyncIterator[Served]:
    server = GrpcServer(ServiceSettings(), "example.primacy", {}, (SERVICE,))
    port = server.listen("127.0.0.1:0")
    await server.start()
    async with open_channel(f"127.0.0.1:{port}") as channel:
        yield Served(server, channel)
    await server.stop()


async def test_watch_tells_each_change_and_ends_with_the_process(served: Served) -> None:
    told: list[int] = []

    async def follow() -> None:
        async for answer in served.health.Watch(health_pb2.HealthCheckRequest(service=SERVICE), timeout=10):
            told.append(answer.status)

    following = asyncio.create_task(follow())
    await eventually(lambda: told == [NOT_SERVING], within=5)
    await served.server.set_serving(SERVICE, serving=True)
    await eventually(lambda: told == [NOT_SERVING, SERVING], within=5)
    async with asyncio.timeout(2):  # An open stream does not hold up the stop.
        await served.server.stop()
        await following
    assert told == [NOT_SERVING, SERVING, NOT_SERVING]


async def test_watch_of_an_unknown_name_waits_for_it(served: Served) -> None:
    watch = served.health.Watch(health_pb2.HealthCheckRequest(service="later"), timeout=10)
    assert (await watch.read()).status == health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
    await served.server.set_serving("later", serving=True)
    assert (await watch.read()).status == SERVING


async def test_list_tells_of_every_name(served: Served) -> None:
    await served.server.set_serving(SERVICE, serving=True)
    listed = await served.health.List(health_pb2.HealthListRequest())  # type: ignore[attr-defined]
    assert {name: each.status for name, each in listed.statuses.items()} == {"": NOT_SERVING, SERVICE: SERVING}


async def test_check_of_an_unknown_name_says_which_there_are(served: Served) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await served.health.Check(health_pb2.HealthCheckRequest(service="nobody"))
    remote = parse_error(refused.value)
    assert (remote.code, remote.reason) == (grpc.StatusCode.NOT_FOUND, "HEALTH_NAME_UNKNOWN")
    assert SERVICE in remote.message


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_reflection_lists_services_and_describes_methods_with_comments(served: Served, version: str) -> None:
    call: Any = served.channel.stream_stream(
        f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
        request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
        response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
    )
    request, method = reflection_pb2.ServerReflectionRequest, "primacy.discovery.v1.DiscoveryService.GetCluster"
    requests = [request(list_services=""), *(request(file_containing_symbol=name) for name in (method, f"{method}X"))]
    listing, known, unknown = [response async for response in call(iter(requests), timeout=30)]
    assert SERVICE in {service.name for service in listing.list_services_response.service}
    file, *imports = map(FileDescriptorProto.FromString, known.file_descriptor_response.file_descriptor_proto)
    assert file.package == "primacy.discovery.v1"
    assert file.source_code_info.location[0].leading_comments
    comments, by_path = contract_comments(), {tuple(place.path): place for place in file.source_code_info.location}
    names = [described.name for described in file.service[0].method]
    assert "Inspect" not in names
    for index, name in enumerate(names):
        comment = " ".join(by_path[6, 0, 2, index].leading_comments.split())
        assert comment == comments[f"primacy.discovery.v1.DiscoveryService.{name}"]
    assert set(file.dependency) <= {imported.name for imported in imports}
    assert unknown.error_response.error_code == grpc.StatusCode.NOT_FOUND.value[0]
