"""Puts replicas that a recovery lost in downtime, and ends it as soon as they are healthy again.

Downtimes are stored in the registry, so they apply on all nodes.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Final, NoReturn

from services.recovery.controller.state import NodeState
from services.recovery.core.commands import Command, StepResult
from services.recovery.core.engine.lease import LeaseGuard, nanoseconds
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.plan.returned_server import OWNER, REASON, recovered_replicas
from services.recovery.ports import Consensus, JournalRefused, JournalUnavailable
from services.shared.runtime.clock import utc_now
from services.shared.runtime.system import new_uuid
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_PERIOD_S: Final = 5.0
_LONGEST: Final = timedelta(seconds=5)
_AGAIN_S: Final = 0.05


class LostDowntimes:
    """The handler of DOWNTIME steps; `run` ends the downtimes of replicas that are healthy again."""

    def __init__(
        self,
        consensus: Consensus,
        node_state: NodeState,
        length: Callable[[str], timedelta],
        leads: Callable[[], bool],
    ) -> None:
        """Create the handler.

        Args:
            length: Returns the length of such downtimes in a cluster.
            leads: Returns whether this node is responsible for ending them.
        """
        self._consensus = consensus
        self._node_state = node_state
        self._length = length
        self._leads = leads

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Start the downtime of a lost replica, or end that of a new primary; see `ports.SideEffectHandler`."""
        number, instance = command.step.number, command.step.instance
        assert instance is not None
        ends = command.step.kind is StepKind.END_DOWNTIME
        # One request ID for all attempts, so that it is written only once.
        request_id = str(uuid.uuid5(uuid.NAMESPACE_OID, f"{command.recovery.recovery_id} {ends or REASON} {instance}"))
        length = self._length(command.recovery.cluster_id)
        problem = "no answer"
        try:
            async with asyncio.timeout(_LONGEST.total_seconds()):
                while True:
                    guard.check(nanoseconds(timedelta()))
                    try:
                        outcome = await (
                            self._end_of(request_id, instance) if ends else self._begin(request_id, instance, length)
                        )
                    except JournalUnavailable as error:
                        problem = str(error)
                        await asyncio.sleep(_AGAIN_S)
                    else:
                        return StepResult(number, StepState.DONE, outcome)
        except JournalRefused as refused:
            problem = str(refused)
        except TimeoutError:
            pass
        by_hand = f"end {instance}" if ends else f"begin {instance} --for 365d --reason {REASON}"
        remaining = (f"primacy downtime {by_hand}",)
        return StepResult(number, StepState.FAILED, error=f"not written: {problem}", remaining=remaining)

    async def _begin(self, request_id: str, instance: InstanceKey, length: timedelta) -> str:
        await self._consensus.begin_downtime(request_id, instance, OWNER, REASON, length)
        return f"in downtime for {length}: {REASON}"

    async def _end_of(self, request_id: str, instance: InstanceKey) -> str:
        await self._consensus.end_downtime(request_id, instance, OWNER, "it is the primary now")
        return "its downtime has ended: it is the primary now"

    async def run(self) -> NoReturn:
        """End the downtimes of replicas that are healthy again, until cancelled."""
        while True:
            await asyncio.sleep(_PERIOD_S)
            if self._leads():
                for instance in recovered_replicas(
                    self._node_state.snapshot, self._node_state.records.values(), utc_now()
                ):
                    await self.end(instance, "it replicates again")

    async def end(self, instance: InstanceKey, reason: str = "it has returned") -> None:
        """End the downtime of one replica, if consensus responds."""
        try:
            await self._consensus.end_downtime(str(new_uuid()), instance, OWNER, reason)
        except (JournalUnavailable, JournalRefused) as error:
            log.info("recovery.downtime_not_ended", extra={"instance": str(instance), "problem": str(error)})
        else:
            log.info("recovery.downtime_ended", extra={"instance": str(instance)})
