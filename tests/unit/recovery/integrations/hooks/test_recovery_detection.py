"""Detection hooks: once per detection, by whoever leads; and what a refusal of theirs means."""

from copy import replace
from datetime import timedelta
from typing import Final

import pytest

from lab.eventually import eventually
from services.recovery.core.model.finding import BlockerKind, Finding
from services.recovery.core.model.hooks import HookPoint, OnFailure
from services.recovery.core.model.recovery import Acknowledgement, JournalRecord, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.rules.decision.detections import Detections, build_detection_call
from services.shared.topology.findings import FindingKind
from tests.support.recovery.node import FINDING, Node, dead_primary, quiet, running
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook, side_effect_handlers
from tests.support.recovery.topologies import CLUSTER, NOW, P, primary, replica, snapshot

HOUR: Final = timedelta(hours=1)
SECOND: Final = timedelta(seconds=1)
SUSPECT: Final = replace(FINDING, kind=FindingKind.UNREACHABLE_PRIMARY, actionable=False)
POINT: Final = HookPoint.ON_FAILURE_DETECTION


class Watch:
    """One node's detections, as time goes by."""

    def __init__(self) -> None:
        self.detections = Detections(HOUR)
        self.now = NOW
        self.records: list[JournalRecord] = []

    def sees(self, *findings: Finding, after: timedelta = SECOND, leads: bool = True, led: bool = True) -> list[str]:
        """Return the codes that hooks are to be told of."""
        self.now += after
        told = self.detections.update(findings, self.records, self.now, leads=leads, led=led)
        return [each.kind.orchestrator_code for each in told]

    def closed(self, state: RecoveryState) -> None:
        recovery = Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, state=state)
        self.records = [JournalRecord(recovery, False, 7, 1, close_time=self.now)]


def test_instance_is_told_of_once_as_suspect_and_once_as_failed() -> None:
    watch = Watch()

    assert watch.sees(SUSPECT) == ["UnreachableMaster"]
    assert watch.sees(SUSPECT) == []
    assert watch.sees(FINDING) == ["DeadMaster"]
    assert watch.sees(replace(FINDING, kind=FindingKind.DEAD_PRIMARY_AND_SOME_REPLICAS)) == []
    assert watch.sees() == []
    assert watch.sees(SUSPECT) == []


def test_finding_that_nothing_is_done_about_is_no_detection() -> None:
    assert Watch().sees(replace(FINDING, calls_for_recovery=False)) == []


def test_detection_ends_after_its_period() -> None:
    watch = Watch()
    watch.sees(FINDING)

    assert watch.sees(FINDING, after=HOUR - SECOND) == []
    assert watch.sees(FINDING) == ["DeadMaster"]


def test_successful_recovery_ends_a_detection() -> None:
    watch = Watch()
    watch.sees(FINDING)
    watch.sees(FINDING)
    watch.closed(RecoveryState.FAILED)
    assert watch.sees(FINDING) == []
    watch.closed(RecoveryState.SUCCEEDED)
    assert watch.sees(FINDING) == [], "the news is on its way"
    assert watch.sees() == []

    assert watch.sees(FINDING) == ["DeadMaster"]
    assert watch.sees(FINDING) == [], "that recovery is older than this detection"


def test_acknowledgement_ends_a_detection() -> None:
    watch = Watch()
    watch.sees(FINDING)
    watch.closed(RecoveryState.FAILED)
    watch.now += SECOND
    seen = replace(watch.records[0].recovery, acknowledgement=Acknowledgement("me", "seen", watch.now))
    watch.records = [replace(watch.records[0], recovery=seen)]

    assert watch.sees(FINDING) == ["DeadMaster"]


def test_new_leader_tells_what_its_predecessor_had_no_time_for() -> None:
    watch = Watch()

    assert watch.sees(FINDING, leads=False) == []
    assert watch.sees(FINDING, leads=True) == ["DeadMaster"]


def test_new_leader_does_not_tell_again_what_its_predecessor_told() -> None:
    watch = Watch()
    watch.sees(FINDING, leads=False)
    watch.sees(FINDING, leads=False, after=2 * SECOND)

    assert watch.sees(FINDING, leads=True) == []


def test_detection_that_nobody_led_for_is_told_by_the_next_leader() -> None:
    watch = Watch()
    for _ in range(60):
        assert watch.sees(FINDING, leads=False, led=False) == []

    assert watch.sees(FINDING) == ["DeadMaster"]


def test_detection_whose_hooks_were_not_called_is_told_again() -> None:
    watch = Watch()
    watch.sees(FINDING)
    watch.detections.record_hooks_interrupted(FINDING)

    assert watch.sees(FINDING) == ["DeadMaster"]


def test_veto_lasts_until_hooks_have_ended_well() -> None:
    watch = Watch()
    assert watch.detections.why_hooks_block(FINDING) == "its detection hooks are still running"
    watch.sees(FINDING)
    assert watch.detections.why_hooks_block(FINDING) == "its detection hooks are still running"
    watch.detections.record_hooks_ended(FINDING, "hook x failed")
    assert watch.detections.why_hooks_block(FINDING) == "hook x failed"
    watch.detections.record_hooks_ended(FINDING)
    assert watch.detections.why_hooks_block(FINDING) == ""


