"""Where the replicas of a dead group member go: `g(r s)` of the group `g h k`, where `g` dies."""

from typing import Any

import pytest

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import Plan, PlanRefusal, Refusal
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.procedures.engine.planning import choose_kind_if_dead
from services.shared.topology.instance import Instance
from services.shared.topology.server import GroupMemberRole, GroupMemberState, GroupState
from tests.support.recovery.topologies import (
    NOW,
    READ,
    UNREADABLE,
    cluster_of,
    entry,
    gtids,
    hosts,
    key,
    names,
    planned,
    primary,
    replica,
    uuid,
)

GROUP = "aaaaaaaa-0000-4000-8000-000000000000"
ONLINE, SECONDARY = GroupMemberState.ONLINE, GroupMemberRole.SECONDARY


def member(
    name: str, state: GroupMemberState = ONLINE, role: GroupMemberRole = SECONDARY, last: int = 100, **facts: Any
) -> Instance:
    group = GroupState(GROUP, single_primary=True, state=state, role=role)
    number = 2 + sum(ord(character) for character in name)
    return primary(
        **{
            "key": key(name),
            "server_uuid": uuid(number),
            "server_id": number,
            "executed_gtid_set": gtids(last),
            "group": group,
            "reading": READ,
            "read_only": role is SECONDARY,
            **facts,
        }
    )


def dead() -> Instance:
    return member("g", reading=UNREADABLE)


def below(name: str, received: int = 100, **facts: Any) -> Instance:
    return replica(name, received, source=key("g"), **facts)


def plan(*instances: Instance) -> Plan:
    return planned(*instances, failed=key("g"), kind=RecoveryKind.DEAD_GROUP_MEMBER)


def test_replicas_follow_a_secondary_before_the_primary_then_by_endpoint() -> None:
    made = plan(dead(), member("a", role=GroupMemberRole.PRIMARY), member("k"), member("h"), below("r"), below("s", 90))
    assert (made.successor, hosts(made, StepKind.REPOINT)) == (key("h"), ["r", "s"])
    assert made.steps[-1].kind is StepKind.VERIFY
    assert made.lost_replicas == ()


@pytest.mark.parametrize(
    ("facts", "refusal"),
    [
        pytest.param({"reading": UNREADABLE}, Refusal.UNREACHABLE, id="unreachable"),
        pytest.param({"state": GroupMemberState.RECOVERING}, Refusal.NOT_REPLICATING, id="not online"),
        pytest.param({"log_bin": False}, Refusal.NO_BINLOG, id="no binary log"),
    ],
)
def test_member_that_takes_no_part_takes_no_replicas(facts: dict[str, Any], refusal: Refusal) -> None:
    made = plan(dead(), member("h", **facts), member("k", role=GroupMemberRole.PRIMARY), below("r"))
    assert entry(made, "h").refusal is refusal
    assert made.successor == key("k")


def test_what_one_member_cannot_take_the_next_one_does() -> None:
    made = plan(dead(), member("h", last=90), member("k"), below("r", 90), below("s", 100))
    assert hosts(made, StepKind.REPOINT) == ["r", "s>k"]
    assert made.successor == key("h")


def test_replica_that_does_not_answer_is_lost_and_keeps_nobody() -> None:
    made = plan(dead(), member("h"), below("r"), below("s", reading=UNREADABLE))
    assert (made.successor, names(made.lost_replicas)) == (key("h"), ["s"])


@pytest.mark.parametrize(
    ("instances", "refusal", "reason"),
    [
        pytest.param([dead(), below("r")], PlanRefusal.NOWHERE_TO_RELOCATE, "no other member", id="alone"),
        pytest.param(
            [dead(), member("h", GroupMemberState.ERROR), below("r")],
            PlanRefusal.NOWHERE_TO_RELOCATE,
            "none of them is a working member",
            id="nobody is online",
        ),
        pytest.param(
            [member("g", group=None, reading=UNREADABLE), below("r")],
            PlanRefusal.NOWHERE_TO_RELOCATE,
            "not known to be a member of a replication group",
            id="no group",
        ),
        pytest.param(
            [dead(), member("h"), below("r", reading=UNREADABLE)],
            PlanRefusal.NO_REPLICAS,
            "no replica that responds",
            id="nobody to move",
        ),
    ],
)
def test_what_cannot_be_done_is_refused_with_the_reason(
    instances: list[Instance], refusal: PlanRefusal, reason: str
) -> None:
    made = plan(*instances)
    assert (made.successor, made.refusal) == (None, refusal)
    assert reason in made.refusal_reason


def test_death_of_a_member_is_that_of_a_group_member() -> None:
    assert (
        choose_kind_if_dead(Situation(cluster_of(dead(), below("r")), key("g"), NOW)) is RecoveryKind.DEAD_GROUP_MEMBER
    )
    gone = member("g", GroupMemberState.OFFLINE)
    assert choose_kind_if_dead(Situation(cluster_of(gone, below("r")), key("g"), NOW)) is RecoveryKind.DEAD_GROUP_MEMBER
