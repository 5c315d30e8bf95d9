"""Calls the operator's failure detection hooks, once for each detected failure, while this node is the Raft leader.

A recovery does not wait for these hooks, unless they are configured to veto it: then it starts only after they have
succeeded.
"""

import asyncio
import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Final, NoReturn

from services.recovery.controller.node import RecoveryNode, await_valid_lease
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.hooks import Hook, HookOutcome, HookPoint
from services.recovery.core.rules.decision.detections import Detections, build_detection_call
from services.shared.runtime.clock import utc_now

log = logging.getLogger(__name__)

PERIOD: Final = timedelta(hours=1)
"""How long the operator's detection hooks are not called again for the same failure."""


class DetectionHooks:
    """Calls the operator's failure detection hooks for the problems (findings) that analysis reports."""

    def __init__(self, node: RecoveryNode, ended: Callable[[], None]) -> None:
        """Create the component; `ended` is called whenever the hooks of a detection have ended."""
        self._node = node
        self._hooks = node.side_effects.hooks.at(HookPoint.ON_FAILURE_DETECTION)
        self._may_veto = node.side_effects.hooks.detection_may_veto and bool(self._hooks)
        self._ended = ended
        self._detections = Detections(PERIOD)
        self._due: asyncio.Queue[Finding] = asyncio.Queue()

    def reconcile(self) -> None:
        state, now = self._node.state, utc_now()
        if not self._hooks or not state.ready_in_part:
            return
        leads, led = self._node.may_act, bool(state.leadership.leader)
        detections = self._detections.update(
            state.findings.values(), state.journal.records.values(), now, leads=leads, led=led
        )
        for finding in detections:
            self._due.put_nowait(finding)

    def refusal(self, finding: Finding) -> str:
        """Return why hooks block the recovery of a finding; empty if they do not."""
        return self._detections.why_hooks_block(finding) if self._may_veto else ""

    async def run(self) -> NoReturn:
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._call_hooks(await self._due.get(), tasks))
        raise AssertionError("the loop ends by being cancelled only")

    async def _call_hooks(self, finding: Finding, tasks: asyncio.TaskGroup) -> None:
        try:
            problem = await self._called(finding, tasks)
            self._detections.record_hooks_ended(finding, problem, utc_now() if self._may_veto else None)
        except LeaseLost as lost:
            log.info(
                "recovery.detection_hooks_interrupted", extra={"instance": str(finding.instance), "problem": str(lost)}
            )
            self._detections.record_hooks_interrupted(finding)
        self._ended()

    async def _called(self, finding: Finding, tasks: asyncio.TaskGroup) -> str:
        """Call the detection hooks in order; return the error of the first that fails and aborts, else empty."""
        for hook in self._hooks:
            if hook.background:
                tasks.create_task(self._tried_in_background(hook, finding))
                continue
            outcome = await self._tried(hook, finding)
            if not outcome.succeeded and hook.aborts:
                return f"hook {hook.subject} failed: {outcome.text}"
        return ""

    async def _tried_in_background(self, hook: Hook, finding: Finding) -> None:
        try:
            await self._tried(hook, finding)
        except LeaseLost as lost:
            log.info(
                "recovery.detection_hooks_interrupted", extra={"instance": str(finding.instance), "problem": str(lost)}
            )

    async def _tried(self, hook: Hook, finding: Finding) -> HookOutcome:
        outcome = HookOutcome(False, "it was not called")
        for attempt in range(1, hook.max_attempts + 1):
            await asyncio.sleep(hook.compute_pause(attempt).total_seconds())
            guard = self._node.lease.guard()
            if guard is None:
                raise LeaseLost("the lease expired before the hook was called")
            await await_valid_lease(guard)
            call = build_detection_call(hook, finding, self._node.state.snapshot, self._node.name, guard.token, attempt)
            outcome = await self._node.side_effects.call(call)
            facts = {"hook": hook.subject, "instance": str(finding.instance), "cluster": finding.cluster_id}
            detail = {"attempt": attempt, "succeeded": outcome.succeeded, "outcome": outcome.text}
            log.info("recovery.detection_hook_done", extra={**facts, **detail, "fencing_token": guard.token})
            if outcome.succeeded:
                break
        return outcome
