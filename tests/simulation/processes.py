"""The processes of primacy and of its clients, and gRPC between them in memory.

Stubs, serialization, servicers and the interceptors for errors and forwarding are the real ones. TLS, roles and limits
of calls are not simulated.
"""

import asyncio
import contextvars
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, Self

import grpc

from services.shared.runtime.rpc.assembly import Api
from services.shared.runtime.rpc.grpc_server import ErrorInterceptor
from services.shared.runtime.rpc.interceptors import behaviour_name
from services.shared.runtime.system import SYSTEM
from tests.simulation.model.loop import OWNER
from tests.simulation.model.world import World
from tests.simulation.threads import block_on

_CONNECT_S: Final = 2.0
_WORK_S: Final = 0.25
_CODES: Final = grpc.StatusCode


class Process:
    """A process on a host; it is also the `System` of its tasks. `listeners` are all processes by their endpoints."""

    def __init__(self, world: World, listeners: dict[str, Process], host: str, program: str = "") -> None:
        self.world = world
        self.host = host
        self.listeners = listeners
        self.is_alive = True
        self.handlers: dict[str, Any] = {}
        self.calls: dict[_Call, None] = {}
        """Those that it makes or serves."""
        self.message_counts: Counter[str] = Counter()
        """By method, the requests and responses of the calls that it has served."""
        self._seed = world.stream(f"{program} on {host}").getrandbits(64)
        self._chances: dict[int, random.Random] = {}
        """By the number of bits, so that one more ID does not change the jitter of the probes."""
        self._loop = world.loop
        self._cpu_s = 0.0
        self._steady_origin_us = self.wall_origin_us()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._context = contextvars.Context()
        self._context.run(SYSTEM.set, self)
        self._context.run(OWNER.set, self)

    def spawn[T](self, work: Coroutine[Any, Any, T], context: contextvars.Context | None = None) -> asyncio.Task[T]:
        """Start a task; `context` is a copy of that of another task of this process."""
        task = self.world.spawn(work, self._context.copy() if context is None else context)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def evaluate[T](self, call: Callable[[], T]) -> T:
        """Return the result of a call that reads the clocks of this process."""
        return self._context.copy().run(call)

    def kill(self) -> None:
        """End it as SIGKILL does: whatever its tasks do while they are cancelled reaches no other process."""
        self.is_alive = False
        self._loop.ended.add(self)
        for call in list(self.calls):
            call.break_at(self)
        for task in self._tasks:
            task.cancel()

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Keep all its tasks from running, as SIGSTOP does."""
        with self._loop.paused(self):
            yield

    def serve(self, endpoint: str, api: Api) -> None:
        api.add_servicers(self.as_server)
        for interceptor in reversed([ErrorInterceptor(api.domain, api.errors), *api.interceptors]):
            wrap = getattr(interceptor, "wrap")  # noqa: B009  Those of a service are all `HandlerInterceptor`s.
            self.handlers = {method: wrap(handler, method) for method, handler in self.handlers.items()}
        self.listeners[endpoint] = self

    def open_channel(self, endpoint: str) -> Any:
        return _Channel(self, endpoint)

    # What a generated `add_…Servicer_to_server` needs.

    @property
    def as_server(self) -> Any:
        return self

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        """Ignore them: the next method gets the same ones."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        self.handlers |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    # `System`.

    def monotonic_s(self) -> float:
        return self._loop.now_s

    def boottime_ns(self) -> int:
        return int(self._loop.played_s * 1e9)

    def boot_id(self) -> str:
        return self.host

    def utc_now(self) -> datetime:
        return self.world.time_of(self._loop.now_s + self._steady_origin_us / 1e6)

    def steady_origin_us(self) -> int:
        return self._steady_origin_us

    def wall_origin_us(self) -> int:
        return round(self.world.clock_offsets_s[self.host] * 1e6)

    def thread_cpu_s(self) -> float:
        """Return a time that makes work expensive, so that budgets allow little of it and rounds stay short."""
        self._cpu_s += _WORK_S
        return self._cpu_s

    def sleep(self, seconds: float) -> None:
        block_on(self, lambda: asyncio.sleep(seconds))

    def random_bits(self, count: int) -> int:
        if count not in self._chances:
            self._chances[count] = random.Random(self._seed + count)
        return self._chances[count].getrandbits(count)

    def in_thread[T](self, call: Callable[[], T]) -> asyncio.Future[T]:
        async def run() -> T:
            return call()

        return asyncio.create_task(run())


