"""What a node knows: newer replaces older, never the other way round."""

import threading
from collections import UserDict
from collections.abc import Iterator
from copy import replace

import pytest
from primacy.consensus.v1 import consensus_pb2

from services.recovery.controller.state import NodeState
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.recovery import Acknowledgement, JournalRecord, Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.messages.convert import leadership_from_proto
from services.shared.registry.items import Registry
from services.shared.runtime.errors import ClusterUnknown
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    SEMI_SYNC,
    P,
    key,
    mariadb_primary,
    primary,
    replica,
    snapshot,
    uuid,
)


def record(log_index: int, *, is_open: bool = True, cluster_id: str = CLUSTER) -> JournalRecord:
    return JournalRecord(Recovery("r-1", RecoveryKind.DEAD_PRIMARY, cluster_id, P, "shop"), is_open, 7, log_index)


def test_node_is_ready_when_every_part_was_heard() -> None:
    node_state = NodeState()
    node_state.replace_topology(snapshot())
    node_state.change_findings((), (), first=True)
    node_state.change_records((), first=True)
    assert not node_state.ready
    node_state.change_primaries((), first=True)
    node_state.change_registry(Registry(), complete=False)
    assert not node_state.ready, "the rest of a long registry may forbid what the beginning allows"
    node_state.change_registry(Registry(), complete=True)
    assert node_state.ready


def test_changes_of_the_topology_are_laid_over_the_snapshot() -> None:
    node_state = NodeState()
    node_state.replace_topology(snapshot(primary(), replica("a"), replica("b")))
    cluster = node_state.snapshot.clusters[CLUSTER]
    changed = replica("a", 120)
    node_state.change_topology(5, [changed], {key("b")}, [replace(cluster, alias="market")], set())
    assert node_state.snapshot.instances[key("a")] == changed
    assert set(node_state.snapshot.instances) == {P, key("a")}
    assert node_state.snapshot.clusters[CLUSTER].alias == "market"
    node_state.change_topology(6, [], set(), [], {CLUSTER})
    assert node_state.snapshot.clusters == {}


def test_store_on_a_managed_instance_is_found_whenever_either_is_heard_of() -> None:
    """14.3."""
    node_state = NodeState()
    node_state.replace_topology(snapshot(primary(), replica("a")))
    assert node_state.holder_of_our_store() is None, "a store on no server is on none of these"
    uuid = node_state.snapshot.instances[key("a")].server_uuid
    node_state.leadership = leadership_from_proto(consensus_pb2.WatchLeaderResponse(store_server_uuid="other"))
    assert node_state.holder_of_our_store() is None
    node_state.leadership = leadership_from_proto(consensus_pb2.WatchLeaderResponse(store_server_uuid=uuid))
    assert node_state.holder_of_our_store() == key("a")
    node_state.change_topology(5, [], {key("a")}, [], set())
    assert node_state.holder_of_our_store() is None


def test_older_state_of_a_record_never_replaces_a_newer_one() -> None:
    node_state = NodeState()
    node_state.note_record(record(9, is_open=False))
    node_state.note_record(record(8))
    assert node_state.journal.open_record(CLUSTER) is None


def test_first_message_of_a_stream_says_everything() -> None:
    node_state = NodeState()
    node_state.change_findings([Finding(CLUSTER, "shop", P, FindingKind.DEAD_PRIMARY, actionable=True)], (), first=True)
    node_state.note_record(record(9))
    node_state.change_findings((), (), first=True)
    node_state.change_records((), first=True)
    assert (node_state.findings, node_state.journal.records) == ({}, {})


def test_record_that_the_journal_has_deleted_is_dropped_for_each_server_that_it_ever_named() -> None:
    node_state, first = NodeState(), record(8)
    kept = replace(first, recovery=replace(first.recovery, recovery_id="r-2"))
    node_state.note_record(replace(first, recovery=replace(first.recovery, successor=key("candidate"))))
    node_state.change_records([record(9, is_open=False), kept], first=False)

    node_state.remove_records(["unreadable", "r-1"])

    assert list(node_state.journal.records) == ["r-2"]
    assert node_state.journal.records_about(CLUSTER, key("candidate")) == (kept,)


