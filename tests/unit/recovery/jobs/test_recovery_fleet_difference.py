"""What a fleet file changes, keeps and refuses."""

import tomllib
import unicodedata
from copy import replace
from datetime import timedelta
from functools import partial

import pytest
from primacy.consensus.v1 import registry_pb2 as pb

from lab.nodes.registry_items import pool_item, registry_of
from services.recovery.controller.policy import Policies
from services.recovery.controller.state import NodeState
from services.recovery.jobs.fleet.declared import DeclaredFleet
from services.recovery.jobs.fleet.difference import Difference
from services.recovery.jobs.fleet.impact import describe_difference
from services.shared.registry.fleet_file import parse_fleet_file
from services.shared.registry.items import DISCOVERING_POOL, Registry
from services.shared.registry.policy import Mode, stored_policy
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from tests.support.recovery.topologies import CLUSTER, READ, key, primary, record_of, replica, uuid

OTHER = "6f0d1c5e-0000-4000-8000-000000000002"
FULL = """
[settings]
"audit.keep" = "30d"
[policy]
loss_rule = "bounded"
max_lost_transactions = 5
[clusters."shöp \\"1\\".eu"]
seeds = ["a:3306", "p:3306", "x:3306", "y:3306"]
domain = "shop.example"
drill = "Sunday 03:00 UTC"
standbys.dr = ["x:3306", "y:3306"]
policy = { durability = "strict", promotion_ignore_hosts = ["^backup"] }
[clusters."m:3306"]
seeds = ["m:3306"]
[servers]
"a:3306" = { site = "east", rule = "must-not", mode = "observe" }
"gone:3306" = { site = "west", force = true }
"""


def new_fleet(*items, label="m:3306"):
    p, replicas = primary(reading=READ), (replica("a"), replica("x"), replica("y", source=key("x")))
    servers = (p, *replicas, primary(key=key("m"), server_uuid=uuid(9), cluster_id=OTHER))
    clusters = {CLUSTER: Cluster(CLUSTER, "p:3306"), OTHER: Cluster(OTHER, label)}
    snapshot = TopologySnapshot(1, None, clusters, {server.key: server for server in servers})
    registry = Registry().after(pb.WatchRegistryResponse(changed=items, group_version=4))
    return DeclaredFleet(registry, snapshot, {CLUSTER: replace(record_of(p, *replicas), alias="p:3306")})


def compare(fleet, document, *, prune=False):
    return Difference(fleet, parse_fleet_file(document), "ann", prune=prune, force=False)


def applied(fleet, document, *, prune=False):
    difference = compare(fleet, document, prune=prune)
    assert (difference.mistakes, difference.undiscovered) == ([], {})
    changed, removed = ([write.item for write, _ in difference.items if write.remove == is_gone] for is_gone in (0, 1))
    records = dict(fleet.records)
    for cluster_id, update in difference.updates.items():
        record = records[cluster_id]
        members = {member.server_uuid: member for member in (*record.members, *update.notes)}
        work = update.planned_work or record.planned_work
        records[cluster_id] = replace(record, members=tuple(members.values()), planned_work=work)
    registry = fleet.registry.after(pb.WatchRegistryResponse(changed=changed, removed=removed))
    return DeclaredFleet(registry, fleet.snapshot, records)


def changes(difference):
    return [f"{change.scope} {change.name}: {change.before} -> {change.after}" for change in difference.changes]


@pytest.mark.parametrize("standby", ['["x:3306", "y:3306"]', '["y:3306"]'])
def test_an_export_equals_the_applied_file_and_changes_nothing(standby) -> None:
    document = FULL.replace('["x:3306", "y:3306"]', standby)
    fleet = applied(new_fleet(), document)
    assert tomllib.loads(fleet.export()) == tomllib.loads(document)
    difference = compare(fleet, fleet.export(), prune=True)
    assert (difference.items, difference.updates, difference.mistakes, difference.warnings) == ([], {}, [], [])
    assert applied(new_fleet(), fleet.export()).export() == fleet.export()


