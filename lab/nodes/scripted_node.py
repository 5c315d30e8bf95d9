"""The services of a node with a fleet that exists as messages only, for tests of what their clients show."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any
from uuid import NAMESPACE_DNS, uuid5

import grpc
from google.protobuf.message import Message
from primacy.analysis.v1 import analysis_pb2
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2, primary_pb2
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2
from primacy.topology.v1 import topology_pb2 as pb

from lab.nodes.certificates import trust_of
from services.gateway.__main__ import serving
from services.gateway.rpc import Method, all_methods
from services.gateway.settings import GatewaySettings
from services.shared.advice.advice import NO_ADVICE, Advice
from services.shared.advice.convert import advice_to_proto
from services.shared.runtime.rpc.grpc_server import server_credentials
from services.shared.topology.convert import key_from_proto


def cluster_named(name: str, replicas: int, version: str = "9.7.4", domain: str = "") -> list[pb.Instance]:
    """Return a healthy cluster: its primary `<name>-1:3306`, then its replicas in two data centres."""
    cluster_id = str(uuid5(NAMESPACE_DNS, name))
    found: list[pb.Instance] = []
    for number in range(1, replicas + 2):
        instance = pb.Instance(
            endpoint=f"{name}-{number}{domain}:3306",
            server_uuid=str(uuid5(NAMESPACE_DNS, f"{name}-{number}")),
            cluster_id=cluster_id,
            flavor=pb.FLAVOR_MYSQL,
            version=version,
            read_only=number > 1,
            data_center="fra" if number % 2 else "ams",
        )
        instance.reading.last_check_valid = True
        if number == 1:
            instance.semi_sync.MergeFrom(
                pb.SemiSync(source_enabled=True, source_status=True, wait_for_replica_count=1, clients=replicas)
            )
        else:
            channel = instance.channels.add(io_state=pb.THREAD_STATE_ON, sql_state=pb.THREAD_STATE_ON)
            channel.source = found[0].endpoint
            channel.gtid_positioning = True
            channel.lag.FromSeconds(0)
            instance.semi_sync.replica_enabled = True
        found.append(instance)
    return found


def _monitored(cluster_id: str) -> health_pb2.ClusterHealth:
    condition = analysis_pb2.Condition(
        type=Condition.TYPE_MONITORED, status=Condition.STATUS_TRUE, evidence="all servers are probed"
    )
    story = health_pb2.Story(now="writes work.")
    return health_pb2.ClusterHealth(
        cluster_id=cluster_id, verdict=health_pb2.VERDICT_HEALTHY, conditions=[condition], story=story
    )


class ScriptedNode(grpc.GenericRpcHandler):
    """Answers every method: with what a test has set, or with an empty message.

    Attributes:
        member: The member of the group on this node.
        answers: By name of the method: what makes the response from the request.
        first: By name of a stream: what makes its first message.
        progress_s: The longest silence of a stream.
    """

    def __init__(self, instances: Iterable[pb.Instance]) -> None:
        self.instances = {key_from_proto(each.endpoint).host: each for each in instances}
        self.member = consensus_pb2.Member(member_id=1, name="node1")
        self.answers: dict[str, Callable[[Any], Message]] = {"GetStatus": self._status}
        self.progress_s = 1.0
        self._fleet = health_pb2.FleetHealth(verdict=health_pb2.VERDICT_HEALTHY)
        self._methods = all_methods()
        self._streams: dict[str, list[asyncio.Queue[Message | None]]] = {}
        self.first: dict[str, Callable[[], Message]] = {
            "WatchTopology": self._snapshot,
            "WatchHealth": self._health,
            "WatchPrimaries": self._primaries,
            "WatchFindings": lambda: analysis_pb2.WatchFindingsResponse(revision=1),
        }

    def send(self, name: str, message: Message) -> None:
        """Send a message to everybody who watches."""
        for queue in self._streams.get(name, ()):
            queue.put_nowait(message)

    def end(self, name: str) -> None:
        """End the open streams of a method."""
        for queue in self._streams.get(name, ()):
            queue.put_nowait(None)

    def readers(self, name: str) -> int:
        """Return how often a stream was opened."""
        return len(self._streams.get(name, ()))

    def change(self, *changed: pb.Instance) -> None:
        """Let instances have another state."""
        self.instances |= {key_from_proto(each.endpoint).host: each for each in changed}
        delta = discovery_pb2.TopologyDelta(changed_instances=changed)
        self.send("WatchTopology", discovery_pb2.WatchTopologyResponse(revision=2, delta=delta))

    def find(self, instance: pb.Instance, text: str, advice: Advice = NO_ADVICE) -> None:
        """Report a critical finding about an instance, and that its cluster is not writable."""
        finding = analysis_pb2.Finding(
            cluster_id=instance.cluster_id,
            instance=instance.endpoint,
            kind=analysis_pb2.FINDING_KIND_DEAD_PRIMARY,
            severity=analysis_pb2.SEVERITY_CRITICAL,
            orchestrator_code="DeadMaster",
            description=text,
        )
        finding.detect_time.GetCurrentTime()
        self.send("WatchFindings", analysis_pb2.WatchFindingsResponse(revision=2, changed=[finding]))
        cluster = _monitored(instance.cluster_id)
        cluster.verdict, cluster.cause = health_pb2.VERDICT_CRITICAL, analysis_pb2.Condition.TYPE_WRITABLE
        advised = advice_to_proto(advice)
        cluster.conditions.add(
            type=cluster.cause, status=Condition.STATUS_FALSE, severity=finding.severity, evidence=text, advice=advised
        )
        cluster.story.CopyFrom(
            health_pb2.Story(now=text, action=advice.options[0].text if advice else "", advice=advised)
        )
        self._fleet = health_pb2.FleetHealth(verdict=cluster.verdict, summary=text)
        self.send("WatchHealth", health_pb2.WatchHealthResponse(fleet=self._fleet, changed=[cluster]))

    def service(self, handler_call_details: Any) -> Any:
        """Return the handler of a method."""
        method = self._methods.get(handler_call_details.method)
        if method is None:
            return None
        make = grpc.unary_stream_rpc_method_handler if method.streams else grpc.unary_unary_rpc_method_handler
        behaviour = self._stream(method) if method.streams else self._single(method)
        return make(behaviour, method.request.FromString, lambda message: message.SerializeToString())

    def _single(self, method: Method) -> Any:
        async def call(request: Any, _: Any) -> Message:
            make = self.answers.get(method.name)
            return method.response() if make is None else make(request)

        return call

    def _stream(self, method: Method) -> Any:
        async def call(_request: Any, _: Any) -> AsyncIterator[Message]:
            queue: asyncio.Queue[Message | None] = asyncio.Queue()
            self._streams.setdefault(method.name, []).append(queue)
            first = self.first.get(method.name)
            yield method.response() if first is None else first()
            while True:
                try:
                    async with asyncio.timeout(self.progress_s):
                        message = await queue.get()
                except TimeoutError:
                    message = self._progress(method)
                if message is None:
                    return
                yield message

        return call

    def _progress(self, method: Method) -> Message:
        if method.name == "WatchTopology":
            return discovery_pb2.WatchTopologyResponse(progress=discovery_pb2.Progress())
        if method.name == "WatchFindings":
            return analysis_pb2.WatchFindingsResponse(progress=True)
        if method.name == "WatchHealth":
            return health_pb2.WatchHealthResponse(fleet=self._fleet)
        return method.response()

    def _health(self) -> Message:
        return health_pb2.WatchHealthResponse(fleet=self._fleet, changed=map(_monitored, self._primaries_by_id()))

    def _primaries_by_id(self) -> dict[str, pb.Instance]:
        return {each.cluster_id: each for each in self.instances.values() if not each.read_only}

    def _snapshot(self) -> Message:
        clusters = [
            pb.Cluster(
                cluster_id=cluster_id,
                alias=key_from_proto(each.endpoint).host.rpartition("-")[0],
                primary=each.endpoint,
            )
            for cluster_id, each in self._primaries_by_id().items()
        ]
        part = pb.TopologySnapshot(revision=1, clusters=clusters, instances=self.instances.values())
        return discovery_pb2.WatchTopologyResponse(
            revision=1, snapshot_part=discovery_pb2.SnapshotPart(part=part, last=True)
        )

    def _primaries(self) -> Message:
        entries = [
            primary_pb2.Primary(cluster_id=cluster_id, endpoint=each.endpoint, epoch=1)
            for cluster_id, each in self._primaries_by_id().items()
        ]
        for entry in entries:
            entry.publish_time.FromSeconds(int(time.time()) - 86_400)
        return primary_pb2.WatchPrimariesResponse(revision=1, changed=entries)

    def _status(self, _: Any) -> Message:
        return consensus_pb2.GetStatusResponse(
            member=self.member,
            leader=self.member,
            peers=[consensus_pb2.PeerStatus(member=self.member)],
            quorum_have=1,
            quorum_need=1,
            role=consensus_pb2.ROLE_LEADER,
        )

    @asynccontextmanager
    async def behind_gateway(self, trust: TrustState | None = None, **settings: Any) -> AsyncIterator[int]:
        """Serve, with a gateway before it that has further settings; yield the gateway's port."""
        options = (("grpc.max_send_message_length", -1),)
        server = grpc.aio.server(options=options)
        server.add_generic_rpc_handlers((self,))
        given = GatewaySettings(**{"listen": "127.0.0.1:0", **settings})
        if given.tls_enabled:
            port = server.add_secure_port("127.0.0.1:0", server_credentials(given))
        else:
            port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        services = ("discovery", "analysis", "recovery", "consensus")
        behind = given.model_copy(update={f"{name}_endpoint": f"127.0.0.1:{port}" for name in services})
        try:
            async with serving(behind, trust_of(behind, trust)) as gateway:
                yield gateway
        finally:
            await server.stop(0)
