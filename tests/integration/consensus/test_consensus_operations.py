"""What operators do to a real group: members come and go, leadership moves, processes stop, while writers write."""

import asyncio
import contextlib
import json
import signal
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import grpc
import pytest
from google.protobuf import duration_pb2
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import journal_pb2, lease_pb2

from lab.eventually import eventually
from lab.nodes.consensus_group import (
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
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.runtime.rpc.status import parse_error
from tests.integration.consensus.operating import Writer, add, all_vote, described, reaches, stored, voters

"""How soon a watch shows a change."""


default_timers = pytest.mark.parametrize("timers", [{}], ids=["lan"])
"""For a test that an election at any moment does not disturb."""


@pytest.fixture
def timers() -> Mapping[str, str]:
    return STEADY


@pytest.fixture
async def group(tmp_path: Path, timers: Mapping[str, str]) -> AsyncIterator[Group]:
    async with consensus_group(tmp_path, extra=timers) as group:
        await group.start()
        yield group


@pytest.fixture
async def stack() -> AsyncIterator[contextlib.AsyncExitStack]:
    async with contextlib.AsyncExitStack() as stack:
        yield stack


async def refused(call: Awaitable[object]) -> tuple[str, str]:
    """Return reason and blocker of a refused call."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = parse_error(caught.value)
    return error.reason, error.metadata.get("blocker", error.metadata.get("outcome", ""))


class Watch:
    """Records the messages of one member's `WatchLeader`."""

    def __init__(self, member: MemberProcess) -> None:
        self.seen: list[pb.WatchLeaderResponse] = []
        self._call = member.group.WatchLeader(pb.WatchLeaderRequest())
        self._task = asyncio.create_task(self._follow())

    async def _follow(self) -> None:
        async for message in self._call:
            self.seen.append(message)

    async def shows(self, condition: Callable[[pb.WatchLeaderResponse], bool]) -> None:
        await eventually(lambda: any(map(condition, self.seen)), within=20)

    def close(self) -> None:
        self._call.cancel()
        self._task.cancel()


@pytest.fixture
async def writer(group: Group) -> AsyncIterator[Writer]:
    writer = Writer(group, list(group.members))
    yield writer
    await writer.close()


async def test_operators_change_the_group_in_one_call_each_and_watches_show_it(
    group: Group, stack: contextlib.AsyncExitStack
) -> None:
    leader = await group.leader()
    fourth = await group.joiner(stack, 4)
    fourth.start()
    watch = Watch(leader)
    stack.callback(watch.close)
    await all_vote(leader, {1, 2, 3})

    added = await add(leader, fourth, auto_promote=False)
    assert added.member_id == 4
    await watch.shows(lambda seen: 4 in {member.member_id for member in seen.members})
    assert {member.member_id for member in added.members} == {1, 2, 3, 4}
    # It need not be the newest: a young group still records the stores of its members.
    assert added.configuration_index in {message.configuration_index for message in watch.seen}
    assert voters(list(added.members)) == {1, 2, 3}

    async def promoted() -> pb.PromoteMemberResponse:
        return await leader.group.PromoteMember(pb.PromoteMemberRequest(request_id=new_id(), member_id=4), timeout=5)

    answer = await eventually(promoted, within=20, retry_on=grpc.aio.AioRpcError)
    assert answer is not None
    assert voters(list(answer.members)) == {1, 2, 3, 4}
    assert any("4 voters" in warning for warning in answer.warnings)
    await watch.shows(lambda seen: 4 in voters(list(seen.members)))

    out = group.others(leader)[0]
    request = pb.RemoveMemberRequest(request_id=new_id(), member_id=out.member_id)
    removed = await leader.group.RemoveMember(request, timeout=5)
    assert out.member_id not in {member.member_id for member in removed.members}
    await watch.shows(
        lambda seen: out.member_id not in voters(list(seen.members)) and 4 in voters(list(seen.members)),
    )
    again = await leader.group.RemoveMember(request, timeout=5)
    assert {member.member_id for member in again.members} == {member.member_id for member in removed.members}

    async def knows_it_is_out() -> bool:
        return pb.BLOCKER_REMOVED in (await out.status()).blockers

    await eventually(knows_it_is_out, within=10)

    target = 4
    moved = await leader.group.TransferLeadership(pb.TransferLeadershipRequest(member_id=target), timeout=15)
    assert (moved.leader.member_id, moved.term) == (target, (await fourth.status()).term)
    await watch.shows(lambda seen: seen.leader.member_id == target)

    await group.leader(among=(fourth,))  # It hands over only to a member that has answered it.
    span = duration_pb2.Duration(seconds=5)
    stepped = await fourth.group.TransferLeadership(pb.TransferLeadershipRequest(hold=span), timeout=15)
    assert stepped.leader.member_id not in (0, 4, out.member_id)
    await watch.shows(
        lambda seen: seen.term == stepped.term and seen.leader.member_id == stepped.leader.member_id,
    )


async def is_removed(members: Sequence[MemberProcess], old: MemberProcess) -> bool:
    """Remove a member; False = it was the leader, and has only transferred leadership."""
    if (await old.status()).role == pb.ROLE_LEADER:
        await old.group.TransferLeadership(pb.TransferLeadershipRequest(), timeout=15)
        return False
    await members[-1].group.RemoveMember(pb.RemoveMemberRequest(member_id=old.member_id), timeout=10)
    return True


@default_timers
async def test_every_member_is_replaced_one_by_one_under_load(
    group: Group, writer: Writer, stack: contextlib.AsyncExitStack
) -> None:
    await group.leader()
    running = list(group.members)
    for old_id, new_id_ in ((1, 11), (2, 12), (3, 13)):
        new = await group.joiner(stack, new_id_)
        new.start()
        await eventually(partial(add, running[-1], new), within=30, retry_on=grpc.aio.AioRpcError)
        await all_vote(new, {member.member_id for member in (*running, new)}, within=40)
        writer.members.append(new)
        old = next(member for member in running if member.member_id == old_id)
        running = [*(member for member in running if member is not old), new]
        await eventually(partial(is_removed, running, old), within=30, retry_on=grpc.aio.AioRpcError)
        await all_vote(new, {member.member_id for member in running}, within=40)
        writer.members.remove(old)
        old.kill()
        await writer.count(20)
    await writer.close()

    assert {member.member_id for member in running} == {11, 12, 13}
    leader = await group.leader(among=tuple(running))
    assert set(writer.acknowledged) <= await stored(leader)
    status = await leader.status()
    assert all(member.incarnation for member in status.members)


async def test_transfer_under_load_loses_nothing(group: Group, writer: Writer) -> None:
    await group.leader()
    await writer.count(50)
    for _ in range(4):
        leader = await group.leader()
        moved = await leader.group.TransferLeadership(pb.TransferLeadershipRequest(), timeout=15)
        assert moved.leader.member_id != leader.member_id
        await writer.count(50)
    await writer.close()

    assert set(writer.acknowledged) <= await stored(await group.leader())


def terms_led(members: Sequence[MemberProcess]) -> set[int]:
    """Return the terms that members say they began to lead; a busy machine may have more of them than a calm one."""
    events = [json.loads(line) for member in members for line in member.output.splitlines()]
    return {event["term"] for event in events if event["event"] == "consensus.became_leader"}


async def test_leader_that_is_told_to_stop_hands_over_first(group: Group, writer: Writer) -> None:
    leader = await group.leader()
    await writer.count(50)
    term = (await leader.status()).term
    leader.signal(signal.SIGTERM)
    assert await asyncio.to_thread(leader.wait) == 0
    writer.members.remove(leader)
    await writer.count(50)
    successor = await group.leader(among=group.others(leader))
    await writer.close()

    assert "consensus.leadership_transferred" in leader.output
    assert term + 1 in terms_led(group.others(leader)), "it was told to campaign, and won at once"
    assert set(writer.acknowledged) <= await stored(successor)


async def test_dangerous_changes_are_refused_with_a_named_blocker(
    group: Group, stack: contextlib.AsyncExitStack
) -> None:
    leader = await group.leader()
    await all_vote(leader, {1, 2, 3})
    others = group.others(leader)

    itself = pb.RemoveMemberRequest(request_id=new_id(), member_id=leader.member_id)
    assert await refused(leader.group.RemoveMember(itself, timeout=5)) == ("CHANGE_BLOCKED", "LEADER_ITSELF")
    stranger = pb.PromoteMemberRequest(request_id=new_id(), member_id=99)
    assert await refused(leader.group.PromoteMember(stranger, timeout=5)) == ("CHANGE_BLOCKED", "UNKNOWN_MEMBER")
    twin = described(others[0])
    twin.member_id = 77
    taken = pb.AddMemberRequest(request_id=new_id(), member=twin)
    assert await refused(leader.group.AddMember(taken, timeout=5)) == ("CHANGE_BLOCKED", "ALREADY_MEMBER")
    absent = await group.joiner(stack, 5)
    await add(leader, absent, auto_promote=False)
    early = pb.PromoteMemberRequest(request_id=new_id(), member_id=5)
    assert await refused(leader.group.PromoteMember(early, timeout=5)) == ("CHANGE_BLOCKED", "NOT_CAUGHT_UP")
    unfit = pb.TransferLeadershipRequest(member_id=5)
    assert await refused(leader.group.TransferLeadership(unfit, timeout=15)) == ("TRANSFER_REFUSED", "UNFIT_TARGET")

    others[0].kill()

    async def none_to_spare() -> bool:
        return (await leader.status()).quorum_spare == 0

    await eventually(none_to_spare, within=20)
    risky = pb.RemoveMemberRequest(request_id=new_id(), member_id=others[1].member_id, validate_only=True)
    assert await refused(leader.group.RemoveMember(risky, timeout=5)) == ("CHANGE_BLOCKED", "QUORUM_AT_RISK")
    risky.force = True
    assert len((await leader.group.RemoveMember(risky, timeout=5)).members) == 3


async def test_nothing_changes_when_a_change_is_only_validated(group: Group, stack: contextlib.AsyncExitStack) -> None:
    leader = await group.leader()
    before = await all_vote(leader, {1, 2, 3})
    fourth = described(await group.joiner(stack, 4))
    request = pb.AddMemberRequest(request_id=new_id(), member=fourth, validate_only=True)
    assert len((await leader.group.AddMember(request, timeout=5)).members) == 4
    out = pb.RemoveMemberRequest(request_id=new_id(), member_id=group.others(leader)[0].member_id, validate_only=True)
    assert len((await leader.group.RemoveMember(out, timeout=5)).members) == 2
    moved = await leader.group.TransferLeadership(pb.TransferLeadershipRequest(validate_only=True), timeout=5)
    assert moved.leader.member_id in {member.member_id for member in group.others(leader)}
    assert moved.term == 0
    assert (
        await leader.group.RaiseGroupVersion(pb.RaiseGroupVersionRequest(validate_only=True), timeout=5)
    ).version == MAX_GROUP_VERSION
    too_new = pb.RaiseGroupVersionRequest(version=9)
    assert (await refused(leader.group.RaiseGroupVersion(too_new, timeout=5)))[0] == "VERSION_NOT_SUPPORTED"

    after = await leader.status()
    assert after.term == before.term
    # Of a member that has just started the leader may have learned the incarnation since.
    then, now = ([(each.member_id, each.kind, each.preference) for each in view.members] for view in (before, after))
    assert now == then


async def test_running_step_delays_a_transfer_and_force_does_not_wait_for_ever(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, extra={**STEADY, "transfer_drain": "3s", "session_ttl": "60s"}) as group:
        leader = await group.start()
        grant = await acquire(leader)
        token = grant.lease.fencing_token
        record = await register(leader, token)
        intent = journal_pb2.RecordStepRequest(recovery_id=record.recovery_id, fencing_token=token)
        intent.step.number, intent.step.phase = 1, journal_pb2.StepRecord.PHASE_INTENT
        await leader.journal.RecordStep(intent, timeout=5)
        session = leader.leases.KeepAlive()
        name = lease_pb2.KeepAliveRequest(name="recovery", session_id=grant.lease.session_id, fencing_token=token)
        await session.write(name)
        assert (await read(session)).state == lease_pb2.KeepAliveResponse.STATE_LIVE

        transfer = asyncio.ensure_future(
            refused(leader.group.TransferLeadership(pb.TransferLeadershipRequest(), timeout=15))
        )
        await reaches(session, lease_pb2.KeepAliveResponse.STATE_DRAINING)
        assert (await leader.status()).draining
        another = journal_pb2.RecordStepRequest(recovery_id=record.recovery_id, fencing_token=token)
        another.step.number, another.step.phase = 2, journal_pb2.StepRecord.PHASE_INTENT
        assert (await refused(leader.journal.RecordStep(another, timeout=5)))[0] == "NO_LEADER"
        assert await transfer == ("TRANSFER_REFUSED", "NOT_DRAINED")
        assert not (await leader.status()).draining
        await reaches(session, lease_pb2.KeepAliveResponse.STATE_LIVE)
        await leader.journal.RecordStep(another, timeout=5)

        both = journal_pb2.RecordStepRequest(recovery_id=record.recovery_id, fencing_token=token)
        both.step.number, both.step.phase = 1, journal_pb2.StepRecord.PHASE_DONE
        both.more_steps.add(number=2, phase=journal_pb2.StepRecord.PHASE_DONE)
        moving = asyncio.ensure_future(leader.group.TransferLeadership(pb.TransferLeadershipRequest(), timeout=15))
        await reaches(session, lease_pb2.KeepAliveResponse.STATE_DRAINING)
        await leader.journal.RecordStep(both, timeout=5)
        assert (await moving).leader.member_id != leader.member_id
        await reaches(session, lease_pb2.KeepAliveResponse.STATE_LOST)


async def test_preferred_member_is_given_leadership(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, extra={**STEADY, "preference_stable": "500ms"}) as group:
        leader = await group.start()
        preferred = group.others(leader)[0]
        change = pb.Member(member_id=preferred.member_id, preference=90, site="east")
        updated = await leader.group.UpdateMember(
            pb.UpdateMemberRequest(request_id=new_id(), member=change), timeout=10
        )
        assert {member.member_id: member.preference for member in updated.members}[preferred.member_id] == 90

        async def leads() -> bool:
            return (await preferred.status()).role == pb.ROLE_LEADER

        await eventually(leads, within=15)


async def test_two_updates_of_a_member_at_once_are_both_made(group: Group) -> None:
    leader = await group.leader()
    changes = (pb.Member(member_id=1, preference=70), pb.Member(member_id=1, site="east"))
    requests = (pb.UpdateMemberRequest(request_id=new_id(), member=change) for change in changes)
    await asyncio.gather(*(leader.group.UpdateMember(request, timeout=10) for request in requests))
    found = (await leader.status()).members[0]
    assert (found.member_id, found.preference, found.site) == (1, 70, "east")


async def test_update_of_a_member_is_refused_after_another_change(group: Group) -> None:
    leader = await group.leader()
    request = pb.UpdateMemberRequest(member=pb.Member(member_id=1, site="b"))

    async def is_updated() -> bool:
        first = pb.UpdateMemberRequest(member=pb.Member(member_id=1, site="a"))
        request.expected_configuration_index = (await leader.group.UpdateMember(first, timeout=10)).configuration_index
        await leader.group.UpdateMember(request, timeout=10)
        return True

    # A new group still changes its configuration by itself.
    await eventually(is_updated, within=20, retry_on=grpc.aio.AioRpcError)
    request.member.site = "c"
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await leader.group.UpdateMember(request, timeout=10)
    assert parse_error(refused.value).reason == "MEMBERS_CHANGED"
    assert (await leader.status()).members[0].site == "b"


async def test_leader_whose_recovery_is_silent_hands_over_to_one_whose_recovery_is_alive(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, extra={"readiness_grace": "1500ms"}) as group:
        leader = await group.start()
        alive = group.others(leader)[0]
        session = alive.leases.KeepAlive()

        async def beat() -> None:
            while True:
                await session.write(lease_pb2.KeepAliveRequest(name="recovery", session_id=new_id()))
                await asyncio.sleep(0.3)

        beats = asyncio.create_task(beat())
        try:

            async def leads() -> bool:
                return (await alive.status()).role == pb.ROLE_LEADER and await health(alive, "primacy.leader")

            await eventually(leads, within=15)
        finally:
            beats.cancel()
            session.cancel()
            await asyncio.gather(beats, return_exceptions=True)

        async def says_so() -> bool:
            status = await (await group.leader()).status()
            return pb.BLOCKER_NOT_READY in status.blockers and not await health(alive, "primacy.leader")

        await eventually(says_so, within=15)


@default_timers
async def test_group_survives_each_death_in_turn_a_pause_of_its_leader_and_a_restart_of_all_under_load(
    group: Group, writer: Writer
) -> None:
    await group.leader()
    for member in group.members:
        member.kill()
        await writer.count(20)
        member.start()
        await group.leader()
    paused = await group.leader()
    paused.signal(signal.SIGSTOP)
    writer.members.remove(paused)  # Each write there would wait for its timeout.
    await group.leader(among=group.others(paused))
    await writer.count(20)
    paused.signal(signal.SIGCONT)
    writer.members.append(paused)
    for member in group.members:
        member.kill()
    for member in group.members:
        member.start()
    await writer.count(20)
    await writer.close()

    await group.agree(within=20)
    for member in group.members:
        assert set(writer.acknowledged) <= await stored(member)


@default_timers
async def test_all_members_told_to_stop_at_once_end_normally(group: Group) -> None:
    await group.leader()
    for member in group.members:
        member.signal(signal.SIGTERM)
    assert await asyncio.gather(*(asyncio.to_thread(member.wait) for member in group.members)) == [0, 0, 0]


@default_timers
async def test_stop_is_not_held_up_by_a_store_that_takes_no_writes(group: Group) -> None:
    leader = await group.leader()
    with contextlib.closing(sqlite3.connect(leader.database, isolation_level=None)) as blocker:
        blocker.execute("BEGIN IMMEDIATE")
        leader.signal(signal.SIGTERM)
        assert await asyncio.to_thread(leader.wait) == 0
