"""What stores should say, and what is written to one that says something else."""

from collections.abc import Mapping
from copy import replace

import pytest

from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.integrations.publish.key_value_entries import (
    Announcement,
    Newer,
    StoreAddress,
    StoredEntries,
    Write,
    announcements,
    reconcile,
)
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster

WANTED = Announcement("shop", "c1", InstanceKey("db2", 3306), epoch=4, token=40, addresses=frozenset({"10.0.0.2"}))
RIGHT = {
    "": "db2:3306",
    "hostname": "db2",
    "port": "3306",
    "ipv4": "10.0.0.2",
    "epoch": "4",
    "ipv6": "",
    "token": "40",
    "cluster_id": "c1",
}
BEFORE = {**RIGHT, "": "db1:3306", "hostname": "db1", "ipv4": "10.0.0.1", "epoch": "3", "token": "30"}


def written(seen: Mapping[str, str], wanted: Announcement = WANTED) -> dict[str, str]:
    outcome = reconcile(wanted, StoredEntries(seen, 5))
    assert isinstance(outcome, Write)
    assert outcome.version == 5
    assert outcome.put["token"] == str(wanted.token)
    return dict(outcome.put)


def test_store_that_says_it_already_is_left_alone() -> None:
    assert reconcile(WANTED, StoredEntries(RIGHT, 5)) is None


def test_empty_store_gets_every_value_under_the_condition_that_it_stays_empty() -> None:
    assert reconcile(WANTED, StoredEntries()) == Write(RIGHT, 0)


def test_new_primary_replaces_the_one_before() -> None:
    assert written(BEFORE) == {
        "": "db2:3306",
        "hostname": "db2",
        "ipv4": "10.0.0.2",
        "epoch": "4",
        "token": "40",
    }


@pytest.mark.parametrize(
    "difference",
    [
        pytest.param({"": "db9:3306"}, id="another endpoint"),
        pytest.param({"port": "3307"}, id="another port"),
        pytest.param({"epoch": "9"}, id="another epoch"),
        pytest.param({"ipv4": "10.9.9.9"}, id="an address the host does not have"),
    ],
)
def test_difference_is_repaired(difference: dict[str, str]) -> None:
    assert written({**RIGHT, **difference}) == {"token": "40", **{name: RIGHT[name] for name in difference}}


def test_value_that_is_gone_comes_back() -> None:
    assert written({name: value for name, value in RIGHT.items() if name != "port"}) == {"port": "3306", "token": "40"}


def test_newer_answer_is_never_written_over() -> None:
    newer = {**RIGHT, "": "db3:3306", "epoch": "5", "token": "50"}

    assert reconcile(WANTED, StoredEntries(newer, 5)) == Newer(50, "5", "db3:3306")


def test_newer_answer_wins_whichever_cluster_has_the_alias_now() -> None:
    other = {**RIGHT, "cluster_id": "c2", "epoch": "1", "token": "50"}

    assert isinstance(reconcile(WANTED, StoredEntries(other, 5)), Newer)
    assert written({**other, "token": "39"})["cluster_id"] == "c1"


@pytest.mark.parametrize("token", ["", "none", "-1", "4²"])
def test_values_without_a_token_of_ours_are_taken_over(token: str) -> None:
    assert written({**BEFORE, "token": token})[""] == "db2:3306"


def test_address_of_the_former_primary_does_not_stay_beside_the_new_one() -> None:
    changes = written({**BEFORE, "ipv6": "::1"}, replace(WANTED, addresses=None))

    assert (changes["hostname"], changes["ipv4"], changes["ipv6"]) == ("db2", "", "")


def test_withdrawn_primary_returns_only_with_evidence_or_a_successor() -> None:
    empty = dict.fromkeys(("", "hostname", "port", "ipv4"), "")
    withdrawn = StoredEntries({**RIGHT, **empty}, 5)

    withdrawal = reconcile(WANTED, StoredEntries(RIGHT, 5), is_routed=False)
    assert withdrawal == Write({**empty, "token": "40"}, 5, frozenset(RIGHT))
    assert reconcile(WANTED, StoredEntries(RIGHT, 5), is_routed=None) is None
    assert reconcile(WANTED, withdrawn, is_routed=None) is None
    assert written(withdrawn.values)[""] == "db2:3306"
    assert isinstance(reconcile(replace(WANTED, epoch=5, token=50), withdrawn, is_routed=None), Write)
    assert isinstance(reconcile(replace(WANTED, token=30), StoredEntries(RIGHT, 5), is_routed=False), Newer)


