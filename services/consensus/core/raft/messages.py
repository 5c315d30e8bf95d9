"""The messages between members. Each one contains the id and the term of its sender.

Responses return `sent_at` and `promise_ns` unchanged; they are never compared with another member's clock.
"""

from enum import Enum

from msgspec import Struct

from services.consensus.core.raft.model import Entry, StoreHealth


class VoteRefusal(Enum):
    """Why a vote or pre-vote was refused."""

    NONE = "none"
    """It was granted."""
    LEADER_ALIVE = "leader_alive"
    """The member has promised not to replace the leader yet, or it leads a majority itself (E2)."""
    STALE_TERM = "stale_term"
    """The member has a higher term (E6)."""
    STALE_LOG = "stale_log"
    """The candidate's log is behind (E4)."""
    ALREADY_VOTED = "already_voted"
    """This term's vote went to another member, or its leader is known (E4)."""
    QUARANTINED = "quarantined"
    """The member does not trust its own store."""
    STORE = "store"
    """The member cannot write to its store."""


class PreVoteRequest(Struct, frozen=True):
    """Asks whether an election could be won (E1); changes nothing at the receiver. `term` is the sender's term + 1."""

    sender: int
    term: int
    last_index: int
    last_term: int


class PreVoteResponse(Struct, frozen=True):
    """Answers a pre-vote. `term` is the requested one when granted, else its own (E5); `request_term` always echoes."""

    sender: int
    term: int
    request_term: int
    refusal: VoteRefusal


class VoteRequest(Struct, frozen=True):
    """Asks for a vote when the sender's own is durable (C1); the leader of `transfer_term`, if any, wants it (E8)."""

    sender: int
    term: int
    last_index: int
    last_term: int
    transfer_term: int = 0


class VoteResponse(Struct, frozen=True):
    """Answers a vote request; `term` is the sender's own, `request_term` echoes. A grant is durable (C1)."""

    sender: int
    term: int
    request_term: int
    refusal: VoteRefusal


class AppendRequest(Struct, frozen=True):
    """Entries after (prev_index, prev_term), at most `max_append_bytes` of data; may be empty to probe.

    Attributes:
        sent_at: Leader's clock before the message was handed out; echoed.
        promise_ns: Length P of the promise asked for; echoed.
    """

    sender: int
    term: int
    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit: int
    sent_at: int
    promise_ns: int


class AppendAck(Struct, frozen=True):
    """The sender's log matches the leader's up to `match_index`, durably (R3). A newer one replaces an unsent older."""

    sender: int
    term: int
    match_index: int
    sent_at: int
    promise_ns: int


class AppendReject(Struct, frozen=True):
    """Refuses an Append: the logs do not match there (R4), or its term is too low (E6; then `promise_ns` is 0).

    Attributes:
        prev_index: Of the refused request.
        hint_index: Last entry of the receiver that may match (R4).
        installing: A snapshot is being installed (N4): retry afterwards.
    """

    sender: int
    term: int
    prev_index: int
    hint_index: int
    hint_term: int
    sent_at: int
    promise_ns: int
    installing: bool = False


class Heartbeat(Struct, frozen=True):
    """Sent every H, independent of disk and data (R7). A newer one replaces an unsent older.

    Attributes:
        commit: min(leader's commit, what this peer matches).
        round: Grows with every round of heartbeats; confirms leadership for reads.
        digest_index: Newest multiple of 256 at which a majority's state agrees (A4); 0 = not known.
        digest: State digest there, as the majority has it.
    """

    sender: int
    term: int
    commit: int
    sent_at: int
    promise_ns: int
    round: int
    digest_index: int = 0
    digest: bytes = b""


class HeartbeatAck(Struct, frozen=True):
    """Answers a heartbeat, echoing it; a refusal because of a lower term has `promise_ns` 0 and the higher term (E6).

    Attributes:
        applied_index: Last index that the sender has applied.
        clock: The sender's clock when it answered, used only to compare clock rates (L5). 0 = not sent.
        digest_index: Newest multiple of 256 the sender has applied (A4); 0 = none.
        digest: Its state digest there.
        not_ready: The recovery service of its node does not respond.
        quarantined: It does not trust its own store.
    """

    sender: int
    term: int
    sent_at: int
    promise_ns: int
    round: int
    applied_index: int
    store_health: StoreHealth = StoreHealth.FAILED
    clock: int = 0
    digest_index: int = 0
    digest: bytes = b""
    not_ready: bool = False
    quarantined: bool = False


class TimeoutNow(Struct, frozen=True):
    """The leader of `term` has ended its lease, and requests that the receiver campaigns immediately."""

    sender: int
    term: int


class Removed(Struct, frozen=True):
    """Notifies a former member that the configuration at `configuration_index` no longer contains it (M7)."""

    sender: int
    term: int
    configuration_index: int


Message = (
    PreVoteRequest
    | PreVoteResponse
    | VoteRequest
    | VoteResponse
    | AppendRequest
    | AppendAck
    | AppendReject
    | Heartbeat
    | HeartbeatAck
    | TimeoutNow
    | Removed
)
