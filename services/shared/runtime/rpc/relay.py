"""Handles calls of public methods that another process of this node implements: relays them, or names the right port.

A relay decides nothing. It sends the credentials of the caller with the request, and the process
that implements the method checks the role and writes the audit record, as for a direct call. Methods for nodes are
never relayed. Consensus must not relay: large responses of other processes would delay its heartbeats.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from copy import replace
from dataclasses import dataclass
from typing import Any, Final, NoReturn

import grpc

from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import DependencyUnavailable, DomainError
from services.shared.runtime.rpc.authorization import credentials_of
from services.shared.runtime.rpc.call_limits import MAX_REQUEST, CallLimits, StreamBudget
from services.shared.runtime.rpc.contract import process_of, public_method_descriptors, public_services
from services.shared.runtime.rpc.forwarding import NEVER
from services.shared.runtime.rpc.grpc_client import end_if_cancelled, open_channel
from services.shared.runtime.rpc.interceptors import HandlerInterceptor, at_end
from services.shared.runtime.rpc.shared_streams import SHARED_METHODS, SharedStreams
from services.shared.runtime.rpc.status import parse_error, transport_message
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.callers import PRESENTED_CALLER, Caller, CallerCredentials
from services.shared.runtime.security.roles import REQUIRED, Role

_PORT_ORDER: Final = ("discovery", "analysis", "recovery", "consensus")
_PASSED_ON: Final = frozenset({NEVER[0], PRESENTED_CALLER, "traceparent", "tracestate"})
"""Metadata that is relayed. Other keys are dropped, because they would count as sent by a node."""


@dataclass
class WrongPort(DomainError):
    """Another process of this node implements the method. The ports are right if those of the node are consecutive."""

    method: str
    service: str
    port: int
    recovery_port: int

    def __str__(self) -> str:
        return (
            f"{self.method.rpartition('/')[2]} belongs to {self.service}, normally at port {self.port} of this node; "
            f"the port of recovery ({self.recovery_port}) serves every public method"
        )


class _Upstream:
    """Relays calls to one process."""

    def __init__(
        self, process: str, endpoint: str, settings: ServiceSettings, trust: TrustSource, budget: StreamBudget
    ) -> None:
        self._name = f"{process} at {endpoint}"
        self._trust = trust
        self._channel: Any = open_channel(endpoint, settings)
        self._streams: set[Any] = set()
        self._shared = SharedStreams()
        # A response that a viewer does not read stays in the memory of the relay, so the limits apply here, too.
        self._limits = CallLimits()
        self._budget = budget

    def handler(self, method: str) -> Any:
        async def single(request: bytes, context: Any) -> Any:
            credentials = credentials_of(context)
            if REQUIRED[method] is Role.VIEWER:  # Other calls must reach the process that records them.
                await self._limits.admit(self._caller_of(credentials))
            metadata = _relayed_metadata(context, credentials)
            try:
                return await self._channel.unary_unary(method)(
                    request, timeout=context.time_remaining(), metadata=metadata
                )
            except grpc.aio.AioRpcError as error:
                await self._abort(error, context)

        async def stream(request: bytes, context: Any) -> AsyncIterator[bytes]:
            credentials = credentials_of(context)
            self._budget.admit(self._caller_of(credentials), method)
            metadata = _relayed_metadata(context, credentials)

            def open_stream(data: bytes) -> Any:
                call = self._channel.unary_stream(method)(data, metadata=metadata)
                self._streams.add(call)
                call.add_done_callback(self._streams.discard)
                return call

            if method in SHARED_METHODS and len(request) <= MAX_REQUEST[Role.VIEWER]:
                on_behalf_of = tuple(value for key, value in metadata[:-1] if key == PRESENTED_CALLER)
                identity = replace(credentials, address=""), on_behalf_of
                responses = self._shared.watch(method, request, identity, open_stream)
            else:
                responses = call = open_stream(request)
                # Not in `finally`: gRPC does not close a generator whose call is cancelled during a write.
                at_end(call.cancel)
            try:
                async for response in responses:
                    yield response
            except grpc.aio.AioRpcError as error:
                await self._abort(error, context)
            except asyncio.CancelledError:
                end_if_cancelled()
                raise DependencyUnavailable(self._name, "the service that relays this stream is stopping") from None

        if public_method_descriptors()[method].server_streaming:
            return grpc.unary_stream_rpc_method_handler(stream)
        return grpc.unary_unary_rpc_method_handler(single)

    def _caller_of(self, credentials: CallerCredentials) -> Caller:
        trust, now = self._trust.trust(), wall_now()
        try:
            return trust.caller_of(credentials, now)
        except DomainError:  # The process that implements the method decides.
            return trust.sender_of(credentials, now)

    async def _abort(self, error: grpc.aio.AioRpcError, context: Any) -> None:
        end_if_cancelled()
        if error.code() is grpc.StatusCode.UNAVAILABLE and not parse_error(error).reason:
            raise DependencyUnavailable(self._name, transport_message(error)) from None
        await context.abort(error.code(), error.details() or "", tuple(error.trailing_metadata() or ()))

    def end_streams(self) -> None:
        for stream in tuple(self._streams):
            stream.cancel()

    async def close(self) -> None:
        await self._channel.close()


def _relayed_metadata(context: Any, credentials: CallerCredentials) -> tuple[tuple[str, Any], ...]:
    passed_on = ((key, value) for key, value in context.invocation_metadata() or () if key in _PASSED_ON)
    return (*passed_on, (PRESENTED_CALLER, credentials.serialise()))


class Relay(grpc.aio.ServerInterceptor):
    """Supplies handlers for the public methods of other processes. The interceptors after it do not see their calls.

    Attributes:
        port: The port of the server, once it listens.
    """

    def __init__(
        self,
        process: str,
        endpoints: Mapping[str, str],
        settings: ServiceSettings,
        trust: TrustSource,
        errors: HandlerInterceptor,
        budget: StreamBudget,
    ) -> None:
        """Create the relay; it connects at the first call.

        Args:
            process: The process whose public API the server serves; empty = it serves none.
            endpoints: `host:port` by process. Calls for a process without an entry fail with `WrongPort`.
            errors: Converts the exceptions of a handler to statuses.
            budget: Counts the watches of the port.
        """
        self.port = 0
        self._process = process
        self._upstreams = {
            name: _Upstream(name, endpoint, settings, trust, budget) for name, endpoint in endpoints.items()
        }
        self._errors = errors

    @property
    def services(self) -> set[str]:
        """Full names of the gRPC services that are relayed."""
        return {name for name in public_services() if process_of(name) in self._upstreams}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Return the handler of a method; None = there is no such method."""
        handler, method = await continuation(handler_call_details), str(handler_call_details.method)
        foreign = self._process and method in public_method_descriptors() and process_of(method) != self._process
        if handler is not None or not foreign:
            return handler
        upstream = self._upstreams.get(process_of(method))
        return self._errors.wrap(self._refusal(method) if upstream is None else upstream.handler(method), method)

    def _refusal(self, method: str) -> Any:
        async def refuse(_request: bytes, _context: Any) -> NoReturn:
            process = process_of(method)
            raise WrongPort(method, process, self._port_of(process), self._port_of("recovery"))

        return grpc.unary_unary_rpc_method_handler(refuse)

    def _port_of(self, process: str) -> int:
        return self.port + _PORT_ORDER.index(process) - _PORT_ORDER.index(self._process)

    def end_streams(self) -> None:
        """End all relayed streams with `UNAVAILABLE`, so that they do not delay the stop of the server."""
        for upstream in self._upstreams.values():
            upstream.end_streams()

    async def close(self) -> None:
        for upstream in self._upstreams.values():
            await upstream.close()
