"""Counts which parts of the product's decisions the rounds have reached, so that a clean run can be judged."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from services.analysis.core.rules import RULES
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.rules.decision.decision import Row
from services.recovery.core.safety.single_writer import Waiver
from tests.simulation.scenario import FAULTS

TABLES: Final = {
    "faults": [str(fault) for fault in FAULTS],
    "rules": list(dict.fromkeys(rule.kind.name.lower() for rule in RULES)),
    "rows": [row.name.lower() for row in Row],
    "recoveries": [kind.value for kind in RecoveryKind],
    "steps": [kind.value for kind in StepKind],
    "waivers": [waiver.name.lower() for waiver in Waiver],
    "claims": ["promise", "proven_none", "bounded", "unknown"],
}
"""What can be reached, by table. A row of the decision counts once per round: it applies again on each change."""


@dataclass(slots=True)
class Coverage:
    """How often each entry of a table was reached."""

    counts: Counter[tuple[str, str]] = field(default_factory=Counter)

    def count(self, table: str, entry: str) -> None:
        self.counts[table, entry] += 1

    def count_recovery(self, recovery: Recovery) -> None:
        self.count("recoveries", recovery.kind.value)
        for step in recovery.steps:
            if step.state is StepState.DONE:
                self.count("steps", step.kind.value)
        for waiver in Waiver:
            if any(waiver.value in text for text in recovery.waivers):
                self.count("waivers", waiver.name.lower())
        if recovery.loss is not None and recovery.kind.begins_with_freeze and recovery.state.succeeded:
            self.count("claims", recovery.loss.state.value)

    def lines(self) -> Iterator[str]:
        for table, entries in TABLES.items():
            counts = {entry: self.counts[table, entry] for entry in entries}
            yield f"{table}: " + ", ".join(f"{entry} {count}" for entry, count in counts.items() if count)
            if missed := [entry for entry, count in counts.items() if not count]:
                yield f"{table} never reached: {', '.join(missed)}"
