"""The cluster as one value: its members with their readings, and what a plan may assume about it."""

from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.servers.record import ReplacedPrimary
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from tests.support.recovery.topologies import (
    NOW,
    READ,
    UNREADABLE,
    P,
    cluster_of,
    key,
    primary,
    record_of,
    replica,
    uuid,
)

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


def with_uuid_of(server: Instance, *, uptime_s: int = 3600) -> Instance:
    return replica("copy", server_uuid=server.server_uuid, uptime=timedelta(seconds=uptime_s))


@pytest.mark.parametrize(("uptime_s", "found"), [(3600, "b"), (0, "copy")])
def test_member_moves_only_to_a_process_that_started_after_its_last_reading(uptime_s: int, found: str) -> None:
    cluster = cluster_of(UP, A, replace(B, reading=UNREADABLE), with_uuid_of(B, uptime_s=uptime_s), record=RECORD)
    assert cluster.members[2].key == key(found)


@pytest.mark.parametrize(("read_only", "found"), [(False, "b"), (True, "copy")])
def test_former_primary_that_takes_writes_gets_its_record_back_from_a_copy(*, read_only: bool, found: str) -> None:
    copy = replace(with_uuid_of(B), shares_uuid=True)
    returned = replace(B, read_only=read_only, super_read_only=read_only, channels=(), shares_uuid=True)
    record = replace(record_of(UP, copy), former=(ReplacedPrimary(B.key, B.server_uuid, 8),))
    assert cluster_of(UP, copy, returned, record=record).members[1].key == key(found)


def test_copy_of_a_present_or_replaced_primary_is_never_promoted_but_that_of_a_replica_may_be() -> None:
    copies = (with_uuid_of(server) for server in (UP, B, A))
    bans = [cluster_of(UP, A, B, copy, record=RECORD).why_banned(copy) for copy in copies]
    assert bans == [f"it has the server UUID of {P}", f"it has the server UUID of {B.key}", ""]


@pytest.mark.parametrize(
    ("read_only", "io_state", "found"),
    [(False, ThreadState.ON, "copy"), (False, ThreadState.OFF, "a"), (True, ThreadState.ON, "a")],
)
def test_copy_of_a_replica_gets_its_record_if_it_takes_writes_and_replicates(
    *, read_only: bool, io_state: ThreadState, found: str
) -> None:
    copy = replace(with_uuid_of(A), read_only=read_only, super_read_only=read_only, shares_uuid=True)
    copy = replace(copy, channels=(replace(copy.channels[0], io_state=io_state),))
    cluster = cluster_of(UP, replace(A, shares_uuid=True), copy, record=record_of(UP, A))
    assert cluster.members[1].key == key(found)


def test_writable_copy_does_not_get_the_record_of_a_former_primary() -> None:
    copy = replace(with_uuid_of(B), read_only=False, super_read_only=False, shares_uuid=True)
    assert cluster_of(UP, A, replace(B, shares_uuid=True), copy, record=RECORD).members[2].key == B.key


def test_request_lifts_the_ban_on_a_standby_and_an_adoption_only_that_on_its_server() -> None:
    record = record_of(UP, A, B)
    members = (replace(member, subcluster="shop" if member.endpoint == P else "dr") for member in record.members)
    cluster = cluster_of(UP, A, B, record=replace(record, members=tuple(members)))
    requested, adopted = (cluster.for_successor(A.key, automatic=automatic) for automatic in (False, True))
    allowed = [[server for server in (A, B) if not case.why_banned(server)] for case in (cluster, requested, adopted)]
    assert allowed == [[], [A, B], [A]]
