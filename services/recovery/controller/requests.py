"""Handles operators' requests for dry runs, recoveries such as a switchover, and topology changes.

A request bypasses the checks that guard against mistakes of automation (downtime, cooldown, retry backoff), but never
those that prevent two writable servers (leader lease, policy, one recovery at a time).

A request is valid for one epoch, the count of a cluster's primary changes: the one that the caller names, else the one
at its arrival. The consensus service checks the epoch again when it stores the new recovery, so no other recovery can
replace the primary in between.

A topology change, such as re-pointing a replica, runs exactly the steps of its plan. It is treated like a recovery: one
at a time per cluster, resumed by the next leader, and subject to the same policies.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.controller.current_readings import members_around, with_configuration
from services.recovery.controller.new_recoveries import (
    recovery_of_finding,
    requested_attachment,
    requested_change,
    requested_recovery,
)
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.recoveries import HOUSEKEEPING_S, Recoveries
from services.recovery.core.model import advised
from services.recovery.core.model.change import (
    ChangeKind,
    ChangePlan,
    ChangeRefusal,
    ChangeRefused,
    ChangeRequest,
    NothingToChange,
    Refused,
)
from services.recovery.core.model.cluster.situation import Situation, find_dead_intermediates, find_descendants
from services.recovery.core.model.cluster.starts import find_start
from services.recovery.core.model.errors import (
    GoalReached,
    LeaseLost,
    NoActionableFinding,
    NoPromotionCandidate,
    PlanRefused,
    RecoveryOpen,
    TooLateToCancel,
)
from services.recovery.core.model.finding import Finding, GateState
from services.recovery.core.model.operations import Clone, InstallSemiSync, Operation, PersistOptions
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
from services.recovery.core.procedures.changes.context import ChangeContext, group_servers_to_read
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.changes.server_changes import find_transactions_to_inject
from services.recovery.core.procedures.durability.acknowledgers import describe_lost_acknowledgers
from services.recovery.core.procedures.durability.reconcile import must_reconcile_before_copy
from services.recovery.core.procedures.durability.semi_sync import list_failover_warnings, why_unattainable
from services.recovery.core.procedures.engine.dry_run import plan, plan_in_stages
from services.recovery.core.procedures.engine.planning import choose_kind_if_dead
from services.recovery.core.procedures.repair.rebuild import needs_backup
from services.recovery.core.rules.decision.directory import (
    find_primary_to_replace,
    mark_passive_co_primary,
    why_superseded,
)
from services.recovery.core.rules.decision.standbys import choose_standby_successor
from services.recovery.core.safety.loss import describe_read_only_bypass
from services.shared.advice.login import ROUTER_FAILING
from services.shared.mysql.privileges import Task
from services.shared.registry.items import Scope, author
from services.shared.registry.policy import Durability
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.errors import (
    ClusterUnknown,
    DependencyUnavailable,
    EpochChanged,
    InstanceUnknown,
    RecoveryUnknown,
)
from services.shared.runtime.pacing import finish_paced
from services.shared.topology.drift import drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from services.shared.wording import and_more

_RECONCILIATION_S: Final = 3.0
"""Seconds for which a dry run waits for replicas to reconnect after a semi-sync change restarted their IO threads."""
_CONNECTING: Final = timedelta(seconds=1)
"""An IO thread may still be connecting for this long after its start."""
_READ_AGAIN_S: Final = 0.1
_CHECK: Final = timedelta(seconds=4)
"""How long routers, such as ProxySQL, get to confirm before a switchover that they can reach the new primary.

Two such checks must fit into the timeout of the operator's command.
"""
_FORCED_CHECK: Final = timedelta(seconds=1.5)
"""The timeout for checking routers, such as ProxySQL, before a forced switchover, where they only cause a warning.

