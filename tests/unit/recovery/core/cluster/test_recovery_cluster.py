"""The cluster as one value: its members with their readings, and what a plan may assume about it."""

from __future__ import annotations

from dataclasses import replace

from services.shared.topology.role import Role
from tests.support.recovery.topologies import NOW, READ, P, cluster_of, key, primary, record_of, replica, uuid

UP, A, B = primary(reading=READ), replica("a"), replica("b")
RECORD = record_of(UP, A, deposed=B)


def test_members_have_their_records_and_readings() -> None:
    cluster = cluster_of(UP, A, record=RECORD)
    assert [(member.role, member.reading) for member in cluster.members] == [
        (Role.PRIMARY, UP),
        (Role.REPLICA, A),
        (Role.DEPOSED, None),
    ]
    assert cluster.primary == cluster.member_at(P) == cluster.members[0]
    assert (cluster.role_of(B.key), cluster.role_of(key("x")), cluster.replaced) == (
        Role.DEPOSED,
        None,
        frozenset([B.key]),
    )


def test_cluster_without_a_record_has_no_members() -> None:
    cluster = cluster_of(UP, A)
    assert (cluster.members, cluster.primary, cluster.servers) == ((), None, (A, UP))


def test_newer_readings_replace_what_was_derived() -> None:
    cluster, blank = cluster_of(UP, A, record=RECORD), replace(UP, server_uuid=uuid(77))
    assert cluster.members[0].reading == UP
    absent = cluster.with_readings([blank]).members[0]
    assert (absent.reading, absent.other_server) == (None, blank)


def test_reading_from_before_a_change_does_not_count() -> None:
    member = cluster_of(UP, A, record=RECORD, changed_times={A.key: NOW}).member_at(A.key)
    assert member is not None
    assert (member.instance, member.reading) == (A, None)


def test_request_lifts_the_ban_on_a_standby_and_an_adoption_only_that_on_its_server() -> None:
    record = record_of(UP, A, B)
    members = (replace(member, subcluster="shop" if member.endpoint == P else "dr") for member in record.members)
    cluster = cluster_of(UP, A, B, record=replace(record, members=tuple(members)))
    requested, adopted = (cluster.for_successor(A.key, automatic=automatic) for automatic in (False, True))
    allowed = [[server for server in (A, B) if not case.banned(server)] for case in (cluster, requested, adopted)]
    assert allowed == [[], [A, B], [A]]
