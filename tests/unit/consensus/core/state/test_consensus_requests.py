"""Requests take effect once: the answer is kept by request id, for a day of machine time (P1, P2)."""

import pytest

from services.consensus.core.errors import ItemUnknown
from services.consensus.core.state.commands import Command
from services.consensus.core.state.registry import Item
from services.consensus.core.state.requests import MAX_FORGOTTEN, MAX_REQUESTS, TTL_MS, RequestRecord, RequestTable
from services.consensus.core.state.rows import ITEMS, REQUESTS
from services.shared.runtime.errors import RequestIdReused
from tests.support.machine_script import Script, origin
from tests.support.registry_commands import delete_setting, set_setting


def record(number: int, stamp_ms: int) -> RequestRecord:
    return RequestRecord(f"q{number}", b"hash", number, stamp_ms, "{}")


def test_remembered_answer_is_found() -> None:
    table = RequestTable()
    changes = table.remember(record(1, 100))
    assert table.get("q1") == record(1, 100)
    assert [change.row for change in changes] == [record(1, 100).to_row()]


def test_answer_older_than_a_day_goes() -> None:
    table = RequestTable([record(1, 0), record(2, 1)])
    changes = table.remember(record(3, TTL_MS + 1))
    assert table.get("q1") is None
    assert table.get("q2") == record(2, 1)
    assert [change.key for change in changes if change.row is None] == [("q1",)]


def test_one_entry_forgets_a_bounded_number() -> None:
    table = RequestTable([record(number, 0) for number in range(1, MAX_FORGOTTEN + 51)])
    changes = table.remember(record(1_000, 10 * TTL_MS))
    assert sum(change.row is None for change in changes) == MAX_FORGOTTEN


def test_too_many_answers_push_out_the_oldest() -> None:
    table = RequestTable([record(number, 5) for number in range(1, MAX_REQUESTS + 1)])
    table.remember(record(MAX_REQUESTS + 1, 5))
    assert table.get("q1") is None
    assert table.get("q2") is not None


# In the state machine.


def test_repeated_request_gives_its_first_answer_without_effect() -> None:
    script = Script()
    first = script.apply(set_setting(origin("q1"), "name", "a"))
    script.apply(set_setting(origin("q2"), "name", "b"))
    assert script.apply(set_setting(origin("q1"), "name", "a")) == first
    assert script.changes == ()
    kept = script.machine.registry.get("setting", "name")
    assert kept is not None
    assert kept.value.value == "b"


def test_effect_and_answer_are_one_change_set() -> None:
    script = Script()
    script.apply(set_setting(origin("q1"), "name", "a"))
    assert [change.table for change in script.changes] == [ITEMS, REQUESTS]


def test_refusal_is_an_answer_too() -> None:
    script = Script()
    assert script.apply(delete_setting(origin("q1"), "name")) == ItemUnknown("setting", "name")
    script.apply(set_setting(origin("q2"), "name", "a"))
    assert script.apply(delete_setting(origin("q1"), "name")) == ItemUnknown("setting", "name")
    assert script.machine.registry.get("setting", "name") is not None


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(set_setting(origin("q1"), "name", "b"), id="other-value"),
        pytest.param(set_setting(origin("q1", reason="else"), "name", "a"), id="other-reason"),
        pytest.param(delete_setting(origin("q1"), "name"), id="other-command"),
    ],
)
def test_id_of_another_request_is_refused(other: Command) -> None:
    script = Script()
    script.apply(set_setting(origin("q1"), "name", "a"))
    assert script.apply(other) == RequestIdReused("q1")
    assert script.changes == ()


def test_answer_is_forgotten_after_a_day_of_machine_time() -> None:
    script = Script()
    script.apply(set_setting(origin("q1"), "name", "a"), stamp_ms=1)
    script.apply(set_setting(origin("q2"), "name", "b"), stamp_ms=TTL_MS + 2)
    assert isinstance(script.apply(set_setting(origin("q1"), "name", "c")), Item)
