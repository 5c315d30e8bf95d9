"""Whoever waits for a server polls at once, and once more when the time is over."""

import time
from datetime import timedelta

from services.recovery.execute.waiting import polls


def test_without_time_there_is_one_look() -> None:
    assert len(list(polls(timedelta()))) == 1


def test_last_look_is_when_the_time_is_over() -> None:
    within = timedelta(milliseconds=30)
    began = time.monotonic()
    looked = [time.monotonic() - began for _ in polls(within)]
    assert looked[-1] >= within.total_seconds()
    assert looked == sorted(looked)


def test_late_answer_is_followed_by_another_poll() -> None:
    within = timedelta(milliseconds=30)
    answers = [time.sleep(within.total_seconds()) for _ in polls(within)]  # type: ignore[func-returns-value]
    assert len(answers) == 2
