"""Limits on the size of requests and on the number of calls, by the role of the caller.

A service answers all calls in one event loop, and a leader that is late by 0.3 s loses its lease. A request of 2 MiB
that consists of empty messages takes up to a second to decode. So requests are decoded after the role was checked, and
only nodes may send long ones.

A *watch* is a stream of responses that viewers may open. Watches have their own limits, and never starve calls.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from services.shared.runtime.clock import monotonic_s, wall_now
from services.shared.runtime.config.values import MAX_FLEET_FILE
from services.shared.runtime.errors import DomainError, InvalidField, TooManyStreams
from services.shared.runtime.logs import log_with
from services.shared.runtime.rpc.connections import Connections
from services.shared.runtime.rpc.interceptors import HandlerInterceptor, at_end, behaviour_name
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.callers import Caller, CallerCredentials, bearer_token_of, current_caller
from services.shared.runtime.security.identification import Identification, address_of, set_identity
from services.shared.runtime.security.roles import REQUIRED, Role
lazy from services.shared.runtime.rpc.tls_front import TlsFront

log = logging.getLogger(__name__)

MAX_REQUEST: Final = {Role.AGENT: 32 << 10, Role.VIEWER: 32 << 10, Role.OPERATOR: 512 << 10, Role.ADMIN: 512 << 10}
"""Maximum size in bytes; for nodes that of the server. The longest request of an operator lists 10,000 servers."""
MAX_FLEET_REQUEST: Final = MAX_FLEET_FILE + (32 << 10)
"""Replaces `MAX_REQUEST` for a request with a fleet file."""
_WITH_FLEET_FILE: Final = (
    "/primacy.recovery.v1.FleetService/PlanFleet",
    "/primacy.recovery.v1.FleetService/ApplyFleet",
)
MAX_RUNNING: Final = 4
"""Maximum number of calls of one viewer that run at the same time; further calls wait."""
MAX_OPEN: Final = 128
"""Maximum number of calls of one viewer that run or wait, except watches."""
MAX_STREAMS_OF_CALLER: Final = 2_000
MAX_STREAMS: Final = 3_000
"""Maximum number of open watches at a port. A caller may also open that many in a second."""
_SMALL_STREAMS: Final = frozenset(
    {"Watch", "WatchEvents", "WatchLeader", "WatchPrimary", "WatchRecovery", "WatchReplicas"}
)
_FLEET_STREAM: Final = 16
"""A viewer's watch counts as that many unless its messages are small: one about a fleet may take megabytes."""
_REQUEST_STREAM: Final = 8
"""A stream of requests counts as that many calls, because each may keep a long message that is not yet complete."""
MAX_PER_S: Final = 500
"""Maximum number of calls of one caller in a second, except nodes and watches."""
_OF_NODES: Final = 50
"""A call that only nodes may make counts as that many for others: these calls must not wait."""
REFUSED_S: Final = 10.0
"""How long a caller with more calls is disconnected. Each call takes some time even if it is refused, and those of the
nodes wait behind it: a flood could stop a failover."""
ARRIVAL_S: Final = 10.0
"""How long a request may take to arrive, once it is its turn."""

_MAX_ID: Final = 36
"""Length of a UUID."""


@dataclass
class TooManyCalls(DomainError):
    """The caller has too many open calls."""

    caller: str

    def __str__(self) -> str:
        return f"{self.caller} has {MAX_OPEN} open calls, or made {MAX_PER_S} in a second; end some, or wait"


