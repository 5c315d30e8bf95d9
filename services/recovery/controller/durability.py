"""Enforces each cluster's semi-sync policy: finds settings that differ from it, and stores the confirmed state.

A change in discovery's probe results only triggers a check, which reads the servers itself. A correction
(reconciliation) blocks other recoveries in the cluster, so one starts only if a setting must change.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, NoReturn

from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.recovery.controller.current_readings import with_configuration
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.recoveries import Recoveries
from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.configure import record_degradation_step
from services.recovery.core.procedures.durability.default import list_needed_tasks, with_default_on_trial
from services.recovery.core.procedures.durability.degradation import find_replicas_in_service
from services.recovery.core.procedures.durability.reconcile import (
    must_reconcile_before_copy,
    must_reconcile_in_maintenance,
    plan_reconcile,
)
from services.recovery.core.procedures.durability.stored_state import build_durability_state, is_provisional
from services.recovery.core.safety.in_sync import (
    find_absent_acknowledgers,
    has_restarted_or_changed_role,
    why_interrupted,
)
from services.recovery.ports import JournalRefused, JournalUnavailable
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.registry.durability import are_commits_waiting, why_not_in_force
from services.shared.runtime.clock import monotonic_s, until_tick_s, utc_now
from services.shared.topology.instance import responding
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered

log = logging.getLogger(__name__)

_TICK_S: Final = 0.25
_AT_ONCE: Final = 4
_COMPARED_PER_TICK: Final = 50
"""The most clusters examined for semi-sync changes at once; more would delay the renewal of the leader lease."""
_COMPARED_BESIDE_FAILOVER: Final = 10
_ROUTINE_S: Final = 60.0
"""Seconds between routine checks of semi-sync settings, needed because probes do not read persisted variables."""
_CATCH_UP_S: Final = 2.0
"""The most seconds between checks of whether a replica has caught up, so that suspended semi-sync can resume."""
_DISCONNECTED_S: Final = 5.0
"""The most seconds between checks of whether the disconnected replicas of a strict primary still have its commits."""
_MAX_PAUSE_S: Final = 600.0
_MAX_TRIAL_PAUSE_S: Final = 6 * 3600.0
"""The most seconds between trials of the default durability. A replica that is far away fails every one of them."""
_HANGING_S: Final = 5.0
"""The most seconds between checks, and between repeated corrections, while commits wait for a replica."""
_RELEASED_FOR: Final = timedelta(minutes=1)
_PROGRESS: Final = ("read_time", "wait_start_time", "committed_position", "unacknowledged_count")
"""The fields of `SemiSync` that can change with each commit."""


@dataclass
class _Schedule:
    """When a cluster's semi-synchronous settings are checked next, and the backoff for repeating a correction."""

    version: object = None
    facts: object = None
    compared_s: float = 0.0
    due_s: float = math.inf
    pause_s: float = _TICK_S
    attempted: object = None
    retry_s: float = 0.0
    retry_pause_s: float = 0.0


