"""The messages between discovery and the processes that probe for it, and the socket that carries them.

The messages of one iteration of the event loop are sent together. A reading takes about 10 µs to encode and 15 µs to
decode, a tenth of what the probe itself costs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime
from typing import Final, Generic, TypeVar

import msgspec

from services.discovery.core.model import PoolState, ProbeDepth, ProbeFailure
from services.discovery.core.schedule import Slot
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import ReadingGap, SuspicionCause


class _Message(msgspec.Struct, frozen=True, gc=False, array_like=True): ...


class Probe(_Message, frozen=True, tag=1):
    """Probe a server. The fields are those of `ports.Prober.probe`; `number` identifies the probe."""

    number: int
    key: InstanceKey
    depth: ProbeDepth
    deadline_s: float
    slot: Slot


class Hurry(_Message, frozen=True, tag=2):
    """Raise the priority of a waiting probe."""

    key: InstanceKey
    slot: Slot


class Forget(_Message, frozen=True, tag=3):
    """Close the connection to a server."""

    key: InstanceKey


class SetClock(_Message, frozen=True, tag=4):
    """The difference between wall time and boot time, so that the times in readings of all processes are comparable."""

    offset_us: int


class Result(_Message, frozen=True, tag=1):
    """The result of a probe. The fields are those of `ProbeResult`.

    Attributes:
        instance: The encoded instance, if there is no `failure`. A hostile server can send values that cannot be
            decoded; then only its own probe fails.
    """

    number: int
    instance: msgspec.Raw
    failure: ProbeFailure | None
    started_ns: int
    finished_ns: int
    finish_time: datetime
    gaps: tuple[ReadingGap, ...]
    peer: str


class NotStarted(_Message, frozen=True, tag=2):
    """A probe did not start, because its pool was full."""

    number: int


class Long(_Message, frozen=True, tag=3):
    """A probe takes long."""

    number: int


class Signal(_Message, frozen=True, tag=4):
    """A server closed its idle connection, or sent data without a request."""

    key: InstanceKey
    cause: SuspicionCause


class Alive(_Message, frozen=True, tag=5):
    """The state of the pools; sent every `ALIVE_S`."""

    pools: tuple[PoolState, ...]


Order = Probe | Hurry | Forget | SetClock
Report = Result | NotStarted | Long | Signal | Alive

ALIVE_S: Final = 0.25
"""Interval between two signs of life of a process that probes."""

_SentT = TypeVar("_SentT")
_ReceivedT = TypeVar("_ReceivedT")
_HEAD: Final = 4
encode: Final = msgspec.msgpack.Encoder().encode
decode_instance: Final = msgspec.msgpack.Decoder(Instance).decode


class Link(asyncio.Protocol, Generic[_SentT, _ReceivedT]):
    """One end of the socket between two processes."""

    def __init__(
        self, received: type[_ReceivedT], on_message: Callable[[_ReceivedT], None], on_end: Callable[[], None]
    ) -> None:
        """Create an end without a socket.

        Args:
            received: The type of the messages that the other process sends.
            on_end: Called when the other process has closed its end, or has ended.
        """
        self._decode = msgspec.msgpack.Decoder(list[received]).decode  # type: ignore[valid-type]
        self._on_message = on_message
        self._on_end = on_end
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._outgoing: list[_SentT] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send what was waiting for the socket."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        """Report the end of the other process."""
        self._transport = None
        self._on_end()

    def data_received(self, data: bytes) -> None:
        """Handle all complete messages."""
        self._buffer += data
        while len(self._buffer) >= _HEAD:
            end = _HEAD + int.from_bytes(self._buffer[:_HEAD], "little")
            if len(self._buffer) < end:
                return
            messages = self._decode(memoryview(self._buffer)[_HEAD:end].tobytes())
            del self._buffer[:end]
            for message in messages:
                self._on_message(message)

    def send(self, message: _SentT) -> None:
        """Send a message with all others of this iteration of the event loop."""
        self._outgoing.append(message)
        if len(self._outgoing) == 1:
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        if self._transport is None or not self._outgoing:
            return
        data = encode(self._outgoing)
        self._outgoing.clear()
        self._transport.write(len(data).to_bytes(_HEAD, "little") + data)

    def close(self) -> None:
        """Close the socket."""
        if self._transport is not None:
            self._transport.close()
