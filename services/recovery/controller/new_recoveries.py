"""Builds the `Recovery` value for a new automatic or requested recovery. Nothing is stored or started here."""

import uuid
from copy import replace
from datetime import datetime, timedelta
from typing import Any

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRequest
from services.recovery.core.model.finding import Finding, GateState
from services.recovery.core.model.plan import Loss
from services.recovery.core.model.recovery import AUTOMATIC, NO_OPTIONS, PhaseTiming, Recovery, RecoveryOptions
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.procedures.engine.planning import with_target
from services.recovery.core.procedures.promotion.outage import estimate_failure_time
from services.recovery.core.rules.decision.decision import Action, Row
from services.shared.runtime.clock import utc_now
from services.shared.runtime.system import new_uuid
from services.shared.runtime.telemetry.trace_context import running_span
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster


def recovery_of_finding(
    node: RecoveryNode, finding: Finding, gates: tuple[GateState, ...], recovery_id: str = "", started_by: str = ""
) -> Recovery:
    """Return a new recovery for a problem that analysis has found; without an ID and a requester, an automatic one.

    `gates` are the states of the recovery's preconditions, which are kept in its record.
    """
    snapshot = node.state.snapshot
    failed, now = snapshot.instances.get(finding.instance), utc_now()
    assert finding.recovery is not None
    return _new(
        node,
        finding.recovery,
        finding.cluster_id,
        finding.instance,
        recovery_id=recovery_id,
        started_by=started_by,
        cluster_alias=node.state.stable_alias(finding.cluster_id, finding.cluster_alias),
        failed_server_uuid=finding.server_uuid,
        orchestrator_code=finding.kind.orchestrator_code,
        detect_time=finding.detect_time,
        phases=phases_until_start(finding, failed, now),
        failure_time=estimate_failure_time(failed, finding, snapshot) if finding.recovery.counts_as_promotion else None,
        description=finding.description,
        gates=gates,
    )


def requested_recovery(
    node: RecoveryNode, cluster: Cluster, primary: Instance, kind: RecoveryKind, options: RecoveryOptions, **origin: str
) -> Recovery:
    """Return a recovery, not yet started, for an operator's switchover or forced failover.

    `origin` has the fields `recovery_id` and `started_by`.
    """
    finding = node.state.findings.get(primary.key)
    return _new(
        node,
        kind,
        cluster.cluster_id,
        primary.key,
        cluster_alias=node.state.stable_alias(cluster.cluster_id, cluster.alias),
        failed_server_uuid=primary.server_uuid,
        orchestrator_code=finding.kind.orchestrator_code if finding is not None else "",
        detect_time=None,
        failure_time=estimate_failure_time(primary, finding, node.state.snapshot) if kind.begins_with_freeze else None,
        options=options,
        **origin,
    )


def adoption(
    node: RecoveryNode, record: ClusterRecord, successor: Instance, loss: Loss, owner: str, reason: str
) -> Recovery:
    """Return the journal record for a promotion that an operator has made by hand, as a forced failover."""
    now, outcome = utc_now(), "declared the primary by an operator"
    return _new(
        node,
        RecoveryKind.FORCED_TAKEOVER,
        record.cluster_id,
        record.endpoint,
        started_by=owner,
        cluster_alias=node.state.alias_of(record),
        failed_server_uuid=record.server_uuid,
        successor=successor.key,
        successor_server_uuid=successor.server_uuid,
        loss=loss,
        detect_time=None,
        options=RecoveryOptions(
            successor.key, reason=reason, skip_hooks=not node.policies.allows_changes(record.cluster_id, successor.key)
        ),
        steps=tuple(
            Step(number, kind, successor.key, state=StepState.DONE, start_time=now, outcome=outcome)
            for number, kind in enumerate((StepKind.CHOOSE, StepKind.PROMOTE), start=1)
        ),
        expected_version=record.version,
    )


