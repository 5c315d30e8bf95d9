"""gRPC servicer of the directory of primaries, for applications and routers."""

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, Final

from primacy.consensus.v1 import primary_pb2 as pb
from primacy.consensus.v1 import primary_pb2_grpc

from services.consensus.api import convert
from services.consensus.api.journal_server import watch_changes
from services.consensus.api.registry_server import KnownServers
from services.consensus.app import ConsensusApp
from services.consensus.core.state.directory import PublishedPrimary
from services.shared.group.convert import drain_to_proto
from services.shared.group.record import Drain
from services.shared.runtime.clock import monotonic_s, wall_clock_ms
from services.shared.runtime.errors import ClusterUnknown, DomainError, NoLeader, NotLeader
from services.shared.runtime.rpc.paging import page_of
from services.shared.runtime.rpc.progress import PROGRESS_S
from services.shared.runtime.security.callers import current_caller
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

_STALE_NS: Final = 1_000_000_000
"""A member without contact to a leader for longer may not know the last primaries. An election takes 0.3 s."""
_CONFIRM_S: Final = PROGRESS_S / 2
"""Shortest interval between two confirmations, and the time limit of one."""
_UNCONFIRMED_S: Final = 2.5 * PROGRESS_S
"""Streams end after this time without a confirmation, so that an election, which fails one, does not end them."""
_TERM_CHECK_S: Final = 0.05


class QuorumCheck:
    """Confirms that this member has applied what the group has committed, once for all streams.

    Heartbeats do not prove that: a member whose store is stalled receives them, but applies nothing.
    """

    def __init__(self, app: ConsensusApp) -> None:
        self._app = app
        self._attempted_at = self._confirmed_at = -math.inf

    async def confirm(self) -> None:
        """Apply everything that was committed before the call, or raise `NoLeader`."""
        view = self._app.loop.view
        term, barrier = view.leadership.term, asyncio.ensure_future(self._read_barrier())
        try:
            # A request to a frozen leader would wait for the commit timeout, while its successor publishes primaries.
            while not (await asyncio.wait([barrier], timeout=_TERM_CHECK_S))[0]:
                if view.leadership.term != term:
                    raise NoLeader
        finally:
            barrier.cancel()
        barrier.result()
        self._confirmed_at = monotonic_s()

    async def _read_barrier(self) -> None:
        try:
            await self._app.read_barrier()
        except NotLeader:  # This member has just lost its leadership, and a stream cannot be forwarded.
            raise NoLeader from None

    async def require_recent(self) -> None:
        """Repeat the confirmation if it is due; raise `NoLeader` if the last successful one is too old."""
        if monotonic_s() - self._attempted_at >= _CONFIRM_S:
            self._attempted_at = monotonic_s()
            with suppress(DomainError, TimeoutError):
                async with asyncio.timeout(_CONFIRM_S):
                    await self.confirm()
        if monotonic_s() - self._confirmed_at > _UNCONFIRMED_S:
            raise NoLeader


