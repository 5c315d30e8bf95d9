"""Requests for a switchover or a forced failover."""

import asyncio
from collections.abc import Sequence
from copy import replace
from datetime import timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.controller.new_recoveries import (
    requested_recovery,
)
from services.recovery.controller.recoveries import HOUSEKEEPING_S
from services.recovery.controller.requests.base import RequestHandler, candidate_reasons
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.errors import (
    GoalReached,
    PlanRefused,
)
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.recovery import (
    UNCONDITIONAL,
    Precondition,
    Recovery,
    RecoveryOptions,
)
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.rules.decision.directory import (
    find_primary_to_replace,
)
from services.recovery.core.rules.decision.standbys import choose_standby_successor
from services.recovery.core.safety.loss import describe_read_only_bypass
from services.shared.advice.login import ROUTER_FAILING
from services.shared.registry.items import author
from services.shared.runtime.errors import (
    ClusterUnknown,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster
from services.shared.wording import and_more

_CHECK: Final = timedelta(seconds=4)
"""How long routers, such as ProxySQL, get to confirm before a switchover that they can reach the new primary.

Two such checks must fit into the timeout of the operator's command.
"""
_FORCED_CHECK: Final = timedelta(seconds=1.5)
"""The timeout for checking routers, such as ProxySQL, before a forced switchover, where they only cause a warning.

It is short because a primary that is being shut down waits only 5 s for its switchover to start.
"""


class PromotionRequests(RequestHandler):
    """Plans and starts the promotions that operators request."""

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
            raise PlanRefused(str(planned.failed), refusal, planned.refusal_reason, candidate_reasons(planned))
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


def _evidence(problems: Sequence[Condition]) -> str:
    return problems[0].evidence + and_more(len(problems) - 1, " ({})")


def _without_writer(problems: Sequence[Condition]) -> str:
    remedy = f"{problems[0].advice.text}; --force switches over anyway"
    return f"applications would be unable to write after a switchover: {_evidence(problems)}; {remedy}"
