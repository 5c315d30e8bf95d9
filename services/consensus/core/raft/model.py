"""Values of the Raft core: entries, the configuration of the group, settings, and the state at the start.

All times are integer nanoseconds of one local clock (`CLOCK_BOOTTIME`, rule T1). Messages contain two of them
(`sent_at`, `promise_ns`); the receiver returns them unchanged, and never compares them with its own clock. Log indexes
and terms start at 1; index 0 with term 0 is the position before the first entry. Member id 0 means no member.

A configuration is used from the moment it is appended, by the leader and by followers (M1). It holds the complete list
of members, so no other entry is needed to know them.
"""

import json
from collections.abc import Iterable
from copy import replace
from dataclasses import asdict, dataclass, field
from enum import Enum
from functools import cached_property
from typing import Any, Final

from msgspec import Struct


def majority(voter_count: int) -> int:
    """Return how many of `voter_count` voters make a majority."""
    return voter_count // 2 + 1


def reached_by(values: Iterable[int], need: int) -> int:
    """Return the largest value that at least `need` (1 or more) of the values reach."""
    return sorted(values, reverse=True)[need - 1]


VERSION: Final = 1
DEFAULT_PREFERENCE: Final = 50
NEVER_LEADS: Final = 0
"""Preference of a member that votes, campaigns as a last resort only, and is never the target of a transfer."""


class MemberKind(Enum):
    """Whether a member votes."""

    VOTER = "voter"
    LEARNER = "learner"
    """Receives all entries and counts nowhere: not in votes, commits, the lease or CheckQuorum (M8)."""


@dataclass(frozen=True, slots=True)
class RaftMember:
    """One member, as in the group's configuration.

    Attributes:
        member_id: Identity, never reused.
        incarnation: Of its store; empty = not known yet. A member that shows another one has lost its store.
        name: Name of the node; equals the name in its certificate.
        raft_endpoint: Endpoint for its peers, `host:port`, resolved at every connect (M9).
        recovery_endpoint: Where the recovery service of the same node is; empty = unknown.
        site: Data centre; empty = unknown.
        preference: 0..100.
        auto_promote: A learner that becomes a voter as soon as it has caught up (M3).
    """

    member_id: int
    incarnation: str = ""
    name: str = ""
    raft_endpoint: str = ""
    api_endpoint: str = ""
    recovery_endpoint: str = ""
    site: str = ""
    preference: int = DEFAULT_PREFERENCE
    kind: MemberKind = MemberKind.VOTER
    auto_promote: bool = False

    @property
    def votes(self) -> bool:
        return self.kind is MemberKind.VOTER


@dataclass(frozen=True)
class Configuration:
    """The members, sorted by id; `previous_index` is that of the configuration before, 0 = none or the bootstrap."""

    members: tuple[RaftMember, ...]
    previous_index: int = 0

    @cached_property
    def voters(self) -> tuple[int, ...]:
        """Ids of the voters, ascending."""
        return tuple(member.member_id for member in self.members if member.votes)

    @cached_property
    def ids(self) -> tuple[int, ...]:
        """Ids of all members, ascending."""
        return tuple(member.member_id for member in self.members)

    @cached_property
    def quorum_need(self) -> int:
        """Number of voters that form a majority."""
        return majority(len(self.voters))

    def find(self, member_id: int) -> RaftMember | None:
        """Return a member; None if the id is unknown."""
        return next((member for member in self.members if member.member_id == member_id), None)

    def with_member(self, member: RaftMember, at_index: int) -> Configuration:
        """Return the next configuration, with `member` added or replaced; `at_index` is the index of this one."""
        others = [known for known in self.members if known.member_id != member.member_id]
        return configuration_of([*others, member], at_index)

    def without(self, member_id: int, at_index: int) -> Configuration:
        """Return the next configuration, without a member; `at_index` is the index of this one."""
        return configuration_of((known for known in self.members if known.member_id != member_id), at_index)

    def promoted(self, member_id: int, at_index: int) -> Configuration:
        """Return the next configuration, in which a learner votes; `at_index` is the index of this one."""
        member = self.find(member_id)
        assert member is not None, "the caller looked it up"
        return self.with_member(replace(member, kind=MemberKind.VOTER), at_index)


