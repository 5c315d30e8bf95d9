"""When the status of the voters rules out a failover beyond a partition."""

import pytest
from google.protobuf.duration_pb2 import Duration
from primacy.consensus.v1 import consensus_pb2 as pb

from services.gateway.quorum import is_majority_leaderless

LEARNER = 9


def status(member_id: int, staleness_s: float | None, voter_count: int = 3) -> pb.GetStatusResponse:
    voters = [pb.Member(member_id=number, kind=pb.MEMBER_KIND_VOTER) for number in range(1, voter_count + 1)]
    staleness = Duration()
    staleness.FromMilliseconds(round((staleness_s or 0) * 1000))
    return pb.GetStatusResponse(
        member=pb.Member(member_id=member_id),
        members=[*voters, pb.Member(member_id=LEARNER, kind=pb.MEMBER_KIND_LEARNER)],
        staleness=None if staleness_s is None else staleness,
    )


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        pytest.param(status(1, 3), [status(2, 2.8)], True, id="lost-together"),
        pytest.param(status(1, 3), [status(2, 60)], True, id="peer-lost-it-earlier"),
        pytest.param(status(1, 3), [], False, id="cut-off"),
        pytest.param(status(1, 1.3), [status(2, 0.4)], False, id="peer-has-a-leader"),
        pytest.param(status(1, 9), [status(2, 2)], False, id="peer-had-one-meanwhile"),
        pytest.param(status(1, 3), [status(2, None)], False, id="peer-restarted-or-older"),
        pytest.param(status(1, None), [status(2, 3), status(3, 3)], False, id="this-node-restarted"),
        pytest.param(status(1, 3), [status(LEARNER, 3)], False, id="learner-is-no-voter"),
        pytest.param(status(LEARNER, 3), [status(2, 3)], False, id="this-node-is-no-voter"),
        pytest.param(status(1, 3), [status(1, 3)], False, id="address-leads-to-this-node"),
        pytest.param(status(1, 3, 4), [status(2, 3)], False, id="half"),
        pytest.param(status(1, 3, 5), [status(2, 3), status(3, 3)], True, id="three-of-five"),
    ],
)
def test_only_voters_that_lost_the_leader_with_this_node_count(
    own: pb.GetStatusResponse, others: list[pb.GetStatusResponse], expected: bool
) -> None:
    assert is_majority_leaderless(own, others) is expected


def test_majority_proves_nothing_with_a_shared_backend() -> None:
    own = status(1, 3)
    own.shared_backend = "backend:3306/primacy"
    assert not is_majority_leaderless(own, [status(2, 3)])
