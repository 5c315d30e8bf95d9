"""Watchers share the stream of a service, and still get what a stream of their own would give them."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from primacy.consensus.v1.primary_pb2 import Primary, WatchPrimaryRequest, WatchPrimaryResponse

from lab.eventually import eventually
from services.shared.runtime.errors import ClusterUnknown
from services.shared.runtime.rpc.shared_streams import SharedStreams

METHOD = "/primacy.consensus.v1.PrimaryService/WatchPrimary"


class Service:
    """Its streams begin with the present primary. A test sends all later messages, so it can delay them."""

    def __init__(self) -> None:
        self.primary = Primary(cluster_id="c1", epoch=1, log_index=1)
        self.streams: list[asyncio.Queue[Any]] = []
        self.shared = SharedStreams()
        self.channel: Any = None

    async def serve(self, _request: bytes, context: Any) -> AsyncIterator[bytes]:
        queue = asyncio.Queue[Any]()
        queue.put_nowait(WatchPrimaryResponse(primary=self.primary, changed=True, revision=self.primary.log_index))
        self.streams.append(queue)
        try:
            while not isinstance(message := await queue.get(), ClusterUnknown):
                yield message.SerializeToString()
            await context.abort(grpc.StatusCode.NOT_FOUND, str(message))
        finally:
            self.streams.remove(queue)

    def watch(self, credentials: str = "ann") -> Any:
        request = WatchPrimaryRequest(cluster="shop").SerializeToString()
        return self.shared.watch(METHOD, request, credentials, self.channel.unary_stream(METHOD))

    async def await_streams(self, count: int) -> None:
        await eventually(lambda: len(self.streams) == count, within=30)


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    service, server = Service(), grpc.aio.server()
    handlers: Any = {"WatchPrimary": grpc.unary_stream_rpc_method_handler(service.serve)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(METHOD.split("/")[1], handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as service.channel:
        yield service
    await server.stop(None)


async def read(watcher: Any) -> tuple[str, int, bool]:
    response = WatchPrimaryResponse.FromString(await anext(watcher))
    return response.primary.cluster_id, response.primary.epoch, response.changed


async def test_new_watcher_never_goes_back_to_the_primary_of_a_late_stream(service: Service) -> None:
    early, late, old = service.watch(), service.watch(), service.primary
    assert await read(early) == ("c1", 1, True)
    service.primary = new = Primary(cluster_id="c1", epoch=2, log_index=7)
    assert await read(late) == ("c1", 2, True)
    await service.await_streams(1)

    (feed,) = service.streams
    feed.put_nowait(WatchPrimaryResponse(primary=old, revision=1))
    feed.put_nowait(WatchPrimaryResponse(primary=new, revision=7, changed=True))
    assert [await read(early), await read(early)] == [("c1", 1, False), ("c1", 2, True)]
    assert await read(late) == ("c1", 2, False)

    feed.put_nowait(ClusterUnknown("shop"))
    for watcher in (early, late):
        with pytest.raises(grpc.aio.AioRpcError, match="unknown cluster shop"):
            await read(watcher)


async def test_other_credentials_and_a_name_that_has_moved_get_their_own_streams(service: Service) -> None:
    ann, bob, later = service.watch(), service.watch("bob"), service.watch()
    assert await read(ann) == await read(bob)
    await service.await_streams(2)
    service.primary = Primary(cluster_id="c2", epoch=1, log_index=7)
    assert await read(later) == ("c2", 1, True)
    await service.await_streams(3)

    for watcher in (ann, bob, later):
        await watcher.aclose()
    await service.await_streams(0)
