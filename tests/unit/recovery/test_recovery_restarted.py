"""A published primary that came back read-only from a restart: when it is made writable, and when it is left so."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.finding import PublishedPrimary, ReplacedPrimary
from services.recovery.core.model.plan import LossState, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.policy import PlanningPolicy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor, ServerSettings
from tests.support.eventually import eventually
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, past_failover, quiet, running
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    READ,
    UNREADABLE,
    P,
    gtids,
    key,
    planned,
    primary,
    replica,
    uuid,
)

RESTARTED = replica("a", channels=(), reading=READ)
"""The published primary, read-only."""
FOLLOWS: dict[str, Any] = {"source": key("a"), "io_state": ThreadState.ON}
FOLLOWER = replica("b", **FOLLOWS)
FORMER = primary(reading=READ)
ENTRY = PublishedPrimary(CLUSTER, "shop", key("a"), RESTARTED.server_uuid, 2, (ReplacedPrimary(P, uuid(1), 1),))


async def recovered(fleet: FakeFleet, *set_by_hand: str, policy: PlanningPolicy | None = None) -> list[RecoveryKind]:
    """Return what a node does until nothing more is to be done."""
    async with running(Node(fleet, planning=policy or PlanningPolicy())) as node:
        node.executor.set_by_hand = {key(each) for each in set_by_hand}
        node.node_state.change_primaries([ENTRY], first=True)

        async def settled() -> bool:
            node.node_state.replace_topology(fleet.snapshot())
            node.echo()
            await quiet(node)
            return fleet.writable() == ["a"]

        if set_by_hand or policy is not None:
            assert not await settled()
        else:
            await eventually(settled, within=10)
        return [each.recovery.kind for each in node.consensus.records.values()]


async def test_restarted_primary_takes_writes_again() -> None:
    assert await recovered(FakeFleet(RESTARTED, FOLLOWER)) == [RecoveryKind.RESTARTED_PRIMARY]


async def test_former_primary_that_was_started_writable_beside_it_is_fenced_first() -> None:
    fleet = FakeFleet(RESTARTED, FOLLOWER, FORMER)
    assert await recovered(fleet) == [RecoveryKind.FORMER_PRIMARY, RecoveryKind.RESTARTED_PRIMARY]


async def test_channels_from_an_outdated_former_primary_do_not_move_the_role() -> None:
    follower = replica("b", io_state=ThreadState.ON)
    ahead = f"{gtids(100)},{RESTARTED.server_uuid}:1"
    fleet = FakeFleet(replace(RESTARTED, channels=follower.channels, executed_gtid_set=ahead), follower, FORMER)
    assert await recovered(fleet) == [RecoveryKind.FORMER_PRIMARY, RecoveryKind.RESTARTED_PRIMARY]


async def test_what_people_set_while_a_server_was_running_is_left_as_it_is() -> None:
    assert await recovered(FakeFleet(RESTARTED, FOLLOWER), "a") == []
    assert await recovered(FakeFleet(RESTARTED, FOLLOWER, FORMER), "a") == []
    assert await recovered(FakeFleet(RESTARTED, FOLLOWER, FORMER), "p") == [], "it may be given the role"


async def test_policy_keeps_a_restarted_primary_read_only() -> None:
    assert await recovered(FakeFleet(RESTARTED, FOLLOWER), policy=PlanningPolicy(reopen_restarted_primary=False)) == []


async def test_former_primary_is_fenced_while_replicas_wait_for_a_dead_primary() -> None:
    dead = replace(RESTARTED, read_only=False, reading=UNREADABLE)
    fleet = FakeFleet(dead, FOLLOWER, FORMER)
    async with running(Node(fleet)) as node:
        node.node_state.change_primaries([ENTRY], first=True)
        node.app.consider()
        assert (await node.closed()).kind is RecoveryKind.FORMER_PRIMARY
        assert fleet.servers[P].read_only


DEAD = replace(RESTARTED, read_only=False, reading=UNREADABLE)
LEFT_BEHIND = replica("b", io_state=ThreadState.ON)
MISSED = Step(1, StepKind.FENCE, P, state=StepState.FAILED, start_time=NOW - timedelta(minutes=1))
REPLACED = replace(past_failover(), recovery=replace(past_failover().recovery, steps=(MISSED,)))


@pytest.mark.parametrize(
    ("former", "is_set_by_hand", "is_published"),
    [
        pytest.param(replace(FORMER, uptime=timedelta(seconds=5)), False, False, id="started writable"),
        pytest.param(FORMER, True, False, id="writable since its own promotion"),
        pytest.param(replace(FORMER, uptime=timedelta(seconds=5)), True, True, id="made writable after its start"),
        pytest.param(replace(FORMER, server_uuid=uuid(8)), True, True, id="another installation at its address"),
    ],
)
async def test_only_an_operator_replaces_a_silent_primary_with_a_former_one(
    former: Instance, is_set_by_hand: bool, is_published: bool
) -> None:
    fleet = FakeFleet(DEAD, LEFT_BEHIND, former)
    async with running(Node(fleet)) as node:
        node.executor.set_by_hand = {P} if is_set_by_hand else set()
        node.node_state.note_record(REPLACED)
        node.consensus.primaries[CLUSTER] = replace(ENTRY, publish_time=NOW - timedelta(minutes=1))
        node.node_state.change_primaries([node.consensus.primaries[CLUSTER]], first=True)

        def published() -> bool:
            return node.node_state.primaries[CLUSTER].endpoint == P

        def is_decided() -> bool:
            node.app.consider()
            return published() or bool(fleet.servers[P].read_only)

        await eventually(is_decided, within=5)
        assert published() is is_published


def why_not_reopened(*servers: Instance) -> str:
    return planned(*servers, kind=RecoveryKind.RESTARTED_PRIMARY, failed=key("a")).refusal_reason


OWN = replace(FORMER, read_only=True, executed_gtid_set=f"{gtids(105)}")
DOUBTS = [
    pytest.param((FOLLOWER,), None, id="its replica follows it"),
    pytest.param((), None, id="it is alone"),
    pytest.param((OWN,), None, id="a former primary has transactions of its own, which are recorded"),
    pytest.param((replace(FOLLOWER, reading=UNREADABLE, read_only=False),), None, id="a dead server says nothing"),
    pytest.param((replica("b", **FOLLOWS, read_only=False),), None, id="a replica lacks the setting"),
    pytest.param((replica("b", channels=(), read_only=False),), "b:3306 is writable", id="another one takes writes"),
    pytest.param((replica("b", 101, **FOLLOWS),), "which a:3306 lacks", id="a replica has what it lacks"),
    pytest.param((replica("b", source=P), OWN), "replicate from p:3306", id="the replicas follow another one"),
]


@pytest.mark.parametrize(("others", "doubt"), DOUBTS)
def test_restarted_primary_is_the_primary_unless(others: tuple[Instance, ...], doubt: str | None) -> None:
    found = why_not_reopened(RESTARTED, *others) or None
    assert (found is None) if doubt is None else (found is not None and doubt in found)


def test_mariadb_positions_are_compared_by_who_wrote_them() -> None:
    facts: dict[str, Any] = {"flavor": Flavor.MARIADB, "version": "10.11.6-MariaDB"}
    present = replace(RESTARTED, executed_gtid_set="0-1-100", **facts)
    own = replace(OWN, server_id=7, executed_gtid_set="0-7-105", **facts)
    assert not why_not_reopened(present, own)
    assert why_not_reopened(present, replace(own, executed_gtid_set=f"0-{present.server_id}-105"))


def test_plan_says_what_a_restart_may_have_lost() -> None:
    durable = ServerSettings(sync_binlog=1, flush_log_at_commit=1)
    asked: dict[str, Any] = {"kind": RecoveryKind.RESTARTED_PRIMARY, "failed": key("a")}
    assert planned(replace(RESTARTED, settings=durable), **asked).loss.state is LossState.PROVEN_NONE
    assert planned(RESTARTED, **asked).loss.state is LossState.UNKNOWN
    refused = planned(replace(RESTARTED, read_only=False), **asked)
    assert refused.refusal is PlanRefusal.NOTHING_TO_DO