class DurabilityKeeper:
    """Checks the semi-synchronous and log flushing settings of all clusters while this node holds the leader lease."""

    def __init__(
        self,
        node: RecoveryNode,
        recoveries: Recoveries,
        report_difference: Callable[[str], bool],
        remember: Callable[[DurabilityState], Awaitable[None]],
    ) -> None:
        """Create the component that checks the semi-sync settings of all clusters.

        Args:
            report_difference: Reports the ID of a cluster with mismatched settings to the control loop; returns whether
                the loop has started to correct them.
            remember: Stores the semi-synchronous state of a cluster in the Raft-replicated registry.
        """
        self._report_difference = report_difference
        self._node = node
        self._state = node.state
        self._recoveries = recoveries
        self._remember = remember
        self._schedules: defaultdict[str, _Schedule] = defaultdict(_Schedule)
        self._checking: set[str] = set()

    async def run(self) -> NoReturn:
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(until_tick_s(_TICK_S))
                if self._state.ready_in_part and self._node.may_act:
                    self._note_changes()
                    for cluster_id in self._due():
                        self._checking.add(cluster_id)
                        tasks.create_task(self._check_and_schedule(cluster_id))
        raise AssertionError("the loop ends by being cancelled only")

    def _note_changes(self) -> None:
        state = self._state
        changed = [
            key
            for key in state.primaries
            if self._schedules[key].version != self._version_of(key) and state.is_ready_for(key)
        ]
        count = _COMPARED_BESIDE_FAILOVER if changed and state.is_failing_over(utc_now()) else _COMPARED_PER_TICK
        for cluster_id in sorted(changed, key=lambda key: self._schedules[key].compared_s)[:count]:
            schedule, facts = self._schedules[cluster_id], self._facts(state.primaries[cluster_id])
            if facts is not None and facts != schedule.facts:
                schedule.due_s, schedule.pause_s = min(schedule.due_s, monotonic_s()), _TICK_S
            schedule.version, schedule.facts, schedule.compared_s = self._version_of(cluster_id), facts, monotonic_s()

    def _version_of(self, cluster_id: str) -> object:
        return self._state.version_of(cluster_id), self._state.option_files_version

    def _facts(self, primary: ClusterRecord) -> object:
        """Return the policy and server values whose change triggers a check of a cluster's semi-synchronous settings.

        Return None if the cluster has no settings to enforce or store.
        """
        situation = self._node.primary_situation(primary, automatic=True)
        policy, waits = situation.policy, situation.primary.semi_sync.source_enabled
        is_relaxed = any(member.saved_flushing for member in primary.members)
        # The promotion of an only replica deletes the only copy of the channel's settings.
        if not (
            policy.as_intended().durability
            or situation.cluster.remembered.wait_count
            or waits
            or is_relaxed
            or len(situation.direct_replicas) == 1
        ):
            return None
        members = [
            (
                (server.key, server.reading.has_failed, server.read_only, server.sources, server.replicating),
                (are_commits_waiting(server), server.skips_flushes),
                (server.data_center, server.downtime, has_restarted_or_changed_role(situation, server)),
                self._state.option_files.get(server.key),
                altered(server.semi_sync, **dict.fromkeys(_PROGRESS)),
            )
            for server in situation.servers
        ]
        recorded = self._state.recovery_events[primary.cluster_id], primary.effects, primary.degrade_time
        unacknowledged_count = situation.primary.semi_sync.unacknowledged_count if policy.is_strict else None
        rules = policy.durability, policy.has_default_durability, policy.degrade_after, policy.mode
        return rules, recorded, members, unacknowledged_count

    def _due(self) -> list[str]:
        """Return the clusters whose semi-synchronous settings are due for a check, first those that policy enforces."""
        now_s = monotonic_s()
        busy = self._checking | {key for key in self._recoveries.clusters if not self._is_copying(key)}
        due = [key for key, schedule in self._schedules.items() if schedule.due_s <= now_s and key not in busy]
        if due and self._state.is_failing_over(utc_now()):
            due = [key for key in due if self._node.policies.policy(key).durability]
        due.sort(key=lambda key: (not self._node.policies.policy(key).durability, self._schedules[key].due_s))
        return due[: _AT_ONCE - len(self._checking)]

    def _is_copying(self, cluster_id: str) -> bool:
        """Return whether a recovery is copying a server, which may take hours."""
        running = self._state.journal.open_recovery(cluster_id)
        copy = running.last_step(StepKind.COPY) if running else None
        return copy is not None and not copy.state.ended

    async def _check_and_schedule(self, cluster_id: str) -> None:
        schedule, is_settled = self._schedules[cluster_id], False
        schedule.due_s = math.inf
        try:
            primary = self._state.primaries.get(cluster_id)
            is_settled = primary is not None and await self._check(primary, schedule)
        except (JournalRefused, JournalUnavailable) as error:
            log.info("recovery.durability_not_stored", extra={"cluster": cluster_id, "problem": str(error)})
        except Exception:  # What one server reports must not end the checks of other clusters.
            log.exception("recovery.durability_not_checked", extra={"cluster": cluster_id})
        self._checking.discard(cluster_id)
        schedule.pause_s = _ROUTINE_S if is_settled else min(1.5 * schedule.pause_s, self._max_pause_s(cluster_id))
        if not is_settled or self._node.policies.policy(cluster_id).durability:
            schedule.due_s = min(schedule.due_s, monotonic_s() + schedule.pause_s)

    def _max_pause_s(self, cluster_id: str) -> float:
        record = self._state.primaries.get(cluster_id)
        if record is None or not (record.degrade_time or self._node.policies.policy(cluster_id).is_strict):
            return _ROUTINE_S
        if self._are_commits_waiting(record):
            return _HANGING_S
        has_replica = bool(find_replicas_in_service(self._node.primary_situation(record)))
        if record.degrade_time:
            return _CATCH_UP_S if has_replica else _ROUTINE_S
        return _ROUTINE_S if has_replica else _DISCONNECTED_S

    def _are_commits_waiting(self, record: ClusterRecord) -> bool:
        primary = self._state.snapshot.at(record.endpoint)
        return primary is not None and are_commits_waiting(primary)

    async def _check(self, primary: ClusterRecord, schedule: _Schedule) -> bool:
        """Check a cluster's semi-synchronous settings; return whether no further check is needed for now.

        Start a correction if they differ from the intended ones, or else store the confirmed state in the registry.
        """
        known = self._node.primary_situation(primary, automatic=True)
        event_count = self._state.recovery_events[primary.cluster_id]
        if known.primary.reading.has_failed or known.primary.stalled:
            return False
        if running := self._state.journal.open_recovery(primary.cluster_id):
            await self._preempt_copy(known, running.failed)
            return False
        situation = await with_configuration(known, self._node.executor)
        is_current = event_count == self._state.recovery_events[primary.cluster_id]
        is_current &= situation.primary.server_uuid == primary.server_uuid
        if not is_current or not situation.cluster.is_in_place(situation.primary) or not self._node.may_act:
            return False

        steps = plan_reconcile(situation).steps
        if why_interrupted(situation):
            steps = (record_degradation_step(situation.primary), *steps)
        may_start = steps and self._may_change(situation) and await self._is_privileged(situation)
        if may_start and self._start(primary, schedule, steps):
            return False
        policy = situation.policy
        is_restoring = situation.cluster.remembered.replaced_durability and not policy.is_strict
        if steps and (policy.durability is None or is_restoring):
            return False  # The difference must not be remembered as intended.
        state = build_durability_state(situation, known.now, primary.version)
        if state is not None and state != situation.cluster.remembered:
            await self._remember(state)
        if not steps:
            schedule.attempted = None
        if steps or state is None:
            return False
        return not (is_provisional(state, situation) or (state.strict and find_absent_acknowledgers(situation)))

    async def _preempt_copy(self, known: Situation, copied: InstanceKey) -> None:
        """Cancel the rebuild of `copied` if it delays a change of semi-synchronous settings that commits depend on.

        A cluster runs only one recovery at a time, and a rebuild may take hours.
        """
        durability, cluster_id = known.policy.durability, known.cluster_id
        if not (durability and self._is_copying(cluster_id) and self._may_change(known)):
            return
        if why_not_in_force(durability, known.primary, known.servers):
            situation = await with_configuration(known, self._node.executor)
            if self._is_copying(cluster_id) and must_reconcile_before_copy(
                situation, copied
            ):  # It may have ended meanwhile.
                self._recoveries.preempt(cluster_id, f"{PREEMPTED_BY}{known.failed}", promotes=True)

    async def _is_privileged(self, situation: Situation) -> bool:
        """Return False if the default durability would be tried, and recovery's account could not keep it."""
        if with_default_on_trial(situation) is situation:
            return True
        servers = responding(situation.servers)
        checks = (self._node.executor.missing_grants(server, list_needed_tasks(server)) for server in servers)
        return not any(await asyncio.gather(*checks))

    def _may_change(self, situation: Situation) -> bool:
        # A new group would switch semi-sync on at once. Where this group has done so, commits may wait for a repair.
        searched = self._state.searched_clusters
        is_ours = searched is None or situation.cluster_id in searched or situation.cluster.remembered.strict
        policies, primary = self._node.policies, situation.primary
        if must_reconcile_in_maintenance(situation) and not self._was_just_released(situation):
            return is_ours and policies.allows_changes(situation.cluster_id, primary.key)
        return is_ours and not policies.why_not_reconciled(primary)

    def _was_just_released(self, situation: Situation) -> bool:
        """Return whether `--undo-settings` has just changed the primary. Its pause must keep those settings away."""
        return any(
            (recovery.change_kind, recovery.failed) == (ChangeKind.RELEASE_SERVER, situation.failed)
            for recovery in self._state.journal.history_of(situation.cluster_id)
            if situation.now - (recovery.end_time or situation.now) < _RELEASED_FOR
        )

    def _start(self, primary: ClusterRecord, schedule: _Schedule, steps: object) -> bool:
        """Have the control loop correct a cluster's semi-synchronous settings; return whether it has begun.

        A repeated attempt with the same planned `steps` is subject to the exponential backoff in `schedule`.
        """
        now_s, attempt = monotonic_s(), (steps, self._state.registry.policy_revision)
        is_repeated = attempt == schedule.attempted
        retry_s = schedule.retry_s
        if self._are_commits_waiting(primary):
            retry_s -= max(schedule.retry_pause_s - _HANGING_S, 0.0)
        if is_repeated and now_s < retry_s:
            return False
        if not self._report_difference(primary.cluster_id):
            return False
        is_trial = self._node.policies.policy(primary.cluster_id).awaits_default
        max_pause_s = _MAX_TRIAL_PAUSE_S if is_trial else _MAX_PAUSE_S
        schedule.retry_pause_s = min(2 * schedule.retry_pause_s, max_pause_s) if is_repeated else 2.0
        schedule.attempted, schedule.retry_s = attempt, now_s + schedule.retry_pause_s
        return True
