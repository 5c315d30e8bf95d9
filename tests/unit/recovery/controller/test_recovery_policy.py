"""What the group agrees on is obeyed: where a recovery begins, where a successor is chosen, before each step."""

from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest
from google.protobuf.message import Message
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import policy_pb2

from lab.eventually import eventually
from lab.nodes.registry_items import downtime_item, policy_item, rule_item, setting_item, written
from services.recovery.api.recovery_server import RecoveryServicer
from services.recovery.controller.runner import RecoveryRunner
from services.recovery.core.model.errors import ObserveOnly
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.model.recovery import Acknowledgement, Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.core.procedures.run import Procedure, Run, execute
from services.recovery.messages.convert import blocked_to_proto
from services.shared.registry.items import FLEET, Scope
from services.shared.registry.policy import LossRule, Mode
from services.shared.runtime.clock import utc_now
from services.shared.topology.channel import ThreadState
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import FINDING, Node, dead_primary, quiet, running
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook, side_effect_handlers
from tests.support.recovery.topologies import CLUSTER, READ, UNREADABLE, P, key, primary, record_of, replica, uuid

ADA: Final = written("ada", "careful")
REQUEST: Final = "0b8e4d3a-0000-4000-8000-0000000000aa"
HOUR: Final = timedelta(hours=1)


def policy(mode: Mode | None = None, scope: Scope = Scope(CLUSTER), **parts: Any) -> registry_pb2.Policy:  # noqa: B008
    return policy_item(scope, mode, by=ADA, **parts)


@pytest.mark.parametrize("mode", [Mode.OBSERVE, Mode.ADVISE])
@pytest.mark.parametrize("scope", [FLEET, Scope(CLUSTER), Scope(instance=P)], ids=str)
async def test_no_server_is_changed_where_policy_does_not_say_act(mode: Mode, scope: Scope) -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(policy(mode, scope))
        node.find()
        await quiet(node)
        with pytest.raises(ObserveOnly) as refused:
            await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "bob")
        assert "ada (careful)" in str(refused.value)
        assert node.executor.commands == []
        assert node.consensus.records == {}
        (blocked,) = node.app.blocked("")
        assert blocked.blocker is BlockerKind.POLICY
        advised = "primacy would promote a:3306, and may lose the last writes" in blocked.reason
        assert advised is (mode is Mode.ADVISE)


async def test_plan_says_which_of_its_steps_are_not_sent() -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(policy(Mode.OBSERVE, Scope(instance=key("b"))))
        plan = await node.app.requests.findings.plan(P)
        told = {step.kind for step in plan.steps if "not sent: the mode is `observe`, from" in step.outcome}
        assert (
            told
            == {step.kind for step in plan.steps if step.instance == key("b")}
            == {StepKind.FREEZE, StepKind.REPOINT}
        )


@pytest.mark.parametrize("is_requested", [False, True])
async def test_replica_is_read_again_before_its_old_error_prevents_a_failover(is_requested: bool) -> None:
    fleet = FakeFleet(primary(), replica("a", sql_state=ThreadState.OFF, sql_errno=1062))
    fleet.dead.add(P)
    async with running(Node(fleet)) as node:
        fleet.servers[key("a")], node.answers_refresh = replica("a"), True
        node.find(replace(FINDING, downtimed=is_requested))
        if is_requested:
            await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "bob")
        assert (await node.closed()).successor == key("a")


async def test_policy_of_another_cluster_does_not_matter() -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(policy(Mode.OBSERVE, Scope("other")))
        node.find()
        assert (await node.closed()).state is RecoveryState.SUCCEEDED


async def test_former_primary_is_left_alone_where_policy_does_not_say_act() -> None:
    fleet = FakeFleet(primary(reading=READ), replica("a", read_only=False, channels=()))
    async with running(Node(fleet)) as node:
        node.apply_registry(policy(Mode.ADVISE))
        node.publish(record_of(fleet.servers[key("a")], deposed=primary()))
        await quiet(node)
        assert node.executor.commands == []
        node.apply_registry(policy(Mode.ACT))
        await eventually(lambda: StepKind.FENCE in node.executor.commands, within=5)


