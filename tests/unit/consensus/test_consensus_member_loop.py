"""The loop of one member: what waits for the disk, who gets an answer, when it stops."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from copy import replace
from functools import partial

import pytest

from lab.eventually import eventually
from services.consensus.app import ConsensusApp, MemberIdentity
from services.consensus.background_tasks import keep_draining
from services.consensus.core.errors import LeaseHeld, OutcomeUnknown
from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.events import AddLearner, Drained, Event
from services.consensus.core.raft.messages import (
    AppendAck,
    AppendRequest,
    Heartbeat,
    HeartbeatAck,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    VoteRefusal,
    VoteRequest,
    VoteResponse,
)
from services.consensus.core.raft.model import (
    MILLISECOND,
    BootState,
    Configuration,
    CoreSettings,
    Entry,
    EntryKind,
    HardState,
    LogMark,
    RaftMember,
    StoreHealth,
)
from services.consensus.core.raft.outputs import ChangeBlocker, Outgoing, TransferOutcome
from services.consensus.core.state.commands import (
    Command,
    EndDue,
    GrantLease,
    RaiseGroupVersion,
    encode_command,
)
from services.consensus.core.state.lease_table import LeaseGrant
from services.consensus.core.state.machine import EntryResult, Machine
from services.consensus.member_loop import EXIT_HALTED, MANY_APPLIED, MemberLoop
from services.consensus.pending import MemberChangeRefused, NotLeading
from services.consensus.ports import EXIT_STORE, Broken, Trouble, Written
from services.consensus.store_health import StoreWatch
from services.consensus.store_writes import StoreWrite
from services.shared.runtime.clock import boottime_ns
from tests.support.raft import group_of

GRANT = GrantLease("recovery", 1, "s1")


class WatchedCore(RaftCore):
    """Keeps what it was told."""

    def __init__(self, settings: CoreSettings, boot: BootState) -> None:
        super().__init__(settings, boot, seed=1, now=boottime_ns())
        self.told: list[Event] = []

    def step(self, event: Event, now: int) -> None:
        self.told.append(event)
        super().step(event, now)


class World:
    """A member with a disk that can be held and peers that agree to everything."""

    def __init__(
        self, voters: tuple[int, ...], boot: BootState, election_ms: int = 40, machine: Machine | None = None
    ) -> None:
        self.stalled_ns = 0
        self._pace, self._paced_at = 1, 0
        self.woken: Callable[[], None] | None = None
        self.writes: list[StoreWrite] = []
        self.sent: list[Outgoing] = []
        self.halted: list[tuple[int, str]] = []
        self.configured: list[Configuration] = []
        self.disk_held = False
        self._unfinished: list[StoreWrite] = []
        settings = CoreSettings(
            member_id=1,
            heartbeat=10 * MILLISECOND,
            election_min=election_ms * MILLISECOND,
            election_max=election_ms * MILLISECOND * 3 // 2,
        )
        self.core = WatchedCore(settings, replace(boot, configuration=group_of(*voters)))
        self.loop = MemberLoop(
            self.core,
            machine or Machine(),
            tick_ns=2 * MILLISECOND,
            watch=StoreWatch(slow_ns=250 * MILLISECOND, stall_ns=2_000 * MILLISECOND),
            clock=self._clock,
            wall_clock=lambda: 1_000,
            halt=lambda exit_code, why: self.halted.append((exit_code, why)),
            group_id=lambda: "g",
        )
        self.loop.start(self, self)

    def _clock(self) -> int:
        if self.stalled_ns and self.woken is not None:
            asyncio.get_running_loop().call_soon(self.woken)
            self.woken = None
        now = boottime_ns()
        return now + self.stalled_ns + (self._pace - 1) * (now - self._paced_at)

    def run_clock(self, times: int) -> None:
        """Let the member's clock run so many times as fast: whatever it waits for comes too late."""
        self._pace, self._paced_at = times, boottime_ns()

    def submit(self, write: StoreWrite) -> None:
        self.writes.append(write)
        self._unfinished.append(write)
        if not self.disk_held:
            asyncio.get_running_loop().call_soon(self.let_disk_finish)

    def probe(self) -> None:
        """No test gets that far."""

    def let_disk_finish(self) -> None:
        finished, self._unfinished = self._unfinished, []
        for write in finished:
            self.loop.report(Written(write.number, 1))

    def send(self, outgoing: Outgoing) -> None:
        self.sent.append(outgoing)
        message = outgoing.message
        if isinstance(message, PreVoteRequest):
            self._receive_soon(PreVoteResponse(outgoing.to, message.term, message.term, VoteRefusal.NONE))
        elif isinstance(message, VoteRequest):
            self._receive_soon(VoteResponse(outgoing.to, message.term, message.term, VoteRefusal.NONE))

    def _receive_soon(self, message: Message) -> None:
        asyncio.get_running_loop().call_soon(self.loop.receive, message)

    def configure(self, configuration: Configuration) -> None:
        self.configured.append(configuration)

    async def send_snapshot(self, member_id: int, mark: LogMark, data: bytes) -> bool:
        """No test gets that far."""
        return False

    def said(self, kind: type) -> bool:
        return any(isinstance(outgoing.message, kind) for outgoing in self.sent)

    def wrote(self, kind: EntryKind) -> bool:
        return any(_has(write, kind) for write in self.writes)

    async def lead(self) -> None:
        await eventually(self.loop.leads_with_lease, within=5)


