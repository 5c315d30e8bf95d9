"""The audit log in the state machine: it stays small, and members of an older release agree without it."""

import pytest

from services.consensus.core.state import audit
from services.consensus.core.state.audit import first_id
from services.consensus.core.state.commands import AddAuditRecords, AuditRecord
from tests.support.machine_script import Script

HOUR_MS = 3_600_000


def records(*times_ms: int, refused: int = 0, data: bytes = b"x") -> tuple[AuditRecord, ...]:
    return tuple(AuditRecord(f"{first_id(time_ms)}-{refused}", refused, data) for time_ms in times_ms)


def kept(script: Script) -> list[int]:
    """Return when the calls began that are kept, the oldest first."""
    return [int(record.audit_id.partition("-")[0], 16) for record in script.machine.audit.before("g")][::-1]


def test_member_of_an_older_release_passes_over_the_entry_and_agrees() -> None:
    script, older = Script(), Script()
    script.apply(AddAuditRecords(records(1, 2), HOUR_MS), stamp_ms=2)
    older.apply(None, stamp_ms=2)
    assert script.machine.mark == older.machine.mark
    assert kept(script) == [1, 2]


def test_records_are_added_once_in_the_order_of_the_calls_and_deleted_in_time() -> None:
    script = Script()
    for _ in range(2):
        script.apply(AddAuditRecords(records(5, 3) + records(4, refused=1), HOUR_MS), stamp_ms=5)
    assert kept(script) == [3, 4, 5]
    assert [record.audit_id[:12] for record in script.machine.audit.before(first_id(5))] == [first_id(4), first_id(3)]
    script.apply(AddAuditRecords(records(HOUR_MS + 4), HOUR_MS), stamp_ms=HOUR_MS + 4)
    assert kept(script) == [4, 5, HOUR_MS + 4]
    assert kept(script.restarted()) == kept(script)


@pytest.mark.parametrize(("size", "expected"), [(1, audit.MAX_RECORDS[0]), (8 << 10, audit.MAX_BYTES[0] // (8 << 10))])
def test_refused_calls_push_no_other_record_out_and_all_stay_within_their_limits(size: int, expected: int) -> None:
    script = Script()
    script.apply(AddAuditRecords(records(1), HOUR_MS), stamp_ms=1)
    for first in range(100, 2_000, 100):
        script.apply(AddAuditRecords(records(*range(first, first + 100), refused=1), HOUR_MS), stamp_ms=1)
    assert kept(script)[0] == 1
    assert len(kept(script)) == 1 + audit.MAX_RECORDS[1]
    for first in range(2_000, 2_200 + audit.MAX_RECORDS[0], 100):
        script.apply(AddAuditRecords(records(*range(first, first + 100), data=b"x" * size), HOUR_MS), stamp_ms=1)
    assert len(kept(script)) == expected + audit.MAX_RECORDS[1]
