"""Follows the clusters that load balancers ask about: their members, and whether their primary may receive writes.

While this node has a leader, the directory decides. Without one, the other nodes may be replacing the primary, so its
replicas are probed. See `docs/reference/routing.md#routing-without-a-leader`.
"""

import asyncio
import contextlib
import enum
import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import Final

import grpc
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc

from services.gateway.addresses import find_displacing_replica, routed_address
from services.gateway.directory import DirectoryFollower, PublishedPrimary, plain
from services.gateway.evidence import Evidence, evidence_about, has_other_writer, is_safe_to_keep, list_members_to_probe
from services.gateway.quorum import QuorumCheck
from services.shared.replication.data_age import DownPrimary, down_primary
from services.shared.replication.readiness import Readiness, readiness_for_reads
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.convert import snapshot_from_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import is_address
from services.shared.topology.snapshot import TopologySnapshot

log = logging.getLogger(__name__)

_READ_S: Final = 1.0
"""Interval between two readings of a cluster, and the longest wait for a probe."""
_LATE_READ_S: Final = 3.0
"""The same on a node that is late, which more probes would only slow down further."""
_ON_TIME_S: Final = 0.3
"""Discovery returns a cluster from memory in about 2 ms. If it takes longer than this, the node is late."""
_MAX_ELECTION_S: Final = 10.0
"""Overload lengthens the election timeout up to this, so a leader returns later than the processor time does."""
_TIMEOUT_S: Final = 2.0
_ADDRESSES_VALID_S: Final = 10.0
"""How long addresses are reported while discovery does not respond. Then HAProxy prefers those of other nodes."""
_UNUSED_S: Final = 120.0
"""A cluster is followed for this long after the last request."""
_CONTACT_S: Final = 1.2
"""An older contact with a leader proves nothing. Consensus reports it once per second."""
_CATCH_UP_S: Final = 2.0
"""A member that returns has contact with the leader before it has applied the failover that it missed."""
_TOLERATED_SHARE: Final = 0.7
"""Share of the failure timeout for which a primary is kept without evidence. Load balancers get the rest."""
_GRACE: Final = timedelta(seconds=30)
"""How long a replica may miss its probes if this node is late or awaits an election, or if an automatic failover could
lose no write. It is limited because an operator beyond a partition may force one."""


class Standing(enum.StrEnum):
    """What a gateway knows about a published primary; see `docs/reference/http.md#the-stream-of-routes`."""

    REPLACED = "replaced"
    CLOSED = "closed"
    DRAINING = "draining"
    CURRENT = "current"
    ABANDONED = "abandoned"
    FOLLOWED = "followed"
    DOUBTFUL = "doubtful"
    UNVERIFIED = "unverified"


