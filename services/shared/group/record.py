"""The parts of a cluster's record that consensus stores and other services read; fields as in `cluster.proto`. Pure.

These are stored formats: names, order and defaults of fields are fixed. Times are Unix milliseconds, in consensus on
the clock of the log. In any other service they are on its steady clock, because gRPC converts timestamps.

The members of a record have two forms. Consensus also stores values of later releases, so its `ClusterMember` leaves
them uninterpreted; recovery decodes them into a `MemberRecord`.
"""

from datetime import UTC, datetime, timedelta
from enum import IntEnum
from typing import Final

from msgspec import Struct

from services.shared.topology.key import InstanceKey, key_of
from services.shared.topology.server import FLUSHING_AT_COMMIT

MAX_CLOSED: Final = 1_000
"""Maximum number of closed records in the journal; registering a recovery deletes the oldest.

Routine records are counted separately, so that regular purges of binary logs do not displace failovers.
"""
MAX_POSITION: Final = 16_000
"""The maximum length, in characters, of a position that consensus stores in a cluster record."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)


def unix_ms_of(time: datetime) -> int:
    """Return a time as a record has it, rounded down."""
    return (time - _EPOCH) // _MILLISECOND


def _time_at(unix_ms: int) -> datetime:
    return _EPOCH + unix_ms * _MILLISECOND


class SavedFlushing(Struct, frozen=True, array_like=True):
    """The flush settings that a mysqld process had before a failover relaxed them."""

    process: int
    sync_binlog: int
    flush_log: int
    relay_log_purge: bool

    @property
    def syncs_commits(self) -> bool:
        """Whether commits wait for the disk."""
        return self.sync_binlog > 0 or self.flush_log in FLUSHING_AT_COMMIT


class EffectKind(IntEnum):
    """An effect of a step that is recorded because probes would show it too late; the numbers are the proto's."""

    ACKNOWLEDGES = 1
    REASSIGNED = 2
    WAIT_IN_DOUBT = 3
    DEGRADED = 4
    IN_SYNC = 5


class ServerEffect(Struct, frozen=True, array_like=True):
    """The last effect of one kind on a server. `version` is the first version of the cluster record that had it."""

    endpoint: str
    kind: EffectKind
    version: int
    write_ms: int

    @property
    def key(self) -> InstanceKey:
        return key_of(self.endpoint)

    @property
    def write_time(self) -> datetime:
        return _time_at(self.write_ms)


class ForgottenMember(Struct, frozen=True, array_like=True):
    """A server that an operator has removed from its cluster, with the time of the removal."""

    server_uuid: str
    endpoint: str
    forget_ms: int

    @property
    def key(self) -> InstanceKey:
        return key_of(self.endpoint)

    @property
    def forget_time(self) -> datetime:
        return _time_at(self.forget_ms)


class Pause(Struct, frozen=True, array_like=True):
    """An operator's pause of a cluster, until `end_ms` or, if that is None, until resumed. It stays after expiry."""

    owner: str
    reason: str
    end_ms: int | None = None

    @classmethod
    def until(cls, owner: str, reason: str, end_time: datetime | None) -> Pause:
        return cls(owner, reason, None if end_time is None else unix_ms_of(end_time))

    @property
    def end_time(self) -> datetime | None:
        return None if self.end_ms is None else _time_at(self.end_ms)

    def is_active(self, now_ms: int) -> bool:
        return self.end_ms is None or now_ms < self.end_ms


class Closure(Struct, frozen=True, array_like=True):
    """A write freeze, set by an operator: the primary of the cluster stays read-only, whichever server that is."""

    owner: str
    reason: str
    begin_ms: int

    @property
    def begin_time(self) -> datetime:
        return _time_at(self.begin_ms)

    def __str__(self) -> str:
        return f"writes are disabled by {self.owner}" + (f" ({self.reason})" if self.reason else "")


class Drain(Struct, frozen=True, array_like=True):
    """A switchover asks clients to wait, from `log_index` on, at most until `end_ms`.

    Attributes:
        length_ms: Its total length. Messages do not have it, so it is 0 outside consensus.
    """

    log_index: int
    end_ms: int
    length_ms: int

    @property
    def end_time(self) -> datetime:
        return _time_at(self.end_ms)

    def remaining_ms(self, now_ms: int) -> int:
        """Return the time that is left; a clock that is behind the leader's never makes it exceed the length."""
        return max(0, min(self.end_ms - now_ms, self.length_ms))
