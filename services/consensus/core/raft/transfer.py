"""Leadership transfer: its possible targets, its stages, and when a leader starts one by itself.

The stages (Raft thesis, section 3.10, made safe for leases) are DRAINING: lease holders finish their steps; the group
works as usual. CLOSED: no new proposals; the target catches up. SURRENDERED: the lease of the term has ended
permanently; the target campaigns. A failure before SURRENDERED resumes normal work; after it, the leader steps down
within E in any case. A forced transfer is closed although lease holders have not finished, and some holders act without
steps. They may rely on the lease that they know, so the surrender then waits until it has expired.

The core chooses the target of a transfer that names none. The app decides whether to start one, because it knows
whether a recovery runs; it asks `TransferPolicy` periodically. No fence and no failover starts during a transfer, so
one that began because the leader was not ready does not wait for running steps once the leader is ready again.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from services.consensus.core.raft.events import TransferRequested
from services.consensus.core.raft.leader_lease import LeaseClock
from services.consensus.core.raft.member import Member
from services.consensus.core.raft.membership import CAUGHT_UP_ENTRIES
from services.consensus.core.raft.messages import TimeoutNow
from services.consensus.core.raft.model import NEVER_LEADS, NO_MEMBER, Configuration, RaftRole
from services.consensus.core.raft.outputs import CoreStatus, PeerProgress, TransferOutcome, TransferResult
from services.consensus.core.raft.replication import Replication

PAUSE_NS: Final = 300 * 1_000_000_000
"""Shortest time between two transfers because of a preference."""
STEADY_NS: Final = 10 * 1_000_000_000
"""A peer that has been fit for this long without a break takes over from a leader that is not ready at once."""
AHEAD_NS: Final = 2 * 1_000_000_000
"""Any other peer must stay fit for this long while the leader is not ready. If all nodes are overloaded, each of them
is not ready now and then, for about a second, and a transfer would only interrupt the running recoveries."""


def transfer_targets(
    peers: Iterable[PeerProgress], configuration: Configuration, last_index: int, heard_since: int
) -> tuple[PeerProgress, ...]:
    """Return the voters heard of lately that could lead at once: by preference, then match index, then id."""
    preferences = {member.member_id: member.preference for member in configuration.members if member.votes}
    fit = [
        peer
        for peer in peers
        if preferences.get(peer.member_id, NEVER_LEADS) > NEVER_LEADS
        and peer.ready
        and not peer.quarantined
        and peer.store_health.usable
        and peer.heard_at is not None
        and peer.heard_at > heard_since
        and last_index - peer.match_index <= CAUGHT_UP_ENTRIES
    ]
    return tuple(sorted(fit, key=lambda peer: (-preferences[peer.member_id], -peer.match_index, peer.member_id)))


class TransferReason(Enum):
    """Why a leader should transfer its role."""

    PREFERENCE = "preference"
    """A voter of a higher preference has been fit for long enough."""
    READINESS = "readiness"
    """The recovery service of this node has not responded for too long, and that of another node is reliable."""


@dataclass(frozen=True, slots=True)
class TransferDecision:
    """The transfer to request from the core."""

    target: int
    reason: TransferReason


class TransferPolicy:
    """Decides from a leader's status over time when to transfer leadership, and to which member."""

    def __init__(self, stable_ns: int) -> None:
        """Start without history; a preferred voter must have been fit for `stable_ns` without a break."""
        self._stable_ns = stable_ns
        self._fit_since: dict[int, int] = {}
        self._unready_since: int | None = None
        self._pause_until = 0

    def due_transfer(self, status: CoreStatus, now: int, *, election_min: int, busy: bool) -> TransferDecision | None:
        """Return the transfer to start now, None = none.

        Args:
            election_min: E in nanoseconds: a peer without contact for longer is not fit.
            busy: A recovery is running, which delays preferences only.
        """
        fit: tuple[PeerProgress, ...] = ()
        if status.role is RaftRole.LEADER:
            fit = transfer_targets(status.peers, status.configuration, status.last_index, now - election_min)
        self._fit_since = {peer.member_id: self._fit_since.get(peer.member_id, now) for peer in fit}
        self._unready_since = None if status.ready else self._unready_since or now
        if not fit or status.draining:
            return None
        if self._unready_since is not None:
            needed_ns = AHEAD_NS if now - self._unready_since >= AHEAD_NS else STEADY_NS
            better = (peer for peer in fit if now - self._fit_since[peer.member_id] >= needed_ns)
            return next((TransferDecision(peer.member_id, TransferReason.READINESS) for peer in better), None)
        target = None if busy or now < self._pause_until else self._preferred(status, fit, now)
        if target is None:
            return None
        self._pause_until = now + PAUSE_NS
        return TransferDecision(target, TransferReason.PREFERENCE)

    def _preferred(self, status: CoreStatus, fit: tuple[PeerProgress, ...], now: int) -> int | None:
        own = status.configuration.find(status.member_id)
        if own is None:
            return None
        # A voter of preference 0 that had to lead hands over at once.
        stable_ns = 0 if own.preference == NEVER_LEADS else self._stable_ns
        for peer in fit:
            member = status.configuration.find(peer.member_id)
            higher = member is not None and member.preference > own.preference
            if higher and now - self._fit_since[peer.member_id] >= stable_ns:
                return peer.member_id
        return None


