"""Hooks and stores along with a recovery: when each has its turn, and what its failure means."""

import asyncio
from copy import replace
from datetime import UTC, datetime

import pytest

from lab.eventually import eventually
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.hooks import Hook, HookPoint, OnFailure
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from tests.support.machine_script import Script
from tests.support.recovery.machine_journal import MachineJournal
from tests.support.recovery.node import Node, dead_primary, quiet, running
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook, side_effect_handlers
from tests.support.recovery.topologies import READ, P

PRE, POST, TAKEN = HookPoint.PRE_FAILOVER, HookPoint.POST_FAILOVER, HookPoint.POST_TAKE_PRIMARY
PROMOTED, FAILED = HookPoint.POST_PRIMARY_FAILOVER, HookPoint.POST_UNSUCCESSFUL_FAILOVER
STORE = "etcd://127.0.0.1:2379"
ALL = (
    hook(POST, "page"),
    hook(PRE, "freeze-deploys"),
    hook(PRE, "check"),
    hook(TAKEN, "dns"),
    hook(PROMOTED, "proxy"),
    hook(FAILED, "wake-somebody"),
    hook(HookPoint.PRE_GRACEFUL_TAKEOVER, "drain"),
    hook(HookPoint.POST_INTERMEDIATE_FAILOVER, "tree"),
)


async def recovered(companion: FakeCompanion, *hooks: Hook, stores: tuple[str, ...] = ()) -> tuple[Node, Recovery]:
    """Let a dead primary be recovered with hooks and stores; return the node, and the recovery in the end."""
    async with running(
        Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, *hooks, stores=stores))
    ) as node:
        node.find()
        return node, await node.closed()


def own(recovery: Recovery) -> list[Step]:
    return [step for step in recovery.steps if step.kind in (StepKind.HOOK, StepKind.STORE)]


def place(recovery: Recovery, kind: StepKind, subject: str = "") -> int:
    return next(at for at, step in enumerate(recovery.steps) if step.kind is kind and step.subject == subject)


async def test_hooks_and_stores_have_their_turn_in_order() -> None:
    companion = FakeCompanion()
    node, recovery = await recovered(companion, *ALL, stores=(STORE,))

    assert recovery.state is RecoveryState.SUCCEEDED
    assert node.fleet.writable() == ["a"]
    assert companion.subjects == [
        "pre_failover/freeze-deploys",
        "pre_failover/check",
        "post_take_primary/dns",
        STORE,
        "post_primary_failover/proxy",
        "post_failover/page",
    ]
    assert {step.state for step in own(recovery)} == {StepState.DONE}
    assert place(recovery, StepKind.HOOK, "pre_failover/check") < place(recovery, StepKind.FENCE)
    assert place(recovery, StepKind.PUBLISH) < place(recovery, StepKind.STORE, STORE)
    assert place(recovery, StepKind.VERIFY) < place(recovery, StepKind.HOOK, "post_primary_failover/proxy")


async def test_hook_that_hangs_is_ended_by_whoever_cancels_before_anything_was_changed() -> None:
    companion = FakeCompanion()
    companion.hanging.add("pre_failover/check")
    hooks = (hook(PRE, "check"), hook(FAILED, "wake-somebody"))
    async with running(Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, *hooks))) as node:
        node.find()
        await eventually(lambda: companion.subjects == ["pre_failover/check"], within=5)
        node.echo()
        (record,) = node.consensus.records.values()
        await node.app.requests.findings.cancel(record.recovery.recovery_id, "ada", "not now")
        recovery = await node.closed()
    assert (recovery.state, recovery.error) == (RecoveryState.CANCELLED, "cancelled by ada: not now")
    assert own(recovery)[0].error == "stopped before its end: cancelled by ada: not now"
    assert companion.subjects[-1] == "post_unsuccessful_failover/wake-somebody", "what comes after is not ended"
    assert own(recovery)[-1].state is StepState.DONE
    assert node.executor.commands == []


