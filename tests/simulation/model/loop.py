"""An event loop without I/O, whose clock jumps to the next timer when no task can run.

It is not derived from `BaseEventLoop`, whose checks and whose heap of timer objects took a fifth of a round.
"""

import asyncio
import gc
import heapq
import itertools
import sys
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any, Final, cast

import msgspec

START_S: Final = 100_000.0
"""The clock at the start. It leaves room for uptimes that exceed every limit of the product."""
OWNER: Final = ContextVar[object]("owner")
"""The process to which the running task belongs."""
_MAX_CALLBACKS: Final = 200_000
"""Within one instant; more are a loop that never waits."""


class Handle(msgspec.Struct, eq=False):
    """A scheduled callback. There is one for each step of a task, so the constructor is not written in Python."""

    time_s: float
    callback: Callable[..., object] | None
    arguments: tuple[Any, ...]
    context: Context

    def when(self) -> float:
        return self.time_s

    def cancel(self) -> None:
        self.callback = None


class VirtualLoop:
    """The part of `asyncio.AbstractEventLoop` that tasks, futures and timeouts need. It has no threads or sockets."""

    def __init__(self) -> None:
        self.now_s = START_S
        self._skipped_s = 0.0
        self.ended: set[object] = set()
        """Owners that were killed. Their timers still fire, into objects that are closed."""
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._numbers = itertools.count()
        self._held: dict[object, list[Handle]] = {}
        self._as_loop: Any = self
        # Each future calls these two, so they are not written in Python either.
        self.create_future: Callable[[], asyncio.Future[Any]] = partial(asyncio.Future, loop=cast(Any, self))
        self.get_debug: Callable[[], bool] = bool

    def time(self) -> float:
        return self.now_s

    @property
    def played_s(self) -> float:
        """The clock without the skipped time. Leases and the schedule of the probes use it, so they outlast a skip."""
        return self.now_s - self._skipped_s

    def skip(self, length_s: float) -> None:
        """Advance the clock at once. Each timer keeps its remaining time, so nothing times out."""
        self.now_s += length_s
        self._skipped_s += length_s
        for _, _, handle in self._timers:
            handle.time_s += length_s
        self._timers[:] = sorted((handle.time_s, number, handle) for _, number, handle in self._timers)

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: Context | None = None) -> Handle:
        handle = Handle(self.now_s, callback, arguments, copy_context() if context is None else context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def is_closed(self) -> bool:
        return False

    def call_at(
        self, when: float, callback: Callable[..., object], *arguments: Any, context: Context | None = None
    ) -> Handle:
        handle = Handle(when, callback, arguments, copy_context() if context is None else context)
        heapq.heappush(self._timers, (when, next(self._numbers), handle))
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *arguments: Any, context: Context | None = None
    ) -> Handle:
        handle = Handle(self.now_s + delay, callback, arguments, copy_context() if context is None else context)
        heapq.heappush(self._timers, (handle.time_s, next(self._numbers), handle))
        return handle

    def create_task[T](self, work: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        return asyncio.Task(work, loop=self._as_loop, **options)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore what is reported when a future is collected; that may be after the round."""

    @contextmanager
    def paused(self, owner: object) -> Iterator[None]:
        """Run no callback of an `OWNER` for the length of a block."""
        self._held.setdefault(owner, [])
        try:
            yield
        finally:
            self._ready.extend(self._held.pop(owner, ()))

    def is_paused(self, owner: object) -> bool:
        return owner in self._held

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Run callbacks in the order of their times, and of their creation; raise the exception of a living owner."""
        ready, timers, held = self._ready, self._timers, self._held
        while ready or not is_done():
            if not ready:
                assert timers, "every task waits, and no timer is set"
                when, _, handle = heapq.heappop(timers)
                if handle.callback is None:
                    continue
                if when >= self.now_s:
                    self.now_s = when + 1e-9  # Rounding must not leave the clock just before the timer.
                ready.append(handle)
            for _ in range(_MAX_CALLBACKS):
                handle = ready.popleft()
                if held and (owner := handle.context.get(OWNER)) in held:
                    held[owner].append(handle)
                elif handle.callback is not None:
                    try:
                        handle.context.run(handle.callback, *handle.arguments)
                    except Exception:
                        if handle.context.get(OWNER) not in self.ended:
                            raise
                if not ready:
                    break
            else:
                raise AssertionError("tasks keep waking each other while no time passes")


def run_virtually[T](work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that runs in virtual time; tasks that it leaves behind are cancelled."""
    loop: Any = VirtualLoop()
    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(firstiter=None, finalizer=lambda generator: loop.create_task(generator.aclose()))
    asyncio._set_running_loop(loop)
    # The collector closes abandoned generators, at moments that depend on what the process has allocated before.
    gc.disable()
    try:
        main: asyncio.Task[T] = loop.create_task(work)
        loop.run_until(main.done)
        while tasks := asyncio.all_tasks(loop):
            for task in tasks:
                task.cancel()
            loop.run_until(loop.create_task(asyncio.sleep(0.01)).done)
        return main.result()
    finally:
        gc.enable()
        asyncio._set_running_loop(None)
        sys.set_asyncgen_hooks(*hooks)
