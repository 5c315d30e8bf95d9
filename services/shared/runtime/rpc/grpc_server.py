"""Creates all gRPC servers: listeners, TLS, errors, reflection, health, graceful shutdown."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NoReturn

import grpc
from grpc_health.v1 import health_pb2_grpc
from grpc_status import rpc_status
from primacy.recovery.v1 import process_pb2_grpc

from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.config.values import EXIT_CONFIG, is_loopback
from services.shared.runtime.errors import DomainError
from services.shared.runtime.process import await_free
from services.shared.runtime.rpc import health_server
from services.shared.runtime.rpc.audit import AuditInterceptor, Replaced
from services.shared.runtime.rpc.audit_trail import AuditOutput, AuditTrail, Send
from services.shared.runtime.rpc.authorization import (
    AuthorizationInterceptor,
    ClusterLimits,
    ClusterNotAllowed,
    NotPublic,
    RoleMissing,
)
from services.shared.runtime.rpc.call_limits import MAX_FLEET_REQUEST, Arrivals, CallLimits, TooManyCalls
from services.shared.runtime.rpc.contract import public_method_descriptors
from services.shared.runtime.rpc.grpc_client import SERVER_PINGS, read_tls_files
from services.shared.runtime.rpc.interceptors import HandlerInterceptor, behaviour_name
from services.shared.runtime.rpc.process_server import ProcessServicer
from services.shared.runtime.rpc.reflection import add_reflection
from services.shared.runtime.rpc.relay import Relay, WrongPort
from services.shared.runtime.rpc.status import ErrorRule, ErrorTable, to_status
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.identification import Identification
from services.shared.runtime.security.roles import (
    CERTIFICATE_REFUSED,
    CLUSTER_NOT_ALLOWED,
    INTERNAL_SERVICES,
    NOT_PUBLIC,
    REQUIRED,
    ROLE_MISSING,
    TOKEN_REFUSED,
    TRUST_OUTDATED,
    Role,
)
from services.shared.runtime.security.trust import CertificateRefused, CredentialMissing, TokenRefused, TrustOutdated
from services.shared.runtime.service import ServiceFailed

# Lazy: only TLS needs `cryptography`, which takes 10 MB.
lazy from services.shared.runtime.rpc.tls_front import TlsFront

log = logging.getLogger(__name__)

_MAX_ANSWER: Final = 64 << 20
"""A snapshot of a fleet is one message: 1 KB per instance, more with long GTID sets."""
_MAX_REQUEST: Final = MAX_FLEET_REQUEST
"""No other request is as large: a command of consensus has 1 MiB. Each call takes several times its size in memory."""
_MAX_OF_CONNECTION: Final = 8_192
STOP_GRACE_S: Final = 5.0
_REFUSALS: Final[ErrorTable] = {
    RoleMissing: ErrorRule(grpc.StatusCode.PERMISSION_DENIED, ROLE_MISSING),
    NotPublic: ErrorRule(grpc.StatusCode.UNIMPLEMENTED, NOT_PUBLIC),
    ClusterNotAllowed: ErrorRule(grpc.StatusCode.PERMISSION_DENIED, CLUSTER_NOT_ALLOWED),
    TokenRefused: ErrorRule(grpc.StatusCode.UNAUTHENTICATED, TOKEN_REFUSED),
    CredentialMissing: ErrorRule(grpc.StatusCode.UNAUTHENTICATED, TOKEN_REFUSED),
    CertificateRefused: ErrorRule(grpc.StatusCode.UNAUTHENTICATED, CERTIFICATE_REFUSED),
    TrustOutdated: ErrorRule(grpc.StatusCode.UNAVAILABLE, TRUST_OUTDATED),
    TooManyCalls: ErrorRule(grpc.StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_CALLS"),
    WrongPort: ErrorRule(grpc.StatusCode.UNIMPLEMENTED, "WRONG_PORT"),
}
_OPTIONS: Final = (
    ("grpc.so_reuseport", 0),  # A second process on the same port must fail instead of sharing it.
    ("grpc.max_receive_message_length", _MAX_REQUEST),
    ("grpc.max_send_message_length", _MAX_ANSWER),
    # Per connection. Further calls would wait in the client without a reason, so this is above all limits that refuse.
    ("grpc.max_concurrent_streams", _MAX_OF_CONNECTION),
    # Otherwise gRPC cancels calls at random when more than 1,000 arrive at once.
    ("grpc.server.max_pending_requests", _MAX_OF_CONNECTION),
    ("grpc.server.max_pending_requests_hard_limit", _MAX_OF_CONNECTION),
    # Otherwise calls that have ended count until Python frees them, and a client within the limit gets REFUSED_STREAM.
    ("grpc.http.overload_protection", 0),
    # Otherwise gRPC takes 4 MiB of each stream before the service reads anything of it.
    ("grpc.http2.bdp_probe", 0),
    *SERVER_PINGS,
    ("grpc.server_handshake_timeout_ms", 5_000),  # Without it, a connection may stay silent for two minutes.
    ("grpc.max_allowed_incoming_connections", 1_024),  # An idle connection takes 10 KB.
)


class UnsafeListener(Exception):
    """A listener on another address than loopback without TLS, or one with unusable certificates."""


def unwrap(error: BaseException) -> BaseException:
    """Return the only exception in a group, however deeply nested, as `TaskGroup` wraps it; else the error itself."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


