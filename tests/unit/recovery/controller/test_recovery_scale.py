"""Work that grows with the fleet is bounded, and keeps neither a failover nor the renewal of the lease waiting."""

import asyncio
import sys
from collections.abc import Sequence
from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest
from primacy.recovery.v1.node_report_pb2 import NodeReport

from lab.eventually import eventually
from lab.nodes.registry_items import downtime_item
from services.recovery.controller.loop import MAX_REPEATED
from services.recovery.core.model.recovery import JournalRecord
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, StopCause
from services.recovery.core.rules.decision.notes import build_publication_notes
from services.recovery.health.group import GroupView
from services.recovery.health.monitor import HealthMonitor
from services.shared.registry.items import Scope
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Setback
from services.shared.topology.reading_update import with_age
from services.shared.topology.role import Role
from services.shared.topology.server import GroupState
from tests.support.recovery.fakes import FakeConsensus
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.large_fleet import PER_CLUSTER, LargeFleet
from tests.support.recovery.node import Node, quiet, running
from tests.support.recovery.topologies import NOW, READ, UNREADABLE, P, key, primary, record_of, replica

SERVERS: Final = 3_000
STARTED: Final = 1_700_000_000
MAX_CALLS: Final = 100_000
"""About 0.1 s, which is a third of the time for which the lease is known to be valid.

The longest turn has about 43,000 calls. If decisions are not made in slices, it has 178,000.
"""


class LongestTurn:
    """The most functions that the event loop has called without looking for messages; unlike time, it is steady."""

    def __init__(self) -> None:
        self.call_count = 0
        self._in_this_turn = 0

    async def watch(self) -> None:
        """Count until cancelled."""
        earlier = sys.gettrace()
        sys.settrace(self._count)
        try:
            while True:
                self._in_this_turn = 0
                await asyncio.sleep(0)
                self.call_count = max(self.call_count, self._in_this_turn)
        finally:
            sys.settrace(earlier)

    def _count(self, *_: object) -> None:
        self._in_this_turn += 1


class SlowFirstPublications(FakeConsensus):
    """Counts the publications that no recovery makes, and commits them only while it `is_open`."""

    def __init__(self) -> None:
        super().__init__()
        self.is_open = asyncio.Event()
        self.first_count = 0

    async def publish(
        self,
        request_id: str,
        fencing_token: int,
        primary: ClusterRecord,
        recovery_id: str,
        notes: Sequence[MemberRecord] = (),
        *,
        ends_closure: bool = False,
    ) -> ClusterRecord:
        if not recovery_id:
            self.first_count += 1
            await self.is_open.wait()
        return await super().publish(request_id, fencing_token, primary, recovery_id, notes, ends_closure=ends_closure)


@pytest.mark.parametrize("is_published", [True, False])
async def test_failover_does_not_wait_for_the_first_publications_of_other_clusters(is_published: bool) -> None:
    healthy, consensus = LargeFleet.of(30 * PER_CLUSTER), SlowFirstPublications()
    lost = healthy.without(0)
    finding = lost.findings()[-1]
    snapshot = healthy.snapshot.with_instances(lost.snapshot.members(finding.cluster_id))
    fleet = FakeFleet(*snapshot.instances.values())
    fleet.dead = {server.key for server in snapshot.instances.values() if not server.reading.last_check_valid}
    node = Node(fleet, consensus=consensus)
    node.node_state.replace_topology(healthy.snapshot)
    if is_published:
        node.publish(next(record for record in healthy.published() if record.cluster_id == finding.cluster_id))
    async with running(node):
        await quiet(node)
        assert consensus.first_count == 12
        node.node_state.replace_topology(snapshot)
        node.find(finding)
        assert (await node.closed()).state.succeeded


async def test_cluster_fails_over_while_discovery_still_reads_the_others() -> None:
    healthy = LargeFleet.of(30 * PER_CLUSTER)
    lost = healthy.without(0)
    unread, *_, finding = lost.findings()
    members = {server.key: server for server in lost.snapshot.members(finding.cluster_id)}
    fleet = FakeFleet(*members.values())
    fleet.dead = {server.key for server in members.values() if not server.reading.last_check_valid}
    node, clusters = Node(fleet), {finding.cluster_id: lost.snapshot.clusters[finding.cluster_id]}
    node.node_state.synced.remove("topology")
    node.node_state.replace_topology(replace(lost.snapshot, instances=members, clusters=clusters), is_partial=True)
    for record in healthy.published():
        node.publish(record)
    async with running(node):
        node.find(unread)
        await quiet(node)
        assert unread.cluster_id not in {wait.blocked.cluster_id for wait in node.app.waits}
        node.find(finding)
        assert (await node.closed()).state.succeeded
    with pytest.raises(DependencyUnavailable):
        node.app.node.require_clusters()


