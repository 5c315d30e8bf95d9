"""Requests for a topology change, such as re-pointing a replica.

A change runs exactly the steps of its plan. It is treated like a recovery: one at a time per cluster, resumed by the
next leader, and subject to the same policies.
"""

import asyncio
from copy import replace
from functools import partial
from typing import Final

from services.recovery.controller.new_recoveries import (
    requested_change,
)
from services.recovery.controller.recoveries import HOUSEKEEPING_S
from services.recovery.controller.requests.base import RequestHandler
from services.recovery.core.model.change import (
    ChangeKind,
    ChangePlan,
    ChangeRefusal,
    ChangeRefused,
    ChangeRequest,
    NothingToChange,
    Refused,
)
from services.recovery.core.model.cluster.starts import find_start
from services.recovery.core.model.recovery import (
    UNCONDITIONAL,
    Precondition,
    Recovery,
)
from services.recovery.core.procedures.changes.context import ChangeContext, group_servers_to_read
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.changes.server_changes import find_transactions_to_inject
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.errors import (
    InstanceUnknown,
)

_LONG_CHANGES: Final = (ChangeKind.ENABLE_CLUSTER_GTID, ChangeKind.DRAIN_CLIENTS)


class ChangeRequests(RequestHandler):
    """Plans and runs topology changes."""

    async def plan_change(self, request: ChangeRequest) -> ChangePlan:
        """Plan a topology change from new readings of the servers, without changing anything."""
        return await self._node.confirmed(
            self._instance(request.instance).cluster_id,
            partial(self._plan_change, request),
            lambda planned: planned.refusal not in (None, ChangeRefusal.NOTHING_TO_DO),
        )

    async def _plan_change(self, request: ChangeRequest) -> ChangePlan:
        instance = self._instance(request.instance)
        self._require_epoch(instance.cluster_id, request.expected_epoch)
        target = None if request.target is None else self._instance(request.target).key
        request, snapshot = replace(request, instance=instance.key, target=target), self._policies.topology()
        context = ChangeContext(self._node.cluster(instance.cluster_id, snapshot), request)
        for group in group_servers_to_read(context):
            read = await asyncio.gather(*(self._node.executor.read(member, settings=True) for member in group))
            context = replace(context, cluster=context.cluster.with_readings(read))
            for server in read:  # The change may set `read_only`, which hides how a MariaDB server has started.
                if start := find_start(server):
                    self._state.note_start(server.key, start)
        if request.kind is ChangeKind.INJECT_EMPTY:
            try:
                request = replace(request, gtid_set=str(find_transactions_to_inject(context)))
            except Refused:
                return plan_change(context)
        if request.kind is ChangeKind.ENABLE_CLUSTER_GTID:
            members = context.snapshot.members(instance.cluster_id)
            answers = await asyncio.gather(*(self._node.executor.details(request, member) for member in members))
            readiness = {member.key: answer.gtid_readiness for member, answer in zip(members, answers, strict=True)}
            return plan_change(replace(context, gtid_readiness=readiness))
        if request.kind is ChangeKind.PURGE_BINARY_LOGS:
            policy = self._policies.policy(instance.cluster_id, instance.key)
            request = replace(request, min_log_age=policy.purge_logs_older_than)
        details = await self._node.executor.details(request, context.snapshot.instances[instance.key])
        return plan_change(replace(context, details=details, copy=self._recoveries.running_copy(instance.cluster_id)))

    async def change(self, request: ChangeRequest, expected: Precondition = UNCONDITIONAL) -> Recovery:
        """Run a topology change, and return its record when it has ended.

        Enabling GTIDs in a cluster and draining clients take long, so they return as soon as they are registered.
        """
        known = await self._recoveries.requested(request.request_id, expected.request_digest)
        if known is not None and known.change is not None:
            return known
        self._node.require_lease()
        epoch = self.epoch_of(str(request.instance))
        plan = await self._plan_after_housekeeping(request)
        if not (plan.kind is ChangeKind.RELEASE_SERVER and self._policies.is_releasing(plan.cluster_id)):
            for key in sorted({step.instance for step in plan.steps if step.instance} or {plan.instance}):
                self._policies.require(plan.cluster_id, key)
        if plan.refusal is not None:
            facts = plan.refusal.name, str(plan.instance), plan.refusal_reason
            raise NothingToChange(*facts, plan) if plan.is_goal_reached else ChangeRefused(*facts)
        if expected.confirm is not None:
            expected.confirm(plan)
        recovery = requested_change(self._node, plan, request)
        recovery = replace(recovery, expected_epoch=epoch, request_digest=expected.request_digest)
        if plan.kind is ChangeKind.PURGE_BINARY_LOGS and (purged := await self._recoveries.purge_beside(recovery)):
            return purged
        if not plan.cluster_id:
            raise InstanceUnknown(str(plan.instance))
        self._state.journal.require_idle(plan.cluster_id)
        return await self._recoveries.request(recovery, until_end=request.kind not in _LONG_CHANGES, wait_s=0)

    async def ensure(self, request: ChangeRequest) -> str:
        """Run a topology change as a part of other work; return its error, or nothing once its goal is reached.

        An automatic recovery or an operator may have reached the goal since the caller read the server.
        """
        try:
            change = await self.change(request)
        except ChangeRefused as refused:
            if refused.refusal == ChangeRefusal.NOTHING_TO_DO.name:
                return ""
            raise
        return "" if change.state.succeeded else change.error or change.state.value

    async def _plan_after_housekeeping(self, request: ChangeRequest) -> ChangePlan:
        """Plan a topology change after short automatic work, such as a rejoin, has ended: it would outdate the plan."""
        cluster_id, deadline_s = self._instance(request.instance).cluster_id, monotonic_s() + HOUSEKEEPING_S
        while True:
            await self._recoveries.wait_for_housekeeping(cluster_id, deadline_s - monotonic_s())
            plan = await self.plan_change(request)
            if not self._recoveries.ends_soon(cluster_id) or monotonic_s() >= deadline_s:
                return plan
