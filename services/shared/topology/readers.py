"""Which replicas applications may read from, for every kind of router. Pure."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from primacy.topology.v1 import topology_pb2

DEFAULT_MAX_LAG: Final = timedelta(seconds=10)


def is_replica(member: topology_pb2.Instance) -> bool:
    """Return whether a server has channels that are not left over from its time as a replica."""
    return bool(member.channels) and not member.channels_left_over


def problem_of(replica: topology_pb2.Instance, max_lag: timedelta) -> str:
    """Return why applications should not read from a replica; empty = they may. A lag that is not known is too high."""
    reading = replica.reading
    if not is_replica(replica):
        return "is not a replica"
    if not (reading.last_check_valid or reading.outdated):
        return "does not respond"
    if replica.HasField("downtime"):
        return "is in downtime"
    for channel in replica.channels:
        lag = _lag(channel)
        if channel.sql_state != topology_pb2.THREAD_STATE_ON or lag is None:
            return "does not replicate"
        if lag > max_lag:
            return f"lags by {lag.total_seconds():.0f} s"
    return ""


def lag_of(replica: topology_pb2.Instance) -> timedelta | None:
    """Return how old the data of a replica was when it was read, also in downtime; None = not known."""
    if not is_replica(replica) or not (replica.reading.last_check_valid or replica.reading.outdated):
        return None
    lags = [_lag(channel) for channel in replica.channels if channel.sql_state == topology_pb2.THREAD_STATE_ON]
    known = [lag for lag in lags if lag is not None]
    return max(known) if len(known) == len(replica.channels) else None


def _lag(channel: topology_pb2.ReplicationChannel) -> timedelta | None:
    """Return how old the data may be; None = not known.

    While the source is down, servers report no lag. Until the replica is re-pointed, its data is as old as the last
    heartbeat: readers need not leave all replicas during a failover.
    """
    if channel.HasField("lag"):
        return channel.lag.ToTimedelta()
    if channel.io_state == topology_pb2.THREAD_STATE_CONNECTING and channel.HasField("heartbeat_age"):
        return channel.heartbeat_age.ToTimedelta()
    return None
