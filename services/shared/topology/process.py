"""Compares the mysqld processes of readings, to find restarts and to tell servers apart. Pure.

`Instance.process` names a process exactly. Uptimes are compared only with a time that is no reading, or if a server
does not report its process, as without the performance schema: they are whole seconds, and relate to the clock of the
node that read them.
"""

import enum
from datetime import datetime, timedelta
from typing import Final

from services.shared.topology.instance import Instance
from services.shared.topology.value import altered

_ROUNDING: Final = timedelta(seconds=2)
"""Tolerance for an uptime, which is in whole seconds."""
_START_SLACK: Final = timedelta(seconds=3)
"""Tolerance for the start times that two readings of the same process show."""


class ProcessMatch(enum.Enum):
    """Whether a reading is from a given process."""

    SAME = "same"
    OTHER = "other"
    UNKNOWN = "unknown"


def match_process(reading: Instance, process: int) -> ProcessMatch:
    """Compare the process of a reading with an earlier `Instance.process`, such as a recorded one; 0 = not known."""
    if not reading.process or not process:
        return ProcessMatch.UNKNOWN
    return ProcessMatch.SAME if reading.process == process else ProcessMatch.OTHER


def match_readings(first: Instance, second: Instance) -> ProcessMatch:
    """Compare the processes of two probes by their starts. Processes of different hosts can start in one second."""
    if (exact := match_process(second, first.process)) is not ProcessMatch.UNKNOWN:
        return exact
    first_start, second_start = _start_by_probe(first), _start_by_probe(second)
    if first_start is None or second_start is None:
        return ProcessMatch.UNKNOWN
    return ProcessMatch.SAME if abs(first_start - second_start) <= _START_SLACK else ProcessMatch.OTHER


def has_restarted(old: Instance, new: Instance) -> bool:
    """Return whether a server is known to have started between two readings."""
    if (exact := match_process(new, old.process)) is not ProcessMatch.UNKNOWN:
        return exact is ProcessMatch.OTHER
    old_time, new_time = _read_time(old), _read_time(new)
    if old.uptime is None or new.uptime is None or old_time is None or new_time is None:
        return False
    return new.uptime < new_time - old_time + min(_ROUNDING, old.uptime - _ROUNDING)


def has_run_for(reading: Instance, span: timedelta) -> bool:
    """Return whether the process of a reading is known to have been running for longer than this."""
    return reading.uptime is not None and reading.uptime > span


def with_longest_uptime(probed: Instance, reading: Instance) -> Instance:
    """Return a step's reading with the uptime that a probe of the same process implies, if that is longer.

    A server reports only the second of its start. A probe in that second shows that the process had started by then.
    A step's reading cannot take the place of the probe: it has the time of its query, not that of the answer.
    """
    probed_start, start = start_time(probed), start_time(reading)
    if match_process(reading, probed.process) is not ProcessMatch.SAME:
        return reading
    if probed_start is None or start is None or reading.uptime is None or start <= probed_start:
        return reading
    return altered(reading, uptime=reading.uptime + (start - probed_start))


def started_after(reading: Instance, time: datetime) -> bool:
    """Return whether the process of a reading is known to be younger than a time."""
    start = start_time(reading)
    return start is not None and start > time


def may_have_started_after(reading: Instance, time: datetime) -> bool:
    """Return whether any reading of this process may show it as younger than a time: each is rounded differently."""
    return started_after(reading, time - _ROUNDING)


def started_after_reading(later: Instance, earlier: Instance) -> bool:
    """Return whether the process of one probe is known to have started after another probe has read its server."""
    start, read_time = _start_by_probe(later), earlier.gtid_read_time
    return start is not None and read_time is not None and start > read_time


def _start_by_probe(probed: Instance) -> datetime | None:
    """The rest of a slow probe must not move the start, or one server at two endpoints would look like two."""
    read_time, uptime = probed.gtid_read_time, probed.uptime
    return None if read_time is None or uptime is None else read_time - uptime


def start_time(reading: Instance) -> datetime | None:
    """Return when the process of a reading started, to about a second by the reader's clock; None = not known."""
    read_time, uptime = _read_time(reading), reading.uptime
    return None if read_time is None or uptime is None else read_time - uptime


def _read_time(reading: Instance) -> datetime | None:
    """Return when the uptime was read. A probe sets the first of these times, and a step only the second."""
    return max(filter(None, (reading.gtid_read_time, reading.reading.last_seen_time)), default=None)
