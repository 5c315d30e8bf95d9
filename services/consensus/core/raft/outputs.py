"""The output of the core: instructions for the application, and the core's status.

Times are integer nanoseconds of the boot-time clock of the host.
"""

from dataclasses import dataclass
from enum import Enum

from msgspec import Struct

from services.consensus.core.raft.messages import Message
from services.consensus.core.raft.model import (
    NO_MEMBERS,
    START,
    Configuration,
    Entry,
    HardState,
    LogMark,
    RaftRole,
    StoreHealth,
)


class PersistBatch(Struct, frozen=True):
    """One transaction of the store; batches are written in order of their number, which starts at 1 and has no gaps.

    Several may be written together; then only the last one is reported with `Persisted`.

    Attributes:
        hard_state: New term, vote and promise; None = unchanged.
        truncate_from: Delete rows from this index on, before the entries are inserted; None = delete nothing.
        entries: To insert, contiguous.
        last_index: Last index of the log after this batch; goes into `Persisted`.
        last_term: Its term.
        install: Mark of the received snapshot whose rows replace all state rows; log rows up to it go, all of them if
            the entry at its index has another term (N4). None = install nothing.
        compact_to: Log rows up to here may go, in later transactions (N1); None = nothing new.
    """

    number: int
    hard_state: HardState | None
    truncate_from: int | None
    entries: tuple[Entry, ...]
    last_index: int
    last_term: int
    install: LogMark | None = None
    compact_to: LogMark | None = None


class Outgoing(Struct, frozen=True):
    """A message to send once the batch `after_batch` is durable (C1); 0 = at once."""

    to: int
    message: Message
    after_batch: int = 0


class ChangeBlocker(Enum):
    """Why a change of the group is refused."""

    NOT_READY = "not_ready"
    """The leader's NOOP is not committed yet: try again soon (M2)."""
    CHANGE_OPEN = "change_open"
    """Another change is not committed yet (M2)."""
    UNKNOWN_MEMBER = "unknown_member"
    ALREADY_MEMBER = "already_member"
    """Its id, name or endpoint belongs to another member, or it is already a voter."""
    NOT_CAUGHT_UP = "not_caught_up"
    """The learner lags behind, or its store has a problem (M3); overridden by `force`."""
    QUORUM_AT_RISK = "quorum_at_risk"
    """Fewer than a majority of the new voters responded within E (M6); overridden by `force`."""
    LAST_VOTER = "last_voter"
    LEADER_ITSELF = "leader_itself"
    """A leader does not remove itself: transfer first (M5)."""
    TOO_MANY_VOTERS = "too_many_voters"
    """More than seven."""
    TRANSFER_RUNNING = "transfer_running"
    """The leader is transferring its role."""


class ProposalOutcome(Enum):
    """The result of a proposal so far."""

    APPENDED = "appended"
    """In the leader's log. When `last_index` is committed, the application returns the result of `apply`."""
    NOT_LEADER = "not_leader"
    """It is certainly not in any log."""
    OVERLOADED = "overloaded"
    """It is certainly not in any log: there were too many uncommitted bytes (R8)."""
    REFUSED = "refused"
    """It is certainly not in any log: the change of the group may not be made now (M6)."""
    TOO_LARGE = "too_large"
    """It is certainly not in any log: a command is longer than an Append may be (R8)."""
    UNKNOWN = "unknown"
    """Appended, but leadership was lost before the commit (P5): it may or may not take effect."""


class ProposalResult(Struct, frozen=True):
    """The result of a proposal for its caller. APPENDED may be followed by UNKNOWN; all others are final.

    Attributes:
        first_index: Index of its first entry; APPENDED only.
        last_index: Index of its last entry; APPENDED and UNKNOWN.
        term: Term of its entries; APPENDED only.
        blocker: The reason of a refusal; REFUSED only.
    """

    waiter: int
    outcome: ProposalOutcome
    first_index: int = 0
    last_index: int = 0
    term: int = 0
    blocker: ChangeBlocker | None = None


class ReadOutcome(Enum):
    """The result of a linearizable read."""

    READY = "ready"
    """Answer from the state machine as soon as it has applied `index`."""
    NOT_LEADER = "not_leader"
    """This member does not lead, or lost leadership while the read waited."""
    NOT_READY = "not_ready"
    """It leads, but its NOOP is not applied yet (E12); try again soon."""


class ReadResult(Struct, frozen=True):
    """Answers a `ReadRequested`."""

    waiter: int
    outcome: ReadOutcome
    index: int = 0


class TransferOutcome(Enum):
    """The result of a leadership transfer."""

    DONE = "done"
    """A member of a later term leads."""
    NOT_LEADER = "not_leader"
    """This member does not lead."""
    NO_TARGET = "no_target"
    """No target was named, and no voter is suitable: ready, caught up, with a healthy store and preference above 0."""
    UNFIT_TARGET = "unfit_target"
    """The named member is not a voter, is this member, or has a problem with its store."""
    ALREADY_RUNNING = "already_running"
    NOT_DRAINED = "not_drained"
    """Lease holders did not end their steps in time; this member continues to lead."""
    READY_AGAIN = "ready_again"
    """It began because this member was not ready, which it is now; it continues to lead."""
    NOT_CAUGHT_UP = "not_caught_up"
    """The target did not catch up in time; this member continues to lead."""
    NO_SUCCESSOR = "no_successor"
    """The lease was ended, but no later term began within E: this member stepped down."""
    LOST = "lost"
    """Leadership was lost meanwhile for another reason."""


