"""A thread pool for blocking probes, with less overhead than `ThreadPoolExecutor`.

A large fleet needs thousands of probes per second. With an executor, each needs two futures and a wake-up of the event
loop, which costs as much as the probe itself. Here a probe is one object in one queue, and one wake-up of the loop
handles all probes that have ended in the meantime.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue

type _OnEnd[ResultT] = Callable[[ResultT | Exception], None]


class ProbeThreads[ResultT]:
    """A limited number of threads, started on demand. Bound to the running event loop."""

    def __init__(self, most: int, name: str) -> None:
        """Create a pool without threads.

        Args:
            most: Maximum number of threads; further work is queued.
        """
        self._loop = asyncio.get_running_loop()
        self._most = most
        self._name = name
        self._queue: SimpleQueue[tuple[Callable[[], ResultT], _OnEnd[ResultT]] | None] = SimpleQueue()
        self._ended: deque[tuple[_OnEnd[ResultT], ResultT | Exception]] = deque()
        self._lock = threading.Lock()
        self._notified = False
        self._threads = 0
        self._busy = 0

    def submit(self, work: Callable[[], ResultT], on_end: _OnEnd[ResultT]) -> None:
        """Run work in a thread; `on_end` is called in the event loop with its result or exception."""
        self._busy += 1
        if self._busy > self._threads < self._most:
            self._threads += 1
            # Daemon threads, because one that hangs in a system call must not prevent the exit of the process.
            threading.Thread(target=self._work, name=f"{self._name}-{self._threads}", daemon=True).start()
        self._queue.put((work, on_end))

    def _work(self) -> None:
        while (item := self._queue.get()) is not None:
            work, on_end = item
            result: ResultT | Exception
            try:
                result = work()
            except Exception as error:  # noqa: BLE001  It is reported; the thread continues with other work.
                result = error
            self._ended.append((on_end, result))
            with self._lock:
                was_notified, self._notified = self._notified, True
            if not was_notified:
                try:
                    self._loop.call_soon_threadsafe(self._drain)
                except RuntimeError:
                    return  # The loop is closed.

    def _drain(self) -> None:
        with self._lock:  # First, so that work that ends from now on wakes the loop again.
            self._notified = False
        while self._ended:
            on_end, result = self._ended.popleft()
            self._busy -= 1
            on_end(result)

    def close(self) -> None:
        """Report all finished work, and let the threads end after the queued work."""
        self._drain()
        for _ in range(self._threads):
            self._queue.put(None)