def test_hooks_that_vetoed_are_asked_again_after_pauses_that_grow() -> None:
    watch = Watch()
    watch.sees(FINDING)
    watch.detections.record_hooks_ended(FINDING, "hook x failed", refused_at=watch.now)
    assert watch.sees(FINDING, after=4 * SECOND) == []
    assert watch.sees(FINDING) == ["DeadMaster"]
    watch.detections.record_hooks_ended(FINDING, "hook x failed", refused_at=watch.now)
    assert watch.sees(FINDING, after=9 * SECOND) == []
    assert watch.sees(FINDING) == ["DeadMaster"]
    watch.detections.record_hooks_ended(FINDING)
    assert watch.detections.why_hooks_block(FINDING) == ""
    assert watch.sees(FINDING, after=HOUR / 2) == []


@pytest.mark.parametrize(
    ("kind", "word"),
    [
        (FindingKind.DEAD_PRIMARY, "master"),
        (FindingKind.UNREACHABLE_PRIMARY, "master"),
        (FindingKind.UNREACHABLE_CO_PRIMARY, "co-master"),
        (FindingKind.UNREACHABLE_INTERMEDIATE, "intermediate-master"),
    ],
)
def test_hook_is_told_of_the_finding(kind: FindingKind, word: str) -> None:
    fleet = snapshot(primary(), replica("a", 110), replica("b", 90))

    call = build_detection_call(
        hook(POINT, "page"), replace(FINDING, kind=kind, description="it is dead"), fleet, "node1", 7
    )

    assert call.facts.instance_type == word
    assert (call.facts.description, call.facts.recovery.recovery_id) == ("it is dead", "")
    assert [key.host for key in call.facts.replicas] == ["a", "b"]
    assert call.facts.recovery.fencing_token == 7


async def test_nothing_waits_for_detection_hooks() -> None:
    companion = FakeCompanion()
    companion.hanging = {"on_failure_detection/page"}
    async with running(
        Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, hook(POINT, "page")))
    ) as node:
        node.find()
        assert (await node.closed()).state is RecoveryState.SUCCEEDED
        await quiet(node)
        assert [call.hook.name for call in companion.calls] == ["page"]


async def test_hooks_of_a_detection_are_called_in_order_until_one_aborts() -> None:
    companion = FakeCompanion()
    companion.failing = {"on_failure_detection/a": 1, "on_failure_detection/b": 2, "on_failure_detection/c": 1}
    hooks = (
        hook(POINT, "a", OnFailure.WARN),
        hook(POINT, "b", OnFailure.RETRY),
        hook(POINT, "c"),
        hook(POINT, "d"),
    )
    async with running(Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, *hooks))) as node:
        node.find()
        await eventually(lambda: len(companion.calls) == 5, within=20)
        await quiet(node)
    assert [(call.hook.name, call.attempt) for call in companion.calls] == [
        ("a", 1),
        ("b", 1),
        ("b", 2),
        ("b", 3),
        ("c", 1),
    ]


async def test_hook_that_may_veto_keeps_the_recovery_from_being_begun() -> None:
    companion = FakeCompanion()
    companion.hanging = {"on_failure_detection/page"}
    companion.failing = {"on_failure_detection/page": 1}
    both = side_effect_handlers(companion, hook(POINT, "page"), detection_may_veto=True)
    async with running(Node(dead_primary(), side_effect_handlers=both)) as node:
        node.find()
        await eventually(lambda: companion.calls, within=5)
        await quiet(node)
        assert [each.blocker for each in node.app.blocked("")] == [BlockerKind.DETECTION_HOOK]
        companion.hanging.clear()
        await eventually(lambda: "exit code 1" in node.app.blocked("")[0].reason, within=5)
        await quiet(node)
        assert not node.consensus.records


async def test_hook_that_may_veto_is_no_obstacle_before_a_failure() -> None:
    both = side_effect_handlers(FakeCompanion(), hook(POINT, "page"), detection_may_veto=True)
    async with running(Node(dead_primary(), side_effect_handlers=both)) as node:
        assert not node.app.gates_ahead(primary(), FINDING.observation)


async def test_hook_that_may_veto_and_does_not_lets_the_recovery_begin() -> None:
    companion = FakeCompanion()
    both = side_effect_handlers(companion, hook(POINT, "page"), detection_may_veto=True)
    async with running(Node(dead_primary(), side_effect_handlers=both)) as node:
        node.find()
        assert (await node.closed()).state is RecoveryState.SUCCEEDED


async def test_node_that_does_not_lead_calls_nobody() -> None:
    companion = FakeCompanion()
    node = Node(dead_primary(), side_effect_handlers=side_effect_handlers(companion, hook(POINT, "page")))
    node.lease.lose()
    async with running(node):
        node.find()
        await quiet(node)
    assert not companion.calls
