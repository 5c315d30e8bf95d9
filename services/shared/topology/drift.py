"""Data drift: a member may have other rows than its GTIDs imply. Recovery records it; all others read it.

Readers ask `handling_of`, and name no cause. See `docs/reference/drift.md`.
"""

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

_MAX_SET: Final = 16_000
"""The most characters that consensus stores of a GTID set."""


class Cause(enum.Enum):
    """Why a member has drift; the value completes the sentence "It has data drift, because"."""

    SKIPPED = "it may have skipped a transaction"
    INJECTED = "errant GTIDs were injected on the primary as empty transactions, without their rows"
    FILTERED = "replication filters have excluded changes"
    WRITE_ON_REPLICA = "a client wrote directly on a MariaDB replica, and the other servers skip such a write"
    PROMOTION = "a server whose rows may have differed has been promoted"
    MISSED_RESTART = "it was unreachable during a restart of the primary, which does not flush each commit"
    REWOUND = "it may have the rows of transactions that a rewind has cut"
    REUSED_GTIDS = "a server has lost transactions, and may have given their GTIDs to new ones"
    DIFFERENT_ROWS = "a verification has found tables that differ from the primary's"
    UNFLUSHED_BACKLOG = "it has restarted while it applied a backlog without a flush at each commit"
    MATCHED_POSITION = "its position was found by commit times, and its rows have not been compared since"
    UNLOGGED = "a primary has committed writes while its binary log was off"
    UNKNOWN = "a later version of primacy has recorded that"


class Use(enum.IntEnum):
    """Whether a member is used for a purpose; larger is more cautious."""

    FREELY = 0
    LAST = 1
    NEVER = 2


@dataclass(frozen=True, slots=True)
class Handling:
    """What follows from drift.

    Attributes:
        replicates: It stays a replica. Otherwise it is `diverged`, and is not attached again.
        donor: Whether a candidate fetches affected transactions from it. No member with drift is copied.
        is_comparable: A comparison of GTIDs still shows which transactions it has.
        hides_loss: It may lack rows, so the loss of its promotion is unknown.
        needs_backup: It may have rows that the primary lacks and no export finds, so it is not rebuilt automatically.
        is_alarm: Its cluster is not healthy.
    """

    replicates: bool
    promoted: Use
    donor: Use
    is_comparable: bool = True
    hides_loss: bool = True
    needs_backup: bool = True
    is_alarm: bool = True


HANDLING: Final[Mapping[Cause, Handling]] = {
    #                                replicates, promoted, donor
    Cause.SKIPPED:          Handling(True,  Use.LAST,  Use.LAST),
    Cause.INJECTED:         Handling(True,  Use.LAST,  Use.LAST),
    Cause.FILTERED:         Handling(True,  Use.LAST,  Use.NEVER, is_alarm=False),
    Cause.WRITE_ON_REPLICA: Handling(True,  Use.LAST,  Use.LAST,  needs_backup=False, hides_loss=False),
    Cause.PROMOTION:        Handling(True,  Use.LAST,  Use.NEVER),
    Cause.MISSED_RESTART:   Handling(True,  Use.LAST,  Use.LAST),
    Cause.REWOUND:          Handling(False, Use.NEVER, Use.NEVER, needs_backup=False),
    Cause.REUSED_GTIDS:     Handling(False, Use.NEVER, Use.NEVER, is_comparable=False),
    Cause.DIFFERENT_ROWS:   Handling(True,  Use.LAST,  Use.LAST),
    Cause.UNFLUSHED_BACKLOG: Handling(True, Use.LAST,  Use.LAST),
    Cause.MATCHED_POSITION: Handling(True,  Use.LAST,  Use.LAST),
    Cause.UNLOGGED:         Handling(True,  Use.LAST,  Use.LAST),
    Cause.UNKNOWN:          Handling(True,  Use.LAST,  Use.NEVER),
}  # fmt: skip
_WITHOUT_DRIFT: Final = Handling(True, Use.FREELY, Use.FREELY, hides_loss=False, needs_backup=False, is_alarm=False)


@dataclass(frozen=True, slots=True)
class Drift:
    """One cause of drift; `gtid_set` includes all affected transactions, None = any may be affected."""

    cause: Cause
    gtid_set: str | None = None

    @property
    def handling(self) -> Handling:
        return HANDLING[self.cause]


Drifts = tuple[Drift, ...]
"""The drift of one member: at most one entry for each cause, in the order of `Cause`. Empty = none."""


def merged(*drifts: Drift) -> Drifts:
    """Return the union of drift. A GTID set that is empty or too long to store becomes None."""
    by_cause: dict[Cause, Drift] = {}
    for drift in drifts:
        sets = drift.gtid_set or "", by_cause.get(drift.cause, drift).gtid_set or ""
        both = ",".join(sorted({part.strip() for gtid_set in sets for part in gtid_set.split(",")}))
        by_cause[drift.cause] = Drift(drift.cause, both if all(sets) and len(both) <= _MAX_SET else None)
    return tuple(by_cause[cause] for cause in Cause if cause in by_cause) if by_cause else ()


def handling_of(drifts: Iterable[Drift]) -> Handling:
    """Return the most cautious handling that any of the causes requires."""
    if not (rows := [drift.handling for drift in drifts]):
        return _WITHOUT_DRIFT
    return Handling(
        all(row.replicates for row in rows),
        max(row.promoted for row in rows),
        max(row.donor for row in rows),
        all(row.is_comparable for row in rows),
        any(row.hides_loss for row in rows),
        any(row.needs_backup for row in rows),
        any(row.is_alarm for row in rows),
    )


def drift_text(drifts: Iterable[Drift], subject: object = "it") -> str:
    """Return drift as a clause about a server; empty = there is none."""
    causes = [drift.cause for drift in drifts]
    origins = "; also, ".join(cause.value for cause in causes if cause is not Cause.DIFFERENT_ROWS)
    if Cause.DIFFERENT_ROWS in causes:
        return f"{subject} has data drift: {Cause.DIFFERENT_ROWS.value}" + (origins and f" (likely cause: {origins})")
    return origins and f"{subject} has data drift (its rows may differ from those of other servers), because {origins}"


def why_loss_hidden(drifts: Iterable[Drift], successor: object) -> str:
    """Return why a successor may lack rows of transactions that it counts as executed; empty = it has them."""
    return drift_text((drift for drift in drifts if drift.handling.hides_loss), successor)