It is short because a primary that is being shut down waits only 5 s for its switchover to start.
"""
_LONG_CHANGES: Final = (ChangeKind.ENABLE_CLUSTER_GTID, ChangeKind.DRAIN_CLIENTS)


class Requests:
    """Plans and starts the failovers, switchovers, rejoins, rebuilds and topology changes that operators request.

    Each raises `NotLeader` or `NoLeader` if this node does not lead, `ObserveOnly` if the cluster's mode is not `act`,
    `DependencyUnavailable` if the lease or the journal is not available at the moment, and `RecoveryOpen` if another
    recovery of the cluster is running. Further errors have the name of the refusal: `ClusterUnknown`, `PlanRefused`,
    `TooLateToCancel`, and so on. `GoalReached` and `NothingToChange` say that a request is not needed.
    """

    def __init__(
        self, node: RecoveryNode, recoveries: Recoveries, gates: Callable[[Finding], tuple[GateState, ...]]
    ) -> None:
        self._node = node
        self._state = node.state
        self._policies = node.policies
        self._recoveries = recoveries
        self._gates = gates

    async def start(
        self,
        failed: InstanceKey,
        request_id: str,
        options: RecoveryOptions,
        owner: str,
        expected: Precondition = UNCONDITIONAL,
    ) -> Recovery:
        """Start the requested recovery of an instance; return it once the journal has recorded its start."""
        if (known := await self._recoveries.requested(request_id, expected.request_digest)) is not None:
            return known
        self._node.require_lease()
        failed = self._state.snapshot.known_as(failed)
        epoch = self._require_epoch(str(failed), expected.epoch)
        finding, planned = await self.plan_for_finding(failed, options)
        options = self._bind(planned, options, expected)
        recovery = recovery_of_finding(self._node, finding, self._gates(finding), request_id, owner)
        return await self._start(replace(recovery, options=options), epoch, expected)

    def _bind(self, planned: Plan, options: RecoveryOptions, expected: Precondition) -> RecoveryOptions:
        """Return options that keep a recovery within its confirmed plan, or raise `PlanChanged`."""
        if expected.confirm is not None:
            expected.confirm(planned)
        # Only its fence shows what a failover loses.
        return replace(options, only_unacknowledged=expected.is_lossless and planned.kind.begins_with_freeze)

    async def start_on(
        self,
        cluster: str,
        kind: RecoveryKind,
        options: RecoveryOptions,
        request_id: str,
        owner: str,
        expected: Precondition = UNCONDITIONAL,
    ) -> tuple[Recovery, Plan | None]:
        """Start a switchover or a forced failover; return the recovery once its start is stored, and its plan.

        Args:
            cluster: The ID or exact alias.
            request_id: A UUID; empty = generate one. A repeated ID returns the earlier recovery, without a plan.
        """
        if (known := await self._recoveries.requested(request_id, expected.request_digest)) is not None:
            return known, None
        self._node.require_lease()
        cluster = self._state.cluster_or_standby(cluster) if options.standby else cluster
        epoch = self._require_epoch(cluster, expected.epoch)
        primary, _ = self._primary_of(cluster)
        self._policies.require(primary.cluster_id)  # A promotion also changes the other members.
        self._policies.require(primary.cluster_id, primary.key)
        planned = await self.plan_on(cluster, kind, options, expected)
        if planned.refusal is not None or planned.successor is None:
            refusal = planned.refusal or PlanRefusal.NO_PROMOTION_CANDIDATE
            raise PlanRefused(str(planned.failed), refusal, planned.refusal_reason, _candidate_reasons(planned))
        options = self._bind(planned, options, expected)
        if self._known_as(expected.successor) not in (None, planned.successor):
            reason = f"the plan has changed: {planned.successor} would be promoted, not {expected.successor}"
            raise PlanRefused(str(planned.failed), PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, reason)
        primary, of = self._primary_of(cluster)
        # The routers were asked about this replica, so the switchover must not choose again.
        is_checked = kind is RecoveryKind.SWITCHOVER and self._node.side_effects.routers.exist(primary.cluster_id)
        successor = planned.successor if options.standby or is_checked else self._target(primary, options, expected)
        options = replace(options, successor=successor)
        recovery = requested_recovery(self._node, of, primary, kind, options, recovery_id=request_id, started_by=owner)
        return await self._start(recovery, epoch, expected), planned

    async def plan_on(
        self, cluster: str, kind: RecoveryKind, options: RecoveryOptions, expected: Precondition = UNCONDITIONAL
    ) -> Plan:
        """Return the plan for a switchover or a forced failover of a cluster; changes nothing.

        A switchover that is refused during short automatic work is planned again after it. For example, a
        reconciliation stops the IO thread of a replica for a moment.
        """
        cluster = self._state.cluster_or_standby(cluster) if options.standby else cluster
        self._require_epoch(cluster, expected.epoch)
        primary = self._primary_of(cluster)[0]
        cluster_id = primary.cluster_id
        is_active = bool(options.standby) and options.standby == self._node.cluster(cluster_id).active_subcluster
        is_named = is_active or self._known_as(options.successor) == primary.key
        if is_named and (await self._node.executor.read(primary)).takes_writes:
            raise GoalReached(str(primary.key), f"{primary.key} is already the primary")
        event_count = self._state.recovery_events[cluster_id]
        planned = await self._plan_promotion(cluster, kind, options, expected)
        has_met_work = self._recoveries.ends_soon(cluster_id) or self._state.recovery_events[cluster_id] != event_count
        if kind is not RecoveryKind.SWITCHOVER or planned.refusal is None or not has_met_work:
            return planned
        await self._recoveries.wait_for_housekeeping(cluster_id, HOUSEKEEPING_S)
        self._require_epoch(cluster, expected.epoch)
        return await self._plan_promotion(cluster, kind, options, expected)

    async def _plan_promotion(
        self, cluster: str, kind: RecoveryKind, options: RecoveryOptions, expected: Precondition
    ) -> Plan:
        primary, _ = self._primary_of(cluster)
        # Only discovery reads the trace of a skipped transaction, and which scheduled events run.
        probed = await self._node.read_again(
            self._node.situation(primary.key), with_subject=kind is RecoveryKind.SWITCHOVER
        )
        situation = replace(
            await self._refresh(probed.snapshot.at(primary.key) or primary, probed.snapshot),
            kind=kind,
            target=self._target(primary, options, expected),
            options=options,
        )
        if options.standby:
            situation = replace(situation, target=choose_standby_successor(situation, options.standby))
        clients = await self._node.executor.privileged_clients(primary) if kind is RecoveryKind.SWITCHOVER else ()
        situation, planned = await self._confirmed_dry_run(situation)
        if kind is RecoveryKind.SWITCHOVER and planned.refusal is None and planned.successor is not None:
            planned = await self._with_writer(situation, planned)
        warnings = [planned.warning, describe_read_only_bypass(primary.key, clients)]
        successor = planned.successor
        if successor and (downtime := self._node.downtime_ended_by_promotion(primary.cluster_id, successor)):
            warnings.append(f"the promotion of {successor} ends its downtime by {author(downtime.written)}")
        return replace(planned, warning="; ".join(filter(None, warnings)))

    async def _with_writer(self, situation: Situation, planned: Plan) -> Plan:
        """Check that the routers, such as ProxySQL, could send writes to the new primary; return the final plan.

        Every planned promotion passes this check. If the request names no replica, the best one that the routers reach
        is promoted. A failed check refuses the plan, or only adds a warning if the switchover is forced.
        """
        assert planned.successor is not None
        within = _FORCED_CHECK if situation.options.force else _CHECK
        problems = await self._refusals(situation, planned.successor, within)
        if not problems:
            return planned
        if situation.target is None and all(problem.instance == str(planned.successor) for problem in problems):
            others = (candidate.instance for candidate in planned.candidates if candidate.instance != planned.successor)
            plans = (self._dry_run(replace(situation, target=key)) for key in others)
            possible = {other.successor: other for other in plans if other.refusal is None and other.successor}
            answers = await asyncio.gather(*(self._refusals(situation, key, within) for key in possible))
            for other, refusals in zip(possible.values(), answers, strict=True):
                if not refusals:
                    return replace(other, warning=f"{planned.successor} is passed over: {problems[0].evidence}")
        if situation.options.force:
            return replace(planned, warning=f"applications may be unable to write afterwards: {_evidence(problems)}")
        return refuse_plan(situation, planned.candidates, PlanRefusal.VETO, _without_writer(problems))

    async def why_no_writer(self, situation: Situation, successor: InstanceKey | None) -> str:
        """Return why routers, such as ProxySQL, could not send writes to `successor` after a switchover; else empty.

        With `successor` None, report only problems that would affect any new primary.
        """
        problems = await self._refusals(situation, successor or situation.failed, _CHECK)
        # The primary only stands in for its successor, and may be the server that a router cannot reach.
        problems = [problem for problem in problems if successor or problem.reason != ROUTER_FAILING]
        return _without_writer(problems) if problems else ""

    async def _refusals(self, situation: Situation, successor: InstanceKey, within: timedelta) -> list[Condition]:
        routers, hooks = self._node.side_effects.routers, situation.cluster.means.get_hooks(situation.options)
        return await routers.refusals(situation.cluster_id, situation.failed, successor, hooks, within)

    def _target(self, primary: Instance, options: RecoveryOptions, expected: Precondition) -> InstanceKey | None:
        """Return the replica to promote: the requested one, else the one that the caller saw in its dry run.

        Under load, the best candidate differs from one plan to the next.
        """
        replica = None if expected.successor is None else self._state.snapshot.at(expected.successor)
        if options.successor is None and replica is not None and primary.key in replica.sources:
            return replica.key
        return self._known_as(options.successor)

    def epoch_of(self, cluster: str) -> int:
        """Return a cluster's epoch, which grows with each change of primary; 0 if no primary is recorded for it.

        `cluster` is an ID, an alias or the endpoint of a member.
        """
        try:
            primary = self._state.primaries.get(self._state.cluster_or_standby(cluster))
        except ClusterUnknown:
            return 0
        return 0 if primary is None else primary.epoch

    def _require_epoch(self, cluster: str, expected: int | None) -> int:
        """Return a cluster's epoch (its count of primary changes), or raise `EpochChanged` if it is not as expected."""
        epoch = self.epoch_of(cluster)
        if expected is not None and expected != epoch:
            raise EpochChanged(epoch, expected)
        return epoch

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
        running = self._state.open_recovery(cluster_id)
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
            await asyncio.sleep(_READ_AGAIN_S)
        await self._recoveries.wait_for_housekeeping(cluster_id, deadline_s - monotonic_s())

    async def plan_rebuild(self, instance: InstanceKey, cluster: str, *, primary_donor: bool = False) -> Plan:
        """Return the plan for replacing a server's data with a copy and making it a replica; changes nothing."""
        own = self._instance(instance).cluster_id
        cluster_id = self._state.cluster_of(cluster) or own
        if cluster_id != own and own in self._state.primaries:
            reason = (
                f"{instance} belongs to another cluster than {cluster}; if that was its standby:"
                f" set it as a standby again, with --rebuild"
            )
            raise PlanRefused(str(instance), PlanRefusal.VETO, reason)

        async def plan_copy() -> Plan:
            situation = await self._refresh(self._instance(instance))
            return await self._plan_copy(situation.with_options(primary_donor=primary_donor), cluster_id)

        return await self._node.confirmed(cluster_id, plan_copy, _is_refused)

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

    async def _plan_attachment(self, situation: Situation, target: InstanceKey | None) -> Plan:
        """Plan a rejoin or rebuild that makes `situation.failed` a replica of `target` (None: the recorded primary).

        The target and its replicas are read again first.
        """
        cluster, listed = situation.cluster, situation.cluster.record
        present = self._known_as(target or (listed.endpoint if listed is not None else None))
        snapshot = situation.snapshot
        if present is not None and present in snapshot.instances:
            affected = (snapshot.instances[present], *snapshot.direct_replicas(present))
            others = [server for server in affected if server.key != situation.failed]
            read = await asyncio.gather(*(self._node.executor.read(server) for server in others))
            snapshot = snapshot.with_instances(read)
        if listed is not None and snapshot.uuid_of(snapshot.known_as(listed.endpoint)) not in ("", listed.server_uuid):
            reason = f"another server has the address of the primary {listed.endpoint}"
            return refuse_plan(situation, (), PlanRefusal.VETO, reason)
        planned = self._dry_run(replace(situation, cluster=replace(cluster, snapshot=snapshot), target=present))
        return replace(planned, closes_writes=situation.subject.takes_writes)

    def primary_key(self, cluster: str) -> InstanceKey:
        """Return the endpoint of the primary of a cluster, given its ID, its alias or a member."""
        return self._primary_of(cluster)[0].key

    def _primary_of(self, name: str) -> tuple[Instance, Cluster]:
        """Return the primary of a cluster, given its ID, its alias or a member."""
        cluster_id, topology = self._state.cluster_of(name), self._policies.topology()
        cluster = topology.clusters.get(cluster_id)
        if cluster is None:
            raise ClusterUnknown(name)
        return find_primary_to_replace(name, cluster, topology, self._state.primaries.get(cluster_id)), cluster

    async def cancel(self, recovery_id: str, owner: str, reason: str) -> Recovery:
        """Roll back a recovery; return it once the rollback has begun."""
        record = self._state.records.get(recovery_id)
        if record is None:
            raise RecoveryUnknown(recovery_id)
        if not record.open:
            raise TooLateToCancel(recovery_id, "it has ended")
        self._node.require_lease()
        self._policies.require(record.recovery.cluster_id)
        try:
            return await self._recoveries.cancel(recovery_id, f"{owner}: {reason}" if reason else owner)
        except LeaseLost as error:
            raise DependencyUnavailable("recovery", str(error)) from None

    async def _start(
        self, recovery: Recovery, epoch: int, expected: Precondition, wait_s: float = HOUSEKEEPING_S
    ) -> Recovery:
        recovery = replace(recovery, expected_epoch=epoch, request_digest=expected.request_digest)
        return await self._recoveries.request(recovery, wait_s=wait_s)

    async def plan_for_finding(self, failed: InstanceKey, options: RecoveryOptions) -> tuple[Finding, Plan]:
        """Return the actionable finding of a server, and the plan of its recovery; changes nothing."""
        failed = self._state.snapshot.known_as(failed)
        finding = self._state.findings.get(failed)
        if finding is not None:
            finding = mark_passive_co_primary(
                finding, self._state.snapshot, self._state.primaries.get(finding.cluster_id)
            )
            self._policies.require(finding.cluster_id, failed, finding.recovery)
        if finding is None or not finding.actionable or finding.recovery is None:
            raise NoActionableFinding(str(failed), self._why_not(failed, finding))
        superseded = why_superseded(finding, self._state.snapshot, self._state.primaries.get(finding.cluster_id))
        if superseded:
            raise NoActionableFinding(str(failed), superseded)
        running = self._state.open_recovery(finding.cluster_id)
        if running is not None and not running.kind.attaches:
            raise RecoveryOpen(finding.cluster_id, running.recovery_id)
        situation = replace(self._node.situation(failed), kind=finding.recovery, options=options)
        _, planned = await self._confirmed_dry_run(situation)
        if planned.successor is None:
            raise NoPromotionCandidate(str(failed), planned.refusal_reason, _candidate_reasons(planned))
        return finding, planned

    def _why_not(self, failed: InstanceKey, finding: Finding | None) -> str:
        """Return the message that explains to an operator why the requested recovery of a server cannot start."""
        if finding is None:
            return "no failure is confirmed"
        known, way_out = self._policies.topology().instances.get(failed), finding.advice.text or "a person"
        if known is not None and known.reading.last_seen_time is None:
            way_out = f"{advised.failover(failed).text}, if it was the primary: it was never reached"
        return f"no recovery exists for {finding.kind.code}; to resolve it: {way_out}"

    async def plan(
        self, failed: InstanceKey, kind: RecoveryKind | None = None, target: InstanceKey | None = None
    ) -> Plan:
        """Plan a recovery of an instance from new readings; changes nothing.

        Args:
            kind: The kind of recovery; None: chosen by its role in the topology, as if it were dead.
        """
        target = self._known_as(target)

        async def dry_run() -> Plan:
            situation = replace(await self._refresh(self._instance(failed)), target=target)
            situation = replace(situation, kind=kind or choose_kind_if_dead(situation))
            situation = situation.with_options(choose_successor=True)
            if situation.kind.attaches:
                return await self._plan_attachment(situation, target)
            return await self._paced_dry_run(situation)

        return await self._node.confirmed(self._instance(failed).cluster_id, dry_run, _is_refused)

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
            await asyncio.sleep(_READ_AGAIN_S)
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
            for recovery in self._state.history_of(known.cluster_id)
        )

    def _instance(self, endpoint: InstanceKey) -> Instance:
        instance = self._policies.topology().at(endpoint)
        if instance is None:
            raise InstanceUnknown(str(endpoint))
        return instance

    def _known_as(self, endpoint: InstanceKey | None) -> InstanceKey | None:
        return None if endpoint is None else self._state.snapshot.known_as(endpoint)

    def _dry_run(self, situation: Situation) -> Plan:
        return self._policies.refused_in(plan(situation))

    async def _paced_dry_run(self, situation: Situation) -> Plan:
        return self._policies.refused_in(await finish_paced(plan_in_stages(situation)))

    async def _confirmed_dry_run(self, situation: Situation) -> tuple[Situation, Plan]:
        """Return a dry run and the readings it used. A refused plan is made again after full probes of the servers."""
        if (planned := await self._paced_dry_run(situation)).refusal is None:
            return situation, planned
        situation = await self._node.read_again(situation)
        return situation, await self._paced_dry_run(situation)

    async def _refresh(self, known: Instance, snapshot: TopologySnapshot | None = None) -> Situation:
        """Read the server `known` and the servers around it again, and return the input for planning its recovery."""
        snapshot = snapshot or self._policies.topology()
        # A server to attach is read first, or it would seem to have transactions that its new source lacks. If `known`
        # is the primary, its replicas may thus seem to be ahead; the dry run corrects that.
        primary = await self._node.executor.read(known)
        others = await asyncio.gather(*(self._node.executor.read(server) for server in _affected(snapshot, known)))
        primaries = (primary,) if primary.responds else ()
        situation, newest = self._node.situation(known.key), snapshot.with_instances((*primaries, *others))
        return replace(situation, cluster=replace(situation.cluster, snapshot=newest))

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
        self._state.require_idle(plan.cluster_id)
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


