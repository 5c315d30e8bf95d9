"""The core of a member whose group agrees through a shared database, the backend. Pure.

It takes the events of the Raft core and returns the same outputs. It keeps Raft's heartbeats, membership changes and
leadership transfers, and replaces two parts:

- Elections. The lease is a row that changes by compare-and-set. The leader's lease starts when it sends a renewal.
  Another member takes the row when it has seen no change for the whole duration of the lease, on its own clock.
- Replication. An entry is committed once it is in the log table, whose primary key is the index. A new leader's first
  entry takes the index that the old leader would write next, so the old leader cannot write any more.

The member's own store has only entries that it has read from the backend, and the leader acknowledges an entry only
once it is durable there as well. So a backend that has lost acknowledged entries is noticed, even after a restart.
"""

from collections.abc import Callable, Sequence
from copy import replace
from typing import Final

from msgspec import structs

from services.consensus.core.backend_rows import (
    MAX_READ_ROWS,
    BackendReply,
    Exchange,
    LeaseRow,
    chain_entries,
    checksum_of,
    find_loss,
)
from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.events import Event, MemberChange, Persisted, Received
from services.consensus.core.raft.leader import Leader
from services.consensus.core.raft.member import Member
from services.consensus.core.raft.messages import Heartbeat, HeartbeatAck, Message, TimeoutNow
from services.consensus.core.raft.model import NO_MEMBER, BootState, CoreSettings, Entry, EntryKind
from services.consensus.core.raft.outputs import (
    BackendStatus,
    ChangeBlocker,
    CoreStatus,
    ReadOutcome,
    ReadResult,
    ReplicationState,
)
from services.consensus.core.raft.replication import Progress

_RENEWALS_PER_LEASE: Final = 6
_SILENT_HEARTBEATS: Final = 4


class BackendLeader(Leader):
    """A leader that needs the backend in place of a majority.

    Attributes:
        renewed_at: When the newest successful write of the lease row was sent.
        unwritten: Entries that were not read back from the backend yet.
    """

    def __init__(self, member: Member, renewed_at: int) -> None:
        self.renewed_at = renewed_at
        self.unwritten: list[Entry] = []
        super().__init__(member)

    def tick(self) -> None:
        member = self._member
        if member.now - self.renewed_at >= member.settings.election_min or not member.store_usable:
            member.become_follower(member.term, NO_MEMBER)
            return
        if member.now >= self._next_heartbeat:
            self._begin_round()
        self._refresh_lease()
        self.transfers.advance()

    def confirm(self, entries: Sequence[Entry]) -> None:
        """Process new entries from the backend; step down if another leader has written one."""
        if list(entries) != self.unwritten[: len(entries)]:
            self._member.become_follower(self._member.term, NO_MEMBER)
        del self.unwritten[: len(entries)]
        if any(entry.kind is EntryKind.CONFIG for entry in entries):
            self.replication.reconfigure()

    def persisted(self) -> None:
        self._committed()
        self._begin_round()  # The followers read the new entries at once.

    def send(self) -> None:
        """Send no entries: the other members read them from the backend."""

    def read(self, waiter: int) -> None:
        if self._member.lease.valid_at(self._member.now):
            super().read(waiter)
        else:
            self._member.read_results.append(ReadResult(waiter, ReadOutcome.NOT_READY))

    def judge_change(self, change: MemberChange, *, force: bool) -> ChangeBlocker | None:
        if any(entry.kind is EntryKind.CONFIG for entry in self.unwritten):
            return ChangeBlocker.CHANGE_OPEN
        blocker = super().judge_change(change, force=force)
        return None if blocker is ChangeBlocker.QUORUM_AT_RISK else blocker

    def heartbeat_answered(self, ack: HeartbeatAck) -> None:
        super().heartbeat_answered(ack)
        peer = self._answering(ack.sender, ack.term)
        if peer is not None and ack.applied_index >= self._member.configurations.newest_index:
            peer.state = ReplicationState.REPLICATE
            peer.match_index, peer.next_index = ack.applied_index, ack.applied_index + 1
            self.transfers.advance()

    def _append(self, commands: tuple[bytes, ...], kind: EntryKind, stamp_ms: int) -> int:
        member = self._member
        if kind is EntryKind.NOOP:  # A restored backend may repeat index and term, but must not repeat the checksum.
            commands = (member.random.next().to_bytes(8),)
        first = member.log.last_index + len(self.unwritten) + 1
        self.unwritten += [
            Entry(index, member.term, kind, stamp_ms, data) for index, data in enumerate(commands, first)
        ]
        return self.unwritten[-1].index

    def _announced_commit(self, peer: Progress) -> int:
        return self._member.commit_index

    def _note_contact(self) -> int:
        return self.renewed_at

    def _refresh_lease(self) -> None:
        member = self._member
        if self.drifts:
            member.lease = self.lease_clock.end()
        elif self.ready and member.store_usable and self.transfers.keeps_lease:
            valid_until = self.lease_clock.promise_end(self.renewed_at, member.settings.election_min, member.now)
            member.lease = self.lease_clock.extend(valid_until, member.now)