class StreamBudget:
    """Counts open watches."""

    def __init__(self, of_caller: int = MAX_STREAMS_OF_CALLER, of_all: int = MAX_STREAMS) -> None:
        self._of_caller, self._of_all = of_caller, of_all
        self._open: Counter[str] = Counter()
        self._total = 0

    def admit(self, caller: Caller, method: str) -> None:
        """Count a watch until the running task ends, or raise `TooManyStreams`."""
        is_small = method.rpartition("/")[2] in _SMALL_STREAMS
        weight = 1 if is_small or caller.role > Role.VIEWER else _FLEET_STREAM
        if self._open[caller.name] + weight > self._of_caller:
            raise TooManyStreams(caller.name, self._of_caller // weight)
        if self._total + weight > self._of_all:
            raise TooManyStreams("this port", self._of_all // weight)
        self._count(caller.name, weight)
        at_end(lambda: self._count(caller.name, -weight))

    def _count(self, name: str, streams: int) -> None:
        self._total += streams
        self._open[name] += streams
        if not self._open[name]:
            del self._open[name]


def _is_watch(method: str, handler: Any) -> bool:
    return bool(handler.response_streaming and not handler.request_streaming and REQUIRED.get(method) is Role.VIEWER)


class Arrivals:
    """Receives the requests of calls, one caller's after another.

    gRPC itself receives the request of each call before it runs any code for the call, so that anyone with a
    certificate could fill the memory with requests that never end. Handlers of streams receive requests themselves.
    """

    def __init__(self, identification: Identification, trust: TrustSource) -> None:
        self._identification = identification
        self._trust = trust
        self.connections = Connections()
        self.front: TlsFront | None = None
        self._arrived: Counter[str] = Counter()
        self._second_ends = 0.0
        self._refused_until: dict[str, float] = {}
        self._waiting: Counter[str] = Counter()
        self._turns: defaultdict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MAX_RUNNING))

    def handler(self, method: str, handler: Any, refuse: Callable[[Exception, Any], Awaitable[None]]) -> Any:
        """Return a handler for gRPC that identifies the caller before it receives the request.

        Args:
            method: Full name of a method.
            handler: Its wrapped handler.
            refuse: Ends a call with an error; takes the error and the context.
        """
        behaviour = getattr(handler, behaviour_name(handler))
        weight = _OF_NODES if REQUIRED.get(method) is Role.NODE else 1
        is_watch = _is_watch(method, handler)

        async def receive(context: Any, stream: Any = None) -> Any:
            """Return the request, and the context for the handler."""
            try:
                if self.front is not None:
                    context = self.front.context_of(context, self._trust.trust())
                return await self._request(context, weight, stream, is_watch=is_watch), context
            except DomainError as error:
                await refuse(error, context)

        async def single(_: Any, context: Any) -> Any:
            return await behaviour(*await receive(context))

        async def streaming(requests: Any, context: Any) -> AsyncIterator[Any]:
            requests, context = await receive(context, requests if handler.request_streaming else None)
            async for response in behaviour(requests, context):
                yield response

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(
                streaming, handler.request_deserializer, handler.response_serializer
            )
        return grpc.stream_unary_rpc_method_handler(single, handler.request_deserializer, handler.response_serializer)

    async def _request(self, context: Any, weight: int, stream: Any, *, is_watch: bool) -> Any:
        """Return the request of a call; a stream of requests is returned as it is.

        Raises:
            TooManyCalls: The caller makes too many calls, or too many of its requests have not arrived yet.
            InvalidField: It did not arrive in time, or there is none.
        """
        identity = await self._identification.identify(context)
        set_identity(identity)
        trust = self._trust.trust()
        sender = None
        if not trust.is_own(identity):
            # gRPC forgets the peer of a call that has expired in the queue of a busy service. It may be that of a node,
            # and an audit record of its refusal would only add to the load.
            if not (address := address_of(context.peer())):
                raise InvalidField("request", "was cancelled")
            sender = trust.sender_of(CallerCredentials(identity, address, bearer_token_of(context)), wall_now())
        if sender is None or sender.role is Role.NODE:
            return _complete(await context.read()) if stream is None else stream
        name, max_per_s, max_waiting = sender.name, MAX_PER_S, MAX_OPEN
        refusal: DomainError = TooManyCalls(name)
        if is_watch:
            refusal = TooManyStreams(name, MAX_STREAMS_OF_CALLER)
            name, max_per_s, max_waiting = f"{name} (watches)", MAX_STREAMS, MAX_STREAMS
        if self._floods(name, weight, max_per_s):
            self.connections.end(sender.address)
            raise refusal
        if stream is not None:
            return stream
        if self._waiting[name] >= max_waiting:
            raise refusal
        self._waiting[name] += 1
        try:
            async with self._turns[name], asyncio.timeout(ARRIVAL_S):
                return _complete(await context.read())
        except TimeoutError:
            raise InvalidField("request", f"did not arrive within {ARRIVAL_S:g} s") from None
        finally:
            self._waiting[name] -= 1
            if not self._waiting[name]:
                del self._waiting[name]
                self._turns.pop(name, None)

    def _floods(self, name: str, weight: int, max_per_s: int) -> bool:
        """Count a call, and return whether its caller has made too many in the last seconds."""
        now = monotonic_s()
        if now >= self._second_ends:
            self._second_ends = now + 1
            self._arrived.clear()
            self._refused_until = {client: until for client, until in self._refused_until.items() if until > now}
        self._arrived[name] += weight
        if self._arrived[name] > max_per_s:
            if name not in self._refused_until:
                log.warning("caller.disconnected", extra={"caller": name, "calls_per_second": max_per_s})
            self._refused_until[name] = now + REFUSED_S
        return name in self._refused_until


