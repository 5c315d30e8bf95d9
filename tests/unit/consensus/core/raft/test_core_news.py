"""What a leader need not look at at once: nothing follows from it but a longer lease."""

from hypothesis import given
from hypothesis import strategies as st

from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.events import Event, Persisted, Proposed, Received, Tick
from services.consensus.core.raft.messages import AppendAck, PreVoteResponse, VoteRefusal, VoteResponse
from services.consensus.core.raft.model import MILLISECOND, BootState, CoreSettings, RaftRole
from services.consensus.core.raft.outputs import Output
from tests.support.raft import group_of

TERM = 1


class Leader:
    """The leader of a group whose other members and disk do as they are told."""

    def __init__(self, voters: int) -> None:
        self.now = 1_000 * MILLISECOND
        self.core = RaftCore(CoreSettings(1), BootState(configuration=group_of(*range(1, voters + 1))), 1, 0)
        self.written: list[Persisted] = []
        events: list[Event] = [Tick(), *self._votes(PreVoteResponse, voters), *self._votes(VoteResponse, voters)]
        for event in events:
            self.core.step(event, self.now)
            self.take_output()
        assert self.core.status().role is RaftRole.LEADER

    @staticmethod
    def _votes(kind: type[PreVoteResponse | VoteResponse], voters: int) -> list[Received]:
        return [Received(kind(voter, TERM, TERM, VoteRefusal.NONE)) for voter in range(2, voters + 1)]

    def take_output(self) -> Output:
        output = self.core.take_output()
        self.written += [Persisted(batch.number, batch.last_index, batch.last_term) for batch in output.persist]
        return output


@given(st.sampled_from([1, 2, 3, 5]), st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3)), max_size=40))
def test_nothing_follows_from_what_is_no_news(voters: int, steps: list[tuple[int, int]]) -> None:
    leader = Leader(voters)
    for identity, behind in steps:
        leader.now += MILLISECOND // 10
        event: Persisted | Received
        if identity == 0:
            leader.core.step(Proposed((b"x",) * (behind + 1), 1, 1), leader.now)
            leader.take_output()
            continue
        if identity == 1 or identity > voters:
            if not leader.written:
                continue
            event = leader.written.pop(0)
        else:
            last = leader.core.status().last_index
            event = Received(AppendAck(identity, TERM, max(0, last - behind), leader.now, 300 * MILLISECOND))
        news = leader.core.may_have_effect(event)
        leader.core.step(event, leader.now)
        output = leader.take_output()
        if not news:
            followed = (output.persist, output.messages, output.committed, output.leadership)
            assert followed == ((), (), (), None)


def test_own_disk_is_news_when_others_have_the_entries_and_the_last_acknowledgement_is_not() -> None:
    leader = Leader(3)
    last = leader.core.status().last_index
    written = leader.written[-1]
    assert written.last_index == last
    assert not leader.core.may_have_effect(written), "one disk is no majority"
    first, second = (Received(AppendAck(peer, TERM, last, leader.now, 0)) for peer in (2, 3))
    assert leader.core.may_have_effect(first)
    leader.core.step(first, leader.now)
    assert leader.core.may_have_effect(written)
    leader.core.step(written, leader.now)
    assert leader.core.status().commit_index == last
    assert not leader.core.may_have_effect(second)
