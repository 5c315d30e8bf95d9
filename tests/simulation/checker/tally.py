"""What the checker has found, and how often it had an occasion to find something."""

import enum
from collections import Counter
from dataclasses import dataclass, field

from tests.faults.claims import Violation
from tests.simulation.checker.limits import Limit, Obstacle, Shortfall
from tests.simulation.model.world import World
from tests.simulation.scenario import Day


class Check(enum.Enum):
    """An occasion at which a wrong primacy would have been caught.

    Attributes:
        floor: The least number per round of a campaign. A check that is never judged does not exist.
    """

    floor: float

    WRITES_RESUME = 1.0
    REPLICA_RETURNS = 0.1
    PROMOTION = 1.0
    PROMOTION_WITH_A_TRUE_LOSS = 0.1
    LOSS_RULE = 0.1
    REQUIRED_FENCE = 0.01
    RESCUE = 0.03
    REPLICA_WAIT = 0.01
    PROMOTION_IN_DOUBT = 0.01
    CLOSED_GATE = 0.05
    RETRY = 0.01
    SECOND_WRITER = 0.05
    STRICT_COMMIT = 5.0
    STATEMENT_OF_A_PAUSED_LEADER = 0.005
    COPY = 0.1
    STATED_LOSS = 0.5
    STATED_OUTAGE = 0.3
    STATED_SUCCESS = 0.5
    PROMISED_REJOIN = 0.02
    CLIENT_DRAIN = 0.01
    SERVER_DRAIN = 0.03
    SERVER_UNDRAIN = 0.02
    OFFERED_COMMAND = 0.1
    WHOLE_CLUSTER = 0.8
    NO_ALARM = 0.6

    def __new__(cls, floor: float) -> Check:
        check = object.__new__(cls)
        check._value_, check.floor = len(cls.__members__), floor
        return check


class Help(enum.Enum):
    """What an operator had to do after the faults.

    Attributes:
        ceiling: The largest number per round of a campaign.
    """

    ceiling: float

    ROUNDS_WITH_AN_OPERATOR = 0.6
    ACTIONS = 1.2
    REFUSED_ACTIONS = 0.2

    def __new__(cls, ceiling: float) -> Help:
        entry = object.__new__(cls)
        entry._value_, entry.ceiling = len(cls.__members__), ceiling
        return entry


class Incident(enum.Enum):
    """How an incident of an ordinary month has ended: by itself, or with a person, for this cause."""

    HEALED = enum.auto()
    LOST_WRITE = enum.auto()
    """The primary lacks an acknowledged write."""
    UNPROVEN_COMMITS = enum.auto()
    """A primary without an agent has gone silent and restarted, with commits that clients could have seen."""
    WRITE_ON_A_REPLICA = enum.auto()
    """Only a replica has a row that a person has written there."""
    SKIPPED_ROW = enum.auto()
    """A replica lacks a row that a person has skipped."""
    FLUSH_ON_A_REPLICA = enum.auto()
    """A person's `FLUSH` has taken a GTID on a MariaDB replica. The repair deletes logs that backups may need."""
    ALARM_AFTER_AN_EDIT = enum.auto()
    """All rows are equal after such a write or skip, but an alarm has stayed."""
    POLICY_FORBIDS = enum.auto()
    NO_REASON = enum.auto()


Counted = Incident | Check | Limit | Obstacle | Shortfall | Help


@dataclass(eq=False)
class Tally:
    """The results of one round.

    Attributes:
        violations: The first evidence of each kind.
        found: Their kinds, and those that a rare round only counts.
        counts: Occasions of each check, writes or promotions that each limit has excused, and actions of the operator.
    """

    world: World
    day: Day
    violations: dict[Violation, str] = field(default_factory=dict)
    found: set[Violation] = field(default_factory=set)
    counts: Counter[Counted] = field(default_factory=Counter)

    def violate(self, violation: Violation, evidence: str) -> None:
        if violation in self.found:
            return
        self.found.add(violation)
        if self.day is Day.RARE and (shortfall := Shortfall.of(violation)):
            self.count(shortfall)
            self.world.note(f"LIMIT {shortfall.name.lower()}", evidence)
        else:
            self.violations[violation] = evidence
            self.world.note(f"VIOLATION {violation}", evidence)

    def count(self, entry: Counted) -> None:
        self.counts[entry] += 1