async def registered_during(kind: StepKind, item: Message) -> tuple[Node, Recovery]:
    """Let people agree on something while a step of a recovery is carried out."""
    async with running(Node(dead_primary())) as node:
        node.executor.hold_before = kind
        node.find()
        await eventually(lambda: node.executor.holding, within=5)
        node.apply_registry(item)
        node.executor.go_on.set()
        return node, await node.closed()


OFF: Final = setting_item("recoveries", "off", ADA)


@pytest.mark.parametrize("item", [policy(Mode.OBSERVE), OFF], ids=["observe", "off switch"])
async def test_running_recovery_sends_nothing_more_once_it_may_not(item: Message) -> None:
    node, ended = await registered_during(StepKind.APPLY, item)
    assert StepKind.PROMOTE not in node.executor.commands
    assert ended.state is RecoveryState.FAILED
    promote = ended.last_step(StepKind.PROMOTE)
    assert promote is not None
    assert "not sent" in promote.error
    assert "ada (careful)" in ended.error
    assert promote.remaining_statements, "what would have been done is told"


async def test_off_switch_lets_a_promotion_that_happened_come_to_its_end_and_a_policy_does_not() -> None:
    node, ended = await registered_during(StepKind.PROMOTE, OFF)
    assert ended.state is RecoveryState.SUCCEEDED
    node, ended = await registered_during(StepKind.PROMOTE, policy(Mode.OBSERVE))
    assert StepKind.REPOINT not in node.executor.commands
    assert ended.state is RecoveryState.SUCCEEDED_WITH_LOSSES


async def test_request_goes_on_although_automatic_recoveries_are_off() -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(OFF)
        node.find()
        await quiet(node)
        assert [each.blocker for each in node.app.blocked("")] == [BlockerKind.RECOVERIES_DISABLED]
        await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "bob")
        assert (await node.closed()).state is RecoveryState.SUCCEEDED


NOBODY_THERE = [
    pytest.param(policy(Mode.OBSERVE, Scope(instance=key("a"))), "policy of a:3306 is `observe`", id="policy"),
    pytest.param(rule_item(key("a"), PromotionRule.MUST_NOT, by=ADA), "promotion rule is must-not", id="rule"),
]  # fmt: skip


@pytest.mark.parametrize(("item", "reason"), NOBODY_THERE)
async def test_best_replica_is_passed_over_when_people_say_so(item: Message, reason: str) -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(item)
        planned = await node.app.requests.findings.plan(P)
        node.find()
        ended = await node.closed()
        assert ended.successor == key("b")
        told = {each.instance: each.reason for each in (ended if reason.startswith("maint") else planned).candidates}
        assert reason in told[key("a")]


async def test_server_that_is_to_be_observed_is_not_even_frozen() -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(policy(Mode.OBSERVE, Scope(instance=key("a"))))
        node.find()
        ended = await node.closed()
        assert key("a") in ended.lost_replicas
        told = [step for step in ended.steps if step.instance == key("a")]
        assert all("not sent" in step.error for step in told)
        assert told


async def test_downtime_of_the_cluster_is_a_blocker_until_it_ends() -> None:
    async with running(Node(dead_primary())) as node:
        now = utc_now()
        node.apply_registry(downtime_item(Scope(CLUSTER), now - HOUR, now + HOUR, ADA))
        node.find()
        await quiet(node)
        (blocked,) = node.app.blocked("")
        assert blocked.blocker is BlockerKind.DOWNTIME
        closed = [(gate.name, gate.description) for gate in blocked_to_proto(blocked).gates if not gate.open]
        assert closed == [("downtime", blocked.reason)], "every gate is told with how it stands"
        node.apply_registry(downtime_item(Scope(CLUSTER), now - HOUR, utc_now() + timedelta(milliseconds=200), ADA))
        await eventually(lambda: bool(node.consensus.records), within=5)


