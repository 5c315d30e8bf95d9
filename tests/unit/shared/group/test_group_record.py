"""The parts of a cluster's record mean the same to consensus, which stores them, and to their readers."""

from datetime import UTC, datetime, timedelta

import pytest
from primacy.consensus.v1 import cluster_pb2
from primacy.topology.v1 import topology_pb2

from services.shared.group.convert import pause_from_proto, pause_to_proto
from services.shared.group.record import EffectKind, ForgottenMember, Pause, unix_ms_of
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

END = datetime(2027, 1, 5, 12, 0, 0, 123_000, UTC)


def test_stored_numbers_are_those_of_the_protos() -> None:
    assert [topology_pb2.Role.Name(role.value) for role in Role] == [f"ROLE_{role.name}" for role in Role]
    kinds = [cluster_pb2.ServerEffect.Kind.Name(kind.value) for kind in EffectKind]
    assert kinds == [f"KIND_{kind.name}" for kind in EffectKind]


def test_a_role_is_shown_by_its_name() -> None:
    assert f"{Role.DEPOSED}" == "deposed"


@pytest.mark.parametrize("end_time", [END, None])
def test_a_pause_keeps_its_end(end_time: datetime | None) -> None:
    assert pause_from_proto(pause_to_proto(Pause.until("ann", "upgrade", end_time))).end_time == end_time


def test_a_pause_is_active_until_its_end() -> None:
    pause = Pause.until("ann", "upgrade", END)
    assert pause.is_active(unix_ms_of(END - timedelta(microseconds=1)))
    assert not pause.is_active(unix_ms_of(END))


@pytest.mark.parametrize(
    ("endpoint", "key"), [("[::1]:3307", InstanceKey("::1", 3307)), ("no name:3306", InstanceKey("no name", 3306))]
)
def test_any_stored_endpoint_has_a_key(endpoint: str, key: InstanceKey) -> None:
    assert ForgottenMember("a", endpoint, 0).key == key
