"""Moves the role of a primary back to its home; see `core/procedures/planned_work/homes.py`."""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NoReturn

from primacy.recovery.v1.health_pb2 import ClusterHealth

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.recovery import Precondition, RecoveryOptions
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.planned_work import homes
from services.shared.registry.home import Window, list_servers_at_home
from services.shared.runtime.clock import until_tick_s, utc_now, wall_now
from services.shared.runtime.errors import DomainError
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_INTERVAL_S: Final = 5.0
_RETRY_AFTER: Final = timedelta(minutes=1)
"""After a refusal, which has changed nothing."""


@dataclass(slots=True)
class _Wait:
    """The wait of one cluster since its last failover. A new leader begins it again."""

    epoch: int
    healthy_since: datetime | None = None
    retry_time: datetime | None = None
    obstacle: str = ""


class Homes:
    """Requests the switchovers, one at a time, on the leader; `health` is keyed by cluster ID."""

    def __init__(self, app: RecoveryApp, health: Mapping[str, ClusterHealth]) -> None:
        self._app, self._node, self._state, self._health = app, app.node, app.node.state, health
        self._waits: dict[str, _Wait] = {}

    async def run(self) -> NoReturn:
        while True:
            await asyncio.sleep(until_tick_s(_INTERVAL_S))
            displaced = self._list_displaced() if self._state.ready and self._node.may_act else []
            earlier, self._waits, due = self._waits, {}, []
            for record in displaced:
                wait = earlier.get(record.cluster_id)
                if wait is None or wait.epoch != record.epoch:
                    wait = _Wait(record.epoch)
                self._waits[record.cluster_id] = wait
                if targets := self._list_due_targets(record, wait):
                    due.append((record, wait, targets))
            if due and not self._is_moving():
                await self._switch_over(*due[0])

    def _list_displaced(self) -> list[ClusterRecord]:
        """Return the clusters whose primary a failover has moved away from home."""
        if not any(policy.home for policy in self._state.registry.policies.values()):
            return []
        displaced = []
        for record in self._state.primaries.values():
            at_home = self._list_at_home(record) if record.recovery_id else ()
            is_away = at_home and self._state.snapshot.known_as(record.endpoint) not in at_home
            if is_away and homes.find_displacing_failover(record, self._state.journal.history_of(record.cluster_id)):
                displaced.append(record)
        return displaced

    def _list_at_home(self, record: ClusterRecord) -> list[InstanceKey]:
        home = self._node.policies.policy(record.cluster_id, None).home
        return list_servers_at_home(home, record.cluster_id, self._state.snapshot) if home else []

    def _is_moving(self) -> bool:
        """Return whether a failover or another return is running. After the loss of a site, many returns are due."""
        is_returning = any(record.recovery.started_by == homes.OWNER for record in self._state.journal.open_records())
        return is_returning or self._state.is_failing_over(utc_now())

    def _list_due_targets(self, record: ClusterRecord, wait: _Wait) -> list[InstanceKey]:
        """Update the wait of a cluster, and return the servers to try if it has ended."""
        cluster_id, now = record.cluster_id, utc_now()
        policy, health = self._node.policies.policy(cluster_id, record.endpoint), self._health.get(cluster_id)
        if obstacle := homes.why_unsettled(record, policy, self._state.registry, health, now):
            wait.healthy_since = None
            self._note_obstacle(cluster_id, wait, obstacle)
            return []
        assert health is not None
        wait.healthy_since = max(wait.healthy_since or now, homes.find_last_problem_end(health))
        if now < max(wait.healthy_since + policy.home_after, wait.retry_time or now):
            return []
        if policy.home_window and not Window.parse(policy.home_window).contains(wall_now()):
            self._note_obstacle(cluster_id, wait, f"it is outside of the window {policy.home_window}")
            return []
        targets = homes.list_targets(
            self._list_at_home(record), health, self._state.journal.history_of(cluster_id), now
        )
        if not targets:
            self._note_obstacle(cluster_id, wait, "each server at home is not ready, or has failed twice within a day")
        return targets

    async def _switch_over(self, record: ClusterRecord, wait: _Wait, targets: list[InstanceKey]) -> None:
        wait.retry_time = utc_now() + _RETRY_AFTER
        for target in targets:
            options = RecoveryOptions(target, reason="back to the home of the primary after a failover")
            try:
                await self._app.requests.promotions.start_on(
                    record.cluster_id, RecoveryKind.SWITCHOVER, options, "", homes.OWNER, Precondition(record.epoch)
                )
            except DomainError as refusal:
                self._note_obstacle(record.cluster_id, wait, f"the switchover to {target} is refused: {refusal}")
            else:
                return

    def _note_obstacle(self, cluster_id: str, wait: _Wait, obstacle: str) -> None:
        if obstacle != wait.obstacle:
            wait.obstacle = obstacle
            log.info("recovery.home_waits", extra={"cluster": cluster_id, "problem": obstacle})
