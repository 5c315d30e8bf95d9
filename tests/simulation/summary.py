"""The result of one class of rounds: its claim, the counts behind it, and their floors and ceilings."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from tests.faults.claims import Violation
from tests.simulation.checker.limits import Limit, Obstacle, Shortfall
from tests.simulation.checker.tally import Check, Counted, Help, Incident
from tests.simulation.coverage import Coverage
from tests.simulation.rounds import Outcome
from tests.simulation.scenario import Day

ENOUGH_ROUNDS: Final = 200
"""With fewer consecutive rare rounds, a count may miss its bound by chance."""
_SHOWN_SEEDS: Final = 40
_SHOWN_OUTAGES: Final = 5
_SHORTFALL_SHARE: Final = 0.1
"""Rare rounds owe no repair, but a primacy that repairs nothing must not pass."""
_TRUE_LOSS_SHARE: Final = 0.1


@dataclass(slots=True)
class Summary:
    """The sum of the rounds of one class.

    Attributes:
        rounds_with: The number of rounds in which each count was not zero.
        seeds: Those with each kind of violation.
        lost_counts: The missing writes of each round, by the protection of its policy.
        outages: The longest time without a writer in each round, with its seed.
    """

    day: Day
    round_count: int = 0
    counts: Counter[Counted] = field(default_factory=Counter)
    rounds_with: Counter[Counted] = field(default_factory=Counter)
    seeds: defaultdict[Violation, list[int]] = field(default_factory=lambda: defaultdict(list))
    lost_counts: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    outages: list[tuple[float, int]] = field(default_factory=list)
    seeds_with_person: list[int] = field(default_factory=list)
    seeds_by_cause: defaultdict[Incident, list[int]] = field(default_factory=lambda: defaultdict(list))
    coverage: Coverage = field(default_factory=Coverage)

    def add(self, outcome: Outcome) -> None:
        seed = outcome.scenario.seed
        self.round_count += 1
        self.counts += outcome.counts
        self.rounds_with.update(outcome.counts.keys())
        self.lost_counts[outcome.protection].append(outcome.lost_count)
        self.outages.append((outcome.longest_outage_s, seed))
        self.coverage.counts += outcome.coverage.counts
        if outcome.counts[Help.ROUNDS_WITH_AN_OPERATOR]:
            self.seeds_with_person.append(seed)
        for cause in (cause for cause in Incident if cause is not Incident.HEALED and outcome.counts[cause]):
            self.seeds_by_cause[cause].append(seed)
        for violation in outcome.violations:
            self.seeds[violation].append(seed)

    @property
    def title(self) -> str:
        return f"{self.round_count} {self.day} {'months' if self.day is Day.ORDINARY else 'rounds'}"

    @property
    def failed_count(self) -> int:
        return len({seed for seeds in self.seeds.values() for seed in seeds})

    def claim(self) -> str:
        obstacle_count = sum(self.counts[obstacle] for obstacle in Obstacle)
        if self.day is Day.ORDINARY:
            claim = (
                "no acknowledged write was lost beyond the policy, no alarm was false, and a person was needed only"
                f" if data was at stake or the policy forbade the repair. A named limit delayed writes {obstacle_count}"
                " times."
            )
        else:
            limit_count = sum(self.rounds_with[limit] for limit in Limit if not limit.is_policy)
            claim = (
                f"primacy did nothing unsafe and stated nothing untrue. Named limits excused a loss {limit_count}"
                f" times, an outage of any length {obstacle_count} times, and a missing repair"
                f" {sum(self.rounds_with[shortfall] for shortfall in Shortfall)} times."
            )
        withdrawal = f"NOT TRUE in {self.failed_count} of them: " if self.seeds else ""
        return f"{withdrawal}In {self.title}, {claim}"

    def missed_bounds(self) -> Iterator[str]:
        """Yield each floor and ceiling that the counts of rare rounds miss."""
        rounds = self.round_count
        for check in (check for check in Check if self.counts[check] < check.floor * rounds):
            yield f"{_name(check)} was judged {self.counts[check]} times; the floor is {check.floor * rounds:.0f}"
        if self.counts[Check.PROMOTION_WITH_A_TRUE_LOSS] < _TRUE_LOSS_SHARE * self.counts[Check.PROMOTION]:
            yield "less than a tenth of the promotions had a true loss"
        for limit in (limit for limit in Limit if self.rounds_with[limit] > limit.ceiling * rounds):
            yield f"{limit.anchor}: {self.rounds_with[limit]} rounds; the ceiling is {limit.ceiling * rounds:.0f}"
        for entry in (entry for entry in Help if self.counts[entry] > entry.ceiling * rounds):
            yield f"{_name(entry)}: {self.counts[entry]}; the ceiling is {entry.ceiling * rounds:.0f}"
        for shortfall in Shortfall:
            if (count := self.rounds_with[shortfall]) > _SHORTFALL_SHARE * rounds:
                yield f"{_name(shortfall)}: {count} rounds; the ceiling is {_SHORTFALL_SHARE * rounds:.0f}"

    def reach(self) -> Iterator[str]:
        """Yield what the rounds have put to the test."""
        yield f"\n== Reached in {self.title}"
        yield from self.coverage.lines()
        yield f"judged: {self._listed(Check)}"

    def lines(self) -> Iterator[str]:
        yield f"\n== {self.title}"
        yield f"with a violation: {self.failed_count}"
        for violation, seeds in sorted(self.seeds.items()):
            yield f"  {violation}: {_counted(seeds)}"
        yield f"need a person: {_counted(self.seeds_with_person)}"
        for cause in (cause for cause in Incident if cause in self.seeds_by_cause):
            yield f"  {_name(cause)}: {_counted(self.seeds_by_cause[cause])}"
        yield f"  {self._listed((Help.ACTIONS, Help.REFUSED_ACTIONS))}"
        if self.day is Day.ORDINARY:
            yield f"  incidents: {self._listed(Incident)}"
        yield "lost writes, by policy:"
        for protection, counts in sorted(self.lost_counts.items()):
            yield f"  {protection}: {sum(counts)} in {sum(map(bool, counts))} of {len(counts)} rounds"
        longest = sorted(self.outages, reverse=True)[:_SHOWN_OUTAGES]
        yield "longest without a writer: " + ", ".join(f"{time_s:.0f} s (seed {seed})" for time_s, seed in longest)
        yield f"outages beside an obstacle: {self._listed(Obstacle)}"
        if self.day is Day.RARE:
            yield f"not repaired: {self._listed(Shortfall)}"
        for limit in (limit for limit in Limit if self.counts[limit]):
            yield f"limits.md#{limit.anchor}: {self.counts[limit]} times in {self.rounds_with[limit]} rounds"
        yield self.claim()

    def _listed(self, entries: Iterable[Counted]) -> str:
        return ", ".join(f"{_name(entry)} {self.counts[entry]}" for entry in entries)


def _counted(seeds: list[int]) -> str:
    shown = " ".join(map(str, seeds[:_SHOWN_SEEDS])) + " …" * (len(seeds) > _SHOWN_SEEDS)
    return f"{len(seeds)} (seeds {shown})" if seeds else "0"


def _name(entry: Counted) -> str:
    return entry.name.lower().replace("_", " ")