async def test_survey_of_a_node_that_is_behind_repeats_few_decisions() -> None:
    large = LargeFleet.of(10 * MAX_REPEATED * PER_CLUSTER)
    servers = [with_age(server, outdated=True) for server in large.snapshot.instances.values()]
    node = Node(FakeFleet(*servers))
    node.node_state.replace_topology(large.snapshot.with_instances(servers))
    await node.app._survey()
    first_count = node.app.decisions.count
    await node.app._survey()
    assert (first_count, node.app.decisions.count - first_count) == (len(large.snapshot.clusters), MAX_REPEATED)


async def test_start_takes_one_log_entry_and_few_decisions_for_each_cluster() -> None:
    count = 40
    large = LargeFleet.of(count * PER_CLUSTER)
    servers = [replace(server, process=STARTED) for server in large.snapshot.instances.values()]
    consensus = SlowFirstPublications()
    node = Node(FakeFleet(*servers), consensus=consensus)
    node.node_state.replace_topology(large.snapshot.with_instances(servers))
    monitor = HealthMonitor(node.app, lambda: GroupView(NodeReport(node="node1"), None))
    async with running(node):
        await quiet(node)
        await monitor.refresh()
        assert monitor.dry_runs.count == 0, "a rehearsal would be repeated after the publication"
        consensus.is_open.set()
        await eventually(lambda: len(consensus.primaries) == count, within=10)
        await quiet(node)
    assert {record.version for record in consensus.primaries.values()} == {1}
    assert {member.process for record in consensus.primaries.values() for member in record.members} == {STARTED}
    assert node.app.decisions.count <= 3 * count


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"read_only": False}, (Role.REPLICA, 0, None)),
        ({"reading": UNREADABLE}, (Role.REPLICA, 0, None)),
        (
            {"channels": (ReplicationChannel(P, io_state=ThreadState.OFF),)},
            (Role.REPLICA, STARTED, StopCause.PERMANENT),
        ),
        ({"group": GroupState("group")}, (Role.REPLICA, 0, None)),
        ({"setback": Setback(NOW, reused=True)}, (Role.DIVERGED, 0, None)),
    ],
)
def test_first_publication_has_the_notes_of_the_decision(facts: dict[str, Any], expected: tuple[object, ...]) -> None:
    top, plain = primary(reading=READ), replica("a", io_state=ThreadState.ON, process=STARTED)
    servers = (top, plain, replace(plain, key=key("b"), server_uuid="other", **facts))
    record = replace(record_of(top), members=tuple(build_publication_notes(None, servers, top)))
    _, *replicas = Node(FakeFleet(*servers)).app.decisions.first_members(record)
    assert [(note.role, note.process, note.stop_cause) for note in replicas] == [
        (Role.REPLICA, STARTED, None),
        expected,
    ]


@pytest.mark.slow
async def test_lost_data_center_is_recovered_while_the_loop_goes_on() -> None:
    healthy = LargeFleet.of(SERVERS)
    lost = healthy.without(1)
    servers = lost.snapshot.instances.values()
    fleet = FakeFleet(*servers)
    fleet.dead = {each.key for each in servers if not each.reading.last_check_valid}
    node, findings, actions = Node(fleet), lost.findings(), LongestTurn()
    node.node_state.replace_topology(lost.snapshot)
    for record in healthy.published():
        node.publish(record)

    def put_dead_in_downtime(record: JournalRecord) -> None:
        members = node.node_state.snapshot.members(record.recovery.cluster_id)
        gone = [each.key for each in members if each.channels and not each.reading.last_check_valid]
        node.apply_registry(*(downtime_item(Scope(instance=each), NOW, NOW + timedelta(days=36500)) for each in gone))

    node.node_state.on_end = put_dead_in_downtime

    def recovered() -> bool:
        return sum(not each.open for each in node.consensus.records.values()) == len(findings)

    async with running(node):
        await quiet(node)  # It has known the fleet for long.
        watching = asyncio.create_task(actions.watch())
        node.node_state.change_findings(findings, (), first=True)
        node.app.consider()
        await eventually(recovered, within=120)
        watching.cancel()
    assert len(findings) > SERVERS // 50, "a quarter of the primaries"
    assert actions.call_count < MAX_CALLS
