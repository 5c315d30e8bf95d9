"""Shared state of one member's core: role, term, vote, promise, log position, timers, messages to send.

Roles: FOLLOWER -> PRE_CANDIDATE (deadline passed) -> CANDIDATE (majority of pre-votes) -> LEADER (majority of votes);
from each of them back to FOLLOWER by a higher term, another leader of the same term, a lost round, a lost quorum, or a
failing store. Terms only grow; a vote is given once a term; `commit_index` and `applied_index` only grow.

Raft trusts its members. A message that contradicts what this member knows for certain comes from a broken member, or
from a program that has the certificate of one. Acting on it could lose committed entries, and ending the process would
let one faulty member end all of them: so the message is dropped, logged and counted, and this member continues.
"""

from collections.abc import Sequence
from typing import Final

from services.consensus.core.raft.backoff import Backoff
from services.consensus.core.raft.digests import OwnDigests
from services.consensus.core.raft.log import DurabilityTracker, Log
from services.consensus.core.raft.membership import Configurations
from services.consensus.core.raft.messages import AppendAck, AppendRequest, Heartbeat, Message
from services.consensus.core.raft.model import (
    NEVER_LEADS,
    NO_MEMBER,
    BootState,
    Configuration,
    CoreSettings,
    Entry,
    EntryKind,
    HardState,
    MessageRefused,
    RaftRole,
    SplitMix64,
    StoreHealth,
    decode_configuration,
    ensure,
)
from services.consensus.core.raft.outputs import LeaderLease, Outgoing, ProposalResult, ReadResult, TransferResult

LAST_RESORT: Final = 4
"""A voter of preference 0 campaigns after this many times `election_max` without a leader."""


