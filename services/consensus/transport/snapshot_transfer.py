"""Transfers snapshots in chunks with offset and CRC-32C; an interrupted transfer continues where it stopped (N3).

The receiver's responses have the offset of the next chunk, so the sender may send some chunks ahead. A damaged or
unexpected chunk ends the stream; the next one starts at the offset in the first response.
"""

import asyncio
import hashlib
import logging
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import IO, Any, Final

import google_crc32c
import grpc
from primacy.consensus.v1 import raft_pb2 as pb
from primacy.consensus.v1 import raft_pb2_grpc as pb_grpc

from services.consensus.core.raft.model import LogMark
from services.consensus.core.state.snapshot import SnapshotRefused
from services.consensus.transport.handshake import PeerRefused
from services.shared.runtime.rpc.grpc_client import end_if_cancelled

log = logging.getLogger(__name__)

CHUNK_BYTES: Final = 256 * 1024
AHEAD_BYTES: Final = 8 * CHUNK_BYTES
"""Maximum number of bytes sent ahead of the responses."""
MAX_SNAPSHOT_BYTES: Final = 1 << 30
ANSWER_S: Final = 10.0
"""Longest wait for the response to a chunk."""
INSTALL_S: Final = 120.0
"""Longest wait for the last response, which is sent when the snapshot is installed."""
_ATTEMPTS: Final = 4
"""Number of consecutive streams without progress after which a transfer is abandoned."""
_PAUSE_S: Final = 0.25


