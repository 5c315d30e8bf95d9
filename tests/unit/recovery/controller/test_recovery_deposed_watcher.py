"""A former primary that does not respond is waited for, and fenced in the moment it wakes up."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest

from lab.eventually import eventually
from lab.nodes.registry_items import downtime_item
from services.recovery.core.model.errors import RecoveryOpen
from services.recovery.core.model.plan import ExtraTransactions
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.shared.registry.items import Scope
from services.shared.registry.policy import Mode, Policy
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, dead_primary, quiet, running
from tests.support.recovery.topologies import (
    CLUSTER,
    READ,
    UNREADABLE,
    P,
    gtids,
    key,
    primary,
    record_of,
    replica,
    uuid,
)


def hung() -> FakeFleet:
    fleet = FakeFleet(primary(), replica("a", read_only=False, channels=()))
    fleet.dead.add(P)
    return fleet


def entry(present: Instance, *former: Instance) -> ClusterRecord:
    return record_of(present, deposed=former)


async def test_hung_former_primary_is_fenced_as_soon_as_it_answers() -> None:
    fleet = hung()
    async with running(Node(fleet)) as node:
        node.publish(entry(fleet.servers[key("a")], primary()))
        await eventually(lambda: ("p", 7) in node.executor.awaited, within=5)
        assert node.executor.commands == []
        fleet.dead.discard(P)  # Discovery has not seen it yet.
        closed = await node.closed()
    assert closed.kind is RecoveryKind.FENCE
    assert node.executor.commands[:2] == [StepKind.LOCK_OUT, StepKind.FENCE]
    assert fleet.writable() == ["a"]


async def test_former_primary_that_answers_nonsense_ends_no_recovery_and_is_fenced_later() -> None:
    fleet = hung()
    node = Node(fleet)
    await_answer, asked = node.executor.await_answer, list[Instance]()

    async def nonsense(instance: Instance, *more: Any) -> Instance:
        asked.append(instance)
        if len(asked) == 1:
            raise LookupError("no such column")
        return await await_answer(instance, *more)

    with patch.object(node.executor, "await_answer", nonsense):
        async with running(node):
            node.publish(entry(fleet.servers[key("a")], primary()))
            await eventually(lambda: asked, within=5)
            fleet.dead.discard(P)
            assert (await node.closed()).kind is RecoveryKind.FENCE


async def replaced(node: Node, token: int = 7) -> ClusterRecord:
    """Let a primary hang and be replaced under a token, and wait for its answer; return the directory's entry."""
    fleet = node.fleet
    node.find()
    await node.closed()
    record = next(iter(node.consensus.records.values()))
    node.consensus.records = {record.recovery.recovery_id: replace(record, fencing_token=token)}
    node.echo()
    node.node_state.findings.clear()
    node.node_state.replace_topology(fleet.snapshot())
    node.node_state.change_topology(2, [replace(fleet.servers[P], reading=UNREADABLE)], (), (), ())
    present = node.consensus.primaries[CLUSTER]
    node.app.consider()
    await eventually(lambda: ("p", 7) in node.executor.awaited, within=5)
    return present


async def woken(node: Node, token: int = 7) -> list[StepKind]:
    """Let a hung primary that was replaced under a token wake up; return what was done there, up to its fence."""
    await replaced(node, token)
    before = len(node.executor.commands)
    node.fleet.dead.discard(P)
    await eventually(lambda: StepKind.FENCE in node.executor.commands[before:], within=5)
    done = node.executor.commands[before:]
    return done[: done.index(StepKind.FENCE) + 1]


async def test_nobody_writes_at_a_hung_primary_before_its_fence_is_registered() -> None:
    async with running(Node(dead_primary())) as node:
        assert await woken(node) == [StepKind.LOCK_OUT, StepKind.FENCE]