def requested_change(node: RecoveryNode, plan: ChangePlan, request: ChangeRequest) -> Recovery:
    cluster = node.state.snapshot.clusters.get(plan.cluster_id)
    return _new(
        node,
        RecoveryKind.TOPOLOGY_CHANGE,
        plan.cluster_id,
        plan.instance,
        recovery_id=request.request_id,
        started_by=request.owner or "operator",
        cluster_alias=cluster.alias if cluster is not None else "",
        change=plan,
        is_routine=plan.kind is ChangeKind.PURGE_BINARY_LOGS,
    )


def recovery_of_action(node: RecoveryNode, action: Action, gates: tuple[GateState, ...]) -> Recovery:
    """Return a new automatic recovery for an action that the rules have chosen; `gates` are its preconditions.

    The journal accepts the recovery only if the cluster record has not changed in the meantime.
    """
    finding = action.finding
    record = node.state.primaries.get(finding.cluster_id)
    recovery = recovery_of_finding(node, finding, gates)
    if not action.is_reported and not recovery.kind.counts_as_promotion:
        recovery = replace(recovery, orchestrator_code="", detect_time=recovery.start_time)
    if not action.is_reported and record is not None:  # The cluster may have been named since it was published.
        recovery = replace(recovery, cluster_alias=node.state.alias_of(record))
    if action.row is Row.REWIND:
        recovery = replace(recovery, rewound=node.agents.tails()[action.server])
    if action.target is not None or action.options != NO_OPTIONS:
        cluster = node.cluster(finding.cluster_id, node.state.snapshot)
        recovery = with_target(replace(recovery, options=action.options), action.target, cluster)
    return replace(recovery, expected_version=record.version if record is not None else None)


def requested_attachment(
    node: RecoveryNode, kind: RecoveryKind, primary: ClusterRecord, server: Instance, **origin: str
) -> Recovery:
    """Return a recovery, not yet started, that rejoins or rebuilds `server` as a replica at an operator's request.

    `primary` is the record of the cluster. `origin` has the fields `recovery_id` and `started_by`.
    """
    recovery = _new(
        node,
        kind,
        primary.cluster_id,
        server.key,
        cluster_alias=node.state.alias_of(primary),
        failed_server_uuid=server.server_uuid,
        **origin,
    )
    recovery = with_target(recovery, primary.endpoint, node.cluster(primary.cluster_id))
    return replace(recovery, successor_server_uuid=primary.server_uuid)  # Another server may have its address by now.


def _new(
    node: RecoveryNode,
    kind: RecoveryKind,
    cluster_id: str,
    failed: InstanceKey,
    *,
    recovery_id: str = "",
    started_by: str = "",
    **facts: Any,
) -> Recovery:
    now, request = utc_now(), running_span()
    recovery_id = recovery_id or str(new_uuid())
    return Recovery(
        recovery_id,
        kind,
        cluster_id,
        failed,
        started_by=started_by or AUTOMATIC,
        start_time=now,
        node=node.name,
        trace_id=uuid.UUID(recovery_id).hex if request is None else f"{request.trace_id:032x}",
        parent_span_id="" if request is None else f"{request.span_id:016x}",
        **{"detect_time": now, **facts},
    )


def phases_until_start(finding: Finding, failed: Instance | None, now: datetime) -> tuple[PhaseTiming, ...]:
    """Return how long it took to confirm a failure and to decide on its recovery, for the recovery's timing report.

    `confirm` lasts from the last probe of the failed server to the newest evidence in `finding`, and `decide` from then
    until `now`. The result is empty if the time of the evidence is not known.
    """
    evidence = finding.evidence_time
    if evidence is None:
        return ()
    probed = failed.reading.last_checked_time if failed is not None else None
    confirm = max(evidence - probed, timedelta()) if probed is not None else timedelta()
    return PhaseTiming("confirm", confirm), PhaseTiming("decide", max(now - evidence, timedelta()))
