"""The items and records of a fleet file are checked together, and written as a whole or not at all."""

import pytest
from google.protobuf.duration_pb2 import Duration
from msgspec.structs import replace
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1 import state_pb2

from services.consensus.api.declarations import check_items
from services.consensus.api.registry_server import RegistryCursor
from services.consensus.core.state.commands import (
    ItemWrite,
    PublishPrimary,
    RaiseGroupVersion,
    UpdateCluster,
    WriteDeclarations,
    decode_command,
    encode_command,
    require_readable,
)
from services.consensus.core.state.rows import MAX_TOUCHED
from services.shared.registry.items import Registry
from services.shared.runtime.errors import FleetChanged, RecordChanged, StaleFencingToken, UpgradeUnfinished
from tests.support.machine_script import GRANT, Script, origin
from tests.support.registry_commands import delete_setting, set_cluster_name, set_promotion_rule, set_setting

SHOP, MAIL = (f"6f0d1c5e-0000-4000-8000-00000000000{number}" for number in (1, 2))


@pytest.fixture
def script():
    script = Script()
    script.apply(RaiseGroupVersion(4))
    token = script.apply(GRANT).fencing_token
    script.apply(PublishPrimary("q0", token, SHOP, "shop", "db1", 3306, "uuid-1", ""))
    script.apply(set_cluster_name(origin("q1"), SHOP, "shop"))
    script.apply(set_cluster_name(origin("q2"), MAIL, "mail"))
    script.apply(set_setting(origin("q3"), "audit.keep", "30d"))
    return script


def command_of(script):
    machine = script.machine
    update = UpdateCluster(machine.newest_token(), SHOP, machine.clusters.get(SHOP).version, planned_work=b"drill")
    name = ItemWrite("cluster_name", SHOP, pb.ClusterName(cluster_id=SHOP, alias="store").SerializeToString())
    items = (name, ItemWrite("setting", "audit.keep", None))
    return WriteDeclarations(
        origin=origin(""),
        fencing_token=machine.newest_token(),
        expected_version=machine.registry.declared_version,
        items=items,
        updates=(update,),
    )


def test_items_and_records_change_in_one_entry_and_survive_a_restart(script) -> None:
    assert script.apply(decode_command(encode_command(command_of(script)))) == script.index
    for machine in (script.machine, script.restarted().machine):
        assert machine.find_primary("store").cluster_id == SHOP
        assert machine.registry.get("setting", "audit.keep") is None
        assert machine.clusters.get(SHOP).planned_work == b"drill"
    assert [primary.cluster_id for primary in script.machine.directory.changed_since(script.index - 1)] == [SHOP]


@pytest.mark.parametrize(
    ("interference", "error"),
    [
        (lambda token: set_setting(origin("q4"), "recoveries", "off"), FleetChanged),
        (lambda token: set_setting(origin("q4"), "audit.keep", "60d"), FleetChanged),
        (lambda token: delete_setting(origin("q4"), "audit.keep"), FleetChanged),
        (lambda token: PublishPrimary("q4", token, SHOP, "shop", "db2", 3306, "uuid-2", "r-1"), RecordChanged),
        (None, StaleFencingToken),
    ],
)
def test_a_change_since_the_check_refuses_everything(script, interference, error) -> None:
    command = command_of(script)
    if interference is None:
        script.term += 1
    script.apply(interference and interference(command.fencing_token))
    assert isinstance(script.apply(command), error)
    assert script.changes == ()


def test_a_temporary_promotion_rule_refuses_nothing(script) -> None:
    command = command_of(script)
    script.apply(set_promotion_rule(origin("q4"), "db2:3306", "prefer", duration_ms=60_000))
    assert script.apply(command) == script.index


def test_a_follower_computes_the_same_version(script) -> None:
    script.apply(set_promotion_rule(origin("q4"), "db2:3306", "prefer", duration_ms=60_000))
    script.apply(set_promotion_rule(origin("q5"), "db3:3306", "prefer"))
    message = pb.WatchRegistryResponse(changed=[item.message for item in script.machine.registry.items().values()])
    assert Registry().after(message).declared_version == script.machine.registry.declared_version


def test_a_watcher_gets_more_items_of_one_entry_than_are_remembered(script) -> None:
    cursor = RegistryCursor()
    cursor.differences(script.machine.registry)
    sites = tuple(ItemWrite("instance_site", f"db{number}:3306", b"") for number in range(MAX_TOUCHED + 10))
    script.apply(replace(command_of(script), items=sites))
    assert len(cursor.differences(script.machine.registry)[0]) == len(sites)


def test_a_group_with_a_node_of_the_previous_release_gets_no_such_entry(script) -> None:
    with pytest.raises(UpgradeUnfinished):
        require_readable(command_of(script), 3)


def refusals(script, *items):
    declared = [state_pb2.DeclaredItem(item=pb.RegistryItem(**item)) for item in items]
    request = state_pb2.WriteDeclarationsRequest(items=declared)
    _, refused = check_items(command_of(script), request, script.machine.registry)
    return [(refusal.item, refusal.field) for refusal in refused]


def test_two_clusters_may_swap_their_names_but_not_share_one(script) -> None:
    shop = {"cluster_name": pb.ClusterName(cluster_id=SHOP, alias="mail")}
    assert refusals(script, shop, {"cluster_name": pb.ClusterName(cluster_id=MAIL, alias="shop")}) == []
    assert refusals(script, shop) == [(0, "")]


@pytest.mark.parametrize("field", ["failure_timeout", "degrade_after"])
def test_a_policy_is_checked_against_the_new_policy_of_the_fleet(script, field) -> None:
    own = {"policy": pb.Policy(cluster_id=SHOP, **{field: Duration(seconds=1)})}
    assert refusals(script, own, {"policy": pb.Policy(fleet=True, durability="DURABILITY_STRICT")}) == []
    assert refusals(script, own, {"policy": pb.Policy(fleet=True, durability="DURABILITY_ASYNC")}) == [(0, field)]


def test_each_invalid_item_is_named(script) -> None:
    assert refusals(
        script,
        {"setting": pb.Setting(name="recoverys", value="off")},
        {"instance_site": pb.InstanceSite(instance="db1:3306", site="east")},
        {"policy": pb.Policy(fleet=True, min_observers=9)},
    ) == [(0, "name"), (2, "min_observers")]


def test_labels_and_homes_wait_for_the_end_of_an_upgrade(script) -> None:
    items = (
        {"policy": pb.Policy(cluster_id=MAIL, mode="MODE_ADVISE")},
        {"policy": pb.Policy(cluster_id=SHOP, home="east")},
        {"cluster_labels": pb.ClusterLabels(cluster_id=SHOP, labels=["team=payments"])},
    )
    assert refusals(script, *items) == [(1, ""), (2, "")]
    script.apply(RaiseGroupVersion(5))
    assert refusals(script, *items) == []
