"""The state, the policies and the external connections of this recovery node."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property, partial
from typing import Final

from primacy.consensus.v1.registry_pb2 import Downtime, DurabilityState

from services.recovery.controller.audit import Audit
from services.recovery.controller.leaderless import Leaderless
from services.recovery.controller.policy import Policies
from services.recovery.controller.state import NodeState
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.errors import LeaseLost, RequestRefused
from services.recovery.core.model.recovery import AUTOMATIC
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.procedures.engine.lease import MAX_EXTENSION_WAIT_NS, LeaseGuard
from services.recovery.ports import (
    Agents,
    Consensus,
    Executor,
    JournalRefused,
    JournalUnavailable,
    RecoveryLease,
    Refresh,
    SideEffectHandlers,
    Unpin,
)
from services.shared.registry.items import Scope
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DependencyUnavailable, NoLeader, NotLeader, StaleFencingToken
from services.shared.runtime.pacing import poll_until
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot

log = logging.getLogger(__name__)


_FEED_WAIT_S: Final = 1.0
"""The longest wait until the topology stream delivers a probe result that discovery has already returned."""
_FEED_POLL_S: Final = 0.01
_LEASE_POLL_S: Final = 0.005
_RECONNECT_S: Final = 4.0
"""Seconds that a recovery step waits for a host's agent to reconnect; an agent retries after 3.5 s."""
_AGENT_POLL_S: Final = 0.05


async def await_valid_lease(guard: LeaseGuard) -> None:
    """Wait briefly for a late extension of the lease; raise `LeaseLost` if no statement may be sent by then."""
    latest_ns = guard.now_ns() + MAX_EXTENSION_WAIT_NS
    while True:
        try:
            return guard.check(0)
        except LeaseLost:
            if guard.now_ns() > latest_ns or not guard.may_be_extended:
                raise
        await asyncio.sleep(_LEASE_POLL_S)


async def await_agent(server: InstanceKey, agents: Agents, timeout_s: float = _RECONNECT_S) -> None:
    """Wait until the agent of a server responds, or the time is over."""
    await poll_until(partial(agents.watches, server), timeout_s, _AGENT_POLL_S)


@contextmanager
def journal_errors_as_unavailable() -> Iterator[None]:
    """Raise `DependencyUnavailable` instead of a failed write to the journal, so that a client repeats its request."""
    try:
        yield
    except (LeaseLost, JournalUnavailable, JournalRefused, StaleFencingToken) as error:
        raise DependencyUnavailable("consensus", str(error)) from None


class PlanningTurns:
    """Lets one recovery plan in each iteration of the event loop, because planning takes milliseconds.

    Eight recoveries that planned in the same iteration kept the event loop busy for a sixth of the lease.
    """

    def __init__(self) -> None:
        self._free = asyncio.Event()
        self._free.set()
        self._planning: object = None

    async def next(self, recovery: object) -> None:
        """Wait for an iteration of the event loop in which no other recovery has computed its next steps."""
        while not self._free.is_set() and self._planning is not recovery:
            await self._free.wait()
        self._free.clear()
        self._planning = recovery
        asyncio.get_running_loop().call_soon(self._free.set)


