"""The closed tables of everything that the checker excuses."""

import enum

from tests.faults.claims import Violation


class Limit(enum.Enum):
    """An excuse. Its name is the anchor of a heading in `docs/concepts/limits.md`.

    Attributes:
        ceiling: The share of the rounds of a campaign that may need it, well above the usual one. An excuse that is
            needed more often has become too wide, or hides a new fault.
    """

    ceiling: float

    # What the policy allows.
    AVAILABILITY_FIRST = 0.5
    BOUNDED_LOSS = 0.05
    # What no policy prevents.
    ACCEPTED_BY_AN_OPERATOR = 0.05
    EVERY_COPY_DESTROYED = 0.1
    CHANGES_BY_SQL = 0.15
    WRITABLE_AFTER_A_RESTART = 0.2
    PRIVILEGED_ACCOUNTS = 0.1
    NORMAL_SHUTDOWN = 0.05
    # Why a promotion may leave out a write that a reachable server has, if the policy allows the loss.
    REPLICATION_FILTERS = 0.05
    A_REPLACED_PRIMARY_IS_NO_DONOR = 0.05

    def __new__(cls, ceiling: float) -> Limit:
        limit = object.__new__(cls)
        limit._value_, limit.ceiling = len(cls.__members__), ceiling
        return limit

    @property
    def anchor(self) -> str:
        return self.name.lower().replace("_", "-")

    @property
    def is_policy(self) -> bool:
        return self in (Limit.AVAILABILITY_FIRST, Limit.BOUNDED_LOSS)


class Shortfall(enum.Enum):
    """A fault that is neither unsafe nor untrue. In a rare round it is counted; in any other, it is a violation."""

    WRITES_DO_NOT_RESUME = (Violation.NO_FAILOVER, Violation.NOT_REOPENED, Violation.NO_COMMITS)
    REPLICA_STAYS_OUT = (Violation.NOT_REJOINED,)
    WORK_DOES_NOT_END = (Violation.NOT_SETTLED,)
    ADVICE_DOES_NOT_REPAIR = (Violation.USELESS_REMEDY,)
    ALARM_STAYS = (Violation.FALSE_ALARM,)

    @classmethod
    def of(cls, violation: Violation) -> Shortfall | None:
        return next((shortfall for shortfall in cls if violation in shortfall.value), None)


class Obstacle(enum.Enum):
    """A reason for which applications may stay without a writer. Only an ordinary month bounds that time."""

    RIVAL = enum.auto()
    PROMOTION_IN_DOUBT = enum.auto()
    HELD_UP_APPLIER = enum.auto()
    HOLD = enum.auto()
