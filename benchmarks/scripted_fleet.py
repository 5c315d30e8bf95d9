"""A fleet that exists as values only, and a prober that reads it at once: all is measured but the probing."""

from collections.abc import Callable, Sequence
from copy import replace
from datetime import timedelta
from typing import Final
from uuid import NAMESPACE_DNS, uuid5

from services.discovery.core.model import PoolState, ProbeDepth, ProbeResult
from services.discovery.core.scheduling.schedule import ProbePriority
from services.discovery.ports import Clock
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

REPLICAS: Final = 4
"""Replicas of each primary."""


def fleet_of(instances: int) -> dict[InstanceKey, Instance]:
    """Return clusters of one primary and its replicas, about so many instances in all."""
    found: dict[InstanceKey, Instance] = {}
    for number in range(max(instances // (REPLICAS + 1), 1)):
        primary = _instance(f"p{number}.example", None)
        members = (primary, *(_instance(f"r{number}-{each}.example", primary) for each in range(REPLICAS)))
        found |= {member.key: member for member in members}
    return found


def _instance(host: str, source: Instance | None) -> Instance:
    uuid = str(uuid5(NAMESPACE_DNS, host))
    executed = f"{source.server_uuid if source else uuid}:1-1000000"
    channels: tuple[ReplicationChannel, ...] = ()
    if source is not None:
        on = ThreadState.ON
        channel = ReplicationChannel(source.key, source_uuid=source.server_uuid, io_state=on, sql_state=on)
        channels = (replace(channel, lag=timedelta(), gtid_positioning=True, received_gtid_set=executed),)
    return Instance(
        InstanceKey(host, 3306),
        server_uuid=uuid,
        server_id=1,
        flavor=Flavor.MYSQL,
        version="9.7.0",
        hostname=host,
        read_only=source is not None,
        gtid_mode="ON",
        executed_gtid_set=executed,
        channels=channels,
    )


class ScriptedProber:
    """Answers every probe at once from values; see `ports.Prober`.

    Attributes:
        answers: What each server shows.
    """

    def __init__(self, answers: dict[InstanceKey, Instance], clock: Clock) -> None:
        self.answers = answers
        self._clock = clock

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: ProbePriority, on_long: Callable[[], None]
    ) -> ProbeResult:
        """Read a server."""
        times = (self._clock.boottime_ns(), self._clock.boottime_ns() + 1, self._clock.utc_now())
        outcome = replace(self.answers[key], gtid_read_time=times[2])
        return ProbeResult(key, depth, outcome, *times)

    def watch(self, key: InstanceKey, origin: bytes, least: int, patience_s: float, listener: object) -> bool:
        """Decline: values have no bytes to compare."""
        return False

    def kept(self, key: InstanceKey) -> list[ProbeResult]:
        return []

    def prioritize(self, key: InstanceKey, slot: ProbePriority) -> None:
        """Nothing waits here."""

    def pools(self) -> Sequence[PoolState]:
        """Return none."""
        return ()

    def forget(self, key: InstanceKey) -> None:
        """There are no connections."""

    async def close(self) -> None:
        """There are no connections."""
