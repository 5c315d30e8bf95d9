"""The result of a campaign: the claim, the counts behind it, and whether they are within their floors and ceilings."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from tests.faults.claims import Violation
from tests.simulation.checker.limits import Limit, Shortfall
from tests.simulation.checker.tally import Check, Counted, Help
from tests.simulation.coverage import Coverage
from tests.simulation.healing import Healing
from tests.simulation.rounds import Outcome

ENOUGH_ROUNDS: Final = 200
"""In a shorter campaign, a count may miss its bound by chance."""
_SHOWN_SEEDS: Final = 12
_OF_LOSS: Final = frozenset(
    {
        Violation.LOSS_BEYOND_POLICY,
        Violation.SILENT_LOSS,
        Violation.AVOIDABLE_LOSS,
        Violation.SECOND_PROMOTION,
        Violation.NOT_RESCUED,
        Violation.COPY_DISCARDS_WRITES,
    }
)
_OF_LIVENESS: Final = frozenset({Violation.NO_FAILOVER, Violation.NOT_REOPENED, Violation.NO_COMMITS})
_TRUE_LOSS_SHARE: Final = 0.1


@dataclass(slots=True)
class Summary:
    """The sum of rounds.

    Attributes:
        rounds_with: The number of rounds in which each count was not zero, and in which each way to heal was used.
        unhealed_count: The number of rounds that need an operator if the policy switches all healing off.
        seeds: Those with each kind of violation.
    """

    round_count: int = 0
    counts: Counter[Counted] = field(default_factory=Counter)
    rounds_with: Counter[Counted | Healing] = field(default_factory=Counter)
    unhealed_count: int = 0
    seeds: defaultdict[Violation, list[int]] = field(default_factory=lambda: defaultdict(list))
    coverage: Coverage = field(default_factory=Coverage)

    def add(self, outcome: Outcome, *, would_need_operator: bool) -> None:
        """Add a round, and whether it would need an operator without healing."""
        self.round_count += 1
        self.counts += outcome.counts
        self.rounds_with.update(outcome.counts.keys())
        self.rounds_with.update(healing for healing in Healing if healing.was_used_in(outcome))
        self.unhealed_count += would_need_operator
        self.coverage.counts += outcome.coverage.counts
        for violation in outcome.violations:
            self.seeds[violation].append(outcome.scenario.seed)

    def failed_count(self, kinds: frozenset[Violation] = frozenset(Violation)) -> int:
        return len({seed for violation in kinds & self.seeds.keys() for seed in self.seeds[violation]})

    def claim(self) -> str:
        lost, stuck = self.failed_count(_OF_LOSS), self.failed_count(_OF_LIVENESS)
        limit_count = sum(self.rounds_with[limit] for limit in Limit if not limit.is_policy)
        claim = (
            f"In {self.round_count} rounds, no acknowledged write was lost beyond the policy, and writes resumed"
            f" without an operator whenever the policy allowed it ({self.counts[Check.WRITES_RESUME]} times),"
            f" except for the named limits, which occurred {limit_count} times."
        )
        exceptions = (
            f"NOT TRUE: {lost} rounds have lost writes, and in {stuck} writes have not resumed. The claim was: "
        )
        return f"{exceptions}{claim}" if lost or stuck else claim

    def missed_bounds(self) -> Iterator[str]:
        """Yield each floor and ceiling that the counts miss."""
        rounds = self.round_count
        for check in (check for check in Check if self.counts[check] < check.floor * rounds):
            yield f"{_name(check)} was judged {self.counts[check]} times; the floor is {check.floor * rounds:.0f}"
        if self.counts[Check.PROMOTION_WITH_A_TRUE_LOSS] < _TRUE_LOSS_SHARE * self.counts[Check.PROMOTION]:
            yield "less than a tenth of the promotions had a true loss"
        for limit in (limit for limit in Limit if self.rounds_with[limit] > limit.ceiling * rounds):
            yield f"{limit.anchor}: {self.rounds_with[limit]} rounds; the ceiling is {limit.ceiling * rounds:.0f}"
        for entry in (entry for entry in Help if self.counts[entry] > entry.ceiling * rounds):
            yield f"{_name(entry)}: {self.counts[entry]}; the ceiling is {entry.ceiling * rounds:.0f}"

    def lines(self) -> Iterator[str]:
        yield from self.coverage.lines()
        yield "\njudged: " + ", ".join(f"{_name(check)} {self.counts[check]}" for check in Check)
        yield "operator: " + ", ".join(f"{_name(entry)} {self.counts[entry]}" for entry in Help)
        yield "rounds with healing: " + ", ".join(f"{_name(entry)} {self.rounds_with[entry]}" for entry in Healing)
        yield f"rounds with an operator if healing is switched off: {self.unhealed_count}"
        yield "excused, by the headings of docs/concepts/limits.md:"
        for limit in Limit:
            yield f"  {limit.anchor}: {self.counts[limit]} times in {self.rounds_with[limit]} rounds"
        yield "not repaired: " + ", ".join(f"{entry.name.lower()} {self.rounds_with[entry]}" for entry in Shortfall)
        yield f"\n{self.failed_count()} of {self.round_count} rounds have a violation"
        for violation, seeds in sorted(self.seeds.items()):
            yield f"  {violation}: {len(seeds)} (seeds {' '.join(map(str, seeds[:_SHOWN_SEEDS]))})"
        yield f"\n{self.claim()}"


def _name(entry: Check | Help | Healing) -> str:
    return entry.name.lower().replace("_", " ")
