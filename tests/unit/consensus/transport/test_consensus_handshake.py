"""Who is let in, and what strangers are told (W1, M7)."""

from contextlib import nullcontext
from copy import replace
from typing import Any

import pytest
from primacy.consensus.v1 import raft_pb2 as pb

from services.consensus.core.raft.model import NO_MEMBERS, RaftMember, configuration_of
from services.consensus.transport.handshake import Handshake, KnownGroup, MemberRemoved, PeerRefused

MYSELF = pb.Hello(member_id=1, incarnation="i1", raft_endpoint="n1:14055", group_version_min=1, group_version_max=4)
GROUP = configuration_of((RaftMember(1, name="node1"), RaftMember(2, "i2", name="node2"), RaftMember(3, name="node3")))
VIEW = KnownGroup(4, GROUP, 7, GROUP, 7)
LED = replace(VIEW, leader=2)


def greeting_of(view: KnownGroup, group_id: str = "g") -> tuple[Handshake, list[str]]:
    adopted: list[str] = []
    return Handshake(MYSELF, group_id, lambda: view, adopted.append), adopted


def hello(**change: Any) -> pb.Hello:
    facts = {
        "protocol_min": 1,
        "protocol_max": 2,
        "group_id": "g",
        "member_id": 2,
        "to_member_id": 1,
        "incarnation": "i2",
        "configuration_index": 7,
        "group_version_min": 1,
        "group_version_max": 4,
        "raft_endpoint": "n2:14055",
    }
    return pb.Hello(**{**facts, **change})


def test_member_is_let_in_and_remembered() -> None:
    handshake, _ = greeting_of(VIEW)
    assert handshake.check(hello(), None).member_id == 2
    assert handshake.check(hello(), frozenset({"node2", "other"})).member_id == 2
    assert handshake.introductions[2].incarnation == "i2"


def test_own_hello_says_what_this_member_is() -> None:
    handshake, _ = greeting_of(VIEW)
    made = handshake.make(2, pb.Hello.STREAM_KIND_DATA)
    assert (made.group_id, made.member_id, made.to_member_id, made.incarnation) == ("g", 1, 2, "i1")
    assert (made.configuration_index, made.group_version_min, made.group_version_max) == (7, 1, 4)
    assert (made.raft_endpoint, made.stream_kind) == ("n1:14055", pb.Hello.STREAM_KIND_DATA)


@pytest.mark.parametrize(
    ("change", "names", "says"),
    [
        pytest.param({"protocol_min": 2}, None, "protocol", id="too-new"),
        pytest.param({"protocol_max": 0, "protocol_min": 0}, None, "protocol", id="too-old"),
        pytest.param({"group_id": "h"}, None, "this is group g", id="another-group"),
        pytest.param({"group_id": ""}, None, "no group id", id="no-group"),
        pytest.param({"to_member_id": 3}, None, "endpoint", id="wrong-address"),
        pytest.param({"member_id": 9, "configuration_index": 0}, None, "add it first", id="stranger"),
        pytest.param({"member_id": 9}, None, "was removed", id="removed"),
        pytest.param({"member_id": 1}, None, "invalid id", id="itself"),
        pytest.param({"member_id": 0}, None, "invalid id", id="nobody"),
        pytest.param({}, frozenset({"node3"}), "certificate", id="certificate-of-another"),
        pytest.param({}, frozenset(), "certificate", id="certificate-without-names"),
        pytest.param(
            {"member_id": 9, "configuration_index": 99},
            frozenset({"client"}),
            "does not belong to a known member",
            id="claims-to-lead",
        ),
        pytest.param({"incarnation": "i9"}, None, "had store i2, not i9", id="lost-its-store"),
        pytest.param({"group_version_max": 6, "group_version_min": 5}, None, "uses version 4", id="versions"),
        pytest.param({"group_version_max": 3}, None, "0.3.0 or older; upgrade it", id="0.3.0"),
        pytest.param({"group_version_max": 1}, None, "0.3.0 or older; upgrade it", id="0.1.0"),
    ],
)
def test_stranger_is_refused_with_a_reason(change: dict[str, Any], names: frozenset[str] | None, says: str) -> None:
    handshake, _ = greeting_of(LED)
    with pytest.raises(PeerRefused, match=says):
        handshake.check(hello(**change), names)
    assert handshake.introductions == {}


