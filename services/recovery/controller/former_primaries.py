"""Ensures that the published primary is writable and that former primaries are not.

Writable former primaries are made read-only; the others may rejoin. A primary that came back read-only from a restart
is made writable. If the published primary is read-only for another reason, an operator may have moved the role. A
setting made on a running server is respected; the startup value of a server is not a decision about its role. So a
primary that starts writable after an operator has promoted another server is fenced, although it is still published.

A hung primary that was replaced is still writable when it continues. Discovery would notice this only at its next
probe, too late for connected applications. So a query waits at each of these servers, on a session that was opened
before it hung, else on a long connection attempt. When it is answered, the statement planned by the failover is sent
immediately and makes the server read-only. After that, an ordinary recovery is registered and fences it under the
lease; it reuses the open session.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import Final, Self

from services.recovery.controller.new_recoveries import attachment, fence_of_former, reopening
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.recoveries import Recoveries
from services.recovery.core.cluster.directory import (
    ManualPromotions,
    absent_formers,
    deserted_primaries,
    is_present,
    is_unfenced,
    locked_out_primaries,
    returned_primaries,
    without_writer,
)
from services.recovery.core.cluster.earlier_recoveries import (
    fenced_by_other_recoveries,
    fenced_time,
    planned_lock_out,
    tried_again_at,
)
from services.recovery.core.durability import awaited_servers
from services.recovery.core.engine.dry_run import plan
from services.recovery.core.engine.lease import LeaseGuard
from services.recovery.core.left_behind import absence_of, ways_back
from services.recovery.core.model.finding import PublishedPrimary
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import PREEMPTED_BY, Recovery, Terms
from services.recovery.core.model.step import RecoveryKind, Step
from services.recovery.core.plan.returned_server import why_role_moved
from services.recovery.core.safety.no_avoidable_loss import is_outdated, why_abandons
from services.recovery.core.situation import instance_of
from services.shared.registry.policy import Mode
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_PAUSE: Final = timedelta(seconds=0.5)
"""Pause between two checks of a cluster without a writable primary: discovery must read changed servers first."""
_PLAN_AGAIN: Final = timedelta(seconds=1)
"""Pause between two plans for a server that a recovery left behind: comparing GTID sets may take long."""


class FormerPrimaries:
    """Starts recoveries of former and restarted primaries; call `reconcile` after each change if this node may act."""

    def __init__(
        self, node: RecoveryNode, recoveries: Recoveries, held_back: Callable[[PublishedPrimary], str]
    ) -> None:
        """Create the component; `held_back` returns the gate that blocks a failover of a primary, or nothing."""
        self._held_back = held_back
        self._node = node
        self._state = node.state
        self._policies = node.policies
        self._recoveries = recoveries
        self._last_check: dict[str, datetime] = {}
        self._planned: dict[InstanceKey, datetime] = {}
        self._attached: dict[InstanceKey, datetime | None] = {}
        """When a server was last seen replicating from the primary; an operator may have attached it by SQL."""
        self._manual = ManualPromotions()
        self._chosen: set[InstanceKey] = set()
        """Former primaries that an operator has made writable."""

    def note_outages(self) -> None:
        """Record what happens to servers while their primary has failed; on every node, since any may lead next."""
        self._manual.observe(self._state.snapshot, self._state.primaries, utc_now())
        self._chosen = {key for key in self._chosen if instance_of(self._state.snapshot, key).writable}

    def reconcile(self) -> None:
        node_state, topology, now = self._state, self._policies.topology(), utc_now()
        records = tuple(node_state.records.values())
        replaced = set()
        for primary in node_state.primaries.values():
            if (successor := self._manual.successor(primary, topology, now)) is not None:
                replaced.add(primary.cluster_id)
                self._fence_replaced(primary, successor)
        returned = returned_primaries(topology, node_state.primaries, node_state.passed_over, records)
        locked_out = locked_out_primaries(topology, node_state.primaries, records)
        for primary, instance in (*returned, *locked_out):
            if primary.cluster_id not in replaced:
                self.fence(primary, instance)
        for cluster_id, key in sorted(fenced_by_other_recoveries(records)):
            if cluster_id in node_state.primaries and key in topology.instances:
                self.fence(node_state.primaries[cluster_id], topology.instances[key])
        for primary, writers in without_writer(topology, node_state.primaries, self.is_outdated):
            self._reconcile_cluster(primary, writers)
        for primary, writer in deserted_primaries(topology, node_state.primaries):
            if self._is_check_due(primary) and not (node_state.registry.recoveries_off or self._held_back(primary)):
                self._recoveries.start(primary.cluster_id, partial(self._adopt, primary, writer))
        for primary in node_state.primaries.values():
            if node_state.records_about(primary.cluster_id, primary.endpoint):
                self._bring_back(primary)

    def is_outdated(self, primary: PublishedPrimary, server: Instance) -> bool:
        """Return whether a server must not replace a primary: that may lose transactions, and no operator chose it."""
        if server.server_uuid not in primary.former_uuids or server.key in self._chosen:
            return False
        return is_outdated(self._node.situation(primary.endpoint), server)

    def _reconcile_cluster(self, primary: PublishedPrimary, writers: tuple[Instance, ...]) -> None:
        """Handle a cluster whose primary is not writable, at most once per pause."""
        if (record := self._state.open_record(primary.cluster_id)) is not None:
            if record.recovery.kind.attaches and self._is_check_due(primary) and self._after_restart(primary):
                self._recoveries.preempt(primary.cluster_id, f"{PREEMPTED_BY}{primary.endpoint}", promotes=True)
            promoted = self._manual.successor(primary, self._state.snapshot, utc_now())
            for instance in writers:
                is_chosen = instance.key in self._chosen or (promoted is not None and promoted.key == instance.key)
                if not is_chosen and not self._is_left_alone(primary, instance):
                    self._recoveries.note_return(instance)
            return
        if not self._is_check_due(primary):
            return
        if writers:
            self._recoveries.start(primary.cluster_id, partial(self._fence_without_primary, primary, writers))
        elif recovery := self._after_restart(primary):
            self._recoveries.start(primary.cluster_id, partial(self._run_if_as_started, recovery))

    def _is_check_due(self, primary: PublishedPrimary) -> bool:
        now, last = utc_now(), self._last_check.get(primary.cluster_id)
        if last is not None and now < last + _PAUSE:
            return False
        self._last_check[primary.cluster_id] = now
        return True

    async def _adopt(self, primary: PublishedPrimary, writer: Instance) -> None:
        """Run the failover that adopts a server, if an operator has made it writable.

        If that happened during this outage, it counts as the choice of a successor, and only policy limits the loss.
        Any other writer may have been detached long ago, so it must lack nothing known.
        """
        recovery = self._failover(primary, f"the primary has failed, and an operator has promoted {writer.key}")
        successor = self._manual.successor(primary, self._state.snapshot, utc_now())
        if is_chosen := successor is not None and successor.key == writer.key:
            recovery = replace(recovery, terms=Terms(target=writer.key))
        adoption = self._plan_if_due(recovery)
        is_acceptable = adoption and (is_chosen or not adoption.loss.gtid_set)
        if is_acceptable and not await self._node.executor.is_as_started(writer):
            await self._recoveries.run(recovery)

    def _fence_replaced(self, primary: PublishedPrimary, successor: Instance) -> None:
        """Fence a published primary that accepts writes after its restart, although an operator has replaced it."""
        restarted, executor = instance_of(self._state.snapshot, primary.endpoint), self._node.executor

        async def fence() -> None:
            if await executor.is_as_started(restarted) and not await executor.is_as_started(successor):
                in_its_place = replace(primary, endpoint=successor.key, server_uuid=successor.server_uuid)
                await self._recoveries.run(fence_of_former(self._node, in_its_place, restarted))
            else:
                self._manual.forget(primary.cluster_id)

        if restarted.takes_writes and not restarted.co_primary and self._is_fence_due(primary, restarted):
            self._recoveries.start(primary.cluster_id, fence)

    def _failover(self, primary: PublishedPrimary, description: str) -> Recovery:
        recovery = reopening(self._node, primary)
        return replace(
            recovery, kind=RecoveryKind.DEAD_PRIMARY, orchestrator_code="DeadMaster", description=description
        )

    def _plan_if_due(self, recovery: Recovery) -> Plan | None:
        """Return the plan of a recovery; None if it is a refusal, or the last attempt has failed too recently."""
        again_at = tried_again_at(tuple(self._state.records.values()), recovery.failed, recovery.kind)
        if again_at is not None and utc_now() <= again_at:
            return None
        situation = self._node.situation(recovery.failed, automatic=True)
        planned = plan(replace(situation, kind=recovery.kind, target=recovery.target))
        return planned if planned.chosen else None

    async def _fence_without_primary(self, primary: PublishedPrimary, writers: tuple[Instance, ...]) -> None:
        """Fence former primaries that no operator has made writable, although the primary is not writable either."""
        present = self._state.snapshot.instances.get(primary.endpoint, Instance(primary.endpoint))
        # An operator may have made it read-only to move the role.
        is_demoted = present.reading.last_check_valid and not await self._node.executor.is_as_started(present)
        for instance in writers:
            is_as_started = await self._node.executor.is_as_started(instance)
            if is_as_started or is_unfenced(instance, self._state.records_about(primary.cluster_id, instance.key)):
                if not is_demoted and self._is_fence_due(primary, instance):
                    await self._fence(primary, instance)
            # A fence changes the startup value too, and discovery's reading may be older than it.
            elif is_as_started is False and (await self._node.executor.read(instance)).writable:
                self._chosen.add(instance.key)

    def _after_restart(self, primary: PublishedPrimary) -> Recovery | None:
        """Return the recovery of a read-only primary: it is reopened, or replaced if it has lost transactions."""
        situation = self._node.situation(primary.endpoint, automatic=True)
        instance, recovery = situation.primary, reopening(self._node, primary)
        if not instance.reading.last_check_valid or self._is_left_alone(primary, instance) or why_role_moved(situation):
            return None
        if lost := why_abandons(situation, instance):
            if self._held_back(primary):
                return None
            recovery = self._failover(primary, f"the primary has lost transactions in a restart: {lost}")
        return recovery if self._plan_if_due(recovery) else None

    async def _run_if_as_started(self, recovery: Recovery) -> None:
        instance = self._state.snapshot.instances.get(recovery.failed)
        if instance is not None and await self._node.executor.is_as_started(instance):
            await self._recoveries.run(recovery)

    def lock_out(self, primary: PublishedPrimary, instance: Instance) -> tuple[Step, LeaseGuard] | None:
        """Return the planned lock-out for a former primary that came back, or None if it must not or cannot be sent.

        Its intent was recorded during the failover, so no write to the journal is needed now. Thread-safe.
        """
        guard = self._node.lease.guard()
        if guard is None or not self._may_fence(primary, instance):
            return None
        step = planned_lock_out(tuple(self._state.records.values()), primary, instance.key, guard.token)
        if step is None or self._policies.forbids(step, instance, primary.cluster_id, automatic=True):
            return None
        return step, guard

    def fence(self, primary: PublishedPrimary, instance: Instance) -> bool:
        """Start to fence a writable former primary; return False to be called again."""
        if not self._may_fence(primary, instance):
            return True
        begun = self._recoveries.start(primary.cluster_id, partial(self._fence, primary, instance))
        if not begun:  # No other recovery of the cluster can be registered: the running one fences it.
            self._recoveries.note_return(instance)
        return begun

    def _may_fence(self, primary: PublishedPrimary, instance: Instance) -> bool:
        return is_present(primary, self._state.snapshot, self._state.primaries) and self._is_fence_due(
            primary, instance
        )

    def _is_fence_due(self, primary: PublishedPrimary, instance: Instance) -> bool:
        """Return whether a server that accepts writes should be fenced now; this limits the number of attempts."""
        records, read_time = tuple(self._state.records.values()), instance.reading.last_checked_time
        fenced = fenced_time(instance.key, records)
        if instance.takes_writes and fenced is not None and read_time is not None and read_time < fenced:
            return False  # It was writable before a recovery fenced it.
        again_at = tried_again_at(records, instance.key, read_time=read_time)
        too_soon = again_at is not None and utc_now() <= again_at
        return not too_soon and not self._is_left_alone(primary, instance)

    def _is_left_alone(self, primary: PublishedPrimary, instance: Instance) -> bool:
        mode = self._policies.policy(primary.cluster_id, instance.key).mode
        known = self._policies.topology().instances.get(instance.key, instance)  # With its registry data.
        downtimed = known.downtime is not None
        forbidden = self._recoveries.forbids(primary.cluster_id, instance.key) is not None
        return downtimed or mode is not Mode.ACT or forbidden

    async def _fence(self, primary: PublishedPrimary, instance: Instance) -> None:
        await self._recoveries.run(fence_of_former(self._node, primary, instance))

    def _bring_back(self, primary: PublishedPrimary) -> None:
        """Start the rejoin of a server that a recovery left behind; a rebuild takes longer, so it comes last."""
        topology = self._policies.topology()
        if self._state.registry.recoveries_off is not None:
            return
        if primary.cluster_id in self._recoveries.clusters:
            self._preempt_rebuild(primary)
            return
        due: list[tuple[RecoveryKind, Instance]] = []
        for server in topology.members(primary.cluster_id):
            if not server.reading.last_check_valid or server.key == primary.endpoint:
                continue
            if primary.endpoint in server.sources and server.replicating:
                self._attached[server.key] = server.reading.last_seen_time
            elif kind := self._way_back(primary, server):
                due.append((kind, server))
        if due:
            kind, server = min(due, key=lambda entry: (not entry[1].read_only, entry[0] is RecoveryKind.REBUILD))
            self._recoveries.start(primary.cluster_id, partial(self._attach, kind, primary, server))

    def _preempt_rebuild(self, primary: PublishedPrimary) -> None:
        """Cancel a rebuild, which may take hours, if commits wait for another server that could rejoin now."""
        record = self._state.open_record(primary.cluster_id)
        if record is None or record.recovery.kind is not RecoveryKind.REBUILD:
            return
        for server in awaited_servers(self._node.situation(primary.endpoint, automatic=True)):
            if server.key != record.recovery.failed and self._way_back(primary, server) is RecoveryKind.REJOIN:
                del self._planned[server.key]  # Its rejoin must be due before the rebuild is.
                self._recoveries.preempt(primary.cluster_id, f"{PREEMPTED_BY}{server.key}", promotes=True)

    def _way_back(self, primary: PublishedPrimary, server: Instance) -> RecoveryKind | None:
        """Return the recovery that policy allows and that would not be refused: each attempt ends sessions."""
        now, planned_time = utc_now(), self._planned.get(server.key)
        policy = self._policies.policy(primary.cluster_id, server.key)
        is_too_soon = planned_time is not None and planned_time <= now < planned_time + _PLAN_AGAIN
        if is_too_soon or not policy.rejoin_automatically or self._is_left_alone(primary, server):
            return None
        self._planned[server.key] = now
        absence = absence_of(server.key, self._state.records_about(primary.cluster_id, server.key))
        attached_time, left_time = self._attached.get(server.key), absence[-1].close_time if absence else None
        if attached_time and left_time and attached_time > left_time:
            return None
        for kind in ways_back(server, primary.endpoint, absence, now):
            situation = replace(self._node.situation(server.key, automatic=True), kind=kind, target=primary.endpoint)
            is_allowed = kind is RecoveryKind.REJOIN or policy.rebuild_automatically
            if is_allowed and plan(situation, self._recoveries.side_effects(primary.cluster_id, server.key)).chosen:
                return kind
        return None

    async def _attach(self, kind: RecoveryKind, primary: PublishedPrimary, server: Instance) -> None:
        if not server.read_only and not await self._node.executor.is_as_started(server):
            return  # An operator has made it writable.
        await self._recoveries.run(replace(attachment(self._node, kind, primary, server), expected_epoch=primary.epoch))


log = logging.getLogger(__name__)

MAX_WATCHED: Final = 8
"""Maximum number of watched servers, the most recently replaced first; discovery finds the others."""
_AGAIN_S: Final = 0.2
"""Pause between two attempts at a server that refuses connections: it may return within seconds."""
_REST_S: Final = 1.0
"""Pause after an answer: discovery needs a moment to see that the server is back."""
_ROUND: Final = timedelta(seconds=1)
"""Interval at which the set of open sessions at primaries is updated."""


class FormerPrimaryWatcher:
    """Watches each absent former primary; call `update` after every change. All watches end on exit."""

    def __init__(self, node: RecoveryNode, formers: FormerPrimaries) -> None:
        self._node = node
        self._state = node.state
        self._may_change = node.policies.allows_changes
        self._formers = formers
        self._tasks = asyncio.TaskGroup()
        self._awake: list[tuple[int, PublishedPrimary, Instance]] = []
        self._standing: dict[tuple[InstanceKey, int], asyncio.Task[None]] = {}
        self._last_check = utc_now()
        self._publications = -1

    async def __aenter__(self) -> Self:
        await self._tasks.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for task in self._standing.values():
            task.cancel()
        await self._tasks.__aexit__(kind, error, traceback)

    def update(self) -> None:
        """Watch all former primaries that are absent now, and stop watching the others."""
        self._report_responding()
        token = self._node.token
        absent = self._absent() if token is not None else []
        wanted = {(instance.key, token or 0): (primary, instance) for primary, instance in absent}
        for place in [entry for entry in self._standing if entry[1] != token]:
            self._standing.pop(place).cancel()
        for place, (primary, instance) in wanted.items():
            task = self._standing.get(place)
            if task is None or task.done():
                self._standing[place] = self._tasks.create_task(self._await_answer(primary, instance, place[1]))
        self._stand_by([instance for _, instance in absent], token)

    def _stand_by(self, absent: list[Instance], token: int | None) -> None:
        """Keep sessions open at primaries, in case one hangs; those that already hang keep theirs."""
        node_state, now = self._state, utc_now()
        changed = node_state.publications != self._publications
        if not changed and self._last_check <= now < self._last_check + _ROUND:
            return
        self._publications, self._last_check = node_state.publications, now
        if token is None:
            self._node.executor.keep_sessions((), 0)
            return
        known = node_state.snapshot.instances
        guarded = (
            primary
            for primary in node_state.primaries.values()
            if self._may_change(primary.cluster_id, primary.endpoint)
        )
        present = [known[primary.endpoint] for primary in guarded if primary.endpoint in known]
        self._node.executor.keep_sessions([*present, *absent], token)

    def _absent(self) -> list[tuple[PublishedPrimary, Instance]]:
        absent = absent_formers(self._state.snapshot, self._state.primaries)
        return [entry for entry in absent if self._may_change(entry[0].cluster_id, entry[1].key)][:MAX_WATCHED]

    async def _await_answer(self, primary: PublishedPrimary, instance: Instance, token: int) -> None:
        """Wait until one server responds; stop if it is no longer absent, or answers and is read-only."""
        while self._node.token == token and self._is_absent(instance):
            try:
                answer = await self._node.executor.await_answer(
                    instance, token, partial(self._formers.lock_out, primary, instance)
                )
            except Exception:  # A hostile server may send anything; it must not end the recoveries of others.
                log.exception("recovery.former_primary_not_read", extra={"instance": str(instance.key)})
                await asyncio.sleep(_REST_S)
                continue
            if not answer.reading.last_check_valid:
                await asyncio.sleep(_AGAIN_S)
                continue
            facts = {"instance": str(instance.key), "cluster": primary.cluster_id, "read_only": answer.read_only}
            log.info("recovery.former_primary_answers", extra=facts)
            if answer.read_only is False:
                self._awake.append((token, primary, answer))
                self._report_responding()
            await asyncio.sleep(_REST_S)
            return

    def _report_responding(self) -> None:
        """Report the servers that respond; those not handled because of another recovery are reported again."""
        token = self._node.token
        self._awake = [
            entry for entry in self._awake if entry[0] == token and not self._formers.fence(entry[1], entry[2])
        ]

    def _is_absent(self, instance: Instance) -> bool:
        return any(
            former.key == instance.key for _, former in absent_formers(self._state.snapshot, self._state.primaries)
        )