class ClusterFollower:
    """Reads one cluster from discovery. While discovery does not respond, its last readings apply.

    Attributes:
        members: By endpoint; None = not read yet.
        readiness: Whether each of the same members could serve applications.
        down: The primary, if the last readings show that it is down.
        doubt: Why the primary may have been replaced, by the last probes; empty = they give no such reason.
        evaluated: Set once the first attempt to read the cluster has ended.
        used_at: Monotonic time of the last request.
    """

    def __init__(
        self, primary: PublishedPrimary, directory: DirectoryFollower, quorum: QuorumCheck, discovery: grpc.aio.Channel
    ) -> None:
        self._primary = primary
        self._quorum = quorum
        self._directory = directory
        self._discovery = discovery_pb2_grpc.DiscoveryServiceStub(discovery)
        self.members: dict[str, Instance] | None = None
        self.readiness: dict[str, Readiness] = {}
        self.down: DownPrimary | None = None
        self._down_at = self._read_at = float("-inf")
        self._addresses: dict[str, str] = {}
        self._displaced_epoch: int | None = None
        """The epoch of the primary at whose address the last reading shows a replica; None = it shows none."""
        self.doubt = ""
        self.evaluated = asyncio.Event()
        self.used_at = self._created_at = self._began_at = monotonic_s()
        self._followed_at = self._leaderless_at = self._late_at = float("-inf")
        self._late_since: float | None = None
        """When the first of consecutive slow reads ended; None = the last read was on time."""
        self._election_due_at = float("-inf")
        self._is_safe_to_keep = False
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._current_at: dict[str, float] = {}
        """For each member, the monotonic time up to which it is known to have all transactions."""
        self._withdrawn = False
        self._withdrawal: asyncio.TimerHandle | None = None
        self._forced = 0, float("-inf")
        """The epoch whose writes an operator has forced, and the monotonic time at which that was last reported."""

    def force(self, epoch: int) -> None:
        """Keep the primary of an epoch without evidence, until this node has had a leader again."""
        self._forced = epoch, monotonic_s()

    def _is_forced(self) -> bool:
        epoch, forced_at = self._forced
        return epoch == self._primary.epoch and forced_at > (self._directory.leader_contact_at or float("-inf"))

    def standing(self, primary: PublishedPrimary) -> Standing:
        now = monotonic_s()
        is_probed = primary.epoch == self._primary.epoch
        has_leader = self._contact_left_s() > 0
        is_displaced = primary.epoch == self._displaced_epoch and now < self._read_at + _ADDRESSES_VALID_S
        if is_displaced or self._directory.is_replaced(primary):
            return Standing.REPLACED if has_leader else Standing.ABANDONED
        if is_probed and self._withdrawn:
            return Standing.DOUBTFUL
        if primary.writes_closed:  # Without a leader, this node may have missed the opening.
            return Standing.CLOSED if has_leader else Standing.DOUBTFUL
        if has_leader:
            return Standing.DRAINING if self._directory.is_draining(primary) else Standing.CURRENT
        is_followed = is_probed and now < self._followed_at + self._tolerated_s()
        # Replicas also follow a primary that a switchover has made read-only, and this standing ends a drain.
        member = (self.members or {}).get(primary.endpoint)
        is_read_only = member is not None and member.read_only
        return Standing.FOLLOWED if is_followed and not is_read_only else Standing.UNVERIFIED

    def address_of(self, endpoint: str) -> str:
        """Return the IP address of a member for routers; empty = this node cannot confirm one now."""
        if is_address(host := endpoint.rpartition(":")[0]):
            return host
        return self._addresses.get(endpoint, "") if monotonic_s() < self._read_at + _ADDRESSES_VALID_S else ""

    def is_fresh(self, endpoint: str, max_lag: timedelta) -> bool:
        """Return whether the data of a member is young enough. That of a stopped replica ages with the clock."""
        lag = self.readiness[endpoint].data_age(self.down) if self.readiness else None
        if lag is not None and lag <= max_lag:
            return True
        # After an outage of the primary, replicas need a moment to connect. Until then, their lag includes the outage.
        if lag is not None and monotonic_s() - self._down_at > max_lag.total_seconds():
            return False
        return monotonic_s() - self._current_at.get(endpoint, float("-inf")) <= max_lag.total_seconds()

    async def run(self) -> None:
        """Follow the cluster until no load balancer asks about it."""
        try:
            await self._follow()
        finally:
            for probe in self._probes.values():
                probe.cancel()

    async def _follow(self) -> None:
        while (began_at := monotonic_s()) < self.used_at + _UNUSED_S:
            before, self._primary = self._primary, self._directory.primary_of(self._primary.cluster_id) or self._primary
            if self._primary.epoch != before.epoch:
                self._followed_at = float("-inf")
                self._set_doubt("")
            if self._contact_left_s() <= 0:
                self._leaderless_at = began_at
            needs_evidence = began_at - self._leaderless_at <= (_CATCH_UP_S if self._withdrawn else 0)
            interval_s = min(_READ_S, self._tolerated_s() / 4) if needs_evidence else _READ_S
            if self._is_late():
                interval_s = _LATE_READ_S
            try:
                if needs_evidence:
                    await self._verify(interval_s)
                else:
                    self._set_doubt("")
                    await self._read()
            except grpc.aio.AioRpcError as error:
                # No evidence either way: a node that starts or stops must not interrupt applications.
                self._began_at = monotonic_s()
                log.debug("discovery.unavailable", extra={"problem": error.details()})
            self.evaluated.set()
            while (left_s := began_at + interval_s - monotonic_s()) > 0:
                pause_s = left_s if needs_evidence else min(left_s, self._contact_left_s())
                if pause_s <= 0:
                    break
                await asyncio.sleep(pause_s)

    async def _read(self) -> TopologySnapshot:
        request = pb.GetTopologyRequest(cluster=self._primary.cluster_id)
        requested_at = monotonic_s()
        try:
            response: pb.GetTopologyResponse = await self._discovery.GetTopology(request, timeout=_TIMEOUT_S)
        finally:
            self._note_read(requested_at)
        if self.members is None:
            self._directory.notify_change()
        snapshot = snapshot_from_proto(response.snapshot)
        self.members = servers = {plain(str(key)): server for key, server in snapshot.instances.items()}
        snapshot_time, now = snapshot.snapshot_time, monotonic_s()
        primary = servers.get(self._primary.endpoint)
        verdicts = readiness_for_reads(snapshot.instances, None if primary is None else primary.key)
        self.readiness = {endpoint: verdicts[server.key] for endpoint, server in servers.items()}
        addresses = {endpoint: routed_address(server) for endpoint, server in servers.items()}
        displacing = find_displacing_replica(self._primary, servers.values())
        displaced_epoch = None if displacing is None else self._primary.epoch
        if displacing is not None and displaced_epoch != self._displaced_epoch:
            log.warning(
                "gateway.primary_displaced", extra={"primary": self._primary.endpoint, "replica": str(displacing.key)}
            )
        if (addresses, displaced_epoch) != (self._addresses, self._displaced_epoch):
            self._directory.notify_change()
        self._addresses, self._displaced_epoch, self._read_at = addresses, displaced_epoch, now
        self.down = None if primary is None else down_primary(primary, servers.values())
        policy = self._directory.policy_of(self._primary)
        self._is_safe_to_keep = primary is not None and is_safe_to_keep(primary, servers.values(), policy)
        if self.down is not None:
            self._down_at = now
        for endpoint, member in self.members.items():
            lag = timedelta() if endpoint == self._primary.endpoint else self.readiness[endpoint].data_age(self.down)
            if lag is not None and snapshot_time and (seen_time := member.reading.last_seen_time):
                age = snapshot_time - seen_time + lag
                self._current_at[endpoint] = now - age.total_seconds()
        return snapshot

    async def _verify(self, probe_s: float) -> None:
        """Probe the replicas that matter, because their routine probes are too rare, and record the result."""
        self._quorum.request()
        members = (self.members or (await self._read()).instances).values()
        await self._probe([str(member.key) for member in list_members_to_probe(self._primary, members)], probe_s)
        requested_at = monotonic_s()
        snapshot = await self._read()
        contact_at, tolerated = self._directory.leader_contact_at, timedelta(seconds=self._tolerated_s())
        snapshot_time = snapshot.snapshot_time
        assert snapshot_time is not None
        lost_before = None
        if contact_at is not None:
            lost_before = snapshot_time - timedelta(seconds=monotonic_s() - contact_at) - tolerated
        grace = self._grace()
        evidence = evidence_about(self._primary, snapshot, max_age=tolerated, grace=grace, lost_before=lost_before)
        if self._is_forced() and not has_other_writer(self._primary, snapshot.instances.values()):
            evidence = Evidence(followed_time=snapshot_time)
        if evidence.followed_time is not None:
            self._followed_at = requested_at - (snapshot_time - evidence.followed_time).total_seconds()
        if evidence.doubt or evidence.followed_time or not self._withdrawn:  # Only evidence restores a primary.
            self._set_doubt(evidence.doubt)

    async def _probe(self, endpoints: Sequence[str], wait_s: float) -> None:
        """Request a probe of each server that has no open request, and wait at most `wait_s` for the results."""
        self._probes = {endpoint: probe for endpoint, probe in self._probes.items() if not probe.done()}
        for endpoint in endpoints:
            if endpoint not in self._probes:
                self._probes[endpoint] = asyncio.create_task(self._refresh(endpoint))
        if self._probes:
            await asyncio.wait(self._probes.values(), timeout=wait_s)

    async def _refresh(self, endpoint: str) -> None:
        with contextlib.suppress(grpc.aio.AioRpcError):  # A failed probe shows in the readings.
            await self._discovery.Refresh(pb.RefreshRequest(instance=endpoint), timeout=_TIMEOUT_S)

    def _note_read(self, requested_at: float) -> None:
        """Record whether a read was slow. An election gets as long as reads were slow in a row, so one adds nothing."""
        now = monotonic_s()
        if now - requested_at <= _ON_TIME_S:
            self._late_since = None
            return
        self._late_at = now
        if self._late_since is None:
            self._late_since = now
        self._election_due_at = max(self._election_due_at, now + min(now - self._late_since, _MAX_ELECTION_S))

    def _grace(self) -> timedelta:
        """Return for how long a possible successor may have missed its probes."""
        if not (self._is_safe_to_keep or self._is_late() or self._awaits_election()):
            return timedelta()
        # Discovery stores missed probes. Those from before a restart must not use up the time for the first election.
        is_new = monotonic_s() < self._created_at + _GRACE.total_seconds()
        return timedelta.max if is_new and self._directory.leader_contact_at is None else _GRACE

    def _awaits_election(self) -> bool:
        """Return whether something other than a partition explains why this node has no leader.

        Either a majority has none, or the nodes were overloaded of late, so that the others may not respond in time.
        """
        if monotonic_s() < self._quorum.leaderless_at + self._tolerated_s():
            return True
        contact_at = self._directory.leader_contact_at
        return contact_at is not None and contact_at < self._late_at and monotonic_s() < self._election_due_at

    def _is_late(self) -> bool:
        """Return whether this node has been too slow of late to blame a server for a missed probe."""
        return monotonic_s() < self._late_at + self._tolerated_s()

    def _set_doubt(self, doubt: str) -> None:
        """Withdraw the primary when the last evidence expires, or restore it if there is no doubt."""
        self.doubt = doubt
        if self._withdrawal is not None:
            self._withdrawal.cancel()
        if doubt:
            self._withdraw_when_due()
        elif self._withdrawn:
            self._withdrawn = False
            log.info("routing.resumed", extra={"cluster": self._primary.alias, "instance": self._primary.endpoint})
            self._directory.notify_change()

    def _withdraw_when_due(self) -> None:
        evidence_at = max(self._followed_at, self._directory.leader_contact_at or self._began_at)
        left_s = evidence_at + self._tolerated_s() - monotonic_s()
        if left_s > 0:
            self._withdrawal = asyncio.get_running_loop().call_later(left_s, self._withdraw_when_due)
        elif not self._withdrawn:
            self._withdrawn = True
            facts = {"cluster": self._primary.alias, "instance": self._primary.endpoint, "problem": self.doubt}
            log.warning("routing.stopped", extra=facts)
            self._directory.notify_change()

    def _contact_left_s(self) -> float:
        contact_at = self._directory.leader_contact_at
        return 0 if contact_at is None else contact_at + _CONTACT_S - monotonic_s()

    def _tolerated_s(self) -> float:
        return self._directory.failure_timeout_s(self._primary) * _TOLERATED_SHARE


