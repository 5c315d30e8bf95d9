"""Publishes changes to streams, with a bounded queue for each, so that a slow reader affects only itself."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from services.shared.runtime.errors import WatcherTooSlow

MAX_MERGED: Final = 100
"""How often the unread changes of a reader are merged while it reads nothing; then it is dropped."""
_WOKEN_AT_ONCE: Final = 20


class WatchEnded(Exception):
    """The service is stopping: there will be no further changes."""


class Watcher[T]:
    """The changes that one reader has not read yet, oldest first."""

    def __init__(self, limit: int, backlog: Sequence[T] = (), merge: Callable[[Sequence[T]], T] | None = None) -> None:
        """Start with changes that the reader has missed; they do not count against the limit.

        Args:
            limit: Maximum number of unread changes.
            backlog: The changes that the reader has missed.
            merge: Merges changes into one when there are too many; None = they cannot be merged.
        """
        self._merge = merge
        self._merged = 0
        self._unread: deque[T] = deque(backlog)
        self._limit = limit + len(backlog)
        self._wake = asyncio.Event()
        self._lost_with: int | None = None
        self._ended = False
        if backlog:
            self._wake.set()

    def offer(self, change: T) -> None:
        """Queue a change. If the queue is full, the reader is dropped, because it would miss changes.

        A reader that is only slow gets merged changes instead: to start again would cost it far more.
        """
        if self._merge is not None and len(self._unread) >= self._limit and self._merged < MAX_MERGED:
            self._unread = deque((self._merge(self._unread),))
            self._merged += 1
        if len(self._unread) >= self._limit:
            self._lost_with = len(self._unread)
            self._unread.clear()
        if self._lost_with is None:
            self._unread.append(change)
        self._wake.set()

    def end(self) -> None:
        """Signal to the reader that there will be no further changes."""
        self._ended = True
        self._wake.set()

    async def next(self, within_s: float | None) -> T | None:
        """Return the next change, None = none within `within_s` seconds; raise `WatcherTooSlow` or `WatchEnded`."""
        try:
            async with asyncio.timeout(within_s):
                await self._wake.wait()
        except TimeoutError:
            return None
        if self._ended:
            raise WatchEnded
        if self._lost_with is not None:
            raise WatcherTooSlow(self._lost_with)
        self._merged = 0
        change = self._unread.popleft()
        if not self._unread:
            self._wake.clear()
        return change


class Watchers[T]:
    """All readers of one stream."""

    def __init__(self, limit: int, merge: Callable[[Sequence[T]], T] | None = None) -> None:
        """Create an empty set; each reader may have `limit` unread changes, then they are merged if possible."""
        self._limit = limit
        self._merge = merge
        self._watchers: dict[Watcher[T], None] = {}
        self._ended = False

    @contextmanager
    def join(self, backlog: Sequence[T] = ()) -> Iterator[Watcher[T]]:
        """Add a reader for the duration of the context; it gets `backlog` and every change published from now on."""
        watcher: Watcher[T] = Watcher(self._limit, backlog, self._merge)
        if self._ended:
            watcher.end()
        self._watchers[watcher] = None
        try:
            yield watcher
        finally:
            del self._watchers[watcher]

    @property
    def count(self) -> int:
        """Number of readers."""
        return len(self._watchers)

    def publish(self, change: T) -> None:
        """Queue a change for every reader, without waiting."""
        for watcher in self._watchers:
            watcher.offer(change)

    async def publish_gradually(self, change: T) -> None:
        """Queue a change for every reader, and let other tasks run in between: 5,000 readers take half a second."""
        for number, watcher in enumerate(tuple(self._watchers), 1):
            watcher.offer(change)
            if not number % _WOKEN_AT_ONCE:
                await asyncio.sleep(0)

    def end(self) -> None:
        """End the streams of all present and future readers."""
        self._ended = True
        for watcher in self._watchers:
            watcher.end()
