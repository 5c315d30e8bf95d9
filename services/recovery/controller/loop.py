"""The control loop: evaluates each cluster, starts the recoveries it needs, and resumes those of former leaders.

`consider` wakes the loop after any change, and all automatic work starts in `_carry_out`. A cluster with a newly
detected problem is evaluated at once, the most urgent first. The others are evaluated in a *survey*: a periodic pass
over all clusters that may need an action, paced by `SurveyPace`. The primaries of new clusters are recorded (published)
in batches, without waiting for a survey. Each recovery runs in its own task, at most one per cluster.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from copy import replace
from datetime import datetime, timedelta
from functools import partial
from itertools import islice
from typing import Final, NoReturn

from services.recovery.controller.decisions import Decisions, urgency
from services.recovery.controller.deposed_watcher import DeposedWatcher
from services.recovery.controller.detection_hooks import DetectionHooks
from services.recovery.controller.durability import DurabilityKeeper
from services.recovery.controller.forced_records import ForcedRecords
from services.recovery.controller.new_recoveries import recovery_of_action
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.policy import OperatorActions
from services.recovery.controller.recoveries import NO_BLOCK, Recoveries, StartSlots, SurveyPace, Work
from services.recovery.controller.recovery_queries import RecoveryQueries
from services.recovery.controller.requests.handlers import Requests
from services.recovery.core.model.finding import BlockedFinding, Finding, GateState
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.decision.attempts import Attempt, Attempts
from services.recovery.core.rules.decision.decision import Decision, Row, Wait
from services.recovery.core.rules.decision.directory import (
    UnpublishedNotes,
    count_unpublished_by_reason,
)
from services.recovery.core.rules.decision.earlier_recoveries import (
    would_promote,
)
from services.recovery.core.rules.decision.gates import list_closed_gates, list_passed_gates, select_gates
from services.recovery.core.rules.decision.notes import build_publication_notes
from services.recovery.core.rules.decision.registry_gates import Closed, GateContext
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.registry.observers import Observation
from services.shared.runtime.clock import monotonic_s, until_tick_s, utc_now
from services.shared.runtime.system import new_uuid
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_TICK_S: Final = 1.0
_SHORT_TICK_S: Final = 0.1
_RETRYING: Final = timedelta(seconds=3)
"""For how long after a primary's failure the control loop retries the failover decision at short intervals.

If no failover has started by then, something such as a downtime probably blocks it, and the periodic check suffices.
"""
_RETRY_PAUSE_S: Final = 0.005
"""Seconds between two attempts to start the failovers of newly failed primaries, per such primary."""
_READ_AGAIN_S: Final = 2.0
"""Pause between full readings of the other members while the failover of a primary is refused."""
_SKIPPING_S: Final = 0.5
"""How long a Raft follower skips its decisions after a failover has begun, to leave the CPU to the failover."""
_MAX_PUBLISHING: Final = 16
"""The most concurrent writes of cluster records, such as of a new primary, to the consensus service.

