"""A watcher of events misses none, whichever process it continues with."""

import asyncio
import gc
from copy import replace
from datetime import timedelta

import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import event_pb2, health_pb2

from services.recovery.controller.state import NodeState
from services.recovery.core.model.errors import EventsExpired
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.health.events import EventLog
from services.shared.runtime.clock import utc_now
from tests.support.recovery.topologies import CLUSTER, P, primary, record_of, snapshot


class Node:
    def __init__(self, max_events: int = 100) -> None:
        self.state = NodeState(synced={"findings", "records", "primaries", "registry"})
        self.state.replace_topology(snapshot(primary()))
        self.clusters: dict[str, health_pb2.ClusterHealth] = {}
        self.log = EventLog(self.state, self.clusters, health_pb2.FleetHealth, lambda: True, max_events)

    async def record(self, name: str, index: int, *, is_open: bool = False, cluster_id: str = CLUSTER) -> None:
        time = utc_now() - timedelta(hours=1) + timedelta(seconds=index)
        recovery = Recovery(
            recovery_id=name, kind=RecoveryKind.REJOIN, cluster_id=cluster_id, failed=P, start_time=time
        )
        if not is_open:
            recovery = replace(recovery, state=RecoveryState.SUCCEEDED, end_time=time)
        self.state.note_record(JournalRecord(recovery=recovery, open=is_open, fencing_token=1, log_index=index))
        self.state.journal_index = index
        await self.log.update()

    async def assess(self, verdict: health_pb2.Verdict.ValueType, sentence: str = "writes work.") -> None:
        story = health_pb2.Story(now=sentence, writes=health_pb2.Story.WRITES_WORK)
        health = health_pb2.ClusterHealth(cluster_id=CLUSTER, verdict=verdict, conditions=[Condition()], story=story)
        self.clusters[CLUSTER] = health
        await self.log.update()

    async def first(self, token: str = "") -> event_pb2.WatchEventsResponse:
        stream = self.log.watch("shop", token)
        try:
            return await anext(stream)
        finally:
            await stream.aclose()

    async def ids_since(self, token: str) -> list[str]:
        return [event.event_id for event in (await self.first(token)).events]


async def test_stream_is_quiet_until_its_cluster_has_news() -> None:
    node = Node()
    await node.assess(health_pb2.VERDICT_HEALTHY)
    stream = node.log.watch("shop", "")
    assert not (await anext(stream)).events
    following = asyncio.ensure_future(anext(stream))

    await node.record("elsewhere", 5, cluster_id="other")
    await node.assess(health_pb2.VERDICT_HEALTHY, "writes still work.")
    await node.assess(health_pb2.VERDICT_PENDING)
    await node.assess(health_pb2.VERDICT_HEALTHY)
    await node.assess(health_pb2.VERDICT_WARNING)

    assert [event.verdict for event in (await following).events] == [health_pb2.VERDICT_WARNING]
    await stream.aclose()


async def test_same_process_continues_exactly_and_another_one_skips_nothing() -> None:
    node, restarted = Node(), Node()
    await node.record("old", 3)
    await node.record("running", 5, is_open=True)
    token = (await node.first()).resume_token
    for process in (node, restarted):
        await process.record("old", 3)
        await process.record("running", 8)
        await process.record("new", 9)
        process.state.change_primaries([replace(record_of(primary()), log_index=10)], first=False)
        await process.log.update()

    missed = ["running/ended", "new/started", "new/ended", f"{CLUSTER}/primary/9"]
    assert await node.ids_since(token) == missed
    assert await restarted.ids_since(token) == ["running/started", *missed]


async def test_token_expires_only_with_events_of_its_cluster() -> None:
    node = Node(max_events=4)
    await node.log.update()
    token = (await node.first()).resume_token
    for index in range(1, 5):
        await node.record(f"other{index}", index, cluster_id="other")
    assert await node.ids_since(token) == []

    for index in range(5, 8):
        await node.record(f"own{index}", index)
    with pytest.raises(EventsExpired):
        await node.first(token)


async def test_events_do_not_keep_the_recoveries_that_the_journal_has_deleted() -> None:
    node = Node()
    await node.log.update()
    token = (await node.first()).resume_token
    await node.record("deleted-soon", 5)
    node.state.remove_records(["deleted-soon"])
    await node.log.update()
    assert not [kept for kept in gc.get_objects() if type(kept) is Recovery and kept.recovery_id == "deleted-soon"]
    assert await node.ids_since(token) == ["deleted-soon/started", "deleted-soon/ended"]