NO_MEMBERS: Final = Configuration(())
"""Configuration of a member that does not know the group yet."""


def configuration_of(members: Iterable[RaftMember], previous_index: int = 0) -> Configuration:
    """Return a configuration of members in any order."""
    return Configuration(tuple(sorted(members, key=lambda member: member.member_id)), previous_index)


def encode_configuration(configuration: Configuration) -> bytes:
    """Return the data of a CONFIG entry: canonical JSON, equal for equal configurations."""
    members = [{**asdict(member), "kind": member.kind.value} for member in configuration.members]
    document = {"version": VERSION, "previous_index": configuration.previous_index, "members": members}
    return json.dumps(document, sort_keys=True, separators=(",", ":")).encode("ascii")


def decode_configuration(data: bytes) -> Configuration:
    """Return the configuration of a CONFIG entry; raise `ValueError` if this version cannot read it (A3)."""
    try:
        document: dict[str, Any] = json.loads(data)
        if document["version"] != VERSION:
            raise ValueError(f"configuration of version {document['version']}, this member reads {VERSION}")
        members = [RaftMember(**{**member, "kind": MemberKind(member["kind"])}) for member in document["members"]]
        return configuration_of(members, document["previous_index"])
    except (KeyError, TypeError, json.JSONDecodeError) as error:
        raise ValueError(f"not a configuration: {error}") from error


MILLISECOND = 1_000_000
"""Nanoseconds in a millisecond."""

NO_MEMBER = 0
"""A member id that no member has: no vote was given, or no leader is known."""


class InvariantViolated(Exception):
    """An invariant, named by `rule`, is violated (C4). The member sends no further response, and exits with code 70."""

    def __init__(self, rule: str, facts: str) -> None:
        super().__init__(f"{rule}: {facts}")
        self.rule = rule
        self.facts = facts


class MessageRefused(Exception):
    """A message that no correct member sends. It changed nothing, and the member continues."""

    def __init__(self, rule: str, sender: int, facts: str) -> None:
        super().__init__(f"{rule}: member {sender}: {facts}")
        self.rule = rule
        self.sender = sender
        self.facts = facts


class RaftRole(Enum):
    """The role of a member."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class EntryKind(Enum):
    """The type of a log entry."""

    NOOP = "noop"
    """First entry of a leader's term (E12); applied, changes nothing but the term."""
    CONFIG = "config"
    """A configuration of the group; `data` is `encode_configuration`."""
    COMMAND = "command"
    """A command of the state machine; the core does not look into `data`."""


class StoreHealth(Enum):
    """Health of the member's own store. SLOW is a warning; the last three prevent leading, campaigning and voting."""

    OK = "ok"
    SLOW = "slow"
    STALLED = "stalled"
    FULL = "full"
    FAILED = "failed"

    @property
    def usable(self) -> bool:
        """True while the member may lead, vote and campaign."""
        return self in (StoreHealth.OK, StoreHealth.SLOW)


class Entry(Struct, frozen=True):
    """One entry of the log.

    Attributes:
        index: Position, 1-based, without gaps.
        term: Term of the leader that made it.
        stamp_ms: Wall time of the leader in Unix milliseconds; 0 for a NOOP. It only ages records (T4).
        data: The command; empty for a NOOP.
    """

    index: int
    term: int
    kind: EntryKind
    stamp_ms: int
    data: bytes


@dataclass(frozen=True, slots=True)
class LogMark:
    """A position in the log: an index and the term of its entry; (0, 0) is the position before the first entry."""

    index: int = 0
    term: int = 0


START: Final = LogMark()
"""Before the first entry."""


@dataclass(frozen=True, slots=True)
class HardState:
    """The durable state of a member besides its log (S1).

    Attributes:
        current_term: Newest term seen; 0 in a blank member.
        voted_for: Member that received the vote of this term; `NO_MEMBER` = none.
        promise_max_ns: Longest promise ever given; a start waits it out (E9). A store with a coarser unit rounds up.
    """

    current_term: int = 0
    voted_for: int = NO_MEMBER
    promise_max_ns: int = 0


