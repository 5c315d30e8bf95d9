"""Plays a script on a settled cluster, and the layouts and policies that scripts share."""

import asyncio
from collections.abc import Awaitable, Callable
from copy import replace
from typing import Any

from primacy.analysis.v1.analysis_pb2 import Condition

from lab.sites import Layout, OptionFile, SemiSync
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario

STRICT = "--durability strict"
THREE = "p@dc1 -> r1@dc2 r2@dc3"
READ_ONLY = Layout("starts read-only", THREE, Flavor.MYSQL, SemiSync.OFF, OptionFile.ALL_READ_ONLY)
SEMI_SYNC = replace(READ_ONLY, semi_sync=SemiSync.NO_TIMEOUT)
PAIR = "p@dc1 -> r1@dc2"
DEGRADING = f"{STRICT} --degrade-after 5s"


def _is_rehearsed(fleet: Fleet) -> bool:
    verdicts = (node.recovery.health.clusters.values() for node in fleet.nodes if node.recovery)
    conditions = (condition for clusters in verdicts for cluster in clusters for condition in cluster.conditions)
    return all(condition.status != Condition.STATUS_UNKNOWN for condition in conditions)


def run(
    script: Callable[[Fleet], Awaitable[None]],
    topology: str,
    policy: str = "",
    flavor: Flavor = Flavor.MYSQL,
    semi_sync: SemiSync = SemiSync.OFF,
    **features: Any,
) -> None:
    """Run a script on a settled cluster; neither the checker nor the script may find a fault."""
    layout = Layout("scripted", topology, flavor, semi_sync, OptionFile.ALL_READ_ONLY, fleet_policy=policy)

    async def settled(fleet: Fleet) -> None:
        await asyncio.sleep(3)
        assert await fleet.world.until(lambda: _is_rehearsed(fleet), 60)
        await script(fleet)

    outcome = play(Scenario(1, layout, **features), script=settled)
    assert not outcome.violations, outcome.report()