class Transfer:
    """One transfer of one leader."""

    def __init__(self, request: TransferRequested, target: int, now: int) -> None:
        self.waiter = request.waiter
        self.target = target
        self.hold_ns = request.hold_ns
        self.surrendered_at: int | None = None
        self._force = request.force
        self._unless_ready = request.unless_ready
        self._drained = False
        self._deadline = now + request.drain_ns
        self._closed_at: int | None = None

    @property
    def closed(self) -> bool:
        """True when no more proposals are taken."""
        return self._closed_at is not None

    @property
    def surrendered(self) -> bool:
        """Whether the transfer can no longer be cancelled."""
        return self.surrendered_at is not None

    @property
    def keeps_lease(self) -> bool:
        """True while the leader lease may be extended; one that a forced transfer waits for may not."""
        return not self.surrendered and (self._drained or not self.closed)

    def drained(self, now: int, *, relied_on: bool) -> None:
        """Record that all lease holders have finished, except those that rely on the lease alone (`relied_on`)."""
        self._drained = not relied_on
        self._close(now)

    def failure(self, now: int, *, fit: bool, ready: bool, patience: int) -> TransferOutcome | None:
        """Return why the transfer must be abandoned now; None = continue. Closes a forced one when its time is over.

        Args:
            fit: The target may still take over.
            ready: The recovery service of this node responds.
            patience: Time that the target has to catch up after CLOSED, even beyond the deadline.
        """
        if self.surrendered:
            return None
        if not fit:
            return TransferOutcome.UNFIT_TARGET
        if self._unless_ready and ready and not self.closed:
            return TransferOutcome.READY_AGAIN
        if now < self._deadline:
            return None
        if self._closed_at is None:
            if not self._force:
                return TransferOutcome.NOT_DRAINED
            self._close(now)
        late = self._closed_at is not None and now >= self._closed_at + patience
        return TransferOutcome.NOT_CAUGHT_UP if late else None

    def may_surrender(self, *, caught_up: bool, lease_valid: bool) -> bool:
        """Return whether the lease may end now."""
        return self.closed and not self.surrendered and caught_up and (self._drained or not lease_valid)

    def surrender(self, now: int) -> None:
        """Begin the last stage: from now on the transfer cannot be cancelled."""
        self.surrendered_at = now

    def _close(self, now: int) -> None:
        if self._closed_at is None:
            self._closed_at = now


@dataclass(frozen=True, slots=True)
class PendingTransfer:
    """A transfer whose former leader, of `term`, waits until `target` or another member leads."""

    waiter: int
    target: int
    term: int
    until: int

    def outcome(self, term: int, leader: int, own_id: int, now: int) -> TransferOutcome | None:
        """Return the outcome of the transfer; None = not known yet."""
        if term > self.term and leader != NO_MEMBER:
            return TransferOutcome.NO_SUCCESSOR if leader == own_id else TransferOutcome.DONE
        return TransferOutcome.NO_SUCCESSOR if now >= self.until else None


