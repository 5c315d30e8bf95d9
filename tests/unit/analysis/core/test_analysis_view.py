"""The topology as analysis holds it agrees with the snapshot it came from, whatever the order of deltas."""

from hypothesis import given
from hypothesis import strategies as st

from services.analysis.core.model import TopologyDelta
from services.analysis.core.view import TopologyView
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

KEYS = [InstanceKey(f"db{number}", 3306) for number in range(4)]
INSTANCES = st.builds(
    lambda key, sources, cluster: Instance(
        key, cluster_id=cluster, channels=tuple(ReplicationChannel(source) for source in sources)
    ),
    st.sampled_from(KEYS),
    st.lists(st.sampled_from(KEYS), max_size=2, unique=True),
    st.sampled_from(["", "c1", "c2"]),
)
DELTAS = st.builds(
    lambda changed, removed: TopologyDelta(changed_instances=tuple(changed), removed_instances=tuple(removed)),
    st.lists(INSTANCES, max_size=3),
    st.lists(st.sampled_from(KEYS), max_size=2),
)


@given(st.lists(DELTAS, max_size=8))
def test_indexes_agree_with_the_instances(deltas: list[TopologyDelta]) -> None:
    view = TopologyView()
    for delta in deltas:
        before = TopologySnapshot(instances=dict(view.instances))
        touched = view.change(delta)
        after = TopologySnapshot(instances=dict(view.instances))
        for key in KEYS:
            assert view.direct_replicas(key) == after.direct_replicas(key)
            assert view.replica_count(key) == len(after.direct_replicas(key))
            if before.direct_replicas(key) != after.direct_replicas(key):
                assert key in touched
            if before.instances.get(key) != after.instances.get(key):
                assert key in touched
        for cluster in ("", "c1", "c2"):
            members = tuple(
                key for key in KEYS if key in after.instances and after.instances[key].cluster_id == cluster
            )
            assert view.members(cluster) == members


def test_a_binlog_server_feeds_its_readers_for_its_source_and_a_ring_of_them_has_an_end() -> None:
    top, relay, plain, far, below = (InstanceKey(host, 3306) for host in ("top", "relay", "plain", "far", "below"))

    def reader(key: InstanceKey, source: InstanceKey, version: str = "8.4.3") -> Instance:
        return Instance(key, version=version, channels=(ReplicationChannel(source),))

    view = TopologyView()
    instances = (
        reader(top, relay, "6.4-maxscale"),
        reader(relay, top, "6.4-maxscale"),
        reader(plain, top),
        reader(far, relay),
        reader(below, plain),
    )
    view.change(TopologyDelta(changed_instances=instances))
    assert view.fed_by(top) == (plain, relay, far, top)
    assert view.fed_by(plain) == (below,)


def test_a_primary_is_a_guest_of_the_cluster_from_which_it_imports() -> None:
    view, source = TopologyView(), Instance(KEYS[0], cluster_id="c1")
    importer = Instance(KEYS[1], cluster_id="c2", upstreams=(ReplicationChannel(source.key),))
    view.change(TopologyDelta(changed_instances=(source, importer)))
    assert view.guests("c1") == [importer]

    view.change(TopologyDelta(removed_instances=(importer.key,)))
    assert not view.guests("c1")
