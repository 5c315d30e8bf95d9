"""Decides before each statement whether the lease `recovery` is still valid. Pure arithmetic.

A recovery pins the lease: it remembers the lease as it was at its start. A statement may be sent only if:

- the fencing token is still the pinned token;
- the lease has not expired in between, so `lease_seq` is unchanged;
- the lease was timed by the clock of this host, since its last boot;
- the lease outlasts the statement's timeout by a margin.

A statement with a longer timeout needs a hold, which is committed with the intent of its step (see `steps/command.py`).
The lease must then be valid when the statement starts, and the statement must end within the hold.

Example: the lease has 1 s left, and a statement has a timeout of 8 s. Without a hold, the statement is refused. If 20 s
of a hold are left, it is sent, because a new leader finds that hold in the journal.

While consensus transfers leadership, the lease remains valid for the running step only.
"""

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model.errors import GivenUp, HoldOver, LeaseLost

MARGIN_NS: Final = 20_000_000
"""The margin by which the lease must outlast a statement."""
MAX_EXTENSION_WAIT_NS: Final = 3_000_000_000
"""How long to wait for the extension of a lease that seems to have expired. On a busy machine, the extension is often
only late. Waiting is safe: no statement starts meanwhile, and running statements end within the lease or a hold."""
_CONFIRMATION_TIMEOUT_NS: Final = 1_000_000_000
"""How long `is_confirmed` waits for the next extension of the lease. Several extensions are due in that time."""
_DRIFT_PPM: Final = 10_000
"""Upper limit of the difference between the rates of two clocks, in parts per million."""


def to_nanoseconds(span: timedelta) -> int:
    return span // timedelta(microseconds=1) * 1000


def add_clock_drift_ns(hold: timedelta) -> int:
    """Return how long a hold on another host may last by the local clock: `hold * (1+ρ)/(1-ρ)` for drift ρ."""
    return to_nanoseconds(hold) * (1_000_000 + _DRIFT_PPM) // (1_000_000 - _DRIFT_PPM)


@dataclass(frozen=True, slots=True)
class LeaseState:
    """The lease as last reported by consensus.

    Attributes:
        lease_seq: Increases when the lease becomes valid again after it expired.
        valid_until_ns: End of validity, on `CLOCK_BOOTTIME` of the leader's host.
        boot_id: Identifies the current boot of the leader's host.
        draining: Leadership is being transferred. The running step may end, but no further step may start.
    """

    token: int
    lease_seq: int
    valid_until_ns: int
    boot_id: str
    draining: bool = False


def why_lease_lost(lease: LeaseState | None, pinned_lease: LeaseState, *, boot_id: str, now_ns: int) -> str:
    """Return why work must stop at once, or "" while the lease is valid."""
    if lease is None:
        return "the lease was lost"
    if lease.token != pinned_lease.token:
        return f"the lease now has token {lease.token}, not {pinned_lease.token}"
    if lease.lease_seq != pinned_lease.lease_seq:
        return "the lease expired after the recovery started"
    if lease.boot_id != boot_id:
        return "the lease was timed by the clock of another host"
    return "the lease has expired" if now_ns >= lease.valid_until_ns else ""


def why_statement_refused(
    lease: LeaseState | None,
    pinned_lease: LeaseState,
    *,
    boot_id: str,
    now_ns: int,
    timeout_ns: int,
    hold_until_ns: int | None = None,
) -> str:
    """Return why a statement may not be sent now, or "" if it may.

    Args:
        lease: The lease as last reported, or None if it was lost.
        pinned_lease: The lease when the recovery started.
        timeout_ns: Longest time the statement may take.
        hold_until_ns: End of the hold in the step's intent, on the same clock. None if the step has no hold.
    """
    loss_reason = why_lease_lost(lease, pinned_lease, boot_id=boot_id, now_ns=now_ns + MARGIN_NS)
    if loss_reason or lease is None:
        return loss_reason
    if now_ns + timeout_ns + MARGIN_NS < lease.valid_until_ns:
        return ""
    if hold_until_ns is None:
        return "the lease ends before the statement's timeout, and no hold was committed for the statement"
    return "" if now_ns + timeout_ns < hold_until_ns else "the statement's timeout is after the end of its hold"


