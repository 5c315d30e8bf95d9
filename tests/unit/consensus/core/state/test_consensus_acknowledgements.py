"""Recoveries that somebody has taken note of block no other, and say who it was."""

from typing import Any

import pytest

from services.consensus.core.errors import AntiFlapping
from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    CloseRecovery,
    PublishPrimary,
    RegisterRecovery,
)
from services.consensus.core.state.journal import MAX_CLOSED
from services.consensus.core.state.recovery_record import Acknowledgement, RecoveryRecord
from services.consensus.core.state.rows import ACKNOWLEDGEMENTS
from services.shared.runtime.errors import RecoveryUnknown
from tests.support.machine_script import GRANT, Script

HOUR_MS = 3_600_000


@pytest.fixture
def script() -> Script:
    """Recovery r1 of c1 promoted db2; r2 of c2 failed; r3 of c3 is open."""
    script = Script()
    script.apply(GRANT, stamp_ms=1_000)
    for number, successful in ((1, True), (2, False)):
        recovery_id, failed = f"r{number}", f"db{number}:3306"
        script.apply(RegisterRecovery(recovery_id, 1, f"c{number}", failed, b"", 0))
        if successful:
            script.apply(PublishPrimary("q1", 1, "c1", "shop", "db9", 3306, "uuid", recovery_id))
        script.apply(CloseRecovery(recovery_id, 1, b"end", successful))
    script.apply(RegisterRecovery("r3", 1, "c3", "db3:3306", b"", 0))
    return script


def recovery(script: Script, recovery_id: str) -> RecoveryRecord:
    found = script.machine.journal.get(recovery_id)
    assert found is not None
    return found


def noted(script: Script) -> set[str]:
    return {each.recovery_id for each in script.machine.journal.all() if each.acknowledgement is not None}


WHICH = [
    pytest.param({"recovery_id": "r1"}, {"r1"}, id="one"),
    pytest.param({"cluster_id": "c2"}, {"r2"}, id="of a cluster"),
    pytest.param({"failed_instance": "db1:3306"}, {"r1"}, id="of an instance"),
    pytest.param({}, {"r1", "r2", "r3"}, id="all, open ones too"),
    pytest.param({"cluster_id": "c9"}, set(), id="none"),
]


@pytest.mark.parametrize(("which", "meant"), WHICH)
def test_acknowledgement_is_of_those_that_are_meant(script: Script, which: dict[str, Any], meant: set[str]) -> None:
    assert script.apply(AcknowledgeRecoveries("ada", "seen", **which), stamp_ms=2_000) == len(meant)
    assert noted(script) == meant
    assert script.restarted().machine.journal.all() == script.machine.journal.all()


def test_acknowledgement_says_who_and_what_and_a_watch_tells_it(script: Script) -> None:
    before = recovery(script, "r1").newest_index
    script.apply(AcknowledgeRecoveries("ada", "seen", recovery_id="r1"), stamp_ms=2_000)
    assert recovery(script, "r1").acknowledgement == Acknowledgement("ada", "seen", script.index, 2_000)
    assert recovery(script, "r1").newest_index == script.index > before


def test_first_acknowledgement_stays(script: Script) -> None:
    script.apply(AcknowledgeRecoveries("ada", "seen", recovery_id="r1"))
    assert script.apply(AcknowledgeRecoveries("bob", "me too")) == 2
    first = recovery(script, "r1").acknowledgement
    assert first is not None
    assert first.owner == "ada"


def test_unknown_recovery_is_not_acknowledged(script: Script) -> None:
    assert script.apply(AcknowledgeRecoveries("ada", "seen", recovery_id="r9")) == RecoveryUnknown("r9")


@pytest.mark.parametrize(
    ("cluster_id", "failed"),
    [pytest.param("c1", "db4:3306", id="cluster"), pytest.param("c4", "db9:3306", id="promoted instance")],
)
def test_promotion_blocks_the_next_until_it_is_acknowledged(script: Script, cluster_id: str, failed: str) -> None:
    again = RegisterRecovery("r4", 1, cluster_id, failed, b"", HOUR_MS)
    assert isinstance(script.apply(again, stamp_ms=2_000), AntiFlapping)
    script.apply(AcknowledgeRecoveries("ada", "seen", recovery_id="r1"))
    assert isinstance(script.apply(again, stamp_ms=2_000), RecoveryRecord)


def test_acknowledgement_goes_with_its_recovery(script: Script) -> None:
    script.apply(AcknowledgeRecoveries("ada", "seen", recovery_id="r1"))
    assert len(script.tables[ACKNOWLEDGEMENTS]) == 1
    for number in range(MAX_CLOSED + 1):
        script.apply(RegisterRecovery(f"x{number}", 1, "c7", "db7:3306", b"", 0), stamp_ms=9_000 + number)
        script.apply(CloseRecovery(f"x{number}", 1, b"", False))
    assert script.machine.journal.get("r1") is None
    assert script.tables[ACKNOWLEDGEMENTS] == {}
