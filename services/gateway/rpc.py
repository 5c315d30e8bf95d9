"""Serves every public RPC over HTTP by the Connect protocol (https://connectrpc.com/docs/protocol).

The methods follow from the descriptors of their contracts; a new one needs no code here.

A request is `POST /primacy.discovery.v1.DiscoveryService/GetCluster` with a message as JSON (or binary). Messages of
services are passed on unchanged, and decoded only for clients that want JSON. Streams of the Connect protocol have
binary frames, which suits libraries; a request with plain JSON gets a line of JSON for each message instead.
"""

import asyncio
import importlib
import json
import logging
import re
from base64 import b64encode
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing
from contextvars import ContextVar
from copy import replace
from dataclasses import dataclass
from functools import lru_cache, partial
from importlib import resources
from typing import Any, Final, override

import grpc
from connectrpc.code import Code
from connectrpc.errors import ConnectError, ErrorDetail
from connectrpc.method import IdempotencyLevel, MethodInfo, StreamType
from connectrpc.request import RequestContext
from connectrpc.server import ConnectASGIApplication, Endpoint
from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.message import DecodeError, Message
from opentelemetry.trace import NoOpTracer, SpanKind, Tracer
from protobuf import DescService
from protobuf import Message as WireMessage
from protobuf.wkt import Any as WireAny
from protobuf.wkt import FileDescriptorSet, Struct

from services.gateway.http import JSON, MAX_BODY, Receive, Scope, Send, read_body, while_connected
from services.shared.runtime.errors import DomainError
from services.shared.runtime.rpc.call_limits import StreamBudget
from services.shared.runtime.rpc.contract import LIST_CLUSTERS, process_of
from services.shared.runtime.rpc.shared_streams import SHARED_METHODS, OpenStream, SharedStreams
from services.shared.runtime.rpc.status import details_of, rule_of, to_status
from services.shared.runtime.security.callers import PRESENTED_CALLER, CallerCredentials, current_caller
from services.shared.runtime.security.roles import REQUIRED, Role, is_public
from services.shared.runtime.system import in_thread
from services.shared.runtime.telemetry.trace_context import context_of, trace_metadata

log = logging.getLogger(__name__)

MAX_STREAMS_OF_CALLER: Final = 5_000
MAX_STREAMS: Final = 6_000
_SHORT: Final = 4 << 10
_LONG: Final = 64 << 10
"""Responses beyond this size are converted in a thread: JSON of a megabyte takes half a second."""
_PASSED_ON: Final = "primacy-forward"
"""Header that is metadata of the call."""
_MILLISECONDS: Final = re.compile("[0-9]{1,10}")
_LINES: Final = b"application/x-ndjson"
_FORM: Final = b"application/x-www-form-urlencoded"
"""The default of `curl -d`."""

_STATUS: Final = {
    Code.INVALID_ARGUMENT: 400,
    Code.FAILED_PRECONDITION: 400,
    Code.OUT_OF_RANGE: 400,
    Code.UNAUTHENTICATED: 401,
    Code.PERMISSION_DENIED: 403,
    Code.NOT_FOUND: 404,
    Code.ABORTED: 409,
    Code.ALREADY_EXISTS: 409,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
    Code.DEADLINE_EXCEEDED: 504,
}
"""HTTP statuses of the Connect protocol; 500 for the others."""

presented: Final[ContextVar[CallerCredentials]] = ContextVar("presented")
"""The credentials of the running request."""


@dataclass(frozen=True, slots=True)
class ServiceResponse:
    """A response as the service sent it.

    Attributes:
        text: The same as JSON, if that is ready.
    """

    kind: type[Message]
    data: bytes
    text: bytes = b""

    def as_json(self) -> bytes:
        return self.text or (_cached_json if len(self.data) <= _SHORT else _json)(self.kind, self.data)


def _json(kind: type[Message], data: bytes) -> bytes:
    return message_json(kind.FromString(data))


