"""Judges the health of the store by the duration of its writes and by the writer's reports. Pure.

OK and SLOW members may lead. The store is STALLED when a write has not finished within `stall_ns`; FULL and FAILED are
reported by the writer. To leave these three states, a write must finish, followed by three probe writes in a row that
take at most 100 ms each.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from services.consensus.core.raft.model import MILLISECOND, StoreHealth
from services.consensus.ports import Broken, Probed, Report, Trouble, Written

PROBES: Final = 3
PROBE_NS: Final = 100 * MILLISECOND


class StoreWatch:
    """Health of one store."""

    def __init__(self, slow_ns: int, stall_ns: int) -> None:
        self.health = StoreHealth.OK
        self.problem = ""
        self._slow_ns = slow_ns
        self._stall_ns = stall_ns
        self._last_reported = StoreHealth.OK
        self._submitted: deque[int] = deque()
        self._probes_wanted = 0
        self._good_probes = 0

    def submitted(self, now: int) -> None:
        """Record that a write was passed to the writer."""
        self._submitted.append(now)

    def reported(self, report: Report, now: int) -> int | None:
        """Process a report of the writer; return the number of the newest batch that is durable now."""
        match report:
            case Written(number, writes):
                for _ in range(writes):
                    self._submitted.popleft()
                self._finished()
                return number or None
            case Trouble(health, problem):
                self.problem = problem
                if not health.usable:
                    self.health = health
            case Probed(elapsed_ns):
                self._probed(elapsed_ns)
            case Broken(problem):
                self.problem = problem
                self.health = StoreHealth.FAILED
        self.tick(now)
        return None

    def tick(self, now: int) -> None:
        """Check the duration of the oldest unfinished write."""
        age = now - self._submitted[0] if self._submitted else 0
        if age > self._stall_ns and self.health.usable:
            self.health = StoreHealth.STALLED
            self.problem = self.problem or "a write does not finish"
        elif age > self._slow_ns and self.health is StoreHealth.OK:
            self.health = StoreHealth.SLOW

    def take_change(self) -> StoreHealth | None:
        """Return the health if it changed since the last call."""
        if self.health is self._last_reported:
            return None
        self._last_reported = self.health
        return self.health

    def take_probes(self) -> int:
        """Return how many probe writes to start now."""
        wanted, self._probes_wanted = self._probes_wanted, 0
        return wanted

    def _finished(self) -> None:
        if self.health is StoreHealth.SLOW:
            self._recovered()
        elif not self.health.usable:
            self._good_probes = 0
            self._probes_wanted = 1

    def _probed(self, elapsed_ns: int) -> None:
        self._good_probes = self._good_probes + 1 if elapsed_ns <= PROBE_NS else 0
        if self._good_probes >= PROBES:
            self._recovered()
        else:
            self._probes_wanted = 1

    def _recovered(self) -> None:
        self.health = StoreHealth.OK
        self.problem = ""


class StoreStatistics:
    """Written by the store's thread and read by the loop's. Each figure is a single value, so no lock is needed.

    Attributes:
        size_bytes: Size of the database at the last check, including its write-ahead log; 0 = not known yet.
        checkpointed: Called on the store's thread with the duration of each checkpoint, in seconds.
    """

    def __init__(self) -> None:
        self.size_bytes = 0
        self.checkpointed: Callable[[float], None] = lambda _: None