def test_address_stays_while_the_name_cannot_be_resolved() -> None:
    assert reconcile(replace(WANTED, addresses=None), StoredEntries(RIGHT, 5)) is None


def test_any_address_the_host_has_is_right_but_the_first_is_written() -> None:
    several = replace(WANTED, addresses=frozenset({"10.0.0.10", "10.0.0.2", "::2"}))

    assert reconcile(several, StoredEntries({**RIGHT, "ipv4": "10.0.0.10", "ipv6": "::2"}, 5)) is None
    assert written(RIGHT, several) == {"ipv6": "::2", "token": "40"}
    assert written({}, several)["ipv4"] == "10.0.0.2"


def told(*entries: tuple[str, str], **clusters: Cluster) -> tuple[dict[str, str], set[str]]:
    """Return which cluster stores should name under each alias, and the clusters that are not told."""
    primaries = {
        cluster_id: ClusterRecord(cluster_id, alias, InstanceKey("db1", 3306), "u", epoch=2, log_index=place)
        for place, (cluster_id, alias) in enumerate(entries, start=20)
    }
    found, problems = announcements(primaries, clusters)
    assert (found, problems) == announcements(dict(reversed(primaries.items())), clusters), "order plays no part"
    assert all(each.alias == alias for alias, each in found.items())
    assert all(each.token == primaries[each.cluster_id].log_index for each in found.values())
    return {alias: each.cluster_id for alias, each in found.items()}, set(problems)


def test_every_cluster_with_an_alias_is_told() -> None:
    assert told(("c1", "shop"), ("c2", "mail.eu-1")) == ({"shop": "c1", "mail.eu-1": "c2"}, set())


@pytest.mark.parametrize("alias", ["", "a/b", "..", "a\nb", "a\\b"])
def test_cluster_whose_alias_is_no_key_is_not_told(alias: str) -> None:
    assert told(("c1", alias)) == ({}, {"c1"})


def test_alias_that_two_clusters_have_is_told_of_neither() -> None:
    assert told(("c1", "shop"), ("c2", "shop"), ("c3", "mail")) == ({"mail": "c3"}, {"c1", "c2"})


def test_cluster_that_was_renamed_is_told_under_both_names() -> None:
    renamed = Cluster("c1", "store", former_aliases=("market",))

    assert told(("c1", "shop"), c1=renamed) == ({"store": "c1", "shop": "c1", "market": "c1"}, set())


def test_alias_belongs_to_who_has_it_now() -> None:
    renamed = Cluster("c1", "store", former_aliases=("mail",))

    assert told(("c1", "shop"), ("c2", "shop"), c1=renamed)[0] == {"store": "c1", "shop": "c2", "mail": "c1"}
    assert told(("c1", "shop"), ("c2", "mail"), c1=renamed)[0] == {"store": "c1", "shop": "c1", "mail": "c2"}


def test_alias_that_two_clusters_have_is_not_told_of_a_third_that_had_it() -> None:
    had = Cluster("c3", "mail", former_aliases=("shop",))

    assert told(("c1", "shop"), ("c2", "shop"), ("c3", "mail"), c3=had)[0] == {"mail": "c3"}


def test_alias_that_two_clusters_had_is_told_of_the_newer_primary() -> None:
    first, second = Cluster("c1", "a", former_aliases=("old",)), Cluster("c2", "b", former_aliases=("old",))

    assert told(("c1", "a"), ("c2", "b"), c1=first, c2=second)[0]["old"] == "c2"
    assert told(("c2", "b"), ("c1", "a"), c1=first, c2=second)[0]["old"] == "c1"


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("consul://127.0.0.1:8500", StoreAddress("consul", ("127.0.0.1:8500",))),
        ("consul+tls://consul.example:8501/", StoreAddress("consul", ("consul.example:8501",), tls=True)),
        ("etcd://[::1]:2379", StoreAddress("etcd", ("[::1]:2379",))),
        ("zookeeper://a:2181,b:2181", StoreAddress("zookeeper", ("a:2181", "b:2181"))),
    ],
)
def test_address_of_a_store_is_understood(text: str, address: StoreAddress) -> None:
    assert StoreAddress.parse(text) == address


@pytest.mark.parametrize(
    "text",
    ["", "127.0.0.1:8500", "redis://a:1", "etcd://a:1,b:1", "etcd://a", "etcd://user:secret@a:1", "etcd://a:0"],
)
def test_address_of_no_store_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not|names several"):
        StoreAddress.parse(text)
