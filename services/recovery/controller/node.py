"""This node as the application sees it: what it knows, what policy allows, and its connections to the outside."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta

from services.recovery.controller.audit import Audit
from services.recovery.controller.policy import Policies
from services.recovery.controller.state import NodeState
from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.record import ClusterRecord, MemberRecord
from services.recovery.core.cluster.situation import Situation
from services.recovery.ports import (
    Agents,
    Consensus,
    Executor,
    RecoveryLease,
    SideEffectHandlers,
)
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DependencyUnavailable, NoLeader, NotLeader
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)


class PlanningTurns:
    """Lets one recovery plan in each iteration of the event loop, because planning takes milliseconds.

    Eight recoveries that planned in the same iteration kept the event loop busy for a sixth of the lease.
    """

    def __init__(self) -> None:
        self._free = asyncio.Event()
        self._free.set()
        self._planning: object = None

    async def next(self, recovery: object) -> None:
        """Wait for an iteration in which no other recovery has planned."""
        while not self._free.is_set() and self._planning is not recovery:
            await self._free.wait()
        self._free.clear()
        self._planning = recovery
        asyncio.get_running_loop().call_soon(self._free.set)


@dataclass(frozen=True, slots=True)
class RecoveryNode:
    """What every part of the application needs.

    Attributes:
        state: What this node knows; the code that updates it calls `RecoveryApp.consider` afterwards.
        apply_timeout: Default time for a candidate to apply its relay log.
        has_replication_account: Its settings have one, or a query for one.
        turns: Let one recovery plan at a time.
    """

    name: str
    state: NodeState
    policies: Policies
    lease: RecoveryLease
    consensus: Consensus
    executor: Executor
    audit: Audit
    apply_timeout: timedelta
    side_effects: SideEffectHandlers
    agents: Agents
    has_replication_account: bool = True
    turns: PlanningTurns = field(default_factory=PlanningTurns)

    @property
    def may_act(self) -> bool:
        """Whether this node leads and holds the lease, and is not about to transfer leadership."""
        return self.lease.live and not self.lease.draining and self.state.leadership.local

    @property
    def token(self) -> int | None:
        """The fencing token while this node may act."""
        guard = self.lease.guard() if self.may_act else None
        return None if guard is None else guard.token

    def situation(self, failed: InstanceKey, *, automatic: bool = False) -> Situation:
        """Return the input of a plan for a server, from what this node knows."""
        snapshot, now = self.policies.topology(), utc_now()
        cluster = self.policies.cluster(Situation(Cluster(snapshot=snapshot), failed, now).cluster_id, snapshot)
        return Situation(cluster, failed, now, automatic=automatic, has_agent=self.agents.watches(failed))

    async def publish(
        self,
        request_id: str,
        fencing_token: int,
        primary: ClusterRecord,
        recovery_id: str = "",
        notes: Sequence[MemberRecord] = (),
    ) -> ClusterRecord:
        """Write the primary of a cluster into the directory; this node then knows it at once.

        The alias may come from a server (`cluster_alias_query`): a hostile one must not get the clients of another
        cluster.
        """
        if self.state.is_named(primary.alias, other_than=primary.cluster_id):
            log.warning("directory.alias_taken", extra={"cluster": primary.cluster_id, "alias": primary.alias})
            primary = replace(primary, alias=str(primary.endpoint))
        published = await self.consensus.publish(request_id, fencing_token, primary, recovery_id, notes)
        self.state.change_primaries([published], first=False)
        return published

    def require_may_act(self) -> None:
        self.require_lease()
        self.policies.require()

    def require_lease(self) -> None:
        leader = self.state.leadership
        if not self.may_act:
            if leader.leader and not leader.local:
                raise NotLeader(leader.leader, leader.recovery_endpoint)
            raise NoLeader()
        self.require_clusters()

    def require_clusters(self) -> None:
        """Raise `DependencyUnavailable` after a start, while a repeated request would look like a new or wrong one."""
        if not {"topology", "records", "primaries"} <= self.state.synced:
            raise DependencyUnavailable("recovery", "this node has not read the clusters yet")
