"""The incidents in the state machine: bounded, written only by the leader of their term, and only since version 5."""

import pytest

from services.consensus.api.registry_server import RegistryCursor
from services.consensus.core.state import incidents
from services.consensus.core.state.commands import (
    IncidentWrite,
    RaiseGroupVersion,
    StoreIncidents,
    decode_command,
    encode_command,
    require_readable,
)
from services.shared.runtime.errors import UpgradeUnfinished
from tests.support.machine_script import Script


@pytest.fixture
def script() -> Script:
    script = Script()
    script.apply(RaiseGroupVersion(5))
    return script


def store(script: Script, *numbers: int, is_open: bool = False, size: int = 1, terms_ago: int = 0) -> None:
    writes = tuple(IncidentWrite(f"inc-{number:04}", is_open, b"x" * size) for number in numbers)
    script.apply(decode_command(encode_command(StoreIncidents(term=script.term - terms_ago, incidents=writes))))


def kept(script: Script) -> list[int]:
    return [int(item.key[4:]) for item in script.restarted().machine.registry.all(incidents.INCIDENT)]


def test_oldest_ended_incident_is_deleted_first(script: Script) -> None:
    store(script, 0, is_open=True)
    store(script, *range(1, incidents.MAX_INCIDENTS + 2))
    assert kept(script) == [0, *range(3, incidents.MAX_INCIDENTS + 2)]


def test_large_incidents_are_bounded_and_read_in_pages(script: Script) -> None:
    for number in range(0, 20, 2):
        store(script, number, number + 1, size=incidents.MAX_BYTES // 14)
    assert kept(script) == list(range(6, 20))
    first = incidents.list_stored_after(script.machine.registry, 0)
    second = incidents.list_stored_after(script.machine.registry, first[-1].log_index)
    assert [item.key for item in (*first, *second)] == ["inc-0006", "inc-0007", "inc-0008", "inc-0009"]


def test_only_an_ended_incident_expires(script: Script) -> None:
    store(script, 1, is_open=True)
    store(script, 2)
    script.apply(None, stamp_ms=script.machine.mark.time_ms + incidents.KEEP_MS)
    assert kept(script) == [1]


def test_former_leader_writes_nothing(script: Script) -> None:
    store(script, 1, terms_ago=1)
    assert kept(script) == []


def test_watchers_of_the_registry_get_no_incident(script: Script) -> None:
    store(script, 1)
    assert RegistryCursor().differences(script.machine.registry) == ([], [])


def test_group_of_version_4_is_not_sent_the_command() -> None:
    with pytest.raises(UpgradeUnfinished):
        require_readable(StoreIncidents(term=1, incidents=()), 4)
