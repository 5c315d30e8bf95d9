"""The holder of the lease against a consensus that says what it is told to."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final

import grpc
import pytest
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import lease_pb2
from primacy.consensus.v1 import lease_pb2_grpc as pb_grpc

from lab.eventually import eventually
from services.recovery.clients.consensus_client import ConsensusClient
from services.recovery.clients.lease_holder import LeaseChecks, LeaseHolder
from services.recovery.controller.node import await_valid_lease
from services.recovery.core.model.errors import LeaseLost
from services.shared.runtime.clock import boottime_ns

SESSION: Final = "5f1a2f1e-6d0c-4c3f-9f3d-1f0f3b1c2d4e"
LIVE: Final = lease_pb2.KeepAliveResponse.STATE_LIVE
DRAINING: Final = lease_pb2.KeepAliveResponse.STATE_DRAINING
LOST: Final = lease_pb2.KeepAliveResponse.STATE_LOST


class Consensus(pb_grpc.LeaseServiceServicer):
    """Grants the lease once for each token, and pushes what is put into `pushes`."""

    def __init__(self) -> None:
        self.tokens = [41, 57]
        self.pushes: asyncio.Queue[lease_pb2.KeepAliveResponse] = asyncio.Queue()
        self.released: list[int] = []
        self.heard: list[lease_pb2.KeepAliveRequest] = []
        self.granted = validity()

    async def Acquire(self, request: lease_pb2.AcquireRequest, context: Any) -> lease_pb2.AcquireResponse:
        if not self.tokens:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "nobody leads")
        lease = pb.Lease(name=request.name, session_id=request.session_id, fencing_token=self.tokens.pop(0))
        self.granted = validity()
        return lease_pb2.AcquireResponse(lease=lease, validity=self.granted)

    async def KeepAlive(
        self, request_iterator: AsyncIterator[lease_pb2.KeepAliveRequest], context: Any
    ) -> AsyncIterator[lease_pb2.KeepAliveResponse]:
        self.heard.append(await anext(request_iterator))
        listening = asyncio.create_task(self._listen(request_iterator))
        try:
            while True:
                push = await self.pushes.get()
                yield push
                if push.state == LOST:
                    return
        finally:
            listening.cancel()

    async def _listen(self, requests: AsyncIterator[lease_pb2.KeepAliveRequest]) -> None:
        async for request in requests:
            self.heard.append(request)

    async def Check(self, request: lease_pb2.CheckRequest, context: Any) -> lease_pb2.CheckResponse:
        return lease_pb2.CheckResponse(validity=validity())

    async def Release(self, request: lease_pb2.ReleaseRequest, context: Any) -> lease_pb2.ReleaseResponse:
        self.released.append(request.fencing_token)
        self.tell(LOST)
        return lease_pb2.ReleaseResponse()

    def tell(self, state: lease_pb2.KeepAliveResponse.State.ValueType, *, seq: int = 1) -> None:
        """Push a state."""
        self.pushes.put_nowait(lease_pb2.KeepAliveResponse(state=state, validity=validity(seq)))


def validity(seq: int = 1, ahead_ns: int = 0) -> lease_pb2.LeaseValidity:
    until = boottime_ns() + ahead_ns + 60_000_000_000
    return lease_pb2.LeaseValidity(lease_seq=seq, valid_until_boottime_ns=until, boot_id="here")


class AheadClock:
    """The clock of the host, which a test can set forward."""

    ahead_ns = 0

    def __call__(self) -> int:
        return boottime_ns() + self.ahead_ns


class BlockingConsensus(pb_grpc.LeaseServiceServicer):
    """Answers checks in threads: the lease is valid for another minute."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns

    def KeepAlive(
        self, request_iterator: Iterator[lease_pb2.KeepAliveRequest], context: Any
    ) -> Iterator[lease_pb2.KeepAliveResponse]:
        until = self._clock_ns() + 60_000_000_000
        validity = lease_pb2.LeaseValidity(lease_seq=1, valid_until_boottime_ns=until, boot_id="here")
        yield lease_pb2.KeepAliveResponse(state=LIVE, validity=validity)


@contextmanager
def checked(holder: LeaseHolder, clock_ns: Callable[[], int]) -> Iterator[None]:
    """Let a thread check the lease."""
    server = grpc.server(ThreadPoolExecutor(1))
    pb_grpc.add_LeaseServiceServicer_to_server(BlockingConsensus(clock_ns), server)  # type: ignore[abstract]
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    checks = LeaseChecks(holder, lambda: grpc.insecure_channel(f"127.0.0.1:{port}"))
    checks.start()
    try:
        yield
    finally:
        checks.stop()
        server.stop(None)