async def test_plan_shows_what_would_go_along() -> None:
    node = Node(dead_primary(), side_effect_handlers=side_effect_handlers(FakeCompanion(), *ALL, stores=(STORE,)))

    planned = await node.app.requests.findings.plan(P)

    assert [step.number for step in planned.steps] == list(range(1, len(planned.steps) + 1))
    kinds = [step.kind for step in planned.steps]
    assert (kinds.count(StepKind.PUBLISH), kinds[-3]) == (1, StepKind.VERIFY)
    assert [step.subject for step in planned.steps if step.subject] == [
        "pre_failover/freeze-deploys",
        "pre_failover/check",
        "post_take_primary/dns",
        STORE,
        "post_primary_failover/proxy",
        "post_failover/page",
    ]


async def test_hooks_are_told_what_is_known_at_their_time() -> None:
    companion = FakeCompanion()
    await recovered(companion, *ALL)

    told = {call.hook.subject: call.facts for call in companion.hook_calls}
    before, after = told["pre_failover/check"], told["post_failover/page"]
    assert (before.recovery.successor, before.recovery.state) == (None, RecoveryState.RUNNING)
    assert [key.host for key in before.replicas] == ["a", "b"]
    assert str(after.recovery.successor) == "a:3306"
    assert after.recovery.state.succeeded
    assert after.recovery.epoch == 1
    assert after.replicas == before.replicas
    assert after.recovery.fencing_token == 7


@pytest.mark.parametrize("on_failure", [None, OnFailure.ABORT, OnFailure.RETRY])
async def test_failed_hook_before_ends_the_recovery_and_nothing_was_changed(on_failure: OnFailure | None) -> None:
    companion = FakeCompanion()
    companion.failing["pre_failover/check"] = 99
    hooks = (hook(PRE, "check", on_failure), hook(PRE, "later"), hook(FAILED, "wake-somebody"), hook(POST, "page"))
    async with running(Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, *hooks))) as node:
        node.find()
        recovery = await node.closed()
        node.echo()
        await quiet(node)
        (blocked,) = node.app.blocked("")

    assert recovery.state is RecoveryState.FAILED
    assert recovery.error.startswith("PRE_HOOK_FAILED: hook pre_failover/check: exit code 1")
    assert node.executor.commands == []
    attempts = 3 if on_failure is OnFailure.RETRY else 1
    assert companion.subjects == ["pre_failover/check"] * attempts + ["post_unsuccessful_failover/wake-somebody"]
    assert blocked.blocker is BlockerKind.LAST_ATTEMPT_FAILED
    assert "PRE_HOOK_FAILED" in blocked.reason


async def test_failed_hook_before_that_only_warns_is_written_down() -> None:
    companion = FakeCompanion()
    companion.failing["pre_failover/check"] = 1
    _, recovery = await recovered(companion, hook(PRE, "check", OnFailure.WARN), hook(PRE, "later"))

    assert recovery.state is RecoveryState.SUCCEEDED
    assert [(step.subject, step.state) for step in own(recovery)] == [
        ("pre_failover/check", StepState.FAILED),
        ("pre_failover/later", StepState.DONE),
    ]


async def test_hook_that_is_tried_again_keeps_its_key() -> None:
    companion = FakeCompanion()
    companion.failing["pre_failover/check"] = 2
    _, recovery = await recovered(companion, hook(PRE, "check", OnFailure.RETRY))

    assert recovery.state is RecoveryState.SUCCEEDED
    assert [call.attempt for call in companion.hook_calls] == [1, 2, 3]
    assert len({call.idempotency_key for call in companion.hook_calls}) == 1


async def test_failed_hook_after_changes_nothing_about_the_outcome() -> None:
    companion = FakeCompanion()
    companion.failing["post_primary_failover/proxy"] = 1
    _, recovery = await recovered(companion, *ALL)

    assert recovery.state is RecoveryState.SUCCEEDED
    assert "post_failover/page" in companion.subjects


