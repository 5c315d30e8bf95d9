"""Which server a finding or a request may treat as the primary of its cluster."""

from copy import replace

import pytest

from services.recovery.core.model.errors import PlanRefused
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.servers.record import ClusterRecord, ReplacedPrimary
from services.recovery.core.rules.decision.directory import (
    find_primary_to_replace,
    keeps_primary,
    why_superseded,
)
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.snapshot import Cluster
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    UNREADABLE,
    P,
    key,
    primary,
    record_of,
    replica,
    snapshot,
    uuid,
)

A = replica("a", channels=(), read_only=False)
ENTRY = ClusterRecord(CLUSTER, "shop", key("a"), A.server_uuid, 2, (ReplacedPrimary(P, uuid(1), 1),))


def superseded(instance: Instance, *others: Instance, entry: ClusterRecord = ENTRY) -> str:
    kind = FindingKind.DEAD_CO_PRIMARY if instance.co_primary else FindingKind.DEAD_PRIMARY
    finding = Finding(CLUSTER, "shop", instance.key, kind, True, instance.server_uuid)
    return why_superseded(finding, snapshot(instance, *others), entry)


def test_dead_former_primary_with_lost_replicas_is_not_replaced_a_second_time() -> None:
    assert "is a former primary, and a:3306 took over in epoch 2" in superseded(primary(), A)
    assert "former primary" in superseded(primary(), replace(A, reading=UNREADABLE))


def test_instance_beside_a_primary_that_takes_writes_is_not_replaced() -> None:
    assert "a:3306 is the primary" in superseded(primary(key=key("q"), server_uuid=uuid(9)), A)


MAY_BE_REPLACED = [
    pytest.param(replace(A, reading=UNREADABLE), (), id="the directory names it"),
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
    pytest.param((replace(PRESENT, read_only=True),), False, True, id="the current primary takes no writes"),
    pytest.param((replace(PRESENT, reading=UNREADABLE),), False, True, id="the current primary does not respond"),
]


@pytest.mark.parametrize(("others", "keeps", "settled"), PAIRS)
def test_co_primary_that_was_not_the_primary_is_not_replaced(
    others: tuple[Instance, ...], keeps: bool, settled: bool
) -> None:
    finding = Finding(CLUSTER, "shop", OTHER.key, FindingKind.DEAD_CO_PRIMARY, True, OTHER.server_uuid)
    known = snapshot(OTHER, *others)
    entry = ENTRY
    assert keeps_primary(finding, known, entry) is keeps
    assert bool(why_superseded(finding, known, entry)) is settled


def test_cluster_that_the_directory_does_not_know_has_no_former_primary() -> None:
    finding = Finding(CLUSTER, "shop", P, FindingKind.DEAD_PRIMARY, True, uuid(1))
    assert why_superseded(finding, snapshot(primary()), None) == ""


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
    name: str, instances: tuple[Instance, ...], entry: ClusterRecord | None, expected: str
) -> None:
    try:
        found = str(find_primary_to_replace(name, SHOP, snapshot(*instances), entry).key.host)
    except PlanRefused as refused:
        found = str(refused)
    assert found == expected if len(expected) == 1 else expected in found


@pytest.mark.parametrize("co_primary", [False, True])
def test_replicas_of_a_silent_intermediate_primary_may_test_their_connections(co_primary: bool) -> None:
    kind, intermediate = FindingKind.UNREACHABLE_INTERMEDIATE, replica("m")
    finding = Finding(CLUSTER, "shop", intermediate.key, kind, False, co_primary=co_primary, connection_test_time=NOW)
    reason = why_superseded(finding, snapshot(primary(), intermediate), record_of(primary(), intermediate))
    assert bool(reason) is co_primary
