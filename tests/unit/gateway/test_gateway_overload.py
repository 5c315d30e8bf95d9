"""How long a gateway without a leader keeps a primary whose only replica is down, if the election is delayed."""

import asyncio
from datetime import timedelta
from typing import Any

import pytest
from primacy.discovery.v1 import discovery_pb2 as pb

from services.gateway.clusters import ClusterFollower, Standing
from services.gateway.directory import DirectoryFollower, PublishedPrimary
from services.gateway.quorum import QuorumCheck
from services.shared.registry.policy import Policy
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.system import SYSTEM, RealSystem
from tests.simulation.model.loop import run_virtually

PRIMARY = PublishedPrimary("c1", "shop", "p:3306", 2)


class LoopSystem(RealSystem):
    @staticmethod
    def monotonic_s() -> float:
        return asyncio.get_running_loop().time()


class Directory(DirectoryFollower):
    def policy_of(self, primary: PublishedPrimary) -> Policy:
        return Policy(failure_timeout=timedelta(seconds=3))


class SlowDiscovery:
    """A channel to a discovery service that is slow at first. The replica has failed 20 s earlier."""

    def __init__(self, slow_s: float) -> None:
        self._failed_at, self._slow_until = monotonic_s() - 20, monotonic_s() + slow_s

    def unary_unary(self, *_: object, **__: object) -> object:
        return self._respond

    unary_stream = stream_stream = unary_unary

    async def _respond(self, request: object, **_: object) -> pb.GetTopologyResponse | pb.RefreshResponse:
        if isinstance(request, pb.RefreshRequest):
            return pb.RefreshResponse()
        await asyncio.sleep(1 if monotonic_s() < self._slow_until else 0.002)
        response = pb.GetTopologyResponse()
        response.snapshot.snapshot_time.FromMilliseconds(int(monotonic_s() * 1000))
        response.snapshot.instances.add(endpoint=PRIMARY.endpoint)
        response.snapshot.instances.add(endpoint="r:3306").reading.first_missed_time.FromSeconds(int(self._failed_at))
        return response


async def seconds_until_withdrawal(slow_s: float, last_contact_s: float, majority_s: float = -1) -> float:
    """A majority confirms for `majority_s` that it has no leader either."""
    SYSTEM.set(LoopSystem())
    channel: Any = SlowDiscovery(slow_s)
    directory, quorum = Directory(channel), QuorumCheck(channel, lambda _: channel)
    follower = ClusterFollower(PRIMARY, directory, quorum, channel)
    began_at = monotonic_s()
    async with asyncio.TaskGroup() as tasks, asyncio.timeout(60):
        following = tasks.create_task(follower.run())
        while follower.standing(PRIMARY) is not Standing.DOUBTFUL:
            if monotonic_s() - began_at <= last_contact_s:
                directory.leader_contact_at = monotonic_s()
            if monotonic_s() - began_at <= majority_s:
                quorum.leaderless_at = monotonic_s()
            await asyncio.sleep(0.1)
        following.cancel()
    return monotonic_s() - began_at


@pytest.mark.parametrize(
    ("slow_s", "last_contact_s", "earliest_s", "latest_s"),
    [
        pytest.param(12, 0, 19, 23, id="election-after-starvation"),
        pytest.param(0.5, 0, 2, 5, id="one-slow-read-in-a-partition"),
        pytest.param(12, 13, 15, 17, id="partition-after-starvation"),
        pytest.param(60, 0, 27, 33, id="endless-starvation"),
        pytest.param(60, -1, 27, 35, id="no-leader-since-the-start"),
    ],
)
def test_overload_delays_the_withdrawal_within_bounds(
    slow_s: float, last_contact_s: float, earliest_s: float, latest_s: float
) -> None:
    assert earliest_s <= run_virtually(seconds_until_withdrawal(slow_s, last_contact_s)) <= latest_s


@pytest.mark.parametrize(
    ("majority_s", "earliest_s", "latest_s"),
    [pytest.param(8, 10, 11, id="partition-during-the-election"), pytest.param(60, 27, 31, id="endless-election")],
)
def test_leaderless_majority_delays_the_withdrawal_within_bounds(
    majority_s: float, earliest_s: float, latest_s: float
) -> None:
    assert earliest_s <= run_virtually(seconds_until_withdrawal(0, 0, majority_s)) <= latest_s
