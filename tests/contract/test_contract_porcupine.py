"""Porcupine accepts and rejects the histories that the soak test relies on."""

from pathlib import Path

import pytest

from tests.faults.register import NO_RESPONSE, Operation, is_linearizable, stale_reads

_SECOND_NS = 10**9


def write(second: int, before: int, after: int, server: str = "old", *, responds: bool = True) -> Operation:
    call_ns = second * _SECOND_NS
    return Operation(0, server, before, after, call_ns, call_ns + 1 if responds else NO_RESPONSE)


def read(second: int, value: int, server: str = "old") -> Operation:
    return write(second, value, value, server)


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        pytest.param([write(1, 0, 1), read(2, 1), write(3, 1, 2)], True, id="chain"),
        pytest.param([write(1, 0, 1), read(1, 0)], True, id="concurrent read"),
        pytest.param([write(1, 0, 1, responds=False), write(2, 0, 2)], True, id="unknown write has failed"),
        pytest.param([write(1, 0, 1, responds=False), read(2, 0), read(3, 1)], True, id="unknown write commits late"),
        pytest.param([write(1, 0, 1, responds=False), read(2, 1), read(3, 0)], False, id="visible write is lost"),
        pytest.param(
            [write(1, 0, 1, responds=False), write(2, 0, 2), write(3, 1, 3, responds=False)],
            True,
            id="unknown write proves no value",
        ),
        pytest.param([write(1, 0, 1), write(2, 0, 2)], False, id="acknowledged write is lost"),
        pytest.param([write(1, 0, 1), read(2, 0)], False, id="stale read"),
    ],
)
def test_history_is_judged(tmp_path: Path, history: list[Operation], expected: bool) -> None:
    drawing = tmp_path / "history.html"
    assert is_linearizable(history, drawing) is expected
    assert drawing.exists() is not expected


def test_only_reads_on_the_replaced_primary_after_a_response_of_its_successor_are_stale() -> None:
    before = [write(1, 0, 1, "new", responds=False), read(2, 0), read(3, 1, "new")]
    after = [read(4, 0, "new"), read(5, 0), write(6, 0, 3)]
    assert stale_reads([*before, *after], "old") == {read(5, 0): pytest.approx(2)}