async def test_hook_after_that_aborts_ends_the_list_of_its_point_only() -> None:
    companion = FakeCompanion()
    companion.failing["post_primary_failover/first"] = 1
    hooks = (hook(PROMOTED, "first", OnFailure.ABORT), hook(PROMOTED, "second"), hook(POST, "page"))
    _, recovery = await recovered(companion, *hooks)

    assert recovery.state is RecoveryState.SUCCEEDED
    assert companion.subjects == ["post_primary_failover/first", "post_failover/page"]


async def test_nothing_waits_for_a_hook_in_the_background_but_the_end() -> None:
    companion = FakeCompanion()
    companion.hanging = {"pre_failover/slow", "post_take_primary/dns", STORE}
    hooks = (hook(PRE, "slow", background=True), hook(TAKEN, "dns"), hook(POST, "page"))
    node = Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, *hooks, stores=(STORE,)))
    async with running(node):
        node.find()
        await eventually(lambda: "post_failover/page" in companion.subjects, within=5)
        await quiet(node)
        assert StepKind.VERIFY in node.executor.commands
        (record,) = node.consensus.records.values()
        assert record.open
        assert record.recovery.state is RecoveryState.SUCCEEDED, "it is decided, and not over"
        companion.failing["pre_failover/slow"] = 1
        companion.hanging.clear()
        recovery = await node.closed()

    assert {step.subject: step.state for step in own(recovery)} == {
        "pre_failover/slow": StepState.FAILED,
        "post_take_primary/dns": StepState.DONE,
        STORE: StepState.DONE,
        "post_failover/page": StepState.DONE,
    }


async def test_store_that_fails_does_not_undo_a_promotion() -> None:
    companion = FakeCompanion()
    companion.failing[STORE] = 1
    node, recovery = await recovered(companion, stores=(STORE,))

    assert recovery.state is RecoveryState.SUCCEEDED
    assert node.fleet.writable() == ["a"]
    (step,) = own(recovery)
    assert (step.state, step.error) == (StepState.FAILED, "exit code 1")


async def test_no_hook_is_called_before_its_intent_is_answered() -> None:
    companion = FakeCompanion()
    async with running(Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, *ALL[:1]))) as node:
        node.executor.hold_before = StepKind.VERIFY
        node.find()
        await eventually(lambda: StepKind.REPOINT in node.executor.commands, within=5)
        node.consensus.fail_next = 1_000_000  # Written every time, answered never.
        written = node.consensus.writes
        node.executor.go_on.set()
        await eventually(lambda: node.consensus.writes > written + 3, within=5)
        assert companion.subjects == []


async def test_lost_lease_ends_a_hook_that_hangs_and_the_next_leader_calls_it_again() -> None:
    journal, companion = MachineJournal(Script()), FakeCompanion()
    companion.hanging = {"pre_failover/check"}
    both = side_effect_handlers(companion, hook(PRE, "first"), hook(PRE, "check"), hook(POST, "page"))
    first = Node(dead_primary(), machine=journal, token=journal.grant(), side_effect_handlers=both)
    async with running(first):
        first.find()
        await eventually(lambda: "pre_failover/check" in companion.subjects, within=5)
        first.lease.lose()
        (stop,) = await eventually(lambda: first.stops, within=1)
        assert stop.kind == "hook"

    companion.hanging.clear()
    second = Node(first.fleet, machine=journal, token=journal.grant(), side_effect_handlers=both)
    async with running(second):
        second.echo()
        recovery = await second.closed()
    assert recovery.state is RecoveryState.SUCCEEDED
    assert companion.subjects == ["pre_failover/first", *["pre_failover/check"] * 2, "post_failover/page"]
    keys = [call.idempotency_key for call in companion.hook_calls]
    assert keys[1] == keys[2]
    tokens = [call.facts.recovery.fencing_token for call in companion.hook_calls]
    assert tokens[2] > tokens[1]
    assert journal.script.machine.journal.holds() == ()