class Transfers:
    """The transfers of one term of leadership, one at a time."""

    def __init__(self, member: Member, replication: Replication, lease_clock: LeaseClock) -> None:
        self._member = member
        self._replication = replication
        self._lease_clock = lease_clock
        self._transfer: Transfer | None = None

    @property
    def running(self) -> bool:
        """True from the start of a transfer until it fails or the leadership ends."""
        return self._transfer is not None

    @property
    def closed(self) -> bool:
        """True while no proposals are taken."""
        return self._transfer is not None and self._transfer.closed

    @property
    def surrendered(self) -> bool:
        """True when the lease of this term has ended for good."""
        return self._transfer is not None and self._transfer.surrendered

    @property
    def keeps_lease(self) -> bool:
        """True while the leader lease may be extended."""
        return self._transfer is None or self._transfer.keeps_lease

    def begin(self, request: TransferRequested) -> None:
        """Start a transfer, or report why not."""
        target, refusal = self._choose_target(request.target)
        if self._transfer is not None:
            refusal = TransferOutcome.ALREADY_RUNNING
        if refusal is not None:
            self._member.transfer_results.append(TransferResult(request.waiter, refusal, target))
            return
        self._transfer = Transfer(request, target, self._member.now)

    def drained(self, *, relied_on: bool) -> None:
        """Continue: no lease holder has a running step."""
        if self._transfer is not None:
            self._transfer.drained(self._member.now, relied_on=relied_on)
            self.advance()

    def advance(self) -> None:
        """Enter the next stage when it is due."""
        member, transfer = self._member, self._transfer
        if transfer is None:
            return
        patience = member.settings.election_min
        if transfer.surrendered_at is not None:
            if member.now - transfer.surrendered_at >= patience:
                self._end(transfer, TransferOutcome.NO_SUCCESSOR)
                member.become_follower(member.term, NO_MEMBER)
            return
        fit = self._fit(transfer.target)
        caught_up = fit and self._replication.peers[transfer.target].match_index == member.log.last_index
        if transfer.may_surrender(caught_up=caught_up, lease_valid=member.lease.valid_at(member.now)):
            self._surrender(transfer)
            return
        failure = transfer.failure(member.now, fit=fit, ready=member.ready, patience=patience)
        if failure is not None:
            self._end(transfer, failure)

    def resend_timeout_now(self) -> None:
        """Repeat the request to campaign: the first message may be lost."""
        if self._transfer is not None and self._transfer.surrendered:
            self._ask(self._transfer.target)

    def close(self) -> None:
        """End all transfers, because leadership ends; `pending_transfer` covers the time after a surrender."""
        if self._transfer is not None and not self._transfer.surrendered:
            self._end(self._transfer, TransferOutcome.LOST)

    def pending_transfer(self) -> PendingTransfer | None:
        """Return the transfer whose outcome is open after `close`; None = none."""
        member, transfer = self._member, self._transfer
        if transfer is None:
            return None
        until = member.now + member.settings.election_min
        return PendingTransfer(transfer.waiter, transfer.target, self._lease_clock.lease.term, until)

    def _choose_target(self, named: int) -> tuple[int, TransferOutcome | None]:
        """Return the target, or why there is none."""
        if named != NO_MEMBER:
            return named, None if self._fit(named) else TransferOutcome.UNFIT_TARGET
        member = self._member
        peers = [peer.view() for peer in self._replication.voters]
        since = member.now - member.settings.election_min
        fit = transfer_targets(peers, member.configuration, member.log.last_index, since)
        return (fit[0].member_id, None) if fit else (NO_MEMBER, TransferOutcome.NO_TARGET)

    def _fit(self, target: int) -> bool:
        """Return whether a voter could lead at all."""
        peer = next((peer for peer in self._replication.voters if peer.member_id == target), None)
        return peer is not None and peer.trusted and peer.store_health.usable

    def _surrender(self, transfer: Transfer) -> None:
        """End the lease of this term for good, and let the target campaign."""
        member = self._member
        transfer.surrender(member.now)
        member.lease = self._lease_clock.end()
        member.hold_until = max(member.hold_until, member.now + transfer.hold_ns)
        self._ask(transfer.target)

    def _ask(self, target: int) -> None:
        self._member.send(target, TimeoutNow(self._member.member_id, self._member.term))

    def _end(self, transfer: Transfer, outcome: TransferOutcome) -> None:
        self._member.transfer_results.append(TransferResult(transfer.waiter, outcome, transfer.target))
        self._transfer = None
