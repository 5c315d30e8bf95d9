"""Whether enough nodes confirm a failure. Pure.

A node that finds a primary dead may itself be cut off from the network, so the other nodes are asked. A node agrees if
its own finding calls for the same recovery, and differs if it has any other finding. Its view is unknown if it cannot
be reached, or reaches neither the instance nor its replicas.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from services.shared.registry.policy import WithoutObservers

SMALLEST_SUITE: Final = 3
"""With fewer nodes there is no majority without one of them, so by default the others need not agree."""


class ObserverStanding(enum.Enum):
    """How a node's view relates to the finding; the names are those of `analysis.proto`."""

    AGREES = "agrees"
    DIFFERS = "differs"
    BLIND = "blind"
    SILENT = "silent"


@dataclass(frozen=True, slots=True)
class Observer:
    """One node's view of an instance: code and begin (by its clock) of its finding, if known."""

    node: str
    standing: ObserverStanding
    code: str = ""
    since: datetime | None = None

    def __str__(self) -> str:
        return f"{self.node} {self.standing.value}" + (f" ({self.code})" if self.code else "")


@dataclass(frozen=True, slots=True)
class Observation:
    """All nodes' views of an instance; while `waiting`, some have not had enough time to detect the failure."""

    observers: Sequence[Observer] = ()
    waiting: bool = False

    @property
    def agreeing(self) -> int:
        """Number of nodes that agree."""
        return sum(observer.standing is ObserverStanding.AGREES for observer in self.observers)

    @property
    def differing(self) -> Sequence[Observer]:
        """The nodes with a different finding."""
        return [observer for observer in self.observers if observer.standing is ObserverStanding.DIFFERS]

    def required(self, min_observers: int | None) -> int:
        """Return how many nodes must agree: as set in the policy, else a majority if there are at least three nodes."""
        if min_observers is not None:
            return min_observers
        nodes = len(self.observers)
        return nodes // 2 + 1 if nodes >= SMALLEST_SUITE else 1

    def reason_to_wait(self, min_observers: int | None, without: WithoutObservers | None) -> str:
        """Return why a recovery must wait and what would end the wait; empty = enough nodes agree.

        Args:
            min_observers: Number from the policy; None = not set.
            without: Action from the policy after the wait; None = keep waiting while a node has a different finding.
        """
        required = self.required(min_observers)
        if self.agreeing >= required or (not self.observers and min_observers is None):
            return ""
        counted = f"{self.agreeing} of {len(self.observers)} nodes see the failure, {required} are required: {self}"
        if self.waiting:
            return f"{counted}; waiting for the other nodes"
        if without is WithoutObservers.ACT or (without is None and not self.differing):
            return ""
        return f"{counted}; start it by hand, wait for more nodes, or set `act` without them in the policy"

    def __str__(self) -> str:
        return ", ".join(map(str, self.observers)) or "no node"
