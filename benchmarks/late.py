"""A primary that vanished a while ago, and is replaced only now, because a person asks for it."""

import time
import uuid
from typing import Final

import grpc
from google.protobuf.duration_pb2 import Duration
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import recovery_pb2

from lab import Fleet, LabInstance, Writer
from lab.eventually import eventually
from lab.nodes.suite import Suite

AFTER_S: Final = 120.0
_WARM_WRITES: Final = 200
_FIRST_ID: Final = 1_000_000


class LateFailover:
    """The failover of a fleet whose primary vanishes now, and is in downtime: so nothing is done automatically."""

    def __init__(self, suite: Suite, fleet: Fleet) -> None:
        self._suite = suite
        self._fleet = fleet
        self._cut_s = 0.0

    async def begin(self) -> None:
        """Let the suite know the fleet, and its primary vanish."""
        await self._suite.discover(self._fleet.primary)
        await self._suite.settled(self._fleet)
        with Writer([self._fleet.primary]) as writer:
            await eventually(lambda: writer.count >= _WARM_WRITES, within=30)
        instance = _endpoint(self._fleet.primary)
        downtime = registry_pb2.BeginDowntimeRequest(
            request_id=str(uuid.uuid4()),
            owner="bench",
            reason="late",
            instance=instance,
            duration=Duration(seconds=3600),
        )
        await self._suite.running[0].registry.BeginDowntime(downtime, timeout=5)
        self._fleet.primary.vanish()
        self._cut_s = time.monotonic()

    async def finish(self) -> float:
        """Ask for the recovery once the time has come; return the ms from that request to the first accepted write."""
        await eventually(lambda: time.monotonic() >= self._cut_s + AFTER_S, within=AFTER_S + 5)
        leader = await self._suite.leader()
        request = recovery_pb2.StartRecoveryRequest(instance=_endpoint(self._fleet.primary), owner="bench")
        with Writer(self._fleet.replicas, first_id=_FIRST_ID) as writer:
            asked_ns = time.monotonic_ns()
            await leader.recovery.StartRecovery(request, timeout=30)
            await eventually(lambda: writer.count, within=60, retry_on=grpc.aio.AioRpcError, message=self._suite.logs)
        return (writer.acknowledged[0].time_ns - asked_ns) / 1e6


def _endpoint(instance: LabInstance) -> str:
    return instance.endpoint
