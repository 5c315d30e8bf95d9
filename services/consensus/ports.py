"""Interfaces of the app to store and network, and their errors."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from services.consensus.core.raft.model import START, Configuration, Entry, HardState, LogMark, StoreHealth
from services.consensus.core.raft.outputs import Outgoing, Output
from services.consensus.core.state.machine import Mark
from services.consensus.core.state.rows import Row
from services.consensus.store_writes import StoreWrite

EXIT_STORE: Final = 74
"""Exit code after an I/O error or damage of the store (sysexits.h, EX_IOERR)."""
EXIT_STORE_LOST: Final = 75
"""Exit code when the database was unreachable for `store_fatal` (sysexits.h, EX_TEMPFAIL)."""


class StoreError(Exception):
    """An operation of the store failed. `str()` gives the reason, without secrets."""


class StoreRefused(StoreError):
    """The store must not be used: another process uses it, it belongs to another member, or it is not durable."""


class StoreBroken(StoreError):
    """I/O error or damage: this member must stop responding; the process ends with exit code 74."""


class StoreFull(StoreError):
    """The disk is full: the transaction was rolled back; the same write may succeed later."""


class StoreBusy(StoreError):
    """Another connection holds a lock in the database; the same write may succeed at once."""


class StoreLost(StoreError):
    """The connection to the database broke, maybe during COMMIT: reconnect and repeat the same write."""


@dataclass(frozen=True, slots=True)
class StoreAuditEntry:
    """An administrative change (`recover`) of a store, at Unix milliseconds; `detail` is a JSON object."""

    time_ms: int
    action: str
    detail: str


@dataclass(frozen=True, slots=True)
class StoredState:
    """Content of a store at startup.

    Attributes:
        incarnation: Random id from the creation of the store.
        hard_state: Term, vote, longest promise.
        entries: The log after `log_mark`, without gaps.
        mark: Position of the state machine, and the newest committed configuration.
        tables: Rows of the state tables at `mark`.
        log_mark: Last entry that compaction or a snapshot replaced. An empty store of a member of a new group starts at
            (1, 1), with the bootstrap configuration committed there.
        quarantine: Why the store cannot be trusted; empty = it can. A quarantined store stays as it was found: writes
            to it are discarded.
        group_id: Identity of the group; empty = the member joins a group and does not know it yet.
        server_uuid: `server_uuid` of the MySQL server that holds the store; empty = SQLite.
        audit: Administrative changes of the store, oldest first.
    """

    incarnation: str
    hard_state: HardState
    entries: tuple[Entry, ...]
    mark: Mark
    tables: Mapping[str, Sequence[Row]]
    log_mark: LogMark = START
    quarantine: str = ""
    group_id: str = ""
    server_uuid: str = ""
    audit: tuple[StoreAuditEntry, ...] = ()


class Store(Protocol):
    """Database of one member. Blocking; used by one thread at a time. Call `load` first."""

    def load(self) -> StoredState:
        """Check and return the content of the store (S7); raise `StoreBroken` or `StoreError` if it cannot be read."""

    def write(self, write: StoreWrite, *, again: bool = False) -> None:
        """Write in one durable transaction; `again`: after `StoreLost`, the same write may have been committed."""

    def probe(self) -> None:
        """Make a durable write without content; raises the errors of `write`."""

    def reconnect(self) -> None:
        """Reconnect after `StoreLost`; raises it again if that fails."""

    def maintain(self, *, idle: bool) -> bool:
        """Do a part of the maintenance, such as a checkpoint; return whether there is more. Errors as in `write`.

        Args:
            idle: There were no writes for a while; otherwise only urgent work is done.
        """

    def free_space(self) -> None:
        """Free disk space after `StoreFull`; raises the errors of `write`."""

    def has_room(self) -> bool:
        """Return whether there is enough free space to continue after `StoreFull`."""

    def close(self) -> None:
        """Close the database."""


@dataclass(frozen=True, slots=True)
class Written:
    """The oldest `writes` calls of `submit` are durable, up to persist batch `number`; 0 = state rows only."""

    number: int
    writes: int


@dataclass(frozen=True, slots=True)
class Probed:
    """A probe write succeeded; `took_ns` is its duration."""

    elapsed_ns: int


@dataclass(frozen=True, slots=True)
class Trouble:
    """A write fails and is retried."""

    health: StoreHealth
    problem: str


@dataclass(frozen=True, slots=True)
class Broken:
    """The store failed for good; the process ends with this exit code."""

    problem: str
    exit_code: int = EXIT_STORE


Report = Written | Probed | Trouble | Broken


class Writer(Protocol):
    """Writes to the store in the background, in order."""

    def submit(self, write: StoreWrite) -> None:
        """Queue a write; it is reported with `Written`."""

    def probe(self) -> None:
        """Queue a probe; it is reported with `Probed`."""


class Transport(Protocol):
    """Sends messages to peers; messages may be lost, delayed, repeated and reordered."""

    def send(self, outgoing: Outgoing) -> None:
        """Send one message without blocking."""

    async def send_snapshot(self, member_id: int, mark: LogMark, data: bytes) -> bool:
        """Send a snapshot; return whether the member has installed it, or did not need it.

        Args:
            member_id: Receiver; there is no other transfer to it.
            mark: Last entry that the snapshot covers.
            data: Content, encoded by `snapshot.py`; at most two transfers run at once (N3).
        """

    def configure(self, configuration: Configuration) -> None:
        """Connect to the members of a configuration, learners included (M1)."""


class TraceObserver(Protocol):
    """Observes the core for traces and metrics. It is called before an output is carried out, and changes nothing."""

    def output(self, now: int, output: Output) -> None:
        """Observe an output."""

    def durable(self, now: int, batch: int) -> None:
        """Record that a batch and all before it are durable."""


Clock = Callable[[], int]
"""Nanoseconds of `CLOCK_BOOTTIME`, the only clock for timers and leases (T1)."""
WallClock = Callable[[], int]
"""Unix milliseconds; wall time only determines the age of records (T4)."""
