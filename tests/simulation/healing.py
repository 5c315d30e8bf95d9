"""The ways in which a cluster heals without an operator, and what they save on the same seeds."""

from __future__ import annotations

import enum
from dataclasses import replace

from services.recovery.core.decision.decision import Row
from services.recovery.core.model.step import StepKind
from tests.simulation.checker.tally import Help
from tests.simulation.rounds import Outcome, play


class Healing(enum.Enum):
    """A mechanism, by the rows that call for it, and the option of `primacy policy set` that switches it off."""

    REWIND = (Row.REWIND,), "--no-rewind"
    REBUILD_OF_UNACKNOWLEDGED = (Row.ONLY_UNACKNOWLEDGED_WRITES,), "--no-rebuild-unacknowledged"
    START_OF_REPLICATION = (Row.STOPPED_REPLICA, Row.SOURCE_IS_BACK), "--no-start-stopped-replication"

    def __init__(self, rows: tuple[Row, ...], off_option: str) -> None:
        self.rows, self.off_option = rows, off_option

    def was_used_in(self, outcome: Outcome) -> bool:
        counts = outcome.coverage.counts
        has_killed = self is Healing.REWIND and counts["steps", StepKind.KILL.value] > 0
        return has_killed or any(counts["rows", row.name.lower()] for row in self.rows)


def needs_operator_without_healing(outcome: Outcome) -> bool:
    """Return whether a round needs an operator if every mechanism is off. It is played again if it has used one."""
    if any(healing.was_used_in(outcome) for healing in Healing):
        layout = outcome.scenario.layout
        options = " ".join((layout.fleet_policy, *(healing.off_option for healing in Healing))).strip()
        outcome = play(replace(outcome.scenario, layout=replace(layout, fleet_policy=options)))
    return outcome.counts[Help.ROUNDS_WITH_AN_OPERATOR] > 0
