"""Clusters without a primary in the directory are never silently so."""

from copy import replace
from datetime import timedelta

from services.recovery.core.rules.decision.directory import (
    UnpublishedNotes,
    count_unpublished_by_reason,
    find_unfollowed_writer,
)
from services.shared.topology.channel import ThreadState
from tests.support.recovery.topologies import CLUSTER, NOW, READ, primary, record_of, replica, snapshot

SECOND = timedelta(seconds=1)


def test_reason_says_what_is_missing() -> None:
    def reason(*instances: object, may_publish: bool = True) -> list[str]:
        return list(count_unpublished_by_reason(snapshot(*instances), {}, may_publish=may_publish))  # type: ignore[arg-type]

    leads = primary(reading=READ)
    other = replace(replica("a"), channels=(), read_only=False, super_read_only=False)
    assert reason(primary(), replica("a")) == ["no server is writable"]
    assert reason(leads) == ["the writable server has no replicas"]
    assert reason(leads, other) == ["several servers are writable"]
    assert reason(leads, may_publish=False) == ["this node does not hold the lease"]


def test_it_is_logged_once_it_lasts_and_then_now_and_again() -> None:
    notes, reasons = UnpublishedNotes(), {"no server is writable": 1}
    told = [second for second in range(400) if notes.is_due(reasons, NOW + second * SECOND)]
    assert told == [10, 310]
    assert not notes.is_due({}, NOW + 400 * SECOND)
    assert not notes.is_due(reasons, NOW + 401 * SECOND), "it begins anew"


def test_only_writer_is_published_although_no_replica_works() -> None:
    writer, working = primary(reading=READ), replica("a")
    broken = replace(working, channels=(replace(working.channels[0], sql_state=ThreadState.OFF),))
    pair = snapshot(writer, broken)
    assert find_unfollowed_writer(pair, CLUSTER, ()) == writer
    assert find_unfollowed_writer(pair, CLUSTER, record_of(writer, broken).members) == writer

    promoted_by_hand = replace(broken, read_only=False, super_read_only=False)
    assert find_unfollowed_writer(snapshot(writer, promoted_by_hand), CLUSTER, ()) is None
    assert find_unfollowed_writer(pair, CLUSTER, record_of(replica("unseen"), writer, broken).members) is None
    twin = replace(pair.clusters[CLUSTER], cluster_id="other")
    assert find_unfollowed_writer(replace(pair, clusters={**pair.clusters, "other": twin}), CLUSTER, ()) is None


def test_single_server_is_published_once_its_cluster_is_named() -> None:
    single = snapshot(writer := primary(reading=READ))
    assert find_unfollowed_writer(single, CLUSTER, ()) is None
    named = replace(single, clusters={CLUSTER: replace(single.clusters[CLUSTER], alias_from_registry=True)})
    assert find_unfollowed_writer(named, CLUSTER, ()) == writer