def test_a_standby_that_has_the_primary_is_declared_with_the_others_as_its_standby() -> None:
    fleet = applied(new_fleet(), '[clusters.shop]\nstandbys.dr = ["p", "a"]')
    assert (fleet.records[CLUSTER].active_subcluster, fleet.records[CLUSTER].standbys) == ("dr", ["shop"])
    assert tomllib.loads(fleet.export())["clusters"]["shop"]["standbys"] == {"dr": ["a:3306", "p:3306"]}


def test_only_prune_removes_and_it_detaches_no_standby() -> None:
    fleet, document = applied(new_fleet(), FULL), '[clusters."p:3306"]\nstandbys.dr = "x"'
    assert changes(compare(fleet, document)) == []
    pruned = tomllib.loads(applied(fleet, document, prune=True).export())
    assert pruned.keys() == {"clusters"}
    assert pruned["clusters"]["a:3306"].keys() == {"seeds", "standbys"}
    [(path, problem)] = compare(fleet, '[clusters."p:3306"]', prune=True).mistakes
    assert path[-2:] == ("standbys", "dr")
    assert "standby unset" in problem


def test_an_empty_file_does_not_prune_the_fleet() -> None:
    fleet = applied(new_fleet(), '[policy]\nmode = "observe"')
    assert [path for path, _ in compare(fleet, "# nothing\n", prune=True).mistakes] == [("document",)]


def test_a_new_loss_rule_ends_the_limit_of_the_old_one() -> None:
    assert changes(compare(applied(new_fleet(), FULL), '[policy]\nloss_rule = "lossless"')) == [
        "policy loss_rule: bounded -> lossless",
        "policy max_lost_transactions: 5 -> not set",
    ]


def test_the_plan_says_what_is_given_up() -> None:
    document = '[settings]\nrecoveries = "off"\n[clusters.store]\nseeds = "a"\npolicy.durability = "async"'
    impact = describe_difference(compare(applied(new_fleet(), FULL), document), {})
    durability, switch = (consequence.text for consequence in impact.gives_up)
    assert "strict durability of store" in durability
    assert "No cluster is recovered" in switch
    assert any('use the name shöp "1".eu' in warning for warning in impact.warnings)


def test_a_temporary_policy_is_not_exported_pruned_or_made_permanent() -> None:
    policy = stored_policy(mode=Mode.OBSERVE, block_period=timedelta(hours=2))
    policy.fleet, policy.expire_time.seconds = True, 2**31
    fleet = new_fleet(pb.RegistryItem(policy=policy))
    assert "policy" not in tomllib.loads(fleet.export())
    assert changes(compare(fleet, fleet.export(), prune=True)) == []
    assert "also sets mode" in compare(fleet, '[policy]\nblock_period = "2h"').mistakes[0][1]
    assert changes(compare(fleet, '[policy]\nblock_period = "2h"', prune=True)) == [
        "policy block_period: 2 h (temporary) -> 2 h",
        "policy mode: observe (temporary) -> not set",
    ]


def test_a_name_from_a_label_is_exported_but_not_stored() -> None:
    fleet = new_fleet(label="mail")
    assert "mail" in tomllib.loads(fleet.export())["clusters"]
    assert compare(fleet, fleet.export(), prune=True).items == []


def test_the_name_of_a_forgotten_cluster_is_not_exported_and_can_be_given_again() -> None:
    fleet = new_fleet(pb.RegistryItem(cluster_name=pb.ClusterName(cluster_id=uuid(7), alias="shop")))
    assert "shop" not in fleet.export()
    assert list(applied(fleet, '[clusters.shop]\nseeds = "p"').registry.names) == [CLUSTER]


def test_seeds_decide_which_cluster_gets_a_name() -> None:
    fleet = applied(new_fleet(), '[clusters]\nshop.seeds = "p"\nmail.seeds = "m"')
    swapped = applied(fleet, '[clusters]\nshop.seeds = "m"\nmail.seeds = "p"')
    assert swapped.names == {CLUSTER: "mail", OTHER: "shop"}
    assert "is the name of the cluster of a:3306" in compare(fleet, '[clusters.shop]\nseeds = "m"').mistakes[0][1]


