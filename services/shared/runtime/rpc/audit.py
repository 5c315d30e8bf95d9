"""Records who changes what: each call but a probe that needs the role operator or admin, even if it was refused.

Requests are recorded as short JSON texts. Callers can send anything, so a text has a limit, whatever the size of the
message, and contains no control character.
"""

import asyncio
import contextlib
import json
import logging
import re
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, Protocol

import grpc
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError, Message
from google.protobuf.timestamp_pb2 import Timestamp
from google.rpc import error_details_pb2, status_pb2
from primacy.consensus.v1 import audit_pb2 as pb

from services.shared.runtime.clock import monotonic_s, wall_clock_ms
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.rpc.interceptors import HandlerInterceptor
from services.shared.runtime.rpc.status import shown
from services.shared.runtime.security.callers import PRESENTED_CALLER, current_caller
from services.shared.runtime.security.identification import address_of
from services.shared.runtime.security.roles import REQUIRED, Role
from services.shared.runtime.system import random_bits

MAX_TEXT: Final = 2_000
"""Approximate maximum size of a text in bytes."""
_MAX_VALUE: Final = 300
_MAX_ITEMS: Final = 20
_MORE: Final = "…"
_SECRET: Final = re.compile(r"password|secret|credential|private_key|^token$")


def message_text(message: Message) -> str:
    """Return a message as JSON without secrets; `…` replaces the part that exceeds the limit."""
    values = _Writer(MAX_TEXT).fields(message)
    return json.dumps(values, ensure_ascii=False, separators=(", ", ": "))


