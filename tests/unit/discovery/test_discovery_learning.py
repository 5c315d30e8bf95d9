"""What a node that starts learns of the others."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc

from services.discovery.app import DiscoveryApp
from services.discovery.convert import starting_to_response
from services.discovery.core.model import StoredTopology
from services.discovery.core.topology.history import HistoryKind
from services.discovery.encoding import EncodedInstances, snapshot_in_parts
from services.discovery.peers import learn
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from tests.unit.discovery.fleets import instance
from tests.unit.discovery.watched_fleet import LoopClock, NoStore, ScriptedProber, run_virtually, settings_for

P, R, OTHER = (InstanceKey(host, 3306) for host in ("p", "r", "other"))


class Peer(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Says what it was given, and goes on like a stream that nobody ends."""

    def __init__(self, answers: Iterator[pb.WatchTopologyResponse]) -> None:
        self._answers = answers

    async def WatchTopology(
        self, request: pb.WatchTopologyRequest, context: Any
    ) -> AsyncIterator[pb.WatchTopologyResponse]:
        for answer in self._answers:
            yield answer
        while True:
            yield starting_to_response(0)


@asynccontextmanager
async def served(answers: Iterator[pb.WatchTopologyResponse]) -> AsyncIterator[str]:
    server = GrpcServer(ServiceSettings(), "discovery.primacy", {}, ())
    peer = Peer(answers)  # type: ignore[abstract]  # The other methods are not called.
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(peer, server.grpc)
    endpoint = f"127.0.0.1:{server.listen('127.0.0.1:0')}"
    await server.start()
    yield endpoint
    await server.grpc.stop(None)


async def test_others_add_what_is_not_remembered_and_nobody_waits_for_those_who_know_nothing() -> None:
    known = TopologySnapshot(
        clusters={"c": Cluster("c", "shop"), "d": Cluster("d", "named", alias_from_registry=True)},
        instances={key: Instance(key, server_uuid="theirs") for key in (P, R)},
    )
    own = StoredTopology((Instance(P, server_uuid="ours"), Instance(OTHER)), {"o": "own"})
    async with AsyncExitStack() as stack:
        parts = snapshot_in_parts(known, EncodedInstances(), with_readings=False)
        answers = map(pb.WatchTopologyResponse.FromString, parts), iter([starting_to_response(3)])
        endpoints = [*[await stack.enter_async_context(served(each)) for each in answers], "127.0.0.1:1"]
        peers = {each: await stack.enter_async_context(open_channel(each)) for each in endpoints}
        learned = await learn(own, peers)
    assert {each.key: each.server_uuid for each in learned.instances} == {P: "ours", R: "theirs", OTHER: ""}
    assert learned.aliases == {"c": "shop", "o": "own"}


class NotingStore(NoStore):
    """Keeps who appeared."""

    def __init__(self) -> None:
        self.appeared: set[InstanceKey] = set()

    def note(self, events: object) -> None:
        assert isinstance(events, Sequence)
        self.appeared |= {event.key for event in events if event.kind is HistoryKind.APPEARED}


def test_own_history_begins_with_what_was_learned() -> None:
    async def work() -> None:
        fleet = (instance("p"), instance("r", "p"))
        settings, store = settings_for(fleet[0]), NotingStore()
        app = DiscoveryApp(settings, LoopClock(), store, StoredTopology(fleet[:1]), known=StoredTopology(fleet))
        running = asyncio.create_task(app.run(ScriptedProber(*fleet)))
        await app.wait_ready()
        running.cancel()
        assert store.appeared == {R}

    run_virtually(work())
