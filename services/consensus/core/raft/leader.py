"""The leader: heartbeats, proposals, reads, the lease, and stepping down (E11, E12)."""

from services.consensus.core.raft.digests import DigestPoll
from services.consensus.core.raft.events import MemberChange, MemberChangeRequested, Proposed
from services.consensus.core.raft.leader_lease import LeaseClock, ReadRounds
from services.consensus.core.raft.log import ENTRY_OVERHEAD, UncommittedProposals
from services.consensus.core.raft.member import Member
from services.consensus.core.raft.membership import GroupView, changed, judge_change
from services.consensus.core.raft.messages import AppendAck, AppendReject, Heartbeat, HeartbeatAck, Removed
from services.consensus.core.raft.model import NO_MEMBER, Entry, EntryKind, RaftRole, encode_configuration, reached_by
from services.consensus.core.raft.outputs import ChangeBlocker, ProposalOutcome, ProposalResult, ReadOutcome, ReadResult
from services.consensus.core.raft.replication import Progress, Replication
from services.consensus.core.raft.transfer import Transfers


class Leader:
    """The leader's part of one member: created when it wins an election, closed when it steps down."""

    def __init__(self, member: Member) -> None:
        """Lead the current term: append its NOOP entry and send heartbeats (E12)."""
        self._member = member
        self.replication = self._new_replication()
        self.lease_clock = self._new_lease_clock()
        self.transfers = Transfers(member, self.replication, self.lease_clock)
        self._digests = DigestPoll(member.member_id, member.own_digests)
        self._reads = ReadRounds()
        self._proposals = UncommittedProposals(member.settings.max_uncommitted)
        self._round = 0
        self._next_heartbeat = member.now
        member.role, member.leader = RaftRole.LEADER, member.member_id
        member.leader_contact_at = member.now
        uncommitted = member.log.size(member.commit_index + 1)
        self._noop_index = self._append((b"",), EntryKind.NOOP, 0)
        self._proposals.add(self._noop_index, None, uncommitted + ENTRY_OVERHEAD)
        self._begin_round()

    def tick(self) -> None:
        """Step down without a majority or a working disk (E11); else send what is due (R7)."""
        member = self._member
        contact_at = self._note_contact()
        has_timed_out = member.now - contact_at >= member.settings.election_min
        if has_timed_out or not member.store_usable:
            member.become_follower(member.term, NO_MEMBER)
            if has_timed_out:
                member.note_timeout()
            return
        if member.now >= self._next_heartbeat:
            self._begin_round()
        self._refresh_lease()
        self.transfers.advance()

    def propose(self, proposal: Proposed) -> None:
        """Append commands and report their indexes, or why they were refused (R8)."""
        if self.transfers.closed:
            self._member.proposal_results.append(ProposalResult(proposal.waiter, ProposalOutcome.NOT_LEADER))
        else:
            self._take(proposal.commands, EntryKind.COMMAND, proposal.stamp_ms, proposal.waiter)

    def change_members(self, request: MemberChangeRequested) -> None:
        """Append the configuration that results from a change, or report what blocks it."""
        blocker = self.judge_change(request.change, force=request.force)
        if blocker is not None:
            refused = ProposalResult(request.waiter, ProposalOutcome.REFUSED, blocker=blocker)
            self._member.proposal_results.append(refused)
            return
        held = self._member.configurations
        data = encode_configuration(changed(request.change, held.newest, held.newest_index))
        self._take((data,), EntryKind.CONFIG, request.stamp_ms, request.waiter)

    def judge_change(self, change: MemberChange, *, force: bool) -> ChangeBlocker | None:
        """Return what blocks a membership change now; None = nothing."""
        member = self._member
        since = member.now - member.settings.election_min
        heard = [
            peer
            for peer in self.replication.peers.values()
            if peer.trusted and peer.heard_at is not None and peer.heard_at > since
        ]
        view = GroupView(
            member.member_id,
            member.configuration,
            ready=self.ready,
            change_open=member.configurations.newest_index > member.commit_index,
            transferring=self.transfers.running,
            heard={member.member_id, *(peer.member_id for peer in heard)},
            caught_up={peer.member_id for peer in heard if peer.caught_up},
        )
        return judge_change(change, view, force=force)

    def compare_digest(self) -> None:
        """Compare the digest of this member's state with those of the others (A4)."""
        member = self._member
        self._digests.settle(member.configuration.voters, member.quorum_need)
        if member.own_digests.contradicts(self._digests.agreed_index, self._digests.agreed):
            member.distrust(f"state differs from the majority's at {self._digests.agreed_index}")

    def notify_if_removed(self, sender: int) -> None:
        """Notify a former member that requests votes of its removal (M7)."""
        member = self._member
        index = member.configurations.newest_index
        if sender not in member.configuration.ids and index <= member.commit_index:
            member.send(sender, Removed(member.member_id, member.term, index))

    def read(self, waiter: int) -> None:
        """Answer a read under the lease, or after a round of heartbeats; none before the NOOP is applied (E12)."""
        member = self._member
        if not self.ready:
            self._member.read_results.append(ReadResult(waiter, ReadOutcome.NOT_READY))
        elif member.lease.valid_at(member.now):
            self._member.read_results.append(ReadResult(waiter, ReadOutcome.READY, member.commit_index))
        else:
            self._reads.add(waiter, member.commit_index)

    @property
    def ready(self) -> bool:
        """True once the NOOP of this term is applied (E12)."""
        return self._member.applied_index >= self._noop_index

    def append_acknowledged(self, ack: AppendAck) -> None:
        """Process an acknowledgement; entries are committed when a majority has them durably (R5)."""
        peer = self._answering(ack.sender, ack.term)
        if peer is not None and self._record_contact(peer, ack.sent_at, ack.promise_ns):
            if self.replication.acknowledged(ack):
                self._committed()
            self.transfers.advance()

    def append_refused(self, refusal: AppendReject) -> None:
        """Process a rejection, which names the index at which to continue (R4)."""
        peer = self._answering(refusal.sender, refusal.term)
        if peer is not None and self._record_contact(peer, refusal.sent_at, refusal.promise_ns):
            self.replication.refused(refusal)

    def heartbeat_answered(self, ack: HeartbeatAck) -> None:
        """Process the response to a heartbeat: it confirms contact, the promise, and that this member still leads."""
        peer = self._answering(ack.sender, ack.term)
        if peer is None:
            return
        self.replication.heartbeat_answered(ack)
        if self._record_contact(peer, ack.sent_at, ack.promise_ns):
            self._member.read_results += self._reads.confirmed(self._confirmed_round())
        if ack.digest_index > self._digests.agreed_index:
            self._digests.report(ack.sender, ack.digest_index, ack.digest)
            self.compare_digest()

    def persisted(self) -> None:
        """Count this member's own disk towards the majority that commits (R5)."""
        if self.replication.commit():
            self._committed()

    def applied(self) -> None:
        """Start to serve once the NOOP is applied (E12)."""
        self._refresh_lease()

    def send(self) -> None:
        """Send what the events so far require; called once per output, so that entries form batches (R9)."""
        if self._reads.needs_round:
            self._begin_round()
        self.replication.send_appends()

    def close(self) -> None:
        """End the term: waiting callers get an unknown outcome (P5)."""
        self._member.proposal_results += self._proposals.close()
        self._member.read_results += self._reads.close()
        self.transfers.close()

    @property
    def drifts(self) -> bool:
        """True when a voter's clock certainly drifts more than the lease allows for (L5)."""
        bound = self._member.settings.clock_drift_ppm
        return any(peer.clock_rate.differs_ppm > bound for peer in self.replication.voters)

    def _new_replication(self) -> Replication:
        return Replication(self._member)

    def _new_lease_clock(self) -> LeaseClock:
        return LeaseClock(self._member.settings, self._member.term)

    def _take(self, commands: tuple[bytes, ...], kind: EntryKind, stamp_ms: int, waiter: int) -> None:
        sizes = [len(command) for command in commands]
        size = sum(sizes) + ENTRY_OVERHEAD * len(sizes)
        if max(sizes) > self._member.settings.max_append_bytes:
            self._member.proposal_results.append(ProposalResult(waiter, ProposalOutcome.TOO_LARGE))
        elif not self._proposals.fits(size):
            self._member.proposal_results.append(ProposalResult(waiter, ProposalOutcome.OVERLOADED))
        else:
            last = self._append(commands, kind, stamp_ms)
            self._proposals.add(last, waiter, size)
            first, term = last - len(sizes) + 1, self._member.term
            self._member.proposal_results.append(ProposalResult(waiter, ProposalOutcome.APPENDED, first, last, term))

    def _append(self, commands: tuple[bytes, ...], kind: EntryKind, stamp_ms: int) -> int:
        """Append commands in the current term; return the last index. A configuration is in force at once (M1)."""
        member = self._member
        first, term = member.log.last_index + 1, member.term
        member.append([Entry(first + i, term, kind, stamp_ms, command) for i, command in enumerate(commands)])
        if kind is EntryKind.CONFIG:
            self.replication.reconfigure()
            if self.replication.voters:
                # A member that was elected alone has given no promise; from here on its own one counts in majorities
                # (L2, E9).
                member.expect_promise(member.settings.election_min)
        return member.log.last_index

    def _begin_round(self) -> None:
        """Send a heartbeat to all peers; it confirms all reads that arrived before."""
        member = self._member
        self._round += 1
        self._next_heartbeat = member.now + member.settings.heartbeat
        member.forget_longer_promises(member.settings.election_min)
        self._reads.round_begun(self._round)
        self.transfers.resend_timeout_now()
        for peer in self.replication.former():
            removed = Removed(member.member_id, member.term, member.configurations.newest_index)
            member.send(peer.member_id, removed)
        for peer in self.replication.peers.values():
            peer.round_begun(member.log.last_index)
            heartbeat = Heartbeat(
                member.member_id,
                member.term,
                self._announced_commit(peer),
                member.now,
                member.settings.election_min,
                self._round,
                self._digests.agreed_index,
                self._digests.agreed,
            )
            member.send(peer.member_id, heartbeat)
        self._member.read_results += self._reads.confirmed(self._confirmed_round())

    def _announced_commit(self, peer: Progress) -> int:
        """Return the commit index for a heartbeat: beyond its match, the peer may have other entries (R7)."""
        return min(self._member.commit_index, peer.match_index)

    def _confirmed_round(self) -> int:
        return self.replication.reached([peer.round for peer in self.replication.voters], self._round)

    def _answering(self, sender: int, term: int) -> Progress | None:
        """Return the progress of a response's sender; None for another term or an unknown member (E13)."""
        return self.replication.peers.get(sender) if term == self._member.term else None

    def _record_contact(self, peer: Progress, sent_at: int, promise_ns: int) -> bool:
        """Record contact with a peer; return False when its responses do not count."""
        peer.heard(self._member.now)
        if not peer.trusted:
            return False
        self._note_contact()
        if promise_ns > 0:
            now = self._member.now
            peer.promise_end = max(peer.promise_end, self.lease_clock.promise_end(sent_at, promise_ns, now))
            self._refresh_lease()
        return True

    def _note_contact(self) -> int:
        """Return when a majority of the voters last responded; after too long, the leader steps down (E11)."""
        member = self._member
        contacts = [peer.contact_at for peer in self.replication.voters]
        member.leader_contact_at = self.replication.reached(contacts, member.now)
        return member.leader_contact_at

    def _refresh_lease(self) -> None:
        """Extend the lease; the leader binds itself for as long as it relies on the promises of others (L1, L2, L4)."""
        member = self._member
        if not self.ready or not member.store_usable or not self.transfers.keeps_lease:
            return
        if self.drifts:
            member.lease = self.lease_clock.end()
            return
        member.backoff.note_lease(member.lease.valid_until, member.now)
        has_lapsed = 0 < member.lease.valid_until <= member.now
        member.lease = self.lease_clock.extend(self._promised_until(), member.now)
        member.promise_until = max(member.promise_until, member.lease.valid_until)
        if has_lapsed or not member.lease.valid_at(member.now):
            member.note_timeout()

    def _promised_until(self) -> int:
        """Return when the promises of a majority end (L4). The leader refuses votes itself while it leads (E2)."""
        member = self._member
        if others_needed := member.quorum_need - member.votes:
            return reached_by([peer.promise_end for peer in self.replication.voters], others_needed)
        # The only voter sends no request that would wait for its disk, so a back-off counts once it is durable (E9).
        length, durability = member.settings.election_min, member.durability
        if durability.hard_barrier() or durability.hard_state.promise_max_ns < length:
            length = member.backoff.configured.election_min
        return self.lease_clock.promise_end(member.now, length, member.now)

    def _committed(self) -> None:
        self._proposals.committed(self._member.commit_index)