_cached_json: Final[Callable[..., bytes]] = lru_cache(maxsize=256)(_json)
"""Thousands of watchers may get the same message."""


def message_json(message: Message) -> bytes:
    return json_format.MessageToJson(message, indent=None, ensure_ascii=False).encode()


def parse_json(data: bytes, kind: type[Message]) -> bytes:
    """Return the message in a JSON text, encoded; an empty text means `{}`.

    Raises:
        ConnectError: The text is not such a message. A misspelt field is refused, not ignored.
    """
    try:
        return json_format.Parse(data or b"{}", kind()).SerializeToString()
    except (json_format.ParseError, UnicodeDecodeError, RecursionError) as error:
        raise ConnectError(Code.INVALID_ARGUMENT, f"{kind.DESCRIPTOR.name}: {error}") from None


class _Json:
    """Codec for JSON."""

    def name(self) -> str:
        return "json"

    def encode(self, message: ServiceResponse) -> bytes:
        return message.as_json()

    def decode(self, data: bytes | bytearray, message_class: type[Any]) -> bytes:
        return parse_json(bytes(data), message_class)


class _Binary:
    """Codec for encoded messages: it passes them on unchanged, and the service decodes them."""

    def name(self) -> str:
        return "proto"

    def encode(self, message: ServiceResponse) -> bytes:
        return message.data

    def decode(self, data: bytes | bytearray, message_class: type[Any]) -> bytes:
        return bytes(data)


