"""Requests that change the group: what is parsed, what is refused, and that a repeated one means the same."""

from collections.abc import Sequence
from copy import replace
from typing import Any

import pytest
from primacy.consensus.v1 import consensus_pb2 as pb

from services.consensus.api.convert_group import (
    changes_from_request,
    learner_from_request,
    member_id_from_request,
    member_to_proto,
    with_id,
)
from services.consensus.core.raft.model import MemberKind, RaftMember
from services.shared.runtime.errors import InvalidField

REQUEST = "6f2c1d0e-7a57-4c1c-9f0b-0d4f0c6a5b11"


def asked(**values: Any) -> pb.Member:
    return pb.Member(**{"name": "node4", "raft_endpoint": "h4:2", "api_endpoint": "h4:1", **values})


def added(member: pb.Member, request_id: str = REQUEST) -> RaftMember:
    return with_id(learner_from_request(member, "member"), request_id)


def updated(member: pb.Member, known: RaftMember, paths: Sequence[str] = ()) -> RaftMember:
    return replace(known, **changes_from_request(member, "member", paths))


def test_new_member_is_a_learner_of_usual_preference() -> None:
    member = added(asked(member_id=4))
    assert member == RaftMember(
        4, name="node4", raft_endpoint="h4:2", api_endpoint="h4:1", kind=MemberKind.LEARNER, preference=50
    )


def test_absent_id_is_drawn_from_the_request_so_that_a_repetition_means_the_same_member() -> None:
    first = added(asked())
    assert first.member_id > 0
    assert added(asked()) == first
    assert added(asked(), REQUEST[:-1] + "2").member_id != first.member_id


@pytest.mark.parametrize(
    ("values", "field"),
    [
        pytest.param({"name": ""}, "member.name", id="no-name"),
        pytest.param({"raft_endpoint": ""}, "member.raft_endpoint", id="no-raft-endpoint"),
        pytest.param({"raft_endpoint": "host"}, "member.raft_endpoint", id="no-port"),
        pytest.param({"api_endpoint": "h:99999"}, "member.api_endpoint", id="port-too-large"),
        pytest.param({"preference": 101}, "member.preference", id="preference"),
        pytest.param({"member_id": 2**63}, "member.member_id", id="id-beyond-the-column"),
    ],
)
def test_malformed_member_is_refused_by_field(values: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidField) as refused:
        added(asked(**values))
    assert refused.value.field == field


def test_update_leaves_what_is_not_given() -> None:
    known = RaftMember(4, "store", "node4", "h4:2", "h4:1", "h4:3", "east", 30, MemberKind.LEARNER)
    assert updated(pb.Member(member_id=4), known) == known
    moved = updated(pb.Member(member_id=4, raft_endpoint="h5:2", preference=0), known)
    assert moved == RaftMember(4, "store", "node4", "h5:2", "h4:1", "h4:3", "east", 0, MemberKind.LEARNER)


def test_promotion_in_waiting_survives_an_update() -> None:
    known = RaftMember(4, name="node4", kind=MemberKind.LEARNER, auto_promote=True)
    assert updated(pb.Member(member_id=4, site="west"), known).auto_promote


@pytest.mark.parametrize("member_id", [0, 2**63])
def test_id_no_member_can_have_is_refused(member_id: int) -> None:
    with pytest.raises(InvalidField):
        member_id_from_request(member_id)


def test_member_shows_what_it_counts_for() -> None:
    shown = member_to_proto(RaftMember(1, kind=MemberKind.LEARNER, preference=0))
    assert shown is not None
    assert (shown.kind, shown.preference) == (pb.MEMBER_KIND_LEARNER, 0)


KNOWN = RaftMember(4, name="node4", raft_endpoint="h4:2", api_endpoint="h4:1", site="east", preference=70)


def test_mask_changes_the_fields_it_names_also_to_empty() -> None:
    member = pb.Member(member_id=4, name="ignored")
    changed = updated(member, KNOWN, ["site", "preference"])
    assert changed == RaftMember(4, name="node4", raft_endpoint="h4:2", api_endpoint="h4:1", site="", preference=50)


@pytest.mark.parametrize(
    ("path", "field"),
    [
        pytest.param("api_endpoint", "member.api_endpoint", id="must not be empty"),
        pytest.param("kind", "update_mask", id="cannot be changed"),
    ],
)
def test_mask_that_asks_for_too_much_is_refused(path: str, field: str) -> None:
    with pytest.raises(InvalidField) as refused:
        updated(pb.Member(member_id=4), KNOWN, [path])
    assert refused.value.field == field
