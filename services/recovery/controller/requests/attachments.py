"""Requests for a rejoin or a rebuild."""

import asyncio
from copy import replace

from services.recovery.controller.new_recoveries import (
    requested_attachment,
)
from services.recovery.controller.recoveries import HOUSEKEEPING_S
from services.recovery.controller.requests.base import READ_AGAIN_S, RequestHandler, is_refused
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.errors import (
    GoalReached,
    PlanRefused,
    RecoveryOpen,
)
from services.recovery.core.model.operations import Clone
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.recovery import (
    AUTOMATIC,
    NO_OPTIONS,
    UNCONDITIONAL,
    Precondition,
    Recovery,
    RecoveryOptions,
)
from services.recovery.core.model.servers.inventory import describe_restart_risk, why_not_cloned
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.durability.acknowledgers import describe_lost_acknowledgers
from services.recovery.core.procedures.durability.reconcile import must_reconcile_before_copy
from services.recovery.core.procedures.repair.rebuild import needs_backup
from services.shared.registry.items import Scope
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.drift import drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


class AttachmentRequests(RequestHandler):
    """Plans and starts the recoveries that make a server a replica of the primary."""

    async def start_rejoin(
        self,
        instance: InstanceKey,
        request_id: str,
        owner: str,
        expected: Precondition = UNCONDITIONAL,
        reason: str = "",
    ) -> Recovery:
        """Start making a returned server a replica of the primary; return the recovery once it is in the journal."""
        if (known := await self._recoveries.requested(request_id, expected.request_digest)) is not None:
            return known
        self._node.require_lease()
        epoch = self._require_epoch(str(instance), expected.epoch)
        server = self._instance(instance)
        self._policies.require(server.cluster_id, server.key)
        primary = self._state.primaries.get(server.cluster_id)
        planned = await self.plan_rejoin(server.key)
        options = self._bind(planned, RecoveryOptions(reason=reason), expected)
        running = self._running_attachment(server.cluster_id, server.key)
        if running is not None and running.kind is RecoveryKind.REJOIN:
            return running
        # Errant transactions can be classified only after it is read-only, so the recovery decides about them.
        if primary is None or planned.refusal not in (None, PlanRefusal.QUARANTINED):
            raise PlanRefused(str(server.key), planned.refusal or PlanRefusal.PRIMARY_NOT_FOUND, planned.refusal_reason)

        async def plan_as_discovered() -> Plan:
            return self._dry_run(replace(self._node.situation(server.key), kind=planned.kind, target=primary.endpoint))

        # The recovery plans with the settings that discovery has, and an operator may have just corrected one.
        await self._node.confirmed(
            server.cluster_id, plan_as_discovered, lambda stale: stale.refusal is PlanRefusal.NOWHERE_TO_RELOCATE
        )
        recovery = requested_attachment(
            self._node, planned.kind, primary, server, recovery_id=request_id, started_by=owner
        )
        return await self._start(_with_options(recovery, options), epoch, expected)

    async def plan_rejoin(self, instance: InstanceKey) -> Plan:
        """Return the plan for making a returned server a replica of the primary; changes nothing."""
        planned = await self.plan(instance, RecoveryKind.REJOIN)
        is_primary = self._node.cluster(planned.cluster_id).role_of(planned.failed) is Role.PRIMARY
        is_rejoining = self._running_attachment(planned.cluster_id, planned.failed) is not None
        if planned.refusal is PlanRefusal.NOTHING_TO_DO and not (is_primary or is_rejoining):
            raise GoalReached(str(planned.failed), planned.refusal_reason)
        return planned

    async def start_rebuild(
        self,
        instance: InstanceKey,
        cluster: str,
        request_id: str,
        owner: str,
        expected: Precondition = UNCONDITIONAL,
        *,
        primary_donor: bool = False,
        reason: str = "",
    ) -> Recovery:
        """Start rebuilding a server as a replica in `cluster` (empty: its own); return the registered recovery.

        If primacy is already rebuilding that server by itself, the result is that recovery.
        """
        if (known := await self._recoveries.requested(request_id, expected.request_digest)) is not None:
            return known
        self._node.require_lease()
        epoch = self._require_epoch(cluster or str(instance), expected.epoch)
        server, deadline_s = self._instance(instance), monotonic_s() + HOUSEKEEPING_S
        cluster_id = self._state.cluster_of(cluster) or server.cluster_id
        self._policies.require(cluster_id, server.key)
        if self._policies.policy(server.cluster_id).scope_of("mode") == Scope(server.cluster_id):
            self._policies.require(server.cluster_id, server.key)  # The cluster that it leaves has a mode of its own.
        await self._wait_for_durability(cluster_id, server.key, deadline_s)
        if (running := self._automatic_rebuild(cluster_id, server.key, primary_donor)) is not None:
            return running
        wait_s = deadline_s - monotonic_s()
        planned = await self.plan_rebuild(instance, cluster, primary_donor=primary_donor)
        if planned.refusal is not None:
            raise PlanRefused(str(server.key), planned.refusal, planned.refusal_reason)
        primary = self._state.primaries[cluster_id]
        recovery = requested_attachment(
            self._node, planned.kind, primary, server, recovery_id=request_id, started_by=owner
        )
        options = self._bind(planned, RecoveryOptions(primary_donor=primary_donor, reason=reason), expected)
        try:
            return await self._start(_with_options(recovery, options), epoch, expected, wait_s)
        except RecoveryOpen:
            if (running := self._automatic_rebuild(cluster_id, server.key, primary_donor)) is None:
                raise
            return running

    def _running_attachment(self, cluster_id: str, server: InstanceKey) -> Recovery | None:
        """Return the rejoin or rebuild of a server. One that has ended does not count, even if it is still open."""
        running = self._state.journal.open_recovery(cluster_id)
        is_attaching = running and running.kind.attaches and running.failed == server and running.end_time is None
        return running if is_attaching else None

    def _automatic_rebuild(self, cluster_id: str, server: InstanceKey, primary_donor: bool) -> Recovery | None:
        if primary_donor or (running := self._running_attachment(cluster_id, server)) is None:
            return None  # An automatic rebuild may copy a replica, which `primary_donor` rules out.
        return running if (running.kind, running.started_by) == (RecoveryKind.REBUILD, AUTOMATIC) else None

    async def _wait_for_durability(self, cluster_id: str, copied: InstanceKey, deadline_s: float) -> None:
        """Delay the rebuild of `copied` while a change of semi-synchronous settings is pending, until `deadline_s`.

        That change has priority, and would otherwise cancel the rebuild after the server's data has been deleted.
        """
        while monotonic_s() < deadline_s and (record := self._state.primaries.get(cluster_id)) is not None:
            known = self._node.primary_situation(record, automatic=True)
            if not must_reconcile_before_copy(known, copied) or self._policies.why_not_reconciled(known.primary):
                break
            await asyncio.sleep(READ_AGAIN_S)
        await self._recoveries.wait_for_housekeeping(cluster_id, deadline_s - monotonic_s())

    async def plan_rebuild(self, instance: InstanceKey, cluster: str, *, primary_donor: bool = False) -> Plan:
        """Return the plan for replacing a server's data with a copy and making it a replica; changes nothing."""
        own = self._instance(instance).cluster_id
        cluster_id = self._state.cluster_of(cluster) or own
        if cluster_id != own and own in self._state.primaries:
            reason = (
                f"{instance} belongs to another cluster than {cluster}; if that was its standby:"
                " set it as a standby again, with --rebuild"
            )
            raise PlanRefused(str(instance), PlanRefusal.VETO, reason)

        async def plan_copy() -> Plan:
            situation = await self._refresh(self._instance(instance))
            return await self._plan_copy(situation.with_options(primary_donor=primary_donor), cluster_id)

        return await self._node.confirmed(cluster_id, plan_copy, is_refused)

    async def plan_rebuild_as_member(self, server: Instance, record: ClusterRecord) -> Plan:
        """Plan the rebuild of an outside server as if it were a detached, read-only member of this cluster."""
        member = replace(server, cluster_id=record.cluster_id, read_only=True, channels=())
        situation = self._node.primary_situation(record)
        return await self._plan_copy(replace(situation.with_readings([member]), failed=server.key), record.cluster_id)

    async def _plan_copy(self, situation: Situation, cluster_id: str) -> Plan:
        cluster = self._node.cluster(cluster_id, situation.snapshot)  # A server that is being added has another one.
        situation = replace(situation, cluster=cluster, kind=RecoveryKind.REBUILD)
        plan, server = await self._plan_attachment(situation, None), situation.subject
        doubt = drift_text(cluster.drift_of(server), server.key) if needs_backup(server, cluster) else ""
        lost_protection = describe_lost_acknowledgers(cluster, [server.key])
        plan = replace(plan, loss=plan.loss.with_doubt(doubt), lost_protection=lost_protection)
        for step in plan.steps if plan.refusal is None else ():
            if step.source is not None and step.get_operations(Clone):
                tables = await self._node.executor.uncloned_tables(self._instance(step.source))
                if reason := why_not_cloned(tables):
                    return refuse_plan(situation, (), PlanRefusal.NOT_SUPPORTED, reason)
                return replace(plan, warning="; ".join(filter(None, (plan.warning, describe_restart_risk(tables)))))
        return plan


def _with_options(attachment: Recovery, options: RecoveryOptions) -> Recovery:
    return attachment if options == NO_OPTIONS else replace(attachment, options=options)
