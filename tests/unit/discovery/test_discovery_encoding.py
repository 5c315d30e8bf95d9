"""What readers of the topology get: snapshots in parts, changes, and only what they missed after a broken stream."""

import random
from copy import replace
from datetime import timedelta
from uuid import UUID

from primacy.discovery.v1 import discovery_pb2 as pb

from services.discovery.core.model import Delta, ProbeLimits
from services.discovery.core.topology.feed import DeltaMerger, Feed, NumberedDelta
from services.discovery.core.topology.topology import Topology
from services.discovery.encoding import (
    PART_BYTES,
    EncodedInstances,
    change_in_parts,
    snapshot_in_parts,
)
from services.shared.topology.channel import ThreadState
from services.shared.topology.convert import instance_from_proto, key_from_proto, reading_update_from_proto
from services.shared.topology.follower import TopologyFollower
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.reading_update import renewed
from services.shared.topology.snapshot import TopologySnapshot
from tests.unit.discovery.fleets import REFUSED, at, instance, result, uuid

NO_TIME = timedelta()


def test_no_message_grows_with_the_fleet_and_unchanged_instances_are_encoded_once() -> None:
    """With 40 server UUIDs in each GTID set an instance takes 7 KB: 10,000 of them do not fit into one message."""
    gtids = ",".join(f"{UUID(int=number)}:1-1000000000" for number in range(40))
    fleet = [replace(instance(f"r{number}", "p", executed=gtids), purged_gtid_set=gtids) for number in range(1500)]
    encoded = EncodedInstances()
    snapshot = TopologySnapshot(revision=7, instances={each.key: each for each in fleet})
    sizes = [len(part) for part in snapshot_in_parts(snapshot, encoded, with_readings=True)]
    assert len(sizes) >= 5
    assert max(sizes) < 2 * PART_BYTES
    assert all(encoded.exactly(each) is encoded.exactly(each) for each in fleet)
    moved = replace(
        fleet[0],
        executed_gtid_set="x",
        reading=replace(fleet[0].reading, last_seen_time=at(9), last_checked_time=at(9)),
    )
    form, update = encoded.roughly(moved)
    assert form is encoded.roughly(fleet[0])[0], "what has not changed is not encoded again"
    assert update is not None
    assert update.positions.executed_gtid_set == "x"


def test_positions_are_sent_in_messages_that_do_not_grow_with_the_gtid_sets() -> None:
    fleet = [instance(f"r{number}", "p", executed="x" * PART_BYTES) for number in range(5)]
    seen = [replace(each, reading=Reading(at(1), at(1), at(1), last_check_valid=True)) for each in fleet]
    delta = Delta(changed={each.key: each for each in seen}, positions_only=frozenset(each.key for each in seen))
    sizes = [len(message) for message in change_in_parts(NumberedDelta(9, delta), NO_TIME, EncodedInstances())]
    assert len(sizes) > 2
    assert max(sizes) < 5 * PART_BYTES


class Reader:
    """Has what a reader of the streams has."""

    def __init__(self) -> None:
        self.follower = TopologyFollower()
        self.instances: dict[InstanceKey, Instance] = {}

    def take(self, encoded: bytes) -> None:
        message = pb.WatchTopologyResponse.FromString(encoded)
        snapshot = self.follower.take(message)
        if snapshot is not None:
            self.instances = dict(snapshot.instances)
        for changed in map(instance_from_proto, message.delta.changed_instances):
            self.instances[changed.key] = changed
        for each in map(reading_update_from_proto, message.progress.readings):
            self.instances[each.key] = renewed(self.instances[each.key], each)
        for key in map(key_from_proto, message.delta.removed_instances):
            self.instances.pop(key, None)


def test_readers_have_the_topology_as_it_is_however_often_their_streams_break() -> None:
    for seed in range(12):
        _follow(random.Random(seed))


def _follow(chance: random.Random) -> None:
    topology, feed, encoded = Topology(ProbeLimits()), Feed(1000, 100), EncodedInstances()
    steady, broken = Reader(), Reader()
    simple = {with_readings: Reader() for with_readings in (False, True)}
    revision = 0
    for step in range(1, 60):
        gathered = DeltaMerger()
        for _ in range(chance.randint(1, 4)):
            name = chance.choice(("p", "r1", "r2", "r3"))
            if name == "r3" and chance.random() < 0.3:
                gathered.add(topology.forget(instance(name).key, at(step)))
                continue
            executed = f"{uuid('p')}:1-{chance.choice((step, 7))}"
            io = chance.choice((ThreadState.ON,) * 9 + (ThreadState.CONNECTING,))
            seen = instance(name, *(() if name == "p" else ("p",)), executed=executed, io=io)
            outcome = REFUSED if chance.random() < 0.1 else seen
            if name in {key.host for key in topology.instances} or outcome is seen:
                gathered.add(topology.apply(result(outcome, of=name, at_s=step)))
        change = gathered.build_delta()
        revised = feed.add(change) if change else NumberedDelta(feed.revision, change)
        messages = list(change_in_parts(revised, NO_TIME, encoded))
        if step == 1:
            whole = TopologySnapshot(revision=feed.revision, instances=dict(topology.instances))
            for reader in (steady, broken, *simple.values()):
                assert reader.follower.request().after_revision == 0
                for part in snapshot_in_parts(whole, encoded, with_readings=True):
                    reader.take(part)
            continue
        for message in messages:
            steady.take(message)
        assert steady.instances == topology.instances
        for with_readings, reader in simple.items():
            sent = list(change_in_parts(revised, NO_TIME, encoded, with_readings=with_readings, with_positions=False))
            for message in sent:
                reader.take(message)
                assert pb.WatchTopologyResponse.FromString(message).revision == revised.revision
            assert reader.instances == topology.instances
            assert sent, "without a message, the reader would consider the stream dead"
        if chance.random() < 0.3:
            revision = broken.follower.request().after_revision
            assert revision > 0, "it asks for what it missed, not for everything"
            for missed in feed.list_changes_after(revision, topology.instances, topology.clusters):
                for message in change_in_parts(missed, NO_TIME, encoded):
                    broken.take(message)
            if broken.instances:
                broken.take(
                    pb.WatchTopologyResponse(revision=feed.revision, progress=pb.Progress()).SerializeToString()
                )
            assert broken.instances == topology.instances
    newcomer = Reader()
    whole = TopologySnapshot(revision=feed.revision, instances=dict(topology.instances))
    for part in snapshot_in_parts(whole, encoded, with_readings=True):
        newcomer.take(part)
    assert newcomer.instances == topology.instances
