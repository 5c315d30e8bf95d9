"""The faults. At the `yield` of one that kills the primary, that server is down; it returns afterwards."""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from benchmarks.availability.cluster import Cluster, await_requirement, require_protection
from lab.busy import cpu_quota

_BLIP_S: Final = 1.2
_AFTERMATH_S: Final = 4
"""How long the activity continues after a harmless fault, so that a wrong reaction can show."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault.

    Attributes:
        silence_s: For how long the primary is silent, before it responds again or a DBA would call it dead.
        activities: If any, it happens only during these, and only under the default durability.
    """

    run: Callable[[Cluster], AsyncIterator[None]]
    kills_primary: bool = False
    hits_nodes: bool = False
    silence_s: float = 0
    activities: tuple[str, ...] = ()


async def none(cluster: Cluster) -> AsyncIterator[None]:
    await asyncio.sleep(2 * _AFTERMATH_S)
    yield


async def kill(cluster: Cluster) -> AsyncIterator[None]:
    await cluster.primary.kill()
    yield
    await cluster.boot(cluster.primary)


async def power_cut(cluster: Cluster) -> AsyncIterator[None]:
    """No connection is closed, and the disk loses what was not synced."""
    server = cluster.primary
    with cluster.powered_off(server):
        await server.kill()
        await cluster.kill_program(server)
        yield
        await asyncio.to_thread(server.disk.lose_power)
    await cluster.boot(server)


async def site_power_cut(cluster: Cluster) -> AsyncIterator[None]:
    """The site of the primary loses power, with its node."""
    with cluster.site_powered_off(cluster.primary.site) as servers:
        for server in servers:
            await server.kill()
            await cluster.kill_program(server)
        yield
        for server in servers:
            await asyncio.to_thread(server.disk.lose_power)
    for server in servers:
        await cluster.boot(server)


async def rolling_reboot(cluster: Cluster) -> AsyncIterator[None]:
    """Unattended upgrades reboot the primary's host, and then, within the cooldown, the host of its successor."""
    async with cluster.rebooting(cluster.primary):
        await asyncio.sleep(2 * _AFTERMATH_S)
    await await_requirement(lambda: require_protection(cluster.sites))
    async with cluster.rebooting(await cluster.sites.primary()):
        yield


async def blip(cluster: Cluster) -> AsyncIterator[None]:
    with cluster.sites.silenced(cluster.primary.host):
        await asyncio.sleep(_BLIP_S)
    await asyncio.sleep(_AFTERMATH_S)
    yield


async def starved_nodes(cluster: Cluster) -> AsyncIterator[None]:
    nodes = cluster.running_nodes
    with cpu_quota([pid for node in nodes for pid in node.pids.values()], cores=0.02 * len(nodes)):
        await asyncio.sleep(12)
    await asyncio.sleep(_AFTERMATH_S)
    yield


async def restarted_nodes(cluster: Cluster) -> AsyncIterator[None]:
    for node in cluster.running_nodes:
        node.signal(signal.SIGKILL)
    for node in cluster.running_nodes:
        if cluster.setup.network.renumbers:
            cluster.sites.renumber(node.host)
        node.start()
    # `node wait` needs every node, and one may share the host of a server that is rebooting.
    await cluster.sites.require("node wait" if cluster.running_nodes == list(cluster.sites.nodes) else "setting list")
    await asyncio.sleep(_AFTERMATH_S)
    yield


FAULTS: Final = {
    fault.run.__name__.replace("_", "-"): fault
    for fault in (
        Fault(none),
        Fault(kill, kills_primary=True),
        Fault(power_cut, kills_primary=True, silence_s=6),
        Fault(site_power_cut, kills_primary=True, hits_nodes=True, silence_s=6),
        # The other activities hold a session on a server, or keep a replica from its work.
        Fault(
            rolling_reboot, kills_primary=True, silence_s=6, activities=("batch-job", "after-patch", "after-commands")
        ),
        Fault(blip, silence_s=2 * _BLIP_S),  # TCP doubles the pause between its retransmissions.
        Fault(starved_nodes, hits_nodes=True),
        Fault(restarted_nodes, hits_nodes=True),
    )
}
