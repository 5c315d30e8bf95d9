"""What a leader changes in the group by itself (M3), and when it would."""

from copy import replace

import pytest

from services.consensus.core.raft.events import MemberChange, PromoteMember, UpdateMember
from services.consensus.core.raft.model import Configuration, MemberKind, RaftMember, configuration_of
from services.consensus.core.state.group import newest_common_version, wanted_changes

VOTERS = tuple(RaftMember(number, f"store{number}", f"node{number}") for number in (1, 2, 3))
GROUP = configuration_of(VOTERS)
NEW = RaftMember(4, name="node4", kind=MemberKind.LEARNER)


def wanted(
    configuration: Configuration = GROUP,
    *,
    incarnations: dict[int, str] | None = None,
    auto_promote: bool = True,
) -> list[MemberChange]:
    return list(wanted_changes(configuration, incarnations or {}, auto_promote=auto_promote))


def test_calm_group_wants_nothing() -> None:
    assert wanted(incarnations={1: "store1", 2: "other"}) == []


def test_store_that_a_member_shows_first_is_recorded() -> None:
    unknown = replace(VOTERS[1], incarnation="")
    group = GROUP.with_member(unknown, 0)
    assert wanted(group) == []
    assert wanted(group, incarnations={2: "new"}) == [UpdateMember(replace(unknown, incarnation="new"))]


def test_learner_votes_by_itself_only_if_it_was_added_for_it() -> None:
    standby = GROUP.with_member(NEW, 0)
    assert wanted(standby) == []
    candidate = GROUP.with_member(replace(NEW, auto_promote=True), 0)
    assert wanted(candidate) == [PromoteMember(4)]
    assert wanted(candidate, auto_promote=False) == []
    assert wanted(candidate.promoted(4, 0)) == []


@pytest.mark.parametrize(
    ("spoken", "newest"),
    [
        pytest.param({1: 2, 2: 3, 3: 2}, 2, id="the-lowest"),
        pytest.param({1: 2, 2: 2}, 0, id="one-never-said"),
        pytest.param({1: 2, 2: 2, 3: 2, 4: 1}, 2, id="learners-do-not-count"),
    ],
)
def test_group_version_is_what_every_voter_speaks(spoken: dict[int, int], newest: int) -> None:
    assert newest_common_version(GROUP.with_member(NEW, 0), spoken) == newest