def _has(write: StoreWrite, kind: EntryKind) -> bool:
    return any(entry.kind is kind for entry in write.entries)


@contextlib.contextmanager
def world(
    *voters: int, boot: BootState | None = None, election_ms: int = 40, machine: Machine | None = None
) -> Iterator[World]:
    made = World(voters, boot or BootState(), election_ms, machine)
    try:
        yield made
    finally:
        made.loop.stop()


async def test_answer_is_what_applying_gave() -> None:
    with world(1) as alone:
        await alone.lead()
        lease = await alone.loop.propose(GRANT, 5)
        assert isinstance(lease, LeaseGrant)
        assert await alone.loop.propose(GrantLease("recovery", 1, "s2"), 5) == LeaseHeld(
            "recovery", 1, "s1", lease.fencing_token
        )


async def test_who_looks_between_a_commit_and_its_answer_is_told_that_the_holder_is_done() -> None:
    """8.1 b: nothing more is applied then, and a transfer would wait."""
    with world(1) as alone:
        await alone.lead()
        app = ConsensusApp(alone.loop, MemberIdentity(1, "node1"), commit_s=5)

        async def look() -> tuple[int, bool]:
            await alone.loop.propose(EndDue(), 5)  # Goes into the log together with the grant, right before it.
            return len(alone.loop.machine.leases.live()), app.holders_active()

        looked = asyncio.ensure_future(look())
        granted = asyncio.ensure_future(app.propose(GRANT))
        assert await looked == (1, True)
        await granted
        assert not app.holders_active()


async def test_transfer_that_begins_while_the_last_holder_is_answered_goes_on_at_once() -> None:
    """8.1 b: within a few rounds of the event loop, not when somebody looks again after a while."""
    with world(1) as alone:
        await alone.lead()
        app, view = ConsensusApp(alone.loop, MemberIdentity(1, "node1"), commit_s=5), alone.loop.view
        draining = asyncio.ensure_future(keep_draining(app))

        async def begin() -> None:
            await alone.loop.propose(EndDue(), 5)
            view.draining = True
            view.changed.fire()

        await asyncio.sleep(0)
        begun = asyncio.ensure_future(begin())
        await app.propose(GRANT)
        for _ in range(10):
            await asyncio.sleep(0)
        assert Drained(relied_on=False) in alone.core.told
        await begun
        draining.cancel()


async def test_nothing_is_answered_before_it_is_durable() -> None:
    with world(1) as alone:
        await alone.lead()
        alone.disk_held = True
        answer = asyncio.ensure_future(alone.loop.propose(GRANT, 5))
        await eventually(lambda: alone.wrote(EntryKind.COMMAND), within=5)
        assert not answer.done()
        assert alone.loop.machine.leases.live() == ()
        alone.let_disk_finish()
        assert isinstance(await answer, LeaseGrant)


async def test_vote_is_asked_for_only_when_the_own_vote_is_durable() -> None:
    with world(1, 2, 3) as member:
        member.disk_held = True

        def voted() -> bool:
            return any(write.hard_state is not None and write.hard_state.voted_for == 1 for write in member.writes)

        await eventually(voted, within=5)
        assert member.said(PreVoteRequest)
        assert not member.said(VoteRequest)
        member.let_disk_finish()
        await eventually(lambda: member.said(VoteRequest), within=5)


async def test_state_rows_are_written_with_their_mark_and_never_before_their_entries() -> None:
    with world(1) as alone:
        await alone.lead()
        lease = await alone.loop.propose(GRANT, 5)
        assert isinstance(lease, LeaseGrant)
        await eventually(lambda: any(write.changes for write in alone.writes), within=5)
        written = next(
            n for n, write in enumerate(alone.writes) if any(e.index == lease.fencing_token for e in write.entries)
        )
        stated = next(n for n, write in enumerate(alone.writes) if write.changes)
        assert written < stated
        mark = alone.writes[stated].mark
        assert mark is not None
        assert mark.applied_index >= lease.fencing_token


