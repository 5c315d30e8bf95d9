"""What the replicated log promises, with Raft and with a shared backend."""

import contextlib
import signal
from collections.abc import Mapping
from pathlib import Path

import grpc
import pytest
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import journal_pb2

from lab.eventually import eventually
from lab.nodes.backend_group import backend_group
from lab.nodes.consensus_group import STEADY, Group, MemberProcess, acquire, consensus_group, new_id, register
from services.shared.runtime.rpc.status import parse_error
from tests.contract.log.conftest import GALERA, MYSQL, Backend
from tests.contract.log.witness import LONG_SESSIONS, assert_safe, witnessed
from tests.integration.consensus.operating import add, all_vote

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.parametrize("backend", ["raft", MYSQL, GALERA], indirect=True),
]

SHORT_LOG = {"snapshot_entries": "20", "trailing_entries": "5", "max_log": "1KiB"}


def group_on(
    backend: Backend, directory: Path, extra: Mapping[str, str], *, linked: bool = False
) -> contextlib.AbstractAsyncContextManager[Group]:
    if backend.servers:
        return backend_group(directory, backend.servers, linked=linked, extra={**LONG_SESSIONS, **extra})
    return consensus_group(directory, linked=linked, extra={**STEADY, **LONG_SESSIONS, **extra})


async def has_blocker(member: MemberProcess, blocker: pb.Blocker.ValueType) -> bool:
    return blocker in (await member.status()).blockers


async def test_killed_paused_and_cut_off_leaders_are_replaced_safely(backend: Backend, tmp_path: Path) -> None:
    async with group_on(backend, tmp_path, {}, linked=True) as group:
        await group.start()
        async with witnessed(group) as witness:
            leader = await witness.sees_writes()
            leader.kill()
            successor = await witness.sees_writes(*group.others(leader))
            leader.start()

            leader = successor
            leader.signal(signal.SIGSTOP)
            successor = await witness.sees_writes(*group.others(leader))
            leader.signal(signal.SIGCONT)

            leader = await witness.sees_writes()
            await group.isolate(leader)
            await witness.sees_writes(*group.others(leader))
            await eventually(lambda: has_blocker(leader, pb.BLOCKER_NO_LEADER), within=30)
            await group.heal()
            await witness.sees_writes()

            for member in group.members:
                member.kill()
            for member in group.members:
                member.start()
            await witness.sees_writes()
        assert len(witness.tenures) >= 5
        await assert_safe(group, witness)


async def test_any_member_serves_calls_and_takes_over_on_request(backend: Backend, tmp_path: Path) -> None:
    async with group_on(backend, tmp_path, {}) as group:
        leader = await group.start()
        target, third = group.others(leader)
        token = (await acquire(leader)).lease.fencing_token
        record = await eventually(lambda: register(target, token), within=30, retry_on=grpc.aio.AioRpcError)

        async def peers_are_level() -> bool:
            status = await leader.status()
            return all(peer.match_index == status.last_index and peer.store_health for peer in status.peers)

        await eventually(peers_are_level, within=30)
        assert not (await leader.status()).blockers

        request = pb.TransferLeadershipRequest(member_id=target.member_id)
        assert (await third.group.TransferLeadership(request, timeout=20)).leader.member_id == target.member_id
        assert await group.leader() is target
        assert (await acquire(target)).lease.fencing_token > token
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await register(target, token)
        assert parse_error(refused.value).reason == "STALE_FENCING_TOKEN"
        stored = await target.journal.GetRecord(journal_pb2.GetRecordRequest(recovery_id=record.recovery_id), timeout=5)
        assert stored.record == record

        target.signal(signal.SIGTERM)
        await eventually(lambda: not target.running, within=30)
        assert "consensus.leadership_transferred" in target.output


async def test_late_and_new_members_catch_up_after_a_compaction(backend: Backend, tmp_path: Path) -> None:
    async with group_on(backend, tmp_path, SHORT_LOG) as group, contextlib.AsyncExitStack() as stack:
        leader = await group.start()
        away, removed = group.others(leader)
        away.kill()
        token = (await acquire(leader)).lease.fencing_token
        for _ in range(60):
            await register(leader, token)

        async def is_compacted() -> bool:
            if not backend.servers:
                return (await leader.status()).first_index > 30
            schema = leader.environment["PRIMACY_CONSENSUS_SHARED_BACKEND"].rpartition("/")[2]
            return not await backend.servers[0].query(f"SELECT 1 FROM {schema}.primacy_log WHERE log_index <= 30")

        await eventually(is_compacted, within=30)
        away.start()
        await group.agree()
        assert "consensus.snapshot_installed" in away.output

        joiner = await group.joiner(stack, 4)
        joiner.start()
        await add(leader, joiner)
        await all_vote(joiner, {1, 2, 3, 4}, within=60)
        removal = pb.RemoveMemberRequest(request_id=new_id(), member_id=removed.member_id)
        await eventually(
            lambda: leader.group.RemoveMember(removal, timeout=10), within=30, retry_on=grpc.aio.AioRpcError
        )
        await eventually(lambda: has_blocker(removed, pb.BLOCKER_REMOVED), within=30)

        away.kill()
        away.start()
        remaining = Group((leader, away, joiner), {})
        await remaining.agree()
        leader.kill()
        assert (await acquire(await remaining.leader(within=60))).lease.fencing_token > token
