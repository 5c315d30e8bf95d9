"""What people ask for: switchovers, forced failovers, cancelling; with everything around a node faked."""

import asyncio
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from lab.eventually import eventually
from services.recovery.core.model.errors import PlanRefused, RecoveryOpen, TooLateToCancel
from services.recovery.core.model.finding import ConsensusLeader
from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import Precondition, Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.shared.runtime.errors import ClusterUnknown, DependencyUnavailable, NotLeader, RecoveryUnknown
from services.shared.topology.channel import ThreadState
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, dead_primary, running
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook, side_effect_handlers
from tests.support.recovery.topologies import CLUSTER, READ, key, primary, replica

REQUEST = "0b8e4d3a-0000-4000-8000-0000000000aa"
TO_A = RecoveryOptions(key("a"), reason="new kernel")


def healthy() -> FakeFleet:
    facts: dict[str, Any] = {"io_state": ThreadState.ON, "lag": timedelta()}
    return FakeFleet(primary(reading=READ), replica("a", **facts), replica("b", **facts))


async def switch_over(node: Node, options: RecoveryOptions = TO_A, request_id: str = "") -> Recovery:
    started, _ = await node.app.requests.promotions.start_on(
        "shop", RecoveryKind.SWITCHOVER, options, request_id, "ada"
    )
    return started


async def test_switchover_is_asked_for_by_the_alias_of_a_cluster() -> None:
    async with running(Node(healthy())) as node:
        started = await switch_over(node, request_id=REQUEST)
        assert (started.recovery_id, started.started_by, started.state) == (REQUEST, "ada", RecoveryState.RUNNING)
        closed = await node.closed()
        assert (closed.state, closed.successor, closed.options) == (RecoveryState.SUCCEEDED, key("a"), TO_A)
        assert node.consensus.primaries[CLUSTER].endpoint == key("a")
        node.echo()
        again, plan = await node.app.requests.promotions.start_on("shop", RecoveryKind.SWITCHOVER, TO_A, REQUEST, "ada")
        assert (again.recovery_id, plan) == (REQUEST, None)
        assert len(node.consensus.records) == 1


async def test_request_waits_for_the_close_of_a_recovery_that_has_ended() -> None:
    companion = FakeCompanion()
    before, after = hook(HookPoint.PRE_GRACEFUL_TAKEOVER, "allows"), hook(HookPoint.POST_UNSUCCESSFUL_FAILOVER, "note")
    companion.failing[before.subject], companion.hanging = 1, {after.subject}
    async with running(Node(healthy(), side_effect_handlers=side_effect_handlers(companion, before, after))) as node:
        failed = await switch_over(node)
        await eventually(lambda: after.subject in companion.subjects, within=5)
        record = node.consensus.records[failed.recovery_id]
        assert (record.recovery.state, record.open) == (RecoveryState.FAILED, True)

        asyncio.get_running_loop().call_later(0.1, companion.hanging.clear)
        assert (await switch_over(node, request_id=REQUEST)).recovery_id == REQUEST


async def test_request_that_cannot_be_met_is_refused_before_anything_begins() -> None:
    async with running(Node(healthy())) as node:
        with pytest.raises(PlanRefused) as refused:
            await switch_over(node, RecoveryOptions())
        assert refused.value.refusal is PlanRefusal.SUCCESSOR_NOT_INDICATED
        assert refused.value.facts()["refusal"] == "SUCCESSOR_NOT_INDICATED"
        with pytest.raises(ClusterUnknown):
            await node.app.requests.promotions.start_on("nobody's", RecoveryKind.SWITCHOVER, TO_A, "", "ada")
        node.node_state.leadership = ConsensusLeader("node2", "n2:14053")
        with pytest.raises(NotLeader):
            await switch_over(node)
        plan = await node.app.requests.promotions.plan_on("shop", RecoveryKind.SWITCHOVER, TO_A)
        assert plan.successor == key("a"), "any node plans"
        assert node.executor.commands == []
        assert node.consensus.records == {}


