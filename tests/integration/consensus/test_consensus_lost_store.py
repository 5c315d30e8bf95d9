"""A member that lost its store does not vote, and is replaced by a new member on the same node."""

import contextlib
import sqlite3
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import grpc
import pytest
from primacy.consensus.v1 import consensus_pb2 as pb

from lab.eventually import eventually
from lab.nodes.consensus_group import Group, MemberProcess, consensus_group, health, new_id
from tests.integration.consensus.operating import Writer, add, all_vote, stored


@contextlib.asynccontextmanager
async def loaded(directory: Path) -> AsyncIterator[tuple[Group, Writer]]:
    """Run three members that know one another's stores, and a writer."""
    extra = {"profile": "wan"}  # Nothing here depends on being fast.
    async with consensus_group(directory, extra=extra) as group:
        leader = await group.start()
        writer = Writer(group, list(group.members))
        try:
            await writer.count(20)
            await stores_are_known(leader)
            yield group, writer
        finally:
            await writer.close()


async def stores_are_known(leader: MemberProcess) -> None:
    """Wait until the group has recorded the store of each member."""

    async def known() -> bool:
        return all(member.incarnation for member in (await leader.status()).members)

    await eventually(known, within=40, retry_on=grpc.aio.AioRpcError)


def delete_all(member: MemberProcess) -> None:
    for file in member.directory.iterdir():
        if file.name != "output.log":
            file.unlink()


def flip_a_bit(member: MemberProcess) -> None:
    with contextlib.closing(sqlite3.connect(member.database, isolation_level=None)) as database:
        database.execute("UPDATE raft_vote SET current_term = current_term + 1")


async def replace_member(group: Group, member: MemberProcess, member_id: int) -> None:
    """Follow "A lost store" in docs/reference/group.md, and wait until the node votes under a new id."""
    other = group.others(member)[0]
    removal = pb.RemoveMemberRequest(request_id=new_id(), member_id=member.member_id)
    await eventually(lambda: other.group.RemoveMember(removal, timeout=10), within=40, retry_on=grpc.aio.AioRpcError)
    member.kill()
    delete_all(member)
    member.member_id = member_id
    member.environment.pop("PRIMACY_CONSENSUS_MEMBERS", None)
    member.environment["PRIMACY_CONSENSUS_MEMBER_ID"] = str(member_id)
    member.start()
    await eventually(lambda: add(other, member), within=40, retry_on=grpc.aio.AioRpcError)
    await all_vote(member, {voter.member_id for voter in group.members}, within=60)


async def gives_no_quorum(group: Group, lost: MemberProcess) -> None:
    """Stop a healthy member, see that the last one loses its quorum, and start the member again."""
    stopped, last = group.others(lost)
    stopped.kill()

    async def has_no_leader() -> bool:
        return pb.BLOCKER_NO_QUORUM in (status := await last.status()).blockers and status.role != pb.ROLE_LEADER

    await eventually(has_no_leader, within=40, retry_on=grpc.aio.AioRpcError, message=lambda: last.output[-3000:])
    stopped.start()


async def has_all(member: MemberProcess, writer: Writer) -> None:
    async def found() -> bool:
        return set(writer.acknowledged) <= await stored(member)

    await eventually(found, within=40, retry_on=grpc.aio.AioRpcError)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("damage", "problem"), [(delete_all, "it lost its promises"), (flip_a_bit, "raft_vote is damaged")]
)
async def test_member_with_a_lost_store_is_quarantined_until_it_is_replaced(
    tmp_path: Path, damage: Callable[[MemberProcess], None], problem: str
) -> None:
    async with loaded(tmp_path) as (group, writer):
        lost = group.others(await group.leader())[0]
        lost.kill()
        damage(lost)
        lost.start()

        async def is_quarantined() -> bool:
            status = await lost.status()
            return pb.BLOCKER_QUARANTINED in status.blockers and problem in status.quarantine

        await eventually(is_quarantined, within=40, retry_on=grpc.aio.AioRpcError)
        assert not await health(lost)
        await gives_no_quorum(group, lost)

        await replace_member(group, lost, 4)
        assert not (await lost.status()).quarantine

        # Without a third member, each write needs the new one.
        leader = await group.leader()
        next(member for member in group.others(lost) if member is not leader).kill()
        await writer.count(20)
        await writer.close()
        await has_all(lost, writer)


@pytest.mark.timeout(300)
async def test_added_member_that_loses_its_store_does_not_vote_and_is_replaced_again(tmp_path: Path) -> None:
    async with loaded(tmp_path) as (group, writer):
        lost = group.others(await group.leader())[0]
        await replace_member(group, lost, 4)
        await stores_are_known(await group.leader())
        lost.kill()
        delete_all(lost)
        lost.start()

        async def is_refused() -> bool:
            return "it lost its promises" in str(await (await group.leader(among=group.others(lost))).status())

        await eventually(is_refused, within=40, retry_on=grpc.aio.AioRpcError)
        await gives_no_quorum(group, lost)

        await replace_member(group, lost, 5)
        await writer.count(20)
        await writer.close()
        await has_all(lost, writer)
