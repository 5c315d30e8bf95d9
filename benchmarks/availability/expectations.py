"""Judges a cell by two baselines, which do not depend on the rules of primacy.

1. While the primary works, the application does as well as without primacy, apart from the price of its durability.
2. When the primary dies, writes resume if a DBA who sees the same servers would promote a replica without hesitation.
   Otherwise they resume when the servers are back.

In both cases no acknowledged write is lost, the cluster heals without a person, and its status is true. The
exceptions are `may_need_rebuild`, and the one command after a lost quorum.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from primacy.recovery.v1.health_pb2 import VERDICT_CRITICAL, ClusterHealth, Story

from benchmarks.availability.activities import ACTIVITIES, ReplicaState
from benchmarks.availability.cells import Cell
from benchmarks.availability.cluster import CONNECTION_COUNT, DEGRADE_AFTER_S
from benchmarks.availability.faults import FAULTS

_JITTER_S: Final = 2
"""A pause that a machine with all hosts on it can cause by itself."""
_PROMOTION_S: Final = 8
_SEMI_SYNC_TIMEOUT_S: Final = 10
_RETURN_S: Final = 20
"""From the return of the last server to the first write."""
_SHORTEST_WAIT_S: Final = 0.2
"""For how long commits really wait when the only replica ends. A status that reports this is true."""
_OVERRULING_S: Final = 20
"""From the loss of the quorum until the status advises a command, and that has taken effect."""
_STATUS_DELAY_S: Final = 15
"""For how long the status may miss that writes have stopped: commits count as blocked after 10 s."""
_ALARM_DELAY_S: Final = 8
"""For how long an alarm may outlast its cause: a server is read every 5 s."""


@dataclass(slots=True)
class Record:
    """What happened in a cell. Times are Unix times.

    Attributes:
        return_time: When fault and activity had ended, so that all servers ran.
        write_times: When each write was acknowledged, in order.
        errors: When a write or a login failed, and how.
        primary_changes: How often the next write was acknowledged by another server.
        statuses: What a node reported, about once a second.
        person_needed: Why the cell did not end with a healthy cluster; empty = it did.
        was_rebuilt_on_request: The cell has run the command that `may_need_rebuild` allows.
    """

    start_time: float
    fault_time: float = 0
    return_time: float = 0
    end_time: float = 0
    write_times: list[float] = field(default_factory=list)
    errors: list[tuple[float, str]] = field(default_factory=list)
    lost_count: int = 0
    primary_changes: int = 0
    statuses: list[tuple[float, ClusterHealth]] = field(default_factory=list)
    person_needed: str = ""
    was_rebuilt_on_request: bool = False

    @property
    def outage_s(self) -> float:
        """The longest time without an acknowledged write."""
        return self.longest_pause_s(self.start_time, self.end_time)

    def longest_pause_s(self, start_time: float, end_time: float) -> float:
        times = (start_time, *(time for time in self.write_times if start_time < time < end_time), end_time)
        return max(later - earlier for earlier, later in itertools.pairwise(times))


def must_await_servers(cell: Cell) -> bool:
    """Return whether the primary dies, and a DBA could not resume writes without overriding an order or the policy."""
    replica, is_host_down = ACTIVITIES[cell.activity].replica, cell.activity in ("reboot", "connection-limit")
    if cell.setup.deployment.has_shared_hosts and is_host_down and cell.fault.endswith("power-cut"):
        return True  # Two of the three hosts are down, and the majority of the nodes with them.
    if FAULTS[cell.fault].kills_primary and ACTIVITIES[cell.activity].forbids_failover:
        return True
    if not FAULTS[cell.fault].kills_primary or replica is ReplicaState.USABLE:
        return False
    has_candidate = not cell.setup.is_pair and cell.rule != "must-not"
    return not has_candidate or (cell.setup.is_strict and replica is ReplicaState.ABSENT)


def may_need_rebuild(cell: Cell) -> bool:
    """Return whether the old primary may return with commits of which nothing proves that no client saw them.

    Without an agent, a power cut looks like a partition. primacy raises an alarm, and a person rebuilds the server.
    """
    return cell.fault.endswith("power-cut") and cell.setup.is_strict and not cell.setup.has_agents


def allowed_outage_s(cell: Cell) -> float:
    """Return the longest acceptable time without writes, apart from a wait for servers."""
    activity, fault = ACTIVITIES[cell.activity], FAULTS[cell.fault]
    seconds = _JITTER_S + fault.silence_s
    if fault.kills_primary or activity.moves_primary:
        seconds += _PROMOTION_S
    if cell.setup.is_pair and activity.is_unannounced_stop:
        seconds += DEGRADE_AFTER_S + 2 if cell.setup.is_strict else _SEMI_SYNC_TIMEOUT_S
    if activity.loses_quorum:
        seconds += _OVERRULING_S
    return seconds


def failures(cell: Cell, record: Record) -> Iterator[str]:
    """Yield each way in which a cell has missed the baselines."""
    limit_s = allowed_outage_s(cell)
    if must_await_servers(cell):
        limit_s += max(record.return_time - record.fault_time, 0) + _RETURN_S
    if record.outage_s > limit_s:
        yield f"no write for {record.outage_s:.1f} s, instead of at most {limit_s:.0f} s"
    if not FAULTS[cell.fault].kills_primary:
        switchover_count = int(ACTIVITIES[cell.activity].moves_primary)
        may_lose_route = ACTIVITIES[cell.activity].loses_quorum
        if len(record.errors) > switchover_count * CONNECTION_COUNT and not may_lose_route:
            yield f"{len(record.errors)} errors although the primary worked, the last: {record.errors[-1][1]}"
        if record.primary_changes > switchover_count:
            yield "a working primary was replaced"
    if record.lost_count:
        yield f"{record.lost_count} acknowledged writes are lost"
    if record.person_needed:
        yield f"a person is needed: {record.person_needed}"
    if statement := false_status(cell, record):
        yield statement


def false_status(cell: Cell, record: Record) -> str:
    """Return the first status that the record of the application contradicts; empty = none."""
    fault = FAULTS[cell.fault]
    # Without strict durability, primacy cannot know that a crash has lost nothing.
    hits_nodes = fault.hits_nodes or ACTIVITIES[cell.activity].loses_quorum
    may_be_critical = hits_nodes or may_need_rebuild(cell) or (fault.kills_primary and not cell.setup.is_strict)
    has_short_wait = cell.setup.is_pair and cell.setup.is_strict and ACTIVITIES[cell.activity].is_unannounced_stop
    min_pause_s = _SHORTEST_WAIT_S if has_short_wait else 1
    for time, health in record.statuses:
        story = health.story
        text = f"after {time - record.start_time:.0f} s: {' '.join((story.now, *story.why))}"
        is_alarm = story.writes == Story.WRITES_FAIL or (health.verdict == VERDICT_CRITICAL and not may_be_critical)
        since_time = max(time - _ALARM_DELAY_S, record.start_time)
        has_errors = any(since_time <= error_time <= time for error_time, _ in record.errors)
        # An alarm in the first second of a longer pause is true.
        next_write_time = min((write for write in record.write_times if write > time), default=record.end_time)
        if is_alarm and not has_errors and record.longest_pause_s(since_time, next_write_time) < min_pause_s:
            return f"a false alarm {text}"
        last_write_time = max((write for write in record.write_times if write < time), default=record.start_time)
        if story.writes == Story.WRITES_WORK and time - last_write_time > _STATUS_DELAY_S:
            return f"the status misses the outage {text}"
    if record.lost_count and record.statuses and record.statuses[-1][1].story.nothing_lost:
        return "the status denies the loss"
    return ""
