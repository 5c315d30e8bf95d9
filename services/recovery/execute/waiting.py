"""Waiting for a server: late answers, polls, the deadline for an applier, and the return of a vanished host."""

import asyncio
import errno
import math
from collections.abc import Callable, Coroutine, Hashable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from itertools import chain, repeat
from typing import Any, Final

from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout, ServerUnreachable
from services.shared.runtime.clock import monotonic_s, sleep

_PAUSES_S: Final = (0.005, 0.01, 0.02, 0.05, 0.1)
_RETRY_PAUSES_S: Final = (*_PAUSES_S, 0.25)
_MAX_ATTEMPT_S: Final = 5.0
"""Then a new connection is tried: a firewall may have dropped the old one, or the recovery may be cancelled."""
_NO_ROUTE: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH)


class NoAnswer(ServerTimeout):
    """A server has not answered, and further attempts are useless; number and text are those of the last error."""

    @classmethod
    def after(cls, error: MysqlError) -> NoAnswer:
        return cls(error.endpoint, error.number, error.problem)


def is_transient(error: MysqlError) -> bool:
    """Return whether another attempt may succeed. A refused connection is an answer: the process has ended."""
    if isinstance(error, ServerUnreachable):
        return error.number in _NO_ROUTE
    return isinstance(error, ServerTimeout | ConnectionLost) and not isinstance(error, NoAnswer)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """A slow answer or a failed connection is tried again until the deadline of the step.

    Sessions apply it to connections and readings, and the executor to a step whose change was interrupted.

    Attributes:
        timeout: Longest time without an answer.
        end_s: A monotonic time after which nothing is tried again.
        check: Raises an error if the work must end; called before each repetition.
    """

    timeout: timedelta
    end_s: float = math.inf
    check: Callable[[], None] = lambda: None

    def attempts(self) -> Iterator[timedelta]:
        """Yield how long each attempt may take: at once, and after growing pauses until the deadline."""
        deadline_s = min(monotonic_s() + self.timeout.total_seconds(), self.end_s)
        for pause_s in _growing(_RETRY_PAUSES_S):
            yield timedelta(seconds=min(max(deadline_s - monotonic_s(), 0), _MAX_ATTEMPT_S))
            if monotonic_s() + pause_s >= deadline_s:
                return
            sleep(pause_s)
            self.check()

    def run[T](self, attempt: Callable[[timedelta], T], may_repeat: Callable[[], bool]) -> T:
        """Return the result of the first attempt that succeeds; each gets its time limit.

        Raises:
            NoAnswer: The deadline has passed.
            MysqlError: The error of an attempt, if it is not transient or the attempt may not be repeated.
        """
        for within in self.attempts():
            try:
                return attempt(within)
            except MysqlError as error:
                if not is_transient(error) or not may_repeat():
                    raise
                last = error
        raise NoAnswer.after(last)


def polls(within: timedelta) -> Iterator[None]:
    """Yield for each poll: at once, after growing pauses, and a last time at the timeout.

    The last poll begins after the timeout: a late answer to an earlier one may describe a state that is long past.
    """
    deadline_s = monotonic_s() + within.total_seconds()
    for pause_s in _growing():
        is_last = monotonic_s() >= deadline_s
        yield
        if is_last:
            return
        sleep(min(pause_s, max(deadline_s - monotonic_s(), 0)))


def pauses() -> Iterator[None]:
    """Sleep for each step, a little longer each time; never ends."""
    for pause_s in _growing():
        sleep(pause_s)
        yield


def _growing(pauses_s: Sequence[float] = _PAUSES_S) -> Iterator[float]:
    return chain(pauses_s, repeat(pauses_s[-1]))


_STALLED_S: Final = 1.0
"""An applier without progress for this long may be waiting for a lock."""


class ProgressDeadline:
    """A timeout that starts when it is created. Times are seconds of one monotonic clock."""

    def __init__(self, timeout_s: float, now_s: float, *, resets_on_progress: bool, max_s: float = math.inf) -> None:
        """Start the timeout.

        Args:
            resets_on_progress: The timeout restarts whenever the applier has made progress.
        """
        self._timeout_s = timeout_s
        self._max_s = max_s
        self._latest_s = now_s + max_s
        self._resets_on_progress = resets_on_progress
        self._ends_s = now_s + timeout_s
        self._reached: Hashable = None
        self._next_stall_s = now_s + _STALLED_S

    def note(self, reached: Hashable, now_s: float, *, busy: bool = False) -> bool:
        """Record an observation of the applier; return whether it makes progress.

        Args:
            reached: A value that changes whenever a change was applied.
            busy: It executes a statement.
        """
        advances = busy or reached != self._reached
        if advances:
            self._reached, self._next_stall_s = reached, now_s + _STALLED_S
            if self._resets_on_progress:
                self._ends_s = now_s + self._timeout_s
        return advances

    def stalls(self, now_s: float) -> bool:
        """Return whether the applier has stalled; True again after each further `_STALLED_S` without progress.

        One obstacle can hide the next. After a report's lock has ended, the applier of a co-primary may wait for an
        acknowledgement from its dead partner.
        """
        if now_s < self._next_stall_s:
            return False
        self._next_stall_s = now_s + _STALLED_S
        return True

    def left_s(self, now_s: float) -> float:
        return max(0.0, min(self._ends_s, self._latest_s) - now_s)

    @property
    def over(self) -> str:
        if self._latest_s < self._ends_s:
            return f"not within {self._max_s:g} s, and another replica can be promoted"
        return f"{'nothing was applied for' if self._resets_on_progress else 'not within'} {self._timeout_s:g} s"


class TimeLimit:
    """Ends the work of a thread at a server that takes too long. Create and end it in the event loop's thread."""

    def __init__(self, limit: timedelta | None) -> None:
        """Create a limit that does not run yet; None = there is no limit."""
        self.seconds = None if limit is None else limit.total_seconds()
        self.is_over = False
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.Handle | None = None
        self._ended = False

    def begin(self, abort: Callable[[], None]) -> None:
        """Start the time, in the thread that does the work: its wait for a thread does not count.

        Args:
            abort: Ends the wait for the server; called again as long as the work goes on.
        """
        if self.seconds is not None:
            self._loop.call_soon_threadsafe(self._run, self.seconds, abort)

    def _run(self, left_s: float, abort: Callable[[], None]) -> None:
        if not self._ended:
            self._timer = self._loop.call_later(left_s, self._expire, abort)

    def _expire(self, abort: Callable[[], None]) -> None:
        self.is_over = True
        abort()
        self._run(_EVERY_S, abort)  # The thread may just have been between two connections.

    def end(self) -> None:
        self._ended = True
        if self._timer is not None:
            self._timer.cancel()


_EVERY_S: Final = 0.2


async def is_back_before(answer: asyncio.Task[object], connecting: Coroutine[Any, Any, int | None]) -> bool:
    """Wait for an answer; return whether a vanished host accepts connections again before it arrives.

    Args:
        connecting: The result of `Adapter.answered_attempt`.
    """
    attempt = asyncio.create_task(connecting)
    try:
        await asyncio.wait({answer, attempt}, return_when=asyncio.FIRST_COMPLETED)
        if not answer.done() and attempt.result() == 0:
            await asyncio.wait({answer})
        return not answer.done()
    except asyncio.CancelledError:
        answer.cancel()
        raise
    finally:
        attempt.cancel()
