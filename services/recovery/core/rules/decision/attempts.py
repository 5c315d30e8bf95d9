"""Tracks recoveries that did not start: blocked automatic ones, and refused requests of operators. Pure.

Each node keeps its newest thousand, in memory only. All nodes track blocked recoveries, so that the next Raft leader
knows them; a refused request is known only to the node that received it. A recovery that started and failed is in the
replicated journal instead, where `RecoveryFilter` finds it.
"""

from collections import deque
from collections.abc import Iterable
from copy import replace
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from services.recovery.core.model.finding import BlockedFinding, BlockerKind
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.shared.topology.findings import code_for
from services.shared.topology.key import InstanceKey

MAX_ATTEMPTS: Final = 1_000


@dataclass(frozen=True, slots=True)
class Attempt:
    """A recovery that was blocked or refused before it started, with the reason; fields as in `recovery.proto`."""

    cluster: str
    instance: InstanceKey | None
    what: str
    by: str
    refusal: str
    reason: str
    begin_time: datetime
    end_time: datetime | None = None


class Attempts:
    """This node's in-memory list of the most recent recoveries that were blocked or refused before they started."""

    def __init__(self) -> None:
        self._ended: deque[Attempt] = deque(maxlen=MAX_ATTEMPTS)
        self._ongoing: dict[tuple[InstanceKey, BlockerKind], Attempt] = {}

    def note_blocked(self, blocked: Iterable[BlockedFinding], now: datetime) -> None:
        """Record which findings have a blocked recovery now, and end the entries of all other findings.

        A finding that is blocked only because this node is not the Raft leader is ignored.
        """
        previous, self._ongoing = self._ongoing, {}
        for finding in blocked:
            if finding.blocker is BlockerKind.NOT_LEADER:
                continue
            key = finding.instance, finding.blocker
            begin_time = previous.pop(key).begin_time if key in previous else finding.since_time or now
            self._ongoing[key] = Attempt(
                finding.cluster_id,
                finding.instance,
                code_for(finding.orchestrator_code),
                AUTOMATIC,
                finding.blocker.name,
                finding.reason,
                begin_time,
            )
        self._ended.extend(replace(attempt, end_time=now) for attempt in previous.values())

    def note_refused(self, attempt: Attempt) -> None:
        self._ended.append(attempt)

    def all(self) -> list[Attempt]:
        return sorted((*self._ongoing.values(), *self._ended), key=lambda attempt: attempt.begin_time, reverse=True)


@dataclass(frozen=True, slots=True)
class RecoveryFilter:
    """The criteria for listing recoveries, as in `ListRecoveriesRequest`; an empty field matches every recovery."""

    cluster: str = ""
    instance: InstanceKey | None = None
    states: frozenset[RecoveryState] = frozenset()
    kinds: frozenset[RecoveryKind] = frozenset()
    since: datetime | None = None
    until: datetime | None = None
    automatic: bool | None = None
    unacknowledged: bool = False

    def matches(self, recovery: Recovery) -> bool:
        """Return whether a recovery meets all criteria of this filter except `cluster`, which the caller checks."""
        start_time = recovery.start_time
        return (
            self.instance in (None, recovery.failed, recovery.successor)
            and (not self.states or recovery.state in self.states)
            and (not self.kinds or recovery.kind in self.kinds)
            and (self.since is None or (start_time is not None and start_time >= self.since))
            and (self.until is None or (start_time is not None and start_time < self.until))
            and self.automatic in (None, recovery.started_by == AUTOMATIC)
            and not (self.unacknowledged and recovery.acknowledgement is not None)
        )


MATCH_ALL: Final = RecoveryFilter()
