"""Calls that a follower forwards to the leader (P4)."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from primacy.consensus.v1 import journal_pb2, journal_pb2_grpc, raft_pb2, raft_pb2_grpc

from lab.eventually import eventually
from services.consensus.assemble import carrying
from services.consensus.core.errors import MemberDoesNotLead, OutcomeUnknown, RecoveryClosed
from services.consensus.server import ERRORS
from services.consensus.transport.forward import MAX_CALLS, Forwarder, ForwardHandler, MethodTable
from services.consensus.transport.grpc_transport import SERVER_OPTIONS
from services.consensus.transport.snapshot_transfer import Route
from services.shared.runtime.errors import InvalidField, NoLeader
from services.shared.runtime.rpc.forwarding import NEVER, Forwarded, ForwardInterceptor
from services.shared.runtime.rpc.grpc_server import ErrorInterceptor
from services.shared.runtime.security.callers import SERVICE, Caller, current_caller, set_caller
from services.shared.runtime.security.roles import Role

DOMAIN = "consensus.primacy"
RECORD = "/primacy.consensus.v1.JournalService/RecordStep"


# A follower and a leader in this process, over a connection.


def partial(kind: Any, *facts: Any) -> Any:
    """Return a servicer that has only some methods of its service."""
    return kind(*facts)


class Journal(journal_pb2_grpc.JournalServiceServicer):
    """Records steps, or refuses as it is told to."""

    def __init__(self) -> None:
        self.refusal: Exception | None = None
        self.begun: list[bytes] = []
        self.abandoned: list[bytes] = []
        self.recorded: list[bytes] = []
        self.callers: dict[bytes, str] = {}
        self.gate = asyncio.Event()
        self.gate.set()

    async def RecordStep(self, request: journal_pb2.RecordStepRequest, context: Any) -> journal_pb2.RecordStepResponse:
        self.begun.append(request.step.data)
        if request.step.data != b"fast":
            try:
                await self.gate.wait()
            except asyncio.CancelledError:
                self.abandoned.append(request.step.data)
                raise
        if self.refusal is not None:
            raise self.refusal
        self.recorded.append(request.step.data)
        self.callers[request.step.data] = current_caller().name
        return journal_pb2.RecordStepResponse(log_index=len(self.recorded), step_count=1)


class RaftSide(raft_pb2_grpc.RaftServiceServicer):
    """Serves `Forward` only."""

    def __init__(self, desk: ForwardHandler) -> None:
        self._desk = desk

    async def Forward(
        self, request_iterator: AsyncIterator[raft_pb2.ForwardRequest], context: Any
    ) -> AsyncIterator[raft_pb2.ForwardResponse]:
        hello = await anext(request_iterator)
        assert hello.hello.member_id == 1
        async for call in request_iterator:
            yield await self._desk.answer(call)


class Pair:
    """A leader's journal, and a follower that carries calls to it."""

    def __init__(self) -> None:
        self.journal = partial(Journal)
        self.methods = MethodTable()
        journal_pb2_grpc.add_JournalServiceServicer_to_server(self.journal, self.methods.as_server)
        self.indexes: list[int | Exception] = []
        self.leader = 2

    async def start(self) -> None:
        self.server = grpc.aio.server(options=SERVER_OPTIONS)
        raft = partial(RaftSide, ForwardHandler(self.methods, self._read_index, DOMAIN, ERRORS))
        raft_pb2_grpc.add_RaftServiceServicer_to_server(raft, self.server)
        port = self.server.add_insecure_port("127.0.0.1:0")
        await self.server.start()

        def connect() -> grpc.aio.Channel:
            return grpc.aio.insecure_channel(f"127.0.0.1:{port}")

        def route(member_id: int) -> Route | None:
            return Route(self.channel, raft_pb2.Hello(member_id=1)) if member_id == 2 else None

        self.connect, self.channel = connect, connect()
        self.forwarder = Forwarder(lambda: self.leader, route)

    async def stop(self) -> None:
        await self.channel.close()
        await self.server.stop(None)

    async def _read_index(self, within_s: float) -> int:
        index = self.indexes.pop(0)
        if isinstance(index, Exception):
            raise index
        return index


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    """Running."""
    made = Pair()
    await made.start()
    yield made
    await made.stop()


