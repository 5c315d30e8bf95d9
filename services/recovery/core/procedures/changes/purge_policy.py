"""Decides how many binary logs the policy purges. Pure. `safety/binary_logs.py` says which files servers need."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, takewhile
from typing import Final

from services.recovery.core.model.binary_logs import LogDisk, LogFile
from services.recovery.core.safety.binary_logs import Need
from services.shared.registry.policy import Policy
from services.shared.topology.key import InstanceKey

LOW_PERCENT: Final = 20
"""With less free space, the policy purges. It acts early, because a purge hangs on a full disk."""
_TARGET_PERCENT: Final = 30
NEARLY_FULL_PERCENT: Final = 5
"""With less free space, the policy gives up the members that do not replicate."""
REACTION_S: Final = 10.0
"""The longest usual time from a write to the end of the purge that it causes, with the purges of the other members."""


@dataclass(frozen=True, slots=True)
class Purge:
    """A purge of the oldest `count` files, for which the servers in `given_up` lose transactions that they need."""

    count: int = 0
    given_up: tuple[InstanceKey, ...] = ()


def sum_sizes(logs: Sequence[LogFile]) -> int:
    return sum(log.size_bytes for log in logs)


def count_old_logs(logs: Sequence[LogFile]) -> int:
    """Return how many files are closed and have the minimum age of the policy."""
    return len(list(takewhile(lambda log: not log.is_recent, logs[:-1])))


def estimate_growth(listings: Sequence[tuple[float, Sequence[LogFile]]]) -> int:
    """Return how many bytes were logged in the `REACTION_S` before the last listing; each comes with its time.

    An idle server is listed rarely, so an average since the oldest listing alone would hide the start of a batch job.
    """
    end_s, growth_bytes, sizes = listings[-1][0], 0, dict[str, int]()
    for since_s, logs in reversed(listings):
        sizes = {log.name: log.size_bytes for log in logs} | sizes
        logged_bytes = sum(sizes.values()) - sum_sizes(logs)
        growth_bytes = max(growth_bytes, int(logged_bytes * REACTION_S / max(end_s - since_s, REACTION_S)))
    return growth_bytes


def compute_excess_bytes(policy: Policy, logs: Sequence[LogFile], disk: LogDisk | None) -> int:
    """Return how many bytes of binary logs the policy should purge; 0 if none.

    The result is more than the limits require, so that purges are rare.
    """
    return max(_compute_size_excess(policy, logs), _compute_disk_excess(disk)) if policy.purges_logs else 0


def _compute_size_excess(policy: Policy, logs: Sequence[LogFile]) -> int:
    """Return the bytes to purge to reach three quarters of `max_log_size`; 0 while the logs are within that limit."""
    limit = policy.max_log_size
    return sum_sizes(logs) - limit * 3 // 4 if limit and sum_sizes(logs) > limit else 0


def _compute_disk_excess(disk: LogDisk | None) -> int:
    """Return the bytes to purge for disk space; 0 unless the expected free space is below `LOW_PERCENT`.

    The purge should reach `_TARGET_PERCENT`, and add at least a quarter to the present free space.
    """
    if disk is None:
        return 0
    expected_free = disk.free_bytes - max(disk.growth_bytes, disk.backlog_bytes)
    is_low = expected_free < disk.share(LOW_PERCENT)
    return max(disk.share(_TARGET_PERCENT) - expected_free, disk.free_bytes // 4) if is_low else 0


def choose_purge(policy: Policy, logs: Sequence[LogFile], needs: Sequence[Need], disk: LogDisk | None) -> Purge:
    """Return the purge that the policy calls for now.

    If data fills the disk, a purge would lose the logs and gain little. So a purge for disk space must add a quarter to
    the free space, and a purge that gives up a member must double the space that is left after the expected growth. The
    present free space would be the wrong measure: half of it may be used up before the next purge can take effect.

    A purge for `max_log_size` must free at least an eighth of that limit.
    """
    # `cumulative_sizes[n]` is the size of the oldest n files. Of the files that the policy wants to purge
    # (`wanted_count`), no server needs the first `safe_count`, and only servers that may be given up need the rest of
    # the first `forced_count`.
    cumulative_sizes = [0, *accumulate(log.size_bytes for log in logs)]
    wanted_count = min(bisect_left(cumulative_sizes, compute_excess_bytes(policy, logs, disk)), count_old_logs(logs))
    safe_count = min([wanted_count, *(need.count for need in needs)])
    if disk is not None:
        left_bytes = max(disk.free_bytes + cumulative_sizes[safe_count] - disk.growth_bytes, 0)
        forced_count = min([wanted_count, *(need.count for need in needs if not need.may_give_up)])
        is_nearly_full = left_bytes < disk.share(NEARLY_FULL_PERCENT)
        if is_nearly_full and cumulative_sizes[forced_count] - cumulative_sizes[safe_count] > left_bytes:
            return Purge(forced_count, tuple(need.server for need in needs if need.count < forced_count))
        if _compute_disk_excess(disk) and cumulative_sizes[safe_count] >= disk.free_bytes // 4:
            return Purge(safe_count)
    is_worthwhile = cumulative_sizes[safe_count] >= (policy.max_log_size or 0) // 8
    return Purge(safe_count) if _compute_size_excess(policy, logs) and is_worthwhile else Purge()