@dataclass(frozen=True, slots=True)
class CoreSettings:
    """The settings of the core. All durations are in nanoseconds.

    Attributes:
        member_id: Id of this member; never 0. The log contains the other members.
        heartbeat: Interval H of heartbeats, at most `election_min / 4`.
        election_min: E: shortest silence before a member campaigns, and the promise P a leader asks for.
        election_max: Longest; `election_min < election_max <= 3 * election_min`.
        clock_drift_ppm: Bound ρ of how much clock rates differ, in millionths.
        lease_margin: ε, subtracted from the length of every promise.
        store_stall: Time without a finished persist batch after which a leader steps down.
        max_inflight / max_inflight_bytes: Window of unanswered Appends to one peer.
        max_batch: Entries in one Append.
        max_append_bytes: Bytes of data in one Append, and the longest entry (R8).
        max_uncommitted: Bytes a leader takes before it refuses proposals (R8).
    """

    member_id: int
    heartbeat: int = 60 * MILLISECOND
    election_min: int = 300 * MILLISECOND
    election_max: int = 600 * MILLISECOND
    clock_drift_ppm: int = 10_000
    lease_margin: int = 10 * MILLISECOND
    store_stall: int = 2_000 * MILLISECOND
    max_inflight: int = 64
    max_inflight_bytes: int = 4 << 20
    max_batch: int = 1024
    max_append_bytes: int = 1 << 20
    max_uncommitted: int = 16 << 20

    def __post_init__(self) -> None:
        """Raise `ValueError` for settings under which a rule does not hold."""
        if self.member_id == NO_MEMBER:
            raise ValueError("member_id must be positive")
        if not 0 < self.heartbeat * 4 <= self.election_min:
            raise ValueError("heartbeat must be positive and at most a quarter of election_min")
        if not self.election_min < self.election_max <= 3 * self.election_min:
            raise ValueError("election_max must be above election_min and at most three times of it")
        if not 0 <= self.clock_drift_ppm < 500_000:
            raise ValueError("clock_drift_ppm must be in 0..499999")
        if min(self.max_inflight, self.max_batch, self.max_append_bytes, self.max_inflight_bytes) < 1:
            raise ValueError("limits must be positive")


@dataclass(frozen=True, slots=True)
class BootState:
    """The state loaded from the store at the start; a blank member has the defaults.

    Attributes:
        hard_state: Term, vote and longest promise.
        entries: The log behind `mark`, contiguous (S3).
        applied_index: Last applied index, which is committed.
        mark: Last entry that compaction or a snapshot replaced; `entries` begin behind it.
        configuration: Newest committed one as of `applied_index`; later ones are in `entries` (M1).
        configuration_index: Its index in the log; 0 = bootstrap.
        quarantine: Why the store may not be trusted; empty = it may.
    """

    hard_state: HardState = field(default_factory=HardState)
    entries: tuple[Entry, ...] = ()
    applied_index: int = 0
    mark: LogMark = START
    configuration: Configuration = NO_MEMBERS
    configuration_index: int = 0
    quarantine: str = ""


def ensure(holds: bool, rule: str, facts: str) -> None:
    """Stop the member unless a rule holds.

    Args:
        holds: Whether it does.
        rule: Rule of the specification.
        facts: What was seen, for the one line that is logged.

    Raises:
        InvariantViolated: It does not hold.
    """
    if not holds:
        raise InvariantViolated(rule, facts)


_MASK = (1 << 64) - 1


class SplitMix64:
    """The generator SplitMix64 (Steele, Lea, Flood 2014): 64 bits of state, good enough to spread timers."""

    __slots__ = ("_state",)

    def __init__(self, seed: int) -> None:
        """Start from any integer; its low 64 bits count."""
        self._state = seed & _MASK

    def next(self) -> int:
        """Return the next integer in 0..2**64-1."""
        self._state = (self._state + 0x9E3779B97F4A7C15) & _MASK
        mixed = self._state
        mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
        return mixed ^ (mixed >> 31)

    def below(self, bound: int) -> int:
        """Return an integer in 0..bound-1; 0 when `bound` is not positive. The bias is below bound / 2**64."""
        return self.next() % bound if bound > 0 else 0
