"""Quality and age of the readings of an instance, why a probe failed, and suspected failures with their evidence."""

import enum
import errno
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.shared.topology.key import InstanceKey
from services.shared.topology.value import Value


class FailureKind(enum.Enum):
    """Why a probe failed, as far as the consequences differ."""

    UNREACHABLE = "unreachable"
    TIMEOUT = "timeout"
    LOST = "lost"
    ACCESS_DENIED = "access_denied"
    PRIVILEGE_MISSING = "privilege_missing"
    SATURATED = "saturated"
    NOT_MYSQL = "not_mysql"
    NOT_UNDERSTOOD = "not_understood"
    REFUSED = "refused"
    NAME_NOT_RESOLVED = "name_not_resolved"


NO_RESPONSE: Final = (FailureKind.TIMEOUT, FailureKind.UNREACHABLE, FailureKind.LOST, FailureKind.NAME_NOT_RESOLVED)
"""Failures in which the server has returned nothing, so that it may be down."""
_REJECTIONS: Final = (FailureKind.ACCESS_DENIED, FailureKind.PRIVILEGE_MISSING, FailureKind.SATURATED)
STALE_AFTER: Final = timedelta(seconds=15)
"""Three poll periods: if the newest reading is older, discovery has stopped probing."""
_NO_ROUTE: Final = (errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.ENETDOWN)


@dataclass(frozen=True, slots=True)
class ReadingGap:
    """A query that failed although the instance responds.

    Attributes:
        what: Name of the statement, or of the operator's query.
        error_number: MySQL's error number; 0 = none.
        problem: The reason, for people.
        remedy: How to fix it; empty = not known.
    """

    what: str
    error_number: int
    problem: str
    remedy: str = ""


class Reading(Value, frozen=True):
    """Quality and age of what is known of an instance. The fields are those of `topology.proto`."""

    last_attempted_check_time: datetime | None = None
    last_checked_time: datetime | None = None
    last_seen_time: datetime | None = None
    partial_success: bool = False
    last_check_valid: bool = False
    latency: timedelta | None = None
    error_number: int = 0
    error: str = ""
    failure_kind: FailureKind | None = None
    age: timedelta | None = None
    slow: bool = False
    gaps: tuple[ReadingGap, ...] = ()
    outdated: bool = False
    """It is not valid because it is old, and nothing shows that the server fails: its next probe is late."""
    first_missed_time: datetime | None = None
    shutting_down: bool = False
    was_refused: bool = False
    first_refused_time: datetime | None = None

    def valid_within(self, window: timedelta) -> bool:
        """Return whether the last completed probe succeeded, and no later one has hung for longer than the window."""
        seen, attempted = self.last_seen_time, self.last_attempted_check_time
        if seen is None or not self.succeeded:
            return False
        return attempted is None or attempted - seen <= window

    @property
    def is_current(self) -> bool:
        """Whether the last probe succeeded and is recent."""
        return self.last_check_valid

    @property
    def last_probe_time(self) -> datetime | None:
        """The time of the last probe, whether it has ended or hangs; None = there was none."""
        return max(filter(None, (self.last_attempted_check_time, self.last_checked_time)), default=None)

    @property
    def may_still_run(self) -> bool:
        """Whether a probe hangs, has timed out or has found no route to the host, so that the process may exist."""
        has_no_route = self.failure_kind is FailureKind.UNREACHABLE and self.error_number in _NO_ROUTE
        return self.has_failed and (self.succeeded or self.failure_kind is FailureKind.TIMEOUT or has_no_route)

    @property
    def has_ended(self) -> bool:
        """Whether its host has refused the last connection, which shows that the process is not running."""
        return self.has_failed and self.error_number == errno.ECONNREFUSED

    @property
    def is_rejected(self) -> bool:
        """Whether the server has refused the login or the privileges of the last probe, which proves that it runs."""
        return self.failure_kind in _REJECTIONS

    @property
    def has_failed(self) -> bool:
        """Whether the server was never read, its last probe failed, or one hangs. An old reading is not a failure."""
        return not self.last_check_valid and not self.outdated

    @property
    def succeeded(self) -> bool:
        """Whether the last completed probe succeeded fully (`last_checked <= last_seen`); False if there was none."""
        if self.last_checked_time is None or self.last_seen_time is None:
            return False
        return self.last_checked_time <= self.last_seen_time


class SuspicionCause(enum.Enum):
    """Reason to suspect an instance."""

    UNKNOWN = "unknown"
    CONNECTION_CLOSED = "connection_closed"
    UNASKED_PACKET = "unasked_packet"
    SLOW = "slow"
    FAILED = "failed"
    REPLICA_LOST_SOURCE = "replica_lost_source"
    HEARTBEAT_OVERDUE = "heartbeat_overdue"
    KEEPALIVE = "keepalive"
    ASKED = "asked"


class EvidenceKind(enum.Enum):
    """An observation about a suspected instance; the last five come from its replicas."""

    UNKNOWN = "unknown"
    ANSWERED = "answered"
    REFUSED = "refused"
    LOST = "lost"
    TIMED_OUT = "timed_out"
    RECEIVES = "receives"
    LOST_SOURCE = "lost_source"
    SILENT = "silent"
    STOPPED = "stopped"
    OBSERVER_NOT_READ = "observer_not_read"


@dataclass(frozen=True, slots=True)
class Evidence:
    """One observation about a suspected instance by a replica, None = this node; `age` of its last contact."""

    observer: InstanceKey | None
    kind: EvidenceKind
    observe_time: datetime
    error_number: int = 0
    age: timedelta | None = None


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A suspected failure of an instance.

    Attributes:
        complete_time: When all observers had responded or timed out; None = not yet.
        cause: Why the instance was suspected.
        evidence: Observations since then, the newest of each observer, in chronological order.
    """

    begin_time: datetime
    complete_time: datetime | None = None
    cause: SuspicionCause = SuspicionCause.UNKNOWN
    evidence: tuple[Evidence, ...] = ()

    @property
    def nothing_listens(self) -> bool:
        """Whether the host of the instance refuses connections to its port, as this node sees it."""
        own = (evidence for evidence in self.evidence if evidence.observer is None)
        return any(
            evidence.kind is EvidenceKind.REFUSED and evidence.error_number == errno.ECONNREFUSED for evidence in own
        )
