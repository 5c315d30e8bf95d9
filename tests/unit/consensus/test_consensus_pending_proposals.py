"""Commands on their way into the log: what is proposed together, and what each of those who wait is told (P5)."""

import uuid
from typing import Any

import pytest

from services.consensus.core.errors import CommandTooLarge, OutcomeUnknown, Overloaded
from services.consensus.core.raft.events import Proposed
from services.consensus.core.raft.model import Entry, EntryKind
from services.consensus.core.raft.outputs import ChangeBlocker, ProposalOutcome, ProposalResult
from services.consensus.core.state.commands import GrantLease, RecordSteps, StepWrite, decode_command
from services.consensus.pending import (
    MAX_TOGETHER,
    MAX_TOGETHER_BYTES,
    MemberChangeRefused,
    NotLeading,
    Outcome,
    PendingProposal,
    PendingProposals,
)

GRANT = GrantLease("recovery", 1, "s1")


class Future:
    """The part of a future that is needed, without an event loop."""

    def __init__(self, number: int, told: list[tuple[int, Outcome]]) -> None:
        self._number = number
        self._told = told
        self._done = False

    def done(self) -> bool:
        return self._done

    def set_result(self, outcome: Outcome) -> None:
        self._done = True
        self._told.append((self._number, outcome))


class Waiting:
    """Writes of a member, and what was told of each."""

    def __init__(self) -> None:
        self.writes = PendingProposals()
        self.told: list[tuple[int, Outcome]] = []

    def gather(self, count: int, size: int = 0, give_up_at: int = 100) -> None:
        step = StepWrite(1, 1, None, bytes(size))
        command = RecordSteps(str(uuid.UUID(int=1)), 1, (step,), b"") if size else GRANT
        for number in range(count):
            self.writes.gather(PendingProposal(command, self.future(number), give_up_at))

    def propose(self) -> list[Proposed]:
        return list(self.writes.proposals(7))

    def appended(self, proposed: Proposed, first: int, term: int = 2) -> None:
        last = first + len(proposed.commands) - 1
        self.writes.settled(ProposalResult(proposed.waiter, ProposalOutcome.APPENDED, first, last, term))

    def future(self, number: int) -> Any:
        return Future(number, self.told)


def entry(index: int, term: int = 2) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, 7, b"")


@pytest.fixture
def waiting() -> Waiting:
    return Waiting()


def test_what_was_gathered_is_one_proposal_in_order(waiting: Waiting) -> None:
    waiting.gather(3)
    (proposed,) = waiting.propose()
    assert [decode_command(command) for command in proposed.commands] == [GRANT] * 3
    assert proposed.stamp_ms == 7
    assert waiting.propose() == []


def test_commands_wait_while_a_proposal_is_being_committed(waiting: Waiting) -> None:
    waiting.gather(2)
    waiting.appended(waiting.propose()[0], first=11)
    waiting.gather(1)
    ready = []
    for index in (11, 12):
        waiting.writes.committed(entry(index))
        ready.append(waiting.writes.ready)
    assert ready == [False, True]


def test_commands_go_on_when_the_proposal_before_them_is_lost(waiting: Waiting) -> None:
    waiting.gather(1)
    (proposed,) = waiting.propose()
    waiting.appended(proposed, first=11)
    waiting.gather(1)
    waiting.writes.settled(ProposalResult(proposed.waiter, ProposalOutcome.UNKNOWN, last_index=11))
    assert waiting.writes.ready


