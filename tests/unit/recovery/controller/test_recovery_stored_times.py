"""Times of replicated records stay in place when the record arrives again after a step of the wall clock."""

from copy import replace
from datetime import UTC, datetime, timedelta

import pytest
from primacy.consensus.v1.registry_pb2 import DurabilityState, Written

from services.recovery.controller.stored_times import with_stable_cluster_times, with_stable_registry_times
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.shared.group.record import EffectKind, Pause, ServerEffect, unix_ms_of
from services.shared.mapping import time_to_proto
from services.shared.registry.items import Registry
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

NOW = datetime(2026, 1, 31, 12, tzinfo=UTC)
EARLIER, HOUR = NOW - timedelta(seconds=10), timedelta(hours=1)
DB1 = InstanceKey("db1", 3306)


def record_at(time: datetime, *, count: int = 1) -> ClusterRecord:
    """Return a record after `count` promotions, degradations and failed attempts, of which the last was at `time`."""
    member = MemberRecord("uuid", DB1, Role.PRIMARY, failures=count, next_try_time=time + timedelta(seconds=30))
    effects = (ServerEffect(str(DB1), EffectKind.REASSIGNED, count, unix_ms_of(time)),)
    return ClusterRecord(
        "id", "shop", DB1, "uuid", count, publish_time=time, degrade_time=time, members=(member,), effects=effects
    )


def registry_at(time: datetime, log_index: int = 1) -> Registry:
    state = DurabilityState(read_time=time_to_proto(time), written=Written(log_index=log_index))
    return Registry(durability={"id": state})


@pytest.mark.parametrize("step", [-HOUR, HOUR])
def test_known_times_stay_but_a_pause_follows_the_wall_clock(step: timedelta) -> None:
    known, pause = replace(record_at(EARLIER), pause=Pause.until("", "", NOW)), Pause.until("", "", NOW + step)
    arrived = replace(record_at(EARLIER + step), pause=pause)
    assert with_stable_cluster_times(arrived, known, NOW) == replace(known, pause=pause)
    assert with_stable_registry_times(registry_at(EARLIER + step), registry_at(EARLIER), NOW) == registry_at(EARLIER)


def test_new_events_have_their_own_times() -> None:
    assert with_stable_cluster_times(record_at(NOW, count=2), record_at(EARLIER), NOW) == record_at(NOW, count=2)
    assert with_stable_registry_times(registry_at(NOW, 2), registry_at(EARLIER), NOW) == registry_at(NOW, 2)


def test_no_event_is_later_than_its_arrival() -> None:
    record = with_stable_cluster_times(record_at(NOW + HOUR), None, NOW)
    assert (record.publish_time, record.degrade_time, record.effects[0].write_time) == (NOW, NOW, NOW)
    assert with_stable_registry_times(registry_at(NOW + HOUR), Registry(), NOW) == registry_at(NOW)