async def test_the_role_is_the_intent_of_the_lock_out_for_every_leader() -> None:
    async with running(Node(dead_primary())) as node:
        assert await woken(node, token=6) == [StepKind.LOCK_OUT, StepKind.FENCE]


async def test_lock_out_that_was_carried_out_after_its_timeout_is_followed_by_the_fence() -> None:
    """The server is read-only when it is read, but applications are still connected."""
    async with running(Node(dead_primary())) as node:
        node.executor.answers.clear()
        await replaced(node)
        before, now = len(node.executor.commands), datetime.now(UTC)
        seen = Reading(last_checked_time=now, last_seen_time=now, last_check_valid=True)
        locked_out = replace(node.fleet.servers[P], read_only=True, reading=seen)
        node.fleet.servers[P] = locked_out
        node.fleet.dead.discard(P)
        node.probe()
        await eventually(lambda: StepKind.FENCE in node.executor.commands[before:], within=5)


async def test_hung_primary_that_is_heard_late_is_left_alone_if_it_was_promoted_again() -> None:
    async with running(Node(dead_primary())) as node:
        node.executor.answers.clear()
        present = await replaced(node)
        before = len(node.executor.commands)
        again = replace(entry(primary(), node.fleet.servers[key("a")]), epoch=present.epoch + 1)
        node.publish(again)
        node.fleet.dead.discard(P)
        node.executor.answers.set()
        await quiet(node)
        assert node.executor.commands[before:] == []


async def test_sessions_stand_open_at_servers_that_may_be_changed_and_nowhere_without_the_lease() -> None:
    fleet = FakeFleet(primary(), replica("a"))
    async with running(Node(fleet)) as node:
        node.publish(entry(fleet.servers[P]))
        await eventually(lambda: node.executor.standing_by == ["p", "a"], within=5)
        node.lease.lose()
        node.app.consider()
        await eventually(lambda: node.executor.standing_by == [], within=5)
    async with running(Node(fleet, Mode.OBSERVE)) as node:
        node.publish(entry(fleet.servers[P]))
        await quiet(node)
        assert node.executor.standing_by == []


async def test_former_primary_in_downtime_is_left_alone_when_it_wakes_up() -> None:
    fleet = hung()
    fleet.dead.discard(P)
    async with running(Node(fleet)) as node:
        now = datetime.now(UTC)
        node.apply_registry(downtime_item(Scope(instance=P), now - timedelta(hours=1), now + timedelta(hours=1)))
        node.publish(entry(fleet.servers[key("a")], primary()))
        await eventually(lambda: ("p", 7) in node.executor.awaited, within=5)
        await quiet(node)
        assert node.executor.commands == []


async def test_former_primary_that_comes_back_read_only_is_left_alone() -> None:
    fleet = hung()
    fleet.servers[P] = replace(fleet.servers[P], read_only=True)
    fleet.dead.discard(P)
    async with running(Node(fleet)) as node:
        node.publish(entry(fleet.servers[key("a")], primary()))
        await eventually(lambda: ("p", 7) in node.executor.awaited, within=5)
        await quiet(node)
        assert node.executor.commands == []


async def test_nobody_is_waited_for_without_the_lease() -> None:
    fleet = hung()
    node = Node(fleet)
    node.lease.lose()
    async with running(node):
        node.publish(entry(fleet.servers[key("a")], primary()))
        await quiet(node)
        assert node.executor.awaited == []


EXTRA = ExtraTransactions(never_acknowledged=f"{uuid(1)}:101")


@asynccontextmanager
async def beside_fenced_primary(policy: Policy) -> AsyncIterator[Node]:
    """Run a node beside a fenced former primary, whose errant transactions were told apart."""
    a = replica("a", read_only=False, channels=())
    former = primary(reading=READ, read_only=True, executed_gtid_set=gtids(101))  # What it has alone is `EXTRA`.
    node = Node(FakeFleet(former, a), planning=policy)
    record = record_of(a, diverged=former)
    members = (member if member.endpoint == a.key else replace(member, errant=EXTRA) for member in record.members)
    async with running(node):
        node.publish(replace(record, members=tuple(members)))
        yield node


