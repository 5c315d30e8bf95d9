"""Counts the sequential round trips of a failover: `python -m tests.simulation.round_trips`.

Between distant sites they are the outage. The links of one kind get a delay, and all others none. The outage, divided
by the time of one round trip, is then the length of the longest chain on those links. It lasts from the end of the
primary's process to the first write that an application behind a router gets acknowledged.
"""

import asyncio
import sys
from collections.abc import Collection
from typing import Final

from lab.sites import Layout, OptionFile, SemiSync
from services.shared.topology.server import Flavor
from tests.simulation.clients import Router
from tests.simulation.fleet import Fleet
from tests.simulation.model.world import Link
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario

_ROUND_TRIP_S: Final = 0.02
_SETTLE_S: Final = 4.0
_MAX_S: Final = 20.0


def layout_of(flavor: Flavor, durability: str) -> Layout:
    """Return a primary with two replicas, one server in each site."""
    topology, policy = "p@dc1 -> r1@dc2 r2@dc3", f"--durability {durability}"
    return Layout("timed", topology, flavor, SemiSync.OFF, OptionFile.ALL_READ_ONLY, fleet_policy=policy)


async def outage_s(fleet: Fleet) -> float:
    """Return the time from now until another server acknowledges a write; the primary must have just failed."""
    world, cluster, began_s = fleet.world, fleet.clusters[0], fleet.world.now_s
    failed, application = cluster.endpoint, fleet.application_in("dc2")
    router = Router(world, "application.dc2", fleet.nodes, cluster.cluster_id)
    router.on_change = world.changed
    fleet.checker.on_fault()
    assert await world.until(lambda: router.primary() not in (None, failed), _MAX_S), "no failover"
    successor, count = router.primary(), len(cluster.writes)
    assert successor is not None
    await application.write(successor)
    assert len(cluster.writes) > count, "no write was acknowledged"
    return world.now_s - began_s


def round_trips(flavor: Flavor, durability: str, links: Collection[Link]) -> int:
    """Return how many round trips on these links follow one another during a failover."""
    outages_s = []

    async def script(fleet: Fleet) -> None:
        fleet.world.added_delays_s = dict.fromkeys(links, _ROUND_TRIP_S / 2)
        await asyncio.sleep(_SETTLE_S)
        fleet.clusters[0].members[0].kill()
        outages_s.append(await outage_s(fleet))

    outcome = play(Scenario(1, layout_of(flavor, durability)), script=script)
    assert not outcome.violations, outcome.report()
    return int(outages_s[0] / _ROUND_TRIP_S)


def main() -> None:
    """Print the counts for both flavors."""
    columns = {link.value: [link] for link in Link} | {"all": list(Link)}
    sys.stdout.write(f"{'':18}{''.join(f'{name:>15}' for name in columns)}\n")
    for flavor in Flavor:
        for durability in ("semi-sync", "strict"):
            counts = (round_trips(flavor, durability, links) for links in columns.values())
            sys.stdout.write(f"{flavor.value:8}{durability:10}{''.join(f'{count:15}' for count in counts)}\n")


if __name__ == "__main__":
    main()
