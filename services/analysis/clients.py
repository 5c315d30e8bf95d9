"""The streams that analysis reads over gRPC: the topology, ended recoveries, and the verdicts of other nodes.

`grpc_client.resubscribe` reopens a stream that breaks.
"""

from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping
from contextlib import aclosing
from datetime import timedelta
from typing import Final

import grpc
from google.protobuf.message import DecodeError
from primacy.analysis.v1 import verdict_pb2, verdict_pb2_grpc
from primacy.consensus.v1 import journal_pb2
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import recovery_pb2

from services.analysis.convert import event_from_proto, peer_message_from_proto
from services.analysis.core.analyst import TopologyEvent
from services.analysis.core.model import PeerMessage
from services.analysis.core.registry import Consequences, EndedRecovery, JournalChanges, RivalLoss
from services.shared.mapping import time_from_proto
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.grpc_client import follow
from services.shared.runtime.rpc.peers import Peers
from services.shared.runtime.rpc.status import transport_message
from services.shared.runtime.security.callers import forwarded_caller
from services.shared.topology.convert import key_from_proto, key_to_proto
from services.shared.topology.follower import TopologyFollower
from services.shared.topology.key import InstanceKey

_READ_TIMEOUT_S: Final = 5.0
_INSPECT_TIMEOUT_S: Final = 120.0


class DiscoveryClient:
    """Watches the topology of one discovery service, and requests probes."""

    def __init__(self, channel: grpc.aio.Channel, endpoint: str, longest_silence: timedelta) -> None:
        """Create a client.

        Args:
            longest_silence: A stream without a message for this long is dead; discovery sends at least one per second.
        """
        self._stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
        self._name = f"discovery at {endpoint}"
        self._silence = longest_silence
        self._follower = TopologyFollower()

    @property
    def is_partial(self) -> bool:
        """Whether the events so far lack clusters that discovery has not read yet."""
        return self._follower.is_partial

    async def read(self, key: InstanceKey) -> None:
        """Request a probe of an instance now; the result arrives in the stream."""
        try:
            request = discovery_pb2.RefreshRequest(instance=key_to_proto(key))
            await self._stub.Refresh(request, timeout=_READ_TIMEOUT_S, metadata=forwarded_caller())
        except grpc.aio.AioRpcError as error:
            raise DependencyUnavailable(self._name, transport_message(error)) from None

    async def inspect(self, cluster_id: str, *, variables_only: bool) -> discovery_pb2.InspectResponse:
        """Read the servers of a cluster now, with their variables and accounts."""
        try:
            request = discovery_pb2.InspectRequest(cluster=cluster_id, variables_only=variables_only)
            return await self._stub.Inspect(request, timeout=_INSPECT_TIMEOUT_S, metadata=forwarded_caller())
        except grpc.aio.AioRpcError as error:
            raise DependencyUnavailable(self._name, transport_message(error)) from None

    async def watch(self) -> AsyncGenerator[TopologyEvent]:
        """Yield a snapshot, then changes and keep-alives; after a broken stream, only missed changes if possible."""
        call = self._stub.WatchTopology(self._follower.request())
        async with aclosing(follow(call, self._name, self._silence)) as messages:
            async for message in messages:
                event = self._follower.take(message) or event_from_proto(message)
                if event is not None:
                    yield event


_CONSEQUENCES: Final[Mapping[int, Consequences]] = {
    recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY: Consequences.REPLACED,
    recovery_pb2.RECOVERY_KIND_DEAD_CO_PRIMARY: Consequences.REPLACED,
    recovery_pb2.RECOVERY_KIND_FORCED_FAILOVER: Consequences.REPLACED,
    recovery_pb2.RECOVERY_KIND_FORCED_TAKEOVER: Consequences.REPLACED,
    recovery_pb2.RECOVERY_KIND_SWITCHOVER: Consequences.REPLACED,
    recovery_pb2.RECOVERY_KIND_FENCE: Consequences.FENCED,
    recovery_pb2.RECOVERY_KIND_REJOIN: Consequences.REJOINED,
    recovery_pb2.RECOVERY_KIND_REBUILD: Consequences.REJOINED,
}
_SUCCEEDED: Final = frozenset(
    {
        recovery_pb2.Recovery.STATE_SUCCEEDED,
        recovery_pb2.Recovery.STATE_SUCCEEDED_WITH_LOSSES,
        recovery_pb2.Recovery.STATE_OTHER_PROMOTED,
    }
)
_AUTOMATIC: Final = "automatic"


def journal_changes_in(message: journal_pb2.WatchRecordsResponse) -> JournalChanges:
    return JournalChanges(tuple(ended_in(message.changed)), tuple(message.removed_recovery_ids))


def ended_in(records: Iterable[journal_pb2.RecoveryRecord]) -> Iterator[EndedRecovery]:
    """Yield the data of ended recoveries; skip records that this version cannot decode."""
    for record in records:
        try:
            recovery = recovery_pb2.Recovery.FromString(record.data)
        except DecodeError:
            continue  # Recovery reads the journal itself, so analysis may skip it.
        lost, harmless = _lost_gtids(recovery)
        yield EndedRecovery(
            record.recovery_id,
            record.cluster_id,
            key_from_proto(recovery.instance),
            recovery.server_uuid,
            _consequences(recovery),
            time_from_proto(record.close_time),
            lost,
            harmless,
            acknowledged=record.HasField("acknowledgement"),
            automatic=recovery.started_by == _AUTOMATIC,
            exported=recovery.kind == recovery_pb2.RECOVERY_KIND_REBUILD and _has_exported(record),
            rivals=tuple(
                RivalLoss(key_from_proto(rival.instance), rival.server_uuid, rival.gtid_set)
                for rival in recovery.loss.rivals
            ),
            successor_server_uuid=recovery.successor_server_uuid,
        )


def _has_exported(record: journal_pb2.RecoveryRecord) -> bool:
    steps = (recovery_pb2.Step.FromString(step.data) for step in record.steps)
    return any(step.kind == recovery_pb2.STEP_KIND_EXPORT and step.state == step.STATE_DONE for step in steps)


def _consequences(recovery: recovery_pb2.Recovery) -> Consequences:
    if recovery.state not in _SUCCEEDED:
        return Consequences.OTHER
    return _CONSEQUENCES.get(recovery.kind, Consequences.OTHER)


def _lost_gtids(recovery: recovery_pb2.Recovery) -> tuple[str, str]:
    """Return the lost transactions that clients may rely on, and those that were never confirmed to a client."""
    extra = recovery.extra
    acknowledged = ",".join(filter(None, (extra.possibly_acknowledged, extra.unknown)))
    if acknowledged or extra.never_acknowledged:
        return acknowledged, extra.never_acknowledged
    loss = recovery.loss
    if loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE:
        return "", ""
    return loss.primary_gtid_set if loss.rivals else loss.gtid_set, ""


class PeerClients:
    """The analysis of the other nodes."""

    def __init__(self, peers: Peers, node: str, longest_silence: timedelta) -> None:
        """Create the clients.

        Args:
            longest_silence: A stream without a message for this long is dead; the server sends one per second.
        """
        self.membership = peers
        self._node = node
        self._silence = longest_silence

    async def watch(self, endpoint: str) -> AsyncGenerator[PeerMessage]:
        stub = verdict_pb2_grpc.VerdictServiceStub(self.membership.channel(endpoint))
        call = stub.WatchVerdicts(verdict_pb2.WatchVerdictsRequest(node=self._node))
        async with aclosing(follow(call, f"analysis at {endpoint}", self._silence)) as messages:
            async for message in messages:
                yield peer_message_from_proto(message)
