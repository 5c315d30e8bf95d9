"""Waiting callers: for a command that is being written to the log (P5), or for another response of the core.

Commands that were submitted while the last proposal was being committed are the next proposal. A proposal costs each
member one message and one transaction, whether it has one command or many, so sixteen concurrent writes take half as
long. Each caller is notified exactly once, at the latest by `give_up`.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from services.consensus.core.errors import CommandTooLarge, OutcomeUnknown, Overloaded
from services.consensus.core.raft.events import Proposed
from services.consensus.core.raft.model import Entry
from services.consensus.core.raft.outputs import ChangeBlocker, ProposalOutcome, ProposalResult
from services.consensus.core.state.commands import Command, encode_command
from services.consensus.core.state.machine import Result

MAX_TOGETHER: Final = 256
"""Maximum number of commands in one proposal."""
MAX_TOGETHER_BYTES: Final = 256 * 1024
"""Maximum size of one proposal. A larger command is proposed alone, so that no other is refused with it."""


class NotLeading(Exception):
    """A proposal or read that had no effect: this member does not lead, or cannot answer yet."""


class MemberChangeRefused(Exception):
    """The membership was not changed: the change is invalid, or would endanger the quorum (M6)."""

    def __init__(self, blocker: ChangeBlocker) -> None:
        super().__init__(blocker.value)
        self.blocker = blocker


Outcome = Result | NotLeading | MemberChangeRefused
"""Outcome of a write: the result of applying it, or an error that says why there is none. Errors are passed on here,
never raised."""


@dataclass(frozen=True, slots=True)
class PendingProposal:
    """One write and the future of its caller, until `give_up_at` (boot-time clock); no command = the core makes it."""

    command: Command | None
    future: asyncio.Future[Outcome]
    give_up_at: int

    def complete(self, outcome: Outcome) -> None:
        """Deliver the outcome to the caller, once."""
        if not self.future.done():
            self.future.set_result(outcome)


class PendingProposals:
    """All pending writes of one member, by stage: gathered, proposed, appended to the log."""

    def __init__(self) -> None:
        self._gathered: list[PendingProposal] = []
        self._proposed: dict[int, list[PendingProposal]] = {}  # By waiter id.
        self._logged: dict[
            int, tuple[int, PendingProposal, int]
        ] = {}  # By log index: term, write, and the waiter id if the write is the last one of its proposal.
        self._waiter = 0

    def gather(self, write: PendingProposal) -> None:
        """Queue a command for the next proposal."""
        self._gathered.append(write)

    @property
    def ready(self) -> bool:
        """Whether there are commands to propose, and no earlier proposal is being committed."""
        return bool(self._gathered) and not self._proposed

    def expect(self, write: PendingProposal) -> int:
        """Register a write whose event the caller creates; return the waiter id for that event."""
        self._waiter += 1
        self._proposed[self._waiter] = [write]
        return self._waiter

    def proposals(self, stamp_ms: int) -> Iterator[Proposed]:
        """Return the queued commands in order, in as few proposals as possible."""
        gathered, self._gathered = self._gathered, []
        together: list[PendingProposal] = []
        commands: list[bytes] = []
        size = 0
        for write in gathered:
            assert write.command is not None, "only commands are queued"
            data = encode_command(write.command)
            if commands and (len(commands) == MAX_TOGETHER or size + len(data) > MAX_TOGETHER_BYTES):
                yield self._proposal(together, commands, stamp_ms)
                together, commands, size = [], [], 0
            together.append(write)
            commands.append(data)
            size += len(data)
        if commands:
            yield self._proposal(together, commands, stamp_ms)

    def settled(self, result: ProposalResult) -> None:
        """Process the core's result of a proposal."""
        match result.outcome:
            case ProposalOutcome.APPENDED:
                for index, write in enumerate(self._proposed[result.waiter], result.first_index):
                    last_of = result.waiter if index == result.last_index else 0
                    self._logged[index] = (result.term, write, last_of)
            case ProposalOutcome.NOT_LEADER:
                self._refuse(result, NotLeading())
            case ProposalOutcome.OVERLOADED:
                self._refuse(result, Overloaded())
            case ProposalOutcome.TOO_LARGE:
                self._refuse(result, CommandTooLarge())
            case ProposalOutcome.REFUSED:
                assert result.blocker is not None, "a refusal has a reason"
                self._refuse(result, MemberChangeRefused(result.blocker))
            case ProposalOutcome.UNKNOWN:
                self._lose(result)

    def committed(self, entry: Entry) -> PendingProposal | None:
        """Remove and return the write that belongs to a committed entry; None = it was not submitted on this member.

        If another leader's entry took the place of a write, the outcome of that write is unknown.
        """
        proposal = self._logged.pop(entry.index, None)
        if proposal is None:
            return None
        term, write, last_of = proposal
        if last_of:
            del self._proposed[last_of]
        if term == entry.term:
            return write
        write.complete(OutcomeUnknown())
        return None

    def give_up(self, now: int) -> None:
        """Notify callers that have waited long enough; a command that was not proposed has had no effect."""
        late = [write for write in self._gathered if now >= write.give_up_at]
        if late:
            self._gathered = [write for write in self._gathered if now < write.give_up_at]
            for write in late:
                write.complete(NotLeading())
        for write in self._all():
            if now >= write.give_up_at:
                write.complete(OutcomeUnknown())

    def close(self) -> None:
        """Report the outcome as unknown to all callers (P5)."""
        for write in tuple(self._all()):
            write.complete(OutcomeUnknown())

    def _proposal(self, together: list[PendingProposal], commands: list[bytes], stamp_ms: int) -> Proposed:
        self._waiter += 1
        self._proposed[self._waiter] = together
        return Proposed(tuple(commands), stamp_ms, self._waiter)

    def _refuse(self, result: ProposalResult, outcome: Outcome) -> None:
        for write in self._proposed.pop(result.waiter):
            write.complete(outcome)

    def _lose(self, result: ProposalResult) -> None:
        """Report the rest of a proposal as unknown, because leadership was lost."""
        lost = self._proposed.pop(result.waiter)
        for index in range(result.last_index - len(lost) + 1, result.last_index + 1):
            self._logged.pop(index, None)
        for write in lost:
            write.complete(OutcomeUnknown())

    def _all(self) -> Iterator[PendingProposal]:
        yield from self._gathered
        for together in self._proposed.values():
            yield from together


class PendingRequests[T]:
    """Pending requests of one kind, by the waiter id that links an event to its answer."""

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Future[T]] = {}
        self._waiter = 0

    def __bool__(self) -> bool:
        return bool(self._waiting)

    async def ask(self, put: Callable[[int], None], within_s: float) -> T:
        """Queue an event with a new waiter id, and return the answer of the core, or raise `TimeoutError`."""
        self._waiter += 1
        waiter = self._waiter
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = future
        put(waiter)
        try:
            async with asyncio.timeout(within_s):
                return await future
        finally:
            del self._waiting[waiter]

    def answer(self, waiter: int, answer: T | Exception) -> None:
        """Deliver an answer, if a caller still waits for it; an exception is raised in the caller."""
        future = self._waiting.get(waiter)
        if future is None or future.done():
            return
        if isinstance(answer, Exception):
            future.set_exception(answer)
        else:
            future.set_result(answer)

    def close(self) -> None:
        """Report the outcome as unknown to all callers."""
        for waiter in self._waiting:
            self.answer(waiter, OutcomeUnknown())