def _with_options(attachment: Recovery, options: RecoveryOptions) -> Recovery:
    return attachment if options == NO_OPTIONS else replace(attachment, options=options)


def _candidate_reasons(planned: Plan) -> dict[str, str]:
    return {str(candidate.instance): candidate.reason for candidate in planned.candidates}


def _is_refused(planned: Plan) -> bool:
    return planned.refusal is not None


def _evidence(problems: Sequence[Condition]) -> str:
    return problems[0].evidence + and_more(len(problems) - 1, " ({})")


def _without_writer(problems: Sequence[Condition]) -> str:
    remedy = f"{problems[0].advice.text}; --force switches over anyway"
    return f"applications would be unable to write after a switchover: {_evidence(problems)}; {remedy}"


def _affected(snapshot: TopologySnapshot, failed: Instance) -> tuple[Instance, ...]:
    """Return the instances that a plan needs besides the failed one: its cluster, its sources and their replicas."""
    sources = [snapshot.instances[key] for key in failed.sources if key in snapshot.instances]
    siblings = [sibling for source in sources for sibling in snapshot.direct_replicas(source.key)]
    descendants = find_descendants(snapshot, find_dead_intermediates(snapshot, failed.key))
    members = members_around(snapshot, failed.key, failed.cluster_id)
    affected = {
        server.key: server
        for server in (*snapshot.direct_replicas(failed.key), *sources, *siblings, *descendants, *members)
    }
    affected.pop(failed.key, None)
    return tuple(affected[key] for key in sorted(affected))
