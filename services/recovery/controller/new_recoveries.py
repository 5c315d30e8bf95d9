"""Creates the records of new recoveries: for a finding, a request, or a server that came back. Nothing is started."""

from __future__ import annotations

import uuid
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.change import ChangePlan, ChangeRequest
from services.recovery.core.model.finding import Finding, GateState, PublishedPrimary
from services.recovery.core.model.plan import AcknowledgedTransactions, ExtraTransactions, Loss, LossState
from services.recovery.core.model.recovery import AUTOMATIC, PhaseTiming, Record, Recovery, Terms
from services.recovery.core.model.step import RecoveryKind
from services.shared.runtime.clock import utc_now
from services.shared.runtime.system import new_uuid
from services.shared.runtime.trace_context import running_span
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster


def recovery_of_finding(
    node: RecoveryNode, finding: Finding, gates: tuple[GateState, ...], recovery_id: str = "", started_by: str = ""
) -> Recovery:
    """Return a new recovery for a finding; without an ID and a requester, an automatic one."""
    failed, now = node.state.snapshot.instances.get(finding.instance), utc_now()
    assert finding.recovery is not None
    return _new(
        node,
        finding.recovery,
        finding.cluster_id,
        finding.instance,
        recovery_id=recovery_id,
        started_by=started_by,
        cluster_alias=node.state.lasting_alias(finding.cluster_id, finding.cluster_alias),
        failed_server_uuid=finding.server_uuid,
        orchestrator_code=finding.orchestrator_code,
        detect_time=finding.detect_time,
        phases=phases_until_start(finding, failed, now),
        description=finding.description,
        gates=gates,
    )


def requested_recovery(
    node: RecoveryNode, cluster: Cluster, primary: Instance, kind: RecoveryKind, terms: Terms, **origin: str
) -> Recovery:
    """Return a new switchover or forced failover; `origin` is its `recovery_id` and `started_by`."""
    finding = node.state.findings.get(primary.key)
    return _new(
        node,
        kind,
        cluster.cluster_id,
        primary.key,
        cluster_alias=node.state.lasting_alias(cluster.cluster_id, cluster.alias),
        failed_server_uuid=primary.server_uuid,
        orchestrator_code=finding.orchestrator_code if finding is not None else "",
        detect_time=None,
        terms=terms,
        **origin,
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
    )


def fence_of_former(node: RecoveryNode, primary: PublishedPrimary, former: Instance) -> Recovery:
    return _new(
        node,
        RecoveryKind.FORMER_PRIMARY,
        primary.cluster_id,
        former.key,
        cluster_alias=primary.alias,
        failed_server_uuid=former.server_uuid,
        successor=primary.endpoint,
        successor_server_uuid=primary.server_uuid,
        loss=_acknowledged_until_replaced(node, former),
    )


def attachment(
    node: RecoveryNode,
    kind: RecoveryKind,
    primary: PublishedPrimary,
    former: Instance,
    *,
    recovery_id: str = "",
    started_by: str = AUTOMATIC,
) -> Recovery:
    """Return a new rejoin or rebuild."""
    fence, extra = fence_of_former(node, primary, former), _known_errant(node, former)
    identified = replace(fence, recovery_id=recovery_id or fence.recovery_id)
    return replace(identified, kind=kind, started_by=started_by, extra=extra)


def reopening(node: RecoveryNode, primary: PublishedPrimary) -> Recovery:
    return _new(
        node,
        RecoveryKind.RESTARTED_PRIMARY,
        primary.cluster_id,
        primary.endpoint,
        cluster_alias=primary.alias,
        failed_server_uuid=primary.server_uuid,
    )


def reconciliation(node: RecoveryNode, primary: PublishedPrimary) -> Recovery:
    return replace(reopening(node, primary), kind=RecoveryKind.RECONCILE, expected_epoch=primary.epoch)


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


def _known_errant(node: RecoveryNode, former: Instance) -> ExtraTransactions | None:
    """Return the latest classification of a former primary's errant transactions since it was replaced."""
    records = [
        record
        for record in _records_of(node, former)
        if record.recovery.extra is not None or record.recovery.counts_as_promotion
    ]
    newest = max(records, key=lambda record: record.log_index, default=None)
    return newest.recovery.extra if newest is not None else None


def _acknowledged_until_replaced(node: RecoveryNode, former: Instance) -> Loss:
    """Return what the failover that replaced a primary recorded about its acknowledged transactions."""
    replaced = (record for record in _records_of(node, former) if record.recovery.counts_as_promotion)
    newest = max(replaced, key=lambda record: record.log_index, default=None)
    loss = newest.recovery.loss if newest is not None else None
    return Loss(LossState.UNKNOWN, acknowledged=loss.acknowledged if loss is not None else AcknowledgedTransactions())


def _records_of(node: RecoveryNode, former: Instance) -> list[Record]:
    """Return the records of a server since it was last attached: earlier ones do not describe its transactions."""
    records = [
        record for record in node.state.records.values() if record.recovery.failed_server_uuid == former.server_uuid
    ]
    attached = (record for record in records if record.recovery.kind.attaches and record.recovery.state.promoted)
    since = max((record.close_time for record in attached if record.close_time), default=None)
    return [record for record in records if since is None or record.close_time is None or record.close_time > since]


def phases_until_start(finding: Finding, failed: Instance | None, now: datetime) -> tuple[PhaseTiming, ...]:
    """Return the durations of the phases before a recovery starts, as far as the finding's evidence shows them.

    `confirm` lasts from the last probe of the failed instance to the newest evidence, `decide` from there to now. The
    time before the last probe (`suspect`) is not in the evidence.
    """
    evidence = finding.evidence_time
    if evidence is None:
        return ()
    probed = failed.reading.last_checked_time if failed is not None else None
    confirm = max(evidence - probed, timedelta()) if probed is not None else timedelta()
    return PhaseTiming("confirm", confirm), PhaseTiming("decide", max(now - evidence, timedelta()))
