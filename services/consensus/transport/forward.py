"""Forwards calls that only the leader can answer from a follower to the leader (P4).

Each call is a stream of its own on the connection for log entries, which a follower does not need: there, a long
request delays no heartbeat. The leader calls the method of its own servicer, and never forwards again. A call that this
member refused because it does not lead can safely be forwarded; a call that was lost on the way has an unknown outcome.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import grpc
from google.rpc import code_pb2, status_pb2
from primacy.consensus.v1 import raft_pb2 as pb
from primacy.consensus.v1 import raft_pb2_grpc as pb_grpc

from services.consensus.core.errors import OutcomeUnknown
from services.consensus.transport.snapshot_transfer import Route
from services.shared.runtime.errors import DomainError, NoLeader
from services.shared.runtime.rpc.forwarding import NEVER, Forwarded
from services.shared.runtime.rpc.grpc_client import end_if_cancelled
from services.shared.runtime.rpc.status import ErrorTable, to_status
from services.shared.runtime.security.callers import Caller, current_caller, set_caller

log = logging.getLogger(__name__)

MAX_CALLS: Final = 32
"""Number of calls that are forwarded at the same time; others wait. A gRPC server refuses streams beyond its limit, and
counts those that have just ended, so this is half of it."""


class MethodTable:
    """The unary methods of this process by full name; `as_server` registers servicers like a gRPC server."""

    def __init__(self) -> None:
        self._handlers: dict[str, Any] = {}

    @property
    def as_server(self) -> Any:
        """This table, as the argument of a generated `add_…Servicer_to_server`."""
        return self

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        """Ignore the handlers: `add_registered_method_handlers` gets the same ones in a usable form."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Register the methods of a service."""
        for name, handler in handlers.items():
            if handler.unary_unary is not None:
                self._handlers[f"/{service}/{name}"] = handler

    async def execute(self, method: str, request: bytes) -> bytes:
        """Call a method with serialised messages; raise `KeyError` if there is none, or its `DomainError`."""
        handler = self._handlers[method]
        response = await handler.unary_unary(handler.request_deserializer(request), _CONTEXT)
        return bytes(handler.response_serializer(response))


class ForwardedContext:
    """The part of a gRPC context that servicer methods use, for a forwarded call."""

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        """Return metadata that prevents the call from being forwarded again."""
        return (NEVER,)


_CONTEXT: Final = ForwardedContext()


class ForwardHandler:
    """The leader's side: answers the forwarded calls."""

    def __init__(
        self, methods: MethodTable, read_index: Callable[[float], Awaitable[int]], domain: str, table: ErrorTable
    ) -> None:
        """Create the leader's side; `read_index` returns that of a linearizable read within a timeout in seconds."""
        self._methods = methods
        self._read_index = read_index
        self._domain = domain
        self._table = table

    async def answer(self, call: pb.ForwardRequest) -> pb.ForwardResponse:
        """Carry out a call; its error is part of the response."""
        try:
            if call.method:
                if call.caller:
                    set_caller(Caller.parse(call.caller))
                return pb.ForwardResponse(
                    sequence=call.sequence, response=await self._methods.execute(call.method, call.request)
                )
            read_index = await self._read_index(call.timeout.ToNanoseconds() / 1e9)
            return pb.ForwardResponse(sequence=call.sequence, read_index=read_index)
        except DomainError as error:
            status = to_status(error, self._domain, self._table)
        except KeyError:
            status = status_pb2.Status(code=code_pb2.UNIMPLEMENTED, message=f"unknown method {call.method}")
        except Exception:
            log.exception("rpc.failed", extra={"method": call.method})
            status = status_pb2.Status(
                code=code_pb2.INTERNAL, message="internal error; the service's log has the details"
            )
        return pb.ForwardResponse(sequence=call.sequence, error=status.SerializeToString())


class Forwarder:
    """The follower's side: forwards calls to the leader."""

    def __init__(self, leader: Callable[[], int], route: Callable[[int], Route | None]) -> None:
        """Create the follower's side; `route` returns the open connection to a member, None = there is none."""
        self._leader = leader
        self._route = route
        self._turns = asyncio.Semaphore(MAX_CALLS)

    async def call(self, method: str, request: bytes, timeout_s: float) -> bytes:
        """Return the leader's response to a call, or raise `Forwarded`, `NoLeader` (no effect) or `OutcomeUnknown`."""
        call = pb.ForwardRequest(method=method, request=request, caller=current_caller().serialise())
        return (await self._ask(call, timeout_s)).response

    async def read_index(self, timeout_s: float) -> int:
        """Return the index that this member must have applied to answer a linearizable read, or raise `NoLeader`."""
        try:
            return (await self._ask(pb.ForwardRequest(), timeout_s)).read_index
        except OutcomeUnknown, Forwarded:
            raise NoLeader from None

    async def _ask(self, call: pb.ForwardRequest, timeout_s: float) -> pb.ForwardResponse:
        route = self._route(self._leader())
        if route is None:
            raise NoLeader
        call.timeout.FromNanoseconds(round(timeout_s * 1e9))
        try:
            async with asyncio.timeout(timeout_s), self._turns:
                stream: Any = pb_grpc.RaftServiceStub(route.channel).Forward()
                await stream.write(pb.ForwardRequest(hello=route.hello))
                await stream.write(call)
                await stream.done_writing()
                answer = await stream.read()
        except TimeoutError:
            raise OutcomeUnknown from None
        # When the connection ends, its channel is closed, which cancels the calls on it.
        except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError, asyncio.CancelledError) as error:
            end_if_cancelled()
            log.info("consensus.forward_failed", extra={"problem": str(error)[:200]})
            raise OutcomeUnknown from None
        if answer is grpc.aio.EOF:
            raise OutcomeUnknown
        if answer.error:
            raise Forwarded(status_pb2.Status.FromString(answer.error))
        assert isinstance(answer, pb.ForwardResponse)
        return answer
