"""Commits, elections, transfers, snapshots and starts of consensus: `make bench NAME=consensus [RUNS=10] [MODE=…]`.

Three members with default settings and full fsync on this machine, clients beside them. `MODE` picks parts, separated
by commas; without it all of them run:

- `write`: steps of 256 bytes, one write at a time as in a failover, and sixteen at a time as in many
- `kill`: SIGKILL of the leader until a survivor leads with its first entry committed
- `transfer`: `TransferLeadership` while a client writes: the longest time between two answers
- `mysql`: as `write`, each member on a schema of its own of one MySQL server
- `inprocess`: the same commands into one member's loop with its own store, without gRPC
- `snapshot`: a snapshot of 200,000 rows framed, and read and installed into a blank store
- `start`: a member's start with 100,000 entries in its log
- `idle`: CPU and memory of each member while nothing happens
"""

import asyncio
import contextlib
import itertools
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import grpc
from primacy.consensus.v1 import consensus_pb2 as pb

from benchmarks.consensus_clients import keep_alive, recoveries, step, write
from benchmarks.consensus_parts import inprocess, snapshot, start
from benchmarks.report import progress, report, report_value
from lab import Lab
from lab.nodes.consensus_group import Group, MemberProcess, acquire, consensus_group, new_id
from services.shared.runtime.rpc.status import parse_error

BENCH: Final = "consensus"
_CLIENTS: Final = (1, 16)
_WARM_UP_S: Final = 1.0
_COMMIT_S: Final = 5.0
_IDLE_S: Final = 10.0
_WITHIN_S: Final = 120.0
_AGAIN_S: Final = 0.002
_TICKS: Final = os.sysconf("SC_CLK_TCK")


async def main() -> None:
    """Run the parts that the environment asks for."""
    runs = int(os.environ.get("RUNS", "10"))
    mode = os.environ.get("MODE", "")
    asked = mode.split(",") if mode else list(_PARTS)
    if unknown := set(asked) - set(_PARTS):
        raise SystemExit(f"MODE={mode}: {', '.join(sorted(unknown))} is none of {', '.join(_PARTS)}")
    for part in asked:
        progress(f"part {part}")
        with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
            await _PARTS[part](Path(directory), runs)


# Commits.


@contextlib.asynccontextmanager
async def _holding(
    directory: Path, prepare: Callable[[MemberProcess], None] = lambda member: None, **extra: str
) -> AsyncIterator[tuple[Group, MemberProcess, int]]:
    """Run a group whose leader has granted the lease that writes need.

    Args:
        directory: For databases and logs.
        prepare: Changes a member before it starts.
        extra: Further settings.
    """
    async with consensus_group(directory, extra=extra) as group:
        for member in group.members:
            prepare(member)
            member.start()
        leader = await group.leader(within=_WITHIN_S)
        session = new_id()
        token = (await acquire(leader, session)).lease.fencing_token
        keeper = asyncio.create_task(keep_alive(leader, session, token))
        try:
            yield group, leader, token
        finally:
            keeper.cancel()
            await asyncio.wait((keeper,))


async def _write(directory: Path, runs: int) -> None:
    async with _holding(directory) as holding:
        await _measure("write", *holding)


async def _measure(mode: str, group: Group, leader: MemberProcess, token: int) -> None:
    opened = await recoveries(leader, token, max(_CLIENTS))
    for clients in _CLIENTS:
        progress(f"committing with {clients} in flight")
        await write(leader, token, opened[:clients], _WARM_UP_S)
        used, began = _cpu_s(group), time.perf_counter()
        latencies_ms = await write(leader, token, opened[:clients], _COMMIT_S)
        elapsed = time.perf_counter() - began
        report_value(BENCH, mode, "commits_per_s", len(latencies_ms) / elapsed, clients=clients)
        report(BENCH, mode, "commit_latency_ms", latencies_ms, clients=clients)
        # What a commit costs tells more than a rate where other work takes turns on the machine.
        cost_us = [(now - was) / len(latencies_ms) * 1e6 for was, now in zip(used, _cpu_s(group), strict=True)]
        report_value(BENCH, mode, "cpu_us_per_commit", sum(cost_us), clients=clients, most=round(max(cost_us)))


async def _mysql(directory: Path, runs: int) -> None:
    async with Lab() as lab:
        progress("starting a MySQL server")
        server = (await lab.deploy("p"))["p"]
        await server.execute(*(f"CREATE SCHEMA consensus_node{number}" for number in (1, 2, 3)))
        root = server.credentials.root
        base = f"mysql://{root.user}:{root.password}@{server.host}:{server.listen_port}"

        def prepare(member: MemberProcess) -> None:
            member.environment["PRIMACY_CONSENSUS_STORE_URL"] = f"{base}/consensus_{member.name}"

        async with _holding(directory, prepare) as holding:
            await _measure("mysql", *holding)


async def _inprocess(directory: Path, runs: int) -> None:
    for clients in _CLIENTS:
        latencies_ms, elapsed = await inprocess(directory / str(clients), clients, _COMMIT_S)
        report_value(BENCH, "inprocess", "commits_per_s", len(latencies_ms) / elapsed, clients=clients)
        report(BENCH, "inprocess", "commit_latency_ms", latencies_ms, clients=clients)


