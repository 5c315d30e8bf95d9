"""The Raft core of one member: events in, output out.

No I/O, no clock, no randomness of its own: the same boot state, seed and events give the same outputs, byte for byte.
`Elections` runs elections, `Follower` handles a leader's messages, `Leader` exists while this member leads; they share
one `Member`. Their decisions are collected until `take_output`.
"""

from services.consensus.core.raft.election import Elections
from services.consensus.core.raft.events import (
    Applied,
    Compacted,
    Drained,
    Event,
    LocalReadiness,
    MemberChange,
    MemberChangeRequested,
    PeerUnreachable,
    Persisted,
    Proposed,
    QuarantineChanged,
    ReadRequested,
    Received,
    SnapshotReceived,
    SnapshotSent,
    StateDigest,
    StoreHealthChanged,
    Tick,
    TransferRequested,
)
from services.consensus.core.raft.follower import Follower
from services.consensus.core.raft.leader import Leader
from services.consensus.core.raft.member import ChangeDetector, Member, check_message
from services.consensus.core.raft.messages import (
    AppendAck,
    AppendReject,
    AppendRequest,
    Heartbeat,
    HeartbeatAck,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    Removed,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from services.consensus.core.raft.model import (
    NO_MEMBER,
    NO_MEMBERS,
    BootState,
    CoreSettings,
    Entry,
    InvariantViolated,
    RaftRole,
    ensure,
)
from services.consensus.core.raft.outputs import (
    ChangeBlocker,
    CoreStatus,
    Leadership,
    Output,
    ProposalOutcome,
    ProposalResult,
    ReadOutcome,
    ReadResult,
    TransferOutcome,
    TransferResult,
)
from services.consensus.core.raft.transfer import PendingTransfer


class RaftCore:
    """One member's Raft state machine: same boot state, seed and events give the same outputs, byte for byte."""

    def __init__(self, settings: CoreSettings, boot: BootState, seed: int, now: int) -> None:
        """Start as a follower with the state that the store returned.

        Args:
            boot: Term, vote, log and applied index; all of it durable.
            seed: Source of the election timers' randomness; different on each member.
            now: Boot-time clock of the host, nanoseconds.

        Raises:
            InvariantViolated: The log has a gap, or was applied beyond its end (S3, S7).
        """
        self._member = self._new_member(settings, boot, seed, now)
        self._elections = self._new_elections()
        self._follower = self._new_follower()
        self._leader: Leader | None = None
        self._halted: InvariantViolated | None = None
        self._given_index = boot.applied_index
        self._lease = ChangeDetector(self._member.lease)
        self._leadership: Leadership | None = None
        self._draining = ChangeDetector(False)
        self._configuration = ChangeDetector(NO_MEMBERS)
        self._quarantine = ChangeDetector(boot.quarantine)
        self._pending_transfer: PendingTransfer | None = None

    def step(self, event: Event, now: int) -> None:
        """Process one event.

        Args:
            now: Local clock when it was taken, nanoseconds; never goes back (T2).

        Raises:
            MessageRefused: The event is a message that no working member sends. Nothing has changed.
            InvariantViolated: A rule does not hold. Every later call raises it again.
        """
        if self._halted is not None:
            raise self._halted
        if isinstance(event, Received):
            check_message(event.message, self._member)
        try:
            ensure(now >= self._member.now, "T2", f"time {now} after {self._member.now}")
            self._member.now = now
            self._take(event)
            if self._leader is not None and self._member.role is not RaftRole.LEADER:
                self._stop_leading(self._leader)
            if self._pending_transfer is not None:
                self._watch_successor(self._pending_transfer)
        except InvariantViolated as violation:
            self._halted = violation
            raise

    def take_output(self) -> Output:
        """Return the output of all events since the last call, once, or raise `InvariantViolated`."""
        if self._halted is not None:
            raise self._halted
        member = self._member
        if self._leader is not None:
            self._leader.send()
        batch = member.durability.take_batch(member.now)
        acknowledgement = self._follower.take_acknowledgement()
        if acknowledgement is not None:
            member.outbox.append(acknowledgement)
        return Output(
            persist=() if batch is None else (batch,),
            messages=_taken(member.outbox),
            proposal_results=_taken(member.proposal_results),
            committed=self._take_committed(),
            read_results=_taken(member.read_results),
            lease=self._lease.change(member.lease),
            leadership=self._take_leadership(),
            transfer_results=_taken(member.transfer_results),
            draining=self._draining.change(self._drains),
            configuration=self._configuration.change(member.configuration),
            snapshot_wanted=self._leader.replication.take_snapshot_wanted() if self._leader is not None else (),
            quarantine=self._quarantine.change(member.quarantine),
            removed=member.removed,
        )

    def status(self) -> CoreStatus:
        """Return the status of this member after the last step."""
        member, leader_state = self._member, self._leader
        peers = () if leader_state is None else tuple(p.view() for p in leader_state.replication.peers.values())
        return CoreStatus(
            member_id=member.member_id,
            role=member.role,
            term=member.term,
            voted_for=member.voted_for,
            leader=member.leader,
            commit_index=member.commit_index,
            applied_index=member.applied_index,
            last_index=member.log.last_index,
            last_term=member.log.last_term,
            durable_index=member.durability.durable_index,
            promise_until=member.promise_until,
            leader_contact_at=member.leader_contact_at,
            lease=member.lease,
            peers=peers,
            quorum_have=self._quorum_have(),
            quorum_need=member.quorum_need,
            store_health=member.health,
            mark=member.log.mark,
            log_bytes=member.log.bytes,
            configuration=member.configuration,
            configuration_index=member.configurations.newest_index,
            quarantine=member.quarantine,
            removed=member.removed,
            ready=member.ready,
            draining=self._drains,
            surrendered=leader_state is not None and leader_state.transfers.surrendered,
            clock_drift_exceeded=leader_state is not None and leader_state.drifts,
        )

    @property
    def settings(self) -> CoreSettings:
        """The settings in use; their timers may be longer than configured (E14)."""
        return self._member.settings

    @property
    def backoff_ns(self) -> int:
        """By how much the longest election timeout exceeds the configured one (E14)."""
        return self._member.settings.election_max - self._member.backoff.configured.election_max

    @property
    def heard_leader_at(self) -> int | None:
        """Time of the last message from the leader that this member follows; None = it follows no leader."""
        member = self._member
        follows = member.role is RaftRole.FOLLOWER and member.leader != NO_MEMBER
        return member.leader_contact_at if follows else None

    def may_have_effect(self, event: Persisted | Received) -> bool:
        """Return whether an event may have consequences; otherwise it can wait for the next event.

        Most events of a leader change nothing by themselves: its own disk has entries that no other member has yet, or
        one more member has a log that is already committed to its end.
        """
        member, leader_state = self._member, self._leader
        match event:
            case Persisted():
                return leader_state is not None and leader_state.replication.waits_for_own_disk(event.last_index)
            case Received(AppendAck(term=term, match_index=index)):
                expected = term == member.term and index == member.log.last_index == member.commit_index
                return self._drains or not expected
            case _:
                return True

    def judge_change(self, change: MemberChange, *, force: bool) -> ChangeBlocker | None:
        """Return what blocks a membership change now; None = nothing. Only a leader can answer."""
        assert self._leader is not None, "only a leader can tell"
        return self._leader.judge_change(change, force=force)

    def position(self) -> tuple[RaftRole, int, int, int, int]:
        """Return role, term, commit index, last index and applied index: the fields of a trace line."""
        member = self._member
        return member.role, member.term, member.commit_index, member.log.last_index, member.applied_index

    def entries(self) -> tuple[Entry, ...]:
        """Return the log after its mark, for tests and checks."""
        log = self._member.log
        return log.between(log.mark.index + 1, log.last_index)

    def _new_member(self, settings: CoreSettings, boot: BootState, seed: int, now: int) -> Member:
        return Member(settings, boot, seed, now)

    def _new_elections(self) -> Elections:
        return Elections(self._member)

    def _new_follower(self) -> Follower:
        return Follower(self._member)

    def _new_leader(self) -> Leader:
        return Leader(self._member)

    def _take(self, event: Event) -> None:
        leader_state, member = self._leader, self._member
        match event:
            case Received(message):
                if message.sender != member.member_id:
                    self._receive(message)
            case Proposed():
                self._propose(event)
            case Persisted():
                member.durability.persisted(event)
                if leader_state is not None:
                    leader_state.persisted()
            case Applied(index):
                ensure(member.applied_index <= index <= self._given_index, "I16", f"applied {index}")
                member.applied_index = index
                if leader_state is not None:
                    leader_state.applied()
            case ReadRequested(waiter):
                self._read(waiter)
            case Tick():
                self._tick()
            case StoreHealthChanged(health):
                member.health = health
                if leader_state is not None:
                    leader_state.tick()
            case MemberChangeRequested():
                self._change_members(event)
            case TransferRequested():
                self._transfer(event)
            case Drained(relied_on):
                if leader_state is not None:
                    leader_state.transfers.drained(relied_on=relied_on)
            case LocalReadiness(ready):
                member.ready = ready
            case StateDigest(index, digest):
                member.own_digests.add(index, digest)
                if leader_state is not None:
                    leader_state.compare_digest()
            case QuarantineChanged(reason):
                member.distrust(reason)
            case Compacted(index):
                self._compact(index)
            case SnapshotReceived():
                self._follower.snapshot_received(event)
                self._given_index = max(self._given_index, member.log.mark.index)
            case SnapshotSent():
                if leader_state is not None:
                    leader_state.replication.snapshot_sent(event)
            case PeerUnreachable(member_id):
                member.leader_disconnected |= member_id == member.leader
                if leader_state is not None:
                    leader_state.replication.unreachable(member_id)

    def _receive(self, message: Message) -> None:
        match message:
            case AppendAck() | AppendReject() | HeartbeatAck():
                self._receive_answer(message)
            case AppendRequest():
                self._follower.append_requested(message)
            case Heartbeat():
                self._follower.heartbeat_received(message)
            case PreVoteRequest():
                self._elections.pre_vote_requested(message)
                self._notify_if_removed(message.sender)
            case VoteRequest():
                self._elections.vote_requested(message)
                self._notify_if_removed(message.sender)
            case PreVoteResponse():
                self._lead_if(self._elections.pre_vote_answered(message))
            case VoteResponse():
                self._lead_if(self._elections.vote_answered(message))
            case TimeoutNow():
                self._lead_if(self._elections.timeout_now(message))
            case Removed():
                self._elections.removed(message)

    def _notify_if_removed(self, sender: int) -> None:
        if self._leader is not None and self._member.role is RaftRole.LEADER:
            self._leader.notify_if_removed(sender)

    def _receive_answer(self, answer: AppendAck | AppendReject | HeartbeatAck) -> None:
        leader_state = self._leader
        if self._elections.overtaken(answer.sender, answer.term) or leader_state is None:
            return
        match answer:
            case AppendAck():
                leader_state.append_acknowledged(answer)
            case AppendReject():
                leader_state.append_refused(answer)
            case HeartbeatAck():
                leader_state.heartbeat_answered(answer)

    def _tick(self) -> None:
        self._member.relax_timers()
        if self._leader is not None:
            self._leader.tick()
        else:
            self._lead_if(self._elections.tick())

    def _propose(self, proposal: Proposed) -> None:
        if self._leader is not None:
            self._leader.propose(proposal)
        else:
            self._member.proposal_results.append(ProposalResult(proposal.waiter, ProposalOutcome.NOT_LEADER))

    def _change_members(self, request: MemberChangeRequested) -> None:
        if self._leader is not None:
            self._leader.change_members(request)
        else:
            self._member.proposal_results.append(ProposalResult(request.waiter, ProposalOutcome.NOT_LEADER))

    def _transfer(self, request: TransferRequested) -> None:
        if self._leader is not None:
            self._leader.transfers.begin(request)
        else:
            refused = TransferResult(request.waiter, TransferOutcome.NOT_LEADER, request.target)
            self._member.transfer_results.append(refused)

    def _read(self, waiter: int) -> None:
        if self._leader is not None:
            self._leader.read(waiter)
        else:
            self._member.read_results.append(ReadResult(waiter, ReadOutcome.NOT_LEADER))

    def _compact(self, index: int) -> None:
        """Drop applied entries from the log (N1), unless a snapshot has already done so."""
        member = self._member
        if index > member.log.mark.index:
            ensure(index <= member.applied_index, "I16", f"compaction to {index}, applied {member.applied_index}")
            member.durability.compact(index)

    def _take_committed(self) -> tuple[Entry, ...]:
        """Return the newly committed entries: none while the snapshot before them is being installed (N4)."""
        member = self._member
        if member.commit_index <= self._given_index:
            return ()
        committed = member.log.between(self._given_index + 1, member.commit_index)
        ensure(not (committed and member.durability.installing), "N4", f"{member.commit_index} committed too soon")
        self._given_index = member.commit_index
        return committed

    def _take_leadership(self) -> Leadership | None:
        """Return role, term and leader when one of them changed."""
        member, reported = self._member, self._leadership
        if reported is not None and (reported.role, reported.term, reported.leader) == (
            member.role,
            member.term,
            member.leader,
        ):
            return None
        self._leadership = Leadership(member.role, member.term, member.leader)
        return self._leadership

    def _lead_if(self, won: bool) -> None:
        if won:
            self._leader = self._new_leader()

    def _stop_leading(self, leader_state: Leader) -> None:
        leader_state.close()
        self._leader = None
        self._pending_transfer = leader_state.transfers.pending_transfer()

    def _watch_successor(self, pending_transfer: PendingTransfer) -> None:
        """Report to the caller of a transfer whether another member leads now."""
        member = self._member
        outcome = pending_transfer.outcome(member.term, member.leader, member.member_id, member.now)
        if outcome is not None:
            leader = member.leader if outcome is TransferOutcome.DONE else pending_transfer.target
            self._member.transfer_results.append(TransferResult(pending_transfer.waiter, outcome, leader))
            self._pending_transfer = None

    @property
    def _drains(self) -> bool:
        return self._leader is not None and self._leader.transfers.running

    def _quorum_have(self) -> int:
        member = self._member
        since = member.now - member.settings.election_min
        if self._leader is not None:
            heard = {peer.member_id for peer in self._leader.replication.voters if peer.contact_at > since}
        else:
            contact = member.leader_contact_at
            heard = {member.leader} if contact is not None and contact > since else set()
        return len({member.member_id, *heard}.intersection(member.configuration.voters))


def _taken[T](collected: list[T]) -> tuple[T, ...]:
    """Return the collected items and clear the list, which is usually empty."""
    if not collected:
        return ()
    taken = tuple(collected)
    collected.clear()
    return taken