async def test_leader_lost_at_any_write_ends_in_the_same_recovery() -> None:
    """Whoever goes on calls what was not seen to end, and nothing else again."""
    undisturbed = len((await recovered(FakeCompanion(), *ALL, stores=(STORE,)))[1].steps)
    for writes in range(1, undisturbed + 1):
        journal, companion = MachineJournal(Script()), FakeCompanion()
        both = side_effect_handlers(companion, *ALL, stores=(STORE,))
        first = Node(dead_primary(), machine=journal, token=journal.grant(), side_effect_handlers=both)
        async with running(first):
            first.find()
            await _lost_after(first, journal, writes)
        second = Node(first.fleet, machine=journal, token=journal.grant(), side_effect_handlers=both)
        async with running(second):
            second.echo()
            recovery = await second.closed()
        assert recovery.state is RecoveryState.SUCCEEDED, writes
        assert second.fleet.writable() == ["a"]
        assert journal.script.machine.journal.holds() == ()
        ended = {step.subject for step in own(recovery) if step.state is StepState.DONE}
        assert ended == {
            "pre_failover/freeze-deploys",
            "pre_failover/check",
            "post_take_primary/dns",
            STORE,
            "post_primary_failover/proxy",
            "post_failover/page",
        }, writes
        assert not [step for step in recovery.steps if step.state is StepState.RUNNING]
        repeated = [each for each in set(companion.subjects) if companion.subjects.count(each) > 2]
        assert not repeated, writes


async def _lost_after(node: Node, journal: MachineJournal, writes: int) -> None:
    """Lose the lease once so many commands were written, or the recovery is closed."""
    for _ in range(100_000):
        if len(journal.commands) >= writes or any(not each.open for each in journal.kept.values()):
            break
        await asyncio.sleep(0)
    node.lease.lose()
    await quiet(node)


@pytest.mark.parametrize("step", [StepKind.PROMOTE, StepKind.REPOINT, None])
async def test_primary_that_comes_back_in_the_middle_is_fenced_at_once_however_long_hooks_take(
    step: StepKind | None,
) -> None:
    companion = FakeCompanion()
    companion.hanging.add("post_failover/page")
    async with running(
        Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, hook(POST, "page")))
    ) as node:
        node.executor.hold_before = step
        node.find()
        held = (lambda: node.executor.holding) if step is not None else (lambda: bool(companion.subjects))
        await eventually(held, within=5)
        assert node.fleet.servers[P].read_only is False
        node.fleet.dead.remove(P)
        now = datetime.now(UTC)
        written = f"{node.fleet.servers[P].executed_gtid_set[:36]}:1-999"  # Since it came back.
        back = replace(node.fleet.servers[P], reading=replace(READ, last_seen_time=now), executed_gtid_set=written)
        node.fleet.servers[P] = back
        node.node_state.replace_topology(node.fleet.snapshot())
        node.app.consider()
        await eventually(lambda: node.fleet.servers[P].read_only, within=5)
        (record,) = node.consensus.records.values()
        assert record.open, "it goes on"
        node.executor.go_on.set()
        await eventually(lambda: bool(companion.subjects), within=5)
        await quiet(node)
        assert node.fleet.writable() == ["a"]
        companion.hanging.clear()
        recovery = await node.closed()
    assert [step.state for step in recovery.steps if step.kind is StepKind.FENCE] == [StepState.FAILED, StepState.DONE]
    assert len(node.consensus.records) == 1, "it is not fenced a second time"
    assert recovery.state is RecoveryState.SUCCEEDED
    assert recovery.loss is not None
    assert recovery.loss.gtid_set.endswith("-999"), "what it wrote meanwhile is told"
    assert recovery.extra is not None
