"""What callers ask of a running member: writes, linearizable reads, membership changes and leadership transfers.

`MemberLoop` processes the requests; their interface is here, and outcomes become results and errors.
"""

import asyncio
from abc import ABC, abstractmethod

from services.consensus.core.errors import CommandTooLarge, OutcomeUnknown, Overloaded
from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.events import (
    Drained,
    Event,
    LocalReadiness,
    MemberChange,
    MemberChangeRequested,
    QuarantineChanged,
    ReadRequested,
    TransferRequested,
)
from services.consensus.core.raft.model import Configuration
from services.consensus.core.raft.outputs import ChangeBlocker, TransferResult
from services.consensus.core.state.commands import Command
from services.consensus.core.state.machine import Machine, Result
from services.consensus.member_view import ChangeSignal, MemberView
from services.consensus.pending import (
    MemberChangeRefused,
    NotLeading,
    Outcome,
    PendingProposal,
    PendingProposals,
    PendingRequests,
)
from services.consensus.ports import Clock, WallClock


class MemberRequests(ABC):
    """The requests of callers; all methods belong to the event loop's thread."""

    def __init__(self, core: RaftCore, clock: Clock, wall_clock: WallClock) -> None:
        self.view = MemberView(core)
        self.applied = ChangeSignal()
        self._core = core
        self._clock = clock
        self._wall_clock = wall_clock
        self._halted = False
        self._writes = PendingProposals()
        self._reads: PendingRequests[int] = PendingRequests()
        self._transfers: PendingRequests[TransferResult] = PendingRequests()

    @property
    @abstractmethod
    def machine(self) -> Machine:
        """The applied state; a different object after a snapshot was installed."""

    @abstractmethod
    def _put(self, event: Event) -> None:
        """Queue an event for the core."""

    @abstractmethod
    def _schedule(self) -> None:
        """Start an iteration soon."""

    async def propose(self, command: Command, within_s: float) -> Result:
        """Commit a command and return its result; after any error but `OutcomeUnknown`, nothing was written."""
        if self._halted:
            raise OutcomeUnknown
        write = self._pending(command, within_s)
        self._writes.gather(write)
        if self._writes.ready:
            self._schedule()
        return _result_of(await write.future)

    async def wait_applied(self, index: int, within_s: float) -> None:
        """Wait until the state machine of this member has applied `index`; raise `NotLeading` if that takes longer."""
        try:
            async with asyncio.timeout(within_s):
                while self.machine.mark.applied_index < index:
                    await self.applied.wait_beyond(self.applied.count, within_s)
        except TimeoutError:
            raise NotLeading from None

    async def read_index(self, within_s: float) -> int:
        """Return an index that covers all commits before the call (Raft thesis, section 6.4), or raise `NotLeading`."""
        try:
            return await self._reads.ask(lambda waiter: self._put(ReadRequested(waiter)), within_s)
        except TimeoutError:
            raise NotLeading from None

    async def change_members(self, change: MemberChange, within_s: float, *, force: bool = False) -> Configuration:
        """Change the membership and return the new configuration once it is committed and applied on this member.

        Args:
            within_s: Longest wait for the commit.
            force: Make the change even if it puts the quorum at risk, or the learner has not caught up (M6).

        Raises:
            NotLeading: This member does not lead; nothing was written.
            MemberChangeRefused: Nothing was written.
            Overloaded: Nothing was written.
            OutcomeUnknown: The change may or may not take effect.
        """
        write = self._pending(None, within_s)
        self._put(MemberChangeRequested(change, self._wall_clock(), self._writes.expect(write), force))
        result = _result_of(await write.future)
        assert isinstance(result, Configuration), "applying a configuration returns it"
        return result

    def judge_change(self, change: MemberChange, *, force: bool = False) -> ChangeBlocker | None:
        """Return what would block a membership change now, None = nothing, or raise `NotLeading`; writes nothing."""
        if self._halted or not self.view.leads:
            raise NotLeading
        return self._core.judge_change(change, force=force)

    async def transfer(
        self,
        target: int,
        within_s: float,
        *,
        drain_ns: int,
        force: bool = False,
        hold_ns: int = 0,
        unless_ready: bool = False,
    ) -> TransferResult:
        """Transfer leadership and return the result; a refusal is a result, too.

        Args:
            target: Voter that is to lead; `NO_MEMBER` = the most suitable one.
            within_s: Longest wait for the result; must exceed `drain_ns` plus the shortest election timeout.
            drain_ns: Longest wait for lease holders and for the target to catch up.
            force: Continue when lease holders take longer.
            hold_ns: How long this member does not campaign afterwards.
            unless_ready: See `TransferRequested`.

        Raises:
            OutcomeUnknown: There was no result in time, or this member stops; the transfer may still happen.
        """

        def put(waiter: int) -> None:
            self._put(TransferRequested(target, drain_ns, waiter, force, hold_ns, unless_ready))

        try:
            return await self._transfers.ask(put, within_s)
        except TimeoutError:
            raise OutcomeUnknown from None

    def drained(self, *, relied_on: bool) -> None:
        """Report that no lease holder has a running step; call it while `draining`. See `Drained`."""
        self._put(Drained(relied_on))

    def set_ready(self, *, ready: bool) -> None:
        """Set whether this node's recovery service keeps its session alive; a new member counts as ready."""
        self._put(LocalReadiness(ready))

    def set_quarantine(self, reason: str) -> None:
        """Quarantine this member's store for a reason, or end the quarantine with an empty one."""
        self._put(QuarantineChanged(reason))

    def _pending(self, command: Command | None, within_s: float) -> PendingProposal:
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        return PendingProposal(command, future, self._clock() + int(within_s * 1e9))

    def _fail_waiters(self) -> None:
        self._writes.close()
        self._reads.close()
        self._transfers.close()


def _result_of(outcome: Outcome) -> Result:
    """Return the outcome of a write, or raise it if it is an error."""
    if isinstance(outcome, NotLeading | MemberChangeRefused | Overloaded | CommandTooLarge | OutcomeUnknown):
        raise outcome
    return outcome
