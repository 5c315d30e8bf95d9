"""Updates what this node knows from the streams of discovery, analysis and consensus.

A stream that breaks, ends, or is silent for too long is opened again.

When a primary fails, dozens of messages follow within a moment. A follower decides nothing by them, and may share its
cores with the leader or a server. So it leaves them in their streams until a new primary is published, the leader
changes, or half a second has passed. None is dropped.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError
from primacy.analysis.v1 import analysis_pb2, analysis_pb2_grpc
from primacy.consensus.v1 import consensus_pb2, journal_pb2, registry_pb2
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc

from services.recovery.clients.consensus_client import ConsensusClient
from services.recovery.controller.state import NodeState, is_primary_failure
from services.recovery.core.model.finding import ConsensusLeader
from services.recovery.core.model.recovery import JournalRecord
from services.recovery.messages.convert import (
    judged_in,
    leadership_from_proto,
    primary_from_proto,
    record_from_proto,
)
from services.shared.group.follower import ConsensusFollower
from services.shared.registry.items import Registry
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.rpc.grpc_client import Lose, Take, follow, resubscribe
from services.shared.runtime.system import in_thread
from services.shared.topology.convert import (
    cluster_from_proto,
    instance_from_proto,
    key_from_proto,
    reading_update_from_proto,
)
from services.shared.topology.follower import TopologyFollower
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_LEADER: Final = "consensus leader"
_DEFERRED: Final = ("discovery", "analysis", "consensus records")
_DEFER_S: Final = 0.5
_DEFER_EVERY_S: Final = 5.0
"""A follower does not fall behind for longer if many primaries fail in turn."""
_LONG: Final = 100_000
"""Length from which a GTID set is parsed in advance."""
type _Follow = Callable[[Take[Any], Lose], Awaitable[None]]


class Feeds:
    """The six streams; each reconnects automatically."""

    def __init__(
        self,
        node_state: NodeState,
        discovery: grpc.aio.Channel,
        analysis: grpc.aio.Channel,
        consensus: ConsensusClient,
        silence: timedelta,
        changed: Callable[[], None],
        led: Callable[[bool], None],
        apply_keys: Callable[[registry_pb2.WatchRegistryResponse, bool], None] = lambda _message, _first: None,
    ) -> None:
        """Create the streams.

        Args:
            changed: Called when the state, or the health of a stream, has changed.
            led: Called with whether the local member is the leader and holds the leader lease.
            apply_keys: Called with each message of the registry, and whether it is the first of its stream.
        """
        self._node_state = node_state
        self._changed = changed
        self._led = led
        self._apply_keys = apply_keys
        self._unfinished_registry: Registry | None = None
        self._misplaced: InstanceKey | None = None
        self._follower = TopologyFollower()
        self._is_topology_known = False
        """Whether discovery has sent its complete topology: it may be starting, or sending a snapshot."""
        self._is_topology_partial = False
        self._alive: dict[str, bool] = {}
        """Whether the current call of a stream has received a message; without entry: not tried yet."""
        self._has_quorum = False
        self._may_read = asyncio.Event()
        self._may_read.set()
        self._deferred_s = -math.inf
        topology = discovery_pb2_grpc.DiscoveryServiceStub(discovery)
        findings = analysis_pb2_grpc.AnalysisServiceStub(analysis)
        with_evidence = partial(analysis_pb2.WatchFindingsRequest, view=analysis_pb2.FINDING_VIEW_FULL)
        group = ConsensusFollower(consensus.channel, silence=silence)

        def follower_of(name: str, method: Callable[[Any], Any], request: Callable[[], Any]) -> _Follow:
            return partial(resubscribe, lambda: follow(method(request()), name, silence))

        self._streams: dict[str, tuple[_Follow, Callable[[Any, bool], None]]] = {
            "discovery": (
                follower_of("discovery", topology.WatchTopology, self._follower.request),
                self._take_topology,
            ),
            "analysis": (follower_of("analysis", findings.WatchFindings, with_evidence), self._take_findings),
            _LEADER: (group.follow_leader, self._take_leader),
            "consensus records": (group.follow_recoveries, self._take_records),
            "consensus primaries": (group.follow_clusters, self._take_primaries),
            "consensus registry": (group.follow_registry_items, self._take_registry),
        }
        """The follower of each stream, and what takes a message, with whether it is the first one."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for name in self._streams:
                tasks.create_task(self._follow(name))

    async def _follow(self, name: str) -> None:
        follow_stream, take = self._streams[name]

        async def received(message: Any, first: bool) -> None:
            take(message, first)
            self._note(name, alive=True)
            if name in _DEFERRED:
                await self._may_read.wait()

        await follow_stream(received, lambda problem: self._note(name, alive=False, problem=problem))

    def _note(self, name: str, *, alive: bool, problem: str = "") -> None:
        if self._alive.get(name) is alive:
            return
        self._alive[name] = alive
        if alive:
            log.info("recovery.stream_connected", extra={"stream": name})
        else:
            log.warning("recovery.stream_lost", extra={"stream": name, "problem": problem})
        if name == "analysis" and not alive:
            self._node_state.note_staleness(None)
        if name == _LEADER and not alive:  # Without data from consensus, no leader is known.
            self._node_state.leadership = ConsensusLeader()
            self._may_read.set()
            self._led(False)
        self._changed()

    @property
    def serving(self) -> bool:
        """Whether recovery can work: it receives findings and the data of consensus."""
        return not self.services_down

    @property
    def has_quorum(self) -> bool:
        """Whether consensus responds, and passes its own health check."""
        return self._has_quorum and "consensus" not in self.services_down

    @property
    def services_down(self) -> list[str]:
        """The names of the services of this node whose data is missing."""
        broken = {name.split()[0] for name in self._streams if not self._alive.get(name)}
        return sorted(broken if self._is_topology_known else {*broken, "discovery"})

    def able(self, *, has_ready_peer: bool = False) -> bool:
        """Return whether the local member may lead; log if the location of its store prevents this.

        Args:
            has_ready_peer: Another node has read all clusters. Otherwise it is enough to have read some.
        """
        holder = self._node_state.holder_of_our_store()
        if holder != self._misplaced:
            self._misplaced = holder
            if holder is not None:
                log.error("recovery.store_is_on_managed_instance", extra={"instance": str(holder)})
        serves_in_part = self._is_topology_partial and not has_ready_peer and all(map(self._alive.get, self._streams))
        return (self.serving or serves_in_part) and holder is None

    def _take_topology(self, message: discovery_pb2.WatchTopologyResponse, first: bool) -> None:
        snapshot = self._follower.take(message)
        in_parts = message.WhichOneof("event") == "snapshot_part" and snapshot is None
        is_known = not in_parts and not message.progress.starting and not message.partial
        self._is_topology_partial = message.partial and not in_parts
        if is_known and "some clusters" in self._node_state.synced:
            self._node_state.synced.add("topology")
        if is_known is not self._is_topology_known:
            self._is_topology_known = is_known
            self._changed()
        match message.WhichOneof("event"):
            case "snapshot" | "snapshot_part" if snapshot is not None:
                self._node_state.replace_topology(snapshot, is_partial=message.partial)
                _read_ahead(snapshot.instances.values())
            case "delta":
                delta = message.delta
                changed = [instance_from_proto(instance) for instance in delta.changed_instances]
                _read_ahead(changed)
                self._node_state.change_topology(
                    message.revision,
                    changed,
                    {key_from_proto(instance) for instance in delta.removed_instances},
                    [cluster_from_proto(cluster) for cluster in delta.changed_clusters],
                    set(delta.removed_cluster_ids),
                )
            case "progress" if message.progress.readings:
                _read_ahead(self._node_state.renew_topology(map(reading_update_from_proto, message.progress.readings)))
                return  # Nothing to decide: only times and positions have changed, several hundred times a second.
            case _:
                return
        self._changed()

    def _take_findings(self, message: analysis_pb2.WatchFindingsResponse, first: bool) -> None:
        self._node_state.note_staleness(message.staleness.ToTimedelta() if message.HasField("staleness") else None)
        self._node_state.change_conditions(message.clusters, first=first)
        if first or message.changed or message.ended:
            findings = self._node_state.change_findings(*judged_in(message), first=first)
            if not first and any(map(is_primary_failure, findings)):
                self._defer()
            self._changed()

    def _defer(self) -> None:
        leadership, now_s = self._node_state.leadership, monotonic_s()
        if leadership.leader and not leadership.local and now_s >= self._deferred_s + _DEFER_EVERY_S:
            self._deferred_s = now_s
            self._may_read.clear()
            asyncio.get_running_loop().call_later(_DEFER_S, self._may_read.set)

    def _take_leader(self, message: consensus_pb2.WatchLeaderResponse, first: bool) -> None:
        if message.serving != self._has_quorum:
            self._has_quorum = message.serving
            self._changed()
        leadership = leadership_from_proto(message)
        if leadership != self._node_state.leadership or first:
            self._node_state.leadership = leadership
            self._may_read.set()
            self._led(leadership.local)
            self._changed()

    def _take_records(self, message: journal_pb2.WatchRecordsResponse, first: bool) -> None:
        self._node_state.journal_index = message.revision
        self._node_state.remove_records(message.removed_recovery_ids)
        if first or message.changed:
            self._node_state.change_records(_readable(message.changed), first=first)
            self._changed()

    def _take_primaries(self, message: journal_pb2.WatchClustersResponse, first: bool) -> None:
        self._node_state.directory_index = message.revision
        for record in message.restored:
            self._node_state.restored[record.primary.cluster_id] = primary_from_proto(record)
        if first or message.changed:
            publications = self._node_state.publications
            self._node_state.change_primaries([primary_from_proto(primary) for primary in message.changed], first=first)
            if self._node_state.publications != publications:
                self._may_read.set()
            self._changed()

    def _take_registry(self, message: registry_pb2.WatchRegistryResponse, first: bool) -> None:
        self._apply_keys(message, first)
        state, unfinished = self._node_state, self._unfinished_registry
        if first or unfinished or state.registry.is_changed_by(message) or "registry" not in state.synced:
            registry = (unfinished or state.registry).after(message, first=first)
            # A long change, such as a fleet file, comes in several messages, and takes effect as a whole.
            self._unfinished_registry = None if message.complete else registry
            if message.complete or first:
                state.change_registry(registry, complete=message.complete)
                self._changed()


def _read_ahead(instances: Iterable[Instance]) -> None:
    """Parse long GTID sets outside the event loop, before a plan needs them: 5 MB take 0.3 s, once."""
    for instance in instances:
        if len(instance.executed_gtid_set) > _LONG:
            in_thread(instance.gtids_in, instance.executed_gtid_set)


def _readable(messages: Iterable[journal_pb2.RecoveryRecord]) -> list[JournalRecord]:
    """Return the records that this version can read; the journal itself still blocks on the others."""
    records = []
    for message in messages:
        try:
            records.append(record_from_proto(message))
        except DecodeError, KeyError, ValueError:
            log.warning("recovery.record_unreadable", extra={"recovery_id": message.recovery_id})
    return records
