"""Which member `primacy join` removes, and when it refuses."""

import pytest
from google.protobuf.duration_pb2 import Duration
from primacy.consensus.v1.consensus_pb2 import Member, PeerStatus

from services.ctl.commands.setup import member_to_replace
from services.ctl.failure import CtlError

LIVE = PeerStatus(member=Member(member_id=1, name="live", api_endpoint="a:1"), last_contact=Duration())
LOST = PeerStatus(member=Member(member_id=2, name="lost", api_endpoint="b:1"), last_contact=Duration(seconds=60))
NEW = Member(member_id=9, name="new", api_endpoint="c:1")


def test_only_the_named_lost_member_is_removed() -> None:
    assert member_to_replace([LIVE, LOST], NEW, "lost") == LOST.member
    assert member_to_replace([LIVE, LOST], NEW, "") is None


def test_repeated_command_removes_nothing() -> None:
    successor = Member(member_id=9, name="lost", api_endpoint="b:1")
    assert member_to_replace([LIVE], successor, "lost") is None
    assert member_to_replace([LIVE, PeerStatus(member=successor)], successor, "lost") is None


@pytest.mark.parametrize(
    ("new", "replaced", "message"),
    [
        pytest.param(NEW, "live", "in contact", id="live-member"),
        pytest.param(NEW, "lsot", "not in contact: lost", id="misspelt-name"),
        pytest.param(Member(name="live"), "lost", "another --name", id="name-of-a-live-member"),
        pytest.param(Member(name="new", api_endpoint="a:1"), "", "another --address", id="address-of-a-live-member"),
        pytest.param(Member(name="lost"), "", "--replace lost", id="name-of-a-lost-member"),
    ],
)
def test_no_member_is_displaced_by_accident(new: Member, replaced: str, message: str) -> None:
    with pytest.raises(CtlError, match=message):
        member_to_replace([LIVE, LOST], new, replaced)