That service refuses more than 32 calls on a connection, and a refused call is retried only after a pause.
"""
_BATCH_SIZE: Final = 12
"""How many newly discovered clusters get their primary recorded concurrently; after a start there may be thousands."""
_BATCH_PAUSE_S: Final = 1.0
"""While a failover runs, the seconds between two batches of new clusters being recorded, which costs CPU time."""
MAX_REPEATED: Final = 8
"""How many unchanged clusters each periodic check evaluates anyway, because time alone can change a decision."""
_SURVEY_PAUSE_S: Final = 0.02
"""Seconds for which the periodic check of all clusters pauses between time slices, to leave the CPU to a failover."""

type OnStall = Callable[[str, Instance | None], None]
"""The type of `RecoveryApp.note_stall`."""


class RecoveryApp:
    """The control loop: starts recoveries while this node holds the Raft leader lease.

    Attributes:
        waits: What blocks automatic actions, as of the last check of all clusters.
    """

    def __init__(self, node: RecoveryNode) -> None:
        self.node = node
        self._state = node.state
        self._policies = node.policies
        self._changed = asyncio.Event()
        self._recoveries = Recoveries(node, self.consider)
        self.durability_keeper = partial(DurabilityKeeper, node, self._recoveries, self._report_difference)
        self.publish_adopted = self._recoveries.publish_adopted
        self.running_copy = self._recoveries.running_copy
        self.archive = RecoveryQueries(node.state)
        self.attempts = Attempts()
        self.start_time = utc_now()
        self.operator_actions = OperatorActions(node.state, node.policies, node.consensus)
        self.requests = Requests(node, self._recoveries, self._passed_gates)
        self.decisions = Decisions(node, self._gate_context)
        self._deposed_watcher = DeposedWatcher(node, self._note_answer)
        self._detecting = DetectionHooks(node, self._consider_soon)
        self._forced = ForcedRecords(node)
        self._pace = SurveyPace()
        self._places = StartSlots()
        self._is_crowded = False
        self._skipping_since_s: float | None = None
        self._unpublished = UnpublishedNotes()
        self._publishing = asyncio.Semaphore(_MAX_PUBLISHING)
        self._new_clusters: dict[str, None] = {}
        """The IDs of newly discovered clusters whose primary is not recorded yet, oldest first."""
        self._batch: set[str] = set()
        """The IDs of newly discovered clusters whose primary is being recorded right now."""
        self._batch_s = -math.inf
        self._recording: set[str] = set()
        """Clusters whose running task only updates the cluster record, and is not a recovery."""
        self._handled_findings: dict[InstanceKey, Finding] = {}
        self._retry_s = 0.0
        self._urgent: dict[str, None] = {}
        """The IDs of clusters to evaluate at once, without waiting for the periodic check of all clusters."""
        self._surveyed: dict[str, tuple[object, list[Wait]]] = {}
        """By cluster that may need an action: the input version and the blocked actions of its last evaluation."""
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._noted: dict[str, object] = {}
        self._refused: set[InstanceKey] = set()
        """Failed primaries whose failover was refused, until their replicas are read again."""
        self._has_refused = asyncio.Event()
        self.waits: list[Wait] = []

    async def run(self) -> NoReturn:
        """Start recoveries until cancelled."""
        async with asyncio.TaskGroup() as tasks, self._recoveries, self._deposed_watcher:
            tasks.create_task(self._detecting.run())
            tasks.create_task(self._confirm_refusals())
            while True:
                self._changed.clear()
                complete = await self._consider()
                # Block periods end without an event, and postponed work continues after a pause.
                is_postponed = self._is_crowded or (self._new_clusters and self._state.leadership.local)
                tick_s = _SHORT_TICK_S if is_postponed or self._unanswered_failures() else until_tick_s(_TICK_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(tick_s if complete else min(tick_s, self._pace.rest_s)):
                        await self._changed.wait()
        raise AssertionError("the loop ends by being cancelled only")

    def consider(self) -> None:
        """Wake the control loop and the clients that watch recoveries, because this node's state has changed."""
        self.archive.note_change()
        self._consider_soon()

    @property
    def awaits_former_primary(self) -> bool:
        """Whether this node waits for the response of an unreachable former primary, to fence it."""
        return self._deposed_watcher.is_waiting

    def _consider_soon(self) -> None:
        self._changed.set()

    async def _consider(self) -> bool:
        """Run one pass of the control loop: handle new findings, then check all clusters if that check is due.

        Return False if the check of all clusters was put off because it is not due yet.
        """
        self._detecting.reconcile()
        if self._may_skip():
            return True
        if self.node.lease.draining and self._recoveries.idle:
            self.node.lease.schedule_release()
        everything = self._pace.is_due
        self._pace.begin()
        await self._do_urgent_work(with_retries=not everything)
        if everything:
            try:
                await self._survey()
            except Exception:  # What one server reports must not end the recoveries of others.
                log.exception("recovery.survey_failed")
            await self._publish_new_clusters()
            self._pace.end()
        return everything

    async def _do_urgent_work(self, *, with_retries: bool) -> None:
        """Resume unfinished recoveries, act on newly detected problems, and record the primaries of new clusters.

        With `with_retries`, also re-evaluate clusters whose primary has just failed and that have no recovery yet.
        """
        self._is_crowded = False
        if not (self._state.ready_in_part and self.node.may_act):
            return
        self._recoveries.check_returned_primaries()
        for record in self._state.journal.open_records():
            if self._state.is_ready_for(record.recovery.cluster_id) and self._may_begin(record.recovery.cluster_id):
                self._begin(record.recovery.cluster_id, partial(self._recoveries.resume, record))
        if with_retries and monotonic_s() >= self._retry_s and (failures := self._unanswered_failures()):
            self._urgent |= failures
            self._retry_s = monotonic_s() + _RETRY_PAUSE_S * len(failures)
        await self._act_on_news()
        await self._publish_new_clusters()

    def _unanswered_failures(self) -> dict[str, None]:
        """Return the IDs of clusters whose primary has just failed, and in which this leader runs no work yet.

        The caller evaluates them again, because the first evaluation may have lacked the newest readings or the leader
        lease, or met other work. In a large fleet, the next check of all clusters is seconds away.
        """
        since, running = utc_now() - _RETRYING, self._recoveries.clusters
        return dict.fromkeys(
            finding.cluster_id
            for finding in (self._state.findings.values() if self._state.leadership.local else ())
            if finding.actionable and finding.detect_time is not None and finding.detect_time > since
            if finding.recovery is not None and finding.recovery.counts_as_promotion
            if finding.cluster_id not in running
        )

    def _may_skip(self) -> bool:
        """Return whether this node, as a Raft follower, should skip a check because a failover has just begun.

        A follower only displays its decisions, and a failover changes their input about twenty times.
        """
        if self._state.leadership.local or self.node.lease.draining or not self._state.is_failing_over(utc_now()):
            self._skipping_since_s = None
            return False
        if self._skipping_since_s is None:
            self._skipping_since_s = monotonic_s()
            asyncio.get_running_loop().call_later(_SKIPPING_S, self._consider_soon)
        return monotonic_s() < self._skipping_since_s + _SKIPPING_S

    async def _act_on_news(self) -> None:
        """Evaluate the clusters with a new finding or a queued urgent decision, and start the work they need."""
        before, self._handled_findings = self._handled_findings, dict(self._state.findings)
        new = (finding for key, finding in self._handled_findings.items() if before.get(key) is not finding)
        called = sorted((finding for finding in new if finding.recovery is not None), key=urgency)
        due, self._urgent = dict.fromkeys(finding.cluster_id for finding in called) | self._urgent, {}
        for cluster_id in due:
            if self.node.may_act:
                self._step(cluster_id)
                if self._pace.must_yield:
                    await self._pace.yield_to_loop()

    def _note_answer(self, server: Instance) -> None:
        self.decisions.note_answer(server)
        self.decide_soon(server.cluster_id)

    def note_stall(self, cluster_id: str, primary: Instance | None) -> None:
        """Evaluate a cluster whose commits are stalled; `primary` is a reading that discovery could not get."""
        if primary is not None:
            self.decisions.note_answer(primary)
        self.decide_soon(cluster_id)

    def decide_soon(self, cluster_id: str) -> None:
        """Have the control loop evaluate a cluster without waiting for its next check of all clusters."""
        self._urgent[cluster_id] = None
        self._consider_soon()

    def _report_difference(self, cluster_id: str) -> bool:
        decision = self.decisions.decision_for(cluster_id, durability_differs=True)
        is_due = decision.procedure is not None and decision.procedure.kind is RecoveryKind.RECONCILE
        return is_due and self.node.may_act and self._carry_out(cluster_id, decision)

    def _step(self, cluster_id: str) -> list[Wait]:
        """Decide what a cluster needs, start that work if this node may act, and return the blockers.

        A cluster with a detected problem is postponed while the limit on concurrent recoveries is reached, or while its
        failover is being written to the journal: planning for it would delay the failovers in progress.
        """
        if not self._state.is_ready_for(cluster_id):
            return []
        may_act = self.node.may_act
        is_urgent = may_act and self.decisions.has_findings(cluster_id)
        if is_urgent and (not self._may_begin(cluster_id) or self._recoveries.is_registering_failover(cluster_id)):
            self._urgent[cluster_id] = None
            return []
        decision = self.decisions.decision_for(cluster_id)
        if may_act:
            self._carry_out(cluster_id, decision)
            self._decide_at(cluster_id, decision.deadline)
            if refused := {wait.server for wait in decision.waits if wait.is_refused_failover}:
                self._refused |= refused
                self._has_refused.set()
        return decision.waits

    async def _confirm_refusals(self) -> NoReturn:
        """Probe the other servers of each primary whose failover plan is refused, at once and then at intervals.

        The refusal may rest on outdated readings. Runs until cancelled.
        """
        while True:
            await self._has_refused.wait()
            self._has_refused.clear()
            refused, self._refused = self._refused, set()
            for primary in sorted(refused):
                await self.node.read_again(self.node.situation(primary))
            await asyncio.sleep(_READ_AGAIN_S)

    def _decide_at(self, cluster_id: str, deadline: datetime | None) -> None:
        """Have the control loop evaluate a cluster at `deadline`; its periodic check may come seconds too late."""
        if (timer := self._timers.pop(cluster_id, None)) is not None:
            timer.cancel()
        if deadline is not None and (delay_s := (deadline - utc_now()).total_seconds()) > 0:
            self._timers[cluster_id] = asyncio.get_running_loop().call_later(delay_s, self.decide_soon, cluster_id)

    def _carry_out(self, cluster_id: str, decision: Decision) -> bool:
        """Start the work that the rules have chosen for a cluster, such as a recovery; return whether any started."""
        for server in decision.fences:
            self._recoveries.note_return(self.decisions.reading_of(server))
        for server in decision.cancels_repairs:
            self._recoveries.preempt(cluster_id, f"{PREEMPTED_BY}{server}", promotes=True)
        for server in decision.cancels_changes:
            self._recoveries.preempt(cluster_id, f"{PREEMPTED_BY}{server}")
        record = self._state.primaries.get(cluster_id)
        if record is not None and (recording := self._forced.find_work(record, decision)) is not None:
            self._recoveries.preempt(cluster_id, f"{PREEMPTED_BY}{record.endpoint}", promotes=True)
            if self._state.journal.open_record(cluster_id) is None:
                return self._recoveries.start(cluster_id, recording)
        if cluster_id in self._recoveries.clusters:
            if decision.notes and record is not None and self._state.journal.open_record(cluster_id) is not None:
                self._recoveries.note_beside(cluster_id, partial(self._note, record, decision))
            return False
        if decision.publish is not None and record is None:
            self._new_clusters[cluster_id] = None
            return False
        if decision.publish is not None:
            return self._start_recording(cluster_id, partial(self.publish, cluster_id, record, decision.publish))
        if (action := decision.procedure) is not None and not self._forced.awaits_report(action):
            finding, context = action.finding, self._gate_context(action.finding)
            recovery = recovery_of_action(self.node, action, list_passed_gates(finding, context, select_gates(action)))
            # Consensus counts promotions only, so it refuses only recoveries that promote; the gates check the others.
            is_limited = would_promote(finding, context) and action.row is not Row.FAILOVER_BY_SQL
            period = self._block_period(cluster_id) if is_limited and not action.passes_cooldown else NO_BLOCK
            work = partial(self._recoveries.run, recovery, period, notes=decision.notes)
            return self._begin(cluster_id, work) if action.is_reported else self._recoveries.start(cluster_id, work)
        if record is None or not (decision.notes or decision.removed or decision.upstreams is not None):
            return False
        # Consensus ignores a note that contradicts another record; it must not be sent again and again.
        change = record.version, decision.notes, decision.removed, decision.upstreams
        return self._noted.get(cluster_id) != change and self._start_recording(
            cluster_id, partial(self._note, record, decision)
        )

    def _start_recording(self, cluster_id: str, write: Work) -> bool:
        async def work() -> None:
            try:
                await write()
            finally:
                self._recording.discard(cluster_id)
                self._batch.discard(cluster_id)

        if is_started := self._recoveries.start(cluster_id, work):
            self._recording.add(cluster_id)
        return is_started

    def _block_period(self, cluster_id: str) -> timedelta:
        """Return the cooldown that consensus must check, for a promotion that this node does not know yet.

        The gates have checked the known ones on the steady clock. The clock of the log stands still after a step back.
        """
        record = self._state.primaries.get(cluster_id)
        last = None if record is None else self._state.journal.records.get(record.recovery_id)
        return self._policies.policy(cluster_id).block_period if last is None or last.open else NO_BLOCK

    def _may_begin(self, cluster_id: str) -> bool:
        """Return whether the limit on concurrent recoveries allows work on a cluster; True if it already has some."""
        running = self._recoveries.clusters
        if cluster_id in running:
            return True
        if not self._is_crowded:
            records = ((running_id, self._state.journal.open_record(running_id)) for running_id in running)
            self._is_crowded = not self._places.free(
                {record_cluster: record.log_index if record else 0 for record_cluster, record in records}
            )
        return not self._is_crowded

    def _begin(self, cluster_id: str, work: Work) -> bool:
        if is_started := self._recoveries.start(cluster_id, work):
            self._places.take(cluster_id)
        return is_started

    async def _survey(self) -> None:
        """Evaluate every cluster that may need an action, and store the blockers in `waits`."""
        if not self._state.ready_in_part:
            return
        self._deposed_watcher.update()
        unsettled = dict.fromkeys(self.decisions.unsettled())
        self._surveyed = {key: surveyed for key, surveyed in self._surveyed.items() if key in unsettled}
        in_turn = set(islice(self._surveyed, MAX_REPEATED))
        for cluster_id in unsettled:
            if self._pace.must_yield:
                await self._yield_to_failovers(cluster_id)
            basis, (earlier_basis, _) = self.decisions.basis_of(cluster_id), self._surveyed.get(cluster_id, (None, ()))
            if basis is None or basis != earlier_basis or cluster_id in in_turn:
                self._surveyed.pop(cluster_id, None)
                if not self._awaits_publication(cluster_id) or self.decisions.has_findings(cluster_id):
                    is_busy = cluster_id in self._recoveries.clusters  # Then the decision is not carried out.
                    self._surveyed[cluster_id] = None if is_busy else basis, self._step(cluster_id)
        waits = [wait for _, of_cluster in self._surveyed.values() for wait in of_cluster]
        if self._state.leadership.local:
            self._note_unpublished()
        now = utc_now()
        self.waits = self.decisions.dated(waits, now)
        dated = (replace(wait.on_leader, since_time=wait.blocked.since_time) for wait in self.waits if wait.is_alarm)
        self.attempts.note_blocked(list(dated), now)

    @property
    def known_blocked(self) -> list[BlockedFinding]:
        """The blocked actions on which writes or a failover depend, as of the last check of all clusters."""
        return [wait.blocked for wait in self.waits if wait.is_alarm]

    async def _yield_to_failovers(self, next_cluster_id: str) -> None:
        """Interrupt the check of all clusters to let other tasks run, then do urgent work such as new failovers.

        The pause is longer during a failover, unless the cluster to check next has a detected problem itself.
        """
        may_pause = not self.decisions.has_findings(next_cluster_id) and self._state.is_failing_over(utc_now())
        await self._pace.yield_to_loop(_SURVEY_PAUSE_S if may_pause else 0.0)
        if may_pause and self._state.ready_in_part:  # The pauses must not delay what that failover needs from a survey.
            self._detecting.reconcile()
            self._deposed_watcher.update()
        await self._do_urgent_work(with_retries=True)

    def _note_unpublished(self) -> None:
        """Log why clusters have no primary in the directory, where applications look it up."""
        reasons = count_unpublished_by_reason(
            self._state.snapshot, self._state.primaries, may_publish=self.node.may_act
        )
        if self._unpublished.is_due(reasons, utc_now()):
            log.info("recovery.not_published", extra={"clusters": sum(reasons.values()), "reasons": dict(reasons)})

    @property
    def has_new_clusters(self) -> bool:
        """Whether this node has yet to record the primaries of newly discovered clusters.

        Those clusters get no automatic failover until then, so other work should wait.
        """
        return bool(self._new_clusters) and self._state.ready_in_part and self.node.may_act

    def _awaits_publication(self, cluster_id: str) -> bool:
        return cluster_id in self._batch or (cluster_id in self._new_clusters and self.has_new_clusters)

    async def _publish_new_clusters(self) -> None:
        """Start recording the primaries of newly discovered clusters, up to `_BATCH_SIZE` clusters at a time."""
        if not self.has_new_clusters or len(self._batch) == _BATCH_SIZE:
            return
        if monotonic_s() < self._batch_s + _BATCH_PAUSE_S and self._state.is_failing_over(utc_now()):
            return
        self._batch_s = monotonic_s()
        while self.has_new_clusters and len(self._batch) < _BATCH_SIZE:
            cluster_id = next(iter(self._new_clusters))
            del self._new_clusters[cluster_id]
            writer = None if cluster_id in self._state.primaries else self.decisions.decision_for(cluster_id).publish
            if writer is None:
                if self._pace.must_yield:  # Only here: calls that are sent together are committed together.
                    await self._pace.yield_to_loop()
            elif self._start_recording(cluster_id, partial(self.publish, cluster_id, None, writer)):
                self._batch.add(cluster_id)

    async def publish(self, cluster_id: str, record: ClusterRecord | None, writer: Instance) -> None:
        """Record `writer` as a cluster's primary in the directory, where clients look it up; no server is changed.

        `record` is the current cluster record, or None for a new cluster. Does nothing without the leader lease.
        """
        async with self._publishing:
            guard, snapshot = self.node.lease.guard(), self._state.snapshot
            if guard is None or cluster_id not in snapshot.clusters:
                return
            alias = self._state.stable_alias(cluster_id, snapshot.clusters[cluster_id].alias)
            epoch = record.epoch if record is not None else 0
            primary = ClusterRecord(cluster_id, alias, writer.key, writer.server_uuid, epoch)
            cluster = self.node.cluster(cluster_id, snapshot)
            servers = snapshot.members(cluster_id)
            notes = build_publication_notes(record, servers, writer, restored=cluster.restored_members)
            # The freeze is from a backup, and the lost group has ended it. Keeping it would stop applications.
            was_reopened = record is None and cluster.is_closed and writer.writable
            if record is None:
                notes = self.decisions.first_members(replace(primary, members=tuple(notes)))
            # The epoch makes a repetition harmless, and a cluster that was forgotten may be published again.
            published = await self.node.publish(
                str(new_uuid()), guard.token, primary, notes=notes, ends_closure=was_reopened
            )
        facts = {"cluster": cluster_id, "instance": str(writer.key), "epoch": published.epoch}
        log.info("recovery.primary_published", extra=facts)

    async def _note(self, record: ClusterRecord, decision: Decision) -> None:
        async with self._publishing:
            if (guard := self.node.lease.guard()) is None:
                return
            stored = await self.node.consensus.note_members(
                guard.token, record, decision.notes, decision.removed, decision.upstreams
            )
        self._noted[record.cluster_id] = record.version, decision.notes, decision.removed, decision.upstreams
        self._state.change_primaries([stored], first=False)
        for member in stored.members:
            if (before := record.member(member.server_uuid)) is None or before.role is not member.role:
                facts = {"cluster": record.cluster_id, "instance": str(member.endpoint), "role": str(member.role)}
                log.info("recovery.role_noted", extra=facts)

    def blocked(self, cluster: str) -> list[BlockedFinding]:
        """Return the blocked automatic actions with the state of each precondition, sorted by cluster and endpoint.

        Args:
            cluster: The ID or exact alias of one cluster; empty = all.
        """
        cluster_id, decisions = self._state.cluster_of(cluster), self.decisions
        due = (key for key in decisions.unsettled() if key not in self._urgent or not self.node.may_act)
        waits = decisions.dated((wait for key in due for wait in decisions.decision_for(key).waits), utc_now())
        return decisions.with_gates([wait for wait in waits if cluster_id in ("", wait.blocked.cluster_id)])

    def note_refused(self, attempt: Attempt) -> None:
        """Record a refused request. If it names no cluster, the cluster of its instance is used."""
        known = self._state.snapshot.instances.get(attempt.instance) if attempt.instance is not None else None
        cluster = attempt.cluster or (known.cluster_id if known is not None else "")
        self.attempts.note_refused(replace(attempt, cluster=cluster))

    def attempts_at(self, cluster: str) -> list[Attempt]:
        """Return refused or blocked recovery attempts, newest first; `cluster`: an ID or alias, empty = all."""
        names = {cluster, self._state.cluster_of(cluster)}
        return [attempt for attempt in self.attempts.all() if not cluster or attempt.cluster in names]

    def _passed_gates(self, finding: Finding) -> tuple[GateState, ...]:
        return list_passed_gates(finding, self._gate_context(finding))

    def _gate_context(self, finding: Finding, *, with_circuit_breaker: bool = True) -> GateContext:
        records = self._state.journal.records_about(finding.cluster_id, finding.instance)
        return GateContext(
            cluster=self.node.cluster(finding.cluster_id, self._state.snapshot),
            leadership=self._state.leadership,
            lease_live=self.node.lease.live,
            records=records,
            now=utc_now(),
            forbidden=self._recoveries.forbids(finding.cluster_id, finding.instance),
            registry=self._state.registry,
            circuit_breaker=self._policies.circuit_breaker,
            paused_until=self._paused_until() if with_circuit_breaker else None,
            hook_refusal=self._detecting.refusal(finding),
            unrecorded=self._state.unrecorded.get(finding.instance),
        )

    def gates_ahead(self, primary: Instance, observation: Observation) -> list[Closed]:
        """Return the unmet preconditions (gates) that would block an automatic failover if `primary` failed now.

        `observation` is the evidence to assume for that failure. The circuit breaker and the detection hooks are not
        considered.
        """
        dead = Finding(primary.cluster_id, "", primary.key, FindingKind.DEAD_PRIMARY, True, primary.server_uuid)
        dead = replace(dead, detect_time=utc_now(), observation=observation)
        return list_closed_gates(
            dead, replace(self._gate_context(dead, with_circuit_breaker=False), hook_refusal="")
        )  # No hook has run.

    def _paused_until(self) -> datetime | None:
        recovering = (cluster_id for cluster_id in self._recoveries.clusters if cluster_id not in self._recording)
        begun = sum(self._state.journal.open_record(cluster_id) is None for cluster_id in recovering)
        return self._policies.circuit_breaker.compute_reset_time(self._state.journal.records.values(), utc_now(), begun)