def _complete(request: Any) -> Any:
    if request is grpc.aio.EOF:
        raise InvalidField("request", "is missing")
    return request


class CallLimits(HandlerInterceptor):
    """Decodes requests, and limits the calls of viewers. Must follow the interceptor that identifies the caller."""

    def __init__(self) -> None:
        self.streams = StreamBudget()
        self._open: Counter[str] = Counter()
        self._turns: defaultdict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MAX_RUNNING))

    def wrap(self, handler: Any, method: str) -> Any:
        name, decode = behaviour_name(handler), handler.request_deserializer
        behaviour = getattr(handler, name)

        async def single(request: Any, context: Any) -> Any:
            caller = current_caller()
            await self.admit(caller)
            return await behaviour(_decoded(request, decode, caller, method), context)

        async def streaming(request: Any, context: Any) -> AsyncIterator[Any]:
            caller = current_caller()
            asked = (
                _decoded_stream(request, decode, caller)
                if handler.request_streaming
                else _decoded(request, decode, caller)
            )
            if handler.request_streaming and caller.role <= Role.VIEWER:
                self._count(caller, _REQUEST_STREAM)
            elif _is_watch(method, handler) and caller.role is not Role.NODE:  # The services must always get theirs.
                self.streams.admit(caller, method)
            async for response in behaviour(asked, context):
                yield response

        wrapped = streaming if handler.response_streaming else single
        return handler._replace(request_deserializer=bytes, **{name: wrapped})

    async def admit(self, caller: Caller) -> None:
        """Count a call of a viewer, and wait until it may run. Other roles do not wait.

        Its turn ends with its task: when the caller has received the response, which is in memory until then.

        Raises:
            TooManyCalls: The viewer has too many.
        """
        if caller.role > Role.VIEWER:
            return
        self._count(caller, 1)
        turns = self._turns[caller.name]
        await turns.acquire()
        at_end(turns.release)

    def _count(self, caller: Caller, calls: int) -> None:
        """Count a call until its task ends; raise `TooManyCalls` if the viewer has too many."""
        if self._open[caller.name] + calls > MAX_OPEN:
            raise TooManyCalls(caller.name)
        self._open[caller.name] += calls
        at_end(lambda: self._end(caller.name, calls))

    def _end(self, name: str, calls: int) -> None:
        self._open[name] -= calls
        if not self._open[name]:
            del self._open[name]
            self._turns.pop(name, None)


def _decoded(data: bytes, decode: Callable[[bytes], Any] | None, caller: Caller, method: str = "") -> Any:
    """Return a request; the log lines of its call name the recovery that it is about."""
    longest = MAX_FLEET_REQUEST if method in _WITH_FLEET_FILE else MAX_REQUEST.get(caller.role)
    if longest is not None and len(data) > longest:
        problem = f"has {len(data)} bytes; the role {caller.role.name.lower()} may send {longest}"
        raise InvalidField("request", problem)
    try:
        request = data if decode is None else decode(data)
    except DecodeError:
        raise InvalidField("request", "is not a message of this method") from None
    recovery_id = getattr(request, "recovery_id", "")
    if recovery_id and len(recovery_id) <= _MAX_ID:
        log_with(recovery_id=recovery_id)
    return request


async def _decoded_stream(
    requests: AsyncIterator[bytes], decode: Callable[[bytes], Any], caller: Caller
) -> AsyncIterator[Any]:
    async for data in requests:
        yield _decoded(data, decode, caller)
