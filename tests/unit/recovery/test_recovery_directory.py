"""Which primaries are published as found, and which former ones are fenced."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.cluster.directory import (
    SETTLED,
    found_primaries,
    is_present,
    keeps_primary,
    primary_to_replace,
    returned_primaries,
    why_superseded,
)
from services.recovery.core.model.errors import PlanRefused
from services.recovery.core.model.finding import Finding, PublishedPrimary, ReplacedPrimary
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.server import GroupMemberRole, GroupMemberState, GroupState
from services.shared.topology.snapshot import Cluster
from tests.support.recovery.topologies import CLUSTER, READ, SEEN, UNREADABLE, P, key, primary, replica, snapshot, uuid

HEALTHY = primary(reading=READ)
REPLICATING: dict[str, Any] = {"io_state": ThreadState.ON}


def found(*instances: Instance, entry: PublishedPrimary | None = None, busy: tuple[str, ...] = ()) -> list[str]:
    known = {} if entry is None else {CLUSTER: entry}
    return [f"{each.endpoint.host} after {each.epoch}" for each in found_primaries(snapshot(*instances), known, busy)]


def test_only_writable_primary_with_a_replicating_replica_is_published() -> None:
    assert found(HEALTHY, replica("a", **REPLICATING)) == ["p after 0"]


NOT_FOUND = [
    pytest.param((HEALTHY,), id="nobody replicates from it"),
    pytest.param((HEALTHY, replica("a")), id="its replica does not replicate"),
    pytest.param((replace(HEALTHY, read_only=True), replica("a", **REPLICATING)), id="it is read-only"),
    pytest.param((replace(HEALTHY, read_only=None), replica("a", **REPLICATING)), id="whether it is was not read"),
    pytest.param((replace(HEALTHY, reading=UNREADABLE), replica("a", **REPLICATING)), id="it does not respond"),
    pytest.param(
        (HEALTHY, replica("a", **REPLICATING), primary(key=key("q"), server_uuid=uuid(9), reading=READ)),
        id="there are two",
    ),
]


@pytest.mark.parametrize("instances", NOT_FOUND)
def test_primary_is_not_published_when(instances: tuple[Instance, ...]) -> None:
    assert found(*instances) == []


def test_known_and_busy_clusters_are_left_alone() -> None:
    healthy = (HEALTHY, replica("a", **REPLICATING))
    assert found(*healthy, entry=PublishedPrimary(CLUSTER, "shop", P, uuid(1), 1)) == []
    assert found(*healthy, busy=(CLUSTER,)) == []


PAIR = (
    replace(HEALTHY, channels=replica("x", source=key("a")).channels, co_primary=True),
    replica("a", co_primary=True, **REPLICATING),
)


def test_of_a_pair_the_one_that_takes_writes_is_published_and_of_two_such_none() -> None:
    assert found(*PAIR) == ["p after 0"]
    assert found(PAIR[0], replace(PAIR[1], read_only=False)) == []


WRITTEN = SEEN - 2 * SETTLED
OLD = PublishedPrimary(CLUSTER, "shop", P, uuid(1), 4, publish_time=WRITTEN)
"""The directory names `p`; what was read since is newer."""
NEW = replica("a", channels=(), read_only=False)
FOLLOWER = replica("b", source=key("a"), **REPLICATING)
DEMOTED = replace(HEALTHY, read_only=True)


MOVED = [
    pytest.param((replace(DEMOTED, channels=FOLLOWER.channels), NEW, FOLLOWER), id="the old one follows"),
    pytest.param((DEMOTED, NEW, FOLLOWER), id="the old one takes no writes, and nobody follows it"),
    pytest.param((primary(), NEW, FOLLOWER), id="the old one is dead, and nobody waits for it"),
    pytest.param((NEW, FOLLOWER), id="the old one is not known any more"),
]


@pytest.mark.parametrize("instances", MOVED)
def test_primary_that_others_gave_the_role_takes_the_place_of_the_one_it_had(instances: tuple[Instance, ...]) -> None:
    assert found(*instances, entry=OLD) == ["a after 4"]


NOT_MOVED = [
    pytest.param((HEALTHY, NEW, FOLLOWER), OLD, id="the old one takes writes"),
    pytest.param((DEMOTED, NEW, FOLLOWER, replica("c")), OLD, id="others still follow the old one"),
    pytest.param((DEMOTED, NEW), OLD, id="nobody follows the new one"),
    pytest.param(
        (DEMOTED, NEW, FOLLOWER), replace(OLD, publish_time=SEEN - SETTLED), id="it may have been read before the entry"
    ),
    pytest.param((DEMOTED, NEW, FOLLOWER), replace(OLD, publish_time=None), id="nobody knows how old the entry is"),
]


@pytest.mark.parametrize(("instances", "entry"), NOT_MOVED)
def test_entry_of_the_directory_stands_as_long_as(instances: tuple[Instance, ...], entry: PublishedPrimary) -> None:
    assert found(*instances, entry=entry) == []


def member(name: str, role: GroupMemberRole, **changes: Any) -> Instance:
    group = GroupState("group-1", state=GroupMemberState.ONLINE, role=role)
    return replica(name, channels=(), read_only=role is not GroupMemberRole.PRIMARY, group=group, **changes)


def test_primary_that_a_group_elected_is_published_although_its_predecessor_has_replicas() -> None:
    old = replace(member("p", GroupMemberRole.PRIMARY), server_uuid=uuid(1), reading=UNREADABLE)
    waiting = replica("c")
    elected = member("a", GroupMemberRole.PRIMARY)
    assert found(old, elected, waiting, entry=OLD) == ["a after 4"]
    assert found(old, member("a", GroupMemberRole.SECONDARY), waiting, entry=OLD) == []


A = replica("a", channels=(), read_only=False)
ENTRY = PublishedPrimary(CLUSTER, "shop", key("a"), A.server_uuid, 2, (ReplacedPrimary(P, uuid(1), 1),))


def returned(*instances: Instance, entry: PublishedPrimary = ENTRY) -> list[str]:
    return [each.key.host for _, each in returned_primaries(snapshot(*instances), {CLUSTER: entry})]


BESIDE = [
    pytest.param(HEALTHY, id="it has no channel"),
    pytest.param(replace(HEALTHY, channels=replica("x", source=key("a"), **REPLICATING).channels), id="it replicates"),
    pytest.param(replace(HEALTHY, channels=replica("x", source=key("a")).channels), id="its channel does not connect"),
    pytest.param(replace(HEALTHY, channels=replica("x", source=key("b")).channels), id="it reads from another server"),
]


@pytest.mark.parametrize("former", BESIDE)
def test_former_primary_that_takes_writes_beside_the_present_one_is_named(former: Instance) -> None:
    assert returned(former, A) == ["p"]


def test_entry_is_of_the_past_once_anybody_else_took_over_be_it_by_hand() -> None:
    entry = replace(ENTRY, publish_time=SEEN - SETTLED - timedelta(seconds=1))
    known = {CLUSTER: entry}
    assert is_present(entry, snapshot(A), known)
    assert is_present(entry, snapshot(replace(A, reading=UNREADABLE)), known)
    assert not is_present(entry, snapshot(A), {CLUSTER: replace(entry, epoch=3)})
    handed_over = snapshot(replace(A, read_only=True))
    assert not is_present(entry, handed_over, known)
    fresh = replace(entry, publish_time=SEEN)
    assert is_present(fresh, handed_over, {CLUSTER: fresh}), "it was read before it was promoted"


def test_server_that_was_passed_over_in_its_promotion_is_named_like_a_former_primary() -> None:
    passed_over = [(CLUSTER, key("b"))]
    b, entry = replace(HEALTHY, key=key("b"), server_uuid=uuid(12)), replace(ENTRY, former=())

    def named(*instances: Instance, entry: PublishedPrimary = entry) -> list[str]:
        known = snapshot(*instances)
        return [each.key.host for _, each in returned_primaries(known, {CLUSTER: entry}, passed_over)]

    assert named(A, b) == ["b"]
    assert named(A, replace(b, read_only=True)) == []
    assert named(replace(A, read_only=True), b) == [], "people may have moved the role"
    assert named(A, b, entry=replace(entry, endpoint=b.key, server_uuid=b.server_uuid)) == [], "it is the primary now"


LEFT_ALONE = [
    pytest.param(replace(HEALTHY, read_only=True), A, id="it is read-only already"),
    pytest.param(replace(HEALTHY, reading=UNREADABLE), A, id="it does not respond"),
    pytest.param(replace(HEALTHY, server_uuid=uuid(77)), A, id="another server responds at its endpoint"),
    pytest.param(HEALTHY, replace(A, read_only=True), id="the current primary takes no writes: the role was moved"),
    pytest.param(HEALTHY, replace(A, reading=UNREADABLE), id="the current primary does not respond"),
]


@pytest.mark.parametrize(("former", "present"), LEFT_ALONE)
def test_former_primary_is_left_alone_when(former: Instance, present: Instance) -> None:
    assert returned(former, present) == []


def test_co_primary_that_comes_back_writable_is_named_although_it_reads_from_the_present_one() -> None:
    assert returned(PAIR[0], replace(PAIR[1], server_uuid=A.server_uuid, read_only=False)) == ["p"]


def test_present_primary_is_never_taken_for_a_former_one() -> None:
    again = replace(ENTRY, former=(ReplacedPrimary(key("a"), A.server_uuid, 1),))
    assert returned(HEALTHY, A, entry=again) == []


def superseded(instance: Instance, *others: Instance, entry: PublishedPrimary = ENTRY) -> str:
    finding = Finding(CLUSTER, "shop", instance.key, "DEAD_PRIMARY", "DeadMaster", True, instance.server_uuid)
    return why_superseded(finding, snapshot(instance, *others), {CLUSTER: entry})


def test_dead_former_primary_with_lost_replicas_is_not_replaced_a_second_time() -> None:
    assert "is a former primary: a:3306 took over in epoch 2" in superseded(primary(), A)
    assert "former primary" in superseded(primary(), replace(A, reading=UNREADABLE))


def test_instance_beside_a_primary_that_takes_writes_is_not_replaced() -> None:
    assert "is writable" in superseded(primary(key=key("q"), server_uuid=uuid(9)), A)


MAY_BE_REPLACED = [
    pytest.param(replace(A, reading=UNREADABLE), (), id="the directory names it"),
    pytest.param(
        primary(key=key("q"), server_uuid=uuid(9)), (replace(A, read_only=True),), id="the entry is out of date"
    ),
    pytest.param(primary(key=key("q"), server_uuid=uuid(9)), (), id="the entry names nobody we know"),
    pytest.param(primary(), (replica("a"),), id="the directory's primary replicates from it: moved back by hand"),
    pytest.param(
        primary(key=key("q"), server_uuid=uuid(9), co_primary=True),
        (replica("a", source=key("q"), read_only=False, co_primary=True), replica("b", source=key("q"))),
        id="it is the other one of the current primary's pair, and a replica reads from it",
    ),
]


@pytest.mark.parametrize(("instance", "others"), MAY_BE_REPLACED)
def test_dead_primary_may_be_replaced_when(instance: Instance, others: tuple[Instance, ...]) -> None:
    assert superseded(instance, *others) == ""


OTHER = primary(key=key("q"), server_uuid=uuid(9), co_primary=True, read_only=True)
PRESENT = replica("a", source=OTHER.key, read_only=False, co_primary=True)
BELOW = replica("b", source=OTHER.key)
PAIRS = [
    pytest.param((PRESENT,), True, True, id="settled"),
    pytest.param((PRESENT, BELOW), True, False, id="a replica needs another source"),
    pytest.param((replace(PRESENT, read_only=True),), False, False, id="the current primary takes no writes"),
    pytest.param((replace(PRESENT, reading=UNREADABLE),), False, False, id="the current primary does not respond"),
]


@pytest.mark.parametrize(("others", "keeps", "settled"), PAIRS)
def test_co_primary_that_was_not_the_primary_is_not_replaced(
    others: tuple[Instance, ...], keeps: bool, settled: bool
) -> None:
    finding = Finding(CLUSTER, "shop", OTHER.key, "DEAD_CO_PRIMARY", "DeadCoMaster", True, OTHER.server_uuid)
    known = snapshot(OTHER, *others)
    entry = replace(ENTRY, publish_time=SEEN - SETTLED - timedelta(seconds=1))
    assert keeps_primary(finding, known, {CLUSTER: entry}) is keeps
    assert bool(why_superseded(finding, known, {CLUSTER: entry})) is settled
    promoted_now = replace(ENTRY, publish_time=SEEN)
    assert not keeps_primary(finding, known, {CLUSTER: promoted_now}), "what is seen may be older"
    assert bool(why_superseded(finding, known, {CLUSTER: promoted_now})) is settled, "one death, one recovery"


def test_cluster_that_the_directory_does_not_know_has_no_former_primary() -> None:
    finding = Finding(CLUSTER, "shop", P, "DEAD_PRIMARY", "DeadMaster", True, uuid(1))
    assert why_superseded(finding, snapshot(primary()), {}) == ""


SHOP = Cluster(CLUSTER, "shop")
UNREAD = Instance(P, cluster_id=CLUSTER, reading=Reading(error="refused"))
OTHER_DEAD = replace(UNREAD, key=key("q"))
OF_BOTH = (replica("a"), replica("b", source=key("q")))
NAMED = [
    pytest.param("shop", (UNREAD, replica("a")), None, "p", id="the only dead source"),
    pytest.param("p:3306", (replica("a"),), None, "p", id="only its replicas name it"),
    pytest.param("p:3306", (UNREAD, OTHER_DEAD, *OF_BOTH), None, "p", id="one of two, by name"),
    pytest.param("shop", (UNREAD, OTHER_DEAD, *OF_BOTH), None, "name one of p:3306, q:3306", id="two, and none named"),
    pytest.param("shop", (A, replica("b", source=A.key)), None, "is not known", id="none is dead"),
    pytest.param("b:3306", (A, replica("b", source=A.key)), ENTRY, "a", id="a replica stands for its cluster"),
    pytest.param("p:3306", (A, UNREAD, replica("b")), ENTRY, "a:3306 is; name a:3306", id="it was replaced before"),
]


@pytest.mark.parametrize(("name", "instances", "entry", "expected"), NAMED)
def test_primary_of_a_cluster_is_found_by_whatever_a_person_names(
    name: str, instances: tuple[Instance, ...], entry: PublishedPrimary | None, expected: str
) -> None:
    try:
        found = str(primary_to_replace(name, SHOP, snapshot(*instances), entry).key.host)
    except PlanRefused as refused:
        found = str(refused)
    assert found == expected if len(expected) == 1 else expected in found
