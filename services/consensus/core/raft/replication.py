"""Log replication: tracks the progress of each peer, sends Appends, and decides what is committed (rules R4-R9).

A peer is in one of three states. PROBE: one outstanding Append; the next one follows its response, or that of a
heartbeat. REPLICATE: `next_index` runs ahead of the responses, within a window. An acknowledgement leads from PROBE to
REPLICATE, a rejection or a broken connection back. SNAPSHOT: the peer needs an entry that was compacted; reached from
both other states, and left for PROBE when `next_index` is in the log again. Invariant: `match_index < next_index`.
"""

from collections import deque

from services.consensus.core.raft.events import SnapshotSent
from services.consensus.core.raft.leader_lease import ClockRate, ClockReading
from services.consensus.core.raft.member import Member
from services.consensus.core.raft.membership import CAUGHT_UP_ENTRIES, CAUGHT_UP_ROUNDS
from services.consensus.core.raft.messages import AppendAck, AppendReject, AppendRequest, HeartbeatAck
from services.consensus.core.raft.model import CoreSettings, Entry, StoreHealth, ensure, reached_by
from services.consensus.core.raft.outputs import PeerProgress, ReplicationState


class Progress:
    """One peer of a leader."""

    def __init__(self, member_id: int, next_index: int, now: int) -> None:
        """Start probing at `next_index`; the peer counts as heard at the time of the election (E11)."""
        self.member_id = member_id
        self.match_index = 0
        self.next_index = next_index
        self.state = ReplicationState.PROBE
        self.probe_sent = False
        self.nudge = False  # Find out whether what was sent has arrived.
        self.appended_at = 0  # When the last Append was sent.
        self.contact_at = now
        self.heard_at: int | None = None
        self.promise_end = 0  # Until when this peer's promise counts, on the leader's clock.
        self.round = 0  # Newest round of heartbeats it answered.
        self.applied_index = 0
        self.store_health = StoreHealth.OK
        self.ready = True
        self.rtt_ns: int | None = None
        self.clock_rate = ClockRate()
        self.left_index = 0  # Index of the configuration that removed it; 0 = it is in the group.
        self.forget_at = 0  # When notices to a former member stop.
        self.quarantined = False  # Its store is in quarantine.
        self.distrusted = False  # It lost what it had acknowledged in this term.
        self.matched_at = 0  # When `match_index` became known.
        self.transfer_open = False  # A snapshot is being transferred.
        self.transfer_not_before = now
        self._close_rounds = 0  # Rounds of heartbeats in a row in which it was close to the end of the log.
        self._inflight: deque[tuple[int, int]] = deque()  # (last index, bytes) of unanswered Appends.
        self._inflight_bytes = 0

    @property
    def trusted(self) -> bool:
        """True while its responses count: acknowledgements, promises, contact."""
        return not (self.quarantined or self.distrusted)

    def heard(self, now: int) -> None:
        """Record a response in the leader's term."""
        self.heard_at = now
        if self.trusted:
            self.contact_at = now

    def reaches(self, index: int, sent_at: int) -> None:
        """Distrust a peer whose log is shorter than what it acknowledged before.

        Args:
            index: Where its log ends now; at least `match_index`, if nothing was lost.
            sent_at: When the request was sent; one from before that acknowledgement proves nothing.
        """
        if sent_at > self.matched_at and index < self.match_index:
            self.distrusted = True
            self.promise_end = 0

    @property
    def caught_up(self) -> bool:
        """True when it stayed close to the end of the log for long enough to vote, and its store works (M3)."""
        return self._close_rounds >= CAUGHT_UP_ROUNDS and self.store_health.usable

    def round_begun(self, last_index: int) -> None:
        """Record how far behind it is when a round of heartbeats goes out (M3)."""
        close = self.state is ReplicationState.REPLICATE and last_index - self.match_index <= CAUGHT_UP_ENTRIES
        self._close_rounds = self._close_rounds + 1 if close else 0

    def may_send(self, settings: CoreSettings, last_index: int) -> bool:
        """Return whether another Append may be sent now, in PROBE or REPLICATE; the log ends at `last_index`.

        A message that would not be full waits for the response to the previous one, as in Nagle's algorithm (RFC 896):
        messages cost more than entries, and entries that queue up meanwhile share one message.
        """
        if self.state is ReplicationState.PROBE:
            return not self.probe_sent
        full = last_index - self.next_index + 1 >= settings.max_batch
        window = settings.max_inflight if full else 1
        return len(self._inflight) < window and self._inflight_bytes < settings.max_inflight_bytes

    def sent(self, last_index: int, size: int, now: int) -> None:
        """Record that an Append up to `last_index` was sent."""
        self.appended_at = now
        if self.state is ReplicationState.PROBE:
            self.probe_sent = True
            return
        self._inflight.append((last_index, size))
        self._inflight_bytes += size
        self.next_index = last_index + 1

    def acknowledged(self, match_index: int) -> bool:
        """Process an acknowledgement; return True if it is new. An old one changes nothing (R4)."""
        answers_probe = self.state is ReplicationState.PROBE and match_index >= self.next_index - 1
        while self._inflight and self._inflight[0][0] <= match_index:
            self._inflight_bytes -= self._inflight.popleft()[1]
        advanced = match_index > self.match_index
        if advanced:
            self.match_index = match_index
            self.next_index = max(self.next_index, match_index + 1)
        if answers_probe:
            self.state = ReplicationState.REPLICATE
            self.probe_sent = False
            self.next_index = self.match_index + 1
        return advanced

    def refused(self, prev_index: int, may_match: int) -> None:
        """Process a rejection: go back to where the logs may match. One without an open request is ignored (R4)."""
        match self.state:
            case ReplicationState.PROBE:
                answers = self.probe_sent and prev_index == self.next_index - 1
            case ReplicationState.REPLICATE:
                answers = self.match_index < prev_index < self.next_index
            case ReplicationState.SNAPSHOT:
                answers = False
        if answers:
            self.probe_from(min(prev_index, may_match + 1))

    def probe_from(self, index: int) -> None:
        """Return to probing from an index, never below the known match."""
        self.state = ReplicationState.PROBE
        self.next_index = max(self.match_index + 1, index)
        self.probe_sent = self.nudge = False
        self._inflight.clear()
        self._inflight_bytes = 0

    def ask_from(self, index: int) -> None:
        """Probe from an index with an empty Append: the peer's position is needed even if there are no entries."""
        self.probe_from(index)
        self.probe_sent = self.nudge = True

    def connection_broke(self, mark_index: int) -> None:
        """Probe from the last known match, once the peer has answered a heartbeat (W3).

        It never starts at a compacted entry: only a rejection shows that the peer needs a snapshot.
        """
        match self.state:
            case ReplicationState.SNAPSHOT:
                return
            case ReplicationState.REPLICATE:
                self.probe_from(max(self.match_index + 1, min(mark_index + 1, self.next_index)))
            case ReplicationState.PROBE:
                self.probe_from(self.next_index)
        self.probe_sent = True

    def need_snapshot(self, now: int, heartbeat: int) -> bool:
        """Send only heartbeats from now on; return True when a snapshot is to be sent now.

        Only one transfer runs at a time, while the peer responds, and with a pause after a failed one.
        """
        if self.state is not ReplicationState.SNAPSHOT:
            self.probe_from(self.next_index)
            self.state = ReplicationState.SNAPSHOT
        answers = self.heard_at is not None and now - self.heard_at < heartbeat
        if not answers or self.transfer_open or now < self.transfer_not_before:
            return False
        self.transfer_open = True
        return True

    def transfer_ended(self, next_index: int, not_before: int) -> None:
        """Record the end of a transfer: the peer continues at `next_index`; the next one starts after `not_before`."""
        self.transfer_open = False
        self.transfer_not_before = not_before
        if self.state is ReplicationState.SNAPSHOT:
            self.next_index = next_index

    def heartbeat_answered(self, sent_at: int) -> None:
        """Request the peer's position with an empty Append if an Append from before the heartbeat is unanswered.

        It may be lost, or the peer waits for a slow disk; only a lost one has to be sent again.
        """
        if (self.probe_sent or self._inflight) and sent_at > self.appended_at:
            self.nudge = True

    def position_requested(self, now: int) -> None:
        """Record that the position was requested; responses to earlier heartbeats do not request it again (R4)."""
        self.nudge = False
        self.appended_at = now

    def view(self) -> PeerProgress:
        """Return this progress as a value."""
        return PeerProgress(
            self.member_id,
            self.match_index,
            self.next_index,
            self.state,
            self.heard_at,
            self.applied_index,
            self.store_health,
            self.ready,
            not self.trusted,
            self.rtt_ns,
            self.clock_rate.ppm,
        )


