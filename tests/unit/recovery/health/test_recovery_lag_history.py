"""The history of the lag keeps the worst of each minute for a day, and never invents a zero."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from services.recovery.health.lag_history import LagHistory

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)


def test_minute_has_its_highest_lag_and_unknown_minutes_have_none() -> None:
    history = LagHistory()
    for after_s, lag in ((0, SECOND), (10, 7 * SECOND), (20, SECOND), (60, None), (180, 0 * SECOND)):
        history.note(NOON + after_s * SECOND, lag)
    assert list(history.samples()) == [(NOON, 7 * SECOND), (NOON + 3 * MINUTE, 0 * SECOND)]

    history.note(NOON + timedelta(days=1), None)
    assert list(history.samples()) == [(NOON + 3 * MINUTE, 0 * SECOND)]
