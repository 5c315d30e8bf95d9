"""Exponential back-off of a member's timers after repeated timeouts (E14).

On overloaded hosts, messages take longer than the timers allow. A new leader is then as slow as the last, and each
election or lapse of the lease interrupts the running recoveries. Longer timers end that, and need less processor time.

Members need not agree on their timers: each request names the promise that it asks for, and only the promises in
responses extend the lease (L2).
"""

from copy import replace
from typing import Final

from services.consensus.core.raft.model import MILLISECOND, CoreSettings

STABLE_NS: Final = 60_000 * MILLISECOND
"""Each period of this length without a timeout undoes the effect of one timeout."""
_MAX_DOUBLINGS: Final = 3
_MAX_ELECTION_MIN: Final = 5_000 * MILLISECOND
"""The back-off does not raise E above this, because a leader that has really failed is not replaced earlier."""
_MAX_HEARTBEAT: Final = 200 * MILLISECOND
"""The back-off does not raise H above this: a follower is stale for its clients after a second without a heartbeat."""


class Backoff:
    """The timers of one member. Times are nanoseconds of its clock.

    Attributes:
        configured: The settings without a back-off.
    """

    def __init__(self, configured: CoreSettings) -> None:
        factors = (2**doublings for doublings in range(1, _MAX_DOUBLINGS + 1))
        scaled = (_scaled(configured, factor) for factor in factors)
        longer = (settings for settings in scaled if settings.election_min <= _MAX_ELECTION_MIN)
        # By the number of recent timeouts. One alone is an ordinary failure of a leader.
        self._levels = (configured, configured, *longer)
        self._level = 0
        self._decay_at = 0
        self._counts_from = 0
        self.configured: Final = configured

    def timed_out(self, now: int) -> CoreSettings:
        """Count a timeout, and return the settings to use. All timeouts within one election count as one."""
        if now >= self._counts_from:
            self._level = min(self._level + 1, len(self._levels) - 1)
            self._counts_from = now + self._levels[self._level].election_max
            self._decay_at = now + STABLE_NS
        return self._levels[self._level]

    def note_lease(self, valid_until: int, now: int) -> None:
        """Restart the stable period if the leader's lease would have lapsed by now with half of the present timers."""
        settings = self._levels[self._level]
        if settings is not self.configured and 0 < valid_until < now + settings.election_min // 2:
            self._decay_at = now + STABLE_NS

    def decay(self, now: int) -> CoreSettings:
        """Forget one timeout for each stable period that has ended, and return the settings to use."""
        while self._level and now >= self._decay_at:
            self._level -= 1
            self._decay_at += STABLE_NS
        return self._levels[self._level]


def _scaled(settings: CoreSettings, factor: int) -> CoreSettings:
    return replace(
        settings,
        heartbeat=max(settings.heartbeat, min(factor * settings.heartbeat, _MAX_HEARTBEAT)),
        election_min=factor * settings.election_min,
        election_max=factor * settings.election_max,
    )
