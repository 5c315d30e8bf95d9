"""The application: decides which recoveries to start, and takes over those of former leaders.

`consider` is called whenever something has changed. New findings are handled at once, the most urgent first; everything
else is checked at intervals that depend on the number of instances (see `pace`). Each recovery runs in its own task, at
most one per cluster. Requests are handled in `requests`, queries in `archive`.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Final, NoReturn

from services.recovery.controller.blockers import Blockers
from services.recovery.controller.detection_hooks import DetectionHooks
from services.recovery.controller.durability import DurabilityKeeper
from services.recovery.controller.former_primaries import FormerPrimaries, FormerPrimaryWatcher
from services.recovery.controller.new_recoveries import recovery_of_finding
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.policy import OperatorActions
from services.recovery.controller.recoveries import NO_BLOCK, Recoveries, StartSlots, SurveyPace, Work
from services.recovery.controller.requests import Requests
from services.recovery.controller.state import RecoveryQueries
from services.recovery.core.cluster.attempts import Attempt, Attempts
from services.recovery.core.cluster.directory import (
    UnpublishedNotes,
    found_primaries,
    keeps_primary,
    why_superseded,
    why_unpublished,
)
from services.recovery.core.cluster.earlier_recoveries import (
    ConditionsWatch,
    conditions_of,
    last_failure,
    promotes,
    promotion_in_doubt,
)
from services.recovery.core.cluster.gates import closed_gates, gate_ahead, passed_gates
from services.recovery.core.cluster.registry_gates import Closed, GateContext, policy_lines
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding, GateState, PublishedPrimary
from services.recovery.core.model.recovery import PREEMPTED_BY, Record
from services.shared.registry.observers import Observation
from services.shared.runtime.clock import utc_now
from services.shared.runtime.system import new_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_TICK_S: Final = 1.0
_CROWDED_TICK_S: Final = 0.1
_MOST_PUBLISHING: Final = 16
"""Number of primaries that are published at the same time: consensus refuses calls beyond 32 on a connection, and each
would be repeated only after a pause. After a start, thousands are due at once."""


def _urgency(finding: Finding) -> tuple[bool, bool]:
    """Return the sort key of findings: a dead primary first, because its cluster has no writable server."""
    kind = finding.recovery
    assert kind is not None
    return not kind.counts_as_promotion, kind.about_replica


class RecoveryApp:
    """Starts recoveries while this node holds the lease.

    Attributes:
        known_blocked: Findings that need a recovery but were blocked at the last check of all clusters.
        blocked_on_any_node: The same, with the gate that would block each on the leader.
    """

    def __init__(self, node: RecoveryNode) -> None:
        self.node = node
        self._state = node.state
        self._policies = node.policies
        self._changed = asyncio.Event()
        self._recoveries = Recoveries(node, self.consider)
        self.durability_keeper = partial(DurabilityKeeper, node, self._recoveries)
        self.side_effects = self._recoveries.side_effects
        self.archive = RecoveryQueries(node.state)
        self.attempts = Attempts()
        self.start_time = utc_now()
        self.decisions = OperatorActions(node.state, node.policies, node.consensus)
        self.requests = Requests(node, self._recoveries, self._passed_gates)
        self._blockers = Blockers(node.state, self._gate_context, partial(self.node.situation, automatic=True))
        self._formers = FormerPrimaries(node, self._recoveries, self.held_back)
        self._former_primary_watcher = FormerPrimaryWatcher(node, self._formers)
        self._conditions = ConditionsWatch()
        self._detecting = DetectionHooks(node, self._consider_soon)
        self._pace = SurveyPace()
        self._places = StartSlots()
        self._is_crowded = False
        self._unpublished = UnpublishedNotes()
        self._publishing = asyncio.Semaphore(_MOST_PUBLISHING)
        self._handled_findings: dict[InstanceKey, Finding] = {}
        self._judgements = 0
        self.known_blocked: list[BlockedFinding] = []
        self.blocked_on_any_node: list[BlockedFinding] = []

    async def run(self) -> NoReturn:
        """Start recoveries until cancelled."""
        async with asyncio.TaskGroup() as tasks, self._recoveries, self._former_primary_watcher:
            tasks.create_task(self._detecting.run())
            while True:
                self._changed.clear()
                complete = await self._consider()
                # Block periods end without an event, and postponed work continues after a pause.
                tick_s = _CROWDED_TICK_S if self._is_crowded else _TICK_S
                with suppress(TimeoutError):
                    async with asyncio.timeout(tick_s if complete else min(tick_s, self._pace.rest_s)):
                        await self._changed.wait()
        raise AssertionError("the loop ends by being cancelled only")

    def consider(self) -> None:
        """Schedule a check of everything, because something that this node knows has changed."""
        self.archive.note_change()
        self._consider_soon()

    def _consider_soon(self) -> None:
        self._changed.set()

    async def _consider(self) -> bool:
        """Handle new findings, then check all clusters if this is due; return whether it was."""
        self._detecting.reconcile()
        if self.node.lease.draining and self._recoveries.idle:
            self.node.lease.schedule_release()
        everything = self._pace.is_due
        self._pace.begin()
        self._is_crowded = False
        if self._state.ready and self.node.may_act:
            self._recoveries.check_returned_primaries()
            for record in self._state.open_records():
                if self._may_begin(record.recovery.cluster_id):
                    self._begin(record.recovery.cluster_id, partial(self._recoveries.adopt, record))
            await self._act(everything=everything)
        if everything:
            try:
                await self._survey()
            except Exception:  # What one server reports must not end the recoveries of others.
                log.exception("recovery.survey_failed")
            self._pace.end()
        return everything

    async def _act(self, *, everything: bool) -> None:
        """Start the recoveries of findings that no gate blocks; old findings are included only with `everything`.

        While no slot is free, findings are postponed before anything is computed for them.
        """
        self._judgements = self._state.judgements
        before, self._handled_findings = self._handled_findings, dict(self._state.findings)
        postponed, self._blockers.postponed = self._blockers.postponed, set()
        called = [finding for finding in self._handled_findings.values() if finding.recovery is not None]
        for finding in sorted(called, key=_urgency):
            is_due = everything or finding.instance in postponed or before.get(finding.instance) is not finding
            if not is_due or self._state.findings.get(finding.instance) is not finding:
                continue
            if not self.node.may_act:
                return
            if not self._may_begin(finding.cluster_id):
                self._blockers.postponed.add(finding.instance)
                continue
            blocked = self._blockers.blocker(finding)
            if blocked is None:
                self._begin(finding.cluster_id, partial(self._recover, finding))
            elif blocked.blocker is BlockerKind.RECOVERY_OPEN:
                by = f"{PREEMPTED_BY}{finding.instance}"
                self._recoveries.preempt(finding.cluster_id, by, promotes=self._blockers.waits_to_promote(finding))
            await self._pace.yield_to_loop()

    def _may_begin(self, cluster_id: str) -> bool:
        """Return whether a recovery of a cluster needs no slot, because one is running there, or has a free one."""
        running = self._recoveries.clusters
        if cluster_id in running:
            return True
        if not self._is_crowded:
            records = ((running_id, self._state.open_record(running_id)) for running_id in running)
            self._is_crowded = not self._places.free(
                {record_cluster: record.log_index if record else 0 for record_cluster, record in records}
            )
        return not self._is_crowded

    def _begin(self, cluster_id: str, work: Work) -> None:
        if self._recoveries.start(cluster_id, work):
            self._places.take(cluster_id)

    async def _survey(self) -> None:
        """Check former primaries, the directory, and blocked findings."""
        if self._state.ready:
            self._former_primary_watcher.update()
            self._formers.note_outages()
            await self._yield_to_new_findings()
        if self._state.ready and self.node.may_act:
            self._formers.reconcile()
            await self._yield_to_new_findings()
        if self._state.ready and self.node.may_act:
            busy = {record.recovery.cluster_id for record in self._state.open_records()}
            for primary in found_primaries(self._state.snapshot, self._state.primaries, busy):
                replaced = self._state.primaries.get(primary.cluster_id)
                if not (
                    replaced and self._formers.is_outdated(replaced, self._state.snapshot.instances[primary.endpoint])
                ):
                    self._recoveries.start(primary.cluster_id, partial(self._publish, primary))
            await self._yield_to_new_findings()
        if self._state.ready and self._state.leadership.local:
            self._note_unpublished()
        explained = []
        for finding in list(self._state.findings.values()):
            explained.append(self._blockers.explain(finding))
            await self._yield_to_new_findings()
        now = utc_now()
        self.known_blocked = self._blockers.dated(explained, now)
        on_any_node = []
        for blocked in self.known_blocked:
            on_any_node.append(self._blockers.on_any_node(blocked))
            await self._yield_to_new_findings()
        self.blocked_on_any_node = on_any_node
        self.attempts.note_blocked(on_any_node, now)

    async def _yield_to_new_findings(self) -> None:
        """Let other tasks run between two pieces of a survey; findings that arrived meanwhile are handled first."""
        await self._pace.yield_to_loop()
        if self._judgements != self._state.judgements and self._state.ready and self.node.may_act:
            self._is_crowded = False
            await self._act(everything=False)

    def _note_unpublished(self) -> None:
        """Log why clusters have no primary in the directory, where applications look it up."""
        reasons = why_unpublished(self._state.snapshot, self._state.primaries, may_publish=self.node.may_act)
        if self._unpublished.due(reasons, utc_now()):
            log.info("recovery.not_published", extra={"clusters": sum(reasons.values()), "reasons": dict(reasons)})

    async def _recover(self, finding: Finding) -> None:
        recovery = recovery_of_finding(self.node, finding, self._passed_gates(finding))
        # Consensus counts promotions only, so it refuses only recoveries that promote; the gates check the others.
        period = self._policies.policy(finding.cluster_id).block_period
        promoting = promotes(finding, self._gate_context(finding))
        await self._recoveries.run(recovery, period if promoting else NO_BLOCK)

    async def _publish(self, primary: PublishedPrimary) -> None:
        async with self._publishing:
            guard = self.node.lease.guard()
            if guard is None:
                return
            # The epoch makes a repetition harmless, and a cluster that was forgotten may be published again.
            published = await self.node.publish(str(new_uuid()), guard.token, primary)
        facts = {"cluster": primary.cluster_id, "instance": str(primary.endpoint), "epoch": published.epoch}
        log.info("recovery.primary_published", extra=facts)

    def blocked(self, cluster: str) -> list[BlockedFinding]:
        """Return every blocked finding with the state of each gate; by cluster, then endpoint.

        Args:
            cluster: Only this one: its id or exact alias; empty = all.
        """
        cluster_id = self._state.cluster_of(cluster)
        all_blocked = self._blockers.blocked(utc_now())
        chosen = (blocked_finding for blocked_finding in all_blocked if cluster_id in ("", blocked_finding.cluster_id))
        return [
            replace(blocked_finding, gates=self._blockers.gates(blocked_finding.instance)) for blocked_finding in chosen
        ]

    def note_refused(self, attempt: Attempt) -> None:
        """Record a refused request; without a cluster, that of its instance is used."""
        known = self._state.snapshot.instances.get(attempt.instance) if attempt.instance is not None else None
        cluster = attempt.cluster or (known.cluster_id if known is not None else "")
        self.attempts.note_refused(replace(attempt, cluster=cluster))

    def attempts_at(self, cluster: str) -> list[Attempt]:
        """Return attempts without a recovery, of one cluster (ID or exact alias) or of all, newest first."""
        names = {cluster, self._state.cluster_of(cluster)}
        return [attempt for attempt in self.attempts.all() if not cluster or attempt.cluster in names]

    def _passed_gates(self, finding: Finding) -> tuple[GateState, ...]:
        return passed_gates(finding, self._gate_context(finding))

    def _gate_context(self, finding: Finding, *, with_brake: bool = True) -> GateContext:
        records = self._state.records_about(finding.cluster_id, finding.instance)
        last = last_failure(finding, records)
        return GateContext(
            leadership=self._state.leadership,
            lease_live=self.node.lease.live,
            policy=self._policies.policy(finding.cluster_id, finding.instance),
            records=records,
            now=utc_now(),
            superseded=why_superseded(finding, self._state.snapshot, self._state.primaries),
            forbidden=self._recoveries.forbids(finding.cluster_id, finding.instance),
            registry=self._state.registry,
            pause=self._state.pause_of(finding.cluster_id, utc_now()),
            brake=self._policies.brake,
            paused_until=self._paused_until() if with_brake else None,
            vetoed=self._detecting.veto(finding),
            keeps_primary=keeps_primary(finding, self._state.snapshot, self._state.primaries),
            conditions_changed=last is not None and self._have_conditions_changed(last),
            promotion_in_doubt=promotion_in_doubt(last, self._state.snapshot) if last is not None else "",
        )

    def held_back(self, primary: PublishedPrimary) -> str:
        """Return the gate that would block an automatic failover if a primary failed now; empty = none."""
        dead = Finding(primary.cluster_id, primary.alias, primary.endpoint, "DEAD_PRIMARY", "DeadMaster", True)
        return gate_ahead(dead, self._gate_context(dead))

    def gates_ahead(self, primary: Instance, observation: Observation) -> list[Closed]:
        """Return the gates of its cluster that would be closed if a primary failed now, and these nodes saw that."""
        dead = Finding(primary.cluster_id, "", primary.key, "DEAD_PRIMARY", "DeadMaster", True, primary.server_uuid)
        dead = replace(dead, detect_time=utc_now(), observation=observation)
        return closed_gates(dead, self._gate_context(dead, with_brake=False))

    def _paused_until(self) -> datetime | None:
        begun = sum(1 for cluster in self._recoveries.clusters if self._state.open_record(cluster) is None)
        return self._policies.brake.until(self._state.records.values(), utc_now(), begun)

    def _have_conditions_changed(self, last: Record) -> bool:
        replicas = self._policies.topology().direct_replicas(last.recovery.failed)
        policy = policy_lines(self._policies.policy(last.recovery.cluster_id))
        return self._conditions.changed(last, conditions_of(replicas, policy), utc_now())