RETRY_ELECTIONS = 2
"""After a failed snapshot transfer the next one starts this many times `election_max` later."""
FORGET_ELECTIONS = 5
"""A former member that does not respond is notified of its removal for this many times `election_max` (M7)."""


class Replication:
    """Sends Appends and counts acknowledgements in one term of leadership."""

    def __init__(self, member: Member) -> None:
        """Probe every peer from the end of the log; call before the NOOP is appended."""
        self._member = member
        next_index = member.log.last_index + 1
        ids = (other for other in member.configuration.ids if other != member.member_id)
        self.peers = {other: Progress(other, next_index, member.now) for other in ids}
        self.voters = [self.peers[voter] for voter in member.other_voters]
        self._snapshot_wanted: list[int] = []

    def acknowledged(self, ack: AppendAck) -> bool:
        """Process an acknowledgement; return True when it raised the commit index (R5)."""
        ensure(ack.match_index <= self._member.log.last_index, "R3", f"{ack.sender} matches {ack.match_index}")
        peer = self.peers[ack.sender]
        peer.reaches(ack.match_index, ack.sent_at)
        if not peer.acknowledged(ack.match_index):
            return False
        peer.matched_at = self._member.now
        return self.commit()

    def reconfigure(self) -> None:
        """Use the newest configuration: which peers get the log, and which count in majorities (M1, M8).

        A former member still gets the log until it knows of its removal, so that it stops by itself (M7).
        """
        member, configuration = self._member, self._member.configuration
        for other in configuration.ids:
            if other != member.member_id and other not in self.peers:
                # It gets the newest entry, and reports where its log ends.
                self.peers[other] = Progress(other, member.log.last_index, member.now)
        self.peers = dict(sorted(self.peers.items()))  # By id, so that a run is repeatable (C3).
        for peer in self.peers.values():
            stays = peer.member_id in configuration.ids
            peer.left_index = 0 if stays else peer.left_index or member.configurations.newest_index
        self.voters = [self.peers[voter] for voter in member.other_voters]

    def former(self) -> list[Progress]:
        """Return the former members to notify; drop those that know of their removal, or do not respond (M7)."""
        member = self._member
        reported = [peer for peer in self.peers.values() if 0 < peer.left_index <= member.commit_index]
        for peer in reported:
            peer.forget_at = peer.forget_at or member.now + FORGET_ELECTIONS * member.settings.election_max
            if peer.applied_index >= peer.left_index or member.now >= peer.forget_at:
                del self.peers[peer.member_id]
        return reported

    def reached(self, values: list[int], own: int) -> int:
        """Return the highest value that a majority has reached, this member included unless it is a learner (M8)."""
        member = self._member
        return reached_by([*values, own] if member.votes else values, member.quorum_need)

    def refused(self, refusal: AppendReject) -> None:
        """Go back to where a peer's log may match (R4); ignored while the peer installs a snapshot (N4)."""
        if refusal.installing:
            return
        self.peers[refusal.sender].reaches(refusal.hint_index, refusal.sent_at)
        log = self._member.log
        may_match = log.may_match(refusal.hint_index, refusal.hint_term)
        before_mark = log.mark.index - 1
        self.peers[refusal.sender].refused(refusal.prev_index, before_mark if may_match is None else may_match.index)

    def heartbeat_answered(self, ack: HeartbeatAck) -> None:
        """Detect lost Appends, and record the status that the peer reports."""
        peer = self.peers[ack.sender]
        peer.heartbeat_answered(ack.sent_at)
        peer.applied_index = ack.applied_index
        peer.store_health = ack.store_health
        peer.ready, peer.quarantined = not ack.not_ready, ack.quarantined
        peer.rtt_ns = self._member.now - ack.sent_at
        if ack.clock:
            peer.clock_rate.observe(ClockReading(ack.sent_at, self._member.now, ack.clock))
        if peer.trusted:
            peer.round = max(peer.round, ack.round)
        else:
            peer.promise_end = 0

    def unreachable(self, member_id: int) -> None:
        """Probe a peer after its connection broke, once it has answered a heartbeat (W3)."""
        peer = self.peers.get(member_id)
        if peer is not None:
            peer.clock_rate.interrupted()
            peer.connection_broke(self._member.log.mark.index)

    def snapshot_sent(self, sent: SnapshotSent) -> None:
        """Probe a peer after a snapshot transfer; if it still needs one, send another, with a pause after a failure.

        The peer may have the snapshot although the transfer failed: only its last response may have been lost.
        """
        peer, member = self.peers.get(sent.member_id), self._member
        if peer is not None:
            pause = 0 if sent.delivered else RETRY_ELECTIONS * member.settings.election_max
            peer.transfer_ended(max(sent.mark.index, member.log.mark.index) + 1, member.now + pause)

    def take_snapshot_wanted(self) -> tuple[int, ...]:
        """Return the peers that need a snapshot, each once until its transfer has ended (N2)."""
        if not self._snapshot_wanted:
            return ()
        wanted = tuple(self._snapshot_wanted)
        self._snapshot_wanted.clear()
        return wanted

    def commit(self) -> bool:
        """Commit what a majority has stored, this member included (R5); return True when the commit index rose."""
        member = self._member
        index = self._held_by_majority(member.durability.durable_index)
        if index <= member.commit_index or not self.counts_for_commit(index):
            return False
        member.advance_commit(index)
        return True

    def waits_for_own_disk(self, index: int) -> bool:
        """Return whether more could be committed if this member's own log were durable up to an index."""
        return self._held_by_majority(index) > self._member.commit_index

    def counts_for_commit(self, index: int) -> bool:
        """Return whether counting copies commits an entry: only one of the current term (R5; thesis, section 3.6.2)."""
        return self._member.log.term_at(index) == self._member.term

    def _held_by_majority(self, own: int) -> int:
        """Return the index up to which a majority has a durable log; `own` is this member's."""
        return self.reached([peer.match_index if peer.trusted else 0 for peer in self.voters], own)

    def send_appends(self) -> None:
        """Send each peer what its window allows, without waiting for this member's own disk (R6)."""
        for peer in self.peers.values():
            if not self._feeds(peer):
                continue
            last_index = self._member.log.last_index
            while peer.next_index <= last_index and peer.may_send(self._member.settings, last_index):
                self._send(peer)
                if peer.state is ReplicationState.PROBE:
                    break
            if peer.nudge:
                peer.position_requested(self._member.now)
                self._send_append(peer, ())

    def _feeds(self, peer: Progress) -> bool:
        """Return whether the log still has the entry that a peer needs next; else it needs a snapshot (N2)."""
        member = self._member
        if not peer.trusted:
            return False
        if peer.next_index <= member.log.mark.index:
            if peer.need_snapshot(member.now, member.settings.heartbeat):
                self._snapshot_wanted.append(peer.member_id)
            return False
        if peer.state is ReplicationState.SNAPSHOT:
            peer.ask_from(peer.next_index)
        return True

    def _send(self, peer: Progress) -> None:
        settings = self._member.settings
        entries, size = self._member.log.batch(peer.next_index, settings.max_batch, settings.max_append_bytes)
        self._send_append(peer, entries)
        peer.sent(entries[-1].index, size, self._member.now)

    def _send_append(self, peer: Progress, entries: tuple[Entry, ...]) -> None:
        member = self._member
        prev_index = peer.next_index - 1
        prev_term = member.log.term_at(prev_index)
        assert prev_term is not None  # next_index is neither ahead of the log nor before its mark.
        request = AppendRequest(
            member.member_id,
            member.term,
            prev_index,
            prev_term,
            entries,
            member.commit_index,
            member.now,
            member.settings.election_min,
        )
        member.send(peer.member_id, request)
