"""Elections: requesting votes and answering such requests (rules E1-E10, E13).

A round has two phases. The pre-vote finds out whether an election could be won and changes no state, so a member that
was partitioned cannot disturb the others when it returns. Only a majority of pre-votes starts the actual election.
The target of a leadership transfer skips the pre-vote, and names the term of the leader that asked it (E8).
"""

from services.consensus.core.raft.member import Member
from services.consensus.core.raft.messages import (
    PreVoteRequest,
    PreVoteResponse,
    Removed,
    TimeoutNow,
    VoteRefusal,
    VoteRequest,
    VoteResponse,
)
from services.consensus.core.raft.model import NO_MEMBER, RaftRole


class Elections:
    """One member's part in elections. Methods that can win an election return True when they did."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._granted: set[int] = set()
        self._refused: set[int] = set()

    def tick(self) -> bool:
        """Start a round of pre-votes when the deadline has passed (E1)."""
        member = self._member
        if member.role is RaftRole.LEADER or member.now < member.election_deadline:
            return False
        if member.now < member.promise_until:  # Made before a restart (E9), or to a leader that no longer sends.
            member.election_deadline = member.promise_until + member.random.below(member.settings.election_min // 2)
            return False
        if not member.may_campaign:
            member.become_follower(member.term, NO_MEMBER)
            member.restart_election_timer()
            return False
        # A broken connection shows that the leader has ended, and unanswered pre-votes that this member is isolated.
        # Longer timers would help in neither case.
        if member.role is RaftRole.CANDIDATE or (member.leader != NO_MEMBER and not member.leader_disconnected):
            member.note_timeout()
        return self._ask_pre_votes()

    def timeout_now(self, request: TimeoutNow) -> bool:
        """Campaign at once, as the target of a transfer; only a follower of the same term does."""
        member = self._member
        if member.role is not RaftRole.FOLLOWER or request.term != member.term or not member.accepts_leadership:
            return False
        return self._ask_votes(transfer_term=request.term)

    def removed(self, notice: Removed) -> None:
        """Record that this member was removed from the group; it no longer campaigns (M7).

        Ignored from a leader with an older term and configuration, which may not know this member yet, and when it
        arrives after the member was added again.
        """
        member = self._member
        if member.configurations.has_later_member(member.member_id, notice.configuration_index):
            return
        newer = notice.configuration_index > member.configurations.newest_index
        if member.role is not RaftRole.LEADER and (notice.term >= member.term or newer):
            member.notified_of_removal = True
            member.become_follower(member.term, member.leader)

    def promised(self) -> bool:
        """Return whether this member must not vote against the current leader now (E2)."""
        member = self._member
        contact = member.leader_contact_at
        leads = member.role is RaftRole.LEADER and contact is not None
        return member.now < member.promise_until or (
            leads and contact is not None and member.now - contact < member.settings.election_min
        )

    def forced(self, request: VoteRequest) -> bool:
        """Return whether the leader that got the promise started this election itself, by a transfer (E8)."""
        surrendered = request.transfer_term
        return surrendered > 0 and request.term == surrendered + 1 and self._member.term <= surrendered

    def log_suffices(self, last_index: int, last_term: int) -> bool:
        """Return whether a candidate's log is at least as up-to-date as this member's (E4; thesis, section 3.6.1)."""
        return self._member.log.is_covered_by(last_index, last_term)

    def pre_vote_requested(self, request: PreVoteRequest) -> None:
        """Answer a pre-vote; no term, vote or timer changes (E3, E5)."""
        member = self._member
        refusal = self._judge_pre_vote(request)
        term = request.term if refusal is VoteRefusal.NONE else member.term
        member.send(request.sender, PreVoteResponse(member.member_id, term, request.term, refusal))

    def vote_requested(self, request: VoteRequest) -> None:
        """Answer a vote request; a grant leaves when the vote is durable (E2, E3, E4, E6)."""
        member = self._member
        held_back = self.promised() and not self.forced(request)
        refusal = VoteRefusal.LEADER_ALIVE if held_back else self._judge_vote(request)
        if refusal is VoteRefusal.NONE:
            member.enter_term(request.term, request.sender)
            member.restart_election_timer()
        member.send(request.sender, VoteResponse(member.member_id, member.term, request.term, refusal))

    def pre_vote_answered(self, response: PreVoteResponse) -> bool:
        """Count a pre-vote; a majority starts the election (E1)."""
        member = self._member
        granted = response.refusal is VoteRefusal.NONE
        if not granted and self.overtaken(response.sender, response.term):
            return False
        if member.role is not RaftRole.PRE_CANDIDATE or response.request_term != member.term + 1:
            return False
        return self._count(response.sender, granted) and self._ask_votes()

    def vote_answered(self, response: VoteResponse) -> bool:
        """Count a vote; a majority makes a leader."""
        member = self._member
        if self.overtaken(response.sender, response.term):
            return False
        if member.role is not RaftRole.CANDIDATE or response.request_term != member.term:
            return False
        return self._count(response.sender, response.refusal is VoteRefusal.NONE)

    def _judge_pre_vote(self, request: PreVoteRequest) -> VoteRefusal:
        member = self._member
        if self.promised():
            return VoteRefusal.LEADER_ALIVE
        if request.term <= member.term:
            return VoteRefusal.STALE_TERM
        if not self.log_suffices(request.last_index, request.last_term):
            return VoteRefusal.STALE_LOG
        return self._local_refusal()

    def _judge_vote(self, request: VoteRequest) -> VoteRefusal:
        member = self._member
        if request.term < member.term:
            return VoteRefusal.STALE_TERM
        if request.term > member.term:
            member.become_follower(request.term, NO_MEMBER)
        voted = member.voted_for not in (NO_MEMBER, request.sender)
        if voted or member.leader != NO_MEMBER or member.role is not RaftRole.FOLLOWER:
            return VoteRefusal.ALREADY_VOTED
        if not self.log_suffices(request.last_index, request.last_term):
            return VoteRefusal.STALE_LOG
        return self._local_refusal()

    def _local_refusal(self) -> VoteRefusal:
        """Return why this member must refuse every candidate (E4)."""
        if self._member.quarantine:
            return VoteRefusal.QUARANTINED
        return VoteRefusal.NONE if self._member.store_usable else VoteRefusal.STORE

    def _ask_pre_votes(self) -> bool:
        member = self._member
        member.role, member.leader = RaftRole.PRE_CANDIDATE, NO_MEMBER
        member.restart_election_timer()
        if self._open_round():
            return self._ask_votes()
        for other in member.other_voters:
            member.send(
                other,
                PreVoteRequest(member.member_id, member.term + 1, member.log.last_index, member.log.last_term),
            )
        return False

    def _ask_votes(self, transfer_term: int = 0) -> bool:
        member = self._member
        member.role, member.leader = RaftRole.CANDIDATE, NO_MEMBER
        member.enter_term(member.term + 1, member.member_id)
        member.restart_election_timer()
        if self._open_round():
            return True
        # A leader's own promise counts in its lease (L2), and lease holders rely on it beyond a crash of this
        # process; so it binds the member after a restart, as any promise does (E9).
        member.expect_promise(member.settings.election_min)
        last_index, last_term = member.log.last_index, member.log.last_term
        for other in member.other_voters:
            member.send(other, VoteRequest(member.member_id, member.term, last_index, last_term, transfer_term))
        return False

    def _open_round(self) -> bool:
        """Start counting with this member's own vote; return True if that is already a majority."""
        self._granted, self._refused = {self._member.member_id}, set()
        return len(self._granted) >= self._member.quorum_need

    def _count(self, sender: int, granted: bool) -> bool:
        """Count a response; return True for a majority, and abandon a lost round (E10)."""
        member = self._member
        if sender not in member.configuration.voters:
            return False
        (self._granted if granted else self._refused).add(sender)
        if len(self._granted) >= member.quorum_need:
            return True
        if len(member.configuration.voters) - len(self._refused) < member.quorum_need:
            member.become_follower(member.term, NO_MEMBER)
            member.retry_election_soon()
        return False

    def overtaken(self, sender: int, term: int) -> bool:
        """Step down if a member's response has a higher term (E13); a follower leaves that to its leader."""
        member = self._member
        if term <= member.term or member.role is RaftRole.FOLLOWER or sender not in member.configuration.ids:
            return False
        member.become_follower(term, NO_MEMBER)
        return True
