"""What a leader makes of what a peer answers, and how much it sends (R3, R4, R8)."""

import pytest

from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.events import Persisted, Proposed, Received, Tick
from services.consensus.core.raft.membership import CAUGHT_UP_ROUNDS
from services.consensus.core.raft.messages import AppendAck, AppendRequest
from services.consensus.core.raft.model import (
    MILLISECOND,
    BootState,
    CoreSettings,
    Entry,
    EntryKind,
    RaftRole,
    StoreHealth,
)
from services.consensus.core.raft.outputs import ReplicationState
from services.consensus.core.raft.replication import Progress
from tests.support.raft import group_of


def _replicating(match: int, sent: int) -> Progress:
    """Return a peer that is known to match up to an entry, with one Append up to a later one unanswered."""
    peer = Progress(2, match + 1, 0)
    assert peer.acknowledged(match)
    peer.sent(sent, 100, 1)
    return peer


@pytest.mark.parametrize(
    "prev_index",
    [pytest.param(3, id="below what matches"), pytest.param(5, id="matches"), pytest.param(9, id="unsent")],
)
def test_refusal_that_answers_no_open_append_changes_nothing(prev_index: int) -> None:
    """R4."""
    peer = _replicating(match=5, sent=8)
    peer.refused(prev_index, may_match=2)
    assert (peer.state, peer.next_index) == (ReplicationState.REPLICATE, 9)


def test_refusal_of_an_open_append_leads_back_to_where_the_logs_may_match() -> None:
    """R4."""
    peer = _replicating(match=5, sent=8)
    peer.refused(7, may_match=6)
    assert (peer.state, peer.next_index) == (ReplicationState.PROBE, 7)


def test_bytes_that_are_under_way_are_bounded() -> None:
    """R8."""
    settings = CoreSettings(1, max_batch=1, max_inflight_bytes=250)
    peer = Progress(2, 1, 0)
    assert peer.acknowledged(0) is False
    sent = 0
    while peer.may_send(settings, last_index=100):
        sent += 1
        peer.sent(sent, 100, 1)
    assert sent == 3, "the one that reaches the bound is the last"
    peer.acknowledged(1)
    assert peer.may_send(settings, last_index=100)


def test_older_append_in_the_same_turn_takes_no_acknowledgement_back() -> None:
    """R3: Appends arrive in any order, and the newest acknowledgement is the one that is sent."""
    boot = BootState(configuration=group_of(1, 2, 3))
    core = RaftCore(CoreSettings(2), boot, seed=1, now=0)
    entries = tuple(Entry(index, 1, EntryKind.COMMAND, 0, b"x") for index in (1, 2, 3))
    core.step(Received(AppendRequest(1, 1, 0, 0, entries, 0, 1, 1)), 1)
    core.step(Received(AppendRequest(1, 1, 0, 0, entries[:1], 0, 1, 1)), 1)
    output = core.take_output()
    core.step(Persisted(output.persist[0].number, 3, 1), 2)
    [ack] = [out.message for out in output.messages if isinstance(out.message, AppendAck)]
    assert ack.match_index == 3


@pytest.mark.parametrize(
    ("health", "votes"), [(StoreHealth.OK, True), (StoreHealth.SLOW, True), (StoreHealth.FULL, False)]
)
def test_learner_whose_store_is_in_trouble_has_not_caught_up(health: StoreHealth, votes: bool) -> None:
    """M3."""
    peer = _replicating(match=5, sent=8)
    peer.store_health = health
    for _ in range(CAUGHT_UP_ROUNDS):
        assert not peer.caught_up
        peer.round_begun(last_index=8)
    assert peer.caught_up is votes


def test_store_stalls_after_four_heartbeats_at_the_earliest() -> None:
    """A disk that is slower than `store_stall` is no reason while even heartbeats are rarer."""
    timers = {"heartbeat": 600, "election_min": 2_400, "election_max": 4_800, "store_stall": 2_000}
    settings = CoreSettings(1, **{name: ms * MILLISECOND for name, ms in timers.items()})
    core = RaftCore(settings, BootState(configuration=group_of(1)), seed=1, now=0)
    core.step(Tick(), 1)
    core.step(Proposed((b"x",), 0, 1), 1)
    assert core.take_output().persist, "it is never told to be durable"
    for ms, role in ((2_300, RaftRole.LEADER), (2_500, RaftRole.FOLLOWER)):
        core.step(Tick(), ms * MILLISECOND)
        assert core.status().role is role
