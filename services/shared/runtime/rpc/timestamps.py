"""Converts the timestamps of messages between the clock of a service and that of its caller; see `clock.py`.

The server converts both directions. A caller gets and gives wall-clock times, unless it is a service that describes
its steady clock in the metadata `primacy-clock`. Between the services of a host, the difference is then constant, so a
step of the wall clock cannot affect a message that is on its way.

Example:
1. Discovery starts. Its steady clock shows the wall-clock time.
2. The wall clock is set back by 60 s. Discovery subtracts 60 s from the times that it sends to the command line.
3. Recovery restarts, so its steady clock is 60 s behind that of discovery. It gets times with 60 s subtracted, too.
4. The wall clock is corrected. Only the times for the command line change.

While the clocks agree, which is always unless there was a step, no message is touched.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, Final, Self, cast

import grpc
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.recovery.v1 import incident_pb2, recovery_pb2

from services.shared.runtime.clock import REAL_YEARS, boot_id, clock_offset, wall_clock_step
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.interceptors import HandlerInterceptor
from services.shared.runtime.system import SYSTEM

_METADATA: Final = "primacy-clock"
_CLOCK: Final = re.compile(r"(\S+) (-?[0-9]{1,17}) (-?[0-9]{1,14})")
"""The caller's boot id, its `steady_origin_us`, and its `wall_clock_step` in milliseconds."""
_MILLISECOND: Final = timedelta(milliseconds=1)
_NEVER_S: Final = datetime(REAL_YEARS.stop, 1, 1, tzinfo=UTC).timestamp()
_SERIALIZED: Final[Mapping[str, type[Message]]] = {
    "primacy.consensus.v1.RecoveryRecord.data": recovery_pb2.Recovery,
    "primacy.consensus.v1.RegisterRecoveryRequest.data": recovery_pb2.Recovery,
    "primacy.consensus.v1.RecordStepRequest.recovery_data": recovery_pb2.Recovery,
    "primacy.consensus.v1.CloseRecoveryRequest.data": recovery_pb2.Recovery,
    "primacy.consensus.v1.StepRecord.data": recovery_pb2.Step,
    "primacy.consensus.v1.ClusterMember.acknowledged": recovery_pb2.Acknowledged,
    "primacy.consensus.v1.StoredIncident.data": incident_pb2.Incident,
}
"""The fields of type `bytes` that contain a message with timestamps."""
_UNCONVERTED: Final = frozenset({"primacy.recovery.v1.ConnectResponse.trust"})
"""The fields whose timestamps no recipient reads. An agent uses only the keys of the group's trust."""


