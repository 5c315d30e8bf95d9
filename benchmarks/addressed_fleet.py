"""Many endpoints of a few real servers: a mysqld bound to all loopback addresses answers at each 127.x.y.z.

Every address stands for a cluster of its own. What a server says of itself is the same at all of them, so a prober that
keys by address gives each endpoint an identity of its own, and lets replicas read from the source at their own address.
"""

import time
import uuid
from collections.abc import Callable
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from functools import lru_cache
from typing import Final

from lab import Fleet, Lab
from services.discovery.core.model import ProbeDepth, ProbeResult
from services.discovery.core.scheduling.schedule import ProbePriority
from services.discovery.probe.prober import PymysqlProber
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered

OPTIONS: Final = ("--bind-address=0.0.0.0", "--max-connections=3000", "--back-log=2000", "--mysqlx=OFF")


def address(number: int) -> str:
    """Return the loopback address of a cluster, `number` from 0."""
    return f"127.{1 + number // 62500}.{number // 250 % 250}.{1 + number % 250}"


@dataclass(frozen=True)
class AddressedFleet:
    """Servers, and the endpoints that lead to them.

    Attributes:
        fleet: The servers.
        clusters: How many addresses are used.
    """

    fleet: Fleet
    clusters: int

    @classmethod
    async def deploy(cls, lab: Lab, topology: str, endpoints: int) -> AddressedFleet:
        """Start the servers of a topology, to answer at about so many endpoints."""
        fleet = await lab.deploy(topology, options=OPTIONS)
        return cls(fleet, max(endpoints // len(fleet), 1))

    def keys(self, name: str) -> list[InstanceKey]:
        """Return all endpoints of one server."""
        port = InstanceKey.parse(self.fleet[name].endpoint).port
        return [InstanceKey(address(number), port) for number in range(self.clusters)]


@lru_cache(maxsize=65536)
def _own(host: str, text: str) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_DNS, f"{host}/{text}"))


@lru_cache(maxsize=65536)
def _own_channel(host: str, port: int, source_uuid: str) -> tuple[InstanceKey, str]:
    return InstanceKey(host, port), _own(host, source_uuid)


def addressed(seen: Instance) -> Instance:
    """Return what was seen at an address as if nobody else answered there; costs as little as can be."""
    host = seen.key.host
    channels = []
    for channel in seen.channels:
        source, source_uuid = _own_channel(host, channel.source.port, channel.source_uuid)
        channels.append(altered(channel, source=source, source_uuid=source_uuid))
    return altered(
        seen,
        server_uuid=_own(host, seen.server_uuid),
        channels=tuple(channels),
        reported_replicas=tuple(_own_channel(host, key.port, "")[0] for key in seen.reported_replicas),
        replica_reports=(),
    )


class AddressedProber(PymysqlProber):
    """The real prober, keyed by address. Counts probes.

    Attributes:
        probes: How many ended, by depth.
        disguise_s: CPU time that went into addresses, and would not with servers of their own.
    """

    probes: dict[ProbeDepth, int]
    disguise_s = 0.0

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: ProbePriority, on_long: Callable[[], None]
    ) -> ProbeResult:
        """Read a server."""
        result = await super().probe(key, depth, deadline, slot, on_long)
        self.probes[depth] = self.probes.get(depth, 0) + 1
        if isinstance(result.outcome, Instance):
            began = time.thread_time()
            result = replace(result, outcome=addressed(result.outcome))
            self.disguise_s += time.thread_time() - began
        return result

    def watch(self, key: InstanceKey, origin: bytes, least: int, patience_s: float, listener: object) -> bool:
        """Decline, so that each probe is parsed and counted; `benchmarks.fleet` measures the watch."""
        return False
