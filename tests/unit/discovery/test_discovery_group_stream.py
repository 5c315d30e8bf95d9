"""What discovery takes from the streams of consensus."""

import asyncio
from collections.abc import Sequence

import grpc
from primacy.consensus.v1 import journal_pb2

from lab.eventually import eventually
from lab.nodes.scripted_node import ScriptedNode
from services.discovery.core.model import DirectoryEntry
from services.discovery.group_stream import follow_consensus
from services.shared.runtime.rpc.grpc_client import open_channel
from tests.support.stepped_system import stepped_system


class RecordingApp:
    def __init__(self) -> None:
        self.entries: list[DirectoryEntry] = []

    def set_directory(self, entries: Sequence[DirectoryEntry]) -> None:
        self.entries += entries


def clusters_at(unix_s: int) -> journal_pb2.WatchClustersResponse:
    """Return one version of a record, whose times are converted to this time."""
    record = journal_pb2.ClusterRecord(version=7, primary={"cluster_id": "c1", "endpoint": "db1:3306"})
    record.planned_work.drained.add(endpoint="db2:3306", end_time={"seconds": unix_s})
    record.forgotten.add(server_uuid="u3", endpoint="db3:3306", forget_time={"seconds": unix_s})
    return journal_pb2.WatchClustersResponse(changed=[record])


async def test_step_of_the_clock_moves_the_end_of_a_drain_but_not_a_removal() -> None:
    consensus, app, server = ScriptedNode(()), RecordingApp(), grpc.aio.server()
    consensus.first["WatchClusters"] = lambda: clusters_at(1_000)
    server.add_generic_rpc_handlers((consensus,))
    endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    with stepped_system() as system:
        following = asyncio.create_task(follow_consensus(endpoint, open_channel, app, asyncio.Event()))
    try:
        await eventually(lambda: app.entries, within=10)
        consensus.first["WatchClusters"] = lambda: clusters_at(4_600)
        system.pass_time(0, step_s=-3_600)
        await eventually(lambda: len(app.entries) == 2, within=10)
    finally:
        following.cancel()
        await asyncio.wait([following])
        await server.stop(0)
    before, after = app.entries
    ((_, downtime),) = after.drained
    assert downtime.end_time.timestamp() == 4_600
    assert after.forgotten == before.forgotten
