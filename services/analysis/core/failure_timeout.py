"""Decides how long a server that misses its probes is waited for, and when its replicas test their connections. Pure.

See `docs/concepts/failover.md#the-failure-timeout`.
"""

import errno
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.analysis.core.memory import Memory
from services.analysis.core.model import AnalysisLimits
from services.analysis.core.replica import CONNECTION_ERRORS, allowed_silence
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.reading import NO_RESPONSE, FailureKind, Reading

_CONNECT_TIME: Final = timedelta(seconds=1)
"""How long a replica gets to reconnect. Its test starts this long before the end of the timeout and no earlier: after a
failed attempt, a replica with default settings waits a minute even if the source is back."""
_PROBE_GAP: Final = timedelta(seconds=3)
"""Longest usual time between two results for a silent primary. A timeout without probes proves nothing."""
_MAX_UNWATCHED: Final = timedelta(milliseconds=250)
"""How much of the time before the first missed probe may count. The server may have worked until that probe: on a node
that was paused, or in a large fleet, the previous one is seconds old."""


@dataclass(frozen=True, slots=True)
class FailureTimeout:
    """The wait for one server.

    Attributes:
        waits_for: What must end before the server can count as dead; empty = nothing.
        test_time: Since when its replicas should reconnect; None = they should not.
        next_time: When this changes without a new reading; None = never.
        alive_time: When a replica last received from it; None = not since its first missed probe.
        is_conclusive: Its address has refused a connection during this failure, so it is not just slow or cut off.
    """

    waits_for: str = ""
    test_time: datetime | None = None
    next_time: datetime | None = None
    alive_time: datetime | None = None
    is_conclusive: bool = False


NOT_WAITING: Final = FailureTimeout()


def _is_reset_for_all(reading: Reading, channels: Sequence[tuple[Instance, ReplicationChannel]]) -> bool:
    """Return whether a server's address ends the new connections of this node, and its replicas cannot connect.

    That is how a port mapping or a load balancer refuses: it accepts a connection before it knows that no server
    listens. A probe that has lost an old connection fails only after it has tried a new one.
    """
    trying = [channel for _, channel in channels if not channel.is_receiver_stopped]
    have_failed = (channel.is_connecting and channel.io_errno in CONNECTION_ERRORS for channel in trying)
    return reading.failure_kind is FailureKind.LOST and bool(trying) and all(have_failed)


def _find_start(server: Instance, replicas: Sequence[Instance], memory: Memory, missed_time: datetime) -> datetime:
    """Return the last sign of life of a server: its last response, or the last thing that a replica has received."""
    names, reading = (server.key, *server.other_endpoints), server.reading
    seen_time = min(max(reading.last_seen_time or missed_time, missed_time - _MAX_UNWATCHED), missed_time)
    # A server that shuts down still sends heartbeats, but serves no application.
    contacts = (memory.last_contact(replica, names, seen_time) for replica in replicas if not reading.shutting_down)
    return max(filter(None, contacts), default=seen_time)


def failure_timeout_of(
    server: Instance, replicas: Sequence[Instance], memory: Memory, limits: AnalysisLimits, now: datetime
) -> FailureTimeout:
    """Return the wait for a server that does not respond. In a file without the start of a failure, it is over."""
    reading, timeout, names = server.reading, limits.failure_timeout, (server.key, *server.other_endpoints)
    channels = [
        (replica, channel)
        for replica in replicas
        for channel in replica.channels
        if replica.reading.succeeded and channel.source in names
    ]
    if reading.first_missed_time is None or not channels:
        return NOT_WAITING
    start_time = _find_start(server, replicas, memory, reading.first_missed_time)
    # While no replica could be read, this node may have been isolated from a working cluster.
    end_time = start_time + timeout + min(memory.unread_for(replica, start_time) for replica, _ in channels)

    waits_for = ""
    is_over = now >= end_time and (reading.last_checked_time or now) >= end_time - _PROBE_GAP
    # The leader starts the test by its own first missed probe, which may be earlier than that of this node.
    earliest_test = reading.first_missed_time + _CONNECT_TIME / 2
    attempts = (memory.reconnecting_for(replica, channel, earliest_test) for replica, channel in channels)
    is_refused = reading.error_number == errno.ECONNREFUSED or _is_reset_for_all(reading, channels)
    if not is_over and not is_refused:
        waits_for = f"the failure timeout of {timeout.total_seconds():g} s"
    elif any(elapsed is not None and elapsed < _CONNECT_TIME for elapsed in attempts):
        waits_for = "a replica's attempt to reconnect"

    connected = [(replica, channel) for replica, channel in channels if channel.is_receiving]
    all_lag = all(channel.lags(limits.lag) for _, channel in connected)
    all_idle = all(memory.idle_for(replica, channel) >= timeout / 2 for replica, channel in connected)
    heartbeats_decide = all((allowed_silence(channel) or timedelta.max) <= timeout for _, channel in connected)
    # A server that returns errors, such as "too many connections", is alive, and would not let its replicas back in.
    needs_test = connected and reading.failure_kind in NO_RESPONSE and (all_lag or (all_idle and not heartbeats_decide))
    # The reported time stays the same during one failure, because the pause between its tests grows with their number.
    first_test_time = reading.first_missed_time + timeout - _CONNECT_TIME
    test_time = first_test_time if connected and all_lag else end_time - _CONNECT_TIME
    return FailureTimeout(
        waits_for,
        first_test_time if needs_test and now >= test_time else None,
        next((time for time in (test_time, end_time) if time > now), None),
        start_time if start_time > reading.first_missed_time else None,
        is_refused or reading.was_refused,
    )
