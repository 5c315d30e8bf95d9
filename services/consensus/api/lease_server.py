"""gRPC servicer of leases: converts requests and delegates."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final

import grpc
from primacy.consensus.v1 import lease_pb2 as pb
from primacy.consensus.v1 import lease_pb2_grpc

from services.consensus.api import convert
from services.consensus.core.state.machine import RECOVERY_LEASE
from services.consensus.lease_holders import LeaseHolders, Readiness, Validity
from services.shared.runtime.rpc.progress import PROGRESS_S, progress_interval_s
from services.shared.runtime.rpc.requests import uuid_from_request

MIN_EXTENSION_NS: Final = 30_000_000
"""A lease's validity is sent again when it has grown by half a heartbeat."""
_BACKOFF_DIVISOR: Final = 12
"""This part of a back-off is added, at most 0.6 s: an overloaded holder reads few messages, and needs recent ones."""
_NO_LEASE: Final = 0


@dataclass(slots=True)
class _Stream:
    """The stream of one session: its last request, and the end of the validity that it was last sent."""

    name: str
    token: int
    at_rest: bool = False
    sent_until_ns: int = 0
    rest: asyncio.Timeout | None = None
    """Expires to end the wait of a stream at rest."""


class LeaseServicer(lease_pb2_grpc.LeaseServiceServicer):
    """Exclusive, time-limited leases."""

    def __init__(self, holders: LeaseHolders, readiness: Readiness, boot_id: str) -> None:
        self._holders = holders
        self._readiness = readiness
        self._boot_id = boot_id

    async def Acquire(self, request: pb.AcquireRequest, context: Any) -> pb.AcquireResponse:
        name = convert.text_from_request(request.name, "name")
        lease, validity = await self._holders.acquire(name, uuid_from_request(request.session_id, "session_id"))
        return pb.AcquireResponse(lease=convert.lease_to_proto(lease), validity=self._validity(validity))

    async def Release(self, request: pb.ReleaseRequest, context: Any) -> pb.ReleaseResponse:
        await self._holders.release(
            convert.text_from_request(request.name, "name"),
            uuid_from_request(request.session_id, "session_id"),
            convert.token_from_request(request.fencing_token),
        )
        return pb.ReleaseResponse()

    async def Check(self, request: pb.CheckRequest, context: Any) -> pb.CheckResponse:
        name = convert.text_from_request(request.name, "name")
        validity = self._holders.check(name, convert.token_from_request(request.fencing_token))
        return pb.CheckResponse(validity=self._validity(validity))

    async def KeepAlive(
        self, request_iterator: AsyncIterator[pb.KeepAliveRequest], context: Any
    ) -> AsyncIterator[pb.KeepAliveResponse]:
        first = await anext(request_iterator, None)
        if first is None:
            return
        name = convert.text_from_request(first.name, "name")
        session_id = uuid_from_request(first.session_id, "session_id")
        token = convert.token_from_request(first.fencing_token) if first.fencing_token else _NO_LEASE
        if token:
            self._holders.require_session(name, session_id, token)
        stream = _Stream(name, token)
        self._record_keep_alive(first, stream)
        reader = asyncio.ensure_future(self._listen(request_iterator, stream))
        responses = self._push(stream, reader) if token else self._idle(reader, progress_interval_s(context))
        try:
            async for response in responses:
                yield response
        finally:
            reader.cancel()
            await asyncio.wait((reader,))

    async def _listen(self, requests: AsyncIterator[pb.KeepAliveRequest], stream: _Stream) -> None:
        with contextlib.suppress(grpc.aio.AbortError):
            async for request in requests:
                self._record_keep_alive(request, stream)

    def _record_keep_alive(self, request: pb.KeepAliveRequest, stream: _Stream) -> None:
        if stream.token:
            self._holders.touch(stream.token)
        if stream.at_rest:  # Each request gets the validity; work may be waiting for it.
            stream.sent_until_ns = 0
        if stream.rest is not None and not stream.rest.expired():
            stream.rest.reschedule(0)
        stream.at_rest = request.at_rest
        if stream.name == RECOVERY_LEASE:
            self._readiness.beat(self._holders.app.loop.read_clock(), able=not request.not_ready)

    async def _idle(self, reader: asyncio.Future[None], interval_s: float) -> AsyncIterator[pb.KeepAliveResponse]:
        """Confirm periodically that a session without a lease is alive."""
        while not reader.done():
            yield pb.KeepAliveResponse(state=pb.KeepAliveResponse.STATE_IDLE)
            await asyncio.wait((reader,), timeout=interval_s)

    async def _push(self, stream: _Stream, reader: asyncio.Future[None]) -> AsyncIterator[pb.KeepAliveResponse]:
        loop = self._holders.app.loop
        seq, state = 0, pb.KeepAliveResponse.STATE_UNSPECIFIED
        while not reader.done():
            count, view_count = loop.view.lease_changed.count, loop.view.changed.count
            validity = self._holders.validity(stream.name, stream.token)
            if validity is None:
                yield pb.KeepAliveResponse(state=pb.KeepAliveResponse.STATE_LOST)
                return
            now = pb.KeepAliveResponse.STATE_DRAINING if loop.view.draining else pb.KeepAliveResponse.STATE_LIVE
            # Every acknowledgement extends the leader lease a little; one message per heartbeat is enough.
            step_ns = MIN_EXTENSION_NS + loop.view.backoff_ns // _BACKOFF_DIVISOR
            if now != state or validity.lease_seq > seq or validity.valid_until_ns >= stream.sent_until_ns + step_ns:
                stream.sent_until_ns, seq, state = validity.valid_until_ns, validity.lease_seq, now
                yield pb.KeepAliveResponse(state=state, validity=self._validity(validity))
            if not stream.sent_until_ns and validity.valid_until_ns >= step_ns:
                continue  # A request has arrived during the last message.
            if not stream.at_rest:
                await loop.view.lease_changed.wait_beyond(count, PROGRESS_S)
            else:
                await self._rest(stream, view_count)

    async def _rest(self, stream: _Stream, count: int) -> None:
        """Wait for the next request, or until the leadership changes, or the lease lapses or becomes valid again."""
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None) as stream.rest:
                    await self._holders.app.loop.view.changed.wait_beyond(count, 2 * PROGRESS_S)
        finally:
            stream.rest = None

    def _validity(self, validity: Validity) -> pb.LeaseValidity:
        return convert.validity_to_proto(validity, self._boot_id)