def shifted[MessageT: Message](message: MessageT, offset: timedelta) -> MessageT:
    """Return a message with an offset added to all its timestamps; a copy, unless the offset is zero."""
    if not offset:
        return message
    copy = type(message)()
    copy.CopyFrom(message)
    _shift(copy, offset // _MILLISECOND * 1_000_000)
    return copy


def _shift(message: Any, offset_ns: int) -> None:
    if isinstance(message, Timestamp):
        if 0 < message.seconds < _NEVER_S:  # Zero stands for a missing time.
            message.seconds, message.nanos = divmod(message.seconds * 10**9 + message.nanos + offset_ns, 10**9)
        return
    for field in _fields_with_times(message.DESCRIPTOR):
        value = getattr(message, field.name)
        if field.message_type is None:
            with suppress(DecodeError):  # Consensus stores any bytes.
                inner = _SERIALIZED[field.full_name].FromString(value)
                _shift(inner, offset_ns)
                setattr(message, field.name, inner.SerializeToString())
        elif field.has_presence:
            if message.HasField(field.name):
                _shift(value, offset_ns)
        else:
            for item in value.values() if field.message_type.GetOptions().map_entry else value:
                _shift(item, offset_ns)


@cache
def _fields_with_times(kind: Descriptor) -> tuple[FieldDescriptor, ...]:
    return tuple(field for field in kind.fields if _leads_to_time(field, set()))


def _leads_to_time(field: FieldDescriptor, visited: set[str]) -> bool:
    if (kind := field.message_type) is None:
        return field.full_name in _SERIALIZED
    if kind.full_name in visited or field.full_name in _UNCONVERTED:
        return False
    visited.add(kind.full_name)
    return kind.full_name == Timestamp.DESCRIPTOR.full_name or any(
        _leads_to_time(inner, visited) for inner in kind.fields
    )


class ClockInterceptor(HandlerInterceptor):
    """Converts the timestamps of requests to the clock of this service, and those of responses to the caller's."""

    def __init__(self, *, uses_wall_clock: bool = False) -> None:
        """Create the interceptor; `uses_wall_clock` is for consensus, whose times are shared with other hosts."""
        self._uses_wall_clock = uses_wall_clock
        self._boot_id = boot_id()

    def wrap(self, handler: Any, method: str) -> Any:
        if not method.startswith("/primacy."):  # Health checks and reflection.
            return handler
        descriptor = descriptor_pool.Default().FindMethodByName(method.lstrip("/").replace("/", "."))
        if not (_fields_with_times(descriptor.input_type) or _fields_with_times(descriptor.output_type)):
            return handler
        assert not handler.request_streaming, f"the timestamps of {method} would not be converted"
        response_type = message_factory.GetMessageClass(descriptor.output_type)
        if handler.response_streaming:
            return handler._replace(unary_stream=self._streaming(handler.unary_stream, response_type))
        return handler._replace(unary_unary=self._single(handler.unary_unary, response_type))

    def _single(self, behaviour: Callable[..., Awaitable[Any]], kind: type[Message]) -> Callable[..., Awaitable[Any]]:
        async def call(request: Any, context: Any) -> Any:
            caller = _caller_clock(context)
            response = await behaviour(shifted(request, -self._offset(caller)), context)
            return _shifted_response(response, kind, self._offset(caller))

        return call

    def _streaming(self, behaviour: Callable[..., Any], kind: type[Message]) -> Callable[..., AsyncIterator[Any]]:
        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            caller = _caller_clock(context)
            async with aclosing(behaviour(shifted(request, -self._offset(caller)), context)) as responses:
                async for response in responses:
                    yield _shifted_response(response, kind, self._offset(caller))

        return call

    def _offset(self, caller: tuple[str, int, timedelta]) -> timedelta:
        """Return how far the caller's clock is ahead of the clock of this service."""
        caller_boot_id, caller_origin_us, caller_step = caller
        if caller_boot_id != self._boot_id:
            return -caller_step if self._uses_wall_clock else wall_clock_step() - caller_step
        system = SYSTEM.get()
        origin_us = system.wall_origin_us() if self._uses_wall_clock else system.steady_origin_us()
        return clock_offset(origin_us, caller_origin_us)


def _caller_clock(context: Any) -> tuple[str, int, timedelta]:
    for key, value in context.invocation_metadata() or ():
        if key == _METADATA and (match := _CLOCK.fullmatch(value)):
            return match[1], int(match[2]), timedelta(milliseconds=int(match[3]))
    return "", 0, timedelta()


def _shifted_response(response: Message | bytes, kind: type[Message], offset: timedelta) -> Message | bytes:
    if not offset:
        return response
    return shifted(kind.FromString(response) if isinstance(response, bytes) else response, offset)


def on_steady_clock(channel: grpc.aio.Channel) -> grpc.aio.Channel:
    """Return a channel to another service whose messages have times on the steady clock of this process."""
    return cast(grpc.aio.Channel, _SteadyChannel(channel))


def steady_channels(open_channel: OpenChannel) -> OpenChannel:
    """Return a function that opens channels `on_steady_clock`."""
    return lambda endpoint: on_steady_clock(open_channel(endpoint))


class _SteadyChannel:
    """Adds the metadata to each call. An interceptor of `grpc.aio` would start a task for each call."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self._boot_id = boot_id()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    def unary_unary(self, *of_method: Any, **named: Any) -> Any:
        return self._with_clock(self._channel.unary_unary(*of_method, **named))

    def unary_stream(self, *of_method: Any, **named: Any) -> Any:
        return self._with_clock(self._channel.unary_stream(*of_method, **named))

    def _with_clock(self, method: Any) -> Any:
        def call(request: Any, *, metadata: Any = None, **options: Any) -> Any:
            clock = f"{self._boot_id} {SYSTEM.get().steady_origin_us()} {wall_clock_step() // _MILLISECOND}"
            return method(request, metadata=(*(metadata or ()), (_METADATA, clock)), **options)

        return call
