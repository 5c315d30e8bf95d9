"""Runs the test switchovers (drills) that operators have scheduled; see `core/procedures/planned_work/drills.py`."""

import asyncio
import logging
from collections.abc import Mapping
from copy import replace
from typing import Final, NoReturn

from primacy.recovery.v1.health_pb2 import ClusterHealth

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.planned_work import Drill, PlannedWork
from services.recovery.core.model.recovery import Precondition, RecoveryOptions
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.planned_work import drills
from services.recovery.jobs.planned_work import PlannedWorkRequests
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DomainError

log = logging.getLogger(__name__)

_INTERVAL_S: Final = 5.0
_INTERRUPTED: Final = "its outcome is not recorded"


class Drills:
    """Runs scheduled switchovers (drills), one at a time, on the leader; `health` is keyed by cluster ID."""

    def __init__(self, app: RecoveryApp, work: PlannedWorkRequests, health: Mapping[str, ClusterHealth]) -> None:
        self._app = app
        self._node = app.node
        self._work = work
        self._health = health

    async def run(self) -> NoReturn:
        state = self._node.state
        while True:
            await asyncio.sleep(_INTERVAL_S)
            for cluster_id in [key for key, record in state.primaries.items() if record.planned_work.drill]:
                record = state.primaries.get(cluster_id)
                if (
                    record
                    and state.ready
                    and self._node.may_act
                    and drills.is_drill_due(record.planned_work.drill, utc_now())
                ):
                    try:
                        await self._drill(record)
                    except DomainError as error:
                        log.warning("recovery.drill_interrupted", extra={"cluster": cluster_id, "problem": str(error)})

    async def _drill(self, record: ClusterRecord) -> None:
        """Run or skip a cluster's scheduled test switchover that is due.

        The attempt is recorded first, so that the next Raft leader does not repeat it.
        """
        due, now, node = record.planned_work.drill, utc_now(), self._node
        assert due is not None
        primary = node.primary_situation(record).primary
        refusal = node.policies.why_not_reconciled(primary)
        refusal = refusal or drills.why_skipped(record.planned_work, self._health.get(record.cluster_id), now)
        problem = refusal and f"it was skipped: {refusal}"
        begun = drills.record_drill_outcome(due, problem or _INTERRUPTED, now)
        if await self._replace(record, due, begun) and not problem:
            problem = await self._switch_over(record, due)
            await self._replace(record, begun, replace(begun, problem=problem))
        log.info("recovery.drill_ended", extra={"cluster": record.cluster_id, "problem": problem})

    async def _replace(self, record: ClusterRecord, old: Drill, new: Drill) -> bool:
        """Replace the stored state of a scheduled test switchover, unless it is no longer `old`; return success."""

        def change(work: PlannedWork) -> PlannedWork:
            return replace(work, drill=new) if work.drill == old else work

        return (await self._work.update(record.cluster_id, change)).drill == old

    async def _switch_over(self, record: ClusterRecord, drill: Drill) -> str:
        """Run a scheduled test switchover; return why it was refused, failed or was not routed; empty = success."""
        options = RecoveryOptions(drill.successor, choose_successor=True, reason="drill")
        try:
            recovery, _ = await self._app.requests.promotions.start_on(
                record.cluster_id, RecoveryKind.SWITCHOVER, options, "", drill.owner, Precondition(record.epoch)
            )
        except DomainError as refusal:
            return f"it was refused: {refusal}"
        async for _, state in self._app.archive.watch(recovery.recovery_id):
            recovery = state or recovery
        return recovery.routing_error[:1000] if recovery.state.succeeded else f"it failed: {recovery.error[:1000]}"