def test_only_the_seeds_of_an_unknown_cluster_are_discovered() -> None:
    difference = compare(new_fleet(), '[clusters]\nshop.seeds = "p, retired"\nnew.seeds = "n1, n2"')
    assert difference.undiscovered == {"new": (key("n1"), key("n2"))}
    assert "Not monitored as servers of shop: retired:3306" in difference.warnings


@pytest.mark.parametrize(
    ("document", "problem"),
    [
        ("[clusters.shop]", "no monitored cluster has this name"),
        ('[clusters.shop]\nseeds = "p, m"', "servers of different clusters: m:3306 and p:3306"),
        ('[clusters]\none.seeds = "p"\ntwo.seeds = "a"', "is the same cluster as one"),
        ('[clusters]\none.seeds = "n1, n2"\ntwo.seeds = "n2"', "is the same cluster as one"),
        ('[clusters.mail]\nseeds = "m"\ndrill = "Sunday 03:00 UTC"', "needs a published primary"),
        ('[clusters.shop]\nstandbys.dr = "a, y"', "not one replica of the cluster with its own replicas"),
        ('[clusters]\nshop.standbys.mail = "x"\nmail.seeds = "m"', "name of a standby"),
        ('[servers]\n"a:3306".site = "east"\nA.site = "west"', "is the same server as a:3306"),
        ('[clusters.shop]\nstandbys.shop = "x"', "that of a cluster"),
        ('[servers.b]\nrule = "must-not"', "is not monitored"),
        ('[servers."a b"]\nrule = "must-not"', "is not host:port"),
    ],
)
def test_a_mistake_is_refused(document, problem) -> None:
    [(_, text)] = compare(new_fleet(), document).mistakes
    assert problem in text


def test_a_site_has_one_spelling_and_can_be_renamed() -> None:
    fleet = applied(new_fleet(), '[servers]\na.site = "east"\np.site = "east"')
    assert "differs only in case" in compare(fleet, '[servers]\na.site = "East"').mistakes[0][1]
    assert compare(fleet, '[servers]\na.site = "East"\np.site = "East"').mistakes == []


def test_a_name_with_decomposed_letters_is_the_same_name() -> None:
    difference = compare(applied(new_fleet(), FULL), unicodedata.normalize("NFD", FULL), prune=True)
    assert (difference.changes, difference.mistakes) == ([], [])


def test_only_new_clusters_are_observed_until_their_policies_are_committed() -> None:
    state = NodeState()
    policies, discovering = Policies(state), partial(registry_of, pool_item(DISCOVERING_POOL, ()))
    state.change_registry(discovering(), complete=True)
    assert policies.policy(CLUSTER).mode is Mode.ACT, "a node that starts meanwhile"
    state.synced |= {"topology", "findings", "records"}
    state.change_primaries(new_fleet().records.values(), first=True)
    state.change_registry(discovering(), complete=True)
    assert [policies.policy(cluster_id).mode for cluster_id in (CLUSTER, OTHER)] == [Mode.ACT, Mode.OBSERVE]
    state.change_registry(Registry(), complete=True)
    assert policies.policy(OTHER).mode is Mode.ACT


@pytest.mark.parametrize("label", ["m:3306", "mail", "other"])
def test_the_etag_of_a_plan_outlasts_the_discovery_of_its_clusters(label) -> None:
    document, fleet = '[clusters.mail]\nseeds = "m"\npolicy.mode = "observe"', new_fleet(label=label)
    known = {name: server for name, server in fleet.snapshot.instances.items() if name != key("m")}
    before = replace(fleet, snapshot=TopologySnapshot(1, None, {CLUSTER: fleet.snapshot.clusters[CLUSTER]}, known))
    assert compare(before, document).undiscovered
    assert compare(before, document).etag == compare(fleet, document).etag
    assert compare(before, document.replace("mail", "post")).etag != compare(fleet, document).etag


def test_labels_are_merged_pruned_and_exported() -> None:
    def export_labels(fleet):
        return tomllib.loads(fleet.export())["clusters"]["m:3306"].get("labels")

    fleet = applied(new_fleet(), '[clusters."m:3306"]\nlabels = { team = "a=b", tier = 1 }')
    assert export_labels(fleet) == {"team": "a=b", "tier": "1"}
    assert export_labels(applied(fleet, '[clusters."m:3306"]\nlabels.tier = 2')) == {"team": "a=b", "tier": "2"}
    assert export_labels(applied(fleet, '[clusters."m:3306"]', prune=True)) is None
    assert not compare(fleet, fleet.export(), prune=True).changes