@dataclass(frozen=True)
class RecoveryNode:
    """The dependencies that all parts of the controller share.

    Attributes:
        state: What this node knows; the code that updates it calls `RecoveryApp.consider` afterwards.
        apply_timeout, has_replication_account: See `Means`.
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
    refresh: Refresh
    unpin: Unpin
    has_replication_account: bool = True
    turns: PlanningTurns = field(default_factory=PlanningTurns)
    leaderless: Leaderless = field(default_factory=Leaderless)

    @property
    def may_act(self) -> bool:
        """Whether this node leads and holds the lease, and is not about to transfer leadership."""
        return self.lease.live and not self.lease.draining and self.state.leadership.local

    @property
    def token(self) -> int | None:
        """The fencing token (the number of the leader lease); None while this node may not change servers."""
        guard = self.lease.guard() if self.may_act else None
        return None if guard is None else guard.token

    @cached_property
    def _means(self) -> Means:
        return Means(
            self.side_effects.hooks,
            self.side_effects.stores,
            self.apply_timeout,
            self.has_replication_account,
            has_routers=self.side_effects.routers.exist,
            has_agent=self.agents.watches,
            asks_for_rewinds=self.agents.asks_for_rewinds,
            copy_hosts=self.agents.copy_host,
            server_policy=self.policies.policy,
            unwatched_until=lambda: self.leaderless.unwatched_until,
            was_forced=lambda server_uuid: self.leaderless.was_forced(server_uuid, self.state.journal.records),
        )

    def cluster(self, cluster_id: str, snapshot: TopologySnapshot | None = None) -> Cluster:
        """Return a cluster as this node knows it now: the input of every decision, dry run and recovery."""
        state, hands_off = self.state, self.policies.hands_off()
        snapshot = self.policies.topology() if snapshot is None else snapshot
        # For example, an old backup with a channel to this cluster was restored on the primary of another one.
        foreign = {
            server.key: "it is the recorded primary of another cluster"
            for server in snapshot.members(cluster_id)
            if (record := state.member_of_other(cluster_id, server.server_uuid)) and record.role is Role.PRIMARY
        }
        return Cluster(
            cluster_id,
            state.primaries.get(cluster_id),
            snapshot,
            self.policies.policy(cluster_id),
            {**hands_off, **foreign} if foreign else hands_off,
            state.registry.durability.get(cluster_id) or DurabilityState(),
            state.changed_times,
            state.semi_sync.previous_readings,
            group_version=state.registry.group_version,
            stall_times=state.semi_sync.stall_times,
            missed_ends=state.semi_sync.missed_ends,
            commit_stalls=state.commit_stalls,
            restored=state.restored.get(cluster_id),
            option_files=state.option_files,
            starts=state.starts,
            writable_starts=state.writable_starts,
            findings=state.findings,
            means=self._means,
        )

    def situation(self, failed: InstanceKey, *, automatic: bool = False) -> Situation:
        """Return the input for planning a recovery of the server `failed`: its cluster's record, policy and probes."""
        snapshot, now = self.policies.topology(), utc_now()
        cluster = self.cluster(Situation(Cluster(snapshot=snapshot), failed, now).cluster_id, snapshot)
        return Situation(cluster, failed, now, automatic=automatic)

    def primary_situation(self, record: ClusterRecord, *, automatic: bool = False) -> Situation:
        """Return `situation` for the recorded primary, which discovery may list under another endpoint."""
        return self.situation(self.state.snapshot.known_as(record.endpoint), automatic=automatic)

    async def read_again(self, situation: Situation, *, with_subject: bool = False) -> Situation:
        """Return the planning input `situation` after discovery has fully probed its responding servers again.

        The server to recover is probed only if `with_subject` is set. Callers do this before they refuse a promotion,
        because the known settings and accounts may be a minute old.
        """
        others = (server for server in situation.servers if with_subject or server.key != situation.failed)
        readings = await self._probe(others)
        return situation.with_readings([self.state.registry.on(server, utc_now()) for server in readings])

    async def confirmed[T](
        self, cluster_id: str, check: Callable[[], Awaitable[T]], is_refusal: Callable[[T], bool] = lambda _: False
    ) -> T:
        """Return the result of a command's `check`; if that refuses, repeat it after full probes of the cluster.

        An operator often corrects a server and repeats the command at once, before discovery has seen the correction.
        `check` refuses by raising `RequestRefused`, or by a result for which `is_refusal` is true.
        """
        earlier = self._requested_recoveries(cluster_id)
        try:
            if not is_refusal(result := await check()):
                return result
        except RequestRefused:
            if self._requested_recoveries(cluster_id) - earlier:
                raise  # The command has tried a change. A repetition would hide why that has failed.
        readings = await self._probe(self.state.snapshot.members(cluster_id))
        await poll_until(lambda: all(map(self._has_reading, readings)), _FEED_WAIT_S, _FEED_POLL_S)
        return await check()

    def _requested_recoveries(self, cluster_id: str) -> set[str]:
        history = self.state.journal.history_of(cluster_id)
        return {recovery.recovery_id for recovery in history if recovery.started_by != AUTOMATIC}

    async def _probe(self, servers: Iterable[Instance]) -> list[Instance]:
        probes = (self.refresh(server.key) for server in servers if not server.reading.has_failed)
        return [reading for reading in await asyncio.gather(*probes) if reading]

    def _has_reading(self, probed: Instance) -> bool:
        """Return whether the result of a probe, or a later one, has arrived in this node's topology."""
        known, seen_time = self.state.snapshot.at(probed.key), probed.reading.last_seen_time
        return known is None or seen_time is None or seen_time <= (known.reading.last_seen_time or seen_time)

    async def publish(
        self,
        request_id: str,
        fencing_token: int,
        primary: ClusterRecord,
        recovery_id: str = "",
        notes: Sequence[MemberRecord] = (),
        *,
        ends_closure: bool = False,
    ) -> ClusterRecord:
        """Write a cluster's primary into the directory, where clients look it up; return the stored record.

        If another cluster has the same alias, the primary's endpoint becomes the alias: a hostile server could
        otherwise attract that cluster's clients through `cluster_alias_query`. `notes` are member entries to store too.
        """
        if self.state.is_named(primary.alias, other_than=primary.cluster_id):
            log.warning("directory.alias_taken", extra={"cluster": primary.cluster_id, "alias": primary.alias})
            primary = replace(primary, alias=str(primary.endpoint))
        # The downtime ends first: a leader that is lost in between must not leave a primary without a failover.
        if (downtime := self.downtime_ended_by_promotion(primary.cluster_id, primary.endpoint)) is not None:
            with suppress(JournalRefused):  # An operator has just ended or replaced it.
                await self.consensus.end_downtime(downtime, "the server has become the primary")
                log.info(
                    "recovery.downtime_ended", extra={"cluster": primary.cluster_id, "instance": downtime.instance}
                )
        published = await self.consensus.publish(
            request_id, fencing_token, primary, recovery_id, notes, ends_closure=ends_closure
        )
        self.state.change_primaries([published], first=False)
        return published

    def downtime_ended_by_promotion(self, cluster_id: str, server: InstanceKey) -> Downtime | None:
        """Return the current or scheduled downtime that promoting a member would end; None if there is none.

        The downtime was set for a replica. On the primary, it would prevent a failover and silence the alarm.
        """
        member = self.state.member_at(cluster_id, server)
        if member is None or member.role is Role.PRIMARY:
            return None
        return self.state.registry.downtimes.get(Scope(instance=server))

    def require_lease(self) -> None:
        leader = self.state.leadership
        if not self.may_act:
            if leader.leader and not leader.local:
                raise NotLeader(leader.leader, leader.recovery_endpoint)
            raise NoLeader()
        self.require_clusters()

    def require_token(self) -> int:
        """Return the fencing token for a request that has passed `require_lease`, or raise `DependencyUnavailable`."""
        if (token := self.token) is None:
            raise DependencyUnavailable("recovery", "the lease has just ended")
        return token

    def require_ready(self) -> None:
        """Raise `DependencyUnavailable` until this node also has the findings and the registry."""
        if not self.state.ready:
            raise DependencyUnavailable("recovery", "this node has not read the clusters yet")

    def require_clusters(self) -> None:
        """Raise `DependencyUnavailable` until this node has loaded the topology, the journal and the directory.

        Before that, a retried request would be mistaken for a new or an invalid one.
        """
        if not {"topology", "records", "primaries"} <= self.state.synced:
            raise DependencyUnavailable("recovery", "this node has not read the clusters yet")
