"""Which cells a run has."""

import fnmatch
import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from benchmarks.availability.activities import ACTIVITIES
from benchmarks.availability.cluster import Setup
from benchmarks.availability.environments import DEPLOYMENTS, NETWORKS
from benchmarks.availability.faults import FAULTS
from lab import Flavor


@dataclass(frozen=True, slots=True)
class Cell:
    """A fault during an activity, in a set-up.

    Attributes:
        rule: `no-rule`, or a promotion rule that leads a failover to the replica of the activity: `prefer` for that
            replica, or `must-not` for the other one.
    """

    activity: str
    fault: str
    setup: Setup
    rule: str

    def __str__(self) -> str:
        return "/".join(self.values)

    @property
    def values(self) -> tuple[str, ...]:
        flavor, server_count, durability, *environment = self.setup.values
        return self.activity, self.fault, flavor, server_count, durability, self.rule, *environment


SETUPS: Final = tuple(
    setup
    for setup in itertools.starmap(
        Setup, itertools.product(Flavor, (3, 2), ("default", "semi-sync"), NETWORKS, DEPLOYMENTS)
    )
    if setup.is_supported
)
_ATTEMPTS: Final = 20
"""How many random choices of set-ups are compared. Each further set-up costs an installation, and about ten cells."""


def cells_of(setup: Setup) -> Iterator[Cell]:
    """Yield every cell that is possible in a set-up."""
    for activity, fault, rule in itertools.product(ACTIVITIES, FAULTS, ("no-rule", "prefer", "must-not")):
        if (activities := FAULTS[fault].activities) and not (activity in activities and setup.is_strict):
            continue
        is_strict_pair_with_group = setup.is_pair and setup.is_strict and setup.node_count > 1
        if ACTIVITIES[activity].loses_quorum and not (fault == "none" and is_strict_pair_with_group):
            continue
        if not (setup.is_pair and rule == "must-not") and activity not in setup.deployment.excluded_activities:
            yield Cell(activity, fault, setup, rule)


def required_pairs(values: Sequence[str]) -> set[tuple[str, str]]:
    """Return the pairs among the values of a cell or a set-up that each run must have.

    That is all but the last, of network and deployment: those would need 60 installations, so seeds vary them.
    """
    return set(list(itertools.combinations(values, 2))[:-1])


def covering_cells(seed: int) -> list[Cell]:
    """Return cells in which every required pair of values occurs, in random order."""
    chance = random.Random(seed)
    setups = min((_cover(SETUPS, chance) for _ in range(_ATTEMPTS)), key=len)
    cells = _cover([cell for setup in setups for cell in cells_of(setup)], chance)
    return chance.sample(cells, len(cells))


def _cover[Candidate: (Cell, Setup)](candidates: Sequence[Candidate], chance: random.Random) -> list[Candidate]:
    """Return few of the candidates that together have all their required pairs, by a greedy search."""
    pairs = {candidate: required_pairs(candidate.values) for candidate in chance.sample(candidates, len(candidates))}
    missing, chosen = set().union(*pairs.values()), []
    for gain in range(max(map(len, pairs.values())), 0, -1):
        for candidate, own_pairs in pairs.items():
            if len(own_pairs & missing) >= gain:
                chosen.append(candidate)
                missing -= own_pairs
    return chosen


def named_cell(name: str) -> Cell | None:
    """Return the cell with this full name, or None."""
    setups = (setup for setup in SETUPS if set(setup.values) <= set(name.split("/")))
    return next((cell for setup in setups for cell in cells_of(setup) if str(cell) == name), None)


def selected_cells(seed: int, patterns: Sequence[str]) -> list[Cell]:
    """Return the cells of a seed that match a pattern, and any cell whose full name is given.

    Raises:
        ValueError: A pattern selects nothing.
    """
    covering, cells = covering_cells(seed), []
    for pattern in patterns:
        named = named_cell(pattern)
        matches = [named] if named else [cell for cell in covering if fnmatch.fnmatch(str(cell), pattern)]
        if not matches:
            raise ValueError(f"no cell matches {pattern}; names have the form {covering[0]}")
        cells += matches
    return cells