def test_ended_findings_are_forgotten() -> None:
    node_state = NodeState()
    finding = Finding(CLUSTER, "shop", P, FindingKind.DEAD_PRIMARY, actionable=True)
    node_state.change_findings([finding], (), first=True)
    node_state.change_findings((), [P], first=False)
    assert node_state.findings == {}
    node_state.change_findings([finding, replace(finding, kind=FindingKind.NO_PROBLEM)], (), first=False)
    assert node_state.findings == {}


def test_answer_of_an_older_epoch_is_refused() -> None:
    node_state = NodeState()
    newer = ClusterRecord(CLUSTER, "shop", key("a"), "u", 3)
    node_state.change_primaries([newer, replace(newer, endpoint=P, epoch=2)], first=True)
    assert node_state.primaries[CLUSTER] == newer


def test_cluster_is_found_by_id_or_exact_alias() -> None:
    node_state = NodeState()
    node_state.replace_topology(snapshot(primary()))
    node_state.note_record(record(1, cluster_id="gone"))
    assert [node_state.cluster_of(name) for name in ("", "shop", CLUSTER, "gone")] == ["", CLUSTER, CLUSTER, "gone"]
    with pytest.raises(ClusterUnknown):
        node_state.cluster_of("sho")


async def test_alias_that_another_cluster_has_is_not_written_to_the_directory() -> None:
    node = Node(FakeFleet(primary()))
    first = ClusterRecord("c1", "shop", P, uuid(1), epoch=1)
    for number, each in enumerate((first, replace(first, cluster_id="c2"), replace(first, epoch=2))):
        await node.app.node.publish(str(number), 7, each)
    assert [each.alias for each in node.node_state.primaries.values()] == ["shop", str(P)]


def test_reading_before_the_position_of_mariadb_is_kept_only_while_commits_wait() -> None:
    node_state, first = NodeState(), mariadb_primary(semi_sync=SEMI_SYNC)
    moved = replace(first, executed_gtid_set="0-1-103")
    node_state.replace_topology(snapshot(first))
    for revision in (5, 6):
        node_state.change_topology(revision, [moved], (), (), ())
        assert node_state.semi_sync.previous_readings == {P: first}
    node_state.change_topology(7, [replace(moved, semi_sync=replace(SEMI_SYNC, source_enabled=False))], (), (), ())
    assert node_state.semi_sync.previous_readings == {}


def test_new_acknowledgement_counts_as_a_change_of_a_gate() -> None:
    node_state, closed = NodeState(), record(1, is_open=False)
    node_state.note_record(closed)
    assert node_state.gate_time(CLUSTER) is None
    acknowledged = replace(closed.recovery, acknowledgement=Acknowledgement("ada", "seen", NOW))
    node_state.note_record(replace(closed, recovery=acknowledged, log_index=2))
    assert node_state.gate_time(CLUSTER) is not None


def test_change_that_arrives_while_another_thread_builds_the_snapshot_is_kept() -> None:
    node_state = NodeState()
    stream = threading.Thread(target=lambda: node_state.change_topology(3, [replica("b")], (), (), ()))

    class Interrupted(UserDict[InstanceKey, Instance]):
        def __iter__(self) -> Iterator[InstanceKey]:
            if node_state.synced and stream.ident is None:
                stream.start()
                stream.join(0.2)  # It must not end now.
            return super().__iter__()

    node_state.replace_topology(replace(snapshot(), instances=Interrupted({P: primary()})))
    node_state.change_topology(2, [replica("a")], (), (), ())
    assert key("a") in node_state.snapshot.instances
    stream.join()
    assert set(node_state.snapshot.instances) == {P, key("a"), key("b")}