class TransferResult(Struct, frozen=True):
    """Answers a `TransferRequested`; `leader` is the new leader if DONE, else the chosen target or `NO_MEMBER`."""

    waiter: int
    outcome: TransferOutcome
    leader: int = 0


class LeaderLease(Struct, frozen=True):
    """How long this member may rely on being the only leader. Compare with the clock at the moment of use (L1).

    Attributes:
        seq: Grows each time the lease becomes valid after a lapse, across terms and restarts (L3). 64 bits.
        valid_until: On the local clock; 0 = not held.
    """

    term: int
    seq: int
    valid_until: int

    def valid_at(self, now: int) -> bool:
        """Return whether it is valid at a time of the local clock."""
        return now < self.valid_until


class Leadership(Struct, frozen=True):
    """Role, term and known leader of a member; `leader` is `NO_MEMBER` when none is known."""

    role: RaftRole
    term: int
    leader: int


class Output(Struct, frozen=True):
    """The consequences of the events since the last output, to be carried out in the order of the fields.

    Attributes:
        persist: To the store, in order.
        messages: To the peers; those with `after_batch` wait for that batch.
        proposal_results: To waiters; register APPENDED before applying `committed` of the same output.
        committed: Entries to apply, in order, each returned exactly once; starts after `BootState.applied_index`.
        lease: The leader lease, when it changed.
        leadership: Role, term or leader, when one changed.
        draining: True when lease holders must end their steps, False when that is over; None = unchanged.
        configuration: The newest one in the log, if it changed; it determines the connections to peers (M1).
        snapshot_wanted: Members that need a snapshot, each once until a `SnapshotSent` names it (N2).
        quarantine: Why this member distrusts its own store, when that changed; empty = it does not (A4).
        removed: True when this member knows that it is no longer in the group (M7).
    """

    persist: tuple[PersistBatch, ...] = ()
    messages: tuple[Outgoing, ...] = ()
    proposal_results: tuple[ProposalResult, ...] = ()
    committed: tuple[Entry, ...] = ()
    read_results: tuple[ReadResult, ...] = ()
    lease: LeaderLease | None = None
    leadership: Leadership | None = None
    transfer_results: tuple[TransferResult, ...] = ()
    draining: bool | None = None
    configuration: Configuration | None = None
    snapshot_wanted: tuple[int, ...] = ()
    quarantine: str | None = None
    removed: bool = False


# Status.


class ReplicationState(Enum):
    """How a leader sends entries to a peer."""

    PROBE = "probe"
    """One Append at a time, to find the index at which the logs match."""
    REPLICATE = "replicate"
    """Several Appends at a time, up to the size of the window."""
    SNAPSHOT = "snapshot"
    """Only heartbeats until the transfer of a snapshot ends."""


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """Progress of a peer as the leader knows it. `heard_at` is None if it has not responded in this term."""

    member_id: int
    match_index: int
    next_index: int
    state: ReplicationState
    heard_at: int | None
    applied_index: int
    store_health: StoreHealth
    ready: bool = True
    quarantined: bool = False
    rtt_ns: int | None = None
    """Newest round trip of a heartbeat; None = none yet."""
    clock_rate_ppm: int | None = None
    """How much faster its clock runs than ours, in millionths (L5); None = not measured yet."""


@dataclass(frozen=True, slots=True)
class BackendStatus:
    """A member's view of its shared backend.

    Attributes:
        name: Its servers and its schema.
        problem: Why the member cannot use it now; empty = it can.
        server_uuid: Identity of the server that responded last, as discovery derives it; empty = none yet.
    """

    name: str
    problem: str
    server_uuid: str


@dataclass(frozen=True, slots=True)
class CoreStatus:
    """The state of the core on one member, for status calls and tests.

    Attributes:
        leader_contact_at: Last contact with the leader, or of a leader with a majority; None = never.
        lease: As of the last step; `valid_at(clock())` decides (L1).
        peers: Other members by id, learners included; empty unless this member leads.
        quorum_have: Voters in contact within E, including itself; a follower counts its leader and itself.
        quorum_need: Majority of the voters.
        mark: What compaction or a snapshot replaced.
        log_bytes: Size of the log behind it.
        configuration: The newest configuration in the log, committed or not (M1).
        quarantine: Why this member distrusts its store; empty = it does not.
        removed: This member was taken out of the group (M7).
        clock_drift_exceeded: A voter's clock rate differs by more than clock_drift: no lease (L5).
        backend: None in a Raft group. With a shared backend, one voter that reaches the backend is a quorum.
    """

    member_id: int
    role: RaftRole
    term: int
    voted_for: int
    leader: int
    commit_index: int
    applied_index: int
    last_index: int
    last_term: int
    durable_index: int
    promise_until: int
    leader_contact_at: int | None
    lease: LeaderLease
    peers: tuple[PeerProgress, ...]
    quorum_have: int
    quorum_need: int
    store_health: StoreHealth
    mark: LogMark = START
    log_bytes: int = 0
    configuration: Configuration = NO_MEMBERS
    configuration_index: int = 0
    quarantine: str = ""
    removed: bool = False
    ready: bool = True
    draining: bool = False
    surrendered: bool = False
    clock_drift_exceeded: bool = False
    backend: BackendStatus | None = None