def test_etag_covers_the_seeds_of_a_new_cluster() -> None:
    etags = [compare(new_fleet(), f"[clusters.new]\nseeds = '{seeds}'").etag for seeds in ("n1,n2", "n2,n1", "n1,n3")]
    assert etags[0] == etags[1] != etags[2]


def test_temporary_policy_overrides_a_file_that_does_not_replace_it() -> None:
    policy = pb.Policy(cluster_id=OTHER, mode="MODE_OBSERVE", expire_time={"seconds": 2**32})
    fleet = new_fleet(pb.RegistryItem(policy=policy))
    difference = compare(fleet, '[clusters."m:3306"]', prune=True)
    assert list(difference.overrides) == ["m:3306 has the temporary policy mode = observe"]
    assert "overridden" in describe_difference(difference, {}).headline
    assert not compare(fleet, '[clusters."m:3306"]\npolicy.mode = "act"').overrides


@pytest.mark.parametrize(
    ("policy", "warning"),
    [
        ('promotion_ignore_hosts = "[ax]*:3306"', "excludes a:3306"),
        ('promotion_ignore_hosts = "backup-*"', "backup-* matches no known server"),
        ('home = "esat"', "has no effect"),
        ('home = "A"', "is not at its home"),
    ],
)
def test_plan_shows_which_servers_a_pattern_or_a_home_means(policy, warning) -> None:
    difference = compare(new_fleet(), f'[clusters."p:3306".policy]\n{policy}')
    assert warning in " ".join(describe_difference(difference, {}).warnings)


@pytest.mark.parametrize(
    ("policy", "servers", "expected"),
    [
        ('home = "a"', '"a:3306".rule = "must-not"', ["cannot return to its home a: a:3306 may not"]),
        ('home = "north"', '"a:3306" = { site = "North", rule = "must-not" }', ["cannot return to its home north"]),
        ('home = "north"', '"a:3306" = { site = "north", rule = "must-not" }\n"x:3306".site = "north"', []),
        ('home = "a"\npromotion_ignore_hosts = "^a"', "", ["cannot return"]),
        ('promotion_ignore_hosts = "."', "", ["p:3306 cannot fail over"]),
        ('promotion_ignore_hosts = "^[xy]"', '"a:3306".rule = "must-not"', ["p:3306 cannot fail over"]),
        ('promotion_ignore_hosts = "^[pxy]"', "", []),
    ],
)
def test_plan_warns_if_no_server_may_be_promoted(policy, servers, expected) -> None:
    difference = compare(new_fleet(), f'[clusters."p:3306".policy]\n{policy}\n[servers]\n{servers}')
    warnings = [warning for warning in describe_difference(difference, {}).warnings if "cannot" in warning]
    assert len(warnings) == len(expected)
    assert all(part in warning for part, warning in zip(expected, warnings, strict=True))


def test_values_beneath_a_temporary_policy_are_those_of_the_file() -> None:
    permanent = pb.Policy(fleet=True, mode="MODE_ACT", fence_required=True)
    policy = pb.Policy(fleet=True, mode="MODE_OBSERVE", fence_required=True, permanent=permanent)
    policy.expire_time.seconds = 2**32
    fleet = new_fleet(pb.RegistryItem(policy=policy))
    assert tomllib.loads(fleet.export())["policy"] == {"mode": "act", "fence_required": True}

    unchanged = compare(fleet, fleet.export(), prune=True)
    assert (changes(unchanged), list(unchanged.overrides)) == (
        [],
        ["the fleet has the temporary policy mode = observe"],
    )
    assert "also sets mode" in compare(fleet, "[policy]\nfence_required = false").mistakes[0][1]
    replaced = applied(fleet, '[policy]\nmode = "advise"')
    assert tomllib.loads(replaced.export())["policy"] == {"mode": "advise", "fence_required": True}