def step(data: bytes) -> journal_pb2.RecordStepRequest:
    record = journal_pb2.StepRecord(number=1, phase=journal_pb2.StepRecord.PHASE_INTENT, data=data)
    return journal_pb2.RecordStepRequest(recovery_id=str(uuid.UUID(int=1)), fencing_token=1, step=record)


async def carry(pair: Pair, data: bytes, within_s: float = 5) -> journal_pb2.RecordStepResponse:
    response = await pair.forwarder.call(RECORD, step(data).SerializeToString(), within_s)
    return journal_pb2.RecordStepResponse.FromString(response)


async def test_call_is_answered_by_the_leader(pair: Pair) -> None:
    answers = await asyncio.gather(*(carry(pair, b"%d" % number) for number in range(50)))
    assert sorted(answer.log_index for answer in answers) == list(range(1, 51))
    assert sorted(pair.journal.recorded) == sorted(b"%d" % number for number in range(50))


async def test_leader_knows_the_caller_of_each_call(pair: Pair) -> None:
    async def carry_for(name: str) -> None:
        set_caller(Caller(name, "10.1.0.7:1234", Role.OPERATOR))
        await carry(pair, name.encode())

    await asyncio.gather(carry_for("cert:ann"), carry_for("unix:bob"), carry(pair, b"own"))
    assert pair.journal.callers == {b"cert:ann": "cert:ann", b"unix:bob": "unix:bob", b"own": SERVICE.name}


async def test_refusal_of_the_leader_comes_back_whole(pair: Pair) -> None:
    pair.journal.refusal = RecoveryClosed("r")
    with pytest.raises(Forwarded) as refused:
        await carry(pair, b"x")
    assert refused.value.status.message == "recovery r is closed"
    assert len(refused.value.status.details) == 1