@asynccontextmanager
async def held(
    *, able: bool = True, clock_ns: Callable[[], int] = boottime_ns, may_rest: bool = False
) -> AsyncIterator[tuple[Consensus, LeaseHolder, list[bool]]]:
    """A holder that holds the lease under token 41, and what it told about changes."""
    consensus, changes = Consensus(), list[bool]()
    server = grpc.aio.server()
    pb_grpc.add_LeaseServiceServicer_to_server(consensus, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        holder = LeaseHolder(
            ConsensusClient(channel),
            SESSION,
            "here",
            clock_ns,
            changed=lambda: changes.append(holder.live),
            able=lambda: able,
            may_rest=lambda: may_rest,
        )
        running = asyncio.create_task(holder.run())
        holder.note_leadership(leads=True)
        await eventually(lambda: holder.live and consensus.heard, within=5)
        try:
            yield consensus, holder, changes
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
    await server.stop(None)


async def test_pushed_lease_is_live_and_guards_work_under_its_token() -> None:
    async with held() as (_, holder, changes):
        guard = holder.guard()
        assert guard is not None
        assert guard.token == 41
        assert guard.why_lost() == ""
        assert changes == [True]


async def test_lease_stays_valid_while_the_event_loop_is_busy() -> None:
    clock = AheadClock()
    async with held(clock_ns=clock) as (_, holder, _changes):
        guard = holder.guard()
        assert guard is not None
        with checked(holder, clock):
            clock.ahead_ns = 61_000_000_000
            assert guard.why_lost() == "the lease has expired"
            await eventually(lambda: guard.why_lost() == "" or holder.in_use is not None, within=5)
            deadline = time.monotonic() + 5
            while guard.why_lost() and time.monotonic() < deadline:
                pass  # The event loop reads no stream meanwhile.
            assert guard.why_lost() == ""


async def test_work_can_start_while_the_stream_is_late() -> None:
    clock = AheadClock()
    async with held(clock_ns=clock) as (_, holder, _changes):
        assert holder.live
        assert holder.in_use is None, "nothing is checked while the stream is on time"
        with checked(holder, clock):
            clock.ahead_ns = 61_000_000_000
            await eventually(holder.guard, within=10)


async def test_lost_lease_stops_work_and_another_one_is_acquired() -> None:
    async with held() as (consensus, holder, changes):
        guard = holder.guard()
        assert guard is not None
        holder.note_leadership(leads=False)
        consensus.tell(LOST)
        await eventually(lambda: not holder.live, within=2)  # Silence alone would show it after three seconds.
        assert guard.why_lost()
        assert changes == [True, False]
        holder.note_leadership(leads=True)
        await eventually(lambda: holder.live, within=5)
        assert "token 57" in guard.why_lost()


async def test_lapse_is_told_and_ends_work_that_began_before_it() -> None:
    async with held() as (consensus, holder, changes):
        guard = holder.guard()
        assert guard is not None
        consensus.tell(LIVE, seq=2)
        await eventually(lambda: guard.why_lost(), within=5)
        assert holder.live
        assert changes == [True, True]


async def test_draining_lease_allows_what_runs_begins_nothing_and_is_given_back() -> None:
    async with held() as (consensus, holder, changes):
        guard = holder.guard()
        assert guard is not None
        consensus.tokens.clear()  # Nothing is granted while leadership is handed over.
        consensus.tell(DRAINING)
        await eventually(lambda: holder.draining, within=5)
        guard.check(1_000_000)
        assert holder.guard() is None
        assert changes == [True, True]
        holder.schedule_release()
        await eventually(lambda: consensus.released == [41], within=5)
        assert not holder.live
        assert not holder.draining


async def test_abandoned_handover_leaves_the_lease_as_it_was() -> None:
    async with held() as (consensus, holder, _):
        guard = holder.guard()
        assert guard is not None
        consensus.tell(DRAINING)
        await eventually(lambda: holder.draining, within=5)
        consensus.tell(LIVE)
        await eventually(lambda: not holder.draining, within=5)
        assert guard.why_lost() == ""
        assert holder.guard() is not None


async def test_holder_that_cannot_do_its_work_says_so() -> None:
    async with held(able=False) as (consensus, _, _):
        assert {(heard.fencing_token, heard.not_ready) for heard in consensus.heard} == {(41, True)}


async def test_lease_at_rest_lets_work_start_but_allows_no_statement_before_its_extension() -> None:
    clock = AheadClock()
    async with held(clock_ns=clock, may_rest=True) as (consensus, holder, _):
        clock.ahead_ns = 3_000_000_000
        await eventually(lambda: consensus.heard[-1].at_rest, within=10)
        clock.ahead_ns = consensus.granted.valid_until_boottime_ns - boottime_ns()
        guard = holder.guard()
        assert guard is not None
        with pytest.raises(LeaseLost):
            guard.check(0)
        await eventually(lambda: not consensus.heard[-1].at_rest, within=10)
        consensus.pushes.put_nowait(lease_pb2.KeepAliveResponse(state=LIVE, validity=validity(ahead_ns=clock.ahead_ns)))
        await await_valid_lease(guard)
        guard.check(0)


async def test_lease_at_rest_is_not_live_once_its_extensions_stop() -> None:
    clock = AheadClock()
    async with held(clock_ns=clock, may_rest=True) as (consensus, holder, _):
        clock.ahead_ns = 3_000_000_000
        await eventually(lambda: consensus.heard[-1].at_rest, within=10)
        clock.ahead_ns = 62_000_000_000
        assert not holder.live
