"""A primary with one replica and one node."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import grpc
import pymysql
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Fleet, Lab
from lab.clock import WallClock
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.suite import Suite
from lab.writer import Writer
from services.shared.runtime.config.nodes import Service

POLICY = "--durability strict --degrade-after 5s"


@dataclass
class Pair:
    fleet: Fleet
    suite: Suite
    operator: Operator

    async def until(self, condition: Callable[[], Awaitable[object] | object]) -> None:
        recovery, errors = self.suite.node(1).processes[Service.RECOVERY], (pymysql.MySQLError, grpc.aio.AioRpcError)
        await eventually(condition, within=60, retry_on=errors, message=lambda: recovery.log[-6000:])

    async def health(self) -> health_pb2.ClusterHealth:
        response = await self.suite.node(1).health()
        assert response.clusters, response  # Recovery has just started.
        return response.clusters[0]

    async def is_degraded(self) -> bool:
        return (await self.health()).HasField("degrade_time")

    async def is_in_sync(self) -> bool:
        health = await self.health()
        assert health.rehearsal.loss.state == pb.Loss.STATE_PROVEN_NONE, health.story
        return not health.HasField("degrade_time")

    async def states(self, text: str) -> bool:
        story = (await self.health()).story
        assert text in " ".join(story.why), story
        return True

    async def commits(self, writer: Writer) -> None:
        count = writer.count
        await self.until(lambda: writer.count > count + 5)

    @contextlib.contextmanager
    def writing(self, timeout_s: float = 60) -> Iterator[Writer]:
        """Yield one of three writers: on MariaDB, a second waiting commit locks the binary log."""
        with contextlib.ExitStack() as stack:
            writers = [
                Writer(tuple(self.fleet), first_id=number * 10**6, answer_timeout_s=timeout_s, pause_s=0.05)
                for number in (1, 2, 3)
            ]
            for writer in writers:
                stack.enter_context(writer)
            yield writers[0]


@contextlib.asynccontextmanager
async def pair_of(
    lab: Lab,
    directory: Path,
    flavor: Flavor,
    policy: str = "",
    *,
    behind_proxies: bool = False,
    clock: WallClock | None = None,
) -> AsyncIterator[Pair]:
    options = ("--read-only=ON", "--sync-binlog=1", "--innodb-flush-log-at-trx-commit=1")
    fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=True, options=options, behind_proxies=behind_proxies)
    await fleet["p"].execute("SET GLOBAL read_only = OFF")
    async with suite_of(fleet, directory, clock=clock) as suite:
        pair = Pair(fleet, suite, await named_shop(suite, fleet))
        if policy:
            await pair.operator.run(f"policy set shop {policy} --reason test", within_s=90)
        await pair.until(pair.is_in_sync)
        yield pair


def pauses_s(writer: Writer) -> list[float]:
    return [(later.time_ns - earlier.time_ns) / 1e9 for earlier, later in pairwise(writer.acknowledged)]
