"""Readings of a server that has several endpoints, and topologies made of readings."""

from datetime import timedelta

from services.discovery.core.model import ProbeLimits, StoredTopology
from services.discovery.core.topology.topology import Topology
from services.shared.topology.instance import Instance
from services.shared.topology.server import ServerSettings
from services.shared.topology.value import altered
from tests.unit.discovery.fleets import at, instance, result, uuid

BOOT_S = -1000.0
LIMITS = ProbeLimits(poll=timedelta(seconds=5), grace=timedelta(seconds=1))


def read(
    name: str,
    *sources: str,
    of: str = "",
    started_s: float = BOOT_S,
    port: int = 3306,
    at_s: float = 0,
    **facts: object,
) -> Instance:
    """What a probe shows at an endpoint of the server `of`, which was started at a time."""
    server = of or name
    seen = instance(name, *sources, server_uuid=uuid(server), server_id=ord(server[0]))
    channels = tuple(
        altered(channel, source_uuid=uuid({"vip": "p"}.get(source, source)))
        for source, channel in zip(sources, seen.channels, strict=True)
    )
    return altered(
        seen,
        hostname=f"host-of-{server}",
        settings=ServerSettings(port=port),
        uptime=timedelta(seconds=round(at_s - started_s)),
        gtid_read_time=at(at_s),
        channels=channels,
        **facts,
    )


def topology_of(*instances: Instance, remembered: StoredTopology | None = None) -> Topology:
    topology = Topology(LIMITS, remembered)
    for number, one in enumerate(instances):
        topology.apply(result(one, at_s=number))
    return topology
