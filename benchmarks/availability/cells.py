"""Which cells a run has."""

from __future__ import annotations

import fnmatch
import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from benchmarks.availability.activities import ACTIVITIES
from benchmarks.availability.cluster import Setup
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
        setup = self.setup
        return self.activity, self.fault, setup.flavor.value, str(setup.server_count), setup.durability, self.rule

    @property
    def pairs(self) -> set[tuple[str, str]]:
        return set(itertools.combinations(self.values, 2))


ALL_CELLS: Final = tuple(
    Cell(activity, fault, setup, rule)
    for activity, fault in itertools.product(ACTIVITIES, FAULTS)
    for setup in itertools.starmap(Setup, itertools.product(Flavor, (3, 2), ("strict", "semi-sync")))
    for rule in ("no-rule", "prefer", "must-not")
    if not (setup.is_pair and rule == "must-not")
)


def covering_cells(seed: int) -> list[Cell]:
    """Return cells in which every possible pair of values occurs, in random order."""
    chance = random.Random(seed)
    candidates = {cell: cell.pairs for cell in chance.sample(ALL_CELLS, len(ALL_CELLS))}
    missing = set().union(*candidates.values())
    cells = []
    while missing:
        # Activities and faults have the most pairs, so a cell that repeats one of those makes the run longer.
        cell, pairs = max(candidates.items(), key=lambda item: (item[0].values[:2] in missing, len(item[1] & missing)))
        cells.append(cell)
        missing -= pairs
    return chance.sample(cells, len(cells))


def selected_cells(seed: int, patterns: Sequence[str]) -> list[Cell]:
    """Return the cells of a seed that match a pattern, and any cell whose full name is given.

    Raises:
        ValueError: A pattern selects nothing.
    """
    covering, cells = covering_cells(seed), []
    for pattern in patterns:
        matches = [cell for cell in (covering if "*" in pattern else ALL_CELLS) if fnmatch.fnmatch(str(cell), pattern)]
        if not matches:
            raise ValueError(f"no cell matches {pattern}; names have the form {covering[0]}")
        cells += matches
    return cells
