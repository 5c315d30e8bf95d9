"""The stalls that the leader has seen on a primary. Pure.

A *stall* is a time in which a commit waits for a replica, and no commit is acknowledged. A busy primary always has a
waiting commit, so only the missing acknowledgements tell a stall from ordinary load.

After a stall has caused a degradation, the replicas are *on probation*: commits wait for them again only when they have
kept up for a while. Otherwise a replica that stutters would end each degradation in its next good moment.
"""

from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple

MIN_STALL: Final = timedelta(milliseconds=500)
"""A shorter stall is ordinary: a large transaction is sent, or a packet is repeated."""
_WINDOW: Final = timedelta(seconds=10)
"""For how long a stall is remembered."""
_FIRST_PROBATION: Final = timedelta(seconds=5)
_MAX_PROBATION: Final = timedelta(minutes=1)
_RELAPSE_TIME: Final = timedelta(minutes=10)
"""Each earlier degradation within this time doubles the probation."""


@dataclass(frozen=True, slots=True)
class WaitSample:
    """One reading of a primary's semi-sync counters.

    Attributes:
        is_enabled: Its commits wait for replicas.
        is_waiting: A commit waits right now.
        is_nearly_full: Few of its connections are free.
    """

    time: datetime
    acknowledged_count: int
    is_enabled: bool = True
    is_waiting: bool = False
    is_nearly_full: bool = False


class Stall(NamedTuple):
    """The times of the first and the last sample of a stall, which has lasted at least that long."""

    start_time: datetime
    end_time: datetime

    @property
    def length(self) -> timedelta:
        return self.end_time - self.start_time


@dataclass(frozen=True, slots=True)
class CommitStalls:
    """The recent stalls of one primary.

    Attributes:
        current: The stall at the last sample.
        recent: Earlier stalls within `_WINDOW`, without the ordinary ones.
        lag_time: When the replicas were last seen to fall behind.
        degrade_times: The recent degradations that followed a stall, oldest first.
    """

    sample: WaitSample | None = None
    current: Stall | None = None
    recent: tuple[Stall, ...] = ()
    lag_time: datetime | None = None
    degrade_times: tuple[datetime, ...] = ()

    def with_sample(self, sample: WaitSample) -> CommitStalls:
        last, current = self.sample, self.current
        recent = tuple(stall for stall in self.recent if sample.time - stall.end_time < _WINDOW)
        both_wait = last is not None and last.is_waiting and sample.is_waiting
        if last is not None and both_wait and last.acknowledged_count == sample.acknowledged_count:
            stall = Stall(current.start_time if current else last.time, sample.time)
            lag_time = sample.time if stall.length >= MIN_STALL else self.lag_time
            return replace(self, sample=sample, current=stall, recent=recent, lag_time=lag_time)
        if current is not None and current.length >= MIN_STALL:
            recent = (*recent, current)
        return replace(self, sample=sample, current=None, recent=recent)

    @property
    def is_throttled(self) -> bool:
        """Whether commits are stalled, and have been for most of the last ten seconds."""
        if self.current is None:
            return False
        window_start = self.current.end_time - _WINDOW
        lengths = (stall.end_time - max(stall.start_time, window_start) for stall in (*self.recent, self.current))
        return sum(lengths, timedelta()) > _WINDOW / 2

    @property
    def is_filling_server(self) -> bool:
        """Whether commits are stalled on a server that is running out of connections."""
        is_stalled = self.current is not None and self.current.length >= MIN_STALL
        return is_stalled and self.sample is not None and self.sample.is_nearly_full

    def with_degradation(self, degrade_time: datetime) -> CommitStalls:
        """Return the stalls with a degradation of the cluster, if it is new and has followed a stall."""
        if degrade_time in self.degrade_times or self.lag_time is None or abs(degrade_time - self.lag_time) > _WINDOW:
            return self
        earlier = (time for time in self.degrade_times if degrade_time - time < _RELAPSE_TIME)
        return replace(self, degrade_times=(*earlier, degrade_time))

    @staticmethod
    def for_unseen_degradation(degrade_time: datetime, now: datetime) -> CommitStalls:
        """Return what a follower assumes of a degraded cluster: only the leader knows whether the replicas stutter."""
        return CommitStalls(lag_time=now, degrade_times=(degrade_time,))

    def is_on_probation(self, degrade_time: datetime, now: datetime) -> bool:
        """Return whether the degradation that began at `degrade_time` must last, because replicas lagged lately."""
        degrade_times = self.with_degradation(degrade_time).degrade_times
        if self.lag_time is None or degrade_time not in degrade_times:
            return False
        probation = _FIRST_PROBATION
        for _ in degrade_times[1:]:
            probation = min(2 * probation, _MAX_PROBATION)
        return now < self.lag_time + probation
