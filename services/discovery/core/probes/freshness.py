"""Updates a server's probe status (`Reading`): when it was last tried and seen, and whether its data is still valid.

A hanging probe is visible before it ends: `last_attempted_check` advances while `last_seen` does not. A success sets
all three times to the same value, so `last_checked <= last_seen` shows the last outcome even if the clock is changed.
"""

import errno
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.model import ProbeFailure, ProbeLimits
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import NO_RESPONSE, Reading, ReadingGap
from services.shared.topology.value import altered

_TICK: Final = timedelta(microseconds=1)


def record_success(
    reading: Reading, now: datetime, latency: timedelta, *, slow: bool = False, gaps: tuple[ReadingGap, ...] = ()
) -> Reading:
    """Return the probe status after a successful probe that ended at `now`."""
    end_time = _clamp_not_before(now, reading.last_checked_time)
    return Reading(
        last_attempted_check_time=end_time,
        last_checked_time=end_time,
        last_seen_time=end_time,
        partial_success=False,
        last_check_valid=True,
        latency=latency,
        slow=slow,
        gaps=gaps,
    )


def record_failure(
    reading: Reading, now: datetime, failure: ProbeFailure, limits: ProbeLimits, elapsed: timedelta = timedelta()
) -> Reading:
    """Return the probe status after a probe that ran for `elapsed` and then failed."""
    is_silent = failure.kind in NO_RESPONSE and not failure.partial
    failed = altered(
        reading,
        last_checked_time=_clamp_after(now, reading.last_seen_time),
        first_missed_time=min(reading.first_missed_time or now, now - elapsed),
        partial_success=failure.partial,
        shutting_down=failure.shutting_down,
        was_refused=failure.number == errno.ECONNREFUSED or (reading.was_refused and is_silent),
        first_refused_time=reading.first_refused_time or (now if failure.number == errno.ECONNREFUSED else None),
        error_number=failure.number,
        error=failure.problem,
        failure_kind=failure.kind,
        slow=False,
        gaps=(),
        outdated=False,
    )
    return altered(failed, last_check_valid=is_valid(failed, limits))


def record_hang(reading: Reading, now: datetime, limits: ProbeLimits) -> Reading:
    """Return the probe status while the running probe has had no response for a second."""
    attempt_time = _clamp_not_before(now, reading.last_attempted_check_time)
    hanging = altered(
        reading,
        last_attempted_check_time=attempt_time,
        first_missed_time=reading.first_missed_time or now,
        outdated=False,
    )
    return altered(hanging, last_check_valid=is_valid(hanging, limits))


def mark_outdated(reading: Reading) -> Reading:
    """Return the probe status marked as invalid, because the last successful probe is too old.

    If a probe is hanging, the server counts as failed. Otherwise this node was late, and the data is merely outdated.
    """
    attempt_time, seen_time = reading.last_attempted_check_time, reading.last_seen_time
    is_hanging = attempt_time is not None and seen_time is not None and attempt_time > seen_time
    return altered(reading, last_check_valid=False, outdated=not is_hanging)


def is_valid(reading: Reading, limits: ProbeLimits) -> bool:
    """Return whether a server's last finished probe succeeded, and no later one has been hanging for too long.

    The limit is the probe interval plus a grace period, counted from the last success.
    """
    return reading.valid_within(limits.poll + limits.grace)


def _clamp_not_before(now: datetime, earlier: datetime | None) -> datetime:
    return now if earlier is None else max(now, earlier)


def _clamp_after(now: datetime, earlier: datetime | None) -> datetime:
    return now if earlier is None else max(now, earlier + _TICK)


def find_unseen_since(instances: Iterable[Instance], time: datetime) -> Iterator[InstanceKey]:
    """Yield the addresses of the servers whose last probe failed, and that have not responded since `time`."""
    for instance in instances:
        if not instance.reading.succeeded:
            last_seen_time = instance.reading.last_seen_time or instance.first_seen_time
            if last_seen_time is not None and last_seen_time < time:
                yield instance.key
