"""Requests for the plan of a durability."""

import asyncio
from collections import defaultdict
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.controller.current_readings import with_configuration
from services.recovery.controller.requests.base import READ_AGAIN_S, RequestHandler
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import InstallSemiSync, Operation, PersistOptions
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.durability.semi_sync import list_failover_warnings, why_unattainable
from services.shared.mysql.privileges import Task
from services.shared.registry.policy import Durability
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.key import InstanceKey

_RECONCILIATION_S: Final = 3.0
"""Seconds for which a dry run waits for replicas to reconnect after a semi-sync change restarted their IO threads."""
_CONNECTING: Final = timedelta(seconds=1)
"""An IO thread may still be connecting for this long after its start."""


class DurabilityRequests(RequestHandler):
    """Plans what a durability would change on the servers."""

    async def plan_durability(
        self, primary: InstanceKey, durability: Durability | None, degrade_after: timedelta | None = None
    ) -> Plan:
        """Return a dry run of the semi-sync changes that the mode `durability` needs in the cluster of `primary`.

        The servers are read again first. An argument of None takes its value from the cluster's policy.
        """
        deadline_s = monotonic_s() + _RECONCILIATION_S
        while True:
            known = self._node.situation(self._instance(primary).key, automatic=True)
            policy = known.policy.with_durability(durability) if durability else known.policy.as_intended()
            policy = policy if degrade_after is None else replace(policy, degrade_after=degrade_after)
            situation = replace(known.with_policy(policy), kind=RecoveryKind.RECONCILE)
            if not known.primary.reading.has_failed:
                situation = await with_configuration(situation, self._node.executor)
            if not (refusal := why_unattainable(situation)):
                break
            if monotonic_s() > deadline_s or not self._overlaps_reconciliation(known):
                return refuse_plan(situation, (), PlanRefusal.NOT_SUPPORTED, refusal)
            await asyncio.sleep(READ_AGAIN_S)
        planned = replace(self._dry_run(situation), warning="; ".join(list_failover_warnings(situation)))
        if refusal := await self._why_not_permitted(planned, is_strict=policy.is_strict):
            return refuse_plan(situation, (), PlanRefusal.PRIVILEGES_MISSING, refusal)
        hold = self._policies.why_not_reconciled(known.primary)
        if hold and any(step.statements for step in planned.steps):
            return replace(planned, refusal=PlanRefusal.NOT_ENABLED, refusal_reason=hold)
        return planned

    async def _why_not_permitted(self, planned: Plan, *, is_strict: bool) -> str:
        """Return the grants that recovery's account lacks for the plan of a durability, as a refusal; empty = none.

        A lower durability takes effect without being persisted. It is how operators release waiting commits, so it is
        not refused for that privilege.
        """
        needs: dict[type[Operation], Task] = {InstallSemiSync: Task.INSTALL_PLUGINS}
        if is_strict:
            needs[PersistOptions] = Task.PERSIST
        tasks = defaultdict[InstanceKey, list[Task]](list)
        for step in planned.steps:
            for operation in step.operations:
                if step.instance is not None and (task := needs.get(type(operation))):
                    tasks[step.instance].append(task)
        executor = self._node.executor
        answers = await asyncio.gather(*(executor.missing_grants(self._instance(key), tasks[key]) for key in tasks))
        if not (grants := dict.fromkeys(grant for answer in answers for grant in answer)):
            return ""
        servers = ", ".join(str(key) for key, answer in zip(tasks, answers, strict=True) if answer)
        return f"recovery's account lacks privileges on {servers}; run on the primary: {'; '.join(grants)}"

    def _overlaps_reconciliation(self, known: Situation) -> bool:
        """Return whether a correction of the cluster's settings is running, or ended around or after `known.now`.

        Such a correction may restart IO threads, so replicas may briefly appear disconnected.
        """
        return any(
            recovery.kind.reconciles and (recovery.end_time is None or recovery.end_time > known.now - _CONNECTING)
            for recovery in self._state.journal.history_of(known.cluster_id)
        )