def test_proposals_have_bounds(waiting: Waiting) -> None:
    waiting.gather(MAX_TOGETHER + 1)
    assert [len(each.commands) for each in waiting.propose()] == [MAX_TOGETHER, 1]
    waiting.gather(3, size=MAX_TOGETHER_BYTES // 3)  # JSON makes them longer.
    assert [len(each.commands) for each in waiting.propose()] == [2, 1]


def test_command_that_is_too_large_takes_nobody_along(waiting: Waiting) -> None:
    waiting.gather(1)
    waiting.gather(1, size=2 * MAX_TOGETHER_BYTES)
    waiting.gather(1)
    first, large, last = waiting.propose()
    waiting.writes.settled(ProposalResult(large.waiter, ProposalOutcome.TOO_LARGE))
    assert [type(outcome) for _, outcome in waiting.told] == [CommandTooLarge]
    assert len(first.commands) == len(last.commands) == 1


def test_each_write_is_found_by_its_entry(waiting: Waiting) -> None:
    waiting.gather(3)
    waiting.appended(waiting.propose()[0], first=11)
    for index in (11, 12, 13):
        write = waiting.writes.committed(entry(index))
        assert write is not None
        assert write.command == GRANT
        write.complete(index)
    assert waiting.told == [(0, 11), (1, 12), (2, 13)]
    assert waiting.writes.committed(entry(14)) is None


REFUSALS = [
    pytest.param(ProposalOutcome.NOT_LEADER, NotLeading, id="not the leader"),
    pytest.param(ProposalOutcome.OVERLOADED, Overloaded, id="overloaded"),
    pytest.param(ProposalOutcome.UNKNOWN, OutcomeUnknown, id="leadership lost"),
]


@pytest.mark.parametrize(("outcome", "told"), REFUSALS)
def test_all_of_a_proposal_learn_what_became_of_it(
    waiting: Waiting, outcome: ProposalOutcome, told: type[Exception]
) -> None:
    waiting.gather(2)
    (proposed,) = waiting.propose()
    waiting.writes.settled(ProposalResult(proposed.waiter, outcome))
    assert [type(each) for _, each in waiting.told] == [told, told]


def test_refused_change_names_what_is_in_the_way(waiting: Waiting) -> None:
    waiter = waiting.writes.expect(PendingProposal(None, waiting.future(0), 100))
    waiting.writes.settled(
        ProposalResult(waiter, ProposalOutcome.REFUSED, blocker=ChangeBlocker.CHANGE_OPEN),
    )
    ((_, refusal),) = waiting.told
    assert isinstance(refusal, MemberChangeRefused)
    assert refusal.blocker is ChangeBlocker.CHANGE_OPEN


def test_lost_leadership_leaves_open_only_what_is_not_applied(waiting: Waiting) -> None:
    waiting.gather(3)
    (proposed,) = waiting.propose()
    waiting.appended(proposed, first=11)
    applied = waiting.writes.committed(entry(11))
    assert applied is not None
    applied.complete(11)
    waiting.writes.settled(ProposalResult(proposed.waiter, ProposalOutcome.UNKNOWN, last_index=13))
    assert waiting.told[0] == (0, 11)
    assert [(number, type(outcome)) for number, outcome in waiting.told[1:]] == [
        (1, OutcomeUnknown),
        (2, OutcomeUnknown),
    ]
    assert waiting.writes.committed(entry(12, term=3)) is None


def test_entry_of_another_leader_answers_nobody(waiting: Waiting) -> None:
    waiting.gather(1)
    waiting.appended(waiting.propose()[0], first=11)
    assert waiting.writes.committed(entry(11, term=3)) is None
    assert [type(outcome) for _, outcome in waiting.told] == [OutcomeUnknown]


def test_who_waited_long_enough_is_told_once(waiting: Waiting) -> None:
    waiting.gather(1, give_up_at=50)
    waiting.gather(1, give_up_at=60)
    waiting.appended(waiting.propose()[0], first=11)
    waiting.writes.give_up(50)
    assert [(number, type(outcome)) for number, outcome in waiting.told] == [(0, OutcomeUnknown)]
    late = waiting.writes.committed(entry(11))
    assert late is not None
    late.complete(11)
    assert len(waiting.told) == 1


def test_command_that_was_not_proposed_in_time_never_is(waiting: Waiting) -> None:
    waiting.gather(1, give_up_at=50)
    waiting.writes.give_up(50)
    assert [type(outcome) for _, outcome in waiting.told] == [NotLeading]
    assert waiting.propose() == []


def test_end_leaves_all_outcomes_open(waiting: Waiting) -> None:
    waiting.gather(1)
    waiting.appended(waiting.propose()[0], first=11)
    waiting.gather(1)
    waiting.writes.close()
    assert [type(outcome) for _, outcome in waiting.told] == [OutcomeUnknown] * 2