async def test_member_that_does_not_lead_writes_nothing() -> None:
    with world(1, 2, 3) as member, pytest.raises(NotLeading):
        await member.loop.propose(GRANT, 5)
    assert not any(write.entries for write in member.writes)


async def test_deadline_leaves_the_outcome_open() -> None:
    with world(1) as alone:
        await alone.lead()
        alone.disk_held = True
        with pytest.raises(OutcomeUnknown):
            await alone.loop.propose(GRANT, 0.02)


async def test_end_leaves_the_outcome_open() -> None:
    with world(1) as alone:
        await alone.lead()
        alone.disk_held = True
        answer = asyncio.ensure_future(alone.loop.propose(GRANT, 5))
        await eventually(lambda: alone.loop.status().last_index > 1, within=5)
        alone.loop.stop()
        with pytest.raises(OutcomeUnknown):
            await answer


async def test_store_in_trouble_ends_leadership() -> None:
    with world(1) as alone:
        await alone.lead()
        alone.loop.report(Trouble(StoreHealth.FULL, "disk is full"))
        await eventually(lambda: not alone.loop.leads_with_lease(), within=5)
        with pytest.raises(NotLeading):
            await alone.loop.propose(GRANT, 5)


async def test_broken_store_halts_and_answers_nothing_more() -> None:
    with world(1) as alone:
        await alone.lead()
        alone.loop.report(Broken("disk I/O error"))
        alone.loop.report(Broken("disk I/O error"))
        assert alone.halted == [(EXIT_STORE, "store: disk I/O error")]
        assert not alone.loop.leads_with_lease()


@pytest.mark.parametrize("data", [b"no command", encode_command(RaiseGroupVersion(99))], ids=["unreadable", "version"])
async def test_member_halts_before_an_entry_that_it_does_not_know(data: bytes) -> None:
    newer = Entry(1, 1, EntryKind.COMMAND, 0, data)
    with world(1, boot=BootState(HardState(1, 1), (newer,))) as alone:
        await eventually(lambda: alone.halted, within=5)
        assert alone.halted[0][0] == EXIT_HALTED
        assert "newer group version" in alone.halted[0][1]
        assert alone.loop.machine.mark.applied_index == 0


async def test_read_waits_for_what_was_committed_before() -> None:
    with world(1) as alone:
        await alone.lead()
        lease = await alone.loop.propose(GRANT, 5)
        assert isinstance(lease, LeaseGrant)
        await alone.loop.wait_applied(await alone.loop.read_index(5), 5)
        assert alone.loop.machine.mark.applied_index >= lease.fencing_token


async def test_only_the_leader_answers_reads_of_the_newest_state() -> None:
    with world(1, 2, 3) as member, pytest.raises(NotLeading):
        await member.loop.read_index(5)


async def test_change_of_the_group_is_answered_when_it_is_applied() -> None:
    """The transport follows a configuration from the moment it is appended (M1)."""
    with world(1) as alone:
        await alone.lead()
        assert alone.loop.judge_change(AddLearner(RaftMember(2))) is None
        changed = await alone.loop.change_members(AddLearner(RaftMember(2)), 5)
        assert changed.ids == (1, 2)
        assert alone.loop.view.configuration == alone.configured[-1] == changed
        assert alone.loop.machine.mark.configuration == changed


async def test_refused_change_names_the_blocker() -> None:
    """M6."""
    with world(1) as alone:
        await alone.lead()
        with pytest.raises(MemberChangeRefused) as refused:
            await alone.loop.change_members(AddLearner(RaftMember(1)), 5)
        assert refused.value.blocker is ChangeBlocker.ALREADY_MEMBER


async def test_follower_changes_and_judges_nothing() -> None:
    with world(1, 2, 3) as member:
        with pytest.raises(NotLeading):
            await member.loop.change_members(AddLearner(RaftMember(4)), 5)
        with pytest.raises(NotLeading):
            member.loop.judge_change(AddLearner(RaftMember(4)))


async def test_transfer_without_anybody_is_a_result() -> None:
    with world(1) as alone:
        await alone.lead()
        result = await alone.loop.transfer(0, 5, drain_ns=MILLISECOND)
        assert result.outcome is TransferOutcome.NO_TARGET
        assert alone.loop.leads_with_lease()


async def test_quarantine_ends_leadership_and_is_written_down() -> None:
    with world(1) as alone:
        await alone.lead()
        alone.loop.set_quarantine("a clone")
        await eventually(lambda: alone.loop.view.quarantine == "a clone", within=5)
        assert not alone.loop.leads_with_lease()
        assert any(write.quarantine == "a clone" for write in alone.writes)