async def test_request_promotes_only_the_target_that_the_caller_saw() -> None:
    options, kind = RecoveryOptions(choose_successor=True), RecoveryKind.SWITCHOVER
    async with running(Node(healthy())) as node:
        with pytest.raises(PlanRefused, match="the plan has changed"):
            await node.app.requests.promotions.start_on(
                "shop", kind, options, "", "ada", Precondition(None, key("forgotten"))
            )
        assert node.executor.commands == []
        await node.app.requests.promotions.start_on("shop", kind, options, "", "ada", Precondition(None, key("b")))
        assert (await node.closed()).successor == key("b")


async def test_forced_takeover_is_refused_when_another_one_would_be_promoted() -> None:
    fleet = dead_primary()
    fleet.servers[key("b")] = replica("b", 90, log_bin=False)
    async with running(Node(fleet)) as node:
        with pytest.raises(PlanRefused, match="a:3306 is promoted instead"):
            await node.app.requests.promotions.start_on(
                "shop", RecoveryKind.FORCED_TAKEOVER, RecoveryOptions(key("b")), "", "ada"
            )
        started, _ = await node.app.requests.promotions.start_on(
            "shop", RecoveryKind.FORCED_FAILOVER, RecoveryOptions(), "", "ada"
        )
        assert (await node.closed()).recovery_id == started.recovery_id
        assert node.fleet.writable() == ["a"]


async def test_cancelling_answers_once_it_turns_back_and_is_refused_afterwards() -> None:
    async with running(Node(healthy())) as node:
        node.executor.hold_before = StepKind.BLOCK
        started = await switch_over(node)
        node.echo()
        with pytest.raises(RecoveryOpen):
            await switch_over(node)
        await eventually(lambda: StepKind.DEMOTE in node.executor.commands, within=5)
        cancelling = asyncio.create_task(node.app.requests.findings.cancel(started.recovery_id, "bob", "not now"))
        await asyncio.sleep(0)
        assert not cancelling.done(), "the step that runs ends first"
        node.executor.go_on.set()
        assert (await cancelling).cancelled_by == "bob: not now"
        closed = await node.closed()
        assert (closed.state, closed.cancelled_by) == (RecoveryState.CANCELLED, "bob: not now")
        assert node.fleet.writable() == ["p"]
        node.echo()
        with pytest.raises(TooLateToCancel):
            await node.app.requests.findings.cancel(started.recovery_id, "bob", "")
        with pytest.raises(RecoveryUnknown):
            await node.app.requests.findings.cancel(REQUEST, "bob", "")


async def test_cancelling_says_when_the_lease_is_lost_before() -> None:
    async with running(Node(healthy())) as node:
        node.executor.hold_before = StepKind.BLOCK
        started = await switch_over(node)
        node.echo()
        await eventually(lambda: node.executor.holding, within=5)
        cancelling = asyncio.create_task(node.app.requests.findings.cancel(started.recovery_id, "bob", ""))
        await asyncio.sleep(0)
        node.lease.lose()
        with pytest.raises(DependencyUnavailable, match="ended before"):
            await cancelling
        record = node.consensus.records[started.recovery_id]
        assert record.open
        assert not record.recovery.cancelled_by


async def test_timeout_that_was_asked_for_outlives_the_leader() -> None:
    async with running(Node(healthy())) as node:
        options = replace(TO_A, catch_up_timeout=timedelta(seconds=77))
        node.executor.hold_before = StepKind.BLOCK
        started = await switch_over(node, options)
        await eventually(lambda: StepKind.DEMOTE in node.executor.commands, within=5)
        node.lease.lose()
        await eventually(lambda: bool(node.executor.released), within=5)
    record = node.consensus.records[started.recovery_id]
    assert record.recovery.options == options
