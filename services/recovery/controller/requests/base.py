"""What the handlers of all requests share: the epoch, new readings, and dry runs."""

import asyncio
from copy import replace
from typing import Final

from services.recovery.controller.current_readings import members_around
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.recoveries import HOUSEKEEPING_S, Recoveries
from services.recovery.core.model.cluster.situation import Situation, find_dead_intermediates, find_descendants
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.recovery import (
    Precondition,
    Recovery,
    RecoveryOptions,
)
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.engine.dry_run import plan, plan_in_stages
from services.recovery.core.procedures.engine.planning import choose_kind_if_dead
from services.shared.runtime.errors import (
    ClusterUnknown,
    EpochChanged,
    InstanceUnknown,
)
from services.shared.runtime.pacing import finish_paced
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

READ_AGAIN_S: Final = 0.1


class RequestHandler:
    """The base class of the handlers."""

    def __init__(self, node: RecoveryNode, recoveries: Recoveries) -> None:
        self._node = node
        self._state = node.state
        self._policies = node.policies
        self._recoveries = recoveries

    def _bind(self, planned: Plan, options: RecoveryOptions, expected: Precondition) -> RecoveryOptions:
        """Return options that keep a recovery within its confirmed plan, or raise `PlanChanged`."""
        if expected.confirm is not None:
            expected.confirm(planned)
        # Only its fence shows what a failover loses.
        return replace(options, only_unacknowledged=expected.is_lossless and planned.kind.begins_with_freeze)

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

    async def _start(
        self, recovery: Recovery, epoch: int, expected: Precondition, wait_s: float = HOUSEKEEPING_S
    ) -> Recovery:
        recovery = replace(recovery, expected_epoch=epoch, request_digest=expected.request_digest)
        return await self._recoveries.request(recovery, wait_s=wait_s)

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

        return await self._node.confirmed(self._instance(failed).cluster_id, dry_run, is_refused)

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


def candidate_reasons(planned: Plan) -> dict[str, str]:
    return {str(candidate.instance): candidate.reason for candidate in planned.candidates}


def is_refused(planned: Plan) -> bool:
    return planned.refusal is not None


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