async def test_digest_of_every_256th_entry_is_told_to_the_leader() -> None:
    """A4."""
    noops = tuple(Entry(index, 1, EntryKind.NOOP, 0, b"") for index in range(1, 301))
    with world(1, 2, 3, election_ms=10_000) as member:
        member.loop.receive(AppendRequest(2, 1, 0, 0, noops[:256], 256, 1, 1))
        await eventually(lambda: member.loop.machine.mark.applied_index == 256, within=5)
        digest = member.loop.machine.mark.digest
        member.loop.receive(AppendRequest(2, 1, 256, 1, noops[256:], 300, 2, 1))
        await eventually(lambda: member.loop.machine.mark.applied_index == 300, within=5)
        member.loop.receive(Heartbeat(2, 1, 300, 3, 1, 1))
        await eventually(lambda: member.said(HeartbeatAck), within=5)
        (answer,) = [sent.message for sent in member.sent if isinstance(sent.message, HeartbeatAck)]
        assert (answer.digest_index, answer.digest) == (256, digest)


async def test_what_others_said_during_a_stall_is_read_before_the_late_tick() -> None:
    """T3: a member that was paused does not campaign against heartbeats that it has not read yet."""
    member = World((1, 2, 3), BootState(), election_ms=300)
    beat = Heartbeat(2, 1, 0, 1, 300 * MILLISECOND, 1, 0, b"")
    try:
        member.loop.receive(beat)
        await eventually(lambda: member.said(HeartbeatAck), within=5)
        member.sent.clear()
        # Messages need a moment to get from the socket to the loop: they come when its clock was looked at.
        member.woken, member.stalled_ns = partial(member.loop.receive, beat), 10_000 * MILLISECOND
        await eventually(lambda: member.said(HeartbeatAck), within=5)
        assert not member.said(PreVoteRequest)
    finally:
        member.loop.stop()


async def test_member_whose_every_tick_is_late_ticks_all_the_same() -> None:
    """T3: on a machine that is always too slow a leader goes on to say that it lives, and nobody waits for ever."""
    with world(1) as alone:
        await alone.lead()
        await alone.loop.change_members(AddLearner(RaftMember(2)), 5)
        alone.run_clock(20)
        alone.sent.clear()
        await eventually(lambda: alone.said(Heartbeat), within=5)


class Witnessed(World):
    """A member of whom it is known how far its state was at each acknowledgement."""

    def __init__(self) -> None:
        self.applied: list[int] = []
        super().__init__((1, 2, 3), BootState(), election_ms=10_000)

    def send(self, outgoing: Outgoing) -> None:
        if isinstance(outgoing.message, AppendAck):
            self.applied.append(self.loop.machine.mark.applied_index)


async def test_follower_acknowledges_new_entries_before_it_applies_many_older_ones() -> None:
    """R3: the group waits for the acknowledgement, and nobody for a follower's state."""
    many = MANY_APPLIED
    older, newer = (
        tuple(Entry(index, 1, EntryKind.NOOP, 0, b"") for index in range(begin, begin + many))
        for begin in (1, many + 1)
    )
    follower = Witnessed()
    try:
        follower.loop.receive(AppendRequest(2, 1, 0, 0, older, 0, 1, 0))
        await eventually(lambda: follower.applied == [0], within=5)
        follower.loop.receive(AppendRequest(2, 1, many, 1, newer, many, 2, 0))
        await eventually(lambda: follower.loop.machine.mark.applied_index == many, within=5)
        assert follower.applied == [0, 0]
    finally:
        follower.loop.stop()


class FaultyMachine(Machine):
    """A state machine with a mistake that nobody has thought of."""

    def apply(self, index: int, term: int, stamp_ms: int, command: Command | Configuration | None) -> EntryResult:
        if isinstance(command, GrantLease):
            raise KeyError(index)
        return super().apply(index, term, stamp_ms, command)


async def test_mistake_that_nobody_has_thought_of_stops_the_member() -> None:
    """C4: it may have done half of an entry, and would go on leading without ever applying another."""
    with world(1, machine=FaultyMachine()) as alone:
        await alone.lead()
        answer = asyncio.ensure_future(alone.loop.propose(GRANT, 5))
        await eventually(lambda: alone.halted, within=5)
        assert alone.halted == [(EXIT_HALTED, "an iteration of the loop failed: KeyError(2)")]
        assert not alone.loop.leads_with_lease()
        answer.cancel()  # The process ends now.