class RateLimit:
    """Limits the bandwidth of all transfers together."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0

    async def take(self, length: int) -> None:
        """Wait until this many bytes may be sent."""
        now = asyncio.get_running_loop().time()
        start = max(now, self._free_at)
        self._free_at = start + length / self._bytes_per_s
        if start > now:
            await asyncio.sleep(start - now)


@dataclass(frozen=True, slots=True)
class Route:
    """Connection to a member: its own channel, and the hello to send first."""

    channel: grpc.aio.Channel
    hello: pb.Hello


class SnapshotTransfers:
    """Sends snapshots."""

    def __init__(
        self,
        route: Callable[[int], Route | None],
        term: Callable[[], int],
        bytes_per_s: int,
    ) -> None:
        """Create the sender, limited to `bytes_per_s`."""
        self._route = route
        self._term = term
        self._pace = RateLimit(bytes_per_s)

    async def send(self, member_id: int, mark: LogMark, data: bytes) -> bool:
        """Send a snapshot; return whether the member has installed it, or did not need it."""
        header = pb.SnapshotHeader(
            term=self._term(), index=mark.index, index_term=mark.term, size=len(data), sha256=await _sha256(data)
        )
        return await self._retry_until_done(member_id, header, data)

    async def _retry_until_done(self, member_id: int, header: pb.SnapshotHeader, data: bytes) -> bool:
        fruitless, reached = 0, 0
        while fruitless < _ATTEMPTS:
            transfer = _Transfer(header, data, self._pace)
            try:
                return await self._attempt(member_id, transfer)
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError) as error:
                end_if_cancelled()
                problem = error.details() if isinstance(error, grpc.aio.AioRpcError) else "no response in time"
            fruitless = 0 if transfer.wanted > reached else fruitless + 1
            reached = max(reached, transfer.wanted)
            await asyncio.sleep(_PAUSE_S)
        log.warning("consensus.snapshot_not_sent", extra={"peer": member_id, "problem": problem})
        return False

    async def _attempt(self, member_id: int, transfer: _Transfer) -> bool:
        route = self._route(member_id)
        if route is None:
            return False
        try:
            answer = await transfer.run(pb_grpc.RaftServiceStub(route.channel).InstallSnapshot(), route.hello)
        finally:
            await route.channel.close()
        if answer.problem:
            log.error("consensus.snapshot_refused", extra={"peer": member_id, "problem": answer.problem})
        return answer.done


class _Transfer:
    """One stream of one snapshot."""

    def __init__(self, header: pb.SnapshotHeader, data: bytes, pace: RateLimit) -> None:
        self.wanted = 0
        self._header = header
        self._data = data
        self._pace = pace

    async def run(self, call: Any, hello: pb.Hello) -> pb.InstallSnapshotResponse:
        """Send the missing chunks, and return the last response."""
        async with asyncio.timeout(ANSWER_S):
            await call.write(pb.InstallSnapshotRequest(hello=hello, snapshot=self._header))
        answer = await self._answer(call)
        offset = answer.next_offset
        while not answer.done and not answer.problem and answer.next_offset < len(self._data):
            while offset < len(self._data) and offset - answer.next_offset < AHEAD_BYTES:
                offset = await self._chunk(call, offset)
            answer = await self._answer(call)
        if not answer.done and not answer.problem:
            answer = await self._answer(call, INSTALL_S)
        await call.done_writing()
        return answer

    async def _chunk(self, call: Any, offset: int) -> int:
        data = self._data[offset : offset + CHUNK_BYTES]
        await self._pace.take(len(data))
        request = pb.InstallSnapshotRequest(offset=offset, data=data, crc32c=google_crc32c.value(data))
        async with asyncio.timeout(ANSWER_S):
            await call.write(request)
        return offset + len(data)

    async def _answer(self, call: Any, within_s: float = ANSWER_S) -> pb.InstallSnapshotResponse:
        async with asyncio.timeout(within_s):
            answer = await call.read()
        if answer is grpc.aio.EOF:
            raise TimeoutError
        assert isinstance(answer, pb.InstallSnapshotResponse)
        self.wanted = answer.next_offset
        return answer


async def _sha256(data: bytes) -> bytes:
    """Compute the hash in pieces, so that heartbeats are not delayed."""
    digest = hashlib.sha256()
    for offset in range(0, len(data), CHUNK_BYTES):
        digest.update(data[offset : offset + CHUNK_BYTES])
        await asyncio.sleep(0)
    return digest.digest()


class _Spool:
    """The received part of one snapshot, in an anonymous temporary file."""

    def __init__(self, header: pb.SnapshotHeader) -> None:
        self.sha256 = header.sha256
        self.size = header.size
        self.arrived = 0
        self.streams = 0
        self._digest = hashlib.sha256()
        self._file: IO[bytes] = tempfile.TemporaryFile(prefix="primacy-snapshot-")  # noqa: SIM115  Outlives the stream.

    @property
    def complete(self) -> bool:
        """Whether all bytes have arrived."""
        return self.arrived == self.size

    @property
    def right(self) -> bool:
        """Whether the hash matches the announced one."""
        return self._digest.digest() == self.sha256

    def add(self, chunk: pb.InstallSnapshotRequest) -> None:
        """Append a chunk; raise `PeerRefused` if it is damaged, too long, or not the expected one."""
        data = chunk.data
        if chunk.offset != self.arrived:
            raise PeerRefused(f"snapshot chunk at offset {chunk.offset} instead of {self.arrived}")
        if not 0 < len(data) <= CHUNK_BYTES or self.arrived + len(data) > self.size:
            raise PeerRefused(
                f"snapshot chunk of {len(data)} bytes at offset {chunk.offset} exceeds the size of {self.size}"
            )
        if google_crc32c.value(data) != chunk.crc32c:
            raise PeerRefused(f"snapshot chunk at offset {chunk.offset} is damaged")
        self._file.write(data)
        self._digest.update(data)
        self.arrived += len(data)

    def read(self) -> bytes:
        self._file.seek(0)
        return self._file.read()

    def close(self) -> None:
        """Delete the file."""
        self._file.close()


class SnapshotReceiver:
    """Receives one snapshot at a time. A newer snapshot, or a newer stream of the same one, replaces it."""

    def __init__(self, install: Callable[[bytes, int], Awaitable[bool]], term: Callable[[], int]) -> None:
        """Create the receiver.

        Args:
            install: Takes the snapshot and the sender; returns True = installed durably or not needed, False = not
                possible now; raises `SnapshotRefused`.
        """
        self._install = install
        self._term = term
        self._spool: _Spool | None = None

    async def receive(
        self, sender: int, header: pb.SnapshotHeader, chunks: AsyncIterator[pb.InstallSnapshotRequest]
    ) -> AsyncIterator[pb.InstallSnapshotResponse]:
        """Receive one stream; yield the next expected offset after the header and each chunk, then the result.

        Raises:
            PeerRefused: The snapshot or the stream cannot be used.
        """
        spool = self._open(header)
        spool.streams += 1
        stream = spool.streams
        yield self._answer(spool.arrived)
        while not spool.complete:
            chunk = await anext(chunks, None)
            if chunk is None:
                return
            if self._spool is not spool or spool.streams != stream:
                raise PeerRefused("replaced by a newer stream")
            spool.add(chunk)
            yield self._answer(spool.arrived)
        yield await self._finish(sender, spool)

    def close(self) -> None:
        """Discard the received part."""
        if self._spool is not None:
            self._spool.close()
            self._spool = None

    def _open(self, header: pb.SnapshotHeader) -> _Spool:
        spool = self._spool
        if spool is not None and (spool.sha256, spool.size) == (header.sha256, header.size):
            return spool
        if not 0 < header.size <= MAX_SNAPSHOT_BYTES:
            raise PeerRefused(f"invalid snapshot size: {header.size} bytes")
        self.close()
        self._spool = spool = _Spool(header)
        return spool

    async def _finish(self, sender: int, spool: _Spool) -> pb.InstallSnapshotResponse:
        if not spool.right:
            self.close()
            return self._answer(0, problem="the hash differs from the announced one")
        try:
            done = await self._install(spool.read(), sender)
        except SnapshotRefused as error:
            self._drop(spool)
            return self._answer(spool.size, problem=str(error))
        if done:
            self._drop(spool)
        return self._answer(spool.size, done=done)

    def _drop(self, spool: _Spool) -> None:
        if self._spool is spool:
            self.close()

    def _answer(self, next_offset: int, *, done: bool = False, problem: str = "") -> pb.InstallSnapshotResponse:
        return pb.InstallSnapshotResponse(next_offset=next_offset, done=done, term=self._term(), problem=problem)
