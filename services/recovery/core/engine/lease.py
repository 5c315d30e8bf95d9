"""Decides whether the lease `recovery` is still valid; checked before each statement. Pure arithmetic.

A statement is allowed if the fencing token is current, the lease has not expired since the recovery started
(`lease_seq` is the pinned one), the clocks are comparable (same boot of the same host), and the lease outlasts the
statement's timeout by a margin. A statement with a longer timeout needs a hold that was committed with the intent of
its step: then the lease must be valid when the statement starts, and the statement must end within the hold.

While consensus transfers leadership, the lease remains valid for the running step only.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model.errors import GivenUp, HoldOver, LeaseLost

MARGIN_NS: Final = 20_000_000
"""The margin by which the lease must outlast a statement."""
MAX_EXTENSION_WAIT_NS: Final = 3_000_000_000
"""How long work waits for an extension of a lease that seems to have expired: on a busy machine it is often only late.
No statement starts meanwhile, and those that are running had to end within the lease or a committed hold anyway."""
_EXTENSION_NS: Final = 1_000_000_000
"""How long to wait for the next extension of the lease: several of its intervals."""
_DRIFT_PPM: Final = 10_000
"""Upper limit of the difference between the rates of two clocks, in parts per million."""


def nanoseconds(span: timedelta) -> int:
    return span // timedelta(microseconds=1) * 1000


def outlasting_ns(hold: timedelta) -> int:
    """Return how long the hold of an executor on another host may last by the local clock: `bound * (1+ρ)/(1-ρ)`."""
    return nanoseconds(hold) * (1_000_000 + _DRIFT_PPM) // (1_000_000 - _DRIFT_PPM)


@dataclass(frozen=True, slots=True)
class LeaseState:
    """The lease as last reported by consensus.

    Attributes:
        lease_seq: Increases when the lease becomes valid again after it expired.
        valid_until_ns: End of validity, on `CLOCK_BOOTTIME` of the leader's host.
        boot_id: Identity of that host's boot.
        draining: Leadership is being transferred: the running step may end, no other may start.
    """

    token: int
    lease_seq: int
    valid_until_ns: int
    boot_id: str
    draining: bool = False


def why_lost(state: LeaseState | None, pinned: LeaseState, *, boot_id: str, now_ns: int) -> str:
    """Return why work must stop at once, in one sentence; empty while the lease is valid."""
    if state is None:
        return "the lease was lost"
    if state.token != pinned.token:
        return f"the lease now has token {state.token}, not {pinned.token}"
    if state.lease_seq != pinned.lease_seq:
        return "the lease expired after the recovery started"
    if state.boot_id != boot_id:
        return "the lease was timed by the clock of another host"
    return "the lease has expired" if now_ns >= state.valid_until_ns else ""


def why_not(
    state: LeaseState | None,
    pinned: LeaseState,
    *,
    boot_id: str,
    now_ns: int,
    bound_ns: int,
    hold_until_ns: int | None = None,
) -> str:
    """Return why a statement may not be sent now, in one sentence; empty if it may.

    Args:
        state: The lease as last reported; None = lost.
        pinned: The lease when the recovery started.
        bound_ns: Longest time the statement may take.
        hold_until_ns: End of the hold in the step's intent, on the same clock; None = there is none.
    """
    lost = why_lost(state, pinned, boot_id=boot_id, now_ns=now_ns + MARGIN_NS)
    if lost or state is None:
        return lost
    if now_ns + bound_ns + MARGIN_NS < state.valid_until_ns:
        return ""
    if hold_until_ns is None:
        return "the lease ends before the statement's timeout, and no hold was committed for the statement"
    return "" if now_ns + bound_ns < hold_until_ns else "the statement's timeout is after the end of its hold"


class LeaseGuard:
    """The lease as pinned at the start of a recovery, with the hold of one step. `check` is thread-safe.

    Attributes:
        hold_until_ns: End of the hold in the step's intent; None: it has none.
        older_until_ns: End of the hold of an older executor, which may still have a session on the step's server; None:
            there is none.
    """

    def __init__(
        self,
        current: Callable[[], LeaseState | None],
        pinned: LeaseState,
        boot_id: str,
        clock_ns: Callable[[], int],
        pause: Callable[[], bool] = lambda: False,
    ) -> None:
        """Pin the lease.

        Args:
            current: Returns the lease as last reported.
            pinned: The lease at the start of the work.
            pause: Waits a moment if the calling thread may wait; returns whether it has.
        """
        self._pause = pause
        self._current = current
        self._pinned = pinned
        self._boot_id = boot_id
        self._clock_ns = clock_ns
        self._given_up: list[str] = []
        self.hold_until_ns: int | None = None
        self.older_until_ns: int | None = None

    def for_step(self, hold_until_ns: int | None, older_until_ns: int | None = None) -> LeaseGuard:
        """Return the guard for one step; it ends its waits together with this one."""
        guard = copy(self)
        guard.hold_until_ns, guard.older_until_ns = hold_until_ns, older_until_ns
        return guard

    @property
    def token(self) -> int:
        return self._pinned.token

    @property
    def draining(self) -> bool:
        """Whether leadership is being transferred, so that the running step is the last one."""
        state = self._current()
        return state is not None and state.draining

    def now_ns(self) -> int:
        """Return the time of the clock that the lease uses."""
        return self._clock_ns()

    def lost(self) -> str:
        """Return why the work must stop at once, in one sentence; empty while the lease is valid."""
        return self._lost_at(self._clock_ns())

    def _lost_at(self, now_ns: int) -> str:
        return why_lost(self._current(), self._pinned, boot_id=self._boot_id, now_ns=now_ns)

    @property
    def may_be_extended(self) -> bool:
        """Whether the lease has only expired by the clock, so that a late message may still extend it."""
        state, pinned = self._current(), self._pinned
        return state is not None and (state.token, state.lease_seq, state.boot_id) == (
            pinned.token,
            pinned.lease_seq,
            self._boot_id,
        )

    def is_confirmed(self) -> bool:
        """Wait for the next extension of the lease; return whether there was one: then no newer lease exists."""
        known, latest_ns = self._current(), self._clock_ns() + _EXTENSION_NS
        while (state := self._current()) is not None and known is not None and not self.lost():
            if state.valid_until_ns > known.valid_until_ns:
                return True
            if self._clock_ns() > latest_ns or not self._pause():
                break
        return False

    def give_up(self, why: str) -> None:
        """End all waits, for this reason; statements of the rollback are still allowed."""
        self._given_up.append(why)

    def wait_on(self) -> None:
        """Raise an error if a wait must end; it changes nothing, so the remaining time of the lease does not matter.

        Raises:
            GivenUp: The wait was interrupted.
            LeaseLost: The work must stop.
        """
        self.check(0)
        if self._given_up:
            raise GivenUp(self._given_up[0])

    def check(self, bound_ns: int) -> None:
        """Raise an error unless a statement of at most `bound_ns` may be sent now; then send it immediately.

        Outside the event loop, it waits up to `MAX_EXTENSION_WAIT_NS` for an extension of the lease.

        Raises:
            LeaseLost: It may not be sent; the error contains the reason.
            HoldOver: The same, because the step has taken too long.
        """
        latest_ns = self._clock_ns() + MAX_EXTENSION_WAIT_NS
        while problem := self._problem(bound_ns):
            if self.hold_until_ns is not None and not self._lost_at(self._clock_ns() + MARGIN_NS):
                raise HoldOver(problem)
            if self._clock_ns() > latest_ns or not self.may_be_extended or not self._pause():
                raise LeaseLost(problem)

    def _problem(self, bound_ns: int) -> str:
        return why_not(
            self._current(),
            self._pinned,
            boot_id=self._boot_id,
            now_ns=self._clock_ns(),
            bound_ns=bound_ns,
            hold_until_ns=self.hold_until_ns,
        )