async def test_loss_rule_of_the_cluster_steers_the_choice() -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(policy(loss_rule=LossRule.LOSSLESS))
        node.find()
        await quiet(node)
        (blocked,) = node.app.blocked("")
        assert blocked.blocker is BlockerKind.NO_PROMOTION_CANDIDATE
        assert "loss_rule = lossless" in blocked.reason
        steering = node.app.node.cluster(CLUSTER, node.node_state.snapshot).policy
        assert (steering.loss_rule, steering.fence_required) == (LossRule.LOSSLESS, False)


async def test_block_period_of_the_cluster_holds_instead_of_the_default() -> None:
    async with running(Node(dead_primary())) as node:
        node.apply_registry(policy(block_period=timedelta(microseconds=1)))
        node.find()
        await node.closed()
        await quiet(node)
        assert node.app.blocked("") == [] or node.app.blocked("")[0].blocker is not BlockerKind.ANTI_FLAPPING


async def test_only_what_promotes_waits_for_the_block_period_in_the_log() -> None:
    moved = FakeFleet(
        primary(reading=READ),
        replica("i", 100, reading=UNREADABLE),
        replica("r", 100, source=key("i")),
        replica("x", 100, io_state=ThreadState.ON),
    )
    moved.dead.add(key("i"))
    intermediate = replace(FINDING, instance=key("i"), kind=FindingKind.DEAD_INTERMEDIATE)
    for fleet, finding, period in ((dead_primary(), FINDING, HOUR), (moved, intermediate, timedelta(0))):
        async with running(Node(fleet)) as node:
            node.find(finding)
            await node.closed()
            assert node.consensus.block_periods == [period]


OTHER: Final = "6f0d1c5e-0000-4000-8000-000000000002"


async def test_brake_lets_no_more_begin_at_once_than_the_fleet_may_have_and_acknowledging_releases_it() -> None:
    q = key("q")
    fleet = FakeFleet(
        *dead_primary().servers.values(),
        primary(key=q, server_uuid=uuid(9), cluster_id=OTHER),
        replica("c", 100, source=q, source_uuid=uuid(9), cluster_id=OTHER),
    )
    fleet.dead.update({P, q})
    second = replace(FINDING, instance=q, cluster_id=OTHER, cluster_alias="cart")
    async with running(Node(fleet)) as node:
        node.apply_registry(setting_item("brake.recoveries", "1", ADA))
        node.node_state.change_findings((FINDING, second), (), first=False)
        node.app.consider()
        first = await node.closed()
        node.echo()
        await quiet(node)
        assert len(node.consensus.records) == 1
        held = next(each for each in node.app.blocked("") if each.blocker is BlockerKind.BRAKE)
        assert held.until_time is not None
        told = await RecoveryServicer(node.app).GetPolicy(policy_pb2.GetPolicyRequest(), None)
        assert told.brake.HasField("paused_until_time")
        noted = replace(first, acknowledgement=Acknowledgement("ada", "seen", utc_now()))
        record = node.consensus.records[first.recovery_id]
        node.consensus.records[first.recovery_id] = replace(record, recovery=noted, log_index=record.log_index + 1)
        node.echo()
        await eventually(lambda: len(node.consensus.records) == 2, within=5)


async def test_rebuild_hook_is_not_called_once_the_mode_is_observe() -> None:
    companion, restore = FakeCompanion(), hook(HookPoint.REBUILD, "restore")
    node = Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, restore))
    copy = Step(0, StepKind.COPY, key("b"), source=key("a"), subject=restore.subject, hold=timedelta(seconds=30))

    def copy_only(run: Run) -> Procedure[None]:
        node.apply_registry(policy(Mode.OBSERVE))
        run.end(RecoveryState.FAILED, (yield from execute(copy)).error)

    rebuild = Recovery(REQUEST, RecoveryKind.REBUILD, CLUSTER, key("b"), started_by="ada", fencing_token=7)
    machine = RecoveryMachine(rebuild, node.app.node.cluster(CLUSTER), procedure=copy_only)
    runner = RecoveryRunner(node.app.node, machine, node.lease.guard())
    await runner.perform(await runner.register(timedelta()))

    assert companion.commands == []
    assert runner.recovery.error.startswith("not sent: the mode is `observe`")
