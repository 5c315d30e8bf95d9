"""A scripted node with one cluster on loopback, whose leader, primary and reachable servers a test decides."""

import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from primacy.consensus.v1 import journal_pb2, primary_pb2, registry_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2 as pb

from lab.nodes.scripted_node import ScriptedNode
from services.gateway.rpc import Method

HOST: Final = "127.0.0.1"
CLUSTER: Final = "shop"


class RoutingNode(ScriptedNode):
    """Servers are identified by their ports; the first one is the primary.

    Attributes:
        unreachable: Servers that this node cannot probe.
        read_only: Servers that it finds read-only.
        addresses: Where it has verified servers, if not at `HOST`.
        displaced: For a server, the one at whose endpoint it responds too.
        leader_lost_at: Monotonic time since which it has had no leader; None = it has one.
    """

    def __init__(self, ports: Sequence[int], failure_timeout_s: int = 6, host: str = HOST) -> None:
        super().__init__(())
        self.ports = list(ports)
        self.unreachable: set[int] = set()
        self.read_only: set[int] = set()
        self.addresses: dict[int, str] = {}
        self.displaced: dict[int, int] = {}
        self.leader_lost_at: float | None = None
        self._host, self._primary, self._epoch = host, ports[0], 1
        self._writes_closed = False
        policy = registry_pb2.Policy(cluster_id="c1", failure_timeout=Duration(seconds=failure_timeout_s))
        item = registry_pb2.RegistryItem(policy=policy)
        self.first["WatchRegistry"] = lambda: registry_pb2.WatchRegistryResponse(changed=[item], complete=True)
        self.answers["GetTopology"] = self._topology

    def publish(self, port: int, epoch: int, *, writes_closed: bool = False) -> None:
        self._primary, self._epoch, self._writes_closed = port, epoch, writes_closed
        self.send("WatchPrimaries", self._primaries())

    def drain(self, log_index: int, remaining: timedelta) -> None:
        """Announce a drain; `publish` ends it."""
        message = self._primaries()
        message.changed[0].drain.log_index = log_index
        message.changed[0].drain.remaining.FromTimedelta(remaining)
        self.send("WatchPrimaries", message)

    def fail_over(self, chosen: int | None = None) -> None:
        """Report an open failover of the primary."""
        successor = "" if chosen is None else f"{self._host}:{chosen}"
        data = recovery_pb2.Recovery(kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, successor=successor)
        record = journal_pb2.RecoveryRecord(
            recovery_id="1", failed_instance=f"{self._host}:{self._primary}", open=True, data=data.SerializeToString()
        )
        self.send("WatchRecords", journal_pb2.WatchRecordsResponse(changed=[record]))

    def _primaries(self) -> primary_pb2.WatchPrimariesResponse:
        endpoint = f"{self._host}:{self._primary}"
        primary = primary_pb2.Primary(cluster_id="c1", alias=CLUSTER, endpoint=endpoint, epoch=self._epoch)
        primary.writes_closed, primary.server_uuid = self._writes_closed, str(UUID(int=self._primary))
        return primary_pb2.WatchPrimariesResponse(changed=[primary], staleness=self._staleness())

    def _progress(self, method: Method) -> Message:
        if method.name == "WatchPrimaries":
            return primary_pb2.WatchPrimariesResponse(staleness=self._staleness())
        return super()._progress(method)

    def _staleness(self) -> Duration:
        staleness = Duration()
        if self.leader_lost_at is not None:
            staleness.FromTimedelta(timedelta(seconds=time.monotonic() - self.leader_lost_at))
        return staleness

    def _topology(self, _: Any) -> Message:
        snapshot = pb.TopologySnapshot()
        snapshot.snapshot_time.GetCurrentTime()
        for port in self.ports:
            member = snapshot.instances.add(endpoint=f"{self._host}:{port}", read_only=port in self.read_only)
            member.server_uuid = str(UUID(int=port))
            if port in self.displaced:
                member.other_endpoints.append(f"{self._host}:{self.displaced[port]}")
            if port in self.unreachable:
                member.reading.first_missed_time.CopyFrom(snapshot.snapshot_time)
            else:
                member.reading.CopyFrom(pb.Reading(last_check_valid=True, last_seen_time=snapshot.snapshot_time))
                member.verified_address = self.addresses.get(port, HOST)
            if port != self._primary:
                source, on = f"{self._host}:{self._primary}", pb.THREAD_STATE_ON
                member.channels.add(source=source, io_state=on, sql_state=on, lag=timedelta())
        return discovery_pb2.GetTopologyResponse(snapshot=snapshot)
