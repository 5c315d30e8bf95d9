"""How a simulation fails."""

from services.consensus.core.raft.model import MILLISECOND
from tests.consensus.raft_simulation.weights import Weights


class SimulationFailure(Exception):
    """An invariant, or liveness, does not hold.

    Attributes:
        rule: Which one.
        at_ms: Virtual time in milliseconds.
    """

    def __init__(self, seed: int, weights: Weights, rule: str, at_ms: int, facts: str, trail: list[str]) -> None:
        """Say what broke, and how to see it again."""
        seconds = weights.fault_time / (1000 * MILLISECOND)
        replay = (
            f"python -m tests.consensus.raft_simulation --suite {weights.suite.value} --seconds {seconds:g} --seeds 1 "
            f"--from {seed} --trail 400"
        )
        story = "\n  ".join(trail)
        super().__init__(f"{rule} at {at_ms} ms: {facts}\n  {story}\nseed {seed}; replay: {replay}")
        self.rule = rule
        self.at_ms = at_ms
