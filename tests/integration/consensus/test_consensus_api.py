"""The API of a running group, call by call."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import duration_pb2
from google.protobuf.message import Message
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import journal_pb2, lease_pb2, primary_pb2, raft_pb2, registry_pb2, state_pb2
from primacy.consensus.v1 import raft_pb2_grpc as pb_grpc

from lab.eventually import eventually
from lab.nodes.consensus_group import (
    LEASE,
    STEADY,
    Group,
    MemberProcess,
    acquire,
    consensus_group,
    health,
    new_id,
    read,
    register,
)
from services.consensus.core.state.journal import MAX_CLOSED
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.progress import QUIET
from services.shared.runtime.rpc.status import RemoteError, parse_error
from services.shared.topology.convert import key_from_proto
from tests.integration.consensus.operating import reaches

pytestmark = pytest.mark.asyncio(loop_scope="module")

ELECTION_MIN_MS = 2_000
"""Of `STEADY`; no leader lease is longer."""


async def refusal(call: Awaitable[Any]) -> RemoteError:
    """Return how a call was refused."""
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await call
    return parse_error(refused.value)


@contextlib.asynccontextmanager
async def held_lease(group: Group) -> AsyncIterator[tuple[MemberProcess, int]]:
    """Hold the lease `recovery` beside the leader; gives the leader and the token, and releases it at the end."""
    leader = await group.leader()
    session = new_id()

    async def granted() -> int:
        return (await acquire(leader, session)).lease.fencing_token

    token = await eventually(granted, within=5, retry_on=grpc.aio.AioRpcError)
    stream = leader.leases.KeepAlive()
    keeper = asyncio.create_task(_keep(stream, session, token))
    try:
        yield leader, token
    finally:
        keeper.cancel()
        stream.cancel()
        await leader.leases.Release(
            lease_pb2.ReleaseRequest(name=LEASE, session_id=session, fencing_token=token), timeout=5
        )


async def _keep(stream: Any, session: str, token: int) -> None:
    while True:
        await stream.write(lease_pb2.KeepAliveRequest(name=LEASE, session_id=session, fencing_token=token))
        await asyncio.sleep(0.2)


def publication(
    token: int, cluster_id: str, host: str, *, recovery_id: str = "", alias: str = ""
) -> state_pb2.PublishPrimaryRequest:
    return state_pb2.PublishPrimaryRequest(
        request_id=new_id(),
        fencing_token=token,
        cluster_id=cluster_id,
        alias=alias or cluster_id,
        endpoint=f"{host}:3306",
        server_uuid=new_id(),
        recovery_id=recovery_id,
    )


def step(
    recovery_id: str, token: int, number: int, phase: journal_pb2.StepRecord.Phase.ValueType
) -> journal_pb2.RecordStepRequest:
    return journal_pb2.RecordStepRequest(
        recovery_id=recovery_id,
        fencing_token=token,
        step=journal_pb2.StepRecord(number=number, phase=phase, data=b"step"),
    )


# Group.


async def test_all_members_agree_on_the_leader(group: Group) -> None:
    leader = await group.leader()
    status = await leader.status()
    assert (status.role, status.quorum_have, status.quorum_need) == (pb.ROLE_LEADER, 3, 2)
    assert [peer.member.name for peer in status.peers] == ["node1", "node2", "node3"]
    assert 0 < status.leader_lease_valid_for.ToMilliseconds() <= ELECTION_MIN_MS
    assert not status.blockers
    for follower in group.others(leader):
        view = await follower.status()
        assert (view.role, view.term, view.leader.name) == (pb.ROLE_FOLLOWER, status.term, leader.name)
        assert not view.HasField("leader_lease_valid_for")


async def test_leader_is_watched_from_any_member(group: Group) -> None:
    leader = await group.leader()
    for member in group.members:
        stream = member.group.WatchLeader(pb.WatchLeaderRequest())
        first = last = await read(stream)
        assert first.leader.name == leader.name
        assert first.leads_with_lease is (member is leader)
        assert not first.progress
        while not last.progress:  # The group may still record whose store is whose.
            last = await read(stream)
        stream.cancel()
        assert (last.leader.member_id, last.term) == (first.leader.member_id, first.term)


async def test_health_names_the_leader(group: Group) -> None:
    leader = await group.leader()
    for member in group.members:
        assert await health(member)
        assert await health(member, "primacy.leader") is (member is leader)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        pytest.param({"group_id": "another"}, "this is group", id="another-group"),
        pytest.param({"to_member_id": 9}, "not 9", id="meant-for-another-member"),
        pytest.param({"member_id": 9}, "invalid id", id="stranger"),
        pytest.param({"protocol_min": 7, "protocol_max": 9}, "protocol 7..9", id="another-protocol"),
    ],
)
async def test_stranger_is_refused_before_any_message(group: Group, change: dict[str, Any], says: str) -> None:
    member = group.member(1)
    facts: dict[str, Any] = {"protocol_min": 1, "protocol_max": 1, "member_id": 2, "to_member_id": 1, **change}
    async with open_channel(f"127.0.0.1:{member.raft_port}") as channel:
        stub = pb_grpc.RaftServiceStub(channel)
        vote = await refusal(stub.Vote(raft_pb2.VoteRequest(hello=raft_pb2.Hello(**facts), term=99), timeout=2))
        stream = stub.Append()
        await stream.write(raft_pb2.AppendRequest(hello=raft_pb2.Hello(**facts)))
        append = await refusal(read(stream))
    assert vote.reason == append.reason == "PEER_REFUSED"
    if "group_id" in change or "protocol_min" in change:
        assert says in vote.message
    assert (await member.status()).term < 99


# Leases.


async def test_lease_is_granted_once(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        taken = await refusal(acquire(leader))
        assert taken.code is grpc.StatusCode.FAILED_PRECONDITION
        assert taken.reason == "LEASE_HELD"
        assert taken.metadata["fencing_token"] == str(token)
        holder = await acquire(leader, taken.metadata["session_id"])
        assert holder.lease.fencing_token == token
        assert [lease.fencing_token for lease in (await leader.status()).leases] == [token]


async def test_follower_names_the_leader_and_its_services(group: Group) -> None:
    leader = await group.leader()
    for follower in group.others(leader):
        for call in (
            acquire(follower),
            register(follower, 1, forward=False),
            follower.leases.Check(lease_pb2.CheckRequest(name="x", fencing_token=1)),
        ):
            refused = await refusal(call)
            assert refused.code is grpc.StatusCode.FAILED_PRECONDITION
            assert refused.reason == "NOT_LEADER"
            assert refused.metadata == {
                "leader": leader.name,
                "endpoint": leader.api_endpoint,
                "recovery_endpoint": f"recovery-{leader.member_id}:14053",
            }


async def test_check_tells_the_newest_token_from_older_ones(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        good = await leader.leases.Check(lease_pb2.CheckRequest(name=LEASE, fencing_token=token), timeout=5)
        assert 0 < good.validity.valid_for.ToMilliseconds() <= ELECTION_MIN_MS
        stale = await refusal(
            leader.leases.Check(lease_pb2.CheckRequest(name=LEASE, fencing_token=token - 1), timeout=5)
        )
        assert stale.code is grpc.StatusCode.ABORTED
        assert stale.reason == "STALE_FENCING_TOKEN"
        assert stale.metadata == {"newest": str(token), "offered": str(token - 1)}


async def test_kept_lease_is_extended_at_each_round_and_lost_at_release(group: Group) -> None:
    leader = await group.leader()
    session = new_id()
    token = (await acquire(leader, session)).lease.fencing_token
    stream = leader.leases.KeepAlive()
    await stream.write(lease_pb2.KeepAliveRequest(name=LEASE, session_id=session, fencing_token=token))
    pushes = [await read(stream) for _ in range(4)]
    ends = [push.validity.valid_until_boottime_ns for push in pushes]
    assert all(push.state == lease_pb2.KeepAliveResponse.STATE_LIVE for push in pushes)
    assert ends == sorted(set(ends))
    assert len({push.validity.lease_seq for push in pushes}) == 1

    await leader.leases.Release(
        lease_pb2.ReleaseRequest(name=LEASE, session_id=session, fencing_token=token), timeout=5
    )
    await reaches(stream, lease_pb2.KeepAliveResponse.STATE_LOST)


@pytest.mark.parametrize("broken", [pytest.param(True, id="stream-broken"), pytest.param(False, id="silent")])
async def test_session_that_is_not_heard_loses_its_lease(tmp_path: Path, broken: bool) -> None:
    async with consensus_group(tmp_path, 1, extra={**STEADY, "session_ttl": "600ms"}) as group:
        leader = await group.start()
        session = new_id()
        token = (await acquire(leader, session)).lease.fencing_token
        stream = leader.leases.KeepAlive()
        await stream.write(lease_pb2.KeepAliveRequest(name=LEASE, session_id=session, fencing_token=token))
        await read(stream)
        if broken:
            stream.cancel()

        async def granted_to_another() -> int:
            other = new_id()
            newer = (await acquire(leader, other)).lease.fencing_token
            await leader.leases.Release(
                lease_pb2.ReleaseRequest(name=LEASE, session_id=other, fencing_token=newer), timeout=5
            )
            return newer

        newer = await eventually(granted_to_another, within=5, retry_on=grpc.aio.AioRpcError)
        assert newer > token
        stream.cancel()


async def test_token_of_another_session_keeps_nothing_alive(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        stream = leader.leases.KeepAlive()
        await stream.write(lease_pb2.KeepAliveRequest(name=LEASE, session_id=new_id(), fencing_token=token))
        assert (await refusal(read(stream))).reason == "STALE_FENCING_TOKEN"


# Journal.


async def test_recovery_from_registration_to_close(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        record = await register(leader, token)
        for phase in (journal_pb2.StepRecord.PHASE_INTENT, journal_pb2.StepRecord.PHASE_DONE):
            written = await leader.journal.RecordStep(step(record.recovery_id, token, 1, phase), timeout=5)
        assert written.step_count == 1
        closing = journal_pb2.CloseRecoveryRequest(
            recovery_id=record.recovery_id, fencing_token=token, data=b"ended", successful=True
        )
        closed = (await leader.journal.CloseRecovery(closing, timeout=5)).record
        assert (closed.open, closed.data) == (False, b"ended")
        assert [(each.number, each.phase, each.data) for each in closed.steps] == [
            (1, journal_pb2.StepRecord.PHASE_DONE, b"step")
        ]
        assert closed.steps[0].HasField("end_time")
        for member in group.members:

            async def replicated(member: MemberProcess = member) -> bool:
                request = journal_pb2.GetRecordRequest(recovery_id=record.recovery_id)
                return (await member.journal.GetRecord(request, timeout=5)).record == closed

            await eventually(replicated, within=5, retry_on=grpc.aio.AioRpcError)


async def test_first_steps_come_with_the_registration(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        request = journal_pb2.RegisterRecoveryRequest(
            recovery_id=new_id(),
            fencing_token=token,
            cluster_id=new_id(),
            failed_instance="db1:3306",
            steps=[
                journal_pb2.StepRecord(
                    number=1, phase=journal_pb2.StepRecord.PHASE_INTENT, hold=duration_pb2.Duration(seconds=2)
                )
            ],
        )
        record = (await leader.journal.RegisterRecovery(request, timeout=5)).record
        assert [each.hold.seconds for each in record.steps] == [2]
        further = step(record.recovery_id, token, 1, journal_pb2.StepRecord.PHASE_DONE)
        further.more_steps.add(number=2, phase=journal_pb2.StepRecord.PHASE_INTENT)
        assert (await leader.journal.RecordStep(further, timeout=5)).step_count == 2


async def test_second_recovery_of_a_cluster_learns_who_has_it(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        record = await register(leader, token)
        refused = await refusal(register(leader, token, cluster_id=record.cluster_id))
        assert refused.code is grpc.StatusCode.FAILED_PRECONDITION
        assert refused.reason == "RECOVERY_OPEN"
        assert refused.metadata["recovery_id"] == record.recovery_id
        again = await register(leader, token, cluster_id=record.cluster_id, recovery_id=record.recovery_id)
        assert again == record


async def test_recent_success_blocks_and_says_until_when(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        record = await register(leader, token)
        closing = journal_pb2.CloseRecoveryRequest(recovery_id=record.recovery_id, fencing_token=token, successful=True)
        await leader.journal.CloseRecovery(closing, timeout=5)
        request = journal_pb2.RegisterRecoveryRequest(
            recovery_id=new_id(),
            fencing_token=token,
            cluster_id=record.cluster_id,
            failed_instance="db2:3306",
            block_period=duration_pb2.Duration(seconds=3600),
        )
        refused = await refusal(leader.journal.RegisterRecovery(request, timeout=5))
        assert refused.reason == "ANTI_FLAPPING"
        assert refused.metadata["recovery_id"] == record.recovery_id
        assert "T" in refused.metadata["until"]


async def test_newer_holder_adopts_and_the_older_token_is_void(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        record = await register(leader, token)
    async with held_lease(group) as (leader, newer):
        stale = await refusal(
            leader.journal.RecordStep(
                step(record.recovery_id, token, 1, journal_pb2.StepRecord.PHASE_INTENT), timeout=5
            )
        )
        assert stale.reason == "STALE_FENCING_TOKEN"
        early = await refusal(
            leader.journal.RecordStep(
                step(record.recovery_id, newer, 1, journal_pb2.StepRecord.PHASE_INTENT), timeout=5
            )
        )
        assert early.reason == "STALE_FENCING_TOKEN"
        adoption = journal_pb2.AdoptRecoveryRequest(recovery_id=record.recovery_id, fencing_token=newer)
        adopted = (await leader.journal.AdoptRecovery(adoption, timeout=5)).record
        assert adopted.fencing_token == newer
        await leader.journal.RecordStep(
            step(record.recovery_id, newer, 1, journal_pb2.StepRecord.PHASE_INTENT), timeout=5
        )


async def test_records_are_listed_in_pages_newest_first(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        made = [(await register(leader, token)).recovery_id for _ in range(3)]
        listed: list[str] = []
        request = journal_pb2.ListRecordsRequest(page_size=1, only_open=True)
        while len(listed) < 3:
            page = await leader.journal.ListRecords(request, timeout=5)
            listed += [record.recovery_id for record in page.records if record.recovery_id in made]
            request.page_token = page.next_page_token
        times = [
            (await leader.journal.GetRecord(journal_pb2.GetRecordRequest(recovery_id=each))).record.register_time
            for each in listed
        ]
        assert set(listed) == set(made)
        assert [time.ToMicroseconds() for time in times] == sorted((t.ToMicroseconds() for t in times), reverse=True)
        broken = await refusal(
            leader.journal.ListRecords(journal_pb2.ListRecordsRequest(page_token="bm9uZQ=="), timeout=5)
        )
        assert broken.metadata["field"] == "page_token"


async def test_follower_streams_records_whole(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        follower = group.others(leader)[0]
        before = await register(leader, token)

        async def known() -> journal_pb2.GetRecordResponse:
            return await follower.journal.GetRecord(
                journal_pb2.GetRecordRequest(recovery_id=before.recovery_id), timeout=5
            )

        await eventually(known, within=5, retry_on=grpc.aio.AioRpcError)
        stream = follower.journal.WatchRecords(journal_pb2.WatchRecordsRequest())
        first = await read(stream)
        assert before.recovery_id in {record.recovery_id for record in first.changed}
        closed = follower.journal.WatchRecords(journal_pb2.WatchRecordsRequest(only_closed=True))
        assert before.recovery_id not in {record.recovery_id for record in (await read(closed)).changed}
        await leader.journal.RecordStep(
            step(before.recovery_id, token, 1, journal_pb2.StepRecord.PHASE_INTENT), timeout=5
        )

        async def changed() -> bool:
            update = await read(stream)
            return [len(record.steps) for record in update.changed] == [1] and update.revision > first.revision

        await eventually(changed, within=5)
        stream.cancel()
        closing = journal_pb2.CloseRecoveryRequest(recovery_id=before.recovery_id, fencing_token=token, data=b"ended")
        await leader.journal.CloseRecovery(closing, timeout=5)

        async def told_as_closed() -> bool:
            return [record.open for record in (await read(closed)).changed] == [False]

        await eventually(told_as_closed, within=5)
        closed.cancel()


# Directory.


async def test_epoch_grows_with_each_recovery(group: Group) -> None:
    cluster_id = new_id()
    async with held_lease(group) as (leader, token):
        found = (await leader.state.PublishPrimary(publication(token, cluster_id, "db1"), timeout=5)).primary
        again = (await leader.state.PublishPrimary(publication(token, cluster_id, "db9"), timeout=5)).primary
        request = publication(token, cluster_id, "db2", recovery_id=new_id())
        made = (await leader.state.PublishPrimary(request, timeout=5)).primary
        repeated = (await leader.state.PublishPrimary(request, timeout=5)).primary
        assert (found.epoch, key_from_proto(found.endpoint).host) == (1, "db1")
        assert again == found
        assert (made.epoch, made.endpoint, made.former[0].endpoint) == (2, "db2:3306", "db1:3306")
        assert repeated == made
        request.endpoint = "db3:3306"
        reused = await refusal(leader.state.PublishPrimary(request, timeout=5))
        assert reused.reason == "REQUEST_ID_REUSED"


async def test_primary_is_found_by_id_and_alias_on_any_member(group: Group) -> None:
    cluster_id = new_id()
    async with held_lease(group) as (leader, token):
        await leader.state.PublishPrimary(publication(token, cluster_id, "db1", alias=f"shop-{cluster_id}"), timeout=5)
        newest = primary_pb2.GetPrimaryRequest(cluster=cluster_id)
        assert (await leader.primary_service.GetPrimary(newest, timeout=5)).primary.epoch == 1
        for follower in group.others(leader):
            assert (await follower.primary_service.GetPrimary(newest, timeout=5)).primary.epoch == 1

            async def found(member: MemberProcess = follower) -> primary_pb2.GetPrimaryResponse:
                return await member.primary_service.GetPrimary(
                    primary_pb2.GetPrimaryRequest(cluster=f"shop-{cluster_id}", allow_stale=True), timeout=5
                )

            response = await eventually(found, within=5, retry_on=grpc.aio.AioRpcError)
            assert response.primary.cluster_id == cluster_id
            assert response.HasField("staleness")
        unknown = await refusal(
            leader.primary_service.GetPrimary(primary_pb2.GetPrimaryRequest(cluster="nobody"), timeout=5)
        )
        assert (unknown.code, unknown.reason) == (grpc.StatusCode.NOT_FOUND, "CLUSTER_UNKNOWN")


async def test_follower_streams_the_directory(group: Group) -> None:
    cluster_id = new_id()
    async with held_lease(group) as (leader, token):
        stream = group.others(leader)[0].primary_service.WatchPrimaries(primary_pb2.WatchPrimariesRequest())
        await read(stream)
        await leader.state.PublishPrimary(publication(token, cluster_id, "db1"), timeout=5)

        async def told() -> bool:
            return cluster_id in {primary.cluster_id for primary in (await read(stream)).changed}

        await eventually(told, within=5)

        async def progress() -> bool:
            update = await read(stream)
            return not update.changed and update.staleness.ToMilliseconds() < 1_000

        await eventually(progress, within=5)
        stream.cancel()


async def test_drain_is_reported_after_its_deadline(group: Group) -> None:
    cluster_id = new_id()
    async with held_lease(group) as (leader, token):
        await leader.state.PublishPrimary(publication(token, cluster_id, "db1"), timeout=5)
        record = await register(leader, token, cluster_id=cluster_id)
        intent = step(record.recovery_id, token, 1, journal_pb2.StepRecord.PHASE_INTENT)
        intent.drain.FromMilliseconds(1)
        await leader.journal.RecordStep(intent, timeout=5)

        async def is_overdue() -> bool:
            request = primary_pb2.GetPrimaryRequest(cluster=cluster_id)
            primary = (await leader.primary_service.GetPrimary(request, timeout=5)).primary
            return primary.HasField("drain") and not primary.drain.remaining.ToMilliseconds()

        await eventually(is_overdue, within=10)
        closing = journal_pb2.CloseRecoveryRequest(recovery_id=record.recovery_id, fencing_token=token, data=b"ended")
        await leader.journal.CloseRecovery(closing, timeout=5)
        assert not await is_overdue()


async def test_primary_is_told_under_the_name_that_its_cluster_was_given(group: Group) -> None:
    cluster_id, name = new_id(), f"named-{new_id()}"
    async with held_lease(group) as (leader, token):
        await leader.state.PublishPrimary(publication(token, cluster_id, "db1", alias="db1:3306"), timeout=5)
        stream = leader.primary_service.WatchPrimaries(primary_pb2.WatchPrimariesRequest())
        await read(stream)
        naming = registry_pb2.SetClusterNameRequest(request_id=new_id(), owner="ada", cluster=cluster_id, alias=name)
        await leader.registry.SetClusterName(naming, timeout=5)

        async def told() -> bool:
            changed = (await read(stream)).changed
            return [(each.alias, each.published_alias) for each in changed] == [(name, "db1:3306")]

        await eventually(told, within=5)
        assert (
            await leader.primary_service.GetPrimary(primary_pb2.GetPrimaryRequest(cluster=name), timeout=5)
        ).primary.alias == name
        listed = (
            await leader.primary_service.ListPrimaries(primary_pb2.ListPrimariesRequest(page_size=1000), timeout=5)
        ).primaries
        assert name in {each.alias for each in listed}

        forgetting = registry_pb2.DeleteClusterNameRequest(request_id=new_id(), owner="ada", cluster=cluster_id)
        await leader.registry.DeleteClusterName(forgetting, timeout=5)

        async def told_as_before() -> bool:
            return [each.alias for each in (await read(stream)).changed] == ["db1:3306"]

        await eventually(told_as_before, within=5)
        stream.cancel()


async def test_primaries_are_listed_in_pages_by_alias(group: Group) -> None:
    async with held_lease(group) as (leader, token):
        for alias in ("b", "a"):
            await leader.state.PublishPrimary(publication(token, new_id(), "db1", alias=alias), timeout=5)
        first = await leader.primary_service.ListPrimaries(primary_pb2.ListPrimariesRequest(page_size=1), timeout=5)
        rest = await leader.primary_service.ListPrimaries(
            primary_pb2.ListPrimariesRequest(page_token=first.next_page_token), timeout=5
        )
        aliases = [primary.alias for primary in (*first.primaries, *rest.primaries)]
        assert aliases == sorted(aliases)
        assert rest.next_page_token == ""


# Malformed requests.


def call(service: str, method: str) -> Callable[[MemberProcess], Callable[..., Awaitable[Any]]]:
    return lambda member: getattr(getattr(member, service), method)


GOOD_ID = "6f2c1d0e-7a57-4c1c-9f0b-0d4f0c6a5b11"


@pytest.mark.parametrize(
    ("method", "request_", "field"),
    [
        pytest.param(call("leases", "Acquire"), lease_pb2.AcquireRequest(session_id=GOOD_ID), "name", id="no-name"),
        pytest.param(call("leases", "Acquire"), lease_pb2.AcquireRequest(name=" x"), "name", id="padded"),
        pytest.param(
            call("leases", "Acquire"), lease_pb2.AcquireRequest(name="x", session_id="me"), "session_id", id="session"
        ),
        pytest.param(call("leases", "Check"), lease_pb2.CheckRequest(name="x"), "fencing_token", id="no-token"),
        pytest.param(
            call("journal", "RegisterRecovery"),
            journal_pb2.RegisterRecoveryRequest(recovery_id="r1", fencing_token=1),
            "recovery_id",
            id="recovery-id",
        ),
        pytest.param(
            call("journal", "RegisterRecovery"),
            journal_pb2.RegisterRecoveryRequest(recovery_id=GOOD_ID, fencing_token=1, cluster_id="c"),
            "cluster_id",
            id="cluster-id",
        ),
        pytest.param(
            call("journal", "RegisterRecovery"),
            journal_pb2.RegisterRecoveryRequest(
                recovery_id=GOOD_ID, fencing_token=1, cluster_id=GOOD_ID, failed_instance="d" * 256
            ),
            "failed_instance",
            id="too-long",
        ),
        pytest.param(
            call("journal", "RecordStep"),
            journal_pb2.RecordStepRequest(recovery_id=GOOD_ID, fencing_token=1),
            "step.number",
            id="no-step",
        ),
        pytest.param(
            call("journal", "RecordStep"),
            journal_pb2.RecordStepRequest(recovery_id=GOOD_ID, fencing_token=1, step=journal_pb2.StepRecord(number=1)),
            "step.phase",
            id="no-phase",
        ),
        pytest.param(
            call("journal", "RecordStep"),
            journal_pb2.RecordStepRequest(
                recovery_id=GOOD_ID,
                fencing_token=1,
                step=journal_pb2.StepRecord(number=1, phase=journal_pb2.StepRecord.PHASE_INTENT),
                more_steps=[journal_pb2.StepRecord(number=1, phase=journal_pb2.StepRecord.PHASE_DONE)],
            ),
            "more_steps.number",
            id="same-step-twice",
        ),
        pytest.param(
            call("journal", "CloseRecovery"),
            journal_pb2.CloseRecoveryRequest(recovery_id=GOOD_ID, fencing_token=1, data=bytes(300_000)),
            "data",
            id="too-much-data",
        ),
        pytest.param(
            call("journal", "GetRecord"), journal_pb2.GetRecordRequest(recovery_id="x"), "recovery_id", id="get-record"
        ),
        pytest.param(
            call("journal", "ListRecords"), journal_pb2.ListRecordsRequest(page_size=1_001), "page_size", id="page-size"
        ),
        pytest.param(
            call("state", "PublishPrimary"),
            state_pb2.PublishPrimaryRequest(request_id=GOOD_ID, fencing_token=1, cluster_id=GOOD_ID),
            "endpoint",
            id="no-host",
        ),
        pytest.param(
            call("state", "PublishPrimary"),
            state_pb2.PublishPrimaryRequest(endpoint="db1"),
            "request_id",
            id="request-id",
        ),
    ],
)
async def test_malformed_field_is_named(
    group: Group, method: Callable[[MemberProcess], Callable[..., Awaitable[Any]]], request_: Message, field: str
) -> None:
    refused = await refusal(method(group.member(1))(request_, timeout=5))
    assert refused.code is grpc.StatusCode.INVALID_ARGUMENT
    assert refused.reason == "INVALID_FIELD"
    assert refused.metadata["field"] == field


async def test_unknown_recovery_is_told_as_such(group: Group) -> None:
    for member in group.members:
        refused = await refusal(member.journal.GetRecord(journal_pb2.GetRecordRequest(recovery_id=new_id()), timeout=5))
        assert (refused.code, refused.reason) == (grpc.StatusCode.NOT_FOUND, "RECOVERY_UNKNOWN")
    async with held_lease(group) as (leader, token):
        unknown = await refusal(
            leader.journal.RecordStep(step(new_id(), token, 1, journal_pb2.StepRecord.PHASE_INTENT), timeout=5)
        )
        assert unknown.reason == "RECOVERY_UNKNOWN"


@pytest.mark.parametrize("is_busy", [False, True], ids=["when idle", "without a pause"])
async def test_stream_of_records_reports_those_that_the_journal_has_dropped(tmp_path: Path, is_busy: bool) -> None:
    async with consensus_group(tmp_path, 1, extra=STEADY) as group:
        group.members[0].start()
        async with held_lease(group) as (leader, token):

            async def add_closed() -> str:
                recovery_id = (await register(leader, token)).recovery_id
                closing = journal_pb2.CloseRecoveryRequest(recovery_id=recovery_id, fencing_token=token, data=b"ended")
                await leader.journal.CloseRecovery(closing, timeout=10)
                return recovery_id

            oldest = await add_closed()
            request = journal_pb2.WatchRecordsRequest(only_closed=True)
            stream = leader.journal.WatchRecords(request, timeout=100, metadata=QUIET if is_busy else ())
            await read(stream)
            for _ in range(MAX_CLOSED // 20 + (10 if is_busy else 1)):
                await asyncio.gather(*(add_closed() for _ in range(20)))
            while oldest not in (message := await read(stream)).removed_recovery_ids:
                pass
            assert bool(message.changed) is is_busy
            stream.cancel()
