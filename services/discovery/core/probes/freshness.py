"""Updates a server's probe status (`Reading`): when it was last tried and seen, and whether its data is still valid.

A hanging probe is visible before it ends: `last_attempted_check` advances while `last_seen` does not. A success sets
all three times to the same value, so `last_checked <= last_seen` shows the last outcome even if the clock is changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.model import Limits, ProbeFailure
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading, ReadingGap
from services.shared.topology.value import altered

_TICK: Final = timedelta(microseconds=1)


def after_success(
    reading: Reading, now: datetime, latency: timedelta, *, slow: bool = False, gaps: tuple[ReadingGap, ...] = ()
) -> Reading:
    """Return a server's probe status (times, latency, validity) after a successful probe that ended at `now`."""
    end = _not_before(now, reading.last_checked_time)
    return Reading(
        last_attempted_check_time=end,
        last_checked_time=end,
        last_seen_time=end,
        partial_success=False,
        last_check_valid=True,
        latency=latency,
        slow=slow,
        gaps=gaps,
    )


def after_failure(
    reading: Reading, now: datetime, failure: ProbeFailure, limits: Limits, elapsed: timedelta = timedelta()
) -> Reading:
    """Return a server's probe status (times, error, validity) after a probe that ran for `elapsed` and then failed."""
    failed = altered(
        reading,
        last_checked_time=_after(now, reading.last_seen_time),
        first_missed_time=min(reading.first_missed_time or now, now - elapsed),
        partial_success=failure.partial,
        shutting_down=failure.shutting_down,
        error_number=failure.number,
        error=failure.problem,
        failure_kind=failure.kind,
        slow=False,
        gaps=(),
        outdated=False,
    )
    return altered(failed, last_check_valid=is_valid(failed, limits))


def while_hanging(reading: Reading, now: datetime, limits: Limits) -> Reading:
    """Return a server's probe status, updated to show that its running probe has had no answer for a second."""
    attempted = _not_before(now, reading.last_attempted_check_time)
    hanging = altered(
        reading, last_attempted_check_time=attempted, first_missed_time=reading.first_missed_time or now, outdated=False
    )
    return altered(hanging, last_check_valid=is_valid(hanging, limits))


def outdated(reading: Reading) -> Reading:
    """Return a server's probe status marked as invalid, because its last successful probe is too old.

    If a probe is hanging, the server counts as failed. Otherwise this node was late, and the data is merely outdated.
    """
    attempted, seen = reading.last_attempted_check_time, reading.last_seen_time
    hangs = attempted is not None and seen is not None and attempted > seen
    return altered(reading, last_check_valid=False, outdated=not hangs)


def is_valid(reading: Reading, limits: Limits) -> bool:
    """Return whether a server's last finished probe succeeded, and no later one has been hanging for too long.

    The limit is the probe interval plus a grace period, counted from the last success.
    """
    return reading.valid_within(limits.poll + limits.grace)


def _not_before(now: datetime, earlier: datetime | None) -> datetime:
    return now if earlier is None else max(now, earlier)


def _after(now: datetime, earlier: datetime | None) -> datetime:
    return now if earlier is None else max(now, earlier + _TICK)


def unseen_since(instances: Iterable[Instance], time: datetime) -> Iterator[InstanceKey]:
    """Yield the addresses of the servers whose last probe failed, and that have not responded since `time`."""
    for instance in instances:
        if not instance.reading.succeeded:
            last = instance.reading.last_seen_time or instance.first_seen_time
            if last is not None and last < time:
                yield instance.key