class PrimaryServicer(primary_pb2_grpc.PrimaryServiceServicer):
    """Returns and streams the primaries of clusters."""

    def __init__(self, app: ConsensusApp, servers: KnownServers) -> None:
        self._app = app
        self._servers = servers
        self._quorum = QuorumCheck(app)

    async def GetPrimary(self, request: pb.GetPrimaryRequest, context: Any) -> pb.GetPrimaryResponse:
        cluster = convert.text_from_request(request.cluster, "cluster")
        try:
            primary = self._named(await self._app.primary(cluster, linearizable=not request.allow_stale))
        except ClusterUnknown:
            primary = await self._single_server(cluster)
        return pb.GetPrimaryResponse(primary=primary, staleness=convert.nanoseconds_to_proto(self._app.staleness_ns()))

    async def _single_server(self, cluster: str) -> pb.Primary:
        """Return a writable server without replicas, which is not published yet, or raise `ClusterUnknown`."""
        server = await self._servers.single_server(cluster)
        if server is None or not server.HasField("read_only") or server.read_only or server.channels:
            raise ClusterUnknown(cluster)
        machine = self._app.loop.machine
        if machine.directory.is_unconfirmed(cluster, server.cluster_id) or machine.find_primary(server.cluster_id):
            raise ClusterUnknown(cluster)  # The other members may only be unread, and one of them the primary.
        key = InstanceKey.parse(server.endpoint)
        return pb.Primary(
            cluster_id=server.cluster_id,
            alias=server.endpoint if cluster == server.cluster_id else cluster,
            endpoint=server.endpoint,
            host=key.host,
            port=key.port,
            server_uuid=server.server_uuid,
        )

    async def WatchPrimary(
        self, request: pb.WatchPrimaryRequest, context: Any
    ) -> AsyncIterator[pb.WatchPrimaryResponse]:
        cluster = convert.text_from_request(request.cluster, "cluster")
        credential = current_caller().expiring
        expiring = None if credential is None else convert.expiring_credential_to_proto(credential)
        await self._quorum.confirm()
        single = None
        while True:
            with suppress(ClusterUnknown):
                primary, changed = await self._app.primary(cluster, linearizable=False), True
                break
            last, single = single, await self._single_server(cluster)
            revision = self._app.loop.machine.mark.applied_index
            yield pb.WatchPrimaryResponse(
                primary=single,
                changed=single != last,
                revision=revision,
                members=[single.endpoint],
                expiring_credential=expiring,
            )
            await asyncio.sleep(PROGRESS_S)
            await self._quorum.require_recent()
        while True:
            revision, drain = self._app.loop.machine.mark.applied_index, self._drain_of(primary)
            members = self._app.loop.machine.clusters.get(primary.cluster_id).members
            yield pb.WatchPrimaryResponse(
                primary=self._named(primary),
                changed=changed,
                revision=revision,
                members=[member.endpoint for member in members],
                replicas=[member.endpoint for member in members if member.role is Role.REPLICA],
                expiring_credential=expiring,
            )
            if not await self._changes_within(primary, drain, PROGRESS_S):
                await self._quorum.require_recent()
            machine, previous = self._app.loop.machine, primary
            # An alias that was deleted, or that a second cluster also reports, stays with its cluster.
            primary = machine.find_primary(cluster) or machine.find_primary(previous.cluster_id) or previous
            changed = primary != previous

    async def _changes_within(self, primary: PublishedPrimary, drain: Drain | None, within_s: float) -> bool:
        loop, until_s = self._app.loop, monotonic_s() + within_s
        while loop.machine.directory.get(primary.cluster_id) == primary and self._drain_of(primary) == drain:
            if (left_s := until_s - monotonic_s()) <= 0:
                return False
            await loop.applied.wait_beyond(loop.applied.count, left_s)
        return True

    async def ListPrimaries(self, request: pb.ListPrimariesRequest, context: Any) -> pb.ListPrimariesResponse:
        entries = self._app.loop.machine.directory.all()
        primaries = [self._named(primary) for primary in entries if not self._is_merged(primary.cluster_id)]
        page, next_page_token = page_of(
            primaries, lambda primary: (primary.alias, primary.cluster_id), request.page_size, request.page_token
        )
        return pb.ListPrimariesResponse(primaries=page, next_page_token=next_page_token, stale=self._is_stale())

    async def WatchPrimaries(
        self, request: pb.WatchPrimariesRequest, context: Any
    ) -> AsyncIterator[pb.WatchPrimariesResponse]:
        async for revision, changed in watch_changes(self._app.loop, self._changed_since):
            staleness = convert.nanoseconds_to_proto(self._app.staleness_ns())
            yield pb.WatchPrimariesResponse(
                revision=revision,
                changed=[primary for primary in changed if not self._is_merged(primary.cluster_id)],
                removed_cluster_ids=[primary.cluster_id for primary in changed if self._is_merged(primary.cluster_id)],
                staleness=staleness,
                stale=self._is_stale(),
            )

    def _is_merged(self, cluster_id: str) -> bool:
        return bool(self._app.loop.machine.clusters.get(cluster_id).merged_into)

    def _is_stale(self) -> bool:
        loop = self._app.loop
        return self._app.staleness_ns() > _STALE_NS or not loop.watch.health.usable or bool(loop.view.quarantine)

    def _changed_since(self, log_index: int) -> Sequence[pb.Primary]:
        return [self._named(primary) for primary in self._app.loop.machine.directory.changed_since(log_index)]

    def _named(self, primary: PublishedPrimary) -> pb.Primary:
        name = self._app.loop.machine.registry.get("cluster_name", primary.cluster_id)
        message = convert.primary_to_proto(primary, name.value.alias if name is not None else "")
        record = self._app.loop.machine.clusters.get(primary.cluster_id)
        message.subclusters.extend(convert.subclusters_to_proto(record))
        message.writes_closed = record.closure is not None
        if drain := self._drain_of(primary):
            message.drain.CopyFrom(drain_to_proto(drain))
            message.drain.remaining.FromMilliseconds(drain.remaining_ms(wall_clock_ms()))
        return message

    def _drain_of(self, primary: PublishedPrimary) -> Drain | None:
        return self._app.loop.machine.clusters.get(primary.cluster_id).drain