class _Writer:
    """Converts messages to JSON values, up to a maximum length."""

    def __init__(self, room: int) -> None:
        self._room = room

    def fields(self, message: Message) -> dict[str, Any]:
        values: dict[str, Any] = {}
        for field in message.DESCRIPTOR.fields:
            if not _is_recorded(message, field):
                continue
            if self._room <= 0:
                values[_MORE] = "more"
                break
            self._room -= len(field.name) + 6
            value = getattr(message, field.name)
            values[field.name] = "(secret)" if _SECRET.search(field.name) else self._value(field, value)
        return values

    def _value(self, field: Any, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {
                self._text(str(key)): self.fields(element) if isinstance(element, Message) else self._text(str(element))
                for key, element in islice(value.items(), _MAX_ITEMS)
            }
        if field.is_repeated:
            return self._items(field, value)
        return self._single(field, value)

    def _items(self, field: Any, items: Any) -> list[Any]:
        values: list[Any] = []
        for item in islice(items, _MAX_ITEMS):
            if self._room <= 0:
                break
            values.append(self._single(field, item))
        if len(values) < len(items):
            values.append(f"{_MORE} {len(items) - len(values)} more")
        return values

    def _single(self, field: Any, value: Any) -> Any:
        match value:
            case Duration() | Timestamp():
                return self._text(value.ToJsonString())
            case Message():
                return self.fields(value)
            case bytes():
                return f"{len(value)} bytes"
            case str():
                return self._text(value)
            case int() if field.enum_type is not None:
                known = field.enum_type.values_by_number.get(value)
                return value if known is None else self._text(known.name)
            case _:
                self._room -= 8
                return value

    def _text(self, text: str) -> str:
        text = shown(text, _MAX_VALUE)
        self._room -= len(json.dumps(text, ensure_ascii=False).encode()) + 2
        return text


def _is_recorded(message: Message, field: Any) -> bool:
    """Return whether a field is recorded. Boolean fields always are: `read_only` is what `SetReadOnly` is about."""
    if field.name == "document":  # The record has its difference instead.
        return False
    if field.is_repeated:
        return len(getattr(message, field.name)) > 0
    if field.has_presence:
        return message.HasField(field.name)
    return bool(field.type == FieldDescriptor.TYPE_BOOL or getattr(message, field.name) != field.default_value)


log = logging.getLogger(__name__)

_PROBE: Final = "/primacy.discovery.v1.DiscoveryService/Refresh"
"""It changes nothing, and a gateway without a leader calls it continually."""
RECORDED: Final = frozenset(method for method, role in REQUIRED.items() if role in (Role.OPERATOR, Role.ADMIN)) - {
    _PROBE
} | {
    "/primacy.consensus.v1.StateService/CreateJoinToken",
    "/primacy.consensus.v1.StateService/RedeemJoinToken",
}
"""Full names of the methods whose calls are recorded; each has a single request."""
_APPLY_FLEET: Final = "/primacy.recovery.v1.FleetService/ApplyFleet"
_MAX_DIFFERENCE: Final = 5_000
"""Bytes of changed values in a record, which has at most 8 KiB."""
_MAX_NAME: Final = 200
_MAX_REQUEST: Final = 32 << 10
_STATUS_DETAILS: Final = "grpc-status-details-bin"

type Replaced = Callable[[str, Message], Message | None]
"""Returns what a call is about to replace or end: full name of the method, request. None: nothing, or not known.

May raise `InvalidField` for a request that is about to be refused.
"""


class Trail(Protocol):
    """Receives records. Its methods never wait and never fail."""

    def add(self, record: pb.AuditRecord) -> None:
        """Add the record of a call that has ended."""


class AuditInterceptor(HandlerInterceptor):
    """Adds a record of each call that changes something to the trail, once the call has ended.

    It is the first interceptor, so it sees the answer as the caller gets it. A call that another node forwards was
    recorded there.
    """

    def __init__(self, node: str, trail: Trail, replaced: Replaced = lambda _method, _request: None) -> None:
        self._node = node
        self._trail = trail
        self._replaced = replaced

    def wrap(self, handler: Any, method: str) -> Any:
        if method not in RECORDED:
            return handler

        async def call(request: Any, context: Any) -> Any:
            with self._recording(method, request, context) as record:
                response = await handler.unary_unary(request, context)
                with _no_call_fails(method):
                    note_response(record, response)
                    if method == _APPLY_FLEET:
                        add_difference(record, request, response)
                return response

        async def stream(request: Any, context: Any) -> AsyncIterator[Any]:
            # The record is made before the first data is sent: a client could keep the stream open forever.
            responses = handler.unary_stream(request, context)
            with self._recording(method, request, context):
                first = await anext(responses, None)
            if first is not None:
                yield first
                async for response in responses:
                    yield response

        return (
            handler._replace(unary_stream=stream) if handler.response_streaming else handler._replace(unary_unary=call)
        )

    @contextlib.contextmanager
    def _recording(self, method: str, request: bytes, context: Any) -> Iterator[pb.AuditRecord]:
        record, begun = pb.AuditRecord(method=method, node=self._node), monotonic_s()
        with _no_call_fails(method):
            self._begin(record, request, context.peer())
        try:
            yield record
        except asyncio.CancelledError:
            record.status = grpc.StatusCode.CANCELLED.name
            raise
        finally:
            record.duration.FromMilliseconds(round((monotonic_s() - begun) * 1_000))
            with _no_call_fails(method):
                self._end(record, context)

    def _begin(self, record: pb.AuditRecord, request: bytes, peer: str) -> None:
        now_ms = wall_clock_ms()
        record.audit_id, record.address = f"{now_ms:012x}-{random_bits(64):016x}", address_of(peer)
        record.start_time.FromMilliseconds(now_ms)
        if len(request) > _MAX_REQUEST:  # Parsing takes long, and the caller may have no role.
            record.arguments = f"{len(request)} bytes"
            return
        with contextlib.suppress(DecodeError):  # It is not a message of this method.
            message = _message_type(record.method, "input_type").FromString(request)
            record.claimed_name = shown(_claimed_name(message), _MAX_NAME)
            record.arguments = message_text(message)
            with contextlib.suppress(InvalidField):  # The call is about to be refused.
                replaced = self._replaced(record.method, message)
                record.replaced = "" if replaced is None else message_text(replaced)

    def _end(self, record: pb.AuditRecord, context: Any) -> None:
        caller = current_caller()
        if PRESENTED_CALLER in dict(context.invocation_metadata() or ()):
            record.address = caller.address  # The client of the gateway or the relay.
        if caller.address != record.address:
            return  # A node forwards the call, so the address is that of the node, not that of the caller.
        record.caller = shown(caller.name, _MAX_NAME)
        if not record.status:
            record.status = (context.code() or grpc.StatusCode.OK).name
            if record.status != grpc.StatusCode.OK.name:
                record.problem = shown(str(context.details() or ""))
                record.reason = _reason(context.trailing_metadata() or ())
                record.replaced = ""
        self._trail.add(record)


@contextlib.contextmanager
def _no_call_fails(method: str) -> Iterator[None]:
    """Log an exception instead of raising it: no change may fail because it could not be recorded."""
    try:
        yield
    except Exception:
        log.exception("audit.failed", extra={"method": method})


def _message_type(method: str, which: str) -> Any:
    """Return the class of the requests (`input_type`) or answers (`output_type`) of a method."""
    descriptor = descriptor_pool.Default().FindMethodByName(method.strip("/").replace("/", "."))
    return message_factory.GetMessageClass(getattr(descriptor, which))


def _claimed_name(request: Message) -> str:
    """Return the name of the requester according to the request, which is not verified."""
    return str(getattr(request, "owner", ""))


def note_response(record: pb.AuditRecord, response: Any) -> None:
    """Add the recovery that a response is about, and the refusal of a dry run, which is no error of its call.

    Args:
        response: A message, or its bytes from another node.
    """
    if isinstance(response, bytes):
        response = _message_type(record.method, "output_type").FromString(response)
    recovery, change = getattr(response, "recovery", None), getattr(response, "change", None)
    record.recovery_id = getattr(recovery, "recovery_id", "") or getattr(change, "recovery_id", "")
    plan: Any = getattr(response, "plan", change)
    if getattr(plan, "refusal", 0) and not record.recovery_id:
        record.reason, record.problem = "PLAN_REFUSED", shown(plan.refusal_reason)


def add_difference(record: pb.AuditRecord, request: bytes, response: Any) -> None:
    """Record what a fleet file has changed, and its arguments whatever its size: the caller has the role."""
    message = _message_type(record.method, "input_type").FromString(request)
    record.claimed_name, record.arguments = shown(_claimed_name(message), _MAX_NAME), message_text(message)
    if isinstance(response, bytes):
        response = _message_type(record.method, "output_type").FromString(response)
    changes, room = () if message.validate_only else response.impact.value_changes, _MAX_DIFFERENCE
    for number, change in enumerate(changes):
        text = shown(f"{change.scope} {change.name}: {change.before} -> {change.after}", _MAX_VALUE)
        if (room := room - len(text.encode()) - 3) < 0:
            record.changes.append(f"{_MORE} {len(changes) - number} more")
            return
        record.changes.append(text)


def _reason(metadata: Any) -> str:
    """Return the reason in the rich status of a refused call; empty = it has none."""
    info, status = error_details_pb2.ErrorInfo(), status_pb2.Status()
    try:
        for key, value in metadata:
            if key == _STATUS_DETAILS:
                status.ParseFromString(value)
    except DecodeError:
        return ""
    return next((info.reason for detail in status.details if detail.Unpack(info)), "")
