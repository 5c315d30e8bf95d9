"""Clients that commit steps of 256 bytes through a member's API, so many in flight."""

import asyncio
import itertools
import time
from collections.abc import Sequence
from typing import Final

from primacy.consensus.v1 import journal_pb2, lease_pb2

from lab.nodes.consensus_group import LEASE, MemberProcess, register

COMMAND_BYTES: Final = 256
_KEEP_ALIVE_S: Final = 1.0


async def recoveries(leader: MemberProcess, token: int, count: int) -> list[str]:
    """Open recoveries, one for each write in flight: what is measured does not wait for one another's rows."""
    return [(await register(leader, token)).recovery_id for _ in range(count)]


def step(recovery_id: str, token: int, number: int) -> journal_pb2.RecordStepRequest:
    """Return a write of one step; written again it changes one row, so what is measured does not grow."""
    data = number.to_bytes(COMMAND_BYTES, "big")
    record = journal_pb2.StepRecord(number=1, phase=journal_pb2.StepRecord.PHASE_INTENT, data=data)
    return journal_pb2.RecordStepRequest(recovery_id=recovery_id, fencing_token=token, step=record)


async def keep_alive(leader: MemberProcess, session: str, token: int) -> None:
    """Keep the lease's session alive until cancelled."""
    stream = leader.leases.KeepAlive()
    while True:
        await stream.write(lease_pb2.KeepAliveRequest(name=LEASE, session_id=session, fencing_token=token))
        await asyncio.sleep(_KEEP_ALIVE_S)


async def write(leader: MemberProcess, token: int, opened: Sequence[str], seconds: float) -> list[float]:
    """Commit steps, one client for each recovery; return the latencies in milliseconds."""

    async def client(recovery_id: str) -> list[float]:
        latencies_ms = []
        began = time.perf_counter()
        for number in itertools.count():
            asked = time.perf_counter()
            await leader.journal.RecordStep(step(recovery_id, token, number), timeout=5)
            answered = time.perf_counter()
            latencies_ms.append((answered - asked) * 1e3)
            if answered - began > seconds:
                break
        return latencies_ms

    latencies = await asyncio.gather(*(client(recovery_id) for recovery_id in opened))
    return list(itertools.chain.from_iterable(latencies))