class ErrorInterceptor(HandlerInterceptor):
    """Converts domain errors to rich statuses, and all others to INTERNAL without details.

    `grpc.aio` itself would send `str(exception)` to the caller. Responses may also be encoded already: one for many
    readers is encoded once.
    """

    def __init__(self, domain: str, table: ErrorTable) -> None:
        self._domain = domain
        self._table = table

    def wrap(self, handler: Any, method: str) -> Any:
        name, serialize = behaviour_name(handler), handler.response_serializer
        convert = self._streaming if handler.response_streaming else self._single
        return handler._replace(
            response_serializer=lambda response: response if isinstance(response, bytes) else serialize(response),
            **{name: convert(getattr(handler, name), method)},
        )

    def _single(self, behaviour: Callable[..., Awaitable[Any]], method: str) -> Callable[..., Awaitable[Any]]:
        async def call(request: Any, context: Any) -> Any:
            try:
                return await behaviour(request, context)
            except Exception as error:  # noqa: BLE001  the last line of defence
                await self.abort(error, context, method)

        return call

    def _streaming(self, behaviour: Callable[..., Any], method: str) -> Callable[..., AsyncIterator[Any]]:
        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            try:
                async for response in behaviour(request, context):
                    yield response
            except Exception as error:  # noqa: BLE001  the last line of defence
                await self.abort(error, context, method)

        return call

    async def abort(self, error: Exception, context: Any, method: str) -> NoReturn:
        """End a call with the status of an error."""
        cause = unwrap(error)
        if isinstance(cause, grpc.aio.AbortError):
            raise cause
        if isinstance(cause, DomainError):
            await context.abort_with_status(rpc_status.to_status(to_status(cause, self._domain, self._table)))
        log.error("rpc.failed", exc_info=cause, extra={"method": method})
        await context.abort(grpc.StatusCode.INTERNAL, "internal error; the service's log has the details")
        raise AssertionError("abort does not return")