class Calls:
    """Calls the services of this node on behalf of the caller of the running request."""

    def __init__(self, channels: Mapping[str, grpc.aio.Channel], tracer: Tracer | None = None) -> None:
        """Create the client with a channel to each service, by name, and the tracer for requests."""
        self._channels = channels
        self._tracer = tracer or NoOpTracer()
        self._budget = StreamBudget(MAX_STREAMS_OF_CALLER, MAX_STREAMS)
        self._shared = SharedStreams()

    async def single(
        self, method: Method, request: bytes, timeout_s: float | None = None, headers: Mapping[str, str] | None = None
    ) -> bytes:
        """Return the response to a call.

        Raises:
            ConnectError: The service refused or failed, with its reason and details.
        """
        call: Any = self._channels[method.service].unary_unary(method.path)
        with self._tracer.start_as_current_span(method.path, context_of(headers or {}), SpanKind.SERVER):
            try:
                return bytes(await call(request, timeout=timeout_s, metadata=_metadata(headers or {})))
            except Exception as error:  # noqa: BLE001  It is logged.
                raise connect_error(error) from None

    async def stream(
        self, method: Method, request: bytes, timeout_s: float | None = None, headers: Mapping[str, str] | None = None
    ) -> AsyncIterator[bytes]:
        """Yield the responses to a call.

        A slow client delays the stream, and the service ends it when there are too many unread messages.
        """
        make: Any = self._channels[method.service].unary_stream(method.path)
        open_stream = partial(make, metadata=_metadata(headers or {}))
        if method.path in SHARED_METHODS:
            responses = self._shared.watch(method.path, request, replace(presented.get(), address=""), open_stream)
        else:
            responses = _read_all(open_stream, request)
        deadline = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        try:
            self._budget.admit(current_caller(), method.path)
            async with aclosing(responses):
                while True:
                    async with asyncio.timeout_at(deadline):
                        response = await anext(responses, None)
                    if response is None:
                        return
                    yield response
        except TimeoutError:
            raise ConnectError(Code.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
        except Exception as error:  # noqa: BLE001  # It is logged.
            raise connect_error(error) from None


async def _read_all(open_stream: OpenStream, request: bytes) -> AsyncGenerator[bytes]:
    call = open_stream(request)
    try:
        async for response in call:
            yield response
    finally:
        call.cancel()


def _metadata(headers: Mapping[str, str]) -> tuple[tuple[str, str | bytes], ...]:
    forward = headers.get(_PASSED_ON, "")
    passed = ((_PASSED_ON, forward),) if forward and forward.isprintable() else ()
    return ((PRESENTED_CALLER, presented.get().serialise()), *passed, *trace_metadata())


class _Detail(ErrorDetail):
    """A detail of an error that clients can also read without knowing its type."""

    def __init__(self, type_url: str, value: bytes) -> None:
        super().__init__(WireAny(type_url=type_url, value=value))
        self._content = (type_url.rpartition("/")[2], value)

    def value(self, *_: Any) -> WireMessage | None:  # type: ignore[override]
        """Return the content of the detail, for the field `debug`."""
        name, data = self._content
        try:
            descriptor = descriptor_pool.Default().FindMessageTypeByName(name)
            message = message_factory.GetMessageClass(descriptor).FromString(data)
        except KeyError, DecodeError:
            return None
        return Struct.from_json(message_json(message).decode())


def connect_error(error: Exception) -> ConnectError:
    """Return the error of a call for HTTP clients; the text of an unexpected error is only in the log."""
    if isinstance(error, DomainError):
        own = to_status(error, "gateway.primacy", {})
        own_details = tuple(_Detail(detail.type_url, detail.value) for detail in own.details)
        return ConnectError(Code(rule_of(error, {}).code.name.lower()), own.message, own_details)
    if not isinstance(error, grpc.aio.AioRpcError):
        log.error("request.failed", exc_info=error)
        return ConnectError(Code.INTERNAL, "internal error; the log of the gateway shows it")
    code = Code(error.code().name.lower().replace("cancelled", "canceled"))
    details = tuple(_Detail(detail.type_url, detail.value) for detail in details_of(error))
    return ConnectError(code, error.details() or "", details)


def status_of(error: ConnectError) -> int:
    return _STATUS.get(error.code, 500)


def error_json(error: ConnectError) -> dict[str, Any]:
    details = [_detail_json(detail) for detail in error.details]
    return {"code": error.code.value, "message": error.message, **({"details": details} if details else {})}


def _detail_json(detail: ErrorDetail) -> dict[str, Any]:
    content = detail.value()
    debug = {} if content is None else {"debug": json.loads(content.to_json())}
    return {"type": detail.type_name, "value": b64encode(detail.message_bytes).decode().rstrip("="), **debug}


class Rpcs(ConnectASGIApplication[Calls]):
    """The ASGI application for all methods."""

    def __init__(self, calls: Calls, methods: Mapping[str, Method]) -> None:
        self._methods = methods
        self._calls = calls
        super().__init__(
            service=calls,
            desc=_service_without_methods(),
            read_max_bytes=MAX_BODY,
            codecs=(_Json(), _Binary()),
            compressions=(),  # A short compressed request could expand to a long one.
        )

    @override
    def _build_endpoints(self, service: Calls) -> Mapping[str, Any]:
        """Return the endpoints by path. Generated code overrides this too, so the library keeps it stable."""
        return {path: self._endpoint(method) for path, method in self._methods.items()}

    def _endpoint(self, method: Method) -> Any:
        package, _, name = method.path.lstrip("/").rpartition("/")
        info: MethodInfo[Any, Any] = MethodInfo(
            name=name,
            service_name=package,
            input=method.request,
            output=ServiceResponse,
            idempotency_level=IdempotencyLevel.UNKNOWN,
            stream_type=StreamType.SERVER_STREAM if method.streams else StreamType.UNARY,
        )

        async def single(request: bytes, context: RequestContext[Any, Any]) -> ServiceResponse:
            data = await self._calls.single(method, request, _seconds(context), context.request_headers)
            answer = ServiceResponse(method.response, data)
            if len(data) > _LONG and "json" in context.request_headers.get("content-type", ""):
                return ServiceResponse(method.response, data, await in_thread(answer.as_json))
            return answer

        async def stream(request: bytes, context: RequestContext[Any, Any]) -> AsyncIterator[ServiceResponse]:
            async for data in self._calls.stream(method, request, _seconds(context), context.request_headers):
                yield ServiceResponse(method.response, data)

        return Endpoint.server_stream(info, stream) if method.streams else Endpoint.unary(info, single)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method = self._methods.get(scope["path"])
        kind = next((value for name, value in scope["headers"] if name == b"content-type"), _FORM)
        if kind.partition(b";")[0] == _FORM:
            kind = JSON.encode()
        # Other headers, such as the user name that a proxy sends, are not passed on.
        headers = [header for header in scope["headers"] if header[0] != b"content-type" and header[1].isascii()]
        scope = {**scope, "headers": [*headers, (b"content-type", kind)]}
        if method is not None and method.streams and scope["method"] == "POST" and kind.startswith(JSON.encode()):
            await self._send_lines(method, scope, receive, send)
        else:
            await super().__call__(scope, receive, send)

    async def _send_lines(self, method: Method, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer with a line of JSON for each message; the last line is an error if the stream ended with one."""
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        body = await read_body(receive)
        timeout_ms = headers.get("connect-timeout-ms", "")
        started = False

        async def write(line: bytes, status: int = 200) -> None:
            nonlocal started
            if not started:
                started = True
                head = [(b"content-type", _LINES), (b"cache-control", b"no-store")]
                await send({"type": "http.response.start", "status": status, "headers": head})
            await send({"type": "http.response.body", "body": line + b"\n", "more_body": True})

        async def pass_on() -> None:
            try:
                request = parse_json(body, method.request)
                timeout_s = int(timeout_ms) / 1_000 if _MILLISECONDS.fullmatch(timeout_ms) else None
                async for data in self._calls.stream(method, request, timeout_s, headers):
                    await write(ServiceResponse(method.response, data).as_json())
            except ConnectError as error:
                await write(json.dumps({"error": error_json(error)}).encode(), status_of(error))
            await send({"type": "http.response.body", "body": b""})

        await while_connected(receive, pass_on())


def _service_without_methods() -> DescService:
    """Return a descriptor for the library, which expects that of one service, whereas `Rpcs` serves all."""
    files = FileDescriptorSet.from_json('{"file": [{"name": "gateway.proto", "service": [{"name": "Gateway"}]}]}')
    service = files.to_registry().service("Gateway")
    assert service is not None
    return service


def _seconds(context: RequestContext[Any, Any]) -> float | None:
    return None if context.timeout_ms is None else context.timeout_ms / 1_000


_PREFIX: Final = "/primacy."


@dataclass(frozen=True, slots=True)
class Method:
    """A public method.

    Attributes:
        path: `/primacy.discovery.v1.DiscoveryService/GetCluster`.
        service: The service of a node that has it: `discovery`.
        streams: It returns a stream of responses.
    """

    path: str
    service: str
    role: Role
    request: type[Message]
    response: type[Message]
    streams: bool

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]


def public_methods() -> dict[str, Method]:
    """Return the methods that the gateway offers, by path."""
    return {path: method for path, method in all_methods().items() if is_public(path)}


def all_methods() -> dict[str, Method]:
    """Return the methods with a single request, also those of internal services, by path."""
    services = sorted({path.rpartition("/")[0].lstrip("/") for path in REQUIRED if path.startswith(_PREFIX)})
    return {method.path: method for service in services for method in _methods_of(service)}


def _methods_of(service: str) -> Iterator[Method]:
    package = service.rpartition(".")[0]
    for file in resources.files(package).iterdir():
        if file.name.endswith("_pb2.py"):
            importlib.import_module(f"{package}.{file.name.removesuffix('.py')}")
    descriptor: Any = descriptor_pool.Default().FindServiceByName(service)
    for method in descriptor.methods:
        path = f"/{service}/{method.name}"
        if method.client_streaming:
            continue
        yield Method(
            path,
            "recovery" if path == LIST_CLUSTERS else process_of(path),
            REQUIRED[path],
            message_factory.GetMessageClass(method.input_type),
            message_factory.GetMessageClass(method.output_type),
            method.server_streaming,
        )
