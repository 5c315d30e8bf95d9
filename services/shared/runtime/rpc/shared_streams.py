"""Serves many watchers of the same cluster from one stream of a service.

Each message of a stream takes time in the event loop of its service, and `WatchPrimary` has one every second. Thousands
of such streams would cost consensus its lease. So the relay and the gateway open one *feed* for all watchers that have
the same credentials and the same cluster. The service checks these credentials, as it would for each watcher.

The first message of a watcher never comes from a feed that is older than the watcher: a quorum must confirm the primary
for it, or it has the events that the watcher has missed. It comes from a short call of its own, the *opening*. Watchers
that arrive together share that too.

Example:
1. A feed runs at revision 7. A watcher joins, and begins to queue its messages.
2. The feed delivers revision 8. The opening returns revision 9, which the watcher gets first.
3. The watcher skips revision 8 in its queue, and continues with what is newer than its first message.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Hashable, Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import grpc
from google.protobuf.message import DecodeError
from primacy.consensus.v1.primary_pb2 import WatchPrimaryRequest, WatchPrimaryResponse
from primacy.recovery.v1.event_pb2 import WatchEventsRequest, WatchEventsResponse

from services.shared.runtime.errors import DependencyUnavailable, InvalidField
from services.shared.runtime.rpc.interceptors import at_end
from services.shared.runtime.watching import WatchEnded, Watchers

type OpenStream = Callable[[bytes], Any]
"""Returns the streaming call for an encoded request."""
_MAX_UNREAD: Final = 120


class _Message(NamedTuple):
    """A response, encoded and decoded once for all watchers."""

    data: bytes
    value: Any


class _Sharing(NamedTuple):
    """How a method is shared.

    Attributes:
        cluster_of: Returns the ID of the cluster that a response is about.
        following: Takes a watcher's last response and a message of the feed; returns what to send, None = nothing.
    """

    request: Any
    response: Any
    cluster_of: Callable[[Any], str]
    following: Callable[[Any, _Message], _Message | None]


def _next_primary(last: WatchPrimaryResponse, message: _Message) -> _Message | None:
    response = message.value
    if response.revision < last.revision:
        return None
    is_changed = response.primary.log_index != last.primary.log_index
    if response.changed == is_changed or (response.changed and not response.primary.epoch):
        return message
    corrected = WatchPrimaryResponse.FromString(message.data)
    corrected.changed = is_changed
    return _Message(corrected.SerializeToString(), corrected)


def _next_events(last: WatchEventsResponse, message: _Message) -> _Message | None:
    return message if message.value.revision > last.revision else None


SHARED_METHODS: Final[Mapping[str, _Sharing]] = {
    "/primacy.consensus.v1.PrimaryService/WatchPrimary": _Sharing(
        WatchPrimaryRequest, WatchPrimaryResponse, lambda response: response.primary.cluster_id, _next_primary
    ),
    "/primacy.recovery.v1.EventService/WatchEvents": _Sharing(
        WatchEventsRequest, WatchEventsResponse, lambda response: response.cluster_id, _next_events
    ),
}


class _Feed:
    """One stream of a service, and its watchers.

    Attributes:
        latest: Its last message; None until `started` is set, and afterwards if it has failed.
        error: Why it has ended; None while it runs.
    """

    def __init__(self, open_stream: OpenStream, request: bytes, response: Any) -> None:
        self._open_stream, self._response = open_stream, response
        self.watchers = Watchers[_Message](_MAX_UNREAD)
        self.started = asyncio.Event()
        self.latest: _Message | None = None
        self.error: Exception | None = None
        self._opening = asyncio.Lock()
        self._queued: dict[bytes, asyncio.Task[_Message | Exception]] = {}
        self._tasks: set[asyncio.Task[Any]] = {asyncio.create_task(self._run(request))}

    async def _run(self, request: bytes) -> None:
        error: Exception = _ended()
        call = self._open_stream(request)
        try:
            async for data in call:
                self.latest = _Message(data, self._response.FromString(data))
                if self.started.is_set():
                    await self.watchers.publish_gradually(self.latest)
                self.started.set()
        except grpc.aio.AioRpcError as failure:
            error = failure
        finally:
            call.cancel()
            self.end(error)

    async def open(self, request: bytes) -> _Message:
        """Return the first message of a call that begins after this moment."""
        if request not in self._queued:
            task = self._queued[request] = asyncio.create_task(self._read_first(request))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        task = self._queued[request]
        await asyncio.wait((task,))  # Unlike `await task`, this leaves it running if one watcher is cancelled.
        result = self.error if task.cancelled() else task.result()
        if not isinstance(result, _Message):
            raise (result or _ended()).with_traceback(None)
        return result

    async def _read_first(self, request: bytes) -> _Message | Exception:
        async with self._opening:
            del self._queued[request]
            call = self._open_stream(request)
            try:
                data = await call.read()
            except grpc.aio.AioRpcError as error:
                return error
            finally:
                call.cancel()
        if data is grpc.aio.EOF:
            return _ended()
        return _Message(data, self._response.FromString(data))

    def end(self, error: Exception) -> None:
        """End all calls; the watchers get the error."""
        self.error = self.error or error
        self.started.set()
        self.watchers.end()
        for task in self._tasks:
            task.cancel()


class SharedStreams:
    """The feeds of one process."""

    def __init__(self) -> None:
        self._feeds: dict[Hashable, _Feed] = {}

    async def watch(
        self, method: str, request: bytes, credentials: Hashable, open_stream: OpenStream
    ) -> AsyncGenerator[bytes]:
        """Yield the responses to a call of one of `SHARED_METHODS`.

        Args:
            credentials: Equal for callers who have the same rights, for as long as the stream lasts.
            open_stream: Calls the method with these credentials, and without a deadline.

        Raises:
            grpc.aio.AioRpcError: The service has refused or ended the stream.
            DomainError: The request is invalid, the watcher is too slow, or the stream has ended without a status.
        """
        sharing = SHARED_METHODS[method]
        common = _without_resume_token(sharing.request, request)
        key = method, common, credentials
        with ExitStack() as membership:
            at_end(membership.close)  # gRPC does not close a generator whose call is cancelled during a write.
            while True:
                feed = self._feeds.get(key)
                is_own = feed is None or feed.error is not None
                if feed is None or is_own:
                    feed = self._feeds[key] = _Feed(open_stream, common, sharing.response)
                membership.callback(self._release, key, feed)
                watcher = membership.enter_context(feed.watchers.join())
                await feed.started.wait()
                if feed.latest is None:
                    raise (feed.error or _ended()).with_traceback(None)
                last = feed.latest if is_own and request == common else await feed.open(request)
                if sharing.cluster_of(last.value) == sharing.cluster_of(feed.latest.value):
                    break
                # The name has passed to another cluster. The feed stays with its cluster, for its earlier watchers.
                if self._feeds.get(key) is feed:
                    del self._feeds[key]
                membership.close()
            yield last.data
            try:
                while True:
                    queued = await watcher.next(None)
                    if queued is not None and (message := sharing.following(last.value, queued)) is not None:
                        last = message
                        yield message.data
            except WatchEnded:
                raise (feed.error or _ended()).with_traceback(None) from None

    def _release(self, key: Hashable, feed: _Feed) -> None:
        if not feed.watchers.count:
            feed.end(_ended())
            if self._feeds.get(key) is feed:
                del self._feeds[key]


def _ended() -> Exception:
    return DependencyUnavailable("the service", "it has ended the stream")


def _without_resume_token(kind: Any, data: bytes) -> bytes:
    try:
        request = kind.FromString(data)
    except DecodeError:
        raise InvalidField("request", "is not a message of this method") from None
    if isinstance(request, WatchEventsRequest):
        request.resume_token = ""
    return bytes(request.SerializeToString())