class HandlerCache(grpc.aio.ServerInterceptor):
    """Lets the other interceptors wrap the handler of each method once; must be the first one.

    `grpc.aio` asks them at each call, which takes a tenth of the time of a small one. So an interceptor looks at the
    metadata of a call in the handler, not when it wraps it.
    """

    def __init__(self, arrivals: Arrivals, errors: ErrorInterceptor) -> None:
        self._arrivals = arrivals
        self._errors = errors
        self._handlers: dict[str, Any] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Return the wrapped handler of a method; None = there is no such method."""
        method = str(handler_call_details.method)
        handler = self._handlers.get(method)
        if handler is None:
            handler = await continuation(handler_call_details)
            if handler is not None:  # Callers may invent any number of names.
                handler = self._arrivals.handler(method, handler, partial(self._errors.abort, method=method))
                self._handlers[method] = handler
        return handler


def _registering_for_nodes(server: grpc.aio.Server) -> Any:
    """Return a function that registers only the methods for nodes: the generated code also adds all with a generic one.

    Calls of each registered method wait in their own queue, and so never behind those of viewers. `grpc.aio` has a
    waiting task for each one, and iterates over all of them at each call: with the sixty methods of consensus, that
    took a third of the time of a small call.
    """
    register = server.add_registered_method_handlers

    def add(service_name: str, method_handlers: Mapping[str, Any]) -> None:
        own = {
            name: handler
            for name, handler in method_handlers.items()
            if REQUIRED.get(f"/{service_name}/{name}") is Role.NODE
        }
        if own:
            register(service_name, own)

    return add


class GrpcServer:
    """A `grpc.aio` server with reflection, `grpc.health.v1` and rich errors.

    The health of `""` and of each service starts as NOT_SERVING; call `set_serving` when the process is able to work.
    """

    def __init__(
        self,
        settings: ServiceSettings,
        domain: str,
        table: ErrorTable,
        services: Sequence[str],
        *,
        interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
        options: Sequence[tuple[str, int]] = (),
        trust: TrustSource | None = None,
        audit: Send | None = None,
        replaced: Replaced = lambda _method, _request: None,
        discovery_endpoint: str = "",
        relay_to: Mapping[str, str] | None = None,
        admits_tokens: bool = False,
    ) -> None:
        """Create a server; `listen` binds it.

        Args:
            domain: `ErrorInfo.domain`, for example `recovery.primacy`.
            services: Full names of the gRPC services, for reflection and health; internal ones appear in neither.
            interceptors: Interceptors of this service; their exceptions reach the caller like those of methods.
            options: gRPC channel arguments that replace the default ones.
            trust: The trust of the group; the server runs it. None = the process belongs to no group.
            audit: Sends records of calls to the group; None = they are in the log of this service only.
            replaced: Returns the value that a call replaces, for these records.
            discovery_endpoint: Address of discovery, for operators who are limited to some clusters.
            relay_to: Addresses of other processes of this node, by name, whose public methods this server relays.
            admits_tokens: With TLS, a token suffices in place of a client certificate; see `tls_front`.
        """
        self._settings = settings
        self._services = tuple(name for name in services if name not in INTERNAL_SERVICES)
        self._identification = Identification(certificates=settings.tls_enabled)
        service = domain.partition(".")[0]
        output = AuditOutput(settings.audit_log, service, settings.node) if settings.audit_log else None
        self._audit = AuditTrail(output, audit)
        self._trust = trust = trust or TrustSource(settings)
        self._following: asyncio.Task[None] | None = None
        errors = ErrorInterceptor(domain, {**_REFUSALS, **table})
        self._arrivals = arrivals = Arrivals(self._identification, trust)
        self._has_front = admits_tokens and settings.tls_enabled
        if self._has_front:  # It has its own limits, for three kinds of connections.
            options = (("grpc.max_allowed_incoming_connections", 4_096), *options)
        self._connections = arrivals.connections
        public = any(path.split("/")[1] in services for path in public_method_descriptors())
        limits = CallLimits()
        self._relay = Relay(service if public else "", relay_to or {}, settings, trust, errors, limits.streams)
        self.grpc: grpc.aio.Server = grpc.aio.server(
            interceptors=(
                HandlerCache(arrivals, errors),
                self._relay,
                AuditInterceptor(settings.node, self._audit, replaced),
                errors,
                AuthorizationInterceptor(trust),
                limits,
                ClusterLimits(discovery_endpoint, settings),
                *interceptors,
            ),
            options=tuple({**dict(_OPTIONS), **dict(options)}.items()),
        )
        self.grpc.add_registered_method_handlers = _registering_for_nodes(self.grpc)  # type: ignore[method-assign]
        self._health = health_server.HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self.grpc)
        process_pb2_grpc.add_ProcessServiceServicer_to_server(ProcessServicer(settings), self.grpc)
        add_reflection(self.grpc, (*self._services, *self._relay.services, health_server.SERVICE_NAME))

    def listen(self, host_port: str) -> int:
        """Bind a listener and return its port; wait up to two seconds for an address that is in use.

        Raises:
            UnsafeListener: Off loopback without TLS and without `allow_plaintext`, or a certificate is unusable.
            RuntimeError: The address is in use, or does not belong to this host.
        """
        problem = self._settings.listener_problem(host_port) or self._trust.problem
        if problem:
            raise UnsafeListener(problem)
        await_free(host_port)
        if self._has_front:
            port = self._listen_behind_front(host_port)
        elif self._settings.tls_enabled:
            port = int(self.grpc.add_secure_port(host_port, server_credentials(self._settings)))
        else:
            port = int(self.grpc.add_insecure_port(host_port))
        self._connections.port = self._relay.port = port
        if not self._settings.tls_enabled and is_loopback(host_port):
            self._identification.on_loopback(host_port.rpartition(":")[0].strip("[]"), port)
        return port

    def _listen_behind_front(self, host_port: str) -> int:

        self._arrivals.front = front = TlsFront(host_port, self._settings.tls_files)
        self.grpc.add_insecure_port(front.inner_address)
        return front.port

    def listen_or_fail(self, host_port: str) -> int:
        """Bind the listener of a service as `listen` does, or raise `ServiceFailed`."""
        try:
            return self.listen(host_port)
        except (UnsafeListener, RuntimeError, OSError) as error:
            raise ServiceFailed(EXIT_CONFIG, f"cannot listen on {host_port}: {error}") from None

    async def start(self) -> None:
        """Start to serve; health stays NOT_SERVING until `set_serving` is called."""
        for service in ("", *self._services):
            await self.set_serving(service, serving=False)
        self._following = asyncio.create_task(self._trust.run())
        await self.grpc.start()
        if self.front is not None:
            self.front.start()
        self._audit.start()

    @property
    def front(self) -> TlsFront | None:
        """The TLS front of a server that admits tokens, once it listens."""
        return self._arrivals.front

    @property
    def audit_trail(self) -> AuditTrail:
        """Takes records for the audit log of the group."""
        return self._audit

    async def set_serving(self, service: str, *, serving: bool) -> None:
        """Set the health of a service, or of the whole process (`""`)."""
        self._health.set(service, serving=serving)

    async def set_all_serving(self, *, serving: bool) -> None:
        """Set the health of the process and all its services."""
        for service in ("", *self._services):
            await self.set_serving(service, serving=serving)

    async def stop(self) -> None:
        """Refuse new calls, wait up to five seconds for running ones, then stop."""
        self._health.stop()
        self._relay.end_streams()
        await self.grpc.stop(STOP_GRACE_S)
        if self.front is not None:
            await self.front.stop()
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait((self._following,))
        await self._relay.close()
        await self.close_audit()

    async def close_audit(self) -> None:
        """Send the records of calls that have ended; those of later calls are only in the log of this service."""
        await self._audit.close()


def server_credentials(settings: ServiceSettings) -> grpc.ServerCredentials:
    """Return credentials that require a certificate of our authority; follow changed files. May raise `OSError`."""

    def configuration(authorities: bytes, key: bytes, certificate: bytes) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(key, certificate)], root_certificates=authorities)

    present = read_tls_files(settings)

    def changed() -> grpc.ServerCertificateConfiguration | None:
        """Return the configuration for new connections, None = unchanged; called for each of them in a gRPC thread."""
        nonlocal present
        try:
            latest = read_tls_files(settings)
        except OSError as error:
            log.error("tls.unusable", extra={"file": str(error.filename), "problem": error.strerror})
            return None
        if latest == present:
            return None
        present = latest
        log.info("tls.read")
        return configuration(*latest)

    return grpc.dynamic_ssl_server_credentials(configuration(*present), changed, require_client_authentication=True)  # type: ignore[arg-type]  # None = unchanged.