class LeaseGuard:
    """The lease as pinned at the start of a recovery, with the hold of one step. `check` is thread-safe.

    Attributes:
        hold_until_ns: End of the hold in the step's intent, or None if the step has no hold.
        older_until_ns: End of the hold of an earlier leader, which may still have a session on the step's server. None
            if there is no such hold.
    """

    def __init__(
        self,
        current: Callable[[], LeaseState | None],
        pinned_lease: LeaseState,
        boot_id: str,
        clock_ns: Callable[[], int],
        pause: Callable[[], bool] = lambda: False,
    ) -> None:
        """Pin the lease.

        Args:
            current: Returns the lease as last reported.
            pinned_lease: The lease at the start of the work.
            pause: Sleeps for a moment if the calling thread may block, and returns whether it slept.
        """
        self._pause = pause
        self._current = current
        self._pinned = pinned_lease
        self._boot_id = boot_id
        self._clock_ns = clock_ns
        self._given_up: list[str] = []  # A list, so that the copies of `for_step` share it.
        self.hold_until_ns: int | None = None
        self.older_until_ns: int | None = None

    def for_step(self, hold_until_ns: int | None, older_until_ns: int | None = None) -> LeaseGuard:
        """Return a copy of this guard for one step. `give_up` on either guard ends the waits of both."""
        guard = copy(self)
        guard.hold_until_ns, guard.older_until_ns = hold_until_ns, older_until_ns
        return guard

    @property
    def token(self) -> int:
        return self._pinned.token

    @property
    def draining(self) -> bool:
        """Whether leadership is being transferred, so that the running step is the last one."""
        lease = self._current()
        return lease is not None and lease.draining

    def now_ns(self) -> int:
        """Return the time of the clock that the lease uses."""
        return self._clock_ns()

    def why_lost(self) -> str:
        """Return why the work must stop at once, or "" while the lease is valid."""
        return self._why_lost_at(self._clock_ns())

    def _why_lost_at(self, now_ns: int) -> str:
        return why_lease_lost(self._current(), self._pinned, boot_id=self._boot_id, now_ns=now_ns)

    @property
    def may_be_extended(self) -> bool:
        """Whether the lease has only expired by the clock, so that a late message may still extend it."""
        lease, pinned_lease = self._current(), self._pinned
        return lease is not None and (lease.token, lease.lease_seq, lease.boot_id) == (
            pinned_lease.token,
            pinned_lease.lease_seq,
            self._boot_id,
        )

    def is_confirmed(self) -> bool:
        """Wait for the next extension of the lease, and return whether it came.

        It proves that no newer lease exists.
        """
        initial_lease, deadline_ns = self._current(), self._clock_ns() + _CONFIRMATION_TIMEOUT_NS
        while (lease := self._current()) is not None and initial_lease is not None and not self.why_lost():
            if lease.valid_until_ns > initial_lease.valid_until_ns:
                return True
            if self._clock_ns() > deadline_ns or not self._pause():
                break
        return False

    def give_up(self, reason: str) -> None:
        """End all waits with this reason. The statements of the rollback are still allowed."""
        self._given_up.append(reason)

    def check_wait(self) -> None:
        """Raise an error if a wait must end. A wait changes no server, so it needs no time left on the lease.

        Raises:
            GivenUp: The wait was interrupted.
            LeaseLost: The work must stop.
        """
        self.check(0)
        if self._given_up:
            raise GivenUp(self._given_up[0])

    def check(self, timeout_ns: int) -> None:
        """Raise an error unless a statement with this timeout may be sent now. The caller must send it at once.

        Outside the event loop, it waits up to `MAX_EXTENSION_WAIT_NS` for an extension of the lease.

        Raises:
            LeaseLost: The statement may not be sent. The error contains the reason.
            HoldOver: The statement may not be sent, because its step has used up its hold.
        """
        deadline_ns = self._clock_ns() + MAX_EXTENSION_WAIT_NS
        while problem := self._why_refused(timeout_ns):
            # If the lease is valid and the statement is still refused, the hold is too short.
            if self.hold_until_ns is not None and not self._why_lost_at(self._clock_ns() + MARGIN_NS):
                raise HoldOver(problem)
            if self._clock_ns() > deadline_ns or not self.may_be_extended or not self._pause():
                raise LeaseLost(problem)

    def _why_refused(self, timeout_ns: int) -> str:
        return why_statement_refused(
            self._current(),
            self._pinned,
            boot_id=self._boot_id,
            now_ns=self._clock_ns(),
            timeout_ns=timeout_ns,
            hold_until_ns=self.hold_until_ns,
        )