async def test_rebuild_begins_with_what_was_told_apart_when_the_former_primary_was_fenced() -> None:
    async with beside_fenced_primary(Policy(rebuild_automatically=True)) as node:
        await eventually(lambda: node.consensus.records, within=5)
        (rejoin,) = node.consensus.records.values()
        assert (rejoin.recovery.kind, rejoin.recovery.extra) == (RecoveryKind.REBUILD, EXTRA)


async def test_request_follows_an_automatic_rebuild_unless_it_names_another_donor() -> None:
    async with beside_fenced_primary(Policy(rebuild_automatically=True)) as node:
        node.executor.hold_before = StepKind.COPY
        await eventually(lambda: node.executor.holding, within=5)
        node.echo()
        (automatic,) = node.consensus.records
        assert (await node.app.requests.attachments.start_rebuild(P, "", "", "ada")).recovery_id == automatic
        with pytest.raises(RecoveryOpen):
            await node.app.requests.attachments.start_rebuild(P, "", "", "ada", primary_donor=True)


async def test_nothing_is_copied_after_a_failed_export() -> None:
    async with beside_fenced_primary(Policy()) as node:
        node.executor.broken = {StepKind.EXPORT}
        await node.app.requests.attachments.start_rebuild(P, "", "", "ada")
        assert (await node.closed()).error.startswith("the step export failed on p:3306")
        assert StepKind.COPY not in node.executor.commands


async def test_copy_that_goes_on_after_a_cancellation_is_ended_again() -> None:
    """The server may not have begun it when it was asked to end it, or not have answered in time."""
    async with beside_fenced_primary(Policy()) as node:
        node.executor.hold_before = StepKind.COPY
        rejoin = await node.app.requests.attachments.start_rebuild(P, "", "", "ada")
        await eventually(lambda: node.executor.holding, within=5)
        node.echo()
        cancelled = asyncio.create_task(node.app.requests.findings.cancel(rejoin.recovery_id, "ada", ""))
        await eventually(lambda: node.executor.interrupted == [P, P], within=5)
        node.executor.go_on.set()
        assert (await cancelled).cancelled_by == "ada"


@pytest.mark.parametrize("allowed", [True, False])
async def test_former_primary_rejoins_by_itself_only_where_policy_says_so(allowed: bool) -> None:
    a = replica("a", read_only=False, channels=())
    fleet = FakeFleet(primary(reading=READ, read_only=True, super_read_only=True), a)
    node = Node(fleet, planning=Policy(rejoin_automatically=allowed))
    async with running(node):
        node.publish(record_of(a, fenced=primary()))
        if allowed:
            await eventually(lambda: StepKind.FENCE in node.executor.commands, within=5)
        else:
            await quiet(node)
            assert node.executor.commands == []


@pytest.mark.parametrize("has_ended", [False, True])
async def test_request_follows_a_rejoin_unless_it_has_ended(has_ended: bool) -> None:
    a = replica("a", read_only=False, channels=())
    node = Node(FakeFleet(primary(reading=READ, read_only=True, super_read_only=True), a))
    node.publish(record_of(a, fenced=primary()))
    earlier = Recovery(uuid(9), RecoveryKind.REJOIN, CLUSTER, P, fencing_token=7)
    if has_ended:
        earlier = replace(earlier, state=RecoveryState.FAILED, end_time=utc_now())
    node.node_state.note_record(await node.consensus.register(earlier, (), timedelta(), 0))
    async with node.app._recoveries:
        if has_ended:  # Its failure is no answer to this request.
            with pytest.raises(RecoveryOpen):
                await node.app.requests.attachments.start_rejoin(P, "", "ada")
        else:
            assert await node.app.requests.attachments.start_rejoin(P, "", "ada") == earlier
