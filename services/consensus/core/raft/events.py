"""The input of the core. The time is passed with each event, as the `now` of its step (T2)."""

from msgspec import Struct

from services.consensus.core.raft.messages import Message
from services.consensus.core.raft.model import Configuration, LogMark, RaftMember, StoreHealth


class Tick(Struct, frozen=True):
    """Time has passed. Sent about every 10 ms; the number of ticks has no meaning (T3)."""


class Received(Struct, frozen=True):
    """A message of another member arrived."""

    message: Message


class Proposed(Struct, frozen=True):
    """Commands to append, in order and without others between them; answered by one `ProposalResult` or two.

    Attributes:
        commands: At least one command, each at most `max_append_bytes` long.
        stamp_ms: Wall time in Unix milliseconds; it only ages records (T4).
        waiter: Names the proposal in its results; unique while it is open.
    """

    commands: tuple[bytes, ...]
    stamp_ms: int
    waiter: int


class Persisted(Struct, frozen=True):
    """All persist batches up to `number` are durable. The other two fields are those of that batch (C2)."""

    number: int
    last_index: int
    last_term: int


class Applied(Struct, frozen=True):
    """The state machine has applied `index`, which never exceeds the entries of `Output.committed`."""

    index: int


class ReadRequested(Struct, frozen=True):
    """A linearizable read, answered by a `ReadResult`. The clock is read after the request has arrived."""

    waiter: int


class StoreHealthChanged(Struct, frozen=True):
    """The health of the store has changed. After a failure it is usable again after several fast test writes."""

    health: StoreHealth


class PeerUnreachable(Struct, frozen=True):
    """The connection to a member was lost, which does not prove that the member is down (W3)."""

    member_id: int


class AddLearner(Struct, frozen=True):
    """Add a member as a learner; it votes after its promotion (M3)."""

    member: RaftMember


class PromoteMember(Struct, frozen=True):
    """Promote a learner that has caught up to a voter (M3)."""

    member_id: int


class RemoveMember(Struct, frozen=True):
    """Remove a member; a leader cannot remove itself (M5)."""

    member_id: int


class UpdateMember(Struct, frozen=True):
    """Change the attributes of a member: names, endpoints, site, preference, incarnation; never its kind."""

    member: RaftMember


MemberChange = AddLearner | PromoteMember | RemoveMember | UpdateMember


class MemberChangeRequested(Struct, frozen=True):
    """A request to change the group; answered like a proposal, or REFUSED with a blocker (M2, M5, M6).

    Attributes:
        stamp_ms: Wall time in Unix milliseconds; it only ages records (T4).
        waiter: As in `Proposed`.
        force: Continue even if fewer than a majority of the new voters responded within E, or a learner lags (M6).
    """

    change: MemberChange
    stamp_ms: int
    waiter: int
    force: bool = False


class TransferRequested(Struct, frozen=True):
    """A request to transfer leadership; answered by a `TransferResult`.

    Attributes:
        target: The voter that should lead; `NO_MEMBER` = the most up-to-date ready voter of the highest preference.
        drain_ns: Longest wait for lease holders to end their running steps, and for the target to catch up.
        waiter: Names the request in its result.
        force: Continue if the drain takes too long.
        hold_ns: How long this member does not campaign afterwards; 0 = as usual.
        unless_ready: Abandon the drain as soon as the recovery service of this node responds again.
    """

    target: int
    drain_ns: int
    waiter: int
    force: bool = False
    hold_ns: int = 0
    unless_ready: bool = False


class Drained(Struct, frozen=True):
    """All lease holders have finished their steps, and no intent of a step is proposed. Sent while draining.

    From then on proposals are refused, so that no further step can start under this leader.

    Attributes:
        relied_on: Some holders need no log entry to act. They may rely on the lease that they know, so leadership is
            transferred only when it has expired.
    """

    relied_on: bool = False


class LocalReadiness(Struct, frozen=True):
    """Whether the recovery service of this node responds."""

    ready: bool


class StateDigest(Struct, frozen=True):
    """The state machine's digest at a multiple of 256 it has just applied, to compare with other members (A4)."""

    index: int
    digest: bytes


class QuarantineChanged(Struct, frozen=True):
    """The application found a reason to distrust the store, or an operator removed it: empty = trusted."""

    reason: str


class Compacted(Struct, frozen=True):
    """The log is no longer needed up to `index`, which was applied; the core discards that part immediately (N1)."""

    index: int


class SnapshotReceived(Struct, frozen=True):
    """A verified snapshot was received. The core installs it with a persist batch, or ignores it (N4, N5).

    Attributes:
        mark: The last entry that it covers.
        configuration: Newest configuration committed there.
    """

    sender: int
    mark: LogMark
    configuration: Configuration
    configuration_index: int


class SnapshotSent(Struct, frozen=True):
    """A transfer to a peer ended; `delivered` means that the peer has it installed, or did not need it."""

    member_id: int
    mark: LogMark
    delivered: bool


Event = (
    Tick
    | Received
    | Proposed
    | Persisted
    | Applied
    | ReadRequested
    | StoreHealthChanged
    | PeerUnreachable
    | MemberChangeRequested
    | TransferRequested
    | Drained
    | LocalReadiness
    | StateDigest
    | QuarantineChanged
    | Compacted
    | SnapshotReceived
    | SnapshotSent
)