# Changes of leaders.


async def _elections(directory: Path, runs: int) -> None:
    async with consensus_group(directory) as group:
        for member in group.members:
            member.start()
        elections = []
        for run in range(1, runs + 1):
            elections.append(await _election(group))
            progress(f"run {run} of {runs}: {elections[-1]:.0f} ms")
        report(BENCH, "kill", "election_ms", elections)


async def _election(group: Group) -> float:
    leader = await group.leader(within=_WITHIN_S)
    await group.agree(within=_WITHIN_S)
    watchers = [asyncio.ensure_future(_leads(member)) for member in group.others(leader)]
    killed = time.perf_counter()
    leader.kill()
    await asyncio.wait(watchers, timeout=_WITHIN_S, return_when=asyncio.FIRST_COMPLETED)
    took_ms = (time.perf_counter() - killed) * 1e3
    assert any(watcher.done() for watcher in watchers), "nobody leads"
    for watcher in watchers:
        watcher.cancel()
    await asyncio.wait(watchers)
    leader.start()
    return took_ms


async def _leads(member: MemberProcess) -> None:
    async for view in member.group.WatchLeader(pb.WatchLeaderRequest()):
        if view.leads_with_lease:
            return


async def _transfers(directory: Path, runs: int) -> None:
    async with consensus_group(directory) as group:
        for member in group.members:
            member.start()
        gaps = []
        for run in range(1, runs + 1):
            leader = await group.leader(within=_WITHIN_S)
            await group.agree(within=_WITHIN_S)
            gaps.append(await _transfer(group, leader))
            progress(f"run {run} of {runs}: {gaps[-1]:.0f} ms")
        report(BENCH, "transfer", "transfer_gap_ms", gaps)


async def _transfer(group: Group, leader: MemberProcess) -> float:
    """Write through a member that stays a follower; return the longest time without an answer."""
    target, witness = group.others(leader)
    answered = [time.perf_counter()]
    writer = asyncio.create_task(_write_on(witness, answered))
    await asyncio.sleep(0.5)
    request = pb.TransferLeadershipRequest(member_id=target.member_id)
    await leader.group.TransferLeadership(request, timeout=_WITHIN_S)
    await asyncio.sleep(0.5)
    writer.cancel()
    await asyncio.wait((writer,))
    return max(after - before for before, after in itertools.pairwise(answered)) * 1e3


async def _write_on(member: MemberProcess, answered: list[float]) -> None:
    """Write all the time what is refused once committed: a step without a lease takes the whole way all the same."""
    while True:
        try:
            await member.journal.RecordStep(step(new_id(), 1, 1), timeout=5)
        except grpc.aio.AioRpcError as error:
            if parse_error(error).reason == "STALE_FENCING_TOKEN":
                answered.append(time.perf_counter())
            else:
                await asyncio.sleep(_AGAIN_S)


# One member.


async def _snapshot(directory: Path, runs: int) -> None:
    for metric, took_ms in (await snapshot(directory)).items():
        report_value(BENCH, "snapshot", "snapshot_ms", took_ms, part=metric)


async def _start(directory: Path, runs: int) -> None:
    report_value(BENCH, "start", "start_ms", await start(directory), entries=100_000)


async def _idle(directory: Path, runs: int) -> None:
    async with consensus_group(directory) as group:
        for member in group.members:
            member.start()
        await group.leader(within=_WITHIN_S)
        for member in group.members:
            # A first start, which makes the database, needs more than any later one.
            member.kill()
            member.start()
        leader = await group.leader(within=_WITHIN_S)
        await group.agree(within=_WITHIN_S)
        await asyncio.sleep(2)
        used = _cpu_s(group)
        await asyncio.sleep(_IDLE_S)
        for member, was, now in zip(group.members, used, _cpu_s(group), strict=True):
            role = "leader" if member is leader else "follower"
            report_value(BENCH, "idle", "cpu_percent", (now - was) / _IDLE_S * 100, role=role)
            report_value(BENCH, "idle", "resident_mb", _resident_mb(member), role=role)


def _cpu_s(group: Group) -> list[float]:
    """Return the processor time each running member has used, seconds."""
    used = []
    for member in group.members:
        fields = Path(f"/proc/{member.pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
        used.append((int(fields[11]) + int(fields[12])) / _TICKS)
    return used


def _resident_mb(member: MemberProcess) -> float:
    status = Path(f"/proc/{member.pid}/status").read_text(encoding="ascii")
    return int(status.split("VmRSS:")[1].split("kB")[0]) / 1024


_PARTS: Final[dict[str, Callable[[Path, int], Awaitable[None]]]] = {
    "write": _write,
    "kill": _elections,
    "transfer": _transfers,
    "mysql": _mysql,
    "inprocess": _inprocess,
    "snapshot": _snapshot,
    "start": _start,
    "idle": _idle,
}


if __name__ == "__main__":
    asyncio.run(main())
