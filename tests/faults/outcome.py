"""The result of a round, and the summary of many."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from lab.sites import Layout
from tests.faults.claims import Violation
from tests.faults.plan import Plan
from tests.faults.resources import Usage, table


@dataclass
class Outcome:
    """What happened in a round.

    Attributes:
        violations: The first evidence for each kind.
        checked: The claims that primacy made in this round and that were checked.
        error: Why the round could not be completed; empty = it was.
        abandoned: The cluster could not be repaired; the next round gets a new one.
        operation_count: The length of the register's history.
        stale_read_s: For how long a primary that was cut off has served reads after its successor's first response.
        usage: The resources of each service at the end of the round.
    """

    layout: Layout
    plan: Plan
    violations: dict[Violation, str] = field(default_factory=dict)
    checked: set[str] = field(default_factory=set)
    timeline: list[tuple[float, str]] = field(default_factory=list)
    start_time: float = field(default_factory=time.time)
    duration_s: float = 0.0
    acknowledged_count: int = 0
    lost_count: int = 0
    promotion_count: int = 0
    error: str = ""
    abandoned: bool = False
    operation_count: int = 0
    stale_read_s: float = 0.0
    usage: dict[str, Usage] = field(default_factory=dict)

    def note(self, event: str) -> None:
        self.timeline.append((time.time(), event))

    def violate(self, violation: Violation, evidence: str) -> None:
        if violation not in self.violations:
            self.violations[violation] = evidence
            self.note(f"VIOLATION {violation}: {evidence}")

    @property
    def failed(self) -> bool:
        return bool(self.violations or self.error)

    @property
    def headline(self) -> str:
        verdict = ", ".join([*self.violations, *(["incomplete"] if self.error else [])]) or "ok"
        return f"seed {self.plan.seed} ({self.layout.name}, {self.duration_s:.0f} s): {self.plan}: {verdict}"

    @property
    def report(self) -> str:
        events = (f"  {moment - self.start_time:6.1f} s  {event}" for moment, event in sorted(self.timeline))
        return "\n".join((self.headline, *events, self.error)).rstrip()


def soak_summary(outcomes: Sequence[Outcome]) -> str:
    """Return the figures of the rounds on one layout, and the resources of the services over time."""
    start_time = outcomes[0].start_time
    samples = [(outcome.start_time + outcome.duration_s - start_time, outcome.usage) for outcome in outcomes]
    return (
        f"{outcomes[0].layout.name}: {sum(outcome.operation_count for outcome in outcomes)} register operations; "
        f"stale reads in {sum(outcome.stale_read_s > 0 for outcome in outcomes)} rounds, "
        f"for at most {max(outcome.stale_read_s for outcome in outcomes):.1f} s\n"
        f"resident MB, threads and descriptors, the highest of any node:\n{table(samples)}"
    )


def summary(outcomes: Sequence[Outcome], duration_s: float) -> str:
    """Return what was checked, and the seeds of the violations by kind."""
    claims = [claim for outcome in outcomes for claim in outcome.checked]
    seeds: dict[str, list[int]] = {
        violation: [outcome.plan.seed for outcome in outcomes if violation in outcome.violations]
        for violation in Violation
    }
    seeds["incomplete"] = [outcome.plan.seed for outcome in outcomes if outcome.error]
    lines = (
        f"{len(outcomes)} rounds in {duration_s:.0f} s: "
        f"{sum(outcome.promotion_count for outcome in outcomes)} promotions, "
        f"{sum(outcome.acknowledged_count for outcome in outcomes)} acknowledged writes, "
        f"{sum(outcome.lost_count for outcome in outcomes)} lost, "
        f"{sum(outcome.abandoned for outcome in outcomes)} clusters abandoned",
        "rounds that checked a claim: " + ", ".join(f"{claim} {claims.count(claim)}" for claim in sorted(set(claims))),
        f"rounds that failed: {sum(outcome.failed for outcome in outcomes)}",
        *(
            f"  {kind:<20} {len(failed):3}  seeds {' '.join(map(str, sorted(failed)))}"
            for kind, failed in seeds.items()
            if failed
        ),
    )
    return "\n".join(lines)
