"""Acts as the lease holder beside each member, and checks what no fault may break."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from itertools import combinations

import grpc
from primacy.consensus.v1 import lease_pb2, state_pb2

from lab.eventually import eventually
from lab.nodes.consensus_group import LEASE, NOT_FORWARDED, Group, MemberProcess, acquire, new_id
from services.shared.runtime.clock import boottime_ns
from tests.integration.consensus.operating import stored

LONG_SESSIONS = {"session_ttl": "1h"}
_PAUSE_S = 0.1


@dataclass
class Tenure:
    """The time in which a member has reported one fencing token as valid, by the clock that all processes share."""

    member_id: int
    token: int
    granted_at: int
    valid_until: int


class Witness:
    def __init__(self, group: Group) -> None:
        self.tenures: dict[tuple[int, int], Tenure] = {}
        self.acknowledged: list[tuple[int, str]] = []
        """Member id and cluster id of each acknowledged write."""
        self._group = group

    async def hold(self, member: MemberProcess) -> None:
        session_id = new_id()
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError):
                granted = await acquire(member, session_id)
                token = granted.lease.fencing_token
                new = Tenure(member.member_id, token, boottime_ns(), granted.validity.valid_until_boottime_ns)
                await self._write(member, self.tenures.setdefault((member.member_id, token), new))
            await asyncio.sleep(_PAUSE_S)

    async def _write(self, member: MemberProcess, tenure: Tenure) -> None:
        while True:
            checked = await member.leases.Check(
                lease_pb2.CheckRequest(name=LEASE, fencing_token=tenure.token), timeout=5
            )
            tenure.valid_until = max(tenure.valid_until, checked.validity.valid_until_boottime_ns)
            name = new_id()
            request = state_pb2.PublishPrimaryRequest(
                request_id=name, fencing_token=tenure.token, cluster_id=name, server_uuid=name, endpoint=f"{name}:3306"
            )
            await member.state.PublishPrimary(request, timeout=10, metadata=(NOT_FORWARDED,))
            self.acknowledged.append((member.member_id, name))
            await asyncio.sleep(_PAUSE_S)

    async def sees_writes(self, *among: MemberProcess, count: int = 3) -> MemberProcess:
        """Wait for further acknowledged writes on some members, by default on any; return the last writer."""
        start, ids = len(self.acknowledged), {member.member_id for member in among or self._group.members}

        def writers() -> list[int]:
            return [member_id for member_id, _ in self.acknowledged[start:] if member_id in ids]

        await eventually(lambda: len(writers()) >= count, within=90, message=self._group._views)
        return self._group.member(writers()[-1])

    def assert_exclusive(self) -> None:
        for earlier, later in combinations(self.tenures.values(), 2):
            assert earlier.token < later.token, "fencing tokens only grow"
            assert earlier.valid_until <= later.granted_at, "leases never overlap"

    async def assert_kept_by(self, member: MemberProcess) -> None:
        assert {name for _, name in self.acknowledged} <= await stored(member), "no acknowledged write is lost"


@contextlib.asynccontextmanager
async def witnessed(group: Group) -> AsyncIterator[Witness]:
    witness = Witness(group)
    tasks = [asyncio.create_task(witness.hold(member)) for member in group.members]
    try:
        yield witness
        assert not any(task.done() for task in tasks), tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def assert_safe(group: Group, witness: Witness) -> None:
    """Check the leases, and the state of each running member; call it when the witness has stopped."""
    witness.assert_exclusive()
    await group.leader()
    await group.agree()
    for member in group.members:
        if member.running:
            await witness.assert_kept_by(member)
