"""What the binary log of an old primary shows of its data."""

import pytest

from services.recovery.execute.mysql.queries.binary_logs import shows_change
from services.shared.mysql.results import Row


def log(*events: tuple[str, str]) -> list[Row]:
    """Return events of 100 bytes each, from offset 4 on."""
    return [
        {"Log_name": "bin.1", "Pos": 4 + 100 * n, "End_log_pos": 104 + 100 * n, "Event_type": kind, "Info": info}
        for n, (kind, info) in enumerate(events)
    ]


FLUSHED = log(("Format_desc", ""), ("Anonymous_Gtid", ""), ("Query", "use `app`; flush tables"), ("Rotate", "bin.2"))


@pytest.mark.parametrize(
    ("kind", "info", "expected"),
    [
        ("Query", "FLUSH TABLES", False),
        ("Query", "use `app`; ANALYZE TABLE writes", False),
        pytest.param("Query", "ANALYZE UPDATE writes SET id = 2", True, id="MariaDB executes what it analyzes"),
        pytest.param("Query", "ANALYZE FORMAT=JSON DELETE FROM writes", True, id="and in this form"),
        ("Query", "/* FLUSH */ DELETE FROM writes", True),
        pytest.param("Query", "use `x``; FLUSH `; DELETE FROM writes", True, id="a schema with an odd name"),
        ("Query", "BEGIN", True),
        ("Query", "XA START X'31',X'',1", True),
        ("Query_compressed", "FLUSH TABLES", True),
        ("Transaction_payload", "compression='ZSTD'", True),
        ("Incident", "#1 (LOST_EVENTS)", True),
        ("Write_rows_v1", "", True),
        ("Unknown", "", True),
    ],
)
def test_only_what_is_known_to_be_harmless_is(kind: str, info: str, expected: bool) -> None:
    assert shows_change(log(("Gtid", ""), (kind, info)), 204) is expected


def test_what_follows_the_place_does_not_count() -> None:
    assert not shows_change(log(("Format_desc", ""), ("Write_rows", "")), 104)


def test_events_that_are_not_listed_may_have_changed_data() -> None:
    assert not shows_change(FLUSHED)
    assert shows_change(FLUSHED[:-1]), "a log that was closed ends with its last event"
    assert shows_change(FLUSHED, 405), "it ends before the place"
    assert shows_change([])
    assert shows_change([], 157)
    assert not shows_change([], 4), "nothing was written to that log yet"
    assert shows_change(log(*[("Gtid", "")] * 1000), 104 + 100 * 999), "the list is cut off"