class BackendCore(RaftCore):
    """One member. Its owner carries out one `next_exchange` at a time, and passes the result as a `BackendReply`.

    Attributes:
        problem: Why this member cannot use the backend now; empty = it can.
    """

    _leader: BackendLeader | None

    def __init__(
        self, settings: CoreSettings, boot: BootState, seed: int, now: int, *, name: str, group_id: Callable[[], str]
    ) -> None:
        """Start as a follower; `name` describes the backend, and `group_id` returns "" until the member has joined."""
        super().__init__(settings, boot, seed, now)
        self.problem = "it has not responded yet"
        self._name, self._server_uuid = name, ""
        self._group_id = group_id
        self._last_checksum = checksum_of(boot.entries[-1]) if boot.entries else b""
        self._lease_row: LeaseRow | None = None  # As last read; None after an error.
        self._free_at = now  # From when that row may be taken.
        self._is_caught_up = False
        self._claim = (-1, now)  # The version in the newest write of the lease row, and when it was sent.
        self._own_term = 0  # The newest term that this process has taken.
        self._own_lease_end = now
        self._handed_term = 0  # The leader of this term has ended its lease, and chosen this member.
        self._heard_until = now  # The leader counts as alive until then, whatever the backend shows.
        self._heard_index = 0
        self._loss_seen_at: int | None = None

    @property
    def reads_backend(self) -> bool:
        """Whether this member belongs to a group, and can store what it reads."""
        member = self._member
        return bool(self._group_id()) and member.store_usable and not member.quarantine

    @property
    def has_work(self) -> bool:
        """Whether the next exchange is due before the regular interval has passed."""
        if self.problem or not self.reads_backend:
            return False
        if self._leader is not None:
            return bool(self._leader.unwritten)
        return not self._is_caught_up or self._heard_index > self._member.log.last_index or self._may_take_lease()

    @property
    def may_found(self) -> bool:
        """Whether this member may fill an empty backend, because no other member can be ahead of it."""
        member, ids = self._member, self._member.configuration.ids
        return ids == (member.member_id,) or (member.log.last_index == 1 and ids[0] == member.member_id)

    def next_exchange(self, now: int) -> Exchange:
        """Return what to write and read now; `now` is read before the first statement is sent."""
        member, lease = self._member, self._next_lease_row(now)
        last_index = member.log.last_index
        unwritten = () if self._leader is None else self._leader.unwritten
        exchange = Exchange(
            now,
            last_index,
            max(last_index, self._heard_index),
            member.term,
            lease,
            0 if self._lease_row is None else self._lease_row.version,
            tuple(chain_entries(self._last_checksum, unwritten)),
        )
        if lease is not None:
            self._claim = lease.version, now
        return exchange

    def status(self) -> CoreStatus:
        status = super().status()
        in_contact = 0 if self.problem else max(1, status.quorum_have)
        backend = BackendStatus(self._name, self.problem, self._server_uuid)
        return replace(status, quorum_have=in_contact, quorum_need=1, backend=backend)

    def may_have_effect(self, event: Persisted | Received) -> bool:
        return True

    def _take(self, event: Event) -> None:
        member = self._member
        if isinstance(event, BackendReply):
            self._take_reply(event)
        elif isinstance(event, Persisted):
            member.advance_commit(event.last_index)
        super()._take(event)
        if member.durability.installing:
            self._last_checksum = b""  # A snapshot has replaced the last entry.
        self._own_lease_end = max(self._own_lease_end, member.lease.valid_until)

    def _tick(self) -> None:
        member = self._member
        member.advance_commit(member.durability.durable_index)  # The entries of an earlier process.
        if self._leader is not None and member.leader == member.member_id:
            self._leader.tick()
        elif not self.reads_backend and member.now >= self._heard_until:
            member.leader = NO_MEMBER

    def _receive(self, message: Message) -> None:
        member = self._member
        match message:
            case Heartbeat() if message.term >= member.term:
                # If two members reach different copies of the backend, this keeps them from both leading.
                self._heard_until = member.now + _SILENT_HEARTBEATS * member.settings.heartbeat
                self._heard_index = max(self._heard_index, message.commit)
                if not self.problem:
                    super()._receive(message)
            case HeartbeatAck():
                super()._receive(message)
            case TimeoutNow():
                self._handed_term = message.term

    def _next_lease_row(self, now: int) -> LeaseRow | None:
        member, leader, row = self._member, self._leader, self._lease_row
        if row is None:
            return None
        duration_ns = member.settings.election_min
        changed = structs.replace(
            row, holder=member.member_id, version=member.random.next() >> 1, duration_ns=duration_ns
        )
        if self._loss_seen_at is not None:
            # Example: the backend is restored to entry 100. Member 1 has entry 120, and stops. Member 2 was down since
            # entry 90, notices nothing, and would grant fencing token 101 again. So member 1 marks the backend before
            # member 2 has waited out the lease. A read that was only late is not marked.
            is_confirmed = now - self._loss_seen_at >= duration_ns // 3
            return structs.replace(changed, problem=self.problem) if is_confirmed else None
        if leader is not None:
            is_due = now - leader.renewed_at >= duration_ns // _RENEWALS_PER_LEASE
            return changed if is_due and not leader.transfers.surrendered else None
        return structs.replace(changed, term=row.term + 1) if self._may_take_lease() else None

    def _may_take_lease(self) -> bool:
        member, row = self._member, self._lease_row
        if self.problem or row is None or row.term != member.term or not self._is_caught_up:
            return False
        if row.term == self._handed_term:
            return member.accepts_leadership
        free_at = self._own_lease_end if row.term == self._own_term else max(self._free_at, self._heard_until)
        return member.may_campaign and member.now >= free_at

    def _take_reply(self, reply: BackendReply) -> None:
        member, row, before = self._member, reply.lease, self._lease_row
        was_usable, self._server_uuid = not self.problem, reply.server_uuid or self._server_uuid
        loss_seen_at, self._loss_seen_at = self._loss_seen_at, None
        if row is None:
            self.problem = reply.error or "it has no data of this group"
        elif row.group_id != self._group_id():
            self.problem = "it has the data of another group"
        elif row.problem:
            self.problem = row.problem
        elif loss := find_loss(reply, member.log.last_term, self._last_checksum):
            self.problem = f"it has lost commits, as after a restore: {loss}"
            self._loss_seen_at = loss_seen_at or member.now
        else:
            # After a problem the wait starts again: the same version may now come from a restored backend.
            if before is None or before.version != row.version or not was_usable:
                self._free_at = member.now + row.duration_ns
            self.problem, self._lease_row = "", row
            self._take_entries(reply)
            self._take_lease_row(row)
            return
        if reply.error and self._leader is not None:
            return  # The lease may outlast a new connection, and the last version is needed to renew it.
        self._lease_row = row if self._loss_seen_at is not None else None
        member.become_follower(member.term, NO_MEMBER)

    def _take_entries(self, reply: BackendReply) -> None:
        member = self._member
        if reply.needs_snapshot or not self.reads_backend:
            self._is_caught_up = False
            member.become_follower(member.term, NO_MEMBER)
            return
        entries = [row.entry for row in reply.rows[1:]]
        member.append(entries)
        self._is_caught_up, self._last_checksum = len(reply.rows) < MAX_READ_ROWS, reply.rows[-1].checksum
        if self._leader is not None:
            self._leader.confirm(entries)

    def _take_lease_row(self, row: LeaseRow) -> None:
        member, (version, claimed_at) = self._member, self._claim
        if row.term < member.term:  # A heartbeat of a newer term has overtaken the reply.
            return
        if self._leader is not None and row.term == member.term:
            if row.version == version:
                self._leader.renewed_at = member.leader_contact_at = claimed_at
            return
        is_won = row.version == version and row.term > member.term
        is_held = row.holder != member.member_id and member.now < max(self._free_at, self._heard_until)
        member.become_follower(row.term, row.holder if is_held else NO_MEMBER)
        if member.leader != NO_MEMBER and self._is_caught_up:
            member.leader_contact_at = member.now
        if is_won:
            self._own_term = row.term
            if self._is_caught_up and member.accepts_leadership:
                self._leader = BackendLeader(member, claimed_at)