class Member:
    """Shared state of one member's core and the changes that must stay together."""

    def __init__(self, settings: CoreSettings, boot: BootState, seed: int, now: int) -> None:
        """Start as a follower, which does not vote or campaign until earlier promises have ended (E9)."""
        self.settings = settings  # With the timers in use, which `backoff` determines (E14).
        self.backoff = Backoff(settings)
        self.member_id: Final = settings.member_id
        self.now = now
        self.random = SplitMix64(seed)
        self.log = Log(boot.entries, boot.mark)
        self.durability = DurabilityTracker(self.log, boot.hard_state)
        self.configurations = Configurations(boot.configuration, boot.configuration_index, boot.entries)
        self.role = RaftRole.FOLLOWER
        self.leader = NO_MEMBER
        self.health = StoreHealth.OK
        self.ready = True  # This node's recovery is alive.
        self.quarantine = boot.quarantine
        self.notified_of_removal = False
        self._started_at = now
        self.hold_until = now  # No candidacy before, by request of an operator.
        self.own_digests = OwnDigests()
        self.commit_index = boot.applied_index
        self.applied_index = boot.applied_index
        self.leader_contact_at: int | None = None
        self.leader_disconnected = False  # The connection to the leader broke after its last message.
        self.lease = LeaderLease(0, 0, 0)
        self.outbox: list[Outgoing] = []
        self.proposal_results: list[ProposalResult] = []
        self.read_results: list[ReadResult] = []
        self.transfer_results: list[TransferResult] = []
        self.promise_until = now + boot.hard_state.promise_max_ns
        self.election_deadline = now
        within = boot.mark.index <= boot.applied_index <= self.log.last_index
        ensure(within, "S7", f"applied {boot.applied_index}, log {boot.mark.index}..{self.log.last_index}")
        ensure(self.log.last_term <= self.term, "S7", f"log of term {self.log.last_term}, own term {self.term}")
        self._belonged = bool(boot.configuration.members)
        self._reconfigured()
        if self.configuration.voters != (self.member_id,):
            self.restart_election_timer()

    @property
    def term(self) -> int:
        """Newest term seen."""
        return self.durability.hard_state.current_term

    @property
    def voted_for(self) -> int:
        """The member that got this member's vote in the current term, or `NO_MEMBER`."""
        return self.durability.hard_state.voted_for

    @property
    def configuration(self) -> Configuration:
        """The newest configuration in the log; it is in force before it is committed (M1)."""
        return self.configurations.newest

    @property
    def other_voters(self) -> tuple[int, ...]:
        """All voters but this one, by id: hash order would not be repeatable (C3)."""
        return tuple(voter for voter in self.configuration.voters if voter != self.member_id)

    @property
    def votes(self) -> bool:
        """True when this member counts in majorities, as no learner does (M8)."""
        return self.member_id in self.configuration.voters

    @property
    def removed(self) -> bool:
        """True when this member knows that it was removed from the group (M7)."""
        if self.notified_of_removal:
            return True
        left = self._belonged and self.member_id not in self.configuration.ids
        return left and self.configurations.newest_index <= self.commit_index

    @property
    def accepts_leadership(self) -> bool:
        """True while this member may accept a transfer of leadership."""
        return self.votes and not self.notified_of_removal and not self.quarantine and self.store_usable

    @property
    def may_campaign(self) -> bool:
        """True while this member may try to become leader by itself.

        A voter of preference 0 does so only as a last resort: its log may be the only complete one, so a preference is
        never a veto. As leader, it transfers leadership as soon as another voter has caught up.
        """
        willing = self._preference > NEVER_LEADS or self.now >= self._last_resort_at
        return self.accepts_leadership and willing and self.now >= self.hold_until

    @property
    def _last_resort_at(self) -> int:
        """Time from which any voter may campaign, because the group has had no leader for long."""
        since = self._started_at if self.leader_contact_at is None else self.leader_contact_at
        return since + LAST_RESORT * self.settings.election_max

    @property
    def quorum_need(self) -> int:
        """Majority of the voters."""
        return self.configuration.quorum_need

    @property
    def store_usable(self) -> bool:
        """True while the store completes writes in time."""
        since = self.durability.waiting_since()
        stall = max(self.settings.store_stall, 4 * self.settings.heartbeat)
        return self.health.usable and (since is None or self.now - since <= stall)

    def send(self, to: int, message: Message) -> None:
        """Queue a message; it leaves when the current term, vote and promise are durable (C1, S1)."""
        self.outbox.append(Outgoing(to, message, self.durability.hard_barrier()))

    def become_follower(self, term: int, leader: int) -> None:
        """Become a follower in this term or a later one, with or without a known leader; the promise stays."""
        if term != self.term:
            self.enter_term(term, NO_MEMBER)
        if self.role is not RaftRole.FOLLOWER:
            self.role = RaftRole.FOLLOWER
            self.restart_election_timer()
        self.leader = leader
        if self.lease.valid_until:
            self.lease = LeaderLease(self.lease.term, self.lease.seq, 0)

    def enter_term(self, term: int, voted_for: int) -> None:
        """Set term and vote together; a term never decreases, and a vote never changes (I7)."""
        ensure(term >= self.term, "I7", f"term {term} below {self.term}")
        ensure(term > self.term or self.voted_for in (NO_MEMBER, voted_for), "I7", f"second vote in term {term}")
        self.durability.set_hard_state(HardState(term, voted_for, self.durability.hard_state.promise_max_ns))

    def promise(self, length: int) -> None:
        """Promise not to help replace the current leader for `length` from now; a promise is never shortened."""
        self.forget_longer_promises(length)
        self.promise_until = max(self.promise_until, self.now + length)
        self.expect_promise(length)

    def expect_promise(self, length: int) -> None:
        """Persist the length of the longest promise before the first response that needs it (E9)."""
        if length > self.durability.hard_state.promise_max_ns:
            self._remember_promise(length)

    def forget_longer_promises(self, length: int) -> None:
        """Record this length as the longest once no older promise lasts longer.

        A quiet period of that length after a start is sufficient from then on. Otherwise a group that had long timers
        once would keep its slow elections.
        """
        if length < self.durability.hard_state.promise_max_ns and self.promise_until <= self.now + length:
            self._remember_promise(length)

    def _remember_promise(self, length: int) -> None:
        hard = self.durability.hard_state
        self.durability.set_hard_state(HardState(hard.current_term, hard.voted_for, length))

    def note_timeout(self) -> None:
        """Count a timeout that slow messages may have caused; repeated ones lengthen the timers (E14)."""
        self._use_timers(self.backoff.timed_out(self.now))

    def relax_timers(self) -> None:
        """Shorten the timers again after a stable period (E14)."""
        self._use_timers(self.backoff.decay(self.now))

    def _use_timers(self, settings: CoreSettings) -> None:
        """Change the timers. A leader's own promise must cover every lease that its requests can yield (L2, E9)."""
        before, self.settings = self.settings, settings
        if settings is not before and self.role is RaftRole.LEADER:
            # Responses to requests for the former length may still arrive.
            self.promise_until = max(self.promise_until, self.now + before.election_min)
            self.expect_promise(settings.election_min)

    def restart_election_timer(self) -> None:
        """Set a new random deadline: now + E + random(0, max - E), where E is at least the longest promise.

        A member whose preference is lower than that of the best voter waits up to E / 2 longer.
        """
        settings = self.settings
        quiet = max(settings.election_min, self.durability.hard_state.promise_max_ns)
        earliest = max(self.now + quiet, self.promise_until)
        spread = self.random.below(settings.election_max - settings.election_min)
        self.election_deadline = earliest + spread + settings.election_min * self._lateness // 200

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries; a configuration among them is in force at once (M1)."""
        self.log.append(entries)
        if self.configurations.appended(entries):
            self._reconfigured()

    def truncate(self, from_index: int) -> None:
        """Truncate the log from an index on, and return to the configuration before it (M1)."""
        self.durability.truncate(from_index)
        if self.configurations.truncated(from_index):
            self._reconfigured()

    def restore_configuration(self, configuration: Configuration, index: int) -> None:
        """Use the configuration of a snapshot, which was written at `index`; the log continues after the snapshot."""
        self.configurations = Configurations(configuration, index, ())
        self.own_digests = OwnDigests()  # Computed from the state that is replaced now.
        self._reconfigured()

    def distrust(self, reason: str) -> None:
        """Quarantine this member's store; only an operator or a new store ends that."""
        self.quarantine = reason
        if reason and self.role is not RaftRole.FOLLOWER:
            self.become_follower(self.term, NO_MEMBER)

    def retry_election_soon(self) -> None:
        """Set a short random deadline after a lost round: random(0, E / 2) (E10)."""
        self.election_deadline = self.now + self.random.below(self.settings.election_min // 2)

    def advance_commit(self, index: int) -> None:
        """Raise the commit index; a lower value changes nothing (I16)."""
        if index > self.commit_index:
            ensure(index <= self.log.last_index, "I16", f"commit {index} beyond the log")
            self.commit_index = index
            self.configurations.committed(index)

    def _reconfigured(self) -> None:
        """Update what depends on this member's entry in the newest configuration."""
        configuration = self.configuration
        own = configuration.find(self.member_id)
        if own is not None:
            self._belonged, self.notified_of_removal = True, False
        self._preference = NEVER_LEADS if own is None else own.preference
        best = max((member.preference for member in configuration.members if member.votes), default=0)
        self._lateness = max(0, best - self._preference)


class ChangeDetector[T]:
    """Reports a value only when it has changed."""

    __slots__ = ("_value",)

    def __init__(self, value: T | None) -> None:
        """Create the detector with the value that was reported last; None = none."""
        self._value = value

    def change(self, value: T) -> T | None:
        """Return the value if the application does not know it yet, else None."""
        if value is self._value or value == self._value:
            return None
        self._value = value
        return value


_MAX_TERMS_AHEAD: Final = 1 << 32
"""A member that campaigns continuously needs 40 years for that many terms. Without a limit one message could bring the
group to the last term that a store can hold, after which no leader could be elected."""
_MAX_PROMISE_NS: Final = 600 * 1_000_000_000
"""A promise lasts as long as the shortest election timeout, which is seconds at most. A member does not vote before its
promise has ended, not even after a restart."""


def check_message(message: Message, member: Member) -> None:
    """Raise `MessageRefused` if no working member may have sent this message; nothing has changed then."""
    if message.term - member.term > _MAX_TERMS_AHEAD:
        raise MessageRefused("E6", message.sender, f"term {message.term} after {member.term}")
    match message:
        case Heartbeat():
            _check_leader(message, member)
        case AppendRequest():
            _check_leader(message, member)
            if message.term >= member.term:  # A deposed leader may well have entries that were never committed.
                _check_entries(message, member)
        # A leader that has crashed may get answers of its term to entries that it lost.
        case AppendAck(term=term, match_index=index) if (
            member.role is RaftRole.LEADER and term == member.term and index > member.log.last_index
        ):
            raise MessageRefused("R3", message.sender, f"it has entry {index}, the log ends at {member.log.last_index}")


def _check_leader(message: Heartbeat | AppendRequest, member: Member) -> None:
    """Refuse a second leader of the same term (thesis, section 3.2: at most one is elected)."""
    sender = message.sender
    if message.term == member.term and (member.role is RaftRole.LEADER or member.leader not in (NO_MEMBER, sender)):
        leader = member.member_id if member.role is RaftRole.LEADER else member.leader
        raise MessageRefused("I1", sender, f"member {leader} leads term {message.term}")
    if message.promise_ns > _MAX_PROMISE_NS:
        raise MessageRefused("L1", sender, f"a promise of {message.promise_ns} ns is asked for")


def _check_entries(request: AppendRequest, member: Member) -> None:
    """Refuse entries that are not in order, or that differ from committed ones (thesis, section 3.6)."""
    log, index, term = member.log, request.prev_index, request.prev_term
    for entry in request.entries:
        index += 1
        if entry.index != index or not term <= entry.term <= request.term:
            raise MessageRefused("S3", request.sender, f"entry {entry.index} of term {entry.term} at {index}")
        term = entry.term
        if index <= member.commit_index and log.term_at(index) not in (None, term):
            raise MessageRefused("R2", request.sender, f"entry {index} is committed, and is of another term")
        if entry.kind is EntryKind.CONFIG:
            _check_configuration(request.sender, index, entry.data)


def _check_configuration(sender: int, index: int, data: bytes) -> None:
    try:
        decode_configuration(data)
    except ValueError as error:
        raise MessageRefused("A3", sender, f"entry {index}: {error}") from error
