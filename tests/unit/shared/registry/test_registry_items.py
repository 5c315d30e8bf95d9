"""What is agreed on, as it changes, and what it says of instances."""

from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.consensus.v1 import registry_pb2
from primacy.consensus.v1 import registry_pb2 as pb

from lab.nodes.registry_items import (
    downtime_item,
    pool_item,
    registry_after,
    registry_of,
    rule_item,
    setting_item,
    tag_item,
    written,
)
from services.shared.registry.items import Registry, Scope
from services.shared.topology.instance import Downtime, Instance, PromotionRule, Tag
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

NOW: Final = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
HOUR: Final = timedelta(hours=1)
DB1: Final = InstanceKey("db1", 3306)
DB2: Final = InstanceKey("db2", 3306)
ADA: Final = written("ada", "disk swap", 7, NOW)


def down(scope: Scope, begin: datetime = NOW - HOUR, end: datetime = NOW + HOUR) -> registry_pb2.Downtime:
    return downtime_item(scope, begin, end, ADA)


def test_items_come_change_and_go() -> None:
    first = registry_of(setting_item("recoveries", "off", ADA), rule_item(DB1, PromotionRule.PREFER))
    assert first.recoveries_off is not None
    second = registry_after(
        first, setting_item("recoveries", "on", ADA), removed=[rule_item(DB1, PromotionRule.PREFER)], revision=9
    )
    assert (second.recoveries_off, second.rules, second.policy_revision) == (None, {}, 9)
    assert first.rules, "a value is never changed"


def test_item_that_went_and_came_back_in_one_message_is_there() -> None:
    rule = rule_item(DB1, PromotionRule.PREFER)
    assert registry_after(registry_of(rule), rule, removed=[rule]).rules == {DB1: rule}


def test_downtime_of_a_cluster_holds_for_its_instances_and_their_own_comes_first() -> None:
    whole, own = down(Scope("c1")), down(Scope(instance=DB1))
    assert registry_of(whole, own).downtime_of("c1", DB1, NOW) == own
    assert registry_of(whole, own).downtime_of("c1", DB2, NOW) == whole
    assert registry_of(whole).downtime_of("c2", DB2, NOW) is None


def test_downtime_holds_from_its_begin_until_before_its_end() -> None:
    found = registry_of(down(Scope("c1"), NOW + HOUR, NOW + 2 * HOUR))
    told = [found.downtime_of("c1", DB1, NOW + HOUR * each) is not None for each in (0, 1, 2)]
    assert told == [False, True, False]


def test_downtime_that_has_begun_holds_after_the_clock_was_set_back() -> None:
    assert registry_of(down(Scope("c1"), NOW, NOW + HOUR)).downtime_of("c1", DB1, NOW - HOUR) is not None


def test_topology_carries_downtimes_and_rules() -> None:
    found = registry_of(down(Scope(instance=DB1)), rule_item(DB1, PromotionRule.MUST_NOT))
    servers = {key: Instance(key, cluster_id="c1", promotion_rule=PromotionRule.PREFER) for key in (DB1, DB2)}
    seen = found.over(TopologySnapshot(instances=servers), NOW).instances
    assert seen[DB1].downtime == Downtime("ada", "disk swap", NOW + HOUR)
    assert (seen[DB1].promotion_rule, seen[DB2].promotion_rule) == (PromotionRule.MUST_NOT, PromotionRule.PREFER)
    assert seen[DB2].downtime is None


def test_nothing_agreed_on_leaves_a_topology_as_it_is() -> None:
    snapshot = TopologySnapshot(instances={DB1: Instance(DB1)})
    assert Registry().over(snapshot, NOW) is snapshot


def test_instance_has_its_tags_and_pools_by_name() -> None:
    pools = (pool_item("writers", [DB1]), pool_item("readers", [DB2, DB1]))
    found = registry_of(tag_item(DB1, "size", "big"), tag_item(DB1, "rack"), *pools)
    assert found.tags_of == {DB1: (Tag("rack"), Tag("size", "big"))}
    assert found.pools_of == {DB1: ("readers", "writers"), DB2: ("readers",)}


def test_item_of_a_later_version_is_left_out() -> None:
    newer = pb.WatchRegistryResponse(changed=[pb.RegistryItem()])
    assert Registry().after(newer) == Registry()


def test_new_stream_begins_without_the_items_of_the_one_before() -> None:
    off = pb.RegistryItem(setting=setting_item("recoveries", "off"))
    known = Registry().after(pb.WatchRegistryResponse(changed=[off], policy_revision=3), first=True)
    assert known.recoveries_off is not None
    assert known.policy_revision == 3
    assert known.after(pb.WatchRegistryResponse()).recoveries_off is not None
    assert known.after(pb.WatchRegistryResponse(), first=True).recoveries_off is None


def test_rules_that_discovery_has_applied_need_no_copy_of_the_topology() -> None:
    server = Instance(InstanceKey("db1", 3306), promotion_rule=PromotionRule.MUST)
    snapshot = TopologySnapshot(instances={server.key: server})
    assert registry_of(rule_item(server.key, PromotionRule.MUST)).over(snapshot, NOW) is snapshot
    annotated = registry_of(rule_item(server.key, PromotionRule.MUST_NOT)).over(snapshot, NOW)
    assert [member.promotion_rule for member in annotated.members("")] == [PromotionRule.MUST_NOT]