def test_member_that_cannot_speak_the_groups_version_is_refused() -> None:
    handshake, _ = greeting_of(replace(VIEW, group_version=5))
    with pytest.raises(PeerRefused, match="uses version 5"):
        handshake.check(hello(), None)


def test_removed_member_learns_since_when() -> None:
    handshake, _ = greeting_of(VIEW)
    with pytest.raises(MemberRemoved) as told:
        handshake.check(hello(member_id=9, configuration_index=3), None)
    assert (told.value.term, told.value.configuration_index) == (4, 7)


def test_member_of_a_newer_configuration_is_let_in() -> None:
    handshake, _ = greeting_of(VIEW)
    assert handshake.check(hello(member_id=9, configuration_index=8), None).raft_endpoint == "n2:14055"


@pytest.mark.parametrize(
    "view",
    [
        pytest.param(replace(VIEW, committed=GROUP.without(2, 7)), id="only-newest"),
        pytest.param(replace(VIEW, newest=GROUP.without(2, 7)), id="only-committed"),
    ],
)
def test_member_of_either_configuration_is_let_in(view: KnownGroup) -> None:
    handshake, _ = greeting_of(view)
    assert handshake.check(hello(configuration_index=1), None).member_id == 2


def test_incarnation_seen_first_holds_until_the_group_records_one() -> None:
    handshake, _ = greeting_of(VIEW)
    handshake.check(hello(member_id=3, incarnation="first"), None)
    with pytest.raises(PeerRefused, match="lost its promises"):
        handshake.check(hello(member_id=3, incarnation="second"), None)


def test_member_without_a_group_joins_the_one_that_greets_it() -> None:
    handshake, adopted = greeting_of(KnownGroup(0, NO_MEMBERS, 0, NO_MEMBERS, 0), group_id="")
    handshake.check(hello(), None)
    assert adopted == ["g"]
    assert handshake.make(2).group_id == "g"
    with pytest.raises(PeerRefused, match="this is group g"):
        handshake.check(hello(group_id="h"), None)
    assert adopted == ["g"]


def test_refused_caller_is_no_group_to_join() -> None:
    handshake, adopted = greeting_of(KnownGroup(), group_id="")
    with pytest.raises(PeerRefused):
        handshake.check(hello(to_member_id=2), None)
    assert adopted == []


def test_answer_of_another_member_is_refused() -> None:
    handshake, _ = greeting_of(VIEW)
    with pytest.raises(PeerRefused, match="expected member 3, but member 2 answered"):
        handshake.check_answer(hello(), 3)
    assert handshake.check_answer(hello(), 2).member_id == 2


def test_member_let_in_before_is_refused_once_removed() -> None:
    views = [VIEW]
    handshake = Handshake(MYSELF, "g", lambda: views[-1], lambda _: None)
    caller = handshake.check(hello(), None)
    handshake.recheck(caller)
    less = GROUP.without(2, 7)
    views.append(replace(VIEW, newest=less, newest_index=8))
    handshake.recheck(caller)
    views.append(KnownGroup(4, less, 8, less, 8))
    with pytest.raises(MemberRemoved):
        handshake.recheck(caller)


@pytest.mark.parametrize(
    ("view", "name", "let_in"),
    [
        pytest.param(LED, "node3", True, id="member-under-a-new-id"),
        pytest.param(LED, "node4", False, id="stranger-while-a-member-leads"),
        pytest.param(VIEW, "node4", True, id="stranger-while-no-member-leads"),
        pytest.param(replace(VIEW, leader=9), "node4", True, id="stranger-that-leads"),
        pytest.param(KnownGroup(), "node4", True, id="blank-member"),
    ],
)
def test_node_that_is_not_known_is_accepted_only_without_a_known_leader(
    view: KnownGroup, name: str, let_in: bool
) -> None:
    handshake = Handshake(MYSELF, "g", lambda: view, lambda _: None)
    with nullcontext() if let_in else pytest.raises(PeerRefused, match="known member"):
        handshake.check(hello(member_id=9, configuration_index=99), frozenset({name, "primacy:role:node"}))
    assert (9 in handshake.introductions) is let_in


def test_stream_of_a_stranger_ends_once_a_member_leads() -> None:
    views, names = [VIEW], frozenset({"node4"})
    handshake = Handshake(MYSELF, "g", lambda: views[-1], lambda _: None)
    caller = handshake.check(hello(member_id=9, configuration_index=99), names)
    views.append(LED)
    with pytest.raises(PeerRefused, match="known member"):
        handshake.recheck(caller, names)
