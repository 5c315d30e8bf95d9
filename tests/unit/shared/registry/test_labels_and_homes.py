"""Selection by labels, and the window of a home."""

from datetime import UTC, datetime

import pytest

from services.shared.registry.home import Window
from services.shared.registry.labels import LabelSelector
from services.shared.runtime.errors import InvalidField


@pytest.mark.parametrize(
    ("texts", "matches"),
    [
        ([], True),
        (["team"], True),
        ([" Team = PAYMENTS eu"], True),
        (["team=pay"], False),
        (["team=pay*,tier=1"], True),
        (["team=pay*", "tier=2"], False),
        (["tier=2", "tier=1"], True),
        (["owner"], False),
    ],
)
def test_selector_needs_every_name_with_one_of_its_values(texts, matches):
    assert LabelSelector.parse(texts).matches({"team": "Payments EU", "tier": "1"}) is matches


@pytest.mark.parametrize("text", ["", "=a", "team=", "team!=a", "team:a"])
def test_other_text_is_no_selector(text):
    with pytest.raises(InvalidField, match="NAME=VALUE"):
        LabelSelector.parse([text])


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [  # The 4th is a Monday.
        ("02:00-05:00 UTC", ["04 02:00", "10 04:59"], ["04 01:59", "04 05:00"]),
        ("mon – Wednesday, sat 22:00 - 4:00Z", ["04 22:00", "07 03:59", "10 01:00"], ["04 03:00", "07 22:00"]),
        ("Sat-Mon 00:00-24:00 UTC", ["09 00:00", "10 12:00", "04 23:59"], ["05 00:00", "08 23:59"]),
    ],
)
def test_window_belongs_to_the_day_on_which_it_begins(text, inside, outside):
    times = {time: datetime.fromisoformat(f"2027-01-{time}").replace(tzinfo=UTC) for time in (*inside, *outside)}
    assert [name for name, time in times.items() if Window.parse(text).contains(time)] == inside


@pytest.mark.parametrize(
    "text", ["02:00-05:00", "02:00-05:00 CET", "night 02:00-05:00 UTC", "02:00-02:00 UTC", "2-5 UTC"]
)
def test_other_text_is_no_window(text):
    with pytest.raises(ValueError, match=r"UTC|day"):
        Window.parse(text)