class Clusters:
    """Starts a follower for each cluster on the first request."""

    def __init__(self, directory: DirectoryFollower, quorum: QuorumCheck, discovery: grpc.aio.Channel) -> None:
        self._directory = directory
        self._quorum = quorum
        self._discovery = discovery
        self._followers: dict[str, ClusterFollower] = {}
        self._new: asyncio.Queue[str] = asyncio.Queue()

    def of(self, primary: PublishedPrimary) -> ClusterFollower:
        if primary.cluster_id not in self._followers:
            follower = ClusterFollower(primary, self._directory, self._quorum, self._discovery)
            self._followers[primary.cluster_id] = follower
            self._new.put_nowait(primary.cluster_id)
        follower = self._followers[primary.cluster_id]
        follower.used_at = monotonic_s()
        return follower

    def standing_of(self, primary: PublishedPrimary) -> Standing:
        """Return the standing of a primary without following it. That of a cluster without routers is unverified."""
        follower = self._followers.get(primary.cluster_id)
        return Standing.UNVERIFIED if follower is None else follower.standing(primary)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._quorum.run())
            while True:
                tasks.create_task(self._follow(await self._new.get()))

    async def _follow(self, cluster_id: str) -> None:
        await self._followers[cluster_id].run()
        del self._followers[cluster_id]
