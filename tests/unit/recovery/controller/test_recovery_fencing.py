"""Where policy demands it, nobody is promoted before the former primary is known to take no writes."""

import asyncio
import json
from copy import replace
from typing import Final

import pytest
from primacy.recovery.v1 import hook_pb2 as pb

from lab.eventually import eventually
from lab.nodes.registry_items import policy_item
from services.recovery.core.model.hooks import HookCall, HookFacts, HookPoint, Hooks
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.procedures.promotion.failover import FENCERS_HOLD
from services.recovery.integrations.hooks.caller import event_to_proto
from services.recovery.integrations.hooks.configuration_file import read_hooks
from services.shared.offline.snapshot_file import SnapshotFileError
from services.shared.registry.items import Scope
from tests.support.recovery.node import Node, dead_primary, running
from tests.support.recovery.side_effect_handlers import NO_SIDE_EFFECT_HANDLERS, hook
from tests.support.recovery.topologies import CLUSTER, P

DEMANDED: Final = policy_item(Scope(CLUSTER), fence_required=True)
FENCERS: Final = (hook(HookPoint.FENCE, "ipmi"), hook(HookPoint.FENCE, "switch"))


def node(*able: str, alive: bool = False) -> Node:
    fleet = dead_primary()
    if alive:
        fleet.dead.clear()
    made = Node(fleet, side_effect_handlers=replace(NO_SIDE_EFFECT_HANDLERS, hooks=Hooks(FENCERS)))
    made.fencers.able.update(able)
    return made


async def test_nobody_is_promoted_when_no_fencer_succeeds() -> None:
    async with running(node()) as made:
        made.apply_registry(DEMANDED)
        made.find()
        ended = await made.closed()
    assert ended.state is RecoveryState.FAILED
    assert made.fencers.asked == ["ipmi", "switch"]
    assert StepKind.PROMOTE not in made.executor.commands
    assert "may still be writable" in ended.error
    assert "connection refused; ipmi could not fence it: exit code 1; switch could not fence it" in ended.error


async def test_first_fencer_that_succeeds_is_enough_and_stands_in_the_journal() -> None:
    async with running(node("ipmi", "switch")) as made:
        made.apply_registry(DEMANDED)
        made.find()
        ended = await made.closed()
    assert ended.state is RecoveryState.SUCCEEDED
    assert made.fencers.asked == ["ipmi"]
    fence = ended.last_step(StepKind.FENCE)
    assert fence is not None
    assert (fence.state, fence.hold) == (StepState.DONE, FENCERS_HOLD)
    assert fence.outcome == "fenced by ipmi (exit code 0), after: connection refused"


async def test_fencers_are_not_asked_when_the_primary_itself_was_made_read_only() -> None:
    async with running(node(alive=True)) as made:
        made.apply_registry(DEMANDED)
        made.find()
        ended = await made.closed()
    assert (ended.state, made.fencers.asked) == (RecoveryState.SUCCEEDED, [])


async def test_without_the_policy_a_promotion_goes_on_unfenced_and_says_so() -> None:
    async with running(node("ipmi")) as made:
        made.find()
        ended = await made.closed()
    assert (ended.state, made.fencers.asked) == (RecoveryState.SUCCEEDED, [])
    fence = ended.last_step(StepKind.FENCE)
    assert fence is not None
    assert (fence.state, fence.error) == (StepState.FAILED, "connection refused")


async def test_lost_lease_asks_no_fencer() -> None:
    made = node("ipmi")
    async with running(made):
        made.apply_registry(DEMANDED)
        made.executor.hold_before = StepKind.FENCE
        made.find()
        await eventually(lambda: made.executor.holding, within=5)
        made.lease.lose()
        made.executor.go_on.set()
    assert made.fencers.asked == []


async def test_cancelled_failover_asks_no_fencer_any_more() -> None:
    made = node("ipmi")
    async with running(made):
        made.apply_registry(DEMANDED)
        made.executor.hold_before = StepKind.FENCE
        made.find()
        await eventually(lambda: made.executor.holding, within=5)
        made.echo()
        (record,) = made.consensus.records.values()
        cancelling = asyncio.create_task(
            made.app.requests.findings.cancel(record.recovery.recovery_id, "ada", "not now")
        )
        await asyncio.sleep(0)
        made.executor.go_on.set()
        await cancelling
        ended = await made.closed()
    assert (ended.state, made.fencers.asked) == (RecoveryState.CANCELLED, [])
    fence = ended.last_step(StepKind.FENCE)
    assert fence is not None
    assert "ipmi was not called: cancelled by ada: not now" in fence.error


@pytest.mark.parametrize(
    ("fencers", "problem"),
    [
        pytest.param(
            '{"name":"a","exec":{"argv":["/x"]},"background":true}',
            "background and on_failure are not allowed",
            id="background",
        ),
        pytest.param(
            '{"name":"a","exec":{"argv":["/x"]},"on_failure":"retry"}',
            "on_failure are not allowed",
            id="repeated",
        ),
    ],
)
def test_fencers_are_asked_once_each_within_one_step(fencers: str, problem: str) -> None:
    with pytest.raises(SnapshotFileError, match=problem):
        read_hooks({"fence": json.loads(f"[{fencers}]")})


def test_fencer_is_told_whom_to_fence_and_under_which_token() -> None:
    recovery = Recovery("r1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, fencing_token=7)
    event = event_to_proto(HookCall(FENCERS[0], HookFacts(recovery), "key-1"), term=3)
    assert (event.point, event.instance, event.fencing_token, event.term) == (pb.HOOK_POINT_FENCE, str(P), 7, 3)


async def test_plan_says_what_depends_on_the_fence() -> None:
    made = node()
    for policy, told in ((None, False), (DEMANDED, True)):
        if policy is not None:
            made.apply_registry(policy)
        fence = next(each for each in (await made.app.requests.findings.plan(P)).steps if each.kind is StepKind.FENCE)
        assert ("no server is promoted" in fence.outcome) is told
