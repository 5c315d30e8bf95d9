"""Requests for the recovery that a finding calls for, and for its cancellation."""

from collections.abc import Callable
from copy import replace

from services.recovery.controller.new_recoveries import (
    recovery_of_finding,
)
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.recoveries import Recoveries
from services.recovery.controller.requests.base import RequestHandler, candidate_reasons
from services.recovery.core.model import advised
from services.recovery.core.model.errors import (
    LeaseLost,
    NoActionableFinding,
    NoPromotionCandidate,
    RecoveryOpen,
    TooLateToCancel,
)
from services.recovery.core.model.finding import Finding, GateState
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import (
    UNCONDITIONAL,
    Precondition,
    Recovery,
    RecoveryOptions,
)
from services.recovery.core.rules.decision.directory import (
    mark_passive_co_primary,
    why_superseded,
)
from services.shared.runtime.errors import (
    DependencyUnavailable,
    RecoveryUnknown,
)
from services.shared.topology.key import InstanceKey


class FindingRequests(RequestHandler):
    """Starts the recovery of a failed server, or cancels a recovery."""

    def __init__(
        self, node: RecoveryNode, recoveries: Recoveries, gates: Callable[[Finding], tuple[GateState, ...]]
    ) -> None:
        super().__init__(node, recoveries)
        self._gates = gates

    async def start(
        self,
        failed: InstanceKey,
        request_id: str,
        options: RecoveryOptions,
        owner: str,
        expected: Precondition = UNCONDITIONAL,
    ) -> Recovery:
        """Start the requested recovery of an instance; return it once the journal has recorded its start."""
        if (known := await self._recoveries.requested(request_id, expected.request_digest)) is not None:
            return known
        self._node.require_lease()
        failed = self._state.snapshot.known_as(failed)
        epoch = self._require_epoch(str(failed), expected.epoch)
        finding, planned = await self.plan_for_finding(failed, options)
        options = self._bind(planned, options, expected)
        recovery = recovery_of_finding(self._node, finding, self._gates(finding), request_id, owner)
        return await self._start(replace(recovery, options=options), epoch, expected)

    async def plan_for_finding(self, failed: InstanceKey, options: RecoveryOptions) -> tuple[Finding, Plan]:
        """Return the actionable finding of a server, and the plan of its recovery; changes nothing."""
        failed = self._state.snapshot.known_as(failed)
        finding = self._state.findings.get(failed)
        if finding is not None:
            finding = mark_passive_co_primary(
                finding, self._state.snapshot, self._state.primaries.get(finding.cluster_id)
            )
            self._policies.require(finding.cluster_id, failed, finding.recovery)
        if finding is None or not finding.actionable or finding.recovery is None:
            raise NoActionableFinding(str(failed), self._why_not(failed, finding))
        superseded = why_superseded(finding, self._state.snapshot, self._state.primaries.get(finding.cluster_id))
        if superseded:
            raise NoActionableFinding(str(failed), superseded)
        running = self._state.journal.open_recovery(finding.cluster_id)
        if running is not None and not running.kind.attaches:
            raise RecoveryOpen(finding.cluster_id, running.recovery_id)
        situation = replace(self._node.situation(failed), kind=finding.recovery, options=options)
        _, planned = await self._confirmed_dry_run(situation)
        if planned.successor is None:
            raise NoPromotionCandidate(str(failed), planned.refusal_reason, candidate_reasons(planned))
        return finding, planned

    def _why_not(self, failed: InstanceKey, finding: Finding | None) -> str:
        """Return the message that explains to an operator why the requested recovery of a server cannot start."""
        if finding is None:
            return "no failure is confirmed"
        known, way_out = self._policies.topology().instances.get(failed), finding.advice.text or "a person"
        if known is not None and known.reading.last_seen_time is None:
            way_out = f"{advised.failover(failed).text}, if it was the primary: it was never reached"
        return f"no recovery exists for {finding.kind.code}; to resolve it: {way_out}"

    async def cancel(self, recovery_id: str, owner: str, reason: str) -> Recovery:
        """Roll back a recovery; return it once the rollback has begun."""
        record = self._state.journal.records.get(recovery_id)
        if record is None:
            raise RecoveryUnknown(recovery_id)
        if not record.open:
            raise TooLateToCancel(recovery_id, "it has ended")
        self._node.require_lease()
        self._policies.require(record.recovery.cluster_id)
        try:
            return await self._recoveries.cancel(recovery_id, f"{owner}: {reason}" if reason else owner)
        except LeaseLost as error:
            raise DependencyUnavailable("recovery", str(error)) from None