async def test_mistake_of_the_leader_shows_no_text(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    pair.journal.refusal = RuntimeError("secret")
    with pytest.raises(Forwarded) as refused:
        await carry(pair, b"x")
    assert "secret" not in refused.value.status.message
    assert "rpc.failed" in caplog.text


@pytest.mark.parametrize("method", ["/primacy.consensus.v1.LeaseService/Acquire", "/nonsense", "x"])
async def test_what_is_not_offered_is_not_called(pair: Pair, method: str) -> None:
    with pytest.raises(Forwarded) as refused:
        await pair.forwarder.call(method, b"", 5)
    assert refused.value.status.code == grpc.StatusCode.UNIMPLEMENTED.value[0]


async def test_nobody_to_carry_to_means_that_nothing_happened(pair: Pair) -> None:
    pair.leader = 0
    with pytest.raises(NoLeader):
        await carry(pair, b"x")


async def test_lost_leader_leaves_the_outcome_open(pair: Pair) -> None:
    pair.journal.gate.clear()
    call = asyncio.ensure_future(carry(pair, b"x"))
    waiting = asyncio.ensure_future(carry(pair, b"slow", 0.2))
    with pytest.raises(OutcomeUnknown):
        await waiting
    await pair.server.stop(None)
    with pytest.raises(OutcomeUnknown):
        await call


async def test_connection_that_ends_leaves_the_outcome_open_and_the_next_one_is_used(pair: Pair) -> None:
    """`PeerStream` closes its channel and opens another."""
    pair.journal.gate.clear()
    call = asyncio.ensure_future(carry(pair, b"1"))
    await eventually(lambda: pair.journal.begun, within=5)
    await pair.channel.close()
    with pytest.raises(OutcomeUnknown):
        await call
    pair.channel = pair.connect()
    await carry(pair, b"fast")
    assert pair.journal.recorded == [b"fast"]


async def test_slow_call_does_not_hold_others_up(pair: Pair) -> None:
    pair.journal.gate.clear()
    slow = asyncio.ensure_future(carry(pair, b"slow"))
    await eventually(lambda: pair.journal.begun, within=5)
    await carry(pair, b"fast")
    pair.journal.gate.set()
    await slow
    assert pair.journal.recorded == [b"fast", b"slow"]


async def test_caller_with_too_many_open_calls_waits(pair: Pair) -> None:
    pair.journal.gate.clear()
    # The deadline includes the wait for a turn, so that of the last call has to cover all others.
    calls = [asyncio.ensure_future(carry(pair, b"%d" % number, within_s=60)) for number in range(9 * MAX_CALLS)]
    await eventually(lambda: len(pair.journal.begun) == MAX_CALLS, within=5)
    pair.journal.gate.set()
    await asyncio.gather(*calls)
    assert len(pair.journal.recorded) == 9 * MAX_CALLS


async def test_abandoned_call_ends(pair: Pair) -> None:
    pair.journal.gate.clear()
    call = asyncio.ensure_future(carry(pair, b"x"))
    await eventually(lambda: pair.journal.begun, within=5)
    call.cancel()
    await eventually(lambda: pair.journal.abandoned, within=5)
    assert call.cancelled()


async def test_read_index_comes_from_the_leader(pair: Pair) -> None:
    pair.indexes = [17, NoLeader()]
    assert await pair.forwarder.read_index(5) == 17
    with pytest.raises(NoLeader):
        await pair.forwarder.read_index(5)


# The follower's API.


class Follower(journal_pb2_grpc.JournalServiceServicer):
    """Refuses everything, because another member leads."""

    def __init__(self) -> None:
        self.refusal: Exception = MemberDoesNotLead("node2", "n2:14054", "")

    async def RecordStep(self, request: journal_pb2.RecordStepRequest, context: Any) -> journal_pb2.RecordStepResponse:
        raise self.refusal


@pytest.fixture
async def stub(pair: Pair) -> AsyncIterator[tuple[Any, Follower]]:
    """A caller of a follower's API."""
    follower = partial(Follower)
    services = frozenset({"primacy.consensus.v1.JournalService"})
    server = grpc.aio.server(
        interceptors=(ErrorInterceptor(DOMAIN, ERRORS), ForwardInterceptor(carrying(pair.forwarder.call), 5, services))
    )
    journal_pb2_grpc.add_JournalServiceServicer_to_server(follower, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield journal_pb2_grpc.JournalServiceStub(channel), follower
    await server.stop(None)


Client = tuple[Any, Follower]


async def test_write_on_a_follower_is_carried_to_the_leader(pair: Pair, stub: Client) -> None:
    assert (await stub[0].RecordStep(step(b"x"), timeout=5)).log_index == 1
    assert pair.journal.recorded == [b"x"]


async def test_caller_that_follows_the_leader_itself_is_refused(pair: Pair, stub: Client) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match="call node2"):
        await stub[0].RecordStep(step(b"x"), timeout=5, metadata=(NEVER,))
    assert pair.journal.recorded == []


async def test_other_refusals_of_a_follower_stand(pair: Pair, stub: Client) -> None:
    stub[1].refusal = InvalidField("step", "is wrong")
    with pytest.raises(grpc.aio.AioRpcError, match="step: is wrong"):
        await stub[0].RecordStep(step(b"x"), timeout=5)
    assert pair.journal.recorded == []


async def test_leaders_refusal_reaches_the_caller(pair: Pair, stub: Client) -> None:
    pair.journal.refusal = RecoveryClosed("r")
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await stub[0].RecordStep(step(b"x"), timeout=5)
    assert refused.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert refused.value.details() == "recovery r is closed"


async def test_leader_that_has_ceased_to_lead_does_not_pass_the_call_on(pair: Pair, stub: Client) -> None:
    pair.journal.refusal = MemberDoesNotLead("node3", "n3:14054", "")
    with pytest.raises(grpc.aio.AioRpcError, match="call node3"):
        await stub[0].RecordStep(step(b"x"), timeout=5)
