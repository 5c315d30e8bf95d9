"""A snapshot finds the same instances whether its indexes were made anew or carried over from the one before."""

from datetime import UTC, datetime

from hypothesis import given
from hypothesis import strategies as st
from primacy.consensus.v1 import registry_pb2
from primacy.topology.v1 import topology_pb2

from services.shared.registry.items import Registry
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster, SnapshotChanges, TopologySnapshot
from services.shared.topology.value import altered

KEYS = [InstanceKey(name, 3306) for name in "abcd"]
OTHERS = [InstanceKey(name, 3307) for name in "xy"]

instances = st.builds(
    lambda key, sources, cluster_id, uuid, others: Instance(
        key,
        channels=tuple(ReplicationChannel(source, name=str(source)) for source in sources),
        cluster_id=cluster_id,
        server_uuid=uuid,
        other_endpoints=tuple(others),
    ),
    st.sampled_from(KEYS),
    st.sets(st.sampled_from(KEYS), max_size=2).map(sorted),
    st.sampled_from(("", "c1", "c2")),
    st.sampled_from(("", "u1", "u2")),
    st.sets(st.sampled_from(OTHERS), max_size=2).map(sorted),
)
changes = st.lists(st.tuples(st.lists(instances, max_size=3), st.sets(st.sampled_from(KEYS), max_size=2)), max_size=6)


def found_in(snapshot: TopologySnapshot) -> object:
    """Return everything that the indexes find."""
    return (
        [[each.key for each in snapshot.direct_replicas(key)] for key in KEYS],
        [[each.key for each in snapshot.members(cluster)] for cluster in ("c1", "c2")],
        [sorted(snapshot.find_by_uuid(uuid)) for uuid in ("u1", "u2")],
        [snapshot.known_as(other) for other in OTHERS],
    )


@given(changes)
def test_indexes_follow_every_change(steps: list[tuple[list[Instance], set[InstanceKey]]]) -> None:
    snapshot = TopologySnapshot()
    for changed, removed in steps:
        found_in(snapshot)
        snapshot = snapshot.with_instances(changed, removed)
        assert found_in(snapshot) == found_in(TopologySnapshot(instances=dict(snapshot.instances)))


@given(changes, st.sets(st.integers(0, 5)))
def test_changes_that_are_collected_make_the_same_snapshot(
    steps: list[tuple[list[Instance], set[InstanceKey]]], looks: set[int]
) -> None:
    snapshot, collected = TopologySnapshot(), SnapshotChanges()
    for revision, (changed, removed) in enumerate(steps):
        clusters = {f"c{revision}": Cluster(f"c{revision}", "shop")}
        snapshot = snapshot.with_instances(changed, removed, revision=revision, clusters=clusters)
        collected.change(changed, removed, revision=revision)
        collected.change_clusters(clusters.values(), {f"c{revision - 1}"})
        newer = [altered(each, executed_gtid_set=str(revision)) for each in snapshot.instances.values()]
        snapshot = snapshot.with_instances(newer)
        collected.renew(newer)
        if revision in looks:
            assert collected.snapshot == snapshot
        assert [collected.instance(key) for key in KEYS] == [snapshot.instances.get(key) for key in KEYS]
    assert collected.snapshot == snapshot
    assert found_in(collected.snapshot) == found_in(snapshot)
    assert collected.snapshot is collected.snapshot


def test_snapshots_that_are_derived_from_a_large_one_share_its_indexes() -> None:
    servers = [Instance(InstanceKey(f"db{number}", 3306), server_uuid=f"u{number}") for number in range(300)]
    fleet = TopologySnapshot(instances={server.key: server for server in servers})
    rules = {
        server.key: registry_pb2.InstancePromotionRule(rule=topology_pb2.PROMOTION_RULE_PREFER) for server in servers
    }

    dry_run = fleet.with_instances([altered(servers[0], read_only=True)])
    with_rules = Registry(rules=rules).over(fleet, datetime.now(UTC))

    assert with_rules.instances[servers[1].key].promotion_rule is PromotionRule.PREFER
    assert dry_run.find_by_uuid("u1") is with_rules.find_by_uuid("u1") is fleet.find_by_uuid("u1")