class _Channel:
    """A `grpc.aio.Channel`."""

    def __init__(self, client: Process, endpoint: str) -> None:
        self.client = client
        self.endpoint = endpoint
        self.host = endpoint.rpartition(":")[0]

    def _method(self, method: str, request_serializer: Any = None, response_deserializer: Any = None, **_: Any) -> Any:
        return partial(_Call, self, method, request_serializer or bytes, response_deserializer or bytes)

    unary_unary = unary_stream = stream_unary = stream_stream = _method

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return at once whether a call would reach its server."""
        server = self.client.listeners.get(self.endpoint)
        is_ready = server is not None and server.is_alive and self.client.world.is_open(self.client.host, self.host)
        return grpc.ChannelConnectivity.READY if is_ready else grpc.ChannelConnectivity.TRANSIENT_FAILURE

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        for call in list(self.client.calls):
            if call.channel is self:
                call.cancel()


class _Pipe:
    """One direction of a connection: it keeps the order, and holds messages back while the link is cut."""

    def __init__(self, world: World, sender: str, receiver: str) -> None:
        self._world = world
        self._hosts = sender, receiver
        self._messages: deque[Callable[[], None]] = deque()

    def send(self, arrive: Callable[[], None]) -> None:
        if self._hosts[0] == self._hosts[1]:
            arrive()
            return
        self._messages.append(arrive)
        if len(self._messages) == 1:
            self._world.loop.call_later(self._world.delay_s(*self._hosts), self._deliver)

    def _deliver(self) -> None:
        if not self._world.is_open(*self._hosts):
            self._world.spawn(self._deliver_later())
            return
        messages, self._messages = self._messages, deque()
        for arrive in messages:
            arrive()

    async def _deliver_later(self) -> None:
        await self._world.until(lambda: self._world.is_open(*self._hosts))
        self._deliver()


class _Inbox:
    """The messages of one direction of a call, for one reader."""

    def __init__(self) -> None:
        self._messages: deque[bytes] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self.has_ended = False

    def put(self, message: bytes | None) -> None:
        """Add a message; None ends the stream."""
        if message is None:
            self.has_ended = True
        elif not self.has_ended:
            self._messages.append(message)
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def get(self) -> bytes | None:
        while not self._messages and not self.has_ended:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        return self._messages.popleft() if self._messages else None


@dataclass(frozen=True, slots=True)
class _Requests:
    """A stream of requests. An async generator that a killed process leaves behind would warn."""

    receive: Callable[[], Awaitable[Any]]
    parse: Callable[[bytes], Any]

    def __aiter__(self) -> _Requests:
        return self

    async def __anext__(self) -> Any:
        if (message := await self.receive()) is None:
            raise StopAsyncIteration
        return self.parse(message)


class _Call:
    """A call of any kind, as its client sees it, and the context of its handler."""

    def __init__(
        self,
        channel: _Channel,
        method: str,
        serialize: Callable[[Any], bytes],
        parse: Callable[[bytes], Any],
        request: Any = None,
        *,
        timeout: float | None = None,
        metadata: Any = None,
        wait_for_ready: bool = False,
    ) -> None:
        self.channel = channel
        self._client, self._world = channel.client, channel.client.world
        self._method, self._serialize, self._parse, self._metadata = method, serialize, parse, tuple(metadata or ())
        self._waits = wait_for_ready
        self._requests, self._responses = _Inbox(), _Inbox()
        self._up = _Pipe(self._world, self._client.host, channel.host)
        self._down = _Pipe(self._world, channel.host, self._client.host)
        self._server: Process | None = None
        self._handler: asyncio.Task[None] | None = None
        self._error: grpc.aio.AioRpcError | None = None
        self._timer = self._deadline_s = None
        self._client.calls[self] = None
        if timeout is not None:
            self._deadline_s = self._world.now_s + timeout
            self._timer = self._world.loop.call_later(timeout, self._abandon, _CODES.DEADLINE_EXCEEDED)
        if request is not None:
            self._requests.put(serialize(request))
        self._connect(self._world.now_s + _CONNECT_S)

    def _connect(self, until_s: float) -> None:
        world, server = self._world, self._client.listeners.get(self.channel.endpoint)
        is_linked = world.is_open(self._client.host, self.channel.host)
        if self._responses.has_ended:
            return
        if self._client.is_alive and is_linked and server is not None and server.is_alive:
            self._up.send(partial(self._accept, server))
        elif self._client.is_alive and (self._waits or (not is_linked and world.now_s < until_s)):
            world.loop.call_later(0.2, self._connect, until_s)
        else:
            world.loop.call_later(0.001, self._end, _error(_CODES.UNAVAILABLE, "failed to connect"))

    # The client's side.

    def __await__(self) -> Generator[Any, None, Any]:
        return self._response().__await__()

    async def _response(self) -> Any:
        try:
            response = await self.read()
        except asyncio.CancelledError:
            self.cancel()
            raise
        return response

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if (response := await self.read()) is grpc.aio.EOF:
            raise StopAsyncIteration
        return response

    async def read(self) -> Any:
        if (message := await self._responses.get()) is not None:
            return self._parse(message)
        if self._error is not None:
            raise self._error
        return grpc.aio.EOF

    async def write(self, request: Any) -> None:
        if self._responses.has_ended:
            raise asyncio.InvalidStateError("the call has ended")
        if self._server is not None:
            self._server.message_counts[self._method] += 1
        self._up.send(partial(self._requests.put, self._serialize(request)))

    async def code(self) -> grpc.StatusCode:
        return _CODES.OK if self._error is None else self._error.code()

    def cancel(self) -> None:
        self._abandon(_CODES.CANCELLED)

    def _abandon(self, code: grpc.StatusCode) -> None:
        if not self._responses.has_ended:
            self._end(_error(code, code.value[1]))
            self._up.send(lambda: self._handler and self._handler.cancel())  # type: ignore[arg-type]

    def _end(self, error: grpc.aio.AioRpcError | None) -> None:
        if not self._responses.has_ended:
            self._error = error
            self._responses.put(None)
            del self._client.calls[self]
            if self._timer is not None:
                self._timer.cancel()

    def break_at(self, process: Process) -> None:
        """End the call because one of its two processes has ended."""
        if process is self._client:
            self.cancel()
        else:
            self._down.send(partial(self._end, _error(_CODES.UNAVAILABLE, "connection reset")))

    # The server's side.

    def _accept(self, server: Process) -> None:
        if not server.is_alive:
            self.break_at(server)
            return
        self._server = server
        self._status: grpc.aio.AioRpcError | None = None
        server.calls[self] = None
        self._handler = server.spawn(self._handle(server, server.handlers[self._method]))

    async def _handle(self, server: Process, handler: Any) -> None:
        parse, serialize = handler.request_deserializer, handler.response_serializer
        try:
            request = (
                _Requests(self._requests.get, parse) if handler.request_streaming else parse(await self._requests.get())
            )
            result = getattr(handler, behaviour_name(handler))(request, self)
            if handler.response_streaming:
                async for response in result:
                    self._respond(server, partial(self._responses.put, serialize(response)))
            else:
                self._respond(server, partial(self._responses.put, serialize(await result)))
            self._respond(server, partial(self._end, None))
        except grpc.aio.AbortError:
            self._respond(server, partial(self._end, self._status))
        finally:
            server.calls.pop(self, None)

    def _respond(self, server: Process, arrive: Callable[[], None]) -> None:
        if server.is_alive:
            server.message_counts[self._method] += 1
            self._down.send(arrive)

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> None:
        self._status = _error(code, details, trailing_metadata)
        raise grpc.aio.AbortError

    async def abort_with_status(self, status: grpc.Status) -> None:
        await self.abort(status.code, status.details, status.trailing_metadata)

    def invocation_metadata(self) -> tuple[Any, ...]:
        return self._metadata

    def time_remaining(self) -> float | None:
        return None if self._deadline_s is None else self._deadline_s - self._world.now_s

    def peer(self) -> str:
        return f"ipv4:{self._client.host}:1"

    def auth_context(self) -> dict[str, Any]:
        return {}


def _error(code: grpc.StatusCode, details: str, trailing_metadata: Any = ()) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailing_metadata), details)
