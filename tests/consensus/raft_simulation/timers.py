"""Members that restart with other timers, in some seeds, so that the timers in a group differ.

The random numbers are separate from those of the world.
"""

import random
from copy import replace
from typing import TYPE_CHECKING, Final

from services.consensus.core.raft.model import MILLISECOND, CoreSettings
from tests.consensus.raft_simulation.weights import Suite

if TYPE_CHECKING:
    from tests.consensus.raft_simulation.node import Node
    from tests.consensus.raft_simulation.world import World

SHARE: Final = 1 / 5
"""Of the seeds in which operators change timers."""
CHOICES: Final = ((40, 160, 320), (60, 300, 600), (100, 600, 1200))
"""Heartbeat, shortest and longest election timeout, milliseconds."""
PAUSE: Final = 700 * MILLISECOND


class Timers:
    """Changes the timers of one member now and then, and restores all when the faults are over."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"timers of {world.seed}")
        if self._rng.random() < SHARE and world.weights.suite is not Suite.BARE:
            self._later()

    def end(self) -> None:
        """Restore the timers with which each member began."""
        for node in self._world.nodes.values():
            _restart_with(node, node.first_settings)

    def _later(self) -> None:
        self._world.schedule(int(self._rng.expovariate(1) * PAUSE) + 1, self._change)

    def _change(self) -> None:
        world = self._world
        if world.calm:
            return
        node, timers_ms = self._rng.choice(list(world.nodes.values())), self._rng.choice(CHOICES)
        world.remark(f"operator sets timers of {node.member_id} to {timers_ms}")
        heartbeat, election_min, election_max = (span * MILLISECOND for span in timers_ms)
        _restart_with(
            node, replace(node.settings, heartbeat=heartbeat, election_min=election_min, election_max=election_max)
        )
        self._later()


def _restart_with(node: Node, settings: CoreSettings) -> None:
    if settings == node.settings:
        return
    node.settings = settings
    node.longest_lease = max(node.longest_lease, settings.election_min)
    if node.up:
        node.crash()
        node.start()
